//! What follows from requests to forget people while their events may still be in the shards: no
//! export sends these events, and operators are told of a request that has failed.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::MetaState;
use tallymesh_protocol::event::Event;
use tallymesh_protocol::hash::{IdentityKeys, ShardId, shard_of_person};
use tallymesh_protocol::profile::{ChangesBuilder, Profile};
use tallymesh_protocol::tenant::Tenant;

use super::order::{BACK_KEPT_MAX, ForgottenPerson, Order, all, everywhere, people_left};

/// People whose events must not be exported.
pub struct ForgottenPeople {
    /// For each tenant and hash of an id, the last arrival that is meant, UTC milliseconds.
    by_tenant: HashMap<String, (IdentityKeys, HashMap<u64, i64>)>,
}

impl ForgottenPeople {
    /// The people of all remembered requests, with what they sent until these ended. It first
    /// catches up with every change that the cluster has committed.
    ///
    /// # Errors
    /// The metadata group has no majority.
    pub async fn by_now(router: &ShardRouter) -> Result<Self, String> {
        router.catch_up().await?;
        Ok(Self::of(router, |order| Some(order.reaches_ms())))
    }

    /// The people of running and failed requests, with what they sent until these began. Later
    /// events are not included, because a deletion may leave them in the shards.
    pub fn not_deleted_yet(router: &ShardRouter) -> Self {
        let is_open = |order: &Order| order.is_running() || order.failure.is_some();
        Self::of(router, |order| is_open(order).then_some(order.began_ms))
    }

    fn of(router: &ShardRouter, until_ms: impl Fn(&Order) -> Option<i64>) -> Self {
        let (agreed, mut by_tenant) = (router.agreed(), HashMap::new());
        for (tenant, order) in requests(agreed.state()) {
            let Some((until_ms, keys)) = until_ms(&order).zip(agreed.identities(&tenant)) else {
                continue;
            };
            let (_, hashes) =
                by_tenant.entry(tenant.as_str().to_owned()).or_insert((keys, HashMap::new()));
            for (person, until_ms) in order.people_until(until_ms) {
                for hash in person.hashes() {
                    let known_ms = hashes.entry(hash).or_insert(until_ms);
                    *known_ms = until_ms.max(*known_ms);
                }
            }
        }
        Self { by_tenant }
    }

    /// Whether an event is one of theirs, and arrived in time to be meant.
    pub fn have_sent(&self, tenant: &str, event: &Event<'_>, received_ms: i64) -> bool {
        let Some((keys, hashes)) = self.by_tenant.get(tenant) else { return false };
        let user = event.user_id.as_deref().map(|id| keys.user(id));
        let anonymous = event.anonymous_id.as_deref().map(|id| keys.anonymous(id));
        [user, anonymous].iter().flatten().any(|hash| hashes.get(hash) >= Some(&received_ms))
    }
}

/// Deletes what the profiles of a shard said about the people of an order when it began. The request
/// has done that, but the shard may have been set back since.
///
/// # Errors
/// The shard does not answer within `timeout`.
pub(super) async fn forget_profiles(
    router: &ShardRouter,
    tenant: &Tenant,
    order: &Order,
    shard: ShardId,
    timeout: Duration,
) -> Result<(), String> {
    let all = order.people_until(order.began_ms).map(|(person, ms)| (person.as_user(), ms));
    let (users, times): (Vec<u64>, Vec<i64>) =
        all.filter(|(user, _)| shard_of_person(*user, router.shards()) == shard).unzip();
    if users.is_empty() || !order.is_repeated {
        return Ok(());
    }
    let mut changes = ChangesBuilder::new(tenant.as_str(), u64::MAX);
    for (user, until_ms) in users.iter().zip(times) {
        changes.push(*user, &Profile::forgetting_until(until_ms));
    }
    let outcomes = router.append(vec![(shard, changes.finish().into())], timeout).await;
    router.profiles_changed(tenant, &users).await;
    outcomes
        .into_iter()
        .try_for_each(|outcome| outcome.map(drop).map_err(|error| error.to_string()))
}

fn requests(state: &MetaState) -> impl Iterator<Item = (Tenant, Order)> {
    everywhere(state).filter(|(_, order)| !order.people().is_empty())
}

/// Whether a tenant has room for a request to forget these people. Failed requests are never
/// dropped, so with too many of them only repeats are accepted.
pub fn has_room(state: &MetaState, tenant: &Tenant, people: &[ForgottenPerson]) -> bool {
    has_room_beside(&all(state, tenant), people)
}

fn has_room_beside(orders: &[Order], people: &[ForgottenPerson]) -> bool {
    let left = people_left(orders).into_iter().map(|(_, left)| left);
    let left = left.filter(|left| !left.is_empty());
    let (left, people) = (Vec::from_iter(left), HashSet::<_>::from_iter(people));
    left.len() < BACK_KEPT_MAX || left.iter().flatten().any(|person| people.contains(person))
}

/// Returns a warning for each failed request that has people left.
pub fn warnings(state: &MetaState) -> Vec<String> {
    let mut by_tenant = BTreeMap::<Tenant, Vec<Order>>::new();
    requests(state).for_each(|(tenant, order)| by_tenant.entry(tenant).or_default().push(order));
    let mut warnings = Vec::new();
    for (tenant, orders) in &by_tenant {
        for (failed, left) in people_left(orders).iter().filter(|(_, left)| !left.is_empty()) {
            warnings.push(format!(
                "`{}` of {tenant} has failed, so events of {} of its people may still be stored \
                 until the request is repeated. The reason: {}",
                failed.definition.name,
                left.len(),
                failed.failure.as_deref().unwrap_or_default()
            ));
        }
    }
    warnings
}

#[cfg(test)]
pub(super) mod tests {
    use tallymesh_protocol::query::events::ShardEventsQuery;

    use super::super::order::{
        EventDeletion, LateEvents, PASS_EVENTS, ShardProgress, Stage, UnreadableFile,
    };
    use super::super::unreadable_files::{PartialPass, next_order, tests::order};
    use super::*;

    fn person(n: u64) -> ForgottenPerson {
        serde_json::from_str(&format!("[{n},{n}]")).expect("two hashes")
    }

    /// A request that began at the time `number`.
    pub(in crate::replay) fn request(number: u64, people: &[u64]) -> Order {
        let back = EventDeletion {
            which: ShardEventsQuery::all("default"),
            arrived_by_ms: None,
            events: 0,
            metrics: Vec::new(),
            definitions: Vec::new(),
            stays: Vec::new(),
            people: people.iter().copied().map(person).collect(),
            each_by_ms: Vec::new(),
        };
        Order { back: Some(back), shards: [].into(), ..order(number, number as i64).1 }
    }

    fn failed(number: u64, people: &[u64]) -> Order {
        Order { failure: Some("full".into()), ended_ms: Some(0), ..request(number, people) }
    }

    /// Reports the stage and the number of deleted events for a shard of two.
    fn report(order: &mut Order, shard: u16, stage: Stage, taken: u64) {
        order.note(shard, ShardProgress { stage, read: 0, taken });
        order.conclude(2, 500, order.number + 10);
    }

    #[test]
    fn the_repeat_of_an_earlier_request_does_not_settle_one_that_has_failed() {
        let repeat = request(9, &[1, 2]).sparing_after(vec![4, 6]);
        let orders = [failed(5, &[1, 2]), Order { ended_ms: Some(10), ..repeat }];
        assert_eq!(people_left(&orders)[0].1, [person(1)]);
    }

    #[test]
    fn a_full_pass_is_followed_by_another_even_if_a_new_leader_knows_nothing_of_it() {
        let mut order = request(1, &[7]);
        report(&mut order, 0, Stage::Ready, PASS_EVENTS);
        report(&mut order, 1, Stage::Done, 5);
        report(&mut order, 0, Stage::Reading, 0);
        report(&mut order, 0, Stage::Done, 0);
        assert_eq!((order.stage(0), order.stage(1)), (Stage::Reading, Stage::Done));
        assert_eq!((order.number, order.taken_from(Stage::Done)), (11, PASS_EVENTS + 5));
        let waiting = [order.clone(), request(2, &[8])].map(|order| (Tenant::default(), order));
        assert_eq!(next_order(&waiting, 2).map(|(_, next)| next.number), Some(2));
        report(&mut order, 0, Stage::Done, 3);
        assert_eq!((order.ended_ms, order.taken()), (Some(500), PASS_EVENTS + 8));
    }

    #[test]
    fn only_shards_with_late_events_make_a_last_pass_once_all_have_looked() {
        let mut order = request(1, &[7]);
        order.late = Some(LateEvents::Seeking([(0, false)].into()));
        (0..2).for_each(|shard| report(&mut order, shard, Stage::Done, 5));
        assert!(order.is_running() && order.has_all(2, Stage::Done));
        order.late = Some(LateEvents::Seeking([(0, false), (1, true)].into()));
        order.conclude(2, 500, 11);
        assert_eq!((order.stage(0), order.stage(1)), (Stage::Done, Stage::Reading));
        assert_eq!((order.number, &order.late), (11, &Some(LateEvents::Deleting)));
        report(&mut order, 1, Stage::Done, 3);
        assert_eq!((order.ended_ms, order.taken()), (Some(500), 13));
    }

    pub(in crate::replay) fn wait(order: &mut Order, shard: u16, file: &str) {
        let unread = UnreadableFile { file: file.to_owned(), why: String::new(), is_raw: true };
        order.wait(ShardId(shard), &unread, 0);
    }

    #[test]
    fn while_a_file_is_away_shards_read_their_events_once_and_count_each_once() {
        let passing = |order: &Order| [0, 1].map(|shard| order.needs_partial_pass(shard));
        let mut order = request(1, &[7]);
        report(&mut order, 0, Stage::Ready, 5);
        wait(&mut order, 1, "a");
        assert_eq!(passing(&order), [false, false], "it may be back in a second");
        wait(&mut order, 1, "a");
        assert_eq!(passing(&order), [true, true]);
        assert_eq!(passing(&Order { back: None, ..order.clone() }), [false, false]);
        order.note_partial_pass(0, Some(PartialPass { taken: 5, skipped: 0 }), 0);
        order.note_partial_pass(1, Some(PartialPass { taken: 2, skipped: 3 }), 0);
        wait(&mut order, 1, "a");
        assert_eq!((passing(&order), order.taken()), ([false, false], 7));
        assert_eq!([0, 1].map(|shard| order.needs_reading(shard)), [false, true]);
        assert!(order.wait_message().is_some_and(|message| message.contains("3 files")));
        wait(&mut order, 1, "b");
        assert_eq!(passing(&order), [false, true]);

        order.note_partial_pass(1, Some(PartialPass { taken: 0, skipped: 2 }), 0);
        report(&mut order, 1, Stage::Ready, 1);
        wait(&mut order, 0, "c");
        assert_eq!(passing(&order), [false, true], "its files are back");
    }

    #[test]
    fn a_pass_that_skipped_files_is_repeated_daily_while_the_same_file_is_away() {
        let (mut order, mut passes) = (request(1, &[7]), [0, 0]);
        // Two days of retries.
        for _ in 0..300 {
            wait(&mut order, 1, "a");
            for shard in 0..2 {
                if order.needs_partial_pass(shard) {
                    passes[usize::from(shard)] += 1;
                    let pass = PartialPass { taken: 0, skipped: shard.into() };
                    order.note_partial_pass(shard, Some(pass), 0);
                }
            }
        }
        assert_eq!(passes, [1, 3]);
    }

    #[test]
    fn nobody_waits_for_a_shard_that_is_done() {
        let mut order = request(1, &[7]);
        wait(&mut order, 1, "a");
        report(&mut order, 1, Stage::Done, 0);
        wait(&mut order, 1, "a");
        assert!(order.needs_reading(0) && order.waits.is_none());
    }

    #[test]
    fn a_request_for_somebody_who_outruns_it_fails_in_the_end() {
        let mut order = request(1, &[7]);
        report(&mut order, 1, Stage::Done, 0);
        let passes = (1..1_000).find(|_| {
            report(&mut order, 0, Stage::Done, PASS_EVENTS);
            !order.is_running()
        });
        assert_eq!((passes, order.taken()), (Some(200), 200 * PASS_EVENTS));
        assert!(order.failure.is_some());
    }

    #[test]
    fn after_fifty_failures_only_their_people_can_be_named_and_retries_count_once() {
        let mut orders = Vec::from_iter((0..100).map(|number| failed(number, &[number % 49])));
        assert!(has_room_beside(&orders, &[person(77)]));
        orders.push(failed(100, &[49]));
        assert!(!has_room_beside(&orders, &[person(77)]));
        assert!(has_room_beside(&orders, &[person(77), person(3)]));
        orders.push(request(101, &[3]));
        assert!(!has_room_beside(&orders, &[person(77)]), "it may fail too");
        orders[101].ended_ms = Some(0);
        assert!(has_room_beside(&orders, &[person(77)]));
    }
}
