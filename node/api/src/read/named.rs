//! `/v1/named`: named queries. This module has the built-in ones, which are composed of ordinary
//! queries and return their receipt. All others are written in SQL ([`user_defined`]).

mod cache_headers;
mod openapi;
mod user_defined;

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use serde::Serialize;
use tallymesh_protocol::definition::{
    CompiledDefinition, DefinitionSet, FieldRef, MetricDefinition,
};
use tallymesh_protocol::error::{ErrorCode, Problem, nearest};
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::limits::{POINTS_PER_GROUP_MAX, ROWS_MAX};
use tallymesh_protocol::query::answer::{Answer, Receipt, Row, Rows};
use tallymesh_protocol::query::request::{
    Aggregate, Fill, MetricQuery, Order, Period, QueryParams, Step, StepWidth,
};
use tallymesh_protocol::time::{DAY_MS, HOUR_MS, MINUTE_MS};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::caller::Caller;
use crate::limits::LIVE_ROWS_MAX;
use crate::live::Subject;
use crate::openapi::{NAMED_PARAMETERS, NamedParameters, NamedProblems, NamedQueryAnswer};
use crate::query::QueryService;
use crate::request::{json as respond, query_pairs};
use crate::{AppState, HttpProblem};

/// How long a session counts as active after its last event.
const ACTIVE: Period = Period::Last { span_ms: 5 * MINUTE_MS };
/// Names of the built-in queries.
pub(crate) const NAMES: [&str; 4] = [
    NamedQuery::ALL[0].as_str(),
    NamedQuery::ALL[1].as_str(),
    NamedQuery::ALL[2].as_str(),
    NamedQuery::ALL[3].as_str(),
];

const FEATURE_EVENT: &str = "feature_used";
const FEATURE_DIMENSION: &str = "properties.feature";
const TOP_FEATURES: usize = 10;

const _: () = assert!(POINTS_PER_GROUP_MAX <= ROWS_MAX);

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(user_defined::list))
        .routes(routes!(openapi::get_document))
        .routes(routes!(get_named, user_defined::put_named, user_defined::remove_named))
        .routes(routes!(user_defined::versions))
}

/// A built-in query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ToSchema)]
#[schema(rename_all = "snake_case")]
enum NamedQuery {
    ActiveUsers,
    SignupFunnel,
    TopFeatures,
    ErrorRate,
}

impl NamedQuery {
    const ALL: [Self; 4] =
        [Self::ActiveUsers, Self::SignupFunnel, Self::TopFeatures, Self::ErrorRate];

    const fn as_str(self) -> &'static str {
        match self {
            Self::ActiveUsers => "active_users",
            Self::SignupFunnel => "signup_funnel",
            Self::TopFeatures => "top_features",
            Self::ErrorRate => "error_rate",
        }
    }

    const fn title(self) -> &'static str {
        match self {
            Self::ActiveUsers => "Sessions of the last five minutes, and minute by minute",
            Self::SignupFunnel => "Sign-ups begun and completed, by hour",
            Self::TopFeatures => "The ten features with the most users",
            Self::ErrorRate => "Errors as a share of all events, by minute",
        }
    }

    /// Time range if the request has none.
    const fn default_period(self) -> Period {
        let span_ms = match self {
            Self::ActiveUsers | Self::ErrorRate => HOUR_MS,
            Self::SignupFunnel | Self::TopFeatures => DAY_MS,
        };
        Period::Last { span_ms }
    }

    fn parse(text: &str) -> Result<Self, Problem> {
        Self::ALL.into_iter().find(|q| q.as_str() == text).ok_or_else(|| {
            let names = Self::ALL.map(Self::as_str);
            let shown: String = text.chars().take(200).collect();
            Problem::new(
                ErrorCode::NotFound,
                format!("there is no built-in query `{shown}`; there are {}", names.join(", ")),
            )
            .field("query")
            .did_you_mean(nearest(&shown, names))
        })
    }
}

/// The result of a built-in query.
#[derive(Serialize, ToSchema)]
pub(crate) struct NamedAnswer {
    /// Name of the query.
    #[schema(value_type = NamedQuery)]
    query: &'static str,
    /// The current value, if the query has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    now: Option<Now>,
    /// The rows.
    #[schema(value_type = Vec<Row>)]
    data: Rows,
    receipt: Receipt,
}

/// The current value: the fields of a row, with its own receipt.
#[derive(Serialize, ToSchema)]
struct Now {
    #[serde(flatten)]
    #[schema(value_type = Row)]
    row: Option<Row>,
    receipt: Receipt,
}

/// Run a named query
///
/// Most named queries are written in SQL. `/v1/named` lists their parameters, and with `format=csv`
/// they return a table. `Cache-Control` indicates how long the response may be cached.
///
/// The built-in queries have their own response format. `active_users`: distinct sessions in the
/// last 5 minutes and in each minute of the range. `signup_funnel`: started and completed sign-ups
/// by hour, and their ratio. `top_features`: the ten features with the most users. `error_rate`:
/// errors and total events by minute, and their ratio.
///
/// Their `ETag` depends only on the values and is the same on every node. With `cache=on`, a CDN
/// may cache the response for as long as `Cache-Control` allows.
#[utoipa::path(
    get,
    path = "/v1/named/{query}",
    tag = "query",
    params(
        ("query" = String, Path, description = "Name of the query.", example = "error_rate"),
        NamedParameters
    ),
    responses(
        (
            status = 200,
            description = "The result.",
            content((NamedQueryAnswer = "application/json"), (String = "text/csv"))
        ),
        (
            status = 304,
            description = "The result has not changed since the version in `If-None-Match`."
        ),
        NamedProblems,
    ),
)]
async fn get_named(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, HttpProblem> {
    if !NAMES.contains(&name.as_str()) {
        return Ok(user_defined::answer(&app, &caller, &name, query_pairs(&uri)?).await?);
    }
    let query = NamedQuery::parse(&name)?;
    caller.may_ask(query.as_str())?;
    let every_event = every_event(query, query_pairs(&uri)?)?;
    let ttl = every_event.may_be_cached.then(|| app.config.cache.ttl.duration());
    let (now, answer) = answer(&app.queries, &caller, query, every_event, app.now_ms()).await?;
    let Receipt { shards, archived, lost, .. } = &answer.receipt;
    let numbers = (now.as_ref().map(|now| &now.row), &answer.data, shards, archived, lost);
    let kept = cache_headers::CacheHeaders::new(&numbers, &answer.receipt, ttl)?;
    if kept.is_known(&headers) {
        return Ok(kept.not_modified());
    }
    let answer =
        NamedAnswer { query: query.as_str(), now, data: answer.data, receipt: answer.receipt };
    Ok(kept.with(respond(&answer)))
}

async fn answer(
    service: &QueryService,
    caller: &Caller,
    query: NamedQuery,
    every_event: MetricQuery,
    now_ms: i64,
) -> Result<Found, Problem> {
    let asked = NamedRequest { service, caller, every_event, now_ms };
    let found = match query {
        NamedQuery::ActiveUsers => active_users(&asked).await,
        NamedQuery::TopFeatures => top_features(&asked).await,
        NamedQuery::SignupFunnel => ratio(&asked, &SIGNUP_FUNNEL).await,
        NamedQuery::ErrorRate => ratio(&asked, &ERROR_RATE).await,
    };
    found.map_err(about_range)
}

/// Returns the subject of a live query. `text` is the part of a URL after `/v1/named/`.
///
/// # Errors
/// Like `GET /v1/named/{query}`, except for errors that only a shard can find.
pub(super) fn watched(
    service: &QueryService,
    caller: &Caller,
    text: &str,
) -> Result<Subject, Problem> {
    let (name, said) = text.split_once('?').unwrap_or((text, ""));
    let query = NamedQuery::parse(name)?;
    caller.may_ask(query.as_str())?;
    if query == NamedQuery::TopFeatures && caller.is_for_some_metrics() {
        // The node evaluates live queries with full access. If a different metric is later used to
        // count features, the key might not be allowed to see that metric.
        let detail = "this key is restricted to some metrics: it cannot watch `top_features`, \
                      whose metric may change";
        return Err(Problem::new(ErrorCode::Forbidden, detail).field("named"));
    }
    let said =
        form_urlencoded::parse(said.as_bytes()).into_owned().filter(|(name, _)| name != "key");
    // The filters of a restricted key make this a different query, which is shared only with keys
    // that have the same filters.
    let query_of_all = caller.narrowed(every_event(query, said.collect())?)?;
    if query == NamedQuery::TopFeatures && caller.is_narrowed() {
        // With its full access, the node would read raw events for a filter that the metric lacks.
        let now_ms = service.now_ms();
        let asked = NamedRequest { service, caller, every_event: query_of_all.clone(), now_ms };
        if let Ok(features) = features_query(&asked) {
            service.prepare(caller, features, now_ms)?;
        }
    }
    Ok(Subject { ready_made: Some(query.as_str()), ..query_of_all.into() })
}

/// The answer to a live query. The current value, if there is one, becomes a row without a time.
///
/// # Errors
/// Like `GET /v1/named/{query}`; 422 if there are too many rows for a live query.
pub(super) async fn answer_watched(
    service: &QueryService,
    caller: &Caller,
    name: &str,
    every_event: MetricQuery,
    now_ms: i64,
) -> Result<Answer, Problem> {
    let (now, mut answer) =
        answer(service, caller, NamedQuery::parse(name)?, every_event, now_ms).await?;
    if answer.data.len() >= LIVE_ROWS_MAX {
        let detail = "too many rows for a live query: use a shorter `range`";
        return Err(Problem::new(ErrorCode::BadParameter, detail)
            .field("range")
            .limit(LIVE_ROWS_MAX as u64));
    }
    if let Some(row) = now.and_then(|now| now.row) {
        answer.data.to_mut().insert(0, row);
    }
    Ok(answer)
}

/// Builds the query that counts all events, with the time range and options of the request. Each
/// built-in query is derived from it. The limit is set so that no row is left out.
fn every_event(query: NamedQuery, pairs: Vec<(String, String)>) -> Result<MetricQuery, Problem> {
    if let Some((name, _)) = pairs
        .iter()
        .find(|(name, value)| !value.is_empty() && !NAMED_PARAMETERS.contains(&name.as_str()))
    {
        let detail = format!(
            "`{}` has no parameter `{name}`; there are {}",
            query.as_str(),
            NAMED_PARAMETERS.join(", ")
        );
        return Err(Problem::new(ErrorCode::BadParameter, detail)
            .field(name.as_str())
            .did_you_mean(nearest(name, NAMED_PARAMETERS)));
    }
    let said = QueryParams::from_pairs(pairs.into_iter().filter(|(_, value)| !value.is_empty()))?;
    MetricQuery { limit: ROWS_MAX, ..MetricQuery::new("*", query.default_period()) }.with(&said)
}

/// Rewrites errors about the step. The client cannot choose it in these queries, only the range.
fn about_range(mut problem: Problem) -> Problem {
    if problem.field.as_deref() == Some("step") {
        problem.field = Some("range".to_owned());
        problem.suggested_step = None;
        problem.detail.push_str(". The step of this query is fixed: use a shorter `range`");
    }
    problem
}

/// A request for a built-in query: its caller, its parameters and its time.
struct NamedRequest<'a> {
    service: &'a QueryService,
    caller: &'a Caller,
    every_event: MetricQuery,
    now_ms: i64,
}

impl NamedRequest<'_> {
    async fn run(&self, query: MetricQuery) -> Result<Answer, Problem> {
        self.service.run_at(self.caller, query, self.now_ms).await.map(|(_, answer)| answer)
    }

    /// Returns the key's filters plus `more`. A live query already contains the key's filters.
    fn filters_and(&self, more: Option<Filter>) -> Vec<Filter> {
        self.every_event.filters.iter().cloned().chain(more).collect()
    }
}

type Found = (Option<Now>, Answer);

/// Distinct sessions of the last minutes, and of each minute of the range.
async fn active_users(asked: &NamedRequest<'_>) -> Result<Found, Problem> {
    let sessions =
        MetricQuery { aggregates: vec![Aggregate::Sessions], ..asked.every_event.clone() };
    let now = MetricQuery { period: ACTIVE, ..sessions.clone() };
    let by_minute = asked
        .run(MetricQuery { step: Step::Every(StepWidth::Minute), fill: Fill::Zero, ..sessions })
        .await?;
    let now = asked.run(now).await?;
    Ok((Some(Now { row: now.data.first().cloned(), receipt: now.receipt }), by_minute))
}

/// The count of one kind of event divided by the count of another, for each step.
struct Ratio {
    step: StepWidth,
    part: Count,
    whole: Count,
    /// Name of the ratio. It is null if the divisor is 0 or a shard is missing.
    label: &'static str,
}

struct Count {
    label: &'static str,
    /// Name of the event; `None` for all events.
    event: Option<&'static str>,
}

impl Ratio {
    /// Builds a query that filters all events by name. Unlike a query for the event's own metric,
    /// it returns 0 if there have been no such events yet.
    fn query(&self, count: &Count, asked: &NamedRequest<'_>) -> MetricQuery {
        let filter = |event: &str| Filter::any_of("event", [Some(event.to_owned())]);
        let filters = asked.filters_and(count.event.map(filter));
        MetricQuery {
            step: Step::Every(self.step),
            fill: Fill::Zero,
            filters,
            ..asked.every_event.clone()
        }
    }
}

const SIGNUP_FUNNEL: Ratio = Ratio {
    step: StepWidth::Hour,
    part: Count { label: "completed", event: Some("signup_completed") },
    whole: Count { label: "started", event: Some("signup_started") },
    label: "conversion",
};

const ERROR_RATE: Ratio = Ratio {
    step: StepWidth::Minute,
    part: Count { label: "errors", event: Some("error_occurred") },
    whole: Count { label: "events", event: None },
    label: "error_rate",
};

async fn ratio(asked: &NamedRequest<'_>, ratio: &Ratio) -> Result<Found, Problem> {
    let query = ratio.query(&ratio.whole, asked);
    let answer = asked
        .service
        .run_cached_composite(
            asked.caller,
            ratio.label,
            query,
            asked.now_ms,
            Box::pin(evaluate_ratio(asked, ratio)),
        )
        .await?;
    Ok((None, answer))
}

async fn evaluate_ratio(asked: &NamedRequest<'_>, ratio: &Ratio) -> Result<Answer, Problem> {
    let count = async |count: &Count| {
        asked.run(MetricQuery { may_be_cached: false, ..ratio.query(count, asked) }).await
    };
    // The numerator is read first, so events that arrive in between can only increase the
    // denominator.
    let part = count(&ratio.part).await?;
    let mut whole = count(&ratio.whole).await?;
    // If shards or files are missing, the two counts may lack different ones and cannot be divided.
    let may_divide = part.receipt.has_read_all() && whole.receipt.has_read_all();
    let counted = |row: &Row| row.values.get("count").copied().flatten();
    let mut parts: BTreeMap<Option<String>, Option<f64>> =
        part.data.iter().map(|row| (row.time.clone(), counted(row))).collect();
    for row in whole.data.to_mut() {
        let (all, some) = (counted(row), parts.remove(&row.time).flatten());
        let rate =
            some.zip(all).filter(|(_, all)| may_divide && *all > 0.0).map(|(some, all)| some / all);
        row.values = [(ratio.part.label, some), (ratio.whole.label, all), (ratio.label, rate)]
            .into_iter()
            .map(|(label, value)| (label.to_owned(), value))
            .collect();
    }
    whole.receipt = part.receipt.then(whole.receipt);
    Ok(whole)
}

/// Asks for features in order of their number of users. Events without a feature are left out.
fn features_query(asked: &NamedRequest<'_>) -> Result<MetricQuery, Problem> {
    let agreed = asked.service.agreed();
    let definitions = agreed.definitions_of(&asked.caller.tenant);
    let Some(by_feature) = definitions.of_event(FEATURE_EVENT).find(|d| counts_features(d)) else {
        return Err(asked.service.at_this_node(no_feature_metric(definitions)));
    };
    let named = Filter::none_of(FEATURE_DIMENSION, [None]);
    Ok(MetricQuery {
        metric: by_feature.definition.name.clone(),
        aggregates: vec![Aggregate::Users, Aggregate::Count],
        group_by: vec![FEATURE_DIMENSION.to_owned()],
        filters: asked.filters_and(Some(named)),
        order: Order::ValueDescending,
        limit: TOP_FEATURES,
        ..asked.every_event.clone()
    })
}

async fn top_features(asked: &NamedRequest<'_>) -> Result<Found, Problem> {
    let mut answer = asked.run(features_query(asked)?).await?;
    for row in answer.data.to_mut() {
        // Always call the dimension `feature`, however the definition spells its name.
        row.group = row.group.take().map(|group| {
            group.into_values().map(|feature| ("feature".to_owned(), feature)).collect()
        });
    }
    Ok((None, answer))
}

/// Whether a metric counts all `feature_used` events, no others, and has the feature as a
/// dimension.
fn counts_features(definition: &CompiledDefinition) -> bool {
    definition.definition.event.iter().all(|e| e == FEATURE_EVENT)
        && definition.filters.is_empty()
        && definition.dimensions.contains(&FieldRef::parse(FEATURE_DIMENSION))
}

fn no_feature_metric(definitions: &DefinitionSet) -> Problem {
    let free = ["feature_usage", "features_used", "top_features"]
        .into_iter()
        .find(|name| definitions.get(name).is_none());
    let name = free.unwrap_or("feature_used_by_feature");
    let definition = MetricDefinition {
        name: name.to_owned(),
        event: vec![FEATURE_EVENT.to_owned()],
        dimensions: vec!["feature".to_owned()],
        value: "value".to_owned(),
        filter: Vec::new(),
        description: String::new(),
    };
    let detail = format!(
        "no metric counts `{FEATURE_EVENT}` by `{FEATURE_DIMENSION}`. Define one to count the \
         events that arrive from then on: {}",
        definition.curl()
    );
    Problem::new(ErrorCode::UnknownDimension, detail).field("query")
}
