//! The journey rows that a shard stores: who did what and when, for its share of the people.
//!
//! ```text
//! counted event --> outbox -- pieces, through the logs --> received sections -- snapshot --> blocks
//!       (the event's shard)                                      (the person's shard)
//! ```
//!
//! A row is made only for an event that was counted, and a piece is taken only once
//! ([`tallymesh_protocol::parcel`]), so there are no duplicates to remove. Only log entries change
//! the store. Replicas have the same rows, but may divide them into blocks differently.

mod blocks;
mod compact;
mod kinds;
mod lost;
mod origin;
mod outbox;
mod pack;
mod raw_rows;
mod read;
mod rebuild;
mod removals;
mod repair;
mod rows;
mod save;

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::event::batch::ArchivedShardBatch;
use tallymesh_protocol::limits::SHARDS_MAX;
use tallymesh_protocol::parcel::{Parcel, Section, likely_times};
use tallymesh_protocol::retention::OwnRetention;
use tallymesh_protocol::time::{DAY_MS, Grain, HOUR_MS};

pub use lost::{LostRows, RebuiltRows};
pub use outbox::SealedParcel;
pub use raw_rows::{RawRows, RawRowsQuery, RawRowsScan};
pub(crate) use raw_rows::{Said, Wanted};
pub use read::{PinnedJourneys, RowsDamaged};
pub use rebuild::{RebuildStopped, RowsRebuild};
pub use repair::RowFile;
pub use save::{JourneysManifest, JourneysSave, RowsGap, SavedJourneys};

use crate::checksum;
use blocks::BlockFile;
use kinds::Kinds;
use lost::Staged;
use outbox::Outbox;
use rows::Received;
use save::{SavedKinds, SavedOutbox};

/// Maximum number of ranges of events whose rows are still to be made from raw events.
const UNFILLED_MAX: usize = 4_096;

/// A range of event times, both ends included, UTC milliseconds.
type Times = (i64, i64);

fn widen(known: &mut Option<Times>, (from_ms, to_ms): Times) {
    let (first_ms, last_ms) = known.unwrap_or((from_ms, to_ms));
    *known = Some((first_ms.min(from_ms), last_ms.max(to_ms)));
}

/// The shortest range that includes all these. `None` if there are none.
fn span(all: impl Iterator<Item = Times>) -> Option<Times> {
    all.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)))
}

/// Extends a range to whole days.
fn whole_days((from_ms, to_ms): Times) -> Times {
    (Grain::Day.floor(from_ms), Grain::Day.floor(to_ms) + DAY_MS - 1)
}

fn overlap(one: Times, other: Times) -> bool {
    one.0 <= other.1 && one.1 >= other.0
}

/// Joins ranges unless there is a whole day between them, and sorts them.
fn stretches(all: impl Iterator<Item = Times>) -> Vec<Times> {
    let mut all = Vec::from_iter(all);
    all.sort_unstable();
    all.dedup_by(|next, joined| {
        let is_near = whole_days(*next).0 <= whole_days(*joined).1 + 1;
        joined.1 = if is_near { joined.1.max(next.1) } else { joined.1 };
        is_near
    });
    all
}

/// The small parts of the state. The field names are part of the snapshot format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Head {
    generation: u64,
    /// Rows before this event time are deleted. It is the start of a day, UTC milliseconds.
    gone_ms: i64,
    /// The hour of log time in which retention was last applied.
    expired_hour: i64,
    /// Events that arrived before this time may have no rows, UTC milliseconds.
    since_ms: Option<i64>,
    /// Times in which rows may be missing, or have no name.
    doubtful: Option<Times>,
    /// Times in which rows may lack their dimensions, because there were too many kinds.
    blurred: Option<Times>,
    /// Ranges of numbers of raw events whose rows are still to be made, in order.
    unfilled: Vec<(u64, u64)>,
    /// For each shard, the id of the last parcel that was received from it.
    cursors: Vec<u64>,
    /// Pieces are refused until this log time.
    held_until_ms: i64,
    /// Number of sections received so far, and a checksum of them.
    sections: u64,
    sum: u64,
    /// Log time of the last section, and the rows that have come since the last compaction.
    received_ms: i64,
    uncompacted_rows: u64,
    /// Number of compactions that were asked for.
    compactions: u64,
}

/// Gauges, which also tell the leader what is due.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JourneyStats {
    pub generation: u64,
    /// Rows of this shard's people, and the size of their files.
    pub rows: u64,
    pub bytes: u64,
    /// Event time of the oldest row in a file that is not deleted, UTC milliseconds.
    pub oldest_ms: Option<i64>,
    /// The event times of the rows that were found damaged and are not given up.
    pub damaged: Option<(i64, i64)>,
    /// Rows in the outbox, and how many parcels are sealed.
    pub waiting_rows: u64,
    pub sealed_parcels: u64,
    /// Log time of the first row in the open parcel.
    pub opened_ms: Option<i64>,
    /// Number of raw events whose rows are still to be made.
    pub unfilled: u64,
    /// Log time at which rows last arrived, and their number since the last compaction.
    pub received_ms: i64,
    pub uncompacted_rows: u64,
}

/// A piece of another shard's parcel, or of this shard's own.
pub struct Piece<'a> {
    pub source: u16,
    pub id: u64,
    pub previous: u64,
    pub is_removal: bool,
    pub body: &'a [u8],
}

/// Says which raw events of a shard have rows. Only their rows may be removed: a removal for any
/// other event would take an equal row of an event that stays.
#[derive(Clone, Debug)]
pub struct WithRows {
    pub generation: u64,
    unfilled: Vec<(u64, u64)>,
}

impl WithRows {
    pub fn has(&self, number: u64) -> bool {
        let next = self.unfilled.get(self.unfilled.partition_point(|(_, end)| *end <= number));
        next.is_none_or(|(first, _)| number < *first)
    }
}

/// What became of a piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    Taken,
    /// It was taken before.
    Known,
    /// It has to be sent again later.
    Refused,
}

/// The journey rows of one shard; see the module documentation.
#[derive(Default)]
pub struct JourneyStore {
    head: Head,
    outbox: Outbox,
    kinds: Kinds,
    /// Sections that are in no snapshot yet, in order.
    received: Vec<Arc<Received>>,
    /// The remaining fields describe the last snapshot, and differ between replicas.
    files: Vec<Arc<BlockFile>>,
    saved_kinds: Option<SavedKinds>,
    saved_outbox: Option<SavedOutbox>,
    saved_compactions: u64,
    /// The last section with a removal since this store was opened, or 0.
    last_removal: u64,
    staged: Staged,
    /// Tells the snapshots of this store from those of one that it has replaced.
    identity: Arc<()>,
}

impl JourneyStore {
    /// An empty store for a shard that has `raw_events` numbered events already. Those that arrived
    /// before `since_ms` may no longer be there.
    pub fn new(generation: u64, raw_events: u64, since_ms: Option<i64>) -> Self {
        let unfilled = (raw_events > 0).then_some((0, raw_events)).into_iter().collect();
        let (gone_ms, expired_hour) = (i64::MIN, i64::MIN);
        let head =
            Head { generation, gone_ms, expired_hour, since_ms, unfilled, ..Head::default() };
        Self { head, ..Self::default() }
    }

    pub fn generation(&self) -> u64 {
        self.head.generation
    }

    /// Applies retention: once an hour, or now if `at_once` is set. Returns whether files have rows
    /// that are no longer needed.
    pub fn expire(
        &mut self,
        log_time_ms: i64,
        kept_ms: Option<u64>,
        own: Option<&OwnRetention>,
        at_once: bool,
    ) -> bool {
        let hour = log_time_ms.div_euclid(HOUR_MS);
        if std::mem::replace(&mut self.head.expired_hour, hour) == hour && !at_once {
            return false;
        }
        let before_ms = kept_ms.and_then(|kept_ms| log_time_ms.checked_sub_unsigned(kept_ms));
        let has_old = before_ms.is_some_and(|before_ms| self.evict(before_ms));
        let has_own = own.is_some_and(|own| self.kinds.expire_own(own, log_time_ms));
        has_old || (has_own && !self.files.is_empty())
    }

    /// Deletes the rows of the days before a time. Returns whether files have any of them.
    pub fn evict(&mut self, before_ms: i64) -> bool {
        let gone_ms = Grain::Day.floor(before_ms.max(i64::MIN / 2));
        if gone_ms <= self.head.gone_ms {
            return false;
        }
        self.head.gone_ms = gone_ms;
        self.kinds.free_before(gone_ms);
        self.files.iter().any(|file| file.entry.from_ms < gone_ms)
    }

    /// Adds the events of a batch to the outbox, except those at the `skipped` positions. `people`
    /// is the batch's section about people. Returns `false` if there is no room for them.
    pub fn record(
        &mut self,
        log_time_ms: i64,
        batch: &ArchivedShardBatch,
        people: &[u8],
        skipped: &[u32],
    ) -> bool {
        let has_room = self.outbox.has_room();
        if has_room {
            self.outbox.record(log_time_ms, self.head.gone_ms, batch, people, skipped);
        }
        has_room
    }

    /// Records that events between two times got no rows. If they are stored as the raw events with
    /// these `numbers`, their rows will be made later.
    #[cold]
    pub fn miss(&mut self, numbers: (u64, u64), times: Times) {
        let Head { unfilled, doubtful, .. } = &mut self.head;
        let has_room = unfilled.len() < UNFILLED_MAX;
        match unfilled.last_mut() {
            _ if numbers.0 == numbers.1 => widen(doubtful, times),
            Some(last) if last.1 == numbers.0 => last.1 = numbers.1,
            _ if has_room => unfilled.push(numbers),
            _ => widen(doubtful, times),
        }
    }

    /// The numbers of the first raw events whose rows are still to be made.
    pub fn unfilled(&self) -> Option<(u64, u64)> {
        self.head.unfilled.first().copied()
    }

    pub fn with_rows(&self) -> WithRows {
        WithRows { generation: self.head.generation, unfilled: self.head.unfilled.clone() }
    }

    /// Adds the rows that were made of some raw events, if these are the next ones. `body` has the
    /// encoded parcels. Returns whether they were added.
    pub fn backfill(
        &mut self,
        log_time_ms: i64,
        (from, to): (u64, u64),
        since_ms: Option<i64>,
        mut body: &[u8],
    ) -> bool {
        let next = |(first, end): &(u64, u64)| *first == from && from < to && to <= *end;
        let Some((_, end)) = self.unfilled().filter(next) else { return false };
        let parcels = std::iter::from_fn(|| (!body.is_empty()).then(|| Parcel::decode(&mut body)));
        let Some(parcels) = parcels.collect::<Option<Vec<Parcel>>>() else { return false };
        parcels.into_iter().for_each(|parcel| self.outbox.add(log_time_ms, parcel));
        self.head.since_ms = self.head.since_ms.max(since_ms);
        if to == end {
            self.head.unfilled.remove(0);
        } else {
            self.head.unfilled[0].0 = to;
        }
        true
    }

    /// Seals the open parcel.
    pub fn seal(&mut self, log_time_ms: i64) {
        self.outbox.seal(log_time_ms);
    }

    /// The sealed parcels that are not known to be delivered, oldest first.
    pub fn sealed(&self) -> impl Iterator<Item = &Arc<SealedParcel>> {
        self.outbox.sealed()
    }

    /// The parcels that a shard lacks if it has those up to `received`, including the open one.
    /// `None` if some of them are gone, so that it must have received more by now.
    pub fn parcels_after(&self, received: u64) -> Option<Vec<Arc<SealedParcel>>> {
        (self.outbox.delivered_id() <= received)
            .then(|| self.outbox.after(received).cloned().collect())
    }

    /// Drops the parcels up to `id`, because all shards have their pieces. Returns whether there
    /// was a removal among them.
    pub fn delivered(&mut self, id: u64) -> bool {
        let has_removal = self.sealed().any(|one| one.id <= id && one.parcel().is_removal);
        self.outbox.delivered(id);
        has_removal
    }

    /// Holds a parcel with rows that a replay will delete. Returns `false` if it is invalid.
    pub fn stage(&mut self, mut bytes: &[u8]) -> bool {
        let parcel = Parcel::decode(&mut bytes).filter(|parcel| parcel.is_removal);
        parcel.is_some_and(|parcel| self.outbox.stage(parcel))
    }

    /// Ends a replay: sends the staged parcels if it deleted its events, and drops them otherwise.
    pub fn unstage(&mut self, log_time_ms: i64, are_deleted: bool) {
        self.outbox.unstage(log_time_ms, are_deleted);
    }

    /// Whether rows of deleted events may still be stored in other shards.
    pub fn is_removing(&self) -> bool {
        self.outbox.sealed().any(|sealed| sealed.parcel().is_removal)
    }

    /// Refuses pieces until a log time.
    pub fn hold(&mut self, until_ms: i64) {
        self.head.held_until_ms = until_ms;
    }

    /// Has the next snapshot merge small blocks.
    pub fn compact(&mut self) {
        self.head.uncompacted_rows = 0;
        self.head.compactions += 1;
    }

    /// Takes a piece, unless it has been taken before.
    pub fn receive(&mut self, log_time_ms: i64, piece: &Piece<'_>) -> Delivery {
        let Piece { source, id, previous, is_removal, body } = *piece;
        let (head, source) = (&mut self.head, usize::from(source));
        let cursor = head.cursors.get(source).copied().unwrap_or_default();
        if id <= cursor {
            return Delivery::Known;
        }
        let is_open = log_time_ms >= head.held_until_ms && source < SHARDS_MAX;
        let Some(sections) = Section::all(body).filter(|_| is_open) else {
            return Delivery::Refused;
        };
        if previous != cursor {
            // One of the two shards has lost entries, in a recovery.
            widen(&mut head.doubtful, likely_times(previous.min(cursor), id));
        }
        head.cursors.resize(head.cursors.len().max(source + 1), 0);
        head.cursors[source] = id;
        head.sum = checksum::of([head.sum, source as u64, id, crc32fast::hash(body).into()]);
        for section in sections {
            let received = Received::new(head, &mut self.kinds, section, is_removal);
            head.sections += 1;
            self.last_removal = if is_removal { head.sections } else { self.last_removal };
            head.received_ms = log_time_ms;
            head.uncompacted_rows += received.rows() as u64;
            self.received.push(Arc::new(received));
        }
        Delivery::Taken
    }

    pub fn stats(&self) -> JourneyStats {
        let files = || self.files.iter().map(|file| &file.entry);
        let added = self.received.iter().filter(|received| !received.is_removal);
        let Head { generation, gone_ms, received_ms, uncompacted_rows, .. } = self.head;
        let damaged = self.files.iter().filter(|file| file.is_damaged());
        JourneyStats {
            generation,
            damaged: span(damaged.map(|file| file.damaged_times())),
            rows: files().map(|entry| entry.rows).chain(added.map(|one| one.rows() as u64)).sum(),
            bytes: files().map(|entry| entry.file.bytes).sum(),
            oldest_ms: files().map(|entry| entry.from_ms.max(gone_ms)).min(),
            waiting_rows: self.outbox.all().map(|one| one.parcel().len() as u64).sum(),
            sealed_parcels: self.outbox.sealed().count() as u64,
            opened_ms: self.outbox.opened_ms(),
            unfilled: self.head.unfilled.iter().map(|(first, end)| end - first).sum(),
            received_ms,
            uncompacted_rows,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_joined_unless_a_whole_day_lies_between_them() {
        let hours = |(from, to): Times| (from * HOUR_MS, to * HOUR_MS);
        let all = [(120, 121), (47, 47), (0, 30), (1, 2), (48, 49), (96, 97)].map(hours);
        assert_eq!(stretches(all.into_iter()), [(0, 49), (96, 121)].map(hours));
    }
}
