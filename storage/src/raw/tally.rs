//! Counts raw events without rebuilding each of them.
//!
//! A query looks at a few fields, and most events agree in those with an earlier one. So a reader
//! has only the first event of each kind judged, and passes the [`Verdict`] on it together with the
//! numbers of all the others. What a filter or a group means is decided in one place, from whole
//! events, wherever they are stored. Verdicts are forgotten when the query ends.
//!
//! If a query only counts, a reader may also pass on all events of a kind at once ([`KindCounts`]).

use std::num::NonZeroU64;
use std::ops::{Range, RangeInclusive};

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

impl Verdict {
    /// Whether events may go to [`Tally::add_count`]. Those beyond the limit of groups may not,
    /// because the search for the largest of their groups depends on their order.
    pub fn allows_count(&self) -> bool {
        self.overflow.is_none()
    }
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

    /// The step that has all these times, if there is one.
    fn bucket_of_all(&mut self, times_ms: RangeInclusive<i64>) -> Option<u32>;

    /// Whether nothing but the number of events is asked for.
    fn only_counts(&self) -> bool;

    /// Judges an event, of which only the [`Deciding`] fields are needed. It has to be added
    /// afterwards, because its group is now in the answer.
    fn judge(&mut self, event: &Event<'_>) -> Verdict;

    /// Adds an event, unless the verdict is that it fails a filter.
    ///
    /// # Errors
    /// The answer has too many cells.
    fn add(&mut self, verdict: &Verdict, row: &Row) -> Result<(), ScanStopped>;

    /// Like [`Self::add`], for events that have no weight and all their properties. Requires
    /// [`Self::only_counts`] and [`Verdict::allows_count`].
    ///
    /// # Errors
    /// As [`Self::add`].
    fn add_count(&mut self, verdict: &Verdict, bucket: u32, events: u64)
    -> Result<(), ScanStopped>;

    /// Finds the step of one event, judges it and adds it.
    ///
    /// # Errors
    /// As [`Self::add`].
    fn add_event(&mut self, raw: &RawEvent<'_>) -> Result<(), ScanStopped>;
}

/// The number of events of each kind in a run of events.
#[derive(Default)]
pub struct KindCounts {
    /// By kind. All are 0 between runs.
    counts: Vec<u32>,
    found: Vec<KindCount>,
}

/// The events of one kind in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KindCount {
    pub kind: u32,
    /// The position of the first of them.
    pub first: u32,
    pub events: u32,
}

impl KindCounts {
    /// Counts a run of fewer than 2^32 `events`, whose kinds are below `kinds_count`. The result is
    /// in the order of the first events, so an answer gets its groups as it would one by one.
    pub fn of(
        &mut self,
        kinds: impl Iterator<Item = u32>,
        kinds_count: usize,
        events: usize,
    ) -> &[KindCount] {
        self.counts.resize(self.counts.len().max(kinds_count), 0);
        self.found.resize(self.found.len().max(kinds_count.min(events) + 1), KindCount::default());
        let (counts, found) = (&mut self.counts[..], &mut self.found[..]);
        let (mut different, mut first) = (0, 0);
        kinds.for_each(|kind| {
            // Overwriting an entry is cheaper than a mispredicted branch.
            found[different] = KindCount { kind, first, events: 0 };
            different += usize::from(counts[kind as usize] == 0);
            counts[kind as usize] += 1;
            first += 1;
        });
        for of_kind in &mut found[..different] {
            of_kind.events = std::mem::take(&mut counts[of_kind.kind as usize]);
        }
        &found[..different]
    }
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
