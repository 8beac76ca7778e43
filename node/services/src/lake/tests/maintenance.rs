//! Tests that maintenance gets to all of its work, and does none in vain.

use std::sync::Arc;
use std::time::Duration;

use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{Move, OfMetric};
use tallymesh_protocol::retention::{FOREVER, OwnRetention, OwnTimes};
use tallymesh_protocol::time::{DAY_MS, Grain, HOUR_MS};
use tallymesh_storage::disk::RealDisk;

use super::{NEW_YEAR_MS, Node, file, without_grace};
use crate::config::Config;
use crate::config::units::Share;
use crate::lake::disk_budget::DiskBudget;
use crate::lake::maintenance::{BUSY_ROUNDS_PER_MERGE, Check, Task};
use crate::lake::{History, RECHECK_MS};

const SHARD: ShardId = ShardId(0);

#[tokio::test(flavor = "multi_thread")]
async fn without_a_store_no_more_is_deleted_until_the_last_step_has_been_carried_out() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    node.send_saved(0).await;
    let mut config = without_grace();
    config.lake.disk_max = Share(0.0);
    let budget = DiskBudget::new(&config, node.dir.path(), Arc::new(RealDisk));
    let evicted_after = async |hours: i64| {
        budget.enforce(&node.router, async { false }, node.now_ms() + hours * HOUR_MS).await;
        node.router.agreed().state().evicted_raw_ms
    };
    node.apply(SHARD, Move::Stage { file: file("staged") }).await;
    assert_eq!(evicted_after(1).await, None, "a repair may yet drop its files");
    node.apply(SHARD, Move::DropStaged).await;
    let first_step = evicted_after(2).await;
    assert!(first_step.is_some());
    assert_eq!(evicted_after(3).await, first_step);

    // The step is carried out even while a failure keeps raw events from being written.
    let is_pending = || {
        node.look(SHARD, move |state| first_step.and_then(|ms| state.evicting_raw(ms)).is_some())
    };
    assert!(is_pending().await);
    node.history.maintenance.pause(SHARD, Check::MoveEvents, node.now_ms());
    node.history.maintain(&node.router, SHARD, node.now_ms()).await;
    assert!(!is_pending().await);
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn small_files_are_merged_although_there_are_always_events_to_move() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    for round in 0..16 {
        node.send_saved(round).await;
        let now_ms = node.now_ms() + i64::from(round) * HOUR_MS;
        assert!(node.history.maintain(&node.router, SHARD, now_ms).await);
        while node.history.store_one_file(&node.router, SHARD, node.now_ms()).await == Ok(true) {}
        // A download takes so long that more files are made and uploaded meanwhile.
        if round % 3 == 0 {
            assert!(node.history.download(&node.router, SHARD, now_ms).await.is_ok());
        }
    }
    let events: Vec<u64> =
        node.look(SHARD, |state| state.kept_files().map(|kept| kept.file.events).collect()).await;
    assert!(events.len() < 16 && events.iter().sum::<u64>() == 16, "{events:?}");
    node.router.shutdown().await;
}

/// Has the events of a name expire by an exception to the retention, which is then removed.
async fn expire(node: &Node, name: &str) {
    let mut own = OwnRetention::default();
    own.others.raw = FOREVER;
    own.metrics.insert(name.to_owned(), OwnTimes { raw: Some(0), ..OwnTimes::default() });
    for own in [own, OwnRetention::default()] {
        node.apply(SHARD, Move::KeepRaw { own }).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_is_examined_again_after_a_change_of_retention_but_not_after_a_restart() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    node.send_saved(0).await;
    assert!(node.history.offload_raw_events(&node.router, SHARD, node.now_ms()).await);
    let reads_after_a_start = async || {
        let history = History::open(&Config::default(), &node.router).expect("opens");
        let mut reads = 0;
        while history.run_task(&node.router, SHARD, Task::RemoveExpiredEvents, node.now_ms()).await
        {
            reads += 1;
        }
        reads
    };
    expire(&node, "debug").await;
    assert_eq!([reads_after_a_start().await, reads_after_a_start().await], [1, 0]);
    expire(&node, "e0").await;
    assert_eq!(reads_after_a_start().await, 2, "it is examined, and then rewritten");
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_events_are_removed_although_there_are_always_events_to_move() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    node.send_saved(0).await;
    assert!(node.history.offload_raw_events(&node.router, SHARD, node.now_ms()).await);
    expire(&node, "e0").await;
    // One turn to examine the file, and one to rewrite it. A merge would make it a new file.
    let (rounds, now_ms) = (2 * BUSY_ROUNDS_PER_MERGE, node.now_ms());
    node.history.maintenance.pause(SHARD, Check::Task(Task::MergeEvents), now_ms);
    for round in 1..=rounds {
        node.send_saved(round).await;
        assert!(node.history.maintain(&node.router, SHARD, now_ms).await);
    }
    let events: u64 =
        node.look(SHARD, |state| state.kept_files().map(|kept| kept.file.events).sum()).await;
    assert_eq!(events, u64::from(rounds));
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_removal_of_expired_events_is_reported_and_an_outage_delays_it_only_briefly() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    node.store_events(0..1).await;
    expire(&node, "e0").await;
    let (history, router) = (&node.history, &node.router);
    let folder = store.path().join(router.cluster_id());
    std::fs::remove_dir_all(&folder).expect("removes");
    // First the store is not mounted. Then it is, and the file is lost.
    for (day, expected) in
        [(0, [true, false, true, false, true]), (1, [true, false, false, false, true])]
    {
        let now_ms = node.now_ms() + day * DAY_MS;
        for (minutes, is_tried) in [0, 5, 60, 100, 370].into_iter().zip(expected) {
            let at_ms = now_ms + minutes * 60_000;
            let did = history.run_task(router, SHARD, Task::RemoveExpiredEvents, at_ms).await;
            assert_eq!(did, is_tried, "after {minutes} minutes");
        }
        let told = history.warnings("").concat();
        assert!(told.contains("1 history files cannot be cleared of expired"), "{told}");
        std::fs::create_dir_all(&folder).expect("creates");
        std::fs::write(folder.join("_accepted"), "").expect("writes");
    }
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_of_storage_class_pause_for_long_after_a_timeout() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    node.store_events(0..2).await;
    let files: Vec<_> = node.look(SHARD, |state| state.kept_files().cloned().collect()).await;
    // A directory has no classes, so this file is due to lose its own.
    let (name, class) = (files[1].file.name.clone(), Some("STANDARD_IA".to_owned()));
    node.apply(SHARD, Move::Store { name, class }).await;
    let (history, router, now_ms) = (&node.history, &node.router, node.now_ms());
    for took_s in [60, 0] {
        history.upload_retries.failed(
            &files[0],
            String::new(),
            now_ms,
            Duration::from_secs(took_s),
        );
    }
    node.store_events(2..3).await;
    assert_eq!(history.store_one_file(router, SHARD, now_ms + RECHECK_MS).await, Ok(false));
    assert_eq!(history.store_one_file(router, SHARD, now_ms + HOUR_MS).await, Ok(true));
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreadable_file_with_an_expired_metric_is_passed_over_but_still_uploaded() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    // These are not Parquet.
    for name in ["default/rollups_1d/data/0-1.parquet", "default/rollups_1d/data/0-2.parquet"] {
        node.apply(SHARD, Move::Merge { names: Vec::new(), file: file(name) }).await;
    }
    let metrics =
        vec![OfMetric { tenant: "default".into(), metric: "e0".into(), is_defined: false }];
    let (before_ms, now_ms) = (NEW_YEAR_MS + 100 * DAY_MS, node.now_ms());
    let short = OwnTimes { day: Some(DAY_MS as u64), ..OwnTimes::default() };
    let own = OwnRetention { metrics: [("e0".to_owned(), short)].into(), ..Default::default() };
    node.apply(SHARD, Move::KeepRaw { own }).await;
    node.apply(SHARD, Move::Expire { grain: Grain::Day, before_ms, metrics }).await;
    for tried in [1, 2] {
        assert!(!node.run(Task::RemoveExpiredMetrics, now_ms).await, "the next one can wait");
        assert_eq!(node.history.maintenance.postponed_expiry.names(now_ms).len(), tried);
    }
    assert_eq!(node.history.store_one_file(&node.router, SHARD, now_ms).await, Ok(true));
    node.router.shutdown().await;
}
