//! The export of data that has moved to history files, which may be missing.

use std::path::PathBuf;

use tallymesh_clickhouse::rows::version;
use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::ByteSize;
use tallymesh_protocol::time::HOUR_MS;

use super::*;
use crate::http::harness::{ForwardClock, pause};
use crate::http::lake::repair::{empty_memory, lose, repair};
use crate::http::lake::{crowded, files, roomy};

/// Windows that exist only in files are exported too, and a late event exports its whole window
/// again.
#[tokio::test(flavor = "multi_thread")]
async fn clickhouse_has_what_left_the_shards_for_files() {
    let (dir, lake) =
        (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let mut node = TestNode::start_with(crowded).await;
    assert_eq!(node.post_ndjson(events(0, 1_500)).await.status, 200);
    let all_leaves = |config: &mut Config| {
        (config.lake.url, config.lake.hot) = (lake.path().display().to_string(), ByteSize(0))
    };
    node.restart_with(all_leaves).await;
    node.until("tallymesh_shard_window_bytes", |bytes| bytes == 0.0).await;
    let with_clickhouse = |config: &mut Config| {
        config.clickhouse.url = clickhouse.url();
        config.clickhouse.open_every = Period::ms(500);
        config.clickhouse.compare_every = Period::ms(1_000);
    };
    node.restart_with(with_clickhouse).await;
    until_equal(&node, &server, "what had left before").await;
    assert_eq!(node.post_ndjson(events(1_500, 1_600)).await.status, 200);
    until_equal(&node, &server, "after late events").await;
    for table in ["rollups_1h", "rollups_1d"] {
        server
            .run(&format!("ALTER TABLE analytics.{table} DROP PARTITION 202601"))
            .await
            .expect("it is dropped");
    }
    until_equal(&node, &server, "after a deletion").await;

    // ClickHouse keeps the last copy of hours that the node gives up.
    let hours = async || of_clickhouse(&server, "states_hourly").await.expect("answers");
    let before = hours().await;
    empty_memory(&mut node).await;
    lose(&mut node, "rollups_1h").await;
    lose(&mut node, "rollups_1m").await;
    assert_eq!(repair(&node, &["--give-up", "--yes"]).await.0, 0);
    assert_eq!(node.post_ndjson(events(1_610, 1_700)).await.status, 200);
    let audit = node.audit("from=2026-01-01&to=2026-01-11").await;
    assert_eq!(audit["result"], "agrees", "{audit}");
    let all = Some(of_the_node(&node).await);
    in_time("late events", async {
        while of_clickhouse(&server, "states_daily").await != all {
            tokio::time::sleep(ASK_EVERY).await;
        }
    })
    .await;
    assert_eq!(hours().await, before);

    // The later hours of the last of those days are still compared, and written again.
    let evening = events_at(2_000, 2_030, |_| NEW_YEAR_MS + 71 * HOUR_MS);
    assert_eq!(node.post_ndjson(evening).await.status, 200);
    in_time("the evening", async {
        while hours().await == before {
            tokio::time::sleep(ASK_EVERY).await;
        }
    })
    .await;
    node.restart_with(|config| config.clickhouse.url.clear()).await;
    let whole = hours().await;
    let delete = "ALTER TABLE analytics.rollups_1h DELETE WHERE time = toDateTime('2026-01-03 \
                  23:00:00', 'UTC') SETTINGS mutations_sync = 1";
    server.run(delete).await.expect("deletes");
    assert_eq!(hours().await, before);
    node.restart_with(with_clickhouse).await;
    in_time("the evening is back", async {
        while hours().await != whole {
            tokio::time::sleep(ASK_EVERY).await;
        }
    })
    .await;
}

/// Some events were moved to files before the export was configured, some are sent twice, and some
/// arrive while ClickHouse is down.
#[tokio::test(flavor = "multi_thread")]
async fn events_themselves_are_there_where_they_are_wanted_and_each_once() {
    let (dir, lake) =
        (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let mut clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let mut node = TestNode::start_with(crowded).await;
    for from in (0..30_000).step_by(5_000) {
        assert_eq!(node.post_ndjson(events(from, from + 5_000)).await.status, 200);
    }
    let few_stay = |config: &mut Config| {
        (config.lake.url, config.lake.raw) = (lake.path().display().to_string(), ByteSize::mib(1))
    };
    node.restart_with(few_stay).await;
    node.until("tallymesh_shard_raw_bytes", |bytes| bytes == 0.0).await;
    node.restart_with(with_events(clickhouse.url())).await;
    let until = async |sent: i64| {
        let sql = "SELECT count(), uniqExact(event_id), sum(toUInt64(event_id)), \
                   uniqExact(user_id), countIf(event_name = 'buy'), \
                   min(toUnixTimestamp64Milli(timestamp)), countIf(source = 'web' AND properties \
                   = '{}') FROM analytics.product_events";
        let right = [(sent, sent, sent * (sent - 1) / 2, 97, sent / 5, NEW_YEAR_MS, sent)];
        in_time("the events", async {
            while !server
                .ask::<(i64, i64, i64, i64, i64, i64, i64)>(sql)
                .await
                .is_ok_and(|rows| rows == right)
            {
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        })
        .await;
    };
    until(30_000).await;
    clickhouse.kill();
    assert_eq!(node.post_ndjson(events(29_000, 31_000)).await.status, 200);
    node.restart_with(|_| {}).await;
    clickhouse.restart().await;
    until(31_000).await;
    // Deleted events must not be exported again, not even by the next leader of the shards.
    let begun = node
        .post_json("/v1/events/delete", &serde_json::json!({"event": "buy", "from": "2026-01-01"}))
        .await;
    assert!(begun.is_ok() && begun.body["events"] == 6_200, "{begun:?}");
    let sql = "SELECT count(), countIf(event_name = 'buy') FROM analytics.product_events";
    for _ in 0..2 {
        in_time("events that were taken back", async {
            while !server.ask::<(i64, i64)>(sql).await.is_ok_and(|rows| rows == [(24_800, 0)]) {
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        })
        .await;
        // A running node could record its progress again between these two statements.
        node.stop().await;
        server.run("TRUNCATE TABLE analytics.tallymesh_events").await.expect("it is emptied");
        server.run("TRUNCATE TABLE analytics.events").await.expect("it is emptied");
        node.restart_with(|_| {}).await;
    }
}

/// Moves all of a node's events and windows to its store.
pub(super) async fn move_to_store(node: &mut TestNode) {
    let url = node.dir().join("store").display().to_string();
    node.restart_with(|config| {
        (config.lake.url, config.lake.hot, config.lake.raw) = (url, ByteSize(0), ByteSize(0));
    })
    .await;
    for kind in ["open_rows", "window_bytes", "raw_bytes", "file_bytes", "raw_file_bytes"] {
        node.until(&format!("tallymesh_shard_{kind}"), |held| held == 0.0).await;
    }
}

/// Renames the stored files whose path contains `part`. Returns their former paths.
pub(super) fn hide(node: &TestNode, part: &str) -> Vec<PathBuf> {
    let mut found = files(&node.dir().join("store"));
    found.retain(|path| path.to_string_lossy().contains(part));
    assert!(!found.is_empty(), "no file of {part}");
    for path in &found {
        std::fs::rename(path, path.with_extension("away")).expect("renames");
    }
    found
}

pub(super) fn bring_back(hidden: &[PathBuf]) {
    for path in hidden {
        std::fs::rename(path.with_extension("away"), path).expect("renames");
    }
}

pub(super) fn with_events(url: String) -> impl FnOnce(&mut Config) {
    |config| {
        (config.clickhouse.url, config.clickhouse.events) = (url, true);
        // A repair would hide it if the export skipped events.
        config.clickhouse.repair_events = Keep::For(Period::ms(0));
    }
}

pub(super) const EVENTS: &str = "SELECT count() FROM analytics.events FINAL";
const ROLLED_UP: &str = "SELECT sum(events) FROM analytics.metrics_daily";

pub(super) async fn until_number(server: &Server, sql: &str, right: u64) {
    in_time(&format!("{sql} is {right}"), async {
        while server.ask::<(u64,)>(sql).await != Ok(vec![(right,)]) {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    })
    .await;
}

pub(super) async fn until_warning(node: &TestNode, words: &[&str]) {
    let has_all = |warnings: String| words.iter().all(|word| warnings.contains(word));
    in_time(words[0], async {
        while !has_all(node.get("/health").await.body["warnings"].to_string()) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    assert_eq!(node.metric("tallymesh_clickhouse_up").await, 0.0);
}

/// Sends events of March 2024.
async fn send_old(node: &TestNode, from: i64, to: i64) {
    assert!(node.post_ndjson(events_at(from, to, |n| LONG_AGO_MS + n * 1_000)).await.is_ok());
}

/// A stopped node whose store has 700 events of January 2026, and 100 of March 2024.
pub(super) async fn with_two_months() -> TestNode {
    with_two_months_on(Machine::this_one()).await
}

pub(super) async fn with_two_months_on(machine: Machine) -> TestNode {
    let mut node = TestNode::start_on(machine, crowded).await;
    assert!(node.post_ndjson(events(0, 700)).await.is_ok());
    send_old(&node, 700, 800).await;
    move_to_store(&mut node).await;
    node.stop().await;
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_file_holds_up_only_its_own_events_and_sent_files_are_not_needed_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let mut node = with_two_months().await;
    let hidden = hide(&node, "events/data/month=2024-03");
    node.restart_with(with_events(clickhouse.url())).await;
    until_warning(&node, &["may lack the events", "month=2024-03"]).await;
    assert!(node.post_ndjson(events(800, 850)).await.is_ok());
    until_number(&server, EVENTS, 750).await;
    node.until("tallymesh_clickhouse_events_total", |sent| sent == 750.0).await;
    node.until("tallymesh_clickhouse_pending_event_files", |files| files == 1.0).await;

    // The next leader knows of the gap.
    node.stop().await;
    bring_back(&hidden);
    node.restart_with(|_| {}).await;
    until_number(&server, EVENTS, 850).await;
    let complete_below = "SELECT max(version) FROM analytics.tallymesh_events";
    until_number(&server, complete_below, 850).await;

    // More events move to files while the export is off.
    node.restart_with(|config| config.clickhouse.events = false).await;
    assert!(node.post_ndjson(events(850, 900)).await.is_ok());
    move_to_store(&mut node).await;
    node.stop().await;
    hide(&node, "events/data/month=2024-03");
    node.restart_with(with_events(clickhouse.url())).await;
    until_number(&server, complete_below, 900).await;
    until_number(&server, EVENTS, 900).await;
    assert_eq!(node.metric("tallymesh_clickhouse_events_total").await, 50.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_file_holds_up_only_its_own_rollups() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let mut node = with_two_months().await;
    // Comparisons begin with the newest month.
    let hidden = hide(&node, "month=2026-01");
    node.restart_with(often(clickhouse.url())).await;
    until_number(&server, ROLLED_UP, 100).await;
    until_warning(&node, &["may lack rollups", "month=2026-01"]).await;

    // Late events of both months are in one batch.
    let both = [events(800, 810), events_at(810, 815, |_| LONG_AGO_MS)].join("\n");
    assert!(node.post_ndjson(both).await.is_ok());
    until_number(&server, ROLLED_UP, 105).await;
    server.run("TRUNCATE TABLE analytics.rollups_1d").await.expect("it is emptied");
    until_number(&server, ROLLED_UP, 105).await;

    bring_back(&hidden);
    until_equal(&node, &server, "when the files are back").await;
    node.until("tallymesh_clickhouse_up", |up| up == 1.0).await;
}

/// The decoded minutes of this hour take more memory than a reader has.
#[tokio::test(flavor = "multi_thread")]
async fn a_large_hour_is_exported_and_audited_in_several_passes() {
    const WINDOWS: i64 = 120_000;
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let mut node = TestNode::start_with(roomy).await;
    let event = |n: i64| {
        let (time_ms, source) = (NEW_YEAR_MS + n % 60 * 60_000, format!("s{}", n / 60));
        let user = format!("u{n}");
        json!({"event": "buy", "timestamp": time_ms, "source": source, "user_id": user,
            "session_id": user, "value": n})
        .to_string()
    };
    for first in (0..WINDOWS).step_by(10_000) {
        let lines = Vec::from_iter((first..first + 10_000).map(event));
        assert!(node.post_ndjson(lines.join("\n")).await.is_ok());
    }
    move_to_store(&mut node).await;
    node.restart_with(|config| {
        often(clickhouse.url())(config);
        (config.clickhouse.minutes, config.clickhouse.compare_every) = (true, Period::days(1));
    })
    .await;
    let minutes = "FROM analytics.rollups_1m FINAL";
    until_number(&server, &format!("SELECT count() {minutes}"), WINDOWS as u64).await;
    let sums = server.ask(&format!("SELECT sum(events), toInt64(sum(value_sum)) {minutes}")).await;
    assert_eq!(sums, Ok(vec![(WINDOWS, WINDOWS * (WINDOWS - 1) / 2)]));

    let delete = format!(
        "ALTER TABLE analytics.rollups_1m DELETE WHERE value_sum = {} SETTINGS mutations_sync = 1",
        WINDOWS - 1
    );
    server.run(&delete).await.expect("deletes");
    let audit = node.audit("from=2026-01-01&to=2026-01-02").await;
    let differences = audit["differences"].as_array().expect("a list").iter();
    let told = Vec::from_iter(differences.map(|of| [&of["expected"], &of["found"]]));
    assert_eq!(json!(told), json!([[WINDOWS, WINDOWS - 1]]), "{audit}");
}

/// Such events stay on disk for up to a day, and the deletion of a person does not find them.
#[tokio::test(flavor = "multi_thread")]
async fn expired_events_are_not_exported() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, crowded).await;
    node.set(json!({"retention.metrics": r#"{ buy = { raw = "1h" } }"#})).await;
    assert!(node.post_ndjson(events(0, 100)).await.is_ok());
    clock.advance(2 * HOUR_MS);
    assert!(node.post_ndjson(events(100, 110)).await.is_ok());
    let listed = format!("/v1/events?metric=buy&{RANGE}");
    in_time("expiry", async {
        while !node.get(&listed).await.body["data"][2].is_null() {
            pause().await;
        }
    })
    .await;
    node.restart_with(with_events(clickhouse.url())).await;
    until_number(&server, &format!("{EVENTS} WHERE event = 'page_view'"), 88).await;
    assert_eq!(server.ask(&format!("{EVENTS} WHERE event = 'buy'")).await, Ok(vec![(2,)]));
}

#[tokio::test(flavor = "multi_thread")]
async fn events_are_sent_again_when_their_tables_were_replaced_between_two_inserts() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let mut node = TestNode::start_with(crowded).await;
    node.restart_with(with_events(clickhouse.url())).await;
    assert!(node.post_ndjson(events(0, 100)).await.is_ok());
    until_number(&server, "SELECT max(version) FROM analytics.tallymesh_events", 100).await;
    for table in ["events", "tallymesh_events"] {
        server.run(&format!("TRUNCATE TABLE analytics.{table}")).await.expect("it is emptied");
    }
    assert!(node.post_ndjson(events(100, 110)).await.is_ok());
    until_number(&server, EVENTS, 110).await;

    // Checkpoints of a later epoch hide this node's, too, but sending again would never end.
    for table in ["tallymesh_writes", "tallymesh_events"] {
        let later = format!(
            "INSERT INTO analytics.{table} (cluster, shard, version) SELECT cluster, 0, {} FROM \
             analytics.tallymesh_owner",
            version(1, 0)
        );
        server.run(&later).await.expect("it is inserted");
    }
    assert!(node.post_ndjson(events(110, 120)).await.is_ok());
    until_warning(&node, &["cannot export raw events", "is in epoch 0"]).await;
}
