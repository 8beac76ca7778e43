//! The feed of changes tells which hours of which metrics have changed since a given log entry. For
//! each such hour it has the number of events and the sum of their id hashes. For closed windows it
//! also tells which keys changed. Exporters and caches use it to update their copies of the
//! windows.
//!
//! The feed is part of the replicated state and of snapshots. Its memory is bounded by
//! [`CHANGED_HOURS_MAX`] and [`LATE_KEYS_MAX`]. Beyond that it forgets the least recently changed
//! hours, and tells callers that ask about an earlier entry that anything may have changed.

mod answer;
mod lru;
mod save;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use tallymesh_protocol::time::{Grain, HOUR_MS};

pub use answer::{ChangedHour, ChangedMetric, Changes};
pub use save::{ChangesManifest, ChangesSave, NotedHour};

use super::ShardState;
use super::keys::KeyId;
use super::late::MetricMark;
use lru::{LruTable, NO_SLOT, Slot};

/// Maximum number of changed (metric, hour) pairs that one shard tracks.
pub const CHANGED_HOURS_MAX: usize = 32_768;
/// Maximum number of changed keys in closed hours that one shard tracks.
pub const LATE_KEYS_MAX: usize = 8_192;
/// Maximum number of late keys recorded for one log entry. An entry with more is treated as an
/// import, and all keys of its hours count as changed.
pub const ENTRY_LATE_KEYS_MAX: usize = 256;

/// Number of hours per metric that can be found without a hash lookup. It covers a little more than
/// a day.
const RECENT_HOURS: usize = 32;

/// An hour of a metric, given by the number of the metric in the shard's key table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct MetricHour {
    metric: u32,
    hour_ms: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct KeyHour {
    hour_ms: i64,
    key: KeyId,
}

/// The recorded changes of one hour. Each index field holds the last log entry that made that kind
/// of change, or 0 if there was none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Hour {
    events: u64,
    /// Wrapping sum of the lower halves of the events' hashes.
    id_sum: u64,
    /// Last entry with events for minutes that were still open.
    in_time: u64,
    /// Last entry with events for minutes that were already closed.
    late: u64,
    /// Last entry with late events whose keys were not recorded.
    late_unnoted: u64,
    /// Whether the counts cover all events, and not only those since the hour was last forgotten.
    is_whole: bool,
}

/// The feed of changes; see the module documentation.
pub struct ChangeFeed {
    hours: LruTable<MetricHour, Hour>,
    late_keys: LruTable<KeyHour, ()>,
    /// The newest forgotten hour. Counts of this hour or earlier ones may be incomplete.
    forgotten_hour_ms: i64,
    /// The most recently changed hours of each metric. An hour is stored at its number modulo
    /// [`RECENT_HOURS`].
    recent: Vec<[Slot; RECENT_HOURS]>,
    /// Index of the entry that is being applied.
    index: u64,
    closed_ms: i64,
    late_keys_left: usize,
    /// For each metric, the shard-independent identifiers of the metric and of its tenant. Not part
    /// of the state.
    marks: Vec<[MetricMark; 2]>,
}

impl Default for ChangeFeed {
    fn default() -> Self {
        Self::known_after(0)
    }
}

impl ChangeFeed {
    /// Creates a feed that has no information about the entries up to `index`.
    pub fn known_after(index: u64) -> Self {
        Self {
            hours: LruTable::new(CHANGED_HOURS_MAX, index),
            late_keys: LruTable::new(LATE_KEYS_MAX, index),
            forgotten_hour_ms: if index == 0 { i64::MIN } else { i64::MAX },
            recent: Vec::new(),
            index,
            closed_ms: i64::MIN,
            late_keys_left: ENTRY_LATE_KEYS_MAX,
            marks: Vec::new(),
        }
    }

    /// Starts applying log entry `index`. Minutes before `closed_ms` were already closed when it
    /// arrived.
    pub fn begin(&mut self, index: u64, closed_ms: i64) {
        (self.index, self.closed_ms, self.late_keys_left) = (index, closed_ms, ENTRY_LATE_KEYS_MAX);
    }

    /// Records a counted row.
    #[inline]
    pub fn note(&mut self, metric: u32, key: KeyId, time_ms: i64, id: u64) {
        let current =
            self.recent.get(metric as usize).map_or(NO_SLOT, |recent| recent[place_of(time_ms)]);
        let holds = |hour_ms: i64| (time_ms.wrapping_sub(hour_ms) as u64) < HOUR_MS as u64;
        let slot = match self.hours.item(current) {
            Some(item) if holds(item.key.hour_ms) => current,
            _ => self.switch(metric, time_ms),
        };
        let index = self.index;
        let hour = self.hours.touch(slot, index);
        hour.events += 1;
        hour.id_sum = hour.id_sum.wrapping_add(id);
        if time_ms >= self.closed_ms {
            hour.in_time = index;
        } else if hour.late_unnoted != index {
            // Skipped once this entry has reached its limit of late keys; `late_unnoted` records
            // that.
            self.note_late(slot, key);
        }
    }

    #[inline(never)]
    fn switch(&mut self, metric: u32, time_ms: i64) -> Slot {
        let hour_ms = Grain::Hour.floor(time_ms);
        let is_whole = hour_ms > self.forgotten_hour_ms;
        let new = || Hour { events: 0, id_sum: 0, in_time: 0, late: 0, late_unnoted: 0, is_whole };
        let slot = self.hours.touch_key(MetricHour { metric, hour_ms }, self.index, new);
        if self.recent.len() <= metric as usize {
            self.recent.resize(metric as usize + 1, [NO_SLOT; RECENT_HOURS]);
        }
        self.recent[metric as usize][place_of(hour_ms)] = slot;
        slot
    }

    #[inline(never)]
    fn note_late(&mut self, slot: Slot, key: KeyId) {
        let index = self.index;
        let hour = self.hours.touch(slot, index);
        hour.late = index;
        if self.late_keys_left == 0 {
            hour.late_unnoted = index;
            return;
        }
        self.late_keys_left -= 1;
        if let Some(item) = self.hours.item(slot) {
            self.late_keys.touch_key(KeyHour { hour_ms: item.key.hour_ms, key }, index, || ());
        }
    }

    /// Records that the current entry recomputed the windows of an hour: any key may have changed,
    /// and the event counts of the hour are no longer valid.
    pub fn replaced(&mut self, metric: u32, hour_ms: i64) {
        let slot = self.switch(metric, hour_ms);
        let (index, is_open) = (self.index, hour_ms.saturating_add(HOUR_MS) > self.closed_ms);
        let in_time = if is_open { index } else { 0 };
        *self.hours.touch(slot, index) = Hour {
            events: 0,
            id_sum: 0,
            in_time,
            late: index,
            late_unnoted: index,
            is_whole: false,
        };
        // Entries that change whole hours do not record individual keys.
        self.late_keys_left = 0;
    }

    /// Handles key ids that are about to be reused. If a late key has one of them, its hour is
    /// marked as "any key may have changed".
    pub fn forget_keys(&mut self, gone: &BTreeSet<KeyId>, metric_of: &[u32]) {
        let noted = self
            .late_keys
            .after(0)
            .filter(|item| gone.contains(&item.key.key))
            .map(|item| (item.key, item.index));
        for (noted, index) in noted.collect::<Vec<_>>() {
            let metric = metric_of.get(noted.key as usize).copied().unwrap_or(u32::MAX);
            if let Some(hour) = self.hours.value_mut(&MetricHour { metric, hour_ms: noted.hour_ms })
            {
                hour.late_unnoted = hour.late_unnoted.max(index);
            }
            self.late_keys.remove(&noted);
        }
    }

    /// Whether the current entry changed closed windows. Most entries do not.
    fn brought_late(&self) -> bool {
        self.late_keys_left < ENTRY_LATE_KEYS_MAX
    }

    /// Returns the closed hours that the current entry changed, as pairs of metric and start time.
    fn late_now(&self) -> impl Iterator<Item = (u32, i64)> {
        self.hours
            .after(self.index.saturating_sub(1))
            .filter(|item| item.value.late == self.index)
            .map(|item| (item.key.metric, item.key.hour_ms))
    }

    /// Ends the current entry, and forgets the changes that exceed the limits.
    pub fn end(&mut self) {
        let (recent, newest) = (&mut self.recent, &mut self.forgotten_hour_ms);
        self.hours.evict(|hour, slot| {
            *newest = hour.hour_ms.max(*newest);
            let place = recent
                .get_mut(hour.metric as usize)
                .map(|recent| &mut recent[place_of(hour.hour_ms)]);
            if let Some(place) = place.filter(|place| **place == slot) {
                *place = NO_SLOT;
            }
        });
        self.late_keys.evict(|_, _| ());
    }
}

#[inline]
fn place_of(time_ms: i64) -> usize {
    time_ms.div_euclid(HOUR_MS) as usize % RECENT_HOURS
}

impl ShardState {
    /// Ends the current entry, and notifies caches of changes to closed windows.
    pub(super) fn end_changes(&mut self) {
        let Self { changes, keys, late, .. } = self;
        let known = changes.marks.len();
        changes.marks.extend(
            keys.metrics()[known..]
                .iter()
                .map(|m| MetricMark::of_change(m.kind, &m.tenant, &m.metric)),
        );
        if changes.brought_late() {
            late.changed(
                changes
                    .late_now()
                    .map(|(metric, hour_ms)| (changes.marks[metric as usize], hour_ms)),
            );
        }
        changes.end();
    }
}
