//! The files of a bucket that are cached on this machine's disk. They need not survive a power cut,
//! because whoever reads them checks their digests.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use tallymesh_storage::disk::{Disk, unless_missing};

use super::Lake;
use crate::sized_lru::SizedLru;

/// Suffix of files that are being written.
const PARTIAL: &str = ".part";

/// Number and size of the cached files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheStats {
    pub files: u64,
    pub bytes: u64,
}

/// See [`Lake::close_with`].
type Close = Box<dyn Fn(&str) + Send + Sync>;

pub(super) struct DiskCache {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    files: Mutex<SizedLru<()>>,
    /// Files that have left the cache, but could not be deleted. They may have erased data.
    undeleted: Mutex<BTreeSet<String>>,
    /// Cached files that the store has lost.
    spared: Mutex<BTreeSet<String>>,
    /// The space that the cache leaves free on its disk.
    free_bytes_min: AtomicU64,
    close: OnceLock<Close>,
}

impl Lake {
    /// Sets the space that the cache leaves free on its disk.
    pub fn leave_free(&self, bytes: u64) {
        if let Some(cache) = &self.cache {
            cache.free_bytes_min.store(bytes, Ordering::Relaxed);
        }
    }

    /// Deletes cached files until `bytes` can be written without using the space that is to be left
    /// free.
    pub fn shrink_cache(&self, bytes: u64) {
        if let Some(cache) = &self.cache {
            cache.shrink(bytes);
        }
    }

    /// Has `close` called with the name of each file that leaves the cache, whose disk space is
    /// only freed once nobody has it open. `close` must not use the cache. Only the first call has
    /// an effect.
    pub fn close_with(&self, close: impl Fn(&str) + Send + Sync + 'static) {
        if let Some(cache) = &self.cache {
            let _ = cache.close.set(Box::new(close));
        }
    }

    /// Whether a file is in the cache. Waits while another one is written to it.
    pub fn is_cached(&self, name: &str) -> bool {
        let has = |cache: &DiskCache| cache.files.lock().get(&cached_name(name)).is_some();
        self.cache.as_deref().is_some_and(has)
    }

    /// Records the use of a file that is open already, or the files that dashboards read all the
    /// time would be the first to leave the cache. Does nothing if it would have to wait.
    pub fn note_use(&self, name: &str) {
        if let Some(mut files) = self.cache.as_ref().and_then(|cache| cache.files.try_lock()) {
            files.get(&cached_name(name));
        }
    }

    /// Keeps the cached copy of a file that the store has lost, even if space is short, until the
    /// file is seen in the store again.
    pub fn spare(&self, name: &str) {
        if let Some(cache) = &self.cache {
            cache.spare(name);
        }
    }
}

fn cached_name(name: &str) -> String {
    name.replace('/', "+")
}

fn stored_name(cached_name: &str) -> String {
    cached_name.replace('+', "/")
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
            spared: Mutex::default(),
            free_bytes_min: AtomicU64::new(0),
            close: OnceLock::new(),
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
        self.files.lock().names().map(stored_name).collect()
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
        self.spared.lock().remove(&name);
        if files.get(&name).is_some() {
            return;
        }
        if !self.make_room(&mut files, bytes.len() as u64) {
            return;
        }
        // If the cache is at its own limit, these go last.
        for spared in &*self.spared.lock() {
            files.get(spared);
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

    fn shrink(&self, bytes: u64) {
        self.make_room(&mut self.files.lock(), bytes);
    }

    /// Returns whether the disk now has room for `bytes` more.
    fn make_room(&self, files: &mut SizedLru<()>, bytes: u64) -> bool {
        let needed = self.free_bytes_min.load(Ordering::Relaxed).saturating_add(bytes);
        let lacking = needed.saturating_sub(self.free_bytes(files));
        if lacking == 0 {
            return true;
        }
        let dropped = files.shrink_by(lacking, |name| self.spared.lock().contains(name));
        dropped.iter().for_each(|old| self.remove(old));
        // A file that is being read frees nothing yet.
        self.free_bytes(files) >= needed
    }

    /// Measures the disk, and starts afresh if somebody has deleted the folder. A disk that cannot
    /// be measured counts as unlimited.
    fn free_bytes(&self, files: &mut SizedLru<()>) -> u64 {
        let mut space = self.disk.space(&self.dir);
        if space.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            files.shrink_by(u64::MAX, |_| false).iter().for_each(|lost| self.remove(lost));
            space = self.disk.create_dir_all(&self.dir).and_then(|()| self.disk.space(&self.dir));
        }
        space.map_or(u64::MAX, |space| space.free_bytes)
    }

    fn spare(&self, name: &str) {
        let (name, mut files) = (cached_name(name), self.files.lock());
        if files.get(&name).is_some() {
            self.spared.lock().insert(name);
        }
    }

    pub fn stop_sparing(&self, name: &str) {
        self.spared.lock().remove(&cached_name(name));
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
        self.spared.lock().remove(cached_name);
        if let Some(close) = self.close.get() {
            close(&stored_name(cached_name));
        }
        let path = self.dir.join(cached_name);
        if unless_missing(self.disk.remove(&path)).is_err() {
            self.undeleted.lock().insert(cached_name.to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_storage::disk::{RealDisk, SimDisk};

    use super::*;

    /// Has files `a` to `c` of 20 bytes each, and leaves the other 40 bytes of its disk free.
    fn full_cache() -> (SimDisk, DiskCache) {
        let disk = SimDisk::new();
        disk.set_capacity(Some(100));
        let cache = DiskCache::open(Arc::new(disk.clone()), "/cache".into(), 1_000).unwrap();
        cache.free_bytes_min.store(40, Ordering::Relaxed);
        for name in ["a", "b", "c"] {
            cache.keep(name, &[0; 20]);
        }
        (disk, cache)
    }

    #[test]
    fn new_files_leave_the_free_space_alone() {
        let (_, cache) = full_cache();
        cache.keep("d", &[0; 20]);
        assert_eq!(cache.names(), ["d", "c", "b"]);
        cache.keep("large", &[0; 61]);
        assert_eq!(cache.read("large"), Ok(None));
    }

    #[test]
    fn a_file_is_closed_whatever_makes_it_leave() {
        let disk = SimDisk::new();
        disk.set_capacity(Some(100));
        let cache = DiskCache::open(Arc::new(disk), "/cache".into(), 60).unwrap();
        let closed = Arc::new(Mutex::new(Vec::new()));
        let noted = closed.clone();
        let _ = cache.close.set(Box::new(move |name| noted.lock().push(name.to_owned())));
        for name in ["t/a", "t/b", "t/c", "t/d"] {
            cache.keep(name, &[0; 20]);
        }
        assert_eq!(*closed.lock(), ["t/a"], "the cache's own limit");
        cache.shrink(60);
        assert_eq!(*closed.lock(), ["t/a", "t/b"], "the disk's");
    }

    #[test]
    fn the_cache_gives_way_to_other_files() {
        let (disk, cache) = full_cache();
        disk.put(&PathBuf::from("/other"), &[0; 10]);
        cache.shrink(0);
        assert_eq!(cache.names(), ["c", "b"]);
        cache.shrink(30);
        assert_eq!(cache.names(), ["c"]);
        assert_eq!(disk.files().len(), 2);
    }

    #[test]
    fn the_copy_of_a_lost_file_stays_until_it_is_uploaded_again() {
        let (disk, cache) = full_cache();
        cache.spare("a");
        cache.shrink(100);
        assert_eq!(cache.names(), ["a"]);
        cache.keep("a", &[0; 20]);
        cache.shrink(100);
        assert!(disk.files().is_empty());
    }

    #[test]
    fn a_deleted_folder_is_created_again() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("cache");
        let cache = DiskCache::open(Arc::new(RealDisk), dir.clone(), 100).unwrap();
        cache.keep("a", b"old");
        std::fs::remove_dir_all(dir).unwrap();
        cache.keep("b", b"new");
        assert_eq!(cache.read("b"), Ok(Some(Bytes::from_static(b"new"))));
        assert_eq!(cache.names(), ["b"]);
    }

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
