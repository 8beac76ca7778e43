//! Blocks are sealed rows: those of one tenant and period, sorted by person and time. Snapshots
//! write them to files, from which queries read them in place.
//!
//! A file has the magic `TMJB`, the version `u8`, the CRC-32 of the directory (`u32`,
//! little-endian), the directory as JSON with its length before it (LEB128), and the blocks
//! ([`Run::to_stored`]).
//!
//! Rows that are lost leave a placeholder, which keeps their times and [`Origin`] in the manifest.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tallymesh_journeys::Run;
use tallymesh_protocol::parcel::{put_bytes, take_bytes};

use super::origin::Origin;
use super::rows::{NumberedRun, Received};
use super::{Times, span};
use crate::StorageError;
use crate::disk::load_pages;
use crate::files::{Damage, FileRef, ImmutableFiles, Trust, verify};

const BEGINNING: &[u8] = b"TMJB\x01";
/// The content of a placeholder. No build takes it for a file without rows.
pub(super) const PLACEHOLDER: &[u8] = b"TMJX\x01";
const UNREADABLE: &str = "journey rows cannot be read on this node: see `tallymesh lake repair`";

/// The days that a block may have rows of. Only blocks of the same period are merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Period {
    /// One day, counted from 1970.
    Day(i64),
    /// Days with few rows, out of the 32 that begin with 32 times this number.
    Days(i64),
}

/// A block in the directory of its file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct BlockEntry {
    pub tenant: String,
    pub period: Period,
    pub times: Times,
    pub rows: u64,
    pub links: u64,
    pub bytes: u64,
    crc32: u32,
}

pub(super) struct Block {
    pub entry: BlockEntry,
    content: Bytes,
    /// The whole file that the content is part of. Empty if the block is new.
    file: Bytes,
    run: OnceLock<Option<NumberedRun>>,
    trust: Trust,
    /// Never reset: a later read may be right although an earlier one was not.
    has_changed: AtomicBool,
    /// Whether it could not be read, if only once.
    has_failed: AtomicBool,
    was_passed_over: AtomicBool,
    /// See [`BlockFile::marks`].
    marks: Arc<Marks>,
}

/// What has happened to a file since it was opened.
#[derive(Default)]
pub(super) struct Marks {
    /// Some block has failed.
    has_failed: AtomicBool,
    /// An intact copy has taken its place, which the next snapshot opens.
    pub is_put_back: AtomicBool,
    /// The next snapshot continues without the blocks that cannot be read.
    pub is_given_up: AtomicBool,
}

impl Block {
    pub fn new(tenant: &str, period: Period, run: Run) -> Self {
        let content = Bytes::from(run.to_stored());
        let entry = BlockEntry {
            tenant: tenant.to_owned(),
            period,
            times: run.times(),
            rows: run.rows() as u64,
            links: run.all_links().len() as u64,
            bytes: content.len() as u64,
            crc32: crc32fast::hash(&content),
        };
        Self::of(entry, content, Bytes::new(), Arc::default())
    }

    fn of(entry: BlockEntry, content: Bytes, file: Bytes, marks: Arc<Marks>) -> Self {
        Self {
            entry,
            content,
            file,
            run: OnceLock::new(),
            trust: Trust::default(),
            has_changed: false.into(),
            has_failed: false.into(),
            was_passed_over: false.into(),
            marks,
        }
    }

    /// Rows and links together.
    pub fn size(&self) -> u64 {
        self.entry.rows + self.entry.links
    }

    /// The rows, or `None` if they are damaged. They are read in place, so they are verified unless
    /// that was done shortly before `now`.
    pub fn run_at(&self, now: Option<Duration>) -> Option<&NumberedRun> {
        let parse = || Run::from_stored(&self.content).map(NumberedRun::new);
        self.is_intact_at(now).then(|| self.run.get_or_init(parse).as_ref()).flatten()
    }

    /// Verifies the rows, without decoding them.
    pub fn is_intact(&self) -> bool {
        self.is_intact_at(None)
    }

    fn is_intact_at(&self, now: Option<Duration>) -> bool {
        let verified = self.trust.verify(&self.content, self.entry.crc32, now);
        if verified == Err(Damage::Changed) {
            self.has_changed.store(true, Ordering::Relaxed);
        }
        if let Err(error) = verified {
            self.has_failed.store(true, Ordering::Relaxed);
            if !self.marks.has_failed.swap(true, Ordering::Relaxed) {
                tracing::error!(%error, "{UNREADABLE}");
            }
        }
        verified.is_ok() && !self.has_changed.load(Ordering::Relaxed)
    }

    /// The content of its file, as it was opened. It is not verified.
    pub fn file(&self) -> &Bytes {
        &self.file
    }

    /// Whether the disk can read its whole file now. If one block leaves a file, the others have to
    /// be copied.
    pub fn can_leave_file(&self) -> bool {
        load_pages(&self.file).is_ok()
    }

    /// Notes that retention may have missed the block while it was unreadable, so that it returns.
    pub fn pass_over(&self) {
        self.was_passed_over.store(true, Ordering::Relaxed);
    }

    pub fn was_passed_over(&self) -> bool {
        self.was_passed_over.load(Ordering::Relaxed)
    }

    /// Like [`Self::run_at`], but always verifies the rows. Use this to make a new block of them,
    /// whose checksum would hide any damage.
    pub fn run(&self) -> Option<&NumberedRun> {
        self.run_at(None)
    }
}

/// A file of blocks in the manifest of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BlockFileRef {
    pub file: FileRef,
    /// Earliest and latest event time, UTC milliseconds.
    pub from_ms: i64,
    pub to_ms: i64,
    pub rows: u64,
    /// `None` for a placeholder, and from older builds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub links: Option<u64>,
    /// Whether the rows are lost. The file is a placeholder then, except from older builds.
    #[serde(default, rename = "is_outdated", skip_serializing_if = "std::ops::Not::not")]
    pub is_lost: bool,
    /// Whether an operator has accepted that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_given_up: bool,
    /// Only for a placeholder. Older builds drop it, so it cannot miss one of their deletions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
}

impl BlockFileRef {
    pub fn times(&self) -> Times {
        (self.from_ms, self.to_ms)
    }

    pub fn is_placeholder(&self) -> bool {
        self.is_lost && self.file.matches(PLACEHOLDER)
    }
}

pub(super) struct BlockFile {
    pub entry: BlockFileRef,
    /// `None` if the file cannot be read. Queries for its time then lack rows.
    pub blocks: Option<Vec<Arc<Block>>>,
    /// Shared with the blocks. They are not saved, and differ between replicas.
    pub marks: Arc<Marks>,
}

impl BlockFile {
    /// # Errors
    /// An [`crate::Obstacle`].
    pub fn open(entry: BlockFileRef, files: &dyn ImmutableFiles) -> Result<Self, StorageError> {
        if entry.is_lost {
            return Ok(Self::unreadable(entry));
        }
        match files.map(&entry.file, &[(0, entry.file.bytes)]) {
            Err(error) if error.obstacle().is_some() => Err(error),
            Err(error) => {
                tracing::error!(file = entry.file.name, %error, "{UNREADABLE}");
                Ok(Self::unreadable(entry))
            }
            Ok(content) => Ok(Self::of(entry, content)),
        }
    }

    fn unreadable(entry: BlockFileRef) -> Self {
        Self { entry, blocks: None, marks: Arc::default() }
    }

    /// Tries again to open a file that could not be read, or was put back. `None` if that changes
    /// nothing.
    ///
    /// # Errors
    /// An [`crate::Obstacle`].
    pub fn reopen(&self, files: &dyn ImmutableFiles) -> Result<Option<Self>, StorageError> {
        let is_put_back = self.marks.is_put_back.load(Ordering::Relaxed);
        if self.entry.is_lost || (self.blocks.is_some() && !is_put_back) {
            return Ok(None);
        }
        let (entry, marks) = (self.entry.clone(), Arc::default());
        let blocks = match files.map(&entry.file, &[(0, entry.file.bytes)]) {
            Err(error) if error.obstacle().is_some() => return Err(error),
            content => content.ok().and_then(|parts| blocks_in(parts.last()?, &marks)),
        };
        Ok(blocks.map(|blocks| Self { entry, blocks: Some(blocks), marks }))
    }

    fn of(entry: BlockFileRef, content: Vec<Bytes>) -> Self {
        let marks = Arc::default();
        let blocks = content.last().and_then(|content| blocks_in(content, &marks));
        if blocks.is_none() {
            tracing::error!(file = entry.file.name, error = "it is damaged", "{UNREADABLE}");
        }
        Self { entry, blocks, marks }
    }

    /// Verifies all its blocks.
    pub fn is_intact(&self) -> bool {
        let failures = self.blocks.iter().flatten().filter(|block| !block.is_intact()).count();
        self.blocks.is_some() && failures == 0
    }

    /// Whether some of its rows were found missing, and no operator has accepted that.
    pub fn is_damaged(&self) -> bool {
        let has_failed = self.blocks.is_none() || self.marks.has_failed.load(Ordering::Relaxed);
        has_failed && !self.entry.is_given_up
    }

    /// The blocks that could not be read, if only once.
    pub fn failed_blocks(&self) -> impl Iterator<Item = &Arc<Block>> {
        self.blocks.iter().flatten().filter(|block| block.has_failed.load(Ordering::Relaxed))
    }

    /// The event times of the blocks that have failed, or else of the whole file.
    pub fn damaged_times(&self) -> Times {
        span(self.failed_blocks().map(|block| block.entry.times)).unwrap_or(self.entry.times())
    }

    /// Writes the placeholder for lost rows.
    ///
    /// # Errors
    /// I/O errors.
    pub fn placeholder(
        (from_ms, to_ms): Times,
        is_given_up: bool,
        origin: Option<Origin>,
        files: &mut dyn ImmutableFiles,
    ) -> Result<Self, StorageError> {
        let (file, rows, links) = (files.write("journeys", PLACEHOLDER)?, 0, None);
        let entry =
            BlockFileRef { file, from_ms, to_ms, rows, links, is_lost: true, is_given_up, origin };
        Ok(Self::unreadable(entry))
    }

    /// Returns this placeholder with the removals among `received` noted in its origin, which
    /// takes its hashes from `room` or ends. `None` if that changes nothing.
    pub fn after(&self, received: &[Arc<Received>], room: &mut usize) -> Option<Self> {
        let mut removals = received.iter().filter(|one| one.is_removal);
        let origin = removals.try_fold(self.entry.origin.clone()?, |origin, removal| {
            origin.after(removal, self.entry.times())
        });
        let origin = origin.filter(|origin| origin.erased() <= *room);
        *room -= origin.as_ref().map_or(0, Origin::erased);
        (origin != self.entry.origin).then(|| Self {
            entry: BlockFileRef { origin, ..self.entry.clone() },
            blocks: None,
            marks: self.marks.clone(),
        })
    }

    /// # Errors
    /// I/O errors.
    pub fn write(
        blocks: &[Arc<Block>],
        files: &mut dyn ImmutableFiles,
    ) -> Result<Self, StorageError> {
        let entries: Vec<&BlockEntry> = blocks.iter().map(|block| &block.entry).collect();
        let directory = serde_json::to_vec(&entries).unwrap_or_default();
        let mut head = [BEGINNING, &crc32fast::hash(&directory).to_le_bytes()].concat();
        put_bytes(&mut head, &directory);
        let contents = blocks.iter().map(|block| &block.content[..]);
        let entry = BlockFileRef {
            file: files.write_cold("journeys", &mut std::iter::once(&head[..]).chain(contents))?,
            from_ms: entries.iter().map(|entry| entry.times.0).min().unwrap_or(i64::MAX),
            to_ms: entries.iter().map(|entry| entry.times.1).max().unwrap_or(i64::MIN),
            rows: entries.iter().map(|entry| entry.rows).sum(),
            links: Some(entries.iter().map(|entry| entry.links).sum()),
            is_lost: false,
            is_given_up: false,
            origin: None,
        };
        // The snapshot must not replace rows that can be read by a file that cannot.
        let content = files.map(&entry.file, &[(0, entry.file.bytes)])?;
        let written = Self::of(entry, content);
        if written.blocks.is_none() {
            return Err(StorageError::damaged(&written.entry.file.name, 0, "it cannot be read"));
        }
        let copies = written.blocks.iter().flatten().zip(blocks);
        copies.filter(|(_, old)| old.was_passed_over()).for_each(|(new, _)| new.pass_over());
        Ok(written)
    }
}

pub(super) fn blocks_in(file: &Bytes, marks: &Arc<Marks>) -> Option<Vec<Arc<Block>>> {
    // This covers the length of the directory, too.
    load_pages(file.get(..BEGINNING.len() + 16)?).ok()?;
    let (crc32, mut rest) = file.strip_prefix(BEGINNING)?.split_first_chunk()?;
    let directory = take_bytes(&mut rest)?;
    verify(directory, u32::from_le_bytes(*crc32)).ok()?;
    let block = |entry: BlockEntry| {
        let content = file.slice_ref(rest.split_off(..usize::try_from(entry.bytes).ok()?)?);
        Some(Arc::new(Block::of(entry, content, file.clone(), marks.clone())))
    };
    serde_json::from_slice::<Vec<BlockEntry>>(directory).ok()?.into_iter().map(block).collect()
}
