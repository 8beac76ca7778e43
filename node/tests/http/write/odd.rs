//! Unusual but acceptable input: no event is lost, and the answer mentions the problem.

use reqwest::Method;
use reqwest::header::CONTENT_TYPE;
use serde_json::{Value, json};

use crate::http::harness::{Answer, TestNode, answer, gzip, lz4, zstd};

async fn send(node: &TestNode, headers: &[(&str, &str)], body: impl Into<reqwest::Body>) -> Answer {
    let request = headers
        .iter()
        .fold(node.request(Method::POST, "/v1/events"), |r, (name, value)| r.header(*name, *value));
    answer(request.body(body)).await
}

const JSON: (&str, &str) = ("content-type", "application/json");

/// The values of the only row of an answer.
async fn values(node: &TestNode, query: &str) -> Value {
    let got = node.get(&format!("/v1/query?{query}")).await;
    assert!(got.is_ok(), "{query}: {got:?}");
    got.body["data"][0]["values"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_definition_never_makes_an_event_fail() {
    let node = TestNode::start().await;
    let made = node
        .post_json(
            "/v1/definitions",
            &json!({"name": "pages", "event": ["view"], "dimensions": ["url"]}),
        )
        .await;
    assert!(made.status < 300, "{made:?}");
    let url = |length: usize| format!("/?c={}", "x".repeat(length - 4));
    let events: Vec<Value> = [10, 1_024, 1_025, 5_000]
        .map(|length| json!({"event": "view", "properties": {"url": url(length)}}))
        .to_vec();
    assert_eq!(node.post_json("/v1/events", &json!(events)).await.counts(), (200, 4, 0, 0));
    assert_eq!(values(&node, "metric=view&range=1h").await["count"], 4);
    assert_eq!(values(&node, "metric=pages&range=1h").await["count"], 4);
    assert_eq!(values(&node, "metric=pages&range=1h&filter=url:__other__").await["count"], 2);
    assert_eq!(
        values(
            &node,
            &format!("metric=pages&range=1h&filter=url:{}", url(1_024).replace('?', "%3F"))
        )
        .await["count"],
        1
    );
}

/// With many definitions and long texts, the encoded request is much larger than the original.
#[tokio::test(flavor = "multi_thread")]
async fn definitions_make_no_request_too_large() {
    let node = TestNode::start().await;
    for i in 0..6 {
        let definition = json!({
            "name": format!("by_url_{i}"), "event": ["view"], "dimensions": ["url", "referrer"]
        });
        assert!(node.post_json("/v1/definitions", &definition).await.status < 300);
    }
    let pad = "x".repeat(900);
    let lines: String = (0..2_000)
        .map(|i| {
            format!(
                "{{\"event\":\"view\",\"event_id\":\"{i}\",\"properties\":{{\"url\":\"/{i}{pad}\",\
                 \"referrer\":\"/{i}{pad}\"}}}}\n"
            )
        })
        .collect();
    assert_eq!(node.post_ndjson(lines.clone()).await.counts(), (200, 2_000, 0, 0));
    assert_eq!(node.post_ndjson(lines).await.counts(), (200, 0, 2_000, 0));
    assert_eq!(values(&node, "metric=by_url_5&range=1h").await["count"], 2_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_odd_value_costs_itself_and_the_answer_names_the_event() {
    let node = TestNode::start().await;
    let events = [
        r#"{"event":"a","value":2}"#,
        r#"{"event":"a","value":NaN}"#,
        r#"{"event":"a","properties":{"t":"x\ud83c"}}"#,
        r#"{"event":"a","value":"abc"}"#,
        r#"{"event":"a","properties":"{\"plan\":\"pro\"}"}"#,
    ];
    let got = send(&node, &[JSON], format!("[{}]", events.join(","))).await;
    assert_eq!(got.counts(), (200, 5, 0, 0));
    let repaired: Vec<u64> = got.body["repaired"]
        .as_array()
        .expect("a list")
        .iter()
        .filter_map(|r| r["index"].as_u64())
        .collect();
    assert_eq!(repaired, [1, 2, 3, 4]);
    let got = values(&node, "metric=a&range=1h&agg=count,sum").await;
    assert_eq!((&got["count"], &got["sum"]), (&json!(5), &json!(2)));
    let broken =
        send(&node, &[JSON], r#"[{"event":"a"},{"event":"a","value":nil},{"event":"a"}]"#).await;
    assert_eq!(broken.counts(), (200, 2, 0, 1));
    assert_eq!(
        (&broken.body["rejected"][0]["index"], &broken.body["rejected"][0]["code"]),
        (&json!(1), &json!("bad_json"))
    );
    let unsure =
        send(&node, &[JSON], r#"[{"event":"a"},{"event":"a,"value":1},{"event":"a"}]"#).await;
    assert_eq!(unsure.problem(), (400, "bad_json"), "where the second one ends is anybody's guess");
}

#[tokio::test(flavor = "multi_thread")]
async fn numbers_as_text_and_ids_as_numbers_count() {
    let node = TestNode::start().await;
    let definition = json!({"name": "spent", "event": ["a"], "value": "properties.total"});
    assert!(node.post_json("/v1/definitions", &definition).await.status < 300);
    let body = r#"[{"event":"a","value":"19.99","properties":{"total":"5.5"}},{"event":"a","event_id":17,"user_id":12345.0},{"event":"a","event_id":"17","user_id":12345}]"#;
    assert_eq!(send(&node, &[JSON], body).await.counts(), (200, 2, 1, 0));
    let got = values(&node, "metric=a&range=1h&agg=sum,users").await;
    assert_eq!((&got["sum"], &got["users"]), (&json!(19.99), &json!(1)));
    assert_eq!(values(&node, "metric=spent&range=1h&agg=sum").await["sum"], json!(5.5));
}

#[tokio::test(flavor = "multi_thread")]
async fn compressed_bodies_are_known_without_their_header() {
    let node = TestNode::start().await;
    let lines = crate::http::harness::lines(0..3_000);
    for (i, packed) in [gzip(lines.as_bytes()), zstd(lines.as_bytes()), lz4(lines.as_bytes())]
        .into_iter()
        .enumerate()
    {
        let got = send(&node, &[("content-type", "application/x-ndjson")], packed).await;
        assert_eq!(got.counts(), if i == 0 { (200, 3_000, 0, 0) } else { (200, 0, 3_000, 0) });
    }
    let twice =
        send(&node, &[JSON, ("content-encoding", "gzip")], gzip(&gzip(b"{\"event\":\"a\"}"))).await;
    assert!(
        twice.body["detail"].as_str().is_some_and(|said| said.contains("compressed once")),
        "{twice:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn beacons_hold_several_lines() {
    let node = TestNode::start().await;
    let lines = "{\"event\":\"a\"}\n{\"event\":\"a\"}";
    assert_eq!(
        send(&node, &[("content-type", "text/plain;charset=UTF-8")], lines).await.counts(),
        (200, 2, 0, 0)
    );
    assert_eq!(send(&node, &[], lines).await.counts(), (200, 2, 0, 0));
    let json = send(&node, &[JSON], lines).await;
    assert!(
        json.body["detail"].as_str().is_some_and(|said| said.contains("application/x-ndjson")),
        "{json:?}"
    );
    // A file of lines sent with `curl -d`, which removes the line breaks.
    let on_one_line =
        send(&node, &[("content-type", "application/x-ndjson")], lines.replace('\n', "")).await;
    assert!(
        on_one_line.body["rejected"][0]["detail"]
            .as_str()
            .is_some_and(|said| said.contains("--data-binary")),
        "{on_one_line:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn json_counts_under_the_types_that_clients_name_by_habit() {
    let node = TestNode::start().await;
    for kind in [
        "application/x-www-form-urlencoded",
        "application/octet-stream",
        "application/vnd.shop.v2+json",
        "APPLICATION/JSON",
    ] {
        assert_eq!(
            send(&node, &[("content-type", kind)], "{\"event\":\"a\"}").await.counts(),
            (200, 1, 0, 0),
            "{kind}"
        );
    }
    let form =
        send(&node, &[("content-type", "application/x-www-form-urlencoded")], "event=a&value=1")
            .await;
    assert!(
        form.body["detail"]
            .as_str()
            .is_some_and(|said| said.contains("looks like a form: send JSON")),
        "{form:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn cloud_events_come_alone_in_a_batch_or_in_headers() {
    let node = TestNode::start().await;
    let event = |id: &str| {
        json!({
            "specversion": "1.0",
            "type": "signup",
            "source": "/shop",
            "id": id,
            "time": "2026-12-01T10:00:00Z",
            "data": {"user_id": id}
        })
    };
    let one = node
        .request(Method::POST, "/v1/events")
        .header(CONTENT_TYPE, "application/cloudevents+json; charset=utf-8");
    assert_eq!(answer(one.body(event("1").to_string())).await.counts(), (200, 1, 0, 0));
    let batch = node
        .request(Method::POST, "/v1/events")
        .header(CONTENT_TYPE, "application/cloudevents-batch+json");
    assert_eq!(
        answer(batch.body(json!([event("1"), event("2")]).to_string())).await.counts(),
        (200, 1, 1, 0)
    );
    let in_headers = |id: &'static str| {
        [
            JSON,
            ("ce-specversion", "1.0"),
            ("ce-type", "signup"),
            ("ce-source", "/shop"),
            ("ce-id", id),
            ("ce-time", "2026-12-01T10:00:00Z"),
        ]
    };
    assert_eq!(send(&node, &in_headers("2"), r#"{"user_id":"2"}"#).await.counts(), (200, 0, 1, 0));
    assert_eq!(send(&node, &in_headers("3"), r#"{"user_id":"3"}"#).await.counts(), (200, 1, 0, 0));
    assert_eq!(send(&node, &in_headers("4"), "").await.counts(), (200, 1, 0, 0));
    let got = values(
        &node,
        "metric=signup&from=2026-12-01&to=2026-12-02&agg=count,users&filter=source:/shop",
    )
    .await;
    assert_eq!((&got["count"], &got["users"]), (&json!(4), &json!(3)));
}
