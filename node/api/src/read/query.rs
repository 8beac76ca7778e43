//! `/v1/query`: parses requests, and writes answers as JSON, CSV or Arrow. `/v1/metrics` is in the
//! submodule `catalogue`.

#[cfg(feature = "arrow")]
mod arrow;
#[cfg(not(feature = "arrow"))]
#[path = "query/without_arrow.rs"]
mod arrow;
mod catalogue;
mod ndjson;

use axum::body::Body;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri};
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use serde::Serialize;
use serde_json::Value;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::limits::QUERIES_MAX;
use tallymesh_protocol::query::answer::{Answer, CURSOR_HEADER, RECEIPT_HEADER, Receipt};
use tallymesh_protocol::query::gap;
use tallymesh_protocol::query::prepared::too_many_rows;
use tallymesh_protocol::query::request::{MetricQuery, QueryParams, ResponseFormat};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::caller::Caller;
use crate::openapi::{
    ArrowStream, QueryAnswer, QueryBody, QueryBodyProblems, QueryParameters, QueryProblems,
};
use crate::request::{json, query_pairs};
use crate::{AppState, HttpProblem, small_body};

/// How many queries of one request run at the same time, so that one dashboard does not block all
/// others.
const QUERIES_AT_ONCE: usize = 4;
/// Advice for tables with too many rows.
const TOO_MANY_ROWS_HINT: &str = "use fewer groups or more filters, or fetch the result in pages \
                                  with `limit`: the header `Tallymesh-Cursor` leads to the next \
                                  page. `tallymesh query -o csv` does this automatically";
/// Headers with the receipt and the cursor of an answer that is not a JSON object.
pub const RECEIPT: HeaderName = HeaderName::from_static(RECEIPT_HEADER);
/// Maximum number of gaps in that header. Proxies often allow only 4 KiB for all headers.
pub(super) const HEADER_GAPS_MAX: usize = 4;
const CURSOR: HeaderName = HeaderName::from_static(CURSOR_HEADER);

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(get_query, post_query))
        .routes(routes!(catalogue::get_metrics))
}

/// Run a query
///
/// The result includes every write acknowledged before the request, and its receipt describes what
/// it covers.
#[utoipa::path(
    get, path = "/v1/query", operation_id = "query", tag = "query", params(QueryParameters),
    responses(
        (status = 200, description = "The rows, sorted by time and then by group unless `order` is \
            set. Without `step` and `group_by`, there is a single row.",
            content(
                (Answer = "application/json"),
                (String = "text/csv"),
                (ArrowStream = "application/vnd.apache.arrow.stream")
            )),
        QueryProblems,
    ),
)]
async fn get_query(
    State(app): State<AppState>,
    caller: Caller,
    uri: Uri,
) -> Result<Response, HttpProblem> {
    respond(&app, &caller, &QueryParams::from_pairs(query_pairs(&uri)?)?).await
}

/// Run one or more queries
///
/// The body fields have the same names as the query string parameters, and lists may be arrays.
/// With several queries, each succeeds or fails independently, and the results are JSON. With
/// `Accept: application/x-ndjson`, each result is sent on its own line as soon as it is ready:
/// `{"query": i, "answer": {…}}` or `{"query": i, "problem": {…}}`, where `i` is the position of
/// the query.
#[utoipa::path(
    post,
    path = "/v1/query",
    operation_id = "post_query",
    tag = "query",
    request_body(
        content = QueryBody, description = "One query, or several in a `queries` array."
    ),
    responses(
        (status = 200, description = "The result, or one result per query.",
            content(
                (QueryAnswer = "application/json"),
                (String = "application/x-ndjson"),
                (String = "text/csv"),
                (ArrowStream = "application/vnd.apache.arrow.stream")
            )),
        QueryBodyProblems,
    ),
)]
async fn post_query(
    State(app): State<AppState>,
    caller: Caller,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, HttpProblem> {
    let body = small_body(body).await?;
    if body.iter().all(u8::is_ascii_whitespace) {
        return Err(Problem::new(
            ErrorCode::EmptyBody,
            "send one query as a JSON object, or {\"queries\":[...]}",
        )
        .into());
    }
    let query: Value = serde_json::from_slice(&body)
        .map_err(|e| Problem::new(ErrorCode::BadJson, e.to_string()))?;
    match query.get("queries") {
        None => respond(&app, &caller, &QueryParams::from_json(&query)?).await,
        Some(queries) => {
            let queries = listed(&query, queries)?;
            if ndjson::are_wanted(&headers) {
                Ok(ndjson::answers(&app, &caller, queries))
            } else {
                run_all(&app, &caller, queries).await
            }
        }
    }
}

async fn respond(
    app: &AppState,
    caller: &Caller,
    params: &QueryParams,
) -> Result<Response, HttpProblem> {
    let (prepared, answer) = app.queries.run(caller, MetricQuery::parse(params)?).await?;
    let is_table = matches!(prepared.query.format, ResponseFormat::Csv | ResponseFormat::Arrow);
    // Without a `limit`, the client expects the complete table. A truncated table would go
    // unnoticed, because the cursor is only in a header.
    if is_table
        && answer.cursor.is_some()
        && params.get("limit").is_none()
        && params.get("cursor").is_none()
    {
        return Err(too_many_rows(prepared.query.limit, TOO_MANY_ROWS_HINT).into());
    }
    Ok(match prepared.query.format {
        ResponseFormat::Json => json(&answer),
        format @ (ResponseFormat::Csv | ResponseFormat::Sheet) => {
            let text = if format == ResponseFormat::Csv {
                prepared.to_csv(&answer)
            } else {
                prepared.to_sheet(&answer)
            };
            let mut response =
                ([(CONTENT_TYPE, HeaderValue::from_static("text/csv; charset=utf-8"))], text)
                    .into_response();
            put_into_headers(&mut response, &answer.receipt, answer.cursor);
            response
        }
        ResponseFormat::Arrow => {
            let body = arrow::stream(&prepared, &answer)?;
            let mut response =
                ([(CONTENT_TYPE, HeaderValue::from_static(arrow::MEDIA_TYPE))], body)
                    .into_response();
            put_into_headers(&mut response, &answer.receipt, answer.cursor);
            response
        }
    })
}

/// Adds receipt and cursor as headers, for answers whose body cannot contain them.
pub(super) fn put_into_headers(response: &mut Response, receipt: &Receipt, cursor: Option<String>) {
    let archived = gap::bounded(receipt.archived.clone(), HEADER_GAPS_MAX);
    let uncounted = receipt.uncounted.iter().take(HEADER_GAPS_MAX).cloned().collect();
    let receipt = serde_json::to_string(&Receipt { archived, uncounted, ..receipt.clone() }).ok();
    let receipt = receipt.as_deref().map(in_ascii);
    for (name, value) in [(RECEIPT, receipt), (CURSOR, cursor)] {
        if let Some(value) = value.and_then(|v| HeaderValue::from_str(&v).ok()) {
            response.headers_mut().insert(name, value);
        }
    }
}

/// Escapes the characters of JSON that clients cannot read in a header, as in names of metrics.
pub(super) fn in_ascii(json: &str) -> String {
    let mut text = String::with_capacity(json.len());
    for unit in json.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte @ ..0x7f) => text.push(byte.into()),
            _ => text.push_str(&format!("\\u{unit:04x}")),
        }
    }
    text
}

/// The result of one of several queries.
#[derive(Serialize)]
#[serde(untagged)]
enum QueryResult {
    Answer(Box<Answer>),
    Problem(Box<Problem>),
}

#[derive(Serialize)]
struct Results {
    results: Vec<QueryResult>,
}

/// The queries of a body with several of them.
fn listed<'q>(body: &Value, queries: &'q Value) -> Result<&'q [Value], Problem> {
    let bad = |detail: String| {
        Problem::new(ErrorCode::BadParameter, detail).field("queries").limit(QUERIES_MAX as u64)
    };
    let Some(queries) = queries.as_array() else {
        return Err(bad("`queries` must be a list of query objects".to_owned()));
    };
    if let Some(other) = body.as_object().and_then(|o| o.keys().find(|k| *k != "queries")) {
        return Err(bad(format!(
            "`{other}` cannot be combined with `queries`; put it into each query"
        )));
    }
    if queries.is_empty() || queries.len() > QUERIES_MAX {
        return Err(bad(format!("{} queries; one request has 1 to {QUERIES_MAX}", queries.len())));
    }
    Ok(queries)
}

async fn run_all(
    app: &AppState,
    caller: &Caller,
    queries: &[Value],
) -> Result<Response, HttpProblem> {
    let one = |query: &Value| {
        let params = QueryParams::from_json(query);
        async move {
            match run_json(app, caller, params).await {
                Ok(answer) => QueryResult::Answer(Box::new(answer)),
                Err(problem) => QueryResult::Problem(Box::new(problem)),
            }
        }
    };
    let running: Vec<_> = queries.iter().map(one).collect();
    let results = futures::stream::iter(running).buffered(QUERIES_AT_ONCE).collect().await;
    Ok(json(&Results { results }))
}

async fn run_json(
    app: &AppState,
    caller: &Caller,
    params: Result<QueryParams, Problem>,
) -> Result<Answer, Problem> {
    let query = MetricQuery::parse(&params?)?;
    if query.format != ResponseFormat::Json {
        return Err(Problem::new(
            ErrorCode::BadParameter,
            "several queries at once only support JSON",
        )
        .field("format"));
    }
    app.queries.run(caller, query).await.map(|(_, answer)| answer)
}

#[cfg(test)]
mod tests;
