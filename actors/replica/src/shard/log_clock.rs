//! The clock of a shard's log. Deduplication, windows and retention use log time as the current
//! time. So log time is stored in the entries and is the same on all replicas. It never goes back,
//! and within a term it does not jump ahead with the wall clock.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tallymesh_storage::clock::Clock;

/// How much faster than the monotonic clock log time may advance to catch up with the wall clock,
/// in percent.
const CATCH_UP_PERCENT: i64 = 1;

/// Computes the log time of entries. Pure: the wall and monotonic clocks are inputs.
#[derive(Clone, Debug)]
pub struct LogClock {
    /// The last log time, in microseconds. With milliseconds, frequent entries would each round the
    /// elapsed time down to zero, and the clock would stand still.
    last_us: i64,
    /// Monotonic time of the last entry. `None` before the first one of a term.
    last_at: Option<Duration>,
}

impl LogClock {
    /// Creates a clock that starts at `log_time_ms`, the newest log time in UTC milliseconds.
    pub fn new(log_time_ms: i64) -> Self {
        Self { last_us: log_time_ms.saturating_mul(1_000), last_at: None }
    }

    /// Begins a new term. Its first entry gets the wall-clock time, but never a time earlier than
    /// `log_time_ms` (the newest log time) or than the last time that this clock returned.
    pub fn begin_term(&mut self, log_time_ms: i64) {
        self.last_us = self.last_us.max(log_time_ms.saturating_mul(1_000));
        self.last_at = None;
    }

    /// The log time of the next entry, UTC milliseconds. Within a term it is `min(wall, last +
    /// monotonic elapsed x 1.01)`, and never earlier than the last one.
    pub fn next_ms(&mut self, wall_ms: i64, monotonic: Duration) -> i64 {
        let wall_us = wall_ms.saturating_mul(1_000);
        let target = match self.last_at {
            None => wall_us,
            Some(at) => {
                let elapsed =
                    i64::try_from(monotonic.saturating_sub(at).as_micros()).unwrap_or(i64::MAX);
                wall_us.min(
                    self.last_us
                        .saturating_add(elapsed)
                        .saturating_add(elapsed / 100 * CATCH_UP_PERCENT),
                )
            }
        };
        self.last_us = self.last_us.max(target);
        self.last_at = Some(monotonic);
        self.last_us.div_euclid(1_000)
    }
}

/// The one clock from which all entries of a shard get their time. The first reading of a second
/// one would follow any jump of the wall clock. Clones refer to the same clock.
#[derive(Clone)]
pub struct SharedLogClock(Arc<Mutex<Shared>>);

struct Shared {
    /// The newest term that has begun.
    term: Option<u64>,
    log_clock: LogClock,
    /// Number and log time of each proposal whose events are not applied yet, oldest first. Group
    /// commit limits how many there are.
    pending: Vec<(u64, i64)>,
}

impl Shared {
    fn next_ms(&mut self, clock: &dyn Clock) -> i64 {
        // Read under the lock, so that no reading is older than the one before it.
        let monotonic = clock.monotonic();
        self.log_clock.next_ms(clock.wall_ms(), monotonic)
    }
}

impl Default for SharedLogClock {
    fn default() -> Self {
        let log_clock = LogClock::new(i64::MIN);
        Self(Arc::new(Mutex::new(Shared { term: None, log_clock, pending: Vec::new() })))
    }
}

impl SharedLogClock {
    /// Whether this term or a later one has begun.
    pub(super) fn has_entered(&self, term: u64) -> bool {
        self.0.lock().term >= Some(term)
    }

    /// Calls [`LogClock::begin_term`], unless this term or a later one has begun already.
    pub fn enter_term(&self, term: u64, log_time_ms: i64) {
        let mut shared = self.0.lock();
        if shared.term < Some(term) {
            shared.term = Some(term);
            shared.log_clock.begin_term(log_time_ms);
        }
    }

    /// The log time of the next entry, UTC milliseconds.
    pub fn next_ms(&self, clock: &dyn Clock) -> i64 {
        self.0.lock().next_ms(clock)
    }

    /// The log time of a proposal with events. The closed timestamp does not pass it until
    /// [`Self::complete`] or [`Self::forget_pending`] is called.
    pub(super) fn next_pending_ms(&self, proposal: u64, clock: &dyn Clock) -> i64 {
        let mut shared = self.0.lock();
        let time_ms = shared.next_ms(clock);
        shared.pending.push((proposal, time_ms));
        time_ms
    }

    /// Notes that a proposal was applied, or failed.
    pub(super) fn complete(&self, proposal: u64) {
        self.0.lock().pending.retain(|(pending, _)| *pending != proposal);
    }

    /// Forgets all proposals, because those of an earlier term may never complete.
    pub(super) fn forget_pending(&self) {
        self.0.lock().pending.clear();
    }

    /// The closed timestamp of a leader: events that are not applied yet have this log time or a
    /// later one. It does not go back, but the next leader has its own clock.
    pub(super) fn closed_ms(&self, clock: &dyn Clock) -> i64 {
        let mut shared = self.0.lock();
        match shared.pending.first() {
            Some(&(_, time_ms)) => time_ms,
            None => shared.next_ms(clock),
        }
    }

    /// The log time that an entry would get now. Unlike [`Self::next_ms`], this binds no later
    /// entry, so followers may ask too.
    pub fn peek_ms(&self, clock: &dyn Clock) -> i64 {
        let mut copy = self.0.lock().log_clock.clone();
        let monotonic = clock.monotonic();
        copy.next_ms(clock.wall_ms(), monotonic)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn first_time_of_a_term_is_the_later_of_wall_clock_and_log() {
        assert_eq!(LogClock::new(500).next_ms(1_000, at(0)), 1_000);
        assert_eq!(LogClock::new(5_000).next_ms(1_000, at(0)), 5_000);
    }

    #[test]
    fn wall_clock_that_jumps_ahead_is_followed_slowly_until_a_new_term() {
        let mut clock = LogClock::new(0);
        assert_eq!(clock.next_ms(1_000, at(0)), 1_000);
        assert_eq!(clock.next_ms(3_600_000, at(1_000)), 2_010);
        clock.begin_term(2_010);
        assert_eq!(clock.next_ms(3_600_000, at(1_001)), 3_600_000);
    }

    #[test]
    fn log_time_stands_still_while_the_wall_clock_is_behind() {
        let mut clock = LogClock::new(0);
        assert_eq!(clock.next_ms(10_000, at(0)), 10_000);
        assert_eq!(clock.next_ms(4_000, at(100)), 10_000);
        assert_eq!(clock.next_ms(10_050, at(6_100)), 10_050);
    }

    #[test]
    fn frequent_entries_do_not_slow_the_clock_down() {
        let mut clock = LogClock::new(0);
        clock.next_ms(0, Duration::ZERO);
        let mut last = 0;
        for i in 1..=10_000u64 {
            last = clock.next_ms(i64::MAX / 2_000, Duration::from_micros(i * 300));
        }
        assert!((3_000..=3_030).contains(&last), "3 s went by, the stamps say {last} ms");
    }

    proptest! {
        #[test]
        fn log_time_never_goes_back_or_runs_ahead(
            steps in prop::collection::vec(
                (0i64..10_000_000, 0u64..5_000, prop::bool::weighted(0.1)), 1..60
            )
        ) {
            let mut clock = LogClock::new(0);
            let (mut mono, mut last, mut fresh) = (0u64, i64::MIN, true);
            for (wall, elapsed, new_term) in steps {
                mono += elapsed;
                if new_term {
                    clock.begin_term(last);
                    fresh = true;
                }
                let log_time = clock.next_ms(wall, at(mono));
                prop_assert!(log_time >= last);
                if log_time > last {
                    prop_assert!(log_time <= wall, "never ahead of the wall clock unless the log is");
                    prop_assert!(fresh || log_time - last <= (elapsed * 101 / 100) as i64 + 1);
                }
                last = log_time;
                fresh = false;
            }
        }
    }
}
