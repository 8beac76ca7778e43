//! Decides which of the planned moves start now. Several shards can get missing replicas at the
//! same time; other moves happen one by one. Pure.

use std::collections::{BTreeMap, BTreeSet};

use crate::meta::MetaState;
use crate::placement::plan::{self, NodeAvailability, Reason, Step};

/// Maximum number of shards that get new replicas at the same time. They share the bandwidth of
/// `peer.bulk_rate`.
const COPIES_AT_ONCE: usize = 4;

/// The decisions of one round.
pub struct Moves {
    availability: NodeAvailability,
    /// Shards that have not reached their placement yet.
    moving: BTreeSet<u16>,
    /// Shards without a known leader that has a majority. They cannot move, and so must not count
    /// towards [`COPIES_AT_ONCE`].
    leaderless: BTreeSet<u16>,
    cancellations: Vec<Step>,
}

impl Moves {
    /// `led` returns what a shard's leader reports: whether it has a majority, and the voters.
    pub fn new(
        state: &MetaState,
        mut availability: NodeAvailability,
        led: impl Fn(u16) -> Option<(bool, BTreeSet<u64>)>,
    ) -> Self {
        let (mut moving, mut leaderless) = (BTreeMap::new(), BTreeSet::new());
        for (shard, placement) in (0..).zip(&state.placement) {
            let wanted: BTreeSet<u64> = placement.replicas.iter().copied().collect();
            match led(shard) {
                Some((false, _)) | None => drop(leaderless.insert(shard)),
                Some((_, voters)) if voters == wanted => {}
                Some((_, voters)) => drop(moving.insert(shard, voters)),
            }
        }
        availability.busy = moving.keys().chain(&leaderless).copied().collect();
        let cancellations = moving
            .iter()
            .filter_map(|(shard, voters)| plan::cancel(state, &availability, *shard, voters))
            .collect();
        Self { availability, moving: moving.into_keys().collect(), leaderless, cancellations }
    }

    /// The next change of a placement. `state` includes the earlier ones.
    pub fn next(&mut self, state: &MetaState) -> Option<Step> {
        if let Some(step) = self.cancellations.pop() {
            return Some(step);
        }
        let step = plan::next(state, &self.availability)?;
        let may_start = match step.reason {
            Reason::Missing | Reason::Lost | Reason::Removed => self.moving.len() < COPIES_AT_ONCE,
            // An operator may be working on a shard that has no leader.
            Reason::Balance => self.moving.is_empty() && self.leaderless.is_empty(),
            Reason::Drain | Reason::Extra | Reason::Space | Reason::Requested | Reason::Cancel => {
                self.moving.is_empty()
            }
        };
        may_start.then(|| {
            self.availability.busy.insert(step.shard);
            self.moving.insert(step.shard);
            step
        })
    }
}

#[cfg(test)]
mod tests;
