//! Evaluates funnels whose steps may happen in any order. It counts how many steps a person did
//! within the funnel's time window, using each event for at most one step.

use std::ops::Range;

use super::{End, Found, Funnel, STEP_BITS};
use crate::Row;

/// Assigns events to steps. An event that matches several steps may be moved to another step to
/// make room for a new event.
#[derive(Debug, Default)]
pub(super) struct Matching {
    /// For each step: the row assigned to it, and all steps that this row matches.
    taken: Vec<Option<(u32, u32)>>,
    /// Kinds of rows within the window, with how many there are of each.
    kinds: Vec<(u32, u32)>,
}

impl Matching {
    pub fn find(
        &mut self,
        funnel: &Funnel,
        rows: &[Row],
        entries: Range<i64>,
        settled_ms: i64,
        way: &mut Vec<u32>,
    ) -> Option<Found> {
        let steps = |row: &Row| row.fits & STEP_BITS;
        let (mut end, mut best): (usize, Option<(usize, usize)>) = (0, None);
        self.kinds.clear();
        for (begin, first) in rows.iter().enumerate().filter(|(_, row)| steps(row) != 0) {
            while let Some(row) = rows
                .get(end)
                .filter(|row| row.time_ms.saturating_sub(first.time_ms) <= funnel.window_ms)
            {
                if steps(row) != 0 {
                    self.count(steps(row));
                }
                end += 1;
            }
            if entries.contains(&first.time_ms) {
                let reached = self.reached(funnel.steps);
                // Of two ways that lead equally far, the later one wins.
                if best.is_none_or(|(most, _)| reached >= most) {
                    best = Some((reached, begin));
                }
            }
            self.leave(steps(first));
        }
        let (reached, begin) = best?;
        self.trace(funnel, rows, begin, reached, way);
        let is_open = |row: &Row| {
            steps(row) != 0
                && entries.contains(&row.time_ms)
                && row.time_ms.saturating_add(funnel.window_ms) >= settled_ms
        };
        let end = match () {
            () if reached == funnel.steps => End::Converted,
            () if rows.iter().any(is_open) => End::Open,
            () => End::Dropped,
        };
        Some(Found { reached, entry_ms: rows[begin].time_ms, end })
    }

    fn count(&mut self, fits: u32) {
        match self.kinds.iter_mut().find(|(kind, _)| *kind == fits) {
            Some((_, count)) => *count += 1,
            None => self.kinds.push((fits, 1)),
        }
    }

    fn leave(&mut self, fits: u32) {
        if let Some((_, count)) = self.kinds.iter_mut().find(|(kind, _)| *kind == fits) {
            *count -= 1;
        }
    }

    /// Returns the number of steps that can each be matched to a distinct event.
    fn reached(&mut self, steps: usize) -> usize {
        self.taken.clear();
        self.taken.resize(steps, None);
        let mut reached = 0;
        for at in 0..self.kinds.len() {
            let (fits, count) = self.kinds[at];
            // Rows of one kind beyond the number of steps make no difference.
            for _ in 0..(count as usize).min(steps) {
                if !self.place(0, fits, &mut 0) {
                    break;
                }
                reached += 1;
            }
        }
        reached
    }

    /// Finds a step for a row, if necessary by moving others (Kuhn's algorithm). The recursion is
    /// at most as deep as there are steps.
    fn place(&mut self, row: u32, fits: u32, tried: &mut u32) -> bool {
        for step in 0..self.taken.len() {
            let bit = 1 << step;
            if fits & bit == 0 || *tried & bit != 0 {
                continue;
            }
            *tried |= bit;
            let moves = match self.taken[step] {
                None => true,
                Some((other, its_fits)) => self.place(other, its_fits, tried),
            };
            if moves {
                self.taken[step] = Some((row, fits));
                return true;
            }
        }
        false
    }

    /// Finds the rows with which each further step was reached.
    fn trace(
        &mut self,
        funnel: &Funnel,
        rows: &[Row],
        begin: usize,
        reached: usize,
        way: &mut Vec<u32>,
    ) {
        self.taken.clear();
        self.taken.resize(funnel.steps, None);
        way.clear();
        for (at, row) in rows.iter().enumerate().skip(begin) {
            if way.len() == reached {
                break;
            }
            if row.fits & STEP_BITS != 0 && self.place(at as u32, row.fits & STEP_BITS, &mut 0) {
                way.push(at as u32);
            }
        }
    }
}
