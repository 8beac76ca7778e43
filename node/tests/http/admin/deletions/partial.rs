//! Forgetting people while some files of events cannot be read.

use serde_json::{Value, json};
use tallymesh_node::config::units::ByteSize;

use super::people::lose;
use super::{DAY_MS, send};
use crate::http::harness::{TestNode, answer, in_time, pause};

/// Sends twenty events of each of two people, with names that spread over the shards.
async fn send_at(node: &TestNode, time_ms: i64) {
    let event = |n: usize| {
        let (name, user) = (format!("e{}", n / 2), ["ada", "bo"][n % 2]);
        json!({"event": name, "user_id": user, "timestamp": time_ms})
    };
    assert_eq!(send(node, None, &(0..40).map(event).collect()).await, 40);
}

async fn until(node: &TestNode, path: &str, holds: impl Fn(&Value) -> bool) -> Value {
    in_time(path, async {
        loop {
            let now = node.get(path).await.body;
            if holds(&now) {
                return now;
            }
            pause().await;
        }
    })
    .await
}

async fn events_of_both(node: &TestNode, from_ms: i64) -> [usize; 2] {
    let got = node.get(&format!("/v1/events?from={from_ms}&limit=1000")).await;
    let events = got.body["data"].as_array().unwrap_or_else(|| panic!("{got:?}"));
    ["ada", "bo"].map(|user| events.iter().filter(|event| event["user_id"] == user).count())
}

#[tokio::test(flavor = "multi_thread")]
async fn readable_events_go_at_once_and_the_request_ends_only_with_the_rest() {
    let [lake, away] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let node = TestNode::start_with(|config| {
        config.cluster.shards = 2;
        (config.lake.url, config.lake.raw) = (lake.path().display().to_string(), ByteSize(0));
    })
    .await;
    let now_ms = node.node().app().now_ms();
    let (old_ms, recent_ms) = (now_ms - 5 * DAY_MS, now_ms - DAY_MS);
    send_at(&node, old_ms).await;
    // Events are moved to files after a snapshot.
    node.save().await;
    until(&node, "/v1/cluster", |cluster| {
        let shards = cluster["shards"].as_array().into_iter().flatten();
        let stored = shards.filter_map(|shard| shard["tiers"]["cold"]["raw"]["events"].as_u64());
        stored.sum::<u64>() == 40
    })
    .await;
    let lost = lose(lake.path(), away.path());
    send_at(&node, recent_ms).await;

    assert!(answer(node.request(reqwest::Method::DELETE, "/v1/users/ada")).await.is_ok());
    let list = "/v1/events/deletions";
    let waiting = until(&node, list, |all| all["data"][0]["events"] == 20).await["data"][0].take();
    assert_eq!(waiting["state"], "running");
    assert!(waiting["waits"].to_string().contains("In all, 2 files"), "{waiting}");
    assert_eq!(events_of_both(&node, recent_ms).await, [0, 20]);

    lost.iter().for_each(|(there, here)| std::fs::rename(here, there).expect("moves back"));
    let done = until(&node, list, |all| all["data"][0]["state"] == "done").await;
    assert_eq!(done["data"][0]["events"], 40);
    assert_eq!(events_of_both(&node, old_ms).await, [0, 40]);
}
