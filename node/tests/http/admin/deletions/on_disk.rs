//! What deleted and expired events leave in the log and among the keys does not stay.

use std::path::Path;

use serde_json::json;
use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::Period;
use tallymesh_protocol::time::{DAY_MS, HOUR_MS, MINUTE_MS};

use super::send;
use crate::http::harness::{ForwardClock, TestNode, in_time, pause};

/// Two, because the first may be found by the search that every new leader makes.
const SECRETS: [&str; 2] = ["secret", "private"];

/// Whether a file at or below `path` has `kind` in its name, and contains the text.
fn is_in(path: &Path, kind: &str, text: &str) -> bool {
    if let Ok(entries) = std::fs::read_dir(path) {
        return entries.flatten().any(|entry| is_in(&entry.path(), kind, text));
    }
    path.file_name().is_some_and(|name| name.to_string_lossy().contains(kind))
        && std::fs::read(path).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(text))
}

async fn send_from(node: &TestNode, source: &str) {
    send(node, Some(source), &json!([{"event": "buy", "source": source}])).await;
    node.save().await;
    assert!(is_in(node.dir(), "keys-", source));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_key_of_deleted_events_leaves_the_disk_and_another_gets_its_id() {
    let mut node = TestNode::start().await;
    send_from(&node, "stays").await;
    for secret in SECRETS {
        send_from(&node, secret).await;
        node.take_back("/v1/events/delete", json!({"import": secret})).await;
        in_time("the key to go", async {
            while is_in(node.dir(), "keys-", secret) {
                pause().await;
            }
        })
        .await;
    }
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
    for secret in SECRETS {
        send_from(&node, secret).await;
        clock.advance(80 * DAY_MS);
        clock.advance_until(HOUR_MS, || !is_in(node.dir(), "keys-", secret)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn events_leave_the_log_of_a_quiet_node() {
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let node = TestNode::start_on(machine, |config| config.windows.tick = Period::ms(50)).await;
    send_from(&node, "secret").await;
    node.take_back("/v1/events/delete", json!({"import": "secret"})).await;
    assert!(is_in(node.dir(), ".wal", "secret"));
    clock.advance_until(5 * MINUTE_MS, || !is_in(node.dir(), ".wal", "secret")).await;
}
