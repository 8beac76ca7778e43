//! Selects the blocks to move into history files.

mod rows;
mod sorted;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use tallymesh_protocol::history::{LEAVING_PARTITIONS_MAX, LeavingBlocks, Move};
use tallymesh_protocol::time::{Grain, HOUR_MS, month_of};

use super::fingerprint;
use crate::StorageError;
use crate::windows::WindowStore;
use crate::windows::block::Block;
use crate::windows::block::sources::Sources;
use crate::windows::partition::{Partition, Stored};
use crate::windows::rewrite::without;
pub use rows::{LeavingRow, PlainRow, PlainValues};
pub use sorted::{LeavingFile, LeavingFiles};

/// Maximum total size of the blocks that are moved together, in bytes, unless a single block is
/// larger. Sorting their windows takes up to five times as much memory.
const LEAVING_BYTES_MAX: u64 = 8 << 20;
/// Closed blocks stay in memory until their size reaches the budget divided by this number, so that
/// files are few and reasonably large.
const LEAVING_SHARE: u64 = 16;
/// A partition of daily windows covers a month. To free its keys earlier, it can be moved once
/// nothing has been written to it for this long.
const QUIET_MS: i64 = HOUR_MS;
/// Late events may never leave it quiet for so long. It is therefore also moved once for each new
/// day, and whenever it has this many windows, so that a few events do not make a file each.
const UNQUIET_WINDOWS_MIN: usize = 1_024;

/// Blocks that can be moved, at one log index.
pub struct Leaving {
    pub grain: Grain,
    partitions: Vec<LeavingBlocks>,
    blocks: Vec<Arc<Block>>,
}

impl WindowStore {
    /// Selects the blocks to move so that the remaining ones take at most `bytes_max`: the oldest
    /// blocks of the finest grain that has enough of them. Late blocks for times that were already
    /// moved go into separate files, once there are enough for a file; otherwise each file would
    /// span all of history and every query would have to open it. Everything that began before
    /// `before_ms` can be moved even if there is enough memory. Returns `None` if too little is
    /// closed yet; then [`Self::leaving_early`] may find more.
    pub fn leaving(&self, bytes_max: u64, before_ms: Option<i64>) -> Option<Leaving> {
        let bytes = self.block_bytes();
        let enough = (bytes_max / LEAVING_SHARE).clamp(1, LEAVING_BYTES_MAX);
        let kinds = || Grain::ALL.into_iter().flat_map(|grain| [(grain, false), (grain, true)]);
        let over = (bytes > bytes_max).then(|| {
            let wanted = (bytes - bytes_max + enough).min(LEAVING_BYTES_MAX);
            kinds().find_map(|(grain, late)| self.leaving_of(grain, late, enough..wanted, None))
        });
        let old = || {
            let before_ms = before_ms?;
            kinds().find_map(|(grain, late)| {
                self.leaving_of(grain, late, 1..LEAVING_BYTES_MAX, Some(before_ms))
            })
        };
        over.flatten().or_else(old)
    }

    /// Size of all blocks, in bytes.
    pub(super) fn block_bytes(&self) -> u64 {
        let partitions = self.levels.iter().flat_map(BTreeMap::values);
        partitions.map(|partition| bytes_of(&partition.blocks)).sum()
    }

    /// Selects blocks of one grain, up to `wanted.end` bytes. The selection stops at the end of a
    /// month if it has at least `wanted.start` bytes by then. Returns `None` if it has fewer and
    /// could still grow.
    fn leaving_of(
        &self,
        grain: Grain,
        late: bool,
        wanted: Range<u64>,
        before_ms: Option<i64>,
    ) -> Option<Leaving> {
        let mut leaving = Leaving::new(grain);
        let mut taken = 0;
        let left_ms = self
            .history
            .files
            .iter()
            .filter(|kept| kept.file.grain == grain)
            .map(|kept| kept.file.to_ms)
            .max()
            .unwrap_or(i64::MIN);
        let may_leave = |(start_ms, partition): &(&i64, &Partition)| {
            let frees_keys = before_ms.is_some()
                && grain == Grain::Day
                && self.is_worth_a_file(partition, left_ms);
            let is_closed = frees_keys
                || partition.closes_ms(grain, **start_ms, self.settings.lateness_ms)
                    <= self.log_time_ms;
            (**start_ms < left_ms) == late
                && is_closed
                && partition.is_rolled_up()
                && before_ms.is_none_or(|before_ms| **start_ms < before_ms)
        };
        let mut month = None;
        for (&start_ms, partition) in
            self.levels[grain as usize].iter().filter(may_leave).take(LEAVING_PARTITIONS_MAX)
        {
            // Each month becomes a file of its own. A month with little data, or little left, must
            // not wait for more, because that would keep all later months in memory. A partition of
            // days can span two months.
            let is_next_month = month
                .replace(month_of(start_ms))
                .is_some_and(|before| before != month_of(start_ms));
            if taken >= wanted.end
                || (taken >= wanted.start && is_next_month && grain != Grain::Day)
            {
                break;
            }
            let blocks = leaving.take(start_ms, partition, &mut taken, false);
            if blocks < partition.blocks.len() {
                // The next block does not fit, so waiting would not make the selection any larger.
                return Some(leaving);
            }
        }
        (taken >= wanted.start || leaving.partitions.len() >= LEAVING_PARTITIONS_MAX)
            .then_some(leaving)
    }

    /// Whether a partition of days that is not closed should be moved to free its keys. The days in
    /// files end at `left_ms`.
    fn is_worth_a_file(&self, partition: &Partition, left_ms: i64) -> bool {
        let blocks = || partition.blocks.iter().map(|stored| &stored.block);
        partition.last_write_ms.saturating_add(QUIET_MS) <= self.log_time_ms
            || blocks().any(|block| block.last_ms >= left_ms)
            || blocks().map(|block| block.windows()).sum::<usize>() >= UNQUIET_WINDOWS_MIN
    }

    /// Start of the oldest window of a grain in blocks and history files, UTC milliseconds.
    pub fn oldest_window_ms(&self, grain: Grain, with_stored: bool) -> Option<i64> {
        let files = self
            .history
            .files
            .iter()
            .filter(|kept| kept.file.grain == grain && (with_stored || !kept.is_stored()));
        files
            .map(|kept| kept.file.from_ms)
            .chain(self.levels[grain as usize].first_key_value().map(|(start_ms, _)| *start_ms))
            .min()
    }

    /// Start of the oldest partition of blocks, UTC milliseconds.
    pub fn oldest_ms(&self) -> Option<i64> {
        self.levels
            .iter()
            .filter_map(BTreeMap::first_key_value)
            .map(|(start_ms, _)| *start_ms)
            .min()
    }
}

pub(super) fn bytes_of(blocks: &[Stored]) -> u64 {
    blocks.iter().map(|stored| stored.block.bytes().len() as u64).sum()
}

impl Leaving {
    pub(super) fn new(grain: Grain) -> Self {
        Self::copy_of(grain, Vec::new())
    }

    /// A selection of blocks that are copied and stay in memory.
    pub(in crate::windows) fn copy_of(grain: Grain, blocks: Vec<Arc<Block>>) -> Self {
        Self { grain, partitions: Vec::new(), blocks }
    }

    /// Adds the first blocks of a partition, as far as they are rolled up and fit, and returns
    /// their number. `taken` is the size of the selection, in bytes.
    pub(super) fn take(
        &mut self,
        start_ms: i64,
        partition: &Partition,
        taken: &mut u64,
        is_early: bool,
    ) -> usize {
        let mut blocks = 0;
        for stored in partition.rolled_up_first() {
            let bytes = stored.block.bytes().len() as u64;
            if *taken > 0 && *taken + bytes > LEAVING_BYTES_MAX {
                break;
            }
            self.blocks.push(stored.block.clone());
            (*taken, blocks) = (*taken + bytes, blocks + 1);
        }
        if blocks > 0 {
            let digest = partition.fingerprint(blocks);
            let (blocks, keys_below) = (blocks as u32, None);
            self.partitions.push(LeavingBlocks { start_ms, blocks, digest, is_early, keys_below });
        }
        blocks
    }

    /// Keeps only the first half of the blocks. Returns `false` if there is just one.
    pub fn halve(&mut self) -> bool {
        if self.blocks.len() < 2 {
            return false;
        }
        self.blocks.truncate(self.blocks.len() / 2);
        let mut rest = self.blocks.as_slice();
        self.partitions.retain_mut(|of| {
            let (own, later) = rest.split_at(rest.len().min(of.blocks as usize));
            rest = later;
            (of.blocks, of.digest) = (own.len() as u32, fingerprint(own.iter()));
            !own.is_empty()
        });
        true
    }

    /// Keeps only the windows of the lower half of the key ids. Returns `false` unless the
    /// selection is a single block with several keys.
    pub fn halve_keys(&mut self) -> bool {
        let ([block], [of]) = (&mut self.blocks[..], &mut self.partitions[..]) else {
            return false;
        };
        let mut keys: Vec<u32> =
            block.counts_or_panic().keys.iter().map(|key| key.to_native()).collect();
        keys.sort_unstable();
        keys.dedup();
        let Some(&below) = keys.get(keys.len() / 2) else { return false };
        let Some(half) = without(block, &|key, _| key >= below, &mut |_| ()) else { return false };
        // The digest remains that of the whole block, which is what the replicas have.
        (*block, of.keys_below) = (Arc::new(half), Some(below));
        true
    }

    /// Verifies the saved blocks that these are, or were made of. Call it after writing files of
    /// them, and before those are proposed.
    ///
    /// # Errors
    /// Damage. The shard then stops.
    pub fn verify(&self) -> Result<(), StorageError> {
        Sources::union(self.blocks.iter().map(|block| &block.sources)).verify()
    }

    /// Loads the pages of the blocks. Call it before reading them.
    ///
    /// # Errors
    /// The disk cannot read one.
    pub fn load(&self) -> Result<(), StorageError> {
        self.blocks.iter().try_for_each(|block| block.sources.load())
    }

    /// The log command that replaces the blocks by these files.
    pub fn into_move(self, files: Vec<tallymesh_protocol::history::HistoryFile>) -> Move {
        Move::Leave { grain: self.grain, blocks: self.partitions, files }
    }

    pub fn events(&self) -> u64 {
        self.blocks.iter().map(|block| block.events).sum()
    }
}
