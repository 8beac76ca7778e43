//! Decides when a follower campaigns. Pure.
//!
//! A campaign disturbs an election that is under way, so candidates take turns. An election mostly
//! waits for syncs, and on slow disks the turns are longer accordingly.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tallymesh_peer::stall_clock::StallAwareClock;
use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::DISK_TIME_MAX;
use tallymesh_replica::raft::Group;

use super::CHECK_INTERVAL;

/// Delay of the first candidate after a leader is lost: the session may come back at once.
const ELECTION_DELAY: Duration = Duration::from_millis(20);
/// Delay between the first campaigns of successive candidates, so that each hears of the one before.
const ELECTION_STAGGER: Duration = Duration::from_millis(60);
/// The same in syncs, if that is longer. Candidate and voter each save their vote, after the sync
/// that is under way.
const STAGGER_SYNCS: u32 = 4;
/// Base delay before the next campaign, after this node or another one has campaigned. The delay is
/// randomised by up to 50% in either direction, and doubles up to a maximum.
const ELECTION_BACKOFF: Duration = Duration::from_millis(120);
const ELECTION_BACKOFF_DOUBLINGS_MAX: u32 = 4;
/// The same in syncs, if that is longer. A voter learns who has won only after the winner has saved
/// its first entry.
const BACKOFF_SYNCS: u32 = 8;
/// Delay before asking again whether this replica may campaign.
const DEFERRED_ELECTION_PAUSE: Duration = Duration::from_millis(200);
/// A connected leader has to claim its leadership within this time.
const UNRESPONSIVE_TIME_MAX: Duration = Duration::from_millis(1_500);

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

/// What one node knows about the nodes of its cluster at one moment.
#[derive(Clone, Copy)]
pub struct Nodes<'a> {
    pub me: u64,
    /// Includes this node.
    pub connected: &'a BTreeSet<u64>,
    /// How long a write of a node's log takes.
    pub sync_time: &'a dyn Fn(u64) -> Duration,
    /// Monotonic time.
    pub now: Duration,
}

impl Nodes<'_> {
    /// How long a sync takes for an election of this node: on its own disk, and on those of the
    /// quickest majority. Slower disks than [`DISK_TIME_MAX`] hang, and are not waited for.
    fn election_sync_time(&self, group: &Group) -> Duration {
        let voters = group.voters.intersection(self.connected);
        let mut times: Vec<_> = voters.map(|voter| ((self.sync_time)(*voter), *voter)).collect();
        times.sort_unstable();
        let (mut quickest, mut slowest) = (BTreeSet::from([self.me]), (self.sync_time)(self.me));
        for (time, voter) in times {
            if !group.has_majority(&quickest) {
                quickest.insert(voter);
                slowest = slowest.max(time);
            }
        }
        slowest.min(DISK_TIME_MAX)
    }
}

/// A group without a leader.
#[derive(Clone, Copy, Debug)]
struct LeaderLoss {
    status: LeaderStatus,
    since: Duration,
    /// When a campaign was last seen, by this node or another one.
    last_campaign: Duration,
    term: u64,
    attempts: u32,
    /// Whether that campaign may have begun an election, which takes syncs.
    may_be_electing: bool,
    deferred_until: Duration,
}

/// Decides when a follower campaigns. It uses a [`StallAwareClock`]: a node that gets no CPU time
/// hears from every leader late, and the elections that it would start make the overload worse.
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
    /// Whether this member should campaign now. `order` is the order in which members take over.
    pub fn should_campaign(
        &mut self,
        shard: ShardId,
        group: &Group,
        status: LeaderStatus,
        order: &[u64],
        nodes: Nodes<'_>,
    ) -> bool {
        let Nodes { me, connected, now, .. } = nodes;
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
            may_be_electing: false,
            deferred_until: now,
        };
        let loss = self.groups.entry(shard).or_insert(fresh);
        if status == LeaderStatus::Lost && loss.status == LeaderStatus::Unresponsive {
            *loss = fresh;
        }
        if group.term > loss.term {
            (loss.term, loss.last_campaign, loss.may_be_electing) = (group.term, now, true);
            loss.attempts += 1;
        }
        let delay = if loss.status == LeaderStatus::Unresponsive {
            UNRESPONSIVE_TIME_MAX
        } else {
            ELECTION_DELAY
        };
        let sync = nodes.election_sync_time(group);
        let due = match loss.attempts {
            0 => loss.since + delay + ELECTION_STAGGER.max(sync * STAGGER_SYNCS) * rank,
            more if !loss.may_be_electing => {
                loss.last_campaign + backoff(more, Duration::ZERO, me, shard, loss.term)
            }
            more => loss.last_campaign + backoff(more, sync, me, shard, loss.term),
        };
        if now < due.max(loss.deferred_until) {
            return false;
        }
        (loss.last_campaign, loss.may_be_electing) = (now, true);
        loss.attempts += 1;
        true
    }

    /// How long the group has been without a leader.
    pub fn leaderless_for(&self, shard: ShardId) -> Duration {
        self.groups
            .get(&shard)
            .map_or(Duration::ZERO, |loss| self.clock.time().saturating_sub(loss.since))
    }

    /// Records that too few voters had lost the leader, so that no election has begun in `term`.
    pub fn found_no_majority(&mut self, shard: ShardId, term: u64) {
        if let Some(loss) = self.groups.get_mut(&shard).filter(|loss| loss.term == term) {
            loss.may_be_electing = false;
        }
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
fn backoff(attempts: u32, sync: Duration, me: u64, shard: ShardId, term: u64) -> Duration {
    let doubled = ELECTION_BACKOFF * (1 << (attempts - 1).min(ELECTION_BACKOFF_DOUBLINGS_MAX));
    let base = doubled.max(sync * BACKOFF_SYNCS);
    let mixed = (me ^ u64::from(shard.0) ^ term.rotate_left(32) ^ u64::from(attempts))
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        >> 48;
    base / 2 + base * (mixed as u32) / (1 << 16)
}

#[cfg(test)]
mod tests;
