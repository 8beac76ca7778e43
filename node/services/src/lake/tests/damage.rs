//! Tests when another node's copy of a file is used.

use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use tallymesh_lake::digest;
use tallymesh_protocol::command::encode_history;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{HistoryEntry, HistoryFile, Move};
use tallymesh_replica::local::OtherCopies;
use tallymesh_storage::disk::{Disk, RealDisk, SimDisk};
use tallymesh_storage::files::ShardFiles;
use tallymesh_storage::shard::{ShardOptions, ShardState};
use tallymesh_storage::windows::KeptFile;

use super::{NEW_YEAR_MS, Node, PATIENCE, file, until};
use crate::lake::current::{Current, FileSource};
use crate::lake::led;
use crate::lake::unreadable_files::{check_no_copy, other_replicas};

const NAME: &str = "default/rollups_1d/data/0-1.parquet";

fn adding() -> Move {
    Move::Merge { names: Vec::new(), file: file(NAME) }
}

/// The file in a snapshot on this disk, with its path. No replica has it there, so none is rebuilt
/// in the middle of a test.
fn saved_on(disk: &SimDisk) -> (Arc<KeptFile>, PathBuf) {
    let files = ShardFiles::open(Arc::new(disk.clone()), "/shard-0").expect("opens");
    saved_in(&files, adding(), NAME.as_bytes())
}

fn saved_in(files: &ShardFiles, what: Move, content: &[u8]) -> (Arc<KeptFile>, PathBuf) {
    let mut state = ShardState::new(ShardOptions { dedup_memory_bytes_max: 1 << 20 });
    let entry = HistoryEntry { number: 0, what };
    state.apply(1, &encode_history(NEW_YEAR_MS, &entry, &[content])).expect("applies");
    let saved = state.save_plan().write(files, b"").expect("saves");
    state.mark_saved(&saved);
    let kept = state.history_files()[0].clone();
    let path = files.dir().join(kept.saved_as().expect("was saved"));
    (kept, path)
}

/// Other nodes that have every file.
struct Others;

impl OtherCopies for Others {
    fn copy_elsewhere<'a>(
        &'a self,
        name: &'a str,
        _: &'a (dyn Fn(&[u8]) -> bool + Send + Sync),
    ) -> BoxFuture<'a, Option<Bytes>> {
        ready(Some(Bytes::copy_from_slice(name.as_bytes()))).boxed()
    }
}

/// Using another copy has the replica rebuilt.
#[tokio::test(flavor = "multi_thread")]
async fn another_copy_is_used_for_a_lost_file_but_not_for_lack_of_descriptors() {
    let (store, disk) = (tempfile::tempdir().expect("a directory"), SimDisk::new());
    let node = Node::alone(store.path()).await;
    let (kept, path) = saved_on(&disk);
    disk.lack_descriptors(true);
    assert_eq!(node.history.whole_content(&Others, &kept).await.ok(), None);
    disk.lack_descriptors(false);
    disk.remove(&path).expect("removes");
    assert_eq!(node.history.whole_content(&Others, &kept).await.expect("is elsewhere"), NAME);
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sql_does_not_trust_a_damaged_file_after_it_has_verified_another_copy() {
    let (store, disk) = (tempfile::tempdir().expect("a directory"), SimDisk::new());
    let nodes = Node::pair(store.path()).await;
    nodes[0].apply(ShardId(0), adding()).await;
    let (kept, path) = saved_on(&disk);
    disk.flip_bit(&path, 0, 0).expect("it is there");
    let reader = &nodes[1];
    let current = Current::new(reader.history.clone(), reader.router.clone(), reader.dir.path());
    let source = FileSource::History(kept);
    for time in ["first", "second"] {
        let read = current.read(&source, 0..NAME.len() as u64).await.expect("is elsewhere");
        assert_eq!(read, NAME, "the {time} time");
    }
    Node::stop_all(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_uploaded_does_not_change_with_the_disk_after_it_was_verified() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    // It is large enough to be mapped.
    let content = vec![7_u8; 300 << 10];
    let large = HistoryFile { bytes: content.len() as u64, sha256: digest(&content), ..file(NAME) };
    let files = ShardFiles::open(Arc::new(RealDisk), store.path().join("shard")).expect("opens");
    let (kept, path) = saved_in(&files, Move::Merge { names: Vec::new(), file: large }, &content);
    let verified = node.history.content_to_upload(&Others, &kept).await.expect("is whole");
    let on_disk = std::fs::File::options().write(true).open(path).expect("opens");
    on_disk.write_all_at(&[8], 0).expect("writes");
    assert_eq!(verified[0], 7);
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_node_that_knows_a_file_says_that_it_has_no_copy() {
    let store = tempfile::tempdir().expect("a directory");
    let nodes = Node::pair(store.path()).await;
    let holder = nodes[0].router.cluster().expect("a member").me();
    let cluster = nodes[1].router.cluster().expect("a member");
    cluster.copy_at(holder, NAME).await.expect_err("it cannot tell");
    nodes[0].apply(ShardId(0), adding()).await;
    assert_eq!(cluster.copy_at(holder, NAME).await, Ok(Some(Bytes::from(NAME))));
    // The replica drops its copy, and the store never got one.
    nodes[0].apply(ShardId(0), Move::Store { name: NAME.to_owned(), class: None }).await;
    assert_eq!(cluster.copy_at(holder, NAME).await, Ok(None));
    Node::stop_all(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_on_any_replica_prevents_giving_up_even_if_it_cannot_be_read() {
    let (store, shard) = (tempfile::tempdir().expect("a directory"), ShardId(0));
    let nodes = Node::trio(store.path()).await;
    let Node { router, history, .. } = &nodes[0];
    until("the first leads, and all vote", async || {
        nodes.iter().all(|node| node.router.is_ready())
            && led(router) == [shard]
            && other_replicas(router, shard).len() == 2
    })
    .await;
    nodes[0].apply(shard, adding()).await;
    let saved_as = |state: &ShardState| state.kept_files().next()?.saved_as().map(str::to_owned);
    let mut paths = Vec::new();
    for node in &nodes {
        let (local, mut name) = (node.router.local(), None);
        until("a snapshot has the file", async || {
            node.router.capture_shard(shard, PATIENCE).await.expect("saves");
            name = local.glance(shard, saved_as).flatten();
            name.is_some()
        })
        .await;
        // Otherwise it would write the file again.
        local.guards().expect("its disk is real").close();
        paths.push(local.options().shard_dir(shard).join(name.expect("was saved")));
    }
    let lost = file(NAME);
    let check = async || check_no_copy(history, router, shard, &lost).await;
    std::fs::remove_file(&paths[2]).expect("removes");
    for (path, intact) in paths.iter().zip(["can be read again", "another replica has"]) {
        let refused = check().await.expect_err("it is intact");
        assert!(refused.contains(intact), "{refused}");
        std::fs::remove_file(path).expect("removes");
        std::os::unix::fs::symlink(path, path).expect("links");
        let refused = check().await.expect_err("it may be intact");
        assert!(refused.contains(&format!("{} cannot be read", path.display())), "{refused}");
        std::fs::remove_file(path).expect("removes");
    }
    assert_eq!(check().await, Ok(()));
    Node::stop_all(&nodes).await;
}
