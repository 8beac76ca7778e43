//! Groups that have lost their majority must not use up what they share with others.

use super::*;

/// Starts three nodes, and stops all but the leader of the metadata group.
async fn survivor() -> (ShardRouter, Cluster, tempfile::TempDir) {
    let mut nodes = cluster_of(3).await;
    until("all are ready", || nodes.iter().all(|(router, _, _)| router.is_ready())).await;
    let leader = nodes.iter().position(|node| node.1.meta().is_some_and(|meta| meta.leads()));
    let left = nodes.swap_remove(leader.expect("somebody leads"));
    for (router, _, _) in &nodes {
        router.shutdown().await;
    }
    left
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_sent_to_a_shard_that_has_long_been_down() {
    let (router, cluster, _dir) = survivor().await;
    let timeout = Duration::from_secs(2);
    until("it has been down", || cluster.has_been_down_for(SHARD, timeout)).await;
    assert!(!cluster.has_been_down_for(SHARD, 10 * PATIENCE));
    let outcomes = router.append(vec![(SHARD, batch(0..10))], timeout).await;
    let detail = "it has no leader with a majority".to_owned();
    assert_eq!(
        outcomes[0].as_ref().err(),
        Some(&AppendError::Unreachable { shard: SHARD, detail })
    );
    let delivered = router.deliver(SHARD).await;
    assert_eq!(delivered, Err("shard 0 has no leader with a majority".to_owned()));
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_do_not_grow_the_metadata_log_without_end() {
    let (router, cluster, _dir) = survivor().await;
    let meta = cluster.meta().expect("a member");
    for attempt in 0..u32::MAX {
        let command = MetaCommand::EvictRawEvents { before_ms: 0 };
        let proposed = meta.propose(command, Duration::from_millis(10)).await;
        let why = proposed.expect_err("there is no majority").to_string();
        if why.contains("earlier changes are still waiting") {
            break;
        }
        assert!(attempt < 2_000, "the log takes more and more: {why}");
    }
    router.shutdown().await;
}
