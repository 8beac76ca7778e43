//! Tests the log with its writer on a thread of its own, as in production, on a real file system.

use super::*;
use crate::disk::RealDisk;

fn open_in(dir: &Path) -> (Wal, WalThread) {
    let opened = Wal::open(
        Arc::new(RealDisk),
        Arc::new(crate::clock::SystemClock::new()),
        dir,
        WalOptions::default(),
    )
    .unwrap();
    let thread = WalThread::spawn(opened.writer).unwrap();
    (opened.wal, thread)
}

#[test]
fn concurrent_groups_share_syncs_and_lose_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, mut thread) = open_in(dir.path());
    std::thread::scope(|scope| {
        for group in 0..8 {
            let wal = &wal;
            scope.spawn(move || {
                let outcomes: Vec<Outcome> = (1..=50)
                    .map(|index| {
                        let (done, outcome) = told();
                        wal.append(group, entries(index, index, 2_000), done);
                        outcome
                    })
                    .collect();
                outcomes.into_iter().for_each(|outcome| outcome.recv().unwrap().unwrap());
            });
        }
    });
    let stats = wal.stats();
    assert_eq!(stats.requests, 400);
    assert!(stats.syncs < 400, "{} syncs", stats.syncs);
    thread.close();
    thread.close();
    let (done, outcome) = told();
    wal.append(0, entries(51, 51, 1), done);
    assert!(matches!(outcome.try_recv().unwrap(), Err(StorageError::Poisoned(_))));

    let opened = Wal::open(
        Arc::new(RealDisk),
        Arc::new(TestClock::default()),
        dir.path(),
        WalOptions::default(),
    )
    .unwrap();
    assert_eq!((opened.recovered.torn, opened.recovered.damage), (None, Vec::new()));
    for group in 0..8 {
        assert_eq!(opened.wal.read(group, 0..100).unwrap(), entries(1, 50, 2_000));
    }
}

#[test]
fn the_writer_waits_only_if_callers_came_together() {
    let dir = tempfile::tempdir().unwrap();
    let opened = Wal::open(
        Arc::new(RealDisk),
        Arc::new(crate::clock::SystemClock::new()),
        dir.path(),
        WalOptions::default(),
    )
    .unwrap();
    let (wal, mut writer) = (opened.wal, opened.writer);
    let append = |group: u16, index: u64| {
        wal.append(group, entries(index, index, 10), Box::new(|written| written.unwrap()))
    };
    let forever = std::time::Duration::from_secs(600);
    append(0, 1);
    writer.gather(forever);
    assert_eq!(writer.step(), 1, "nobody else is expected");
    append(0, 2);
    writer.gather(forever);
    append(1, 1);
    append(2, 1);
    assert_eq!(writer.step(), 3);
    append(0, 3);
    std::thread::scope(|scope| {
        scope.spawn(|| (1..=2).for_each(|group| append(group, 2)));
        writer.gather(forever);
    });
    assert_eq!(writer.step(), 3, "the three of before");
    append(0, 4);
    writer.gather(std::time::Duration::from_millis(1));
    assert_eq!(writer.step(), 1, "who does not come is not waited for");
}

#[test]
fn closing_completes_waiting_requests() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, thread) = open_in(dir.path());
    let outcomes: Vec<Outcome> = (1..=20)
        .map(|index| {
            let (done, outcome) = told();
            wal.append(1, entries(index, index, 100), done);
            outcome
        })
        .collect();
    drop(thread);
    assert!(outcomes.into_iter().all(|outcome| outcome.try_recv().unwrap().is_ok()));
}

#[test]
fn a_panicking_callback_stops_the_log_instead_of_blocking_callers() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, thread) = open_in(dir.path());
    wal.append(1, entries(1, 1, 1), Box::new(|_| panic!("a planted panic")));
    let (done, outcome) = told();
    wal.append(1, entries(2, 2, 1), done);
    // If the request is in the same batch as the one that panics, both are dropped; otherwise it is
    // refused. Either way the caller gets an error, or its channel is closed.
    assert!(!matches!(outcome.recv(), Ok(Ok(()))));
    drop(thread);
    assert!(wal.stats().poisoned.unwrap().contains("panicked"));
}

#[test]
fn a_hanging_disk_is_reported_while_it_hangs() {
    let disk = SimDisk::new();
    let clock = Arc::new(crate::clock::SystemClock::new());
    let opened =
        Wal::open(Arc::new(disk.clone()), clock.clone(), Path::new(DIR), WalOptions::default())
            .unwrap();
    let (wal, mut thread) = (opened.wal, WalThread::spawn(opened.writer).unwrap());
    let (at_once, long) = (Duration::ZERO, Duration::from_millis(50));
    assert_eq!(wal.at_work_for(clock.monotonic()), at_once);
    disk.hang();
    let (done, outcome) = told();
    wal.append(0, entries(1, 1, 10), done);
    while wal.at_work_for(clock.monotonic()) < long {
        std::thread::yield_now();
    }
    assert!(outcome.try_recv().is_err(), "nothing is durable");
    disk.go_on();
    outcome.recv().unwrap().unwrap();
    thread.close();
    assert_eq!(wal.at_work_for(clock.monotonic()), at_once);
}

#[test]
fn the_log_recovers_from_its_files_after_its_writer_panicked() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, thread) = open_in(dir.path());
    let clock = Arc::new(crate::clock::SystemClock::new());
    let append = |index: u64| {
        let (done, outcome) = told();
        wal.append(1, entries(index, index, 100), done);
        outcome
    };
    assert!((1..=3).all(|index| append(index).recv().unwrap().is_ok()));
    assert!(wal.read_again(clock.clone()).is_err(), "there is a writer");
    wal.append(1, entries(4, 4, 100), Box::new(|_| panic!("a planted panic")));
    assert!(
        matches!(append(5).recv().unwrap(), Err(StorageError::WriterLost)),
        "whether it was written with the other or came later"
    );
    drop(thread);
    assert!(matches!(append(5).recv().unwrap(), Err(StorageError::WriterLost)));

    let mut thread = WalThread::spawn(wal.read_again(clock).unwrap()).unwrap();
    let (_, last) = wal.state(1).unwrap().entries.unwrap();
    assert!(last == 4 || last == 5, "{last}: what was synced is there, told or not");
    assert!(append(last + 1).recv().unwrap().is_ok());
    assert_eq!(wal.read(1, 0..100).unwrap(), entries(1, last + 1, 100));
    assert_eq!(wal.stats().poisoned, None);
    thread.close();
}
