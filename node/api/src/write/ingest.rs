//! `POST /v1/events` and its alias `/events`: receives events.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{
    ACCESS_CONTROL_EXPOSE_HEADERS, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ORIGIN,
    RETRY_AFTER, VARY,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::event::body::BodyFormat;
use tallymesh_protocol::event::visitor::Visitor;
use tallymesh_protocol::limits::DIMENSION_BYTES_MAX;
use tower_http::cors::{AllowCredentials, AllowHeaders, AllowOrigin, CorsLayer};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::caller::Caller;
use crate::ingest::decode::Encoding;
use crate::ingest::{Ack, AckStatus, Envelope, IngestRequest};
use crate::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use crate::openapi::{CloudEvent, EventBody, IngestHeaders, IngestProblems};
use crate::problem::method_not_allowed;
use crate::request::query_pairs;
use crate::server::cors::VARIES;
use crate::visitors::Sender;
use crate::{App, AppState, HttpProblem, RequestId, discard};

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const IMPORT_LABEL: HeaderName = HeaderName::from_static("import-label");
const SCHEMA_VERSION: [HeaderName; 2] =
    [HeaderName::from_static("schema-version"), HeaderName::from_static("x-schema-version")];
pub const PATH: &str = "/v1/events";
/// The same header value that the route's CORS layer sets.
const EXPOSED: HeaderValue = HeaderValue::from_static("x-request-id,retry-after");
const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// Start of the year 10000, in epoch milliseconds.
const YEAR_10000_MS: u64 = 253_402_300_800_000;

pub fn router(origins: &[String]) -> OpenApiRouter<AppState> {
    for_senders(
        OpenApiRouter::new().routes(routes!(post_events)).routes(routes!(post_events_alias)),
        origins,
    )
}

/// Lets web pages from other origins send events. Everything else needs the same origin, so that
/// they cannot read data.
///
/// The response repeats the origin and allows credentials, because browsers send beacons with
/// credentials and then do not accept `*`. That is safe, because cookies are never read here. All
/// headers are allowed, because tracing libraries add theirs to every request of a page.
pub fn for_senders(router: OpenApiRouter<AppState>, origins: &[String]) -> OpenApiRouter<AppState> {
    let origin = if origins.iter().any(|o| o == "*") {
        AllowOrigin::mirror_request()
    } else {
        // The configuration was checked at the start, so all values are valid.
        AllowOrigin::list(origins.iter().filter_map(|o| HeaderValue::from_str(o).ok()))
    };
    let cors = CorsLayer::new()
        .allow_origin(origin)
        .allow_methods([Method::POST])
        .allow_headers(AllowHeaders::mirror_request())
        // Only responses to pages of other origins have this header.
        .allow_credentials(AllowCredentials::predicate(|_, _| true))
        .expose_headers([REQUEST_ID, RETRY_AFTER])
        .max_age(std::time::Duration::from_secs(3_600));
    let (routes, description) = router.split_for_parts();
    // The fallback goes inside the CORS layer. Otherwise it would answer preflight requests before
    // the layer sees them.
    let routes = routes.method_not_allowed_fallback(method_not_allowed).layer(cors);
    OpenApiRouter::with_openapi(description).merge(routes.into())
}

/// Whether the request can bypass the router. Requests from other origins need its CORS layer.
pub fn bypasses_router(request: &Request) -> bool {
    request.method() == Method::POST
        && request.uri().path() == PATH
        && !request.headers().contains_key(ORIGIN)
}

/// Handles a request for which [`bypasses_router`] is true, with the same headers as the route.
pub async fn answer_directly(
    app: &AppState,
    request_id: RequestId,
    caller: Caller,
    request: Request,
) -> Response {
    let (parts, body) = request.into_parts();
    let mut response =
        post_events(State(app.clone()), request_id, caller, parts.uri, parts.headers, body)
            .await
            .into_response();
    let headers = response.headers_mut();
    headers.insert(VARY, VARIES);
    headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED);
    response
}

/// Send events
///
/// The body is a JSON array, a single object, or one object per line. The response is sent once all
/// events are durable and queryable. After any error, the request is safe to retry if the events
/// have ids or the request has an `Idempotency-Key`.
#[utoipa::path(
    post, path = "/v1/events", operation_id = "send_events", tag = "ingest", params(IngestHeaders),
    request_body(content((EventBody = "application/json"), (String = "application/x-ndjson"), (String = "text/plain"), (CloudEvent = "application/cloudevents+json"),
            (Vec<CloudEvent> = "application/cloudevents-batch+json")),
        description = "The events. `application/ndjson` and `application/jsonl` are also accepted \
         for one object per line. With `text/plain` or no content type, the format is detected \
         automatically. A CloudEvent may also be sent in binary mode, with its attributes in `ce-` \
         headers and its data as JSON."),
    responses(
        (
            status = 200,
            description = "The events were counted, by this request or an earlier one. Any \
                rejected events are listed.",
            body = Ack
        ),
        (status = 422, description = "Every event was rejected. The body says why.", body = Ack),
        IngestProblems,
    ),
)]
async fn post_events(
    State(app): State<AppState>,
    request_id: RequestId,
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
    mut body: Body,
) -> Result<Response, HttpProblem> {
    match take(&app, request_id, caller, &uri, &headers, &mut body).await {
        Ok(ack) => Ok(answer(ack)),
        // Nothing more is read from a client that was too slow.
        Err(problem) if problem.code == ErrorCode::RequestTimeout => Err(problem.into()),
        Err(problem) => {
            discard(&mut body, &app.config).await;
            Err(problem.into())
        }
    }
}

/// Send events (alias)
///
/// Alias for `/v1/events`.
#[utoipa::path(
    post,
    path = "/events",
    operation_id = "send_events_old_address",
    tag = "legacy",
    params(IngestHeaders),
    request_body(
        content(
            (EventBody = "application/json"),
            (String = "application/x-ndjson"),
            (String = "text/plain")
        ),
        description = "Events."
    ),
    responses(
        (
            status = 200,
            description = "The events were counted, by this request or an earlier one. Any \
                rejected events are listed.",
            body = Ack
        ),
        (status = 422, description = "Every event was rejected. The body says why.", body = Ack),
        IngestProblems,
    ),
)]
async fn post_events_alias(
    state: State<AppState>,
    request_id: RequestId,
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, HttpProblem> {
    post_events(state, request_id, caller, uri, headers, body).await
}

async fn take(
    app: &App,
    request_id: RequestId,
    caller: Caller,
    uri: &Uri,
    headers: &HeaderMap,
    body: &mut Body,
) -> Result<Ack, Problem> {
    let envelope = cloud_event(headers);
    let sender = app.visitors.as_ref().and_then(|visitors| visitors.of(&caller.client, headers));
    let sender = labelled(sender, import_label(headers)?);
    let request = IngestRequest {
        // In the binary mode of CloudEvents, the body holds only the data of one event.
        format: if envelope.is_some() {
            format_of(headers).map(|_| BodyFormat::Json)?
        } else {
            format_of(headers)?
        },
        encoding: encoding_of(headers)?,
        content_length: headers
            .get(CONTENT_LENGTH)
            .and_then(|v| v.to_str().ok())
            .and_then(|v| v.parse().ok()),
        idempotency_key: idempotency_key(headers)?,
        schema_version: schema_version(headers)?,
        sent_at_ms: sent_at_ms(uri)?,
        envelope,
        request_id: request_id.0,
        caller,
        sender,
    };
    app.ingest.accept(request, body).await
}

/// The label of an import, from the header.
fn import_label(headers: &HeaderMap) -> Result<Option<String>, Problem> {
    let Some(value) = headers.get(&IMPORT_LABEL) else { return Ok(None) };
    let label = value
        .to_str()
        .ok()
        .map(str::trim)
        .filter(|label| !label.is_empty() && label.len() <= DIMENSION_BYTES_MAX);
    let detail =
        || format!("an import label is 1 to {DIMENSION_BYTES_MAX} printable ASCII characters");
    let problem = || {
        Problem::new(ErrorCode::BadRequest, detail())
            .field("Import-Label")
            .limit(DIMENSION_BYTES_MAX as u64)
    };
    label.map(|label| Some(label.to_owned())).ok_or_else(problem)
}

/// Adds the label to all events of the request.
fn labelled(sender: Option<Sender>, label: Option<String>) -> Option<Sender> {
    let Some(label) = label else { return sender };
    let Sender { visitor, is_left_out } =
        sender.unwrap_or_else(|| Sender { visitor: Arc::default(), is_left_out: false });
    let visitor = Visitor { import_label: Some(label.into()), ..Visitor::clone(&visitor) };
    Some(Sender { visitor: Arc::new(visitor), is_left_out })
}

fn answer(ack: Ack) -> Response {
    let status = match ack.status {
        AckStatus::Accepted => StatusCode::OK,
        AckStatus::Rejected => StatusCode::UNPROCESSABLE_ENTITY,
    };
    (status, Json(ack)).into_response()
}

/// The attributes of a CloudEvent in binary mode.
fn cloud_event(headers: &HeaderMap) -> Option<Envelope> {
    headers.get("ce-specversion")?;
    let attribute = |(name, value): (&HeaderName, &HeaderValue)| {
        let text = percent_decoded(value.as_bytes());
        Some((
            name.as_str().strip_prefix("ce-")?.to_owned(),
            String::from_utf8_lossy(&text).into_owned(),
        ))
    };
    Some(Envelope::new(&headers.iter().filter_map(attribute).collect()))
}

/// Decodes percent-encoding, which the HTTP binding of CloudEvents uses for non-ASCII text.
fn percent_decoded(bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes.len());
    let mut rest = bytes;
    while let Some((&byte, tail)) = rest.split_first() {
        let hex = |at: usize| (*tail.get(at)? as char).to_digit(16);
        match (byte, hex(0), hex(1)) {
            (b'%', Some(high), Some(low)) => {
                out.push((high << 4 | low) as u8);
                rest = &tail[2..];
            }
            _ => {
                out.push(byte);
                rest = tail;
            }
        }
    }
    out
}

/// The format of the body. `navigator.sendBeacon` sends `text/plain` or no type at all, and
/// `curl -d` and jQuery declare everything as a form. So the format is detected for these.
fn format_of(headers: &HeaderMap) -> Result<BodyFormat, Problem> {
    let text = match headers.get(CONTENT_TYPE) {
        None => return Ok(BodyFormat::Text),
        Some(value) => value.to_str().unwrap_or("?"),
    };
    let essence = text.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    match essence.as_str() {
        "" | "text/plain" | "application/x-www-form-urlencoded" | "application/octet-stream" => {
            Ok(BodyFormat::Text)
        }
        "application/json" | "text/json" => Ok(BodyFormat::Json),
        "application/x-ndjson"
        | "application/ndjson"
        | "application/jsonl"
        | "application/x-jsonlines" => Ok(BodyFormat::NdJson),
        other if other.starts_with("application/") && other.ends_with("+json") => {
            Ok(BodyFormat::Json)
        }
        other => {
            let shown: String = other.chars().take(100).collect();
            Err(Problem::new(
                ErrorCode::UnsupportedMediaType,
                format!(
                    "`{shown}` is not supported; send `Content-Type: application/json` or \
                     `application/x-ndjson`"
                ),
            )
            .field("Content-Type"))
        }
    }
}

pub fn encoding_of(headers: &HeaderMap) -> Result<Encoding, Problem> {
    let mut values = headers.get_all(CONTENT_ENCODING).iter();
    let first = values.next().map(|v| v.to_str().unwrap_or("?"));
    if values.next().is_some() {
        return Err(Problem::new(
            ErrorCode::UnsupportedEncoding,
            "one encoding at most: gzip, zstd, lz4 or identity",
        )
        .field("Content-Encoding"));
    }
    Encoding::parse(first)
}

fn idempotency_key(headers: &HeaderMap) -> Result<Option<String>, Problem> {
    let Some(value) = headers.get(IDEMPOTENCY_KEY) else { return Ok(None) };
    match value.to_str() {
        Ok(key) if !key.trim().is_empty() && key.len() <= IDEMPOTENCY_KEY_BYTES_MAX => {
            Ok(Some(key.to_owned()))
        }
        _ => Err(Problem::new(
            ErrorCode::BadRequest,
            format!(
                "an idempotency key is 1 to {IDEMPOTENCY_KEY_BYTES_MAX} printable ASCII characters"
            ),
        )
        .field("Idempotency-Key")
        .limit(IDEMPOTENCY_KEY_BYTES_MAX as u64)),
    }
}

/// Reads the client's send time. It is in the query string because beacons cannot set headers.
pub fn sent_at_ms(uri: &Uri) -> Result<Option<i64>, Problem> {
    if uri.query().is_none() {
        return Ok(None);
    }
    let pairs = query_pairs(uri)?;
    let Some((_, said)) = pairs.iter().find(|(name, _)| name == "sent_at") else { return Ok(None) };
    // Reject values in microseconds, which would shift all events to a time at which none of them
    // is counted.
    let sent_at_ms = said.parse().ok().filter(|ms: &i64| ms.unsigned_abs() < YEAR_10000_MS);
    let wrong = || {
        Problem::new(ErrorCode::BadRequest, "`sent_at` is the client's time in epoch milliseconds")
            .field("sent_at")
    };
    sent_at_ms.map(Some).ok_or_else(wrong)
}

/// Reads from the headers the schema version for events that do not specify one.
fn schema_version(headers: &HeaderMap) -> Result<Option<String>, Problem> {
    let bad = |name: &HeaderName, detail: String| {
        Problem::new(ErrorCode::BadRequest, detail).field(name.as_str())
    };
    let mut found: Option<&str> = None;
    for name in &SCHEMA_VERSION {
        for value in headers.get_all(name) {
            let text =
                value.to_str().ok().map(str::trim).filter(|text| text.len() <= DIMENSION_BYTES_MAX);
            let text = text.ok_or_else(|| {
                bad(
                    name,
                    format!(
                        "a schema version is at most {DIMENSION_BYTES_MAX} printable ASCII \
                         characters here"
                    ),
                )
                .limit(DIMENSION_BYTES_MAX as u64)
            })?;
            if found.is_some_and(|other| other != text) {
                return Err(bad(name, "the request names two schema versions".to_owned()));
            }
            found = Some(text);
        }
    }
    Ok(found.filter(|text| !text.is_empty()).map(str::to_owned))
}
