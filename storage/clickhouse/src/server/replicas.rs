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
    shards: Vec<Shard>,
}

struct Shard {
    replicas: Vec<Server>,
    /// Selects the replica in use, modulo their number.
    turn: AtomicUsize,
}

impl Shard {
    fn new(replicas: Vec<Server>) -> Self {
        Self { replicas, turn: AtomicUsize::new(0) }
    }

    fn at(&self, turn: usize) -> &Server {
        &self.replicas[turn % self.replicas.len()]
    }

    /// Tries each replica until one succeeds, and stays with that one.
    async fn on_any<'a, T, F>(&'a self, work: &impl Fn(&'a Server) -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let first = self.turn.load(Ordering::Relaxed);
        let last = first + self.replicas.len() - 1;
        for turn in first..last {
            match work(self.at(turn)).await {
                // A request that hung for long must not undo what later ones have found out.
                Err(failure) if failure.may_be_local() => {
                    self.turn.fetch_max(turn + 1, Ordering::Relaxed);
                }
                other => return other,
            }
        }
        work(self.at(last)).await
    }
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
        Self { shards: shards.into_iter().map(Shard::new).collect() }
    }

    pub fn shard_count(&self) -> usize {
        self.shards.len()
    }

    /// Does some work on one replica of a shard. If that does not answer, the next one is tried, so
    /// the work must be safe to repeat.
    ///
    /// # Errors
    /// The error of the last replica.
    pub async fn on_shard<'a, T, F>(
        &'a self,
        shard: usize,
        work: impl Fn(&'a Server) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        self.check(shard)?;
        self.shards[shard.min(self.shards.len() - 1)].on_any(&work).await
    }

    /// Does some work on the first shard, which has what is stored only once, such as the progress.
    ///
    /// # Errors
    /// As [`Self::on_shard`].
    pub async fn on_first<'a, T, F>(&'a self, work: impl Fn(&'a Server) -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        self.on_shard(0, work).await
    }

    /// Does the same on one replica of every shard, side by side. If a replica does not answer, the
    /// next one is tried.
    ///
    /// # Errors
    /// The first error, once the other shards have finished.
    pub async fn on_each_shard<'a, T, F>(
        &'a self,
        work: impl Fn(&'a Server) -> F,
    ) -> Result<Vec<T>, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let all = Vec::from_iter(self.shards.iter().map(|shard| shard.on_any(&work)));
        join_all(all).await.into_iter().collect()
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
        self.on_shard(shard, |one| one.insert(table, rows.clone())).await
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
