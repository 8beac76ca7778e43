//! Manages connections: accepts and dials them, authenticates them and hands them to
//! `ractor_cluster`.
//!
//! The listener of `ractor_cluster` is not used, because it accepts TLS connections one after the
//! other and a single silent client would block it. It cannot be switched off, so it listens on a
//! random loopback port, and its sessions are stopped because they lack our handshake.

mod crossed;
pub(super) mod dialer;
mod duplicates;
mod endpoint;
mod handshake_limiter;
mod liveness;
mod node_servers;
pub(super) mod registry;
mod sessions;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use ractor::{ActorProcessingErr, ActorRef};
use ractor_cluster::node::NodeServerSessionInformation;
use ractor_cluster::{BoxRead, BoxWrite, ClusterBidiStream, NodeServerMessage, NodeSessionMessage};
use tallymesh_storage::clock::Clock;
use tallymesh_supervision::{Context, Supervisor};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::auth::credentials::Credentials;
use super::auth::handshake::{HandshakeError, Hello, Negotiated, Purpose, Refused};
use super::bulk::BulkServer;
use super::dial::{dial, tune};
use super::limits::{CERTIFICATE_CHECK_INTERVAL, DIAL_TICK, HANDSHAKE_TIME_MAX};
use super::rpc::Handler;
use super::stall_clock::StallAwareClock;
use super::stream::Stream;
use super::{BootId, NodeId};
use crossed::Rank;
use dialer::{Dialer, Dialled, Target};
use duplicates::DuplicateNodes;
use handshake_limiter::HandshakeLimiter;
use liveness::LivenessTracker;
use node_servers::NodeServers;
use registry::Registry;

/// An authenticated connection.
struct Connected {
    stream: Box<dyn Stream>,
    negotiated: Negotiated,
    /// Cluster id that this node stated in the handshake.
    as_member_of: Option<String>,
    /// When it was dialled or accepted.
    began: Duration,
    /// True if the peer dialled.
    is_server: bool,
}

impl ClusterBidiStream for Connected {
    fn split(self: Box<Self>) -> (BoxRead, BoxWrite) {
        let (reader, writer) = tokio::io::split(self.stream);
        (Box::new(reader), Box::new(writer))
    }

    /// Identifies the `ractor_cluster` session that runs over this connection.
    fn peer_label(&self) -> Option<String> {
        Some(label(self.negotiated.connection))
    }
}

fn label(connection: u64) -> String {
    format!("{connection:016x}")
}

fn connection(info: &NodeServerSessionInformation) -> Option<u64> {
    u64::from_str_radix(&info.peer_addr, 16).ok().filter(|_| info.peer_addr.len() == 16)
}

enum Event {
    Opened(NodeServerSessionInformation),
    Ready(NodeServerSessionInformation),
    Ended(NodeServerSessionInformation),
    /// A connection was authenticated.
    Connected(Connected),
    /// An incoming connection was refused.
    NotAccepted {
        from: IpAddr,
        reason: String,
    },
    Dialled {
        address: String,
        result: Result<Connected, HandshakeError>,
    },
    Targets(Vec<Target>),
    Drop {
        node: NodeId,
        boot: BootId,
    },
    ClusterChanged,
}

/// Options for starting a transport.
#[derive(Clone)]
pub struct TransportOptions {
    pub me: Arc<RwLock<Hello>>,
    pub credentials: Arc<Credentials>,
    pub listener: Arc<TcpListener>,
    pub registry: Arc<Registry>,
    pub bulk: Option<Arc<BulkServer>>,
    pub clock: Arc<dyn Clock>,
}

/// Name of the actor in the supervision tree.
const CONNECTIONS: &str = "connections";

/// Handle of the actor that manages all connections.
pub struct Transport {
    shared: Arc<Shared>,
    supervisor: Supervisor,
}

/// State that survives a restart of the actor.
struct Shared {
    /// The options for starting the actor. `None` after shutdown, which frees the port.
    start: Mutex<Option<TransportOptions>>,
    /// Serves requests of peers. `None` before [`Transport::listen`] and after shutdown.
    handler: Mutex<Option<Arc<dyn Handler>>>,
    events: mpsc::UnboundedSender<Event>,
    /// The event queue, which the running actor keeps locked.
    inbox: tokio::sync::Mutex<mpsc::UnboundedReceiver<Event>>,
    targets: Mutex<Vec<Target>>,
}

impl Transport {
    pub fn new(start: TransportOptions, supervisor: &Supervisor) -> Self {
        let (events, inbox) = mpsc::unbounded_channel();
        let (start, inbox) = (Mutex::new(Some(start)), tokio::sync::Mutex::new(inbox));
        let shared = Arc::new(Shared {
            start,
            handler: Mutex::default(),
            events,
            inbox,
            targets: Mutex::default(),
        });
        Self { shared, supervisor: supervisor.clone() }
    }

    /// Starts the actor. If it panics, pending calls fail and all connections are re-established.
    pub fn listen(&self, handler: Arc<dyn Handler>) {
        *self.shared.handler.lock() = Some(handler);
        let its = self.shared.clone();
        self.supervisor.spawn(CONNECTIONS, move |context| its.clone().run(context));
    }

    pub fn set_targets(&self, targets: Vec<Target>) {
        targets.clone_into(&mut self.shared.targets.lock());
        let _ = self.shared.events.send(Event::Targets(targets));
    }

    pub fn drop_session(&self, node: NodeId, boot: BootId) {
        let _ = self.shared.events.send(Event::Drop { node, boot });
    }

    pub fn cluster_changed(&self) {
        let _ = self.shared.events.send(Event::ClusterChanged);
    }

    pub async fn stop(&self) {
        self.supervisor.stop_actor(CONNECTIONS).await;
        self.shared.close();
    }
}

impl Shared {
    /// Frees the port and drops the handler.
    fn close(&self) {
        drop((self.start.lock().take(), self.handler.lock().take()));
    }

    async fn run(self: Arc<Self>, mut context: Context) -> Result<(), ActorProcessingErr> {
        let mut inbox = self.inbox.lock().await;
        let (start, handler) = (self.start.lock().clone(), self.handler.lock().clone());
        let (Some(start), Some(handler)) = (start, handler) else { return Ok(()) };
        let registry = start.registry.clone();
        let end_sessions =
            |reason: &str| registry.clear().iter().for_each(|session| session.end(reason));
        // End the sessions left over from a run that panicked.
        end_sessions("connections are restarted");
        *registry.liveness.lock() = LivenessTracker::default();
        let node_servers = NodeServers::start(&start, &self.events).await?;
        let me = start.me.read().node;
        let mut connections = ConnectionLoop {
            start,
            handler,
            servers: node_servers.servers.clone(),
            has_lost_node_server: false,
            events: self.events.clone(),
            clock: StallAwareClock::new(DIAL_TICK),
            dialer: Dialer::new(me),
            open: HashMap::new(),
            tasks: JoinSet::new(),
            handshakes: Arc::default(),
            duplicates: DuplicateNodes::default(),
            logged_unreachable: BTreeSet::new(),
            logged_refusals: BTreeMap::new(),
            next_certificate_check: Duration::ZERO,
        };
        let (targets, now) = (self.targets.lock().clone(), connections.now());
        connections.dialer.set_targets(targets, now);
        let has_failed = context.wait(connections.serve(&mut inbox)).await.is_some();
        end_sessions("shutdown");
        connections.tasks.shutdown().await;
        node_servers.end().await;
        if has_failed {
            return Err("a node server of ractor_cluster has stopped".into());
        }
        self.close();
        Ok(())
    }
}

/// A connection, from the handshake to its end.
struct Open {
    peer: Hello,
    rank: Rank,
    one_cluster: bool,
    since: Duration,
    actor: Option<ActorRef<NodeSessionMessage>>,
    ready: bool,
    /// Whether the connection is no longer used; `ractor_cluster` is about to close it.
    is_over: bool,
}

struct ConnectionLoop {
    start: TransportOptions,
    handler: Arc<dyn Handler>,
    /// One node server for each cookie, in the order of the cookies.
    servers: Vec<ActorRef<NodeServerMessage>>,
    /// Whether one of the node servers has stopped.
    has_lost_node_server: bool,
    events: mpsc::UnboundedSender<Event>,
    /// The clock that all times in this struct refer to.
    clock: StallAwareClock,
    dialer: Dialer,
    open: HashMap<u64, Open>,
    /// Handshakes, dials and bulk transfers.
    tasks: JoinSet<()>,
    handshakes: Arc<HandshakeLimiter>,
    duplicates: DuplicateNodes,
    /// Addresses that have already been logged as unreachable.
    logged_unreachable: BTreeSet<String>,
    logged_refusals: BTreeMap<(String, String), Duration>,
    /// When to check the certificate files next, unless a connection is made before then.
    next_certificate_check: Duration,
}

/// Maximum number of addresses and refusals that are remembered as already logged.
const LOGGED_MAX: usize = 256;
const LOG_AGAIN_AFTER: Duration = Duration::from_secs(60);

impl ConnectionLoop {
    /// Handles events until a node server stops.
    async fn serve(&mut self, inbox: &mut mpsc::UnboundedReceiver<Event>) {
        let mut tick = tokio::time::interval(DIAL_TICK);
        while !self.has_lost_node_server {
            tokio::select! {
                biased;
                Some(event) = inbox.recv() => self.event(event),
                accepted = self.start.listener.accept() => {
                    let failed = accepted.is_err();
                    self.accepted(accepted);
                    if failed {
                        // Probably out of file descriptors: retrying at once would fail again.
                        tokio::time::sleep(DIAL_TICK).await;
                    }
                }
                _ = tick.tick() => self.tick(),
                Some(done) = self.tasks.join_next(), if !self.tasks.is_empty() => {
                    if let Err(error) = done {
                        tracing::error!(%error, "the task of a connection panicked");
                    }
                }
            }
        }
    }

    fn now(&self) -> Duration {
        self.clock.at(self.start.clock.monotonic())
    }

    fn event(&mut self, event: Event) {
        match event {
            Event::Opened(info) => self.opened(info),
            Event::Ready(info) => self.ready(info),
            Event::Ended(info) => self.ended(&info),
            Event::Connected(connected) => self.start_session(connected),
            Event::NotAccepted { from, reason } => self.not_accepted(from.to_string(), reason),
            Event::Dialled { address, result } => self.dialled(address, result),
            Event::Targets(targets) => {
                let now = self.now();
                self.start.registry.table.send_modify(|table| {
                    table.failed.retain(|address, _| {
                        targets.iter().any(|target| target.address == *address)
                    });
                });
                self.dialer.set_targets(targets, now);
            }
            Event::Drop { node, boot } => {
                if let Some(session) =
                    self.start.registry.session(node).filter(|session| session.peer.boot == boot)
                {
                    tracing::warn!(
                        %node,
                        name = session.peer.name,
                        "a peer is unresponsive: closing its session"
                    );
                    self.end(session.connection, "silent");
                }
            }
            Event::ClusterChanged => {
                let open: Vec<u64> = self.open.keys().copied().collect();
                open.into_iter()
                    .for_each(|connection| self.end(connection, "this node's cluster changed"));
            }
        }
    }

    fn tick(&mut self) {
        let now = self.clock.tick(self.start.clock.monotonic());
        let sessions = self.start.registry.sessions();
        let heard =
            sessions.iter().map(|session| (session.peer.node, session.peer.boot, session.frames()));
        self.start.registry.liveness.lock().observe(heard, now);
        if now >= self.next_certificate_check
            && let Some(tls) = self.start.credentials.tls().cloned()
        {
            self.next_certificate_check = now + CERTIFICATE_CHECK_INTERVAL;
            self.tasks.spawn_blocking(move || drop(tls.look()));
        }
        let late: Vec<u64> = self
            .open
            .iter()
            .filter(|(_, o)| !o.ready && now >= o.since + HANDSHAKE_TIME_MAX)
            .map(|(c, _)| *c)
            .collect();
        for connection in late {
            self.end(connection, "not ready in time");
        }
        // Connections that are not ready yet count, too: a new connection would only replace them.
        let is_there =
            |node| self.open.values().any(|open| !open.is_over && open.peer.node == node);
        for address in self.dialer.due(now, is_there) {
            let (events, credentials, me) =
                (self.events.clone(), self.start.credentials.clone(), self.start.me.read().clone());
            self.tasks.spawn(async move {
                let result = dial(&address, &credentials, &me, Purpose::Session).await;
                let as_member_of = me.cluster_id;
                let result = result.map(|(stream, negotiated)| Connected {
                    stream,
                    negotiated,
                    as_member_of,
                    began: now,
                    is_server: false,
                });
                let _ = events.send(Event::Dialled { address, result });
            });
        }
    }

    fn accepted(&mut self, accepted: io::Result<(TcpStream, SocketAddr)>) {
        let (stream, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => return self.not_accepted("unknown".to_owned(), error.to_string()),
        };
        let permit = match self.handshakes.admit(from.ip()) {
            Ok(permit) => permit,
            Err(reason) => return self.not_accepted(from.ip().to_string(), reason),
        };
        let (events, credentials, me, bulk) = (
            self.events.clone(),
            self.start.credentials.clone(),
            self.start.me.read().clone(),
            self.start.bulk.clone(),
        );
        let began = self.now();
        self.tasks.spawn(async move {
            let _ = tune(&stream);
            let result = credentials.accept(stream, &me).await;
            drop(permit);
            match result {
                Ok((stream, negotiated)) if negotiated.purpose == Purpose::Session => {
                    let connected = Connected {
                        stream,
                        negotiated,
                        as_member_of: me.cluster_id,
                        began,
                        is_server: true,
                    };
                    let _ = events.send(Event::Connected(connected));
                }
                Ok((stream, negotiated)) => {
                    if let Some(bulk) = bulk {
                        bulk.serve(stream, &negotiated.peer).await;
                    }
                }
                Err(HandshakeError::Refused(Refused::SelfConnection)) => {}
                Err(error) => {
                    let _ = events
                        .send(Event::NotAccepted { from: from.ip(), reason: error.to_string() });
                }
            }
        });
    }

    /// Logs a refused connection. Peers retry every few seconds, so each reason is logged only now
    /// and then.
    fn not_accepted(&mut self, from: String, reason: String) {
        let now = self.now();
        self.logged_refusals.retain(|_, at| now < *at + LOG_AGAIN_AFTER);
        if self.logged_refusals.len() < LOGGED_MAX
            && !self.logged_refusals.contains_key(&(from.clone(), reason.clone()))
        {
            tracing::warn!(from, error = reason, "refused a connection to the peer port");
            self.logged_refusals.insert((from, reason), now);
        }
    }

    fn dialled(&mut self, address: String, result: Result<Connected, HandshakeError>) {
        let now = self.now();
        let outcome = match result {
            // The connection is closed, and the next handshake states the right cluster.
            Ok(connected) if self.is_outdated(&connected) => Dialled::Failed,
            Ok(connected) => {
                let peer = &connected.negotiated.peer;
                let node = peer.node;
                if self.logged_unreachable.remove(&address) {
                    tracing::info!(address, %node, name = peer.name, "a peer can be reached again");
                }
                self.start.registry.table.send_modify(|table| {
                    table.failed.remove(&address);
                    table.at.insert(address.clone(), node);
                });
                self.start_session(connected);
                Dialled::Reached(node)
            }
            Err(HandshakeError::Refused(Refused::SelfConnection)) => {
                let me = self.start.me.read().node;
                self.start.registry.table.send_modify(|table| {
                    table.at.insert(address.clone(), me);
                });
                Dialled::SelfConnection
            }
            Err(error) => {
                let reason = error.to_string();
                if self.logged_unreachable.len() >= LOGGED_MAX {
                    self.logged_unreachable.clear();
                }
                let known =
                    self.start.registry.table.borrow().failed.get(&address) == Some(&reason);
                if !known {
                    self.logged_unreachable.insert(address.clone());
                    match &error {
                        HandshakeError::Refused(_) => {
                            tracing::error!(address, error = reason, "cannot connect to a peer")
                        }
                        HandshakeError::Io(_) | HandshakeError::TimedOut => {
                            tracing::info!(address, reason, "cannot reach a peer yet")
                        }
                    }
                    self.start.registry.table.send_modify(|table| {
                        table.failed.insert(address.clone(), reason);
                    });
                }
                Dialled::Failed
            }
        };
        self.dialer.dialled(&address, outcome, now);
    }

    /// Whether this node has joined its cluster since the handshake. If the connection were kept,
    /// the peer would treat this node as having no cluster for as long as it lasts.
    fn is_outdated(&self, connected: &Connected) -> bool {
        connected.as_member_of != self.start.me.read().cluster_id
    }
}
