//! An answer does not depend on whether counts or raw events give it, nor on where these are.

use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_protocol::limits::EVENTS_GROUPS_MAX;
use tallymesh_protocol::time::DAY_MS;

use crate::http::admin::replays::until_done;
use crate::http::harness::{TestNode, answer};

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
async fn ids_of_events_are_refused_where_they_would_count_as_missing() {
    let node = TestNode::start().await;
    send(&node, [json!({"event": "view", "event_id": "1"})]).await;
    for asked in ["group_by=event_id", "agg=unique(event_id)"] {
        let answer = node.get(&format!("/v1/query?metric=view&range=1h&{asked}")).await;
        assert!(answer.body.to_string().contains("can only be used in filters"), "{answer:?}");
    }
    assert_eq!(rows(&node, "metric=view&filter=event_id:1").await, json!([[null, 1]]));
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

#[tokio::test(flavor = "multi_thread")]
async fn a_metric_that_has_no_room_for_long_texts_does_not_change_what_filters_find() {
    let node = TestNode::start().await;
    let (ms, long) = (node.node().app().now_ms() - 600_000, format!("/cart?{}", "x".repeat(1_100)));
    let view =
        |page: &str, plan| json!({"event": "view", "timestamp": ms, "page": page, "plan": plan});
    send(&node, [view("/", "pro"), view("/", "free"), view(&long, "pro")]).await;
    let is_long = format!("page:{long}");
    let cases = [("page^=/cart", 1), ("!page^=/cart", 2), (&is_long, 1), ("!page:/", 1)];
    let check = async || {
        for (filter, count) in cases {
            let query = format!("metric=view&cache=off&filter={filter}");
            assert_eq!(rows(&node, &query).await, json!([[null, count]]), "{filter}");
        }
    };
    check().await;
    let keep = "/v1/query/keep?metric=view&range=1h&group_by=page,plan&as=views";
    assert!(answer(node.request(Method::POST, keep)).await.is_ok());
    until_done(&node, "views").await;
    check().await;
    for (filter, count, share) in
        [("!page^=/cart", 2, 1.0 / 3.0), ("page^=/,plan:free", 1, 0.0), ("!page:/", 1, 0.0)]
    {
        let got = node.get(&format!("/v1/query?range=1h&metric=views&filter={filter}")).await.body;
        assert_eq!(got["data"][0]["values"]["count"], count, "{filter}");
        assert_eq!(got["receipt"]["other_share"].as_f64(), Some(share), "{filter}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kept_question_still_finds_rare_long_texts_and_values_of_another_spelling() {
    let node = TestNode::start().await;
    let (ms, long) = (node.node().app().now_ms() - 600_000, format!("/app?{}", "x".repeat(1_100)));
    let view = |page: &str, user| json!({"event": "view", "timestamp": ms, "page": page, "user_id": user, "value": 9.9});
    send(&node, vec![view("/app", "ada"); 200].into_iter().chain([view(&long, "bob")])).await;
    for (query, name) in [("group_by=page", "pages"), ("filter=value:9.90", "prices")] {
        let keep = format!("/v1/query/keep?metric=view&range=1h&agg=count,users&{query}&as={name}");
        assert!(answer(node.request(Method::POST, &keep)).await.is_ok());
        until_done(&node, name).await;
    }
    assert_eq!(rows(&node, "metric=view&agg=users&filter=page^=/app").await, json!([[null, 2]]));
    assert_eq!(rows(&node, "metric=prices&filter=value:9.90").await, json!([[null, 201]]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_property_with_the_name_of_a_field_is_pointed_out() {
    let node = TestNode::start().await;
    let properties = json!({"country": "US", "device": "phone", "user_id": "ada", "page": "/"});
    send(&node, [json!({"event": "view", "properties": properties})]).await;
    send(&node, [json!({"event": "buy", "country": "DE", "properties": properties})]).await;
    send(&node, [json!({"event": "call"})]).await;
    for (query, meant) in [
        ("filter=country:US", "properties.country"),
        ("group_by=device", "properties.device"),
        ("group_by=page,country", "properties.country"),
        ("group_by=user_id", "properties.user_id"),
    ] {
        let got = node.get(&format!("/v1/query?metric=view&range=1h&{query}")).await;
        assert_eq!((got.status, got.body["did_you_mean"].as_str()), (422, Some(meant)), "{got:?}");
    }
    for (query, count) in [
        ("metric=view&filter=properties.country:US", 1),
        ("metric=view&group_by=country_code", 1),
        ("metric=buy&filter=country:US", 0),
        ("metric=call&group_by=country", 1),
    ] {
        assert_eq!(rows(&node, query).await, json!([[null, count]]), "{query}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_that_is_refused_for_a_typo_cannot_be_kept_either() {
    let node = TestNode::start().await;
    send(&node, [json!({"event": "buy", "plan": "pro", "amount": 5})]).await;
    let keep = async |query: &str| {
        let path = format!("/v1/query/keep?metric=buy&range=1h&{query}");
        answer(node.request(Method::POST, &path)).await
    };
    for (query, meant) in [
        ("group_by=paln", "plan"),
        ("filter=paln:pro", "plan"),
        ("group_by=plan&agg=sum(amuont)", "amount"),
    ] {
        let got = keep(query).await;
        assert_eq!((got.status, got.body["did_you_mean"].as_str()), (422, Some(meant)), "{got:?}");
    }
    assert_eq!(keep("group_by=plan&filter=event_id:42").await.problem(), (422, "bad_parameter"));
    assert!(keep("group_by=plan&filter=!internal:true").await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn no_two_columns_of_csv_have_one_name() {
    let node = TestNode::start().await;
    send(&node, [json!({"event": "race", "properties": {"time": "9.58", "count": 8, "lane": 4}})])
        .await;
    let path = "/v1/query?metric=race&range=1h&step=1h&group_by=time,lane,count&format=csv";
    let csv = node.request(Method::GET, path).send().await.expect("answered").text().await;
    let csv = csv.expect("a text");
    assert_eq!(csv.lines().next(), Some("time,properties.time,lane,properties.count,count"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exact_count_has_every_minute_of_a_day() {
    let node = TestNode::start_with(|config| config.cluster.shards = 1).await;
    let now_ms = node.node().app().now_ms();
    let view = |ago| json!({"event": "view", "user_id": "ada", "timestamp": now_ms - ago * 60_000});
    send(&node, (0..1_400i64).map(view)).await;
    let got = node.get("/v1/query?metric=view&agg=users&exact=1&step=1m&range=24h").await.body;
    assert_eq!(got["data"].as_array().map(Vec::len), Some(1_400), "{}", got["receipt"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_aggregate_is_about_the_field_that_it_names() {
    let node = TestNode::start().await;
    send(&node, [1, 2, 3].map(|value| json!({"event": "buy", "user_id": "ada", "value": value})))
        .await;
    for (agg, value) in [("users(value)", 3), ("users(user_id)", 1), ("sum(value)", 6)] {
        assert_eq!(rows(&node, &format!("metric=buy&agg={agg}")).await, json!([[null, value]]));
    }
    assert_eq!(rows(&node, "metric=buy&agg=max(user_id)").await, json!([[null, null]]));
}
