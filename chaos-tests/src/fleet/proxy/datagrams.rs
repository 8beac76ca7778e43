//! Forwards UDP datagrams (gossip) between nodes, and delays or drops them according to the
//! conditions of their link.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use rand::RngExt;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

use super::Counts;
use super::links::Links;

const DATAGRAM_BYTES_MAX: usize = 65_507;
/// Maximum number of delayed datagrams to one node. Further ones are dropped, as a router would
/// drop them.
const DELAYED_MAX: usize = 1_024;

/// The sockets of the proxy, one for each node.
pub struct ProxySockets {
    pub sockets: Vec<UdpSocket>,
    /// The address where each node actually listens.
    pub nodes: Vec<SocketAddr>,
}

/// Forwards datagrams to node `to`. A datagram from node `x` is sent from the address that `x`
/// advertises, so that replies go there.
pub async fn carry(proxies: Arc<ProxySockets>, to: usize, links: Links, counts: Arc<Counts>) {
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    let mut delayed = JoinSet::new();
    loop {
        while delayed.try_join_next().is_some() {}
        // These errors stem from datagrams that were sent earlier, to an address where nothing
        // listens now.
        let Ok((length, sender)) = proxies.sockets[to].recv_from(&mut buffer).await else {
            continue;
        };
        let Some(from) = number_of(&proxies.nodes, sender.ip()) else {
            counts.stranger(sender.ip());
            continue;
        };
        let link = links.now((from, to));
        let lost = link.cut || (link.loss > 0.0 && rand::rng().random_bool(link.loss.min(1.0)));
        counts.datagram(lost);
        if lost {
            continue;
        }
        if link.delay.is_zero() {
            let _ = proxies.sockets[from].send_to(&buffer[..length], proxies.nodes[to]).await;
        } else if delayed.len() < DELAYED_MAX {
            let (proxies, bytes) = (proxies.clone(), buffer[..length].to_vec());
            delayed.spawn(async move {
                tokio::time::sleep(link.delay).await;
                let _ = proxies.sockets[from].send_to(&bytes, proxies.nodes[to]).await;
            });
        }
    }
}

pub fn number_of(nodes: &[SocketAddr], address: IpAddr) -> Option<usize> {
    nodes.iter().position(|node| node.ip() == address)
}
