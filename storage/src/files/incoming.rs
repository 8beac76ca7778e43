//! Receives the files of another replica's snapshot, before the manifest that names them is
//! installed.
//!
//! Once `expect` has announced a manifest, its files are kept until it is committed or abandoned,
//! even if this replica commits snapshots of its own meanwhile.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::{FileRef, ImmutableFiles, ShardFiles, TEMPORARY};
use crate::StorageError;
use crate::disk::DiskFile;

impl ShardFiles {
    /// Announces that a snapshot with these files will be installed, replacing any earlier
    /// announcement. Returns the files that are still missing here.
    ///
    /// # Errors
    /// I/O errors, or damage in a file that is already here.
    pub fn expect(
        &self,
        files: impl IntoIterator<Item = FileRef>,
    ) -> Result<Vec<FileRef>, StorageError> {
        // File names are unique over all replicas and never reused, so the same name means the same
        // content.
        self.expect_but(files, |file| {
            self.disk.len(&self.dir.join(&file.name)).is_ok_and(|bytes| bytes == file.bytes)
        })
    }

    /// Like [`Self::expect`], for a disk that may have damaged files: every file is read, and a
    /// damaged one counts as missing.
    ///
    /// # Errors
    /// I/O errors.
    pub fn expect_whole(
        &self,
        files: impl IntoIterator<Item = FileRef>,
    ) -> Result<Vec<FileRef>, StorageError> {
        self.expect_but(files, |file| self.read(file).is_ok())
    }

    /// Adds files to the announcement, and returns those that are missing or damaged here. This is
    /// for the files that say which others a snapshot has: until these are known, all that an
    /// earlier attempt has received must stay.
    pub fn expect_also(&self, mut files: Vec<FileRef>) -> Vec<FileRef> {
        self.shared.committed.lock().expected.extend(files.iter().map(|file| file.name.clone()));
        files.retain(|file| self.read(file).is_err());
        files
    }

    fn expect_but(
        &self,
        files: impl IntoIterator<Item = FileRef>,
        is_here: impl Fn(&FileRef) -> bool,
    ) -> Result<Vec<FileRef>, StorageError> {
        let files: Vec<FileRef> = files.into_iter().collect();
        let names: BTreeSet<String> = files.iter().map(|file| file.name.clone()).collect();
        self.announce(names)?;
        Ok(files.into_iter().filter(|file| !is_here(file)).collect())
    }

    /// Replaces the announcement, and deletes the files that only the previous one needed.
    fn announce(&self, names: BTreeSet<String>) -> Result<(), StorageError> {
        let no_longer = {
            let mut committed = self.shared.committed.lock();
            let before = std::mem::replace(&mut committed.expected, names);
            before.into_iter().filter(|name| !committed.is_needed(name)).collect::<Vec<_>>()
        };
        let removed = no_longer.iter().try_for_each(|name| self.remove(name));
        // Otherwise nothing would try to delete them again.
        removed.inspect_err(|_| self.shared.committed.lock().expected.extend(no_longer))
    }

    /// Whether files are kept for a snapshot that has not been installed. May wait for the disk.
    pub fn is_expecting(&self) -> bool {
        !self.shared.committed.lock().expected.is_empty()
    }

    /// Gives up the announced snapshot, and deletes the files that were kept only for it, except
    /// those in `spared`. Nobody may be fetching or installing it.
    ///
    /// # Errors
    /// I/O errors. Call it again to delete the rest.
    pub fn abandon(&self, spared: BTreeSet<String>) -> Result<(), StorageError> {
        self.remove_arriving()?;
        self.announce(spared)
    }

    /// Takes over the files that have arrived through a separately opened handle on this directory,
    /// so that [`Self::abandon`] deletes those that are not needed. Nobody may be fetching.
    ///
    /// # Errors
    /// I/O errors while deleting partial files. The others are taken over all the same.
    pub fn take_over_fetched(&self, other: &Self) -> Result<(), StorageError> {
        let mut fetched = std::mem::take(&mut other.shared.committed.lock().expected);
        let mut committed = self.shared.committed.lock();
        fetched.retain(|name| !committed.is_needed(name) && self.disk.exists(&self.dir.join(name)));
        committed.expected.extend(fetched);
        drop(committed);
        self.remove_arriving()
    }

    /// Deletes what is left of interrupted transfers.
    ///
    /// # Errors
    /// I/O errors.
    pub fn remove_arriving(&self) -> Result<(), StorageError> {
        let names =
            self.disk.list(&self.dir).map_err(|e| StorageError::io("list", &*self.dir, e))?;
        names.iter().filter(|name| super::is_arriving(name)).try_for_each(|name| self.remove(name))
    }

    /// Starts to receive a file that [`Self::expect`] returned.
    ///
    /// # Errors
    /// I/O errors.
    pub fn arrive(&self, file: FileRef) -> Result<ArrivingFile, StorageError> {
        let path = self.dir.join(format!("{TEMPORARY}{}", file.name));
        if self.disk.exists(&path) {
            self.disk.remove(&path).map_err(|e| StorageError::io("remove", &path, e))?;
        }
        let open = self.disk.create(&path).map_err(|e| StorageError::io("create", &path, e))?;
        Ok(ArrivingFile {
            files: self.clone(),
            file,
            path,
            open,
            bytes: 0,
            crc32: crc32fast::Hasher::new(),
        })
    }
}

/// A file that is being received.
pub struct ArrivingFile {
    files: ShardFiles,
    file: FileRef,
    path: PathBuf,
    open: Box<dyn DiskFile>,
    bytes: u64,
    crc32: crc32fast::Hasher,
}

impl ArrivingFile {
    pub fn file(&self) -> &FileRef {
        &self.file
    }

    /// Number of bytes received so far.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Appends received bytes to the file.
    ///
    /// # Errors
    /// I/O errors.
    pub fn append(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.open.append(bytes)?;
        self.bytes += bytes.len() as u64;
        self.crc32.update(bytes);
        Ok(())
    }

    /// Checks the file and gives it its final name. It is durable when this returns.
    ///
    /// # Errors
    /// I/O errors, or content that differs from what the snapshot says.
    pub fn finish(mut self) -> Result<(), StorageError> {
        let crc32 = self.crc32.finalize();
        if self.bytes != self.file.bytes || crc32 != self.file.crc32 {
            // Best effort: a leftover file is deleted at the next startup.
            let _ = self.files.disk.remove(&self.path);
            let FileRef { bytes, crc32: wanted, .. } = self.file;
            let detail = format!(
                "arrived with {} bytes and checksum {crc32:08x}, the snapshot says {bytes} and \
                 {wanted:08x}",
                self.bytes
            );
            return Err(StorageError::damaged(self.path, 0, detail));
        }
        self.open.sync().map_err(|e| StorageError::io("sync", &self.path, e))?;
        drop(self.open);
        let path = self.files.dir.join(&self.file.name);
        self.files
            .disk
            .rename(&self.path, &path)
            .map_err(|e| StorageError::io("rename", &path, e))?;
        self.files.sync_dir()
    }
}
