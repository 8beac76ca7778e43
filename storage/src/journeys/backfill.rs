//! Makes journey rows of raw events that have none: those from before rows were switched on, and
//! those that found the outbox full.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::limits::PART_BYTES_MAX;
use tallymesh_protocol::parcel::{Envelope, Message, Parcel};
use tallymesh_protocol::query::events::TextsRead;

use crate::raw::{Looked, OpenRaw, RawEvent, RawSince};
use crate::windows::{KeptFile, ScanStopped};

/// Maximum number of events in one message.
const EVENTS_MAX: u64 = 1 << 16;

/// The numbers of the events in history files, by file name. Files do not say this themselves.
pub type FileNumbers = HashMap<String, Range<u64>>;

/// The next raw events without rows, as they were at one log index.
pub struct Backfill {
    pub(crate) generation: u64,
    pub(crate) numbers: Range<u64>,
    pub(crate) swapped_index: u64,
    /// Events from this number on are not in history files.
    pub(crate) first_held: u64,
    pub(crate) kept_since_ms: Option<i64>,
    pub(crate) raw: RawSince,
}

fn read_file(
    file: &dyn OpenRaw,
    texts: TextsRead,
    each: &mut dyn FnMut(&RawEvent<'_>),
) -> Result<(), ScanStopped> {
    let looked = Looked { texts, properties: Some(&[]), filters: &[] };
    file.read_looked(&looked, i64::MIN..i64::MAX, &|_| true, &mut |raw| {
        each(raw);
        Ok(())
    })
}

/// Finds the numbers of the events in a history file.
///
/// # Errors
/// The file cannot be read.
pub fn numbers_in(file: &dyn OpenRaw) -> Result<Range<u64>, ScanStopped> {
    let (mut first, mut end) = (u64::MAX, 0);
    read_file(file, TextsRead::default(), &mut |raw| {
        (first, end) = (first.min(raw.number), end.max(raw.number + 1));
    })?;
    Ok(first.min(end)..end)
}

impl Backfill {
    /// The history files that may have some of the events.
    pub fn history_files(&self) -> &[Arc<KeptFile>] {
        &self.raw.left
    }

    /// Limits the events to those for one message, and returns the history files that have them.
    /// `known` must have all of [`Self::history_files`].
    pub fn narrow(&mut self, known: &FileNumbers) -> Vec<Arc<KeptFile>> {
        let Range { start, end } = self.numbers;
        let numbers_of = |kept: &KeptFile| known.get(&kept.file.name).filter(|own| own.end > start);
        // Events that have expired are passed over in one step.
        let in_files = self.raw.left.iter().filter_map(|kept| numbers_of(kept));
        let first = in_files.map(|own| own.start).fold(self.first_held, u64::min).max(start);
        let end = end.min(first.saturating_add(EVENTS_MAX));
        self.numbers.end = end;
        let is_needed = |kept: &&Arc<KeptFile>| numbers_of(kept).is_some_and(|own| own.start < end);
        self.raw.left.iter().filter(is_needed).cloned().collect()
    }

    /// Returns the message that adds the rows. `open` has the files that [`Self::narrow`] named,
    /// each with its tenant. Tenants without `identities` have been removed, and get no rows.
    ///
    /// # Errors
    /// Raw events cannot be read.
    pub fn message(
        &self,
        open: &[(String, Arc<dyn OpenRaw>)],
        identities: &dyn Fn(&str) -> Option<IdentityKeys>,
    ) -> Result<Vec<u8>, ScanStopped> {
        let mut numbers = self.numbers.clone();
        loop {
            let message = self.message_of(&numbers, open, identities)?;
            // Only long keys that are all different make a message too large.
            if message.len() <= PART_BYTES_MAX || numbers.end - numbers.start == 1 {
                return Ok(message);
            }
            numbers.end = numbers.start.midpoint(numbers.end);
        }
    }

    fn message_of(
        &self,
        numbers: &Range<u64>,
        open: &[(String, Arc<dyn OpenRaw>)],
        identities: &dyn Fn(&str) -> Option<IdentityKeys>,
    ) -> Result<Vec<u8>, ScanStopped> {
        let (mut parcel, mut body, mut found) = (Parcel::default(), Vec::new(), 0);
        let mut keys = hashbrown::HashMap::<String, Option<IdentityKeys>>::new();
        let mut add = |tenant: &str, raw: &RawEvent<'_>| {
            // Expired events get no rows. A deletion would not have found them, so they may be
            // those of people who have been forgotten.
            let is_gone = self.raw.taken().has(raw.number) || self.raw.is_outlived(tenant, raw);
            if !numbers.contains(&raw.number) || is_gone {
                return;
            }
            found += 1;
            if self.raw.has_expired_early(tenant, raw) {
                return;
            }
            if let Some(keys) = keys.entry_ref(tenant).or_insert_with(|| identities(tenant)) {
                parcel.push_event(tenant, &raw.event, keys);
            }
            if parcel.is_full() {
                std::mem::take(&mut parcel).encode(&mut body);
            }
        };
        let texts = TextsRead { ids: false, ..TextsRead::ALL };
        for (tenant, file) in open {
            read_file(&**file, texts, &mut |raw| add(tenant, raw))?;
        }
        let held = self.raw.read(u64::MAX, &mut |key, raw| {
            add(key.tenant, raw);
            if raw.number < numbers.end { Ok(()) } else { Err(ScanStopped::Cancelled) }
        });
        if let Err(stopped @ (ScanStopped::History | ScanStopped::TooManyCells { .. })) = held {
            return Err(stopped);
        }
        if !parcel.is_empty() {
            parcel.encode(&mut body);
        }
        let (from, to) = (numbers.start, numbers.end);
        let has_all = found + self.raw.taken().within(from, to) == to - from;
        let since_ms = self.kept_since_ms.filter(|_| !has_all);
        let message = Message::Backfill { from, to, swapped_index: self.swapped_index, since_ms };
        Ok([Envelope { generation: self.generation, message }.encode(), body].concat())
    }
}
