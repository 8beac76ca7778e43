//! Computes how many nodes a cluster can afford to lose. Pure.

use std::collections::BTreeSet;

use tallymesh_replica::ShardStatus;
use tallymesh_replica::raft::Group;

use super::{ClusterReplica, ClusterShard};

/// A voter this many log entries behind the leader may lack acknowledged data.
const LAG_MAX: u64 = 1_000;

/// How many of the available voters may fail before the majority is lost.
pub fn spare_voters(group: &Group, there: &BTreeSet<u64>) -> usize {
    let spare = |voters: &BTreeSet<u64>| {
        voters.intersection(there).count().saturating_sub(voters.len() / 2 + 1)
    };
    match &group.joint {
        Some([old, new]) => spare(old).min(spare(new)),
        None => spare(&group.voters),
    }
}

/// Whether a shard has a leader and a majority of available voters.
fn has_quorum(shard: &ClusterShard) -> bool {
    let there = shard.replicas.iter().filter_map(running).map(|(member, _)| member).collect();
    shard.leader.is_some() && group_of(shard).has_majority(&there)
}

/// Whether a shard has no majority, and may have data on this member. If its replicas are unknown,
/// the placement does not tell: the shard may have been moving away from the member.
pub fn may_need(shard: &ClusterShard, member: u64) -> bool {
    (shard.is_on(member) || shard.replicas.is_empty()) && !has_quorum(shard)
}

/// Returns how many arbitrary nodes may fail while a shard stays writable and keeps all
/// acknowledged data.
pub fn of_shard(shard: &ClusterShard) -> usize {
    let replicas = shard.replicas.iter().filter_map(running);
    let led = replicas.clone().find(|(member, _)| Some(*member) == shard.leader);
    let Some((_, led)) = led else { return 0 };
    let current = replicas.filter(|(_, it)| it.applied_index + LAG_MAX >= led.last_log_index);
    spare_voters(&group_of(shard), &current.map(|(member, _)| member).collect())
}

/// The member and the status of a replica that answers and has not stopped.
fn running(replica: &ClusterReplica) -> Option<(u64, &ShardStatus)> {
    Some((replica.member, replica.status.as_ref().filter(|status| status.stopped.is_none())?))
}

fn group_of(shard: &ClusterShard) -> Group {
    let voters = shard.replicas.iter().filter(|it| it.votes).map(|it| it.member).collect();
    Group { voters, joint: shard.joint.clone(), ..Group::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(member: u64, applied: Option<u64>) -> ClusterReplica {
        let status = applied.map(|applied_index| ShardStatus {
            applied_index,
            last_log_index: applied_index,
            ..ShardStatus::default()
        });
        ClusterReplica { member, votes: true, status, checksum: None }
    }

    fn led_by(leader: Option<u64>, replicas: &[ClusterReplica]) -> ClusterShard {
        ClusterShard { leader, replicas: replicas.to_vec(), ..ClusterShard::default() }
    }

    #[test]
    fn old_and_new_voters_each_need_a_majority() {
        let changing = |old: &[u64], new: &[u64], up: &[u64]| {
            let [old, new] = [old, new].map(|it| it.iter().copied().collect::<BTreeSet<u64>>());
            let replicas: Vec<ClusterReplica> =
                old.union(&new).map(|it| replica(*it, up.contains(it).then_some(9))).collect();
            ClusterShard { joint: Some([old, new]), ..led_by(Some(1), &replicas) }
        };
        assert!(may_need(&changing(&[1, 2, 3], &[1, 2], &[1, 3]), 2));
        assert!(!may_need(&changing(&[1, 2, 3], &[1, 2, 4], &[1, 2]), 3));
        assert_eq!(of_shard(&changing(&[1, 2, 3], &[1, 2], &[1, 2, 3])), 0);
        assert_eq!(of_shard(&changing(&[1], &[1, 2, 3], &[1, 2, 3])), 0);
        assert_eq!(of_shard(&changing(&[1, 2, 3], &[1, 2, 4], &[1, 2, 3, 4])), 1);
    }

    #[test]
    fn a_shard_whose_replicas_are_unknown_may_need_any_member() {
        let mut shard = ClusterShard { desired_replicas: vec![2], ..ClusterShard::default() };
        assert!(may_need(&shard, 1));
        shard.replicas = vec![replica(2, None)];
        assert!(may_need(&shard, 2) && !may_need(&shard, 1));
    }

    #[test]
    fn only_available_and_current_copies_add_fault_tolerance() {
        let three = |third| [replica(1, Some(5_000)), replica(2, Some(4_990)), replica(3, third)];
        assert_eq!(of_shard(&led_by(Some(1), &three(Some(5_000)))), 1);
        assert_eq!(of_shard(&led_by(Some(1), &three(Some(7)))), 0, "it is still catching up");
        assert_eq!(of_shard(&led_by(Some(1), &three(None))), 0, "one is away");
        assert_eq!(of_shard(&led_by(None, &three(Some(5_000)))), 0, "nobody leads");
        assert_eq!(of_shard(&led_by(Some(1), &three(None)[..2])), 0, "of two, both are needed");
        assert_eq!(of_shard(&led_by(Some(1), &three(None)[..1])), 0, "the only one");
        assert!(
            has_quorum(&led_by(Some(1), &three(None)))
                && !has_quorum(&led_by(None, &three(Some(1))))
        );
        assert!(
            !has_quorum(&led_by(
                Some(1),
                &[replica(1, Some(1)), replica(2, None), replica(3, None)]
            )),
            "it does not know yet that it leads nobody"
        );
        let learner = ClusterReplica { votes: false, ..replica(3, Some(5_000)) };
        assert_eq!(of_shard(&led_by(Some(1), &[replica(1, Some(5_000)), learner])), 0);
        let five: Vec<ClusterReplica> = (1..=5).map(|member| replica(member, Some(9))).collect();
        assert_eq!(of_shard(&led_by(Some(2), &five)), 2);
    }
}
