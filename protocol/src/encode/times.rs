//! Rejects events that are dated too far ahead, or too long ago to be kept.

use crate::event::{RejectCode, Rejection};
use crate::time::{DAY_MS, HOUR_MS, rfc3339};

/// The range of accepted event times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AcceptedTimes {
    /// Clock of the receiving node in UTC milliseconds. Also the time of events that have none.
    pub now_ms: i64,
    /// How far in the future an event may be.
    pub future_tolerance_ms: i64,
    /// How long daily windows are kept; `None` for ever.
    pub retention_day_ms: Option<i64>,
    /// How long event ids are remembered.
    pub dedup_horizon_ms: i64,
}

impl AcceptedTimes {
    /// Returns the event's time in UTC milliseconds, or rejects it.
    #[inline]
    pub(super) fn admit(&self, timestamp_ms: Option<i64>) -> Result<i64, Rejection> {
        let Some(time_ms) = timestamp_ms else { return Ok(self.now_ms) };
        if time_ms > self.now_ms.saturating_add(self.future_tolerance_ms) {
            return Err(self.future(time_ms));
        }
        match self.retention_day_ms {
            Some(kept_ms) if time_ms < self.now_ms.saturating_sub(kept_ms) => {
                Err(self.expired(time_ms, kept_ms))
            }
            _ => Ok(time_ms),
        }
    }

    #[cold]
    fn future(&self, time_ms: i64) -> Rejection {
        let (time, now) = (rfc3339(time_ms), rfc3339(self.now_ms));
        // Offsets from UTC are at most 14 hours.
        let why = if time_ms - self.now_ms <= 14 * HOUR_MS {
            ": is it local time that says it is UTC, or a wrong clock?"
        } else {
            ""
        };
        let detail = format!(
            "{time} is more than {} s ahead of this node's clock ({now}){why}",
            self.future_tolerance_ms / 1_000
        );
        Rejection::new(RejectCode::Future, Some("timestamp"), detail)
    }

    #[cold]
    fn expired(&self, time_ms: i64, kept_ms: i64) -> Rejection {
        let days = kept_ms as f64 / DAY_MS as f64;
        // Product events from 1970 are unlikely.
        let what = if (0..365 * DAY_MS).contains(&time_ms) {
            "is it a number in another unit than epoch milliseconds or seconds? Else "
        } else {
            ""
        };
        let detail = format!(
            "{} is older than the {days:.0} days that are kept: {what}raise `retention.day`, \
             `hour` and `minute` with `tallymesh cluster settings`, and send it again",
            rfc3339(time_ms)
        );
        Rejection::new(RejectCode::Expired, Some("timestamp"), detail)
    }
}
