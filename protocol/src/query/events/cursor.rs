//! Cursors for pages of events. As in metric queries ([`crate::query::request`]), a cursor fixes
//! the time range, and is validated like any other parameter.

use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use super::Place;
use crate::error::Problem;
use crate::query::cursor;
use crate::query::request::TimeRange;

/// Maximum length of a cursor, in characters.
const CURSOR_CHARS_MAX: usize = 400;

/// Returns a hash that identifies a query, regardless of which page is requested.
pub(super) fn fingerprint(question: &impl Serialize) -> u64 {
    xxh3_64(&serde_json::to_vec(question).unwrap_or_default())
}

pub(super) fn encode(fingerprint: u64, range: TimeRange, place: Place) -> String {
    cursor::encode(fingerprint, &(range.from_ms, range.to_ms, place))
}

/// Decodes a cursor.
///
/// # Errors
/// 422 for anything that [`encode`] did not create for this query.
pub(super) fn decode(fingerprint: u64, text: &str) -> Result<(TimeRange, Place), Problem> {
    read(fingerprint, text).ok_or_else(cursor::invalid)
}

fn read(fingerprint: u64, text: &str) -> Option<(TimeRange, Place)> {
    let (from_ms, to_ms, place): (i64, i64, Place) =
        cursor::decode(fingerprint, text, CURSOR_CHARS_MAX)?;
    let range = TimeRange { from_ms, to_ms };
    // Anyone can compute the checksum, so the range must be checked.
    (range.is_possible() && place.time_ms <= to_ms).then_some((range, place))
}
