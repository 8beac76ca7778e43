//! Checks the property names of queries. If no event has a property of that name, it is probably
//! misspelt, and 0 would be a misleading answer. So it would be if the name means a field of events,
//! while they have it among their properties.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Map, Value};
use tallymesh_cluster::services::queries::QueryKind;
use tallymesh_protocol::definition::FieldRef;
use tallymesh_protocol::error::{ErrorCode, Problem, nearest};
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::query::ad_hoc::events_behind;
use tallymesh_protocol::query::answer::{Answer, Row};
use tallymesh_protocol::query::events::{FoundEvent, Place, ShardEventsQuery};
use tallymesh_protocol::query::prepared::{PreparedQuery, likely_typo};
use tallymesh_protocol::query::request::{MetricQuery, MetricSelector, Partial};
use tallymesh_protocol::time::DAY_MS;

use super::{QueryService, Run};
use crate::request::caller::Caller;

/// Fields that are no error in a query of windows either, even if no event has them.
const ALWAYS_KNOWN: &[FieldRef] =
    &[FieldRef::Value, FieldRef::Source, FieldRef::DeviceType, FieldRef::CountryCode];
const ID_FIELDS: [FieldRef; 3] = [FieldRef::UserId, FieldRef::AnonymousId, FieldRef::SessionId];
/// Short names of fields. They are also common names of properties, which they hide.
const SHORT_NAMES: [&str; 2] = ["country", "device"];

/// Number of events of each shard that are sampled to find out which property names exist.
const SAMPLED_EVENTS: usize = 100;
/// The same for a query that windows have answered, and the time limit. Its answer is right as it
/// is, and must not wait for raw events in a distant store.
const GLANCED_EVENTS: usize = 4;
const GLANCE_TIME_MAX: Duration = Duration::from_millis(500);
/// How far before and after the range a property is looked for, in milliseconds.
const NEARBY_MS: i64 = 30 * DAY_MS;
/// Values that count events or people instead of reading a property.
const COUNT_LABELS: [&str; 6] = ["count", "events", "users", "unique", "sessions", "people"];
/// Maximum number of property names in an error message.
const NAMES_SHOWN_MAX: usize = 12;

impl QueryService {
    /// Checks a query that is to be watched for misspelt dimensions, without answering it.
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
        self.check(caller, query, |_| Vec::new()).await
    }

    /// Checks all names in a query without answering it, as before it is kept as a metric.
    ///
    /// # Errors
    /// 422 for a property that no event in or near the range has; otherwise as
    /// [`Self::check_typos`].
    pub async fn check_all_names(
        &self,
        caller: &Caller,
        query: &MetricQuery,
    ) -> Result<(), Problem> {
        self.check(caller, query, |prepared| doubtful_names(prepared, &[])).await
    }

    /// Checks a query for typos, and then the names that `doubtful` returns.
    async fn check(
        &self,
        caller: &Caller,
        query: &MetricQuery,
        doubtful: fn(&PreparedQuery) -> Vec<(&'static str, &String)>,
    ) -> Result<(), Problem> {
        let prepared = self.prepare(caller, query.clone(), self.now_ms())?;
        let timeout = self.timeout_of(&prepared);
        let question = (QueryKind::Metric, prepared.clone() as Arc<dyn Display + Send + Sync>);
        let check = move |run: Run| async move {
            run.check_typos(&prepared).await?;
            run.check_doubtful(&prepared, doubtful(&prepared)).await
        };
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

    /// Checks all names in a query that stands for part of another one, which has found nothing.
    ///
    /// # Errors
    /// 422 for [a likely typo](is_likely_typo).
    pub(super) async fn check_part(&self, query: MetricQuery) -> Result<(), Problem> {
        let service = self.service();
        let Ok(prepared) = service.prepare(self.caller(), query, service.now_ms()) else {
            return Ok(());
        };
        self.check_typos(&prepared).await?;
        let checked = self.check_doubtful(&prepared, doubtful_names(&prepared, &[])).await;
        checked.err().filter(is_likely_typo).map_or(Ok(()), Err)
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
        if !prepared.reads_events() && !has_short_name(&prepared.query) {
            return Ok(());
        }
        self.check_doubtful(prepared, doubtful_names(prepared, &answer.data)).await
    }

    /// Looks in the events for these names, which come with their parameter.
    async fn check_doubtful(
        &self,
        prepared: &PreparedQuery,
        mut doubtful: Vec<(&str, &String)>,
    ) -> Result<(), Problem> {
        let is_always_known = |name: &str| ALWAYS_KNOWN.contains(&FieldRef::parse(name));
        doubtful.retain(|(_, name)| match is_short(name) {
            // The error tells of raw events. The node asks all the time, also for restricted keys.
            true => !self.caller().is_narrowed() && !self.caller().is_node(),
            false => prepared.reads_events() && !is_always_known(name),
        });
        if doubtful.is_empty() {
            return Ok(());
        }
        let (agreed, shard_query) = (self.service().agreed(), &prepared.current.shard_query);
        let definitions = agreed.definitions_of(&self.caller().tenant);
        let slices = &shard_query.plan.slices;
        let (Some(first), Some(last)) = (slices.first(), slices.last()) else { return Ok(()) };
        let (limit, time) = match prepared.reads_events() {
            true => (SAMPLED_EVENTS, self.left()),
            false => (GLANCED_EVENTS, GLANCE_TIME_MAX.min(self.left() / 2)),
        };
        let all = ShardEventsQuery {
            tenant: shard_query.tenant.clone(),
            names: events_behind(&prepared.query.metric, definitions).0,
            filters: Vec::new(),
            user: None,
            search: None,
            from_ms: first.from_ms,
            before: Place { time_ms: last.to_ms, shard: 0, number: 0 },
            limit,
        };
        let Some(some) = self.found(&all, time).await.filter(|some| !some.is_empty()) else {
            return Ok(());
        };
        for (parameter, name) in doubtful {
            let hidden = hidden_property(parameter, name, &some);
            if is_short(name) && hidden.is_none() {
                continue;
            }
            // A filter on the plain name would find the ids themselves, which queries cannot read.
            let is_id = name == "event_id" && parameter != "filter";
            let says_it = Filter::none_of(if is_id { "properties.event_id" } else { name }, [None]);
            let saying = ShardEventsQuery { filters: vec![says_it], limit: 1, ..all.clone() };
            if self
                .found(&saying, time.min(self.left()))
                .await
                .is_some_and(|found| found.is_empty())
                && !self.occurs_nearby(prepared, saying).await
            {
                let dimensions = definitions.dimensions_of(&prepared.query.metric);
                let problem =
                    hidden.unwrap_or_else(|| unknown_property(parameter, name, &some, &dimensions));
                // A person rightly has no events where all visitors are anonymous.
                let is_of_person =
                    parameter == "filter" && ID_FIELDS.contains(&FieldRef::parse(name));
                if !is_of_person || problem.did_you_mean.is_some() {
                    return Err(problem);
                }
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
    async fn found(&self, asked: &ShardEventsQuery, time: Duration) -> Option<Vec<FoundEvent>> {
        let mut all = Vec::new();
        for (_, found) in
            self.service().shared.router.find_events(asked, time, Partial::Allow).await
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

/// Whether a check has found a name that resembles another. Lists of events and queries about people
/// refuse only those: an import that was taken back, or a step that nobody has reached yet, rightly
/// gives nothing.
pub(super) fn is_likely_typo(problem: &Problem) -> bool {
    problem.code == ErrorCode::UnknownDimension && problem.did_you_mean.is_some()
}

fn is_short(name: &str) -> bool {
    SHORT_NAMES.contains(&name)
}

/// Whether a query groups or filters by one of the [`SHORT_NAMES`].
pub(super) fn has_short_name(query: &MetricQuery) -> bool {
    let filtered = query.filters.iter().map(|filter| &filter.dimension);
    query.group_by.iter().chain(filtered).any(|name| is_short(name))
}

/// The names in a query for which these rows of its answer have only zeros or nulls, each with its
/// parameter. Names from the definition of its metric are left out.
fn doubtful_names<'q>(
    prepared: &'q PreparedQuery,
    rows: &[Row],
) -> Vec<(&'static str, &'q String)> {
    let query = &prepared.query;
    let has_no = |is_wanted: fn(&str) -> bool| {
        let mut values =
            rows.iter().flat_map(|row| &row.values).filter(|(label, _)| is_wanted(label));
        values.all(|(_, value)| value.is_none_or(|value| value == 0.0))
    };
    let has_none = has_no(|_| true);
    let is_null = |asked: &str| {
        let field = FieldRef::parse(asked);
        let name = prepared.group_names().iter().find(|name| FieldRef::parse(name) == field);
        rows.iter()
            .all(|row| row.group.as_ref().and_then(|group| group.get(name?)?.as_ref()).is_none())
    };
    let grouped = query.group_by.iter().filter(|name| has_none || is_null(name));
    // A filter such as `!internal:true` is rightly answered while no event has the property.
    let is_needed = |filter: &&Filter| !filter.matches(None) && !filter.is_on_event_id();
    let filters = query.filters.iter().filter(is_needed).filter(|_| has_none);
    let value = query.value.iter().filter(|_| has_no(|label| !COUNT_LABELS.contains(&label)));
    let users =
        query.users_of.iter().filter(|_| has_no(|label| ["users", "unique"].contains(&label)));
    let names = grouped.map(|name| ("group_by", name));
    let names = names.chain(filters.map(|filter| ("filter", &filter.dimension)));
    names.chain(value.chain(users).map(|name| ("agg", name))).collect()
}

fn properties_of(events: &[FoundEvent]) -> impl Iterator<Item = Map<String, Value>> {
    let texts = events.iter().filter_map(|event| event.record.properties.as_deref());
    texts.filter_map(|json| serde_json::from_str(json.get()).ok())
}

/// The error for a name that means a field, if some of these events have a property of that name.
fn hidden_property(parameter: &str, name: &str, events: &[FoundEvent]) -> Option<Problem> {
    let is_field = !matches!(FieldRef::parse(name), FieldRef::Property(_) | FieldRef::Profile(_));
    let has_it = |of_event: Map<String, Value>| of_event.get(name).is_some_and(|it| !it.is_null());
    (is_field && properties_of(events).any(has_it)).then(|| {
        let detail = format!(
            "`{name}` means a field of the event itself, but these events have it among their \
             `properties`: write `properties.{name}`"
        );
        Problem::new(ErrorCode::UnknownDimension, detail)
            .field(parameter)
            .did_you_mean(Some(format!("properties.{name}")))
    })
}

fn unknown_property(
    parameter: &str,
    name: &str,
    events: &[FoundEvent],
    dimensions: &[String],
) -> Problem {
    let asked = name.strip_prefix("properties.").unwrap_or(name);
    let refused = |detail| Problem::new(ErrorCode::UnknownDimension, detail).field(parameter);
    let properties: Vec<_> = properties_of(events).collect();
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
