//! The content of a history file, of which every read is verified. The digest of a file is checked
//! once, when it is opened, but a mapped file can be damaged at any time after that.

use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Buf, Bytes};
use parquet::errors::ParquetError;
use parquet::file::reader::{ChunkReader, Length};
use tallymesh_protocol::history::HistoryFile;
use tallymesh_storage::disk::PARTS_MAPPED_BYTES_ABOVE;
use tallymesh_storage::files::ChunkSums;

use crate::{digest, is_whole};

/// Clones share their content.
#[derive(Clone)]
pub struct Content {
    bytes: Bytes,
    /// `None` if the bytes are not mapped.
    checks: Option<Arc<Checks>>,
}

struct Checks {
    sums: ChunkSums,
    has_failed: AtomicBool,
}

impl Content {
    /// `None` if `bytes` are not the content that the log has recorded for the file.
    pub(crate) fn of(file: &HistoryFile, bytes: Bytes) -> Option<Self> {
        if file.bytes <= PARTS_MAPPED_BYTES_ABOVE {
            return is_whole(file, &bytes).then(|| Self::in_memory(bytes));
        }
        // The CRCs come first, so that no damage gets into them unnoticed. They load the pages.
        let sums = ChunkSums::of(&bytes).ok().filter(|_| digest(&bytes) == file.sha256)?;
        let checks = Checks { sums, has_failed: false.into() };
        Some(Self { bytes, checks: Some(Arc::new(checks)) })
    }

    /// Content that cannot change, and so is not verified.
    pub(crate) fn in_memory(bytes: Bytes) -> Self {
        Self { bytes, checks: None }
    }

    /// Whether a read has found damage.
    pub(crate) fn has_failed(&self) -> bool {
        self.checks.as_ref().is_some_and(|checks| checks.has_failed.load(Ordering::Relaxed))
    }

    /// Reads every byte.
    pub(crate) fn is_whole(&self) -> bool {
        self.verified(0..self.bytes.len()).is_ok()
    }

    /// Memory that the content takes besides its bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.checks.as_ref().map_or(0, |checks| checks.sums.memory_bytes())
    }

    /// Returns the bytes of a range, and those after it that were verified with it.
    fn verified(&self, range: Range<usize>) -> io::Result<Bytes> {
        let beyond = || io::Error::new(io::ErrorKind::UnexpectedEof, "a read ends beyond the file");
        let Some(checks) = &self.checks else {
            self.bytes.get(range.clone()).ok_or_else(beyond)?;
            return Ok(self.bytes.slice(range.start..));
        };
        let chunks = checks.sums.chunks_of(&range).ok_or_else(beyond)?;
        checks.sums.verify(chunks.start, &self.bytes[chunks.clone()]).map_err(|damage| {
            checks.has_failed.store(true, Ordering::Relaxed);
            io::Error::other(format!("damaged in bytes {chunks:?}: {damage}"))
        })?;
        Ok(self.bytes.slice(range.start..chunks.end))
    }
}

impl Length for Content {
    fn len(&self) -> u64 {
        self.bytes.len() as u64
    }
}

impl ChunkReader for Content {
    type T = Reader;

    fn get_read(&self, start: u64) -> Result<Reader, ParquetError> {
        Ok(Reader { content: self.clone(), next: usize::try_from(start)?, ahead: Bytes::new() })
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes, ParquetError> {
        let start = usize::try_from(start)?;
        Ok(self.verified(start..start.saturating_add(length))?.slice(..length))
    }
}

/// Reads the header of a page, whose length is not known in advance.
pub struct Reader {
    content: Content,
    /// The offset after `ahead`.
    next: usize,
    /// Bytes that are verified, and not read yet.
    ahead: Bytes,
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.ahead.is_empty() && self.next < self.content.bytes.len() {
            self.ahead = self.content.verified(self.next..self.next + 1)?;
            self.next += self.ahead.len();
        }
        let length = buffer.len().min(self.ahead.len());
        self.ahead.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}
