//! The times that lack windows, because an operator gave up their files.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::HistoryFile;
use crate::retention::Retention;
use crate::time::Grain;

/// Maximum number of ranges for one grain. Beyond it, the two nearest become one.
const RANGES_MAX: usize = 256;

/// The lost times of one tenant, by grain: sorted ranges of UTC milliseconds that do not touch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostTimes([Vec<Range<i64>>; 3]);

impl LostTimes {
    pub const NONE: &Self = &Self([Vec::new(), Vec::new(), Vec::new()]);

    /// Adds the time of a file of windows.
    pub fn add(&mut self, file: &HistoryFile) {
        self.insert(file.grain, file.from_ms..file.grain.ceil(file.to_ms));
    }

    fn insert(&mut self, grain: Grain, times: Range<i64>) {
        let ranges = &mut self.0[grain as usize];
        ranges.push(times);
        ranges.sort_unstable_by_key(|range| range.start);
        ranges.dedup_by(|next, range| {
            let touches = next.start <= range.end;
            if touches {
                range.end = range.end.max(next.end);
            }
            touches
        });
        let nearest = (1..ranges.len()).min_by_key(|at| ranges[*at].start - ranges[at - 1].end);
        if let Some(at) = nearest.filter(|_| ranges.len() > RANGES_MAX) {
            ranges[at - 1].end = ranges.remove(at).end;
        }
    }

    /// Leaves out the ranges whose windows would all have expired by now.
    #[must_use]
    pub fn unexpired(mut self, retention: &Retention, now_ms: i64) -> Self {
        let kept = [retention.minute_ms, retention.hour_ms, retention.day_ms];
        for (ranges, kept_ms) in self.0.iter_mut().zip(kept) {
            let from_ms = kept_ms.map(|kept_ms| now_ms.saturating_sub_unsigned(kept_ms));
            ranges.retain(|range| Some(range.end) > from_ms);
        }
        self
    }

    /// All ranges, with their grains.
    pub fn iter(&self) -> impl Iterator<Item = (Grain, Range<i64>)> {
        let by_grain = Grain::ALL.into_iter().zip(&self.0);
        by_grain.flat_map(|(grain, ranges)| ranges.iter().map(move |range| (grain, range.clone())))
    }

    /// Whether windows of a grain are missing at any of these times.
    pub fn touch(&self, grain: Grain, times: Range<i64>) -> bool {
        self.within(grain, times).next().is_some()
    }

    /// The parts of some times at which windows of a grain are missing.
    pub fn within(&self, grain: Grain, times: Range<i64>) -> impl Iterator<Item = Range<i64>> {
        let ranges = &self.0[grain as usize];
        let later = &ranges[ranges.partition_point(|range| range.end <= times.start)..];
        let common = later.iter().map(move |of| of.start.max(times.start)..of.end.min(times.end));
        common.take_while(|range| !range.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_list_forgets_no_time() {
        let mut lost = LostTimes::default();
        let starts = || (0..300).map(|n| n * 7 % 300).map(|n| n * n);
        starts().for_each(|start| lost.insert(Grain::Hour, start..start + 2));
        assert_eq!(lost.iter().count(), RANGES_MAX);
        assert!(starts().all(|start| lost.touch(Grain::Hour, start + 1..start + 2)));
        assert!(!lost.touch(Grain::Hour, 10_002..10_201), "distant ranges stay apart");
        assert!(!lost.touch(Grain::Day, 0..1));
    }

    #[test]
    fn a_time_is_forgotten_when_its_last_window_would_have_expired() {
        let mut lost = LostTimes::default();
        [Grain::Minute, Grain::Day].into_iter().for_each(|grain| lost.insert(grain, 0..10));
        let retention = Retention { minute_ms: Some(100), ..Retention::default() };
        let left = |now_ms| Vec::from_iter(lost.clone().unexpired(&retention, now_ms).iter());
        assert_eq!(left(109), [(Grain::Minute, 0..10), (Grain::Day, 0..10)]);
        assert_eq!(left(110), [(Grain::Day, 0..10)]);
    }
}
