//! Event weights: how many events a single one stands for, either because the others were dropped
//! by sampling, or because the sender has already aggregated them.
//!
//! Weights are integers in millionths, so that their sum does not depend on the order of additions,
//! and replicas agree bit for bit.

/// The weight of an event that does not specify one, in millionths.
pub const WEIGHT_ONE: u64 = 1_000_000;
/// The largest weight, in millionths. The smallest is 1 millionth.
pub const WEIGHT_MAX: u64 = 1_000_000 * WEIGHT_ONE;

/// The weight of one event: 0.000001 to 1 000 000.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Weight(u64);

impl Default for Weight {
    fn default() -> Self {
        Self(WEIGHT_ONE)
    }
}

impl Weight {
    /// Rounds a number to millionths. `None` if it is out of range.
    pub fn of(number: f64) -> Option<Self> {
        (1e-6..=1e6).contains(&number).then(|| Self((number * WEIGHT_ONE as f64).round() as u64))
    }

    /// The weight of an event that was kept by sampling, if `share` millionths of all events are
    /// kept.
    pub fn as_sample(self, share: u32) -> Self {
        let all = u128::from(self.0) * u128::from(WEIGHT_ONE) / u128::from(share.max(1));
        Self(u64::try_from(all).unwrap_or(WEIGHT_MAX).min(WEIGHT_MAX))
    }

    /// The smallest share, in millionths, for which [`Self::as_sample`] stays within the range.
    pub fn least_share(self) -> u32 {
        self.0.div_ceil(WEIGHT_MAX / WEIGHT_ONE) as u32
    }

    /// Creates a weight from millionths. `None` if it is out of range.
    pub fn of_millionths(millionths: u64) -> Option<Self> {
        (1..=WEIGHT_MAX).contains(&millionths).then_some(Self(millionths))
    }

    #[inline]
    pub fn millionths(self) -> u64 {
        self.0
    }
}

/// Returns the contribution of a weighted value to a sum.
#[inline]
pub fn weighted(value: f64, millionths: u64) -> f64 {
    if millionths == WEIGHT_ONE { value } else { value * (millionths as f64 / WEIGHT_ONE as f64) }
}

/// Converts a sum of weights into a number of events.
pub fn events_of(millionths: i128) -> f64 {
    const ONE: i128 = WEIGHT_ONE as i128;
    // The integral part is converted separately, so that it stays exact: the sum in millionths may
    // exceed the precision of a double.
    (millionths / ONE) as f64 + (millionths % ONE) as f64 / WEIGHT_ONE as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_are_rounded_to_millionths_and_limited() {
        let of = |number: f64| Weight::of(number).map(Weight::millionths);
        assert_eq!(
            [0.000_001, 1.0 / 3.0, 1.0, 1e6].map(of),
            [Some(1), Some(333_333), Some(WEIGHT_ONE), Some(WEIGHT_MAX)]
        );
        assert_eq!(
            [0.0, -1.0, 0.000_000_9, 1_000_000.1, f64::INFINITY, f64::NAN].map(of),
            [None; 6]
        );
    }

    #[test]
    fn the_weight_of_a_sample_is_its_inverse_rate_up_to_the_limit() {
        let of = |number: f64, share| {
            Weight::of(number).expect("in range").as_sample(share).millionths()
        };
        assert_eq!(
            [of(1.0, 10_000), of(2.5, 500_000), of(1.0, 1_000_000), of(1e6, 1)],
            [100 * WEIGHT_ONE, 5 * WEIGHT_ONE, WEIGHT_ONE, WEIGHT_MAX]
        );
    }

    #[test]
    fn sums_of_whole_weights_are_whole_at_any_size() {
        for events in [0, 7, 9_007_199_254_740_991, 4_503_599_627_370_497] {
            assert_eq!(events_of(events * 1_000_000), events as f64);
        }
        assert_eq!(events_of(2_500_000), 2.5);
    }
}
