//! Names of nodes, for logs and error messages. Code refers to nodes by number, people by name. The
//! numbers are random and do not collide, so one registry serves all nodes of a process.

use std::collections::BTreeMap;
use std::fmt;

use parking_lot::RwLock;

/// Maximum number of names that are remembered. Further nodes are shown by number.
const NAMES_MAX: usize = 4_096;

static NAMES: RwLock<BTreeMap<u64, String>> = RwLock::new(BTreeMap::new());

/// Sets the current name of a node.
pub fn register(member: u64, name: &str) {
    if NAMES.read().get(&member).is_some_and(|known| known == name) {
        return;
    }
    let mut names = NAMES.write();
    if names.len() < NAMES_MAX || names.contains_key(&member) {
        names.insert(member, name.to_owned());
    }
}

/// Displays a node by name, such as `n2`, or by number if its name is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeName(pub u64);

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match NAMES.read().get(&self.0) {
            Some(name) => f.write_str(name),
            None => write!(f, "{:016x}", self.0),
        }
    }
}

/// Lists several nodes by name, in the given order.
pub fn node_names(members: impl IntoIterator<Item = u64>) -> String {
    let names: Vec<String> =
        members.into_iter().map(|member| NodeName(member).to_string()).collect();
    if names.is_empty() { "nobody".to_owned() } else { names.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NodeId, PeerError};

    #[test]
    fn messages_name_nodes() {
        let node = NodeId::from_member(0x75c8_a866_bc40_4693, 0);
        assert_eq!(
            NodeName(node.member()).to_string(),
            "75c8a866bc404693",
            "nobody has said a name"
        );
        register(node.member(), "n3");
        assert_eq!(PeerError::Unreachable(node).to_string(), "no connection to node n3");
        assert_eq!(node_names([node.member(), 7]), "n3, 0000000000000007");
    }
}
