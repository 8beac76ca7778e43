//! Encodes and decodes cursors, with which a client asks for the next page. A cursor is JSON with a
//! checksum, in base64.
//!
//! The checksum includes a fingerprint of the query, so it detects both damaged cursors and those
//! of other queries. Anyone can compute it: callers validate the content like any other parameter.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::error::{ErrorCode, Problem};

pub(super) fn encode(fingerprint: u64, content: &impl Serialize) -> String {
    let mut bytes = serde_json::to_vec(content).unwrap_or_default();
    bytes.extend_from_slice(&xxh3_64_with_seed(&bytes, fingerprint).to_le_bytes());
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

/// Returns the content of a cursor. `None` if it is too long, damaged, or of another query.
pub(super) fn decode<T: DeserializeOwned>(
    fingerprint: u64,
    text: &str,
    bytes_max: usize,
) -> Option<T> {
    let bytes = (text.len() <= bytes_max).then(|| BASE64_URL_SAFE_NO_PAD.decode(text).ok())??;
    let (json, checksum) = bytes.split_last_chunk::<8>()?;
    let is_intact = xxh3_64_with_seed(json, fingerprint) == u64::from_le_bytes(*checksum);
    is_intact.then(|| serde_json::from_slice(json).ok())?
}

/// Returns the error for an invalid cursor.
pub(super) fn invalid() -> Problem {
    let detail = "the cursor does not belong to this query: send the one of the last page, with \
                  the same parameters, or leave it out";
    Problem::new(ErrorCode::BadParameter, detail).field("cursor")
}
