//! A token bucket that can be overdrawn. The cost of a request is only known after it was admitted,
//! so later requests wait until the debt is paid off.

use std::time::Duration;

use crate::limits::RATE_BURST_S;

/// A token bucket that starts full.
#[derive(Debug)]
pub struct Bucket {
    /// Tokens per second; 0 means unlimited.
    per_s: u64,
    /// Capacity.
    full: f64,
    tokens: f64,
    /// Monotonic time of the last refill.
    at: Duration,
}

impl Bucket {
    /// Creates a bucket that holds [`RATE_BURST_S`] seconds' worth of tokens.
    pub fn new(per_s: u64) -> Self {
        Self::lasting(per_s, RATE_BURST_S)
    }

    /// Creates a bucket that holds `burst_s` seconds' worth of tokens.
    pub fn lasting(per_s: u64, burst_s: f64) -> Self {
        let full = per_s as f64 * burst_s;
        Self { per_s, full, tokens: full, at: Duration::ZERO }
    }

    fn refill(&mut self, now: Duration) {
        let since = now.saturating_sub(self.at).as_secs_f64();
        self.at = self.at.max(now);
        self.tokens = (self.tokens + since * self.per_s as f64).min(self.full);
    }

    /// Admits a request and charges the part of its cost that is already known.
    ///
    /// # Errors
    /// The time until the bucket is no longer overdrawn.
    pub fn spend(&mut self, now: Duration, cost: u64) -> Result<(), Duration> {
        if self.per_s == 0 {
            return Ok(());
        }
        self.refill(now);
        // Any positive balance is enough, because a single request may cost more than the capacity.
        let missing = (cost as f64).min(1.0) - self.tokens;
        if missing > 0.0 {
            return Err(Duration::from_secs_f64(missing / self.per_s as f64));
        }
        self.tokens -= cost as f64;
        Ok(())
    }

    /// Charges a cost that became known later.
    pub fn charge(&mut self, now: Duration, cost: u64) {
        if self.per_s > 0 {
            self.refill(now);
            self.tokens -= cost as f64;
        }
    }

    pub fn is_full(&mut self, now: Duration) -> bool {
        self.refill(now);
        self.tokens >= self.full
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T: fn(u64) -> Duration = Duration::from_millis;

    #[test]
    fn allows_a_burst_and_then_the_rate() {
        let mut bucket = Bucket::new(10);
        let burst = (RATE_BURST_S * 10.0) as u64;
        for _ in 0..burst {
            assert_eq!(bucket.spend(T(0), 1), Ok(()));
        }
        assert_eq!(bucket.spend(T(0), 1), Err(T(100)));
        assert_eq!(bucket.spend(T(50), 1), Err(T(50)));
        assert_eq!(bucket.spend(T(100), 1), Ok(()));
        let admitted = (100..10_100).filter(|ms| bucket.spend(T(*ms), 1).is_ok()).count();
        assert!((99..=101).contains(&admitted), "{admitted}");
    }

    #[test]
    fn debt_has_to_be_refilled_before_the_next_request() {
        let mut bucket = Bucket::new(1_000);
        assert_eq!(bucket.spend(T(0), 1), Ok(()));
        bucket.charge(T(0), 4_999);
        assert!(!bucket.is_full(T(0)));
        let wait = bucket.spend(T(0), 0).expect_err("in debt");
        assert_eq!(wait, T(3_000));
        assert_eq!(bucket.spend(wait, 0), Ok(()));
        assert!(bucket.is_full(T(60_000)));
    }

    #[test]
    fn a_limit_of_zero_disables_the_bucket() {
        let mut bucket = Bucket::new(0);
        bucket.charge(T(0), u64::MAX);
        assert_eq!(bucket.spend(T(0), u64::MAX), Ok(()));
        assert!(bucket.is_full(T(0)));
    }
}
