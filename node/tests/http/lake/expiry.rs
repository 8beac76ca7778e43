//! Expired data leaves the files, which the open tables list, without waiting for the rest of them.

use std::time::Duration;

use serde_json::json;
use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::{ByteSize, Keep, Period};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::{DAY_MS, Grain, HOUR_MS, MINUTE_MS};
use tallymesh_storage::clock::Clock;
use tallymesh_storage::shard::ShardState;
use tokio::time::Instant;

use super::{NEW_YEAR_MS, crowded, roomy, until_files};
use crate::http::harness::{ForwardClock, TestNode, in_time};

#[tokio::test(flavor = "multi_thread")]
async fn events_leave_their_file_within_an_hour_although_others_are_kept_longer() {
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, |config| {
        roomy(config);
        config.retention.raw = Keep::For(Period::hours(1));
        config.retention.metrics.entry("buy".to_owned()).or_default().raw = Some(Keep::Forever);
    })
    .await;
    let events = ["buy", "view"].map(|name| json!({"event": name, "timestamp": NEW_YEAR_MS}));
    assert!(node.post_json("/v1/events", &json!(events)).await.is_ok());
    node.save().await;
    node.restart_with(|config| config.lake.raw = ByteSize(0)).await;
    until_files(&node, &[2]).await;

    node.stop().await;
    clock.advance(2 * HOUR_MS + MINUTE_MS);
    node.restart_with(|_| {}).await;
    until_files(&node, &[1]).await;
}

/// Waits until the files of minutes have this many events. Files are looked at every ten minutes,
/// so the clock moves on meanwhile.
async fn until_minutes(node: &TestNode, clock: &ForwardClock, events: u64) {
    let look = |state: &ShardState| {
        let files = state.history_files().iter().filter(|kept| kept.file.grain == Grain::Minute);
        files.map(|kept| kept.file.events).sum::<u64>()
    };
    let router = &node.node().app().router;
    in_time("files of minutes", async {
        loop {
            let deadline = Instant::now() + Duration::from_secs(10);
            if router.look(ShardId(0), deadline, look).await.is_ok_and(|found| found == events) {
                return;
            }
            clock.advance(10 * MINUTE_MS);
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_minutes_leave_a_file_that_also_has_current_ones() {
    let clock = ForwardClock::new();
    let first_ms = Grain::Day.floor(clock.wall_ms()) - 15 * DAY_MS;
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, |config| {
        crowded(config);
        config.retention.minute = Keep::For(Period::days(20));
    })
    .await;
    let events = [0, 1, 10].map(|day| json!({"event": "a", "timestamp": first_ms + day * DAY_MS}));
    assert!(node.post_json("/v1/events", &json!(events)).await.is_ok());
    node.restart_with(|config| config.lake.hot = ByteSize(0)).await;
    until_minutes(&node, &clock, 3).await;

    clock.advance(first_ms + 23 * DAY_MS - clock.wall_ms());
    until_minutes(&node, &clock, 1).await;
}
