//! One node's view of its cluster: its identity, its connections, the metadata that all nodes agree
//! on, and where shards are led.
//!
//! The crate builds on the shards of this node ([`LocalShards`]), which it opens and closes.
//! Background work is in [`detector`] (elections after a leader is lost), `placement::rebalancer`
//! (members of Raft groups) and `placement::reconciler` (replicas that are open here). Requests
//! of other nodes are answered in `handler.rs`, from the shards and from the [`services`]
//! of this node.

mod admin;
pub mod bootstrap;
pub mod clocks;
pub mod detector;
pub mod gossip;
mod handler;
pub mod messages;
pub mod meta;
pub mod placement;
mod propose;
mod readiness;
pub mod replicas;
pub mod services;
mod start;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::RwLock;
use tallymesh_peer::{Lane, NodeId, PeerError, Peers, Refusal, RefusalCode, Rpc, RpcKind};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::shard_settings::ShardSettings;
use tallymesh_replica::raft::peers::{PeerNetworks, ReplicaChannel, ReplicaServer};
use tallymesh_replica::raft::{Group, Raft, RaftReplica};
use tallymesh_replica::replicator::ReplicatorError;
use tallymesh_replica::{LocalShards, ReplicaContext};
use tallymesh_storage::clock::Clock;
use tallymesh_supervision::Supervisor;
use tokio::sync::{Semaphore, watch as channel};
use tokio::time::Instant;

pub use admin::recovery::{Fate, Recovery, ShardLoss};
pub use admin::{AdminError, ClusterNode, ClusterReplica, ClusterShard, ClusterView};
pub use detector::failovers::Takeover;
pub use replicas::files::SnapshotProgress;
pub use start::options::{ClusterOptions, DiskShares, NodeOptions, ONLY_NODE, StartError};
pub use start::start;

use bootstrap::driver::BootstrapService;
use clocks::{Clocks, ClusterClock, MedianOffset};
use detector::failovers::Failovers;
use detector::leaders::Leaders;
use gossip::View;
use gossip::service::Gossip;
use messages::Ask;
use meta::group::{META, MetaGroup};
use meta::settings::IntakeSettings;
use meta::{MemberState, MetaState};
use replicas::compare::Difference;
use replicas::files::PeerFiles;
use services::NodeServices;
use services::store_access::{Checks, Operation};

/// Timeout for a small request to another node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for asking a voter whether it has lost the leader, too. A slower voter is treated as
/// unreachable.
const LEADER_LOST_TIMEOUT: Duration = Duration::from_millis(200);

/// This node as a member of its cluster. Clones share the same node.
#[derive(Clone)]
pub struct Cluster {
    inner: Arc<Inner>,
}

struct Inner {
    node: NodeId,
    /// This node's number in Raft groups.
    me: u64,
    options: ClusterOptions,
    clock: Arc<dyn Clock>,
    local: LocalShards,
    services: Arc<NodeServices>,
    peers: Peers,
    gossip: Gossip,
    view: channel::Receiver<View>,
    bootstrap: Arc<BootstrapService>,
    /// The local replica of the metadata group. Empty until this node belongs to a cluster.
    meta: OnceLock<MetaGroup>,
    /// Serves other replicas of the metadata group. `None` while the replica here is closed.
    meta_server: RwLock<Option<ReplicaServer>>,
    /// Connects the metadata group to its other replicas.
    meta_networks: PeerNetworks,
    /// Settings from this node's configuration. They only apply if this node creates the cluster.
    settings: ShardSettings,
    intake: IntakeSettings,
    files: PeerFiles,
    loans: Arc<replicas::loans::Loans>,
    leaders: Leaders,
    metadata_lease: readiness::metadata_lease::MetadataLease,
    /// This node's capacity and the sizes of its replicas, as last measured.
    measured: RwLock<services::room::Room>,
    clocks: Clocks,
    /// For each group that this node leads: the term, and the time at which it became leader.
    leading: RwLock<BTreeMap<ShardId, (u64, Duration)>>,
    /// Since when each shard that is down has been so, in monotonic time.
    down_since: RwLock<BTreeMap<ShardId, Duration>>,
    /// Leadership transfers under way, with their deadlines.
    transfers: RwLock<BTreeMap<ShardId, Duration>>,
    failovers: RwLock<Failovers>,
    store_checks: RwLock<BTreeMap<Operation, Checks>>,
    /// Number of replicas opened so far.
    opened: AtomicU64,
    /// Shards whose replicas differ, among those with a replica on this node.
    unequal: RwLock<BTreeMap<ShardId, Difference>>,
    conditions: RwLock<replicas::damage::Conditions>,
    leaving: AtomicBool,
    removal: readiness::removal::Removal,
    /// Its only permit is taken while this node carries out a recovery.
    recovering: Semaphore,
    /// True while the disk hangs: leaders here send no heartbeats, so that others take over.
    heartbeats_paused: AtomicBool,
    /// When replicas were first opened, and whether this node has been ready at any time since.
    replicas_opened_at: OnceLock<Duration>,
    was_ready: AtomicBool,
    /// Supervises the background work.
    supervisor: Supervisor,
}

/// Where to find the leader of a shard, as far as this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    Here,
    There(u64),
    Nowhere,
}

impl Cluster {
    pub fn me(&self) -> u64 {
        self.inner.me
    }

    pub fn node(&self) -> NodeId {
        self.inner.node
    }

    /// The shards of this node.
    pub fn local(&self) -> &LocalShards {
        &self.inner.local
    }

    pub fn peers(&self) -> &Peers {
        &self.inner.peers
    }

    /// Number of gossip datagrams dropped because their authentication or decoding failed.
    pub fn gossip_dropped(&self) -> u64 {
        self.inner.gossip.dropped().count()
    }

    /// Returns the local replica of the metadata group, or `None` until this node belongs to a
    /// cluster.
    pub fn meta(&self) -> Option<&MetaGroup> {
        self.inner.meta.get()
    }

    /// The metadata as this node knows it. Empty until it belongs to a cluster.
    pub fn state(&self) -> Arc<MetaState> {
        self.meta().map(MetaGroup::state).unwrap_or_default()
    }

    /// Leader of the metadata group. If the replica here has stopped, this is the node that claims
    /// leadership in its heartbeats.
    pub(crate) fn metadata_leader(&self) -> Option<u64> {
        let (meta, now) = (self.meta()?, self.now());
        if meta.stop_reason().is_none() {
            return meta.leader();
        }
        self.connected()
            .into_iter()
            .find(|member| self.inner.leaders.claims_leadership(*member, META, now))
    }

    fn now(&self) -> Duration {
        self.inner.clock.monotonic()
    }

    /// This node's replica of a shard.
    pub fn replica(&self, shard: ShardId) -> Option<Arc<RaftReplica>> {
        self.inner.local.member(shard).map(|member| member.raft.clone())
    }

    fn replicas(&self) -> Vec<(ShardId, Arc<RaftReplica>)> {
        self.inner
            .local
            .members()
            .into_iter()
            .map(|(shard, member)| (shard, member.raft.clone()))
            .collect()
    }

    /// The members of a group, as far as an open replica here knows.
    fn group_of(&self, group: ShardId) -> Group {
        self.raft_of(group).map(|raft| RaftReplica::group_of(&raft)).unwrap_or_default()
    }

    /// This node's replica of a shard, or of the metadata group.
    fn raft_of(&self, group: ShardId) -> Option<Raft> {
        if group == META {
            self.meta().map(MetaGroup::raft)
        } else {
            self.replica(group).map(|replica| replica.raft().clone())
        }
    }

    /// Returns the server that answers requests from the other replicas of a group.
    fn server_of(&self, group: ShardId) -> Option<ReplicaServer> {
        if group == META {
            self.inner.meta_server.read().clone()
        } else {
            self.inner.local.member(group).map(|member| member.server.clone())
        }
    }

    /// Makes the replica of the metadata group available to the others.
    fn serve_meta(&self, meta: &MetaGroup) {
        *self.inner.meta_server.write() = Some(ReplicaServer::new(meta.voter(self.channel())));
    }

    /// Whether an election within `age` has shown that this node's log is too short to win.
    fn is_behind(&self, shard: ShardId, age: Duration, group: &Group) -> bool {
        let me = self.me();
        if shard == META {
            return self.inner.meta_networks.behind().within(age, me, group);
        }
        self.inner.local.member(shard).is_some_and(|member| member.behind.within(age, me, group))
    }

    fn channel(&self) -> Arc<dyn ReplicaChannel> {
        Arc::new(self.inner.peers.clone())
    }

    /// Builds the context that a new replica needs from this node.
    fn context(&self) -> ReplicaContext {
        let (hello, opened) =
            (self.inner.peers.me(), self.inner.opened.fetch_add(1, Ordering::Relaxed));
        let run = (hello.node.member() ^ hello.boot.0.rotate_left(24)).wrapping_add(opened);
        // The replica must not hold the cluster, which holds the replica.
        let state = self.meta().map(MetaGroup::watch);
        let all_read =
            move |format: u16| state.as_ref().is_some_and(|state| state.borrow().all_read(format));
        ReplicaContext {
            member: self.inner.me,
            run,
            channel: self.channel(),
            clock: Arc::new(self.time()),
            all_read: Arc::new(all_read),
        }
    }

    /// Opens this node's replica of a shard; see [`LocalShards::open_replica`].
    pub async fn open_replica(&self, shard: ShardId) {
        self.inner.local.open_replica(shard, self.context()).await;
    }

    /// Replaces the state of a replica by a snapshot from another node; see
    /// [`LocalShards::replace_state`].
    ///
    /// # Errors
    /// Returns why it failed. The replica is then unchanged.
    pub async fn replace_state(&self, shard: ShardId, manifest: Bytes) -> Result<(), String> {
        self.inner.local.replace_state(shard, manifest, self.context()).await
    }

    /// Members with an open session, and this node.
    pub fn connected(&self) -> BTreeSet<u64> {
        let table = self.inner.peers.watch();
        let table = table.borrow();
        table.connected.keys().map(|node| node.member()).chain([self.inner.me]).collect()
    }

    /// Members that are alive according to gossip, and this node.
    fn alive(&self) -> BTreeSet<u64> {
        self.inner
            .view
            .borrow()
            .alive()
            .map(|info| info.node.member())
            .chain([self.inner.me])
            .collect()
    }

    pub fn is_leaving(&self) -> bool {
        self.inner.leaving.load(Ordering::Acquire)
    }

    /// Returns a message for the operator if the cluster has removed this node. A removed node no
    /// longer takes part in the cluster.
    pub fn removed(&self) -> Option<&str> {
        self.inner.removal.notice()
    }

    fn was_removed(&self, node: NodeId) -> bool {
        self.state()
            .members
            .get(&node.member())
            .is_some_and(|member| member.node == node && member.state == MemberState::Removed)
    }

    /// Finds the node that should receive requests for a shard's leader.
    pub fn route(&self, shard: ShardId) -> Route {
        if self.removed().is_some() {
            // Writes that removed nodes accept among themselves would never reach the cluster.
            return Route::Nowhere;
        }
        let heard = self.inner.leaders.of(shard.0, self.now());
        let Some(group) = self.replica(shard).map(|replica| replica.leadership()) else {
            return heard.map_or(Route::Nowhere, |heard| Route::There(heard.leader));
        };
        // A heartbeat may have reported a later term than the local replica knows.
        match (heard.filter(|heard| heard.lead.term > group.term), group.leader) {
            (Some(heard), _) if heard.leader != self.inner.me => Route::There(heard.leader),
            (_, Some(leader)) if leader == self.inner.me && group.leads => Route::Here,
            (_, Some(leader)) if leader != self.inner.me => Route::There(leader),
            _ => Route::Nowhere,
        }
    }

    /// Forgets a leader that turned out not to lead the shard, or cannot be reached.
    pub fn forget_leader(&self, shard: ShardId, member: u64) {
        self.inner.leaders.forget(shard.0, member);
    }

    /// Sends a request to another member. A node cannot call itself.
    ///
    /// # Errors
    /// See [`PeerError`].
    pub async fn call(
        &self,
        member: u64,
        kind: RpcKind,
        lane: Lane,
        body: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, PeerError> {
        let rpc = Rpc { kind, shard: ShardId(0), lane, body };
        let answer = self.inner.peers.call_member(member, rpc, deadline).await;
        if let Err(PeerError::Refused {
            refusal: Refusal { code: RefusalCode::Removed, detail },
            ..
        }) = &answer
        {
            self.note_removed(member, Some(detail));
        }
        answer
    }

    pub async fn ask(&self, member: u64, ask: Ask, wait: Duration) -> Result<Bytes, String> {
        let urgent = matches!(
            ask,
            Ask::Heartbeat
                | Ask::LeaderLost { .. }
                | Ask::TimeoutNow { .. }
                | Ask::ReleaseLease { .. }
        );
        let body = messages::to_bytes(ask).map_err(|e| e.to_string())?;
        let lane = if urgent { Lane::Urgent } else { Lane::Normal };
        self.call(member, RpcKind::Metadata, lane, body, Instant::now() + wait)
            .await
            .map_err(|e| e.to_string())
    }

    /// Difference between this node's clock and the cluster's time.
    pub fn clock_offset(&self) -> MedianOffset {
        self.inner.clocks.offset()
    }

    /// The clock by which events are accepted and timestamped.
    pub fn time(&self) -> ClusterClock {
        self.inner.clocks.time()
    }

    /// Notes in which term this node leads the shard, if it does.
    fn note_leadership(&self, shard: ShardId, led_in_term: Option<u64>) {
        let known = self.inner.leading.read().get(&shard).map(|(term, _)| *term);
        if known != led_in_term {
            let mut leading = self.inner.leading.write();
            match led_in_term {
                Some(term) => drop(leading.insert(shard, (term, self.now()))),
                None => drop(leading.remove(&shard)),
            }
        }
    }

    /// How long this node has led the shard without interruption.
    pub(crate) fn led_for(&self, shard: ShardId) -> Duration {
        let since = self.inner.leading.read().get(&shard).map(|(_, since)| *since);
        since.map_or(Duration::ZERO, |since| self.now().saturating_sub(since))
    }

    pub(crate) fn accepts_leadership(&self, member: u64) -> bool {
        self.inner.leaders.accepts_leadership(member, self.now())
            && self.connected().contains(&member)
    }

    /// A reachable replica that is not the leader. Of those with the best access to the history
    /// store, this node's own is preferred.
    pub fn follower(&self, shard: ShardId, leader: u64) -> Option<u64> {
        let (me, connected, health) = (self.inner.me, self.connected(), self.store_health());
        let own = self.replica(shard).map(|_| me);
        let state = self.state();
        let replicas = &state.placement.get(usize::from(shard.0))?.replicas;
        let others =
            replicas.iter().copied().filter(|member| *member != me && connected.contains(member));
        own.into_iter()
            .chain(others)
            .filter(|member| *member != leader && !self.has_diverged(shard, *member))
            .min_by_key(|member| health.get(member).copied().unwrap_or_default())
    }

    /// Waits until the replica here has applied everything that the leader had committed when this
    /// was called (a follower read).
    ///
    /// # Errors
    /// The leader cannot be asked, or the replica here is known to have diverged.
    pub async fn follow_up(&self, shard: ShardId) -> Result<(), ReplicatorError> {
        if self.has_diverged(shard, self.inner.me) {
            // Nodes without a replica do not know that this one has diverged, and still send
            // queries here.
            return Err(ReplicatorError::NotLeader { leader: None });
        }
        let replica = self.replica(shard).ok_or(ReplicatorError::NotLeader { leader: None })?;
        let leader =
            replica.leadership().leader.ok_or(ReplicatorError::NotLeader { leader: None })?;
        let rpc = Rpc { kind: RpcKind::ReadIndex, shard, lane: Lane::Normal, body: Bytes::new() };
        let answer =
            self.inner.peers.call_member(leader, rpc, Instant::now() + REQUEST_TIMEOUT).await;
        let index = answer.ok().and_then(|answer| messages::from_bytes::<u64>(&answer).ok());
        let index = index.ok_or(ReplicatorError::NotLeader { leader: Some(leader) })?;
        let applied = replica
            .raft()
            .wait(Some(REQUEST_TIMEOUT))
            .applied_index_at_least(Some(index), "what the leader had")
            .await;
        applied.map(drop).map_err(|_| ReplicatorError::NoQuorum)
    }

    /// Sends a request and decodes the answer. `None` if there is none in time.
    pub async fn ask_for<T: serde::de::DeserializeOwned>(
        &self,
        member: u64,
        ask: Ask,
    ) -> Option<T> {
        let wait = if matches!(ask, Ask::LeaderLost { .. }) {
            LEADER_LOST_TIMEOUT
        } else {
            REQUEST_TIMEOUT
        };
        messages::from_bytes(&self.ask(member, ask, wait).await.ok()?).ok()
    }
}
