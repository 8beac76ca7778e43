//! A fleet whose nodes disagree about the export. No ClickHouse has to run for this.

use serde_json::json;
use tallymesh_node::boot::Machine;
use tallymesh_protocol::query::audit::Layer;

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
            config.clickhouse.events = at == 0;
        },
    )
    .await;
    for node in &nodes {
        until_warned(node, &["n2 lacks clickhouse.events", "n3 lacks clickhouse.url"]).await;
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
    stop(&mut nodes).await;
}
