//! Answers metric queries, from windows or raw events. Each shard is pinned once, so its answer is
//! that of one log index however long its files take to arrive.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use futures::future::join_all;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::{IdentityKeys, ShardId};
use tallymesh_protocol::query::answer::PartialAnswer;
use tallymesh_protocol::query::gap::{self, GAPS_MAX, Gap};
use tallymesh_protocol::query::request::{MetricSelector, ShardQuery};
use tallymesh_storage::shard::{Openers, PinnedQuery, QueryFailed};
use tallymesh_storage::windows::{KeptFile, Remaining};
use tokio::time::Instant;

use super::{CancelOnDrop, ShardAnswers};
use crate::local::history::rounds::{QueryRoom, Scan};
use crate::local::history::{Unread, range_unread};
use crate::local::problems::{timed_out, unavailable};
use crate::local::{ClusterContext, LocalShards};
use crate::shard::Shard;
use crate::status::ShardAnswer;

/// A query, with the data that its worker threads need.
struct QueryRun {
    query: Arc<ShardQuery>,
    /// By the monotonic clock.
    deadline: Duration,
    cancelled: Arc<AtomicBool>,
    answered: Arc<AtomicU32>,
    local: LocalShards,
    /// The keys that hash users and sessions of the query's tenant, if it reads raw events.
    identities: Result<Option<IdentityKeys>, Problem>,
}

/// The query of one shard.
struct MetricScan {
    run: Arc<QueryRun>,
    pinned: PinnedQuery,
    watermark_ms: i64,
    /// The archived files that were left out.
    gaps: Vec<Gap>,
}

/// How far a shard has come without the network.
enum Begun {
    Answered(ShardAnswer),
    /// It waits for a file. The threads that compute do not wait with it.
    Paused(MetricScan),
}

impl QueryRun {
    fn now(&self) -> Duration {
        self.local.options().clock.monotonic()
    }

    fn should_stop(&self) -> bool {
        self.cancelled.load(Ordering::Relaxed) || self.now() >= self.deadline
    }

    /// Pins what a shard has now.
    fn pin(self: &Arc<Self>, shard: &Shard) -> Result<MetricScan, Problem> {
        let identities = self.identities.clone()?;
        // The closed timestamp is read before the state, so that every event missing from the state
        // has a later log time.
        let closed_timestamp_ms = shard.closed_timestamp_ms().unwrap_or(i64::MIN);
        let applied = shard.parts.state.read();
        if shard.parts.stop.has_partial_entry() {
            return Err(unavailable(format!("shard {} stopped during the query", shard.parts.id)));
        }
        Ok(MetricScan {
            run: self.clone(),
            pinned: applied.state.prepare(&self.query).with_identities(identities).at(self.now()),
            watermark_ms: applied.state.watermark_at_ms(closed_timestamp_ms),
            gaps: Vec::new(),
        })
    }

    /// Pins a shard, and reads what is on this machine. Also returns the time of the pinning.
    fn begin(self: &Arc<Self>, shard: &Shard) -> (Begun, Duration) {
        let (pinned, seen_at) = (self.pin(shard), self.now());
        let read = pinned.and_then(|mut scan| {
            self.local.read_here(&mut scan, &|| self.should_stop()).map(|()| scan)
        });
        let begun = match read {
            Ok(scan) if !scan.remaining().files().is_empty() => Begun::Paused(scan),
            read => Begun::Answered(read.and_then(MetricScan::finish)),
        };
        (begun, seen_at)
    }

    fn problem_of(&self, failed: QueryFailed) -> Problem {
        match failed {
            QueryFailed::TooManyCells { cells_max } => Problem::new(
                ErrorCode::TooManyCells,
                format!(
                    "the answer has more than {cells_max} cells (groups x steps): ask for a \
                     shorter range, a coarser step or fewer groups"
                ),
            )
            .limit(cells_max as u64),
            QueryFailed::Cancelled => timed_out(),
            QueryFailed::History | QueryFailed::Damaged => {
                range_unread("it is damaged on this node, whose log names it")
            }
            QueryFailed::TooMuch { bytes, bytes_max } => Problem::new(
                ErrorCode::BadRange,
                format!(
                    "no metric has what is asked, and in one shard of {} it would take {} MiB of \
                     events to answer: ask for a shorter range, or define a metric",
                    self.local.count(),
                    bytes >> 20
                ),
            )
            .field("range")
            .limit(bytes_max),
        }
    }
}

impl MetricScan {
    fn finish(self) -> ShardAnswer {
        let Self { run, pinned, watermark_ms, gaps } = self;
        let answer = pinned.finish().map_err(|failed| run.problem_of(failed))?;
        run.answered.fetch_add(1, Ordering::Relaxed);
        Ok(PartialAnswer { watermark_ms, gaps: gap::bounded(gaps, GAPS_MAX), ..answer })
    }
}

impl Scan for MetricScan {
    fn read(&mut self, open: Openers<'_>, should_stop: &dyn Fn() -> bool) -> Result<(), Problem> {
        // Acquiring the lock or a permit may have taken a long time.
        if should_stop() {
            return Err(timed_out());
        }
        self.pinned.read(open, should_stop).map_err(|failed| self.run.problem_of(failed))
    }

    fn remaining(&self) -> &Remaining {
        self.pinned.remaining()
    }

    fn do_without(&mut self, kept: &KeptFile, unread: Unread) -> Result<(), Problem> {
        let query = &self.run.query;
        match unread.restore {
            Some(restore) if query.allows_gaps => {
                self.pinned.leave_out(&kept.file.name);
                self.gaps.extend(Gap::of(&kept.file, &query.plan, &restore));
                Ok(())
            }
            Some(_) => Err(gap::offer(range_unread(&unread.why))),
            None => Err(range_unread(&unread.why)),
        }
    }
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
        let began = self.options().clock.monotonic();
        let until = Instant::now() + timeout;
        let cancelled = Arc::new(AtomicBool::new(false));
        let _cancel = CancelOnDrop(cancelled.clone());
        let run = Arc::new(QueryRun {
            identities: matches!(query.metric, MetricSelector::Events(_))
                .then(|| self.identities(cluster, &query.tenant))
                .transpose(),
            query,
            deadline: began + timeout,
            cancelled,
            answered,
            local: self.clone(),
        });

        let barriers =
            join_all(shards.iter().map(|shard| self.barrier(cluster, *shard, until, as_follower)))
                .await;
        let mut answers: Vec<(ShardId, ShardAnswer)> = Vec::with_capacity(barriers.len());
        let threads = self.inner.query_threads.max(1);
        let mut batches: Vec<Vec<Arc<Shard>>> = vec![Vec::new(); threads];
        for (nth, ready) in barriers.into_iter().enumerate() {
            match ready {
                Ok(shard) => batches[nth % threads].push(shard),
                Err((shard, problem)) => answers.push((shard, Err(problem))),
            }
        }
        let batches = batches.into_iter().filter(|batch| !batch.is_empty());
        let computed = join_all(batches.map(|batch| self.compute(batch, run.clone(), until))).await;
        let oldest = computed.iter().filter_map(|(seen_at, _)| *seen_at).min();
        let mut paused = Vec::new();
        for (shard, begun) in computed.into_iter().flat_map(|(_, begun)| begun) {
            match begun {
                Begun::Answered(answer) => answers.push((shard, answer)),
                Begun::Paused(scan) => paused.push((shard, scan)),
            }
        }
        if !paused.is_empty() {
            let room = &QueryRoom::default();
            let resume = |(shard, scan)| async move {
                (shard, self.resume(cluster, scan, room, until).await)
            };
            answers.extend(join_all(paused.into_iter().map(resume)).await);
        }
        answers.sort_by_key(|(shard, _)| *shard);
        ShardAnswers { answers, freshness: run.now().saturating_sub(oldest.unwrap_or(began)) }
    }

    /// Begins the query of some shards on one thread. Also returns when the first was pinned.
    async fn compute(
        &self,
        shards: Vec<Arc<Shard>>,
        run: Arc<QueryRun>,
        until: Instant,
    ) -> (Option<Duration>, Vec<(ShardId, Begun)>) {
        let ids: Vec<ShardId> = shards.iter().map(|shard| shard.parts.id).collect();
        let failed = |problem: Problem| {
            (None, ids.iter().map(|id| (*id, Begun::Answered(Err(problem.clone())))).collect())
        };
        let permit = self.inner.query_permits.clone().acquire_owned();
        let Ok(Ok(permit)) = tokio::time::timeout_at(until, permit).await else {
            return failed(timed_out());
        };
        let work = move || {
            // The permit is held until the computation ends, even if the caller has stopped
            // waiting.
            let _permit = permit;
            let mut oldest: Option<Duration> = None;
            let begin = |shard: Arc<Shard>| {
                let (begun, seen_at) = run.begin(&shard);
                oldest.get_or_insert(seen_at);
                (shard.parts.id, begun)
            };
            let begun: Vec<_> = shards.into_iter().map(begin).collect();
            (oldest, begun)
        };
        self.options().blocking.run(work).await.unwrap_or_else(|error| {
            let shards: Vec<u16> = ids.iter().map(|id| id.0).collect();
            tracing::error!(?shards, %error, "query computation failed");
            failed(Problem::new(ErrorCode::Internal, "computing the answer failed"))
        })
    }

    async fn resume(
        &self,
        cluster: &dyn ClusterContext,
        scan: MetricScan,
        room: &QueryRoom,
        until: Instant,
    ) -> ShardAnswer {
        let scan = self.read_in_rounds(cluster, scan, room, until).await?;
        self.run_with_permit(until, move |_| scan.finish()).await?
    }
}
