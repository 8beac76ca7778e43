//! Records which closed windows were changed afterwards, for example by late events. It can be read
//! without waiting for the lock of the shard.
//!
//! Changes are recorded by metric and day, so that a cache can tell whether an answer about closed
//! windows is still correct. They are also recorded by window, as long as more late events may
//! follow: the watermark does not go back for late events, so answers report separately that these
//! windows are open again.
//!
//! This is not part of the replicated state: counting begins when the process starts, and replicas
//! may differ. Neither is [`RecentLate`], although snapshots keep it.

mod recent;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use hashbrown::HashMap;
use parking_lot::Mutex;
use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::hash::key_hash;
use tallymesh_protocol::key::{MetricKind, encode_key};
use tallymesh_protocol::query::request::{MetricSelector, ShardQuery, TimeRange};
use tallymesh_protocol::time::{DAY_MS, HOUR_MS, MINUTE_MS};

pub use recent::RecentLate;

/// Maximum number of (metric, day) pairs that are tracked. Further changes count for all metrics of
/// their day.
const METRIC_DAYS_MAX: usize = 65_536;
/// Maximum number of days that are tracked. Further changes count for all days.
const DAYS_MAX: usize = 4_096;
/// Maximum number of tracked hours with reopened windows. If there are more, the latest ones are
/// left out.
const OPEN_HOURS_MAX: usize = 4_096;

/// Identifies a metric, or all metrics of a tenant, independently of any shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct MetricMark(u64);

impl MetricMark {
    pub fn new(kind: MetricKind, tenant: &str, metric: &str) -> Self {
        let mut key = Vec::with_capacity(64);
        encode_key(&mut key, kind, tenant, metric, []);
        Self(key_hash(&key) as u64)
    }

    /// Returns the identifier that stands for all metrics of a tenant.
    pub fn every(tenant: &str) -> Self {
        // No metric has an empty name.
        Self::new(MetricKind::Default, tenant, "")
    }

    /// Returns the marks that are affected by a change to a metric.
    pub fn of_change(kind: MetricKind, tenant: &str, metric: &str) -> [Self; 2] {
        [Self::new(kind, tenant, metric), Self::every(tenant)]
    }

    /// Returns the identifiers of all metrics whose changes can affect the answer to a query.
    pub fn all_of(query: &ShardQuery) -> Vec<Self> {
        let mark = |kind, metric: &str| Self::new(kind, &query.tenant, metric);
        match &query.metric {
            MetricSelector::All | MetricSelector::AllDefined => vec![Self::every(&query.tenant)],
            // Some events counted under `__other__` may have this name, which affects the receipt
            // of the answer.
            MetricSelector::Event(name) => {
                vec![mark(MetricKind::Default, name), mark(MetricKind::Default, OTHER)]
            }
            MetricSelector::Defined(name) => vec![mark(MetricKind::Defined, name)],
            MetricSelector::Events(read) => match &read.names {
                None => vec![Self::every(&query.tenant)],
                Some(names) => names
                    .iter()
                    .map(String::as_str)
                    .chain([OTHER])
                    .map(|name| mark(MetricKind::Default, name))
                    .collect(),
            },
        }
    }
}

/// Number of states created or loaded in this process.
static BEGUN: AtomicU64 = AtomicU64::new(0);

/// A bit set of the minutes of an hour.
type Minutes = u64;

/// Start of the first of some minutes, given the number of their hour, UTC milliseconds.
fn first_minute_ms((hour, minutes): (&i64, &Minutes)) -> i64 {
    hour * HOUR_MS + i64::from(minutes.trailing_zeros()) * MINUTE_MS
}

/// Windows of an hour that late rows have reopened.
#[derive(Clone, Copy, Debug)]
struct Reopened {
    minutes: Minutes,
    /// Log time at which they close again if nothing more arrives.
    until_ms: i64,
}

/// Changes of one day.
#[derive(Debug, Default)]
struct Day {
    metrics: HashMap<MetricMark, u64>,
    /// Changes of metrics that are not tracked separately.
    others: u64,
}

#[derive(Debug, Default)]
struct Days {
    by_day: BTreeMap<i64, Day>,
    /// Number of tracked pairs of metric and day.
    metrics: usize,
}

#[derive(Debug, Default)]
pub struct LateChanges {
    /// Changes by the day of the events.
    days: Mutex<Days>,
    /// Changes that may concern any day.
    everywhere: AtomicU64,
    /// Reopened windows by hour since 1970.
    open: Mutex<BTreeMap<i64, Reopened>>,
}

/// Reopened one-minute windows, of one shard or several.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LateWindows(BTreeMap<i64, Minutes>);

impl LateWindows {
    pub fn count(&self) -> u64 {
        self.0.values().map(|minutes| u64::from(minutes.count_ones())).sum()
    }

    /// Start of the oldest window, UTC milliseconds.
    pub fn oldest_ms(&self) -> Option<i64> {
        self.0.first_key_value().map(first_minute_ms)
    }
}

impl LateChanges {
    /// Starts counting for a newly created or loaded state. The counts start at a random number, so
    /// that answers cached from a previous state are not mistaken for current ones.
    pub fn begin() -> Self {
        let number = BEGUN.fetch_add(1, Ordering::Relaxed);
        Self {
            everywhere: AtomicU64::new(key_hash(&number.to_le_bytes()) as u64),
            ..Self::default()
        }
    }

    /// Adds the windows that are open at `now_ms`.
    pub fn add_open(&self, now_ms: i64, windows: &mut LateWindows) {
        let mut open = self.open.lock();
        open.retain(|_, hour| hour.until_ms > now_ms);
        open.iter()
            .for_each(|(hour, reopened)| *windows.0.entry(*hour).or_default() |= reopened.minutes);
    }

    fn reopen(&self, hours: impl Iterator<Item = (i64, Minutes)>, until_ms: i64) {
        let mut open = self.open.lock();
        for (hour, minutes) in hours {
            let reopened = open.entry(hour).or_insert(Reopened { minutes: 0, until_ms });
            reopened.minutes |= minutes;
            reopened.until_ms = reopened.until_ms.max(until_ms);
            if open.len() > OPEN_HOURS_MAX {
                open.pop_last();
            }
        }
    }

    /// A wrapping counter that changes whenever closed windows of one of these metrics change on
    /// the days that `range` touches.
    pub fn count(&self, range: TimeRange, metrics: &[MetricMark]) -> u64 {
        let (first, last) =
            (range.from_ms.div_euclid(DAY_MS), range.to_ms.saturating_sub(1).div_euclid(DAY_MS));
        let of_day = |day: &Day| {
            metrics.iter().filter_map(|metric| day.metrics.get(metric)).sum::<u64>() + day.others
        };
        let in_days: u64 = if first <= last {
            self.days.lock().by_day.range(first..=last).map(|(_, day)| of_day(day)).sum()
        } else {
            0
        };
        in_days.wrapping_add(self.everywhere.load(Ordering::Acquire))
    }

    /// Records that anything may have changed, for example because another state was installed.
    pub fn replaced(&self) {
        self.everywhere.fetch_add(1, Ordering::AcqRel);
    }

    /// Records that closed windows have changed. Each item gives the identifiers of a metric
    /// ([`MetricMark::of_change`]) and a time in the changed hour.
    pub fn changed(&self, hours: impl IntoIterator<Item = ([MetricMark; 2], i64)>) {
        let mut days = self.days.lock();
        let Days { by_day, metrics } = &mut *days;
        for (marks, time_ms) in hours {
            let number = time_ms.div_euclid(DAY_MS);
            if by_day.len() >= DAYS_MAX && !by_day.contains_key(&number) {
                self.replaced();
                continue;
            }
            let day = by_day.entry(number).or_default();
            for mark in marks {
                if let Some(changes) = day.metrics.get_mut(&mark) {
                    *changes += 1;
                } else if *metrics < METRIC_DAYS_MAX {
                    day.metrics.insert(mark, 1);
                    *metrics += 1;
                } else {
                    day.others += 1;
                }
            }
        }
    }
}

/// Collects the late rows of one batch, because rows of the same day usually arrive together.
pub struct LateRows<'a> {
    changes: &'a LateChanges,
    closed_ms: i64,
    until_ms: i64,
    /// Start of the hour that `minutes` refers to.
    hour_ms: i64,
    minutes: Minutes,
    /// Hours before the current one, by number since 1970.
    hours: HashMap<i64, Minutes>,
}

impl<'a> LateRows<'a> {
    /// Creates an empty collector. `closed_ms` is the event time before which windows were closed
    /// when the batch arrived. Windows that the batch reopens stay open until `until_ms`.
    pub fn new(changes: &'a LateChanges, closed_ms: i64, until_ms: i64) -> Self {
        Self { changes, closed_ms, until_ms, hour_ms: 0, minutes: 0, hours: HashMap::new() }
    }

    #[inline]
    pub fn note(&mut self, time_ms: i64) {
        if time_ms < self.closed_ms {
            self.note_open(time_ms);
        }
    }

    fn note_open(&mut self, time_ms: i64) {
        let mut within_ms = time_ms.wrapping_sub(self.hour_ms) as u64;
        if within_ms >= HOUR_MS as u64 {
            self.leave_hour();
            self.hour_ms = time_ms - time_ms.rem_euclid(HOUR_MS);
            within_ms = (time_ms - self.hour_ms) as u64;
        }
        self.minutes |= 1 << (within_ms / MINUTE_MS as u64);
    }

    /// Publishes the rows, and returns the start of the oldest minute that has one.
    pub fn finish(mut self) -> Option<i64> {
        self.leave_hour();
        self.hours.iter().min().map(first_minute_ms)
    }

    fn leave_hour(&mut self) {
        if self.minutes != 0 {
            *self.hours.entry(self.hour_ms.div_euclid(HOUR_MS)).or_default() |=
                std::mem::take(&mut self.minutes);
        }
    }
}

impl Drop for LateRows<'_> {
    fn drop(&mut self) {
        self.leave_hour();
        if !self.hours.is_empty() {
            self.changes.reopen(self.hours.drain(), self.until_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn days(from: i64, to: i64) -> TimeRange {
        TimeRange { from_ms: from * DAY_MS, to_ms: to * DAY_MS }
    }

    fn marks(metric: &str) -> [MetricMark; 2] {
        MetricMark::of_change(MetricKind::Default, "default", metric)
    }

    #[test]
    fn only_late_changes_that_concern_a_query_count() {
        let changes = LateChanges::default();
        let ([a, every], [b, _], [c, _]) = (marks("a"), marks("b"), marks("c"));
        let theirs = MetricMark::of_change(MetricKind::Default, "other", "a");
        changes.changed([
            (marks("a"), 3 * DAY_MS),
            (marks("b"), 3 * DAY_MS + HOUR_MS),
            (marks("a"), 5 * DAY_MS),
            (marks("b"), -1),
        ]);
        changes.changed([(theirs, 3 * DAY_MS)]);
        assert_eq!(
            [days(3, 4), days(3, 6), days(4, 5), days(10, 12), days(-1, 0)]
                .map(|r| changes.count(r, &[every])),
            [2, 3, 0, 0, 1]
        );
        assert_eq!(
            changes.count(TimeRange { from_ms: 5 * DAY_MS + 7, to_ms: 5 * DAY_MS + 8 }, &[every]),
            1,
            "the whole day counts"
        );
        let counts = [&[a][..], &[b], &[a, b], &[c], &theirs[..1], &theirs[1..]]
            .map(|metrics| changes.count(days(3, 6), metrics));
        assert_eq!(counts, [2, 1, 3, 0, 1, 1]);
    }

    #[test]
    fn replacing_a_state_changes_the_counts_of_late_changes() {
        let [one, other] = [(); 2].map(|()| LateChanges::begin().count(days(0, 1), &[]));
        assert!(one.abs_diff(other) > 1 << 32, "{one} {other}");
    }

    #[test]
    fn beyond_the_limits_late_changes_count_for_all_days_and_metrics() {
        let changes = LateChanges::default();
        // The tenant's own identifier takes up one of the tracked slots.
        changes.changed((1..METRIC_DAYS_MAX).map(|n| (marks(&n.to_string()), 0)));
        let count = |metric: &str, range| changes.count(range, &marks(metric)[..1]);
        assert_eq!((count("1", days(0, 1)), count("one more", days(0, 1))), (1, 0));
        changes.changed([(marks("one more"), 0)]);
        assert_eq!(["one more", "none"].map(|metric| count(metric, days(0, 1))), [1, 1]);
        changes.changed((1..=DAYS_MAX as i64).map(|day| (marks("a"), day * DAY_MS)));
        assert_eq!(changes.days.lock().by_day.len(), DAYS_MAX);
        // Neither mark is tracked there, and the last day is not either.
        assert_eq!([days(1, 2), days(9_000, 9_001)].map(|range| count("none", range)), [3, 1]);
        changes.replaced();
        assert_eq!(count("a", days(9_000, 9_001)), 2);
    }

    #[test]
    fn reopened_windows_close_after_the_lateness_without_late_events() {
        let changes = LateChanges::default();
        let note = |log_time_ms: i64, times: &[i64]| {
            let mut rows = LateRows::new(&changes, 10 * DAY_MS, log_time_ms + 100);
            times.iter().for_each(|time_ms| rows.note(*time_ms));
        };
        let open = |now_ms: i64| {
            let mut windows = LateWindows::default();
            changes.add_open(now_ms, &mut windows);
            (windows.count(), windows.oldest_ms())
        };
        assert_eq!(open(0), (0, None));
        note(1_000, &[DAY_MS, DAY_MS + 59_999, DAY_MS + MINUTE_MS, 3 * DAY_MS, 11 * DAY_MS]);
        note(1_050, &[-1, DAY_MS]);
        assert_eq!(open(1_050), (4, Some(-MINUTE_MS)));
        assert_eq!(open(1_100), (3, Some(-MINUTE_MS)), "the third day had its last row at 1000");
        assert_eq!(open(1_150), (0, None));
        note(2_000, &(0..=OPEN_HOURS_MAX as i64).map(|hour| -hour * HOUR_MS).collect::<Vec<_>>());
        assert_eq!(open(2_000), (OPEN_HOURS_MAX as u64, Some(-(OPEN_HOURS_MAX as i64) * HOUR_MS)));
    }
}
