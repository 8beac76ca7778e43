//! Starts a node with peers and waits until it belongs to a cluster.

pub(super) mod options;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use rand::rngs::StdRng;
use tallymesh_peer::bulk::BulkServer;
use tallymesh_peer::names::node_names;
use tallymesh_peer::{BootId, Hello, PeerOptions, Peers, load_or_make};
use tallymesh_protocol::log_format::FORMAT;
use tallymesh_replica::LocalShards;
use tallymesh_replica::raft::peers::PeerNetworks;
use tallymesh_replica::raft::{Blocking, Peer, RaftReplica};
use tallymesh_supervision::Context;
use tokio::sync::watch as channel;

use super::clocks::Clocks;
use super::detector::leaders::Leaders;
use super::meta::MetaCommand;
use super::meta::group::machine::MetaMachine;
use super::meta::group::{META, MetaGroup, MetaStorage};
use super::meta::metrics::configured::with_configured;
use super::placement::{disks, rebalancer, reconciler};
use super::readiness::removal::Removal;
use super::replicas::files::{LocalFiles, PeerFiles};
use super::replicas::loans::Loans;
use super::replicas::{damage, repair};
use super::services::NodeServices;
use super::{
    Cluster, ClusterOptions, Inner, NodeOptions, ONLY_NODE, REQUEST_TIMEOUT, StartError, detector,
};
use crate::bootstrap::driver::BootstrapService;
use crate::bootstrap::{BootstrapConfig, Membership, NodeDescriptor, PersistentState, store};
use crate::gossip::service::{Gossip, GossipOptions, connect};
use crate::gossip::{NodeInfo, NodeState};

/// How often a node reports again that it is still waiting for the cluster.
const REPEAT_AFTER: Duration = Duration::from_secs(10);
/// Maximum number of attempts to add newly configured metrics to the cluster, and the pause between
/// them.
const DEFINE_ATTEMPTS_MAX: u32 = 3;
const DEFINE_PAUSE: Duration = Duration::from_millis(200);

/// Names of the supervisors in the tree.
const PEERS: &str = "peers";
const CLUSTER: &str = "cluster";

fn invalid(reason: impl Into<String>) -> StartError {
    StartError::Invalid(reason.into())
}

/// Resolves an address of this node. A name may only become resolvable after the start, for example
/// in Kubernetes, so this retries and reports the reason for the delay on `waiting`.
async fn resolve(address: &str, waiting: &channel::Sender<String>) -> SocketAddr {
    let mut has_said = false;
    loop {
        let why = match tokio::net::lookup_host(address).await {
            Ok(mut found) => match found.next() {
                Some(found) => return found,
                None => "it has no address".to_owned(),
            },
            Err(error) => error.to_string(),
        };
        let told =
            format!("this node's own address does not resolve yet ({address}: {why}); retrying");
        if !std::mem::replace(&mut has_said, true) {
            tracing::warn!(
                address,
                error = why,
                "this node's own address does not resolve yet; retrying"
            );
        }
        waiting.send_replace(told);
        tokio::time::sleep(RESOLVE_INTERVAL).await;
    }
}

/// Finds the host name under which this node is listed among the initial members, if it was started
/// with an IP address. Ignores a name that resolves to several addresses, and a list with only one
/// name, because either may stand for several nodes.
async fn listed_address(addresses: &[String], own: &str, resolved: SocketAddr) -> Option<String> {
    if addresses.len() < 2 || addresses.iter().any(|address| address == own) {
        return None;
    }
    let looked_up = join_all(addresses.iter().map(tokio::net::lookup_host));
    // Lookups of nodes that no longer exist may take long.
    let looked_up = tokio::time::timeout(LOOKUP_TIMEOUT, looked_up).await.ok()?;
    let is_own = |found: BTreeSet<SocketAddr>| {
        let [v4, v6] =
            [true, false].map(|is_v4| found.iter().filter(|addr| addr.is_ipv4() == is_v4).count());
        found.contains(&resolved) && v4 <= 1 && v6 <= 1
    };
    addresses
        .iter()
        .zip(looked_up)
        .find_map(|(address, found)| is_own(found.ok()?.collect()).then(|| address.clone()))
}

/// Delay before an unknown name is looked up again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for looking up all names in the list.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns, as text, all settings that the initial members must have in common.
fn shared_settings(options: &NodeOptions, cluster: &ClusterOptions) -> String {
    let replication =
        cluster.replication.map_or_else(|| "auto".to_owned(), |copies| copies.to_string());
    let settings = &options.settings;
    let time = |ms: Option<u64>| {
        ms.map_or_else(|| "forever".to_owned(), |ms| format!("{} s", ms as f64 / 1e3))
    };
    // Some settings are too long to show in full, so a checksum is shown instead.
    let number = |json: serde_json::Result<Vec<u8>>| {
        format!("number {:08x}", crc32fast::hash(&json.unwrap_or_default()))
    };
    let parts = [
        ("cluster.shards", options.shards.to_string()),
        ("cluster.replication", replication),
        ("windows.lateness", time(Some(settings.lateness_ms))),
        ("dedup.horizon", time(Some(settings.dedup_horizon_ms))),
        ("ingest.future_tolerance", time(Some(options.intake.future_tolerance_ms))),
        ("retention.minute", time(settings.retention_minute_ms)),
        ("retention.hour", time(settings.retention_hour_ms)),
        ("retention.day", time(settings.retention_day_ms)),
        ("retention.raw", time(settings.retention_raw_ms)),
        ("cardinality", number(serde_json::to_vec(&settings.cardinality))),
        ("metrics", number(serde_json::to_vec(&settings.definitions))),
    ];
    // Without journey rows, the text is that of older builds, which may then be initial members.
    let journeys = settings.journeys.map(|rows| ("retention.journeys", time(rows.kept_ms)));
    let parts = parts.into_iter().chain(journeys);
    parts.map(|(name, value)| format!("{name} = {value}")).collect::<Vec<_>>().join(", ")
}

/// Starts a node with peers and waits until it belongs to a cluster, however long that takes.
/// `alone_before` is the cluster id of a data directory that was used without peers so far.
///
/// # Errors
/// Fails if the options do not match the cluster, a port is taken, or the disk fails.
pub async fn start(
    options: &NodeOptions,
    mut cluster: ClusterOptions,
    local: LocalShards,
    services: Arc<NodeServices>,
    alone_before: Option<String>,
    waiting: &channel::Sender<String>,
) -> Result<Cluster, StartError> {
    let supervisor = &services.supervisor;
    // The order matters at shutdown: background work stops before the connections that it uses.
    let (network, supervisor) = (supervisor.supervisor(PEERS), supervisor.supervisor(CLUSTER));
    let (disk, dir, clock) =
        (options.disk.clone(), options.data_dir.clone(), options.clock.clone());
    let mut random: StdRng = rand::make_rng();
    let mut durable = store::read(&*disk, &dir)?;
    let has_cluster = alone_before.is_some();
    if let Some(cluster_id) = alone_before.filter(|_| durable == PersistentState::default()) {
        durable.membership = Some(Membership::Joined { cluster_id });
        store::write(&*disk, &dir, &durable)?;
    }
    // A node that was admitted but stopped before it received the metadata has no cluster on its
    // disk. It must not create one.
    let was_alone = has_cluster
        && matches!(durable.membership, Some(Membership::Joined { .. }))
        && durable.accepted.is_none();
    let node = load_or_make(&*disk, &dir, was_alone.then_some(ONLY_NODE), &mut random)?;
    let boot = BootId::new(clock.wall_ms(), &mut random);
    let listen = resolve(&cluster.listen, waiting).await;
    let advertised = resolve(&cluster.advertise, waiting).await;
    if cluster.expect.is_none()
        && let Some(listed) = listed_address(&cluster.join, &cluster.advertise, advertised).await
    {
        cluster.advertise = listed;
    }
    let me = NodeDescriptor {
        node,
        name: cluster.name.clone(),
        address: cluster.advertise.clone(),
        reads: FORMAT,
    };
    let bootstrap = BootstrapService::open(
        BootstrapConfig {
            me: me.clone(),
            initial_members: cluster.join.clone(),
            expect: cluster.expect,
            shared_settings: shared_settings(options, &cluster),
        },
        disk.clone(),
        dir.clone(),
        clock.clone(),
        Blocking::Threads,
    )?;
    let cluster_id =
        durable.membership.as_ref().map(|membership| membership.cluster_id().to_owned());
    let hello = Hello {
        node,
        boot,
        name: cluster.name.clone(),
        address: cluster.advertise.clone(),
        cluster_name: cluster.cluster_name.clone(),
        cluster_id: cluster_id.clone(),
    };
    let loans = Arc::new(Loans::new({
        let local = local.clone();
        move |shard| Some(local.shard(shard)?.parts.snapshots.files().clone())
    }));
    let source = LocalFiles {
        disk: disk.clone(),
        dir: dir.join("shards"),
        loans: Arc::downgrade(&loans),
        clock: clock.clone(),
    };
    let bulk = Some(Arc::new(BulkServer::new(Arc::new(source), cluster.bulk_bytes_per_second)));
    let peers = PeerOptions {
        hello,
        cookie: cluster.cookie.clone(),
        listen,
        clock: clock.clone(),
        bulk,
        tls: cluster.tls.clone(),
    };
    let peers = Peers::open(peers, &network).await.map_err(|e| invalid(e.to_string()))?;

    let known = MetaMachine::peek(&*disk, &dir)?.unwrap_or_default();
    let mut seeds: Vec<String> = cluster
        .join
        .iter()
        .cloned()
        .chain(known.present().map(|(_, member)| member.address.clone()))
        .collect();
    // A node without peers has no peer address in its metadata.
    seeds.retain(|seed| !seed.is_empty());
    seeds.sort();
    seeds.dedup();
    seeds.retain(|seed| *seed != cluster.advertise);
    let is_initial_member = cluster.join.contains(&cluster.advertise) || cluster.expect.is_some();
    let info = NodeInfo {
        node,
        boot,
        name: cluster.name.clone(),
        peer: cluster.advertise.clone(),
        http: cluster.http.clone(),
        gossip: cluster.advertise.clone(),
        version: cluster.version.clone(),
        state: match (&cluster_id, is_initial_member) {
            (Some(_), _) => NodeState::Member,
            (None, true) => NodeState::InitialMember,
            (None, false) => NodeState::Empty,
        },
    };
    let gossip = GossipOptions {
        me: info.clone(),
        cluster_name: cluster.cluster_name.clone(),
        listen,
        advertise: advertised,
        seeds: seeds.clone(),
        cookie: cluster.cookie.clone(),
        clock: clock.clone(),
        heard_recently: Box::new({
            let peers = peers.clone();
            move |node, boot| peers.heard_recently(node, boot)
        }),
    };
    let dial = connect(peers.clone(), seeds.clone());
    peers.set_targets(
        seeds
            .iter()
            .map(|seed| tallymesh_peer::Target { node: None, address: seed.clone() })
            .collect(),
    );
    let gossip = Gossip::start(gossip, dial, &network).await.map_err(invalid)?;
    let clocks = Clocks::new(clock.clone());
    let files = PeerFiles::new(peers.clone(), local.clone(), cluster.disk.thresholds);
    let inner = Inner {
        node,
        me: node.member(),
        options: cluster,
        clock,
        meta_server: Default::default(),
        meta_networks: PeerNetworks::new(Arc::new(peers.clone()), META),
        files,
        loans,
        peers,
        view: gossip.view(),
        gossip,
        bootstrap,
        meta: OnceLock::new(),
        settings: options.settings.clone(),
        intake: options.intake.clone(),
        removal: Removal::open(local.top_files().clone()),
        local,
        services,
        leaders: Leaders::default(),
        measured: Default::default(),
        clocks,
        leading: Default::default(),
        down_since: Default::default(),
        metadata_lease: Default::default(),
        transfers: Default::default(),
        failovers: Default::default(),
        store_checks: Default::default(),
        opened: Default::default(),
        unequal: Default::default(),
        conditions: Default::default(),
        leaving: AtomicBool::new(false),
        recovering: tokio::sync::Semaphore::new(1),
        heartbeats_paused: AtomicBool::new(false),
        replicas_opened_at: OnceLock::new(),
        was_ready: AtomicBool::new(false),
        supervisor,
    };
    let this = Cluster { inner: Arc::new(inner) };
    // The handler is dropped at shutdown, which breaks this reference cycle.
    this.inner.peers.listen(Arc::new(this.clone()));
    let joined = join(&this, was_alone, info, waiting).await;
    if joined.is_err() {
        this.shutdown().await;
    }
    joined.map(|()| this)
}

/// Waits until this node belongs to a cluster and has received its metadata.
async fn join(
    cluster: &Cluster,
    was_alone: bool,
    info: NodeInfo,
    waiting: &channel::Sender<String>,
) -> Result<(), StartError> {
    let inner = &cluster.inner;
    let mut status = inner.bootstrap.watch();
    let run = inner.bootstrap.clone().run(inner.peers.clone());
    tokio::pin!(run);
    let membership = loop {
        tokio::select! {
            biased;
            member = &mut run => break member.map_err(|e| invalid(format!("bootstrap: {e}")))?,
            Ok(()) = status.changed() => {
                if let Some(why) = &status.borrow_and_update().waiting {
                    waiting.send_replace(why.to_string());
                }
            }
        }
    };
    if inner.peers.me().cluster_id.is_none() {
        inner.peers.set_cluster(membership.cluster_id().to_owned());
        inner
            .gossip
            .publish(&NodeInfo { state: NodeState::Member, ..info })
            .await
            .map_err(invalid)?;
    }
    let storage = MetaStorage {
        files: inner.local.top_files().clone(),
        wal: inner.local.log().clone(),
        blocking: Blocking::Threads,
    };
    let meta = MetaGroup::open(inner.me, storage, inner.meta_networks.clone())
        .await
        .map_err(StartError::Metadata)?;
    cluster.serve_meta(&meta);
    let initial_members: Vec<NodeDescriptor> = match &membership {
        Membership::Initial(accepted) => accepted.cluster.members.clone(),
        Membership::Joined { .. } if was_alone => vec![cluster.descriptor()],
        Membership::Joined { .. } => Vec::new(),
    };
    let peer = |member: NodeDescriptor| (member.node.member(), Peer { address: member.address });
    let members: BTreeMap<u64, Peer> = initial_members.into_iter().map(peer).collect();
    if !members.is_empty() {
        meta.initialize(members).await.map_err(StartError::Metadata)?;
    }
    let mut state = meta.watch();
    let _ = inner.meta.set(meta);
    cluster.spawn("heartbeats", detector::heartbeats);
    cluster.spawn("failure-detector", detector::run);
    cluster.spawn("rebalancer", rebalancer::run);
    waiting.send_replace("waiting for a majority of the cluster's nodes".to_owned());
    loop {
        let known =
            tokio::time::timeout(REPEAT_AFTER, state.wait_for(|state| state.is_bootstrapped()))
                .await;
        match known {
            Ok(Ok(_)) => break,
            Ok(Err(_)) => return Err(invalid("the metadata group stopped")),
            Err(_) => match cluster.meta().and_then(MetaGroup::stopped) {
                Some(detail) => return Err(StartError::Metadata(detail)),
                None => log_waiting(cluster),
            },
        }
    }
    define_new(cluster).await;
    Ok(())
}

/// Logs which nodes this one waits for. A node that joins may not know the voters yet.
fn log_waiting(cluster: &Cluster) {
    let connected = cluster.connected();
    let voters = cluster.meta().map(|meta| RaftReplica::group_of(&meta.raft()).voters);
    let voters = voters.unwrap_or_default();
    tracing::warn!(
        reached = node_names(connected.iter().copied()),
        not_reached = node_names(voters.difference(&connected).copied()),
        "still waiting for a majority of the cluster's nodes: check that the others run and that \
         their peer ports can be reached"
    );
}

/// Adds the metrics that exist only in this node's configuration to the cluster. If other nodes add
/// theirs at the same time, this retries with the new version.
async fn define_new(cluster: &Cluster) {
    let mut refused = None;
    for _ in 0..DEFINE_ATTEMPTS_MAX {
        let state = cluster.state();
        let Some(theirs) = &state.settings else { return };
        let Some(definitions) =
            with_configured(&state, &theirs.definitions, &cluster.inner.settings.definitions)
        else {
            return;
        };
        match cluster.define(theirs.definitions_version, definitions).await {
            Ok(()) => return,
            Err(why) => refused = Some(why),
        }
        tokio::time::sleep(DEFINE_PAUSE).await;
    }
    if let Some(why) = refused {
        tracing::warn!(
            error = %why,
            "could not add new metrics of [[metrics]] to the cluster; the next start tries again"
        );
    }
}

impl Cluster {
    pub(super) fn descriptor(&self) -> NodeDescriptor {
        let ClusterOptions { name, advertise, .. } = &self.inner.options;
        NodeDescriptor {
            node: self.inner.node,
            name: name.clone(),
            address: advertise.clone(),
            reads: FORMAT,
        }
    }

    /// Starts the background work that opens and closes replicas according to the placement. When
    /// this returns, all replicas currently placed on this node are open.
    pub async fn open_replicas(&self) {
        let _ = self.inner.replicas_opened_at.set(self.now());
        reconciler::open_missing(self, &self.state()).await;
        self.spawn("disk-usage", disks::run);
        self.spawn("replicas", reconciler::run);
        self.spawn("replica-comparison", repair::run_comparison);
        self.spawn("replica-repair", repair::run_repair);
        self.spawn("file-repair", damage::run_mending);
        self.spawn("introduction", Self::introduce);
    }

    /// Starts a supervised actor of this cluster.
    fn spawn<F: Future<Output = ()> + Send + 'static>(
        &self,
        name: &'static str,
        run: fn(Self, Context) -> F,
    ) {
        let cluster = self.clone();
        self.inner.supervisor.spawn(name, move |context| run(cluster.clone(), context));
    }

    /// Updates this node's name, address and log format in the metadata, if they have changed.
    async fn introduce(self, mut context: Context) {
        let me = self.descriptor();
        loop {
            let state = self.state();
            let known = state.members.get(&self.inner.me);
            if known.is_some_and(|known| {
                known.name == me.name && known.address == me.address && known.reads == me.reads
            }) {
                return;
            }
            match self
                .propose(MetaCommand::UpdateMember { member: me.clone() }, REQUEST_TIMEOUT)
                .await
            {
                Ok(()) => return,
                Err(error) => {
                    tracing::warn!(%error, "the cluster refused this node's new name or address")
                }
            }
            if !context.pause(REPEAT_AFTER).await {
                return;
            }
        }
    }

    /// Marks this node as leaving: from now on it does not accept leadership.
    pub fn leave(&self) {
        self.inner.leaving.store(true, Ordering::Release);
    }

    /// Stops all background work: no more requests are sent, and no replicas opened.
    pub async fn stop_actors(&self) {
        self.inner.supervisor.end().await;
    }

    /// Stops everything but the shards. Idempotent.
    pub async fn shutdown(&self) {
        self.stop_actors().await;
        self.inner.gossip.shutdown().await;
        if let Some(meta) = self.meta() {
            meta.shutdown().await;
        }
        self.inner.peers.shutdown().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn node_keeps_the_name_under_which_it_is_listed() {
        let listed = async |addresses: &[&str], own: &str| {
            let addresses: Vec<String> =
                addresses.iter().map(|&address| address.to_owned()).collect();
            listed_address(&addresses, own, own.parse().expect("an address")).await
        };
        assert_eq!(
            listed(&["localhost:1", "localhost:2"], "127.0.0.1:2").await.as_deref(),
            Some("localhost:2")
        );
        assert_eq!(
            listed(&["localhost:1", "127.0.0.1:2"], "127.0.0.1:2").await,
            None,
            "it is listed as it is"
        );
        assert_eq!(
            listed(&["localhost:1", "localhost:2"], "127.0.0.1:3").await,
            None,
            "it is no founder"
        );
        assert_eq!(
            listed(&["localhost:1"], "127.0.0.1:1").await,
            None,
            "one name may stand for all"
        );
    }
}
