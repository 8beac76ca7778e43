//! Summarises the windows in ClickHouse, so that they can be compared with those of the shards. A
//! summary has the number of windows, the number of events, and a checksum over each window's key
//! and event count. Summaries are compared first by day, then by hour, then by metric.
//!
//! Counts are enough to find a window that is missing or out of date: every event increases the
//! count of its window, so two versions of a window from the same log are identical if their counts
//! are equal. Wrong values with a correct count are found by `contents`.

use std::collections::{BTreeMap, BTreeSet};

use jiff::ToSpan;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::key::MetricKind;
use tallymesh_protocol::time::Grain;

use crate::rows::COLUMNS;
use crate::schema::ROLLUPS;
use crate::server::{Failure, Server, quoted};

/// Time limit that ClickHouse is given for one of these queries, in seconds. It is shorter than our
/// own timeout, so that ClickHouse does not keep working on a query that we have abandoned.
const ASK_SECONDS_MAX: u32 = 50;
/// Maximum number of windows that one statement marks as deleted. ClickHouse accepts statements of
/// up to 256 KiB.
const WITHDRAWN_AT_ONCE: usize = 2_000;

/// Summary of some windows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sums {
    pub windows: u64,
    pub events: u64,
    /// Checksum: the wrapping sum of each window's [`crate::rows::row_key`] multiplied by its event
    /// count.
    pub check: u64,
}

impl Sums {
    pub fn add(&mut self, row_key: u64, events: u64) {
        self.join(Self { windows: 1, events, check: row_key.wrapping_mul(events) });
    }

    pub fn join(&mut self, other: Self) {
        self.windows += other.windows;
        self.events += other.events;
        self.check = self.check.wrapping_add(other.check);
    }
}

/// The windows of one grain that begin in a range of time, UTC milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stretch {
    pub grain: Grain,
    pub from_ms: i64,
    pub to_ms: i64,
}

impl Stretch {
    /// Returns the month that contains `time_ms`. ClickHouse's tables are partitioned by month.
    /// `None` if the time is outside of the calendar.
    pub fn month(grain: Grain, time_ms: i64) -> Option<Self> {
        let date = jiff::Timestamp::from_millisecond(time_ms)
            .ok()?
            .to_zoned_datetime(TimeZone::UTC)
            .date();
        Self::month_from(grain, date.first_of_month())
    }

    fn month_from(grain: Grain, first: Date) -> Option<Self> {
        let start_ms = |date: Date| {
            Some(date.to_zoned_datetime(TimeZone::UTC).ok()?.timestamp().as_millisecond())
        };
        Some(Self {
            grain,
            from_ms: start_ms(first)?,
            to_ms: start_ms(first.checked_add(1.month()).ok()?)?,
        })
    }

    pub(crate) fn filter(&self, shards: &[ShardId]) -> String {
        let shards: Vec<String> = shards.iter().map(ShardId::to_string).collect();
        let (from, to) = (self.from_ms / 1_000, self.to_ms / 1_000);
        format!(
            "shard IN ({}) AND time >= toDateTime({from}, 'UTC') AND time < toDateTime({to}, \
             'UTC')",
            shards.join(", ")
        )
    }
}

/// Returns the `SETTINGS` clause that sets the time limit of a query that reads many rows.
pub(crate) fn settings() -> String {
    format!(
        "SETTINGS do_not_merge_across_partitions_select_final = 1, max_execution_time = \
         {ASK_SECONDS_MAX}"
    )
}

/// Summaries by shard and by day or hour (start in UTC milliseconds).
///
/// # Errors
/// Errors of ClickHouse.
pub async fn sums(
    server: &Server,
    stretch: Stretch,
    shards: &[ShardId],
    by: Grain,
) -> Result<BTreeMap<(ShardId, i64), Sums>, Failure> {
    let start = if by == Grain::Day { "toStartOfDay(time)" } else { "toStartOfHour(time)" };
    let sql = format!(
        "SELECT shard, toUnixTimestamp({start}) AS start, count(), sum(events), sum(key * events) \
         FROM {} FINAL WHERE {} GROUP BY shard, start {}",
        server.place().read_from(stretch.grain),
        stretch.filter(shards),
        settings()
    );
    let rows: Vec<(u16, i64, u64, u64, u64)> = server.ask(&sql).await?;
    Ok(rows
        .into_iter()
        .map(|(shard, start, windows, events, check)| {
            ((ShardId(shard), start * 1_000), Sums { windows, events, check })
        })
        .collect())
}

/// Kind, tenant and name.
pub type MetricName = (MetricKind, String, String);

/// Summaries by shard and metric.
///
/// # Errors
/// Errors of ClickHouse.
pub async fn metrics(
    server: &Server,
    stretch: Stretch,
    shards: &[ShardId],
) -> Result<BTreeMap<ShardId, BTreeMap<MetricName, Sums>>, Failure> {
    let sql = format!(
        "SELECT shard, toInt8(kind), tenant, metric, count(), sum(events), sum(key * events) FROM \
         {} FINAL WHERE {} GROUP BY shard, kind, tenant, metric {}",
        server.place().read_from(stretch.grain),
        stretch.filter(shards),
        settings()
    );
    let rows: Vec<(u16, u8, String, String, u64, u64, u64)> = server.ask(&sql).await?;
    let mut found: BTreeMap<ShardId, BTreeMap<MetricName, Sums>> = BTreeMap::new();
    for (shard, kind, tenant, metric, windows, events, check) in rows {
        found
            .entry(ShardId(shard))
            .or_default()
            .insert((kind_of(kind), tenant, metric), Sums { windows, events, check });
    }
    Ok(found)
}

/// Returns the months with data in ClickHouse, by grain and start. Each has a number that changes
/// with every write, merge and deletion in that month.
///
/// # Errors
/// Errors of ClickHouse, including a missing permission to read `system.parts`.
pub async fn months(server: &Server) -> Result<BTreeMap<(Grain, i64), u64>, Failure> {
    let place = server.place();
    let parts = place.cluster.as_ref().map_or_else(
        || "system.parts".to_owned(),
        |cluster| format!("cluster('{cluster}', system.parts)"),
    );
    let tables: Vec<String> = ROLLUPS.iter().map(|table| format!("'{table}'")).collect();
    let sql = format!(
        "SELECT table, partition_id, groupBitXor(cityHash64(name, rows, hash_of_all_files)) FROM \
         {parts} WHERE active AND database = '{}' AND table IN ({}) GROUP BY table, partition_id",
        place.database,
        tables.join(", ")
    );
    let rows: Vec<(String, String, u64)> = server.ask(&sql).await?;
    Ok(rows
        .into_iter()
        .filter_map(|(table, partition, files)| {
            let grain = Grain::ALL.into_iter().find(|grain| ROLLUPS[*grain as usize] == table)?;
            let (year, month) = partition.split_at_checked(4)?;
            let first = Date::new(year.parse().ok()?, month.parse().ok()?, 1).ok()?;
            Some(((grain, Stretch::month_from(grain, first)?.from_ms), files))
        })
        .collect())
}

/// Returns a time in each month with windows of a grain, in UTC milliseconds. Unlike [`months`],
/// this reads the rows.
///
/// # Errors
/// Errors of ClickHouse.
pub async fn months_with_rows(server: &Server, grain: Grain) -> Result<BTreeSet<i64>, Failure> {
    let sql = format!(
        "SELECT toUnixTimestamp(min(time)) FROM {} GROUP BY toYYYYMM(time) {}",
        server.place().read_from(grain),
        settings()
    );
    let rows: Vec<(i64,)> = server.ask(&sql).await?;
    Ok(rows.into_iter().map(|(first,)| first * 1_000).collect())
}

/// Lists the windows of a shard, or of one of its metrics, whose row is older than the given
/// version. Returns the start (UTC milliseconds) and [`crate::rows::row_key`] of each.
///
/// # Errors
/// Errors from ClickHouse.
pub async fn written_before(
    server: &Server,
    stretch: Stretch,
    shard: ShardId,
    metric: Option<&MetricName>,
    version: u64,
) -> Result<BTreeSet<(i64, u64)>, Failure> {
    let of = |(kind, tenant, metric): &MetricName| {
        format!(
            " AND toInt8(kind) = {} AND tenant = '{}' AND metric = '{}'",
            *kind as u8,
            quoted(tenant),
            quoted(metric)
        )
    };
    let of_metric = metric.map(of).unwrap_or_default();
    let sql = format!(
        "SELECT toUnixTimestamp(time), key FROM {} FINAL WHERE {}{of_metric} AND version < \
         {version} {}",
        server.place().read_from(stretch.grain),
        stretch.filter(&[shard]),
        settings()
    );
    let rows: Vec<(i64, u64)> = server.ask(&sql).await?;
    Ok(rows.into_iter().map(|(time, key)| (time * 1_000, key)).collect())
}

/// Marks windows of a shard as deleted, unless there is a newer row. The rows keep their content,
/// because they may be the last copy. `server` must hold the shard's data.
///
/// # Errors
/// Errors from ClickHouse. Some windows may already have been marked.
pub async fn withdraw(
    server: &Server,
    stretch: Stretch,
    shard: ShardId,
    windows: &[(i64, u64)],
    version: u64,
) -> Result<(), Failure> {
    let table = format!("{}.{}", server.place().database, ROLLUPS[stretch.grain as usize]);
    for windows in windows.chunks(WITHDRAWN_AT_ONCE) {
        let windows: Vec<String> =
            windows.iter().map(|(time_ms, key)| format!("({}, {key})", time_ms / 1_000)).collect();
        let sql = format!(
            "INSERT INTO {table} ({COLUMNS}) SELECT * REPLACE({version} AS version, 1 AS gone) \
             FROM (SELECT {COLUMNS} FROM {table} FINAL WHERE {} AND (toUnixTimestamp(time), key) \
             IN ({}))",
            stretch.filter(&[shard]),
            windows.join(", ")
        );
        server.run(&sql).await?;
    }
    Ok(())
}

pub(crate) fn kind_of(kind: u8) -> MetricKind {
    if kind == MetricKind::Defined as u8 { MetricKind::Defined } else { MetricKind::Default }
}

/// Number of events of each metric by day (UTC). Days without events are left out.
pub type EventsByDay = BTreeMap<(i64, MetricKind, String), u64>;

/// Counts a tenant's events between two times (UTC milliseconds), from the rollups of one grain.
///
/// # Errors
/// Errors from ClickHouse.
pub async fn events(
    server: &Server,
    grain: Grain,
    tenant: &str,
    from_ms: i64,
    to_ms: i64,
) -> Result<EventsByDay, Failure> {
    let (from, to, tenant) = (from_ms / 1_000, to_ms / 1_000, quoted(tenant));
    let sql = format!(
        "SELECT toUnixTimestamp(toStartOfDay(time)) AS day, toInt8(kind), metric, sum(events) \
         FROM {} FINAL WHERE tenant = '{tenant}' AND time >= toDateTime({from}, 'UTC') AND time < \
         toDateTime({to}, 'UTC') GROUP BY day, kind, metric SETTINGS \
         do_not_merge_across_partitions_select_final = 1",
        server.place().read_from(grain)
    );
    let rows: Vec<(i64, u8, String, u64)> = server.ask(&sql).await?;
    Ok(rows
        .into_iter()
        .map(|(day, kind, metric, events)| ((day * 1_000, kind_of(kind), metric), events))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn months_follow_the_calendar() {
        let day_ms = tallymesh_protocol::time::DAY_MS;
        // 2026-02-14, and the last moment of 2025.
        for (time_ms, from_ms, days) in
            [(1_771_027_200_000, 1_769_904_000_000, 28), (1_767_225_599_999, 1_764_547_200_000, 31)]
        {
            let month = Stretch::month(Grain::Hour, time_ms).expect("of our time");
            assert_eq!((month.from_ms, month.to_ms), (from_ms, from_ms + days * day_ms));
        }
        assert_eq!(Stretch::month(Grain::Day, i64::MAX), None);
    }
}
