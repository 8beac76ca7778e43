//! Computes a quantile from bins, with its error.
//!
//! The sorted values lie side by side, each as many ranks wide as its weight. The quantile `q` is
//! their mean over the one rank that begins at `q * (ranks - 1)`. For whole weights that is linear
//! interpolation between the closest ranks.

use super::{QUANTILE_RELATIVE_ERROR, ZERO_MAX, value_of_bin};
use crate::metric::aggregate::interval::Interval;

/// The smallest and the largest value, which are exact. Infinite if unknown.
#[derive(Clone, Copy)]
pub(crate) struct Extremes {
    pub least: f64,
    pub most: f64,
}

impl Extremes {
    /// Whether any quantile can have more than the usual error.
    pub(crate) fn are_near_zero(self) -> bool {
        (self.least < 0.0 && self.most > 0.0) || self.has_tiny()
    }

    /// Most values that count as zero are zero. Only the extremes can show that some are not.
    fn has_tiny(self) -> bool {
        [self.least, self.most].iter().any(|value| *value != 0.0 && value.abs() <= ZERO_MAX)
    }
}

/// The mean of the values over one rank.
#[derive(Default)]
pub(crate) struct Estimate {
    /// The part of the rank that has been added, from 0 to 1.
    covered: f64,
    mean: f64,
    /// How far the true mean can be from `mean`.
    margin: f64,
    first: f64,
    last: f64,
    /// Whether some values were counted as zero, but may not be.
    has_tiny: bool,
}

impl Estimate {
    /// `ends` has the bins in ascending order, each with the number of ranks up to its end. `None`
    /// if there are no values.
    pub(super) fn of(
        q: f64,
        ends: impl Iterator<Item = (i32, f64)>,
        ranks: f64,
        extremes: Extremes,
    ) -> Option<Self> {
        let Extremes { least, most } = extremes;
        let start = q * (ranks - 1.0);
        let covered_at = |rank: f64| (rank - start).clamp(0.0, 1.0);
        let (mut estimate, mut ends) = (Self::default(), ends.enumerate().peekable());
        // The extremes count whatever their weight.
        match q {
            0.0 if least.is_finite() => estimate.add(least, 0.0, 1.0),
            1.0 if most.is_finite() => estimate.add(most, 0.0, 1.0),
            _ => {}
        }
        while let Some((at, (bin, end))) = ends.next() {
            let is_last = ends.peek().is_none();
            // The last bin takes the rest, also with more ranks than a double counts exactly.
            let covered = if is_last { 1.0 } else { covered_at(end) };
            if at == 0 && least.is_finite() {
                estimate.add(least, 0.0, covered.min(covered_at(1.0)));
            }
            if is_last && most.is_finite() {
                estimate.add_bin(bin, extremes, covered_at(ranks - 1.0));
                estimate.add(most, 0.0, covered);
            } else {
                estimate.add_bin(bin, extremes, covered);
            }
            if estimate.covered == 1.0 {
                return Some(estimate);
            }
        }
        None
    }

    fn add_bin(&mut self, bin: i32, extremes: Extremes, covered: f64) {
        if covered <= self.covered {
            return;
        }
        let (Extremes { least, most }, centre) = (extremes, value_of_bin(bin));
        let margin = if bin == 0 && extremes.has_tiny() {
            self.has_tiny = true;
            ZERO_MAX
        } else {
            centre.abs() * (QUANTILE_RELATIVE_ERROR / (1.0 - QUANTILE_RELATIVE_ERROR))
        };
        self.add(centre.max(least).min(most), margin.min(most - least), covered);
    }

    /// Fills the rank up to `covered` with a value that is off by at most `margin`.
    fn add(&mut self, value: f64, margin: f64, covered: f64) {
        let share = covered - self.covered;
        if share <= 0.0 {
            return;
        }
        if self.covered == 0.0 {
            self.first = value;
        }
        self.mean += value * share;
        self.margin += margin * share;
        (self.last, self.covered) = (value, covered);
    }

    pub(crate) fn value(&self) -> f64 {
        self.mean.max(self.first).min(self.last)
    }

    /// The largest error of [`Self::value`], relative to the true quantile. Values of different
    /// signs cancel out, but their errors need not.
    pub(crate) fn relative_error(&self) -> f64 {
        if !(self.has_tiny || (self.first < 0.0 && self.last > 0.0)) {
            return QUANTILE_RELATIVE_ERROR;
        }
        let value = self.value();
        let interval = Interval { low: value - self.margin, high: value + self.margin };
        interval.relative_error(value).max(QUANTILE_RELATIVE_ERROR)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::aggregate::{Accumulator, Wants};

    fn cell_of(values: &[f64]) -> Accumulator {
        let (mut cell, wants) =
            (Accumulator::default(), Wants { quantiles: true, ..Wants::default() });
        values.iter().for_each(|value| cell.add(wants, 0, 0, 0, 0, Some(*value)));
        cell
    }

    #[test]
    fn the_error_of_a_median_grows_only_near_zero() {
        for (values, percent) in [
            (&[][..], 1.0),
            (&[-9.0, 4.0, 6.0, 9.0], 1.0),
            (&[-9.0, 0.0, 0.0, 9.0], 1.0),
            (&[-9.0, 0.0, 4.0, 9.0], 1.0),
            (&[-4.0, 4.0], 1.0),
            (&[3e-12; 3], 1.0),
            (&[-9.0, -6.0, 4.0, 9.0], 5.0),
            (&[-9.0, -4.0, 4.0, 9.0], 100.0),
            (&[1e-12, 5e-12, 9e-12], 100.0),
        ] {
            assert_eq!(
                (cell_of(values).quantile_error(0.5) * 100.0).round(),
                percent,
                "{values:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn a_quantile_is_within_its_stated_error(
            steps in prop::collection::vec(-1_000..1_000, 1..8),
            unit in prop::sample::select(vec![1e-13, 1e-3, 1.0, 1e300]),
            q in 0.0..=1.0f64,
        ) {
            let mut values = Vec::from_iter(steps.into_iter().map(|n: i32| f64::from(n) * unit));
            values.sort_by(f64::total_cmp);
            let at = q * (values.len() - 1) as f64;
            let (below, above) = (values[at.floor() as usize], values[at.ceil() as usize]);
            let right = below + (above - below) * at.fract();
            let cell = cell_of(&values);
            let (got, error) = (cell.quantile(q).expect("has values"), cell.quantile_error(q));
            let is_within = (got - right).abs() <= error * right.abs() + unit * 1e-9;
            prop_assert!(is_within || error == 1.0, "{got}, not {right} within {error}");
        }
    }
}
