//! Stores the raw events of one shard: the batches that were counted, as they came in, for as long
//! as the settings say. A stored batch is called a part. Parts are only decoded when somebody reads
//! their events.
//!
//! ```text
//! log entry -- apply --> parts in memory -- snapshot --> snapshot files
//!                                                          -- LeaveRaw --> history files
//! ```
//!
//! Every stored event has a number, which counts up within the shard, so that all replicas agree on
//! what "all events below this number" means. Replicas have the same events, but may divide them
//! into files differently. A duplicate is not stored again.

mod ahead;
mod file;
mod find;
mod held;
mod leaving;
mod own_retention;
mod part;
mod pool;
mod save;
mod since;
mod taken;
mod tally;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;

use tallymesh_protocol::event::Event;
use tallymesh_protocol::event::batch::ArchivedShardBatch;
use tallymesh_protocol::query::events::ShardEventsQuery;
use tallymesh_protocol::replay::deleted::Numbers;
use tallymesh_protocol::time::{DAY_MS, HOUR_MS, MINUTE_MS};

pub use file::reassembly::NeededRaw;
pub use file::{BrokenFile, RawDamage, RawFiles};
pub(crate) use find::{Done, Needs};
pub use find::{FindStopped, Looked, OpenRaw, PinnedRaw, RawOpener, SearchProgress};
pub use held::HeldRaw;
pub use leaving::{Each, FILE_ARRIVALS_MS_MAX, LeavingRaw, StoredEvent};
pub use own_retention::{ExpiredEarlier, own_rows_kept_ms};
pub use part::BatchToStore;
pub(crate) use part::RawPart;
pub use save::{NowInFiles, RawManifest, RawSave, SavedRaw};
pub use since::RawSince;
pub use tally::{Counted, KindCounts, Row, Tally, Verdict};

use crate::checksum;
use ahead::Ahead;
use file::RawFile;
pub use file::format::RawFileRef;
use find::CodeCache;
use own_retention::OwnRaw;
use pool::BatchPool;
use taken::TakenLists;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RawStats {
    /// Number of events stored since the shard was created, including those that have since been
    /// deleted.
    pub events: u64,
    /// Approximate number and size of the events that are not yet in Parquet files, in memory and
    /// on this disk.
    pub held: u64,
    pub bytes: u64,
    /// Arrival time of the oldest event that is not yet in a Parquet file, UTC milliseconds.
    pub oldest_ms: Option<i64>,
    /// Events deleted since the state was loaded: because their retention ended, and for lack of
    /// space. They are counted when their batch or file is dropped or rewritten.
    pub expired: u64,
    pub evicted: u64,
}

/// The raw events of one shard; see the module documentation.
#[derive(Default)]
pub struct RawStore {
    /// Replaced whenever existing event numbers may refer to different events, which invalidates
    /// caches. Not part of the replicated state.
    identity: Arc<()>,
    /// What queries found out about properties, and the log time at which it is forgotten. Not part
    /// of the replicated state.
    codes: Arc<CodeCache>,
    codes_until_ms: i64,
    /// Number of the next event.
    next: u64,
    /// Events with lower numbers are in Parquet files or deleted.
    first: u64,
    /// Arrival of the first event that was ever stored, UTC milliseconds.
    began_ms: Option<i64>,
    /// Events that arrived before this time are deleted, UTC milliseconds.
    gone_ms: Option<i64>,
    /// Events that arrived before this time may have been counted without being stored.
    since_ms: Option<i64>,
    ahead: Ahead,
    /// Parts that are not in a snapshot yet, oldest first.
    recent: VecDeque<Arc<RawPart>>,
    recent_bytes: u64,
    /// Memory for the next batches. Not part of the replicated state.
    pool: BatchPool,
    /// Files of snapshots with the older events, in order.
    files: Vec<Arc<RawFile>>,
    pub went: Went,
    /// Retention settings for events that are kept for a shorter time than others.
    own: OwnRaw,
    /// Numbers of deleted events that may still be in files, or in copies outside this system.
    taken: Arc<Numbers>,
    /// The same numbers, by the time of their deletion.
    taken_lists: TakenLists,
    /// Events that arrived before this time may have been deleted while windows still count them,
    /// because users' data was erased.
    forgot_ms: Option<i64>,
    /// Value of `gone_ms` when a snapshot was last requested in order to rewrite files. Not part of
    /// the replicated state.
    cut_ms: i64,
    /// Not part of the replicated state.
    deleted: DeletedEvents,
}

/// Counts deleted events for [`RawStats`].
#[derive(Default)]
struct DeletedEvents {
    expired: u64,
    evicted: u64,
    /// Whether `gone_ms` was last advanced for lack of space.
    is_evicting: bool,
    /// Events with lower numbers are not counted again. A snapshot that was being written while
    /// they were deleted may bring them back in a merged file.
    below: u64,
}

/// Counters of files whose events are no longer needed. The files stay on disk until the next
/// snapshot; callers watch these counters to know when a snapshot is worthwhile. Not part of the
/// replicated state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Went {
    /// Files deleted because the disk was full.
    pub evicted: u64,
    /// Files deleted because their retention was over.
    pub expired: u64,
    /// Files that have current events and others that expired more than `OVERDUE_MS` ago.
    pub overdue: u64,
    /// Number of times that history files, or raw events, were replaced by new history files.
    pub replaced: u64,
}

/// How long after their expiry events are removed by rewriting their file, in milliseconds. This is
/// needed because a file with few events may span months.
const OVERDUE_MS: i64 = DAY_MS;
/// How long a [`CodeCache`] is kept, in milliseconds. It has values of properties, which must not
/// stay in memory long after their events have expired.
const CODES_KEPT_MS: i64 = HOUR_MS;

impl RawStore {
    /// Whether no event was ever stored and none will be.
    pub fn is_none(&self) -> bool {
        self.next == 0 && self.since_ms.is_none() && self.gone_ms.is_none()
    }

    /// Number of the next event.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// The file of a snapshot with this name, and whether it is the oldest one.
    pub fn file_named(&self, name: &str) -> Option<(bool, &RawFileRef)> {
        let at = self.files.iter().position(|file| file.entry.file.name == name)?;
        Some((at == 0, &self.files[at].entry))
    }

    /// What is still needed of the file of a snapshot with this name.
    pub fn needed_of(&self, name: &str) -> Option<NeededRaw> {
        self.file_named(name).map(|(_, entry)| NeededRaw::of(entry, self.first))
    }

    /// Event time of the oldest event that is not in a Parquet file, UTC milliseconds.
    pub fn oldest_event_ms(&self) -> Option<i64> {
        self.recent
            .iter()
            .map(|part| part.from_ms)
            .chain(self.files.iter().map(|file| file.entry.from_ms))
            .min()
    }

    /// Starts storing events. Earlier events were only counted.
    pub fn begin(&mut self, log_time_ms: i64) {
        self.since_ms = Some(log_time_ms);
    }

    /// Records that events arrived without their content, because the receiving node did not know
    /// yet that raw events are stored.
    #[cold]
    pub fn miss(&mut self, log_time_ms: i64) {
        self.since_ms = self.since_ms.max(Some(log_time_ms.saturating_add(1)));
    }

    /// Records the times of a batch that was counted without being stored.
    pub fn pass_over(&mut self, log_time_ms: i64, batch: &ArchivedShardBatch) {
        if let Some(latest_ms) = batch.times.iter().map(|time| time.to_native()).max() {
            self.ahead.pass_over(log_time_ms, latest_ms);
        }
    }

    /// Records that stored events which arrived by this time are lost.
    pub fn lose(&mut self, arrived_ms: i64) {
        self.miss(arrived_ms);
        self.ahead.lose(arrived_ms);
    }

    /// Stored events that arrived by this time are dated before the returned one, UTC milliseconds.
    pub fn dated_before_ms(&self, arrived_ms: i64) -> i64 {
        self.ahead.dated_before_ms(arrived_ms.saturating_add(1))
    }

    /// Stores the events of a batch. `skipped` has the positions of duplicates, `counted` is the
    /// number of the other events.
    pub fn keep(
        &mut self,
        log_time_ms: i64,
        batch: BatchToStore<'_>,
        skipped: Vec<u32>,
        counted: u32,
    ) {
        if counted == 0 {
            return;
        }
        self.began_ms.get_or_insert(log_time_ms);
        let held =
            self.pool.store(batch.bytes).unwrap_or_else(|| batch.command.slice_ref(batch.bytes));
        let part = RawPart::new(self.next, counted, log_time_ms, skipped, batch.batch, held);
        self.ahead.keep(log_time_ms, part.to_ms);
        self.next += u64::from(counted);
        self.recent_bytes += part.bytes();
        self.recent.push_back(Arc::new(part));
    }

    /// Advances the time and deletes expired events. `at_once` is set after a change of the
    /// settings. Returns the new cutoff, before which all events must be deleted, or `None` if no
    /// deletion is due.
    pub fn advance(
        &mut self,
        log_time_ms: i64,
        kept_ms: Option<u64>,
        at_once: bool,
    ) -> Option<i64> {
        self.own.now_ms = log_time_ms;
        if at_once || log_time_ms >= self.codes_until_ms {
            (self.codes, self.codes_until_ms) =
                (Arc::default(), log_time_ms.saturating_add(CODES_KEPT_MS));
        }
        let gone_ms = match kept_ms {
            None => return None,
            // A retention of 0 also covers what has just arrived.
            Some(0) => log_time_ms.saturating_add(1),
            Some(kept_ms) => log_time_ms.saturating_sub_unsigned(kept_ms),
        };
        let was_ms = self.gone_ms.unwrap_or(i64::MIN);
        if self.next == 0 || gone_ms <= was_ms {
            return None;
        }
        self.gone_ms = Some(gone_ms);
        self.deleted.is_evicting = false;
        if at_once {
            // Invalidate the caches, because they only check arrival times to the hour.
            self.identity = Arc::default();
        }
        // This runs after every entry, so it does the work only once a minute.
        if !at_once && gone_ms.div_euclid(MINUTE_MS) == was_ms.div_euclid(MINUTE_MS) {
            return None;
        }
        self.went.expired += self.drop_gone();
        if self.own.earlier.latest_ms().is_some_and(|latest_ms| latest_ms <= gone_ms) {
            self.own.earlier = Arc::default();
        }
        if gone_ms >= self.cut_ms.saturating_add(OVERDUE_MS)
            && self.files.iter().any(|file| file.is_overdue(gone_ms))
        {
            self.cut_ms = gone_ms;
            self.went.overdue += 1;
        }
        Some(gone_ms)
    }

    /// Deletes events that arrived before a time because the disk is full. Returns whether there
    /// were any.
    pub fn evict(&mut self, before_ms: i64) -> bool {
        if self.next == 0 || self.gone_ms >= Some(before_ms) {
            return false;
        }
        self.gone_ms = Some(before_ms);
        self.deleted.is_evicting = true;
        self.went.evicted += self.drop_gone();
        true
    }

    /// Events that arrived before this time are deleted, UTC milliseconds.
    pub fn gone_ms(&self) -> Option<i64> {
        self.gone_ms
    }

    /// Records that the events below this number are now in history files. Returns `false` if the
    /// number is out of range.
    pub fn leave(&mut self, below: u64) -> bool {
        if below <= self.first || below > self.next {
            return false;
        }
        self.first = below;
        self.drop_gone();
        true
    }

    /// Deletes events: from now on no query finds them.
    pub fn take_back(&mut self, log_time_ms: i64, numbers: &Numbers) {
        Arc::make_mut(&mut self.taken).join(numbers);
        self.taken_lists.add(log_time_ms, numbers);
        // Cached rows and codes may have been computed from these events.
        (self.identity, self.codes) = Default::default();
    }

    /// Records that windows still count the events that were just deleted.
    pub fn keep_counts(&mut self, log_time_ms: i64) {
        self.forgot_ms = Some(log_time_ms.saturating_add(1));
    }

    /// Events that arrived before this time may be counted in windows although they were deleted,
    /// UTC milliseconds. `None` if there are no such events.
    pub fn forgot_ms(&self) -> Option<i64> {
        self.forgot_ms
    }

    /// Numbers of deleted events that may still be in files, or in copies outside this system.
    pub fn taken(&self) -> &Arc<Numbers> {
        &self.taken
    }

    /// Forgets the numbers of deleted events once they are no longer needed. `is_clean` says that
    /// no history file has any of these events.
    pub fn forget_taken(&mut self, log_time_ms: i64, is_clean: bool) {
        if is_clean && self.taken_lists.release(log_time_ms, self.first) {
            self.taken = self.taken_lists.all();
        }
    }

    /// Lets the numbers of the events deleted so far be forgotten before those of later deletions.
    pub fn close_taken(&mut self) {
        self.taken_lists.close_latest();
    }

    /// Drops parts and files that are no longer needed, and returns the number of files dropped.
    fn drop_gone(&mut self) -> u64 {
        let (first, gone_ms) = (self.first, self.gone_ms.unwrap_or(i64::MIN));
        while let Some(part) =
            self.recent.pop_front_if(|part| part.end() <= first || part.arrived_ms < gone_ms)
        {
            self.recent_bytes -= part.bytes();
        }
        let before = self.files.len();
        self.files.retain(|file| file.entry.end > first && file.entry.arrived_ms >= gone_ms);
        let (counted, held) = (self.deleted.below.max(first), self.first_held());
        self.deleted.below = counted.max(held);
        self.count_gone(held.saturating_sub(counted));
        (before - self.files.len()) as u64
    }

    /// Counts events that were dropped because they arrived before [`Self::gone_ms`].
    pub fn count_gone(&mut self, events: u64) {
        if self.deleted.is_evicting {
            self.deleted.evicted += events;
        } else {
            self.count_expired(events);
        }
    }

    /// Counts events that were dropped because their retention ended.
    pub fn count_expired(&mut self, events: u64) {
        self.deleted.expired += events;
    }

    /// Number of the first event in memory or in the files of snapshots.
    pub(crate) fn first_held(&self) -> u64 {
        let first = self
            .files
            .first()
            .map(|file| file.entry.first)
            .or(self.recent.front().map(|part| part.first));
        first.unwrap_or(self.next).max(self.first).min(self.next)
    }

    /// Events that arrived before this time may be missing, UTC milliseconds. `None` if all are
    /// stored.
    pub fn kept_since_ms(&self) -> Option<i64> {
        self.since_ms.max(self.gone_ms.filter(|gone_ms| self.began_ms < Some(*gone_ms)))
    }

    /// Like [`Self::kept_since_ms`], for the events that match a query, and by their own time as
    /// well as by their arrival.
    pub(crate) fn whole_since_ms(&self, asked: &ShardEventsQuery) -> Option<i64> {
        self.whole_after(self.own.since_ms(asked))
    }

    /// Like [`Self::whole_since_ms`], for all events whose journey rows are kept for longer than
    /// they are.
    pub(crate) fn outlived_since_ms(&self) -> Option<i64> {
        self.whole_after(self.own.outlived_since_ms())
    }

    fn whole_after(&self, own_gone_ms: Option<i64>) -> Option<i64> {
        // A shard that has never stored an event has lost none.
        let own_gone_ms = own_gone_ms.filter(|_| self.next > 0);
        let gone_ms =
            self.gone_ms.max(own_gone_ms).filter(|gone_ms| self.began_ms < Some(*gone_ms));
        let dated_ms = gone_ms.map(|gone_ms| self.ahead.dated_before_ms(gone_ms));
        self.since_ms.max(dated_ms).max(self.ahead.missed_until_ms)
    }

    pub(crate) fn began_ms(&self) -> Option<i64> {
        self.began_ms
    }

    pub fn stats(&self) -> RawStats {
        RawStats {
            events: self.next,
            expired: self.deleted.expired,
            evicted: self.deleted.evicted,
            held: self.next - self.first_held(),
            bytes: self.recent_bytes
                + self.files.iter().map(|file| file.entry.file.bytes).sum::<u64>(),
            oldest_ms: self
                .files
                .first()
                .map(|file| file.entry.arrived_from_ms)
                .or(self.recent.front().map(|part| part.arrived_ms)),
        }
    }
}

/// Returns a checksum of the state that is the same on all replicas.
fn checksum_of(next: u64, first: u64, times: [Option<i64>; 3]) -> u64 {
    let times = times.map(|time| time.unwrap_or(i64::MIN) as u64);
    checksum::of([next, first].into_iter().chain(times))
}

/// A stored event.
pub struct RawEvent<'a> {
    /// The event, with its time filled in.
    pub event: Event<'a>,
    /// Sequence number of the event within its shard, in order of arrival.
    pub number: u64,
    pub received_ms: i64,
    /// Whether the properties were left out because they were too long.
    pub is_cut: bool,
}
