//! `ShardBatch` holds the events that a request has for one shard, as columns. It is the form in
//! which events are written to the shard's log. Each key is stored once, columns have a fixed
//! width, and everything is read in place when the log entry is applied.

use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

use super::raw::{PackedRaw, RawColumns};
use crate::key::KeyView;
use crate::weight::{WEIGHT_MAX, WEIGHT_ONE};

/// Version of the archived layout of [`ShardBatch`], at the beginning of every encoded batch.
pub const BATCH_VERSION: u32 = 2;
/// Version of a batch that stores raw events. The archive has the same layout and is followed by
/// the raw events ([`super::raw`]), whose length is in bytes 8 to 16 of the header.
pub const BATCH_VERSION_RAW: u32 = 3;
/// Version of a batch that says whose events it holds ([`super::person`]). That section comes after
/// the raw events, if there are any. Their lengths are two `u32` in bytes 8 to 16 of the header.
pub const BATCH_VERSION_PEOPLE: u32 = 4;
/// First bytes of an encoded batch, before the version.
pub const BATCH_MAGIC: [u8; 4] = *b"TMSB";
/// Size of magic, version and padding, so that the archive after it is 16-aligned.
const HEADER_BYTES: usize = 16;
/// Alignment that an encoded batch needs in memory, in bytes.
pub const BATCH_ALIGN: usize = 16;

/// Stands for "no value" in a value column. Accepted values are finite, so none can be mistaken for
/// it.
pub const NO_VALUE: f64 = f64::NAN;
/// Stands for "no user" or "no session" in an identity column.
pub const NO_IDENTITY: u64 = 0;

/// Events of one request for one shard.
///
/// Keys are stored as indexes into the dictionary (`key_hashes`, `key_ends`, `key_bytes`). `keys`,
/// `times` and the following columns have one row per event, which is counted in its default
/// metric. The `derived_*` columns are the rows of defined metrics. Each refers to its event, and
/// they are in the order of events.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct ShardBatch {
    pub definitions_version: u64,
    pub routing_version: u64,
    /// The [`crate::hash::key_hash`] of each key.
    pub key_hashes: Vec<u128>,
    /// End of each key in `key_bytes`.
    pub key_ends: Vec<u32>,
    /// All keys, encoded with [`crate::key::encode_key`].
    pub key_bytes: Vec<u8>,
    /// The key of the event's default metric.
    pub keys: Vec<u32>,
    /// Event times, UTC milliseconds.
    pub times: Vec<i64>,
    /// Hashes for deduplication ([`crate::hash::event_hash`]).
    pub ids: Vec<u128>,
    /// Hashes of the `user_id`, or otherwise of the `anonymous_id`, by
    /// [`crate::hash::IdentityKeys`]; or [`NO_IDENTITY`].
    pub users: Vec<u64>,
    pub sessions: Vec<u64>,
    /// Finite numbers or [`NO_VALUE`].
    pub values: Vec<f64>,
    /// Weights in millionths. Empty if every event has the weight 1.
    pub weights: Vec<u64>,
    pub derived_events: Vec<u32>,
    pub derived_keys: Vec<u32>,
    pub derived_values: Vec<f64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    #[error("not an event batch")]
    Magic,
    #[error(
        "batch version {0} is not supported (this build reads {BATCH_VERSION} to \
         {BATCH_VERSION_PEOPLE})"
    )]
    Version(u32),
    #[error("batch bytes are not aligned to {BATCH_ALIGN}")]
    Alignment,
    #[error("batch bytes are damaged")]
    Layout,
    #[error("batch columns disagree: {0}")]
    Columns(&'static str),
}

impl ShardBatch {
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Encodes magic, version and archive, 16-aligned.
    pub fn encode(&self) -> AlignedVec<16> {
        self.encode_with(&RawColumns::default())
    }

    /// Like [`Self::encode`], followed by the raw events. `raw` must have one row per event, or
    /// none.
    pub fn encode_with(&self, raw: &RawColumns) -> AlignedVec<16> {
        self.encode_all(raw, &[])
    }

    /// Like [`Self::encode_with`], followed by the section about people unless that is empty.
    pub fn encode_all(&self, raw: &RawColumns, people: &[u8]) -> AlignedVec<16> {
        if raw.is_empty() {
            self.encode_behind(None, people)
        } else {
            raw.packed(|raw| self.encode_behind(Some(raw), people))
        }
    }

    fn encode_behind(&self, raw: Option<PackedRaw<'_>>, people: &[u8]) -> AlignedVec<16> {
        let columns = 512 + self.key_bytes.len() + 24 * self.key_ends.len() + 56 * self.len();
        let mut out = AlignedVec::<16>::with_capacity(
            HEADER_BYTES + columns + raw.as_ref().map_or(0, PackedRaw::bytes) + people.len(),
        );
        let version = match raw {
            _ if !people.is_empty() => BATCH_VERSION_PEOPLE,
            Some(_) => BATCH_VERSION_RAW,
            None => BATCH_VERSION,
        };
        out.extend_from_slice(&BATCH_MAGIC);
        out.extend_from_slice(&version.to_le_bytes());
        out.extend_from_slice(&[0; HEADER_BYTES - 8]);
        let mut out = match rkyv::api::high::to_bytes_in::<_, rkyv::rancor::Error>(self, out) {
            Ok(bytes) => bytes,
            // Serialising plain columns into memory can only fail by running out of it, which
            // aborts the process.
            Err(error) => unreachable!("encoding a batch: {error}"),
        };
        if let Some(raw) = raw {
            raw.append_to(&mut out);
            out[8..12].copy_from_slice(&(raw.bytes() as u32).to_le_bytes());
        }
        out.extend_from_slice(people);
        out[12..HEADER_BYTES].copy_from_slice(&(people.len() as u32).to_le_bytes());
        out
    }
}

/// Validates an encoded batch: layout, equal column lengths, indexes in range, valid keys, and
/// values that are finite or absent.
///
/// # Errors
/// See [`BatchError`]. Hostile bytes never cause a panic or an out-of-bounds read.
pub fn check(bytes: &[u8]) -> Result<&ArchivedShardBatch, BatchError> {
    let batch = check_but_keys(bytes)?;
    (0..batch.key_ends.len()).try_for_each(|index| batch.check_key(index))?;
    Ok(batch)
}

/// Like [`check`], but leaves the keys to [`ArchivedShardBatch::check_key`], because a shard need
/// not check keys that it already knows.
///
/// # Errors
/// As [`check`].
pub fn check_but_keys(bytes: &[u8]) -> Result<&ArchivedShardBatch, BatchError> {
    let [archive, ..] = sections(bytes)?;
    if !(archive.as_ptr() as usize).is_multiple_of(BATCH_ALIGN) {
        return Err(BatchError::Alignment);
    }
    let batch = rkyv::access::<ArchivedShardBatch, rkyv::rancor::Error>(archive)
        .map_err(|_| BatchError::Layout)?;
    batch.check_columns()?;
    Ok(batch)
}

/// Splits an encoded batch into the archive, the raw events and the section about people. The last
/// two may be empty.
fn sections(bytes: &[u8]) -> Result<[&[u8]; 3], BatchError> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>().ok_or(BatchError::Magic)?;
    if header[..4] != BATCH_MAGIC {
        return Err(BatchError::Magic);
    }
    let [version, raw, people] = [4, 8, 12]
        .map(|at| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]));
    match version {
        BATCH_VERSION => return Ok([rest, &[], &[]]),
        BATCH_VERSION_RAW if people > 0 => return Err(BatchError::Layout),
        BATCH_VERSION_RAW | BATCH_VERSION_PEOPLE => {}
        version => return Err(BatchError::Version(version)),
    }
    let people_at = rest.len().checked_sub(people as usize).ok_or(BatchError::Layout)?;
    let raw_at = people_at.checked_sub(raw as usize).ok_or(BatchError::Layout)?;
    Ok([&rest[..raw_at], &rest[raw_at..people_at], &rest[people_at..]])
}

/// The raw events of an encoded batch, for [`super::raw::RawSection::open`]. `None` if they are not
/// stored, or the bytes are not a batch.
pub fn raw_section(bytes: &[u8]) -> Option<&[u8]> {
    sections(bytes).ok().map(|[_, raw, _]| raw).filter(|raw| !raw.is_empty())
}

/// The section about people, for [`super::person::actors`]. `None` if the batch has none.
pub fn people_section(bytes: &[u8]) -> Option<&[u8]> {
    sections(bytes).ok().map(|[.., people]| people).filter(|people| !people.is_empty())
}

impl ArchivedShardBatch {
    fn check_columns(&self) -> Result<(), BatchError> {
        let n = self.keys.len();
        if [
            self.times.len(),
            self.ids.len(),
            self.users.len(),
            self.sessions.len(),
            self.values.len(),
        ]
        .iter()
        .any(|&l| l != n)
        {
            return Err(BatchError::Columns("event columns differ in length"));
        }
        if !self.weights.is_empty() && self.weights.len() != n {
            return Err(BatchError::Columns("the number of weights differs from that of events"));
        }
        if !self.weights.iter().all(|w| (1..=WEIGHT_MAX).contains(&w.to_native())) {
            return Err(BatchError::Columns("a weight is out of range"));
        }
        let derived = self.derived_events.len();
        if self.derived_keys.len() != derived || self.derived_values.len() != derived {
            return Err(BatchError::Columns("derived columns differ in length"));
        }
        let dictionary = self.key_ends.len();
        if self.key_hashes.len() != dictionary {
            return Err(BatchError::Columns("dictionary columns differ in length"));
        }
        let in_dictionary = |k: &rkyv::rend::u32_le| (k.to_native() as usize) < dictionary;
        if !self.keys.iter().all(in_dictionary) || !self.derived_keys.iter().all(in_dictionary) {
            return Err(BatchError::Columns("a key index is out of range"));
        }
        if !self.derived_events.iter().all(|e| (e.to_native() as usize) < n) {
            return Err(BatchError::Columns("a derived row refers to a missing event"));
        }
        if !self.derived_events.as_slice().is_sorted_by_key(|e| e.to_native()) {
            return Err(BatchError::Columns("derived rows are not in event order"));
        }
        if self.values.iter().chain(self.derived_values.iter()).any(|v| v.to_native().is_infinite())
        {
            return Err(BatchError::Columns("a value is infinite"));
        }
        let mut start = 0usize;
        for end in self.key_ends.iter() {
            let end = end.to_native() as usize;
            if end < start || end > self.key_bytes.len() {
                return Err(BatchError::Columns("dictionary ends are not in order"));
            }
            start = end;
        }
        if start != self.key_bytes.len() {
            return Err(BatchError::Columns("bytes after the last key"));
        }
        Ok(())
    }

    /// Checks a key.
    ///
    /// # Errors
    /// [`BatchError::Columns`] if key `index` is invalid.
    pub fn check_key(&self, index: usize) -> Result<(), BatchError> {
        if KeyView::parse(self.key(index)).is_none() {
            return Err(BatchError::Columns("a key does not parse"));
        }
        Ok(())
    }

    /// Weight of an event in millionths.
    #[inline]
    pub fn weight(&self, event: usize) -> u64 {
        self.weights.get(event).map_or(WEIGHT_ONE, |w| w.to_native())
    }

    /// Returns the encoded key at `index`. All key indexes in a batch are in range once it has
    /// passed [`check_but_keys`].
    pub fn key(&self, index: usize) -> &[u8] {
        let start = if index == 0 { 0 } else { self.key_ends[index - 1].to_native() as usize };
        &self.key_bytes[start..self.key_ends[index].to_native() as usize]
    }
}

#[cfg(test)]
mod tests;
