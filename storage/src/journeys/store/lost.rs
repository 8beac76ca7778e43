//! Says which rows a replica has lost, and has a snapshot put rebuilt ones in their place.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use super::blocks::{Block, BlockFile, blocks_in};
use super::pack::{Days, Packer};
use super::repair::RowFile;
use super::rows::pour;
use super::{JourneyStore, Times, overlap, whole_days};
use crate::StorageError;
use crate::files::ImmutableFiles;

/// The rows of a block or a file that cannot be read.
pub(super) struct Gap {
    /// `None` for a file, which may have had rows of any tenant.
    pub tenant: Option<String>,
    pub times: Times,
    /// `None` if the number is not known, as for a placeholder.
    pub rows: Option<u64>,
    pub links: Option<u64>,
}

/// Damaged files that lack rows of the same days. They can only be rebuilt together, because raw
/// events do not say which file had their rows.
#[derive(Default)]
pub struct LostRows {
    files: Vec<Arc<BlockFile>>,
    /// The blocks that count as lost, even if the disk returns them after all.
    blocks: Vec<Arc<Block>>,
    pub(super) gaps: Vec<Gap>,
}

impl LostRows {
    /// Starts from one damaged file, or from its days if it is no longer among `all` files of the
    /// shard. Verifies the blocks of all files that are known to be damaged.
    pub fn around(first: &RowFile, all: &[RowFile]) -> Self {
        let is_first = |file: &RowFile| file.file() == first.file();
        let (same, others): (Vec<_>, Vec<_>) = all.iter().partition(|file| is_first(file));
        let others = others.into_iter().filter(|file| file.0.is_damaged());
        let mut others = Vec::from_iter(others.map(Self::of));
        let (mut lost, mut days) = match same.first() {
            Some(same) => (Self::of(same), Vec::new()),
            None => (Self::default(), vec![whole_days(first.damaged_times())]),
        };
        days.extend(lost.days());
        while let Some(next) = days.pop() {
            let is_near = |other: &mut Self| other.days().any(|own| overlap(own, next));
            for mut other in others.extract_if(.., is_near) {
                days.extend(other.days());
                lost.files.append(&mut other.files);
                lost.blocks.append(&mut other.blocks);
                lost.gaps.append(&mut other.gaps);
            }
        }
        lost
    }

    fn of(RowFile(file): &RowFile) -> Self {
        let blocks = file.blocks.iter().flatten().filter(|block| !block.is_intact());
        let (blocks, entry) = (Vec::from_iter(blocks.cloned()), &file.entry);
        let of_block = |block: &Arc<Block>| Gap {
            tenant: Some(block.entry.tenant.clone()),
            times: block.entry.times,
            rows: Some(block.entry.rows),
            links: Some(block.entry.links),
        };
        let whole = file.blocks.is_none().then(|| Gap {
            tenant: None,
            times: entry.times(),
            rows: (!entry.is_lost).then_some(entry.rows),
            links: entry.links.filter(|_| !entry.is_lost),
        });
        let gaps = blocks.iter().map(of_block).chain(whole).collect();
        Self { files: vec![file.clone()], blocks, gaps }
    }

    fn days(&self) -> impl Iterator<Item = Times> {
        self.gaps.iter().map(|gap| whole_days(gap.times))
    }

    pub fn files(&self) -> impl Iterator<Item = RowFile> {
        self.files.iter().cloned().map(RowFile)
    }

    pub(super) fn has_file(&self, file: &Arc<BlockFile>) -> bool {
        self.files.iter().any(|own| Arc::ptr_eq(own, file))
    }

    pub(super) fn has_block(&self, block: &Arc<Block>) -> bool {
        self.blocks.iter().any(|own| Arc::ptr_eq(own, block))
    }

    /// Whether a shard with these files still has all damaged ones, as they were opened.
    pub(super) fn are_in(&self, files: &[Arc<BlockFile>]) -> bool {
        files.iter().filter(|file| self.has_file(file)).count() == self.files.len()
    }
}

/// The rows that are to take the place of lost ones.
pub struct RebuiltRows {
    pub(super) lost: LostRows,
    pub(super) blocks: Vec<Arc<Block>>,
    /// The times of which raw events may not have all rows, in order.
    pub(super) missing: Vec<Times>,
    /// The last removal that they reflect. `None` if their placeholder changes with every removal
    /// that matters.
    pub(super) last_removal: Option<u64>,
}

impl RebuiltRows {
    /// Takes the rows of a placeholder from a copy of [`RowFile::origin`]. `None` if it is not one.
    pub fn from_copy(placeholder: &RowFile, copy: &Bytes) -> Option<Self> {
        let origin = placeholder.0.entry.origin.as_ref().filter(|of| of.file.matches(copy))?;
        let mut blocks = Vec::new();
        for (at, block) in blocks_in(copy, &Arc::default())?.into_iter().enumerate() {
            if origin.blocks.as_ref().is_none_or(|lost| lost.contains(&at)) {
                let (mut days, tenant) = (Days::default(), &block.entry.tenant);
                pour(&block.run()?.1, &mut origin.without_erased(tenant, &mut days));
                blocks.append(&mut days.into_blocks(tenant));
            }
        }
        let lost = LostRows::of(placeholder);
        Some(Self { lost, blocks, missing: Vec::new(), last_removal: None })
    }

    pub fn lost(&self) -> &LostRows {
        &self.lost
    }

    pub fn rows(&self) -> u64 {
        self.blocks.iter().map(|block| block.entry.rows).sum()
    }

    /// Size of the files that are written for them, at most.
    pub fn bytes(&self) -> u64 {
        let old = self.lost.files.iter().map(|file| file.entry.file.bytes);
        self.blocks.iter().map(|block| block.entry.bytes).chain(old).sum()
    }

    /// The last event time of which rows may still be missing, UTC milliseconds.
    pub fn missing_until_ms(&self) -> Option<i64> {
        self.missing.last().map(|(_, to_ms)| *to_ms)
    }
}

impl JourneyStore {
    /// Has the next snapshot use rebuilt rows, and give up what is still missing. It does not if
    /// they have been dropped by then, if rows were deleted meanwhile, or if a damaged file is
    /// gone. Returns `false` if one is gone already.
    pub fn stage_rebuilt(&self, rebuilt: &Arc<RebuiltRows>) -> bool {
        *self.staged.0.lock() = Arc::downgrade(rebuilt);
        rebuilt.lost.are_in(&self.files)
    }
}

/// Where a repair leaves rebuilt rows for the snapshots of a store.
#[derive(Clone, Default)]
pub(super) struct Staged(Arc<Mutex<Weak<RebuiltRows>>>);

impl Staged {
    /// Replaces the damaged ones among `files`; see [`JourneyStore::stage_rebuilt`].
    pub fn swap_in(
        &self,
        files: &mut Vec<Arc<BlockFile>>,
        last_removal: u64,
        dir: &mut dyn ImmutableFiles,
    ) -> Result<(), StorageError> {
        let is_current = |rebuilt: &Arc<RebuiltRows>| {
            rebuilt.last_removal.is_none_or(|own| own == last_removal) && rebuilt.lost.are_in(files)
        };
        let staged = self.0.lock().upgrade();
        let Some(rebuilt) = staged.filter(is_current) else { return Ok(()) };
        let mut packer = Packer::new(dir);
        packer.dropped.extend(rebuilt.lost.blocks.iter().map(Arc::as_ptr));
        for file in rebuilt.lost.files.iter().filter(|file| file.blocks.is_some()) {
            packer.replace(file, false)?;
        }
        // Retention has gone on while they were made.
        rebuilt.blocks.iter().for_each(|block| block.pass_over());
        packer.add(rebuilt.blocks.iter().cloned())?;
        rebuilt.missing.iter().try_for_each(|times| packer.lose(*times, true, None))?;
        files.retain(|file| !rebuilt.lost.has_file(file));
        files.append(&mut packer.finish()?);
        Ok(())
    }
}
