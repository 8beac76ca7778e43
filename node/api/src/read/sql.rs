//! `POST /v1/sql` runs SQL statements. `GET /v1/sql/schema` describes the tables and functions that
//! they can use.

use std::collections::BTreeMap;

use axum::body::{Body, HttpBody};
use axum::extract::State;
use axum::http::header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderValue, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use http_body_util::BodyExt;
use serde::Deserialize;
use serde_json::Value;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::answer::{csv_field, no_formula};
use tallymesh_protocol::query::sql::Format;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::query::{HEADER_GAPS_MAX, RECEIPT, in_ascii};
use crate::caller::Caller;
use crate::openapi::{QueryBodyProblems, SqlAnswer, SqlParameters, SqlTables, TableProblems};
use crate::request::{check_names, once, query_pairs};
use crate::sql::{Answer, SqlQuery};
use crate::{AppState, HttpProblem, small_body};

const ARROW: &str = "application/vnd.apache.arrow.stream";

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(post_sql)).routes(routes!(get_schema))
}

/// An SQL statement with its parameters.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SqlBody {
    /// The SQL statement. It must be read-only.
    #[schema(example = "select event, count(*) from events group by event", min_length = 1)]
    query: String,
    /// Values for `$name` placeholders in the statement: strings, numbers, booleans, or arrays of
    /// these. Pass times as strings.
    #[serde(default)]
    #[schema(value_type = Object)]
    parameters: BTreeMap<String, Value>,
    /// Settings for the statement. `{"metric_engine": false}` reads everything from files, even
    /// what the metric engine could compute. `{"remote_aggregation": false}` makes other nodes send
    /// their files instead of aggregating them.
    #[serde(default)]
    #[schema(value_type = Object)]
    settings: BTreeMap<String, Value>,
    /// Maximum number of rows. If there are more, `is_truncated` is set in the response. A CSV or
    /// Arrow table is truncated only at this number: if a limit of the node would cut it shorter,
    /// the request fails.
    #[serde(default)]
    #[schema(minimum = 1, nullable = false)]
    max_rows: Option<usize>,
}

/// Run an SQL statement
///
/// Statements use the PostgreSQL dialect and are read-only. The tables are `events`, `rollups_1m`,
/// `rollups_1h` and `rollups_1d`; `/v1/sql/schema` lists their columns and the available functions.
/// The result includes every write acknowledged before the request.
#[utoipa::path(
    post, path = "/v1/sql", operation_id = "post_sql", tag = "query", params(SqlParameters),
    request_body(
        content((SqlBody = "application/json"), (String = "text/plain")),
        description = "The statement as text, or as JSON with parameters."
    ),
    responses(
        (
            status = 200,
            description = "The rows of the result.",
            content(
                (SqlAnswer = "application/json"),
                (String = "text/csv"),
                (Vec<u8> = "application/vnd.apache.arrow.stream")
            )
        ),
        QueryBodyProblems,
    ),
)]
async fn post_sql(
    State(app): State<AppState>,
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, HttpProblem> {
    let pairs = query_pairs(&uri)?;
    check_names(&pairs, ["format"])?;
    let format = format(once(&pairs, "format")?, &headers)?;
    let body = small_body(body).await?;
    let is_json =
        headers.get(CONTENT_TYPE).is_some_and(|of| of.as_bytes().starts_with(b"application/json"));
    let asked = asked(&body, is_json)?;
    let question = SqlQuery {
        sql: asked.query,
        parameters: asked.parameters,
        settings: asked.settings,
        format,
        rows_max: asked.max_rows,
        ..SqlQuery::default()
    };
    let _own_place = app.queries.admit_client(&caller)?;
    let began = app.monotonic();
    let answer = app.sql.ask(&caller, question).await?;
    let took = app.monotonic().saturating_sub(began);
    app.metrics.queried(app.monotonic(), took);
    Ok(respond(answer, format, took.as_millis() as u64))
}

fn asked(body: &Bytes, is_json: bool) -> Result<SqlBody, Problem> {
    let empty = || {
        Problem::new(
            ErrorCode::EmptyBody,
            "send a statement: {\"query\": \"select count(*) from events\"}",
        )
    };
    if body.iter().all(u8::is_ascii_whitespace) {
        return Err(empty());
    }
    // No SQL statement begins with a brace, so JSON is recognised without its content type, too.
    if is_json || body.trim_ascii_start().starts_with(b"{") {
        let asked: SqlBody = serde_json::from_slice(body)
            .map_err(|error| Problem::new(ErrorCode::BadJson, error.to_string()))?;
        return if asked.query.trim().is_empty() { Err(empty()) } else { Ok(asked) };
    }
    let query = std::str::from_utf8(body).map_err(|error| {
        Problem::new(ErrorCode::BadRequest, format!("the statement is not UTF-8: {error}"))
    })?;
    Ok(SqlBody { query: query.to_owned(), ..SqlBody::default() })
}

fn format(asked: Option<&str>, headers: &HeaderMap) -> Result<Format, Problem> {
    let accepts = |what: &str| {
        headers
            .get(ACCEPT)
            .and_then(|accept| accept.to_str().ok())
            .is_some_and(|accept| accept.contains(what))
    };
    match asked {
        Some("json") => Ok(Format::Json),
        Some("csv") => Ok(Format::Csv),
        Some("sheet") => Ok(Format::Sheet),
        Some("arrow") => Ok(Format::Arrow),
        Some(other) => Err(Problem::new(
            ErrorCode::BadParameter,
            format!("`format={other}` is not supported; use json, csv, sheet or arrow"),
        )
        .field("format")),
        None if accepts("text/csv") => Ok(Format::Csv),
        None if accepts(ARROW) => Ok(Format::Arrow),
        None => Ok(Format::Json),
    }
}

pub(super) fn respond(answer: Answer, format: Format, took_ms: u64) -> Response {
    let Answer { rows, mut receipt, held } = answer;
    let warnings = Vec::from_iter(receipt.warnings());
    if format != Format::Json {
        receipt.uncounted.truncate(HEADER_GAPS_MAX);
    }
    let receipt = in_ascii(&serde_json::to_string(&receipt).unwrap_or_default());
    let end = match format {
        Format::Json => format!(",\"took_ms\":{took_ms},\"receipt\":{receipt}}}"),
        // Spreadsheets do not read headers.
        Format::Sheet => {
            let line = |why| format!("{}\n", csv_field(&no_formula(&format!("INCOMPLETE: {why}"))));
            warnings.iter().map(line).collect()
        }
        Format::Csv | Format::Arrow => String::new(),
    };
    // The length lets a client notice a broken connection, even behind a proxy that uses HTTP/1.0.
    let length = HttpBody::size_hint(rows.body()).exact().map(|bytes| bytes + end.len() as u64);
    let rows = rows.into_body().into_data_stream().map_err(axum::Error::new);
    let rows = rows.chain(futures::stream::once(async move {
        // Keeps the files that the answer reads until it has been sent completely.
        drop(held);
        Ok(Bytes::from(end))
    }));
    let of = match format {
        Format::Json => "application/json",
        Format::Csv | Format::Sheet => "text/csv; charset=utf-8",
        Format::Arrow => ARROW,
    };
    let mut response =
        ([(CONTENT_TYPE, HeaderValue::from_static(of))], Body::from_stream(rows)).into_response();
    if let Some(length) = length {
        response.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from(length));
    }
    if let Some(receipt) = HeaderValue::from_str(&receipt).ok().filter(|_| format != Format::Json) {
        response.headers_mut().insert(RECEIPT, receipt);
    }
    response
}

/// Get the SQL schema
///
/// Lists the tables, their columns and the available functions, for reference and editor
/// autocompletion.
#[utoipa::path(get, path = "/v1/sql/schema", operation_id = "get_sql_schema", tag = "query",
    responses(
        (status = 200, description = "Tables and functions.", body = SqlTables), TableProblems
    ))]
async fn get_schema(State(app): State<AppState>, caller: Caller) -> Result<Response, HttpProblem> {
    let described = app.sql.describe(&caller.tenant).await?;
    Ok(([(CONTENT_TYPE, HeaderValue::from_static("application/json"))], described).into_response())
}
