//! Lists the events that a replay deletes, and encodes that list for the log. It has their numbers
//! among the raw events of a shard, and their ids, which deduplication has to forget so that the
//! events can be sent again.

use serde::{Deserialize, Serialize};

use crate::event::Event;
use crate::hash::{ShardId, event_hash, key_hash, shifted};
use crate::key::{MetricKind, encode_key};

/// Maximum number of events that one shard can delete at once. Their ids, 8 bytes each, are kept in
/// memory until deduplication has forgotten the events anyway.
pub const DELETED_MAX: usize = 4_000_000;
/// Maximum number of ranges that the numbers of the deleted events may form.
pub const STRETCHES_MAX: usize = 250_000;
/// Maximum number of ranges of deleted events that a shard remembers. They take 64 MB of memory,
/// and have to fit into the manifest of a snapshot, which is sent as one message.
pub const REMEMBERED_STRETCHES_MAX: usize = 2_000_000;
/// Maximum number of ranges, and of ids, in one log entry: about 480 KiB in total.
const AT_ONCE: usize = 20_000;
const STRETCH_BYTES: usize = 16;

/// Returns the half of an event id that is stored here, which is enough to tell events apart.
pub fn half_of(id: u128) -> u64 {
    (id >> 64) as u64
}

/// A set of event numbers, stored as sorted, half-open ranges with gaps in between.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Numbers(Vec<(u64, u64)>);

impl Numbers {
    /// Creates the set from numbers in any order.
    pub fn of(mut numbers: Vec<u64>) -> Self {
        numbers.sort_unstable();
        let mut all = Self::default();
        numbers.into_iter().for_each(|number| all.put((number, number.saturating_add(1))));
        all
    }

    /// Adds a range that begins no earlier than the last one.
    fn put(&mut self, (first, end): (u64, u64)) {
        match self.0.last_mut().filter(|last| first <= last.1) {
            Some(last) => last.1 = last.1.max(end),
            None => self.0.push((first, end)),
        }
    }

    pub fn join(&mut self, other: &Self) {
        let mut all = [self.0.as_slice(), other.0.as_slice()].concat();
        // The stable sort merges two sorted runs in linear time.
        all.sort();
        self.0.clear();
        all.into_iter().for_each(|stretch| self.put(stretch));
    }

    /// The numbers that are not in `other`.
    pub fn without(&self, other: &Self) -> Self {
        let mut left = Vec::new();
        for &(mut first, end) in &self.0 {
            let from = other.0.partition_point(|hole| hole.1 <= first);
            for hole in other.0[from..].iter().take_while(|hole| hole.0 < end) {
                left.extend((first < hole.0).then_some((first, hole.0)));
                first = hole.1;
            }
            left.extend((first < end).then_some((first, end)));
        }
        Self(left)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Number of events.
    pub fn count(&self) -> u64 {
        self.0.iter().map(|(first, end)| end - first).sum()
    }

    pub fn stretches(&self) -> &[(u64, u64)] {
        &self.0
    }

    /// For each range, the gap before it and its length.
    pub fn steps(&self) -> impl Iterator<Item = (u64, u64)> {
        self.0.iter().scan(0, |before, &(first, end)| {
            Some((first - std::mem::replace(before, end), end - first))
        })
    }

    /// The reverse of [`Self::steps`].
    pub fn from_steps(steps: &[(u64, u64)]) -> Self {
        let mut all = Self::default();
        for &(gap, length) in steps {
            let first = all.end().saturating_add(gap);
            all.put((first, first.saturating_add(length)));
        }
        all
    }

    /// The highest number plus one.
    pub fn end(&self) -> u64 {
        self.0.last().map_or(0, |(_, end)| *end)
    }

    #[inline]
    pub fn has(&self, number: u64) -> bool {
        !self.0.is_empty()
            && self
                .0
                .get(self.0.partition_point(|(_, end)| *end <= number))
                .is_some_and(|(first, _)| *first <= number)
    }

    /// Counts the events whose numbers are in `first..end`.
    pub fn within(&self, first: u64, end: u64) -> u64 {
        let from = self.0.partition_point(|stretch| stretch.1 <= first);
        let within = self.0[from..].iter().take_while(|stretch| stretch.0 < end);
        within.map(|stretch| stretch.1.min(end) - stretch.0.max(first)).sum()
    }
}

/// Passes the possible deduplication ids of a stored event to `each`. There are several, because an
/// id is computed from the event as it was sent, and data about the visitor may have been added
/// since.
pub fn ids_of(
    tenant: &str,
    event: &Event<'_>,
    shard: ShardId,
    shards: u16,
    each: &mut dyn FnMut(u128),
) {
    let Some(id) = &event.event_id else { return };
    let [source, device, country] = event.default_dimensions();
    let or_none = |said: Option<_>| std::iter::once(said).chain(said.map(|_| None));
    let mut key = Vec::with_capacity(128);
    for device in or_none(device) {
        for country in or_none(country) {
            key.clear();
            encode_key(
                &mut key,
                MetricKind::Default,
                tenant,
                &event.name,
                [source, device, country],
            );
            let id = event_hash(key_hash(&key), id.as_bytes());
            // An event with a hot name may be counted by a later shard than that of its home key.
            each(shifted(id, shard.0.wrapping_sub(id as u16) & (shards - 1)));
        }
    }
}

/// Events to be deleted, from one entry or several.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeletedEvents {
    pub numbers: Numbers,
    /// The ids, shortened by [`half_of`].
    pub ids: Vec<u64>,
}

impl DeletedEvents {
    /// Encodes the numbers and ids in chunks, one for each log entry.
    pub fn pieces(&self) -> impl Iterator<Item = Vec<u8>> {
        let (stretches, ids) = (self.numbers.0.chunks(AT_ONCE), self.ids.chunks(AT_ONCE));
        let count = stretches.len().max(ids.len());
        // Pad the shorter list with empty slices.
        let all =
            stretches.chain(std::iter::repeat(&[][..])).zip(ids.chain(std::iter::repeat(&[][..])));
        all.take(count).map(|(stretches, ids)| encode(stretches, ids))
    }

    /// Encodes all numbers and ids as one chunk.
    pub fn encode(&self) -> Vec<u8> {
        encode(&self.numbers.0, &self.ids)
    }

    /// Decodes a chunk. `None` if the bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (count, rest) = bytes.split_first_chunk::<8>()?;
        let (stretches, ids) = rest.split_at_checked(
            usize::try_from(u64::from_le_bytes(*count)).ok()?.checked_mul(STRETCH_BYTES)?,
        )?;
        let (words, []) = stretches.as_chunks::<8>() else { return None };
        let (ids, []) = ids.as_chunks::<8>() else { return None };
        let stretches: Vec<(u64, u64)> = words
            .as_chunks::<2>()
            .0
            .iter()
            .map(|[first, end]| (u64::from_le_bytes(*first), u64::from_le_bytes(*end)))
            .collect();
        let is_sound = stretches.iter().all(|(first, end)| first < end)
            && stretches.is_sorted_by(|one, next| one.1 < next.0);
        is_sound.then(|| Self {
            numbers: Numbers(stretches),
            ids: ids.iter().map(|id| u64::from_le_bytes(*id)).collect(),
        })
    }

    /// Adds the events of `other`. Returns `false` if there would be too many events.
    pub fn join(&mut self, other: &Self) -> bool {
        if self.ids.len() + other.ids.len() > DELETED_MAX
            || self.numbers.0.len() + other.numbers.0.len() > STRETCHES_MAX
        {
            return false;
        }
        self.numbers.join(&other.numbers);
        self.ids.extend_from_slice(&other.ids);
        true
    }
}

/// Encodes one piece, little-endian: the number of ranges (`u64`), each range as two `u64`, and
/// then the ids.
fn encode(stretches: &[(u64, u64)], ids: &[u64]) -> Vec<u8> {
    let mut out = Vec::with_capacity(8 + STRETCH_BYTES * stretches.len() + 8 * ids.len());
    out.extend_from_slice(&(stretches.len() as u64).to_le_bytes());
    stretches
        .iter()
        .flat_map(|(first, end)| [first, end])
        .for_each(|word| out.extend_from_slice(&word.to_le_bytes()));
    ids.iter().for_each(|id| out.extend_from_slice(&id.to_le_bytes()));
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differences_of_sets_agree_with_those_of_bits() {
        let set = |bits: u8| Numbers::of((0..8).filter(|n| bits >> n & 1 == 1).collect());
        for (a, b) in (0..128).flat_map(|a| (0..128).map(move |b| (a, b))) {
            assert_eq!(set(a).without(&set(b)), set(a & !b));
        }
    }

    #[test]
    fn numbers_in_any_order_are_encoded_as_few_ranges() {
        let numbers = Numbers::of(vec![9, 3, 4, 5, 4, 11, 10]);
        assert_eq!((numbers.stretches(), numbers.end()), (&[(3, 6), (9, 12)][..], 12));
        assert_eq!(
            [2, 3, 5, 6, 8, 9, 11, 12].map(|number| numbers.has(number)),
            [false, true, true, false, false, true, true, false]
        );
        assert_eq!(
            [numbers.within(0, 20), numbers.within(4, 10), numbers.within(6, 9), numbers.count()],
            [6, 3, 0, 6]
        );
        let all = DeletedEvents {
            numbers: Numbers::of((0..50_000).map(|n| n * 2).collect()),
            ids: (0..70_000).collect(),
        };
        let (mut again, mut pieces) = (DeletedEvents::default(), 0);
        for piece in all.pieces() {
            assert!(again.join(&DeletedEvents::decode(&piece).expect("own encoding")));
            pieces += 1;
        }
        assert_eq!(
            (&again, pieces, DeletedEvents::decode(&all.encode())),
            (&all, 4, Some(all.clone()))
        );
        assert_eq!(DeletedEvents::default().pieces().count(), 0);
    }

    #[test]
    fn invalid_lists_of_deleted_events_are_refused() {
        let good = DeletedEvents { numbers: Numbers::of(vec![1, 5]), ids: vec![7] }.encode();
        for cut in 0..good.len() - 8 {
            assert_eq!(DeletedEvents::decode(&good[..cut]), None, "cut at {cut}");
        }
        assert_eq!(DeletedEvents::decode(&encode(&[(5, 6), (1, 2)], &[])), None, "out of order");
        assert_eq!(DeletedEvents::decode(&u64::MAX.to_le_bytes()), None);
    }
}
