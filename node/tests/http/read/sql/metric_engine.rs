//! SQL answered by the metric engine gives the same result as SQL over files.

use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_node::config::Config;
use tallymesh_protocol::time::{DAY_MS, MINUTE_MS, rfc3339};

use super::{node, rows};
use crate::http::harness::{Answer, TestNode, answer, in_time};
use crate::http::lake::crowded;

/// 2026-01-01T00:00:00Z.
const NEW_YEAR_MS: i64 = 1_767_225_600_000;
const QUESTIONS: usize = 40;

struct Random(u64);

impl Random {
    fn below(&mut self, n: usize) -> usize {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % n
    }

    fn some<'a>(&mut self, of: &[&'a str], most: usize) -> Vec<&'a str> {
        let mut some: Vec<&str> =
            (0..self.below(most + 1)).map(|_| of[self.below(of.len())]).collect();
        some.sort_unstable();
        some.dedup();
        some
    }
}

const KEYS: [&str; 10] = [
    "metric",
    "defined",
    "source",
    "country_code",
    "plan",
    "date_trunc('day', time)",
    "date_trunc('day', time, 'Asia/Kathmandu')",
    "date_bin(interval '6 hours', time)",
    "extract(hour from time)",
    "case when country_code = 'DE' then 'here' else source end",
];
const SUMS: [&str; 15] = [
    "sum(events)",
    "sum(count)",
    "sum(value_count)",
    "sum(value_weight)",
    "sum(sum)",
    "min(min)",
    "max(max)",
    "users(users)",
    "users(sessions)",
    "quantile(value, 0.9)",
    "count(distinct country_code)",
    "max(metric)",
    "max(time)",
    "sum(events) filter (where source = 'web')",
    "sum(case when country_code = 'DE' then events else 0 end) * 2",
];
const CONDITIONS: [&str; 12] = [
    "metric = 'open'",
    "metric in ('open', 'opens', 'gone')",
    "metric = 'nothing'",
    "time >= '2026-01-02T05:30:00Z'",
    "time < '2026-01-03T12:00:00Z'",
    "time > now() - interval '20 years'",
    "country_code <> 'DE'",
    "country_code = 'DE'",
    "(country_code is null or source = 'app')",
    "not defined",
    "extract(dow from time) < 5",
    "plan = 'pro'",
];

fn question(random: &mut Random) -> String {
    let table = ["rollups_1m", "rollups_1h", "rollups_1d"][random.below(3)];
    let (keys, conditions) = (random.some(&KEYS, 3), random.some(&CONDITIONS, 3));
    let mut sums = random.some(&SUMS, 4);
    if sums.is_empty() && keys.is_empty() {
        sums.push("sum(events)");
    }
    let places: Vec<String> = (1..=keys.len()).map(|place| place.to_string()).collect();
    let filter = if conditions.is_empty() {
        String::new()
    } else {
        format!(" where {}", conditions.join(" and "))
    };
    let group =
        if keys.is_empty() { String::new() } else { format!(" group by {}", places.join(", ")) };
    format!(
        "select {} from {table} as t{filter}{group}",
        keys.into_iter().chain(sums).collect::<Vec<_>>().join(", ")
    )
}

fn event(n: i64) -> Value {
    let mut event = json!({"event": if n % 5 == 0 { "buy" } else { "open" }, "event_id": n.to_string(), "user_id": format!("u{}", n % 90),
        "session_id": format!("s{}", n % 200),
        "timestamp": NEW_YEAR_MS + n % 5_000 * 60_000,
        "source": (["web", "app"][n as usize % 2]),
        "properties": {"plan": (["pro", "free"][n as usize / 7 % 2])}});
    if n % 3 > 0 {
        event["country_code"] = json!(["DE", "US"][n as usize % 2]);
    }
    if n % 4 > 0 {
        event["value"] = json!(n % 60);
    }
    if n % 11 == 0 {
        event["weight"] = json!(4);
    }
    event
}

async fn define(node: &TestNode, name: &str) {
    let definition =
        json!({"name": name, "event": ["open"], "dimensions": ["plan", "country_code"]});
    assert!(node.post_json("/v1/definitions", &definition).await.is_ok());
}

/// Runs the query once with the metric engine, if that supports it, and once over files.
async fn both(node: &TestNode, sql: &str) -> [Answer; 2] {
    let asked = async |is_on: bool| {
        node.post_json("/v1/sql", &json!({"query": sql, "settings": {"metric_engine": is_on}}))
            .await
    };
    [in_time(sql, asked(true)).await, in_time(sql, asked(false)).await]
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_metric_engine_answers_is_what_files_say() {
    let changed = |config: &mut Config| {
        crowded(config);
        config.cluster.shards = 2;
    };
    let Some(node) = node(changed).await else { return };
    define(&node, "opens").await;
    define(&node, "gone").await;
    let send = async |events: std::ops::Range<i64>| {
        assert!(node.post_json("/v1/events", &events.map(event).collect()).await.is_ok())
    };
    send(0..4_000).await;
    assert!(answer(node.request(Method::DELETE, "/v1/definitions/gone")).await.is_ok());
    send(4_000..6_000).await;
    // The dimensions of a removed metric keep their names in files that are written afterwards.
    let by_plan = async |metric: &str| {
        let sql =
            format!("select distinct plan from rollups_1d where metric = '{metric}' order by plan");
        both(&node, &sql).await[1].body["rows"].clone()
    };
    let plans = by_plan("opens").await;
    assert!(plans[0][0].is_string(), "{plans}");
    assert_eq!(by_plan("gone").await, plans);

    let (mut random, mut counted) = (Random(7), 0);
    for _ in 0..QUESTIONS {
        let sql = question(&mut random);
        let [engine, files] = both(&node, &sql).await;
        assert!(engine.is_ok() && files.is_ok(), "{sql}: {engine:?}\n{files:?}");
        let sorted = |answer: &Answer| {
            let mut rows: Vec<String> = answer.body["rows"]
                .as_array()
                .expect("rows")
                .iter()
                .map(Value::to_string)
                .collect();
            rows.sort_unstable();
            (answer.body["columns"].to_string(), rows)
        };
        assert_eq!(sorted(&engine), sorted(&files), "{sql}");
        assert_eq!(files.body["receipt"]["counted"], json!([]));
        counted += engine.body["receipt"]["counted"].as_array().map_or(0, Vec::len);
    }
    assert!(counted > QUESTIONS / 4, "{counted} of {QUESTIONS} were answered without files");

    // Counts of single windows and self joins need files.
    for sql in [
        "select count(*) from rollups_1h",
        "select sum(a.events) from rollups_1d a join rollups_1d b using (time, metric)",
    ] {
        let [engine, files] = both(&node, sql).await;
        assert_eq!(
            (&engine.body["rows"], &engine.body["receipt"]["counted"]),
            (&files.body["rows"], &json!([])),
            "{engine:?}"
        );
    }
    let plan = rows(&node, "explain select metric, sum(events) from rollups_1h group by metric")
        .await
        .to_string();
    assert!(
        plan.contains("Counted by the metric engine: ") && !plan.contains("Read rollups"),
        "{plan}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn files_answer_for_dropped_dimensions_and_for_deleted_events_beyond_the_budget() {
    let Some(node) = node(|config| config.cardinality.event_names = 3).await else { return };
    define(&node, "opens").await;
    define(&node, "others").await;
    let open = json!([{"event": "open", "country_code": "DE"}]);
    assert!(node.post_json("/v1/events", &open).await.is_ok());
    let narrower = json!({"name": "opens", "event": ["open"], "dimensions": ["plan"]});
    assert!(node.post_json("/v1/definitions", &narrower).await.is_ok());
    let junk = Vec::from_iter((0..100).map(|n| json!({"event": format!("junk{n}")})));
    assert!(node.post_json("/v1/events", &json!(junk)).await.is_ok());
    let deleted = json!({"from": "2026-01-01", "filter": ["event^=junk"]});
    assert_eq!(node.take_back("/v1/events/delete", deleted).await["events"], 100);
    let mut answers = Vec::new();
    for sql in [
        "select sum(events) from rollups_1h where metric = 'opens' and defined and country_code = 'DE'",
        "select count(*) from events",
    ] {
        answers.push(both(&node, sql).await.map(|answer| answer.body["rows"].clone()));
    }
    assert_eq!(json!(answers), json!([[[[1]], [[1]]], [[[1]], [[1]]]]));
}

#[tokio::test(flavor = "multi_thread")]
async fn events_past_their_time_are_in_no_answer() {
    let Some(node) = node(|_| {}).await else { return };
    let sent = json!([{"event": "open"}, {"event": "debug"}, {"event": "debug"}]);
    assert!(node.post_json("/v1/events", &sent).await.is_ok());
    let by_event = "select event, count(*) from events group by event order by event";
    assert_eq!(rows(&node, by_event).await, json!([["debug", 2], ["open", 1]]));
    node.set(json!({"retention.raw": "0s"})).await;
    assert_eq!(rows(&node, "select count(*) from events").await, json!([[0]]));
}

#[tokio::test(flavor = "multi_thread")]
async fn imported_events_are_counted_at_once_or_the_plan_says_why_not() {
    let Some(node) = node(|_| {}).await else { return };
    let then_ms = node.node().app().now_ms() / MINUTE_MS * MINUTE_MS - 20 * DAY_MS;
    let sent = json!([{"event": "open", "timestamp": then_ms + 30_000}, {"event": "open"}]);
    assert!(node.post_json("/v1/events", &sent).await.is_ok());
    let [engine, _] = both(&node, "select event, count(*) from events group by event").await;
    assert_eq!(
        (&engine.body["rows"], &engine.body["receipt"]["counted"]),
        (&json!([["open", 2]]), &json!(["events"]))
    );

    let since = rfc3339(then_ms + 10_000);
    let sql = format!("explain select count(*) from events where time >= '{since}'");
    let plan = rows(&node, &sql).await.to_string();
    assert!(plan.contains("not by the metric engine: its times are not whole minutes"), "{plan}");
}

#[tokio::test(flavor = "multi_thread")]
async fn events_are_counted_as_files_have_them() {
    let Some(node) = node(|_| {}).await else { return };
    let minute_ms = node.node().app().now_ms() / MINUTE_MS * MINUTE_MS - 2 * MINUTE_MS;
    let at = |second: i64| rfc3339(minute_ms + second * 1_000);
    let sent = json!([
        {
            "event": "buy",
            "user_id": "ada",
            "value": 2,
            "weight": 10,
            "country_code": "DE",
            "timestamp": at(15)
        },
        {"event": "buy", "user_id": "bob", "value": 3, "timestamp": at(40)},
        {"event": "open", "user_id": "ada", "source": "web", "timestamp": at(41)},
    ]);
    assert!(node.post_json("/v1/events", &sent).await.is_ok());
    let same = async |sql: &str| {
        let [engine, files] = both(&node, sql).await;
        assert!(
            engine.is_ok() && engine.body["rows"] == files.body["rows"],
            "{sql}: {engine:?}\n{files:?}"
        );
        engine.body
    };
    let by_event = "select event, count(*), count(distinct country_code) from events group by \
                    event order by event";
    let counted = same(by_event).await;
    assert_eq!(
        (&counted["rows"], &counted["receipt"]["counted"]),
        (&json!([["buy", 2, 1], ["open", 1, 0]]), &json!(["events"]))
    );
    let within =
        format!("select count(*) from events where time between '{}' and '{}'", at(10), at(20));
    assert_eq!(same(&within).await["rows"], json!([[1]]));
    for sql in [
        "select event, sum(value), avg(value), min(value), max(value), count(value) from events \
         group by event order by event",
        "select max(n) from (select event, count(*) as n from events group by event) as by_event",
        "select count(*), sum(value) from events where event = 'nothing'",
        "select country_code, count(*) from events where time >= date_trunc('minute', now() - \
         interval '1 day') group by 1 order by 1",
    ] {
        same(sql).await;
    }

    // When a user is deleted, the counts remain but the events do not.
    assert!(answer(node.request(Method::DELETE, "/v1/users/ada")).await.is_ok());
    in_time("a deletion", async {
        while node.get("/v1/events/deletions").await.body["data"][0]["state"] == "running" {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    })
    .await;
    assert_eq!(same(by_event).await["rows"], json!([["buy", 1, 0]]));
}

#[tokio::test(flavor = "multi_thread")]
async fn rollups_give_the_weighted_average() {
    let Some(node) = node(|_| {}).await else { return };
    let sent = json!([
        {"event": "buy", "source": "web", "value": 10, "weight": 3},
        {"event": "buy", "source": "web", "weight": 5},
        {"event": "buy", "source": "app", "value": 2},
    ]);
    assert!(node.post_json("/v1/events", &sent).await.is_ok());
    for got in both(&node, "select sum(sum) / sum(value_weight) from rollups_1m").await {
        assert_eq!(got.body["rows"][0][0].as_f64(), Some(8.0), "{got:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn quantiles_of_weights_below_one_are_those_of_the_query_api() {
    let Some(node) = node(|_| {}).await else { return };
    let sent: Vec<Value> =
        (1..=100).map(|value| json!({"event": "light", "value": value, "weight": 0.01})).collect();
    assert!(node.post_json("/v1/events", &json!(sent)).await.is_ok());
    let got = node.get("/v1/query?metric=light&agg=p90&range=1h").await;
    let right = got.body["data"][0]["values"]["p90"].as_f64().expect("a number");
    assert!((right / 90.1 - 1.0).abs() <= 0.01, "{right}");
    for got in both(&node, "select quantile(value, 0.9) from rollups_1m").await {
        assert_eq!(got.body["rows"][0][0].as_f64(), Some(right), "{got:?}");
    }
}
