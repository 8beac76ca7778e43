//! Computes funnels, sessions, retention and paths by following people from event to event.
//! Everything here is a pure function of [`Row`]s. A row is one event, reduced to what a query
//! needs.
//!
//! Most rows are stored in [`Run`]s, where they are sorted by person and take a few bytes each. A
//! run is built once and read by many queries. [`People`] brings the rows of one person together,
//! including those from before a login ([`Link`]). It passes one person after the other to a
//! [`Tally`], which counts them. This happens on all cores.

mod blocks;
pub mod distinct;
pub mod funnel;
mod median;
pub mod paths;
mod people;
pub mod retention;
mod run;
pub mod sessions;
pub mod varint;

pub use blocks::{Blocks, ToJoin};
pub use people::{Meaning, PERSON_ROWS_MAX, Packed, People, Scope, Source, Tally, users_of};
pub use run::{
    CountedLink, Link, PARTS, PERSON_BITS, RUN_KINDS_MAX, Run, RunBuilder, nameless_at, part_of,
    person_of,
};

/// Returns whether the query was cancelled. Called on all cores.
pub type Stop<'s> = &'s (dyn Fn() -> bool + Sync);

/// One event, reduced to what a query needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Row {
    /// The person who did it ([`person_of`]).
    pub person: u64,
    /// UTC milliseconds.
    pub time_ms: i64,
    /// The parts of the query that the event matches, one bit each.
    pub fits: u32,
    /// Number of the event's group, from 1; 0 if it has no values for the groups.
    pub context: u32,
}

impl Row {
    pub const fn has(&self, bit: usize) -> bool {
        self.fits >> bit & 1 == 1
    }
}
