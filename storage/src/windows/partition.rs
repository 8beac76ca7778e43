//! The blocks of one grain and time range, and the choice of which to compact.

use std::sync::Arc;

use tallymesh_protocol::time::Grain;

use super::block::Block;
use super::block::sources::Checksum;
use crate::files::FileRef;

/// Minimum number of blocks to compact before they are rolled up. Merging them early only pays if
/// windows repeat over many blocks.
const COMPACT_PENDING_BLOCKS_MIN: usize = 24;
/// Like `COMPACT_PENDING_BLOCKS_MIN`, for the hourly blocks of a day. They are consecutive and have
/// no windows in common, so merging them before the day is rolled up gains little.
const COMPACT_PENDING_HOURS_MIN: usize = 48;
/// Minimum number of blocks to compact after they were rolled up.
const COMPACT_ROLLED_UP_BLOCKS_MIN: usize = 4;
/// Maximum size of a block that is still compacted, in bytes, so that a single merge stays short.
const COMPACT_BLOCK_BYTES_MAX: usize = super::TICK_MERGE_BYTES_MAX / 4;
/// Like `COMPACT_BLOCK_BYTES_MAX`, for hourly blocks. Merging them only saves the fixed cost of a
/// block, which is negligible for larger ones.
const COMPACT_HOUR_BYTES_MAX: usize = 128 << 10;
/// Like `COMPACT_BLOCK_BYTES_MAX`, for minute blocks. Larger ones contain whole minutes and share
/// few windows, and if they were merged over a whole hour, the result would soon be too large to be
/// merged again.
const COMPACT_MINUTE_BYTES_MAX: usize = 256 << 10;
/// Number of blocks overlapping at one point in time at which they are compacted despite the limits
/// above. Such blocks come from late or repeated events and contain the same windows again and
/// again. The blocks of a normal stream are consecutive and have at most a minute in common.
const COMPACT_OVERLAPPING_BLOCKS_MIN: usize = 4;
/// When candidates are chosen, smaller blocks are treated as having this size, in bytes.
const COMPACT_BLOCK_BYTES_FLOOR: usize = 4_096;

/// A block and its status.
#[derive(Clone)]
pub(super) struct Stored {
    pub block: Arc<Block>,
    pub id: u64,
    /// Whether the windows are also included in the next coarser grain.
    pub rolled_up: bool,
    /// Position on disk, once saved.
    pub saved: Option<Saved>,
}

impl Stored {
    /// Whether a query at `grain` reads this block. Blocks of the same grain are always read, finer
    /// ones only until they are rolled up.
    pub fn is_read_at(&self, grain: Grain) -> bool {
        self.block.grain == grain || (self.block.grain < grain && !self.rolled_up)
    }
}

/// The blocks to compact.
pub(super) struct Picked {
    /// Positions in the partition, ascending.
    pub positions: Vec<usize>,
    pub why: Why,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Why {
    /// There are many small blocks. Compaction must reduce their number.
    Small,
    /// The blocks overlap at one point in time. Only one block of the result may cover that time.
    Overlapping,
}

#[derive(Default)]
pub(super) struct Partition {
    pub blocks: Vec<Stored>,
    /// Log time of the last write, which decides when the partition is closed.
    pub last_write_ms: i64,
}

impl Partition {
    /// Log time from which the partition is closed: the later of its end and its last write, plus
    /// the lateness.
    pub fn closes_ms(&self, grain: Grain, start_ms: i64, lateness_ms: i64) -> i64 {
        (start_ms + super::partition_span_ms(grain))
            .max(self.last_write_ms)
            .saturating_add(lateness_ms)
    }

    pub fn is_rolled_up(&self) -> bool {
        self.blocks.iter().all(|b| b.rolled_up)
    }

    /// The blocks before the first one that is not rolled up.
    pub fn rolled_up_first(&self) -> &[Stored] {
        &self.blocks[..self.blocks.iter().take_while(|b| b.rolled_up).count()]
    }

    /// Chooses blocks that are worth merging.
    pub fn pick_compaction(&self, grain: Grain) -> Option<Picked> {
        let (pending_min, pending_max, rolled_up_max) = match grain {
            Grain::Minute => {
                (COMPACT_PENDING_BLOCKS_MIN, COMPACT_MINUTE_BYTES_MAX, COMPACT_MINUTE_BYTES_MAX)
            }
            Grain::Hour => {
                (COMPACT_PENDING_HOURS_MIN, COMPACT_HOUR_BYTES_MAX, COMPACT_HOUR_BYTES_MAX)
            }
            Grain::Day => {
                (COMPACT_PENDING_BLOCKS_MIN, COMPACT_BLOCK_BYTES_MAX, COMPACT_BLOCK_BYTES_MAX)
            }
        };
        let of = [
            (true, COMPACT_ROLLED_UP_BLOCKS_MIN, rolled_up_max),
            (false, pending_min, pending_max),
        ];
        let by_size = of.into_iter().find_map(|(rolled_up, blocks_min, block_max)| {
            let sizes = self.blocks.iter().enumerate().filter(|(_, b)| b.rolled_up == rolled_up);
            pick_tier(
                sizes.map(|(at, b)| (size(b), at)).collect(),
                blocks_min,
                block_max,
                super::TICK_MERGE_BYTES_MAX,
            )
        });
        let picked = |positions, why| Picked { positions, why };
        let overlapping = || self.pick_overlapping(true).or_else(|| self.pick_overlapping(false));
        by_size
            .map(|positions| picked(positions, Why::Small))
            .or_else(|| Some(picked(overlapping()?, Why::Overlapping)))
    }

    /// Finds the time at which the most blocks overlap, and chooses blocks to merge among those
    /// that cover it.
    fn pick_overlapping(&self, rolled_up: bool) -> Option<Vec<usize>> {
        let blocks = || {
            self.blocks
                .iter()
                .enumerate()
                .filter(|(_, b)| b.rolled_up == rolled_up && size(b) <= COMPACT_BLOCK_BYTES_MAX)
        };
        let (mut starts, mut ends): (Vec<i64>, Vec<i64>) =
            blocks().map(|(_, b)| (b.block.first_ms, b.block.last_ms)).unzip();
        starts.sort_unstable();
        ends.sort_unstable();
        // The number of overlapping blocks is highest where one of them begins.
        let depth = |ms: i64| {
            starts.partition_point(|start| *start <= ms) - ends.partition_point(|end| *end < ms)
        };
        let deepest = starts.iter().copied().max_by_key(|ms| (depth(*ms), -ms))?;
        let holding =
            blocks().filter(|(_, b)| b.block.first_ms <= deepest && deepest <= b.block.last_ms);
        let sizes = holding.map(|(at, b)| (size(b), at)).collect();
        pick_tier(
            sizes,
            COMPACT_OVERLAPPING_BLOCKS_MIN,
            COMPACT_BLOCK_BYTES_MAX,
            super::TICK_MERGE_BYTES_MAX,
        )
    }
}

fn size(stored: &Stored) -> usize {
    stored.block.bytes().len().max(COMPACT_BLOCK_BYTES_FLOOR)
}

/// Makes a size-tiered selection from (bytes, position) pairs: takes as many blocks as possible,
/// smallest first, such that the largest is at most twice the size of the others together. Every
/// rewritten byte then ends up in a block at least 1.5 times as large as before. Returns the
/// positions, ascending.
pub(super) fn pick_tier(
    mut parts: Vec<(usize, usize)>,
    parts_min: usize,
    part_max: usize,
    total_max: usize,
) -> Option<Vec<usize>> {
    parts.retain(|&(bytes, _)| bytes <= part_max);
    if parts.len() < parts_min {
        return None;
    }
    parts.sort_unstable();
    let mut before = 0;
    let mut take = 0;
    for (n, &(bytes, _)) in parts.iter().enumerate() {
        if before + bytes > total_max {
            break;
        }
        if n > 0 && bytes <= 2 * before {
            take = n + 1;
        }
        before += bytes;
    }
    if take < parts_min {
        return None;
    }
    parts.truncate(take);
    let mut positions: Vec<usize> = parts.into_iter().map(|(_, at)| at).collect();
    positions.sort_unstable();
    Some(positions)
}

/// Position of a block on disk.
#[derive(Clone)]
pub(super) struct Saved {
    pub(super) file: Arc<FileRef>,
    pub(super) offset: u64,
    pub(super) len: u64,
    pub(super) checksum: Arc<Checksum>,
}
