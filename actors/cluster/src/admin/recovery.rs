//! Disaster recovery: nodes are lost for good, and with them the majority of some groups. One
//! surviving node continues those groups alone, and they grow again from there.
//!
//! This is the only operation that may lose acknowledged data. So it first reports the loss in
//! numbers, the operator has to name the lost nodes, and a node refuses if another live node has
//! more data.

mod survivors;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::try_join_all;
use tallymesh_protocol::hash::{ShardId, named_shards};
use tallymesh_protocol::log_format::{FORMAT, FORMAT_DOCUMENTS, FORMAT_RECOVERY};
use tallymesh_storage::shard::ShardState;

use super::{AdminError, Cluster, ClusterShard, PROPOSE_TIMEOUT};
use crate::REQUEST_TIMEOUT;
use crate::messages::{self, Ask, LastLog};
use crate::meta::audit::{Author, with_audit_entry};
use crate::meta::documents::CONFLICT;
use crate::meta::group::META;
use crate::meta::losses::{Loss, Losses};
use crate::meta::{MetaCommand, MetaState, MissedChanges};
use survivors::Survivors;

/// How long a recovery waits for replicas that are being opened or closed. It must not be left
/// pending, because the operator may bring the lost nodes back instead.
const BUSY_TIME_MAX: Duration = Duration::from_secs(10);
/// How long, and how often, a replica that had stopped is watched after it was opened again.
const LAST_CHANCE_TIME_MAX: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Assumed maximum difference between log time and the clocks of other members, in milliseconds.
const SKEW_MS_MAX: i64 = 5_000;
/// A copy that is further behind its leader than this cannot tell how the events that it lacks are
/// dated, in milliseconds.
const LAG_MS_MAX: i64 = 10_000;
/// Maximum number of attempts to have work repeated. Other shards may report progress meanwhile.
const REPEAT_ATTEMPTS_MAX: usize = 8;

/// Returns the commands that have shards repeat work which they may have forgotten. It gets the
/// time that each of them goes back to, and the present time, in UTC milliseconds.
pub type Repeat = fn(&MetaState, &BTreeMap<u16, i64>, i64) -> Result<Vec<MetaCommand>, String>;

/// What happens to a shard without a majority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The shard continues with this node's copy.
    Here,
    /// These members have a copy, or a more complete one than this node, so the shard must be
    /// recovered there. If there is no copy and this node's log of the shard is damaged, they are
    /// those that can start it empty, and may be none.
    There(Vec<u64>),
    /// No copy is left that works.
    Lost,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardLoss {
    pub shard: u16,
    pub fate: Fate,
    /// Events counted in this node's copy.
    pub events: u64,
    /// Additional events that the shard's last leader had counted. `None` if this node has not
    /// heard from that leader since it started. Not all of them need be lost: a follower counts an
    /// entry only when it hears that it is committed, but a recovery commits its whole log.
    pub missing: Option<u64>,
    /// This node's copy is complete up to this time, in UTC milliseconds. `None` without a copy, or
    /// if nothing was ever written to it.
    pub as_of_ms: Option<i64>,
    /// How far back missing events may be dated, in UTC milliseconds, if they may be late ones.
    pub late_from_ms: Option<i64>,
    /// The surviving members whose copy has stopped, and why.
    pub stopped: BTreeMap<u64, String>,
}

/// The recovery plan: what is lost, and which groups continue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovery {
    /// Members that are not connected.
    pub lost: Vec<u64>,
    /// Whether the metadata group has lost its majority, too.
    pub metadata: bool,
    /// Shards without a majority; the others need no recovery.
    pub shards: Vec<ShardLoss>,
    /// Surviving members whose builds would ignore [`MissedChanges`].
    pub outdated: Vec<u64>,
}

impl Recovery {
    fn with(&self, fate: &Fate) -> Vec<u16> {
        self.shards.iter().filter(|shard| shard.fate == *fate).map(|shard| shard.shard).collect()
    }

    /// Why the operator has to give up something besides the lost nodes, if so.
    fn sacrifice(&self) -> Option<String> {
        // Also for shards that continue elsewhere, since the first run removes the lost nodes.
        let stopped = self.shards.iter().filter(|shard| !shard.stopped.is_empty());
        let stopped = Vec::from_iter(stopped.map(|of| of.shard));
        if !stopped.is_empty() {
            return Some(format!(
                "a replica of {} has stopped; mend that and restart its node, or pass \
                 --give-up to continue without it",
                named_shards(&stopped)
            ));
        }
        // Such shards cannot wait for their nodes, since the recovery removes those for good.
        let abandoned = self.with(&Fate::Lost);
        (!abandoned.is_empty()).then(|| {
            format!(
                "no replica of {} is left; bring back a node that has one, or pass --give-up to \
                 continue without its events",
                named_shards(&abandoned)
            )
        })
    }

    /// The [`Loss::shards`] of this recovery. Events may arrive `lateness_ms` after their time.
    fn lacking(&self, lateness_ms: u64) -> BTreeMap<u16, Option<i64>> {
        let since = |shard: &ShardLoss| match shard.fate {
            Fate::Here => {
                let since_ms = shard.as_of_ms.map(|ms| ms.saturating_sub_unsigned(lateness_ms));
                Some((shard.shard, since_ms))
            }
            Fate::Lost => Some((shard.shard, None)),
            Fate::There(_) => None,
        };
        self.shards.iter().filter_map(since).collect()
    }
}

impl Cluster {
    /// Reports what [`Cluster::recover`] would do, without changing anything.
    ///
    /// # Errors
    /// There is nothing to recover, or another node has to do it.
    pub async fn plan_recovery(&self) -> Result<Recovery, AdminError> {
        if let Some(notice) = self.removed() {
            return Err(AdminError(notice.to_owned()));
        }
        let (state, connected) = (self.state(), self.connected());
        let (up, mut lost): (Vec<u64>, Vec<u64>) =
            state.present().map(|(member, _)| member).partition(|one| connected.contains(one));
        lost.sort_by_key(|member| self.name_of(*member));
        let view = self.cluster_view().await;
        let survivors = self.survivors(&up).await?;
        let metadata = !self.group_of(META).has_majority(&survivors.sound(META));
        if metadata && let Some(better) = survivors.ahead_of(self.me(), META).first() {
            let better = self.name_of(*better);
            let advice = match survivors.have_majority(META) {
                Some(true) => "try again in a moment".to_owned(),
                _ => format!("run the recovery on {better}"),
            };
            return Err(AdminError(format!(
                "node {better} has newer cluster metadata than this one: {advice}"
            )));
        }
        // A leader says little, because it goes on believing that it leads without a majority.
        let is_stuck = |shard: &&ClusterShard| {
            !survivors.have_majority(ShardId(shard.shard)).unwrap_or(shard.leader.is_some())
        };
        let stuck = view.shards.iter().filter(is_stuck);
        let shards = stuck.map(|shard| self.loss_of(ShardId(shard.shard), &survivors)).collect();
        let outdated = survivors.older_than(FORMAT_RECOVERY);
        let recovery = Recovery { lost, metadata, shards, outdated };
        if !metadata && recovery.shards.is_empty() {
            let why = "there is nothing to recover: every shard has a majority of its copies. \
                       Remove a node that is lost for good with `tallymesh cluster remove NODE`";
            return Err(AdminError(why.to_owned()));
        }
        Ok(recovery)
    }

    /// Asks these members for their logs.
    async fn survivors(&self, members: &[u64]) -> Result<Survivors, AdminError> {
        let asked = members.iter().map(|&member| async move {
            let logs = if member == self.me() {
                self.last_logs()
            } else {
                let answer = self.ask(member, Ask::LastLogs, REQUEST_TIMEOUT).await;
                answer.and_then(|bytes| messages::from_bytes(&bytes).map_err(|e| e.detail))
            };
            logs.map(|logs| (member, logs)).map_err(|why| {
                AdminError(format!(
                    "node {} is up but does not report what data it has ({why}): remove the cause \
                     and try again. Stop it only if it hangs, because its data is then left out",
                    self.name_of(member)
                ))
            })
        });
        Ok(Survivors(try_join_all(asked).await?.into_iter().collect()))
    }

    /// Last log entries of all groups that have a log or a stopped replica here.
    ///
    /// # Errors
    /// One cannot be read at the moment. Leaving it out might let a shorter log win.
    pub(crate) fn last_logs(&self) -> Result<Vec<LastLog>, String> {
        let mut logs = Vec::new();
        for group in (0..self.local().count()).map(ShardId).chain([META]) {
            let (stopped, members) = (self.local().why_stopped(group), self.group_of(group));
            let last = match stopped {
                // So that older builds prefer any other replica, too.
                Some(_) => Some((0, 0)),
                None => self.local().last_of(group)?.map(|last| (last.leader_id.term, last.index)),
            };
            if let Some((term, index)) = last {
                let (voters, joint) = (members.voters, members.joint);
                let group = group.0;
                logs.push(LastLog { group, term, index, voters, joint, stopped, reads: FORMAT });
            }
        }
        Ok(logs)
    }

    /// Decides what happens to a shard without a majority, and what this node's copy lacks.
    fn loss_of(&self, id: ShardId, survivors: &Survivors) -> ShardLoss {
        let (me, now_ms) = (self.me(), self.inner.clock.wall_ms());
        let (better, mut stopped) = (survivors.ahead_of(me, id), survivors.stopped(id));
        let here = self.local().copy_here(id).filter(|_| !stopped.contains_key(&me));
        let fate = match here {
            _ if !better.is_empty() => Fate::There(better),
            Some(_) => Fate::Here,
            None if self.local().log().state(id.0).is_ok() => Fate::Lost,
            None => {
                let why = stopped.entry(me).or_insert_with(|| "its log is damaged".to_owned());
                why.push_str("; no other replica is left, so another node can only start it empty");
                Fate::There(survivors.sound(id).into_iter().filter(|one| *one != me).collect())
            }
        };
        let events = here.map_or(0, |(events, _)| events);
        // If this node led the shard, it lacks nothing, unless the others chose another leader
        // while it was cut off or down.
        let led = self.replica(id).is_some_and(|replica| replica.leadership().leader == Some(me));
        let heard = self.inner.leaders.last_of(id.0);
        let theirs = heard.as_ref().and_then(|heard| heard.lead.events);
        let missing = theirs.map(|theirs| theirs.saturating_sub(events)).or(led.then_some(0));
        // The copy is complete up to the last heartbeat in which the leader reported the same
        // number of events, or else up to the last timestamp in this node's log.
        let heard_ms = heard
            .filter(|_| !led)
            .map(|heard| now_ms - self.now().saturating_sub(heard.at).as_millis() as i64);
        let level_ms = heard_ms.filter(|_| missing == Some(0));
        let as_of_ms =
            here.map(|(_, log_time_ms)| level_ms.unwrap_or(log_time_ms).max(log_time_ms));
        let as_of_ms = as_of_ms.filter(|ms| *ms > i64::MIN);
        // An import goes to all shards, and may not have reached this copy yet.
        let late = (0..self.local().count())
            .filter_map(|shard| self.local().glance(ShardId(shard), ShardState::late_from_ms)?);
        let lag_ms = heard_ms.zip(as_of_ms).map(|(heard_ms, as_of_ms)| heard_ms - as_of_ms);
        let is_stale = missing > Some(0) && lag_ms > Some(LAG_MS_MAX);
        let late_from_ms = here.and(if is_stale { Some(0) } else { late.min() });
        ShardLoss { shard: id.0, fate, events, missing, as_of_ms, late_from_ms, stopped }
    }

    /// Continues without the lost nodes, which must be the ones that [`Cluster::plan_recovery`]
    /// found. Shards without any copy left start empty, which needs `give_up`, as does continuing
    /// without a copy that has stopped. `missed` is needed if the metadata has lost its majority,
    /// and ignored otherwise.
    ///
    /// # Errors
    /// Fails if the recovery is refused or remains incomplete. It can be run again.
    pub async fn recover(
        &self,
        by: &Author,
        lost: &BTreeSet<u64>,
        give_up: bool,
        missed: Option<MissedChanges>,
        repeat: Repeat,
    ) -> Result<Recovery, AdminError> {
        // Keeps replicas from being opened or closed, and comes first so that the plan is fresh.
        let changing = tokio::time::timeout(BUSY_TIME_MAX, self.local().lock_replicas()).await;
        let refused = |why: &str| AdminError(format!("nothing was changed: {why}"));
        // A write that waits for the disk would take effect later, whoever is back by then.
        self.local().log_works().map_err(|why| refused(&why))?;
        if !self.local().has_room_for(0) {
            return Err(refused("this node's disk is full; free some space first"));
        }
        let _changing =
            changing.map_err(|_| refused("this node is opening or closing replicas; try again"))?;
        // Before asking the others, so that of two nodes at least one notices the other.
        let _recovering = self.inner.recovering.acquire().await;
        let recovery = self.plan_recovery().await?;
        if *lost != recovery.lost.iter().copied().collect() {
            let names: Vec<String> =
                recovery.lost.iter().map(|member| self.name_of(*member)).collect();
            let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
            return Err(AdminError(format!(
                "the nodes that are down have changed, they are now: {names}. Check the plan again"
            )));
        }
        if let Some(why) = recovery.sacrifice().filter(|_| !give_up) {
            return Err(refused(&why));
        }
        let MissedChanges { ended_keys, commands } = if recovery.metadata {
            missed.ok_or_else(|| refused("the metadata has just lost its majority; try again"))?
        } else {
            MissedChanges::default()
        };
        let abandoned = recovery.with(&Fate::Lost);
        let command = MetaCommand::Recover {
            survivor: self.me(),
            lost: recovery.lost.clone(),
            abandoned: abandoned.clone(),
            ended_keys,
        };
        let command = with_audit_entry(&self.state(), command, by, self.inner.clock.wall_ms())
            .map_err(AdminError)?;
        let epoch = self.state().epoch;
        let address = self.inner.options.advertise.clone();
        tracing::warn!(
            lost = ?recovery.lost,
            metadata = recovery.metadata,
            "recovering: this node continues without the lost nodes"
        );
        match self.meta() {
            Some(meta) if recovery.metadata => {
                *self.inner.meta_server.write() = None;
                let commands = commands.into_iter().chain([command]).collect();
                let forced =
                    meta.go_on_alone(address, commands, self.inner.meta_networks.clone()).await;
                self.serve_meta(meta);
                forced.map_err(AdminError)?;
            }
            _ => self.propose(command, PROPOSE_TIMEOUT).await.map_err(AdminError)?,
        }
        // Before the shards continue, or they would answer and sweep as if nothing were missing.
        self.record_loss(by, &recovery, epoch).await.map_err(|why| {
            AdminError(format!("the loss is not recorded yet: {why}; run the recovery again"))
        })?;
        // Also before, because a recovery cannot be run again once they have continued.
        self.repeat_work(&recovery, repeat).await.map_err(|why| {
            AdminError(format!("cannot have deletions repeated yet: {why}; run the recovery again"))
        })?;
        for shard in recovery.with(&Fate::Here).iter().chain(&abandoned) {
            let forced =
                self.continue_shard(ShardId(*shard), epoch, abandoned.contains(shard)).await;
            forced.map_err(|error| {
                AdminError(format!(
                    "shard {shard} is not recovered yet: {error}; run the recovery again"
                ))
            })?;
        }
        Ok(recovery)
    }

    /// Proposes what `repeat` returns for the shards that continue here.
    async fn repeat_work(&self, recovery: &Recovery, repeat: Repeat) -> Result<(), String> {
        let now_ms = self.inner.clock.wall_ms();
        // `as_of_ms` will not do: it only says that no events are missing.
        let back_to = |of: &ShardLoss| match of.fate {
            Fate::Here => {
                let (_, log_time_ms) = self.local().copy_here(ShardId(of.shard))?;
                Some((of.shard, log_time_ms.saturating_sub(SKEW_MS_MAX)))
            }
            // An empty shard has nothing that finished work would change.
            Fate::Lost => Some((of.shard, now_ms)),
            Fate::There(_) => None,
        };
        let set_back = recovery.shards.iter().filter_map(back_to).collect();
        let attempt = || async {
            for command in repeat(&self.state(), &set_back, now_ms)? {
                self.propose(command, PROPOSE_TIMEOUT).await?;
            }
            Ok::<_, String>(())
        };
        for _ in 1..REPEAT_ATTEMPTS_MAX {
            match attempt().await {
                Err(why) if why.contains(CONFLICT) => tokio::time::sleep(LOOK_EVERY).await,
                done => return done,
            }
        }
        attempt().await
    }

    /// Makes this node the only voter of a shard. A stopped replica gets a last chance to open
    /// before it is discarded.
    async fn continue_shard(
        &self,
        shard: ShardId,
        epoch: u32,
        is_given_up: bool,
    ) -> Result<(), String> {
        let (local, address) = (self.local(), &self.inner.options.advertise);
        let force = || local.recover_as_only_voter(shard, address.clone(), epoch, self.context());
        let may_discard = is_given_up && local.why_stopped(shard).is_some();
        force().await?;
        if may_discard && self.stops_again(shard).await {
            local.discard_replica(shard).await?;
            force().await?;
        }
        local.why_stopped(shard).map_or(Ok(()), Err)
    }

    /// Whether a replica that was just opened stops before it has applied its log.
    async fn stops_again(&self, shard: ShardId) -> bool {
        let has_stopped = || self.local().why_stopped(shard).is_some();
        let is_through =
            || self.replica(shard).is_some_and(|it| it.group().is_membership_committed);
        let settled = async {
            while !has_stopped() && !is_through() {
                tokio::time::sleep(LOOK_EVERY).await;
            }
        };
        let _ = tokio::time::timeout(LAST_CHANCE_TIME_MAX, settled).await;
        has_stopped()
    }

    /// Waits for the end of the epoch `before`, and records what the recovery may lose.
    async fn record_loss(
        &self,
        by: &Author,
        recovery: &Recovery,
        before: u32,
    ) -> Result<(), String> {
        let meta = self.meta().ok_or("this node has no metadata")?;
        // After its membership is forced, the metadata group takes a moment to elect a leader and
        // apply the command.
        meta.has_heard(|state| state.epoch > before).await;
        let state = self.state();
        let lateness_ms = state.settings.as_ref().map_or(0, |settings| settings.lateness_ms);
        let shards = recovery.lacking(lateness_ms);
        if shards.is_empty() {
            return Ok(());
        }
        if !state.all_read(FORMAT_DOCUMENTS) {
            tracing::error!("a node is too old to record the loss: answers will not tell of it");
            return Ok(());
        }
        let id = state.epoch.max(before + 1);
        let kept = recovery.shards.iter().filter(|shard| shard.fate == Fate::Here);
        let late_from_ms = kept.filter_map(|shard| shard.late_from_ms).min();
        let loss = Loss { late_from_ms, ..Loss::new(self.inner.clock.wall_ms(), shards) };
        self.propose(loss.record(id, by), PROPOSE_TIMEOUT).await?;
        meta.has_heard(|state| Losses::of(state).contains_key(&id)).await;
        Ok(())
    }
}
