//! Tests a fleet in which only some nodes can use the store.

use std::path::Path;

use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::Move;
use tallymesh_protocol::time::DAY_MS;
use tallymesh_replica::local::HistoryReader;
use tallymesh_storage::shard::ShardState;

use super::{Node, file, until};
use crate::backup::Backups;
use crate::config::Config;
use crate::config::units::Period;
use crate::lake::led;

const SHARD: ShardId = ShardId(0);

async fn check_all(nodes: &[Node]) {
    for node in nodes {
        node.check_store().await;
    }
}

/// Has all nodes check the store until one of `among` leads, and returns that one.
async fn leader<'a>(nodes: &[Node], among: &'a [Node]) -> &'a Node {
    let mut found = None;
    until("the leader", async || {
        check_all(nodes).await;
        found = among.iter().find(|node| node.router.is_ready() && led(&node.router) == [SHARD]);
        found.is_some()
    })
    .await;
    found.expect("was found")
}

async fn add_file(node: &Node, number: u32) {
    let file = file(&format!("default/rollups_1d/data/0-{number}.parquet"));
    node.apply(SHARD, Move::Merge { names: Vec::new(), file }).await;
}

async fn uploads(node: &Node, now_ms: i64) -> bool {
    node.history.store_one_file(&node.router, SHARD, now_ms).await.expect("the store works")
}

async fn until_uploaded(nodes: &[Node], leader: &Node) {
    until("an upload", async || {
        let has_uploaded = uploads(leader, 0).await;
        check_all(nodes).await;
        has_uploaded
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_forgotten_when_the_store_was_added_holds_up_no_uploads() {
    let store = tempfile::tempdir().expect("a directory");
    let mut nodes = Node::trio(store.path()).await;
    nodes[2].history = nodes[2].reopen(Path::new(""));
    add_file(leader(&nodes, &nodes[..1]).await, 0).await;
    until_uploaded(&nodes, &nodes[0]).await;
    assert!(nodes[2].history.status().warnings.concat().contains("has no `lake.url`"));
    Node::stop_all(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_the_store_hands_over_its_shards_and_holds_up_no_uploads() {
    let [store, typo] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let mut nodes = Node::trio(store.path()).await;
    add_file(leader(&nodes, &nodes[..1]).await, 0).await;
    until_uploaded(&nodes, &nodes[0]).await;
    let cluster = nodes[0].router.cluster().expect("is a member").clone();
    let run = store.path().join(nodes[0].router.cluster_id()).join("_runs");
    let run = run.join(format!("{:016x}", cluster.me()));
    let has_duties = || (0..100).any(|work| cluster.is_on_store_duty(&work.to_string()));

    for (number, url) in [(1, typo.path()), (2, Path::new(""))] {
        // As if all had been restarted, the first with another `lake.url`.
        std::fs::write(&run, "an earlier process").expect("writes");
        for (node, url) in nodes.iter_mut().zip([url, store.path(), store.path()]) {
            node.history = node.reopen(url);
        }
        let successor = leader(&nodes, &nodes[1..]).await;
        add_file(successor, number).await;
        until_uploaded(&nodes, successor).await;
        let named = format!("{} cannot use", cluster.name_of(cluster.me()));
        assert!(successor.history.status().warnings.concat().contains(&named) && !has_duties());
        assert!(cluster.plan_move(0, cluster.me()).is_err());

        nodes[0].history = nodes[0].reopen(store.path());
        leader(&nodes, &nodes[..1]).await;
        until("its duties", async || has_duties()).await;
    }
    let stored = |state: &ShardState| state.kept_files().filter(|kept| kept.is_stored()).count();
    assert_eq!(nodes[0].look(SHARD, stored).await, 3);
    Node::stop_all(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_uploaded_to_a_store_that_no_majority_has_seen() {
    let [store, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let mut nodes = Node::pair(store.path()).await;
    nodes[1].history = nodes[1].reopen(other.path());
    // A file in the place of its folder makes all requests of the second node fail.
    let folder = other.path().join(nodes[0].router.cluster_id());
    let _ = std::fs::remove_dir_all(&folder);
    std::fs::write(folder, "").expect("writes");
    until("it is cut off", async || {
        check_all(&nodes).await;
        nodes[0].history.peers.warning().is_some()
    })
    .await;
    add_file(&nodes[0], 0).await;
    assert!(!uploads(&nodes[0], nodes[0].now_ms() + DAY_MS).await);
    assert!(nodes[0].history.status().failure.is_some_and(|why| why.contains("has not written")));
    Node::stop_all(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_the_setting_evicts_nothing_while_a_peer_has_a_store() {
    let store = tempfile::tempdir().expect("a directory");
    let mut nodes = Node::pair(store.path()).await;
    nodes[0].send(0..20).await;
    let router = nodes[0].router.clone();
    let cluster = router.cluster().expect("is a member");
    for (url, has_store) in [(store.path(), true), (Path::new(""), false)] {
        nodes[1].history = nodes[1].reopen(url);
        nodes[1].check_store().await;
        let has_heard =
            || router.has_current_settings() && cluster.store_health().is_empty() != has_store;
        until("a heartbeat", async || has_heard()).await;
        let history = nodes[0].reopen(Path::new(""));
        history.enforce_disk_budget(&router, nodes[0].now_ms() + DAY_MS).await;
        until("the expected outcome", async || nodes[0].has_evicted() != has_store).await;
    }
    Node::stop_all(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_the_store_leaves_scheduled_backups_to_another() {
    let store = tempfile::tempdir().expect("a directory");
    let mut nodes = Node::trio(store.path()).await;
    let mut config = Config::default();
    (config.backup.url, config.backup.every) = ("/backups".to_owned(), Period::hours(6));
    let due = |nodes: &[Node]| -> Vec<usize> {
        let backups =
            |node: &Node| Backups::new(&config, node.router.clone(), node.history.clone());
        (0..nodes.len()).filter(|at| backups(&nodes[*at]).is_due()).collect()
    };
    let mut before = Vec::new();
    until("one node on duty", async || {
        before = due(&nodes);
        before.len() == 1
    })
    .await;
    let first = before[0];
    nodes[first].history = nodes[first].reopen(Path::new(""));
    until("another node on duty", async || {
        check_all(&nodes).await;
        matches!(due(&nodes)[..], [other] if other != first)
    })
    .await;
    Node::stop_all(&nodes).await;
}
