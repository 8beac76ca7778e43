//! Data that expires before ClickHouse has it is reported.

use tallymesh_node::boot::Machine;
use tallymesh_protocol::time::{DAY_MS, HOUR_MS};

use super::history::{EVENTS, move_to_store, until_number, until_warning, with_events};
use super::*;
use crate::http::harness::ForwardClock;
use crate::http::lake::crowded;

const EXPIRED: &str = "tallymesh_clickhouse_expired_events_total";
const SENT_BELOW: &str = "SELECT max(version) FROM analytics.tallymesh_events";

async fn warnings(node: &TestNode) -> String {
    node.get("/health").await.body["warnings"].to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn events_that_expire_while_clickhouse_is_away_are_counted() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, crowded).await;
    node.set(json!({"retention.raw": "1d"})).await;
    let mut sent = 0;
    let mut send = async |node: &TestNode, count: i64| {
        assert!(node.post_ndjson(events(sent, sent + count)).await.is_ok());
        sent += count;
        sent.unsigned_abs()
    };
    let export = async |node: &mut TestNode, sent: u64| {
        node.restart_with(with_events(clickhouse.url())).await;
        until_number(&server, SENT_BELOW, sent).await;
        node.metric(EXPIRED).await
    };
    let away = || with_events("http://127.0.0.1:1".to_owned());

    send(&node, 100).await;
    clock.advance(25 * HOUR_MS);
    let all = send(&node, 10).await;
    assert_eq!(export(&mut node, all).await, 0.0, "these expired before the export was set up");

    // Events wait in memory, and then in history files.
    for are_in_files in [false, true] {
        node.restart_with(away()).await;
        until_warning(&node, &["retrying until they expire, 1d after their arrival"]).await;
        // Sent events are gone, so that the estimate is exact.
        clock.advance(25 * HOUR_MS);
        let mut all = 0;
        for (count, wait_ms) in [(30, 25 * HOUR_MS), (10, HOUR_MS)] {
            all = send(&node, count).await;
            if are_in_files {
                move_to_store(&mut node).await;
            }
            clock.advance(wait_ms);
        }
        assert_eq!(export(&mut node, all).await, 30.0, "in files: {are_in_files}");
        assert!(warnings(&node).await.contains("ClickHouse lacks about 30 raw events"));
    }
    until_number(&server, EVENTS, 30).await;

    clock.advance(DAY_MS);
    assert!(!warnings(&node).await.contains("lacks about"));
}

#[tokio::test(flavor = "multi_thread")]
async fn rollups_that_expire_while_clickhouse_is_away_are_a_warning_for_a_day() {
    const LOST: &str = "some hours may be missing or too low in ClickHouse";
    const PENDING: &str = "tallymesh_clickhouse_pending_changes";
    let dir = tempfile::tempdir().expect("a directory");
    let mut clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let node = TestNode::start_on(machine, |config| {
        config.cluster.shards = 1;
        (config.clickhouse.url, config.clickhouse.open_every) = (clickhouse.url(), Period::ms(500));
    })
    .await;
    node.set(json!({"retention.minute": "6h", "retention.hour": "6h"})).await;
    let send = async |id: &str| {
        let now_ms = node.node().app().now_ms();
        let event = json!({"event_id": id, "event": "buy", "timestamp": now_ms});
        assert!(node.post_json("/v1/events", &event).await.is_ok());
    };
    send("1").await;
    until_number(&server, "SELECT sum(events) FROM analytics.metrics_daily", 1).await;
    node.until(PENDING, |hours| hours == 0.0).await;

    clickhouse.kill();
    send("2").await;
    node.until(PENDING, |hours| hours > 0.0).await;
    until_warning(&node, &["cannot export rollups"]).await;
    assert!(!warnings(&node).await.contains(LOST));
    clock.advance(7 * HOUR_MS);
    until_warning(&node, &[LOST, "`retention.hour`"]).await;

    clickhouse.restart().await;
    node.until(PENDING, |hours| hours == 0.0).await;
    assert!(warnings(&node).await.contains(LOST));
    clock.advance(DAY_MS);
    assert!(!warnings(&node).await.contains(LOST));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_longer_exception_hides_no_warning_and_a_shorter_one_causes_none() {
    let node = TestNode::start_with(with_events("http://127.0.0.1:1".to_owned())).await;
    node.set(json!({"retention.raw": "1d", "retention.minute": "1d", "retention.hour": "1d",
        "retention.day": "1d", "retention.metrics": r#"{ buy = { day = "1y", raw = "9d" } }"#}))
        .await;
    until_warning(&node, &["lacks the last events of each day", "some of them 1d after"]).await;

    node.set(json!({"retention.raw": "0s", "retention.day": "2d",
        "retention.metrics": r#"{ buy = { raw = "9d" }, debug = { day = "1h" } }"#}))
        .await;
    until_warning(&node, &["until they expire, 9d after their arrival"]).await;
    let told = warnings(&node).await;
    assert!(!told.contains("lacks the last") && !told.contains("no raw events"), "{told}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retention_that_is_too_short_for_the_export_is_a_warning() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let node = TestNode::start_with(with_events(clickhouse.url())).await;
    node.set(json!({"retention.raw": "0s"})).await;
    until_warning(&node, &["no raw events are exported", "`retention.raw`"]).await;
    let all = |kept: &str| {
        json!({"retention.raw": kept, "retention.minute": kept, "retention.hour": kept,
            "retention.day": kept})
    };
    node.set(all("1d")).await;
    until_warning(&node, &["lacks the last events of each day", "`retention.day`"]).await;
    node.set(all("2d")).await;
    node.until("tallymesh_clickhouse_up", |up| up == 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_that_are_not_meant_to_be_kept_are_not_missed() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let mut node = TestNode::start_with(crowded).await;
    node.set(json!({"retention.raw": "0s", "retention.metrics": r#"{ buy = { raw = "9d" } }"#}))
        .await;
    node.restart_with(with_events(clickhouse.url())).await;
    for sent in [100, 200] {
        assert!(node.post_ndjson(events(sent - 100, sent)).await.is_ok());
        until_number(&server, SENT_BELOW, sent.unsigned_abs()).await;
    }
    assert_eq!(node.metric(EXPIRED).await, 0.0);
    let names = "SELECT uniqExact(event) FROM analytics.events";
    until_number(&server, names, 1).await;
}
