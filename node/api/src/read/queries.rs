//! `/v1/queries`: lists running queries on all nodes, and cancels them.

use axum::Json;
use axum::extract::{Path, State};
use serde::Serialize;
use tallymesh_cluster::services::queries::{QueryKind, QueryStatus};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::answer::ShardsAnswered;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::caller::{Caller, Scope};
use crate::openapi::{CancelProblems, PageProblems};
use crate::{AppState, HttpProblem};

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(list)).routes(routes!(cancel))
}

/// Running and queued queries.
#[derive(Serialize, ToSchema)]
struct RunningQueries {
    /// The queries, oldest first.
    data: Vec<RunningQuery>,
}

/// A running or queued query.
#[derive(Serialize, ToSchema)]
struct RunningQuery {
    /// Id for `DELETE /v1/queries/{id}`.
    id: String,
    /// Name of the node that received the query.
    node: String,
    /// Type of query.
    kind: Kind,
    /// The query: a query string of `/v1/query`, a path such as `/v1/events?…`, a PromQL
    /// expression, or an SQL statement.
    question: String,
    /// IP address of the client, or its /64 network for IPv6. Null for live queries, which several
    /// clients may share.
    #[schema(required)]
    client: Option<String>,
    /// Time since the query arrived, in milliseconds.
    age_ms: u64,
    /// Progress of the query. Each shard is counted once per part of the query. The counts are 0
    /// while the query is queued.
    shards: ShardsAnswered,
}

/// Type of query. `live` queries are re-evaluated after every change for as long as a client is
/// subscribed.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = QueryKind)]
enum Kind {
    Metric,
    PromQl,
    /// Evaluated again after every change, as long as somebody watches it.
    Live,
    Sql,
}

impl RunningQuery {
    fn new(node: &str, listed: QueryStatus) -> Self {
        Self {
            id: format!("{node}-{}", listed.number),
            node: node.to_owned(),
            kind: match listed.kind {
                QueryKind::Metric => Kind::Metric,
                QueryKind::PromQl => Kind::PromQl,
                QueryKind::Live => Kind::Live,
                QueryKind::Sql => Kind::Sql,
            },
            question: listed.question,
            client: listed.client.map(|address| address.to_string()),
            age_ms: listed.age_ms,
            shards: ShardsAnswered { asked: listed.asked, answered: listed.answered },
        }
    }
}

/// List running queries
///
/// Returns the queries on all reachable nodes. Live queries are listed for as long as a client is
/// subscribed.
#[utoipa::path(get, path = "/v1/queries", operation_id = "list_queries", tag = "query",
    responses(
        (
            status = 200,
            description = "Running and queued queries.",
            body = RunningQueries
        ),
        PageProblems
    ))]
async fn list(
    State(app): State<AppState>,
    caller: Caller,
) -> Result<Json<RunningQueries>, HttpProblem> {
    caller.may(Scope::Query)?;
    let here = (app.node_name(), app.router.queries().list(&caller.tenant));
    let all = app.router.queries_elsewhere(&caller.tenant).await.into_iter().chain([here]);
    let mut data: Vec<RunningQuery> = all
        .flat_map(|(node, listed)| {
            listed.into_iter().map(move |query| RunningQuery::new(&node, query))
        })
        .collect();
    data.sort_by_key(|query| std::cmp::Reverse(query.age_ms));
    Ok(Json(RunningQueries { data }))
}

/// The cancelled query.
#[derive(Serialize, ToSchema)]
struct CancelledQuery {
    /// Id of the query.
    id: String,
}

/// Cancel a query
///
/// Stops the query on every shard. Its client receives a `query_cancelled` error. A live query ends
/// for all of its subscribers.
#[utoipa::path(delete, path = "/v1/queries/{id}", operation_id = "cancel_query", tag = "query",
    params(("id" = String, Path, description = "Id of the query, as in `GET /v1/queries`.")),
    responses(
        (status = 200, description = "The query was cancelled.", body = CancelledQuery),
        CancelProblems
    ))]
async fn cancel(
    State(app): State<AppState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<CancelledQuery>, HttpProblem> {
    caller.may(Scope::Query)?;
    let ended =
        match id.rsplit_once('-').and_then(|(node, number)| Some((node, number.parse().ok()?))) {
            None => false,
            Some((node, number)) if node == app.node_name() => {
                app.router.queries().cancel(&caller.tenant, number)
            }
            Some((node, number)) => {
                app.router.cancel_elsewhere(&caller.tenant, node, number).await.unwrap_or_default()
            }
        };
    if ended {
        return Ok(Json(CancelledQuery { id }));
    }
    let shown: String = id.chars().take(200).collect();
    Err(Problem::new(ErrorCode::NotFound, format!("no query `{shown}` runs; it may have ended"))
        .field("id")
        .into())
}
