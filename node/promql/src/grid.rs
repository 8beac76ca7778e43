//! The points in time at which an expression is evaluated, and the parsing of durations.

use tallymesh_protocol::time::MINUTE_MS;

use crate::Failure;
use crate::expression::{Span, check_duration, format_duration};
use crate::limits::{PROMQL_INNER_POINTS_MAX, PROMQL_RANGE_MS_MAX};

/// The points in time at which an expression is evaluated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grid {
    /// UTC milliseconds, ascending. Only empty for subqueries whose range is shorter than their
    /// step.
    pub times_ms: Vec<i64>,
    /// The step of a range query.
    pub step_ms: Option<i64>,
}

impl Span {
    /// Returns the start (exclusive) and end (inclusive) of the range for a point.
    pub fn before(&self, time_ms: i64) -> (i64, i64) {
        let until_ms = time_ms - self.offset_ms;
        (until_ms - self.range_ms, until_ms)
    }
}

impl Grid {
    /// Returns the points of a subquery: all multiples of its step since 1970 that lie in the range
    /// before any of these points. The start of the range is excluded, so adjacent ranges share no
    /// points.
    ///
    /// # Errors
    /// 400: there are too many points.
    pub fn inside(&self, span: Span) -> Result<Self, Failure> {
        let mut times_ms: Vec<i64> = Vec::new();
        for time_ms in &self.times_ms {
            let (after_ms, until_ms) = span.before(*time_ms);
            let first =
                after_ms.max(times_ms.last().copied().unwrap_or(i64::MIN)).div_euclid(span.step_ms)
                    + 1;
            let last = until_ms.div_euclid(span.step_ms);
            if last - first >= (PROMQL_INNER_POINTS_MAX - times_ms.len()) as i64 {
                return Err(Failure::bad_data(format!(
                    "ranges of {} with a value every {} have more than {PROMQL_INNER_POINTS_MAX} \
                     values per series; use a longer step or a shorter range",
                    format_duration(span.range_ms),
                    format_duration(span.step_ms)
                )));
            }
            times_ms.extend((first..=last).map(|step| step * span.step_ms));
        }
        Ok(Self { times_ms, step_ms: Some(span.step_ms) })
    }
}

/// Parses seconds or a duration such as `1h30m` to milliseconds. It must be positive.
pub fn duration_ms(text: &str) -> Result<i64, String> {
    let ms = match text.parse::<f64>() {
        Ok(seconds) => (seconds * 1e3).round(),
        Err(_) => {
            check_duration(text)?;
            promql_parser::util::duration::parse_duration(text)
                .map_err(|_| format!("cannot parse `{text}` to a valid duration"))?
                .as_millis() as f64
        }
    };
    if ms.is_nan() || ms < 1.0 {
        Err(format!("`{text}` must be more than zero"))
    } else if ms > PROMQL_RANGE_MS_MAX as f64 {
        Err(format!("`{text}` is over {} days", PROMQL_RANGE_MS_MAX / (24 * 60 * MINUTE_MS)))
    } else {
        Ok(ms as i64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::expression::whole_minutes;

    #[test]
    fn durations_are_seconds_or_units() {
        for (text, ms) in [("60", 60_000), ("0.5", 500), ("1m30s", 90_000), ("1d", 86_400_000)] {
            assert_eq!(duration_ms(text), Ok(ms), "{text}");
        }
        for bad in ["0", "-5", "NaN", "soon", "1e300", "1000000d", "99999999999d5m"] {
            assert!(duration_ms(bad).is_err(), "{bad}");
        }
        assert_eq!(
            (whole_minutes(60_000), whole_minutes(60_001), whole_minutes(1)),
            (60_000, 120_000, 60_000)
        );
    }

    #[test]
    fn moments_inside_ranges_are_whole_steps_and_each_is_there_once() {
        let grid = Grid { times_ms: vec![600_000, 630_000, 1_200_000], step_ms: Some(1) };
        let inside = |range_ms, step_ms, offset_ms| {
            grid.inside(Span { range_ms, step_ms, offset_ms }).map(|grid| grid.times_ms)
        };
        assert_eq!(inside(120_000, 60_000, 0), Ok(vec![540_000, 600_000, 1_140_000, 1_200_000]));
        assert_eq!(
            inside(120_000, 60_000, 10_000),
            Ok(vec![480_000, 540_000, 600_000, 1_080_000, 1_140_000])
        );
        assert_eq!(
            inside(1_000, 60_000, 30_000),
            Ok(vec![600_000]),
            "a step that is longer than the range may miss it"
        );
        assert_eq!(inside(1_000_000_000_000, 1, 0).expect_err("too many").status, 400);
        let most = PROMQL_INNER_POINTS_MAX as i64;
        assert_eq!(
            Grid { times_ms: vec![0], step_ms: None }
                .inside(Span { range_ms: most, step_ms: 1, offset_ms: 0 })
                .map(|g| g.times_ms.len() as i64),
            Ok(most)
        );
        assert!(
            Grid { times_ms: vec![0], step_ms: None }
                .inside(Span { range_ms: most + 1, step_ms: 1, offset_ms: 0 })
                .is_err()
        );
    }
}
