//! Decides when an incident begins and ends for one group of a rule (such as one country). It
//! tracks, minute by minute, for how long the condition has held or has stopped holding.

use super::Terms;
use super::condition::Verdict;
use crate::time::MINUTE_MS;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupState {
    /// Start of the current streak of minutes in which the condition held.
    held_since_ms: Option<i64>,
    held_minutes: u32,
    well_minutes: u32,
    /// Start of the incident that the group is part of.
    firing_since_ms: Option<i64>,
}

/// A change in a group's state, caused by evaluating a minute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transition {
    /// An incident has begun. `since_ms` is the start of its first minute.
    Began { since_ms: i64 },
    /// The incident is over.
    Ended,
}

impl GroupState {
    /// Resumes the state of a group. `firing_since_ms` is set if the group is part of an incident.
    pub fn resumed(firing_since_ms: Option<i64>) -> Self {
        Self { firing_since_ms, ..Self::default() }
    }

    /// Records the verdict for a minute. A minute that could not be evaluated neither extends nor
    /// breaks a streak.
    pub fn pass(&mut self, start_ms: i64, verdict: Verdict) {
        match verdict {
            Verdict::NotJudged => {}
            // An incident can begin before its minute is over. Earlier minutes must not end it.
            _ if self.firing_since_ms.is_some_and(|since_ms| start_ms < since_ms) => {}
            Verdict::Holds => {
                self.held_since_ms.get_or_insert(start_ms);
                self.held_minutes = self.held_minutes.saturating_add(1);
                self.well_minutes = 0;
            }
            Verdict::Between | Verdict::Well => {
                (self.held_since_ms, self.held_minutes) = (None, 0);
                self.well_minutes =
                    if verdict == Verdict::Well { self.well_minutes.saturating_add(1) } else { 0 };
            }
        }
    }

    /// Decides whether an incident begins or ends. Minutes before the first call only provide the
    /// history.
    pub fn decide(&mut self, terms: &Terms) -> Option<Transition> {
        if self.is_firing() {
            let is_over = self.well_minutes >= terms.keep_minutes;
            return is_over.then(|| {
                self.firing_since_ms = None;
                Transition::Ended
            });
        }
        let since_ms = self.held_since_ms.filter(|_| self.held_minutes >= terms.lasts_minutes)?;
        self.firing_since_ms = Some(since_ms);
        Some(Transition::Began { since_ms })
    }

    pub fn is_firing(&self) -> bool {
        self.firing_since_ms.is_some()
    }

    /// Returns when the condition began to hold, if it has not yet held long enough for an
    /// incident.
    pub fn pending_since_ms(&self) -> Option<i64> {
        self.held_since_ms.filter(|_| !self.is_firing())
    }

    /// Returns the end of the minute that begins at `start_ms`.
    pub const fn end_of(start_ms: i64) -> i64 {
        start_ms + MINUTE_MS
    }
}
