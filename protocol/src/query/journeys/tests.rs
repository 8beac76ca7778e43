use serde_json::json;
use tallymesh_journeys::{Link, Row, Source};

use super::*;
use crate::definition::DefinitionSet;
use crate::hash::ShardId;
use crate::query::request::Partial;
use crate::time::{DAY_MS, HOUR_MS, rfc3339};

const NOW: i64 = 1_767_268_800_000; // 2026-01-01T12:00:00Z

fn pairs(text: &str) -> Vec<(String, String)> {
    text.split('&')
        .filter_map(|pair| pair.split_once('='))
        .map(|(name, text)| (name.to_owned(), text.to_owned()))
        .collect()
}

fn prepared(text: &str) -> (FunnelQuery, PreparedFunnel) {
    let query = FunnelQuery::parse(pairs(text)).expect(text);
    let prepared = query.prepare("default", &DefinitionSet::default(), NOW).expect(text);
    (query, prepared)
}

#[test]
fn exclusions_that_match_no_event_are_singled_out() {
    let (query, funnel) = prepared("steps=a,b&exclude=refund,refnud");
    let fits = 1 << funnel.asked.patterns[2].bit;
    let mut gathered = Gathering::default();
    gathered.found.rows.push(Row { person: 1, time_ms: NOW, fits, context: 0 });
    let names: Vec<_> = query.unmatched_exclusions(&gathered).into_iter().map(Step::name).collect();
    assert_eq!(names, ["refnud"]);
}

#[test]
fn a_journey_query_tells_shards_which_events_to_read() {
    let (query, funnel) = prepared(
        "steps=a,b|c{x:1},d&window=1h&exclude=e@2-3,f&step_window=10m&range=1d&filter=source:web&\
         grace=0s",
    );
    let asked = &funnel.asked;
    let bits: Vec<(u8, usize)> =
        asked.patterns.iter().map(|pattern| (pattern.bit, pattern.filters.len())).collect();
    assert_eq!(bits, [(0, 0), (1, 0), (1, 1), (2, 0), (20, 0), (21, 0)]);
    assert_eq!((asked.from_ms, asked.to_ms, asked.filters.len()), (NOW - DAY_MS, NOW + HOUR_MS, 1));
    assert_eq!(
        (funnel.funnel.exclusions.clone(), funnel.funnel.step_windows_ms.clone()),
        (vec![1..2, 0..2], vec![600_000; 2])
    );
    assert!(query.to_string().starts_with("steps=a,b|c{x:1},d&"), "{query}");
    assert_eq!(prepared("steps=a,b&group_by=country&touch=first").1.asked.others, Others::Saying);
    assert_eq!(prepared("steps=a,b&order=strict").1.asked.others, Others::All);
    for text in ["steps=a,b&window=session", "steps=a,b&count=sessions"] {
        let of_visits = prepared(text).1;
        assert_eq!(
            (of_visits.asked.others, of_visits.funnel.visit_gap_ms, of_visits.funnel.window_ms),
            (Others::All, Some(1_800_000), DAY_MS)
        );
    }
    assert_eq!(prepared("steps=a,b&step=1d&range=3d").1.starts.len(), 4);
}

#[test]
fn contradictory_parameters_are_refused_with_their_field() {
    for (text, field, said) in [
        ("range=1d", "steps", "in their order"),
        ("steps=a", "steps", "2 to 20"),
        ("steps=a,,b", "steps", "empty step"),
        ("steps=a,b&windw=1d", "windw", "no parameter"),
        ("steps=a,b&window=soon", "window", "not a duration"),
        ("steps=a,b&order=sorted", "order", "strict"),
        ("steps=a,b&exclude=x@2-1", "exclude", "in their order"),
        ("steps=a,b&exclude=x@1-3", "exclude", "1 to 2"),
        ("steps=a,b&exclude=x&order=any", "exclude", "order=any"),
        ("steps=a,b,c,d&step_window=1s,2s", "step_window", "one for each"),
        ("steps=a,b&touch=first", "touch", "group_by"),
        ("steps=a,b&count=visits", "count", "sessions"),
        ("steps=a,b&count=entries&order=any", "count", "one window"),
        ("steps=a,b&count=entries&window=session", "count", "one window"),
        ("steps=a,b&sample=0", "sample", "1 to 1000"),
        ("steps=a,b&group_by=user.plan", "group_by", "profiles"),
        ("steps=a,b&steps=c,d", "steps", "twice"),
        ("steps=a,b&range=1x", "range", "not a range"),
    ] {
        let problem = FunnelQuery::parse(pairs(text)).expect_err(text);
        assert!(
            problem.field.as_deref() == Some(field) && problem.detail.contains(said),
            "{text}: {problem:?}"
        );
        assert_eq!(problem.status, 422);
    }
    let slip = FunnelQuery::parse(pairs("steps=a,b&windw=1d")).expect_err("a slip");
    assert_eq!(slip.did_you_mean.as_deref(), Some("window"));
    let query = FunnelQuery::parse(pairs("steps=a,b&step=1m&range=30d")).expect("a question");
    let fine = query.prepare("default", &DefinitionSet::default(), NOW).expect_err("too fine");
    assert_eq!((fine.field.as_deref(), fine.suggested_step.as_deref()), (Some("step"), Some("1h")));
    for (text, field) in [
        ("steps=a,b", "user"),
        ("steps=a,b&at=3", "at"),
        ("steps=a,b&at=2&user=x", "at"),
        ("steps=a,b&at=2&state=x", "state"),
    ] {
        assert_eq!(
            ExplainQuery::parse(pairs(text)).expect_err(text).field.as_deref(),
            Some(field),
            "{text}"
        );
    }
}

/// Returns the answers of two shards. The second has the events that a visitor from the first sent
/// after logging in.
fn shards() -> Vec<(ShardId, Result<FoundRows, Problem>)> {
    let row = |person, ago_s: i64, fits, context| Row {
        person,
        time_ms: NOW - ago_s * 1_000,
        fits,
        context,
    };
    let first = FoundRows {
        rows: vec![row(7, 9_000, 1, 1), row(2, 8_000, 1, 2), row(3, 30, 1, 1)],
        groups: vec![vec![Some("DE".to_owned())], vec![None]],
        ..FoundRows::default()
    };
    let second = FoundRows {
        rows: vec![row(1, 8_940, 2, 1)],
        groups: vec![vec![Some("FR".to_owned())]],
        links: vec![Link { id: 7, user: 1, time_ms: NOW }],
        names: vec![
            Named { hash: 1, kind: Kind::User, id: "ada".to_owned() },
            Named { hash: 7, kind: Kind::Session, id: "s7".to_owned() },
        ],
        ..FoundRows::default()
    };
    vec![(ShardId(0), Ok(first)), (ShardId(1), Ok(second))]
}

#[test]
fn numbers_in_an_answer_add_up_and_its_coverage_is_stated() {
    let answer = |text: &str| {
        let (query, prepared) = prepared(text);
        let mut gathered = GatheredRows::new(2, shards(), Partial::Fail).expect("all answered");
        let people = gathered.all.people(&prepared.asked);
        let receipt = gathered.receipt(prepared.range);
        let answer = query
            .answer(&prepared, &people, &gathered.all, receipt, &|| false)
            .expect("somebody waits");
        serde_json::to_value(answer).expect("JSON")
    };
    let whole = answer("steps=a,b&window=1h&range=1d&step=1d");
    let one = &whole["data"][0];
    assert_eq!(
        (&one["conversion"], &one["conversion_settled"], &one["group"]),
        (&json!(1.0 / 3.0), &json!(0.5), &json!(null))
    );
    assert_eq!(
        one["steps"],
        json!([
            {
                "event": "a",
                "people": 3,
                "from_previous": null,
                "median_s": null,
                "dropped": 0,
                "open": 0,
                "excluded": 0
            },
            {
                "event": "b",
                "people": 1,
                "from_previous": 1.0 / 3.0,
                "median_s": 60.0,
                "dropped": 1,
                "open": 1,
                "excluded": 0
            },
        ])
    );
    assert_eq!(
        one["series"][1],
        json!({
            "time": rfc3339(NOW - DAY_MS / 2), "people": [3, 1], "open": 1, "conversion": 1.0 / 3.0
        })
    );
    assert_eq!(
        (&whole["receipt"]["linked"], &whole["receipt"]["events"], &whole["receipt"]["complete"]),
        (&json!(1), &json!(4), &json!(true))
    );
    let early = answer("steps=a,b&window=2d&range=1d");
    assert_eq!(
        early["data"][0]["conversion_settled"],
        json!(null),
        "everybody still has time, also those who were quick: {early}"
    );
    let by_country = answer("steps=a,b&window=1h&range=1d&group_by=country&top=1");
    let groups: Vec<_> = by_country["data"]
        .as_array()
        .expect("groups")
        .iter()
        .map(|one| (&one["group"], &one["rest"], &one["steps"][0]["people"]))
        .collect();
    assert_eq!(
        groups,
        [
            (&json!({"country": "DE"}), &json!(null), &json!(2)),
            (&json!(null), &json!(true), &json!(1))
        ]
    );
    let missing = vec![
        shards().remove(0),
        (ShardId(1), Err(Problem::new(ErrorCode::ShardUnavailable, "away"))),
    ];
    assert_eq!(
        GatheredRows::new(2, missing.clone(), Partial::Fail).expect_err("one is missing").status,
        503
    );
    let partial = GatheredRows::new(2, missing, Partial::Allow).expect("allowed");
    assert!(!partial.receipt(prepared("steps=a,b").1.range).complete);
    let cut = decode_rows(&encode_rows(Ok(FoundRows { is_cut: true, ..FoundRows::default() })))
        .expect("reads");
    let cut = GatheredRows::new(1, vec![(ShardId(0), cut)], Partial::Fail).expect("answered");
    assert!(!cut.receipt(prepared("steps=a,b").1.range).complete, "a filter may have missed some");
}

#[test]
fn an_answer_explains_itself_in_a_sentence() {
    let query =
        ExplainQuery::parse(pairs("steps=a,b&window=1h&range=1d&at=2")).expect("a question");
    let prepared =
        query.funnel.prepare("default", &DefinitionSet::default(), NOW).expect("a question");
    let mut gathered = GatheredRows::new(2, shards(), Partial::Fail).expect("all answered");
    let people = gathered.all.people(&prepared.asked);
    assert_eq!(query.who.among(&prepared, &people, &|| false), Some(vec![2]));
    let told = query.explain(&prepared, &people, &[1, 2, 3, 9], &gathered.all);
    let whys: Vec<&str> = told.iter().map(|one| one.why.as_str()).collect();
    let until =
        format!("`b` has not come yet, and counts until {}.", rfc3339(NOW - 30_000 + HOUR_MS));
    let lost = "`b` never came after ``. Nothing else came, either.";
    assert_eq!(
        whys,
        ["All 2 steps within 1 minute.", lost, &until, "There is no `a` of theirs in this time."]
    );
    assert_eq!(
        (told[0].person.user_id.as_deref(), told[0].person.session_id.as_deref()),
        (Some("ada"), Some("s7"))
    );
    let steps: Vec<(&str, Option<usize>)> =
        told[0].events.iter().map(|event| (event.event.as_str(), event.step)).collect();
    assert_eq!(steps, [("DE", Some(1)), ("FR", Some(2))]);
    let ids = ids_of(&[7].into(), &gathered.all.found.links);
    assert_eq!(ids, [1, 7].into());
    let shared: Vec<Link> = (10..3_000).map(|id| Link { id, user: 1, time_ms: NOW }).collect();
    assert_eq!(
        ids_of(&[1].into(), &shared).len(),
        1_001,
        "no node is sent all devices of an id that everybody uses"
    );
    // Other users are not included.
    assert_eq!(found_of(&[7, 9].into(), &people, &gathered.all.found.links), [1]);
}

#[test]
fn rows_are_decoded_as_encoded_and_damage_is_detected() {
    let kept = |found: &FoundRows| FoundRows {
        kept: vec![Source::of(&found.rows, found.links.clone())],
        ..FoundRows::default()
    };
    let all = shards().into_iter().map(|(_, found)| found);
    for found in all.clone().chain(all.map(|found| found.as_ref().map(kept).map_err(Clone::clone)))
    {
        let bytes = encode_rows(found.clone());
        assert_eq!(decode_rows(&bytes), Some(found));
        for cut in 0..bytes.len() {
            assert_eq!(decode_rows(&bytes[..cut]), None, "{cut}");
        }
        let longer = [&bytes[..], &[0; ROW_BYTES]].concat();
        assert_eq!(decode_rows(&longer), None);
    }
    let problem = Problem::new(ErrorCode::TooManyCells, "much");
    assert_eq!(decode_rows(&encode_rows(Err(problem.clone()))), Some(Err(problem)));
}

#[test]
fn sessions_retention_and_paths_add_up() {
    let row = |person, hours: i64, fits, context| Row {
        person,
        time_ms: NOW - hours * HOUR_MS,
        fits,
        context,
    };
    let groups = vec![vec![Some("a".to_owned())], vec![Some("b".to_owned())]];
    // Bit 0 marks the first event, bit 1 a return.
    let rows = vec![
        row(1, 30, 3, 1),
        row(1, 29, 2, 2),
        row(1, 2, 2, 1),
        row(2, 28, 3, 1),
        row(3, 3, 3, 2),
    ];
    let found = || FoundRows { rows: rows.clone(), groups: groups.clone(), ..FoundRows::default() };
    let gathered = || {
        let mut gathered = GatheredRows::new(1, vec![(ShardId(0), Ok(found()))], Partial::Fail)
            .expect("all answered");
        let people = gathered.all.people(&ShardRowsQuery {
            from_ms: i64::MIN,
            to_ms: i64::MAX,
            ..ShardRowsQuery::default()
        });
        (gathered, people)
    };

    let query = SessionsQuery::parse(pairs("range=2d&gap=2h&group_by=event")).expect("a question");
    let prepared = query.prepare("default", NOW).expect("a question");
    let (all, people) = gathered();
    let answer = query
        .answer(&prepared, &people, &all.all, all.receipt(prepared.range), &|| false)
        .expect("somebody waits");
    let visits: Vec<(Option<&str>, u64, u64, Option<f64>)> = answer
        .data
        .iter()
        .map(|row| {
            (
                row.group.as_ref().and_then(|group| group["event"].as_deref()),
                row.sessions,
                row.people.expect("by pauses"),
                row.events_per_session,
            )
        })
        .collect();
    assert_eq!(visits, [(Some("a"), 3, 2, Some(4.0 / 3.0)), (Some("b"), 1, 1, Some(1.0))]);
    let query =
        SessionsQuery::parse(pairs("range=2d&gap=2h&group_by=event&top=1")).expect("a question");
    let answer = query
        .answer(&prepared, &people, &all.all, all.receipt(prepared.range), &|| false)
        .expect("somebody waits");
    let visits: Vec<(bool, bool, u64)> =
        answer.data.iter().map(|row| (row.group.is_some(), row.rest, row.sessions)).collect();
    assert_eq!(visits, [(true, false, 3), (false, true, 1)], "the groups add up to all sessions");

    let query = RetentionQuery::parse(pairs("start=a&range=2d&periods=2")).expect("a question");
    let prepared = query.prepare("default", &DefinitionSet::default(), NOW).expect("a question");
    let answer = query
        .answer(&prepared, &people, all.receipt(prepared.range), &|| false)
        .expect("somebody waits");
    // At noon, 30 hours ago was yesterday.
    let cohorts: Vec<(u64, Vec<(u64, bool)>)> = answer
        .data
        .iter()
        .map(|cohort| {
            (
                cohort.people,
                cohort.periods.iter().map(|cell| (cell.people, cell.complete)).collect(),
            )
        })
        .collect();
    assert_eq!(
        cohorts,
        [
            (0, vec![(0, true), (0, false)]),
            (2, vec![(1, false), (0, false)]),
            (1, vec![(0, false), (0, false)])
        ]
    );
    assert_eq!(answer.mean, [None, None], "nothing is over yet for anybody");
    assert_eq!(answer.receipt.from, rfc3339(NOW - 2 * DAY_MS - DAY_MS / 2), "from midnight on");

    let query = PathsQuery::parse(pairs("depth=3&top=1&range=2d&gap=1d")).expect("a question");
    let prepared = query.prepare("default", &DefinitionSet::default(), NOW).expect("a question");
    let answer = query
        .answer(&prepared, &people, &all.all, all.receipt(prepared.range), &|| false)
        .expect("somebody waits");
    assert!(
        answer.columns.iter().all(|column| column.iter().map(|node| node.people).sum::<u64>() == 3),
        "{answer:?}"
    );
    let names: Vec<Option<&str>> =
        answer.columns[0].iter().map(|node| node.name.as_deref()).collect();
    assert_eq!(names, [Some("a"), Some("__other__")]);
    let from_first: u64 =
        answer.links.iter().filter(|link| link.column == 0).map(|link| link.people).sum();
    assert_eq!(from_first, 3);

    // Events after a long pause are read too.
    let query = PathsQuery::parse(pairs("depth=3&gap=7d&range=2d")).expect("a question");
    assert_eq!(
        query.prepare("default", &DefinitionSet::default(), NOW).expect("a question").asked.to_ms,
        NOW + 21 * DAY_MS
    );
    let query = SessionsQuery::parse(pairs("gap=7d&range=2d")).expect("a question");
    assert_eq!(query.prepare("default", NOW).expect("a question").asked.to_ms, NOW + 7 * DAY_MS);

    for (text, field) in [
        ("periods=0&start=a", "periods"),
        ("range=1d", "start"),
        ("start=a&clock=rolling&period=month", "clock"),
    ] {
        assert_eq!(
            RetentionQuery::parse(pairs(text)).expect_err(text).field.as_deref(),
            Some(field)
        );
    }
    assert_eq!(PathsQuery::parse(pairs("depth=11")).expect_err("too deep").limit, Some(10));
    assert_eq!(
        SessionsQuery::parse(pairs("gp=1h")).expect_err("a slip").did_you_mean.as_deref(),
        Some("gap")
    );
}

#[test]
fn events_of_one_millisecond_have_the_same_order_wherever_their_rows_are() {
    let (query, prepared) = prepared("steps=a,b&range=1d&group_by=country");
    let shard = |country: &str, is_cached: bool| {
        let rows = vec![Row { person: 1, time_ms: NOW - HOUR_MS, fits: 1, context: 1 }];
        let found = FoundRows { groups: vec![vec![Some(country.into())]], ..FoundRows::default() };
        if is_cached {
            FoundRows { kept: vec![Source::of(&rows, [])], ..found }
        } else {
            FoundRows { rows, ..found }
        }
    };
    for countries in [["DE", "FR"], ["FR", "DE"]] {
        for is_cached in [false, true] {
            let answers = (0..).map(ShardId).zip(countries.map(|one| Ok(shard(one, is_cached))));
            let mut all = GatheredRows::new(2, answers.collect(), Partial::Fail).expect("answers");
            let (people, receipt) = (all.all.people(&prepared.asked), all.receipt(prepared.range));
            let answer = query.answer(&prepared, &people, &all.all, receipt, &|| false);
            let answer = serde_json::to_value(answer).expect("JSON");
            assert_eq!(answer["data"][0]["group"], json!({"country": "DE"}), "{countries:?}");
        }
    }
}

#[test]
fn the_receipt_of_retention_covers_the_whole_period_of_the_last_cohort() {
    let to_of = |text: &str| {
        let query = RetentionQuery::parse(pairs(text)).expect(text);
        rfc3339(query.prepare("default", &DefinitionSet::default(), NOW).expect(text).range.to_ms)
    };
    assert_eq!(to_of("start=a&period=week&from=2025-12-01&to=2025-12-10"), "2025-12-15T00:00:00Z");
    assert_eq!(to_of("start=a&period=week&from=2025-12-01&to=2025-12-08"), "2025-12-08T00:00:00Z");
    assert_eq!(to_of("start=a&period=week&range=7d"), rfc3339(NOW));
}

#[test]
fn paths_to_an_event_read_what_came_before_it() {
    let asked = |text: &str| {
        let query = PathsQuery::parse(pairs(text)).expect(text);
        let asked = query.prepare("default", &DefinitionSet::default(), NOW).expect(text).asked;
        assert_eq!(query.steps().len(), asked.patterns.len());
        let named = |one: Pattern| {
            format!("{}{}", one.bit, one.names.into_iter().flatten().collect::<String>())
        };
        (asked.patterns.into_iter().map(named).collect::<String>(), NOW - asked.from_ms)
    };
    assert_eq!(asked("end=b&range=1d"), ("0b".to_owned(), 2 * DAY_MS));
    assert_eq!(asked("start=a&end=b&range=1d"), ("0a1b".to_owned(), DAY_MS));
}
