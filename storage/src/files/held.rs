//! Keeps the files of a snapshot from being deleted while they are copied elsewhere, even if newer
//! snapshots are committed meanwhile.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{FileRef, ShardFiles};
use crate::StorageError;

/// The durable manifest at one moment, and the files that it names. When this is dropped, the files
/// that no manifest needs any more are deleted.
pub struct HeldFiles {
    files: ShardFiles,
    manifest: Bytes,
    names: BTreeSet<String>,
}

impl ShardFiles {
    /// Pins the durable manifest and its files. `None` before the first snapshot.
    ///
    /// # Errors
    /// I/O errors.
    pub fn hold(&self) -> Result<Option<HeldFiles>, StorageError> {
        // Holding this lock prevents snapshots from being committed.
        let mut committed = self.shared.committed.lock();
        let Some(manifest) = self.read_manifest()? else { return Ok(None) };
        let names = committed.live.clone();
        for name in &names {
            *committed.held.entry(name.clone()).or_default() += 1;
        }
        Ok(Some(HeldFiles { files: self.clone(), manifest, names }))
    }

    /// Forgets all pins. When the directory is next opened, the files that its manifest does not
    /// name are deleted.
    pub fn unpin_all(&self) {
        self.shared.committed.lock().held.clear();
    }
}

impl HeldFiles {
    pub fn manifest(&self) -> &Bytes {
        &self.manifest
    }

    /// Whether the manifest names a file.
    pub fn has(&self, name: &str) -> bool {
        self.names.contains(name)
    }

    /// Reads a part of a file without checking it. A caller that reads the whole file verifies the
    /// checksum itself.
    ///
    /// # Errors
    /// I/O errors.
    pub fn read_at(&self, file: &FileRef, offset: u64, len: usize) -> Result<Bytes, StorageError> {
        let path = self.files.dir.join(&file.name);
        self.files.disk.read_at(&path, offset, len).map_err(|e| StorageError::io("read", path, e))
    }
}

impl Drop for HeldFiles {
    fn drop(&mut self) {
        let mut committed = self.files.shared.committed.lock();
        for name in &self.names {
            let Some(holders) = committed.held.get_mut(name) else { continue };
            *holders -= 1;
            if *holders > 0 {
                continue;
            }
            committed.held.remove(name);
            if !committed.is_named(name) && self.files.remove(name).is_err() {
                // It may have erased data. The next snapshot deletes it, or reports why not.
                committed.live.insert(name.clone());
            }
        }
    }
}
