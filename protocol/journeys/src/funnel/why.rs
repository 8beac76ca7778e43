//! Explains why a person got no further in a funnel, for queries about single people.

use super::{End, Found, Funnel, Order, STEP_BITS};
use crate::Row;

/// The reason why a way ended. Times are in milliseconds, and rows are indices into the person's
/// rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Why {
    Converted,
    /// The next step has not happened yet, and would still count until this time.
    Open {
        until_ms: i64,
    },
    /// There is no event of the next step.
    Missing,
    /// There is an event of the next step, but it came before the step that it should follow.
    Before {
        row: usize,
    },
    /// The event of the next step came too long after the entry.
    TooLate {
        row: usize,
        after_ms: i64,
    },
    /// The event of the next step came too long after the previous step.
    StepTooLate {
        row: usize,
        after_ms: i64,
    },
    /// The event of the next step came in another visit.
    OtherVisit {
        row: usize,
    },
    /// The event `by` came in between.
    Between {
        row: usize,
        by: usize,
    },
    /// All steps have events, but no valid sequence leads through all of them.
    NoWay,
}

impl Why {
    /// Explains a person's result. `way` holds the rows that a [`super::Walker`] found for this
    /// person.
    pub fn of(funnel: &Funnel, rows: &[Row], found: Found, way: &[u32]) -> Self {
        match found.end {
            End::Converted => return Self::Converted,
            End::Open => {
                return Self::Open { until_ms: found.entry_ms.saturating_add(funnel.window_ms) };
            }
            End::Excluded | End::Dropped => {}
        }
        let Some(last) = way.last().map(|row| *row as usize) else { return Self::NoWay };
        if funnel.order == Order::Any {
            return any(funnel, rows, found, way);
        }
        let step = found.reached;
        let fits = |(at, row): &(usize, &Row)| row.has(step) && *at != last;
        let last_ms = rows[last].time_ms;
        let follows = rows.iter().enumerate().filter(fits).find(|(_, row)| row.time_ms >= last_ms);
        let Some((row, next)) = follows else {
            return rows
                .iter()
                .enumerate()
                .rfind(fits)
                .map_or(Self::Missing, |(row, _)| Self::Before { row });
        };
        let (after_entry_ms, after_ms) = (next.time_ms - found.entry_ms, next.time_ms - last_ms);
        if after_entry_ms > funnel.window_ms {
            return Self::TooLate { row, after_ms: after_entry_ms };
        }
        if funnel.step_window_ms(step - 1).is_some_and(|window_ms| after_ms > window_ms) {
            return Self::StepTooLate { row, after_ms };
        }
        let is_pause = |pair: &[Row]| {
            funnel.visit_gap_ms.is_some_and(|gap_ms| pair[1].time_ms - pair[0].time_ms > gap_ms)
        };
        if rows[last.min(row)..=row].windows(2).any(is_pause) {
            return Self::OtherVisit { row };
        }
        let is_between = |row: &Row| {
            last_ms < row.time_ms && row.time_ms < next.time_ms && funnel.breaks(step - 1, row)
        };
        rows.iter().position(is_between).map_or(Self::NoWay, |by| Self::Between { row, by })
    }
}

/// Explains a funnel with steps in any order, by looking for an event of a step that the way lacks.
fn any(funnel: &Funnel, rows: &[Row], found: Found, way: &[u32]) -> Why {
    let had = way.iter().fold(0, |had, row| had | rows[*row as usize].fits) & STEP_BITS;
    let missing = |row: &Row| row.fits & STEP_BITS & !had != 0;
    let after = rows.iter().enumerate().find(|(_, row)| {
        missing(row) && row.time_ms > found.entry_ms.saturating_add(funnel.window_ms)
    });
    let before = || rows.iter().rposition(missing).map_or(Why::Missing, |row| Why::Before { row });
    after.map_or_else(before, |(row, next)| Why::TooLate {
        row,
        after_ms: next.time_ms - found.entry_ms,
    })
}
