//! Collects the events of a lost file from files that divide them differently. Every replica has the
//! same parts, but in files of its own, and merges the newest ones.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::format::{FileBuilder, RawFileRef, directory};
use crate::disk::aligned_copy;
use crate::files::FileRef;

/// A file of raw events in the directory of a replica, as far as it is still needed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NeededRaw {
    pub file: FileRef,
    /// Its events, without those that have moved to history.
    pub(in crate::raw) numbers: Range<u64>,
    /// Arrival of the file's first and last event, UTC milliseconds.
    pub arrived_from_ms: i64,
    pub arrived_ms: i64,
}

impl NeededRaw {
    /// Events below `first` are in history.
    pub(in crate::raw) fn of(entry: &RawFileRef, first: u64) -> Self {
        let numbers = entry.first.max(first)..entry.end;
        let (arrived_from_ms, arrived_ms) = (entry.arrived_from_ms, entry.arrived_ms);
        Self { file: entry.file.clone(), numbers, arrived_from_ms, arrived_ms }
    }

    /// Whether a file of another snapshot has any of its events. After a restore other events get
    /// the same numbers, but they arrive later.
    pub fn overlaps(&self, other: &RawFileRef) -> bool {
        self.numbers.start.max(other.first) < self.numbers.end.min(other.end)
            && self.arrived_from_ms <= other.arrived_ms
            && other.arrived_from_ms <= self.arrived_ms
    }

    /// The files of another snapshot that have its events, in order. Empty unless they have all.
    pub fn sources<'a>(&self, files: &'a [RawFileRef]) -> &'a [RawFileRef] {
        let Range { start, end } = self.numbers;
        let files = &files[files.partition_point(|file| file.end <= start)..];
        let files = &files[..files.partition_point(|file| file.first < end)];
        match files.first().zip(files.last()) {
            Some((first, last)) if first.first <= start && end <= last.end => files,
            _ => &[],
        }
    }

    /// Makes a file with its events from the contents of its [sources](Self::sources). `None` if
    /// they are damaged, or have other events under these numbers, as after a restore.
    pub fn reassemble(&self, sources: &[Bytes]) -> Option<Bytes> {
        let (mut builder, mut next, mut arrived_ms) =
            (FileBuilder::default(), self.numbers.start, None);
        for source in sources {
            for stretch in directory(source)? {
                for part in stretch.parts(stretch.of(source)?) {
                    let part = part?;
                    if next < self.numbers.end && (part.first..part.end()).contains(&next) {
                        (next, arrived_ms) = (part.end(), Some(part.arrived_ms));
                        builder.push(&Arc::new(part));
                    }
                }
            }
        }
        let head = builder.head();
        ((next, arrived_ms) == (self.numbers.end, Some(self.arrived_ms)))
            .then(|| aligned_copy(&Vec::from_iter(builder.pieces(&head)).concat()))
    }
}
