//! Cluster membership by gossip: which nodes exist and which of them are alive.
//!
//! [`service`] runs `chitchat` and turns its state into [`LiveNodes`]. [`View::step`] derives from
//! them how this node sees the cluster, and which connections to open or close. Gossip never elects
//! a leader, and nobody becomes a member or a voter through it. Only nodes with the cookie can take
//! part ([`sealed`]).

pub mod sealed;
pub mod service;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use tallymesh_peer::{BootId, NodeId, Target};

/// A node that has been dead for this long is forgotten. Until then its addresses are kept.
pub const FORGET_AFTER: Duration = Duration::from_secs(24 * 3_600);
/// Maximum number of nodes that are remembered. Beyond that, the nodes that have been dead longest
/// are forgotten.
pub const NODES_MAX: usize = 1_024;

/// Relation of a node to its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// The node belongs to no cluster.
    Empty,
    /// The node belongs to no cluster yet, and is one of the nodes that will create one.
    #[serde(rename = "founder")]
    InitialMember,
    Member,
    /// A member whose shards are being moved away.
    Draining,
}

/// What a node publishes about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    pub node: NodeId,
    pub boot: BootId,
    pub name: String,
    /// Address that other nodes dial.
    pub peer: String,
    pub http: String,
    pub gossip: String,
    pub version: String,
    pub state: NodeState,
}

/// A node as others see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeenNode {
    pub info: NodeInfo,
    pub alive: bool,
    /// Monotonic time at which it became alive or dead.
    pub since: Duration,
}

/// All nodes that gossip considers alive at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LiveNodes {
    pub alive: Vec<NodeInfo>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The complete list of nodes to be connected to.
    Dial(Vec<Target>),
    /// This run of the node has died: end its session.
    DropSession {
        node: NodeId,
        boot: BootId,
    },
    Alive(NodeId),
    Dead(NodeId),
    /// Two live nodes have the same name.
    DuplicateName {
        name: String,
        nodes: [NodeId; 2],
    },
    /// Two live processes have the same id, because a data directory was copied. The process that
    /// is already known takes precedence, or the newer one if neither is known.
    DuplicateNodeId {
        node: NodeId,
        at: [String; 2],
    },
}

/// The cluster as this node sees it. Pure: the same input at the same times gives the same view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    me: NodeId,
    pub nodes: BTreeMap<NodeId, SeenNode>,
    /// Pairs of nodes with the same name that have been reported and still exist.
    duplicate_names: BTreeSet<[NodeId; 2]>,
    duplicate_ids: BTreeSet<NodeId>,
}

impl View {
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            nodes: BTreeMap::new(),
            duplicate_names: BTreeSet::new(),
            duplicate_ids: BTreeSet::new(),
        }
    }

    pub fn alive(&self) -> impl Iterator<Item = &NodeInfo> {
        self.nodes.values().filter(|node| node.alive).map(|node| &node.info)
    }

    pub fn is_alive(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.alive)
    }

    /// The processes that count as alive here, but that gossip no longer lists. Another process with
    /// the same node id does not stand in for one: it may run on a copy of the data directory.
    pub fn unlisted<'a>(&'a self, live_nodes: &'a LiveNodes) -> impl Iterator<Item = &'a NodeInfo> {
        self.alive().filter(|known| {
            live_nodes.alive.iter().all(|seen| (seen.node, seen.boot) != (known.node, known.boot))
        })
    }

    pub fn step(&mut self, live_nodes: &LiveNodes, now: Duration) -> Vec<Effect> {
        let mut effects = Vec::new();
        let seen = self.newest(live_nodes, &mut effects);
        let before: BTreeSet<Target> = self.targets().into_iter().collect();
        for (node, known) in &mut self.nodes {
            if known.alive && !seen.contains_key(node) {
                (known.alive, known.since) = (false, now);
                effects.push(Effect::DropSession { node: *node, boot: known.info.boot });
                effects.push(Effect::Dead(*node));
            }
        }
        for (node, info) in seen {
            let known = self.nodes.get_mut(&node);
            match known {
                None => {
                    self.nodes.insert(node, SeenNode { info, alive: true, since: now });
                    effects.push(Effect::Alive(node));
                }
                // Gossip may still list an earlier run of the node.
                Some(known) if info.boot < known.info.boot => {}
                Some(known) => {
                    if known.alive && known.info.boot != info.boot {
                        effects.push(Effect::DropSession { node, boot: known.info.boot });
                    }
                    if !known.alive || known.info.boot != info.boot {
                        (known.alive, known.since) = (true, now);
                        effects.push(Effect::Alive(node));
                    }
                    known.info = info;
                }
            }
        }
        self.forget(now);
        self.report_duplicate_names(&mut effects);
        let targets = self.targets();
        if before != targets.iter().cloned().collect() {
            effects.push(Effect::Dial(targets));
        }
        effects
    }

    /// Selects the latest run of each node.
    fn newest(
        &mut self,
        live_nodes: &LiveNodes,
        effects: &mut Vec<Effect>,
    ) -> BTreeMap<NodeId, NodeInfo> {
        let mut newest: BTreeMap<NodeId, NodeInfo> = BTreeMap::new();
        let mut duplicates = BTreeMap::new();
        for info in &live_nodes.alive {
            match newest.get(&info.node) {
                Some(other) => {
                    // A second run at the same address is a restart, not a copy.
                    if other.peer != info.peer {
                        duplicates.insert(info.node, [other.peer.clone(), info.peer.clone()]);
                    }
                    // If there are two addresses, the known one takes precedence while its process
                    // is alive.
                    let known = self
                        .nodes
                        .get(&info.node)
                        .filter(|node| node.alive && other.peer != info.peer);
                    let counts =
                        known.map_or(other.boot < info.boot, |known| known.info.boot == info.boot);
                    if counts {
                        newest.insert(info.node, info.clone());
                    }
                }
                None => drop(newest.insert(info.node, info.clone())),
            }
        }
        self.duplicate_ids.retain(|node| duplicates.contains_key(node));
        for (node, at) in duplicates {
            if self.duplicate_ids.insert(node) {
                effects.push(Effect::DuplicateNodeId { node, at });
            }
        }
        newest
    }

    fn report_duplicate_names(&mut self, effects: &mut Vec<Effect>) {
        let mut by_name: BTreeMap<&str, NodeId> = BTreeMap::new();
        let mut found = BTreeMap::new();
        for info in self.nodes.values().filter(|node| node.alive).map(|node| &node.info) {
            if let Some(other) = by_name.insert(&info.name, info.node) {
                found.insert([other, info.node], info.name.clone());
            }
        }
        self.duplicate_names.retain(|pair| found.contains_key(pair));
        for (nodes, name) in found {
            if self.duplicate_names.insert(nodes) {
                effects.push(Effect::DuplicateName { name, nodes });
            }
        }
    }

    fn forget(&mut self, now: Duration) {
        self.nodes.retain(|_, node| node.alive || now < node.since + FORGET_AFTER);
        while self.nodes.len() > NODES_MAX {
            let longest_dead = self
                .nodes
                .iter()
                .filter(|(_, node)| !node.alive)
                .min_by_key(|(_, node)| node.since)
                .map(|(id, _)| *id);
            let Some(node) = longest_dead else { return };
            self.nodes.remove(&node);
        }
    }

    fn targets(&self) -> Vec<Target> {
        let others = self.alive().filter(|info| info.node != self.me);
        others.map(|info| Target { node: Some(info.node), address: info.peer.clone() }).collect()
    }
}

#[cfg(test)]
mod tests;
