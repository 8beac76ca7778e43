//! Decides when ids expire. Outages do not count towards the horizon, because clients resend what
//! was not acknowledged only once the outage is over.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::shard_settings::{IdAging, ShardSettings};

/// A longer time between two entries is an outage, in seconds. An idle shard that runs gets an
/// entry sooner than this.
pub const OUTAGE_SECONDS_MIN: u32 = 15 * 60;
/// [`IdAging::Paused`] has no effect once the horizon spans this much outage, in seconds. Events
/// may go on arriving meanwhile, and each id takes space.
const PAUSE_SECONDS_MAX: u32 = 7 * 86_400;
/// Maximum number of outages within the horizon. Beyond it, the shortest count as running time.
const OUTAGES_MAX: usize = 32;

/// The settings that decide when ids expire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Horizon {
    pub ms: u64,
    pub aging: IdAging,
}

impl From<&ShardSettings> for Horizon {
    fn from(settings: &ShardSettings) -> Self {
        Self { ms: settings.dedup_horizon_ms, aging: settings.id_aging }
    }
}

/// The time of a shard's ids. All its times are seconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DedupClock {
    pub(super) now_second: u32,
    /// Ids that arrived before this second are forgotten.
    pub(super) floor_second: u32,
    /// The outages that ended at or after the floor, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    outages: Vec<Range<u32>>,
}

impl DedupClock {
    /// The clock before the first entry. It is not 0, which marks an empty slot in memory.
    pub(super) fn new() -> Self {
        Self { now_second: 1, ..Self::default() }
    }

    /// Moves on to a log time. Time never goes back, and a longer horizon does not bring back what
    /// was already forgotten.
    pub(super) fn advance(&mut self, log_time_ms: i64, horizon: Horizon) {
        let passed = self.now_second..self.now_second.max(second_of(log_time_ms));
        self.now_second = passed.end;
        let is_gap = seconds(&passed) > OUTAGE_SECONDS_MIN;
        let is_outage = match horizon.aging {
            IdAging::Always => false,
            IdAging::WhileRunning => is_gap,
            IdAging::Paused => is_gap || self.outage_seconds_after(0) < PAUSE_SECONDS_MAX,
        };
        if is_outage && !passed.is_empty() {
            self.add_outage(passed);
        }
        let horizon = u32::try_from(horizon.ms.div_ceil(1_000)).unwrap_or(u32::MAX);
        let mut floor = self.now_second.saturating_sub(horizon);
        for outage in self.outages.iter().rev() {
            if floor <= outage.end {
                floor = floor.saturating_sub(seconds(outage));
            }
        }
        let floor = self.floor_second.max(floor);
        self.floor_second = floor;
        self.outages.retain(|outage| outage.end >= floor);
    }

    fn add_outage(&mut self, outage: Range<u32>) {
        if let Some(last) = self.outages.last_mut().filter(|last| last.end == outage.start) {
            last.end = outage.end;
            return;
        }
        if self.outages.len() >= OUTAGES_MAX {
            let shortest = (0..self.outages.len()).min_by_key(|at| seconds(&self.outages[*at]));
            self.outages.remove(shortest.unwrap_or_default());
        }
        self.outages.push(outage);
    }

    fn outage_seconds_after(&self, second: u32) -> u32 {
        self.outages.iter().map(|outage| outage.end.saturating_sub(outage.start.max(second))).sum()
    }

    /// The ids that have arrived since this time are known, UTC milliseconds.
    pub fn known_from_ms(&self) -> i64 {
        i64::from(self.floor_second) * 1_000
    }

    /// Everything that affects later results, for the checksum of a replica.
    pub fn checksum_words(&self) -> impl Iterator<Item = u64> {
        let outages = self.outages.iter().flat_map(|outage| [outage.start, outage.end]);
        [self.now_second, self.floor_second].into_iter().chain(outages).map(u64::from)
    }
}

/// What a shard tells others about the ids that it knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdExpiry {
    pub clock: DedupClock,
    pub horizon: Horizon,
}

impl IdExpiry {
    /// The same after an entry at `now_ms`. An outage is only recorded by the entry that ends it.
    #[must_use]
    pub fn at(mut self, now_ms: i64) -> Self {
        self.clock.advance(now_ms, self.horizon);
        self
    }

    /// Until when the ids that arrived at `arrived_ms` are known at least. `None` if they are gone.
    pub fn known_until_ms(&self, arrived_ms: i64) -> Option<i64> {
        let outages_ms = i64::from(self.clock.outage_seconds_after(second_of(arrived_ms))) * 1_000;
        (arrived_ms >= self.clock.known_from_ms())
            .then(|| arrived_ms.saturating_add_unsigned(self.horizon.ms).saturating_add(outages_ms))
    }
}

fn second_of(time_ms: i64) -> u32 {
    u32::try_from(time_ms.max(0) / 1_000).unwrap_or(u32::MAX)
}

fn seconds(time: &Range<u32>) -> u32 {
    time.end - time.start
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const START: i64 = 1_767_225_600;
    const HOUR: i64 = 3_600;

    fn horizon(seconds: i64, aging: IdAging) -> Horizon {
        Horizon { ms: seconds as u64 * 1_000, aging }
    }

    fn started(horizon_seconds: i64) -> DedupClock {
        let mut clock = DedupClock::new();
        clock.advance(START * 1_000, horizon(horizon_seconds, IdAging::Always));
        clock
    }

    proptest! {
        /// The oracle gives each entry an age, and adds every step to it that is no outage.
        #[test]
        fn an_id_is_known_for_one_horizon_of_running_time(
            horizon_seconds in prop::sample::select(vec![60, 900, HOUR]),
            steps in prop::collection::vec(
                (
                    prop::sample::select(vec![0, 1, 59, 60, 900, 901, 4 * HOUR]),
                    prop::sample::select(
                        vec![IdAging::Always, IdAging::WhileRunning, IdAging::Paused],
                    ),
                ),
                0..OUTAGES_MAX,
            ),
        ) {
            let (mut clock, mut now) = (started(horizon_seconds), START);
            let mut ages = vec![(START, 0)];
            for (step, aging) in steps {
                now += step;
                let horizon = horizon(horizon_seconds, aging);
                clock.advance(now * 1_000, horizon);
                if aging == IdAging::Always || (aging == IdAging::WhileRunning && step <= 900) {
                    ages.iter_mut().for_each(|(_, age)| *age += step);
                }
                ages.push((now, 0));
                let expiry = IdExpiry { clock: clock.clone(), horizon };
                for (arrived, age) in &ages {
                    let left = Some(horizon_seconds - age).filter(|left| *left >= 0);
                    let until_ms = left.map(|left| (now + left) * 1_000);
                    prop_assert_eq!(expiry.known_until_ms(arrived * 1_000), until_ms);
                }
            }
        }
    }

    #[test]
    fn a_pause_that_never_ends_keeps_ids_for_a_week_at_most() {
        let (mut clock, mut longest) = (started(HOUR), 0);
        for now in (START..START + 30 * 24 * HOUR).step_by(600) {
            clock.advance(now * 1_000, horizon(HOUR, IdAging::Paused));
            longest = longest.max(now - clock.known_from_ms() / 1_000);
        }
        assert_eq!(longest, 7 * 24 * HOUR + HOUR);
    }

    #[test]
    fn many_short_outages_do_not_displace_a_long_one() {
        let (mut clock, mut now) = (started(48 * HOUR), START);
        for outage in std::iter::once(100 * HOUR).chain([1_000; 100]) {
            for step in [outage, 1] {
                now += step;
                clock.advance(now * 1_000, horizon(48 * HOUR, IdAging::WhileRunning));
            }
        }
        assert_eq!(clock.outages.len(), OUTAGES_MAX);
        assert!(clock.known_from_ms() < START * 1_000);
    }
}
