//! Scans the windows for a query plan. A [`WindowView`] holds everything that the scan reads, so
//! that it runs without the shard's lock.

mod cells;
mod groups;
mod rows;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tallymesh_protocol::aggregate::{Accumulator, Distinct, Extra, Wants};
use tallymesh_protocol::query::answer::{Cell, StepCounts};
use tallymesh_protocol::query::request::{ScanPlan, Slice};
use tallymesh_protocol::time::{Grain, HOUR_MS, MINUTE_MS};
use tallymesh_protocol::weight::WEIGHT_ONE;

pub use cells::CellMap;
use groups::ClassGroups;
pub use groups::KeyGroups;
pub use rows::WindowRow;
pub(crate) use rows::{Position, WindowRows};

use super::block::Block;
use super::block::add::add_window;
use super::block::columns::ArchivedColumns;
use super::block::sections::Sections;
use super::block::totals::{Budget, Totaller, Unions, sketches_are_whole};
use super::{ActiveHour, CachedRows, OpenRow, Partition, WindowStore, make, partition_span_ms};
use crate::StorageError;

/// The group number that marks a key as not selected.
const NO_GROUP: u32 = u32::MAX;
/// Maximum number of open rows that are always read one by one. If more than this, and more than a
/// quarter of the hour's rows, are missing from its cached block, the block is rebuilt.
const LOOSE_ROWS_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScanStopped {
    #[error("more than {cells_max} cells")]
    TooManyCells { cells_max: usize },
    #[error("cancelled")]
    Cancelled,
    /// A history file has to be fetched first, or cannot be read.
    #[error("a history file cannot be read")]
    History,
    /// Windows in a mapped file are damaged. Their shard is about to stop.
    #[error("windows are damaged on this disk")]
    Damaged,
}

fn damaged(_: StorageError) -> ScanStopped {
    ScanStopped::Damaged
}

/// An open row that a query reads.
struct ViewRow {
    group: u32,
    bucket: u32,
    time_ms: i64,
    row: OpenRow,
    /// The row's weight, in millionths.
    weight: u64,
}

impl ViewRow {
    fn add_to(&self, cell: &mut Accumulator, wants: Wants) {
        let Self { time_ms, row, weight, .. } = self;
        let value = (!row.value.is_nan()).then_some(row.value);
        if *weight == WEIGHT_ONE {
            cell.add(wants, *time_ms, row.id, row.user, row.session, value);
            return;
        }
        let mut one = Accumulator::default();
        one.add(wants, *time_ms, row.id, row.user, row.session, value);
        one.weigh(*weight);
        cell.merge(&one);
    }
}

/// The data that the scan of a plan reads: shared blocks, and copies of the relevant open rows.
pub struct WindowView {
    slices: Vec<Slice>,
    groups: KeyGroups,
    blocks: Vec<(Arc<Block>, bool)>,
    cached_rows: Vec<CachedRowsView>,
    rows: Vec<ViewRow>,
    totals_budget: Arc<Budget>,
    unions: Arc<Unions>,
}

/// Open rows that are read as a block.
enum CachedRowsView {
    Made(Arc<Block>),
    /// The block has to be built from these rows, and is cached for the next query.
    ToMake {
        hour_ms: i64,
        rows: Vec<OpenRow>,
        weights: Vec<u64>,
        place: Arc<Mutex<Option<CachedRows>>>,
    },
}

impl CachedRowsView {
    fn block(&self) -> Arc<Block> {
        match self {
            Self::Made(block) => block.clone(),
            Self::ToMake { hour_ms, rows, weights, place } => {
                let block = Arc::new(make::seal(*hour_ms, rows, weights, u64::MAX));
                let mut held = place.lock();
                if held.as_ref().is_none_or(|d| d.rows < rows.len()) {
                    *held = Some(CachedRows { rows: rows.len(), block: block.clone() });
                }
                block
            }
        }
    }
}

/// Decides how the rows of an hour are read. Returns the cached block, if one is used, and the
/// number of rows in it. The remaining rows are read one by one.
fn cached_rows_of(hour: &ActiveHour) -> (Option<CachedRowsView>, usize) {
    let held = hour.cached_rows.lock().clone();
    let covered = held.as_ref().map_or(0, |d| d.rows);
    let rows = hour.rows.len();
    if rows - covered > LOOSE_ROWS_MAX.max(rows / 4) {
        let place = hour.cached_rows.clone();
        let to_make = CachedRowsView::ToMake {
            hour_ms: hour.hour_ms,
            rows: hour.rows.clone(),
            weights: hour.weights.clone(),
            place,
        };
        return (Some(to_make), rows);
    }
    (held.map(|d| CachedRowsView::Made(d.block)), covered)
}

impl WindowStore {
    /// Collects the data that `plan` reads for the selected keys. This is fast, so it may run under
    /// a lock.
    pub fn view(&self, plan: &ScanPlan, groups: KeyGroups) -> WindowView {
        if self.totals_budget.take_short() {
            self.levels
                .iter()
                .flat_map(BTreeMap::values)
                .flat_map(|p| &p.blocks)
                .for_each(|s| s.block.derived().forget_unused());
            self.unions.forget_unused();
        }
        let slices = &plan.slices;
        debug_assert!(
            slices.windows(2).all(|s| s[0].to_ms <= s[1].from_ms),
            "slices are disjoint and in time order"
        );
        let mut blocks = Vec::new();
        if let (Some(first), Some(last)) = (slices.first(), slices.last()) {
            for grain in Grain::ALL {
                let from_ms =
                    first.from_ms.saturating_sub(partition_span_ms(grain)).saturating_add(1);
                if from_ms < last.to_ms {
                    let partitions = self.levels[grain as usize].range(from_ms..last.to_ms);
                    partitions
                        .for_each(|(_, partition)| view_blocks(slices, partition, &mut blocks));
                }
            }
        }
        let (mut rows, mut cached_rows) = (Vec::new(), Vec::new());
        // Search only the hours that the slices cover, which matters for callers that read hour by
        // hour.
        let reach = slices
            .first()
            .zip(slices.last())
            .map(|(first, last)| (first.from_ms.saturating_sub(HOUR_MS - 1), last.to_ms));
        let (from_ms, to_ms) = reach.unwrap_or_default();
        let open =
            self.active_hour_of.range(from_ms..).take_while(|(hour_ms, _)| **hour_ms < to_ms);
        for hour in open.map(|(_, &hour)| &self.active_hours[hour]) {
            let bucket_of_minute: [Option<u32>; 60] = std::array::from_fn(|m| {
                slice_at(slices, hour.hour_ms + m as i64 * MINUTE_MS).map(|s| s.bucket)
            });
            if bucket_of_minute.iter().all(Option::is_none) {
                continue;
            }
            let (cached, covered) = cached_rows_of(hour);
            cached_rows.extend(cached);
            for (at, &row) in hour.rows.iter().enumerate().skip(covered) {
                let Some(bucket) = bucket_of_minute[row.minute() as usize] else { continue };
                let group = groups.get(row.key);
                if group != NO_GROUP {
                    let weight = hour.weights.get(at).copied().unwrap_or(WEIGHT_ONE);
                    rows.push(ViewRow {
                        group,
                        bucket,
                        time_ms: hour.hour_ms + i64::from(row.offset_ms),
                        row,
                        weight,
                    });
                }
            }
        }
        WindowView {
            slices: slices.clone(),
            groups,
            blocks,
            cached_rows,
            rows,
            totals_budget: self.totals_budget.clone(),
            unions: self.unions.clone(),
        }
    }

    /// [`Self::view`] and [`WindowView::scan`] in one call.
    ///
    /// # Errors
    /// More cells than `out` allows.
    pub fn scan(
        &self,
        plan: &ScanPlan,
        wants: Wants,
        groups: KeyGroups,
        out: &mut CellMap,
    ) -> Result<(), ScanStopped> {
        self.view(plan, groups).scan(wants, None, out, &|| false)
    }
}

/// The slice that contains `time_ms`.
pub(crate) fn slice_at(slices: &[Slice], time_ms: i64) -> Option<&Slice> {
    slices.get(slices.partition_point(|s| s.to_ms <= time_ms)).filter(|s| s.from_ms <= time_ms)
}

fn view_blocks(slices: &[Slice], partition: &Partition, out: &mut Vec<(Arc<Block>, bool)>) {
    for stored in &partition.blocks {
        let first = slices.partition_point(|s| s.to_ms <= stored.block.first_ms);
        let in_reach = slices[first..].iter().take_while(|s| s.from_ms <= stored.block.last_ms);
        if in_reach.into_iter().any(|s| stored.is_read_at(s.grain)) {
            out.push((stored.block.clone(), stored.rolled_up));
        }
    }
}

impl WindowView {
    /// Whether the view includes the windows of a key.
    pub fn selects(&self, key: u32) -> bool {
        self.groups.get(key) != NO_GROUP
    }

    /// Verifies what is read for `wants`, unless that was done shortly before `now`.
    ///
    /// # Errors
    /// Damage.
    pub(crate) fn verify(&self, wants: Wants, now: Duration) -> Result<(), StorageError> {
        let mut sources = self.blocks.iter().map(|(block, _)| &block.sources);
        sources.try_for_each(|sources| sources.verify_sections(Sections::of(wants), Some(now)))
    }

    /// Adds the windows to `out`. What is read is verified, unless that was done shortly before
    /// `now` (by the monotonic clock). `should_stop` is called once per block.
    ///
    /// # Errors
    /// Fails if there are more cells than `out` allows, a block is damaged, or `should_stop`
    /// returns true; `out` is then incomplete.
    pub fn scan(
        &self,
        wants: Wants,
        now: Option<Duration>,
        out: &mut CellMap,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<(), ScanStopped> {
        for (block, rolled_up) in &self.blocks {
            if should_stop() {
                return Err(ScanStopped::Cancelled);
            }
            self.scan_block(block, *rolled_up, wants, now, out)?;
        }
        for cached in &self.cached_rows {
            if should_stop() {
                return Err(ScanStopped::Cancelled);
            }
            self.scan_block(&cached.block(), false, wants, now, out)?;
        }
        for row in &self.rows {
            if wants != Wants::default() {
                row.add_to(out.cell(row.group, row.bucket)?, wants);
                continue;
            }
            out.count(row.group, row.bucket, 1)?;
            if row.weight != WEIGHT_ONE {
                out.weigh(row.group, row.bucket, i128::from(row.weight) - i128::from(WEIGHT_ONE))?;
            }
        }
        Ok(())
    }

    /// Converts the collected cells for an answer.
    pub fn finish(&self, cells: CellMap) -> (Vec<Cell>, StepCounts) {
        cells.finish(|sets| self.unions.of(sets))
    }

    fn scan_block(
        &self,
        block: &Block,
        rolled_up: bool,
        wants: Wants,
        now: Option<Duration>,
        out: &mut CellMap,
    ) -> Result<(), ScanStopped> {
        let verify = |sections| block.sources.verify_sections(sections, now).map_err(damaged);
        if let Some(groups) = &self.groups.classes {
            verify(Sections::DIRECTORY)?;
            if self.add_totals(block, rolled_up, groups, wants, now, out)? {
                return Ok(());
            }
        }
        verify(Sections::of(wants))?;
        let columns = block.columns();
        for (at, start_ms, bucket) in self.starts_read(block, rolled_up) {
            self.scan_windows(columns, columns.windows_of(at), start_ms, bucket, wants, out)?;
        }
        Ok(())
    }

    /// Returns the window starts to read in a block, each as directory entry, start time and
    /// bucket.
    fn starts_read<'a>(
        &'a self,
        block: &'a Block,
        rolled_up: bool,
    ) -> impl Iterator<Item = (usize, i64, u32)> + 'a {
        let columns = block.columns();
        // Both the starts and the slices are sorted.
        let mut next = self.slices.partition_point(|s| s.to_ms <= block.first_ms);
        (0..columns.starts.len()).filter_map(move |at| {
            let start_ms = columns.start_ms(at);
            while self.slices.get(next).is_some_and(|s| s.to_ms <= start_ms) {
                next += 1;
            }
            let slice = self.slices.get(next).filter(|s| s.from_ms <= start_ms)?;
            let is_read = block.grain == slice.grain || (block.grain < slice.grain && !rolled_up);
            is_read.then_some((at, start_ms, slice.bucket))
        })
    }

    /// Adds cached totals instead of single windows. Returns `false`, without adding anything, if
    /// the totals cannot answer the query.
    fn add_totals(
        &self,
        block: &Block,
        rolled_up: bool,
        groups: &ClassGroups,
        wants: Wants,
        now: Option<Duration>,
        out: &mut CellMap,
    ) -> Result<bool, ScanStopped> {
        // Pairs of a position in the totals and a bucket, for identity sets and bins.
        let sketches: Vec<(usize, u32)> = if !(wants.users || wants.sessions || wants.quantiles) {
            Vec::new()
        } else if !sketches_are_whole(block.grain) {
            self.starts_read(block, rolled_up).map(|(at, _, bucket)| (at, bucket)).collect()
        } else {
            let all_in_one =
                slice_at(&self.slices, block.first_ms).filter(|s| block.last_ms < s.to_ms);
            let Some(slice) = all_in_one.filter(|s| block.grain == s.grain || !rolled_up) else {
                return Ok(false);
            };
            vec![(0, slice.bucket)]
        };
        let totaller =
            Totaller { block, classes: &groups.classes, budget: &self.totals_budget, now };
        let counts = totaller.counts().map_err(damaged)?;
        for (at, _, bucket) in self.starts_read(block, rolled_up) {
            for &(class, count) in counts.of(at) {
                let group = groups.of(class);
                if group != NO_GROUP {
                    out.count(group, bucket, count)?;
                }
            }
        }
        if block.columns().weighted.is_some() {
            let extras = totaller.extras().map_err(damaged)?;
            for (at, _, bucket) in self.starts_read(block, rolled_up) {
                for &(class, events) in extras.of(at).iter().filter(|(_, events)| *events != 0) {
                    let group = groups.of(class);
                    if group != NO_GROUP {
                        out.weigh(group, bucket, events)?;
                    }
                }
            }
        }
        if wants.values || wants.last || wants.quantiles {
            let values = totaller.values().map_err(damaged)?;
            for (at, _, bucket) in self.starts_read(block, rolled_up) {
                add_each(groups, values.of(at), bucket, out, |cell, total| {
                    cell.value_count += total.count;
                    if total.is_weighted {
                        cell.add_extra(Extra { events: 0, values: total.extra });
                    }
                    cell.sum += total.sum;
                    cell.min = cell.min.min(total.min);
                    cell.max = cell.max.max(total.max);
                    if let (true, Some(last)) = (wants.last, total.last) {
                        cell.offer_last(last);
                    }
                })?;
            }
        }
        if wants.users {
            let users = totaller.users().map_err(damaged)?;
            for &(stretch, bucket) in &sketches {
                add_each(groups, users.of(stretch), bucket, out, |cell, set| {
                    cell.users.merge(&Distinct::shared(set.clone()))
                })?;
            }
        }
        if wants.sessions {
            let sessions = totaller.sessions().map_err(damaged)?;
            for &(stretch, bucket) in &sketches {
                add_each(groups, sessions.of(stretch), bucket, out, |cell, set| {
                    cell.sessions.merge(&Distinct::shared(set.clone()))
                })?;
            }
        }
        if wants.quantiles {
            let quantiles = totaller.quantiles().map_err(damaged)?;
            for &(stretch, bucket) in &sketches {
                add_each(groups, quantiles.of(stretch), bucket, out, |cell, bins| {
                    cell.quantiles.merge(bins)
                })?;
            }
        }
        Ok(true)
    }

    fn scan_windows(
        &self,
        columns: &ArchivedColumns,
        windows: Range<usize>,
        start_ms: i64,
        bucket: u32,
        wants: Wants,
        out: &mut CellMap,
    ) -> Result<(), ScanStopped> {
        let keys = &columns.keys[windows.clone()];
        if self.groups.is_few() {
            let mut from = 0;
            for &(key, group) in &self.groups.few {
                from += keys[from..].partition_point(|k| k.to_native() < key);
                if keys.get(from).is_some_and(|k| k.to_native() == key) {
                    let window = columns.window(windows.start + from, start_ms);
                    if wants == Wants::default() {
                        out.count(group, bucket, window.count())?;
                        if let Some(extra) = window.extra(false) {
                            out.weigh(group, bucket, extra.events)?;
                        }
                    } else {
                        add_window(out.cell(group, bucket)?, window, wants);
                    }
                }
            }
            return Ok(());
        }
        if wants == Wants::default() {
            if columns.weighted.is_some() {
                self.weigh_windows(columns, windows.clone(), start_ms, bucket, out)?;
            }
            return self.count_windows(columns, windows, bucket, out);
        }
        for (key, window) in keys.iter().zip(windows) {
            let group = self.groups.get(key.to_native());
            if group != NO_GROUP {
                add_window(out.cell(group, bucket)?, columns.window(window, start_ms), wants);
            }
        }
        Ok(())
    }

    /// Adjusts the counts for windows that have weights. Used when only counts are requested.
    #[cold]
    fn weigh_windows(
        &self,
        columns: &ArchivedColumns,
        windows: Range<usize>,
        start_ms: i64,
        bucket: u32,
        out: &mut CellMap,
    ) -> Result<(), ScanStopped> {
        for window in windows {
            let group = self.groups.get(columns.keys[window].to_native());
            if let (true, Some(extra)) =
                (group != NO_GROUP, columns.window(window, start_ms).extra(false))
            {
                out.weigh(group, bucket, extra.events)?;
            }
        }
        Ok(())
    }

    /// Adds the event counts of the windows. Used when only counts are requested, which is the most
    /// common query.
    fn count_windows(
        &self,
        columns: &ArchivedColumns,
        windows: Range<usize>,
        bucket: u32,
        out: &mut CellMap,
    ) -> Result<(), ScanStopped> {
        let mut keys = columns.keys[windows.clone()].iter();
        let (buckets, bucket_at) = (out.buckets as usize, bucket as usize);
        if let (Some(sums), None) = (&mut out.counts, &self.groups.classes) {
            let dense = self.groups.dense.as_slice();
            columns.counts.for_range(windows, |count| {
                let group = keys
                    .next()
                    .and_then(|key| dense.get(key.to_native() as usize))
                    .copied()
                    .unwrap_or(NO_GROUP);
                // A key that is not selected produces an out-of-range index, and is skipped.
                if let Some(sum) =
                    sums.get_mut((group as usize).saturating_mul(buckets).saturating_add(bucket_at))
                {
                    *sum += count;
                }
            });
            return Ok(());
        }
        let mut stopped = Ok(());
        columns.counts.for_range(windows, |count| {
            let group = keys.next().map_or(NO_GROUP, |key| self.groups.get(key.to_native()));
            if group != NO_GROUP && stopped.is_ok() {
                stopped = out.count(group, bucket, count);
            }
        });
        stopped
    }
}

/// Adds the totals of one start time to the cells of their groups.
fn add_each<T>(
    groups: &ClassGroups,
    totals: &[(u32, T)],
    bucket: u32,
    out: &mut CellMap,
    mut add: impl FnMut(&mut Accumulator, &T),
) -> Result<(), ScanStopped> {
    for (class, total) in totals {
        let group = groups.of(*class);
        if group != NO_GROUP {
            add(out.cell(group, bucket)?, total);
        }
    }
    Ok(())
}
