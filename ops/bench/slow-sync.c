// Makes each fdatasync take SYNC_MS longer, like a network disk that is throttled. `fleet.py
// restart --sync-ms` compiles this and preloads it.
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int file) {
    usleep(SYNC_MS * 1000);
    return syscall(SYS_fdatasync, file);
}
