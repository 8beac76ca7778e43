//! A shard's leader dies in the middle of a membership change, when the old and the new voters each
//! need a majority.

use std::collections::{BTreeMap, BTreeSet};

use futures::FutureExt;
use openraft::ChangeMembers;
use tallymesh_replica::raft::{Group, Peer};

use super::*;

type Node = (ShardRouter, Cluster, tempfile::TempDir);

/// A member that never answers.
const ABSENT: u64 = 7;

fn group_on(node: &Node) -> Group {
    node.1.replica(SHARD).map(|replica| replica.group()).unwrap_or_default()
}

/// Starts three nodes with ten events. The leader begins a change to `voters(leader, followers)`
/// and dies. Returns the followers.
async fn interrupted(voters: fn(u64, [u64; 2]) -> BTreeSet<u64>) -> Vec<Node> {
    let mut nodes = cluster_of(3).await;
    until("all are ready", || nodes.iter().all(|(router, _, _)| router.is_ready())).await;
    assert!(nodes[0].0.append(vec![(SHARD, batch(0..10))], TIMEOUT).await[0].is_ok());
    let preferred = nodes[0].1.state().placement[0].replicas[0];
    let at = nodes.iter().position(|node| node.1.me() == preferred).expect("one of them");
    let leader = nodes.swap_remove(at);
    until("all vote", || {
        let Group { leads, voters, joint, is_membership_committed, .. } = group_on(&leader);
        leads && voters.len() == 3 && joint.is_none() && is_membership_committed
    })
    .await;
    // Its rebalancer would finish the change.
    leader.1.stop_actors().await;
    let replica = leader.1.replica(SHARD).expect("a replica");
    let learner = ChangeMembers::AddNodes(BTreeMap::from([(ABSENT, Peer::default())]));
    replica.change(learner, true).await.expect("is added");
    let voters = voters(preferred, [nodes[0].1.me(), nodes[1].1.me()]);
    // The first poll proposes the joint configuration, and only a later one would end it.
    assert_eq!(replica.change(ChangeMembers::ReplaceAllVoters(voters), false).now_or_never(), None);
    until("all know of it", || nodes.iter().all(|node| group_on(node).joint.is_some())).await;
    // Its connections go first, or it would hand over its leadership.
    leader.1.shutdown().await;
    leader.0.shutdown().await;
    until("it is gone", || nodes.iter().all(|node| node.1.connected().len() == 2)).await;
    nodes
}

/// Checks that the shard takes events and still has the first ten.
async fn assert_goes_on(nodes: &[Node]) {
    let leads = |node: &Node| matches!(group_on(node), Group { leads: true, joint: None, .. });
    until("a leader has ended the change", || nodes.iter().any(leads)).await;
    // A recovery skips versions of the definitions.
    let versions = nodes.iter().map(|node| node.1.state().definitions_version());
    let version = versions.max().expect("two");
    let is_current = |node: &Node| {
        let known = node.0.local().glance(SHARD, |state| state.settings().definitions_version);
        leads(node) && known == Some(version)
    };
    until("the leader has them", || nodes.iter().any(is_current)).await;
    let batches = vec![(SHARD, batch_of_version(version, 0..15))];
    let outcomes = nodes[0].0.append(batches, PATIENCE).await;
    assert_eq!(outcomes[0].as_ref().map(|of| (of.counted, of.duplicates)), Ok((5, 10)));
    futures::future::join_all(nodes.iter().map(|(router, _, _)| router.shutdown())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_of_four_voters_elect_a_leader_if_they_are_most_of_both_sets() {
    assert_goes_on(&interrupted(|_, [a, b]| [a, b, ABSENT].into()).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_of_four_voters_can_be_recovered_if_they_lack_a_majority_of_one_set() {
    let nodes = interrupted(|leader, [a, _]| [leader, a, ABSENT].into()).await;
    until("the metadata is led", || nodes.iter().all(|node| node.1.can_decide().is_ok())).await;
    let (_, best, _) = nodes.iter().max_by_key(|node| group_on(node).last_log_index).expect("two");
    assert!(best.cluster_view().await.shards[0].joint.is_some());
    let plan = best.plan_recovery().await.expect("there is something to recover");
    assert_eq!((plan.metadata, plan.shards.len()), (false, 1));
    let (by, lost) = (Author::default(), plan.lost.into_iter().collect());
    best.recover(&by, &lost, false, Some(Default::default()), |_, _, _| Ok(Vec::new()))
        .await
        .expect("recovers");
    assert_goes_on(&nodes).await;
}
