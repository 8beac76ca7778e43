//! Finds the links that were reported before or after the time range of a query. Somebody who
//! logged in last month, and looks around without a login today, is still the same person.
//!
//! Months of links are too many to send. So the node that has the rows of the range describes their
//! anonymous ids by a filter, and each shard returns the links that pass it.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tallymesh_journeys::{Link, PARTS, PERSON_BITS, Run, RunBuilder, part_of};

use super::{FoundRows, ShardRowsQuery};
use crate::hash::ShardId;
use crate::parcel::shard_of_part;
use crate::time::{DAY_MS, Grain};

/// Ids for each word of a filter. About one in 200 other ids then passes it.
const IDS_OF_WORD: usize = 4;
/// Maximum size of a filter, in words: 8 MiB. With more ids, more links are returned in vain.
const WORDS_MAX: usize = 1 << 20;

/// A Bloom filter over the numbers of people. Its words are in the order of these numbers, as rows
/// and links are, so it is written and read sequentially, and a shard needs only a slice of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct IdFilter {
    /// A number shifted right by this many bits is the index of its word.
    shift: u8,
    /// The index of the first of `words`.
    first: u64,
    words: Arc<[u64]>,
}

impl IdFilter {
    /// Makes a filter of the ids that `each` passes to its argument, which are at most `count`.
    fn of(count: usize, each: impl FnOnce(&mut dyn FnMut(u64))) -> Self {
        let mut words = vec![0; (count / IDS_OF_WORD).clamp(PARTS, WORDS_MAX).next_power_of_two()];
        let shift = (PERSON_BITS - words.len().ilog2()) as u8;
        each(&mut |id| {
            words.get_mut((id >> shift) as usize).into_iter().for_each(|word| *word |= bits_of(id));
        });
        Self { shift, first: 0, words: words.into() }
    }

    #[inline]
    fn may_have(&self, id: u64) -> bool {
        let at = id.wrapping_shr(self.shift.into()).wrapping_sub(self.first);
        self.words.get(at as usize).is_some_and(|word| word & bits_of(id) == bits_of(id))
    }
}

/// The three bits that an id sets in its word. Ids are hashes already.
#[inline]
const fn bits_of(id: u64) -> u64 {
    1 << (id & 63) | 1 << (id >> 6 & 63) | 1 << (id >> 12 & 63)
}

/// The links that a query needs from outside its time range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WantedLinks {
    ids: IdFilter,
    /// Whether the links to these ids are wanted too: the devices of a user.
    with_devices: bool,
    /// The range of the query, whose links it has already. Both ends included, UTC milliseconds.
    known_ms: (i64, i64),
}

impl WantedLinks {
    /// The links of all ids in `found` that may belong to a user. `None` if there are no such ids.
    pub fn of_rows(found: &FoundRows, asked: &ShardRowsQuery) -> Option<Self> {
        let runs = || found.kept.iter().map(|source| &source.run).filter(|run| run.has_unnamed());
        let count = found.rows.len() + runs().map(|run| run.people()).sum::<usize>();
        let each = |add: &mut dyn FnMut(u64)| {
            found.rows.iter().for_each(|row| add(row.person));
            runs().for_each(|run| run.all_unnamed().for_each(&mut *add));
        };
        let known_ms = (asked.from_ms, asked.to_ms);
        (count > 0).then(|| Self { ids: IdFilter::of(count, each), with_devices: false, known_ms })
    }

    /// The links from and to some ids.
    pub fn around(ids: &BTreeSet<u64>, asked: &ShardRowsQuery) -> Self {
        let ids = IdFilter::of(ids.len(), |add| ids.iter().copied().for_each(add));
        Self { ids, with_devices: true, known_ms: (asked.from_ms, asked.to_ms) }
    }

    /// Makes the query for the shards. It reaches `reach_ms` beyond both ends of the range, rounded
    /// to whole days, because links are counted by the day.
    pub fn query(self, tenant: &str, reach_ms: i64) -> ShardRowsQuery {
        let day = |time_ms: i64| Grain::Day.floor(time_ms.clamp(i64::MIN / 2, i64::MAX / 2));
        ShardRowsQuery {
            tenant: tenant.to_owned(),
            from_ms: day(self.known_ms.0.saturating_sub(reach_ms)),
            to_ms: day(self.known_ms.1.saturating_add(reach_ms)) + DAY_MS - 1,
            links: Some(self),
            ..ShardRowsQuery::default()
        }
    }

    /// The same for one shard, which only has the links of its own share of the ids.
    pub fn for_shard(&self, shard: ShardId, shards: u16) -> Self {
        if self.with_devices {
            return self.clone();
        }
        let IdFilter { shift, first, words } = &self.ids;
        let part = |at: usize| part_of((first + at as u64) << shift);
        let is_own = |at: &usize| shard_of_part(part(*at), shards) == shard;
        let mut own = (0..words.len()).step_by(words.len().div_ceil(PARTS).max(1)).filter(is_own);
        let begin = own.next().unwrap_or(words.len());
        let end = words.len().min(begin + words.len().div_ceil(shards.into()));
        let (first, words) = (first + begin as u64, words[begin..end].into());
        Self { ids: IdFilter { shift: *shift, first, words }, ..*self }
    }

    /// Whether any time between these two, both included, is outside the range of the query.
    pub fn is_outside(&self, (from_ms, to_ms): (i64, i64)) -> bool {
        from_ms <= to_ms && (from_ms < self.known_ms.0 || to_ms > self.known_ms.1)
    }

    /// Whether a run may have links that the query does not know.
    pub fn may_be_in(&self, run: &Run) -> bool {
        run.has_links() && self.is_outside(run.times())
    }

    /// Passes on the wanted links of a run that were reported between two times.
    pub fn each_in(&self, run: &Run, (from_ms, to_ms): (i64, i64), mut see: impl FnMut(Link)) {
        for link in run.all_links() {
            if (self.ids.may_have(link.id) || (self.with_devices && self.ids.may_have(link.user)))
                && !(self.known_ms.0..=self.known_ms.1).contains(&link.first_ms)
                && (link.first_ms <= to_ms && link.last_ms >= from_ms)
            {
                see(Link { id: link.id, user: link.user, time_ms: link.first_ms });
            }
        }
    }

    /// Makes one run of the wanted links that were reported between two times, both included.
    pub fn pick<'r>(&self, runs: impl Iterator<Item = &'r Run>, times: (i64, i64)) -> Run {
        let mut picked = RunBuilder::default();
        for run in runs.filter(|run| self.may_be_in(run)) {
            self.each_in(run, times, |link| picked.link(link.id, link.user, link.time_ms));
        }
        picked.build()
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_journeys::{Source, person_of};

    use super::*;

    fn id(number: u64) -> u64 {
        person_of(crate::hash::text_hash(&number.to_le_bytes()))
    }

    #[test]
    fn each_shard_gets_the_slice_of_the_filter_with_its_ids_and_few_others_pass() {
        let mut run = RunBuilder::default();
        (0..20_000).for_each(|number| run.push(id(number), number % 2 == 0, 0, 0));
        let kept = vec![Source { run: Arc::new(run.build()), ..Source::default() }];
        let found = FoundRows { kept, ..FoundRows::default() };
        let wanted = WantedLinks::of_rows(&found, &ShardRowsQuery::default()).expect("has ids");
        for shards in [1, 2, 16] {
            let slices: Vec<_> =
                (0..shards).map(|at| wanted.for_shard(ShardId(at), shards).ids).collect();
            assert_eq!(slices[0].words.len() * usize::from(shards), wanted.ids.words.len());
            let slice_of = |id| &slices[usize::from(shard_of_part(part_of(id), shards).0)];
            let passed = |first| {
                (first..20_000).step_by(2).map(id).filter(|id| slice_of(*id).may_have(*id)).count()
            };
            assert!(passed(0) == 10_000 && passed(1) < 50, "{} {}", passed(0), passed(1));
        }
    }
}
