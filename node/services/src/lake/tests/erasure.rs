//! Tests that erased events reach neither the store nor SQL.

use std::sync::Arc;

use serde_json::{Value, json};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::Move;
use tallymesh_protocol::replay::deleted::{DeletedEvents, Numbers, STRETCHES_MAX};
use tallymesh_protocol::replay::{ReplayEntry, ReplayOf, ReplayStep, stretches_of};
use tallymesh_replica::local::Unread;
use tallymesh_storage::shard::ShardState;

use super::{NEW_YEAR_MS, Node, PATIENCE, file, until};
use crate::lake::RECHECK_MS;
use crate::lake::current::{Current, DeletedByFile};
use crate::lake::maintenance::Task;

const SHARD: ShardId = ShardId(0);

/// Moves two events to a file, and erases the second.
pub(super) async fn erase_one(node: &Node) {
    write_two(node).await;
    erase_second(node, &[]).await;
}

/// Like [`erase_one`], after the file has been uploaded.
async fn erase_one_in_store(node: &Node) {
    write_two(node).await;
    assert_eq!(node.history.store_one_file(&node.router, SHARD, node.now_ms()).await, Ok(true));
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
pub(super) async fn erase_second(node: &Node, files: &[&str]) {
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
    assert!(node.run(Task::RemoveErasedEvents, now_ms).await);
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
    assert!(node.run(Task::RemoveErasedEvents, node.now_ms()).await);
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
    erase_one_in_store(&node).await;
    let (folder, away) = (store.path().join(router.cluster_id()), store.path().join("away"));
    std::fs::rename(&folder, &away).expect("renames");
    assert_eq!(history.maintenance.urgent.warning(1, true), None);
    let on_full_disk = history.maintenance.urgent.warning(1, false).expect("a warning");
    assert!(on_full_disk.contains("no room"), "{on_full_disk}");
    node.run(Task::RemoveErasedEvents, now_ms).await;
    node.until_warnings(|told| told.contains("still hold deleted") && told.contains(".parquet"))
        .await;

    std::fs::rename(&away, &folder).expect("renames");
    assert!(!node.run(Task::RemoveErasedEvents, now_ms + 9_000).await);
    assert!(node.run(Task::RemoveErasedEvents, now_ms + RECHECK_MS).await);
    node.until_warnings(str::is_empty).await;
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
    for round in 1..=2 {
        assert!(node.run(Task::RemoveReplacedWindows, node.now_ms() + round * RECHECK_MS).await);
        let failed = format!("failed for {round} of them");
        node.until_warnings(|told| told.contains("2 history files") && told.contains(&failed))
            .await;
    }
    // Another node leads.
    node.history.maintenance.urgent.keep_only(&[]);
    node.until_warnings(|told| !told.contains("2 history files")).await;
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_rewrites_back_off_and_wait_longest_for_an_archived_file() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    erase_one(&node).await;
    let retries = node.history.maintenance.urgent.clone();
    let pauses_s = move |state: &ShardState| {
        let name = &state.kept_files().next().expect("a file").file.name;
        let pause_s = |attempt: usize| {
            let why = Unread { why: String::new(), restore: (attempt == 8).then(String::new) };
            retries.failed(SHARD, name, &why, 0);
            (0..86_400).find(|s| retries.next(SHARD, state, |_| true, s * 1_000).is_some())
        };
        (0..9).filter_map(pause_s).collect::<Vec<i64>>()
    };
    assert_eq!(node.look(SHARD, pauses_s).await, [10, 20, 40, 80, 160, 320, 600, 600, 3_600]);
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_events_move_while_a_rewrite_waits_for_its_download() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    let (history, router, now_ms) = (&node.history, &node.router, node.now_ms());
    erase_one_in_store(&node).await;
    assert!(!history.maintain(router, SHARD, now_ms).await, "it must not spin");
    assert!(history.maintenance.wants_download(SHARD));
    node.send_saved(2).await;
    assert!(history.maintain(router, SHARD, now_ms).await);
    assert_eq!(node.look(SHARD, files).await, [(2, false, true), (1, true, false)]);

    assert!(history.download(router, SHARD, now_ms).await.is_ok());
    // The writer needs the store no more.
    std::fs::remove_dir_all(store.path().join(router.cluster_id())).expect("removes");
    assert!(history.maintain(router, SHARD, now_ms).await);
    assert_eq!(node.look(SHARD, files).await, [(1, true, false); 2]);
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_whose_downloads_keep_failing_leaves_the_others_their_turn() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    let (history, router, now_ms) = (&node.history, &node.router, node.now_ms());
    let name = "default/rollups_1d/data/0-1.parquet";
    write_two(&node).await;
    node.apply(SHARD, Move::Merge { names: Vec::new(), file: file(name) }).await;
    while history.store_one_file(router, SHARD, now_ms).await == Ok(true) {}
    erase_second(&node, &[name]).await;
    std::fs::remove_dir_all(store.path().join(router.cluster_id())).expect("removes");
    // The first file is due again by the second round.
    for now_ms in [now_ms, now_ms + RECHECK_MS] {
        history.maintain(router, SHARD, now_ms).await;
        assert!(history.download(router, SHARD, now_ms).await.is_err());
    }
    let warning = history.maintenance.urgent.warning(2, true).expect("a warning");
    assert!(warning.contains("failed for 2 of them"), "{warning}");
    router.shutdown().await;
}
