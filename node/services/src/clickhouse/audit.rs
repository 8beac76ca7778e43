//! Compares ClickHouse with the shards, by metric and hour or day: number of events, sums of
//! values, and distinct users.

mod day;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};
use std::sync::atomic::{AtomicBool, Ordering};

use tallymesh_clickhouse::compare::{self, MetricName, Stretch, Sums};
use tallymesh_clickhouse::contents::{self, Held};
use tallymesh_clickhouse::flush::{Differing, Month};
use tallymesh_clickhouse::server::Failure;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::key::MetricKind;
use tallymesh_protocol::query::audit::{Difference, Differences, Layer, LayerAudit};
use tallymesh_protocol::time::{DAY_MS, Grain};
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::audit::CopyAudit;

use super::count::{Days, Names};
use super::read::{self, whole_from_ms};
use super::{Export, TICK};
use day::Day;

/// Maximum number of times that differences are checked, because the rows may still be in flight.
const ATTEMPTS_MAX: usize = 4;
/// Bounds on how long to wait until the flusher knows of every change made so far, in milliseconds.
const KNOWN_AFTER_MS: RangeInclusive<i64> = 2_000..=5_000;
/// Maximum wait for pending changes to be written.
const WRITTEN_MAX_MS: i64 = 120_000;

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

fn silent(shard: ShardId) -> String {
    format!("shard {shard} is led by another node now, or does not answer")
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
            all.push((shard, names.map(ShardComparison::new).ok_or_else(|| silent(shard))));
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
                let days = self.look_at_days(month.grain, &within, &there, of_shard, should_stop);
                if let Err(why) = days.await {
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
        should_stop: &AtomicBool,
    ) -> Result<(), String> {
        let shard = looked.names.shard;
        let theirs = there.sums.range((shard, i64::MIN)..=(shard, i64::MAX));
        let theirs: BTreeMap<i64, Sums> =
            theirs.map(|((_, day_ms), sums)| (*day_ms, *sums)).collect();
        let days =
            read::look(&self.router, shard, move |state: &ShardState| Days::of(state, grain))
                .await
                .ok_or_else(|| silent(shard))?;
        let days = days.unsure(&self.router, within, &theirs, Err).await?;
        // Days that match without being compared in detail are part of the total, too.
        let days: BTreeSet<i64> = days.into_iter().chain(theirs.keys().copied()).collect();
        let mut feeder = self.feeder();
        for day_ms in
            days.into_iter().filter(|day_ms| *day_ms < within.end && day_ms + DAY_MS > within.start)
        {
            if should_stop.load(Ordering::Relaxed) {
                return Err(interrupted());
            }
            let day = Day {
                stretch: Stretch { grain, from_ms: day_ms, to_ms: day_ms + DAY_MS },
                within: within.clone(),
                sums: theirs.get(&day_ms).copied().unwrap_or_default(),
                held: there.held.get(&(shard, day_ms)).copied().unwrap_or_default(),
            };
            self.look_at_day(&mut feeder, &day, looked).await?;
        }
        Ok(())
    }
}

fn still_changing(shard: ShardId) -> String {
    format!("shard {shard}: late events keep arriving, and ClickHouse receives them with a delay")
}
