use proptest::prelude::*;

use super::*;
use crate::event::parse::parse_event;
use crate::key::{MetricKind, encode_key};
use crate::weight::WEIGHT_ONE;

fn section(columns: &RawColumns) -> AlignedVec<16> {
    columns.packed(|raw| {
        let mut out = AlignedVec::new();
        raw.append_to(&mut out);
        assert_eq!(out.len(), raw.bytes());
        out
    })
}

fn encoded(events: &[&str]) -> AlignedVec<16> {
    let mut columns = RawColumns::default();
    events.iter().for_each(|raw| columns.push(&parse_event(raw).expect(raw), true));
    section(&columns)
}

/// The properties of an event after encoding and decoding.
fn properties(event: &str) -> Option<String> {
    let bytes = encoded(&[event]);
    let section = RawSection::open(&bytes).expect("own encoding");
    let rows: Vec<RawRow<'_>> = section.rows().collect();
    assert_eq!(rows.len(), 1);
    rows[0].properties.map(str::to_owned)
}

#[test]
fn unknown_fields_become_properties_unless_these_exist() {
    for (event, expected) in [
        (r#"{"event":"e"}"#, None),
        (r#"{"event":"e","properties":{"a": [1, "x"]}}"#, Some(r#"{"a": [1, "x"]}"#)),
        (
            r#"{"event":"e","page":"/home","country":"US","n":1.50}"#,
            Some(r#"{"page":"/home","n":1.50}"#),
        ),
        (
            r#" { "event":"e" , "a\"b" : "c\u00e9" , "properties" : { "x" : {} } } "#,
            Some(r#"{"a\"b":"c\u00e9","x" : {}}"#),
        ),
        (r#"{"event":"e","a":1,"properties":{"a":2}}"#, Some(r#"{"a":1,"a":2}"#)),
        (r#"{"event":"e","a":1,"properties":{}}"#, Some(r#"{"a":1}"#)),
        (
            r#"{"specversion":"1.0","type":"e","id":"7","source":"s","data":{"plan":"pro"}}"#,
            Some(r#"{"specversion":"1.0","type":"e","id":"7","plan":"pro"}"#),
        ),
    ] {
        assert_eq!(properties(event).as_deref(), expected, "{event}");
        let read = |text: &str| serde_json::from_str::<serde_json::Value>(text).expect("JSON");
        if let Some(written) = properties(event) {
            assert!(read(&written).is_object());
        }
    }
}

#[test]
fn data_about_a_visitor_is_stored_if_the_event_lacks_it() {
    let (country_code, city, os) =
        (Some("GB".into()), Some("\"Lynn\"".into()), Some("Linux".into()));
    let visitor = Visitor { country_code, city, os, is_bot: Some(false), ..Visitor::default() };
    for (event, expected) in [
        (
            r#"{"event":"e","page":"/","properties":{"os":"Plan 9"}}"#,
            r#"{"city":"\"Lynn\"","os":"Plan 9","bot":"false","page":"/"}"#,
        ),
        (r#"{"event":"e","country":"DE"}"#, r#"{"os":"Linux","bot":"false"}"#),
    ] {
        let mut columns = RawColumns::default();
        columns.push_of(&parse_event(event).expect(event), Some(&visitor), true);
        let bytes = section(&columns);
        let section = RawSection::open(&bytes).expect("own encoding");
        let read = |text: &str| serde_json::from_str::<serde_json::Value>(text).expect("JSON");
        let kept = section.rows().next().and_then(|row| row.properties).expect("some");
        assert_eq!(read(kept), read(expected), "{event}");
    }
}

#[test]
fn an_event_is_restored_from_its_key_its_columns_and_its_row() {
    let raw = r#"{"event":"buy","event_id":"6f9a51c2-0d3e-4b7a-9c11-0123456789ab","timestamp":7,"user_id":"ada","session_id":5,"source":"web","country_code":"","value":2.5,"weight":3,
        "schema_version":"1.0","properties":{"plan":"pro"}}"#;
    let event = parse_event(raw).expect("valid");
    let bytes = encoded(&[raw]);
    let section = RawSection::open(&bytes).expect("own encoding");
    let mut key = Vec::new();
    encode_key(&mut key, MetricKind::Default, "default", &event.name, event.default_dimensions());
    let key = KeyView::parse(&key).expect("a key");
    let read = section
        .rows()
        .next()
        .and_then(|row| row.event(&key, 7_000, 2.5, 3 * WEIGHT_ONE))
        .expect("an event");
    assert_eq!(read, Event { raw: "", has_extra_fields: false, ..event });
}

#[test]
fn too_long_properties_are_dropped_alone() {
    let long = format!(
        r#"{{"event":"e","user_id":"ada","properties":{{"a":"{}"}}}}"#,
        "x".repeat(RAW_PROPERTIES_BYTES_MAX)
    );
    let (long, short) = (
        parse_event(&long).expect("valid"),
        parse_event(r#"{"event":"e","properties":{"a":1}}"#).expect("valid"),
    );
    let mut columns = RawColumns::default();
    for (event, has_room) in [(&long, true), (&short, true), (&short, false)] {
        columns.push(event, has_room);
    }
    let out = section(&columns);
    let section = RawSection::open(&out).expect("own encoding");
    let rows: Vec<_> =
        section.rows().map(|row| (row.user_id, row.properties, row.is_cut)).collect();
    assert_eq!(
        rows,
        [
            (RawText::Text(b"ada"), None, true),
            (RawText::None, Some(r#"{"a":1}"#), false),
            (RawText::None, None, true)
        ]
    );
}

#[test]
fn raw_events_are_compact() {
    let events: Vec<String> =
        (0..600)
            .map(
                |i| format!(
                    r#"{{"event":"e","properties":{{"page":"/app/settings","referrer":"newsletter","n":{i}}}}}"#
                )
            ).collect();
    let events: Vec<&str> = events.iter().map(String::as_str).collect();
    let bytes = encoded(&events);
    assert!(bytes.len() < 600 * 24, "{} bytes", bytes.len());
    let section = RawSection::open(&bytes).expect("own encoding");
    for (row, event) in section.rows().zip(&events) {
        assert_eq!(row.properties, parse_event(event).expect("valid").properties);
    }
    assert_eq!(section.rows().count(), 600);
}

proptest! {
    #[test]
    fn arbitrary_bytes_are_refused_without_a_panic(
        edits in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
        cut in any::<prop::sample::Index>()
    ) {
        let events: Vec<String> = (0..40)
            .map(
                |i| format!(
                    r#"{{"event":"e","user_id":"u{i}","properties":{{"page":"/app/settings","n":{i}}}}}"#
                )
            ).collect();
        let mut bytes = encoded(&events.iter().map(String::as_str).collect::<Vec<_>>()).to_vec();
        for (at, byte) in edits {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        for bytes in [&bytes[..], &bytes[..cut.index(bytes.len())]] {
            if let Some(section) = RawSection::open(bytes) {
                prop_assert!(section.rows().count() <= bytes.len());
            }
        }
    }
}
