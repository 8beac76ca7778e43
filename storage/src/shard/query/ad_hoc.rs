//! Answers queries from raw events, by properties that no metric has as a dimension. Events are
//! aggregated in the same way as windows, so everything else about the query stays the same.

mod groups;

use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use tallymesh_protocol::aggregate::{Accumulator, Last, Wants};
use tallymesh_protocol::definition::FieldRef;
use tallymesh_protocol::event::Event;
use tallymesh_protocol::event::batch::NO_VALUE;
use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::key::MetricKind;
use tallymesh_protocol::query::ad_hoc::AdHocQuery;
use tallymesh_protocol::query::answer::{OtherEvents, PartialAnswer};
use tallymesh_protocol::query::events::{EventMatcher, Place, ShardEventsQuery};
use tallymesh_protocol::query::prepared::PARTS;
use tallymesh_protocol::query::request::{MetricSelector, ShardQuery, Slice};
use tallymesh_protocol::weight::WEIGHT_ONE;

use self::groups::{GroupsSeen, Overflow};
use super::QueryFailed;
use crate::raw::{Needs, OpenRaw, PinnedRaw, RawEvent, RawOpener, Row, Tally, Verdict};
use crate::shard::ShardState;
use crate::windows::{CellMap, KeptFile, ScanStopped, slice_at};

/// Maximum amount of data that one query may read from a shard, in stored bytes.
const READ_BYTES_MAX: u64 = 1 << 30;
/// Number of groups whose cells are found in a table instead of by a hash, if there are few steps.
const DENSE_GROUPS: u32 = 256;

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

/// Aggregates events into the cells of an answer.
struct Counter<'q> {
    read: &'q AdHocQuery,
    wants: Wants,
    /// Reads the group-by fields, then the value, then the field that `users` counts.
    matcher: EventMatcher<'q>,
    identities: Option<IdentityKeys>,
    needs_values: bool,
    /// Whether the value is the event's own, and not a property.
    has_own_value: bool,
    slices: &'q [Slice],
    /// The slice of the last event, which is likely to have the next one, too.
    last: Option<&'q Slice>,
    groups: GroupsSeen,
    cells: CellMap,
    overflow: Overflow,
    /// Set if events, or properties of some events, are missing.
    is_cut: bool,
}

impl Counter<'_> {
    /// Hash of the user of the event that was matched last; 0 if it has none, or none is needed.
    fn user_of(&self, event: &Event<'_>) -> u64 {
        let Some(keys) = self.identities.as_ref().filter(|_| self.wants.users) else { return 0 };
        let user = match (&self.read.users_of, &event.user_id, &event.anonymous_id) {
            (Some(_), ..) => {
                let text = self.matcher.whole_text(self.read.fields.len() + 1, event);
                text.map(|text| keys.user(&text))
            }
            (None, Some(id), _) => Some(keys.user(id)),
            (None, None, id) => id.as_ref().map(|id| keys.anonymous(id)),
        };
        user.unwrap_or_default()
    }

    /// What has to be read of events. `None` if each has to be judged by itself.
    fn needs(&self) -> Option<Needs> {
        let Self { read, wants, identities, .. } = *self;
        Some(Needs {
            // For an exact count, the group depends on the user.
            deciding: self.matcher.deciding(read.fields.len()).filter(|_| !read.is_exact)?,
            as_of_ms: read.as_of_ms.unwrap_or(i64::MAX),
            values: self.needs_values && self.has_own_value,
            users: identities.filter(|_| wants.users && read.users_of.is_none()),
            sessions: identities.filter(|_| wants.sessions),
        })
    }
}

impl Tally for Counter<'_> {
    #[inline]
    fn bucket(&mut self, time_ms: i64) -> Option<u32> {
        if !self.last.is_some_and(|slice| (slice.from_ms..slice.to_ms).contains(&time_ms)) {
            self.last = slice_at(self.slices, time_ms);
        }
        self.last.map(|slice| slice.bucket)
    }

    fn judge(&mut self, event: &Event<'_>) -> Verdict {
        if !self.matcher.matches(event) {
            return Verdict::default();
        }
        let user = self.user_of(event);
        let part = self.read.is_exact.then_some(user % PARTS);
        let (group, overflow) = self.groups.number(&self.matcher, event, part);
        let value = self.matcher.number(self.read.fields.len(), event);
        Verdict { group: Some(group), overflow, value, user }
    }

    #[inline]
    fn add(&mut self, verdict: &Verdict, row: &Row) -> Result<(), ScanStopped> {
        if row.is_cut {
            self.is_cut |= verdict.group.is_some() || self.matcher.filters_by_properties();
        }
        let Some(group) = verdict.group else { return Ok(()) };
        let user = if self.read.users_of.is_some() { verdict.user } else { row.user };
        let value = if self.has_own_value { Some(row.value) } else { verdict.value };
        let value = value.filter(|value| self.needs_values && value.is_finite());
        if let Some(hash) = verdict.overflow {
            self.overflow.add(hash, row.weight, value);
        }
        let cell = self.cells.cell(group, row.bucket)?;
        if row.weight == WEIGHT_ONE {
            cell.add(self.wants, row.time_ms, Last::NO_ID, user, row.session, value);
        } else {
            let mut one = Accumulator::default();
            one.add(self.wants, row.time_ms, Last::NO_ID, user, row.session, value);
            one.weigh(row.weight);
            cell.merge(&one);
        }
        Ok(())
    }

    fn add_event(&mut self, raw: &RawEvent<'_>) -> Result<(), ScanStopped> {
        if self.read.as_of_ms.is_some_and(|as_of_ms| raw.received_ms > as_of_ms) {
            return Ok(());
        }
        let event = &raw.event;
        let time_ms = event.timestamp_ms.unwrap_or(raw.received_ms);
        let Some(bucket) = self.bucket(time_ms) else { return Ok(()) };
        let verdict = self.judge(event);
        let keys = self.identities.filter(|_| self.wants.sessions && verdict.group.is_some());
        let row = Row {
            bucket,
            time_ms,
            user: verdict.user,
            session: keys.zip(event.session_id.as_ref()).map_or(0, |(keys, id)| keys.session(id)),
            value: event.value.unwrap_or(NO_VALUE),
            weight: event.weight.millionths(),
            is_cut: raw.is_cut,
        };
        self.add(&verdict, &row)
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
        let fields: Vec<&str> = read
            .fields
            .iter()
            .chain([&read.value])
            .chain(&read.users_of)
            .map(String::as_str)
            .collect();
        let matcher = EventMatcher::reading(&asked, &fields);
        let mut texts = matcher.texts_read();
        texts.people |= query.wants.users && read.users_of.is_none();
        texts.sessions |= query.wants.sessions;
        let pinned = pinned.with_texts(texts).with_properties(matcher.properties_read());
        let (wants, open) = (query.wants, |kept: &KeptFile| open.get(&kept.file.name).cloned());
        let dense = query.apart.as_ref().map_or(DENSE_GROUPS, |apart| apart.len() as u32 + 1);
        let pass = |admitted| {
            let mut counter = Counter {
                read: &read,
                wants,
                matcher: EventMatcher::reading(&asked, &fields),
                identities,
                needs_values: wants.values || wants.last || wants.quantiles,
                has_own_value: matches!(FieldRef::parse(&read.value), FieldRef::Value),
                slices: &query.plan.slices,
                last: None,
                groups: GroupsSeen::new(&query, &read, admitted),
                cells: CellMap::new(dense, query.plan.buckets, query.cells_max),
                overflow: Overflow::default(),
                is_cut: pinned.kept_since_ms() > Some(asked.from_ms),
            };
            match counter.needs() {
                Some(needs) => pinned.count(&asked, &needs, &open, should_stop, &mut counter)?,
                None => {
                    pinned.read(&asked, &open, should_stop, &mut |raw| counter.add_event(raw))?
                }
            }
            Ok::<_, ScanStopped>(counter)
        };
        let mut counter = pass(HashSet::new())?;
        let largest = counter.overflow.largest();
        // An exact count with too many groups fails anyway.
        if !largest.is_empty() && !read.is_exact {
            drop(counter);
            counter = pass(largest)?;
        }
        let Counter { groups, cells, overflow, is_cut, .. } = counter;
        Ok(PartialAnswer {
            groups: groups.into_keys(),
            cells: cells.into_cells(),
            metric_known,
            other: OtherEvents { counted: overflow.events, ..OtherEvents::default() },
            is_cut,
            ..PartialAnswer::default()
        })
    }
}
