//! Replays recompute the windows of a metric from raw events ([`tallymesh_protocol::replay`]). The
//! new windows are built in a separate store and replace the old ones with a single log entry.
//! Every answer therefore comes entirely from the old windows or entirely from the new ones.

mod holders;
mod save;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use tallymesh_protocol::event::batch;
use tallymesh_protocol::history::OfMetric;
use tallymesh_protocol::key::MetricKind;
use tallymesh_protocol::replay::deleted::DeletedEvents;
use tallymesh_protocol::replay::{Days, ReplayEntry, ReplayOf, ReplayStep, is_within};
use tallymesh_protocol::time::{Grain, HOUR_MS};

pub use holders::{Deletion, Holders};
pub use save::{ReplaysManifest, ReplaysSave, SavedReplays};

use super::apply::{PartKeys, hash_of};
use super::keys::{KeyTable, MetricKeys};
use super::{ShardState, window_settings};
use crate::StorageError;
use crate::windows::{Row, Superseded, WindowSettings, WindowStore};

/// Maximum number of finished replays that are remembered. By the time a replay is forgotten, the
/// caller that started it has seen its result.
const OVER_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Replays {
    /// Numbers of the finished replays, the newest last.
    over: VecDeque<u64>,
    /// The last entry that replaced windows; 0 for none.
    swapped_index: u64,
    running: Option<Box<Running>>,
}

struct Running {
    attempt: u64,
    of: ReplayOf,
    /// New events, from this event number onwards, are counted into both the old and the new
    /// windows as they arrive.
    border: u64,
    /// Number of batches of earlier events, to count or to delete, that have been received so far.
    pieces: u64,
    is_whole: bool,
    windows: WindowStore,
    /// Events that will be deleted when the windows are replaced, and their days.
    taken: Arc<DeletedEvents>,
    taken_of: Vec<Days>,
    /// The events in the new windows, by number of the metric and start of the day. Snapshots do
    /// not keep this, because only the leader that is reading the events needs it.
    counted: BTreeMap<u32, BTreeMap<i64, EventCounts>>,
    /// Whether an earlier event has found its budget used up. Long texts are `__other__` without
    /// that. Snapshots do not keep this either.
    has_overflowed: bool,
}

/// A metric whose new windows count events as `__other__`, because its budget of keys is used up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overflow {
    pub of: OfMetric,
    /// By start of the day, UTC milliseconds.
    pub days: BTreeMap<i64, EventCounts>,
}

/// The events in some windows of a metric.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventCounts {
    pub events: u64,
    /// Those that are counted as `__other__`.
    pub beyond: u64,
}

/// Progress of a replay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplayStatus {
    pub number: u64,
    pub attempt: u64,
    /// Raw events with a lower event number than this must be supplied to the replay.
    pub border: u64,
    pub is_whole: bool,
    /// Number of events to be deleted, so far.
    pub taken: u64,
    /// Memory of the new windows.
    pub bytes: u64,
    /// Size of the blocks that have to be rewritten when the windows are replaced. They are all
    /// rewritten by a single log entry.
    pub bytes_replaced: u64,
}

impl Replays {
    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Numbers of the metrics whose rows are also counted into the new windows.
    pub fn metrics(&self, keys: &KeyTable) -> Option<Vec<u32>> {
        let of = &self.running.as_ref()?.of;
        let kind =
            |of: &OfMetric| if of.is_defined { MetricKind::Defined } else { MetricKind::Default };
        let number = |of: &OfMetric| {
            keys.metric(kind(of), &of.tenant, &of.metric).map(|metric| metric.number)
        };
        Some(of.all().iter().filter_map(number).collect())
    }

    #[cold]
    pub fn append(&mut self, log_time_ms: i64, row: Row, keys: &KeyTable) {
        if let Some(running) =
            self.running.as_mut().filter(|running| is_within(&running.of.days, row.time_ms))
        {
            let metric = &keys.metrics()[keys.metric_of()[row.key as usize] as usize];
            let days = running.counted.entry(metric.number).or_default();
            let day = days.entry(Grain::Day.floor(row.time_ms)).or_default();
            day.events += 1;
            day.beyond += u64::from(metric.others.contains(&row.key));
            running.windows.append(log_time_ms, row);
        }
    }

    pub fn tick(&mut self, log_time_ms: i64) {
        if let Some(running) = &mut self.running {
            running.windows.tick(log_time_ms);
        }
    }

    pub fn set_settings(&mut self, settings: WindowSettings) {
        if let Some(running) = &mut self.running {
            running.windows.set_settings(settings);
        }
    }

    fn end(&mut self, number: u64) {
        self.over.push_back(number);
        if self.over.len() > OVER_MAX {
            self.over.pop_front();
        }
    }
}

/// Returns a predicate that tests whether a key belongs to one of the metrics.
fn is_of<'a>(metric_of: &'a [u32], metrics: &'a [u32]) -> impl Fn(u32) -> bool + 'a {
    move |key| metric_of.get(key as usize).is_some_and(|metric| metrics.contains(metric))
}

impl ShardState {
    /// Whether a replay is finished on this shard, successfully or not.
    pub fn has_replayed(&self, number: u64) -> bool {
        self.replays.over.contains(&number)
    }

    /// Number of the replay that finished last, successfully or not.
    pub fn last_replay(&self) -> Option<u64> {
        self.replays.over.back().copied()
    }

    /// Returns those of `ids` that deduplication would recognise.
    ///
    /// # Errors
    /// I/O errors.
    pub fn known_ids(&self, ids: &[u128]) -> Result<Vec<u128>, StorageError> {
        self.dedup.known(ids)
    }

    /// Returns how many more event ids deduplication can be told to forget at the moment.
    pub fn forgets_more(&self) -> usize {
        self.dedup.forgets_more()
    }

    /// Returns the index of the last entry that replaced windows, or 0 if there is none. That entry
    /// may have removed some windows completely.
    pub fn swapped_index(&self) -> u64 {
        self.replays.swapped_index
    }

    /// How many more keys a defined metric may get. `None` if there is no budget.
    pub fn room_for_keys(&self, tenant: &str, metric: &str) -> Option<u64> {
        Some(self.keys.room_for(tenant, metric, self.settings.cardinality.as_ref()?))
    }

    pub fn replay_status(&self) -> Option<ReplayStatus> {
        let running = self.replays.running.as_ref()?;
        let metric_of = self.keys.metric_of();
        let metrics = self.replays.metrics(&self.keys).unwrap_or_default();
        let bytes_replaced = self.windows.bytes_with(&is_of(metric_of, &metrics), &running.of.days);
        Some(ReplayStatus {
            number: running.of.number,
            attempt: running.attempt,
            border: running.border,
            is_whole: running.is_whole,
            taken: running.taken.numbers.count(),
            bytes: running.windows.bytes(),
            bytes_replaced,
        })
    }

    /// The event names under which the running replay has counted something, and which may have
    /// been beyond the budget earlier.
    pub fn replay_late_names(&self) -> BTreeSet<String> {
        let numbers = self.replays.running.iter().flat_map(|running| running.counted.keys());
        let metrics = numbers.map(|number| &self.keys.metrics()[*number as usize]);
        let is_late = |of: &&MetricKeys| {
            let unnamed = self.keys.other_names(&of.tenant);
            of.kind == MetricKind::Default
                && unnamed.is_some_and(|unnamed| !self.keys.knew_before(&of.metric, unnamed))
        };
        metrics.filter(is_late).map(|of| of.metric.clone()).collect()
    }

    /// The metrics of the running replay that have gone beyond their budget.
    pub fn replay_overflows(&self) -> Vec<Overflow> {
        let running = self.replays.running.iter().filter(|running| running.has_overflowed);
        let counted = running.flat_map(|running| &running.counted);
        let overflowing = counted.filter(|(_, days)| days.values().any(|day| day.beyond > 0));
        let overflows = overflowing.map(|(number, days)| {
            let MetricKeys { kind, tenant, metric, .. } = &self.keys.metrics()[*number as usize];
            let is_defined = *kind == MetricKind::Defined;
            let of = OfMetric { tenant: tenant.clone(), metric: metric.clone(), is_defined };
            Overflow { of, days: days.clone() }
        });
        overflows.collect()
    }

    /// Applies a replay entry. Entries of an earlier attempt are ignored.
    pub(super) fn replay(
        &mut self,
        index: u64,
        ReplayEntry { attempt, step }: ReplayEntry,
        batch: &[u8],
    ) {
        match step {
            ReplayStep::Begin(of) => return self.begin_replay(attempt, of),
            ReplayStep::Release => {
                self.raw.close_taken();
                return self.forget_taken();
            }
            ReplayStep::GiveUp { number } => {
                if self.replays.running.take_if(|running| running.of.number == number).is_some() {
                    self.replays.end(number);
                    self.unstage_rows(false);
                }
                return;
            }
            _ => {}
        }
        let moves_now = self.windows.moves();
        let Some(running) =
            self.replays.running.as_mut().filter(|running| running.attempt == attempt)
        else {
            return;
        };
        match step {
            ReplayStep::Count { piece } if piece == running.pieces && !running.is_whole => {
                running.pieces += 1;
                self.count_again(batch);
            }
            ReplayStep::Take { piece, days } if piece == running.pieces && !running.is_whole => {
                // A piece that is invalid or too large is not counted, so the replay later fails as
                // incomplete.
                running.pieces += u64::from(
                    DeletedEvents::decode(batch)
                        .is_some_and(|more| Arc::make_mut(&mut running.taken).join(&more)),
                );
                running.taken_of.extend(days);
            }
            ReplayStep::TakeRows { piece, generation }
                if piece == running.pieces && !running.is_whole =>
            {
                // Rows that were switched on again meanwhile have none of these events.
                let rows = self.journeys.as_mut().filter(|rows| rows.generation() == generation);
                let is_staged = rows.is_none_or(|rows| rows.stage(batch));
                running.pieces += u64::from(is_staged);
            }
            ReplayStep::Whole { pieces } => running.is_whole = pieces == running.pieces,
            ReplayStep::Swap { moves, files, parts, holders, reschedules, .. }
                if running.is_whole && moves == moves_now =>
            {
                self.swap_in(index, &files, &parts, holders.as_deref());
                if reschedules {
                    self.windows.reschedule();
                }
            }
            _ => {}
        }
    }

    fn begin_replay(&mut self, attempt: u64, of: ReplayOf) {
        if !of.is_sound()
            || self.settings.definitions_version < of.definitions_version
            || self.has_replayed(of.number)
        {
            return;
        }
        let windows = WindowStore::new(window_settings(&self.settings));
        let (border, taken, taken_of) = (self.raw.next(), Arc::default(), Vec::new());
        let running = Running {
            attempt,
            of,
            border,
            pieces: 0,
            is_whole: false,
            windows,
            taken,
            taken_of,
            counted: BTreeMap::new(),
            has_overflowed: false,
        };
        self.replays.running = Some(running.into());
        self.unstage_rows(false);
    }

    /// Deletes the journey rows that the running replay has listed, or forgets that list.
    fn unstage_rows(&mut self, are_deleted: bool) {
        if let Some(journeys) = &mut self.journeys {
            journeys.unstage(self.log_time_ms, are_deleted);
        }
    }

    /// Counts earlier events into the new windows, as if the new definition had been in place when
    /// they arrived.
    fn count_again(&mut self, bytes: &[u8]) {
        let interned = batch::check_but_keys(bytes)
            .ok()
            .and_then(|batch| Some((batch, self.intern(batch).ok()?)));
        let Some((batch, PartKeys { ids, others })) = interned else {
            self.counters.refused_parts += 1;
            return;
        };
        let Some(metrics) = self.replays.metrics(&self.keys) else { return };
        let is_counted = is_of(self.keys.metric_of(), &metrics);
        if let Some(running) = &mut self.replays.running {
            running.has_overflowed |= others.iter().any(|(_, key)| is_counted(*key));
        }
        let mut sum = 0u64;
        for (event, entry) in batch.keys.iter().enumerate() {
            let row = Row {
                key: ids[entry.to_native() as usize],
                time_ms: batch.times[event].to_native(),
                id: self.settings.last_id(batch.ids[event].to_native() as u64),
                user: batch.users[event].to_native(),
                session: batch.sessions[event].to_native(),
                value: batch.values[event].to_native(),
                weight: batch.weight(event),
            };
            if is_counted(row.key) {
                self.replays.append(self.log_time_ms, row, &self.keys);
                sum = sum.wrapping_add(hash_of(&row));
            }
        }
        self.running_checksum.rows(sum);
    }

    /// Replaces the old windows by the new ones.
    fn swap_in(
        &mut self,
        index: u64,
        files: &[String],
        parts: &[String],
        holders: Option<&[String]>,
    ) {
        let Some(running) = &self.replays.running else { return };
        let superseded = Superseded { metrics: running.of.all(), days: running.of.days.clone() };
        if !self.windows.supersede(files, parts, superseded) {
            return;
        }
        let (Some(metrics), Some(running)) =
            (self.replays.metrics(&self.keys), self.replays.running.take())
        else {
            return;
        };
        let Running { of, windows, taken, taken_of, .. } = *running;
        // If the metrics have no keys, there are neither old nor new windows.
        if !metrics.is_empty() {
            let mut hours = BTreeSet::new();
            self.windows.take_out(&is_of(self.keys.metric_of(), &metrics), &of.days, &mut hours);
            self.windows.take_in(windows, &mut hours);
            // The windows in history files are not inspected, so every hour of their days counts as
            // changed.
            if !(files.is_empty() && parts.is_empty()) {
                hours.extend(of.days.iter().flat_map(hours_of));
            }
            let changed = hours
                .iter()
                .flat_map(|hour_ms| metrics.iter().map(move |metric| (*metric, *hour_ms)));
            changed.for_each(|(metric, hour_ms)| self.changes.replaced(metric, hour_ms));
        }
        if !taken.numbers.is_empty() {
            self.dedup.forget(&taken.ids);
            self.raw.take_back(self.log_time_ms, &taken.numbers);
            if metrics.is_empty() {
                // Users' events were erased, but the windows still count them.
                self.raw.keep_counts(self.log_time_ms);
            }
            self.windows.supersede_raw(&of.tenant, &taken_of, holders);
            // The old data stays on disk until the next snapshot.
            self.raw.went.replaced += 1;
        }
        self.unstage_rows(true);
        // Invalidates history entries that were prepared with the old windows, and cached answers.
        self.windows.count_move();
        self.late.replaced();
        self.replays.swapped_index = index;
        self.replays.end(of.number);
    }
}

fn hours_of(days: &Days) -> impl Iterator<Item = i64> + use<> {
    (days.from_ms..days.to_ms).step_by(HOUR_MS as usize)
}
