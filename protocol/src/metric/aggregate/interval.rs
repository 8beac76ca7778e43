//! The range in which a true number lies. Relative errors cannot be added up: the difference of two
//! numbers that are each within 1 % can be off by any factor.

/// The largest relative error that is stated. It means 100 % or more: if the true number can be 0,
/// no relative bound exists.
pub(crate) const ERROR_MAX: f64 = 1.0;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Interval {
    pub low: f64,
    pub high: f64,
}

impl Interval {
    const UNBOUNDED: Self = Self { low: f64::NEG_INFINITY, high: f64::INFINITY };

    pub(crate) fn exact(value: f64) -> Self {
        Self { low: value, high: value }
    }

    /// The numbers that `value` misses by at most the relative `error`.
    pub(crate) fn around(value: f64, error: f64) -> Self {
        if error >= ERROR_MAX {
            return Self::UNBOUNDED;
        }
        let (near, far) = (value / (1.0 + error), value / (1.0 - error));
        Self { low: near.min(far), high: near.max(far) }
    }

    /// The results of a sum, difference or product, whose extremes are at the ends.
    pub(crate) fn combine(self, other: Self, operation: fn(f64, f64) -> f64) -> Self {
        let ends = [self.low, self.high].map(|a| [other.low, other.high].map(|b| operation(a, b)));
        let ends = ends.as_flattened().iter().copied();
        if ends.clone().any(f64::is_nan) {
            return Self::UNBOUNDED;
        }
        Self {
            low: ends.clone().fold(f64::INFINITY, f64::min),
            high: ends.fold(f64::NEG_INFINITY, f64::max),
        }
    }

    pub(crate) fn divided_by(self, other: Self) -> Self {
        if other.has_zero() { Self::UNBOUNDED } else { self.combine(other, |a, b| a / b) }
    }

    /// The largest error of `value`, relative to the true number.
    pub(crate) fn relative_error(self, value: f64) -> f64 {
        if self.low == self.high {
            return 0.0;
        }
        if self.has_zero() {
            return ERROR_MAX;
        }
        let error_at = |end: f64| (value / end - 1.0).abs();
        error_at(self.low).max(error_at(self.high)).min(ERROR_MAX)
    }

    fn has_zero(self) -> bool {
        (self.low..=self.high).contains(&0.0)
    }
}
