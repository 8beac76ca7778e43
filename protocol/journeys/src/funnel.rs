//! Finds out how far a person got through the steps of a funnel.
//!
//! A "way" is a sequence of a person's events that matches the steps, and its first event is the
//! "entry". By default a person counts once, with the way that got furthest; `Count` can ask to
//! count every entry or every visit instead.
//!
//! If two ways got equally far, the one with the later entry counts. Anything that can follow the
//! earlier entry can also follow the later one, so one pass over a person's rows is exact. The
//! tests compare the result with all possible ways.

mod any;
mod entries;
mod ordered;
mod quick;
mod tally;
#[cfg(test)]
mod tests;
mod ties;
mod why;

use std::ops::Range;

use crate::Row;
use any::Matching;
use entries::Entries;
use ordered::Cells;
use quick::Quick;
pub use tally::{Counts, Series, sliding, tally};
pub use why::Why;

pub const STEPS_MAX: usize = 20;
/// Maximum number of excluded events. Their bits follow those of the steps.
pub const EXCLUSIONS_MAX: usize = 8;
const STEP_BITS: u32 = (1 << STEPS_MAX) - 1;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Order {
    #[default]
    Ordered,
    /// In order, with no other event in between.
    Strict,
    /// In any order.
    Any,
}

/// Which event determines the group of a person.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Touch {
    /// The event with which the person entered the funnel.
    #[default]
    Entry,
    /// The person's first event that has a value for the grouping dimensions, up to the conversion
    /// or the end of the window.
    First,
    /// The last event that has a value for the grouping dimensions, up to the last step reached.
    Last,
}

/// The unit that a funnel counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Count {
    /// Counts each person once, by the attempt that got furthest.
    #[default]
    People,
    /// Counts each entry into the funnel, by how far it got. Only the order of the steps and one
    /// time window are considered.
    Entries,
    /// Counts each visit that entered the funnel, by its best attempt.
    Visits,
}

/// A funnel query. Steps are numbered from 0; transition `n` leads from step `n` to the next.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Funnel {
    /// Number of steps, from 2 to [`STEPS_MAX`].
    pub steps: usize,
    pub order: Order,
    /// Maximum time from the first event to the last.
    pub window_ms: i64,
    /// Maximum time from each step to the next. Empty if there are no such limits.
    pub step_windows_ms: Vec<i64>,
    /// For each excluded event, the transitions that it breaks if it occurs strictly between their
    /// two steps.
    pub exclusions: Vec<Range<usize>>,
    /// A step may be this much earlier than the step before it, because clocks differ. Not used for
    /// people with an event that matches two steps.
    pub grace_ms: i64,
    /// The time range in which people must enter the funnel, in UTC milliseconds.
    pub entries: Range<i64>,
    /// All events before this time are known. People whose window had not ended by then count as
    /// open.
    pub settled_ms: i64,
    pub count: Count,
    /// If set, all steps have to be in one visit, which ends with a pause longer than this. The
    /// rows then have to contain all events of the people.
    pub visit_gap_ms: Option<i64>,
}

/// How an attempt at the funnel ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    Converted,
    /// There is still time for the next step.
    Open,
    /// The person would have got further without an excluded event.
    Excluded,
    Dropped,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Found {
    /// Number of steps reached, at least 1.
    pub reached: usize,
    pub entry_ms: i64,
    pub end: End,
}

impl Funnel {
    /// Whether a person can have entered the funnel. `fits` has a bit for each step that any of the
    /// person's rows [matches](Row::fits).
    const fn may_enter(&self, fits: u32) -> bool {
        fits & if matches!(self.order, Order::Any) { STEP_BITS } else { 1 } != 0
    }

    fn breaks(&self, way: usize, row: &Row) -> bool {
        let is_excluded =
            |(kind, ways): (usize, &Range<usize>)| ways.contains(&way) && row.has(STEPS_MAX + kind);
        self.order == Order::Strict || self.exclusions.iter().enumerate().any(is_excluded)
    }

    fn has_breaks(&self) -> bool {
        self.order == Order::Strict || !self.exclusions.is_empty()
    }

    /// Whether the order of the steps and one window are the only conditions.
    fn is_plain(&self) -> bool {
        self.order == Order::Ordered
            && self.exclusions.is_empty()
            && self.step_windows_ms.is_empty()
    }

    /// Whether the [quick algorithm](quick) can follow a person over all rows at once.
    fn is_quick(&self) -> bool {
        self.is_plain() && self.visit_gap_ms.is_none()
    }

    fn step_window_ms(&self, way: usize) -> Option<i64> {
        self.step_windows_ms.get(way).copied()
    }

    /// Returns the range of entries whose window has ended, given the result of
    /// [`Self::over_before_ms`].
    fn settled_entries(&self, over_before_ms: i64) -> Range<i64> {
        self.entries.start..self.entries.end.min(over_before_ms)
    }

    /// Returns the cutoff time: a person who entered before it has no time left to complete the
    /// steps. `rows` are all of the person's rows.
    fn over_before_ms(&self, rows: &[Row]) -> i64 {
        let by_window_ms = self.settled_ms.saturating_sub(self.window_ms);
        let Some(gap_ms) = self.visit_gap_ms else { return by_window_ms };
        let is_running = |visit: &&[Row]| {
            visit[visit.len() - 1].time_ms.saturating_add(gap_ms) >= self.settled_ms
        };
        visits(rows, Some(gap_ms))
            .find(is_running)
            .map_or(i64::MAX, |visit| visit[0].time_ms.max(by_window_ms))
    }
}

/// Evaluates the funnel for one person after another, without allocating for each.
#[derive(Debug)]
pub struct Walker<'f> {
    funnel: &'f Funnel,
    quick: Quick,
    cells: Cells,
    matching: Matching,
    entries: Entries,
    /// Whether some event of this person fits two steps.
    is_repeated: bool,
    /// Indices of the rows that make up the last way, one for each step reached.
    way: Vec<u32>,
}

impl<'f> Walker<'f> {
    pub fn new(funnel: &'f Funnel) -> Self {
        Self {
            funnel,
            quick: Quick::default(),
            cells: Cells::default(),
            matching: Matching::default(),
            entries: Entries::default(),
            is_repeated: false,
            way: Vec::new(),
        }
    }

    pub fn way(&self) -> &[u32] {
        &self.way
    }

    /// Finds the sequence of events with which a person got furthest. `rows` are the person's rows,
    /// as passed by [`crate::People`]. `None` if the person never entered.
    pub fn walk(&mut self, rows: &[Row]) -> Option<Found> {
        let funnel = self.funnel;
        if !funnel.is_quick() {
            self.look_at(rows);
            return self.walk_from(rows, funnel.entries.clone());
        }
        let Self { quick, way, .. } = self;
        if let Ok(found) = quick.find(funnel, rows, &funnel.entries, funnel.settled_ms, way) {
            return found;
        }
        self.look_at(rows);
        self.walk_slowly(rows, funnel.entries.clone(), funnel.settled_ms)
    }

    /// Passes each result that counts for a person to `see`, with the indices of its rows.
    pub fn each(&mut self, rows: &[Row], see: &mut dyn FnMut(Found, &[u32])) {
        match self.funnel.count {
            Count::People => {
                if let Some(found) = self.walk(rows) {
                    see(found, &self.way);
                }
            }
            Count::Entries => {
                self.look_at(rows);
                self.entries.each(self.funnel, rows, self.is_repeated, see);
            }
            Count::Visits => {
                self.look_at(rows);
                let entries = self.funnel.entries.clone();
                let mut begin = 0;
                for visit in visits(rows, self.funnel.visit_gap_ms) {
                    if let Some(found) = self.walk_visit(visit, entries.clone()) {
                        self.way.iter_mut().for_each(|row| *row += begin);
                        see(found, &self.way);
                    }
                    begin += visit.len() as u32;
                }
            }
        }
    }

    fn look_at(&mut self, rows: &[Row]) {
        self.is_repeated = rows.iter().any(|row| (row.fits & STEP_BITS).count_ones() > 1);
    }

    /// Finds the best way of the same person for another range of entries. Only rows that matter
    /// for these entries are needed.
    fn walk_from(&mut self, rows: &[Row], entries: Range<i64>) -> Option<Found> {
        if self.funnel.visit_gap_ms.is_none() {
            return self.walk_until(rows, entries, self.funnel.settled_ms);
        }
        let (mut best, mut best_way, mut begin): (Option<Found>, Vec<u32>, u32) =
            (None, Vec::new(), 0);
        for visit in visits(rows, self.funnel.visit_gap_ms) {
            let found = self.walk_visit(visit, entries.clone());
            // Of two ways that lead equally far, the later one wins.
            if let Some(found) =
                found.filter(|found| best.is_none_or(|best| found.reached >= best.reached))
            {
                best = Some(found);
                best_way.clear();
                best_way.extend(self.way.iter().map(|row| row + begin));
            }
            begin += visit.len() as u32;
        }
        self.way = best_way;
        best
    }

    fn walk_visit(&mut self, visit: &[Row], entries: Range<i64>) -> Option<Found> {
        let last_ms = visit.last()?.time_ms;
        let is_running = last_ms.saturating_add(self.funnel.visit_gap_ms.unwrap_or_default())
            >= self.funnel.settled_ms;
        self.walk_until(visit, entries, if is_running { self.funnel.settled_ms } else { i64::MAX })
    }

    fn walk_until(&mut self, rows: &[Row], entries: Range<i64>, settled_ms: i64) -> Option<Found> {
        let funnel = self.funnel;
        if funnel.order == Order::Any {
            return self.matching.find(funnel, rows, entries, settled_ms, &mut self.way);
        }
        if !self.is_repeated
            && funnel.is_plain()
            && let Ok(found) = self.quick.find(funnel, rows, &entries, settled_ms, &mut self.way)
        {
            return found;
        }
        self.walk_slowly(rows, entries, settled_ms)
    }

    fn walk_slowly(&mut self, rows: &[Row], entries: Range<i64>, settled_ms: i64) -> Option<Found> {
        // An event can only count for one step of an attempt. If some events match two steps, their
        // times decide, without grace.
        let (funnel, is_repeated) = (self.funnel, self.is_repeated);
        let furthest = self.cells.find(funnel, rows, entries.clone(), is_repeated, true)?;
        self.cells.trace(rows.len(), furthest, &mut self.way);
        let end = if furthest.reached == funnel.steps {
            End::Converted
        } else if self.cells.is_open(funnel, rows, furthest.reached, settled_ms) {
            End::Open
        } else if funnel.has_breaks()
            && self
                .cells
                .find(funnel, rows, entries, is_repeated, false)
                .is_some_and(|without| without.reached > furthest.reached)
        {
            End::Excluded
        } else {
            End::Dropped
        };
        Some(Found { reached: furthest.reached, entry_ms: furthest.entry_ms, end })
    }
}

/// Splits the rows of a person into visits. A pause longer than `gap_ms` ends a visit.
fn visits(rows: &[Row], gap_ms: Option<i64>) -> impl Iterator<Item = &[Row]> {
    rows.chunk_by(move |a, b| b.time_ms - a.time_ms <= gap_ms.unwrap_or(i64::MAX))
}
