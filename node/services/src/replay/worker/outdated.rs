//! Finds changes of metrics that have made an order's plan wrong. Other changes must not fail it: a
//! deletion that has to be repeated also takes the corrected events that have arrived since.

use tallymesh_cluster::meta::MetaState;
use tallymesh_cluster::meta::metrics::uncounted::common;
use tallymesh_protocol::definition::{MetricDefinition, with_ready_made};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::DAY_MS;

use crate::replay::order::{EventDeletion, Order};

/// Checks that an order can still be carried out as it was planned.
///
/// # Errors
/// Which metric has changed, and what to do.
pub(super) fn check(state: &MetaState, tenant: &Tenant, order: &Order) -> Result<(), String> {
    let now = with_ready_made(state.definitions_of(tenant.as_str()).to_vec());
    let Some(back) = &order.back else {
        let why = || "its metric was changed or removed meanwhile".to_owned();
        return has_like(&now, &order.definition).then_some(()).ok_or_else(why);
    };
    let planned = with_ready_made(back.definitions.clone());
    let is_recomputed = |old: &&MetricDefinition| {
        back.metrics.iter().any(|of| of.is_defined && of.metric == old.name)
    };
    let mut changed = planned.iter().filter(is_recomputed).filter(|old| !has_like(&now, old));
    let mut added = now
        .iter()
        .filter(|new| !has_like(&planned, new) && may_keep_events(state, tenant, order, back, new));
    changed.next().or_else(|| added.next()).map_or(Ok(()), |MetricDefinition { name, .. }| {
        Err(format!(
            "the metric `{name}` counts these events, and has changed meanwhile: repeat the \
             request, which then also takes matching events that have arrived since"
        ))
    })
}

fn has_like(all: &[MetricDefinition], one: &MetricDefinition) -> bool {
    all.iter().any(|other| other.counts_like(one))
}

/// Whether a definition that a deletion does not know may have counted some of its events. A new
/// metric has not, unless a replay of it has gone first.
fn may_keep_events(
    state: &MetaState,
    tenant: &Tenant,
    order: &Order,
    back: &EventDeletion,
    new: &MetricDefinition,
) -> bool {
    if !back.metrics.iter().any(|of| !of.is_defined && new.event.contains(&of.metric)) {
        return false;
    }
    let is_new = back.definitions.iter().all(|old| old.name != new.name)
        && state.past_of(tenant, &new.name).returned_ms.is_none();
    let lacks_all_days = state.uncounted.of(tenant, &new.name).is_some_and(|missed| {
        let starts =
            order.days.iter().flat_map(|of| (of.from_ms..of.to_ms).step_by(DAY_MS as usize));
        starts.map(|ms| ms..ms + DAY_MS).all(|day| !common(&missed.times, &[day]).is_empty())
    });
    !(is_new && lacks_all_days && back.arrived_by_ms.is_some())
}
