//! Tests a fleet in which some shards have lost their majority.

use super::*;
use crate::clickhouse::without_outages;

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_without_a_majority_does_not_stop_eviction_or_export() {
    let (no_store, peers) = (Path::new(""), [free_address(), free_address(), free_address()]);
    let options = |at: usize| ClusterOptions { replication: Some(2), ..member(at, &peers) };
    let nodes = join_all((0..3).map(|at| Node::start(no_store, 4, Some(options(at))))).await;
    until("all are ready", async || nodes.iter().all(|node| node.router.is_ready())).await;
    let (node, router) = (&nodes[0], &nodes[0].router);
    node.send(0..100).await;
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
    let enforce = async || {
        for Node { router, history, .. } in &nodes[..2] {
            for shard in led(router).into_iter().filter(|shard| !cluster.is_down(*shard)) {
                Box::pin(history.maintain(router, shard, now_ms)).await;
            }
        }
        node.reopen(no_store).enforce_disk_budget(router, now_ms + 2 * DAY_MS).await;
    };
    until("the second step", async || {
        enforce().await;
        steps() != first
    })
    .await;
    let has_waited = (0..4).any(|shard| router.has_long_been_down(ShardId(shard)));
    assert!(has_waited, "a mere election must not cost history");
    for _ in 0..20 {
        enforce().await;
    }
    assert_eq!(steps().0, first.0, "no windows go for the raw events of a shard that is down");

    let exported = without_outages(router, (0..4).map(ShardId).collect());
    assert!((1..4).contains(&exported.len()), "{exported:?}");
    Node::stop_all(&nodes[..2]).await;
}
