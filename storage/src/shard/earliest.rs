//! Tells what a retention has really deleted. A shard has lost no window before its earliest event,
//! so history that is imported after the retention was raised is complete.

use serde::{Deserialize, Serialize};
use tallymesh_protocol::completeness::{DeletedFrom, WholeSince};
use tallymesh_protocol::retention::{OwnRetention, Times};
use tallymesh_protocol::shard_settings::ShardSettings;
use tallymesh_protocol::time::Grain;

use super::ShardState;
use crate::windows::dropped_before_ms;

/// The earliest time of any event that a shard has counted. Part of the replicated state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Earliest {
    /// The shard does not record it, or counted events before it began to.
    #[default]
    Unknown,
    /// UTC milliseconds.
    Ms(i64),
}

impl Earliest {
    pub(super) const NO_EVENTS: Self = Self::Ms(i64::MAX);

    pub fn is_unknown(&self) -> bool {
        *self == Self::Unknown
    }

    /// A time that no event precedes, UTC milliseconds.
    pub(super) fn ms(self) -> i64 {
        match self {
            Self::Unknown => i64::MIN,
            Self::Ms(time_ms) => time_ms,
        }
    }

    pub(super) fn note(&mut self, time_ms: i64) {
        if let Self::Ms(earliest_ms) = self {
            *earliest_ms = time_ms.min(*earliest_ms);
        }
    }

    /// Whether an event may be in a window that starts before `time_ms`, which is a border of such
    /// windows.
    pub(super) fn may_be_before(self, time_ms: i64) -> bool {
        self.is_unknown() || self.ms() < time_ms
    }

    /// Like [`WholeSince::changed`], but without new gaps where there was nothing to delete.
    pub(super) fn whole_since(
        self,
        known: WholeSince,
        [before, after]: [&ShardSettings; 2],
        now_ms: i64,
    ) -> WholeSince {
        let changed = known.changed(before, after, now_ms);
        let deleted = Grain::ALL.map(|grain| {
            self.may_be_before(dropped_before_ms(grain, changed.of(grain)?)).then_some(i64::MIN)
        });
        changed.confirmed_by(DeletedFrom(deleted)).and(&known)
    }
}

impl ShardState {
    /// The times from which this shard may have deleted windows, under any retention so far.
    /// `None` unless it has the general retention `kept` and the exceptions `own`, because under
    /// earlier ones it may yet delete more.
    pub fn deleted_from(&self, kept: Times, own: &OwnRetention) -> Option<DeletedFrom> {
        let from_ms = |grain| {
            let by_all = self.kept_from_ms(grain).is_some_and(|kept_from_ms| {
                self.earliest.may_be_before(dropped_before_ms(grain, kept_from_ms))
            });
            let by_own = self.own_gone().iter().any(|(_, before)| before[grain as usize].is_some());
            (by_all || by_own).then_some(self.earliest.ms())
        };
        let is_current = Times::of(&self.settings) == kept && self.keeping_raw(own).is_none();
        is_current.then(|| DeletedFrom(Grain::ALL.map(from_ms)))
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::command::encode_configure;
    use tallymesh_protocol::time::DAY_MS;

    use super::*;
    use crate::shard::{ShardOptions, initial_settings};

    #[test]
    fn an_empty_shard_forgets_the_gaps_that_an_older_build_has_recorded() {
        let mut shard = ShardState::new(ShardOptions { dedup_memory_bytes_max: 1 << 20 });
        let mut configure = |index, retention_minute_ms, records_earliest| {
            let settings = ShardSettings {
                retention_minute_ms,
                records_earliest,
                definitions_version: 1,
                ..initial_settings()
            };
            shard.apply(index, &encode_configure(100 * DAY_MS, &settings)).expect("applies");
            shard.kept_from_ms(Grain::Minute)
        };
        configure(1, Some(DAY_MS as u64), false);
        assert_eq!(configure(2, None, false), Some(99 * DAY_MS));
        assert_eq!(configure(3, None, true), None);
    }
}
