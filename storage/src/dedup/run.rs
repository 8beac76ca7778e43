//! A run is a file of sorted event hashes, which is searched block by block. Its filter tells for
//! most other hashes that they are not in the run, and so avoids most of these searches.
//!
//! Layout of a `dedup` file, little-endian: magic `TMDR`, version `u32`, entries `u64`, oldest and
//! newest arrival second `u32` each, zeroes to 64 bytes; then the hashes (`u128`, ascending,
//! without duplicates); then their arrival seconds (`u32`).
//!
//! Layout of a `filter` file: magic `TMDF`, version `u32`, seed `u64`, segment length, mask and
//! count length `u32` each, length `u32`, then the fingerprints of a binary fuse filter (Graf,
//! Lemire: "Binary Fuse Filters", 2022) over the high halves of the hashes.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use xorf::{BinaryFuse8, Descriptor, Filter};

use super::recent::Entry;
use crate::StorageError;
use crate::disk::ReadAt;
use crate::files::{Damage, FileRef};

const RUN_MAGIC: [u8; 4] = *b"TMDR";
const FILTER_MAGIC: [u8; 4] = *b"TMDF";
const VERSION: u32 = 1;
const RUN_HEADER_BYTES: usize = 64;
const FILTER_HEADER_BYTES: usize = 32;
/// Number of hashes that one lookup reads: 4 KiB.
const BLOCK_ENTRIES: usize = 256;

/// A run whose bytes are in memory or mapped.
#[derive(Clone, Debug)]
pub struct Run {
    bytes: Bytes,
    entries: usize,
}

fn word<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut out = [0; N];
    out.copy_from_slice(&bytes[at..at + N]);
    out
}

fn header_checked(
    file: &FileRef,
    bytes: &[u8],
    magic: [u8; 4],
    header_bytes: usize,
) -> Result<(), StorageError> {
    if bytes.len() < header_bytes || bytes[..4] != magic {
        return Err(StorageError::damaged(&file.name, 0, "the file is of another kind"));
    }
    let version = u32::from_le_bytes(word(bytes, 4));
    if version != VERSION {
        return Err(StorageError::Version {
            path: (&file.name).into(),
            found: version,
            known: VERSION,
        });
    }
    Ok(())
}

/// Encodes a run file. `entries` must be sorted and have no hash twice.
pub fn encode_run(entries: &[Entry]) -> Vec<u8> {
    let (oldest, newest) = seconds_of(entries);
    let mut out = vec![0; RUN_HEADER_BYTES + size_of_val(entries)];
    let (header, columns) = out.split_at_mut(RUN_HEADER_BYTES);
    header[..4].copy_from_slice(&RUN_MAGIC);
    header[4..8].copy_from_slice(&VERSION.to_le_bytes());
    header[8..16].copy_from_slice(&(entries.len() as u64).to_le_bytes());
    header[16..20].copy_from_slice(&oldest.to_le_bytes());
    header[20..24].copy_from_slice(&newest.to_le_bytes());
    let (hashes, seconds) = columns.split_at_mut(size_of::<u128>() * entries.len());
    for ((entry, hash), second) in
        entries.iter().zip(hashes.as_chunks_mut().0).zip(seconds.as_chunks_mut().0)
    {
        (*hash, *second) = ({ entry.hash }.to_le_bytes(), { entry.second }.to_le_bytes());
    }
    out
}

/// Oldest and newest arrival of the entries.
pub fn seconds_of(entries: &[Entry]) -> (u32, u32) {
    entries
        .iter()
        .fold((u32::MAX, 0), |(oldest, newest), e| (oldest.min(e.second), newest.max(e.second)))
}

impl Run {
    /// Validates the bytes of a run file and opens them as a run.
    ///
    /// # Errors
    /// Fails if the bytes are not a run of this format version.
    pub fn open(file: &FileRef, bytes: Bytes) -> Result<Self, StorageError> {
        header_checked(file, &bytes, RUN_MAGIC, RUN_HEADER_BYTES)?;
        let entries = u64::from_le_bytes(word(&bytes, 8));
        let expected = entries
            .checked_mul(size_of::<Entry>() as u64)
            .and_then(|b| b.checked_add(RUN_HEADER_BYTES as u64));
        if expected != Some(bytes.len() as u64) {
            return Err(StorageError::damaged(
                &file.name,
                8,
                format!("{entries} entries do not make {} bytes", bytes.len()),
            ));
        }
        let run = Self { entries: entries as usize, bytes };
        if let Some(at) = (1..run.entries).find(|&i| run.hash(i - 1) >= run.hash(i)) {
            return Err(StorageError::damaged(
                &file.name,
                (RUN_HEADER_BYTES + at * 16) as u64,
                "hashes are not in order",
            ));
        }
        Ok(run)
    }

    pub fn len(&self) -> usize {
        self.entries
    }

    #[inline]
    fn hash(&self, index: usize) -> u128 {
        u128::from_le_bytes(word(&self.bytes, RUN_HEADER_BYTES + index * 16))
    }

    fn second(&self, index: usize) -> u32 {
        u32::from_le_bytes(word(&self.bytes, RUN_HEADER_BYTES + self.entries * 16 + index * 4))
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = Entry> + '_ {
        (0..self.entries).map(|i| Entry { hash: self.hash(i), second: self.second(i) })
    }
}

/// The half of a hash that goes into filters.
pub fn filter_key(hash: u128) -> u64 {
    (hash >> 64) as u64
}

/// The filter keys of sorted entries, without duplicates.
pub fn filter_keys(entries: impl ExactSizeIterator<Item = Entry>) -> Vec<u64> {
    let mut keys = Vec::with_capacity(entries.len());
    keys.extend(entries.map(|e| filter_key(e.hash)));
    keys.dedup();
    keys
}

/// Builds a filter. `None` if construction fails; the run is then searched without one.
pub fn build_filter(keys: &[u64]) -> Option<BinaryFuse8> {
    BinaryFuse8::try_from(keys).ok()
}

pub fn encode_filter(filter: &BinaryFuse8) -> Vec<u8> {
    let d = &filter.descriptor;
    let mut out = Vec::with_capacity(FILTER_HEADER_BYTES + filter.fingerprints.len());
    out.extend_from_slice(&FILTER_MAGIC);
    out.extend_from_slice(&VERSION.to_le_bytes());
    out.extend_from_slice(&d.seed.to_le_bytes());
    for n in [
        d.segment_length,
        d.segment_length_mask,
        d.segment_count_length,
        filter.fingerprints.len() as u32,
    ] {
        out.extend_from_slice(&n.to_le_bytes());
    }
    out.extend_from_slice(&filter.fingerprints);
    out
}

/// # Errors
/// Fails if the bytes are not a filter of this version, or if a lookup could read past the end of
/// its fingerprints.
pub fn decode_filter(file: &FileRef, bytes: &[u8]) -> Result<BinaryFuse8, StorageError> {
    header_checked(file, bytes, FILTER_MAGIC, FILTER_HEADER_BYTES)?;
    let [segment_length, segment_length_mask, segment_count_length, length] =
        [16, 20, 24, 28].map(|at| u32::from_le_bytes(word(bytes, at)));
    let fingerprints = &bytes[FILTER_HEADER_BYTES..];
    // A lookup reads at indexes below `segment_count_length` plus at most two segments. Changing
    // the low bits of an index keeps it within its segment.
    let reach = u64::from(segment_count_length) + 2 * u64::from(segment_length);
    let consistent = segment_length.is_power_of_two()
        && segment_length_mask == segment_length - 1
        && segment_count_length >= segment_length
        && segment_count_length.is_multiple_of(segment_length)
        && fingerprints.len() == length as usize
        && reach <= u64::from(length);
    if !consistent {
        return Err(StorageError::damaged(&file.name, 16, "the parts of the filter do not match"));
    }
    let descriptor = Descriptor {
        seed: u64::from_le_bytes(word(bytes, 8)),
        segment_length,
        segment_length_mask,
        segment_count_length,
    };
    Ok(BinaryFuse8 { descriptor, fingerprints: fingerprints.into() })
}

/// A run that is no longer in memory. Only the first hash and the CRCs of each block are kept in
/// memory, so a lookup reads a single block from disk.
#[derive(Clone)]
pub struct ColdRun {
    name: String,
    file: Arc<dyn ReadAt>,
    entries: usize,
    firsts: Vec<u128>,
    /// Of the hashes of each block, and of their seconds. Damage would let an event count twice.
    crc32s: Vec<[u32; 2]>,
    filter: Option<BinaryFuse8>,
}

impl fmt::Debug for ColdRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ColdRun({}: {} entries)", self.name, self.entries)
    }
}

/// Where a block has its hashes, and where their seconds, in a run with this many entries.
fn bytes_of(block: usize, entries: usize) -> [Range<usize>; 2] {
    let (start, end) = (block * BLOCK_ENTRIES, entries.min((block + 1) * BLOCK_ENTRIES));
    [(RUN_HEADER_BYTES, 16), (RUN_HEADER_BYTES + entries * 16, 4)]
        .map(|(column, width)| column + start * width..column + end * width)
}

impl ColdRun {
    /// Creates a cold run from `run`, which was read and checked. Lookups read `file`, which has
    /// the same bytes.
    pub fn new(
        stored: &FileRef,
        run: &Run,
        file: Arc<dyn ReadAt>,
        filter: Option<BinaryFuse8>,
    ) -> Self {
        let firsts = (0..run.entries).step_by(BLOCK_ENTRIES).map(|i| run.hash(i)).collect();
        let crc32s = (0..run.entries.div_ceil(BLOCK_ENTRIES))
            .map(|block| bytes_of(block, run.entries).map(|at| crc32fast::hash(&run.bytes[at])))
            .collect();
        Self { name: stored.name.clone(), file, entries: run.entries, firsts, crc32s, filter }
    }

    /// Looks up when `hash` arrived, if this run has it.
    ///
    /// # Errors
    /// I/O errors, and damage.
    #[inline]
    pub fn find(&self, hash: u128) -> Result<Option<u32>, StorageError> {
        if self.filter.as_ref().is_some_and(|f| !f.contains(&filter_key(hash))) {
            return Ok(None);
        }
        self.find_in_block(hash)
    }

    #[cold]
    fn find_in_block(&self, hash: u128) -> Result<Option<u32>, StorageError> {
        let Some(block) = self.firsts.partition_point(|first| *first <= hash).checked_sub(1) else {
            return Ok(None);
        };
        let [hashes, seconds] = bytes_of(block, self.entries);
        let [of_hashes, of_seconds] = self.crc32s[block];
        let mut buffer = [0; BLOCK_ENTRIES * 16];
        let hashes: &[[u8; 16]] = self.read(hashes, of_hashes, &mut buffer)?.as_chunks().0;
        let Ok(at) = hashes.binary_search_by_key(&hash, |bytes| u128::from_le_bytes(*bytes)) else {
            return Ok(None);
        };
        Ok(Some(u32::from_le_bytes(word(self.read(seconds, of_seconds, &mut buffer)?, at * 4))))
    }

    fn read<'a>(
        &self,
        range: Range<usize>,
        crc32: u32,
        buffer: &'a mut [u8],
    ) -> Result<&'a [u8], StorageError> {
        let (bytes, offset) = (&mut buffer[..range.len()], range.start as u64);
        self.file.read_exact_at(bytes, offset).map_err(|e| StorageError::reading(&self.name, e))?;
        if crc32fast::hash(bytes) != crc32 {
            return Err(StorageError::damaged(&self.name, offset, Damage::Changed.to_string()));
        }
        Ok(bytes)
    }

    pub fn filter_bytes(&self) -> usize {
        self.filter.as_ref().map_or(0, |f| f.fingerprints.len())
    }

    /// Returns the memory used by the filter and by the index of the blocks.
    pub fn memory_bytes(&self) -> usize {
        self.filter_bytes() + size_of_val(&self.firsts[..]) + size_of_val(&self.crc32s[..])
    }
}
