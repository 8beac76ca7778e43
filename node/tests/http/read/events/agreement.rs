//! An answer does not depend on whether counts or raw events give it, nor on where these are.

use serde_json::{Value, json};
use tallymesh_protocol::limits::EVENTS_GROUPS_MAX;
use tallymesh_protocol::time::DAY_MS;

use crate::http::harness::TestNode;

async fn send(node: &TestNode, events: impl IntoIterator<Item = Value>) {
    let lines = Vec::from_iter(events.into_iter().map(|event| event.to_string()));
    for lines in lines.chunks(5_000) {
        assert_eq!(node.post_ndjson(lines.join("\n")).await.status, 200);
    }
}

/// The page and the first value of each row.
async fn rows(node: &TestNode, query: &str) -> Value {
    let answer = node.get(&format!("/v1/query?range=1h&{query}")).await;
    assert!(answer.is_ok(), "{query}: {answer:?}");
    let row = |row: &Value| {
        json!([row["group"]["page"], row["values"].as_object().and_then(|all| all.values().next())])
    };
    answer.body["data"].as_array().expect("rows").iter().map(row).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_top_pages_are_found_among_more_than_fit_into_an_answer() {
    let node = TestNode::start_with(|config| config.cluster.shards = 1).await;
    let view = |page: &str, value: u32| json!({"event": "view", "page": page, "value": value});
    // Whichever end is read first, the other one comes too late for a group.
    send(&node, vec![view("old", 1); 30]).await;
    send(&node, [view("old and dear", 900)]).await;
    send(&node, (0..EVENTS_GROUPS_MAX + 100).map(|n| view(&n.to_string(), 1))).await;
    send(&node, [view("new and dear", 800)]).await;
    send(&node, vec![view("new", 1); 20]).await;
    let top = "metric=view&group_by=page&top=2&order=-value";
    assert_eq!(rows(&node, top).await, json!([["old", 30], ["new", 20], ["Other", 50_102]]));
    let by_sum = json!([["old and dear", 900], ["new and dear", 800], ["Other", 50_150]]);
    assert_eq!(rows(&node, &format!("{top}&agg=sum")).await, by_sum);
    let receipt = &node.get(&format!("/v1/query?range=1h&{top}")).await.body["receipt"];
    assert!(receipt["other_share"].as_f64() > Some(0.0), "not all were ranked: {receipt}");
    // Both parts count the same events of these pages, but the first has no group for some.
    let formula = "formula=view-view{page:0|50099}&name=a&group_by=page&order=value&limit=1";
    assert_eq!(rows(&node, formula).await[0][1], 0, "an unknown count is not 0");
    let largest = rows(&node, &formula.replace("=value", "=-value")).await;
    assert_eq!(
        largest[0][0], "__other__",
        "the second part has all its groups, so it knows its zeros"
    );
    let exact = "metric=view&group_by=page&agg=count,users&exact=1&order=-value&limit=2";
    assert_eq!(rows(&node, exact).await, json!([["old", 30], ["new", 20]]));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_of_one_millisecond_is_the_greatest_before_and_after_a_deletion() {
    let node = TestNode::start_with(|_| {}).await;
    let now_ms = node.node().app().now_ms();
    let event = |n: u32| {
        let source = (n % 3).to_string();
        json!({"event": "level", "timestamp": now_ms - 1, "value": n * 37 % 100, "source": source, "k": 1})
    };
    send(&node, (0..100).map(event)).await;
    send(&node, [json!({"event": "level", "timestamp": now_ms - 2, "value": 500, "k": 2})]).await;
    let check = async || {
        for query in ["metric=level&agg=last", "metric=level&agg=last&filter=k:1|2"] {
            assert_eq!(rows(&node, query).await, json!([[null, 99]]), "{query}");
        }
    };
    check().await;
    let which = json!({"event": "level", "from": (now_ms - DAY_MS).to_string(), "filter": ["k:2"]});
    assert_eq!(node.take_back("/v1/events/delete", which).await["state"], "done");
    check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_property_that_is_rare_or_comes_from_a_definition_is_no_mistake() {
    let node = TestNode::start_with(|_| {}).await;
    let sales = json!({"name": "sales", "event": ["buy"], "value": "properties.amount", "filter": ["!event_id:a"]});
    assert!(node.post_json("/v1/definitions", &sales).await.status < 300);
    let earlier_ms = node.node().app().now_ms() - 3 * DAY_MS;
    send(&node, [json!({"event": "buy", "coupon": "x", "timestamp": earlier_ms})]).await;
    send(&node, [json!({"event": "buy", "event_id": "a", "page": "cart"})]).await;
    assert_eq!(rows(&node, "metric=buy&filter=coupon:x").await, json!([[null, 0]]));
    assert_eq!(rows(&node, "metric=sales").await, json!([[null, 1]]));
    assert_eq!(rows(&node, "metric=sales&group_by=page").await, json!([["cart", 1]]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_path_into_an_object_is_explained_and_the_object_is_not_suggested() {
    let node = TestNode::start_with(|_| {}).await;
    send(&node, [json!({"event": "buy", "properties": {"cart": {"n": 2}}})]).await;
    for (name, why) in [("cart.n", "read `cart.n` with SQL"), ("carts", "has `carts`")] {
        let path = format!("/v1/query?metric=buy&range=1h&group_by=properties.{name}");
        let problem = node.get(&path).await.body;
        assert!(problem["detail"].to_string().contains(why), "{problem}");
        assert!(problem["did_you_mean"].is_null(), "{problem}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn people_by_too_many_pages_are_incomplete_but_only_for_the_time_that_has_them() {
    let node = TestNode::start_with(|config| config.cluster.shards = 1).await;
    let now_ms = node.node().app().now_ms();
    let view = |page: String, ms| json!({"event": "view", "page": page, "user_id": "ada", "timestamp": ms});
    send(&node, (0..=EVENTS_GROUPS_MAX).map(|n| view(n.to_string(), now_ms - 3 * DAY_MS))).await;
    send(&node, [view("today".to_owned(), now_ms)]).await;
    let query = "metric=view&agg=people&group_by=page&limit=2";
    let week = node.get(&format!("/v1/query?range=7d&{query}")).await.body;
    assert_eq!(week["receipt"]["complete"], false, "{week}");
    assert_eq!(rows(&node, query).await, json!([["today", 1]]));
}
