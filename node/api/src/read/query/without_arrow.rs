//! Replaces `arrow.rs` in builds without the feature `arrow`, which saves a minute of build time.

use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::answer::Answer;
use tallymesh_protocol::query::prepared::PreparedQuery;

pub const MEDIA_TYPE: &str = "application/vnd.apache.arrow.stream";

/// Stands in for the Arrow encoder.
///
/// # Errors
/// Always fails, with advice for the user.
pub fn stream(_: &PreparedQuery, _: &Answer) -> Result<Vec<u8>, Problem> {
    let detail =
        "this build only supports json and csv; releases and `make build` also support arrow";
    Err(Problem::new(ErrorCode::BadParameter, detail).field("format"))
}
