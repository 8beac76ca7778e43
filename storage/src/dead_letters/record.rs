//! The stored form of a letter: version `u8`, length of the description `u32` (little-endian), the
//! description as JSON, and the event as it was received.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::event::Rejection;
use tallymesh_protocol::event::visitor::Visitor;

const VERSION: u8 = 1;
const HEADER_BYTES: usize = 5;

/// A rejected event that is about to be stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewLetter {
    /// Time of arrival, UTC milliseconds.
    pub arrived_ms: i64,
    pub request_id: String,
    /// Position of the event in its request.
    pub index: u32,
    pub rejection: Rejection,
    /// The event as received, possibly truncated; see `truncated`.
    pub raw: Bytes,
    /// Whether `raw` was truncated. Such a letter can be read, but not resent.
    pub truncated: bool,
    /// The id to use when resending an event that has no id of its own, so that it is counted once
    /// even if it is resent twice.
    pub event_id: String,
    /// The request's default schema version, for events that do not specify one.
    pub schema_version: Option<String>,
    /// How far the sender's clock was ahead, in milliseconds. The event's own time is off by the
    /// same amount.
    pub clock_ahead_ms: i64,
    /// What was known about the sender, so that a later resend counts under the same dimensions.
    pub visitor: Option<Arc<Visitor>>,
}

/// A rejected event as stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetter {
    /// Increases with every letter and is never reused.
    pub id: u64,
    pub letter: NewLetter,
}

#[derive(Serialize, Deserialize)]
struct Description {
    arrived_ms: i64,
    request_id: String,
    index: u32,
    rejection: Rejection,
    truncated: bool,
    event_id: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    schema_version: Option<String>,
    #[serde(default)]
    clock_ahead_ms: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    visitor: Option<Arc<Visitor>>,
}

impl NewLetter {
    /// Encodes the record, for the store or another node.
    pub fn encode(&self) -> Vec<u8> {
        let description = Description {
            arrived_ms: self.arrived_ms,
            request_id: self.request_id.clone(),
            index: self.index,
            rejection: self.rejection.clone(),
            truncated: self.truncated,
            event_id: self.event_id.clone(),
            schema_version: self.schema_version.clone(),
            clock_ahead_ms: self.clock_ahead_ms,
            visitor: self.visitor.clone(),
        };
        let mut out = vec![VERSION, 0, 0, 0, 0];
        // Serialising numbers and text into memory cannot fail.
        let _ = serde_json::to_writer(&mut out, &description);
        let length = (out.len() - HEADER_BYTES) as u32;
        out[1..HEADER_BYTES].copy_from_slice(&length.to_le_bytes());
        out.extend_from_slice(&self.raw);
        out
    }

    /// Decodes a record. `None` if the bytes are not a record of this version.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
        if header[0] != VERSION {
            return None;
        }
        let length = u32::from_le_bytes([header[1], header[2], header[3], header[4]]) as usize;
        let (description, raw) = rest.split_at_checked(length)?;
        let d: Description = serde_json::from_slice(description).ok()?;
        Some(Self {
            arrived_ms: d.arrived_ms,
            request_id: d.request_id,
            index: d.index,
            rejection: d.rejection,
            raw: Bytes::copy_from_slice(raw),
            truncated: d.truncated,
            event_id: d.event_id,
            schema_version: d.schema_version,
            clock_ahead_ms: d.clock_ahead_ms,
            visitor: d.visitor,
        })
    }
}
