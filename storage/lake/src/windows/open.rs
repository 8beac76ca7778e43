//! A cache of open window files, so that repeated queries do not have to check and decode them each
//! time.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_storage::windows::OpenHistory;

use crate::digest;
use crate::windows::read::ParquetHistory;

/// Limits of the cache: the number of files, and the memory used by their keys, in bytes.
const OPEN_FILES_MAX: usize = 256;
const OPEN_KEYS_BYTES_MAX: usize = 64 << 20;

/// Why a file could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    #[error("{0} is damaged: it has a different checksum than the log says")]
    Damaged(String),
    #[error("{name} has a format that this build does not support: {detail}")]
    Unreadable { name: String, detail: String },
}

#[derive(Default)]
struct Held {
    /// Files by name, with the time of their last use.
    files: HashMap<String, (Arc<ParquetHistory>, u64)>,
    keys_bytes: usize,
    uses: u64,
}

/// The cache; see the module documentation.
#[derive(Default)]
pub struct OpenFiles(Mutex<Held>);

impl OpenFiles {
    /// Returns an open file.
    pub fn get(&self, name: &str) -> Option<Arc<ParquetHistory>> {
        let mut held = self.0.lock();
        held.uses += 1;
        let now = held.uses;
        let (file, used) = held.files.get_mut(name)?;
        *used = now;
        Some(file.clone())
    }

    /// Opens a file with the given content. The file stays readable while it is in use, even after
    /// the cache has dropped it.
    ///
    /// # Errors
    /// Fails if the content does not match its description in the log, or has an unknown format.
    pub fn open(&self, file: &HistoryFile, bytes: Bytes) -> Result<Arc<ParquetHistory>, OpenError> {
        if let Some(open) = self.get(&file.name) {
            return Ok(open);
        }
        if bytes.len() as u64 != file.bytes || digest(&bytes) != file.sha256 {
            return Err(OpenError::Damaged(file.name.clone()));
        }
        let open = ParquetHistory::open(&file.name, bytes).map_err(|error| {
            OpenError::Unreadable { name: file.name.clone(), detail: error.to_string() }
        })?;
        let open = Arc::new(open);
        self.hold(&file.name, open.clone());
        Ok(open)
    }

    fn hold(&self, name: &str, open: Arc<ParquetHistory>) {
        let mut held = self.0.lock();
        let now = held.uses;
        held.keys_bytes += open.keys().memory_bytes();
        if let Some((before, _)) = held.files.insert(name.to_owned(), (open, now)) {
            held.keys_bytes -= before.keys().memory_bytes();
        }
        while held.files.len() > OPEN_FILES_MAX
            || (held.keys_bytes > OPEN_KEYS_BYTES_MAX && held.files.len() > 1)
        {
            let oldest =
                held.files.iter().min_by_key(|(_, (_, used))| *used).map(|(name, _)| name.clone());
            let Some((gone, _)) = oldest.and_then(|name| held.files.remove(&name)) else { break };
            held.keys_bytes -= gone.keys().memory_bytes();
        }
    }

    /// Removes a file from the cache.
    pub fn forget(&self, name: &str) {
        let mut held = self.0.lock();
        if let Some((gone, _)) = held.files.remove(name) {
            held.keys_bytes -= gone.keys().memory_bytes();
        }
    }
}
