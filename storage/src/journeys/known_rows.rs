//! A cache of rows computed from the raw events of one shard, so that the next journey query does
//! not have to read the events again.
//!
//! Events have permanent numbers, so rows computed from a range of numbers stay valid while more
//! events arrive or events move into files; only new ranges have to be read. None of this is part
//! of ingestion: the cache is filled by a query, or ahead of it by the actor `journeys`. It is not
//! part of the replicated state and can be rebuilt at any time.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::sync::Arc;

use tallymesh_journeys::{Meaning, Run, RunBuilder, Source, person_of};
use tallymesh_protocol::event::person;
use tallymesh_protocol::event::raw::RawText;
use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::key::{DEFAULT_DIMENSIONS, MetricKind};
use tallymesh_protocol::query::events::{EventMatcher, ShardEventsQuery, TextsRead};
use tallymesh_protocol::query::journeys::{FoundRows, Kind, Meant, ShardRowsQuery};

use super::ids::{Id, Placeholders};
use super::kinds::Kinds;
use super::{GatherStopped, READ_BYTES_MAX};
use crate::raw::{Done, Looked, OpenRaw, PinnedRaw, RawEvent, RawOpener, RawPart};
use crate::windows::{KeptFile, Remaining, ScanStopped};

/// A run with more rows than this is no longer merged. Such a run takes about 1 MiB.
const RUN_ROWS: usize = 1 << 17;
/// A run with fewer rows is always merged with the one before it.
const RUN_ROWS_MIN: usize = 1 << 10;

/// The rows that queries have needed so far, for one tenant in one shard.
pub struct KnownRows {
    tenant: String,
    /// Properties by which kinds of events differ.
    properties: Vec<String>,
    kinds: Kinds,
    /// Whether there are too many kinds, so that queries have to read every event.
    is_varied: bool,
    /// Runs by the number of their first event. They do not overlap.
    runs: BTreeMap<u64, Known>,
    /// Runs of history files, by file name.
    files: HashMap<String, Known>,
    identity: Arc<()>,
}

struct Known {
    /// One more than the number of the last event.
    end: u64,
    /// Arrival of the first and the last event, UTC milliseconds.
    arrived: (i64, i64),
    /// The value of [`PinnedRaw::mark`] when the run was computed.
    mark: u64,
    run: Arc<Run>,
    /// Identifies the run to other nodes.
    number: u64,
}

impl Known {
    fn is_of(&self, asked: &ShardRowsQuery) -> bool {
        self.run.is_of(asked.from_ms, asked.to_ms)
    }
}

/// A random number, never 0.
fn new_number() -> u64 {
    RandomState::new().hash_one(()) | 1
}

impl KnownRows {
    /// Creates an empty cache. Events with different values in `properties` are different kinds.
    pub fn new(tenant: &str, properties: &[String]) -> Self {
        Self {
            tenant: tenant.to_owned(),
            properties: properties.to_vec(),
            kinds: Kinds::default(),
            is_varied: false,
            runs: BTreeMap::new(),
            files: HashMap::new(),
            identity: Arc::default(),
        }
    }

    /// The events to pin before calling [`Self::lacking`]. The whole time range is included, because
    /// runs are ranges of event numbers, not of time.
    pub fn pins(&self, asked: &ShardRowsQuery) -> ShardEventsQuery {
        let names = asked.events(true).names;
        ShardEventsQuery { names, ..ShardEventsQuery::all(&self.tenant) }
    }

    /// Memory of the cached rows.
    pub fn bytes(&self) -> usize {
        self.kinds.bytes()
            + self
                .runs
                .values()
                .chain(self.files.values())
                .map(|known| known.run.bytes())
                .sum::<usize>()
    }

    /// Returns what has to be read to answer a query, and its size in stored bytes.
    ///
    /// # Errors
    /// [`GatherStopped::TooMuch`].
    pub fn lacking(
        &mut self,
        pinned: &PinnedRaw,
        asked: &ShardRowsQuery,
    ) -> Result<(Remaining, u64), GatherStopped> {
        self.forget(pinned);
        if self.is_varied {
            return Ok((Remaining::new([]), 0));
        }
        let is_missing = |kept: &&Arc<KeptFile>| {
            let file = &kept.file;
            file.from_ms <= asked.to_ms
                && file.to_ms >= asked.from_ms
                && !self.files.contains_key(&file.name)
        };
        let remaining = Remaining::new(pinned.left().iter().filter(is_missing).cloned());
        let gaps = self.gaps(pinned, asked);
        let is_read = |file: &&crate::raw::RawFileRef| {
            gaps.iter().any(|gap| file.first < gap.end && file.end > gap.start)
        };
        let held = pinned.entries().filter(is_read).map(|file| file.file.bytes);
        let bytes = held.chain(remaining.files().iter().map(|kept| kept.file.bytes)).sum();
        if bytes > READ_BYTES_MAX {
            Err(GatherStopped::TooMuch(bytes))
        } else {
            Ok((remaining, bytes))
        }
    }

    /// Drops the runs that contain events that were deleted, expired or moved.
    fn forget(&mut self, pinned: &PinnedRaw) {
        if !Arc::ptr_eq(&self.identity, pinned.identity()) {
            self.identity = pinned.identity().clone();
            self.runs.clear();
            self.files.clear();
        }
        let there = pinned.numbers();
        self.runs.retain(|first, known| {
            there.start <= *first
                && known.end <= there.end
                && known.mark == pinned.mark(known.arrived)
        });
        let left: BTreeSet<&str> =
            pinned.left().iter().map(|kept| kept.file.name.as_str()).collect();
        self.files.retain(|name, known| {
            left.contains(name.as_str()) && known.mark == pinned.mark(known.arrived)
        });
    }

    /// Returns the ranges of event numbers that a query needs and that are not cached.
    fn gaps(&self, pinned: &PinnedRaw, asked: &ShardRowsQuery) -> Vec<Range<u64>> {
        let there = pinned.numbers();
        let in_memory =
            pinned.entries().map(|file| file.end).max().unwrap_or(there.start).max(there.start);
        let is_of_time =
            |from_ms: i64, to_ms: i64| from_ms <= asked.to_ms && to_ms >= asked.from_ms;
        let files = pinned.entries().filter(|file| is_of_time(file.from_ms, file.to_ms));
        let files = files.map(|file| file.first.max(there.start)..file.end.min(there.end));
        let mut gaps: Vec<Range<u64>> = Vec::new();
        for needed in files.chain(std::iter::once(in_memory..there.end)) {
            let mut at = needed.start;
            for (first, known) in
                self.runs.range(..needed.end).filter(|(_, known)| known.end > needed.start)
            {
                if at < *first {
                    gaps.push(at..*first);
                }
                at = at.max(known.end);
            }
            if at < needed.end {
                gaps.push(at..needed.end);
            }
        }
        gaps
    }

    /// Computes the rows that are lacking, until a file has to be fetched. On failure, the rows
    /// already computed stay in the cache.
    ///
    /// # Errors
    /// Events cannot be read, or `should_stop` returned true.
    pub fn read(
        &mut self,
        (pinned, remaining): (&PinnedRaw, &mut Remaining),
        asked: &ShardRowsQuery,
        keys: &IdentityKeys,
        open: RawOpener<'_>,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<(), ScanStopped> {
        let gaps = if remaining.begin() && !self.is_varied {
            self.gaps(pinned, asked)
        } else {
            Vec::new()
        };
        let placeholders = Placeholders::new(keys);
        let mut maker =
            Maker { pinned, keys, placeholders, should_stop, is_varied: false, known: self };
        let mut made = gaps.into_iter().try_for_each(|gap| maker.make(gap));
        while made.is_ok()
            && let Some((kept, file)) = remaining.open_next(open)
        {
            made = maker.take_in(&kept, &*file);
        }
        if maker.is_varied {
            *self = Self {
                is_varied: true,
                identity: self.identity.clone(),
                ..Self::new(&self.tenant, &self.properties)
            };
            *remaining = Remaining::new([]);
            return Ok(());
        }
        made.map(|()| self.join_small(pinned))
    }

    /// Answers a query after [`Self::read`] has read all that was lacking. Returns `None` if every
    /// event has to be read instead.
    pub fn find(&self, pinned: &PinnedRaw, asked: &ShardRowsQuery) -> Option<FoundRows> {
        if self.is_varied {
            return None;
        }
        let Meant { meanings, groups, is_cut, has_overflowed } =
            asked.meant(self.kinds.all(), &self.properties);
        if has_overflowed {
            // These are the groups of all cached times. The range that is asked may have few.
            return None;
        }
        let meanings: Arc<[Meaning]> = meanings.into();
        let source = |known: &Known, is_final| {
            let Known { run, number, .. } = known;
            Source {
                run: run.clone(),
                meanings: meanings.clone(),
                is_final,
                number: *number,
                ..Source::default()
            }
        };
        // Runs outside the time range are included too, because a block of several runs is only
        // valid while all of them exist.
        let final_before = self.final_before();
        let runs = self.runs.iter().map(|(first, known)| source(known, *first < final_before));
        let kept = runs
            .chain(self.files.values().map(|known| source(known, true)))
            .filter(|source| !source.run.is_empty())
            .collect();
        let of_time =
            self.runs.values().chain(self.files.values()).filter(|known| known.is_of(asked));
        Some(FoundRows {
            scanned_bytes: of_time.map(|known| known.run.bytes() as u64).sum(),
            kept,
            groups,
            kept_since_ms: pinned.kept_since_ms(),
            has_read_files: self.files.values().any(|known| known.is_of(asked)),
            is_cut,
            ..FoundRows::default()
        })
    }

    /// Returns the event number before which runs are final. [`Self::join_small`] leaves those runs
    /// alone, because they or a later run are too large to be joined.
    fn final_before(&self) -> u64 {
        let is_large = |known: &Known| known.run.rows() > RUN_ROWS / 3 * 2;
        self.runs.iter().rfind(|(_, known)| is_large(known)).map_or(0, |(_, known)| known.end)
    }

    /// Merges the newest runs, so that each run is more than twice as large as the next. This keeps
    /// their number small however many queries there are.
    fn join_small(&mut self, pinned: &PinnedRaw) {
        loop {
            let mut newest = self.runs.iter().rev();
            let Some(((last_first, last), (first, before))) = newest.next().zip(newest.next())
            else {
                break;
            };
            let rows = (before.run.rows(), last.run.rows());
            let is_small = rows.0 <= (2 * rows.1).max(RUN_ROWS_MIN) && rows.0 + rows.1 <= RUN_ROWS;
            if before.end != *last_first || !is_small {
                break;
            }
            let arrived =
                (before.arrived.0.min(last.arrived.0), before.arrived.1.max(last.arrived.1));
            let run = Arc::new(Run::join(&[before.run.clone(), last.run.clone()]));
            let joined = Known {
                end: last.end,
                arrived,
                mark: pinned.mark(arrived),
                run,
                number: new_number(),
            };
            let (first, last_first) = (*first, *last_first);
            self.runs.remove(&last_first);
            self.runs.insert(first, joined);
        }
    }
}

/// Computes rows from events.
struct Maker<'m> {
    pinned: &'m PinnedRaw,
    keys: &'m IdentityKeys,
    placeholders: Placeholders,
    should_stop: &'m dyn Fn() -> bool,
    /// Set when the computation stops because there are too many kinds.
    is_varied: bool,
    known: &'m mut KnownRows,
}

/// Initial value for a range of arrival times: the empty range.
const NEVER: (i64, i64) = (i64::MAX, i64::MIN);

impl Maker<'_> {
    fn keep(&self, end: u64, arrived: (i64, i64), run: RunBuilder) -> Known {
        // No event arrived in this range, and that will not change.
        let arrived = if arrived == NEVER { (i64::MAX, i64::MAX) } else { arrived };
        Known {
            end,
            arrived,
            mark: self.pinned.mark(arrived),
            run: Arc::new(run.build()),
            number: new_number(),
        }
    }

    /// Computes the runs for a range of event numbers.
    fn make(&mut self, gap: Range<u64>) -> Result<(), ScanStopped> {
        let (mut begin, mut arrived, mut run) = (gap.start, NEVER, RunBuilder::default());
        let pinned = self.pinned;
        pinned.parts_of(&gap, &mut |part| {
            if (self.should_stop)() {
                return Err(ScanStopped::Cancelled);
            }
            if self.known.properties.is_empty() {
                self.done_in(part, &gap, &mut run)?
            } else {
                self.events_in(part, &gap, &mut run)?
            }
            arrived = (arrived.0.min(part.arrived_ms), arrived.1.max(part.arrived_ms));
            let end = part.end().min(gap.end);
            if run.len() >= RUN_ROWS {
                let known = self.keep(end, arrived, std::mem::take(&mut run));
                self.known.runs.insert(begin, known);
                (begin, arrived) = (end, NEVER);
            }
            Ok(())
        })?;
        if begin < gap.end {
            let known = self.keep(gap.end, arrived, run);
            self.known.runs.insert(begin, known);
        }
        Ok(())
    }

    /// Adds the events of a part to the run without reading their properties, which therefore stay
    /// compressed.
    fn done_in(
        &mut self,
        part: &RawPart,
        numbers: &Range<u64>,
        run: &mut RunBuilder,
    ) -> Result<(), ScanStopped> {
        let (KnownRows { tenant, kinds, .. }, is_varied, keys) =
            (&mut *self.known, &mut self.is_varied, self.keys);
        let placeholders = &self.placeholders;
        let mut kind_of = |key: &tallymesh_protocol::key::KeyView<'_>| {
            if key.kind != MetricKind::Default || key.tenant != tenant.as_str() {
                return Ok(None);
            }
            let texts: Vec<Option<&str>> = key.dimensions().collect();
            let number = kinds.number(key.metric, DEFAULT_DIMENSIONS.len(), false, &|at| {
                texts.get(at).copied().flatten().map(Into::into)
            });
            *is_varied |= number.is_none();
            number.map(Some).ok_or(ScanStopped::Cancelled)
        };
        self.pinned.done_in(
            part,
            numbers,
            &mut kind_of,
            &mut |kind, Done { time_ms, user, session, said }| {
                // If the event has no user id, `user` holds the hash of the device id.
                let (user, device) = if said.user_id == RawText::None {
                    (None, placeholders.real(Kind::Anonymous, user))
                } else {
                    let device = said.anonymous_id.text().ok_or(ScanStopped::History)?;
                    let device = person::real(device.as_deref()).map(|id| keys.anonymous(id));
                    (placeholders.real(Kind::User, user), device)
                };
                let visitor = device.or_else(|| placeholders.real(Kind::Session, session));
                push(run, user.map(person_of), visitor.map(person_of), time_ms, kind);
                Ok(())
            },
        )
    }

    fn events_in(
        &mut self,
        part: &RawPart,
        numbers: &Range<u64>,
        run: &mut RunBuilder,
    ) -> Result<(), ScanStopped> {
        let asked = ShardEventsQuery::all(&self.known.tenant);
        let (names, mut said) =
            (EventMatcher::new(&asked), Said::new(&asked, &self.known.properties));
        let (kinds, is_varied, keys) = (&mut self.known.kinds, &mut self.is_varied, self.keys);
        self.pinned.events_in(part, &names, &mut |raw| {
            if numbers.contains(&raw.number) {
                *is_varied |= !said.push(raw, kinds, keys, run);
            }
            if *is_varied { Err(ScanStopped::Cancelled) } else { Ok(()) }
        })
    }

    /// Computes the run of a history file.
    fn take_in(&mut self, kept: &KeptFile, file: &dyn OpenRaw) -> Result<(), ScanStopped> {
        let asked = ShardEventsQuery::all(&self.known.tenant);
        let properties = self.known.properties.clone();
        let texts = TextsRead { ids: false, people: true, sessions: true, dimensions: true };
        let looked = Looked { texts, properties: Some(&properties), filters: &[] };
        let (mut said, mut run, mut arrived) =
            (Said::new(&asked, &properties), RunBuilder::default(), NEVER);
        let (kinds, is_varied, keys, pinned, should_stop) =
            (&mut self.known.kinds, &mut self.is_varied, self.keys, self.pinned, self.should_stop);
        file.read_looked(&looked, i64::MIN..i64::MAX, &|_| true, &mut |raw| {
            arrived = (arrived.0.min(raw.received_ms), arrived.1.max(raw.received_ms));
            if pinned.is_there(&asked, raw) {
                *is_varied |= !said.push(raw, kinds, keys, &mut run);
            }
            let is_over = *is_varied || (run.len().is_multiple_of(RUN_ROWS_MIN) && should_stop());
            if is_over { Err(ScanStopped::Cancelled) } else { Ok(()) }
        })?;
        let known = self.keep(0, arrived, run);
        self.known.files.insert(kept.file.name.clone(), known);
        Ok(())
    }
}

/// Adds an event's row, and also a link if the event has both a user id and a visitor id.
fn push(run: &mut RunBuilder, user: Option<u64>, visitor: Option<u64>, time_ms: i64, kind: u32) {
    run.push(user.or(visitor).unwrap_or(0), user.is_none() && visitor.is_some(), time_ms, kind);
    if let Some((user, visitor)) = user.zip(visitor) {
        run.link(visitor, user, time_ms);
    }
}

/// Determines the kind of each event.
struct Said<'q> {
    matcher: EventMatcher<'q>,
    fields: usize,
}

impl<'q> Said<'q> {
    fn new(asked: &'q ShardEventsQuery, properties: &[String]) -> Self {
        let fields: Vec<&str> =
            DEFAULT_DIMENSIONS.into_iter().chain(properties.iter().map(String::as_str)).collect();
        Self { matcher: EventMatcher::reading(asked, &fields), fields: fields.len() }
    }

    /// Adds an event to the run. Returns `false` if there are too many kinds.
    fn push(
        &mut self,
        raw: &RawEvent<'_>,
        kinds: &mut Kinds,
        keys: &IdentityKeys,
        run: &mut RunBuilder,
    ) -> bool {
        let event = &raw.event;
        // Called for its side effect: it parses the properties that the next lines use.
        self.matcher.matches(event);
        let text = |at| self.matcher.whole_text(at, event);
        let Some(kind) = kinds.number(&event.name, self.fields, raw.is_cut, &text) else {
            return false;
        };
        let time_ms = event.timestamp_ms.unwrap_or(raw.received_ms);
        let ids = [Id::of(event, Kind::User, keys), Id::of_visitor(event, keys)];
        let [user, visitor] = ids.map(|id| id.map(|id| id.person));
        push(run, user, visitor, time_ms, kind);
        true
    }
}
