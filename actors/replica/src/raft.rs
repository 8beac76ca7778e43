//! The replicated log of a shard, on `openraft`: its types, log storage in the node's write-ahead
//! log, and a state machine around the shard's state.

mod catch_up;
mod group;
pub(crate) mod log;
pub mod peers;
pub mod recovery;
mod replica;
pub mod runtime;
mod single_node;
mod state_machine;
mod stop;

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use catch_up::CatchUpLimits;
pub use group::{Group, has_quorum};
pub use log::codec::{SnapshotPosition, first_log_id};
pub use log::end::LogEnd;
pub use log::store::{DurableIndex, LogStore};
pub use replica::{Leadership, OpenReplica, RaftReplica, Transfer, config, lead_alone};
pub use runtime::ReplicaRuntime;
pub use single_node::SingleNodeReplica;
pub use state_machine::{
    AllRead, Deferral, OpenState, ShardSnapshot, SharedState, SnapshotGauges, Snapshots,
    StateMachine,
};
pub use stop::StopReason;

use crate::replicator::Committed;
pub use alone::Alone;
pub use blocking::Blocking;
pub use log::tombstone::{ClosedReplica, VoteThreshold};

/// Type configuration for `openraft`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardRaft;

impl openraft::RaftTypeConfig for ShardRaft {
    type D = Command;
    type R = Committed;
    type NodeId = u64;
    type Node = Peer;
    type Entry = openraft::Entry<Self>;
    type SnapshotData = ShardSnapshot;
    type AsyncRuntime = ReplicaRuntime;
    type Responder = openraft::impls::OneshotResponder<Self>;
}

pub type LogId = openraft::LogId<u64>;
pub type Membership = openraft::StoredMembership<u64, Peer>;
pub type RaftStorageError = openraft::StorageError<u64>;

/// An encoded command ([`tallymesh_protocol::command`]). Its debug output shows only its size,
/// because log messages must never contain user data.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command(pub Bytes);

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Command({} bytes)", self.0.len())
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Address of a member of a Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The advertised peer address. Empty on a node without peers.
    pub address: String,
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

mod alone;
mod blocking;
#[cfg(test)]
mod tests;
