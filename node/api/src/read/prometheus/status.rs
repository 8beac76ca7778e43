//! Answers the other requests of Prometheus clients: health checks, the server's status and
//! version, formatting and parsing of expressions, and alert rules. Lists of things that do not
//! exist here, such as scrape targets, are empty.

use axum::extract::{Path, State};
use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::{Value, json};
use tallymesh_promql::Notes;
use tallymesh_promql::expression::{formatted, syntax_tree};
use tallymesh_promql::limits::{PROMQL_LOOKBACK_MS, PROMQL_SAMPLES_MAX};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::time::rfc3339;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::envelope::{Refusal, Success, success};
use super::request::Form;
use super::{FormParameters, PrometheusProblems};
use crate::alerts::prometheus as alerts;
use crate::caller::Caller;
use crate::config::Config;
use crate::promql::offload;
use crate::{AppState, unknown_path};

/// Number of metrics in `status/tsdb`; the same as in Prometheus.
const TOP: usize = 10;

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(get_buildinfo))
        .routes(routes!(get_status))
        .routes(routes!(get_other, post_other))
        .routes(routes!(get_greeting))
        .routes(routes!(get_state))
}

/// Other endpoints that Prometheus clients request.
#[derive(ToSchema)]
#[schema(as = PrometheusOther, rename_all = "snake_case")]
#[expect(dead_code, reason = "only the documentation needs it: the path is matched by hand")]
enum Other {
    Alertmanagers,
    Alerts,
    FormatQuery,
    Notifications,
    ParseQuery,
    QueryExemplars,
    Rules,
    ScrapePools,
    Targets,
}

/// A section of the server status.
#[derive(ToSchema)]
#[schema(as = PrometheusStatus, rename_all = "lowercase")]
#[expect(dead_code, reason = "only the documentation needs it: the path is matched by hand")]
enum Status {
    Config,
    Flags,
    RuntimeInfo,
    Tsdb,
    WalReplay,
}

/// The server state to check.
#[derive(ToSchema)]
#[schema(as = PrometheusState, rename_all = "lowercase")]
#[expect(dead_code, reason = "only the documentation needs it: the path is matched by hand")]
enum NodeState {
    Healthy,
    Ready,
}

/// Get other information
///
/// `format_query` formats the expression in `query`, and `parse_query` returns its syntax tree.
/// `rules` and `alerts` return this cluster's alert rules. The other endpoints return empty
/// results, like a Prometheus server with nothing to report.
#[utoipa::path(
    get, path = "/prometheus/api/v1/{what}", operation_id = "prometheus_other", tag = "prometheus",
    params(
        ("what" = inline(Other), Path, description = "What to return."),
        ("query" = Option<String>, Query, description = "A PromQL expression.")
    ),
    responses(
        (status = 200, description = "The result, in Prometheus format.", body = Object),
        PrometheusProblems
    ),
)]
async fn get_other(
    State(app): State<AppState>,
    caller: Caller,
    Path(what): Path<String>,
    uri: Uri,
    FormParameters(form): FormParameters,
) -> Result<Response, Refusal> {
    other(&app, &caller, &what, uri, form).await
}

/// Get other information (form)
#[utoipa::path(
    post,
    path = "/prometheus/api/v1/{what}",
    operation_id = "post_prometheus_other",
    tag = "prometheus",
    params(
        ("what" = inline(Other), Path, description = "What to return."),
        ("query" = Option<String>, Query, description = "A PromQL expression.")
    ),
    responses(
        (status = 200, description = "The result, in Prometheus format.", body = Object),
        PrometheusProblems
    ),
)]
async fn post_other(
    State(app): State<AppState>,
    caller: Caller,
    Path(what): Path<String>,
    uri: Uri,
    FormParameters(form): FormParameters,
) -> Result<Response, Refusal> {
    other(&app, &caller, &what, uri, form).await
}

async fn other(
    app: &AppState,
    caller: &Caller,
    what: &str,
    uri: Uri,
    form: Form,
) -> Result<Response, Refusal> {
    let data = match what {
        "format_query" | "parse_query" => {
            let (text, is_tree) = (form.expression()?.to_owned(), what == "parse_query");
            offload(
                move || {
                    if is_tree { syntax_tree(&text) } else { formatted(&text).map(Value::String) }
                },
            )
            .await??
        }
        // Every caller may use this route, but alerts need a permission of their own.
        "rules" if caller.may_see_alerts() => alerts::rules(app, caller),
        "alerts" if caller.may_see_alerts() => alerts::alerts(app, caller),
        "rules" => json!({"groups": []}),
        "alerts" => json!({"alerts": []}),
        "alertmanagers" => json!({"activeAlertmanagers": [], "droppedAlertmanagers": []}),
        "query_exemplars" | "notifications" => json!([]),
        "targets" => json!({"activeTargets": [], "droppedTargets": [], "droppedTargetCounts": {}}),
        "scrape_pools" => json!({"scrapePools": []}),
        _ => return Ok(unknown_path(uri).await.into_response()),
    };
    success(&form, data, Notes::default()).await
}

/// Get status information
///
/// Sections that do not apply to Tallymesh are empty.
#[utoipa::path(
    get,
    path = "/prometheus/api/v1/status/{what}",
    operation_id = "prometheus_status",
    tag = "prometheus",
    params(("what" = inline(Status), Path, description = "The status section to return.")),
    responses(
        (status = 200, description = "The status, in Prometheus format.", body = Object),
        PrometheusProblems
    ),
)]
async fn get_status(
    State(app): State<AppState>,
    caller: Caller,
    Path(what): Path<String>,
    uri: Uri,
    FormParameters(form): FormParameters,
) -> Result<Response, Refusal> {
    let data = match what.as_str() {
        "runtimeinfo" => runtime(&app),
        "flags" => flags(&app),
        "config" => json!({"yaml": "global:\n  scrape_interval: 1m\n  evaluation_interval: 1m\n"}),
        "tsdb" => series_counts(&app, &caller).await,
        "walreplay" => json!({"min": 0, "max": 0, "current": 0}),
        _ => return Ok(unknown_path(uri).await.into_response()),
    };
    success(&form, data, Notes::default()).await
}

/// Check that the Prometheus API is available
#[utoipa::path(
    get, path = "/prometheus/", operation_id = "prometheus_greeting", tag = "prometheus",
    responses(
        (status = 200, description = "A short message.", body = String, content_type = "text/plain"),
        PrometheusProblems
    ),
)]
async fn get_greeting() -> &'static str {
    "Tallymesh answers Prometheus' queries here: /prometheus/api/v1/query and the like, described \
     at /docs.\n"
}

/// Check health or readiness
#[utoipa::path(
    get, path = "/prometheus/-/{state}", operation_id = "prometheus_state", tag = "prometheus",
    params(("state" = inline(NodeState), Path, description = "`healthy` or `ready`.")),
    responses(
        (
            status = 200,
            description = "The node is healthy or ready.",
            body = String,
            content_type = "text/plain"
        ),
        PrometheusProblems
    ),
)]
async fn get_state(
    State(app): State<AppState>,
    Path(state): Path<String>,
    uri: Uri,
) -> Result<Response, Refusal> {
    match state.as_str() {
        "healthy" => Ok("Tallymesh is healthy.\n".into_response()),
        "ready" if app.life.is_draining() || !app.router.is_ready() => {
            let problem = Problem::new(
                ErrorCode::ShardUnavailable,
                "the node is not ready; /ready tells why",
            );
            Err(problem.into())
        }
        "ready" => Ok("Tallymesh is ready.\n".into_response()),
        _ => Ok(unknown_path(uri).await.into_response()),
    }
}

fn runtime(app: &AppState) -> Value {
    let started = rfc3339(app.now_ms() - app.monotonic().as_millis() as i64);
    json!({
        "startTime": started,
        "CWD": "",
        "reloadConfigSuccess": true,
        "lastConfigTime": started,
        "corruptionCount": 0,
        "goroutineCount": 0,
        "GOMAXPROCS": std::thread::available_parallelism().map_or(1, usize::from),
        "GOGC": "",
        "GODEBUG": "",
        "storageRetention": Config::of_cluster(&app.router.agreed()).retention.day.to_string(),
    })
}

/// Settings that influence how queries are answered.
fn flags(app: &AppState) -> Value {
    json!({
        "query.lookback-delta": format!("{}m", PROMQL_LOOKBACK_MS / 60_000),
        "query.max-samples": PROMQL_SAMPLES_MAX.to_string(),
        "query.max-concurrency": app.config.query.concurrency.to_string(),
        "query.timeout": format!("{}s", app.config.query.timeout.duration().as_secs_f64()),
        "storage.tsdb.retention.time": Config::of_cluster(&app.router.agreed())
            .retention.day.to_string(),
    })
}

async fn series_counts(app: &AppState, caller: &Caller) -> Value {
    let mut uses = app.router.metric_uses(&caller.tenant).await;
    let series: u64 = uses.iter().map(|metric| metric.keys).sum();
    uses.sort_by(|a, b| b.keys.cmp(&a.keys).then_with(|| a.metric.cmp(&b.metric)));
    let top: Vec<Value> = uses
        .iter()
        .take(TOP)
        .map(|metric| json!({"name": metric.metric, "value": metric.keys}))
        .collect();
    json!({
        "headStats": {
            "numSeries": series,
            "numLabelPairs": 0,
            "chunkCount": 0,
            "minTime": 0,
            "maxTime": app.now_ms()
        },
        "seriesCountByMetricName": top,
        "labelValueCountByLabelName": [],
        "memoryInBytesByLabelName": [],
        "seriesCountByLabelValuePair": [],
    })
}

/// Version information, in Prometheus format.
#[derive(Serialize, ToSchema)]
#[schema(as = PrometheusBuildInfo)]
struct BuildInfo {
    /// The Prometheus version whose API this one resembles. Grafana uses it to decide which
    /// requests it can send.
    version: &'static str,
    /// Version of this node.
    revision: &'static str,
    /// Always empty.
    branch: &'static str,
    /// Always empty.
    #[serde(rename = "buildUser")]
    build_user: &'static str,
    /// Always empty.
    #[serde(rename = "buildDate")]
    build_date: &'static str,
    /// Always empty.
    #[serde(rename = "goVersion")]
    go_version: &'static str,
}

/// Get build information
#[utoipa::path(
    get,
    path = "/prometheus/api/v1/status/buildinfo",
    operation_id = "prometheus_buildinfo",
    tag = "prometheus",
    responses(
        (
            status = 200,
            description = "The versions of the API and of this node.",
            body = Success<BuildInfo>
        ),
        PrometheusProblems
    ),
)]
async fn get_buildinfo() -> Result<Response, Refusal> {
    let info = BuildInfo {
        version: "2.42.0",
        revision: concat!("tallymesh-", env!("CARGO_PKG_VERSION")),
        branch: "",
        build_user: "",
        build_date: "",
        go_version: "",
    };
    success(&Form::default(), info, Notes::default()).await
}
