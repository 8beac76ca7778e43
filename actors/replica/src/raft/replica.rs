//! A replica of a shard, on openraft.

mod read_barriers;
pub(super) mod responder;
mod transfer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::errors::{ClientWriteError, InitializeError, LinearizableReadError, RaftError};
use openraft::network::NetSnapshot;
use openraft::raft::ClientWriteResult;
use openraft::{
    ChangeMembers, Instant as _, LinearizerOption, RaftNetworkFactory, ReadPolicy, ServerState,
    SnapshotPolicy,
};
use parking_lot::Mutex;
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::fail_point;
use tokio::time::Instant;

use super::alone::Alone;
use super::catch_up::{CatchUpLimits, Purger, Purging};
use super::log::end::LogEnd;
use super::log::tombstone::VoteThreshold;
use super::peers::voter::record_vote;
use super::peers::{APPEND_TIME_MAX, PeerNetworks, ReplicaChannel, Voter};
use super::state_machine::Snapshots;
use super::stop::ENDED;
use super::{
    AnyMachine, Command, Group, LogStore, Metrics, Peer, Raft, ShardRaft, ShardSnapshot,
    SharedState, StateMachine, StopReason, Vote,
};
use crate::replicator::{Committed, Done, ReplicaStatus, Replicator, ReplicatorError};
use read_barriers::{CommitTime, ReadBarriers};
use responder::Callback;
pub use transfer::Transfer;
use transfer::Transfers;

/// Interval of heartbeats to followers, in milliseconds.
const HEARTBEAT_MS: u64 = 250;
/// openraft warns of a request for a vote that is not answered in this time, in milliseconds. It
/// still takes a later answer.
const VOTE_WARNING_MS: u64 = 1_000;
/// A leader refuses writes if no majority has answered a message that it sent within this time, in
/// milliseconds. On slow disks an answer takes several syncs, so this is as long as an append may
/// take. openraft's followers would refuse to vote for just as long; ours do not (`peers::voter`).
const LEADER_LEASE_MS: u64 = APPEND_TIME_MAX.as_millis() as u64;
/// Maximum number of entries in one replication message. The log store limits their size in bytes.
const PAYLOAD_ENTRIES_MAX: u64 = 64;

/// The configuration that all groups share. `kept` entries remain in the log after a snapshot.
pub fn config(name: &str, kept: u64) -> openraft::Config {
    openraft::Config {
        cluster_name: name.to_owned(),
        heartbeat_interval: HEARTBEAT_MS,
        // Without elections of its own, openraft has only these uses for the two time-outs.
        election_timeout_min: VOTE_WARNING_MS,
        election_timeout_max: LEADER_LEASE_MS,
        max_payload_entries: PAYLOAD_ENTRIES_MAX,
        // openraft takes no snapshots by itself. They are scheduled across all shards, by how much
        // of the log each one needs.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: kept,
        purge_batch_size: 1,
        // The cluster's failure detector decides when to start an election.
        enable_elect: false,
        // Otherwise an entry would only be sent when the next one has been synced, too.
        broadcast_submitted_on_append: Some(true),
        // A disk may lose what it had confirmed. So a follower may come back with a shorter log, and
        // a restarted leader has to ask the others before it campaigns (`peers::voter`).
        allow_log_reversion: Some(true),
        enable_leader_restore: Some(false),
        ..openraft::Config::default()
    }
}

/// Makes the connections of a replica.
pub trait Network:
    RaftNetworkFactory<ShardRaft, Network: NetSnapshot<ShardRaft, SnapshotData = ShardSnapshot>>
{
}

impl<N> Network for N where
    N: RaftNetworkFactory<ShardRaft, Network: NetSnapshot<ShardRaft, SnapshotData = ShardSnapshot>>
{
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
    raft: Raft,
    shared: SharedState,
    snapshots: Arc<Snapshots>,
    stop: StopReason,
    barriers: ReadBarriers,
    commit_time: CommitTime,
    /// Last index of the log when the replica was opened. All entries acknowledged before then are
    /// at or below this index.
    recovered_index: u64,
    end: LogEnd,
    vote_threshold: Option<VoteThreshold>,
    /// The commit index that the leader last reported. A lagging replica has not applied all
    /// entries up to it.
    leader_commit: Arc<AtomicU64>,
    /// `None` if openraft purges the log by itself.
    pub(super) purging: Mutex<Option<Purging>>,
    transfers: Transfers,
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
            let replica = Self::join(open, Alone).await?;
            lead_alone(&replica.raft, replica.node, &replica.stop).await?;
            Ok(replica)
        })
    }

    /// Opens a replica of a group with several members, without waiting for them. To create the
    /// group or change its members, use [`RaftReplica::raft`].
    ///
    /// # Errors
    /// Why the replica stopped.
    pub async fn join<N: Network>(open: OpenReplica, network: N) -> Result<Self, ReplicatorError> {
        Self::open_with(open, network, 0).await
    }

    /// Like [`Self::join`], for a cluster: entries that followers lack remain in the log after a
    /// snapshot, within `limits`.
    ///
    /// # Errors
    /// Why the replica stopped.
    pub fn join_cluster(
        open: OpenReplica,
        networks: PeerNetworks,
        limits: CatchUpLimits,
    ) -> BoxFuture<'static, Result<Self, ReplicatorError>> {
        Box::pin(async move {
            let (sent, point) = (networks.sent_snapshots(), networks.purge_point());
            let replica = Self::open_with(open, networks, u64::MAX).await?;
            let (raft, log) = (replica.raft.clone(), replica.end.clone());
            let purger =
                Purger { raft, log, snapshots: replica.snapshots.clone(), sent, point, limits };
            *replica.purging.lock() = Some(purger.spawn());
            Ok(replica)
        })
    }

    async fn open_with<N: Network>(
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
        let raft = Raft::new(node, Arc::new(config), network, log, AnyMachine::new(state))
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
            commit_time: CommitTime::default(),
            recovered_index,
            end,
            vote_threshold,
            leader_commit,
            purging: Mutex::default(),
            transfers: Transfers::default(),
        })
    }

    pub fn raft(&self) -> &Raft {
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
    pub fn group_of(raft: &Raft) -> Group {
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
        drop(self.transfers.keep_log_open().ok_or("its leadership is being transferred")?);
        self.raft.change_membership(change, retain).await.map(drop).map_err(|e| e.to_string())
    }

    /// Whether a leader sent entries or a heartbeat within the last `age`. Asks openraft's core, so
    /// it should not be called often.
    pub async fn hears_leader(raft: &Raft, age: Duration) -> bool {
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
        let _ = self.raft.trigger().elect(false).await;
    }

    /// Ends the lease of the leader of `term`, so that `target` can take over before the lease
    /// expires. In the next term, this replica votes for nobody but `target`. When `target`
    /// requests the vote, the usual comparison of logs decides whether it is granted.
    pub async fn release_lease(&self, term: u64, target: u64) -> bool {
        Self::release_lease_in(&self.raft, term, target).await
    }

    /// Like [`Self::release_lease`], for the metadata group.
    pub async fn release_lease_in(raft: &Raft, term: u64, target: u64) -> bool {
        record_vote(raft, Vote::new(term + 1, target)).await
    }

    /// Raft's read index: the log index that a state must have applied to include every write that
    /// was acknowledged before the call. This replica has applied it when the call returns. The
    /// metrics may still show less, because openraft publishes them after it answers proposals.
    pub fn read_index(&self) -> BoxFuture<'static, Result<u64, ReplicatorError>> {
        let (raft, stop) = (self.raft.clone(), self.stop.clone());
        let commit_time = self.commit_time.clone();
        let round = move || {
            async move {
                let option = LinearizerOption::from(ReadPolicy::ReadIndex)
                    .with_wait_timeout(commit_time.confirmation_wait());
                match raft.get_read_linearizer(option).await {
                    Ok(read) => {
                        let index = read.read_log_id().log_id().index;
                        read.await_ready(&raft).await.map(|_| index).map_err(|e| fatal(&stop, &e))
                    }
                    Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => {
                        Err(ReplicatorError::NotLeader { leader: to.leader_id })
                    }
                    Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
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

/// Makes a node without peers the leader of its group, which is created if it is new, and waits
/// until it has applied its whole log. Only its own disk can hold it up, and nothing would be gained
/// by giving up on that, so there is no time limit.
///
/// # Errors
/// Why the replica stopped, or that the group has other voters.
pub async fn lead_alone(raft: &Raft, node: u64, stop: &StopReason) -> Result<(), ReplicatorError> {
    if raft.is_initialized().await.map_err(|e| fatal(stop, &e))? {
        let is_alone = raft.with_raft_state(move |state| {
            state.membership_state.effective().voter_ids().eq([node])
        });
        if !is_alone.await.map_err(|e| fatal(stop, &e))? {
            return Err(fatal(stop, &"its group has other voters, but this node has no peers"));
        }
        raft.trigger().elect(false).await.map_err(|e| fatal(stop, &e))?;
    } else {
        let founded = raft.initialize(BTreeMap::from([(node, Peer::default())])).await;
        founded.map_err(|e| fatal(stop, &e))?;
    }
    let leads = |m: &Metrics| m.state == ServerState::Leader && m.current_leader == Some(node);
    let led = raft.wait(None).metrics(leads, "leads alone").await;
    let last = led.map_err(|e| fatal(stop, &e))?.last_log_index;
    let applied = raft.wait(None).applied_index_at_least(last, "applies its log").await;
    applied.map(drop).map_err(|e| fatal(stop, &e))
}

fn fatal(stop: &StopReason, error: &impl std::fmt::Display) -> ReplicatorError {
    // Prefer the reason recorded by the storage over openraft's own error, because it names the
    // file.
    stop.error_for_callers(error)
}

/// Sends a request to openraft without waiting. That fails if the group has ended, or if tens of
/// thousands of requests are queued, which the permits of shards do not allow. A proposal is then
/// answered with an error, because its callback is dropped.
pub fn send_now(request: impl Future) {
    // A task that has used up its budget would be told to wait even for a channel with room.
    let _ = tokio::task::coop::unconstrained(request).now_or_never();
}

/// Converts openraft's answer to a proposal.
///
/// # Errors
/// Why the command was not committed. If it was discarded here, another leader may still commit it.
pub fn committed(written: ClientWriteResult<ShardRaft>) -> Result<Committed, ReplicatorError> {
    written.map(|written| written.data).map_err(|error| match error {
        ClientWriteError::ForwardToLeader(to) | ClientWriteError::LogEntryDiscarded(to) => {
            ReplicatorError::NotLeader { leader: to.leader_id }
        }
        ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_) => {
            ReplicatorError::Stopped(error.to_string())
        }
    })
}

impl Replicator for RaftReplica {
    fn submit(&self, command: Bytes, done: Done) {
        let Some(_open) = self.transfers.keep_log_open() else {
            return done(Err(ReplicatorError::NotLeader { leader: None }));
        };
        let (stop, commit_time, began) =
            (self.stop.clone(), self.commit_time.clone(), Instant::now());
        let responder = Callback::new(move |written| {
            if matches!(written, Some(Ok(_))) {
                commit_time.record(began.elapsed());
            }
            done(written.map_or_else(|| Err(stop.error_for_callers(ENDED)), committed));
        });
        // Sending does not wait, so entries are logged in the order of the calls.
        send_now(self.raft.client_write_ff(Command(command), Some(responder)));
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
        send_now(self.raft.trigger().snapshot());
    }

    fn wait_for_snapshot(&self) -> BoxFuture<'static, ()> {
        let (wait, applied) = (self.raft.wait(None), self.raft.metrics().borrow().last_applied);
        async move {
            if wait.metrics(|m| m.snapshot >= applied, "a snapshot").await.is_err() {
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
