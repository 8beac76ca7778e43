//! Cursors for pages of rows. A cursor pins the time range of the first page (`range=24h` moves
//! with the clock, but all pages must cover the same range), and records where the previous page
//! ended.
//!
//! A cursor belongs to one query and is opaque. A checksum detects cursors that are damaged or
//! belong to another query. A cursor is not signed, because it allows nothing that the query itself
//! does not: its content is validated like any other parameter.

use serde::{Deserialize, Serialize};

use crate::error::Problem;
use crate::query::GroupKey;
use crate::query::cursor;
use crate::query::merge::PagePosition;
use crate::query::request::TimeRange;

/// Maximum length of a cursor, in bytes: eight group values of maximum length, escaped.
const CURSOR_BYTES_MAX: usize = 64 << 10;

#[derive(Serialize, Deserialize)]
struct Fields {
    from: i64,
    to: i64,
    time: i64,
    group: GroupKey,
    /// The bits of the value, because JSON has no infinity.
    value: Option<u64>,
}

/// Encodes a cursor. `fingerprint` identifies the query, ignoring its page.
pub(crate) fn encode(fingerprint: u64, range: TimeRange, position: &PagePosition) -> String {
    let fields = Fields {
        from: range.from_ms,
        to: range.to_ms,
        time: position.time_ms,
        group: position.group.clone(),
        value: position.value.map(f64::to_bits),
    };
    cursor::encode(fingerprint, &fields)
}

/// Decodes a cursor.
///
/// # Errors
/// 422 for anything that [`encode`] did not create for this query.
pub(crate) fn decode(fingerprint: u64, text: &str) -> Result<(TimeRange, PagePosition), Problem> {
    read(fingerprint, text).ok_or_else(cursor::invalid)
}

fn read(fingerprint: u64, text: &str) -> Option<(TimeRange, PagePosition)> {
    let fields: Fields = cursor::decode(fingerprint, text, CURSOR_BYTES_MAX)?;
    let range = TimeRange { from_ms: fields.from, to_ms: fields.to };
    // Anyone can compute the checksum, so the range must be checked.
    if !range.is_possible() {
        return None;
    }
    Some((
        range,
        PagePosition {
            time_ms: fields.time,
            group: fields.group,
            value: fields.value.map(f64::from_bits),
        },
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_is_valid_only_for_its_query() {
        let range = TimeRange { from_ms: -5, to_ms: 7 };
        let position = PagePosition {
            time_ms: 3,
            group: vec![Some("a".to_owned()), None],
            value: Some(f64::INFINITY),
        };
        let text = encode(1, range, &position);
        assert_eq!(decode(1, &text), Ok((range, position.clone())));
        for (from_ms, to_ms) in [
            (i64::MIN, i64::MAX),
            (i64::MAX, i64::MIN),
            (0, 0),
            (5, 3),
            (0, i64::MAX),
            (i64::MIN, 0),
        ] {
            let text = encode(1, TimeRange { from_ms, to_ms }, &position);
            assert_eq!(
                decode(1, &text).expect_err("no range").field.as_deref(),
                Some("cursor"),
                "{from_ms} to {to_ms}"
            );
        }
        let mut forged = text.clone().into_bytes();
        forged[5] ^= 1;
        let forged = String::from_utf8(forged).expect("ascii");
        for (fingerprint, text) in [
            (2, text.as_str()),
            (1, &text[..text.len() - 4]),
            (1, &forged),
            (1, ""),
            (1, "AAAA"),
            (1, "%%%"),
        ] {
            assert_eq!(
                decode(fingerprint, text).expect_err("refused").field.as_deref(),
                Some("cursor"),
                "{text}"
            );
        }
    }
}
