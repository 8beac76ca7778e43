//! Converts a leaf of a planned expression to a query for the shards, and their results to series.

mod resolve;
mod windows;

use std::collections::BTreeMap;

use tallymesh_protocol::aggregate::Accumulator;
use tallymesh_protocol::query::answer::Cell;
use tallymesh_protocol::query::merge::{Merged, value_of};
use tallymesh_protocol::query::request::{Aggregate, TimeRange};
use tallymesh_protocol::weight::events_of;

pub use self::resolve::{Dimension, Fetch, Resolved, dimensions, resolve};
pub use self::windows::{StoredRange, kept, presence, windows};
use crate::Failure;
use crate::evaluate::Series;
use crate::expression::Leaf;
use crate::limits::{PROMQL_MERGES_MAX, PROMQL_SAMPLES_MAX, PROMQL_SERIES_MAX};

/// Results of the shards. `starts` are the start times of their buckets.
#[derive(Clone, Copy)]
pub struct Found<'a> {
    pub merged: &'a Merged,
    pub starts: &'a [i64],
}

/// How to decide whether a series exists at a point without events.
#[derive(Clone, Copy)]
pub enum Presence<'a> {
    /// The series exists only where it has a value.
    OfValue,
    /// Use the cells that were fetched for the values; they reach back far enough.
    SameCells,
    /// Use the cells of a separate query.
    Cells(Found<'a>),
}

/// The cells of one series, by bucket. They may come from several groups.
type Cells<'a> = Vec<(u32, &'a Accumulator)>;

/// A range of buckets, and its length in seconds.
type BucketRange = Option<(u32, u32, f64)>;

/// Creates the series of a leaf. `samples_left` is what remains of the expression's limit.
///
/// # Errors
/// 422: there are too many series, values or merges.
pub fn series(
    leaf: &Leaf,
    fetch: &Fetch,
    found: Found<'_>,
    present: Presence<'_>,
    windows: &[Option<TimeRange>],
    samples_left: &mut usize,
) -> Result<Vec<Series>, Failure> {
    let mut rows = by_labels(leaf, fetch, found.merged)?;
    let (presence_ranges, seen) = match present {
        Presence::Cells(others) => (others.starts, by_labels(leaf, fetch, others.merged)?),
        Presence::OfValue | Presence::SameCells => (found.starts, BTreeMap::new()),
    };
    for labels in seen.keys() {
        if !rows.contains_key(labels) {
            rows.insert(labels.clone(), Cells::new());
        }
    }
    let samples = rows.len() * windows.len();
    *samples_left = samples_left.checked_sub(samples).ok_or_else(|| {
        Failure::execution(format!(
            "the expression has more than {PROMQL_SAMPLES_MAX} values (series x points); use a \
             longer step or fewer labels in `{}`",
            leaf.text
        ))
    })?;
    let runs = |starts: &[i64], of: fn(TimeRange) -> TimeRange| -> Vec<BucketRange> {
        let bucket = |ms: i64| starts.partition_point(|start| *start < ms) as u32;
        let run = |window: TimeRange| {
            (bucket(window.from_ms), bucket(window.to_ms), window.length_ms() as f64 / 1e3)
        };
        windows.iter().map(|window| window.map(|window| run(of(window)))).collect()
    };
    let (read, presence_ranges) =
        (runs(found.starts, |window| window), runs(presence_ranges, presence));
    let mut merges_left = PROMQL_MERGES_MAX;
    let mut out = Vec::with_capacity(rows.len());
    for (labels, cells) in rows {
        let mut values = match leaf.aggregate {
            Aggregate::Count => counts(&cells, &read),
            _ => merged_values(&leaf.aggregate, &cells, &read, &mut merges_left).ok_or_else(
                || {
                    let label = leaf.aggregate.label();
                    Failure::execution(format!(
                        "overlapping ranges of {label} need more than {PROMQL_MERGES_MAX} merges; \
                         use a longer step or a shorter range in `{}`",
                        leaf.text
                    ))
                },
            )?,
        };
        let present = match present {
            // Without labels there is always exactly one series.
            _ if !fetch.has_labels() => None,
            Presence::OfValue => None,
            Presence::SameCells => Some(counts(&cells, &presence_ranges)),
            Presence::Cells(_) => Some(seen.get(&labels).map_or_else(
                || vec![None; windows.len()],
                |cells| counts(cells, &presence_ranges),
            )),
        };
        for (value, present) in values.iter_mut().zip(present.into_iter().flatten()) {
            // An event may have arrived between the two queries, so a series with a value always
            // exists.
            if *value == Some(0.0) && present.is_none_or(|events| events == 0.0) {
                *value = None;
            }
        }
        if leaf.is_presence {
            values
                .iter_mut()
                .for_each(|value| *value = value.filter(|events| *events > 0.0).map(|_| 1.0));
        }
        if leaf.is_rate {
            for (value, run) in values.iter_mut().zip(&read) {
                *value = value.zip(*run).map(|(value, (.., seconds))| value / seconds);
            }
        }
        if values.iter().any(Option::is_some) {
            out.push(Series { labels, values });
        }
    }
    Ok(out)
}

/// Groups cells by the labels of their series, and applies the matchers that the shards cannot
/// evaluate.
fn by_labels<'a>(
    leaf: &Leaf,
    fetch: &Fetch,
    merged: &'a Merged,
) -> Result<BTreeMap<BTreeMap<String, String>, Cells<'a>>, Failure> {
    if merged.groups.len() > PROMQL_SERIES_MAX {
        return Err(Failure::execution(format!(
            "`{}` has more than {PROMQL_SERIES_MAX} series; aggregate it with sum by (...), add \
             matchers, or name the labels in __by__",
            leaf.text
        )));
    }
    let labels: Vec<Option<BTreeMap<String, String>>> =
        merged.groups.iter().map(|group| fetch.labels(group)).collect();
    let mut rows: BTreeMap<BTreeMap<String, String>, Cells<'a>> = BTreeMap::new();
    // Without labels there is exactly one series, even without events.
    if !fetch.has_labels() {
        rows.insert(fetch.name_alone(), Vec::new());
    }
    for Cell { group, bucket, values } in &merged.cells {
        if let Some(labels) = labels.get(*group as usize).and_then(Option::as_ref) {
            match rows.get_mut(labels) {
                Some(cells) => cells.push((*bucket, values)),
                None => {
                    rows.insert(labels.clone(), vec![(*bucket, values)]);
                }
            }
        }
    }
    Ok(rows)
}

/// Returns the cells in a range of buckets.
fn cells_in(cells: &Cells<'_>, from: u32, to: u32) -> std::ops::Range<usize> {
    cells.partition_point(|(bucket, _)| *bucket < from)
        ..cells.partition_point(|(bucket, _)| *bucket < to)
}

fn counts(cells: &Cells<'_>, runs: &[BucketRange]) -> Vec<Option<f64>> {
    let mut total = 0;
    let before: Vec<i128> = std::iter::once(0)
        .chain(cells.iter().map(|(_, cell)| {
            total += cell.weight_millionths();
            total
        }))
        .collect();
    let count = |(from, to, _): (u32, u32, f64)| {
        let run = cells_in(cells, from, to);
        events_of(before[run.end] - before[run.start])
    };
    runs.iter().map(|run| run.map(count)).collect()
}

/// Merges the cells of each bucket range into one value. Returns `None` if the merge limit is
/// exceeded.
fn merged_values(
    aggregate: &Aggregate,
    cells: &Cells<'_>,
    runs: &[BucketRange],
    merges_left: &mut usize,
) -> Option<Vec<Option<f64>>> {
    let mut values = Vec::with_capacity(runs.len());
    for run in runs {
        let value = match run {
            None => None,
            Some((from, to, _)) => {
                let run = &cells[cells_in(cells, *from, *to)];
                *merges_left = merges_left.checked_sub(run.len())?;
                value(aggregate, run)
            }
        };
        values.push(value);
    }
    Some(values)
}

fn value(aggregate: &Aggregate, run: &[(u32, &Accumulator)]) -> Option<f64> {
    let of = |cell: &Accumulator| match value_of(aggregate, cell) {
        // Without values, the sum is 0.
        None if *aggregate == Aggregate::Sum && cell.value_count == 0 => Some(0.0),
        // Infinite or NaN, as in Prometheus. A missing sample would count as 0 in `sum()`.
        None if matches!(aggregate, Aggregate::Sum | Aggregate::Avg) => cell.avg(),
        value => value,
    };
    match run {
        [(_, only)] => of(only),
        run => {
            let mut all = Accumulator::default();
            run.iter().for_each(|(_, cell)| all.merge(cell));
            all.materialize();
            of(&all)
        }
    }
}

#[cfg(test)]
mod tests;
