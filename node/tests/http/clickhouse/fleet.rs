//! A fleet whose nodes disagree about the export.

use serde_json::json;
use tallymesh_clickhouse::server::Server;
use tallymesh_clickhouse::test_server::TestServer;
use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::Keep;
use tallymesh_protocol::query::audit::Layer;

use super::events;
use super::history::{EVENTS, until_number, until_warning, with_events};
use crate::http::admin::fleet::{fleet_with, stop};
use crate::http::harness::{TestNode, in_time, pause};

const DIFFERS: &str = "clickhouse.database differs";

/// Waits until the warnings about settings that differ are exactly these, up to their colons.
async fn until_warned(node: &TestNode, expected: &[&str]) {
    in_time("warnings about settings", async {
        loop {
            let health = node.get("/health").await.body;
            let warnings = health["warnings"].as_array().into_iter().flatten();
            let found: Vec<&str> = warnings
                .filter_map(|warning| warning.as_str()?.split(':').next())
                .filter(|start| start.contains("lacks clickhouse.") || start.starts_with(DIFFERS))
                .collect();
            if found == expected {
                return;
            }
            pause().await;
        }
    })
    .await;
}

/// Forgets somebody, and returns the number of erasures that wait afterwards.
async fn forget(node: &TestNode, user: &str) -> usize {
    in_time("a request to forget", async {
        while !node.post_json("/v1/events/forget", &json!({"users": [user]})).await.is_ok() {
            pause().await;
        }
    })
    .await;
    node.node().app().router.agreed().state().documents.everywhere("erasures").count()
}

/// Runs an audit, and returns why this node could not compare ClickHouse.
async fn why_not_compared(node: &TestNode) -> Option<String> {
    node.audit("").await;
    let own = node.node().app().router.audits().state().last?;
    own.layers.iter().find(|layer| layer.layer == Layer::ClickHouse)?.why_unknown.clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_clickhouse_is_reported_and_queues_erasures_while_others_export() {
    let mut nodes = fleet_with(
        |_| Machine::this_one(),
        |at, config| {
            if at < 2 {
                // Nothing listens here, so erasures keep waiting.
                "http://127.0.0.1:1".clone_into(&mut config.clickhouse.url);
            }
            (config.clickhouse.events, config.clickhouse.minutes) = (at == 0, at == 1);
        },
    )
    .await;
    for node in &nodes {
        until_warned(
            node,
            &[
                "n1 lacks clickhouse.minutes",
                "n2 lacks clickhouse.events",
                "n3 lacks clickhouse.url",
            ],
        )
        .await;
    }
    assert_eq!(forget(&nodes[2], "ada").await, 1);
    // The node may not lead a shard yet.
    in_time("an audit that names the node", async {
        while !why_not_compared(&nodes[2]).await.unwrap_or_default().starts_with("n3 lacks") {
            pause().await;
        }
    })
    .await;

    for node in &mut nodes[..2] {
        node.restart_with(|config| config.clickhouse.url.clear()).await;
    }
    for node in &nodes {
        until_warned(node, &[]).await;
    }
    assert_eq!(forget(&nodes[2], "bob").await, 1, "nothing is added once nobody exports");

    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    server.migrate().await.expect("the tables are created");
    // No shard has these events, so only the erasure that n3 has queued can delete one.
    let old = "INSERT INTO analytics.events (tenant, event_id, user_id, shard) VALUES \
               ('default', '1', 'ada', 98), ('default', '2', 'eve', 99)";
    server.run(old).await.expect("it is run");
    until_number(&server, EVENTS, 2).await;
    // Erasures wait for the leader of shard 0, which may be any of the nodes.
    for node in &mut nodes {
        node.restart_with(with_events(clickhouse.url())).await;
    }
    until_number(&server, EVENTS, 1).await;
    let left = server.ask::<(String,)>("SELECT user_id FROM analytics.events FINAL").await;
    assert_eq!(left, Ok(vec![("eve".to_owned(),)]));
    nodes[2].until("tallymesh_clickhouse_pending_erasures", |pending| pending == 0.0).await;
    stop(&mut nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn different_databases_are_reported_and_erasures_wait_until_there_is_one() {
    const PENDING: &str = "tallymesh_clickhouse_pending_erasures";
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let mut nodes = fleet_with(
        |_| Machine::this_one(),
        |at, config| {
            config.clickhouse.url = clickhouse.url();
            if at == 2 {
                "other".clone_into(&mut config.clickhouse.database);
            }
            // The events have fixed dates in the past.
            (config.retention.hour, config.retention.day) = (Keep::Forever, Keep::Forever);
        },
    )
    .await;
    for node in &nodes {
        until_warned(node, &["clickhouse.database differs between nodes (n1, n2 / n3)"]).await;
        assert_eq!(node.metric("tallymesh_clickhouse_up").await, 0.0);
    }
    assert_eq!(forget(&nodes[0], "ada").await, 1);
    // Rollups wait as long for their batch as erasures do for their turn.
    assert!(nodes[0].post_ndjson(events(0, 100)).await.is_ok());
    in_time("an export", async {
        for node in nodes.iter().cycle() {
            if node.metric("tallymesh_clickhouse_last_write_timestamp_seconds").await > 0.0 {
                return;
            }
            pause().await;
        }
    })
    .await;
    for node in &nodes {
        until_warning(node, &["forgotten people may still be in ClickHouse until all nodes"]).await;
        assert_eq!(node.metric(PENDING).await, 1.0);
    }

    nodes[2].restart_with(|config| "analytics".clone_into(&mut config.clickhouse.database)).await;
    for node in &nodes {
        until_warned(node, &[]).await;
        node.until(PENDING, |pending| pending == 0.0).await;
    }
    stop(&mut nodes).await;
}
