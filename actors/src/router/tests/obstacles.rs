//! A replica that cannot open its files for a while is neither damaged nor empty.

use std::sync::atomic::{AtomicI64, Ordering};

use tallymesh_protocol::definition::DefinitionSet;
use tallymesh_protocol::encode::{AcceptedTimes, BatchEncoder, GeneratedIds};
use tallymesh_protocol::event::Event;
use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::time::{DAY_MS, MINUTE_MS};
use tallymesh_storage::clock::SystemClock;
use tallymesh_storage::disk::SimDisk;

use super::cluster::{alone, until};
use super::*;
use crate::router::lifecycle::start;

const SHARD: ShardId = ShardId(0);

#[tokio::test(flavor = "multi_thread")]
async fn replica_reopens_after_an_obstacle_and_no_recovery_gives_it_up() {
    let disk = SimDisk::new();
    let options =
        options(Arc::new(disk.clone()), Arc::new(SystemClock::new()), Path::new("/data"), 1);
    let (waiting, _) = watch::channel(String::new());
    let router = start::start_cluster(options, alone(), None, &waiting).await.expect("starts");
    let cluster = router.cluster().cloned().expect("a cluster");
    until("it is ready", || router.is_ready()).await;
    assert!(router.append(vec![(SHARD, batch(0..100))], TIMEOUT).await[0].is_ok());

    disk.lack_descriptors(true);
    cluster.replica(SHARD).expect("a replica").raft().shutdown().await.expect("ends");
    until("it says why", || router.troubles().concat().contains("Too many open files")).await;
    assert!(!router.local().needs_rebuild(SHARD));
    let refusal = cluster.plan_recovery().await.map(drop).expect_err("there is no plan");
    assert!(refusal.0.contains("Too many open files"), "{}", refusal.0);

    disk.lack_descriptors(false);
    until("it leads", || cluster.replica(SHARD).is_some_and(|it| it.leadership().leads)).await;
    assert_eq!(counts(&router).await, BTreeMap::from([(0, 100)]));
    router.shutdown().await;
}

#[test]
fn single_node_does_not_start_without_a_shard_that_met_an_obstacle() {
    let disk = SimDisk::new();
    let start_on = async |disk: &SimDisk| {
        let clock = Arc::new(VirtualClock { start: Instant::now() });
        let options = options(Arc::new(disk.clone()), clock, Path::new("/data"), 1);
        start::start(options, Blocking::Inline, None).await
    };
    run(async {
        let router = start_on(&disk).await.expect("starts");
        assert!(router.append(vec![(SHARD, batch(0..100))], TIMEOUT).await[0].is_ok());
        tallymesh_replica::local::save_now(&*router.local().running()[0].parts.replica)
            .await
            .expect("saves");
        assert!(router.append(vec![(SHARD, batch(100..200))], TIMEOUT).await[0].is_ok());
        router.shutdown().await;
    });
    let check = async |router: ShardRouter| {
        assert_eq!(router.status()[0].stopped, None);
        assert_eq!(counts(&router).await, BTreeMap::from([(0, 200)]));
        router.shutdown().await;
    };
    let attempt = |nth| {
        let disk = disk.fork();
        let first_start = async {
            match start_on(&disk).await {
                Ok(router) => check(router).await,
                Err(error) => assert!(error.to_string().contains("Too many open"), "{error}"),
            }
        };
        disk.with_failed_open(nth, || run(first_start))?;
        run(async { check(start_on(&disk).await.expect("starts")).await });
        Some(())
    };
    assert!((0..).map_while(attempt).count() > 20);
}

#[test]
fn backup_of_a_shard_continues_with_its_reopened_replica() {
    run(async {
        let (disk, clock) = (SimDisk::new(), Arc::new(VirtualClock { start: Instant::now() }));
        let options = options(Arc::new(disk.clone()), clock, Path::new("/data"), 1);
        let router = start::start(options, Blocking::Inline, None).await.expect("starts");
        assert!(router.append(vec![(SHARD, batch(0..100))], TIMEOUT).await[0].is_ok());
        router.capture_shard(SHARD, TIMEOUT).await.expect("saves");
        assert!(router.append(vec![(SHARD, batch(100..200))], TIMEOUT).await[0].is_ok());
        disk.deny_removals(true);
        let mend = async {
            until("it stops", || router.status()[0].stopped.is_some()).await;
            disk.deny_removals(false);
        };
        tokio::join!(router.capture_shard(SHARD, TIMEOUT), mend).0.expect("saves");
        assert_eq!(counts(&router).await, BTreeMap::from([(0, 200)]));
        router.shutdown().await;
    });
}

#[test]
fn replica_reopens_if_it_could_not_look_up_old_ids() {
    let disk = SimDisk::new();
    let start_on = async |disk: &SimDisk| {
        let clock = Arc::new(VirtualClock { start: Instant::now() });
        let mut options = options(Arc::new(disk.clone()), clock, Path::new("/data"), 1);
        // The ids do not fit, so they are looked up on the disk after a restart.
        options.dedup_memory_bytes = 64 << 10;
        start::start(options, Blocking::Inline, None).await.expect("starts")
    };
    let events = || vec![(SHARD, batch(0..5_000))];
    run(async {
        let router = start_on(&disk).await;
        assert!(router.append(events(), TIMEOUT).await[0].is_ok());
        router.capture_shard(SHARD, TIMEOUT).await.expect("saves");
        router.shutdown().await;
    });
    run(async {
        let router = start_on(&disk).await;
        disk.deny_reads(true);
        let mend = async {
            until("it stops", || router.status()[0].stopped.is_some()).await;
            disk.deny_reads(false);
            until("it reopens", || router.status()[0].stopped.is_none()).await;
        };
        let _ = tokio::join!(router.append(events(), TIMEOUT), mend);
        assert_eq!(counts(&router).await, BTreeMap::from([(0, 5_000)]));
        router.shutdown().await;
    });
}

/// A clock whose wall time only the test moves.
struct HandClock(AtomicI64, SystemClock);

impl Clock for HandClock {
    fn wall_ms(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }

    fn monotonic(&self) -> Duration {
        self.1.monotonic()
    }
}

/// A batch that gives its shard a journey row to send.
fn batch_with_person() -> Bytes {
    let definitions = DefinitionSet::compile(1, Vec::new()).expect("none");
    let times = AcceptedTimes {
        now_ms: EVENT_TIME_MS,
        future_tolerance_ms: MINUTE_MS,
        retention_day_ms: None,
        dedup_horizon_ms: DAY_MS,
    };
    let (keys, ids) = (IdentityKeys::new([7; 16]), GeneratedIds::Random(1));
    let mut encoder = BatchEncoder::new(1, Tenant::default(), definitions.into(), keys, times, ids)
        .following_people(true);
    let event =
        Event { name: EVENT.into(), user_id: Some("ada".into()), raw: "{}", ..Event::default() };
    assert!(encoder.push(0, &event).is_ok());
    Bytes::from_owner(encoder.finish().parts.remove(0).1)
}

#[tokio::test(flavor = "multi_thread")]
async fn journey_rows_that_are_stuck_name_the_obstacle() {
    let disk = SimDisk::new();
    let clock = Arc::new(HandClock(AtomicI64::new(EVENT_TIME_MS), SystemClock::new()));
    let mut options = options(Arc::new(disk.clone()), clock.clone(), Path::new("/data"), 1);
    options.settings.journeys = Some(Default::default());
    options.log_segment_bytes = 256 << 10;
    let router = start::start(options, Blocking::Threads, None).await.expect("starts");
    assert!(router.append(vec![(SHARD, batch_with_person())], TIMEOUT).await[0].is_ok());

    disk.lack_descriptors(true);
    let watch_warnings = async {
        until("the log waits", || router.local().log().obstacle().is_some()).await;
        let is_told = || {
            clock.0.fetch_add(MINUTE_MS, Ordering::Relaxed);
            !router.journey_warnings().is_empty()
        };
        until("it warns", is_told).await;
        let warnings = router.journey_warnings().concat();
        disk.lack_descriptors(false);
        warnings
    };
    // This batch needs a new file of the log.
    let large = router.append(vec![(SHARD, batch(0..10_000))], TIMEOUT);
    let (_, warnings) = tokio::join!(large, watch_warnings);
    assert!(warnings.contains("too many open files"), "{warnings}");
    router.shutdown().await;
}
