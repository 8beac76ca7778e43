//! Prepares a query for the shards, and turns their answers into the answer for the client:
//! `MetricQuery -> PreparedQuery -> Answer`.

mod counted;
mod gathered;

use std::sync::Arc;

use crate::cardinality::OTHER;
use crate::definition::DefinitionSet;
use crate::error::{ErrorCode, Problem, nearest};
use crate::limits::{ANSWER_CELLS_MAX, EVENTS_CELLS_MAX};

pub use self::counted::Counted;
pub use self::gathered::Gathered;
use super::GroupKey;
use super::answer::Answer;
use super::gap::{self, Gap};
use super::merge::{PagePosition, value_of};
use super::plan::{QueryPlan, Reading, plan, plan_earlier};
use super::request::{
    Aggregate, MetricQuery, MetricSelector, Order, Running, ScanPlan, ShardQuery, Slice, Step,
    StepWidth, TimeRange,
};
use crate::retention::Retention;
use combine::combine;
pub use exact::PARTS;
pub use resolve::{NoEvents, Resolved, likely_typo, metric_for};

/// One time range of the query: the requested one, or the earlier one for comparison.
#[derive(Clone, Debug, PartialEq)]
pub struct QueryRange {
    pub plan: QueryPlan,
    pub shard_query: Arc<ShardQuery>,
    /// See [`Reading::steps`].
    steps: Arc<[Option<u32>]>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct PreparedQuery {
    pub query: MetricQuery,
    /// The requested range, as resolved when the first page was read.
    pub range: TimeRange,
    /// Where the previous page ended.
    after: Option<PagePosition>,
    pub current: QueryRange,
    pub earlier: Option<QueryRange>,
    group_names: Vec<String>,
    now_ms: i64,
    /// One query for each metric in a formula; empty if the query is not a formula. For a formula,
    /// the other fields are those of the first part.
    parts: Vec<Arc<PreparedQuery>>,
}

impl QueryRange {
    fn of(
        (Reading { scan, steps }, plan): (Reading, QueryPlan),
        query: &MetricQuery,
        resolved: &Resolved,
        tenant: &str,
        allows_gaps: bool,
    ) -> Self {
        let shard_query = Arc::new(ShardQuery {
            tenant: tenant.to_owned(),
            metric: resolved.selector.clone(),
            group_by: resolved.group_by.clone(),
            filters: resolved.filters.clone(),
            plan: scan,
            wants: Aggregate::wants(&query.aggregates),
            cells_max: if matches!(resolved.selector, MetricSelector::Events(_)) {
                EVENTS_CELLS_MAX
            } else {
                ANSWER_CELLS_MAX
            },
            apart: None,
            allows_gaps,
        });
        Self { plan, shard_query, steps: steps.into() }
    }

    /// The complete range that is read, including steps for moving averages.
    pub fn reads(&self) -> TimeRange {
        let range = self.plan.range;
        let first_ms =
            self.shard_query.plan.slices.first().map_or(range.from_ms, |slice| slice.from_ms);
        TimeRange { from_ms: first_ms.min(range.from_ms), ..range }
    }

    /// For each step of the answer, whether its values depend on a gap. Empty without gaps.
    fn steps_in_gaps(&self, gaps: &[Gap], running: Option<Running>) -> Vec<bool> {
        if gaps.is_empty() {
            return Vec::new();
        }
        let steps_affected = match running {
            None => 1,
            Some(Running::Average { steps }) => usize::from(steps),
            Some(Running::Total) => usize::MAX,
        };
        let touched = gap::steps_touched(gaps, &self.shard_query.plan);
        let (mut unknown, mut last_touched) = (vec![false; self.plan.scan.buckets as usize], None);
        for (bucket, (is_touched, step)) in touched.into_iter().zip(&*self.steps).enumerate() {
            last_touched = is_touched.then_some(bucket).or(last_touched);
            if let Some(is_unknown) = step.and_then(|step| unknown.get_mut(step as usize)) {
                *is_unknown = last_touched.is_some_and(|touched| bucket - touched < steps_affected);
            }
        }
        unknown
    }

    fn telling_apart(&self, groups: &[GroupKey]) -> Self {
        let shard_query =
            ShardQuery { apart: Some(groups.to_vec()), ..ShardQuery::clone(&self.shard_query) };
        Self { shard_query: Arc::new(shard_query), ..self.clone() }
    }
}

impl PreparedQuery {
    /// Resolves names and plans the scan. An open-ended range ends at `now_ms`.
    ///
    /// # Errors
    /// 422: a cursor from another query, an unknown dimension, too many points, or a step that the
    /// stored windows cannot provide.
    pub fn new(
        query: MetricQuery,
        tenant: &str,
        definitions: &DefinitionSet,
        retention: Retention,
        now_ms: i64,
    ) -> Result<Self, Problem> {
        Self::with_replays(
            query,
            tenant,
            definitions,
            retention,
            NoEvents::NotStored,
            now_ms,
            &|_| false,
        )
    }

    /// Like [`Self::new`], for when the windows of some metrics are being recomputed. Queries for
    /// these metrics read raw events. If `retention` has none, errors say `why`.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn with_replays(
        query: MetricQuery,
        tenant: &str,
        definitions: &DefinitionSet,
        retention: Retention,
        why: NoEvents,
        now_ms: i64,
        is_being_replayed: &dyn Fn(&str) -> bool,
    ) -> Result<Self, Problem> {
        // With `as_of_ms`, a range that extends to now ends at that earlier moment.
        let now_ms = query.as_of_ms.map_or(now_ms, |as_of_ms| as_of_ms.min(now_ms));
        if query.formula.is_some() {
            let part = |part: MetricQuery| {
                Self::with_replays(
                    part,
                    tenant,
                    definitions,
                    retention,
                    why,
                    now_ms,
                    is_being_replayed,
                )
                .map(Arc::new)
                .map_err(in_formula)
            };
            let parts = query.parts().map(part).collect::<Result<Vec<_>, _>>()?;
            let first = parts.first().map(|first| Self::clone(first));
            let first = first
                .ok_or_else(|| Problem::new(ErrorCode::Internal, "a formula without parts"))?;
            return Ok(Self { query, parts, ..first });
        }
        let (range, after) = match &query.cursor {
            None => (query.period.at(now_ms, &query.zone)?, None),
            Some(cursor) => cursor::decode(query.fingerprint(), cursor)
                .map(|(range, position)| (range, Some(position)))?,
        };
        let resolved =
            if retention.events && !query.counts_people() && is_being_replayed(&query.metric) {
                Resolved::of_events(&query, definitions)
            } else if retention.events {
                Resolved::with_events(&query, definitions)?
            } else {
                Resolved::without_events(&query, definitions, why)?
            };
        let zone = &query.zone;
        let plans = |step: Step| -> Result<_, Problem> {
            let current = plan(range, step, zone, retention, now_ms)?;
            let compare = query.compare.map(|compare| query.period.compared(compare));
            let earlier = compare
                .map(|compare| plan_earlier(&current, range, compare, zone, retention, now_ms));
            let earlier = earlier.transpose()?;
            Ok((current, earlier))
        };
        // The earlier range may only be stored in coarser windows. `auto` chooses a step that works
        // for both ranges.
        let coarser = || {
            [StepWidth::Hour, StepWidth::Day]
                .into_iter()
                .find_map(|width| plans(Step::Every(width)).ok())
        };
        let (current, earlier) = match plans(query.step) {
            Err(problem)
                if query.step == Step::Auto && problem.code == ErrorCode::GrainUnavailable =>
            {
                coarser().ok_or(problem)?
            }
            plans => plans?,
        };
        let query_range =
            |read| QueryRange::of(read, &query, &resolved, tenant, !query.refuses_gaps);
        let reading = Reading::of_current(&current, query.running, zone, retention, now_ms);
        let current = query_range((reading, current));
        let earlier = earlier.map(|plan| {
            query_range((Reading::of_earlier(&plan, query.running, zone, retention, now_ms), plan))
        });
        let group_names = resolved.group_names;
        Ok(Self { current, earlier, group_names, now_ms, range, after, query, parts: Vec::new() })
    }

    /// Like [`Self::new`], for time windows that were already planned
    /// ([`crate::query::plan::plan_windows`]). `step`, `cursor` and comparisons are ignored, and
    /// the result is read from [`Gathered::merged`].
    ///
    /// # Errors
    /// 422: an unknown dimension.
    pub fn of_windows(
        query: MetricQuery,
        tenant: &str,
        definitions: &DefinitionSet,
        plan: QueryPlan,
        now_ms: i64,
    ) -> Result<Self, Problem> {
        let resolved = Resolved::of(&query, definitions)?;
        // Bare cells have no receipt that could tell of a gap.
        let current = QueryRange::of((Reading::of(&plan), plan), &query, &resolved, tenant, false);
        let (range, group_names) = (current.plan.range, resolved.group_names);
        Ok(Self {
            range,
            after: None,
            current,
            earlier: None,
            group_names,
            now_ms,
            query,
            parts: Vec::new(),
        })
    }

    /// For a query with `top`: the query that ranks the groups over the whole range. Its
    /// [leaders](Self::leaders) are then [requested separately](Self::telling_apart).
    pub fn ranking(&self) -> Option<Self> {
        let top = self.query.top?;
        let aggregates = self.query.aggregates.iter().take(1).cloned().collect();
        let query = MetricQuery {
            aggregates,
            order: Order::ValueDescending,
            limit: top,
            top: None,
            compare: None,
            running: None,
            ..self.query.clone()
        };
        let slices = self
            .current
            .plan
            .scan
            .slices
            .iter()
            .map(|slice| Slice { bucket: 0, ..*slice })
            .collect();
        let scan = ScanPlan { slices, buckets: 1 };
        let wants = Aggregate::wants(&query.aggregates);
        let shard_query = ShardQuery {
            plan: scan.clone(),
            wants,
            ..ShardQuery::clone(&self.current.shard_query)
        };
        let plan = QueryPlan {
            scan,
            step: None,
            starts: vec![self.current.plan.range.from_ms],
            ..self.current.plan.clone()
        };
        let current =
            QueryRange { plan, shard_query: Arc::new(shard_query), steps: [Some(0)].into() };
        Some(Self { query, current, earlier: None, ..self.clone() })
    }

    /// Returns the top-ranked groups, given the answer to [`Self::ranking`].
    pub fn leaders(&self, ranked: &Gathered) -> Vec<GroupKey> {
        let (Some(top), Some(first)) = (self.query.top, self.query.aggregates.first()) else {
            return Vec::new();
        };
        let merged = ranked.merged();
        // Raw events overflow only while they are ranked, so that group would be empty afterwards.
        let has_overflow = self.reads_events() && merged.other.counted > 0;
        let is_other = |group: &GroupKey| group.iter().all(|text| text.as_deref() == Some(OTHER));
        let overflow = merged.groups.iter().position(|group| has_overflow && is_other(group));
        let cells = merged.cells.iter().filter(|cell| Some(cell.group as usize) != overflow);
        let mut ranks: Vec<(Option<f64>, u32)> =
            cells.map(|cell| (value_of(first, &cell.values), cell.group)).collect();
        // Groups without a value come last, as always.
        ranks.sort_by(|a, b| {
            let by_value = match (a.0, b.0) {
                (Some(a), Some(b)) => b.total_cmp(&a),
                (a, b) => a.is_none().cmp(&b.is_none()),
            };
            by_value.then(a.1.cmp(&b.1))
        });
        ranks
            .iter()
            .take(top)
            .filter_map(|(_, group)| merged.groups.get(*group as usize).cloned())
            .collect()
    }

    /// Returns a copy of this query that reports `groups` separately and combines all other groups
    /// into one.
    pub fn telling_apart(&self, groups: &[GroupKey]) -> Self {
        let earlier = self.earlier.as_ref().map(|query_range| query_range.telling_apart(groups));
        Self { current: self.current.telling_apart(groups), earlier, ..self.clone() }
    }

    /// Returns the subqueries of a formula, each to be answered separately. Empty for other
    /// queries.
    pub fn parts(&self) -> &[Arc<Self>] {
        &self.parts
    }

    /// Computes the answer for a formula from the answers for its [parts](Self::parts), in their
    /// order.
    ///
    /// # Errors
    /// 422 for more rows than an answer may have, and for metrics with different dimensions.
    pub fn combine(&self, answers: Vec<Answer>) -> Result<Answer, Problem> {
        match &self.query.formula {
            Some(formula) => combine(self, formula, answers),
            None => Err(Problem::new(ErrorCode::Internal, "this is no formula")),
        }
    }

    /// The moment for which the query was planned.
    pub(crate) fn now_ms(&self) -> i64 {
        self.now_ms
    }

    /// Names of the values in the answer, in the order of the query.
    pub fn labels(&self) -> Vec<String> {
        let of_aggregates =
            || self.query.aggregates.iter().map(|aggregate| aggregate.label().to_owned()).collect();
        self.query.formula.as_ref().map_or_else(of_aggregates, |formula| formula.labels())
    }

    /// Whether raw events are read, because no windows have what the query needs.
    pub fn reads_events(&self) -> bool {
        matches!(self.current.shard_query.metric, MetricSelector::Events(_))
    }

    /// Names of the group dimensions, in the order of the query.
    pub fn group_names(&self) -> &[String] {
        &self.group_names
    }
}

/// Prints the query string.
impl std::fmt::Display for PreparedQuery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.query.fmt(f)
    }
}

/// Makes an error in one part of a formula point to the parameter `formula`.
pub fn in_formula(problem: Problem) -> Problem {
    let is_of_part = matches!(problem.field.as_deref(), Some("metric" | "agg"));
    if is_of_part { problem.field("formula") } else { problem }
}

/// Returns the 422 error for an answer with too many rows.
pub fn too_many_rows(limit: usize, advice: &str) -> Problem {
    Problem::new(
        ErrorCode::TooManyCells,
        format!("the answer has more than {limit} rows: {advice}"),
    )
    .field("limit")
    .limit(limit as u64)
}

/// Returns a 404 that suggests the most similar metric name.
///
/// `names_beyond` says that there are events with names beyond the budget, which may include the
/// requested name.
pub fn unknown_metric<'a>(
    metric: &str,
    names: impl IntoIterator<Item = &'a str>,
    names_beyond: bool,
) -> Problem {
    let detail = if names_beyond {
        format!(
            "there is no metric `{metric}`; the budget of event names is used up, so if there are \
             such events, they count in `{OTHER}`"
        )
    } else {
        format!(
            "no event named `{metric}` has been counted, and no metric is defined with this name"
        )
    };
    Problem::new(ErrorCode::UnknownMetric, detail)
        .field("metric")
        .did_you_mean(nearest(metric, names))
}

pub(super) mod combine;
pub(super) mod csv;
pub(super) mod cursor;
pub(super) mod exact;
pub(super) mod people;
pub(super) mod resolve;
#[cfg(test)]
mod tests;
