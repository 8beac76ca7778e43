//! Compares one day of a shard with ClickHouse: first as a whole, and window by window only if that
//! differs.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use tallymesh_clickhouse::compare::{MetricName, Stretch, Sums};
use tallymesh_clickhouse::contents::{self, Content, Held, Window};
use tallymesh_clickhouse::flush::Differing;
use tallymesh_protocol::key::MetricKind;
use tallymesh_protocol::query::audit::{Difference, Layer};
use tallymesh_protocol::time::{Grain, rfc3339};

use super::{ShardComparison, refused};
use crate::clickhouse::Export;
use crate::clickhouse::count::{CONTENT, Counted, Names, count};
use crate::lake::Feeder;

/// How many windows are compared one by one at a time, unless more have the same start. Each takes
/// about 250 bytes then, with its row from ClickHouse.
const DETAIL_WINDOWS_MAX: u64 = 240_000;
/// Maximum number of hours, over all metrics, that an audit schedules for rewriting. The next
/// regular comparison finds the rest.
const REWRITTEN_MAX: usize = 4_096;

const ADVICE_MISSING: &str = "Nothing: the data is being written again. Repeat the audit in a \
                              minute. If it still differs, /health shows the error of ClickHouse.";
const ADVICE_SURPLUS: &str =
    "Find out who else writes to this table: it belongs to Tallymesh alone.";

/// Events in the windows of one metric and hour (or day), here and in ClickHouse.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct EventCounts {
    ours: u64,
    theirs: u64,
    differs: bool,
    /// Whether some window has the same number of events, but different values or users.
    is_odd: bool,
}

/// Event counts by start time and metric. The metric is `None` if the shard does not know it.
type ByMetric = BTreeMap<(i64, Option<u32>), EventCounts>;

/// A day, and what ClickHouse has of it.
pub struct Day {
    pub stretch: Stretch,
    /// Only windows that lie wholly in this time are reported.
    pub within: Range<i64>,
    pub sums: Sums,
    pub held: Held,
}

impl Day {
    /// The starts of the windows that are reported.
    fn starts(&self) -> Range<i64> {
        self.within.start..self.within.end - self.stretch.grain.ms() + 1
    }
}

/// What a shard has of a day.
#[derive(Default)]
struct Summary {
    sums: Sums,
    content: Content,
    windows_by_start: BTreeMap<i64, u64>,
    /// Of the windows that are reported.
    events_by_metric: BTreeMap<u32, u64>,
}

impl Export {
    pub(super) async fn look_at_day(
        &self,
        feeder: &mut Feeder,
        day: &Day,
        looked: &mut ShardComparison,
    ) -> Result<(), String> {
        let (grain, starts) = (day.stretch.grain, day.starts());
        let add = move |ours: &mut Summary, window: Counted| {
            ours.sums.add(window.row_key, window.events);
            ours.content.join(&window.content);
            *ours.windows_by_start.entry(window.start_ms).or_default() += 1;
            if starts.contains(&window.start_ms) {
                *ours.events_by_metric.entry(window.metric).or_default() += window.events;
            }
        };
        let Names { shard, keys, .. } = &looked.names;
        let (_, ours) =
            count(feeder, *shard, Some(keys), day.stretch, CONTENT, Summary::default(), add)
                .await?;
        if ours.sums != day.sums || !ours.content.is_held_as(&day.held) {
            let pieces = pieces(day.stretch, &ours.windows_by_start, day.sums.windows);
            return self.look_at_windows(feeder, day, pieces, looked).await;
        }
        let by_metric = ours.events_by_metric.into_iter();
        let events: u64 =
            by_metric.map(|(metric, events)| looked.reported_events(grain, metric, events)).sum();
        let reported = ours.windows_by_start.iter().filter(|(ms, _)| day.starts().contains(ms));
        looked.rows += reported.map(|(_, windows)| windows).sum::<u64>();
        looked.ours += events;
        looked.theirs += events;
        Ok(())
    }

    /// Finds the metrics and hours that differ, reading one of the day's `pieces` at a time.
    async fn look_at_windows(
        &self,
        feeder: &mut Feeder,
        day: &Day,
        pieces: Vec<Stretch>,
        looked: &mut ShardComparison,
    ) -> Result<(), String> {
        let (shard, grain, starts) = (looked.names.shard, day.stretch.grain, day.starts());
        let (mut all, mut last_index) = (ByMetric::new(), 0);
        for piece in pieces {
            let keys = Some(&looked.names.keys);
            let (index, mut ours) =
                count(feeder, shard, keys, piece, CONTENT, Vec::new(), Vec::push).await?;
            last_index = index;
            ours.retain(|window| starts.contains(&window.start_ms));
            looked.rows += ours.len() as u64;
            let events = |of: &Counted| looked.reported_events(grain, of.metric, of.events);
            looked.ours += ours.iter().map(events).sum::<u64>();
            let replicas = self.prepare().await.map_err(refused)?;
            let mut theirs = replicas
                .on_first(|one| contents::windows(one, piece, shard))
                .await
                .map_err(refused)?;
            theirs.retain(|(start_ms, _), _| starts.contains(start_ms));
            // The shard may have removed the keys of these rows, but it never removes a metric.
            let metrics = looked.names.metrics.as_slice();
            let metric_of = replicas
                .on_first(|one| contents::metrics_by_key(one, piece, shard, metrics))
                .await
                .map_err(refused)?;
            add_by_metric(&mut all, grain, &ours, theirs, &metric_of);
        }
        self.note_differences(grain, all, last_index, looked);
        Ok(())
    }

    /// Adds to the result what differed by log entry `index`.
    fn note_differences(
        &self,
        grain: Grain,
        all: ByMetric,
        index: u64,
        looked: &mut ShardComparison,
    ) {
        let shard = looked.names.shard;
        let (agreed, now_ms) = (self.router.agreed(), self.clock.wall_ms());
        for ((start_ms, metric), both) in all {
            // ClickHouse may keep windows that have expired here, or were given up.
            let Names { expired, lost, .. } = &looked.names;
            let to_ms = start_ms + grain.max(Grain::Hour).ms();
            let is_gone = match metric.and_then(|metric| looked.name_of(metric)) {
                Some(name) => {
                    start_ms < expired.whole_from_ms(&agreed, name, grain, now_ms)
                        || lost.of(&name.1).touch(grain, start_ms..to_ms)
                }
                None => lost.touch(grain, &(start_ms..to_ms)),
            };
            if is_gone {
                continue;
            }
            looked.theirs +=
                metric.map_or(0, |metric| looked.reported_events(grain, metric, both.theirs));
            if !both.differs && !both.is_odd {
                continue;
            }
            let difference =
                difference(grain, start_ms, metric.and_then(|metric| looked.name_of(metric)), both);
            looked.differences.push(difference);
            if let Some(metric) = metric.filter(|_| looked.again.len() < REWRITTEN_MAX) {
                looked.again.push(Differing { shard, metric, from_ms: start_ms, to_ms, index });
            }
        }
    }
}

/// Cuts a day into pieces of at most [`DETAIL_WINDOWS_MAX`] windows. `ours` has their number by
/// start. If ClickHouse has more in all, those are taken to be spread evenly.
fn pieces(day: Stretch, ours: &BTreeMap<i64, u64>, theirs: u64) -> Vec<Stretch> {
    let step_ms = day.grain.ms();
    let starts = ((day.to_ms - day.from_ms) / step_ms) as u64;
    let surplus = theirs.saturating_sub(ours.values().sum()) / starts;
    let (mut pieces, mut from_ms, mut taken) = (Vec::new(), day.from_ms, 0);
    for start_ms in (day.from_ms..day.to_ms).step_by(step_ms as usize) {
        let windows = ours.get(&start_ms).unwrap_or(&0) + surplus;
        if taken > 0 && windows > 0 && taken + windows > DETAIL_WINDOWS_MAX {
            pieces.push(Stretch { from_ms, to_ms: start_ms, ..day });
            (from_ms, taken) = (start_ms, 0);
        }
        taken += windows;
    }
    pieces.push(Stretch { from_ms, ..day });
    pieces
}

fn add_by_metric(
    all: &mut ByMetric,
    grain: Grain,
    ours: &[Counted],
    mut theirs: HashMap<(i64, u64), Window>,
    metric_of: &HashMap<u64, u32>,
) {
    let start = |start_ms: i64| grain.max(Grain::Hour).floor(start_ms);
    for window in ours {
        let there = theirs.remove(&(window.start_ms, window.row_key));
        let both = all.entry((start(window.start_ms), Some(window.metric))).or_default();
        let (events, held) = there.unwrap_or_default();
        both.ours += window.events;
        both.theirs += events;
        both.differs |= there.is_none() || events != window.events;
        both.is_odd |= events == window.events && !window.content.is_held_as(&held);
    }
    for ((start_ms, key), (events, _)) in theirs {
        let both = all.entry((start(start_ms), metric_of.get(&key).copied())).or_default();
        both.theirs += events;
        both.differs = true;
    }
}

fn difference(
    grain: Grain,
    start_ms: i64,
    metric: Option<&MetricName>,
    both: EventCounts,
) -> Difference {
    let table = match grain {
        Grain::Minute => "rollups_1m",
        Grain::Hour => "rollups_1h",
        Grain::Day => "rollups_1d",
    };
    let of_all = |what: &str, advice| Difference {
        metric: metric.map(|(.., name)| name.clone()),
        is_defined: metric.is_some_and(|(kind, ..)| *kind == MetricKind::Defined),
        window: Some(rfc3339(start_ms)),
        grain: Some(grain.max(Grain::Hour)),
        ..Difference::of_all(Layer::ClickHouse, format!("{table} {what}"), advice)
    };
    if !both.differs {
        return of_all(
            "has as many events, but their values or users are not those that were counted",
            ADVICE_MISSING,
        );
    }
    let (what, advice) = match both.theirs.cmp(&both.ours) {
        std::cmp::Ordering::Less => ("has fewer events than were counted", ADVICE_MISSING),
        std::cmp::Ordering::Equal => {
            ("has as many events, but of other dimensions", ADVICE_MISSING)
        }
        std::cmp::Ordering::Greater => ("has more events than were counted", ADVICE_SURPLUS),
    };
    Difference { expected: Some(both.ours), found: Some(both.theirs), ..of_all(what, advice) }
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::time::HOUR_MS;

    use super::*;

    #[test]
    fn missing_changed_and_foreign_rows_are_reported_by_metric() {
        let window = |metric: u32, row_key: u64, events: u64| Counted {
            metric,
            row_key,
            start_ms: 0,
            events,
            content: Content::default(),
        };
        let ours = [
            window(0, 10, 5),
            window(0, 11, 2),
            window(1, 20, 7),
            window(2, 30, 4),
            window(3, 40, 6),
        ];
        let (same, odd) = (Held::default(), Held { users: 1, ..Held::default() });
        let theirs = [
            ((0, 10), (5, same)),
            ((0, 20), (7, same)),
            ((0, 30), (3, odd)),
            ((0, 40), (6, odd)),
            ((0, 99), (1, same)),
        ];
        let metric_of = HashMap::from([(10, 0), (11, 0), (20, 1), (30, 2), (40, 3)]);
        let mut all = ByMetric::new();
        add_by_metric(&mut all, Grain::Hour, &ours, theirs.into(), &metric_of);
        let both = |ours, theirs, differs| EventCounts { ours, theirs, differs, is_odd: false };
        let expected = [
            (None, both(0, 1, true)),
            (Some(0), both(7, 5, true)),
            (Some(1), both(7, 7, false)),
            (Some(2), both(4, 3, true)),
            (Some(3), EventCounts { is_odd: true, ..both(6, 6, false) }),
        ];
        assert_eq!(
            all.into_iter().map(|((_, metric), both)| (metric, both)).collect::<Vec<_>>(),
            expected
        );
        assert!(
            difference(Grain::Day, 0, None, both(0, 1, true)).advice.contains("who else writes")
        );
        assert_eq!(
            difference(Grain::Day, 0, None, EventCounts { is_odd: true, ..both(6, 6, false) })
                .expected,
            None
        );
    }

    #[test]
    fn a_day_is_cut_where_its_windows_are() {
        let day = Stretch { grain: Grain::Hour, from_ms: 0, to_ms: 24 * HOUR_MS };
        let ends = |ours: &[(i64, u64)], theirs: u64| {
            let ours = ours.iter().map(|(hour, windows)| (hour * HOUR_MS, *windows)).collect();
            let pieces = pieces(day, &ours, theirs);
            let starts = pieces.iter().map(|piece| piece.from_ms);
            assert!(
                starts
                    .zip([0].into_iter().chain(pieces.iter().map(|of| of.to_ms)))
                    .all(|(a, b)| a == b)
            );
            Vec::from_iter(pieces.iter().map(|piece| piece.to_ms / HOUR_MS))
        };
        let (half, all) = (DETAIL_WINDOWS_MAX / 2, DETAIL_WINDOWS_MAX);
        assert_eq!(ends(&[], 0), [24]);
        assert_eq!(ends(&[(3, half), (9, half)], all), [24]);
        assert_eq!(ends(&[(0, 3 * all), (1, half), (2, half), (3, 1)], 0), [1, 3, 24]);
        assert_eq!(ends(&[], 2 * all), [12, 24], "rows that only ClickHouse has");
    }
}
