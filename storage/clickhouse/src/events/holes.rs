//! Decides where to look for events that ClickHouse has lost. It does no I/O.
//!
//! A shard numbers its events consecutively, so a number that ClickHouse lacks is a *hole*. Holes
//! are counted by *block* of numbers, without reading any of our files. Most have a good reason: the
//! event was deleted, or expired before it was sent. Only a search of the files can tell, so its
//! results are remembered.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

use roaring::RoaringBitmap;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::replay::deleted::Numbers;

/// Number of event numbers in a block.
pub const BLOCK: u64 = 1 << 16;
/// Maximum number of holes that one query lists, about 12 MB.
const LISTED_HOLES_MAX: u64 = 2_000_000;
/// Every block counts as at least this many holes, which limits the length of the query.
const BLOCK_HOLES_MIN: u64 = 500;

/// The events of a shard that are compared.
#[derive(Clone, Copy, Debug)]
pub struct Scope {
    /// Events with lower numbers have been sent.
    pub end: u64,
    /// Events that arrived earlier are left out. UTC milliseconds.
    pub arrived_ms: i64,
    /// None of the others has an earlier time. UTC milliseconds.
    pub earliest_ms: i64,
}

/// What ClickHouse has of a [`Scope`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stored {
    /// Events with lower numbers are known to have arrived before the scope.
    pub first: u64,
    /// Number of distinct events and the times of their arrival, by block. Empty ones are left out.
    pub blocks: BTreeMap<u64, (u64, RangeInclusive<i64>)>,
}

/// A block whose holes are not the known ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Suspect {
    pub shard: ShardId,
    /// The part of the block that is in scope.
    pub numbers: Range<u64>,
    /// How many of these ClickHouse has.
    pub stored: u64,
    /// When the others may have arrived, UTC milliseconds.
    pub arrivals: RangeInclusive<i64>,
}

impl Suspect {
    pub fn block(&self) -> u64 {
        self.numbers.start / BLOCK
    }

    /// Returns the positions in the block of those `numbers` that are in scope.
    fn positions(&self, numbers: &Numbers) -> RoaringBitmap {
        let (Range { start, end }, all) = (self.numbers.clone(), numbers.stretches());
        let later = all[all.partition_point(|range| range.1 <= start)..].iter();
        let mut found = RoaringBitmap::new();
        for range in later.take_while(|range| range.0 < end) {
            found.insert_range(within_block(range.0.max(start)..range.1.min(end)));
        }
        found
    }
}

/// Turns a non-empty range of numbers of one block into their positions in it.
fn within_block(numbers: Range<u64>) -> RangeInclusive<u32> {
    (numbers.start % BLOCK) as u32..=((numbers.end - 1) % BLOCK) as u32
}

/// Joins ranges that are in order.
pub(crate) fn numbers_of(ranges: impl IntoIterator<Item = Range<u64>>) -> Numbers {
    let mut before = 0;
    let step = |Range { start, end }| (start - std::mem::replace(&mut before, end), end - start);
    Numbers::from_steps(&Vec::from_iter(ranges.into_iter().map(step)))
}

/// Takes as many suspects from the front as one query can list the holes of.
pub fn take_batch<'a>(suspects: &mut &'a [Suspect]) -> &'a [Suspect] {
    let mut holes = 0;
    let fitting = suspects.iter().take_while(|suspect| {
        if suspect.stored > 0 {
            holes += (BLOCK - suspect.stored).max(BLOCK_HOLES_MIN);
        }
        holes <= LISTED_HOLES_MAX
    });
    suspects.split_off(..fitting.count()).unwrap_or_default()
}

/// The holes of a block that have been searched, by position.
#[derive(Debug, Default)]
struct Searched {
    /// There is no event to send for these.
    explained: RoaringBitmap,
    /// These were sent, and have not been seen since.
    sent: RoaringBitmap,
    /// These are not sent any more, because a materialized view would count them every time.
    sent_twice: RoaringBitmap,
}

/// The results of earlier searches in one shard, by block.
#[derive(Debug, Default)]
pub struct KnownHoles(BTreeMap<u64, Searched>);

impl KnownHoles {
    /// Returns the blocks whose holes have to be listed, in order.
    pub fn compare(&mut self, shard: ShardId, scope: Scope, there: &Stored) -> Vec<Suspect> {
        self.0 = self.0.split_off(&(there.first / BLOCK));
        let mut suspects = Vec::new();
        for block in there.first / BLOCK..scope.end.div_ceil(BLOCK) {
            let numbers = there.first.max(block * BLOCK)..scope.end.min((block + 1) * BLOCK);
            let stored = there.blocks.get(&block).map_or(0, |(events, _)| *events);
            let holes = numbers.end.saturating_sub(numbers.start + stored);
            if holes == 0 {
                self.0.remove(&block);
            } else if let Some(known) = self.0.get_mut(&block)
                && known.explained.range_cardinality(within_block(numbers.clone())) == holes
            {
                (known.sent, known.sent_twice) = Default::default();
            } else {
                let before = there.blocks.range(..block).next_back();
                let after = there.blocks.range(block + 1..).next();
                let arrivals = before.map_or(scope.arrived_ms, |(_, (_, times))| *times.end())
                    ..=after.map_or(i64::MAX, |(_, (_, times))| *times.start());
                suspects.push(Suspect { shard, numbers, stored, arrivals });
            }
        }
        suspects
    }

    /// Takes all holes of some suspects. Returns those to search for, and the number of those that
    /// repairs have failed to fill.
    pub fn listed(&mut self, suspects: &[Suspect], holes: &Numbers) -> (Numbers, u64) {
        let (mut wanted, mut unfilled) = (Vec::new(), 0);
        for suspect in suspects {
            let (known, holes) =
                (self.0.entry(suspect.block()).or_default(), suspect.positions(holes));
            for earlier in [&mut known.explained, &mut known.sent, &mut known.sent_twice] {
                *earlier &= &holes;
            }
            unfilled += known.sent_twice.len();
            let number = |position: &u32| suspect.block() * BLOCK + u64::from(*position);
            let mut new = (holes - &known.explained - &known.sent_twice).into_iter();
            while let Some(range) = new.next_range() {
                wanted.push(number(range.start())..number(range.end()) + 1);
            }
        }
        (numbers_of(wanted), unfilled)
    }

    /// Records that a search has sent the events of some holes, and found none to send for others.
    pub fn searched(&mut self, suspect: &Suspect, sent: &Numbers, explained: &Numbers) {
        let (known, sent) = (self.0.entry(suspect.block()).or_default(), suspect.positions(sent));
        known.sent_twice |= &known.sent & &sent;
        known.sent |= sent;
        known.explained |= suspect.positions(explained);
        known.explained.optimize();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares a shard of which ClickHouse lacks so many events of each block. Block `n` arrived
    /// from `10 * n` to `10 * n + 5`.
    fn suspects(holes: &[u64]) -> Vec<Suspect> {
        let blocks = holes.iter().zip(0..).filter(|(holes, _)| **holes < BLOCK);
        let blocks = blocks.map(|(holes, n)| (n as u64, (BLOCK - holes, 10 * n..=10 * n + 5)));
        let there = Stored { first: 0, blocks: blocks.collect() };
        let scope = Scope { end: holes.len() as u64 * BLOCK, arrived_ms: -1, earliest_ms: 0 };
        KnownHoles::default().compare(ShardId(0), scope, &there)
    }

    /// Compares positions `first..100` of block 1, of which the shard has deleted those below 10.
    /// Returns how many holes were searched for and given up on, or `None` if none were listed.
    fn round(known: &mut KnownHoles, first: u64, holes: &[u64]) -> Option<(u64, u64)> {
        let blocks = [(1, (100 - first - holes.len() as u64, 0..=0))].into();
        let scope = Scope { end: BLOCK + 100, arrived_ms: 0, earliest_ms: 0 };
        let suspects = known.compare(ShardId(0), scope, &Stored { first: BLOCK + first, blocks });
        let holes = Numbers::of(holes.iter().map(|at| BLOCK + at).collect());
        let (wanted, unfilled) = known.listed(&suspects, &holes);
        let sent = wanted.without(&Numbers::from_steps(&[(BLOCK, 10)]));
        known.searched(suspects.first()?, &sent, &wanted.without(&sent));
        Some((wanted.count(), unfilled))
    }

    #[test]
    fn missing_events_arrived_between_the_nearest_blocks_that_have_any() {
        let found = suspects(&[1, 0, BLOCK, 7, 0, BLOCK]);
        let found = Vec::from_iter(found.into_iter().map(|of| (of.block(), of.arrivals)));
        assert_eq!(found, [(0, -1..=10), (2, 15..=30), (3, 15..=40), (5, 45..=i64::MAX)]);
    }

    #[test]
    fn explained_holes_are_searched_once_and_hide_no_others_when_they_leave_the_scope() {
        let known = &mut KnownHoles::default();
        assert_eq!(round(known, 0, &[1, 2, 8]), Some((3, 0)));
        assert_eq!(round(known, 0, &[1, 2, 8]), None);
        assert_eq!(round(known, 2, &[2, 8]), None);
        assert_eq!(round(known, 5, &[8, 50, 51]), Some((2, 0)));
    }

    #[test]
    fn only_events_whose_repair_does_not_last_are_given_up_on() {
        let known = &mut KnownHoles::default();
        for unrelated in [20, 21, 22, 20, 20] {
            assert_eq!(round(known, 0, &[unrelated]), Some((1, 0)));
        }
        assert_eq!(round(known, 0, &[1, 20, 30]), Some((2, 1)));
        assert_eq!(round(known, 0, &[1]), None);
        assert_eq!(round(known, 0, &[1, 20]), Some((1, 0)));
    }

    #[test]
    fn batches_are_limited_by_holes_and_by_blocks_unless_these_are_empty() {
        for (holes, blocks) in [(1, 4_000), (50_000, 40), (BLOCK, 5_000)] {
            let suspects = suspects(&vec![holes; 5_000]);
            let mut left = suspects.as_slice();
            assert_eq!((take_batch(&mut left).len(), left.len()), (blocks, 5_000 - blocks));
        }
    }
}
