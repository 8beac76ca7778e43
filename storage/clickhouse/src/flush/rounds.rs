//! Schedules the comparison of ClickHouse with the shards, in rounds. A round covers all windows of
//! the shards, one month of one grain at a time, newest first. If a range is too large for
//! ClickHouse, shorter ranges are used from then on. An interrupted round resumes where it stopped.
//! A month without differences is skipped in the next round, unless its files in ClickHouse have
//! changed. A range that ClickHouse keeps refusing is left to the next round.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::{DAY_MS, Grain, HOUR_MS, rfc3339};

use super::MetricHour;
use crate::compare::Stretch;

/// Maximum number of written hours that are remembered during a comparison. Beyond it, every hour
/// counts as written.
const WRITTEN_MAX: usize = 65_536;
/// After this many refusals in a row, each refused range is skipped, until one can be compared.
pub(super) const REFUSALS_MAX: u32 = 3;

/// A month of one grain that has windows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Month {
    pub stretch: Stretch,
    /// Fingerprint of the data in ClickHouse, which changes with every write, merge and deletion
    /// there. `None` if it is not available.
    pub files: Option<u64>,
}

/// A month without differences.
#[derive(Debug)]
struct UnchangedMonth {
    to_ms: i64,
    files: u64,
    shards: BTreeSet<ShardId>,
}

#[derive(Debug, Default)]
pub(super) struct Rounds {
    /// The remaining ranges of the current round, in reverse order, so that the next one is at the
    /// end.
    left: Option<Vec<Stretch>>,
    pub is_busy: bool,
    /// Hours that were written since the current comparison began. The comparison may have missed
    /// these writes.
    written: BTreeSet<(ShardId, MetricHour)>,
    pub retry_ms: i64,
    /// Why the last attempt failed.
    pub failure: Option<String>,
    /// Number of refusals since a range was last compared.
    refusals: u32,
    /// Which range was last skipped, and why. It stays until a round has skipped none.
    pub skipped: Option<String>,
    /// Whether that happened in the current round.
    pub has_skipped: bool,
    /// Months without differences, by grain and start. Nothing has been written to them since.
    unchanged: BTreeMap<(Grain, i64), UnchangedMonth>,
    /// Maximum length of a range that is compared at once, by grain. A month if there is no entry.
    longest_ms: BTreeMap<Grain, i64>,
}

impl Rounds {
    pub fn is_on(&self) -> bool {
        self.left.is_some()
    }

    pub fn left(&self) -> usize {
        self.left.as_ref().map_or(0, Vec::len)
    }

    /// Starts a round for these shards.
    pub fn begin(&mut self, mut months: Vec<Month>, shards: &BTreeSet<ShardId>) {
        self.end();
        self.has_skipped = false;
        // Hours are compared first, because writing them also repairs their minutes and days.
        months.sort_by_key(|Month { stretch, .. }| (stretch.from_ms, stretch.grain == Grain::Hour));
        let mut left = Vec::new();
        for Month { stretch, files } in months {
            let place = (stretch.grain, stretch.from_ms);
            let known = self.unchanged.get(&place);
            if known
                .is_some_and(|known| Some(known.files) == files && known.shards.is_superset(shards))
            {
                continue;
            }
            // The month counts as unchanged from here on, until a difference is found or something
            // is written.
            self.unchanged.remove(&place);
            if let Some(files) = files {
                self.unchanged.insert(
                    place,
                    UnchangedMonth { to_ms: stretch.to_ms, files, shards: shards.clone() },
                );
            }
            left.extend(cut(stretch, self.longest_ms.get(&stretch.grain).copied()));
        }
        self.left = Some(left);
    }

    /// Returns the next range to compare, or `None` if the round is over.
    pub fn next(&self) -> Option<Stretch> {
        self.left.as_ref()?.last().copied()
    }

    /// Starts the comparison of the next range.
    pub fn go_on(&mut self) {
        self.is_busy = true;
        self.written.clear();
    }

    pub fn note_written(&mut self, shard: ShardId, hour: MetricHour) {
        if self.is_busy && self.written.len() < WRITTEN_MAX {
            self.written.insert((shard, hour));
        }
    }

    /// Whether any of these hours may have been written since the comparison began.
    pub fn was_written(&self, shard: ShardId, hours: &Range<MetricHour>) -> bool {
        self.written.len() >= WRITTEN_MAX
            || self.written.range((shard, hours.start)..(shard, hours.end)).next().is_some()
    }

    pub fn end(&mut self) {
        for stretch in self.left.take().into_iter().flatten() {
            self.mark_changed(stretch.from_ms);
        }
    }

    /// Records that the range was compared up to `rest_ms`, or completely if that is `None`.
    pub fn compared(&mut self, rest_ms: Option<i64>) {
        (self.failure, self.retry_ms, self.refusals) = (None, i64::MIN, 0);
        let Some(left) = &mut self.left else { return };
        if let (Some(stretch), Some(rest_ms)) = (left.pop(), rest_ms)
            && rest_ms < stretch.to_ms
        {
            left.push(Stretch { from_ms: rest_ms, ..stretch });
        }
    }

    /// Handles a range that was too large for ClickHouse: it is split, or counts as refused.
    pub fn too_much(&mut self, why: String, retry_ms: i64) {
        let shorter = self.next().and_then(|stretch| {
            let length_ms = stretch.to_ms - stretch.from_ms;
            let shorter_ms = if length_ms > DAY_MS { DAY_MS } else { HOUR_MS };
            (length_ms > shorter_ms && shorter_ms >= stretch.grain.ms())
                .then_some((stretch.grain, shorter_ms))
        });
        let Some((grain, length_ms)) = shorter else { return self.refused(why, retry_ms) };
        self.longest_ms.insert(grain, length_ms);
        let left = self.left.take().unwrap_or_default();
        let parts = left
            .into_iter()
            .flat_map(|stretch| cut(stretch, (stretch.grain == grain).then_some(length_ms)));
        self.left = Some(parts.collect());
    }

    /// Handles a refusal. The round goes on at `retry_ms`, with this range or the next.
    pub fn refused(&mut self, why: String, retry_ms: i64) {
        self.refusals = self.refusals.saturating_add(1);
        if self.refusals >= REFUSALS_MAX
            && let Some(stretch) = self.left.as_mut().and_then(Vec::pop)
        {
            self.mark_changed(stretch.from_ms);
            let (from, to) = (rfc3339(stretch.from_ms), rfc3339(stretch.to_ms));
            self.skipped = Some(format!("rollups from {from} to {to} were skipped: {why}"));
            self.has_skipped = true;
        }
        self.failed(why, retry_ms);
    }

    pub fn failed(&mut self, why: String, retry_ms: i64) {
        (self.failure, self.retry_ms) = (Some(why), retry_ms);
    }

    /// Records that this hour has changed or may have changed since its month was compared.
    pub fn mark_changed(&mut self, hour_ms: i64) {
        for grain in Grain::ALL {
            let month = self.unchanged.range((grain, i64::MIN)..=(grain, hour_ms)).next_back();
            if let Some(place) =
                month.filter(|(_, month)| hour_ms < month.to_ms).map(|(place, _)| *place)
            {
                self.unchanged.remove(&place);
            }
        }
    }

    /// Records that anything may have changed.
    pub fn mark_all_changed(&mut self) {
        self.unchanged.clear();
    }

    /// Forgets a shard that another node leads now.
    pub fn forget(&mut self, shard: ShardId) {
        for month in self.unchanged.values_mut() {
            month.shards.remove(&shard);
        }
    }
}

/// Splits a time range into ranges of at most `longest_ms`.
fn cut(stretch: Stretch, longest_ms: Option<i64>) -> impl Iterator<Item = Stretch> {
    let longest_ms =
        longest_ms.unwrap_or(i64::MAX).min(stretch.to_ms.saturating_sub(stretch.from_ms)).max(1);
    let starts = (stretch.from_ms..stretch.to_ms).step_by(longest_ms as usize);
    starts.map(move |from_ms| Stretch {
        from_ms,
        to_ms: from_ms.saturating_add(longest_ms).min(stretch.to_ms),
        ..stretch
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn month(start: i64, files: u64) -> Month {
        Month {
            stretch: Stretch {
                grain: Grain::Hour,
                from_ms: start * 30 * DAY_MS,
                to_ms: (start + 1) * 30 * DAY_MS,
            },
            files: Some(files),
        }
    }

    #[test]
    fn months_with_the_same_files_are_compared_once() {
        let (mut rounds, shards) = (Rounds::default(), BTreeSet::from([ShardId(0), ShardId(1)]));
        rounds.begin(vec![month(0, 7), month(1, 8)], &shards);
        assert_eq!(
            (rounds.left(), rounds.next()),
            (2, Some(month(1, 8).stretch)),
            "the newest first"
        );
        rounds.compared(None);
        rounds.mark_changed(45 * DAY_MS);
        rounds.compared(None);
        assert!(rounds.is_on() && rounds.next().is_none());
        for (months, shards, left) in [
            (vec![month(0, 7), month(1, 8)], shards.clone(), vec![1]),
            (vec![month(0, 6), month(1, 8)], shards.clone(), vec![0]),
            (vec![month(0, 6), month(1, 8)], BTreeSet::from([ShardId(2)]), vec![0, 1]),
        ] {
            rounds.begin(months, &shards);
            assert_eq!(
                rounds
                    .left
                    .iter()
                    .flatten()
                    .map(|stretch| stretch.from_ms / (30 * DAY_MS))
                    .collect::<Vec<_>>(),
                left
            );
            left.iter().for_each(|_| rounds.compared(None));
        }
        rounds.forget(ShardId(2));
        rounds.begin(vec![month(0, 6)], &BTreeSet::from([ShardId(2)]));
        assert_eq!(rounds.left(), 1, "others wrote it meanwhile");
        rounds.compared(None);
        rounds.mark_all_changed();
        rounds.begin(vec![month(0, 6)], &BTreeSet::new());
        assert_eq!(rounds.left(), 1);
    }

    #[test]
    fn hours_come_before_minutes_that_are_compared_in_parts() {
        let hours = month(0, 1);
        let minutes = Month { stretch: Stretch { grain: Grain::Minute, ..hours.stretch }, ..hours };
        let mut rounds = Rounds::default();
        rounds.begin(vec![minutes], &BTreeSet::new());
        rounds.too_much("slow".to_owned(), 0);
        rounds.begin(vec![hours, minutes], &BTreeSet::new());
        assert_eq!((rounds.left(), rounds.next()), (31, Some(hours.stretch)));
    }

    #[test]
    fn ranges_that_are_too_large_are_compared_in_parts_from_then_on() {
        let mut rounds = Rounds::default();
        rounds.begin(vec![month(0, 1)], &BTreeSet::new());
        rounds.too_much("slow".to_owned(), 0);
        assert_eq!(
            (rounds.left(), rounds.next().map(|stretch| stretch.from_ms)),
            (30, Some(29 * DAY_MS))
        );
        rounds.compared(Some(29 * DAY_MS + HOUR_MS));
        assert_eq!(
            (rounds.left(), rounds.next().map(|stretch| stretch.from_ms)),
            (30, Some(29 * DAY_MS + HOUR_MS)),
            "it goes on there"
        );
        rounds.too_much("slow".to_owned(), 0);
        assert_eq!((rounds.left(), rounds.failure.is_none()), (29 * 24 + 23, true));
        rounds.too_much("slow".to_owned(), 0);
        assert_eq!(
            (rounds.left(), rounds.failure.as_deref()),
            (29 * 24 + 23, Some("slow")),
            "an hour is the least"
        );
        rounds.begin(vec![month(1, 1)], &BTreeSet::new());
        assert_eq!(rounds.left(), 720);
    }
}
