//! The network between the nodes, simulated in this process: each node advertises an
//! address of this proxy, which forwards the traffic, delays it or drops it.
//!
//! The sender is identified by its source address: each node has its own loopback address.

mod datagrams;
pub mod links;
mod streams;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, bail};
use parking_lot::Mutex;
use rand::RngExt;
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;

use super::Addresses;
use datagrams::{ProxySockets, number_of};
use links::Links;

/// The peer port of all nodes and of the proxy, which has a separate address for each node.
pub const PEER_PORT: u16 = 7071;
pub const HTTP_PORT: u16 = 7070;
/// Host numbers of the first node's own address, and of the proxy address that it advertises.
const FIRST_NODE: u8 = 1;
const FIRST_ADVERTISED: u8 = 101;
pub const NODES_MAX: usize = 32;
const TRIES_MAX: usize = 50;

/// The part of the loopback network that belongs to one fleet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subnet(u8, u8);

impl Subnet {
    fn random() -> Self {
        let mut random = rand::rng();
        Self(random.random_range(16..=250), random.random())
    }

    fn address(self, host: u8, port: u16) -> SocketAddr {
        SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, self.0, self.1, host)), port)
    }

    pub fn addresses(self, node: usize) -> Addresses {
        Addresses { http: self.http(node), peer: self.peer(node), advertise: self.advertised(node) }
    }

    pub fn http(self, node: usize) -> SocketAddr {
        self.address(FIRST_NODE + node as u8, HTTP_PORT)
    }

    /// The address where a node listens for peers.
    pub fn peer(self, node: usize) -> SocketAddr {
        self.address(FIRST_NODE + node as u8, PEER_PORT)
    }

    /// The address at which other nodes reach a node.
    pub fn advertised(self, node: usize) -> SocketAddr {
        self.address(FIRST_ADVERTISED + node as u8, PEER_PORT)
    }
}

/// Counts the traffic, to make sure that the proxy is not bypassed.
#[derive(Debug, Default)]
pub struct Counts {
    streams: AtomicU64,
    datagrams: AtomicU64,
    datagrams_lost: AtomicU64,
    strangers: Mutex<BTreeSet<IpAddr>>,
    /// Streams that began with a TLS record, and streams that began with anything else.
    tls: AtomicU64,
    plain: AtomicU64,
}

/// First byte of a TLS handshake record (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 22;

impl Counts {
    fn datagram(&self, lost: bool) {
        (if lost { &self.datagrams_lost } else { &self.datagrams }).fetch_add(1, Ordering::Relaxed);
    }

    /// Records the first byte that the client of a stream sent.
    fn opened_with(&self, first: u8) {
        (if first == TLS_HANDSHAKE { &self.tls } else { &self.plain })
            .fetch_add(1, Ordering::Relaxed);
    }

    fn stranger(&self, address: IpAddr) {
        self.strangers.lock().insert(address);
    }
}

/// The proxy of a fleet. It closes when this is dropped.
pub struct Proxy {
    pub subnet: Subnet,
    pub links: Links,
    counts: Arc<Counts>,
    _tasks: JoinSet<()>,
}

impl Proxy {
    /// Reserves an unused part of the loopback network and listens there for each of `nodes`.
    ///
    /// # Errors
    /// There are too many nodes, or no free addresses.
    pub async fn open(nodes: usize) -> Result<Self> {
        if nodes == 0 || nodes > NODES_MAX {
            bail!("{nodes} nodes: choose 1 to {NODES_MAX}");
        }
        let mut last = None;
        for _ in 0..TRIES_MAX {
            match Self::open_in(Subnet::random(), nodes).await {
                Ok(proxy) => return Ok(proxy),
                Err(error) => last = Some(error),
            }
        }
        Err(last.context("no try")?).context("no free loopback addresses")
    }

    async fn open_in(subnet: Subnet, nodes: usize) -> Result<Self> {
        let (mut listeners, mut sockets) = (Vec::new(), Vec::new());
        for node in 0..nodes {
            // Fails if a node of another fleet uses the address.
            drop(TcpListener::bind(subnet.peer(node)).await?);
            listeners.push(TcpListener::bind(subnet.advertised(node)).await?);
            sockets.push(UdpSocket::bind(subnet.advertised(node)).await?);
        }
        let proxies = Arc::new(ProxySockets {
            sockets,
            nodes: (0..nodes).map(|node| subnet.peer(node)).collect(),
        });
        let (links, counts, mut tasks) =
            (Links::default(), Arc::new(Counts::default()), JoinSet::new());
        for (to, listener) in listeners.into_iter().enumerate() {
            tasks.spawn(accept(
                listener,
                subnet,
                to,
                proxies.clone(),
                links.clone(),
                counts.clone(),
            ));
            tasks.spawn(datagrams::carry(proxies.clone(), to, links.clone(), counts.clone()));
        }
        Ok(Self { subnet, links, counts, _tasks: tasks })
    }

    /// Checks that all traffic came from the nodes' own addresses; otherwise network partitions
    /// would have no effect.
    ///
    /// # Errors
    /// There was traffic from other addresses, or none at all.
    pub fn check_senders(&self) -> Result<()> {
        let strangers = self.counts.strangers.lock();
        if !strangers.is_empty() {
            bail!(
                "connections between nodes come from {strangers:?}, not from the nodes' own \
                 addresses: faults of the network would not be seen"
            );
        }
        let (streams, datagrams) = (
            self.counts.streams.load(Ordering::Relaxed),
            self.counts.datagrams.load(Ordering::Relaxed),
        );
        if streams == 0 || datagrams == 0 {
            bail!("nodes do not talk through the proxy: {streams} streams, {datagrams} datagrams");
        }
        Ok(())
    }

    /// Checks that every stream between nodes used TLS.
    ///
    /// # Errors
    /// Some did not, or there were no streams.
    pub fn check_tls(&self) -> Result<()> {
        let (tls, plain) =
            (self.counts.tls.load(Ordering::Relaxed), self.counts.plain.load(Ordering::Relaxed));
        if tls == 0 || plain > 0 {
            bail!(
                "TLS was asked for between nodes, and {plain} of {} streams were not TLS",
                tls + plain
            );
        }
        Ok(())
    }

    pub fn datagrams_lost(&self) -> u64 {
        self.counts.datagrams_lost.load(Ordering::Relaxed)
    }
}

async fn accept(
    listener: TcpListener,
    subnet: Subnet,
    to: usize,
    proxies: Arc<ProxySockets>,
    links: Links,
    counts: Arc<Counts>,
) {
    let mut streams = JoinSet::new();
    loop {
        while streams.try_join_next().is_some() {}
        let Ok((stream, peer)) = listener.accept().await else { continue };
        let Some(from) = number_of(&proxies.nodes, peer.ip()) else {
            counts.stranger(peer.ip());
            continue;
        };
        counts.streams.fetch_add(1, Ordering::Relaxed);
        let mut source = subnet.advertised(from);
        source.set_port(0);
        let (target, links, counts) = (proxies.nodes[to], links.clone(), counts.clone());
        streams.spawn(async move {
            // If nothing listens at the target, the client just sees the stream close.
            let _ = streams::carry(stream, (from, to), target, source, &links, &counts).await;
        });
    }
}

#[cfg(test)]
mod tests;
