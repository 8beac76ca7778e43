//! Tests copies of a node's data directory that use the same store. The services of all copies
//! share one node, since only their signatures tell them apart.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::Move;
use tallymesh_protocol::time::DAY_MS;
use tallymesh_replica::local::HistoryReader;
use tallymesh_storage::disk::RealDisk;
use tallymesh_storage::guards::TopFiles;
use tempfile::TempDir;
use tokio::time::Instant;

use super::{Node, file, until};
use crate::config::Config;
use crate::lake::History;
use crate::lake::tables::storage::TableStorage;

const SHARD: ShardId = ShardId(0);
const SAVED: &str = "signatures.json";
const SIGNATURE: &str = "_nodes/0000000000000000";
/// A signature as older builds write it.
const OF_OLDER_BUILD: &str = "7c3a91e05b2d4f68";

struct Site {
    node: Node,
    store: TempDir,
}

fn empty() -> TempDir {
    tempfile::tempdir().expect("a directory")
}

fn copy_of(dir: &TempDir) -> TempDir {
    let copy = empty();
    std::fs::copy(dir.path().join(SAVED), copy.path().join(SAVED)).expect("copies");
    copy
}

fn is_stale(history: &History) -> bool {
    history.status().failure.is_some_and(|failure| failure.contains("rolled back"))
}

fn has_duplicate(history: &History) -> bool {
    history.status().warnings.iter().any(|warning| warning.contains("another node uses"))
}

/// Creates the file that `/health` asks for.
fn accept(history: &History) {
    let failure = history.status().failure.expect("is reported");
    let (_, path) = failure.split_once("file://").expect("names a file");
    std::fs::write(Path::new(path), "").expect("writes");
}

impl Site {
    async fn new() -> Self {
        let store = empty();
        Self { node: Node::alone(store.path()).await, store }
    }

    /// The service of a new process in `dir`, after its first check of the store.
    async fn start(&self, dir: &TempDir) -> Arc<History> {
        let mut config = Config::default();
        config.lake.url = self.store.path().display().to_string();
        let files = TopFiles::new(Arc::new(RealDisk), dir.path(), None);
        let opened = History::open_in(&config, &files, &self.node.router);
        let history = opened.expect("opens");
        self.check(&history).await;
        history
    }

    /// Does what a node does once a minute.
    async fn check(&self, history: &History) {
        history.check_and_sign(&self.node.router, &mut Instant::now()).await;
    }

    fn path(&self, name: &str) -> PathBuf {
        self.store.path().join(self.node.router.cluster_id()).join(name)
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.path(name);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("creates");
        std::fs::write(path, text).expect("writes");
    }

    fn signature(&self) -> String {
        std::fs::read_to_string(self.path(SIGNATURE)).expect("is signed")
    }

    /// Whether a file that the shard does not know is deleted within a day.
    async fn sweeps(&self, history: &History) -> bool {
        self.write("default/events/data/0-newer.parquet", "");
        for now_ms in [0, DAY_MS] {
            history.sweep(&self.node.router, SHARD, now_ms).await.expect("answers");
        }
        !self.path("default/events/data/0-newer.parquet").exists()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_copy_changes_nothing_until_it_is_accepted() {
    let (site, dir) = (Site::new().await, empty());
    let waiting = file("default/rollups_1d/data/0-1.parquet");
    site.node.apply(SHARD, Move::Merge { names: Vec::new(), file: waiting }).await;
    let original = site.start(&dir).await;
    // Like a snapshot of a running machine: the original is not restarted afterwards.
    let (copy, second_copy) = (copy_of(&dir), copy_of(&dir));
    site.check(&original).await;

    for is_accepted in [false, false, true] {
        if is_accepted {
            accept(&*site.start(&copy).await);
        }
        let history = site.start(&copy).await;
        let uploads = history.store_one_file(&site.node.router, SHARD, site.node.now_ms()).await;
        let tables = TableStorage::new(history.clone(), copy.path());
        let publishes = tables.write("_tables/busy-0", Vec::new()).await.is_ok();
        let sweeps = site.sweeps(&history).await;
        assert_eq!([!is_stale(&history), uploads == Ok(true), publishes, sweeps], [is_accepted; 4]);
    }
    assert!(is_stale(&*site.start(&second_copy).await), "the marker was for one copy");
    assert!(is_stale(&*site.start(&dir).await), "the original has been given up");
    site.node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_is_no_copy_because_its_signatures_were_deleted_while_it_ran() {
    let site = Site::new().await;
    site.check(&site.node.history).await;
    assert!(site.signature().starts_with("d15c00"));
    std::fs::remove_file(site.node.dir.path().join(SAVED)).expect("deletes");
    site.node.router.local().top_files().put_back_deleted();
    assert!(!is_stale(&*site.start(&site.node.dir).await));
    assert!(is_stale(&*site.start(&empty()).await));
    site.node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_original_deletes_nothing_only_while_a_copy_runs() {
    let (site, dir) = (Site::new().await, empty());
    site.start(&dir).await;
    let copy = copy_of(&dir);
    site.start(&dir).await;
    let stale = site.start(&copy).await;

    let original = site.start(&dir).await;
    site.check(&original).await;
    assert!(!has_duplicate(&original) && site.sweeps(&original).await);
    site.check(&stale).await;
    site.check(&original).await;
    assert!(has_duplicate(&original) && !is_stale(&original) && !site.sweeps(&original).await);

    // The two change places, and back.
    for history in [&stale, &original] {
        site.check(history).await;
        accept(history);
        site.check(history).await;
        assert!(!has_duplicate(history) && site.sweeps(history).await);
    }
    site.node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn upgrades_and_a_crash_while_signing_need_no_operator() {
    let (site, dir) = (Site::new().await, empty());
    for what in ["the first upgrade", "another one after a downgrade"] {
        site.write(SIGNATURE, OF_OLDER_BUILD);
        assert!(site.sweeps(&*site.start(&dir).await).await, "{what}");
    }
    let before = site.signature();
    for _ in 0..2 {
        site.start(&dir).await;
        assert_ne!(site.signature(), before);
        // As if the new signature had been saved, but had not reached the store.
        site.write(SIGNATURE, &before);
    }
    let history = site.start(&dir).await;
    assert!(site.sweeps(&history).await);

    site.write(SIGNATURE, OF_OLDER_BUILD);
    site.check(&history).await;
    assert!(has_duplicate(&history), "a copy with an older build runs at the same time");
    assert!(is_stale(&*site.start(&empty()).await), "a copy from before the upgrade");
    site.node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signature_that_arrives_late_or_returns_with_its_store_needs_no_operator() {
    let (site, dir) = (Site::new().await, empty());
    let history = site.start(&dir).await;
    let late = site.signature();
    for _ in 0..3 {
        site.check(&history).await;
    }
    site.write(SIGNATURE, &late);
    site.check(&history).await;
    assert!(!is_stale(&history) && !has_duplicate(&history));

    // Until a file is stored, the directory under a mount is signed like the store.
    let mounted = site.signature();
    std::fs::remove_file(site.path(SIGNATURE)).expect("removes");
    site.check(&history).await;
    site.write(SIGNATURE, &mounted);
    assert!(!is_stale(&*site.start(&dir).await));
    site.node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_build_that_keeps_signing_is_a_duplicate() {
    let (site, dir) = (Site::new().await, empty());
    site.write(SIGNATURE, OF_OLDER_BUILD);
    let history = site.start(&dir).await;
    site.write(SIGNATURE, OF_OLDER_BUILD);
    site.check(&history).await;
    assert!(has_duplicate(&history));
    site.node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_rolled_back_continues_if_its_peers_have_signed() {
    let (store, dir) = (empty(), empty());
    let mut peers = Node::trio(store.path()).await;
    let site = Site { node: peers.remove(0), store };
    let original = site.start(&dir).await;
    let copy = copy_of(&dir);
    site.check(&original).await;

    let rolled_back = site.start(&copy).await;
    for peer in &peers {
        assert!(is_stale(&rolled_back));
        peer.check_store().await;
        site.check(&rolled_back).await;
    }
    assert!(!is_stale(&rolled_back) && !has_duplicate(&rolled_back));
    site.check(&original).await;
    assert!(is_stale(&original), "two copies do not keep taking the store from each other");

    for peer in &peers {
        let number = peer.router.cluster().expect("is a member").me();
        site.write(&format!("_runs/{number:016x}"), "another process");
    }
    assert!(is_stale(&*site.start(&dir).await), "the whole fleet is a copy");
    peers.push(site.node);
    Node::stop_all(&peers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_uploaded_while_a_peer_uses_another_copy_of_the_store() {
    let store = empty();
    let mut nodes = Node::pair(store.path()).await;
    let (site, peer) = (Site { node: nodes.remove(0), store }, nodes.remove(0));
    let sign = async || peer.check_store().await;
    let number = format!("{:016x}", peer.router.cluster().expect("is a member").me());
    sign().await;
    // This is what a copy has if it was made before the peer's last start.
    site.write(&format!("_runs/{number}"), "an earlier process");

    let Node { history, router, .. } = &site.node;
    let file = file("default/rollups_1d/data/0-1.parquet");
    site.node.apply(SHARD, Move::Merge { names: Vec::new(), file }).await;
    let now_ms = site.node.now_ms();
    let upload = async |at_ms| history.store_one_file(router, SHARD, at_ms).await;
    assert_eq!(upload(now_ms).await, Ok(false));
    assert_eq!(history.status().failure, None, "the peer may be about to sign");
    assert_eq!(upload(now_ms + DAY_MS).await, Ok(false));
    assert!(history.status().failure.is_some_and(|why| why.contains("another `lake.url`")));
    sign().await;
    site.check(history).await;
    assert_eq!(history.status().failure, None);
    until("the upload", async || upload(now_ms + DAY_MS).await.expect("no error")).await;
    Node::stop_all(&[site.node, peer]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_cannot_save_its_signature_still_signs_and_sweeps() {
    let (site, dir) = (Site::new().await, empty());
    let obstacle = dir.path().join(format!("{SAVED}.tmp"));
    for what in ["without a saved signature", "with one"] {
        std::fs::create_dir(&obstacle).expect("creates");
        site.start(&dir).await;
        let (history, signature) = (site.start(&dir).await, site.signature());
        site.check(&history).await;
        assert!(site.sweeps(&history).await && site.signature() == signature, "{what}");
        std::fs::remove_dir(&obstacle).expect("removes");
        site.check(&history).await;
        assert!(site.sweeps(&history).await && site.signature() != signature, "{what}");
    }
    site.node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_single_node_is_stale_once_the_original_has_peers() {
    let (site, dir) = (Site::new().await, empty());
    site.start(&dir).await;
    let (copy, alone) = (copy_of(&dir), site.signature());
    site.start(&dir).await;
    // As a member, the original signs under another number.
    site.write("_nodes/0000000000000001", &site.signature());
    site.write(SIGNATURE, &alone);
    assert!(is_stale(&*site.start(&copy).await));
    site.node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn signatures_that_cannot_be_read_for_a_while_need_no_operator() {
    let (site, dir) = (Site::new().await, empty());
    site.start(&dir).await;
    let (path, aside) = (dir.path().join(SAVED), dir.path().join("aside"));
    std::fs::rename(&path, &aside).expect("renames");
    // Not even root can read a link to itself.
    std::os::unix::fs::symlink(&path, &path).expect("links");
    let history = site.start(&dir).await;
    let failure = history.status().failure.expect("is reported");
    assert!(failure.contains(SAVED), "{failure}");
    std::fs::rename(&aside, &path).expect("renames");
    site.check(&history).await;
    assert!(!is_stale(&history) && site.sweeps(&history).await);
    site.node.router.shutdown().await;
}
