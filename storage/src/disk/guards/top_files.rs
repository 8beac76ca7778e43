//! The small files at the top of a data directory, each of which is replaced as a whole.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{Guard, GuardedDir, Guards, Worth, not_open};
use crate::disk::{Disk, replace_file};

/// Size up to which a file is remembered in memory, in bytes. Larger ones get a guard, if one
/// can be had.
pub(super) const MEMORY_BYTES_MAX: usize = 256 << 10;
/// How often a file is written whose directory or temporary file is deleted meanwhile.
const WRITE_ATTEMPTS_MAX: usize = 3;

/// Reads and writes the files at the top of a data directory, and remembers the latest content of
/// each. What another program deletes can then still be read, and is written again. All methods
/// block.
pub struct TopFiles {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// `None` if nothing is remembered.
    guarded: Option<GuardedDir>,
    /// By name. Its lock is held for all I/O, so that an old content never comes back.
    known: Mutex<BTreeMap<String, Known>>,
}

enum Known {
    Copy(Bytes),
    Open { guard: Guard, len: usize, crc32: u32 },
}

impl Known {
    fn content(&self) -> io::Result<Bytes> {
        match self {
            Self::Copy(content) => Ok(content.clone()),
            Self::Open { guard, len, crc32 } => {
                let content = guard.read_at(0, *len).ok();
                content.filter(|content| crc32fast::hash(content) == *crc32).ok_or_else(not_open)
            }
        }
    }
}

impl TopFiles {
    /// Without `guards`, a file that is deleted stays so.
    pub fn new(disk: Arc<dyn Disk>, dir: &Path, guards: Option<&Arc<Guards>>) -> Arc<Self> {
        let guarded = guards.and_then(|guards| guards.of_dir(dir));
        Arc::new(Self { disk, dir: dir.to_owned(), guarded, known: Mutex::default() })
    }

    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Whether a file is there, or should be.
    pub fn exists(&self, name: &str) -> bool {
        let known = self.known.lock();
        known.contains_key(name) || self.disk.exists(&self.path(name))
    }

    /// Reads a file, and remembers it from now on.
    ///
    /// # Errors
    /// Those of [`Disk::read`].
    pub fn read(&self, name: &str) -> io::Result<Bytes> {
        let mut known = self.known.lock();
        match (self.disk.read(&self.path(name)), known.get(name)) {
            (Err(error), Some(file)) if error.kind() == io::ErrorKind::NotFound => file.content(),
            (Ok(content), None) => {
                known.extend(self.to_remember(name, &content));
                Ok(content)
            }
            (read, _) => read,
        }
    }

    /// Remembers those of the files that exist. For files that are not written any more.
    pub fn remember(&self, names: &[&str]) {
        if self.guarded.is_some() {
            names.iter().for_each(|name| drop(self.read(name)));
        }
    }

    fn to_remember(&self, name: &str, content: &[u8]) -> Option<(String, Known)> {
        let dir = self.guarded.as_ref()?;
        let is_large = content.len() > MEMORY_BYTES_MAX;
        let file = match is_large.then(|| dir.guard(&self.path(name), Worth::Content)).flatten() {
            Some(guard) => {
                Known::Open { guard, len: content.len(), crc32: crc32fast::hash(content) }
            }
            None => Known::Copy(Bytes::copy_from_slice(content)),
        };
        Some((name.to_owned(), file))
    }

    /// Like [`replace_file`]. A data directory that was deleted is made again.
    ///
    /// # Errors
    /// I/O errors, or it is no longer this node's directory.
    pub fn replace(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let mut known = self.known.lock();
        let write = || replace_file(&*self.disk, &self.path(name), content);
        let mut written = write();
        for _ in 1..WRITE_ATTEMPTS_MAX {
            if let (Err(error), Some(dir)) = (&written, &self.guarded)
                && error.kind() == io::ErrorKind::NotFound
            {
                dir.prepare(content.len() as u64, Worth::Vital)?;
                written = write();
            }
        }
        written.map(|()| known.extend(self.to_remember(name, content)))
    }

    /// Gives a file the name of another one, which it replaces.
    ///
    /// # Errors
    /// I/O errors.
    pub fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut known = self.known.lock();
        self.put_back_one(&known, from)?;
        self.disk.rename(&self.path(from), &self.path(to))?;
        known.remove(to);
        let file = known.remove(from);
        known.extend(file.map(|file| (to.to_owned(), file)));
        Ok(())
    }

    /// Deletes a file for good, if it exists.
    ///
    /// # Errors
    /// I/O errors.
    pub fn remove(&self, name: &str) -> io::Result<()> {
        let (mut known, path) = (self.known.lock(), self.path(name));
        known.remove(name);
        if self.disk.exists(&path) { self.disk.remove(&path) } else { Ok(()) }
    }

    /// Writes the missing files again. What stays missing is in [`Guards::warnings`].
    pub fn put_back_deleted(&self) {
        let Some(dir) = &self.guarded else { return };
        let names = Vec::from_iter(self.known.lock().keys().cloned());
        let failure = |name: &String| {
            let error = self.put_back_one(&self.known.lock(), name).err()?;
            Some((self.path(name), error))
        };
        dir.note_missing(&Vec::from_iter(names.iter().filter_map(failure)));
    }

    fn put_back_one(&self, known: &BTreeMap<String, Known>, name: &str) -> io::Result<()> {
        match (&self.guarded, known.get(name)) {
            // The guard of a large file stays that of the deleted one, which has the same content.
            (Some(dir), Some(file)) if !self.disk.exists(&self.path(name)) => {
                dir.put_back_small(name, &file.content()?)
            }
            _ => Ok(()),
        }
    }
}
