//! Windows and raw events take turns in leaving memory.

use std::time::Duration;

use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::ByteSize;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::{DAY_MS, HOUR_MS};
use tallymesh_storage::clock::Clock;
use tallymesh_storage::shard::ShardState;
use tokio::time::Instant;

use super::{roomy, send};
use crate::http::harness::{ForwardClock, TestNode};

/// Whether each history file has raw events, in the order in which they were written.
fn kinds_in_order(state: &ShardState) -> Vec<bool> {
    // A name ends with the shard, the log index at which the file was written, and a digest.
    let index_of = |name: &str| name.rsplit('/').next()?.split('-').nth(1)?.parse::<u64>().ok();
    let mut files: Vec<(u64, bool)> = state
        .kept_files()
        .map(|kept| (index_of(&kept.file.name).expect("an index"), kept.file.is_raw()))
        .collect();
    files.sort_unstable();
    files.into_iter().map(|(_, is_raw)| is_raw).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn windows_do_not_wait_until_no_raw_events_are_left_to_move() {
    // Early in a day, because the small files of a day are merged when it is over.
    let clock = ForwardClock::new();
    clock.advance(HOUR_MS - clock.wall_ms() % DAY_MS);
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, roomy).await;
    // Raw events that arrived hours apart are moved separately.
    for from in [0, 100, 200] {
        send(&node, from, from + 100).await;
        node.save().await;
        node.stop().await;
        clock.advance(2 * HOUR_MS);
        node.restart_with(|_| {}).await;
    }
    node.until("tallymesh_shard_window_bytes", |bytes| bytes > 0.0).await;
    node.until("tallymesh_shard_window_staying_bytes", |bytes| bytes == 0.0).await;

    node.restart_with(|config| (config.lake.hot, config.lake.raw) = (ByteSize(0), ByteSize(0)))
        .await;
    node.until("tallymesh_shard_file_bytes", |bytes| bytes > 0.0).await;
    node.until("tallymesh_shard_raw_bytes", |bytes| bytes == 0.0).await;
    let deadline = Instant::now() + Duration::from_secs(10);
    let kinds = node.node().app().router.look(ShardId(0), deadline, kinds_in_order).await;
    let kinds = kinds.expect("the shard answers");
    let first_windows = kinds.iter().position(|is_raw| !is_raw).expect("windows have left");
    assert!(kinds[first_windows..].contains(&true), "raw events were all gone first: {kinds:?}");
}
