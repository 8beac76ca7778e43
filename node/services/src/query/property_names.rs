//! Checks the property names of queries that read raw events. If no event has a property of that
//! name, it is probably misspelt, and 0 would be a misleading answer.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;

use serde_json::{Map, Value};
use tallymesh_cluster::services::queries::QueryKind;
use tallymesh_protocol::definition::FieldRef;
use tallymesh_protocol::error::{ErrorCode, Problem, nearest};
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::query::answer::Answer;
use tallymesh_protocol::query::events::{FoundEvent, Place, ShardEventsQuery};
use tallymesh_protocol::query::prepared::{PreparedQuery, likely_typo};
use tallymesh_protocol::query::request::{MetricQuery, MetricSelector, Partial};
use tallymesh_protocol::time::DAY_MS;

use super::{QueryService, Run};
use crate::request::caller::Caller;

/// Fields that are no error in a query of windows either, even if no event has them.
const ALWAYS_KNOWN: &[FieldRef] =
    &[FieldRef::Value, FieldRef::Source, FieldRef::DeviceType, FieldRef::CountryCode];

/// Number of events that are sampled to find out which property names exist.
const SAMPLED_EVENTS: usize = 100;
/// How far before and after the range a property is looked for, in milliseconds.
const NEARBY_MS: i64 = 30 * DAY_MS;
/// Values that count events or people instead of reading a property.
const COUNT_LABELS: [&str; 6] = ["count", "events", "users", "unique", "sessions", "people"];
/// Maximum number of property names in an error message.
const NAMES_SHOWN_MAX: usize = 12;

impl QueryService {
    /// Checks a query that is to be watched or kept for misspelt dimensions, without answering it.
    ///
    /// # Errors
    /// 422 for a name that resembles a dimension, unless events have such a property; 429 or 504
    /// if the node is too busy to look.
    pub async fn check_typos(&self, caller: &Caller, query: &MetricQuery) -> Result<(), Problem> {
        let agreed = self.agreed();
        let is_doubtful =
            |part: &MetricQuery| likely_typo(part, agreed.definitions_of(&caller.tenant)).is_some();
        if !query.figures().iter().any(is_doubtful) {
            return Ok(());
        }
        let prepared = self.prepare(caller, query.clone(), self.now_ms())?;
        let timeout = self.timeout_of(&prepared);
        let question = (QueryKind::Metric, prepared.clone() as Arc<dyn Display + Send + Sync>);
        let check = |run: Run| async move { run.check_typos(&prepared).await };
        self.start(caller, question, timeout, check).await
    }
}

impl Run {
    /// Refuses a name that resembles a dimension, unless a limited search finds such a property.
    /// This comes before the events are counted, so that a typo does not cost a scan of them all.
    ///
    /// # Errors
    /// 422 with the dimension that was probably meant.
    pub(super) async fn check_typos(&self, prepared: &Arc<PreparedQuery>) -> Result<(), Problem> {
        let parts = match prepared.parts() {
            [] => std::slice::from_ref(prepared),
            parts => parts,
        };
        let agreed = self.service().agreed();
        let definitions = agreed.definitions_of(&self.caller().tenant);
        for part in parts {
            let shard_query = &part.current.shard_query;
            let MetricSelector::Events(read) = &shard_query.metric else { continue };
            let Some((name, problem)) = likely_typo(&part.query, definitions) else { continue };
            // Another metric counts by this name, also where the raw events have expired.
            if part.counted(definitions).is_some() {
                continue;
            }
            let range = part.current.reads();
            let saying = ShardEventsQuery {
                names: read.names.clone(),
                filters: vec![Filter::none_of(name, [None])],
                from_ms: range.from_ms,
                before: Place { time_ms: range.to_ms, shard: 0, number: 0 },
                limit: 1,
                ..ShardEventsQuery::all(&shard_query.tenant)
            };
            let router = &self.service().shared.router;
            let answers = router.find_events(&saying, self.left() / 2, Partial::Allow).await;
            // A shard that does not answer may have the property.
            let is_missing = answers
                .iter()
                .all(|(_, found)| found.as_ref().is_ok_and(|it| it.events.is_empty()));
            if is_missing && !self.occurs_nearby(part, saying).await {
                return Err(problem);
            }
        }
        Ok(())
    }

    /// Checks that the properties a query names exist, if its answer has only zeros or nulls for
    /// them.
    ///
    /// # Errors
    /// 422 for a property that no event in or near the range has, with the most similar one.
    pub(super) async fn check_names(
        &self,
        prepared: &PreparedQuery,
        answer: &Answer,
    ) -> Result<(), Problem> {
        let shard_query = &prepared.current.shard_query;
        let MetricSelector::Events(read) = &shard_query.metric else { return Ok(()) };
        let has_none = answer
            .data
            .iter()
            .all(|row| row.values.values().all(|value| value.is_none_or(|value| value == 0.0)));
        let is_null = |name: &&String| {
            answer.data.iter().all(|row| {
                row.group.as_ref().and_then(|group| group.get(*name)?.as_ref()).is_none()
            })
        };
        let grouped = read
            .fields
            .iter()
            .zip(prepared.group_names())
            .filter(|(_, name)| has_none || is_null(name))
            .map(|(field, _)| ("group_by", field));
        // Only names from the query are checked, not those from the definition of its metric.
        let filtered = prepared.query.filters.iter().filter(|filter| !filter.is_on_event_id());
        let filtered = filtered.map(|filter| ("filter", &filter.dimension));
        let has_no = |is_wanted: fn(&str) -> bool| {
            let mut values = answer
                .data
                .iter()
                .flat_map(|row| &row.values)
                .filter(|(label, _)| is_wanted(label));
            values.all(|(_, value)| value.is_none_or(|value| value == 0.0))
        };
        let value = prepared
            .query
            .value
            .iter()
            .map(|field| ("agg", field))
            .filter(|_| has_no(|label| !COUNT_LABELS.contains(&label)));
        let users = read
            .users_of
            .iter()
            .filter(|_| has_no(|label| ["users", "unique"].contains(&label)))
            .map(|field| ("agg", field));
        let doubtful: Vec<(&str, &String)> =
            grouped.chain(filtered.filter(|_| has_none)).chain(value).chain(users).collect();
        let doubtful: Vec<(&str, &String)> = doubtful
            .into_iter()
            .filter(|(_, name)| !ALWAYS_KNOWN.contains(&FieldRef::parse(name)))
            .collect();
        if doubtful.is_empty() {
            return Ok(());
        }
        let slices = &shard_query.plan.slices;
        let (Some(first), Some(last)) = (slices.first(), slices.last()) else { return Ok(()) };
        let all = ShardEventsQuery {
            tenant: shard_query.tenant.clone(),
            names: read.names.clone(),
            filters: Vec::new(),
            user: None,
            search: None,
            from_ms: first.from_ms,
            before: Place { time_ms: last.to_ms, shard: 0, number: 0 },
            limit: SAMPLED_EVENTS,
        };
        let Some(some) = self.found(&all).await.filter(|some| !some.is_empty()) else {
            return Ok(());
        };
        for (parameter, name) in doubtful {
            let says_it = Filter::none_of(name, [None]);
            let saying = ShardEventsQuery { filters: vec![says_it], limit: 1, ..all.clone() };
            if self.found(&saying).await.is_some_and(|found| found.is_empty())
                && !self.occurs_nearby(prepared, saying).await
            {
                let agreed = self.service().agreed();
                let definitions = agreed.definitions_of(&self.caller().tenant);
                let dimensions = definitions.dimensions_of(&prepared.query.metric);
                return Err(unknown_property(parameter, name, &some, &dimensions));
            }
        }
        Ok(())
    }

    /// Whether a matching event is found around the time that is asked, or in the compared range. A
    /// coupon that nobody has used today is no mistake.
    async fn occurs_nearby(&self, prepared: &PreparedQuery, asked: ShardEventsQuery) -> bool {
        let (from_ms, to_ms) = (asked.from_ms, asked.before.time_ms);
        let compared = prepared.earlier.iter().map(|of| of.reads().from_ms..of.reads().to_ms);
        for times in compared.chain([from_ms - NEARBY_MS..from_ms, to_ms..to_ms + NEARBY_MS]) {
            let before = Place { time_ms: times.end, ..asked.before };
            let asked = ShardEventsQuery { from_ms: times.start, before, ..asked.clone() };
            // Part of the time is left for the error, which helps more than a timeout.
            let router = &self.service().shared.router;
            let answers = router.find_events(&asked, self.left() / 2, Partial::Allow).await;
            if answers.iter().flat_map(|(_, found)| found).any(|found| !found.events.is_empty()) {
                return true;
            }
        }
        false
    }

    /// Finds matching events. `None` if the search was incomplete.
    async fn found(&self, asked: &ShardEventsQuery) -> Option<Vec<FoundEvent>> {
        let mut all = Vec::new();
        for (_, found) in
            self.service().shared.router.find_events(asked, self.left(), Partial::Allow).await
        {
            let found = found.ok()?;
            if found.events.is_empty() && found.rest.is_some() {
                return None;
            }
            all.extend(found.events);
        }
        Some(all)
    }
}

fn unknown_property(
    parameter: &str,
    name: &str,
    events: &[FoundEvent],
    dimensions: &[String],
) -> Problem {
    let asked = name.strip_prefix("properties.").unwrap_or(name);
    let refused = |detail| Problem::new(ErrorCode::UnknownDimension, detail).field(parameter);
    let properties = events.iter().filter_map(|event| event.record.properties.as_deref());
    let properties: Vec<Map<String, Value>> =
        properties.filter_map(|json| serde_json::from_str(json.get()).ok()).collect();
    let is_nested = |value: &Value| value.is_array() || value.is_object();
    let holds_nested =
        |name: &str| properties.iter().any(|of_event| of_event.get(name).is_some_and(is_nested));
    if holds_nested(asked) {
        return refused(format!(
            "`{asked}` holds lists or objects, and queries read only texts, numbers and booleans: \
             use SQL, or `search` to find events"
        ));
    }
    let mut parents = asked.match_indices(['.', '[']).map(|(at, _)| asked.split_at(at).0);
    if let Some(parent) = parents.find(|parent| holds_nested(parent)) {
        return refused(format!(
            "`{parent}` holds lists or objects, and queries cannot look inside them: read \
             `{asked}` with SQL, or send it as a property of its own"
        ));
    }
    let members = properties.into_iter().flatten();
    let names: BTreeSet<String> = members
        .filter(|(_, value)| !value.is_null() && !is_nested(value))
        .map(|(name, _)| name)
        .collect();
    let list =
        names.iter().take(NAMES_SHOWN_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
    let there = if list.is_empty() {
        "they have no properties that queries can read".to_owned()
    } else {
        format!("some have {list}")
    };
    if name == "event_id" {
        return refused("`event_id` can only be used in filters".to_owned());
    }
    refused(format!("no event in this time range has `{asked}`"))
        .naming(&format!("; {there}"))
        .did_you_mean(nearest(asked, names.iter().chain(dimensions).map(String::as_str)))
}
