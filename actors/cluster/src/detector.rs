//! Detects lost leaders and starts elections, long before openraft's own election timeout.
//!
//! Members send each other heartbeats. When the session with a leader ends, its followers campaign
//! one after the other. Before a follower campaigns it asks the other voters whether they have lost
//! the leader, too: otherwise its higher term would only depose a working leader. A node without a
//! majority never campaigns.
//!
//! openraft's own elections are disabled. A process that was suspended would find all election
//! timeouts expired when it resumes, and would depose every leader.

pub mod campaigns;
pub mod failovers;
pub mod leaders;
pub mod transfer;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tallymesh_peer::names::{NodeName, node_names};
use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::raft::{Group, RaftReplica};
use tallymesh_supervision::Context;
use tokio::task::JoinSet;

use campaigns::{FailureDetector, LeaderStatus, Nodes};
use failovers::Liveness;

use super::Cluster;
use super::messages::{self, Ask, Heartbeat};
use super::meta::group::META;

/// How often a heartbeat is requested from each member.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1_000);
/// A member whose last heartbeat is older than this is considered hung.
const HEARTBEAT_AGE_MAX: Duration = Duration::from_millis(1_000);
/// How often all groups are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(40);
/// A leader that sent entries or heartbeats within this time is not considered lost, whatever it
/// claims: its machine may just be slow.
const HEARD_TIME_MAX: Duration = Duration::from_millis(1_500);

/// A candidate whose log is too short to win leaves the election to others for this long.
pub const SHORT_LOG_PAUSE: Duration = Duration::from_secs(3);

impl Cluster {
    fn leader_status(
        &self,
        group: ShardId,
        leader: Option<u64>,
        connected: &BTreeSet<u64>,
        now: Duration,
    ) -> LeaderStatus {
        match leader {
            None => LeaderStatus::Lost,
            Some(leader) if leader == self.inner.me => LeaderStatus::Active,
            Some(leader)
                if !connected.contains(&leader)
                    || self.inner.leaders.has_stalled_disk(leader, now) =>
            {
                LeaderStatus::Lost
            }
            Some(leader) if self.inner.leaders.claims_leadership(leader, group, now) => {
                LeaderStatus::Active
            }
            Some(_) => LeaderStatus::Unresponsive,
        }
    }

    fn liveness_of(&self, member: u64, connected: &BTreeSet<u64>, now: Duration) -> Liveness {
        if member == self.inner.me {
            return Liveness::Responding;
        }
        match self.inner.leaders.last_heartbeat(member) {
            _ if !connected.contains(&member) => Liveness::Unreachable,
            Some(at) if now.saturating_sub(at) > HEARTBEAT_AGE_MAX => Liveness::SilentSince(at),
            Some(_) | None => Liveness::Responding,
        }
    }

    fn sync_time_of(&self, member: u64) -> Duration {
        match member == self.inner.me {
            true => self.local().sync_time(),
            false => self.inner.leaders.sync_time_of(member),
        }
    }

    /// Whether this node has lost the leader as well.
    pub(super) async fn has_lost_leader(&self, shard: ShardId) -> bool {
        // Without a replica there is no leader to lose.
        let Some(raft) = self.raft_of(shard) else { return true };
        if shard == META && self.meta().is_some_and(|meta| meta.stop_reason().is_some()) {
            return true;
        }
        let leader = raft.metrics().borrow().current_leader;
        match self.leader_status(shard, leader, &self.connected(), self.now()) {
            LeaderStatus::Active => false,
            LeaderStatus::Lost => true,
            LeaderStatus::Unresponsive => !RaftReplica::hears_leader(&raft, HEARD_TIME_MAX).await,
        }
    }
}

/// Asks every member for heartbeats. One that hangs does not delay those of the others, on which
/// the lease on the metadata depends.
pub async fn heartbeats(cluster: Cluster, mut context: Context) {
    let mut tick = tokio::time::interval(HEARTBEAT_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (cluster, mut requests, mut asked) = (&cluster, FuturesUnordered::new(), BTreeSet::new());
    loop {
        let until_tick = async {
            loop {
                tokio::select! {
                    // Answers that arrived while this node stood still count before it judges.
                    biased;
                    Some(member) = requests.next() => drop(asked.remove(&member)),
                    _ = tick.tick() => return,
                }
            }
        };
        if context.wait(until_tick).await.is_none() {
            return;
        }
        for member in cluster.connected() {
            if member != cluster.inner.me && asked.insert(member) {
                requests.push(send_heartbeat(cluster, member).map(move |()| member));
            }
        }
        // Also without any answer, since this node may be a majority by itself.
        cluster.renew_metadata_lease();
        cluster.note_outages();
    }
}

async fn send_heartbeat(cluster: &Cluster, member: u64) {
    let (asked_at, own_ms) = (cluster.now(), cluster.inner.clock.wall_ms());
    let Ok(answer) = cluster.ask(member, Ask::Heartbeat, HEARTBEAT_TIMEOUT).await else { return };
    match messages::from_bytes::<Heartbeat>(&answer) {
        Ok(mut heartbeat) => {
            cluster.note_removed(member, heartbeat.removal_notice.as_deref());
            cluster.inner.services.usage.heard(member, std::mem::take(&mut heartbeat.taken));
            let members = cluster.state().present().count();
            let trip = cluster.now().saturating_sub(asked_at);
            match cluster.inner.clocks.heard(
                member,
                heartbeat.wall_ms,
                own_ms,
                trip,
                asked_at,
                members,
            ) {
                Some(true) => {
                    let ms = cluster.clock_offset().ms();
                    tracing::error!(
                        off_ms = -ms,
                        "this node's clock differs from those of the other nodes: it leads no \
                         shards until they agree; check its time synchronization (NTP)"
                    );
                }
                Some(false) => {
                    tracing::info!("this node's clock agrees with the other nodes again")
                }
                None => {}
            }
            cluster.inner.leaders.heard(member, heartbeat, asked_at);
            cluster.renew_metadata_lease();
        }
        Err(error) => {
            tracing::warn!(
                member = %NodeName(member), %error, "the answer to a heartbeat cannot be read"
            )
        }
    }
}

/// Checks the groups that have a replica here, and starts elections.
pub async fn run(cluster: Cluster, mut context: Context) {
    let detector = Arc::new(Mutex::new(FailureDetector::default()));
    let mut peers = cluster.inner.peers.watch();
    // Campaigns end with this actor.
    let mut campaigns = JoinSet::new();
    // Wakes when connections change, or after the interval.
    while context.wait(tokio::time::timeout(CHECK_INTERVAL, peers.changed())).await.is_some() {
        while campaigns.try_join_next().is_some() {}
        check_groups(&cluster, &detector, &mut campaigns);
    }
}

fn check_groups(
    cluster: &Cluster,
    detector: &Arc<Mutex<FailureDetector>>,
    campaigns: &mut JoinSet<()>,
) {
    cluster.pause_heartbeats_if_disk_hangs();
    let (connected, now, state) = (cluster.connected(), cluster.now(), cluster.state());
    let sync_time = |member| cluster.sync_time_of(member);
    let nodes = Nodes { me: cluster.inner.me, connected: &connected, sync_time: &sync_time, now };
    for (shard, replica) in cluster.replicas() {
        let group = replica.group();
        cluster.note_leadership(shard, group.leads.then_some(group.term));
        let liveness = |member| cluster.liveness_of(member, &connected, now);
        cluster.inner.failovers.write().observe(
            shard,
            group.leader,
            group.term,
            liveness,
            now,
            cluster.inner.clock.wall_ms(),
        );
        let order = state
            .placement
            .get(usize::from(shard.0))
            .map(|placement| placement.replicas.clone())
            .unwrap_or_default();
        let status = cluster.leader_status(shard, group.leader, &connected, now);
        if detector.lock().should_campaign(shard, &group, status, &order, nodes) {
            campaigns.spawn(campaign(cluster.clone(), shard, group, detector.clone()));
        }
    }
    if let Some(meta) = cluster.meta() {
        let group = RaftReplica::group_of(&meta.raft());
        cluster.note_leadership(META, group.leads.then_some(group.term));
        let status = cluster.leader_status(META, group.leader, &connected, now);
        let order: Vec<u64> = group.voters.iter().copied().collect();
        // A stopped replica cannot campaign.
        if meta.stop_reason().is_none()
            && detector.lock().should_campaign(META, &group, status, &order, nodes)
        {
            campaigns.spawn(campaign(cluster.clone(), META, group, detector.clone()));
        }
    }
}

/// Starts a campaign, but only if this node and enough other voters to form a majority have lost
/// the leader.
async fn campaign(
    cluster: Cluster,
    shard: ShardId,
    group: Group,
    detector: Arc<Mutex<FailureDetector>>,
) {
    // A replica with a shorter log cannot win, and its terms would keep others from winning.
    let is_behind = group.leader.is_none() && cluster.is_behind(shard, SHORT_LOG_PAUSE, &group);
    if is_behind
        || cluster.is_leaving()
        || cluster.is_transferring(shard)
        || cluster.clock_offset().is_far_off()
        || cluster.local().disk_hangs()
        || cluster.is_unfit_to_lead(shard)
        || !cluster.has_lost_leader(shard).await
    {
        return;
    }
    let others: Vec<u64> = group
        .voters
        .iter()
        .copied()
        .filter(|member| *member != cluster.inner.me && Some(*member) != group.leader)
        .collect();
    let ask = |member: &u64| cluster.ask_for::<bool>(*member, Ask::LeaderLost { shard: shard.0 });
    let answers = join_all(others.iter().map(ask)).await;
    let agreed = others.into_iter().zip(answers).filter(|(_, lost)| *lost == Some(true));
    if !group.has_majority(&agreed.map(|(member, _)| member).chain([cluster.me()]).collect()) {
        return detector.lock().found_no_majority(shard, group.term);
    }
    let Some(server) = cluster.server_of(shard) else { return };
    let waited = detector.lock().leaderless_for(shard);
    match server.voter().campaign(waited).await {
        Ok(()) => {
            tracing::info!(
                %shard,
                lost = node_names(group.leader),
                term = group.term,
                "campaigning for leadership"
            )
        }
        Err(held) => {
            tracing::debug!(%shard, %held, "not campaigning for leadership");
            detector.lock().defer(shard);
        }
    }
}
