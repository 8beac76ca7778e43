//! Opens, repairs, closes and removes the replicas of this node.

pub(super) mod rebuild;
pub(super) mod salvage;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::shard_settings::ShardSettings;
use tallymesh_storage::files::ShardFiles;
use tokio::sync::{MutexGuard, OwnedMutexGuard};

use super::replicas::{Replica, Slot};
use super::{LocalShards, ReplicaContext};
use crate::raft::log::tombstone;
use crate::raft::{ClosedReplica, LogEnd, LogId, Peer, StopReason, recovery};
use crate::replicator::Replicator;
use crate::shard::Shard;

/// Maximum wait for the lock of a shard's directory. After that the removal is tried again later.
const DIRECTORY_TIME_MAX: Duration = Duration::from_millis(100);
/// Time allowed for a replica to write a snapshot before it is closed.
const SNAPSHOT_TIME_MAX: Duration = Duration::from_millis(400);
/// Timeout for a shard to apply new settings. After that the change is tried again later.
const SETTINGS_TIME_MAX: Duration = Duration::from_secs(2);
/// Time after which a snapshot is requested again, if the last request was ignored.
const TRIGGER_INTERVAL: Duration = Duration::from_secs(1);

/// Statistics on the closed replicas whose data was deleted since the node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RemovedReplicas {
    pub replicas: u64,
    /// Size of the deleted files. Log entries are deleted later, with their segments.
    pub bytes: u64,
    /// Number of failed attempts. Each is retried.
    pub failures: u64,
}

/// Writes a snapshot with everything that the replica has applied by now.
///
/// # Errors
/// The replica has stopped first.
pub async fn save_now(replica: &dyn Replicator) -> Result<(), String> {
    let mut written = replica.wait_for_snapshot();
    loop {
        // A snapshot that is already being written may lack the newest entries, and the request is
        // ignored until it is finished.
        replica.trigger_snapshot();
        if tokio::time::timeout(TRIGGER_INTERVAL, &mut written).await.is_ok() {
            return Ok(());
        }
        if let Some(why) = replica.status().stopped {
            return Err(why);
        }
    }
}

impl LocalShards {
    /// Takes the lock that must be held while replicas of this node are opened or closed.
    pub async fn lock_replicas(&self) -> MutexGuard<'_, ()> {
        self.inner.replicas_lock.lock().await
    }

    /// Takes the lock that must be held while files are written to a shard's directory or deleted
    /// from it. Returns `None` if there is no such shard.
    pub async fn lock_directory(&self, shard: ShardId) -> Option<OwnedMutexGuard<()>> {
        self.inner.replicas.lock_directory(shard).await
    }

    /// Opens a replica whose Raft group has members on other nodes. If that fails, the shard is
    /// marked as stopped, with the reason in its status.
    pub async fn open_replica(&self, shard: ShardId, context: ReplicaContext) {
        if self.remains(shard).is_some_and(|remains| remains.is_being_removed())
            && let Err(error) = self.remove_closed_replica(shard).await
        {
            tracing::warn!(
                %shard,
                error,
                "an earlier replica is not completely removed yet: the shard will be opened after \
                 that"
            );
            return;
        }
        let before = match self.slot(shard) {
            Some(Slot::Stopped(stop)) if stop.is_poisoned() || !stop.is_due() => return,
            // Opening it would delete the files that are arriving to rebuild it.
            Some(Slot::Stopped(_)) if self.inner.replicas.is_directory_locked(shard) => return,
            Some(Slot::Stopped(stop)) => Some(stop),
            _ => None,
        };
        self.inner.log.take_up(shard.0);
        let stop = before.as_ref().map_or_else(|| StopReason::new(shard), StopReason::next);
        match self.open_member(context, stop).await {
            Ok(replica) => self.inner.replicas.set(shard, Slot::Running(replica)),
            Err(stop) => {
                if before.is_none() {
                    tracing::error!(%shard, error = stop.get(), "replica cannot be opened");
                }
                self.register_stopped(stop);
            }
        }
    }

    /// Closes the replica. Its files and its vote are kept.
    pub async fn close_replica(&self, shard: ShardId) {
        let Some(running) = self.leave_group(shard) else { return };
        // Without a snapshot, the closed replica would keep the log from being truncated.
        running.parts.replica.trigger_snapshot();
        let _ = tokio::time::timeout(SNAPSHOT_TIME_MAX, running.parts.replica.wait_for_snapshot())
            .await;
        running.parts.snapshots.release_log();
        self.end_replica(shard, &running).await;
        self.inner.log.set_aside(shard.0);
    }

    /// Stops answering the other members of the Raft group.
    fn leave_group(&self, shard: ShardId) -> Option<Arc<Shard>> {
        let running = self.shard(shard)?;
        self.inner
            .replicas
            .set(shard, Slot::Running(Replica { shard: running.clone(), member: None }));
        Some(running)
    }

    async fn end_replica(&self, shard: ShardId, running: &Shard) {
        self.inner.replicas.set(shard, Slot::Elsewhere { shard });
        running.stop();
        running.parts.replica.shutdown().await;
    }

    /// Closes a shard that has stopped, so that it can be opened again.
    pub async fn close_stopped(&self, shard: ShardId, stop: &StopReason) {
        if let Some(running) = self.shard(shard) {
            self.end_replica(shard, &running).await;
            self.inner.replicas.set(shard, Slot::Stopped(stop.clone()));
        }
    }

    /// Checks that the log of the local replica can continue after another replica's snapshot.
    ///
    /// # Errors
    /// Why it cannot.
    pub fn can_follow(&self, shard: ShardId, manifest: &[u8]) -> Result<(), String> {
        let running = self.shard(shard).ok_or("this node has no replica of the shard")?;
        running.parts.snapshots.check_follows(manifest, &LogEnd::new(&self.inner.log, shard))
    }

    /// Replaces the state of the local replica with another replica's snapshot, whose files are
    /// already in its directory. The log and the vote are kept, and log entries after the snapshot
    /// are applied again.
    ///
    /// # Errors
    /// On failure, returns the reason and leaves the replica unchanged.
    pub async fn replace_state(
        &self,
        shard: ShardId,
        manifest: Bytes,
        context: ReplicaContext,
    ) -> Result<(), String> {
        let running = self.shard(shard).ok_or("this node has no replica of the shard")?;
        let log = LogEnd::new(&self.inner.log, shard);
        // The log may have been truncated beyond this snapshot while it was transferred. Then the
        // replica stays open, and keeps the received files for the next attempt.
        running.parts.snapshots.check_follows(&manifest, &log)?;
        // No snapshot is written first: it would truncate the log, which has to continue from the
        // received one.
        self.end_replica(shard, &running).await;
        let replaced = running.parts.snapshots.replace(manifest, log).await;
        self.open_replica(shard, context).await;
        replaced
    }

    /// Returns what is left of a replica that was moved to another node, or `None` while the
    /// replica is open on this node.
    pub fn remains(&self, shard: ShardId) -> Option<ClosedReplica> {
        let is_elsewhere = matches!(self.slot(shard), Some(Slot::Elsewhere { .. }));
        // The remains of a group that was stopped because of damage are kept for repair.
        is_elsewhere.then(|| ClosedReplica::of(&self.inner.log, shard).ok()).flatten()
    }

    /// Returns the id of this node's last log entry for a Raft group. `None` if it has no usable
    /// log.
    ///
    /// # Errors
    /// An obstacle hides what this node has of the group.
    pub fn last_of(&self, group: ShardId) -> Result<Option<LogId>, String> {
        if let Some(why) = self.slot(group).and_then(|slot| slot.stop()?.obstacle()) {
            return Err(why);
        }
        match LogEnd::new(&self.inner.log, group).last() {
            Err(error) if error.obstacle().is_some() => Err(error.to_string()),
            last => Ok(last.ok().flatten()),
        }
    }

    /// Number of events that the replica on this node has counted, and its newest log time. `None`
    /// if there is no replica, or it has received nothing.
    pub fn copy_here(&self, shard: ShardId) -> Option<(u64, i64)> {
        let running = self.shard(shard)?;
        // A follower applies nothing of its log until it hears what is committed.
        let has_log = self.last_of(shard).is_ok_and(|last| last.is_some());
        let applied = running.parts.state.read();
        (has_log || applied.last_log_id.is_some())
            .then(|| (applied.state.counters().events, applied.state.log_time_ms()))
    }

    /// Why the replica on this node has stopped, unless it is expected to restart by itself.
    pub fn why_stopped(&self, shard: ShardId) -> Option<String> {
        self.slot(shard)?.stop().filter(|stop| !stop.may_restart())?.get()
    }

    /// Whether the replica here has stopped or was closed, and its group has been recovered without
    /// it, as the term of its leader shows.
    pub fn was_given_up(&self, shard: ShardId, leader_term: u64) -> bool {
        let is_older =
            |own: ClosedReplica| own.has_log && recovery::was_recovered(own.term, leader_term);
        (self.why_stopped(shard).is_some() || self.remains(shard).is_some())
            && self.log_works().is_ok()
            && ClosedReplica::of(&self.inner.log, shard).is_ok_and(is_older)
    }

    /// Empties a replica that was given up. Its files are moved aside, because they may be the last
    /// copy, and most of them may be intact.
    ///
    /// # Errors
    /// Why it failed. No file is lost, and it can be retried.
    pub async fn discard_replica(&self, shard: ShardId) -> Result<(), String> {
        if let Some(stop) = self.slot(shard).and_then(|slot| slot.stop().cloned()) {
            self.close_stopped(shard, &stop).await;
        }
        let directory = tokio::time::timeout(DIRECTORY_TIME_MAX, self.lock_directory(shard)).await;
        let _directory = directory.map_err(|_| "its directory is in use".to_owned())?;
        let (options, log) = (self.options(), &self.inner.log);
        let term = ClosedReplica::of(log, shard).map_err(|e| e.to_string())?.term;
        let to = options.data_dir.join(format!("damaged/{shard}-{term}"));
        let (disk, from) = (options.disk.clone(), options.shard_dir(shard));
        let moved = options.blocking.run(move || ShardFiles::move_all(&*disk, &from, &to)).await;
        moved.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
        tracing::warn!(%shard, "moved a replica that was given up to the folder `damaged`");
        self.inner.replicas.set(shard, Slot::Elsewhere { shard });
        let (disk, dir) = (options.disk.clone(), options.shard_dir(shard));
        let removed = tombstone::remove(log, shard, disk, dir, options.blocking).await;
        removed.map(drop).map_err(|e| e.to_string())
    }

    /// Recovers a shard that has lost its majority: the replica on this node becomes the only
    /// voter. If there is none, the shard starts empty. See [`recovery`].
    ///
    /// # Errors
    /// On failure, returns the reason. The recovery can be retried.
    pub async fn recover_as_only_voter(
        &self,
        shard: ShardId,
        address: String,
        epoch: u32,
        context: ReplicaContext,
    ) -> Result<(), String> {
        self.close_replica(shard).await;
        // Opens the replica even if it had stopped for good, because an operator asked for it.
        self.inner.replicas.set(shard, Slot::Elsewhere { shard });
        self.inner.log.take_up(shard.0);
        let forced = recovery::make_only_voter(
            &self.inner.log,
            shard,
            context.member,
            Peer { address },
            Vec::new(),
            epoch,
        )
        .await;
        self.open_replica(shard, context).await;
        forced.map_err(|e| e.to_string())
    }

    /// Deletes what is left of a closed replica; see `tombstone::remove`.
    ///
    /// # Errors
    /// Why it failed. The next attempt continues where this one stopped.
    pub async fn remove_closed_replica(&self, shard: ShardId) -> Result<(), String> {
        let removed = self.try_to_remove(shard).await;
        let mut so_far = self.inner.removed.lock();
        match removed {
            Ok(Some(bytes)) => {
                (so_far.replicas, so_far.bytes) = (so_far.replicas + 1, so_far.bytes + bytes);
                tracing::info!(
                    %shard, bytes, "deleted the remaining data of a replica that was moved away"
                );
                Ok(())
            }
            Ok(None) => Ok(()),
            Err(why) => {
                so_far.failures += 1;
                Err(why)
            }
        }
    }

    /// Deletes the data of a removed replica. Returns the size of the deleted files, or `None` if
    /// there was nothing to delete.
    async fn try_to_remove(&self, shard: ShardId) -> Result<Option<u64>, String> {
        let directory = tokio::time::timeout(DIRECTORY_TIME_MAX, self.lock_directory(shard)).await;
        let _directory =
            directory.map_err(|_| "the directory is still receiving files".to_owned())?;
        let (disk, dir) = (self.options().disk.clone(), self.options().shard_dir(shard));
        let remains = ClosedReplica::of(&self.inner.log, shard).map_err(|e| e.to_string())?;
        let is_empty = !disk.exists(&dir) || disk.list(&dir).is_ok_and(|files| files.is_empty());
        if is_empty && !remains.has_log && !remains.is_being_removed() {
            return Ok(None);
        }
        let removed =
            tombstone::remove(&self.inner.log, shard, disk, dir, self.options().blocking).await;
        removed.map(Some).map_err(|e| e.to_string())
    }

    /// Returns statistics on the closed replicas whose data was deleted from this node.
    pub fn removed(&self) -> RemovedReplicas {
        *self.inner.removed.lock()
    }

    /// Applies the cluster's current settings to a shard that this node leads. If the entry is
    /// still waiting for a majority, returns the last index of the log.
    pub async fn sync_settings(&self, shard: ShardId, wanted: &ShardSettings) -> Option<u64> {
        let running = self.shard(shard)?;
        let is_behind = || match running.parts.state.try_read() {
            // This node may still have older settings, but the shard must never go back to them.
            // Otherwise it would again accept batches that it has to refuse as stale.
            Some(applied) => {
                let its = applied.state.settings();
                its.would_change(wanted) && its.definitions_version <= wanted.definitions_version
            }
            None => false,
        };
        if !is_behind() {
            return None;
        }
        // Checks again after all entries of earlier leaders are applied.
        let caught_up =
            tokio::time::timeout(SETTINGS_TIME_MAX, running.parts.replica.read_barrier()).await;
        if !matches!(caught_up, Ok(Ok(_))) || !is_behind() {
            return None;
        }
        // Without a majority this would wait for ever, and block the node's shutdown.
        match tokio::time::timeout(SETTINGS_TIME_MAX, running.parts.configure(wanted)).await {
            Ok(Ok(())) => None,
            Ok(Err(error)) => {
                tracing::info!(
                    %shard, error, "could not update the shard's settings; retrying"
                );
                None
            }
            Err(_) => {
                tracing::info!(%shard, "new settings of the shard are waiting for a majority");
                Some(running.parts.replica.status().last_log_index)
            }
        }
    }
}
