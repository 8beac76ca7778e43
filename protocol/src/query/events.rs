//! Queries for individual events: `EventsQuery -> ShardEventsQuery -> FoundEvents of each shard ->
//! EventsPage`, newest first.
//!
//! A shard searches backwards from its newest event until it has a full page, or has read so much
//! that other requests should get their turn, and then reports how far it got. The page ends at the
//! first point where any shard stopped, so no event is missed between two pages, and a long search
//! consists of several short requests.

mod cursor;
mod matcher;
mod search;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use super::ad_hoc::events_behind;
use super::answer::{Lost, ShardsAnswered, incomplete};
use super::request::{MetricQuery, Partial, QueryParams, TimeRange, put};
use crate::definition::DefinitionSet;
use crate::error::{ErrorCode, Problem, nearest};
use crate::event::Event;
use crate::filter::Filter;
use crate::hash::ShardId;
use crate::limits::IDENTITY_BYTES_MAX;
use crate::time::rfc3339;
use crate::weight::{Weight, events_of};
pub(crate) use matcher::passes_whole;
pub use matcher::{Deciding, EventMatcher, TextsRead};

/// Number of events per page if the query has no `limit`. The next constant is the maximum.
pub const EVENTS_DEFAULT: usize = 50;
pub const EVENTS_MAX: usize = 1_000;
/// Maximum size of the events that a shard returns for one page, in bytes. A shard always returns
/// at least one event.
pub const PAGE_BYTES_MAX: usize = 1 << 20;
/// Maximum amount of data that a shard reads for one page, in bytes, besides the data that it
/// shares with earlier pages.
pub const SCAN_BYTES_MAX: u64 = 64 << 20;
/// Maximum length of `search`, in bytes.
pub const SEARCH_BYTES_MAX: usize = 200;
/// Time range if the query has none.
const RANGE_DEFAULT: &str = "30d";

pub const PARAMETERS: [&str; 13] = [
    "metric",
    "range",
    "from",
    "to",
    "tz",
    "week_start",
    "filter",
    "user",
    "search",
    "limit",
    "cursor",
    "partial",
    "timeout_ms",
];

/// A parsed query.
#[derive(Clone, Debug, PartialEq)]
pub struct EventsQuery {
    /// Metric, time range and filters, as in a metric query. The events that this query would count
    /// are returned.
    pub number: MetricQuery,
    /// Only events of this `user_id` or `anonymous_id`.
    pub user: Option<String>,
    /// Only events that contain this text, ignoring case.
    pub search: Option<String>,
}

/// Prints the query string.
impl std::fmt::Display for EventsQuery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut query_text = self.number.query_text();
        for (name, text) in [("user", &self.user), ("search", &self.search)] {
            if let Some(text) = text {
                put(&mut query_text, name, text);
            }
        }
        write!(f, "/v1/events?{query_text}")
    }
}

/// Position of an event in the order of all events: time, shard, and number within the shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Place {
    pub time_ms: i64,
    pub shard: u16,
    pub number: u64,
}

/// The query for one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardEventsQuery {
    pub tenant: String,
    /// Names of events; `None` for all.
    pub names: Option<BTreeSet<String>>,
    pub filters: Vec<Filter>,
    pub user: Option<String>,
    /// The search text, in lower case.
    pub search: Option<String>,
    pub from_ms: i64,
    /// Only events before this position.
    pub before: Place,
    pub limit: usize,
}

impl ShardEventsQuery {
    /// Selects all events of a tenant, for callers that scan them and need no page.
    pub fn all(tenant: &str) -> Self {
        Self {
            tenant: tenant.to_owned(),
            names: None,
            filters: Vec::new(),
            user: None,
            search: None,
            from_ms: i64::MIN,
            before: Place { time_ms: i64::MAX, shard: 0, number: 0 },
            limit: 0,
        }
    }
}

/// A stored event. Fields that were not sent are absent.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct EventRecord {
    /// Name of the event.
    pub event: String,
    /// Event time.
    #[schema(format = DateTime)]
    pub timestamp: String,
    /// When the event arrived.
    #[schema(format = DateTime)]
    pub received: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub event_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub user_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub anonymous_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub session_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub source: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub device_type: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub country_code: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub value: Option<f64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    /// How many events this event represents. Absent if it is 1.
    pub weight: Option<f64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub schema_version: Option<String>,
    /// The properties, including unknown top-level fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, value_type = Object)]
    pub properties: Option<Box<RawValue>>,
    /// Whether the properties were dropped because they exceeded 1 MiB for this event or 24 MiB for
    /// the whole request. Absent if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub properties_omitted: bool,
}

impl EventRecord {
    pub fn of(event: &Event<'_>, received_ms: i64, is_cut: bool) -> Self {
        let owned = |text: &Option<std::borrow::Cow<'_, str>>| text.as_deref().map(str::to_owned);
        Self {
            event: event.name.to_string(),
            timestamp: rfc3339(event.timestamp_ms.unwrap_or(received_ms)),
            received: rfc3339(received_ms),
            event_id: owned(&event.event_id),
            user_id: owned(&event.user_id),
            anonymous_id: owned(&event.anonymous_id),
            session_id: owned(&event.session_id),
            source: owned(&event.source),
            device_type: owned(&event.device_type),
            country_code: owned(&event.country_code),
            value: event.value,
            weight: (event.weight != Weight::default())
                .then(|| events_of(event.weight.millionths().into())),
            schema_version: owned(&event.schema_version),
            properties: event
                .properties
                .and_then(|properties| RawValue::from_string(properties.to_owned()).ok()),
            properties_omitted: is_cut,
        }
    }

    /// Approximate size in bytes.
    pub fn bytes(&self) -> usize {
        let ids = [
            &self.event_id,
            &self.user_id,
            &self.anonymous_id,
            &self.session_id,
            &self.source,
            &self.device_type,
            &self.country_code,
        ];
        let texts: usize = ids.into_iter().flatten().map(String::len).sum();
        size_of::<Self>()
            + texts
            + self.event.len()
            + self.properties.as_ref().map_or(0, |properties| properties.get().len())
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FoundEvent {
    pub time_ms: i64,
    pub number: u64,
    pub record: EventRecord,
}

/// The answer of a shard.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct FoundEvents {
    /// Newest first.
    pub events: Vec<FoundEvent>,
    /// The time and event number before which there may be more events. `None` if there are no
    /// more.
    pub rest: Option<(i64, u64)>,
    pub scanned_bytes: u64,
    /// Events that arrived before this time may be missing, UTC milliseconds.
    pub kept_since_ms: Option<i64>,
    /// Whether history files were read.
    pub has_read_files: bool,
    /// The time and number of the newest event that may or may not match, because it was stored
    /// without its properties. Older builds do not send it.
    #[serde(default)]
    pub unjudged: Option<(i64, u64)>,
}

/// What a page of events covers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EventsReceipt {
    /// Whether every shard responded. `cursor` indicates whether there are more events.
    pub complete: bool,
    /// Start of the time range.
    #[schema(format = DateTime)]
    pub from: String,
    /// End of the time range, exclusive.
    #[schema(format = DateTime)]
    pub to: String,
    pub shards: ShardsAnswered,
    /// Set if the search stopped before filling the page because there was too much data to scan.
    /// Events back to this time were searched, and `cursor` continues from there. Null if the page
    /// is full or is the last page.
    #[schema(required, format = DateTime)]
    pub searched_to: Option<String>,
    /// Events that arrived before this time may be missing, because raw events are retained only
    /// for `retention.raw`. Null if none are missing.
    #[schema(required, format = DateTime)]
    pub kept_since: Option<String>,
    /// The time in which events may be missing, because data was lost for good
    /// (`/v1/cluster/losses`). Absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub lost: Option<Lost>,
    /// True if some events of this page's time were stored without their properties, so that a
    /// filter or `search` could not judge them. They are treated as events without properties.
    /// Absent otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub properties_omitted: bool,
    /// Amount of data that was read, in bytes.
    pub scanned_bytes: u64,
    /// Where the events were read from: `raw` for the shards, `files` for history files.
    pub sources: Vec<String>,
    /// Duration of the search, in milliseconds.
    pub took_ms: u64,
}

/// A page of events.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct EventsPage {
    /// The events, newest first.
    pub data: Vec<EventRecord>,
    /// Cursor for the next page. Null on the last page.
    #[schema(required)]
    pub cursor: Option<String>,
    pub receipt: EventsReceipt,
}

fn bad(field: &str, detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail).field(field)
}

/// Removes and returns a parameter that metric queries do not have. An empty value counts as
/// missing.
fn take(
    pairs: &mut Vec<(String, String)>,
    name: &str,
    bytes_max: usize,
) -> Result<Option<String>, Problem> {
    let mut texts: Vec<String> = pairs
        .extract_if(.., |(said, _)| said == name)
        .map(|(_, text)| text)
        .filter(|text| !text.is_empty())
        .collect();
    let text = texts.pop();
    if !texts.is_empty() {
        return Err(bad(
            name,
            format!("`{name}` occurs twice: name one metric, and use `filter` for the rest"),
        ));
    }
    if text.as_ref().is_some_and(|text| text.len() > bytes_max) {
        let detail = format!("`{name}` is over {bytes_max} bytes long");
        return Err(bad(name, detail).limit(bytes_max as u64));
    }
    Ok(text)
}

impl EventsQuery {
    /// Parses the parameters.
    ///
    /// # Errors
    /// 422 with the invalid parameter, its limit, and a suggested correction.
    pub fn parse(mut pairs: Vec<(String, String)>) -> Result<Self, Problem> {
        if let Some((name, _)) = pairs.iter().find(|(name, _)| !PARAMETERS.contains(&name.as_str()))
        {
            let detail =
                format!("there is no parameter `{name}` here; there are {}", PARAMETERS.join(", "));
            return Err(bad(name, detail).did_you_mean(nearest(name, PARAMETERS)));
        }
        // An unset variable in a script must not export everybody's events.
        if pairs.iter().any(|(name, text)| name == "user" && text.is_empty()) {
            return Err(bad("user", "`user` is empty: give an id, or leave it out"));
        }
        let user = take(&mut pairs, "user", IDENTITY_BYTES_MAX)?;
        let search = take(&mut pairs, "search", SEARCH_BYTES_MAX)?;
        let says = |name: &str| pairs.iter().any(|(said, text)| said == name && !text.is_empty());
        let defaults = [
            ("metric", "*", !says("metric")),
            ("range", RANGE_DEFAULT, !["range", "from", "to"].into_iter().any(says)),
        ];
        let defaults = defaults
            .into_iter()
            .filter(|(.., is_missing)| *is_missing)
            .map(|(name, text, _)| (name.to_owned(), text.to_owned()));
        let defaults: Vec<(String, String)> = defaults.collect();
        let params = QueryParams::from_pairs(pairs.into_iter().chain(defaults))?;
        let mut number = MetricQuery::parse(&params)?;
        if params.get("limit").is_none() {
            number.limit = EVENTS_DEFAULT;
        } else if number.limit > EVENTS_MAX {
            return Err(bad(
                "limit",
                format!("a page has at most {EVENTS_MAX} events; use `cursor` for the next one"),
            )
            .limit(EVENTS_MAX as u64));
        }
        Ok(Self { number, user, search })
    }

    /// Prepares the query for the current moment.
    ///
    /// # Errors
    /// 422 for a time outside of the calendar, or a cursor of another query.
    pub fn prepare(
        &self,
        tenant: &str,
        definitions: &DefinitionSet,
        now_ms: i64,
    ) -> Result<PreparedEvents, Problem> {
        let number = &self.number;
        let (names, own) = events_behind(&number.metric, definitions);
        let filters: Vec<Filter> = number.filters.iter().cloned().chain(own).collect();
        let search = self.search.as_ref().map(|text| text.to_lowercase());
        let fingerprint = cursor::fingerprint(&(tenant, &names, &filters, &self.user, &search));
        let (range, before) = match &number.cursor {
            None => {
                let range = number.period.at(now_ms, &number.zone)?;
                (range, Place { time_ms: range.to_ms, shard: 0, number: 0 })
            }
            Some(cursor) => cursor::decode(fingerprint, cursor)?,
        };
        let (tenant, user) = (tenant.to_owned(), self.user.clone());
        let asked = ShardEventsQuery {
            tenant,
            names,
            filters,
            user,
            search,
            from_ms: range.from_ms,
            before,
            limit: number.limit,
        };
        let event = (number.metric != "*" && definitions.get(&number.metric).is_none())
            .then(|| number.metric.clone());
        Ok(PreparedEvents { asked, range, fingerprint, partial: number.partial, event })
    }
}

impl ShardEventsQuery {
    /// Returns the time and event number before which a shard searches.
    pub fn before_in(&self, shard: u16) -> (i64, u64) {
        let Place { time_ms, shard: of, number } = self.before;
        match shard.cmp(&of) {
            std::cmp::Ordering::Less => (time_ms.saturating_add(1), 0),
            std::cmp::Ordering::Equal => (time_ms, number),
            std::cmp::Ordering::Greater => (time_ms, 0),
        }
    }
}

/// A query, prepared at a certain time.
#[derive(Clone, Debug, PartialEq)]
pub struct PreparedEvents {
    pub asked: ShardEventsQuery,
    pub range: TimeRange,
    fingerprint: u64,
    pub partial: Partial,
    /// The event name, if exactly one is requested by that name.
    pub event: Option<String>,
}

impl PreparedEvents {
    /// Combines the shards' answers into a page. `shards` is the total number of shards; a shard
    /// without an answer counts as failed.
    ///
    /// # Errors
    /// A problem with the query itself; 503 or 504 if shards are missing and the query does not
    /// allow partial results.
    pub fn page(
        &self,
        shards: u32,
        answers: Vec<(ShardId, Result<FoundEvents, Problem>)>,
        took_ms: u64,
    ) -> Result<EventsPage, Problem> {
        let (mut events, mut answered, mut failed) = (Vec::new(), 0, Vec::new());
        // The position before which at least one shard has not searched yet.
        let mut rest: Option<Place> = None;
        let mut unjudged: Option<Place> = None;
        let (mut scanned_bytes, mut kept_since_ms, mut has_read_files) = (0, None, false);
        for (shard, answer) in answers {
            let found = match answer {
                Ok(found) => found,
                Err(problem) if !problem.code.is_retryable() => return Err(problem),
                Err(problem) => {
                    failed.push((shard, problem));
                    continue;
                }
            };
            answered += 1;
            let in_shard = |(time_ms, number)| Place { time_ms, shard: shard.0, number };
            rest = rest.max(found.rest.map(in_shard));
            unjudged = unjudged.max(found.unjudged.map(in_shard));
            scanned_bytes += found.scanned_bytes;
            kept_since_ms = kept_since_ms.max(found.kept_since_ms);
            has_read_files |= found.has_read_files;
            let place = |event: &FoundEvent| in_shard((event.time_ms, event.number));
            events.extend(found.events.into_iter().map(|event| (place(&event), event.record)));
        }
        if answered < shards && (self.partial == Partial::Fail || answered == 0) {
            return Err(incomplete(shards, answered, &failed));
        }
        events.retain(|(place, _)| Some(*place) >= rest);
        events.sort_unstable_by_key(|(place, _)| std::cmp::Reverse(*place));
        let is_full =
            events.len() > self.asked.limit || (events.len() == self.asked.limit && rest.is_some());
        events.truncate(self.asked.limit);
        let next = if is_full { events.last().map(|(place, _)| *place) } else { rest };
        if events.is_empty() && next.is_some_and(|next| next >= self.asked.before) {
            let detail = "too many events would have to be read to find the newest, because they \
                          have the same time or did not arrive in order: use SQL, or another range";
            return Err(Problem::new(ErrorCode::BadRange, detail).field("range"));
        }
        Ok(EventsPage {
            data: events.into_iter().map(|(_, record)| record).collect(),
            cursor: next.map(|place| cursor::encode(self.fingerprint, self.range, place)),
            receipt: EventsReceipt {
                complete: answered == shards,
                from: rfc3339(self.range.from_ms),
                to: rfc3339(self.range.to_ms),
                shards: ShardsAnswered { asked: shards, answered },
                searched_to: next.filter(|_| !is_full).map(|place| rfc3339(place.time_ms)),
                kept_since: kept_since_ms.map(rfc3339),
                lost: None,
                properties_omitted: unjudged.is_some() && unjudged >= next,
                scanned_bytes,
                sources: [Some("raw"), has_read_files.then_some("files")]
                    .into_iter()
                    .flatten()
                    .map(str::to_owned)
                    .collect(),
                took_ms,
            },
        })
    }
}

#[cfg(test)]
mod tests;
