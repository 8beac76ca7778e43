//! Deletes from ClickHouse what was deleted here. That can take minutes, so it runs beside the
//! inserts. [`DeletionLog`] knows which events are due, and [`erasures`] which people.

mod erasures;
mod saved;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::{Mutex, MutexGuard};
use tallymesh_clickhouse::backoff::Backoff;
use tallymesh_clickhouse::events::deletions::{DeletionLog, EventSet};
use tallymesh_clickhouse::server::{Failure, Replicas};
use tallymesh_storage::disk::Disk;

use super::{Export, explain};
use saved::SavedDeletions;

/// The state of this node's deletions.
pub(super) struct Deletions {
    log: Mutex<DeletionLog>,
    saved: SavedDeletions,
    /// Why the last attempt to delete events failed, and the last one to delete people.
    event_failure: Mutex<Option<Failure>>,
    erasure_failure: Mutex<Option<Failure>>,
}

impl Deletions {
    pub fn open(disk: Arc<dyn Disk>, data_dir: &Path, cluster_id: &str) -> Self {
        let (saved, pending) = SavedDeletions::open(disk, data_dir, cluster_id);
        Self {
            log: Mutex::new(DeletionLog::resume(pending)),
            saved,
            event_failure: Mutex::default(),
            erasure_failure: Mutex::default(),
        }
    }
}

impl Export {
    pub(super) fn deletion_log(&self) -> MutexGuard<'_, DeletionLog> {
        let mut log = self.deletions.log.lock();
        log.enter_epoch(self.router.agreed().state().epoch);
        log
    }

    /// What ClickHouse should have deleted and has not, for `/health`.
    pub(super) fn deletion_warnings(&self) -> Vec<String> {
        let failure = self.deletions.event_failure.lock().clone();
        let events = failure.map(|failure| {
            format!("deleted events may still be in ClickHouse {}", explain(&failure))
        });
        self.erasure_warning().into_iter().chain(events).collect()
    }

    /// Carries out deletions until it is cancelled.
    pub(super) async fn keep_deleting(&self) {
        let mut failures = 0;
        loop {
            tokio::time::sleep(Backoff::DELETIONS.pause(failures)).await;
            // People come first, which often leaves nothing to delete by number.
            let erased = self.erase_pending().await;
            record(&self.deletions.erasure_failure, &erased, "forgotten people");
            let deleted = self.delete_pending().await.and(self.recheck().await);
            record(&self.deletions.event_failure, &deleted, "events");
            match erased.and(deleted) {
                Ok(()) => failures = 0,
                Err(failure) => {
                    failures += 1;
                    self.forget_after(&failure).await;
                }
            }
        }
    }

    /// Returns the servers, unless their rows are newer than this cluster's log: a copy of a cluster
    /// must not delete the rows of the original.
    async fn own_replicas(&self) -> Result<Arc<Replicas>, Failure> {
        if self.progress(self.led()).await?.is_empty() {
            let text = "this node deletes them once it leads a shard".to_owned();
            return Err(Failure { passes: true, code: None, text });
        }
        self.prepare().await
    }

    /// Gives events the epoch that their rows have in ClickHouse.
    fn as_exported(&self, events: EventSet) -> EventSet {
        let epoch = events.epoch.saturating_add(self.taken_over.load(Ordering::Relaxed));
        EventSet { epoch, ..events }
    }

    async fn delete_pending(&self) -> Result<(), Failure> {
        let pending = self.deletion_log().pending().clone();
        self.deletions.saved.save(&pending).await;
        if pending.is_empty() {
            return Ok(());
        }
        match self.own_replicas().await {
            Ok(replicas) => {
                let events = &self.as_exported(pending.clone());
                replicas
                    .on_each_shard(|one| async move { one.delete_events(events).await })
                    .await?;
            }
            // The next leader has deleted them.
            Err(_) if self.led().is_empty() && !self.has_events(pending.clone()).await? => {}
            Err(failure) => return Err(failure),
        }
        self.deletion_log().deleted(&pending, self.now_ms());
        Ok(())
    }

    async fn has_events(&self, events: EventSet) -> Result<bool, Failure> {
        // This also finds out about take-overs.
        self.progress(Vec::new()).await?;
        let (replicas, events) = (self.prepare().await?, &self.as_exported(events));
        let found = replicas.on_each_shard(|one| async move { one.has_events(events).await });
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

/// Keeps the result of an attempt, and logs the first failure of a series.
fn record(last: &Mutex<Option<Failure>>, result: &Result<(), Failure>, what: &str) {
    let before = std::mem::replace(&mut *last.lock(), result.clone().err());
    if let (None, Err(error)) = (before, result) {
        tracing::warn!(%error, what, "cannot delete from ClickHouse");
    }
}
