//! Tests that erased events do not reach the store.

use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::replay::deleted::{DeletedEvents, Numbers};
use tallymesh_protocol::replay::{ReplayEntry, ReplayOf, ReplayStep, stretches_of};
use tallymesh_storage::shard::ShardState;

use super::{NEW_YEAR_MS, Node, PATIENCE, until};

const SHARD: ShardId = ShardId(0);

/// Erases the second event of the shard, with the entries of a deletion.
async fn erase_one(node: &Node) {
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
    node.send(0..2).await;
    // Events move once a snapshot has them.
    router.capture_shard(SHARD, PATIENCE).await.expect("saves");
    until("a file", async || history.offload_raw_events(router, SHARD, now_ms).await).await;
    erase_one(&node).await;

    assert_eq!(history.store_one_file(router, SHARD, now_ms).await, Ok(false));
    assert_eq!(node.look(SHARD, files).await, [(2, false, false)]);
    assert!(history.rewrite_overdue(router, SHARD).await);
    assert_eq!(history.store_one_file(router, SHARD, now_ms).await, Ok(true));
    assert_eq!(node.look(SHARD, files).await, [(1, true, true)]);
    router.shutdown().await;
}
