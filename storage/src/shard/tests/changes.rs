//! The feed of changes, compared with a plain list of all events.

use std::collections::{BTreeMap, BTreeSet};

use tallymesh_protocol::aggregate::Accumulator;

use super::*;
use crate::shard::changes::{ChangedHour, Changes};
use crate::shard::pinned::{PinnedWindows, WindowsOf};
use crate::windows::WindowRow;
use model::steps;

/// A row of a metric. Every event has one or two.
#[derive(Clone, Debug)]
struct Came {
    index: u64,
    is_late: bool,
    metric: String,
    dimensions: Vec<Option<String>>,
    value: Option<f64>,
    event: Event,
}

fn rows_of(index: u64, watermark_ms: i64, event: &Event) -> Vec<Came> {
    let came = |metric: String, dimensions, value| Came {
        index,
        is_late: event.time_ms < watermark_ms,
        metric,
        dimensions,
        value,
        event: event.clone(),
    };
    let own = came(format!("event{}", event.name), event.texts().to_vec(), event.value);
    let derived = event.derived.map(|(dimension, value)| {
        came("amounts".into(), vec![Some(format!("v{dimension}"))], value)
    });
    std::iter::once(own).chain(derived).collect()
}

type Dimensions = Vec<Option<String>>;

/// Last change, events, sum of ids, whether some arrived in time, and the keys of late events.
type Told = (u64, u64, u64, bool, BTreeSet<Dimensions>);

fn expected(came: &[Came], since: u64) -> BTreeMap<(String, i64), Told> {
    let mut hours: BTreeMap<(String, i64), Told> = BTreeMap::new();
    for row in came {
        let hour =
            hours.entry((row.metric.clone(), Grain::Hour.floor(row.event.time_ms))).or_default();
        hour.0 = row.index;
        hour.1 += 1;
        hour.2 = hour.2.wrapping_add(row.event.hash() as u64);
        if row.index > since && row.is_late {
            hour.4.insert(row.dimensions.clone());
        }
        hour.3 |= row.index > since && !row.is_late;
    }
    hours.retain(|_, hour| hour.0 > since);
    hours
}

fn dimensions_of(state: &ShardState, key: u32) -> Dimensions {
    state.key(key).expect("a known key").dimensions().map(|text| text.map(str::to_owned)).collect()
}

fn all_since(state: &ShardState, since: u64) -> Vec<(String, ChangedHour)> {
    let changes = state.changes_since(since);
    assert!(!changes.everything && changes.until == state.applied_index(), "{changes:?}");
    let name = |number: u32| {
        changes.metrics.iter().find(|m| m.metric == number).expect("it is named").name.clone()
    };
    changes.hours.iter().map(|hour| (name(hour.metric), hour.clone())).collect()
}

fn told(state: &ShardState, changes: &[(String, ChangedHour)]) -> BTreeMap<(String, i64), Told> {
    let of = |(name, hour): &(String, ChangedHour)| {
        assert!(hour.is_whole);
        let keys = hour
            .late_keys
            .as_ref()
            .expect("they were few")
            .iter()
            .map(|key| dimensions_of(state, *key))
            .collect();
        ((name.clone(), hour.hour_ms), (hour.index, hour.events, hour.id_sum, hour.in_time, keys))
    };
    let told: BTreeMap<_, _> = changes.iter().map(of).collect();
    assert_eq!(told.len(), changes.len(), "each hour is told once");
    told
}

/// The expected content of pinned windows, computed in the simplest way.
fn windows(came: &[Came], grain: Grain) -> BTreeMap<(String, Dimensions, i64), Vec<Came>> {
    let mut windows: BTreeMap<_, Vec<Came>> = BTreeMap::new();
    for row in came {
        windows
            .entry((row.metric.clone(), row.dimensions.clone(), grain.floor(row.event.time_ms)))
            .or_default()
            .push(row.clone());
    }
    windows
}

fn check_window(rows: &[Came], got: &Accumulator) {
    let values: Vec<f64> = rows.iter().filter_map(|row| row.value).collect();
    let sum: f64 =
        rows.iter().filter_map(|row| Some(row.value? * (row.event.weight as f64 / 1e6))).sum();
    // Weights are at most 5.
    let scale = 5.0 * values.iter().map(|v| v.abs()).sum::<f64>().max(1.0);
    assert_eq!((got.count, got.value_count), (rows.len() as u64, values.len() as u64));
    assert_eq!(
        got.weight_millionths(),
        rows.iter().map(|row| i128::from(row.event.weight)).sum::<i128>()
    );
    assert!(got.extra.is_some() || got.quantiles.count() == got.value_count);
    assert!((got.sum - sum).abs() <= 1e-9 * scale, "{} is not {sum}", got.sum);
    assert_eq!(
        (got.min, got.max),
        (
            values.iter().copied().fold(f64::INFINITY, f64::min),
            values.iter().copied().fold(f64::NEG_INFINITY, f64::max)
        )
    );
    let last = rows
        .iter()
        .filter_map(|row| Some((row.event.time_ms, row.event.hash() as u64, row.value?)));
    assert_eq!(
        got.last.map(|l| (l.time_ms, l.id, l.value)),
        last.max_by_key(|last| (last.0, last.1))
    );
    let users: BTreeSet<u64> =
        rows.iter().map(|row| row.event.user_hash()).filter(|user| *user != 0).collect();
    assert_eq!(
        (got.users.estimate(), got.sessions.estimate()),
        (users.len() as f64, users.len() as f64)
    );
}

fn in_memory(pinned: PinnedWindows, wants: Wants) -> impl Iterator<Item = WindowRow> {
    let mut reader = pinned.reader(wants, 0);
    std::iter::from_fn(move || reader.next_window())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn the_feed_of_changes_equals_a_plain_list(
        steps in steps(), since in any::<prop::sample::Index>()
    ) {
        let (_, files) = simulated();
        let mut state = ShardState::new(OPTIONS);
        let mut model = Model::default();
        let mut came: Vec<Came> = Vec::new();
        let mut counted = 0;
        let mut take = |state: &mut ShardState, came: &mut Vec<Came>, step: &model::Step| {
            model.step(state, &files, step);
            let (index, watermark_ms) = (state.applied_index(), state.watermark_ms());
            came.extend(
                model.counted()[counted..]
                    .iter()
                    .flat_map(|event| rows_of(index, watermark_ms, event))
            );
            counted = model.counted().len();
        };
        let (before, after) = steps.split_at(steps.len() * 3 / 4);
        before.iter().for_each(|step| take(&mut state, &mut came, step));
        for since in [0, since.index(state.applied_index() as usize + 1) as u64] {
            prop_assert_eq!(told(&state, &all_since(&state, since)), expected(&came, since));
        }
        // The windows are pinned now, and read after more events have arrived.
        let hours: Vec<WindowsOf> = all_since(&state, 0)
            .iter()
            .map(|(_, hour)| WindowsOf { keys: None, ..hour.into() }).collect();
        let pinned = Grain::ALL.map(|grain| (grain, state.pin_windows(grain, &hours)));
        let then = came.clone();
        after.iter().for_each(|step| take(&mut state, &mut came, step));
        for (grain, pinned) in pinned {
            let mut expected = windows(&then, grain);
            for window in in_memory(pinned, Wants::ALL) {
                let key = state.key(window.key).expect("a known key");
                let rows = expected.remove(
                    &(key.metric.to_owned(), dimensions_of(&state, window.key), window.start_ms)
                );
                check_window(&rows.expect("it is one of them, and comes once"), &window.values);
            }
            prop_assert!(expected.is_empty(), "missing: {:?}", expected.keys());
        }
        // Read all windows, day by day, with event counts only.
        let keys = state.row_keys().keys;
        let whole: Vec<WindowsOf> = (0..state.metric_names().len() as u32)
            .map(|metric| WindowsOf { metric, time_ms: 0, keys: None }).collect();
        let pinned = state.pin_keys(&whole);
        for grain in Grain::ALL {
            let mut expected = windows(&came, grain);
            for day_ms in state.days(grain) {
                for window in in_memory(state.pin_stretch(grain, day_ms, day_ms + DAY_MS), Wants::default()) {
                    let key = state.key(window.key).expect("a known key");
                    prop_assert_eq!(pinned.get(window.key), Some(key));
                    let rows = expected.remove(
                        &(key.metric.to_owned(), dimensions_of(&state, window.key), window.start_ms)
                    );
                    prop_assert_eq!(rows.map(|rows| rows.len() as u64), Some(window.values.count));
                    prop_assert!(keys.len() > window.key as usize);
                }
            }
            prop_assert!(expected.is_empty(), "missing: {:?}", expected.keys());
        }
    }
}

/// Applies events that arrive `after_ms` after the first ones.
fn apply(state: &mut ShardState, index: u64, after_ms: i64, events: &[Event]) {
    state.apply(index, &encode_batches(BASE_MS + after_ms, &[encode(events, 0)])).expect("applies");
}

#[test]
fn a_late_event_reports_only_its_own_key() {
    let mut state = ShardState::new(OPTIONS);
    let many: Vec<Event> =
        (0..200).map(|n| Event { dimensions: [n as u8, 0, 0], ..event(n) }).collect();
    apply(&mut state, 1, 0, &many);
    let one = Event { id: 1_000, dimensions: [7, 0, 0], ..event(0) };
    apply(
        &mut state,
        2,
        10 * 3_600_000,
        &[one.clone(), Event { id: 1_001, time_ms: BASE_MS + 36_000_000, ..one.clone() }],
    );
    let Changes { hours, until, .. } = state.changes_since(1);
    assert_eq!((until, hours.len()), (2, 2));
    let [old, new] = [&hours[0], &hours[1]];
    assert_eq!((old.events, old.in_time, new.events, new.in_time), (201, false, 1, true));
    let keys = old.keys().expect("it is one");
    assert_eq!(
        keys.iter().map(|key| dimensions_of(&state, *key)).collect::<Vec<_>>(),
        [one.texts()]
    );
    assert_eq!(new.keys(), None, "any key of an hour that is open");
    let rows: Vec<_> = in_memory(state.pin_windows(Grain::Hour, &[old.into()]), Wants::ALL)
        .map(|row| (row.key, row.values.count))
        .collect();
    assert_eq!(rows, [(keys[0], 2)], "nothing else is read again");
    assert_eq!(
        state.changes_since(0).hours[0].keys(),
        None,
        "who has seen nothing yet needs all of them"
    );
    let nothing = [2, u64::MAX].map(|since| state.changes_since(since));
    assert!(
        nothing
            .iter()
            .all(|changes| changes.hours.is_empty() && changes.until == 2 && !changes.everything)
    );
    assert!(state.changes_since(3).everything, "what was seen is not there any more");
}

#[test]
fn changed_settings_are_in_the_feed() {
    let mut state = ShardState::new(OPTIONS);
    assert_eq!(state.changes_since(0).expired_before_ms, [None; 3]);
    let settings = ShardSettings {
        definitions_version: 4,
        retention_hour_ms: Some(1_000),
        ..initial_settings()
    };
    state.apply(1, &encode_configure(BASE_MS, &settings)).expect("applies");
    let Changes { definitions_version, expired_before_ms, until, .. } = state.changes_since(0);
    assert_eq!(
        (definitions_version, expired_before_ms, until),
        (4, [None, Some(BASE_MS - 1_000), None], 1)
    );
    let for_ever = ShardSettings { retention_hour_ms: None, ..settings };
    state.apply(2, &encode_configure(BASE_MS + 5_000, &for_ever)).expect("applies");
    assert_eq!(
        state.changes_since(0).expired_before_ms,
        [None, Some(BASE_MS + 4_000), None],
        "what is gone does not come back"
    );
}
