//! Reports what has changed since a given log entry.

use hashbrown::HashMap;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::key::MetricKind;
use tallymesh_protocol::time::Grain;

use super::lru::Item;
use super::{ChangeFeed, Hour, KeyHour, MetricHour};
use crate::shard::ShardState;
use crate::shard::keys::KeyId;

/// The changes after a log entry. The result is not paginated: only the last change of each hour is
/// stored, so a page that ended before that change could not report the hour's earlier changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// The last entry that the shard had applied. The next request should ask for the changes after
    /// it.
    pub until: u64,
    /// Set if some of the requested changes were forgotten: anything may have changed, not only
    /// what is listed.
    pub everything: bool,
    /// Event time up to which windows are closed, UTC milliseconds. Later hours may still change.
    /// Once an hour is closed, it is listed again only if late events arrive. A caller that
    /// postpones an open hour must therefore remember it, even across a restart, or keep asking
    /// from before the entry where it was first listed.
    pub watermark_ms: i64,
    /// The metrics that `hours` refers to.
    pub metrics: Vec<ChangedMetric>,
    /// The changed hours, ordered by their last change.
    pub hours: Vec<ChangedHour>,
    /// Version of the metric definitions in use. New definitions only change how later events are
    /// counted.
    pub definitions_version: u64,
    /// Windows of minutes, hours and days before these times (UTC milliseconds) are expired. They
    /// are deleted without being listed as changed. `None` if they are kept for ever.
    pub expired_before_ms: [Option<i64>; 3],
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedMetric {
    /// Number of the metric in this shard. It never changes, and is the same on all replicas.
    pub metric: u32,
    pub kind: MetricKind,
    pub tenant: String,
    pub name: String,
}

/// A changed hour of a metric.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedHour {
    pub metric: u32,
    /// Start of the hour, UTC milliseconds.
    pub hour_ms: i64,
    /// Log entry of the last change.
    pub index: u64,
    /// The number of events in the hour, and the wrapping sum of the lower halves of their hashes.
    pub events: u64,
    pub id_sum: u64,
    /// Whether `events` and `id_sum` cover the whole hour. If not, the hour was forgotten at some
    /// point, and they cover only later events.
    pub is_whole: bool,
    /// Whether events arrived for minutes that were still open. Any key may have changed there.
    pub in_time: bool,
    /// Keys with events for minutes that were already closed, ascending. `None` if there were too
    /// many.
    pub late_keys: Option<Vec<KeyId>>,
}

impl ChangedHour {
    /// The keys that changed. `None` if any key may have.
    pub fn keys(&self) -> Option<&[KeyId]> {
        self.late_keys.as_deref().filter(|_| !self.in_time)
    }
}

impl ChangeFeed {
    /// The changes after entry `index`.
    pub(super) fn since(&self, index: u64, metric_of: &[u32]) -> Vec<ChangedHour> {
        let knows_late = index >= self.late_keys.forgotten();
        let changed = |item: &Item<MetricHour, Hour>| {
            let hour = item.value;
            let is_noted = hour.late <= index || (knows_late && hour.late_unnoted <= index);
            ChangedHour {
                metric: item.key.metric,
                hour_ms: item.key.hour_ms,
                index: item.index,
                events: hour.events,
                id_sum: hour.id_sum,
                is_whole: hour.is_whole,
                in_time: hour.in_time > index,
                late_keys: is_noted.then(Vec::new),
            }
        };
        let mut hours: Vec<ChangedHour> = self.hours.after(index).map(changed).collect();
        // Replicas may store changes of the same entry in different orders.
        hours.sort_unstable_by_key(|hour| (hour.index, hour.metric, hour.hour_ms));
        let places: HashMap<MetricHour, usize> = hours
            .iter()
            .enumerate()
            .map(|(at, h)| (MetricHour { metric: h.metric, hour_ms: h.hour_ms }, at))
            .collect();
        for item in self.late_keys.after(index) {
            let KeyHour { hour_ms, key } = item.key;
            let Some(&metric) = metric_of.get(key as usize) else { continue };
            let place = places.get(&MetricHour { metric, hour_ms });
            if let Some(keys) = place.and_then(|&at| hours[at].late_keys.as_mut()) {
                keys.push(key);
            }
        }
        hours
            .iter_mut()
            .filter_map(|hour| hour.late_keys.as_mut())
            .for_each(|keys| keys.sort_unstable());
        hours
    }
}

impl ShardState {
    /// Returns the changes after log entry `index`. Start with 0 and continue with `until` from the
    /// previous result; `u64::MAX` returns only the current position. The call takes a few
    /// milliseconds even if all [`super::CHANGED_HOURS_MAX`] hours changed, so it may run under the
    /// lock.
    pub fn changes_since(&self, index: u64) -> Changes {
        let hours = self.changes.since(index, self.keys.metric_of());
        let mut numbers: Vec<u32> = hours.iter().map(|hour| hour.metric).collect();
        numbers.sort_unstable();
        numbers.dedup();
        let metrics = numbers.into_iter().filter_map(|number| {
            let metric = self.keys.metrics().get(number as usize)?;
            Some(ChangedMetric {
                metric: number,
                kind: metric.kind,
                tenant: metric.tenant.clone(),
                name: metric.metric.clone(),
            })
        });
        Changes {
            until: self.applied_index,
            // A caller whose index is beyond the last entry has seen entries that were lost.
            everything: index < self.changes.hours.forgotten()
                || (index > self.applied_index && index != u64::MAX),
            watermark_ms: self.watermark_ms(),
            metrics: metrics.collect(),
            hours,
            definitions_version: self.settings.definitions_version,
            expired_before_ms: Grain::ALL.map(|grain| self.kept_from_ms(grain)),
        }
    }
}
