//! Sweeps of a store that is a directory on a nearly full disk: when they fail, and when they take
//! files that somebody reads.

use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tallymesh_node::backup::make::writer::{BackupWriter, Progress, take_all};
use tallymesh_node::backup::place::Place;
use tallymesh_node::backup::vault::Vault;
use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::{ByteSize, Keep, Share};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::{DAY_MS, Grain, HOUR_MS};
use tallymesh_storage::clock::Clock;

use super::small_files::add_file;
use super::{NEW_YEAR_MS, files, roomy};
use crate::http::harness::{ForwardClock, TestNode, TightDisk};

/// A node whose time and free space a test controls. Its store is on its own disk.
struct Tight {
    node: TestNode,
    clock: Arc<ForwardClock>,
    free_bytes: Arc<AtomicU64>,
    /// The cluster's folder in the store.
    folder: PathBuf,
}

impl Tight {
    /// Starts early in a day, so that files are not merged yet.
    async fn start(shards: u16) -> Self {
        let (clock, free_bytes) = (ForwardClock::new(), Arc::new(AtomicU64::new(1 << 39)));
        clock.advance(DAY_MS + HOUR_MS - clock.wall_ms() % DAY_MS);
        let disk = Arc::new(TightDisk { free_bytes: free_bytes.clone() });
        let mut node = TestNode::start_on(Machine { clock: clock.clone(), disk }, |config| {
            roomy(config);
            config.cluster.shards = shards;
            // The events have fixed dates, which get older with each run.
            config.retention.journeys = Keep::Forever;
        })
        .await;
        let lake = node.dir().join("lake");
        node.restart_with(|config| config.lake.url = lake.display().to_string()).await;
        let folder = lake.join(node.node().app().router.cluster_id());
        std::fs::create_dir_all(&folder).expect("a folder");
        Self { node, clock, free_bytes, folder }
    }

    /// Restarts on a disk that is nearly full with `free_bytes`, but still takes events.
    async fn fill_up_to(&mut self, free_bytes: u64) {
        self.node.stop().await;
        self.free_bytes.store(free_bytes, Ordering::Relaxed);
        let readonly_below = ByteSize(free_bytes / 3 * 2);
        self.node.restart_with(|config| config.disk.readonly_below = readonly_below).await;
    }

    /// Lets ten seconds pass with each look.
    async fn until(&self, holds: impl Fn() -> bool) {
        self.clock.advance_until(10_000, holds).await;
    }

    fn add_orphan(&self, name: &str) -> PathBuf {
        let folder = self.folder.join("default/events/data");
        std::fs::create_dir_all(&folder).expect("a folder");
        let orphan = folder.join(name);
        std::fs::write(&orphan, "left by a crash").expect("writes");
        orphan
    }

    /// The times before which the cluster has agreed to delete raw events and minutes.
    fn evicted_ms(&self) -> [Option<i64>; 2] {
        let agreed = self.node.node().app().router.agreed();
        [agreed.state().evicted_raw_ms, agreed.state().evicted.of(Grain::Minute)]
    }

    fn raw_files(&self) -> Option<usize> {
        self.node.node().app().router.local().glance(ShardId(0), |state| {
            state.kept_files().filter(|kept| kept.file.is_raw()).count()
        })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn history_is_deleted_although_every_sweep_fails() {
    let mut tight = Tight::start(1).await;
    add_file(&mut tight.node, 1, NEW_YEAR_MS).await;
    let router = tight.node.node().app().router.clone();
    tight.until(|| router.status()[0].journeys.rows > 0).await;
    drop(router);
    tight.node.save().await;
    // Nobody can follow a link to itself, whoever runs the test.
    symlink("_orphans", tight.folder.join("_orphans")).expect("links");
    // That is less than the one file takes.
    tight.fill_up_to(150).await;
    tight.until(|| tight.evicted_ms() != [None; 2]).await;
    let told = tight.node.get("/health").await.body.to_string();
    assert!(told.contains("unused files there have not been deleted"), "{told}");
    assert!(!told.contains("journey rows before"), "no snapshot could free their space: {told}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_further_history_is_deleted_until_the_last_step_has_been_carried_out() {
    let mut tight = Tight::start(1).await;
    add_file(&mut tight.node, 1, NEW_YEAR_MS).await;
    tight.node.stop().await;
    // The disk is not nearly full, but shards leave their history alone with so little room.
    tight.free_bytes.store(32 << 20, Ordering::Relaxed);
    tight.node.restart_with(|config| config.lake.disk_max = Share(0.0)).await;
    tight.until(|| tight.evicted_ms() != [None; 2]).await;
    let first_step = tight.evicted_ms();
    // Between two sweeps, the disk is checked.
    for name in ["0-first.parquet", "0-second.parquet"] {
        tight.add_orphan(name);
        let list = || std::fs::read_to_string(tight.folder.join("_orphans/0.json"));
        tight.until(|| list().is_ok_and(|list| list.contains(name))).await;
    }
    assert_eq!(tight.evicted_ms(), first_step);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_orphans_of_all_shards_leave_a_store_that_takes_no_writes() {
    let mut tight = Tight::start(2).await;
    // The lists of orphans are not found behind this link, and cannot be written there.
    symlink("nowhere", tight.folder.join("_orphans")).expect("links");
    let orphans = ["0-orphan.parquet", "1-orphan.parquet"].map(|name| tight.add_orphan(name));
    tight.fill_up_to(1 << 30).await;
    tight.until(|| orphans.iter().all(|orphan| !orphan.exists())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_a_full_disk_files_are_not_merged_under_a_reader() {
    let mut tight = Tight::start(1).await;
    add_file(&mut tight.node, 1, NEW_YEAR_MS).await;
    add_file(&mut tight.node, 2, NEW_YEAR_MS + DAY_MS).await;
    tight.fill_up_to(1 << 30).await;
    let reading = tight.node.node().app().tables.history().reading();
    tight.clock.advance(DAY_MS);
    // It takes two sweeps to delete an orphan, and the shard has its turn before each.
    let orphan = tight.add_orphan("0-orphan.parquet");
    tight.until(|| !orphan.exists()).await;
    assert_eq!(tight.raw_files(), Some(2));
    drop(reading);
    tight.until(|| tight.raw_files() == Some(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_attempt_of_a_backup_does_not_need_the_files_that_it_has_copied() {
    let mut tight = Tight::start(1).await;
    add_file(&mut tight.node, 1, NEW_YEAR_MS).await;
    let app = tight.node.node().app();
    let url = tight.node.dir().join("backups").display().to_string();
    let (place, progress) = (Place::open(&url).expect("opens"), Progress::default());
    let vault = Vault::new(&place, app.router.cluster_id());
    let writer = BackupWriter::new(&app.router, app.tables.history(), &vault, &progress).await;
    let writer = writer.expect("begins");
    for _ in 0..2 {
        let taken = take_all(&app.router).await.expect("saves").swap_remove(0);
        let saved = writer.copy(taken).await.expect("copies");
        assert!(saved.files.iter().any(|file| file.stored.is_some()));
        for path in files(&tight.folder.join("default/events/data")) {
            std::fs::remove_file(path).expect("removes");
        }
    }
}
