//! `GET /v1/dead-letters` lists the events that were rejected, and `POST /v1/dead-letters/retry`
//! ingests them again.

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::Uri;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::event::Rejection;
use tallymesh_protocol::time::rfc3339;
use tallymesh_storage::StorageError;
use tallymesh_storage::dead_letters::DeadLetter;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::caller::Caller;
use crate::ingest::retry::{Retried, Selection};
use crate::limits::{DEAD_LETTERS_PAGE_DEFAULT, DEAD_LETTERS_PAGE_MAX, RETRY_IDS_MAX};
use crate::openapi::{ListParameters, RetryProblems, RetryRequest, StoredProblems};
use crate::request::{check_names, once, query_pairs};
use crate::{AppState, HttpProblem, small_body};

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(list)).routes(routes!(retry))
}

const PARAMETERS: [&str; 2] = ["limit", "cursor"];

/// A page of dead letters.
#[derive(Serialize, ToSchema)]
#[schema(as = DeadLetterPage)]
struct Page {
    /// The dead letters, newest first.
    data: Vec<Shown>,
    /// Cursor for the next page. Null on the last page.
    #[schema(required)]
    cursor: Option<String>,
    /// Total number of dead letters.
    total: u64,
    /// Total size of the dead letters, in bytes.
    bytes: u64,
    /// Number of dead letters that were deleted to make room for newer ones.
    dropped: u64,
}

/// A rejected event.
#[derive(Serialize, ToSchema)]
#[schema(as = DeadLetter)]
struct Shown {
    /// Id of the dead letter.
    id: String,
    /// When the event arrived.
    #[schema(format = DateTime)]
    arrived: String,
    #[serde(flatten)]
    rejection: Rejection,
    /// Id of the request that contained the event.
    request_id: String,
    /// Zero-based position of the event in the request.
    index: u32,
    /// Whether `raw` was truncated. A truncated event cannot be retried.
    truncated: bool,
    /// The event as it was received.
    raw: String,
}

impl From<DeadLetter> for Shown {
    fn from(dead: DeadLetter) -> Self {
        let letter = dead.letter;
        Self {
            id: dead.id.to_string(),
            arrived: rfc3339(letter.arrived_ms),
            rejection: letter.rejection,
            request_id: letter.request_id,
            index: letter.index,
            truncated: letter.truncated,
            raw: String::from_utf8_lossy(&letter.raw).into_owned(),
        }
    }
}

/// List rejected events
///
/// Returns rejected events with the reason, newest first.
#[utoipa::path(
    get,
    path = "/v1/dead-letters",
    operation_id = "list_dead_letters",
    tag = "dead letters",
    params(ListParameters),
    responses((status = 200, description = "A page of dead letters.", body = Page), StoredProblems),
)]
async fn list(
    State(app): State<AppState>,
    caller: Caller,
    uri: Uri,
) -> Result<Json<Page>, HttpProblem> {
    let pairs = query_pairs(&uri)?;
    check_names(&pairs, PARAMETERS)?;
    let limit = match once(&pairs, "limit")? {
        None => DEAD_LETTERS_PAGE_DEFAULT,
        Some(text) => {
            text.parse().ok().filter(|n| (1..=DEAD_LETTERS_PAGE_MAX).contains(n)).ok_or_else(
                || {
                    Problem::new(
                        ErrorCode::BadParameter,
                        format!("`limit` is 1 to {DEAD_LETTERS_PAGE_MAX}"),
                    )
                    .field("limit")
                    .limit(DEAD_LETTERS_PAGE_MAX as u64)
                },
            )?
        }
    };
    let before = match once(&pairs, "cursor")? {
        None => None,
        Some(text) => Some(text.parse::<u64>().map_err(|_| {
            Problem::new(
                ErrorCode::BadParameter,
                "`cursor` is not a value from an earlier response",
            )
            .field("cursor")
        })?),
    };
    let store = app.dead_letters.clone();
    // Read one more than requested, to find out whether there is another page.
    let read =
        move || Ok((store.list(&caller.tenant, before, limit + 1)?, store.totals(&caller.tenant)?));
    let (mut letters, totals) = match tokio::task::spawn_blocking(read).await {
        Ok(Ok(read)) => read,
        Ok(Err::<_, StorageError>(e)) => {
            return Err(Problem::new(ErrorCode::StorageFailed, e.to_string()).into());
        }
        Err(e) => return Err(Problem::new(ErrorCode::Internal, e.to_string()).into()),
    };
    let has_more = letters.len() > limit;
    letters.truncate(limit);
    let cursor = letters.last().filter(|_| has_more).map(|l| l.id.to_string());
    Ok(Json(Page {
        data: letters.into_iter().map(Shown::from).collect(),
        cursor,
        total: totals.count,
        bytes: totals.bytes,
        dropped: totals.dropped,
    }))
}

/// The body of a request. An empty one or `{}` selects all dead letters.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RetryBody {
    ids: Option<Vec<LetterId>>,
    event: Option<String>,
}

/// An id as text, as in lists, or as a number.
#[derive(Deserialize)]
#[serde(untagged)]
enum LetterId {
    Number(u64),
    Text(String),
}

impl LetterId {
    fn number(self) -> Result<u64, Problem> {
        match self {
            Self::Number(id) => Ok(id),
            Self::Text(text) => text.parse().map_err(|_| {
                Problem::new(
                    ErrorCode::BadParameter,
                    format!("`{text}` is not the id of a dead letter"),
                )
                .field("ids")
            }),
        }
    }
}

/// Retry rejected events
///
/// Reprocesses the events. Accepted events are removed from the dead letters. Each event is counted
/// only once, even if it is retried several times.
#[utoipa::path(
    post,
    path = "/v1/dead-letters/retry",
    operation_id = "retry_dead_letters",
    tag = "dead letters",
    request_body(
        content = Option<RetryRequest>,
        description = "Which dead letters to retry. An empty body retries all of them."
    ),
    responses(
        (status = 200, description = "How many events were accepted or rejected.", body = Retried),
        RetryProblems
    ),
)]
async fn retry(
    State(app): State<AppState>,
    caller: Caller,
    body: Body,
) -> Result<Json<Retried>, HttpProblem> {
    let bytes = small_body(body).await?;
    let asked: RetryBody = if bytes.trim_ascii().is_empty() {
        RetryBody::default()
    } else {
        serde_json::from_slice(&bytes).map_err(|e| {
            Problem::new(
                ErrorCode::BadJson,
                format!("{e}; send {{\"ids\":[...]}}, or an empty body for all"),
            )
        })?
    };
    if asked.ids.is_some() && asked.event.is_some() {
        return Err(Problem::new(ErrorCode::BadParameter, "send either `ids` or `event`")
            .field("event")
            .into());
    }
    let selection = match asked.ids {
        None => asked.event.map_or(Selection::All, Selection::Event),
        Some(ids) if ids.len() > RETRY_IDS_MAX => {
            let detail = format!("{} ids, at most {RETRY_IDS_MAX}", ids.len());
            return Err(Problem::new(ErrorCode::BadParameter, detail)
                .field("ids")
                .limit(RETRY_IDS_MAX as u64)
                .into());
        }
        Some(ids) => {
            Selection::Ids(ids.into_iter().map(LetterId::number).collect::<Result<_, _>>()?)
        }
    };
    Ok(Json(app.ingest.retry(&caller, selection).await?))
}
