//! Gathers the rows for funnels, sessions, retention and paths from all shards, and prepares them
//! in the background before they are queried.

mod stored;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use tallymesh_cluster::Cluster;
use tallymesh_cluster::messages::Ask;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::query::journeys::{
    FoundRows, Gathering, ROW_BYTES, ShardRowsQuery, TheirRuns, decode_rows,
};
use tallymesh_protocol::query::request::Partial;
use tallymesh_protocol::time::MINUTE_MS;
use tallymesh_replica::local::read::journeys::RowsBudget;
use tallymesh_replica::local::{timed_out, unavailable};
use tallymesh_storage::journeys::KnownRows;
use tokio::time::Instant;

use super::leader_wait;
use crate::router::scatter::{Leader, retry_until_led};
use crate::router::{Inner, ShardRouter};

type Found = Result<FoundRows, Problem>;

/// Name of the actor in the supervision tree.
const JOURNEYS: &str = "journeys";
/// Pause between two passes that prepare the rows of all shards.
const PREPARE_INTERVAL: Duration = Duration::from_secs(5);
/// Preparing rows may use at most `1 / PREPARE_SHARE` of one thread's time.
const PREPARE_SHARE: u32 = 5;
/// Time limit for preparing the rows of one shard. Queries to the shard have to wait meanwhile. The
/// next round continues where this one stopped.
const PREPARE_TIME_MAX: Duration = Duration::from_secs(10);

/// Starts the actor that prepares the rows of the shards that this node leads. Without it, the
/// first query after many new events would have to wait until they are read.
pub(in super::super) fn start(inner: &Arc<Inner>) {
    let router = Arc::downgrade(inner);
    inner.services.supervisor.spawn(JOURNEYS, move |mut context| {
        let router = router.clone();
        async move {
            while context.pause(PREPARE_INTERVAL).await {
                let led = match router.upgrade() {
                    Some(inner) => ShardRouter { inner }.local().copies(),
                    None => return,
                };
                for (shard, _) in led.into_iter().filter(|(_, is_leader)| *is_leader) {
                    let Some(inner) = router.upgrade() else { return };
                    let (router, began) = (ShardRouter { inner }, Instant::now());
                    let prepare =
                        router.local().prepare_rows(&router, shard, began + PREPARE_TIME_MAX);
                    match context.wait(prepare).await {
                        // The next query will hit the same problem and report it.
                        Some(Err(problem)) => {
                            tracing::debug!(%shard, why = problem.detail, "rows not prepared");
                        }
                        Some(Ok(())) => {}
                        None => return,
                    }
                    drop(router);
                    if !context.pause(began.elapsed() * (PREPARE_SHARE - 1)).await {
                        return;
                    }
                }
            }
        }
    });
}

impl ShardRouter {
    /// Gathers rows from every shard. Each answer includes every write that was acknowledged before
    /// the call.
    pub async fn gather_rows(
        &self,
        asked: &ShardRowsQuery,
        timeout: Duration,
        partial: Partial,
    ) -> Vec<(ShardId, Found)> {
        let until = Instant::now() + timeout;
        let give_up = Instant::now() + leader_wait(partial).min(timeout);
        let (asked, budget) = (Arc::new(asked.clone()), RowsBudget::of_answer());
        let ask = |shard: u16| {
            let (shard, asked, budget) = (ShardId(shard), asked.clone(), budget.clone());
            async move {
                (
                    shard,
                    retry_until_led(give_up, || self.rows_in(shard, &asked, &budget, until)).await,
                )
            }
        };
        join_all((0..self.shards()).map(ask)).await
    }

    async fn rows_in(
        &self,
        shard: ShardId,
        asked: &Arc<ShardRowsQuery>,
        budget: &RowsBudget,
        until: Instant,
    ) -> Found {
        match self.leader(shard)? {
            Leader::Here => self.local().rows(self, shard, asked.clone(), budget, until).await,
            Leader::There(cluster, member) => {
                self.rows_remote(cluster, member, shard, asked, budget, until).await
            }
        }
    }

    /// Fetches the rows of a shard that another node leads. Rows are cached here, so only new ones
    /// are transferred.
    async fn rows_remote(
        &self,
        cluster: &Cluster,
        member: u64,
        shard: ShardId,
        asked: &ShardRowsQuery,
        budget: &RowsBudget,
        until: Instant,
    ) -> Found {
        let Some(properties) = asked.properties() else {
            let answer = ask_rows(cluster, member, shard, asked.clone(), until).await?;
            return decode_rows_remote(
                cluster,
                member,
                shard,
                asked.clone(),
                answer,
                budget,
                until,
            )
            .await;
        };
        let cache = self.local().row_cache();
        let cached = cache.get(shard, &asked.tenant, &properties);
        let mut theirs = tokio::time::timeout_at(until, cached.remote_runs.lock())
            .await
            .map_err(|_| timed_out())?;
        // Frees rows that were cached while this node led the shard.
        if let Ok(mut own) = cached.rows.try_lock()
            && own.bytes() > 0
        {
            *own = KnownRows::new(&asked.tenant, &properties);
        }
        loop {
            let known = Some(theirs.known(cache.remote_bytes_max(self.shards())));
            let answer =
                ask_rows(cluster, member, shard, ShardRowsQuery { known, ..asked.clone() }, until)
                    .await?;
            if !TheirRuns::are_in(&answer) {
                // The answer is too large for the cache, or from an older build. The lock is
                // released because the rest may take long.
                drop(theirs);
                return decode_rows_remote(
                    cluster,
                    member,
                    shard,
                    asked.clone(),
                    answer,
                    budget,
                    until,
                )
                .await;
            }
            let found = theirs.take_in(&answer).ok_or_else(|| unreadable(shard))?;
            cache.update_weight(shard, &asked.tenant, &properties, &cached, theirs.bytes());
            if let Some(found) = found {
                return Ok(found);
            }
        }
    }
}

async fn ask_rows(
    cluster: &Cluster,
    member: u64,
    shard: ShardId,
    asked: ShardRowsQuery,
    until: Instant,
) -> Result<Bytes, Problem> {
    let ask = Ask::Journeys { shard: shard.0, asked: Box::new(asked) };
    let answer = cluster.ask(member, ask, until.saturating_duration_since(Instant::now())).await;
    answer.map_err(|detail| {
        unavailable(format!("the node that leads shard {shard} does not answer: {detail}"))
    })
}

fn unreadable(shard: ShardId) -> Problem {
    unavailable(format!("cannot decode the answer of the node that leads shard {shard}"))
}

/// Decodes the answer of another node. If it was too large, asks again for each half of the time
/// range.
fn decode_rows_remote<'a>(
    cluster: &'a Cluster,
    member: u64,
    shard: ShardId,
    asked: ShardRowsQuery,
    answer: Bytes,
    budget: &'a RowsBudget,
    until: Instant,
) -> BoxFuture<'a, Found> {
    async move {
        match decode_rows(&answer).ok_or_else(|| unreadable(shard))? {
            Err(problem)
                if problem.code == ErrorCode::TooManyCells
                    && asked.to_ms - asked.from_ms > MINUTE_MS =>
            {
                let middle_ms = asked.from_ms.midpoint(asked.to_ms);
                let first = ShardRowsQuery { to_ms: middle_ms, ..asked.clone() };
                let second = ShardRowsQuery { from_ms: middle_ms + 1, ..asked };
                let mut all = Gathering::default();
                for half in [first, second] {
                    let answer = ask_rows(cluster, member, shard, half.clone(), until).await?;
                    all.add(
                        decode_rows_remote(cluster, member, shard, half, answer, budget, until)
                            .await?,
                    );
                }
                Ok(all.found)
            }
            Ok(found) if asked.is_by_session && !found.is_by_session => Err(unavailable(format!(
                "the node that leads shard {shard} runs an older version, which cannot count \
                 sessions by id: finish the upgrade"
            ))),
            Ok(found) if !budget.take(found.rows.len() + found.links.len() + rows_kept(&found)) => {
                Err(budget.exceeded())
            }
            found => found,
        }
    }
    .boxed()
}

/// Returns the size of the compact rows, as the number of ordinary rows that would take the same
/// memory.
fn rows_kept(found: &FoundRows) -> usize {
    found.kept.iter().map(|source| source.run.bytes()).sum::<usize>() / ROW_BYTES
}
