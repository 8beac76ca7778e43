//! Gathers the journey rows that shards store. They are read in place from the replicas on this
//! node, leaders or not, and fetched only for shards that have none here.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tallymesh_cluster::Cluster;
use tallymesh_cluster::messages::Ask;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::query::journeys::{ShardRowsQuery, StoredAnswers, StoredRows};
use tallymesh_protocol::query::request::Partial;
use tallymesh_replica::local::read::journeys::row_cache::{LINKS, STORED};
use tallymesh_replica::local::{timed_out, unavailable};
use tallymesh_storage::journeys::{RawRows, RawRowsQuery};
use tokio::time::Instant;

use super::{leader_wait, unreadable};
use crate::router::ShardRouter;
use crate::router::scatter::{Leader, retry_until_led};

/// Maximum wait for a follower on this node to catch up. After that the leader is asked.
const FOLLOWER_WAIT_MAX: Duration = Duration::from_secs(2);
/// Time limit for a slice of raw events, and maximum wait for their shard to get a leader.
const SLICE_TIME_MAX: Duration = Duration::from_secs(60);
const LEADER_WAIT_MAX: Duration = Duration::from_secs(5);

impl ShardRouter {
    /// Gathers the stored rows of every shard. They include every write that was acknowledged
    /// before the call. `None` if the query has to be answered from raw events.
    pub async fn gather_stored_rows(
        &self,
        asked: &ShardRowsQuery,
        timeout: Duration,
        partial: Partial,
    ) -> Option<StoredAnswers> {
        if self.agreed().settings().journeys.is_none() || !asked.fits_stored_rows() {
            return None;
        }
        let (asked, until) = (&Arc::new(asked.clone()), Instant::now() + timeout);
        let ask = |shard: ShardId| {
            let give_up = until.min(Instant::now() + leader_wait(partial));
            retry_until_led(give_up, move || self.stored_rows_in(shard, asked, until))
        };
        let mut answers = StoredAnswers(join_all((0..self.shards()).map(ShardId).map(ask)).await);
        if !answers.are_usable() {
            return None;
        }
        let stale = answers.stale();
        let again = join_all(stale.iter().copied().map(ask)).await;
        stale.into_iter().zip(again).for_each(|(shard, again)| answers.refresh(shard, again));
        if self.agreed().state().epoch > 0 {
            answers.allow_for_gaps(asked);
        }
        answers.are_usable().then_some(answers)
    }

    /// Asks the leader of a shard for what it takes to rebuild lost rows.
    ///
    /// # Errors
    /// The shard does not answer, or cannot read its raw events.
    pub async fn raw_rows(&self, shard: ShardId, asked: RawRowsQuery) -> Result<RawRows, Problem> {
        let ask = || async {
            let Leader::There(cluster, member) = self.leader(shard)? else {
                let until = Instant::now() + SLICE_TIME_MAX;
                return self.local().raw_rows(self, shard, asked.clone(), until).await;
            };
            let ask = Ask::RawRows { shard: shard.0, asked: Box::new(asked.clone()) };
            let answer = cluster.ask(member, ask, SLICE_TIME_MAX).await.map_err(|detail| {
                let is_old = detail.contains("unknown variant");
                let why = if is_old { "it runs an older version; upgrade it" } else { &detail };
                unavailable(format!("the node that leads shard {shard} does not answer: {why}"))
            })?;
            RawRows::decode(&answer).ok_or_else(|| unreadable(shard))?
        };
        retry_until_led(Instant::now() + LEADER_WAIT_MAX, ask).await
    }

    async fn stored_rows_in(
        &self,
        shard: ShardId,
        asked: &Arc<ShardRowsQuery>,
        until: Instant,
    ) -> Result<StoredRows, Problem> {
        let here = |until| self.local().stored_rows(self, shard, asked.clone(), until);
        let Leader::There(cluster, member) = self.leader(shard)? else { return here(until).await };
        if self.local().shard(shard).is_some()
            && let Ok(rows) = here(until.min(Instant::now() + FOLLOWER_WAIT_MAX)).await
        {
            return Ok(rows);
        }
        self.stored_rows_remote(cluster, member, shard, asked, until).await
    }

    async fn stored_rows_remote(
        &self,
        cluster: &Cluster,
        member: u64,
        shard: ShardId,
        asked: &ShardRowsQuery,
        until: Instant,
    ) -> Result<StoredRows, Problem> {
        let cache = self.local().row_cache();
        let links = asked.links.as_ref().map(|links| links.for_shard(shard, self.shards()));
        let key: &[String] = if links.is_some() { &LINKS } else { &STORED };
        let asked = ShardRowsQuery { links, ..asked.clone() };
        let cached = cache.get(shard, &asked.tenant, key);
        let runs = tokio::time::timeout_at(until, cached.stored_runs.lock()).await;
        let mut runs = runs.map_err(|_| timed_out())?;
        // Shards have equal shares of the people, and so of the memory.
        let bytes_max = cache.bytes_max() / u64::from(self.shards());
        loop {
            let known = ShardRowsQuery { known: Some(runs.known(bytes_max)), ..asked.clone() };
            let ask = Ask::StoredRows { shard: shard.0, asked: Box::new(known) };
            let left = until.saturating_duration_since(Instant::now());
            let message = cluster.ask(member, ask, left).await.map_err(|detail| {
                unavailable(format!("the node that leads shard {shard} does not answer: {detail}"))
            })?;
            let kept_bytes_max = cache.remote_bytes_max(self.shards());
            let found =
                runs.take_in(&message, kept_bytes_max).ok_or_else(|| unreadable(shard))??;
            cache.update_weight(shard, &asked.tenant, key, &cached, runs.bytes());
            if let Some(found) = found {
                return Ok(found);
            }
        }
    }
}
