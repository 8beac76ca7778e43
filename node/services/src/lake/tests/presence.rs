//! Tests a store that is not mounted, was copied, or is lost.

use std::path::PathBuf;

use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::Move;
use tallymesh_protocol::time::DAY_MS;
use tallymesh_replica::local::HistoryReader;
use tempfile::TempDir;
use tokio::time::Instant;

use super::{Node, file, until};
use crate::lake::{History, StoreListing};

const SHARD: ShardId = ShardId(0);

fn name(number: u32) -> String {
    format!("default/rollups_1d/data/0-{number}.parquet")
}

/// A node with the files 1 and 2 in its store. File 3 waits to be uploaded.
pub(in crate::lake) struct Mounted {
    pub node: Node,
    dir: TempDir,
}

impl Mounted {
    pub async fn start() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let mounted = Self { node: Node::alone(&dir.path().join("store")).await, dir };
        for number in 1..=3 {
            let adding = Move::Merge { names: Vec::new(), file: file(&name(number)) };
            mounted.node.apply(SHARD, adding).await;
        }
        for _ in 0..2 {
            assert!(mounted.uploads(&mounted.node.history).await);
        }
        mounted
    }

    fn store(&self) -> PathBuf {
        self.dir.path().join("store")
    }

    /// Where the store is while it is not mounted.
    fn away(&self) -> PathBuf {
        self.dir.path().join("away")
    }

    /// The cluster's folder in the store.
    pub fn folder(&self) -> PathBuf {
        self.store().join(self.node.router.cluster_id())
    }

    pub fn unmount(&self) {
        std::fs::rename(self.store(), self.away()).expect("renames");
        std::fs::create_dir(self.store()).expect("creates");
    }

    pub fn mount(&self) {
        std::fs::remove_dir_all(self.store()).expect("removes");
        std::fs::rename(self.away(), self.store()).expect("renames");
    }

    fn plant(&self, name: &str) -> PathBuf {
        let path = self.folder().join(name);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("creates");
        std::fs::write(&path, "").expect("writes");
        path
    }

    async fn uploads(&self, history: &History) -> bool {
        history.store_one_file(&self.node.router, SHARD, self.node.now_ms()).await.expect("answers")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_written_to_a_store_while_it_is_not_mounted() {
    let mounted = Mounted::start().await;
    let Node { history, router, .. } = &mounted.node;
    mounted.unmount();
    for history in [history.clone(), mounted.node.reopen(&mounted.store())] {
        assert!(!mounted.uploads(&history).await);
        history.check_and_sign(router, &mut Instant::now()).await;
        let failure = history.status().failure.expect("is reported");
        assert!(failure.contains(&name(1)) && failure.contains("mount it"), "{failure}");
        assert!(!mounted.folder().exists());
    }
    let audit = mounted.node.audit(SHARD, 0..i64::MAX, &mut StoreListing::default()).await;
    assert!(format!("{audit:?}").contains("may be intact elsewhere"), "{audit:?}");

    mounted.mount();
    history.check_and_sign(router, &mut Instant::now()).await;
    assert_eq!(history.status().failure, None);
    assert!(mounted.uploads(history).await && mounted.folder().join("_nodes").exists());
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_does_not_count_if_the_store_was_unmounted_meanwhile() {
    let mounted = Mounted::start().await;
    let Node { history, router, .. } = &mounted.node;
    mounted.unmount();
    mounted.plant(&name(3));
    assert_eq!(history.has_arrived(router, &name(3)).await, Ok(false));
    mounted.mount();
    assert_eq!(history.has_arrived(router, &name(3)).await, Ok(false), "it is under the mount");
    assert_eq!(history.has_arrived(router, &name(2)).await, Ok(true));
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_the_store_is_used_even_if_a_file_is_lost() {
    let mounted = Mounted::start().await;
    std::fs::remove_file(mounted.folder().join(name(1))).expect("removes");
    assert_eq!(mounted.node.history.sees_store(&mounted.node.router).await, Ok(true));
    mounted.unmount();
    assert!(mounted.uploads(&mounted.node.reopen(&mounted.away())).await);
    mounted.node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_store_is_swept_and_written_to_only_once_it_is_accepted() {
    let mounted = Mounted::start().await;
    let Node { history, router, .. } = &mounted.node;
    mounted.unmount();
    let orphan = mounted.plant(&name(9));
    let foreign = ["exports", "default.bak/events/data", "default/rollups_1m_backup/data"]
        .map(|folder| mounted.plant(&format!("{folder}/0-january.parquet")));
    for is_accepted in [false, true] {
        for now_ms in [0, DAY_MS] {
            history.sweep(router, SHARD, now_ms).await.expect("answers");
        }
        assert_eq!((!orphan.exists(), mounted.uploads(history).await), (is_accepted, is_accepted));
        mounted.plant("_accepted");
    }
    assert_eq!((history.status().failure, foreign.map(|file| file.exists())), (None, [true; 3]));
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_history_is_deleted_for_the_size_of_the_disk_under_the_mount() {
    let mounted = Mounted::start().await;
    let router = &mounted.node.router;
    mounted.node.send(0..2).await;
    // A service checks its disk once a minute, so each check takes a new one.
    let deletes = async |url: PathBuf| {
        let history = mounted.node.reopen(&url);
        history.enforce_disk_budget(router, mounted.node.now_ms() + DAY_MS).await;
        mounted.node.has_evicted()
    };
    mounted.unmount();
    assert!(!deletes(mounted.store()).await);
    mounted.mount();
    assert!(!deletes(PathBuf::new()).await, "nor by a node that has lost its lake.url");
    until("a deletion", async || deletes(mounted.store()).await).await;
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_may_leave_only_once_the_others_see_its_directory() {
    let store = tempfile::tempdir().expect("a directory");
    let nodes = Node::pair(store.path()).await;
    let leaving = nodes[0].router.cluster().expect("a member").me();
    let may_leave = async |asked: &Node| asked.history.check_outlasts(&asked.router, leaving).await;
    assert_eq!(may_leave(&nodes[0]).await, Ok(()), "there are no files yet");

    let path = store.path().join(nodes[0].router.cluster_id()).join(name(1));
    std::fs::create_dir_all(path.parent().expect("a folder")).expect("creates");
    nodes[0].apply(SHARD, Move::Merge { names: Vec::new(), file: file(&name(1)) }).await;
    nodes[0].apply(SHARD, Move::Store { name: name(1), class: None }).await;
    std::fs::write(&path, name(1)).expect("writes");
    until("a node without that shard finds all files", async || may_leave(&nodes[1]).await.is_ok())
        .await;

    // With one file missing, only a shared directory will do.
    nodes[0].apply(SHARD, Move::Merge { names: Vec::new(), file: file(&name(2)) }).await;
    nodes[0].apply(SHARD, Move::Store { name: name(2), class: None }).await;
    for asked in &nodes {
        let why = may_leave(asked).await.expect_err("nobody has signed the directory");
        assert!(why.contains("the only copy"), "{why}");
    }
    nodes[0].check_store().await;
    may_leave(&nodes[1]).await.expect_err("a copy would have that signature too");
    for node in nodes.iter().rev() {
        node.check_store().await;
    }
    for asked in &nodes {
        until("it may leave", async || may_leave(asked).await.is_ok()).await;
    }

    // As if the other node had since been restarted with a copy of the directory.
    let (router, staying) = (&nodes[0].router, nodes[1].router.cluster().expect("a member").me());
    let run = store.path().join(router.cluster_id()).join(format!("_runs/{staying:016x}"));
    std::fs::write(run, "an earlier process").expect("writes");
    let history = nodes[0].reopen(store.path());
    for member in [leaving, staying] {
        history.check_outlasts(router, member).await.expect_err("they no longer share it");
    }
    Node::stop_all(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_may_leave_only_once_the_copy_of_its_directory_is_complete() {
    let mounted = Mounted::start().await;
    let Node { history, router, .. } = &mounted.node;
    let (other, newest) = (7, mounted.folder().join(name(2)));
    std::fs::remove_file(&newest).expect("removes");
    let why = history.check_outlasts(router, other).await.expect_err("a file is missing");
    assert!(why.contains("up to date"), "{why}");
    std::fs::write(&newest, "half").expect("writes");
    history.check_outlasts(router, other).await.expect_err("a file is cut short");
    std::fs::write(&newest, name(2)).expect("writes");
    assert_eq!(history.check_outlasts(router, other).await, Ok(()));
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_foreign_file_that_ends_listings_is_a_warning_until_it_is_removed() {
    let mounted = Mounted::start().await;
    let Node { history, router, .. } = &mounted.node;
    // Outside the tables, such a name does no harm.
    mounted.plant("Icon\r");
    let foreign = mounted.plant("default/events/data/exports/a\u{1}.csv");
    history.sweep(router, SHARD, 0).await.expect_err("the client refuses that name");
    let warning = history.warnings("").concat();
    assert!(warning.contains("exports/a") && warning.contains("rename"), "{warning}");

    std::fs::remove_file(foreign).expect("removes");
    history.sweep(router, SHARD, 0).await.expect("lists");
    assert_eq!(history.warnings("").concat(), "");
    router.shutdown().await;
}
