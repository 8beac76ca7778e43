//! Captures what a shard has in memory for an audit, under the lock of the shard.

use std::collections::BTreeSet;
use std::sync::Arc;

use hashbrown::HashMap;
use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::key::MetricKind;
use tallymesh_protocol::time::{DAY_MS, Grain};

use super::MetricName;
use crate::shard::changes::ChangesSave;
use crate::shard::keys::MetricKeys;
use crate::shard::{Counters, ShardState};
use crate::windows::{LostWindows, WindowsSave};

/// The state at one log index. Windows are shared with the live state; open rows are copied.
pub struct InMemory {
    pub(super) applied_index: u64,
    pub(super) counters: Counters,
    pub(super) windows: WindowsSave,
    pub(super) changes: ChangesSave,
    /// The metric of each key.
    metric_of: Arc<Vec<u32>>,
    /// The class of each metric, which is normally the metric itself. Event names that once
    /// exceeded the name budget form one class with `__other__`, because the order of arrival
    /// determines which of their events count under their own name.
    classes: Vec<u32>,
    metrics: Vec<MetricName>,
    /// Metrics that are not compared.
    left_out: BTreeSet<u32>,
    /// Event time from which the windows of each grain are complete, UTC milliseconds.
    pub(super) whole_from_ms: [i64; 3],
    /// Like `whole_from_ms`, for classes with a shorter retention of their own.
    own_whole_from_ms: HashMap<u32, [i64; 3]>,
    lost: LostWindows,
}

impl ShardState {
    /// Captures the state for [`super::audit`]. This takes as long as planning a snapshot.
    pub fn in_memory(&self) -> InMemory {
        let metrics = self.keys.metrics();
        let class_of = |metric: &MetricKeys| {
            let unnamed = self
                .keys
                .other_names(&metric.tenant)
                .filter(|_| metric.kind == MetricKind::Default);
            unnamed
                .filter(|unnamed| !self.keys.knew_before(&metric.metric, unnamed))
                .map_or(metric.number, |unnamed| unnamed.number)
        };
        let whole_from_ms = |grain| {
            self.windows
                .expired_before_ms(grain)
                .max(self.whole_since.of(grain))
                .unwrap_or(i64::MIN)
        };
        let classes: Vec<u32> = metrics.iter().map(class_of).collect();
        let mut own_whole_from_ms: HashMap<u32, [i64; 3]> = HashMap::new();
        for (of, before) in self.own_gone().iter() {
            let kind = if of.is_defined { MetricKind::Defined } else { MetricKind::Default };
            let class = self
                .keys
                .metric(kind, &of.tenant, &of.metric)
                .and_then(|metric| classes.get(metric.number as usize));
            let Some(class) = class else { continue };
            let known = own_whole_from_ms.entry(*class).or_insert([i64::MIN; 3]);
            known
                .iter_mut()
                .zip(before)
                .for_each(|(known, before)| *known = (*known).max(before.unwrap_or(i64::MIN)));
        }
        InMemory {
            applied_index: self.applied_index,
            counters: self.counters,
            windows: self.windows.save_plan(),
            changes: self.changes.save_plan(),
            metric_of: self.keys.metric_of().clone(),
            classes,
            metrics: metrics
                .iter()
                .map(|metric| MetricName {
                    kind: metric.kind,
                    tenant: metric.tenant.clone(),
                    metric: metric.metric.clone(),
                })
                .collect(),
            left_out: BTreeSet::new(),
            whole_from_ms: Grain::ALL.map(whole_from_ms),
            own_whole_from_ms,
            lost: self.lost_windows().clone(),
        }
    }
}

impl InMemory {
    pub(super) fn class_of_key(&self, key: u32) -> Option<u32> {
        self.class_of_metric(*self.metric_of.get(key as usize)?)
    }

    pub(super) fn class_of_metric(&self, metric: u32) -> Option<u32> {
        self.classes
            .get(metric as usize)
            .copied()
            .filter(|_| self.left_out.is_empty() || !self.left_out.contains(&metric))
    }

    /// Excludes some metrics from the comparison.
    pub(super) fn leave_out(&mut self, named: &BTreeSet<MetricName>) {
        self.left_out = (0..)
            .zip(&self.metrics)
            .filter(|(_, name)| named.contains(name))
            .map(|(number, _)| number)
            .collect();
    }

    /// Whether a class of metrics may lack windows of some grain on a day, because it has a shorter
    /// retention of its own, or a file was given up.
    pub(super) fn is_incomplete(&self, class: u32, day_ms: i64) -> bool {
        let from_ms = self.own_whole_from_ms.get(&class);
        Grain::ALL.into_iter().any(|grain| {
            from_ms.is_some_and(|from_ms| day_ms < from_ms[grain as usize])
                || self.lost.touch(grain, &(day_ms..day_ms + DAY_MS))
        })
    }

    /// Returns, for each class of metrics, whether it consists of a single metric.
    pub(super) fn singles(&self) -> Vec<bool> {
        let mut metrics = vec![0u32; self.classes.len()];
        self.classes.iter().for_each(|class| metrics[*class as usize] += 1);
        metrics.into_iter().map(|metrics| metrics == 1).collect()
    }

    pub(super) fn metrics_len(&self) -> usize {
        self.metrics.len()
    }

    pub(super) fn name(&self, class: u32) -> Option<&MetricName> {
        self.metrics.get(class as usize)
    }

    /// Returns the class of each metric in `named`, in the same order. Metrics that are unknown in
    /// memory get new class numbers.
    pub(super) fn classes_of(&self, named: &[MetricName]) -> Vec<u32> {
        let numbers: HashMap<&MetricName, u32> = self.metrics.iter().zip(0..).collect();
        let class = |(at, name): (usize, &MetricName)| {
            let unnamed = || {
                let other = MetricName { metric: OTHER.to_owned(), ..name.clone() };
                numbers.get(&other).copied().filter(|_| name.kind == MetricKind::Default)
            };
            let known = numbers
                .get(name)
                .copied()
                .or_else(unnamed)
                .and_then(|metric| self.class_of_metric(metric));
            known.unwrap_or((self.metrics.len() + at) as u32)
        };
        named.iter().enumerate().map(class).collect()
    }
}
