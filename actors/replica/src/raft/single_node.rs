//! The replica of a node without peers. There is nobody to replicate to, so an entry is committed
//! once it is on the disk. All that remains of openraft's work is to write an entry, wait for its
//! sync and apply it. The next entry can be written during a sync, so everything that arrives while
//! the disk is busy shares one sync.
//!
//! The format of the log is openraft's. openraft creates the group, and applies the existing log
//! when the process starts. Then this replica takes over ([`SingleNodeReplica::take_over`]). If the
//! node joins a cluster later, openraft continues from the same log.

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::EntryPayload;
use openraft::storage::RaftLogStorage;
use parking_lot::Mutex;
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::StorageError;
use tallymesh_storage::wal::Wal;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

use super::log::codec;
use super::stop::ENDED;
use super::{
    Command, Entry, LogStore, Machine, RaftReplica, ReplicaRuntime, StateMachine, StopReason,
};
use crate::replicator::{Committed, Done, ReplicaStatus, Replicator, ReplicatorError};

/// After applying this many bytes, the task yields to others. Each entry counts as its size plus
/// [`YIELD_ENTRY_BYTES`].
const YIELD_BYTES_MIN: usize = 64 << 10;
const YIELD_ENTRY_BYTES: usize = 1 << 10;

pub struct SingleNodeReplica {
    inner: Arc<Inner>,
    /// The task that applies entries. Taken by the first call of `shutdown`.
    applying: Arc<tokio::sync::Mutex<Option<JoinHandle<()>>>>,
}

struct Inner {
    node: u64,
    shard: ShardId,
    /// The current term. It never changes, because there are no other candidates.
    term: u64,
    wal: Wal,
    /// Used to delete log entries after a snapshot.
    log: tokio::sync::Mutex<LogStore>,
    state: StateMachine,
    stop: StopReason,
    /// Entries that are written or being written, but not applied yet, in order. Bounded, because
    /// callers hold permits for them and the log's own queue has a limit.
    queue: Mutex<VecDeque<PendingEntry>>,
    /// This field and the next two are the indexes of the last entry that was submitted, synced and
    /// applied, respectively.
    last: AtomicU64,
    durable: AtomicU64,
    applied: AtomicU64,
    /// Index of the last entry that a snapshot covers.
    saved: watch::Sender<u64>,
    saving: Mutex<Saving>,
    /// Whether new commands are rejected. Only set while `queue` is locked.
    is_closed: AtomicBool,
    /// Notified when there is something to apply, or the replica ends.
    work: Notify,
}

#[derive(Default)]
struct Saving {
    task: Option<JoinHandle<()>>,
    is_running: bool,
    /// Whether another snapshot was requested in the meantime.
    is_requested_again: bool,
}

struct PendingEntry {
    index: u64,
    command: Bytes,
    done: Done,
}

impl SingleNodeReplica {
    /// Takes over from `raft` and shuts it down. `raft` must be the leader and have applied its
    /// whole log. `log` and `state` are the ones that it was opened with.
    ///
    /// # Errors
    /// Fails if `raft` is not the leader or has not applied its whole log.
    pub async fn take_over(
        raft: &RaftReplica,
        node: u64,
        wal: Wal,
        log: &LogStore,
        state: StateMachine,
        stop: StopReason,
    ) -> Result<Self, String> {
        raft.raft().shutdown().await.map_err(|e| e.to_string())?;
        let log = log.reopened().map_err(|e| e.to_string())?;
        let led = log.term_won_by(node).map_err(|e| e.to_string())?;
        let applied = state.shared().read().last_log_id.map_or(0, |id| id.index);
        let Some((term, last)) = led.filter(|(_, last)| *last == applied) else {
            return Err(format!(
                "expected to lead the group alone and to have applied the whole log, up to \
                 {applied}: {led:?}"
            ));
        };
        let saved = state.snapshots().current_index().unwrap_or(0);
        let inner = Arc::new(Inner {
            node,
            shard: stop.shard(),
            term,
            wal,
            log: tokio::sync::Mutex::new(log),
            state,
            stop,
            queue: Mutex::default(),
            last: AtomicU64::new(last),
            durable: AtomicU64::new(last),
            applied: AtomicU64::new(last),
            saved: watch::Sender::new(saved),
            saving: Mutex::default(),
            is_closed: AtomicBool::new(false),
            work: Notify::new(),
        });
        let applying = ReplicaRuntime::spawn_task(inner.clone().apply());
        Ok(Self { inner, applying: Arc::new(tokio::sync::Mutex::new(Some(applying))) })
    }
}

impl Inner {
    fn ended(&self) -> ReplicatorError {
        self.stop.error_for_callers(ENDED)
    }

    fn has_ended(&self) -> bool {
        self.is_closed.load(Ordering::Acquire) || self.stop.is_set()
    }

    /// Rejects new commands, and wakes the task that fails the pending ones.
    fn close(&self) {
        let _order = self.queue.lock();
        self.is_closed.store(true, Ordering::Release);
        self.work.notify_one();
    }

    /// Handles the result of writing an entry. Called on the log's thread, or within
    /// [`Wal::append`] if that rejects the entry. Takes no lock.
    fn on_written(&self, index: u64, result: Result<(), StorageError>) {
        match result {
            Ok(()) => drop(self.durable.fetch_max(index, Ordering::Release)),
            Err(error) => self.stop.set_by_storage(&error),
        }
        self.work.notify_one();
    }

    /// Applies synced entries in order until the replica stops. Then fails all pending ones.
    async fn apply(self: Arc<Self>) {
        let mut since_yield = 0;
        while !self.has_ended() {
            while let Some(PendingEntry { index, command, done }) = self.next_durable() {
                since_yield += command.len() + YIELD_ENTRY_BYTES;
                let entry = Entry {
                    log_id: codec::log_id(self.term, index),
                    payload: EntryPayload::Normal(Command(command)),
                };
                let outcome = match self.state.apply_one(entry) {
                    Ok(committed) => {
                        self.applied.store(index, Ordering::Release);
                        Ok(committed)
                    }
                    Err(_) => Err(self.ended()),
                };
                self.notify(done, outcome);
                if self.stop.is_set() {
                    break;
                }
                if since_yield >= YIELD_BYTES_MIN {
                    since_yield = 0;
                    tokio::task::yield_now().await;
                }
            }
            if !self.has_ended() {
                self.work.notified().await;
            }
        }
        let waiting = {
            let mut queue = self.queue.lock();
            self.is_closed.store(true, Ordering::Release);
            std::mem::take(&mut *queue)
        };
        waiting.into_iter().for_each(|waiting| self.notify(waiting.done, Err(self.ended())));
    }

    /// Passes an outcome to its callback. If the callback panics, the other callbacks are still
    /// called.
    fn notify(&self, done: Done, outcome: Result<Committed, ReplicatorError>) {
        if std::panic::catch_unwind(AssertUnwindSafe(|| done(outcome))).is_err() {
            self.stop.set(&"whoever waited for an entry panicked");
        }
    }

    fn next_durable(&self) -> Option<PendingEntry> {
        let durable = self.durable.load(Ordering::Acquire);
        self.queue.lock().pop_front_if(|first| first.index <= durable)
    }

    /// Writes a snapshot and deletes the log entries that it covers. Errors are recorded in `stop`.
    async fn save(&self) {
        if self.has_ended() {
            return;
        }
        let Ok(snapshot) = self.state.build_snapshot().await else { return };
        // If it was postponed, this is still the previous snapshot.
        let Some(last) = snapshot.meta.last_log_id.filter(|last| last.index > *self.saved.borrow())
        else {
            return;
        };
        if !self.has_ended() {
            let _ = self.log.lock().await.purge(last).await;
        }
        // The index is published last, because a waiting caller may request the next snapshot at
        // once.
        self.saved.send_replace(last.index);
    }

    async fn save_while_requested(self: Arc<Self>) {
        loop {
            self.save().await;
            // If the snapshot failed, this ends the applying task.
            self.work.notify_one();
            let mut saving = self.saving.lock();
            if !std::mem::take(&mut saving.is_requested_again) || self.has_ended() {
                saving.is_running = false;
                return;
            }
        }
    }
}

impl Replicator for SingleNodeReplica {
    fn submit(&self, command: Bytes, done: Done) {
        let inner = &self.inner;
        let mut queue = inner.queue.lock();
        if inner.has_ended() {
            drop(queue);
            return done(Err(inner.ended()));
        }
        let index = inner.last.load(Ordering::Relaxed) + 1;
        inner.last.store(index, Ordering::Release);
        let entry = codec::encode_own_command(
            inner.term,
            index,
            inner.applied.load(Ordering::Relaxed),
            command.clone(),
        );
        queue.push_back(PendingEntry { index, command, done });
        // The entry is appended while the queue is locked, so that entries are logged in the order
        // of the calls.
        let writing = inner.clone();
        inner.wal.append(
            inner.shard.0,
            vec![entry],
            Box::new(move |result| writing.on_written(index, result)),
        );
    }

    fn read_barrier(&self) -> BoxFuture<'static, Result<u64, ReplicatorError>> {
        // Every acknowledged write is applied, and no other node could have acknowledged one.
        let inner = &self.inner;
        futures::future::ready(if inner.has_ended() {
            Err(inner.ended())
        } else {
            Ok(inner.applied.load(Ordering::Acquire))
        })
        .boxed()
    }

    fn status(&self) -> ReplicaStatus {
        let inner = &self.inner;
        let has_ended = inner.has_ended();
        ReplicaStatus {
            leader: Some(inner.node),
            is_leader: !has_ended,
            term: inner.term,
            last_log_index: inner.last.load(Ordering::Acquire),
            committed_index: inner.applied.load(Ordering::Acquire),
            applied_index: inner.applied.load(Ordering::Acquire),
            snapshot_index: *inner.saved.borrow(),
            stopped: has_ended.then(|| inner.stop.get().unwrap_or_else(|| ENDED.to_owned())),
        }
    }

    fn trigger_snapshot(&self) {
        let mut saving = self.inner.saving.lock();
        if saving.is_running {
            saving.is_requested_again = true;
        } else if !self.inner.has_ended() {
            saving.is_running = true;
            saving.task =
                Some(ReplicaRuntime::spawn_task(self.inner.clone().save_while_requested()));
        }
    }

    fn wait_for_snapshot(&self) -> BoxFuture<'static, ()> {
        let mut saved = self.inner.saved.subscribe();
        let applied = self.inner.applied.load(Ordering::Acquire);
        async move {
            if saved.wait_for(|saved| *saved >= applied).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
        .boxed()
    }

    fn shutdown(&self) -> BoxFuture<'static, ()> {
        let (inner, applying) = (self.inner.clone(), self.applying.clone());
        async move {
            inner.close();
            let mut applying = applying.lock().await;
            let saving = inner.saving.lock().task.take();
            for task in applying.take().into_iter().chain(saving) {
                if let Err(error) = task.await {
                    tracing::warn!(
                        shard = %inner.shard,
                        %error,
                        "replica did not shut down cleanly"
                    );
                }
            }
            inner.state.snapshots().close().await;
        }
        .boxed()
    }
}

impl Drop for SingleNodeReplica {
    fn drop(&mut self) {
        self.inner.close();
    }
}

#[cfg(test)]
mod tests;
