//! A cluster of real processes on this machine, and the faults that can be injected into it.
//!
//! [`Fleet`] starts and stops the processes. By default, the traffic between them passes through
//! the [`proxy`]. A [`campaign`] is a whole test run: clients write, read and probe ([`load`])
//! while [`nemesis`] injects faults by a schedule derived from a seed. Then the nodes' answers are
//! compared with an independent count of the events ([`verify`]), and a [`report`] is made.
//! Everything found to be wrong is a finding ([`Findings`]); a run passes if there is none.

pub mod campaign;
pub mod clickhouse;
pub mod duckdb;
pub mod growth;
pub mod load;
pub mod nemesis;
pub mod node;
pub mod proxy;
pub mod report;
pub mod store;
pub mod verify;
pub mod wall_clock;
pub mod watch;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use serde_json::Value;
use tempfile::TempDir;

use crate::patience::Patience;
use nemesis::machine::full_disk::SmallDisk;
use node::credentials::Credentials;
use node::http::Http;
use node::{Life, Node, Program};
use proxy::Proxy;

/// Interval at which conditions are checked.
pub const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Time limits for the nodes to form a cluster, and for a node to exit after SIGTERM.
pub const FOUNDED_WITHIN: Duration = Duration::from_secs(60);
const ENDED_WITHIN: Duration = Duration::from_secs(40);
/// Any cookie of the required length.
const COOKIE: &str = "only-for-tests-0123456789abcdef";
/// The configuration file that all nodes share, in the fleet's directory.
const CONFIG: &str = "cluster.toml";
/// Size of a disk that can be filled up, in MiB. It is memory, and takes only what is written.
const SMALL_DISK_MIB: u32 = 1_024;
/// Maximum number of findings to keep. The first ones are the most useful.
const FINDINGS_MAX: usize = 50;

/// A query range that covers all events that a run sends. It begins five years before this one,
/// because answers are incomplete beyond the default retention of seven.
pub fn all_time() -> [(&'static str, &'static str); 2] {
    static FROM: LazyLock<String> = LazyLock::new(|| {
        let year = jiff::Timestamp::now().to_zoned_datetime(jiff::tz::TimeZone::UTC).year();
        format!("{}-01-01T00:00:00Z", year - 5)
    });
    [("from", FROM.as_str()), ("to", "2100-01-01T00:00:00Z")]
}

/// Where a node listens, and where others connect to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses {
    pub http: SocketAddr,
    pub peer: SocketAddr,
    pub advertise: SocketAddr,
}

/// The layout and configuration of a fleet.
#[derive(Clone, Debug)]
pub struct FleetOptions {
    pub nodes: usize,
    /// Number of nodes that bootstrap the cluster; the others join it. By default, all nodes do.
    pub initial_members: Option<usize>,
    pub shards: u16,
    /// The setting `cluster.replication`.
    pub replication: String,
    /// Whether to use mutual TLS between the nodes, with a new CA.
    pub tls: bool,
    /// The program; see [`crate::process::binary`].
    pub binary: PathBuf,
    /// An older build of the program, which each node runs until it is upgraded.
    pub old_binary: Option<PathBuf>,
    /// Whether each node has a disk of its own that can be filled up. That needs root, and the data
    /// is gone with the fleet, even after a failure.
    pub has_small_disks: bool,
    /// `--set` options for all nodes.
    pub settings: Vec<String>,
    /// `--set` options for single nodes, by number. Those for all nodes take precedence.
    pub node_settings: Vec<Vec<String>>,
    /// Additional environment variables for all nodes.
    pub environment: Vec<(String, String)>,
    /// Content of an additional configuration file.
    pub config: String,
    /// Addresses of the nodes. If empty, each gets its own loopback address, with the proxy in
    /// between.
    pub addresses: Vec<Addresses>,
    /// Directory for logs and data. By default a temporary one, which is kept if something went
    /// wrong.
    pub dir: Option<PathBuf>,
}

impl FleetOptions {
    pub fn new(nodes: usize, binary: PathBuf) -> Self {
        Self {
            nodes,
            initial_members: None,
            shards: 16,
            replication: "auto".to_owned(),
            tls: false,
            binary,
            old_binary: None,
            has_small_disks: false,
            settings: Vec::new(),
            node_settings: Vec::new(),
            environment: Vec::new(),
            config: String::new(),
            addresses: Vec::new(),
            dir: None,
        }
    }

    /// Returns the number of replicas per shard, computed as the nodes compute it.
    pub fn copies(&self) -> usize {
        let auto = if self.nodes >= 3 { 3 } else { 1 };
        self.replication.parse().unwrap_or(auto)
    }
}

/// Violations that were found during a run.
#[derive(Clone, Default)]
pub struct Findings(Arc<Mutex<Vec<String>>>);

impl Findings {
    pub fn add(&self, finding: impl Into<String>) {
        let mut findings = self.0.lock();
        if findings.len() < FINDINGS_MAX {
            findings.push(format!("{}  {}", wall_clock::clock_time(), finding.into()));
        }
    }

    /// Records the error as a finding if the check failed.
    pub fn check(&self, result: Result<()>) {
        if let Err(error) = result {
            self.add(format!("{error:#}"));
        }
    }

    pub fn list(&self) -> Vec<String> {
        self.0.lock().clone()
    }
}

/// The processes, their network and their directories. Dropping it kills the processes, and deletes
/// the directory unless [`Fleet::keep`] was called.
pub struct Fleet {
    pub nodes: Vec<Node>,
    pub proxy: Proxy,
    pub http: Http,
    pub options: FleetOptions,
    /// The disk of each node, if they have small ones. Dropped after the nodes, and before the
    /// directory in which they are mounted.
    disks: Vec<SmallDisk>,
    dir: PathBuf,
    temporary: Mutex<Option<TempDir>>,
}

impl Fleet {
    /// Prepares everything without starting a process.
    ///
    /// # Errors
    /// There are no free addresses, or the directory, the disks or the certificates cannot be
    /// created.
    pub async fn prepare(options: FleetOptions) -> Result<Self> {
        ensure!(
            !options.tls || options.nodes > 1,
            "TLS is used between nodes, but there is only one"
        );
        let proxy = Proxy::open(options.nodes).await?;
        let (dir, temporary) = match &options.dir {
            Some(dir) => (dir.clone(), None),
            None => {
                let temporary = tempfile::Builder::new().prefix("tallymesh-fleet-").tempdir()?;
                (temporary.path().to_owned(), Some(temporary))
            }
        };
        std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
        std::fs::write(dir.join(CONFIG), &options.config)?;
        let addresses: Vec<Addresses> = match options.addresses.as_slice() {
            [] => (0..options.nodes).map(|node| proxy.subnet.addresses(node)).collect(),
            given => given.to_vec(),
        };
        let credentials = if options.tls {
            let names: Vec<String> = (0..options.nodes).map(name_of).collect();
            Some(Credentials::make(&options.binary, dir.join("certs"), &names).await?)
        } else {
            None
        };
        let disks = (0..if options.has_small_disks { options.nodes } else { 0 })
            .map(|node| SmallDisk::mount(&disk_of(node, &dir), SMALL_DISK_MIB))
            .collect::<Result<Vec<SmallDisk>>>()?;
        let make = |node| make_node(node, &addresses, &options, credentials.as_ref(), &dir);
        let nodes = (0..options.nodes).map(make).collect();
        Ok(Self {
            nodes,
            proxy,
            http: Http::new()?,
            options,
            disks,
            dir,
            temporary: Mutex::new(temporary),
        })
    }

    /// Starts all nodes and waits until they are ready.
    ///
    /// # Errors
    /// They are not ready in time; the error includes their logs.
    pub async fn start(options: FleetOptions) -> Result<Self> {
        let fleet = Self::prepare(options).await?;
        for node in &fleet.nodes {
            node.start().await?;
        }
        fleet.all_ready(FOUNDED_WITHIN).await?;
        fleet.check_network()?;
        Ok(fleet)
    }

    /// Checks that traffic between nodes passes through the proxy (if there is one) and is
    /// encrypted (if TLS is on).
    ///
    /// # Errors
    /// Fails if traffic bypasses the proxy or is not encrypted.
    pub fn check_network(&self) -> Result<()> {
        if self.nodes.len() > 1 && self.options.addresses.is_empty() {
            self.proxy.check_senders()?;
            if self.options.tls {
                self.proxy.check_tls()?;
            }
        }
        Ok(())
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Keeps the directory when the fleet is dropped.
    pub fn keep(&self) {
        if let Some(temporary) = self.temporary.lock().take() {
            let _ = temporary.keep();
        }
    }

    pub fn number(&self, name: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.name == name)
    }

    /// Waits until all running nodes are ready and have all their replicas. Returns how long that
    /// took.
    ///
    /// # Errors
    /// They are not ready in time, or one has exited; the error includes their status and logs.
    pub async fn all_ready(&self, patience: Duration) -> Result<Duration> {
        self.until("every node is ready", patience, async || {
            let mut not_yet = Vec::new();
            for node in &self.nodes {
                if node.life().await == Life::Up
                    && let Err(reason) = self.http.whole(node).await
                {
                    not_yet.push(format!("{}: {reason}", node.name));
                }
            }
            if not_yet.is_empty() { Ok(()) } else { Err(not_yet.join("; ")) }
        })
        .await
    }

    /// Calls `holds` repeatedly until it succeeds; its error describes what is missing. `patience`
    /// is the time limit on an idle machine.
    ///
    /// # Errors
    /// Fails if `holds` does not succeed in time, or if a node exits unexpectedly.
    pub async fn until(
        &self,
        what: &str,
        patience: Duration,
        mut holds: impl AsyncFnMut() -> Result<(), String>,
    ) -> Result<Duration> {
        let (limit, mut patience) = (patience, Patience::new(patience));
        loop {
            for node in &self.nodes {
                if let Some(status) = node.ended().await {
                    bail!(
                        "{} exited unexpectedly ({status}) while waiting until {what}\n{}",
                        node.name,
                        self.logs()
                    );
                }
            }
            let Err(missing) = holds().await else { return Ok(patience.waited()) };
            if patience.is_over().await {
                let waited = patience.waited();
                bail!(
                    "timed out after {waited:.0?} (limit on an idle machine: {limit:?}) waiting \
                     until {what}: {missing}\n{}",
                    self.logs()
                );
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// `GET /v1/cluster` of one node.
    ///
    /// # Errors
    /// The node does not answer.
    pub async fn cluster(&self, node: usize) -> Result<Value> {
        self.http.get_ok(&self.nodes[node], "/v1/cluster", &[]).await
    }

    /// Stops a node with SIGTERM, as an operator would, and expects exit code 0.
    ///
    /// # Errors
    /// Fails if the node does not exit in time, or exits with another code.
    pub async fn terminate(&self, node: usize) -> Result<()> {
        let status = self.nodes[node].terminate(ENDED_WITHIN).await?;
        if !status.success() {
            bail!(
                "{} exited with {status} after SIGTERM\n{}",
                self.nodes[node].name,
                self.nodes[node].log_tail()
            );
        }
        Ok(())
    }

    /// CPU seconds used by all processes.
    pub async fn cpu_seconds(&self) -> f64 {
        let mut sum = 0.0;
        for node in &self.nodes {
            sum += node.cpu_seconds().await;
        }
        sum
    }

    /// The last lines of all logs.
    pub fn logs(&self) -> String {
        self.nodes
            .iter()
            .map(|node| {
                format!("==== {} ({})\n{}\n", node.name, node.log.display(), node.log_tail())
            })
            .collect()
    }
}

fn name_of(number: usize) -> String {
    format!("n{}", number + 1)
}

/// Where the small disk of a node is mounted.
fn disk_of(number: usize, dir: &Path) -> PathBuf {
    dir.join(format!("disk-{}", name_of(number)))
}

fn make_node(
    number: usize,
    addresses: &[Addresses],
    options: &FleetOptions,
    credentials: Option<&Credentials>,
    dir: &Path,
) -> Node {
    let (name, own) = (name_of(number), addresses[number]);
    // Not the root of the disk, because other faults remove and replace the data directory.
    let data_dir =
        if options.has_small_disks { disk_of(number, dir).join(&name) } else { dir.join(&name) };
    let mut args: Vec<OsString> =
        ["serve", "--node", &name, "--config"].map(OsString::from).to_vec();
    args.extend([
        dir.join(CONFIG).into(),
        "--data-dir".into(),
        data_dir.clone().into(),
        "--http".into(),
        own.http.to_string().into(),
    ]);
    if options.nodes > 1 {
        let initial_members = options.initial_members.unwrap_or(options.nodes);
        let initial_members: Vec<String> = addresses[..initial_members]
            .iter()
            .map(|initial_member| initial_member.advertise.to_string())
            .collect();
        args.extend(["--peer".into(), own.peer.to_string().into()]);
        args.extend(["--advertise".into(), own.advertise.to_string().into()]);
        args.extend(["--join".into(), initial_members.join(",").into()]);
        let common = [
            format!("cluster.replication={}", options.replication),
            format!("peer.cookie={COOKIE}"),
        ];
        for setting in common
            .into_iter()
            .chain(credentials.into_iter().flat_map(|credentials| credentials.settings(&name)))
        {
            args.extend(["--set".into(), setting.into()]);
        }
    }
    // Test machines may have less free disk space than servers. On a small disk, the limit is more
    // than the journey rows of a run take: deleting them cannot help, so all of them must stay.
    let free_min = if options.has_small_disks { "100MiB" } else { "1MiB" };
    for setting in
        [format!("cluster.shards={}", options.shards), format!("disk.readonly_below={free_min}")]
    {
        args.extend(["--set".into(), setting.into()]);
    }
    // Faults are short, so returning nodes would otherwise hardly ever need a snapshot. An older
    // build may not know this setting.
    if name == "n2" && options.old_binary.is_none() {
        args.extend(["--set".into(), "log.catch_up=0B".into()]);
    }
    for setting in options.node_settings.get(number).into_iter().flatten().chain(&options.settings)
    {
        args.extend(["--set".into(), setting.into()]);
    }
    let program = Program {
        binary: options.binary.clone(),
        old_binary: options.old_binary.clone(),
        args,
        environment: options.environment.clone(),
    };
    Node::new(name.clone(), own.http, data_dir, dir.join(format!("{name}.log")), program)
}
