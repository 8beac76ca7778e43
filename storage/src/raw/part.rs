//! A `RawPart` is one batch of events, stored as it arrived, with the positions of the duplicates
//! in it, which readers skip.

use std::ops::RangeInclusive;

use bytes::Bytes;
use tallymesh_protocol::event::batch::{ArchivedShardBatch, check_but_keys, raw_section};
use tallymesh_protocol::event::raw::{RawRow, RawSection, RawText};
use tallymesh_protocol::key::KeyView;
use tallymesh_protocol::query::events::TextsRead;

use super::RawEvent;
use crate::windows::ScanStopped;

/// A batch to store: its encoded bytes, the command that contains them, and the checked view of it.
#[derive(Clone, Copy)]
pub struct BatchToStore<'a> {
    pub command: &'a Bytes,
    pub bytes: &'a [u8],
    pub batch: &'a ArchivedShardBatch,
}

/// Events that arrived together in one batch.
pub struct RawPart {
    /// Number of the first event.
    pub first: u64,
    pub events: u32,
    pub arrived_ms: i64,
    /// Earliest and latest event time, both included, UTC milliseconds.
    pub from_ms: i64,
    pub to_ms: i64,
    /// Positions of events in the batch that were not stored, ascending.
    pub skipped: Vec<u32>,
    pub batch: Bytes,
}

impl RawPart {
    /// Creates a part; `bytes` is the encoded batch.
    pub fn new(
        first: u64,
        events: u32,
        arrived_ms: i64,
        skipped: Vec<u32>,
        batch: &ArchivedShardBatch,
        bytes: Bytes,
    ) -> Self {
        let times = || batch.times.iter().map(|time| time.to_native());
        let (from_ms, to_ms) =
            times().fold((i64::MAX, i64::MIN), |(from, to), time| (from.min(time), to.max(time)));
        Self { first, events, arrived_ms, from_ms, to_ms, skipped, batch: bytes }
    }

    /// Returns one more than the number of the last event.
    pub fn end(&self) -> u64 {
        self.first + u64::from(self.events)
    }

    pub fn bytes(&self) -> u64 {
        self.batch.len() as u64 + 4 * self.skipped.len() as u64
    }

    /// The latest event time within a range. Nothing is decompressed for it.
    ///
    /// # Errors
    /// [`ScanStopped::History`] if the batch is damaged.
    pub fn newest_within(&self, times: &RangeInclusive<i64>) -> Result<Option<i64>, ScanStopped> {
        let batch = check_but_keys(&self.batch).map_err(|_| ScanStopped::History)?;
        Ok(batch.times.iter().map(|time| time.to_native()).filter(|ms| times.contains(ms)).max())
    }

    /// Size of the decompressed events, in bytes.
    pub fn unpacked_bytes(&self) -> u64 {
        raw_section(&self.batch).map_or(0, RawSection::unpacked_bytes) as u64
    }

    /// Passes the events whose home key `selects` accepts to `each`, in order of arrival, and
    /// returns how many bytes were decompressed. If it accepts none, nothing is decompressed.
    ///
    /// # Errors
    /// Errors of `each`, or [`ScanStopped::History`] if the batch is damaged.
    pub fn read(
        &self,
        selects: &mut dyn FnMut(&KeyView<'_>) -> bool,
        each: &mut dyn FnMut(&KeyView<'_>, &RawEvent<'_>) -> Result<(), ScanStopped>,
    ) -> Result<u64, ScanStopped> {
        self.read_texts(TextsRead::ALL, selects, each)
    }

    /// Passes the number and the deduplication id of each event to `each`.
    ///
    /// # Errors
    /// [`ScanStopped::History`] if the batch is damaged.
    pub fn ids(&self, each: &mut dyn FnMut(u64, u128)) -> Result<(), ScanStopped> {
        let batch = check_but_keys(&self.batch).map_err(|_| ScanStopped::History)?;
        let (mut skipped, mut number) = (self.skipped.iter().peekable(), self.first);
        for (place, id) in batch.ids.iter().enumerate() {
            if skipped.next_if(|skipped| **skipped as usize == place).is_none() {
                each(number, id.to_native());
                number += 1;
            }
        }
        Ok(())
    }

    /// Like [`Self::read`], but fills in only the given text fields of the events.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn read_texts(
        &self,
        texts: TextsRead,
        selects: &mut dyn FnMut(&KeyView<'_>) -> bool,
        each: &mut dyn FnMut(&KeyView<'_>, &RawEvent<'_>) -> Result<(), ScanStopped>,
    ) -> Result<u64, ScanStopped> {
        let batch = check_but_keys(&self.batch).map_err(|_| ScanStopped::History)?;
        // The keys of a batch include those of defined metrics; an event is always decoded with its
        // home key.
        let key = |at: usize| {
            let bytes = batch.key(at);
            if texts.dimensions {
                KeyView::parse(bytes)
            } else {
                KeyView::parse_name(bytes).map(KeyView::without_dimensions)
            }
        };
        let keys: Vec<Option<KeyView<'_>>> =
            (0..batch.key_ends.len()).map(|at| key(at).filter(|key| selects(key))).collect();
        if !batch.keys.iter().any(|at| keys[at.to_native() as usize].is_some()) {
            return Ok(0);
        }
        let section =
            raw_section(&self.batch).and_then(RawSection::open).ok_or(ScanStopped::History)?;
        let (mut skipped, mut number, mut read) = (self.skipped.iter().peekable(), self.first, 0);
        for (place, row) in section.rows().enumerate().take(batch.keys.len()) {
            read += 1;
            if skipped.next_if(|skipped| **skipped as usize == place).is_some() {
                continue;
            }
            number += 1;
            let Some(key) = &keys[batch.keys[place].to_native() as usize] else { continue };
            let (time_ms, value) =
                (batch.times[place].to_native(), batch.values[place].to_native());
            let event = with_texts(texts, row)
                .event(key, time_ms, value, batch.weight(place))
                .ok_or(ScanStopped::History)?;
            each(
                key,
                &RawEvent {
                    event,
                    number: number - 1,
                    received_ms: self.arrived_ms,
                    is_cut: row.is_cut,
                },
            )?;
        }
        if read == batch.keys.len() { Ok(self.unpacked_bytes()) } else { Err(ScanStopped::History) }
    }
}

fn with_texts(wanted: TextsRead, row: RawRow<'_>) -> RawRow<'_> {
    let only = |is_wanted: bool, text| if is_wanted { text } else { RawText::None };
    RawRow {
        event_id: only(wanted.ids, row.event_id),
        schema_version: only(wanted.ids, row.schema_version),
        user_id: only(wanted.people, row.user_id),
        anonymous_id: only(wanted.people, row.anonymous_id),
        session_id: only(wanted.sessions, row.session_id),
        ..row
    }
}
