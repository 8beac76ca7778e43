//! Real nodes with a directory as store, for tests of history. Nothing moves history or updates
//! tables by itself here, so each test decides on the order of things.

mod audit;
mod copies;
mod cut_off;
mod damage;
mod erasure;
mod fetching;
mod losses;
mod maintenance;
mod minority;
mod no_metadata;
pub(super) mod presence;
mod repair;
mod small_disk;
mod sweeps;
mod uploads;

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::ClusterOptions;
use tallymesh_lake::digest;
use tallymesh_protocol::completeness::WholeSince;
use tallymesh_protocol::encode::{AcceptedTimes, BatchEncoder, GeneratedIds};
use tallymesh_protocol::event::Event;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{HistoryEntry, HistoryFile, Move};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{DAY_MS, Grain};
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::audit::CopyAudit;
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::time::Instant;

use super::maintenance::Task;
use super::{History, StoreListing, led};
use crate::config::Config;
use crate::config::units::{ByteSize, Period, Share};
use crate::node::machine::{Machine, node_options};

/// Time limit for every wait. Generous enough for a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);
/// 2026-01-01T00:00:00Z, the day of all events.
const NEW_YEAR_MS: i64 = 1_767_225_600_000;

pub(super) struct Node {
    pub router: ShardRouter,
    pub history: Arc<History>,
    pub dir: TempDir,
}

impl Node {
    /// Starts a single node with one shard.
    pub async fn alone(store: &Path) -> Self {
        Box::pin(Self::start(store, 1, None)).await
    }

    /// Like [`Self::alone`], with other settings.
    async fn alone_with(store: &Path, configure: impl FnOnce(&mut Config)) -> Self {
        Box::pin(Self::start_with(store, 1, None, configure, |_| ())).await
    }

    /// Starts two nodes. The first has the only replica of shard 0, the second that of shard 1.
    pub async fn pair(store: &Path) -> Vec<Self> {
        let peers = [free_address(), free_address()];
        let mut nodes =
            join_all((0..2).map(|at| Self::start(store, 2, Some(member(at, &peers))))).await;
        let is_ready = |node: &Self| {
            let keeps_raw = |shard: ShardId| {
                node.router.local().glance(shard, |state| state.settings().keeps_raw())
            };
            node.router.is_ready()
                && node.router.cluster().is_some_and(|cluster| cluster.connected().len() == 2)
                && matches!(led(&node.router)[..], [shard] if keeps_raw(shard) == Some(true))
        };
        until("each leads a shard", async || nodes.iter().all(is_ready)).await;
        nodes.sort_by_key(|node| led(&node.router));
        nodes
    }

    /// Starts three nodes with replicas of one shard. The first is its preferred leader.
    pub async fn trio(store: &Path) -> Vec<Self> {
        Self::trio_with(store, &|_| ()).await
    }

    /// Like [`Self::trio`]. `prepare` runs on each node before its history service is opened.
    async fn trio_with(store: &Path, prepare: &dyn Fn(&ShardRouter)) -> Vec<Self> {
        let peers = [free_address(), free_address(), free_address()];
        let options = |at: usize| ClusterOptions { replication: Some(3), ..member(at, &peers) };
        let start =
            |at: usize| Box::pin(Self::start_with(store, 1, Some(options(at)), |_| (), prepare));
        let mut nodes = join_all((0..3).map(start)).await;
        let position = |node: &Self| {
            let cluster = node.router.cluster().filter(|its| its.connected().len() == 3)?;
            let placed = cluster.state().placement.first()?.replicas.clone();
            placed.iter().position(|member| *member == cluster.me()).filter(|_| placed.len() == 3)
        };
        until("three replicas", async || nodes.iter().all(|node| position(node).is_some())).await;
        nodes.sort_by_cached_key(position);
        nodes
    }

    async fn start(store: &Path, shards: u16, member: Option<ClusterOptions>) -> Self {
        Box::pin(Self::start_with(store, shards, member, |_| (), |_| ())).await
    }

    /// Like [`Self::start`]. `prepare` runs before the history service is opened.
    async fn start_with(
        store: &Path,
        shards: u16,
        member: Option<ClusterOptions>,
        configure: impl FnOnce(&mut Config),
        prepare: impl FnOnce(&ShardRouter),
    ) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut config, machine) = (Config::default(), Machine::this_one());
        config.node.data_dir = dir.path().display().to_string();
        config.cluster.shards = shards;
        config.dedup.memory = ByteSize::mib(16);
        (config.lake.url, config.lake.raw) = (store.display().to_string(), ByteSize(0));
        configure(&mut config);
        let (options, waiting) = (node_options(&config, &machine), watch::Sender::default());
        let starting = async {
            match member {
                Some(member) => ShardRouter::start_cluster(options, member, &waiting).await,
                None => ShardRouter::start(options).await,
            }
        };
        let started = tokio::time::timeout(PATIENCE, starting).await;
        let router = started.expect("in time").expect("starts");
        prepare(&router);
        let history = History::open(&config, &router).expect("opens");
        Self { router, history, dir }
    }

    /// The service as a new process has it, with no share of any disk.
    pub fn reopen(&self, url: &Path) -> Arc<History> {
        let mut config = without_grace();
        (config.lake.url, config.lake.disk_max) = (url.display().to_string(), Share(0.0));
        History::open(&config, &self.router).expect("opens")
    }

    /// Does what a node does once a minute.
    pub async fn check_store(&self) {
        self.history.check_and_sign(&self.router, &mut Instant::now()).await;
    }

    pub fn has_evicted(&self) -> bool {
        let agreed = self.router.agreed();
        agreed.state().evicted_raw_ms.is_some() || agreed.state().evicted != WholeSince::default()
    }

    pub async fn stop_all(nodes: &[Self]) {
        join_all(nodes.iter().map(|node| node.router.shutdown())).await;
    }

    pub fn now_ms(&self) -> i64 {
        self.router.clock().wall_ms()
    }

    /// Sends an event for each number. Each has a name of its own, so they spread over the shards.
    pub async fn send(&self, numbers: Range<u32>) {
        self.send_at(numbers, NEW_YEAR_MS).await;
    }

    async fn send_at(&self, numbers: Range<u32>, time_ms: i64) {
        self.send_as(Tenant::default(), numbers, time_ms).await;
    }

    /// The cluster need not know the tenant.
    async fn send_as(&self, tenant: Tenant, numbers: Range<u32>, time_ms: i64) {
        let (known, router) = (Tenant::default(), &self.router);
        let (definitions, keys) =
            (router.definitions_of(&known), router.agreed().identities(&known));
        let times = AcceptedTimes {
            now_ms: self.now_ms(),
            future_tolerance_ms: DAY_MS,
            retention_day_ms: None,
            dedup_horizon_ms: DAY_MS,
        };
        let (keys, ids) = (keys.expect("a tenant"), GeneratedIds::Random(time_ms as u128));
        let mut encoder = BatchEncoder::new(router.shards(), tenant, definitions, keys, times, ids)
            .keeping_raw(true)
            .following_people(true);
        for number in numbers {
            let (name, timestamp_ms) = (format!("e{number}").into(), Some(time_ms));
            let event = Event { name, timestamp_ms, raw: "{}", ..Event::default() };
            assert!(encoder.push(number, &event).is_ok());
        }
        let parts = encoder.finish().parts.into_iter();
        let parts = parts.map(|(shard, part)| (shard, Bytes::from_owner(part))).collect();
        for outcome in router.append(parts, PATIENCE).await {
            outcome.expect("appended");
        }
    }

    /// Sends an event that can move to a file, which it does once a snapshot has it. A higher
    /// number makes it later.
    pub async fn send_saved(&self, number: u32) {
        self.send_at(number..number + 1, NEW_YEAR_MS + 1_000 * i64::from(number)).await;
        self.router.capture_shard(ShardId(0), PATIENCE).await.expect("saves");
    }

    /// Makes a file in the store for each number, with one event.
    pub async fn store_events(&self, numbers: Range<u32>) {
        let (router, shard) = (&self.router, ShardId(0));
        for number in numbers {
            self.send_saved(number).await;
            assert!(self.history.offload_raw_events(router, shard, self.now_ms()).await);
            assert_eq!(self.history.store_one_file(router, shard, self.now_ms()).await, Ok(true));
        }
    }

    /// Has a task make one attempt on the first shard. Returns whether it found work.
    pub async fn run(&self, task: Task, now_ms: i64) -> bool {
        Box::pin(self.history.run_task(&self.router, ShardId(0), task, now_ms)).await
    }

    /// Waits until what `/health` says about history `holds`.
    pub async fn until_warnings(&self, holds: impl Fn(&str) -> bool) {
        until("the warnings", async || {
            self.history.review_maintenance(&self.router);
            holds(&self.history.warnings("").concat())
        })
        .await;
    }

    pub async fn look<T: Send + 'static>(
        &self,
        shard: ShardId,
        look: impl FnOnce(&ShardState) -> T + Send + 'static,
    ) -> T {
        self.router.look(shard, Instant::now() + PATIENCE, look).await.expect("it is led here")
    }

    /// Audits the files of a shard in the store.
    pub async fn audit(
        &self,
        shard: ShardId,
        period: Range<i64>,
        listing: &mut StoreListing,
    ) -> Option<CopyAudit> {
        let should_stop = AtomicBool::new(false);
        Box::pin(self.history.audit(&self.router, shard, &period, listing, &should_stop)).await
    }

    /// Changes the history of a shard that this node leads, with files made by [`file`].
    pub async fn apply(&self, shard: ShardId, what: Move) {
        let entry = HistoryEntry { number: self.look(shard, ShardState::moves).await, what };
        let contents: Vec<&str> =
            entry.what.files().iter().map(|file| file.name.as_str()).collect();
        assert!(self.router.local().move_history(shard, &entry, &contents).await.expect("decided"));
    }
}

/// Describes a file with one window. Its name also serves as its content.
pub(super) fn file(name: &str) -> HistoryFile {
    HistoryFile {
        tenant: "default".to_owned(),
        grain: Grain::Day,
        from_ms: NEW_YEAR_MS,
        to_ms: NEW_YEAR_MS + DAY_MS,
        name: name.to_owned(),
        bytes: name.len() as u64,
        sha256: digest(name.as_bytes()),
        windows: 1,
        events: 1,
        merges: 0,
        arrived_ms: None,
    }
}

/// Waits until `holds` is true.
pub(super) async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !holds().await {
        assert!(Instant::now() < deadline, "{what}: not within {PATIENCE:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// A free port on a loopback address that no other test and no outgoing connection uses.
fn free_address() -> String {
    static CALLS: AtomicU8 = AtomicU8::new(0);
    let [_, a, b, c] = std::process::id().to_be_bytes();
    let host = 1 + a.wrapping_add(CALLS.fetch_add(1, Ordering::Relaxed)) % 250;
    let listener = std::net::TcpListener::bind(format!("127.{host}.{b}.{c}:0")).expect("a port");
    listener.local_addr().expect("its address").to_string()
}

fn member(at: usize, peers: &[String]) -> ClusterOptions {
    ClusterOptions {
        name: format!("n{at}"),
        cluster_name: "pair".to_owned(),
        listen: peers[at].clone(),
        advertise: peers[at].clone(),
        join: peers.to_vec(),
        expect: None,
        http: "127.0.0.1:1".to_owned(),
        cookie: "secret".to_owned(),
        tls: None,
        replication: Some(1),
        version: "0".to_owned(),
        lost_after: Duration::from_secs(600),
        replica_gc_delay: Duration::from_secs(600),
        bulk_bytes_per_second: 1 << 20,
        disk: Default::default(),
    }
}

/// Settings under which the very first check of the disk may delete.
fn without_grace() -> Config {
    let mut config = Config::default();
    config.lake.disk_grace = Period::ZERO;
    config
}
