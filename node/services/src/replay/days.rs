//! Finds the days whose raw events are complete. Only these are recomputed, because incomplete data
//! would give wrong numbers. A day is complete if every event since its start was kept, or if the
//! number of stored events equals the number counted under their names (no event is stored twice).
//!
//! A defined metric can outlast that number, or count names that were beyond their budget. Its
//! windows may then be all that is left of a day, so they are looked at too.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tallymesh_actors::ShardRouter;
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::definition::CompiledDefinition;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::limits::ANSWER_CELLS_MAX;
use tallymesh_protocol::query::ad_hoc::AdHocQuery;
use tallymesh_protocol::query::events::{Place, ShardEventsQuery};
use tallymesh_protocol::query::request::{
    DimensionFilter, DimensionRef, MetricSelector, Partial, ScanPlan, ShardQuery, Slice,
};
use tallymesh_protocol::replay::{DAYS_MAX, Days, stretches_of};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{DAY_MS, Grain, MINUTE_MS};
use tokio::time::Instant;

use super::earlier;

/// Maximum wait for an answer from the shards.
pub(super) const ANSWER_TIME_MAX: Duration = Duration::from_secs(20);
/// Time limit for checking days whose events have to be counted.
const LOOK_TIME_MAX: Duration = Duration::from_secs(15);

const GONE: &str = "some of their raw events no longer exist: they were not kept, have expired, \
                    or were deleted to free disk space";
const UNKNOWN: &str = "some of their raw events may no longer exist, and the counts that would \
                       tell have expired or were lost";

/// Days that are not recomputed, and why.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeftOut {
    pub days: Days,
    pub why: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DaySurvey {
    pub whole: Vec<Days>,
    pub left_out: Vec<LeftOut>,
    /// Number of events on the complete days.
    pub events: u64,
}

fn slices(days: Days) -> ScanPlan {
    day_by_day(&[days])
}

/// A plan with one slice and one bucket for each day.
pub(super) fn day_by_day(days: &[Days]) -> ScanPlan {
    let starts = days.iter().flat_map(|days| (days.from_ms..days.to_ms).step_by(DAY_MS as usize));
    let slice =
        |(from_ms, bucket)| Slice { from_ms, to_ms: from_ms + DAY_MS, grain: Grain::Day, bucket };
    let slices: Vec<Slice> = starts.zip(0..).map(slice).collect();
    ScanPlan { buckets: slices.len() as u32, slices }
}

pub(crate) fn shard_query(
    tenant: &Tenant,
    metric: MetricSelector,
    filters: Vec<DimensionFilter>,
    plan: ScanPlan,
) -> ShardQuery {
    let (tenant, wants) = (tenant.as_str().to_owned(), Wants::default());
    ShardQuery {
        tenant,
        metric,
        group_by: Vec::new(),
        filters,
        plan,
        wants,
        cells_max: ANSWER_CELLS_MAX,
        apart: None,
        allows_gaps: false,
    }
}

/// A query for the number of counted events on each day.
pub fn counted(tenant: &Tenant, names: &BTreeSet<String>, days: Days) -> ShardQuery {
    counted_in(tenant, names, slices(days))
}

pub(super) fn counted_in(tenant: &Tenant, names: &BTreeSet<String>, plan: ScanPlan) -> ShardQuery {
    let values = names.iter().cloned().map(Some).collect();
    let of_names =
        DimensionFilter { dimension: DimensionRef::EventName, negated: false, values, like: None };
    shard_query(tenant, MetricSelector::All, vec![of_names], plan)
}

/// A query for the number of stored events.
fn kept(tenant: &Tenant, names: &BTreeSet<String>, plan: ScanPlan) -> ShardQuery {
    kept_where(tenant, names, Vec::new(), plan)
}

/// Like [`kept`], with a group for each name.
pub(super) fn kept_by_name(
    tenant: &Tenant,
    names: &BTreeSet<String>,
    plan: ScanPlan,
) -> ShardQuery {
    let mut query = kept(tenant, names, plan);
    if let MetricSelector::Events(read) = &mut query.metric {
        (read.fields, query.group_by) = (vec!["event".to_owned()], vec![DimensionRef::Index(0)]);
    }
    query
}

fn kept_where(
    tenant: &Tenant,
    names: &BTreeSet<String>,
    filters: Vec<Filter>,
    plan: ScanPlan,
) -> ShardQuery {
    let read = AdHocQuery {
        names: Some(names.clone()),
        filters,
        fields: Vec::new(),
        value: "value".to_owned(),
        users_of: None,
        is_exact: false,
        as_of_ms: None,
    };
    shard_query(tenant, MetricSelector::Events(Box::new(read)), Vec::new(), plan)
}

struct Counts {
    /// Number of events by bucket.
    events: Vec<u64>,
    /// Whether some events may be missing.
    is_cut: bool,
    /// Whether some event names have ever been beyond their budget.
    names_beyond: bool,
}

async fn ask(router: &ShardRouter, query: ShardQuery) -> Result<Counts, Problem> {
    let mut events = vec![0; query.plan.buckets as usize];
    let (mut is_cut, mut names_beyond) = (false, false);
    for (_, answer) in router.query(Arc::new(query), ANSWER_TIME_MAX, Partial::Fail).await.answers {
        let answer = answer?.with_cells_only();
        is_cut |= answer.is_cut;
        names_beyond |= answer.other.names_beyond || answer.other.unjudged > 0;
        answer.cells.iter().for_each(|cell| events[cell.bucket as usize] += cell.values.count);
    }
    Ok(Counts { events, is_cut, names_beyond })
}

/// How long before its own timestamp an event may arrive, because clocks of clients may be fast.
pub fn ahead_ms(router: &ShardRouter) -> i64 {
    i64::try_from(router.agreed().intake().future_tolerance_ms)
        .unwrap_or(i64::MAX / 2)
        .saturating_add(MINUTE_MS)
}

/// Whether all events since the start of a day were kept. Scans at most one minute of events.
async fn is_kept_since(
    router: &ShardRouter,
    tenant: &Tenant,
    names: &BTreeSet<String>,
    day_ms: i64,
) -> Result<bool, Problem> {
    let from_ms = Grain::Minute.floor(day_ms.saturating_sub(ahead_ms(router)));
    let slice = Slice { from_ms, to_ms: from_ms + MINUTE_MS, grain: Grain::Minute, bucket: 0 };
    ask(router, kept(tenant, names, ScanPlan { slices: vec![slice], buckets: 1 }))
        .await
        .map(|kept| !kept.is_cut)
}

/// A search for the latest raw event in a range of time, with one of some names or with any.
pub(super) fn latest_event(
    tenant: &Tenant,
    names: Option<BTreeSet<String>>,
    within: Range<i64>,
) -> ShardEventsQuery {
    ShardEventsQuery {
        tenant: tenant.as_str().to_owned(),
        names,
        filters: Vec::new(),
        user: None,
        search: None,
        from_ms: within.start,
        before: Place { time_ms: within.end, shard: 0, number: 0 },
        limit: 1,
    }
}

/// The first of these days on which a tenant may have raw events, or else today, as its start in
/// UTC milliseconds.
pub(super) async fn first_day_ms(
    router: &ShardRouter,
    tenant: &Tenant,
    days: Days,
) -> Result<i64, Problem> {
    let now_ms = router.clock().wall_ms();
    let here_ms = router.local().oldest_raw_event_ms(tenant.as_str()).unwrap_or(now_ms);
    let (mut from_ms, mut to_ms) =
        (days.from_ms, Grain::Day.floor(here_ms.clamp(days.from_ms, now_ms)));
    // Shards without a replica on this node may have older events. Mostly they do not, so the
    // binary search begins with that question.
    let mut before_ms = to_ms;
    while router.cluster().is_some() && from_ms < to_ms {
        let older = latest_event(tenant, None, from_ms..before_ms);
        let mut may_have = false;
        for (_, found) in router.find_events(&older, ANSWER_TIME_MAX, Partial::Fail).await {
            let found = found?;
            may_have |= !found.events.is_empty() || found.rest.is_some();
        }
        (from_ms, to_ms) =
            if may_have { (from_ms, before_ms - DAY_MS) } else { (before_ms, to_ms) };
        before_ms = Grain::Day.ceil(from_ms.midpoint(to_ms));
    }
    Ok(to_ms)
}

/// The most events that one of these defined metrics has counted on each day.
async fn most_in(
    router: &ShardRouter,
    tenant: &Tenant,
    metrics: &[&str],
    days: Days,
) -> Result<Vec<u64>, Problem> {
    let mut most = vec![0; days.count() as usize];
    for metric in metrics.iter().filter(|_| days.count() > 0) {
        let metric = MetricSelector::Defined((*metric).to_owned());
        let Counts { events, .. } =
            ask(router, shard_query(tenant, metric, Vec::new(), slices(days))).await?;
        most.iter_mut().zip(events).for_each(|(most, events)| *most = events.max(*most));
    }
    Ok(most)
}

/// Whether a metric may hold events of these days that only an earlier definition counted: it had
/// one that could, and its counts differ from the events that it matches now. Days are given by
/// their start.
///
/// # Errors
/// A shard does not answer, a day has too many events to read, or it is not done by `until`.
pub(super) async fn has_earlier_counts(
    router: &ShardRouter,
    tenant: &Tenant,
    known: &CompiledDefinition,
    days: &BTreeSet<i64>,
    until: Instant,
) -> Result<bool, Problem> {
    let (now, agreed) = (&known.definition, router.agreed());
    let was_wider = |earlier: &_| earlier::may_count_more(earlier, now);
    let changed_ms = agreed.state().past_of(tenant, &now.name).replaced_ms(was_wider);
    let Some(changed_ms) = changed_ms else { return Ok(false) };
    let before = days.range(..changed_ms.saturating_add(ahead_ms(router))).copied().collect();
    let names = now.event.iter().cloned().collect();
    let filters = Vec::from_iter(known.filters.iter().map(|(_, filter)| filter.clone()));
    let mut rest = stretches_of(&before);
    while let Some(days) = rest.pop() {
        if Instant::now() >= until {
            let detail = format!(
                "checking what earlier definitions of `{}` have counted takes too long: delete \
                 fewer days at a time, with `from` and `to`",
                now.name
            );
            return Err(Problem::new(ErrorCode::BadRange, detail).field("from"));
        }
        let counted = most_in(router, tenant, &[&now.name], days).await?;
        let middle_ms = Grain::Day.floor(days.from_ms.midpoint(days.to_ms));
        match ask(router, kept_where(tenant, &names, filters.clone(), slices(days))).await {
            Ok(Counts { events: kept, .. }) => {
                // Events may have arrived in between.
                let later = most_in(router, tenant, &[&now.name], days).await?;
                let differs =
                    |at: usize| counted[at] > 0 && !(counted[at]..=later[at]).contains(&kept[at]);
                if (0..kept.len()).any(differs) {
                    return Ok(true);
                }
            }
            Err(problem) if problem.code == ErrorCode::BadRange && days.count() > 1 => {
                rest.extend([
                    Days { to_ms: middle_ms, ..days },
                    Days { from_ms: middle_ms, ..days },
                ]);
            }
            Err(problem) => return Err(problem),
        }
    }
    Ok(false)
}

/// The time before which the counts under one of these names may have expired, UTC milliseconds.
pub(super) fn counted_since_ms(
    router: &ShardRouter,
    tenant: &Tenant,
    names: &BTreeSet<String>,
) -> Option<i64> {
    let kept = router.agreed().retention_of_each(names.iter().map(|name| (tenant, name.as_str())));
    let now_ms = router.clock().wall_ms();
    kept.day_ms.map(|kept_ms| now_ms.saturating_sub_unsigned(kept_ms)).max(kept.whole_since.day_ms)
}

/// Determines for which days of a range all events with these names are still stored. `metrics` are
/// the defined ones whose windows would be replaced.
///
/// # Errors
/// Fails if there are too many days, or a shard does not answer.
pub async fn survey(
    router: &ShardRouter,
    tenant: &Tenant,
    names: &BTreeSet<String>,
    metrics: &[&str],
    range: Days,
) -> Result<DaySurvey, Problem> {
    if range.count() == 0 || range.count() > DAYS_MAX {
        let detail = format!("{} days: a replay covers 1 to {DAYS_MAX} days", range.count());
        return Err(Problem::new(ErrorCode::BadRange, detail).field("from").limit(DAYS_MAX));
    }
    let Counts { events, names_beyond, .. } = ask(router, counted(tenant, names, range)).await?;
    let day_ms = |at: usize| range.from_ms + at as i64 * DAY_MS;
    // Binary search for the first day since which all events were kept.
    let (mut first, mut last) = (0, events.len());
    while first < last {
        let middle = if last == events.len() && first == 0 { 0 } else { first.midpoint(last) };
        if is_kept_since(router, tenant, names, day_ms(middle)).await? {
            last = middle;
        } else {
            first = middle + 1;
        }
    }
    let in_metrics =
        most_in(router, tenant, metrics, Days { to_ms: day_ms(first), ..range }).await?;
    let counted_since_ms = counted_since_ms(router, tenant, names);
    let lost = router.agreed().losses().windows_of(tenant).clone();
    let (mut looked, until) = (DaySurvey::default(), Instant::now() + LOOK_TIME_MAX);
    for (at, counted) in events.iter().copied().enumerate() {
        let day = Days { from_ms: day_ms(at), to_ms: day_ms(at) + DAY_MS };
        let why = if at < first && lost.touch(Grain::Day, day.from_ms..day.to_ms) {
            Some(UNKNOWN.to_owned())
        } else if at >= first || (counted, in_metrics[at]) == (0, 0) {
            None
        } else if in_metrics[at] > 0 && Some(day.from_ms) < counted_since_ms {
            Some(UNKNOWN.to_owned())
        } else if Instant::now() >= until {
            Some(
                "checking whether their raw events are complete takes too long: choose fewer days"
                    .to_owned(),
            )
        } else {
            match ask(router, kept(tenant, names, slices(day))).await {
                Ok(Counts { events: kept, .. }) => {
                    // Otherwise the surplus of a metric is that of an earlier definition.
                    let is_short = names_beyond && kept[0] < in_metrics[at];
                    let is_whole = kept[0] == counted && !is_short;
                    (!is_whole).then(|| GONE.to_owned())
                }
                Err(problem) if problem.code.is_retryable() => return Err(problem),
                Err(problem) => Some(problem.detail),
            }
        };
        looked.add_day(day, counted, why);
    }
    Ok(looked)
}

impl DaySurvey {
    /// Appends the next day: as complete, or as left out if `why` gives a reason.
    fn add_day(&mut self, day: Days, events: u64, why: Option<String>) {
        let Some(why) = why else {
            self.events += events;
            match self.whole.last_mut().filter(|last| last.to_ms == day.from_ms) {
                Some(last) => last.to_ms = day.to_ms,
                None => self.whole.push(day),
            }
            return;
        };
        match self
            .left_out
            .last_mut()
            .filter(|last| last.days.to_ms == day.from_ms && last.why == why)
        {
            Some(last) => last.days.to_ms = day.to_ms,
            None => self.left_out.push(LeftOut { days: day, why }),
        }
    }
}
