//! Answers queries from raw events, by properties that no metric has as a dimension. Events are
//! aggregated in the same way as windows, so everything else about the query stays the same.

use std::sync::Arc;

use hashbrown::HashMap;
use tallymesh_protocol::aggregate::Accumulator;
use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::event::Event;
use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::key::{MetricKind, encode_dimension};
use tallymesh_protocol::limits::EVENTS_GROUPS_MAX;
use tallymesh_protocol::query::ad_hoc::AdHocQuery;
use tallymesh_protocol::query::answer::{OtherEvents, PartialAnswer};
use tallymesh_protocol::query::events::{EventMatcher, Place, ShardEventsQuery};
use tallymesh_protocol::query::prepared::PARTS;
use tallymesh_protocol::query::request::{MetricSelector, ShardQuery};
use tallymesh_protocol::weight::WEIGHT_ONE;

use super::{Groups, QueryFailed};
use crate::raw::{OpenRaw, PinnedRaw, RawOpener};
use crate::shard::ShardState;
use crate::windows::{CellMap, KeptFile, slice_at};

/// Maximum amount of data that one query may read from a shard, in stored bytes.
const READ_BYTES_MAX: u64 = 1 << 30;

/// The events to aggregate, as they were at one log index.
pub struct EventsRead {
    pinned: PinnedRaw,
    query: ShardQuery,
    read: AdHocQuery,
    asked: ShardEventsQuery,
    metric_known: bool,
    /// Open history files, by name.
    open: HashMap<String, Arc<dyn OpenRaw>>,
    identities: Option<IdentityKeys>,
}

impl ShardState {
    /// Pins the events that a query needs. `None` if windows can answer it.
    pub(super) fn events_of(&self, query: &ShardQuery) -> Option<EventsRead> {
        let MetricSelector::Events(read) = &query.metric else { return None };
        let slices = &query.plan.slices;
        let (from_ms, to_ms) = slices
            .first()
            .zip(slices.last())
            .map(|(first, last)| (first.from_ms, last.to_ms))
            .unwrap_or_default();
        let asked = ShardEventsQuery {
            tenant: query.tenant.clone(),
            names: read.names.clone(),
            filters: read.filters.clone(),
            user: None,
            search: None,
            from_ms,
            before: Place { time_ms: to_ms, shard: 0, number: 0 },
            limit: 0,
        };
        let is_known =
            |name: &String| self.keys.metric(MetricKind::Default, &query.tenant, name).is_some();
        Some(EventsRead {
            pinned: self.pin_raw(&asked).arrived_by(read.as_of_ms.unwrap_or(i64::MAX)),
            metric_known: read.names.as_ref().is_none_or(|names| names.iter().any(is_known)),
            query: query.clone(),
            read: AdHocQuery::clone(read),
            asked,
            open: HashMap::new(),
            identities: None,
        })
    }
}

/// Assigns numbers to groups by their encoded values. Most events belong to a group that is already
/// known.
struct GroupsSeen {
    groups: Groups,
    numbers: HashMap<Vec<u8>, u32>,
    key: Vec<u8>,
    fields: usize,
    /// Number of events that got no group of their own because [`EVENTS_GROUPS_MAX`] was reached.
    beyond: u64,
}

impl GroupsSeen {
    /// Number of the event's group. `part` is the partition of its user, if users are counted
    /// exactly.
    fn number(&mut self, matcher: &EventMatcher<'_>, event: &Event<'_>, part: Option<u64>) -> u32 {
        self.key.clear();
        (0..self.fields).for_each(|field| {
            encode_dimension(&mut self.key, matcher.text(field, event).as_deref())
        });
        self.key.extend(part.map(|part| part as u8));
        if let Some(number) = self.numbers.get(&self.key) {
            return *number;
        }
        if self.numbers.len() >= EVENTS_GROUPS_MAX {
            self.beyond += 1;
            return self
                .groups
                .number(vec![Some(OTHER.to_owned()); self.fields + usize::from(part.is_some())]);
        }
        let texts = (0..self.fields).map(|field| matcher.text(field, event).map(String::from));
        let number =
            self.groups.number(texts.chain(part.map(|part| Some(part.to_string()))).collect());
        self.numbers.insert(self.key.clone(), number);
        number
    }
}

impl EventsRead {
    pub fn leave_out(&mut self, is_left_out: &dyn Fn(&KeptFile) -> bool) -> Vec<Arc<KeptFile>> {
        self.pinned.leave_out(is_left_out)
    }

    /// Opens the history files that are needed, and returns those that are not on this machine.
    pub fn open(
        &mut self,
        identities: Option<IdentityKeys>,
        open: RawOpener<'_>,
    ) -> Vec<Arc<KeptFile>> {
        self.identities = identities;
        let mut missing = Vec::new();
        // Nothing is fetched if the query reads too much anyway.
        for kept in self.pinned.left().iter().filter(|_| self.pinned.bytes() <= READ_BYTES_MAX) {
            match open(kept) {
                Some(file) => drop(self.open.insert(kept.file.name.clone(), file)),
                None => missing.push(kept.clone()),
            }
        }
        missing
    }

    /// Reads and aggregates the events.
    ///
    /// # Errors
    /// See [`QueryFailed`].
    pub fn count(self, should_stop: &dyn Fn() -> bool) -> Result<PartialAnswer, QueryFailed> {
        let Self { pinned, query, read, asked, metric_known, open, identities } = self;
        let bytes = pinned.bytes();
        if bytes > READ_BYTES_MAX {
            return Err(QueryFailed::TooMuch { bytes, bytes_max: READ_BYTES_MAX });
        }
        // The value and user fields come after the group-by fields.
        let (value, users) = (read.fields.len(), read.fields.len() + 1);
        let fields: Vec<&str> = read
            .fields
            .iter()
            .chain([&read.value])
            .chain(&read.users_of)
            .map(String::as_str)
            .collect();
        let mut matcher = EventMatcher::reading(&asked, &fields);
        let mut texts = matcher.texts_read();
        texts.people |= query.wants.users && read.users_of.is_none();
        texts.sessions |= query.wants.sessions;
        let pinned = pinned.with_texts(texts).with_properties(matcher.properties_read());
        let as_of_ms = read.as_of_ms.unwrap_or(i64::MAX);
        let groups = Groups::of(&query, Vec::new());
        let mut groups = GroupsSeen {
            groups,
            numbers: HashMap::new(),
            key: Vec::new(),
            fields: read.fields.len(),
            beyond: 0,
        };
        let mut cells =
            CellMap::new(groups.groups.all.len() as u32, query.plan.buckets, query.cells_max);
        let (wants, slices) = (query.wants, &query.plan.slices);
        // Set if events, or properties of some events, are missing.
        let mut is_cut = pinned.kept_since_ms() > Some(asked.from_ms);
        pinned.read(
            &asked,
            &|kept| open.get(&kept.file.name).cloned(),
            should_stop,
            &mut |raw| {
                if raw.received_ms > as_of_ms {
                    return Ok(());
                }
                let event = &raw.event;
                let time_ms = event.timestamp_ms.unwrap_or(raw.received_ms);
                let Some(slice) = slice_at(slices, time_ms).filter(|_| matcher.matches(event))
                else {
                    return Ok(());
                };
                is_cut |= raw.is_cut;
                let hashed = |is_wanted: bool, hash: &dyn Fn(&IdentityKeys) -> Option<u64>| {
                    if is_wanted {
                        identities.as_ref().and_then(hash).unwrap_or_default()
                    } else {
                        0
                    }
                };
                let user = hashed(wants.users, &|keys| match (
                    &read.users_of,
                    &event.user_id,
                    &event.anonymous_id,
                ) {
                    (Some(_), ..) => matcher.text(users, event).map(|text| keys.user(&text)),
                    (None, Some(id), _) => Some(keys.user(id)),
                    (None, None, id) => id.as_ref().map(|id| keys.anonymous(id)),
                });
                let session = hashed(wants.sessions, &|keys| {
                    event.session_id.as_ref().map(|id| keys.session(id))
                });
                let part = read.is_exact.then_some(user % PARTS);
                let cell = cells.cell(groups.number(&matcher, event, part), slice.bucket)?;
                let value = matcher.number(value, event).filter(|value| value.is_finite());
                let weight = event.weight.millionths();
                if weight == WEIGHT_ONE {
                    cell.add(wants, time_ms, raw.number, user, session, value);
                } else {
                    let mut one = Accumulator::default();
                    one.add(wants, time_ms, raw.number, user, session, value);
                    one.weigh(weight);
                    cell.merge(&one);
                }
                Ok(())
            },
        )?;
        Ok(PartialAnswer {
            groups: groups.groups.all,
            cells: cells.into_cells(),
            metric_known,
            other: OtherEvents { counted: groups.beyond, ..OtherEvents::default() },
            is_cut,
            ..PartialAnswer::default()
        })
    }
}
