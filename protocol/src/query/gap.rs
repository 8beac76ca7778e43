//! Gaps in an answer: times whose files somebody moved to an archive, such as Glacier, from which
//! they cannot be read until they are restored, and times whose files were given up.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::request::{ScanPlan, Slice};
use crate::error::{ErrorCode, Problem};
use crate::history::{HistoryFile, LostTimes};
use crate::time::Grain;

/// Maximum number of gaps that an answer lists.
pub const GAPS_MAX: usize = 64;

/// The parameter that decides whether an answer may have gaps.
const PARAMETER: &str = "partial";

/// A time for which data is missing, because its files were archived.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub struct Gap {
    /// Start of the gap.
    #[serde(rename = "from", with = "time_text")]
    #[schema(value_type = String, format = DateTime)]
    pub from_ms: i64,
    /// End of the gap, exclusive.
    #[serde(rename = "to", with = "time_text")]
    #[schema(value_type = String, format = DateTime)]
    pub to_ms: i64,
    /// The shell command that brings the file back.
    pub restore: String,
    /// Number of files: 1, except in the last entry of a full list. That one spans all remaining
    /// files, and its command restores the first of them.
    pub files: u32,
}

impl Gap {
    /// What a plan lacks without a file. `None` if it reads nothing of that file.
    pub fn of(file: &HistoryFile, plan: &ScanPlan, restore: &str) -> Option<Self> {
        let is_read = |slice: &&Slice| {
            (file.is_raw() || slice.grain == file.grain)
                && slice.from_ms < file.to_ms
                && file.from_ms < slice.to_ms
        };
        let first = plan.slices.iter().find(is_read)?;
        let last = plan.slices.iter().rfind(is_read)?;
        // A file tells when its windows start, and the last one lasts for a grain.
        let grain = if file.is_raw() { Grain::Minute } else { file.grain };
        Some(Self {
            from_ms: grain.floor(file.from_ms).max(first.from_ms),
            to_ms: grain.ceil(file.to_ms).min(last.to_ms),
            restore: restore.to_owned(),
            files: 1,
        })
    }
}

/// The lost times that a plan reads.
pub fn lost_in(plan: &ScanPlan, lost: &LostTimes) -> impl Iterator<Item = Range<i64>> {
    plan.slices.iter().flat_map(|slice| lost.within(slice.grain, slice.from_ms..slice.to_ms))
}

/// Sorts gaps by time and shortens the list to `entries_max`. It still covers all of them.
pub fn bounded(mut gaps: Vec<Gap>, entries_max: usize) -> Vec<Gap> {
    gaps.sort_unstable();
    gaps.dedup();
    let rest = gaps.split_off(gaps.len().min(entries_max.max(1)));
    if let Some(last) = gaps.last_mut() {
        for gap in rest {
            last.to_ms = last.to_ms.max(gap.to_ms);
            last.files = last.files.saturating_add(gap.files);
        }
    }
    gaps
}

/// For each step of a plan, whether a gap reaches into it.
pub(super) fn steps_touched(gaps: &[Gap], plan: &ScanPlan) -> Vec<bool> {
    let mut touched = vec![false; plan.buckets as usize];
    for gap in gaps {
        let first = plan.slices.partition_point(|slice| slice.to_ms <= gap.from_ms);
        for slice in plan.slices[first..].iter().take_while(|slice| slice.from_ms < gap.to_ms) {
            if let Some(step) = touched.get_mut(slice.bucket as usize) {
                *step = true;
            }
        }
    }
    touched
}

/// Marks the problem of a shard that could answer if the query allowed gaps.
pub fn offer(problem: Problem) -> Problem {
    problem.field(PARAMETER)
}

/// Whether a problem was marked by [`offer`], which also shows that its node knows about gaps.
pub fn is_offered(problem: &Problem) -> bool {
    problem.code == ErrorCode::ShardUnavailable && problem.field.as_deref() == Some(PARAMETER)
}

/// UTC milliseconds as RFC 3339.
mod time_text {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(ms: &i64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&crate::time::rfc3339(*ms))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i64, D::Error> {
        let time = String::deserialize(deserializer)?.parse::<jiff::Timestamp>();
        time.map(|time| time.as_millisecond()).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::{DAY_MS, HOUR_MS};

    #[test]
    fn a_full_list_still_covers_every_gap() {
        let gap = |from_ms, to_ms, files| Gap { from_ms, to_ms, restore: String::new(), files };
        let all = vec![gap(4, 9, 1), gap(0, 1, 1), gap(5, 6, 2), gap(2, 3, 1), gap(0, 1, 1)];
        assert_eq!(bounded(all, 2), [gap(0, 1, 1), gap(2, 9, 4)]);
        assert!(bounded(Vec::new(), 2).is_empty());
    }

    #[test]
    fn a_gap_is_what_the_plan_reads_of_the_file() {
        let file = HistoryFile {
            tenant: "default".to_owned(),
            grain: Grain::Hour,
            from_ms: 0,
            to_ms: 5 * HOUR_MS + 1,
            name: String::new(),
            bytes: 1,
            sha256: String::new(),
            windows: 1,
            events: 1,
            merges: 0,
            arrived_ms: None,
        };
        let gap = |grain| {
            let slices = vec![Slice { from_ms: 2 * HOUR_MS, to_ms: DAY_MS, grain, bucket: 0 }];
            Gap::of(&file, &ScanPlan { slices, buckets: 1 }, "").map(|gap| gap.from_ms..gap.to_ms)
        };
        assert_eq!((gap(Grain::Hour), gap(Grain::Minute)), (Some(2 * HOUR_MS..6 * HOUR_MS), None));
    }
}
