//! Cardinality budgets limit how many metric keys are counted separately.
//!
//! Beyond the budget, a new key of a metric is counted under the metric's **`__other__` key**, in
//! which every dimension is [`OTHER`]. An event name beyond the budget of names is counted under
//! the metric [`OTHER`]. Totals stay exact, and keys that are already known keep counting
//! separately.
//!
//! A cluster has a [`CardinalityBudget`]. Each shard gets its [`KeyBudget`] from it, through its
//! log.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::key::MetricKind;

/// Value of every dimension of an `__other__` key, and name of the metric for event names beyond
/// the budget.
pub const OTHER: &str = "__other__";

/// The cardinality limits of one tenant in a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CardinalityBudget {
    /// Maximum number of keys for a metric that is not in `metrics`.
    pub keys_per_metric: u64,
    /// Maximum number of keys of all metrics together.
    pub keys: u64,
    /// Maximum number of event names in one shard.
    pub event_names: u64,
    /// Maximum number of keys for individual metrics, by the name of a defined metric or an event.
    pub metrics: BTreeMap<String, u64>,
}

/// Maximum number of keys of one metric in one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricBudget {
    /// Limit for the default metric of an event name.
    pub event: u64,
    /// Limit for a defined metric.
    pub defined: u64,
}

/// The cardinality limits of one tenant in one shard. The log stores the numbers themselves, so the
/// rule that computes them can safely change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyBudget {
    /// Maximum number of keys of all metrics together, not counting `__other__` keys.
    pub keys: u64,
    /// Number of keys that each metric may have even after the total limit `keys` is reached, so
    /// that one metric cannot starve the others.
    pub reserved: u64,
    pub event_names: u64,
    /// Limit for a metric that is not in `metrics`.
    pub per_metric: MetricBudget,
    pub metrics: BTreeMap<String, MetricBudget>,
}

/// Value of [`KeyBudget::reserved`].
const RESERVED_KEYS: u64 = 16;

impl CardinalityBudget {
    /// Returns the maximum number of keys of a metric over all shards.
    pub fn of(&self, metric: &str) -> u64 {
        self.metrics.get(metric).copied().unwrap_or(self.keys_per_metric)
    }

    /// Returns the budget of one shard in a cluster of `shards` shards.
    ///
    /// For a default metric, events are routed by the metric key, so its keys are spread evenly by
    /// their hash. A shard gets an even share plus four standard deviations; if the metric stays
    /// within its budget, a shard overflows with a chance of about 1 in 30 000.
    ///
    /// The keys of a defined metric are in the shards of their events, possibly all in one, and so
    /// are event names. For these, every shard gets the whole budget. The total of all metrics is
    /// limited by `keys`, which is divided among the shards like the budget of a default metric,
    /// but is at least as large as the budget of one metric.
    ///
    /// Dimensions that a node fills in for a visitor do not influence routing: keys that only
    /// differ in these share the budget of one shard.
    pub fn part(&self, shards: u16) -> KeyBudget {
        let metric = |keys: u64| MetricBudget { event: even_part(keys, shards), defined: keys };
        let largest = self.metrics.values().copied().max().unwrap_or(0).max(self.keys_per_metric);
        KeyBudget {
            keys: even_part(self.keys, shards).max(largest),
            reserved: RESERVED_KEYS,
            event_names: self.event_names,
            per_metric: metric(self.keys_per_metric),
            metrics: self
                .metrics
                .iter()
                .map(|(name, &keys)| (name.clone(), metric(keys)))
                .collect(),
        }
    }
}

impl KeyBudget {
    /// Returns the maximum number of keys of a metric in this shard.
    pub fn of(&self, kind: MetricKind, metric: &str) -> u64 {
        let budget = self.metrics.get(metric).unwrap_or(&self.per_metric);
        match kind {
            MetricKind::Default => budget.event,
            MetricKind::Defined => budget.defined,
        }
    }
}

/// Returns a shard's share of items that are spread by hash: the mean plus four standard deviations
/// of a Poisson distribution, but never more than the total.
fn even_part(all: u64, shards: u16) -> u64 {
    let mean = all.div_ceil(u64::from(shards.max(1)));
    mean.saturating_add(4 * (mean.isqrt() + 1)).min(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hash::{key_hash, shard_of};

    fn budget(keys_per_metric: u64, keys: u64) -> CardinalityBudget {
        CardinalityBudget {
            keys_per_metric,
            keys,
            event_names: 10,
            metrics: BTreeMap::from([("small".to_owned(), 5)]),
        }
    }

    #[test]
    fn a_single_shard_has_the_whole_budget() {
        let part = budget(100, 1_000).part(1);
        assert_eq!((part.keys, part.event_names), (1_000, 10));
        assert_eq!(part.of(MetricKind::Default, "any"), 100);
        assert_eq!(
            (part.of(MetricKind::Default, "small"), part.of(MetricKind::Defined, "small")),
            (5, 5)
        );
    }

    #[test]
    fn shards_share_evenly_with_some_slack_and_a_defined_metric_fits_into_one() {
        let part = budget(100_000, 1_000_000).part(16);
        assert_eq!(part.of(MetricKind::Default, "any"), 6_250 + 4 * 80);
        assert_eq!(part.of(MetricKind::Defined, "any"), 100_000);
        assert_eq!(part.keys, 100_000, "one metric's budget fits in each shard");
        assert_eq!(budget(1_000, 1_000_000).part(16).keys, 62_500 + 4 * 251);
    }

    #[test]
    fn keys_below_the_budget_fit_however_they_are_spread_over_shards() {
        for (keys, shards) in [(8, 4), (100, 16), (1_000, 16), (20_000, 64)] {
            let part = budget(keys, 1_000_000).part(shards).of(MetricKind::Default, "any");
            for seed in 0..20 {
                let mut held = vec![0; usize::from(shards)];
                (0..keys).for_each(|n| {
                    held[usize::from(
                        shard_of(key_hash(format!("{seed}/{n}").as_bytes()), shards).0,
                    )] += 1
                });
                assert!(
                    held.iter().all(|&h| h <= part),
                    "{keys} keys over {shards} shards: {held:?}, each at most {part}"
                );
            }
        }
    }
}
