use std::fs;
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use tempfile::TempDir;

use super::*;
use crate::dir_lock::DirLock;
use crate::disk::RealDisk;
use crate::files::{FileRef, ImmutableFiles, ShardFiles};
use crate::wal::{LogEntry, Opened, Wal, WalOptions, WalThread};

/// Milliseconds, which pass only when a test says so.
#[derive(Default)]
struct StoppedClock(AtomicI64);

impl Clock for StoppedClock {
    fn wall_ms(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }

    fn monotonic(&self) -> Duration {
        Duration::from_millis(self.wall_ms() as u64)
    }
}

struct Site {
    _parent: TempDir,
    data: PathBuf,
    clock: Arc<StoppedClock>,
    guards: Arc<Guards>,
}

impl Site {
    fn with_guards(count_max: u64) -> Self {
        let (parent, clock) = (tempfile::tempdir().unwrap(), Arc::new(StoppedClock::default()));
        let data = parent.path().join("data");
        drop(DirLock::acquire(&data).unwrap());
        let guards = Guards::at_most(count_max, Arc::new(RealDisk), clock.clone(), &data).unwrap();
        Self { _parent: parent, data, clock, guards }
    }

    fn shard(&self) -> ShardFiles {
        let files = ShardFiles::open(Arc::new(RealDisk), self.data.join("shards/0")).unwrap();
        files.guard_with(&self.guards);
        files
    }

    fn log(&self) -> Result<Opened, crate::StorageError> {
        let options = WalOptions { segment_bytes: 4_096, ahead_bytes: 8_192, ..Default::default() };
        let log =
            Wal::open(Arc::new(RealDisk), self.clock.clone(), &self.data.join("log"), options);
        log.inspect(|log| log.wal.guard_with(&self.guards))
    }

    fn top_files(&self) -> Arc<TopFiles> {
        TopFiles::new(Arc::new(RealDisk), &self.data, Some(&self.guards))
    }

    fn warnings(&self) -> String {
        self.guards.warnings().join("\n")
    }
}

/// Commits a snapshot with one new file of each kind.
fn save(files: &ShardFiles, order: u64, kinds: &[&str]) -> Vec<FileRef> {
    let mut writer = files.writer();
    let content = |kind: &str| kind.repeat(if kind == "blocks" { 400_000 } else { 1 });
    let write = |kind: &&str| writer.write(kind, content(kind).as_bytes()).unwrap();
    let written = Vec::from_iter(kinds.iter().map(write));
    let live = written.iter().map(|file| file.name.clone()).collect();
    writer.commit(order, order.to_string().as_bytes(), live).unwrap();
    written
}

fn entry(index: u64) -> LogEntry {
    LogEntry { index, meta: "".into(), body: vec![index as u8; 300].into() }
}

/// Whether the entry was acknowledged.
fn append(log: &mut Opened, index: u64) -> bool {
    let (tell, told) = std::sync::mpsc::channel();
    log.wal.append(0, vec![entry(index)], Box::new(move |done| tell.send(done.is_ok()).unwrap()));
    log.writer.step();
    told.try_recv().unwrap()
}

#[test]
fn a_shard_gets_its_last_snapshot_back_again_and_again_and_nothing_older() {
    let site = Site::with_guards(100);
    let files = site.shard();
    save(&files, 1, &["keys"]);
    let current = save(&files, 2, &["keys", "blocks", "rollups"]);
    let names = RealDisk.list(files.dir()).unwrap();
    for deleted in [files.dir(), &site.data.join("shards"), &site.data] {
        fs::remove_dir_all(deleted).unwrap();
        files.put_back_deleted();
        assert_eq!(RealDisk.list(files.dir()).unwrap(), names);
        assert!(current.iter().all(|file| files.read(file).is_ok()));
        assert_eq!(files.read_manifest().unwrap().unwrap(), "2");
    }
    assert!(site.warnings().contains("(12 files in all)"), "{}", site.warnings());
    assert_eq!(site.data.metadata().unwrap().mode() & 0o7, 0, "others may not read it");
    assert!(DirLock::acquire(&site.data).is_err(), "the new directory is locked");
    site.clock.0.store(WARNING_MS, Ordering::Relaxed);
    assert_eq!(site.warnings(), "");

    fs::remove_dir_all(&site.data).unwrap();
    fs::create_dir_all(site.data.join("tables")).unwrap();
    files.stop_guarding();
    assert!(files.read(&current[0]).is_ok());
    assert_eq!(site.guards.count.load(Ordering::Relaxed), 0);
    site.guards.close();
    DirLock::acquire(&site.data).unwrap();
}

#[test]
fn history_is_guarded_from_the_moment_that_it_is_loaded() {
    let site = Site::with_guards(100);
    let saved = save(&site.shard(), 1, &["keys", "rollups", "events", "journeys"]);
    let files = site.shard();
    files.guard_loaded(saved.iter());
    fs::remove_dir_all(files.dir()).unwrap();
    files.put_back_deleted();
    assert!(saved.iter().all(|file| files.read(file).is_ok()), "{}", site.warnings());
}

#[test]
fn history_leaves_guards_for_vital_files_and_what_stays_missing_is_told() {
    let site = Site::with_guards(4);
    let files = site.shard();
    let written = save(&files, 1, &["rollups", "rollups", "rollups", "rollups", "keys"]);
    let path = |at: usize| files.dir().join(&written[at].name);
    fs::write(path(0), "garbled").unwrap();
    fs::write(path(1), "cut").unwrap();
    fs::remove_dir_all(files.dir()).unwrap();
    files.put_back_deleted();
    assert_eq!(
        Vec::from_iter((0..5).map(|at| path(at).exists())),
        [false, false, true, false, true]
    );
    assert!(site.warnings().contains("(3 files are missing)"), "{}", site.warnings());

    // Somebody brings them back, and they get the guards that are free now.
    [0, 1, 3].into_iter().for_each(|at| fs::write(path(at), "rollups").unwrap());
    files.put_back_deleted();
    fs::remove_file(path(0)).unwrap();
    files.put_back_deleted();
    assert!(path(0).exists() && !site.warnings().contains("missing"), "{}", site.warnings());
}

#[test]
fn nothing_is_written_into_a_data_directory_that_is_no_longer_the_own() {
    let site = Site::with_guards(100);
    let (files, mut log) = (site.shard(), site.log().unwrap());
    save(&files, 1, &["keys"]);
    assert!(append(&mut log, 1));
    let moved = site.data.with_extension("moved");
    fs::rename(&site.data, &moved).unwrap();
    files.put_back_deleted();
    assert!(!site.data.exists() && site.warnings().contains("moved or unmounted"));

    fs::remove_dir_all(moved).unwrap();
    drop(DirLock::acquire(&site.data).unwrap());
    files.put_back_deleted();
    assert!(!append(&mut log, 2));
    assert_eq!(fs::read_dir(&site.data).unwrap().count(), 1);
    assert!(site.warnings().contains("replaced by another one"), "{}", site.warnings());
}

#[test]
fn nothing_is_written_below_a_volume_that_is_away() {
    let site = Site::with_guards(100);
    let mut dir = site.guards.of_dir(&site.data).unwrap();
    dir.device += 1;
    assert!(dir.put_back_small("node.json", b"{}").is_err());
}

#[test]
fn the_log_loses_no_acknowledged_entry_whenever_its_files_go() {
    let site = Site::with_guards(100);
    let (dir, mut log) = (site.data.join("log"), site.log().unwrap());
    for index in 1..=60 {
        assert!(append(&mut log, index), "{index}");
        match index % 20 {
            7 => fs::remove_dir_all(&dir).unwrap(),
            // A file that is moved still takes writes. Only the regular check misses it.
            13 => fs::rename(&dir, site.data.join(index.to_string())).unwrap(),
            _ => continue,
        }
        site.clock.0.fetch_add(if index % 20 == 7 { 0 } else { 1_000 }, Ordering::Relaxed);
    }
    fs::remove_dir_all(&dir).unwrap();
    assert_eq!(log.wal.read_back(0, 1..99, usize::MAX).unwrap().len(), 60);
    log.writer.close();
    log.wal.put_back_deleted();
    drop(log);
    assert!(RealDisk.list(&dir).unwrap()[0].starts_with(".newest"));
    let log = site.log().unwrap();
    assert_eq!(log.recovered.damage, []);
    assert_eq!(log.wal.read(0, 1..99).unwrap(), Vec::from_iter((1..=60).map(entry)));
}

#[test]
fn the_log_goes_on_without_a_segment_that_it_no_longer_needs() {
    let site = Site::with_guards(100);
    let mut log = site.log().unwrap();
    assert!((1..=30).all(|index| append(&mut log, index)));
    fs::remove_file(site.data.join("log/000000000001.wal")).unwrap();
    log.wal.purge(0, 30, "".into(), Box::new(drop));
    assert!(append(&mut log, 31) && append(&mut log, 32));
    assert_eq!(site.guards.count.load(Ordering::Relaxed), log.wal.stats().segments);
}

#[test]
fn a_log_that_has_stopped_is_put_back_but_does_not_open_before_it_is_complete() {
    let site = Site::with_guards(0);
    let (dir, mut log) = (site.data.join("log"), site.log().unwrap());
    assert!((1..=30).all(|index| append(&mut log, index)));
    fs::remove_dir_all(&dir).unwrap();
    log.wal.put_back_deleted();
    assert!(site.log().is_err(), "the open segment is left to the writer");
    let Opened { wal, writer, .. } = log;
    drop(WalThread::spawn(writer).unwrap());
    fs::remove_dir_all(&dir).unwrap();
    wal.put_back_deleted();
    assert_eq!(site.log().unwrap().wal.read(0, 1..99).unwrap().len(), 30);
}

#[test]
fn top_files_come_back_as_their_owners_left_them() {
    let large = top_files::MEMORY_BYTES_MAX + 1;
    for (len, guards) in [(3, 100), (large, 100), (large, 0)] {
        let (site, content) = (Site::with_guards(guards), |byte: u8| vec![byte; len]);
        let files = site.top_files();
        fs::write(site.data.join("read"), content(1)).unwrap();
        files.remember(&["read", "never"]);
        for (name, byte) in [("new", 2), ("new", 3), ("removed", 4), ("from", 5), ("to", 6)] {
            files.replace(name, &content(byte)).unwrap();
        }
        fs::remove_dir_all(&site.data).unwrap();
        assert!(files.exists("new") && files.read("new").unwrap() == content(3));
        files.replace("later", &content(7)).unwrap();
        files.remove("removed").unwrap();
        files.rename("from", "to").unwrap();

        for _ in 0..2 {
            fs::remove_dir_all(&site.data).unwrap();
            files.put_back_deleted();
            assert_eq!(RealDisk.list(&site.data).unwrap(), ["later", "new", "read", "to"]);
            for (name, byte) in [("later", 7), ("new", 3), ("read", 1), ("to", 5)] {
                assert!(fs::read(site.data.join(name)).unwrap() == content(byte), "{name}");
            }
        }
        assert!(!site.warnings().contains("is missing"), "{}", site.warnings());
    }
}

#[test]
fn a_large_top_file_that_was_overwritten_does_not_come_back() {
    let (site, len) = (Site::with_guards(100), top_files::MEMORY_BYTES_MAX + 1);
    let (files, path) = (site.top_files(), site.data.join("large"));
    files.replace("large", &vec![1; len]).unwrap();
    fs::write(&path, vec![2; len]).and_then(|()| fs::remove_file(&path)).unwrap();
    files.put_back_deleted();
    assert!(!path.exists() && site.warnings().contains("no intact copy"));
}
