//! Tests a fleet in which the disk of one node is smaller than those of the others.

use tallymesh_storage::disk::RealDisk;

use super::*;
use crate::lake::disk_budget::DiskBudget;

const SHARD: ShardId = ShardId(0);

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_moves_history_sooner_for_a_follower_whose_disk_is_short() {
    let store = tempfile::tempdir().expect("a directory");
    let nodes = Box::pin(Node::trio(store.path())).await;
    let (leader, follower) = (&nodes[0], &nodes[1]);
    until("the first leads", async || {
        let keeps_raw = leader.router.local().glance(SHARD, |state| state.settings().keeps_raw());
        led(&leader.router) == [SHARD] && keeps_raw == Some(true)
    })
    .await;
    leader.send(0..20_000).await;
    leader.send_saved(20_000).await;
    let history = leader.reopen(store.path());
    let moves = async || history.offload_raw_events(&leader.router, SHARD, leader.now_ms()).await;
    assert!(!moves().await, "the events are far below lake.raw");

    let mut config = without_grace();
    (config.lake.url, config.lake.disk_max) = ("s3://elsewhere".to_owned(), Share(1e-12));
    let budget = DiskBudget::new(&config, follower.dir.path(), Arc::new(RealDisk));
    let mut now_ms = follower.now_ms();
    until("the leader moves events", async || {
        now_ms += 60_000;
        budget.enforce(&follower.router, async { true }, now_ms).await;
        moves().await
    })
    .await;
    assert!(!follower.has_evicted());
    Node::stop_all(&nodes).await;
}
