//! The settings that reach a shard through its log.

use serde::{Deserialize, Serialize};

use crate::aggregate::Last;
use crate::cardinality::KeyBudget;
use crate::definition::MetricDefinition;

/// The settings that the state of a shard depends on. They are changed by log entries only, so that
/// all replicas use the same ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardSettings {
    /// A window is closed this long after its end or its last write, whichever is later. In
    /// milliseconds.
    pub lateness_ms: u64,
    /// Event ids are remembered this long after arrival, in milliseconds.
    pub dedup_horizon_ms: u64,
    /// How long windows of each grain are kept, in milliseconds of event time. `None` means
    /// forever.
    pub retention_minute_ms: Option<u64>,
    pub retention_hour_ms: Option<u64>,
    pub retention_day_ms: Option<u64>,
    /// How long raw events are kept after their arrival, in milliseconds. `None` means forever.
    /// With 0, none are stored, as in builds that predate this setting.
    #[serde(default = "none_kept", skip_serializing_if = "is_none_kept")]
    pub retention_raw_ms: Option<u64>,
    /// `None` if no journey rows are stored, as in builds that predate this setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub journeys: Option<JourneySettings>,
    pub definitions_version: u64,
    pub definitions: Vec<MetricDefinition>,
    /// Limits on the number of metric keys; `None` for no limit.
    #[serde(default)]
    pub cardinality: Option<KeyBudget>,
    /// Whether new values get [`Last::NO_ID`]. No operator sets this: it is switched on for good
    /// once all members support it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub last_by_value: bool,
    /// No operator sets this either.
    #[serde(default, skip_serializing_if = "IdAging::is_always")]
    pub id_aging: IdAging,
    /// Whether a shard records the time of its earliest event. Switched on like `last_by_value`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub records_earliest: bool,
}

/// Which time counts towards [`ShardSettings::dedup_horizon_ms`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IdAging {
    /// All time, as in builds that predate this setting. A shard never returns to it.
    #[default]
    Always,
    /// All time except the outages of the shard.
    WhileRunning,
    /// None, because another shard is down. Clients then resend whole batches, of which this shard
    /// may have counted its part.
    Paused,
}

impl IdAging {
    pub fn is_always(&self) -> bool {
        *self == Self::Always
    }
}

/// How journey rows are stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JourneySettings {
    /// How long rows are kept, in milliseconds of event time. `None` means forever.
    pub kept_ms: Option<u64>,
    /// Changes each time that rows are switched on again. All shards then start afresh, including
    /// those that never heard that they were switched off.
    pub generation: u64,
}

fn none_kept() -> Option<u64> {
    Some(0)
}

fn is_none_kept(kept_ms: &Option<u64>) -> bool {
    *kept_ms == Some(0)
}

impl ShardSettings {
    /// How long journey rows are kept, in milliseconds: 0 if none are, `None` for ever.
    pub fn retention_journeys_ms(&self) -> Option<u64> {
        self.journeys.map_or(Some(0), |journeys| journeys.kept_ms)
    }

    /// Whether proposing `wanted` would change a shard that has these settings.
    pub fn would_change(&self, wanted: &Self) -> bool {
        self != wanted && *self != self.followed_by(wanted.clone())
    }

    /// The settings of a shard that had these and got `wanted`. What older builds do not support
    /// stays switched on, so that they go on refusing its snapshots.
    #[must_use]
    pub fn followed_by(&self, mut wanted: Self) -> Self {
        wanted.last_by_value |= self.last_by_value;
        wanted.records_earliest |= self.records_earliest;
        if wanted.id_aging.is_always() && !self.id_aging.is_always() {
            wanted.id_aging = IdAging::WhileRunning;
        }
        wanted
    }

    /// The [`Last::id`] of a value whose event has this id.
    #[inline]
    pub fn last_id(&self, event_id: u64) -> u64 {
        if self.last_by_value { Last::NO_ID } else { event_id }
    }

    pub fn keeps_raw(&self) -> bool {
        !is_none_kept(&self.retention_raw_ms)
    }
}
