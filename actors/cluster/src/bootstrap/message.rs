//! What nodes tell each other while they form a cluster, and what they persist of it.

use serde::{Deserialize, Serialize};
use tallymesh_peer::NodeId;

/// Orders proposals. Equal rounds are ordered by proposer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ballot {
    pub round: u64,
    pub proposer: NodeId,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDescriptor {
    pub node: NodeId,
    pub name: String,
    pub address: String,
    /// Newest log format that this node's build can read
    /// ([`tallymesh_protocol::log_format::FORMAT`]), or 0 if unknown.
    #[serde(default)]
    pub reads: u16,
}

/// A new cluster. Its first members are also the first voters of the metadata group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialCluster {
    pub cluster_id: String,
    #[serde(rename = "founders")]
    pub members: Vec<NodeDescriptor>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    pub ballot: Ballot,
    #[serde(rename = "seed")]
    pub cluster: InitialCluster,
}

/// How this node became a member of its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Membership {
    /// As an initial member.
    #[serde(rename = "Founded")]
    Initial(Proposal),
    /// The node joined an existing cluster, or previously ran as a single node without peers.
    Joined { cluster_id: String },
}

impl Membership {
    pub fn cluster_id(&self) -> &str {
        match self {
            Self::Initial(accepted) => &accepted.cluster.cluster_id,
            Self::Joined { cluster_id } => cluster_id,
        }
    }
}

/// State that must survive a crash.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PersistentState {
    pub accepted: Option<Proposal>,
    pub membership: Option<Membership>,
}

/// A node's description of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub me: NodeDescriptor,
    /// Addresses of the initial members that it was started with, sorted.
    #[serde(rename = "founders")]
    pub initial_members: Vec<String>,
    /// Settings that all initial members must have in common, as text.
    #[serde(rename = "shape")]
    pub shared_settings: String,
    /// Number of initial members, if the node was started with a count instead of their addresses.
    #[serde(default)]
    pub expect: Option<u16>,
    /// Highest ballot that it has accepted.
    pub ballot: Option<Ballot>,
    pub membership: Option<Membership>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Asks for a report.
    Ask,
    Report(Report),
    /// Proposes a cluster. Answered by `Accepted`, or by a report that shows why the proposal was
    /// not accepted.
    Propose(Proposal),
    Accepted(Ballot),
}
