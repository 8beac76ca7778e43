//! Plans the deletion of events: finds them by day and name, and determines which metrics must be
//! recomputed without them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tallymesh_actors::ShardRouter;
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::definition::{CompiledDefinition, MetricDefinition};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::history::OfMetric;
use tallymesh_protocol::limits::ANSWER_CELLS_MAX;
use tallymesh_protocol::query::ad_hoc::AdHocQuery;
use tallymesh_protocol::query::events::ShardEventsQuery;
use tallymesh_protocol::query::request::{
    DimensionRef, MetricSelector, Partial, ScanPlan, ShardQuery, Slice,
};
use tallymesh_protocol::replay::{Days, stretches_of};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{DAY_MS, Grain, rfc3339};

use super::days::{LeftOut, survey};
use super::order::EventDeletion;

/// Maximum wait for the shards to count the events.
const COUNT_TIME_MAX: Duration = Duration::from_secs(60);

/// Number of events by day (its start, UTC milliseconds) and event name.
pub type ByDay = BTreeMap<(i64, String), u64>;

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

/// Counts the events. If that is too much for one query, the time range is halved.
async fn count(router: &ShardRouter, which: &ShardEventsQuery) -> Result<ByDay, Problem> {
    let whole = which.from_ms..which.before.time_ms;
    let (mut by_day, mut rest) = (ByDay::new(), vec![whole]);
    while let Some(times) = rest.pop() {
        let middle_ms = Grain::Day.floor(times.start.midpoint(times.end));
        match count_within(router, which, times.clone()).await {
            Ok(some) => some
                .into_iter()
                .for_each(|(place, events)| *by_day.entry(place).or_default() += events),
            Err(problem) if problem.code == ErrorCode::BadRange && middle_ms > times.start => {
                rest.extend([middle_ms..times.end, times.start..middle_ms]);
            }
            Err(problem) => return Err(problem),
        }
    }
    Ok(by_day)
}

async fn count_within(
    router: &ShardRouter,
    which: &ShardEventsQuery,
    times: Range<i64>,
) -> Result<ByDay, Problem> {
    let slices = slices(times);
    let days: Vec<i64> = slices.iter().map(|slice| Grain::Day.floor(slice.from_ms)).collect();
    let read = AdHocQuery {
        names: which.names.clone(),
        filters: which.filters.clone(),
        fields: vec!["event".to_owned()],
        value: "value".to_owned(),
        users_of: None,
        is_exact: false,
        as_of_ms: None,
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
    let mut by_day = ByDay::new();
    for (_, answer) in router.query(Arc::new(query), COUNT_TIME_MAX, Partial::Fail).await.answers {
        let answer = answer?.with_cells_only();
        for cell in &answer.cells {
            let name =
                answer.groups[cell.group as usize].first().cloned().flatten().unwrap_or_default();
            *by_day.entry((days[cell.bucket as usize], name)).or_default() += cell.values.count;
        }
    }
    Ok(by_day)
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

fn bad(detail: String) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail)
}

/// Finds the events, and checks that every metric that counted them can be recomputed.
///
/// # Errors
/// There are no such events; a shard does not answer; or some raw events of an affected day are
/// missing.
pub async fn plan(
    router: &ShardRouter,
    tenant: &Tenant,
    which: ShardEventsQuery,
) -> Result<Plan, Problem> {
    let by_day = count(router, &which).await?;
    let touched: BTreeSet<i64> = by_day.keys().map(|(day_ms, _)| *day_ms).collect();
    let (Some(first), Some(last)) = (touched.first(), touched.last()) else {
        return Err(bad("none of these events is still kept".to_owned()));
    };
    let plain: BTreeSet<String> = by_day.keys().map(|(_, name)| name.clone()).collect();
    let set = router.definitions_of(tenant);
    let counts = |known: &&CompiledDefinition| {
        known.definition.event.iter().any(|name| plain.contains(name))
    };
    let all: Vec<&MetricDefinition> =
        set.iter().chain(set.ready_made()).filter(counts).map(|known| &known.definition).collect();
    let (stays, defined): (Vec<&MetricDefinition>, Vec<&MetricDefinition>) =
        all.into_iter().partition(|known| known.uses_profiles());
    let names: BTreeSet<String> = plain
        .iter()
        .cloned()
        .chain(defined.iter().flat_map(|known| known.event.iter().cloned()))
        .collect();
    let looked =
        survey(router, tenant, &names, Days { from_ms: *first, to_ms: last + DAY_MS }).await?;
    let incomplete: Vec<String> =
        looked.left_out.iter().filter_map(|left| refused_days(left, &touched)).collect();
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
        events: by_day.values().sum(),
        metrics: metrics.collect(),
        definitions: set.iter().map(|known| known.definition.clone()).collect(),
        stays: stays.iter().map(|known| known.name.clone()).collect(),
        people: Vec::new(),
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
