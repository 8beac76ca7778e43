//! Keeps a replay from moving counts into or out of `__other__` where that makes them worse.
//!
//! - A budget limits the keys that are in memory, and old ones leave with their windows. So history
//!   may have more keys than a replay can hold at once.
//! - Names beyond their budget share one metric, which is never recomputed. If a name has got room
//!   since, its earlier events would be in both.

use std::collections::BTreeMap;
use std::sync::Arc;

use tallymesh_actors::ShardRouter;
use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::OfMetric;
use tallymesh_protocol::query::answer::PartialAnswer;
use tallymesh_protocol::query::request::{
    DimensionFilter, DimensionRef, MetricSelector, ScanPlan, ShardQuery, Slice,
};
use tallymesh_protocol::replay::Days;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{DAY_MS, Grain, rfc3339};
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::replay::EventCounts;
use tokio::time::Instant;

use super::days::{ANSWER_TIME_MAX, counted_in, day_by_day, kept_by_name, shard_query};
use super::files::{FilesSeen, files_of};
use super::order::Order;
use super::read::ReplayError;
use crate::lake::History;

/// Checks that the new windows of a shard tell apart as many events as the old ones did, and that
/// no day pays for the others. Returns how many they have in `__other__`.
pub(super) async fn check(
    router: &ShardRouter,
    history: &Arc<History>,
    files: &FilesSeen,
    tenant: &Tenant,
    shard: ShardId,
    order: &Order,
) -> Result<u64, ReplayError> {
    let until = Instant::now() + ANSWER_TIME_MAX;
    // The new windows come first, so that events that arrive in between do not look like losses.
    let overflows = router.look(shard, until, ShardState::replay_overflows).await?;
    let beyond = overflows.iter().flat_map(|of| of.days.values()).map(|day| day.beyond).sum();
    for new in overflows {
        let (of, days) = (tenant.clone(), order.days.clone());
        let until = Instant::now() + ANSWER_TIME_MAX;
        let kept = router.look(shard, until, move |state| files_of(state, &of, &days)).await?;
        let in_files =
            files.with_old(router, history, order, &order.metrics(tenant), &kept).await?;
        // Windows that are still in the shard have their keys.
        if in_files.files.is_empty() && in_files.parts.is_empty() {
            break;
        }
        let (old, old_days) = in_old_windows(router, tenant, shard, &new.of, &order.days).await?;
        let events: u64 = new.days.values().map(|day| day.events).sum();
        let in_other: u64 = new.days.values().map(|day| day.beyond).sum();
        // Deleted events may all have been in `__other__`, and must not hide those that move there.
        let deleted = if order.back.is_some() { old.events.saturating_sub(events) } else { 0 };
        let has_worse_day = old_days
            .iter()
            .any(|(day_ms, old)| new.days.get(day_ms).is_some_and(|new| is_worse(*old, *new)));
        if in_other + deleted > old.beyond || has_worse_day {
            return Err(ReplayError::Permanent(format!(
                "`{}` has more keys on these days than its budget, so exact counts could become \
                 `{OTHER}`: choose fewer days at a time, or raise its budget in \
                 `cardinality.metrics` first",
                new.of.metric
            )));
        }
    }
    match check_names(router, tenant, shard, &order.days).await {
        Ok(()) => Ok(beyond),
        Err(problem) if problem.code.is_retryable() => Err(problem.into()),
        Err(problem) => Err(ReplayError::Permanent(problem.detail)),
    }
}

/// Whether a day loses too many exact counts to `__other__`: any if it was within the budget, and
/// otherwise more than half, because a replay seldom admits the very keys that ingest did.
fn is_worse(old: EventCounts, new: EventCounts) -> bool {
    let exact = |day: EventCounts| day.events.saturating_sub(day.beyond);
    // Neither events that are gone nor those that are counted for the first time are a loss.
    let moved = exact(old).saturating_sub(exact(new)).min(new.beyond.saturating_sub(old.beyond));
    let allowed = if old.beyond == 0 { 0 } else { exact(old) / 2 };
    moved > allowed
}

/// Checks that the new windows of a shard have no events that were counted among the names beyond
/// the budget.
async fn check_names(
    router: &ShardRouter,
    tenant: &Tenant,
    shard: ShardId,
    days: &[Days],
) -> Result<(), Problem> {
    let until = Instant::now() + ANSWER_TIME_MAX;
    let names = router.look(shard, until, ShardState::replay_late_names).await?;
    if names.is_empty() {
        return Ok(());
    }
    let beyond =
        shard_query(tenant, MetricSelector::Event(OTHER.to_owned()), Vec::new(), all_of(days));
    if ask(router, shard, beyond).await?.cells.iter().all(|cell| cell.values.count == 0) {
        return Ok(());
    }
    let by_name = async |query| {
        let (answer, mut events) = (ask(router, shard, query).await?, BTreeMap::new());
        for cell in &answer.cells {
            let name = answer.groups[cell.group as usize].first().cloned().flatten();
            *events.entry(name.unwrap_or_default()).or_insert(0) += cell.values.count;
        }
        Ok::<_, Problem>(events)
    };
    // A day at a time, because a query reads a limited number of raw events.
    for from_ms in days.iter().flat_map(|days| (days.from_ms..days.to_ms).step_by(DAY_MS as usize))
    {
        let plan = all_of(&[Days { from_ms, to_ms: from_ms + DAY_MS }]);
        // In this order, events that arrive in between do not look uncounted.
        let kept = by_name(kept_by_name(tenant, &names, plan.clone())).await?;
        let group_by = vec![DimensionRef::EventName];
        let counted = by_name(ShardQuery { group_by, ..counted_in(tenant, &names, plan) }).await?;
        if let Some((name, _)) = kept.iter().find(|(name, kept)| counted.get(*name) < Some(kept)) {
            return Err(Problem::new(
                ErrorCode::BadRange,
                format!(
                    "on {}, some events named `{name}` were counted as `{OTHER}`, because there \
                     were too many names. Recomputing would count them twice: leave out that name \
                     or day",
                    &rfc3339(from_ms)[..10]
                ),
            ));
        }
    }
    Ok(())
}

/// A plan that adds up these days.
fn all_of(days: &[Days]) -> ScanPlan {
    let slice = |&Days { from_ms, to_ms }| Slice { from_ms, to_ms, grain: Grain::Day, bucket: 0 };
    ScanPlan { slices: days.iter().map(slice).collect(), buckets: 1 }
}

/// The answer of a shard that this node leads.
async fn ask(
    router: &ShardRouter,
    shard: ShardId,
    query: ShardQuery,
) -> Result<PartialAnswer, Problem> {
    let (query, shards) = (Arc::new(query), [shard]);
    let asked =
        router.local().query(router, &shards, query, ANSWER_TIME_MAX, false, Arc::default());
    let own = asked.await.answers.pop();
    Ok(own.map(|(_, answer)| answer).transpose()?.unwrap_or_default().with_cells_only())
}

/// The events of a metric on these days: in all, and by start of the day.
async fn in_old_windows(
    router: &ShardRouter,
    tenant: &Tenant,
    shard: ShardId,
    of: &OfMetric,
    days: &[Days],
) -> Result<(EventCounts, BTreeMap<i64, EventCounts>), Problem> {
    let select = if of.is_defined { MetricSelector::Defined } else { MetricSelector::Event };
    let plan = day_by_day(days);
    let query = |filters| shard_query(tenant, select(of.metric.clone()), filters, plan.clone());
    let (dimension, values) = (DimensionRef::Index(0), vec![Some(OTHER.to_owned())]);
    let all = ask(router, shard, query(Vec::new())).await?;
    let is_other = DimensionFilter { dimension, negated: false, values, like: None };
    let beyond = ask(router, shard, query(vec![is_other])).await?;
    let day_ms = |bucket: u32| plan.slices[bucket as usize].from_ms;
    let mut by_day = BTreeMap::<i64, EventCounts>::new();
    for cell in &all.cells {
        by_day.entry(day_ms(cell.bucket)).or_default().events += cell.values.count;
    }
    // Unlike the total, these include keys of which only the first value was too long.
    for cell in &beyond.cells {
        by_day.entry(day_ms(cell.bucket)).or_default().beyond += cell.values.count;
    }
    let events = by_day.values().map(|day| day.events).sum();
    Ok((EventCounts { events, beyond: beyond.other.counted }, by_day))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_is_worse_only_if_its_exact_counts_move_to_other() {
        let day = |exact: u64, beyond: u64| EventCounts { events: exact + beyond, beyond };
        assert!(is_worse(day(80, 0), day(79, 1)), "it was within the budget");
        assert!(is_worse(day(100, 1), day(49, 52)), "it loses most");
        assert!(!is_worse(day(100, 50), day(90, 60)), "the ranking has shifted");
        assert!(!is_worse(day(10, 0), day(10, 70)), "the metric was defined late that day");
        assert!(!is_worse(day(100, 50), day(10, 50)), "events were deleted");
    }
}
