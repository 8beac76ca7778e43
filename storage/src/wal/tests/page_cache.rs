//! What stays in the page cache of a real disk.

use super::*;
use crate::disk::RealDisk;

/// The magic number of ext4. Other file systems may have no disk, or a cache of their own.
const EXT4: rustix::fs::FsWord = 0xef53;

/// Bytes that this thread has read from disks, if the system counts them.
fn read_from_disk() -> Option<u64> {
    let counts = std::fs::read_to_string("/proc/thread-self/io").ok()?;
    counts.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok())
}

#[test]
fn a_log_that_is_not_read_back_leaves_the_page_cache_and_stays_whole() {
    let dir = tempfile::tempdir().unwrap();
    let options =
        WalOptions { segment_bytes: 3 << 20, cache_bytes_max: 0, ..WalOptions::default() };
    let open = || {
        let clock = Arc::new(TestClock::default());
        Wal::open(Arc::new(RealDisk), clock, dir.path(), options.clone()).unwrap()
    };
    let mut opened = open();
    for entry in entries(1, 8, 700_000) {
        opened.append_now(0, vec![entry]).unwrap();
    }
    drop(opened);
    let before = read_from_disk();
    let opened = open();
    if let Some((before, after)) = before.zip(read_from_disk())
        && rustix::fs::statfs(dir.path()).unwrap().f_type == EXT4
    {
        assert!(after - before >= 1 << 20, "{} bytes were not cached", after - before);
    }
    assert_eq!(opened.wal.read(0, 1..9).unwrap(), entries(1, 8, 700_000));
}
