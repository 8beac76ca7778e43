//! A value at a given time does not depend on the time range of the query.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tallymesh_node::config::units::{Keep, Period};
use tallymesh_protocol::time::{DAY_MS, HOUR_MS, MINUTE_MS};

use super::{World, number};
use crate::http::harness::{Answer, TestNode};

/// Values by labels.
fn vector(got: &Answer, value: impl Fn(&Value) -> Option<Value>) -> BTreeMap<String, Value> {
    assert!(got.is_ok(), "{got:?}");
    let rows = got.body["data"]["result"].as_array().expect("list").iter();
    rows.filter_map(|row| Some((row["metric"].to_string(), value(row)?))).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn prometheus_values_do_not_depend_on_the_time_shown() {
    let world = World::start().await;
    let end = world.now_ms / 1_000;
    for expression in [
        "avg(rate(purchase[1m]))",
        "count(increase(purchase[1m]))",
        "min(increase(page_view[1m]))",
        "bottomk(2, sum by (country_code) (increase(purchase[1m])))",
        "sum by (country_code) (increase(purchase[1m])) == 0",
        "sum by (source) (increase(purchase[1m])) / sum by (source) (increase(page_view[1m]))",
        "count(sum_over_time(purchase[1m]))",
        "count(increase(purchase{__agg__=\"users\",__by__=\"country_code,source\"}[1m]))",
        "avg(increase({__name__=\"*\",__by__=\"event\"}[1m]))",
        "topk(1, purchase{__by__=\"source\"} offset 3m)",
        "count(page_view{source=\"api\"} < 2)",
    ] {
        for time in [end, end - 4 * 60, end - 11 * 60] {
            let alone =
                world.ask("query", &[("query", expression), ("time", &time.to_string())]).await;
            let alone = vector(&alone, |row| Some(row["value"][1].clone()));
            for minutes in [0, 5, 60, 180] {
                let (start, last) = ((time - minutes * 60).to_string(), time.to_string());
                // The step equals the lookback of a plain selector.
                let got = world
                    .ask(
                        "query_range",
                        &[
                            ("query", expression),
                            ("start", &start),
                            ("end", &last),
                            ("step", "300"),
                        ],
                    )
                    .await;
                let then = |row: &Value| {
                    row["values"]
                        .as_array()?
                        .iter()
                        .find(|point| point[0] == time)
                        .map(|point| point[1].clone())
                };
                assert_eq!(
                    vector(&got, then),
                    alone,
                    "{expression} at {time}, over {minutes} minutes"
                );
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn prometheus_alerts_on_silence_see_who_is_silent() {
    let node = TestNode::start().await;
    let now_ms = node.machine.clock.wall_ms();
    let ago = [("DE", 90_000), ("US", HOUR_MS), ("FR", 3 * DAY_MS), ("JP", 20 * DAY_MS)];
    let event = |(country, ago_ms): (&str, i64)| {
        json!({
            "event": "purchase",
            "timestamp": now_ms - ago_ms,
            "country_code": country,
            "user_id": 1,
            "value": 2
        })
    };
    assert_eq!(node.post_json("/v1/events", &json!(ago.map(event))).await.counts().1, 4);
    for expression in [
        "sum by (country_code) (increase(purchase[5m])) == 0",
        "sum by (country_code) (purchase) == 0",
        "sum by (country_code) (sum_over_time(purchase[5m])) == 0",
        "increase(purchase{__agg__=\"users\",__by__=\"country_code\"}[5m]) == 0",
        "sum by (country_code) (increase(purchase{country_code!=\"DE\"}[5m])) < 1",
    ] {
        let form = form_urlencoded::Serializer::new(String::new())
            .append_pair("query", expression)
            .finish();
        let got = node.get(&format!("/prometheus/api/v1/query?{form}")).await;
        let rows = got.body["data"]["result"].as_array().unwrap_or_else(|| panic!("{got:?}"));
        let silent: Vec<(&str, f64)> = rows
            .iter()
            .map(|r| {
                (r["metric"]["country_code"].as_str().expect("a country"), number(&r["value"][1]))
            })
            .collect();
        assert_eq!(
            silent,
            [("FR", 0.0), ("US", 0.0)],
            "{expression}: not DE, which bought, nor JP, which left"
        );
    }
    // No traffic must give no value, not the upper limit.
    let clamped = "clamp_max(sum(increase(refund{country_code=\"XX\"}[5m])) / \
                   sum(increase(purchase{country_code=\"XX\"}[5m])), 1)";
    let form = form_urlencoded::Serializer::new(String::new())
        .append_pair("query", &clamped.replace("refund", "purchase"))
        .finish();
    assert_eq!(
        node.get(&format!("/prometheus/api/v1/query?{form}")).await.body["data"]["result"][0]["value"]
            [1],
        "NaN"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_short_retention_of_another_metric_does_not_widen_a_range() {
    let node = TestNode::start().await;
    let then_ms = (node.machine.clock.wall_ms() / DAY_MS - 40) * DAY_MS;
    let events = [1, 5].map(|hour| json!({"event": "buy", "timestamp": then_ms + hour * HOUR_MS}));
    assert_eq!(node.post_json("/v1/events", &json!(events)).await.counts().1, 2);
    node.set(json!({"retention.metrics": r#"{ debug = { day = "30d" } }"#})).await;
    let time = (then_ms + 2 * HOUR_MS) / 1_000;
    let path = format!("/prometheus/api/v1/query?query=sum(increase(buy%5B2h%5D))&time={time}");
    let got = node.get(&path).await.body;
    assert_eq!(number(&got["data"]["result"][0]["value"][1]), 1.0, "{got}");
    assert!(got["warnings"].is_null(), "{got}");
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_days_are_a_gap_in_a_range_query() {
    let node = TestNode::start().await;
    let today_ms = node.machine.clock.wall_ms() / DAY_MS * DAY_MS;
    let events = [("buy", 40), ("debug", 2)]
        .map(|(event, days)| json!({"event": event, "timestamp": today_ms - days * DAY_MS}));
    assert_eq!(node.post_json("/v1/events", &json!(events)).await.counts().1, 2);
    node.set(json!({"retention.metrics": r#"{ debug = { day = "25d" } }"#})).await;
    // Five points, each for the ten days before it. Those of the third have expired in part.
    let [start, end] = [40, 0].map(|days| ((today_ms - days * DAY_MS) / 1_000).to_string());
    for (query, expected) in [
        ("sum(debug)", &[0.0, 0.0, 1.0][..]),
        ("sum(buy)", &[0.0, 1.0, 0.0, 0.0, 0.0][..]),
        ("sum({__name__=\"*\"})", &[1.0, 0.0, 0.0, 1.0][..]),
    ] {
        let pairs = [("query", query), ("start", &*start), ("end", &*end), ("step", "10d")];
        let form = form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
        let got = node.get(&format!("/prometheus/api/v1/query_range?{form}")).await.body;
        let points = got["data"]["result"][0]["values"].as_array().expect("points");
        let values: Vec<f64> = points.iter().map(|point| number(&point[1])).collect();
        assert_eq!(values, expected, "{query}: {got}");
        let is_warned = got["warnings"].to_string().contains("before the data that is kept");
        assert_eq!(is_warned, query != "sum(buy)", "{query}: {got}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn prometheus_ranges_of_any_length_are_answered() {
    // Only hours are kept for the longer ranges.
    let node = TestNode::start_with(|c| c.retention.minute = Keep::For(Period::days(90))).await;
    let now_ms = node.machine.clock.wall_ms();
    // One event every ten days, at the start of an hour.
    let times: Vec<i64> = (0..40)
        .map(|i| (now_ms - i * 10 * DAY_MS - 2 * HOUR_MS).div_euclid(HOUR_MS) * HOUR_MS + MINUTE_MS)
        .collect();
    let events: Vec<Value> =
        times.iter().map(|at| json!({"event": "visit", "timestamp": at})).collect();
    assert_eq!(node.post_json("/v1/events", &json!(events)).await.counts().1, 40);
    let ask = async |path: &str, pairs: &[(&str, &str)]| {
        let form = form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
        let got = node.get(&format!("/prometheus/api/v1/{path}?{form}")).await;
        assert!(got.is_ok(), "{pairs:?}: {got:?}");
        got.body
    };
    // Half past the hour, because at a full hour nothing would have to be rounded.
    let half_past_ms = (now_ms - HOUR_MS / 2).div_euclid(HOUR_MS) * HOUR_MS + HOUR_MS / 2;
    let half_past = (half_past_ms / 1_000).to_string();
    for days in [90, 180, 365] {
        let back = days - 1;
        let query = format!("sum(increase(visit[{back}d]))");
        let got = ask("query", &[("query", &query), ("time", &half_past)]).await;
        let expected = times.iter().filter(|at| **at >= half_past_ms - back * DAY_MS).count();
        assert_eq!(number(&got["data"]["result"][0]["value"][1]), expected as f64, "{days} days");
        assert_eq!(got["infos"].is_array(), days > 90, "what is rounded is told: {}", got["infos"]);
        for (zone_ms, step_ms) in
            [(0, 2 * HOUR_MS), (HOUR_MS / 2, 2 * HOUR_MS), (HOUR_MS / 4, 6 * HOUR_MS)]
        {
            let aligned =
                |at_ms: i64| ((at_ms + zone_ms).div_euclid(step_ms) * step_ms - zone_ms) / 1_000;
            let (start, end, step) =
                (aligned(now_ms - days * DAY_MS), aligned(now_ms), (step_ms / 1_000).to_string());
            let (first, last) = (start.to_string(), end.to_string());
            let times_of =
                |query| [("query", query), ("start", &*first), ("end", &*last), ("step", &*step)];
            let rate_interval = format!("sum(rate(visit[{}s]))", step_ms / 1_000 + 15);
            let line = ask("query_range", &times_of(&rate_interval)).await;
            let points =
                line["data"]["result"][0]["values"].as_array().expect("points").len() as i64;
            assert_eq!(
                points,
                (end - start) / (step_ms / 1_000) + 1,
                "{days} days, {zone_ms} {step_ms}"
            );
            let bars = ask("query_range", &times_of("sum(visit)")).await;
            let sum: f64 = bars["data"]["result"][0]["values"]
                .as_array()
                .expect("points")
                .iter()
                .map(|p| number(&p[1]))
                .sum();
            let expected = times
                .iter()
                .filter(|at| (start * 1_000 - step_ms..end * 1_000).contains(*at))
                .count();
            assert_eq!(
                sum, expected as f64,
                "{days} days, {zone_ms} {step_ms}: each event is in one bar"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn short_ranges_over_expired_minutes_count_each_event_once_or_warn() {
    let node = TestNode::start_with(|c| c.retention.minute = Keep::For(Period::days(7))).await;
    let day_ms = (node.machine.clock.wall_ms().div_euclid(DAY_MS) - 10) * DAY_MS;
    let event = |at: i64| json!({"event": "buy", "timestamp": day_ms + at * 5 * MINUTE_MS});
    let events = Vec::from_iter((0..288).map(event));
    assert_eq!(node.post_json("/v1/events", &json!(events)).await.counts().1, 288);
    let (start, end) = (day_ms / 1_000, (day_ms + DAY_MS) / 1_000);
    for (query, step, total, warns) in [
        ("increase(buy[5m])", 300, Some(288.0), true),
        ("count_over_time(buy[30m])", 1_800, Some(288.0), true),
        ("increase(buy[1h])", 3_600, Some(288.0), false),
        ("increase(buy[10m])", 300, None, true),
        ("increase(buy[5m])", 3_600, None, true),
        ("rate(buy[5m])", 300, None, false),
    ] {
        let times = format!("start={}&end={end}&step={step}", start + step);
        let got =
            node.get(&format!("/prometheus/api/v1/query_range?query=sum({query})&{times}")).await;
        let points = got.body["data"]["result"][0]["values"].as_array().expect("points");
        let sum: f64 = points.iter().map(|point| number(&point[1])).sum();
        assert!(total.is_none_or(|total| total == sum), "{query}: {sum}");
        assert_eq!(got.body["warnings"].is_array(), warns, "{query}: {}", got.body["warnings"]);
    }
}
