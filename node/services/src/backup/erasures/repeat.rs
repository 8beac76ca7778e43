//! Has a cluster forget people again whom its metadata does not know to be forgotten.

use std::collections::BTreeSet;

use tallymesh_cluster::meta::{MetaCommand, MetaState};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::rfc3339;

use super::Later;
use crate::documents::doubts::Doubts;
use crate::replay::order::{self, Order, SKEW_MS_MAX};

/// What becomes of the requests to forget people since a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forgotten {
    /// Number of people whom the node forgets once it is started.
    pub queued: usize,
    /// Number of people for whom its queue has no room. They are back.
    pub left: usize,
    /// The tenants that have people to forget, also by requests that the backup has interrupted.
    pub tenants: BTreeSet<Tenant>,
    /// When the last request began, UTC milliseconds.
    pub last_ms: Option<i64>,
    /// The last of [`Later::gaps`].
    pub gap_until_ms: Option<i64>,
}

impl Forgotten {
    /// What is left for operators to do, as lines. They resend events from `since_ms` on.
    pub fn advice(&self, since_ms: i64) -> Vec<String> {
        let Self { left, tenants, gap_until_ms, .. } = self;
        let mut lines = Vec::new();
        if !tenants.is_empty() {
            let names = Vec::from_iter(tenants.iter().map(Tenant::as_str)).join(", ");
            let is_default = tenants.iter().eq([&Tenant::default()]);
            let how =
                if is_default { "" } else { &format!(" with a key of each tenant ({names})") };
            lines.push(format!(
                "If you resend events, run this afterwards{how}: tallymesh events delete \
                 --forgotten-since {}",
                rfc3339(since_ms)
            ));
        }
        if let Some(until_ms) = gap_until_ms {
            lines.push(format!(
                "Warning: some requests to forget people until {} are missing there, or damaged. \
                 Repeat those from your own records.",
                rfc3339(*until_ms)
            ));
        }
        if *left > 0 {
            lines.push(format!(
                "Warning: {} did not fit into the queue of deletions, and will be back. Restore a \
                 newer backup, or repeat all requests from your own records.",
                people(*left)
            ));
        }
        lines
    }
}

/// A number of people, in words.
pub fn people(count: usize) -> String {
    match count {
        1 => "1 person".to_owned(),
        _ => format!("{count} people"),
    }
}

/// Which events of their people the orders delete.
#[derive(Clone, Copy)]
pub(in crate::backup) enum Reach {
    /// All that are there.
    All,
    /// Those from before the requests. After a recovery, some shards may be up to date, and have
    /// newer events of people who have come back.
    UntilRequest,
}

/// Adds the orders to a copy of the metadata, and returns the commands that do so. `state` has all
/// requests until `seen_ms`. A full queue must not prevent a restore or a recovery.
pub(in crate::backup) fn repeat(
    state: &mut MetaState,
    later: Later,
    reach: Reach,
    seen_ms: i64,
    now_ms: i64,
) -> (Forgotten, Vec<MetaCommand>) {
    let last_ms = later.times().max();
    let Later { people, mut gaps } = later;
    let gap_until_ms = gaps.values().max().copied();
    let mut forgotten = Forgotten { last_ms, gap_until_ms, ..Forgotten::default() };
    let (requested_ms, mut commands) = (last_ms.unwrap_or(seen_ms).max(seen_ms), Vec::new());
    for (tenant, people) in people {
        for order in Order::forgetting_all(state, &tenant, people.keys().copied(), now_ms) {
            // The clocks of nodes differ, but events after the recovery always stay.
            let until = |at_ms: &i64| now_ms.clamp(*at_ms, at_ms.saturating_add(SKEW_MS_MAX));
            let times = Vec::from_iter(order.people().iter().map(|person| until(&people[person])));
            let count = times.len();
            let order = match reach {
                Reach::UntilRequest => order.sparing_after(times),
                Reach::All => order,
            };
            if order::check_queue(state, &tenant).is_ok()
                && let Ok(command) = order::add_to(state, &tenant, order.repeating(requested_ms))
            {
                commands.push(command);
                forgotten.queued += count;
            } else {
                forgotten.left += count;
                gaps.insert(tenant.clone(), requested_ms.max(gap_until_ms.unwrap_or(i64::MIN)));
            }
        }
    }
    // So that a later repeat does not claim to have them all.
    for (tenant, until_ms) in gaps {
        let change = Doubts::changing(state, &tenant, now_ms, |all| all.add_dropped(until_ms));
        let Some(command) = change else { continue };
        match state.apply(command.clone()) {
            Ok(()) => commands.push(command),
            Err(error) => {
                tracing::warn!(%tenant, error, "cannot record that requests to forget are missing");
            }
        }
    }
    let running = order::running(state).into_iter().filter(|(_, of)| !of.people().is_empty());
    (Forgotten { tenants: running.map(|(tenant, _)| tenant).collect(), ..forgotten }, commands)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replay::order::erasures::tests::{person, state, tenant};

    #[test]
    fn people_beyond_the_queue_are_counted_and_other_tenants_get_their_turn() {
        let all = |count: u64| (0..count).map(|n| (person(u64::MAX - n), 0)).collect();
        let people = [(tenant("default"), all(120_000)), (tenant("shop"), all(5))].into();
        let (mut state, later) = (state(), Later { people, ..Later::default() });
        let (Forgotten { queued, left, .. }, commands) =
            repeat(&mut state.clone(), later, Reach::All, 0, 0);
        commands.into_iter().for_each(|command| state.apply(command).expect("applies"));
        let orders = order::running(&state);
        assert_eq!(orders.iter().map(|(_, order)| order.people().len()).sum::<usize>(), queued);
        assert!(queued > 90_000 && left > 0 && queued + left == 120_005, "{queued} {left}");
        assert_eq!(order::all(&state, &tenant("shop")).len(), 1);
        let dropped = |of| Doubts::of(&state, &tenant(of)).dropped_until_ms();
        assert_eq!(["default", "shop"].map(dropped), [Some(0), None]);
    }

    #[test]
    fn after_a_recovery_everybody_keeps_what_they_sent_after_their_request() {
        const HOUR_MS: i64 = 3_600_000;
        let people = (1..=3).map(|hour| (person(hour as u64), hour * HOUR_MS)).collect();
        let later = Later { people: [(tenant("default"), people)].into(), ..Later::default() };
        // This clock is behind that of the last request.
        let (mut state, now_ms) = (state(), 2 * HOUR_MS + 5);
        repeat(&mut state, later, Reach::UntilRequest, 0, now_ms);
        let (_, order) = order::running(&state).remove(0);
        let expected = [(1, HOUR_MS + SKEW_MS_MAX), (2, now_ms), (3, 3 * HOUR_MS)];
        let times = Vec::from_iter(order.people_until(order.reaches_ms()));
        assert_eq!(times, expected.map(|(n, ms)| (person(n), ms)));
    }
}
