//! How journey rows get from the shard that counted an event to the shard of its person.
//!
//! ```text
//! batch -- apply --> Parcel in the outbox -- split --> a piece for each shard --> its log
//! ```
//!
//! A shard collects a row for each event that it counts in a [`Parcel`]. When the parcel is full or
//! old, it is sealed and gets an id. The leader then sends each shard its piece, as a part of an
//! ordinary log entry, and the parcel is dropped once all shards have theirs. A shard remembers the
//! last id that it took from each other shard, so a piece that is sent again has no effect.
//!
//! A message is the magic `TMJM`, the version `u8`, the JSON of an [`Envelope`] with its length
//! before it, and a body. Lengths and counts are LEB128; other numbers are little-endian.

mod piece;
#[cfg(test)]
mod tests;

use hashbrown::HashMap;
use serde::{Deserialize, Serialize};
use tallymesh_journeys::{PARTS, part_of, varint};

pub use piece::{PieceRow, Section, links_in, rows_in};

use crate::event::Event;
use crate::event::person::Actor;
use crate::hash::{IdentityKeys, ShardId};
use crate::key::{KeyView, MetricKind, encode_key};
use crate::limits::SHARDS_MAX;
use crate::time::HOUR_MS;

const MAGIC: [u8; 4] = *b"TMJM";
const VERSION: u8 = 1;
/// A parcel is full with this many rows. The index of a kind then fits into 15 bits.
pub const PARCEL_ROWS_MAX: usize = 1 << 15;
/// A parcel is also full when its keys take this many bytes.
const KEYS_BYTES_MAX: usize = 256 << 10;
/// People and times take six bytes each. That covers 4 000 years before and after 1970.
const WIDE: usize = 6;
/// A row in a parcel: user, visitor, time, and the index of its key (`u16`).
const ROW_BYTES: usize = 3 * WIDE + 2;
/// Events that arrive at one moment are assumed to have happened up to this long before or after.
const ARRIVAL_SPREAD_MS: i64 = HOUR_MS;

const _: () = assert!(SHARDS_MAX <= PARTS);

/// The first and the last event time to expect in the parcels between two ids, UTC milliseconds.
/// Ids are times of sealing, so this does not cover late events.
pub fn likely_times(from_id: u64, to_id: u64) -> (i64, i64) {
    let [from_ms, to_ms] = [from_id, to_id].map(|id| id as i64);
    (from_ms.saturating_sub(ARRIVAL_SPREAD_MS), to_ms.saturating_add(ARRIVAL_SPREAD_MS))
}

/// The shard that stores the rows of a part of the people. The first bit of a part is the last bit
/// of its shard, so a shard has consecutive parts, and could be split in two.
pub fn shard_of_part(part: usize, shards: u16) -> ShardId {
    ShardId((part as u16).reverse_bits() >> (u16::BITS - PARTS.ilog2()) & (shards.max(1) - 1))
}

fn shard_of(person: u64, shards: u16) -> usize {
    shard_of_part(part_of(person), shards).0.into()
}

/// What a shard is told about journey rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Message {
    /// Seals the open parcel.
    Seal,
    /// This shard's piece of the parcel `id` of the shard `source`; the body has its [`Section`]s.
    /// `previous` is the id of the parcel before it, or 0.
    Piece { source: u16, id: u64, previous: u64, is_removal: bool },
    /// All shards have their pieces of the parcels up to this one.
    Delivered { id: u64 },
    /// The body has parcels with the rows of the raw events numbered `from..to`.
    Backfill {
        from: u64,
        to: u64,
        /// The last replay of the shard when the events were read. A later one may have deleted
        /// some of them.
        swapped_index: u64,
        /// If some of the events were not found: the arrival time before which raw events are gone.
        since_ms: Option<i64>,
    },
    /// Refuses pieces for a while, or accepts them again if the time is 0. While all shards do so,
    /// their snapshots fit together, whenever each is taken.
    Hold { for_ms: u32 },
    /// Deletes the rows before a time, because the disk is full.
    Evict { before_ms: i64 },
    /// Asks for a snapshot that merges small blocks, because no more rows arrive.
    Compact,
}

/// A message, and the [generation](crate::shard_settings::JourneySettings::generation) of rows that
/// it is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    pub generation: u64,
    pub message: Message,
}

/// Whether a part of a log entry is a message about journey rows.
pub fn is_message(part: &[u8]) -> bool {
    part.starts_with(&MAGIC)
}

impl Envelope {
    /// Encodes the beginning of a message. Its body, if it has one, is appended to this.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = [&MAGIC[..], &[VERSION]].concat();
        put_bytes(&mut out, &serde_json::to_vec(self).unwrap_or_default());
        out
    }

    /// Decodes a message and returns its body, too. `None` if the bytes are something else.
    pub fn decode(part: &[u8]) -> Option<(Self, &[u8])> {
        let mut rest = part.strip_prefix(&MAGIC)?.strip_prefix(&[VERSION])?;
        Some((serde_json::from_slice(take_bytes(&mut rest)?).ok()?, rest))
    }
}

/// People whose rows and links are all deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Erased {
    pub tenant: String,
    pub people: Vec<u64>,
}

/// One event in a parcel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParcelRow {
    pub actor: Actor,
    pub time_ms: i64,
    /// Index of the event's home key, which has its tenant, its name and its default dimensions.
    pub key: u16,
}

/// Rows in order of arrival; see the module documentation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parcel {
    keys: Vec<Box<[u8]>>,
    indexes: HashMap<Box<[u8]>, u16>,
    keys_bytes: usize,
    rows: Vec<u8>,
    /// Whether the rows are to be deleted instead of added.
    pub is_removal: bool,
    /// Only a removal has these.
    pub erased: Erased,
}

impl Parcel {
    /// An empty parcel for rows that are to be deleted.
    pub fn removal() -> Self {
        Self { is_removal: true, ..Self::default() }
    }

    /// Number of rows.
    pub fn len(&self) -> usize {
        self.rows.len() / ROW_BYTES
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.erased.people.is_empty()
    }

    /// Whether nothing more may be added.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.rows.len() >= PARCEL_ROWS_MAX * ROW_BYTES || self.keys_bytes >= KEYS_BYTES_MAX
    }

    /// Approximate size, encoded or in memory, in bytes.
    pub fn bytes(&self) -> usize {
        self.rows.len() + self.keys_bytes + size_of_val(&self.erased.people[..])
    }

    /// The index of a home key, which is added if it is new.
    pub fn index_of(&mut self, key: &[u8]) -> u16 {
        if let Some(index) = self.indexes.get(key) {
            return *index;
        }
        let index = self.keys.len() as u16;
        self.keys.push(key.into());
        self.indexes.insert(key.into(), index);
        self.keys_bytes += key.len();
        index
    }

    #[inline]
    pub fn push(&mut self, ParcelRow { actor, time_ms, key }: ParcelRow) {
        let mut row = [0; ROW_BYTES];
        put_wide(&mut row, [actor.user, actor.visitor, time_ms as u64]);
        row[3 * WIDE..].copy_from_slice(&key.to_le_bytes());
        self.rows.extend_from_slice(&row);
    }

    /// Adds the row of a raw event. It equals the one that was made when the event was counted.
    pub fn push_event(&mut self, tenant: &str, event: &Event<'_>, identities: &IdentityKeys) {
        let mut key = Vec::with_capacity(128);
        encode_key(&mut key, MetricKind::Default, tenant, &event.name, event.default_dimensions());
        let (actor, key) = (Actor::of(event, identities), self.index_of(&key));
        self.push(ParcelRow { actor, time_ms: event.timestamp_ms.unwrap_or_default(), key });
    }

    /// The home keys by index; `None` for one that is invalid.
    pub fn keys(&self) -> impl Iterator<Item = Option<KeyView<'_>>> {
        self.keys.iter().map(|key| KeyView::parse(key))
    }

    pub fn rows(&self) -> impl Iterator<Item = ParcelRow> + '_ {
        self.rows.as_chunks::<ROW_BYTES>().0.iter().map(|row| ParcelRow {
            actor: Actor { user: wide(row, 0), visitor: wide(row, 1) },
            time_ms: wide_time(row, 2),
            key: u16::from_le_bytes([row[3 * WIDE], row[3 * WIDE + 1]]),
        })
    }

    /// Appends the parcel: whether it is a removal, the erased people with their tenant, the keys,
    /// and the rows.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.is_removal.into());
        put_bytes(out, self.erased.tenant.as_bytes());
        put_people(out, &self.erased.people);
        varint::put(out, self.keys.len() as u64);
        self.keys.iter().for_each(|key| put_bytes(out, key));
        put_bytes(out, &self.rows);
    }

    /// Takes a parcel from the beginning of `rest`. `None` if it is invalid.
    pub fn decode(rest: &mut &[u8]) -> Option<Self> {
        let is_removal = *rest.split_off_first()? == 1;
        let tenant = str::from_utf8(take_bytes(rest)?).ok()?.to_owned();
        let erased = Erased { tenant, people: take_people(rest)? };
        let mut parcel = Self { is_removal, erased, ..Self::default() };
        for (index, key) in take_keys(rest)?.into_iter().enumerate() {
            if usize::from(parcel.index_of(key)) != index {
                return None;
            }
        }
        parcel.rows = take_bytes(rest)?.to_vec();
        let is_sound = parcel.rows.len().is_multiple_of(ROW_BYTES)
            && parcel.len() <= PARCEL_ROWS_MAX
            && parcel.rows().all(|row| usize::from(row.key) < parcel.keys.len());
        is_sound.then_some(parcel)
    }
}

/// Writes numbers of [`WIDE`] bytes to the beginning of `out`.
#[inline(always)]
fn put_wide<const N: usize>(out: &mut [u8], numbers: [u64; N]) {
    for (at, number) in numbers.into_iter().enumerate() {
        out[at * WIDE..][..WIDE].copy_from_slice(&number.to_le_bytes()[..WIDE]);
    }
}

/// Reads the number with this index.
#[inline(always)]
fn wide(bytes: &[u8], at: usize) -> u64 {
    let mut word = [0; 8];
    word[..WIDE].copy_from_slice(&bytes[at * WIDE..][..WIDE]);
    u64::from_le_bytes(word)
}

/// Like [`wide`], for a number with a sign.
#[inline(always)]
fn wide_time(bytes: &[u8], at: usize) -> i64 {
    ((wide(bytes, at) << 16) as i64) >> 16
}

/// Appends bytes with their length before them.
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    varint::put(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Takes what [`put_bytes`] wrote from the beginning of `rest`.
pub fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(varint::take(rest)?).ok()?;
    rest.split_off(..length)
}

fn put_people(out: &mut Vec<u8>, people: &[u64]) {
    varint::put(out, people.len() as u64);
    people.iter().for_each(|person| varint::put(out, *person));
}

fn take_people(rest: &mut &[u8]) -> Option<Vec<u64>> {
    (0..varint::take(rest)?).map(|_| varint::take(rest)).collect()
}

fn take_keys<'a>(rest: &mut &'a [u8]) -> Option<Vec<&'a [u8]>> {
    let count = varint::take(rest).filter(|count| *count <= PARCEL_ROWS_MAX as u64)?;
    (0..count).map(|_| take_bytes(rest)).collect()
}
