//! Answers a query in two steps: the data is pinned under the shard's lock, and then read without
//! the lock.

mod ad_hoc;
mod select;
mod windows;

use std::time::Duration;

use hashbrown::HashMap;
use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::query::GroupKey;
use tallymesh_protocol::query::answer::PartialAnswer;
use tallymesh_protocol::query::request::ShardQuery;

use super::ShardState;
use crate::raw::RawOpener;
use crate::windows::{Opener, Remaining, ScanStopped};
use ad_hoc::EventsRead;
use select::told_apart;
use windows::WindowsRead;

/// A query with references to all the data that it reads. The shard can continue to change while it
/// runs.
pub struct PinnedQuery {
    source: Source,
    remaining: Remaining,
    watermark_ms: i64,
    applied_index: u64,
}

enum Source {
    Windows(Box<WindowsRead>),
    /// No window can answer the query.
    Events(Box<EventsRead>),
}

/// Opens the history files of a query.
#[derive(Clone, Copy)]
pub struct Openers<'a> {
    pub windows: Opener<'a>,
    pub events: RawOpener<'a>,
}

impl Openers<'_> {
    /// Opens no file.
    pub const NONE: Openers<'static> = Openers { windows: &|_| None, events: &|_| None };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueryFailed {
    #[error("the answer has more than {cells_max} cells (groups x steps)")]
    TooManyCells { cells_max: usize },
    #[error("the query was cancelled")]
    Cancelled,
    #[error("a history file cannot be read")]
    History,
    #[error("windows are damaged on this disk")]
    Damaged,
    #[error("{bytes} bytes of events would have to be read, and at most {bytes_max} are allowed")]
    TooMuch { bytes: u64, bytes_max: u64 },
}

impl From<ScanStopped> for QueryFailed {
    fn from(stopped: ScanStopped) -> Self {
        match stopped {
            ScanStopped::TooManyCells { cells_max } => Self::TooManyCells { cells_max },
            ScanStopped::Cancelled => Self::Cancelled,
            ScanStopped::History => Self::History,
            ScanStopped::Damaged => Self::Damaged,
        }
    }
}

impl ShardState {
    /// Pins the windows or events that a query reads.
    pub fn prepare(&self, query: &ShardQuery) -> PinnedQuery {
        let (source, remaining) = match self.events_of(query) {
            Some((events, remaining)) => (Source::Events(Box::new(events)), remaining),
            None => {
                let (windows, remaining) = self.windows_of(query);
                (Source::Windows(Box::new(windows)), remaining)
            }
        };
        let (watermark_ms, applied_index) = (self.watermark_ms(), self.applied_index);
        PinnedQuery { source, remaining, watermark_ms, applied_index }
    }

    /// [`Self::prepare`] and [`PinnedQuery::run`] in one call.
    ///
    /// # Errors
    /// The answer has more cells than the query allows, or needs a history file.
    pub fn query(&self, query: &ShardQuery) -> Result<PartialAnswer, QueryFailed> {
        self.prepare(query).run(Openers::NONE, &|| false).map(PartialAnswer::with_cells_only)
    }
}

/// Assigns numbers to groups by their values, for keys without an id.
pub(super) struct Groups {
    pub all: Vec<GroupKey>,
    numbers: HashMap<GroupKey, u32>,
    /// The catch-all group for everything that the query does not list separately.
    rest: Option<u32>,
}

impl Groups {
    pub fn of(query: &ShardQuery, mut all: Vec<GroupKey>) -> Self {
        if all.is_empty() {
            (all, _) = told_apart(query, all);
        }
        let rest = query.apart.as_ref().map(Vec::len);
        let numbers = all.iter().take(rest.unwrap_or(usize::MAX)).cloned().zip(0..).collect();
        Self { all, numbers, rest: rest.map(|rest| rest as u32) }
    }

    pub fn number(&mut self, group: GroupKey) -> u32 {
        if let Some(number) = self.numbers.get(&group) {
            return *number;
        }
        if let Some(rest) = self.rest {
            return rest;
        }
        let next = self.all.len() as u32;
        self.all.push(group.clone());
        self.numbers.insert(group, next);
        next
    }
}

impl PinnedQuery {
    /// Sets the hash keys of the tenant, which a query needs to count the users of raw events.
    #[must_use]
    pub fn with_identities(mut self, identities: Option<IdentityKeys>) -> Self {
        if let Source::Events(events) = &mut self.source {
            events.identities = identities;
        }
        self
    }

    /// Sets the time of the monotonic clock. Windows that were verified shortly before it are then
    /// not verified again.
    #[must_use]
    pub fn at(mut self, now: Duration) -> Self {
        if let Source::Windows(windows) = &mut self.source {
            windows.now = Some(now);
        }
        self
    }

    /// Reads until the query is done, or comes to a file that is not on this machine. Call it again
    /// once that is fetched. No file stays open. `should_stop` is called now and then and returns
    /// whether the deadline has passed or the client is gone.
    ///
    /// # Errors
    /// See [`QueryFailed`]. The query cannot continue afterwards.
    pub fn read(
        &mut self,
        open: Openers<'_>,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<(), QueryFailed> {
        let remaining = &mut self.remaining;
        match &mut self.source {
            Source::Windows(windows) => Ok(windows.read(remaining, open.windows, should_stop)?),
            Source::Events(events) => events.read(remaining, open.events, should_stop),
        }
    }

    pub fn remaining(&self) -> &Remaining {
        &self.remaining
    }

    /// Gives up reading one of the remaining files. The caller has to report it as a gap.
    pub fn leave_out(&mut self, name: &str) {
        self.remaining.leave_out(name);
        if let Source::Events(events) = &mut self.source {
            events.leave_out(name);
        }
    }

    /// Returns the answer.
    ///
    /// # Errors
    /// [`QueryFailed::History`] if something has not been read, because a missing file must not
    /// look like missing events.
    pub fn finish(self) -> Result<PartialAnswer, QueryFailed> {
        let Self { source, remaining, watermark_ms, applied_index } = self;
        if !remaining.is_empty() {
            return Err(QueryFailed::History);
        }
        let answer = match source {
            Source::Windows(windows) => windows.finish(),
            Source::Events(events) => events.finish(),
        };
        Ok(PartialAnswer { watermark_ms, applied_index, ..answer })
    }

    /// [`Self::read`] and [`Self::finish`] in one call.
    ///
    /// # Errors
    /// Those of both.
    pub fn run(
        mut self,
        open: Openers<'_>,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<PartialAnswer, QueryFailed> {
        self.read(open, should_stop)?;
        self.finish()
    }
}
