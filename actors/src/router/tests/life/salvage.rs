//! A single node continues after damage with all that is left, and knows what it may have lost.

use std::path::PathBuf;

use tallymesh_replica::local::save_now;
use tallymesh_storage::disk::SimDisk;

use super::*;
use crate::Salvage;

/// Each shard has 10 events in its snapshot, and three batches of 10 in the log. The last batch is
/// in a segment of its own.
async fn with_events() -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("directory");
    for batches in [0..3, 3..4] {
        let router = ShardRouter::start(real(dir.path())).await.expect("start");
        for (nth, shard) in batches.flat_map(|nth| (0..SHARDS).map(move |shard| (nth, shard))) {
            router.append(vec![batch_of(shard, nth)], TIMEOUT).await.remove(0).expect("appended");
            if nth == 0 {
                save(&router, shard).await;
            }
        }
        router.shutdown().await;
    }
    dir
}

/// Writes a snapshot, and waits until only that has the events of a shard.
async fn save(router: &ShardRouter, shard: u16) {
    let replica = router.local().running()[usize::from(shard)].parts.replica.clone();
    let last = replica.status().last_log_index;
    save_now(&*replica).await.expect("saves");
    let purged = || router.local().log().state(shard).expect("a log").purged.map(|mark| mark.0);
    cluster::until("the log is purged", || purged() >= Some(last)).await;
}

fn batch_of(shard: u16, nth: u64) -> (ShardId, Bytes) {
    let first = u64::from(shard) * 1_000 + nth * 10;
    (ShardId(shard), batch(first..first + 10))
}

fn segment(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("log/{number:012}.wal"))
}

fn damage_batch(dir: &Path, shard: u16, nth: u64) {
    let (mut bytes, batch) =
        (std::fs::read(segment(dir, 1)).expect("reads"), batch_of(shard, nth).1);
    let at = bytes.windows(batch.len()).position(|there| there == batch).expect("it is there");
    bytes[at + 100] ^= 4;
    std::fs::write(segment(dir, 1), bytes).expect("writes");
}

fn plan(dir: &Path) -> Salvage {
    Salvage::plan(&real(dir), |_, _| ()).expect("a plan")
}

/// Salvages, and checks that the plan and the node have these events and report these shards.
async fn salvage(dir: &Path, events: [u64; 4], lacking: &[u16]) -> PathBuf {
    let planned = plan(dir);
    assert!(planned.is_needed());
    assert_eq!(Vec::from_iter(planned.shards.iter().map(|shard| shard.events)), events);
    let aside = planned.run(Default::default()).await.expect("salvages");
    check(dir, events, lacking).await;
    aside
}

async fn check(dir: &Path, events: [u64; 4], lacking: &[u16]) {
    assert!(!plan(dir).is_needed());
    let router = ShardRouter::start(real(dir)).await.expect("start");
    let agreed = router.agreed();
    let told = agreed.losses().values().flat_map(|loss| loss.shards.keys().copied());
    assert_eq!(Vec::from_iter(told), lacking);
    assert_eq!(agreed.state().epoch, u32::from(!lacking.is_empty()));
    let version = agreed.state().settings.as_ref().expect("settings").definitions_version;
    for (shard, kept) in (0..SHARDS).zip(events) {
        let all = batch_of_version(version, (u64::from(shard) * 1_000..).take(40));
        let again = router.append(vec![(ShardId(shard), all)], TIMEOUT).await.remove(0);
        assert_eq!(u64::from(again.expect("appended").duplicates), kept, "shard {shard}");
    }
    assert_eq!(Vec::from_iter(counts(&router).await.into_values()), [40; 4]);
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_entry_costs_nothing_if_a_snapshot_has_it_and_else_the_rest_of_its_shard() {
    for (nth, kept, lacking) in [(0, 40, &[][..]), (2, 20, &[1])] {
        let dir = with_events().await;
        damage_batch(dir.path(), 1, nth);
        let damaged = std::fs::read(segment(dir.path(), 1)).expect("reads");
        ShardRouter::start(real(dir.path())).await.expect("the others start").shutdown().await;
        let aside = salvage(dir.path(), [40, kept, 40, 40], lacking).await;
        assert!(std::fs::read(segment(&aside, 1)).expect("it is kept") == damaged);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_the_end_of_its_log_starts_only_after_a_salvage() {
    let dir = with_events().await;
    std::fs::remove_file(segment(dir.path(), 2)).expect("removes");
    let why = refused(real(dir.path())).await;
    assert!(why.contains("02.wal, the newest") && why.contains("tallymesh salvage"), "{why}");
    assert!(!plan(dir.path()).has_all_metadata());
    salvage(dir.path(), [30; 4], &[0, 1, 2, 3]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_without_a_usable_snapshot_begins_empty_and_its_files_are_kept() {
    let dir = with_events().await;
    let files = |dir: PathBuf| std::fs::read_dir(dir).expect("a directory").count();
    std::fs::write(dir.path().join("shards/0/snapshot"), "damaged").expect("writes");
    std::fs::remove_file(dir.path().join("shards/2/snapshot")).expect("removes");
    let before = files(dir.path().join("shards/2"));
    assert_eq!(plan(dir.path()).lacking(), [(0, None), (2, None)].into());
    let aside = salvage(dir.path(), [0, 40, 0, 40], &[0, 2]).await;
    assert_eq!(files(aside.join("shard-2")), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_salvage_without_any_log_keeps_the_snapshots_even_if_it_is_interrupted() {
    let dir = with_events().await;
    std::fs::remove_dir_all(dir.path().join("log")).expect("removes");
    plan(dir.path()).run(Default::default()).await.expect("salvages");
    std::fs::rename(dir.path().join("log"), dir.path().join("log.new")).expect("moves");
    assert!(refused(real(dir.path())).await.contains("is gone"));
    salvage(dir.path(), [10; 4], &[0, 1, 2, 3]).await;

    std::fs::create_dir(dir.path().join("log.new")).expect("creates");
    ShardRouter::start(real(dir.path())).await.expect("start").shutdown().await;
    assert!(!dir.path().join("log.new").exists(), "it lacks what this start has logged");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_is_older_than_the_log_stops_its_shard_and_costs_no_newer_file() {
    let dir = with_events().await;
    let files = || {
        let paths = std::fs::read_dir(dir.path().join("shards/3")).expect("a directory").flatten();
        BTreeMap::from_iter(paths.map(|of| (of.path(), std::fs::read(of.path()).expect("reads"))))
    };
    let older = files();
    let router = ShardRouter::start(real(dir.path())).await.expect("start");
    assert!(Salvage::plan(&real(dir.path()), |_, _| ()).is_err(), "the node runs");
    save(&router, 3).await;
    router.shutdown().await;
    older.iter().for_each(|(path, bytes)| std::fs::write(path, bytes).expect("writes"));
    let newer = files().len() - older.len();
    let router = ShardRouter::start(real(dir.path())).await.expect("the others start");
    let why = router.status()[3].stopped.clone().unwrap_or_default();
    assert!(why.contains("shards/3/snapshot is an old one"), "{why}");
    router.shutdown().await;
    let aside = salvage(dir.path(), [40, 40, 40, 10], &[3]).await;
    assert_eq!(std::fs::read_dir(aside.join("shard-3")).expect("a directory").count(), newer);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_removes_the_log_that_a_salvage_left_unfinished() {
    let dir = tempfile::tempdir().expect("directory");
    ShardRouter::start(real(dir.path())).await.expect("start").shutdown().await;
    let unfinished = dir.path().join("log.tmp");
    std::fs::create_dir(&unfinished).expect("creates");
    std::fs::write(unfinished.join("000000000001.wal"), "events").expect("writes");
    ShardRouter::start(real(dir.path())).await.expect("start").shutdown().await;
    assert!(!unfinished.exists(), "no deletion would reach its events");
}

/// The options of a node whose files are those in `dir`, on a disk that cannot read one of them.
fn with_bad_sector(dir: &Path, bad: &Path) -> NodeOptions {
    let (disk, mut folders) = (SimDisk::new(), vec![dir.to_owned()]);
    while let Some(folder) = folders.pop() {
        for path in folder.read_dir().expect("a directory").flatten().map(|entry| entry.path()) {
            match std::fs::read(&path) {
                Ok(bytes) => disk.put(&path, &bytes),
                Err(_) => folders.push(path),
            }
        }
    }
    let len = disk.len(bad).expect("a file") as usize;
    disk.make_unreadable(bad, len - 1..len).expect("a file");
    NodeOptions { disk: Arc::new(disk), ..real(dir) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_sector_in_the_log_or_a_manifest_can_be_salvaged() {
    let dir = with_events().await;
    let options = with_bad_sector(dir.path(), &segment(dir.path(), 2));
    let planned = Salvage::plan(&options, |_, _| ()).expect("a plan");
    assert!(planned.lacking().len() == 4 && planned.shards.iter().all(|of| of.events >= 30));
    drop(planned);
    let why = refused(options).await;
    assert!(why.contains("02.wal: Input/output") && why.contains("tallymesh salvage"), "{why}");

    let options = with_bad_sector(dir.path(), &dir.path().join("shards/1/snapshot"));
    assert_eq!(Salvage::plan(&options, |_, _| ()).expect("a plan").lacking(), [(1, None)].into());
}
