//! Blocks are sealed rows: those of one tenant and period, sorted by person and time. Snapshots
//! write them to files, from which queries read them in place.
//!
//! A file has the magic `TMJB`, the version `u8`, the CRC-32 of the directory (`u32`,
//! little-endian), the directory as JSON with its length before it (LEB128), and the blocks
//! ([`Run::to_stored`]).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tallymesh_journeys::Run;
use tallymesh_protocol::parcel::{put_bytes, take_bytes};

use super::Times;
use super::rows::NumberedRun;
use crate::StorageError;
use crate::disk::load_pages;
use crate::files::{Damage, FileRef, ImmutableFiles, Trust, verify};

const BEGINNING: &[u8] = b"TMJB\x01";
const UNREADABLE: &str =
    "a file of journey rows cannot be read: this node cannot answer for its time range";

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
    was_passed_over: AtomicBool,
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
        Self::of(entry, content, Bytes::new())
    }

    fn of(entry: BlockEntry, content: Bytes, file: Bytes) -> Self {
        Self {
            entry,
            content,
            file,
            run: OnceLock::new(),
            trust: Trust::default(),
            has_changed: false.into(),
            was_passed_over: false.into(),
        }
    }

    /// Rows and links together.
    pub fn size(&self) -> u64 {
        self.entry.rows + self.entry.links
    }

    /// The rows, or `None` if they are damaged. They are read in place, so they are verified unless
    /// that was done shortly before `now`.
    pub fn run_at(&self, now: Option<Duration>) -> Option<&NumberedRun> {
        let verified = self.trust.verify(&self.content, self.entry.crc32, now);
        if verified == Err(Damage::Changed) {
            self.has_changed.store(true, Ordering::Relaxed);
        }
        if verified.is_err() || self.has_changed.load(Ordering::Relaxed) {
            return None;
        }
        self.run.get_or_init(|| Run::from_stored(&self.content).map(NumberedRun::new)).as_ref()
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
    /// Whether rows were deleted while the file could not be read. It is never read again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_outdated: bool,
}

pub(super) struct BlockFile {
    pub entry: BlockFileRef,
    /// `None` if the file cannot be read. Queries for its time then fail, but counting continues.
    pub blocks: Option<Vec<Arc<Block>>>,
}

impl BlockFile {
    /// # Errors
    /// An [`crate::Obstacle`].
    pub fn open(entry: BlockFileRef, files: &dyn ImmutableFiles) -> Result<Self, StorageError> {
        match files.map(&entry.file, &[(0, entry.file.bytes)]) {
            Err(error) if error.obstacle().is_some() => Err(error),
            Err(error) => {
                tracing::error!(file = entry.file.name, %error, "{UNREADABLE}");
                Ok(Self { entry, blocks: None })
            }
            Ok(content) => Ok(Self::of(entry, content)),
        }
    }

    /// Tries again to open a file that could not be read. `None` if that changes nothing.
    ///
    /// # Errors
    /// An [`crate::Obstacle`].
    pub fn reopen(&self, files: &dyn ImmutableFiles) -> Result<Option<Self>, StorageError> {
        if self.blocks.is_some() || self.entry.is_outdated {
            return Ok(None);
        }
        let blocks = match files.map(&self.entry.file, &[(0, self.entry.file.bytes)]) {
            Err(error) if error.obstacle().is_some() => return Err(error),
            content => content.ok().and_then(|parts| blocks_in(parts.last()?)),
        };
        Ok(blocks.map(|blocks| Self { entry: self.entry.clone(), blocks: Some(blocks) }))
    }

    fn of(entry: BlockFileRef, mut content: Vec<Bytes>) -> Self {
        let content = content.pop().filter(|_| !entry.is_outdated);
        let blocks = content.as_ref().and_then(blocks_in);
        if blocks.is_none() {
            let error =
                if entry.is_outdated { "it has missed a deletion" } else { "it is damaged" };
            tracing::error!(file = entry.file.name, %error, "{UNREADABLE}");
        }
        Self { entry, blocks }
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
            is_outdated: false,
        };
        // The snapshot must not replace rows that can be read by a file that cannot.
        let content = files.map(&entry.file, &[(0, entry.file.bytes)])?;
        let written = Self::of(entry, content);
        if written.blocks.is_none() {
            return Err(StorageError::damaged(&written.entry.file.name, 0, "it cannot be read"));
        }
        Ok(written)
    }
}

fn blocks_in(file: &Bytes) -> Option<Vec<Arc<Block>>> {
    // This covers the length of the directory, too.
    load_pages(file.get(..BEGINNING.len() + 16)?).ok()?;
    let (crc32, mut rest) = file.strip_prefix(BEGINNING)?.split_first_chunk()?;
    let directory = take_bytes(&mut rest)?;
    verify(directory, u32::from_le_bytes(*crc32)).ok()?;
    let block = |entry: BlockEntry| {
        let content = file.slice_ref(rest.split_off(..usize::try_from(entry.bytes).ok()?)?);
        Some(Arc::new(Block::of(entry, content, file.clone())))
    };
    serde_json::from_slice::<Vec<BlockEntry>>(directory).ok()?.into_iter().map(block).collect()
}
