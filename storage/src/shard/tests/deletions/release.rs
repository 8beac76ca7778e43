//! Tests for how long a shard remembers the numbers of deleted events.

use std::ops::RangeInclusive;
use std::path::Path;

use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::replay::deleted::REMEMBERED_STRETCHES_MAX;
use tallymesh_protocol::replay::stretches_of;
use tallymesh_protocol::time::HOUR_MS;

use super::holders::{apply, file, move_files};
use super::*;

fn step(state: &mut ShardState, hour: u64, step: ReplayStep, bytes: &[u8]) {
    let entry = ReplayEntry { attempt: 1, step };
    apply(state, &encode_replay(BASE_MS + hour as i64 * HOUR_MS, &entry, bytes));
}

/// A shard whose events 0 to 799 are in the file `a`, and 800 in memory.
fn shard() -> ShardState {
    let mut state = ShardState::new(OPTIONS);
    let settings = ShardSettings { retention_raw_ms: None, ..initial_settings() };
    apply(&mut state, &encode_configure(BASE_MS, &settings));
    let events: Vec<Event> = (0..=800).map(event).collect();
    apply(&mut state, &encode_batches(BASE_MS, &[encode(&events, 0)]));
    let files = vec![HistoryFile { events: 800, ..file("a") }];
    move_files(&mut state, Move::LeaveRaw { below: 800, files });
    state
}

/// Deletes events as a leader does, and marks these files for rewriting.
fn delete(state: &mut ShardState, hour: u64, numbers: Vec<u64>, holders: &[&str]) {
    let days = stretches_of(&[Grain::Day.floor(BASE_MS)].into());
    let of = ReplayOf {
        number: state.applied_index(),
        tenant: "default".into(),
        metric: String::new(),
        definitions_version: 0,
        days: days.clone(),
        metrics: Vec::new(),
    };
    let swap = ReplayStep::Swap {
        tenant: "default".into(),
        metric: String::new(),
        moves: state.moves(),
        files: Vec::new(),
        parts: Vec::new(),
        metrics: Vec::new(),
        holders: Some(holders.iter().map(ToString::to_string).collect()),
        reschedules: true,
    };
    let taken = DeletedEvents { numbers: Numbers::of(numbers), ids: Vec::new() };
    step(state, hour, ReplayStep::Release, &[]);
    step(state, hour, ReplayStep::Begin(of), &[]);
    step(state, hour, ReplayStep::Take { piece: 0, days }, &taken.encode());
    step(state, hour, ReplayStep::Whole { pieces: 1 }, &[]);
    step(state, hour, swap, &[]);
}

/// Deletes one event every sixth hour. Its number is that hour.
fn delete_often(state: &mut ShardState, hours: RangeInclusive<u64>) {
    hours.step_by(6).for_each(|hour| delete(state, hour, vec![hour], &[]));
}

fn reopened(state: &mut ShardState, files: &ShardFiles) -> ShardState {
    let saved = state.save_plan().write(files, b"").expect("saves");
    state.mark_saved(&saved);
    ShardState::open(files, OPTIONS).expect("opens").expect("it was saved").0
}

#[test]
fn numbers_stay_for_three_to_four_days_although_deletions_never_pause() {
    let (mut steady, mut restarted, (_, files)) = (shard(), shard(), simulated());
    for hour in (0..720).step_by(6) {
        delete_often(&mut steady, hour..=hour);
        delete_often(&mut restarted, hour..=hour);
        restarted = reopened(&mut restarted, &files);
        assert_eq!((restarted.taken(), restarted.checksum()), (steady.taken(), steady.checksum()));
        for earlier in (0..=hour).step_by(6).filter(|at| !(72..96).contains(&(hour - at))) {
            assert_eq!(steady.taken().has(earlier), hour - earlier < 72, "{earlier} at {hour}");
        }
    }
}

#[test]
fn numbers_stay_while_a_file_or_the_shard_may_have_their_events() {
    let mut state = shard();
    delete(&mut state, 0, vec![1], &["a"]);
    delete(&mut state, 24, vec![800], &[]);
    delete_often(&mut state, 48..=240);
    assert!(state.taken().has(1));
    move_files(&mut state, Move::Rewrite { name: "a".into(), file: Some(file("b")) });
    assert_eq!([1, 48, 240, 800].map(|at| state.taken().has(at)), [false, false, true, true]);
    move_files(&mut state, Move::LeaveRaw { below: 801, files: Vec::new() });
    assert!(!state.taken().has(800));
}

/// A replica that is far behind can only catch up with a manifest that fits into a message.
#[test]
fn a_manifest_with_as_many_numbers_as_a_shard_remembers_fits_into_a_log_entry() {
    // A hundredth of them, as far apart as a hundred billion events allow.
    let (mut state, (_, files)) = (shard(), simulated());
    let numbers = (0..REMEMBERED_STRETCHES_MAX as u64 / 100).map(|n| (1 << 36) + n * 50_000);
    delete(&mut state, 0, numbers.collect(), &[]);
    step(&mut state, 0, ReplayStep::Release, &[]);
    assert_eq!(reopened(&mut state, &files).taken().count(), 20_000);
    let bytes = files.read_manifest().expect("reads").expect("it was saved").len();
    assert!(100 * bytes < tallymesh_protocol::limits::ENTRY_BYTES_MAX * 2 / 3, "{bytes}");
}

/// Never edit the golden files.
#[test]
fn a_snapshot_of_version_12_opens() {
    // A test binary from another checkout may be reused from a shared target directory.
    let package = std::env::var("CARGO_MANIFEST_DIR")
        .unwrap_or_else(|_| env!("CARGO_MANIFEST_DIR").to_owned());
    let (golden, mut made) = (Path::new(&package).join("testdata/shard-v12"), shard());
    delete_often(&mut made, 0..=48);
    if std::env::var_os("TALLYMESH_WRITE_GOLDEN").is_some() {
        let (disk, files) = simulated();
        reopened(&mut made, &files);
        std::fs::create_dir(&golden).expect("a new directory");
        for (path, bytes) in disk.files() {
            std::fs::write(golden.join(path.file_name().expect("a file")), bytes).expect("writes");
        }
    }
    let (disk, files) = simulated();
    for file in std::fs::read_dir(&golden).expect("lists") {
        let file = file.expect("a file");
        disk.put(&files.dir().join(file.file_name()), &std::fs::read(file.path()).expect("reads"));
    }
    let (opened, _) = ShardState::open(&files, OPTIONS).expect("opens").expect("it was saved");
    assert_eq!(**opened.taken(), Numbers::of((0..=48).step_by(6).collect()));
    assert_eq!(opened.checksum(), made.checksum());
}
