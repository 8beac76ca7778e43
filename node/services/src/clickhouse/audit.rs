//! Compares ClickHouse with the shards, by metric and hour or day: number of events, sums of
//! values, and distinct users.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::{Range, RangeInclusive};
use std::sync::atomic::{AtomicBool, Ordering};

use tallymesh_clickhouse::compare::{self, MetricName, Stretch, Sums};
use tallymesh_clickhouse::contents::{self, Content, Held, Window};
use tallymesh_clickhouse::flush::{Differing, Month};
use tallymesh_clickhouse::server::Failure;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::key::MetricKind;
use tallymesh_protocol::query::audit::{Difference, Differences, Layer, LayerAudit};
use tallymesh_protocol::time::{DAY_MS, Grain, rfc3339};
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::audit::CopyAudit;

use super::count::{CONTENT, Counted, Days, Names, count};
use super::read::{self, whole_from_ms};
use super::{Export, TICK};

/// Maximum number of times that differences are checked, because the rows may still be in flight.
const ATTEMPTS_MAX: usize = 4;
/// Bounds on how long to wait until the flusher knows of every change made so far, in milliseconds.
const KNOWN_AFTER_MS: RangeInclusive<i64> = 2_000..=5_000;
/// Maximum wait for pending changes to be written.
const WRITTEN_MAX_MS: i64 = 120_000;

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

/// Intermediate result for a shard.
struct ShardComparison {
    names: Names,
    differences: Differences,
    /// The differing data that has to be written again.
    again: Vec<Differing>,
    rows: u64,
    ours: u64,
    theirs: u64,
}

impl ShardComparison {
    fn new(names: Names) -> Self {
        Self {
            names,
            differences: Differences::default(),
            again: Vec::new(),
            rows: 0,
            ours: 0,
            theirs: 0,
        }
    }

    fn name_of(&self, metric: u32) -> Option<&MetricName> {
        self.names.metrics.get(metric as usize)
    }

    /// Returns how much a window adds to the reported total. Each event is counted by several
    /// metrics, and in both hour and day windows, so only the hour windows of the event's default
    /// metric are added.
    fn reported_events(&self, grain: Grain, metric: u32, events: u64) -> u64 {
        let is_event = self.name_of(metric).is_some_and(|(kind, ..)| *kind == MetricKind::Default);
        if grain == Grain::Hour && is_event { events } else { 0 }
    }
}

/// The data that ClickHouse has for a month, by shard and day.
struct ClickHouseMonth {
    sums: BTreeMap<(ShardId, i64), Sums>,
    held: BTreeMap<(ShardId, i64), Held>,
}

/// The result for each shard, or why it cannot be compared.
pub type OfShards<T> = Vec<(ShardId, Result<T, String>)>;

fn refused(failure: Failure) -> String {
    format!("ClickHouse cannot be compared: {failure}")
}

fn unreadable(shard: ShardId) -> String {
    format!(
        "shard {shard} is led by another node now, does not answer, or has windows in a file that \
         cannot be read now"
    )
}

fn interrupted() -> String {
    "it was cancelled".to_owned()
}

impl Export {
    /// Compares the shards that this node leads with ClickHouse, within `period` (event time, UTC
    /// milliseconds). Rows may still be in flight, so differences are checked again after all
    /// pending changes are written. Any remaining differences are reported, and their rows are
    /// written again.
    pub async fn audit(
        &self,
        shards: Vec<ShardId>,
        period: Range<i64>,
        should_stop: &AtomicBool,
    ) -> OfShards<CopyAudit> {
        let mut audited = Vec::with_capacity(shards.len());
        // The shards to check, with the differences of the last attempt.
        let mut left: BTreeMap<ShardId, Vec<Difference>> =
            shards.into_iter().map(|shard| (shard, Vec::new())).collect();
        for look in 1..=ATTEMPTS_MAX {
            let mut moving = BTreeMap::new();
            for (shard, looked) in
                self.compare_shards(left.keys().copied().collect(), &period, should_stop).await
            {
                let before = left.remove(&shard).unwrap_or_default();
                match looked {
                    Err(why) => audited.push((shard, Err(why))),
                    Ok(mut looked) => {
                        let told = &mut looked.differences.told;
                        let is_unchanged = told.iter().all(|one| before.contains(one));
                        if !is_unchanged && look < ATTEMPTS_MAX {
                            moving.insert(shard, std::mem::take(told));
                            continue;
                        }
                        if !is_unchanged {
                            told.retain(|one| before.contains(one));
                            looked.differences.total = told.len() as u64;
                        }
                        let is_moving = !is_unchanged && looked.differences.total == 0;
                        audited.push((
                            shard,
                            if is_moving {
                                Err(still_changing(shard))
                            } else {
                                Ok(self.report(looked))
                            },
                        ));
                    }
                }
            }
            left = moving;
            if left.is_empty() {
                break;
            }
            if let Err(why) = self.written(should_stop).await {
                audited.extend(left.into_keys().map(|shard| (shard, Err(why.clone()))));
                break;
            }
        }
        audited
    }

    /// Builds the report, and schedules differing windows for rewriting.
    fn report(&self, looked: ShardComparison) -> CopyAudit {
        self.flusher.lock().write_again(&looked.again, self.now_ms());
        let layer = LayerAudit::compared(
            Layer::ClickHouse,
            looked.rows,
            0,
            Some(looked.theirs),
            Some(looked.ours),
        );
        CopyAudit { layers: vec![layer], differences: looked.differences }
    }

    /// Waits until all changes up to now are written.
    async fn written(&self, should_stop: &AtomicBool) -> Result<(), String> {
        let began_ms = self.now_ms();
        let known_ms = began_ms
            + self.options.open_every_ms.clamp(*KNOWN_AFTER_MS.start(), *KNOWN_AFTER_MS.end());
        loop {
            tokio::time::sleep(TICK).await;
            let (now_ms, status) = (self.now_ms(), self.status());
            if should_stop.load(Ordering::Relaxed) {
                return Err(interrupted());
            }
            if let Some(failure) = status.failure.map(|failure| failure.text).or(status.unreadable)
            {
                return Err(format!("cannot export rollups to ClickHouse: {failure}"));
            }
            if now_ms >= known_ms && status.due_since_ms.is_none_or(|since_ms| since_ms >= known_ms)
            {
                return Ok(());
            }
            if now_ms - began_ms > WRITTEN_MAX_MS {
                return Err(format!(
                    "ClickHouse is behind: {} hourly rollups are waiting to be written",
                    status.waiting
                ));
            }
        }
    }

    async fn compare_shards(
        &self,
        shards: Vec<ShardId>,
        period: &Range<i64>,
        should_stop: &AtomicBool,
    ) -> OfShards<ShardComparison> {
        let mut all = Vec::with_capacity(shards.len());
        for &shard in &shards {
            let names = read::look(&self.router, shard, move |state| Names::of(shard, state)).await;
            all.push((shard, names.map(ShardComparison::new).ok_or_else(|| unreadable(shard))));
        }
        match self.look_at_months(&mut all, period, should_stop).await {
            Ok(()) => all,
            Err(why) => shards.into_iter().map(|shard| (shard, Err(why.clone()))).collect(),
        }
    }

    /// Queries ClickHouse for all shards at once, since a query for a single shard would read the
    /// same data.
    async fn look_at_months(
        &self,
        all: &mut [(ShardId, Result<ShardComparison, String>)],
        period: &Range<i64>,
        should_stop: &AtomicBool,
    ) -> Result<(), String> {
        let shards: Vec<ShardId> =
            all.iter().filter(|(_, looked)| looked.is_ok()).map(|(shard, _)| *shard).collect();
        if shards.is_empty() {
            return Ok(());
        }
        for Month { stretch: month, .. } in self.survey(shards.clone()).await.map_err(refused)? {
            let whole_from_ms =
                whole_from_ms(&self.router.agreed(), month.grain, self.clock.wall_ms());
            let within =
                whole_from_ms.max(period.start).max(month.from_ms)..period.end.min(month.to_ms);
            if within.is_empty() {
                continue;
            }
            let replicas = self.prepare().await.map_err(refused)?;
            let sums = replicas
                .on_first(|one| compare::sums(one, month, &shards, Grain::Day))
                .await
                .map_err(refused)?;
            let there = ClickHouseMonth {
                sums,
                held: replicas
                    .on_first(|one| contents::by_day(one, month, &shards))
                    .await
                    .map_err(refused)?,
            };
            for (_, looked) in &mut *all {
                if should_stop.load(Ordering::Relaxed) {
                    return Err(interrupted());
                }
                let Ok(of_shard) = looked else { continue };
                if let Err(why) = self.look_at_days(month.grain, &within, &there, of_shard).await {
                    *looked = Err(why);
                }
            }
        }
        Ok(())
    }

    async fn look_at_days(
        &self,
        grain: Grain,
        within: &Range<i64>,
        there: &ClickHouseMonth,
        looked: &mut ShardComparison,
    ) -> Result<(), String> {
        let shard = looked.names.shard;
        let unreadable = || unreadable(shard);
        let theirs = there.sums.range((shard, i64::MIN)..=(shard, i64::MAX));
        let theirs: BTreeMap<i64, Sums> =
            theirs.map(|((_, day_ms), sums)| (*day_ms, *sums)).collect();
        let days =
            read::look(&self.router, shard, move |state: &ShardState| Days::of(state, grain))
                .await
                .ok_or_else(unreadable)?;
        let days = days.unsure(&self.router, within, &theirs, |_| Err(unreadable())).await?;
        // Days that match without being compared in detail are part of the total, too.
        let days: BTreeSet<i64> = days.into_iter().chain(theirs.keys().copied()).collect();
        for day_ms in
            days.into_iter().filter(|day_ms| *day_ms < within.end && day_ms + DAY_MS > within.start)
        {
            let day = Stretch { grain, from_ms: day_ms, to_ms: day_ms + DAY_MS };
            let counted =
                count(&self.router, shard, Some(&looked.names.keys), day, CONTENT, |windows| {
                    windows.collect::<Vec<_>>()
                })
                .await;
            let (index, mut ours) = counted.map_err(|_| unreadable())?;
            let (mut sums, mut content) = (Sums::default(), Content::default());
            for window in &ours {
                sums.add(window.row_key, window.events);
                content.join(&window.content);
            }
            let is_within =
                |start_ms: i64| start_ms >= within.start && start_ms + grain.ms() <= within.end;
            let is_same = sums == theirs.get(&day_ms).copied().unwrap_or_default()
                && content
                    .is_held_as(&there.held.get(&(shard, day_ms)).copied().unwrap_or_default());
            ours.retain(|window| is_within(window.start_ms));
            let of_day = ours
                .iter()
                .map(|window| looked.reported_events(grain, window.metric, window.events))
                .sum::<u64>();
            looked.rows += ours.len() as u64;
            looked.ours += of_day;
            if is_same {
                looked.theirs += of_day;
                continue;
            }
            let replicas = self.prepare().await.map_err(refused)?;
            let mut windows = replicas
                .on_first(|one| contents::windows(one, day, shard))
                .await
                .map_err(refused)?;
            windows.retain(|(start_ms, _), _| is_within(*start_ms));
            // The shard may have removed the keys of these rows, but it never removes a metric.
            let metrics = looked.names.metrics.as_slice();
            let metric_of = replicas
                .on_first(|one| contents::metrics_by_key(one, day, shard, metrics))
                .await
                .map_err(refused)?;
            let (agreed, now_ms) = (self.router.agreed(), self.clock.wall_ms());
            for ((start_ms, metric), both) in
                by_metric(grain, &ours, windows.into_iter(), &metric_of)
            {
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
                let difference = difference(
                    grain,
                    start_ms,
                    metric.and_then(|metric| looked.name_of(metric)),
                    both,
                );
                looked.differences.push(difference);
                if let Some(metric) = metric.filter(|_| looked.again.len() < REWRITTEN_MAX) {
                    looked.again.push(Differing { shard, metric, from_ms: start_ms, to_ms, index });
                }
            }
        }
        Ok(())
    }
}

fn still_changing(shard: ShardId) -> String {
    format!("shard {shard}: late events keep arriving, and ClickHouse receives them with a delay")
}

fn by_metric(
    grain: Grain,
    ours: &[Counted],
    theirs: impl Iterator<Item = ((i64, u64), Window)>,
    metric_of: &HashMap<u64, u32>,
) -> ByMetric {
    let start = |start_ms: i64| grain.max(Grain::Hour).floor(start_ms);
    let mut theirs: HashMap<(i64, u64), Window> = theirs.collect();
    let mut all = ByMetric::new();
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
    all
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
        let all = by_metric(Grain::Hour, &ours, theirs.into_iter(), &metric_of);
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
}
