//! What follows from requests to forget people while their events may still be in the shards: no
//! export sends these events, and operators are told of a request that has failed.

use std::collections::{HashMap, HashSet};

use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::MetaState;
use tallymesh_protocol::event::Event;
use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::tenant::Tenant;

use super::order::{Order, catch_up, everywhere};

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
        catch_up(router).await?;
        Ok(Self::of(router, |order| Some(order.ended_ms.unwrap_or(i64::MAX))))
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
            for hash in order.people().iter().flat_map(|person| person.hashes()) {
                let known_ms = hashes.entry(hash).or_insert(until_ms);
                *known_ms = until_ms.max(*known_ms);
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

fn requests(state: &MetaState) -> impl Iterator<Item = (Tenant, Order)> {
    everywhere(state).filter(|(_, order)| !order.people().is_empty())
}

/// Returns a warning for each failed request, until all its people are in later ones.
pub fn warnings(state: &MetaState) -> Vec<String> {
    let all: Vec<(Tenant, Order)> = requests(state).collect();
    let warning = |(tenant, failed): &(Tenant, Order)| {
        let why = failed.failure.as_ref()?;
        let later = all.iter().filter(|(of, it)| of == tenant && it.began_ms > failed.began_ms);
        let repeated: HashSet<_> = later.flat_map(|(_, order)| order.people()).collect();
        let left = failed.people().iter().filter(|person| !repeated.contains(person)).count();
        let (name, people) = (&failed.definition.name, failed.people().len());
        (left > 0).then(|| {
            format!(
                "`{name}` of {tenant} has failed, so events of {left} of its {people} people may \
                 still be stored; repeat the request. The reason: {why}"
            )
        })
    };
    all.iter().filter_map(warning).collect()
}
