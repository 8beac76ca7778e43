//! Aggregations across series, such as `sum by (...)`.

use std::collections::BTreeMap;

use super::numbers::{largest, mean, quantile, smallest, sum, variance};
use super::{LabelSet, Series};
use crate::Failure;
use crate::expression::{Aggregation, Labels};
use crate::limits::PROMQL_SAMPLES_MAX;

fn value(operation: Aggregation, values: &mut [f64], k: f64) -> Option<f64> {
    if values.is_empty() {
        return None;
    }
    Some(match operation {
        Aggregation::Sum => sum(values),
        Aggregation::Avg => mean(values),
        Aggregation::Min => smallest(values),
        Aggregation::Max => largest(values),
        Aggregation::Count => values.len() as f64,
        Aggregation::StdVar => variance(values),
        Aggregation::StdDev => variance(values).sqrt(),
        Aggregation::Quantile => quantile(k, values),
        Aggregation::Group | Aggregation::TopK | Aggregation::BottomK => 1.0,
    })
}

/// Groups series by the labels in `by` and aggregates each group at every point. `k` is the
/// operation's parameter at each point, if it has one.
pub fn aggregate(
    operation: Aggregation,
    series: Vec<Series>,
    by: &Labels,
    k: Option<&[f64]>,
    points: usize,
) -> Vec<Series> {
    let mut groups: BTreeMap<LabelSet, Vec<Vec<Option<f64>>>> = BTreeMap::new();
    for one in series {
        groups.entry(by.select(&one.labels)).or_default().push(one.values);
    }
    let mut present = Vec::new();
    let mut out = Vec::with_capacity(groups.len());
    for (labels, members) in groups {
        let mut values = Vec::with_capacity(points);
        for point in 0..points {
            present.clear();
            present.extend(members.iter().filter_map(|values| values[point]));
            values.push(value(operation, &mut present, k.map_or(f64::NAN, |k| k[point])));
        }
        out.push(Series { labels, values });
    }
    out
}

/// Counts how many series have each value. The value becomes a label.
///
/// # Errors
/// 422: the result has too many series.
pub fn count_values(
    label: &str,
    by: &Labels,
    series: &[Series],
    points: usize,
) -> Result<Vec<Series>, Failure> {
    let mut counts: BTreeMap<LabelSet, Vec<Option<f64>>> = BTreeMap::new();
    for one in series {
        let mut labels = by.select(&one.labels);
        for (point, value) in
            one.values.iter().enumerate().filter_map(|(point, value)| Some((point, (*value)?)))
        {
            labels.insert(label.to_owned(), as_label(value));
            let is_full = (counts.len() + 1) * points > PROMQL_SAMPLES_MAX;
            let count = match counts.get_mut(&labels) {
                Some(count) => count,
                None if is_full => {
                    let detail = format!(
                        "count_values returns more than {PROMQL_SAMPLES_MAX} values (series x \
                         points); round the values first"
                    );
                    return Err(Failure::execution(detail));
                }
                None => counts.entry(labels.clone()).or_insert_with(|| vec![None; points]),
            };
            count[point] = Some(count[point].unwrap_or_default() + 1.0);
        }
    }
    Ok(counts.into_iter().map(|(labels, values)| Series { labels, values }).collect())
}

fn as_label(value: f64) -> String {
    if value == f64::INFINITY {
        "+Inf".to_owned()
    } else if value == f64::NEG_INFINITY {
        "-Inf".to_owned()
    } else {
        value.to_string()
    }
}

/// Keeps the `k` largest or smallest values of each group at every point. NaN comes last in both
/// cases; equal values are ordered by labels.
pub fn extremes(mut series: Vec<Series>, by: &Labels, k: &[f64], largest: bool) -> Vec<Series> {
    let mut groups: BTreeMap<LabelSet, Vec<usize>> = BTreeMap::new();
    series.sort_by(|a, b| a.labels.cmp(&b.labels));
    for (at, one) in series.iter().enumerate() {
        groups.entry(by.select(&one.labels)).or_default().push(at);
    }
    for members in groups.values() {
        for (point, k) in k.iter().enumerate() {
            let mut present: Vec<(usize, f64)> =
                members.iter().filter_map(|at| Some((*at, series[*at].values[point]?))).collect();
            let order = |v: f64| {
                if v.is_nan() {
                    f64::INFINITY
                } else if largest {
                    -v
                } else {
                    v
                }
            };
            present.sort_by(|a, b| {
                order(a.1).total_cmp(&order(b.1)).then(a.1.is_nan().cmp(&b.1.is_nan()))
            });
            // Nothing is kept if `k` is below one or NaN.
            let kept = if *k >= 1.0 { *k as usize } else { 0 };
            for (at, _) in present.iter().skip(kept) {
                series[*at].values[point] = None;
            }
        }
    }
    series.retain(|s| s.values.iter().any(Option::is_some));
    series
}
