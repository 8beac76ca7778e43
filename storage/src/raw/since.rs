//! Reads all events from a given event number onwards, for exporters that copy them to another
//! system. Events in history files come first, file by file, because they are no longer in order of
//! arrival.

use std::sync::Arc;

use tallymesh_protocol::key::KeyView;
use tallymesh_protocol::replay::deleted::Numbers;

use super::file::RawFile;
use super::own_retention::{OwnRaw, own_rows_kept_ms};
use super::part::RawPart;
use super::{RawEvent, RawStore};
use crate::windows::{KeptFile, ScanStopped};

/// The events from a given event number onwards, as of one log index.
pub struct RawSince {
    /// The history files to read. Empty if they contain only events before the starting number.
    pub left: Vec<Arc<KeptFile>>,
    /// Number of the next event.
    pub next: u64,
    from: u64,
    gone_ms: i64,
    own: OwnRaw,
    files: Vec<Arc<RawFile>>,
    recent: Vec<Arc<RawPart>>,
    taken: Arc<Numbers>,
}

impl RawStore {
    /// Pins the events from number `from` onwards. `left` lists all history files of raw events.
    pub fn since(&self, from: u64, left: &[Arc<KeptFile>]) -> RawSince {
        RawSince {
            left: if from < self.first { left.to_vec() } else { Vec::new() },
            next: self.next,
            from: from.max(self.first),
            gone_ms: self.gone_ms.unwrap_or(i64::MIN),
            own: self.own.clone(),
            files: self.files.iter().filter(|file| file.entry.end > from).cloned().collect(),
            recent: self.recent.iter().filter(|part| part.end() > from).cloned().collect(),
            taken: self.taken.clone(),
        }
    }
}

impl RawSince {
    /// The number at which [`Self::read`] begins. It is above the requested one if events have
    /// moved to history files.
    pub fn first(&self) -> u64 {
        self.from
    }

    /// Leaves out the events after the first file, so that damage to another cannot affect them.
    pub fn only_first_file(mut self) -> Self {
        self.files.retain(|file| file.entry.end > self.from);
        if let Some(first) = self.files.first() {
            self.next = first.entry.end;
            self.files.truncate(1);
            self.recent.clear();
        }
        self
    }

    /// Leaves out the files and batches whose events all arrived before a time, UTC milliseconds.
    pub fn without_older_than(mut self, arrived_ms: i64) -> Self {
        self.left.retain(|kept| kept.file.arrived_ms >= Some(arrived_ms));
        self.files.retain(|file| file.entry.arrived_ms >= arrived_ms);
        self.recent.retain(|part| part.arrived_ms >= arrived_ms);
        self
    }

    /// Events that arrived before this time have expired, UTC milliseconds.
    pub fn gone_ms(&self) -> i64 {
        self.gone_ms
    }

    /// A lower bound on the times of the events that arrived at `arrived_ms` or later, UTC
    /// milliseconds. `None` if there are none.
    pub fn earliest_ms(&self, arrived_ms: i64) -> Option<i64> {
        let left = self.left.iter().map(|kept| (kept.file.arrived_ms, kept.file.from_ms));
        let files = self.files.iter().map(|of| (Some(of.entry.arrived_ms), of.entry.from_ms));
        let recent = self.recent.iter().map(|part| (Some(part.arrived_ms), part.from_ms));
        let all = left.chain(files).chain(recent);
        all.filter(|(last_ms, _)| *last_ms >= Some(arrived_ms)).map(|(_, from_ms)| from_ms).min()
    }

    /// Whether queries still find an event. Files hold deleted and expired ones for a while.
    pub fn is_kept(&self, tenant: &str, raw: &RawEvent<'_>) -> bool {
        !(self.taken.has(raw.number)
            || self.has_expired(raw)
            || self.has_expired_early(tenant, raw))
    }

    /// Whether an exporter came too late for an event: it has expired, and is not one of those
    /// that are never kept.
    pub fn is_missed(&self, tenant: &str, raw: &RawEvent<'_>) -> bool {
        let times = self.own.times.as_ref();
        let is_wanted = times.is_none_or(|own| own.of(tenant, &raw.event.name).raw > 0);
        is_wanted && (self.has_expired(raw) || self.has_expired_early(tenant, raw))
    }

    /// Numbers of deleted events, which history files may still contain.
    pub fn taken(&self) -> &Arc<Numbers> {
        &self.taken
    }

    /// Whether an event arrived so long ago that queries no longer find it. History files may still
    /// have it.
    pub(crate) fn has_expired(&self, raw: &RawEvent<'_>) -> bool {
        raw.received_ms < self.gone_ms
    }

    /// Like [`Self::has_expired`], for the retention of the event's own name or tenant.
    pub(crate) fn has_expired_early(&self, tenant: &str, raw: &RawEvent<'_>) -> bool {
        self.own.is_gone(tenant, &raw.event.name, raw.received_ms)
    }

    /// Whether an event has expired although its journey row would be kept. That includes a
    /// retention that is longer by now.
    pub(crate) fn is_outlived(&self, tenant: &str, raw: &RawEvent<'_>) -> bool {
        let name = &*raw.event.name;
        let keeps_row = |own: &Arc<_>| own_rows_kept_ms(own, tenant, name).is_none();
        self.has_expired(raw)
            || self.own.earlier.is_gone(tenant, name, raw.received_ms)
            || (self.has_expired_early(tenant, raw)
                && self.own.times.as_ref().is_some_and(keeps_row))
    }

    /// Passes events that are not in history files to `each`, up to `bytes_max`, but at least those
    /// of one batch. Returns the number to continue from.
    ///
    /// # Errors
    /// Errors of `each`, or [`ScanStopped::History`] if data on this disk is damaged.
    pub fn read(
        &self,
        bytes_max: u64,
        each: &mut dyn FnMut(&KeyView<'_>, &RawEvent<'_>) -> Result<(), ScanStopped>,
    ) -> Result<u64, ScanStopped> {
        let mut bytes = 0;
        for file in &self.files {
            let stretches = file.stretches()?;
            for stretch in stretches
                .into_iter()
                .filter(|stretch| stretch.first + u64::from(stretch.events) > self.from)
            {
                for part in file.parts(&stretch)? {
                    let part = part?;
                    bytes += self.read_part(&part, each)?;
                    if bytes >= bytes_max {
                        return Ok(part.end());
                    }
                }
            }
        }
        for part in &self.recent {
            bytes += self.read_part(part, each)?;
            if bytes >= bytes_max {
                return Ok(part.end());
            }
        }
        Ok(self.next)
    }

    /// Passes the requested events of one part to `each`. Returns the number of bytes read plus the
    /// number decompressed.
    fn read_part(
        &self,
        part: &RawPart,
        each: &mut dyn FnMut(&KeyView<'_>, &RawEvent<'_>) -> Result<(), ScanStopped>,
    ) -> Result<u64, ScanStopped> {
        if part.end() <= self.from || part.arrived_ms < self.gone_ms {
            return Ok(0);
        }
        let unpacked = part.read(&mut |_| true, &mut |key, event| {
            if event.number < self.from || self.taken.has(event.number) {
                Ok(())
            } else {
                each(key, event)
            }
        })?;
        Ok(unpacked + part.bytes())
    }
}
