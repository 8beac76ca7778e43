//! Finds raw events in all shards.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use tallymesh_cluster::Cluster;
use tallymesh_cluster::messages::{self, Ask};
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::query::events::{FoundEvents, ShardEventsQuery};
use tallymesh_protocol::query::request::Partial;
use tallymesh_replica::local::{lacks_file, unavailable};
use tokio::time::Instant;

use super::{HEDGE_AFTER, leader_wait, wait_for_followers};
use crate::router::ShardRouter;
use crate::router::scatter::{Leader, retry_until_led};

type Found = Result<FoundEvents, Problem>;

impl ShardRouter {
    /// Searches every shard. Each answer includes every write that was acknowledged before the
    /// call.
    pub async fn find_events(
        &self,
        asked: &ShardEventsQuery,
        timeout: Duration,
        partial: Partial,
    ) -> Vec<(ShardId, Found)> {
        let until = Instant::now() + timeout;
        let give_up = Instant::now() + leader_wait(partial).min(timeout);
        let ask = |shard: u16| async move {
            let shard = ShardId(shard);
            let is_repeated = AtomicBool::new(false);
            let find = || self.find_in(shard, asked, &is_repeated, give_up, until);
            (shard, retry_until_led(give_up, find).await)
        };
        join_all((0..self.shards()).map(ask)).await
    }

    /// Asks the leader. If it lacks a file, or is slow while its store is known to fail, a follower
    /// is asked too, once in a search. If both fail, the leader's error stays.
    async fn find_in(
        &self,
        shard: ShardId,
        asked: &ShardEventsQuery,
        is_repeated: &AtomicBool,
        give_up: Instant,
        until: Instant,
    ) -> Found {
        let Some(cluster) = self.cluster() else {
            return self.local().events(self, shard, asked.clone(), until).await;
        };
        let leader = match self.leader(shard)? {
            Leader::Here => cluster.me(),
            Leader::There(_, member) => member,
        };
        let find_on = |member: u64| {
            if member == cluster.me() {
                self.local().events(self, shard, asked.clone(), until).boxed()
            } else {
                events_remote(cluster, member, shard, asked, until).boxed()
            }
        };
        let mut first = find_on(leader);
        let second = async {
            let follower = cluster.follower_with_store(shard, leader)?;
            if is_repeated.swap(true, Ordering::Relaxed) {
                return None;
            }
            find_on(follower).await.ok()
        };
        tokio::pin!(second);
        let unhedged = match tokio::time::timeout(HEDGE_AFTER, &mut first).await {
            Ok(found) => Some(found),
            Err(_) if cluster.store_fails_on(leader) => None,
            Err(_) => Some(first.as_mut().await),
        };
        let found = match unhedged {
            // The follower only takes the place of another attempt.
            Some(found) if Instant::now() >= give_up => return found,
            Some(found) => found,
            None => tokio::select! {
                found = &mut first => found,
                other = &mut second => match other {
                    Some(other) => return Ok(other),
                    None => return first.await,
                },
            },
        };
        if lacks_file(&found)
            && let Some(other) = wait_for_followers(until, second).await
        {
            return Ok(other);
        }
        found
    }
}

async fn events_remote(
    cluster: &Cluster,
    member: u64,
    shard: ShardId,
    asked: &ShardEventsQuery,
    until: Instant,
) -> Found {
    let ask = Ask::Events { shard: shard.0, asked: Box::new(asked.clone()) };
    let answer = cluster.ask(member, ask, until.saturating_duration_since(Instant::now())).await;
    let read = answer
        .and_then(|bytes| messages::from_bytes::<Found>(&bytes).map_err(|refusal| refusal.detail));
    read.unwrap_or_else(|detail| {
        Err(unavailable(format!("the node that leads shard {shard} does not answer: {detail}")))
    })
}
