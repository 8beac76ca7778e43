//! Tells operators when data expires here before ClickHouse has it. Expiry never waits for the
//! export, because a retention may be a legal duty.

use parking_lot::Mutex;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::{DAY_MS, Grain};

use super::Export;
use crate::config::units::Period;
use crate::node::metrics::Counter;

/// How long `/health` mentions events that have expired before their export.
const WARN_FOR_MS: i64 = DAY_MS;

/// The raw events that have expired before this node could export them.
#[derive(Default)]
pub(super) struct Unexported {
    pub events: Counter,
    /// Monotonic time at which the last ones were noticed.
    noted_ms: Mutex<Option<i64>>,
}

impl Export {
    pub(super) fn note_expired(&self, shard: ShardId, events: u64) {
        if events == 0 {
            return;
        }
        self.unexported.events.add(events);
        // An export that stays behind misses some in every round.
        let (now_ms, mut noted_ms) = (self.now_ms(), self.unexported.noted_ms.lock());
        if noted_ms.replace(now_ms).is_none_or(|last_ms| now_ms - last_ms >= WARN_FOR_MS) {
            tracing::warn!(%shard, events, "raw events have expired before their export");
        }
    }

    pub(super) fn expired_warning(&self) -> Option<String> {
        let noted_ms = (*self.unexported.noted_ms.lock())?;
        (self.now_ms() - noted_ms < WARN_FOR_MS).then(|| {
            format!(
                "ClickHouse lacks about {} raw events for good: they expired here, or were deleted \
                 for lack of space, before they could be exported. Keep `retention.raw` longer \
                 than ClickHouse may be away",
                self.unexported.events.get()
            )
        })
    }

    /// How long events can wait for ClickHouse, as the end of a sentence. Empty if for ever.
    pub(super) fn events_deadline(&self) -> String {
        let kept_ms = self.router.agreed().settings().retention_raw_ms;
        let deadline = |ms| format!(" until they expire, {} after their arrival", Period::ms(ms));
        kept_ms.map(deadline).unwrap_or_default()
    }

    /// Reports a retention with which the export misses data although it never falls behind.
    pub(super) fn retention_warning(&self) -> Option<String> {
        let agreed = self.router.agreed();
        let settings = agreed.settings();
        if self.exports_events && !settings.keeps_raw() {
            return Some(
                "no raw events are exported to ClickHouse, because `retention.raw` is 0: raise it \
                 to as long as ClickHouse may be away, or turn `clickhouse.events` off"
                    .to_owned(),
            );
        }
        self.grains.iter().find_map(|grain| {
            let (name, kept_ms) = match grain {
                Grain::Minute => ("minute", settings.retention_minute_ms?),
                Grain::Hour => ("hour", settings.retention_hour_ms?),
                Grain::Day => ("day", settings.retention_day_ms?),
            };
            let closes_after_ms = grain.ms().unsigned_abs().saturating_add(settings.lateness_ms);
            (kept_ms <= closes_after_ms).then(|| {
                format!(
                    "ClickHouse lacks the last events of each {name}, which expires here before it \
                     is complete: raise `retention.{name}` well above {}",
                    Period::ms(closes_after_ms)
                )
            })
        })
    }
}
