//! Tests nodes on which some shards have lost their majority, or have stopped.

use tallymesh_storage::disk::SimDisk;

use super::*;
use crate::clickhouse::without_outages;
use crate::lake::disk_budget::{DiskBudget, has_evicted};

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_without_a_majority_does_not_stop_eviction_or_export() {
    let (no_store, peers) = (Path::new(""), [free_address(), free_address(), free_address()]);
    let options = |at: usize| ClusterOptions { replication: Some(2), ..member(at, &peers) };
    let nodes = join_all((0..3).map(|at| Node::start(no_store, 4, Some(options(at))))).await;
    until("all are ready", async || nodes.iter().all(|node| node.router.is_ready())).await;
    let (node, router) = (&nodes[0], &nodes[0].router);
    node.send(0..100).await;
    until("all replicas here have raw events", async || {
        router.status().iter().all(|shard| !shard.is_open || shard.history.raw_bytes > 0)
    })
    .await;
    nodes[2].router.shutdown().await;
    let cluster = router.cluster().expect("is a member");
    let is_stuck = |shard: ShardId| cluster.replica(shard).is_some() && cluster.is_down(shard);
    until("a shard is down", async || (0..4).map(ShardId).any(is_stuck)).await;

    let now_ms = node.now_ms();
    let steps = || (cluster.state().evicted, cluster.state().evicted_raw_ms);
    until("the first step", async || {
        router.evict_windows(Grain::Minute, now_ms).await.is_ok() && node.has_evicted()
    })
    .await;
    let first = steps();
    let maintain = async || {
        for Node { router, history, .. } in &nodes[..2] {
            for shard in led(router).into_iter().filter(|shard| !cluster.is_down(*shard)) {
                Box::pin(history.maintain(router, shard, now_ms)).await;
            }
        }
    };
    let enforce = async || {
        node.reopen(no_store).enforce_disk_budget(router, now_ms + 2 * DAY_MS).await;
    };
    until("the second step", async || {
        maintain().await;
        enforce().await;
        steps() != first
    })
    .await;
    let has_waited = (0..4).any(|shard| router.has_long_been_down(ShardId(shard)));
    assert!(has_waited, "a mere election must not cost history");

    // Nothing else may spare the windows: the last step is complete, and there are some to delete.
    // Those of the events above do not count, because they are still open.
    let is_up = |shard: &ShardId| !router.has_long_been_down(*shard);
    until("the others have deleted their raw events", async || {
        maintain().await;
        let lags = |shard| router.local().glance(shard, has_evicted(router)) == Some(false);
        !(0..4).map(ShardId).filter(is_up).any(lags)
    })
    .await;
    for leader in &nodes[..2] {
        for shard in led(&leader.router).into_iter().filter(|shard| !cluster.is_down(*shard)) {
            let name = format!("default/rollups_1h/data/{shard}-0.parquet");
            let file = HistoryFile { grain: Grain::Hour, ..file(&name) };
            leader.apply(shard, Move::Merge { names: Vec::new(), file }).await;
        }
    }
    until("there are hours to delete", async || {
        router.local().oldest_window_ms(Grain::Hour, false).is_some()
            && !router.local().makes_room()
    })
    .await;
    enforce().await;
    // A node that has heard of a later decision has heard of all before it.
    let later_ms = now_ms + 2 * DAY_MS;
    until("a later decision", async || {
        router.evict_raw(later_ms).await.is_ok() && steps().1 == Some(later_ms)
    })
    .await;
    assert_eq!(steps().0, first.0, "no windows go for the raw events of a shard that is down");

    let exported = without_outages(router, (0..4).map(ShardId).collect());
    assert!((1..4).contains(&exported.len()), "{exported:?}");
    Node::stop_all(&nodes[..2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_history_goes_for_the_bytes_of_a_replica_that_has_stopped() {
    let node = Node::start(Path::new(""), 2, None).await;
    let router = &node.router;
    node.send(0..100).await;
    // A later snapshot would change the sizes.
    for shard in [0, 1].map(ShardId) {
        router.capture_shard(shard, PATIENCE).await.expect("saves");
    }
    router.local().shard(ShardId(1)).expect("is open").parts.stop.set(&"on purpose");
    let shards = router.status();
    let bytes = |at: usize| shards[at].window_bytes + shards[at].history.raw_bytes;
    let deletes = async |share_bytes: u64| {
        let disk = SimDisk::new();
        disk.set_capacity(Some(2 * share_bytes));
        let budget = DiskBudget::new(&without_grace(), node.dir.path(), Arc::new(disk));
        budget.enforce(router, async { false }, node.now_ms() + DAY_MS).await;
        assert!(budget.warning().is_some(), "together they take too much");
        node.has_evicted()
    };
    assert!(!deletes(bytes(0) + bytes(1) / 2).await);
    assert!(deletes(bytes(0) / 2).await, "the other shard alone takes too much");
    router.shutdown().await;
}
