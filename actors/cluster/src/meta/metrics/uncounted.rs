//! Remembers the times in which a metric may lack events, because they arrived before it was
//! defined. For a new metric that is all time. Nodes then only ever narrow it: to the times that
//! had such events, and to those that no replay has counted since.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::definition::{DefinitionSet, MetricDefinition};
use tallymesh_protocol::log_format::FORMAT_UNCOUNTED;
use tallymesh_protocol::tenant::Tenant;

use crate::meta::MetaState;

/// Maximum number of ranges for one metric. Beyond it, the oldest become one.
const RANGES_MAX: usize = 64;

/// Event times in UTC milliseconds, as sorted ranges that do not overlap.
pub type Times = Vec<Range<i64>>;

/// The times that are in both lists.
pub fn common(some: &[Range<i64>], others: &[Range<i64>]) -> Times {
    let pairs = some.iter().flat_map(|one| others.iter().map(move |other| (one, other)));
    let both = pairs.map(|(one, other)| one.start.max(other.start)..one.end.min(other.end));
    both.filter(|range| !range.is_empty()).collect()
}

/// The times that are in a list or in one more range.
pub fn joined(mut all: Times, more: Range<i64>) -> Times {
    all.extend((!more.is_empty()).then_some(more));
    all.sort_unstable_by_key(|range| range.start);
    all.dedup_by(|next, last| {
        let touches = next.start <= last.end;
        last.end = if touches { last.end.max(next.end) } else { last.end };
        touches
    });
    all
}

/// What one metric has not counted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Missed {
    /// The version of the definitions that added the metric.
    pub version: u64,
    pub times: Times,
    /// Whether the shards have told which times had events.
    pub is_surveyed: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UncountedTimes {
    /// How often times were narrowed, which makes cached receipts outdated.
    pub changes: u64,
    metrics: BTreeMap<Tenant, BTreeMap<String, Missed>>,
}

/// States that a metric has counted everything outside some times.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Narrowing {
    pub tenant: Tenant,
    pub metric: String,
    /// This has no effect on a metric that was added after this version of the definitions.
    pub version: u64,
    pub times: Times,
    pub is_survey: bool,
}

impl UncountedTimes {
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    pub fn of(&self, tenant: &Tenant, metric: &str) -> Option<&Missed> {
        self.metrics.get(tenant)?.get(metric)
    }

    pub fn all(&self) -> impl Iterator<Item = (&Tenant, &str, &Missed)> {
        self.metrics.iter().flat_map(|(tenant, metrics)| {
            metrics.iter().map(move |(metric, missed)| (tenant, metric.as_str(), missed))
        })
    }

    pub(in crate::meta) fn narrow(&mut self, to: &Narrowing) {
        let Some(metrics) = self.metrics.get_mut(&to.tenant) else { return };
        let Some(missed) = metrics.get_mut(&to.metric).filter(|of| of.version <= to.version) else {
            return;
        };
        self.changes += 1;
        missed.is_surveyed |= to.is_survey;
        missed.times = common(&missed.times, &to.times);
        if let Some(first_ms) = missed.times.first().map(|first| first.start) {
            missed.times.drain(..missed.times.len().saturating_sub(RANGES_MAX));
            missed.times[0].start = first_ms;
        } else {
            metrics.remove(&to.metric);
        }
    }
}

impl MetaState {
    /// Records the metrics that a tenant has gained and lost since it had those `before`.
    pub(in crate::meta) fn note_uncounted(
        &mut self,
        tenant: &Tenant,
        before: Vec<MetricDefinition>,
    ) {
        // A member with an older build would not, and all replicas must have the same state.
        if !self.all_read(FORMAT_UNCOUNTED) {
            return;
        }
        // The compiled set includes the built-in metric.
        let before = DefinitionSet::compile(0, before).unwrap_or_default();
        let mut known = self.uncounted.metrics.remove(tenant).unwrap_or_default();
        let new = Missed {
            version: self.definitions_version(),
            times: std::iter::once(i64::MIN..i64::MAX).collect(),
            is_surveyed: false,
        };
        let missed = |MetricDefinition { name, .. }: &MetricDefinition| match before.get(name) {
            Some(_) => known.remove_entry(name),
            None => Some((name.clone(), new.clone())),
        };
        let now: BTreeMap<_, _> =
            self.definitions_of(tenant.as_str()).iter().filter_map(missed).collect();
        if !now.is_empty() {
            self.uncounted.metrics.insert(tenant.clone(), now);
        }
    }
}
