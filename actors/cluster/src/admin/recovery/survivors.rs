//! What the surviving nodes have of each Raft group. All of them see the same reports, so their
//! plans agree, whether or not they have a replica themselves. Pure.

use std::collections::{BTreeMap, BTreeSet};

use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::raft::Group;

use crate::messages::LastLog;

/// The logs of all members that are up, by member.
pub(super) struct Survivors(pub BTreeMap<u64, Vec<LastLog>>);

impl Survivors {
    fn logs(&self, group: ShardId) -> impl Iterator<Item = (u64, &LastLog)> {
        self.0.iter().filter_map(move |(member, logs)| {
            Some((*member, logs.iter().find(|log| log.group == group.0)?))
        })
    }

    fn usable(&self, group: ShardId) -> impl Iterator<Item = (u64, &LastLog)> {
        self.logs(group).filter(|(_, log)| log.stopped.is_none())
    }

    /// The members whose replica has stopped, and why.
    pub fn stopped(&self, group: ShardId) -> BTreeMap<u64, String> {
        self.logs(group).filter_map(|(member, log)| Some((member, log.stopped.clone()?))).collect()
    }

    /// All other members, including those without a replica.
    pub fn sound(&self, group: ShardId) -> BTreeSet<u64> {
        let stopped = self.stopped(group);
        self.0.keys().copied().filter(|member| !stopped.contains_key(member)).collect()
    }

    /// The members whose builds do not read a log format.
    pub fn older_than(&self, format: u16) -> Vec<u64> {
        let older = self.0.iter().filter(|(_, logs)| logs.iter().any(|log| log.reads < format));
        older.map(|(member, _)| *member).collect()
    }

    /// The members with the longest usable log, unless `me` is one of them.
    pub fn ahead_of(&self, me: u64, group: ShardId) -> Vec<u64> {
        let last = self.usable(group).map(|(_, log)| position(log)).max();
        let best = self.usable(group).filter(|(_, log)| Some(position(log)) == last);
        let best: Vec<u64> = best.map(|(member, _)| member).collect();
        if best.contains(&me) { Vec::new() } else { best }
    }

    /// Whether most voters have a usable log, by the latest membership. `None` if nobody has
    /// reported one.
    pub fn have_majority(&self, group: ShardId) -> Option<bool> {
        let known = self.usable(group).map(|(_, log)| log).filter(|log| !log.voters.is_empty());
        let LastLog { voters, joint, .. } = known.max_by_key(|log| position(log))?.clone();
        // An outdated membership may name a node that has deleted its replica since.
        let with_log = self.usable(group).map(|(member, _)| member).collect();
        Some(Group { voters, joint, ..Group::default() }.has_majority(&with_log))
    }
}

/// Of equal logs, that of an open replica is the better one.
fn position(log: &LastLog) -> (u64, u64, bool) {
    (log.term, log.index, !log.voters.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(0);

    fn log(term: u64, index: u64, voters: &[u64]) -> Vec<LastLog> {
        vec![LastLog {
            term,
            index,
            voters: voters.iter().copied().collect(),
            ..LastLog::default()
        }]
    }

    /// Members 1, 2 and so on.
    fn survivors<const N: usize>(logs: [Vec<LastLog>; N]) -> Survivors {
        Survivors((1..).zip(logs).collect())
    }

    #[test]
    fn a_node_that_does_not_say_what_it_reads_is_older() {
        let old = serde_json::from_str(r#"[{"group": 0, "term": 1, "index": 2}]"#).expect("reads");
        let all = survivors([old, vec![LastLog { reads: 31, ..LastLog::default() }]]);
        assert_eq!(all.older_than(31), [1]);
    }

    #[test]
    fn a_stopped_replica_neither_votes_nor_hides_a_good_one() {
        let mut damaged = log(1, 9, &[]);
        damaged[0].stopped = Some("damaged".to_owned());
        let all = survivors([damaged, log(1, 8, &[1, 2, 3])]);
        assert_eq!(all.have_majority(SHARD), Some(false));
        assert_eq!([1, 2].map(|me| all.ahead_of(me, SHARD)), [vec![2], vec![]]);
    }

    #[test]
    fn a_node_without_a_replica_goes_by_the_voters_that_others_know() {
        let with = |voters| survivors([vec![], log(1, 8, voters)]).have_majority(SHARD);
        assert_eq!([&[2, 3, 4][..], &[2], &[]].map(with), [Some(false), Some(true), None]);
    }

    #[test]
    fn a_node_that_has_deleted_its_replica_does_not_vote() {
        assert_eq!(survivors([vec![], log(1, 8, &[1, 2, 3])]).have_majority(SHARD), Some(false));
    }

    #[test]
    fn a_shard_that_was_recovered_elsewhere_is_not_recovered_again() {
        let all = survivors([log(1, 9, &[1, 2, 3, 4, 5]), log(7, 8, &[2])]);
        assert_eq!(all.have_majority(SHARD), Some(true));
    }

    #[test]
    fn only_the_longest_logs_are_named() {
        let all = survivors([log(1, 7, &[]), log(1, 8, &[]), log(1, 9, &[]), log(1, 9, &[])]);
        assert_eq!([1, 4].map(|me| all.ahead_of(me, SHARD)), [vec![3, 4], vec![]]);
        let closed_and_open = survivors([log(1, 9, &[]), log(1, 9, &[2, 3, 4])]);
        assert_eq!(closed_and_open.ahead_of(1, SHARD), [2]);
    }
}
