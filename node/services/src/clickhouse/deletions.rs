//! Deletes from ClickHouse what was deleted here. That can take minutes, so it runs beside the
//! inserts. [`DeletionLog`] knows which events are due, and [`erasures`] which people.

pub(super) mod erasures;
mod saved;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::{Mutex, MutexGuard};
use tallymesh_clickhouse::backoff::Backoff;
use tallymesh_clickhouse::events::deletions::{DeletionLog, EventSet};
use tallymesh_clickhouse::server::{Failure, Replicas};
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::guards::TopFiles;

use super::{Export, explain};
use saved::SavedDeletions;

/// The state of this node's deletions.
pub(super) struct Deletions {
    saved: Arc<SavedDeletions>,
    /// Lets erasures and deletions by number take turns. One often leaves the other nothing to do.
    /// Repairs take a turn too, so that they never undo a deletion.
    pub turn: tokio::sync::Mutex<()>,
    saving: Task,
    erasing: Task,
    deleting: Task,
    rechecking: Task,
}

/// Work that is repeated for ever. Each task has its own backoff.
#[derive(Default)]
struct Task {
    /// Why the last attempt failed.
    failure: Mutex<Option<Failure>>,
}

impl Task {
    fn failure(&self) -> Option<Failure> {
        self.failure.lock().clone()
    }
}

impl Deletions {
    pub fn open(files: Arc<TopFiles>, cluster_id: &str) -> Self {
        Self {
            saved: Arc::new(SavedDeletions::open(files, cluster_id)),
            turn: tokio::sync::Mutex::default(),
            saving: Task::default(),
            erasing: Task::default(),
            deleting: Task::default(),
            rechecking: Task::default(),
        }
    }
}

impl Export {
    pub(super) fn deletion_log(&self) -> MutexGuard<'_, DeletionLog> {
        let mut log = self.deletions.saved.log.lock();
        log.enter_epoch(self.router.agreed().state().epoch);
        log
    }

    pub(super) fn pending_deleted_events(&self) -> u64 {
        self.deletions.saved.count()
    }

    /// What ClickHouse should have deleted and has not, for `/health`.
    pub(super) fn deletion_warnings(&self) -> Vec<String> {
        let failure = self.deletions.deleting.failure().or(self.deletions.rechecking.failure());
        let events = failure.map(|failure| {
            format!("deleted events may still be in ClickHouse {}", explain(&failure))
        });
        let unsaved = self.deletions.saving.failure().map(|failure| {
            format!("cannot save the deletions that wait for ClickHouse {}", explain(&failure))
        });
        [self.erasure_warning(), events, unsaved].into_iter().flatten().collect()
    }

    /// Carries out deletions until it is cancelled.
    pub(super) async fn keep_deleting(&self) {
        let Deletions { saving, erasing, deleting, rechecking, .. } = &self.deletions;
        tokio::join!(
            self.repeat(saving, "save what to delete", || self.save_pending()),
            self.repeat(erasing, "delete forgotten people", || self.erase_pending()),
            self.repeat(deleting, "delete events", || self.delete_next_batch()),
            self.repeat(rechecking, "look for deleted events", || self.recheck()),
        );
    }

    /// Saves the deletions of the last moments, once the export has stopped. If the node stays down
    /// for days, its shards forget them as soon as it is back.
    pub(crate) async fn save_last_deletions(&self) {
        let led = if self.exports_events { self.led() } else { Vec::new() };
        for shard in (0..self.router.shards()).map(ShardId) {
            // A node that stops has handed over its leadership.
            let was_led = led.contains(&shard) || self.deletion_log().has_observed(shard);
            if was_led
                && let Some(deleted) = self.router.local().glance(shard, |it| it.taken().clone())
            {
                self.deletion_log().observe(shard, &deleted);
            }
        }
        if let Err(error) = self.save_pending().await {
            tracing::warn!(%error, "cannot save the deletions that wait for ClickHouse");
        }
    }

    async fn save_pending(&self) -> Result<(), Failure> {
        let saved = self.deletions.saved.clone();
        let synced = async { tokio::task::spawn_blocking(move || saved.sync()).await? };
        synced.await.map_err(|error| Failure::passing(error.to_string()))
    }

    async fn repeat<F>(&self, task: &Task, what: &str, attempt: impl Fn() -> F)
    where
        F: Future<Output = Result<(), Failure>>,
    {
        let mut failures = 0;
        loop {
            tokio::time::sleep(Backoff::DELETIONS.pause(failures)).await;
            let result = attempt().await;
            *task.failure.lock() = result.clone().err();
            match result {
                Ok(()) => failures = 0,
                Err(error) => {
                    if failures == 0 {
                        tracing::warn!(%error, "cannot {what} in ClickHouse");
                    }
                    failures += 1;
                    // Preparing again needs all servers, and does not grant a right.
                    if !error.lacks_right() {
                        self.forget_after(&error).await;
                    }
                }
            }
        }
    }

    /// Returns the servers, unless their rows are newer than this cluster's log: a copy of a cluster
    /// must not delete the rows of the original.
    pub(super) async fn own_replicas(&self) -> Result<Arc<Replicas>, Failure> {
        if self.progress(self.led()).await?.is_empty() {
            let text = "this node deletes them once it leads a shard".to_owned();
            return Err(Failure::passing(text));
        }
        self.prepare().await
    }

    /// Gives events the epoch that their rows have in ClickHouse.
    fn as_exported(&self, events: EventSet) -> EventSet {
        let epoch = events.epoch.saturating_add(self.taken_over.load(Ordering::Relaxed));
        EventSet { epoch, ..events }
    }

    async fn delete_next_batch(&self) -> Result<(), Failure> {
        let _turn = self.deletions.turn.lock().await;
        let batch = self.deletion_log().next_batch();
        if batch.is_empty() {
            return Ok(());
        }
        match self.own_replicas().await {
            Ok(replicas) => {
                let events = &self.as_exported(batch.clone());
                replicas.on_each_shard(|one| one.delete_events(events)).await?;
            }
            // The next leader has deleted them.
            Err(_) if self.led().is_empty() && !self.has_events(batch.clone()).await? => {}
            Err(failure) => return Err(failure),
        }
        self.deletion_log().deleted(&batch, self.now_ms());
        Ok(())
    }

    async fn has_events(&self, events: EventSet) -> Result<bool, Failure> {
        // This also finds out about take-overs.
        self.progress(Vec::new()).await?;
        let (replicas, events) = (self.prepare().await?, &self.as_exported(events));
        let found = replicas.on_each_shard(|one| one.has_events(events));
        Ok(found.await?.contains(&true))
    }

    async fn recheck(&self) -> Result<(), Failure> {
        let due = self.deletion_log().due_recheck(self.now_ms());
        let Some((recheck, events)) = due else { return Ok(()) };
        let are_back = self.has_events(events).await?;
        if are_back {
            tracing::warn!(
                "a late insert restored deleted events in ClickHouse; deleting them again"
            );
        }
        self.deletion_log().rechecked(recheck, are_back, self.now_ms());
        Ok(())
    }
}
