//! Tests that erased events reach neither the store nor SQL.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::Move;
use tallymesh_protocol::replay::deleted::{DeletedEvents, Numbers, STRETCHES_MAX};
use tallymesh_protocol::replay::{ReplayEntry, ReplayOf, ReplayStep, stretches_of};
use tallymesh_replica::local::{HistoryReader, Unread};
use tallymesh_storage::shard::ShardState;

use super::{NEW_YEAR_MS, Node, PATIENCE, file, until};
use crate::lake::RECHECK_MS;
use crate::lake::current::{Current, DeletedByFile};

const SHARD: ShardId = ShardId(0);

/// Moves two events to a file, and erases the second.
async fn erase_one(node: &Node) {
    write_two(node).await;
    erase_second(node, &[]).await;
}

async fn write_two(node: &Node) {
    let (history, router, now_ms) = (&node.history, &node.router, node.now_ms());
    node.send(0..2).await;
    // Events move once a snapshot has them.
    router.capture_shard(SHARD, PATIENCE).await.expect("saves");
    until("a file", async || history.offload_raw_events(router, SHARD, now_ms).await).await;
}

/// Applies the entries of a deletion, which also replaces windows in these `files`.
async fn erase_second(node: &Node, files: &[&str]) {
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
        parts: files.iter().map(|&name| name.to_owned()).collect(),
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
    assert!(history.rewrite_erased(router, SHARD, now_ms).await);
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
    assert!(node.history.rewrite_erased(&node.router, SHARD, node.now_ms()).await);
    assert!(is_described(32).await);
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_round_of_maintenance_both_moves_new_events_and_removes_erased_ones() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    erase_one(&node).await;
    node.send_saved(2).await;
    assert!(node.history.maintain(&node.router, SHARD, node.now_ms()).await);
    assert_eq!(node.look(SHARD, files).await, [(1, true, false); 2]);
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_rewrite_is_reported_until_a_retry_succeeds() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    let (history, router, now_ms) = (&node.history, &node.router, node.now_ms());
    write_two(&node).await;
    assert_eq!(history.store_one_file(router, SHARD, now_ms).await, Ok(true));
    erase_second(&node, &[]).await;
    let (folder, away) = (store.path().join(router.cluster_id()), store.path().join("away"));
    std::fs::rename(&folder, &away).expect("renames");
    history.rewrite_erased(router, SHARD, now_ms).await;
    let warnings = history.status().warnings.concat();
    assert!(warnings.contains("still hold deleted") && warnings.contains(".parquet"), "{warnings}");

    std::fs::rename(&away, &folder).expect("renames");
    // After a timeout, files that have not failed get five minutes to themselves.
    history.retries.store_failed_after(Duration::from_secs(60), now_ms);
    assert!(!history.rewrite_erased(router, SHARD, now_ms + 659_000).await);
    assert!(history.rewrite_erased(router, SHARD, now_ms + 660_000).await);
    history.maintain(router, SHARD, now_ms + 660_000).await;
    assert_eq!(history.status().warnings.concat(), "");
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_file_with_replaced_windows_has_its_turn_however_many_fail() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    // These are not Parquet.
    let names = ["default/rollups_1d/data/0-1.parquet", "default/rollups_1d/data/0-2.parquet"];
    for name in names {
        node.apply(SHARD, Move::Merge { names: Vec::new(), file: file(name) }).await;
    }
    erase_second(&node, &names).await;
    // The first file is due again by the second round.
    for (round, goes_on) in (0..).zip([true, true, false]) {
        let now_ms = node.now_ms() + round * RECHECK_MS;
        assert_eq!(node.history.apply_own_retention(&node.router, SHARD, now_ms).await, goes_on);
    }
    let warnings = node.history.status().warnings.concat();
    assert!(warnings.starts_with("2 history files could not be rewritten"), "{warnings}");
    node.history.retries.keep_only(&[]);
    assert_eq!(node.history.status().warnings.concat(), "", "another node leads");
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_rewrites_back_off_and_wait_longest_for_an_archived_file() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    erase_one(&node).await;
    let retries = node.history.retries.clone();
    let pauses_s = move |state: &ShardState| {
        let name = &state.kept_files().next().expect("a file").file.name;
        let pause_s = |attempt: usize| {
            let why = Unread { why: String::new(), restore: (attempt == 8).then(String::new) };
            retries.urgent_failed(SHARD, name, &why, 0);
            (0..86_400).find(|s| retries.next_urgent(SHARD, state, |_| true, s * 1_000).is_some())
        };
        (0..9).filter_map(pause_s).collect::<Vec<i64>>()
    };
    assert_eq!(node.look(SHARD, pauses_s).await, [10, 20, 40, 80, 160, 320, 600, 600, 3_600]);
    node.router.shutdown().await;
}
