//! Counts distinct users exactly (`exact=1`), up to about a million. The events are partitioned by
//! the hash of their user. No user is in two partitions, so the partitions' counts can be added up,
//! and each partition is small enough for an exact set.

use std::collections::BTreeMap;

use crate::query::answer::{Accuracy, Row};
use crate::query::request::{Aggregate, MetricQuery, Order};

/// Name of the temporary group dimension that holds a row's partition until the partitions are
/// added up. No property has this name.
pub(crate) const PART: &str = "\0part";
/// Number of partitions. The set of each has at most [`crate::limits::ANSWER_EXACT_ENTRIES_MAX`]
/// members.
pub const PARTS: u64 = 64;

/// Time and group of a row.
type Place = (Option<String>, Option<BTreeMap<String, Option<String>>>);

/// Adds up the partitions of each row, and sorts and truncates the result.
pub(crate) fn added_up(query: &MetricQuery, rows: Vec<Row>) -> Vec<Row> {
    let mut whole: BTreeMap<Place, Row> = BTreeMap::new();
    for mut row in rows {
        for (at, aggregate) in query.aggregates.iter().enumerate() {
            if row.accuracies.get(at) == Accuracy::OutOfRange {
                // Unlike null, this spoils the total.
                row.values.insert(aggregate.label().to_owned(), Some(f64::NAN));
            }
        }
        row.group = row.group.take().map(|mut group| {
            group.remove(PART);
            group
        });
        row.group = row.group.filter(|group| !group.is_empty());
        let Some(sum) = whole.get_mut(&(row.time.clone(), row.group.clone())) else {
            whole.insert((row.time.clone(), row.group.clone()), row);
            continue;
        };
        for (label, value) in row.values {
            let all = sum.values.entry(label).or_default();
            *all = match (*all, value) {
                (Some(one), Some(other)) => Some(one + other),
                (one, other) => one.or(other),
            };
        }
    }
    let mut rows: Vec<Row> = whole.into_values().collect();
    for value in rows.iter_mut().flat_map(|row| row.values.values_mut()) {
        *value = value.filter(|total| total.is_finite());
    }
    let first = query.aggregates.first().map(Aggregate::label).unwrap_or_default();
    let value = |row: &Row| row.values.get(first).copied().flatten();
    match query.order {
        Order::Time => {}
        Order::TimeDescending => rows.sort_by(|one, other| other.time.cmp(&one.time)),
        Order::Value => rows.sort_by(|one, other| {
            let (one, other) =
                (value(one).unwrap_or(f64::INFINITY), value(other).unwrap_or(f64::INFINITY));
            one.total_cmp(&other)
        }),
        Order::ValueDescending => rows.sort_by(|one, other| {
            let (one, other) = (
                value(one).unwrap_or(f64::NEG_INFINITY),
                value(other).unwrap_or(f64::NEG_INFINITY),
            );
            other.total_cmp(&one)
        }),
    }
    rows.truncate(query.limit);
    rows
}
