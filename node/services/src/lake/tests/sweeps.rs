//! Tests what sweeps do with files that the store does not list or delete.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::UNIX_EPOCH;

use tallymesh_lake::orphans::{GRACE_MS, Orphans};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::tenant::Tenant;

use super::Node;
use crate::backup::place::Place;
use crate::backup::vault::Vault;

const SHARD: ShardId = ShardId(0);

fn plant_old(path: &Path) {
    fs::create_dir_all(path.parent().expect("a folder")).expect("creates");
    File::create(path).expect("creates").set_modified(UNIX_EPOCH).expect("dates");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_our_own_abandoned_writes_are_deleted() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    node.store_events(0..1).await;
    let folder = store.path().join(node.router.cluster_id());
    let files = [
        ("default/events/data/month=2026-01/0-1.parquet#1", false),
        ("default/events/recent/month=2026-01/recent-0-1.parquet#12", false),
        ("_tables/default/events/current#1", false),
        ("default/events/data/0-1.parquet#1.bak", true),
        ("default/events/data/notes#1", true),
        ("default.bak/events/data/0-1.parquet#1", true),
        ("_mine/data/0-1.parquet#1", true),
    ];
    for (name, _) in files {
        plant_old(&folder.join(name));
    }
    for link in ["default/rollups_1d", "default/events/data/link"] {
        symlink(folder.join("_mine"), folder.join(link)).expect("links");
    }
    let running = folder.join("default/events/data/0-2.parquet#1");
    fs::write(&running, "").expect("writes");
    assert_eq!(node.history.sweep(&node.router, SHARD, node.now_ms()).await, Ok(0));
    assert_eq!(files.map(|(name, _)| (name, folder.join(name).exists())), files);
    assert!(running.exists());
    node.router.shutdown().await;
}

#[tokio::test]
async fn pruning_deletes_the_abandoned_writes_of_its_own_cluster() {
    let dir = tempfile::tempdir().expect("a directory");
    let staged = ["objects/a/4/4f#1", "objects/b/4/4f#1"].map(|name| dir.path().join(name));
    for path in &staged {
        plant_old(path);
    }
    plant_old(&dir.path().join("backups/a/first.json"));
    let place = Place::open(&dir.path().display().to_string()).expect("opens");
    let last = serde_json::json!({
        "id": "last", "made_ms": 0, "cluster_id": "a", "cluster": "", "node": "",
        "new_bytes": 0, "metadata": [], "shards": [],
    });
    let vault = Vault::new(&place, "a");
    vault.write(&serde_json::from_value(last).expect("a manifest")).await.expect("writes");
    assert_eq!(vault.prune(1, "last", &[]).await, (1, Ok(())));
    assert_eq!(staged.map(|path| path.exists()), [false, true]);
}

#[tokio::test]
async fn a_running_write_is_spared_on_a_file_server_whose_clock_is_behind() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = dir.path().join("objects/4f#1");
    plant_old(&running);
    File::open(dir.path().join("objects")).expect("opens").set_modified(UNIX_EPOCH).expect("dates");
    let place = Place::open(&dir.path().display().to_string()).expect("opens");
    assert_eq!(place.delete_staged(vec!["objects".to_owned()]).await, Ok(()));
    assert!(running.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn orphans_that_cannot_be_deleted_stay_due_and_hold_up_nothing() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    node.store_events(0..1).await;
    let (history, router) = (&node.history, &node.router);
    let folder = store.path().join(router.cluster_id());
    let due = |now_ms: i64| {
        let json = fs::read(folder.join(Orphans::object_name(SHARD))).expect("reads");
        Orphans::from_json(&json).due(now_ms, GRACE_MS)
    };
    let warns = || history.warnings("").concat().contains("unused files cannot be deleted");
    let names = Vec::from_iter((10..28).map(|at| format!("default/events/data/0-{at}.parquet")));
    for name in &names[..17] {
        plant_old(&folder.join(name));
    }
    assert_eq!(history.sweep(router, SHARD, 0).await, Ok(0));
    // Nobody can unlink a folder, whoever runs the test.
    for name in &names[..16] {
        fs::remove_file(folder.join(name)).expect("removes");
        fs::create_dir(folder.join(name)).expect("creates");
    }
    assert_eq!(history.sweep(router, SHARD, GRACE_MS).await, Ok(1));
    assert_eq!(due(GRACE_MS), names[..16]);
    assert!(warns());

    // All deletions fail. The search still follows, and finds that those files are gone.
    plant_old(&folder.join(&names[17]));
    assert_eq!(history.sweep(router, SHARD, GRACE_MS).await, Ok(0));
    assert_eq!(due(2 * GRACE_MS), names[17..]);
    assert!(!warns());
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn orphans_of_a_tenant_that_only_the_shard_knows_are_deleted() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    node.store_events(0..1).await;
    node.send_as(Tenant::new("shop"), 0..1, node.now_ms()).await;
    let folder = store.path().join(node.router.cluster_id());
    let files = ["shop", "shop.bak", "shop-copy"]
        .map(|tenant| folder.join(tenant).join("events/data/0-1.parquet"));
    for path in &files {
        plant_old(path);
    }
    for now_ms in [0, GRACE_MS] {
        node.history.sweep(&node.router, SHARD, now_ms).await.expect("sweeps");
    }
    assert_eq!(files.map(|path| path.exists()), [false, true, true]);
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_cannot_be_listed_keeps_its_known_orphans_and_hides_no_others() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    let (history, router) = (&node.history, &node.router);
    let folder = store.path().join(router.cluster_id()).join("default");
    plant_old(&folder.join("events/data/0-1.parquet"));
    assert_eq!(history.sweep(router, SHARD, 0).await, Ok(0));

    let (events, away) = (folder.join("events"), store.path().join("away"));
    fs::rename(&events, &away).expect("renames");
    symlink("events", &events).expect("links");
    plant_old(&folder.join("rollups_1d/data/0-2.parquet"));
    history.sweep(router, SHARD, 0).await.expect_err("the link leads to itself");
    fs::remove_file(&events).expect("removes");
    fs::rename(away, events).expect("renames");
    assert_eq!(history.sweep(router, SHARD, GRACE_MS).await, Ok(2));
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sweep_of_the_cache_passes_over_a_file_that_the_store_fails_on() {
    let dir = tempfile::tempdir().expect("a directory");
    let node = Node::alone(dir.path()).await;
    let folder = dir.path().join(node.router.cluster_id());
    plant_old(&folder.join("kept"));
    symlink("failing", folder.join("failing")).expect("links");
    let store = node.history.store.as_ref().expect("a store");
    let names = Vec::from(["failing", "kept", "deleted"].map(str::to_owned));
    let mut forgotten = Vec::new();
    let forget = |name: String| forgotten.push(name);
    let checked = node.history.for_each_deleted(store, &node.router, names, forget).await;
    checked.expect_err("the link leads to itself");
    assert_eq!(forgotten, ["deleted"]);
    node.router.shutdown().await;
}
