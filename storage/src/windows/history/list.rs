//! A list of history files with its totals. A shard may have a hundred thousand files, and is asked
//! for its status many times a second, under its lock.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock, Weak};

use super::KeptFile;
use crate::files::FileRef;
use crate::windows::HistoryStats;

/// Clones share the list until one of them changes. Any mutable access discards the totals.
#[derive(Clone, Default)]
pub struct FileList {
    files: Arc<Vec<Arc<KeptFile>>>,
    stats: OnceLock<(HistoryStats, HistoryStats)>,
}

impl FileList {
    /// Statistics of the local files, and of those in the object store.
    pub fn stats(&self) -> (HistoryStats, HistoryStats) {
        *self.stats.get_or_init(|| stats_of(&self.files))
    }
}

impl From<Vec<Arc<KeptFile>>> for FileList {
    fn from(files: Vec<Arc<KeptFile>>) -> Self {
        Self { files: Arc::new(files), stats: OnceLock::new() }
    }
}

impl Deref for FileList {
    type Target = Vec<Arc<KeptFile>>;

    fn deref(&self) -> &Self::Target {
        &self.files
    }
}

impl DerefMut for FileList {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.stats.take();
        Arc::make_mut(&mut self.files)
    }
}

impl<'a> IntoIterator for &'a FileList {
    type Item = &'a Arc<KeptFile>;
    type IntoIter = std::slice::Iter<'a, Arc<KeptFile>>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<'a> IntoIterator for &'a mut FileList {
    type Item = &'a mut Arc<KeptFile>;
    type IntoIter = std::slice::IterMut<'a, Arc<KeptFile>>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}

/// A file of a snapshot that lists some consecutive history files.
pub struct SavedList {
    pub file: FileRef,
    /// An entry is only changed by `Arc::make_mut`, which gives it a new address while these
    /// pointers exist. They are weak so that they do not keep deleted files readable.
    entries: Vec<Weak<KeptFile>>,
}

impl SavedList {
    pub fn new(file: FileRef, entries: &[Arc<KeptFile>]) -> Self {
        Self { file, entries: entries.iter().map(Arc::downgrade).collect() }
    }

    /// The address of the first entry.
    pub fn first(&self) -> Option<*const KeptFile> {
        self.entries.first().map(Weak::as_ptr)
    }

    /// Whether it lists exactly these entries, and none of them has changed since.
    pub fn is_of(&self, entries: &[Arc<KeptFile>]) -> bool {
        self.entries.iter().map(Weak::as_ptr).eq(entries.iter().map(Arc::as_ptr))
    }
}

fn stats_of(files: &[Arc<KeptFile>]) -> (HistoryStats, HistoryStats) {
    let (mut here, mut stored) = <(HistoryStats, HistoryStats)>::default();
    for kept in files {
        let stats = if kept.is_stored() { &mut stored } else { &mut here };
        stats.files += 1;
        stats.files_to_rewrite += u64::from(!kept.is_whole());
        stats.bytes += kept.file.bytes;
        stats.windows += kept.file.windows;
        stats.events += kept.file.events;
        stats.oldest_ms = Some(
            stats.oldest_ms.map_or(kept.file.from_ms, |oldest_ms| oldest_ms.min(kept.file.from_ms)),
        );
    }
    (here, stored)
}
