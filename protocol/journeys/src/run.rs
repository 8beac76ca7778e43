//! A `Run` is the compact form in which rows are stored and sent. Its rows are sorted by person and
//! take about seven bytes each.
//!
//! Each person has a number, taken from the hash of their id. Its highest bits divide people into
//! parts, in the same way in all runs, so that different cores can work on different parts.

mod build;
mod cursor;
mod stored;
mod wire;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

pub use build::RunBuilder;
pub(crate) use cursor::{Cursor, DecodedPart, NOBODY};

/// Bits of a hash that identify a person. Among ten million people, no two are expected to share
/// them.
pub const PERSON_BITS: u32 = 48;
const PART_BITS: u32 = 10;
/// Number of parts into which people are divided.
pub const PARTS: usize = 1 << PART_BITS;
/// Number of bits in a person's number that are not implied by the part.
pub(crate) const REST_BITS: u32 = PERSON_BITS - PART_BITS;
/// Bytes per stored person: the `REST_BITS`, and one bit that says whether a link may resolve the
/// id to a user.
const PERSON_BYTES: usize = 5;
const _: () = assert!(REST_BITS < 8 * PERSON_BYTES as u32);
/// 0001-01-01T00:00:00Z, from which times are counted, in milliseconds. No event is earlier than
/// that, or later than the year 9999.
const BEGIN_MS: i64 = -62_135_596_800_000;
const TIME_BITS: u32 = 49;
/// Exclusive upper limit for the number of row kinds in a run.
pub const RUN_KINDS_MAX: usize = 1 << 18;
/// Number of zero bytes after the people and after the rows, so that every entry can be read with a
/// single load.
const PADDING: usize = 8;

/// Derives a person's number from the hash of an id. 0 means that there is no person.
pub const fn person_of(hash: u64) -> u64 {
    let person = hash >> (u64::BITS - PERSON_BITS);
    if person == 0 && hash != 0 { 1 } else { person }
}

/// The number under which an event without any id is stored. Each part has one such number, so that
/// these events are spread evenly.
pub const fn nameless_at(time_ms: i64) -> u64 {
    (time_ms as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - PART_BITS) << REST_BITS
}

pub(crate) const fn is_nameless(person: u64) -> bool {
    person & mask(REST_BITS) == 0
}

/// The part that a person belongs to.
pub const fn part_of(person: u64) -> usize {
    (person >> REST_BITS) as usize & (PARTS - 1)
}

/// Converts UTC milliseconds to milliseconds since the year 1.
pub(crate) fn since_begin(time_ms: i64) -> u64 {
    (time_ms.saturating_sub(BEGIN_MS).max(0) as u64).min(mask(TIME_BITS))
}

pub(crate) const fn from_begin(time: u64) -> i64 {
    BEGIN_MS + time as i64
}

const fn mask(bits: u32) -> u64 {
    (1 << bits) - 1
}

#[inline(always)]
fn load(bytes: &[u8], at: usize) -> u64 {
    bytes
        .get(at..)
        .and_then(|rest| rest.first_chunk::<8>())
        .map_or(0, |word| u64::from_le_bytes(*word))
}

/// A link as it is stored. Times are counted from the run's first moment, without the low bits that
/// `link_shift` drops.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct KeptLink {
    id: u64,
    user: u64,
    first: u32,
    last: u32,
    /// See [`CountedLink::events`]; 0 in runs that do not count them.
    events: u32,
}

const LINK_BYTES: usize = 24;

impl KeptLink {
    /// Three words: the id, the user, and the times. The halves of `events` are in the bits that
    /// the two people leave free.
    fn encode(&self) -> impl Iterator<Item = u8> + use<> {
        let events = u64::from(self.events);
        let words = [
            self.id | events << PERSON_BITS,
            self.user | events >> 16 << PERSON_BITS,
            u64::from(self.last) << 32 | u64::from(self.first),
        ];
        words.into_iter().flat_map(u64::to_le_bytes)
    }

    #[inline(always)]
    fn decode(bytes: &[u8; LINK_BYTES]) -> Self {
        let [id, user, times] = [0, 8, 16].map(|at| load(bytes, at));
        Self {
            id: id & mask(PERSON_BITS),
            user: user & mask(PERSON_BITS),
            first: times as u32,
            last: (times >> 32) as u32,
            events: (id >> PERSON_BITS | user >> PERSON_BITS << 16) as u32,
        }
    }
}

/// A run of rows; see the module documentation. From the lowest bit up, a row holds its kind, its
/// time since `base`, and whether it is the first row of its person.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Run {
    /// The first part with any content. A shard stores only some of the parts.
    first_part: usize,
    /// For each part from `first_part` to the last one with content, the index at which it ends in
    /// `people`, `rows` and `links`.
    ends: Vec<[u32; 3]>,
    people: Bytes,
    rows: Bytes,
    /// The encoded links, sorted by id.
    links: Bytes,
    /// The times of the first and last event, in milliseconds since the year 1.
    base: u64,
    last: u64,
    kind_bits: u32,
    time_bits: u32,
    /// Whether some rows have ids that a link may resolve to a user.
    has_unnamed: bool,
}

impl Run {
    pub fn rows(&self) -> usize {
        self.ends.last().map_or(0, |[_, rows, _]| *rows as usize)
    }

    /// Number of users, devices and sessions that have rows.
    pub fn people(&self) -> usize {
        self.ends.last().map_or(0, |[people, ..]| *people as usize)
    }

    pub fn is_empty(&self) -> bool {
        self.rows() == 0 && self.links.is_empty()
    }

    /// Memory used, in bytes.
    pub fn bytes(&self) -> usize {
        size_of::<Self>()
            + size_of_val(&self.ends[..])
            + self.people.len()
            + self.rows.len()
            + self.links.len()
    }

    /// Returns the times of the first and last event, in UTC milliseconds.
    pub fn times(&self) -> (i64, i64) {
        (from_begin(self.base), from_begin(self.last))
    }

    /// Whether the run overlaps a time range, both ends included.
    pub fn is_of(&self, from_ms: i64, to_ms: i64) -> bool {
        let (first_ms, last_ms) = self.times();
        !self.is_empty() && first_ms <= to_ms && last_ms >= from_ms
    }

    /// Whether the whole run lies between two times since the year 1, both included.
    pub(crate) fn is_within(&self, from: u64, to: u64) -> bool {
        from <= self.base && self.last <= to
    }

    /// Whether some rows have ids that a link may resolve to a user.
    pub fn has_unnamed(&self) -> bool {
        self.has_unnamed
    }

    pub fn has_links(&self) -> bool {
        !self.links.is_empty()
    }

    fn row_bytes(&self) -> usize {
        (self.kind_bits + self.time_bits + 1).div_ceil(8) as usize
    }

    /// Where a part begins, and where it ends.
    fn bounds(&self, part: usize) -> ([u32; 3], [u32; 3]) {
        let at = part.wrapping_sub(self.first_part);
        let Some(end) = self.ends.get(at) else { return Default::default() };
        (at.checked_sub(1).map_or([0; 3], |before| self.ends[before]), *end)
    }

    /// The parts outside of this range are empty.
    pub(crate) fn parts(&self) -> Range<usize> {
        self.first_part..self.first_part + self.ends.len()
    }

    fn kept_links(&self) -> &[[u8; LINK_BYTES]] {
        self.links.as_chunks().0
    }

    /// Calls `see` for each row with: the person, whether that is an id that a link may resolve to
    /// a user, the time in UTC milliseconds, and the kind.
    #[inline]
    pub fn each_row(&self, mut see: impl FnMut(u64, bool, i64, u32)) {
        for part in self.parts() {
            self.each(part, |person, is_unnamed, time, kind| {
                see(person, is_unnamed, from_begin(time), kind);
            });
        }
    }

    /// Whether a person has rows.
    pub fn has_person(&self, person: u64) -> bool {
        let mut has = false;
        self.each(part_of(person), |other, _, _, _| has |= other == person);
        has
    }

    /// All links. Their times are exact if the run spans less than 49 days.
    #[inline]
    pub fn all_links(&self) -> impl ExactSizeIterator<Item = CountedLink> + use<'_> {
        let shift = self.link_shift();
        let time_ms = move |steps: u32| from_begin(self.base + (u64::from(steps) << shift));
        self.kept_links().iter().map(move |bytes| {
            let KeptLink { id, user, first, last, events } = KeptLink::decode(bytes);
            CountedLink { id, user, first_ms: time_ms(first), last_ms: time_ms(last), events }
        })
    }

    /// Calls `see` for each row of a part with: the person, whether that is an anonymous id that a
    /// link may resolve to a user, the time since the year 1, and the kind.
    #[inline(always)]
    pub(crate) fn each(&self, part: usize, mut see: impl FnMut(u64, bool, u64, u32)) {
        let ([mut person_at, row_at, _], [_, row_end, _]) = self.bounds(part);
        let (kind_bits, time_bits, row_bytes) = (self.kind_bits, self.time_bits, self.row_bytes());
        let (kind_mask, time_mask) = (mask(kind_bits), mask(time_bits));
        let (mut person, mut is_unnamed) = (0, false);
        for row in row_at..row_end {
            let word = load(&self.rows, row as usize * row_bytes);
            if word >> (kind_bits + time_bits) & 1 == 1 {
                let said =
                    load(&self.people, person_at as usize * PERSON_BYTES) & mask(REST_BITS + 1);
                (person, is_unnamed) = ((part as u64) << REST_BITS | said >> 1, said & 1 == 1);
                person_at += 1;
            }
            see(
                person,
                is_unnamed,
                self.base + (word >> kind_bits & time_mask),
                (word & kind_mask) as u32,
            );
        }
    }

    /// All ids that a link may resolve to a user, in order.
    pub fn all_unnamed(&self) -> impl Iterator<Item = u64> + use<'_> {
        self.parts().flat_map(|part| self.unnamed(part))
    }

    /// Ids of a part that a link may resolve to a user.
    pub(crate) fn unnamed(&self, part: usize) -> impl Iterator<Item = u64> + use<'_> {
        let ([begin, ..], [end, ..]) = self.bounds(part);
        let said =
            move |at: u32| load(&self.people, at as usize * PERSON_BYTES) & mask(REST_BITS + 1);
        (begin..end)
            .map(said)
            .filter(|said| said & 1 == 1)
            .map(move |said| (part as u64) << REST_BITS | said >> 1)
    }

    /// Number of low bits that are dropped from the times of links.
    fn link_shift(&self) -> u32 {
        self.time_bits.saturating_sub(u32::BITS)
    }

    /// Links of the ids of a part that were reported within a time range, each with the time of its
    /// first report.
    pub(crate) fn links(
        &self,
        part: usize,
        from: u64,
        to: u64,
    ) -> impl Iterator<Item = Link> + use<'_> {
        let (begin, end) = self.bounds(part);
        let links = self.kept_links().get(begin[2] as usize..end[2] as usize).unwrap_or_default();
        let (base, shift) = (self.base, self.link_shift());
        let time = move |steps: u32| base + (u64::from(steps) << shift);
        let is_between =
            move |link: &KeptLink| time(link.first) <= to && time(link.last) + mask(shift) >= from;
        links.iter().map(KeptLink::decode).filter(is_between).map(move |link| Link {
            id: link.id,
            user: link.user,
            time_ms: from_begin(time(link.first)),
        })
    }

    /// Merges runs that have the same kinds.
    pub fn join(runs: &[Arc<Self>]) -> Self {
        let mut all = RunBuilder::with_room(runs.iter().map(|run| run.rows()).sum());
        runs.iter().for_each(|run| all.take_in(run, 0, u64::MAX, &mut |kind| Some(kind)));
        all.build()
    }
}

/// Records that an event had both a user id and a device or session id. Events sent under the
/// latter without a login then belong to that user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    pub id: u64,
    pub user: u64,
    pub time_ms: i64,
}

/// All reports of a [`Link`] on one day in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CountedLink {
    pub id: u64,
    pub user: u64,
    /// The times of the first and the last report, UTC milliseconds.
    pub first_ms: i64,
    pub last_ms: i64,
    /// Number of events that reported it. If all of them are deleted, so is the link.
    pub events: u32,
}

#[cfg(test)]
mod tests;
