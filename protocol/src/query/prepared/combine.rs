//! Combines the answers for the parts of a formula, row by row.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{PreparedQuery, QueryRange, too_many_rows};
use crate::aggregate::interval::{ERROR_MAX, Interval};
use crate::error::{ErrorCode, Problem};
use crate::limits::ROWS_MAX;
use crate::query::answer::{Accuracies, Accuracy, Answer, Compared, Receipt, Row, worst_error};
use crate::query::merge::rest_name;
use crate::query::request::formula::{Figure, Formula};
use crate::query::request::{Aggregate, Order};
use crate::time::{SECOND_MS, rfc3339};

type Values = BTreeMap<String, Option<f64>>;

/// What a part has for one row.
type Found<'r> = (&'r Values, &'r Accuracies);

/// Sort position of a row: by time, then by group. Null comes after other values, and the row for
/// all remaining groups comes last.
type Place<'r> = (Option<&'r str>, bool, Vec<(bool, &'r str)>);

/// Where an operand is found: the index of the answer, and the name of the value there.
struct Source<'f> {
    part: usize,
    aggregate: &'f Aggregate,
    /// Position of the aggregate among those of the part.
    at: Option<usize>,
    /// Whether a group that the answer lacks may be in its `__other__`.
    has_overflow: bool,
}

impl Source<'_> {
    /// Where the true value lies. Distinct counts are whole numbers, so 5 users within 1 % are 5.
    fn bounds(&self, value: f64, error: f64) -> Interval {
        let bounds = Interval::around(value, error);
        if matches!(self.aggregate, Aggregate::Quantile { .. }) || value.fract() != 0.0 {
            return bounds;
        }
        Interval { low: bounds.low.ceil().min(value), high: bounds.high.floor().max(value) }
    }
}

/// The values of one row: those of the requested range, or of the range it is compared with.
struct Side<'r> {
    values: Vec<Option<Found<'r>>>,
    /// Whether a missing value means 0.
    is_known: bool,
}

impl Side<'_> {
    fn value(&self, source: &Source<'_>) -> Option<f64> {
        let value = self.values[source.part]
            .and_then(|(values, _)| values.get(source.aggregate.label()).copied().flatten());
        let is_zero = self.is_known
            && !source.has_overflow
            && source.aggregate.has_zero()
            && self.accuracy(source) != Accuracy::OutOfRange;
        value.or(is_zero.then_some(0.0))
    }

    fn accuracy(&self, source: &Source<'_>) -> Accuracy {
        let found = self.values[source.part].zip(source.at);
        found.map_or(Accuracy::EXACT, |((_, accuracies), at)| accuracies.get(at))
    }
}

/// Computes the answer for a formula from the answers for its parts, in their order.
///
/// # Errors
/// 422 for more rows than an answer may have, and for parts with different groups.
pub(crate) fn combine(
    prepared: &PreparedQuery,
    formula: &Formula,
    answers: Vec<Answer>,
) -> Result<Answer, Problem> {
    let parts = prepared.parts();
    let names = prepared.group_names();
    if parts.iter().any(|part| part.group_names().len() != names.len()) {
        let detail = "the metrics of the formula have different dimensions: group by one that all \
                      of them have";
        return Err(Problem::new(ErrorCode::UnknownDimension, detail).field("group_by"));
    }
    if answers.iter().any(|answer| answer.cursor.is_some()) {
        return Err(too_many_rows(ROWS_MAX, "group by less (`top`), or take a coarser step"));
    }
    let operands = formula.operands.iter().zip(&formula.places);
    let sources: Vec<Source<'_>> = operands
        .map(|(operand, part)| Source {
            part: *part,
            aggregate: &operand.aggregate,
            at: parts[*part]
                .query
                .aggregates
                .iter()
                .position(|aggregate| aggregate.label() == operand.aggregate.label()),
            has_overflow: parts[*part].reads_events() && answers[*part].receipt.other_share > 0.0,
        })
        .collect();
    // For each position, the row of each part.
    let mut lines: BTreeMap<Place<'_>, Vec<Option<&Row>>> = BTreeMap::new();
    for (part, answer) in answers.iter().enumerate() {
        for row in answer.data.iter() {
            lines
                .entry(place(row, parts[part].group_names()))
                .or_insert_with(|| vec![None; answers.len()])[part] = Some(row);
        }
    }
    // If the parts were answered by different sets of shards, their values cannot be combined.
    // Nor can totals with gaps. Steps in a gap have no values, and the others are whole.
    let has_steps = prepared.current.plan.step.is_some();
    let is_whole = answers.iter().all(|Answer { receipt, .. }| {
        receipt.shards.answered == receipt.shards.asked
            && (has_steps || receipt.archived.is_empty())
    });
    let is_covered = |range: usize| answers.iter().all(|answer| !answer.receipt.lacks_data[range]);
    let is_covered = [0, 1].map(is_covered);
    let in_gaps = times_in_gaps(parts, &answers, |part| Some(&part.current));
    let earlier_in_gaps = times_in_gaps(parts, &answers, |part| part.earlier.as_ref());
    // Steps begin on whole seconds, so their timestamps can be compared as text.
    let now = rfc3339(prepared.now_ms().div_euclid(SECOND_MS) * SECOND_MS);
    let mut rows = Vec::with_capacity(lines.len());
    for (place, line) in &lines {
        let Some(first) = line.iter().flatten().next() else { continue };
        let has_begun = place.0.is_none_or(|time| time <= now.as_str());
        let side = |of: fn(&Row) -> Option<Found<'_>>, is_known: bool| Side {
            values: line.iter().map(|row| row.and_then(of)).collect(),
            is_known,
        };
        // The accuracies are those of the operands, followed by that of the result.
        let reckon = |side: &Side<'_>| -> (Values, Accuracies) {
            let errors: Vec<f64> =
                sources.iter().map(|source| side.accuracy(source).error()).collect();
            let values: Vec<Option<f64>> =
                sources.iter().map(|source| side.value(source)).collect();
            let figure = |at: usize| {
                values[at].map(|value| Figure { value, error: value.abs() * errors[at] })
            };
            let result = is_whole.then(|| formula.expression.evaluate(&figure)).flatten();
            let error = result.map_or(0.0, |result| {
                let bounds = |at: usize| sources[at].bounds(values[at].unwrap_or(0.0), errors[at]);
                relative_error(result, formula.expression.bounds(&bounds))
            });
            let scale: f64 = if formula.unit.as_deref() == Some("%") { 100.0 } else { 1.0 };
            let mut all: Values =
                formula.operands.iter().map(ToString::to_string).zip(values).collect();
            let scaled = result.map(|figure| figure.value * scale);
            all.insert(formula.name.clone(), scaled.filter(|value| value.is_finite()));
            (all, Accuracies::new(errors.iter().copied().chain([error]).map(Accuracy::Within)))
        };
        let is_outside = |gaps: &BTreeSet<String>| place.0.is_none_or(|time| !gaps.contains(time));
        let (values, accuracies) = reckon(&side(
            |row| Some((&row.values, &row.accuracies)),
            is_covered[0] && has_begun && is_outside(&in_gaps),
        ));
        let earlier = line.iter().flatten().find_map(|row| row.compare.as_ref());
        let compare = earlier.map(|earlier| {
            let (values, accuracies) = reckon(&side(
                |row| row.compare.as_ref().map(|then| (&then.values, &then.accuracies)),
                is_covered[1] && earlier.is_read && is_outside(&earlier_in_gaps),
            ));
            Compared {
                time: earlier.time.clone(),
                values,
                accuracies,
                covers: earlier.covers.clone(),
                is_read: earlier.is_read,
            }
        });
        let group = (!names.is_empty()).then(|| {
            let own =
                parts[line.iter().position(Option::is_some).unwrap_or_default()].group_names();
            let value =
                |name: &String| first.group.as_ref().and_then(|group| group.get(name)?.clone());
            names.iter().cloned().zip(own.iter().map(value)).collect()
        });
        rows.push(Row {
            time: first.time.clone(),
            group,
            rest: first.rest,
            values,
            accuracies,
            covers: first.covers.clone(),
            compare,
        });
    }
    // Each part has only avoided the names of its own groups.
    let named = rows.iter().filter(|row| !row.rest).filter_map(|row| row.group.as_ref());
    let rest = rest_name(named.flat_map(|group| group.values()));
    for group in rows.iter_mut().filter(|row| row.rest).filter_map(|row| row.group.as_mut()) {
        group.values_mut().for_each(|value| *value = Some(rest.clone()));
    }
    order(&mut rows, prepared.query.order, &formula.name);
    if rows.len() > prepared.query.limit && prepared.query.limit == ROWS_MAX {
        return Err(too_many_rows(ROWS_MAX, "group by less (`top`), or take a coarser step"));
    }
    rows.truncate(prepared.query.limit);
    let labels = formula.operands.iter().map(ToString::to_string).chain([formula.name.clone()]);
    let errors: BTreeMap<String, f64> = labels
        .enumerate()
        .map(|(at, label)| (label, worst_error(&rows, at)))
        .filter(|(_, error)| *error > 0.0)
        .collect();
    drop(lines);
    let receipt = answers.into_iter().map(|answer| answer.receipt).reduce(Receipt::then);
    let receipt =
        receipt.ok_or_else(|| Problem::new(ErrorCode::Internal, "a formula without parts"))?;
    Ok(Answer { data: rows.into(), cursor: None, receipt: Receipt { error: errors, ..receipt } })
}

/// The times of the rows for which one range of some part depends on a gap.
fn times_in_gaps(
    parts: &[Arc<PreparedQuery>],
    answers: &[Answer],
    range_of: fn(&PreparedQuery) -> Option<&QueryRange>,
) -> BTreeSet<String> {
    let mut times = BTreeSet::new();
    for (part, answer) in parts.iter().zip(answers) {
        let Some(range) = range_of(part) else { continue };
        let unknown = range.steps_in_gaps(&answer.receipt.archived, part.query.running);
        let steps = part.current.plan.starts.iter().zip(unknown);
        times.extend(steps.filter(|(_, is_unknown)| *is_unknown).map(|(ms, _)| rfc3339(*ms)));
    }
    times
}

fn place<'r>(row: &'r Row, names: &[String]) -> Place<'r> {
    let value = |name: &String| row.group.as_ref().and_then(|group| group.get(name)?.as_deref());
    let values = if row.rest {
        Vec::new()
    } else {
        names.iter().map(value).map(|v| (v.is_none(), v.unwrap_or_default())).collect()
    };
    (row.time.as_deref(), row.rest, values)
}

/// The error of a result. That of the figure counts too, so that estimates never appear exact
/// because their bounds were rounded.
fn relative_error(Figure { value, error }: Figure, bounds: Interval) -> f64 {
    let of_figure = if value == 0.0 { 0.0 } else { error / value.abs() };
    bounds.relative_error(value).max(of_figure).min(ERROR_MAX)
}

/// Sorts rows that are already in order of time and group. When sorting by value, unknown values
/// come after known ones, and the row for all remaining groups comes last.
fn order(rows: &mut [Row], order: Order, name: &str) {
    let value = |row: &Row| row.values.get(name).copied().flatten();
    match order {
        Order::Time => {}
        Order::TimeDescending => rows.sort_by(|one, other| other.time.cmp(&one.time)),
        Order::Value | Order::ValueDescending => rows.sort_by(|one, other| {
            let by_value = match (value(one), value(other)) {
                (Some(one), Some(other)) if order == Order::ValueDescending => {
                    other.total_cmp(&one)
                }
                (Some(one), Some(other)) => one.total_cmp(&other),
                (one, other) => one.is_none().cmp(&other.is_none()),
            };
            one.rest.cmp(&other.rest).then(by_value)
        }),
    }
}
