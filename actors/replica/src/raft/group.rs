//! The members of a Raft group, and which of them form a majority. Pure.

use std::collections::{BTreeMap, BTreeSet};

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
    pub is_membership_committed: bool,
    /// The index of the last entry that each member is known to have. Only available on the leader.
    pub matched: BTreeMap<u64, u64>,
}

impl Group {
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
