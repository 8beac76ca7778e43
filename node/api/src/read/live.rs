//! `GET /v1/live?query=Q&named=N`: streams the answers of several queries and their changes as
//! server-sent events. Q is the query string of a `GET /v1/query`, and N is the part of a URL after
//! `/v1/named/`. Both are percent-encoded.
//!
//! `event: snapshot` carries a complete answer. `event: delta` carries the changed rows and the
//! keys (time and group) of removed rows. `event: problem` explains why there is no newer answer,
//! and `event: heartbeat` carries only its id. The stream ends when the node drains. A client that
//! reconnects with `Last-Event-ID` gets the changes since then, if they are still known.

mod socket;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderName, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::Stream;
use futures::future::BoxFuture;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::answer::Answer;
use tallymesh_protocol::query::request::{MetricQuery, QueryParams, ResponseFormat};
use tallymesh_supervision::Context;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::UNBUFFERED;
use super::named;
use crate::caller::Caller;
use crate::life::Life;
use crate::limits::{
    LIVE_COPIED_BYTES_MAX, LIVE_QUERIES_MAX, LIVE_RECONNECT_MS, LIVE_RECONNECT_SPREAD_MS,
    LIVE_ROWS_MAX,
};
use crate::live::{EventId, Message, Source, Subject, Topic, Watcher};
use crate::openapi::{LiveParameters, LiveProblems};
use crate::request::{check_names, once, query_pairs};
use crate::{App, AppState, HttpProblem};

/// How long a new subscription waits for the check of its names.
const TYPO_CHECK_TIME_MAX: Duration = Duration::from_secs(5);
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(get_live)).routes(routes!(socket::get_socket))
}

/// Gives the hub access to the node.
#[derive(Clone)]
struct Node(AppState);

impl Source for Node {
    fn changes(&self) -> u64 {
        self.0.router.local().revision()
    }

    fn now_ms(&self) -> i64 {
        self.0.now_ms()
    }

    fn monotonic(&self) -> Duration {
        self.0.monotonic()
    }

    async fn evaluate(&self, topic: &Topic, now_ms: i64) -> Result<Answer, Problem> {
        let answer = match topic.ready_made {
            None => {
                self.0.queries.run_live(&topic.listed, &topic.query, &topic.caller, now_ms).await
            }
            Some(name) => {
                named::answer_watched(
                    &self.0.queries,
                    &topic.caller,
                    name,
                    topic.query.clone(),
                    now_ms,
                )
                .await
            }
        };
        let (.., is_of_part) = topic.key;
        // The hub evaluates the query with full access, so names must be removed from errors for
        // restricted keys.
        answer.map_err(|problem| if is_of_part { problem.for_part() } else { problem })
    }
}

/// Keeps watched queries up to date until the node drains.
pub fn keep_live(app: AppState, mut context: Context) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (hub, life) = (app.live.clone(), app.life.clone());
        // The hub stops as soon as the node drains, before its actor is told to stop.
        context.wait(hub.clone().run(Node(app), life)).await;
        let sessions = hub.sessions();
        sessions.close();
        sessions.wait().await;
    })
}

/// Subscribes `watcher` to the query in `text`, a query string.
///
/// # Errors
/// Like `GET /v1/query`, except for errors that only a shard can find, of which misspelt dimensions
/// are reported if they are found in time; 422 for queries that cannot be watched, 429 if there are
/// too many.
async fn watch(
    app: &App,
    caller: &Caller,
    watcher: &mut Watcher,
    name: String,
    text: &str,
) -> Result<(), Problem> {
    let _own_place = app.queries.admit(caller)?;
    caller.may_ask_freely()?;
    let asked =
        form_urlencoded::parse(text.as_bytes()).into_owned().filter(|(name, _)| name != "key");
    // The filters of a restricted key make this a different query, which is shared only with keys
    // that have the same filters.
    let query = caller.narrowed(MetricQuery::parse(&QueryParams::from_pairs(asked)?)?)?;
    let refused =
        |field: &str, detail: &str| Problem::new(ErrorCode::BadParameter, detail).field(field);
    if query.cursor.is_some() {
        return Err(refused("cursor", "live queries do not support pages: raise `limit`"));
    }
    if query.format != ResponseFormat::Json {
        return Err(refused("format", "live queries only support JSON"));
    }
    if query.limit > LIVE_ROWS_MAX {
        let detail = format!(
            "too many rows for a live query: ask for at most `limit={LIVE_ROWS_MAX}`, which is not \
             the default with `formula`, `top` or `exact`"
        );
        return Err(refused("limit", &detail).limit(LIVE_ROWS_MAX as u64));
    }
    // The other queries of the connection wait meanwhile. A typo that is not found in time is
    // reported when the query is evaluated.
    let checked =
        tokio::time::timeout(TYPO_CHECK_TIME_MAX, app.queries.check_typos(caller, &query));
    if let Ok(Err(problem)) = checked.await
        && problem.code == ErrorCode::UnknownDimension
    {
        return Err(problem);
    }
    subscribe(app, caller, watcher, name, query.into())
}

/// Subscribes `watcher` to the built-in query in `text`, the part of a URL after `/v1/named/`.
///
/// # Errors
/// Like [`watch`].
fn watch_named(
    app: &App,
    caller: &Caller,
    watcher: &mut Watcher,
    name: String,
    text: &str,
) -> Result<(), Problem> {
    let _own_place = app.queries.admit(caller)?;
    subscribe(app, caller, watcher, name, named::watched(&app.queries, caller, text)?)
}

fn subscribe(
    app: &App,
    caller: &Caller,
    watcher: &mut Watcher,
    name: String,
    subject: Subject,
) -> Result<(), Problem> {
    app.queries.prepare(caller, subject.query.clone(), app.now_ms())?;
    // These parameters have no meaning for a live query.
    let query =
        MetricQuery { timeout_ms: None, token: None, may_be_cached: false, ..subject.query };
    app.live.watch(
        watcher,
        name,
        caller.tenant.clone(),
        Subject { query, viewer: caller.viewer(), ..subject },
    )
}

/// A message in the stream.
#[derive(utoipa::ToSchema)]
#[expect(
    dead_code,
    reason = "only the documentation needs it: messages are written piece by piece"
)]
struct LiveEvent {
    /// `snapshot`, `delta`, `problem` or `heartbeat`.
    #[schema(pattern = "^(snapshot|delta|problem|heartbeat)$")]
    event: String,
    /// Position in the stream. A client that reconnects sends it as `Last-Event-ID`.
    id: String,
    /// The content, as JSON.
    data: String,
}

/// Watch queries
///
/// Streams the results of several queries as server-sent events, with updates delivered within a
/// second. `event: snapshot` contains a complete result: `{"query": i, "answer": {…}}`, where `i`
/// is the position of the query. `event: delta` contains `{"query": i, "changed": […], "removed":
/// […], "cursor": …, "receipt": {…}}`, with new or changed rows in full, and the time and group of
/// removed rows. A row is identified by its time and group, and rows follow the query's sort order.
/// `event: problem` contains `{"query": i, "problem": {…}}` and means that no newer result is
/// available until the next message for that query. `event: heartbeat` is sent when the stream is
/// idle. A client that reconnects with the last `id` receives the changes since then, or a snapshot
/// if they are no longer available. For slow clients, several changes are merged into one message.
#[utoipa::path(
    get, path = "/v1/live", operation_id = "watch_answers", tag = "query", params(LiveParameters),
    responses(
        (
            status = 200,
            description = "A continuous stream of messages.",
            body = LiveEvent,
            content_type = "text/event-stream"
        ),
        LiveProblems
    ),
)]
async fn get_live(
    State(app): State<AppState>,
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, HttpProblem> {
    let pairs = query_pairs(&uri)?;
    check_names(&pairs, ["query", "named", "last_event_id"])?;
    let queries: Vec<&(String, String)> =
        pairs.iter().filter(|(kind, _)| kind != "last_event_id").collect();
    if queries.is_empty() || queries.len() > LIVE_QUERIES_MAX {
        let detail = format!(
            "{} queries; one stream watches 1 to {LIVE_QUERIES_MAX}, as \
             query=metric%3Dpage_view%26range%3D1h or named=signup_funnel",
            queries.len()
        );
        return Err(Problem::new(ErrorCode::BadParameter, detail)
            .field("query")
            .limit(LIVE_QUERIES_MAX as u64)
            .into());
    }
    let mut watcher = app.live.watcher()?;
    for (i, (kind, text)) in queries.into_iter().enumerate() {
        let watched = if kind == "named" {
            watch_named(&app, &caller, &mut watcher, i.to_string(), text)
        } else {
            watch(&app, &caller, &mut watcher, i.to_string(), text).await
        };
        watched.map_err(|problem| about_query(i, problem))?;
    }
    let last =
        headers.get(LAST_EVENT_ID).and_then(|id| id.to_str().ok()).filter(|id| !id.is_empty());
    if let Some(id) =
        last.or(once(&pairs, "last_event_id")?).and_then(|id| EventId::parse(id, LIVE_QUERIES_MAX))
    {
        watcher.resume(&id);
    }
    let spread_ms = app.ids.next() as u64 % LIVE_RECONNECT_SPREAD_MS;
    let first = format!("retry: {}\n\n", LIVE_RECONNECT_MS + spread_ms);
    let stream = EventStream {
        watcher,
        life: app.life.clone(),
        caller,
        heartbeat: app.config.live.heartbeat.duration(),
        waiting: VecDeque::from([Bytes::from(first)]),
    };
    let headers = [(CONTENT_TYPE, "text/event-stream"), (CACHE_CONTROL, "no-store"), UNBUFFERED];
    Ok((headers, Body::from_stream(stream.into_stream())).into_response())
}

/// Adds the position of the query to an error.
fn about_query(i: usize, mut problem: Problem) -> Problem {
    problem.detail = format!("query {i}: {}", problem.detail);
    problem.field = Some(
        problem.field.map_or_else(|| format!("query[{i}]"), |field| format!("query[{i}].{field}")),
    );
    problem
}

struct EventStream {
    watcher: Watcher,
    life: Life,
    caller: Caller,
    heartbeat: Duration,
    /// The remaining chunks of the current message.
    waiting: VecDeque<Bytes>,
}

impl EventStream {
    fn into_stream(self) -> impl Stream<Item = Result<Bytes, Infallible>> {
        futures::stream::unfold(self, |mut stream| async move {
            stream.next().await.map(|piece| (Ok(piece), stream))
        })
    }

    /// Returns the next piece. This is only called when the connection has room, so slow clients
    /// get the newest state instead of a backlog.
    async fn next(&mut self) -> Option<Bytes> {
        if let Some(piece) = self.waiting.pop_front() {
            return Some(piece);
        }
        tokio::select! {
            () = self.life.drained() => None,
            () = self.caller.ended() => None,
            message = self.watcher.next() => {
                self.push(&message);
                self.waiting.pop_front()
            }
            () = tokio::time::sleep(self.heartbeat) => {
                Some(
                    format!("event: heartbeat\nid: {}\ndata: {{}}\n\n", self.watcher.event_id())
                        .into()
                )
            }
        }
    }

    fn push(&mut self, message: &Message) {
        // The JSON has no line breaks, which would end the field.
        let head = format!(
            "event: {}\nid: {}\ndata: {{\"query\":{},",
            message.kind.as_str(),
            self.watcher.event_id(),
            message.name
        )
        .into_bytes();
        if message.body.len() <= LIVE_COPIED_BYTES_MAX {
            self.waiting.push_back([&head, &message.body[..], b"\n\n"].concat().into());
        } else {
            self.waiting.extend([head.into(), message.body.clone(), Bytes::from_static(b"\n\n")]);
        }
    }
}
