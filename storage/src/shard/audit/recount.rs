//! Counts the events in the log entries since the last snapshot, for an audit. It does not use the
//! shard's state in memory: it takes the names of metrics from the keys in each batch, and
//! recognises duplicates by the ids in the snapshot.

use std::collections::BTreeSet;
use std::ops::Range;

use hashbrown::HashMap;
use rkyv::util::AlignedVec;
use tallymesh_protocol::command::{CommandBody, CommandView};
use tallymesh_protocol::event::batch::{self, ArchivedShardBatch, BATCH_ALIGN};
use tallymesh_protocol::history::OfMetric;
use tallymesh_protocol::key::{KeyView, MetricKind};
use tallymesh_protocol::replay::ReplayStep;
use tallymesh_protocol::shard_settings::ShardSettings;
use tallymesh_protocol::time::Grain;

use super::{Counted, MetricName};
use crate::StorageError;
use crate::dedup::{Dedup, INSERT_CHUNK};
use crate::shard::apply::EVENT_TIME_MS_MAX;
use crate::windows::Contents;

/// Size in bytes of the fixed fields in a key's prefix up to the metric name, excluding the tenant
/// and metric texts.
const KEY_HEAD_BYTES: usize = 5;

pub(super) struct Recount {
    dedup: Dedup,
    log_time_ms: i64,
    settings: ShardSettings,
    /// Numbers of metrics, by the first bytes of their keys.
    numbers: HashMap<Vec<u8>, u32>,
    pub metrics: Vec<MetricName>,
    /// Rows by metric and start of the hour.
    pub hours: HashMap<(u32, i64), Counted>,
    /// Values and identities by metric and start of the day, for hours in the period.
    pub days: Contents,
    period: Range<i64>,
    /// The total over all events, each counted once.
    pub all: Counted,
    /// Metrics whose windows were recomputed. They cannot be compared until the next snapshot
    /// contains the new windows.
    pub replaced: BTreeSet<MetricName>,
    /// Whether events were deleted. Ids that the snapshot knows may then have been counted again.
    pub takes_back: bool,
}

impl Recount {
    /// Continues counting after a snapshot. `period` is the period to compare.
    pub fn new(
        dedup: Dedup,
        log_time_ms: i64,
        settings: &ShardSettings,
        period: &Range<i64>,
    ) -> Self {
        Self {
            dedup,
            log_time_ms,
            settings: settings.clone(),
            numbers: HashMap::new(),
            metrics: Vec::new(),
            hours: HashMap::new(),
            days: HashMap::new(),
            period: period.clone(),
            all: Counted::default(),
            replaced: BTreeSet::new(),
            takes_back: false,
        }
    }

    /// Drops the metrics that cannot be compared. Call it after reading the whole log.
    pub fn leave_out_replaced(&mut self) {
        if !self.replaced.is_empty() {
            let Self { metrics, replaced, .. } = &*self;
            let stays: Vec<bool> = metrics.iter().map(|name| !replaced.contains(name)).collect();
            let is_compared = |metric: u32| stays.get(metric as usize).copied().unwrap_or(true);
            self.hours.retain(|(metric, _), _| is_compared(*metric));
            self.days.retain(|(metric, _), _| is_compared(*metric));
        }
    }

    /// Counts the events of one entry.
    ///
    /// # Errors
    /// A command that cannot be parsed, or I/O errors when looking up old ids.
    pub fn entry(&mut self, command: &[u8]) -> Result<(), StorageError> {
        let mut copy = AlignedVec::<BATCH_ALIGN>::new();
        let command = if (command.as_ptr() as usize).is_multiple_of(BATCH_ALIGN) {
            command
        } else {
            copy.extend_from_slice(command);
            &copy
        };
        let view = CommandView::parse(command).map_err(|e| StorageError::Invalid(e.to_string()))?;
        self.log_time_ms = self.log_time_ms.max(view.log_time_ms);
        self.dedup.advance(self.log_time_ms, (&self.settings).into());
        match view.body {
            // These entries do not count events.
            CommandBody::Tick | CommandBody::History(..) => {}
            CommandBody::Replay(entry, _) => {
                if let ReplayStep::Swap { tenant, metric, metrics, .. } = entry.step {
                    let kind = |is_defined| {
                        if is_defined { MetricKind::Defined } else { MetricKind::Default }
                    };
                    let named = |of: OfMetric| MetricName {
                        kind: kind(of.is_defined),
                        tenant: of.tenant,
                        metric: of.metric,
                    };
                    self.takes_back |= !metrics.is_empty();
                    self.replaced.extend(metrics.into_iter().map(named));
                    self.replaced.extend((!metric.is_empty()).then_some(MetricName {
                        kind: MetricKind::Defined,
                        tenant,
                        metric,
                    }));
                }
            }
            CommandBody::Configure(settings) => self.settings = self.settings.followed_by(settings),
            CommandBody::Batches(parts) => {
                for part in parts {
                    // Malformed parts were refused and not counted.
                    if let Ok(batch) = batch::check(part.batch)
                        && self.was_taken(batch)
                    {
                        self.batch(batch)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn was_taken(&self, batch: &ArchivedShardBatch) -> bool {
        let is_sane = |time_ms: i64| (-EVENT_TIME_MS_MAX..=EVENT_TIME_MS_MAX).contains(&time_ms);
        batch.definitions_version.to_native() >= self.settings.definitions_version
            && batch.times.iter().all(|time| is_sane(time.to_native()))
    }

    fn batch(&mut self, batch: &ArchivedShardBatch) -> Result<(), StorageError> {
        let ids: Vec<u128> = batch.ids.iter().map(|id| id.to_native()).collect();
        let seen_cold = self.dedup.look_up_cold(ids.iter().copied())?;
        let mut is_new = Vec::with_capacity(ids.len());
        for (at, chunk) in ids.chunks(INSERT_CHUNK).enumerate() {
            let new = self.dedup.insert(chunk, seen_cold.chunk(at));
            is_new.extend((0..chunk.len()).map(|i| new & (1 << i) != 0));
        }
        let metrics: Vec<u32> =
            (0..batch.key_ends.len()).map(|key| self.metric(batch.key(key))).collect();
        let events = (0..ids.len())
            .map(|event| (event, batch.keys[event].to_native(), batch.values[event].to_native()));
        let derived = (0..batch.derived_events.len()).map(|row| {
            let event = batch.derived_events[row].to_native() as usize;
            (event, batch.derived_keys[row].to_native(), batch.derived_values[row].to_native())
        });
        for (event, key, value) in events.chain(derived).filter(|(event, ..)| is_new[*event]) {
            let (metric, hour_ms) =
                (metrics[key as usize], Grain::Hour.floor(batch.times[event].to_native()));
            self.hours.entry((metric, hour_ms)).or_default().add(ids[event] as u64);
            if self.period.contains(&hour_ms) {
                let (user, session) =
                    (batch.users[event].to_native(), batch.sessions[event].to_native());
                let day = self.days.entry((metric, Grain::Day.floor(hour_ms))).or_default();
                day.add_event(user, session, value, batch.weight(event));
            }
        }
        ids.iter()
            .zip(&is_new)
            .filter(|(_, is_new)| **is_new)
            .for_each(|(id, _)| self.all.add(*id as u64));
        Ok(())
    }

    fn metric(&mut self, key: &[u8]) -> u32 {
        // The key was checked before.
        let Some(view) = KeyView::parse(key) else { return u32::MAX };
        let beginning = &key[..KEY_HEAD_BYTES + view.tenant.len() + view.metric.len()];
        if let Some(&number) = self.numbers.get(beginning) {
            return number;
        }
        let number = self.metrics.len() as u32;
        self.numbers.insert(beginning.to_vec(), number);
        self.metrics.push(MetricName {
            kind: view.kind,
            tenant: view.tenant.to_owned(),
            metric: view.metric.to_owned(),
        });
        number
    }
}
