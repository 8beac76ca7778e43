//! A fleet whose nodes disagree about the export.

use serde_json::json;
use tallymesh_clickhouse::server::Server;
use tallymesh_clickhouse::test_server::TestServer;
use tallymesh_node::boot::Machine;
use tallymesh_protocol::query::audit::Layer;

use super::history::{EVENTS, until_number, with_events};
use crate::http::admin::fleet::{fleet_with, stop};
use crate::http::harness::{TestNode, in_time, pause};

/// Waits until the warnings about missing settings are exactly these, up to their colons.
async fn until_warned(node: &TestNode, expected: &[&str]) {
    in_time("warnings about settings", async {
        loop {
            let health = node.get("/health").await.body;
            let warnings = health["warnings"].as_array().into_iter().flatten();
            let found: Vec<&str> = warnings
                .filter_map(|warning| warning.as_str()?.split(':').next())
                .filter(|start| start.contains("lacks clickhouse."))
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
