//! Running totals and moving averages, whose values depend on more than their own step.

use super::rows::{error_of, value_of};
use super::{Cell, Merged, too_many_cells};
use crate::aggregate::Accumulator;
use crate::error::Problem;
use crate::limits::RUNNING_CELLS_MAX;
use crate::query::request::{Aggregate, Running};

/// Values that replace those of the cells.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Figures {
    /// Values by cell and aggregate.
    values: Vec<Option<f64>>,
    /// The largest relative error by aggregate. `None` for aggregates that are always exact.
    errors: Vec<Option<f64>>,
}

impl Figures {
    pub(super) fn value(&self, cell: usize, aggregate: usize) -> Option<f64> {
        self.values.get(cell * self.errors.len() + aggregate).copied().flatten()
    }

    pub(super) fn error(&self, aggregate: usize) -> Option<f64> {
        self.errors.get(aggregate).copied().flatten()
    }
}

impl Merged {
    /// Takes the values of some steps away.
    pub fn forget(&mut self, is_unknown: impl Fn(u32) -> bool) {
        let Some(Figures { values, errors }) = &mut self.figures else {
            self.cells.retain(|cell| !is_unknown(cell.bucket));
            return;
        };
        for (cell, values) in self.cells.iter().zip(values.chunks_mut(errors.len().max(1))) {
            if is_unknown(cell.bucket) {
                values.fill(None);
            }
        }
    }

    /// Computes a cell for every group and step that has begun; `begun` is the number of these
    /// steps. The first `lead` steps were only read for the averages after them, and are removed.
    /// Unless `is_complete`, missing cells are unknown instead of zero.
    ///
    /// # Errors
    /// 422 for more cells than an answer may have.
    pub fn run(
        mut self,
        running: Running,
        aggregates: &[Aggregate],
        lead: u32,
        begun: u32,
        is_complete: bool,
    ) -> Result<Self, Problem> {
        if self.groups.len().saturating_mul(begun as usize) > RUNNING_CELLS_MAX {
            return Err(too_many_cells(RUNNING_CELLS_MAX));
        }
        let mut figures = Figures {
            values: Vec::new(),
            errors: aggregates.iter().map(|a| error_of(a, &Accumulator::default())).collect(),
        };
        let mut note = |values: &Accumulator| {
            for (error, aggregate) in figures.errors.iter_mut().zip(aggregates) {
                *error = error.zip(error_of(aggregate, values)).map(|(one, other)| one.max(other));
            }
        };
        let mut of_groups: Vec<Vec<Cell>> = vec![Vec::new(); self.groups.len()];
        for cell in std::mem::take(&mut self.cells) {
            of_groups[cell.group as usize].push(cell);
        }
        // Sorted by step and group, like the cells.
        let mut steps: Vec<Vec<(Cell, Vec<Option<f64>>)>> =
            vec![Vec::new(); begun.saturating_sub(lead) as usize];
        for (group, cells) in (0..).zip(of_groups) {
            let mut cells = cells.into_iter().peekable();
            let mut total = Accumulator::default();
            let mut before: Vec<Vec<Option<f64>>> = Vec::new();
            for bucket in 0..begun {
                let cell = cells.next_if(|cell| cell.bucket == bucket).map(|cell| cell.values);
                let count = cell.as_ref().map_or(0, |values| values.count);
                let values: Vec<Option<f64>> = match running {
                    Running::Total => {
                        if let Some(values) = &cell {
                            total.merge(values);
                            total.materialize();
                            note(&total);
                        }
                        let is_known = is_complete || total.count > 0;
                        aggregates.iter().map(|a| known(a, &total).filter(|_| is_known)).collect()
                    }
                    Running::Average { steps } => {
                        let is_known = is_complete || cell.is_some();
                        let values = cell.unwrap_or_default();
                        note(&values);
                        before.push(
                            aggregates
                                .iter()
                                .map(|a| known(a, &values).filter(|_| is_known))
                                .collect(),
                        );
                        let last = &before[before.len().saturating_sub(steps.into())..];
                        (0..aggregates.len())
                            .map(|at| average(last.iter().filter_map(|values| values[at])))
                            .collect()
                    }
                };
                if let Some(step) = bucket.checked_sub(lead) {
                    let values_of_step = Accumulator { count, ..Accumulator::default() };
                    steps[step as usize]
                        .push((Cell { group, bucket: step, values: values_of_step }, values));
                }
            }
        }
        for (cell, values) in steps.into_iter().flatten() {
            self.cells.push(cell);
            figures.values.extend(values);
        }
        self.figures = Some(figures);
        Ok(self)
    }
}

/// Returns the value of an aggregate within a running total, where the sum of no values is 0.
fn known(aggregate: &Aggregate, values: &Accumulator) -> Option<f64> {
    value_of(aggregate, values)
        .or_else(|| (aggregate.has_zero() && values.value_count == 0).then_some(0.0))
}

/// The average of the known values.
fn average(values: impl Iterator<Item = f64>) -> Option<f64> {
    let (count, sum) = values.fold((0_u32, 0.0), |(count, sum), value| (count + 1, sum + value));
    (count > 0).then(|| sum / f64::from(count)).filter(|average| average.is_finite())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::aggregate::Wants;
    use crate::hash::text_hash;

    /// Builds the cells of one group. `steps` lists the active users of each step, and each event
    /// has the value 1.
    fn merged(steps: &[&[u64]]) -> Merged {
        let wants = Wants { values: true, users: true, ..Wants::default() };
        let cell = |(bucket, users): (u32, &&[u64])| {
            let mut values = Accumulator::default();
            users.iter().for_each(|user| {
                values.add(wants, 0, 0, text_hash(&user.to_le_bytes()), 0, Some(1.0))
            });
            Cell { group: 0, bucket, values }
        };
        let cells = (0..).zip(steps).filter(|(_, users)| !users.is_empty()).map(cell).collect();
        Merged { groups: vec![Vec::new()], cells, ..Merged::default() }
    }

    fn run(steps: &[&[u64]], running: Running, lead: u32) -> Vec<Vec<Option<f64>>> {
        let aggregates = [Aggregate::Count, Aggregate::Users, Aggregate::Sum, Aggregate::Avg];
        let merged = merged(steps)
            .run(running, &aggregates, lead, steps.len() as u32, true)
            .expect("few cells");
        let figures = merged.figures.as_ref().expect("made");
        assert_eq!(figures.errors, [None, Some(0.0), None, None]);
        (0..merged.cells.len())
            .map(|cell| (0..aggregates.len()).map(|at| figures.value(cell, at)).collect())
            .collect()
    }

    #[test]
    fn a_running_total_counts_returning_users_once_and_continues_over_empty_steps() {
        let total = run(&[&[], &[1, 2], &[], &[2, 3, 3]], Running::Total, 0);
        let row = |count: f64, users: f64, avg: Option<f64>| {
            vec![Some(count), Some(users), Some(count), avg]
        };
        assert_eq!(
            total,
            [
                row(0.0, 0.0, None),
                row(2.0, 2.0, Some(1.0)),
                row(2.0, 2.0, Some(1.0)),
                row(5.0, 3.0, Some(1.0))
            ]
        );
    }

    #[test]
    fn a_moving_average_is_complete_from_the_first_shown_step_on() {
        let average = run(&[&[1], &[1, 2], &[], &[1, 2, 3]], Running::Average { steps: 2 }, 1);
        let row = |count: f64, avg: f64| vec![Some(count), Some(count), Some(count), Some(avg)];
        assert_eq!(average, [row(1.5, 1.0), row(1.0, 1.0), row(1.5, 1.0)]);
    }

    #[test]
    fn missing_steps_are_null_if_data_is_incomplete() {
        for (running, last) in [(Running::Total, Some(1.0)), (Running::Average { steps: 1 }, None)]
        {
            let merged = merged(&[&[], &[1], &[]])
                .run(running, &[Aggregate::Count], 0, 3, false)
                .expect("few cells");
            let figures = merged.figures.as_ref().expect("made");
            assert_eq!([0, 1, 2].map(|cell| figures.value(cell, 0)), [None, Some(1.0), last]);
        }
    }
}
