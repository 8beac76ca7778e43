//! Chooses which server of a ClickHouse cluster receives rows: a replica of the ClickHouse shard
//! that they belong to. Rows never go through a `Distributed` table, because it answers before they
//! have arrived.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures::future::join_all;

use super::check::Hosts;
use super::{Failure, Server, Target};

/// The servers of each shard.
pub struct Replicas {
    shards: Vec<Vec<Server>>,
    /// Counter that selects the replica in use. It is incremented when a replica does not answer.
    turn: AtomicUsize,
}

impl Replicas {
    /// Creates the list of servers from the hosts that [`Server::check`] returned. If there is only
    /// one shard, all requests go to the configured server, because it may be a load balancer for
    /// all replicas.
    pub fn new(target: &Target, hosts: &Hosts) -> Self {
        let at = |host: &String| {
            Server::new(&Target { url: with_host(&target.url, host), ..target.clone() })
        };
        let shards = match hosts.as_slice() {
            [] | [_] => vec![vec![Server::new(target)]],
            several => several.iter().map(|hosts| hosts.iter().map(at).collect()).collect(),
        };
        Self { shards, turn: AtomicUsize::new(0) }
    }

    pub fn shards(&self) -> usize {
        self.shards.len()
    }

    /// Returns the server in use for a shard. Data that is stored only once for all shards is on
    /// the first shard.
    pub fn of(&self, shard: usize) -> &Server {
        let replicas = &self.shards[shard.min(self.shards.len() - 1)];
        &replicas[self.turn.load(Ordering::Relaxed) % replicas.len()]
    }

    /// Does the same on one replica of every shard, side by side. If a replica does not answer, the
    /// next one is tried.
    ///
    /// # Errors
    /// The first error, once the other shards have finished.
    pub async fn on_each_shard<T, F>(&self, work: impl Fn(Server) -> F) -> Result<Vec<T>, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let (work, turn) = (&work, self.turn.load(Ordering::Relaxed));
        let on_shard = |shard: usize| async move {
            let replicas = &self.shards[shard];
            let attempt = |nth: usize| work(replicas[(turn + nth) % replicas.len()].clone());
            for nth in 0..replicas.len() - 1 {
                match attempt(nth).await {
                    Err(failure) if failure.passes => {}
                    other => return other,
                }
            }
            attempt(replicas.len() - 1).await
        };
        join_all((0..self.shards()).map(on_shard)).await.into_iter().collect()
    }

    /// Switches to the next replica of each shard, after one did not answer.
    pub fn ask_others(&self) {
        self.turn.fetch_add(1, Ordering::Relaxed);
    }

    /// Checks that the ClickHouse cluster has this shard. A single server accepts the rows of every
    /// shard.
    fn check(&self, shard: usize) -> Result<(), Failure> {
        let count = self.shards.len();
        if count == 1 || shard < count {
            return Ok(());
        }
        Err(Failure::lasting(format!(
            "rows belong to shard {} of ClickHouse's cluster, and {count} were there when it was \
             last asked",
            shard + 1
        )))
    }

    /// Inserts rows into the table of a shard; see [`Server::insert`]. If a replica does not
    /// answer, the next one is tried, and duplicate rows are merged.
    ///
    /// # Errors
    /// The error of the last replica.
    pub async fn insert(&self, shard: usize, table: &str, rows: Bytes) -> Result<(), Failure> {
        self.check(shard)?;
        for _ in 1..self.shards[shard.min(self.shards.len() - 1)].len() {
            match self.of(shard).insert(table, rows.clone()).await {
                Err(failure) if failure.passes => self.ask_others(),
                other => return other,
            }
        }
        self.of(shard).insert(table, rows).await
    }
}

/// The same URL with another host.
fn with_host(url: &str, host: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let port = authority
        .rsplit_once(':')
        .map(|(_, port)| port)
        .filter(|port| port.bytes().all(|digit| digit.is_ascii_digit()));
    let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    let port = port.map(|port| format!(":{port}")).unwrap_or_default();
    format!("{scheme}://{host}{port}{path}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_hosts_have_the_same_port() {
        for (url, host, right) in [
            ("http://10.0.0.1:8123", "ch2", "http://ch2:8123"),
            ("https://ch.example/proxy/", "ch2", "https://ch2/proxy/"),
            ("http://[::1]:8123", "fd00::2", "http://[fd00::2]:8123"),
            ("http://[::1]", "ch2", "http://ch2"),
        ] {
            assert_eq!(with_host(url, host), right);
        }
    }
}
