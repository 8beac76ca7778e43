//! How full the nodes are, and which of them may take a shard. Pure.

use std::collections::BTreeMap;

use super::{NodeAvailability, Reason, eligible_nodes, replica_counts};
use crate::meta::MetaState;
use crate::services::room::{Size, TEMPORARY_LOAD_MAX};

/// Any node may be filled up to this [`Size::load`]. It leaves room for growth, and is lower than a
/// step of deletion usually goes: otherwise each step would let another shard in.
const SAFE_LOAD_MAX: f64 = 0.875;
/// History at its limit hovers around a load of 1, and disks of one size differ a little. A node
/// must be replaceable all the same.
const TOLERANCE: f64 = 1.125;
/// A move for disk space must lower the higher of two loads by this much, or it could be undone.
const GAIN_MIN: f64 = 0.02;

/// Loads by the placement, so that shards which are still on their way count in full.
pub struct Loads<'a> {
    state: &'a MetaState,
    nodes: &'a NodeAvailability,
    counts: BTreeMap<u64, usize>,
    placed: BTreeMap<u64, Size>,
}

impl<'a> Loads<'a> {
    pub fn new(state: &'a MetaState, nodes: &'a NodeAvailability) -> Self {
        let counts = replica_counts(state, |placement| &placement.replicas);
        let mut loads = Self { state, nodes, counts, placed: BTreeMap::new() };
        for (shard, placement) in state.placement.iter().enumerate() {
            let size = loads.size_of(shard);
            for member in &placement.replicas {
                let sum = loads.placed.entry(*member).or_default();
                *sum = sum.plus(size);
            }
        }
        loads
    }

    /// Number of replicas on a member.
    pub(super) fn count(&self, member: u64) -> usize {
        self.counts.get(&member).copied().unwrap_or(0)
    }

    pub(super) fn of(&self, member: u64) -> f64 {
        self.max_of(member).map_or(0.0, |max| self.placed_on(member).load(max))
    }

    /// The load that one shard puts on a member.
    pub(super) fn of_shard(&self, member: u64, shard: usize) -> f64 {
        self.max_of(member).map_or(0.0, |max| self.size_of(shard).load(max))
    }

    /// Of the eligible nodes that have room for a shard and are not among its `holders`, the one
    /// with the fewest replicas.
    pub(super) fn target(&self, shard: usize, holders: &[u64], reason: Reason) -> Option<u64> {
        eligible_nodes(self.state, self.nodes)
            .filter(|member| !holders.contains(member) && self.has_room(*member, shard, reason))
            .min_by_key(|member| (self.count(*member), *member))
    }

    /// The node that would be the least full with a shard of `source`, if that is an improvement.
    pub(super) fn emptier_than(&self, source: u64, shard: usize) -> Option<u64> {
        let holders = &self.state.placement[shard].replicas;
        let with_shard = |it| self.placed_on(it).plus(self.size_of(shard));
        eligible_nodes(self.state, self.nodes)
            .filter(|it| !holders.contains(it) && self.has_room(*it, shard, Reason::Space))
            .filter_map(|it| Some((it, with_shard(it).load(self.max_of(it)?))))
            .filter(|(_, load)| load + GAIN_MIN <= self.of(source))
            .min_by(|a, b| a.1.total_cmp(&b.1))
            .map(|(member, _)| member)
    }

    /// Whether a member has room for a shard that moves for this reason.
    pub fn has_room(&self, member: u64, shard: usize, reason: Reason) -> bool {
        if self.nodes.stalled.contains(&member) {
            return false;
        }
        let Some(max) = self.max_of(member) else { return true };
        let load_max = match reason {
            Reason::Space | Reason::Requested => 1.0,
            Reason::Lost => self.among_equals(max, shard, TEMPORARY_LOAD_MAX),
            Reason::Removed | Reason::Missing => self.among_equals(max, shard, f64::MAX),
            Reason::Drain if self.all_fits_on_active() => self.among_equals(max, shard, TOLERANCE),
            _ => SAFE_LOAD_MAX,
        };
        !self.nodes.room.is_full(member)
            && self.placed_on(member).plus(self.size_of(shard)).fits(max, load_max)
    }

    /// The highest load for a target with the capacity `max`. If it is as large as a node that has
    /// the shard, that is `load_max` or what that node holds. A smaller one would shrink all
    /// history.
    fn among_equals(&self, max: Size, shard: usize, load_max: f64) -> f64 {
        let is_equal = |it: &u64| {
            self.nodes.alive.contains(it)
                && self.max_of(*it).is_some_and(|its| its.load(max) <= TOLERANCE)
        };
        let equals = self.state.placement[shard].replicas.iter().copied().filter(is_equal);
        let allowed = |it| {
            if self.state.is_active(it) {
                self.placed_on(it).load(max).max(load_max)
            } else {
                load_max
            }
        };
        equals.map(allowed).fold(SAFE_LOAD_MAX, f64::max)
    }

    /// Whether the nodes that are not draining have room for all replicas, taken together.
    pub(super) fn all_fits_on_active(&self) -> bool {
        let all = self.placed.values().copied().fold(Size::default(), Size::plus);
        eligible_nodes(self.state, self.nodes)
            .try_fold(Size::default(), |sum, member| Some(sum.plus(self.max_of(member)?)))
            .is_none_or(|max| all.load(max) <= TOLERANCE)
    }

    pub(super) fn max_of(&self, member: u64) -> Option<Size> {
        self.nodes.room.nodes.get(&member).map(|capacity| capacity.max)
    }

    pub(super) fn placed_on(&self, member: u64) -> Size {
        self.placed.get(&member).copied().unwrap_or_default()
    }

    fn size_of(&self, shard: usize) -> Size {
        self.nodes.room.shards.get(&(shard as u16)).copied().unwrap_or_default()
    }
}
