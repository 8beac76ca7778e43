//! Tests the deletion of events: once the log entry is applied, no query finds or counts them, and
//! the same events may be sent again.

mod holders;
mod release;

use tallymesh_protocol::history::{HistoryEntry, Move, OfMetric};
use tallymesh_protocol::replay::deleted::{DeletedEvents, Numbers, half_of};
use tallymesh_protocol::replay::{Days, ReplayEntry, ReplayOf, ReplayStep};

use super::*;
use model::raw_events;
use tallymesh_protocol::command::{CommandBody, CommandView, encode_history, encode_replay};

fn amounts(state: &ShardState) -> u64 {
    let slice = Slice {
        from_ms: Grain::Day.floor(BASE_MS),
        to_ms: Grain::Day.floor(BASE_MS) + DAY_MS,
        grain: Grain::Minute,
        bucket: 0,
    };
    let query = ShardQuery {
        tenant: "default".into(),
        metric: MetricSelector::Defined("amounts".into()),
        group_by: Vec::new(),
        filters: Vec::new(),
        plan: ScanPlan { slices: vec![slice], buckets: 1 },
        wants: Wants::default(),
        cells_max: 10,
        apart: None,
        allows_gaps: false,
    };
    state.query(&query).expect("answers").cells.iter().map(|cell| cell.values.count).sum()
}

#[test]
fn deleted_events_are_gone_everywhere_and_can_be_sent_again() {
    let (_, files) = simulated();
    let (mut state, mut replica, mut index) =
        (ShardState::new(OPTIONS), ShardState::new(OPTIONS), 0);
    let mut apply = |state: &mut ShardState, command: bytes::Bytes| {
        index += 1;
        let applied = state.apply(index, &command).expect("applies");
        assert_eq!(replica.apply(index, &command).expect("applies"), applied);
        assert_eq!(state.checksum(), replica.checksum());
        counts_of(&applied).iter().map(|(counted, _)| counted).sum::<u32>()
    };
    let some = |ids: std::ops::Range<u64>| -> Vec<Event> {
        ids.map(|id| Event { name: (id % 3) as u8, derived: Some((0, Some(1.0))), ..event(id) })
            .collect()
    };
    let send = |events: &[Event]| encode_batches(BASE_MS, &[encode(events, 1)]);
    apply(
        &mut state,
        encode_configure(
            BASE_MS,
            &ShardSettings { definitions_version: 1, retention_raw_ms: None, ..initial_settings() },
        ),
    );
    apply(&mut state, send(&some(0..60)));
    let saved = state.save_plan().write(&files, b"").expect("saves");
    state.mark_saved(&saved);
    apply(&mut state, send(&some(60..90)));
    assert_eq!(([0, 1, 2].map(|name| count_of(&state, name)), amounts(&state)), ([30, 30, 30], 90));

    let (gone, stays): (Vec<Event>, Vec<Event>) =
        some(0..90).into_iter().partition(|event| event.name == 1);
    let of = |metric: &str, is_defined| OfMetric {
        tenant: "default".into(),
        metric: metric.into(),
        is_defined,
    };
    let metrics = vec![of("event1", false), of("amounts", true)];
    let days = vec![Days {
        from_ms: Grain::Day.floor(BASE_MS),
        to_ms: Grain::Day.floor(BASE_MS) + DAY_MS,
    }];
    let begin = ReplayOf {
        number: 1,
        tenant: "default".into(),
        metric: String::new(),
        definitions_version: 1,
        days: days.clone(),
        metrics: metrics.clone(),
    };
    let step = |step: ReplayStep, bytes: &[u8]| {
        encode_replay(BASE_MS, &ReplayEntry { attempt: 1, step }, bytes)
    };
    apply(&mut state, step(ReplayStep::Begin(begin), &[]));
    apply(&mut state, step(ReplayStep::Count { piece: 0 }, &replay::rows(&stays)));
    // An event that arrives meanwhile is not deleted.
    apply(&mut state, send(&some(100..101)));
    let taken = DeletedEvents {
        numbers: Numbers::of(gone.iter().map(|event| event.id).collect()),
        ids: gone.iter().map(|event| half_of(event.hash())).collect(),
    };
    apply(&mut state, step(ReplayStep::Take { piece: 1, days }, &taken.encode()));
    let saved = state.save_plan().write(&files, b"").expect("saves");
    state.mark_saved(&saved);
    let (mut state, _) = ShardState::open(&files, OPTIONS).expect("opens").expect("it was saved");
    apply(&mut state, step(ReplayStep::Whole { pieces: 2 }, &[]));
    assert_eq!(
        (count_of(&state, 1), amounts(&state), raw_events(&state).len()),
        (31, 91, 91),
        "nobody sees it yet"
    );
    let (tenant, moves) = ("default".to_owned(), state.moves());
    let swap = ReplayStep::Swap {
        tenant,
        metric: String::new(),
        moves,
        files: Vec::new(),
        parts: Vec::new(),
        metrics,
        holders: None,
        reschedules: true,
    };
    apply(&mut state, step(swap, &[]));

    let saved = state.save_plan().write(&files, b"").expect("saves");
    state.mark_saved(&saved);
    let (mut opened, _) = ShardState::open(&files, OPTIONS).expect("opens").expect("it was saved");
    for state in [&state, &opened] {
        assert_eq!(
            ([0, 1, 2].map(|name| count_of(state, name)), amounts(state), raw_events(state).len()),
            ([30, 1, 30], 61, 61)
        );
    }
    // The deleted events are removed from disk when their file is converted to Parquet without
    // them.
    let mut left = 0;
    while let Some(leaving) = opened.leaving_raw(u64::MAX) {
        let read = leaving.read(&mut |_, event| {
            assert!(!taken.numbers.has(event.number));
            left += 1;
            Ok(())
        });
        assert!(read.is_ok());
        apply(&mut opened, encode_history::<&[u8]>(BASE_MS, &leaving.entry(Vec::new()), &[]));
    }
    assert!(
        left >= 60 && **opened.taken() == taken.numbers,
        "{left}: whoever copies events has to hear which went"
    );
    assert_eq!(opened.forgot_ms(), None, "no window counts them");
    assert_eq!(
        [
            apply(&mut opened, send(&gone)),
            apply(&mut opened, send(&gone)),
            apply(&mut opened, send(&stays))
        ],
        [30, 0, 0]
    );
    assert_eq!((count_of(&opened, 1), amounts(&opened)), (31, 91));
    for (after_ms, is_over) in [(2 * DAY_MS, false), (3 * DAY_MS, true)] {
        let entry =
            HistoryEntry { number: opened.moves(), what: Move::Forget { keys: Vec::new() } };
        apply(&mut opened, encode_history::<&[u8]>(BASE_MS + after_ms, &entry, &[]));
        assert_eq!(opened.taken().is_empty(), is_over, "after {after_ms} ms");
    }
}

/// Entries in this format exist in logs. Never edit the golden file. It deletes an import, and
/// forgets a user while keeping the counts.
#[test]
fn entries_of_format_17_are_still_read_and_written() {
    const GOLDEN: &[u8] = include_bytes!("../../../testdata/taken-v17.bin");
    let events: Vec<Event> =
        (0..30).map(|id| Event { name: (id % 3) as u8, ..event(id) }).collect();
    let mut state = ShardState::new(OPTIONS);
    state
        .apply(
            1,
            &encode_configure(
                BASE_MS,
                &ShardSettings { retention_raw_ms: None, ..initial_settings() },
            ),
        )
        .expect("applies");
    state.apply(2, &encode_batches(BASE_MS, &[encode(&events, 0)])).expect("applies");
    let (mut rest, mut index) = (GOLDEN, 2);
    while let Some((length, behind)) = rest.split_first_chunk::<4>() {
        let (bytes, behind) = behind.split_at(u32::from_le_bytes(*length) as usize);
        (rest, index) = (behind, index + 1);
        let command = CommandView::parse(bytes).expect("parses");
        let CommandBody::Replay(entry, batch) = command.body else {
            panic!("entry {index} is about something else")
        };
        assert!(
            encode_replay(command.log_time_ms, &entry, batch) == bytes,
            "the layout changed: raise the format, keep reading 17, add a file"
        );
        state.apply(index, bytes).expect("applies");
    }
    assert_eq!(
        ([0, 1, 2].map(|name| count_of(&state, name)), raw_events(&state).len()),
        ([10, 0, 10], 17)
    );
    assert!(state.has_replayed(1) && state.has_replayed(2));
    assert!(state.forgot_ms().is_some(), "windows still count events of the user");
}
