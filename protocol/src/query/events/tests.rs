use proptest::prelude::*;

use super::*;
use crate::event::parse::parse_event;

const NOW_MS: i64 = 1_767_268_800_000;

fn query(text: &str) -> Result<EventsQuery, Problem> {
    let pairs =
        text.split('&').filter(|pair| !pair.is_empty()).filter_map(|pair| pair.split_once('='));
    EventsQuery::parse(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
}

fn prepared(text: &str) -> PreparedEvents {
    query(text)
        .and_then(|query| query.prepare("default", &DefinitionSet::default(), NOW_MS))
        .expect(text)
}

#[test]
fn defaults_return_the_latest_events_and_mistakes_are_reported() {
    let all = prepared("");
    assert_eq!((all.asked.names, all.asked.limit), (None, EVENTS_DEFAULT));
    assert_eq!(all.range.length_ms(), 30 * 86_400_000);
    assert_eq!(
        prepared("metric=page_view&range=1h").asked.names,
        Some(BTreeSet::from(["page_view".to_owned()]))
    );
    for (text, field) in [
        ("serch=a", "serch"),
        ("limit=1001", "limit"),
        ("range=soon", "range"),
        ("search=a&search=b", "search"),
    ] {
        let problem = query(text).expect_err(text);
        assert_eq!((problem.status, problem.field.as_deref()), (422, Some(field)), "{text}");
    }
    assert_eq!(query("serch=a").expect_err("unknown").did_you_mean.as_deref(), Some("search"));
}

#[test]
fn the_events_of_a_defined_metric_are_those_that_it_counts() {
    let json = r#"{"name":"departures","event":["flight"],"dimensions":["carrier"],"filter":["source:api"]}"#;
    let definitions =
        DefinitionSet::compile(1, vec![serde_json::from_str(json).expect("a definition")])
            .expect("valid");
    let asked = query("metric=departures&filter=carrier:UA")
        .and_then(|query| query.prepare("default", &definitions, NOW_MS))
        .expect("valid")
        .asked;
    let mut matcher = EventMatcher::new(&asked);
    for (event, is_behind) in [
        (r#"{"event":"flight","source":"api","carrier":"UA"}"#, true),
        (r#"{"event":"flight","source":"api","properties":{"carrier":"UA"}}"#, true),
        (r#"{"event":"flight","source":"web","carrier":"UA"}"#, false),
        (r#"{"event":"flight","source":"api","carrier":"DL"}"#, false),
        (r#"{"event":"landing","source":"api","carrier":"UA"}"#, false),
    ] {
        let event = parse_event(event).expect("valid");
        assert_eq!(
            matcher.has_name(&event.name) && matcher.matches(&event),
            is_behind,
            "{event:?}"
        );
    }
}

#[test]
fn an_empty_user_does_not_stand_for_everybody() {
    assert_eq!(query("user=").expect_err("refused").field.as_deref(), Some("user"));
}

#[test]
fn text_search_covers_all_fields_and_ignores_case() {
    let event = r#"{"event":"error_occurred","user_id":"Ada","value":12.50,"properties":{"message":"Zeit\u00fcberschreitung: \"TIMEOUT\"","code":504}}"#;
    let event = parse_event(event).expect("valid");
    for (question, is_found) in [
        ("search=timeout", true),
        ("search=ADA", true),
        ("search=Zeitüber", true),
        ("search=\"timeout\"", true),
        ("search=504", true),
        ("search=error_", true),
        ("search=505", false),
        ("filter=code:504", true),
        ("filter=value:12.5", true),
        ("filter=!value:12.5", false),
        ("filter=value:", false),
        ("filter=user_id:Ada&filter=!code:504", false),
        ("filter=code:504&filter=!code:505", true),
        ("filter=plan:", true),
        ("user=Ada", true),
        ("user=ada", false),
    ] {
        assert_eq!(
            EventMatcher::new(&prepared(question).asked).matches(&event),
            is_found,
            "{question}"
        );
    }
}

#[test]
fn a_cursor_is_valid_only_for_its_search() {
    let first = prepared("metric=a&range=1h");
    let cursor = cursor::encode(
        first.fingerprint,
        first.range,
        Place { time_ms: NOW_MS - 5, shard: 3, number: 7 },
    );
    let next = query(&format!("metric=a&range=1h&cursor={cursor}")).expect("valid");
    let next =
        next.prepare("default", &DefinitionSet::default(), NOW_MS + 3_600_000).expect("its own");
    assert_eq!(
        (next.range, next.asked.before.number),
        (first.range, 7),
        "pages are of the range of the first"
    );
    assert_eq!(
        [2, 3, 4].map(|shard| next.asked.before_in(shard)),
        [(NOW_MS - 4, 0), (NOW_MS - 5, 7), (NOW_MS - 5, 0)]
    );
    for other in ["metric=b", "metric=a&search=x", "metric=a&user=x"] {
        let problem = query(&format!("{other}&cursor={cursor}")).expect("valid").prepare(
            "default",
            &DefinitionSet::default(),
            NOW_MS,
        );
        assert_eq!(problem.expect_err(other).field.as_deref(), Some("cursor"));
    }
}

/// Returns the answer of a shard that has events with these times, numbered in order, and reads
/// `looks` of them per request.
fn found(times: &[i64], asked: &ShardEventsQuery, shard: u16, looks: usize) -> FoundEvents {
    let mut within: Vec<(i64, u64)> =
        times.iter().copied().zip(0..).filter(|place| *place < asked.before_in(shard)).collect();
    within.retain(|(time_ms, _)| *time_ms >= asked.from_ms);
    within.sort_unstable_by_key(|place| std::cmp::Reverse(*place));
    let taken = within.len().min(asked.limit).min(looks);
    let rest = within.get(taken).map(|(time_ms, number)| (*time_ms, number + 1));
    let record = |time_ms: i64, number: u64| {
        let event = Event {
            name: format!("{shard}/{number}").into(),
            timestamp_ms: Some(time_ms),
            ..Event::default()
        };
        EventRecord::of(&event, time_ms, false)
    };
    let events = within[..taken].iter().map(|&(time_ms, number)| FoundEvent {
        time_ms,
        number,
        record: record(time_ms, number),
    });
    FoundEvents { events: events.collect(), rest, ..FoundEvents::default() }
}

proptest! {
    #[test]
    fn pages_contain_every_event_once_and_in_order(
        shards in prop::collection::vec(prop::collection::vec(0..20i64, 0..30), 1..4),
        limit in 1..9usize,
        looks in 1..12usize,
    ) {
        let mut all: Vec<(i64, usize, usize)> = Vec::new();
        for (shard, times) in shards.iter().enumerate() {
            all.extend(
                times.iter()
                    .enumerate()
                    .map(|(number, time)| (NOW_MS - 40_000 + time, shard, number))
            );
        }
        all.sort_unstable_by_key(|place| std::cmp::Reverse(*place));
        let shards: Vec<Vec<i64>> = shards.iter()
            .map(|times| times.iter().map(|time| NOW_MS - 40_000 + time).collect()).collect();
        let (mut read, mut cursor) = (Vec::new(), None::<String>);
        for _ in 0..400 {
            let page =
                cursor.as_ref().map(|cursor| format!("&cursor={cursor}")).unwrap_or_default();
            let prepared = prepared(&format!("range=1h&limit={limit}{page}"));
            let answers = shards.iter().enumerate().map(|(shard, times)| {
                (ShardId(shard as u16), Ok(found(times, &prepared.asked, shard as u16, looks)))
            });
            let page = prepared.page(shards.len() as u32, answers.collect(), 0).expect("a page");
            prop_assert!(page.data.len() <= limit);
            read.extend(page.data.into_iter().map(|record| record.event));
            cursor = page.cursor;
            if cursor.is_none() {
                break;
            }
        }
        prop_assert_eq!(cursor, None, "it ends");
        prop_assert_eq!(
            read,
            all.iter().map(|(_, shard, number)| format!("{shard}/{number}")).collect::<Vec<_>>()
        );
    }
}
