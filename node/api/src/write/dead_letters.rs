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
use tallymesh_storage::dead_letters::NewLetter;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::caller::Caller;
use crate::ingest::dead_letters::fleet;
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
    /// Nodes that did not answer, so that their dead letters are missing. Omitted if none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    unreached: Vec<String>,
}

/// A rejected event.
#[derive(Serialize, ToSchema)]
#[schema(as = DeadLetter)]
struct Shown {
    /// Id of the dead letter. In a fleet it begins with the name of the node that keeps it.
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

impl From<(String, NewLetter)> for Shown {
    fn from((id, letter): (String, NewLetter)) -> Self {
        Self {
            id,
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
/// Returns the rejected events of all nodes with the reason, newest first.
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
    let listed = fleet::list(&app.router, &caller.tenant, once(&pairs, "cursor")?, limit).await?;
    Ok(Json(Page {
        data: listed.letters.into_iter().map(Shown::from).collect(),
        cursor: listed.cursor,
        total: listed.totals.count,
        bytes: listed.totals.bytes,
        dropped: listed.totals.dropped,
        unreached: listed.unreached,
    }))
}

/// The body of a request. An empty one or `{}` selects all dead letters.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RetryBody {
    ids: Option<Vec<LetterId>>,
    event: Option<String>,
}

/// An id as text, as in lists, or on a single node as a number.
#[derive(Deserialize)]
#[serde(untagged)]
enum LetterId {
    Number(u64),
    Text(String),
}

impl LetterId {
    fn text(self) -> String {
        match self {
            Self::Number(id) => id.to_string(),
            Self::Text(id) => id,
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
        Some(ids) => Selection::Ids(ids.into_iter().map(LetterId::text).collect()),
    };
    Ok(Json(app.ingest.retry(&caller, selection).await?))
}
