// Makes each sync take SYNC_MS longer while the file SWITCH exists, like a network disk that
// is throttled. `fleet.py --sync-ms` compiles this and preloads it.
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int file) {
    if (access(SWITCH, F_OK) == 0) usleep(SYNC_MS * 1000);
    return syscall(SYS_fdatasync, file);
}

int fsync(int file) {
    if (access(SWITCH, F_OK) == 0) usleep(SYNC_MS * 1000);
    return syscall(SYS_fsync, file);
}
