//! Gives raw events their groups, of which there may be more than fit into an answer.
//!
//! Groups are admitted as they come, and the rest overflows into `__other__`. The order of reading
//! must not decide what the top page is, so a second pass also admits the largest of the rest.

use std::num::NonZeroU64;

use hashbrown::{HashMap, HashSet};
use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::event::Event;
use tallymesh_protocol::hash::text_hash;
use tallymesh_protocol::key::encode_dimension;
use tallymesh_protocol::limits::{EVENTS_GROUPS_MAX, EVENTS_LARGE_GROUPS_MAX, ROWS_MAX};
use tallymesh_protocol::query::GroupKey;
use tallymesh_protocol::query::ad_hoc::AdHocQuery;
use tallymesh_protocol::query::events::EventMatcher;
use tallymesh_protocol::query::request::ShardQuery;
use tallymesh_protocol::weight::WEIGHT_ONE;

use crate::shard::query::Groups;

/// Maximum number of groups in [`Sizes`], which take 2 MiB.
const SIZES_MAX: usize = 100_000;

type GroupHash = NonZeroU64;

/// Assigns numbers to groups by their encoded values. Most events belong to a group that is already
/// known.
pub(super) struct GroupsSeen {
    groups: Groups,
    numbers: HashMap<Vec<u8>, u32>,
    numbers_max: usize,
    /// Groups that get a number beyond that limit.
    admitted: HashSet<GroupHash>,
    /// Whether the query lists its groups, so that there cannot be too many.
    are_listed: bool,
    /// The number of `__other__`, once it is needed.
    other: Option<u32>,
    key: Vec<u8>,
    fields: usize,
}

impl GroupsSeen {
    pub fn new(query: &ShardQuery, read: &AdHocQuery, admitted: HashSet<GroupHash>) -> Self {
        Self {
            groups: Groups::of(query, Vec::new()),
            numbers: HashMap::new(),
            // Each partition of a group has a number, and becomes a row.
            numbers_max: if read.is_exact { ROWS_MAX } else { EVENTS_GROUPS_MAX },
            admitted,
            are_listed: query.apart.is_some(),
            other: None,
            key: Vec::new(),
            fields: read.fields.len(),
        }
    }

    /// Number of the event's group. `part` is the partition of its user, if users are counted
    /// exactly. If the group overflows, returns the number of `__other__` and the group's hash.
    pub fn number(
        &mut self,
        matcher: &EventMatcher<'_>,
        event: &Event<'_>,
        part: Option<u64>,
    ) -> (u32, Option<GroupHash>) {
        self.key.clear();
        (0..self.fields).for_each(|field| {
            encode_dimension(&mut self.key, matcher.text(field, event).as_deref())
        });
        self.key.extend(part.map(|part| part as u8));
        if let Some(number) = self.numbers.get(&self.key) {
            return (*number, None);
        }
        let hash = NonZeroU64::MIN | text_hash(&self.key);
        let has_room = self.numbers.len() < self.numbers_max || self.admitted.remove(&hash);
        if !has_room && !self.are_listed {
            let width = self.fields + usize::from(part.is_some());
            let add = || self.groups.number(vec![Some(OTHER.to_owned()); width]);
            return (*self.other.get_or_insert_with(add), Some(hash));
        }
        let texts = (0..self.fields).map(|field| matcher.text(field, event).map(String::from));
        let number =
            self.groups.number(texts.chain(part.map(|part| Some(part.to_string()))).collect());
        if has_room {
            self.numbers.insert(self.key.clone(), number);
        }
        (number, None)
    }

    pub fn into_keys(self) -> Vec<GroupKey> {
        self.groups.all
    }
}

/// The events that got no group of their own.
#[derive(Default)]
pub(super) struct Overflow {
    pub events: u64,
    counts: Sizes,
    /// Sums of absolute values: the best customer may have bought only once.
    amounts: Sizes,
}

impl Overflow {
    /// Adds an event. Its weight is in millionths.
    #[cold]
    pub fn add(&mut self, group: GroupHash, weight: u64, value: Option<f64>) {
        let count = weight as f64 / WEIGHT_ONE as f64;
        self.events += 1;
        self.counts.add(group, count);
        if let Some(value) = value {
            self.amounts.add(group, count * value.abs());
        }
    }

    /// The groups that are worth a second pass. For a count, single events are not.
    pub fn largest(&self) -> HashSet<GroupHash> {
        self.counts.largest_above(1.0).chain(self.amounts.largest_above(0.0)).collect()
    }
}

/// The sizes of the larger groups, in bounded memory (a Misra-Gries summary). Each is too low by
/// at most `2 / SIZES_MAX` of the total.
#[derive(Default)]
struct Sizes(HashMap<GroupHash, f64>);

impl Sizes {
    fn add(&mut self, group: GroupHash, size: f64) {
        *self.0.entry(group).or_default() += size;
        if self.0.len() >= SIZES_MAX {
            let mut sizes = Vec::from_iter(self.0.values().copied());
            let (_, median, _) = sizes.select_nth_unstable_by(SIZES_MAX / 2, f64::total_cmp);
            self.0.retain(|_, size| {
                *size -= *median;
                *size > 0.0
            });
        }
    }

    fn largest_above(&self, least: f64) -> impl Iterator<Item = GroupHash> {
        let mut all = Vec::from_iter(self.0.iter().filter(|(_, size)| **size > least));
        all.sort_unstable_by(|one, other| other.1.total_cmp(one.1).then(one.0.cmp(other.0)));
        all.into_iter().take(EVENTS_LARGE_GROUPS_MAX).map(|(group, _)| *group)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_groups_outlast_many_small_ones_in_bounded_memory() {
        let group = |n: u64| NonZeroU64::MIN.saturating_add(n);
        let mut overflow = Overflow::default();
        overflow.add(group(0), WEIGHT_ONE, Some(-900.0));
        overflow.add(group(1), 20 * WEIGHT_ONE, None);
        for n in 3..350_000 {
            let (n, value) = if n % 30_000 == 0 { (2, None) } else { (n, Some(5.0)) };
            overflow.add(group(n), WEIGHT_ONE, value);
            assert!(overflow.counts.0.len() < SIZES_MAX);
        }
        let largest = overflow.largest();
        assert!((0..3).all(|n| largest.contains(&group(n))));
        assert_eq!(largest.len(), 2 + EVENTS_LARGE_GROUPS_MAX);
    }
}
