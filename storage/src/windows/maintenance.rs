//! Periodic maintenance of the windows: a tick seals, rolls up, compacts and expires. Each tick
//! does a bounded amount of work, and all decisions follow from the log.

use tallymesh_protocol::time::Grain;

use super::block::Block;
use super::partition::{Partition, Picked, Stored, Why};
use super::{
    EXPIRED_LATE_PARTITIONS, OPEN_HOURS_MAX, OPEN_ROWS_MAX, SEAL_ROWS, TICK_MERGE_BYTES_MAX,
    WindowStore, make, partition_span_ms, partition_start_ms,
};

/// Maximum capacity, in rows, of the empty buffers that are kept for reuse: about 10 MB for 16
/// shards. Without this limit they would hold a tenth of all memory.
const SPARE_ROWS_MAX: usize = 16_384;
/// Compaction splits its output at this size, in bytes. A single block for a whole partition would
/// overlap with all later blocks and soon be too large to be merged with them.
const COMPACTED_BLOCK_BYTES: usize = 1 << 20;
const fn cut_bytes(grain: Grain) -> usize {
    match grain {
        Grain::Minute | Grain::Hour => COMPACTED_BLOCK_BYTES,
        // Blocks of daily windows are not split.
        Grain::Day => usize::MAX,
    }
}

/// Number of minutes in an hour. Sealing up to this minute includes all rows.
const WHOLE_HOUR: u64 = 60;

/// The bytes that one tick may still merge. The first merge is always allowed, whatever its size,
/// so that large blocks are not postponed for ever.
struct Budget {
    left: usize,
    touched: bool,
}

impl Budget {
    fn of_tick() -> Self {
        Self { left: TICK_MERGE_BYTES_MAX, touched: false }
    }

    /// Positions of the next blocks to roll up, as far as the budget allows.
    fn take_to_roll_up(&mut self, partition: &Partition) -> Vec<usize> {
        let blocks = partition.blocks.iter().enumerate().filter(|(_, s)| !s.rolled_up);
        blocks.take_while(|(_, s)| self.take(s.block.bytes().len())).map(|(at, _)| at).collect()
    }

    fn take(&mut self, bytes: usize) -> bool {
        if self.touched && bytes > self.left {
            return false;
        }
        self.touched = true;
        self.left = self.left.saturating_sub(bytes);
        true
    }
}

impl WindowStore {
    /// Advances the time. Must be called after the rows of each log entry, and periodically while
    /// no entries arrive. A log time earlier than the newest one seen is treated as the newest one.
    pub fn tick(&mut self, log_time_ms: i64) {
        self.log_time_ms = self.log_time_ms.max(log_time_ms);
        self.seal_full();
        self.seal_idle();
        if self.open_rows >= OPEN_ROWS_MAX || self.active_hours.len() > OPEN_HOURS_MAX {
            self.seal_longest_idle();
        }
        let mut budget = Budget::of_tick();
        self.roll_up_due(&mut budget);
        self.compact(&mut budget);
        self.expire();
    }

    fn seal_full(&mut self) {
        if !std::mem::take(&mut self.some_full) {
            return;
        }
        let hours: Vec<i64> = self.active_hour_of.keys().copied().collect();
        for hour_ms in hours {
            let hour = self.active_hour_of[&hour_ms];
            if self.active_hours[hour].rows.len() >= SEAL_ROWS {
                self.seal_closed_minutes(hour);
            }
        }
        // Recompute the flag from the rows alone, so that it has the same value as after loading a
        // snapshot.
        self.some_full = self.active_hours.iter().any(|t| t.rows.len() >= SEAL_ROWS);
    }

    fn seal_idle(&mut self) {
        if self.log_time_ms < self.idle_check_ms {
            return;
        }
        let (log_time_ms, lateness_ms) = (self.log_time_ms, self.settings.lateness_ms);
        let closed = |(&hour_ms, &hour): (&i64, &usize)| {
            (self.active_hours[hour].closes_ms(lateness_ms) <= log_time_ms).then_some(hour_ms)
        };
        let hours: Vec<i64> = self.active_hour_of.iter().filter_map(closed).collect();
        for hour_ms in hours {
            self.seal(self.active_hour_of[&hour_ms], WHOLE_HOUR);
        }
        self.idle_check_ms =
            self.active_hours.iter().map(|t| t.closes_ms(lateness_ms)).min().unwrap_or(i64::MAX);
    }

    pub(super) fn seal_longest_idle(&mut self) {
        let mut hours: Vec<(i64, i64)> =
            self.active_hours.iter().map(|t| (t.last_write_ms, t.hour_ms)).collect();
        hours.sort_unstable();
        for (_, hour_ms) in hours {
            if self.open_rows <= OPEN_ROWS_MAX / 4 * 3
                && self.active_hours.len() <= OPEN_HOURS_MAX / 4 * 3
            {
                break;
            }
            self.seal(self.active_hour_of[&hour_ms], WHOLE_HOUR);
        }
    }

    /// Seals all open rows.
    pub(super) fn seal_all(&mut self) {
        let hours: Vec<i64> = self.active_hour_of.keys().copied().collect();
        for hour_ms in hours {
            self.seal(self.active_hour_of[&hour_ms], WHOLE_HOUR);
        }
    }

    /// Seals the rows before the second-newest minute. If they are fewer than half of the hour's
    /// rows, most rows are in the latest minutes, and all rows are sealed instead.
    pub(super) fn seal_closed_minutes(&mut self, hour: usize) {
        let t = &self.active_hours[hour];
        let before = t.newest_minute().saturating_sub(1);
        let closed = t.rows.iter().filter(|r| r.minute() < before).count();
        self.seal(hour, if 2 * closed < t.rows.len() { WHOLE_HOUR } else { u64::from(before) });
    }

    /// Seals the rows of an hour that lie before minute `minutes`. There must be at least one such
    /// row.
    fn seal(&mut self, hour: usize, minutes: u64) {
        let t = &mut self.active_hours[hour];
        let (hour_ms, last_write_ms) = (t.hour_ms, t.last_write_ms);
        let block = make::seal(hour_ms, &t.rows, &t.weights, minutes);
        let rows = t.rows.len();
        t.keep(|row| u64::from(row.minute()) >= minutes);
        self.open_rows -= rows - t.rows.len();
        if t.rows.is_empty() {
            self.remove_hour(hour);
        }
        self.put(block, last_write_ms);
    }

    pub(super) fn remove_hour(&mut self, hour: usize) {
        let removed = self.active_hours.swap_remove(hour);
        self.active_hour_of.remove(&removed.hour_ms);
        if let Some(moved) = self.active_hours.get(hour) {
            self.active_hour_of.insert(moved.hour_ms, hour);
        }
        let spare: usize = self.spare_rows.iter().map(Vec::capacity).sum();
        if spare + removed.rows.capacity() <= SPARE_ROWS_MAX {
            self.spare_rows.push(removed.rows);
        }
    }

    /// Adds a new block to its partition; `write_ms` is the log time of its last row.
    fn put(&mut self, block: Block, write_ms: i64) {
        let (grain, start_ms) = (block.grain, block.partition_ms);
        // There is no coarser grain than a day.
        let stored = self.store(block, grain == Grain::Day);
        let lateness_ms = self.settings.lateness_ms;
        let partition = self.levels[grain as usize].entry(start_ms).or_default();
        self.roll_up_queue.remove(&(
            partition.closes_ms(grain, start_ms, lateness_ms),
            grain,
            start_ms,
        ));
        partition.last_write_ms = if partition.blocks.is_empty() {
            write_ms
        } else {
            partition.last_write_ms.max(write_ms)
        };
        partition.blocks.push(stored);
        if grain != Grain::Day {
            self.roll_up_queue.insert((
                partition.closes_ms(grain, start_ms, lateness_ms),
                grain,
                start_ms,
            ));
        }
        self.compaction_queue.insert((grain, start_ms));
    }

    /// Queues all partitions again for rolling up and compaction.
    pub(super) fn queue_partitions(&mut self) {
        self.roll_up_queue.clear();
        for grain in Grain::ALL {
            for (&start_ms, partition) in &self.levels[grain as usize] {
                if !partition.is_rolled_up() {
                    self.roll_up_queue.insert((
                        partition.closes_ms(grain, start_ms, self.settings.lateness_ms),
                        grain,
                        start_ms,
                    ));
                }
                self.compaction_queue.insert((grain, start_ms));
            }
        }
    }

    /// The partitions that could be compacted, but are not queued for it. Removing blocks or
    /// windows queues nothing, although it can make others worth merging. A replica that loads a
    /// snapshot must not merge them either, or its blocks would differ from those of the others.
    pub(super) fn not_queued(&self) -> Vec<(Grain, i64)> {
        let of_grain = |grain: Grain| {
            self.levels[grain as usize].iter().filter_map(move |(&start_ms, partition)| {
                let is_one = partition.blocks.len() > 1
                    && !self.compaction_queue.contains(&(grain, start_ms))
                    && partition.pick_compaction(grain).is_some();
                is_one.then_some((grain, start_ms))
            })
        };
        Grain::ALL.into_iter().flat_map(of_grain).collect()
    }

    /// The partitions that are queued for compaction, but have nothing to merge. That may change
    /// before their turn comes, so a replica that loads a snapshot has to queue these and no others.
    pub(super) fn also_queued(&self) -> Vec<(Grain, i64)> {
        self.compaction_queue.iter().copied().filter(|&one| !self.can_compact(one)).collect()
    }

    pub(super) fn can_compact(&self, (grain, start_ms): (Grain, i64)) -> bool {
        self.levels[grain as usize].get(&start_ms).and_then(|p| p.pick_compaction(grain)).is_some()
    }

    fn roll_up_due(&mut self, budget: &mut Budget) {
        while let Some(&due @ (due_ms, grain, start_ms)) = self.roll_up_queue.first() {
            if due_ms > self.log_time_ms {
                break;
            }
            // An hour with open rows is queued again when they are sealed.
            let open = grain == Grain::Minute && self.active_hour_of.contains_key(&start_ms);
            let partition =
                self.levels[grain as usize].get(&start_ms).filter(|p| !open && !p.is_rolled_up());
            let Some(partition) = partition else {
                self.roll_up_queue.remove(&due);
                continue;
            };
            let inputs = budget.take_to_roll_up(partition);
            if inputs.is_empty() {
                break;
            }
            self.roll_up(grain, start_ms, &inputs);
        }
    }

    /// Rolls up as much of a partition as a tick would, whether it is closed or not. Returns
    /// `false` if there is nothing to roll up.
    pub(super) fn roll_up_early(&mut self, grain: Grain, start_ms: i64) -> bool {
        let Some(partition) = self.levels[grain as usize].get(&start_ms) else { return false };
        let inputs = Budget::of_tick().take_to_roll_up(partition);
        if inputs.is_empty() {
            return false;
        }
        if partition.blocks.iter().filter(|s| !s.rolled_up).count() == inputs.len() {
            // The partition may be gone and begun anew before this is due. A replica that loaded a
            // snapshot meanwhile would then roll it up later than this one.
            let closes_ms = partition.closes_ms(grain, start_ms, self.settings.lateness_ms);
            self.roll_up_queue.remove(&(closes_ms, grain, start_ms));
        }
        self.roll_up(grain, start_ms, &inputs);
        true
    }

    fn roll_up(&mut self, grain: Grain, start_ms: i64, inputs: &[usize]) {
        let coarser = if grain == Grain::Minute { Grain::Hour } else { Grain::Day };
        let Some(partition) = self.levels[grain as usize].get_mut(&start_ms) else { return };
        let blocks: Vec<&Block> = inputs.iter().map(|&at| &*partition.blocks[at].block).collect();
        let block = make::merge(&blocks, coarser, partition_start_ms(coarser, start_ms));
        inputs.iter().for_each(|&at| partition.blocks[at].rolled_up = true);
        self.compaction_queue.insert((grain, start_ms));
        self.put(block, self.log_time_ms);
    }

    fn compact(&mut self, budget: &mut Budget) {
        while let Some(&(grain, start_ms)) = self.compaction_queue.first() {
            let picked = self.levels[grain as usize]
                .get(&start_ms)
                .and_then(|p| Some((p, p.pick_compaction(grain)?)));
            let Some((partition, Picked { positions, why })) = picked else {
                self.compaction_queue.pop_first();
                continue;
            };
            let inputs: Vec<&Stored> = positions.iter().map(|&at| &partition.blocks[at]).collect();
            if !budget.take(inputs.iter().map(|s| s.block.bytes().len()).sum()) {
                break;
            }
            let blocks: Vec<&Block> = inputs.iter().map(|s| &*s.block).collect();
            let rolled_up = inputs[0].rolled_up;
            let mut made = make::merge_cut(&blocks, grain, start_ms, cut_bytes(grain));
            if why == Why::Small && made.len() >= blocks.len() {
                // Merge into a single block; otherwise the same blocks would be merged again and
                // again.
                made = vec![make::merge(&blocks, grain, start_ms)];
            }
            let stored: Vec<Stored> =
                made.into_iter().map(|block| self.store(block, rolled_up)).collect();
            if let Some(partition) = self.levels[grain as usize].get_mut(&start_ms) {
                positions.iter().rev().for_each(|&at| drop(partition.blocks.remove(at)));
                partition.blocks.splice(positions[0]..positions[0], stored);
            }
        }
    }

    /// Deletes expired windows.
    fn expire(&mut self) {
        for grain in Grain::ALL {
            if let Some(kept_ms) = self.settings.retention_ms(grain) {
                self.history.expired +=
                    self.drop_before(grain, self.log_time_ms.saturating_sub(kept_ms));
            }
        }
    }

    /// Deletes the windows that began before a time, and returns their number. Partitions are
    /// deleted with a delay, so that a query that was planned just before still finds them.
    pub(super) fn drop_before(&mut self, grain: Grain, kept_from_ms: i64) -> u64 {
        let before_ms =
            kept_from_ms.saturating_sub(EXPIRED_LATE_PARTITIONS * partition_span_ms(grain));
        // Blocks that are not rolled up yet are still needed. A later tick deletes them.
        let expired = |(&start_ms, p): (&i64, &Partition)| p.is_rolled_up().then_some(start_ms);
        let starts: Vec<i64> =
            self.levels[grain as usize].range(..=before_ms).filter_map(expired).collect();
        let gone =
            starts.iter().filter_map(|start_ms| self.levels[grain as usize].remove(start_ms));
        let windows = gone
            .flat_map(|partition| partition.blocks)
            .map(|stored| stored.block.windows() as u64)
            .sum::<u64>();
        windows + self.expire_history(grain, before_ms)
    }
}
