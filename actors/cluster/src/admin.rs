//! Views of the cluster for operators, and the operations that they may request.

mod fault_tolerance;
pub mod recovery;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use tallymesh_protocol::hash::{ShardId, named_shards};
use tallymesh_protocol::log_format::FORMAT_SETTINGS;
use tallymesh_replica::ShardStatus;

use super::Cluster;
use super::detector::failovers::{self, Takeover};
use super::messages::{Ask, NodeStatus};
use super::meta::audit::{Author, with_audit_entry};
use super::meta::group::META;
use super::meta::settings::{Copies, SettingsChange};
use super::meta::{MemberState, MetaCommand, MetaState};
use super::placement::plan::{self, Step};
use super::replicas::files::SnapshotProgress;
use super::services::Exports;
use crate::messages::Failover;

/// How long to wait for a decision of the metadata group.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A member as this node sees it.
#[derive(Clone, Debug, PartialEq)]
pub struct ClusterNode {
    pub member: u64,
    pub id: String,
    pub name: String,
    pub peer: String,
    /// The node's HTTP address; `None` until this node has learned it.
    pub http: Option<String>,
    pub version: Option<String>,
    pub state: MemberState,
    pub alive: bool,
    /// How long it has been up or down, as far as this node has observed.
    pub since: Option<Duration>,
    pub is_me: bool,
    /// Replicas placed on it.
    pub replicas: usize,
    pub led_shards: usize,
    /// Whether it is a voter of the metadata group.
    pub votes: bool,
    /// Settings in the node's configuration that differ from the cluster's. The cluster's settings
    /// take precedence. `None` while the node does not report them.
    pub config_drift: Option<Vec<String>>,
    /// The reason that the node itself gives for not accepting writes.
    pub unready: Option<String>,
    /// Whether the node is read-only because its disk is nearly full.
    pub read_only: bool,
    /// Other problems that it reports.
    pub troubles: Vec<String>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct ClusterReplica {
    pub member: u64,
    /// True for a voter, false for a learner.
    pub votes: bool,
    /// The replica's status; `None` while its node does not answer.
    pub status: Option<ShardStatus>,
    /// The checksum of the state at `status.applied_index`.
    pub checksum: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterShard {
    pub shard: u16,
    pub leader: Option<u64>,
    /// Where its replicas should be; the first is the preferred leader.
    pub desired_replicas: Vec<u64>,
    pub replicas: Vec<ClusterReplica>,
    /// The old and the new voters, in the middle of a membership change.
    pub joint: Option<[BTreeSet<u64>; 2]>,
    /// Members that are getting a replica, with the progress of the snapshot if this node is one of
    /// them.
    pub joining: Vec<(u64, Option<SnapshotProgress>)>,
    pub leaving: Vec<u64>,
    pub last_failover: Option<Failover>,
    /// Number of arbitrary nodes that may fail while the shard stays writable and keeps all
    /// acknowledged data.
    pub may_lose: usize,
    /// Members whose copies differ from the others.
    pub unequal: BTreeSet<u64>,
}

impl ClusterShard {
    /// Whether a member has a replica, or is to get one.
    fn is_on(&self, member: u64) -> bool {
        self.replicas.iter().any(|replica| replica.member == member)
            || self.desired_replicas.contains(&member)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct ClusterView {
    pub cluster_id: String,
    pub replication: u8,
    pub nodes: Vec<ClusterNode>,
    pub shards: Vec<ClusterShard>,
    pub metadata_leader: Option<u64>,
    /// Recent takeovers, newest first.
    pub takeovers: Vec<Takeover>,
    /// Number of nodes that may fail: the minimum over all shards and the metadata group.
    pub may_lose: usize,
}

/// A human-readable message that says why an operation was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AdminError(pub String);

impl Cluster {
    /// Asks every node for its status. One that does not answer is shown as unavailable.
    pub async fn cluster_view(&self) -> ClusterView {
        let state = self.state();
        let others: Vec<u64> =
            self.connected().into_iter().filter(|member| *member != self.me()).collect();
        let asked = others.iter().map(|member| async move {
            (*member, self.ask_for::<NodeStatus>(*member, Ask::Status).await)
        });
        let (mine, theirs) = tokio::join!(self.report(), join_all(asked));
        let known: BTreeMap<u64, NodeStatus> = theirs
            .into_iter()
            .filter_map(|(member, status)| Some((member, status?)))
            .chain([(self.me(), mine)])
            .collect();
        let shards: Vec<ClusterShard> = (0..state.placement.len() as u16)
            .map(|shard| self.shard_view(&state, shard, &known))
            .collect();
        let metadata = self.group_of(META);
        let node = |(number, _)| ClusterNode {
            votes: metadata.voters.contains(&number),
            ..self.node_view(&state, number, &shards, known.get(&number))
        };
        let nodes = state.present().map(node).collect();
        let decide = fault_tolerance::spare_voters(&metadata, &self.connected());
        ClusterView {
            may_lose: shards.iter().map(|shard| shard.may_lose).chain([decide]).min().unwrap_or(0),
            cluster_id: state.cluster_id.clone(),
            replication: state.copies(),
            nodes,
            shards,
            metadata_leader: self.metadata_leader(),
            takeovers: self.takeovers(&known),
        }
    }

    /// Returns the failovers that this node has seen, plus those that other nodes report as the new
    /// leader. This node misses a failover if it started later or has no replica of the shard.
    fn takeovers(&self, known: &BTreeMap<u64, NodeStatus>) -> Vec<Takeover> {
        let seen: Vec<Failover> = self.inner.failovers.read().history().copied().collect();
        let told = known
            .iter()
            .flat_map(|(member, said)| said.took_over.iter().map(|failover| (*member, *failover)));
        failovers::takeovers(seen.into_iter().map(|failover| (self.me(), failover)).chain(told))
    }

    /// Failovers in which this node became leader.
    pub(crate) fn took_over(&self) -> Vec<Failover> {
        self.inner
            .failovers
            .read()
            .history()
            .filter(|failover| failover.to == self.me())
            .copied()
            .collect()
    }

    fn node_view(
        &self,
        state: &MetaState,
        number: u64,
        shards: &[ClusterShard],
        said: Option<&NodeStatus>,
    ) -> ClusterNode {
        let member = &state.members[&number];
        let view = self.inner.view.borrow();
        let seen = view.nodes.get(&member.node);
        let is_me = number == self.me();
        ClusterNode {
            member: number,
            id: member.node.to_string(),
            name: member.name.clone(),
            peer: member.address.clone(),
            http: seen.map(|seen| seen.info.http.clone()),
            version: seen.map(|seen| seen.info.version.clone()),
            state: member.state,
            alive: is_me || self.connected().contains(&number),
            since: seen.map(|seen| self.now().saturating_sub(seen.since)),
            is_me,
            replicas: state.shards_of(number).count(),
            led_shards: shards.iter().filter(|shard| shard.leader == Some(number)).count(),
            votes: false,
            config_drift: said.and_then(|said| said.config_drift.clone()),
            unready: said.and_then(|said| said.unready.clone()),
            read_only: said.is_some_and(|said| said.read_only),
            troubles: said.map(|said| said.troubles.clone()).unwrap_or_default(),
        }
    }

    fn shard_view(
        &self,
        state: &MetaState,
        shard: u16,
        known: &BTreeMap<u64, NodeStatus>,
    ) -> ClusterShard {
        let reports: BTreeMap<u64, _> = known
            .iter()
            .filter_map(|(member, status)| {
                Some((*member, status.shards.iter().find(|report| report.status.shard == shard)?))
            })
            .collect();
        // Several replicas may think that they lead; the one with the latest term is right.
        let leader = reports
            .iter()
            .filter(|(member, report)| {
                report.status.leader == Some(**member) && report.status.stopped.is_none()
            })
            .max_by_key(|(_, report)| report.status.term)
            .map(|(member, _)| *member);
        let group = self.replica(ShardId(shard)).map(|replica| replica.group());
        // A connected leader that is merely slow to report its status still leads, as far as the
        // local replica knows.
        let is_slow =
            |member: &u64| !known.contains_key(member) && self.connected().contains(member);
        let leader =
            leader.or_else(|| group.as_ref().and_then(|group| group.leader).filter(is_slow));
        let heard = self.inner.leaders.of(shard, self.now());
        let (voters, learners, joint): (BTreeSet<u64>, BTreeSet<u64>, _) = match (group, heard) {
            (Some(group), _) => (group.voters, group.learners, group.joint),
            (None, Some(heard)) => (
                heard.lead.voters.into_iter().collect(),
                heard.lead.learners.into_iter().collect(),
                heard.lead.joint,
            ),
            (None, None) => (BTreeSet::new(), BTreeSet::new(), None),
        };
        let placed = state
            .placement
            .get(usize::from(shard))
            .map(|placement| placement.replicas.clone())
            .unwrap_or_default();
        let replica = |member: &u64| ClusterReplica {
            member: *member,
            votes: voters.contains(member),
            status: reports.get(member).map(|report| report.status.clone()),
            checksum: reports.get(member).and_then(|report| report.checksum),
        };
        let arriving = self.inner.files.arriving().get(&ShardId(shard)).copied();
        let joining = placed.iter().filter(|member| !voters.contains(member) && !voters.is_empty());
        let replicas: Vec<ClusterReplica> = voters.union(&learners).map(replica).collect();
        let view = ClusterShard {
            shard,
            may_lose: 0,
            leader,
            replicas,
            joint,
            joining: joining
                .map(|member| (*member, arriving.filter(|_| *member == self.me())))
                .collect(),
            leaving: voters.iter().copied().filter(|member| !placed.contains(member)).collect(),
            desired_replicas: placed,
            last_failover: self.inner.failovers.read().last(ShardId(shard)),
            unequal: known
                .values()
                .filter_map(|status| status.unequal.get(&shard))
                .flatten()
                .copied()
                .collect(),
        };
        ClusterShard { may_lose: fault_tolerance::of_shard(&view), ..view }
    }

    /// Names of members without a connection to this node.
    pub fn unreached(&self) -> Vec<String> {
        let connected = self.connected();
        let state = self.state();
        state
            .present()
            .filter(|(number, _)| !connected.contains(number))
            .map(|(_, member)| member.name.clone())
            .collect()
    }

    /// What `/health` says if `cluster.join` names nodes of another cluster, as after a restore
    /// while the old nodes still run.
    pub fn other_cluster_warning(&self) -> Option<String> {
        let table = self.inner.peers.watch();
        let addresses = Vec::from_iter(table.borrow().of_other_clusters()).join(", ");
        (!addresses.is_empty()).then(|| {
            format!(
                "another cluster of the same name runs at {addresses}, so clients may be split \
                 between the two: stop one of them, or correct cluster.join"
            )
        })
    }

    /// What the members export to ClickHouse, by name. Those that have not said so are left out.
    pub fn exports(&self) -> BTreeMap<String, Exports> {
        let exports_of = |number: u64| {
            if number == self.me() {
                self.inner.services.exports()
            } else {
                self.inner.leaders.exports_of(number)
            }
        };
        let state = self.state();
        state
            .present()
            .filter_map(|(number, member)| Some((member.name.clone(), exports_of(number)?)))
            .collect()
    }

    /// Names of all members.
    pub fn member_names(&self) -> Vec<String> {
        self.state().present().map(|(_, member)| member.name.clone()).collect()
    }

    /// Finds a member by name or node id.
    ///
    /// # Errors
    /// Fails if there is no such member.
    pub fn member_named(&self, name: &str) -> Result<u64, AdminError> {
        let state = self.state();
        let found = state
            .present()
            .find(|(_, member)| member.name == name || member.node.to_string() == name)
            .map(|(number, _)| number);
        found.ok_or_else(|| {
            let names: Vec<&str> =
                state.present().map(|(_, member)| member.name.as_str()).collect();
            AdminError(format!("there is no node {name}: there are {}", names.join(", ")))
        })
    }

    pub fn name_of(&self, member: u64) -> String {
        self.state().name_of(member)
    }

    /// Returns the shard moves that would balance the cluster.
    pub fn plan(&self) -> Vec<Step> {
        plan::all(MetaState::clone(&self.state()), &self.availability(), plan::STEPS_MAX)
    }

    /// Returns the shard moves that draining a node would cause.
    pub fn plan_drain(&self, member: u64) -> Vec<Step> {
        self.plan_after(MetaCommand::SetMemberState { member, state: MemberState::Draining })
            .unwrap_or_default()
    }

    /// Returns the shard moves that a command would cause.
    ///
    /// # Errors
    /// Fails if the command would be refused.
    fn plan_after(&self, command: MetaCommand) -> Result<Vec<Step>, AdminError> {
        let mut state = MetaState::clone(&self.state());
        state.apply(command).map_err(AdminError)?;
        Ok(plan::all(state, &self.availability(), plan::STEPS_MAX))
    }

    /// Says in words what would be deleted to make room for the moves that follow a command.
    ///
    /// # Errors
    /// The node is shutting down.
    pub async fn shortened_by(&self, command: MetaCommand) -> Result<Vec<String>, AdminError> {
        let (state, nodes) = (self.state(), self.availability());
        // With many shards, this plans thousands of steps.
        let told = tokio::task::spawn_blocking(move || plan::shortened_by(command, &state, &nodes));
        told.await.map_err(|error| AdminError(error.to_string()))
    }

    /// The configured number of copies.
    pub fn asked_copies(&self) -> Copies {
        self.state().asked_copies
    }

    /// Changes cluster-wide settings and returns the moves that follow.
    ///
    /// # Errors
    /// Why the change was refused.
    pub async fn set(
        &self,
        by: &Author,
        change: SettingsChange,
        dry_run: bool,
    ) -> Result<Vec<Step>, AdminError> {
        let command = MetaCommand::Set(change);
        let steps = self.plan_after(command.clone())?;
        if !dry_run {
            let state = self.state();
            if let Some((_, older)) =
                state.present().find(|(_, member)| member.reads < FORMAT_SETTINGS)
            {
                let why = format!(
                    "node {} runs a version without support for this: upgrade it first",
                    older.name
                );
                return Err(AdminError(why));
            }
            self.change(by, command).await?;
        }
        Ok(steps)
    }

    /// Commits a change together with its audit entry.
    async fn change(&self, by: &Author, command: MetaCommand) -> Result<(), AdminError> {
        let command = with_audit_entry(&self.state(), command, by, self.inner.clock.wall_ms())
            .map_err(AdminError)?;
        self.propose(command, PROPOSE_TIMEOUT).await.map_err(AdminError)
    }

    /// Removes a node that is lost for good or drained, and returns the moves that follow.
    ///
    /// # Errors
    /// The removal would lose data or a majority.
    pub async fn remove(
        &self,
        by: &Author,
        member: u64,
        dry_run: bool,
    ) -> Result<Vec<Step>, AdminError> {
        let (state, view, name) = (self.state(), self.cluster_view().await, self.name_of(member));
        let held = view.shards.iter().filter(|shard| shard.is_on(member)).count();
        if self.connected().contains(&member) {
            if held > 0 {
                let why = format!(
                    "node {name} is up and has copies of {held} shards: move them away first \
                     (tallymesh cluster drain {name}); if no other node can take them, stop it \
                     and remove it then"
                );
                return Err(AdminError(why));
            }
            if state.is_active(member) {
                return Err(AdminError(format!(
                    "node {name} is up and active: drain it first (tallymesh cluster drain \
                     {name}), or stop it"
                )));
            }
            let (metadata, others) =
                (self.group_of(META), &self.connected() - &BTreeSet::from([member]));
            if view.metadata_leader == Some(member) || !metadata.has_majority(&others) {
                return Err(AdminError(format!(
                    "the cluster's metadata still depends on node {name}: try again in a moment. \
                     If other nodes are down, start or remove those first"
                )));
            }
        }
        self.check_dispensable(&view, member)?;
        let command = MetaCommand::SetMemberState { member, state: MemberState::Removed };
        let steps = self.plan_after(command.clone())?;
        if !dry_run {
            self.change(by, command).await?;
        }
        Ok(steps)
    }

    /// Checks that no shard waits for a member that is about to be removed or replaced.
    pub(crate) fn check_dispensable(
        &self,
        view: &ClusterView,
        member: u64,
    ) -> Result<(), AdminError> {
        let waiting = view.shards.iter().filter(|shard| fault_tolerance::may_need(shard, member));
        let waiting: Vec<u16> = waiting.map(|shard| shard.shard).collect();
        if waiting.is_empty() {
            return Ok(());
        }
        Err(AdminError(format!(
            "there is no majority at the moment for {}, which may need the data of node {}. If \
             that lasts, bring back the nodes that are down, with their data directories; if those \
             are lost for good, `tallymesh cluster recover` continues with what is left",
            named_shards(&waiting),
            self.name_of(member)
        )))
    }

    /// Checks that a node may be drained.
    ///
    /// # Errors
    /// No other node is up and active.
    pub fn check_drain(&self, member: u64) -> Result<(), AdminError> {
        let (state, alive) = (self.state(), self.availability().alive);
        if alive.iter().any(|other| *other != member && state.is_active(*other)) {
            return Ok(());
        }
        Err(AdminError(format!(
            "no node besides {} is up and active, so none could take over its work: first \
             start another node, or undo the drain of one",
            self.name_of(member)
        )))
    }

    /// Starts or stops draining a node.
    ///
    /// # Errors
    /// Why the change was refused.
    pub async fn set_draining(
        &self,
        by: &Author,
        member: u64,
        draining: bool,
    ) -> Result<(), AdminError> {
        if draining {
            self.check_drain(member)?;
        }
        let state = if draining { MemberState::Draining } else { MemberState::Active };
        self.change(by, MetaCommand::SetMemberState { member, state }).await
    }

    /// Makes a node the preferred leader of a shard. If the node has no replica of the shard yet,
    /// it replaces the first node in the placement.
    ///
    /// # Errors
    /// Why the move was refused.
    pub async fn move_shard(&self, by: &Author, shard: u16, to: u64) -> Result<Step, AdminError> {
        let step = self.plan_move(shard, to)?;
        self.change(by, step.command()).await?;
        Ok(step)
    }

    /// Plans the move that makes member `to` the preferred leader of a shard.
    ///
    /// # Errors
    /// Fails with the reason why the move would be refused.
    pub fn plan_move(&self, shard: u16, to: u64) -> Result<Step, AdminError> {
        let state = self.state();
        let Some(placement) = state.placement.get(usize::from(shard)) else {
            return Err(AdminError(format!(
                "there is no shard {shard}: there are {}",
                state.placement.len()
            )));
        };
        if !state.is_active(to) {
            return Err(AdminError(format!(
                "node {} is draining: it takes no shards",
                self.name_of(to)
            )));
        }
        let nodes = self.availability();
        if !nodes.alive.contains(&to) {
            return Err(AdminError(format!("node {} is down", self.name_of(to))));
        }
        if self.cut_off_from_store().contains(&to) {
            return Err(AdminError(format!(
                "node {} cannot use the history store, so it would not lead: its /health says why",
                self.name_of(to)
            )));
        }
        let (mut replicas, loads) = (placement.replicas.clone(), plan::Loads::new(&state, &nodes));
        match replicas.iter().position(|member| *member == to) {
            Some(at) => replicas.swap(0, at),
            None if loads.has_room(to, shard.into(), plan::Reason::Requested) => replicas[0] = to,
            None => {
                return Err(AdminError(format!(
                    "node {} has no room for shard {shard} (free space, lake.disk_max or \
                     lake.journeys_max)",
                    self.name_of(to)
                )));
            }
        }
        Ok(Step {
            shard,
            from_generation: placement.generation,
            from: placement.replicas.clone(),
            to: replicas,
            reason: plan::Reason::Requested,
        })
    }

    /// Replaces the metric definitions; shards follow within a moment.
    ///
    /// # Errors
    /// Why the change was refused.
    pub async fn define(
        &self,
        from_version: u64,
        definitions: Vec<tallymesh_protocol::definition::MetricDefinition>,
    ) -> Result<(), AdminError> {
        self.change(&Author::default(), MetaCommand::Define { from_version, definitions }).await
    }
}
