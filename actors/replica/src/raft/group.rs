//! The members of a Raft group, and which of them form a majority. Pure.

use std::collections::{BTreeMap, BTreeSet};

use openraft::ServerState;

use super::Metrics;

/// Membership and progress of a group, as one replica sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    pub leader: Option<u64>,
    pub leads: bool,
    pub term: u64,
    pub last_log_index: u64,
    /// In a joint configuration, the old and new voters together. So to count votes, use
    /// [`Self::has_majority`].
    pub voters: BTreeSet<u64>,
    pub learners: BTreeSet<u64>,
    /// The old and the new voters, in the middle of a membership change.
    pub joint: Option<[BTreeSet<u64>; 2]>,
    /// Whether the current membership is committed, as far as this replica has applied the log.
    /// A leader also needs an entry of its own term: until then, a change that only its predecessor
    /// knows of could still win an election, and a different change would split the group.
    pub is_membership_committed: bool,
    /// The index of the last entry that each member is known to have. Only available on the leader.
    pub matched: BTreeMap<u64, u64>,
}

impl Group {
    pub(super) fn of(metrics: &Metrics) -> Self {
        let (stored, applied) = (&metrics.membership_config, metrics.last_applied);
        let (membership, term) = (stored.membership(), metrics.current_term);
        let leads = metrics.state == ServerState::Leader && metrics.running_state.is_ok();
        let matched = metrics.replication.iter().flatten();
        Self {
            leader: metrics.current_leader,
            leads,
            term,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            voters: membership.voter_ids().collect(),
            learners: membership.non_write_voter_ids().collect(),
            joint: match membership.get_joint_config().as_slice() {
                [old, new] => Some([old.clone(), new.clone()]),
                _ => None,
            },
            is_membership_committed: stored.log_id().is_some_and(|id| Some(id) <= applied)
                && (!leads || applied.is_some_and(|id| id.leader_id.term == term)),
            matched: matched.map(|(member, id)| (*member, id.map_or(0, |id| id.index))).collect(),
        }
    }

    /// Whether these members can elect a leader and commit entries without the others.
    pub fn has_majority(&self, members: &BTreeSet<u64>) -> bool {
        match &self.joint {
            Some(both) => both.iter().all(|voters| has_quorum(voters, members)),
            None => has_quorum(&self.voters, members),
        }
    }

    /// The voters with which `leader` ends an interrupted membership change: the new ones, or the
    /// old ones if the change would remove it. Each set has shown its majority by committing the
    /// joint configuration. Any third set might have none, or keep too few copies.
    pub fn voters_after_joint(&self, leader: u64) -> Option<BTreeSet<u64>> {
        let [old, new] = self.joint.as_ref()?;
        Some(if new.contains(&leader) { new } else { old }.clone())
    }
}

/// Whether a majority of these voters is available.
pub fn has_quorum(voters: &BTreeSet<u64>, here: &BTreeSet<u64>) -> bool {
    2 * voters.intersection(here).count() > voters.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Membership;
    use crate::raft::log::codec::log_id;

    #[test]
    fn a_new_leader_changes_no_members_before_it_has_committed_an_entry() {
        let mut metrics = Metrics::new_initial(1);
        metrics.membership_config = Membership::new(Some(log_id(1, 5)), Default::default()).into();
        (metrics.current_term, metrics.last_applied) = (2, Some(log_id(1, 5)));
        assert!(Group::of(&metrics).is_membership_committed);
        metrics.state = ServerState::Leader;
        assert!(!Group::of(&metrics).is_membership_committed);
        metrics.last_applied = Some(log_id(2, 6));
        assert!(Group::of(&metrics).is_membership_committed);
    }
}
