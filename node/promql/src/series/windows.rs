//! Determines which time range the shards read for each point at which a selector is evaluated, and
//! aligns it with the stored windows.

use tallymesh_protocol::query::plan::nearest_kept;
use tallymesh_protocol::query::request::TimeRange;
use tallymesh_protocol::retention::Retention;
use tallymesh_protocol::time::{DAY_MS, Grain, HOUR_MS, MINUTE_MS};

use crate::expression::{Leaf, whole_minutes};
use crate::grid::Grid;
use crate::limits::{PROMQL_LOOKBACK_MS, PROMQL_PRESENCE_DAYS};

/// Returns the time range for each point, in whole minutes. It ends with the last full minute
/// before the point. `None` if it ends after `now_ms`.
pub fn windows(leaf: &Leaf, grid: &Grid, now_ms: i64) -> Vec<Option<TimeRange>> {
    let range_ms = whole_minutes(leaf.range_ms.or(grid.step_ms).unwrap_or(PROMQL_LOOKBACK_MS));
    let window = |time_ms: &i64| {
        let moment = time_ms - leaf.offset_ms;
        let to_ms = moment - moment.rem_euclid(MINUTE_MS);
        (to_ms <= now_ms).then(|| TimeRange { from_ms: to_ms - range_ms, to_ms })
    };
    grid.times_ms.iter().map(window).collect()
}

/// A time range, adapted to the windows that are still stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredRange {
    /// The range, with its start and end moved to the boundaries of stored windows.
    Whole(TimeRange),
    /// The range is shorter than any stored window. Contains the nearest window.
    Inside(TimeRange),
}

/// Aligns a time range with the stored windows. Its start and end each move to the nearest window
/// boundary, so that adjacent ranges neither share nor miss events.
pub fn kept(window: TimeRange, retention: Retention, now_ms: i64) -> StoredRange {
    let near = nearest_kept(window, retention, now_ms);
    if near.from_ms < near.to_ms {
        return StoredRange::Whole(near);
    }
    let before = |length_ms| {
        nearest_kept(
            TimeRange { from_ms: near.to_ms - length_ms, to_ms: near.to_ms },
            retention,
            now_ms,
        )
    };
    StoredRange::Inside(
        [HOUR_MS, DAY_MS]
            .map(before)
            .into_iter()
            .find(|one| one.from_ms < one.to_ms)
            .unwrap_or(near),
    )
}

/// Returns the time range in which a series must have had an event to exist at the end of a window:
/// the window and whole days before it. It only depends on the window, not on what else is queried.
pub fn presence(window: TimeRange) -> TimeRange {
    TimeRange {
        from_ms: Grain::Day.floor(window.from_ms) - PROMQL_PRESENCE_DAYS * DAY_MS,
        to_ms: window.to_ms,
    }
}
