//! Enforces limits for each client address: the number of connections and of concurrent queries,
//! the rates of queries and of ingested bytes, and attempts with invalid keys.
//!
//! The table of addresses is bounded. Idle addresses whose token buckets are full are removed,
//! which does not affect their limits. If the table is still full, new addresses share one entry.

mod bucket;

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::http::header::FORWARDED;
use axum::http::{HeaderMap, HeaderName};
use dashmap::DashMap;
use parking_lot::Mutex;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_storage::clock::Clock;

pub use bucket::Bucket;

use crate::config;
use crate::config::network::{self, Network};
use crate::limits::{CLIENTS_TRACKED_MAX, FORWARDED_HOPS_MAX, RETRY_AFTER_MS, WRONG_KEYS_PER_S};
use crate::node::metrics::Counter;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// All client addresses with connections or recent requests.
pub struct Clients {
    limits: ClientLimits,
    trusted_proxies: Vec<Network>,
    clock: Arc<dyn Clock>,
    table: DashMap<IpAddr, Arc<Client>>,
    /// The entry shared by addresses that do not fit in the table, and by requests without a
    /// connection.
    others: Arc<Client>,
    pub refused: Refusals,
}

/// Numbers of refused requests, by limit.
#[derive(Default)]
pub struct Refusals {
    pub connections: Counter,
    pub queries: Counter,
    pub ingest: Counter,
    /// Requests with an invalid key.
    pub keys: Counter,
}

/// Limits for each address; 0 means unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientLimits {
    pub connections_max: usize,
    pub queries_max: usize,
    pub queries_per_s: u32,
    pub ingest_bytes_per_s: u64,
}

/// Usage of one address.
pub struct Client {
    /// The client's address, or its /64 network for IPv6. `None` for the shared entry and for the
    /// node itself.
    address: Option<IpAddr>,
    limits: ClientLimits,
    connections: AtomicUsize,
    queries: AtomicUsize,
    query_rate: Mutex<Bucket>,
    ingest_rate: Mutex<Bucket>,
    wrong_keys: Mutex<Bucket>,
}

/// Permission for one connection or query. Released on drop.
pub struct ClientPermit {
    client: Arc<Client>,
    of: fn(&Client) -> &AtomicUsize,
}

impl Drop for ClientPermit {
    fn drop(&mut self) {
        (self.of)(&self.client).fetch_sub(1, Ordering::Relaxed);
    }
}

impl Clients {
    pub fn new(config: &config::Clients, clock: Arc<dyn Clock>) -> Self {
        let limits = ClientLimits {
            connections_max: config.connections_max,
            queries_max: config.queries_max,
            queries_per_s: config.query_rate,
            ingest_bytes_per_s: config.ingest_rate.0,
        };
        // The configuration was validated at start.
        let trusted_proxies = config
            .trusted_proxies
            .iter()
            .filter_map(|text| network::blocks(text).ok())
            .flatten()
            .collect();
        Self {
            others: Arc::new(Client::new(None, limits)),
            limits,
            trusted_proxies,
            clock,
            table: DashMap::new(),
            refused: Refusals::default(),
        }
    }

    /// Number of addresses in the table.
    pub fn tracked(&self) -> usize {
        self.table.len()
    }

    /// Admits a connection. Trusted proxies have no limit.
    pub fn connect(&self, peer: IpAddr) -> Option<ClientPermit> {
        let limits = ClientLimits { connections_max: usize::MAX, ..self.limits };
        let client = if self.is_trusted(peer) {
            Arc::new(Client::new(None, limits))
        } else {
            self.entry(peer)
        };
        let max = client.limits.connections_max;
        let place = ClientPermit::take(&client, |c| &c.connections, max);
        if place.is_none() {
            self.refused.connections.add(1);
        }
        place
    }

    /// The client that sent a request: the peer, or the address that trusted proxies name.
    pub fn of(&self, peer: Option<IpAddr>, headers: &HeaderMap) -> Arc<Client> {
        peer.map_or_else(|| self.others.clone(), |peer| self.entry(self.origin(peer, headers)))
    }

    /// Walks back the chain of proxies in the headers, as far as they are trusted.
    fn origin(&self, peer: IpAddr, headers: &HeaderMap) -> IpAddr {
        let mut origin = peer;
        if !self.is_trusted(peer) {
            return origin;
        }
        for hop in hops(headers) {
            match network::address(hop) {
                Some(address) => origin = address,
                None => return origin,
            }
            if !self.is_trusted(origin) {
                return origin;
            }
        }
        origin
    }

    fn is_trusted(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.trusted_proxies.iter().any(|n| n.contains(address))
    }

    fn entry(&self, address: IpAddr) -> Arc<Client> {
        let key = key_of(address);
        if let Some(client) = self.table.get(&key) {
            return client.clone();
        }
        if self.table.len() >= CLIENTS_TRACKED_MAX {
            return self.others.clone();
        }
        self.table
            .entry(key)
            .or_insert_with(|| Arc::new(Client::new(Some(key), self.limits)))
            .clone()
    }

    /// Removes idle entries, whose state is the same as that of a new entry.
    pub fn forget_idle(&self) {
        let now = self.clock.monotonic();
        // The table's lock is held, so nobody can take a reference meanwhile.
        self.table.retain(|_, client| Arc::strong_count(client) > 1 || !client.is_idle(now));
    }

    /// Admits a query.
    ///
    /// # Errors
    /// 429 with the limit that was reached.
    pub fn admit_query(&self, client: &Arc<Client>) -> Result<ClientPermit, Problem> {
        let admitted = client.admit_query(self.clock.monotonic());
        if admitted.is_err() {
            self.refused.queries.add(1);
        }
        admitted
    }

    /// Admits a request body. `claimed_bytes` is its declared length, if known.
    ///
    /// # Errors
    /// 429 with the limit that was reached.
    pub fn admit_body(&self, client: &Client, claimed_bytes: u64) -> Result<(), Problem> {
        let limit = client.limits.ingest_bytes_per_s;
        let admitted = client.ingest_rate.lock().spend(self.clock.monotonic(), claimed_bytes);
        admitted.map_err(|wait| {
            self.refused.ingest.add(1);
            too_fast(format!("this client sends over {limit} bytes a second"), limit, wait)
        })
    }

    /// The response to an invalid key. After many of them the client has to wait, but valid keys
    /// are still accepted: users behind one address must not lock each other out.
    pub fn wrong_key(&self, client: &Client, problem: Problem) -> Problem {
        self.refused.keys.add(1);
        match client.wrong_keys.lock().spend(self.clock.monotonic(), 1) {
            Ok(()) => problem,
            Err(wait) => too_fast(
                format!("{}; this client sends many such requests", problem.detail),
                WRONG_KEYS_PER_S,
                wait,
            ),
        }
    }

    /// Charges bytes of an admitted body that were not declared, for example after decompression.
    pub fn charge_body(&self, client: &Client, bytes: u64) {
        client.ingest_rate.lock().charge(self.clock.monotonic(), bytes);
    }
}

/// The addresses that proxies name in the headers, the nearest first. `Forwarded` only counts if
/// there is no `X-Forwarded-For`: most proxies extend the latter and pass on the former unchanged.
fn hops(headers: &HeaderMap) -> Vec<&str> {
    let is_plain = headers.contains_key(FORWARDED_FOR);
    let values = headers.get_all(if is_plain { FORWARDED_FOR } else { FORWARDED }).iter().rev();
    // Each is decoded by itself, so that a client cannot spoil what its proxy appends.
    let hops = values.flat_map(|value| value.as_bytes().rsplit(|byte| *byte == b','));
    let hops = hops.take(FORWARDED_HOPS_MAX).map(|hop| str::from_utf8(hop).unwrap_or_default());
    hops.map(|hop| if is_plain { hop } else { network::forwarded_for(hop) }).collect()
}

/// The original client according to the headers, trusted or not, in the form of
/// [`Client::address`].
pub fn named_by_proxies(headers: &HeaderMap) -> Option<IpAddr> {
    hops(headers).last().and_then(|hop| network::address(hop)).map(key_of)
}

fn too_fast(detail: String, limit: u64, wait: Duration) -> Problem {
    Problem::new(ErrorCode::RateLimited, detail)
        .limit(limit)
        .retry_after_ms((wait.as_millis() as u64).max(1))
}

/// A whole IPv6 /64 network is one client, because a single user has 2^64 addresses.
fn key_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        v4 @ IpAddr::V4(_) => v4,
        IpAddr::V6(v6) => IpAddr::V6(Ipv6Addr::from_bits(v6.to_bits() & (u128::MAX << 64))),
    }
}

impl Client {
    fn new(address: Option<IpAddr>, limits: ClientLimits) -> Self {
        Self {
            address,
            limits,
            connections: AtomicUsize::new(0),
            queries: AtomicUsize::new(0),
            query_rate: Mutex::new(Bucket::new(u64::from(limits.queries_per_s))),
            ingest_rate: Mutex::new(Bucket::new(limits.ingest_bytes_per_s)),
            wrong_keys: Mutex::new(Bucket::new(WRONG_KEYS_PER_S)),
        }
    }

    /// A client without limits.
    pub fn unlimited() -> Arc<Self> {
        let limits = ClientLimits {
            connections_max: 0,
            queries_max: 0,
            queries_per_s: 0,
            ingest_bytes_per_s: 0,
        };
        Arc::new(Self::new(None, limits))
    }

    pub const fn address(&self) -> Option<IpAddr> {
        self.address
    }

    fn is_idle(&self, now: Duration) -> bool {
        self.query_rate.lock().is_full(now)
            && self.ingest_rate.lock().is_full(now)
            && self.wrong_keys.lock().is_full(now)
    }

    fn admit_query(self: &Arc<Self>, now: Duration) -> Result<ClientPermit, Problem> {
        let max = self.limits.queries_max;
        let place = ClientPermit::take(self, |c| &c.queries, max).ok_or_else(|| {
            Problem::new(
                ErrorCode::RateLimited,
                format!("{max} queries of this client run or wait already"),
            )
            .limit(max as u64)
            .retry_after_ms(RETRY_AFTER_MS)
        })?;
        let limit = self.limits.queries_per_s;
        self.query_rate.lock().spend(now, 1).map_err(|wait| {
            too_fast(
                format!("this client asks over {limit} queries a second"),
                u64::from(limit),
                wait,
            )
        })?;
        Ok(place)
    }
}

impl ClientPermit {
    fn take(client: &Arc<Client>, of: fn(&Client) -> &AtomicUsize, max: usize) -> Option<Self> {
        let max = if max == 0 { usize::MAX } else { max };
        let taken = of(client)
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |n| (n < max).then_some(n + 1));
        taken.ok().map(|_| Self { client: client.clone(), of })
    }
}

#[cfg(test)]
mod tests;
