//! Deletes replicas that were moved to other nodes, without breaking the promises they made.
//!
//! If a replica lost its log and then voted as if it had never had one, it could help to elect a
//! leader that lacks entries which the replica had acknowledged. So the node's log keeps two things
//! of a removed replica: its vote, and its last entry ([`ReplicaTombstone`]). If the shard is
//! placed here again, the replica starts empty, as a learner. It takes no part in elections until
//! its log has reached that entry ([`VoteThreshold`]).
//!
//! The tombstone is written before anything is deleted, and completed afterwards. So an interrupted
//! removal is continued, and no replica is opened before it is complete.

use std::path::PathBuf;
use std::sync::Arc;

use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::StorageError;
use tallymesh_storage::disk::Disk;
use tallymesh_storage::files::ShardFiles;
use tallymesh_storage::wal::{Done, Wal};
use tokio::sync::oneshot;

use super::codec::{self, ReplicaTombstone};
use super::end::LogEnd;
use crate::raft::{Blocking, LogId};

/// What is left of a closed replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClosedReplica {
    /// The term of the replica's last vote.
    pub term: u64,
    pub tombstone: Option<ReplicaTombstone>,
    /// Whether the replica has log entries, or a marker of purged entries.
    pub has_log: bool,
}

impl ClosedReplica {
    /// Reads what is left of a replica.
    ///
    /// # Errors
    /// Fails if the data cannot be read, or if the group was stopped because of damage.
    pub fn of(wal: &Wal, shard: ShardId) -> Result<Self, StorageError> {
        let state = wal.state(shard.0)?;
        let vote = state.vote.map(|vote| codec::decode_vote(&vote)).transpose()?;
        let tombstone = state.meta.map(|meta| codec::decode_tombstone(&meta)).transpose()?;
        let has_log = state.entries.is_some() || state.purged.is_some();
        Ok(Self { term: vote.map_or(0, |vote| vote.leader_id.term), tombstone, has_log })
    }

    pub fn is_being_removed(&self) -> bool {
        self.tombstone.is_some_and(|tombstone| !tombstone.is_removed)
    }
}

/// The entry that the log of a removed replica has to reach before it votes or starts an election.
#[derive(Clone)]
pub struct VoteThreshold {
    end: LogEnd,
    last: LogId,
}

impl VoteThreshold {
    /// Reads the vote threshold of a shard. `None` if no replica of this shard was ever removed
    /// here.
    ///
    /// # Errors
    /// Fails if the data cannot be read or a removal is incomplete.
    pub fn of(wal: &Wal, shard: ShardId) -> Result<Option<Self>, StorageError> {
        let remains = ClosedReplica::of(wal, shard)?;
        if remains.is_being_removed() {
            return Err(StorageError::Invalid(format!(
                "an earlier replica of shard {shard} is not completely removed yet"
            )));
        }
        let last = remains.tombstone.and_then(|tombstone| tombstone.last);
        Ok(last.map(|last| Self { end: LogEnd::new(wal, shard), last }))
    }

    pub fn is_reached(&self) -> bool {
        self.end.last().is_ok_and(|last| last >= Some(self.last))
    }
}

/// Deletes a closed replica: first the files in its directory, then its log. The caller has to make
/// sure that the group does not need it, and that nobody writes to its directory. Can be repeated
/// if it is interrupted. Returns the size of the deleted files.
///
/// # Errors
/// Fails on a disk or log error. The next attempt continues where this one stopped.
pub async fn remove(
    wal: &Wal,
    shard: ShardId,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    blocking: Blocking,
) -> Result<u64, StorageError> {
    let before = wal.state(shard.0)?.meta.map(|meta| codec::decode_tombstone(&meta)).transpose()?;
    let last = LogEnd::new(wal, shard).last()?.max(before.and_then(|before| before.last));
    let note = async |is_removed| {
        let meta = codec::encode_tombstone(&ReplicaTombstone { is_removed, last })?;
        synced(|done| wal.meta(shard.0, meta, done)).await
    };
    note(false).await?;
    let removed = blocking.run(move || ShardFiles::remove_all(&*disk, &dir)).await;
    let bytes = removed
        .map_err(|e| StorageError::Invalid(format!("deleting a replica's files failed: {e}")))??;
    synced(|done| wal.forget(shard.0, done)).await?;
    note(true).await?;
    Ok(bytes)
}

pub(crate) async fn synced(request: impl FnOnce(Done)) -> Result<(), StorageError> {
    let (sender, receiver) = oneshot::channel();
    request(Box::new(move |result| {
        // The caller may have gone.
        let _ = sender.send(result);
    }));
    receiver.await.unwrap_or_else(|_| Err(StorageError::Poisoned("the log was closed".to_owned())))
}

#[cfg(test)]
mod tests;
