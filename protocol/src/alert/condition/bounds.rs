//! Confidence bounds for numbers that are based on few events.

/// Width of the confidence interval for shares, in standard errors. At this width, 1 error in 3
/// requests does not trigger an alert.
const SHARE_ERRORS: f64 = 2.0;
/// Width of the confidence interval for changes, in standard errors. It is wider than for shares,
/// because changes are evaluated every minute for many groups.
const CHANGE_ERRORS: f64 = 3.0;
/// The factor by which the variance of event counts exceeds that of independent events, because the
/// events of a session arrive in bursts.
const CLUSTERED: f64 = 4.0;

/// For fewer events than this, Wilson's interval is too narrow: 1 error in 3 requests would be
/// above 5 %.
const FEW: f64 = 20.0;

/// Confidence interval for the share `part` / `whole`, for a comparison with `limit`. Up to 100 %
/// this is Wilson's interval, widened if one side has few events. Beyond 100 % `part` is not
/// contained in `whole`, and the interval follows from the square root of the count, whose standard
/// deviation is about a half.
pub fn of_share(part: f64, whole: f64, limit: f64) -> (f64, f64) {
    let z = SHARE_ERRORS;
    if limit > 1.0 {
        let (low, high) = ((part.sqrt() - z / 2.0).max(0.0), (part + 1.0).sqrt() + z / 2.0);
        return (low * low / whole, high * high / whole);
    }
    let part = part.min(whole);
    let share = part / whole;
    let scale = 1.0 + z * z / whole;
    let centre = (share + z * z / (2.0 * whole)) / scale;
    let half = z / scale * (share * (1.0 - share) / whole + z * z / (4.0 * whole * whole)).sqrt();
    let (low, high) = ((centre - half).max(0.0), (centre + half).min(1.0));
    (low.min(least_of(part) / whole), high.max(1.0 - least_of(whole - part) / whole))
}

/// Returns the lower confidence bound for the expected count, given a small observed count (Wilson
/// and Hilferty, 1931). Returns infinity for larger counts, where the bound does not apply.
fn least_of(count: f64) -> f64 {
    if count > FEW {
        return f64::INFINITY;
    }
    if count <= 0.0 {
        0.0
    } else {
        count * (1.0 - 1.0 / (9.0 * count) - SHARE_ERRORS / (3.0 * count.sqrt())).max(0.0).powi(3)
    }
}

/// Returns how far a total of `number` events may be off by chance alone. Even if no events
/// arrived, the expected number may have been three.
pub fn of_total(value: f64, number: f64) -> f64 {
    let each = if number > 0.0 { (value / number).abs() } else { 1.0 };
    each * (SHARE_ERRORS * (number + 1.0).sqrt() + 1.0)
}

/// Returns the number of events for which a total would have the same relative uncertainty as
/// `value` with `error`.
pub fn as_sure_as(value: f64, error: f64) -> f64 {
    (SHARE_ERRORS * value / error).powi(2)
}

/// How far a total may deviate from its prediction by chance alone, relative to it. `numbers` are
/// the event counts that the total and the prediction are based on.
pub fn of_change(numbers: &[f64]) -> f64 {
    CHANGE_ERRORS
        * (CLUSTERED * numbers.iter().map(|number| 1.0 / number.max(0.5)).sum::<f64>()).sqrt()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_share_of_few_events_has_wide_bounds_and_one_of_many_narrow_ones() {
        let (low, high) = of_share(1.0, 3.0, 0.5);
        assert!(low < 0.01 && high > 0.78, "{low} {high}");
        let (low, high) = of_share(30.0, 1_000.0, 0.02);
        assert!(low > 0.02 && high < 0.045, "{low} {high}");
        let (low, high) = of_share(3_000.0, 1_000.0, 2.0);
        assert!(low > 2.8 && high < 3.2, "{low} {high}");
    }

    proptest! {
        #[test]
        fn the_observed_share_is_within_its_bounds(
            part in 0u32..5_000, more in 0u32..5_000, limit in 0.0f64..1.0
        ) {
            let (part, whole) = (f64::from(part), f64::from(part + more).max(1.0));
            let (low, high) = of_share(part, whole, limit);
            prop_assert!(
                (0.0..=part / whole + 1e-12).contains(&low)
                    && (part / whole - 1e-12..=1.0).contains(&high)
            );
            let (surer_low, surer_high) = of_share(part * 10.0, whole * 10.0, limit);
            prop_assert!(
                surer_low >= low - 1e-12 && surer_high <= high + 1e-12, "more events say more"
            );
        }

        #[test]
        fn more_events_give_narrower_bounds(
            numbers in proptest::collection::vec(1.0f64..1e6, 1..5)
        ) {
            let more: Vec<f64> = numbers.iter().map(|number| number * 4.0).collect();
            prop_assert!((of_change(&more) * 2.0 - of_change(&numbers)).abs() < 1e-9);
        }
    }
}
