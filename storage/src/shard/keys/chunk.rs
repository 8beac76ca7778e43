//! Keys on disk, in immutable chunks of consecutive ids.
//!
//! Layout of a `keys` file, little-endian: magic `TMKY`, version `u32`, first id `u32`, number of
//! keys `u32`, bytes of all keys `u64`, zeroes to 32 bytes; then the hashes (`u128`), the end of
//! each key in the chunk's bytes (`u64`), and the bytes.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::key::MetricKind;

use super::{KeyId, MetricKeys};
use crate::StorageError;
use crate::dedup::merge_from;
use crate::files::{FileRef, ImmutableFiles};

const MAGIC: [u8; 4] = *b"TMKY";
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 32;
/// Maximum number of keys that a save rewrites in order to merge small chunks.
const MERGED_KEYS_MAX: u64 = 65_536;
/// Number of ids in a page: the unit in which keys are saved again when ids are freed or reused.
pub(super) const PAGE_IDS: KeyId = 8_192;

/// The keys `from..to`, and the file that has them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyChunkRef {
    pub file: FileRef,
    pub from: KeyId,
    pub to: KeyId,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysManifest {
    /// Chunks in order of their ids. An unused id has an empty key.
    pub chunks: Vec<KeyChunkRef>,
    /// Metrics in the order of their numbers. Empty as long as that order can be derived from the
    /// order of the keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub metrics: Vec<SavedMetric>,
    /// How often ids were reused.
    #[serde(default, skip_serializing_if = "never")]
    pub changes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedMetric(pub MetricKind, pub String, pub String);

impl SavedMetric {
    pub(super) fn of(metric: &MetricKeys) -> Self {
        Self(metric.kind, metric.tenant.clone(), metric.metric.clone())
    }
}

fn never(times: &u64) -> bool {
    *times == 0
}

impl KeysManifest {
    pub fn files(&self) -> impl Iterator<Item = &FileRef> {
        self.chunks.iter().map(|c| &c.file)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Chunk {
    pub from: KeyId,
    pub hashes: Vec<u128>,
    pub ends: Vec<u64>,
    pub bytes: Vec<u8>,
}

/// Everything that a save needs, captured under the lock.
#[derive(Clone, Debug)]
pub struct KeysSave {
    pub(super) keep: Vec<KeyChunkRef>,
    pub(super) new: Vec<Chunk>,
    pub(super) metrics: Vec<SavedMetric>,
    pub(super) changes: u64,
    pub(super) ids: u64,
    /// Number of unused ids.
    pub(super) free: u64,
}

impl KeysSave {
    /// Returns the number of ids in the table in the lower 32 bits, and the number of unused ids in
    /// the upper 32 bits.
    pub fn keys(&self) -> u64 {
        self.ids | self.free << 32
    }

    /// Writes the new chunks, and returns the manifest of all chunks.
    ///
    /// # Errors
    /// I/O errors.
    pub fn write(self, files: &mut dyn ImmutableFiles) -> Result<KeysManifest, StorageError> {
        let mut chunks = self.keep;
        for chunk in self.new {
            let file = files.write("keys", &chunk.encode())?;
            chunks.push(KeyChunkRef {
                file,
                from: chunk.from,
                to: chunk.from + chunk.hashes.len() as KeyId,
            });
        }
        chunks.sort_unstable_by_key(|chunk| chunk.from);
        Ok(KeysManifest { chunks, metrics: self.metrics, changes: self.changes })
    }
}

/// The chunks of the last snapshot, and which of them the next one can keep.
#[derive(Clone, Debug, Default)]
pub(super) struct SavedChunks {
    chunks: Vec<KeyChunkRef>,
    /// [`KeysManifest::changes`] of that snapshot.
    changes: u64,
    /// For each page, the table's count of changes when it last changed.
    page_changes: Vec<u64>,
}

impl SavedChunks {
    pub fn of(manifest: &KeysManifest) -> Self {
        let (chunks, changes) = (manifest.chunks.clone(), manifest.changes);
        let pages = chunks.last().map_or(0, |last| last.to.div_ceil(PAGE_IDS));
        Self { chunks, changes, page_changes: vec![changes; pages as usize] }
    }

    /// Records that an id was freed or reused.
    pub fn note_change(&mut self, id: KeyId, changes: u64) {
        let page = (id / PAGE_IDS) as usize;
        if self.page_changes.len() <= page {
            self.page_changes.resize(page + 1, 0);
        }
        self.page_changes[page] = changes;
    }

    pub fn mark_saved(&mut self, saved: &KeysManifest) {
        self.chunks.clone_from(&saved.chunks);
        self.changes = saved.changes;
    }

    fn is_current(&self, chunk: &KeyChunkRef) -> bool {
        (chunk.from / PAGE_IDS..chunk.to.div_ceil(PAGE_IDS))
            .filter_map(|page| self.page_changes.get(page as usize))
            .all(|changes| *changes <= self.changes)
    }

    /// Returns the chunks to keep and the ranges of ids to write, for a table of `ids` ids. Chunks
    /// are only merged if it `is_dense`, since reusing an id would split them again.
    pub fn plan(&self, ids: KeyId, is_dense: bool) -> (Vec<KeyChunkRef>, Vec<Range<KeyId>>) {
        let mut keep = self.chunks.clone();
        keep.retain(|chunk| self.is_current(chunk));
        let merges = is_dense && keep.len() == self.chunks.len();
        let added = ids.saturating_sub(keep.last().map_or(0, |last| last.to));
        if merges && added > 0 {
            keep.truncate(merged_from(&keep, added as usize));
        }
        let (mut missing, mut from) = (Vec::new(), 0);
        for (gap_end, next) in keep.iter().map(|kept| (kept.from, kept.to)).chain([(ids, ids)]) {
            while from < gap_end {
                let page_end = (from / PAGE_IDS + 1).saturating_mul(PAGE_IDS);
                let to = if merges { gap_end } else { gap_end.min(page_end) };
                missing.push(from..to);
                from = to;
            }
            from = next;
        }
        (keep, missing)
    }
}

/// Index of the first saved chunk that is rewritten when `new` keys are added.
fn merged_from(chunks: &[KeyChunkRef], new: usize) -> usize {
    let sizes: Vec<u64> =
        chunks.iter().map(|c| u64::from(c.to - c.from)).chain([new as u64]).collect();
    merge_from(&sizes, MERGED_KEYS_MAX)
}

impl Chunk {
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER_BYTES + self.hashes.len() * 24 + self.bytes.len());
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(&self.from.to_le_bytes());
        out.extend_from_slice(&(self.hashes.len() as u32).to_le_bytes());
        out.extend_from_slice(&(self.bytes.len() as u64).to_le_bytes());
        out.resize(HEADER_BYTES, 0);
        self.hashes.iter().for_each(|h| out.extend_from_slice(&h.to_le_bytes()));
        self.ends.iter().for_each(|e| out.extend_from_slice(&e.to_le_bytes()));
        out.extend_from_slice(&self.bytes);
        out
    }
}

/// Passes every key of a chunk to `each`: id, hash, bytes.
pub(super) fn decode_chunk(
    chunk: &KeyChunkRef,
    bytes: &[u8],
    mut each: impl FnMut(KeyId, u128, &[u8]),
) -> Result<(), StorageError> {
    let damaged = |offset: usize, detail: &str| {
        StorageError::damaged(&chunk.file.name, offset as u64, detail)
    };
    let (header, rest) = bytes
        .split_first_chunk::<HEADER_BYTES>()
        .ok_or_else(|| damaged(0, "too short for keys"))?;
    if header[..4] != MAGIC {
        return Err(damaged(0, "not a file of keys"));
    }
    let [version, from, count, low, high] = [4, 8, 12, 16, 20]
        .map(|at| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]));
    if version != VERSION {
        return Err(StorageError::Version {
            path: (&chunk.file.name).into(),
            found: version,
            known: VERSION,
        });
    }
    let key_bytes = u64::from(low) | u64::from(high) << 32;
    let count = count as usize;
    if from != chunk.from || count as u64 != u64::from(chunk.to - chunk.from) {
        return Err(damaged(8, "holds other keys than the snapshot says"));
    }
    if (rest.len() as u64).checked_sub(count as u64 * 24) != Some(key_bytes) {
        return Err(damaged(16, "its parts do not make its length"));
    }
    let (hashes, rest) = rest.split_at(count * 16);
    let (ends, keys) = rest.split_at(count * 8);
    let mut start = 0usize;
    for (index, (hash, end)) in
        hashes.as_chunks::<16>().0.iter().zip(ends.as_chunks::<8>().0).enumerate()
    {
        let end = usize::try_from(u64::from_le_bytes(*end)).unwrap_or(usize::MAX);
        let key = keys.get(start..end).ok_or_else(|| {
            damaged(HEADER_BYTES + count * 16 + index * 8, "ends are not in order")
        })?;
        each(from + index as KeyId, u128::from_le_bytes(*hash), key);
        start = end;
    }
    if start == keys.len() {
        Ok(())
    } else {
        Err(damaged(HEADER_BYTES + count * 24 + start, "bytes after the last key"))
    }
}
