//! Tests that an audit finds no difference after any valid sequence of entries, and that it names
//! the damaged layer otherwise.

mod busy;

use std::ops::Range;

use bytes::Bytes;
use tallymesh_protocol::history::{HistoryEntry, Move};
use tallymesh_protocol::time::{HOUR_MS, rfc3339};

use super::*;
use crate::StorageError;
use crate::disk::Disk;
use crate::shard::audit::{CopyAudit, Page, ShardCopy, Unknown, audit};
use crate::windows::Opener;
use history::Store;
use model::{Step, steps, store};
use tallymesh_protocol::command::encode_history;
use tallymesh_protocol::query::audit::{Difference, Layer};

const PERIOD: Range<i64> = BASE_MS - BASE_MS % DAY_MS..BASE_MS - BASE_MS % DAY_MS + 10 * DAY_MS;

fn audited(
    state: &ShardState,
    files: &ShardFiles,
    log: &dyn Fn(Range<u64>) -> Result<Page, StorageError>,
) -> CopyAudit {
    audited_with(state, files, log, &|_| None)
}

fn audited_with(
    state: &ShardState,
    files: &ShardFiles,
    log: &dyn Fn(Range<u64>) -> Result<Page, StorageError>,
    history: Opener<'_>,
) -> CopyAudit {
    let copy =
        ShardCopy { files, options: OPTIONS, memory: &|| Some(state.in_memory()), log, history };
    audit(&copy, &PERIOD, &|| false).expect("nothing ends it")
}

fn encode_move(log_time_ms: i64, entry: &HistoryEntry) -> Bytes {
    let contents: Vec<&str> = entry.what.files().iter().map(|file| file.name.as_str()).collect();
    encode_history(log_time_ms, entry, &contents)
}

/// Reads the log in pages of three entries.
fn pages(log: &[(u64, Bytes)]) -> impl Fn(Range<u64>) -> Result<Page, StorageError> {
    move |range| {
        Ok(log.iter().filter(|(index, _)| range.contains(index)).take(3).cloned().collect())
    }
}

fn events(found: &CopyAudit) -> Vec<(Layer, Option<u64>, Option<u64>)> {
    found.layers.iter().map(|layer| (layer.layer, layer.events, layer.expected)).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn all_layers_agree_after_any_sequence_of_changes(
        steps in steps(), waits in prop::collection::vec(0..60i64, 30)
    ) {
        let (_, files) = simulated();
        let (mut state, mut model, mut log, left) =
            (ShardState::new(OPTIONS), Model::default(), Vec::new(), Store::default());
        for (step, hours) in steps.iter().zip(waits.iter().cycle()) {
            let waits = [Step::Advance(hours * HOUR_MS), Step::Tick];
            for step in std::iter::once(step).chain(waits.iter().filter(|_| hours % 3 == 0)) {
                if let Some((index, command)) = model.command(step) {
                    state.apply(index, &command).expect("applies");
                    log.push((index, command));
                }
                store(&mut state, &files, step);
            }
            let entry = match hours % 3 {
                0 => state.leaving(0).map(|leaving| left.leave(leaving)),
                _ => left.early(&state),
            };
            if let Some(entry) = entry {
                model.apply(&mut state, |log_time_ms| {
                    let command = encode_move(log_time_ms, &entry);
                    log.push((0, command.clone()));
                    command
                });
                log.last_mut().expect("it was put there").0 = state.applied_index();
            }
        }
        let found = audited_with(&state, &files, &pages(&log), &|kept| left.open(kept));
        prop_assert_eq!(&found.differences.told, &Vec::<Difference>::new());
        let counted = Some(state.counters().events);
        prop_assert_eq!(events(&found)[1], (Layer::Memory, counted, counted));
    }
}

/// A replica with a snapshot of its first two entries, and two more in the log.
struct Damaged {
    disk: SimDisk,
    files: ShardFiles,
    log: Vec<(u64, Bytes)>,
    state: ShardState,
}

/// Events by different users.
fn events_of(ids: Range<u64>) -> Vec<Event> {
    ids.map(|id| Event { name: id as u8 % 2, user: id as u8, ..event(id) }).collect()
}

fn entry(index: u64, ids: Range<u64>) -> (u64, Bytes) {
    let events = events_of(ids);
    (index, encode_batches(BASE_MS + index as i64, &[encode(&events, 0)]))
}

impl Damaged {
    fn new() -> Self {
        let (disk, files) = simulated();
        let log: Vec<(u64, Bytes)> =
            (1..5).map(|index| entry(index, index * 10..index * 10 + 15)).collect();
        let mut state = ShardState::new(OPTIONS);
        for (index, command) in &log {
            state.apply(*index, command).expect("applies");
            if *index == 2 {
                let saved = state.save_plan().write(&files, b"").expect("saves");
                state.mark_saved(&saved);
            }
        }
        Self { disk, files, log, state }
    }

    #[track_caller]
    fn differs_in(
        &self,
        state: &ShardState,
        log: &dyn Fn(Range<u64>) -> Result<Page, StorageError>,
    ) -> Vec<Difference> {
        let found = audited(state, &self.files, log);
        assert!(found.differences.total > 0, "nothing was noticed");
        found.differences.told
    }
}

#[test]
fn all_layers_report_the_received_events() {
    let copy = Damaged::new();
    let found = audited(&copy.state, &copy.files, &pages(&copy.log));
    assert_eq!(found.differences.told, []);
    // Events 10..25 and 20..35 are in the snapshot, 30..45 and 40..55 arrived later.
    let [all, in_files, in_log] = [45, 25, 20].map(Some);
    assert_eq!(
        events(&found),
        [
            (Layer::Log, in_log, in_log),
            (Layer::Memory, all, all),
            (Layer::Snapshot, in_files, None)
        ]
    );
}

#[test]
fn an_event_missing_in_memory_is_reported_with_metric_and_hour() {
    let copy = Damaged::new();
    let mut state = ShardState::open(&copy.files, OPTIONS).expect("opens").expect("a snapshot").0;
    state.apply(3, &copy.log[2].1).expect("applies");
    state.apply(4, &entry(4, 40..54).1).expect("applies");
    let told = copy.differs_in(&state, &pages(&copy.log));
    let [one] = told.as_slice() else { panic!("{told:?}") };
    assert_eq!(
        (one.layer, one.metric.as_deref(), one.grain),
        (Layer::Memory, Some("event0"), Some(Grain::Hour))
    );
    assert_eq!(
        (one.expected, one.found),
        (Some(23), Some(22)),
        "of 10..55 every second, and 54 is missing"
    );
}

#[test]
fn a_damaged_log_is_the_only_reported_layer() {
    let copy = Damaged::new();
    let unreadable = |range: Range<u64>| match range.start {
        4 => Err(StorageError::damaged(
            "log/000000000001.wal",
            4_711,
            "the record's checksum is wrong",
        )),
        _ => Ok(copy.log[range.start as usize - 1..range.start as usize].to_vec()),
    };
    let told = copy.differs_in(&copy.state, &unreadable);
    assert!(
        told.len() == 1 && told[0].layer == Layer::Log && told[0].what.contains("at byte 4711"),
        "{told:?}"
    );
    let gone = copy.differs_in(&copy.state, &pages(&copy.log[3..]));
    assert!(
        gone.len() == 1
            && gone[0].layer == Layer::Log
            && gone[0].what.contains("entry 3 is neither"),
        "{gone:?}"
    );
}

#[test]
fn a_damaged_snapshot_file_is_the_only_reported_layer() {
    let names = Damaged::new().disk.list("/shard-0".as_ref()).expect("lists");
    assert!(names.len() > 3, "{names:?}");
    for name in names {
        let copy = Damaged::new();
        copy.disk.flip_bit(&copy.files.dir().join(&name), 40, 3).expect("it is there");
        let told = copy.differs_in(&copy.state, &pages(&copy.log));
        assert!(
            told.len() == 1 && told[0].layer == Layer::Snapshot && told[0].what.contains(&name),
            "{name}: {told:?}"
        );
    }
}

#[test]
fn an_audit_can_be_cancelled() {
    let copy = Damaged::new();
    let stopped = ShardCopy {
        files: &copy.files,
        options: OPTIONS,
        memory: &|| Some(copy.state.in_memory()),
        log: &pages(&copy.log),
        history: &|_| None,
    };
    assert!(matches!(audit(&stopped, &PERIOD, &|| true), Err(Unknown::Cancelled)));
}

#[test]
fn windows_in_history_files_are_audited_too() {
    let (disk, files) = simulated();
    let (mut state, left, mut log) = (ShardState::new(OPTIONS), Store::default(), Vec::new());
    let mut apply = |state: &mut ShardState, command: Bytes| {
        let index = log.len() as u64 + 1;
        state.apply(index, &command).expect("applies");
        log.push((index, command));
        log.clone()
    };
    let batch =
        |log_time_ms: i64, events: &[Event]| encode_batches(log_time_ms, &[encode(events, 0)]);
    let old: Vec<Event> = (0..40).map(|id| Event { name: id as u8 % 2, ..event(id) }).collect();
    apply(&mut state, batch(BASE_MS, &old));
    // The snapshot has these windows as open rows, while memory only refers to history files.
    let saved = state.save_plan().write(&files, b"").expect("saves");
    state.mark_saved(&saved);
    let later_ms = BASE_MS + 40 * DAY_MS;
    (0..6).for_each(|hour| drop(apply(&mut state, encode_tick(later_ms + hour * HOUR_MS))));
    let now_ms = later_ms + 6 * HOUR_MS;
    while let Some(leaving) = state.leaving(0) {
        let entry = left.leave(leaving);
        apply(&mut state, encode_move(now_ms, &entry));
    }
    assert_eq!((state.stats().windows.blocks, state.history_files().len()), (0, 3));
    // The ids of their keys are reused by other metrics, and one event arrives late.
    for keys in [vec![], vec![0, 1]] {
        let entry = HistoryEntry { number: state.moves(), what: Move::Forget { keys } };
        apply(&mut state, encode_move(now_ms, &entry));
    }
    assert_eq!(state.stats().keys, 0);
    let new = (100..110).map(|id| Event {
        name: 2 + id as u8 % 2,
        time_ms: BASE_MS + DAY_MS,
        ..event(id)
    });
    let entries = apply(&mut state, batch(now_ms, &new.chain([event(200)]).collect::<Vec<_>>()));
    let open: Opener<'_> = &|kept| left.open(kept);
    let found = audited_with(&state, &files, &pages(&entries), open);
    assert_eq!(found.differences.told, []);
    let [all, in_files, in_log] = [51, 40, 11].map(Some);
    let layers = [
        (Layer::Log, in_log, in_log),
        (Layer::Memory, all, all),
        (Layer::Snapshot, in_files, None),
        (Layer::Warm, in_files, in_files),
    ];
    assert_eq!(events(&found), layers);

    let saved = state.save_plan().write(&files, b"").expect("saves");
    state.mark_saved(&saved);
    let found = audited_with(&state, &files, &pages(&entries), open);
    assert_eq!(
        (&found.differences.told, events(&found)[2].1),
        (&vec![], all),
        "a snapshot between changes nothing"
    );

    // Files that are not on this machine are not compared, and the result says so.
    let found = audited(&state, &files, &pages(&entries));
    assert_eq!(
        (&found.differences.told, events(&found)[1]),
        (&vec![], (Layer::Memory, Some(10), Some(10)))
    );
    assert_eq!(found.layers[1].from, Some(rfc3339(Grain::Day.floor(BASE_MS) + DAY_MS)));
    assert_eq!((found.layers[3].layer, found.layers[3].unknown), (Layer::Warm, 1));

    let mut wrong = ShardState::open(&files, OPTIONS).expect("opens").expect("a snapshot").0;
    let late: Vec<Event> = (300..305).map(event).collect();
    let entries = apply(&mut state, batch(now_ms, &late));
    wrong.apply(entries.len() as u64, &batch(now_ms, &late[1..])).expect("applies");
    let told = audited_with(&wrong, &files, &pages(&entries), open).differences.told;
    let [one] = told.as_slice() else { panic!("{told:?}") };
    assert_eq!(
        (one.layer, one.metric.as_deref(), one.expected, one.found),
        (Layer::Memory, Some("event0"), Some(26), Some(25))
    );

    let names = disk.list("/shard-0".as_ref()).expect("lists");
    let name =
        names.iter().find(|name| name.contains("rollups")).expect("a file of windows that left");
    disk.flip_bit(&files.dir().join(name), 2, 3).expect("it is there");
    let open: Opener<'_> = &|kept| left.open_unless_damaged(kept);
    let told = audited_with(&state, &files, &pages(&entries), open).differences.told;
    assert!(
        told.len() == 1 && told[0].layer == Layer::Warm && told[0].what.contains(name),
        "{name}: {told:?}"
    );
}

/// Event counts and ids are correct in both cases.
#[test]
fn a_wrong_value_or_missing_user_in_memory_is_reported_with_metric_and_day() {
    let copy = Damaged::new();
    let odd: [fn(&mut Event); 2] = [|event| event.value = Some(2.0), |event| event.user = 10];
    for (change, says) in odd.into_iter().zip(["sum of their values", "users are missing"]) {
        let mut state =
            ShardState::open(&copy.files, OPTIONS).expect("opens").expect("a snapshot").0;
        state.apply(3, &copy.log[2].1).expect("applies");
        let mut events = events_of(40..55);
        events.iter_mut().filter(|event| event.name == 0).for_each(change);
        state.apply(4, &encode_batches(BASE_MS + 4, &[encode(&events, 0)])).expect("applies");
        let told = copy.differs_in(&state, &pages(&copy.log));
        let [one] = told.as_slice() else { panic!("{told:?}") };
        assert_eq!(
            (one.layer, one.metric.as_deref(), one.grain),
            (Layer::Memory, Some("event0"), Some(Grain::Day))
        );
        assert!(one.what.contains(says) && one.expected.is_none(), "{one:?}");
    }
}
