//! Tracks which raw events of a shard ClickHouse has. It does no I/O.
//!
//! New events are sent in the order of their numbers. Those that moved to history files first are
//! no longer in that order. They form a *gap*, which is filled file by file beside the new events.
//!
//! ```text
//! numbers:   sent   | the gap, in files |   sent   | new
//!               gap.start            gap.end      next
//! ```
//!
//! Files are read in the order in which they were written. One that replaces others comes after all
//! earlier ones, so merges and rewrites can repeat events, but never hide any.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::replay::deleted::Numbers;

use crate::backoff::Backoff;

/// The part of a [`Cursor`] that ClickHouse keeps. An outdated one is still true, so it does not
/// matter which of several leaders saves last.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checkpoint {
    /// The only numbers below `next` that may be missing. `next..next` if there are none.
    pub gap: Range<u64>,
    pub next: u64,
    /// All events of files with a lower [log index](HistoryFile::log_index) have been sent.
    pub files_below: u64,
}

#[derive(Debug)]
struct Unreadable {
    failures: u32,
    retry_ms: i64,
    why: String,
}

/// What is lost if a file expires before it is sent.
#[derive(Debug)]
struct Unsent {
    arrived_ms: Option<i64>,
    events: u64,
}

#[derive(Debug, Default)]
pub struct Cursor {
    checkpoint: Checkpoint,
    /// Names of the files that were sent, and that the checkpoint does not cover yet.
    sent: BTreeSet<String>,
    unreadable: BTreeMap<String, Unreadable>,
    /// The files that the last [`Self::plan`] found, and that have not been sent since.
    unsent: BTreeMap<String, Unsent>,
    /// Whether new events have been sent as they arrived. The first export begins with whatever the
    /// shard still keeps, so what has expired before is no loss.
    has_caught_up: bool,
}

impl Cursor {
    pub fn at(checkpoint: Checkpoint) -> Self {
        // The checkpoint does not say whether the first export is over. While that reads files, its
        // gap begins at 0, and while it reads only new events, it leaves `files_below` at 0.
        let has_caught_up = checkpoint.gap.start > 0 && checkpoint.files_below > 0;
        Self { has_caught_up, checkpoint, ..Self::default() }
    }

    pub fn checkpoint(&self) -> &Checkpoint {
        &self.checkpoint
    }

    /// Number of files that are still to be sent.
    pub fn files_left(&self) -> usize {
        self.unsent.len()
    }

    /// Whether new events that have expired are a loss.
    pub fn misses_new_events(&self) -> bool {
        self.has_caught_up
    }

    /// The same for events in the gap, unless that is the one of the first export.
    pub fn misses_files(&self) -> bool {
        self.has_caught_up && self.checkpoint.gap.start > 0
    }

    /// Estimates how many unsent events have left with whole files since the last [`Self::plan`],
    /// whose arguments these are. Events that arrived before `gone_ms` have expired.
    pub fn count_expired(
        &self,
        first: u64,
        files: &[&HistoryFile],
        gone_ms: i64,
        deleted: &Numbers,
    ) -> u64 {
        if !self.has_caught_up {
            return 0;
        }
        let next = self.checkpoint.next.min(first);
        let moved = first - next - deleted.within(next, first);
        // Older events expire first, so if any that were sent are left, all unsent ones are too.
        let never_seen = moved.saturating_sub(files.iter().map(|file| file.events).sum());
        let expired = self.unsent.iter().filter(|(name, unsent)| {
            self.misses_files()
                && unsent.arrived_ms < Some(gone_ms)
                && files.iter().all(|file| file.name != **name)
        });
        never_seen + expired.map(|(_, unsent)| unsent.events).sum::<u64>()
    }

    /// Why files cannot be read, once for each.
    pub fn failures(&self) -> impl Iterator<Item = &str> {
        self.unreadable.values().map(|file| file.why.as_str())
    }

    /// Returns the positions of the `files` to send now, in order. Events below `first` have moved
    /// to files. If one of them may be missing, `files` must be all of the shard's files of events.
    pub fn plan(&mut self, first: u64, files: &[&HistoryFile], now_ms: i64) -> Vec<usize> {
        let Checkpoint { gap, next, files_below } = &mut self.checkpoint;
        if *next < first {
            (gap.end, *next) = (first, first);
        }
        if gap.is_empty() {
            return Vec::new();
        }
        let name = |at: &usize| files[*at].name.as_str();
        let (sent, mut left): (Vec<usize>, Vec<usize>) = (0..files.len())
            .filter(|at| files[*at].log_index().is_none_or(|index| index >= *files_below))
            .partition(|at| self.sent.contains(name(at)));
        left.sort_by_cached_key(|at| files[*at].log_index());
        let Some(oldest) = left.first() else {
            let newest = files.iter().filter_map(|file| file.log_index()).max();
            let files_below = newest.map_or(0, |index| index + 1).max(*files_below);
            let checkpoint = Checkpoint { gap: *next..*next, next: *next, files_below };
            *self = Self { checkpoint, has_caught_up: self.has_caught_up, ..Self::default() };
            return Vec::new();
        };
        *files_below = files[*oldest].log_index().unwrap_or(*files_below);
        let is_sent = |file: &&&HistoryFile| file.log_index().is_some_and(|it| it < *files_below);
        let sent_until_ms = files.iter().filter(is_sent).filter_map(|file| file.arrived_ms).max();
        let unsent = |&HistoryFile { ref name, arrived_ms, events, .. }| {
            // An older file is a rewrite of events that have been sent.
            let events = if arrived_ms < sent_until_ms { 0 } else { events };
            (name.clone(), Unsent { arrived_ms, events })
        };
        self.unsent = left.iter().map(|at| unsent(files[*at])).collect();
        // Files that were replaced or have expired are forgotten.
        self.sent = sent.iter().filter_map(|at| self.sent.take(name(at))).collect();
        self.unreadable =
            left.iter().filter_map(|at| self.unreadable.remove_entry(name(at))).collect();
        left.retain(|at| self.unreadable.get(name(at)).is_none_or(|file| file.retry_ms <= now_ms));
        left
    }

    /// Whether the last attempt to read a file has failed.
    pub fn has_failed(&self, name: &str) -> bool {
        self.unreadable.contains_key(name)
    }

    /// Records that ClickHouse has the new events below `end`. `complete_at` is a log index at
    /// which the shard had no later ones.
    pub fn events_sent(&mut self, end: u64, complete_at: Option<u64>) {
        self.has_caught_up |= complete_at.is_some();
        let Checkpoint { gap, next, files_below } = &mut self.checkpoint;
        *next = end;
        if gap.is_empty() {
            *gap = end..end;
            *files_below = complete_at.map_or(*files_below, |index| index + 1);
        }
    }

    /// Records that ClickHouse has the events of a file that are in the gap.
    pub fn file_sent(&mut self, name: String) {
        self.unreadable.remove(&name);
        self.unsent.remove(&name);
        self.sent.insert(name);
    }

    pub fn file_failed(&mut self, name: String, why: String, now_ms: i64) {
        let failures = self.unreadable.get(&name).map_or(1, |file| file.failures + 1);
        let retry_ms = now_ms.saturating_add(Backoff::UNREADABLE.pause_ms(failures));
        self.unreadable.insert(name, Unreadable { failures, retry_ms, why });
    }
}

#[cfg(test)]
mod tests;
