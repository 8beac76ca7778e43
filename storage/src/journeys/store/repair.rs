//! Finds damaged files of rows, and has the next snapshot open an intact copy or continue without
//! them. Replicas have different files, so none of this goes through the log.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::JourneyStore;
use super::blocks::{BlockFile, PLACEHOLDER};
use crate::StorageError;
use crate::files::{FileRef, ImmutableFiles, ShardFiles};

/// A file of rows, to be verified or repaired without the shard's lock.
#[derive(Clone)]
pub struct RowFile(pub(super) Arc<BlockFile>);

impl JourneyStore {
    /// The files of the last snapshot.
    pub fn files(&self) -> impl Iterator<Item = RowFile> {
        self.files.iter().cloned().map(RowFile)
    }
}

impl RowFile {
    pub fn file(&self) -> &FileRef {
        &self.0.entry.file
    }

    /// The earliest and the latest event time of what was found damaged, UTC milliseconds.
    pub fn damaged_times(&self) -> (i64, i64) {
        self.0.damaged_times()
    }

    /// The number of rows that were found damaged. `None` for a placeholder, which does not know.
    pub fn damaged_rows(&self) -> Option<u64> {
        let entry = &self.0.entry;
        let of_blocks = self.0.failed_blocks().map(|block| block.entry.rows).reduce(|a, b| a + b);
        (!entry.is_lost).then(|| of_blocks.unwrap_or(entry.rows))
    }

    /// Whether it stands for rows that are gone, and that nobody has given up.
    pub fn is_lost(&self) -> bool {
        self.0.entry.is_lost && !self.0.entry.is_given_up
    }

    /// The file that had those rows, if they can still be taken from a copy of it.
    pub fn origin(&self) -> Option<&FileRef> {
        self.0.entry.origin.as_ref().map(|origin| &origin.file)
    }

    /// Verifies the file, both as it was opened and as it is in `dir` now.
    ///
    /// # Errors
    /// An [`crate::Obstacle`].
    pub fn is_broken(&self, dir: &ShardFiles) -> Result<bool, StorageError> {
        let are_intact = self.0.entry.is_given_up || self.0.is_intact();
        Ok(!are_intact || self.0.is_damaged() || dir.is_damaged(self.file())?)
    }

    /// Its content, if only the file on the disk or only what was opened of it is broken.
    pub fn copy_here(&self, dir: &ShardFiles) -> Option<Bytes> {
        let opened = self.0.blocks.iter().flatten().take(1).map(|block| &block.file()[..]);
        let known = opened.chain([PLACEHOLDER]).find(|content| self.file().matches(content));
        // A mapping could change between its check and its use.
        let read = || dir.read(self.file()).ok().map(|content| Bytes::copy_from_slice(&content));
        known.map(Bytes::copy_from_slice).or_else(read)
    }

    /// Writes the file again. Queries read it from the next snapshot on.
    ///
    /// # Errors
    /// See [`ShardFiles::put_back`], also for the result.
    pub fn put_back(&self, dir: &ShardFiles, content: &[u8]) -> Result<bool, StorageError> {
        let is_back = dir.put_back(self.file(), content)?;
        self.0.marks.is_put_back.fetch_or(is_back, Ordering::Relaxed);
        Ok(is_back)
    }

    /// Has the next snapshot keep only the blocks that can be read.
    pub fn give_up(&self) {
        self.0.marks.is_given_up.store(true, Ordering::Relaxed);
    }
}
