//! Tests repairs that need several files, and those that are disturbed. Steps and pages are tiny
//! here.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use tallymesh_cluster::meta::audit::Author;
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{HistoryFile, Move};
use tallymesh_protocol::time::{DAY_MS, Grain, HOUR_MS};
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::lost::Rebuilding;
use tallymesh_storage::windows::KeptFile;

use super::erasure::{erase_one, erase_second};
use super::{NEW_YEAR_MS, Node, PATIENCE, file, until};
use crate::config::units::{ByteSize, Keep, Period};
use crate::lake::Feeder;
use crate::lake::repair::{GiveUp, RepairOrder, RepairOutcome, Repaired};
use crate::lake::unreadable_files::BackupCopies;

const SHARD: ShardId = ShardId(0);

/// The contents of files by name, in place of a backup.
#[derive(Default)]
pub struct InBackup(pub BTreeMap<String, Bytes>);

impl BackupCopies for InBackup {
    fn copy_of<'a>(
        &'a self,
        _: ShardId,
        file: &'a HistoryFile,
    ) -> BoxFuture<'a, Result<Option<Bytes>, String>> {
        Box::pin(async { Ok(self.0.get(&file.name).cloned()) })
    }
}

impl Node {
    pub async fn repair(
        &self,
        path: &str,
        give_up: GiveUp,
        backups: &InBackup,
    ) -> Result<Option<Repaired>, Problem> {
        let order = RepairOrder { by: &Author::default(), give_up, backups };
        Box::pin(self.history.repair(&self.router, path, order)).await
    }

    async fn files_of(&self, grain: Grain) -> Vec<Arc<KeptFile>> {
        let mut all = self.look(SHARD, |state| state.history_files().to_vec()).await;
        all.retain(|kept| kept.file.grain == grain);
        all
    }

    async fn has_staged(&self) -> bool {
        self.look(SHARD, ShardState::dropping_staged).await.is_some()
    }

    /// The start and the number of events of each hour.
    async fn hours(&self) -> Vec<(i64, u64)> {
        let pin =
            |state: &ShardState| state.pin_stretch(Grain::Hour, NEW_YEAR_MS, NEW_YEAR_MS + DAY_MS);
        let mut feeder = Feeder::new(&self.history, &self.router, PATIENCE);
        let pinned = self.look(SHARD, pin).await;
        let all = feeder.fold(pinned, Wants::ALL, Vec::new(), |all, window, _| {
            all.push((window.start_ms, window.values.count));
        });
        let mut all = all.await.map_err(|error| error.to_string()).expect("reads");
        all.sort_unstable();
        all
    }
}

/// Starts a node with three stored files of hours. Each shares an hour with the next.
async fn with_a_chain_of_files(store: &Path) -> (Node, PathBuf) {
    let node = Node::alone_with(store, |config| {
        (config.windows.lateness, config.windows.tick) = (Period::ms(20), Period::ms(20));
        (config.lake.hot, config.retention.minute) = (ByteSize(0), Keep::Forever);
    })
    .await;
    let Node { router, history, .. } = &node;
    for nth in 0..3 {
        for hour in [nth, nth + 1] {
            node.send_at(0..10 + nth as u32, NEW_YEAR_MS + hour * HOUR_MS + nth).await;
        }
        let events: u64 = (0..=nth as u64).map(|nth| 2 * (10 + nth)).sum();
        until("all windows are in files", async || {
            history.maintain(router, SHARD, node.now_ms()).await;
            let all = node.look(SHARD, |state| state.history_files().to_vec()).await;
            all.iter().map(|kept| kept.file.events).sum::<u64>() == 3 * events
        })
        .await;
    }
    while history.store_one_file(router, SHARD, node.now_ms()).await == Ok(true) {}
    let folder = store.join(router.cluster_id());
    (node, folder)
}

/// Deletes files from the store, and returns a backup of them.
fn lose(node: &Node, folder: &Path, files: &[Arc<KeptFile>]) -> InBackup {
    let take = |kept: &Arc<KeptFile>| {
        let (name, path) = (kept.file.name.clone(), folder.join(&kept.file.name));
        let content = std::fs::read(&path).expect("reads");
        std::fs::remove_file(path).expect("deletes");
        node.history.open.forget(&name);
        (name, content.into())
    };
    InBackup(files.iter().map(take).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_files_that_share_hours_are_replaced_by_several_at_once() {
    let store = tempfile::tempdir().expect("a directory");
    let (node, folder) = with_a_chain_of_files(store.path()).await;
    let (before, lost) = (node.hours().await, node.files_of(Grain::Hour).await);
    lose(&node, &folder, &lost);
    let done = node.repair(&lost[1].file.name, GiveUp::Nothing, &InBackup::default()).await;
    let done = done.expect("answers").expect("has the file");
    assert_eq!((done.outcome, done.files.len()), (RepairOutcome::Rebuilt, lost.len()));
    assert!(lost.len() >= 3 && node.files_of(Grain::Hour).await.len() > 3);
    assert_eq!(node.hours().await, before);
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebuild_puts_back_the_files_that_it_needs_and_keeps_nothing_if_it_fails() {
    let store = tempfile::tempdir().expect("a directory");
    let (node, folder) = with_a_chain_of_files(store.path()).await;
    let (before, hours) = (node.hours().await, node.files_of(Grain::Hour).await);
    let last_minutes = node.files_of(Grain::Minute).await.pop().expect("a file");
    let backup = lose(&node, &folder, std::slice::from_ref(&last_minutes));
    lose(&node, &folder, &hours);
    let (first, moves) = (&hours[0].file.name, node.look(SHARD, ShardState::moves).await);

    let done = node.repair(first, GiveUp::Anything, &InBackup::default()).await;
    let done = done.expect("answers").expect("has the file");
    assert!(done.outcome == RepairOutcome::Lost && done.why.contains(&last_minutes.file.name));
    assert!(node.look(SHARD, ShardState::moves).await > moves, "earlier hours were staged");
    assert!(!node.has_staged().await);

    let done = node.repair(first, GiveUp::Nothing, &backup).await.expect("answers");
    assert_eq!(done.map(|done| done.outcome), Some(RepairOutcome::Rebuilt));
    assert_eq!(node.hours().await, before);
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn staged_files_are_dropped_unless_a_repair_runs() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    node.apply(SHARD, Move::Stage { file: file("staged") }).await;
    let repair = node.history.repairing.lock().await;
    node.history.maintain(&node.router, SHARD, node.now_ms()).await;
    assert!(node.has_staged().await);
    drop(repair);
    node.history.maintain(&node.router, SHARD, node.now_ms()).await;
    assert!(!node.has_staged().await);
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_outdates_a_rebuild_only_if_it_changes_the_lost_files() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    node.send(0..2).await;
    for name in ["changed", "other"] {
        node.apply(SHARD, Move::Merge { names: Vec::new(), file: file(name) }).await;
    }
    let files = node.files_of(Grain::Day).await;
    let rebuilds = Vec::from_iter(files.iter().map(|kept| Rebuilding::new(kept, 1)));
    erase_second(&node, &["changed"]).await;
    let check = move |state: &_| Vec::from_iter(rebuilds.iter().map(|of| of.is_current(state)));
    assert_eq!(node.look(SHARD, check).await, [false, true]);
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn erased_events_stay_erased_in_a_file_that_is_put_back() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    erase_one(&node).await;
    node.router.capture_shard(SHARD, PATIENCE).await.expect("saves");
    let only = async || node.look(SHARD, |state| state.kept_files().next().cloned()).await;
    let kept = only().await.expect("a file");
    let (name, content) = (&kept.file.name, kept.content().expect("is here").to_vec());
    let path = node.dir.path().join("shards/0").join(kept.saved_as().expect("is saved"));
    std::fs::write(path, vec![0; content.len()]).expect("writes");

    let backup = InBackup([(name.clone(), content.clone().into())].into());
    let done = node.repair(name, GiveUp::Anything, &backup).await.expect("answers");
    assert_eq!(done.map(|done| done.outcome), Some(RepairOutcome::PutBack));
    let back = only().await.expect("a file");
    assert!(back.content().is_some_and(|bytes| bytes == content) && !back.is_whole());
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_of_a_search_have_each_lost_file_once() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    node.store_events(0..6).await;
    let all = node.look(SHARD, |state| Vec::from_iter(state.kept_files().cloned())).await;
    let lost = lose(&node, &store.path().join(node.router.cluster_id()), &all[1..]);
    let (mut names, mut ended, mut cursor) = (Vec::new(), Vec::new(), None);
    for _ in 0..3 {
        let page = Box::pin(node.history.lost_files(&node.router, cursor.as_deref())).await;
        let page = page.expect("searches");
        names.extend(page.data.into_iter().map(|missing| missing.file));
        ended.push(page.shards.len());
        cursor = page.cursor;
    }
    assert_eq!((names, ended, cursor), (lost.0.into_keys().collect(), vec![0, 0, 1], None));
    assert!(Box::pin(node.history.lost_files(&node.router, Some("x"))).await.is_err());
    node.router.shutdown().await;
}
