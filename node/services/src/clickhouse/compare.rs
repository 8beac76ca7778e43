//! Finds where ClickHouse differs from the shards, so that the export can repair it. It compares
//! days first, then the hours of days that differ, then the metrics of hours that differ. Windows
//! that a shard no longer has are marked as deleted in ClickHouse.

use std::collections::{BTreeMap, BTreeSet};

use tallymesh_clickhouse::compare::{self, MetricName, Stretch, Sums};
use tallymesh_clickhouse::flush::{Compared, Differing, Month};
use tallymesh_clickhouse::rows::{date_time, version};
use tallymesh_clickhouse::server::Failure;
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::{DAY_MS, Grain};
use tallymesh_storage::shard::ShardState;

use super::Export;
use super::count::{Counted, Days, Names, count, times};
use super::read::{look, whole_from_ms};
use crate::lake::Feeder;

/// After this many differing hours, over all metrics, the comparison pauses. It continues later
/// with the same day.
const DIFFERING_MAX: usize = 4_096;

/// Hours are withdrawn together while ClickHouse has at most this many rows of their shard for them.
const WITHDRAWN_ROWS_MAX: u64 = 100_000;

/// Sums by hour and metric. A day window is stored under its first hour.
type ByMetric = BTreeMap<(i64, u32), Sums>;

/// A shard that differs from ClickHouse on some day, with the shard's event counts as of a log
/// index.
struct DifferingShard<'a> {
    names: &'a Names,
    index: u64,
    sums: ByMetric,
    /// Whether ClickHouse has any of its rows for that day.
    has_rows: bool,
}

fn unread(shard: ShardId) -> Failure {
    Failure {
        passes: true,
        code: None,
        text: format!(
            "shard {shard} does not answer, or has data in a file that cannot be read now"
        ),
    }
}

impl Export {
    /// Months for which ClickHouse or one of the shards has data.
    pub(super) async fn survey(&self, shards: Vec<ShardId>) -> Result<Vec<Month>, Failure> {
        let replicas = self.prepare().await?;
        // If the database user may not list the files, every month is compared each time.
        let files = replicas.on_first(compare::months).await.ok();
        let mut months: BTreeMap<(Grain, i64), Stretch> = BTreeMap::new();
        for &grain in &self.grains {
            let mut all: BTreeSet<i64> = match &files {
                Some(files) => {
                    files.keys().filter(|(of, _)| *of == grain).map(|(_, ms)| *ms).collect()
                }
                None => replicas.on_first(|one| compare::months_with_rows(one, grain)).await?,
            };
            all.insert(self.clock.wall_ms());
            for &shard in &shards {
                all.extend(
                    look(&self.router, shard, move |state| times(state, grain))
                        .await
                        .ok_or_else(|| unread(shard))?,
                );
            }
            let months_of = all
                .into_iter()
                .filter(|time_ms| date_time(*time_ms).is_some())
                .filter_map(|time_ms| Stretch::month(grain, time_ms));
            months.extend(months_of.map(|month| ((grain, month.from_ms), month)));
        }
        let files = files.unwrap_or_default();
        Ok(months
            .into_iter()
            .map(|(place, stretch)| Month { stretch, files: files.get(&place).copied() })
            .collect())
    }

    pub(super) async fn compare(&self, shards: Vec<ShardId>, stretch: Stretch) -> Compared {
        let mut skipped = BTreeMap::new();
        match self.find_differing(&shards, stretch, &mut skipped).await {
            Ok((differing, rest_ms)) => Compared::Done { differing, rest_ms, skipped },
            Err(failure) if failure.is_too_much() => Compared::TooMuch(failure.text),
            Err(failure) => {
                self.forget_after(&failure).await;
                if failure.code.is_some() {
                    Compared::Refused(failure.text)
                } else {
                    Compared::Failed(failure.text)
                }
            }
        }
    }

    /// Passes over the days that a shard cannot read, and notes in `skipped` why.
    async fn find_differing(
        &self,
        shards: &[ShardId],
        stretch: Stretch,
        skipped: &mut BTreeMap<ShardId, String>,
    ) -> Result<(Vec<Differing>, Option<i64>), Failure> {
        let replicas = self.prepare().await?;
        // ClickHouse is read first, so that events which arrive meanwhile are known as changes.
        let theirs =
            replicas.on_first(|one| compare::sums(one, stretch, shards, Grain::Day)).await?;
        let whole_from_ms =
            whole_from_ms(&self.router.agreed(), stretch.grain, self.clock.wall_ms());
        // Hours are the smallest unit of a comparison.
        let whole_from_ms = stretch.grain.max(Grain::Hour).ceil(whole_from_ms.max(i64::MIN / 2));
        let within = whole_from_ms.max(stretch.from_ms)..stretch.to_ms;
        let mut ours = Vec::with_capacity(shards.len());
        for &shard in shards {
            let of =
                move |state: &ShardState| (Names::of(shard, state), Days::of(state, stretch.grain));
            let (names, days) = look(&self.router, shard, of).await.ok_or_else(|| unread(shard))?;
            let there = theirs
                .range((shard, i64::MIN)..=(shard, i64::MAX))
                .map(|((_, day_ms), sums)| (*day_ms, *sums))
                .collect();
            let skip = |why| {
                skipped.insert(shard, why);
                Ok::<(), Failure>(())
            };
            let days = days.unsure(&self.router, &within, &there, skip).await?;
            ours.push((names, days));
        }
        let all: BTreeSet<i64> = ours.iter().flat_map(|(_, days)| days).copied().collect();
        let (mut differing, mut feeder) = (Vec::new(), self.feeder());
        for day_ms in all {
            let day = Stretch {
                from_ms: day_ms.max(within.start),
                to_ms: (day_ms + DAY_MS).min(stretch.to_ms),
                ..stretch
            };
            if day.from_ms >= day.to_ms {
                continue;
            }
            if differing.len() >= DIFFERING_MAX {
                return Ok((differing, Some(day.from_ms)));
            }
            let mut odd: Vec<DifferingShard<'_>> = Vec::new();
            for (names, _) in ours.iter().filter(|(_, days)| days.contains(&day_ms)) {
                let counted = count(
                    &mut feeder,
                    names.shard,
                    Some(&names.keys),
                    day,
                    Wants::default(),
                    ByMetric::new(),
                    add_by_metric,
                )
                .await;
                let (index, sums) = match counted {
                    Ok(counted) => counted,
                    Err(why) => {
                        // A shard that does not answer has no unreadable day.
                        look(&self.router, names.shard, |_| ())
                            .await
                            .ok_or_else(|| unread(names.shard))?;
                        skipped.insert(names.shard, why);
                        continue;
                    }
                };
                let there = theirs.get(&(names.shard, day_ms)).copied();
                if total(sums.values()) != there.unwrap_or_default() {
                    odd.push(DifferingShard { names, index, sums, has_rows: there.is_some() });
                }
            }
            if !odd.is_empty() {
                self.narrow(&mut feeder, day, &odd, &mut differing).await?;
            }
        }
        Ok((differing, None))
    }

    /// Finds the hours and metrics that differ on a day.
    async fn narrow(
        &self,
        feeder: &mut Feeder,
        day: Stretch,
        odd: &[DifferingShard<'_>],
        differing: &mut Vec<Differing>,
    ) -> Result<(), Failure> {
        let shards: Vec<ShardId> =
            odd.iter().filter(|odd| odd.has_rows).map(|odd| odd.names.shard).collect();
        let replicas = self.prepare().await?;
        let theirs = if shards.is_empty() {
            BTreeMap::new()
        } else {
            replicas.on_first(|one| compare::sums(one, day, &shards, Grain::Hour)).await?
        };
        let here = odd.iter().flat_map(|odd| odd.sums.keys().map(|(hour_ms, _)| *hour_ms));
        let hours: BTreeSet<i64> = theirs.keys().map(|(_, hour_ms)| *hour_ms).chain(here).collect();
        let rows_of = |shard: ShardId, stretch: Stretch| -> u64 {
            let hours = theirs.range((shard, stretch.from_ms)..(shard, stretch.to_ms));
            hours.map(|(_, sums)| sums.windows).sum()
        };
        // Each statement takes a while, and an import that was taken back has many hours.
        let mut replaced: BTreeMap<(ShardId, MetricName), Vec<Stretch>> = BTreeMap::new();
        for hour_ms in hours {
            let hour = Stretch {
                from_ms: hour_ms,
                to_ms: hour_ms + day.grain.max(Grain::Hour).ms(),
                ..day
            };
            let there = |shard: ShardId| theirs.get(&(shard, hour_ms)).copied().unwrap_or_default();
            let metrics = (hour_ms, 0)..=(hour_ms, u32::MAX);
            let here = |odd: &DifferingShard<'_>| {
                total(odd.sums.range(metrics.clone()).map(|(_, sums)| sums))
            };
            let odd: Vec<&DifferingShard<'_>> =
                odd.iter().filter(|odd| here(odd) != there(odd.names.shard)).collect();
            // Query only the shards that have rows in ClickHouse.
            let known: Vec<ShardId> = odd
                .iter()
                .map(|odd| odd.names.shard)
                .filter(|shard| there(*shard).windows > 0)
                .collect();
            let by_metric = if known.is_empty() {
                BTreeMap::new()
            } else {
                replicas.on_first(|one| compare::metrics(one, hour, &known)).await?
            };
            for DifferingShard { names, index, sums, .. } in odd {
                let theirs = by_metric.get(&names.shard);
                let is_there = |name: &MetricName, sums: &Sums| {
                    theirs.and_then(|theirs| theirs.get(name)) == Some(sums)
                };
                for (&(_, metric), sums) in sums.range(metrics.clone()) {
                    let is_due = |name: &MetricName| {
                        !is_there(name, sums) && !self.is_gone(names, name, hour)
                    };
                    if names.metrics.get(metric as usize).is_some_and(is_due) {
                        let (from_ms, to_ms) = (hour.from_ms, hour.to_ms);
                        differing.push(Differing {
                            shard: names.shard,
                            metric,
                            from_ms,
                            to_ms,
                            index: *index,
                        });
                    }
                }
                if let Some(theirs) = theirs {
                    self.withdraw(feeder, names, hour, theirs).await?;
                }
                for (name, theirs) in theirs.into_iter().flatten() {
                    let metric =
                        names.metrics.iter().position(|known| known == name).unwrap_or(usize::MAX);
                    let here =
                        u32::try_from(metric).ok().and_then(|metric| sums.get(&(hour_ms, metric)));
                    if theirs.windows <= here.map_or(0, |here| here.windows) {
                        continue;
                    }
                    let stretches = replaced.entry((names.shard, name.clone())).or_default();
                    let joined = |last: &Stretch| Stretch { to_ms: hour.to_ms, ..*last };
                    let place_of = |ms| self.spreads().place_of(names.shard.0, ms);
                    let last = stretches.pop_if(|last| {
                        rows_of(names.shard, joined(last)) <= WITHDRAWN_ROWS_MAX
                            && place_of(last.from_ms) == place_of(hour_ms)
                            && !self.is_gone(names, name, joined(last))
                    });
                    stretches.push(last.as_ref().map_or(hour, joined));
                }
            }
        }
        for DifferingShard { names, index, .. } in odd {
            for ((_, name), stretches) in replaced.iter().filter(|(of, _)| of.0 == names.shard) {
                for stretch in stretches {
                    self.withdraw_replaced(feeder, names, *stretch, name, *index).await?;
                }
            }
        }
        Ok(())
    }

    /// Marks windows as deleted in ClickHouse if the shard no longer has them, as may happen after
    /// a restore. The rows themselves stay. If some metric has expired windows in the range, each
    /// metric is checked separately; see [`Self::withdraw_replaced`].
    async fn withdraw(
        &self,
        feeder: &mut Feeder,
        names: &Names,
        stretch: Stretch,
        there: &BTreeMap<MetricName, Sums>,
    ) -> Result<(), Failure> {
        let (shard, epoch) = (names.shard, self.epoch());
        if epoch == 0 || there.keys().any(|metric| self.is_gone(names, metric, stretch)) {
            return Ok(());
        }
        let replicas = self.prepare().await?;
        let old = replicas
            .on_first(|one| compare::written_before(one, stretch, shard, None, version(epoch, 0)))
            .await?;
        self.withdraw_missing(feeder, names, stretch, old).await
    }

    /// Marks as deleted the windows of a metric that a replay has replaced, up to log entry
    /// `index`.
    async fn withdraw_replaced(
        &self,
        feeder: &mut Feeder,
        names: &Names,
        stretch: Stretch,
        metric: &MetricName,
        index: u64,
    ) -> Result<(), Failure> {
        if self.is_gone(names, metric, stretch) {
            return Ok(());
        }
        let (shard, newer) = (names.shard, version(self.epoch(), index.saturating_add(1)));
        let replicas = self.prepare().await?;
        let old = replicas
            .on_first(|one| compare::written_before(one, stretch, shard, Some(metric), newer))
            .await?;
        self.withdraw_missing(feeder, names, stretch, old).await
    }

    /// Whether the windows are missing from the shard because the metric's retention has expired
    /// them, or their file was given up. Such windows stay in ClickHouse.
    fn is_gone(&self, names: &Names, metric: &MetricName, stretch: Stretch) -> bool {
        let whole_from_ms = names.expired.whole_from_ms(
            &self.router.agreed(),
            metric,
            stretch.grain,
            self.clock.wall_ms(),
        );
        stretch.from_ms < whole_from_ms
            || names.lost.of(&metric.1).touch(stretch.grain, stretch.from_ms..stretch.to_ms)
    }

    /// Marks windows as deleted in ClickHouse if the shard does not have them.
    async fn withdraw_missing(
        &self,
        feeder: &mut Feeder,
        names: &Names,
        stretch: Stretch,
        old: BTreeSet<(i64, u64)>,
    ) -> Result<(), Failure> {
        if old.is_empty() {
            return Ok(());
        }
        let (shard, epoch) = (names.shard, self.epoch());
        let remove = |gone: &mut BTreeSet<_>, window: Counted| {
            gone.remove(&(window.start_ms, window.row_key));
        };
        let (index, gone) = count(feeder, shard, None, stretch, Wants::default(), old, remove)
            .await
            .map_err(|_| unread(shard))?;
        // A file may have been given up since the comparison began.
        let lost = look(&self.router, shard, |state| state.lost_windows().clone()).await;
        lost.filter(|lost| *lost == names.lost).ok_or_else(|| unread(shard))?;
        let gone = Vec::from_iter(gone);
        let place = self.spreads().place_of(shard.0, stretch.from_ms);
        let (replicas, version) = (self.prepare().await?, version(epoch, index));
        replicas
            .on_shard(place, |one| compare::withdraw(one, stretch, shard, &gone, version))
            .await?;
        self.withdrawn.add(gone.len() as u64);
        Ok(())
    }
}

fn add_by_metric(sums: &mut ByMetric, window: Counted) {
    let of_hour = sums.entry((Grain::Hour.floor(window.start_ms), window.metric)).or_default();
    of_hour.add(window.row_key, window.events);
}

fn total<'a>(sums: impl IntoIterator<Item = &'a Sums>) -> Sums {
    let mut total = Sums::default();
    sums.into_iter().for_each(|sums| total.join(*sums));
    total
}
