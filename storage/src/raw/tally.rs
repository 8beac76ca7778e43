//! Counts raw events without rebuilding each of them.
//!
//! A query looks at a few fields, and most events agree in those with an earlier one. So a reader
//! has only the first event of each kind judged, and passes the [`Verdict`] on it together with the
//! numbers of all the others. What a filter or a group means is decided in one place, from whole
//! events, wherever they are stored. Verdicts are forgotten when the query ends.

use std::num::NonZeroU64;
use std::ops::Range;

use tallymesh_protocol::event::Event;
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::query::events::{Deciding, TextsRead};
use tallymesh_protocol::replay::deleted::Numbers;

use super::RawEvent;
use crate::windows::ScanStopped;

/// What a [`Tally`] found out about an event. Readers only hand it back.
#[derive(Clone, Copy, Debug, Default)]
pub struct Verdict {
    /// `None` if the event fails a filter.
    pub(crate) group: Option<u32>,
    /// The hash of the event's own group, if there were too many groups for it to get that.
    pub(crate) overflow: Option<NonZeroU64>,
    pub(crate) value: Option<f64>,
    pub(crate) user: u64,
}

/// What differs between events with the same verdict. What the query does not need may be missing.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// From [`Tally::bucket`].
    pub bucket: u32,
    pub time_ms: i64,
    /// Hashes, 0 for none.
    pub user: u64,
    pub session: u64,
    /// Not a number if the event has none.
    pub value: f64,
    /// In millionths.
    pub weight: u64,
    pub is_cut: bool,
}

/// Aggregates events.
pub trait Tally {
    /// The step of the answer that has this time. `None` if the time is not asked for.
    fn bucket(&mut self, time_ms: i64) -> Option<u32>;

    /// Judges an event, of which only the [`Deciding`] fields are needed. It has to be added
    /// afterwards, because its group is now in the answer.
    fn judge(&mut self, event: &Event<'_>) -> Verdict;

    /// Adds an event, unless the verdict is that it fails a filter.
    ///
    /// # Errors
    /// The answer has too many cells.
    fn add(&mut self, verdict: &Verdict, row: &Row) -> Result<(), ScanStopped>;

    /// Does all of the above for one event.
    ///
    /// # Errors
    /// As [`Self::add`].
    fn add_event(&mut self, raw: &RawEvent<'_>) -> Result<(), ScanStopped>;
}

/// Which events a reader passes to a [`Tally`], and what it has to read of them.
pub struct Counted<'a> {
    pub deciding: &'a Deciding,
    /// The texts that [`Tally::add_event`] needs.
    pub texts: TextsRead,
    /// Events that fail one of these filters may be left out.
    pub filters: &'a [Filter],
    /// Event times, UTC milliseconds.
    pub times: Range<i64>,
    /// For an event name, the arrival times that count, UTC milliseconds. Empty if the name is not
    /// asked for.
    pub arrivals: &'a dyn Fn(&str) -> Range<i64>,
    /// Numbers of events that were taken back.
    pub taken: &'a Numbers,
    pub needs_values: bool,
    /// The keys to hash with, if the hashes of users or of sessions are needed.
    pub users: Option<IdentityKeys>,
    pub sessions: Option<IdentityKeys>,
    pub should_stop: &'a dyn Fn() -> bool,
}

impl Counted<'_> {
    /// Passes a whole event from a file to `tally`, if it counts.
    ///
    /// # Errors
    /// The answer has too many cells.
    pub fn add_event(&self, raw: &RawEvent<'_>, tally: &mut dyn Tally) -> Result<(), ScanStopped> {
        let counts = (self.arrivals)(&raw.event.name).contains(&raw.received_ms);
        if counts && !self.taken.has(raw.number) { tally.add_event(raw) } else { Ok(()) }
    }
}
