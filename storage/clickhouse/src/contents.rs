//! Compares values and users of windows, for audits: a row can have the right number of events and
//! still have wrong values. The hourly comparison does not read these columns, because they are
//! most of a row.

use std::collections::{BTreeMap, HashMap};

use tallymesh_protocol::aggregate::Accumulator;
use tallymesh_protocol::hash::ShardId;

use crate::compare::{MetricName, Stretch, kind_of, settings};
use crate::server::{Failure, Server};
use crate::states::count_distinct;

/// Relative tolerance for sums of the same values, whose last digits depend on the order of
/// additions.
const ROUNDING: f64 = 1e-9;
/// Relative tolerance for the number of users, because ClickHouse estimates the size of a sketch
/// differently.
const USERS_ERROR: f64 = 0.05;

/// The content of some windows in ClickHouse.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Held {
    /// Sum of the values. `None` if the sum is not a number.
    pub value_sum: Option<f64>,
    /// Distinct users, added up over the windows.
    pub users: u64,
}

/// The content of an empty set of windows.
impl Default for Held {
    fn default() -> Self {
        Self { value_sum: Some(0.0), users: 0 }
    }
}

/// The content of some windows in a shard, and the tolerance for comparing it with ClickHouse.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Content {
    value_sum: f64,
    value_size: f64,
    users: f64,
    /// The part of `users` that is estimated.
    estimated: f64,
}

impl Content {
    pub fn of(window: &Accumulator) -> Self {
        let (users, is_exact) = count_distinct(&window.users);
        let value_size = if window.value_count > 0 {
            window.min.abs().max(window.max.abs()) * window.value_weight()
        } else {
            0.0
        };
        Self {
            value_sum: window.sum,
            value_size,
            users,
            estimated: if is_exact { 0.0 } else { users },
        }
    }

    pub fn join(&mut self, other: &Self) {
        self.value_sum += other.value_sum;
        self.value_size += other.value_size;
        self.users += other.users;
        self.estimated += other.estimated;
    }

    /// Whether the content in ClickHouse matches this content, allowing for rounding and estimation
    /// errors.
    pub fn is_held_as(&self, held: &Held) -> bool {
        // A sum that is not a number cannot be compared, so it counts as a match.
        let is_same_sum = held.value_sum.is_none_or(|sum| {
            let apart = (sum - self.value_sum).abs();
            apart <= ROUNDING * self.value_size || apart.is_nan()
        });
        is_same_sum && (held.users as f64 - self.users).abs() <= USERS_ERROR * self.estimated
    }
}

/// A window in ClickHouse: its event count and its other aggregates.
pub type Window = (u64, Held);

/// The content by shard and day (start in UTC milliseconds).
///
/// # Errors
/// Errors of ClickHouse.
pub async fn by_day(
    server: &Server,
    stretch: Stretch,
    shards: &[ShardId],
) -> Result<BTreeMap<(ShardId, i64), Held>, Failure> {
    let sql = format!(
        "SELECT shard, toUnixTimestamp(toStartOfDay(time)) AS start, sum(value_sum), \
         sum(finalizeAggregation(users)) FROM {} FINAL WHERE {} GROUP BY shard, start {}",
        server.place().read_from(stretch.grain),
        stretch.filter(shards),
        settings()
    );
    let rows: Vec<(u16, i64, Option<f64>, u64)> = server.ask(&sql).await?;
    Ok(rows
        .into_iter()
        .map(|(shard, start, value_sum, users)| {
            ((ShardId(shard), start * 1_000), Held { value_sum, users })
        })
        .collect())
}

/// The content of each window of a shard, by start (UTC milliseconds) and [`crate::rows::row_key`].
///
/// # Errors
/// Errors of ClickHouse.
pub async fn windows(
    server: &Server,
    stretch: Stretch,
    shard: ShardId,
) -> Result<HashMap<(i64, u64), Window>, Failure> {
    let sql = format!(
        "SELECT toUnixTimestamp(time), key, events, value_sum, finalizeAggregation(users) FROM {} \
         FINAL WHERE {} {}",
        server.place().read_from(stretch.grain),
        stretch.filter(&[shard]),
        settings()
    );
    let rows: Vec<(i64, u64, u64, Option<f64>, u64)> = server.ask(&sql).await?;
    Ok(rows
        .into_iter()
        .map(|(time, key, events, value_sum, users)| {
            ((time * 1_000, key), (events, Held { value_sum, users }))
        })
        .collect())
}

/// The metric of each [`crate::rows::row_key`] that a shard has rows of, as an index into `metrics`.
/// Keys of other metrics are left out.
///
/// # Errors
/// Errors of ClickHouse.
pub async fn metrics_by_key(
    server: &Server,
    stretch: Stretch,
    shard: ShardId,
    metrics: &[MetricName],
) -> Result<HashMap<u64, u32>, Failure> {
    let sql = format!(
        "SELECT DISTINCT key, toInt8(kind), tenant, metric FROM {} WHERE {} {}",
        server.place().read_from(stretch.grain),
        stretch.filter(&[shard]),
        settings()
    );
    let rows: Vec<(u64, u8, String, String)> = server.ask(&sql).await?;
    let numbers: HashMap<&MetricName, u32> = metrics.iter().zip(0..).collect();
    Ok(rows
        .into_iter()
        .filter_map(|(key, kind, tenant, metric)| {
            let name: MetricName = (kind_of(kind), tenant, metric);
            numbers.get(&name).map(|number| (key, *number))
        })
        .collect())
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::aggregate::Wants;
    use tallymesh_protocol::hash::text_hash;

    use super::*;

    fn of(users: u32) -> Content {
        let mut window = Accumulator::default();
        let wants = Wants { values: true, users: true, ..Wants::default() };
        (0..users).for_each(|n| {
            window.add(wants, 0, 0, text_hash(&n.to_le_bytes()), 0, Some(f64::from(n) - 0.1))
        });
        Content::of(&window)
    }

    #[test]
    fn a_missing_user_is_detected_in_exact_sets_and_a_changed_sum_always() {
        let held = |content: &Content, more: f64, users: u64| Held {
            value_sum: Some(content.value_sum + more),
            users,
        };
        let (few, many) = (of(200), of(4_000));
        assert!(
            few.is_held_as(&held(&few, 1e-9, 200))
                && !few.is_held_as(&held(&few, 0.0, 199))
                && !few.is_held_as(&held(&few, 0.01, 200))
        );
        assert!(
            many.is_held_as(&held(&many, 0.0, 4_050)) && !many.is_held_as(&held(&many, 0.0, 3_500))
        );
        let mut both = few;
        both.join(&many);
        assert!(
            both.is_held_as(&held(&both, 0.0, 4_200)) && !both.is_held_as(&held(&both, 1.0, 4_200))
        );
        assert!(Content::default().is_held_as(&Held::default()));
    }
}
