//! Tests a fleet in which the metadata group has lost its majority, but a shard has not.

use futures::FutureExt;
use tallymesh_lake::events::columns::{Kind, Wanted};
use tallymesh_replica::raft::RaftReplica;
use tallymesh_storage::disk::RealDisk;

use super::*;
use crate::lake::columns;
use crate::lake::disk_budget::DiskBudget;

const SHARD: ShardId = ShardId(0);

/// Starts three voters. The first has the only replica of the only shard.
async fn three_voters(store: &Path) -> Vec<Node> {
    let peers = [free_address(), free_address(), free_address()];
    let mut nodes =
        join_all((0..3).map(|at| Node::start(store, 1, Some(member(at, &peers))))).await;
    let is_ready = |node: &Node| {
        let meta = node.router.cluster().and_then(|cluster| cluster.meta()).expect("is a member");
        node.router.is_ready() && RaftReplica::group_of(&meta.raft()).voters.len() == 3
    };
    let leads = |node: &Node| {
        let keeps_raw = node.router.local().glance(SHARD, |state| state.settings().keeps_raw());
        led(&node.router) == [SHARD] && keeps_raw == Some(true)
    };
    until("three voters", async || nodes.iter().all(is_ready) && nodes.iter().any(leads)).await;
    nodes.sort_by_cached_key(|node| led(&node.router).is_empty());
    nodes
}

fn column(name: &str) -> Wanted {
    [(Tenant::default().to_string(), vec![(name.to_owned(), Kind::Text)])].into()
}

#[tokio::test(flavor = "multi_thread")]
async fn history_moves_without_waiting_for_metadata_that_has_no_majority() {
    let store = tempfile::tempdir().expect("a directory");
    let nodes = Box::pin(three_voters(store.path())).await;
    let (node, router) = (&nodes[0], &nodes[0].router);
    node.send_saved(0).await;
    assert!(node.history.offload_raw_events(router, SHARD, node.now_ms()).await);
    until("all share the store", async || {
        join_all(nodes.iter().map(Node::check_store)).await;
        node.history.store_one_file(router, SHARD, node.now_ms()).await == Ok(true)
    })
    .await;

    let (early, late) = (column("early"), column("late"));
    Node::stop_all(&nodes[2..]).await;
    until("two voters add a column", async || columns::agree(router, &early).await).await;
    assert_eq!(router.metadata_warning(), None);

    Node::stop_all(&nodes[1..2]).await;
    until("the majority is gone", async || !router.reaches_metadata_majority()).await;
    let warning = router.metadata_warning().expect("a warning");
    assert!(warning.contains("lake.disk_max deletes no history"), "{warning}");
    assert_eq!(columns::agree(router, &late).now_or_never(), Some(false), "waits for a column");
    Box::pin(node.store_events(1..2)).await;

    let mut config = without_grace();
    (config.lake.url, config.lake.disk_max) = (store.path().display().to_string(), Share(0.0));
    let budget = DiskBudget::new(&config, node.dir.path(), Arc::new(RealDisk));
    until("history moves sooner, since it cannot be deleted", async || {
        budget.enforce(router, async { true }, node.now_ms()).await;
        budget.shard_bytes_max() < u64::MAX
    })
    .await;

    // As if an earlier leader had known newer metrics than this node does.
    let mut newer = router.agreed().state().settings_for_shards().expect("settings");
    newer.definitions_version += 1;
    until("the shard is ahead", async || {
        router.local().sync_settings(SHARD, &newer).await;
        router.know_definitions_of(SHARD).await.is_err()
    })
    .await;
    assert!(router.know_definitions_of(SHARD).now_or_never().is_some(), "waits for metrics");
    Node::stop_all(&nodes[..1]).await;
}
