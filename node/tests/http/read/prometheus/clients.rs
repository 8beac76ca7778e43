//! Requests that clients send besides queries.

use std::io::Read;

use reqwest::Method;
use reqwest::header::{ACCEPT_ENCODING, CONTENT_ENCODING};
use serde_json::{Value, json};

use super::World;
use crate::http::harness::{TestNode, in_time};

#[tokio::test(flavor = "multi_thread")]
async fn prometheus_has_empty_lists_of_what_is_not_here() {
    let node = TestNode::start().await;
    for (path, field) in [
        ("rules", "groups"),
        ("rules?type=alert", "groups"),
        ("alerts", "alerts"),
        ("query_exemplars?query=a&start=0&end=1", ""),
        ("targets?state=active", "activeTargets"),
        ("alertmanagers", "activeAlertmanagers"),
    ] {
        for method in [Method::GET, Method::POST] {
            let response = node
                .request(method, &format!("/prometheus/api/v1/{path}"))
                .send()
                .await
                .expect("answered");
            let body: Value =
                serde_json::from_str(&response.text().await.expect("text")).expect("JSON");
            let list = if field.is_empty() { &body["data"] } else { &body["data"][field] };
            assert_eq!((&body["status"], list), (&json!("success"), &json!([])), "{path}");
        }
    }
    for path in ["/prometheus/", "/prometheus/-/healthy", "/prometheus/-/ready"] {
        assert!(node.get(path).await.is_ok(), "{path}");
    }
    for path in [
        "/prometheus/api/v1/admin",
        "/prometheus/api/v1/status/none",
        "/prometheus/-/reload",
        "/prometheus",
    ] {
        assert_eq!(node.get(path).await.problem().0, 404, "{path}");
    }
    for (what, field) in [
        ("runtimeinfo", "startTime"),
        ("flags", "query.timeout"),
        ("config", "yaml"),
        ("tsdb", "headStats"),
        ("buildinfo", "version"),
    ] {
        let got = node.get(&format!("/prometheus/api/v1/status/{what}")).await;
        assert!(got.is_ok() && !got.body["data"][field].is_null(), "{what}: {got:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn prometheus_expressions_are_formatted_and_parsed() {
    let node = TestNode::start().await;
    let ask = async |path: &str, query: &str| {
        let form =
            form_urlencoded::Serializer::new(String::new()).append_pair("query", query).finish();
        node.get(&format!("/prometheus/api/v1/{path}?{form}")).await
    };
    assert_eq!(
        ask("format_query", "sum  by(a)(rate( x{b='c'}[5m] ))").await.body["data"],
        "sum by (a) (rate(x{b=\"c\"}[5m]))"
    );
    let tree = ask("parse_query", "sum by (a) (x{b=\"c\"})").await.body["data"].clone();
    assert_eq!(
        (&tree["type"], &tree["op"], &tree["grouping"]),
        (&json!("aggregation"), &json!("sum"), &json!(["a"])),
        "{tree}"
    );
    assert_eq!(tree["expr"]["type"], "vectorSelector");
    for path in ["format_query", "parse_query"] {
        assert_eq!((ask(path, "sum(").await.status, ask(path, "").await.status), (400, 400));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn prometheus_answers_are_compressed_for_who_takes_that() {
    let world = World::start().await;
    let (start, end) = (world.now_ms / 1_000 - 3 * 3_600, world.now_ms / 1_000);
    let path =
        format!("/prometheus/api/v1/query_range?query=page_view&start={start}&end={end}&step=60");
    let plain = world.node.get(&path).await;
    assert!(plain.headers.get(CONTENT_ENCODING).is_none());
    let response = world
        .node
        .request(Method::GET, &path)
        .header(ACCEPT_ENCODING, "gzip")
        .send()
        .await
        .expect("answered");
    assert_eq!(response.headers()[CONTENT_ENCODING], "gzip");
    let bytes = in_time("the answer", response.bytes()).await.expect("whole");
    let mut text = String::new();
    flate2::read::GzDecoder::new(&*bytes).read_to_string(&mut text).expect("gzip");
    assert_eq!(serde_json::from_str::<Value>(&text).expect("JSON"), plain.body);
    assert!(bytes.len() * 5 < text.len(), "{} of {}", bytes.len(), text.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn prometheus_look_ups_know_any_number_of_event_names() {
    let node = TestNode::start_with(|c| {
        let definition = json!({
            "name": "cities",
            "event": ["event_1"],
            "dimensions": ["properties.city", "country_code"]
        });
        c.metrics = vec![serde_json::from_value(definition).expect("valid")];
    })
    .await;
    let event = |i: usize| {
        json!({"event": format!("event_{i}"), "source": if i.is_multiple_of(2) { "web" } else { "api" }, "country_code": if i < 3 { "DE" } else { "US" },
               "properties": {"city": "Ulm"}})
    };
    assert_eq!(
        node.post_json("/v1/events", &json!((0..90).map(event).collect::<Vec<_>>()))
            .await
            .counts()
            .1,
        90
    );
    let data = async |path: &str, selector: &str| {
        let form = form_urlencoded::Serializer::new(String::new())
            .append_pair("match[]", selector)
            .finish();
        let got = node.get(&format!("/prometheus/api/v1/{path}?{form}")).await;
        assert!(got.is_ok() && got.body["warnings"].is_null(), "{path} {selector}: {got:?}");
        got.body["data"].clone()
    };
    assert_eq!(
        data("label/__name__/values", "{country_code=\"DE\"}").await,
        json!(["cities", "event_0", "event_1", "event_2"])
    );
    assert_eq!(data("label/source/values", "{country_code=\"DE\"}").await, json!(["api", "web"]));
    assert_eq!(data("label/city/values", "{country_code=\"DE\"}").await, json!(["Ulm"]));
    assert_eq!(data("label/source/values", "{__name__=~\"event_(1|3)\"}").await, json!(["api"]));
    assert_eq!(
        data("labels", "{country_code=\"DE\"}").await,
        json!(["__name__", "city", "country_code", "source"]),
        "no device has been named"
    );
    assert_eq!(data("labels", "event_5{country_code=\"DE\"}").await, json!([]));
    let series = data("series", "{__name__!=\"\"}").await;
    assert_eq!(series.as_array().map(Vec::len), Some(91));
    assert!(
        series
            .as_array()
            .expect("list")
            .contains(&json!({"__name__": "event_7", "source": "api", "country_code": "US"})),
        "{series}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn prometheus_gives_the_minutes_of_a_range() {
    let world = World::start().await;
    let got = world.query("purchase{__by__=\"\"}[10m]").await;
    assert_eq!(got.body["data"]["resultType"], "matrix", "{got:?}");
    let rows = got.body["data"]["result"].as_array().expect("list");
    assert_eq!((rows.len(), &rows[0]["metric"]["__name__"]), (1, &json!("purchase")));
    let expected: Vec<Value> = (0..10)
        .rev()
        .map(|ago| {
            json!([
                world.now_ms / 1_000 - ago * 60,
                world.within(ago, 1).filter(|e| e.event == "purchase").count().to_string()
            ])
        })
        .collect();
    assert_eq!(rows[0]["values"], json!(expected));
}
