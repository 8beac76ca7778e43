//! Queries over the shards of this node.

pub mod audit;
pub mod cardinality;
pub mod events;
pub mod journeys;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::{IdentityKeys, ShardId};
use tallymesh_protocol::key::MetricKind;
use tallymesh_protocol::query::answer::PartialAnswer;
use tallymesh_protocol::query::gap::{self, GAPS_MAX, Gap};
use tallymesh_protocol::query::request::{MetricSelector, ShardQuery};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::clock::Clock;
use tallymesh_storage::shard::QueryFailed;
use tallymesh_storage::windows::KeptFile;
use tokio::time::Instant;

use super::append::LEADER_CHECK_INTERVAL;
use super::history::{Missing, QueryFiles};
use super::problems::timed_out;
use super::replicas::Slot;
use super::{ClusterContext, LocalShards};
use crate::raft::SharedState;
use crate::shard::Shard;
use crate::status::ShardAnswer;

/// Maximum number of tasks per processor that work on queries at the same time.
pub const QUERIES_PER_THREAD: usize = 2;

/// The answers of all shards that were queried.
#[derive(Debug)]
pub struct ShardAnswers {
    pub answers: Vec<(ShardId, ShardAnswer)>,
    /// Age of the oldest state that was read.
    pub freshness: Duration,
}

/// Cancels the work on other threads when the caller stops waiting.
pub(super) struct CancelOnDrop(pub Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A query, with the data that its worker threads need.
#[derive(Clone)]
struct QueryRun {
    query: Arc<ShardQuery>,
    clock: Arc<dyn Clock>,
    deadline: Duration,
    cancelled: Arc<AtomicBool>,
    answered: Arc<AtomicU32>,
    local: LocalShards,
    /// The keys that hash users and sessions of the query's tenant.
    identities: Option<IdentityKeys>,
    /// Files that were fetched for shards that have not answered yet.
    files: Arc<BTreeMap<ShardId, QueryFiles>>,
    /// Files that the query needs and that are not on this machine. They are fetched later, because
    /// these threads do not wait for the network.
    missing: Arc<Mutex<Missing>>,
}

impl QueryRun {
    fn should_stop(&self) -> bool {
        self.cancelled.load(Ordering::Relaxed) || self.clock.monotonic() >= self.deadline
    }

    /// Computes the answer of a shard. Also returns the time at which its state was read.
    fn answer(&self, shard: &Shard) -> (ShardAnswer, Duration) {
        // The closed timestamp is read before the state, so that every event missing from the state
        // has a later log time.
        let closed_timestamp_ms = shard.closed_timestamp_ms().unwrap_or(i64::MIN);
        let (mut prepared, watermark_ms, seen_at) = {
            let applied = shard.parts.state.read();
            if shard.parts.stop.has_partial_entry() {
                let detail = format!("shard {} stopped during the query", shard.parts.id);
                return (
                    Err(Problem::new(ErrorCode::ShardUnavailable, detail)),
                    self.clock.monotonic(),
                );
            }
            (
                applied.state.prepare(&self.query),
                applied.state.watermark_at_ms(closed_timestamp_ms),
                self.clock.monotonic(),
            )
        };
        let none = QueryFiles::default();
        let QueryFiles { windows, events, archived } =
            self.files.get(&shard.parts.id).unwrap_or(&none);
        let left_out = prepared.leave_out(&|kept| archived.contains_key(&kept.file.name));
        let gaps = left_out.iter().filter_map(|kept| {
            Gap::of(&kept.file, &self.query.plan, archived.get(&kept.file.name)?)
        });
        let gaps = gap::bounded(gaps.collect(), GAPS_MAX);
        let mut missing = prepared.open_history(&|kept| {
            windows.get(&kept.file.name).cloned().or_else(|| self.local.open_kept(kept))
        });
        if matches!(self.query.metric, MetricSelector::Events(_)) {
            let open = |kept: &KeptFile| {
                events.get(&kept.file.name).cloned().or_else(|| self.local.open_raw(kept))
            };
            missing.extend(prepared.open_events(self.identities, &open));
        }
        if !missing.is_empty() {
            self.missing.lock().insert(shard.parts.id, missing);
            return (Err(unreadable_file()), seen_at);
        }
        // Checks for cancellation, because acquiring the lock may have taken a long time.
        let scanned = if self.should_stop() {
            Err(QueryFailed::Cancelled)
        } else {
            prepared.run(&|| self.should_stop())
        };
        let answer = scanned.map(|answer| PartialAnswer { watermark_ms, gaps, ..answer }).map_err(
            |failed| match failed {
                QueryFailed::TooManyCells { cells_max } => Problem::new(
                    ErrorCode::TooManyCells,
                    format!(
                        "the answer has more than {cells_max} cells (groups x steps): ask for \
                             a shorter range, a coarser step or fewer groups"
                    ),
                )
                .limit(cells_max as u64),
                QueryFailed::Cancelled => timed_out(),
                QueryFailed::History => unreadable_file(),
                QueryFailed::TooMuch { bytes, bytes_max } => Problem::new(
                    ErrorCode::BadRange,
                    format!(
                        "no metric has what is asked, and in one shard of {} it would take {} \
                             MiB of events to answer: ask for a shorter range, or define a metric",
                        self.local.count(),
                        bytes >> 20
                    ),
                )
                .field("range")
                .limit(bytes_max),
            },
        );
        self.answered.fetch_add(u32::from(answer.is_ok()), Ordering::Relaxed);
        (answer, seen_at)
    }
}

fn unreadable_file() -> Problem {
    Problem::new(
        ErrorCode::ShardUnavailable,
        "a part of the range is in a file of history that cannot be read",
    )
}

impl LocalShards {
    /// Queries the replicas on this node. A follower first asks the leader which log index it has
    /// to reach.
    pub async fn query(
        &self,
        cluster: &dyn ClusterContext,
        shards: &[ShardId],
        query: Arc<ShardQuery>,
        timeout: Duration,
        as_follower: bool,
        answered: Arc<AtomicU32>,
    ) -> ShardAnswers {
        let (inner, clock) = (&self.inner, self.options().clock.clone());
        let began = clock.monotonic();
        let until = Instant::now() + timeout;
        let cancelled = Arc::new(AtomicBool::new(false));
        let _cancel = CancelOnDrop(cancelled.clone());
        let mut run = QueryRun {
            identities: matches!(query.metric, MetricSelector::Events(_))
                .then(|| cluster.identities(&Tenant::new(&query.tenant)))
                .flatten(),
            query,
            clock: clock.clone(),
            deadline: began + timeout,
            cancelled,
            answered,
            local: self.clone(),
            files: Arc::default(),
            missing: Arc::default(),
        };

        let barriers =
            join_all(shards.iter().map(|shard| self.barrier(cluster, *shard, until, as_follower)))
                .await;
        let mut answers: Vec<(ShardId, ShardAnswer)> = Vec::with_capacity(barriers.len());
        let mut running: Vec<Arc<Shard>> = Vec::with_capacity(barriers.len());
        for ready in barriers {
            match ready {
                Ok(shard) => running.push(shard),
                Err((shard, problem)) => answers.push((shard, Err(problem))),
            }
        }
        let (ready, mut waiting, mut oldest) = (running.clone(), Missing::new(), None);
        loop {
            let mut batches: Vec<Vec<Arc<Shard>>> = vec![Vec::new(); inner.query_threads.max(1)];
            let count = batches.len();
            running
                .iter()
                .enumerate()
                .for_each(|(i, shard)| batches[i % count].push(shard.clone()));
            let batches = batches.into_iter().filter(|batch| !batch.is_empty());
            let mut computed: Vec<(ShardId, ShardAnswer)> = Vec::with_capacity(running.len());
            for (seen_at, answered) in
                join_all(batches.map(|batch| self.compute(batch, run.clone(), until))).await
            {
                oldest = seen_at.into_iter().chain(oldest).min();
                computed.extend(answered);
            }
            waiting.append(&mut run.missing.lock());
            answers.extend(computed.into_iter().filter(|(shard, _)| !waiting.contains_key(shard)));
            if waiting.is_empty() {
                break;
            }
            // The shards that lack files are queried again from the start, so that each answer
            // reflects a single point in time.
            let (allows_gaps, files) = (run.query.allows_gaps, Arc::make_mut(&mut run.files));
            files.retain(|shard, _| waiting.contains_key(shard));
            running.clear();
            for (id, fetched) in
                self.fetch_round(cluster, &mut waiting, files, allows_gaps, until).await
            {
                match fetched {
                    Ok(fetched) => {
                        files.insert(id, fetched);
                        running.extend(ready.iter().find(|shard| shard.parts.id == id).cloned());
                    }
                    Err(problem) => answers.push((id, Err(problem))),
                }
            }
        }
        answers.sort_by_key(|(shard, _)| *shard);
        let freshness = clock.monotonic().saturating_sub(oldest.unwrap_or(began));
        ShardAnswers { answers, freshness }
    }

    /// Waits until the shard's state includes every write that was acknowledged before the call.
    async fn barrier(
        &self,
        cluster: &dyn ClusterContext,
        shard: ShardId,
        until: Instant,
        as_follower: bool,
    ) -> Result<Arc<Shard>, (ShardId, Problem)> {
        let unavailable =
            |detail: String| (shard, Problem::new(ErrorCode::ShardUnavailable, detail));
        let running = match self.slot(shard) {
            Some(Slot::Running(replica)) => replica.shard,
            Some(Slot::Stopped(stop)) => {
                return Err(unavailable(format!(
                    "shard {shard} stopped: {}",
                    stop.get().unwrap_or_default()
                )));
            }
            Some(Slot::Elsewhere { .. }) => {
                return Err(unavailable(format!("shard {shard} has no replica here")));
            }
            None => return Err(unavailable(format!("there is no shard {shard}"))),
        };
        let replica = running.parts.replica.clone();
        let barrier = async {
            if as_follower {
                cluster.follower_read_barrier(shard).await
            } else {
                replica.read_barrier().await.map(drop)
            }
        };
        tokio::pin!(barrier);
        loop {
            let next_check = until.min(Instant::now() + LEADER_CHECK_INTERVAL);
            match tokio::time::timeout_at(next_check, &mut barrier).await {
                Ok(Ok(())) => return Ok(running),
                Ok(Err(error)) => return Err(unavailable(format!("shard {shard}: {error}"))),
                Err(_) if next_check == until => return Err((shard, timed_out())),
                Err(_) if !as_follower && cluster.is_led_elsewhere(shard) => {
                    return Err(unavailable(format!("shard {shard} is led by another node now")));
                }
                Err(_) => {}
            }
        }
    }

    async fn compute(
        &self,
        shards: Vec<Arc<Shard>>,
        run: QueryRun,
        until: Instant,
    ) -> (Option<Duration>, Vec<(ShardId, ShardAnswer)>) {
        let ids: Vec<ShardId> = shards.iter().map(|shard| shard.parts.id).collect();
        let failed =
            |problem: Problem| (None, ids.iter().map(|id| (*id, Err(problem.clone()))).collect());
        let permit =
            match tokio::time::timeout_at(until, self.inner.query_permits.clone().acquire_owned())
                .await
            {
                Ok(Ok(permit)) => permit,
                Ok(Err(_)) | Err(_) => return failed(timed_out()),
            };
        let work = move || {
            // The permit is held until the computation ends, even if the caller has stopped
            // waiting.
            let _permit = permit;
            let mut oldest: Option<Duration> = None;
            let answer = |shard: Arc<Shard>| {
                let (answer, seen_at) = run.answer(&shard);
                oldest = oldest.into_iter().chain([seen_at]).min();
                (shard.parts.id, answer)
            };
            let answers: Vec<_> = shards.into_iter().map(answer).collect();
            (oldest, answers)
        };
        match self.options().blocking.run(work).await {
            Ok(answers) => answers,
            Err(error) => {
                let shards: Vec<u16> = ids.iter().map(|id| id.0).collect();
                tracing::error!(?shards, %error, "query computation failed");
                failed(Problem::new(ErrorCode::Internal, "computing the answer failed"))
            }
        }
    }

    /// A number that changes within milliseconds after a write is acknowledged or a shard stops.
    /// Never blocks. Changes in shards without a replica here are only noticed within a second.
    pub fn revision(&self) -> u64 {
        let seconds = self.options().clock.monotonic().as_secs();
        let of = |slot: &Slot| match slot {
            // Log indexes only grow, so an unchanged sum means an unchanged state.
            Slot::Running(replica) => {
                let status = replica.shard.parts.replica.status();
                status
                    .applied_index
                    .wrapping_mul(2)
                    .wrapping_add(u64::from(status.stopped.is_none()))
            }
            Slot::Stopped(_) => 0,
            Slot::Elsewhere { .. } => seconds,
        };
        self.slots().iter().map(of).fold(0, u64::wrapping_add)
    }

    /// Returns the event names counted by those of the given shards that have a replica here.
    /// Defined metrics are not included.
    pub async fn event_names(&self, tenant: &Tenant, shards: &[u16]) -> Vec<String> {
        let (tenant, states) = (tenant.clone(), self.states(shards));
        let names = move || {
            let of = |state: &SharedState| state.read().state.metrics();
            let events = states
                .iter()
                .flat_map(of)
                .filter(|m| m.kind == MetricKind::Default && m.tenant == tenant.as_str());
            events.map(|m| m.metric).collect::<BTreeSet<String>>().into_iter().collect()
        };
        self.options().blocking.run(names).await.unwrap_or_default()
    }

    /// Returns the states of those of the given shards that have a replica here.
    pub(super) fn states(&self, shards: &[u16]) -> Vec<SharedState> {
        let running = self.running();
        running
            .into_iter()
            .filter(|s| shards.contains(&s.parts.id.0))
            .map(|s| s.parts.state.clone())
            .collect()
    }

    /// The shards with a replica on this node.
    pub fn shards_here(&self) -> Vec<u16> {
        self.running().iter().map(|shard| shard.parts.id.0).collect()
    }

    /// Runs `work` on a thread for blocking work, as soon as a query permit is free. `work` can
    /// check whether the caller has gone or the deadline has passed.
    pub(super) async fn run_with_permit<T: Send + 'static>(
        &self,
        until: Instant,
        work: impl FnOnce(&dyn Fn() -> bool) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        let clock = self.options().clock.clone();
        let cancelled = Arc::new(AtomicBool::new(false));
        let _cancel = CancelOnDrop(cancelled.clone());
        let deadline = clock.monotonic() + until.saturating_duration_since(Instant::now());
        let permit =
            match tokio::time::timeout_at(until, self.inner.query_permits.clone().acquire_owned())
                .await
            {
                Ok(Ok(permit)) => permit,
                Ok(Err(_)) | Err(_) => return Err(timed_out()),
            };
        let work = move || {
            // The permit is held until the computation ends, even if the caller has stopped
            // waiting.
            let _permit = permit;
            work(&|| cancelled.load(Ordering::Relaxed) || clock.monotonic() >= deadline)
        };
        let done = self.options().blocking.run(work).await;
        done.map_err(|error| {
            Problem::new(ErrorCode::Internal, format!("reading events failed: {error}"))
        })
    }
}
