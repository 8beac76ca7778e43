//! The actor of one shard on this node. It merges queued batches into log entries, gives each entry
//! its log time and proposes it. Its only input is `Message`. The thread that delivers a message
//! also handles it, so a request needs no switch to another task:
//!
//! ```text
//! request ---Append---> mailbox -> GroupCommit -> Replicator::submit -> log -> state
//!    ^                     |                                                   |
//!    +------- reply -------+ <------------------ Completed --------------------+
//!
//! maintenance ---Timer--->            shutdown ---Drain, Stop--->
//! ```

mod actor;
pub mod commit;
pub mod log_clock;
mod mailbox;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tallymesh_protocol::command::{encode_configure, encode_tick};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::shard_settings::ShardSettings;
use tallymesh_storage::clock::Clock;
use tallymesh_storage::shard::{LateChanges, MetricInfo, ShardState, ShardStats};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::append::{AppendError, AppendOutcome};
use crate::log_space::LogSpacePermit;
use crate::raft::{SharedState, Snapshots, StopReason};
use crate::replicator::{Committed, Replicator};
use actor::{Message, Reply, ShardActor};
use commit::Part;
use log_clock::SharedLogClock;

/// Everything that a shard's actor works with.
#[derive(Clone)]
pub struct ShardParts {
    pub id: ShardId,
    pub replica: Arc<dyn Replicator>,
    pub state: SharedState,
    pub snapshots: Arc<Snapshots>,
    pub stop: StopReason,
    /// The cluster's clock. On a single node, the clock of the machine.
    pub clock: Arc<dyn Clock>,
    pub log_clock: SharedLogClock,
    /// Limit for queued and proposed batches, in bytes.
    pub queue_bytes_max: usize,
}

impl ShardParts {
    /// Proposes a command and waits until it is applied. `command` gets the log time of its entry.
    ///
    /// # Errors
    /// Why it may not have been applied, as text for operators.
    pub async fn propose(&self, command: impl FnOnce(i64) -> Bytes) -> Result<Committed, String> {
        let time_ms = self.next_log_time_ms();
        self.replica.propose(command(time_ms)).await.map_err(|e| e.to_string())
    }

    /// The log time of the next entry, UTC milliseconds.
    pub(crate) fn next_log_time_ms(&self) -> i64 {
        self.enter_term(self.replica.status().term);
        self.log_clock.next_ms(&*self.clock)
    }

    fn enter_term(&self, term: u64) {
        // Checked first, because reading the state waits for the entry that is being applied.
        if !self.log_clock.has_entered(term) {
            let log_time_ms = self.state.read().state.log_time_ms();
            self.log_clock.enter_term(term, log_time_ms);
        }
    }

    /// Brings the shard's settings up to date, through its log.
    ///
    /// # Errors
    /// See [`Self::propose`].
    pub async fn apply_settings(&self, wanted: &ShardSettings) -> Result<(), String> {
        let differs = self.state.read().state.settings().would_change(wanted);
        if differs { self.configure(wanted).await } else { Ok(()) }
    }

    /// Proposes settings, whether or not they differ.
    ///
    /// # Errors
    /// See [`Self::propose`].
    pub(crate) async fn configure(&self, wanted: &ShardSettings) -> Result<(), String> {
        let waits_longer = |state: &ShardState| {
            state.is_configured() && state.settings().lateness_ms < wanted.lateness_ms
        };
        // More lateness holds the watermark where the entry before has left it. On an idle shard,
        // that is earlier than receipts have said.
        let needs_tick = waits_longer(&self.state.read().state);
        if needs_tick {
            self.propose(encode_tick).await?;
        }
        self.propose(|time_ms| encode_configure(time_ms, wanted)).await.map(drop)
    }
}

/// Handle to a shard. Clones refer to the same one.
#[derive(Clone)]
pub struct Shard {
    pub parts: ShardParts,
    actor: Arc<ShardActor>,
    queue_space: Arc<Semaphore>,
    /// Statistics cached by the last call that found the state unlocked; see [`Self::latest`].
    stats: Arc<Mutex<ShardStats>>,
    metrics: Arc<Mutex<Vec<MetricInfo>>>,
    over_budget: Arc<Mutex<Vec<MetricInfo>>>,
    late: Arc<LateChanges>,
    /// Set during a leadership transfer: no batch is accepted.
    is_paused: Arc<AtomicBool>,
    /// Caches whether the shard has the cluster's settings, without which it could not count
    /// correctly.
    is_configured: Arc<AtomicBool>,
}

/// Space for one batch in the shard's queue and in the log. It is reserved before the batch is
/// queued.
pub struct QueuePermit {
    _queue: OwnedSemaphorePermit,
    _log: LogSpacePermit,
}

impl Shard {
    pub fn new(parts: ShardParts) -> Self {
        let queue_space =
            Arc::new(Semaphore::new(parts.queue_bytes_max.min(Semaphore::MAX_PERMITS)));
        let actor = Arc::new(ShardActor::new(parts.clone()));
        let (stats, late) = {
            let applied = parts.state.read();
            (Arc::new(Mutex::new(applied.state.stats())), applied.state.late_changes())
        };
        let (metrics, over_budget) = Default::default();
        let (is_paused, is_configured) = Default::default();
        Self {
            parts,
            actor,
            queue_space,
            stats,
            metrics,
            over_budget,
            late,
            is_paused,
            is_configured,
        }
    }

    pub fn queued_bytes(&self) -> usize {
        self.parts.queue_bytes_max.saturating_sub(self.queue_space.available_permits())
    }

    /// Statistics of the state. Never blocks: while an entry is being applied, returns the previous
    /// ones.
    pub fn stats(&self) -> ShardStats {
        self.latest(&self.stats, ShardState::stats)
    }

    /// Whether some counted events, or removals from profiles, are not in a snapshot yet. Also true
    /// while an entry is being applied.
    pub fn has_unsaved_changes(&self) -> bool {
        let saved = self.parts.snapshots.gauges().events;
        self.parts.state.try_read().is_none_or(|applied| {
            applied.state.counters().events > saved || applied.state.has_unsaved_profile_removals()
        })
    }

    /// Whether a new snapshot would free disk space, because the newest one still refers to files
    /// of windows that were deleted for lack of space, or of raw events that expired. Expired raw
    /// events only count if no new events have arrived, since those would cause a snapshot anyway.
    pub fn makes_room(&self) -> bool {
        let saved = self.parts.snapshots.gauges();
        let Some(applied) = self.parts.state.try_read() else { return false };
        let state = &applied.state;
        state.makes_room() > saved.evicted
            || (state.raw_expired() > saved.raw_expired && state.counters().events == saved.events)
    }

    /// Whether the newest snapshot still refers to files that have been replaced by others.
    pub fn has_replaced_files(&self) -> bool {
        let saved = self.parts.snapshots.gauges().replaced;
        self.parts.state.try_read().is_some_and(|applied| applied.state.replaced() > saved)
    }

    /// All metrics of this shard. As current as [`Self::stats`].
    pub fn metrics(&self) -> Vec<MetricInfo> {
        self.latest(&self.metrics, ShardState::metrics)
    }

    /// The metrics that are over their cardinality budget. As current as [`Self::stats`].
    pub fn metrics_over_budget(&self) -> Vec<MetricInfo> {
        self.latest(&self.over_budget, ShardState::metrics_over_budget)
    }

    fn latest<T: Clone>(&self, last: &Mutex<T>, read: impl FnOnce(&ShardState) -> T) -> T {
        let mut last = last.lock();
        if let Some(applied) = self.parts.state.try_read() {
            *last = read(&applied.state);
        }
        last.clone()
    }

    /// A lower bound for the log time of all events that are not applied yet. It lets the watermark
    /// of an idle shard advance without log entries. `None` if this replica does not lead. A
    /// follower's watermark is that of its last entry, and may be earlier.
    pub fn closed_timestamp_ms(&self) -> Option<i64> {
        let status = self.parts.replica.status();
        status.is_leader.then(|| {
            self.parts.enter_term(status.term);
            self.parts.log_clock.closed_ms(&*self.parts.clock)
        })
    }

    /// Returns the counter of changes to windows that were already closed. Never blocks on the
    /// state.
    pub fn late_changes(&self) -> &LateChanges {
        &self.late
    }

    /// Pauses or resumes accepting batches.
    pub fn set_paused(&self, paused: bool) {
        self.is_paused.store(paused, Ordering::Release);
    }

    /// Whether a batch can be appended here now: this replica leads, and it has the cluster's
    /// settings.
    pub fn takes_writes(&self) -> bool {
        if self.is_paused.load(Ordering::Acquire) || !self.parts.replica.status().is_leader {
            return false;
        }
        if self.is_configured.load(Ordering::Relaxed) {
            return true;
        }
        let configured = self.parts.state.read().state.settings().definitions_version > 0;
        self.is_configured.store(configured, Ordering::Relaxed);
        configured
    }

    /// Reserves queue space for a batch. A batch larger than the whole queue is accepted if the
    /// queue is empty.
    ///
    /// # Errors
    /// [`AppendError::Overloaded`], without waiting. Callers decide whether to wait.
    pub fn reserve(&self, bytes: usize, log: LogSpacePermit) -> Result<QueuePermit, AppendError> {
        let limit_bytes = self.parts.queue_bytes_max;
        let permits = u32::try_from(bytes.clamp(1, limit_bytes.max(1))).unwrap_or(u32::MAX);
        match self.queue_space.clone().try_acquire_many_owned(permits) {
            Ok(queue) => Ok(QueuePermit { _queue: queue, _log: log }),
            Err(_) => Err(AppendError::Overloaded { shard: self.parts.id, limit_bytes }),
        }
    }

    /// Queues a batch. Attempts of the same request have the same `request` number, so that a
    /// repeated one gets the answer of the first; 0 means that there is only one attempt. The
    /// permit is released together with the reply. Dropping the receiver does not cancel the
    /// append.
    pub fn append(
        &self,
        permit: QueuePermit,
        request: u64,
        bytes: Bytes,
        arrived: Duration,
        deadline: Duration,
    ) -> oneshot::Receiver<Result<AppendOutcome, AppendError>> {
        let (sender, answer) = oneshot::channel();
        let reply = Reply { sender, permit };
        // An actor that has ended drops the message, and the receiver sees the dropped sender.
        self.actor.deliver(Message::Append(Part { request, bytes, arrived, deadline, reply }));
        answer
    }

    /// The error for an append whose reply sender was dropped.
    pub fn stop_error(&self) -> AppendError {
        let shard = self.parts.id;
        match self.parts.stop.get() {
            Some(detail) if !self.parts.stop.may_restart() => {
                AppendError::Stopped { shard, detail }
            }
            _ => AppendError::NotLeader { shard, leader: None },
        }
    }

    /// Drops batches whose deadline has passed. Also proposes a tick (an entry that only advances
    /// time) if the passing of time would change the state.
    pub fn on_timer(&self) {
        self.actor.deliver(Message::Timer);
    }

    /// Waits until the queue is empty and every proposal has completed.
    pub async fn drained(&self) {
        let (done, drained) = oneshot::channel();
        self.actor.deliver(Message::Drain(done));
        // An error means that the actor has ended, so nothing is queued either.
        let _ = drained.await;
    }

    pub fn stop(&self) {
        self.actor.deliver(Message::Stop);
    }

    /// Makes the actor panic, as a bug would.
    #[cfg(feature = "faults")]
    pub fn panic(&self) {
        self.actor.deliver(Message::Panic);
    }
}
