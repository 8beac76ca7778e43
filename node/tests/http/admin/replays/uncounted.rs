//! Receipts name the times that a metric has not counted, until a replay has.

use super::*;

/// What the receipt of a query lists as not counted; null if it is complete.
async fn uncounted(node: &TestNode, question: &str) -> Value {
    let got = node.get(&format!("/v1/query?cache=on&{question}")).await;
    let receipt = &got.body["receipt"];
    assert_eq!(receipt["complete"], receipt["uncounted"].is_null(), "{got:?}");
    receipt["uncounted"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn receipts_name_the_days_that_a_metric_has_not_counted_until_they_are_replayed() {
    let mut node = TestNode::start_with(|config| {
        (config.retention.raw, config.retention.day) = (Keep::For(Period::ZERO), Keep::Forever);
    })
    .await;
    let today_ms = Grain::Day.floor(node.node().app().now_ms());
    let ago = |days: i64| today_ms - days * DAY_MS;
    let early = json!({"name": "early", "event": ["buy"], "filter": ["plan:pro"]});
    assert!(node.post_json("/v1/definitions", &early).await.is_ok());
    until_surveyed(&node).await;
    buy_at(&node, ago(9)).await;
    node.set(json!({"retention.raw": "30d"})).await;
    for days in [5, 5_000, 10_000] {
        buy_at(&node, ago(days)).await;
    }
    let sales = json!({"name": "sales", "event": ["buy"]});
    assert!(node.post_json("/v1/definitions", &sales).await.is_ok());
    until_surveyed(&node).await;
    buy_at(&node, ago(2)).await;

    let lacks = |from, to| {
        let (from, to) = (rfc3339(ago(from)), rfc3339(ago(to)));
        let backfill = "tallymesh replay --metric sales";
        json!([{"metric": "sales", "from": from, "to": to, "backfill": backfill}])
    };
    assert_eq!(uncounted(&node, "metric=sales&range=30d").await, lacks(9, 4));
    assert_eq!(uncounted(&node, "formula=sales/buy&range=30d").await, lacks(9, 4));
    // A replay reaches these days only with a range, and not all of them at once.
    for (asked, first) in [(6_000, 5_000), (10_000, 4_999 + 4_096)] {
        let [asked, from, to] = [asked, first, 4_999].map(|days| rfc3339(ago(days)));
        let old = uncounted(&node, &format!("metric=sales&from={asked}&to={to}")).await;
        let backfill = format!("tallymesh replay --metric sales --from {from} --to {to}");
        assert_eq!(old[0]["backfill"], backfill);
    }
    for whole in ["metric=sales&range=3d", "metric=early&range=30d", "metric=buy&range=30d"] {
        assert_eq!(uncounted(&node, whole).await, Value::Null, "{whole}");
    }

    let replay = json!({"metric": "sales", "from": rfc3339(ago(20))});
    assert!(node.post_json("/v1/replays", &replay).await.is_ok());
    assert_eq!(until_done(&node, "sales").await["state"], "done");
    assert!(answer(node.request(Method::DELETE, "/v1/replays/sales")).await.is_ok());
    for _ in 0..2 {
        assert_eq!(uncounted(&node, "metric=sales&range=30d").await, lacks(9, 8));
        assert_eq!(uncounted(&node, "metric=sales&range=7d").await, Value::Null);
        node.restart_with(|_| {}).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn days_whose_counts_expired_are_uncounted_unless_raw_events_can_tell() {
    let node = TestNode::start().await;
    node.set(json!({"retention.metrics": r#"{ buy = { day = "7d", raw = "2d" } }"#})).await;
    let today_ms = Grain::Day.floor(node.node().app().now_ms());
    let define = async |name: &str| {
        let metric = json!({"name": name, "event": ["buy"]});
        assert!(node.post_json("/v1/definitions", &metric).await.is_ok());
        until_surveyed(&node).await;
        uncounted(&node, &format!("metric={name}&range=200d")).await
    };
    let replay = async |name: &str| {
        let replay = json!({"metric": name, "from": rfc3339(today_ms - 300 * DAY_MS)});
        assert!(node.post_json("/v1/replays", &replay).await.is_ok());
        assert_eq!(until_done(&node, name).await["state"], "done");
        uncounted(&node, &format!("metric={name}&range=200d")).await
    };
    assert_eq!(define("fresh").await, Value::Null);

    buy_at(&node, today_ms - 100 * DAY_MS).await;
    assert_eq!(define("imported").await[0]["from"], rfc3339(today_ms - 100 * DAY_MS));
    assert_eq!(replay("imported").await, Value::Null);
    let by_plan = node.get("/v1/query?metric=buy&group_by=plan&range=5d").await.body;
    assert_eq!(by_plan["receipt"]["complete"], true, "empty shards lack nothing: {by_plan}");

    node.set(json!({"retention.raw": "0s", "retention.metrics": r#"{ buy = { day = "7d" } }"#}))
        .await;
    node.set(json!({"retention.raw": "30d"})).await;
    let (first, week) = (rfc3339(today_ms - 199 * DAY_MS), rfc3339(today_ms - 6 * DAY_MS));
    for lacks in [define("late").await, replay("late").await] {
        assert!(lacks[0]["from"].as_str() <= Some(&first) && lacks[0]["to"] == week, "{lacks}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn promql_and_trials_of_alerts_warn_of_time_that_a_metric_has_not_counted() {
    let node = TestNode::start().await;
    buy_at(&node, node.node().app().now_ms() - 3 * DAY_MS).await;
    let sales = json!({"name": "sales", "event": ["buy"]});
    assert!(node.post_json("/v1/definitions", &sales).await.is_ok());
    until_surveyed(&node).await;
    for (range, is_low) in [("4d", true), ("1h", false)] {
        let path = format!("/prometheus/api/v1/query?query=sum(increase(sales[{range}]))");
        let trial = json!({"rule": {"query": {"metric": "sales"}, "when": "> 5"}, "range": range});
        for got in [node.get(&path).await, node.post_json("/v1/alerts/test", &trial).await] {
            let warns = got.body["warnings"].to_string().contains("replay --metric sales");
            assert!(got.is_ok() && warns == is_low, "{range}: {got:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_metric_that_the_configuration_adds_counts_from_after_the_last_earlier_event() {
    let mut node = TestNode::start().await;
    let ahead_ms = Grain::Minute.floor(node.node().app().now_ms()) + 4 * MINUTE_MS;
    buy_at(&node, ahead_ms).await;
    let metric = serde_json::from_value(json!({"name": "käufe", "event": ["buy"]}));
    node.restart_with(|config| config.metrics = vec![metric.expect("a metric")]).await;
    until_surveyed(&node).await;
    let [from, to] = [ahead_ms - DAY_MS, ahead_ms + DAY_MS].map(rfc3339);
    let question = format!("metric=käufe&from={from}&to={to}");
    let lacks = uncounted(&node, &question).await;
    assert_eq!(lacks[0]["to"], rfc3339(ahead_ms + MINUTE_MS));

    let table = node.request(Method::GET, &format!("/v1/query?format=csv&{question}"));
    let table = table.send().await.expect("answers");
    let receipt = table.headers()["tallymesh-receipt"].to_str().expect("ASCII");
    assert_eq!(serde_json::from_str::<Value>(receipt).expect("JSON")["uncounted"], lacks);
}
