use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::definition::MetricDefinition;
use crate::event::RejectCode;
use crate::event::batch::{ArchivedShardBatch, check};
use crate::event::parse::parse_event;
use crate::event::visitor::Visitor;
use crate::hash::{DEFAULT_TENANT, shard_of};
use crate::key::KeyView;
use crate::limits::DIMENSION_BYTES_MAX;
use crate::time::DAY_MS;
use crate::weight::WEIGHT_ONE;

mod definitions;
mod hot;
mod profiles;

const NOW_MS: i64 = 1_767_268_800_000;
const ACCEPTED_TIMES: AcceptedTimes = AcceptedTimes {
    now_ms: NOW_MS,
    future_tolerance_ms: 3_600_000,
    retention_day_ms: Some(10 * DAY_MS),
    dedup_horizon_ms: DAY_MS,
};

fn metric(
    name: &str,
    event: &[&str],
    dimensions: &[&str],
    value: &str,
    filter: &[&str],
) -> MetricDefinition {
    let owned = |list: &[&str]| list.iter().map(|s| (*s).to_owned()).collect();
    MetricDefinition {
        name: name.to_owned(),
        event: owned(event),
        dimensions: owned(dimensions),
        value: value.to_owned(),
        filter: owned(filter),
        description: String::new(),
    }
}

fn definitions(list: Vec<MetricDefinition>) -> Arc<DefinitionSet> {
    Arc::new(DefinitionSet::compile(7, list).expect("valid definitions"))
}

/// The hash keys of a test tenant.
fn keys() -> IdentityKeys {
    IdentityKeys::new([7; 16])
}

fn encoder(list: Vec<MetricDefinition>) -> BatchEncoder {
    BatchEncoder::new(
        16,
        Tenant::default(),
        definitions(list),
        keys(),
        ACCEPTED_TIMES,
        GeneratedIds::Random(1),
    )
}

fn encode(list: Vec<MetricDefinition>, events: &[&str]) -> Encoded {
    let mut encoder = encoder(list);
    for (i, raw) in events.iter().enumerate() {
        encoder.push(i as u32, &parse_event(raw).expect(raw)).expect(raw);
    }
    encoder.finish()
}

/// A row of a batch: its key as `metric|dimension|...` with `-` for null, and its value.
type Row = (String, Option<f64>);

fn key_text(batch: &ArchivedShardBatch, index: u32) -> String {
    let key = KeyView::parse(batch.key(index as usize)).expect("checked");
    assert_eq!(key.tenant, DEFAULT_TENANT);
    std::iter::once(key.metric)
        .chain(key.dimensions().map(|d| d.unwrap_or("-")))
        .collect::<Vec<_>>()
        .join("|")
}

/// The sorted event rows and derived rows of all parts. The key of a derived row begins with the
/// time of its event, in milliseconds from now.
fn rows(encoded: &Encoded) -> (Vec<Row>, Vec<Row>) {
    let (mut events, mut derived) = (Vec::new(), Vec::new());
    let value = |v: f64| (!v.is_nan()).then_some(v);
    for (_, bytes) in &encoded.parts {
        let batch = check(bytes).expect("own encoding");
        events.extend(
            batch
                .keys
                .iter()
                .zip(batch.values.iter())
                .map(|(k, v)| (key_text(batch, k.to_native()), value(v.to_native()))),
        );
        for (row, event) in batch.derived_events.iter().enumerate() {
            let time = batch.times[event.to_native() as usize].to_native() - NOW_MS;
            let key = key_text(batch, batch.derived_keys[row].to_native());
            derived.push((format!("{time} {key}"), value(batch.derived_values[row].to_native())));
        }
    }
    for rows in [&mut events, &mut derived] {
        rows.sort_by(|a, b| a.partial_cmp(b).expect("no NaN"));
    }
    (events, derived)
}

#[test]
fn an_event_is_one_row_of_its_home_shard() {
    let raw = r#"{"event":"page_view","event_id":"e1","timestamp":1767268700000,"source":"web","country_code":"US","user_id":"u_1","value":-0.0}"#;
    let encoded = encode(Vec::new(), &[raw]);
    assert_eq!((encoded.parts.len(), encoded.events, encoded.generated_ids), (1, 1, 0));
    let (shard, bytes) = &encoded.parts[0];
    let batch = check(bytes).expect("own encoding");
    let mut home = Vec::new();
    encode_key(
        &mut home,
        MetricKind::Default,
        DEFAULT_TENANT,
        "page_view",
        [Some("web"), None, Some("US")],
    );
    let hash = key_hash(&home);
    assert_eq!(*shard, shard_of(hash, 16));
    assert_eq!((batch.key(0), batch.key_hashes[0].to_native()), (&home[..], hash));
    assert_eq!(batch.times[0].to_native(), 1_767_268_700_000);
    assert_eq!(batch.ids[0].to_native(), event_hash(hash, b"e1"));
    assert_eq!(
        (batch.users[0].to_native(), batch.sessions[0].to_native()),
        (keys().user("u_1"), NO_IDENTITY)
    );
    assert_eq!(batch.values[0].to_native().to_bits(), 0, "no minus at zero");
    assert_eq!((batch.definitions_version.to_native(), batch.routing_version.to_native()), (7, 0));
    assert_eq!(
        (batch.weights.len(), batch.weight(0)),
        (0, WEIGHT_ONE),
        "no column without a weight"
    );
}

#[test]
fn the_user_id_is_preferred_over_anonymous_identities() {
    let people = [
        r#""user_id":"a","anonymous_id":"b""#,
        r#""anonymous_id":"b""#,
        r#""user_id":"","anonymous_id":"a""#,
        r#""session_id":"a""#,
    ];
    let events = people.map(|who| format!(r#"{{"event":"e",{who}}}"#));
    let encoded = encode(Vec::new(), &events.each_ref().map(String::as_str));
    let batch = check(&encoded.parts[0].1).expect("own encoding");
    let users: Vec<u64> = batch.users.iter().map(|u| u.to_native()).collect();
    assert_eq!(
        users,
        [keys().user("a"), keys().anonymous("b"), keys().anonymous("a"), NO_IDENTITY]
    );
    assert_eq!(batch.sessions[3].to_native(), keys().session("a"));
    assert_eq!(
        users.iter().collect::<std::collections::BTreeSet<_>>().len(),
        4,
        "a user and a visitor of the same name are two"
    );
}

#[test]
fn a_column_of_weights_begins_with_the_first_weight() {
    let list = vec![metric("m", &["e"], &["source"], "value", &[])];
    let event = |weight: &str| format!(r#"{{"event":"e","weight":{weight}}}"#);
    let events = ["null", "1", "0.25", "1", "\"1000000\""].map(event);
    let encoded = encode(list, &events.each_ref().map(String::as_str));
    let batch = check(&encoded.parts[0].1).expect("own encoding");
    let weights: Vec<u64> = batch.weights.iter().map(|w| w.to_native()).collect();
    assert_eq!(weights, [WEIGHT_ONE, WEIGHT_ONE, 250_000, WEIGHT_ONE, 1_000_000 * WEIGHT_ONE]);
    // The next request reuses the columns.
    let plain = encode(Vec::new(), &[&events[0]]);
    assert_eq!(check(&plain.parts[0].1).expect("own encoding").weights.len(), 0);
}

#[test]
fn a_key_is_stored_once_for_all_its_events() {
    let raw: Vec<String> =
        (0..500).map(|i| format!(r#"{{"event":"e{}","value":{i}}}"#, i % 3)).collect();
    let encoded = encode(Vec::new(), &raw.iter().map(String::as_str).collect::<Vec<_>>());
    let keys: usize =
        encoded.parts.iter().map(|(_, b)| check(b).expect("own encoding").key_ends.len()).sum();
    assert_eq!((encoded.events, keys, encoded.generated_ids), (500, 3, 500));
    assert!(encoded.parts.is_sorted_by_key(|(shard, _)| *shard));
}

#[test]
fn defined_metrics_take_their_dimensions_and_values_from_the_event() {
    let list = vec![
        metric(
            "departures",
            &["flight", "charter"],
            &["carrier", "source", "delayed"],
            "properties.air_time",
            &["source:api"],
        ),
        metric("by_dest", &["flight"], &["properties.dest"], "value", &["!dest:"]),
        metric("other", &["landing"], &["dest"], "value", &[]),
    ];
    let encoded = encode(
        list,
        &[
            r#"{"event":"flight","timestamp":1767268800001,"source":"api","value":3,"properties":{"carrier":"UA","air_time":227,"delayed":false,"dest":"IAH"}}"#,
            r#"{"event":"flight","timestamp":1767268800002,"source":"web","value":4,"properties":{"carrier":"UA","dest":7.0}}"#,
            r#"{"event":"charter","timestamp":1767268800003,"source":"api","carrier":"XX","properties":{"air_time":"227","carrier":["UA"]}}"#,
            r#"{"event":"flight","source":"web","properties":{"dest":{}}}"#,
            r#"{"event":"taxi","source":"api","value":9}"#,
        ],
    );
    let (events, derived) = rows(&encoded);
    assert_eq!(events.len(), 5);
    let expected = [
        ("1 by_dest|IAH", Some(3.0)),
        ("1 departures|UA|api|false", Some(227.0)),
        ("2 by_dest|7.0", Some(4.0)),
        ("3 departures|-|api|-", Some(227.0)),
    ];
    assert_eq!(derived, expected.map(|(k, v)| (k.to_owned(), v)));
}

#[test]
fn a_refused_event_leaves_no_trace() {
    let mut encoder = encoder(vec![metric("a", &["e"], &["source"], "value", &[])]);
    let event = format!(r#"{{"event":"e","timestamp":{}}}"#, NOW_MS + DAY_MS);
    assert_eq!(
        encoder.push(0, &parse_event(&event).expect("valid")).expect_err("ahead").code,
        RejectCode::Future
    );
    assert_eq!(encoder.encoded_bytes_estimate(), 0);
    encoder.push(1, &parse_event(r#"{"event":"e"}"#).expect("valid")).expect("now");
    let encoded = encoder.finish();
    assert_eq!((encoded.events, encoded.generated_ids, encoded.without_time), (1, 1, 1));
    assert_eq!(rows(&encoded).1, [("0 a|-".to_owned(), None)]);
}

#[test]
fn events_without_a_time_and_older_than_ids_are_remembered_are_counted() {
    let at = |ms: i64| format!(r#"{{"event":"e","timestamp":{ms}}}"#);
    let encoded = encode(
        Vec::new(),
        &[r#"{"event":"e"}"#, &at(NOW_MS), &at(NOW_MS - DAY_MS), &at(NOW_MS - DAY_MS - 1)],
    );
    assert_eq!((encoded.events, encoded.without_time, encoded.beyond_horizon), (4, 1, 1));
}

#[test]
fn events_outside_the_accepted_times_are_rejected() {
    let push = |accepted_times: AcceptedTimes, timestamp: &str| {
        let mut encoder = BatchEncoder::new(
            4,
            Tenant::default(),
            definitions(Vec::new()),
            keys(),
            accepted_times,
            GeneratedIds::Random(1),
        );
        let raw = format!(r#"{{"event":"e","timestamp":{timestamp}}}"#);
        encoder.push(0, &parse_event(&raw).expect("valid")).map(|()| {
            let encoded = encoder.finish();
            check(&encoded.parts[0].1).expect("own encoding").times[0].to_native()
        })
    };
    let at = |ms: i64| push(ACCEPTED_TIMES, &ms.to_string());
    assert_eq!(push(ACCEPTED_TIMES, "null"), Ok(NOW_MS));
    assert_eq!(at(NOW_MS + 3_600_000), Ok(NOW_MS + 3_600_000));
    assert_eq!(at(NOW_MS + 3_600_001).expect_err("ahead").code, RejectCode::Future);
    assert_eq!(at(NOW_MS - 10 * DAY_MS), Ok(NOW_MS - 10 * DAY_MS));
    let expired = at(NOW_MS - 10 * DAY_MS - 1).expect_err("old");
    assert_eq!((expired.code, expired.field.as_deref()), (RejectCode::Expired, Some("timestamp")));
    assert!(
        expired.detail.contains("`retention.day`") && expired.detail.contains("10 days"),
        "{}",
        expired.detail
    );
    assert_eq!(
        push(
            AcceptedTimes { retention_day_ms: None, ..ACCEPTED_TIMES },
            "\"0001-01-01T00:00:00Z\""
        ),
        Ok(-62_135_596_800_000)
    );
}

#[test]
fn generated_ids_repeat_only_with_the_idempotency_key() {
    let ids = |ids: GeneratedIds| {
        let mut encoder = BatchEncoder::new(
            1,
            Tenant::default(),
            definitions(Vec::new()),
            keys(),
            ACCEPTED_TIMES,
            ids,
        );
        let event = parse_event(r#"{"event":"e"}"#).expect("valid");
        (0..100).for_each(|i| encoder.push(i, &event).expect("valid"));
        let encoded = encoder.finish();
        assert_eq!(encoded.generated_ids, 100);
        check(&encoded.parts[0].1)
            .expect("own encoding")
            .ids
            .iter()
            .map(|id| id.to_native())
            .collect::<Vec<_>>()
    };
    let key = |key: &str| GeneratedIds::Idempotency(key.to_owned());
    assert_eq!(ids(key("k")), ids(key("k")));
    assert_eq!(ids(GeneratedIds::Random(5)), ids(GeneratedIds::Random(5)));
    let mut all = [
        ids(key("k")),
        ids(key("k1")),
        ids(key("")),
        ids(GeneratedIds::Random(5)),
        ids(GeneratedIds::Random(6)),
    ]
    .concat();
    all.sort_unstable();
    all.dedup();
    assert_eq!(all.len(), 500);
    // The same text as in events that are sent with this id.
    let text = key("k").id(3);
    assert_eq!(text, format!("{:032x}", xxh3_128(b"\x01\0\0\0\0\0\0\0k\x03\0\0\0")));
    let mut home = Vec::new();
    encode_key(&mut home, MetricKind::Default, DEFAULT_TENANT, "e", [None, None, None]);
    assert_eq!(ids(key("k"))[3], event_hash(key_hash(&home), text.as_bytes()));
}

#[test]
fn a_part_that_is_too_large_is_split() {
    let dimensions: Vec<String> = (0..16).map(|i| format!("p{i}")).collect();
    let dimensions: Vec<&str> = dimensions.iter().map(String::as_str).collect();
    let list = vec![metric("wide", &["e"], &dimensions, "value", &[])];
    let mut encoder = encoder(list);
    for i in 0..1_500u32 {
        let properties: Vec<String> = (0..16).map(|d| format!("\"p{d}\":\"{i:0>1000}\"")).collect();
        let raw = format!("{{\"event\":\"e\",\"properties\":{{{}}}}}", properties.join(","));
        encoder.push(i, &parse_event(&raw).expect("valid")).expect("valid");
    }
    let estimate = encoder.encoded_bytes_estimate();
    let encoded = encoder.finish();
    let sizes: Vec<usize> = encoded.parts.iter().map(|(_, bytes)| bytes.len()).collect();
    assert!(sizes.len() == 3 && sizes.iter().all(|&s| s < PART_BYTES_MAX + 20_000), "{sizes:?}");
    assert!(
        sizes.iter().sum::<usize>().abs_diff(estimate) < 3 * 1_024,
        "{sizes:?}, estimated {estimate}"
    );
    assert_eq!(rows(&encoded).1.len(), 1_500);
}

proptest! {
    /// Compares with maps that are filled event by event, and checks that the shard depends only on
    /// the key.
    #[test]
    fn batches_contain_the_events_that_were_pushed(
        events in proptest::collection::vec(
            ("[ab]", proptest::option::of("[xy]?"), proptest::option::of(-3i32..3), "[pq]"), 0..60
        ),
        shards in 0u16..5
    ) {
        let list = vec![metric("m", &["a"], &["p", "source"], "properties.n", &["!p:q"])];
        let mut encoder = BatchEncoder::new(
            1u16 << shards, Tenant::default(), definitions(list), keys(), ACCEPTED_TIMES, GeneratedIds::Random(3)
        );
        let (mut expected, mut derived) = (Vec::<Row>::new(), Vec::<Row>::new());
        for (i, (name, source, value, p)) in events.iter().enumerate() {
            let json =
                |o: &Option<String>| o.as_ref().map_or("null".to_owned(), |s| format!("{s:?}"));
            let number = value.map_or("null".to_owned(), |v| v.to_string());
            let raw = format!(
                "{{\"event\":{name:?},\"timestamp\":{},\"source\":{},\"value\":{number},\"properties\":{{\"n\":{i},\"p\":{p:?}}}}}",
                NOW_MS + i as i64,
                json(source)
            );
            encoder.push(i as u32, &parse_event(&raw).expect("valid")).expect("valid");
            let source = source.as_deref().unwrap_or("-");
            expected.push((format!("{name}|{source}|-|-"), value.map(f64::from)));
            if name == "a" && p != "q" {
                derived.push((format!("{i} m|{p}|{source}"), Some(i as f64)));
            }
        }
        let encoded = encoder.finish();
        prop_assert_eq!(encoded.events as usize, events.len());
        for rows in [&mut expected, &mut derived] {
            rows.sort_by(|a, b| a.partial_cmp(b).expect("no NaN"));
        }
        prop_assert_eq!(rows(&encoded), (expected, derived));
        let mut home = BTreeMap::new();
        for (shard, bytes) in &encoded.parts {
            let batch = check(bytes).expect("own encoding");
            for key in batch.keys.iter() {
                let key = batch.key(key.to_native() as usize);
                prop_assert_eq!(*home.entry(key.to_vec()).or_insert(*shard), *shard);
            }
        }
    }
}

#[test]
fn data_about_a_visitor_fills_dimensions_but_does_not_choose_the_shard() {
    let known = |country: &str| Visitor {
        country_code: Some(country.to_owned().into()),
        city: Some("Leeds".into()),
        device_type: Some("desktop".into()),
        os: Some("Linux".into()),
        ..Visitor::default()
    };
    let raw =
        r#"{"event":"e","event_id":"1","source":"web","properties":{"os":"Plan 9","city":null}}"#;
    let sent_by = |visitor: Option<Visitor>, raw: &str| {
        let mut encoder =
            encoder(vec![metric("m", &["e"], &["country", "city", "os", "bot"], "value", &[])]);
        encoder.sent_by(visitor.map(Arc::new));
        encoder.push(0, &parse_event(raw).expect(raw)).expect(raw);
        encoder.finish()
    };
    let key = |encoded: &Encoded| rows(encoded).0[0].0.clone();
    let place = |encoded: &Encoded| {
        let (shard, bytes) = &encoded.parts[0];
        (*shard, check(bytes).expect("own encoding").ids[0].to_native())
    };
    let (nobody, at_home, away) =
        (sent_by(None, raw), sent_by(Some(known("GB")), raw), sent_by(Some(known("FR")), raw));
    assert_eq!(
        [&nobody, &at_home, &away].map(key),
        ["e|web|-|-", "e|web|desktop|GB", "e|web|desktop|FR"]
    );
    assert_eq!(
        [&at_home, &away].map(place),
        [place(&nobody); 2],
        "a resend over another network is the same event"
    );
    // Values in the event take precedence over the visitor's.
    assert_eq!(rows(&at_home).1[0].0, "0 m|GB|Leeds|Plan 9|-");
    let own = raw.replace(r#""source""#, r#""country":"DE","device":"mobile","source""#);
    assert_eq!(key(&sent_by(Some(known("GB")), &own)), "e|web|mobile|DE");
    let marked = Visitor { is_bot: Some(true), is_marked: true, ..known("GB") };
    let marked = sent_by(Some(marked), &own);
    assert_eq!(
        (key(&marked), rows(&marked).1[0].0.as_str()),
        ("e|web|bot|DE".to_owned(), "0 m|DE|-|Plan 9|true")
    );
}
