//! The hours and the day of today leave memory before the day is over.

use std::ops::Range;
use std::time::Duration;

use serde_json::Value;
use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::{ByteSize, Keep, Period};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::{DAY_MS, Grain, HOUR_MS};
use tallymesh_storage::clock::Clock;
use tallymesh_storage::shard::ShardState;
use tokio::time::Instant;

use super::{count, roomy};
use crate::http::harness::{ForwardClock, TestNode};

/// Just enough for the hours, and for the day, to take more than the 4 MiB from which they leave.
const EVENTS: i64 = 128_000;

/// Sends events for the first two hours of a day. Each source has one in each of them.
async fn send(node: &TestNode, day_ms: i64, numbers: Range<i64>) {
    let event = |n: i64| {
        let (time_ms, source, user) = (day_ms + n % 2 * HOUR_MS, n % EVENTS / 2, n % 20);
        format!(
            r#"{{"event_id":"{n}","event":"page_view","timestamp":{time_ms},"source":"s{source}","user_id":"u{user}","session_id":"s{user}","value":{}}}"#,
            n % 50,
        )
    };
    for lines in numbers.map(event).collect::<Vec<_>>().chunks(5_000) {
        assert_eq!(node.post_ndjson(lines.join("\n")).await.status, 200);
    }
}

/// Counts by day, hour and minute.
async fn numbers(node: &TestNode, day_ms: i64) -> Vec<Value> {
    let mut all = Vec::new();
    for (step, span_ms) in [("1d", DAY_MS), ("1h", 2 * HOUR_MS), ("1m", 2 * HOUR_MS)] {
        let range = format!("from={day_ms}&to={}&step={step}", day_ms + span_ms);
        let path = format!("/v1/query?metric=page_view&{range}&agg=events,users,sum");
        let answer = node.get(&path).await;
        assert!(answer.is_ok() && answer.body["receipt"]["grain"] == step, "{answer:?}");
        all.push(answer.body["data"].clone());
    }
    all
}

/// The number of events in the files of each grain.
fn in_files(state: &ShardState) -> [u64; 3] {
    Grain::ALL.map(|grain| {
        let files = state.history_files().iter().filter(|kept| kept.file.grain == grain);
        files.map(|kept| kept.file.events).sum()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn today_leaves_memory_and_has_the_same_answers_at_every_grain() {
    // At noon, so that the day cannot end during the test.
    let clock = ForwardClock::new();
    let day_ms = Grain::Day.floor(clock.wall_ms()) + DAY_MS;
    clock.advance(day_ms + 12 * HOUR_MS - clock.wall_ms());
    let mut node = TestNode::start_on(Machine { clock, ..Machine::this_one() }, |config| {
        roomy(config);
        config.retention.raw = Keep::For(Period::ZERO);
        config.retention.journeys = Keep::For(Period::ZERO);
    })
    .await;
    send(&node, day_ms, 0..EVENTS).await;
    // Each event has a window of a minute, and after the roll-up one of an hour.
    node.until("tallymesh_shard_windows", |windows| windows >= 2.0 * EVENTS as f64).await;
    let before = numbers(&node, day_ms).await;
    assert_eq!(count(&before), EVENTS as u64);

    node.restart_with(|config| config.lake.hot = ByteSize(0)).await;
    node.until("tallymesh_shard_file_bytes", |bytes| bytes > 0.0).await;
    node.until("tallymesh_shard_window_bytes", |bytes| bytes == 0.0).await;
    let deadline = Instant::now() + Duration::from_secs(10);
    let left = node.node().app().router.look(ShardId(0), deadline, in_files).await;
    assert_eq!(left.expect("the shard answers"), [EVENTS as u64; 3]);
    assert_eq!(numbers(&node, day_ms).await, before);

    // More events for windows and users that are in the files.
    send(&node, day_ms, EVENTS..EVENTS + 2).await;
    node.restart_with(|_| {}).await;
    let after = numbers(&node, day_ms).await;
    for (before, after) in before.iter().zip(&after) {
        let (was, is) = (&before[0]["values"], &after[0]["values"]);
        assert_eq!(is["users"], was["users"]);
    }
    assert_eq!([0, 1, 2].map(|grain| count(&after[grain..])), [EVENTS as u64 + 2; 3]);
    let audit = node.audit(&format!("from={day_ms}&to={}", day_ms + DAY_MS)).await;
    assert_eq!(audit["result"], "agrees", "{audit}");
}
