//! Runs a prepared query: asks all shards, merges their answers and lays out the rows.

mod as_of;
mod expiry;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tallymesh_cluster::meta::metrics::uncounted::common;
use tallymesh_cluster::services::queries::Progress;
use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::query::answer::{Answer, LateOpen, Lost, PartialAnswer, Uncounted};
use tallymesh_protocol::query::events::{EventsPage, PreparedEvents};
use tallymesh_protocol::query::gap::{self, GAPS_MAX};
use tallymesh_protocol::query::journeys::ShardRowsQuery;
use tallymesh_protocol::query::plan::plan_windows;
use tallymesh_protocol::query::prepared::{
    Gathered, PreparedQuery, QueryRange, in_formula, unknown_metric,
};
use tallymesh_protocol::query::request::{
    Aggregate, Fill, MetricQuery, MetricSelector, Period, TimeRange,
};
use tallymesh_protocol::time::rfc3339;
use tallymesh_replica::status::ShardAnswer;

use super::sampled::{Weights, share_kept};
use super::write_token::UnappliedWrite;
use super::{QueryService, late};
use crate::request::caller::Caller;

/// Larger answers are merged off the async threads.
const INLINE_CELLS_MAX: usize = 2_000;
/// Merging this many plain counts takes as long as merging one cell.
const COUNTS_PER_CELL: usize = 16;
/// Events beyond a metric's cardinality budget share one key. If their share is greater than this,
/// the query reads raw events, which can tell them apart.
const OTHER_SHARE_MAX: f64 = 0.01;
/// Maximum wait for a shard to apply the write that a token names, and the interval between
/// attempts.
const TOKEN_WAIT_MAX: Duration = Duration::from_secs(2);
const TOKEN_PAUSE: Duration = Duration::from_millis(20);

/// A query for separate windows, which the caller combines itself (PromQL).
pub struct CellsQuery {
    pub metric: String,
    pub aggregate: Aggregate,
    pub group_by: Vec<String>,
    pub filters: Vec<Filter>,
}

/// A running query. It may send several requests to the shards before it times out.
pub struct Run {
    service: QueryService,
    caller: Caller,
    /// Start time, by the monotonic clock.
    began: Duration,
    timeout: Duration,
    pub(super) progress: Progress,
}

impl Run {
    pub(super) fn new(
        service: QueryService,
        caller: Caller,
        timeout: Duration,
        progress: Progress,
    ) -> Self {
        Self { began: service.shared.clock.monotonic(), service, caller, timeout, progress }
    }

    pub fn service(&self) -> &QueryService {
        &self.service
    }

    /// The caller on whose behalf the query reads data.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    fn age(&self) -> Duration {
        self.service.shared.clock.monotonic().saturating_sub(self.began)
    }

    /// What remains of the timeout.
    pub fn left(&self) -> Duration {
        self.timeout.saturating_sub(self.age())
    }

    /// The share that sampling has kept of the events behind an answer about people, if known.
    pub(super) async fn sampled(&self, asked: &ShardRowsQuery) -> Option<f64> {
        let (router, agreed) = (&self.service.shared.router, self.service.agreed());
        let now_ms = self.service.now_ms();
        let weights = Weights { router, agreed: &agreed, caller: &self.caller, now_ms };
        weights.least_share(asked, self.left()).await
    }

    /// Answers a query, from windows rather than raw events where possible.
    ///
    /// # Errors
    /// Problems that only the shards can find; 503 or 504 if a shard does not answer.
    pub async fn answer(&self, prepared: &Arc<PreparedQuery>) -> Result<Answer, Problem> {
        self.service.shared.metrics.evaluated.add(1);
        self.check_typos(prepared).await?;
        // This comes first, because a replay may end after the shards have answered.
        let uncounted = self.uncounted(prepared);
        let mut answer = self.answer_from_best_source(prepared).await?;
        answer.receipt.complete &= uncounted.is_empty()
            && !ranges_of(prepared).any(|(_, range)| self.lacks_profiles(range));
        answer.receipt.uncounted = uncounted;
        answer.receipt.lacks_forgotten = self.lacks_forgotten(prepared, &answer.receipt.sources);
        self.backdate(prepared, &mut answer.receipt);
        Ok(answer)
    }

    /// See [`tallymesh_protocol::query::answer::Receipt::lacks_forgotten`].
    fn lacks_forgotten(&self, prepared: &Arc<PreparedQuery>, sources: &[String]) -> bool {
        if !sources.iter().any(|source| matches!(source.as_str(), "raw" | "rows")) {
            return false;
        }
        let until_ms = self.forgotten_until_ms();
        ranges_of(prepared)
            .any(|(part, range)| part.reads_events() && Some(range.reads().from_ms) < until_ms)
    }

    /// The times that a query reads of defined metrics, and that these have not counted.
    fn uncounted(&self, prepared: &Arc<PreparedQuery>) -> Vec<Uncounted> {
        let agreed = self.service.agreed();
        let definitions = agreed.definitions_of(&self.caller.tenant);
        let of_range = |(part, range): (&Arc<PreparedQuery>, &QueryRange)| {
            let metric = match &range.shard_query.metric {
                MetricSelector::Defined(metric) => metric,
                // Earlier events were stored without the profiles that the metric needs.
                _ => {
                    let defined = &definitions.get(&part.query.metric)?.definition;
                    defined.uses_profiles().then_some(&defined.name)?
                }
            };
            let missed = agreed.state().uncounted.of(&self.caller.tenant, metric)?;
            let read = range.reads().from_ms..range.reads().to_ms;
            let times = common(&missed.times, &[read]);
            let now_ms = self.service.now_ms();
            Some(Uncounted::new(metric, times.first()?.start, times.last()?.end, now_ms))
        };
        ranges_of(prepared).filter_map(of_range).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Whether a profile property is read from events that were stored without it, because they
    /// arrived before any metric counted by it. The receipt does not name these metrics: the caller
    /// may not be allowed to know them.
    fn lacks_profiles(&self, range: &QueryRange) -> bool {
        let MetricSelector::Events(read) = &range.shard_query.metric else { return false };
        let (agreed, tenant) = (self.service.agreed(), &self.caller.tenant);
        let filtered = read.filters.iter().map(|filter| &filter.dimension);
        let fields = read.fields.iter().chain(filtered).chain(&read.users_of).chain([&read.value]);
        let fields: BTreeSet<&str> =
            fields.map(|field| field.strip_prefix("properties.").unwrap_or(field)).collect();
        let is_read = |event: &str| read.names.as_ref().is_none_or(|names| names.contains(event));
        let asked = range.reads().from_ms..range.reads().to_ms;
        // For each event name and property, the times that all of their metrics have missed.
        let mut lacking = BTreeMap::<_, Vec<Range<i64>>>::new();
        for metric in agreed.definitions_of(tenant).iter() {
            let missed = agreed.state().uncounted.of(tenant, &metric.definition.name);
            for field in metric.of_profiles().filter(|field| fields.contains(*field)) {
                for event in metric.definition.event.iter().filter(|event| is_read(event)) {
                    let times =
                        lacking.entry((event, field)).or_insert_with(|| vec![asked.clone()]);
                    *times = missed.map(|missed| common(&missed.times, times)).unwrap_or_default();
                }
            }
        }
        lacking.values().any(|times| !times.is_empty())
    }

    /// The time that a query reads, and of which events or windows may have been lost.
    pub(crate) fn lost(&self, prepared: &Arc<PreparedQuery>) -> Option<Lost> {
        let (agreed, mut times) = (self.service.agreed(), Vec::new());
        let losses = agreed.losses();
        for (part, range) in ranges_of(prepared) {
            let read = range.reads().from_ms..range.reads().to_ms;
            times.extend(losses.times_within(read.clone()));
            if part.reads_events() {
                times.extend(self.lost_events(read));
            } else {
                let windows = losses.windows_of(&self.caller.tenant);
                times.extend(gap::lost_in(&range.shard_query.plan, windows));
            }
        }
        Lost::spanning(times.into_iter())
    }

    /// The part of some times for which raw events were given up. It may be empty.
    fn lost_events(&self, read: Range<i64>) -> Option<Range<i64>> {
        let before_ms = self.service.agreed().lost_events_before_ms(self.service.now_ms())?;
        Some(read.start..read.end.min(before_ms))
    }

    /// Warnings about [`Uncounted`] and [`Lost`] time, for the answers that have no receipt.
    pub fn warnings(&self, prepared: &Arc<PreparedQuery>) -> Vec<String> {
        let uncounted = self.uncounted(prepared).last().map(Uncounted::warning);
        uncounted.into_iter().chain(self.lost(prepared).as_ref().map(Lost::warning)).collect()
    }

    async fn answer_from_best_source(
        &self,
        prepared: &Arc<PreparedQuery>,
    ) -> Result<Answer, Problem> {
        let Some(counted) = self.by_windows(prepared).await else {
            return self.answer_with_losses(prepared).await;
        };
        let answer = self.answer_with_losses(&counted).await?;
        let lost_only_windows = answer.receipt.lost.is_some() && self.lost(prepared).is_none();
        // A few events may be most of the users, or all that a pattern or a negation is after.
        let needs_all = prepared.parts().iter().chain([prepared]).any(|part| {
            let is_distinct = |of: &Aggregate| matches!(of, Aggregate::Users | Aggregate::Sessions);
            part.query.aggregates.iter().any(is_distinct)
                || part.query.filters.iter().any(|filter| filter.negated || filter.like.is_some())
        });
        let other_share_max = if needs_all { 0.0 } else { OTHER_SHARE_MAX };
        if answer.receipt.other_share <= other_share_max && !lost_only_windows {
            return Ok(answer);
        }
        // The raw events may have been deleted already. In that case, fall back on the answer from
        // windows.
        match self.answer_with_losses(prepared).await {
            Ok(read) if read.receipt.complete => Ok(read),
            _ => Ok(answer),
        }
    }

    async fn answer_with_losses(&self, prepared: &Arc<PreparedQuery>) -> Result<Answer, Problem> {
        let mut answer = self.answer_as_planned(prepared).await?;
        answer.receipt.lost = self.lost(prepared);
        answer.receipt.complete &= answer.receipt.lost.is_none();
        // Only now, because a formula takes the missing groups of an incomplete part for unknown.
        answer.receipt.complete &= !answer.receipt.lacks_share;
        Ok(answer)
    }

    /// Answers a query or formula. With `top`, a first query finds the leading groups, and a second
    /// one asks for these alone.
    async fn answer_as_planned(&self, prepared: &Arc<PreparedQuery>) -> Result<Answer, Problem> {
        // All parts of a formula show the same top groups, ranked by the first part.
        let ranked = prepared.parts().first().unwrap_or(prepared);
        let (mut gaps, mut unranked) = (Vec::new(), 0.0);
        let leaders = match ranked.ranking().map(Arc::new) {
            None => None,
            Some(ranking) => {
                let asked = self.ask(&ranking, &ranking.current).await;
                let (ranks, _) = asked.map_err(|problem| {
                    if prepared.parts().is_empty() { problem } else { in_formula(problem) }
                })?;
                (gaps, unranked) = (ranks.gaps().to_vec(), ranks.merged().other_share());
                Some(ranked.leaders(&ranks))
            }
        };
        let led = |prepared: &Arc<PreparedQuery>| match &leaders {
            None => prepared.clone(),
            Some(leaders) => Arc::new(prepared.telling_apart(leaders)),
        };
        let as_ranked = |mut answer: Answer| {
            answer.receipt.other_share = answer.receipt.other_share.max(unranked);
            // A file may have come back since the groups were ranked without it.
            if !gaps.is_empty() && answer.receipt.archived.is_empty() {
                answer.receipt.complete = false;
                answer.receipt.archived = gap::bounded(gaps, GAPS_MAX);
            }
            answer
        };
        if prepared.parts().is_empty() {
            return self.answer_one_metric(&led(prepared)).await.map(as_ranked);
        }
        let mut answers = Vec::with_capacity(prepared.parts().len());
        // Query the parts one after the other: if one part counts a subset of the next, events that
        // arrive in between can only make the ratio smaller, never greater than 1.
        for part in prepared.parts() {
            answers.push(self.answer_one_metric(&led(part)).await.map_err(in_formula)?);
        }
        let rows: usize = answers.iter().map(|answer| answer.data.len()).sum();
        let formula = prepared.clone();
        offload(rows > INLINE_CELLS_MAX, move || formula.combine(answers)).await.map(as_ranked)
    }

    /// Answers a query that is not a formula.
    async fn answer_one_metric(&self, prepared: &Arc<PreparedQuery>) -> Result<Answer, Problem> {
        let (current, fresh) = self.ask_with_expiry(prepared, &prepared.current).await?;
        let (earlier, fresh) = match &prepared.earlier {
            None => (None, fresh),
            Some(range) => {
                let (earlier, fresh_then) = self.ask_with_expiry(prepared, range).await?;
                (Some(earlier), fresh.max(fresh_then))
            }
        };
        let mut knows_share = true;
        let sampled = if prepared.query.counts_people() {
            // Counts of people are not weighted.
            let mut least = 1.0_f64;
            for range in prepared.earlier.iter().chain([&prepared.current]) {
                if let Some(asked) = range.shard_query.people_asked() {
                    let share = self.sampled(&asked).await;
                    knows_share &= share.is_some();
                    least = least.min(share.unwrap_or(1.0));
                }
            }
            least
        } else {
            let metric = &prepared.current.shard_query.metric;
            let (agreed, tenant) = (self.service.agreed(), &self.caller.tenant);
            // An empty range only has the setting to go by, so the counts of the other come first.
            let ranges = [&current].into_iter().chain(&earlier);
            let counted = ranges.filter(|range| !range.merged().cells.is_empty());
            let shares = counted.map(|range| share_kept(&agreed, tenant, metric, Some(range)));
            shares.reduce(f64::min).unwrap_or_else(|| share_kept(&agreed, tenant, metric, None))
        };
        let (fresh_ms, took_ms) = (fresh.as_millis() as u64, self.age().as_millis() as u64);
        let cells: usize = [&current]
            .into_iter()
            .chain(&earlier)
            .map(|gathered| cells_of(prepared, gathered))
            .sum();
        let asked = prepared.clone();
        let mut answer = offload(cells > INLINE_CELLS_MAX, move || {
            asked.answer(current, earlier, fresh_ms, took_ms)
        })
        .await?;
        answer.receipt.sampled = sampled;
        answer.receipt.lacks_share = !knows_share;
        // A property may occur only in the events that are archived.
        if answer.receipt.archived.is_empty() {
            self.check_names(prepared, &answer).await?;
        }
        let late = self.service.shared.router.late_windows();
        answer.receipt.late_open = late
            .oldest_ms()
            .map(|oldest_ms| LateOpen { windows: late.count(), oldest: rfc3339(oldest_ms) });
        Ok(answer)
    }

    /// Gathers the cells of windows that may overlap.
    ///
    /// # Errors
    /// As [`Self::answer`]; 422 for too many windows, 403 if the key does not allow the query.
    pub async fn cells(
        &self,
        cells: CellsQuery,
        windows: &[TimeRange],
        now_ms: i64,
    ) -> Result<(Arc<PreparedQuery>, Gathered), Problem> {
        let CellsQuery { metric, aggregate, group_by, filters } = cells;
        let query = MetricQuery {
            aggregates: vec![aggregate],
            group_by,
            filters,
            ..MetricQuery::new(metric, Period::Since { from_ms: now_ms })
        };
        self.windows(query, windows, now_ms).await
    }

    /// Like [`Self::cells`], for any query. `windows` replaces its time range.
    ///
    /// # Errors
    /// As [`Self::cells`].
    pub async fn windows(
        &self,
        query: MetricQuery,
        windows: &[TimeRange],
        now_ms: i64,
    ) -> Result<(Arc<PreparedQuery>, Gathered), Problem> {
        let agreed = self.service.agreed();
        let kept =
            agreed.retention_of_each(std::iter::once((&self.caller.tenant, query.metric.as_str())));
        let plan = plan_windows(windows, kept, now_ms)?;
        let query = MetricQuery { period: Period::Between(plan.range), ..query };
        let (query, tenant) = (self.caller.narrowed(query)?, &self.caller.tenant);
        let prepared = PreparedQuery::of_windows(
            query,
            tenant.as_str(),
            agreed.definitions_of(tenant),
            plan,
            now_ms,
        );
        let prepared = Arc::new(
            prepared.map_err(|problem| self.caller.redact(self.service.at_this_node(problem)))?,
        );
        self.service.shared.metrics.evaluated.add(1);
        let (gathered, _) = self.ask(&prepared, &prepared.current).await?;
        Ok((prepared, gathered))
    }

    async fn ask(
        &self,
        prepared: &Arc<PreparedQuery>,
        range: &QueryRange,
    ) -> Result<(Gathered, Duration), Problem> {
        if self.left().is_zero() {
            return Err(late());
        }
        if prepared.query.counts_people() {
            return Box::pin(self.people(prepared, range)).await;
        }
        let router = &self.service.shared.router;
        let shards = u32::from(router.shards());
        let began = self.age();
        let patience = self.left().min(TOKEN_WAIT_MAX);
        let mut before: Option<UnappliedWrite> = None;
        let gathered = loop {
            self.progress.asked.fetch_add(shards, Ordering::Relaxed);
            let answered = self.progress.answered.clone();
            let gathered = router
                .query_with_progress(
                    range.shard_query.clone(),
                    self.left(),
                    prepared.query.partial,
                    answered,
                )
                .await;
            let Some(unapplied) = prepared.query.token.as_ref().and_then(|token| {
                UnappliedWrite::of(token, &gathered.answers, prepared.query.partial)
            }) else {
                let is_late = |answer: &ShardAnswer| {
                    answer.as_ref().is_err_and(|problem| problem.code == ErrorCode::QueryTimeout)
                };
                // A retry timed out. The reason for the retry is the more helpful error.
                if let Some(before) =
                    before.filter(|_| gathered.answers.iter().any(|(_, answer)| is_late(answer)))
                {
                    return Err(before.problem());
                }
                break gathered;
            };
            let waited = self.age().saturating_sub(began);
            if !unapplied.may_come || waited + TOKEN_PAUSE >= patience {
                return Err(unapplied.problem());
            }
            before = Some(unapplied);
            tokio::time::sleep(TOKEN_PAUSE).await;
        };
        let cells_of = |answer: &PartialAnswer| {
            answer.cells.len() + answer.counts.counts.len() / COUNTS_PER_CELL
        };
        let cells: usize = gathered
            .answers
            .iter()
            .filter_map(|(_, answer)| answer.as_ref().ok())
            .map(cells_of)
            .sum();
        let asked = prepared.clone();
        match offload(cells > INLINE_CELLS_MAX, move || asked.gather(shards, gathered.answers))
            .await
        {
            Ok(merged) => Ok((merged, gathered.freshness)),
            Err(problem) if problem.code == ErrorCode::UnknownMetric => {
                Err(self.unknown(&prepared.query.metric).await)
            }
            Err(problem) => Err(problem),
        }
    }

    /// Builds the error for an unknown metric, which suggests the most similar names.
    pub(super) async fn unknown(&self, metric: &str) -> Problem {
        if self.caller.is_narrowed() {
            // Callers with restricted keys must not learn the names of other metrics.
            return unknown_metric(metric, [], false);
        }
        let router = &self.service.shared.router;
        let events = router.event_names(&self.caller.tenant).await;
        let definitions = router.definitions_of(&self.caller.tenant);
        let defined = definitions.iter().map(|d| d.definition.name.as_str());
        let names_beyond = events.iter().any(|name| name == OTHER);
        let mut problem =
            unknown_metric(metric, events.iter().map(String::as_str).chain(defined), names_beyond);
        if !self.service.agreed().losses().is_empty() {
            problem.detail.push_str("; its events may have been lost: tallymesh cluster losses");
        }
        problem
    }

    /// Reads one page of the raw events that a count is based on.
    ///
    /// # Errors
    /// As [`Self::answer`].
    pub async fn events(&self, prepared: &PreparedEvents) -> Result<EventsPage, Problem> {
        let router = &self.service.shared.router;
        let shards = u32::from(router.shards());
        self.progress.asked.fetch_add(shards, Ordering::Relaxed);
        let answers = router.find_events(&prepared.asked, self.left(), prepared.partial).await;
        self.progress.answered.fetch_add(
            answers.iter().filter(|(_, found)| found.is_ok()).count() as u32,
            Ordering::Relaxed,
        );
        let mut page = prepared.page(shards, answers, self.age().as_millis() as u64)?;
        let read = prepared.range.from_ms..prepared.range.to_ms;
        let agreed = self.service.agreed();
        let times = agreed.losses().times_within(read.clone()).chain(self.lost_events(read));
        page.receipt.lost = Lost::spanning(times);
        let is_all = page.cursor.is_none() && page.receipt.complete && page.receipt.lost.is_none();
        let Some(name) = prepared.event.as_ref().filter(|_| is_all && page.data.is_empty()) else {
            return Ok(page);
        };
        // Event names beyond the cardinality budget are counted as `__other__`.
        let is_known = router
            .event_names(&self.caller.tenant)
            .await
            .iter()
            .any(|known| known == name || known == OTHER);
        if is_known { Ok(page) } else { Err(self.unknown(name).await) }
    }
}

/// All ranges that a query reads, each with the part of the formula that reads it.
fn ranges_of(
    prepared: &Arc<PreparedQuery>,
) -> impl Iterator<Item = (&Arc<PreparedQuery>, &QueryRange)> {
    let parts =
        if prepared.parts().is_empty() { std::slice::from_ref(prepared) } else { prepared.parts() };
    parts
        .iter()
        .flat_map(|part| part.earlier.iter().chain([&part.current]).map(move |range| (part, range)))
}

/// Number of cells to lay out. With `fill` or `running`, that includes steps without events.
fn cells_of(prepared: &PreparedQuery, gathered: &Gathered) -> usize {
    let (query, merged) = (&prepared.query, gathered.merged());
    let is_filled = query.running.is_some() || query.fill != Fill::None;
    if is_filled {
        merged.groups.len().max(1) * prepared.current.plan.starts.len()
    } else {
        merged.cells.len()
    }
}

/// Runs work off the async threads if it is large.
async fn offload<T: Send + 'static>(
    is_much: bool,
    work: impl FnOnce() -> Result<T, Problem> + Send + 'static,
) -> Result<T, Problem> {
    if !is_much {
        return work();
    }
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|e| {
        Problem::new(ErrorCode::Internal, format!("merging the answer was aborted: {e}"))
    })?
}
