//! The time windows of one shard. Every counted row is appended to the hour it belongs to, sealed
//! into an immutable block of one-minute windows, and later rolled up into blocks of hourly and
//! daily windows.
//!
//! ```text
//! row -> open rows of its hour
//!          -- seal -->    block of minutes
//!          -- roll up --> block of hours
//!          -- roll up --> block of days
//! ```
//!
//! A query at some grain reads the blocks of that grain, the finer blocks that are not rolled up
//! yet, and the open rows. Together they contain every event exactly once. Late rows reopen an hour
//! and become small blocks beside the older ones. Rolling up only adds blocks that were not rolled
//! up before. Compaction merges blocks of similar size within a partition (one grain and time
//! range), so that the cost per event stays logarithmic.
//!
//! The state depends only on the sequence of calls, not on a clock or hash order, so that all
//! replicas agree. Each call of [`WindowStore::tick`] does a bounded amount of work and leaves the
//! rest to the next one.

mod block;
mod history;
mod maintenance;
mod make;
mod partition;
mod replace;
mod rewrite;
mod save;
mod scan;
mod sums;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use tallymesh_protocol::time::{DAY_MS, Grain, HOUR_MS, MINUTE_MS};
use tallymesh_protocol::weight::WEIGHT_ONE;

pub use block::sources::{Sources, damaged_blocks_found};
pub use history::{
    Departed, EARLY_BYTES_MIN, Early, FileKeys, FileWindow, KeptFile, KeyUse, Leaving, LeavingFile,
    LeavingFiles, LeavingRow, LostWindows, NotCounted, OpenHistory, OpenPart, Opener, OwnGone,
    PlainRow, PlainValues, Remaining, Superseded, order_of,
};
pub use save::{BlockEntry, PartitionEntry, Replaced, SavedWindows, WindowsManifest, WindowsSave};
pub use scan::{CellMap, KeyGroups, ScanStopped, WindowRow, WindowView};
pub use sums::{Content, Contents, Sums, Tally};

pub(crate) use scan::{Position, WindowRows, slice_at};

use block::Block;
pub use block::totals::{KeyClass, TOTALS_BYTES_MAX};
pub use held::Piece;
use history::History;
use partition::{Partition, Stored};

/// Once an hour has this many rows, the next tick seals its closed minutes. In a dense stream these
/// rows span several minutes; with a lower limit, more minutes would be split over two blocks.
pub const SEAL_ROWS: usize = 16_384;
/// Maximum number of open rows in one hour. Beyond it they are sealed at once.
pub const HOUR_ROWS_MAX: usize = 65_536;
/// Number of open rows in a shard at which the next tick seals the least recently written hours.
pub const OPEN_ROWS_MAX: usize = 65_536;
/// Maximum number of open rows in a shard, even within one log entry.
pub const OPEN_ROWS_HARD_MAX: usize = 4 * OPEN_ROWS_MAX;
/// Number of open hours in a shard above which the least recently written hours are sealed.
pub const OPEN_HOURS_MAX: usize = 1_024;
/// Maximum number of bytes that one tick merges.
pub const TICK_MERGE_BYTES_MAX: usize = 16 << 20;

/// Maximum magnitude of an event time, in milliseconds (285 000 years). Larger times are clamped,
/// so that arithmetic on them cannot overflow.
const TIME_MS_MAX: i64 = 1 << 53;

/// One event in one metric.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Row {
    /// Id of the metric key in the shard's key table.
    pub key: u32,
    /// Event time, UTC milliseconds.
    pub time_ms: i64,
    /// See [`tallymesh_protocol::aggregate::Last::id`].
    pub id: u64,
    /// Hashes of user and session, 0 for none.
    pub user: u64,
    pub session: u64,
    /// The event's value: a finite number, or NaN if it has none.
    pub value: f64,
    /// How many events this one stands for, in millionths.
    pub weight: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowSettings {
    /// A window is closed this long after its end or its last write, whichever is later. In
    /// milliseconds.
    pub lateness_ms: i64,
    /// How long windows of each grain are kept, in milliseconds of event time. `None` keeps them
    /// for ever.
    pub retention_minute_ms: Option<i64>,
    pub retention_hour_ms: Option<i64>,
    pub retention_day_ms: Option<i64>,
}

impl WindowSettings {
    fn retention_ms(&self, grain: Grain) -> Option<i64> {
        match grain {
            Grain::Minute => self.retention_minute_ms,
            Grain::Hour => self.retention_hour_ms,
            Grain::Day => self.retention_day_ms,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WindowStats {
    pub open_rows: u64,
    pub blocks: u64,
    /// Number of stored windows by grain: minute, hour, day. A window that is in several blocks is
    /// counted for each.
    pub windows: [u64; 3],
    /// Size of the blocks (including memory-mapped ones) and the open rows.
    pub bytes: u64,
    /// The part of `bytes` that cannot move to history files yet: open rows, the minutes of the
    /// current hour, and other open partitions while they are small.
    pub staying_bytes: u64,
    /// Memory of data that is cached for queries: totals of blocks, and open rows as blocks.
    pub totals_bytes: u64,
    /// History files: those on this machine, and those in the object store.
    pub here: HistoryStats,
    pub stored: HistoryStats,
    /// Windows that were deleted before the end of their retention because the disk was full.
    pub evicted: u64,
    /// Windows that have expired since the state was loaded.
    pub expired: u64,
    /// Start of the oldest stored window, UTC milliseconds.
    pub oldest_ms: Option<i64>,
}

/// History files of windows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryStats {
    pub files: u64,
    /// How many of the files still hold deleted or replaced rows.
    #[serde(default)]
    pub files_to_rewrite: u64,
    pub bytes: u64,
    pub windows: u64,
    #[serde(default)]
    pub events: u64,
    /// Start of the oldest window in the files, UTC milliseconds.
    pub oldest_ms: Option<i64>,
}

/// An open row, stored relative to its hour.
#[derive(Clone, Copy, Debug, PartialEq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct OpenRow {
    key: u32,
    offset_ms: u32,
    id: u64,
    user: u64,
    session: u64,
    value: f64,
}

impl OpenRow {
    fn minute(&self) -> u32 {
        self.offset_ms / MINUTE_MS as u32
    }
}

/// The open rows of one hour, in order of arrival.
struct ActiveHour {
    hour_ms: i64,
    last_write_ms: i64,
    rows: Vec<OpenRow>,
    /// Weight of each row, in millionths. Empty as long as all weights are 1.
    weights: Vec<u64>,
    offset_min_ms: u32,
    offset_max_ms: u32,
    /// The first rows as a block, cached for queries. Not part of the state.
    cached_rows: Arc<Mutex<Option<CachedRows>>>,
}

/// A cached block with the first rows of an hour. Repeated queries read it faster than single rows.
#[derive(Clone)]
struct CachedRows {
    rows: usize,
    block: Arc<Block>,
}

impl ActiveHour {
    fn new(hour_ms: i64, log_time_ms: i64, rows: Vec<OpenRow>, weights: Vec<u64>) -> Self {
        let (offset_min_ms, offset_max_ms) = (u32::MAX, 0);
        let mut hour = Self {
            hour_ms,
            last_write_ms: log_time_ms,
            rows,
            weights,
            offset_min_ms,
            offset_max_ms,
            cached_rows: Arc::default(),
        };
        hour.measure();
        hour
    }

    /// Sets the weight of the last row.
    #[cold]
    fn weigh(&mut self, weight: u64) {
        self.weights.resize(self.rows.len() - 1, WEIGHT_ONE);
        self.weights.push(weight);
    }

    /// Removes the rows for which `stays` is false.
    fn keep(&mut self, stays: impl Fn(&OpenRow) -> bool) {
        let mut rows = self.rows.iter();
        self.weights.retain(|_| rows.next().is_some_and(&stays));
        if self.weights.iter().all(|weight| *weight == WEIGHT_ONE) {
            self.weights.clear();
        }
        self.rows.retain(&stays);
        self.measure();
    }

    /// Updates the derived fields after rows were removed.
    fn measure(&mut self) {
        // Queries that are still building a block from the old rows will store it in the old cell,
        // which is no longer read.
        self.cached_rows = Arc::default();
        self.offset_min_ms = self.rows.iter().map(|r| r.offset_ms).min().unwrap_or(u32::MAX);
        self.offset_max_ms = self.rows.iter().map(|r| r.offset_ms).max().unwrap_or(0);
    }

    fn newest_minute(&self) -> u32 {
        self.offset_max_ms / MINUTE_MS as u32
    }

    /// Log time from which all minutes of the hour are closed.
    fn closes_ms(&self, lateness_ms: i64) -> i64 {
        let end_ms = self.hour_ms + i64::from(self.newest_minute() + 1) * MINUTE_MS;
        end_ms.max(self.last_write_ms).saturating_add(lateness_ms)
    }
}

/// Delay before an expired partition is deleted, in partition lengths, so that a query planned just
/// before the expiry still finds it.
const EXPIRED_LATE_PARTITIONS: i64 = 2;

/// Length of time that one partition of a grain covers.
const fn partition_span_ms(grain: Grain) -> i64 {
    match grain {
        Grain::Minute => HOUR_MS,
        Grain::Hour => DAY_MS,
        Grain::Day => 32 * DAY_MS,
    }
}

const fn partition_start_ms(grain: Grain, time_ms: i64) -> i64 {
    // Saturate, because log times can have any value.
    time_ms.saturating_sub(time_ms.rem_euclid(partition_span_ms(grain)))
}

/// Returns the event time before which windows of a grain may have been deleted, given that the
/// retention keeps windows from `kept_from_ms` onwards.
pub const fn dropped_before_ms(grain: Grain, kept_from_ms: i64) -> i64 {
    let span_ms = partition_span_ms(grain);
    let last_ms = kept_from_ms.saturating_sub(EXPIRED_LATE_PARTITIONS * span_ms);
    last_ms.saturating_sub(last_ms.rem_euclid(span_ms)).saturating_add(span_ms)
}

/// Number of [`WindowStore`]s that this process has created. Each has its own range of block ids,
/// because copies of blocks outlive the store when a replica installs a snapshot.
static STORES: AtomicU64 = AtomicU64::new(0);
const BLOCK_ID_BITS: u32 = 36;

/// The windows of one shard; see the module documentation.
pub struct WindowStore {
    settings: WindowSettings,
    /// Newest log time seen.
    log_time_ms: i64,
    /// Lower bound of the watermark: its value when the lateness setting last changed.
    watermark_min_ms: i64,
    active_hours: Vec<ActiveHour>,
    active_hour_of: BTreeMap<i64, usize>,
    /// Index of the hour that received the last row.
    current: usize,
    open_rows: usize,
    /// Whether an hour has reached [`SEAL_ROWS`].
    some_full: bool,
    /// No hour closes before this log time.
    idle_check_ms: i64,
    spare_rows: Vec<Vec<OpenRow>>,
    /// The partitions of each grain by start time.
    levels: [BTreeMap<i64, Partition>; 3],
    /// Partitions that may have blocks to roll up: (log time at which this is due, grain, start).
    roll_up_queue: BTreeSet<(i64, Grain, i64)>,
    /// Partitions that may have blocks to compact.
    compaction_queue: BTreeSet<(Grain, i64)>,
    history: History,
    /// Id of the next block. Ids distinguish blocks within this process and are not part of the
    /// state.
    next_block_id: u64,
    /// Memory for cached totals of blocks. Not part of the state.
    totals_budget: Arc<block::totals::Budget>,
    unions: Arc<block::totals::Unions>,
}

impl WindowStore {
    pub fn new(settings: WindowSettings) -> Self {
        let totals_budget = Arc::new(block::totals::Budget::new(TOTALS_BYTES_MAX));
        Self {
            settings,
            log_time_ms: i64::MIN,
            watermark_min_ms: i64::MIN,
            active_hours: Vec::new(),
            active_hour_of: BTreeMap::new(),
            current: 0,
            open_rows: 0,
            some_full: false,
            idle_check_ms: i64::MAX,
            spare_rows: Vec::new(),
            levels: Default::default(),
            roll_up_queue: BTreeSet::new(),
            compaction_queue: BTreeSet::new(),
            history: History::default(),
            next_block_id: STORES.fetch_add(1, Ordering::Relaxed) << BLOCK_ID_BITS,
            unions: Arc::new(block::totals::Unions::new(totals_budget.clone())),
            totals_budget,
        }
    }

    pub fn set_settings(&mut self, settings: WindowSettings) {
        if self.log_time_ms > i64::MIN {
            self.watermark_min_ms = self.watermark_ms(self.log_time_ms);
        }
        self.settings = settings;
        self.reschedule();
    }

    /// Works out from the windows alone when they are sealed, rolled up and compacted. This is
    /// needed after [`Self::take_out`], which leaves the times of what it has removed.
    pub fn reschedule(&mut self) {
        self.idle_check_ms = i64::MIN;
        self.queue_partitions();
    }

    /// Adds a row that arrived at `log_time_ms`. Always inlined, because a call per row, with the
    /// row passed through memory, would take longer than the work itself.
    #[inline(always)]
    pub fn append(&mut self, log_time_ms: i64, row: Row) {
        let time_ms = row.time_ms.clamp(-TIME_MS_MAX, TIME_MS_MAX);
        let hour_ms = Grain::Hour.floor(time_ms);
        if self.active_hours.get(self.current).is_none_or(|t| t.hour_ms != hour_ms) {
            self.switch_hour(hour_ms, log_time_ms);
        }
        let hour = &mut self.active_hours[self.current];
        let offset_ms = (time_ms - hour_ms) as u32;
        let Row { key, id, user, session, value, weight, .. } = row;
        hour.rows.push(OpenRow { key, offset_ms, id, user, session, value });
        if weight != WEIGHT_ONE || !hour.weights.is_empty() {
            hour.weigh(weight);
        }
        hour.offset_min_ms = hour.offset_min_ms.min(offset_ms);
        hour.offset_max_ms = hour.offset_max_ms.max(offset_ms);
        hour.last_write_ms = hour.last_write_ms.max(log_time_ms);
        self.open_rows += 1;
        if hour.rows.len() >= SEAL_ROWS {
            self.some_full = true;
            if hour.rows.len() >= HOUR_ROWS_MAX {
                self.seal_closed_minutes(self.current);
            }
        }
        if self.open_rows >= OPEN_ROWS_HARD_MAX {
            self.seal_longest_idle();
        }
    }

    #[cold]
    fn switch_hour(&mut self, hour_ms: i64, log_time_ms: i64) {
        if let Some(&hour) = self.active_hour_of.get(&hour_ms) {
            self.current = hour;
            return;
        }
        self.current = self.active_hours.len();
        self.active_hour_of.insert(hour_ms, self.current);
        let rows = self.spare_rows.pop().unwrap_or_default();
        self.active_hours.push(ActiveHour::new(hour_ms, log_time_ms, rows, Vec::new()));
        self.idle_check_ms =
            self.idle_check_ms.min(log_time_ms.saturating_add(self.settings.lateness_ms));
    }

    /// The watermark at a log time: the event time up to which all events that arrived in time are
    /// counted, UTC milliseconds. It is `lateness` behind the log time and never goes back. Late
    /// rows before it reopen their windows and are reported separately.
    pub fn watermark_ms(&self, log_time_ms: i64) -> i64 {
        Grain::Minute
            .floor(log_time_ms.saturating_sub(self.settings.lateness_ms).max(-TIME_MS_MAX))
            .max(self.watermark_min_ms)
    }

    /// Event time before which windows of a grain are expired, UTC milliseconds. `None` if they are
    /// kept for ever.
    pub fn expired_before_ms(&self, grain: Grain) -> Option<i64> {
        self.settings.retention_ms(grain).map(|kept_ms| self.log_time_ms.saturating_sub(kept_ms))
    }

    /// The days (their start, UTC milliseconds) with windows of a grain.
    pub fn days(&self, grain: Grain) -> BTreeSet<i64> {
        let stored = self
            .levels
            .iter()
            .flat_map(BTreeMap::values)
            .flat_map(|partition| &partition.blocks)
            .filter(|stored| stored.is_read_at(grain));
        let whole = stored.flat_map(|stored| {
            let days = Grain::Day.floor(stored.block.first_ms)..=stored.block.last_ms;
            days.step_by(DAY_MS as usize)
        });
        whole.chain(self.active_hours.iter().map(|hour| Grain::Day.floor(hour.hour_ms))).collect()
    }

    /// Log time from which a tick would seal, roll up or compact something. `None` if only new rows
    /// or the end of a retention can cause work.
    pub fn due_ms(&self) -> Option<i64> {
        if self.some_full || !self.compaction_queue.is_empty() {
            return Some(self.log_time_ms);
        }
        let roll_up_ms = self.roll_up_queue.first().map_or(i64::MAX, |&(due_ms, ..)| due_ms);
        Some(self.idle_check_ms.min(roll_up_ms)).filter(|&due_ms| due_ms < i64::MAX)
    }

    pub fn stats(&self) -> WindowStats {
        let mut stats = WindowStats { open_rows: self.open_rows as u64, ..WindowStats::default() };
        stats.totals_bytes = self.totals_budget.used_bytes() as u64;
        (stats.here, stats.stored, stats.evicted) = self.history.stats();
        (stats.oldest_ms, stats.expired) = (self.oldest_ms(), self.history.expired);
        let cached = self
            .active_hours
            .iter()
            .map(|t| t.cached_rows.lock().as_ref().map_or(0, |d| d.block.bytes().len() as u64));
        stats.totals_bytes += cached.sum::<u64>();
        let weights: usize = self.active_hours.iter().map(|t| t.weights.len()).sum();
        stats.bytes = (self.open_rows * size_of::<OpenRow>() + weights * size_of::<u64>()) as u64;
        stats.staying_bytes = stats.bytes + self.staying_bytes();
        for stored in self.levels.iter().flat_map(BTreeMap::values).flat_map(|p| &p.blocks) {
            stats.blocks += 1;
            stats.windows[stored.block.grain as usize] += stored.block.windows() as u64;
            stats.bytes += stored.block.bytes().len() as u64;
        }
        stats
    }

    /// Returns a checksum of the counts, for tests. It does not depend on whether rows have been
    /// sealed, rolled up, compacted or saved.
    #[cfg(test)]
    pub fn count_checksum(&self) -> u64 {
        // The sum of hash times count over all windows does not depend on how the counts are spread
        // over blocks.
        let mut sum = 0u64;
        let mut add =
            |grain: Grain, time_ms: i64, key: u32, count: u64, values: u64, weight: Option<u64>| {
                let seed = u64::from(key) << 2 | grain as u64;
                let window = mix(mix(seed).wrapping_add(grain.floor(time_ms) as u64));
                sum = sum
                    .wrapping_add(window.wrapping_mul(count))
                    .wrapping_add(mix(window).wrapping_mul(values));
                if let Some(weight) = weight {
                    let extra = weight.wrapping_sub(count.wrapping_mul(WEIGHT_ONE));
                    sum = sum.wrapping_add(mix(!window).wrapping_mul(extra));
                }
            };
        for stored in self.levels.iter().flat_map(BTreeMap::values).flat_map(|p| &p.blocks) {
            let columns = stored.block.columns();
            for (at, window) in (0..columns.starts.len())
                .flat_map(|at| columns.windows_of(at).map(move |w| (at, w)))
            {
                let view = columns.window(window, columns.start_ms(at));
                let (values, weight) =
                    (view.values().map_or(0, |v| v.count), view.weights().map(|w| w.events));
                for grain in Grain::ALL.into_iter().filter(|&g| stored.is_read_at(g)) {
                    add(
                        grain,
                        columns.start_ms(at),
                        columns.keys[window].to_native(),
                        view.count(),
                        values,
                        weight,
                    );
                }
            }
        }
        for (hour, (at, row)) in
            self.active_hours.iter().flat_map(|t| t.rows.iter().enumerate().map(move |r| (t, r)))
        {
            let (time_ms, weight) =
                (hour.hour_ms + i64::from(row.offset_ms), hour.weights.get(at).copied());
            Grain::ALL.into_iter().for_each(|grain| {
                add(grain, time_ms, row.key, 1, u64::from(!row.value.is_nan()), weight)
            });
        }
        sum
    }

    fn store(&mut self, block: Block, rolled_up: bool) -> Stored {
        self.next_block_id += 1;
        Stored { block: Arc::new(block), id: self.next_block_id, rolled_up, saved: None }
    }
}

/// The finaliser of SplitMix64 (Steele, Lea, Flood 2014).
#[cfg(test)]
fn mix(mut x: u64) -> u64 {
    x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

mod held;
#[cfg(test)]
mod tests;
