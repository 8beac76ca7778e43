//! The response to a connection that is closed before any request is handled.

use bytes::Bytes;
use tallymesh_protocol::error::Problem;

use crate::ids::IdGenerator;

/// Builds a complete HTTP/1.1 response that closes the connection.
pub fn answer(mut problem: Problem, numbers: &IdGenerator) -> Bytes {
    let id = format!("{:032x}", numbers.next());
    tracing::debug!(
        request_id = id, status = problem.status, code = ?problem.code, "connection refused"
    );
    problem.request_id = Some(id.clone());
    let body = serde_json::to_string(&problem).unwrap_or_default();
    let status = axum::http::StatusCode::from_u16(problem.status)
        .unwrap_or(axum::http::StatusCode::BAD_REQUEST);
    let retry = problem
        .retry_after_ms
        .map(|ms| format!("retry-after: {}\r\n", ms.div_ceil(1_000).max(1)))
        .unwrap_or_default();
    let reason = status.canonical_reason().unwrap_or_default();
    Bytes::from(format!(
        "HTTP/1.1 {} {reason}\r\nconnection: close\r\ncontent-type: \
         application/problem+json\r\n{retry}x-request-id: {id}\r\ncontent-length: {}\r\n\r\n{body}",
        problem.status,
        body.len(),
    ))
}
