//! Deletes the data of replicas that were removed from this node.
//!
//! Data is deleted once the shard's leader has reported for
//! [`crate::ClusterOptions::replica_gc_delay`], without interruption, that the committed membership
//! does not include this node. Until then a replica that is placed here again can reuse it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::raft::ClosedReplica;

use crate::messages::GroupLeadership;

/// Tracks, for each shard with local data, since when its group has been known to exclude this
/// node. Pure.
#[derive(Default)]
pub struct ReplicaGc {
    removed: BTreeMap<ShardId, Duration>,
    /// Shards whose data is already deleted. An entry is dropped if the shard is placed here again.
    deleted: BTreeSet<ShardId>,
}

impl ReplicaGc {
    /// Takes the shards that this node has been removed from, and returns those whose grace period
    /// is over and whose data should be deleted now.
    pub fn due(
        &mut self,
        removed: &BTreeSet<ShardId>,
        now: Duration,
        grace: Duration,
    ) -> Vec<ShardId> {
        self.removed.retain(|shard, _| removed.contains(shard));
        self.deleted.retain(|shard| removed.contains(shard));
        for shard in removed {
            self.removed.entry(*shard).or_insert(now);
        }
        let is_due = |(shard, since): (&ShardId, &Duration)| {
            (now >= *since + grace && !self.deleted.contains(shard)).then_some(*shard)
        };
        self.removed.iter().filter_map(is_due).collect()
    }

    pub fn mark_deleted(&mut self, shard: ShardId) {
        self.deleted.insert(shard);
    }
}

/// An orphaned replica is opened if this node has not heard of a leader of its shard for this long.
const LEADERLESS_TIME_MAX: Duration = Duration::from_millis(1_000);

/// Replicas that are placed elsewhere but are still needed: a node that gives a shard away remains
/// a voter until others have taken over. Pure.
#[derive(Default)]
pub struct OrphanedReplicas {
    leaderless: BTreeMap<ShardId, Duration>,
}

impl OrphanedReplicas {
    /// Whether the replica must be opened, judging by the last known leader of its shard.
    pub fn must_open(
        &mut self,
        shard: ShardId,
        remains: &ClosedReplica,
        heard: Option<(u64, &GroupLeadership)>,
        me: u64,
        now: Duration,
    ) -> bool {
        if !remains.has_log || remains.is_being_removed() {
            return false;
        }
        let heard = heard.filter(|(leader, lead)| *leader != me && lead.term >= remains.term);
        let Some((_, lead)) = heard else {
            return now >= *self.leaderless.entry(shard).or_insert(now) + LEADERLESS_TIME_MAX;
        };
        self.leaderless.remove(&shard);
        lead.voters.contains(&me) || lead.learners.contains(&me)
    }
}

/// Whether the leader confirms that this node is no longer a member of the group. Pure.
pub fn is_removed(remains: &ClosedReplica, leader: u64, lead: &GroupLeadership, me: u64) -> bool {
    let is_in_group = lead.voters.contains(&me) || lead.learners.contains(&me);
    leader != me && !is_in_group && lead.membership_committed && lead.term >= remains.term
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn set(shards: &[u16]) -> BTreeSet<ShardId> {
        shards.iter().copied().map(ShardId).collect()
    }

    #[test]
    fn removed_replicas_are_deleted_after_an_uninterrupted_delay() {
        let (mut gc, grace) = (ReplicaGc::default(), at(10));
        let mut due = |removed: &[u16], second| gc.due(&set(removed), at(second), grace);
        assert_eq!(due(&[1, 2], 0), []);
        assert_eq!(
            due(&[1], 5),
            [],
            "the leader of 2 is not heard of, or counts this node in again"
        );
        assert_eq!(due(&[1, 2], 9), []);
        assert_eq!(due(&[1, 2], 10), [ShardId(1)]);
        assert_eq!(due(&[1, 2], 11), [ShardId(1)], "it could not be removed: again");
        gc.mark_deleted(ShardId(1));
        let mut due = |removed: &[u16], second| gc.due(&set(removed), at(second), grace);
        assert_eq!(due(&[1, 2], 19), [ShardId(2)]);
        assert_eq!(due(&[2], 20), [ShardId(2)], "1 is placed here");
        assert_eq!(due(&[1, 2], 21), [ShardId(2)], "and given up again");
        assert_eq!(due(&[1, 2], 31), [ShardId(1), ShardId(2)]);
    }

    #[test]
    fn moved_replica_is_opened_while_its_group_includes_it_or_has_no_leader() {
        let remains = ClosedReplica { term: 5, has_log: true, ..ClosedReplica::default() };
        let lead = |voters: &[u64], term| GroupLeadership {
            shard: 1,
            term,
            voters: voters.to_vec(),
            learners: Vec::new(),
            joint: None,
            membership_committed: true,
            has_majority: true,
            events: None,
            size: None,
        };
        let mut orphaned = OrphanedReplicas::default();
        let mut look = |remains: &ClosedReplica, heard: Option<&GroupLeadership>, second| {
            orphaned.must_open(ShardId(1), remains, heard.map(|lead| (2, lead)), 1, at(second))
        };
        assert!(look(&remains, Some(&lead(&[1, 2], 5)), 0), "it votes");
        assert!(!look(&remains, Some(&lead(&[2, 3], 5)), 0), "the others have it");
        assert!(!look(&remains, None, 1), "its leader has a moment to say so");
        assert!(look(&remains, None, 2), "nobody leads it: it may wait for this one");
        assert!(
            look(&remains, Some(&lead(&[2, 3], 4)), 3),
            "a leader that is deposed and does not know it"
        );
        assert!(
            !look(&ClosedReplica { has_log: false, ..remains }, None, 9),
            "there is nothing to open"
        );
    }

    #[test]
    fn replica_is_deleted_only_after_a_committed_membership_without_it() {
        let remains = ClosedReplica { term: 5, ..ClosedReplica::default() };
        let lead = GroupLeadership {
            shard: 1,
            term: 5,
            voters: vec![2, 3],
            learners: vec![4],
            joint: None,
            membership_committed: true,
            has_majority: true,
            events: None,
            size: None,
        };
        assert!(is_removed(&remains, 2, &lead, 1));
        assert!(!is_removed(&remains, 1, &lead, 1), "this node's own word from earlier");
        assert!(
            !is_removed(&remains, 2, &lead, 3) && !is_removed(&remains, 2, &lead, 4),
            "they are counted in"
        );
        assert!(
            !is_removed(&remains, 2, &GroupLeadership { term: 4, ..lead.clone() }, 1),
            "a leader that is deposed and does not know it"
        );
        assert!(
            !is_removed(&remains, 2, &GroupLeadership { membership_committed: false, ..lead }, 1),
            "the next leader may count this node in"
        );
    }
}
