//! Funnel semantics, case by case, compared with ClickHouse's `windowFunnel`.

use std::process::Command;

use serde_json::{Value, json};
use tallymesh_protocol::time::{DAY_MS, HOUR_MS, SECOND_MS};

use crate::http::harness::{TestNode, clickhouse};

/// A test case. In `did`, letters are events and numbers are their times in seconds.
struct Case {
    did: &'static str,
    steps: &'static str,
    window_s: i64,
    /// Additional query parameters.
    more: &'static str,
    reached: u64,
    /// Result of `windowFunnel`, which only has steps and a window.
    of_clickhouse: u64,
}

const fn case(did: &'static str, steps: &'static str, reached: u64) -> Case {
    Case { did, steps, window_s: 10, more: "&grace=0s", reached, of_clickhouse: reached }
}

const CASES: [Case; 17] = [
    case("A0 B5 C9", "A,B,C", 3),
    // C happens 11 s after the entry.
    case("A0 B5 C11", "A,B,C", 2),
    // B is too late for the first A, but not for the second.
    case("A0 A8 B12", "A,B", 2),
    case("A0 A6 B7 C12", "A,B,C", 3),
    case("B0 A1", "A,B", 1),
    case("A5 B5", "A,B", 2),
    case("B5 A5", "A,B", 2),
    case("A0 A0", "A,A", 2),
    case("A0 B1 A2", "A,B,A", 3),
    // Clocks of browsers and servers differ by a second.
    Case { more: "", reached: 2, of_clickhouse: 1, ..case("B0 A1", "A,B", 2) },
    // An event counts for one step. ClickHouse counts it for every step that it matches.
    Case { of_clickhouse: 2, ..case("A0", "A,A", 1) },
    Case { of_clickhouse: 3, ..case("A0 B5", "A,B,B", 2) },
    Case { of_clickhouse: 4, ..case("A0 B0", "A,B,A,B", 2) },
    // ClickHouse has no exclusions and no windows between steps.
    Case { more: "&exclude=X", of_clickhouse: 2, ..case("A0 X1 B3", "A,B", 1) },
    Case { more: "&exclude=X", ..case("A0 X1 A2 B3", "A,B", 2) },
    Case {
        more: "&step_window=5s",
        window_s: 20,
        of_clickhouse: 3,
        ..case("A0 B1 B8 C12", "A,B,C", 2)
    },
    case("A0 B3 C4 B5 C20", "A,B,C", 3),
];

/// Events in the order in which they were done.
fn done(did: &str) -> impl Iterator<Item = (&str, i64)> {
    did.split(' ')
        .map(|event| (&event[..1], event[1..].parse::<i64>().expect("seconds") * SECOND_MS))
}

#[tokio::test(flavor = "multi_thread")]
async fn each_comes_as_far_as_the_rules_say() {
    let node = TestNode::start().await;
    let now = node.machine.clock.wall_ms();
    let event = |person: usize, (name, after_ms): (&str, i64), start_ms: i64| {
        json!({
            "event": name,
            "user_id": format!("u{person}"),
            "timestamp": start_ms + after_ms,
            "source": name
        })
    };
    let of_case = |(person, case): (usize, &Case)| {
        done(case.did).map(move |did| event(person, did, now - HOUR_MS)).collect::<Vec<Value>>()
    };
    let events: Vec<Value> = CASES.iter().enumerate().flat_map(of_case).collect();
    assert_eq!(node.post_json("/v1/events", &json!(events)).await.status, 200);
    for (person, Case { did, steps, window_s, more, reached, .. }) in CASES.iter().enumerate() {
        let found = node
            .get(&format!(
                "/v1/funnel/explain?steps={steps}&window={window_s}s&user=u{person}&range=1d{more}"
            ))
            .await
            .body;
        assert_eq!(found["data"][0]["reached"], *reached, "{did} through {steps}{more}: {found}");
    }

    // Cases at midnight, at the end of the range, and three days late.
    let midnight = now - now % DAY_MS - 5 * DAY_MS;
    let people = async || {
        let asked =
            format!("/v1/funnel?steps=A,B&window=10s&from={}&to={midnight}", midnight - DAY_MS);
        let found = node.get(&asked).await.body;
        [0, 1].map(|step| {
            found["data"][0]["steps"][step]["people"].as_u64().unwrap_or_else(|| panic!("{found}"))
        })
    };
    let over_midnight =
        [("A", -2 * SECOND_MS), ("B", 3 * SECOND_MS)].map(|did| event(100, did, midnight));
    let alone = event(101, ("A", -20 * SECOND_MS), midnight);
    assert_eq!(
        node.post_json("/v1/events", &json!([over_midnight[0], over_midnight[1], alone]))
            .await
            .status,
        200
    );
    assert_eq!(people().await, [2, 1]);
    assert_eq!(
        node.post_json("/v1/events", &event(101, ("B", -15 * SECOND_MS), midnight)).await.status,
        200
    );
    assert_eq!(people().await, [2, 2], "it came late");
}

#[test]
fn clickhouse_takes_one_event_for_several_steps() {
    let Some(program) = clickhouse() else {
        eprintln!("no ClickHouse is here; `ops/setup.sh --clickhouse` gets one");
        return;
    };
    let dir = tempfile::tempdir().expect("a directory");
    let level = |(at, Case { did, steps, window_s, .. }): (usize, &Case)| {
        let rows: Vec<String> =
            done(did).map(|(event, time_ms)| format!("({time_ms}, '{event}')")).collect();
        let conditions: Vec<String> =
            steps.split(',').map(|step| format!("event = '{step}'")).collect();
        format!(
            "SELECT {at} AS at, windowFunnel({})(time, {}) AS level FROM values('time UInt64, \
             event String', {})",
            window_s * SECOND_MS,
            conditions.join(", "),
            rows.join(", ")
        )
    };
    let out = dir.path().join("levels");
    let levels: Vec<String> = CASES.iter().enumerate().map(level).collect();
    let query = format!(
        "SELECT level FROM ({}) ORDER BY at INTO OUTFILE '{}' FORMAT TSV",
        levels.join(" UNION ALL "),
        out.display()
    );
    let done = Command::new(program)
        .arg("--path")
        .arg(dir.path())
        .args(["--query", &query])
        .output()
        .expect("it starts");
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    let found = std::fs::read_to_string(&out).expect("an answer");
    let found: Vec<u64> =
        found.split_whitespace().map(|level| level.parse().expect("a level")).collect();
    assert_eq!(found, CASES.iter().map(|case| case.of_clickhouse).collect::<Vec<u64>>());
}
