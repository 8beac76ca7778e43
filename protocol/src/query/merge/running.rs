//! Running totals and moving averages, whose values depend on more than their own step.

use super::rows::{accuracy_of, value_of};
use super::{Cell, Merged, too_many_cells};
use crate::aggregate::Accumulator;
use crate::aggregate::interval::Interval;
use crate::error::Problem;
use crate::limits::RUNNING_CELLS_MAX;
use crate::query::answer::Accuracy;
use crate::query::request::{Aggregate, Running};

/// Values that replace those of the cells.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Figures {
    /// Values by cell and aggregate.
    values: Vec<Step>,
    /// Number of values per cell.
    aggregates: usize,
}

/// The value of an aggregate in one step.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Step {
    value: Option<f64>,
    accuracy: Accuracy,
}

impl Step {
    const UNKNOWN: Self = Self { value: None, accuracy: Accuracy::EXACT };
    const OUT_OF_RANGE: Self = Self { value: None, accuracy: Accuracy::OutOfRange };
}

impl Figures {
    pub(super) fn value(&self, cell: usize, aggregate: usize) -> Option<f64> {
        self.step(cell, aggregate).value
    }

    pub(super) fn accuracy(&self, cell: usize, aggregate: usize) -> Accuracy {
        self.step(cell, aggregate).accuracy
    }

    fn step(&self, cell: usize, aggregate: usize) -> Step {
        self.values.get(cell * self.aggregates + aggregate).copied().unwrap_or(Step::UNKNOWN)
    }
}

impl Merged {
    /// Takes the values of some steps away.
    pub fn forget(&mut self, is_unknown: impl Fn(u32) -> bool) {
        let Some(Figures { values, aggregates }) = &mut self.figures else {
            self.cells.retain(|cell| !is_unknown(cell.bucket));
            return;
        };
        for (cell, values) in self.cells.iter().zip(values.chunks_mut((*aggregates).max(1))) {
            if is_unknown(cell.bucket) {
                values.fill(Step::UNKNOWN);
            }
        }
    }

    /// Computes a cell for every group and step that has begun. `begun` has the step of each bucket
    /// up to there; buckets without one were only read for the averages after them, and are removed.
    /// Unless `is_complete`, missing cells are unknown instead of zero.
    ///
    /// # Errors
    /// 422 for more cells than an answer may have.
    pub fn run(
        mut self,
        running: Running,
        aggregates: &[Aggregate],
        begun: &[Option<u32>],
        is_complete: bool,
    ) -> Result<Self, Problem> {
        if self.groups.len().saturating_mul(begun.len()) > RUNNING_CELLS_MAX {
            return Err(too_many_cells(RUNNING_CELLS_MAX));
        }
        let mut figures = Figures { values: Vec::new(), aggregates: aggregates.len() };
        let mut of_groups: Vec<Vec<Cell>> = vec![Vec::new(); self.groups.len()];
        for cell in std::mem::take(&mut self.cells) {
            of_groups[cell.group as usize].push(cell);
        }
        // Sorted by step and group, like the cells.
        let mut steps: Vec<Vec<(Cell, Vec<Step>)>> =
            vec![Vec::new(); begun.iter().flatten().max().map_or(0, |last| *last as usize + 1)];
        for (group, cells) in (0..).zip(of_groups) {
            let mut cells = cells.into_iter().peekable();
            let mut total = Accumulator::default();
            let mut before: Vec<Vec<Step>> = Vec::new();
            for (bucket, step) in (0..).zip(begun) {
                let cell = cells.next_if(|cell| cell.bucket == bucket).map(|cell| cell.values);
                let count = cell.as_ref().map_or(0, |values| values.count);
                let values: Vec<Step> = match running {
                    Running::Total => {
                        if let Some(values) = &cell {
                            total.merge(values);
                            total.materialize();
                        }
                        steps_of(aggregates, &total, is_complete || total.count > 0)
                    }
                    Running::Average { steps } => {
                        let is_known = is_complete || cell.is_some();
                        before.push(steps_of(aggregates, &cell.unwrap_or_default(), is_known));
                        let window = &before[before.len().saturating_sub(steps.into())..];
                        let of = |at: usize| average(window.iter().map(|step| step[at]));
                        (0..aggregates.len()).map(of).collect()
                    }
                };
                if let Some(step) = *step {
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

/// The value of each aggregate in a cell. Here the sum of no values is 0.
fn steps_of(aggregates: &[Aggregate], cell: &Accumulator, is_known: bool) -> Vec<Step> {
    let of = |aggregate: &Aggregate| {
        let zero = (aggregate.has_zero() && cell.value_count == 0).then_some(0.0);
        let value = value_of(aggregate, cell).or(zero).filter(|_| is_known);
        Step { value, accuracy: accuracy_of(aggregate, cell) }
    };
    aggregates.iter().map(of).collect()
}

/// The average of the steps that have values.
fn average(steps: impl Iterator<Item = Step> + Clone) -> Step {
    if steps.clone().any(|step| step.accuracy == Accuracy::OutOfRange) {
        return Step::OUT_OF_RANGE;
    }
    let known = steps.filter_map(|step| Some((step.value?, step.accuracy.error())));
    let (count, sum) =
        known.clone().fold((0_u32, 0.0_f64), |(count, sum), (value, _)| (count + 1, sum + value));
    if !sum.is_finite() {
        return Step::OUT_OF_RANGE;
    }
    let value = (count > 0).then(|| sum / f64::from(count));
    Step { value, accuracy: Accuracy::Within(error_of_sum(known)) }
}

/// The relative error of a sum of values, each with its own. Unless their signs differ, it is no
/// further off than the worst of them.
fn error_of_sum(terms: impl Iterator<Item = (f64, f64)> + Clone) -> f64 {
    let worst = terms.clone().map(|(_, error)| error).fold(0.0, f64::max);
    let values = terms.clone().map(|(value, _)| value);
    if values.clone().all(|value| value >= 0.0) || values.clone().all(|value| value <= 0.0) {
        return worst;
    }
    let bounds = terms.map(|(value, error)| Interval::around(value, error));
    let total = bounds.fold(Interval::exact(0.0), |total, one| total.combine(one, |a, b| a + b));
    total.relative_error(values.sum()).max(worst)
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
        let begun = Vec::from_iter((0..steps.len() as u32).map(|bucket| bucket.checked_sub(lead)));
        let merged = merged(steps).run(running, &aggregates, &begun, true).expect("few cells");
        let figures = merged.figures.as_ref().expect("made");
        assert!(figures.values.iter().all(|step| step.accuracy == Accuracy::EXACT));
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
                .run(running, &[Aggregate::Count], &[0, 1, 2].map(Some), false)
                .expect("few cells");
            let figures = merged.figures.as_ref().expect("made");
            assert_eq!([0, 1, 2].map(|cell| figures.value(cell, 0)), [None, Some(1.0), last]);
        }
    }
}
