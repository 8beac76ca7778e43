//! Encodes metric keys as bytes: `kind, tenant, metric, dimension values`. Every text is preceded
//! by its length, so that different keys never have the same encoding. The home key of an event is
//! its key in the default metric, which counts all events of its name.

use serde::{Deserialize, Serialize};

use crate::limits::KEY_BYTES_MAX;

/// The kind of a metric. A defined metric may have the same name as an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[repr(u8)]
pub enum MetricKind {
    /// The metric of an event name, with the dimensions `source`, `device_type`, `country_code`.
    Default = 0,
    /// A metric from `[[metrics]]` or `/v1/definitions`.
    Defined = 1,
}

/// Dimensions of every default metric, in key order.
pub const DEFAULT_DIMENSIONS: [&str; 3] = ["source", "device_type", "country_code"];

/// Appends an encoded metric key to `out`.
///
/// Layout: kind `u8`; tenant and metric as `u16` length and bytes; then for each dimension a `u16`
/// that is 0 for null, otherwise length + 1, and the bytes. All little-endian. Lengths are limited
/// by [`crate::limits`], far below `u16::MAX`.
#[inline]
pub fn encode_key<'a>(
    out: &mut Vec<u8>,
    kind: MetricKind,
    tenant: &str,
    metric: &str,
    dimensions: impl IntoIterator<Item = Option<&'a str>>,
) {
    begin_key(out, kind, tenant);
    end_key(out, metric, dimensions);
}

/// Appends the prefix that all keys of a tenant and kind share.
pub fn begin_key(out: &mut Vec<u8>, kind: MetricKind, tenant: &str) {
    out.push(kind as u8);
    push_text(out, tenant.len() as u16, tenant);
}

/// Appends the rest of a key after [`begin_key`]. It is inlined with everything it calls, because
/// function calls would take longer than the work.
#[inline(always)]
pub fn end_key<'a>(
    out: &mut Vec<u8>,
    metric: &str,
    dimensions: impl IntoIterator<Item = Option<&'a str>>,
) {
    push_text(out, metric.len() as u16, metric);
    for value in dimensions {
        encode_dimension(out, value);
    }
}

/// Appends another dimension value to a key.
#[inline(always)]
pub fn encode_dimension(out: &mut Vec<u8>, value: Option<&str>) {
    match value {
        None => out.extend_from_slice(&[0, 0]),
        Some(text) => push_text(out, text.len() as u16 + 1, text),
    }
}

/// Appends `head` and a text.
#[inline(always)]
fn push_text(out: &mut Vec<u8>, head: u16, text: &str) {
    // Nearly all texts fit into one word together with `head`. `extend_from_slice` would call
    // `memcpy`, because the length is not known at compile time.
    let Some(word) = short_word(text.as_bytes()) else {
        out.extend_from_slice(&head.to_le_bytes());
        return out.extend_from_slice(text.as_bytes());
    };
    let end = out.len() + size_of::<u16>() + text.len();
    out.extend_from_slice(&(word << u16::BITS | u128::from(head)).to_le_bytes());
    out.truncate(end);
}

/// Loads a text of up to 14 bytes into a little-endian integer.
#[inline]
fn short_word(bytes: &[u8]) -> Option<u128> {
    let length = bytes.len();
    if length > 14 {
        return None;
    }
    // The two halves may overlap; the overlapping bytes are the same in both.
    if let (Some(first), Some(last)) = (bytes.first_chunk::<8>(), bytes.last_chunk::<8>()) {
        return Some(
            u128::from(u64::from_le_bytes(*first))
                | u128::from(u64::from_le_bytes(*last)) << (8 * (length - 8)),
        );
    }
    let word =
        if let (Some(first), Some(last)) = (bytes.first_chunk::<4>(), bytes.last_chunk::<4>()) {
            u64::from(u32::from_le_bytes(*first))
                | u64::from(u32::from_le_bytes(*last)) << (8 * (length - 4))
        } else if let (Some(first), Some(last)) = (bytes.first(), bytes.last()) {
            u64::from(*first)
                | u64::from(bytes[length / 2]) << (8 * (length / 2))
                | u64::from(*last) << (8 * (length - 1))
        } else {
            0
        };
    Some(u128::from(word))
}

/// A key that is read in place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyView<'a> {
    pub kind: MetricKind,
    pub tenant: &'a str,
    pub metric: &'a str,
    dimensions: &'a [u8],
}

impl<'a> KeyView<'a> {
    /// Parses a key. `None` if the bytes are invalid. Reading [`Self::dimensions`] of the result
    /// cannot fail.
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let key = Self::parse_name(bytes)?;
        let mut rest = key.dimensions;
        while !rest.is_empty() {
            take_text(&mut rest, 1)?;
        }
        Some(key)
    }

    /// Like [`Self::parse`], without checking the dimensions. A damaged key may return fewer of
    /// them.
    #[inline]
    pub fn parse_name(bytes: &'a [u8]) -> Option<Self> {
        if bytes.len() > KEY_BYTES_MAX {
            return None;
        }
        let (&kind, mut rest) = bytes.split_first()?;
        let kind = match kind {
            0 => MetricKind::Default,
            1 => MetricKind::Defined,
            _ => return None,
        };
        let tenant = take_text(&mut rest, 0)??;
        let metric = take_text(&mut rest, 0)??;
        Some(Self { kind, tenant, metric, dimensions: rest })
    }

    /// The same key without its dimensions.
    pub fn without_dimensions(self) -> Self {
        Self { dimensions: &[], ..self }
    }

    pub fn dimensions(&self) -> impl Iterator<Item = Option<&'a str>> + use<'a> {
        let mut rest = self.dimensions;
        std::iter::from_fn(move || if rest.is_empty() { None } else { take_text(&mut rest, 1) })
    }
}

/// Reads a text whose stored length is `length + offset`. `Some(None)` is null, which is only
/// possible with an offset.
fn take_text<'a>(rest: &mut &'a [u8], offset: usize) -> Option<Option<&'a str>> {
    let (length, tail) = rest.split_first_chunk::<2>()?;
    let Some(length) = usize::from(u16::from_le_bytes(*length)).checked_sub(offset) else {
        *rest = tail;
        return Some(None);
    };
    let (text, tail) = tail.split_at_checked(length)?;
    *rest = tail;
    std::str::from_utf8(text).ok().map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_decoded_as_encoded_and_null_differs_from_empty() {
        let mut bytes = Vec::new();
        encode_key(
            &mut bytes,
            MetricKind::Defined,
            "default",
            "départ",
            [Some("UA"), None, Some("")],
        );
        let view = KeyView::parse(&bytes).expect("own encoding");
        assert_eq!(
            (view.kind, view.tenant, view.metric),
            (MetricKind::Defined, "default", "départ")
        );
        assert_eq!(view.dimensions().collect::<Vec<_>>(), [Some("UA"), None, Some("")]);
    }

    #[test]
    fn texts_of_every_length_are_copied_completely() {
        let text: String = ('A'..='z').collect();
        for length in 0..=text.len() {
            let mut out = vec![7];
            push_text(&mut out, 0x0201, &text[..length]);
            assert_eq!((&out[..3], &out[3..]), (&[7, 1, 2][..], &text.as_bytes()[..length]));
        }
    }

    #[test]
    fn damaged_keys_are_refused() {
        let mut bytes = Vec::new();
        encode_key(
            &mut bytes,
            MetricKind::Default,
            "default",
            "page_view",
            [Some("web"), None, None],
        );
        assert!(KeyView::parse(&[]).is_none());
        for cut in [1, 5, 12, bytes.len() - 1] {
            assert!(
                KeyView::parse(&bytes[..cut]).is_none_or(|v| v.dimensions().count() < 3),
                "cut at {cut}"
            );
        }
        bytes[0] = 9;
        assert!(KeyView::parse(&bytes).is_none());
    }
}
