//! What librdkafka's statistics tell: how far the consumer is behind, and why it does not advance.
//! The library retries most failures for ever, and reports none of them.

use std::collections::{BTreeMap, HashMap};
use std::fmt;

use serde::Deserialize;

/// How long something must not change before it is reported, in microseconds.
const STALL_US: i64 = 30_000_000;
/// With this much in the queue, which is half of what it takes, nothing has to be fetched.
const CROWDED_EVENTS: i64 = 50_000;
const CROWDED_BYTES: i64 = 32 << 20;

/// Only the fields that are needed, because the statistics grow with each version of librdkafka.
#[derive(Deserialize)]
pub struct Statistics {
    /// Monotonic time, in microseconds.
    ts: i64,
    cgrp: Option<Group>,
    topics: BTreeMap<String, Topic>,
}

#[derive(Deserialize)]
struct Group {
    state: String,
    join_state: String,
    assignment_size: u32,
}

#[derive(Deserialize)]
struct Topic {
    partitions: BTreeMap<i32, Partition>,
}

/// Offsets are negative while they are unknown.
#[derive(Deserialize)]
struct Partition {
    /// Whether it is assigned to this consumer.
    desired: bool,
    leader: i32,
    /// One after the last offset in the partition.
    hi_offset: i64,
    /// The same, before any open transaction.
    ls_offset: i64,
    /// The next offset to fetch.
    next_offset: i64,
    /// Events that were fetched but not processed yet, and their bytes. All partitions share one
    /// queue, and each reports all of it.
    fetchq_cnt: i64,
    fetchq_size: i64,
    stored_offset: i64,
    committed_offset: i64,
}

/// A state that is normal for a moment. Offsets are part of it, so that progress ends it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Stall {
    OutsideGroup,
    NoPartitions,
    NoLeader(String),
    Unread(String, i64),
    Uncommitted(String, i64),
}

impl fmt::Display for Stall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OutsideGroup => write!(
                f,
                "waiting to join the group: it may have no coordinator, a member may have crashed \
                 or paused for long, or no topic matches"
            ),
            Self::NoPartitions => write!(f, "other members of the group have all partitions"),
            Self::NoLeader(partition) => write!(f, "{partition} has no leader"),
            Self::Unread(partition, _) => write!(f, "{partition} cannot be read"),
            Self::Uncommitted(partition, _) => write!(
                f,
                "offsets of {partition} are not being committed; the next start would read again"
            ),
        }
    }
}

impl Statistics {
    /// The number of events that have yet to be read. `None` if unknown.
    pub fn lag(&self) -> Option<i64> {
        let partitions = self.topics.values().flat_map(|topic| topic.partitions.values());
        // A partition that has not been read from yet has no next offset.
        let known = partitions.filter(|it| it.next_offset >= 0 && it.hi_offset >= 0);
        let queued = known.clone().map(|it| it.fetchq_cnt).max()?;
        Some(
            known
                .map(|it| (it.hi_offset - it.next_offset).max(0))
                .fold(queued, i64::saturating_add),
        )
    }

    fn stalls(&self) -> Vec<Stall> {
        match self.cgrp.as_ref().filter(|it| it.state == "up" && it.join_state == "steady") {
            None => return vec![Stall::OutsideGroup],
            Some(group) if group.assignment_size == 0 => return vec![Stall::NoPartitions],
            Some(_) => {}
        }
        let mut stalls = Vec::new();
        for (topic, Topic { partitions }) in &self.topics {
            for (number, it) in partitions.iter().filter(|(_, it)| it.desired) {
                let name = || format!("{topic} [{number}]");
                let has_room = it.fetchq_cnt < CROWDED_EVENTS && it.fetchq_size < CROWDED_BYTES;
                if it.leader < 0 {
                    stalls.push(Stall::NoLeader(name()));
                } else if has_room && (it.ls_offset < 0 || it.next_offset < it.ls_offset) {
                    stalls.push(Stall::Unread(name(), it.next_offset));
                }
                if it.stored_offset >= 0 && it.committed_offset < it.stored_offset {
                    stalls.push(Stall::Uncommitted(name(), it.committed_offset));
                }
            }
        }
        stalls
    }
}

/// The current stalls, each with the time when it began; `None` once it has been reported.
#[derive(Default)]
pub struct Stalls(HashMap<Stall, Option<i64>>);

impl Stalls {
    /// Takes the next statistics, and returns the stalls that are to be reported now.
    pub fn step(&mut self, statistics: &Statistics) -> Vec<Stall> {
        let (before, mut due) = (std::mem::take(&mut self.0), Vec::new());
        for stall in statistics.stalls() {
            let mut since = before.get(&stall).copied().unwrap_or(Some(statistics.ts));
            if since.take_if(|since| statistics.ts - *since >= STALL_US).is_some() {
                due.push(stall.clone());
            }
            self.0.insert(stall, since);
        }
        due
    }

    pub fn is_reported(&self, stall: &Stall) -> bool {
        self.0.get(stall) == Some(&None)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the seconds at which something is reported. `change` alters a healthy consumer.
    fn reported(change: impl Fn(i64, &mut Value, &mut Value)) -> Vec<(i64, Stall)> {
        let (mut stalls, mut all) = (Stalls::default(), Vec::new());
        for second in 0..100 {
            let mut group = json!({"state": "up", "join_state": "steady", "assignment_size": 1});
            let mut partition = json!({
                "desired": true, "leader": 1, "hi_offset": 9, "ls_offset": 7, "next_offset": 7,
                "fetchq_cnt": 5, "fetchq_size": 500, "stored_offset": 7, "committed_offset": 7
            });
            change(second, &mut group, &mut partition);
            let topics = json!({"a": {"partitions": {"0": partition}}});
            let text =
                json!({"ts": second * 1_000_000, "cgrp": group, "topics": topics}).to_string();
            let due = stalls.step(&serde_json::from_str(&text).expect("statistics"));
            all.extend(due.into_iter().map(|stall| (second, stall)));
        }
        all
    }

    #[test]
    fn what_has_not_changed_for_half_a_minute_is_reported_once() {
        let name = || "a [0]".to_owned();
        for (field, value, stall) in [
            ("leader", -1, Stall::NoLeader(name())),
            ("next_offset", 3, Stall::Unread(name(), 3)),
            ("ls_offset", -1_001, Stall::Unread(name(), 7)),
            ("committed_offset", -1_001, Stall::Uncommitted(name(), -1_001)),
        ] {
            assert_eq!(reported(|_, _, partition| partition[field] = value.into()), [(30, stall)]);
        }
        let outside = reported(|_, group, _| group["state"] = "query-coord".into());
        assert_eq!(outside, [(30, Stall::OutsideGroup)]);
        let spare = reported(|_, group, _| group["assignment_size"] = 0.into());
        assert_eq!(spare, [(30, Stall::NoPartitions)]);
    }

    #[test]
    fn an_idle_consumer_and_a_slow_one_are_not_reported() {
        assert_eq!(reported(|_, _, _| {}), []);
        let slow = reported(|second, _, partition| {
            (partition["ls_offset"], partition["stored_offset"]) = (999.into(), 999.into());
            partition["next_offset"] = (second / 20).into();
            partition["committed_offset"] = (second / 20).into();
        });
        assert_eq!(slow, []);
        let behind = reported(|_, _, partition| {
            (partition["ls_offset"], partition["fetchq_cnt"]) = (999.into(), 100_000.into());
        });
        assert_eq!(behind, []);
    }

    #[test]
    fn the_queue_that_partitions_share_counts_once() {
        let partition = json!({
            "desired": true, "leader": 1, "hi_offset": 9, "ls_offset": 9, "next_offset": 7,
            "fetchq_cnt": 100, "fetchq_size": 0, "stored_offset": 0, "committed_offset": 0
        });
        let topics = json!({"a": {"partitions": {"0": partition, "1": partition}}});
        let text = json!({"ts": 0, "topics": topics}).to_string();
        assert_eq!(serde_json::from_str::<Statistics>(&text).expect("valid").lag(), Some(104));
    }
}
