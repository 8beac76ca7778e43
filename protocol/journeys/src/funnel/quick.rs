//! A shortcut for funnels whose steps must happen in order. It scans a person's events from newest
//! to oldest, and stops at the first entry that led to the last step, because no earlier entry can
//! be better. This works for most people. If the order of a person's events is in doubt, `ordered`
//! is used instead.

use std::ops::Range;

use super::{End, Found, Funnel};
use crate::people::Events;

/// A duration longer than the time between any two events, yet far from overflowing, in
/// milliseconds.
const SPAN_MS: i64 = 1 << 60;

/// The order of a person's events is in doubt, so the [general algorithm](super::ordered) is
/// needed: an event matches two steps, or a step came so shortly before the preceding step that
/// clocks may have swapped them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct InDoubt;

/// A row and its time.
type Next = (u32, i64);

/// Sentinel for "no row". Its time is too late for any window.
const NOTHING: Next = (u32::MAX, i64::MAX);

#[derive(Debug, Default)]
pub(super) struct Quick {
    /// For each row that was read, the nearest later row of the following step.
    next: Vec<Next>,
    /// The nearest later row of each step, from index 1 on. The first and the last element stay
    /// empty.
    nearest: Vec<Next>,
}

/// The best attempt so far, identified by its first and last row.
#[derive(Clone, Copy)]
struct Best {
    reached: usize,
    entry_ms: i64,
    last: u32,
}

impl Quick {
    /// Finds the same result as the [general algorithm](super::ordered), and writes the rows of the
    /// way.
    pub fn find<E: Events + ?Sized>(
        &mut self,
        funnel: &Funnel,
        events: &E,
        entries: &Range<i64>,
        settled_ms: i64,
        way: &mut Vec<u32>,
    ) -> Result<Option<Found>, InDoubt> {
        if self.next.len() < events.count() {
            self.next.resize(events.count(), NOTHING);
        }
        let next = &mut self.next[..events.count()];
        self.nearest.clear();
        self.nearest.resize(funnel.steps + 2, NOTHING);
        let nearest = &mut self.nearest[..];
        let (grace_ms, window_ms) = (funnel.grace_ms.min(SPAN_MS), funnel.window_ms.min(SPAN_MS));
        let step_bits = (1 << funnel.steps) - 1;
        let (mut best, mut latest_ms) = (Best { reached: 0, entry_ms: 0, last: 0 }, i64::MIN);
        let (mut is_in_doubt, mut until_ms) = (false, i64::MIN);
        for at in (0..events.count()).rev() {
            let row = events.row(at);
            if row.time_ms < until_ms {
                break;
            }
            let fits = row.fits & step_bits;
            if fits == 0 {
                continue;
            }
            let step = fits.trailing_zeros() as usize;
            is_in_doubt |= (fits & (fits - 1) != 0) | (nearest[step].1 <= row.time_ms + grace_ms);
            next[at] = nearest[step + 2];
            nearest[step + 1] = (at as u32, row.time_ms);
            if step != 0 || !entries.contains(&row.time_ms) {
                continue;
            }
            latest_ms = latest_ms.max(row.time_ms);
            let (mut reached, mut last) = (1, at as u32);
            let end_ms = row.time_ms + window_ms;
            while let (following, time_ms) = next[last as usize]
                && time_ms <= end_ms
            {
                (reached, last) = (reached + 1, following);
            }
            // If several entries have the same time, the first one counts.
            if reached > best.reached || (reached == best.reached && row.time_ms == best.entry_ms) {
                best = Best { reached, entry_ms: row.time_ms, last };
                if reached == funnel.steps {
                    // Rows shortly before the entry can still make the order ambiguous.
                    until_ms = row.time_ms - grace_ms;
                }
            }
        }
        if is_in_doubt {
            return Err(InDoubt);
        }
        let Best { reached, entry_ms, .. } = best;
        if reached == 0 {
            return Ok(None);
        }
        trace(events, best, way);
        let end = if reached == funnel.steps {
            End::Converted
        } else if latest_ms.saturating_add(funnel.window_ms) >= settled_ms {
            End::Open
        } else {
            End::Dropped
        };
        Ok(Some(Found { reached, entry_ms, end }))
    }
}

/// Writes the rows of an attempt to `way`. For each step, it takes the last matching row before the
/// next step.
#[inline(always)]
fn trace<E: Events + ?Sized>(events: &E, best: Best, way: &mut Vec<u32>) {
    way.clear();
    way.resize(best.reached, best.last);
    let (mut step, mut at) = (best.reached - 1, best.last as usize);
    while step > 0 {
        at -= 1;
        way[step - 1] = at as u32;
        let row = events.row(at);
        // A later event of the first step is not an entry, because it is outside the time range of
        // entries.
        step -= usize::from(row.has(step - 1) & ((step > 1) | (row.time_ms == best.entry_ms)));
    }
}
