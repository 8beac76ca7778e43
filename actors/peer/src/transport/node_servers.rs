//! Starts and stops the `ractor_cluster` actors that own the sessions with peers (its "node
//! servers", one for each cookie), and forwards the session events that they report.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use ractor::{Actor, ActorCell, ActorProcessingErr, ActorRef};
use ractor_cluster::node::{NodeConnectionMode, NodeServerSessionInformation};
use ractor_cluster::{NodeEventSubscription, NodeServer, NodeServerMessage};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::endpoint::Endpoint;
use super::{Event, TransportOptions};
use crate::auth::handshake::cookies;
use crate::limits::FRAME_BYTES_MAX;

/// Overhead that `ractor_cluster` adds to a frame, in bytes.
const ENVELOPE_BYTES_MAX: u64 = 1 << 10;

struct Subscription(mpsc::UnboundedSender<Event>);

impl NodeEventSubscription for Subscription {
    fn node_session_opened(&self, info: NodeServerSessionInformation) {
        let _ = self.0.send(Event::Opened(info));
    }

    fn node_session_disconnected(&self, info: NodeServerSessionInformation) {
        let _ = self.0.send(Event::Ended(info));
    }

    fn node_session_authenticated(&self, _info: NodeServerSessionInformation) {}

    fn node_session_ready(&self, info: NodeServerSessionInformation) {
        let _ = self.0.send(Event::Ready(info));
    }
}

/// The `ractor_cluster` actors of one run. Dropping this stops them.
pub(super) struct NodeServers {
    /// One node server for each cookie, in the order of the cookies.
    pub(super) servers: Vec<ActorRef<NodeServerMessage>>,
    /// The servers, followed by the endpoint.
    actors: Vec<(ActorCell, JoinHandle<()>)>,
}

impl NodeServers {
    /// Starts the endpoint actor, and one node server for each cookie.
    ///
    /// # Errors
    /// Fails if an actor does not start.
    pub(super) async fn start(
        start: &TransportOptions,
        events: &mpsc::UnboundedSender<Event>,
    ) -> Result<Self, ActorProcessingErr> {
        let mut this = Self { servers: Vec::new(), actors: Vec::new() };
        let (endpoint, endpoint_task) =
            Actor::spawn(None, Endpoint, Arc::downgrade(&start.registry)).await?;
        this.actors.push((endpoint.get_cell(), endpoint_task));
        let me = start.me.read().clone();
        // The name includes the endpoint's id: if several nodes run in one process, each session
        // shows the endpoints of all of them.
        let name = format!("{}.{}.{}", me.node, me.boot, endpoint.get_id().pid());
        let host = format!("{}.{}", me.node, me.boot);
        let mode = Some(NodeConnectionMode::Isolated);
        // `ractor_cluster` checks a cookie as well, and each of its servers accepts only one.
        for cookie in cookies(start.credentials.cookie()) {
            let server =
                NodeServer::new(0, cookie.to_owned(), name.clone(), host.clone(), None, mode)
                    .with_listen_addr(IpAddr::V4(Ipv4Addr::LOCALHOST))
                    .with_max_inbound_frame_size(FRAME_BYTES_MAX as u64 + ENVELOPE_BYTES_MAX);
            let (server, server_task) = Actor::spawn(None, server, ()).await?;
            this.actors.insert(this.servers.len(), (server.get_cell(), server_task));
            let subscription = Box::new(Subscription(events.clone()));
            let subscribed = server.cast(NodeServerMessage::SubscribeToEvents {
                id: "transport".to_owned(),
                subscription,
            });
            subscribed.map_err(|e| e.to_string())?;
            this.servers.push(server);
        }
        Ok(this)
    }

    pub(super) async fn end(mut self) {
        for (actor, task) in std::mem::take(&mut self.actors) {
            actor.stop(None);
            let _ = task.await;
        }
    }
}

impl Drop for NodeServers {
    fn drop(&mut self) {
        self.actors.iter().for_each(|(actor, _)| actor.stop(None));
    }
}
