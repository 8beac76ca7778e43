//! The life of an authenticated connection: it is handed to `ractor_cluster`, becomes a
//! [`Session`] once it is ready, and ends or is replaced.

use std::time::Duration;

use ractor::{ActorCell, ActorId};
use ractor_cluster::NodeServerMessage;
use ractor_cluster::node::NodeServerSessionInformation;

use super::crossed::Rank;
use super::{Connected, ConnectionLoop, Event, Open, connection};
use crate::session::Session;
use crate::{BootId, NodeId};

/// How long an old session may take to stop before another one replaces it.
const SESSION_STOP_TIME_MAX: Duration = Duration::from_secs(1);

impl ConnectionLoop {
    /// Hands a connection to `ractor_cluster`. A peer that dials has no other connection, so an
    /// existing one is stale and is closed first. The exception is that both nodes dialled at the
    /// same time: both then see two connections, and must keep the same one.
    pub(super) fn start_session(&mut self, connected: Connected) {
        if self.is_outdated(&connected) {
            return;
        }
        let peer = connected.negotiated.peer.clone();
        let (me, number) = (self.start.me.read().clone(), connected.negotiated.connection);
        let rank = Rank::new(me.node, peer.node, connected.is_server, number);
        let other = self.open.iter().find(|(_, open)| !open.is_over && open.peer.node == peer.node);
        if let Some((other, stale)) = other.map(|(other, open)| (*other, open)) {
            if stale.peer == peer && rank.loses_to(connected.began, stale.rank, stale.since) {
                return;
            }
            if stale.peer.boot != peer.boot && stale.peer.address != peer.address {
                // Either the data directory was copied or the node moved. A move only shows once
                // the existing session turns out to be dead; until then that session takes
                // precedence.
                let reason = format!(
                    "node {} is connected from {} already, with the same id: one of the two \
                     directories is a copy; empty that one",
                    stale.peer.name, stale.peer.address
                );
                let now = self.now();
                self.duplicates.note(peer.node, peer.boot, now);
                self.not_accepted(peer.address, reason);
                return;
            }
            let (events, actor) = (self.events.clone(), stale.actor.clone());
            self.end(other, "replaced");
            self.tasks.spawn(async move {
                if let Some(actor) = actor {
                    let _ = actor
                        .stop_and_wait(Some("replaced".to_owned()), Some(SESSION_STOP_TIME_MAX))
                        .await;
                }
                let _ = events.send(Event::Connected(connected));
            });
            return;
        }
        let now = self.now();
        if self.duplicates.is_duplicate(peer.node, peer.boot, now) {
            let reason = format!(
                "node {} was connected from elsewhere beside this one, with the same id: this is \
                 a copy of its directory. If it is to take the place of the original, start it \
                 again; else empty it",
                peer.name
            );
            self.not_accepted(peer.address, reason);
            return;
        }
        let one_cluster = me.cluster_id.is_some() && me.cluster_id == peer.cluster_id;
        let open =
            Open { peer, rank, one_cluster, since: now, actor: None, ready: false, is_over: false };
        self.open.insert(number, open);
        self.start.registry.opening(number);
        let (server, is_server) =
            (self.servers.get(connected.negotiated.cookie).cloned(), connected.is_server);
        let opened =
            NodeServerMessage::ConnectionOpenedExternal { stream: Box::new(connected), is_server };
        if server.is_none_or(|server| server.cast(opened).is_err()) {
            self.has_lost_node_server = true;
        }
    }

    pub(super) fn opened(&mut self, info: NodeServerSessionInformation) {
        match connection(&info).and_then(|connection| self.open.get_mut(&connection)) {
            Some(open) => open.actor = Some(info.actor),
            None => {
                tracing::warn!(
                    from = info.peer_addr,
                    "closing a connection whose peer is not identified"
                );
                info.actor.stop(Some("no handshake".to_owned()));
            }
        }
    }

    pub(super) fn ready(&mut self, info: NodeServerSessionInformation) {
        let its = connection(&info).and_then(|number| Some((number, self.open.get_mut(&number)?)));
        let Some((number, open)) = its.filter(|(_, open)| !open.is_over) else { return };
        let Some(endpoint) = endpoint_of(&info, open.peer.node, open.peer.boot) else {
            tracing::error!(
                node = %open.peer.node,
                name = open.peer.name,
                "a peer connected but cannot receive requests: closing the connection. If this \
                 repeats, restart that node"
            );
            self.end(number, "no endpoint");
            return;
        };
        open.ready = true;
        let session = Session::new(
            open.peer.clone(),
            number,
            open.one_cluster,
            info.actor,
            endpoint,
            self.handler.clone(),
        );
        tracing::info!(
            node = %session.peer.node,
            name = session.peer.name,
            address = session.peer.address,
            "connected to a peer"
        );
        if let Some(replaced) = self.start.registry.ready(&session) {
            self.end(replaced.connection, "replaced");
        }
    }

    pub(super) fn ended(&mut self, info: &NodeServerSessionInformation) {
        let Some(number) = connection(info) else { return };
        self.forget(number, "ended");
        self.open.remove(&number);
    }

    /// Closes a connection. Later events of its session are ignored.
    pub(super) fn end(&mut self, number: u64, reason: &str) {
        self.forget(number, reason);
        match self.open.get(&number).map(|open| open.actor.clone()) {
            Some(Some(actor)) => actor.stop(Some(reason.to_owned())),
            // `ractor_cluster` has not opened the session yet. If it still does, the session is
            // unknown and is stopped.
            _ => drop(self.open.remove(&number)),
        }
    }

    /// Takes a connection out of use and fails its calls.
    fn forget(&mut self, number: u64, reason: &str) {
        let now = self.now();
        let session = self.start.registry.remove(number);
        let Some(open) = self.open.get_mut(&number) else { return };
        (open.ready, open.is_over) = (false, true);
        open.since = now;
        self.dialer.lost(open.peer.node, now);
        if let Some(session) = session {
            tracing::info!(
                node = %session.peer.node,
                name = session.peer.name,
                reason,
                "disconnected from a peer"
            );
            session.end(reason);
        }
    }
}

/// Finds the local proxy of the peer's endpoint actor, whose id is part of the peer's name.
fn endpoint_of(
    info: &NodeServerSessionInformation,
    node: NodeId,
    boot: BootId,
) -> Option<ActorCell> {
    let name = &info.peer_name.as_ref()?.name;
    let pid: u64 =
        name.split('@').next()?.strip_prefix(&format!("{node}.{boot}."))?.parse().ok()?;
    let is_it =
        |cell: &ActorCell| matches!(cell.get_id(), ActorId::Remote { pid: its, .. } if its == pid);
    info.actor.get_cell().get_children().into_iter().find(is_it)
}
