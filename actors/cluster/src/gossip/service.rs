//! Runs `chitchat`: each node publishes its [`NodeInfo`] under one key, over authenticated UDP
//! ([`super::sealed`]). Dead nodes are detected within about half a second.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, Heartbeat,
    NodeState as GossipState, ProtocolVersion, Version, spawn_chitchat,
};
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use ractor::ActorProcessingErr;
use tallymesh_peer::names::{self, NodeName};
use tallymesh_peer::{BootId, NodeId, Peers};
use tallymesh_storage::clock::Clock;
use tallymesh_supervision::{Context, Supervisor};
use tokio::sync::watch;

use super::sealed::{Dropped, Seal, SealedTransport};
use super::{Effect, LiveNodes, NodeInfo, NodeState, View};

const GOSSIP_INTERVAL: Duration = Duration::from_millis(100);
/// Gaps between heartbeats that are longer than this are left out of the estimate of how regularly
/// a node sends.
const INTERVAL_MAX: Duration = Duration::from_secs(2);
/// Heartbeat interval assumed for new nodes. Without it, a new node that dies would count as alive
/// for many seconds.
const INITIAL_INTERVAL: Duration = Duration::from_millis(200);
const PHI_THRESHOLD: f64 = 12.0;
const SAMPLES: usize = 100;
/// State of dead nodes is kept for this long. After that, addresses of members come from the
/// metadata.
const DEAD_NODE_GRACE: Duration = Duration::from_secs(600);
/// Replaced values are kept for this long, for nodes that lag behind.
const DELETION_GRACE: Duration = Duration::from_secs(600);
/// After a restart of `chitchat`, members that it does not rediscover within this time are dead.
const REDISCOVERY_TIME_MAX: Duration = Duration::from_secs(3);
/// Interval for rechecking nodes that gossip considers dead but that still send over their
/// sessions.
const SUSPECT_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Name of the actor in the supervision tree.
const GOSSIP: &str = "gossip";
/// Key of the published [`NodeInfo`], as JSON.
const KEY: &str = "node";

/// Options for starting gossip.
pub struct GossipOptions {
    pub me: NodeInfo,
    /// Nodes with another cluster name are ignored.
    pub cluster_name: String,
    pub listen: SocketAddr,
    /// Address that others send to. [`NodeInfo::gossip`] is only shown to people.
    pub advertise: SocketAddr,
    /// Addresses of the first nodes to contact. Names are resolved repeatedly.
    pub seeds: Vec<String>,
    /// Secret shared by all nodes of the cluster. Gossip from nodes without it is dropped.
    pub cookie: String,
    pub clock: Arc<dyn Clock>,
    /// Tells whether this run of a node has recently sent anything over its session. If so, the
    /// node is alive: a busy machine loses datagrams long before it loses connections.
    pub heard_recently: HeardRecently,
}

pub type HeardRecently = Box<dyn Fn(NodeId, BootId) -> bool + Send + Sync>;

/// Maintains a [`View`] of the cluster and connects peers accordingly.
pub struct Gossip {
    shared: Arc<Shared>,
    supervisor: Supervisor,
}

/// State that survives a restart of the actor.
struct Shared {
    options: GossipOptions,
    seal: Seal,
    dropped: Dropped,
    /// This node's [`NodeInfo`], as JSON.
    published: Mutex<String>,
    view: watch::Sender<View>,
    on_effect: Box<dyn Fn(&Effect) + Send + Sync>,
    chitchat: tokio::sync::Mutex<Option<ChitchatHandle>>,
    /// Heartbeat and version reached when `chitchat` stopped. Other nodes only accept newer ones.
    last_version: Mutex<Option<(Heartbeat, Version)>>,
}

/// Events that the actor waits for.
enum Event {
    Seen(BTreeMap<ChitchatId, GossipState>),
    /// Members that have not been rediscovered by now are dead.
    RediscoveryOver,
    /// Time to recheck the nodes that gossip considers dead but that still send over their
    /// sessions.
    CheckSuspects,
    Ended,
}

impl Gossip {
    /// Starts gossip as an actor of `supervisor`. If it is restarted, the view is kept and other
    /// nodes need not notice. `on_effect` receives every effect: [`connect`] in production,
    /// something else in tests.
    ///
    /// # Errors
    /// The port is taken, or there is no cookie.
    pub async fn start(
        options: GossipOptions,
        on_effect: impl Fn(&Effect) + Send + Sync + 'static,
        supervisor: &Supervisor,
    ) -> Result<Self, String> {
        let seal = Seal::new(&options.cookie).ok_or(
            "an empty cookie lets everybody take part in gossip: set one, the same on every node",
        )?;
        let shared = Arc::new(Shared {
            seal,
            dropped: Dropped::default(),
            published: Mutex::new(serde_json::to_string(&options.me).map_err(|e| e.to_string())?),
            view: watch::Sender::new(View::new(options.me.node)),
            on_effect: Box::new(on_effect),
            chitchat: tokio::sync::Mutex::default(),
            last_version: Mutex::default(),
            options,
        });
        // Started here, so that an occupied port is reported to the caller.
        shared.begin(&mut *shared.chitchat.lock().await).await?;
        let its = shared.clone();
        supervisor.spawn(GOSSIP, move |context| its.clone().run(context));
        Ok(Self { shared, supervisor: supervisor.clone() })
    }

    pub fn view(&self) -> watch::Receiver<View> {
        self.shared.view.subscribe()
    }

    /// Returns the counter of datagrams that failed authentication.
    pub fn dropped(&self) -> Dropped {
        self.shared.dropped.clone()
    }

    /// Publishes new information about this node.
    ///
    /// # Errors
    /// Fails if the information cannot be serialized as JSON.
    pub async fn publish(&self, me: &NodeInfo) -> Result<(), String> {
        let said = serde_json::to_string(me).map_err(|e| e.to_string())?;
        said.clone_into(&mut self.shared.published.lock());
        if let Some(chitchat) = &*self.shared.chitchat.lock().await {
            chitchat.with_chitchat(|chitchat| chitchat.self_node_state().set(KEY, &said)).await;
        }
        Ok(())
    }

    /// Stops gossip. Other nodes will consider this node dead. Idempotent.
    pub async fn shutdown(&self) {
        self.supervisor.stop_actor(GOSSIP).await;
    }
}

impl Shared {
    /// Starts `chitchat`, after stopping an earlier instance.
    async fn begin(&self, slot: &mut Option<ChitchatHandle>) -> Result<(), String> {
        if let Some(ended) = slot.take() {
            let last_version = ended
                .with_chitchat(|chitchat| {
                    let me = chitchat.self_node_state();
                    (me.heartbeat(), me.max_version())
                })
                .await;
            *self.last_version.lock() = Some(last_version);
            // The error that ended the old instance has already been reported. When this call
            // returns, the port is free.
            let _ = ended.shutdown().await;
        }
        let GossipOptions { me, cluster_name, listen, advertise, seeds, clock, .. } = &self.options;
        let known: Vec<String> =
            self.view.borrow().alive().map(|info| info.gossip.clone()).collect();
        let config = ChitchatConfig {
            // Generations must increase with every start, and boot ids do.
            chitchat_id: ChitchatId::new(me.node.to_string(), me.boot.0, *advertise),
            cluster_id: cluster_name.clone(),
            gossip_interval: GOSSIP_INTERVAL,
            listen_addr: *listen,
            seed_nodes: seeds.iter().cloned().chain(known).collect(),
            failure_detector_config: FailureDetectorConfig::new(
                PHI_THRESHOLD,
                SAMPLES,
                INTERVAL_MAX,
                INITIAL_INTERVAL,
                DEAD_NODE_GRACE,
            ),
            marked_for_deletion_grace_period: DELETION_GRACE,
            catchup_callback: None,
            extra_liveness_predicate: None,
            protocol_version: ProtocolVersion::V0,
        };
        let transport = SealedTransport {
            seal: self.seal.clone(),
            dropped: self.dropped.clone(),
            clock: clock.clone(),
        };
        let started = spawn_chitchat(config, Vec::new(), &transport).await;
        let chitchat = started.map_err(|e| format!("gossip at {listen}: {e:#}"))?;
        let (said, last_version) = (self.published.lock().clone(), *self.last_version.lock());
        chitchat
            .with_chitchat(|chitchat| {
                let me = chitchat.self_node_state();
                if let Some((heartbeat, version)) = last_version {
                    me.try_set_heartbeat(heartbeat);
                    me.set_max_version(version);
                }
                me.set(KEY, &said);
            })
            .await;
        *slot = Some(chitchat);
        Ok(())
    }

    async fn run(self: Arc<Self>, mut context: Context) -> Result<(), ActorProcessingErr> {
        let mut slot = self.chitchat.lock().await;
        let is_over =
            |chitchat: &ChitchatHandle| chitchat.termination_watcher().now_or_never().is_some();
        // Nodes known to an earlier instance of `chitchat`, which the new one has to rediscover.
        let mut before: Vec<NodeInfo> = Vec::new();
        if slot.as_ref().is_none_or(is_over) {
            before = self.view.borrow().alive().cloned().collect();
            self.begin(&mut slot).await?;
        }
        let Some(chitchat) = &*slot else { return Err("gossip has not started".into()) };
        let mut seen = chitchat.with_chitchat(|chitchat| chitchat.live_nodes_watch_stream()).await;
        let mut ended = Box::pin(chitchat.termination_watcher());
        drop(slot);
        let mut rediscovery = Box::pin(tokio::time::sleep(REDISCOVERY_TIME_MAX));
        let mut live_nodes = LiveNodes::default();
        // Nodes that gossip considers dead but that still send over their sessions.
        let mut suspects: Vec<NodeInfo> = Vec::new();
        loop {
            let next = async {
                tokio::select! {
                    biased;
                    _ = &mut ended => Event::Ended,
                    alive = seen.next() => alive.map_or(Event::Ended, Event::Seen),
                    () = &mut rediscovery, if !before.is_empty() => Event::RediscoveryOver,
                    () = tokio::time::sleep(SUSPECT_CHECK_INTERVAL),
                    if !suspects.is_empty() => Event::CheckSuspects,
                }
            };
            match context.wait(next).await {
                Some(Event::Seen(alive)) => live_nodes = live_nodes_of(&alive),
                Some(Event::RediscoveryOver) => before.clear(),
                Some(Event::CheckSuspects) => {}
                Some(Event::Ended) => return Err("gossip stopped unexpectedly".into()),
                None => break,
            }
            let is_missing =
                |info: &&NodeInfo| live_nodes.alive.iter().all(|seen| seen.node != info.node);
            let is_heard = |info: &&NodeInfo| (self.options.heard_recently)(info.node, info.boot);
            suspects = self.view.borrow().unlisted(&live_nodes).filter(is_heard).cloned().collect();
            let missing = before.iter().filter(is_missing).chain(&suspects);
            self.update_view(&LiveNodes {
                alive: live_nodes.alive.iter().chain(missing).cloned().collect(),
            });
        }
        if let Some(chitchat) = self.chitchat.lock().await.take()
            && let Err(error) = chitchat.shutdown().await
        {
            tracing::warn!(%error, "gossip did not stop cleanly");
        }
        Ok(())
    }

    fn update_view(&self, live_nodes: &LiveNodes) {
        let mut effects = Vec::new();
        self.view.send_if_modified(|view| {
            let before = view.clone();
            live_nodes
                .alive
                .iter()
                .for_each(|info| names::register(info.node.member(), &info.name));
            effects = view.step(live_nodes, self.options.clock.monotonic());
            *view != before
        });
        for effect in &effects {
            (self.on_effect)(effect);
        }
    }
}

/// Converts the gossip state to a list of live nodes. Skips nodes that have only sent heartbeats so
/// far, or whose information cannot be read.
fn live_nodes_of(alive: &BTreeMap<ChitchatId, GossipState>) -> LiveNodes {
    let read = |(id, state): (&ChitchatId, &GossipState)| {
        let info: NodeInfo = serde_json::from_str(state.get(KEY)?).ok()?;
        (*info.node.to_string() == *id.node_id && info.boot.0 == id.generation_id).then_some(info)
    };
    LiveNodes { alive: alive.iter().filter_map(read).collect() }
}

/// Returns a callback that applies effects to the connections and logs them. It also dials the
/// `seeds` until they are known nodes.
pub fn connect(peers: Peers, seeds: Vec<String>) -> impl Fn(&Effect) + Send + Sync + 'static {
    move |effect| match effect {
        Effect::Dial(targets) => {
            let known: Vec<&str> = targets.iter().map(|target| target.address.as_str()).collect();
            let others = seeds.iter().filter(|seed| !known.contains(&seed.as_str()));
            let others =
                others.map(|seed| tallymesh_peer::Target { node: None, address: seed.clone() });
            peers.set_targets(targets.iter().cloned().chain(others).collect());
        }
        Effect::DropSession { node, boot } => peers.drop_session(*node, *boot),
        Effect::Alive(node) => {
            tracing::info!(name = %NodeName(node.member()), %node, "a node is up")
        }
        Effect::Dead(node) => {
            tracing::warn!(name = %NodeName(node.member()), %node, "a node is down")
        }
        Effect::DuplicateName { name, nodes: [a, b] } => {
            tracing::error!(
                name,
                %a,
                %b,
                "two running nodes have the same name: if one replaces the other, stop the old \
                 one; else give one of them another --node"
            );
        }
        Effect::DuplicateNodeId { node, at: [a, b] } => {
            tracing::error!(
                %node,
                a,
                b,
                "two running nodes have the same id: a data directory was copied; start one of \
                 them with an empty directory"
            );
        }
    }
}

impl NodeInfo {
    /// Whether the node belongs to a cluster.
    pub fn is_member(&self) -> bool {
        matches!(self.state, NodeState::Member | NodeState::Draining)
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_storage::clock::SystemClock;
    use tallymesh_supervision::ActorState;
    use tokio::time::timeout;

    use super::super::*;
    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    async fn start(node: u128, boot: u64, port: SocketAddr, seed: SocketAddr) -> Gossip {
        start_with("the cookie", node, boot, port, seed).await
    }

    async fn start_with(
        cookie: &str,
        node: u128,
        boot: u64,
        port: SocketAddr,
        seed: SocketAddr,
    ) -> Gossip {
        let me = NodeInfo {
            node: NodeId::from_u128(node),
            boot: BootId(boot),
            name: format!("n{node}"),
            peer: format!("127.0.0.1:{node}"),
            http: String::new(),
            gossip: port.to_string(),
            version: "1".to_owned(),
            state: NodeState::Empty,
        };
        let (cluster_name, seeds, clock) =
            ("main".to_owned(), vec![seed.to_string()], Arc::new(SystemClock::new()));
        let cookie = cookie.to_owned();
        let heard_recently: HeardRecently = Box::new(|_, _| false);
        let options = GossipOptions {
            me,
            cluster_name,
            listen: port,
            advertise: port,
            seeds,
            cookie,
            clock,
            heard_recently,
        };
        Gossip::start(options, |_| {}, &Supervisor::start("peers")).await.expect("started")
    }

    /// Free ports, on a loopback address that no other test uses.
    async fn ports(host: u8) -> [SocketAddr; 3] {
        let mut sockets = Vec::new();
        for _ in 0..3 {
            sockets.push(
                tokio::net::UdpSocket::bind(format!("127.0.77.{host}:0")).await.expect("port"),
            );
        }
        [0, 1, 2].map(|at: usize| sockets[at].local_addr().expect("address"))
    }

    async fn sees(gossip: &Gossip, what: impl FnMut(&View) -> bool) {
        timeout(TEST_TIMEOUT, gossip.view().wait_for(what))
            .await
            .expect("seen in time")
            .expect("view");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn nodes_discover_each_other_and_see_changes_restarts_and_failures() {
        let ports = ports(1).await;
        let [a, b] = [start(1, 1, ports[0], ports[0]).await, start(2, 1, ports[1], ports[0]).await];
        let c = start(3, 1, ports[2], ports[0]).await;
        for gossip in [&a, &b, &c] {
            sees(gossip, |view| view.alive().count() == 3).await;
        }
        let node = NodeId::from_u128(2);
        let mut said = a.view().borrow().nodes[&node].info.clone();
        said.state = NodeState::Member;
        b.publish(&said).await.expect("said");
        sees(&c, |view| view.nodes[&node].info.is_member()).await;

        b.shutdown().await;
        sees(&a, |view| !view.is_alive(node)).await;
        sees(&c, |view| !view.is_alive(node)).await;
        let b = start(2, 2, ports[1], ports[0]).await;
        sees(&c, |view| view.is_alive(node) && view.nodes[&node].info.boot == BootId(2)).await;
        for gossip in [a, b, c] {
            gossip.shutdown().await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn restarted_gossip_takes_no_node_for_dead() {
        let ports = ports(3).await;
        let (a, b) = (start(1, 1, ports[0], ports[1]).await, start(2, 1, ports[1], ports[0]).await);
        for gossip in [&a, &b] {
            sees(gossip, |view| view.alive().count() == 2).await;
        }
        let [mut seen_by_a, mut seen_by_b] = [a.view(), b.view()];
        let since = |view: &View| view.nodes[&NodeId::from_u128(2)].since;
        let before = since(&seen_by_a.borrow());
        a.shared.chitchat.lock().await.as_ref().expect("it runs").abort();
        let begun = async {
            while a.supervisor.list()[0].restarts == 0
                || a.supervisor.list()[0].state != ActorState::Running
            {
                tokio::task::yield_now().await;
            }
        };
        timeout(TEST_TIMEOUT, begun).await.expect("it begins anew");
        // Both nodes receive what is published from now on.
        for (gossip, other, node) in [(&a, &mut seen_by_b, 1), (&b, &mut seen_by_a, 2)] {
            let node = NodeId::from_u128(node);
            let said = NodeInfo {
                state: NodeState::Member,
                ..gossip.view().borrow().nodes[&node].info.clone()
            };
            gossip.publish(&said).await.expect("said");
            timeout(TEST_TIMEOUT, other.wait_for(|view| view.nodes[&node].info.is_member()))
                .await
                .expect("heard")
                .expect("view");
        }
        assert_eq!(since(&seen_by_a.borrow()), before, "it was there all the time");
        a.shutdown().await;
        b.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn node_with_another_cookie_is_isolated() {
        let ports = ports(2).await;
        let [a, stranger] = [
            start(1, 1, ports[0], ports[1]).await,
            start_with("another", 2, 1, ports[1], ports[0]).await,
        ];
        let b = start(3, 1, ports[2], ports[0]).await;
        // Dropped datagrams are not answered, so the test waits until both sides have counted some.
        let heard_of_each_other = async {
            while a.dropped().count() < 3 || stranger.dropped().count() < 3 {
                tokio::task::yield_now().await;
            }
        };
        timeout(TEST_TIMEOUT, heard_of_each_other).await.expect("they send to each other");
        for gossip in [&a, &b] {
            sees(gossip, |view| view.alive().count() == 2).await;
            assert!(!gossip.view().borrow().nodes.contains_key(&NodeId::from_u128(2)));
        }
        assert!(stranger.view().borrow().alive().all(|info| info.node == NodeId::from_u128(2)));
        for gossip in [a, b, stranger] {
            gossip.shutdown().await;
        }
    }
}
