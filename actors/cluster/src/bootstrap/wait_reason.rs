//! Explains to operators what keeps a node from forming or joining a cluster.

use std::collections::BTreeMap;
use std::fmt;

use super::SINGLE_NODE_WAIT;

/// Why there is no cluster yet, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitReason {
    /// These addresses do not answer.
    Unreachable(Vec<String>),
    InitialMembersDiffer {
        at: String,
        theirs: Vec<String>,
    },
    SettingsDiffer {
        at: String,
        theirs: String,
    },
    /// Two addresses lead to the same node, or two nodes have the same name.
    NotDistinct {
        at: Vec<String>,
    },
    TwoClusters {
        at: Vec<String>,
    },
    Rejected(String),
    /// This node is not among the initial members, and there is no cluster to join.
    NotInitialMember {
        address: String,
        initial_members: Vec<String>,
    },
    /// The number of nodes found differs from the expected number.
    Expected {
        number: u16,
        there: Vec<String>,
    },
    /// A single initial member is waiting for an existing cluster to contact it.
    ForExistingCluster,
    /// Everything is ready. The initial member with the lowest id makes the proposal.
    ForProposal,
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable(at) => {
                write!(
                    f,
                    "initial nodes that cannot be reached yet: {}; the cluster starts once all of \
                     them are up",
                    at.join(", ")
                )
            }
            Self::InitialMembersDiffer { at, theirs } => {
                write!(
                    f,
                    "the node at {at} was started with other initial nodes ({}): give all of them \
                     the same --join, and the same --expect if any",
                    theirs.join(", ")
                )
            }
            Self::SettingsDiffer { at, theirs } => {
                write!(
                    f,
                    "the node at {at} is configured differently: {theirs}; initial nodes need the \
                     same settings"
                )
            }
            Self::NotDistinct { at } => {
                write!(
                    f,
                    "{} are the same node, or have the same name: initial nodes must be different \
                     ones",
                    at.join(" and ")
                )
            }
            Self::TwoClusters { at } => {
                write!(
                    f,
                    "{} belong to different clusters: start the ones that do not belong here with \
                     empty directories",
                    at.join(" and ")
                )
            }
            Self::Rejected(reason) => write!(f, "the cluster refuses this node: {reason}"),
            Self::NotInitialMember { address, initial_members } => write!(
                f,
                "there is no cluster to join yet, and this node does not start one: its address \
                 {address} is not among those of the initial nodes ({}). If it is one of them, \
                 give --join the addresses that they advertise; if one name stands for all, say \
                 how many there are with --expect",
                initial_members.join(", ")
            ),
            Self::Expected { number, there } if there.len() < usize::from(*number) => {
                write!(
                    f,
                    "{} of {number} initial nodes are up: {}; the cluster starts once all of them \
                     are",
                    there.len(),
                    there.join(", ")
                )
            }
            Self::Expected { number, there } => {
                write!(
                    f,
                    "{} nodes want to start a cluster of {number}: {}; start the others without \
                     --expect",
                    there.len(),
                    there.join(", ")
                )
            }
            Self::ForExistingCluster => write!(
                f,
                "this node starts a cluster of its own unless members of one that know its \
                 address connect within {} s",
                SINGLE_NODE_WAIT.as_secs()
            ),
            Self::ForProposal => f.write_str("all initial nodes are up"),
        }
    }
}

/// Lists the differences between two texts of the form `setting = value, ...`.
pub(super) fn differences(theirs: &str, mine: &str) -> String {
    let read = |shared_settings: &str| -> BTreeMap<String, String> {
        let parts = shared_settings.split(", ").filter_map(|part| part.split_once(" = "));
        parts.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    };
    let (theirs_read, mine) = (read(theirs), read(mine));
    let differ = |(name, value): (&String, &String)| {
        let mine = mine.get(name).filter(|mine| *mine != value)?;
        Some(format!("{name} is {value} there and {mine} here"))
    };
    let told: Vec<String> = theirs_read.iter().filter_map(differ).collect();
    if told.is_empty() { format!("it has {theirs}") } else { told.join(", ") }
}
