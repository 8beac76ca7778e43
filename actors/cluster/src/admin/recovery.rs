//! Disaster recovery: nodes are lost for good, and with them the majority of some groups. One
//! surviving node continues those groups alone, and they grow again from there.
//!
//! This is the only operation that may lose acknowledged data. So it first reports the loss in
//! numbers, the operator has to name the lost nodes, and a node refuses if another live node has
//! more data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use tallymesh_protocol::hash::{ShardId, named_shards};
use tallymesh_protocol::log_format::FORMAT_DOCUMENTS;
use tallymesh_replica::raft::RaftReplica;

use super::{AdminError, Cluster, ClusterShard, PROPOSE_TIMEOUT};
use crate::messages::{Ask, LastLog};
use crate::meta::MetaCommand;
use crate::meta::audit::{Author, with_audit_entry};
use crate::meta::group::META;
use crate::meta::losses::{Loss, Losses};

/// How long a recovery waits for replicas that are being opened or closed. It must not be left
/// pending, because the operator may bring the lost nodes back instead.
const BUSY_TIME_MAX: Duration = Duration::from_secs(10);

/// What happens to a shard without a majority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The shard continues with this node's copy.
    Here,
    /// These members have a copy, or a more complete one than this node, so the shard must be
    /// recovered there.
    There(Vec<u64>),
    /// No copy is left.
    Lost,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardLoss {
    pub shard: u16,
    pub fate: Fate,
    /// Events counted in this node's copy.
    pub events: u64,
    /// Additional events that the shard's last leader had counted. `None` if this node has not
    /// heard from that leader since it started.
    pub missing: Option<u64>,
    /// This node's copy is complete up to this time, in UTC milliseconds. `None` without a copy.
    pub as_of_ms: Option<i64>,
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
}

impl Recovery {
    fn with(&self, fate: &Fate) -> Vec<u16> {
        self.shards.iter().filter(|shard| shard.fate == *fate).map(|shard| shard.shard).collect()
    }

    /// The [`Loss::shards`] of this recovery. Events may arrive `lateness_ms` after their time.
    fn lacking(&self, lateness_ms: u64) -> BTreeMap<u16, Option<i64>> {
        let since = |shard: &ShardLoss| match shard.fate {
            Fate::Here => {
                Some((shard.shard, Some(shard.as_of_ms?.saturating_sub_unsigned(lateness_ms))))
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
        let (state, connected, me) = (self.state(), self.connected(), self.me());
        let mut lost: Vec<u64> = state
            .present()
            .map(|(member, _)| member)
            .filter(|member| !connected.contains(member))
            .collect();
        lost.sort_by_key(|member| self.name_of(*member));
        let view = self.cluster_view().await;
        let others: Vec<u64> = state
            .present()
            .map(|(member, _)| member)
            .filter(|member| *member != me && connected.contains(member))
            .collect();
        let asked = others.iter().map(|member| async move {
            Some((*member, self.ask_for::<Vec<LastLog>>(*member, Ask::LastLogs).await?))
        });
        let theirs: BTreeMap<u64, Vec<LastLog>> =
            join_all(asked).await.into_iter().flatten().collect();
        let mine = self.last_logs();
        if let Some(silent) = others.iter().find(|member| !theirs.contains_key(member)) {
            return Err(AdminError(format!(
                "node {} is up but does not report what data it has: try again, or stop it",
                self.name_of(*silent)
            )));
        }
        let of = |logs: &[LastLog], group: ShardId| {
            logs.iter().find(|log| log.group == group.0).copied()
        };
        // Finds the members whose log is longer than this node's. If the logs are equal, any of the
        // nodes can do the recovery.
        let ahead = |group: ShardId| -> Vec<u64> {
            theirs
                .iter()
                .filter(|(_, logs)| of(logs, group) > of(&mine, group))
                .map(|(member, _)| *member)
                .collect()
        };
        let has_majority =
            |voters: &BTreeSet<u64>| 2 * voters.intersection(&connected).count() > voters.len();
        let metadata = self
            .meta()
            .is_none_or(|meta| !has_majority(&RaftReplica::group_of(&meta.raft()).voters));
        if metadata && let Some(better) = ahead(META).first() {
            let better = self.name_of(*better);
            return Err(AdminError(format!(
                "node {better} has newer cluster metadata than this one: run the recovery on \
                 {better}"
            )));
        }
        // The local replica may believe that it still leads.
        let is_stuck = |shard: &&ClusterShard| match self.replica(ShardId(shard.shard)) {
            Some(replica) => !has_majority(&replica.group().voters),
            None => shard.leader.is_none(),
        };
        let now_ms = self.inner.clock.wall_ms();
        let shards = view.shards.iter().filter(is_stuck).map(|shard| {
            let id = ShardId(shard.shard);
            let (better, here) = (ahead(id), self.local().copy_here(id));
            let fate = match (&here, better.is_empty()) {
                (_, false) => Fate::There(better),
                (Some(_), true) => Fate::Here,
                (None, true) => Fate::Lost,
            };
            let events = here.map_or(0, |(events, _)| events);
            // If this node led the shard, it lacks nothing, unless the others chose another leader
            // while it was cut off or down.
            let led =
                self.replica(id).is_some_and(|replica| replica.leadership().leader == Some(me));
            let heard = self.inner.leaders.last_of(shard.shard);
            let theirs = heard.as_ref().and_then(|heard| heard.lead.events);
            let missing = theirs.map(|theirs| theirs.saturating_sub(events)).or(led.then_some(0));
            // The copy is complete up to the last heartbeat in which the leader reported the same
            // number of events, or else up to the last timestamp in this node's log.
            let heard_ms = heard
                .filter(|_| !led && missing == Some(0))
                .map(|heard| now_ms - self.now().saturating_sub(heard.at).as_millis() as i64);
            let as_of_ms =
                here.map(|(_, log_time_ms)| heard_ms.unwrap_or(log_time_ms).max(log_time_ms));
            ShardLoss { shard: shard.shard, fate, events, missing, as_of_ms }
        });
        let recovery = Recovery { lost, metadata, shards: shards.collect() };
        if !metadata && recovery.shards.is_empty() {
            let why = "there is nothing to recover: every shard has a majority of its copies. \
                       Remove a node that is lost for good with `tallymesh cluster remove NODE`";
            return Err(AdminError(why.to_owned()));
        }
        Ok(recovery)
    }

    /// Continues without the lost nodes, which must be the ones that [`Cluster::plan_recovery`]
    /// found. Shards without any copy left start empty, which needs `give_up`.
    ///
    /// # Errors
    /// Fails if the recovery is refused or remains incomplete. It can be run again.
    pub async fn recover(
        &self,
        by: &Author,
        lost: &BTreeSet<u64>,
        give_up: bool,
    ) -> Result<Recovery, AdminError> {
        // Keeps replicas from being opened or closed, and comes first so that the plan is fresh.
        let changing = tokio::time::timeout(BUSY_TIME_MAX, self.local().lock_replicas()).await;
        let refused = |why: &str| AdminError(format!("nothing was changed: {why}"));
        // A write that waits for the disk would take effect later, whoever is back by then.
        if !self.local().has_room_for(0) {
            return Err(refused("this node's disk is full; free some space first"));
        }
        self.local().log_works().map_err(|why| refused(&why))?;
        let _changing =
            changing.map_err(|_| refused("this node is opening or closing replicas; try again"))?;
        let recovery = self.plan_recovery().await?;
        if *lost != recovery.lost.iter().copied().collect() {
            let names: Vec<String> =
                recovery.lost.iter().map(|member| self.name_of(*member)).collect();
            let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
            return Err(AdminError(format!(
                "the nodes that are down have changed, they are now: {names}. Check the plan again"
            )));
        }
        let abandoned = recovery.with(&Fate::Lost);
        // Such shards cannot wait for their nodes, since the recovery removes those for good.
        if !give_up && !abandoned.is_empty() {
            return Err(refused(&format!(
                "no replica of {} is left; bring back a node that has one, or pass --give-up to \
                 continue without its events",
                named_shards(&abandoned)
            )));
        }
        let command = MetaCommand::Recover {
            survivor: self.me(),
            lost: recovery.lost.clone(),
            abandoned: abandoned.clone(),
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
                let forced = meta
                    .go_on_alone(address.clone(), command, self.inner.meta_networks.clone())
                    .await;
                self.serve_meta(meta);
                forced.map_err(AdminError)?;
            }
            _ => self.propose(command, PROPOSE_TIMEOUT).await.map_err(AdminError)?,
        }
        // Before the shards continue, or they would answer and sweep as if nothing were missing.
        self.record_loss(by, &recovery, epoch).await.map_err(|why| {
            AdminError(format!("the loss is not recorded yet: {why}; run the recovery again"))
        })?;
        for shard in recovery.with(&Fate::Here).into_iter().chain(abandoned) {
            let forced = self
                .local()
                .recover_as_only_voter(ShardId(shard), address.clone(), self.context())
                .await;
            forced.map_err(|error| {
                AdminError(format!(
                    "shard {shard} is not recovered yet: {error}; run the recovery again"
                ))
            })?;
        }
        Ok(recovery)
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
        let loss = Loss { at_ms: self.inner.clock.wall_ms(), shards };
        self.propose(loss.record(id, by), PROPOSE_TIMEOUT).await?;
        meta.has_heard(|state| Losses::of(state).contains_key(&id)).await;
        Ok(())
    }
}
