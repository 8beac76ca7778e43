//! Tells a slow publisher from one that has stopped. While it works for long, the versions that it
//! last wrote stay valid, for its own clients and for other nodes.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::hash::ShardId;
use tokio::time::Instant;

use super::{PUBLISH_EVERY_MS, Tables};
use crate::lake::led;

/// How the names of the files begin in which publishers say that they are busy.
pub(super) const BUSY: &str = "_tables/busy-";
/// A part or table is outdated if it was not confirmed for this long, unless its writer is busy.
pub(super) const OLD_MS: i64 = 5 * PUBLISH_EVERY_MS;
/// A part or table of this age is outdated even if its writer is busy.
const BUSY_OLD_MS: i64 = 20 * PUBLISH_EVERY_MS;
/// How often a publisher that works without a break says so.
const TELL_EVERY: Duration = Duration::from_secs(30);

/// A time during which a publisher was busy, UTC milliseconds.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Busy {
    from_ms: i64,
    to_ms: i64,
}

impl Busy {
    /// Extends the last such time until now, or begins a new one if that was long ago.
    fn until(last: Option<Self>, now_ms: i64) -> Self {
        let last = last.filter(|last| now_ms.saturating_sub(last.to_ms) < OLD_MS);
        Self { from_ms: last.map_or(now_ms, |last| last.from_ms), to_ms: now_ms }
    }

    /// Whether this explains why something from `at_ms` has not been confirmed since.
    fn excuses(self, at_ms: i64, now_ms: i64) -> bool {
        self.from_ms.saturating_sub(at_ms) < OLD_MS
            && now_ms.saturating_sub(self.to_ms) < OLD_MS
            && now_ms.saturating_sub(at_ms) < BUSY_OLD_MS
    }
}

/// When the publisher says next that it is busy, and what it said last.
#[derive(Default)]
pub(super) struct Pulse {
    due: Option<Instant>,
    told: Option<Busy>,
}

impl Pulse {
    /// Notes that the publisher has nothing to do.
    pub(super) fn rest(&mut self) {
        self.due = None;
    }
}

fn place_of(shard: ShardId) -> String {
    format!("{BUSY}{}", shard.0)
}

impl Tables {
    /// Does `work`, and meanwhile says regularly that the publisher is busy.
    pub(super) async fn busy_with<T>(&self, pulse: &mut Pulse, work: impl Future<Output = T>) -> T {
        tokio::select! {
            done = work => done,
            never = self.keep_telling(pulse) => match never {},
        }
    }

    async fn keep_telling(&self, pulse: &mut Pulse) -> std::convert::Infallible {
        loop {
            let due = *pulse.due.get_or_insert_with(|| Instant::now() + TELL_EVERY);
            tokio::time::sleep_until(due).await;
            let busy = Busy::until(pulse.told, self.router.clock().wall_ms());
            (pulse.due, pulse.told) = (Some(Instant::now() + TELL_EVERY), Some(busy));
            self.prolong(busy.to_ms);
            let shards = if self.is_shared() { led(&self.router) } else { Vec::new() };
            for shard in shards {
                let text = serde_json::to_vec(&busy).unwrap_or_default();
                if let Err(why) = self.place.write(&place_of(shard), text).await {
                    tracing::debug!("cannot tell other nodes that tables are being written: {why}");
                }
            }
        }
    }

    /// Keeps the tables that are valid now valid for a little longer.
    fn prolong(&self, now_ms: i64) {
        for known in self.known.lock().values_mut() {
            if let Some(published) = &known.published
                && now_ms < known.good_until_ms
                && now_ms.saturating_sub(published.checked_ms) < BUSY_OLD_MS
            {
                let until_ms = now_ms.saturating_add(2 * PUBLISH_EVERY_MS);
                known.good_until_ms = known.good_until_ms.max(until_ms);
            }
        }
    }

    /// Whether what the leader of a shard last confirmed at `at_ms` can still be used.
    pub(super) async fn is_recent(
        &self,
        shard: ShardId,
        at_ms: i64,
        now_ms: i64,
    ) -> Result<bool, String> {
        if now_ms.saturating_sub(at_ms) < OLD_MS {
            return Ok(true);
        }
        let read = self.place.read(&place_of(shard)).await?;
        let busy: Option<Busy> = read.and_then(|text| serde_json::from_slice(&text).ok());
        Ok(busy.is_some_and(|busy| busy.excuses(at_ms, now_ms)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE_MS: i64 = 60_000;

    #[test]
    fn a_slow_publisher_is_waited_for_but_not_a_dead_one_nor_forever() {
        // Whether a part of minute 0 is used, if its writer was busy in these minutes.
        let is_used = |minutes: std::ops::RangeInclusive<i64>, now: i64| {
            let busy =
                minutes.fold(None, |last, minute| Some(Busy::until(last, minute * MINUTE_MS)));
            busy.is_some_and(|busy| busy.excuses(0, now * MINUTE_MS))
        };
        assert!(is_used(2..=12, 12));
        assert!(!is_used(2..=6, 12), "it has stopped");
        assert!(!is_used(2..=21, 21), "it never finishes");
        assert!(!is_used(10..=12, 12), "the part was outdated before");
        let later = Busy::until(Some(Busy::until(None, 0)), 10 * MINUTE_MS);
        assert_eq!(later.from_ms, 10 * MINUTE_MS, "it had a long break");
    }
}
