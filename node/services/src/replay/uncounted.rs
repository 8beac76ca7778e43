//! Finds out which times a new metric has not counted ([`tallymesh_cluster::meta::metrics::uncounted`]):
//! those in which it has fewer events than were counted under their names, and those whose
//! counts have expired. For a metric with a filter, that may include times in which no event
//! matched.

use std::cmp::Reverse;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::metrics::uncounted::{Narrowing, Times, common, joined};
use tallymesh_cluster::meta::{MetaCommand, MetaState};
use tallymesh_protocol::definition::MetricDefinition;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::query::request::{MetricSelector, Partial, ScanPlan, ShardQuery, Slice};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{DAY_MS, Grain};

use super::days::{ANSWER_TIME_MAX, ahead_ms, counted_in, shard_query};
use super::expired::Expired;
use super::{earlier, order};

/// Maximum number of steps in one query.
const STEPS_MAX: i64 = 1_024;
/// Shards on other nodes are assumed to apply new definitions within this time.
const SPREAD_MS: i64 = 5_000;
/// Events are assumed to be dated at most this far ahead.
const AHEAD_MS_MAX: i64 = 100 * 365 * DAY_MS;
/// Maximum time that a client, or the start of a node, waits for surveys.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// How often to look for new metrics. Doubles after each failure, up to the maximum.
const TICK: Duration = Duration::from_secs(1);
const TICK_MAX: Duration = Duration::from_secs(600);

/// Makes the surveys that nobody waits for. Never returns.
pub(super) async fn keep_surveying(router: &ShardRouter) {
    let mut pause = TICK;
    loop {
        tokio::time::sleep(pause).await;
        pause = if Box::pin(survey_new(router)).await { TICK } else { TICK_MAX.min(2 * pause) };
    }
}

/// Surveys the metrics that are new. If that takes long, it is done in the background instead.
pub fn survey_briefly(router: &ShardRouter) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let _ = tokio::time::timeout(WAIT_MAX, Box::pin(survey_new(router))).await;
    })
}

/// Surveys the metrics that are new. Returns `false` if that has to be tried again.
async fn survey_new(router: &ShardRouter) -> bool {
    let (agreed, mut has_all) = (router.agreed(), true);
    let mut new: Vec<_> =
        agreed.state().uncounted.all().filter(|(.., of)| !of.is_surveyed).collect();
    // Older ones have failed before, and must not hold up the one that a client waits for.
    new.sort_by_key(|(.., of)| Reverse(of.version));
    for (tenant, metric, missed) in new {
        let Some(known) = agreed.definitions_of(tenant).get(metric) else { continue };
        let now_ms = router.clock().wall_ms();
        let last_ms = Grain::Minute.ceil(now_ms + ahead_ms(router).min(AHEAD_MS_MAX));
        let stale = stale_times(agreed.state(), tenant, &known.definition);
        let survey = Survey { router, tenant, definition: &known.definition, stale };
        let found = survey.run(now_ms, last_ms).await.inspect_err(|problem| {
            tracing::warn!(
                metric,
                error = problem.detail,
                "cannot find out which times a new metric has not counted; retrying later"
            );
        });
        let is_survey = found.is_ok();
        // Whatever the past holds, the metric counts from now on.
        let times = found.unwrap_or_else(|_| std::iter::once(i64::MIN..last_ms).collect());
        if is_survey || common(&missed.times, &times) != missed.times {
            let (tenant, metric, version) = (tenant.clone(), metric.to_owned(), missed.version);
            let to = Narrowing { tenant, metric, version, times, is_survey };
            has_all &= narrow(router, to).await.is_ok();
        }
        has_all &= is_survey;
    }
    has_all
}

async fn narrow(router: &ShardRouter, to: Narrowing) -> Result<(), String> {
    router.decide(MetaCommand::NarrowUncounted(to.clone())).await?;
    if to.is_survey {
        router
            .has_heard(|state| {
                state.uncounted.of(&to.tenant, &to.metric).is_none_or(|of| of.is_surveyed)
            })
            .await;
    }
    Ok(())
}

/// The times in which a metric that is defined again may hold events that it would not count now:
/// those of another definition, and deleted ones. They would make up for events that it lacks.
fn stale_times(state: &MetaState, tenant: &Tenant, now: &MetricDefinition) -> Vec<Range<i64>> {
    let (past, name) = (state.past_of(tenant, &now.name), &now.name);
    let Some(back_ms) = past.returned_ms else {
        return Vec::new();
    };
    let was_wider = |earlier: &_| earlier::may_count_more(earlier, now);
    let of_other = past.replaced_ms(was_wider).filter(|at_ms| *at_ms >= back_ms);
    let missed = order::all(state, tenant).into_iter().filter(|order| {
        let metrics = order.metrics(tenant);
        order.taken() > 0
            && metrics.iter().any(|of| !of.is_defined && now.event.contains(&of.metric))
            && !metrics.iter().any(|of| of.is_defined && of.metric == *name)
    });
    let days = missed.flat_map(|order| order.days).map(|days| days.from_ms..days.to_ms);
    days.chain(of_other.map(|until_ms| i64::MIN..until_ms)).collect()
}

struct Survey<'a> {
    router: &'a ShardRouter,
    tenant: &'a Tenant,
    definition: &'a MetricDefinition,
    /// See [`stale_times`].
    stale: Vec<Range<i64>>,
}

impl Survey<'_> {
    /// The days on which the metric lacks events, without the time since which it has them all. No
    /// event so far is dated after `last_ms`.
    async fn run(&self, now_ms: i64, last_ms: i64) -> Result<Times, Problem> {
        let mut days = Times::new();
        // A rough look first, because most years have no events at all.
        let rough = self.lacking(Grain::Day, 0..Grain::Day.ceil(last_ms), STEPS_MAX).await?;
        for years in rough {
            for day in self.lacking(Grain::Day, years, 1).await? {
                match days.last_mut().filter(|last| last.end == day.start) {
                    Some(last) => last.end = day.end,
                    None => days.push(day),
                }
            }
        }
        let expired = Expired::of(self.router, self.tenant, self.definition).await?;
        let days = joined(days, expired.with_events);
        let from_ms = match self.router.cluster() {
            Some(_) => Grain::Minute.ceil(now_ms + SPREAD_MS),
            None => Grain::Minute.floor(now_ms),
        };
        if days.last().is_none_or(|last| last.end <= from_ms) {
            return Ok(days);
        }
        let minutes = (last_ms - from_ms) / Grain::Minute.ms() / STEPS_MAX + 1;
        let ahead = self.lacking(Grain::Minute, from_ms..last_ms, minutes).await?;
        let before = i64::MIN..ahead.last().map_or(from_ms, |last| last.end);
        Ok(common(&days, &[before]))
    }

    /// The steps, each of so many `windows`, in which the metric has fewer events than there are.
    async fn lacking(&self, grain: Grain, all: Range<i64>, windows: i64) -> Result<Times, Problem> {
        let step_ms = windows * grain.ms();
        let slice = |(from_ms, bucket): (i64, u32)| Slice {
            from_ms,
            to_ms: all.end.min(from_ms + step_ms),
            grain,
            bucket,
        };
        let slices: Vec<Slice> =
            all.clone().step_by(step_ms as usize).zip(0..).map(slice).collect();
        if slices.is_empty() {
            return Ok(Times::new());
        }
        let plan = ScanPlan { buckets: slices.len() as u32, slices };
        let names = self.definition.event.iter().cloned().collect();
        let metric = MetricSelector::Defined(self.definition.name.clone());
        let query = shard_query(self.tenant, metric, Vec::new(), plan.clone());
        let counted = self.count(query).await?;
        // In this order, events that arrive in between cannot make up for missing ones.
        let there = self.count(counted_in(self.tenant, &names, plan.clone())).await?;
        let lacks = |slice: &&Slice| {
            let at = slice.bucket as usize;
            let is_stale =
                self.stale.iter().any(|of| of.start < slice.to_ms && slice.from_ms < of.end);
            let counted = if is_stale { Some(0) } else { counted[at] };
            counted.zip(there[at]).is_none_or(|(counted, there)| counted < there)
        };
        Ok(plan.slices.iter().filter(lacks).map(|slice| slice.from_ms..slice.to_ms).collect())
    }

    /// The events in each step of a query. `None` where a file is archived, or was given up.
    async fn count(&self, query: ShardQuery) -> Result<Vec<Option<u64>>, Problem> {
        let query = Arc::new(ShardQuery { allows_gaps: true, ..query });
        let (mut events, mut gaps) = (vec![0; query.plan.slices.len()], Vec::new());
        for (_, answer) in
            self.router.query(query.clone(), ANSWER_TIME_MAX, Partial::Fail).await.answers
        {
            let answer = answer?.with_cells_only();
            answer.cells.iter().for_each(|cell| events[cell.bucket as usize] += cell.values.count);
            gaps.extend(answer.gaps);
        }
        let agreed = self.router.agreed();
        let lost = agreed.losses().windows_of(self.tenant);
        let is_whole = |step: &Slice| {
            gaps.iter().all(|gap| gap.to_ms <= step.from_ms || step.to_ms <= gap.from_ms)
                && !lost.touch(step.grain, step.from_ms..step.to_ms)
        };
        Ok(query
            .plan
            .slices
            .iter()
            .zip(events)
            .map(|(step, events)| is_whole(step).then_some(events))
            .collect())
    }
}
