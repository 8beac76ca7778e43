//! Tells operators when data expires here before ClickHouse has it. Expiry never waits for the
//! export, because a retention may be a legal duty.

use parking_lot::Mutex;
use tallymesh_clickhouse::flush::MetricHour;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::retention::FOREVER;
use tallymesh_protocol::time::{DAY_MS, Grain, HOUR_MS};

use super::Export;
use crate::config::units::Period;
use crate::node::metrics::Counter;

/// How long `/health` mentions data that has expired before its export.
const WARN_FOR_MS: i64 = DAY_MS;

/// The data that has expired before this node could export it.
#[derive(Default)]
pub(super) struct Unexported {
    pub events: Counter,
    events_noted: Noted,
    /// By grain.
    rollups_noted: [Noted; 3],
}

/// Monotonic time at which a loss was last noticed.
#[derive(Default)]
struct Noted(Mutex<Option<i64>>);

impl Noted {
    /// Returns whether the loss is news. An export that stays behind misses some in every round.
    fn note(&self, now_ms: i64) -> bool {
        self.0.lock().replace(now_ms).is_none_or(|last_ms| now_ms - last_ms >= WARN_FOR_MS)
    }

    fn is_recent(&self, now_ms: i64) -> bool {
        self.0.lock().is_some_and(|last_ms| now_ms - last_ms < WARN_FOR_MS)
    }
}

impl Export {
    pub(super) fn note_expired(&self, shard: ShardId, events: u64) {
        if events == 0 {
            return;
        }
        self.unexported.events.add(events);
        if self.unexported.events_noted.note(self.now_ms()) {
            tracing::warn!(%shard, events, "raw events have expired before their export");
        }
    }

    pub(super) fn expired_warning(&self) -> Option<String> {
        self.unexported.events_noted.is_recent(self.now_ms()).then(|| {
            format!(
                "ClickHouse lacks about {} raw events for good: they expired here, or were deleted \
                 for lack of space, before they could be exported. Keep `retention.raw` longer \
                 than ClickHouse may be away",
                self.unexported.events.get()
            )
        })
    }

    /// Notes whether windows have passed the general retention while they waited to be written.
    pub(super) fn note_expired_rollups(&self) {
        let agreed = self.router.agreed();
        let (general, lateness_ms) =
            (agreed.state().own_retention().others, agreed.settings().lateness_ms);
        let (now_ms, wall_ms) = (self.now_ms(), self.clock.wall_ms());
        let live_ms = |(hour, since_ms): (MetricHour, i64)| {
            live_change_ms(hour.hour_ms, wall_ms - (now_ms - since_ms), lateness_ms)
        };
        let oldest_ms = self.flusher.lock().unwritten().filter_map(live_ms).min();
        let Some(oldest_ms) = oldest_ms else { return };
        for &grain in &self.grains {
            let has_expired = general
                .of_grain(grain)
                .is_some_and(|ms| grain.floor(oldest_ms) < wall_ms.saturating_sub_unsigned(ms));
            if has_expired && self.unexported.rollups_noted[grain as usize].note(now_ms) {
                tracing::warn!(grain = name_of(grain), "rollups have expired before their export");
            }
        }
    }

    pub(super) fn expired_rollups_warning(&self) -> Option<String> {
        let is_noted =
            |grain: &Grain| self.unexported.rollups_noted[*grain as usize].is_recent(self.now_ms());
        let name = name_of(Grain::ALL.into_iter().find(is_noted)?);
        Some(format!(
            "some {name}s may be missing or too low in ClickHouse for good: they expired here \
             before they could be exported. Keep `retention.{name}` well above the time that \
             ClickHouse may be away"
        ))
    }

    /// How long events can wait for ClickHouse, as the end of a sentence. Empty if for ever.
    pub(super) fn events_deadline(&self) -> String {
        let own = self.router.agreed().state().own_retention();
        // Events that are not kept at all do not wait.
        let kept = || own.raw_times().filter(|ms| *ms > 0);
        let Some(least_ms) = kept().min().filter(|ms| *ms != FOREVER) else { return String::new() };
        let which = if kept().all(|ms| ms == least_ms) { "" } else { "some of them " };
        format!(" until they expire, {which}{} after their arrival", Period::ms(least_ms))
    }

    /// Reports a retention with which the export misses data although it never falls behind.
    ///
    /// An exception that is too short is not reported, and neither is keeping the events of only
    /// some names. Both are deliberate, and a warning that never ends would hide new ones.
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
        // The settings of the shards have the longest retention of any metric.
        let general = agreed.state().own_retention().others;
        self.grains.iter().find_map(|&grain| {
            let (name, kept_ms) = (name_of(grain), general.of_grain(grain)?);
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

/// Estimates the event time of a change that an hour got at `changed_ms`. `None` if the hour was
/// closed by then: first exports, imports and repairs reach back to the end of the retention, where
/// windows expire all the time. All times are UTC milliseconds.
fn live_change_ms(hour_ms: i64, changed_ms: i64, lateness_ms: u64) -> Option<i64> {
    let last_ms = hour_ms.saturating_add(HOUR_MS - 1);
    (changed_ms <= last_ms.saturating_add_unsigned(lateness_ms))
        .then(|| changed_ms.clamp(hour_ms, last_ms))
}

/// The key of a grain in `[retention]`.
fn name_of(grain: Grain) -> &'static str {
    match grain {
        Grain::Minute => "minute",
        Grain::Hour => "hour",
        Grain::Day => "day",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_of_open_hours_are_live() {
        let live = |changed_ms| live_change_ms(HOUR_MS, changed_ms, 1_000);
        assert_eq!(live(HOUR_MS + 7), Some(HOUR_MS + 7));
        assert_eq!(live(HOUR_MS - 7), Some(HOUR_MS), "an event from the future");
        assert_eq!(live(2 * HOUR_MS + 999), Some(2 * HOUR_MS - 1), "within the lateness");
        assert_eq!(live(2 * HOUR_MS + 1_000), None, "an import");
    }
}
