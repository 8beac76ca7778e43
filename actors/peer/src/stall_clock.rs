//! A clock for timeouts that hardly advances while this process is stalled, so that peers are not
//! taken for dead just because their messages were not read.

use std::time::Duration;

/// Monotonic time that excludes periods in which this process did not run. On an overloaded
/// machine, messages from peers remain unread, so by any other clock all peers would seem dead; the
/// resulting elections and reconnects would keep the machine overloaded. Pure.
#[derive(Clone, Debug)]
pub struct StallAwareClock {
    /// How often [`Self::tick`] is called while the process runs on time.
    interval: Duration,
    last_tick: Option<Duration>,
    time: Duration,
}

impl StallAwareClock {
    pub const fn new(interval: Duration) -> Self {
        Self { interval, last_tick: None, time: Duration::ZERO }
    }

    /// Records that the process is running and returns the time. A gap of up to twice the interval
    /// counts in full, so that small delays do not slow the clock. A longer gap counts as twice the
    /// interval.
    pub fn tick(&mut self, now: Duration) -> Duration {
        self.time = self.at(now);
        self.last_tick = Some(now);
        self.time
    }

    /// Returns the time on this clock at `now`, without recording a tick.
    pub fn at(&self, now: Duration) -> Duration {
        let passed =
            self.last_tick.map_or(Duration::ZERO, |last_tick| now.saturating_sub(last_tick));
        self.time + passed.min(2 * self.interval)
    }

    /// The time at the last tick.
    pub const fn time(&self) -> Duration {
        self.time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Returns how much time passes on this clock in ten real seconds, if every tick is `late_ms`
    /// late.
    fn ten_seconds(late_ms: u64) -> Duration {
        let (mut clock, mut now) = (StallAwareClock::new(at(50)), at(7_000));
        let began = clock.tick(now);
        while now < at(17_000) {
            now += at(50 + late_ms);
            clock.tick(now);
        }
        clock.time() - began
    }

    #[test]
    fn goes_with_the_machine_as_long_as_that_keeps_pace_and_slower_on_a_busy_one() {
        assert_eq!(ten_seconds(0), at(10_000));
        assert!(ten_seconds(30) >= at(10_000), "a little late is on time");
        assert!((at(1_900)..=at(2_100)).contains(&ten_seconds(450)));
    }

    #[test]
    fn a_process_that_was_stopped_has_missed_nothing() {
        let mut clock = StallAwareClock::new(at(50));
        clock.tick(at(0));
        assert_eq!(clock.tick(at(60_000)), at(100));
        // Ticks that were missed come all at once.
        assert_eq!(
            (clock.tick(at(60_000)), clock.at(at(60_030)), clock.tick(at(60_040))),
            (at(100), at(130), at(140))
        );
    }
}
