//! Tests a single node on real files, with real threads: restarts, overload, log truncation and
//! damaged files.

mod damage;
mod salvage;

use tallymesh_cluster::meta::audit::Author;
use tallymesh_cluster::meta::group::META;
use tallymesh_cluster::meta::settings::SettingsChange;
use tallymesh_protocol::error::ErrorCode;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_replica::local::replicas::Slot;
use tallymesh_storage::clock::SystemClock;
use tallymesh_storage::disk::RealDisk;

use super::*;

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
