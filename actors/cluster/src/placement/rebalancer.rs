//! Changes Raft groups until their members match the placement. Every node does this for the shards
//! that it leads. The leader of the metadata group also decides on the placement.
//!
//! A new replica joins as a learner and becomes a voter once it has caught up. Only then is the
//! replica that it replaces removed. A leader that is not the preferred one transfers its
//! leadership. Acknowledged writes are never at risk, and new ones wait only during a transfer.

mod moves;
mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use futures::{FutureExt, StreamExt};
use openraft::ChangeMembers;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use tallymesh_peer::names::node_names;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::shard_settings::IdAging;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_replica::raft::{Peer, RaftReplica};
use tallymesh_replica::replicator::{ReplicaStatus, Replicator};
use tallymesh_supervision::Context;

use self::moves::Moves;
use self::steps::{GroupStep, held_back_by, next_step, successors, with_store_access};
use super::plan::{NodeAvailability, Reason};
use crate::bootstrap::{Membership, NodeDescriptor};
use crate::meta::group::{META, MetaGroup};
use crate::meta::metrics::configured::first_settings;
use crate::meta::settings::Copies;
use crate::meta::tenants::TenantRecord;
use crate::meta::{MetaCommand, MetaState, Placement};
use crate::{Cluster, REQUEST_TIMEOUT};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of groups that this node changes concurrently.
const STEPS_AT_ONCE: usize = 8;
/// Timeout for committing a membership change.
const CHANGE_TIME_MAX: Duration = Duration::from_secs(10);
/// A preferred leader must have been up for this long before it gets its leadership back. This
/// avoids transfers to nodes that keep restarting.
const TRANSFER_AFTER: Duration = Duration::from_secs(3);
/// Delay before a failed leadership transfer is retried. It doubles up to the maximum: during each
/// attempt the shard accepts no writes, and on an overloaded machine further elections make things
/// worse.
const TRANSFER_BACKOFF_MIN: Duration = Duration::from_secs(2);
const TRANSFER_BACKOFF_MAX: Duration = Duration::from_secs(60);

/// How long moves wait for a node that has come up to report its room. Older builds never do.
const REPORT_WAIT_MAX: Duration = Duration::from_secs(10);
/// How long a move waits for a target that is silent or cannot write. It allows for a restart.
const TARGET_WAIT_MAX: Duration = Duration::from_secs(60);

/// The time since which each member has been up without interruption.
#[derive(Default)]
struct Uptimes(BTreeMap<u64, Duration>);

impl Uptimes {
    fn update(&mut self, here: &BTreeSet<u64>, now: Duration) {
        self.0.retain(|member, _| here.contains(member));
        for member in here {
            self.0.entry(*member).or_insert(now);
        }
    }

    fn is_up_for(&self, member: u64, time: Duration, now: Duration) -> bool {
        self.0.get(&member).is_some_and(|since| now.saturating_sub(*since) >= time)
    }
}

/// Since when members have been silent or unable to write. Pure.
#[derive(Default)]
struct Stalls(Uptimes);

impl Stalls {
    /// Records the members that fail now, and returns those that moves no longer wait for.
    fn update(&mut self, mut failing: BTreeSet<u64>, now: Duration) -> BTreeSet<u64> {
        self.0.update(&failing, now);
        failing.retain(|member| self.0.is_up_for(*member, TARGET_WAIT_MAX, now));
        failing
    }
}

/// Tracks failed leadership transfers by shard: how many failed in a row, and when to retry. Pure.
#[derive(Default)]
struct TransferBackoff(BTreeMap<ShardId, (u32, Duration)>);

impl TransferBackoff {
    fn is_due(&self, shard: ShardId, now: Duration) -> bool {
        self.0.get(&shard).is_none_or(|(_, again)| now >= *again)
    }

    fn record(&mut self, shard: ShardId, succeeded: bool, now: Duration) {
        if succeeded {
            self.0.remove(&shard);
            return;
        }
        let (failures, again) = self.0.entry(shard).or_default();
        *again = now
            + TRANSFER_BACKOFF_MIN
                .saturating_mul(1 << (*failures).min(16))
                .min(TRANSFER_BACKOFF_MAX);
        *failures += 1;
    }
}

/// The shards with proposed but uncommitted settings, each with the term and log index of the
/// proposal. Proposing the settings again would only make the log longer.
#[derive(Default)]
struct PendingSettings(BTreeMap<ShardId, (u64, u64)>);

impl PendingSettings {
    fn is_pending(&self, shard: ShardId, status: &ReplicaStatus) -> bool {
        self.0
            .get(&shard)
            .is_some_and(|(term, index)| status.term == *term && status.applied_index < *index)
    }

    /// Proposes changed settings to the shards that this node leads. The proposals run
    /// concurrently, because a shard without a majority takes a long time.
    async fn propose(&mut self, cluster: &Cluster, state: &MetaState) {
        let (Some(mut settings), false) = (state.settings_for_shards(), cluster.is_leaving())
        else {
            return;
        };
        let mut shards = (0..cluster.local().count()).map(ShardId);
        if !settings.id_aging.is_always() && shards.any(|it| cluster.has_long_been_down(it)) {
            settings.id_aging = IdAging::Paused;
        }
        if !cluster.has_current_settings(state) {
            // This node may have been disconnected and have outdated settings. If their retention
            // is shorter, the shard would delete data that must be kept.
            return;
        }
        let replicas = cluster.replicas();
        let led = replicas
            .iter()
            .filter(|(shard, _)| state.placement.get(usize::from(shard.0)).is_some())
            // Without a majority, each attempt to pause a shard would hold up the rebalancer.
            .filter(|(shard, _)| !cluster.is_down(*shard));
        let led = led
            .map(|(shard, replica)| (*shard, replica.status()))
            .filter(|(shard, status)| status.is_leader && !self.is_pending(*shard, status));
        let proposed = join_all(led.map(async |(shard, status)| {
            (shard, status.term, cluster.local().sync_settings(shard, &settings).await)
        }))
        .await;
        for (shard, term, waiting) in proposed {
            match waiting {
                Some(index) => self.0.insert(shard, (term, index)),
                None => self.0.remove(&shard),
            };
        }
    }
}

/// A shard whose change of voters is held back, and the members that it waits for.
type Wait = (ShardId, BTreeSet<u64>);

/// The waits of the last round, so that each is logged only once. Pure.
#[derive(Default)]
struct Waits(BTreeSet<Wait>);

impl Waits {
    /// Records the waits of a round, and returns those that have just begun.
    fn update(&mut self, waits: BTreeSet<Wait>) -> BTreeSet<Wait> {
        let begun = &waits - &self.0;
        self.0 = waits;
        begun
    }
}

pub async fn run(cluster: Cluster, mut context: Context) {
    let mut uptimes = Uptimes::default();
    let mut unmeasured = Uptimes::default();
    let mut absent = BTreeMap::new();
    let mut stalls = Stalls::default();
    let mut pending_settings = PendingSettings::default();
    let mut waits = Waits::default();
    let backoff = Mutex::new(TransferBackoff::default());
    while context.pause(CHECK_INTERVAL).await {
        let state = cluster.state();
        let (connected, now) = (cluster.connected(), cluster.now());
        let stays: BTreeSet<u64> = connected
            .iter()
            .copied()
            .filter(|member| cluster.inner.leaders.accepts_leadership(*member, now))
            .collect();
        uptimes.update(&stays, now);
        let up: BTreeSet<u64> =
            stays.iter().copied().filter(|m| uptimes.is_up_for(*m, TRANSFER_AFTER, now)).collect();
        let mut steps: Vec<BoxFuture<'_, Option<Wait>>> = Vec::new();
        for (shard, replica) in cluster.replicas() {
            if let Some(placement) = state.placement.get(usize::from(shard.0)) {
                steps
                    .push(step(&cluster, &state, shard, replica, placement, &up, &backoff).boxed());
            }
        }
        let held: Vec<Option<Wait>> =
            futures::stream::iter(steps).buffer_unordered(STEPS_AT_ONCE).collect().await;
        for (shard, members) in waits.update(held.into_iter().flatten().collect()) {
            let nodes = node_names(members);
            tracing::info!(
                %shard, nodes, "a shard move waits for replicas that are down, stalled or behind"
            );
        }
        pending_settings.propose(&cluster, &state).await;
        if let Some(meta) = cluster.meta() {
            if let Some(why) = meta.ended_by_itself() {
                restart_metadata(&cluster, meta, &why).await;
            }
            meta.save();
            if meta.leads() {
                if let Some(target) = cluster.metadata_target().filter(|target| {
                    should_transfer_metadata_leadership(&cluster, &state)
                        && state.is_active(*target)
                        && up.contains(target)
                }) {
                    cluster.transfer_metadata(target).await;
                }
                // The current leader manages the cluster even if its leadership transfer has just
                // failed, because a drain depends on these decisions. A node that is shutting down
                // starts nothing that others would have to finish.
                if meta.leads() && !cluster.is_leaving() {
                    lead_cluster(&cluster, meta, &mut absent, &mut stalls, &mut unmeasured).await;
                }
            } else {
                // Absences are measured afresh if this node becomes leader again, because it did
                // not track them in between.
                absent.clear();
                stalls = Stalls::default();
            }
        }
    }
}

/// Whether another node should lead the metadata group because this one is being drained. False for
/// a node that is shutting down, which transfers its leadership by a separate path.
fn should_transfer_metadata_leadership(cluster: &Cluster, state: &MetaState) -> bool {
    state.is_bootstrapped()
        && !state.is_active(cluster.inner.me)
        && !cluster.is_leaving()
        && cluster.led_for(META) >= TRANSFER_AFTER
}

/// Restarts a replica that openraft has stopped; see [`super::reconciler`].
async fn restart_metadata(cluster: &Cluster, meta: &MetaGroup, why: &str) {
    tracing::warn!(error = why, "the metadata replica of this node has stopped: restarting it");
    *cluster.inner.meta_server.write() = None;
    match meta.restart_if_ended(cluster.inner.meta_networks.clone()).await {
        Ok(()) => cluster.serve_meta(meta),
        Err(error) => {
            tracing::error!(%error, "could not restart the metadata replica of this node; retrying")
        }
    }
}

/// Takes the next step for a shard. Returns what it waits for, if its voters cannot change yet.
async fn step(
    cluster: &Cluster,
    state: &MetaState,
    shard: ShardId,
    replica: Arc<RaftReplica>,
    placement: &Placement,
    up: &BTreeSet<u64>,
    backoff: &Mutex<TransferBackoff>,
) -> Option<Wait> {
    let group = replica.group();
    if !group.leads || cluster.is_leaving() {
        return None;
    }
    if cluster.clock_offset().is_far_off() {
        if let Some(target) = cluster.target(shard) {
            try_transfer(cluster, shard, &replica, target, backoff).await;
        }
        return None;
    }
    let (me, health) = (cluster.inner.me, cluster.store_health());
    let ready = &successors(state, placement, me, up);
    let placement = with_store_access(placement, me, !state.is_active(me), ready, &health);
    let change = match next_step(&group, &placement, me, ready) {
        GroupStep::Done | GroupStep::Wait => None,
        GroupStep::FinishJointConfig(voters) | GroupStep::ChangeVoters(voters) => {
            Some((ChangeMembers::ReplaceAllVoters(voters), false))
        }
        GroupStep::AddLearner(member) => {
            let address =
                state.members.get(&member).map(|member| member.address.clone()).unwrap_or_default();
            Some((ChangeMembers::AddNodes(BTreeMap::from([(member, Peer { address })])), true))
        }
        GroupStep::RemoveLearner(member) => {
            Some((ChangeMembers::RemoveNodes(BTreeSet::from([member])), true))
        }
        GroupStep::Transfer(target) => {
            if cluster.led_for(shard) >= TRANSFER_AFTER {
                try_transfer(cluster, shard, &replica, target, backoff).await;
            }
            None
        }
    };
    let (change, retain) = change?;
    let is_stalled = |member: u64| cluster.inner.leaders.has_stalled_disk(member, cluster.now());
    if let ChangeMembers::ReplaceAllVoters(voters) = &change
        && group.joint.is_none()
        && let Some(members) = held_back_by(&group, voters, cluster.connected(), is_stalled)
    {
        return Some((shard, members));
    }
    tracing::info!(
        %shard, change = describe(&change), "changing the members of a shard's Raft group"
    );
    match tokio::time::timeout(CHANGE_TIME_MAX, replica.change(change, retain)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            tracing::warn!(
                %shard, error, "could not change the members of a shard's Raft group; retrying"
            )
        }
        Err(_) => tracing::warn!(
            %shard, "changing the members of a shard's Raft group timed out; retrying"
        ),
    }
    None
}

/// Transfers the leadership of a shard, unless that failed a moment ago.
async fn try_transfer(
    cluster: &Cluster,
    shard: ShardId,
    replica: &RaftReplica,
    target: u64,
    backoff: &Mutex<TransferBackoff>,
) {
    let is_due = backoff.lock().is_due(shard, cluster.now());
    if is_due {
        cluster.transfer(shard, target).await;
        backoff.lock().record(shard, !replica.leadership().leads, cluster.now());
    }
}

/// Describes a membership change for the log.
fn describe(change: &ChangeMembers<u64, Peer>) -> String {
    match change {
        ChangeMembers::AddNodes(nodes) => {
            format!("add {} as learner", node_names(nodes.keys().copied()))
        }
        ChangeMembers::RemoveNodes(nodes) => {
            format!("remove {}", node_names(nodes.iter().copied()))
        }
        ChangeMembers::ReplaceAllVoters(voters) => {
            format!("set voters to {}", node_names(voters.iter().copied()))
        }
        other => format!("{other:?}"),
    }
}

/// Duties of the metadata group's leader: create the cluster, maintain the members of the metadata
/// group, and place shards.
async fn lead_cluster(
    cluster: &Cluster,
    meta: &MetaGroup,
    absent: &mut BTreeMap<u64, Duration>,
    stalls: &mut Stalls,
    unmeasured: &mut Uptimes,
) {
    let state = meta.state();
    if !state.is_bootstrapped() {
        bootstrap(cluster, meta).await;
        return;
    }
    let (now, nodes) = (cluster.now(), cluster.availability());
    let here = &nodes.alive;
    absent.retain(|member, _| !here.contains(member));
    for (member, _) in state.present().filter(|(member, _)| !here.contains(member)) {
        absent.entry(member).or_insert(now);
    }
    let lost = absent
        .iter()
        .filter(|(_, since)| now.saturating_sub(**since) >= cluster.inner.options.lost_after);
    let lost: BTreeSet<u64> = lost.map(|(member, _)| *member).collect();
    let mut working = cluster.inner.leaders.heard_lately(now);
    working.retain(|member| !cluster.inner.leaders.has_stalled_disk(*member, now));
    // A member that only this node cannot reach may well take replicas from the others.
    working.extend(here.difference(&cluster.connected()));
    working.insert(cluster.me());
    let failing = state.present().map(|(member, _)| member).filter(|it| !working.contains(it));
    let stalled = stalls.update(failing.collect(), now);
    if meta.reconcile_members(here, &lost).await {
        return;
    }
    let is_unmeasured = |it: &u64| state.is_active(*it) && !nodes.room.nodes.contains_key(it);
    let awaited: BTreeSet<u64> = here.iter().copied().filter(is_unmeasured).collect();
    unmeasured.update(&awaited, now);
    if awaited.iter().all(|member| unmeasured.is_up_for(*member, REPORT_WAIT_MAX, now)) {
        place_shards(cluster, meta, NodeAvailability { lost, stalled, ..nodes }).await;
    }
}

/// Moves shards to where they should be.
async fn place_shards(cluster: &Cluster, meta: &MetaGroup, availability: NodeAvailability) {
    let mut moves = Moves::new(&meta.state(), availability, |shard| cluster.led_group(shard));
    while let Some(step) = moves.next(&meta.state()) {
        let action = if step.reason == Reason::Cancel {
            "cancelling a shard move"
        } else {
            "moving a shard"
        };
        tracing::info!(
            shard = step.shard,
            from = node_names(step.from.iter().copied()),
            to = node_names(step.to.iter().copied()),
            why = step.reason.as_str(),
            "{action}"
        );
        match meta.propose(step.command(), REQUEST_TIMEOUT).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(shard = step.shard, error, "the cluster refused a shard move")
            }
            Err(_) => return,
        }
    }
}

impl Cluster {
    /// What a shard's leader reports: whether it has a majority, and the voters.
    fn led_group(&self, shard: u16) -> Option<(bool, BTreeSet<u64>)> {
        let local = self.replica(ShardId(shard)).map(|replica| replica.group());
        match local.filter(|group| group.leads) {
            Some(group) => Some((group.has_majority(&self.connected()), group.voters)),
            None => {
                let lead = self.inner.leaders.of(shard, self.now())?.lead;
                Some((lead.has_majority, lead.voters.into_iter().collect()))
            }
        }
    }
}

async fn bootstrap(cluster: &Cluster, meta: &MetaGroup) {
    let membership = cluster.inner.bootstrap.watch().borrow().membership.clone();
    let Some(membership) = membership else { return };
    let members: Vec<NodeDescriptor> = match &membership {
        Membership::Initial(accepted) => accepted.cluster.members.clone(),
        // This node had no peers before.
        Membership::Joined { .. } => vec![cluster.descriptor()],
    };
    let asked_copies = cluster.inner.options.replication.map_or(Copies::Auto, Copies::Fixed);
    let replication =
        cluster.inner.options.replication.unwrap_or(if members.len() >= 3 { 3 } else { 1 });
    let command = MetaCommand::Bootstrap {
        cluster_id: membership.cluster_id().to_owned(),
        shards: cluster.local().count(),
        replication,
        asked_copies,
        settings: first_settings(&cluster.inner.settings),
        intake: cluster.inner.intake.clone(),
        tenants: BTreeMap::from([(
            Tenant::default(),
            TenantRecord::new(&mut rand::make_rng::<StdRng>()),
        )]),
        members,
    };
    if let Err(error) = meta.propose(command, REQUEST_TIMEOUT).await {
        tracing::warn!(%error, "could not bootstrap the cluster yet; retrying");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_settings_are_proposed_again_after_commit_or_a_new_term() {
        let pending_settings = PendingSettings(BTreeMap::from([(ShardId(4), (7, 120))]));
        let at =
            |term, applied_index| ReplicaStatus { term, applied_index, ..ReplicaStatus::default() };
        assert!(pending_settings.is_pending(ShardId(4), &at(7, 119)));
        assert!(!pending_settings.is_pending(ShardId(4), &at(7, 120)), "decided");
        assert!(
            !pending_settings.is_pending(ShardId(4), &at(8, 119)),
            "another leader may have dropped them"
        );
        assert!(!pending_settings.is_pending(ShardId(5), &at(7, 119)), "another shard");
    }

    #[test]
    fn a_member_is_stalled_only_after_failing_without_a_break() {
        let mut stalls = Stalls::default();
        let rounds = [(0, Some(2)), (59, Some(2)), (60, Some(2)), (61, None), (62, Some(2))];
        let stalled = rounds.map(|(second, failing)| {
            stalls.update(failing.into_iter().collect(), Duration::from_secs(second)).len()
        });
        assert_eq!(stalled, [0, 0, 1, 0, 0]);
    }

    #[test]
    fn a_wait_is_reported_once_each_time_it_begins() {
        let mut waits = Waits::default();
        let wait_for = |member: u64| (ShardId(4), BTreeSet::from([member]));
        let begun = [Some(2), Some(2), None, Some(2), Some(3)]
            .map(|member| waits.update(member.into_iter().map(wait_for).collect()).len());
        assert_eq!(begun, [1, 0, 0, 1, 1]);
    }

    #[test]
    fn failed_transfers_are_retried_with_backoff() {
        let (mut backoff, shard) = (TransferBackoff::default(), ShardId(4));
        let offer = |backoff: &mut TransferBackoff, second: u64, succeeded| {
            let now = Duration::from_secs(second);
            let is_due = backoff.is_due(shard, now);
            if is_due {
                backoff.record(shard, succeeded, now);
            }
            is_due
        };
        let made: Vec<u64> =
            (0..200).filter(|second| offer(&mut backoff, *second, false)).collect();
        assert_eq!(made, [0, 2, 6, 14, 30, 62, 122, 182]);
        assert!(backoff.is_due(ShardId(5), Duration::ZERO), "another shard");
        assert!(offer(&mut backoff, 300, true) && offer(&mut backoff, 301, true), "it was taken");
    }
}
