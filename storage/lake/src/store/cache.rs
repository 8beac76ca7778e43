//! The files of a bucket that are cached on this machine's disk. They need not survive a power cut,
//! because whoever reads them checks their digests.

mod segments;

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use tallymesh_storage::disk::{Disk, unless_missing};
use tokio::time::Instant;

use super::Lake;
use segments::Segments;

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
    /// Held while files are written or deleted, so that a deletion cannot overtake a write, and two
    /// writes cannot count on the same room.
    changing: Mutex<()>,
    /// Never held while waiting for the disk, because queries and `/health` wait for it.
    files: Mutex<Segments>,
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

    pub fn is_cached(&self, name: &str) -> bool {
        self.cache.as_ref().is_some_and(|cache| cache.touch(&cached_name(name)))
    }

    /// Records the use of a file that is open already, or the files that dashboards read all the
    /// time would be the first to leave the cache.
    pub fn note_use(&self, name: &str) {
        if let Some(cache) = &self.cache {
            cache.files.lock().note_use(&cached_name(name), Instant::now());
        }
    }

    /// Lets a file that will soon be read stay longer. It does not count as a use, or a slow scan
    /// would seem to use its files twice.
    pub fn expect_use(&self, name: &str) {
        if let Some(cache) = &self.cache {
            cache.touch(&cached_name(name));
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
            changing: Mutex::default(),
            files: Mutex::new(Segments::new(bytes_max)),
            undeleted: Mutex::default(),
            spared: Mutex::default(),
            free_bytes_min: AtomicU64::new(0),
            close: OnceLock::new(),
        };
        let mut names = cache.disk.list(&cache.dir)?;
        names.sort_by_cached_key(|name| cache.disk.modified(&cache.dir.join(name)));
        for name in names {
            if name.ends_with(PARTIAL) {
                cache.remove(&name);
            } else {
                let bytes = cache.disk.len(&cache.dir.join(&name))?;
                cache.fit(bytes);
                cache.files.lock().insert(&name, bytes);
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
        if !self.files.lock().note_use(&name, Instant::now()) {
            return Ok(None);
        }
        let path = self.dir.join(name);
        unless_missing(self.disk.map(&path)).map_err(|error| {
            let path = path.display();
            format!("the cached copy {path} cannot be read: {error}; try again, or delete it")
        })
    }

    /// See [`Segments::touch`].
    fn touch(&self, cached_name: &str) -> bool {
        self.files.lock().touch(cached_name)
    }

    /// Caches a file, and removes others if there is no room. A failure is only logged: a full disk
    /// must prevent neither uploads nor queries.
    pub fn keep(&self, name: &str, bytes: &[u8]) {
        let (name, _changing) = (cached_name(name), self.changing.lock());
        self.spared.lock().remove(&name);
        if self.touch(&name) || !self.make_room(bytes.len() as u64) {
            return;
        }
        self.fit(bytes.len() as u64);
        let partial = format!("{name}{PARTIAL}");
        let path = self.dir.join(&partial);
        let written = self.disk.create(&path).and_then(|mut out| out.append(bytes));
        if let Err(error) = written.and_then(|()| self.disk.rename(&path, &self.dir.join(&name))) {
            self.remove(&partial);
            let path = path.display();
            tracing::warn!(%path, %error, "a history file could not be cached on this machine");
            return;
        }
        self.files.lock().insert(&name, bytes.len() as u64);
    }

    fn shrink(&self, bytes: u64) {
        let _changing = self.changing.lock();
        self.make_room(bytes);
    }

    /// Makes room for `bytes` more within the cache's own limit.
    fn fit(&self, bytes: u64) {
        let dropped = self.files.lock().fit(bytes, |name| self.is_spared(name));
        dropped.iter().for_each(|old| self.remove(old));
    }

    /// Returns whether the disk now has room for `bytes` more.
    fn make_room(&self, bytes: u64) -> bool {
        let needed = self.free_bytes_min.load(Ordering::Relaxed).saturating_add(bytes);
        let lacking = needed.saturating_sub(self.free_bytes());
        if lacking == 0 {
            return true;
        }
        let dropped = self.files.lock().shrink_by(lacking, |name| self.is_spared(name));
        dropped.iter().for_each(|old| self.remove(old));
        // A file that is being read frees nothing yet.
        self.free_bytes() >= needed
    }

    /// Measures the disk, and starts afresh if somebody has deleted the folder. A disk that cannot
    /// be measured counts as unlimited.
    fn free_bytes(&self) -> u64 {
        let mut space = self.disk.space(&self.dir);
        if space.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            let lost = self.files.lock().shrink_by(u64::MAX, |_| false);
            lost.iter().for_each(|name| self.remove(name));
            space = self.disk.create_dir_all(&self.dir).and_then(|()| self.disk.space(&self.dir));
        }
        space.map_or(u64::MAX, |space| space.free_bytes)
    }

    fn spare(&self, name: &str) {
        let (name, mut files) = (cached_name(name), self.files.lock());
        if files.touch(&name) {
            self.spared.lock().insert(name);
        }
    }

    fn is_spared(&self, cached_name: &str) -> bool {
        self.spared.lock().contains(cached_name)
    }

    pub fn stop_sparing(&self, name: &str) {
        self.spared.lock().remove(&cached_name(name));
    }

    pub fn forget(&self, name: &str) {
        let (name, _changing) = (cached_name(name), self.changing.lock());
        let was_cached = self.files.lock().remove(&name);
        if was_cached {
            self.remove(&name);
        }
    }

    /// Tries again to delete the files that have left the cache.
    pub fn delete_leftovers(&self) -> Result<(), String> {
        let _changing = self.changing.lock();
        let names = std::mem::take(&mut *self.undeleted.lock());
        names.iter().filter(|name| !self.touch(name)).for_each(|name| self.remove(name));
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
    use std::sync::mpsc;
    use std::time::{Duration, UNIX_EPOCH};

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
    fn after_a_restart_the_oldest_file_leaves_first() {
        let dir = tempfile::tempdir().unwrap();
        for (name, second) in [("a", 3), ("b", 1), ("c", 2)] {
            let path = dir.path().join(name);
            std::fs::write(&path, name).unwrap();
            let written = UNIX_EPOCH + Duration::from_secs(second);
            std::fs::File::open(path).unwrap().set_modified(written).unwrap();
        }
        let cache = DiskCache::open(Arc::new(RealDisk), dir.path().to_owned(), 2).unwrap();
        assert_eq!(cache.names(), ["a", "c"]);
    }

    #[test]
    fn readers_do_not_wait_for_a_write_that_hangs() {
        let ((disk, cache), patience) = (full_cache(), Duration::from_secs(30));
        let ((closing, closed), (answering, answered)) = (mpsc::channel(), mpsc::channel());
        let _ = cache.close.set(Box::new(move |_| closing.send(()).unwrap()));
        disk.hang();
        let answer = std::thread::scope(|scope| {
            scope.spawn(|| cache.keep("d", &[0; 20]));
            let answer = closed.recv_timeout(patience).and_then(|()| {
                scope.spawn(|| answering.send((cache.stats().files, cache.read("b").is_ok())));
                answered.recv_timeout(patience)
            });
            disk.go_on();
            answer
        });
        assert_eq!(answer, Ok((2, true)));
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
