//! Brings journey rows from the shards that this node leads to the shards of their people
//! ([`tallymesh_protocol::parcel`]), and makes those that are missing from raw events.
//!
//! All state is in the shards, and every message may be sent twice. So a new leader simply does
//! what it finds due.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt;
use parking_lot::Mutex;
use tallymesh_protocol::hash::{ShardId, named_shards};
use tallymesh_protocol::limits::PART_BYTES_MAX;
use tallymesh_protocol::parcel::{Envelope, Message};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{HOUR_MS, MINUTE_MS, rfc3339};
use tallymesh_storage::journeys::{FileNumbers, JourneyStats, SealedParcel};
use tokio::time::Instant;

use super::{Inner, ShardRouter};

/// Name of the actor in the supervision tree.
const PARCELS: &str = "journey-rows";
/// Pause between two rounds: usually, while there is more to do, and after a failure.
const PAUSE: Duration = Duration::from_millis(250);
const PAUSE_BUSY: Duration = Duration::from_millis(10);
const PAUSE_FAILED: Duration = Duration::from_secs(2);
/// Time limit for a message, and for reading the raw events of one.
const SEND_TIME_MAX: Duration = Duration::from_secs(10);
const READ_TIME_MAX: Duration = Duration::from_secs(30);
/// Number of shards whose parcels are sent at the same time, and of parcels for each in a round.
const SHARDS_AT_ONCE: usize = 8;
const PARCELS_AT_ONCE: usize = 8;
/// A shard merges its small blocks when it has received this many rows, and then none for this many
/// milliseconds. While rows keep coming, its snapshots do that in their own time.
const COMPACT_ROWS_MIN: u64 = 1 << 15;
const COMPACT_QUIET_MS: i64 = 3_000;
/// A parcel is an entry in the log of every shard. With more shards than this, parcels stay open
/// longer, so that a quiet cluster writes no more entries than one of this size.
const SHARDS_USUAL: i64 = 16;
/// Operators are told of work that has failed for this long, in milliseconds. An election or a
/// short backup is over sooner.
const STUCK_MS: i64 = MINUTE_MS;

/// The shards whose last attempt failed.
#[derive(Default)]
pub(super) struct Setbacks(Mutex<BTreeMap<ShardId, Setback>>);

struct Setback {
    /// When the first of the attempts failed, UTC milliseconds.
    since_ms: i64,
    duty: Duty,
    why: String,
}

impl Setbacks {
    /// Replaces the failures of the last round by those of this one.
    fn record(&self, failures: Vec<(ShardId, Duty, String)>, now_ms: i64) {
        let mut known = self.0.lock();
        let setback = |(shard, duty, why)| {
            let since_ms = known.get(&shard).map_or(now_ms, |known| known.since_ms);
            (shard, Setback { since_ms, duty, why })
        };
        *known = failures.into_iter().map(setback).collect();
    }

    /// One message about rows that cannot be made, and one about rows that cannot be sent.
    fn warnings(&self, now_ms: i64) -> Vec<String> {
        let known = self.0.lock();
        let warning = |(is_backfill, what, meanwhile): (bool, &str, &str)| {
            let stuck = known.iter().filter(|(_, one)| {
                now_ms - one.since_ms >= STUCK_MS && (one.duty == Duty::Backfill) == is_backfill
            });
            let shards: Vec<u16> = stuck.clone().map(|(shard, _)| shard.0).collect();
            let (_, Setback { since_ms, why, .. }) = stuck.min_by_key(|(_, one)| one.since_ms)?;
            let (shards, since) = (named_shards(&shards), rfc3339(*since_ms));
            Some(format!(
                "journey rows of {shards} cannot be {what} since {since}: {why}; {meanwhile}"
            ))
        };
        let kinds = [
            (true, "made from raw events", "journeys read raw events meanwhile"),
            (
                false,
                "sent to the shards of their people",
                "queries count them where they are, but a deletion is not done until they arrive",
            ),
        ];
        kinds.into_iter().filter_map(warning).collect()
    }
}

/// What the leader of a shard does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Duty {
    Deliver,
    Backfill,
    Tell(Message),
}

/// A parcel stays open as long as a window does, but between a second and a minute.
fn duty(stats: &JourneyStats, lateness_ms: u64, shards: u16, now_ms: i64) -> Option<Duty> {
    let slower = (i64::from(shards) / SHARDS_USUAL).max(1).pow(2);
    let open_ms = (lateness_ms.clamp(1_000, MINUTE_MS as u64) as i64 * slower).min(HOUR_MS);
    let age_ms = |since_ms: i64| now_ms.saturating_sub(since_ms);
    if stats.sealed_parcels > 0 {
        Some(Duty::Deliver)
    } else if stats.opened_ms.is_some_and(|opened_ms| age_ms(opened_ms) >= open_ms) {
        Some(Duty::Tell(Message::Seal))
    } else if stats.unfilled > 0 {
        Some(Duty::Backfill)
    } else {
        let is_quiet = age_ms(stats.received_ms) >= COMPACT_QUIET_MS;
        (is_quiet && stats.uncompacted_rows >= COMPACT_ROWS_MIN)
            .then_some(Duty::Tell(Message::Compact))
    }
}

pub(super) fn start(inner: &Arc<Inner>) {
    let router = Arc::downgrade(inner);
    inner.services.supervisor.spawn(PARCELS, move |mut context| {
        let router = router.clone();
        async move {
            let (mut pause, mut known) = (PAUSE, BTreeMap::new());
            while context.pause(pause).await {
                let Some(inner) = router.upgrade() else { return };
                let router = ShardRouter { inner };
                let Some(next) = context.wait(router.tend_rows(&mut known)).await else { return };
                pause = next;
            }
        }
    });
}

impl ShardRouter {
    /// Messages for operators about journey rows that are stuck in the shards that this node leads,
    /// or damaged in any of its replicas.
    pub fn journey_warnings(&self) -> Vec<String> {
        let mut warnings = self.inner.parcel_setbacks.warnings(self.clock().wall_ms());
        warnings.extend(self.damaged_rows_warning());
        warnings
    }

    fn damaged_rows_warning(&self) -> Option<String> {
        let damaged = |shard: u16| {
            Some((shard, self.local().shard(ShardId(shard))?.stats().journeys?.damaged?))
        };
        let (shards, times): (Vec<u16>, Vec<_>) = (0..self.shards()).filter_map(damaged).unzip();
        let from = rfc3339(times.iter().map(|times| times.0).min()?);
        let to = rfc3339(times.iter().map(|times| times.1).max()?);
        Some(format!(
            "some journey rows of {} between {from} and {to} are damaged on this node: run \
             `tallymesh lake repair` while backups or raw events still have them",
            named_shards(&shards)
        ))
    }

    /// Does what is due in each shard that this node leads. Returns the pause until the next round.
    async fn tend_rows(&self, known: &mut BTreeMap<ShardId, FileNumbers>) -> Duration {
        let (lateness_ms, now_ms) = (self.agreed().settings().lateness_ms, self.clock().wall_ms());
        let due = |(shard, leads): (ShardId, bool)| {
            let stats = self.local().shard(shard).filter(|_| leads)?.stats().journeys?;
            Some((shard, stats, duty(&stats, lateness_ms, self.shards(), now_ms)?))
        };
        let due: Vec<_> = self.local().copies().into_iter().filter_map(due).collect();
        let setbacks = &self.inner.parcel_setbacks;
        if due.is_empty() {
            known.clear();
            setbacks.record(Vec::new(), now_ms);
            return PAUSE;
        }
        if !self.local().has_room_for(PART_BYTES_MAX as u64) {
            let why = match self.local().log().obstacle() {
                Some(obstacle) => obstacle.to_string(),
                None => "the disk is nearly full".to_owned(),
            };
            let failure = |(shard, _, duty)| (shard, duty, why.clone());
            setbacks.record(due.into_iter().map(failure).collect(), now_ms);
            return PAUSE_FAILED;
        }
        let perform = |(shard, stats, duty): (ShardId, JourneyStats, Duty)| {
            let mut known = if duty == Duty::Backfill { known.remove(&shard) } else { None };
            async move {
                let done = match duty {
                    Duty::Deliver => self.deliver(shard).await,
                    Duty::Backfill => self.backfill(shard, known.get_or_insert_default()).await,
                    Duty::Tell(message) => self.tell(shard, stats.generation, message).await,
                };
                let has_more =
                    duty != Duty::Deliver || stats.sealed_parcels > 1 || stats.unfilled > 0;
                (shard, known, done.map(|()| has_more).map_err(|why| (shard, duty, why)))
            }
        };
        let work: Vec<_> = due.into_iter().map(perform).collect();
        let all: Vec<_> =
            futures::stream::iter(work).buffer_unordered(SHARDS_AT_ONCE).collect().await;
        let (mut pause, mut failures) = (PAUSE_FAILED, Vec::new());
        for (shard, numbers, done) in all {
            known.extend(numbers.map(|numbers| (shard, numbers)));
            match done {
                Ok(has_more) => pause = pause.min(if has_more { PAUSE_BUSY } else { PAUSE }),
                Err(failure) => failures.push(failure),
            }
        }
        setbacks.record(failures, now_ms);
        pause
    }

    /// Sends the oldest parcels of a shard. Each must have reached all shards before the next one
    /// is sent, because a shard takes anything older than its last piece for a repetition.
    pub(super) async fn deliver(&self, shard: ShardId) -> Result<(), String> {
        // Each attempt would write the same pieces to the logs of all other shards again.
        let is_down = |to: &ShardId| {
            self.cluster().is_some_and(|cluster| cluster.has_been_down_for(*to, PAUSE_FAILED))
        };
        if let Some(down) = (0..self.shards()).map(ShardId).find(is_down) {
            return Err(format!("shard {down} has no leader with a majority"));
        }
        let until = Instant::now() + SEND_TIME_MAX;
        let sealed = self.look(shard, until, |state| state.sealed_parcels(PARCELS_AT_ONCE)).await;
        let Some((generation, parcels)) = sealed.map_err(|problem| problem.detail)? else {
            return Ok(());
        };
        let (mut delivered, mut sent) = (None, Ok(()));
        for sealed in parcels {
            let (id, shards) = (sealed.id, self.shards());
            let split = move || pieces_of(&sealed, generation, shard, shards);
            let pieces = self.local().options().blocking.run(split).await?;
            sent = self.send_messages((0..).map(ShardId).zip(pieces).collect()).await;
            if sent.is_err() {
                break;
            }
            delivered = Some(id);
        }
        if let Some(id) = delivered {
            self.tell(shard, generation, Message::Delivered { id }).await?;
        }
        sent
    }

    async fn backfill(&self, shard: ShardId, known: &mut FileNumbers) -> Result<(), String> {
        let (mut message, mut lacks_tenant) = self.backfill_message(shard, known).await?;
        if lacks_tenant {
            // Its events would never get rows, although this node may merely be behind.
            self.catch_up().await?;
            (message, lacks_tenant) = self.backfill_message(shard, known).await?;
        }
        // Only a recovery, which begins a new epoch, can lose a tenant.
        if lacks_tenant && self.agreed().state().epoch == 0 {
            return Err("this node does not know all tenants yet".to_owned());
        }
        self.send_messages(vec![(shard, message)]).await
    }

    /// Returns the next rows that a shard lacks, and whether events of an unknown tenant were left
    /// out.
    async fn backfill_message(
        &self,
        shard: ShardId,
        known: &mut FileNumbers,
    ) -> Result<(Vec<u8>, bool), String> {
        let (agreed, until) = (self.agreed(), Instant::now() + READ_TIME_MAX);
        let lacks_tenant = Arc::new(AtomicBool::new(false));
        let lacks = lacks_tenant.clone();
        let identities = move |tenant: &str| {
            let keys = agreed.identities(&Tenant::new(tenant));
            lacks.fetch_or(keys.is_none(), Ordering::Relaxed);
            keys
        };
        let message = self.local().backfill_message(self, shard, known, identities, until).await;
        let message = message.map_err(|problem| problem.detail)?.ok_or("a replay is running")?;
        Ok((message, lacks_tenant.load(Ordering::Relaxed)))
    }

    async fn tell(&self, shard: ShardId, generation: u64, message: Message) -> Result<(), String> {
        self.send_messages(vec![(shard, Envelope { generation, message }.encode())]).await
    }

    /// Sends a message about journey rows to all shards. Does nothing if they store none.
    ///
    /// # Errors
    /// Some shard did not take it. The error is text for operators.
    pub async fn tell_about_rows(&self, message: Message) -> Result<(), String> {
        let Some(settings) = self.agreed().settings().journeys else { return Ok(()) };
        let bytes = Envelope { generation: settings.generation, message }.encode();
        self.send_messages((0..self.shards()).map(|at| (ShardId(at), bytes.clone())).collect())
            .await
    }

    async fn send_messages(&self, messages: Vec<(ShardId, Vec<u8>)>) -> Result<(), String> {
        let shards: Vec<ShardId> = messages.iter().map(|(shard, _)| *shard).collect();
        let parts = messages.into_iter().map(|(shard, bytes)| (shard, bytes.into())).collect();
        for (shard, outcome) in shards.into_iter().zip(self.append(parts, SEND_TIME_MAX).await) {
            let outcome = outcome.map_err(|error| error.to_string())?;
            if outcome.counted + outcome.duplicates == 0 {
                return Err(format!("shard {shard} refuses them, as it does during a backup"));
            }
        }
        Ok(())
    }
}

/// The messages that deliver a parcel, one for each shard.
fn pieces_of(sealed: &SealedParcel, generation: u64, source: ShardId, shards: u16) -> Vec<Vec<u8>> {
    let (SealedParcel { id, previous, .. }, parcel) = (sealed, sealed.parcel());
    let message = Message::Piece {
        source: source.0,
        id: *id,
        previous: *previous,
        is_removal: parcel.is_removal,
    };
    let mut pieces = vec![Envelope { generation, message }.encode(); shards.into()];
    parcel.split(&mut pieces);
    pieces
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sealed_parcels_go_first_and_large_clusters_seal_less_often() {
        let open = JourneyStats { opened_ms: Some(0), ..JourneyStats::default() };
        let seal = Some(Duty::Tell(Message::Seal));
        assert_eq!([59_999, 60_000].map(|now_ms| duty(&open, 120_000, 16, now_ms)), [None, seal]);
        assert_eq!([239_999, 240_000].map(|now_ms| duty(&open, 120_000, 32, now_ms)), [None, seal]);
        let behind = JourneyStats { sealed_parcels: 1, unfilled: 9, ..open };
        assert_eq!(duty(&behind, 0, 16, HOUR_MS), Some(Duty::Deliver));
        let filled = JourneyStats { uncompacted_rows: COMPACT_ROWS_MIN, ..JourneyStats::default() };
        let compact = Some(Duty::Tell(Message::Compact));
        assert_eq!([2_999, 3_000].map(|now_ms| duty(&filled, 0, 16, now_ms)), [None, compact]);
    }

    #[test]
    fn only_failures_that_last_are_told() {
        let (setbacks, failure) =
            (Setbacks::default(), |shard, duty, why: &str| (ShardId(shard), duty, why.to_owned()));
        setbacks.record(vec![failure(1, Duty::Deliver, "a"), failure(2, Duty::Deliver, "a")], 0);
        let later = vec![failure(2, Duty::Deliver, "b"), failure(3, Duty::Backfill, "c")];
        setbacks.record(later, 1_000);
        assert_eq!(setbacks.warnings(STUCK_MS - 1), Vec::<String>::new());
        let [sent] = &setbacks.warnings(STUCK_MS)[..] else { panic!("one warning") };
        assert!(sent.contains("of shard 2 cannot be sent") && sent.contains(": b;"), "{sent}");
        assert!(setbacks.warnings(STUCK_MS + 1_000)[0].contains("of shard 3 cannot be made"));
        setbacks.record(Vec::new(), 2 * STUCK_MS);
        assert_eq!(setbacks.warnings(9 * STUCK_MS), Vec::<String>::new());
    }
}
