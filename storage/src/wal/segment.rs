//! Segment files: names, creation, and reading a single record.

pub(super) mod checkpoint;
pub(super) mod newest;

use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::LogEntry;
use super::format::{self, Kind, NO_GROUP, Place, RecordHead, SEGMENT_HEADER_BYTES};
use super::obstacles::Waiter;
use crate::StorageError;
use crate::disk::{Disk, DiskFile, temporary_name};

const SUFFIX: &str = ".wal";
const DIGITS: usize = 12;

pub(super) fn path(dir: &Path, segment: u64) -> PathBuf {
    dir.join(format!("{segment:0DIGITS$}{SUFFIX}"))
}

/// Segment numbers in a directory, ascending.
pub(super) fn numbers(names: &[String]) -> Vec<u64> {
    let number = |name: &String| {
        let digits = name.strip_suffix(SUFFIX)?;
        (digits.len() >= DIGITS && digits.bytes().all(|b| b.is_ascii_digit()))
            .then(|| digits.parse().ok())?
    };
    let mut numbers: Vec<u64> = names.iter().filter_map(number).collect();
    numbers.sort_unstable();
    numbers
}

pub(super) fn is_temporary(name: &str) -> bool {
    name.strip_suffix(".tmp").is_some_and(|name| name.ends_with(SUFFIX))
}

/// An open segment and its length.
pub(super) struct OpenSegment {
    pub file: Box<dyn DiskFile>,
    pub len: u32,
}

/// The first bytes of a segment that does not exist yet. They reach the disk together or not at all.
pub(super) struct Draft {
    segment: u64,
    bytes: Vec<u8>,
}

impl Draft {
    pub fn new(segment: u64, checkpoint: &[u8]) -> Self {
        let mut draft = Self { segment, bytes: format::segment_header(segment).to_vec() };
        draft.add(&checkpoint_head(SEGMENT_HEADER_BYTES as u32), &[], checkpoint);
        draft
    }

    pub fn add(&mut self, head: &RecordHead, meta: &[u8], body: &[u8]) -> Place {
        let place = Place { segment: self.segment, offset: self.bytes.len() as u32 };
        format::encode(&mut self.bytes, place, head, meta, body);
        place
    }
}

/// Creates a segment. The file gets its name only when all of the draft is written and synced. So a
/// segment without a checkpoint is damaged, and a segment with a successor was synced to its end.
pub(super) fn create(
    disk: &dyn Disk,
    dir: &Path,
    Draft { segment, bytes }: Draft,
    waiter: &mut Waiter,
) -> Result<OpenSegment, StorageError> {
    let path = path(dir, segment);
    let temporary = temporary_name(&path);
    let mut make = || {
        let mut file = waiter.retry(&temporary, || disk.create(&temporary))?;
        waiter.retry(&temporary, || file.append(&bytes))?;
        file.sync()?;
        waiter.retry(&path, || disk.rename(&temporary, &path))?;
        waiter.retry(dir, || disk.sync_dir(dir))?;
        waiter.retry(dir, || newest::mark(disk, dir, segment))?;
        Ok(file)
    };
    let file = make().map_err(|e| StorageError::io("make", &path, e))?;
    Ok(OpenSegment { file, len: bytes.len() as u32 })
}

/// The header of a checkpoint. Everything before a checkpoint is synced when it is written.
pub(super) fn checkpoint_head(offset: u32) -> RecordHead {
    RecordHead { kind: Kind::Checkpoint, group: NO_GROUP, index: 0, synced: offset, sequence: 0 }
}

/// Checks the entry that was read from a place. Its body is aligned like `bytes`.
pub(super) fn parse_entry(
    bytes: &Bytes,
    path: &Path,
    place: Place,
    index: u64,
) -> Result<LogEntry, StorageError> {
    let damaged = |detail: &str| StorageError::damaged(path, u64::from(place.offset), detail);
    let record = format::parse(bytes, place).map_err(|bad| damaged(bad.detail))?;
    if record.head.kind != Kind::Append || record.head.index != index {
        return Err(damaged("another record is in the place of this entry"));
    }
    let slice = |part: &[u8]| if part.is_empty() { Bytes::new() } else { bytes.slice_ref(part) };
    Ok(LogEntry { index, meta: slice(record.meta), body: slice(record.body) })
}
