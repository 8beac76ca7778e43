//! Where the bytes of a block come from. A mapped page is read from the disk again whenever the
//! system has dropped it, so it may no longer be what was checked when its file was opened. Damage
//! that is copied or merged into a new file would get a valid checksum there, and never be found.
//!
//! So a block remembers the saved blocks that it was made of, and whoever writes it to a new file
//! verifies them afterwards. Each has a CRC of its own, so that the cost follows what was read and
//! not the size of its file. None of this is part of the state.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use crate::StorageError;
use crate::files::FileRef;

/// The CRC that a block had when its file was written or checked.
pub(in crate::windows) struct Checksum {
    file: Arc<FileRef>,
    offset: u64,
    crc32: u32,
    /// Never reset: a later read may be right although an earlier one was not.
    has_failed: AtomicBool,
}

impl Checksum {
    pub fn of(file: &Arc<FileRef>, offset: u64, bytes: &[u8]) -> Arc<Self> {
        let (file, crc32) = (file.clone(), crc32fast::hash(bytes));
        Arc::new(Self { file, offset, crc32, has_failed: AtomicBool::new(false) })
    }

    fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    fn verify(&self, bytes: &[u8]) -> Result<(), StorageError> {
        if !self.has_failed() && crc32fast::hash(bytes) == self.crc32 {
            return Ok(());
        }
        self.has_failed.store(true, Ordering::Relaxed);
        let detail = "a block has changed since its file was written";
        Err(StorageError::damaged(&self.file.name, self.offset, detail))
    }
}

/// Saved blocks, each with the very bytes that were read: its name may be another file's by now.
#[derive(Clone, Default)]
pub(in crate::windows) struct Sources(Vec<(Bytes, Arc<Checksum>)>);

impl Sources {
    /// The source of a saved block, which is that block itself.
    pub fn saved(bytes: Bytes, checksum: Arc<Checksum>) -> Self {
        Self(vec![(bytes, checksum)])
    }

    /// The sources of several blocks, each once.
    pub fn union<'a>(all: impl Iterator<Item = &'a Self>) -> Self {
        let mut sources: Vec<_> = all.flat_map(|sources| &sources.0).cloned().collect();
        sources.sort_unstable_by_key(|(bytes, _)| bytes.as_ptr());
        sources.dedup_by_key(|(bytes, _)| bytes.as_ptr());
        Self(sources)
    }

    /// Whether [`Self::verify`] has found damage in one of them, for anybody. Reads nothing.
    pub fn has_failed(&self) -> bool {
        self.0.iter().any(|(_, checksum)| checksum.has_failed())
    }

    /// Reads them all.
    ///
    /// # Errors
    /// Damage, naming file and offset.
    pub fn verify(&self) -> Result<(), StorageError> {
        self.0.iter().try_for_each(|(bytes, checksum)| checksum.verify(bytes))
    }
}
