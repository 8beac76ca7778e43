//! Events that are sent again after an outage count once, however long it was.

use std::sync::Arc;

use serde_json::{Value, json};
use tallymesh_node::boot::Machine;
use tallymesh_protocol::time::{DAY_MS, HOUR_MS, MINUTE_MS};
use tallymesh_storage::clock::Clock;

use crate::http::admin::fleet::{fleet_with, stop, whole};
use crate::http::harness::{ForwardClock, TestNode, in_time, pause, run_command};

fn machine(clock: &Arc<ForwardClock>) -> Machine {
    Machine { clock: clock.clone(), ..Machine::this_one() }
}

fn orders(time_ms: i64, count: usize) -> Value {
    let order = |id| json!({"event": "buy", "event_id": format!("{id}"), "timestamp": time_ms});
    (0..count).map(order).collect()
}

/// Returns how many of the events were new.
async fn send(node: &TestNode, events: &Value) -> u64 {
    in_time("an acknowledgement", async {
        loop {
            match node.post_json("/v1/events", events).await.counts() {
                (200, accepted, ..) => return accepted,
                _ => pause().await,
            }
        }
    })
    .await
}

/// Lets ten minutes pass, and waits until every shard has noticed.
async fn run_ten_minutes(nodes: &[TestNode], clock: &ForwardClock) {
    let began_ms = clock.wall_ms();
    clock.advance(10 * MINUTE_MS);
    let has_ticked = |node: &TestNode| {
        let shards = node.node().app().router.local().running();
        shards.iter().all(|shard| shard.stats().log_time_ms > began_ms + 5 * MINUTE_MS)
    };
    clock.advance_until(20, || nodes.iter().all(has_ticked)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ids_expire_by_the_time_that_a_node_runs() {
    let clock = ForwardClock::new();
    let mut node = TestNode::start_on(machine(&clock), |_| {}).await;
    node.set(json!({"dedup.horizon": "15m"})).await;
    let orders = orders(clock.wall_ms(), 20);
    assert_eq!(send(&node, &orders).await, 20);
    // The second time, the first outage comes from a snapshot.
    for _ in 0..2 {
        node.stop().await;
        clock.advance(3 * DAY_MS);
        node.restart_with(|_| {}).await;
        assert_eq!(send(&node, &orders).await, 0);
        send(&node, &json!({"event": "other"})).await;
    }
    assert_eq!(node.audit("range=7d").await["result"], "agrees");
    for new in [0, 20] {
        run_ten_minutes(std::slice::from_ref(&node), &clock).await;
        assert_eq!(send(&node, &orders).await, new);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn events_from_before_an_outage_can_be_taken_back_and_sent_again() {
    let clock = ForwardClock::new();
    let mut node = TestNode::start_on(machine(&clock), |_| {}).await;
    let sent_ms = clock.wall_ms();
    assert_eq!(send(&node, &orders(sent_ms, 20)).await, 20);
    node.stop().await;
    clock.advance(3 * DAY_MS);
    node.restart_with(|_| {}).await;
    let which = json!({"event": "buy", "from": (sent_ms - HOUR_MS).to_string()});
    assert_eq!(node.take_back("/v1/events/delete", which).await["events"], 20);
    assert_eq!(send(&node, &orders(sent_ms, 20)).await, 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_after_days_leaves_a_horizon_for_sending_events_again() {
    let clock = ForwardClock::new();
    let mut nodes = fleet_with(|_| machine(&clock), |_, _| {}).await;
    let is_configured = |node: &TestNode| {
        let shards = node.node().app().router.local().running();
        shards.iter().all(|shard| !shard.stats().id_expiry.horizon.aging.is_always())
    };
    clock.advance_until(0, || nodes.iter().all(is_configured)).await;
    // All shards are empty meanwhile, and some stay so. Twice, because a replica that restarts alone
    // does not know that its last entry is committed.
    let founded_ms = clock.wall_ms();
    for _ in 0..2 {
        run_ten_minutes(&nodes, &clock).await;
    }
    let sent_ms = clock.wall_ms();
    send(&nodes[0], &orders(sent_ms, 1)).await;
    whole(&nodes).await;
    stop(&mut nodes).await;

    clock.advance(3 * DAY_MS);
    let node = &mut nodes[0];
    node.restart_with(|_| {}).await;
    let (code, said) = run_command(&["cluster", "recover", "--yes"], &node.url("")).await;
    assert!(code == 0 && said.contains("Send again what arrived from"), "{said}");
    let loss = node.get("/v1/cluster/losses").await.body["data"][0].take();
    let is_after = |field: &str, time_ms| {
        loss[field].as_str() > Some(&tallymesh_protocol::time::rfc3339(time_ms))
    };
    assert!(is_after("arrived_from", founded_ms + 5 * MINUTE_MS), "{loss}");
    assert!(is_after("resend_until", clock.wall_ms() + 23 * HOUR_MS), "{loss}");
    assert_eq!(send(node, &orders(sent_ms, 3)).await, 2);
}
