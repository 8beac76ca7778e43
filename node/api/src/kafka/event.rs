//! Converts Kafka records to events. The value of a record is the event; the record supplies
//! missing fields. Used for records that producers send to the node, and for those that
//! `tallymesh consume` reads.

use std::collections::BTreeMap;

use tallymesh_protocol::event::parse::{parse_event, readable};
use tallymesh_protocol::event::{Event, RejectCode};
use tallymesh_protocol::hash::key_hash;
use tallymesh_protocol::limits::EVENT_ID_BYTES_MAX;

pub use super::batch::is_of_interest;
use super::batch::{CLOUD_EVENT, Sequence};
use crate::ingest::Envelope;
use crate::ingest::decode::Encoding;

/// What is known about a record besides its value.
#[derive(Clone, Copy, Debug)]
pub struct Origin<'r> {
    /// Used as the event name if the event has none.
    pub topic: &'r str,
    pub partition: i32,
    pub position: Position,
    /// Used as the event time if the event has none, in UTC milliseconds.
    pub time_ms: Option<i64>,
    /// Only headers for which [`is_of_interest`] is true.
    pub headers: &'r [(&'r str, &'r [u8])],
}

/// Position of a record. An event without an id gets one derived from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Position {
    /// The record cannot be told apart from an identical one, so the event gets no id.
    Unknown,
    /// The sequence of an idempotent producer. `first` is the sequence number of this record.
    Sequence(Sequence),
    /// Offset in the partition.
    Offset(i64),
}

/// Serializers with a schema registry write a zero byte and the schema id before the JSON.
const SCHEMA_ID_BYTES: usize = 5;
/// Writers of .NET put this before each text.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Appends the event of a record as one line. Values that are not events are kept as they are, so
/// that the node rejects them with a reason.
pub fn append_line(value: Option<&[u8]>, origin: &Origin<'_>, out: &mut Vec<u8>) {
    let value = value.map(|value| value.strip_prefix(BYTE_ORDER_MARK).unwrap_or(value));
    let value: &[u8] = match value {
        Some([0, rest @ ..]) if rest.get(SCHEMA_ID_BYTES - 1) == Some(&b'{') => {
            &rest[SCHEMA_ID_BYTES - 1..]
        }
        Some(value) if !value.trim_ascii().is_empty() => value,
        _ => b"null",
    };
    if out.is_empty() && Encoding::by_magic(value).is_some() {
        // A leading space keeps the whole body from being mistaken for compressed data.
        out.push(b' ');
    }
    let start = out.len();
    match origin.envelope() {
        Some(envelope) => {
            out.extend([envelope.head.as_bytes(), value, &b"}"[..]].into_iter().flatten())
        }
        None => out.extend_from_slice(value),
    }
    // JSON only has raw line breaks between tokens, where a space means the same.
    for byte in &mut out[start..] {
        if matches!(*byte, b'\n' | b'\r') {
            *byte = b' ';
        }
    }
    let line = std::str::from_utf8(&out[start..]).unwrap_or_default();
    let missing = match parse_event(line) {
        Ok(event) => origin.missing(&event, value),
        Err(_) => missing_of_invalid(line, origin, value),
    };
    if !missing.is_empty() {
        add_members(out, &missing);
    }
    out.push(b'\n');
}

impl Origin<'_> {
    /// Returns the JSON members that the event lacks and the record supplies.
    fn missing(&self, event: &Event<'_>, value: &[u8]) -> String {
        let mut members = Vec::new();
        if event.timestamp_ms.is_none() {
            members.extend(self.time_ms.map(|ms| format!("\"timestamp\":{ms}")));
        }
        if event.event_id.is_none() {
            members.extend(self.event_id(value).map(|id| format!("\"event_id\":\"{id}\"")));
        }
        if event.schema_version.is_none() {
            members.extend(
                self.schema_version()
                    .map(|version| format!("\"schema_version\":{}", quoted(version))),
            );
        }
        members.join(",")
    }

    fn event_id(&self, value: &[u8]) -> Option<String> {
        let Self { topic, partition, .. } = self;
        match self.position {
            Position::Unknown => None,
            // The id also depends on the value, because some clients abandon a batch and reuse its
            // sequence numbers for other records.
            Position::Sequence(Sequence { producer, epoch, first }) => {
                let text = format!(
                    "{producer}/{epoch}/{topic}/{partition}/{first}/{:032x}",
                    key_hash(value)
                );
                Some(format!("{:032x}", key_hash(text.as_bytes())))
            }
            // The id also depends on the time and the value, because offsets repeat: in a topic that
            // is deleted and created again, and in one of the same name in another cluster.
            Position::Offset(offset) => {
                let (time_ms, hash) = (self.time_ms.unwrap_or_default(), key_hash(value) as u32);
                let id = format!("{topic}-{partition}-{offset}-{time_ms}-{hash:08x}");
                Some(if id.len() <= EVENT_ID_BYTES_MAX {
                    id
                } else {
                    format!("{:032x}", key_hash(id.as_bytes()))
                })
            }
        }
    }

    fn schema_version(&self) -> Option<&str> {
        let (_, version) = self.headers.iter().find(|(name, _)| !name.starts_with(CLOUD_EVENT))?;
        std::str::from_utf8(version).ok()
    }

    fn envelope(&self) -> Option<Envelope> {
        let attribute = |(name, value): &(&str, &[u8])| {
            Some((
                name.strip_prefix(CLOUD_EVENT)?.to_owned(),
                String::from_utf8_lossy(value).into_owned(),
            ))
        };
        let attributes: BTreeMap<String, String> =
            self.headers.iter().filter_map(attribute).collect();
        attributes.contains_key("specversion").then(|| Envelope::new(&attributes))
    }
}

/// Like `missing`, for events without a name, or with an invalid value that is dropped.
#[cold]
fn missing_of_invalid(line: &str, origin: &Origin<'_>, value: &[u8]) -> String {
    let of = |text: &str| {
        let text = readable(text)?;
        parse_event(&text).map(|event| origin.missing(&event, value))
    };
    match of(line) {
        Err(why)
            if why.code == RejectCode::MissingField && why.field.as_deref() == Some("event") =>
        {
            let name = format!("\"event\":{}", quoted(origin.topic));
            let mut named = line.as_bytes().to_vec();
            add_members(&mut named, &name);
            match of(&String::from_utf8_lossy(&named)) {
                Ok(missing) if !missing.is_empty() => format!("{name},{missing}"),
                _ => name,
            }
        }
        missing => missing.unwrap_or_default(),
    }
}

fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Adds members to the JSON object at the end of `out`.
fn add_members(out: &mut Vec<u8>, members: &str) {
    while out.pop().is_some_and(|byte| byte != b'}') {}
    if !out.trim_ascii_end().ends_with(b"{") {
        out.push(b',');
    }
    out.extend_from_slice(members.as_bytes());
    out.push(b'}');
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN: Origin<'_> = Origin {
        topic: "orders",
        partition: 3,
        position: Position::Offset(7),
        time_ms: Some(1_767_268_800_000),
        headers: &[],
    };

    fn line(value: &[u8], origin: &Origin<'_>) -> String {
        let mut out = b"{\"event\":\"before\"}\n".to_vec();
        append_line(Some(value), origin, &mut out);
        String::from_utf8(out[19..].to_vec()).expect("text")
    }

    #[test]
    fn the_record_says_what_the_event_does_not() {
        const DERIVED: &str = "orders-3-7-1767268800000-";
        for (value, name, id, time_ms) in [
            (r#"{"event":"a","event_id":"1","timestamp":1767000000}"#, "a", "1", 1_767_000_000_000),
            (r#"{"event_name":"a","event_time":1767000000}"#, "a", DERIVED, 1_767_000_000_000),
            (
                "{\r\n  \"event\": \"a\",\n  \"event_id\": null\n}\n",
                "a",
                DERIVED,
                1_767_268_800_000,
            ),
            (r#"{"amount":5,"value":"abc"}"#, "orders", DERIVED, 1_767_268_800_000),
            ("\u{feff}{}", "orders", DERIVED, 1_767_268_800_000),
            (" { } ", "orders", DERIVED, 1_767_268_800_000),
            ("\0\0\0\0\x09{\"event\":\"a\",\"event_id\":\"1\"}", "a", "1", 1_767_268_800_000),
            (
                r#"{"specversion":"1.0","type":"a","source":"s","id":"1"}"#,
                "a",
                "s\n1",
                1_767_268_800_000,
            ),
        ] {
            let line = line(value.as_bytes(), &ORIGIN);
            assert_eq!(line.find('\n'), Some(line.len() - 1), "{line}");
            let text = readable(line.trim_end()).expect(value);
            let event = parse_event(&text).expect(value);
            let hash = key_hash(value.trim_start_matches('\u{feff}').as_bytes()) as u32;
            let id = if id == DERIVED { format!("{id}{hash:08x}") } else { id.to_owned() };
            assert_eq!(
                (&*event.name, event.event_id.as_deref(), event.timestamp_ms),
                (name, Some(&*id), Some(time_ms)),
                "{line}"
            );
        }
        let whole = r#"{"event":"a","event_id":"1","timestamp":1767000000}"#;
        assert_eq!(line(whole.as_bytes(), &ORIGIN), format!("{whole}\n"));
        for value in ["nope", "[1]", "{\"event\":7}", "\u{0}\u{0}\u{0}\u{0}\u{1}\u{2}"] {
            assert_eq!(
                line(value.as_bytes(), &ORIGIN),
                format!("{value}\n"),
                "the node says why not"
            );
        }
        assert_eq!(
            (line(b"  ", &ORIGIN), line(b"", &ORIGIN)),
            ("null\n".to_owned(), "null\n".to_owned()),
            "each has its place"
        );
    }

    #[test]
    fn a_packed_value_is_not_taken_for_a_packed_body() {
        for packed in [&b"\x1F\x8B\x08\0"[..], b"\x28\xB5\x2F\xFD\0", b"\x04\x22\x4D\x18"] {
            let mut out = Vec::new();
            append_line(Some(packed), &ORIGIN, &mut out);
            assert_eq!((Encoding::by_magic(&out), out.trim_ascii()), (None, packed));
        }
    }

    #[test]
    fn headers_have_the_version_of_the_schema_and_the_attributes_of_cloud_events() {
        let versioned = line(
            br#"{"event":"a"}"#,
            &Origin { headers: &[("schema-version", b"1.0.0")], ..ORIGIN },
        );
        assert_eq!(
            parse_event(versioned.trim_end()).expect("valid").schema_version.as_deref(),
            Some("1.0.0")
        );
        let headers: [(&str, &[u8]); 4] = [
            ("ce_specversion", b"1.0"),
            ("ce_type", b"paid"),
            ("ce_id", b"9"),
            ("ce_source", b"shop"),
        ];
        let cloud = line(br#"{"value":5}"#, &Origin { headers: &headers, ..ORIGIN });
        let event = parse_event(cloud.trim_end()).expect("valid");
        assert_eq!(
            (&*event.name, event.event_id.as_deref(), event.value),
            ("paid", Some("shop\n9"), Some(5.0))
        );
    }

    #[test]
    fn what_is_sent_again_has_its_id_and_what_only_took_its_number_has_another() {
        let id = |value: &[u8], first, producer| {
            let position = Position::Sequence(Sequence { producer, epoch: 0, first });
            let line = line(value, &Origin { position, ..ORIGIN });
            parse_event(line.trim_end()).expect("valid").event_id.expect("an id").into_owned()
        };
        let sent = id(br#"{"event":"a"}"#, 4, 1);
        assert_eq!(id(br#"{"event":"a"}"#, 4, 1), sent);
        for other in [
            id(br#"{"event":"a"}"#, 5, 1),
            id(br#"{"event":"b"}"#, 4, 1),
            id(br#"{"event":"a"}"#, 4, 2),
        ] {
            assert_ne!(other, sent);
        }
        let unknown = line(
            br#"{"event":"a"}"#,
            &Origin { position: Position::Unknown, time_ms: None, ..ORIGIN },
        );
        assert_eq!(unknown, "{\"event\":\"a\"}\n");
    }
}
