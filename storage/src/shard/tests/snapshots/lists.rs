//! Snapshots that list their history files outside the manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use tallymesh_protocol::history::{HistoryFile, Move};
use tallymesh_protocol::replay::Days;
use tallymesh_protocol::time::{DAY_MS, Grain};

use crate::StorageError;
use crate::disk::{Disk, PowerCut, SimDisk, Unsynced};
use crate::files::{FileRef, ImmutableFiles, ShardFiles};
use crate::shard::backup::{Destination, Lists, SnapshotContents, rewrite_manifest};
use crate::shard::tests::model::BASE_MS;
use crate::shard::tests::{OPTIONS, simulated};
use crate::shard::{SavedShard, ShardState};
use crate::windows::Superseded;

fn name(number: u64) -> String {
    format!("default/{number}.parquet")
}

/// Adds files whose content is their name. Those with odd numbers have raw events.
fn add(state: &mut ShardState, numbers: Range<u64>) {
    for number in numbers {
        let file = HistoryFile {
            tenant: "default".to_owned(),
            grain: Grain::Day,
            from_ms: BASE_MS,
            to_ms: BASE_MS + DAY_MS,
            name: name(number),
            bytes: name(number).len() as u64,
            sha256: format!("{number:064x}"),
            windows: 1,
            events: number,
            merges: 0,
            arrived_ms: (number % 2 == 1).then_some(BASE_MS),
        };
        assert!(state.windows.add_files(&[file], &name(number).into()));
        state.windows.count_move();
    }
}

fn upload(state: &mut ShardState, number: u64) {
    let what = Move::Store { name: name(number), class: Some("COLD".to_owned()) };
    assert!(state.windows.apply_move(&what, &Bytes::new()));
}

fn supersede(state: &mut ShardState, number: u64) {
    let days = vec![Days { from_ms: 0, to_ms: number as i64 * DAY_MS }];
    assert!(state.windows.supersede(&[], &[name(number)], Superseded { metrics: vec![], days }));
}

/// A state in which all files but the last four are in the store. Two have superseded windows.
fn with_files(count: u64) -> ShardState {
    let mut state = ShardState::new(OPTIONS);
    add(&mut state, 0..count);
    (0..count - 4).for_each(|number| upload(&mut state, number));
    supersede(&mut state, 2);
    supersede(&mut state, count - 2);
    state
}

fn try_to_save(state: &mut ShardState, files: &ShardFiles) -> Result<SavedShard, StorageError> {
    let saved = state.save_plan().with_lists(true).write(files, b"")?;
    state.mark_saved(&saved);
    Ok(saved)
}

fn save(state: &mut ShardState, files: &ShardFiles) -> Bytes {
    try_to_save(state, files).expect("saves").manifest().clone()
}

fn lists_of(manifest: &[u8]) -> BTreeSet<FileRef> {
    SnapshotContents::lists(manifest).expect("decodes").into_iter().collect()
}

fn open(disk: &SimDisk) -> (ShardState, ShardFiles) {
    let files = ShardFiles::open(Arc::new(disk.clone()), "/shard-0").expect("opens");
    (ShardState::open(&files, OPTIONS).expect("opens").expect("was saved").0, files)
}

/// Covers the order of the files, where they are, their content and their superseded windows.
fn checksum(state: &ShardState) -> u64 {
    state.save_plan().checksum_of_all()
}

fn put(to: &ShardFiles, file: &FileRef, bytes: &[u8]) {
    let mut arriving = to.arrive(file.clone()).expect("begins");
    arriving.append(bytes).expect("writes");
    arriving.finish().expect("is whole");
}

/// Fetches the files of a snapshot as a replica does, and returns those that it lacked.
fn fetch(from: &ShardFiles, to: &ShardFiles, manifest: &[u8]) -> Vec<FileRef> {
    let bring = |file: &FileRef| put(to, file, &from.read(file).expect("is there"));
    let lists = to.expect_also(ShardState::lists_of(to, manifest).expect("decodes"));
    lists.iter().for_each(bring);
    let others = to.expect(ShardState::files_of(to, manifest).expect("reads")).expect("looks");
    others.iter().for_each(bring);
    [lists, others].concat()
}

#[test]
fn the_manifest_stays_small_and_only_changed_lists_are_written() {
    let ((disk, files), mut state) = (simulated(), with_files(400));
    let whole = state.save_plan().write(&simulated().1, b"").expect("saves").manifest().len();
    save(&mut state, &files);
    let mut manifest = save(&mut state, &files);
    assert!(manifest.len() < whole / 10, "{} bytes instead of {whole}", manifest.len());
    // With each change, how many lists it may write. A new file changes again once it is saved.
    type Change = fn(&mut ShardState);
    let changes: [(Change, Range<usize>); 7] = [
        (|_| (), 0..1),
        (|state| upload(state, 397), 1..2),
        (|state| supersede(state, 200), 1..2),
        (|state| assert!(state.windows.lose_raw(&name(101))), 0..2),
        (|state| add(state, 400..401), 1..2),
        (|_| (), 1..2),
        (|_| (), 0..1),
    ];
    for (step, (change, written)) in changes.into_iter().enumerate() {
        change(&mut state);
        let before = lists_of(&std::mem::replace(&mut manifest, save(&mut state, &files)));
        let new = lists_of(&manifest).difference(&before).count();
        assert!(written.contains(&new), "step {step} wrote {new} lists");
        assert_eq!(checksum(&open(&disk.fork()).0), checksum(&state), "step {step}");
        let needed = ShardState::files_of(&files, &manifest).expect("reads");
        assert_eq!(disk.list(files.dir()).expect("lists").len(), needed.len() + 1, "step {step}");
    }
    let (mut state, files) = open(&disk);
    assert_eq!(lists_of(&save(&mut state, &files)), lists_of(&manifest), "after a restart");
}

#[test]
fn older_builds_can_read_a_snapshot_with_few_files_or_without_lists() {
    let version = |manifest: &[u8]| manifest[4];
    assert!(version(&save(&mut with_files(8), &simulated().1)) <= 10);
    let ((disk, files), mut state) = (simulated(), with_files(40));
    assert_eq!(version(&save(&mut state, &files)), 11);
    // A member has gone back to an older build.
    let saved = state.save_plan().with_lists(false).write(&files, b"").expect("saves");
    state.mark_saved(&saved);
    assert!(version(saved.manifest()) <= 10 && lists_of(saved.manifest()).is_empty());
    assert_eq!(checksum(&open(&disk.fork()).0), checksum(&state));
    assert_eq!(version(&save(&mut state, &files)), 11);
    assert_eq!(checksum(&open(&disk).0), checksum(&state));
}

#[test]
fn a_second_transfer_keeps_what_the_first_has_brought_and_mends_a_damaged_list() {
    let ((_, theirs), (disk, ours), mut state) = (simulated(), simulated(), with_files(40));
    save(&mut state, &theirs);
    let first = fetch(&theirs, &ours, &save(&mut state, &theirs));
    assert_eq!(first.iter().filter(|file| file.name.starts_with("rollups")).count(), 4);
    disk.flip_bit(&ours.dir().join(&first[0].name), 9, 0).expect("flips");
    add(&mut state, 41..42);
    let manifest = save(&mut state, &theirs);
    let again: Vec<_> =
        fetch(&theirs, &ours, &manifest).into_iter().filter(|file| first.contains(file)).collect();
    assert_eq!(again, first[..1]);
    let (installed, _) = ShardState::install(&ours, &manifest, OPTIONS).expect("installs");
    assert_eq!(checksum(&installed), checksum(&state));
    assert_eq!(checksum(&open(&disk).0), checksum(&state));
}

#[test]
fn a_damaged_list_is_named_and_no_file_is_deleted() {
    let (disk, files) = simulated();
    let list = lists_of(&save(&mut with_files(40), &files)).pop_last().expect("there are some");
    disk.flip_bit(&files.dir().join(&list.name), 40, 0).expect("flips");
    let before = disk.files();
    let error = ShardState::open(&files, OPTIONS).err().expect("is refused").to_string();
    assert!(error.contains(&list.name) && disk.files() == before, "{error}");
}

#[test]
fn after_a_power_cut_the_old_or_the_new_lists_are_whole() {
    let (disk, files) = simulated();
    save(&mut with_files(20), &files);
    for unsynced in [Unsynced::Drop, Unsynced::Tear, Unsynced::Zero] {
        for point in 1.. {
            let disk = disk.fork();
            let (mut state, files) = open(&disk);
            let old = checksum(&state);
            upload(&mut state, 16);
            add(&mut state, 21..22);
            let new = checksum(&state);
            disk.fail_after(point);
            let is_saved = try_to_save(&mut state, &files).is_ok();
            disk.crash(PowerCut { unsynced, seed: point });
            let found = checksum(&open(&disk).0);
            assert!(found == new || (found == old && !is_saved), "{unsynced:?} at {point}");
            if is_saved {
                break;
            }
        }
    }
}

#[test]
fn a_backup_finds_all_files_and_a_restore_writes_new_lists() {
    let ((_, theirs), (disk, ours)) = (simulated(), simulated());
    let manifest = save(&mut with_files(40), &theirs);
    let read = |list: FileRef| (list.clone(), theirs.read(&list).expect("is there"));
    let lists: Lists = lists_of(&manifest).into_iter().map(read).collect();
    assert!(SnapshotContents::of(&manifest, &Lists::new()).is_err());
    let contents = SnapshotContents::of(&manifest, &lists).expect("reads");
    assert_eq!(contents.files, ShardState::files_of(&theirs, &manifest).expect("reads"));
    assert_eq!(contents.stored.len(), 36);

    let content = name(7).into_bytes();
    let (bytes, crc32) = (content.len() as u64, crc32fast::hash(&content));
    let laid = FileRef { name: "rollups-00000000000000ab".to_owned(), bytes, crc32 };
    let beside = BTreeMap::from([(name(7), laid.clone())]);
    let to = Destination {
        files: &ours,
        log_meta: b"",
        beside: &beside,
        dedup_horizon_ms: 1,
        retention: None,
    };
    let manifest = rewrite_manifest(&manifest, &lists, &to).expect("rewrites");
    assert_eq!(lists_of(&manifest).len(), lists.len());
    put(&ours, &laid, &content);
    fetch(&theirs, &ours, &manifest);
    ShardState::install(&ours, &manifest, OPTIONS).expect("installs");
    let (state, _) = open(&disk);
    assert!(state.kept_files().all(|kept| kept.class().is_none()));
    let here: Vec<_> = state.kept_files().filter_map(|kept| kept.content()).collect();
    assert_eq!(here, [36, 38, 7, 37, 39].map(name));
    assert_eq!(state.kept_files().count(), 40);
}

/// Never edit the golden files.
#[test]
fn a_snapshot_of_version_11_opens() {
    // A test binary from another checkout may be reused from a shared target directory.
    let package = std::env::var("CARGO_MANIFEST_DIR")
        .unwrap_or_else(|_| env!("CARGO_MANIFEST_DIR").to_owned());
    let golden = Path::new(&package).join("testdata/shard-v11");
    if std::env::var_os("TALLYMESH_WRITE_GOLDEN").is_some() {
        let (disk, files) = simulated();
        save(&mut with_files(16), &files);
        drop(std::fs::remove_dir_all(&golden));
        std::fs::create_dir_all(&golden).expect("a directory");
        for (path, bytes) in disk.files() {
            std::fs::write(golden.join(path.file_name().expect("a file")), bytes).expect("writes");
        }
    }
    let (disk, files) = simulated();
    for file in std::fs::read_dir(&golden).expect("lists") {
        let file = file.expect("a file");
        disk.put(&files.dir().join(file.file_name()), &std::fs::read(file.path()).expect("reads"));
    }
    let ((opened, _), made) = (open(&disk), with_files(16));
    assert!(
        opened.kept_files().map(|kept| &kept.file).eq(made.kept_files().map(|kept| &kept.file))
    );
    assert_eq!(checksum(&opened), checksum(&made));
}
