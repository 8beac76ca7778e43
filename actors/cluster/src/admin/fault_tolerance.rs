//! Computes how many nodes a cluster can afford to lose. Pure.

use super::{ClusterReplica, ClusterShard};

/// A voter this many log entries behind the leader may lack acknowledged data.
const LAG_MAX: u64 = 1_000;

/// How many of the available voters may fail before the majority is lost.
pub fn spare_voters(voters: usize, there: usize) -> usize {
    there.saturating_sub(voters / 2 + 1)
}

/// Whether a shard has a leader and a majority of available voters.
pub fn has_quorum(leader: Option<u64>, replicas: &[ClusterReplica]) -> bool {
    let voters = replicas.iter().filter(|replica| replica.votes);
    let there = voters
        .clone()
        .filter(|replica| replica.status.as_ref().is_some_and(|status| status.stopped.is_none()))
        .count();
    leader.is_some() && 2 * there > voters.count()
}

/// Whether a shard has no majority, and may have data on this member. If its replicas are unknown,
/// the placement does not tell: the shard may have been moving away from the member.
pub fn may_need(shard: &ClusterShard, member: u64) -> bool {
    (shard.is_on(member) || shard.replicas.is_empty()) && !has_quorum(shard.leader, &shard.replicas)
}

/// Returns how many arbitrary nodes may fail while a shard stays writable and keeps all
/// acknowledged data.
pub fn of_shard(leader: Option<u64>, replicas: &[ClusterReplica]) -> usize {
    let status =
        |replica: &ClusterReplica| replica.status.clone().filter(|status| status.stopped.is_none());
    let led = replicas.iter().find(|replica| Some(replica.member) == leader).and_then(status);
    let Some(led) = led else { return 0 };
    let is_there = |replica: &&ClusterReplica| {
        status(replica).is_some_and(|status| status.applied_index + LAG_MAX >= led.last_log_index)
    };
    let voters = replicas.iter().filter(|replica| replica.votes);
    spare_voters(voters.clone().count(), voters.filter(is_there).count())
}

#[cfg(test)]
mod tests {
    use tallymesh_replica::ShardStatus;

    use super::*;

    fn replica(member: u64, applied: Option<u64>) -> ClusterReplica {
        let status = applied.map(|applied_index| ShardStatus {
            applied_index,
            last_log_index: applied_index,
            ..ShardStatus::default()
        });
        ClusterReplica { member, votes: true, status, checksum: None }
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
        assert_eq!(of_shard(Some(1), &three(Some(5_000))), 1);
        assert_eq!(of_shard(Some(1), &three(Some(7))), 0, "it is still catching up");
        assert_eq!(of_shard(Some(1), &three(None)), 0, "one is away");
        assert_eq!(of_shard(None, &three(Some(5_000))), 0, "nobody leads");
        assert_eq!(of_shard(Some(1), &three(None)[..2]), 0, "of two, both are needed");
        assert_eq!(of_shard(Some(1), &three(None)[..1]), 0, "the only one");
        assert!(has_quorum(Some(1), &three(None)) && !has_quorum(None, &three(Some(1))));
        assert!(
            !has_quorum(Some(1), &[replica(1, Some(1)), replica(2, None), replica(3, None)]),
            "it does not know yet that it leads nobody"
        );
        let learner = ClusterReplica { votes: false, ..replica(3, Some(5_000)) };
        assert_eq!(of_shard(Some(1), &[replica(1, Some(5_000)), learner]), 0);
        let five: Vec<ClusterReplica> = (1..=5).map(|member| replica(member, Some(9))).collect();
        assert_eq!(of_shard(Some(2), &five), 2);
    }
}
