//! A wrong wall clock neither deletes history nor stalls the node.

use std::sync::Arc;

use serde_json::json;
use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::{ByteSize, Keep, Share};
use tallymesh_protocol::time::DAY_MS;
use tallymesh_storage::clock::Clock;

use super::{NEW_YEAR_MS, roomy, until_files};
use crate::http::harness::{ForwardClock, TestNode, in_time};

const TEN_YEARS_MS: i64 = 3_650 * DAY_MS;

/// Starts a node that has one raw event.
async fn start() -> (TestNode, Arc<ForwardClock>) {
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let node = TestNode::start_on(machine, roomy).await;
    send(&node).await;
    (node, clock)
}

async fn send(node: &TestNode) {
    let event = json!({"event": "buy", "timestamp": NEW_YEAR_MS});
    assert_eq!(node.post_json("/v1/events", &event).await.counts().1, 1);
}

async fn raw_events(node: &TestNode) -> Option<usize> {
    let page = node.get("/v1/events?metric=buy&from=2026-01-01&to=2026-01-02").await.body;
    page["data"].as_array().map(Vec::len)
}

async fn warnings(node: &TestNode) -> String {
    node.get("/health").await.body["warnings"].to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_that_jumps_ahead_expires_nothing() {
    let (mut node, clock) = start().await;
    node.restart_with(|_| {}).await;
    clock.jump(TEN_YEARS_MS);
    // Settings reach the log on the same path as moves of history.
    node.set(json!({"dedup.horizon": "25h"})).await;
    assert!(warnings(&node).await.contains("has jumped ahead"));
    clock.jump(-TEN_YEARS_MS);
    assert_eq!(raw_events(&node).await, Some(1));
    assert!(!warnings(&node).await.contains("the clock"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_deletes_nothing_of_the_future() {
    let (mut node, clock) = start().await;
    node.restart_with(|config| config.lake.disk_max = Share(0.0)).await;
    clock.jump(TEN_YEARS_MS);
    let evicted = || {
        let agreed = node.node().app().router.agreed();
        agreed.state().evicted_raw_ms.max(agreed.state().evicted.minute_ms)
    };
    clock.advance_until(1_000, || evicted().is_some()).await;
    assert!(evicted() < Some(clock.wall_ms() - TEN_YEARS_MS));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_node_does_not_take_on_a_clock_that_is_years_ahead() {
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, roomy).await;
    node.stop().await;
    clock.jump(TEN_YEARS_MS);
    assert!(node.start_another(node.config.clone()).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_years_later_has_to_be_confirmed() {
    let (mut node, clock) = start().await;
    node.stop().await;
    clock.jump(TEN_YEARS_MS);
    let refusal = node.start_another(node.config.clone()).await.err().expect("refused").to_string();
    assert!(refusal.contains("node.downtime_max=forever"), "{refusal}");
    clock.jump(-TEN_YEARS_MS);
    node.restart_with(|_| {}).await;
    assert_eq!(raw_events(&node).await, Some(1));
    assert!(!warnings(&node).await.contains("the clock"));

    node.stop().await;
    clock.jump(TEN_YEARS_MS);
    node.restart_with(|config| config.node.downtime_max = Keep::Forever).await;
    send(&node).await;
    assert_eq!(raw_events(&node).await, Some(1), "the first has expired");
}

#[tokio::test(flavor = "multi_thread")]
async fn history_moves_after_a_start_with_the_clock_ahead() {
    let (mut node, clock) = start().await;
    node.save().await;
    node.stop().await;
    clock.jump(DAY_MS);
    node.restart_with(|config| config.lake.raw = ByteSize(0)).await;
    until_files(&node, &[1]).await;
    clock.jump(-DAY_MS);
    assert!(warnings(&node).await.contains("never go back"));

    send(&node).await;
    node.save().await;
    in_time("another move", async {
        while node.metric("tallymesh_shard_raw_bytes").await > 0.0 {
            clock.advance(100);
        }
    })
    .await;
}
