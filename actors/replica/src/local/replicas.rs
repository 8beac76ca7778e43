//! The table of this node's replicas. It has a `Slot` for each shard of the cluster, which says
//! whether the replica here is running or stopped, or whether the shard is only on other nodes.

use std::sync::Arc;

use parking_lot::RwLock;
use tallymesh_protocol::hash::ShardId;
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::raft::peers::{Behind, GaveDamaged, ReplicaServer};
use crate::raft::{RaftReplica, StopReason};
use crate::shard::Shard;

/// The state of one shard on this node.
#[derive(Clone)]
pub enum Slot {
    Running(Replica),
    /// The replica stopped or could not be opened. Other shards are not affected.
    Stopped(StopReason),
    /// All replicas are on other nodes.
    Elsewhere {
        shard: ShardId,
    },
}

/// An open replica. Clones refer to the same one.
#[derive(Clone)]
pub struct Replica {
    pub shard: Arc<Shard>,
    /// The replica's membership in its Raft group. `None` on a single node, and while the replica
    /// is being closed and no longer takes part in the group.
    pub member: Option<Arc<Member>>,
}

/// Membership of a replica in a Raft group with members on other nodes.
pub struct Member {
    pub raft: Arc<RaftReplica>,
    pub server: ReplicaServer,
    /// Which other voters have a longer log.
    pub behind: Behind,
    /// Whether another node received damaged files from this replica.
    pub gave_damaged: GaveDamaged,
}

impl Slot {
    /// The stop reason of the replica on this node.
    pub fn stop(&self) -> Option<&StopReason> {
        match self {
            Self::Running(replica) => Some(&replica.shard.parts.stop),
            Self::Stopped(stop) => Some(stop),
            Self::Elsewhere { .. } => None,
        }
    }

    pub fn running(&self) -> Option<&Arc<Shard>> {
        match self {
            Self::Running(replica) => Some(&replica.shard),
            Self::Stopped(_) | Self::Elsewhere { .. } => None,
        }
    }

    pub fn member(&self) -> Option<&Arc<Member>> {
        match self {
            Self::Running(replica) => replica.member.as_ref(),
            Self::Stopped(_) | Self::Elsewhere { .. } => None,
        }
    }
}

struct ShardEntry {
    slot: RwLock<Slot>,
    /// Held while files are written to the shard's directory or deleted from it.
    directory: Arc<Mutex<()>>,
}

/// One entry for each shard of the cluster. Clones refer to the same entries.
#[derive(Clone)]
pub struct Replicas(Arc<[ShardEntry]>);

impl Replicas {
    /// Creates the table with no replica open.
    pub fn new(shards: u16) -> Self {
        let entry = |shard| ShardEntry {
            slot: RwLock::new(Slot::Elsewhere { shard }),
            directory: Arc::default(),
        };
        Self((0..shards).map(ShardId).map(entry).collect())
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    pub fn get(&self, shard: ShardId) -> Option<Slot> {
        self.0.get(usize::from(shard.0)).map(|entry| entry.slot.read().clone())
    }

    pub fn set(&self, shard: ShardId, slot: Slot) {
        if let Some(entry) = self.0.get(usize::from(shard.0)) {
            *entry.slot.write() = slot;
        }
    }

    pub fn all(&self) -> Vec<Slot> {
        self.0.iter().map(|entry| entry.slot.read().clone()).collect()
    }

    pub fn running(&self) -> Vec<Arc<Shard>> {
        self.0.iter().filter_map(|entry| entry.slot.read().running().cloned()).collect()
    }

    pub fn shard(&self, shard: ShardId) -> Option<Arc<Shard>> {
        self.0.get(usize::from(shard.0))?.slot.read().running().cloned()
    }

    pub fn member(&self, shard: ShardId) -> Option<Arc<Member>> {
        self.0.get(usize::from(shard.0))?.slot.read().member().cloned()
    }

    pub fn members(&self) -> Vec<(ShardId, Arc<Member>)> {
        (0..)
            .map(ShardId)
            .zip(self.0.iter())
            .filter_map(|(shard, entry)| Some((shard, entry.slot.read().member()?.clone())))
            .collect()
    }

    pub fn is_directory_locked(&self, shard: ShardId) -> bool {
        self.0.get(usize::from(shard.0)).is_some_and(|entry| entry.directory.try_lock().is_err())
    }

    /// Locks a shard's directory. Returns `None` if there is no such shard.
    pub async fn lock_directory(&self, shard: ShardId) -> Option<OwnedMutexGuard<()>> {
        let entry = self.0.get(usize::from(shard.0))?;
        Some(entry.directory.clone().lock_owned().await)
    }
}
