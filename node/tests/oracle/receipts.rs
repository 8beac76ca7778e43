//! Receipts are correct, and change when the facts do.

use serde_json::{Value, json};
use tallymesh_storage::clock::{Clock, SystemClock};

use super::calendar::{HOUR, MINUTE};
use super::check::rfc3339;
use super::clock::TestClock;
use super::world::{settle, turned_node};
use crate::http::harness::{Answer, TestNode, in_time};

/// 2026-05-28T20:00:00Z.
const NOW: i64 = 1_779_998_400_000;
const SOURCES: usize = 64;

async fn send(node: &TestNode, events: &[Value]) {
    assert_eq!(
        node.post_json("/v1/events", &json!(events)).await.counts(),
        (200, events.len() as u64, 0, 0)
    );
}

fn count(answer: &Answer) -> &Value {
    &answer.body["data"][0]["values"]["count"]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_does_not_answer_fails_the_query_or_is_flagged_and_is_never_zero() {
    let mut node = TestNode::start_with(|config| config.cluster.shards = 16).await;
    // Events are routed by a key that includes the source, so all events of one source go to the
    // same shard.
    let events: Vec<Value> = (0..SOURCES * 3)
        .map(|i| {
            json!({
                "event": "view",
                "event_id": i.to_string(),
                "source": format!("s{}", i % SOURCES)
            })
        })
        .collect();
    send(&node, &events).await;
    let whole = node.get("/v1/query?metric=view&range=1h&group_by=source").await;
    assert_eq!(whole.body["receipt"]["shards"], json!({"asked": 16, "answered": 16}));
    assert_eq!(
        (&whole.body["receipt"]["complete"], whole.body["data"].as_array().map(Vec::len)),
        (&json!(true), Some(SOURCES))
    );
    node.stop().await;
    let shard = node.dir().join("data/shards/5");
    std::fs::create_dir_all(&shard).expect("directory");
    std::fs::write(shard.join("snapshot"), b"damaged").expect("damage");
    node.restart_with(|_| {}).await;

    for query in [
        "metric=view&range=1h",
        "metric=*&range=1h&group_by=source&step=1m",
        "metric=nothing&range=1h",
    ] {
        let refused = node.get(&format!("/v1/query?{query}")).await;
        assert_eq!(refused.problem(), (503, "shard_unavailable"), "{refused:?}");
        let detail = refused.body["detail"].as_str().expect("text");
        assert!(detail.contains("15 of 16") && detail.contains("partial=allow"), "{detail}");
    }
    let partial = node.get("/v1/query?metric=view&range=1h&group_by=source&partial=allow").await;
    let receipt = &partial.body["receipt"];
    assert_eq!(
        (&receipt["complete"], &receipt["shards"]),
        (&json!(false), &json!({"asked": 16, "answered": 15}))
    );
    let rows = partial.body["data"].as_array().expect("rows");
    assert!(
        !rows.is_empty() && rows.len() < SOURCES,
        "{} sources lie in one shard of 16",
        SOURCES - rows.len()
    );
    assert!(rows.iter().all(|row| row["values"]["count"] == 3), "what is there is whole: {rows:?}");
    let sum = node.get("/v1/query?metric=view&range=1h&partial=allow").await;
    assert_eq!(*count(&sum), rows.len() * 3);
    // If the missing shard could contain events, the answer must not report a count of zero.
    let missing = (0..SOURCES)
        .map(|i| format!("s{i}"))
        .find(|s| rows.iter().all(|row| row["group"]["source"] != **s))
        .expect("one is missing");
    let unknown = node
        .get(&format!("/v1/query?metric=view&range=1h&filter=source:{missing}&partial=allow"))
        .await;
    assert_eq!(unknown.body["data"], json!([]), "{unknown:?}");
    let filled = node
        .get(&format!(
            "/v1/query?metric=view&range=5m&step=1m&fill=zero&filter=source:{missing}&\
             partial=allow"
        ))
        .await;
    let values: Vec<&Value> = filled.body["data"]
        .as_array()
        .expect("rows")
        .iter()
        .map(|row| &row["values"]["count"])
        .collect();
    assert!(values.len() >= 5 && values.iter().all(|v| v.is_null()), "{values:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_event_changes_a_closed_window_and_does_not_take_the_watermark_back() {
    let clock = TestClock::at(NOW);
    // Most shards never receive an event; their time must advance nevertheless.
    let node = turned_node(&clock, |_| {}).await;
    let at = |minutes: i64| NOW - HOUR + minutes * MINUTE;
    let event = |id: &str, time: i64| {
        json!({
            "event": "view", "event_id": id, "timestamp": time, "user_id": id
        })
    };
    let ask = async || {
        node.get(&format!("/v1/query?metric=view&agg=count,users&from={}&to={}", at(10), at(11)))
            .await
    };
    // Checks the watermark, and the expected `late_open`: the windows before the watermark that are
    // still open.
    let check = |answer: &Answer, late: Value| {
        let closed_until = clock.now() - 2 * MINUTE;
        assert_eq!(
            answer.body["receipt"]["watermark"],
            rfc3339(closed_until - closed_until.rem_euclid(MINUTE)),
            "{answer:?}"
        );
        assert_eq!(answer.body["receipt"]["late_open"], late, "{answer:?}");
        assert_eq!(
            answer.body["receipt"]["complete"], true,
            "an open window makes nothing incomplete"
        );
    };

    send(&node, &[event("now", NOW)]).await;
    check(&ask().await, Value::Null);
    send(&node, &[event("a", at(10)), event("b", at(10) + 59_999), event("c", at(30))]).await;
    let open = ask().await;
    assert_eq!(count(&open), 2);
    check(&open, json!({"windows": 2, "oldest": rfc3339(at(10))}));
    settle(&node, &clock, 5 * MINUTE).await;
    let closed = ask().await;
    assert_eq!(count(&closed), 2);
    check(&closed, Value::Null);

    send(&node, &[event("late", at(10) + 30_000)]).await;
    let reopened = ask().await;
    assert_eq!(
        (count(&reopened), &reopened.body["data"][0]["values"]["users"]),
        (&json!(3), &json!(3)),
        "{reopened:?}"
    );
    check(&reopened, json!({"windows": 1, "oldest": rfc3339(at(10))}));
    settle(&node, &clock, 3 * HOUR).await;
    let folded = ask().await;
    assert_eq!(count(&folded), 3);
    check(&folded, Value::Null);
    let hour = node.get(&format!("/v1/query?metric=view&from={}&to={}", at(0), at(60))).await;
    assert_eq!(
        (count(&hour), &hour.body["receipt"]["grain"]),
        (&json!(4), &json!("1h")),
        "folded hours have it too"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_is_stated_when_and_only_when_something_was_estimated() {
    /// Up to this many users per window are stored exactly.
    const EXACT_MAX: usize = 1_024;
    let clock = TestClock::at(NOW);
    let node = turned_node(&clock, |_| {}).await;
    let users = |event: &str, count: usize| -> Vec<Value> {
        let one = |i: usize| {
            json!({
                "event": event,
                "event_id": i.to_string(),
                "timestamp": NOW - 10 * MINUTE,
                "user_id": format!("u{i}"),
                "session_id": "one"
            })
        };
        (0..count).map(one).collect()
    };
    send(&node, &users("few", EXACT_MAX)).await;
    send(&node, &users("many", EXACT_MAX + 1)).await;
    settle(&node, &clock, 3 * HOUR).await;
    for (event, true_count, is_exact) in [("few", EXACT_MAX, true), ("many", EXACT_MAX + 1, false)]
    {
        let got = node
            .get(&format!("/v1/query?metric={event}&agg=count,users,sessions,p50&range=1d"))
            .await;
        let error = |label: &str| got.body["receipt"]["error"][label].as_f64();
        assert_eq!(
            (error("users").expect("stated") == 0.0, error("sessions"), error("count")),
            (is_exact, Some(0.0), None),
            "{got:?}"
        );
        assert_eq!(error("p50"), Some(0.01));
        let estimate = got.body["data"][0]["values"]["users"].as_f64().expect("a number");
        let tolerance = error("users").expect("stated") * true_count as f64;
        assert!(
            (estimate - true_count as f64).abs() <= tolerance,
            "{estimate} of {true_count} within {tolerance}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn from_and_to_echo_what_was_read_and_grain_the_coarsest_of_it() {
    let clock = TestClock::at(NOW);
    let node = turned_node(&clock, |_| {}).await;
    send(&node, &[json!({"event": "view", "timestamp": NOW - 90 * MINUTE})]).await;
    let hour = NOW - 2 * HOUR;
    for (from, to, echo_from, echo_to, grain, counted) in [
        (hour + 1, hour + MINUTE + 1, hour, hour + MINUTE, "1m", 0),
        (
            hour + 29 * MINUTE + 1,
            hour + 30 * MINUTE,
            hour + 29 * MINUTE,
            hour + 30 * MINUTE,
            "1m",
            0,
        ),
        (
            hour + 29 * MINUTE + 1,
            hour + 30 * MINUTE + 30_000,
            hour + 29 * MINUTE,
            hour + 31 * MINUTE,
            "1m",
            1,
        ),
        (hour - 30_001, hour + HOUR, hour - MINUTE, hour + HOUR, "1h", 1),
        (NOW - 50 * HOUR, NOW - 1, NOW - 50 * HOUR, NOW, "1d", 1),
    ] {
        let got = node.get(&format!("/v1/query?metric=view&from={from}&to={to}")).await;
        let receipt = &got.body["receipt"];
        assert_eq!(
            (
                receipt["from"].as_str(),
                receipt["to"].as_str(),
                receipt["grain"].as_str(),
                count(&got)
            ),
            (
                Some(rfc3339(echo_from).as_str()),
                Some(rfc3339(echo_to).as_str()),
                Some(grain),
                &json!(counted)
            )
        );
        assert_eq!(receipt["rounded"], (from, to) != (echo_from, echo_to), "{from} to {to}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn freshness_is_the_age_of_what_was_read() {
    let node = TestNode::start().await;
    let clock = SystemClock::new();
    send(&node, &[json!({"event": "view"})]).await;
    let began = clock.monotonic();
    let got = node.get("/v1/query?metric=view&range=1h").await;
    let waited_ms = (clock.monotonic() - began).as_millis() as u64;
    let receipt = &got.body["receipt"];
    let (fresh, took) =
        (receipt["freshness_ms"].as_u64().expect("ms"), receipt["took_ms"].as_u64().expect("ms"));
    assert_eq!(count(&got), 1);
    assert!(
        fresh <= took && took <= waited_ms + 1,
        "read {fresh} ms ago, took {took} ms, waited {waited_ms} ms"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_few_events_are_flushed_within_minutes_and_health_says_when() {
    let clock = TestClock::at(NOW);
    let node = turned_node(&clock, |_| {}).await;
    let health = async || node.get("/health").await.body;
    send(&node, &[json!({"event": "view"}), json!({"event": "view"})]).await;
    let before = health().await;
    assert_eq!((&before["buffered_events"], &before["last_flush"]), (&json!(2), &Value::Null));
    in_time("a snapshot", async {
        while health().await["buffered_events"] != 0 {
            clock.advance(MINUTE);
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    })
    .await;
    let flushed = health().await["last_flush"].as_str().expect("a time").to_owned();
    assert!(flushed > rfc3339(NOW + 4 * MINUTE), "{flushed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_stated_error_grows_where_percentiles_cancel_out() {
    let clock = TestClock::at(NOW);
    let node = turned_node(&clock, |_| {}).await;
    // 99.6 and 101.4 are in one bin, and 101.6 is in the next.
    for (name, minutes_ago, values) in [
        ("a", 2, &[1.0, 99.6, 500.0][..]),
        ("b", 2, &[1.0, 101.4, 500.0]),
        ("c", 2, &[1.0, 101.6, 500.0]),
        ("delay", 2, &[-9.0, -6.0, 4.0, 9.0]),
        ("swing", 3, &[1.0, 101.4, 500.0]),
        ("swing", 2, &[-500.0, -80.0, -1.0]),
    ] {
        let at = NOW - minutes_ago * MINUTE;
        let event = |value| json!({"event": name, "timestamp": at, "value": value});
        send(&node, &values.iter().map(event).collect::<Vec<_>>()).await;
    }
    for (asked, percent) in [
        ("metric=delay&agg=p50", 5.0),
        ("metric=delay&agg=p90", 1.0),
        ("metric=swing&agg=p50&step=1m", 1.0),
        ("metric=swing&agg=p50&step=1m&running=2", 10.0),
        ("formula=p50(a)/p50(b)", 2.0),
        ("formula=p50(b)-p50(a)", 100.0),
        ("formula=(p50(b)-p50(a))*(p50(b)-p50(a))-1", 100.0),
        ("formula=1/(p50(c)-p50(b)-1)", 100.0),
        ("formula=count(a)-count(b)", 0.0),
    ] {
        let got = node.get(&format!("/v1/query?{asked}&range=1h")).await;
        let errors = got.body["receipt"]["error"].as_object().unwrap_or_else(|| panic!("{got:?}"));
        let worst = errors.values().filter_map(Value::as_f64).fold(0.0, f64::max);
        assert_eq!((worst * 100.0).round(), percent, "{asked}: {errors:?}");
    }
}

/// Sends one user's values of `a`, for consecutive minutes. Returns the query for these steps.
async fn send_steps(node: &TestNode, steps: &[&[f64]]) -> String {
    let from = NOW - steps.len() as i64 * MINUTE;
    for (minute, values) in (0_i64..).zip(steps) {
        let at = from + minute * MINUTE;
        let event = |value| json!({"event": "a", "user_id": "u", "timestamp": at, "value": value});
        send(node, &values.iter().map(event).collect::<Vec<_>>()).await;
    }
    format!("/v1/query?from={from}&to={NOW}&step=1m")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_of_a_percentile_is_that_of_the_returned_rows() {
    let clock = TestClock::at(NOW);
    let node = turned_node(&clock, |_| {}).await;
    let steps = send_steps(&node, &[&[-8.0, 9.0], &[-9.0, -4.0, 4.0, 9.0]]).await;
    for asked in [
        "metric=a&agg=p50",
        "metric=a&agg=p50&running=2",
        "metric=a&agg=p50&running=total",
        "formula=2*p50(a)",
    ] {
        for (limit, percent) in [(1, 1.0), (2, 100.0)] {
            let got = node.get(&format!("{steps}&{asked}&order=time&limit={limit}")).await;
            let errors = got.body["receipt"]["error"].as_object().expect("errors");
            let worst = errors.values().filter_map(Value::as_f64).fold(0.0, f64::max);
            assert_eq!((worst * 100.0).round(), percent, "{asked}: {got:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_computed_from_a_sum_that_is_out_of_range() {
    let clock = TestClock::at(NOW);
    let node = turned_node(&clock, |_| {}).await;
    let steps = send_steps(&node, &[&[1e308, 1e308], &[4.0], &[6.0]]).await;
    // `exact` adds this up separately from the other user's values.
    let at = NOW - 3 * MINUTE;
    let other = |n| json!({"event": "a", "user_id": format!("v{n}"), "timestamp": at, "value": 1});
    send(&node, &[1, 2, 3].map(other)).await;
    for (asked, pointer, right) in [
        ("formula=sum(a)-1", "/values/value", [None, Some(3.0), Some(5.0)]),
        ("formula=sum(a)-1&running=total", "/values/value", [None; 3]),
        ("formula=sum(a)-1&running=2", "/values/value", [None, None, Some(4.0)]),
        ("metric=a&agg=avg&running=2", "/values/avg", [None, None, Some(5.0)]),
        ("metric=a&agg=users,sum&exact=1", "/values/sum", [None, Some(4.0), Some(6.0)]),
    ] {
        let got = node.get(&format!("{steps}&{asked}&order=time")).await;
        let rows = got.body["data"].as_array().unwrap_or_else(|| panic!("{got:?}"));
        let values = rows.iter().map(|row| row.pointer(pointer).expect("a value").as_f64());
        assert_eq!(values.collect::<Vec<_>>(), right, "{asked}");
    }
}
