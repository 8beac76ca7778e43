//! Reads whole windows from history files, as exporters do.

use tallymesh_protocol::key::KeyView;

use super::*;
use crate::shard::pinned::{PinnedWindows, WindowsOf};

/// Room for any number of windows.
const AMPLE: usize = usize::MAX;

/// Reads windows, and returns them by pass.
fn passes(pinned: PinnedWindows, store: &Store, bytes_max: usize) -> Vec<Vec<WindowRow>> {
    let (mut reader, mut passes) = (pinned.reader(Wants::ALL, bytes_max), Vec::new());
    while !reader.is_finished() {
        let next = reader.files().next().map(|kept| store.open(kept).expect("is there"));
        match next {
            Some(file) => reader = reader.read_file(&*file).expect("reads"),
            None => passes.push(Vec::from_iter(std::iter::from_fn(|| reader.next_window()))),
        }
    }
    passes
}

fn scans(store: &Store) -> Vec<usize> {
    store.0.borrow().values().map(|file| file.scans.swap(0, Ordering::Relaxed)).collect()
}

#[test]
fn a_window_partly_in_files_is_read_completely() {
    for forgets in [false, true] {
        let (mut state, mut model, store) = one_left();
        let (_, files) = simulated();
        for keys in [vec![], vec![0]].into_iter().filter(|_| forgets) {
            let entry = HistoryEntry { number: state.moves(), what: Move::Forget { keys } };
            apply(&mut state, &mut model, &entry);
        }
        let other = Event { dimensions: [1, 1, 1], ..event(3) };
        model.step(&mut state, &files, &Step::Batches(vec![vec![other.clone()], vec![event(2)]]));
        let wanted = [WindowsOf { metric: 0, time_ms: BASE_MS, keys: None }];
        for grain in Grain::ALL {
            let mut reader = state.pin_windows(grain, &wanted).reader(Wants::ALL, AMPLE);
            assert!(reader.next_window().is_none() && !reader.is_finished(), "it needs the file");
            let day_ms = Grain::Day.floor(BASE_MS);
            for bytes_max in [0, AMPLE] {
                let day = state.pin_stretch(grain, day_ms, day_ms + DAY_MS);
                for pinned in [state.pin_windows(grain, &wanted), day] {
                    let rows = passes(pinned, &store, bytes_max).concat();
                    let mut rows =
                        Vec::from_iter(rows.iter().map(|row| (row.values.count, row.start_ms)));
                    rows.sort_unstable();
                    assert_eq!(rows, [(1, grain.floor(BASE_MS)), (2, grain.floor(BASE_MS))]);
                }
            }
            let departed = state.departed(grain);
            assert_eq!(
                departed
                    .iter()
                    .map(|days| (days.times.contains(&BASE_MS), days.events))
                    .collect::<Vec<_>>(),
                [(true, 3)]
            );
        }
    }
}

#[test]
fn a_key_that_exists_only_in_files_is_identified_by_its_texts() {
    let (mut state, mut model, store) = one_left();
    for keys in [vec![], vec![0]] {
        let entry = HistoryEntry { number: state.moves(), what: Move::Forget { keys } };
        apply(&mut state, &mut model, &entry);
    }
    let pinned =
        state.pin_windows(Grain::Hour, &[WindowsOf { metric: 0, time_ms: BASE_MS, keys: None }]);
    let mut keys = Vec::new();
    let read = pinned.reader(Wants::ALL, AMPLE).read_all(&|kept| store.open(kept), |row, extra| {
        keys.push(extra.get(row.key).map(|(key, metric)| (key.to_vec(), metric)));
    });
    read.expect("its file is open");
    let mut key = Vec::new();
    encode_key(&mut key, MetricKind::Default, "default", "event0", [Some("v0"), Some("v0"), None]);
    assert_eq!(keys, [Some((key, 0))]);
}

const HOURS: i64 = 30;

/// One event for each of two metrics, two keys and [`HOURS`] hours. Its value is its id.
fn grid() -> Vec<Event> {
    let of = |id: u64| Event {
        name: (id % 2) as u8,
        dimensions: [(id / 2 % 2) as u8, 0, 0],
        time_ms: BASE_MS - (id / 4) as i64 * HOUR_MS,
        value: Some(id as f64),
        ..event(id)
    };
    (0..4 * HOURS as u64).map(of).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn any_choice_of_hours_and_keys_is_read_and_in_one_pass_if_it_fits(
        choice in prop::collection::vec((0..HOURS, 0..4u32, any::<bool>()), 1..40),
        forgets: bool,
        little in 0..4_000usize,
    ) {
        let (mut state, mut model, store) = in_files(grid());
        let (mut wanted, mut expected) = (Vec::new(), BTreeMap::new());
        for (hour, id, is_whole) in choice {
            let (key, time_ms) = (state.key(id).expect("a key"), BASE_MS - hour * HOUR_MS);
            let keys = (!is_whole && !forgets).then(|| vec![id]);
            let chosen = grid().into_iter().filter(|event| {
                let has_key = key.dimensions().next().flatten() == event.texts()[0].as_deref();
                let has_metric = key.metric == format!("event{}", event.name);
                event.time_ms == time_ms && has_metric && (keys.is_none() || has_key)
            });
            expected.extend(chosen.map(|event| (event.id, time_ms)));
            wanted.push(WindowsOf { metric: state.row_keys().keys[id as usize].1, time_ms, keys });
        }
        for keys in [vec![], vec![0, 1, 2]].into_iter().filter(|_| forgets) {
            let entry = HistoryEntry { number: state.moves(), what: Move::Forget { keys } };
            apply(&mut state, &mut model, &entry);
        }
        for bytes_max in [AMPLE, little] {
            for grain in [Grain::Minute, Grain::Hour] {
                let rows = passes(state.pin_windows(grain, &wanted), &store, bytes_max).concat();
                let mut rows =
                    Vec::from_iter(rows.iter().map(|row| (row.values.sum as u64, row.start_ms)));
                rows.sort_unstable();
                let expected = expected.iter().map(|(id, time_ms)| (*id, grain.floor(*time_ms)));
                prop_assert_eq!(rows, Vec::from_iter(expected));
            }
            prop_assert!(bytes_max != AMPLE || scans(&store).into_iter().max() == Some(1));
        }
    }

    #[test]
    fn windows_with_parts_in_files_and_memory_come_once_and_whole_in_any_number_of_passes(
        rounds in prop::collection::vec(prop::collection::vec((0..6u8, 0..200i64), 1..40), 2..5),
        forgets: bool,
        bytes_max in 0..6_000usize,
        minutes in (0..100i64, 100..200i64),
    ) {
        let first_ms = Grain::Day.floor(BASE_MS) - 100 * MINUTE_MS;
        let (mut state, mut model, store) = in_files(Vec::new());
        let (_, files) = simulated();
        let mut sent = Vec::new();
        for (round, picks) in rounds.iter().enumerate() {
            let events = (sent.len() as u64..).zip(picks).map(|(id, &(key, minute))| Event {
                name: key % 2,
                dimensions: [key / 2, 0, 0],
                time_ms: first_ms + minute * MINUTE_MS,
                value: Some(1.0),
                ..event(id)
            });
            let events = Vec::from_iter(events);
            sent.extend(events.clone());
            model.step(&mut state, &files, &Step::Batches(vec![events]));
            // The last events stay in memory.
            if round + 1 < rounds.len() {
                model.step(&mut state, &files, &Step::Advance(40 * DAY_MS));
                leave_all(&mut state, &mut model, &store);
                let ids = Vec::from_iter(0..state.row_keys().keys.len() as u32);
                for keys in [vec![], ids].into_iter().filter(|_| forgets) {
                    let entry = HistoryEntry { number: state.moves(), what: Move::Forget { keys } };
                    apply(&mut state, &mut model, &entry);
                }
            }
        }
        prop_assert!(!state.history_files().is_empty());
        for grain in Grain::ALL {
            let from_ms = grain.floor(first_ms + minutes.0 * MINUTE_MS);
            let to_ms = grain.ceil(first_ms + minutes.1 * MINUTE_MS + 1);
            let mut expected = BTreeMap::<_, u64>::new();
            for event in sent.iter().filter(|event| (from_ms..to_ms).contains(&event.time_ms)) {
                let key = (format!("event{}", event.name), event.texts()[0].clone());
                *expected.entry((key, grain.floor(event.time_ms))).or_default() += 1;
            }
            let mut found = Vec::new();
            let reader = state.pin_stretch(grain, from_ms, to_ms).reader(Wants::ALL, bytes_max);
            let read = reader.read_all(&|kept| store.open(kept), |row, extra| {
                let removed = extra.get(row.key).and_then(|(key, _)| KeyView::parse(key));
                let key = removed.or_else(|| state.key(row.key)).expect("a key");
                let value = key.dimensions().next().flatten().map(str::to_owned);
                found.push((((key.metric.to_owned(), value), row.start_ms), row.values.count));
            });
            read.expect("reads");
            found.sort_unstable();
            prop_assert_eq!(found, Vec::from_iter(expected));
        }
    }
}

#[test]
fn a_pass_has_as_many_windows_as_fit_and_reads_only_their_files() {
    const FITTING: usize = 8;
    let (mut state, mut model, store) = in_files(Vec::new());
    let (_, files) = simulated();
    // Each hour gets a file of its own.
    for events in grid().chunks(4) {
        let events = events.iter().map(|event| Event { value: None, user: 0, ..event.clone() });
        model.step(&mut state, &files, &Step::Batches(vec![events.collect()]));
        model.step(&mut state, &files, &Step::Advance(DAY_MS));
        leave_all(&mut state, &mut model, &store);
    }
    let last_ms = Grain::Hour.floor(BASE_MS) + HOUR_MS;
    let pinned = state.pin_stretch(Grain::Minute, last_ms - HOURS * HOUR_MS, last_ms);
    let passes = passes(pinned, &store, FITTING * size_of::<WindowRow>());
    let sizes = Vec::from_iter(passes.iter().map(Vec::len));
    assert_eq!(sizes, [FITTING * 3 / 4; 20], "a pass that overflows keeps three quarters");
    assert_eq!(scans(&store).into_iter().max(), Some(2), "only a file on the border is read again");
}

#[test]
fn too_many_files_are_refused_unless_they_are_of_one_day() {
    let (state, ..) = in_files(grid());
    let yesterday_ms = Grain::Day.floor(BASE_MS) - 1;
    let of = |ago| WindowsOf { metric: 0, time_ms: yesterday_ms - ago * HOUR_MS, keys: None };
    let two_days = state.pin_windows(Grain::Minute, &[0, 24].map(of));
    assert_eq!([0, 1 << 20].map(|bytes_max| two_days.exceeds_files(bytes_max)), [true, false]);
    assert!(!state.pin_windows(Grain::Minute, &[0, 1].map(of)).exceeds_files(0));
}

#[test]
fn the_memory_limit_counts_users_and_not_events() {
    for (has_users, expected) in [(false, 1), (true, 2)] {
        let of = |id| Event {
            name: (id % 2) as u8,
            user: if has_users { id as u8 } else { 0 },
            ..event(id)
        };
        let (state, _, store) = in_files((0..250).map(of).collect());
        let wanted = [0, 1].map(|metric| WindowsOf { metric, time_ms: BASE_MS, keys: None });
        assert_eq!(passes(state.pin_windows(Grain::Hour, &wanted), &store, 2_000).len(), expected);
    }
}
