//! Answers a journey query by reading every raw event in its time range, whatever its name, because
//! any event may link a device or session to a user.

use std::collections::BTreeSet;
use std::sync::Arc;

use hashbrown::HashMap;
use tallymesh_journeys::{Link, Row};
use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::event::Event;
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::key::encode_dimension;
use tallymesh_protocol::limits::{EVENTS_GROUPS_MAX, JOURNEY_GROUPS_BYTES_MAX};
use tallymesh_protocol::query::GroupKey;
use tallymesh_protocol::query::events::{EventMatcher, ShardEventsQuery, TextsRead};
use tallymesh_protocol::query::journeys::{FoundRows, Kind, Named, Others, ShardRowsQuery};

use super::ids::Id;
use crate::raw::{PinnedRaw, RawOpener};
use crate::windows::{Remaining, ScanStopped};

/// Maximum amount of data that one query may read from a shard, in stored bytes.
pub const READ_BYTES_MAX: u64 = 1 << 30;
/// Maximum number of ids listed in one answer.
const NAMES_MAX: usize = 10_000;
/// Number of rows for which memory is reserved at a time.
const ROOM_STEP: usize = 1 << 12;

/// Why a query could not be answered.
pub enum GatherStopped {
    Scan(ScanStopped),
    /// The query would have to read this many bytes.
    TooMuch(u64),
    /// There is no memory for that many rows.
    NoRoom,
}

impl From<ScanStopped> for GatherStopped {
    fn from(stopped: ScanStopped) -> Self {
        Self::Scan(stopped)
    }
}

/// How events are matched against one part of the query.
struct Look<'q> {
    bit: u32,
    /// The filter on the event's properties. `None` if the event name alone decides whether an
    /// event matches.
    matcher: Option<EventMatcher<'q>>,
}

/// The groups of events, by their encoded values.
#[derive(Default)]
struct Groups {
    all: Vec<GroupKey>,
    numbers: HashMap<Vec<u8>, u32>,
    key: Vec<u8>,
    bytes: usize,
    /// Number of the group `__other__`, once a limit was reached.
    other: Option<u32>,
}

impl Groups {
    /// Returns the group number of the most recently matched event, or 0 if the event has none of
    /// the fields.
    fn number(&mut self, matcher: &EventMatcher<'_>, fields: usize, event: &Event<'_>) -> u32 {
        self.key.clear();
        let mut says_any = false;
        for field in 0..fields {
            let text = matcher.text(field, event);
            says_any |= text.is_some();
            encode_dimension(&mut self.key, text.as_deref());
        }
        if !says_any {
            return 0;
        }
        if let Some(number) = self.numbers.get(&self.key) {
            return *number;
        }
        if self.all.len() >= EVENTS_GROUPS_MAX
            || self.bytes + self.key.len() > JOURNEY_GROUPS_BYTES_MAX
        {
            return *self.other.get_or_insert_with(|| {
                self.all.push(vec![Some(OTHER.to_owned()); fields]);
                self.all.len() as u32
            });
        }
        self.bytes += self.key.len();
        self.all
            .push((0..fields).map(|field| matcher.text(field, event).map(String::from)).collect());
        self.numbers.insert(self.key.clone(), self.all.len() as u32);
        self.all.len() as u32
    }
}

/// A query that reads every event, and what it has found so far.
pub struct Gathering {
    pinned: PinnedRaw,
    remaining: Remaining,
    asked: Arc<ShardRowsQuery>,
    keys: IdentityKeys,
    rows: Vec<Row>,
    groups: Groups,
    /// The first login of each visitor: its time and user.
    links: HashMap<u64, (i64, u64)>,
    names: BTreeSet<(u64, Kind, String)>,
    /// Number of rows for which memory is reserved.
    room: usize,
    nameless: u64,
    is_cut: bool,
}

impl Gathering {
    /// Prepares a query. Nothing is read yet.
    ///
    /// # Errors
    /// [`GatherStopped::TooMuch`].
    pub fn new(
        pinned: PinnedRaw,
        asked: Arc<ShardRowsQuery>,
        keys: IdentityKeys,
    ) -> Result<Self, GatherStopped> {
        if pinned.bytes() > READ_BYTES_MAX {
            return Err(GatherStopped::TooMuch(pinned.bytes()));
        }
        Ok(Self {
            remaining: pinned.remaining(),
            pinned,
            asked,
            keys,
            rows: Vec::new(),
            groups: Groups::default(),
            links: HashMap::new(),
            names: BTreeSet::new(),
            room: 0,
            nameless: 0,
            is_cut: false,
        })
    }

    pub fn remaining(&self) -> &Remaining {
        &self.remaining
    }

    /// Reads until the query is done, or comes to a file that has to be fetched. `take_room`
    /// reserves memory for a number of rows and returns whether it succeeded.
    ///
    /// # Errors
    /// See [`GatherStopped`].
    pub fn read(
        &mut self,
        open: RawOpener<'_>,
        should_stop: &dyn Fn() -> bool,
        take_room: &dyn Fn(usize) -> bool,
    ) -> Result<(), GatherStopped> {
        let Self {
            pinned,
            remaining,
            asked,
            keys,
            rows,
            groups,
            links,
            names,
            room,
            nameless,
            is_cut,
        } = self;
        let every = asked.events(false);
        let with = |own: &[Filter]| ShardEventsQuery {
            filters: asked.filters.iter().chain(own).cloned().collect(),
            ..every.clone()
        };
        let questions: Vec<ShardEventsQuery> =
            asked.patterns.iter().map(|pattern| with(&pattern.filters)).collect();
        let mut looks: Vec<Look<'_>> = Vec::with_capacity(questions.len());
        for (pattern, question) in asked.patterns.iter().zip(&questions) {
            let matcher = (!question.filters.is_empty()).then(|| EventMatcher::new(question));
            looks.push(Look { bit: 1 << pattern.bit, matcher });
        }
        let (fields, of_all) =
            (asked.groups.iter().map(String::as_str).collect::<Vec<_>>(), with(&[]));
        let mut said = EventMatcher::reading(&of_all, &fields);
        let mut by_name: HashMap<&str, Vec<usize>> = HashMap::new();
        let mut by_any: Vec<usize> = Vec::new();
        for (at, pattern) in asked.patterns.iter().enumerate() {
            match &pattern.names {
                Some(names) => {
                    names.iter().for_each(|name| by_name.entry(name).or_default().push(at))
                }
                None => by_any.push(at),
            }
        }
        let has_properties = |matcher: &EventMatcher<'_>| {
            matcher.properties_read().is_none_or(|names| !names.is_empty())
        };
        let reads_properties = looks
            .iter()
            .filter_map(|look| look.matcher.as_ref())
            .chain([&said])
            .any(has_properties);
        let texts = looks
            .iter()
            .filter_map(|look| look.matcher.as_ref())
            .chain([&said])
            .map(EventMatcher::texts_read);
        let texts = texts.fold(
            TextsRead { people: true, sessions: true, ..TextsRead::default() },
            |all, one| TextsRead {
                ids: all.ids || one.ids,
                people: true,
                sessions: true,
                dimensions: all.dimensions || one.dimensions,
            },
        );

        pinned.read_only(texts, None);

        let (mut has_room, times) = (true, asked.from_ms..=asked.to_ms);
        let read = pinned.read_remaining(remaining, &every, open, should_stop, &mut |raw| {
            let event = &raw.event;
            let time_ms = event.timestamp_ms.unwrap_or(raw.received_ms);
            if !times.contains(&time_ms) {
                return Ok(());
            }
            let is_named = !by_any.is_empty() || by_name.contains_key(&*event.name);
            *is_cut |= raw.is_cut && reads_properties && (is_named || asked.others != Others::None);
            let (of_user, of_visitor) = if asked.is_by_session {
                (None, Id::of(event, Kind::Session, keys))
            } else {
                (Id::of(event, Kind::User, keys), Id::of_visitor(event, keys))
            };
            let [user, before_hash] = [of_user, of_visitor].map(|id| id.map(|id| id.person));
            let person = user.or(before_hash);
            if let (Some(people), Some(_)) = (&asked.people, person) {
                if ![user, before_hash].into_iter().flatten().any(|hash| people.contains(&hash)) {
                    return Ok(());
                }
                if names.len() < NAMES_MAX {
                    names.extend(
                        [of_user, of_visitor]
                            .into_iter()
                            .flatten()
                            .map(|id| (id.person, id.kind, id.text.to_owned())),
                    );
                }
            }
            if let (Some(user), Some(id)) = (user, before_hash) {
                let first = links.entry(id).or_insert((time_ms, user));
                *first = (*first).min((time_ms, user));
            }
            // This must come before any event is skipped, because each may link a device to a user.
            if rows.len() + links.len() >= *room {
                *room += ROOM_STEP;
                has_room = take_room(ROOM_STEP);
                if !has_room {
                    return Err(ScanStopped::Cancelled);
                }
            }
            let mut fits = 0;
            for at in by_name.get(&*event.name).into_iter().flatten().chain(&by_any) {
                let look = &mut looks[*at];
                if fits & look.bit == 0
                    && look.matcher.as_mut().is_none_or(|matcher| matcher.matches(event))
                {
                    fits |= look.bit;
                }
            }
            if fits == 0 && asked.others == Others::None {
                return Ok(());
            }
            // `matches` also reads the fields that the events are grouped by.
            let is_meant = (fields.is_empty() && (fits != 0 || of_all.filters.is_empty()))
                || said.matches(event);
            let Some(person) = person else {
                *nameless += u64::from(is_meant && fits != 0);
                return Ok(());
            };
            let context = if is_meant && !fields.is_empty() {
                groups.number(&said, fields.len(), event)
            } else {
                0
            };
            if !is_meant || (fits == 0 && context == 0 && asked.others == Others::Saying) {
                return Ok(());
            }
            rows.push(Row { person, time_ms, fits, context });
            Ok(())
        });
        if has_room { Ok(read?) } else { Err(GatherStopped::NoRoom) }
    }

    /// Returns the rows.
    ///
    /// # Errors
    /// [`ScanStopped::History`] if something has not been read.
    pub fn finish(self) -> Result<FoundRows, GatherStopped> {
        if !self.remaining.is_empty() {
            return Err(ScanStopped::History.into());
        }
        let links = self.links.into_iter().map(|(id, (time_ms, user))| Link { id, user, time_ms });
        let names = self.names.into_iter().map(|(hash, kind, id)| Named { hash, kind, id });
        Ok(FoundRows {
            kept: Vec::new(),
            rows: self.rows,
            is_cut: self.is_cut || self.groups.other.is_some(),
            groups: self.groups.all,
            links: links.collect(),
            names: names.collect(),
            kept_since_ms: self.pinned.kept_since_ms(),
            scanned_bytes: self.pinned.bytes(),
            nameless: self.nameless,
            has_read_files: !self.pinned.left().is_empty(),
            is_by_session: self.asked.is_by_session,
        })
    }
}
