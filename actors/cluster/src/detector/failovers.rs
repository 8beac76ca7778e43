//! History of leader changes, as this node has seen them since its start, and how long each shard
//! had no leader. Pure.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tallymesh_protocol::hash::ShardId;

use crate::messages::Failover;

/// Maximum number of leader changes that a node remembers. The oldest are dropped first.
const FAILOVERS_MAX: usize = 512;
/// Shards that leave the same leader within this many milliseconds of each other are reported as
/// one takeover.
const TOGETHER_MS: i64 = 5_000;
/// Maximum number of recent takeovers that are reported.
pub const TAKEOVERS_MAX: usize = 20;

/// Shards that one node led and that others took over at the same time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Takeover {
    pub from: u64,
    pub lost: bool,
    /// The new leaders, with the shards that each took over.
    pub to: BTreeMap<u64, BTreeSet<u16>>,
    /// When the last shard had a leader again, in UTC milliseconds.
    pub at_ms: i64,
    /// Longest time that one of the shards had no leader.
    pub gap_ms: u64,
}

/// State of a member at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// The member is connected and responds.
    Responding,
    /// The member is connected, but has not responded since this monotonic time.
    SilentSince(Duration),
    /// The member is not connected.
    Unreachable,
}

struct Watched {
    leader: u64,
    last_seen: Duration,
    failover: Option<Failover>,
}

#[derive(Default)]
pub struct Failovers {
    shards: BTreeMap<ShardId, Watched>,
    history: VecDeque<Failover>,
}

impl Failovers {
    /// Notes who leads a shard. `liveness` returns the state of a member.
    pub fn observe(
        &mut self,
        shard: ShardId,
        leader: Option<u64>,
        term: u64,
        liveness: impl Fn(u64) -> Liveness,
        now: Duration,
        wall_ms: i64,
    ) {
        let Some(leader) = leader else { return };
        let last_seen = match liveness(leader) {
            Liveness::Responding => now,
            Liveness::SilentSince(at) => at,
            // An unreachable node does not count as the leader, even if the local replica still
            // regards it as such.
            Liveness::Unreachable => return,
        };
        let Some(watched) = self.shards.get_mut(&shard) else {
            self.shards.insert(shard, Watched { leader, last_seen, failover: None });
            return;
        };
        if watched.leader != leader {
            let (from, lost) = (watched.leader, liveness(watched.leader) != Liveness::Responding);
            let gap_ms = now.saturating_sub(watched.last_seen).as_millis() as u64;
            let failover =
                Failover { shard: shard.0, term, from, to: leader, lost, at_ms: wall_ms, gap_ms };
            watched.failover = Some(failover);
            if self.history.len() == FAILOVERS_MAX {
                self.history.pop_front();
            }
            self.history.push_back(failover);
        }
        (watched.leader, watched.last_seen) = (leader, last_seen);
    }

    pub fn last(&self, shard: ShardId) -> Option<Failover> {
        self.shards.get(&shard)?.failover
    }

    /// Returns the recorded leader changes, oldest first.
    pub fn history(&self) -> impl Iterator<Item = &Failover> {
        self.history.iter()
    }
}

/// Combines the leader changes that several nodes have seen into takeovers, newest first. If
/// several nodes report the same change, the new leader's report is used, because it knew first.
pub fn takeovers(told: impl IntoIterator<Item = (u64, Failover)>) -> Vec<Takeover> {
    let mut known: BTreeMap<(u16, u64), (bool, Failover)> = BTreeMap::new();
    for (teller, failover) in told {
        let first_hand = teller == failover.to;
        let entry = known.entry((failover.shard, failover.term)).or_insert((first_hand, failover));
        if first_hand && !entry.0 {
            *entry = (true, failover);
        }
    }
    let mut failovers: Vec<Failover> = known.into_values().map(|(_, failover)| failover).collect();
    failovers.sort_by_key(|failover| (failover.at_ms, failover.shard));
    let mut takeovers: Vec<Takeover> = Vec::new();
    for failover in failovers {
        let Failover { shard, from, to, lost, at_ms, gap_ms, .. } = failover;
        let together = |takeover: &&mut Takeover| {
            takeover.from == from && takeover.lost == lost && at_ms - takeover.at_ms <= TOGETHER_MS
        };
        match takeovers.iter_mut().rev().find(together) {
            Some(takeover) => {
                // If the shard has since moved on to a third node, list it only under that node.
                takeover.to.retain(|_, shards| {
                    shards.remove(&shard);
                    !shards.is_empty()
                });
                takeover.to.entry(to).or_default().insert(shard);
                (takeover.at_ms, takeover.gap_ms) = (at_ms, takeover.gap_ms.max(gap_ms));
            }
            None => takeovers.push(Takeover {
                from,
                lost,
                to: BTreeMap::from([(to, BTreeSet::from([shard]))]),
                at_ms,
                gap_ms,
            }),
        }
    }
    takeovers.sort_by_key(|takeover| std::cmp::Reverse(takeover.at_ms));
    takeovers.truncate(TAKEOVERS_MAX);
    takeovers
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(3);

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Observes a shard while `gone` is unreachable.
    fn look(
        failovers: &mut Failovers,
        shard: ShardId,
        leader: Option<u64>,
        gone: Option<u64>,
        ms: u64,
    ) {
        let liveness = |member| {
            if Some(member) == gone { Liveness::Unreachable } else { Liveness::Responding }
        };
        failovers.observe(shard, leader, ms, liveness, at(ms), 1_000_000 + ms as i64);
    }

    #[test]
    fn first_leader_and_returning_leader_are_no_failover() {
        let mut failovers = Failovers::default();
        for (leader, gone, ms) in [
            (None, None, 0),
            (Some(1), None, 10),
            (None, None, 20),
            (Some(1), Some(1), 25),
            (Some(1), None, 30),
        ] {
            look(&mut failovers, SHARD, leader, gone, ms);
        }
        assert_eq!((failovers.last(SHARD), failovers.history().count()), (None, 0));
    }

    #[test]
    fn last_failover_includes_the_time_without_a_leader() {
        let mut failovers = Failovers::default();
        for (leader, gone, ms) in [
            (Some(1), None, 0),
            (Some(1), None, 100),
            (Some(1), Some(1), 140),
            (Some(2), Some(1), 250),
        ] {
            look(&mut failovers, SHARD, leader, gone, ms);
        }
        let lost = Failover {
            shard: 3,
            term: 250,
            from: 1,
            to: 2,
            lost: true,
            at_ms: 1_000_250,
            gap_ms: 150,
        };
        assert_eq!(failovers.last(SHARD), Some(lost));
        for (leader, ms) in [(Some(2), 900), (Some(3), 940)] {
            look(&mut failovers, SHARD, leader, None, ms);
        }
        let given = Failover {
            shard: 3,
            term: 940,
            from: 2,
            to: 3,
            lost: false,
            at_ms: 1_000_940,
            gap_ms: 40,
        };
        assert_eq!(failovers.last(SHARD), Some(given));
        assert_eq!(failovers.last(ShardId(4)), None);
        assert_eq!(failovers.history().copied().collect::<Vec<_>>(), [lost, given]);
    }

    #[test]
    fn hanging_leader_counts_as_lost_since_its_last_heartbeat() {
        let mut failovers = Failovers::default();
        look(&mut failovers, SHARD, Some(1), None, 100);
        // The member hangs but stays connected.
        let hangs = |member| {
            if member == 1 { Liveness::SilentSince(at(100)) } else { Liveness::Responding }
        };
        failovers.observe(SHARD, Some(1), 1, hangs, at(1_900), 0);
        failovers.observe(SHARD, Some(2), 2, hangs, at(2_100), 0);
        let failover = failovers.last(SHARD).expect("taken over");
        assert_eq!((failover.gap_ms, failover.lost), (2_000, true));
    }

    #[test]
    fn history_is_bounded() {
        let mut failovers = Failovers::default();
        for n in 0..2 * FAILOVERS_MAX as u64 {
            look(&mut failovers, SHARD, Some(n % 2), None, n);
        }
        assert_eq!(failovers.history().count(), FAILOVERS_MAX);
        assert_eq!(
            failovers.history().last().map(|failover| failover.term),
            Some(2 * FAILOVERS_MAX as u64 - 1)
        );
    }

    #[test]
    fn shards_of_a_lost_leader_form_one_takeover_per_new_leader() {
        let failover = |shard, to, lost, at_ms, gap_ms| Failover {
            shard,
            term: 7,
            from: 3,
            to,
            lost,
            at_ms,
            gap_ms,
        };
        let told = [
            // Another node learned of it a little later than the new leader.
            (2, failover(0, 1, true, 10_090, 190)),
            (1, failover(0, 1, true, 10_000, 100)),
            (2, failover(0, 1, true, 10_090, 190)),
            (2, failover(4, 2, true, 10_200, 300)),
            (1, failover(9, 1, true, 10_100, 200)),
            (1, Failover { term: 9, ..failover(0, 1, false, 60_000, 5) }),
        ];
        let took = |members: &[(u64, &[u16])]| {
            members
                .iter()
                .map(|(member, shards)| (*member, shards.iter().copied().collect()))
                .collect()
        };
        assert_eq!(
            takeovers(told),
            [
                Takeover { from: 3, lost: false, to: took(&[(1, &[0])]), at_ms: 60_000, gap_ms: 5 },
                Takeover {
                    from: 3,
                    lost: true,
                    to: took(&[(1, &[0, 9]), (2, &[4])]),
                    at_ms: 10_200,
                    gap_ms: 300
                },
            ]
        );
        let many = (0..100)
            .map(|n| (1, Failover { term: n, ..failover(0, 1, true, n as i64 * 60_000, 1) }));
        assert_eq!(takeovers(many).len(), TAKEOVERS_MAX);
    }
}
