//! `/v1/replays`: recomputes the windows of a metric from stored raw events. `/v1/query/keep` first
//! defines a metric for a query, and then computes it for past events.

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::Uri;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::definition::MetricDefinition;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::prepared::metric_for;
use tallymesh_protocol::query::request::{MetricQuery, QueryParams};
use tallymesh_protocol::replay::Days;
use tallymesh_protocol::time::{DAY_MS, rfc3339};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::caller::Caller;
use crate::openapi::{ChangeProblems, KeepProblems, PageProblems, QueryParameters, RemoveProblems};
use crate::replay::begin::{bad, days_of, define_with_past, no_complete_day, plan, start};
use crate::replay::days::{DaySurvey, LeftOut};
use crate::replay::order::{self, Order, Stage};
use crate::request::query_pairs;
use crate::{AppState, HttpProblem, json_body};

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(list, begin)).routes(routes!(remove)).routes(routes!(keep))
}

/// Replays.
#[derive(Serialize, ToSchema)]
#[schema(as = Replays)]
struct List {
    /// The most recent replay of each metric, sorted by name.
    data: Vec<Replay>,
}

/// A replay, which recomputes the windows of a metric.
#[derive(Serialize, ToSchema)]
struct Replay {
    /// Name of the metric.
    metric: String,
    /// State of the replay.
    state: ReplayState,
    /// Days (UTC) that are recomputed.
    days: Vec<DayRange>,
    /// Days that are left unchanged, with the reason.
    left_out: Vec<DaysLeftOut>,
    /// Total number of events to read.
    events: u64,
    /// Number of events that count as `__other__`, because the metric's budget of keys ran out.
    other_events: u64,
    /// Number of events that have been read.
    read: u64,
    /// When it began. Null after a dry run.
    #[schema(required, format = DateTime)]
    began: Option<String>,
    /// When it ended. Null if it is still running.
    #[schema(required, format = DateTime)]
    ended: Option<String>,
    /// Why it failed. Null if it has not.
    #[schema(required)]
    failure: Option<String>,
    /// Why it is blocked: a file cannot be read. Null if it is not blocked.
    #[schema(required)]
    waits: Option<String>,
}

/// State of a replay. `planned` is the result of a dry run.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum ReplayState {
    /// The result of a dry run.
    Planned,
    Running,
    Done,
    Failed,
}

/// A range of UTC days, inclusive at both ends.
#[derive(Serialize, ToSchema)]
struct DayRange {
    /// The first day.
    #[schema(format = Date)]
    first: String,
    /// The last day.
    #[schema(format = Date)]
    last: String,
}

/// Days that cannot be recomputed.
#[derive(Serialize, ToSchema)]
struct DaysLeftOut {
    /// The first day, in UTC.
    #[schema(format = Date)]
    first: String,
    /// The last day, in UTC, inclusive.
    #[schema(format = Date)]
    last: String,
    /// Why they cannot be recomputed.
    why: String,
}

/// The metric and days to recompute.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ReplayRequest {
    /// Name of a defined metric.
    metric: String,
    /// The first day, as a date or any time on that day. By default, all days with events are
    /// included.
    from: Option<String>,
    /// End of the last day; now by default.
    to: Option<String>,
    /// Only return which days can be recomputed.
    #[serde(default)]
    dry_run: bool,
}

/// A metric that was created from a query.
#[derive(Serialize, ToSchema)]
struct KeptMetric {
    /// The metric's definition. Queries can use its name immediately.
    #[schema(value_type = Object)]
    definition: MetricDefinition,
    /// Progress of the backfill.
    replay: Replay,
}

fn date(time_ms: i64) -> String {
    rfc3339(time_ms).chars().take(10).collect()
}

fn last_of(days: &Days) -> String {
    date(days.to_ms - DAY_MS)
}

impl Replay {
    fn new(metric: &str, looked: &DaySurvey) -> Self {
        let range = |days: &Days| DayRange { first: date(days.from_ms), last: last_of(days) };
        let left = |left: &LeftOut| DaysLeftOut {
            first: date(left.days.from_ms),
            last: last_of(&left.days),
            why: left.why.clone(),
        };
        Self {
            metric: metric.to_owned(),
            state: ReplayState::Planned,
            days: looked.whole.iter().map(range).collect(),
            left_out: looked.left_out.iter().map(left).collect(),
            events: looked.events,
            other_events: 0,
            read: 0,
            began: None,
            ended: None,
            failure: None,
            waits: None,
        }
    }

    fn of(order: &Order, shards: u16) -> Self {
        let Order { days, left_out, events, began_ms, ended_ms, failure, .. } = order;
        let looked = DaySurvey { whole: days.clone(), left_out: left_out.clone(), events: *events };
        let state = match (ended_ms, failure) {
            (None, _) => ReplayState::Running,
            (Some(_), None) => ReplayState::Done,
            (Some(_), Some(_)) => ReplayState::Failed,
        };
        // The count of events read is only approximate: new events are read as well, and after a
        // change of leadership the progress of a shard may be unknown.
        let read =
            if order.has_all(shards, Stage::Ready) { *events } else { order.read().min(*events) };
        let (began, ended) = (Some(rfc3339(*began_ms)), ended_ms.map(rfc3339));
        let waits = order.wait_message();
        Self {
            state,
            other_events: order.overflow.values().sum(),
            read,
            began,
            ended,
            failure: failure.clone(),
            waits,
            ..Self::new(&order.definition.name, &looked)
        }
    }
}

/// List replays
#[utoipa::path(get, path = "/v1/replays", operation_id = "list_replays", tag = "catalogue",
    responses(
        (
            status = 200,
            description = "The last replay of each metric, with its progress.",
            body = List
        ),
        PageProblems
    ))]
async fn list(State(app): State<AppState>, caller: Caller) -> Json<List> {
    let orders = order::all(app.router.agreed().state(), &caller.tenant);
    let orders = orders.iter().filter(|order| order.back.is_none());
    Json(List { data: orders.map(|order| Replay::of(order, app.router.shards())).collect() })
}

/// Start a replay
///
/// Recomputes a metric's windows from the stored raw events, in the background. A day can be
/// recomputed only if all of its events are still stored; other days are listed and left unchanged.
/// Queries return the old values until all new values are ready.
#[utoipa::path(
    post,
    path = "/v1/replays",
    operation_id = "begin_replay",
    tag = "catalogue",
    request_body = ReplayRequest,
    responses(
        (status = 200, description = "The replay, or its plan for a dry run.", body = Replay),
        ChangeProblems
    ))]
async fn begin(
    State(app): State<AppState>,
    caller: Caller,
    body: Body,
) -> Result<Json<Replay>, HttpProblem> {
    let ReplayRequest { metric, from, to, dry_run } = json_body(body).await?;
    if !dry_run {
        app.router.prepare_change().await?;
    }
    let definitions = app.router.definitions_of(&caller.tenant);
    let Some(definition) = definitions
        .iter()
        .find(|known| known.definition.name == metric)
        .map(|known| known.definition.clone())
    else {
        let detail = format!(
            "there is no metric defined as `{metric}`; the metrics of events need no replay"
        );
        return Err(bad("metric", detail).into());
    };
    let days = days_of(&app.router, &caller, &metric, from, to).await?;
    let looked = plan(&app.router, &caller, &definition, days).await?;
    if dry_run {
        return Ok(Json(Replay::new(&metric, &looked)));
    }
    if looked.whole.is_empty() {
        return Err(no_complete_day(&looked).into());
    }
    let order = start(&app.router, &app.ids, &caller, definition, false, looked).await?;
    Ok(Json(Replay::of(&order, app.router.shards())))
}

/// Cancel or delete a replay
#[utoipa::path(
    delete,
    path = "/v1/replays/{metric}",
    operation_id = "remove_replay",
    tag = "catalogue",
    params(("metric" = String, Path, description = "Name of the metric.")),
    responses((status = 200, description = "The remaining replays.", body = List), RemoveProblems))]
async fn remove(
    State(app): State<AppState>,
    caller: Caller,
    Path(metric): Path<String>,
) -> Result<Json<List>, HttpProblem> {
    app.router.prepare_change().await?;
    // Deletions are orders, too. Of them, only a failed request to forget people may be given up.
    let may_go = order::find(app.router.agreed().state(), &caller.tenant, &metric)
        .is_some_and(|order| order.back.is_none() || order.has_failed_to_forget());
    let removed = may_go
        && order::remove(&app.router, &caller.author(), &caller.tenant, &metric)
            .await
            .map_err(|why| bad("metric", why))?;
    if !removed {
        return Err(Problem::new(ErrorCode::NotFound, format!("there is no replay of `{metric}`"))
            .field("metric")
            .into());
    }
    Ok(list(State(app), caller).await)
}

/// Turn a query into a metric
///
/// Defines a metric that can serve the query, unless one exists, and backfills it from the stored
/// raw events. Until the backfill completes, the query is served from raw events.
#[utoipa::path(post, path = "/v1/query/keep", operation_id = "keep_query", tag = "catalogue",
    params(
        QueryParameters,
        (
            "as" = Option<String>,
            Query,
            description = "Name of the metric. By default it is derived from the query."
        )
    ),
    responses(
        (
            status = 200,
            description = "The metric and its backfill progress.",
            body = KeptMetric
        ),
        KeepProblems
    ))]
async fn keep(
    State(app): State<AppState>,
    caller: Caller,
    uri: Uri,
) -> Result<Json<KeptMetric>, HttpProblem> {
    app.router.prepare_change().await?;
    let mut pairs = query_pairs(&uri)?;
    let name = pairs.extract_if(.., |(name, _)| name == "as").last().map(|(_, name)| name);
    let query = MetricQuery::parse(&QueryParams::from_pairs(pairs)?)?;
    let set = app.router.definitions_of(&caller.tenant);
    let mut definition = metric_for(&query, &set)?;
    app.queries.check_all_names(&caller, &query).await?;
    if let Some(name) = name {
        definition.name = name;
    }
    let order = define_with_past(&app.router, &app.ids, &caller, &definition).await?;
    Ok(Json(KeptMetric { definition, replay: Replay::of(&order, app.router.shards()) }))
}
