//! Functions that operate on each series' samples within a time range.

use super::numbers::{largest, mean, quantile, smallest, sum, variance};
use super::{NAME, Series};
use crate::Failure;
use crate::expression::{OverTime, Span};
use crate::grid::Grid;
use crate::limits::{PROMQL_SAMPLES_MAX, PROMQL_SUBQUERY_SAMPLES_MAX};

/// Time in UTC milliseconds, and value.
type Sample = (i64, f64);

pub struct OverTimeCall<'a> {
    pub function: OverTime,
    /// Scalar arguments besides the range, at each point of `outer`.
    pub parameters: &'a [Vec<f64>],
    pub span: Span,
    /// The points at which samples were evaluated.
    pub inner: &'a Grid,
    pub outer: &'a Grid,
}

impl OverTimeCall<'_> {
    /// Applies the function to the samples of each series. `samples_left` is how many samples may
    /// still be read.
    ///
    /// # Errors
    /// 422: the limit on samples or the limit on results is exceeded.
    pub fn series(
        &self,
        series: Vec<Series>,
        samples_left: &mut usize,
    ) -> Result<Vec<Series>, Failure> {
        // The outer query may have far more points than the subquery.
        if series.len() * self.outer.times_ms.len() > PROMQL_SAMPLES_MAX {
            let detail = format!(
                "a subquery returns more than {PROMQL_SAMPLES_MAX} values (series x points); use \
                 a longer step, or aggregate inside it with sum by (...)"
            );
            return Err(Failure::execution(detail));
        }
        let mut out = Vec::with_capacity(series.len());
        let mut numbers = Vec::new();
        for Series { mut labels, values } in series {
            let samples: Vec<Sample> = self
                .inner
                .times_ms
                .iter()
                .zip(values)
                .filter_map(|(time, value)| Some((*time, value?)))
                .collect();
            if self.function != OverTime::Last {
                labels.remove(NAME);
            }
            let (mut from, mut to) = (0, 0);
            let mut values = Vec::with_capacity(self.outer.times_ms.len());
            for (point, time_ms) in self.outer.times_ms.iter().enumerate() {
                let (after_ms, until_ms) = self.span.before(*time_ms);
                to += samples[to..].iter().take_while(|(at, _)| *at <= until_ms).count();
                from += samples[from..to].iter().take_while(|(at, _)| *at <= after_ms).count();
                *samples_left = samples_left.checked_sub(to - from).ok_or_else(|| {
                    let detail = format!(
                        "the subqueries read more than {PROMQL_SUBQUERY_SAMPLES_MAX} values; use \
                         longer steps or shorter ranges"
                    );
                    Failure::execution(detail)
                })?;
                values.push(self.value(&samples[from..to], point, *time_ms, &mut numbers));
            }
            out.push(Series { labels, values });
        }
        Ok(out)
    }

    fn value(
        &self,
        samples: &[Sample],
        point: usize,
        time_ms: i64,
        numbers: &mut Vec<f64>,
    ) -> Option<f64> {
        let (first, last) = (samples.first()?, samples.last()?);
        let parameter = || {
            self.parameters
                .first()
                .and_then(|numbers| numbers.get(point))
                .copied()
                .unwrap_or(f64::NAN)
        };
        numbers.clear();
        numbers.extend(samples.iter().map(|(_, value)| *value));
        // `None` for a single sample, which shows no change.
        let before_last = samples.len().checked_sub(2).map(|at| samples[at]);
        Some(match self.function {
            OverTime::Present => 1.0,
            OverTime::Count => samples.len() as f64,
            OverTime::Last => last.1,
            OverTime::Sum => sum(numbers),
            OverTime::Avg => mean(numbers),
            OverTime::Min => smallest(numbers),
            OverTime::Max => largest(numbers),
            OverTime::StdVar => variance(numbers),
            OverTime::StdDev => variance(numbers).sqrt(),
            OverTime::Quantile => quantile(parameter(), numbers),
            OverTime::Changes => {
                pairs(samples).filter(|(a, b)| a != b && !(a.is_nan() && b.is_nan())).count() as f64
            }
            OverTime::Resets => pairs(samples).filter(|(a, b)| b < a).count() as f64,
            OverTime::LastDelta => last.1 - before_last?.1,
            OverTime::LastRate => {
                let (at, value) = before_last?;
                // The counter was reset and started again at 0.
                let grown = if last.1 < value { last.1 } else { last.1 - value };
                grown / seconds(last.0 - at)
            }
            OverTime::Slope => before_last.map(|_| regression(samples, first.0).0)?,
            OverTime::Prediction => {
                let (slope, now) = before_last.map(|_| regression(samples, time_ms))?;
                now + slope * parameter()
            }
            OverTime::Delta => self.extrapolated(samples, time_ms, last.1 - first.1, false)?,
            OverTime::Increase | OverTime::Rate => {
                let lost: f64 = pairs(samples).filter(|(a, b)| b < a).map(|(a, _)| a).sum();
                let increase =
                    self.extrapolated(samples, time_ms, last.1 - first.1 + lost, true)?;
                if self.function == OverTime::Rate {
                    increase / seconds(self.span.range_ms)
                } else {
                    increase
                }
            }
        })
    }

    /// Extrapolates the change between the first and last sample to the whole range, like
    /// Prometheus: to the edges of the range if they are within about one sample interval, or else
    /// by half an interval. Counters are not extrapolated below 0.
    fn extrapolated(
        &self,
        samples: &[Sample],
        time_ms: i64,
        change: f64,
        is_counter: bool,
    ) -> Option<f64> {
        let (first, last) = (samples.first()?, samples.last()?);
        let (after_ms, until_ms) = self.span.before(time_ms);
        let sampled = seconds(last.0 - first.0);
        if samples.len() < 2 {
            return None;
        }
        let between = sampled / (samples.len() - 1) as f64;
        let to_edge =
            |distance: f64| if distance >= between * 1.1 { between / 2.0 } else { distance };
        let mut before = to_edge(seconds(first.0 - after_ms));
        if is_counter && change > 0.0 && first.1 >= 0.0 {
            before = before.min(sampled * (first.1 / change));
        }
        Some(change * ((sampled + before + to_edge(seconds(until_ms - last.0))) / sampled))
    }
}

fn seconds(ms: i64) -> f64 {
    ms as f64 / 1e3
}

/// Pairs of consecutive values.
fn pairs(samples: &[Sample]) -> impl Iterator<Item = (f64, f64)> {
    samples.windows(2).map(|pair| (pair[0].1, pair[1].1))
}

/// Linear regression. Returns the slope per second, and the value at `at_ms`.
fn regression(samples: &[Sample], at_ms: i64) -> (f64, f64) {
    let count = samples.len() as f64;
    let x = |sample: &Sample| seconds(sample.0 - at_ms);
    let (mean_x, mean_y) = (
        samples.iter().map(x).sum::<f64>() / count,
        samples.iter().map(|s| s.1).sum::<f64>() / count,
    );
    let (mut sum_xy, mut sum_xx) = (0.0, 0.0);
    for sample in samples {
        let from_mean = x(sample) - mean_x;
        sum_xy += from_mean * (sample.1 - mean_y);
        sum_xx += from_mean * from_mean;
    }
    let slope = sum_xy / sum_xx;
    (slope, mean_y - slope * mean_x)
}
