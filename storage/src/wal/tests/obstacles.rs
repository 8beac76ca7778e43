//! A full disk, or too many open files: the writer waits, and gives up only at shutdown.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use super::carry::stuck;
use super::oracle::Oracle;
use super::*;
use crate::wal::obstacles::Waiter;

fn leave_room(disk: &SimDisk, bytes: u64) {
    let used: usize = disk.files().values().map(Vec::len).sum();
    disk.set_capacity(Some(used as u64 + bytes));
}

#[test]
fn writes_continue_wherever_the_disk_was_full() {
    let in_new_segment = Arc::new(AtomicU64::new(0));
    for seed in 0..16 {
        let options = if seed % 2 == 0 { small() } else { ahead() };
        let (disk, mut oracle) = (SimDisk::new(), Oracle::new());
        let mut opened = try_open_with(&disk, options.clone()).unwrap();
        oracle.carries = seed >= 12;
        // With `ahead`, this leaves zeroes that writes use up first.
        assert!(oracle.run(&mut opened, seed + 50, 3));
        leave_room(&disk, 0);
        let (full, wal, count) = (disk.clone(), opened.wal.clone(), in_new_segment.clone());
        // Room comes in such small steps that most writes fail several times.
        opened.writer.waiter.pause = Some(Box::new(move || {
            assert!(wal.obstacle().is_some());
            let is_new = full.files().keys().any(|path| path.extension() == Some("tmp".as_ref()));
            count.fetch_add(u64::from(is_new), Ordering::Relaxed);
            leave_room(&full, 37 + seed * 11);
            true
        }));
        assert!(oracle.run(&mut opened, seed, 60), "seed {seed}");
        assert!(opened.wal.obstacle().is_none());
        disk.set_capacity(None);
        disk.crash(PowerCut { unsynced: Unsynced::Drop, seed });
        let reopened = try_open_with(&disk, options).unwrap();
        assert_eq!((&reopened.recovered.torn, &reopened.recovered.damage[..]), (&None, &[][..]));
        oracle.check_and_restart(&reopened.wal, &format!("seed {seed}"));
    }
    assert!(in_new_segment.load(Ordering::Relaxed) > 0, "also while a segment was created");
}

#[test]
fn a_power_cut_while_the_writer_waits_loses_no_acked_entry() {
    for seed in 0..30 {
        let (disk, mut oracle) = (SimDisk::new(), Oracle::new());
        let mut opened = open(&disk);
        leave_room(&disk, 0);
        let (full, mut pauses) = (disk.clone(), 0..seed);
        opened.writer.waiter.pause = Some(Box::new(move || {
            leave_room(&full, 97);
            pauses.next().is_some()
        }));
        assert!(!oracle.run(&mut opened, seed, 200), "it gave up");
        disk.set_capacity(None);
        for unsynced in MODES {
            let (disk, mut oracle) = (disk.fork(), oracle.fork());
            disk.crash(PowerCut { unsynced, seed });
            let reopened = open(&disk);
            assert_eq!(reopened.recovered.damage, []);
            oracle.check_and_restart(&reopened.wal, &format!("seed {seed}, {unsynced:?}"));
        }
    }
}

#[test]
fn writes_and_purges_continue_whichever_file_did_not_open() {
    let attempt = |nth| {
        let disk = SimDisk::new();
        let mut opened = open(&disk);
        let wal = opened.wal.clone();
        let is_named = move || wal.obstacle() == Some(Obstacle::Descriptors);
        opened.writer.waiter.pause = Some(Box::new(is_named));
        disk.with_failed_open(nth, || {
            (1..=8).for_each(|index| opened.append_now(1, entries(index, index, 900)).unwrap());
            opened.now(|wal, done| wal.purge(1, 6, Bytes::new(), done)).unwrap();
            opened.append_now(1, entries(9, 9, 900)).unwrap();
        })?;
        assert!(opened.wal.stats().segments_removed > 0);
        disk.crash(PowerCut { unsynced: Unsynced::Drop, seed: nth });
        assert_eq!(open(&disk).wal.read(1, 7..10).unwrap(), entries(7, 9, 900));
        Some(())
    };
    assert!((0..).map_while(attempt).count() > 6);
}

#[test]
fn only_obstacles_are_waited_for() {
    use io::ErrorKind::{Other, QuotaExceeded, StorageFull};
    let mut waiter = Waiter::new(Arc::default());
    waiter.pause = Some(Box::new(|| true));
    let mut attempts = [Err(StorageFull), Err(QuotaExceeded), Err(Other), Ok(())].into_iter();
    let outcome =
        waiter.retry("/log".as_ref(), || attempts.next().unwrap().map_err(io::Error::from));
    assert_eq!(outcome.unwrap_err().kind(), Other);
}

/// A log on its thread, whose second entry waits for room.
fn waiting(disk: &SimDisk) -> (Wal, WalThread, Outcome) {
    let mut opened = open(disk);
    opened.append_now(1, entries(1, 1, 100)).unwrap();
    leave_room(disk, 50);
    let (wal, thread) = (opened.wal, WalThread::spawn(opened.writer).unwrap());
    let (done, outcome) = told();
    wal.append(1, entries(2, 2, 100), done);
    while wal.obstacle().is_none() {
        assert!(outcome.try_recv().is_err(), "it neither fails nor succeeds");
        std::thread::yield_now();
    }
    (wal, thread, outcome)
}

#[test]
fn the_thread_continues_by_itself_when_there_is_room() {
    let disk = SimDisk::new();
    let (wal, _thread, outcome) = waiting(&disk);
    disk.set_capacity(None);
    outcome.recv().unwrap().unwrap();
    assert!(wal.obstacle().is_none());
    assert_eq!(wal.read_back(1, 0..9, usize::MAX).unwrap(), entries(1, 2, 100));
}

#[test]
fn a_sync_that_fails_after_the_wait_is_final() {
    let disk = SimDisk::new();
    let (wal, _thread, outcome) = waiting(&disk);
    disk.fail_next_sync();
    disk.set_capacity(None);
    assert!(matches!(outcome.recv().unwrap(), Err(StorageError::Poisoned(_))));
    assert!(wal.stats().poisoned.is_some() && wal.obstacle().is_none());
}

#[test]
fn shutdown_ends_the_wait() {
    for closes in [false, true] {
        let disk = SimDisk::new();
        let (wal, mut thread, outcome) = waiting(&disk);
        match closes {
            true => thread.close(),
            false => wal.stop_waiting(),
        }
        assert!(matches!(outcome.recv().unwrap(), Err(StorageError::Poisoned(_))));
        thread.close();
        disk.set_capacity(None);
        disk.kill();
        assert_eq!(open(&disk).wal.read(1, 0..9).unwrap(), entries(1, 1, 100));
    }
}

/// Checks that no power cut would now change the entries of a [`stuck`] log.
fn assert_stuck_entries_are_durable(disk: &SimDisk, seed: u64) {
    for unsynced in MODES {
        let disk = disk.fork();
        disk.crash(PowerCut { unsynced, seed });
        let found = open(&disk).wal.read(1, 0..9).unwrap();
        assert_eq!(found, entries(1, 3, 800), "seed {seed}, {unsynced:?}");
    }
}

#[test]
fn a_carry_that_is_given_up_on_a_full_disk_loses_no_entry() {
    let is_enough = |count: &u64| {
        let disk = SimDisk::new();
        let mut log = stuck(&disk);
        leave_room(&disk, 0);
        let (full, mut pauses) = (disk.clone(), 0..*count);
        log.writer.waiter.pause = Some(Box::new(move || {
            leave_room(&full, 97);
            pauses.next().is_some()
        }));
        let outcome = log.now(|wal, done| wal.carry_forward(1, done));
        disk.set_capacity(None);
        assert_stuck_entries_are_durable(&disk, *count);
        outcome.is_ok()
    };
    let pauses = (0..100_u64).find(is_enough);
    assert!(pauses > Some(20), "it waits within each entry, and then completes: {pauses:?}");
}

#[test]
fn a_carry_outlasts_a_disk_that_fills_up_and_then_hangs() {
    let disk = SimDisk::new();
    let log = stuck(&disk);
    let before = segments(&disk);
    leave_room(&disk, 1_000);
    let (done, carried) = told();
    log.wal.carry_forward(1, done);
    let (wal, mut thread) = (log.wal, WalThread::spawn(log.writer).unwrap());
    while wal.obstacle().is_none() {
        assert!(carried.try_recv().is_err(), "it neither fails nor succeeds");
        std::thread::yield_now();
    }

    disk.hang();
    disk.set_capacity(None);
    let (done, appended) = told();
    wal.append(1, entries(4, 4, 800), done);
    let (hung, read, at_work) = (disk.fork(), wal.read(1, 0..9), wal.at_work_for(Duration::MAX));
    let is_told = carried.try_recv().is_ok() || appended.try_recv().is_ok();
    // Before any assertion, because a panic would wait for the thread.
    disk.go_on();
    assert!(!is_told && !at_work.is_zero());
    assert_eq!(read.unwrap(), entries(1, 4, 800));
    assert_eq!(segments(&hung), before);
    assert_stuck_entries_are_durable(&hung, 1);

    carried.recv().unwrap().unwrap();
    appended.recv().unwrap().unwrap();
    thread.close();
    assert_eq!(segments(&disk).len(), 2);
    disk.crash(PowerCut { unsynced: Unsynced::Drop, seed: 1 });
    assert_eq!(open(&disk).wal.read(1, 0..9).unwrap(), entries(1, 4, 800));
}
