//! This node's replica of the metadata group.

pub mod machine;
pub mod voters;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::decompose::DecomposeResult;
use openraft::errors::{ClientWriteError, ForwardReason, InitializeError, RaftError};
use openraft::{ChangeMembers, ServerState, SnapshotPolicy};
use parking_lot::RwLock;
use tallymesh_peer::limits::MESSAGE_BYTES_MAX;
use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::local::log_waits;
use tallymesh_replica::raft::peers::{FOLLOWER_LEASE, ReplicaChannel, Voter};
use tallymesh_replica::raft::{
    Alone, AnyMachine, Blocking, DurableIndex, LogEnd, LogStore, Network, Peer, Raft, RaftReplica,
    StopReason, committed, config, lead_alone, recovery, send_now,
};
use tallymesh_replica::replicator::ReplicatorError;
use tallymesh_storage::guards::TopFiles;
use tallymesh_storage::wal::Wal;
use tokio::sync::watch;

use super::{MetaCommand, MetaState};
use crate::bootstrap::NodeDescriptor;
use machine::{MetaMachine, encode};
use voters::{META_VOTERS_MAX, can_change_to, choose_voters};

/// The id of the metadata group in the node's shared log; no shard uses it.
pub const META: ShardId = ShardId(u16::MAX - 1);
/// A learner may become a voter when it is at most this many entries behind the leader.
const LEARNER_LAG_MAX: u64 = 8;
/// `/health` warns of a larger snapshot.
const SNAPSHOT_WARNING_BYTES: usize = MESSAGE_BYTES_MAX / 5 * 4;
/// Number of entries between snapshots. It is small so that this group never keeps the shared log
/// from being truncated.
const SAVE_EVERY_ENTRIES: u64 = 16;
/// How long to wait for this node to apply a command that another node committed as leader.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(2);
/// Timeout for proposals on a node without peers. It is generous, because such a node waits only
/// for its own disk.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(30);

const _: () = assert!(tallymesh_protocol::limits::SHARDS_MAX < META.0 as usize);

/// This node's replica of the metadata group. Cheap to clone; all clones refer to the same replica.
#[derive(Clone)]
pub struct MetaGroup {
    me: u64,
    /// The Raft instance, which is replaced when the group is restarted.
    raft: Arc<RwLock<Raft>>,
    machine: MetaMachine,
    wal: Wal,
    durable: DurableIndex,
    /// The stop reason of the current run, shared by the log and the state machine.
    stop: Arc<RwLock<StopReason>>,
    /// Held during shutdown and restart.
    restart_lock: Arc<tokio::sync::Mutex<()>>,
}

/// The shared log, and where the snapshot file is.
pub struct MetaStorage {
    pub files: Arc<TopFiles>,
    pub wal: Wal,
    pub blocking: Blocking,
}

impl MetaGroup {
    /// Opens the replica. If it stopped at an entry that panics, it opens with the state before
    /// that entry; see [`Self::stopped`].
    ///
    /// # Errors
    /// A log or a file cannot be read.
    pub async fn open(
        me: u64,
        storage: MetaStorage,
        network: impl Network + Clone,
    ) -> Result<Self, String> {
        let MetaStorage { files, wal, blocking } = storage;
        let stop = StopReason::new(META);
        let (durable, durable_index) = DurableIndex::new(None);
        let machine =
            MetaMachine::open(files, blocking, stop.clone(), durable).map_err(|e| e.to_string())?;
        let purged = wal.state(META.0).ok().and_then(|log| log.purged);
        machine.check_reaches(purged.map(|(index, _)| index))?;
        Self::start(me, machine, wal, durable_index, stop, network).await
    }

    /// Opens the group of a node without peers. When this returns, the node leads and has applied
    /// the whole log. `first_command` makes the first command of a new cluster.
    ///
    /// # Errors
    /// A log or a file cannot be read or written.
    pub async fn open_alone(
        me: NodeDescriptor,
        storage: MetaStorage,
        first_command: impl FnOnce() -> MetaCommand,
    ) -> Result<Self, String> {
        let MetaStorage { files, wal, blocking } = storage;
        let (stop, number) = (StopReason::new(META), me.node.member());
        let (durable, durable_index) = DurableIndex::new(None);
        let machine =
            MetaMachine::open(files, blocking, stop.clone(), durable).map_err(|e| e.to_string())?;
        let purged = wal.state(META.0).ok().and_then(|log| log.purged);
        machine.check_reaches(purged.map(|(index, _)| index))?;
        let this = Self::start(number, machine, wal, durable_index, stop, Alone).await?;
        let opened = this.lead_alone(me, first_command).await;
        if opened.is_err() {
            this.shutdown().await;
        }
        opened.map(|()| this)
    }

    async fn start(
        me: u64,
        machine: MetaMachine,
        wal: Wal,
        durable: DurableIndex,
        stop: StopReason,
        network: impl Network + Clone,
    ) -> Result<Self, String> {
        let log = || open_log(&wal, &durable, &stop);
        let raft = start_raft_or_skip_committed(me, log, &machine, &stop, network).await?;
        let (raft, stop) = (Arc::new(RwLock::new(raft)), Arc::new(RwLock::new(stop)));
        Ok(Self { me, raft, machine, wal, durable, stop, restart_lock: Arc::default() })
    }

    async fn lead_alone(
        &self,
        me: NodeDescriptor,
        first_command: impl FnOnce() -> MetaCommand,
    ) -> Result<(), String> {
        match self.lead(me).await {
            // The node can run with the state from before the entry that panics.
            Err(_) if self.stop().entry().is_some() && self.state().is_bootstrapped() => {
                return Ok(());
            }
            led => led?,
        }
        if !self.state().is_bootstrapped() {
            self.decide(first_command()).await?;
        }
        self.save();
        Ok(())
    }

    /// Becomes leader of a group of one, applies the rest of the log, and records this node's
    /// current name and address.
    async fn lead(&self, me: NodeDescriptor) -> Result<(), String> {
        lead_alone(&self.raft(), self.me, &self.stop()).await.map_err(|e| e.to_string())?;
        let knows_me = self
            .state()
            .members
            .get(&self.me)
            .is_some_and(|known| NodeDescriptor::from(known) == me);
        if self.state().is_bootstrapped() && !knows_me {
            let written =
                self.propose(MetaCommand::UpdateMember { member: me }, PROPOSE_TIMEOUT).await;
            drop(written.map_err(|e| e.to_string())?);
        }
        Ok(())
    }

    /// [`Self::propose`] for a node without peers.
    ///
    /// # Errors
    /// Why the command was refused or not written, as a message for people.
    pub async fn decide(&self, command: MetaCommand) -> Result<(), String> {
        self.propose(command, PROPOSE_TIMEOUT).await.map_err(|e| e.to_string())?
    }

    pub fn raft(&self) -> Raft {
        self.raft.read().clone()
    }

    /// Returns this replica's interface to the election code, which is the same as for a shard.
    pub fn voter(&self, channel: Arc<dyn ReplicaChannel>) -> Voter {
        Voter::new(
            self.me,
            self.raft(),
            LogEnd::new(&self.wal, META),
            None,
            channel,
            Arc::default(),
        )
    }

    pub fn me(&self) -> u64 {
        self.me
    }

    fn stop(&self) -> StopReason {
        self.stop.read().clone()
    }

    /// Returns why the replica has ended, but only if a restart may help: neither its disk nor its
    /// state is known to be damaged.
    pub fn ended_by_itself(&self) -> Option<String> {
        let stop = self.stop();
        if let Err(error) = &self.raft().metrics().borrow().running_state {
            stop.ended_by_itself(error);
        }
        stop.get().filter(|_| stop.may_restart() && stop.is_due())
    }

    /// [`Self::restart_if_ended`] for a node without peers.
    ///
    /// # Errors
    /// The log cannot be read or written.
    pub async fn restart_alone_if_ended(&self) -> Result<(), String> {
        if self.ended_by_itself().is_none() {
            return Ok(());
        }
        self.restart_if_ended(Alone).await?;
        match self.state().members.get(&self.me).map(NodeDescriptor::from) {
            Some(me) => self.lead(me).await,
            None => {
                lead_alone(&self.raft(), self.me, &self.stop()).await.map_err(|e| e.to_string())
            }
        }
    }

    /// Restarts the replica on the same log and state if [`Self::ended_by_itself`] gives a reason.
    ///
    /// # Errors
    /// The log cannot be read.
    pub async fn restart_if_ended(&self, network: impl Network + Clone) -> Result<(), String> {
        let _guard = self.restart_lock.lock().await;
        if self.ended_by_itself().is_none() {
            return Ok(());
        }
        self.restart(network).await
    }

    /// Continues with this node as the only voter, and with `commands` as the next entries; see
    /// [`recovery`].
    ///
    /// # Errors
    /// Fails if the log cannot be read or written. The group may have stopped by then; if so, it
    /// restarts unchanged.
    pub async fn go_on_alone(
        &self,
        address: String,
        commands: Vec<MetaCommand>,
        network: impl Network + Clone,
    ) -> Result<(), String> {
        let _guard = self.restart_lock.lock().await;
        let commands = commands.into_iter().map(|command| Ok(encode(command)?.0));
        let commands = commands.collect::<Result<_, String>>()?;
        self.shutdown().await;
        let forced =
            recovery::make_only_voter(&self.wal, META, self.me, Peer { address }, commands, 0)
                .await;
        self.restart(network).await?;
        forced.map_err(|e| e.to_string())
    }

    /// The state that [`Self::go_on_alone`] continues with. Unlike [`Self::state`], it includes the
    /// last entries of the log, of which this node has not heard that they are committed.
    ///
    /// # Errors
    /// The log cannot be read.
    pub async fn state_at_end_of_log(&self) -> Result<MetaState, String> {
        let (machine, log) = (self.machine.clone(), LogEnd::new(&self.wal, META));
        let read = tokio::task::spawn_blocking(move || machine.state_at_end_of(&log)).await;
        read.map_err(|e| e.to_string())?.map_err(|e| e.to_string())
    }

    async fn restart(&self, network: impl Network + Clone) -> Result<(), String> {
        // Two instances must never write to the same log.
        self.shutdown().await;
        let stop = self.stop().next();
        let log = || open_log(&self.wal, &self.durable, &stop);
        let begun = start_raft_or_skip_committed(
            self.me,
            log,
            &self.machine.next_run(stop.clone()),
            &stop,
            network,
        )
        .await;
        if let Err(why) = &begun {
            // If the group had already stopped, this keeps the earlier reason, which may be a
            // temporary one.
            stop.set(why);
        }
        *self.stop.write() = stop;
        *self.raft.write() = begun?;
        Ok(())
    }

    pub fn watch(&self) -> watch::Receiver<Arc<MetaState>> {
        self.machine.watch()
    }

    pub fn state(&self) -> Arc<MetaState> {
        self.machine.state()
    }

    /// Warns before the metadata outgrows the one message in which other nodes receive it. Its
    /// parts have limits for each tenant, but their sum has none.
    pub fn size_warning(&self) -> Option<String> {
        let bytes = self.machine.snapshot_bytes();
        (bytes > SNAPSHOT_WARNING_BYTES).then(|| {
            format!(
                "the cluster's metadata takes {} MiB, and from {} MiB no node can join or catch up \
                 after an absence; remove schemas, keys or dashboards that are no longer used",
                bytes >> 20,
                MESSAGE_BYTES_MAX >> 20
            )
        })
    }

    /// Waits briefly until this node has applied a decision that was made elsewhere, so that its
    /// next answers reflect it.
    pub async fn has_heard(&self, is_there: impl Fn(&MetaState) -> bool) {
        let mut state = self.watch();
        let _ = tokio::time::timeout(APPLY_WAIT_MAX, state.wait_for(|state| is_there(state))).await;
    }

    /// Returns the index of the last entry applied to [`Self::state`], or zero if there is none.
    /// openraft's own metrics lag behind, because it answers proposals before it updates them.
    pub fn applied_index(&self) -> u64 {
        self.machine.applied_index()
    }

    /// Returns the leader, or `None` if the replica has stopped, because the leader it last knew
    /// may be outdated.
    pub fn leader(&self) -> Option<u64> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow();
        metrics
            .current_leader
            .filter(|_| metrics.running_state.is_ok() && !self.stop.read().is_set())
    }

    pub fn leads(&self) -> bool {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow();
        metrics.state == ServerState::Leader
            && metrics.running_state.is_ok()
            && !self.stop.read().is_set()
    }

    /// Returns why the replica has stopped for good, if it has. From then on this node learns of no
    /// further decisions of the cluster; what it knew before stays valid.
    pub fn stopped(&self) -> Option<String> {
        let stop = self.stop();
        stop.get().filter(|_| !stop.may_restart())
    }

    /// [`Self::stopped`], including temporary reasons.
    pub fn stop_reason(&self) -> Option<String> {
        self.stop.read().get()
    }

    /// Initializes a new group. All initial members call it with the same member list.
    ///
    /// # Errors
    /// Why the replica has stopped.
    pub async fn initialize(&self, members: BTreeMap<u64, Peer>) -> Result<(), String> {
        let voters: BTreeMap<u64, Peer> = members.into_iter().take(META_VOTERS_MAX).collect();
        if !voters.contains_key(&self.me) {
            return Ok(());
        }
        match self.raft().initialize(voters).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            // The group was initialized earlier and has stopped since.
            Err(RaftError::Fatal(_)) if self.state().is_bootstrapped() => Ok(()),
            Err(error) => Err(self.stop_reason().unwrap_or_else(|| error.to_string())),
        }
    }

    /// Proposes a command on the leader. The inner result says whether the state accepted it.
    ///
    /// # Errors
    /// This node does not lead, or the command was not committed in time; it may still be committed
    /// later.
    pub async fn propose(
        &self,
        command: MetaCommand,
        wait: Duration,
    ) -> Result<Result<(), String>, ReplicatorError> {
        if let Some(why) = self.stopped() {
            // The command would never be applied and would only grow the log.
            return Err(ReplicatorError::Stopped(why));
        }
        if let Some(obstacle) = self.wal.obstacle() {
            // Otherwise the command would take effect long after its sender has given up.
            return Err(ReplicatorError::Stopped(log_waits(obstacle)));
        }
        let command = match encode(command) {
            Ok(command) => command,
            Err(reason) => return Ok(Err(reason)),
        };
        let written = tokio::time::timeout(wait, self.raft().client_write(command)).await;
        let written = written.map_err(|_| ReplicatorError::NoQuorum)?.decompose();
        let stopped = |error: RaftError<_>| self.stop_reason().unwrap_or_else(|| error.to_string());
        let written = written.map_err(|error| ReplicatorError::Stopped(stopped(error)))?;
        if let Err(ClientWriteError::ForwardToLeader(to)) = &written
            && to.reason == ForwardReason::LeaseExpired
        {
            // The command is not logged, so retries do not pile up and take effect much later.
            return Err(ReplicatorError::NoQuorum);
        }
        Ok(committed(written)?.refusal.map_or(Ok(()), Err))
    }

    /// On the leader: takes one step towards a group of all current members, with the voters that
    /// [`choose_voters`] picks. Returns whether there was a step to take.
    pub async fn reconcile_members(&self, alive: &BTreeSet<u64>, lost: &BTreeSet<u64>) -> bool {
        let group = RaftReplica::group_of(&self.raft());
        // One membership change at a time, and none without a majority.
        if !group.leads || !group.is_membership_committed {
            return false;
        }
        if let Some(voters) = group.voters_after_joint(self.me) {
            return self.change(ChangeMembers::ReplaceAllVoters(voters)).await;
        }
        let state = self.state();
        let wanted = choose_voters(&state, &group.voters, alive, lost, self.me);
        let present: BTreeMap<u64, Peer> = state
            .present()
            .map(|(number, m)| (number, Peer { address: m.address.clone() }))
            .collect();
        let is_in = |number: &u64| group.voters.contains(number) || group.learners.contains(number);
        if let Some((number, peer)) = present.iter().find(|(number, _)| !is_in(number)) {
            return self
                .change(ChangeMembers::AddNodes(BTreeMap::from([(*number, peer.clone())])))
                .await;
        }
        // A voter that lags behind would delay every commit until it has caught up. One that has
        // never answered is at 0.
        let has_all = |member: &u64| {
            group.matched.get(member).is_some_and(|&matched| {
                matched > 0 && matched + LEARNER_LAG_MAX >= group.last_log_index
            })
        };
        if wanted != group.voters
            && can_change_to(&wanted, &group.voters, alive)
            && wanted.difference(&group.voters).all(has_all)
        {
            return self.change(ChangeMembers::ReplaceAllVoters(wanted)).await;
        }
        if let Some(gone) = group.learners.iter().find(|learner| !present.contains_key(learner)) {
            return self.change(ChangeMembers::RemoveNodes(BTreeSet::from([*gone]))).await;
        }
        false
    }

    /// Changes the members. A former voter leaves the group, and becomes a learner again later. If
    /// it stayed, it alone might get the last entry of the change: then it could not lead, and
    /// would refuse the vote that the others still need.
    async fn change(&self, change: ChangeMembers<u64, Peer>) -> bool {
        const CHANGE_TIME_MAX: Duration = Duration::from_secs(5);
        match tokio::time::timeout(CHANGE_TIME_MAX, self.raft().change_membership(change, false))
            .await
        {
            Ok(Ok(_)) => true,
            Ok(Err(error)) => {
                tracing::warn!(
                    %error, "could not change the members of the metadata group; retrying"
                );
                false
            }
            Err(_) => false,
        }
    }

    /// Takes a snapshot if there are new entries, so that this group does not keep the log from
    /// being truncated.
    pub fn save(&self) {
        let metrics = self.raft().metrics();
        let behind = {
            let metrics = metrics.borrow();
            metrics.last_applied > metrics.snapshot
        };
        if behind {
            send_now(self.raft().trigger().snapshot());
        }
    }

    /// Stops the replica for good, as a failed write does.
    #[cfg(feature = "faults")]
    pub async fn fail(&self, why: &str) {
        self.stop().set(&why);
        self.shutdown().await;
    }

    pub async fn shutdown(&self) {
        if let Err(error) = self.raft().shutdown().await {
            tracing::warn!(%error, "the metadata group did not stop cleanly");
        }
    }
}

fn open_log(wal: &Wal, durable: &DurableIndex, stop: &StopReason) -> Result<LogStore, String> {
    LogStore::open(wal.clone(), META, durable.clone(), stop.clone()).map_err(|e| e.to_string())
}

/// Starts openraft on the log and the state. It first applies the entries that it knows to be
/// committed. If one of them panics, it starts again without applying them, and reaches that entry
/// again when a leader sends it. Either way the result is a replica with the state from before that
/// entry.
async fn start_raft_or_skip_committed(
    me: u64,
    log: impl Fn() -> Result<LogStore, String>,
    machine: &MetaMachine,
    stop: &StopReason,
    network: impl Network + Clone,
) -> Result<Raft, String> {
    match start_raft(me, log()?, machine, stop, network.clone()).await {
        Err(_) if stop.entry().is_some() => {
            start_raft(me, log()?.without_committed(), machine, stop, network).await
        }
        begun => begun,
    }
}

async fn start_raft(
    me: u64,
    log: LogStore,
    machine: &MetaMachine,
    stop: &StopReason,
    network: impl Network,
) -> Result<Raft, String> {
    let config = openraft::Config {
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SAVE_EVERY_ENTRIES),
        // A leader without a majority soon refuses changes, so that few of them stay undecided.
        election_timeout_max: FOLLOWER_LEASE.as_millis() as u64,
        ..config("metadata", 0)
    };
    let config = config.validate().map_err(|e| e.to_string())?;
    let raft = Raft::new(me, Arc::new(config), network, log, AnyMachine::new(machine.clone()));
    raft.await.map_err(|e| stop.get().unwrap_or_else(|| e.to_string()))
}
