//! Replays: the windows of a metric are recomputed from raw events. These are the log entries by
//! which a shard first builds the new windows beside the old ones, and then replaces the old ones.
//!
//! ```text
//! Begin -- Count, Count, ... -- Whole -- Swap
//! ```
//!
//! From `Begin` on the shard counts new events of the metric twice: into the old and into the new
//! windows. The leader of the shard reads the events that had arrived before, and adds them with
//! `Count`. So every event is in the new windows exactly once. Queries see them only after `Swap`.
//!
//! Events are deleted in the same way: all metrics with such events are recomputed without them,
//! `Take` lists the events, and `Swap` deletes them. When a person is erased, no metric is
//! recomputed, and the counts stay.

pub mod deleted;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::log_format::{
    FORMAT_ANEW, FORMAT_HOLDERS, FORMAT_JOURNEYS, FORMAT_PASSES, FORMAT_REPLAY, FORMAT_RESCHEDULE,
    FORMAT_TAKEN,
};
use crate::history::OfMetric;
use crate::time::{DAY_MS, Grain};

/// Maximum number of day ranges in one replay. The next constant limits the total number of days.
pub const STRETCHES_MAX: usize = 4_096;
pub const DAYS_MAX: u64 = 4_096;

/// A range of whole days in UTC, as milliseconds. The end is exclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Days {
    pub from_ms: i64,
    pub to_ms: i64,
}

impl Days {
    /// The days that a replay can cover if it is given no range.
    pub fn latest(now_ms: i64) -> Self {
        // Clients in other time zones, or with a fast clock, may have sent events dated tomorrow.
        Self::longest_until(Grain::Day.floor(now_ms) + 2 * DAY_MS)
    }

    /// As many days as one replay can cover, up to the start of a day.
    pub(crate) fn longest_until(to_ms: i64) -> Self {
        Self { from_ms: to_ms - DAYS_MAX as i64 * DAY_MS, to_ms }
    }

    pub fn contains(&self, time_ms: i64) -> bool {
        (self.from_ms..self.to_ms).contains(&time_ms)
    }

    /// Number of days.
    pub fn count(&self) -> u64 {
        (self.to_ms.saturating_sub(self.from_ms) / DAY_MS).max(0) as u64
    }
}

/// Combines days, given by their starts, into ranges.
pub fn stretches_of(starts: &BTreeSet<i64>) -> Vec<Days> {
    let mut days: Vec<Days> = Vec::new();
    for &from_ms in starts {
        match days.last_mut().filter(|last| last.to_ms == from_ms) {
            Some(last) => last.to_ms = from_ms + DAY_MS,
            None => days.push(Days { from_ms, to_ms: from_ms + DAY_MS }),
        }
    }
    days
}

/// Whether a time is within one of some sorted ranges.
pub fn is_within(days: &[Days], time_ms: i64) -> bool {
    days.get(days.partition_point(|stretch| stretch.to_ms <= time_ms))
        .is_some_and(|stretch| stretch.contains(time_ms))
}

/// The windows to recompute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayOf {
    /// Unique number of the replay.
    pub number: u64,
    pub tenant: String,
    /// Name of a defined metric.
    pub metric: String,
    /// A shard whose definitions are older than this version does not start the replay.
    pub definitions_version: u64,
    /// The ranges of days, sorted and with gaps between them.
    pub days: Vec<Days>,
    /// All metrics from which events are deleted. Empty if only `metric` is recomputed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub metrics: Vec<OfMetric>,
}

impl ReplayOf {
    /// All metrics that are recomputed.
    pub fn all(&self) -> Vec<OfMetric> {
        if !self.metrics.is_empty() {
            return self.metrics.clone();
        }
        vec![OfMetric {
            tenant: self.tenant.clone(),
            metric: self.metric.clone(),
            is_defined: true,
        }]
    }

    /// Whether the ranges are valid: they consist of whole days and are in order. A window of any
    /// grain is then either completely inside a range or completely outside.
    pub fn is_sound(&self) -> bool {
        let is_whole = |days: &Days| {
            days.from_ms < days.to_ms && days.from_ms % DAY_MS == 0 && days.to_ms % DAY_MS == 0
        };
        (1..=STRETCHES_MAX).contains(&self.days.len())
            && self.days.iter().all(is_whole)
            && self.days.is_sorted_by(|one, next| one.to_ms < next.from_ms)
            && self.days.iter().map(Days::count).fold(0, u64::saturating_add) <= DAYS_MAX
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplayStep {
    /// Precedes a deletion. The numbers of earlier deleted events are listed under their own day,
    /// and days that are no longer needed are dropped. It belongs to no attempt.
    Release,
    Begin(ReplayOf),
    /// Adds rows computed from earlier events. They follow the entry as an encoded
    /// [`crate::event::batch::ShardBatch`]. The entries that carry a replay's data (its pieces) are
    /// numbered from 0, so that a duplicate can be ignored.
    Count {
        piece: u64,
    },
    /// Lists earlier events to be deleted, as [`deleted::DeletedEvents`] after the entry. Shares
    /// its sequence of piece numbers with `Count`.
    Take {
        piece: u64,
        /// The days of these events. The first piece lists the days of all pieces.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        days: Vec<Days>,
    },
    /// Lists journey rows to be deleted, as a [`crate::parcel::Parcel`] after the entry. Shares its
    /// sequence of piece numbers with `Count`.
    TakeRows {
        piece: u64,
        /// The [generation](crate::shard_settings::JourneySettings::generation) of the rows.
        generation: u64,
    },
    /// All pieces have been sent.
    Whole {
        pieces: u64,
    },
    /// Replaces the old windows by the new ones, unless some old windows have been moved in the
    /// meantime, which `moves` detects.
    Swap {
        tenant: String,
        metric: String,
        moves: u64,
        /// History files that contain only replaced windows, and can be dropped.
        files: Vec<String>,
        /// History files that also contain other windows. The replaced windows are ignored from now
        /// on, and are removed when the file is rewritten.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        parts: Vec<String>,
        /// See [`ReplayOf::metrics`].
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        metrics: Vec<OfMetric>,
        /// The files of raw events that may hold deleted events, and have to be rewritten. `None`
        /// stands for all files with events of the same days.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        holders: Option<Vec<String>>,
        /// Whether to work out again when the remaining windows are sealed and rolled up. Without
        /// this, a replica that loads a snapshot may do so at other times than the rest.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        reschedules: bool,
    },
    /// Cancels the replay.
    GiveUp {
        number: u64,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayEntry {
    /// Number of the attempt. It changes whenever a leader starts over, so that entries of an
    /// earlier leader are ignored.
    pub attempt: u64,
    pub step: ReplayStep,
}

impl ReplayEntry {
    /// The first log format that supports this entry.
    pub fn format(&self) -> u16 {
        match &self.step {
            ReplayStep::Release => FORMAT_PASSES,
            ReplayStep::Swap { reschedules: true, .. } => FORMAT_RESCHEDULE,
            // An older build would mark other files, and its state would differ.
            ReplayStep::Swap { holders: Some(_), .. } => FORMAT_HOLDERS,
            ReplayStep::Begin(ReplayOf { metrics, .. }) | ReplayStep::Swap { metrics, .. }
                if !metrics.is_empty() =>
            {
                FORMAT_TAKEN
            }
            ReplayStep::Take { .. } => FORMAT_TAKEN,
            ReplayStep::TakeRows { .. } => FORMAT_JOURNEYS,
            ReplayStep::Swap { files, parts, .. } if !(files.is_empty() && parts.is_empty()) => {
                FORMAT_ANEW
            }
            _ => FORMAT_REPLAY,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Entries with these texts exist in logs. Never edit them.
    #[test]
    fn a_swap_needs_format_20_only_if_it_names_holders() {
        let of = |holders, format, rest: &str| {
            let step = ReplayStep::Swap {
                tenant: "t".into(),
                metric: String::new(),
                moves: 3,
                files: Vec::new(),
                parts: Vec::new(),
                metrics: Vec::new(),
                holders,
                reschedules: false,
            };
            let entry = ReplayEntry { attempt: 1, step };
            let start = r#"{"attempt":1,"step":{"swap":{"tenant":"t","metric":"","moves":3,"#;
            let text = [start, rest].concat();
            assert_eq!(serde_json::to_string(&entry).expect("writes"), text);
            assert_eq!(serde_json::from_str::<ReplayEntry>(&text).expect("reads"), entry);
            assert_eq!(entry.format(), format);
        };
        of(None, 13, r#""files":[]}}}"#);
        of(Some(Vec::new()), 20, r#""files":[],"holders":[]}}}"#);
        of(Some(vec!["a".into()]), 20, r#""files":[],"holders":["a"]}}}"#);
    }

    #[test]
    fn a_swap_that_reschedules_needs_format_23() {
        let text = concat!(
            r#"{"attempt":1,"step":{"swap":{"tenant":"t","metric":"","moves":3,"#,
            r#""files":[],"holders":[],"reschedules":true}}}"#
        );
        let entry: ReplayEntry = serde_json::from_str(text).expect("reads");
        assert_eq!(serde_json::to_string(&entry).expect("writes"), text);
        assert_eq!(entry.format(), 23);
    }

    #[test]
    fn a_release_needs_format_25() {
        let text = r#"{"attempt":1,"step":"release"}"#;
        let entry: ReplayEntry = serde_json::from_str(text).expect("reads");
        assert_eq!(serde_json::to_string(&entry).expect("writes"), text);
        assert_eq!(entry.format(), 25);
    }

    #[test]
    fn days_of_a_replay_are_whole_and_ordered() {
        let days = |from: i64, to: i64| Days { from_ms: from * DAY_MS, to_ms: to * DAY_MS };
        let of = |days: Vec<Days>| ReplayOf {
            number: 1,
            tenant: String::new(),
            metric: String::new(),
            definitions_version: 1,
            days,
            metrics: Vec::new(),
        };
        let some = vec![days(-1, 2), days(3, 4)];
        assert_eq!(stretches_of(&[3, 0, -1, 1].map(|day| day * DAY_MS).into()), some);
        assert_eq!(some.iter().map(Days::count).sum::<u64>(), 4);
        assert_eq!(
            [-2, -1, 1, 2, 3, 4].map(|day| is_within(&some, day * DAY_MS)),
            [false, true, true, false, true, false]
        );
        assert!(of(some).is_sound());
        for odd in [
            vec![],
            vec![days(1, 1)],
            vec![days(1, 2), days(2, 3)],
            vec![days(3, 4), days(1, 2)],
            vec![Days { from_ms: 1, to_ms: DAY_MS }],
            vec![days(0, 5_000)],
        ] {
            assert!(!of(odd.clone()).is_sound(), "{odd:?}");
        }
    }
}
