//! Encodes rows of the events table in ClickHouse's RowBinary format. [`cursor`] knows which events
//! have been sent, [`deletions`] which have to be deleted again, and [`holes`] which went missing.

pub mod cursor;
pub mod deletions;
pub mod holes;
pub mod ttl;

use std::ops::RangeInclusive;

use tallymesh_protocol::event::Event;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::weight::events_of;

use crate::rows::{put_nullable, put_text};

pub const EVENTS: &str = "events";
/// The columns, in the order in which they are written.
pub(crate) const EVENT_COLUMNS: &str = "tenant, event, time, received, event_id, user_id, \
                                        anonymous_id, session_id, source, device_type, \
                                        country_code, value, weight, schema_version, properties, \
                                        properties_omitted, shard, number, version";
/// The range of ClickHouse's `DateTime64`, UTC milliseconds: 1900 to 2299.
pub(crate) const TIMES_MS: RangeInclusive<i64> = -2_208_988_800_000..=10_413_791_999_999;

/// An event together with its metadata.
pub struct EventRow<'a> {
    pub event: &'a Event<'a>,
    pub tenant: &'a str,
    pub received_ms: i64,
    /// Whether the properties were too long to be stored.
    pub is_cut: bool,
    pub shard: ShardId,
    pub number: u64,
    pub version: u64,
}

impl EventRow<'_> {
    pub fn put(&self, out: &mut Vec<u8>) {
        let event = self.event;
        put_text(out, self.tenant);
        put_text(out, &event.name);
        for time_ms in [event.timestamp_ms.unwrap_or(self.received_ms), self.received_ms] {
            out.extend_from_slice(&time_ms.clamp(*TIMES_MS.start(), *TIMES_MS.end()).to_le_bytes());
        }
        let texts = [
            &event.event_id,
            &event.user_id,
            &event.anonymous_id,
            &event.session_id,
            &event.source,
            &event.device_type,
            &event.country_code,
        ];
        texts.into_iter().for_each(|text| put_nullable(out, text.as_deref()));
        out.push(u8::from(event.value.is_none()));
        event.value.into_iter().for_each(|value| out.extend_from_slice(&value.to_le_bytes()));
        out.extend_from_slice(&events_of(event.weight.millionths().into()).to_le_bytes());
        put_nullable(out, event.schema_version.as_deref());
        put_text(out, event.properties.unwrap_or("{}"));
        out.push(u8::from(self.is_cut));
        out.extend_from_slice(&self.shard.0.to_le_bytes());
        out.extend_from_slice(&self.number.to_le_bytes());
        out.extend_from_slice(&self.version.to_le_bytes());
    }
}
