//! Records from which time on the stored windows and the remembered event ids are complete
//! (`WholeSince`). When an operator increases the retention, or the time for which ids are
//! remembered (the dedup horizon), data that was already deleted does not return. The gap must not
//! be taken for zero.

use serde::{Deserialize, Serialize};

use super::shard_settings::ShardSettings;
use crate::time::Grain;

/// The times from which data is complete, in UTC milliseconds. `None` means that it is complete for
/// the whole configured retention.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WholeSince {
    /// Event times from which the windows of each grain are complete.
    pub minute_ms: Option<i64>,
    pub hour_ms: Option<i64>,
    pub day_ms: Option<i64>,
    /// Time of arrival from which event ids are complete.
    pub ids_ms: Option<i64>,
}

/// The event times from which shards may have deleted windows, by grain, in UTC milliseconds.
/// `None` if they have deleted none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedFrom(pub [Option<i64>; 3]);

impl DeletedFrom {
    /// Returns the times for the shards of both `self` and `other`.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self(std::array::from_fn(|at| self.0[at].into_iter().chain(other.0[at]).min()))
    }
}

impl WholeSince {
    /// Nothing is missing.
    pub const ALWAYS: Self = Self { minute_ms: None, hour_ms: None, day_ms: None, ids_ms: None };

    /// Returns the event time from which the windows of a grain are complete.
    pub fn of(&self, grain: Grain) -> Option<i64> {
        match grain {
            Grain::Minute => self.minute_ms,
            Grain::Hour => self.hour_ms,
            Grain::Day => self.day_ms,
        }
    }

    /// Returns the updated times after the windows of `grain` before `before_ms` were deleted for
    /// lack of disk space.
    #[must_use]
    pub fn after_eviction(mut self, grain: Grain, before_ms: i64) -> Self {
        let since = match grain {
            Grain::Minute => &mut self.minute_ms,
            Grain::Hour => &mut self.hour_ms,
            Grain::Day => &mut self.day_ms,
        };
        *since = (*since).max(Some(before_ms));
        self
    }

    /// Returns the times from which both `self` and `other` are complete.
    #[must_use]
    pub fn and(self, other: &Self) -> Self {
        Self {
            minute_ms: self.minute_ms.max(other.minute_ms),
            hour_ms: self.hour_ms.max(other.hour_ms),
            day_ms: self.day_ms.max(other.day_ms),
            ids_ms: self.ids_ms.max(other.ids_ms),
        }
    }

    /// Returns the updated times after the settings changed at `now_ms`.
    #[must_use]
    pub fn changed(self, before: &ShardSettings, after: &ShardSettings, now_ms: i64) -> Self {
        let since = |known: Option<i64>, before: Option<u64>, after: Option<u64>| {
            let kept_ms = before.filter(|before| after.is_none_or(|after| after > *before));
            known.max(kept_ms.map(|kept_ms| now_ms.saturating_sub_unsigned(kept_ms)))
        };
        Self {
            minute_ms: since(self.minute_ms, before.retention_minute_ms, after.retention_minute_ms),
            hour_ms: since(self.hour_ms, before.retention_hour_ms, after.retention_hour_ms),
            day_ms: since(self.day_ms, before.retention_day_ms, after.retention_day_ms),
            ids_ms: since(self.ids_ms, Some(before.dedup_horizon_ms), Some(after.dedup_horizon_ms)),
        }
    }

    /// Returns these times without those before which no window has been deleted.
    #[must_use]
    pub fn confirmed_by(self, deleted: DeletedFrom) -> Self {
        let [minute_ms, hour_ms, day_ms] = Grain::ALL.map(|grain| {
            let from_ms = deleted.0[grain as usize]?;
            self.of(grain).filter(|since_ms| from_ms < *since_ms)
        });
        Self { minute_ms, hour_ms, day_ms, ..self }
    }

    /// Returns how far back from `now_ms` event ids are complete, given the configured
    /// `horizon_ms`.
    pub fn horizon_ms(&self, horizon_ms: u64, now_ms: i64) -> u64 {
        self.ids_ms.map_or(horizon_ms, |since| {
            horizon_ms.min(u64::try_from(now_ms.saturating_sub(since)).unwrap_or(0))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::HOUR_MS;

    fn settings(minute_hours: Option<u64>, horizon_hours: u64) -> ShardSettings {
        let hour = HOUR_MS as u64;
        ShardSettings {
            lateness_ms: 0,
            dedup_horizon_ms: horizon_hours * hour,
            retention_minute_ms: minute_hours.map(|hours| hours * hour),
            retention_hour_ms: None,
            retention_day_ms: None,
            retention_raw_ms: Some(0),
            journeys: None,
            definitions_version: 1,
            definitions: Vec::new(),
            cardinality: None,
            last_by_value: false,
            records_earliest: false,
            id_aging: Default::default(),
        }
    }

    #[test]
    fn data_deleted_by_a_shorter_retention_stays_unknown_after_raising_it() {
        let hours = |hours: i64| hours * HOUR_MS;
        let first = WholeSince::default().changed(
            &settings(Some(1), 24),
            &settings(Some(48), 24),
            hours(100),
        );
        assert_eq!(first, WholeSince { minute_ms: Some(hours(99)), ..WholeSince::default() });
        let again = first.changed(&settings(Some(48), 24), &settings(None, 48), hours(101));
        assert_eq!((again.minute_ms, again.ids_ms), (Some(hours(99)), Some(hours(77))));
        let lowered = again.changed(&settings(None, 48), &settings(Some(2), 1), hours(102));
        assert_eq!(lowered, again);
        let raised = lowered.changed(&settings(Some(2), 1), &settings(None, 1), hours(200));
        assert_eq!(raised.minute_ms, Some(hours(198)));
    }

    #[test]
    fn a_gap_remains_only_where_a_shard_may_have_deleted_windows() {
        let since = WholeSince {
            minute_ms: Some(50),
            hour_ms: Some(20),
            day_ms: Some(10),
            ids_ms: Some(7),
        };
        let one = DeletedFrom([Some(60), Some(20), None]);
        assert_eq!(since.confirmed_by(one), WholeSince { ids_ms: Some(7), ..WholeSince::ALWAYS });
        let both = one.and(DeletedFrom([Some(49), None, Some(i64::MIN)]));
        assert_eq!(since.confirmed_by(both), WholeSince { hour_ms: None, ..since });
    }

    #[test]
    fn event_ids_are_complete_only_since_they_were_kept() {
        let since = WholeSince { ids_ms: Some(1_000), ..WholeSince::default() };
        assert_eq!(
            [1_500, 9_000, 500].map(|now_ms| since.horizon_ms(3_000, now_ms)),
            [500, 3_000, 0]
        );
        assert_eq!(WholeSince::default().horizon_ms(3_000, 0), 3_000);
    }
}
