//! The files of a bucket that are cached on this machine's disk. They need not survive a power cut,
//! because whoever reads them checks their digests.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tallymesh_storage::disk::{Disk, unless_missing};

use crate::sized_lru::SizedLru;

/// Suffix of files that are being written.
const PARTIAL: &str = ".part";

/// Number and size of the cached files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheStats {
    pub files: u64,
    pub bytes: u64,
}

pub(super) struct DiskCache {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    files: Mutex<SizedLru<()>>,
    /// Files that have left the cache, but could not be deleted. They may have erased data.
    undeleted: Mutex<BTreeSet<String>>,
}

fn cached_name(name: &str) -> String {
    name.replace('/', "+")
}

impl DiskCache {
    /// Opens the cache with the files that it had before, as far as they still fit.
    pub fn open(disk: Arc<dyn Disk>, dir: PathBuf, bytes_max: u64) -> io::Result<Self> {
        disk.create_dir_all(&dir)?;
        let cache = Self {
            disk,
            dir,
            files: Mutex::new(SizedLru::new(bytes_max)),
            undeleted: Mutex::default(),
        };
        for name in cache.disk.list(&cache.dir)? {
            if name.ends_with(PARTIAL) {
                cache.remove(&name);
            } else {
                let bytes = cache.disk.len(&cache.dir.join(&name))?;
                cache
                    .files
                    .lock()
                    .insert(&name, (), bytes)
                    .iter()
                    .for_each(|old| cache.remove(old));
            }
        }
        Ok(cache)
    }

    pub fn stats(&self) -> CacheStats {
        let (files, bytes) = self.files.lock().usage();
        CacheStats { files, bytes }
    }

    /// The names of the cached files, as in the store.
    pub fn names(&self) -> Vec<String> {
        self.files.lock().names().map(|name| name.replace('+', "/")).collect()
    }

    /// `None` if the file is not cached. Fails if it is, but cannot be read now.
    pub fn read(&self, name: &str) -> Result<Option<Bytes>, String> {
        let name = cached_name(name);
        if self.files.lock().get(&name).is_none() {
            return Ok(None);
        }
        let path = self.dir.join(name);
        unless_missing(self.disk.read(&path)).map_err(|error| {
            let path = path.display();
            format!("the cached copy {path} cannot be read: {error}; try again, or delete it")
        })
    }

    /// Caches a file, and removes the least recently used ones if there is no room. A failure is
    /// only logged: a full disk must prevent neither uploads nor queries.
    pub fn keep(&self, name: &str, bytes: &[u8]) {
        let (name, mut files) = (cached_name(name), self.files.lock());
        if files.get(&name).is_some() {
            return;
        }
        files.insert(&name, (), bytes.len() as u64).iter().for_each(|old| self.remove(old));
        let partial = format!("{name}{PARTIAL}");
        let path = self.dir.join(&partial);
        let written = self.disk.create(&path).and_then(|mut out| out.append(bytes));
        if let Err(error) = written.and_then(|()| self.disk.rename(&path, &self.dir.join(&name))) {
            files.remove(&name);
            self.remove(&partial);
            let path = path.display();
            tracing::warn!(%path, %error, "a history file could not be cached on this machine");
        }
    }

    pub fn forget(&self, name: &str) {
        let (name, mut files) = (cached_name(name), self.files.lock());
        if files.remove(&name).is_some() {
            self.remove(&name);
        }
    }

    /// Tries again to delete the files that have left the cache.
    pub fn delete_leftovers(&self) -> Result<(), String> {
        let mut files = self.files.lock();
        let names = std::mem::take(&mut *self.undeleted.lock());
        names.iter().filter(|name| files.get(name).is_none()).for_each(|name| self.remove(name));
        let left = self.undeleted.lock().first().map(|name| self.dir.join(name));
        left.map_or(Ok(()), |path| Err(format!("{} cannot be deleted", path.display())))
    }

    /// Unlinks a file, which its current readers can go on reading.
    fn remove(&self, cached_name: &str) {
        let path = self.dir.join(cached_name);
        if unless_missing(self.disk.remove(&path)).is_err() {
            self.undeleted.lock().insert(cached_name.to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_storage::disk::SimDisk;

    use super::*;

    #[test]
    fn a_file_that_could_not_be_deleted_is_reported_until_it_is_gone() {
        let disk = SimDisk::new();
        let cache = DiskCache::open(Arc::new(disk.clone()), "/cache".into(), 100).unwrap();
        cache.keep("a/b", b"erased");
        disk.deny_removals(true);
        cache.forget("a/b");
        assert_eq!(cache.delete_leftovers(), Err("/cache/a+b cannot be deleted".to_owned()));
        disk.deny_removals(false);
        assert_eq!((cache.delete_leftovers(), disk.files().len()), (Ok(()), 0));
    }
}
