//! The general algorithm for funnels whose steps must happen in order. It finds the sequence of a
//! person's events that gets furthest. `quick` is a shortcut for the common case.

use std::collections::VecDeque;
use std::ops::Range;

use super::{Funnel, ties};
use crate::Row;

/// Marks a cell that no entry leads to.
const NONE: i64 = i64::MIN;

/// The state of an event taken as a particular step: the latest entry that leads to it, and the row
/// of the previous step.
#[derive(Clone, Copy, Debug)]
struct Cell {
    entry_ms: i64,
    from: u32,
    /// Set if the previous step has the same time: the index of the [`Run`] that leads here.
    run: Option<u32>,
}

const NOWHERE: Cell = Cell { entry_ms: NONE, from: 0, run: None };

/// Events of one millisecond that take several steps in a row.
#[derive(Debug)]
struct Run {
    /// The first of these steps, and the cell that leads to it from an earlier time.
    step: usize,
    cell: Cell,
    /// All rows of that millisecond.
    tied: Range<usize>,
    /// Where the rows of the steps are in [`Cells::rows_of_runs`].
    rows: Range<usize>,
}

/// An event that the next step may follow.
#[derive(Clone, Copy, Debug)]
struct Before {
    time_ms: i64,
    entry_ms: i64,
    row: u32,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Furthest {
    pub reached: usize,
    pub entry_ms: i64,
    row: u32,
}

/// A table with one cell for each row and step, ordered by step.
#[derive(Debug, Default)]
pub(super) struct Cells {
    cells: Vec<Cell>,
    /// The events that the next step may follow, beginning with the latest entry.
    before: VecDeque<Before>,
    runs: Vec<Run>,
    rows_of_runs: Vec<u32>,
    taken: Vec<u32>,
}

impl Cells {
    pub fn find(
        &mut self,
        funnel: &Funnel,
        rows: &[Row],
        entries: Range<i64>,
        is_repeated: bool,
        with_breaks: bool,
    ) -> Option<Furthest> {
        self.cells.clear();
        self.cells.extend(rows.iter().map(|row| {
            let is_entry = row.has(0) && entries.contains(&row.time_ms);
            Cell { entry_ms: if is_entry { row.time_ms } else { NONE }, ..NOWHERE }
        }));
        self.runs.clear();
        self.rows_of_runs.clear();
        if is_repeated {
            self.follow_ties(funnel, rows, 0);
        }
        let mut furthest = self.latest(0, rows.len())?;
        for step in 1..funnel.steps {
            self.step(funnel, rows, step, is_repeated, with_breaks && funnel.has_breaks());
            if is_repeated {
                self.follow_ties(funnel, rows, step);
            }
            match self.latest(step, rows.len()) {
                Some(next) => furthest = next,
                None => break,
            }
        }
        Some(furthest)
    }

    /// Returns the row at which `step` was reached from the latest possible entry. If there are
    /// several such rows, returns the first.
    fn latest(&self, step: usize, rows: usize) -> Option<Furthest> {
        let of_step = self.cells.get(step * rows..(step + 1) * rows)?.iter().enumerate();
        let (row, cell) = of_step
            .rev()
            .max_by_key(|(_, cell)| cell.entry_ms)
            .filter(|(_, cell)| cell.entry_ms != NONE)?;
        Some(Furthest { reached: step + 1, entry_ms: cell.entry_ms, row: row as u32 })
    }

    fn step(
        &mut self,
        funnel: &Funnel,
        rows: &[Row],
        step: usize,
        is_repeated: bool,
        with_breaks: bool,
    ) {
        let way = step - 1;
        let begin = way * rows.len();
        let (mut next, mut seen, mut broken_ms) = (0, 0, NONE);
        self.before.clear();
        for row in rows {
            if !row.has(step) {
                self.cells.push(NOWHERE);
                continue;
            }
            while next < rows.len()
                && if is_repeated {
                    rows[next].time_ms < row.time_ms
                } else {
                    rows[next].time_ms <= row.time_ms.saturating_add(funnel.grace_ms)
                }
            {
                let Cell { entry_ms, .. } = self.cells[begin + next];
                if entry_ms != NONE {
                    while self.before.pop_back_if(|before| before.entry_ms <= entry_ms).is_some() {}
                    self.before.push_back(Before {
                        time_ms: rows[next].time_ms,
                        entry_ms,
                        row: next as u32,
                    });
                }
                next += 1;
            }
            while with_breaks && seen < rows.len() && rows[seen].time_ms < row.time_ms {
                if funnel.breaks(way, &rows[seen]) {
                    broken_ms = rows[seen].time_ms;
                }
                seen += 1;
            }
            let in_time_ms = funnel
                .step_window_ms(way)
                .map_or(NONE, |window_ms| row.time_ms.saturating_sub(window_ms));
            let oldest_ms = broken_ms.max(in_time_ms);
            while self.before.pop_front_if(|before| before.time_ms < oldest_ms).is_some() {}
            let best = self
                .before
                .front()
                .filter(|before| row.time_ms.saturating_sub(before.entry_ms) <= funnel.window_ms);
            self.cells.push(best.map_or(NOWHERE, |before| Cell {
                entry_ms: before.entry_ms,
                from: before.row,
                run: None,
            }));
        }
    }

    /// Completes the cells of a step, which so far only follow events of earlier times. Notes the
    /// runs that begin with this step, and continues those that began before.
    fn follow_ties(&mut self, funnel: &Funnel, rows: &[Row], step: usize) {
        let cells = &mut self.cells[step * rows.len()..];
        let (earlier_runs, mut begin) = (self.runs.len(), 0);
        for tied in rows.chunk_by(|a, b| a.time_ms == b.time_ms) {
            let tied = begin..begin + tied.len();
            begin = tied.end;
            // Rows of the same time follow the same earlier row.
            let reached = cells[tied.clone()].iter().find(|cell| cell.entry_ms != NONE);
            let Some(&cell) = reached.filter(|_| tied.len() > 1) else { continue };
            ties::take_steps(rows, tied.clone(), step..funnel.steps, &mut self.taken);
            if self.taken.len() > 1 {
                let first = self.rows_of_runs.len();
                self.rows_of_runs.extend(&self.taken);
                self.runs.push(Run { step, cell, tied, rows: first..self.rows_of_runs.len() });
            }
        }
        // With equal entries the longest run wins, because each step is to be as late as possible.
        for (number, run) in self.runs[..earlier_runs].iter().enumerate().rev() {
            if let Some(row) = self.rows_of_runs[run.rows.clone()].get(step - run.step)
                && cells[run.tied.clone()].iter().all(|cell| cell.entry_ms <= run.cell.entry_ms)
            {
                cells[run.tied.clone()].fill(NOWHERE);
                cells[*row as usize] = Cell { run: Some(number as u32), ..run.cell };
            }
        }
    }

    /// Collects into `way` the rows of the attempt that ends at `furthest`.
    pub fn trace(&self, rows: usize, furthest: Furthest, way: &mut Vec<u32>) {
        way.clear();
        let mut row = furthest.row;
        while let Some(step) = (furthest.reached - way.len()).checked_sub(1) {
            let cell = self.cells[step * rows + row as usize];
            way.push(row);
            if let Some(run) = cell.run.map(|number| &self.runs[number as usize]) {
                way.extend(self.rows_of_runs[run.rows.clone()][..step - run.step].iter().rev());
            }
            row = cell.from;
        }
        way.reverse();
    }

    /// Whether one of the person's attempts could still be continued by an event at `settled_ms`.
    /// All events up to that time are known.
    pub fn is_open(&self, funnel: &Funnel, rows: &[Row], reached: usize, settled_ms: i64) -> bool {
        (0..reached.min(funnel.steps - 1)).any(|step| {
            let breaks = |row: &&Row| row.time_ms < settled_ms && funnel.breaks(step, row);
            let broken_ms = if funnel.has_breaks() {
                rows.iter().rev().find(breaks).map_or(NONE, |row| row.time_ms)
            } else {
                NONE
            };
            let of_step = &self.cells[step * rows.len()..(step + 1) * rows.len()];
            rows.iter().zip(of_step).any(|(row, cell)| {
                cell.entry_ms != NONE
                    && row.time_ms >= broken_ms
                    && cell.entry_ms.saturating_add(funnel.window_ms) >= settled_ms
                    && funnel
                        .step_window_ms(step)
                        .is_none_or(|window_ms| row.time_ms.saturating_add(window_ms) >= settled_ms)
            })
        })
    }
}
