//! Journey rows in a snapshot: the files of blocks, one file with the kinds, and one with the
//! outbox. The last two begin with a magic number (`TMJK`, `TMJO`) and a version `u8`.

use std::iter::once;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::hash::key_hash;

use super::blocks::{BlockFile, BlockFileRef};
use super::compact::Compaction;
use super::kinds::{self, Kinds, Tables};
use super::lost::Staged;
use super::outbox::Outbox;
use super::rows::Received;
use super::{Head, JourneyStore};
use crate::files::{FileRef, ImmutableFiles};
use crate::{StorageError, checksum};

const KINDS_BEGINNING: &[u8] = b"TMJK\x01";
const OUTBOX_BEGINNING: &[u8] = b"TMJO\x01";

/// Reference to the journey rows in the manifest of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JourneysManifest {
    head: Head,
    kinds: FileRef,
    outbox: FileRef,
    blocks: Vec<BlockFileRef>,
}

/// Journey rows that a snapshot lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowsGap {
    /// Earliest and latest event time, UTC milliseconds.
    pub from_ms: i64,
    pub to_ms: i64,
    /// The file that had them, if they can still be taken from a copy of it.
    pub origin: Option<FileRef>,
}

impl JourneysManifest {
    pub fn files(&self) -> impl Iterator<Item = &FileRef> {
        self.files_of_rows().chain([&self.kinds, &self.outbox])
    }

    pub fn files_of_rows(&self) -> impl Iterator<Item = &FileRef> {
        self.blocks.iter().map(|entry| &entry.file)
    }

    /// The rows that are lost, and that nobody has given up.
    pub fn gaps(&self) -> impl Iterator<Item = RowsGap> {
        let lost = self.blocks.iter().filter(|entry| entry.is_lost && !entry.is_given_up);
        lost.map(|entry| RowsGap {
            from_ms: entry.from_ms,
            to_ms: entry.to_ms,
            origin: entry.origin.as_ref().map(|origin| origin.file.clone()),
        })
    }

    /// Ends the hold under which a backup took the snapshot.
    pub fn release(&mut self) {
        self.head.held_until_ms = 0;
    }
}

/// The kinds as of the last snapshot, and their file.
#[derive(Clone)]
pub(super) struct SavedKinds(Tables, FileRef);

/// The hash of the encoded outbox as of the last snapshot, and its file.
#[derive(Clone)]
pub(super) struct SavedOutbox(u128, FileRef);

/// The rows at one moment, ready to be written.
pub struct JourneysSave {
    head: Head,
    log_time_ms: i64,
    outbox: Outbox,
    tables: Tables,
    received: Vec<Arc<Received>>,
    files: Vec<Arc<BlockFile>>,
    saved_kinds: Option<SavedKinds>,
    saved_outbox: Option<SavedOutbox>,
    saved_compactions: u64,
    last_removal: u64,
    staged: Staged,
    identity: Arc<()>,
}

/// Result of a save.
pub struct SavedJourneys {
    pub manifest: JourneysManifest,
    files: Vec<Arc<BlockFile>>,
    kinds: SavedKinds,
    outbox: SavedOutbox,
    identity: Arc<()>,
}

impl JourneyStore {
    /// Captures the rows for a save, without copying them.
    pub fn save_plan(&self, log_time_ms: i64) -> JourneysSave {
        JourneysSave {
            head: self.head.clone(),
            log_time_ms,
            outbox: self.outbox.clone(),
            tables: self.kinds.tables.clone(),
            received: self.received.clone(),
            files: self.files.clone(),
            saved_kinds: self.saved_kinds.clone(),
            saved_outbox: self.saved_outbox.clone(),
            saved_compactions: self.saved_compactions,
            last_removal: self.last_removal,
            staged: self.staged.clone(),
            identity: self.identity.clone(),
        }
    }

    /// Records a durable save: its rows are read from its files from now on.
    pub fn mark_saved(&mut self, saved: &SavedJourneys) {
        let head = &saved.manifest.head;
        if Arc::ptr_eq(&saved.identity, &self.identity) {
            self.received.retain(|received| received.order > head.sections);
            self.files.clone_from(&saved.files);
            self.saved_outbox = Some(saved.outbox.clone());
            (self.saved_kinds, self.saved_compactions) =
                (Some(saved.kinds.clone()), head.compactions);
        }
    }

    /// Loads the state from a manifest. Blocks are mapped, and only read when they are needed.
    ///
    /// # Errors
    /// I/O errors, or damage in the kinds or the outbox.
    pub fn load(
        manifest: &JourneysManifest,
        files: &dyn ImmutableFiles,
    ) -> Result<Self, StorageError> {
        let JourneysManifest { head, kinds, outbox, blocks } = manifest;
        let damaged = |file: &FileRef| StorageError::damaged(&file.name, 0, "it cannot be decoded");
        let tables = files.read(kinds)?.strip_prefix(KINDS_BEGINNING).and_then(kinds::decode);
        let tables = tables.ok_or_else(|| damaged(kinds))?;
        let waiting = files.read(outbox)?.strip_prefix(OUTBOX_BEGINNING).and_then(Outbox::decode);
        Ok(Self {
            head: head.clone(),
            outbox: waiting.ok_or_else(|| damaged(outbox))?,
            kinds: Kinds::new(tables.clone()),
            files: blocks
                .iter()
                .map(|entry| BlockFile::open(entry.clone(), files).map(Arc::new))
                .collect::<Result<_, _>>()?,
            saved_kinds: Some(SavedKinds(tables, kinds.clone())),
            saved_compactions: head.compactions,
            ..Self::default()
        })
    }
}

impl JourneysSave {
    fn encoded_kinds(&self) -> Vec<u8> {
        let mut out = KINDS_BEGINNING.to_vec();
        kinds::encode(&self.tables, &mut out);
        out
    }

    fn encoded_outbox(&self) -> Vec<u8> {
        let mut out = OUTBOX_BEGINNING.to_vec();
        self.outbox.encode(&mut out);
        out
    }

    /// Returns a checksum of the state that is the same on all replicas, even if their blocks
    /// differ. It covers every piece that was received.
    pub fn checksum(&self) -> u64 {
        let Head {
            generation, gone_ms, since_ms, sections, sum, ref cursors, ref unfilled, ..
        } = self.head;
        let times = [gone_ms, since_ms.unwrap_or(i64::MIN)].map(|time_ms| time_ms as u64);
        let doubts = [self.head.doubtful, self.head.blurred].into_iter().flatten();
        let times = times.into_iter().chain(doubts.flat_map(|(from, to)| [from as u64, to as u64]));
        let files = [self.encoded_kinds(), self.encoded_outbox()];
        let words = [generation, sections, sum].into_iter().chain(times).chain(cursors.clone());
        let words = words.chain(unfilled.iter().flat_map(|(first, end)| [*first, *end]));
        checksum::of(words.chain(files.map(|bytes| crc32fast::hash(&bytes).into())))
    }

    /// # Errors
    /// I/O errors.
    pub fn write(mut self, files: &mut dyn ImmutableFiles) -> Result<SavedJourneys, StorageError> {
        self.staged.swap_in(&mut self.files, self.last_removal, files)?;
        for file in &mut self.files {
            if let Some(open) = file.reopen(files)? {
                open.blocks.iter().flatten().for_each(|block| block.pass_over());
                *file = Arc::new(open);
            }
        }
        let compaction = Compaction {
            files: &self.files,
            received: &self.received,
            tables: &self.tables,
            saved_tables: self.saved_kinds.as_ref().map(|saved| &saved.0),
            gone_ms: self.head.gone_ms,
            now_ms: self.log_time_ms,
            is_quiet: self.head.compactions > self.saved_compactions,
        };
        let blocks = compaction.run(files)?;
        let kinds = match &self.saved_kinds {
            Some(SavedKinds(tables, file)) if *tables == self.tables => file.clone(),
            _ => files.write_cold("kinds", &mut once(&self.encoded_kinds()[..]))?,
        };
        let encoded = self.encoded_outbox();
        let outbox = match (self.saved_outbox, key_hash(&encoded)) {
            (Some(saved), hash) if saved.0 == hash => saved,
            (_, hash) => SavedOutbox(hash, files.write_cold("outbox", &mut once(&encoded[..]))?),
        };
        let manifest = JourneysManifest {
            outbox: outbox.1.clone(),
            head: self.head,
            kinds: kinds.clone(),
            blocks: blocks.iter().map(|file| file.entry.clone()).collect(),
        };
        let kinds = SavedKinds(self.tables, kinds);
        Ok(SavedJourneys { manifest, files: blocks, outbox, kinds, identity: self.identity })
    }
}
