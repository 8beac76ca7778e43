//! The sections that say how events are taken in and counted.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::cardinality::CardinalityBudget;
use tallymesh_protocol::hot::HotSettings;
use tallymesh_protocol::sampling::{self, WHOLE};

use crate::units::{ByteSize, Period};

/// Adds country and device to browser events that lack them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Visitors {
    /// An mmdb file that maps addresses to country, region and city.
    pub places: String,
    /// Whether to derive device, operating system and browser from the browser's headers.
    pub devices: bool,
    pub bots: Bots,
}

/// How events from bots are treated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Bots {
    /// Bot events are counted like any others.
    #[default]
    Count,
    /// Bot events are counted, with `bot` as their device.
    Mark,
    /// Bot events are accepted but not counted.
    LeaveOut,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Ingest {
    pub events_per_request_max: u32,
    pub encoded_bytes_max: ByteSize,
    pub decoded_bytes_max: ByteSize,
    pub event_bytes_max: ByteSize,
    /// Memory for the bodies and batches of all unanswered requests.
    pub inflight_bytes_max: ByteSize,
    /// Maximum size of the batches waiting for one shard's log.
    pub shard_queue_bytes_max: ByteSize,
    /// Maximum wait for memory before a request is answered with 429.
    pub admission_wait: Period,
    /// Maximum number of a tenant's requests that may wait for memory at the same time.
    pub admission_waiters_max: usize,
    /// Maximum wait for a batch to become durable.
    pub append_timeout: Period,
    /// How far in the future an event's time may be, by the cluster's clock.
    pub future_tolerance: Period,
    /// Memory for sample events of the last day, from which schemas are suggested; 0 keeps none.
    pub samples_bytes_max: ByteSize,
}

impl Default for Ingest {
    fn default() -> Self {
        Self {
            events_per_request_max: 10_000,
            encoded_bytes_max: ByteSize::mib(8),
            decoded_bytes_max: ByteSize::mib(64),
            event_bytes_max: ByteSize::kib(256),
            inflight_bytes_max: ByteSize::mib(64),
            shard_queue_bytes_max: ByteSize::mib(8),
            admission_wait: Period::ms(200),
            admission_waiters_max: 256,
            append_timeout: Period::seconds(10),
            future_tolerance: Period::hours(1),
            samples_bytes_max: ByteSize::mib(16),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Windows {
    /// A window closes this long after its end or its last write, whichever is later.
    pub lateness: Period,
    /// How often the current time is sent to a shard that gets no writes, so that its windows can
    /// close.
    pub tick: Period,
}

impl Default for Windows {
    fn default() -> Self {
        Self { lateness: Period::minutes(2), tick: Period::seconds(5) }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Dedup {
    /// How long event ids are remembered after arrival; a later repeat counts again.
    pub horizon: Period,
    /// Memory for event ids, over all shards; older ids are kept on disk.
    pub memory: ByteSize,
}

impl Default for Dedup {
    fn default() -> Self {
        Self { horizon: Period::hours(24), memory: ByteSize::mib(160) }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Cardinality {
    /// Maximum number of keys (combinations of dimension values) of one metric.
    pub keys_per_metric: u32,
    /// Maximum number of keys across all metrics.
    pub keys: u32,
    /// Maximum number of event names that one shard distinguishes.
    pub event_names: u32,
    /// Budgets of individual metrics, by name, which override `keys_per_metric`.
    pub metrics: BTreeMap<String, u32>,
}

impl Default for Cardinality {
    fn default() -> Self {
        Self {
            keys_per_metric: 100_000,
            keys: 1_000_000,
            event_names: 2_000,
            metrics: BTreeMap::new(),
        }
    }
}

impl From<&Cardinality> for CardinalityBudget {
    fn from(settings: &Cardinality) -> Self {
        Self {
            keys_per_metric: u64::from(settings.keys_per_metric),
            keys: u64::from(settings.keys),
            event_names: u64::from(settings.event_names),
            metrics: settings
                .metrics
                .iter()
                .map(|(name, &keys)| (name.clone(), u64::from(keys)))
                .collect(),
        }
    }
}

/// Sampling rates for frequent events, by event name. The events that are kept are weighted, so
/// that counts stay correct.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Sampling {
    /// Fraction of the events to keep, chosen without regard to the person.
    pub events: BTreeMap<String, f64>,
    /// Fraction of the people whose events are kept: either all of a person's events of that name
    /// are kept, or none.
    pub people: BTreeMap<String, f64>,
}

impl From<&Sampling> for sampling::Sampling {
    fn from(settings: &Sampling) -> Self {
        let millionths = |of: &BTreeMap<String, f64>| {
            of.iter()
                .map(|(name, share)| (name.clone(), (share * f64::from(WHOLE)).round() as u32))
                .collect()
        };
        Self { events: millionths(&settings.events), people: millionths(&settings.people) }
    }
}

impl From<&sampling::Sampling> for Sampling {
    fn from(agreed: &sampling::Sampling) -> Self {
        let shares = |of: &BTreeMap<String, u32>| {
            of.iter()
                .map(|(name, share)| (name.clone(), f64::from(*share) / f64::from(WHOLE)))
                .collect()
        };
        Self { events: shares(&agreed.events), people: shares(&agreed.people) }
    }
}

/// Spreads frequent event names over several shards. Events without country and device would
/// otherwise all go to the one shard of their name.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct HotEvents {
    /// Whether a name is spread automatically when one shard gets far more events than the others.
    pub automatic: bool,
    /// The minimum number of shards that count an event name.
    pub shards: BTreeMap<String, u16>,
}

impl Default for HotEvents {
    fn default() -> Self {
        Self::from(&HotSettings::default())
    }
}

impl From<&HotSettings> for HotEvents {
    fn from(HotSettings { automatic, shards }: &HotSettings) -> Self {
        Self { automatic: *automatic, shards: shards.clone() }
    }
}

impl From<&HotEvents> for HotSettings {
    fn from(HotEvents { automatic, shards }: &HotEvents) -> Self {
        Self { automatic: *automatic, shards: shards.clone() }
    }
}
