//! Has a restored cluster forget the people again who were forgotten since its backup.

use std::collections::BTreeSet;

use tallymesh_cluster::meta::MetaState;
use tallymesh_protocol::tenant::Tenant;

use super::Later;
use crate::documents::doubts::Doubts;
use crate::replay::order::{self, Order, PEOPLE_MAX};

/// What becomes of the requests to forget people since a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forgotten {
    /// Number of people whom the node forgets once it is started.
    pub queued: usize,
    /// Number of people for whom its queue has no room. They are back.
    pub left: usize,
    /// The tenants that have people to forget, also by requests that the backup has interrupted.
    pub tenants: BTreeSet<Tenant>,
    /// See [`Later`].
    pub last_ms: Option<i64>,
    pub gap_until_ms: Option<i64>,
}

/// Adds the orders to restored metadata. A full queue must not prevent a restore.
pub(in crate::backup) fn repeat(
    state: &mut MetaState,
    later: Later,
    made_ms: i64,
    now_ms: i64,
) -> Forgotten {
    let Later { people, last_ms, mut gaps } = later;
    let gap_until_ms = gaps.values().max().copied();
    let mut forgotten = Forgotten { last_ms, gap_until_ms, ..Forgotten::default() };
    let requested_ms = last_ms.unwrap_or(made_ms).max(made_ms);
    for (tenant, people) in people {
        for some in Vec::from_iter(people).chunks(PEOPLE_MAX) {
            let order = Order::forgetting(state, rand::random(), &tenant, some, now_ms);
            if order::check_queue(state, &tenant).is_ok()
                && order::add_to(state, &tenant, order.repeating(requested_ms)).is_ok()
            {
                forgotten.queued += some.len();
            } else {
                forgotten.left += some.len();
                gaps.insert(tenant.clone(), requested_ms.max(gap_until_ms.unwrap_or(i64::MIN)));
            }
        }
    }
    // So that a later repeat does not claim to have them all.
    for (tenant, until_ms) in gaps {
        let change = Doubts::changing(state, &tenant, now_ms, |all| all.add_dropped(until_ms));
        if let Some(Err(error)) = change.map(|command| state.apply(command)) {
            tracing::warn!(%tenant, error, "cannot record that requests to forget are missing");
        }
    }
    let running = order::running(state).into_iter().filter(|(_, of)| !of.people().is_empty());
    Forgotten { tenants: running.map(|(tenant, _)| tenant).collect(), ..forgotten }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replay::order::erasures::tests::{person, state, tenant};

    #[test]
    fn people_beyond_the_queue_are_counted_and_other_tenants_get_their_turn() {
        let all = |count: u64| (0..count).map(|n| person(u64::MAX - n)).collect();
        let people = [(tenant("default"), all(120_000)), (tenant("shop"), all(5))].into();
        let mut state = state();
        let Forgotten { queued, left, .. } =
            repeat(&mut state, Later { people, ..Later::default() }, 0, 0);
        let orders = order::running(&state);
        assert_eq!(orders.iter().map(|(_, order)| order.people().len()).sum::<usize>(), queued);
        assert!(queued > 90_000 && left > 0 && queued + left == 120_005, "{queued} {left}");
        assert_eq!(order::all(&state, &tenant("shop")).len(), 1);
        let dropped = |of| Doubts::of(&state, &tenant(of)).dropped_until_ms();
        assert_eq!(["default", "shop"].map(dropped), [Some(0), None]);
    }
}
