//! Tests repairs that need several files, and those that are disturbed. Steps and pages are tiny
//! here.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tallymesh_cluster::meta::audit::Author;
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{HistoryEntry, Move};
use tallymesh_protocol::time::{DAY_MS, Grain, HOUR_MS};
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::history::lost::Rebuilding;
use tallymesh_storage::windows::KeptFile;

use super::erasure::{erase_one, erase_second};
use super::{NEW_YEAR_MS, Node, PATIENCE, file, until};
use crate::config::units::{ByteSize, Keep, Period};
use crate::lake::repair::{
    GiveUp, LostFiles, RepairOrder, RepairOutcome, RepairProgress, Repaired,
};
use crate::lake::unreadable_files::{BackupCopies, Wanted};
use crate::lake::{Feeder, led};

const SHARD: ShardId = ShardId(0);

/// The contents of files by name, in place of a backup.
#[derive(Default)]
pub struct InBackup(pub BTreeMap<String, Bytes>);

impl BackupCopies for InBackup {
    fn copy_of(&self, _: ShardId, file: Wanted) -> BoxFuture<'_, Result<Option<Bytes>, String>> {
        Box::pin(async move { Ok(self.0.get(file.name()).cloned()) })
    }
}

/// Backups without files, which let something happen during each search in them.
struct Meanwhile<F>(F);

impl<F, T> BackupCopies for Meanwhile<F>
where
    F: Fn() -> T + Send + Sync,
    T: Future<Output = ()> + Send,
{
    fn copy_of(&self, _: ShardId, _: Wanted) -> BoxFuture<'_, Result<Option<Bytes>, String>> {
        Box::pin(async {
            self.0().await;
            Ok(None)
        })
    }
}

impl Node {
    pub async fn repair(
        &self,
        path: &str,
        give_up: GiveUp,
        backups: &dyn BackupCopies,
    ) -> Result<Option<Repaired>, Problem> {
        let progress = &Mutex::default();
        let order =
            RepairOrder { by: &Author::default(), give_up, skip_rebuild: false, backups, progress };
        Box::pin(self.history.repair(&self.router, path, order)).await
    }

    pub async fn lost_files(
        &self,
        cursor: Option<&str>,
        page_time: Duration,
    ) -> Result<LostFiles, Problem> {
        Box::pin(self.history.lost_files(&self.router, cursor, page_time)).await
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
        let page = node.lost_files(cursor.as_deref(), PATIENCE).await.expect("searches");
        names.extend(page.data.into_iter().map(|missing| missing.file));
        ended.push(page.shards.len());
        cursor = page.cursor;
    }
    assert_eq!((names, ended, cursor), (lost.0.into_keys().collect(), vec![0, 0, 1], None));
    assert!(node.lost_files(Some("x"), PATIENCE).await.is_err());
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_ends_when_its_time_is_up_although_nothing_is_lost() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Box::pin(Node::start(store.path(), 2, None)).await;
    until("it leads both", async || led(&node.router).len() == 2).await;
    for name in ["a", "b"] {
        node.apply(SHARD, Move::Merge { names: Vec::new(), file: file(name) }).await;
    }
    let mut cursor = None;
    for (shards, next) in [(0, Some("0:a")), (0, Some("0:b")), (1, Some("1:")), (1, None)] {
        let page = node.lost_files(cursor, Duration::ZERO).await.expect("searches");
        assert_eq!((page.data.len(), page.shards.len(), page.cursor.as_deref()), (0, shards, next));
        cursor = next;
    }
    let as_new_leader = node.lost_files(Some("f0:b"), Duration::ZERO).await.expect("searches");
    assert_eq!(as_new_leader.cursor.as_deref(), Some("0:a"));
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_that_only_a_follower_has_seen_is_listed() {
    const NAME: &str = "default/rollups_1d/data/0-1.parquet";
    let store = tempfile::tempdir().expect("a directory");
    let nodes = Box::pin(Node::trio(store.path())).await;
    let (leader, follower) = (&nodes[0], &nodes[1]);
    until("the first leads", async || leader.router.is_ready() && led(&leader.router) == [SHARD])
        .await;
    leader.apply(SHARD, Move::Merge { names: Vec::new(), file: file(NAME) }).await;
    let stored = || {
        let find = |state: &ShardState| state.kept_files().find(|kept| kept.is_stored()).cloned();
        follower.router.local().glance(SHARD, find).flatten()
    };
    until("the file is in the store", async || {
        for node in &nodes {
            node.check_store().await;
        }
        let _ = leader.history.store_one_file(&leader.router, SHARD, leader.now_ms()).await;
        stored().is_some()
    })
    .await;
    let path = store.path().join(leader.router.cluster_id()).join(NAME);
    std::fs::write(path, NAME.to_uppercase()).expect("writes");
    let kept = stored().expect("is stored");
    assert!(follower.history.whole_content(&follower.router, &kept).await.is_err());
    for (node, files) in [(leader, 0), (follower, 1)] {
        assert_eq!(node.lost_files(None, PATIENCE).await.expect("searches").data.len(), files);
    }
    Node::stop_all(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_entry_that_another_has_overtaken_is_not_confirmed() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    let number = node.look(SHARD, ShardState::moves).await;
    for (name, has_effect) in [("first", true), ("second", false)] {
        let what = Move::Merge { names: Vec::new(), file: file(name) };
        let entry = HistoryEntry { number, what };
        assert_eq!(node.router.local().move_history(SHARD, &entry, &[name]).await, Ok(has_effect));
    }
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_are_given_up_while_their_shard_changes_other_files() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    node.store_events(0..2).await;
    let all = async || node.look(SHARD, |state| Vec::from_iter(state.kept_files().cloned())).await;
    let before = all().await;
    lose(&node, &store.path().join(node.router.cluster_id()), &before[..1]);
    let busy = Meanwhile(|| node.apply(SHARD, Move::Forget { keys: Vec::new() }));
    let done = node.repair(&before[0].file.name, GiveUp::RawEvents, &busy).await.expect("answers");
    assert_eq!(done.map(|done| done.outcome), Some(RepairOutcome::GivenUp));
    assert_eq!(all().await.len(), 1);
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_returns_to_the_store_at_the_last_moment_is_not_given_up() {
    let store = tempfile::tempdir().expect("a directory");
    let (node, folder) = with_a_chain_of_files(store.path()).await;
    node.store_events(1..2).await;
    let events = node.look(SHARD, |state| state.kept_files().find(|of| of.file.is_raw()).cloned());
    for kept in [node.files_of(Grain::Minute).await.remove(0), events.await.expect("a file")] {
        let (name, searches) = (&kept.file.name, AtomicU32::new(0));
        let copy = lose(&node, &folder, std::slice::from_ref(&kept));
        // The second search is among the last checks.
        let restoring = Meanwhile(|| async {
            if searches.fetch_add(1, Ordering::Relaxed) == 1 {
                std::fs::write(folder.join(name), &copy.0[name]).expect("writes");
            }
        });
        let done = node.repair(name, GiveUp::Anything, &restoring).await;
        assert_eq!(searches.into_inner(), 2, "{done:?}");
        let name = name.clone();
        let has_it = move |state: &ShardState| state.kept_files().any(|of| of.file.name == name);
        assert!(node.look(SHARD, has_it).await, "{done:?}");
    }
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebuild_waits_for_a_file_that_fails_and_names_all_its_files_if_that_lasts() {
    let store = tempfile::tempdir().expect("a directory");
    let (node, folder) = with_a_chain_of_files(store.path()).await;
    let (before, hours) = (node.hours().await, node.files_of(Grain::Hour).await);
    let minutes = node.files_of(Grain::Minute).await.pop().expect("a file");
    let (name, path) = (&minutes.file.name, folder.join(&minutes.file.name));
    let copy = lose(&node, &folder, std::slice::from_ref(&minutes));
    lose(&node, &folder, &hours);
    // Nobody can open a socket, whoever runs the test.
    let (socket, intact) = (store.path().join("socket"), store.path().join("intact"));
    std::os::unix::net::UnixListener::bind(&socket).expect("binds");
    std::fs::rename(socket, &path).expect("renames");
    std::fs::write(&intact, &copy.0[name]).expect("writes");
    let (first, backups) = (&hours[0].file.name, &InBackup::default());

    let done = node.repair(first, GiveUp::Anything, backups).await.expect("answers");
    let done = done.expect("has the file");
    assert!(done.outcome == RepairOutcome::Failed && done.files.len() > 1, "{done:?}");

    let progress = &Mutex::<RepairProgress>::default();
    let events: u64 = before.iter().map(|(_, events)| events).sum();
    let order = RepairOrder {
        by: &Author::default(),
        give_up: GiveUp::Nothing,
        skip_rebuild: false,
        backups,
        progress,
    };
    let (done, ()) =
        tokio::join!(Box::pin(node.history.repair(&node.router, first, order)), async {
            until("it waits", async || progress.lock().waits_because.is_some()).await;
            let rebuilt = progress.lock().rebuilt;
            assert!(0 < rebuilt && rebuilt < events, "{rebuilt} of {events}");
            std::fs::rename(intact, path).expect("renames");
        });
    assert_eq!(done.expect("answers").map(|done| done.outcome), Some(RepairOutcome::Rebuilt));
    let RepairProgress { rebuilt, waits_because } = progress.lock().clone();
    assert_eq!((rebuilt, waits_because), (events, None));
    assert_eq!(node.hours().await, before);
    node.router.shutdown().await;
}
