//! Selects raw events to be moved into history files.

use std::ops::Range;
use std::sync::Arc;

use tallymesh_protocol::event::batch::{check_but_keys, raw_section};
use tallymesh_protocol::event::raw::{RawRow, RawSection};
use tallymesh_protocol::history::{HistoryEntry, HistoryFile, Move};
use tallymesh_protocol::key::KeyView;
use tallymesh_protocol::replay::deleted::Numbers;
use tallymesh_protocol::time::{DAY_MS, HOUR_MS};
use tallymesh_protocol::weight::Weight;

use super::file::RawFile;
use super::own_retention::OwnRaw;
use super::part::RawPart;
use super::{RawEvent, RawStore};
use crate::windows::ScanStopped;

/// Limits of the files that are moved together: their size in bytes, with which the result almost
/// always fits into a log entry, and the time in which their events arrived, in milliseconds. A
/// history file stays until its last event has expired.
const TOGETHER_BYTES_MAX: u64 = 20 << 20;
const TOGETHER_MS_MAX: i64 = HOUR_MS;
/// Maximum time in which the events of one move arrived, in milliseconds. With few events, a single
/// file spans weeks, and its first events would stay in the open tables for that long after expiry.
const ARRIVED_WITHIN_MS_MAX: i64 = 24 * HOUR_MS;
/// Maximum time in which the events of one history file arrived, in milliseconds. It is longer than
/// for a move, because the small files of up to a day are merged.
pub const FILE_ARRIVALS_MS_MAX: i64 = ARRIVED_WITHIN_MS_MAX + DAY_MS;
/// To make larger history files, 1/N of the limit is moved early, where N is this value.
const EARLY_SHARE: u64 = 8;

/// Callback that receives events one by one.
pub type Each<'a> = &'a mut dyn FnMut(&KeyView<'_>, &RawEvent<'_>) -> Result<(), ScanStopped>;

/// An event as its batch has it. Of its key and texts, only the properties have been checked.
pub struct StoredEvent<'a> {
    /// The encoded home key.
    pub key: &'a [u8],
    /// Bits of the key's hash that do not choose its shard. Different keys may have the same.
    pub key_hash: u32,
    pub row: RawRow<'a>,
    pub time_ms: i64,
    /// NaN if there is none.
    pub value: f64,
    pub weight: Weight,
    pub number: u64,
    pub received_ms: i64,
}

/// Passes all parts of a file to `each`, in order of arrival.
pub(super) fn parts_of(
    file: &RawFile,
    each: &mut dyn FnMut(&RawPart) -> Result<(), ScanStopped>,
) -> Result<(), ScanStopped> {
    parts_within(file, &|_| true, each)
}

/// Like `parts_of`, but skips the stretches whose range of event numbers `is_wanted` rejects.
pub(super) fn parts_within(
    file: &RawFile,
    is_wanted: &dyn Fn(&Range<u64>) -> bool,
    each: &mut dyn FnMut(&RawPart) -> Result<(), ScanStopped>,
) -> Result<(), ScanStopped> {
    let stretches = file.stretches()?;
    for (at, stretch) in stretches.iter().enumerate() {
        let end = stretches.get(at + 1).map_or(file.entry.end, |next| next.first);
        if !is_wanted(&(stretch.first..end)) {
            continue;
        }
        for part in file.parts(stretch)? {
            each(&part?)?;
        }
    }
    Ok(())
}

/// The oldest raw events of a shard at one log index.
pub struct LeavingRaw {
    /// At least one.
    files: Vec<Arc<RawFile>>,
    first: u64,
    /// Events from this number on are left for a later move.
    below: u64,
    gone_ms: i64,
    own: OwnRaw,
    taken: Arc<Numbers>,
    pub applied_index: u64,
    number: u64,
}

impl RawStore {
    /// Selects events to move if the files exceed `bytes_max`, or may contain events that were
    /// deleted or are more than a day past their own retention. `number` is the number of the next
    /// history entry.
    pub fn leaving(&self, bytes_max: u64, applied_index: u64, number: u64) -> Option<LeavingRaw> {
        let bytes: u64 = self.files.iter().map(|file| file.entry.file.bytes).sum();
        let oldest = self.files.first().filter(|file| {
            bytes > bytes_max || self.own.is_overdue(&file.entry) || self.taken.end() > self.first
        })?;
        // Every history file has a line in each snapshot, and is an object in the store. So where
        // events arrive fast, several files become one.
        let mut together = oldest.entry.file.bytes;
        let joins = |file: &&Arc<RawFile>| {
            let is_due = bytes - together > bytes_max - bytes_max / EARLY_SHARE;
            together += file.entry.file.bytes;
            let took_ms = file.entry.arrived_ms.saturating_sub(oldest.entry.arrived_from_ms);
            is_due && together <= TOGETHER_BYTES_MAX && took_ms <= TOGETHER_MS_MAX
        };
        let files = self.files[..=self.files[1..].iter().take_while(joins).count()].to_vec();
        let (first, below, gone_ms) =
            (self.first, files.last()?.entry.end, self.gone_ms.unwrap_or(i64::MIN));
        Some(LeavingRaw {
            files,
            first,
            below,
            gone_ms,
            own: self.own.clone(),
            taken: self.taken.clone(),
            applied_index,
            number,
        })
    }
}

impl LeavingRaw {
    /// Limits the selection to the batches that fit into `bytes_max` when decoded, but at least
    /// one. Highly repetitive texts can be a hundred times as large in memory as in their file.
    /// The batches also have to have arrived within a day.
    ///
    /// # Errors
    /// [`ScanStopped::History`] if the oldest file is damaged. The selection ends before any other
    /// that is.
    pub fn at_most(&mut self, bytes_max: u64) -> Result<(), ScanStopped> {
        let (first, mut bytes, mut below) = (self.first, 0, None);
        let (gone_ms, mut began_ms) = (self.gone_ms, None);
        let mut measure = |part: &RawPart| {
            if below.is_none() && part.end() > first {
                bytes += part.unpacked_bytes() + part.bytes();
                let began_ms = *began_ms.get_or_insert(part.arrived_ms.max(gone_ms));
                below = if part.arrived_ms.saturating_sub(began_ms) > ARRIVED_WITHIN_MS_MAX {
                    Some(part.first)
                } else {
                    (bytes >= bytes_max).then(|| part.end())
                };
            }
            Ok(())
        };
        let whole = self.files.iter().take_while(|file| parts_of(file, &mut measure).is_ok());
        let end = whole.last().ok_or(ScanStopped::History)?.entry.end;
        self.below = below.unwrap_or(end).min(end).min(self.below);
        self.files.retain(|file| file.entry.first < self.below);
        Ok(())
    }

    /// Keeps the older half of the selection, which may end within a batch. Returns `false` if only
    /// one event is left.
    pub fn halve(&mut self) -> bool {
        let first = self.files.first().map_or(0, |file| file.entry.first).max(self.first);
        let half = self.below.saturating_sub(first) / 2;
        self.below -= half;
        half > 0
    }

    /// Limits the selection to one file.
    pub(crate) fn of_oldest_file(mut self) -> Self {
        self.files.truncate(1);
        Self { below: self.files.first().map_or(self.below, |file| file.entry.end), ..self }
    }

    /// An upper bound on the number of selected events.
    pub fn events_max(&self) -> u64 {
        self.below.saturating_sub(self.first)
    }

    /// Passes all selected events to `each`, in order of arrival.
    ///
    /// # Errors
    /// Errors of `each`, or [`ScanStopped::History`] if a file is damaged.
    pub fn read(&self, each: Each<'_>) -> Result<(), ScanStopped> {
        self.read_stored(&mut |stored| {
            let StoredEvent { row, time_ms, value, weight, number, received_ms, .. } = *stored;
            let key = KeyView::parse(stored.key).ok_or(ScanStopped::History)?;
            let event =
                row.event(&key, time_ms, value, weight.millionths()).ok_or(ScanStopped::History)?;
            each(&key, &RawEvent { event, number, received_ms, is_cut: row.is_cut })
        })
    }

    /// Like [`Self::read`], without decoding keys and ids, which takes longer than all the rest.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn read_stored(
        &self,
        each: &mut dyn FnMut(&StoredEvent<'_>) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        let leaves = self.first..self.below;
        let mut read = |part: &RawPart| {
            if part.arrived_ms < self.gone_ms
                || part.first >= leaves.end
                || part.end() <= leaves.start
            {
                return Ok(());
            }
            let batch = check_but_keys(&part.batch).map_err(|_| ScanStopped::History)?;
            let section =
                raw_section(&part.batch).and_then(RawSection::open).ok_or(ScanStopped::History)?;
            let has_gone = |key| {
                !self.own.is_none()
                    && KeyView::parse_name(key)
                        .is_some_and(|key| self.own.has_key_gone(&key, part.arrived_ms))
            };
            let (mut rows, mut skipped) = (section.rows(), part.skipped.iter().peekable());
            let mut next = part.first;
            for (place, key) in batch.keys.iter().enumerate() {
                let row = rows.next().ok_or(ScanStopped::History)?;
                if skipped.next_if(|skipped| **skipped as usize == place).is_some() {
                    continue;
                }
                let entry = key.to_native() as usize;
                let (number, key) = (next, batch.key(entry));
                next += 1;
                if !leaves.contains(&number) || self.taken.has(number) || has_gone(key) {
                    continue;
                }
                each(&StoredEvent {
                    key,
                    key_hash: (batch.key_hashes[entry].to_native() >> 96) as u32,
                    row,
                    time_ms: batch.times[place].to_native(),
                    value: batch.values[place].to_native(),
                    weight: Weight::of_millionths(batch.weight(place))
                        .ok_or(ScanStopped::History)?,
                    number,
                    received_ms: part.arrived_ms,
                })?;
            }
            Ok(())
        };
        self.files.iter().try_for_each(|file| parts_of(file, &mut read))
    }

    /// The log entry that replaces these events by history files.
    pub fn entry(&self, files: Vec<HistoryFile>) -> HistoryEntry {
        HistoryEntry { number: self.number, what: Move::LeaveRaw { below: self.below, files } }
    }
}
