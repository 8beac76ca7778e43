//! Checks whether this node is ready: its disk responds, it reaches a majority of the members, and
//! its replicas are up to date. Also decides which node is responsible for a task that only one of
//! them should do (`is_on_duty`).

pub(super) mod metadata_lease;
mod outages;
pub(super) mod removal;
mod shard_settings;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use tallymesh_peer::names::node_names;
use tallymesh_protocol::hash::{ShardId, key_hash, named_shards};
use tallymesh_replica::raft::RaftReplica;
use tallymesh_replica::replicator::Replicator;

use super::detector::leaders::HEARTBEAT_VALID_FOR;
use super::messages::NodeStatus;
use super::meta::group::META;
use super::meta::{MemberState, MetaState};
use super::{Cluster, REQUEST_TIMEOUT, Route};

/// A starting node waits this long for every shard to have a leader. After that, one shard with a
/// leader is enough.
const READY_WAIT_MAX: Duration = Duration::from_secs(10);

impl Cluster {
    /// Pauses the heartbeats of this node's leaders while the disk hangs. An idle leader does not
    /// need its disk for heartbeats, so otherwise its followers would never elect another one.
    pub(super) fn pause_heartbeats_if_disk_hangs(&self) {
        let hangs = self.local().disk_hangs();
        if hangs || self.inner.heartbeats_paused.load(Ordering::Relaxed) {
            self.inner.heartbeats_paused.store(hangs, Ordering::Relaxed);
            let shards = self.replicas().into_iter().map(|(_, replica)| replica.raft().clone());
            for raft in shards.chain(self.meta().map(|meta| meta.raft())) {
                raft.runtime_config().heartbeat(!hangs);
            }
        }
    }

    /// Whether the cluster's time is known. This requires clock readings from a majority.
    pub fn has_cluster_time(&self) -> bool {
        self.inner.clocks.is_known() || self.state().present().count() < 2
    }

    /// Whether this node has had time to hear from the others since its start, and none of them has
    /// reported newer settings than those of `state`.
    pub fn has_current_settings(&self, state: &MetaState) -> bool {
        self.has_cluster_time() && !self.inner.leaders.has_newer_settings(state, self.now())
    }

    /// Like [`Self::has_current_settings`], but silence is not enough: most voters of the metadata
    /// group have to have answered lately. That is not so just after this node was paused.
    pub fn has_confirmed_settings(&self, state: &MetaState) -> bool {
        let (leaders, now) = (&self.inner.leaders, self.now());
        let mut heard = leaders.heard_lately(now);
        heard.insert(self.me());
        self.group_of(META).has_majority(&heard) && !leaders.has_newer_settings(state, now)
    }

    /// Records that another member reported this node as removed.
    pub(super) fn note_removed(&self, by: u64, told: Option<&str>) {
        if let Some(told) = told {
            // After two separate recoveries, each side has removed the other. The operator has to
            // be able to choose one by restarting it.
            let is_mutual = self.state().removal_notice(by).is_some();
            self.inner.removal.record(told, !is_mutual);
        }
    }

    /// Active members, split by whether this node reaches them. Draining ones do not count, because
    /// they may be shut down for good.
    fn reached(&self) -> (Vec<u64>, Vec<u64>) {
        let (state, connected) = (self.state(), self.connected());
        let active = state
            .present()
            .filter(|(_, member)| member.state == MemberState::Active)
            .map(|(number, _)| number);
        active.partition(|member| connected.contains(member))
    }

    /// Checks that this node reaches a majority of the active members.
    ///
    /// # Errors
    /// Fails with a message for operators if this node reaches no majority or was removed.
    pub fn reaches_majority(&self) -> Result<(), String> {
        if let Some(gone) = self.removed() {
            return Err(gone.to_owned());
        }
        let (reached, missing) = self.reached();
        let members = reached.len() + missing.len();
        if 2 * reached.len() > members || members == 0 {
            return Ok(());
        }
        let state = self.state();
        let at = |member: &u64| {
            let address =
                state.members.get(member).map(|member| member.address.as_str()).unwrap_or_default();
            format!("{} at {address}", state.name_of(*member))
        };
        let missing: Vec<String> = missing.iter().map(at).collect();
        let (reached, missing) = (reached.len(), missing.join(", "));
        Err(format!(
            "this node reaches {reached} of {members} nodes, which is no majority; not reached: \
             {missing}. If their addresses are others by now, start this node with one of those \
             in --join"
        ))
    }

    /// The voters of the metadata group that this node does not reach, if the rest are no majority.
    /// Unlike [`Self::can_decide`], this ignores elections, which are worth waiting for.
    pub fn missing_metadata_voters(&self) -> Option<Vec<u64>> {
        let (group, connected) = (self.group_of(META), self.connected());
        // A node that joins may not know the voters yet.
        (!group.voters.is_empty() && !group.has_majority(&connected))
            .then(|| group.voters.difference(&connected).copied().collect())
    }

    /// Checks that the metadata group has a leader that a majority of its voters follows, as far as
    /// this node knows.
    ///
    /// # Errors
    /// Fails with a message for operators that names the missing voters.
    pub fn can_decide(&self) -> Result<(), String> {
        let Some(meta) = self.meta() else {
            return Err("this node belongs to no cluster yet".to_owned());
        };
        if let Some(why) = meta.stopped() {
            // Another node may lead the metadata group.
            return self.metadata_leader().map(drop).ok_or(why);
        }
        if let Some(missing) = self.missing_metadata_voters() {
            return Err(format!("{} not reached", node_names(missing)));
        }
        let is_led = self.group_of(META).leader.is_some_and(|it| self.connected().contains(&it));
        if is_led { Ok(()) } else { Err("their leaders are being elected".to_owned()) }
    }

    /// Shards that cannot accept writes from this node, because it reaches no leader with a
    /// majority.
    pub fn without_leader(&self) -> Vec<u16> {
        (0..self.local().count()).filter(|shard| !self.reaches_leader(ShardId(*shard))).collect()
    }

    /// Checks that this node can accept writes: its log works and it reaches a majority of the
    /// members.
    ///
    /// # Errors
    /// Fails with a message for operators that says why the node is not ready.
    pub fn readiness(&self) -> Result<(), String> {
        let inner = &self.inner;
        if self.local().is_closing() {
            return Err("the node is shutting down".to_owned());
        }
        self.local().log_works()?;
        self.reaches_majority()?;
        // The wait starts when the replicas are opened, not at the first connection: at that time
        // the other nodes had leaders, but this node could not use them yet.
        let Some(began) = inner.replicas_opened_at.get() else {
            return Err(
                "the node is starting, and has not opened its copies of shards yet".to_owned()
            );
        };
        if inner.was_ready.load(Ordering::Relaxed) {
            return Ok(());
        }
        // Leaders are only checked at startup, so that the first clients do not reach a cluster
        // that is still electing them. Later, a shard without a majority is no reason to take the
        // whole node out of service.
        let lost = self.without_leader();
        let waited = self.now().saturating_sub(*began);
        if (lost.is_empty() && self.has_cluster_time())
            || (waited >= READY_WAIT_MAX && lost.len() < usize::from(self.local().count()))
        {
            inner.was_ready.store(true, Ordering::Relaxed);
            return Ok(());
        }
        if lost.is_empty() {
            return Err("the node has just started, and has not heard the other nodes' clocks yet"
                .to_owned());
        }
        let are = if lost.len() == 1 { "is" } else { "are" };
        Err(format!(
            "the node has just started, and {} {are} still without a leader",
            named_shards(&lost)
        ))
    }

    /// Status of this node and its replicas, for other nodes.
    pub async fn report(&self) -> NodeStatus {
        let (local, services) = (self.local(), &self.inner.services);
        let state = self.state();
        NodeStatus {
            shards: local.reports().await,
            config_drift: Some(state.drift_of(&self.inner.settings, &self.inner.intake)),
            took_over: self.took_over(),
            unready: self.readiness().err(),
            read_only: services.is_read_only(),
            troubles: services.troubles(local, self.meta()),
            unequal: self
                .unequal()
                .into_iter()
                .map(|(shard, difference)| (shard.0, difference.odd))
                .collect(),
        }
    }

    /// Whether this node is responsible for a task, by rendezvous hashing over live members: if one
    /// fails, only its tasks move. Nodes decide this independently and may briefly disagree, so
    /// running a task twice must be harmless.
    pub fn is_on_duty(&self, work: &str) -> bool {
        self.is_on_duty_before(work, &BTreeSet::new())
    }

    /// Like [`Self::is_on_duty`], for a task that needs the history store.
    pub fn is_on_store_duty(&self, work: &str) -> bool {
        self.is_on_duty_before(work, &self.cut_off_from_store())
    }

    /// The members in `last` get the task only if there is no other.
    fn is_on_duty_before(&self, work: &str, last: &BTreeSet<u64>) -> bool {
        let state = self.state();
        let rank = |member: &u64| {
            (!last.contains(member), key_hash(format!("{member}/{work}").as_bytes()))
        };
        let alive = self.alive();
        let first = |wanted: MemberState| {
            let members = state.present().filter(|(_, member)| member.state == wanted);
            members.map(|(number, _)| number).filter(|it| alive.contains(it)).max_by_key(rank)
        };
        if let Some(member) = first(MemberState::Active) {
            return member == self.me();
        }
        // Simultaneous drains can leave no active node. But a drained node also sees none if it is
        // cut off or was removed, and then it must stay idle.
        first(MemberState::Draining) == Some(self.me())
            && self.removed().is_none()
            && self.group_of(META).has_majority(&self.connected())
    }

    /// Whether this node has recently reached the shard's leader, and that leader has reached a
    /// majority of its voters.
    pub fn reaches_leader(&self, shard: ShardId) -> bool {
        let connected = self.connected();
        match self.route(shard) {
            Route::Here => {
                !self.local().disk_hangs()
                    && self
                        .replica(shard)
                        .is_some_and(|replica| replica.group().has_majority(&connected))
            }
            Route::There(member) => {
                let is_recent = |at| self.now().saturating_sub(at) <= HEARTBEAT_VALID_FOR;
                let heard = self
                    .inner
                    .leaders
                    .of(shard.0, self.now())
                    .filter(|heard| heard.leader == member);
                connected.contains(&member)
                    && self.inner.leaders.last_heartbeat(member).is_some_and(is_recent)
                    && !self.inner.leaders.has_stalled_disk(member, self.now())
                    && heard.is_none_or(|heard| heard.lead.has_majority)
            }
            Route::Nowhere => false,
        }
    }

    /// Whether a replica has applied what its leader had committed when this was called.
    pub(crate) async fn has_caught_up(&self, shard: ShardId, replica: &RaftReplica) -> bool {
        let caught_up = async {
            if replica.leadership().leads {
                replica.read_barrier().await.map(drop)
            } else {
                self.follow_up(shard).await
            }
        };
        // A leader with a hanging disk or without a majority never answers.
        matches!(tokio::time::timeout(REQUEST_TIMEOUT, caught_up).await, Ok(Ok(())))
    }

    /// Whether every replica placed on this node is open, votes, and has applied what its leader
    /// had committed when this was called.
    ///
    /// # Errors
    /// Tells operators which replicas have not caught up yet.
    pub async fn replicas_caught_up(&self) -> Result<(), String> {
        let (state, me) = (self.state(), self.me());
        let copies = state.shards_of(me).map(|shard| async move {
            let Some(replica) = self.replica(ShardId(shard)) else {
                return Err((shard, "is not open"));
            };
            if !replica.group().voters.contains(&me) {
                return Err((shard, "is still being transferred"));
            }
            if self.has_caught_up(ShardId(shard), &replica).await {
                Ok(())
            } else {
                Err((shard, "has not caught up, or its shard has no leader"))
            }
        });
        let behind: Vec<(u16, &str)> =
            join_all(copies).await.into_iter().filter_map(Result::err).collect();
        let reasons: BTreeSet<&str> = behind.iter().map(|(_, why)| *why).collect();
        let of = |why: &str| {
            behind
                .iter()
                .filter(|(_, its)| *its == why)
                .map(|(shard, _)| *shard)
                .collect::<Vec<_>>()
        };
        let told: Vec<String> = reasons
            .into_iter()
            .map(|why| format!("this node's copy of {} {why}", named_shards(&of(why))))
            .collect();
        if told.is_empty() { Ok(()) } else { Err(told.join("; ")) }
    }
}
