//! The cluster's time: the median of its members' wall clocks. All nodes accept and timestamp
//! events by it, so that a single wrong clock neither moves windows nor rejects valid events. A
//! node whose clock is far off leads nothing.
//!
//! The clock of each member is remembered relative to this node's monotonic clock. So a clock that
//! jumps has no effect before its next reading, and a wrong clock stays outvoted after another
//! member is gone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tallymesh_storage::clock::Clock;

/// A node whose clock is further than this from the median does not lead.
pub const OFFSET_MAX_MS: i64 = 1_000;
/// Readings older than this are dropped. Quartz clocks drift by less than half a second in that
/// time.
const READING_AGE_MAX: Duration = Duration::from_secs(3_600);
/// The maximum round-trip time. Slower answers are ignored, because the clock may have been read at
/// any moment of the round trip.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);
/// The reading with the shortest round trip is the most precise. After this time a slower one
/// replaces it.
const BEST_READING_AGE_MAX: Duration = Duration::from_secs(10);
/// How long to wait for the clocks of a majority before this node uses its own.
const QUORUM_WAIT_MAX: Duration = Duration::from_secs(10);
/// Marker value for when no majority has answered, in which case this node uses its own clock.
const UNKNOWN: i64 = i64::MIN;

/// A [`Clock`] that shows the cluster's time. Its monotonic time is that of the machine.
#[derive(Clone)]
pub struct ClusterClock {
    machine: Arc<dyn Clock>,
    /// Cluster time at the start of the machine's monotonic clock, in milliseconds.
    began_ms: Arc<AtomicI64>,
}

impl Clock for ClusterClock {
    fn wall_ms(&self) -> i64 {
        match self.began_ms.load(Ordering::Relaxed) {
            UNKNOWN => self.machine.wall_ms(),
            began_ms => began_ms.saturating_add(self.machine.monotonic().as_millis() as i64),
        }
    }

    fn monotonic(&self) -> Duration {
        self.machine.monotonic()
    }
}

/// Offset to add to this node's wall clock to get the cluster's time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MedianOffset(i64);

impl MedianOffset {
    pub fn ms(self) -> i64 {
        self.0
    }

    pub fn is_far_off(self) -> bool {
        self.0.saturating_abs() > OFFSET_MAX_MS
    }
}

/// A reading of a member's clock.
#[derive(Clone, Copy, Debug)]
struct ClockReading {
    /// The time on the member's clock when this node's monotonic clock started.
    began_ms: i64,
    trip: Duration,
    at: Duration,
}

impl ClockReading {
    /// Chooses between this reading and a newer one.
    fn merge(self, newer: Self) -> Self {
        let apart = Duration::from_millis(self.began_ms.abs_diff(newer.began_ms));
        let has_jumped = apart > (self.trip + newer.trip) / 2 + Duration::from_millis(2);
        let is_old = newer.at.saturating_sub(self.at) > BEST_READING_AGE_MAX;
        if has_jumped || is_old || newer.trip <= self.trip { newer } else { self }
    }
}

pub struct Clocks {
    heard: Mutex<BTreeMap<u64, ClockReading>>,
    time: ClusterClock,
    offset_ms: AtomicI64,
    began: Duration,
}

impl Clocks {
    pub fn new(machine: Arc<dyn Clock>) -> Self {
        let began = machine.monotonic();
        let time = ClusterClock { machine, began_ms: Arc::new(AtomicI64::new(UNKNOWN)) };
        Self { heard: Mutex::default(), time, offset_ms: AtomicI64::new(0), began }
    }

    pub fn time(&self) -> ClusterClock {
        self.time.clone()
    }

    /// Returns this node's clock offset as of the most recent reading.
    pub fn offset(&self) -> MedianOffset {
        MedianOffset(self.offset_ms.load(Ordering::Relaxed))
    }

    /// Whether the cluster's time is known, or the wait for it has timed out. Events must not be
    /// timestamped by a clock that may be ahead, because that cannot be undone.
    pub fn is_known(&self) -> bool {
        self.time.began_ms.load(Ordering::Relaxed) != UNKNOWN
            || self.time.monotonic().saturating_sub(self.began) >= QUORUM_WAIT_MAX
    }

    /// Adds a reading of a member's clock. `its_ms` is the time in the member's answer. The request
    /// was sent at `asked_at`, when this node's clock showed `own_ms`. The round trip took `trip`,
    /// and the cluster has `members` nodes. Returns whether this node's clock is far off, but only
    /// if that has changed.
    pub fn heard(
        &self,
        member: u64,
        its_ms: i64,
        own_ms: i64,
        trip: Duration,
        asked_at: Duration,
        members: usize,
    ) -> Option<bool> {
        if trip > ROUND_TRIP_MAX {
            return None;
        }
        let began_ms = |wall_ms: i64, at: Duration| wall_ms.saturating_sub(at.as_millis() as i64);
        let mut heard = self.heard.lock();
        let newer =
            ClockReading { began_ms: began_ms(its_ms, asked_at + trip / 2), trip, at: asked_at };
        heard.entry(member).and_modify(|known| *known = known.merge(newer)).or_insert(newer);
        heard.retain(|_, heard| asked_at.saturating_sub(heard.at) <= READING_AGE_MAX);
        let own = began_ms(own_ms, asked_at);
        let mut all: Vec<i64> = heard.values().map(|heard| heard.began_ms).chain([own]).collect();
        all.sort_unstable();
        // The median is only meaningful if it covers a majority of the members.
        let median = if 2 * all.len() > members { all[(all.len() - 1) / 2] } else { UNKNOWN };
        let before = self.offset().is_far_off();
        self.time.began_ms.store(median, Ordering::Relaxed);
        self.offset_ms.store(
            if median == UNKNOWN { 0 } else { median.saturating_sub(own) },
            Ordering::Relaxed,
        );
        let after = self.offset().is_far_off();
        (before != after).then_some(after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A clock that tests can set.
    #[derive(Default)]
    struct Set {
        wall_ms: AtomicI64,
        monotonic_ms: AtomicI64,
    }

    impl Set {
        fn to(&self, wall_ms: i64, monotonic_ms: i64) {
            self.wall_ms.store(wall_ms, Ordering::Relaxed);
            self.monotonic_ms.store(monotonic_ms, Ordering::Relaxed);
        }
    }

    impl Clock for Set {
        fn wall_ms(&self) -> i64 {
            self.wall_ms.load(Ordering::Relaxed)
        }

        fn monotonic(&self) -> Duration {
            at(self.monotonic_ms.load(Ordering::Relaxed) as u64)
        }
    }

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn clocks() -> (Arc<Set>, Clocks) {
        let machine = Arc::new(Set::default());
        (machine.clone(), Clocks::new(machine))
    }

    const HOUR_MS: i64 = 3_600_000;

    #[test]
    fn wrong_clock_among_three_is_outvoted_and_detected() {
        let (_, right) = clocks();
        assert_eq!(right.heard(2, 1_000_010, 1_000_000, at(10), at(0), 3), None);
        assert_eq!(right.heard(3, 8_000_000, 1_000_100, at(10), at(100), 3), None);
        assert!(right.offset().ms().abs() < 10);

        let (_, wrong) = clocks();
        assert_eq!(
            wrong.heard(1, 1_000_000, 8_000_000, at(10), at(0), 3),
            Some(true),
            "of two the lower counts"
        );
        wrong.heard(2, 1_000_100, 8_000_100, at(10), at(100), 3);
        assert!(wrong.offset().is_far_off() && (wrong.offset().ms() + 7_000_000).abs() < 20);
        assert_eq!(
            wrong.heard(1, 1_000_200, 1_000_200, at(10), at(200), 3),
            Some(false),
            "it was set right"
        );
    }

    #[test]
    fn node_with_a_wrong_clock_uses_the_time_of_the_others() {
        for off_ms in [-2 * HOUR_MS, 3 * HOUR_MS] {
            let (machine, clocks) = clocks();
            let right_ms = 100 * HOUR_MS;
            machine.to(right_ms + off_ms, 1_000);
            assert_eq!(clocks.time().wall_ms(), right_ms + off_ms, "nobody was heard yet");
            for member in [1, 2] {
                clocks.heard(member, right_ms + 5, right_ms + off_ms, at(10), at(1_000), 3);
            }
            assert!(clocks.is_known() && clocks.offset().is_far_off());
            machine.to(right_ms + off_ms + 70, 1_070);
            assert_eq!(clocks.time().wall_ms(), right_ms + 70);
            machine.to(0, 1_080);
            assert_eq!(
                clocks.time().wall_ms(),
                right_ms + 80,
                "it jumped to 1970, and nobody was heard since"
            );
        }
    }

    #[test]
    fn outvoted_clock_stays_outvoted_when_a_member_is_lost() {
        let (_, right) = clocks();
        right.heard(2, 1_000_000, 1_000_000, at(10), at(0), 3);
        // From now on only the wrong clock answers.
        for minutes in 0..50 {
            let ms = minutes * 60_000;
            right.heard(3, 1_000_000 + ms - 2 * HOUR_MS, 1_000_000 + ms, at(10), at(ms as u64), 3);
        }
        assert!(right.offset().ms().abs() < 10, "{:?}", right.offset());
    }

    #[test]
    fn fast_answers_take_precedence_until_a_clock_is_set() {
        let (_, clocks) = clocks();
        let heard = |its_ms: i64, trip: u64, ms: i64| {
            clocks.heard(2, its_ms, 1_000_000 + ms, at(trip), at(ms as u64), 2);
            clocks.heard.lock()[&2].began_ms
        };
        assert_eq!(heard(1_000_001, 2, 0), 1_000_000);
        assert_eq!(
            heard(1_000_350, 300, 250),
            1_000_000,
            "it may have answered at any time of those 300 ms"
        );
        assert_eq!(heard(1_007_500, 300, 500), 1_006_850, "it was set 7 s ahead");
        assert_eq!(heard(1_000_751, 2, 750), 1_000_000);
    }

    #[test]
    fn minority_and_slow_answers_are_ignored() {
        let (_, clocks) = clocks();
        clocks.heard(2, 9_000_000, 1_000_000, at(10), at(0), 5);
        assert!(clocks.offset().ms() == 0 && !clocks.is_known());
        clocks.heard(3, 9_000_000, 1_000_000, at(900), at(10), 3);
        assert_eq!(clocks.heard.lock().len(), 1);
    }
}
