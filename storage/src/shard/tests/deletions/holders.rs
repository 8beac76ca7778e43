//! Tests which files of raw events a deletion marks for rewriting.

use tallymesh_protocol::command::{encode_history, encode_replay};
use tallymesh_protocol::history::{HistoryEntry, HistoryFile, Move};
use tallymesh_protocol::replay::deleted::{DeletedEvents, Numbers};
use tallymesh_protocol::replay::{ReplayEntry, ReplayOf, ReplayStep, stretches_of};

use super::*;
use crate::raw::{Looked, OpenRaw, RawEvent};
use crate::shard::replay::Holders;
use crate::windows::ScanStopped;

/// A file with one event. The name is a hexadecimal digit.
pub(super) fn file(name: &str) -> HistoryFile {
    HistoryFile {
        tenant: "default".to_owned(),
        grain: Grain::Day,
        from_ms: BASE_MS,
        to_ms: BASE_MS + 1,
        name: name.to_owned(),
        bytes: 1,
        sha256: name.repeat(64),
        windows: 0,
        events: 1,
        merges: 0,
        arrived_ms: Some(BASE_MS),
    }
}

pub(super) fn apply(state: &mut ShardState, command: &[u8]) {
    state.apply(state.applied_index() + 1, command).expect("applies");
}

fn step(state: &mut ShardState, step: ReplayStep, bytes: &[u8]) {
    apply(state, &encode_replay(BASE_MS, &ReplayEntry { attempt: 1, step }, bytes));
}

pub(super) fn move_files(state: &mut ShardState, what: Move) {
    let contents = vec![b"x"; what.files().len()];
    let entry = HistoryEntry { number: state.moves(), what };
    apply(state, &encode_history(BASE_MS, &entry, &contents));
}

/// A shard with the events 0 to 3 in the files `a` to `d`, and event 4 in memory. It is about to
/// delete the events 1 and 4.
fn deleting() -> ShardState {
    let mut state = ShardState::new(OPTIONS);
    let settings = ShardSettings { retention_raw_ms: None, ..initial_settings() };
    apply(&mut state, &encode_configure(BASE_MS, &settings));
    let events: Vec<Event> = (0..5).map(event).collect();
    apply(&mut state, &encode_batches(BASE_MS, &[encode(&events, 0)]));
    let files = ["a", "b", "c", "d"].map(file).into();
    move_files(&mut state, Move::LeaveRaw { below: 4, files });
    let days = stretches_of(&[Grain::Day.floor(BASE_MS)].into());
    let of = ReplayOf {
        number: 1,
        tenant: "default".into(),
        metric: String::new(),
        definitions_version: 0,
        days: days.clone(),
        metrics: Vec::new(),
    };
    step(&mut state, ReplayStep::Begin(of), &[]);
    let taken = DeletedEvents { numbers: Numbers::of(vec![1, 4]), ids: Vec::new() };
    step(&mut state, ReplayStep::Take { piece: 0, days }, &taken.encode());
    assert!(state.deletion().is_none(), "more events may be listed");
    step(&mut state, ReplayStep::Whole { pieces: 1 }, &[]);
    state
}

/// What the leader found when it read the files.
fn found(attempt: u64) -> Holders {
    let mut holders = Holders::default();
    for (name, holds) in [("a", false), ("b", true), ("b", false), ("c", false), ("d", false)] {
        holders.note(attempt, &file(name), holds);
    }
    holders
}

fn swap(state: &ShardState, holders: Option<&Holders>) -> ReplayStep {
    let deletion = state.deletion().expect("it waits for the swap");
    ReplayStep::Swap {
        tenant: "default".into(),
        metric: String::new(),
        moves: state.moves(),
        files: Vec::new(),
        parts: Vec::new(),
        metrics: Vec::new(),
        holders: holders.and_then(|holders| holders.names(&deletion)),
        reschedules: true,
    }
}

fn marked(state: &ShardState) -> String {
    state.kept_files().filter(|kept| !kept.is_whole()).map(|kept| kept.file.name.as_str()).collect()
}

#[test]
fn only_files_known_to_have_no_deleted_events_are_spared() {
    let mut begun_again = found(2);
    begun_again.note(1, &file("c"), false);
    for (holders, expected) in [
        (Some(found(1)), "b"),
        (None, "abcd"),
        (Some(Holders::default()), "abcd"),
        (Some(found(2)), "abcd"),
        (Some(begun_again), "abd"),
    ] {
        let mut state = deleting();
        let swap = swap(&state, holders.as_ref());
        step(&mut state, swap, &[]);
        assert_eq!(marked(&state), expected);
    }
}

#[test]
fn files_written_after_the_reading_are_marked_unless_they_were_examined() {
    let (mut state, mut holders) = (deleting(), found(1));
    let outdated = swap(&state, Some(&holders));
    move_files(&mut state, Move::LeaveRaw { below: 5, files: vec![file("e")] });
    let merged = HistoryFile { events: 2, ..file("f") };
    move_files(&mut state, Move::Merge { names: vec!["a".into(), "b".into()], file: merged });
    move_files(&mut state, Move::Rewrite { name: "c".into(), file: Some(file("0")) });
    step(&mut state, outdated, &[]);
    assert!(!state.has_replayed(1), "it does not name the files that have the events now");

    let unknown = holders.unknown(&state.deletion().expect("it still waits"));
    assert_eq!(unknown.iter().map(|kept| kept.file.name.as_str()).collect::<String>(), "ef0");
    holders.note(1, &file("0"), false);
    let swap = swap(&state, Some(&holders));
    step(&mut state, swap, &[]);
    assert_eq!(marked(&state), "ef");
}

/// A file that has events with these numbers.
struct Numbered([u64; 2]);

impl OpenRaw for Numbered {
    fn read_looked(
        &self,
        _: &Looked<'_>,
        _: std::ops::Range<i64>,
        _: &dyn Fn(&str) -> bool,
        each: &mut dyn FnMut(&RawEvent<'_>) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        self.0.into_iter().try_for_each(|number| {
            let event = tallymesh_protocol::event::Event::default();
            each(&RawEvent { event, number, received_ms: BASE_MS, is_cut: false })
        })
    }
}

#[test]
fn a_file_is_examined_by_the_numbers_of_its_events() {
    let deletion = deleting().deletion().expect("it waits for the swap");
    let holds = |numbers| deletion.is_in(&Numbered(numbers)).ok();
    assert_eq!([[1, 2], [2, 3], [3, 4]].map(holds), [Some(true), Some(false), Some(true)]);
}
