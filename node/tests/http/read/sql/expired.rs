//! SQL tells its clients when they ask for a period of which rows have expired.

use serde_json::json;
use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::Period;
use tallymesh_protocol::time::DAY_MS;

use super::{ask, node, program, rows};
use crate::http::harness::{ForwardClock, TestNode, in_time, pause};

const WEEK: &str = "time > now() - interval '7 days'";

/// A node with events `buy` and `debug`, of 3 and of 60 days ago.
async fn with_old_events() -> Option<TestNode> {
    let node = node(|config| {
        config.cluster.shards = 1;
        (config.windows.lateness, config.windows.tick) = (Period::ZERO, Period::ms(50));
    })
    .await?;
    let now_ms = node.node().app().now_ms();
    let event = |name: &str, days: i64| json!({"event": name, "timestamp": now_ms - days * DAY_MS});
    let events = json!([event("buy", 3), event("buy", 60), event("debug", 3), event("debug", 60)]);
    assert_eq!(node.post_json("/v1/events", &events).await.counts().1, 4);
    Some(node)
}

async fn has_expired(node: &TestNode, table: &str, filter: &str) -> bool {
    let got = ask(node, &format!("select count(*) from {table} where {filter}")).await;
    let receipt = &got.body["receipt"];
    assert_eq!(receipt["complete"], receipt["expired"].is_null(), "{filter}: {got:?}");
    receipt["expired"][0]["table"] == table
}

async fn until_expired(node: &TestNode, table: &str) {
    in_time("expired rows", async {
        while !has_expired(node, table, WEEK).await {
            pause().await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_period_is_incomplete_once_its_events_have_expired() {
    let Some(node) = with_old_events().await else { return };
    for table in ["events", "rollups_1m", "rollups_1d"] {
        assert!(!has_expired(&node, table, "time > '2000-01-01'").await, "{table}");
    }
    node.set(json!({"retention.raw": "0s"})).await;
    until_expired(&node, "events").await;
    node.set(json!({"retention.raw": "30d"})).await;
    for (filter, expected) in [
        (WEEK, true),
        ("time between '2000-01-01' and now() and event = 'buy'", true),
        ("cast(time as date) >= '2000-01-01'", true),
        ("time < now()", false),
        ("time > '2000-01-01' and time < '2001-01-01'", false),
        ("time > '2000-01-01' and event = 'never_sent'", false),
    ] {
        assert_eq!(has_expired(&node, "events", filter).await, expected, "{filter}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_rollups_concern_only_statements_that_read_their_metric() {
    let Some(mut node) = with_old_events().await else { return };
    node.set(json!({"retention.metrics": r#"{ debug = { minute = "1d" } }"#})).await;
    node.restart_with(|_| {}).await;
    until_expired(&node, "rollups_1m").await;
    node.set(json!({"retention.metrics": "{}"})).await;
    for (metric, expected) in
        [("= 'debug'", true), ("= 'buy'", false), ("<> 'debug'", false), ("like 'b%'", false)]
    {
        let filter = format!("{WEEK} and metric {metric}");
        assert_eq!(has_expired(&node, "rollups_1m", &filter).await, expected, "{filter}");
    }
    assert!(!has_expired(&node, "rollups_1m", "metric = 'debug'").await);
    assert!(!has_expired(&node, "rollups_1h", WEEK).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_period_stays_incomplete_once_its_days_have_expired_too() {
    let Some(program) = program() else { return };
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, |config| {
        (config.cluster.shards, config.sql.program) = (1, program.display().to_string());
        (config.windows.lateness, config.windows.tick) = (Period::ZERO, Period::ms(50));
    })
    .await;
    node.set(json!({"retention.minute": "30d", "retention.hour": "30d", "retention.day": "30d"}))
        .await;
    assert_eq!(node.post_json("/v1/events", &json!([{"event": "buy"}])).await.counts().1, 1);
    node.stop().await;
    clock.advance(100 * DAY_MS);
    node.restart_with(|_| {}).await;
    in_time("expired days", async {
        while rows(&node, "select count(*) from rollups_1d").await != json!([[0]]) {
            pause().await;
        }
    })
    .await;
    for table in ["events", "rollups_1m", "rollups_1d"] {
        assert!(has_expired(&node, table, "time > '2000-01-01'").await, "{table}");
    }
    // `now()` is by the clock of the SQL process, which has not advanced.
    assert!(!has_expired(&node, "rollups_1d", "time > now() + interval '93 days'").await);
}
