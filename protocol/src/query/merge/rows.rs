//! Turns merged cells into the rows of an answer: sorts and paginates them, fills in empty steps,
//! and adds comparisons.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;

use hashbrown::HashMap;

use super::{Merged, compare_groups, too_many_cells};
use crate::aggregate::Accumulator;
use crate::error::Problem;
use crate::limits::ANSWER_CELLS_MAX;
use crate::query::GroupKey;
use crate::query::answer::{Accuracies, Accuracy, Compared, Covered, Row, worst_error};
use crate::query::request::{Aggregate, Fill, Order, TimeRange};
use crate::time::rfc3339;

/// Name of the group that contains all remaining groups.
const REST: &str = "Other";
/// Positions in [`Layout::in_gaps`].
const CURRENT: usize = 0;
const EARLIER: usize = 1;

/// How cells become rows.
#[derive(Clone, Copy, Debug)]
pub struct Layout<'a> {
    pub aggregates: &'a [Aggregate],
    /// Names of the group dimensions. Empty if there are no groups.
    pub group_names: &'a [String],
    /// Start of each step; `None` if the query has no `step`.
    pub starts: Option<&'a [i64]>,
    pub order: Order,
    pub limit: usize,
    /// Only rows after this position.
    pub after: Option<&'a PagePosition>,
    pub fill: Fill,
    /// Whether the data is complete outside gaps, in which case a step without a cell had no
    /// events: in the requested range, and in the earlier one.
    pub complete: [bool; 2],
    /// For each step, whether it depends on a gap: in the requested range, and in the earlier one.
    /// Empty if the range has no gaps.
    pub in_gaps: [&'a [bool]; 2],
    /// The current time. Later steps are not over yet, so a lack of events there does not mean
    /// zero.
    pub now_ms: i64,
    /// The time range that was read for each step, if that should be reported; otherwise empty.
    pub covers: &'a [Option<TimeRange>],
    /// The earlier step that each step is compared with.
    pub earlier: &'a [EarlierStep],
}

/// An earlier step for comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EarlierStep {
    pub start_ms: i64,
    /// The time range that was read. `None` if that hour was skipped by a clock change, or the
    /// later step has not happened yet.
    pub covers: Option<TimeRange>,
    /// Whether the range should be reported, because it was rounded.
    pub is_rounded: bool,
}

/// Where a page ended.
#[derive(Clone, Debug, PartialEq)]
pub struct PagePosition {
    pub time_ms: i64,
    pub group: GroupKey,
    /// Value of the first aggregate, if rows are sorted by it.
    pub value: Option<f64>,
}

/// The rows of one page, the position where the next one begins, and the relative error of each
/// aggregate.
#[derive(Clone, Debug, PartialEq)]
pub struct Page {
    pub rows: Vec<Row>,
    pub next: Option<PagePosition>,
    pub error: BTreeMap<String, f64>,
}

/// A candidate for a row: its position, and the indexes of its cells.
#[derive(Clone, Copy)]
struct Line {
    bucket: u32,
    group: u32,
    current: Option<u32>,
    earlier: Option<u32>,
    /// Only set if rows are sorted by value.
    value: Option<f64>,
}

const BLANK: Line = Line { bucket: 0, group: 0, current: None, earlier: None, value: None };

/// Creates the rows of a page.
///
/// # Errors
/// 422 if filled steps make the answer too large.
pub fn lay_out(
    layout: &Layout<'_>,
    current: &Merged,
    earlier: Option<&Merged>,
) -> Result<Page, Problem> {
    let groups = all_groups(current, earlier);
    let mut lines = lines(layout, &groups, current, earlier)?;
    if lines.is_empty()
        && layout.starts.is_none()
        && layout.group_names.is_empty()
        && layout.complete[0]
        && layout.in_gaps.iter().all(|steps| steps.is_empty())
        && layout.after.is_none()
    {
        // Without any match the answer is 0, unless data is missing.
        lines.push(BLANK);
    }
    let by_value = matches!(layout.order, Order::Value | Order::ValueDescending);
    if by_value && !layout.aggregates.is_empty() {
        // The group that combines all remaining groups comes last, whatever its value.
        let is_rest = |line: &Line| {
            !layout.group_names.is_empty()
                && groups.get(line.group as usize).is_some_and(|g| g.is_empty())
        };
        for line in lines.iter_mut().filter(|line| !is_rest(line)) {
            let is_known = layout.is_known(CURRENT, line.bucket, layout.time_ms(line.bucket));
            line.value = layout.value(0, current, line.current, is_known);
        }
    }
    if let Some(after) = layout.after {
        let (bucket, rank) = layout.place_of(after, &groups);
        lines.retain(|line| layout.is_after(line, after, bucket, rank));
    }
    let more = lines.len() > layout.limit;
    if more {
        lines.select_nth_unstable_by(layout.limit, |a, b| layout.compare(a, b));
        lines.truncate(layout.limit);
    }
    lines.sort_unstable_by(|a, b| layout.compare(a, b));
    let next = lines.last().filter(|_| more).map(|line| PagePosition {
        time_ms: layout.time_ms(line.bucket),
        group: groups[line.group as usize].clone(),
        value: line.value,
    });
    let rest = rest_name(groups.iter().copied().flatten());
    let rows: Vec<Row> =
        lines.iter().map(|line| row(layout, line, &groups, &rest, current, earlier)).collect();
    let of_all = |(at, aggregate): (usize, &Aggregate)| {
        let least = error_of(aggregate, &Accumulator::default())?;
        let worst = match aggregate {
            Aggregate::Quantile { .. } => worst_error(&rows, at),
            // Estimated counts also decide which rows are on the page, and their error is small.
            _ => worst_of_cells(at, aggregate, current, earlier),
        };
        Some((aggregate.label().to_owned(), worst.max(least)))
    };
    let error = layout.aggregates.iter().enumerate().filter_map(of_all).collect();
    Ok(Page { rows, next, error })
}

/// Returns a name for the group that combines all remaining groups. It differs from the `values`
/// of all other groups.
pub fn rest_name<'a>(values: impl Iterator<Item = &'a Option<String>> + Clone) -> String {
    let mut name = REST.to_owned();
    while values.clone().any(|value| value.as_deref() == Some(&name)) {
        name.push_str(" (rest)");
    }
    name
}

fn all_groups<'a>(current: &'a Merged, earlier: Option<&'a Merged>) -> Vec<&'a GroupKey> {
    let mut groups: Vec<&GroupKey> =
        current.groups.iter().chain(earlier.iter().flat_map(|e| &e.groups)).collect();
    if earlier.is_some() {
        groups.sort_unstable_by(|a, b| compare_groups(a, b));
        groups.dedup();
    }
    groups
}

fn lines(
    layout: &Layout<'_>,
    groups: &[&GroupKey],
    current: &Merged,
    earlier: Option<&Merged>,
) -> Result<Vec<Line>, Problem> {
    let rank_of = |merged: &Merged| -> Vec<u32> {
        let rank =
            |g: &GroupKey| groups.partition_point(|other| compare_groups(other, g).is_lt()) as u32;
        if earlier.is_none() {
            (0..groups.len() as u32).collect()
        } else {
            merged.groups.iter().map(rank).collect()
        }
    };
    let ranks = rank_of(current);
    let mut lines: Vec<Line> = Vec::with_capacity(current.cells.len());
    for (i, cell) in current.cells.iter().enumerate() {
        lines.push(Line {
            bucket: cell.bucket,
            group: ranks[cell.group as usize],
            current: Some(i as u32),
            ..BLANK
        });
    }
    let fills = layout.fill != Fill::None && layout.starts.is_some();
    if earlier.is_none() && !fills {
        return Ok(lines);
    }
    let mut at: HashMap<(u32, u32), usize> =
        lines.iter().enumerate().map(|(i, l)| ((l.bucket, l.group), i)).collect();
    let mut line_at = |lines: &mut Vec<Line>, bucket: u32, group: u32| {
        *at.entry((bucket, group)).or_insert_with(|| {
            lines.push(Line { bucket, group, ..BLANK });
            lines.len() - 1
        })
    };
    if let Some(earlier) = earlier {
        let ranks = rank_of(earlier);
        for (i, cell) in earlier.cells.iter().enumerate() {
            let line = line_at(&mut lines, cell.bucket, ranks[cell.group as usize]);
            lines[line].earlier = Some(i as u32);
        }
    }
    if fills {
        let buckets = layout.starts.map_or(0, <[i64]>::len);
        if buckets.saturating_mul(groups.len()) > ANSWER_CELLS_MAX {
            return Err(too_many_cells(ANSWER_CELLS_MAX));
        }
        for bucket in 0..buckets as u32 {
            for group in 0..groups.len() as u32 {
                line_at(&mut lines, bucket, group);
            }
        }
    }
    Ok(lines)
}

impl Layout<'_> {
    fn compare(&self, a: &Line, b: &Line) -> Ordering {
        let place = |l: &Line| (l.bucket, l.group);
        match self.order {
            Order::Time => place(a).cmp(&place(b)),
            Order::TimeDescending => {
                (Reverse(a.bucket), a.group).cmp(&(Reverse(b.bucket), b.group))
            }
            Order::Value | Order::ValueDescending => {
                self.compare_values(a.value, b.value).then(place(a).cmp(&place(b)))
            }
        }
    }

    /// Compares two values in the requested sort order. Null comes last in both directions.
    fn compare_values(&self, a: Option<f64>, b: Option<f64>) -> Ordering {
        match (a, b) {
            (Some(a), Some(b)) if self.order == Order::ValueDescending => b.total_cmp(&a),
            (Some(a), Some(b)) => a.total_cmp(&b),
            (a, b) => a.is_none().cmp(&b.is_none()),
        }
    }

    fn time_ms(&self, bucket: u32) -> i64 {
        self.starts.and_then(|starts| starts.get(bucket as usize)).copied().unwrap_or(0)
    }

    /// Returns the step of a page position, and the number of groups up to and including the
    /// position's group.
    fn place_of(&self, after: &PagePosition, groups: &[&GroupKey]) -> (u32, u32) {
        let bucket = self.starts.unwrap_or_default().partition_point(|s| *s < after.time_ms);
        (bucket as u32, groups.partition_point(|g| compare_groups(g, &after.group).is_le()) as u32)
    }

    fn is_after(&self, line: &Line, after: &PagePosition, bucket: u32, rank: u32) -> bool {
        let later = match self.order {
            Order::TimeDescending => bucket.cmp(&line.bucket),
            _ => line.bucket.cmp(&bucket),
        };
        let later = later.then(if line.group >= rank { Ordering::Greater } else { Ordering::Less });
        match self.order {
            Order::Time | Order::TimeDescending => later.is_gt(),
            Order::Value | Order::ValueDescending => {
                self.compare_values(line.value, after.value).then(later).is_gt()
            }
        }
    }

    /// Whether a missing cell in this step of a range means that there were no events.
    fn is_known(&self, range: usize, bucket: u32, start_ms: i64) -> bool {
        self.complete[range]
            && start_ms <= self.now_ms
            && self.in_gaps[range].get(bucket as usize) != Some(&true)
    }

    /// The value of an aggregate in a cell, or the value for a missing cell.
    fn value(&self, at: usize, merged: &Merged, cell: Option<u32>, is_known: bool) -> Option<f64> {
        let aggregate = self.aggregates.get(at)?;
        match (cell, &merged.figures) {
            (Some(cell), None) => value_of(aggregate, &merged.cells[cell as usize].values),
            (Some(cell), Some(figures)) => figures.value(cell as usize, at),
            _ if self.fill == Fill::Null || !is_known => None,
            _ if self.fill == Fill::Zero && *aggregate == Aggregate::Sum => Some(0.0),
            _ => value_of(aggregate, &Accumulator::default()),
        }
    }

    fn accuracies(&self, merged: &Merged, cell: Option<u32>) -> Accuracies {
        let Some(cell) = cell else { return Accuracies::default() };
        let all = self.aggregates.iter().enumerate();
        Accuracies::new(all.map(|(at, aggregate)| merged.accuracy(cell as usize, at, aggregate)))
    }

    fn values(
        &self,
        merged: &Merged,
        cell: Option<u32>,
        is_known: bool,
    ) -> BTreeMap<String, Option<f64>> {
        self.aggregates
            .iter()
            .enumerate()
            .map(|(at, a)| (a.label().to_owned(), self.value(at, merged, cell, is_known)))
            .collect()
    }
}

fn row(
    layout: &Layout<'_>,
    line: &Line,
    groups: &[&GroupKey],
    rest: &str,
    current: &Merged,
    earlier: Option<&Merged>,
) -> Row {
    let time_ms = layout.time_ms(line.bucket);
    let group = groups.get(line.group as usize).filter(|_| !layout.group_names.is_empty());
    let is_rest = group.is_some_and(|group| group.is_empty());
    let value = |group: &GroupKey, at: usize| {
        if is_rest { Some(rest.to_owned()) } else { group.get(at).cloned().flatten() }
    };
    Row {
        time: layout.starts.map(|_| rfc3339(time_ms)),
        group: group.map(|group| {
            layout
                .group_names
                .iter()
                .enumerate()
                .map(|(at, name)| (name.clone(), value(group, at)))
                .collect()
        }),
        rest: is_rest,
        values: layout.values(
            current,
            line.current,
            layout.is_known(CURRENT, line.bucket, time_ms),
        ),
        accuracies: layout.accuracies(current, line.current),
        covers: layout
            .covers
            .get(line.bucket as usize)
            .copied()
            .flatten()
            .map(|range| Covered::of(range).into()),
        compare: earlier.map(|earlier| {
            let step = layout.earlier.get(line.bucket as usize).copied().unwrap_or(EarlierStep {
                start_ms: 0,
                covers: None,
                is_rounded: false,
            });
            let values = if step.covers.is_none() {
                layout.aggregates.iter().map(|a| (a.label().to_owned(), None)).collect()
            } else {
                let is_known = layout.is_known(EARLIER, line.bucket, step.start_ms);
                layout.values(earlier, line.earlier, is_known)
            };
            let covers =
                step.covers.filter(|_| step.is_rounded).map(|range| Covered::of(range).into());
            let accuracies = layout.accuracies(earlier, step.covers.and(line.earlier));
            let time = layout.starts.map(|_| rfc3339(step.start_ms));
            Compared { time, values, accuracies, covers, is_read: step.covers.is_some() }
        }),
    }
}

/// The value of an aggregate. `None` if it has none.
pub fn value_of(aggregate: &Aggregate, cell: &Accumulator) -> Option<f64> {
    let valued = cell.value_count > 0;
    // A sum beyond the range of a double is unknown.
    let known = |v: f64| Some(v).filter(|v| valued && v.is_finite());
    match aggregate {
        Aggregate::Count => Some(cell.weight()),
        // For `People`, the cell's `count` is the number of people.
        Aggregate::Events | Aggregate::People => Some(cell.count as f64),
        Aggregate::Sum => known(cell.sum),
        Aggregate::Min => valued.then_some(cell.min),
        Aggregate::Max => valued.then_some(cell.max),
        Aggregate::Avg => cell.avg().and_then(known),
        Aggregate::Last => cell.last.map(|l| l.value),
        Aggregate::Users | Aggregate::Unique => Some(cell.users.estimate()),
        Aggregate::Sessions => Some(cell.sessions.estimate()),
        Aggregate::Quantile { q, .. } => cell.quantile(*q),
    }
}

/// The largest error of any cell.
fn worst_of_cells(
    at: usize,
    aggregate: &Aggregate,
    current: &Merged,
    earlier: Option<&Merged>,
) -> f64 {
    let of = |merged: &Merged| {
        let cells = 0..merged.cells.len();
        cells.map(|cell| merged.accuracy(cell, at, aggregate).error()).fold(0.0, f64::max)
    };
    of(current).max(earlier.map_or(0.0, of))
}

impl Merged {
    fn accuracy(&self, cell: usize, at: usize, aggregate: &Aggregate) -> Accuracy {
        match &self.figures {
            Some(figures) => figures.accuracy(cell, at),
            None => accuracy_of(aggregate, &self.cells[cell].values),
        }
    }
}

pub(super) fn accuracy_of(aggregate: &Aggregate, cell: &Accumulator) -> Accuracy {
    match aggregate {
        _ if aggregate.is_of_values() && cell.value_count == 0 => Accuracy::EXACT,
        Aggregate::Sum | Aggregate::Avg if value_of(aggregate, cell).is_none() => {
            Accuracy::OutOfRange
        }
        _ => error_of(aggregate, cell).map_or(Accuracy::EXACT, Accuracy::Within),
    }
}

/// The possible error of a cell's value. `None` for aggregates that are always exact.
fn error_of(aggregate: &Aggregate, cell: &Accumulator) -> Option<f64> {
    match aggregate {
        Aggregate::Users | Aggregate::Unique => Some(cell.users.relative_error()),
        Aggregate::Sessions => Some(cell.sessions.relative_error()),
        Aggregate::Quantile { q, .. } => Some(cell.quantile_error(*q)),
        Aggregate::Count | Aggregate::Events | Aggregate::People => None,
        Aggregate::Sum | Aggregate::Min | Aggregate::Max | Aggregate::Avg | Aggregate::Last => None,
    }
}
