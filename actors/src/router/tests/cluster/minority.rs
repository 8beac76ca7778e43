//! Groups that have lost their majority must not use up what they share with others.

use std::sync::atomic::AtomicU64;

use futures::FutureExt;
use tallymesh_cluster::Fate;
use tallymesh_cluster::meta::audit::Author;
use tallymesh_protocol::shard_settings::IdAging;
use tallymesh_replica::raft::Peer;
use tallymesh_replica::replicator::ReplicatorError;

use super::*;
use crate::router::scatter::is_unavailable;

/// The machine's clock, which a test can put forward.
struct SkippingClock {
    machine: SystemClock,
    skipped_ms: AtomicU64,
}

impl Clock for SkippingClock {
    fn wall_ms(&self) -> i64 {
        self.machine.wall_ms() + self.skipped_ms.load(Ordering::Relaxed) as i64
    }

    fn monotonic(&self) -> Duration {
        self.machine.monotonic() + Duration::from_millis(self.skipped_ms.load(Ordering::Relaxed))
    }
}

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
async fn the_last_node_to_stop_does_not_wait_for_writes_that_have_no_majority() {
    /// Less than the time limit of that wait.
    const STOPPED_WITHIN: Duration = Duration::from_secs(19);
    let nodes = cluster_of(3).await;
    let leads = |node: &(ShardRouter, Cluster, _)| node.1.route(SHARD) == Route::Here;
    until("it is led", || nodes.iter().all(|node| node.0.is_ready()) && nodes.iter().any(leads))
        .await;
    let (last, others): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| leads(node));
    let last = &last[0].0;
    last.append(vec![(SHARD, batch(0..10))], PATIENCE).await[0].as_ref().expect("appended");
    futures::future::join_all(others.iter().map(|node| node.0.shutdown())).await;
    let outcomes = last.append(vec![(SHARD, batch(10..20))], Duration::from_millis(200)).await;
    assert!(outcomes[0].is_err(), "{outcomes:?}");
    tokio::time::timeout(STOPPED_WITHIN, last.shutdown()).await.expect("it stops");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_stopping_gives_up_writes_that_have_no_majority() {
    for is_leader in [true, false] {
        let nodes = cluster_of(3).await;
        let leads = |node: &(ShardRouter, Cluster, _)| node.1.route(SHARD) == Route::Here;
        until("it is led", || {
            nodes.iter().all(|node| node.0.is_ready()) && nodes.iter().any(leads)
        })
        .await;
        let at = nodes.iter().position(|node| leads(node) == is_leader).expect("such a node");
        let (last, cluster, _) = &nodes[at];
        let others = nodes.iter().enumerate().filter(|(other, _)| *other != at);
        // It must not become the leader in their place, nor hand over to them.
        if !is_leader {
            cluster.leave();
        }
        futures::future::join_all(others.map(|(_, node)| node.0.shutdown())).await;
        let append = last.append(vec![(SHARD, batch(0..10))], 100 * PATIENCE);
        let stop = async {
            until("it is down", || cluster.has_been_down_for(SHARD, Duration::from_secs(2))).await;
            assert_eq!(cluster.is_given_up(SHARD), !is_leader, "only while stopping");
            last.leave().await;
        };
        let both = tokio::time::timeout(PATIENCE, futures::future::join(append, stop)).await;
        let (outcomes, ()) = both.expect("the write is given up");
        assert!(outcomes[0].as_ref().is_err_and(AppendError::is_retryable), "{outcomes:?}");
        last.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_loss_of_a_recovery_reaches_back_to_an_import_that_was_under_way() {
    let nodes = cluster_of(3).await;
    until("all are ready", || nodes.iter().all(|node| node.0.is_ready())).await;
    let (router, cluster, _) = &nodes[0];
    router.append(vec![(SHARD, batch(0..10))], PATIENCE).await[0].as_ref().expect("appended");
    until("it has them", || router.local().copy_here(SHARD).is_some_and(|of| of.0 == 10)).await;
    futures::future::join_all(nodes[1..].iter().map(|node| node.0.shutdown())).await;
    let (by, lost) = (Author::default(), nodes[1..].iter().map(|node| node.1.me()).collect());
    let recover = async {
        while cluster
            .recover(&by, &lost, false, Some(Default::default()), |_, _, _| Ok(Vec::new()))
            .await
            .is_err()
        {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(PATIENCE, recover).await.expect("recovers");
    let loss = router.agreed().losses().values().next().cloned().expect("a loss");
    assert_eq!(loss.times().start, EVENT_TIME_MS);
    assert!(!loss.arrivals().contains(&EVENT_TIME_MS));
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_was_left_behind_does_not_know_the_dates_of_what_it_lacks() {
    let nodes = cluster_with((0..3).map(|_| Arc::new(RealDisk)).collect(), Some(2)).await;
    until("all are ready", || nodes.iter().all(|node| node.0.is_ready())).await;
    let placed = nodes[0].1.state().placement[0].clone();
    let (left, others): (Vec<_>, Vec<_>) =
        nodes.iter().partition(|node| node.1.me() == placed.replicas[1]);
    let (router, cluster, _) = left[0];
    router.append(vec![(SHARD, batch(0..10))], PATIENCE).await[0].as_ref().expect("appended");
    until("it has them", || router.local().copy_here(SHARD).is_some_and(|of| of.0 == 10)).await;
    // Otherwise its replica would be closed as soon as it is no longer needed.
    let kept_open = router.local().lock_replicas().await;
    let replicas = others.iter().map(|node| node.1.me()).collect();
    let moved = MetaCommand::Place { shard: SHARD.0, replicas, from_generation: placed.generation };
    cluster.propose(moved, PATIENCE).await.expect("is moved");
    until("it gets no more entries", || {
        let mut groups = others.iter().filter_map(|node| Some(node.1.replica(SHARD)?.group()));
        groups.any(|of| {
            let is_member =
                of.voters.contains(&cluster.me()) || of.learners.contains(&cluster.me());
            of.leads && of.joint.is_none() && !is_member
        })
    })
    .await;
    router.append(vec![(SHARD, batch(10..20))], PATIENCE).await[0].as_ref().expect("appended");
    let (_, log_time_ms) = router.local().copy_here(SHARD).expect("is open");
    until("it is far behind", || SystemClock::new().wall_ms() > log_time_ms + 12_000).await;

    futures::future::join_all(others.iter().map(|node| node.0.shutdown())).await;
    until("they are gone", || cluster.connected().len() == 1).await;
    let loss = cluster.plan_recovery().await.expect("a plan").shards.remove(0);
    assert_eq!((loss.events, loss.missing, loss.late_from_ms), (10, Some(10), Some(0)));
    drop(kept_open);
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_continues_with_a_replica_that_has_applied_nothing_of_its_log() {
    let nodes = cluster_with((0..3).map(|_| Arc::new(RealDisk)).collect(), Some(2)).await;
    until("all are ready", || nodes.iter().all(|node| node.0.is_ready())).await;
    let placed = nodes[0].1.state().placement[0].replicas.clone();
    let (others, left): (Vec<_>, Vec<_>) =
        nodes.iter().partition(|node| placed.contains(&node.1.me()));
    let (router, cluster, _) = left[0];
    futures::future::join_all(others.iter().map(|node| node.0.shutdown())).await;
    until("they are gone", || cluster.connected().len() == 1).await;
    let fate = async || cluster.plan_recovery().await.expect("a plan").shards.remove(0).fate;

    let kept_open = router.local().lock_replicas().await;
    cluster.open_replica(SHARD).await;
    assert_eq!(fate().await, Fate::Lost, "it has no log");
    // Without a majority, this first entry is never committed.
    let members = nodes.iter().map(|node| (node.1.me(), Peer::default())).collect();
    cluster.replica(SHARD).expect("is open").initialize(members).await.expect("is logged");
    until("it has a log", || router.local().last_of(SHARD).is_ok_and(|last| last.is_some())).await;
    assert_eq!(fate().await, Fate::Here);
    drop(kept_open);
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_do_not_grow_the_metadata_log_without_end() {
    let (router, cluster, _dir) = survivor().await;
    let meta = cluster.meta().expect("a member");
    let logged = || RaftReplica::group_of(&meta.raft()).last_log_index;
    let (began, mut before) = (logged(), None);
    // The survivor still leads, and takes proposals until its lease has expired.
    while before.replace(logged()) != Some(logged()) {
        for _ in 0..20 {
            let command = MetaCommand::EvictRawEvents { before_ms: 0 };
            let proposed = meta.propose(command, Duration::from_millis(10)).await;
            assert_eq!(proposed, Err(ReplicatorError::NoQuorum));
        }
        assert!(logged() < began + 2_000, "the log takes more and more");
    }
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_does_not_wait_for_a_shard_that_has_long_been_down() {
    let dir = tempfile::tempdir().expect("a directory");
    let clock =
        Arc::new(SkippingClock { machine: SystemClock::new(), skipped_ms: AtomicU64::new(0) });
    let options = options(Arc::new(RealDisk), clock.clone(), dir.path(), 1);
    let (waiting, _) = watch::channel(String::new());
    let router = ShardRouter::start_cluster(options, alone(), &waiting).await.expect("starts");
    let cluster = router.cluster().cloned().expect("a cluster");
    until("it is ready", || router.is_ready() && !cluster.is_down(SHARD)).await;
    let replica = cluster.replica(SHARD).expect("a replica");
    router.local().shard(SHARD).expect("is open").parts.stop.set(&"on purpose");
    replica.raft().shutdown().await.expect("ends");
    until("it is down", || cluster.has_been_down_for(SHARD, Duration::ZERO)).await;
    clock.skipped_ms.store(10_000, Ordering::Relaxed);
    until("it has long been down", || router.has_long_been_down(SHARD)).await;

    // There is nobody to ask, so only a wait for a leader could take more than one poll.
    let query = router.query(count_query(), TIMEOUT, Partial::Fail);
    let found = query.now_or_never().expect("does not wait");
    assert!(matches!(&found.answers[..], [(_, answer)] if is_unavailable(answer)));
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_that_is_retried_while_another_shard_is_down_counts_once() {
    retry_beside_a_stopped_shard(true).await;
    retry_beside_a_stopped_shard(false).await;
}

async fn retry_beside_a_stopped_shard(has_peer_port: bool) {
    const OTHER: ShardId = ShardId(1);
    let dir = tempfile::tempdir().expect("a directory");
    let clock =
        Arc::new(SkippingClock { machine: SystemClock::new(), skipped_ms: AtomicU64::new(0) });
    let mut options = options(Arc::new(RealDisk), clock.clone(), dir.path(), 2);
    options.settings.dedup_horizon_ms = 300_000;
    let (waiting, _) = watch::channel(String::new());
    let router = if has_peer_port {
        ShardRouter::start_cluster(options, alone(), &waiting).await
    } else {
        crate::router::lifecycle::start::start(options, Blocking::Threads, None).await
    };
    let router = router.expect("starts");
    until("it is ready", || router.is_ready()).await;
    let counted = async || {
        let outcomes = router.append(vec![(OTHER, batch(0..10))], PATIENCE).await;
        outcomes[0].as_ref().expect("appended").counted
    };
    assert_eq!(counted().await, 10);
    let replica = router.cluster().and_then(|cluster| cluster.replica(SHARD));
    router.local().shard(SHARD).expect("is open").parts.stop.set(&"on purpose");
    if let Some((cluster, replica)) = router.cluster().zip(replica) {
        replica.raft().shutdown().await.expect("ends");
        until("it is down", || cluster.has_been_down_for(SHARD, Duration::ZERO)).await;
        clock.skipped_ms.store(10_000, Ordering::Relaxed);
    }
    let aging = || router.local().glance(OTHER, |state| state.settings().id_aging);
    until("ids no longer age", || aging() == Some(IdAging::Paused)).await;
    for _ in 0..10 {
        clock.skipped_ms.fetch_add(120_000, Ordering::Relaxed);
        assert_eq!(counted().await, 0);
    }
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_majority_doubts_its_metadata_but_does_not_go_on_waiting() {
    let (router, _, _dir) = survivor().await;
    until("it waits for a lease", || router.await_current_metadata().now_or_never().is_none())
        .await;
    until("it has no lease, and no longer waits for one", || {
        router.await_current_metadata().now_or_never().is_some() && !router.has_current_metadata()
    })
    .await;
    router.shutdown().await;
}
