//! Keeps a replay from turning exact counts into `__other__`. A budget limits the keys that are in
//! memory, and old ones leave with their windows. So history may have more keys than a replay can
//! hold at once.

use std::sync::Arc;

use tallymesh_actors::ShardRouter;
use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::OfMetric;
use tallymesh_protocol::query::request::{
    DimensionFilter, DimensionRef, MetricSelector, Partial, ScanPlan, Slice,
};
use tallymesh_protocol::replay::Days;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::Grain;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::replay::Overflow;
use tokio::time::Instant;

use super::days::{ANSWER_TIME_MAX, shard_query};
use super::files::{FilesSeen, files_of};
use super::order::Order;
use super::read::ReplayError;
use crate::lake::History;

/// Checks that the new windows of a shard tell apart all events that the old ones did.
pub(super) async fn check(
    router: &ShardRouter,
    history: &Arc<History>,
    files: &FilesSeen,
    tenant: &Tenant,
    shard: ShardId,
    order: &Order,
) -> Result<(), ReplayError> {
    let until = Instant::now() + ANSWER_TIME_MAX;
    // The new windows come first, so that events that arrive in between do not look like losses.
    for new in router.look(shard, until, ShardState::replay_overflows).await? {
        let (of, days) = (tenant.clone(), order.days.clone());
        let until = Instant::now() + ANSWER_TIME_MAX;
        let kept = router.look(shard, until, move |state| files_of(state, &of, &days)).await?;
        let in_files =
            files.with_old(router, history, order, &order.metrics(tenant), &kept).await?;
        // Windows that are still in the shard have their keys.
        if in_files.files.is_empty() && in_files.parts.is_empty() {
            break;
        }
        let old = in_old_windows(router, tenant, shard, new.of.clone(), &order.days).await?;
        // Deleted events may all have been in `__other__`, and must not hide those that move there.
        let deleted = if order.back.is_some() { old.events.saturating_sub(new.events) } else { 0 };
        if new.beyond + deleted > old.beyond {
            return Err(ReplayError::Permanent(format!(
                "`{}` has more keys on these days than its budget, so exact counts could become \
                 `{OTHER}`: choose fewer days at a time, or raise its budget in \
                 `cardinality.metrics` first",
                new.of.metric
            )));
        }
    }
    Ok(())
}

async fn in_old_windows(
    router: &ShardRouter,
    tenant: &Tenant,
    shard: ShardId,
    of: OfMetric,
    days: &[Days],
) -> Result<Overflow, Problem> {
    let slice = |&Days { from_ms, to_ms }| Slice { from_ms, to_ms, grain: Grain::Day, bucket: 0 };
    let plan = ScanPlan { slices: days.iter().map(slice).collect(), buckets: 1 };
    let select = if of.is_defined { MetricSelector::Defined } else { MetricSelector::Event };
    let ask = async |filters| {
        let query = shard_query(tenant, select(of.metric.clone()), filters, plan.clone());
        let answers = router.query(Arc::new(query), ANSWER_TIME_MAX, Partial::Fail).await.answers;
        let own = answers.into_iter().find(|(from, _)| *from == shard);
        own.map(|(_, answer)| answer).transpose().map(Option::unwrap_or_default)
    };
    let (dimension, values) = (DimensionRef::Index(0), vec![Some(OTHER.to_owned())]);
    let all = ask(Vec::new()).await?.with_cells_only();
    let events = all.cells.iter().map(|cell| cell.values.count).sum();
    let is_other = DimensionFilter { dimension, negated: false, values, like: None };
    let beyond = ask(vec![is_other]).await?.other.counted;
    Ok(Overflow { of, events, beyond })
}
