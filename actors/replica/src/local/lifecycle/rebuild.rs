//! Rebuilds a replica that has stopped because of damaged files, from another replica's snapshot.
//!
//! The replica keeps its log and its vote, and a snapshot has only committed entries. So it breaks
//! no promise, any other replica will do as the source, and the group need not have a majority.
//! Its own files stay until the new snapshot is durable.

use std::sync::Arc;

use bytes::Bytes;
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::StorageError;
use tallymesh_storage::files::ShardFiles;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::wal::Wal;
use tokio::sync::OwnedMutexGuard;

use super::DIRECTORY_TIME_MAX;
use crate::local::open::last_entry_of;
use crate::local::replicas::Slot;
use crate::local::{LocalShards, ReplicaContext};
use crate::raft::log::codec::encode_vote;
use crate::raft::log::tombstone::synced;
use crate::raft::{ClosedReplica, LogEnd, StopReason, recovery, vote_for};

/// A closed replica that waits for the files of a snapshot. It is not opened meanwhile.
pub struct Rebuild {
    pub shard: ShardId,
    pub manifest: Bytes,
    /// Where the files go.
    pub files: ShardFiles,
    /// The lock of their directory.
    pub directory: Arc<OwnedMutexGuard<()>>,
    /// The names that were in it before.
    own_files: Vec<String>,
}

impl Rebuild {
    /// Deletes what was fetched in vain, or each attempt could leave a copy of the shard behind.
    fn clean_up(&self) -> Result<(), StorageError> {
        if self.files.read_manifest()?.as_ref() == Some(&self.manifest) {
            return Ok(());
        }
        self.files.abandon(self.own_files.iter().cloned().collect())
    }

    /// Leaves what was fetched to a replica that has opened meanwhile, and unlocks the directory.
    fn hand_over(self, to: &ShardFiles) -> Result<(), StorageError> {
        to.take_over_fetched(&self.files)
    }
}

impl LocalShards {
    /// Whether the replica here has stopped because of damaged files, but still has its log.
    pub fn needs_rebuild(&self, shard: ShardId) -> bool {
        self.damage_of(shard).is_some()
            && self.log_works().is_ok()
            && LogEnd::new(&self.inner.log, shard).last().is_ok()
    }

    fn damage_of(&self, shard: ShardId) -> Option<StopReason> {
        self.slot(shard)?.stop().filter(|stop| stop.is_damaged()).cloned()
    }

    /// Closes a damaged replica, so that the files of a snapshot can be fetched for it.
    ///
    /// # Errors
    /// Why this snapshot cannot rebuild it.
    pub async fn begin_rebuild(&self, shard: ShardId, manifest: Bytes) -> Result<Rebuild, String> {
        let _changing = self.lock_replicas().await;
        let stop = self.damage_of(shard).ok_or("the replica has opened after all")?;
        let directory = tokio::time::timeout(DIRECTORY_TIME_MAX, self.lock_directory(shard)).await;
        let directory = Arc::new(directory.ok().flatten().ok_or("its directory is in use")?);
        self.close_stopped(shard, &stop).await;
        let files = self.open_files(shard, None).await.map_err(|e| e.to_string())?;
        let own_files = self.options().disk.list(files.dir()).map_err(|e| e.to_string())?;
        let rebuild = Rebuild { shard, manifest, files, directory, own_files };
        self.prepare_log(&rebuild).await.map_err(|e| e.to_string())?;
        Ok(rebuild)
    }

    /// Installs the snapshot if its files were `fetched`, and opens the replica.
    ///
    /// # Errors
    /// Why the replica is still stopped.
    pub async fn finish_rebuild(
        &self,
        rebuild: Rebuild,
        fetched: Result<(), String>,
        context: ReplicaContext,
    ) -> Result<(), String> {
        let (shard, _changing) = (rebuild.shard, self.lock_replicas().await);
        // A recovery may have opened the replica, or written to its log.
        if !matches!(self.slot(shard), Some(Slot::Stopped(_))) {
            // Only the replica knows whether it needs a file that has just arrived. It deletes the
            // others like those of any abandoned transfer.
            if let Some(running) = self.shard(shard) {
                let files = running.parts.snapshots.files().clone();
                self.options().blocking.run(move || drop(rebuild.hand_over(&files))).await?;
            }
            return Err("the replica has opened after all".to_owned());
        }
        let prepared = self.prepare_log(&rebuild).await;
        let options = self.options().shard_options();
        let replace = move || {
            let install = |()| {
                ShardState::replace_saved(&rebuild.files, &rebuild.manifest, options, |_| Ok(()))
            };
            let installed =
                fetched.and_then(|()| prepared.and_then(install).map_err(|e| e.to_string()));
            // Best effort: the rest is deleted when the replica opens.
            installed.inspect_err(|_| drop(rebuild.clean_up()))
        };
        self.options().blocking.run(replace).await??;
        self.inner.replicas.set(shard, Slot::Elsewhere { shard });
        self.open_replica(shard, context).await;
        self.why_stopped(shard).map_or(Ok(()), Err)
    }

    /// Checks that the log can continue after the snapshot, and brings the vote up to its term.
    async fn prepare_log(&self, rebuild: &Rebuild) -> Result<(), StorageError> {
        let refused = |why: &str| StorageError::Invalid(why.to_owned());
        let (log, shard) = (&self.inner.log, rebuild.shard);
        let last = last_entry_of(&rebuild.files, &rebuild.manifest)?;
        let last = last.ok_or_else(|| refused("the other replica is empty"))?;
        let (own, term) = (ClosedReplica::of(log, shard)?, last.leader_id.term);
        if own.has_log && recovery::was_recovered(own.term.min(term), own.term.max(term)) {
            return Err(refused("the shard was recovered without one of the two replicas"));
        }
        LogEnd::new(log, shard).check_follows(last)?;
        if own.term < term {
            enter_term(log, shard, term).await?;
        }
        Ok(())
    }
}

/// Records a term without a vote, because no replica may have an entry from a later term than it
/// knows.
pub(super) async fn enter_term(log: &Wal, group: ShardId, term: u64) -> Result<(), StorageError> {
    let vote = encode_vote(&vote_for(term, None))?;
    synced(|done| log.vote(group.0, vote, done)).await
}

#[cfg(test)]
mod tests {
    use tallymesh_storage::disk::{Disk, SimDisk};
    use tallymesh_storage::files::ImmutableFiles;

    use super::*;

    #[test]
    fn failed_rebuild_leaves_only_its_own_files_even_if_the_snapshot_is_unreadable() {
        let disk = SimDisk::new();
        let mut files = ShardFiles::open(Arc::new(disk.clone()), "/0").expect("opens");
        let [own, fetched] = ["keys", "open"].map(|kind| files.write(kind, b"x").expect("writes"));
        files.expect_also(vec![own.clone(), fetched]);
        let lock = Arc::new(tokio::sync::Mutex::new(()));
        let rebuild = Rebuild {
            shard: ShardId(0),
            manifest: Bytes::new(),
            files,
            directory: Arc::new(lock.try_lock_owned().expect("is free")),
            own_files: vec![own.name],
        };
        rebuild.clean_up().expect("deletes");
        assert_eq!(disk.list(rebuild.files.dir()).expect("lists"), rebuild.own_files);
    }

    #[test]
    fn replica_that_has_opened_meanwhile_keeps_only_the_fetched_files_that_it_needs() {
        let disk = SimDisk::new();
        let open = || ShardFiles::open(Arc::new(disk.clone()), "/0").expect("opens");
        let (mut of_rebuild, of_replica) = (open(), open());
        let needed = of_rebuild.write("keys", b"x").expect("writes");
        of_replica.adopt(Some(1), [needed.name.clone()].into()).expect("opens");
        let in_vain = of_rebuild.write("open", b"x").expect("writes");
        of_rebuild.expect_also(vec![needed.clone(), in_vain]);
        of_replica.take_over_fetched(&of_rebuild).expect("takes over");
        of_replica.abandon([].into()).expect("deletes");
        assert_eq!(disk.list(of_replica.dir()).expect("lists"), [needed.name]);
    }
}
