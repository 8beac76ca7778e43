//! Keeps requests to forget people for longer than their orders, so that they can be repeated when
//! events of these people come back: from a backup, or because somebody sends them again.
//!
//! An order that is removed leaves a small document, which is never changed.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::json;
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::documents::{CONFLICT, DocumentChange, REPLAYS};
use tallymesh_cluster::meta::{MetaCommand, MetaState};
use tallymesh_protocol::tenant::Tenant;

use super::{EventDeletion, ForgottenPerson, Order, with_times};
use crate::documents::doubts::{self, Doubts};

pub(super) const KIND: &str = "forgotten";
/// Maximum number of kept requests per tenant. It is below the limit of documents, because nodes
/// may add some at the same time.
const KEPT_MAX: usize = if cfg!(test) { 3 } else { 950 };
/// Maximum size of the kept requests of all tenants, in bytes. That is about 50,000 people.
const KEPT_BYTES_MAX: usize = if cfg!(test) { 1_000 } else { 2 << 20 };

/// A request to forget people. Times are UTC milliseconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Erasure {
    pub began_ms: i64,
    /// `i64::MAX` while it runs.
    pub ended_ms: i64,
    pub people: Vec<ForgottenPerson>,
    /// See [`Order::repeats_ms`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    repeats_ms: Option<i64>,
    /// See [`EventDeletion`] for these two.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) arrived_by_ms: Option<i64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    each_by_ms: Vec<i64>,
}

impl Erasure {
    fn of(order: &Order) -> Option<Self> {
        let Order { began_ms, repeats_ms, .. } = *order;
        let (ended_ms, people) = (order.ended_ms.unwrap_or(i64::MAX), order.people().to_vec());
        let EventDeletion { arrived_by_ms, ref each_by_ms, .. } = *order.back.as_ref()?;
        let each_by_ms = each_by_ms.clone();
        let erasure = Self { began_ms, ended_ms, people, repeats_ms, arrived_by_ms, each_by_ms };
        (!erasure.people.is_empty()).then_some(erasure)
    }

    /// Whether it deletes more than earlier requests have, unlike the repeat of a recovery.
    pub fn is_new(&self) -> bool {
        self.each_by_ms.is_empty()
    }

    /// See [`Order::people_until`].
    pub fn people_until(&self, until_ms: i64) -> impl Iterator<Item = (ForgottenPerson, i64)> {
        with_times(&self.people, &self.each_by_ms, until_ms)
    }

    /// The time by which repeats select it.
    pub(super) fn counts_at_ms(&self) -> i64 {
        self.repeats_ms.unwrap_or(self.ended_ms)
    }
}

/// The requests of a tenant that the cluster still knows.
#[derive(Debug, Default)]
pub struct Erasures {
    /// Sorted by their start. One may be there twice while its order is being removed.
    pub known: Vec<Arc<Erasure>>,
    /// Set if there were others, which had all begun by this time, UTC milliseconds.
    pub dropped_until_ms: Option<i64>,
    /// [`Self::people_since`] may lack people for times up to this one.
    pub unknown_until_ms: Option<i64>,
}

impl Erasures {
    pub fn of(state: &MetaState, tenant: &Tenant) -> Self {
        let documents = |kind| state.documents.of(tenant.as_str(), kind).map(|(_, of)| of);
        let mut known = Vec::from_iter(documents(KIND).filter_map(|of| of.parsed::<Erasure>()));
        let doubts = Doubts::of(state, tenant);
        let dropped_until_ms = doubts.dropped_until_ms();
        let orders = documents(REPLAYS).filter_map(|of| of.parsed::<Order>());
        known.extend(orders.filter_map(|order| Erasure::of(&order).map(Arc::new)));
        known.sort_by_key(|erasure| erasure.began_ms);
        Self {
            known,
            dropped_until_ms,
            unknown_until_ms: dropped_until_ms.max(doubts.dropped_end_ms),
        }
    }

    /// The people of the requests that had not ended before a time, each once.
    pub fn people_since(&self, since_ms: i64) -> Vec<ForgottenPerson> {
        let later = self.known.iter().filter(|of| of.counts_at_ms() >= since_ms);
        let people = BTreeSet::from_iter(later.flat_map(|erasure| erasure.people.iter().copied()));
        people.into_iter().collect()
    }
}

/// Keeps the requests among some orders of `state` that are about to be removed.
///
/// # Errors
/// The metadata is full, or its group has no majority.
pub(super) async fn keep(
    router: &ShardRouter,
    state: &MetaState,
    tenant: &Tenant,
    orders: Vec<Order>,
) -> Result<(), String> {
    for change in changes(state, tenant, &orders) {
        if change.body.is_none() {
            let dropped = state.documents.get(change.tenant.as_str(), KIND, &change.name);
            let end_ms = dropped.and_then(|of| of.parsed::<Erasure>()).map(|of| of.counts_at_ms());
            let note = |all: &mut Doubts| {
                all.add_dropped(change.at_ms);
                all.dropped_end_ms = all.dropped_end_ms.max(end_ms);
            };
            doubts::update(router, &change.tenant, note).await?;
        }
        match Box::pin(router.decide(MetaCommand::Document(change))).await {
            // Another node is removing the same orders.
            Err(why) if !why.contains(CONFLICT) => return Err(why),
            _ => {}
        }
    }
    Ok(())
}

/// Drops the oldest requests that would exceed a limit, and adds those of finished `orders`. A
/// document has the start of its request as its time.
fn changes(state: &MetaState, tenant: &Tenant, orders: &[Order]) -> Vec<DocumentChange> {
    let change = |tenant: &Tenant, name, from, body, at_ms| {
        let (tenant, kind) = (tenant.clone(), KIND.to_owned());
        DocumentChange { tenant, kind, name, from, body, by: None, at_ms }
    };
    let mut added = Vec::new();
    for order in orders.iter().filter(|order| !order.is_running()) {
        let Some(erasure) = Erasure::of(order) else { continue };
        let (name, body) = (format!("{:016x}", order.number), json!(erasure).to_string());
        added.push(change(tenant, name, 0, Some(Arc::<str>::from(body)), erasure.began_ms));
    }
    if added.is_empty() {
        return added;
    }
    let mut kept = Vec::from_iter(state.documents.everywhere(KIND));
    kept.sort_by_key(|(.., document)| document.newest.at_ms);
    let bodies = added.iter().filter_map(|new| new.body.as_ref());
    let mut bytes: usize =
        bodies.chain(kept.iter().map(|(.., of)| &of.newest.body)).map(|body| body.len()).sum();
    let mut count = added.len() + state.documents.of(tenant.as_str(), KIND).count();
    let mut all = Vec::new();
    for (owner, name, document) in kept {
        let (is_own, written) = (owner == tenant, &document.newest);
        if bytes > KEPT_BYTES_MAX || (is_own && count > KEPT_MAX) {
            (bytes, count) = (bytes - written.body.len(), count - usize::from(is_own));
            all.push(change(owner, name.to_owned(), written.version, None, written.at_ms));
        }
    }
    all.append(&mut added);
    all
}

#[cfg(test)]
pub(crate) mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;
    use tallymesh_cluster::meta::tenants::TenantRecord;

    use super::super::{all, begin, remove, repeat};
    use super::*;
    use crate::config::Config;
    use crate::node::machine::{Machine, node_options};

    pub(crate) fn person(n: u64) -> ForgottenPerson {
        serde_json::from_str(&format!("[{n},{n}]")).expect("two hashes")
    }

    pub(crate) fn tenant(name: &str) -> Tenant {
        serde_json::from_value(name.into()).expect("a valid name")
    }

    /// Metadata with the tenants `default` and `shop`.
    pub(crate) fn state() -> MetaState {
        let mut random = StdRng::seed_from_u64(1);
        let tenants =
            ["default", "shop"].map(|name| (tenant(name), TenantRecord::new(&mut random)));
        MetaState { tenants: tenants.into(), ..MetaState::default() }
    }

    /// Adds a request that began at a time and took 100 ms, and whose order is gone.
    pub(crate) fn forget(state: &mut MetaState, of: &str, at_ms: i64, people: &[u64]) {
        let (of, people) = (tenant(of), Vec::from_iter(people.iter().copied().map(person)));
        let order = Order::forgetting(state, at_ms as u64, &of, &people, at_ms);
        for change in changes(state, &of, &[Order { ended_ms: Some(at_ms + 100), ..order }]) {
            doubt(state, &change.tenant, |all| match change.body {
                Some(_) => all.add_forgotten(at_ms + 100, true),
                None => all.add_dropped(change.at_ms),
            });
            state.apply(MetaCommand::Document(change)).expect("applies");
        }
    }

    fn doubt(state: &mut MetaState, of: &Tenant, change: impl FnOnce(&mut Doubts)) {
        if let Some(command) = Doubts::changing(state, of, 0, change) {
            state.apply(command).expect("applies");
        }
    }

    fn times(state: &MetaState, of: &str) -> (Vec<i64>, Option<i64>) {
        let Erasures { known, dropped_until_ms, .. } = Erasures::of(state, &tenant(of));
        (known.iter().map(|erasure| erasure.began_ms).collect(), dropped_until_ms)
    }

    #[test]
    fn the_oldest_requests_are_dropped_and_that_is_known() {
        let mut state = state();
        forget(&mut state, "shop", 5, &[9]);
        (1..=3).for_each(|n| forget(&mut state, "default", 10 * n, &[n as u64, 7]));
        assert_eq!(times(&state, "default"), (vec![10, 20, 30], None));
        let people = Erasures::of(&state, &tenant("default")).people_since(120);
        assert_eq!(people, [2, 3, 7].map(person));

        forget(&mut state, "default", 40, &[4]);
        assert_eq!(times(&state, "default"), (vec![20, 30, 40], Some(10)));
        assert_eq!(times(&state, "shop"), (vec![5], None));

        forget(&mut state, "default", 50, &Vec::from_iter(100..195));
        assert_eq!(times(&state, "default"), (vec![50], Some(40)));
        assert_eq!(times(&state, "shop"), (vec![], Some(5)));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn orders_that_a_node_removes_leave_their_requests_up_to_the_limit() {
        let (dir, mut config) = (tempfile::tempdir().unwrap(), Config::default());
        (config.node.data_dir, config.cluster.shards) = (dir.path().display().to_string(), 1);
        let router = ShardRouter::start(node_options(&config, &Machine::this_one())).await.unwrap();
        let (of, by) = (Tenant::default(), Default::default());
        for n in 1..=4 {
            let order = Order::forgetting(router.agreed().state(), n, &of, &[person(n)], n as i64);
            let order = Order { ended_ms: Some(9), ..order };
            begin(&router, &by, &of, &order).await.unwrap();
            assert_eq!(remove(&router, &by, &of, &order.definition.name).await, Ok(true));
        }
        assert_eq!(times(router.agreed().state(), "default"), (vec![2, 3, 4], Some(1)));
        assert_eq!(Erasures::of(router.agreed().state(), &of).unknown_until_ms, Some(9));
        router.shutdown().await;
    }

    #[test]
    fn a_shard_that_is_set_back_repeats_requests_whose_orders_are_gone_once() {
        let mut state = state();
        for (at_ms, people) in [(1_000, &[1, 2][..]), (2_000, &[2, 3]), (3_000, &[3, 4])] {
            forget(&mut state, "default", at_ms, people);
        }
        let set_back = [(0, 2_100), (1, 9_000)].into();
        for command in repeat(&state, &set_back, 9_000).unwrap() {
            state.apply(command).unwrap();
        }
        let orders = all(&state, &tenant("default"));
        let people = Vec::from_iter(orders.iter().flat_map(|order| order.people_until(i64::MAX)));
        assert_eq!(people, [(2, 2_100), (3, 3_100), (4, 3_100)].map(|(n, ms)| (person(n), ms)));
        assert_eq!(repeat(&state, &set_back, 9_001), Ok(Vec::new()), "a second run");
    }

    #[test]
    fn a_second_recovery_deletes_no_more_than_the_first() {
        let (mut state, of) = (state(), tenant("default"));
        let order = |n| Order::forgetting(&state, n, &of, &[person(n), person(n + 1)], 500);
        let (repeated, mut reopened) = (order(1).sparing_after(vec![10, 20]), order(3));
        reopened.back.as_mut().unwrap().arrived_by_ms = Some(600);
        let ended = [repeated, reopened].map(|order| Order { ended_ms: Some(900), ..order });
        for change in changes(&state, &of, &ended) {
            state.apply(MetaCommand::Document(change)).unwrap();
        }
        for command in repeat(&state, &[(0, 0)].into(), 1_000).unwrap() {
            state.apply(command).unwrap();
        }
        let people = Vec::from_iter(all(&state, &of)[0].people_until(i64::MAX));
        assert_eq!(people, [(1, 10), (2, 20), (3, 600), (4, 600)].map(|(n, ms)| (person(n), ms)));
    }

    #[test]
    fn requests_that_could_not_be_kept_count_as_dropped() {
        let (mut state, of) = (state(), tenant("default"));
        forget(&mut state, "default", 10, &[1]);
        let of_older_build = serde_json::from_str(r#"{"forgotten_ms":20}"#).expect("parses");
        doubt(&mut state, &of, |all| *all = of_older_build);
        forget(&mut state, "default", 30, &[3]);
        assert_eq!(times(&state, "default"), (vec![10, 30], Some(20)));
        doubt(&mut state, &of, |all| all.add_forgotten(40, false));
        doubt(&mut state, &of, |all| all.add_dropped(10));
        assert_eq!(times(&state, "default").1, Some(40));
    }
}
