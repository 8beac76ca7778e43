//! Creates the errors (`Problem`) that clients get when a shard is unavailable or answers too late.

use tallymesh_protocol::error::{ErrorCode, Problem};

/// Creates the error for a shard that cannot answer now. A retry may succeed a moment later, or on
/// another node.
pub fn unavailable(detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::ShardUnavailable, detail)
}

/// Returns the problem for a shard that did not answer before the deadline.
pub fn timed_out() -> Problem {
    Problem::new(
        ErrorCode::QueryTimeout,
        "a shard did not answer in time: ask for a shorter range or give more time",
    )
}
