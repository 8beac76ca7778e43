//! Tests that maintenance gets to all of its work, and does none in vain.

use std::sync::Arc;
use std::time::Duration;

use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{Move, OfMetric};
use tallymesh_protocol::retention::{FOREVER, OwnRetention, OwnTimes};
use tallymesh_protocol::time::{DAY_MS, Grain, HOUR_MS};
use tallymesh_storage::disk::RealDisk;

use super::{NEW_YEAR_MS, Node, file};
use crate::config::Config;
use crate::config::units::Share;
use crate::lake::disk_budget::DiskBudget;
use crate::lake::{BUSY_ROUNDS_PER_MERGE, History, RAW, RAW_FILES, RECHECK_MS};

const SHARD: ShardId = ShardId(0);

#[tokio::test(flavor = "multi_thread")]
async fn without_a_store_no_more_is_deleted_until_the_last_step_has_been_carried_out() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    node.send_saved(0).await;
    let mut config = Config::default();
    config.lake.disk_max = Share(0.0);
    let budget = DiskBudget::new(&config, node.dir.path(), Arc::new(RealDisk));
    let evicted_after = async |hours: i64| {
        budget.enforce(&node.router, async { false }, node.now_ms() + hours * HOUR_MS).await;
        node.router.agreed().state().evicted_raw_ms
    };
    let first_step = evicted_after(1).await;
    assert!(first_step.is_some());
    assert_eq!(evicted_after(2).await, first_step);

    // The step is carried out even while a failure keeps raw events from being written.
    let is_pending = || {
        node.look(SHARD, move |state| first_step.and_then(|ms| state.evicting_raw(ms)).is_some())
    };
    assert!(is_pending().await);
    node.history.recheck_at(SHARD, RAW, node.now_ms() + RECHECK_MS / 2);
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
        let (config, disk) = (Config::default(), Arc::new(RealDisk));
        let history = History::open(&config, node.dir.path(), disk, &node.router).expect("opens");
        let mut reads = 0;
        while history.rewrite_expired(&node.router, SHARD, node.now_ms()).await {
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
    node.history.recheck_at(SHARD, RAW_FILES, now_ms + RECHECK_MS);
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
async fn stored_files_are_not_merged_for_a_while_after_a_read_has_timed_out() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    let (history, router, now_ms) = (&node.history, &node.router, node.now_ms());
    for number in 0..16 {
        node.send_saved(number).await;
        assert!(history.offload_raw_events(router, SHARD, now_ms).await);
        assert_eq!(history.store_one_file(router, SHARD, now_ms).await, Ok(true));
    }
    let kept = node.look(SHARD, |state| state.kept_files().next().cloned()).await.expect("a file");
    let timing_out = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        Err::<(), _>("no answer".to_owned().into())
    };
    history.retries.timed(&kept, now_ms, timing_out).await.expect_err("fails");
    node.send_saved(16).await;
    while history.maintain(router, SHARD, now_ms).await {}
    assert_eq!(node.look(SHARD, |state| state.kept_files().count()).await, 17, "events still move");
    assert!(history.merge_raw_files(router, SHARD, now_ms + RECHECK_MS).await);
    router.shutdown().await;
}

/// Lets a metric expire in two unreadable files. Returns how many have been tried after a round of
/// maintenance at each of these delays.
async fn unreadable_files_tried(are_stored: bool, delays_ms: &[i64]) -> Vec<usize> {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    // These are not Parquet.
    let names = ["default/rollups_1d/data/0-1.parquet", "default/rollups_1d/data/0-2.parquet"];
    for name in names {
        node.apply(SHARD, Move::Merge { names: Vec::new(), file: file(name) }).await;
        if are_stored {
            let stored = node.history.store_one_file(&node.router, SHARD, node.now_ms()).await;
            assert_eq!(stored, Ok(true));
        }
    }
    let metrics =
        vec![OfMetric { tenant: "default".into(), metric: "e0".into(), is_defined: false }];
    let (before_ms, now_ms) = (NEW_YEAR_MS + 100 * DAY_MS, node.now_ms());
    node.apply(SHARD, Move::Expire { grain: Grain::Day, before_ms, metrics }).await;
    let mut tried = Vec::new();
    for now_ms in delays_ms.iter().map(|delay_ms| now_ms + delay_ms) {
        assert!(!node.history.apply_own_retention(&node.router, SHARD, now_ms).await);
        tried.push(node.history.retries.postponed(now_ms).len());
    }
    node.router.shutdown().await;
    tried
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreadable_file_with_an_expired_metric_is_passed_over() {
    assert_eq!(unreadable_files_tried(false, &[0, 1]).await, [1, 2]);
    let tried = unreadable_files_tried(true, &[0, 1, RECHECK_MS]).await;
    assert_eq!(tried, [1, 1, 2], "an outage of the store must not postpone all files");
}
