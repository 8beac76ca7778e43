//! Finds raw events in all shards.

use std::time::Duration;

use futures::future::join_all;
use tallymesh_cluster::Cluster;
use tallymesh_cluster::messages::{self, Ask};
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::query::events::{FoundEvents, ShardEventsQuery};
use tallymesh_protocol::query::request::Partial;
use tallymesh_replica::local::unavailable;
use tokio::time::Instant;

use super::leader_wait;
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
            (shard, retry_until_led(give_up, || self.find_in(shard, asked, until)).await)
        };
        join_all((0..self.shards()).map(ask)).await
    }

    async fn find_in(&self, shard: ShardId, asked: &ShardEventsQuery, until: Instant) -> Found {
        match self.leader(shard)? {
            Leader::Here => self.local().events(self, shard, asked.clone(), until).await,
            Leader::There(cluster, member) => {
                events_remote(cluster, member, shard, asked, until).await
            }
        }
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
