//! Answers a query from windows instead of raw events if a defined metric already counts the same
//! thing. Clients need not know the metric's name, so a page can keep its query when the metric is
//! added.
//!
//! A metric covers a time range if the number of events that it has counted there equals the number
//! of events that exist. Two things do not show in these numbers:
//!
//! - The latest minutes cannot be compared, so the metric must have been counting before them.
//! - Windows of an earlier definition may hold other events or dimensions. The metadata says when
//!   the definition changed.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tallymesh_cluster::meta::metrics::uncounted::common;
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::definition::MetricDefinition;
use tallymesh_protocol::limits::ANSWER_CELLS_MAX;
use tallymesh_protocol::query::answer::PartialAnswer;
use tallymesh_protocol::query::gap::lost_in;
use tallymesh_protocol::query::plan::plan_windows;
use tallymesh_protocol::query::prepared::{Counted, PreparedQuery};
use tallymesh_protocol::query::request::{
    DimensionFilter, DimensionRef, MetricSelector, Partial, ScanPlan, ShardQuery, TimeRange,
};
use tallymesh_protocol::retention::Retention;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{Grain, MINUTE_MS};

use super::Run;
use crate::documents::replays::Stamp;
use crate::replay::days::ahead_ms;
use crate::replay::earlier::{counts_fewer, counts_others};
use crate::replay::order;

/// This most recent period is left out of the comparison, because events keep arriving between the
/// two counts.
const SETTLING_MS: i64 = 2 * MINUTE_MS;
/// Other nodes are assumed to learn of a definition within this time.
const SPREAD_MS: i64 = 2 * MINUTE_MS;
/// A metric that lacked events is compared again after this time, as a replay may have filled the
/// gap.
const RECHECK_MS: i64 = 15_000;
/// Maximum number of metrics in the cache, over all tenants. When the cache is full, it is cleared.
const CACHED_MAX: usize = 1_000;

/// Tenant, metric, version of the definitions, the number of dimensions that are needed, and the
/// stamp of the last deletion or replay, after which the metric and its events may differ.
type Key = (Tenant, String, u64, usize, Stamp);

/// Caches the time since which each metric has counted all events.
#[derive(Default)]
pub struct CoverageCache(Mutex<HashMap<Key, Coverage>>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Coverage {
    /// The metric has all events from this time on, in UTC milliseconds.
    whole_from_ms: Option<i64>,
    /// The start of a range in which the metric lacked events, and the time at which that was
    /// detected.
    lacking: Option<(i64, i64)>,
}

impl Coverage {
    /// Whether the metric has all events since `from_ms`. `None` if that is not known.
    fn has(self, from_ms: i64, now_ms: i64) -> Option<bool> {
        if self.whole_from_ms.is_some_and(|whole_ms| whole_ms <= from_ms) {
            return Some(true);
        }
        let lacks = self.lacking.is_some_and(|(since_ms, seen_ms)| {
            from_ms <= since_ms && now_ms - seen_ms < RECHECK_MS
        });
        lacks.then_some(false)
    }

    fn record(&mut self, from_ms: i64, now_ms: i64, is_whole: bool) {
        if is_whole {
            self.whole_from_ms =
                Some(self.whole_from_ms.map_or(from_ms, |known_ms| known_ms.min(from_ms)));
        } else {
            self.lacking = Some((from_ms, now_ms));
        }
    }
}

impl Run {
    /// Rewrites a query that reads raw events into one that reads a metric's windows. `None` if no
    /// metric covers any part of the query.
    pub(super) async fn by_windows(
        &self,
        prepared: &Arc<PreparedQuery>,
    ) -> Option<Arc<PreparedQuery>> {
        if prepared.parts().is_empty() {
            return self.counted(prepared).await;
        }
        let (mut parts, mut is_other) = (Vec::with_capacity(prepared.parts().len()), false);
        for part in prepared.parts() {
            let counted = self.counted(part).await;
            is_other |= counted.is_some();
            parts.push(counted.unwrap_or_else(|| part.clone()));
        }
        is_other.then(|| Arc::new(prepared.with_parts(parts)))
    }

    async fn counted(&self, prepared: &PreparedQuery) -> Option<Arc<PreparedQuery>> {
        let (agreed, tenant, now_ms) =
            (self.service().agreed(), &self.caller().tenant, self.service().now_ms());
        let definitions = agreed.definitions_of(tenant);
        let counted = prepared.counted(definitions)?;
        // The metric may have been removed or changed while this node was paused or cut off.
        let cluster = self.service().router().cluster();
        if cluster.is_some_and(|cluster| !cluster.has_confirmed_settings(agreed.state())) {
            return None;
        }
        let range = counted.range.from_ms..counted.range.to_ms;
        let missed = agreed.state().uncounted.of(tenant, &counted.metric);
        if missed.is_some_and(|missed| !common(&missed.times, &[range]).is_empty()) {
            return None;
        }
        let retention = agreed.retention_of(tenant, &counted.metric);
        // The query was planned with the retention of the events' own metrics.
        if !counted.events.iter().all(|event| agreed.retention_of(tenant, event) == retention) {
            return None;
        }
        let dimensions = dimensions_read(&counted.query.current.shard_query);
        let (key, from_ms) = (
            (
                tenant.clone(),
                counted.metric.clone(),
                definitions.version(),
                dimensions,
                Stamp::of(agreed.state(), tenant),
            ),
            counted.range.from_ms,
        );
        let known = self.service().shared.coverage.0.lock().get(&key).copied().unwrap_or_default();
        let has_all = match known.has(from_ms, now_ms) {
            Some(has_all) => has_all,
            None => {
                let has_all = self.covers(&counted, dimensions, retention, now_ms).await?;
                let mut cached = self.service().shared.coverage.0.lock();
                if cached.len() >= CACHED_MAX {
                    cached.clear();
                }
                cached.entry(key).or_default().record(from_ms, now_ms, has_all);
                has_all
            }
        };
        has_all.then(|| Arc::new(counted.query))
    }

    /// Whether the metric has counted all events. `None` if that cannot be determined, because a
    /// shard does not answer or there are no events yet.
    async fn has_all(
        &self,
        Counted { metric, events, range, .. }: &Counted,
        retention: Retention,
        now_ms: i64,
    ) -> Option<bool> {
        // Always compares up to now, so that the result holds for any later range as well.
        let to_ms = Grain::Minute.floor(now_ms) - SETTLING_MS;
        let settled = TimeRange { from_ms: range.from_ms, to_ms };
        let plan = (settled.from_ms < settled.to_ms)
            .then(|| plan_windows(&[settled], retention, now_ms).ok())??
            .scan;
        let (all, filters) = match events.first().filter(|_| events.len() == 1) {
            Some(event) => (MetricSelector::Event(event.clone()), Vec::new()),
            None => {
                let values = events.iter().cloned().map(Some).collect();
                (
                    MetricSelector::All,
                    vec![DimensionFilter {
                        dimension: DimensionRef::EventName,
                        negated: false,
                        values,
                        like: None,
                    }],
                )
            }
        };
        let there = self.total(all, filters, &plan).await.filter(|there| *there > 0)?;
        Some(self.total(MetricSelector::Defined(metric.clone()), Vec::new(), &plan).await? == there)
    }

    /// Whether the metric has counted all events of the range, and only those. `None` as for
    /// [`Self::has_all`].
    async fn covers(
        &self,
        counted: &Counted,
        dimensions: usize,
        retention: Retention,
        now_ms: i64,
    ) -> Option<bool> {
        let (agreed, tenant) = (self.service().agreed(), &self.caller().tenant);
        let definition = &agreed.definitions_of(tenant).get(&counted.metric)?.definition;
        let past = agreed.state().past_of(tenant, &counted.metric);
        let changed_ms = |differs: &dyn Fn(&MetricDefinition) -> bool| {
            past.replaced_ms(differs).max(past.returned_ms)
        };
        // The days around a change that have been counted again since.
        let replayed = |changed_ms: i64| {
            let made = order::find(agreed.state(), tenant, &counted.metric).filter(|made| {
                !made.is_running()
                    && made.failure.is_none()
                    && !counts_fewer(&made.definition, definition)
                    && !counts_others(&made.definition, definition, dimensions)
                    && made.began_ms >= changed_ms
            });
            made?.days.into_iter().find(|days| days.contains(changed_ms))
        };
        // Events from before a change may be dated this long after it.
        let reach_ms = ahead_ms(&self.service().shared.router) + SPREAD_MS;
        if let Some(changed_ms) = changed_ms(&|earlier| counts_fewer(earlier, definition))
            && now_ms - changed_ms < reach_ms + SETTLING_MS
            && replayed(changed_ms).is_none()
        {
            return Some(false);
        }
        if let Some(changed_ms) =
            changed_ms(&|earlier| counts_others(earlier, definition, dimensions))
        {
            let to_ms = replayed(changed_ms)
                .map_or(Grain::Minute.floor(changed_ms + reach_ms), |days| days.from_ms);
            if counted.range.from_ms < to_ms {
                let before = TimeRange { to_ms, ..counted.range };
                let plan = plan_windows(&[before], retention, now_ms).ok()?.scan;
                let metric = MetricSelector::Defined(counted.metric.clone());
                if self.total(metric, Vec::new(), &plan).await? > 0 {
                    return Some(false);
                }
            }
        }
        self.has_all(counted, retention, now_ms).await
    }

    /// The number of events in the windows of a plan. `None` if some of them were given up.
    async fn total(
        &self,
        metric: MetricSelector,
        filters: Vec<DimensionFilter>,
        plan: &ScanPlan,
    ) -> Option<u64> {
        let query = ShardQuery {
            tenant: self.caller().tenant.as_str().to_owned(),
            metric,
            group_by: Vec::new(),
            filters,
            plan: plan.clone(),
            wants: Wants::default(),
            cells_max: ANSWER_CELLS_MAX,
            apart: None,
            allows_gaps: false,
        };
        let gathered =
            self.service().shared.router.query(Arc::new(query), self.left(), Partial::Allow).await;
        let agreed = self.service().agreed();
        if lost_in(plan, agreed.losses().windows_of(&self.caller().tenant)).next().is_some() {
            return None;
        }
        let of_shard = |answer: PartialAnswer| -> u64 {
            answer.with_cells_only().cells.iter().map(|cell| cell.values.count).sum()
        };
        gathered.answers.into_iter().map(|(_, answer)| answer.ok().map(of_shard)).sum()
    }
}

/// Number of dimensions that a key must have to answer the query.
fn dimensions_read(query: &ShardQuery) -> usize {
    let read = query.group_by.iter().chain(query.filters.iter().map(|filter| &filter.dimension));
    read.map(|dimension| if let DimensionRef::Index(at) = dimension { at + 1 } else { 0 })
        .max()
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_coverage_includes_shorter_ranges_and_gaps_are_checked_again() {
        let mut known = Coverage::default();
        assert_eq!(known.has(100, 0), None);
        known.record(100, 0, false);
        assert_eq!(
            [known.has(100, 1), known.has(50, 1), known.has(101, 1), known.has(100, RECHECK_MS)],
            [Some(false), Some(false), None, None]
        );
        known.record(200, 1, true);
        assert_eq!(
            [known.has(200, 2), known.has(300, RECHECK_MS), known.has(150, 2)],
            [Some(true), Some(true), None]
        );
        known.record(50, RECHECK_MS, true);
        known.record(80, RECHECK_MS, true);
        assert_eq!(known.has(50, RECHECK_MS), Some(true), "more than it lacked once");
    }
}
