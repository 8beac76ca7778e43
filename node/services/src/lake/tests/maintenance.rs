//! Tests that maintenance gets to all of its work, and does none in vain.

use std::sync::Arc;

use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::HOUR_MS;
use tallymesh_storage::disk::RealDisk;

use super::{Node, PATIENCE};
use crate::config::Config;
use crate::config::units::Share;
use crate::lake::disk_budget::DiskBudget;

const SHARD: ShardId = ShardId(0);

/// Sends an event that can move to a file, which it does once a snapshot has it.
async fn send_saved(node: &Node, number: u32) {
    node.send(number..number + 1).await;
    node.router.capture_shard(SHARD, PATIENCE).await.expect("saves");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_store_no_more_is_deleted_until_the_last_step_has_been_carried_out() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    send_saved(&node, 0).await;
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
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn small_files_are_merged_although_there_are_always_events_to_move() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    for round in 0..16 {
        send_saved(&node, round).await;
        let now_ms = node.now_ms() + i64::from(round) * HOUR_MS;
        assert!(node.history.maintain(&node.router, SHARD, now_ms).await);
    }
    let events: Vec<u64> =
        node.look(SHARD, |state| state.kept_files().map(|kept| kept.file.events).collect()).await;
    assert!(events.len() < 16 && events.iter().sum::<u64>() == 16, "{events:?}");
    node.router.shutdown().await;
}
