//! Tests the audit of the files in the store.

use super::*;

/// A period that no file has data of, so that the listing alone vouches for them.
const UNREAD: Range<i64> = 0..1;

/// Records that a shard has a file in the store, and returns its name. It is not uploaded.
async fn claim(node: &Node, shard: ShardId, number: u32) -> String {
    let name = format!("default/rollups_1d/data/{shard}-{number}.parquet");
    node.apply(shard, Move::Merge { names: Vec::new(), file: file(&name) }).await;
    node.apply(shard, Move::Store { name: name.clone(), class: None }).await;
    name
}

#[tokio::test(flavor = "multi_thread")]
async fn one_listing_serves_all_shards_and_newer_files_are_read() {
    let dir = tempfile::tempdir().expect("a directory");
    let node = Box::pin(Node::start(dir.path(), 2, None)).await;
    until("it leads both", async || led(&node.router).len() == 2).await;
    let store = node.history.store.as_ref().expect("a store");
    let upload = async |shard, number| {
        let name = claim(&node, shard, number).await;
        store.write(&name, name.clone().into()).await.expect("writes");
        name
    };
    let lost = async |shard, listing: &mut StoreListing| {
        node.audit(shard, UNREAD, listing).await.expect("a result").differences.told
    };
    let (first, second, mut listing) = (ShardId(0), ShardId(1), StoreListing::default());
    upload(first, 1).await;
    let listed = upload(second, 1).await;
    assert!(lost(first, &mut listing).await.is_empty());

    store.delete(&listed).await.expect("deletes");
    upload(second, 2).await;
    let missing = claim(&node, second, 3).await;
    let told = lost(second, &mut listing).await;
    assert!(told.len() == 1 && told[0].what.contains(&missing), "{told:?}");
    assert_eq!(lost(second, &mut StoreListing::default()).await.len(), 2, "the next audit");
    node.router.shutdown().await;
}

/// Asserts that an audit and a search both find just this lost file, and admit to being incomplete.
async fn assert_partly_checked(node: &Node, missing: &str) {
    let audit = node.audit(ShardId(0), UNREAD, &mut StoreListing::default()).await;
    let CopyAudit { layers, differences } = audit.expect("a result");
    let told = differences.told;
    assert!(told.len() == 1 && told[0].what.contains(missing), "{told:?}");
    assert_eq!((layers[0].compared, layers[0].unknown), (0, 1));
    let found = node.lost_files(None, PATIENCE).await.expect("searches");
    assert!(found.data.len() == 1 && found.data[0].file == missing, "{found:?}");
    assert_eq!((found.shards.len(), found.unchecked.len()), (0, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn unreadable_files_are_not_lost_and_hide_no_lost_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let node = Node::alone(dir.path()).await;
    let folder = dir.path().join(node.router.cluster_id());
    std::fs::create_dir_all(folder.join("default/rollups_1d/data")).expect("creates");
    std::fs::write(folder.join("_accepted"), "").expect("writes");
    // Nobody can open a socket, whoever runs the test.
    let socket = dir.path().join("socket");
    std::os::unix::net::UnixListener::bind(&socket).expect("binds");
    // More than are read at once.
    for number in 10..28 {
        let name = claim(&node, ShardId(0), number).await;
        std::os::unix::fs::symlink(&socket, folder.join(name)).expect("links");
    }
    let missing = claim(&node, ShardId(0), 28).await;
    assert_partly_checked(&node, &missing).await;
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_cannot_be_listed_is_unchecked_and_hides_no_other() {
    let dir = tempfile::tempdir().expect("a directory");
    let node = Node::alone(dir.path()).await;
    node.store_events(0..1).await;
    let folder = dir.path().join(node.router.cluster_id());
    std::fs::write(folder.join("_accepted"), "").expect("writes");
    let events = folder.join("default/events/data");
    std::fs::remove_dir_all(&events).expect("removes");
    std::fs::create_dir(&events).expect("creates");
    std::fs::write(events.join("Icon\r"), "").expect("writes");
    let missing = claim(&node, ShardId(0), 1).await;
    assert_partly_checked(&node, &missing).await;
    node.router.shutdown().await;
}
