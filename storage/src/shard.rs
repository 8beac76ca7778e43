//! The replicated state of one shard: metric keys, deduplication, time windows, raw events,
//! journey rows, profiles and counters. It is a pure engine: only log entries change it, in order, without a
//! clock, and with I/O only for loading, saving and looking up old ids. Replicas that applied the
//! same log are therefore equal.
//!
//! Where to begin reading:
//! - an entry of the log: [`ShardState::apply`]
//! - a query: [`ShardState::prepare`] under a read lock, then [`PinnedQuery::run`] without it
//! - a snapshot: [`ShardState::save_plan`] under a read lock, [`ShardSave::write`] without it, then
//!   [`ShardState::mark_saved`] under a write lock

mod apply;
pub mod audit;
pub mod changes;
mod earliest;
pub mod held;
pub mod history;
mod journeys;
pub mod keys;
mod late;
mod own_retention;
pub mod pinned;
mod query;
pub mod replay;
mod snapshot;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::completeness::WholeSince;
use tallymesh_protocol::key::MetricKind;
use tallymesh_protocol::profile::Profile;
use tallymesh_protocol::shard_settings::ShardSettings;

pub use apply::requests;
pub use apply::running_checksum::Mark;
pub use apply::{AppendOutcome, ApplyError, EntryOutcome, PartError};
pub use late::{LateChanges, LateWindows, MetricMark};
pub use query::{Openers, PinnedQuery, QueryFailed};
pub use snapshot::backup;
pub use snapshot::{SavedShard, ShardSave};

use crate::dedup::{Dedup, DedupStats, IdExpiry};
use crate::journeys::{JourneyStats, JourneyStore};
use crate::profiles::{ProfileStats, ProfileStore};
use crate::raw::{RawStats, RawStore};
use crate::windows::{HistoryStats, WindowSettings, WindowStats, WindowStore};
use apply::requests::RecentRequests;
use apply::running_checksum::RunningChecksum;
use changes::ChangeFeed;
use keys::{DimensionUse, KeyId, KeyTable, MetricKeys};
use late::RecentLate;
use replay::Replays;

/// Options that each replica may choose for itself. They do not influence the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardOptions {
    /// Memory for deduplication entries, in bytes.
    pub dedup_memory_bytes_max: usize,
}

pub struct ShardState {
    settings: ShardSettings,
    /// The times from which windows are complete. Older windows were deleted under an earlier,
    /// shorter retention.
    whole_since: WholeSince,
    earliest: earliest::Earliest,
    /// Log index of the last applied entry; 0 before the first.
    applied_index: u64,
    /// Newest log time applied, UTC milliseconds. It never goes back.
    log_time_ms: i64,
    counters: Counters,
    running_checksum: RunningChecksum,
    keys: KeyTable,
    /// Number of rows that were counted under each `__other__` key because of the cardinality
    /// budget.
    other_rows: BTreeMap<KeyId, u64>,
    dedup: Dedup,
    requests: RecentRequests,
    changes: ChangeFeed,
    windows: WindowStore,
    raw: RawStore,
    /// `None` unless the settings ask for journey rows.
    journeys: Option<JourneyStore>,
    profiles: ProfileStore,
    replays: Replays,
    /// Keys that received events since a search for unused keys began. `None` if no search is
    /// running.
    used_keys: Option<BTreeSet<KeyId>>,
    /// Log index of the last durable snapshot that this state knows of.
    saved_index: Option<u64>,
    late: Arc<LateChanges>,
    recent_late: RecentLate,
}

/// Totals since the shard was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// Events that were counted.
    pub events: u64,
    pub duplicates: u64,
    /// Rows of defined metrics.
    pub derived_rows: u64,
    /// Parts of entries that were refused as a whole.
    pub refused_parts: u64,
    /// Counted events whose own time is older than the dedup horizon. A resend of such an event may
    /// have been counted twice.
    pub older_than_horizon: u64,
    /// Wrapping sum of the lower halves of the hashes of all counted events.
    pub id_sum: u64,
}

/// A metric of the catalogue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetricInfo {
    pub kind: MetricKind,
    pub tenant: String,
    pub metric: String,
    /// Number of keys (combinations of dimension values) in this shard.
    pub keys: u64,
    /// Rows counted under the metric's `__other__` key because of the cardinality budget.
    pub other_rows: u64,
}

/// Gauges of a shard.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ShardStats {
    pub applied_index: u64,
    pub log_time_ms: i64,
    pub watermark_ms: i64,
    pub counters: Counters,
    pub keys: u64,
    pub keys_memory_bytes: u64,
    /// Rows counted under `__other__` keys because of the cardinality budget.
    pub other_rows: u64,
    pub dedup: DedupStats,
    pub id_expiry: IdExpiry,
    pub windows: WindowStats,
    pub raw: RawStats,
    /// History files of raw events: those on this machine, and those in the object store.
    pub raw_files: (HistoryStats, HistoryStats),
    pub profiles: ProfileStats,
    pub journeys: Option<JourneyStats>,
}

/// The settings that a shard uses until a log entry configures it.
pub fn initial_settings() -> ShardSettings {
    ShardSettings {
        lateness_ms: 120_000,
        dedup_horizon_ms: 86_400_000,
        retention_minute_ms: None,
        retention_hour_ms: None,
        retention_day_ms: None,
        retention_raw_ms: Some(0),
        journeys: None,
        definitions_version: 0,
        definitions: Vec::new(),
        cardinality: None,
        last_by_value: false,
        records_earliest: false,
        id_aging: Default::default(),
    }
}

fn window_settings(settings: &ShardSettings) -> WindowSettings {
    let ms = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
    WindowSettings {
        lateness_ms: ms(settings.lateness_ms),
        retention_minute_ms: settings.retention_minute_ms.map(ms),
        retention_hour_ms: settings.retention_hour_ms.map(ms),
        retention_day_ms: settings.retention_day_ms.map(ms),
    }
}

impl ShardState {
    /// Creates an empty shard. Every replica begins with one.
    pub fn new(options: ShardOptions) -> Self {
        let settings = initial_settings();
        Self {
            windows: WindowStore::new(window_settings(&settings)),
            settings,
            whole_since: WholeSince::ALWAYS,
            earliest: earliest::Earliest::Unknown,
            applied_index: 0,
            log_time_ms: i64::MIN,
            counters: Counters::default(),
            running_checksum: RunningChecksum::default(),
            keys: KeyTable::default(),
            other_rows: BTreeMap::new(),
            dedup: Dedup::new(options.dedup_memory_bytes_max),
            requests: RecentRequests::default(),
            changes: ChangeFeed::default(),
            raw: RawStore::default(),
            journeys: None,
            profiles: ProfileStore::default(),
            replays: Replays::default(),
            used_keys: None,
            saved_index: None,
            late: LateChanges::begin().into(),
            recent_late: RecentLate::default(),
        }
    }

    pub fn settings(&self) -> &ShardSettings {
        &self.settings
    }

    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Newest log time applied, UTC milliseconds; `i64::MIN` before the first.
    pub fn log_time_ms(&self) -> i64 {
        self.log_time_ms
    }

    /// Log index of the newest snapshot that is known to be durable.
    pub fn saved_index(&self) -> Option<u64> {
        self.saved_index
    }

    /// How far back the late events of the last minutes of log time are dated, as during an import.
    /// It is the start of a minute, UTC milliseconds.
    pub fn late_from_ms(&self) -> Option<i64> {
        self.recent_late.at(self.log_time_ms).oldest_ms()
    }

    /// Returns the counters of changes to closed windows since the process started. Query caches
    /// use them to detect stale answers.
    pub fn late_changes(&self) -> Arc<LateChanges> {
        self.late.clone()
    }

    /// Prepares this state to replace the state `before`. It takes over the counter of late
    /// changes, so that readers of that counter see that everything may have changed.
    pub fn replace(&mut self, before: &Self) {
        self.late = before.late_changes();
        self.late.replaced();
    }

    /// Event time up to which all events that arrived in time are counted, UTC milliseconds.
    pub fn watermark_ms(&self) -> i64 {
        self.watermark_at_ms(self.log_time_ms)
    }

    /// Returns the watermark, assuming that the log time has reached `log_time_ms`. This lets the
    /// watermark advance while no events arrive.
    pub fn watermark_at_ms(&self, log_time_ms: i64) -> i64 {
        self.windows.watermark_ms(log_time_ms.max(self.log_time_ms))
    }

    /// Log time from which a tick would seal, roll up or compact windows. `None` while only new
    /// events or retention could cause work.
    pub fn due_ms(&self) -> Option<i64> {
        self.windows.due_ms()
    }

    /// All metrics that have a key in this shard, in order of first appearance.
    pub fn metrics(&self) -> Vec<MetricInfo> {
        self.keys.metrics().iter().map(|m| self.info(m)).collect()
    }

    /// The metrics with rows under their `__other__` key whose budget is full at present.
    pub fn metrics_over_budget(&self) -> Vec<MetricInfo> {
        let Some(budget) = &self.settings.cardinality else { return Vec::new() };
        if self.other_rows.is_empty() {
            return Vec::new();
        }
        self.keys
            .metrics()
            .iter()
            .filter(|m| !m.others.is_empty() && self.keys.is_full(m, budget))
            .map(|m| self.info(m))
            .filter(|m| m.other_rows > 0)
            .collect()
    }

    fn info(&self, m: &MetricKeys) -> MetricInfo {
        MetricInfo {
            kind: m.kind,
            tenant: m.tenant.clone(),
            metric: m.metric.clone(),
            keys: m.ids.len() as u64,
            other_rows: m.others.iter().filter_map(|id| self.other_rows.get(id)).sum(),
        }
    }

    /// Returns the hashes of a metric's keys, so that the caller can count a key only once even if
    /// several shards have it.
    pub fn key_hashes(&self, kind: MetricKind, tenant: &str, metric: &str) -> Vec<u128> {
        self.keys
            .metric(kind, tenant, metric)
            .map(|m| m.ids.iter().map(|&id| self.keys.hash(id)).collect())
            .unwrap_or_default()
    }

    /// Returns the distinct values and some samples for each dimension of a metric, in key order.
    /// This shows what uses up the metric's budget.
    pub fn dimension_uses(
        &self,
        kind: MetricKind,
        tenant: &str,
        metric: &str,
    ) -> Vec<DimensionUse> {
        self.keys
            .metric(kind, tenant, metric)
            .map(|m| self.keys.dimension_uses(m))
            .unwrap_or_default()
    }

    /// Returns the distinct event names, which share a budget, and some samples.
    pub fn name_use(&self, tenant: &str) -> DimensionUse {
        self.keys.name_use(tenant)
    }

    /// The profile of a user.
    pub fn profile(&self, tenant: &str, person: u64) -> Option<&Profile> {
        self.profiles.get(tenant, person)
    }

    /// Whether the last snapshot may have values of profiles that were removed since.
    pub fn has_unsaved_profile_removals(&self) -> bool {
        self.profiles.has_unsaved_removals()
    }

    /// Whether the shard has received settings.
    pub fn is_configured(&self) -> bool {
        self.settings.definitions_version > 0
    }

    /// Which event ids the shard knows, and for how long.
    pub fn id_expiry(&self) -> IdExpiry {
        IdExpiry { clock: self.dedup.clock().clone(), horizon: (&self.settings).into() }
    }

    pub fn stats(&self) -> ShardStats {
        ShardStats {
            applied_index: self.applied_index,
            log_time_ms: self.log_time_ms,
            watermark_ms: self.watermark_ms(),
            counters: self.counters,
            keys: self.keys.known() as u64,
            keys_memory_bytes: self.keys.memory_bytes() as u64,
            other_rows: self.other_rows.values().sum(),
            dedup: self.dedup.stats(),
            id_expiry: self.id_expiry(),
            windows: self.windows.stats(),
            raw: self.raw.stats(),
            raw_files: self.windows.raw_file_stats(),
            profiles: self.profiles.stats(),
            journeys: self.journeys.as_ref().map(JourneyStore::stats),
        }
    }

    /// Returns this replica's running checksum at some log indexes, newest last. Replicas that
    /// applied the same entries have the same checksum at the same index, whether or not they
    /// loaded snapshots in between.
    pub fn marks(&self) -> Vec<Mark> {
        self.running_checksum.marks(self.applied_index)
    }

    /// Returns the checksum of the current state. [`ShardSave::checksum`] computes the same value
    /// without holding the lock.
    pub fn checksum(&self) -> u64 {
        self.save_plan().checksum()
    }
}
