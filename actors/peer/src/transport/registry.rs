//! The table of connections, shared by callers, the endpoint actor and the task that manages
//! connections ([`super`]).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::liveness::LivenessTracker;
use crate::NodeId;
use crate::auth::handshake::{Hello, OTHER_CLUSTER};
use crate::limits::{URGENT_WINDOW_BYTES, WINDOW_BYTES};
use crate::names;
use crate::session::Session;
use crate::session::wire::Frame;

/// Which nodes are connected, and which addresses could not be reached.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerTable {
    pub connected: BTreeMap<NodeId, Hello>,
    /// The node that answered at each dialled address, which may be this node itself.
    pub at: BTreeMap<String, NodeId>,
    /// Why the last dial of each address failed.
    pub failed: BTreeMap<String, String>,
}

impl PeerTable {
    /// The addresses at which a node of another cluster with the same name answered last.
    pub fn of_other_clusters(&self) -> impl Iterator<Item = &str> {
        self.failed.iter().filter(|(_, why)| why.contains(OTHER_CLUSTER)).map(|(at, _)| at.as_str())
    }
}

#[derive(Default)]
pub struct Registry {
    sessions: RwLock<HashMap<NodeId, Arc<Session>>>,
    by_connection: Mutex<HashMap<u64, Slot>>,
    pub liveness: Mutex<LivenessTracker>,
    pub table: watch::Sender<PeerTable>,
}

enum Slot {
    /// The session is being opened. The peer may be ready before this side is, so its first frames
    /// are buffered, up to the size of its flow-control windows.
    Opening {
        frames: Vec<Frame>,
        bytes: usize,
    },
    Ready(Arc<Session>),
}

impl Registry {
    pub fn session(&self, node: NodeId) -> Option<Arc<Session>> {
        self.sessions.read().get(&node).cloned()
    }

    pub fn sessions(&self) -> Vec<Arc<Session>> {
        self.sessions.read().values().cloned().collect()
    }

    pub fn opening(&self, connection: u64) {
        self.by_connection
            .lock()
            .insert(connection, Slot::Opening { frames: Vec::new(), bytes: 0 });
    }

    /// Makes a session the current one of its peer, and returns the one that it replaces.
    pub fn ready(&self, session: &Arc<Session>) -> Option<Arc<Session>> {
        names::register(session.peer.node.member(), &session.peer.name);
        let replaced = self
            .sessions
            .write()
            .insert(session.peer.node, session.clone())
            .filter(|old| old.connection != session.connection);
        let mut slots = self.by_connection.lock();
        let early = slots.insert(session.connection, Slot::Ready(session.clone()));
        // This happens under the lock, so that later frames cannot overtake the early ones.
        if let Some(Slot::Opening { frames, .. }) = early {
            frames.into_iter().for_each(|frame| session.frame(frame));
        }
        drop(slots);
        self.table.send_modify(|table| {
            table.connected.insert(session.peer.node, session.peer.clone());
        });
        replaced
    }

    /// Removes a connection, and returns its session if there was one.
    pub fn remove(&self, connection: u64) -> Option<Arc<Session>> {
        let slot = self.by_connection.lock().remove(&connection)?;
        let Slot::Ready(session) = slot else { return None };
        let mut sessions = self.sessions.write();
        if sessions.get(&session.peer.node).is_some_and(|current| current.connection == connection)
        {
            sessions.remove(&session.peer.node);
            drop(sessions);
            self.table.send_modify(|table| {
                table.connected.remove(&session.peer.node);
            });
        }
        Some(session)
    }

    /// Removes all connections, and returns their sessions.
    pub fn clear(&self) -> Vec<Arc<Session>> {
        let connections: Vec<u64> = self.by_connection.lock().keys().copied().collect();
        connections.into_iter().filter_map(|connection| self.remove(connection)).collect()
    }

    /// Ends the session whose peer violated the protocol. Only the two ends know a connection's
    /// number, so a peer cannot end another peer's session.
    pub fn end_for_violation(&self, connection: u64, what: &str) {
        let session = match self.by_connection.lock().get(&connection) {
            Some(Slot::Ready(session)) => session.clone(),
            // A connection that is still opening times out unless it becomes ready.
            Some(Slot::Opening { .. }) | None => return,
        };
        session.end_for_violation(what);
    }

    /// Passes a frame to its session. Frames of ended connections are dropped.
    pub fn dispatch(&self, frame: Frame) {
        let session = {
            let mut slots = self.by_connection.lock();
            match slots.get_mut(&frame.head.connection) {
                None => return,
                Some(Slot::Ready(session)) => session.clone(),
                Some(Slot::Opening { frames, bytes }) => {
                    if *bytes + frame.body.len() <= WINDOW_BYTES + URGENT_WINDOW_BYTES {
                        *bytes += frame.body.len();
                        frames.push(frame);
                    }
                    return;
                }
            }
        };
        session.frame(frame);
    }
}
