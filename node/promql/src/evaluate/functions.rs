//! Functions that operate on the values at a single point in time.

use super::{LabelSet, NAME, Series, Value, map, scalar, vector};
use crate::Failure;
use crate::expression::Function;
use crate::grid::Grid;

/// Applies a function to its evaluated arguments.
///
/// # Errors
/// 400: the function does not support these arguments.
pub fn call(function: Function, arguments: Vec<Value>, grid: &Grid) -> Result<Value, Failure> {
    let points = grid.times_ms.len();
    let mut arguments = arguments.into_iter();
    let first = arguments.next().unwrap_or(Value::Vector(Vec::new()));
    let mut number = |or: f64| arguments.next().map_or_else(|| Ok(vec![or; points]), scalar);
    Ok(match function {
        Function::Each(f) => map(Value::Vector(vector(first)?), f),
        Function::Sort | Function::SortDescending => Value::Vector(vector(first)?),
        Function::Round => {
            let to = number(1.0)?;
            // Halves are rounded up, as in Prometheus.
            by_point(vector(first)?, |at, v| {
                Some((v * (1.0 / to[at]) + 0.5).floor() / (1.0 / to[at]))
            })
        }
        Function::Clamp => {
            let (least, most) = (number(f64::NAN)?, number(f64::NAN)?);
            by_point(vector(first)?, |at, v| {
                (least[at].is_nan() || most[at].is_nan() || least[at] <= most[at])
                    .then(|| clamp(v, least[at], most[at]))
            })
        }
        Function::ClampMin => {
            let least = number(f64::NAN)?;
            by_point(vector(first)?, |at, v| Some(clamp(v, least[at], f64::INFINITY)))
        }
        Function::ClampMax => {
            let most = number(f64::NAN)?;
            by_point(vector(first)?, |at, v| Some(clamp(v, f64::NEG_INFINITY, most[at])))
        }
        Function::Time => Value::Scalar(grid.times_ms.iter().map(|t| *t as f64 / 1e3).collect()),
        Function::Timestamp { offset_ms, window_ms } => {
            let ended = |time_ms: i64| (time_ms - offset_ms).div_euclid(window_ms) * window_ms;
            by_point(vector(first)?, |at, _| Some(ended(grid.times_ms[at]) as f64 / 1e3))
        }
        Function::Vector => {
            let values = scalar(first)?.into_iter().map(Some).collect();
            Value::Vector(vec![Series { labels: LabelSet::new(), values }])
        }
        Function::Scalar => {
            let series = vector(first)?;
            let only = |at: usize| {
                let mut present = series.iter().filter_map(|s| s.values.get(at).copied().flatten());
                present.next().filter(|_| present.next().is_none()).unwrap_or(f64::NAN)
            };
            Value::Scalar((0..points).map(only).collect())
        }
    })
}

/// Clamps a value. Unlike with `f64::max` and `f64::min`, a NaN makes the result NaN.
fn clamp(v: f64, least: f64, most: f64) -> f64 {
    if v.is_nan() || least.is_nan() || most.is_nan() { f64::NAN } else { v.min(most).max(least) }
}

/// Like `map`, for functions that depend on the point.
fn by_point(mut series: Vec<Series>, f: impl Fn(usize, f64) -> Option<f64>) -> Value {
    for one in &mut series {
        one.labels.remove(NAME);
        for (at, value) in one.values.iter_mut().enumerate() {
            *value = value.and_then(|v| f(at, v));
        }
    }
    Value::Vector(series)
}
