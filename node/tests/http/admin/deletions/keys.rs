//! Dimension values leave the key files of a shard when their counts are gone.

use std::path::Path;

use serde_json::json;
use tallymesh_node::boot::Machine;
use tallymesh_protocol::time::{DAY_MS, HOUR_MS};

use super::send;
use crate::http::harness::{ForwardClock, TestNode, in_time, pause};

/// Whether a file of keys at or below `path` has the text.
fn is_saved(path: &Path, text: &str) -> bool {
    if let Ok(entries) = std::fs::read_dir(path) {
        return entries.flatten().any(|entry| is_saved(&entry.path(), text));
    }
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("keys-"))
        && std::fs::read(path).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(text))
}

async fn send_from(node: &TestNode, source: &str) {
    send(node, Some(source), &json!([{"event": "buy", "source": source}])).await;
    node.save().await;
    assert!(is_saved(node.dir(), source));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_key_of_deleted_events_leaves_the_disk_and_another_gets_its_id() {
    let mut node = TestNode::start().await;
    send_from(&node, "secret").await;
    send_from(&node, "stays").await;
    node.take_back("/v1/events/delete", json!({"import": "secret"})).await;
    in_time("the key to go", async {
        while is_saved(node.dir(), "secret") {
            pause().await;
        }
    })
    .await;
    send_from(&node, "later").await;
    node.restart_with(|_| {}).await;
    for (source, events) in [("secret", 0), ("stays", 1), ("later", 1)] {
        let got = node.get(&format!("/v1/query?metric=buy&range=2d&filter=source:{source}")).await;
        assert_eq!(got.body["data"][0]["values"]["count"].as_u64().unwrap_or(0), events, "{got:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_key_of_expired_counts_leaves_the_disk() {
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let node = TestNode::start_on(machine, |_| ()).await;
    node.set(json!({"retention.minute": "5d", "retention.hour": "5d", "retention.day": "5d"}))
        .await;
    send_from(&node, "secret").await;
    clock.advance(80 * DAY_MS);
    clock.advance_until(HOUR_MS, || !is_saved(node.dir(), "secret")).await;
}
