//! Searches for the cause of an incident: a property value that explains the change. It first
//! compares the time around the start of the incident, then longer and longer periods, until a
//! value stands out. The result is stored with the incident.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt;
use serde_json::Value;
use tallymesh_cluster::meta::MetaCommand;
use tallymesh_cluster::meta::alerts::{AlertsChange, Judged, STANDING_BYTES_MAX};
use tallymesh_protocol::alert::{
    Cause, Incident, Outlier, Rule, SearchSpan, Shares, Side, Suspect,
};
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::limits::ROWS_MAX;
use tallymesh_protocol::query::events::EventsQuery;
use tallymesh_protocol::query::request::{
    Aggregate, MetricQuery, Period, Step, StepWidth, TimeRange,
};
use tallymesh_protocol::time::{DAY_MS, Grain, HOUR_MS, MINUTE_MS, rfc3339};
use tokio::time::Instant;

use super::{metrics, standing};
use crate::App;
use crate::request::caller::Caller;

/// Maximum number of properties to examine. Each takes one query.
const LOOKED_MAX: usize = 12;
/// Number of concurrent queries.
const AT_ONCE: usize = 3;
/// Maximum number of values of a property to compare, and of suspects to report.
const VALUES_MAX: usize = 50;
const SUSPECTS_MAX: usize = 3;
/// Maximum length of a name or value, in bytes. Longer ones would not fit into the incident's
/// record.
const TEXT_BYTES_MAX: usize = 200;
/// Number of events to sample for their properties. A property that has a different value in most
/// of these events is treated as an id.
const SAMPLED: usize = 100;
/// Fields that every event may have besides its properties.
const FIELDS: [&str; 3] = ["source", "device_type", "country_code"];
/// Properties with these names need the prefix `properties.`, as the names alone mean fields of the
/// event.
const TAKEN: [&str; 8] =
    ["event", "event_name", "device", "country", "value", "user_id", "session_id", "anonymous_id"];
/// Time limit for starting further queries.
const TIME_MAX: Duration = Duration::from_secs(20);
/// How much of an incident to examine. Its start is more informative than the rest.
const AFTER_MS: i64 = 6 * HOUR_MS;
/// Maximum number of attempts to store a result. The node that judges the rule writes to the same
/// record.
const KEEP_TRIES: usize = 5;

/// How far back to search, and in which steps.
struct Scale {
    step: StepWidth,
    back_ms: i64,
    span: SearchSpan,
}

const SCALES: [Scale; 3] = [
    Scale {
        step: StepWidth::QuarterHour,
        back_ms: 2 * DAY_MS,
        span: SearchSpan { width: 12, day: Some(96) },
    },
    Scale { step: StepWidth::Hour, back_ms: 9 * DAY_MS, span: SearchSpan { width: 24, day: None } },
    Scale { step: StepWidth::Day, back_ms: 30 * DAY_MS, span: SearchSpan { width: 7, day: None } },
];

/// The events to search, and in which direction they deviate.
struct Search<'s> {
    app: &'s App,
    caller: &'s Caller,
    metric: String,
    filters: Vec<Filter>,
    side: Side,
    noticed_ms: i64,
    to_ms: i64,
    until: Instant,
}

/// Searches for the property values that explain an incident of a rule.
///
/// # Errors
/// The rule cannot be parsed; 403 for callers that may not read events.
pub async fn find(
    app: &App,
    caller: &Caller,
    rule: &Rule,
    incident: &Incident,
) -> Result<Cause, Problem> {
    let terms = rule.terms()?;
    let now_ms = app.now_ms();
    let (metric, mut filters) =
        match (&terms.followed, &terms.expression, terms.query.figures().into_iter().next()) {
            (Some(followed), ..) => followed
                .last()
                .map(|(name, filters)| (name.to_owned(), filters.to_vec()))
                .unwrap_or_default(),
            (None, None, Some(figure)) => (figure.metric, figure.filters),
            // For a PromQL expression, the first metric in it.
            _ => (metrics(rule).into_iter().next().unwrap_or_else(|| "*".to_owned()), Vec::new()),
        };
    if let ([only], 0) = (incident.groups.as_slice(), incident.more) {
        // If a single group is affected, only its events are searched.
        filters.extend(
            only.group.iter().map(|(name, value)| Filter::any_of(name.clone(), [value.clone()])),
        );
    }
    let ended_ms = incident
        .to_ms
        .unwrap_or(now_ms)
        .clamp(incident.from_ms + HOUR_MS, incident.from_ms + AFTER_MS);
    let search = Search {
        app,
        caller,
        metric,
        filters,
        side: terms.side(),
        noticed_ms: incident.from_ms,
        to_ms: Grain::Minute.floor(ended_ms.min(now_ms)),
        until: Instant::now() + TIME_MAX,
    };
    let dimensions = search.dimensions().await?;
    let mut found: Vec<(f64, Suspect)> = Vec::new();
    for scale in &SCALES {
        let work: Vec<_> =
            dimensions.iter().map(|dimension| search.best_suspect(dimension, scale)).collect();
        let answers: Vec<Result<Option<(f64, Suspect)>, Problem>> =
            futures::stream::iter(work).buffered(AT_ONCE).collect().await;
        // Ignores properties that cannot be queried.
        found.extend(answers.into_iter().filter_map(|answer| answer.ok().flatten()));
        if !found.is_empty() || Instant::now() >= search.until {
            break;
        }
    }
    found.sort_by(|(a, _), (b, _)| b.total_cmp(a));
    let most = found.first().map_or(0.0, |(off, _)| *off);
    let mut suspects = Vec::new();
    // Drop candidates that are much weaker than the best one: they merely correlate with it.
    for (_, suspect) in found.into_iter().take(SUSPECTS_MAX).filter(|(off, _)| *off > most / 3.0) {
        suspects.push(search.to_the_minute(suspect).await);
    }
    Ok(Cause { at_ms: now_ms, suspects, looked: dimensions })
}

impl Search<'_> {
    /// Returns the dimensions to search: the events' properties other than ids, followed by the
    /// fields that all events have.
    async fn dimensions(&self) -> Result<Vec<String>, Problem> {
        let mut pairs = vec![
            ("metric".to_owned(), self.metric.clone()),
            ("limit".to_owned(), SAMPLED.to_string()),
        ];
        pairs.extend(self.filters.iter().map(|filter| ("filter".to_owned(), filter.to_string())));
        let page = self.app.queries.events(self.caller, EventsQuery::parse(pairs)?).await?;
        let mut said: BTreeMap<String, (usize, BTreeSet<String>)> = BTreeMap::new();
        for properties in page.data.iter().filter_map(|event| event.properties.as_deref()) {
            let Ok(Value::Object(properties)) = serde_json::from_str(properties.get()) else {
                continue;
            };
            for (name, value) in properties {
                let (count, values) = said.entry(name).or_default();
                *count += 1;
                values.insert(value.to_string());
            }
        }
        let is_id = |count: usize, values: usize| count >= 20 && values * 3 > count * 2;
        let own = said.into_iter().filter(|(name, (count, values))| {
            name.len() <= TEXT_BYTES_MAX && !is_id(*count, values.len())
        });
        let own = own.map(|(name, _)| {
            if TAKEN.contains(&name.as_str()) { format!("properties.{name}") } else { name }
        });
        let is_free = |name: &String| !self.filters.iter().any(|filter| filter.dimension == *name);
        let own =
            own.filter(|name| !FIELDS.contains(&name.as_str())).take(LOOKED_MAX - FIELDS.len());
        Ok(own.chain(FIELDS.map(str::to_owned)).filter(is_free).collect())
    }

    /// Finds the value of a property that stands out most, with its significance.
    async fn best_suspect(
        &self,
        dimension: &str,
        scale: &Scale,
    ) -> Result<Option<(f64, Suspect)>, Problem> {
        let step_ms = scale.step.ms();
        let from_ms = (self.noticed_ms - scale.back_ms).div_euclid(step_ms) * step_ms;
        let (names, shares) =
            self.shares(dimension, scale.step, TimeRange { from_ms, to_ms: self.to_ms }).await?;
        let noticed = ((self.noticed_ms - from_ms) / step_ms) as usize;
        let Some(Outlier { value, step, off, now, expected }) =
            shares.outlier(self.side, scale.span, noticed)
        else {
            return Ok(None);
        };
        let Some(value) = names
            .into_iter()
            .nth(value)
            .filter(|value| value.as_ref().is_none_or(|text| text.len() <= TEXT_BYTES_MAX))
        else {
            return Ok(None);
        };
        let since_ms = from_ms + step as i64 * step_ms;
        Ok(Some((off, Suspect { dimension: dimension.to_owned(), value, since_ms, now, expected })))
    }

    /// Refines the start time of a suspected cause to the minute, if possible.
    async fn to_the_minute(&self, suspect: Suspect) -> Suspect {
        let Suspect { dimension, value, since_ms, .. } = &suspect;
        let range = TimeRange {
            from_ms: since_ms - 2 * HOUR_MS,
            to_ms: self.to_ms.min(since_ms + 2 * HOUR_MS),
        };
        let Ok((names, mut shares)) = self.shares(dimension, StepWidth::Minute, range).await else {
            return suspect;
        };
        let Some(place) = names.iter().position(|name| name == value) else { return suspect };
        shares.values = vec![shares.values.swap_remove(place)];
        let Some(found) =
            shares.outlier(self.side, SearchSpan { width: 60, day: None }, shares.all.len())
        else {
            return suspect;
        };
        let began_ms = range.from_ms + found.step as i64 * MINUTE_MS;
        // Moves the events between the old and the new start to the correct side of the start.
        let place = |ms: i64| (((ms - range.from_ms) / MINUTE_MS) as usize).min(shares.all.len());
        let (first, last) = (place(began_ms.min(*since_ms)), place(began_ms.max(*since_ms)));
        let between: f64 = shares.values[0][first..last].iter().sum();
        let now = if began_ms > *since_ms { suspect.now - between } else { suspect.now + between };
        Suspect { since_ms: began_ms, now: now.max(0.0), ..suspect }
    }

    /// Returns the number of events in each time step, per property value and in total.
    async fn shares(
        &self,
        dimension: &str,
        step: StepWidth,
        range: TimeRange,
    ) -> Result<(Vec<Option<String>>, Shares), Problem> {
        let query = |top: Option<usize>| MetricQuery {
            aggregates: vec![Aggregate::Count],
            step: Step::Every(step),
            group_by: vec![dimension.to_owned()],
            top,
            filters: self.filters.clone(),
            limit: ROWS_MAX,
            timeout_ms: Some(
                self.until.saturating_duration_since(Instant::now()).as_millis() as u64 + 1,
            ),
            refuses_gaps: true,
            ..MetricQuery::new(self.metric.clone(), Period::Between(range))
        };
        // Try without `top` first, because it needs an additional query to find the most frequent
        // values.
        let answer = match self.app.queries.run(self.caller, query(None)).await {
            Ok((_, answer)) if answer.cursor.is_none() => answer,
            _ => self.app.queries.run(self.caller, query(Some(VALUES_MAX))).await?.1,
        };
        let starts = (range.from_ms..range.to_ms).step_by(step.ms() as usize).map(rfc3339);
        let places: BTreeMap<String, usize> =
            starts.enumerate().map(|(place, start)| (start, place)).collect();
        let mut values: BTreeMap<Option<String>, Vec<f64>> = BTreeMap::new();
        let mut all = vec![0.0; places.len()];
        for row in answer.data.iter() {
            let place = row.time.as_ref().and_then(|time| places.get(time)).copied();
            let Some((place, count)) = place.zip(row.values.get("count").copied().flatten()) else {
                continue;
            };
            all[place] += count;
            if !row.rest {
                let value =
                    row.group.as_ref().and_then(|group| group.values().next().cloned()).flatten();
                values.entry(value).or_insert_with(|| vec![0.0; places.len()])[place] += count;
            }
        }
        let (names, values) = values.into_iter().unzip();
        Ok((names, Shares { values, all }))
    }
}

/// Stores the result with its incident. If that fails, the next request searches again.
pub async fn store(app: &App, caller: &Caller, rule: &str, incident: &str, cause: &Cause) {
    for _ in 0..KEEP_TRIES {
        let agreed = app.router.agreed();
        let (state, tenant) = (agreed.state(), caller.tenant.as_str());
        let Some(rule_version) =
            state.alerts.standing(tenant, rule).map(|known| known.rule_version)
        else {
            return;
        };
        let (from, mut standing) = standing(state, tenant, rule);
        let Some(of) = standing.incident_mut(incident) else { return };
        if of.cause.as_ref() == Some(cause) {
            return;
        }
        of.cause = Some(cause.clone());
        let body = standing.written(STANDING_BYTES_MAX).map(Into::into);
        let judged = Judged {
            tenant: caller.tenant.clone(),
            rule: rule.to_owned(),
            from,
            rule_version,
            body,
            messages: BTreeMap::new(),
        };
        // Only succeeds if the record has not changed since it was read.
        if app.router.decide(MetaCommand::Alerts(AlertsChange::Judged(vec![judged]))).await.is_err()
        {
            return;
        }
        app.router
            .has_heard(|state| {
                state.alerts.standing(tenant, rule).is_none_or(|known| known.version > from)
            })
            .await;
    }
}
