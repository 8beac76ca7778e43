//! The file format of raw events: a sequence of parts, each holding one batch. Consecutive parts
//! are grouped into a *stretch* that has a single directory entry, so that many small requests do
//! not make the directory large.
//!
//! The layout is little-endian, and offsets are multiples of 16:
//!
//! - Header: magic `TMRE`, version `u32`, number of stretches `u32`, CRC-32 of the directory.
//! - Directory: 64 bytes for each stretch (number of the first event, event count `u32`, CRC-32,
//!   first and last arrival, first and last event time, offset, length).
//! - The stretches, each a sequence of parts. A part consists of the length of the batch `u32`, the
//!   number of skipped events `u32`, the number of the first event `u64`, the event count `u32`,
//!   zeroes and the arrival time `i64`; then the positions of the skipped events; then the batch.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::event::batch::BATCH_ALIGN;

use crate::disk::load_pages;
use crate::files::{FileRef, verify};
use crate::raw::part::RawPart;

const MAGIC: [u8; 4] = *b"TMRE";
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 16;
const ENTRY_BYTES: usize = 64;
const PART_HEAD_BYTES: usize = 32;
/// No more parts are added to a stretch that has reached this size.
const STRETCH_BYTES_MIN: u64 = 64 << 10;

/// The directory entry of a stretch: consecutive parts that are read together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stretch {
    /// Sequence number of the first event.
    pub first: u64,
    pub events: u32,
    crc32: u32,
    pub arrived_from_ms: i64,
    pub arrived_ms: i64,
    pub from_ms: i64,
    pub to_ms: i64,
    /// Offset in the file.
    offset: u64,
    pub bytes: u64,
}

/// Builds a file without copying any event.
#[derive(Default)]
pub struct FileBuilder {
    /// Directory entries, with offsets relative to the first stretch.
    pub stretches: Vec<Stretch>,
    body: Vec<Piece>,
    /// The headers of the parts, one after the other.
    heads: Vec<u8>,
    bytes: u64,
}

enum Piece {
    /// A part, with the range of its header in `heads`.
    Part(Range<usize>, Arc<RawPart>),
    /// Parts copied from another file.
    Stretch(Bytes),
}

/// Padding after a batch.
const ZEROES: [u8; BATCH_ALIGN] = [0; BATCH_ALIGN];

fn padding(bytes: usize) -> usize {
    bytes.next_multiple_of(BATCH_ALIGN) - bytes
}

impl FileBuilder {
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn push(&mut self, part: &Arc<RawPart>) {
        let stretch = Stretch {
            first: part.first,
            events: part.events,
            crc32: 0,
            arrived_from_ms: part.arrived_ms,
            arrived_ms: part.arrived_ms,
            from_ms: part.from_ms,
            to_ms: part.to_ms,
            offset: 0,
            bytes: 0,
        };
        let begin = self.heads.len();
        for word in [part.batch.len() as u32, part.skipped.len() as u32] {
            self.heads.extend_from_slice(&word.to_le_bytes());
        }
        self.heads.extend_from_slice(&part.first.to_le_bytes());
        self.heads.extend_from_slice(&u64::from(part.events).to_le_bytes());
        self.heads.extend_from_slice(&part.arrived_ms.to_le_bytes());
        part.skipped.iter().for_each(|place| self.heads.extend_from_slice(&place.to_le_bytes()));
        self.heads.resize(self.heads.len() + padding(self.heads.len() - begin), 0);
        self.add(stretch, Piece::Part(begin..self.heads.len(), part.clone()));
    }

    /// Adds a stretch from another file; `bytes` is its content.
    pub fn push_stretch(&mut self, stretch: &Stretch, bytes: &Bytes) {
        self.add(*stretch, Piece::Stretch(bytes.clone()));
    }

    fn add(&mut self, next: Stretch, piece: Piece) {
        let (offset, bytes) =
            (self.bytes, self.slices(&piece).iter().map(|slice| slice.len() as u64).sum());
        self.bytes += bytes;
        self.body.push(piece);
        match self.stretches.last_mut().filter(|last| last.bytes < STRETCH_BYTES_MIN) {
            Some(last) => {
                last.events += next.events;
                last.arrived_ms = last.arrived_ms.max(next.arrived_ms);
                last.arrived_from_ms = last.arrived_from_ms.min(next.arrived_from_ms);
                (last.from_ms, last.to_ms) =
                    (last.from_ms.min(next.from_ms), last.to_ms.max(next.to_ms));
                last.bytes += bytes;
            }
            None => self.stretches.push(Stretch { offset, bytes, ..next }),
        }
    }

    fn slices<'a>(&'a self, piece: &'a Piece) -> [&'a [u8]; 3] {
        match piece {
            Piece::Part(head, part) => {
                [&self.heads[head.clone()], &part.batch, &ZEROES[..padding(part.batch.len())]]
            }
            Piece::Stretch(bytes) => [bytes, &[], &[]],
        }
    }

    fn body(&self) -> impl Iterator<Item = &[u8]> {
        self.body.iter().flat_map(|piece| self.slices(piece))
    }

    /// The beginning of the file: header and directory.
    pub fn head(&self) -> Vec<u8> {
        let body_at = HEADER_BYTES + ENTRY_BYTES * self.stretches.len();
        let mut directory = Vec::with_capacity(body_at - HEADER_BYTES);
        let mut body = self.body();
        for stretch in &self.stretches {
            let Stretch {
                first,
                events,
                arrived_from_ms,
                arrived_ms,
                from_ms,
                to_ms,
                offset,
                bytes,
                ..
            } = *stretch;
            let (mut crc32, mut left) = (crc32fast::Hasher::new(), bytes);
            while left > 0
                && let Some(slice) = body.next()
            {
                crc32.update(slice);
                left -= slice.len() as u64;
            }
            directory.extend_from_slice(&first.to_le_bytes());
            directory.extend_from_slice(&events.to_le_bytes());
            directory.extend_from_slice(&crc32.finalize().to_le_bytes());
            [arrived_from_ms, arrived_ms, from_ms, to_ms]
                .iter()
                .for_each(|time| directory.extend_from_slice(&time.to_le_bytes()));
            [body_at as u64 + offset, bytes]
                .iter()
                .for_each(|place| directory.extend_from_slice(&place.to_le_bytes()));
        }
        let mut head = Vec::with_capacity(body_at);
        head.extend_from_slice(&MAGIC);
        head.extend_from_slice(&VERSION.to_le_bytes());
        head.extend_from_slice(&(self.stretches.len() as u32).to_le_bytes());
        head.extend_from_slice(&crc32fast::hash(&directory).to_le_bytes());
        head.extend_from_slice(&directory);
        head
    }

    /// Returns the byte slices that make up the file, in order. `head` comes from [`Self::head`].
    pub fn pieces<'a>(&'a self, head: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        std::iter::once(head).chain(self.body())
    }
}

/// Eight bytes at an offset that is known to be in range.
fn word(bytes: &[u8], at: usize) -> [u8; 8] {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[at..at + 8]);
    word
}

/// Reads the directory of a file. `None` if it is damaged or another kind of file.
pub fn directory(file: &[u8]) -> Option<Vec<Stretch>> {
    let (header, rest) = file.split_first_chunk::<HEADER_BYTES>()?;
    load_pages(header).ok()?;
    let number = |at: usize| {
        u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
    };
    let entries = rest.get(..ENTRY_BYTES.checked_mul(number(8) as usize)?)?;
    if header[..4] != MAGIC || number(4) != VERSION || verify(entries, number(12)).is_err() {
        return None;
    }
    let stretch = |entry: &[u8; ENTRY_BYTES]| {
        let of = |at: usize| u64::from_le_bytes(word(entry, at));
        let [arrived_from_ms, arrived_ms, from_ms, to_ms] =
            [16, 24, 32, 40].map(|at| of(at) as i64);
        let (events, crc32) = (of(8) as u32, (of(8) >> 32) as u32);
        Stretch {
            first: of(0),
            events,
            crc32,
            arrived_from_ms,
            arrived_ms,
            from_ms,
            to_ms,
            offset: of(48),
            bytes: of(56),
        }
    };
    Some(entries.as_chunks().0.iter().map(stretch).collect())
}

impl Stretch {
    /// Returns the bytes of these parts within `file`, or `None` if they are damaged.
    pub fn of(&self, file: &Bytes) -> Option<Bytes> {
        self.of_mapped(file, |_, _| true)
    }

    /// Like [`Self::of`]. `load` gets their offset and the bytes first, and returns whether they
    /// can be read.
    pub fn of_mapped(&self, file: &Bytes, load: impl FnOnce(u64, &[u8]) -> bool) -> Option<Bytes> {
        let end = self.offset.checked_add(self.bytes).filter(|end| *end <= file.len() as u64)?;
        let bytes = file.slice(self.offset as usize..end as usize);
        (load(self.offset, &bytes) && crc32fast::hash(&bytes) == self.crc32).then_some(bytes)
    }

    /// Returns the parts of the stretch. Each part reports the event time range of the whole
    /// stretch.
    pub fn parts(&self, bytes: Bytes) -> impl Iterator<Item = Option<RawPart>> + use<> {
        let (from_ms, to_ms, mut at) = (self.from_ms, self.to_ms, 0);
        std::iter::from_fn(move || {
            if at >= bytes.len() {
                return None;
            }
            let part = take_part(&bytes, &mut at, from_ms, to_ms);
            if part.is_none() {
                // Stop here, because the start of the next part is unknown.
                at = bytes.len();
            }
            Some(part)
        })
    }
}

fn take_part(bytes: &Bytes, at: &mut usize, from_ms: i64, to_ms: i64) -> Option<RawPart> {
    let head = bytes.get(*at..at.checked_add(PART_HEAD_BYTES)?)?;
    let of = |at: usize| u64::from_le_bytes(word(head, at));
    let (batch_bytes, skipped) = (of(0) as u32 as usize, (of(0) >> 32) as usize);
    let places_at = *at + PART_HEAD_BYTES;
    let places = bytes.get(places_at..places_at.checked_add(skipped.checked_mul(4)?)?)?;
    let skipped = places.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect();
    let batch_at = (places_at + places.len()).next_multiple_of(BATCH_ALIGN);
    let batch_end = batch_at.checked_add(batch_bytes).filter(|end| *end <= bytes.len())?;
    *at = batch_end.next_multiple_of(BATCH_ALIGN);
    let (first, events, arrived_ms) = (of(8), of(16) as u32, of(24) as i64);
    Some(RawPart {
        first,
        events,
        arrived_ms,
        from_ms,
        to_ms,
        skipped,
        batch: bytes.slice(batch_at..batch_end),
    })
}

/// A reference to a file of raw events, with the metadata that is available without reading the
/// file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RawFileRef {
    pub file: FileRef,
    /// The range of its event numbers, from `first` (inclusive) to `end` (exclusive).
    pub first: u64,
    pub end: u64,
    /// Arrival of its first and last event, UTC milliseconds.
    pub arrived_from_ms: i64,
    pub arrived_ms: i64,
    /// Earliest and latest event time, UTC milliseconds.
    pub from_ms: i64,
    pub to_ms: i64,
}
