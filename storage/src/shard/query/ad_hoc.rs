//! Answers queries from raw events, by properties that no metric has as a dimension. Events are
//! aggregated in the same way as windows, so everything else about the query stays the same.

mod groups;

use std::ops::RangeInclusive;

use hashbrown::HashSet;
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
use crate::raw::{Needs, PinnedRaw, RawEvent, RawOpener, Row, Tally, Verdict};
use crate::shard::ShardState;
use crate::windows::{CellMap, Remaining, ScanStopped, slice_at};

/// Maximum amount of data that one query may read from a shard, in stored bytes.
const READ_BYTES_MAX: u64 = 1 << 30;
/// Number of groups whose cells are found in a table instead of by a hash, if there are few steps.
const DENSE_GROUPS: u32 = 256;

/// The events to aggregate, as they were at one log index, and what has been added up so far.
pub struct EventsRead {
    pinned: PinnedRaw,
    query: ShardQuery,
    read: AdHocQuery,
    asked: ShardEventsQuery,
    metric_known: bool,
    pub identities: Option<IdentityKeys>,
    /// `None` before the first read.
    counts: Option<Counts>,
    is_second_pass: bool,
}

/// What one pass over the events has added up.
struct Counts {
    groups: GroupsSeen,
    cells: CellMap,
    overflow: Overflow,
    /// Set if properties of some events are missing.
    is_cut: bool,
}

impl Counts {
    fn new(query: &ShardQuery, groups: GroupsSeen) -> Self {
        let dense = query.apart.as_ref().map_or(DENSE_GROUPS, |apart| apart.len() as u32 + 1);
        let cells = CellMap::new(dense, query.plan.buckets, query.cells_max);
        Self { groups, cells, overflow: Overflow::default(), is_cut: false }
    }
}

impl ShardState {
    /// Pins the events that a query needs. `None` if windows can answer it.
    pub(super) fn events_of(&self, query: &ShardQuery) -> Option<(EventsRead, Remaining)> {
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
        let pinned = self.pin_raw(&asked).arrived_by(read.as_of_ms.unwrap_or(i64::MAX));
        let remaining = pinned.remaining();
        let events = EventsRead {
            pinned,
            metric_known: read.names.as_ref().is_none_or(|names| names.iter().any(is_known)),
            query: query.clone(),
            read: AdHocQuery::clone(read),
            asked,
            identities: None,
            counts: None,
            is_second_pass: false,
        };
        Some((events, remaining))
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
    counts: &'q mut Counts,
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

    fn bucket_of_all(&mut self, times_ms: RangeInclusive<i64>) -> Option<u32> {
        let bucket = self.bucket(*times_ms.start())?;
        // A step may consist of several slices.
        while let Some(slice) = self.last.filter(|slice| slice.to_ms <= *times_ms.end()) {
            self.bucket(slice.to_ms).filter(|next| *next == bucket)?;
        }
        Some(bucket)
    }

    fn only_counts(&self) -> bool {
        self.wants == Wants::default()
    }

    fn judge(&mut self, event: &Event<'_>) -> Verdict {
        if !self.matcher.matches(event) {
            return Verdict::default();
        }
        let user = self.user_of(event);
        let part = self.read.is_exact.then_some(user % PARTS);
        let (group, overflow) = self.counts.groups.number(&self.matcher, event, part);
        let value = self.matcher.number(self.read.fields.len(), event);
        Verdict { group: Some(group), overflow, value, user }
    }

    #[inline]
    fn add(&mut self, verdict: &Verdict, row: &Row) -> Result<(), ScanStopped> {
        if row.is_cut {
            self.counts.is_cut |= verdict.group.is_some() || self.matcher.filters_by_properties();
        }
        let Some(group) = verdict.group else { return Ok(()) };
        let user = if self.read.users_of.is_some() { verdict.user } else { row.user };
        let value = if self.has_own_value { Some(row.value) } else { verdict.value };
        let value = value.filter(|value| self.needs_values && value.is_finite());
        if let Some(hash) = verdict.overflow {
            self.counts.overflow.add(hash, row.weight, value);
        }
        let cell = self.counts.cells.cell(group, row.bucket)?;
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

    #[inline]
    fn add_count(
        &mut self,
        verdict: &Verdict,
        bucket: u32,
        events: u64,
    ) -> Result<(), ScanStopped> {
        if let Some(group) = verdict.group {
            self.counts.cells.cell(group, bucket)?.count += events;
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
    pub fn leave_out(&mut self, name: &str) {
        self.pinned.leave_out(name);
    }

    /// Adds up what remains, until a file has to be fetched. If there are too many groups, all
    /// events are then read once more.
    pub fn read(
        &mut self,
        remaining: &mut Remaining,
        open: RawOpener<'_>,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<(), QueryFailed> {
        let Self { pinned, query, read, asked, identities, counts, is_second_pass, .. } = self;
        let bytes = pinned.bytes();
        if bytes > READ_BYTES_MAX {
            return Err(QueryFailed::TooMuch { bytes, bytes_max: READ_BYTES_MAX });
        }
        let fields = read.fields.iter().chain([&read.value]).chain(&read.users_of);
        let fields: Vec<&str> = fields.map(String::as_str).collect();
        let (matcher, wants) = (EventMatcher::reading(asked, &fields), query.wants);
        let mut texts = matcher.texts_read();
        texts.people |= wants.users && read.users_of.is_none();
        texts.sessions |= wants.sessions;
        pinned.read_only(texts, matcher.properties_read());
        let begin = |admitted| Counts::new(query, GroupsSeen::new(query, read, admitted));
        let mut counter = Counter {
            read,
            wants,
            matcher,
            identities: *identities,
            needs_values: wants.values || wants.last || wants.quantiles,
            has_own_value: matches!(FieldRef::parse(&read.value), FieldRef::Value),
            slices: &query.plan.slices,
            last: None,
            counts: counts.get_or_insert_with(|| begin(HashSet::new())),
        };
        loop {
            match counter.needs() {
                Some(needs) => {
                    pinned.count(remaining, asked, &needs, open, should_stop, &mut counter)?
                }
                None => {
                    let mut add = |raw: &RawEvent<'_>| counter.add_event(raw);
                    pinned.read_remaining(remaining, asked, open, should_stop, &mut add)?
                }
            }
            // An exact count with too many groups fails anyway.
            if !remaining.is_empty() || *is_second_pass || read.is_exact {
                return Ok(());
            }
            let largest = counter.counts.overflow.largest();
            if largest.is_empty() {
                return Ok(());
            }
            (*counter.counts, *remaining) = (begin(largest), pinned.remaining());
            *is_second_pass = true;
        }
    }

    pub fn finish(self) -> PartialAnswer {
        let answer = PartialAnswer {
            metric_known: self.metric_known,
            is_cut: self.pinned.kept_since_ms() > Some(self.asked.from_ms),
            ..PartialAnswer::default()
        };
        let Some(Counts { groups, cells, overflow, is_cut }) = self.counts else { return answer };
        PartialAnswer {
            groups: groups.into_keys(),
            cells: cells.into_cells(),
            other: OtherEvents { counted: overflow.events, ..OtherEvents::default() },
            is_cut: is_cut || answer.is_cut,
            ..answer
        }
    }
}
