//! Detects lost leaders and starts elections, long before openraft's own election timeout.
//!
//! Members send each other heartbeats. When the session with a leader ends, its followers campaign
//! one after the other. Before a follower campaigns it asks the other voters whether they have lost
//! the leader, too: otherwise its higher term would only depose a working leader. A node without a
//! majority never campaigns.
//!
//! openraft's own elections are disabled. A process that was suspended would find all election
//! timeouts expired when it resumes, and would depose every leader.

pub mod failovers;
pub mod leaders;
pub mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tallymesh_peer::names::{NodeName, node_names};
use tallymesh_peer::stall_clock::StallAwareClock;
use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::raft::{Group, RaftReplica};
use tallymesh_supervision::Context;
use tokio::task::JoinSet;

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
/// Delay of the first candidate after a leader is lost: the session may come back at once.
const ELECTION_DELAY: Duration = Duration::from_millis(20);
/// Delay between the first campaigns of successive candidates. The first candidate may be refused
/// by a voter whose lease on the old leader has not expired; by the next candidate's turn it has.
const ELECTION_STAGGER: Duration = Duration::from_millis(60);
/// Base delay before the next campaign, after this node or another one has campaigned. The delay is
/// randomised by up to 50% in either direction, and doubles up to a maximum. An election takes two
/// fsyncs, and further candidates would disturb it.
const ELECTION_BACKOFF: Duration = Duration::from_millis(120);
const ELECTION_BACKOFF_DOUBLINGS_MAX: u32 = 4;
/// Delay before asking again whether this replica may campaign.
const DEFERRED_ELECTION_PAUSE: Duration = Duration::from_millis(200);
/// A connected leader has to claim its leadership within this time.
const UNRESPONSIVE_TIME_MAX: Duration = Duration::from_millis(1_500);
/// A leader that sent entries or heartbeats within this time is not considered lost, whatever it
/// claims: its machine may just be slow.
const HEARD_TIME_MAX: Duration = Duration::from_millis(1_500);

/// State of a group's leader, as a follower sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderStatus {
    /// The leader is connected and claims its leadership.
    Active,
    /// There is no leader, it is not connected, or it says itself that it cannot lead.
    Lost,
    /// The leader is connected but does not claim its leadership: it may not know yet that it
    /// leads, or its replica has stopped.
    Unresponsive,
}

/// A candidate whose log is too short to win leaves the election to others for this long.
pub const SHORT_LOG_PAUSE: Duration = Duration::from_secs(3);

/// A group without a leader.
#[derive(Clone, Copy, Debug)]
struct LeaderLoss {
    status: LeaderStatus,
    since: Duration,
    /// When a campaign was last seen, by this node or another one.
    last_campaign: Duration,
    term: u64,
    attempts: u32,
    deferred_until: Duration,
}

/// Decides when a follower campaigns. It uses a [`StallAwareClock`]: a node that gets no CPU time
/// hears from every leader late, and the elections that it would start make the overload worse.
/// Pure.
pub struct FailureDetector {
    clock: StallAwareClock,
    groups: BTreeMap<ShardId, LeaderLoss>,
}

impl Default for FailureDetector {
    fn default() -> Self {
        Self { clock: StallAwareClock::new(CHECK_INTERVAL), groups: BTreeMap::new() }
    }
}

impl FailureDetector {
    /// Whether this member should campaign now. `order` is the order in which members take over;
    /// `now` is monotonic time.
    #[expect(clippy::too_many_arguments, reason = "everything observed at one moment")]
    pub fn should_campaign(
        &mut self,
        shard: ShardId,
        group: &Group,
        status: LeaderStatus,
        me: u64,
        connected: &BTreeSet<u64>,
        order: &[u64],
        now: Duration,
    ) -> bool {
        let now = self.clock.tick(now);
        if status == LeaderStatus::Active
            || group.leads
            || !group.voters.contains(&me)
            || !group.has_majority(connected)
        {
            self.groups.remove(&shard);
            return false;
        }
        let candidates: Vec<u64> = order
            .iter()
            .copied()
            .filter(|member| connected.contains(member) && Some(*member) != group.leader)
            .collect();
        let rank =
            candidates.iter().position(|member| *member == me).unwrap_or(candidates.len()) as u32;
        let fresh = LeaderLoss {
            status,
            since: now,
            last_campaign: now,
            term: group.term,
            attempts: 0,
            deferred_until: now,
        };
        let loss = self.groups.entry(shard).or_insert(fresh);
        if status == LeaderStatus::Lost && loss.status == LeaderStatus::Unresponsive {
            *loss = fresh;
        }
        if group.term > loss.term {
            (loss.term, loss.last_campaign) = (group.term, now);
            loss.attempts += 1;
        }
        let delay = if loss.status == LeaderStatus::Unresponsive {
            UNRESPONSIVE_TIME_MAX
        } else {
            ELECTION_DELAY
        };
        let due = match loss.attempts {
            0 => loss.since + delay + ELECTION_STAGGER * rank,
            more => loss.last_campaign + backoff(more, me, shard, loss.term),
        };
        if now < due.max(loss.deferred_until) {
            return false;
        }
        loss.last_campaign = now;
        loss.attempts += 1;
        true
    }

    /// How long the group has been without a leader.
    pub fn leaderless_for(&self, shard: ShardId) -> Duration {
        self.groups
            .get(&shard)
            .map_or(Duration::ZERO, |loss| self.clock.time().saturating_sub(loss.since))
    }

    /// Postpones a campaign that this replica was not allowed to start. It does not count as an
    /// attempt.
    pub fn defer(&mut self, shard: ShardId) {
        if let Some(loss) = self.groups.get_mut(&shard) {
            loss.attempts = loss.attempts.saturating_sub(1);
            loss.deferred_until = self.clock.time() + DEFERRED_ELECTION_PAUSE;
        }
    }
}

/// Delay before the next campaign. Differs between members and attempts, but is deterministic.
fn backoff(attempts: u32, me: u64, shard: ShardId, term: u64) -> Duration {
    let longest = ELECTION_BACKOFF * (1 << (attempts - 1).min(ELECTION_BACKOFF_DOUBLINGS_MAX));
    let mixed = (me ^ u64::from(shard.0) ^ term.rotate_left(32) ^ u64::from(attempts))
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        >> 48;
    longest / 2 + longest * (mixed as u32) / (1 << 16)
}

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
    let me = cluster.inner.me;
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
        if detector.lock().should_campaign(shard, &group, status, me, &connected, &order, now) {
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
            && detector.lock().should_campaign(META, &group, status, me, &connected, &order, now)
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
    // A replica with a shorter log cannot win, and its terms would keep others from winning. It
    // still campaigns once, which ends its lease on the old leader, so that it can vote for
    // others.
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
        return;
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

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(3);

    fn group(leader: Option<u64>) -> Group {
        Group { leader, voters: [1, 2, 3].into(), ..Group::default() }
    }

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn candidates_campaign_one_after_the_other_until_there_is_a_leader() {
        let (mut second, mut third) = (FailureDetector::default(), FailureDetector::default());
        let (connected, order) = (BTreeSet::from([2, 3]), [1, 2, 3]);
        let (mut campaigns, mut term) = (Vec::new(), 1);
        for ms in 0..1_000 {
            let group = Group { term, ..group(Some(1)) };
            // A campaign raises the term, which the others notice.
            for (me, detector) in [(2, &mut second), (3, &mut third)] {
                if detector.should_campaign(
                    SHARD,
                    &group,
                    LeaderStatus::Lost,
                    me,
                    &connected,
                    &order,
                    at(ms),
                ) {
                    campaigns.push((me, ms));
                    term += u64::from(campaigns.len() > 1);
                }
            }
        }
        assert_eq!(
            campaigns[..2],
            [(2, 20), (3, 80)],
            "the first one is refused, and nobody has its term"
        );
        let apart: Vec<u64> = campaigns[1..].windows(2).map(|pair| pair[1].1 - pair[0].1).collect();
        assert!(apart.iter().all(|ms| *ms >= 55) && campaigns.len() < 10, "{campaigns:?}");
        assert!(
            !second.should_campaign(
                SHARD,
                &group(Some(3)),
                LeaderStatus::Active,
                2,
                &connected,
                &order,
                at(1_000)
            ),
            "there is a leader"
        );
        assert!(
            !second.should_campaign(
                SHARD,
                &group(Some(1)),
                LeaderStatus::Lost,
                2,
                &connected,
                &order,
                at(1_001)
            ),
            "a new loss"
        );
    }

    #[test]
    fn campaign_of_another_node_is_waited_for() {
        let mut detector = FailureDetector::default();
        let (connected, order) = (BTreeSet::from([2, 3]), [1, 2, 3]);
        let mut look = |ms, term| {
            detector.should_campaign(
                SHARD,
                &Group { term, ..group(None) },
                LeaderStatus::Lost,
                3,
                &connected,
                &order,
                at(ms),
            )
        };
        assert!(!look(0, 1) && !look(70, 2), "the other stood");
        assert!((71..130).all(|ms| !look(ms, 2)));
        assert!((130..260).any(|ms| look(ms, 2)));
    }

    #[test]
    fn connected_leader_gets_time_for_a_heartbeat() {
        let mut detector = FailureDetector::default();
        let (all, order) = (BTreeSet::from([1, 2, 3]), [1, 2, 3]);
        let mut first = |ms, status| {
            detector.should_campaign(SHARD, &group(Some(1)), status, 2, &all, &order, at(ms))
        };
        assert!((0..1_500).all(|ms| !first(ms, LeaderStatus::Unresponsive)));
        assert!(first(1_500, LeaderStatus::Unresponsive), "its replica has stopped");
        assert!(!first(1_501, LeaderStatus::Lost));
        assert!(
            first(1_521, LeaderStatus::Lost),
            "and then its session ended: no longer wait than for any other"
        );
    }

    #[test]
    fn paused_node_does_not_hold_the_pause_against_leaders() {
        let mut detector = FailureDetector::default();
        let (all, order) = (BTreeSet::from([1, 2, 3]), [1, 2, 3]);
        let mut look = |ms, status| {
            detector.should_campaign(SHARD, &group(Some(1)), status, 2, &all, &order, at(ms))
        };
        assert!(
            !look(0, LeaderStatus::Unresponsive) && !look(10_000, LeaderStatus::Unresponsive),
            "it has not heard what came meanwhile"
        );
        // An overloaded machine runs the check five times less often.
        assert!((1..18).all(|turn| !look(10_000 + turn * 200, LeaderStatus::Unresponsive)));
        assert!(look(13_600, LeaderStatus::Unresponsive), "a busy node, too, finds out in the end");
    }

    #[test]
    fn no_campaign_without_a_majority_or_a_vote() {
        let mut detector = FailureDetector::default();
        for ms in 0..1_000 {
            assert!(
                !detector.should_campaign(
                    SHARD,
                    &group(Some(1)),
                    LeaderStatus::Lost,
                    2,
                    &BTreeSet::from([2]),
                    &[1, 2, 3],
                    at(ms)
                ),
                "alone"
            );
            assert!(
                !detector.should_campaign(
                    SHARD,
                    &group(Some(1)),
                    LeaderStatus::Lost,
                    4,
                    &BTreeSet::from([2, 3, 4]),
                    &[1, 2, 3],
                    at(ms)
                ),
                "no voter"
            );
        }
    }
}
