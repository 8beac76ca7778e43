//! A replica of a shard, on openraft.

mod read_barriers;
mod transfer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::error::{CheckIsLeaderError, ClientWriteError, Fatal, InitializeError, RaftError};
use openraft::network::RaftNetworkFactory;
use openraft::{ChangeMembers, Raft, ServerState, SnapshotPolicy, Vote};
use parking_lot::Mutex;
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::fail_point;

use super::alone::Alone;
use super::catch_up::{CatchUpLimits, Purger, Purging};
use super::log::end::LogEnd;
use super::log::tombstone::VoteThreshold;
use super::peers::voter::record_vote;
use super::peers::{PeerNetworks, ReplicaChannel, Voter};
use super::runtime::oneshot::SenderDropped;
use super::state_machine::Snapshots;
use super::{Command, Group, LogStore, Peer, ShardRaft, SharedState, StateMachine, StopReason};
use crate::replicator::{Done, ReplicaStatus, Replicator, ReplicatorError};
use read_barriers::ReadBarriers;
pub use transfer::Transfer;
use transfer::Transfers;

/// Interval of heartbeats to followers, in milliseconds. openraft's election timer ticks at 1.5
/// times this.
const HEARTBEAT_MS: u64 = 250;
const ELECTION_MIN_MS: u64 = 1_000;
const ELECTION_MAX_MS: u64 = 1_500;
/// Maximum number of entries in one replication message. The log store limits their size in bytes.
const PAYLOAD_ENTRIES_MAX: u64 = 64;
/// Time limit for a single replica to become the leader after it is opened.
const LEADER_WAIT: Duration = Duration::from_secs(30);

/// The configuration that all groups share. `kept` entries remain in the log after a snapshot.
pub fn config(name: &str, kept: u64) -> openraft::Config {
    openraft::Config {
        cluster_name: name.to_owned(),
        heartbeat_interval: HEARTBEAT_MS,
        election_timeout_min: ELECTION_MIN_MS,
        election_timeout_max: ELECTION_MAX_MS,
        max_payload_entries: PAYLOAD_ENTRIES_MAX,
        // openraft takes no snapshots by itself. They are scheduled across all shards, by how much
        // of the log each one needs.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: kept,
        purge_batch_size: 1,
        ..openraft::Config::default()
    }
}

/// Parameters for opening a replica.
pub struct OpenReplica {
    pub node: u64,
    pub shard: ShardId,
    pub log: LogStore,
    pub state: StateMachine,
    pub stop: StopReason,
}

/// Who leads a group, as one replica sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    pub leader: Option<u64>,
    pub leads: bool,
    pub term: u64,
}

pub struct RaftReplica {
    node: u64,
    raft: Raft<ShardRaft>,
    shared: SharedState,
    snapshots: Arc<Snapshots>,
    stop: StopReason,
    barriers: ReadBarriers,
    /// Last index of the log when the replica was opened. All entries acknowledged before then are
    /// at or below this index.
    recovered_index: u64,
    resumed: Resumed,
    end: LogEnd,
    vote_threshold: Option<VoteThreshold>,
    /// The commit index that the leader last reported. A lagging replica has not applied all
    /// entries up to it.
    leader_commit: Arc<AtomicU64>,
    /// `None` if openraft purges the log by itself.
    pub(super) purging: Mutex<Option<Purging>>,
    transfers: Transfers,
}

/// The term and the last log index of a single node that resumed its leadership after a restart. In
/// that case openraft only counts the entries in the snapshot as committed, so a read would miss
/// acknowledged entries. The recovered log has all of them, so reads wait for its last index.
#[derive(Clone, Copy, Debug, Default)]
struct Resumed(Option<(u64, u64)>);

impl Resumed {
    /// The log index that a read in this term has to wait for.
    fn min_index(self, term: u64) -> u64 {
        self.0.filter(|(resumed, _)| term <= *resumed).map_or(0, |(_, last)| last)
    }
}

impl RaftReplica {
    /// Returns the reason if a task of the replica has ended although its disk and state are fine.
    /// Such a replica can be opened again.
    pub fn ended_by_itself(&self) -> Option<String> {
        let has_lost_purger = self.purging.lock().as_ref().is_some_and(Purging::has_ended);
        let why = match &self.raft.metrics().borrow().running_state {
            Err(error) => error.to_string(),
            Ok(()) if has_lost_purger => "the task that purges its log has ended".to_owned(),
            Ok(()) => return None,
        };
        self.stop.get().is_none().then_some(why)
    }

    /// Opens the replica of a node without peers. When this returns, it leads and has applied its
    /// whole log. If it is new, this creates its group.
    ///
    /// # Errors
    /// Why the replica stopped.
    pub fn open(open: OpenReplica) -> BoxFuture<'static, Result<Self, ReplicatorError>> {
        Box::pin(async move {
            let replica = Self::join(OpenReplica { log: open.log.alone(), ..open }, Alone).await?;
            lead_alone(&replica.raft, replica.node, &replica.stop).await?;
            Ok(replica)
        })
    }

    /// Opens a replica of a group with several members, without waiting for them. To create the
    /// group or change its members, use [`RaftReplica::raft`].
    ///
    /// # Errors
    /// Why the replica stopped.
    pub async fn join<N: RaftNetworkFactory<ShardRaft>>(
        open: OpenReplica,
        network: N,
    ) -> Result<Self, ReplicatorError> {
        Self::open_with(open, network, 0).await
    }

    /// Like [`Self::join`], for a cluster: entries that followers lack remain in the log after a
    /// snapshot, within `limits`, and openraft starts no elections by itself.
    ///
    /// # Errors
    /// Why the replica stopped.
    pub fn join_cluster(
        open: OpenReplica,
        networks: PeerNetworks,
        limits: CatchUpLimits,
    ) -> BoxFuture<'static, Result<Self, ReplicatorError>> {
        Box::pin(async move {
            let sent = networks.sent_snapshots();
            let replica = Self::open_with(open, networks, u64::MAX).await?;
            let (raft, log) = (replica.raft.clone(), replica.end.clone());
            let purger = Purger { raft, log, snapshots: replica.snapshots.clone(), sent, limits };
            *replica.purging.lock() = Some(purger.spawn());
            // The cluster's failure detector decides when to start an election.
            replica.raft.runtime_config().elect(false);
            Ok(replica)
        })
    }

    async fn open_with<N: RaftNetworkFactory<ShardRaft>>(
        open: OpenReplica,
        network: N,
        kept: u64,
    ) -> Result<Self, ReplicatorError> {
        let OpenReplica { node, shard, log, state, stop } = open;
        let config = config(&format!("shard-{shard}"), kept)
            .validate()
            .map_err(|e| ReplicatorError::Stopped(e.to_string()))?;
        let (shared, snapshots, vote_threshold) =
            (state.shared(), state.snapshots(), log.vote_threshold());
        let (end, recovered_index) = (log.end(), log.last_index());
        let resumed =
            Resumed(log.resumed_term(node).map_err(|e| ReplicatorError::Stopped(e.to_string()))?);
        let raft = Raft::new(node, Arc::new(config), network, log, state)
            .await
            .map_err(|e| fatal(&stop, &e))?;
        let (barriers, leader_commit) = (ReadBarriers::default(), Arc::default());
        Ok(Self {
            node,
            raft,
            shared,
            snapshots,
            stop,
            barriers,
            recovered_index,
            resumed,
            end,
            vote_threshold,
            leader_commit,
            purging: Mutex::default(),
            transfers: Transfers::default(),
        })
    }

    pub fn raft(&self) -> &Raft<ShardRaft> {
        &self.raft
    }

    /// Creates the group with these members, unless it exists.
    ///
    /// # Errors
    /// Why the replica stopped.
    pub async fn initialize(&self, members: BTreeMap<u64, Peer>) -> Result<(), ReplicatorError> {
        match self.raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(RaftError::APIError(e)) => Err(ReplicatorError::Stopped(e.to_string())),
            Err(RaftError::Fatal(e)) => Err(fatal(&self.stop, &e)),
        }
    }

    /// Whether the group was created, as far as this replica knows.
    pub async fn is_initialized(&self) -> bool {
        self.raft.is_initialized().await.unwrap_or(true)
    }

    /// Membership and progress of the group.
    pub fn group(&self) -> Group {
        Self::group_of(&self.raft)
    }

    /// Like [`Self::group`], for the metadata group.
    pub fn group_of(raft: &Raft<ShardRaft>) -> Group {
        Group::of(&raft.metrics().borrow())
    }

    /// The part of [`Self::group`] that is needed for every request.
    pub fn leadership(&self) -> Leadership {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let leads = metrics.state == ServerState::Leader && metrics.running_state.is_ok();
        Leadership { leader: metrics.current_leader, leads, term: metrics.current_term }
    }

    /// Carries out one step of a membership change.
    ///
    /// # Errors
    /// Fails if this replica is not the leader, or the step is not allowed now.
    pub async fn change(
        &self,
        change: ChangeMembers<u64, Peer>,
        retain: bool,
    ) -> Result<(), String> {
        let changed = self.transfers.if_open(|| self.raft.change_membership(change, retain));
        changed
            .ok_or("its leadership is being transferred")?
            .await
            .map(drop)
            .map_err(|e| e.to_string())
    }

    /// Whether a leader sent entries or a heartbeat within the last `age`. Asks openraft's core, so
    /// it should not be called often.
    pub async fn hears_leader(raft: &Raft<ShardRaft>, age: Duration) -> bool {
        let heard = raft
            .with_raft_state(|state| {
                state.vote_ref().is_committed().then(|| state.vote_last_modified()).flatten()
            })
            .await;
        heard.ok().flatten().is_some_and(|at| at.elapsed() < age)
    }

    /// Returns the entry that the log has to reach before this replica takes part in elections.
    /// `None` if the replica was never removed.
    pub fn vote_threshold(&self) -> Option<VoteThreshold> {
        self.vote_threshold.clone()
    }

    /// Whether the replica may start an election. A replica that was removed and added again may
    /// not until it has received its old entries, because it could win without them.
    pub fn may_campaign(&self) -> bool {
        self.vote_threshold.as_ref().is_none_or(VoteThreshold::is_reached)
    }

    /// Starts an election if that is allowed. Has no effect on the leader.
    pub async fn campaign(&self) {
        if !self.may_campaign() {
            return;
        }
        // An error means that the group has ended.
        let _ = self.raft.trigger().elect().await;
    }

    /// Ends the lease of the leader of `term`, so that `target` can take over before the lease
    /// expires. In the next term, this replica votes for nobody but `target`. When `target`
    /// requests the vote, the usual comparison of logs decides whether it is granted.
    pub async fn release_lease(&self, term: u64, target: u64) -> bool {
        Self::release_lease_in(&self.raft, term, target).await
    }

    /// Like [`Self::release_lease`], for the metadata group.
    pub async fn release_lease_in(raft: &Raft<ShardRaft>, term: u64, target: u64) -> bool {
        record_vote(raft, Vote::new(term + 1, target)).await
    }

    /// Raft's read index: the log index that a state must have applied to include every write that
    /// was acknowledged before the call. This replica has applied it when the call returns. The
    /// metrics may still show less, because openraft publishes them after it answers proposals.
    pub fn read_index(&self) -> BoxFuture<'static, Result<u64, ReplicatorError>> {
        let (raft, stop, resumed) = (self.raft.clone(), self.stop.clone(), self.resumed);
        let round = move || {
            async move {
                match raft.ensure_linearizable().await {
                    Ok(read) => {
                        let (term, read) = read.map_or((0, 0), |id| (id.leader_id.term, id.index));
                        let min_index = resumed.min_index(term);
                        if min_index <= read {
                            return Ok(read);
                        }
                        let applied = raft
                            .wait(None)
                            .applied_index_at_least(Some(min_index), "what was there before")
                            .await;
                        applied.map(|_| min_index).map_err(|_| ended(&stop))
                    }
                    Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(to))) => {
                        Err(ReplicatorError::NotLeader { leader: to.leader_id })
                    }
                    Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_))) => {
                        Err(ReplicatorError::NoQuorum)
                    }
                    Err(RaftError::Fatal(e)) => Err(fatal(&stop, &e)),
                }
            }
            .boxed()
        };
        self.barriers.join(round).boxed()
    }

    /// Creates the part of this replica that handles elections. Should be called only once, because
    /// the result keeps state.
    pub fn voter(&self, channel: Arc<dyn ReplicaChannel>) -> Voter {
        Voter::new(
            self.node,
            self.raft.clone(),
            self.end.clone(),
            self.vote_threshold.clone(),
            channel,
            self.leader_commit.clone(),
        )
    }

    pub fn shared(&self) -> SharedState {
        self.shared.clone()
    }

    pub fn snapshots(&self) -> Arc<Snapshots> {
        self.snapshots.clone()
    }
}

/// Makes a node without peers the leader of its group, which is created if it is new.
///
/// # Errors
/// Why the replica stopped.
pub async fn lead_alone(
    raft: &Raft<ShardRaft>,
    node: u64,
    stop: &StopReason,
) -> Result<(), ReplicatorError> {
    if !raft.is_initialized().await.map_err(|e| fatal(stop, &e))? {
        match raft.initialize(BTreeMap::from([(node, Peer::default())])).await {
            Ok(()) => {}
            Err(RaftError::APIError(e)) => return Err(ReplicatorError::Stopped(e.to_string())),
            Err(RaftError::Fatal(e)) => return Err(fatal(stop, &e)),
        }
    }
    // Without this, the group would wait for an election time-out first. After a restart with a
    // committed vote, the node leads already.
    raft.trigger().elect().await.map_err(|e| fatal(stop, &e))?;
    let wait = raft.wait(Some(LEADER_WAIT));
    let led = wait
        .metrics(
            |m| m.state == ServerState::Leader && m.current_leader == Some(node),
            "leads alone",
        )
        .await;
    led.map_err(|e| ReplicatorError::Stopped(stop.get().unwrap_or_else(|| e.to_string())))?;
    Ok(())
}

fn fatal(stop: &StopReason, error: &Fatal<u64>) -> ReplicatorError {
    // Prefer the reason recorded by the storage over openraft's own error, because it names the
    // file.
    stop.error_for_callers(error)
}

fn ended(stop: &StopReason) -> ReplicatorError {
    stop.error_for_callers(SenderDropped)
}

impl Replicator for RaftReplica {
    fn submit(&self, command: Bytes, done: Done) {
        let stop = self.stop.clone();
        // Sending does not block unless the group has ended, so entries are logged in the order of
        // the calls.
        let send = || self.raft.client_write_ff(Command(command)).now_or_never();
        let Some(sent) = self.transfers.if_open(send) else {
            return done(Err(ReplicatorError::NotLeader { leader: None }));
        };
        let Some(sent) = sent else {
            return done(Err(ended(&stop)));
        };
        match sent {
            Err(e) => done(Err(fatal(&stop, &e))),
            Ok(outcome) => outcome.on_ready(move |outcome| {
                done(match outcome {
                    Ok(Ok(written)) => Ok(written.data),
                    Ok(Err(ClientWriteError::ForwardToLeader(to))) => {
                        Err(ReplicatorError::NotLeader { leader: to.leader_id })
                    }
                    Ok(Err(ClientWriteError::ChangeMembershipError(e))) => {
                        Err(ReplicatorError::Stopped(e.to_string()))
                    }
                    Err(SenderDropped) => Err(ended(&stop)),
                });
            }),
        }
    }

    fn read_barrier(&self) -> BoxFuture<'static, Result<u64, ReplicatorError>> {
        {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            let alone = metrics.membership_config.voter_ids().eq([self.node]);
            let applied = metrics.last_applied.map_or(0, |id| id.index);
            let mut is_current = alone && applied >= self.recovered_index;
            fail_point!(ReadWithoutBarrier => is_current = true);
            if is_current && metrics.state == ServerState::Leader && metrics.running_state.is_ok() {
                // The only voter leads until it stops, and applies each proposal before answering
                // it. So the state already includes every acknowledged write.
                return futures::future::ready(Ok(applied)).boxed();
            }
        }
        self.read_index()
    }

    fn status(&self) -> ReplicaStatus {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let stopped = match &metrics.running_state {
            Ok(()) => self.stop.get(),
            Err(e) => Some(self.stop.get().unwrap_or_else(|| e.to_string())),
        };
        let applied_index = metrics.last_applied.map_or(0, |id| id.index);
        ReplicaStatus {
            leader: metrics.current_leader,
            is_leader: metrics.state == ServerState::Leader && stopped.is_none(),
            term: metrics.current_term,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            committed_index: self.leader_commit.load(Ordering::Relaxed).max(applied_index),
            applied_index,
            snapshot_index: metrics.snapshot.map_or(0, |id| id.index),
            stopped,
        }
    }

    fn trigger_snapshot(&self) {
        // Only sends the request. An error means that the group has ended.
        let _ = self.raft.trigger().snapshot().now_or_never();
    }

    fn wait_for_snapshot(&self) -> BoxFuture<'static, ()> {
        let mut metrics = self.raft.metrics();
        let applied = metrics.borrow().last_applied;
        async move {
            if metrics.wait_for(|m| m.snapshot >= applied).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
        .boxed()
    }

    fn shutdown(&self) -> BoxFuture<'static, ()> {
        let (raft, snapshots) = (self.raft.clone(), self.snapshots.clone());
        let shard = self.stop.shard();
        // The log of a stopped replica is left as it is, for its repair.
        let purging = self.purging.lock().take().filter(|_| !self.stop.is_set());
        async move {
            if let Some(purging) = purging {
                purging.finish(&raft, &snapshots).await;
            }
            if let Err(error) = raft.shutdown().await {
                tracing::warn!(%shard, %error, "replica did not shut down cleanly");
            }
            snapshots.close().await;
        }
        .boxed()
    }
}
