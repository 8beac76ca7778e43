//! Bounds what orders take of the cluster's documents, which they share with dashboards and alert
//! rules. A request to forget 1,000 people takes 43 KB.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use tallymesh_cluster::meta::MetaState;
use tallymesh_cluster::meta::documents::{DOCUMENTS_MAX, REPLAYS};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::tenant::Tenant;

use super::Order;

/// Maximum number of finished orders of each purpose to keep per tenant, and of failed requests to
/// forget people besides. The audit log lists all of them.
pub const BACK_KEPT_MAX: usize = 50;
/// Maximum size of the finished orders of all tenants, in bytes.
const KEPT_BYTES_MAX: usize = 4 << 20;
/// Maximum size of the unfinished orders of all tenants, in bytes.
const QUEUED_BYTES_MAX: usize = 4 << 20;
/// Maximum number of unfinished orders per tenant. Finished ones need documents, too.
const QUEUED_MAX: usize = DOCUMENTS_MAX / 2;
const RETRY_AFTER_MS: u64 = 10_000;

/// The document of an order.
pub(super) struct Stored {
    pub tenant: Tenant,
    pub name: String,
    pub version: u64,
    bytes: usize,
    purpose: Purpose,
    ended_ms: Option<i64>,
}

/// Counted apart, so that a job that forgets people one by one does not push out the other orders.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    Replay,
    DeleteEvents,
    ForgetPeople,
}

fn stored(state: &MetaState, is_wanted: impl Fn(&Tenant, &Order) -> bool) -> Vec<Stored> {
    let all = state.documents.everywhere(REPLAYS).filter_map(|(tenant, name, document)| {
        let (body, version) = (&document.newest.body, document.newest.version);
        let order = document.parsed::<Order>().filter(|it| is_wanted(tenant, it))?;
        let purpose = match &order.back {
            None => Purpose::Replay,
            Some(back) if back.people.is_empty() => Purpose::DeleteEvents,
            Some(_) => Purpose::ForgetPeople,
        };
        let (tenant, name) = (tenant.clone(), name.to_owned());
        Some(Stored { tenant, name, version, bytes: body.len(), purpose, ended_ms: order.ended_ms })
    });
    all.collect()
}

/// Checks that a tenant may queue another deletion.
///
/// # Errors
/// [`ErrorCode::Overloaded`] if too many are waiting.
pub fn check_queue(state: &MetaState, tenant: &Tenant) -> Result<(), Problem> {
    if has_room(&stored(state, |_, order| order.is_running()), tenant) {
        return Ok(());
    }
    let detail = "too many deletions are waiting: repeat this request when some have ended; \
                  `GET /v1/events/deletions` lists them";
    Err(Problem::new(ErrorCode::Overloaded, detail).retry_after_ms(RETRY_AFTER_MS))
}

/// Each tenant can always queue one order, however many the others have.
fn has_room(queued: &[Stored], tenant: &Tenant) -> bool {
    let own = queued.iter().filter(|order| order.tenant == *tenant).count();
    let bytes: usize = queued.iter().map(|order| order.bytes).sum();
    own == 0 || (own < QUEUED_MAX && bytes < QUEUED_BYTES_MAX)
}

/// The finished orders that have to make room for new ones.
pub(super) fn surplus(state: &MetaState) -> Vec<Stored> {
    surplus_of(stored(state, |tenant, order| {
        // Only its order says that people of a failed request are still to be forgotten.
        let is_unsettled = order.has_failed_to_forget();
        let mut defined = state.definitions_of(tenant.as_str()).iter();
        !(order.is_running() || is_unsettled || defined.any(|of| of.name == order.definition.name))
    }))
}

/// The oldest orders of the tenants that take the most go first. The newest of each purpose stays.
fn surplus_of(mut finished: Vec<Stored>) -> Vec<Stored> {
    finished.sort_by_key(|order| Reverse(order.ended_ms));
    let mut newer: BTreeMap<(Tenant, Purpose), (usize, usize)> = BTreeMap::new();
    let (mut ranked, mut surplus) = (Vec::new(), Vec::new());
    for order in finished {
        let (count, bytes) = newer.entry((order.tenant.clone(), order.purpose)).or_default();
        let newer_bytes = *bytes;
        (*count, *bytes) = (*count + 1, newer_bytes + order.bytes);
        if *count > BACK_KEPT_MAX {
            surplus.push(order);
        } else {
            ranked.push((newer_bytes, order));
        }
    }
    ranked.sort_by_key(|(newer_bytes, _)| *newer_bytes);
    let mut total_bytes = 0;
    for (newer_bytes, order) in ranked {
        total_bytes += order.bytes;
        if newer_bytes > 0 && total_bytes > KEPT_BYTES_MAX {
            surplus.push(order);
        }
    }
    surplus
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tenant(name: &str) -> Tenant {
        serde_json::from_value(name.into()).expect("a valid name")
    }

    /// Orders of one size, oldest first.
    fn orders(of: &str, count: usize, bytes: usize) -> Vec<Stored> {
        let order = |at_ms: i64| {
            let name = format!("{of}{at_ms}");
            Stored {
                tenant: tenant(of),
                name,
                version: 1,
                bytes,
                purpose: Purpose::ForgetPeople,
                ended_ms: Some(at_ms),
            }
        };
        (0..count as i64).map(order).collect()
    }

    #[test]
    fn large_deletions_make_room_without_pushing_out_those_of_other_tenants() {
        let names = |all| Vec::from_iter(surplus_of(all).into_iter().map(|order| order.name));
        let mut all = orders("small", BACK_KEPT_MAX + 1, 100);
        all.extend(orders("large", 5, KEPT_BYTES_MAX / 4));
        assert_eq!(names(all), ["small0", "large1", "large0"]);
        assert_eq!(names(orders("huge", 2, 2 * KEPT_BYTES_MAX)), ["huge0"]);
        let mut all = orders("mixed", BACK_KEPT_MAX + 2, 100);
        all[0].purpose = Purpose::DeleteEvents;
        assert_eq!(names(all), ["mixed1"]);
    }

    #[test]
    fn a_full_queue_refuses_only_tenants_that_are_in_it() {
        for full in [orders("busy", QUEUED_MAX, 1), orders("busy", 4, QUEUED_BYTES_MAX / 4)] {
            assert!(has_room(&full[1..], &tenant("busy")) && !has_room(&full, &tenant("busy")));
            assert!(has_room(&full, &tenant("other")));
        }
    }
}
