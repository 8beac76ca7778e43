mod counting;
mod round_trip;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parquet::file::reader::{FileReader, SerializedFileReader};
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::command::{encode_batches, encode_configure, encode_history};
use tallymesh_protocol::event::batch::ShardBatch;
use tallymesh_protocol::event::parse::parse_event;
use tallymesh_protocol::event::raw::RawColumns;
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::hash::{ShardId, event_hash, key_hash};
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::key::{MetricKind, encode_key};
use tallymesh_protocol::query::ad_hoc::AdHocQuery;
use tallymesh_protocol::query::answer::Cell;
use tallymesh_protocol::query::events::{FoundEvents, Place, ShardEventsQuery};
use tallymesh_protocol::query::request::{
    DimensionRef, MetricSelector, ScanPlan, ShardQuery, Slice,
};
use tallymesh_protocol::shard_settings::ShardSettings;
use tallymesh_protocol::time::{DAY_MS, Grain, MINUTE_MS};
use tallymesh_storage::disk::SimDisk;
use tallymesh_storage::files::ShardFiles;
use tallymesh_storage::raw::{Looked, OpenRaw, RawEvent};
use tallymesh_storage::shard::held::TableOf;
use tallymesh_storage::shard::{Openers, ShardOptions, ShardState, initial_settings};

use super::columns::Typing;
use super::*;
use crate::Packing;
use crate::copies::{Copies, write_copy};
use crate::windows::write::Written;

/// 2026-01-31T23:59:00Z, so that some events are in the next month.
const T0: i64 = 1_769_903_940_000;

fn batch(texts: &[String]) -> rkyv::util::AlignedVec<16> {
    let (mut batch, mut raw) =
        (ShardBatch { definitions_version: 1, ..ShardBatch::default() }, RawColumns::default());
    for (n, text) in texts.iter().enumerate() {
        let event = parse_event(text).expect(text);
        let begin = batch.key_bytes.len();
        encode_key(
            &mut batch.key_bytes,
            MetricKind::Default,
            "default",
            &event.name,
            event.default_dimensions(),
        );
        let home = key_hash(&batch.key_bytes[begin..]);
        batch.key_hashes.push(home);
        batch.key_ends.push(batch.key_bytes.len() as u32);
        batch.keys.push(n as u32);
        batch.times.push(event.timestamp_ms.expect("a time"));
        batch.ids.push(event_hash(home, event.event_id.as_deref().expect("an id").as_bytes()));
        batch.users.push(0);
        batch.sessions.push(0);
        batch.values.push(event.value.unwrap_or(f64::NAN));
        batch.weights.push(event.weight.millionths());
        raw.push(&event, true);
    }
    batch.encode_with(&raw)
}

/// Returns the events that a search finds, as JSON, and whether any files were read.
fn found(
    state: &ShardState,
    open: &OpenEvents,
    names: Option<&str>,
) -> (Vec<serde_json::Value>, bool) {
    found_by(state, open, names, None)
}

/// Like [`found`], for events that contain a text.
fn found_by(
    state: &ShardState,
    open: &OpenEvents,
    names: Option<&str>,
    search: Option<&str>,
) -> (Vec<serde_json::Value>, bool) {
    let before = Place { time_ms: T0 + 3 * DAY_MS, shard: 0, number: 0 };
    let names = names.map(|name| [name.to_owned()].into());
    let asked = ShardEventsQuery {
        tenant: "default".to_owned(),
        names,
        filters: Vec::new(),
        user: None,
        search: search.map(str::to_owned),
        from_ms: 0,
        before,
        limit: 1_000,
    };
    let opener = |kept: &tallymesh_storage::windows::KeptFile| {
        open.open(&kept.file, kept.content()?).ok().map(|open| open as Arc<dyn OpenRaw>)
    };
    let Ok(FoundEvents { events, rest: None, has_read_files, .. }) =
        state.pin_raw(&asked).find(&asked, 0, &mut Default::default(), &opener, &|| false)
    else {
        panic!("a page has them all")
    };
    (
        events.into_iter().map(|event| serde_json::to_value(event.record).expect("JSON")).collect(),
        has_read_files,
    )
}

/// Creates columns for all properties that should have one.
fn agree(typing: &mut Typing) {
    for (tenant, wanted) in std::mem::take(&mut typing.wanted) {
        let columns = &mut typing.known.entry(tenant).or_default().columns;
        wanted.iter().for_each(|(name, kind)| assert!(columns.add(name, *kind), "{name}"));
    }
}

/// Counts events by a property that no metric has as a dimension.
fn counted(state: &ShardState, open: &OpenEvents) -> Vec<(Option<String>, u64, f64)> {
    counted_by(state, open, "half", "source:web")
}

fn counted_by(
    state: &ShardState,
    open: &OpenEvents,
    property: &str,
    filter: &str,
) -> Vec<(Option<String>, u64, f64)> {
    let read = AdHocQuery {
        names: None,
        filters: vec![Filter::parse(filter).expect("a filter")],
        fields: vec![format!("properties.{property}")],
        value: "value".to_owned(),
        users_of: None,
        is_exact: false,
        as_of_ms: None,
    };
    let slices = vec![Slice { from_ms: T0, to_ms: T0 + DAY_MS, grain: Grain::Minute, bucket: 0 }];
    let query = ShardQuery {
        tenant: "default".to_owned(),
        metric: MetricSelector::Events(Box::new(read)),
        group_by: vec![DimensionRef::Index(0)],
        filters: Vec::new(),
        plan: ScanPlan { slices, buckets: 1 },
        wants: Wants { values: true, ..Wants::default() },
        cells_max: 100,
        apart: None,
        allows_gaps: false,
    };
    let opener = |kept: &tallymesh_storage::windows::KeptFile| {
        open.open(&kept.file, kept.content()?).ok().map(|open| open as Arc<dyn OpenRaw>)
    };
    let answer = state
        .prepare(&query)
        .run(Openers { events: &opener, ..Openers::NONE }, &|| false)
        .expect("an answer");
    let row = |cell: &Cell| {
        (answer.groups[cell.group as usize][0].clone(), cell.values.count, cell.values.sum)
    };
    let mut rows: Vec<_> = answer.cells.iter().map(row).collect();
    rows.sort_by(|one, other| one.0.cmp(&other.0));
    rows
}

/// Number of events in all files of a table, including copies of what is in memory.
fn in_table(state: &ShardState, copies: &mut Copies) -> u64 {
    in_table_and_new(state, copies).0
}

/// Like `in_table`, and also returns how many events had to be copied.
fn in_table_and_new(state: &ShardState, copies: &mut Copies) -> (u64, u64) {
    let (held, mut new) = (state.held(TableOf::Events), 0);
    let mut write = |pieces: Option<&BTreeSet<u64>>| {
        let written = write_copy(
            &held,
            ShardId(0),
            "default",
            pieces,
            &mut Typing::default(),
            Packing::Quick,
        )
        .expect("writes");
        new += written.iter().map(|written| written.file.events).sum::<u64>();
        written.into_iter().map(|written| written.file).collect::<Vec<HistoryFile>>()
    };
    for due in copies.due(&held.pieces()) {
        let files = write(Some(&due.pieces));
        copies.add(due, files);
    }
    if copies.is_rest_due(held.rest_mark()) {
        copies.set_rest(held.rest_mark(), write(None));
    }
    let kept = held.files("default");
    (kept.iter().map(|kept| &kept.file).chain(copies.files()).map(|file| file.events).sum(), new)
}

#[test]
fn events_are_copied_a_few_times_only_however_snapshots_move_them() {
    let files = ShardFiles::open(Arc::new(SimDisk::new()), "/shard-0").expect("opens");
    let mut state = ShardState::new(ShardOptions { dedup_memory_bytes_max: 1 << 20 });
    let settings =
        ShardSettings { definitions_version: 1, retention_raw_ms: None, ..initial_settings() };
    state.apply(1, &encode_configure(T0, &settings)).expect("applies");
    let (mut copies, mut all_new) = (Copies::default(), 0);
    for step in 0..20u64 {
        let event = |n: u64| {
            format!(
                r#"{{"event":"e","event_id":"00000000-0000-4000-8000-{n:012}","timestamp":{T0}}}"#
            )
        };
        let texts: Vec<String> = (step * 700..(step + 1) * 700).map(event).collect();
        state
            .apply(2 + step, &encode_batches(T0 + step as i64, &[batch(&texts)]))
            .expect("applies");
        if step % 3 == 1 {
            let saved = state.save_plan().write(&files, b"").expect("saves");
            state.mark_saved(&saved);
        }
        let (all, new) = in_table_and_new(&state, &mut copies);
        assert_eq!(all, (step + 1) * 700, "each is there once");
        all_new += new;
    }
    // Copying all events every time would add up to 147 000.
    assert!(all_new < 65_000, "{all_new}");
    assert_eq!(in_table_and_new(&state, &mut copies), (14_000, 0), "nothing is new");
}

#[test]
fn events_are_equal_whether_read_from_batches_or_from_files() {
    let disk = SimDisk::new();
    let files = ShardFiles::open(Arc::new(disk), "/shard-0").expect("opens");
    let mut state = ShardState::new(ShardOptions { dedup_memory_bytes_max: 1 << 20 });
    let settings =
        ShardSettings { definitions_version: 1, retention_raw_ms: None, ..initial_settings() };
    state.apply(1, &encode_configure(T0, &settings)).expect("applies");
    let event = |n: i64| {
        let user =
            if n % 3 == 0 { String::new() } else { format!(r#""user_id":"u{n}","value":{n}.5,"#) };
        let weight = if n % 7 == 0 { r#""weight":0.25,"# } else { "" };
        format!(
            r#"{{"event":"e{}","event_id":"00000000-0000-4000-8000-{n:012}","timestamp":{},{user}{weight}"source":"web","half":{},"plan":"p{n}","properties":{{"ü":[{n}]}}}}"#,
            n % 2,
            T0 + n * MINUTE_MS / 50,
            n / 50
        )
    };
    let texts: Vec<String> = (0..100).map(event).collect();
    for (index, texts) in (2..).zip(texts.chunks(30)) {
        state.apply(index, &encode_batches(T0 + index as i64, &[batch(texts)])).expect("applies");
    }
    let mut copies = Copies::default();
    assert_eq!(in_table(&state, &mut copies), 100, "out of memory");
    let saved = state.save_plan().write(&files, b"").expect("saves");
    state.mark_saved(&saved);
    assert_eq!(in_table(&state, &mut copies), 100, "out of a snapshot");
    let open = OpenEvents::default();
    let before = [None, Some("e1")].map(|name| found(&state, &open, name));
    let halves = counted(&state, &open);
    let value = |n: i64| (n as f64 + 0.5) * if n % 7 == 0 { 0.25 } else { 1.0 };
    let sum =
        |half: i64| (50 * half..50 * half + 50).filter(|n| n % 3 != 0).map(value).sum::<f64>();
    assert_eq!(halves, [(Some("0".to_owned()), 50, sum(0)), (Some("1".to_owned()), 50, sum(1))]);
    assert_eq!((before[0].0.len(), before[1].0.len(), before[0].1), (100, 50, false));
    assert_eq!(
        before[0].0[0]["properties"],
        serde_json::json!({"half": 1, "plan": "p99", "ü": [99]})
    );

    let leaving = state.leaving_raw(0).expect("some are there");
    let mut typing = Typing::default();
    let plain = write_events(&leaving, ShardId(0), &mut typing).expect("writes");
    agree(&mut typing);
    let columns: Vec<&str> =
        typing.known["default"].columns.iter().map(|of| of.column.as_str()).collect();
    assert_eq!(columns, ["half", "plan"], "a list is no column");
    let written = write_events(&leaving, ShardId(0), &mut typing).expect("writes");
    assert!(
        typing.wanted.is_empty()
            && plain
                .iter()
                .zip(&written)
                .all(|(plain, typed)| plain.file.events == typed.file.events)
    );
    let months: Vec<&str> =
        written.iter().filter_map(|written| written.file.name.split('/').nth(3)).collect();
    assert_eq!(months, ["month=2026-01", "month=2026-02"]);
    let contents: Vec<&[u8]> = written.iter().map(|written| &written.bytes[..]).collect();
    let entry = leaving.entry(written.iter().map(|written| written.file.clone()).collect());
    state.apply(9, &encode_history(T0 + 9, &entry, &contents)).expect("applies");
    assert_eq!(state.stats().raw.bytes, 0);
    assert_eq!(
        (in_table(&state, &mut copies), copies.files().count()),
        (100, 0),
        "out of files that count"
    );
    let after = [None, Some("e1")].map(|name| found(&state, &open, name));
    assert_eq!((&after[0].0, &after[1].0, after[0].1), (&before[0].0, &before[1].0, true));
    assert_eq!(counted(&state, &open), halves);
}

/// Creates a shard that has these events in a snapshot.
fn shard_of(texts: &[String]) -> ShardState {
    let files = ShardFiles::open(Arc::new(SimDisk::new()), "/shard-0").expect("opens");
    let mut state = ShardState::new(ShardOptions { dedup_memory_bytes_max: 1 << 20 });
    let settings =
        ShardSettings { definitions_version: 1, retention_raw_ms: None, ..initial_settings() };
    state.apply(1, &encode_configure(T0, &settings)).expect("applies");
    state.apply(2, &encode_batches(T0, &[batch(texts)])).expect("applies");
    let saved = state.save_plan().write(&files, b"").expect("saves");
    state.mark_saved(&saved);
    state
}

/// Moves all events to files with property columns.
fn leave(state: &mut ShardState, typing: &mut Typing) -> Vec<Written> {
    let leaving = state.leaving_raw(0).expect("some are there");
    write_events(&leaving, ShardId(0), typing).expect("writes");
    agree(typing);
    let written = write_events(&leaving, ShardId(0), typing).expect("writes");
    let contents: Vec<&[u8]> = written.iter().map(|written| &written.bytes[..]).collect();
    let entry = leaving.entry(written.iter().map(|written| written.file.clone()).collect());
    state.apply(9, &encode_history(T0 + 9, &entry, &contents)).expect("applies");
    written
}

/// Unusual properties that clients may send.
const ODD: [&str; 22] = [
    r#"{"page":"/home","price":5,"is_new":true}"#,
    r#"{"page":"/a","price":1.50,"is_new":false}"#,
    r#"{ "page" : "\/a\u00e9\"b\"" , "price" : 1e3 }"#,
    r#"{"page":7,"price":"7","is_new":"true"}"#,
    r#"{"page":null,"price":null,"is_new":null}"#,
    r#"{"page":["/home"],"price":{"amount":5}}"#,
    r#"{"page":"/first","page":"/last"}"#,
    r#"{"page":"/first","page":[1]}"#,
    r#"{"page":[1],"page":"/last","price":5}"#,
    r#"{"price":5,"price":5.0,"page":"/home"}"#,
    r#"{"price":12345678901234567890}"#,
    r#"{"price":-0}"#,
    r#"{"price":0.1,"rare":"once"}"#,
    r#"{"price":1.0,"PAGE":"/other"}"#,
    r#"{"page":"","":"empty"}"#,
    r#"{"time":"property","event":3,"a.b":1}"#,
    r#"{"page":"__other__"}"#,
    "{}",
    r#"{"other":1}"#,
    r#"{"page":"/home"}"#,
    r#"{"page":"/z"}"#,
    r#"{"tab":"a\tb"}"#,
];

#[test]
fn properties_are_restored_from_their_columns() {
    let long = format!(r#"{{"page":"{}"}}"#, "x".repeat(1_100));
    let event = |n: usize| {
        let properties = if n == 50 { &long } else { ODD[n % ODD.len()] };
        let properties = if properties.contains("once") && n > 30 { "{}" } else { properties };
        format!(
            r#"{{"event":"e","event_id":"{n}","timestamp":{},"source":"s{}","properties":{properties}}}"#,
            T0 + n as i64,
            n % 3
        )
    };
    let texts: Vec<String> = (0..220).map(event).collect();
    let mut state = shard_of(&texts);
    let open = OpenEvents::default();
    let questions = [
        ("page", "source:s1"),
        ("page", "page:/home"),
        ("price", "page:/home|/z"),
        ("price", "!page:/home"),
        ("is_new", "price:5"),
        ("page", "price:1.50"),
        ("rare", "source:s0"),
        ("a.b", "time:property"),
        ("price", "page:"),
        ("page", "page:__other__"),
        ("price", "page:null"),
        ("page", "page:none"),
    ];
    let ask =
        |state: &ShardState| questions.map(|(by, filter)| counted_by(state, &open, by, filter));
    let (before, answers) = (found(&state, &open, None), ask(&state));
    assert!(answers.iter().take(10).all(|rows| !rows.is_empty()), "{answers:?}");
    let mut typing = Typing::default();
    leave(&mut state, &mut typing);
    let columns: Vec<&str> =
        typing.known["default"].columns.iter().map(|of| of.property.as_str()).collect();
    assert!(
        ["page", "price", "is_new", "time", "a.b"].iter().all(|name| columns.contains(name)),
        "{columns:?}"
    );
    assert!(!columns.contains(&"rare") && !columns.contains(&"PAGE"), "{columns:?}");
    let after = found(&state, &open, None);
    assert!(!before.1 && after.1, "now they are in files");
    before.0.iter().zip(&after.0).for_each(|(before, after)| assert_eq!(before, after));
    for ((question, before), after) in questions.iter().zip(answers).zip(ask(&state)) {
        assert_eq!(before, after, "{question:?}");
    }
}

#[test]
fn a_search_finds_the_same_events_in_batches_and_in_files() {
    let event = |(n, properties): (usize, &&str)| {
        format!(r#"{{"event":"e","event_id":"{n}","timestamp":{T0},"properties":{properties}}}"#)
    };
    let mut state = shard_of(&ODD.iter().enumerate().map(event).collect::<Vec<_>>());
    let open = OpenEvents::default();
    let texts = [r#""price": 5"#, r#""price" : 1e3"#, "page:/aé", r#""price":0.1,"rare""#, "home"];
    let ask = |state: &ShardState| texts.map(|text| found_by(state, &open, None, Some(text)).0);
    let before = ask(&state);
    assert_eq!(before.each_ref().map(Vec::len), [3, 1, 1, 1, 4]);
    leave(&mut state, &mut Typing::default());
    assert_eq!(ask(&state), before);
}

/// The runs of nulls reach across the pieces in which columns are decoded, and a range skips rows.
#[test]
fn many_sparse_columns_give_each_event_its_own_properties() {
    let properties = |n: i64| -> serde_json::Value {
        // The higher its number, the rarer a property is.
        let has = |at: &i64| (n + at) % (1 + at * at * 4) == 0;
        let value = |at: i64| match at % 3 {
            0 => serde_json::Value::from(n.to_string()),
            1 => n.into(),
            _ => (n % 2 == 0).into(),
        };
        (0..40).filter(has).map(|at| (format!("p{at}"), value(at))).collect()
    };
    let event = |n: i64| {
        let (time_ms, properties) = (T0 + n, properties(n));
        format!(
            r#"{{"event":"e","event_id":"{n}","timestamp":{time_ms},"properties":{properties}}}"#
        )
    };
    let mut state = shard_of(&(0..10_000).map(event).collect::<Vec<_>>());
    let mut typing = Typing::default();
    let known = typing.known.entry("default".to_owned()).or_default();
    known.defined.extend((0..40).map(|at| format!("p{at}")));
    let Written { bytes, file } = leave(&mut state, &mut typing).remove(0);
    assert_eq!(typing.known["default"].columns.len(), 40);
    let file = ParquetEvents::open(&file.name, bytes.into()).expect("opens");
    for first in [0, 3_000, 5_000] {
        let mut read: Vec<serde_json::Value> = Vec::new();
        let mut each = |raw: &RawEvent<'_>| {
            read.push(serde_json::from_str(raw.event.properties.expect("some")).expect("JSON"));
            Ok(())
        };
        file.read(T0 + first..i64::MAX, &|_| true, &mut each).expect("reads");
        assert!(read.into_iter().eq((first..10_000).map(properties)), "from {first}");
    }
}

#[test]
fn a_file_is_sorted_and_the_same_from_batches_as_from_decoded_events() {
    let event = |n: i64| {
        // `rare` would not get a column for this file, but has one from before.
        let rare = if n % 100 == 7 { r#""rare":"r","# } else { "" };
        let few = if n % 70 == 7 { r#""few":"f","# } else { "" };
        format!(
            r#"{{"event":"e{}","event_id":"{n}","timestamp":{},"session_id":"00000000-0000-4000-8000-00000000abc{}","user_id":"ü{n}","schema_version":"2","country_code":"DE","properties":{{{rare}{few}"n":{n}}}}}"#,
            2 - n % 3,
            T0 - n % 5,
            n % 9,
        )
    };
    let mut state = shard_of(&(0..200).map(event).collect::<Vec<_>>());
    let (open, mut typing) = (OpenEvents::default(), Typing::default());
    let before = found(&state, &open, None).0;
    let columns = &mut typing.known.entry("default".to_owned()).or_default().columns;
    assert!(["rare", "few"].iter().all(|name| columns.add(name, super::columns::Kind::Text)));
    let leaving = state.leaving_raw(0).expect("some are there");
    let Written { bytes, file } = leave(&mut state, &mut typing).remove(0);
    assert_eq!(found(&state, &open, None).0, before);
    let about =
        About { shard: ShardId(0), applied_index: leaving.applied_index, packing: Packing::Small };
    let decoded = write_some(about, &mut typing, |_| true, |each| leaving.read(each));
    assert_eq!(decoded.expect("writes")[0].file, file);
    let reader = SerializedFileReader::new(bytes::Bytes::from(bytes.clone())).expect("Parquet");
    let rows = reader.get_row_iter(None).expect("rows").map(|row| row.expect("a row").to_string());
    assert_eq!(rows.filter(|row| row.contains(r#" rare: "r""#)).count(), 2, "for other engines");
    let mut order = Vec::new();
    let mut each = |raw: &RawEvent<'_>| {
        order.push((raw.event.name.to_string(), raw.event.timestamp_ms, raw.number));
        Ok(())
    };
    let file = ParquetEvents::open(&file.name, bytes.into()).expect("opens");
    file.read(i64::MIN..i64::MAX, &|_| true, &mut each).expect("reads");
    assert!(order.len() == 200 && order.is_sorted(), "{order:?}");
}

/// Files of every build since version 1 must stay readable. Never edit this one; a new version adds
/// another.
#[test]
fn a_file_without_property_columns_is_still_read() {
    let golden = std::fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/events-v1.parquet"))
        .expect("golden");
    let file = ParquetEvents::open("golden", golden.into()).expect("golden");
    let (mut pages, names) = (BTreeMap::<Option<String>, u32>::new(), ["page".to_owned()]);
    let filter = [Filter::parse("source:web").expect("a filter")];
    for looked in
        [Looked::ALL, Looked { properties: Some(&names), filters: &filter, ..Looked::ALL }]
    {
        pages.clear();
        let mut each = |raw: &RawEvent<'_>| {
            let properties: serde_json::Value = raw
                .event
                .properties
                .map_or(serde_json::Value::Null, |json| serde_json::from_str(json).expect("JSON"));
            *pages.entry(properties["page"].as_str().map(str::to_owned)).or_default() += 1;
            Ok(())
        };
        file.read_looked(&looked, i64::MIN..i64::MAX, &|_| true, &mut each).expect("golden");
        let right = [(None, 12), (Some("/home"), 8), (Some("/prices"), 4)];
        assert!(
            pages.iter().map(|(page, events)| (page.as_deref(), *events)).eq(right),
            "{pages:?}"
        );
    }
}
