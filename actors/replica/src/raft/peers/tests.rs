//! Replicas of one shard on several nodes, connected over loopback.

mod catch_up;
mod elections;
mod snapshots;

use std::collections::BTreeMap;
use std::path::Path;

use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::ServerState;
use tallymesh_peer::{
    BootId, Handler, Hello, NodeId, PeerOptions, PeerTable, Refusal, Request, Target,
};
use tallymesh_protocol::command::{encode_batches, encode_tick};
use tallymesh_storage::clock::SystemClock;
use tallymesh_storage::disk::{Disk, SimDisk};
use tallymesh_storage::wal::{Wal, WalOptions, WalThread};
use tallymesh_supervision::Supervisor;
use tokio::sync::watch;

use super::*;
use crate::raft::log::codec::{self, ReplicaTombstone};
use crate::raft::tests::open_state;
use crate::raft::{
    Blocking, CatchUpLimits, DurableIndex, LogStore, OpenReplica, RaftReplica, SharedState,
    StopReason,
};
use crate::replicator::{Committed, Replicator, ReplicatorError};

const SHARD: ShardId = ShardId(2);
/// Small, so that a few dozen ticks fill a segment.
const SEGMENT_BYTES: u64 = 2_048;
const TIMEOUT: Duration = Duration::from_secs(120);
/// A duration longer than the lease of a lost leader, during which followers refuse to vote.
const TURN: Duration = Duration::from_secs(2);

/// Counts the snapshots that a node is sent, and holds them up while `gate` is locked.
#[derive(Clone, Default)]
struct Fetches {
    count: watch::Sender<u32>,
    gate: Arc<tokio::sync::Mutex<()>>,
}

impl SnapshotFetch for Fetches {
    fn fetch(&self, _: NodeId, _: ShardId, _: Bytes) -> BoxFuture<'static, Result<(), NotFetched>> {
        self.count.send_modify(|count| *count += 1);
        self.gate.clone().lock_owned().map(|_| Ok(())).boxed()
    }
}

struct Answers(ReplicaServer, Fetches);

impl Handler for Answers {
    fn handle(&self, request: Request) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        let (server, fetches) = (self.0.clone(), self.1.clone());
        async move { server.handle(request, &fetches).await }.boxed()
    }
}

struct Node {
    id: NodeId,
    peers: Peers,
    replica: RaftReplica,
    state: SharedState,
    fetches: Fetches,
    _log: WalThread,
}

impl Node {
    async fn start(number: u64) -> Self {
        Self::start_with(number, None).await
    }

    /// Without `limits`, the node keeps no entries at all after a snapshot.
    async fn start_with(number: u64, limits: Option<CatchUpLimits>) -> Self {
        let id = NodeId::from_member(number, 0);
        // An address on which no other test looks for a free port.
        let listen = tokio::net::TcpListener::bind("127.0.78.1:0")
            .await
            .expect("port")
            .local_addr()
            .expect("address");
        let hello = Hello {
            node: id,
            boot: BootId(1),
            name: format!("n{number}"),
            address: listen.to_string(),
            cluster_name: "main".to_owned(),
            cluster_id: Some("x".to_owned()),
        };
        let options = PeerOptions {
            hello,
            cookie: "secret".to_owned(),
            listen,
            clock: Arc::new(SystemClock::new()),
            bulk: None,
            tls: None,
        };
        let peers = Peers::open(options, &Supervisor::start("peers")).await.expect("opened");

        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
        let opened = Wal::open(
            disk.clone(),
            Arc::new(SystemClock::new()),
            Path::new("/log"),
            WalOptions { segment_bytes: SEGMENT_BYTES, ..WalOptions::default() },
        )
        .expect("log");
        let log_thread = WalThread::spawn(opened.writer).expect("thread");
        let (durable, covered) = DurableIndex::new(None);
        let stop = StopReason::new(SHARD);
        let log = LogStore::open(opened.wal, SHARD, covered, stop.clone()).expect("store");
        let state = open_state(disk, Path::new("/state"), durable, Blocking::Threads);
        let shared = state.shared();
        let networks = PeerNetworks::new(Arc::new(peers.clone()), SHARD);
        let open = OpenReplica { node: number, shard: SHARD, log, state, stop };
        let replica = match limits {
            Some(limits) => RaftReplica::join_cluster(open, networks, limits).await,
            None => RaftReplica::join(open, networks).await,
        };
        let replica = replica.expect("replica");
        let server = ReplicaServer::new(replica.voter(Arc::new(peers.clone())));
        let fetches = Fetches::default();
        peers.listen(Arc::new(Answers(server, fetches.clone())));
        Self { id, peers, replica, state: shared, fetches, _log: log_thread }
    }

    async fn end(&self) {
        self.replica.shutdown().await;
        self.peers.shutdown().await;
    }

    fn applied(&self) -> u64 {
        self.replica.status().applied_index
    }
}

async fn cluster() -> Vec<Node> {
    cluster_of(3).await
}

async fn cluster_of(size: u64) -> Vec<Node> {
    cluster_with(size, None).await
}

async fn cluster_with(size: u64, limits: Option<CatchUpLimits>) -> Vec<Node> {
    let mut nodes = Vec::new();
    for number in 1..=size {
        nodes.push(Node::start_with(number, limits).await);
    }
    meet(&nodes);
    for node in &nodes {
        let all = |table: &PeerTable| table.connected.len() as u64 == size - 1;
        tokio::time::timeout(TIMEOUT, node.peers.watch().wait_for(all))
            .await
            .expect("in time")
            .expect("table");
    }
    let member = |node: &Node| (node.id.member(), Peer { address: node.peers.me().address });
    nodes[0]
        .replica
        .raft()
        .initialize(nodes.iter().map(member).collect::<BTreeMap<_, _>>())
        .await
        .expect("made");
    nodes
}

/// Disconnects one node, which keeps running. Returns the others, which stay connected.
fn cut_off<'a>(nodes: &'a [Node], lonely: &Node) -> Vec<&'a Node> {
    let rest: Vec<&Node> = nodes.iter().filter(|node| node.id != lonely.id).collect();
    let target = |node: &Node| Target { node: Some(node.id), address: node.peers.me().address };
    lonely.peers.set_targets(Vec::new());
    for node in &rest {
        node.peers.set_targets(rest.iter().map(|other| target(other)).collect());
        lonely.peers.drop_session(node.id, BootId(1));
        node.peers.drop_session(lonely.id, BootId(1));
    }
    rest
}

fn meet(nodes: &[Node]) {
    let targets: Vec<Target> =
        nodes.iter().map(|n| Target { node: Some(n.id), address: n.peers.me().address }).collect();
    nodes.iter().for_each(|node| node.peers.set_targets(targets.clone()));
}

/// Returns the leader. If there is none, one replica starts an election, as the failure detector
/// would make it do. That is the one with the longest log, because no other replica refuses it.
async fn leader<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> &'a Node {
    let nodes: Vec<&Node> = nodes.into_iter().collect();
    let found = async {
        loop {
            let leads = nodes.iter().map(|node| {
                let wait = node.replica.raft().wait(Some(TURN));
                async move {
                    wait.metrics(|m| m.state == ServerState::Leader, "leads").await.map(|_| *node)
                }
                .boxed()
            });
            if let Ok((leader, _)) = futures::future::select_ok(leads).await {
                return leader;
            }
            let target = nodes
                .iter()
                .max_by_key(|node| node.replica.group().last_log_index)
                .expect("there are nodes");
            target.replica.campaign().await;
        }
    };
    tokio::time::timeout(TIMEOUT, found).await.expect("somebody leads")
}

/// Writes to whichever node leads until the write is acknowledged, as a client does.
async fn write(nodes: &[&Node], command: &Bytes) -> Committed {
    let writes = async {
        loop {
            let node = leader(nodes.iter().copied()).await;
            match tokio::time::timeout(
                Duration::from_secs(3),
                node.replica.propose(command.clone()),
            )
            .await
            {
                Ok(Ok(committed)) => return committed,
                Ok(Err(ReplicatorError::Stopped(why))) => panic!("{why}"),
                Ok(Err(_)) | Err(_) => tokio::task::yield_now().await,
            }
        }
    };
    tokio::time::timeout(TIMEOUT, writes).await.expect("acked in time")
}

/// How long to wait for something that must not happen.
const A_WHILE: Duration = Duration::from_millis(600);

/// Keeps the state from changing, as a long query would, until the result is dropped.
fn hold_state(node: &Node) -> std::sync::mpsc::Sender<()> {
    let (state, (holds, held), (end, ended)) =
        (node.state.clone(), std::sync::mpsc::channel(), std::sync::mpsc::channel());
    std::thread::spawn(move || {
        let _state = state.read();
        holds.send(()).expect("awaited");
        let _ = ended.recv();
    });
    held.recv().expect("it is held");
    end
}

async fn reach(node: &Node, index: u64) {
    node.replica
        .raft()
        .wait(Some(TIMEOUT))
        .applied_index_at_least(Some(index), "applied")
        .await
        .expect("in time");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_continue_under_a_new_leader_and_the_isolated_one_follows_when_it_is_back() {
    let nodes = cluster().await;
    let all: Vec<&Node> = nodes.iter().collect();
    for at in 1..=20 {
        write(&all, &encode_tick(at)).await;
    }
    let old = leader(all.iter().copied()).await;
    let rest = cut_off(&nodes, old);
    let deposed = old.replica.propose(encode_tick(1_000));
    let mut last = 0;
    for at in 21..=40 {
        last = write(&rest, &encode_tick(at)).await.index;
    }
    assert!(
        tokio::time::timeout(Duration::from_millis(1), deposed)
            .await
            .map_or(true, |result| result.is_err()),
        "it acks nothing"
    );
    assert!(old.applied() < last);
    meet(&nodes);
    for node in &nodes {
        reach(node, last).await;
    }
    let log_times: Vec<i64> =
        nodes.iter().map(|node| node.state.read().state.log_time_ms()).collect();
    assert!(
        log_times.iter().all(|log_time| *log_time == log_times[0] && *log_time >= 40),
        "{log_times:?}"
    );
    for node in &nodes {
        node.end().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_index_includes_every_acked_write_even_with_a_single_voter() {
    let nodes = cluster_of(1).await;
    let node = leader(&nodes).await;
    for at in 1..=200 {
        let written = write(&[node], &encode_tick(at)).await.index;
        assert!(
            node.replica.read_index().await.is_ok_and(|index| index >= written),
            "entry {written}"
        );
    }
    node.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entry_far_larger_than_a_frame_is_replicated_without_an_election() {
    let nodes = cluster().await;
    let all: Vec<&Node> = nodes.iter().collect();
    write(&all, &encode_tick(1)).await;
    let term = leader(all.iter().copied()).await.replica.status().term;
    // This is not a valid batch, so every replica rejects its content, but only after it has been
    // replicated.
    let part = vec![7_u8; 12 << 20];
    let committed = write(&all, &encode_batches(2, &[&part[..]])).await;
    assert!(committed.parts[0].is_err());
    for node in &nodes {
        reach(node, committed.index).await;
        assert_eq!(node.replica.status().term, term);
        assert_eq!(node.state.read().state.log_time_ms(), 2);
    }
    for node in &nodes {
        node.end().await;
    }
}

/// Sends a request to the server, as another replica would.
async fn asked(server: &ReplicaServer, kind: RpcKind, body: Bytes) -> Result<Bytes, Refusal> {
    asked_with(server, &NoFetch, kind, body).await
}

async fn asked_with(
    server: &ReplicaServer,
    fetch: &dyn SnapshotFetch,
    kind: RpcKind,
    body: Bytes,
) -> Result<Bytes, Refusal> {
    let request = Request {
        from: NodeId::from_member(7, 0),
        kind,
        shard: SHARD,
        deadline: Instant::now() + TIMEOUT,
        body,
    };
    server.handle(request, fetch).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_that_lags_reports_how_far_its_leader_has_committed() {
    use openraft::{Entry, EntryPayload, Membership};

    let node = Node::start(9).await;
    let server = ReplicaServer::new(node.replica.voter(Arc::new(node.peers.clone())));
    let members = Membership::from(BTreeMap::from([(7, Peer::default()), (9, Peer::default())]));
    let first = Entry { log_id: codec::log_id(0, 0), payload: EntryPayload::Membership(members) };
    let append = AppendEntriesRequest::<ShardRaft> {
        vote: Vote::new_committed(6, 7),
        prev_log_id: None,
        entries: vec![first],
        leader_commit: Some(codec::log_id(5, 40)),
    };
    asked(&server, RpcKind::AppendEntries, message::encode_append(append).expect("encodes"))
        .await
        .expect("taken");
    let status = node.replica.status();
    assert_eq!((status.committed_index, status.applied_index), (40, 0));
    node.end().await;
}
