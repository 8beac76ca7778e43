//! Reads a file of raw events that a snapshot wrote, and remembers if it turned out to be damaged.
//! Such a file can be put back while the shard runs.

pub(super) mod format;
pub(super) mod reassembly;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use self::format::{FileBuilder, RawFileRef, Stretch, directory};
use self::reassembly::NeededRaw;
use super::part::RawPart;
use super::{OVERDUE_MS, RawStore};
use crate::StorageError;
use crate::disk::load_pages;
use crate::files::{FileRef, ImmutableFiles, LoadedParts, OnDemandFile, ShardFiles};
use crate::windows::ScanStopped;

pub struct RawFile {
    pub entry: RawFileRef,
    /// The mapped file, or `None` if it cannot be read. Queries for its events then fail, but
    /// counting continues.
    content: RwLock<Option<Bytes>>,
    loaded: LoadedParts,
    /// A way to look at the disk again, if the file could not be mapped.
    on_disk: Option<Arc<OnDemandFile>>,
    /// Whether a read has failed. This is not part of the replicated state.
    has_failed: AtomicBool,
    /// Whether `content` is a replacement in memory, which the next snapshot has to write.
    is_replaced: AtomicBool,
}

impl RawFile {
    pub fn new(entry: RawFileRef, content: Option<Bytes>) -> Arc<Self> {
        let has_failed = content.is_none().into();
        let is_replaced = false.into();
        Arc::new(Self {
            entry,
            has_failed,
            is_replaced,
            content: content.into(),
            loaded: LoadedParts::default(),
            on_disk: None,
        })
    }

    pub fn unmapped(entry: RawFileRef, on_disk: Arc<OnDemandFile>) -> Arc<Self> {
        Arc::new(Self {
            entry,
            content: None.into(),
            loaded: LoadedParts::default(),
            on_disk: Some(on_disk),
            has_failed: true.into(),
            is_replaced: false.into(),
        })
    }

    fn or_fail<T>(&self, read: Option<T>) -> Result<T, ScanStopped> {
        read.ok_or_else(|| {
            self.has_failed.store(true, Ordering::Relaxed);
            ScanStopped::History
        })
    }

    /// The directory of the file.
    pub fn stretches(&self) -> Result<Vec<Stretch>, ScanStopped> {
        self.or_fail(self.content.read().as_deref().and_then(directory))
    }

    /// The bytes of a stretch, verified by their checksum.
    pub fn bytes_of(&self, stretch: &Stretch) -> Result<Bytes, ScanStopped> {
        let load = |offset, bytes: &[u8]| self.loaded.load(offset, bytes);
        self.or_fail(
            self.content.read().as_ref().and_then(|content| stretch.of_mapped(content, load)),
        )
    }

    /// The parts of a stretch, in order of arrival.
    pub fn parts(
        &self,
        stretch: &Stretch,
    ) -> Result<impl Iterator<Item = Result<RawPart, ScanStopped>>, ScanStopped> {
        Ok(stretch.parts(self.bytes_of(stretch)?).map(|part| self.or_fail(part)))
    }

    /// Reads the whole file to find out whether it is damaged.
    pub fn is_damaged(&self) -> bool {
        let read = |stretch| self.parts(&stretch)?.try_for_each(|part| part.map(drop));
        self.stretches().and_then(|all| all.into_iter().try_for_each(read)).is_err()
    }

    /// Whether the file has events that should have been deleted from disk by now.
    pub fn is_overdue(&self, gone_ms: i64) -> bool {
        self.entry.arrived_from_ms.saturating_add(OVERDUE_MS) < gone_ms
    }

    /// See [`BrokenFile::replace`].
    pub fn is_replaced(&self) -> bool {
        self.is_replaced.load(Ordering::Acquire)
    }

    /// The content without events that arrived before `gone_ms`.
    pub fn cut(&self, gone_ms: i64) -> Result<FileBuilder, ScanStopped> {
        let mut builder = FileBuilder::default();
        for stretch in self.stretches()?.iter().filter(|stretch| stretch.arrived_ms >= gone_ms) {
            if stretch.arrived_from_ms >= gone_ms {
                builder.push_stretch(stretch, &self.bytes_of(stretch)?);
                continue;
            }
            for part in self.parts(stretch)? {
                let part = part?;
                if part.arrived_ms >= gone_ms {
                    builder.push(&Arc::new(part));
                }
            }
        }
        Ok(builder)
    }
}

/// The files of a replica at one moment, to be verified without the shard's lock.
pub struct RawFiles {
    files: Vec<Arc<RawFile>>,
    first: u64,
    next: u64,
}

/// A file that a replica cannot read, or could not after a restart.
pub struct BrokenFile {
    raw: Arc<RawFile>,
    dir: ShardFiles,
    pub needed: NeededRaw,
}

impl BrokenFile {
    pub fn file(&self) -> &FileRef {
        &self.raw.entry.file
    }

    /// Its content, if only the file on the disk or only what was opened of it is broken.
    pub fn copy_here(&self) -> Option<Bytes> {
        let opened = self.raw.content.read().clone();
        let content = opened.filter(|content| self.file().matches(content));
        // A mapping could change between its check and its use.
        Some(Bytes::copy_from_slice(&content.or_else(|| self.dir.read(self.file()).ok())?))
    }

    /// Writes the file again, and has the replica read from it.
    ///
    /// # Errors
    /// See [`ShardFiles::put_back`], also for the result.
    pub fn put_back(&self, content: &[u8]) -> Result<bool, StorageError> {
        let file = self.file();
        if !self.dir.put_back(file, content)? {
            return Ok(false);
        }
        let mapped = self.dir.map(file, &[(0, file.bytes)])?.pop();
        *self.raw.content.write() = mapped;
        self.raw.has_failed.store(false, Ordering::Relaxed);
        Ok(true)
    }

    /// Has the replica read a [reassembled](NeededRaw::reassemble) file instead. That is only in
    /// memory until the next snapshot writes it under a new name.
    pub fn replace(&self, content: Bytes) {
        *self.raw.content.write() = Some(content);
        self.raw.is_replaced.store(true, Ordering::Release);
        self.raw.has_failed.store(false, Ordering::Relaxed);
    }
}

/// Which raw events a replica cannot read. Replicas divide their events into different files, so
/// they compare event numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RawDamage {
    /// The events of each damaged file, the oldest first.
    pub numbers: Vec<Range<u64>>,
    /// The number of the next event that the replica will get.
    pub next: u64,
}

impl RawDamage {
    /// Shortens a range to the damaged file that has its first event. `None` if no such file has it.
    pub fn lacks_first(&self, events: Range<u64>) -> Option<Range<u64>> {
        let damaged = self.numbers.iter().find(|damaged| damaged.contains(&events.start))?;
        Some(events.start..damaged.end.min(events.end))
    }
}

impl RawFiles {
    /// Reads the files from the disk again, before any is called lost.
    ///
    /// # Errors
    /// One is intact, or an I/O error hides whether it is. The message is for operators.
    pub fn check_none_is_back(&self) -> Result<(), String> {
        for file in &self.files {
            let mapped = file.content.read().clone();
            load_pages(&mapped.unwrap_or_default()).map_err(|error| {
                format!(
                    "{} cannot be read: {error}; try again, or if it stays unreadable, stop its \
                     node and move it out of its directory",
                    file.entry.file.name
                )
            })?;
        }
        let unmapped = self.files.iter().filter(|file| file.content.read().is_none());
        for on_disk in unmapped.filter_map(|file| file.on_disk.as_ref()) {
            let (file, content) = (on_disk.file(), on_disk.read_unless_lost()?);
            if content.is_some_and(|content| file.matches(&content)) {
                return Err(format!(
                    "{} could not be read earlier and seems intact now: restart its node, or run \
                     `tallymesh lake repair` if that leads the shard",
                    file.name
                ));
            }
        }
        Ok(())
    }

    /// Finds the broken files in the replica's directory, the oldest first. It reads them twice: a
    /// file that was deleted stays readable for as long as it is open.
    pub fn broken(self, dir: ShardFiles) -> impl Iterator<Item = BrokenFile> + Send {
        let Self { files, first, .. } = self;
        files.into_iter().filter_map(move |raw| {
            let is_broken = raw.is_damaged() || dir.lacks(&raw.entry.file);
            let needed = NeededRaw::of(&raw.entry, first);
            is_broken.then(|| BrokenFile { raw, dir: dir.clone(), needed })
        })
    }

    /// Reads all files.
    pub fn verify(&self) -> RawDamage {
        let damaged = self.files.iter().filter(|file| file.is_damaged());
        let numbers =
            damaged.map(|file| file.entry.first.max(self.first)..file.entry.end).collect();
        RawDamage { numbers, next: self.next }
    }
}

impl RawStore {
    pub fn files(&self) -> RawFiles {
        RawFiles { files: self.files.clone(), first: self.first, next: self.next }
    }

    /// The number after the last event of the files for which a read has failed. Reads nothing.
    pub fn failed_below(&self) -> Option<u64> {
        let failed = self.files.iter().rfind(|file| file.has_failed.load(Ordering::Relaxed));
        failed.map(|file| file.entry.end)
    }
}
