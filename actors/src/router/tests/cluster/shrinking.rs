//! The metadata group keeps its majority while nodes are drained and removed.

use tallymesh_cluster::meta::MemberState;
use tallymesh_replica::raft::Group;

use super::*;

fn metadata_group(cluster: &Cluster) -> Group {
    RaftReplica::group_of(&cluster.meta().expect("a member").raft())
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_become_one_and_none_is_removed_while_its_vote_is_needed() {
    let mut nodes = cluster_with((0..3).map(|_| Arc::new(RealDisk)).collect(), Some(1)).await;
    until("all are ready", || nodes.iter().all(|(router, _, _)| router.is_ready())).await;
    let holder = nodes[0].1.state().placement[0].replicas[0];
    nodes.sort_by_key(|node| node.1.me() != holder);
    let (by, last, drained, dead) = (Author::default(), &nodes[0].1, &nodes[1], &nodes[2]);
    last.set_draining(&by, drained.1.me(), true).await.expect("decided");
    dead.0.shutdown().await;
    until("two are left", || last.connected().len() == 2 && metadata_group(last).leads).await;
    until("it knows of the drain", || !last.state().is_active(drained.1.me())).await;
    let refusal = last.remove(&by, drained.1.me(), false).await.expect_err("it is needed");
    assert!(refusal.0.contains("metadata still depends on"), "{refusal:?}");

    last.remove(&by, dead.1.me(), false).await.expect("is removed");
    let refusal = last.set_draining(&by, last.me(), true).await.expect_err("it is the last");
    assert!(refusal.0.contains("none could take over its work"), "{refusal:?}");
    until("one votes alone", || metadata_group(last).voters.len() == 1).await;
    drained.0.shutdown().await;
    last.remove(&by, drained.1.me(), false).await.expect("is removed");
    assert!(nodes[0].0.append(vec![(SHARD, batch(0..10))], TIMEOUT).await[0].is_ok());
    nodes[0].0.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drained_nodes_are_on_duty_if_none_is_active_and_they_have_a_majority() {
    let nodes = cluster_of(3).await;
    until("all are ready", || nodes.iter().all(|(router, _, _)| router.is_ready())).await;
    let has_duties = || (0..100).any(|work| nodes[0].1.is_on_duty(&work.to_string()));
    // Simultaneous drains have all passed the check before any is proposed.
    let drain = |at: usize| {
        let (member, state) = (nodes[at].1.me(), MemberState::Draining);
        nodes[0].1.propose(MetaCommand::SetMemberState { member, state }, PATIENCE)
    };
    drain(0).await.expect("decided");
    until("the active nodes have all duties", || !has_duties()).await;
    drain(1).await.expect("decided");
    drain(2).await.expect("decided");
    until("it has duties again", has_duties).await;
    nodes[1].0.shutdown().await;
    nodes[2].0.shutdown().await;
    until("it has none without a majority", || !has_duties()).await;
    nodes[0].0.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_voter_gets_no_entries_until_the_change_is_committed() {
    let mut nodes = cluster_of(5).await;
    nodes.sort_by_key(|node| !metadata_group(&node.1).leads);
    let leader = &nodes[0].1;
    leader.stop_actors().await;
    let (meta, lost) = (leader.meta().expect("a member"), [nodes[4].1.me()].into());
    for learners in 0..=2 {
        until("it is committed", || metadata_group(leader).is_membership_committed).await;
        assert!(meta.reconcile_members(&leader.connected(), &lost).await);
        until("it has taken one step", || {
            let group = metadata_group(leader);
            (group.voters.len(), group.learners.len()) == (3, learners)
        })
        .await;
    }
    futures::future::join_all(nodes.iter().map(|(router, _, _)| router.shutdown())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_node_does_not_replace_the_one_with_the_only_copy() {
    let mut nodes = cluster_with((0..3).map(|_| Arc::new(RealDisk)).collect(), Some(1)).await;
    until("all are ready", || nodes.iter().all(|(router, _, _)| router.is_ready())).await;
    let holder = nodes[0].1.state().placement[0].replicas[0];
    nodes.sort_by_key(|node| node.1.me() != holder);
    nodes[0].0.shutdown().await;

    let (other, dir) = (&nodes[1].1, tempfile::tempdir().expect("a directory"));
    let address = other.state().members[&other.me()].address.clone();
    let empty = member(other.name_of(holder), free_address(), vec![address]);
    let options = options(Arc::new(RealDisk), Arc::new(SystemClock::new()), dir.path(), 1);
    let (waiting, why) = watch::channel(String::new());
    tokio::select! {
        started = ShardRouter::start_cluster(options, empty, &waiting) => {
            panic!("it did not wait: {:?}", started.err());
        }
        () = until("it is refused", || why.borrow().contains("cluster recover")) => {}
    }
    assert!(other.state().is_active(holder));
    futures::future::join_all(nodes[1..].iter().map(|(router, _, _)| router.shutdown())).await;
}
