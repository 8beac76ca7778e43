//! Scatter-gather queries over all shards.

mod attempt;
pub(super) mod audit;
mod cardinality;
mod changes;
mod events;
pub(super) mod journeys;
pub(super) mod late;
mod profiles;
mod tables;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use serde::de::DeserializeOwned;
use tallymesh_cluster::messages::Ask;
use tallymesh_cluster::{Cluster, Route};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::query::request::{Partial, ShardQuery};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_replica::backoff::Backoff;
use tallymesh_replica::local::read::ShardAnswers;
use tallymesh_replica::status::ShardAnswer;
use tokio::time::Instant;

use super::ShardRouter;
use super::scatter::{Round, Rounds, is_unavailable, no_leader};
use attempt::Attempt;

/// Returns how long to wait for a shard that has no leader. Waiting is worthwhile if the whole
/// query would otherwise fail.
const fn leader_wait(partial: Partial) -> Duration {
    match partial {
        Partial::Fail => Duration::from_secs(5),
        Partial::Allow => Duration::from_millis(500),
    }
}

/// After this time without an answer, followers are queried as well as the leader.
const HEDGE_AFTER: Duration = Duration::from_millis(400);

/// Waits for followers after their leader has failed. They get half of the time that is left, so
/// that one which hangs leaves time for a partial answer.
async fn wait_for_followers<T: Default>(deadline: Instant, answers: impl Future<Output = T>) -> T {
    let left = deadline.saturating_duration_since(Instant::now());
    tokio::time::timeout(left / 2, answers).await.unwrap_or_default()
}

impl ShardRouter {
    /// Queries every shard. Each answer includes every write that was acknowledged before the call.
    pub async fn query(
        &self,
        query: Arc<ShardQuery>,
        timeout: Duration,
        partial: Partial,
    ) -> ShardAnswers {
        self.query_with_progress(query, timeout, partial, Arc::default()).await
    }

    /// Like [`Self::query`]. Counts the shards in `answered` as their answers arrive.
    pub async fn query_with_progress(
        &self,
        query: Arc<ShardQuery>,
        timeout: Duration,
        partial: Partial,
        answered: Arc<AtomicU32>,
    ) -> ShardAnswers {
        let shards: Vec<ShardId> = (0..self.shards()).map(ShardId).collect();
        match self.cluster() {
            None => self.local().query(self, &shards, query, timeout, false, answered).await,
            Some(cluster) => {
                self.query_leaders(cluster, shards, query, timeout, partial, answered).await
            }
        }
    }

    /// Shards that did not answer are queried again on their current leader.
    async fn query_leaders(
        &self,
        cluster: &Cluster,
        shards: Vec<ShardId>,
        query: Arc<ShardQuery>,
        timeout: Duration,
        partial: Partial,
        answered: Arc<AtomicU32>,
    ) -> ShardAnswers {
        let (began, deadline) = (Instant::now(), Instant::now() + timeout);
        let give_up = began + leader_wait(partial).min(timeout);
        let requests = shards.into_iter().map(|shard| (shard, shard));
        let mut rounds =
            Rounds::<ShardId, ShardAnswer>::new(requests, Backoff::query(), give_up, deadline);
        while let Some(Round { here, mut there, nowhere }) =
            rounds.next_round(|shard| cluster.route(shard), is_unavailable).await
        {
            rounds.answers.extend(nowhere.into_iter().map(|shard| (shard, Err(no_leader(shard)))));
            there.entry(cluster.me()).or_default().extend(here);
            let attempt = Attempt {
                router: self,
                cluster,
                query: &query,
                earlier: &rounds.answers,
                answered: &answered,
                give_up,
                deadline,
            };
            let asked: Vec<_> =
                there.iter().map(|(leader, shards)| attempt.run(*leader, shards).boxed()).collect();
            let answers = join_all(asked).await;
            rounds.answers.extend(answers.into_iter().flatten());
            // Queries that waited for such a shard would take the places of all others.
            rounds.abandon(|shard| self.has_long_been_down(shard) || cluster.is_given_up(shard));
        }
        // The answers show the state at the start of the query or later.
        ShardAnswers { answers: rounds.answers.into_iter().collect(), freshness: began.elapsed() }
    }

    /// All event names that a tenant has ever sent, for the catalogue and `did_you_mean`. Defined
    /// metrics are not included. Shards that cannot be reached are left out.
    pub async fn event_names(&self, tenant: &Tenant) -> Vec<String> {
        self.list_event_names(tenant).await.items
    }

    /// Like [`Self::event_names`], but `None` if a shard is left out, which may know any name.
    pub async fn all_event_names(&self, tenant: &Tenant) -> Option<Vec<String>> {
        let lacks_shard = self.cluster().is_none()
            && self.local().shards_here().len() < usize::from(self.shards());
        let listed = self.list_event_names(tenant).await;
        (!lacks_shard && listed.missing.is_none()).then_some(listed.items)
    }

    async fn list_event_names(&self, tenant: &Tenant) -> Listed<String> {
        let local = self.local();
        let Some(cluster) = self.cluster() else {
            return Listed::whole(local.event_names(tenant, &local.shards_here()).await);
        };
        let (here, mut there) = self.by_replica(cluster);
        // A replica that is still being copied to this node may lack some names, so the leader is
        // asked too.
        for shard in &here {
            if let Route::There(leader) = cluster.route(ShardId(*shard)) {
                there.entry(leader).or_default().push(*shard);
            }
        }
        let ask = |shards| Ask::EventNames { tenant: tenant.clone(), shards };
        let own = local.event_names(tenant, &here);
        let mut names = gather(cluster, self.shards(), (&here, own), there, ask).await;
        names.items.sort_unstable();
        names.items.dedup();
        names
    }

    /// Returns the shards that have a replica on this node, and the remaining shards grouped by a
    /// node that has a replica of them.
    pub(super) fn by_replica(&self, cluster: &Cluster) -> (Vec<u16>, BTreeMap<u64, Vec<u16>>) {
        let here = self.local().shards_here();
        let mut there: BTreeMap<u64, Vec<u16>> = BTreeMap::new();
        for shard in (0..self.shards()).filter(|shard| !here.contains(shard)) {
            if let Some(member) = other_replica(cluster, ShardId(shard)) {
                there.entry(member).or_default().push(shard);
            }
        }
        (here, there)
    }
}

/// Another node with a replica of the shard: its leader, or else a follower.
fn other_replica(cluster: &Cluster, shard: ShardId) -> Option<u64> {
    match cluster.route(shard) {
        Route::There(member) => Some(member),
        Route::Here | Route::Nowhere => cluster.follower(shard, cluster.me()),
    }
}

/// What the shards have listed.
struct Listed<T> {
    items: Vec<T>,
    /// A shard for which no node has answered.
    missing: Option<u16>,
}

impl<T> Listed<T> {
    fn whole(items: Vec<T>) -> Self {
        Self { items, missing: None }
    }
}

/// Joins the list of this node with those that other nodes have for their shards. Each node is
/// asked once; one that does not answer is left out.
async fn gather<T: DeserializeOwned>(
    cluster: &Cluster,
    shards: u16,
    (here, own): (&[u16], impl Future<Output = Vec<T>>),
    there: BTreeMap<u64, Vec<u16>>,
    ask: impl Fn(Vec<u16>) -> Ask,
) -> Listed<T> {
    let asked: Vec<_> = there
        .iter()
        .map(|(member, shards)| cluster.ask_for(*member, ask(shards.clone())))
        .collect();
    let (mut items, theirs): (_, Vec<Option<Vec<T>>>) = tokio::join!(own, join_all(asked));
    let mut answered = here.to_vec();
    for (shards, listed) in there.into_values().zip(theirs) {
        if let Some(listed) = listed {
            answered.extend(shards);
            items.extend(listed);
        }
    }
    Listed { items, missing: (0..shards).find(|shard| !answered.contains(shard)) }
}
