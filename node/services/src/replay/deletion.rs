//! Plans the deletion of events: finds them by day and name, and determines which metrics must be
//! recomputed without them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::documents::DOCUMENT_BYTES_MAX;
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::definition::{CompiledDefinition, MetricDefinition};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::event::visitor::IMPORT_LABEL;
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::OfMetric;
use tallymesh_protocol::limits::ANSWER_CELLS_MAX;
use tallymesh_protocol::query::ad_hoc::AdHocQuery;
use tallymesh_protocol::query::events::{Place, ShardEventsQuery};
use tallymesh_protocol::query::request::{
    DimensionRef, MetricSelector, Partial, ScanPlan, ShardQuery, Slice,
};
use tallymesh_protocol::replay::{DAYS_MAX, Days, stretches_of};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{DAY_MS, Grain, rfc3339};
use tokio::time::Instant;

use super::days::{LeftOut, ahead_ms, has_earlier_counts, survey};
use super::order::EventDeletion;

/// Maximum wait for the shards to count the events.
const COUNT_TIME_MAX: Duration = Duration::from_secs(60);
/// How far the clock of a shard may be ahead of this node's without being wrong.
const CLOCK_AHEAD_MAX: Duration = Duration::from_secs(2);
/// How long a dry run waits for the events that have their time of arrival but are not stored yet.
/// The deletion would find them, and be refused for taking more than the dry run has shown.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// Maximum size of the event names in an order, which is a document of the cluster's metadata.
const NAMES_BYTES_MAX: usize = DOCUMENT_BYTES_MAX / 4 * 3;
/// Size of the JSON around each name in an order.
const NAME_OVERHEAD_BYTES: usize = 50;
/// Maximum number of metrics that an order names because they once counted its events. Thousands
/// may have been removed, and their names must not make it too large to store.
const FORMER_METRICS_MAX: usize = 256;

/// Number of events by day (its start, UTC milliseconds) and event name.
pub type ByDay = BTreeMap<(i64, String), u64>;
/// The same for each shard.
type ByShard = BTreeMap<(ShardId, i64, String), u64>;

/// The planned deletion.
pub struct Plan {
    pub by_day: ByDay,
    pub back: EventDeletion,
    pub days: Vec<Days>,
    /// Names and number of all events that must be read to recompute the metrics.
    pub names: Vec<String>,
    pub to_read: u64,
}

fn slices(times: Range<i64>) -> Vec<Slice> {
    let (mut slices, mut from_ms) = (Vec::new(), times.start);
    while from_ms < times.end {
        let to_ms = (Grain::Day.floor(from_ms) + DAY_MS).min(times.end);
        slices.push(Slice { from_ms, to_ms, grain: Grain::Day, bucket: slices.len() as u32 });
        from_ms = to_ms;
    }
    slices
}

/// Counts the events, and finds a time by which they had all arrived. Those that come later, such
/// as the corrected ones, must stay however long the deletion waits.
///
/// Arrivals go by the clocks of the shards, so the time is checked with another count. There is
/// none if a clock is far ahead: the deletion would miss events that it was asked for.
async fn count_arrived(
    router: &ShardRouter,
    which: &ShardEventsQuery,
    is_dry_run: bool,
) -> Result<(ByDay, Option<i64>), Problem> {
    let mut all = ByShard::new();
    for pause in [Duration::ZERO, CLOCK_AHEAD_MAX] {
        all = count(router, which, None).await?;
        tokio::time::sleep(pause).await;
        let by_ms = Some(router.clock().wall_ms());
        if is_dry_run {
            tokio::time::sleep(SETTLE_TIME).await;
        }
        let arrived = count(router, which, by_ms).await?;
        if !has_more(&all, &arrived) {
            return Ok((by_day(arrived), by_ms));
        }
    }
    tracing::warn!("a shard's clock is ahead, so a deletion also takes events that arrive later");
    Ok((by_day(all), None))
}

/// Checks that a repeated request asks for no more than a running deletion takes.
///
/// # Errors
/// Further events have arrived, or a shard does not answer.
pub async fn check_repeat(router: &ShardRouter, running: &EventDeletion) -> Result<(), Problem> {
    let EventDeletion { which, arrived_by_ms: by_ms @ Some(_), .. } = running else {
        return Ok(());
    };
    let taken = count(router, which, *by_ms).await?;
    if has_more(&count(router, which, None).await?, &taken) {
        let detail = "this deletion is under way, and leaves the events that have arrived since; \
                      to delete those too, repeat it when it has ended";
        return Err(bad(detail.to_owned()));
    }
    Ok(())
}

/// Checks that each filter such as `!env:prod` spares some event. With a misspelt name or value it
/// would match all of them, whereas other filters would merely match none.
async fn check_exclusions(router: &ShardRouter, which: &ShardEventsQuery) -> Result<(), Problem> {
    for filter in which.filters.iter().filter(|filter| filter.matches(None)) {
        let filters = vec![Filter { negated: !filter.negated, ..filter.clone() }];
        if count(router, &ShardEventsQuery { filters, ..which.clone() }, None).await?.is_empty() {
            let detail = format!(
                "`{filter}` would spare none of these events: check its spelling, or leave it out \
                 to delete them all"
            );
            return Err(Problem::new(ErrorCode::BadParameter, detail).field("filter"));
        }
    }
    Ok(())
}

/// Checks that a filter on `event_id` finds events only by their id. It also matches a property of
/// that name, which thousands of events may share, such as the tickets for a concert.
async fn check_ids(router: &ShardRouter, which: &ShardEventsQuery) -> Result<(), Problem> {
    for filter in which.filters.iter().filter(|filter| filter.is_on_event_id() && !filter.negated) {
        let mut property = Filter { dimension: "properties.event_id".to_owned(), ..filter.clone() };
        // Null matches no event that has the property.
        property.values.retain(Option::is_some);
        if property.values.is_empty() && property.like.is_none() {
            continue;
        }
        let mut by_property = which.clone();
        by_property.filters.push(property.clone());
        if !count(router, &by_property, None).await?.is_empty() {
            let detail = format!(
                "`{filter}` also matches events by their property `event_id`: to delete those, \
                 write `{property}`; to delete only by the id, add the filter `!{property}`"
            );
            return Err(bad(detail).field("filter"));
        }
    }
    Ok(())
}

fn has_more(some: &ByShard, others: &ByShard) -> bool {
    some.iter().any(|(place, events)| others.get(place) < Some(events))
}

fn by_day(counts: ByShard) -> ByDay {
    let mut sums = ByDay::new();
    for ((_, day_ms, name), events) in counts {
        *sums.entry((day_ms, name)).or_default() += events;
    }
    sums
}

/// Counts the events. If that is too much for one query, the time range is halved.
async fn count(
    router: &ShardRouter,
    which: &ShardEventsQuery,
    as_of_ms: Option<i64>,
) -> Result<ByShard, Problem> {
    let whole = which.from_ms..which.before.time_ms;
    let (mut counts, mut rest) = (ByShard::new(), vec![whole]);
    while let Some(times) = rest.pop() {
        let middle_ms = Grain::Day.floor(times.start.midpoint(times.end));
        match count_within(router, which, times.clone(), as_of_ms).await {
            Ok(some) => some
                .into_iter()
                .for_each(|(place, events)| *counts.entry(place).or_default() += events),
            Err(problem) if problem.code == ErrorCode::BadRange && middle_ms > times.start => {
                rest.extend([middle_ms..times.end, times.start..middle_ms]);
            }
            Err(problem) => return Err(problem),
        }
    }
    Ok(counts)
}

async fn count_within(
    router: &ShardRouter,
    which: &ShardEventsQuery,
    times: Range<i64>,
    as_of_ms: Option<i64>,
) -> Result<ByShard, Problem> {
    let slices = slices(times);
    let days: Vec<i64> = slices.iter().map(|slice| Grain::Day.floor(slice.from_ms)).collect();
    let read = AdHocQuery {
        names: which.names.clone(),
        filters: which.filters.clone(),
        fields: vec!["event".to_owned()],
        value: "value".to_owned(),
        users_of: None,
        is_exact: false,
        as_of_ms,
    };
    let query = ShardQuery {
        tenant: which.tenant.clone(),
        metric: MetricSelector::Events(Box::new(read)),
        group_by: vec![DimensionRef::Index(0)],
        filters: Vec::new(),
        plan: ScanPlan { buckets: slices.len() as u32, slices },
        wants: Wants::default(),
        cells_max: ANSWER_CELLS_MAX,
        apart: None,
        allows_gaps: false,
    };
    let mut counts = ByShard::new();
    for (shard, answer) in
        router.query(Arc::new(query), COUNT_TIME_MAX, Partial::Fail).await.answers
    {
        let answer = answer?.with_cells_only();
        for cell in &answer.cells {
            let name =
                answer.groups[cell.group as usize].first().cloned().flatten().unwrap_or_default();
            *counts.entry((shard, days[cell.bucket as usize], name)).or_default() +=
                cell.values.count;
        }
    }
    Ok(counts)
}

/// Returns a message that lists the days of `left` affected by a deletion, and why they cannot be
/// recomputed. `None` if there are no such days.
fn refused_days(left: &LeftOut, touched: &BTreeSet<i64>) -> Option<String> {
    let date = |day_ms: i64| rfc3339(day_ms)[..10].to_owned();
    let named = |days: Days| match days.to_ms - DAY_MS {
        last_ms if last_ms == days.from_ms => date(last_ms),
        last_ms => format!("{} to {}", date(days.from_ms), date(last_ms)),
    };
    let refused = touched.range(left.days.from_ms..left.days.to_ms).copied().collect();
    let names: Vec<String> = stretches_of(&refused).into_iter().map(named).collect();
    (!names.is_empty())
        .then(|| format!("{} cannot be counted again without them: {}", names.join(", "), left.why))
}

fn is_of_import(which: &ShardEventsQuery) -> bool {
    let mut labels = which.filters.iter().filter(|filter| filter.dimension == IMPORT_LABEL);
    labels.any(|of| !of.negated && of.like.is_none() && !of.values.contains(&None))
}

/// Refuses an import that has events before the longest range of a deletion.
async fn check_age(router: &ShardRouter, which: &ShardEventsQuery) -> Result<(), Problem> {
    let longest_ms = DAYS_MAX as i64 * DAY_MS;
    if !is_of_import(which) || which.before.time_ms - which.from_ms < longest_ms {
        return Ok(());
    }
    let before = Place { time_ms: which.from_ms, shard: 0, number: 0 };
    let older = ShardEventsQuery { from_ms: i64::MIN, before, limit: 1, ..which.clone() };
    for (_, found) in router.find_events(&older, COUNT_TIME_MAX, Partial::Fail).await {
        let found = found?;
        // With `rest`, the search has stopped before it had read everything.
        if !found.events.is_empty() || found.rest.is_some() {
            let has = if found.events.is_empty() { "may have" } else { "has" };
            return Err(bad(format!(
                "the import {has} events before {}, and one deletion covers {DAYS_MAX} days: \
                 delete it in shorter parts, with `from` and `to`",
                &rfc3339(which.from_ms)[..10]
            )));
        }
    }
    Ok(())
}

/// Like [`refused_days`], for the days of the range on which none of the events was found. If raw
/// events with these names are missing there, some that were meant would stay counted.
async fn expired_days(
    router: &ShardRouter,
    tenant: &Tenant,
    which: &ShardEventsQuery,
    names: &BTreeSet<String>,
    touched: &BTreeSet<i64>,
) -> Result<Vec<String>, Problem> {
    // An import is looked for in all time, and is rarely older than the raw events.
    if is_of_import(which) {
        return Ok(Vec::new());
    }
    let to_ms = Grain::Day.ceil(which.before.time_ms);
    let from_ms = Grain::Day.floor(which.from_ms).max(to_ms - DAYS_MAX as i64 * DAY_MS);
    let all = (from_ms..to_ms).step_by(DAY_MS as usize);
    let others = BTreeSet::from_iter(all.filter(|day_ms| !touched.contains(day_ms)));
    let (Some(first), Some(last)) = (others.first(), others.last()) else { return Ok(Vec::new()) };
    let days = Days { from_ms: *first, to_ms: last + DAY_MS };
    let looked = survey(router, tenant, names, &[], days).await?;
    Ok(looked.left_out.iter().filter_map(|left| refused_days(left, &others)).collect())
}

fn bad(detail: String) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail)
}

/// Finds the events, and checks that every metric that counted them can be recomputed. These are
/// the events that have arrived by now, or by `shown_ms` if an earlier dry run has set that time.
///
/// # Errors
/// There are no such events; a shard does not answer; some raw events of an affected day are
/// missing; or `shown_ms` is in the future.
pub async fn plan(
    router: &ShardRouter,
    tenant: &Tenant,
    which: ShardEventsQuery,
    is_dry_run: bool,
    shown_ms: Option<i64>,
) -> Result<Plan, Problem> {
    check_age(router, &which).await?;
    let latest_ms = router.clock().wall_ms() + CLOCK_AHEAD_MAX.as_millis() as i64;
    let (by_day, arrived_by_ms) = match shown_ms {
        Some(by_ms) if by_ms > latest_ms => {
            return Err(bad("the dry run is dated in the future: repeat it".to_owned()));
        }
        Some(_) => (by_day(count(router, &which, shown_ms).await?), shown_ms),
        None => count_arrived(router, &which, is_dry_run).await?,
    };
    let touched: BTreeSet<i64> = by_day.keys().map(|(day_ms, _)| *day_ms).collect();
    let (Some(first), Some(last)) = (touched.first(), touched.last()) else {
        return Err(bad(
            "no stored event matches: check the time and the filters; events that have expired \
                 cannot be deleted"
                .to_owned(),
        ));
    };
    check_exclusions(router, &which).await?;
    check_ids(router, &which).await?;
    let plain: BTreeSet<String> = by_day.keys().map(|(_, name)| name.clone()).collect();
    let bytes = |name: &String| 2 * name.len() + tenant.as_str().len() + NAME_OVERHEAD_BYTES;
    if plain.iter().map(bytes).sum::<usize>() > NAMES_BYTES_MAX {
        return Err(bad(format!(
            "these events have {} different names, too many for one deletion: delete them in \
             parts, with a filter such as `event^=page_1`",
            plain.len()
        )));
    }
    let set = router.definitions_of(tenant);
    let counts = |known: &&CompiledDefinition| {
        known.definition.event.iter().any(|name| plain.contains(name))
    };
    let all: Vec<_> = set.iter().chain(set.ready_made()).filter(counts).collect();
    let (mut stays, mut defined) = (Vec::new(), Vec::new());
    let until = Instant::now() + COUNT_TIME_MAX;
    for &known in &all {
        // Recomputing would erase what an earlier definition has counted, which nobody asked for.
        let must_stay = known.definition.uses_profiles()
            || has_earlier_counts(router, tenant, known, &touched, until).await?;
        if must_stay { &mut stays } else { &mut defined }.push(&known.definition);
    }
    let mut stays = Vec::from_iter(stays.iter().map(|known| known.name.clone()));
    // Removed metrics are only named. Recomputing one would add the events that came after its
    // removal, with the very values that it may have been removed for.
    let counted =
        |earlier: &MetricDefinition| earlier.event.iter().any(|name| plain.contains(name));
    let arrived_from_ms = first.saturating_sub(ahead_ms(router));
    let mut former = router.agreed().state().replaced_after(tenant, arrived_from_ms, counted);
    former.retain(|name| all.iter().all(|known| known.definition.name != *name));
    stays.extend(former.into_iter().take(FORMER_METRICS_MAX));
    let names: BTreeSet<String> = plain
        .iter()
        .cloned()
        .chain(defined.iter().flat_map(|known| known.event.iter().cloned()))
        .collect();
    let replaced = Vec::from_iter(defined.iter().map(|known| known.name.as_str()));
    let days = Days { from_ms: *first, to_ms: last + DAY_MS };
    let looked = survey(router, tenant, &names, &replaced, days).await?;
    let mut incomplete: Vec<String> =
        looked.left_out.iter().filter_map(|left| refused_days(left, &touched)).collect();
    incomplete.extend(expired_days(router, tenant, &which, &plain, &touched).await?);
    if !incomplete.is_empty() {
        return Err(bad(format!("{}. Delete only events of other days", incomplete.join(". "))));
    }
    let of = |metric: String, is_defined: bool| OfMetric {
        tenant: tenant.as_str().to_owned(),
        metric,
        is_defined,
    };
    let metrics = plain
        .into_iter()
        .map(|name| of(name, false))
        .chain(defined.iter().map(|known| of(known.name.clone(), true)));
    let back = EventDeletion {
        which,
        arrived_by_ms,
        events: by_day.values().sum(),
        metrics: metrics.collect(),
        definitions: set.iter().map(|known| known.definition.clone()).collect(),
        stays,
        people: Vec::new(),
        each_by_ms: Vec::new(),
    };
    Ok(Plan {
        by_day,
        back,
        days: stretches_of(&touched),
        names: names.into_iter().collect(),
        to_read: looked.events,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_day_that_is_refused_is_named() {
        let days = Days { from_ms: DAY_MS, to_ms: 9 * DAY_MS };
        let left = LeftOut { days, why: "they expired".to_owned() };
        let touched = |days: &[i64]| days.iter().map(|day| day * DAY_MS).collect();
        assert_eq!(
            refused_days(&left, &touched(&[0, 1, 2, 3, 6, 9])).as_deref(),
            Some(
                "1970-01-02 to 1970-01-04, 1970-01-07 cannot be counted again without them: they \
                 expired"
            )
        );
        assert_eq!(refused_days(&left, &touched(&[0, 9])), None);
    }
}
