//! Has shards repeat what they have forgotten, after a recovery or a salvage has set them back.

use std::collections::BTreeMap;

use tallymesh_cluster::meta::{MetaCommand, MetaState};

use super::erasures::{Erasure, KIND};
use super::store::{add_to, all, command, with_versions};
use super::{Order, Stage};

/// The commands that have shards repeat their part in the orders that they may have forgotten.
/// That includes requests to forget people whose orders are gone.
/// `set_back` has the time that each of them goes back to, in UTC milliseconds.
///
/// # Errors
/// An order cannot be encoded.
pub fn repeat(
    state: &MetaState,
    set_back: &BTreeMap<u16, i64>,
    at_ms: i64,
) -> Result<Vec<MetaCommand>, String> {
    let mut commands = Vec::new();
    for (tenant, version, before) in with_versions(state).filter(|of| of.2.failure.is_none()) {
        let mut order = before.clone();
        let ended_ms = before.ended_ms.unwrap_or(i64::MAX);
        for (shard, _) in set_back.iter().filter(|(_, time_ms)| **time_ms <= ended_ms) {
            order.shards.entry(*shard).and_modify(|share| share.stage = Stage::Reading);
            order.reopen();
        }
        if order != before {
            if let Some(deletion) = &mut order.back {
                deletion.arrived_by_ms = deletion.arrived_by_ms.or(before.ended_ms);
            }
            commands.push(command(&tenant, version, &order.definition.name, Some(&order), at_ms)?);
        }
    }
    if let Some(since_ms) = set_back.values().min() {
        let mut then = state.clone();
        // One that is refused will be so again when it is proposed.
        commands.iter().for_each(|command| drop(then.apply(command.clone())));
        commands.extend(repeat_kept(&mut then, *since_ms, at_ms));
    }
    Ok(commands)
}

/// Adds orders to a copy of the metadata for the requests that had not ended before a time, unless
/// running ones reach as far. Returns the commands that do so.
fn repeat_kept(state: &mut MetaState, since_ms: i64, now_ms: i64) -> Vec<MetaCommand> {
    let mut commands = Vec::new();
    for tenant in Vec::from_iter(state.tenants.keys().cloned()) {
        let kept = state.documents.of(tenant.as_str(), KIND);
        let kept = kept.filter_map(|(_, of)| of.parsed::<Erasure>());
        let (mut people, mut counts_at_ms) = (BTreeMap::new(), i64::MIN);
        for erasure in kept.filter(|erasure| erasure.ended_ms >= since_ms) {
            let reaches_ms = erasure.arrived_by_ms.unwrap_or(erasure.ended_ms);
            counts_at_ms = counts_at_ms.max(erasure.counts_at_ms());
            for (person, until_ms) in erasure.people_until(reaches_ms) {
                let known_ms = people.entry(person).or_insert(until_ms);
                *known_ms = until_ms.max(*known_ms);
            }
        }
        for order in all(state, &tenant).iter().filter(|order| order.is_running()) {
            for (person, until_ms) in order.people_until(order.reaches_ms()) {
                if people.get(&person) <= Some(&until_ms) {
                    people.remove(&person);
                }
            }
        }
        // The queue has no say, since no client can try again. These are bounded as it is.
        for order in Order::forgetting_all(state, &tenant, people.keys().copied(), now_ms) {
            let times = order.people().iter().map(|person| people[person]).collect();
            match add_to(state, &tenant, order.sparing_after(times).repeating(counts_at_ms)) {
                Ok(command) => commands.push(command),
                Err(error) => tracing::error!(%tenant, error, "cannot forget people again"),
            }
        }
    }
    commands
}
