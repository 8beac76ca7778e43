//! What is known of events that are dated after their arrival. Events go missing by their arrival,
//! but queries ask by their time.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::time::DAY_MS;

/// Batches that are further ahead than this are ignored, in milliseconds. They come from a wrong
/// clock, and all answers would be incomplete until their date.
const AHEAD_MS_MAX: i64 = 7 * DAY_MS;

/// Stored events that were ahead by about the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Lead {
    /// The most by which one was ahead, in milliseconds.
    by_ms: i64,
    /// All are dated before this time, UTC milliseconds.
    until_ms: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Ahead {
    /// By the binary logarithm of the lead. A single maximum would hold for ever: log time lags
    /// behind after a machine has slept, and some events are always ahead by a little.
    stored: BTreeMap<u32, Lead>,
    /// Such events that were not stored, or are lost, are dated before this time, UTC milliseconds.
    pub missed_until_ms: Option<i64>,
}

fn lead_ms(arrived_ms: i64, dated_ms: i64) -> Option<i64> {
    Some(dated_ms.saturating_sub(arrived_ms)).filter(|by_ms| (1..=AHEAD_MS_MAX).contains(by_ms))
}

impl Ahead {
    pub fn is_none(&self) -> bool {
        self.stored.is_empty() && self.missed_until_ms.is_none()
    }

    /// Records a stored batch, with the time of its latest event.
    pub fn keep(&mut self, arrived_ms: i64, dated_ms: i64) {
        let Some(by_ms) = lead_ms(arrived_ms, dated_ms) else { return };
        let until_ms = dated_ms.saturating_add(1);
        let lead = self.stored.entry(by_ms.ilog2()).or_insert(Lead { by_ms, until_ms });
        *lead = Lead { by_ms: lead.by_ms.max(by_ms), until_ms: lead.until_ms.max(until_ms) };
    }

    /// Like [`Self::keep`], for a batch that was not stored.
    pub fn pass_over(&mut self, arrived_ms: i64, dated_ms: i64) {
        let until_ms = lead_ms(arrived_ms, dated_ms).map(|_| dated_ms.saturating_add(1));
        self.missed_until_ms = self.missed_until_ms.max(until_ms);
    }

    /// Records that stored events which arrived by this time are lost.
    pub fn lose(&mut self, arrived_ms: i64) {
        let until_ms = self.dated_before_ms(arrived_ms.saturating_add(1));
        self.missed_until_ms = self.missed_until_ms.max(Some(until_ms));
    }

    /// Stored events that arrived before `before_ms` are dated before this time, UTC milliseconds.
    pub fn dated_before_ms(&self, before_ms: i64) -> i64 {
        let of = |lead: &Lead| before_ms.saturating_add(lead.by_ms).min(lead.until_ms);
        self.stored.values().map(of).fold(before_ms, i64::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_lead_counts_only_until_the_date_of_its_events() {
        let mut ahead = Ahead::default();
        ahead.keep(0, 2 * DAY_MS);
        (1..9).for_each(|day| ahead.keep(day * DAY_MS, day * DAY_MS + 5));
        let dated = [1, 3 * DAY_MS + 1].map(|gone_ms| ahead.dated_before_ms(gone_ms));
        assert_eq!(dated, [2 * DAY_MS + 1, 3 * DAY_MS + 6]);
    }

    #[test]
    fn a_clock_that_is_a_year_ahead_does_not_make_that_year_incomplete() {
        let mut ahead = Ahead::default();
        ahead.keep(0, 365 * DAY_MS);
        ahead.pass_over(0, 365 * DAY_MS);
        assert_eq!((ahead.dated_before_ms(1), ahead.missed_until_ms), (1, None));
    }
}
