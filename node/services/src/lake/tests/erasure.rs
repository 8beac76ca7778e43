//! Tests that erased events reach neither the store nor SQL.

use std::sync::Arc;

use serde_json::{Value, json};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::replay::deleted::{DeletedEvents, Numbers, STRETCHES_MAX};
use tallymesh_protocol::replay::{ReplayEntry, ReplayOf, ReplayStep, stretches_of};
use tallymesh_storage::shard::ShardState;

use super::{NEW_YEAR_MS, Node, PATIENCE, until};
use crate::lake::current::{Current, DeletedByFile};

const SHARD: ShardId = ShardId(0);

/// Moves two events to a file, and erases the second by the entries of a deletion.
async fn erase_one(node: &Node) {
    let (history, router, now_ms) = (&node.history, &node.router, node.now_ms());
    node.send(0..2).await;
    // Events move once a snapshot has them.
    router.capture_shard(SHARD, PATIENCE).await.expect("saves");
    until("a file", async || history.offload_raw_events(router, SHARD, now_ms).await).await;
    let days = stretches_of(&[NEW_YEAR_MS].into());
    let of = ReplayOf {
        number: 1,
        tenant: "default".into(),
        metric: String::new(),
        definitions_version: 0,
        days: days.clone(),
        metrics: Vec::new(),
    };
    let taken = DeletedEvents { numbers: Numbers::of(vec![1]), ids: Vec::new() };
    let swap = ReplayStep::Swap {
        tenant: "default".into(),
        metric: String::new(),
        moves: node.look(SHARD, ShardState::moves).await,
        files: Vec::new(),
        parts: Vec::new(),
        metrics: Vec::new(),
        holders: None,
        reschedules: true,
    };
    for (step, bytes) in [
        (ReplayStep::Begin(of), Vec::new()),
        (ReplayStep::Take { piece: 0, days }, taken.encode()),
        (ReplayStep::Whole { pieces: 1 }, Vec::new()),
        (swap, Vec::new()),
    ] {
        let entry = ReplayEntry { attempt: 1, step };
        node.router.local().replay(SHARD, &entry, &bytes).await.expect("decided");
    }
}

/// For each file: its events, whether it needs no rewriting, and whether it is in the store.
fn files(state: &ShardState) -> Vec<(u64, bool, bool)> {
    state.kept_files().map(|kept| (kept.file.events, kept.is_whole(), kept.is_stored())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn files_with_erased_events_are_rewritten_before_they_are_uploaded() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    let (history, router, now_ms) = (&node.history, &node.router, node.now_ms());
    erase_one(&node).await;

    assert_eq!(history.store_one_file(router, SHARD, now_ms).await, Ok(false));
    assert_eq!(node.look(SHARD, files).await, [(2, false, false)]);
    assert!(history.rewrite_overdue(router, SHARD).await);
    assert_eq!(history.store_one_file(router, SHARD, now_ms).await, Ok(true));
    assert_eq!(node.look(SHARD, files).await, [(1, true, true)]);
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_with_erased_events_is_only_lent_to_a_build_that_skips_them() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    erase_one(&node).await;
    let current = Current::new(node.history.clone(), node.router.clone(), node.dir.path());
    let mut asked =
        json!({"part": {"tenant": "default", "table": "events", "shard": 0, "time_ms": 100_000}});
    let refused = current.answer(&asked.to_string()).await.expect_err("is refused");
    assert!(refused.contains("being rewritten"), "{refused}");

    asked["part"]["skips_deleted"] = true.into();
    let part = current.answer(&asked.to_string()).await.expect("is lent");
    let part: Value = serde_json::from_slice(&part).expect("JSON");
    assert_eq!(part["deleted"], json!([{"files": [0], "rows": {"events": [[1, 1]]}}]));
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn too_many_erased_events_are_not_described_but_only_matter_until_the_rewrite() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    erase_one(&node).await;
    let many = Arc::new(Numbers::from_steps(&vec![(1, 1); STRETCHES_MAX]));
    let is_described = async |shards: u16| {
        let files: Vec<_> = node.look(SHARD, |state| state.kept_files().cloned().collect()).await;
        DeletedByFile::of_shard(&files, &many, shards).is_some()
    };
    assert!(is_described(16).await && !is_described(32).await);
    assert!(node.history.rewrite_overdue(&node.router, SHARD).await);
    assert!(is_described(32).await);
    node.router.shutdown().await;
}
