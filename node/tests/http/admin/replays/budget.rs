//! Replays of days that together have more keys than the metric's budget.

use serde_json::{Value, json};
use tallymesh_node::boot::Machine;
use tallymesh_protocol::time::{DAY_MS, rfc3339};

use super::until_done;
use crate::http::harness::{ForwardClock, TestNode, in_time, pause};

async fn view(node: &TestNode, prefix: &str, pages: usize, time_ms: i64) {
    let one =
        |n: usize| json!({"event": "view", "page": format!("{prefix}{n}"), "timestamp": time_ms});
    let events: Value = (0..pages).map(one).collect();
    assert_eq!(node.post_json("/v1/events", &events).await.status, 200);
}

/// Lets time pass until no key but `__other__` is left in memory.
async fn age_keys(node: &TestNode, clock: &ForwardClock) {
    node.until("tallymesh_shard_keys", |keys| keys > 1.0).await;
    clock.advance(3 * DAY_MS);
    in_time("the keys to be given back", async {
        while node.metric("tallymesh_shard_keys").await > 1.0 {
            clock.advance(600_000);
            pause().await;
        }
    })
    .await;
}

async fn replay(node: &TestNode, request: Value) -> Value {
    let begun = node.post_json("/v1/replays", &request).await;
    assert!(begun.is_ok(), "{begun:?}");
    until_done(node, "m").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_that_makes_one_day_worse_fails_and_gives_its_keys_back() {
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let node = TestNode::start_on(machine, |config| {
        (config.cluster.shards, config.cardinality.keys_per_metric) = (1, 100);
    })
    .await;
    let definition = json!({"name": "m", "event": ["view"], "dimensions": ["page"]});
    assert!(node.post_json("/v1/definitions", &definition).await.is_ok());
    let first_ms = node.node().app().now_ms();
    view(&node, "a", 80, first_ms).await;
    age_keys(&node, &clock).await;
    let second_ms = node.node().app().now_ms();
    for prefix in ["b", "c", "c"] {
        view(&node, prefix, 100, second_ms).await;
    }
    age_keys(&node, &clock).await;

    // The budget goes to `c`, which would shrink `__other__` from 200 events to 180.
    let failed = replay(&node, json!({"metric": "m"})).await;
    assert!(failed.to_string().contains("choose fewer days"), "{failed}");
    let (from, to) = (rfc3339(first_ms), rfc3339(first_ms + DAY_MS));
    let fewer = replay(&node, json!({"metric": "m", "from": from, "to": to})).await;
    assert_eq!(fewer["state"], "done", "{fewer}");
    let got = node.get("/v1/query?metric=m&range=30d&filter=page^=a").await.body;
    assert_eq!(got["data"][0]["values"]["count"], 80, "{got}");
}
