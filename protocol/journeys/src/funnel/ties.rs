//! Orders a person's events of one millisecond so that they take as many steps as possible. No fixed
//! order does that if an event fits two steps: with `view, buy, view`, a view at the time of the
//! purchase may be needed before it, or after it.

use std::ops::Range;

use crate::Row;

/// Gives each of `steps` in turn a row of its own among `tied`, until there is none for a step.
/// Leaves their indices in `taken`, in the order of the steps.
pub(super) fn take_steps(
    rows: &[Row],
    tied: Range<usize>,
    steps: Range<usize>,
    taken: &mut Vec<u32>,
) {
    taken.clear();
    let mut search = Search { rows, tied, first: steps.start, taken, moved: 0 };
    for place in 0..steps.len() {
        search.moved = 0;
        let Some(row) = search.row_for(place) else { break };
        search.taken.push(row);
    }
}

/// The search for an augmenting path in a matching of steps and rows.
struct Search<'s> {
    rows: &'s [Row],
    tied: Range<usize>,
    /// The step of the first place in `taken`.
    first: usize,
    taken: &'s mut Vec<u32>,
    /// A bit for each place that this search has tried to give another row.
    moved: u32,
}

impl Search<'_> {
    /// Finds a free row for a place, or frees one by giving its owner another.
    fn row_for(&mut self, place: usize) -> Option<u32> {
        let (rows, step) = (self.rows, self.first + place);
        let fits = |row: &u32| rows[*row as usize].has(step);
        let mut fitting = self.tied.clone().rev().map(|row| row as u32).filter(fits);
        if let Some(free) = fitting.find(|row| !self.taken.contains(row)) {
            return Some(free);
        }
        self.moved |= 1 << place;
        for owner in 0..self.taken.len() {
            if self.moved & 1 << owner == 0
                && fits(&self.taken[owner])
                && let Some(other) = self.row_for(owner)
            {
                return Some(std::mem::replace(&mut self.taken[owner], other));
            }
        }
        None
    }
}
