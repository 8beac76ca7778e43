//! Replaces the windows of some keys by windows from another store. The new blocks are added beside
//! the existing ones, like late blocks, so the log entry that does this has nothing to merge.

use std::collections::{BTreeMap, BTreeSet};

use tallymesh_protocol::replay::{Days, is_within};
use tallymesh_protocol::time::Grain;

use super::partition::Stored;
use super::rewrite::has_any;
use super::{WindowStore, partition_span_ms};

/// Whether windows of a partition may begin on one of these days.
fn touches(days: &[Days], grain: Grain, start_ms: i64) -> bool {
    let end_ms = start_ms.saturating_add(partition_span_ms(grain));
    days.get(days.partition_point(|stretch| stretch.to_ms <= start_ms))
        .is_some_and(|stretch| stretch.from_ms < end_ms)
}

impl WindowStore {
    /// Size of the blocks that [`Self::take_out`] would rewrite.
    pub fn bytes_with(&self, is_gone: &dyn Fn(u32) -> bool, days: &[Days]) -> u64 {
        let partitions = Grain::ALL.into_iter().flat_map(|grain| {
            self.levels[grain as usize]
                .iter()
                .filter(move |(start_ms, _)| touches(days, grain, **start_ms))
                .map(|(_, partition)| partition)
        });
        let is_out = |key: u32, start_ms: i64| is_gone(key) && is_within(days, start_ms);
        let blocks = partitions
            .flat_map(|partition| &partition.blocks)
            .filter(|stored| has_any(&stored.block, &is_out));
        blocks.map(|stored| stored.block.bytes().len() as u64).sum()
    }

    /// Removes the windows and open rows of some keys and days, and collects the hours in which
    /// something was removed.
    pub fn take_out(
        &mut self,
        is_gone: &dyn Fn(u32) -> bool,
        days: &[Days],
        hours: &mut BTreeSet<i64>,
    ) {
        let open: Vec<i64> = self
            .active_hour_of
            .keys()
            .copied()
            .filter(|hour_ms| is_within(days, *hour_ms))
            .collect();
        for hour_ms in open {
            let at = self.active_hour_of[&hour_ms];
            let hour = &mut self.active_hours[at];
            let before = hour.rows.len();
            hour.keep(|row| !is_gone(row.key));
            let gone = before - hour.rows.len();
            if gone == 0 {
                continue;
            }
            hours.insert(hour_ms);
            self.open_rows -= gone;
            if self.active_hours[at].rows.is_empty() {
                self.remove_hour(at);
            }
        }
        self.some_full = self.active_hours.iter().any(|hour| hour.rows.len() >= super::SEAL_ROWS);
        let is_out = |key: u32, start_ms: i64| is_gone(key) && is_within(days, start_ms);
        for grain in Grain::ALL {
            let next_block_id = &mut self.next_block_id;
            self.levels[grain as usize].retain(|start_ms, partition| {
                if !touches(days, grain, *start_ms) {
                    return true;
                }
                partition.take_out(next_block_id, &is_out, &mut |start_ms| {
                    hours.extend([Grain::Hour.floor(start_ms)])
                });
                !partition.blocks.is_empty()
            });
        }
    }

    /// Adds everything from another store, and collects the hours that it covers.
    pub fn take_in(&mut self, mut other: Self, hours: &mut BTreeSet<i64>) {
        other.seal_all();
        for (grain, level) in Grain::ALL.into_iter().zip(other.levels) {
            for (start_ms, from) in level {
                for columns in from.blocks.iter().map(|stored| stored.block.counts_or_panic()) {
                    hours.extend(
                        (0..columns.starts.len()).map(|at| Grain::Hour.floor(columns.start_ms(at))),
                    );
                }
                // The position of these blocks on disk is only known to saves of the other store,
                // so they are written again.
                let blocks: Vec<Stored> =
                    from.blocks.into_iter().map(|stored| self.numbered(stored)).collect();
                let lateness_ms = self.settings.lateness_ms;
                let partition = self.levels[grain as usize].entry(start_ms).or_default();
                self.roll_up_queue.remove(&(
                    partition.closes_ms(grain, start_ms, lateness_ms),
                    grain,
                    start_ms,
                ));
                partition.last_write_ms = if partition.blocks.is_empty() {
                    from.last_write_ms
                } else {
                    partition.last_write_ms.max(from.last_write_ms)
                };
                partition.blocks.extend(blocks);
                if !partition.is_rolled_up() {
                    self.roll_up_queue.insert((
                        partition.closes_ms(grain, start_ms, lateness_ms),
                        grain,
                        start_ms,
                    ));
                }
                self.compaction_queue.insert((grain, start_ms));
            }
        }
    }

    fn numbered(&mut self, stored: Stored) -> Stored {
        self.next_block_id += 1;
        Stored { id: self.next_block_id, saved: None, ..stored }
    }

    /// Size of blocks and open rows, in bytes.
    pub fn bytes(&self) -> u64 {
        let blocks =
            self.levels.iter().flat_map(BTreeMap::values).flat_map(|partition| &partition.blocks);
        blocks.map(|stored| stored.block.bytes().len() as u64).sum::<u64>()
            + (self.open_rows * size_of::<super::OpenRow>()) as u64
    }
}
