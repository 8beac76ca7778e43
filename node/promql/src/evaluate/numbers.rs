//! Statistics of plain values, for aggregations across series and over time.

/// Kahan-Babuska (Neumaier) summation: compensates for rounding errors, so that small values are
/// not lost when added to large ones.
pub fn sum(values: &[f64]) -> f64 {
    let (mut sum, mut lost) = (0.0_f64, 0.0_f64);
    for value in values {
        let next = sum + value;
        if next.is_infinite() {
            lost = 0.0;
        } else if sum.abs() >= value.abs() {
            lost += (sum - next) + value;
        } else {
            lost += (value - next) + sum;
        }
        sum = next;
    }
    sum + lost
}

pub fn mean(values: &[f64]) -> f64 {
    let sum = sum(values);
    if sum.is_finite() || !values.iter().all(|v| v.is_finite()) {
        return sum / values.len() as f64;
    }
    // The sum overflows, so the mean is computed incrementally.
    let step = |mean: f64, (at, value): (usize, &f64)| {
        mean + (value / (at + 1) as f64 - mean / (at + 1) as f64)
    };
    values.iter().enumerate().fold(0.0, step)
}

/// Returns the minimum, which is NaN only if all values are NaN.
pub fn smallest(values: &[f64]) -> f64 {
    values.iter().copied().fold(f64::NAN, f64::min)
}

pub fn largest(values: &[f64]) -> f64 {
    values.iter().copied().fold(f64::NAN, f64::max)
}

/// Population variance, with Welford's algorithm.
pub fn variance(values: &[f64]) -> f64 {
    let (mut mean, mut squares) = (0.0_f64, 0.0_f64);
    for (at, value) in values.iter().enumerate() {
        let before = value - mean;
        mean += before / (at + 1) as f64;
        squares += before * (value - mean);
    }
    squares / values.len() as f64
}

/// Interpolates between the two nearest values. NaN counts as the smallest.
pub fn quantile(q: f64, values: &mut [f64]) -> f64 {
    if values.is_empty() || q.is_nan() {
        return f64::NAN;
    }
    if !(0.0..=1.0).contains(&q) {
        return if q < 0.0 { f64::NEG_INFINITY } else { f64::INFINITY };
    }
    values.sort_unstable_by(|a, b| b.is_nan().cmp(&a.is_nan()).then(a.total_cmp(b)));
    let rank = q * (values.len() - 1) as f64;
    let (below, weight) = (rank.floor() as usize, rank - rank.floor());
    values[below] * (1.0 - weight) + values[(below + 1).min(values.len() - 1)] * weight
}
