//! The replicated log of a shard, on `openraft`: its types, log storage in the node's write-ahead
//! log, and a state machine around the shard's state.

mod catch_up;
mod group;
pub(crate) mod log;
mod machine;
pub mod peers;
pub mod recovery;
mod replica;
pub mod runtime;
mod single_node;
mod state_machine;
mod stop;

use std::fmt;

use bytes::Bytes;
use openraft::type_config::alias;
use openraft::vote::leader_id_std::{CommittedLeaderId, LeaderId};
use serde::{Deserialize, Serialize};

pub use catch_up::CatchUpLimits;
pub use group::{Group, has_quorum};
pub use log::codec::{SnapshotPosition, first_log_id};
pub use log::end::LogEnd;
pub use log::store::{DurableIndex, LogStore};
pub use machine::{AnyMachine, Machine};
pub use replica::{
    Leadership, Network, OpenReplica, RaftReplica, Transfer, committed, config, lead_alone,
    send_now,
};
pub use runtime::ReplicaRuntime;
pub use single_node::SingleNodeReplica;
pub use state_machine::{
    AllRead, Deferral, OpenState, SharedState, SnapshotGauges, Snapshots, StateMachine,
};
pub use stop::StopReason;

use crate::replicator::Committed;
pub use alone::Alone;
pub use blocking::Blocking;
pub use log::tombstone::{ClosedReplica, VoteThreshold};

openraft::declare_raft_types!(
    /// Type configuration for `openraft`. A term has at most one leader, as in the Raft paper.
    pub ShardRaft:
        D = Command,
        R = Committed,
        Node = Peer,
        LeaderId = LeaderId<u64, u64>,
        Responder<T> = replica::responder::Callback<T>,
        AsyncRuntime = ReplicaRuntime,
);

pub type Raft = openraft::Raft<ShardRaft, AnyMachine>;
pub type Metrics = openraft::RaftMetrics<ShardRaft>;
pub type Vote = openraft::Vote<LeaderId<u64, u64>>;
pub type LogId = openraft::LogId<CommittedLeaderId<u64>>;
pub type Entry = alias::EntryOf<ShardRaft>;
pub type Membership = alias::StoredMembershipOf<ShardRaft>;
pub type Snapshot = alias::SnapshotOf<ShardRaft, ShardSnapshot>;
pub type SnapshotMeta = alias::SnapshotMetaOf<ShardRaft>;

/// The candidate of a vote that only records a term, because openraft has no vote without one. No
/// member has this number, and it is never stored or sent.
const NOBODY: u64 = u64::MAX;

/// A vote in `term` that has not been won. Without a candidate, nobody gets this replica's vote in
/// that term, but it follows whoever wins without it.
pub(crate) fn vote_for(term: u64, candidate: Option<u64>) -> Vote {
    Vote::new(term, candidate.unwrap_or(NOBODY))
}

/// The inverse of [`vote_for`].
fn candidate_of(vote: &Vote) -> Option<u64> {
    Some(vote.leader_id.voted_for).filter(|candidate| *candidate != NOBODY)
}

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

/// A snapshot as Raft transfers it: only the manifest. The files that it names are fetched
/// separately, and are in the receiver's directory before the snapshot is installed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardSnapshot {
    pub manifest: Bytes,
}

impl ShardSnapshot {
    /// Describes to Raft the snapshot that ends at `position`.
    pub fn describe(position: &SnapshotPosition, manifest: Bytes) -> Snapshot {
        let meta = SnapshotMeta {
            last_log_id: position.last_log_id,
            last_membership: position.membership.clone(),
        };
        Snapshot { meta, snapshot: Self { manifest } }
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
