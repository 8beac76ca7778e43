//! Test data that stands in for the shards: series written in the notation of Prometheus' tests.
//! Each sample represents an event with that value; for counters, it is the number of events so
//! far.

use std::collections::BTreeSet;

use regex::Regex;
use tallymesh_protocol::query::request::Aggregate;

use crate::evaluate::numbers::{largest, mean, smallest, sum};
use crate::evaluate::*;
use crate::expression::{Leaf, Root, plan_with_window, selector};
use crate::limits::PROMQL_LOOKBACK_MS;

/// Time in UTC milliseconds, and value.
type Sample = (i64, f64);

/// Bits of Prometheus' stale marker. Histograms, which are not supported, also end a series.
const ENDED: u64 = 0x7ff0_0000_0000_0002;

#[derive(Debug, Default)]
pub struct World {
    series: Vec<(LabelSet, Vec<Sample>)>,
    /// Metrics that have histograms.
    histograms: BTreeSet<String>,
    /// Length of a window. Outside of tests, it is a minute.
    window_ms: i64,
}

/// Splits a line such as `metric{a="b"} 1 2+1x3 _` into labels and values.
pub fn parted(line: &str) -> (LabelSet, &str) {
    let (mut is_quoted, mut is_inside) = (false, false);
    let end = line.char_indices().find(|(_, c)| {
        match c {
            '"' => is_quoted = !is_quoted,
            '{' if !is_quoted => is_inside = true,
            '}' if !is_quoted => is_inside = false,
            _ => {}
        }
        c.is_whitespace() && !is_inside
    });
    let (name, values) = line.split_at(end.map_or(line.len(), |(at, _)| at));
    let mut labels = LabelSet::new();
    if name != "{}" {
        let leaf = selector(name).expect(name);
        labels.extend(leaf.matchers.into_iter().map(|m| (m.label, m.matcher.value)));
        labels.extend(leaf.metric.map(|metric| (NAME.to_owned(), metric)));
    }
    (labels, values.trim())
}

/// Parses values such as `1 2+1x3 _ stale`, one per step.
pub fn values(text: &str) -> Vec<Option<f64>> {
    let histogram = Regex::new(r"\{\{[^}]*\}\}(?:[+-]\{\{[^}]*\}\})?").expect("valid");
    let repeated = Regex::new(r"^(.+?)([+-][^x]+)?x(\d+)$").expect("valid");
    let mut out = Vec::new();
    for word in histogram.replace_all(text, "stale").split_whitespace() {
        match (word, repeated.captures(word)) {
            (_, Some(found)) => {
                let first = if &found[1] == "stale" {
                    Some(f64::from_bits(ENDED))
                } else {
                    found[1].parse().ok()
                };
                let count: usize = found[3].parse().expect("a count");
                let step: f64 =
                    found.get(2).map_or(0.0, |step| step.as_str().parse().expect("a step"));
                let extra = usize::from(&found[1] != "_");
                out.extend((0..count + extra).map(|at| {
                    first.map(
                        |first: f64| if step == 0.0 { first } else { first + step * at as f64 },
                    )
                }));
            }
            ("_", _) => out.push(None),
            ("stale", _) => out.push(Some(f64::from_bits(ENDED))),
            (number, _) => out.push(Some(number.parse().expect(number))),
        }
    }
    out
}

impl World {
    pub fn load(&mut self, interval_ms: i64, line: &str) {
        let (labels, samples) = parted(line);
        self.window_ms = interval_ms;
        self.histograms.extend(labels.get(NAME).filter(|_| samples.contains("{{")).cloned());
        let samples = values(samples)
            .into_iter()
            .enumerate()
            .filter_map(|(at, value)| Some((at as i64 * interval_ms, value?)));
        self.series.retain(|(others, _)| *others != labels);
        self.series.push((labels, samples.collect()));
    }

    /// Whether the expression uses a metric with histograms.
    pub fn is_on_histograms(&self, expression: &str) -> bool {
        self.histograms.iter().any(|metric| expression.contains(metric.as_str()))
    }

    /// Returns the result, and the selectors of the expression.
    pub fn evaluate(&self, text: &str, grid: &Grid) -> Result<(Value, Vec<Leaf>), Failure> {
        let plan = plan_with_window(text, self.window_ms.max(1))?;
        let (node, grid) = match plan.root {
            Root::Node(node) => (node, grid.clone()),
            Root::Samples { node, span } => (node, grid.inside(span)?),
            Root::Text(text) => return Err(Failure::bad_data(text)),
        };
        let grids = leaf_grids(&node, &grid, plan.leaves.len())?;
        let leaves =
            plan.leaves.iter().zip(&grids).map(|(leaf, grid)| self.leaf(leaf, grid)).collect();
        let value = checked(evaluate(&node, &grid, &mut EvalContext::new(leaves, i64::MAX))?)?;
        Ok((if grid.step_ms.is_none() { ordered(&node, value) } else { value }, plan.leaves))
    }

    fn leaf(&self, leaf: &Leaf, grid: &Grid) -> Vec<Series> {
        let is_meant = |labels: &LabelSet| {
            let value = |label: &str| labels.get(label).map_or("", String::as_str);
            leaf.metric.as_deref() == Some(value(NAME))
                && leaf.matchers.iter().all(|m| m.matcher.is_match(value(&m.label)))
        };
        let one = |(labels, samples): &(LabelSet, Vec<Sample>)| {
            let mut labels = labels.clone();
            if !leaf.keeps_name {
                labels.remove(NAME);
            }
            // With a range selector, each window has its own value. Otherwise the value is the last
            // sample before the point.
            let is_window = leaf.text.contains('[');
            let range_ms = leaf.range_ms.unwrap_or(if is_window {
                self.window_ms
            } else {
                PROMQL_LOOKBACK_MS
            });
            let value = |time_ms: &i64| {
                let until_ms = time_ms - leaf.offset_ms;
                let (from, to) = (
                    samples.partition_point(|s| s.0 <= until_ms - range_ms),
                    samples.partition_point(|s| s.0 <= until_ms),
                );
                value(leaf, samples, from..to, range_ms)
            };
            Series { labels, values: grid.times_ms.iter().map(value).collect() }
        };
        self.series.iter().filter(|(labels, _)| is_meant(labels)).map(one).collect()
    }
}

fn value(
    leaf: &Leaf,
    samples: &[Sample],
    range: std::ops::Range<usize>,
    range_ms: i64,
) -> Option<f64> {
    let is_there = |value: &f64| value.to_bits() != ENDED;
    let last = samples[range.clone()]
        .last()
        .map(|s| s.1)
        .filter(|last| leaf.range_ms.is_some() || is_there(last))?;
    let values: Vec<f64> = samples[range.clone()].iter().map(|s| s.1).filter(is_there).collect();
    if values.is_empty() {
        return None;
    }
    let is_counted =
        ["rate(", "irate(", "increase("].iter().any(|name| leaf.text.starts_with(name));
    Some(match &leaf.aggregate {
        _ if leaf.is_presence => 1.0,
        Aggregate::Count if is_counted => {
            // The counter's increase from the previous sample to the sample at `at`.
            let rise = |at: usize| match at.checked_sub(1).map(|before| samples[before].1) {
                Some(before) if before <= samples[at].1 => samples[at].1 - before,
                Some(_) => samples[at].1,
                None => 0.0,
            };
            let risen: f64 = range.map(rise).sum();
            if leaf.is_rate { risen * 1e3 / range_ms as f64 } else { risen }
        }
        Aggregate::Count if leaf.range_ms.is_some() => values.len() as f64,
        Aggregate::Sum => sum(&values),
        Aggregate::Avg => mean(&values),
        Aggregate::Min => smallest(&values),
        Aggregate::Max => largest(&values),
        Aggregate::Quantile { q, .. } => {
            let mut sorted = values;
            sorted.sort_by(f64::total_cmp);
            sorted[(q * (sorted.len() - 1) as f64) as usize]
        }
        Aggregate::Last => values[values.len() - 1],
        _ => last,
    })
}
