//! How much of its cardinality budget each metric uses, in the shards of this node.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::hot::HotEvents;
use tallymesh_protocol::key::MetricKind;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::shard::MetricInfo;
use tallymesh_storage::shard::keys::DimensionUse;

use crate::local::LocalShards;
use crate::raft::SharedState;

/// How much of its cardinality budget one metric uses.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MetricUse {
    pub kind: MetricKind,
    pub metric: String,
    /// Number of distinct keys. For the metric [`OTHER`], this only covers events that really have
    /// that name.
    pub keys: u64,
    /// Rows that exceeded the budget since the shards were created.
    pub other_rows: u64,
    /// The dimensions that use up the budget. Empty while it is not exceeded.
    pub offenders: Vec<Offender>,
}

/// A dimension with many values.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Offender {
    /// Position in the metric's key. `None` for the event name itself.
    pub dimension: Option<usize>,
    /// Number of distinct values among the stored keys.
    pub values: u64,
    /// Some of the newest values.
    pub samples: Vec<String>,
}

/// Accumulates the usage of one metric over several shards.
#[derive(Default)]
struct Gathering {
    keys: u64,
    /// Hashes of the keys, used to count each key once. Only for defined metrics and hot events,
    /// whose keys may be in several shards.
    distinct: HashSet<u128>,
    other_rows: u64,
    dimensions: Vec<DimensionUse>,
}

impl LocalShards {
    /// Returns all metrics of a tenant that have keys in these shards, by kind and name. Only
    /// shards with a replica on this node are included. `hot` lists the events whose counting is
    /// spread over several shards.
    pub async fn metric_uses(
        &self,
        tenant: &Tenant,
        shards: &[u16],
        hot: Arc<HotEvents>,
    ) -> Vec<MetricUse> {
        let (tenant, states) = (tenant.clone(), self.states(shards));
        self.options()
            .blocking
            .run(move || gather(&tenant, &states, &hot))
            .await
            .unwrap_or_default()
    }

    /// The metrics that are over their budget, worst first. A key that several shards have is
    /// counted once for each. Never blocks, like [`Self::status`].
    pub fn metrics_over_budget(&self) -> Vec<MetricInfo> {
        let mut metrics = joined(self.running().iter().flat_map(|s| s.metrics_over_budget()));
        metrics.sort_by_key(|m| std::cmp::Reverse(m.other_rows));
        metrics
    }

    /// All metrics, those with the most keys first. Otherwise like [`Self::metrics_over_budget`].
    pub fn metrics_by_keys(&self) -> Vec<MetricInfo> {
        let mut metrics = joined(self.running().iter().flat_map(|s| s.metrics()));
        metrics.sort_by_key(|m| std::cmp::Reverse(m.keys));
        metrics
    }
}

fn joined(shards: impl Iterator<Item = MetricInfo>) -> Vec<MetricInfo> {
    let mut metrics: BTreeMap<(MetricKind, String, String), MetricInfo> = BTreeMap::new();
    for info in shards {
        let name = (info.kind, info.tenant.clone(), info.metric.clone());
        match metrics.get_mut(&name) {
            Some(metric) => {
                metric.keys += info.keys;
                metric.other_rows += info.other_rows;
            }
            None => drop(metrics.insert(name, info)),
        }
    }
    metrics.into_values().collect()
}

fn gather(tenant: &Tenant, states: &[SharedState], hot: &HotEvents) -> Vec<MetricUse> {
    let mut metrics: BTreeMap<(MetricKind, String), Gathering> = BTreeMap::new();
    let mut names = DimensionUse::default();
    let is_spread =
        |kind, metric: &str| kind == MetricKind::Defined || hot.widths.contains_key(metric);
    for shared in states {
        let state = &shared.read().state;
        for info in state.metrics().into_iter().filter(|m| m.tenant == tenant.as_str()) {
            let metric = metrics.entry((info.kind, info.metric.clone())).or_default();
            metric.keys += info.keys;
            metric.other_rows += info.other_rows;
            if is_spread(info.kind, &info.metric) {
                metric.distinct.extend(state.key_hashes(info.kind, &info.tenant, &info.metric));
            }
            if info.other_rows == 0 {
                continue;
            }
            if info.metric == OTHER {
                names.join(state.name_use(&info.tenant));
            }
            for (at, dimension) in
                state.dimension_uses(info.kind, &info.tenant, &info.metric).into_iter().enumerate()
            {
                if at == metric.dimensions.len() {
                    metric.dimensions.push(DimensionUse::default());
                }
                metric.dimensions[at].join(dimension);
            }
        }
    }
    let done = |((kind, name), metric): ((MetricKind, String), Gathering)| MetricUse {
        keys: if is_spread(kind, &name) { metric.distinct.len() as u64 } else { metric.keys },
        other_rows: metric.other_rows,
        offenders: if name == OTHER && kind == MetricKind::Default {
            named(&names)
        } else {
            offenders(&metric.dimensions)
        },
        kind,
        metric: name,
    };
    metrics.into_iter().map(done).collect()
}

fn named(names: &DimensionUse) -> Vec<Offender> {
    let offender = Offender {
        dimension: None,
        values: names.values.len() as u64,
        samples: names.samples.clone(),
    };
    if offender.values == 0 { Vec::new() } else { vec![offender] }
}

/// Returns the dimension with the most values, and all dimensions with at least half as many.
fn offenders(dimensions: &[DimensionUse]) -> Vec<Offender> {
    let most = dimensions.iter().map(|d| d.values.len()).max().unwrap_or(0);
    let mut offenders: Vec<Offender> = dimensions
        .iter()
        .enumerate()
        .filter(|(_, d)| d.values.len() > 1 && 2 * d.values.len() >= most)
        .map(|(at, d)| Offender {
            dimension: Some(at),
            values: d.values.len() as u64,
            samples: d.samples.clone(),
        })
        .collect();
    offenders.sort_by_key(|o| std::cmp::Reverse(o.values));
    offenders
}
