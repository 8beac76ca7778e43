//! Guesses whether day windows have expired, for SQL receipts and PromQL alerts alike.
//!
//! Days are kept longest, so they leave no trace when they expire. But counts that reach back to
//! their cutoff suggest that there were older ones.

use tallymesh_protocol::query::request::TimeRange;
use tallymesh_protocol::time::{DAY_MS, Grain};

/// The days in which any count suggests that a period from `from_ms` on lacks expired ones. `None`
/// if it does not begin before the cutoff of day windows. Times are UTC milliseconds.
pub(super) fn telltale_days(from_ms: i64, cutoff_ms: i64) -> Option<TimeRange> {
    (from_ms < cutoff_ms).then(|| TimeRange {
        from_ms: Grain::Day.floor(from_ms),
        to_ms: Grain::Day.floor(cutoff_ms) + DAY_MS,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn telltale_days_end_with_the_day_of_the_cutoff() {
        let days = Some(TimeRange { from_ms: DAY_MS, to_ms: 4 * DAY_MS });
        assert_eq!(telltale_days(DAY_MS + 1, 3 * DAY_MS), days);
        assert_eq!(telltale_days(DAY_MS, 4 * DAY_MS - 1), days);
        assert_eq!(telltale_days(DAY_MS, DAY_MS), None);
        assert_eq!(telltale_days(0, i64::MIN), None, "days are kept forever");
    }
}
