//! Chooses the hours of the next batch, when more are due than it can hold.

use std::cmp::Reverse;

use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::{DAY_MS, MINUTE_MS};

use super::MetricHour;

/// Maximum number of [`MetricHour`]s in one batch. Their content is read and sent piece by piece.
pub(super) const BATCH_HOURS_MAX: usize = 4_096;
/// Number of them that are chosen for being recent, so that a backlog does not hold up live data.
/// The others are those that have waited longest, so that live data does not hold up a backlog.
const NEWEST_HOURS: usize = BATCH_HOURS_MAX / 2;

/// An hour that may be written now.
pub(super) struct Due {
    pub shard: ShardId,
    pub hour: MetricHour,
    pub since_ms: i64,
    /// Postponed hours may be many and slow, so they come last.
    pub is_postponed: bool,
}

impl Due {
    /// Sorts by day, newest first. A batch then needs few history files and few of ClickHouse's
    /// partitions. The hours of a metric stay together, because each rewrites the row of its day.
    fn by_day(&self) -> impl Ord + use<> {
        (self.is_postponed, Reverse(self.hour.hour_ms.div_euclid(DAY_MS)), self.shard, self.hour)
    }

    /// Sorts by the minute since which the hour is due. Shards report a backlog milliseconds apart,
    /// and exact times would have it written shard by shard.
    fn by_wait(&self) -> impl Ord + use<> {
        (self.is_postponed, self.since_ms / MINUTE_MS, self.by_day())
    }
}

/// Returns the hours of the next batch, in the order in which to read them.
pub(super) fn choose(mut due: Vec<Due>) -> Vec<Due> {
    if due.len() > BATCH_HOURS_MAX {
        due.select_nth_unstable_by_key(NEWEST_HOURS, Due::by_day);
        due[NEWEST_HOURS..]
            .select_nth_unstable_by_key(BATCH_HOURS_MAX - NEWEST_HOURS, Due::by_wait);
        due.truncate(BATCH_HOURS_MAX);
    }
    due.sort_unstable_by_key(Due::by_day);
    due
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::time::HOUR_MS;

    use super::*;

    fn due(shard: u16, metric: u32, hour_ms: i64, since_ms: i64) -> Due {
        let hour = MetricHour { metric, hour_ms };
        Due { shard: ShardId(shard), hour, since_ms, is_postponed: false }
    }

    #[test]
    fn a_backlog_is_written_day_by_day_across_shards_and_metrics() {
        let of_hour =
            |hour| (0..16).map(move |n| due(n % 4, (n / 4).into(), hour * HOUR_MS, n.into()));
        let batch = choose((0..100 * 24).flat_map(of_hour).collect());
        let mut days = Vec::from_iter(batch.iter().map(|due| due.hour.hour_ms / DAY_MS));
        days.dedup();
        assert_eq!((batch.len(), days), (BATCH_HOURS_MAX, (89..100).rev().collect()));
    }

    #[test]
    fn live_data_and_a_backlog_share_a_batch() {
        let both = |metric| [due(0, metric, 0, 0), due(0, metric, DAY_MS, HOUR_MS)];
        let batch = choose((0..10_000).flat_map(both).collect());
        let old = batch.iter().filter(|due| due.hour.hour_ms == 0).count();
        assert_eq!((old, batch.len()), (BATCH_HOURS_MAX / 2, BATCH_HOURS_MAX));
    }
}
