//! Tests a single node on real files, with real threads: restarts, overload, log truncation and
//! damaged files.

use tallymesh_cluster::meta::audit::Author;
use tallymesh_cluster::meta::group::META;
use tallymesh_cluster::meta::settings::SettingsChange;
use tallymesh_protocol::error::ErrorCode;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_replica::local::replicas::Slot;
use tallymesh_storage::clock::SystemClock;
use tallymesh_storage::disk::{RealDisk, SimDisk};

use super::*;
use crate::router::lifecycle::start;

const SHARDS: u16 = 4;

fn real(dir: &Path) -> NodeOptions {
    options(Arc::new(RealDisk), Arc::new(SystemClock::new()), dir, SHARDS)
}

fn each_shard(events: std::ops::Range<u64>) -> Vec<(ShardId, Bytes)> {
    (0..SHARDS).map(|shard| (ShardId(shard), batch(events.clone()))).collect()
}

async fn refused(options: NodeOptions) -> String {
    match ShardRouter::start(options).await {
        Ok(_) => panic!("started"),
        Err(error) => error.to_string(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_data_survives_a_restart_and_repeated_events_count_once() {
    let dir = tempfile::tempdir().expect("directory");
    let router = ShardRouter::start(real(dir.path())).await.expect("start");
    assert!(router.is_ready());
    let fresh = AppendOutcome { counted: 100, duplicates: 0, index: 0 };
    for outcome in router.append(each_shard(0..100), TIMEOUT).await {
        assert_eq!(AppendOutcome { index: 0, ..outcome.expect("appended") }, fresh);
    }
    let again =
        router.append(vec![(ShardId(1), batch(50..150)), (ShardId(2), batch(0..0))], TIMEOUT).await;
    assert_eq!(again[0].as_ref().map(|o| (o.counted, o.duplicates)), Ok((50, 50)));
    assert_eq!(again[1].as_ref().map(|o| (o.counted, o.duplicates)), Ok((0, 0)));
    assert_eq!(counts(&router).await, BTreeMap::from([(0, 100), (1, 150), (2, 100), (3, 100)]));
    assert_eq!(router.event_names(&Tenant::default()).await, [EVENT]);
    router.shutdown().await;
    router.shutdown().await;
    assert!(!router.is_ready());
    assert!(matches!(
        router.append(each_shard(0..1), TIMEOUT).await[0],
        Err(AppendError::Stopped { .. })
    ));

    // Repeated, because a busy machine may delay some of the starts.
    let mut starts = Vec::new();
    let router = loop {
        let clock = SystemClock::new();
        let router = ShardRouter::start(real(dir.path())).await.expect("start again");
        starts.push(clock.monotonic());
        if starts.last().is_some_and(|took| *took < Duration::from_millis(900)) {
            break router;
        }
        assert!(
            starts.len() < 10,
            "a group of one must not wait for an election time-out: {starts:?}"
        );
        router.shutdown().await;
    };
    assert_eq!(counts(&router).await, BTreeMap::from([(0, 100), (1, 150), (2, 100), (3, 100)]));
    for outcome in router.append(each_shard(0..100), TIMEOUT).await {
        assert_eq!(outcome.map(|o| (o.counted, o.duplicates)), Ok((0, 100)));
    }
    let status = router.status();
    assert_eq!((status[1].events, status[1].duplicates, status[1].queued_bytes), (150, 150, 0));
    assert!(status.iter().all(|s| s.stopped.is_none() && s.leader == Some(1)));
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directory_in_use_or_with_other_settings_is_rejected_with_the_reason() {
    let dir = tempfile::tempdir().expect("directory");
    let router = ShardRouter::start(real(dir.path())).await.expect("start");
    let message = refused(real(dir.path())).await;
    assert!(message.contains(&dir.path().display().to_string()), "{message}");
    router.shutdown().await;
    let message = refused(NodeOptions { shards: 8, ..real(dir.path()) }).await;
    assert!(message.contains("shards = 8") && message.contains("made with 4"), "{message}");
    let message = refused(NodeOptions { shards: 5, ..real(dir.path()) }).await;
    assert!(message.contains("must be a power of two"), "{message}");
    let file = dir.path().join("cluster.json");
    let written = std::fs::read_to_string(&file).expect("is there");
    std::fs::write(&file, written.replace("\"format_version\":2", "\"format_version\":1"))
        .expect("writes");
    let message = refused(real(dir.path())).await;
    assert!(
        message.contains("an earlier build") && message.contains("empty directory"),
        "{message}"
    );
    std::fs::write(&file, written.replace("\"format_version\":2", "\"format_version\":3"))
        .expect("writes");
    let message = refused(real(dir.path())).await;
    assert!(message.contains("a later build"), "{message}");
    std::fs::write(&file, written).expect("writes");
    std::fs::remove_dir_all(dir.path().join("log")).expect("the log goes");
    let message = refused(real(dir.path())).await;
    assert!(message.contains("is gone"), "{message}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_come_from_the_cluster_and_new_metrics_from_the_file() {
    let dir = tempfile::tempdir().expect("directory");
    let defined = |names: &[&str]| {
        let mut options = real(dir.path());
        let define = |name: &&str| format!("{{\"name\":\"{name}\",\"event\":[\"{EVENT}\"]}}");
        let json = format!("[{}]", names.iter().map(define).collect::<Vec<_>>().join(","));
        options.settings.definitions = serde_json::from_str(&json).expect("definitions");
        options
    };
    ShardRouter::start(defined(&["early"])).await.expect("start").shutdown().await;
    let router =
        ShardRouter::start(defined(&["departures"])).await.expect("nothing was counted yet");
    assert!(router.append(each_shard(0..1), TIMEOUT).await.iter().all(Result::is_ok));
    router.shutdown().await;
    let names = |router: &ShardRouter| {
        router
            .definitions_of(&Tenant::default())
            .iter()
            .map(|d| d.definition.name.clone())
            .collect::<Vec<_>>()
    };
    let router = ShardRouter::start(defined(&["arrivals"])).await.expect("one more is taken");
    assert_eq!(
        (names(&router), router.definitions_of(&Tenant::default()).version()),
        (vec!["departures".to_owned(), "arrivals".to_owned()], 2)
    );
    assert!(
        router.append(vec![(ShardId(1), batch(0..1))], TIMEOUT).await[0].is_err(),
        "made before that"
    );
    router.shutdown().await;
    let mut changed = defined(&["departures"]);
    changed.settings.lateness_ms = 5_000;
    changed.settings.definitions_version = 0;
    let router = ShardRouter::start(changed).await.expect("a file that says otherwise is told so");
    assert_eq!(
        (names(&router).len(), router.definitions_of(&Tenant::default()).version()),
        (2, 2),
        "batches made with a lower version would be stale"
    );
    let all_have = |router: &ShardRouter, lateness_ms: u64| {
        let lateness = |slot: &Slot| {
            slot.running().expect("runs").parts.state.read().state.settings().lateness_ms
        };
        router.local().slots().iter().all(|slot| lateness(slot) == lateness_ms)
    };
    assert!(
        all_have(&router, 120_000) && router.config_drift() == ["windows.lateness"],
        "{:?}",
        router.config_drift()
    );
    let change = |lateness_ms| SettingsChange {
        shards: Some(ShardSettings { lateness_ms, ..settings() }),
        ..SettingsChange::default()
    };
    router.change_settings(&Author::default(), change(7_000), true).await.expect("it would do");
    assert!(all_have(&router, 120_000), "a dry run changes nothing");
    router.change_settings(&Author::default(), change(5_000), false).await.expect("changed");
    assert!(all_have(&router, 5_000) && router.config_drift().is_empty());
    let agreed = router.agreed();
    let user =
        |agreed: &Agreed| agreed.identities(&Tenant::default()).expect("it is there").user("ada");
    router.shutdown().await;
    let router = ShardRouter::start(defined(&["departures"])).await.expect("starts");
    assert!(all_have(&router, 5_000), "it is kept");
    assert_eq!(router.agreed().state().tenants, agreed.state().tenants);
    assert_eq!(user(&router.agreed()), user(&agreed));
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overloaded_request_is_rejected_as_a_whole_and_its_space_is_released() {
    let dir = tempfile::tempdir().expect("directory");
    let part = batch(0..1_000);
    let router = ShardRouter::start(NodeOptions {
        shard_queue_bytes_max: 3 * part.len(),
        ..real(dir.path())
    })
    .await
    .expect("start");
    let parts = |n: usize| {
        (0..n)
            .map(|_| (ShardId(0), part.clone()))
            .chain([(ShardId(1), part.clone())])
            .collect::<Vec<_>>()
    };
    let refused = router.append(parts(4), TIMEOUT).await;
    let limit_bytes = 3 * part.len();
    assert!(
        refused
            .iter()
            .all(|o| *o == Err(AppendError::Overloaded { shard: ShardId(0), limit_bytes }))
    );
    assert_eq!(counts(&router).await[&1], 0, "nothing was sent, not even where there was room");
    let accepted = router.append(parts(3), TIMEOUT).await;
    assert!(accepted.iter().all(Result::is_ok), "{accepted:?}");
    assert!(router.status().iter().all(|s| s.queued_bytes == 0));
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_malformed_part_is_rejected() {
    let dir = tempfile::tempdir().expect("directory");
    let router = ShardRouter::start(real(dir.path())).await.expect("start");
    let parts = vec![
        (ShardId(0), Bytes::from_static(b"nonsense")),
        (ShardId(0), batch(0..3)),
        (ShardId(9), batch(0..3)),
    ];
    let outcomes = router.append(parts, TIMEOUT).await;
    assert!(
        matches!(&outcomes[0], Err(AppendError::Refused { shard: ShardId(0), .. })),
        "{outcomes:?}"
    );
    assert_eq!(outcomes[1].as_ref().map(|o| o.counted), Ok(3));
    assert!(matches!(&outcomes[2], Err(AppendError::Refused { shard: ShardId(9), .. })));
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_batches_at_once_share_entries() {
    let dir = tempfile::tempdir().expect("directory");
    let router = ShardRouter::start(real(dir.path())).await.expect("start");
    let before = router.status()[0].last_log_index;
    let appends = (0..500u64).map(|n| {
        let router = router.clone();
        async move { router.append(vec![(ShardId(0), batch(n * 3..n * 3 + 3))], TIMEOUT).await }
    });
    for outcome in futures::future::join_all(appends).await {
        assert_eq!(outcome[0].as_ref().map(|o| (o.counted, o.duplicates)), Ok((3, 0)));
    }
    let entries = router.status()[0].last_log_index - before;
    assert!(entries < 100, "{entries} entries for 500 requests");
    assert_eq!(counts(&router).await[&0], 1_500);
    router.shutdown().await;
}

/// Size of the log on disk, in bytes.
fn log_bytes(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir.join("log")).expect("log");
    // The file may have been deleted in the meantime.
    files.filter_map(|f| f.ok()?.metadata().ok()).map(|m| m.len()).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_is_truncated_automatically_without_losing_data() {
    const LOG_BYTES_MAX: u64 = 2 << 20;
    let dir = tempfile::tempdir().expect("directory");
    let small = || NodeOptions {
        log_bytes_max: LOG_BYTES_MAX,
        log_segment_bytes: 256 << 10,
        ..real(dir.path())
    };
    let router = ShardRouter::start(small()).await.expect("start");
    let mut sent = 0u64;
    let mut highest = 0;
    // An idle shard must not prevent the log entries of busy shards from being truncated.
    assert!(router.append(vec![(ShardId(3), batch(0..1))], TIMEOUT).await[0].is_ok());
    while sent < 200_000 {
        let part = batch(sent..sent + 500);
        let outcomes = router
            .append((0..3).map(|shard| (ShardId(shard), part.clone())).collect(), TIMEOUT)
            .await;
        if outcomes.iter().all(Result::is_ok) {
            sent += 500;
        } else {
            let waits = outcomes.iter().all(|o| {
                o.is_ok()
                    || matches!(
                        o,
                        Err(AppendError::Overloaded { .. } | AppendError::LogFull { .. })
                    )
            });
            assert!(waits, "{outcomes:?}");
            tokio::task::yield_now().await;
        }
        highest = highest.max(log_bytes(dir.path()));
    }
    assert!(highest < 2 * LOG_BYTES_MAX, "the log grew to {highest} bytes");
    let status = router.status();
    assert!(
        status.iter().all(|s| s.snapshot_index > 0 && s.last_snapshot_ms.is_some()),
        "{status:?}"
    );
    let expected = BTreeMap::from([(0, sent), (1, sent), (2, sent), (3, 1)]);
    assert_eq!(counts(&router).await, expected);
    router.shutdown().await;
    let router = ShardRouter::start(small()).await.expect("start again");
    assert_eq!(counts(&router).await, expected);
    let again = router
        .append(
            vec![(ShardId(0), batch(0..1_000)), (ShardId(2), batch(sent - 1_000..sent))],
            TIMEOUT,
        )
        .await;
    assert!(
        again.iter().all(|o| o.as_ref().map(|o| (o.counted, o.duplicates)) == Ok((0, 1_000))),
        "{again:?}"
    );
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decision_at_the_start_does_not_keep_the_log_from_being_truncated() {
    let dir = tempfile::tempdir().expect("directory");
    ShardRouter::start(real(dir.path())).await.expect("start").shutdown().await;
    let mut with_configured = real(dir.path());
    let metric = format!("[{{\"name\":\"views\",\"event\":[\"{EVENT}\"]}}]");
    with_configured.settings.definitions = serde_json::from_str(&metric).expect("a definition");
    let router = ShardRouter::start(with_configured).await.expect("start again");
    let deadline = Instant::now() + TIMEOUT;
    while router
        .local()
        .log_stats()
        .groups
        .iter()
        .any(|group| group.group == META.0 && group.entries.is_some())
    {
        assert!(Instant::now() < deadline, "{:?}", router.local().log_stats());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    router.shutdown().await;
}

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
    std::fs::write(dir.path().join("shards/2/snapshot"), b"damaged").expect("damage");

    let router = ShardRouter::start(small()).await.expect("the others start");
    let mut sent = 20u64;
    let mut refused = 0;
    while log_bytes(dir.path()) < 4 * LOG_BYTES_MAX {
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
async fn dropped_router_stops_and_releases_the_directory() {
    let dir = tempfile::tempdir().expect("directory");
    let router = ShardRouter::start(real(dir.path())).await.expect("start");
    assert!(router.append(each_shard(0..10), TIMEOUT).await.iter().all(Result::is_ok));
    let states: Vec<_> =
        router.local().running().iter().map(|s| Arc::downgrade(&s.parts.state)).collect();
    drop(router);
    let gone = async {
        while states.iter().any(|state| state.strong_count() > 0) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, gone).await.expect("everything that held a state ended");
    let router = ShardRouter::start(real(dir.path())).await.expect("start again");
    assert!(counts(&router).await.values().all(|&count| count == 10));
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn query_time_out_is_reported_for_every_shard() {
    let dir = tempfile::tempdir().expect("directory");
    let router = ShardRouter::start(real(dir.path())).await.expect("start");
    let lock = router
        .local()
        .query_permits()
        .clone()
        .acquire_many_owned(router.local().query_permits().available_permits() as u32)
        .await
        .expect("permits");
    let gathered = router.query(count_query(), Duration::from_millis(20), Partial::Fail).await;
    assert_eq!(gathered.answers.len(), usize::from(SHARDS));
    let timed_out =
        |answer: &ShardAnswer| answer.as_ref().is_err_and(|p| p.code == ErrorCode::QueryTimeout);
    assert!(gathered.answers.iter().all(|(_, answer)| timed_out(answer)));
    drop(lock);
    assert_eq!(counts(&router).await.len(), usize::from(SHARDS));
    router.shutdown().await;
}
