//! Small files of raw events are merged, and have the same events afterwards.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tallymesh_clickhouse::server::Server;
use tallymesh_clickhouse::test_server::TestServer;
use tallymesh_node::boot::Machine;
use tallymesh_node::config::Config;
use tallymesh_node::config::units::ByteSize;
use tallymesh_protocol::time::{DAY_MS, HOUR_MS};
use tallymesh_storage::clock::Clock;

use super::tables::{ask, duckdb};
use super::{AUDITED, NEW_YEAR_MS, roomy, until_files};
use crate::http::harness::{ForwardClock, TestNode, in_time};

/// Makes the `nth` file of raw events, counted from 1, of a single event.
pub(super) async fn add_file(node: &mut TestNode, nth: usize, time_ms: i64) {
    let event =
        json!({"event_id": format!("{nth}"), "event": "buy", "timestamp": time_ms, "n": nth});
    assert_eq!(node.post_ndjson(event.to_string()).await.counts().1, 1);
    // Events move once a snapshot has them.
    node.save().await;
    node.restart_with(|config| config.lake.raw = ByteSize(0)).await;
    until_files(node, &vec![1; nth]).await;
}

/// Starts a node early in a day, so that files are merged only when the test says so. The day
/// is in the past, because DuckDB does not read a version of a table from the future.
pub(super) async fn early_in_a_day() -> (TestNode, Arc<ForwardClock>) {
    let clock = ForwardClock::new();
    clock.advance(HOUR_MS - clock.wall_ms() % DAY_MS - 2 * DAY_MS);
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    (TestNode::start_on(machine, roomy).await, clock)
}

/// Ends the day, and waits until one file has all of its `events`.
async fn merge(node: &mut TestNode, clock: &ForwardClock, events: u64) {
    node.stop().await;
    clock.advance(DAY_MS);
    node.restart_with(|_| {}).await;
    until_files(node, &[events]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_small_files_of_a_day_become_one_when_it_is_over() {
    let (mut node, clock) = early_in_a_day().await;
    add_file(&mut node, 1, NEW_YEAR_MS).await;
    add_file(&mut node, 2, NEW_YEAR_MS + DAY_MS).await;
    let events = "/v1/events?metric=buy&from=2026-01-01&to=2026-01-11";
    let before = node.get(events).await.body["data"].clone();
    assert_eq!(before.as_array().map(Vec::len), Some(2), "{before}");

    merge(&mut node, &clock, 2).await;
    assert_eq!(node.get(events).await.body["data"], before);
    node.restart_with(|_| {}).await;
    assert_eq!(node.get(events).await.body["data"], before, "after a restart");
    assert_eq!(node.audit(AUDITED).await["result"], "agrees");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_open_table_has_the_merged_file_instead_of_the_small_ones() {
    let (mut node, clock) = early_in_a_day().await;
    add_file(&mut node, 1, NEW_YEAR_MS).await;
    add_file(&mut node, 2, NEW_YEAR_MS + DAY_MS).await;
    let has_files = async |node: &TestNode, files: &str| {
        let table = node.get("/iceberg/v1/namespaces/default/tables/events").await;
        let snapshots = table.body["metadata"]["snapshots"].as_array();
        let newest = snapshots.and_then(|all| all.last()).unwrap_or_else(|| panic!("{table:?}"));
        let summary = &newest["summary"];
        assert!(
            summary["total-records"] == "2" && summary["total-data-files"] == files,
            "{newest}"
        );
    };
    has_files(&node, "2").await;

    merge(&mut node, &clock, 2).await;
    // Without a restart, the next version of a table may come only after a minute.
    clock.advance(HOUR_MS);
    node.restart_with(|_| {}).await;
    has_files(&node, "1").await;
    if let Some(program) = duckdb() {
        let sql = "SELECT event_id, epoch_ms(time) FROM tm.default.events ORDER BY 1";
        let read = ask(&program, &node, sql).await;
        assert_eq!(read, json!([["1", NEW_YEAR_MS], ["2", NEW_YEAR_MS + DAY_MS]]));
    }
    assert_eq!(node.audit(AUDITED).await["result"], "agrees");
}

async fn until_answer(server: &Server, sql: &str, right: &str) {
    in_time(sql, async {
        while !server.ask::<(String,)>(sql).await.is_ok_and(|rows| rows == [(right.to_owned(),)]) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_export_to_clickhouse_continues_in_the_middle_of_a_merged_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let ids = "SELECT arrayStringConcat(arraySort(groupArray(event_id)), ' ') FROM \
               analytics.product_events";
    let (mut node, clock) = early_in_a_day().await;
    (node.config.clickhouse.url, node.config.clickhouse.events) = (clickhouse.url(), true);
    add_file(&mut node, 1, NEW_YEAR_MS + DAY_MS).await;
    until_answer(&server, ids, "1").await;
    // A checkpoint covers the event only a round after its file was sent.
    let progress = "SELECT toString(max(version)) FROM analytics.tallymesh_events";
    until_answer(&server, progress, "1").await;

    // In the merged file, which is sorted by time, the exported event lies between the others.
    node.restart_with(|config| config.clickhouse = Config::default().clickhouse).await;
    add_file(&mut node, 2, NEW_YEAR_MS).await;
    add_file(&mut node, 3, NEW_YEAR_MS + 2 * DAY_MS).await;
    merge(&mut node, &clock, 3).await;
    node.restart_with(|config| {
        (config.clickhouse.url, config.clickhouse.events) = (clickhouse.url(), true);
    })
    .await;
    until_answer(&server, ids, "1 2 3").await;
    node.until("tallymesh_clickhouse_events_total", |events| events > 0.0).await;
    assert_eq!(node.metric("tallymesh_clickhouse_events_total").await, 2.0, "none is sent twice");
}
