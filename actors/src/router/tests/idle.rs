//! Tests a node that receives no events: it closes its windows, writes very little, and survives a
//! full disk.

use tallymesh_protocol::profile::{ChangesBuilder, MARK_MS, Profile};
use tallymesh_storage::disk::SimDisk;

use super::*;
use crate::router::lifecycle::start;

const HOUR: Duration = Duration::from_secs(3_600);

#[test]
fn idle_shards_close_their_windows_and_then_write_very_little() {
    run(async {
        let clock = Arc::new(VirtualClock { start: Instant::now() });
        let options = options(Arc::new(SimDisk::new()), clock, Path::new("/data"), 2);
        let router = start::start(options, Blocking::Inline, None).await.expect("start");
        assert!(router.append(vec![(ShardId(0), batch(0..100))], TIMEOUT).await[0].is_ok());
        assert_eq!(router.status()[0].open_rows, 100);
        let before: Vec<u64> = router.status().iter().map(|s| s.last_log_index).collect();
        tokio::time::sleep(Duration::from_secs(5 * 60)).await;
        assert_eq!(router.status()[0].open_rows, 0, "closed by ticks, nothing else came");
        tokio::time::sleep(3 * HOUR).await;
        let after_hours: Vec<u64> = router.status().iter().map(|s| s.last_log_index).collect();
        for shard in [0, 1] {
            let written = after_hours[shard] - before[shard];
            assert!((18..=30).contains(&written), "{written} entries in three hours");
        }
        assert_eq!(counts(&router).await, BTreeMap::from([(0, 100), (1, 0)]));
        router.shutdown().await;
    });
}

#[test]
fn more_lateness_does_not_take_the_watermark_of_an_idle_shard_back() {
    run(async {
        let clock = Arc::new(VirtualClock { start: Instant::now() });
        let options = options(Arc::new(SimDisk::new()), clock.clone(), Path::new("/data"), 1);
        let router = start::start(options, Blocking::Inline, None).await.expect("start");
        let parts = router.local().running()[0].parts.clone();
        tokio::time::sleep(Duration::from_secs(5 * 60)).await;
        let watermark_ms = || parts.state.read().state.watermark_at_ms(clock.wall_ms());
        let before_ms = watermark_ms();
        let wanted = ShardSettings { lateness_ms: 86_400_000, ..settings() };
        parts.apply_settings(&wanted).await.expect("applied");
        assert!(watermark_ms() >= before_ms);
        router.shutdown().await;
    });
}

#[test]
fn shard_with_only_the_tombstone_of_a_profile_gets_ticks() {
    run(async {
        let clock = Arc::new(VirtualClock { start: Instant::now() });
        let options = options(Arc::new(SimDisk::new()), clock, Path::new("/data"), 1);
        let router = start::start(options, Blocking::Inline, None).await.expect("start");
        // It expires five minutes after the start.
        let tombstone = Profile::forgetting_until(EVENT_TIME_MS - MARK_MS + 5 * 60_000);
        let mut changes = ChangesBuilder::new(DEFAULT_TENANT, 1 << 20);
        changes.push(7, &tombstone);
        let changes = Bytes::from(changes.finish());
        assert!(router.append(vec![(ShardId(0), changes)], TIMEOUT).await[0].is_ok());
        assert!(router.status()[0].profile_bytes > 0);
        tokio::time::sleep(HOUR / 4).await;
        assert_eq!(router.status()[0].profile_bytes, 0, "removed by a tick, nothing else came");
        router.shutdown().await;
    });
}

#[test]
fn closed_timestamp_waits_for_pending_events_and_does_not_go_back() {
    run(async {
        let clock = Arc::new(VirtualClock { start: Instant::now() });
        let options = options(Arc::new(SimDisk::new()), clock.clone(), Path::new("/data"), 1);
        let router = start::start(options, Blocking::Inline, None).await.expect("start");
        let shard = router.local().running()[0].clone();
        tokio::time::sleep(Duration::from_secs(60)).await;
        let closed_ms = Some(clock.wall_ms());
        assert_eq!(shard.closed_timestamp_ms(), closed_ms);

        // No other task runs before the next wait, so the batch is proposed but not applied.
        let mut append = Box::pin(router.append(vec![(ShardId(0), batch(0..100))], TIMEOUT));
        assert!(futures::poll!(&mut append).is_pending() && shard.queued_bytes() > 0);
        let _ = futures::poll!(Box::pin(tokio::time::advance(Duration::from_secs(1))));
        assert!(Some(clock.wall_ms()) > closed_ms);
        assert_eq!(shard.closed_timestamp_ms(), closed_ms);

        assert!(append.await[0].is_ok());
        assert_eq!(shard.closed_timestamp_ms(), Some(clock.wall_ms()));
        router.shutdown().await;
    });
}

#[test]
fn snapshot_without_disk_space_is_reported_and_written_later() {
    run(async {
        let disk = SimDisk::new();
        let clock = Arc::new(VirtualClock { start: Instant::now() });
        let options = options(Arc::new(disk.clone()), clock, Path::new("/data"), 2);
        let router = start::start(options, Blocking::Inline, None).await.expect("start");
        assert!(router.append(vec![(ShardId(0), batch(0..100))], TIMEOUT).await[0].is_ok());
        let (shard, before) =
            (router.local().running()[0].clone(), router.status()[0].snapshot_index);
        let used: usize = disk.files().values().map(Vec::len).sum();
        disk.set_capacity(Some(used as u64 + 100));
        shard.parts.replica.trigger_snapshot();
        tokio::time::sleep(Duration::from_secs(1)).await;
        let (status, troubles) = (&router.status()[0], router.troubles());
        assert!(
            status.stopped.is_none()
                && status.snapshot_index == before
                && !shard.parts.snapshots.is_worth_trying(),
            "{status:?}"
        );
        assert!(
            troubles.iter().any(|told| told.contains("no room for snapshots of shard 0")),
            "{troubles:?}"
        );
        assert_eq!(counts(&router).await, BTreeMap::from([(0, 100), (1, 0)]));
        disk.set_capacity(None);
        assert!(shard.parts.snapshots.is_worth_trying());
        shard.parts.replica.trigger_snapshot();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(
            router.status()[0].snapshot_index > before && router.troubles().is_empty(),
            "{:?}",
            router.troubles()
        );
        assert!(router.append(vec![(ShardId(0), batch(100..200))], TIMEOUT).await[0].is_ok());
        router.shutdown().await;
    });
}

#[test]
fn full_disk_does_not_stop_an_idle_node() {
    run(async {
        let disk = SimDisk::new();
        let clock = Arc::new(VirtualClock { start: Instant::now() });
        let router = start::start(
            options(Arc::new(disk.clone()), clock, Path::new("/data"), 2),
            Blocking::Inline,
            None,
        )
        .await
        .expect("start");
        assert!(router.append(vec![(ShardId(0), batch(0..100))], TIMEOUT).await[0].is_ok());
        // Another program has used up the disk.
        disk.set_capacity(Some(0));
        tokio::time::sleep(3 * HOUR).await;
        assert!(router.is_ready(), "{:?}", router.status());
        assert_eq!(counts(&router).await, BTreeMap::from([(0, 100), (1, 0)]));
        disk.set_capacity(None);
        tokio::time::sleep(Duration::from_secs(5 * 60)).await;
        assert_eq!(router.status()[0].open_rows, 0, "ticks go on once there is room");
        assert!(router.append(vec![(ShardId(0), batch(100..200))], TIMEOUT).await[0].is_ok());
        assert_eq!(counts(&router).await, BTreeMap::from([(0, 200), (1, 0)]));
        router.shutdown().await;
    });
}
