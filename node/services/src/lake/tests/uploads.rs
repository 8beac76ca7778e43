//! Tests uploads beside a shard's writer, and beside files that the store refuses.

use std::sync::Arc;

use futures::future::join;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::Move;
use tallymesh_protocol::time::{DAY_MS, HOUR_MS};
use tallymesh_replica::local::HistoryReader;
use tallymesh_storage::shard::ShardState;

use super::{Node, file, until};
use crate::config;
use crate::lake::store::Classes;

const SHARD: ShardId = ShardId(0);
const FIRST: &str = "one/rollups_1d/data/0-1.parquet";
const SECOND: &str = "two/rollups_1d/data/0-2.parquet";

fn adding(name: &str) -> Move {
    Move::Merge { names: Vec::new(), file: file(name) }
}

fn are_stored(state: &ShardState) -> Vec<bool> {
    state.kept_files().map(|kept| kept.is_stored()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_counts_after_other_moves_unless_its_file_was_replaced() {
    let replacing = Move::Rewrite { name: FIRST.to_owned(), file: Some(file(SECOND)) };
    for (meanwhile, expected) in [(adding(SECOND), vec![true, false]), (replacing, vec![false])] {
        let store = tempfile::tempdir().expect("a directory");
        let node = Node::alone(store.path()).await;
        let Node { history, router, .. } = &node;
        node.apply(SHARD, adding(FIRST)).await;
        let object = store.path().join(router.cluster_id()).join(FIRST);
        let lock = history.lock_moves(SHARD).await;
        let writer = async {
            until("the object", async || object.exists()).await;
            node.apply(SHARD, meanwhile).await;
            node.send_saved(0).await;
            assert!(!node.look(SHARD, are_stored).await[0], "it would take the writer's number");
            drop(lock);
        };
        let upload = history.store_one_file(router, SHARD, node.now_ms());
        assert_eq!(Box::pin(join(upload, writer)).await.0, Ok(true));
        assert_eq!(node.look(SHARD, are_stored).await, expected);
        router.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_writer_holds_the_lock_while_it_works() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    node.send_saved(0).await;
    let mut round = Box::pin(node.history.maintain(&node.router, SHARD, node.now_ms()));
    let watched = std::future::poll_fn(|context| {
        let polled = round.as_mut().poll(context);
        assert_eq!(node.history.move_locks[0].try_lock().is_ok(), polled.is_ready());
        polled
    });
    assert!(watched.await);
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_folder_that_cannot_be_written_holds_up_only_its_own_files() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    let Node { history, router, .. } = &node;
    let folder = store.path().join(router.cluster_id());
    std::fs::create_dir_all(&folder).expect("creates");
    std::fs::write(folder.join("one"), "").expect("writes");
    for name in [FIRST, SECOND] {
        node.apply(SHARD, adding(name)).await;
    }
    for expected in [None, Some(true), Some(false)] {
        assert_eq!(history.store_one_file(router, SHARD, node.now_ms()).await.ok(), expected);
    }
    assert_eq!(node.look(SHARD, are_stored).await, [false, true]);
    assert!(history.status().failure.is_some_and(|why| why.contains(FIRST)));

    std::fs::remove_file(folder.join("one")).expect("removes");
    assert_eq!(history.store_one_file(router, SHARD, node.now_ms() + HOUR_MS).await, Ok(true));
    assert_eq!(history.status().failure, None);
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_gets_its_class_once_it_has_settled_and_raw_events_age_from_their_arrival() {
    let dir = tempfile::tempdir().expect("a directory");
    let node = Node::alone(dir.path()).await;
    let store = node.history.store.as_ref().expect("a store");
    node.store_events(0..1).await;
    let files = || node.look(SHARD, |state| state.kept_files().cloned().collect::<Vec<_>>());
    let after = |days: i64| node.now_ms() + days * DAY_MS;
    let mut config = config::Lake::default();
    let unset = Classes::new(&config, true);
    config.storage_class.insert("2d".parse().expect("a period"), "GLACIER".to_owned());
    let (classes, new) = (Classes::new(&config, true), files().await);
    let due = |days: i64| classes.due(new.iter(), after(days)).len();
    assert_eq!([due(1), due(3)], [0, 1], "the event itself is far older");
    assert_eq!(classes.is_settling(store, &new[0], after(3)).await, Ok(true));
    assert_eq!([due(7), due(9)], [0, 1], "the store is not asked again meanwhile");
    let restarted = Classes::new(&config, true);
    assert_eq!(restarted.is_settling(store, &new[0], after(9)).await, Ok(false));

    // A file keeps its class unless another is named for its age, and then does not wait again.
    let (name, class) = (new[0].file.name.clone(), Some("STANDARD_IA".to_owned()));
    node.apply(SHARD, Move::Store { name, class }).await;
    let moved = files().await;
    assert!(unset.due(moved.iter(), after(9)).is_empty());
    assert_eq!([1, 3].map(|days| classes.due(moved.iter(), after(days)).len()), [0, 1]);
    assert_eq!(classes.is_settling(store, &moved[0], after(3)).await, Ok(false));
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_has_moved_to_the_store_is_closed() {
    let dir = tempfile::tempdir().expect("a directory");
    let (node, shard) = (Node::alone(dir.path()).await, ShardId(0));
    let (history, router) = (&node.history, &node.router);
    node.send_saved(0).await;
    assert!(history.offload_raw_events(router, shard, node.now_ms()).await);
    let kept = node.look(shard, |state| state.kept_files().next().cloned()).await;
    let open = history.open_raw(&kept.expect("a file"));
    let open = Arc::downgrade(&open.expect("opens"));

    history.close_files_that_left_the_shards(router);
    assert_eq!(open.strong_count(), 1, "the shard still has it");
    assert_eq!(history.store_one_file(router, shard, node.now_ms()).await, Ok(true));
    history.close_files_that_left_the_shards(router);
    assert_eq!(open.strong_count(), 0);
    router.shutdown().await;
}
