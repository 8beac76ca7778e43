//! Tests replays: answers come from the old windows until the entry that replaces them, and from
//! the new windows afterwards. A plain list of events gives the expected values for both.

use tallymesh_protocol::replay::{Days, ReplayEntry, ReplayOf, ReplayStep, is_within};

use super::*;
use model::{Step, amounts_key, query, steps};
use tallymesh_protocol::command::encode_replay;

const NUMBER: u64 = 7;

/// The event as the new definition counts it.
fn newly(event: &Event) -> Event {
    Event {
        derived: (!event.id.is_multiple_of(3)).then_some(((event.id % 2) as u8, event.value)),
        ..event.clone()
    }
}

fn newly_counted(step: &Step) -> Step {
    match step {
        Step::Batches(parts) => {
            Step::Batches(parts.iter().map(|part| part.iter().map(newly).collect()).collect())
        }
        other => other.clone(),
    }
}

/// Rows of some events, as the leader of the shard supplies them.
pub fn rows(events: &[Event]) -> rkyv::util::AlignedVec<16> {
    let mut batch = ShardBatch { definitions_version: u64::MAX, ..ShardBatch::default() };
    for (event, (dimension, value)) in
        events.iter().filter_map(|event| Some((event, event.derived?)))
    {
        let key = amounts_key(dimension);
        batch.keys.push(batch.key_ends.len() as u32);
        batch.key_hashes.push(key_hash(&key));
        batch.key_bytes.extend_from_slice(&key);
        batch.key_ends.push(batch.key_bytes.len() as u32);
        batch.times.push(event.time_ms);
        batch.ids.push(event.hash());
        batch.users.push(event.user_hash());
        batch.sessions.push(event.user_hash() >> 1);
        batch.values.push(value.unwrap_or(f64::NAN));
        batch.weights.push(event.weight);
    }
    batch.encode()
}

fn begin(days: &[Days]) -> ReplayStep {
    let (tenant, metric) = ("default".to_owned(), "amounts".to_owned());
    ReplayStep::Begin(ReplayOf {
        number: NUMBER,
        tenant,
        metric,
        definitions_version: 0,
        days: days.to_vec(),
        metrics: Vec::new(),
    })
}

pub fn swap(state: &ShardState) -> ReplayStep {
    let (tenant, metric) = ("default".to_owned(), "amounts".to_owned());
    ReplayStep::Swap {
        tenant,
        metric,
        moves: state.moves(),
        files: Vec::new(),
        parts: Vec::new(),
        metrics: Vec::new(),
        holders: None,
        reschedules: true,
    }
}

fn apply(state: &mut ShardState, model: &mut Model, attempt: u64, step: ReplayStep, batch: &[u8]) {
    model.apply(state, |log_time_ms| {
        encode_replay(log_time_ms, &ReplayEntry { attempt, step }, batch)
    });
}

/// Generates a random selection of the days that the events belong to.
fn some_days() -> impl Strategy<Value = Vec<Days>> {
    let days = |from: i64, to: i64| {
        let first_ms = Grain::Day.floor(BASE_MS);
        Days { from_ms: first_ms + from * DAY_MS, to_ms: first_ms + to * DAY_MS }
    };
    prop_oneof![
        Just(vec![days(0, 5)]),
        Just(vec![days(0, 1)]),
        Just(vec![days(0, 1), days(2, 3)]),
        Just(vec![days(1, 2)])
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn answers_come_from_the_old_windows_or_from_the_new_ones(
        before in steps(),
        during in steps(),
        after in steps(),
        days in some_days(),
        queries in prop::collection::vec(query(), 4),
        size in 1..300usize,
        leaders in 1..3u64,
    ) {
        let (_, files) = simulated();
        let (mut state, mut model) = (ShardState::new(OPTIONS), Model::default());
        let queries: Vec<ShardQuery> = queries.into_iter()
            .map(|query| ShardQuery { metric: MetricSelector::Defined("amounts".into()), ..query })
                .collect();
        for step in &before {
            model.step(&mut state, &files, step);
        }
        let (mut steps, share) =
            (during.iter().map(newly_counted), during.len() / leaders as usize);
        for attempt in 1..=leaders {
            apply(&mut state, &mut model, attempt, begin(&days), &[]);
            let border = state.replay_status().expect("it runs").border as usize;
            let old: Vec<Event> = model.counted()[..border].iter().map(newly).collect();
            let mut pieces = (0..).zip(old.chunks(size));
            for step in steps.by_ref().take(share) {
                model.step(&mut state, &files, &step);
                if let Some((piece, events)) = pieces.next() {
                    // Entries that arrive twice, or come from an earlier leader, take effect once
                    // or not at all.
                    for of in [attempt, attempt, attempt - 1] {
                        apply(
                            &mut state, &mut model, of, ReplayStep::Count { piece }, &rows(events)
                        );
                    }
                }
                queries.iter().for_each(|query| model.check_query(&state, query));
            }
            if attempt < leaders {
                continue;
            }
            for (piece, events) in pieces {
                apply(&mut state, &mut model, attempt, ReplayStep::Count { piece }, &rows(events));
            }
            let unready = swap(&state);
            apply(&mut state, &mut model, attempt, unready, &[]);
            prop_assert!(!state.has_replayed(NUMBER), "nobody said that it has all");
            apply(
                &mut state,
                &mut model,
                attempt,
                ReplayStep::Whole { pieces: old.chunks(size).len() as u64 },
                &[]
            );
            queries.iter().for_each(|query| model.check_query(&state, query));
        }
        let swap = swap(&state);
        apply(&mut state, &mut model, leaders, swap, &[]);
        prop_assert!(state.has_replayed(NUMBER) && state.replay_status().is_none());
        let as_new = |event: &Event| if is_within(&days, event.time_ms) { newly(event) } else {
            event.clone()
        };
        for step in after.iter().map(newly_counted).map(Some).chain([None]) {
            let expected = model.as_if(as_new);
            queries.iter().for_each(|query| expected.check_query(&state, query));
            if let Some(step) = step {
                model.step(&mut state, &files, &step);
            }
        }
        let all = MetricSelector::All;
        queries.into_iter()
            .for_each(
                |query| model.check_query(&state, &ShardQuery { metric: all.clone(), ..query })
            );
        let saved = state.save_plan().write(&files, b"").expect("saves");
        state.mark_saved(&saved);
        let (reopened, _) = ShardState::open(&files, OPTIONS).expect("opens").expect("was saved");
        prop_assert_eq!(reopened.checksum(), state.checksum());
    }
}

#[test]
fn the_feed_reports_recomputed_windows_and_a_cancelled_replay_changes_nothing() {
    let (_, files) = simulated();
    let (mut state, mut model) = (ShardState::new(OPTIONS), Model::default());
    let events: Vec<Event> = (0..40)
        .map(|id| Event {
            derived: Some((0, None)),
            time_ms: BASE_MS + id as i64 * 600_000,
            ..event(id)
        })
        .collect();
    for step in [Step::Configure(60_000), Step::Batches(vec![events.clone()])] {
        model.step(&mut state, &files, &step);
    }
    let days = [Days {
        from_ms: Grain::Day.floor(BASE_MS),
        to_ms: Grain::Day.floor(BASE_MS) + 2 * DAY_MS,
    }];
    let (before, until) = (state.changes_since(0), state.applied_index());
    let of_amounts = |changes: &crate::shard::changes::Changes| {
        let number = changes
            .metrics
            .iter()
            .find(|metric| metric.name == "amounts")
            .map(|metric| metric.metric);
        changes
            .hours
            .iter()
            .filter(|hour| Some(hour.metric) == number)
            .map(|hour| (hour.hour_ms, hour.keys().is_none()))
            .collect::<Vec<_>>()
    };
    apply(&mut state, &mut model, 1, begin(&days), &[]);
    apply(&mut state, &mut model, 1, ReplayStep::GiveUp { number: NUMBER }, &[]);
    assert!(state.has_replayed(NUMBER) && state.changes_since(until).hours.is_empty());
    apply(&mut state, &mut model, 2, begin(&days), &[]);
    assert!(state.replay_status().is_none(), "its number is used up");

    let again = ReplayStep::Begin(ReplayOf {
        number: 8,
        tenant: "default".into(),
        metric: "amounts".into(),
        definitions_version: 0,
        days: days.to_vec(),
        metrics: Vec::new(),
    });
    apply(&mut state, &mut model, 3, again, &[]);
    apply(&mut state, &mut model, 3, ReplayStep::Count { piece: 0 }, &rows(&events[..9]));
    apply(&mut state, &mut model, 3, ReplayStep::Whole { pieces: 1 }, &[]);
    let swap = swap(&state);
    apply(&mut state, &mut model, 3, swap, &[]);
    // The reported changes must include hours that no longer have any events.
    let (mut told, mut hours) = (of_amounts(&state.changes_since(until)), of_amounts(&before));
    told.sort_unstable();
    hours.sort_unstable();
    assert_eq!(
        told.iter().map(|hour| hour.0).collect::<Vec<_>>(),
        hours.iter().map(|hour| hour.0).collect::<Vec<_>>()
    );
    assert!(told.iter().all(|(_, any_key)| *any_key) && told.len() == 7, "{told:?}");
}

/// Entries in this format exist in logs. Never edit the golden file.
#[test]
fn entries_of_format_13_are_still_read_and_written() {
    const GOLDEN: &[u8] = include_bytes!("../../../testdata/replay-v13.bin");
    let events: Vec<Event> = (0..30).map(|id| newly(&event(id))).collect();
    let days =
        [Days { from_ms: Grain::Day.floor(BASE_MS), to_ms: Grain::Day.floor(BASE_MS) + DAY_MS }];
    let ((tenant, metric), batch) = (("default".to_owned(), "amounts".to_owned()), rows(&events));
    let steps = [
        (begin(&days), &[][..]),
        (ReplayStep::Count { piece: 0 }, &batch),
        (ReplayStep::Whole { pieces: 1 }, &[]),
        (
            ReplayStep::Swap {
                tenant,
                metric,
                moves: 0,
                files: Vec::new(),
                parts: Vec::new(),
                metrics: Vec::new(),
                holders: None,
                reschedules: false,
            },
            &[],
        ),
        (ReplayStep::GiveUp { number: NUMBER }, &[]),
    ];
    let mut written = Vec::new();
    for (step, batch) in steps {
        let entry = encode_replay(BASE_MS, &ReplayEntry { attempt: u64::MAX, step }, batch);
        written.extend_from_slice(&(entry.len() as u32).to_le_bytes());
        written.extend_from_slice(&entry);
    }
    if std::env::var_os("TALLYMESH_WRITE_GOLDEN").is_some() {
        std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/replay-v13.bin"), &written)
            .expect("writes");
    }
    assert!(written == GOLDEN, "the layout changed: raise the format, keep reading 13, add a file");
    let (mut state, mut rest, mut index) = (ShardState::new(OPTIONS), GOLDEN, 0);
    while let Some((length, behind)) = rest.split_first_chunk::<4>() {
        let (entry, behind) = behind.split_at(u32::from_le_bytes(*length) as usize);
        (rest, index) = (behind, index + 1);
        state.apply(index, entry).expect("applies");
    }
    let slice =
        Slice { from_ms: days[0].from_ms, to_ms: days[0].to_ms, grain: Grain::Day, bucket: 0 };
    let query = ShardQuery {
        tenant: "default".into(),
        metric: MetricSelector::Defined("amounts".into()),
        group_by: vec![DimensionRef::Index(0)],
        filters: Vec::new(),
        plan: ScanPlan { slices: vec![slice], buckets: 1 },
        wants: Wants::default(),
        cells_max: 10,
        apart: None,
        allows_gaps: false,
    };
    let counts: Vec<u64> =
        state.query(&query).expect("answers").cells.iter().map(|cell| cell.values.count).collect();
    assert_eq!((counts, state.has_replayed(NUMBER)), (vec![10, 10], true));
}
