//! `/iceberg`: the read-only part of Apache Iceberg's REST catalogue. Each tenant is a namespace,
//! and a key only sees its own.

use axum::extract::{Path, State};
use axum::http::header::USER_AGENT;
use axum::http::{HeaderMap, Method, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use hyper::ext::ReasonPhrase;
use serde_json::{Map, Value, json};
use tallymesh_protocol::error::{ErrorCode, Problem, nearest};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::caller::Caller;
use crate::config::tables::{TABLES, TableName};
use crate::openapi::{FoundProblems, PageProblems, TableProblems};
use crate::request::query_pairs;
use crate::{AppState, HttpProblem};

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(get_config))
        .routes(routes!(list_namespaces))
        .routes(routes!(get_namespace))
        .routes(routes!(list_tables))
        .routes(routes!(get_table))
        .routes(routes!(list_views))
}

/// The supported endpoints, for clients that ask for them.
const ENDPOINTS: [&str; 6] = [
    "GET /v1/{prefix}/namespaces",
    "GET /v1/{prefix}/namespaces/{namespace}",
    "HEAD /v1/{prefix}/namespaces/{namespace}",
    "GET /v1/{prefix}/namespaces/{namespace}/tables",
    "GET /v1/{prefix}/namespaces/{namespace}/tables/{table}",
    "HEAD /v1/{prefix}/namespaces/{namespace}/tables/{table}",
];

/// Get the catalogue's configuration
///
/// The first request that an Iceberg client makes. Configure clients with the node's URL and the
/// path `/iceberg`, as printed by `tallymesh lake url`.
#[utoipa::path(
    get,
    path = "/iceberg/v1/config",
    operation_id = "get_catalogue",
    tag = "tables",
    responses(
        (
            status = 200,
            description = "File access settings and the supported endpoints.",
            body = Object
        ),
        PageProblems
    )
)]
async fn get_config(State(app): State<AppState>, headers: HeaderMap) -> Json<Value> {
    // DuckDB 2.0 makes a secret of nothing but this region, and prefers it to the user's own. Java
    // clients need the region under this name.
    let is_duckdb = headers.get(USER_AGENT).is_some_and(|it| it.as_bytes().starts_with(b"duckdb/"));
    // DuckDB ignores its own credentials for the bucket if a table has a configuration. So the
    // access settings are only sent here, not with each table.
    let defaults: Map<String, Value> = app
        .tables
        .access()
        .into_iter()
        .filter(|(name, _)| !(is_duckdb && *name == "client.region"))
        .map(|(name, value)| (name.to_owned(), json!(value)))
        // Java clients that ignore `endpoints` would post a report after each scan, and log that
        // it was refused.
        .chain([("rest-metrics-reporting-enabled".to_owned(), json!("false"))])
        .collect();
    Json(json!({"defaults": defaults, "overrides": {}, "endpoints": ENDPOINTS}))
}

/// List namespaces
///
/// There is a single namespace: the key's tenant. It has no child namespaces.
#[utoipa::path(
    get,
    path = "/iceberg/v1/namespaces",
    operation_id = "list_namespaces",
    tag = "tables",
    responses((status = 200, description = "The namespace.", body = Object), PageProblems)
)]
async fn list_namespaces(caller: Caller, uri: Uri) -> Result<Json<Value>, HttpProblem> {
    let is_below =
        query_pairs(&uri)?.iter().any(|(name, value)| name == "parent" && !value.is_empty());
    let all = if is_below { Vec::new() } else { vec![[caller.tenant.as_str()]] };
    Ok(Json(json!({"namespaces": all})))
}

fn check(caller: &Caller, namespace: &str) -> Result<(), Problem> {
    if namespace == caller.tenant.as_str() {
        return Ok(());
    }
    let shown: String = namespace.chars().take(100).collect();
    let detail = format!(
        "there is no namespace `{shown}` for this key; its namespace is its tenant, `{}`",
        caller.tenant
    );
    Err(Problem::new(ErrorCode::NotFound, detail).field("namespace"))
}

/// Get a namespace
#[utoipa::path(
    get,
    path = "/iceberg/v1/namespaces/{namespace}",
    operation_id = "get_namespace",
    tag = "tables",
    params(("namespace" = String, Path, description = "Name of the tenant.")),
    responses((status = 200, description = "The namespace exists.", body = Object), FoundProblems))]
async fn get_namespace(
    caller: Caller,
    Path(namespace): Path<String>,
) -> Result<Json<Value>, HttpProblem> {
    check(&caller, &namespace)?;
    Ok(Json(json!({"namespace": [namespace], "properties": {}})))
}

/// List tables
#[utoipa::path(
    get,
    path = "/iceberg/v1/namespaces/{namespace}/tables",
    operation_id = "list_tables",
    tag = "tables",
    params(("namespace" = String, Path, description = "Name of the tenant.")),
    responses(
        (
            status = 200,
            description = "The tables: counts by minute, hour and day, and events.",
            body = Object
        ),
        FoundProblems
    ))]
async fn list_tables(
    caller: Caller,
    Path(namespace): Path<String>,
) -> Result<Json<Value>, HttpProblem> {
    check(&caller, &namespace)?;
    let all: Vec<Value> =
        TABLES.iter().map(|(name, _)| json!({"namespace": [namespace], "name": name})).collect();
    Ok(Json(json!({"identifiers": all})))
}

/// List views
///
/// Always returns an empty list. Provided because some clients request it.
#[utoipa::path(
    get,
    path = "/iceberg/v1/namespaces/{namespace}/views",
    operation_id = "list_views",
    tag = "tables",
    params(("namespace" = String, Path, description = "Name of the tenant.")),
    responses((status = 200, description = "An empty list.", body = Object), FoundProblems))]
async fn list_views(
    caller: Caller,
    Path(namespace): Path<String>,
) -> Result<Json<Value>, HttpProblem> {
    check(&caller, &namespace)?;
    Ok(Json(json!({"identifiers": []})))
}

/// Get a table
///
/// Returns a table's metadata, including the locations of its files, which clients read directly.
/// The table contains each event once and is current to within a minute or two. If it has not been
/// requested recently, it is written first. This takes a few seconds and may fail with status 503,
/// in which case you should retry. DuckDB before 1.5.2 is refused, because it would skip rows.
#[utoipa::path(
    get,
    path = "/iceberg/v1/namespaces/{namespace}/tables/{table}",
    operation_id = "get_table",
    tag = "tables",
    params(
        ("namespace" = String, Path, description = "Name of the tenant."),
        (
            "table" = String,
            Path,
            description = "`rollups_1m`, `rollups_1h`, `rollups_1d` or `events`."
        )
    ),
    responses((status = 200, description = "The table's metadata.", body = Object), TableProblems))]
async fn get_table(
    State(app): State<AppState>,
    caller: Caller,
    method: Method,
    headers: HeaderMap,
    Path((namespace, table)): Path<(String, String)>,
) -> Result<Response, HttpProblem> {
    check(&caller, &namespace)?;
    let Some(name) = TableName::new(&caller.tenant, &table) else {
        let shown: String = table.chars().take(100).collect();
        let guess = nearest(&shown, TABLES.map(|(name, _)| name));
        return Err(Problem::new(ErrorCode::NotFound, format!("there is no table `{shown}`"))
            .field("table")
            .did_you_mean(guess)
            .into());
    };
    if method == Method::HEAD {
        // A `HEAD` request only confirms that the table exists.
        return Ok(Json(json!({})).into_response());
    }
    if headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok()).is_some_and(skips_nulls) {
        let problem = HttpProblem::from(Problem::new(ErrorCode::BadRequest, OLD_DUCKDB));
        // DuckDB 1.4 shows nothing but the status line.
        let reason = ReasonPhrase::from_static(OLD_DUCKDB.as_bytes());
        return Ok((Extension(reason), problem).into_response());
    }
    let published = app.tables.load(&name).await?;
    Ok(Json(json!({"metadata-location": published.location, "metadata": published.metadata, "config": {}})).into_response())
}

const OLD_DUCKDB: &str = "DuckDB before 1.5.2 finds no rows for IS NULL in these tables: upgrade \
                          it, or accept that with custom_user_agent='accept-null-bug'";

/// Whether a client takes a file without null counts for one without nulls, and has not accepted
/// that (duckdb-iceberg issue 782). The counts are optional, and shards do not keep them.
fn skips_nulls(user_agent: &str) -> bool {
    let Some(rest) = user_agent.strip_prefix("duckdb/v") else { return false };
    let numbers = rest.split(|c: char| !c.is_ascii_digit()).take(3);
    let version: Vec<u32> = numbers.map_while(|number| number.parse().ok()).collect();
    // Builds from source call themselves 0.0.1.
    matches!(version[..], [1, minor, patch] if (minor, patch) < (5, 2))
        && !rest.contains("accept-null-bug")
}
