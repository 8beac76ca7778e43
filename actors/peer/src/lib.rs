//! Communication between nodes: identity, connections and remote procedure calls.
//!
//! # The path of a call
//!
//! [`Peers::call`] -> `session::link` splits the request into frames, within the peer's
//! flow-control window -> a `ractor_cluster` session (one TCP connection) -> the peer's endpoint
//! actor -> its `session::link` reassembles the request -> [`Handler::handle`] in a task of its
//! own -> the answer, the same way back. Every call ends: with an answer, with a refusal, at its
//! deadline, or at once when the session ends.
//!
//! # Limits
//!
//! [`limits`] has all of them. `ractor_cluster` queues without bound and never slows a sender down,
//! so bytes in flight are counted here and credited by the receiver, separately for urgent messages
//! (votes, heartbeats) and all others. What does not fit is refused before anything is sent. Large
//! messages are split. What is larger than a log entry is refused; files have connections of their
//! own ([`bulk`]).
//!
//! # Connections
//!
//! Every connection to the peer port begins with `auth::tls`, where configured, and an
//! `auth::handshake`. Certificates, cookie, version, cluster and node have been checked before
//! `ractor_cluster` sees a byte. A peer that hangs or is cut off does not close its TCP connection,
//! so whoever detects failures has to call [`Peers::drop_session`]. Whether the peer has processed
//! a request without an answer is then unknown; neither outcome may be assumed.

mod auth;
pub mod bulk;
mod dial;
pub mod limits;
pub mod names;
pub mod rpc;
mod session;
pub mod stall_clock;
mod stream;
mod transport;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::RwLock;
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::clock::Clock;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::Instant;

pub use auth::handshake::{HandshakeError, Hello, Refused};
pub use auth::identity::{BootId, NodeId, load_or_make};
pub use auth::tls::{FileFingerprint, Tls, TlsError, TlsFiles, certificates, private_key};
pub use rpc::{Handler, Lane, PeerError, Refusal, RefusalCode, Request, Rpc, RpcKind};
pub use transport::dialer::Target;
pub use transport::registry::PeerTable;

use auth::credentials::Credentials;
pub use auth::handshake::cookies;
use bulk::{BulkClient, BulkServer};
use tallymesh_supervision::Supervisor;
use transport::registry::Registry;
use transport::{Transport, TransportOptions};

/// Options for starting [`Peers`].
pub struct PeerOptions {
    /// Identity of this node, with the address that others dial.
    pub hello: Hello,
    /// The secret shared by all nodes of a cluster. The text may have several cookies, one per
    /// line; each of them is accepted.
    pub cookie: String,
    pub listen: SocketAddr,
    pub clock: Arc<dyn Clock>,
    /// The server for bulk transfers. If `None`, they are refused.
    pub bulk: Option<Arc<BulkServer>>,
    /// Mutual TLS with every peer. `None` only if all nodes run on one host.
    pub tls: Option<TlsFiles>,
}

#[derive(Debug, thiserror::Error)]
pub enum PeerStartError {
    #[error("listening for peers at {address}: {error}")]
    Listen { address: SocketAddr, error: io::Error },
    #[error("an empty cookie keeps nobody out: set one, the same at every node")]
    NoCookie,
    #[error("TLS between nodes: {0}")]
    Tls(#[from] TlsError),
}

/// Connections to the other nodes. Clones share them.
#[derive(Clone)]
pub struct Peers {
    inner: Arc<Inner>,
}

struct Inner {
    me: Arc<RwLock<Hello>>,
    credentials: Arc<Credentials>,
    registry: Arc<Registry>,
    bulk: Option<Arc<BulkServer>>,
    transport: Transport,
}

impl Peers {
    /// Combines [`Peers::open`] and [`Peers::listen`].
    ///
    /// # Errors
    /// See [`Peers::open`].
    pub async fn start(
        options: PeerOptions,
        handler: Arc<dyn Handler>,
        supervisor: &Supervisor,
    ) -> Result<Self, PeerStartError> {
        let peers = Self::open(options, supervisor).await?;
        peers.listen(handler);
        Ok(peers)
    }

    /// Binds the port. Connections are accepted only after [`Peers::listen`], so that the handler
    /// can itself hold these `Peers`.
    ///
    /// # Errors
    /// The port is taken, there is no cookie, or the certificates are invalid.
    pub async fn open(
        options: PeerOptions,
        supervisor: &Supervisor,
    ) -> Result<Self, PeerStartError> {
        let PeerOptions { hello, cookie, listen, clock, bulk, tls } = options;
        if cookies(&cookie).next().is_none() {
            return Err(PeerStartError::NoCookie);
        }
        if tls.is_none() && !listen.ip().is_loopback() {
            tracing::warn!(
                %listen,
                "connections between nodes are not encrypted: whoever reads or changes packets on \
                 this network can read and change data; set peer.tls_ca, tls_cert and tls_key"
            );
        }
        let tls = tls.map(|files| Tls::load(files, clock.clone())).transpose()?;
        let credentials =
            Arc::new(Credentials::new(cookie, tls.map(Arc::new)).leaving_from(listen.ip()));
        let listener = TcpListener::bind(listen)
            .await
            .map_err(|error| PeerStartError::Listen { address: listen, error })?;
        let (me, registry) = (Arc::new(RwLock::new(hello)), Arc::new(Registry::default()));
        let start = TransportOptions {
            me: me.clone(),
            credentials: credentials.clone(),
            listener: Arc::new(listener),
            registry: registry.clone(),
            bulk: bulk.clone(),
            clock,
        };
        let transport = Transport::new(start, supervisor);
        Ok(Self { inner: Arc::new(Inner { me, credentials, registry, bulk, transport }) })
    }

    /// Accepts connections and serves requests until [`Peers::shutdown`], which drops `handler`. No
    /// peer is dialled until [`Peers::set_targets`] is called.
    pub fn listen(&self, handler: Arc<dyn Handler>) {
        self.inner.transport.listen(handler);
    }

    /// Identity of this node.
    pub fn me(&self) -> Hello {
        self.inner.me.read().clone()
    }

    /// Calls a peer. The request is sent before this returns; the future only waits for the answer.
    /// Dropping it cancels the request. A node cannot call itself.
    pub fn call(
        &self,
        node: NodeId,
        rpc: Rpc,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        match self.inner.registry.session(node) {
            Some(session) => session.call(rpc, deadline),
            None => futures::future::ready(Err(PeerError::Unreachable(node))).boxed(),
        }
    }

    /// Like [`Peers::call`], but addresses the node by its number in Raft groups.
    pub fn call_member(
        &self,
        member: u64,
        rpc: Rpc,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let session = self
            .inner
            .registry
            .sessions()
            .into_iter()
            .find(|session| session.peer.node.member() == member);
        match session {
            Some(session) => session.call(rpc, deadline),
            None => {
                futures::future::ready(Err(PeerError::Unreachable(NodeId::from_member(member, 0))))
                    .boxed()
            }
        }
    }

    /// Sets the nodes to stay connected to: live members, and addresses from the configuration.
    /// Existing sessions with other nodes are kept.
    pub fn set_targets(&self, targets: Vec<Target>) {
        self.inner.transport.set_targets(targets);
    }

    /// Ends the session with one run of a node that was found dead. Pending calls fail at once.
    pub fn drop_session(&self, node: NodeId, boot: BootId) {
        // The session is ended here as well as in the transport's task, so that callers do not have
        // to wait for that task.
        if let Some(session) =
            self.inner.registry.session(node).filter(|session| session.peer.boot == boot)
        {
            session.end("silent");
        }
        self.inner.transport.drop_session(node, boot);
    }

    /// Whether this run of a node has sent anything recently. If so it is alive, regardless of what
    /// gossip reports.
    pub fn heard_recently(&self, node: NodeId, boot: BootId) -> bool {
        self.inner.registry.liveness.lock().heard_recently(node, boot)
    }

    /// Sets the cluster that this node belongs to. All connections are closed and reopened, so that
    /// peers learn the new cluster id.
    pub fn set_cluster(&self, cluster_id: String) {
        self.inner.me.write().cluster_id = Some(cluster_id);
        self.inner.transport.cluster_changed();
    }

    /// Returns a receiver that tracks which peers are connected.
    pub fn watch(&self) -> watch::Receiver<PeerTable> {
        self.inner.registry.table.subscribe()
    }

    /// Bytes queued for a peer or in flight to it.
    pub fn outgoing_bytes(&self, node: NodeId) -> usize {
        self.inner.registry.session(node).map_or(0, |session| session.outgoing_bytes())
    }

    /// Bytes of a shard's files that a member has fetched from this node.
    pub fn given_bytes(&self, member: u64, shard: ShardId) -> u64 {
        self.inner.bulk.as_ref().map_or(0, |bulk| bulk.given_bytes(member, shard))
    }

    /// Client for bulk transfers.
    pub fn bulk(&self) -> BulkClient {
        BulkClient::new(self.inner.me.clone(), self.inner.credentials.clone())
    }

    /// Earliest expiry in this node's certificate chain, in Unix seconds. `None` without TLS.
    pub fn certificate_ends(&self) -> Option<u64> {
        self.inner.credentials.tls()?.ends()
    }

    /// Ends all sessions and closes the port. Idempotent.
    pub async fn shutdown(&self) {
        self.inner.transport.stop().await;
    }
}

#[cfg(test)]
mod tests;
