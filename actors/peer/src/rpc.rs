//! Requests between nodes, and how they fail.

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::hash::ShardId;
use tokio::time::Instant;

use super::NodeId;
use super::names::NodeName;

/// The kind of a request. The numbers are part of the wire format and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u16)]
pub enum RpcKind {
    Vote = 1,
    AppendEntries = 2,
    InstallSnapshot = 3,
    /// Asks a replica for its last votes and log position, before an election.
    Standing = 4,
    /// Forms a cluster out of nodes that have none yet.
    Bootstrap = 16,
    Join = 17,
    /// Batches of events for shards that the receiver leads.
    Ingest = 32,
    Query = 33,
    ReadIndex = 34,
    /// A query to a replica that need not be the leader. It asks the leader for the read index
    /// first.
    FollowerQuery = 35,
    /// Requests concerning the metadata group: members, placement, definitions and status.
    Metadata = 48,
}

impl RpcKind {
    const ALL: [Self; 11] = [
        Self::Vote,
        Self::AppendEntries,
        Self::InstallSnapshot,
        Self::Standing,
        Self::Bootstrap,
        Self::Join,
        Self::Ingest,
        Self::Query,
        Self::ReadIndex,
        Self::FollowerQuery,
        Self::Metadata,
    ];

    pub fn from_wire(number: u16) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as u16 == number)
    }

    /// Whether this kind of request is allowed between nodes that do not share a cluster yet.
    pub fn allowed_before_bootstrap(self) -> bool {
        matches!(self, Self::Bootstrap | Self::Join)
    }
}

/// Priority of a message. Urgent messages never wait behind large ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Lane {
    /// Votes and heartbeats, of at most [`super::limits::URGENT_BYTES_MAX`] bytes.
    Urgent,
    Normal,
}

/// A request to a peer. Each kind has its own versioned format for the body.
#[derive(Clone, Debug)]
pub struct Rpc {
    pub kind: RpcKind,
    /// Zero if the request is not about a shard.
    pub shard: ShardId,
    pub lane: Lane,
    pub body: Bytes,
}

/// A request from a peer.
#[derive(Clone, Debug)]
pub struct Request {
    pub from: NodeId,
    pub kind: RpcKind,
    pub shard: ShardId,
    /// The caller stops waiting at this time.
    pub deadline: Instant,
    /// The request body, aligned to at least 16 bytes.
    pub body: Bytes,
}

/// Why a peer refuses a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[repr(u8)]
pub enum RefusalCode {
    /// The peer's queues are full. This is temporary.
    Overloaded = 1,
    /// The peer has no such shard, or does not know this kind of request.
    Unknown = 2,
    /// The body cannot be decoded.
    Invalid = 3,
    /// One of the two nodes belongs to no cluster yet, or to another one.
    NotMember = 4,
    /// The replica has stopped.
    Stopped = 5,
    /// The request failed while it was processed.
    Failed = 6,
    /// The sender is no longer a member: it was removed or replaced.
    Removed = 7,
    /// The data that the peer received does not match its checksum. Older builds read this as
    /// [`Self::Failed`].
    Damaged = 8,
    /// The peer is certain that it has no copy of the requested file. Older builds read this as
    /// [`Self::Failed`].
    NoCopy = 9,
}

impl RefusalCode {
    pub fn from_wire(number: u8) -> Self {
        [
            Self::Overloaded,
            Self::Unknown,
            Self::Invalid,
            Self::NotMember,
            Self::Stopped,
            Self::Removed,
            Self::Damaged,
            Self::NoCopy,
        ]
        .into_iter()
        .find(|code| *code as u8 == number)
        .unwrap_or(Self::Failed)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct Refusal {
    pub code: RefusalCode,
    pub detail: String,
}

impl Refusal {
    pub fn new(code: RefusalCode, detail: impl Into<String>) -> Self {
        Self { code, detail: detail.into() }
    }
}

/// Why a call has no answer. Except with [`PeerError::Unreachable`] and [`PeerError::Overloaded`],
/// the peer may have processed the request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// The peer is unreachable, so nothing was sent.
    #[error("no connection to node {}", NodeName(.0.member()))]
    Unreachable(NodeId),
    /// Nothing was sent: the limit for this peer is reached.
    #[error(
        "node {} is overloaded: {limit} {what} are queued for it already", NodeName(.node.member())
    )]
    Overloaded { node: NodeId, limit: usize, what: &'static str },
    #[error(
        "a message of {bytes} bytes to node {} is over the limit of {limit_bytes}",
        NodeName(.node.member())
    )]
    TooLarge { node: NodeId, bytes: usize, limit_bytes: usize },
    #[error("node {} did not answer in time", NodeName(.0.member()))]
    Timeout(NodeId),
    #[error("the connection to node {} ended", NodeName(.0.member()))]
    Lost(NodeId),
    #[error("node {} refused: {refusal}", NodeName(.node.member()))]
    Refused { node: NodeId, refusal: Refusal },
}

/// Serves requests of other nodes. The future is dropped when the caller cancels, its session ends
/// or its deadline passes; work that must complete belongs in a task of its own.
pub trait Handler: Send + Sync + 'static {
    fn handle(&self, request: Request) -> BoxFuture<'static, Result<Bytes, Refusal>>;
}
