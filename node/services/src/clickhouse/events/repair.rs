//! Compares the raw events in ClickHouse with the checkpoints of the shards that this node leads.
//! [`KnownHoles`] decides where events may be missing, and [`Resender`] sends those again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tallymesh_clickhouse::backoff::Backoff;
use tallymesh_clickhouse::events::holes::{KnownHoles, Scope, Suspect, take_batch};
use tallymesh_clickhouse::events::ttl::Ttl;
use tallymesh_clickhouse::server::{Checkpoints, Failure, Replicas, Scopes, Server};
use tallymesh_protocol::hash::ShardId;
use tokio::time::{Instant, sleep};

use super::resend::{Cutoffs, Resender, pin};
use crate::clickhouse::{Export, explain};
use crate::replay::forgotten::ForgottenPeople;

/// How long an insert may take to reach all replicas. Newer events are not compared.
const REPLICATED_AFTER: Duration = Duration::from_secs(30);
/// The pause after a comparison is at least this many times as long as its scans took.
const PAUSE_FACTOR: u32 = 20;
const SEE: &str = "see \"Lost events\" in ops/clickhouse/README.md";

/// State of the comparison, for operators.
#[derive(Clone, Default)]
pub(in crate::clickhouse) struct RepairStatus {
    pub warning: Option<String>,
    /// End of the last comparison that found nothing to send, UTC milliseconds.
    pub complete_ms: Option<i64>,
}

/// What has been sent, according to ClickHouse.
struct Sent {
    replicas: Arc<Replicas>,
    epoch: u32,
    checkpoints: Checkpoints,
}

/// The holes that a round could neither fill nor explain.
#[derive(Default)]
struct Leftovers {
    unfilled: u64,
    /// Why the events of others were not searched for, or not inserted.
    failure: Option<Failure>,
}

/// What the comparison remembers between rounds.
struct Comparison<'a> {
    export: &'a Export,
    known: BTreeMap<ShardId, KnownHoles>,
    /// The epoch and the TTL under which these holes were explained.
    known_for: (u32, Ttl),
    replicated_after: Duration,
    /// How long the current round waited for ClickHouse's scans.
    scanned_for: Duration,
}

impl Export {
    /// Compares and repairs events until it is cancelled.
    pub(in crate::clickhouse) async fn keep_repairing(&self) {
        if !self.exports_events || self.repair_within_ms == 0 {
            return std::future::pending().await;
        }
        let every = Duration::from_millis(self.options.compare_every_ms.unsigned_abs());
        let mut comparison = Comparison {
            export: self,
            known: BTreeMap::new(),
            known_for: (0, Ttl::NONE),
            replicated_after: REPLICATED_AFTER.min(every),
            scanned_for: Duration::ZERO,
        };
        let soon = |failures| Backoff::REPAIR.pause(failures).min(every);
        let (mut pause, mut failures, mut due) = (soon(0), 0, None);
        loop {
            sleep(pause).await;
            // Whatever fails here stops the export as well, which reports it.
            let Ok(sent) = self.sent().await else {
                (pause, self.repair_status.lock().warning) = (soon(0), None);
                continue;
            };
            sleep(comparison.replicated_after).await;
            let due_since = *due.get_or_insert_with(Instant::now);
            let repaired = comparison.round(&sent).await;
            (failures, due) = if repaired.is_ok() { (0, None) } else { (failures + 1, due) };
            // The next round shows whether a repair has lasted.
            pause = if repaired == Ok(0) { every } else { soon(failures) };
            pause = pause.max(PAUSE_FACTOR * std::mem::take(&mut comparison.scanned_for));
            self.report_repair(repaired, due_since.elapsed() + pause > every);
        }
    }

    async fn sent(&self) -> Result<Sent, Failure> {
        let (replicas, epoch) = (self.own_replicas().await?, self.epoch());
        let checkpoints = replicas.on_first(|one| one.checkpoints(epoch)).await?;
        Ok(Sent { replicas, epoch, checkpoints })
    }

    fn report_repair(&self, repaired: Result<u64, Failure>, is_overdue: bool) {
        let mut status = self.repair_status.lock();
        match repaired {
            Ok(0) => {
                *status = RepairStatus { warning: None, complete_ms: Some(self.clock.wall_ms()) }
            }
            Ok(events) => {
                tracing::warn!(events, "ClickHouse had lost raw events; they were sent again");
                status.warning = None;
            }
            Err(error) if error.passes && !is_overdue => {
                tracing::info!(%error, "the comparison of raw events with ClickHouse is postponed");
            }
            Err(error) => {
                tracing::warn!(%error, "ClickHouse may lack raw events");
                status.warning =
                    Some(format!("ClickHouse may lack raw events {}", explain(&error)));
            }
        }
    }
}

impl Comparison<'_> {
    /// Returns the number of events that were sent again.
    async fn round(&mut self, sent: &Sent) -> Result<u64, Failure> {
        let (replicas, before) = (&sent.replicas, self.export.repaired_events.get());
        let cutoffs = self.cutoffs(sent).await?;
        let scopes = self.scopes(sent, cutoffs).await?;
        // A replica that lags now may have caught up by the time that it has counted.
        self.check_replicas(replicas).await?;
        let suspects = self.compare(replicas, &scopes).await?;
        let (mut rest, mut leftovers) = (suspects.as_slice(), Leftovers::default());
        while !rest.is_empty() {
            self.repair(replicas, &scopes, cutoffs, take_batch(&mut rest), &mut leftovers).await?;
        }
        match (leftovers.failure, leftovers.unfilled) {
            (Some(failure), _) => Err(failure),
            (None, 0) => Ok(self.export.repaired_events.get() - before),
            (None, holes) => Err(Failure::lasting(format!(
                "{holes} are still missing after being sent again, so something deletes or hides \
                 them; {SEE}"
            ))),
        }
    }

    async fn cutoffs(&mut self, sent: &Sent) -> Result<Cutoffs, Failure> {
        let ttl = read_ttl(&sent.replicas).await?;
        if self.known_for != (sent.epoch, ttl) {
            (self.known, self.known_for) = (BTreeMap::new(), (sent.epoch, ttl));
        }
        // Nearly all events arrive after their time.
        let kept_ms = ttl.after_arrival_ms.min(ttl.after_time_ms);
        if kept_ms <= self.export.options.compare_every_ms {
            return Err(not_compared("its TTL may delete rows before their first comparison"));
        }
        let within_ms = self.export.repair_within_ms.min(kept_ms);
        let now_ms = self.export.clock.wall_ms();
        Ok(Cutoffs {
            arrived_ms: now_ms.saturating_sub(within_ms),
            time_ms: now_ms.saturating_sub(ttl.after_time_ms),
        })
    }

    async fn scopes(&self, sent: &Sent, cutoffs: Cutoffs) -> Result<Scopes, Failure> {
        let mut by_shard = BTreeMap::new();
        for shard in self.export.led() {
            let Some(checkpoint) = sent.checkpoints.by_shard.get(&shard) else {
                return Err(Failure::passing(format!("shard {shard} has no checkpoint yet")));
            };
            let (end, events) = (checkpoint.gap.start, pin(self.export, shard, 0).await?);
            let arrived_ms = cutoffs.arrived_ms.max(events.gone_ms());
            if let Some(earliest_ms) = events.earliest_ms(arrived_ms) {
                by_shard.insert(shard, Scope { end, arrived_ms, earliest_ms });
            }
        }
        Ok(Scopes { epoch: sent.epoch, by_shard })
    }

    async fn check_replicas(&self, replicas: &Replicas) -> Result<(), Failure> {
        if replicas.on_first(|one| one.has_lagging_replica(self.replicated_after)).await? {
            return Err(Failure::passing("a replica is behind; see system.replicas"));
        }
        Ok(())
    }

    /// Awaits a scan. Time spent on a server that does not answer is no reason to pause.
    async fn timed<T>(
        &mut self,
        scan: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let began = Instant::now();
        let result = scan.await;
        if result.as_ref().err().is_none_or(Failure::is_too_much) {
            self.scanned_for += began.elapsed();
        }
        result
    }

    async fn compare(
        &mut self,
        replicas: &Replicas,
        scopes: &Scopes,
    ) -> Result<Vec<Suspect>, Failure> {
        let mut suspects = Vec::new();
        if scopes.by_shard.is_empty() {
            return Ok(suspects);
        }
        let mut counted = self.timed(replicas.on_first(|one| one.count_events(scopes))).await?;
        for (&shard, &scope) in &scopes.by_shard {
            let there = counted.remove(&shard).unwrap_or_default();
            suspects.extend(self.known.entry(shard).or_default().compare(shard, scope, &there));
        }
        Ok(suspects)
    }

    /// Fills or explains the holes of some blocks.
    async fn repair(
        &mut self,
        replicas: &Replicas,
        scopes: &Scopes,
        cutoffs: Cutoffs,
        suspects: &[Suspect],
        leftovers: &mut Leftovers,
    ) -> Result<(), Failure> {
        let mut holes =
            self.timed(replicas.on_first(|one| one.list_holes(scopes, suspects))).await?;
        // Whatever has made these holes is known by now.
        self.check_replicas(replicas).await?;
        if read_ttl(replicas).await? != self.known_for.1 {
            return Err(Failure::passing("the TTL of their table has just changed"));
        }
        let forgotten = ForgottenPeople::by_now(&self.export.router).await;
        let forgotten = Arc::new(forgotten.map_err(Failure::passing)?);
        for suspects in suspects.chunk_by(|a, b| a.shard == b.shard) {
            let shard = suspects[0].shard;
            let known = self.known.entry(shard).or_default();
            let (holes, unfilled) =
                known.listed(suspects, &holes.remove(&shard).unwrap_or_default());
            leftovers.unfilled += unfilled;
            let resender = Resender::new(
                self.export,
                replicas,
                scopes.epoch,
                shard,
                cutoffs,
                forgotten.clone(),
            );
            let outcome = resender.send(&holes, suspects).await;
            let unsent = holes.without(&outcome.sent);
            let withheld = unsent.without(&outcome.left);
            for suspect in suspects {
                let doubt = outcome.doubt(suspect);
                let explained = if doubt.is_some() { &withheld } else { &unsent };
                known.searched(suspect, &outcome.sent, explained);
                // One that lasts is reported at once, so it goes first.
                let failures = leftovers.failure.take().into_iter().chain(doubt);
                leftovers.failure = failures.min_by_key(|failure| failure.passes);
            }
            if let Some(failure) = outcome.failure.filter(|_| outcome.has_insert_failed) {
                return Err(failure);
            }
        }
        Ok(())
    }
}

async fn read_ttl(replicas: &Replicas) -> Result<Ttl, Failure> {
    let engines = replicas.on_each_shard(Server::events_engine).await?;
    let ttl = engines.iter().try_fold(Ttl::NONE, |ttl, engine| ttl.with_table(engine));
    ttl.map_err(|why| not_compared(&why))
}

fn not_compared(why: &str) -> Failure {
    Failure::lasting(format!("their table is not compared, because {why}; {SEE}"))
}
