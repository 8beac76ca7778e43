//! What is deleted here is deleted in ClickHouse, even if that is slow, down or unwilling.

use tallymesh_clickhouse::test_server::WRITER;
use tallymesh_node::boot::Machine;
use tallymesh_node::clickhouse::queue_erasure;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{HOUR_MS, MINUTE_MS};

use super::history::{EVENTS, until_number, until_warning, with_events};
use super::*;
use crate::http::harness::{ForwardClock, pause};
use crate::http::lake::crowded;

const MUTATIONS: &str = "SELECT count() FROM system.mutations";
const PENDING_EVENTS: &str = "tallymesh_clickhouse_pending_deleted_events";

async fn delete_purchases(node: &TestNode) {
    node.take_back("/v1/events/delete", json!({"event": "buy", "from": "2026-01-01"})).await;
}

async fn pending_erasures(node: &TestNode) -> Option<u64> {
    node.get("/v1/events/deletions").await.body["pending_in_clickhouse"].as_u64()
}

fn saved_file(node: &TestNode) -> std::path::PathBuf {
    Path::new(&node.config.node.data_dir).join("clickhouse-deletions.json")
}

async fn until_saved(node: &TestNode, is_saved: bool) {
    let file = saved_file(node);
    in_time("the file of pending deletions", async {
        while file.exists() != is_saved {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_person_is_forgotten_in_clickhouse_after_their_events_have_expired_here() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut clickhouse = TestServer::start_with_writer(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, crowded).await;
    node.restart_with(with_events(clickhouse.url())).await;
    node.set(json!({"retention.metrics": r#"{ buy = { raw = "1h" } }"#})).await;
    // Events 5 and 102 are those of u5. The first is a purchase.
    assert!(node.post_ndjson(events(0, 100)).await.is_ok());
    until_number(&server, EVENTS, 100).await;
    clock.advance(2 * HOUR_MS);
    assert!(node.post_ndjson(events(100, 101)).await.is_ok());
    let listed = format!("/v1/events?metric=buy&{RANGE}");
    in_time("expiry", async {
        while !node.get(&listed).await.body["data"][1].is_null() {
            pause().await;
        }
    })
    .await;

    clickhouse.kill();
    for users in [["u5", "nobody"], ["nobody", "u5"]] {
        node.take_back("/v1/events/forget", json!({"users": users})).await;
    }
    clock.advance(1_000);
    assert!(node.post_ndjson(events(102, 103)).await.is_ok());
    assert_eq!(node.metric("tallymesh_clickhouse_pending_erasures").await, 1.0);
    assert_eq!(pending_erasures(&node).await, Some(1));
    node.restart_with(|_| {}).await;
    until_warning(&node, &["cannot export rollups", "forgotten people may still be"]).await;
    node.stop().await;
    clickhouse.restart().await;
    node.restart_with(|config| config.clickhouse.user = WRITER.to_owned()).await;
    until_warning(&node, &["forgotten people may still be in ClickHouse"]).await;
    let of_u5 = "SELECT sum(toUInt64(event_id)) FROM analytics.events FINAL WHERE user_id = 'u5'";
    until_number(&server, of_u5, 5 + 102).await;

    node.config.clickhouse.events = false;
    node.restart_with(|config| config.clickhouse.user = "default".to_owned()).await;
    node.until("tallymesh_clickhouse_pending_erasures", |pending| pending == 0.0).await;
    assert_eq!(pending_erasures(&node).await, Some(0));
    assert_eq!(server.ask(of_u5).await, Ok(vec![(102,)]));
    assert_eq!(server.ask(EVENTS).await, Ok(vec![(101,)]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_deletion_is_reported_and_does_not_stop_new_events() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start_with_writer(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    server.migrate().await.expect("the tables are created");
    let mut node = TestNode::start_with(crowded).await;
    node.config.clickhouse.user = WRITER.to_owned();
    node.restart_with(with_events(clickhouse.url())).await;
    assert!(node.post_ndjson(events(0, 100)).await.is_ok());
    until_number(&server, EVENTS, 100).await;
    delete_purchases(&node).await;
    until_warning(&node, &["deleted events may still be in ClickHouse (needs a manual fix)"]).await;
    assert!(node.post_ndjson(events(100, 110)).await.is_ok());
    until_number(&server, EVENTS, 110).await;
    node.restart_with(|config| config.clickhouse.user = "default".to_owned()).await;
    until_number(&server, EVENTS, 90).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_deletion_does_not_stop_new_events_and_a_late_insert_does_not_undo_it() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let run = async |sql| server.run(sql).await.expect("it is run");
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, crowded).await;
    node.restart_with(with_events(clickhouse.url())).await;
    assert!(node.post_ndjson(events(0, 100)).await.is_ok());
    until_number(&server, EVENTS, 100).await;
    run("CREATE TABLE analytics.late ENGINE = Log AS SELECT * FROM analytics.events").await;
    run("SYSTEM STOP MERGES analytics.events").await;
    delete_purchases(&node).await;
    until_number(&server, MUTATIONS, 1).await;
    node.restart_with(|_| {}).await;
    for sent in [100, 110] {
        assert!(node.post_ndjson(events(sent, sent + 10)).await.is_ok());
        until_number(&server, EVENTS, sent as u64 + 10).await;
    }
    assert_eq!(node.metric(PENDING_EVENTS).await, 20.0);
    run("SYSTEM START MERGES analytics.events").await;
    node.until(PENDING_EVENTS, |pending| pending == 0.0).await;
    assert_eq!(server.ask(EVENTS).await, Ok(vec![(100,)]));
    assert_eq!(server.ask(MUTATIONS).await, Ok(vec![(1,)]), "the restart did not repeat it");

    run("INSERT INTO analytics.events SELECT * FROM analytics.late").await;
    clock.advance(2 * MINUTE_MS);
    until_number(&server, EVENTS, 100).await;

    // An erasure that hangs is reported after an hour, even if it was repeated meanwhile.
    node.until(PENDING_EVENTS, |pending| pending == 0.0).await;
    run("SYSTEM STOP MERGES analytics.events").await;
    for _ in 0..2 {
        node.take_back("/v1/events/forget", json!({"users": ["u1"]})).await;
        clock.advance(31 * MINUTE_MS);
    }
    let health = node.get("/health").await.body["warnings"].to_string();
    assert!(health.contains("forgotten people may still be in ClickHouse after 1 h"), "{health}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_outlasts_an_outage_and_a_restart_without_help_from_the_shard() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let mut node = TestNode::start_with(crowded).await;
    node.restart_with(with_events(clickhouse.url())).await;
    assert!(node.post_ndjson(events(0, 100)).await.is_ok());
    until_number(&server, EVENTS, 100).await;
    clickhouse.kill();
    node.restart_with(|_| {}).await;
    let in_the_way = saved_file(&node).with_extension("json.tmp");
    std::fs::create_dir(&in_the_way).expect("creates");
    delete_purchases(&node).await;
    let warnings =
        ["deleted events may still be in ClickHouse (retrying)", "cannot save the deletions"];
    until_warning(&node, &warnings).await;
    std::fs::remove_dir(in_the_way).expect("removes");
    until_saved(&node, true).await;
    // The node writes it again, at the latest when it stops.
    std::fs::remove_file(saved_file(&node)).expect("deletes");
    node.stop().await;
    clickhouse.restart().await;
    // Without the export of events, nobody asks the shard what it has deleted.
    node.restart_with(|config| config.clickhouse.events = false).await;
    until_number(&server, EVENTS, 80).await;
    until_saved(&node, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_is_saved_when_the_node_stops_before_the_export_has_seen_it() {
    // The export hangs in its first request.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", silent.local_addr().expect("bound"));
    let mut node = TestNode::start_with(crowded).await;
    node.restart_with(with_events(url)).await;
    assert!(node.post_ndjson(events(0, 100)).await.is_ok());
    delete_purchases(&node).await;
    node.stop().await;
    node.restart_with(|config| config.clickhouse.events = false).await;
    assert_eq!(node.metric(PENDING_EVENTS).await, 20.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_cluster_deletes_nothing_until_it_takes_over() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let mut node = TestNode::start_with(crowded).await;
    node.restart_with(with_events(clickhouse.url())).await;
    assert!(node.post_ndjson(events(0, 100)).await.is_ok());
    until_number(&server, "SELECT max(version) FROM analytics.tallymesh_events", 100).await;
    // The original has gone on since the copy was made.
    let owner = server.ask::<(String,)>("SELECT cluster FROM analytics.tallymesh_events").await;
    let newer = [(ShardId(0), 1_000_000)];
    server.save_written(&owner.expect("an answer")[0].0, &newer).await.expect("it is saved");
    node.take_back("/v1/events/forget", json!({"users": ["u5"]})).await;
    until_warning(&node, &["forgotten people may", "deleted events may", "take-over"]).await;
    assert_eq!(server.ask(EVENTS).await, Ok(vec![(100,)]));

    server.take_over().await.expect("a new epoch");
    node.restart_with(|_| {}).await;
    assert!(node.post_ndjson(events(100, 110)).await.is_ok());
    until_number(&server, EVENTS, 109).await;
    delete_purchases(&node).await;
    until_number(&server, EVENTS, 88).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn while_an_erasure_hangs_deletions_are_saved_and_requests_are_limited() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let mut node = TestNode::start_with(crowded).await;
    assert_eq!(pending_erasures(&node).await, None);
    node.restart_with(with_events(clickhouse.url())).await;
    assert!(node.post_ndjson(events(0, 100)).await.is_ok());
    until_number(&server, EVENTS, 100).await;
    let old = "INSERT INTO analytics.events (tenant, user_id, shard) VALUES ('default', 'ada', 99)";
    for sql in [old, "SYSTEM STOP MERGES analytics.events"] {
        server.run(sql).await.expect("it is run");
    }
    node.take_back("/v1/events/forget", json!({"users": ["ada"]})).await;
    until_number(&server, MUTATIONS, 1).await;
    delete_purchases(&node).await;
    until_saved(&node, true).await;

    let router = &node.node().app().router;
    // These take a little more than the 4 MiB that may wait.
    for request in 0..21 {
        let people = Vec::from_iter((0..10_000).map(|n| format!("{request}-{n}")));
        queue_erasure(router, &Tenant::default(), request, &people).await.expect("there is room");
    }
    let refused = node.post_json("/v1/events/forget", &json!({"users": ["u1"]})).await;
    assert_eq!((refused.status, pending_erasures(&node).await), (429, Some(22)), "{refused:?}");
    // The two events of u1 are deleted all the same.
    node.until(PENDING_EVENTS, |pending| pending == 22.0).await;
}
