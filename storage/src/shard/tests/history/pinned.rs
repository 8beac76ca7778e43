//! Reads whole windows from history files, as exporters do.

use super::*;
use crate::shard::pinned::WindowsOf;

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
            assert!(
                matches!(state.pin_windows(grain, &wanted).read(), Err(ScanStopped::History)),
                "a part is not told"
            );
            let pin = || {
                let mut pinned = state.pin_windows(grain, &wanted);
                assert!(pinned.open_history(&|kept| store.open(kept)).is_empty());
                pinned
            };
            let (rows, _) = pin().read().expect("its files are open");
            let mut rows: Vec<_> = rows.map(|row| (row.values.count, row.start_ms)).collect();
            rows.sort_unstable();
            assert_eq!(rows, [(1, grain.floor(BASE_MS)), (2, grain.floor(BASE_MS))]);
            let (rows, _) = pin().read_only(Wants::default()).expect("its files are open");
            assert_eq!(rows.map(|row| row.values.count).sum::<u64>(), 3);
            let day_ms = Grain::Day.floor(BASE_MS);
            let mut day = state.pin_stretch(grain, day_ms, day_ms + DAY_MS);
            assert!(day.open_history(&|kept| store.open(kept)).is_empty());
            let (rows, _) = day.read_only(Wants::default()).expect("its files are open");
            assert_eq!(rows.map(|row| row.values.count).sum::<u64>(), 3);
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
    let mut pinned =
        state.pin_windows(Grain::Hour, &[WindowsOf { metric: 0, time_ms: BASE_MS, keys: None }]);
    assert!(pinned.open_history(&|kept| store.open(kept)).is_empty());
    let (rows, extra) = pinned.read().expect("its file is open");
    let keys: Vec<_> =
        rows.map(|row| extra.get(row.key).map(|(key, metric)| (key.to_vec(), metric))).collect();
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
    fn any_choice_of_hours_and_keys_is_read_in_one_pass_over_each_file(
        choice in prop::collection::vec((0..HOURS, 0..4u32, any::<bool>()), 1..40),
        forgets: bool,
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
        for grain in [Grain::Minute, Grain::Hour] {
            let mut pinned = state.pin_windows(grain, &wanted);
            pinned.open_history(&|kept| store.open(kept));
            let (rows, _) = pinned.read().expect("its files are open");
            let mut rows = Vec::from_iter(rows.map(|row| (row.values.sum as u64, row.start_ms)));
            rows.sort_unstable();
            let expected = expected.iter().map(|(id, time_ms)| (*id, grain.floor(*time_ms)));
            prop_assert_eq!(rows, Vec::from_iter(expected));
        }
        let scans = store.0.borrow().values().map(|file| file.scans.load(Ordering::Relaxed)).max();
        prop_assert_eq!(scans, Some(1));
    }
}

#[test]
fn too_many_windows_are_refused_unless_nothing_less_can_be_read() {
    let (state, _, store) = in_files(grid());
    let yesterday_ms = Grain::Day.floor(BASE_MS) - 1;
    let read = |grain, hours: &[(u32, i64)], bytes_max| {
        let of = |&(metric, ago): &(u32, i64)| WindowsOf {
            metric,
            time_ms: yesterday_ms - ago * HOUR_MS,
            keys: None,
        };
        let mut pinned = state.pin_windows(grain, &Vec::from_iter(hours.iter().map(of)));
        pinned.open_history(&|kept| store.open(kept));
        pinned.limited_to(bytes_max).read().map(|(rows, _)| rows.count())
    };
    for hours in [[(0, 0), (0, 1)], [(0, 0), (1, 0)]] {
        assert_eq!(read(Grain::Hour, &hours, 1), Err(ScanStopped::TooManyCells { cells_max: 0 }));
        assert_eq!(read(Grain::Hour, &hours, 1 << 20), Ok(4));
    }
    assert_eq!(read(Grain::Hour, &[(0, 0)], 1), Ok(2));
    assert_eq!(read(Grain::Day, &[(0, 0), (0, 1)], 1), Ok(2));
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
    for has_users in [false, true] {
        let of = |id| Event {
            name: (id % 2) as u8,
            user: if has_users { id as u8 } else { 0 },
            ..event(id)
        };
        let (state, _, store) = in_files((0..250).map(of).collect());
        let wanted = [0, 1].map(|metric| WindowsOf { metric, time_ms: BASE_MS, keys: None });
        let mut pinned = state.pin_windows(Grain::Hour, &wanted);
        pinned.open_history(&|kept| store.open(kept));
        assert_eq!(pinned.limited_to(2_000).read().is_err(), has_users);
    }
}
