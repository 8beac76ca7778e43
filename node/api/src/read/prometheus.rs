//! `/prometheus/api/v1/*`: the part of Prometheus' HTTP API that Grafana's data source and
//! `promtool query` need.
//!
//! `tallymesh_promql` parses and evaluates expressions; `tallymesh_node_services::query::promql`
//! and `lookup` send the queries to the shards. `ops/grafana/README.md` says how PromQL applies to
//! events.

mod encoding;
mod envelope;
mod lookup;
mod request;
mod status;

use std::collections::BTreeMap;

use axum::extract::{FromRequest, Path, Request, State};
use axum::http::Method;
use axum::response::Response;
use bytes::Bytes;
use tallymesh_promql::evaluate::{Series, Value};
use tallymesh_promql::grid::Grid;
use tallymesh_promql::{Failure, Notes};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use self::encoding::takes_gzip;
pub(crate) use self::envelope::ErrorBody;
use self::envelope::{QueryData, Refusal, Success, success};
use self::lookup::Metadata;
use self::request::Form;
use crate::caller::Caller;
use crate::openapi::{
    PrometheusInstant, PrometheusLabels, PrometheusMetadata, PrometheusProblems, PrometheusRange,
    PrometheusSeries,
};
use crate::promql::{Outcome, answer};
use crate::{App, AppState, small_body};

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(get_query, post_query))
        .routes(routes!(get_query_range, post_query_range))
        .routes(routes!(get_labels, post_labels))
        .routes(routes!(get_label_values))
        .routes(routes!(get_series, post_series))
        .routes(routes!(get_metadata))
        .merge(status::router())
}

/// Form-encoded query parameters. They can also be passed in the URL.
#[derive(ToSchema)]
#[schema(as = PrometheusQueryForm)]
#[expect(dead_code, reason = "only the documentation needs it: forms are parsed by hand")]
struct QueryForm {
    /// The PromQL expression.
    query: String,
    /// Evaluation time, for `query`: unix seconds or RFC 3339. Defaults to now.
    #[schema(nullable = false)]
    time: Option<String>,
    /// Start of the time range, for `query_range`.
    #[schema(nullable = false)]
    start: Option<String>,
    /// End of the time range, inclusive, for `query_range`.
    #[schema(nullable = false)]
    end: Option<String>,
    /// Interval between two evaluations, for `query_range`: seconds, or a duration such as `5m`.
    #[schema(nullable = false)]
    step: Option<String>,
    /// Maximum duration of the query: seconds, or a duration such as `10s`.
    #[schema(nullable = false)]
    timeout: Option<String>,
}

/// Form-encoded lookup parameters. They can also be passed in the URL.
#[derive(ToSchema)]
#[schema(as = PrometheusLookupForm)]
#[expect(dead_code, reason = "only the documentation needs it: forms are parsed by hand")]
struct LookupForm {
    /// Series selectors. Series that match any of them are included.
    #[schema(rename = "match[]")]
    matches: Vec<String>,
    /// Start of the time range: unix seconds or RFC 3339.
    #[schema(nullable = false)]
    start: Option<String>,
    /// End of the time range: unix seconds or RFC 3339.
    #[schema(nullable = false)]
    end: Option<String>,
    /// Maximum number of results; 0 means all.
    #[schema(nullable = false)]
    limit: Option<String>,
}

/// Parameters of a request: from its URL, and with `POST` also from its body.
struct FormParameters(Form);

impl FromRequest<AppState> for FormParameters {
    type Rejection = Refusal;

    async fn from_request(request: Request, _: &AppState) -> Result<Self, Refusal> {
        let (head, body) = request.into_parts();
        let body = if head.method == Method::POST { small_body(body).await? } else { Bytes::new() };
        let mut form = Form::read(head.uri.query().unwrap_or_default(), &body);
        form.takes_gzip = takes_gzip(&head.headers);
        Ok(Self(form))
    }
}

/// Run an instant PromQL query
///
/// Metrics are event names and defined metrics, and each event is a sample. Ranges end at the last
/// full minute. `increase` and `rate` are exact, with no extrapolation. A plain selector returns
/// the events in the last 5 minutes.
#[utoipa::path(
    get,
    path = "/prometheus/api/v1/query",
    operation_id = "prometheus_query",
    tag = "prometheus",
    params(PrometheusInstant),
    responses(
        (status = 200, description = "The result.", body = Success<QueryData>), PrometheusProblems
    ),
)]
async fn get_query(
    State(app): State<AppState>,
    caller: Caller,
    FormParameters(form): FormParameters,
) -> Result<Response, Refusal> {
    instant(&app, &caller, &form).await
}

/// Run an instant PromQL query (form)
#[utoipa::path(
    post,
    path = "/prometheus/api/v1/query",
    operation_id = "post_prometheus_query",
    tag = "prometheus",
    request_body(
        content = QueryForm,
        content_type = "application/x-www-form-urlencoded",
        description = "The same parameters as for `GET`."
    ),
    responses(
        (status = 200, description = "The result.", body = Success<QueryData>), PrometheusProblems
    ),
)]
async fn post_query(
    State(app): State<AppState>,
    caller: Caller,
    FormParameters(form): FormParameters,
) -> Result<Response, Refusal> {
    instant(&app, &caller, &form).await
}

/// Run a PromQL range query
///
/// Evaluates the expression at `start` and then every `step` until `end`. A plain selector returns
/// the events in the step preceding each point.
#[utoipa::path(
    get,
    path = "/prometheus/api/v1/query_range",
    operation_id = "prometheus_query_range",
    tag = "prometheus",
    params(PrometheusRange),
    responses(
        (status = 200, description = "The result, which is a matrix.", body = Success<QueryData>),
        PrometheusProblems
    ),
)]
async fn get_query_range(
    State(app): State<AppState>,
    caller: Caller,
    FormParameters(form): FormParameters,
) -> Result<Response, Refusal> {
    range(&app, &caller, &form).await
}

/// Run a PromQL range query (form)
#[utoipa::path(
    post,
    path = "/prometheus/api/v1/query_range",
    operation_id = "post_prometheus_query_range",
    tag = "prometheus",
    request_body(
        content = QueryForm,
        content_type = "application/x-www-form-urlencoded",
        description = "The same parameters as for `GET`."
    ),
    responses(
        (status = 200, description = "The result, which is a matrix.", body = Success<QueryData>),
        PrometheusProblems
    ),
)]
async fn post_query_range(
    State(app): State<AppState>,
    caller: Caller,
    FormParameters(form): FormParameters,
) -> Result<Response, Refusal> {
    range(&app, &caller, &form).await
}

async fn instant(app: &App, caller: &Caller, form: &Form) -> Result<Response, Refusal> {
    let expression = form.expression()?;
    let grid = form.instant(app.now_ms())?;
    let time_ms = grid.times_ms.first().copied().unwrap_or_default();
    let (outcome, notes) =
        answer(&app.queries, caller, expression, grid, form.timeout_ms()?).await?;
    let data = match outcome {
        Outcome::Text(text) => QueryData::text(text, time_ms),
        Outcome::Value(Value::Scalar(values)) => {
            QueryData::scalar(values.first().copied().unwrap_or(f64::NAN), time_ms)
        }
        Outcome::Value(Value::Vector(series)) => QueryData::vector(series, time_ms),
        Outcome::Samples(series, times_ms) => QueryData::matrix(series, &times_ms),
    };
    success(form, data, notes).await
}

async fn range(app: &App, caller: &Caller, form: &Form) -> Result<Response, Refusal> {
    let (expression, grid) = (form.expression()?, form.range()?);
    let Grid { times_ms, .. } = grid.clone();
    let (outcome, notes) =
        answer(&app.queries, caller, expression, grid, form.timeout_ms()?).await?;
    let series = match outcome {
        Outcome::Text(_) => {
            return Err(Failure::bad_data(
                "a range query cannot return a string; use a scalar or a vector",
            )
            .into());
        }
        Outcome::Samples(..) => {
            let detail = "a range query cannot return a range vector; use an instant query \
                          (`query`), or apply rate, increase or an ..._over_time function";
            return Err(Failure::bad_data(detail).into());
        }
        Outcome::Value(Value::Scalar(values)) => {
            vec![Series { labels: BTreeMap::new(), values: values.into_iter().map(Some).collect() }]
        }
        Outcome::Value(Value::Vector(series)) => series,
    };
    success(form, QueryData::matrix(series, &times_ms), notes).await
}

/// List label names
#[utoipa::path(
    get,
    path = "/prometheus/api/v1/labels",
    operation_id = "prometheus_labels",
    tag = "prometheus",
    params(PrometheusLabels),
    responses(
        (status = 200, description = "Names of the labels.", body = Success<Vec<String>>),
        PrometheusProblems
    ),
)]
async fn get_labels(
    State(app): State<AppState>,
    caller: Caller,
    FormParameters(form): FormParameters,
) -> Result<Response, Refusal> {
    labels_of(&app, &caller, &form).await
}

/// List label names (form)
#[utoipa::path(
    post,
    path = "/prometheus/api/v1/labels",
    operation_id = "post_prometheus_labels",
    tag = "prometheus",
    request_body(
        content = LookupForm,
        content_type = "application/x-www-form-urlencoded",
        description = "The same parameters as for `GET`."
    ),
    responses(
        (status = 200, description = "Names of the labels.", body = Success<Vec<String>>),
        PrometheusProblems
    ),
)]
async fn post_labels(
    State(app): State<AppState>,
    caller: Caller,
    FormParameters(form): FormParameters,
) -> Result<Response, Refusal> {
    labels_of(&app, &caller, &form).await
}

async fn labels_of(app: &App, caller: &Caller, form: &Form) -> Result<Response, Refusal> {
    let mut notes = Notes::default();
    let labels = lookup::labels(app, caller, form, &mut notes).await?;
    success(form, labels, notes).await
}

/// List label values
///
/// Returns the label's values among the events in the time range, which defaults to the past day.
/// For `__name__`, returns the metric names.
#[utoipa::path(
    get,
    path = "/prometheus/api/v1/label/{name}/values",
    operation_id = "prometheus_label_values",
    tag = "prometheus",
    params(("name" = String, Path, description = "Name of the label."), PrometheusLabels),
    responses(
        (status = 200, description = "The values, sorted.", body = Success<Vec<String>>),
        PrometheusProblems
    ),
)]
async fn get_label_values(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
    FormParameters(form): FormParameters,
) -> Result<Response, Refusal> {
    let mut notes = Notes::default();
    let values = lookup::label_values(&app, &caller, &name, &form, &mut notes).await?;
    success(&form, values, notes).await
}

/// List series
///
/// Returns the label sets of all series with events in the time range, which defaults to the past
/// day.
#[utoipa::path(
    get,
    path = "/prometheus/api/v1/series",
    operation_id = "prometheus_series",
    tag = "prometheus",
    params(PrometheusSeries),
    responses(
        (
            status = 200,
            description = "The label sets, sorted.",
            body = Success<Vec<BTreeMap<String, String>>>
        ),
        PrometheusProblems
    ),
)]
async fn get_series(
    State(app): State<AppState>,
    caller: Caller,
    FormParameters(form): FormParameters,
) -> Result<Response, Refusal> {
    series_of(&app, &caller, &form).await
}

/// List series (form)
#[utoipa::path(
    post,
    path = "/prometheus/api/v1/series",
    operation_id = "post_prometheus_series",
    tag = "prometheus",
    request_body(
        content = LookupForm,
        content_type = "application/x-www-form-urlencoded",
        description = "The same parameters as for `GET`."
    ),
    responses(
        (
            status = 200,
            description = "The label sets, sorted.",
            body = Success<Vec<BTreeMap<String, String>>>
        ),
        PrometheusProblems
    ),
)]
async fn post_series(
    State(app): State<AppState>,
    caller: Caller,
    FormParameters(form): FormParameters,
) -> Result<Response, Refusal> {
    series_of(&app, &caller, &form).await
}

async fn series_of(app: &App, caller: &Caller, form: &Form) -> Result<Response, Refusal> {
    let mut notes = Notes::default();
    let series = lookup::series(app, caller, form, &mut notes).await?;
    success(form, series, notes).await
}

/// List metric metadata
#[utoipa::path(
    get,
    path = "/prometheus/api/v1/metadata",
    operation_id = "prometheus_metadata",
    tag = "prometheus",
    params(PrometheusMetadata),
    responses(
        (
            status = 200,
            description = "Metadata by metric.",
            body = Success<BTreeMap<String, Vec<Metadata>>>
        ),
        PrometheusProblems
    ),
)]
async fn get_metadata(
    State(app): State<AppState>,
    caller: Caller,
    FormParameters(form): FormParameters,
) -> Result<Response, Refusal> {
    let metadata = lookup::metadata(&app, &caller, &form).await?;
    success(&form, metadata, Notes::default()).await
}
