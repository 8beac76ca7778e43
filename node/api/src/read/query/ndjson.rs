//! Several queries in one request, whose answers are sent as they become ready, one per line. So a
//! slow query does not delay the others, and the charts of a page can appear one by one.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::StreamExt;
use serde::Serialize;
use serde_json::Value;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::query::answer::Answer;
use tallymesh_protocol::query::request::QueryParams;

use super::{QUERIES_AT_ONCE, run_json};
use crate::AppState;
use crate::caller::Caller;
use crate::read::UNBUFFERED;

const MEDIA_TYPE: &str = "application/x-ndjson";

pub(super) fn are_wanted(headers: &HeaderMap) -> bool {
    headers
        .get(ACCEPT)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|accepted| accepted.contains(MEDIA_TYPE))
}

/// A line of the answer. It has the same form as a message of `/v1/live`.
#[derive(Serialize)]
struct Line {
    query: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    answer: Option<Answer>,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<Problem>,
}

/// Sends answers in the order in which they are ready. If the client disconnects, the remaining
/// queries end.
pub(super) fn answers(app: &AppState, caller: &Caller, queries: &[Value]) -> Response {
    let (app, caller) = (app.clone(), caller.clone());
    let params: Vec<_> = queries.iter().map(QueryParams::from_json).enumerate().collect();
    let one = move |(query, params)| {
        let (app, caller) = (app.clone(), caller.clone());
        async move {
            let (answer, problem) = match run_json(&app, &caller, params).await {
                Ok(answer) => (Some(answer), None),
                Err(problem) => (None, Some(problem)),
            };
            let mut line = serde_json::to_vec(&Line { query, answer, problem }).unwrap_or_default();
            line.push(b'\n');
            Ok::<_, Infallible>(Bytes::from(line))
        }
    };
    let lines = futures::stream::iter(params).map(one).buffer_unordered(QUERIES_AT_ONCE);
    (
        [(CONTENT_TYPE, MEDIA_TYPE), (CACHE_CONTROL, "no-store"), UNBUFFERED],
        Body::from_stream(lines),
    )
        .into_response()
}
