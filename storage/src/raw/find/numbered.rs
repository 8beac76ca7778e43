//! Access to raw events by number, for caches of derived data. A number refers to the same event in
//! memory, in snapshot files and on every replica.

use std::ops::Range;
use std::sync::Arc;

use tallymesh_protocol::event::batch::{check_but_keys, raw_section};
use tallymesh_protocol::event::raw::{RawRow, RawSection};
use tallymesh_protocol::key::KeyView;
use tallymesh_protocol::query::events::{EventMatcher, ShardEventsQuery};
use tallymesh_protocol::time::HOUR_MS;

use super::PinnedRaw;
use crate::checksum;
use crate::raw::RawEvent;
use crate::raw::file::format::RawFileRef;
use crate::raw::part::RawPart;
use crate::windows::ScanStopped;

/// Who did something, and when: everything about an event that can be read without its properties.
pub struct Done<'a> {
    pub time_ms: i64,
    /// Hash of its `user_id`, else of its `anonymous_id`; 0 if it has neither. The same hash is
    /// used for counting.
    pub user: u64,
    pub session: u64,
    pub said: RawRow<'a>,
}

impl RawPart {
    pub(crate) fn overlaps(&self, numbers: &Range<u64>) -> bool {
        self.first < numbers.end && self.end() > numbers.start
    }
}

impl PinnedRaw {
    /// Event numbers keep referring to the same events only as long as this identity is unchanged.
    pub(crate) fn identity(&self) -> &Arc<()> {
        &self.identity
    }

    /// Numbers of the events that are not in Parquet files.
    pub(crate) fn numbers(&self) -> Range<u64> {
        self.first.min(self.next)..self.next
    }

    /// The snapshot files. Later events are in memory.
    pub(crate) fn entries(&self) -> impl Iterator<Item = &RawFileRef> {
        self.files.iter().map(|file| &file.entry)
    }

    /// Returns a version stamp that changes when events that arrived in this range are deleted.
    /// Expiry changes it at most once an hour.
    pub(crate) fn mark(&self, (arrived_from_ms, arrived_ms): (i64, i64)) -> u64 {
        let gone_ms = self
            .gone_ms
            .clamp(arrived_from_ms, arrived_ms.max(arrived_from_ms).saturating_add(HOUR_MS));
        let gone = (gone_ms.saturating_sub(arrived_from_ms) / HOUR_MS) as u64;
        checksum::of(std::iter::once(gone).chain(self.own.mark_within(arrived_from_ms, arrived_ms)))
    }

    /// Passes the parts that contain any of these events to `each`, in order.
    ///
    /// # Errors
    /// Errors of `each`, or [`ScanStopped::History`] if data on this disk is damaged.
    pub(crate) fn parts_of(
        &self,
        numbers: &Range<u64>,
        each: &mut dyn FnMut(&RawPart) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        for file in self
            .files
            .iter()
            .filter(|file| file.entry.first < numbers.end && file.entry.end > numbers.start)
        {
            for stretch in file.stretches()? {
                if stretch.first >= numbers.end
                    || stretch.first + u64::from(stretch.events) <= numbers.start
                {
                    continue;
                }
                for part in file.parts(&stretch)? {
                    let part = part?;
                    if part.overlaps(numbers) {
                        each(&part)?;
                    }
                }
            }
        }
        self.parts.iter().filter(|part| part.overlaps(numbers)).try_for_each(|part| each(part))
    }

    /// Whether an event from a history file has not been deleted or expired.
    pub(crate) fn is_there(&self, asked: &ShardEventsQuery, raw: &RawEvent<'_>) -> bool {
        self.is_kept(asked, raw)
    }

    /// Passes the events of a part to `each`.
    ///
    /// # Errors
    /// Errors of `each`, or [`ScanStopped::History`] if the batch is damaged.
    pub(crate) fn events_in(
        &self,
        part: &RawPart,
        names: &EventMatcher<'_>,
        each: &mut dyn FnMut(&RawEvent<'_>) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        self.part(part, names, each).map(drop)
    }

    /// Passes the kind, user and time of events in a part to `each`. Only events whose number is in
    /// `numbers` and whose home key `kind_of` accepts are included.
    ///
    /// # Errors
    /// Errors of `each`, or [`ScanStopped::History`] if the batch is damaged.
    pub(crate) fn done_in(
        &self,
        part: &RawPart,
        numbers: &Range<u64>,
        kind_of: &mut dyn FnMut(&KeyView<'_>) -> Result<Option<u32>, ScanStopped>,
        each: &mut dyn FnMut(u32, Done<'_>) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        if part.arrived_ms < self.gone_ms {
            return Ok(());
        }
        let batch = check_but_keys(&part.batch).map_err(|_| ScanStopped::History)?;
        let mut kinds: Vec<Option<u32>> = Vec::with_capacity(batch.key_ends.len());
        for at in 0..batch.key_ends.len() {
            let key = KeyView::parse(batch.key(at))
                .filter(|key| !self.own.has_key_gone(key, part.arrived_ms));
            kinds.push(key.map_or(Ok(None), |key| kind_of(&key))?);
        }
        if kinds.iter().all(Option::is_none) {
            return Ok(());
        }
        let section = raw_section(&part.batch)
            .and_then(RawSection::open_fields)
            .ok_or(ScanStopped::History)?;
        let (mut skipped, mut number, mut read) = (part.skipped.iter().peekable(), part.first, 0);
        let numbers = numbers.start.max(self.first)..numbers.end;
        for (place, said) in section.rows().enumerate().take(batch.keys.len()) {
            read += 1;
            if skipped.next_if(|skipped| **skipped as usize == place).is_some() {
                continue;
            }
            number += 1;
            if let Some(kind) = kinds[batch.keys[place].to_native() as usize]
                && numbers.contains(&(number - 1))
                && !self.taken.has(number - 1)
            {
                let (user, session) =
                    (batch.users[place].to_native(), batch.sessions[place].to_native());
                each(kind, Done { time_ms: batch.times[place].to_native(), user, session, said })?;
            }
        }
        if read == batch.keys.len() { Ok(()) } else { Err(ScanStopped::History) }
    }
}
