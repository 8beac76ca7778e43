//! Damaged files and failed syncs stop the shards that they concern, and no others.

use tallymesh_storage::disk::SimDisk;

use super::*;
use crate::router::lifecycle::start;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_shard_stops_with_file_and_offset_and_the_others_continue() {
    let dir = tempfile::tempdir().expect("directory");
    let router = ShardRouter::start(real(dir.path())).await.expect("start");
    assert!(router.append(each_shard(0..10), TIMEOUT).await.iter().all(Result::is_ok));
    router.local().running()[2].parts.replica.trigger_snapshot();
    router.local().running()[2].parts.replica.wait_for_snapshot().await;
    router.shutdown().await;
    let manifest = dir.path().join("shards/2/snapshot");
    let mut bytes = std::fs::read(&manifest).expect("a snapshot");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&manifest, bytes).expect("damage");

    let router = ShardRouter::start(real(dir.path())).await.expect("the others start");
    assert!(!router.is_ready());
    let status = router.status();
    let stopped = status[2].stopped.as_deref().unwrap_or_default();
    assert!(stopped.contains("shards/2/snapshot") && stopped.contains("at byte"), "{stopped}");
    let outcomes = router.append(each_shard(5..15), TIMEOUT).await;
    let as_expected = |(shard, outcome): (usize, &Result<AppendOutcome, AppendError>)| match outcome
    {
        Ok(outcome) => shard != 2 && (outcome.counted, outcome.duplicates) == (5, 5),
        Err(error) => {
            shard == 2
                && matches!(
                    error, AppendError::Stopped { shard: ShardId(2), detail } if detail == stopped
                )
        }
    };
    assert!(outcomes.iter().enumerate().all(as_expected), "{outcomes:?}");
    let gathered = router.query(count_query(), TIMEOUT, Partial::Fail).await;
    assert_eq!(
        gathered
            .answers
            .iter()
            .map(|(shard, answer)| (shard.0, answer.is_ok()))
            .collect::<Vec<_>>(),
        [(0, true), (1, true), (2, false), (3, true)]
    );
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_keeps_its_files_while_its_manifest_is_missing() {
    let dir = tempfile::tempdir().expect("directory");
    let router = ShardRouter::start(real(dir.path())).await.expect("start");
    assert!(router.append(each_shard(0..10), TIMEOUT).await.iter().all(Result::is_ok));
    let purged = async {
        while router.local().log().state(2).expect("a log").purged.is_none() {
            router.local().running()[2].parts.replica.trigger_snapshot();
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, purged).await.expect("only the snapshot has the events");
    router.shutdown().await;
    let (manifest, aside) = (dir.path().join("shards/2/snapshot"), dir.path().join("aside"));
    std::fs::rename(&manifest, &aside).expect("moves");

    let router = ShardRouter::start(real(dir.path())).await.expect("the others start");
    let stopped = router.status()[2].stopped.clone().unwrap_or_default();
    assert!(stopped.contains("shards/2/snapshot is missing"), "{stopped}");
    router.shutdown().await;

    std::fs::rename(&aside, &manifest).expect("moves");
    let router = ShardRouter::start(real(dir.path())).await.expect("start");
    let again = router.append(each_shard(0..10), TIMEOUT).await;
    assert!(again[2].as_ref().is_ok_and(|outcome| outcome.duplicates == 10), "{again:?}");
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_entries_of_a_stopped_shard_do_not_block_the_others() {
    const LOG_BYTES_MAX: u64 = 2 << 20;
    let dir = tempfile::tempdir().expect("directory");
    let small = || NodeOptions {
        log_bytes_max: LOG_BYTES_MAX,
        log_segment_bytes: 256 << 10,
        ..real(dir.path())
    };
    let router = ShardRouter::start(small()).await.expect("start");
    assert!(router.append(each_shard(0..10), TIMEOUT).await.iter().all(Result::is_ok));
    let stopping = router.local().running()[2].parts.replica.clone();
    stopping.trigger_snapshot();
    stopping.wait_for_snapshot().await;
    assert!(router.append(each_shard(10..20), TIMEOUT).await.iter().all(Result::is_ok));
    router.shutdown().await;
    let manifest = dir.path().join("shards/2/snapshot");
    let intact = std::fs::read(&manifest).expect("reads");
    std::fs::write(&manifest, b"damaged").expect("damage");

    let router = ShardRouter::start(small()).await.expect("the others start");
    let mut sent = 20u64;
    let mut refused = 0;
    while router.local().log_stats().written_bytes < 4 * LOG_BYTES_MAX {
        let part = batch(sent..sent + 500);
        let outcomes = router
            .append([0, 1, 3].map(|shard| (ShardId(shard), part.clone())).to_vec(), TIMEOUT)
            .await;
        match outcomes.into_iter().collect::<Result<Vec<_>, _>>() {
            Ok(_) => (sent, refused) = (sent + 500, 0),
            Err(AppendError::LogFull { .. }) => {
                refused += 1;
                assert!(refused < 1_000, "snapshots of the others do not make room");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            Err(error) => panic!("{error}"),
        }
    }
    let snapshots =
        |router: &ShardRouter| router.status().iter().map(|s| s.snapshot_index).collect::<Vec<_>>();
    assert!(
        router.local().log_stats().held_bytes < 2 * LOG_BYTES_MAX,
        "{:?}",
        router.local().log_stats()
    );
    tokio::time::sleep(Duration::from_secs(1)).await;
    let before = snapshots(&router);
    assert!(router.append(vec![(ShardId(0), batch(0..20))], TIMEOUT).await[0].is_ok());
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(snapshots(&router), before, "what cannot go asks for no snapshots");
    let shrunk = async {
        while router.local().log_stats().disk_bytes >= 2 * LOG_BYTES_MAX {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, shrunk).await.expect("nor do they fill the disk");
    router.shutdown().await;

    std::fs::write(&manifest, intact).expect("mends");
    let router = ShardRouter::start(small()).await.expect("start");
    let again = router.append(each_shard(0..20), TIMEOUT).await;
    assert!(again[2].as_ref().is_ok_and(|outcome| outcome.duplicates == 20), "{again:?}");
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_in_the_middle_of_the_log_stops_its_shard_only() {
    let dir = tempfile::tempdir().expect("directory");
    let router = ShardRouter::start(real(dir.path())).await.expect("start");
    for n in 0..5 {
        assert!(
            router.append(each_shard(n * 10..n * 10 + 10), TIMEOUT).await.iter().all(Result::is_ok)
        );
    }
    // Events that are in no other batch.
    let marked = batch(1_000_000..1_000_010);
    assert!(router.append(vec![(ShardId(1), marked.clone())], TIMEOUT).await[0].is_ok());
    assert!(router.append(each_shard(60..70), TIMEOUT).await.iter().all(Result::is_ok));
    router.shutdown().await;
    let mut damaged = None;
    for file in std::fs::read_dir(dir.path().join("log")).expect("log") {
        let path = file.expect("file").path();
        let mut bytes = std::fs::read(&path).expect("log file");
        if let Some(at) = bytes.windows(marked.len()).position(|w| w == marked) {
            bytes[at + 100] ^= 4;
            std::fs::write(&path, bytes).expect("damage");
            damaged = Some((path, at as u64));
        }
    }
    let (path, at) = damaged.expect("the batch is in the log as it was sent");

    let router = ShardRouter::start(real(dir.path())).await.expect("the others start");
    let status = router.status();
    let stopped = status[1].stopped.clone().unwrap_or_default();
    assert!(stopped.contains(&path.display().to_string()), "{stopped}");
    let offset = stopped
        .split("at byte ")
        .nth(1)
        .and_then(|s| s.split(':').next())
        .and_then(|s| s.parse::<u64>().ok())
        .expect("an offset");
    assert!(offset <= at && at - offset < 512, "{stopped}, damaged near {at}");
    assert!(!router.is_ready());
    let outcomes = router.append(each_shard(65..75), TIMEOUT).await;
    let as_expected = |(shard, outcome): (usize, &Result<AppendOutcome, AppendError>)| match outcome
    {
        Ok(outcome) => shard != 1 && (outcome.counted, outcome.duplicates) == (5, 5),
        Err(error) => shard == 1 && matches!(error, AppendError::Stopped { .. }),
    };
    assert!(outcomes.iter().enumerate().all(as_expected), "{outcomes:?}");
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_sync_is_never_acked_and_stops_the_shards() {
    let disk = SimDisk::new();
    let dir = Path::new("/data");
    let simulated = || options(Arc::new(disk.clone()), Arc::new(SystemClock::new()), dir, 2);
    let router = start::start(simulated(), Blocking::Threads, None).await.expect("start");
    assert!(router.append(vec![(ShardId(0), batch(0..10))], TIMEOUT).await[0].is_ok());
    disk.fail_next_sync();
    let failed = router.append(vec![(ShardId(0), batch(10..20))], TIMEOUT).await;
    assert!(matches!(failed[0], Err(AppendError::Stopped { .. })), "{failed:?}");
    let later = router.append(vec![(ShardId(0), batch(20..30))], TIMEOUT).await;
    assert!(matches!(later[0], Err(AppendError::Stopped { .. })), "{later:?}");
    assert!(!router.is_ready());
    // All shards share the log, so the shard without new writes has stopped too.
    assert!(router.status().iter().all(|shard| shard.stopped.is_some()), "{:?}", router.status());
    router.shutdown().await;
    disk.kill();
    let router = start::start(simulated(), Blocking::Threads, None)
        .await
        .expect("what is there is read back");
    let counted = counts(&router).await[&0];
    assert!(
        counted == 10 || counted == 20,
        "{counted}: the unacked batch is there whole or not at all"
    );
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_dedup_run_stops_its_shard_and_nothing_is_counted_twice() {
    let disk = SimDisk::new();
    // No deduplication entries stay in memory once they are saved, so old ones are looked up on
    // disk.
    let simulated = || NodeOptions {
        dedup_memory_bytes: 0,
        ..options(Arc::new(disk.clone()), Arc::new(SystemClock::new()), Path::new("/data"), 2)
    };
    let both = |events: std::ops::Range<u64>| {
        [0, 1].map(|shard| (ShardId(shard), batch(events.clone()))).to_vec()
    };
    let router = start::start(simulated(), Blocking::Threads, None).await.expect("start");
    assert!(router.append(both(0..1_000), TIMEOUT).await.iter().all(Result::is_ok));
    for shard in router.local().running() {
        shard.parts.replica.trigger_snapshot();
        shard.parts.replica.wait_for_snapshot().await;
    }
    router.shutdown().await;
    let router = start::start(simulated(), Blocking::Threads, None).await.expect("start");
    let runs: BTreeMap<_, _> =
        disk.files().into_iter().filter(|(path, _)| path.starts_with("/data/shards/0")).collect();
    let runs: Vec<_> = runs
        .into_iter()
        .filter(|(path, _)| path.file_name().is_some_and(|n| n.to_string_lossy().contains("dedup")))
        .collect();
    assert!(!runs.is_empty());
    for (path, _) in &runs {
        disk.truncate(path, 0).expect("damage");
    }

    let failed = router.append(both(0..10), TIMEOUT).await;
    let why = match &failed[0] {
        Err(AppendError::Stopped { detail, .. }) => detail.clone(),
        other => panic!("{other:?}"),
    };
    assert!(
        runs.iter()
            .any(|(path, _)| why.contains(&*path.file_name().expect("a name").to_string_lossy())),
        "{why}"
    );
    assert_eq!(
        failed[1].as_ref().map(|o| (o.counted, o.duplicates)),
        Ok((0, 10)),
        "the other goes on"
    );
    let status = router.status();
    assert!(
        status[0].stopped.is_some() && status[1].stopped.is_none() && !router.is_ready(),
        "{status:?}"
    );
    let answers = router.query(count_query(), TIMEOUT, Partial::Fail).await.answers;
    let answered: Vec<(u16, bool)> =
        answers.iter().map(|(shard, answer)| (shard.0, answer.is_ok())).collect();
    assert_eq!(answered, [(0, false), (1, true)], "{answers:?}");
    router.shutdown().await;

    for (path, bytes) in &runs {
        disk.put(path, bytes);
    }
    let router = start::start(simulated(), Blocking::Threads, None)
        .await
        .expect("with the file back all is there");
    let again = router.append(both(0..1_000), TIMEOUT).await;
    assert!(
        again.iter().all(|o| o.as_ref().is_ok_and(|o| (o.counted, o.duplicates) == (0, 1_000))),
        "{again:?}"
    );
    assert_eq!(counts(&router).await, BTreeMap::from([(0, 1_000), (1, 1_000)]));
    router.shutdown().await;
}
