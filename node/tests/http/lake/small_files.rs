//! Small files of raw events are merged, and have the same events afterwards.

use std::time::Duration;

use serde_json::json;
use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::ByteSize;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::{DAY_MS, HOUR_MS};
use tallymesh_storage::clock::Clock;
use tallymesh_storage::shard::ShardState;
use tokio::time::Instant;

use super::{AUDITED, NEW_YEAR_MS, roomy};
use crate::http::harness::{ForwardClock, TestNode, in_time};

/// Waits until the files of raw events have these numbers of events, and are in the store if the
/// node has one.
async fn until_files(node: &TestNode, events: &[u64]) {
    let has_store = !node.config.lake.url.is_empty();
    let look = move |state: &ShardState| {
        let files = state.kept_files().filter(|kept| kept.file.is_raw());
        let in_place =
            files.map(|kept| (kept.is_stored() || !has_store).then_some(kept.file.events));
        in_place.collect::<Option<Vec<u64>>>()
    };
    let router = &node.node().app().router;
    in_time("files of raw events", async {
        loop {
            let deadline = Instant::now() + Duration::from_secs(10);
            let found = router.look(ShardId(0), deadline, look).await;
            if found.ok().flatten().as_deref() == Some(events) {
                break;
            }
            tokio::task::yield_now().await;
        }
    })
    .await;
}

/// Makes the `nth` file of raw events, counted from 1, of a single event.
pub(super) async fn add_file(node: &mut TestNode, nth: usize, time_ms: i64) {
    let event =
        json!({"event_id": format!("{nth}"), "event": "buy", "timestamp": time_ms, "n": nth});
    assert_eq!(node.post_ndjson(event.to_string()).await.counts().1, 1);
    // Events move once a snapshot has them.
    node.save().await;
    node.restart_with(|config| config.lake.raw = ByteSize(0)).await;
    until_files(node, &vec![1; nth]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_small_files_of_a_day_become_one_when_it_is_over() {
    let clock = ForwardClock::new();
    clock.advance(DAY_MS - clock.wall_ms() % DAY_MS + HOUR_MS);
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, roomy).await;
    add_file(&mut node, 1, NEW_YEAR_MS).await;
    add_file(&mut node, 2, NEW_YEAR_MS + DAY_MS).await;
    let events = "/v1/events?metric=buy&from=2026-01-01&to=2026-01-11";
    let before = node.get(events).await.body["data"].clone();
    assert_eq!(before.as_array().map(Vec::len), Some(2), "{before}");

    node.stop().await;
    clock.advance(DAY_MS);
    node.restart_with(|_| {}).await;
    until_files(&node, &[2]).await;
    assert_eq!(node.get(events).await.body["data"], before);
    node.restart_with(|_| {}).await;
    assert_eq!(node.get(events).await.body["data"], before, "after a restart");
    assert_eq!(node.audit(AUDITED).await["result"], "agrees");
}
