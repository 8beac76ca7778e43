use proptest::prelude::*;
use tallymesh_journeys::person_of;

use super::*;
use crate::event::parse::parse_event;
use crate::event::person::{self, Actor};
use crate::event::raw::{RawRow, RawSection};
use crate::hash::IdentityKeys;
use crate::key::{MetricKind, encode_key};

const GOLDEN: &[u8] = include_bytes!("../../../testdata/shard_batch_v2.bin");
const GOLDEN_RAW: &[u8] = include_bytes!("../../../testdata/shard_batch_v3.bin");

/// Two keys, three events, one of them without value and user, and two derived rows of the last
/// event.
fn sample() -> ShardBatch {
    let mut key_bytes = Vec::new();
    encode_key(
        &mut key_bytes,
        MetricKind::Default,
        "default",
        "page_view",
        [Some("web"), None, Some("DÉ")],
    );
    let first_end = key_bytes.len() as u32;
    encode_key(&mut key_bytes, MetricKind::Defined, "default", "départs", [Some(""), Some("UA")]);
    ShardBatch {
        definitions_version: 3,
        routing_version: 9,
        key_hashes: vec![u128::MAX - 1, 0x0123_4567_89ab_cdef],
        key_ends: vec![first_end, key_bytes.len() as u32],
        key_bytes,
        keys: vec![0, 0, 0],
        times: vec![1_767_268_800_123, -1, i64::MIN],
        ids: vec![1, u128::MAX, 1 << 100],
        users: vec![42, u64::MAX, NO_IDENTITY],
        sessions: vec![NO_IDENTITY, 7, 8],
        values: vec![12.5, -1e300, NO_VALUE],
        weights: vec![WEIGHT_ONE, 1, WEIGHT_MAX],
        derived_events: vec![2, 2],
        derived_keys: vec![1, 1],
        derived_values: vec![NO_VALUE, 0.1],
    }
}

/// Compares values by their bits, because NaN is not equal to itself.
fn assert_same(read: &ShardBatch, written: &ShardBatch) {
    let bits = |values: &[f64]| values.iter().map(|v| v.to_bits()).collect::<Vec<_>>();
    assert_eq!(bits(&read.values), bits(&written.values));
    assert_eq!(bits(&read.derived_values), bits(&written.derived_values));
    let without_values = |batch: &ShardBatch| ShardBatch {
        values: Vec::new(),
        derived_values: Vec::new(),
        ..batch.clone()
    };
    assert_eq!(without_values(read), without_values(written));
}

fn read(bytes: &[u8]) -> ShardBatch {
    let batch = check(bytes).expect("valid");
    rkyv::deserialize::<ShardBatch, rkyv::rancor::Error>(batch).expect("plain columns")
}

fn aligned(bytes: &[u8]) -> AlignedVec<16> {
    let mut out = AlignedVec::new();
    out.extend_from_slice(bytes);
    out
}

#[test]
fn a_batch_reads_back_as_it_was_written() {
    for batch in [sample(), ShardBatch::default()] {
        assert_same(&read(&batch.encode()), &batch);
    }
    let bytes = sample().encode();
    let view = check(&bytes).expect("valid");
    assert_eq!([view.key(0), view.key(1)].concat(), sample().key_bytes);
}

/// Batches in this format are in logs on disk. Never edit the golden file.
#[test]
fn version_2_is_still_read_and_written() {
    if std::env::var_os("TALLYMESH_WRITE_GOLDEN").is_some() {
        std::fs::write(
            concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/shard_batch_v2.bin"),
            sample().encode(),
        )
        .expect("writes");
    }
    assert_same(&read(&aligned(GOLDEN)), &sample());
    assert_eq!(sample().encode().as_slice(), GOLDEN);
}

/// Batches with raw events are in logs on disk too. Their compression may change, but old data must
/// stay readable.
#[test]
fn version_3_is_still_read_with_its_raw_events() {
    let pages = "/app/settings,".repeat(60);
    let events = [
        r#"{"event":"page_view","event_id":"6f9a51c2-0d3e-4b7a-9c11-0123456789ab","user_id":"ada"}"#.to_owned(),
        format!(
            r#"{{"event":"page_view","session_id":"s","schema_version":"1.0","properties":{{"pages":"{pages}"}}}}"#
        ),
        r#"{"event":"page_view","anonymous_id":"Zo\u00eb","plan":"pro"}"#.to_owned(),
    ];
    let mut raw = RawColumns::default();
    events.iter().for_each(|event| raw.push(&parse_event(event).expect("valid"), true));
    let bytes = sample().encode_with(&raw);
    if std::env::var_os("TALLYMESH_WRITE_GOLDEN").is_some() {
        std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/shard_batch_v3.bin"), &bytes)
            .expect("writes");
    }
    let golden = aligned(GOLDEN_RAW);
    assert_same(&read(&golden), &sample());
    let sections = [&golden, &bytes]
        .map(|bytes| raw_section(bytes).and_then(RawSection::open).expect("there"));
    let [golden, own] =
        sections.each_ref().map(|section| section.rows().collect::<Vec<RawRow<'_>>>());
    assert_eq!((golden.len(), &golden), (3, &own));
}

/// Batches that say whose events they hold are in logs on disk too. Never edit the golden file.
#[test]
fn version_4_is_still_read_and_written_with_its_people() {
    let keys = IdentityKeys::new([7; 16]);
    let events = [
        r#"{"event":"page_view","user_id":"ada","anonymous_id":"phone"}"#,
        r#"{"event":"page_view","anonymous_id":"tablet","session_id":"s"}"#,
        r#"{"event":"page_view","anonymous_id":"null","session_id":"s"}"#,
    ];
    let (mut raw, mut people) = (RawColumns::default(), Vec::new());
    for event in events.map(|event| parse_event(event).expect("valid")) {
        raw.push(&event, true);
        person::put(&mut people, &event, &keys);
    }
    let bytes = sample().encode_all(&raw, &people);
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/shard_batch_v4.bin");
    if std::env::var_os("TALLYMESH_WRITE_GOLDEN").is_some() {
        std::fs::write(path, &bytes).expect("writes");
    }
    let golden = aligned(&std::fs::read(path).expect("reads"));
    assert_eq!(bytes.as_slice(), golden.as_slice());
    let without_raw = sample().encode_all(&RawColumns::default(), &people);
    for (bytes, raw_events) in [(&golden, Some(3)), (&without_raw, None)] {
        assert_same(&read(bytes), &sample());
        let raw = raw_section(bytes).and_then(RawSection::open);
        assert_eq!(raw.map(|section| section.rows().count()), raw_events);
        let (batch, people) = (check(bytes).expect("valid"), people_section(bytes).expect("there"));
        // All hashes but that of the phone come from the columns of the sample.
        let expected = [(42, keys.anonymous("phone")), (0, u64::MAX), (0, 8)]
            .map(|(user, visitor)| Actor { user: person_of(user), visitor: person_of(visitor) });
        assert_eq!(person::actors(batch, people).collect::<Vec<_>>(), expected);
        assert!((0..people.len()).all(|cut| person::actors(batch, &people[..cut]).count() == 3));
        // The lengths of the two sections.
        for at in [11, 15] {
            let mut bytes = bytes.clone();
            bytes[at] = 0xff;
            assert_eq!(check(&bytes).err(), Some(BatchError::Layout));
        }
    }
}

#[test]
fn foreign_bytes_are_recognised() {
    let bytes = sample().encode();
    assert_eq!(check(&[]).err(), Some(BatchError::Magic));
    let changed = |at: usize| {
        let mut bytes = bytes.clone();
        bytes[at] ^= 0x40;
        bytes
    };
    assert_eq!(check(&changed(0)).err(), Some(BatchError::Magic));
    assert_eq!(check(&changed(4)).err(), Some(BatchError::Version(0x42)));
    let mut shifted = AlignedVec::<16>::new();
    shifted.extend_from_slice(&[0; 8]);
    shifted.extend_from_slice(&bytes);
    assert_eq!(check(&shifted[8..]).err(), Some(BatchError::Alignment));
    for cut in 0..bytes.len() {
        // An archive is read from its end, so a truncated one may be valid by chance. Even then, it
        // must never refer to data out of bounds.
        if let Ok(batch) = check(&bytes[..cut]) {
            assert_consistent(batch);
        }
    }
}

#[test]
fn inconsistent_columns_are_refused() {
    let refused = |change: fn(&mut ShardBatch)| {
        let mut batch = sample();
        change(&mut batch);
        let bytes = batch.encode();
        match check(&bytes) {
            Err(BatchError::Columns(what)) => what,
            other => panic!("expected disagreeing columns, got {:?}", other.err()),
        }
    };
    let columns: [fn(&mut ShardBatch); 6] = [
        |b| b.keys.truncate(2),
        |b| b.times.truncate(2),
        |b| b.ids.push(5),
        |b| b.users.clear(),
        |b| b.sessions.push(1),
        |b| b.values.truncate(1),
    ];
    for change in columns {
        assert_eq!(refused(change), "event columns differ in length");
    }
    assert_eq!(
        refused(|b| b.weights.truncate(1)),
        "the number of weights differs from that of events"
    );
    assert_eq!(refused(|b| b.weights[1] = 0), "a weight is out of range");
    assert_eq!(refused(|b| b.weights[1] = WEIGHT_MAX + 1), "a weight is out of range");
    assert_eq!(refused(|b| b.derived_keys.truncate(1)), "derived columns differ in length");
    assert_eq!(refused(|b| b.derived_values.push(1.0)), "derived columns differ in length");
    assert_eq!(refused(|b| b.key_hashes.truncate(1)), "dictionary columns differ in length");
    assert_eq!(refused(|b| b.keys[1] = 2), "a key index is out of range");
    assert_eq!(refused(|b| b.derived_keys[1] = u32::MAX), "a key index is out of range");
    assert_eq!(refused(|b| b.derived_events[1] = 3), "a derived row refers to a missing event");
    assert_eq!(refused(|b| b.derived_events[1] = 1), "derived rows are not in event order");
    assert_eq!(refused(|b| b.values[0] = f64::NEG_INFINITY), "a value is infinite");
    assert_eq!(refused(|b| b.derived_values[0] = f64::INFINITY), "a value is infinite");
    assert_eq!(refused(|b| b.key_ends[1] = b.key_ends[0] - 1), "dictionary ends are not in order");
    assert_eq!(refused(|b| b.key_ends[1] += 1), "dictionary ends are not in order");
    assert_eq!(refused(|b| b.key_bytes[0] = 2), "a key does not parse");
    assert_eq!(refused(|b| b.key_bytes.push(0)), "bytes after the last key");
}

/// Performs every read that a validated batch must support.
fn assert_consistent(batch: &ArchivedShardBatch) {
    for row in 0..batch.keys.len() {
        let key = KeyView::parse(batch.key(batch.keys[row].to_native() as usize))
            .expect("checked keys parse");
        assert!(key.dimensions().count() < usize::MAX);
        let _ = (batch.times[row], batch.ids[row], batch.users[row], batch.sessions[row]);
        assert!(!batch.values[row].to_native().is_infinite());
    }
    let mut last = 0;
    for row in 0..batch.derived_keys.len() {
        let event = batch.derived_events[row].to_native() as usize;
        assert!(event < batch.keys.len() && event >= last);
        last = event;
        let _ =
            (batch.key(batch.derived_keys[row].to_native() as usize), batch.derived_values[row]);
    }
    for index in 0..batch.key_hashes.len() {
        assert!(KeyView::parse(batch.key(index)).is_some());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4_000))]

    #[test]
    fn mutated_batches_never_panic_and_never_pass_with_inconsistent_columns(edits in proptest::collection::vec((16usize..GOLDEN.len(), any::<u8>()), 1..6), tail in 0usize..40) {
        let mut bytes = aligned(GOLDEN);
        for (at, byte) in edits {
            // Lengths and offsets of the columns are at the end, so half of the edits go there.
            let at = if byte % 2 == 0 { at } else { GOLDEN.len() - 1 - at % 120 };
            bytes[at] = byte;
        }
        if tail % 4 == 0 {
            bytes.resize(bytes.len() - tail / 4 * 4, 0);
        }
        if let Ok(batch) = check(&bytes) {
            assert_consistent(batch);
        }
    }

    #[test]
    fn arbitrary_bytes_after_the_header_never_panic(
        body in proptest::collection::vec(any::<u8>(), 0..600)
    ) {
        let mut bytes = aligned(&GOLDEN[..HEADER_BYTES]);
        bytes.extend_from_slice(&body);
        if let Ok(batch) = check(&bytes) {
            assert_consistent(batch);
        }
    }
}
