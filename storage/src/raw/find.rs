//! Searches raw events. The data that may contain matching events is pinned under the shard's lock
//! and then read without it, newest first.

mod codes;
mod count;
mod kinds;
mod numbered;
mod page;

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::key::KeyView;
use tallymesh_protocol::query::events::{EventMatcher, ShardEventsQuery, TextsRead};
use tallymesh_protocol::replay::deleted::Numbers;

use super::file::RawFile;
use super::file::format::Stretch;
use super::leaving::parts_of;
use super::own_retention::OwnRaw;
use super::part::RawPart;
use super::tally::{Counted, Tally};
use super::{RawEvent, RawStore};
use crate::windows::{KeptFile, Remaining, ScanStopped};
pub(super) use codes::CodeCache;
pub(crate) use count::Needs;
pub(crate) use numbered::Done;
pub use page::SearchProgress;

/// Number of events between checks that the caller is still waiting.
const EVENTS_BETWEEN_LOOKS: u32 = 1 << 10;

/// The parts of a file's events that a caller needs. The rest does not have to be read.
#[derive(Clone, Copy, Debug)]
pub struct Looked<'a> {
    pub texts: TextsRead,
    /// Names of the properties that are needed; `None` for all.
    pub properties: Option<&'a [String]>,
    /// Events that fail one of these filters may be left out.
    pub filters: &'a [Filter],
}

impl Looked<'_> {
    pub const ALL: Looked<'static> =
        Looked { texts: TextsRead::ALL, properties: None, filters: &[] };
}

impl<'a> Looked<'a> {
    /// What [`Counted::add_event`] needs.
    pub fn of(counted: &Counted<'a>) -> Self {
        let properties = Some(counted.deciding.properties.as_slice());
        Self { texts: counted.texts, properties, filters: counted.filters }
    }
}

/// An open history file of raw events.
pub trait OpenRaw: Send + Sync {
    /// Passes the events with these names and a time in `from_ms..to_ms` to `each`, in any order.
    ///
    /// # Errors
    /// Errors of `each`, or [`ScanStopped::History`] if the file cannot be read; the cause is
    /// logged.
    fn read(
        &self,
        times: Range<i64>,
        has_name: &dyn Fn(&str) -> bool,
        each: &mut dyn FnMut(&RawEvent<'_>) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        self.read_looked(&Looked::ALL, times, has_name, each)
    }

    /// Like [`Self::read`], but reads only the content that `looked` specifies.
    ///
    /// # Errors
    /// As [`Self::read`].
    fn read_looked(
        &self,
        looked: &Looked<'_>,
        times: Range<i64>,
        has_name: &dyn Fn(&str) -> bool,
        each: &mut dyn FnMut(&RawEvent<'_>) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped>;

    /// Passes the events that count to `tally`. Unless a file knows better, it rebuilds each.
    ///
    /// # Errors
    /// As [`Self::read`].
    fn count(&self, counted: &Counted<'_>, tally: &mut dyn Tally) -> Result<(), ScanStopped> {
        let has_name = |name: &str| !(counted.arrivals)(name).is_empty();
        self.read_looked(&Looked::of(counted), counted.times.clone(), &has_name, &mut |raw| {
            counted.add_event(raw, tally)
        })
    }
}

/// Opens a history file that is on this machine. `None` if it has to be fetched first.
pub type RawOpener<'a> = &'a dyn Fn(&KeptFile) -> Option<Arc<dyn OpenRaw>>;

/// Why a search ended without an answer.
pub enum FindStopped {
    Cancelled,
    /// Data on this replica's disk is damaged.
    Damaged,
    /// These files have to be fetched first.
    Missing(Vec<Arc<KeptFile>>),
}

impl From<ScanStopped> for FindStopped {
    fn from(stopped: ScanStopped) -> Self {
        match stopped {
            ScanStopped::Cancelled => Self::Cancelled,
            ScanStopped::History | ScanStopped::Damaged | ScanStopped::TooManyCells { .. } => {
                Self::Damaged
            }
        }
    }
}

enum Source {
    Part(Arc<RawPart>),
    Stretch(Arc<RawFile>, Stretch),
    File(Arc<KeptFile>),
}

/// What is known of some stored events without reading them. Times are UTC milliseconds.
struct Outline {
    numbers: Range<u64>,
    times_ms: RangeInclusive<i64>,
    arrivals_ms: RangeInclusive<i64>,
}

impl Source {
    /// `None` for a history file.
    fn outline(&self) -> Option<Outline> {
        match self {
            Self::Part(part) => Some(Outline {
                numbers: part.first..part.end(),
                times_ms: part.from_ms..=part.to_ms,
                arrivals_ms: part.arrived_ms..=part.arrived_ms,
            }),
            Self::Stretch(_, stretch) => Some(Outline {
                numbers: stretch.first..stretch.first + u64::from(stretch.events),
                times_ms: stretch.from_ms..=stretch.to_ms,
                arrivals_ms: stretch.arrived_from_ms..=stretch.arrived_ms,
            }),
            Self::File(_) => None,
        }
    }

    /// Passes its parts to `each`. A history file has none.
    fn parts(
        &self,
        each: &mut dyn FnMut(&RawPart) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        match self {
            Self::Part(part) => each(part),
            Self::Stretch(file, stretch) => file.parts(stretch)?.try_for_each(|part| each(&part?)),
            Self::File(_) => Ok(()),
        }
    }
}

/// The data that may contain events of a time range. It stays readable while the shard continues to
/// change.
pub struct PinnedRaw {
    parts: Vec<Arc<RawPart>>,
    files: Vec<Arc<RawFile>>,
    left: Vec<Arc<KeptFile>>,
    first: u64,
    gone_ms: i64,
    own: OwnRaw,
    taken: Arc<Numbers>,
    kept_since_ms: Option<i64>,
    texts: TextsRead,
    /// Names of the properties that are read. If set, events that fail the filters may be left out.
    /// `None` for all properties of all events.
    properties: Option<Vec<String>>,
    /// Number of the oldest event in memory or in a snapshot's files.
    first_held: u64,
    /// One more than the number of the last event.
    next: u64,
    identity: Arc<()>,
    codes: Arc<CodeCache>,
}

impl RawStore {
    /// Pins all data that may contain matching events. `left` holds the history files of raw
    /// events. `now_ms` is set for shards that do not store events, so that the answer reports
    /// this.
    pub fn pin(
        &self,
        asked: &ShardEventsQuery,
        left: &[Arc<KeptFile>],
        now_ms: Option<i64>,
    ) -> PinnedRaw {
        let is_of_time =
            |from_ms: i64, to_ms: i64| from_ms <= asked.before.time_ms && to_ms >= asked.from_ms;
        let left = left.iter().filter(|kept| {
            kept.file.tenant == asked.tenant && is_of_time(kept.file.from_ms, kept.file.to_ms)
        });
        PinnedRaw {
            identity: self.identity.clone(),
            codes: self.codes.clone(),
            first_held: self.first_held(),
            next: self.next,
            parts: self
                .recent
                .iter()
                .filter(|part| is_of_time(part.from_ms, part.to_ms))
                .cloned()
                .collect(),
            files: self
                .files
                .iter()
                .filter(|file| is_of_time(file.entry.from_ms, file.entry.to_ms))
                .cloned()
                .collect(),
            left: left.cloned().collect(),
            first: self.first,
            gone_ms: self.gone_ms.unwrap_or(i64::MIN),
            texts: TextsRead::ALL,
            properties: None,
            kept_since_ms: self.whole_since_ms(asked).max(now_ms),
            own: self.own.clone(),
            taken: self.taken.clone(),
        }
    }
}

impl PinnedRaw {
    /// Size of everything that was pinned, in stored bytes.
    pub fn bytes(&self) -> u64 {
        let parts: u64 = self.parts.iter().map(|part| part.bytes()).sum();
        let files: u64 = self.files.iter().map(|file| file.entry.file.bytes).sum();
        parts + files + self.left.iter().map(|kept| kept.file.bytes).sum::<u64>()
    }

    /// Limits what is read to these text fields. If `properties` are named, only those are read
    /// from files, which may then leave out events that fail the filters.
    pub(crate) fn read_only(&mut self, texts: TextsRead, properties: Option<Vec<String>>) {
        (self.texts, self.properties) = (texts, properties);
    }

    /// Leaves out the parts and files that arrived after `moment_ms`. Some individual later events
    /// may remain.
    pub fn arrived_by(mut self, moment_ms: i64) -> Self {
        self.parts.retain(|part| part.arrived_ms <= moment_ms);
        self.files.retain(|file| file.entry.arrived_from_ms <= moment_ms);
        self
    }

    /// Returns the name of a damaged file on this disk, if there is one. It reads all files, so
    /// call it only after a read has failed.
    pub fn damaged(&self) -> Option<&str> {
        self.files.iter().find(|file| file.is_damaged()).map(|file| file.entry.file.name.as_str())
    }

    /// Removes a history file from what is read.
    pub(crate) fn leave_out(&mut self, name: &str) {
        self.left.retain(|kept| kept.file.name != name);
    }

    /// Everything that was pinned, for a scan that can pause.
    pub(crate) fn remaining(&self) -> Remaining {
        Remaining::new(self.left.iter().cloned())
    }

    /// The pinned history files.
    pub fn left(&self) -> &[Arc<KeptFile>] {
        &self.left
    }

    /// Events that arrived or are dated before this time may be missing, UTC milliseconds.
    pub fn kept_since_ms(&self) -> Option<i64> {
        self.kept_since_ms
    }

    /// Passes every event with a matching name and roughly the right time to `each`, in any order.
    /// `each` has to check the exact time and the filters itself. History files come last, in the
    /// order of [`Self::left`], and each is opened just before its events are passed: deletions
    /// rely on that to tell where they are.
    ///
    /// # Errors
    /// Errors of `each`, or [`ScanStopped::History`] if some data cannot be read or has to be
    /// fetched first.
    pub fn read(
        &self,
        asked: &ShardEventsQuery,
        open: RawOpener<'_>,
        should_stop: &dyn Fn() -> bool,
        each: &mut dyn FnMut(&RawEvent<'_>) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        let mut remaining = self.remaining();
        self.read_remaining(&mut remaining, asked, open, should_stop, each)?;
        if remaining.is_empty() { Ok(()) } else { Err(ScanStopped::History) }
    }

    /// Like [`Self::read`], but pauses at a file that has to be fetched.
    pub(crate) fn read_remaining(
        &self,
        remaining: &mut Remaining,
        asked: &ShardEventsQuery,
        open: RawOpener<'_>,
        should_stop: &dyn Fn() -> bool,
        each: &mut dyn FnMut(&RawEvent<'_>) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        let names = EventMatcher::new(asked);
        if remaining.begin() {
            let mut read = |part: &RawPart| self.part(part, &names, each).map(drop);
            self.each_part(asked, should_stop, &mut read)?;
        }
        let times = asked.from_ms..asked.before.time_ms.saturating_add(1);
        let properties = self.properties.as_deref();
        let looked = Looked {
            texts: self.texts,
            properties,
            filters: if properties.is_some() { &asked.filters } else { &[] },
        };
        while let Some((_, file)) = remaining.open_next(open) {
            let mut read = 0u32;
            file.read_looked(&looked, times.clone(), &|name| names.has_name(name), &mut |event| {
                read = read.wrapping_add(1);
                if read.is_multiple_of(EVENTS_BETWEEN_LOOKS) && should_stop() {
                    return Err(ScanStopped::Cancelled);
                }
                if self.is_kept(asked, event) { each(event) } else { Ok(()) }
            })?;
        }
        Ok(())
    }

    /// Passes the parts that may have events of the right time to `each`.
    fn each_part(
        &self,
        asked: &ShardEventsQuery,
        should_stop: &dyn Fn() -> bool,
        each: &mut dyn FnMut(&RawPart) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        let mut read_part = |part: &RawPart| {
            if should_stop() {
                return Err(ScanStopped::Cancelled);
            }
            each(part)
        };
        for (.., source) in self.sources(asked).map_err(|_| ScanStopped::History)? {
            source.parts(&mut read_part)?;
        }
        Ok(())
    }

    /// Lists the sources to read, newest first, each with its newest event time and its size.
    fn sources(&self, asked: &ShardEventsQuery) -> Result<Vec<(i64, u64, Source)>, FindStopped> {
        let mut sources: Vec<(i64, u64, Source)> = self
            .parts
            .iter()
            .map(|part| (part.to_ms, part.bytes(), Source::Part(part.clone())))
            .collect();
        for file in &self.files {
            let stretches = file.stretches().map_err(|_| FindStopped::Damaged)?;
            let source = |stretch: Stretch| {
                (stretch.to_ms, stretch.bytes, Source::Stretch(file.clone(), stretch))
            };
            let is_of_time = |stretch: &Stretch| {
                stretch.from_ms <= asked.before.time_ms && stretch.to_ms >= asked.from_ms
            };
            sources.extend(stretches.into_iter().filter(is_of_time).map(source));
        }
        sources.extend(
            self.left
                .iter()
                .map(|kept| (kept.file.to_ms, kept.file.bytes, Source::File(kept.clone()))),
        );
        sources.sort_by_key(|(newest_ms, ..)| std::cmp::Reverse(*newest_ms));
        Ok(sources)
    }

    /// Whether an event from a file has not been deleted or expired.
    fn is_kept(&self, asked: &ShardEventsQuery, raw: &RawEvent<'_>) -> bool {
        let is_past = raw.received_ms < self.gone_ms
            || self.own.is_gone(&asked.tenant, &raw.event.name, raw.received_ms);
        !is_past && !self.taken.has(raw.number)
    }

    /// Passes the events of a part to `each` and returns how many bytes were decompressed.
    fn part(
        &self,
        part: &RawPart,
        names: &EventMatcher<'_>,
        each: &mut dyn FnMut(&RawEvent<'_>) -> Result<(), ScanStopped>,
    ) -> Result<u64, ScanStopped> {
        if part.arrived_ms < self.gone_ms || part.end() <= self.first {
            return Ok(0);
        }
        // Events numbered below `self.first` are skipped, because they are read from a history
        // file.
        let is_asked = |key: &KeyView<'_>| {
            names.may_be_of(key) && !self.own.has_key_gone(key, part.arrived_ms)
        };
        part.read_texts(self.texts, &mut |key| is_asked(key), &mut |_, event| {
            if event.number >= self.first && !self.taken.has(event.number) {
                each(event)
            } else {
                Ok(())
            }
        })
    }

    /// Finds the deduplication ids of some events. Only considers events that arrived since
    /// `since_ms` and are not in a Parquet file yet.
    ///
    /// # Errors
    /// [`ScanStopped::History`] if data is damaged.
    pub fn ids(
        &self,
        numbers: &Numbers,
        since_ms: i64,
        each: &mut dyn FnMut(u128),
    ) -> Result<(), ScanStopped> {
        let mut read = |part: &RawPart| {
            if part.arrived_ms < since_ms
                || part.end() <= self.first
                || numbers.within(part.first, part.end()) == 0
            {
                return Ok(());
            }
            part.ids(&mut |number, id| {
                if number >= self.first && numbers.has(number) {
                    each(id);
                }
            })
        };
        self.files.iter().try_for_each(|file| parts_of(file, &mut read))?;
        self.parts.iter().try_for_each(|part| read(part))
    }
}
