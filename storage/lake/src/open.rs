//! Caches of open files. Opening a file means checking its digest and decoding its footer, which
//! takes longer than most queries of it.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use parquet::errors::ParquetError;
use tallymesh_protocol::history::HistoryFile;

use crate::content::Content;
use crate::sized_lru::SizedLru;

/// Size of each cache, in bytes. Seven years of days are 1,344 small files with 16 shards.
const OPEN_BYTES_MAX: u64 = 256 << 20;
/// The least that a file counts for, in bytes, which limits their number.
const FILE_BYTES_MIN: u64 = 32 << 10;

/// Why a file could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    #[error("{0} is damaged: it has a different checksum than the log says")]
    Damaged(String),
    #[error("{name} has a format that this build does not support: {detail}")]
    Unreadable { name: String, detail: String },
}

/// A kind of file that is kept open.
pub trait OpenFile: Sized {
    /// The most that the content of a file counts for, in bytes. Large files are memory-mapped, so
    /// this only limits how many of them stay open.
    const CONTENT_BYTES_MAX: u64;

    /// Opens a file whose digest has been checked.
    ///
    /// # Errors
    /// The bytes are not a file of this kind and version.
    fn decode(name: &str, content: Content) -> Result<Self, ParquetError>;

    /// Memory that the open file takes besides its content, in bytes.
    fn decoded_bytes(&self) -> usize;
}

/// The open files of one kind, each with the content that it reads from.
pub struct OpenCache<F>(Mutex<SizedLru<(Arc<F>, Content)>>);

impl<F> Default for OpenCache<F> {
    fn default() -> Self {
        Self(Mutex::new(SizedLru::new(OPEN_BYTES_MAX)))
    }
}

impl<F: OpenFile> OpenCache<F> {
    /// Returns an open file, unless a read has found it damaged. It is closed then.
    pub fn get(&self, name: &str) -> Option<Arc<F>> {
        self.get_if(name, |content| !content.has_failed())
    }

    /// Like [`Self::get`], but reads the whole file first. A long job then turns to another copy
    /// at once, instead of failing halfway.
    pub fn get_verified(&self, file: &HistoryFile) -> Option<Arc<F>> {
        self.get_if(&file.name, Content::is_whole)
    }

    fn get_if(&self, name: &str, is_intact: fn(&Content) -> bool) -> Option<Arc<F>> {
        let (open, content) = self.0.lock().get(name).cloned()?;
        if is_intact(&content) {
            return Some(open);
        }
        self.forget(name);
        None
    }

    /// Opens a file with the given content. The file stays readable while it is in use, even after
    /// the cache has dropped it.
    ///
    /// # Errors
    /// Fails if the content does not match its description in the log, or has an unknown format.
    pub fn open(&self, file: &HistoryFile, bytes: Bytes) -> Result<Arc<F>, OpenError> {
        if let Some(open) = self.get(&file.name) {
            return Ok(open);
        }
        let content =
            Content::of(file, bytes).ok_or_else(|| OpenError::Damaged(file.name.clone()))?;
        let open = Arc::new(F::decode(&file.name, content.clone()).map_err(|error| {
            OpenError::Unreadable { name: file.name.clone(), detail: error.to_string() }
        })?);
        let size = file.bytes.min(F::CONTENT_BYTES_MAX)
            + (open.decoded_bytes() + content.memory_bytes()) as u64;
        self.0.lock().insert(&file.name, (open.clone(), content), size.max(FILE_BYTES_MIN));
        Ok(open)
    }

    /// Closes a file that was replaced or deleted.
    pub fn forget(&self, name: &str) {
        self.0.lock().remove(name);
    }
}
