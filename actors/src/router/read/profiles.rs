//! Reads user profiles from the leaders of their shards. Ingest adds profiles to events, and can
//! only wait a short time for them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tallymesh_cluster::Cluster;
use tallymesh_cluster::messages::Ask;
use tallymesh_protocol::encode::{AtHand, Known};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::{ShardId, shard_of_person};
use tallymesh_protocol::limits::PROFILES_ASKED_MAX;
use tallymesh_protocol::log_format::FORMAT_PROFILES;
use tallymesh_protocol::profile::{Profile, ProfileChanges};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_replica::local::unavailable;
use tokio::time::Instant;

use crate::router::ShardRouter;
use crate::router::scatter::{Leader, retry_until_led};

/// Time limit for one node's answer. A node that takes longer may be hung, and another one may soon
/// lead the shard.
const ASK_TIME_MAX: Duration = Duration::from_millis(500);
/// Time limit for other nodes to drop changed profiles from their caches.
const FORGET_TIME_MAX: Duration = Duration::from_millis(250);

type Found = Result<Vec<Option<Profile>>, Problem>;

impl ShardRouter {
    /// Whether every node supports profiles.
    pub fn knows_profiles(&self) -> bool {
        self.inner.meta.state().all_read(FORMAT_PROFILES)
    }

    /// Returns a function with which the encoder looks up profiles in this node's cache.
    pub fn profiles_at_hand(&self, tenant: &Tenant) -> AtHand {
        let (services, clock, tenant) =
            (self.inner.services.clone(), self.inner.options.clock.clone(), tenant.clone());
        Arc::new(move |person| services.profiles.get_fresh(&tenant, person, clock.monotonic()))
    }

    /// Looks up profiles that are not cached, waiting no longer than ingest allows. If a shard does
    /// not answer, the last known profiles are used.
    pub async fn find_profiles(&self, tenant: &Tenant, people: &[u64]) -> Vec<(u64, Known)> {
        let mut by_shard: BTreeMap<ShardId, Vec<u64>> = BTreeMap::new();
        for &person in people {
            by_shard.entry(shard_of_person(person, self.shards())).or_default().push(person);
        }
        let asked =
            by_shard.into_iter().map(|(shard, people)| self.find_in_time(shard, tenant, people));
        join_all(asked).await.into_iter().flatten().collect()
    }

    async fn find_in_time(
        &self,
        shard: ShardId,
        tenant: &Tenant,
        people: Vec<u64>,
    ) -> Vec<(u64, Known)> {
        let known = &self.inner.services.profiles;
        let (asked_at, wait) = (known.version(), known.wait_limit(shard));
        if !wait.is_zero() {
            let found = self.profiles_in(shard, tenant, &people, Instant::now() + wait).await;
            known.record_answer(shard, found.is_ok());
            if let Ok(found) = found {
                let since = self.inner.options.clock.monotonic();
                let found = people.into_iter().zip(found).map(|(person, profile)| {
                    known.remember((tenant.clone(), person), profile.clone(), since, asked_at);
                    (person, profile.into())
                });
                return found.collect();
            }
        }
        let before = |person| known.get_any(tenant, person).map_or(Known::Unreached, Into::into);
        people.into_iter().map(|person| (person, before(person))).collect()
    }

    /// Profiles of users in a shard, in the order of `people`. Includes every change that was
    /// acknowledged before the call.
    ///
    /// # Errors
    /// [`ErrorCode::ShardUnavailable`], [`ErrorCode::QueryTimeout`].
    pub async fn profiles_in(
        &self,
        shard: ShardId,
        tenant: &Tenant,
        people: &[u64],
        until: Instant,
    ) -> Found {
        let mut all = Vec::with_capacity(people.len());
        for some in people.chunks(PROFILES_ASKED_MAX) {
            all.extend(
                retry_until_led(until, || self.some_profiles_in(shard, tenant, some, until))
                    .await?,
            );
        }
        Ok(all)
    }

    async fn some_profiles_in(
        &self,
        shard: ShardId,
        tenant: &Tenant,
        people: &[u64],
        until: Instant,
    ) -> Found {
        match self.leader(shard)? {
            Leader::Here => {
                self.local().profiles(self, shard, tenant.clone(), people.to_vec(), until).await
            }
            Leader::There(cluster, member) => {
                profiles_remote(cluster, member, shard, tenant, people, until).await
            }
        }
    }

    /// Drops changed profiles from the caches of this node and of all nodes that it reaches.
    pub async fn profiles_changed(&self, tenant: &Tenant, people: &[u64]) {
        self.inner.services.profiles.forget(tenant, people);
        let Some(cluster) = self.cluster() else { return };
        let others = cluster.connected().into_iter().filter(|member| *member != cluster.me());
        let forget = || Ask::ForgetProfiles { tenant: tenant.clone(), people: people.to_vec() };
        // A node that misses the message refreshes its cached profiles within a minute.
        join_all(others.map(|member| cluster.ask(member, forget(), FORGET_TIME_MAX))).await;
    }
}

async fn profiles_remote(
    cluster: &Cluster,
    member: u64,
    shard: ShardId,
    tenant: &Tenant,
    people: &[u64],
    until: Instant,
) -> Found {
    let ask = Ask::Profiles { shard: shard.0, tenant: tenant.clone(), people: people.to_vec() };
    let wait = until.saturating_duration_since(Instant::now()).min(ASK_TIME_MAX);
    let answer = cluster.ask(member, ask, wait).await;
    let answer = answer.map_err(|detail| {
        unavailable(format!("the node that leads shard {shard} does not answer: {detail}"))
    })?;
    let there = ProfileChanges::parse(&answer).ok_or_else(|| {
        Problem::new(ErrorCode::Internal, "cannot decode profiles from another node")
    })?;
    let there: BTreeMap<u64, &[u8]> = there.people.into_iter().collect();
    Ok(people
        .iter()
        .map(|person| there.get(person).and_then(|profile| Profile::parse(profile)))
        .collect())
}
