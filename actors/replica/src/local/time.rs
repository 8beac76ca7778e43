//! Compares the wall clock with the log time of this node's shards.

use tallymesh_protocol::time::{MINUTE_MS, rfc3339};
use tallymesh_storage::clock::Clock;

use super::LocalShards;

/// Operators are warned if log time and the wall clock are further apart than this.
const APART_MS_MAX: i64 = 10 * MINUTE_MS;

impl LocalShards {
    /// The time on `clock`, but without a jump ahead that log time has not followed, UTC
    /// milliseconds. Whatever is deleted for its age outside the shards should go by this.
    pub fn guarded_ms(&self, clock: &dyn Clock) -> i64 {
        self.log_times_ms(clock).into_iter().fold(clock.wall_ms(), i64::min)
    }

    /// A message for operators if log time is far from `clock`.
    pub fn log_time_warning(&self, clock: &dyn Clock) -> Option<String> {
        let (times_ms, now_ms) = (self.log_times_ms(clock), clock.wall_ms());
        let (oldest_ms, newest_ms) = (*times_ms.iter().min()?, *times_ms.iter().max()?);
        if newest_ms.saturating_sub(now_ms) > APART_MS_MAX {
            return Some(format!(
                "the clock shows {}, but shards have reached {}, and never go back: until the \
                 clock gets there, retention counts from that time, windows do not close, and \
                 lake.disk_max cannot delete new raw events; correct the clock or, if it is right \
                 and that is too long to wait, restore a backup from before it was ahead",
                rfc3339(now_ms),
                rfc3339(newest_ms)
            ));
        }
        (now_ms.saturating_sub(oldest_ms) > APART_MS_MAX).then(|| {
            format!(
                "the clock has jumped ahead to {}, or the machine has slept; shards have not \
                 followed and are at {}, so windows close late and data expires late; correct the \
                 clock or, only if it is right, restart the node",
                rfc3339(now_ms),
                rfc3339(oldest_ms)
            )
        })
    }

    /// For each shard, the log time that an entry would get now.
    fn log_times_ms(&self, clock: &dyn Clock) -> Vec<i64> {
        self.running().iter().map(|shard| shard.parts.log_clock.peek_ms(clock)).collect()
    }
}
