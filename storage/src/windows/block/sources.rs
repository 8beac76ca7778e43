//! Where the bytes of a block come from. They are read in place, so they have to be verified again
//! and again (`files/verify.rs`). Damage that is copied or merged into a new file would even get a
//! valid checksum there, and never be found.
//!
//! So a block remembers the saved blocks that it was made of. Queries verify them before they read,
//! and whoever writes the block to a new file does so afterwards. None of this is part of the state.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;

use super::Block;
use super::sections::{SECTIONS, Sections};
use crate::StorageError;
use crate::disk::load_pages;
use crate::files::{Damage, FileRef, Trust};

static DAMAGED_BLOCKS: AtomicU64 = AtomicU64::new(0);

/// How often this process has found a damaged block. Readers only fail; whoever runs the shards
/// watches this, and stops those whose [`Sources::check_known_damage`] fails.
pub fn damaged_blocks_found() -> u64 {
    DAMAGED_BLOCKS.load(Ordering::Acquire)
}

/// The CRCs that a block had when its file was written or checked.
pub(in crate::windows) struct Checksum {
    file: Arc<FileRef>,
    offset: u64,
    sections: [Section; SECTIONS],
    /// Never reset: a later read may be right although an earlier one was not.
    damage: OnceLock<Damage>,
}

struct Section {
    /// Offset in the block, which an archive limits to 32 bits.
    end: u32,
    crc32: u32,
    trust: Trust,
}

impl Checksum {
    /// `bytes` are those of `block`, or a copy of them.
    pub fn of(file: &Arc<FileRef>, offset: u64, block: &Block, bytes: &[u8]) -> Arc<Self> {
        let mut start = 0;
        let sections = block.section_ends().map(|end| {
            let crc32 = crc32fast::hash(&bytes[std::mem::replace(&mut start, end)..end]);
            Section { end: end as u32, crc32, trust: Trust::default() }
        });
        Arc::new(Self { file: file.clone(), offset, sections, damage: OnceLock::new() })
    }

    fn note(&self, damage: Damage) {
        self.damage.get_or_init(|| damage);
        DAMAGED_BLOCKS.fetch_add(1, Ordering::Release);
    }

    fn check_known_damage(&self) -> Result<(), StorageError> {
        let error = |damage| StorageError::damaged(&self.file.name, self.offset, damage);
        self.damage.get().map_or(Ok(()), |damage| Err(error(damage.to_string())))
    }

    /// Runs a check on the wanted sections of the block, and notes what it finds.
    fn check(
        &self,
        bytes: &[u8],
        wanted: Sections,
        check: impl Fn(&Section, &[u8]) -> Result<(), Damage>,
    ) -> Result<(), StorageError> {
        let mut start = 0;
        for (at, section) in self.sections.iter().enumerate() {
            self.check_known_damage()?;
            let range = std::mem::replace(&mut start, section.end) as usize..section.end as usize;
            if wanted.contains(at)
                && let Err(damage) = check(section, &bytes[range])
            {
                self.note(damage);
            }
        }
        self.check_known_damage()
    }
}

/// Saved blocks, each with the very bytes that were read: its name may be another file's by now.
#[derive(Clone, Default)]
pub struct Sources(Vec<(Bytes, Arc<Checksum>)>);

impl Sources {
    /// The source of a saved block, which is that block itself.
    pub(in crate::windows) fn saved(bytes: Bytes, checksum: Arc<Checksum>) -> Self {
        Self(vec![(bytes, checksum)])
    }

    /// The sources of several blocks, each once.
    pub(in crate::windows) fn union<'a>(all: impl Iterator<Item = &'a Self>) -> Self {
        let mut sources: Vec<_> = all.flat_map(|sources| &sources.0).cloned().collect();
        sources.sort_unstable_by_key(|(bytes, _)| bytes.as_ptr());
        sources.dedup_by_key(|(bytes, _)| bytes.as_ptr());
        Self(sources)
    }

    pub(super) fn is_only(&self, bytes: &[u8]) -> bool {
        matches!(&self.0[..], [(own, _)] if own.as_ptr() == bytes.as_ptr())
    }

    /// Whether one of them is known to have changed. If they were only unreadable, nothing wrong
    /// has been read, and the disk may work again.
    pub fn has_changed(&self) -> bool {
        self.0.iter().any(|(_, checksum)| checksum.damage.get() == Some(&Damage::Changed))
    }

    /// Reads nothing.
    ///
    /// # Errors
    /// The damage that anybody has found in one of them.
    pub fn check_known_damage(&self) -> Result<(), StorageError> {
        self.0.iter().try_for_each(|(_, checksum)| checksum.check_known_damage())
    }

    /// Loads their pages, for those who verify them only after reading them.
    ///
    /// # Errors
    /// The disk cannot read one of them.
    pub(in crate::windows) fn load(&self) -> Result<(), StorageError> {
        for (_, checksum) in self.0.iter().filter(|(bytes, _)| load_pages(bytes).is_err()) {
            checksum.note(Damage::Unreadable);
        }
        self.check_known_damage()
    }

    /// Like [`Self::load`], for some sections.
    pub(super) fn load_sections(&self, wanted: Sections) -> Result<(), StorageError> {
        let load = |_: &Section, bytes: &[u8]| load_pages(bytes).map_err(|_| Damage::Unreadable);
        self.0.iter().try_for_each(|(bytes, checksum)| checksum.check(bytes, wanted, load))
    }

    /// Reads them all.
    ///
    /// # Errors
    /// Damage, naming file and offset.
    pub fn verify(&self) -> Result<(), StorageError> {
        self.verify_sections(Sections::ALL, None)
    }

    /// Like [`Self::verify`], for some sections, and for none that was verified shortly before `now`.
    ///
    /// # Errors
    /// Damage, naming file and offset.
    pub(in crate::windows) fn verify_sections(
        &self,
        wanted: Sections,
        now: Option<Duration>,
    ) -> Result<(), StorageError> {
        let verify = |of: &Section, bytes: &[u8]| of.trust.verify(bytes, of.crc32, now);
        self.0.iter().try_for_each(|(bytes, checksum)| checksum.check(bytes, wanted, verify))
    }
}
