//! Cursors for pages of events. As in metric queries ([`crate::query::request`]), a cursor fixes
//! the time range, and is validated like any other parameter.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::Serialize;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::Place;
use crate::error::{ErrorCode, Problem};
use crate::query::request::TimeRange;

/// Maximum length of a cursor, in characters.
const CURSOR_CHARS_MAX: usize = 400;

/// Identifies a query, ignoring its page.
pub(super) fn fingerprint(question: &impl Serialize) -> u64 {
    xxh3_64(&serde_json::to_vec(question).unwrap_or_default())
}

pub(super) fn encode(fingerprint: u64, range: TimeRange, place: Place) -> String {
    let mut bytes = serde_json::to_vec(&(range.from_ms, range.to_ms, place)).unwrap_or_default();
    bytes.extend_from_slice(&xxh3_64_with_seed(&bytes, fingerprint).to_le_bytes());
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

/// Decodes a cursor.
///
/// # Errors
/// 422 for anything that [`encode`] did not create for this query.
pub(super) fn decode(fingerprint: u64, text: &str) -> Result<(TimeRange, Place), Problem> {
    read(fingerprint, text).ok_or_else(|| {
        let detail = "the cursor does not belong to this query: send the one of the last page, \
                      with the same parameters, or leave it out";
        Problem::new(ErrorCode::BadParameter, detail).field("cursor")
    })
}

fn read(fingerprint: u64, text: &str) -> Option<(TimeRange, Place)> {
    let bytes =
        (text.len() <= CURSOR_CHARS_MAX).then(|| BASE64_URL_SAFE_NO_PAD.decode(text).ok())??;
    let (json, checksum) = bytes.split_last_chunk::<8>()?;
    if xxh3_64_with_seed(json, fingerprint) != u64::from_le_bytes(*checksum) {
        return None;
    }
    let (from_ms, to_ms, place): (i64, i64, Place) = serde_json::from_slice(json).ok()?;
    let range = TimeRange { from_ms, to_ms };
    // Anyone can compute the checksum, so the range must be checked.
    (range.is_possible() && place.time_ms <= to_ms).then_some((range, place))
}
