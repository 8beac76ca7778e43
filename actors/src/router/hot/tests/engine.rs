//! Tests when the engine spreads an event name over more shards, and that doing so reduces the load
//! of the busiest shard.

use proptest::prelude::*;
use tallymesh_protocol::hot::{AGREE_MS, HotEvents, LEAD_MS, PlannedWidths, Width};

use super::*;
use crate::router::hot::engine::widen;
use crate::router::hot::load::Load;

const LOOK_MS: i64 = 10_000;

/// Builds a load from `homes`, which gives the event name, shard and event count of each home key.
fn load(shards: usize, homes: &[(&str, usize, u64)], to_ms: i64) -> Load {
    let mut load = Load { from_ms: to_ms - LOOK_MS, to_ms, shards: vec![BTreeMap::new(); shards] };
    homes.iter().for_each(|(event, shard, events)| {
        *load.shards[*shard].entry((*event).to_owned()).or_default() += events
    });
    load
}

fn state(shards: usize) -> MetaState {
    let settings = ShardSettings { definitions_version: 1, ..initial_settings() };
    MetaState {
        settings: Some(settings),
        placement: vec![Placement::default(); shards],
        ..MetaState::default()
    }
}

fn seen(load: Load) -> Seen {
    Seen { agreed: Some(1), load: Some(load) }
}

fn widths(command: Option<MetaCommand>) -> Vec<(String, u16)> {
    match command {
        Some(MetaCommand::Widen { shards, .. }) => shards.into_iter().collect(),
        None => Vec::new(),
        Some(other) => panic!("{other:?}"),
    }
}

#[test]
fn name_on_one_shard_is_spread_over_all_after_some_time_of_high_load() {
    let mut homes = vec![("view", 5, 90_000)];
    homes.extend((0..16).map(|shard| ("click", shard, 625)));
    let (mut engine, state) = (Engine::default(), state(16));
    let mut look = |homes: &[(&str, usize, u64)], look: i64| {
        engine.step(&state, &seen(load(16, homes, look * LOOK_MS)), look * LOOK_MS)
    };
    assert_eq!([1, 2].map(|at| look(&homes, at)), [None, None]);
    let command = look(&homes, 3).expect("the third in a row");
    let MetaCommand::Widen { from_ms, agree_by_ms, .. } = &command else { panic!("{command:?}") };
    assert_eq!(
        (*from_ms, *agree_by_ms),
        (3 * LOOK_MS + 3_600_000 + LEAD_MS, 3 * LOOK_MS + AGREE_MS)
    );
    assert_eq!(widths(Some(command)), [("view".to_owned(), 16)]);
    // A check without a hot shard resets the count, and a hundredth of the events is not enough
    // load.
    homes[0].2 = 625;
    assert_eq!([4, 5].map(|at| look(&homes, at)), [None, None]);
    let few: Vec<_> = [("view", 5, 900)].into();
    assert!((6..20).all(|at| look(&few, at).is_none()));
}

#[test]
fn change_in_progress_is_not_started_again() {
    let mut state = state(8);
    let widths = vec![Width { shards: 8, from_ms: 1_000 * LOOK_MS }];
    state.hot = Arc::new(HotEvents {
        widths: BTreeMap::from([("view".to_owned(), widths)]),
        planned: None,
    });
    let homes = [("view", 3, 90_000)];
    let mut engine = Engine::default();
    assert!(
        (1..999).all(|look| engine
            .step(&state, &seen(load(8, &homes, look * LOOK_MS)), look * LOOK_MS)
            .is_none()),
        "it holds later"
    );
    // Only late events still arrive on a single shard.
    assert!((1_002..1_010).all(|look| {
        engine.step(&state, &seen(load(8, &homes, look * LOOK_MS)), look * LOOK_MS).is_none()
    }));
}

#[test]
fn changes_pause_after_a_missing_agreement_and_wait_for_silent_shards() {
    let mut state = state(8);
    state.intake = asked(4);
    let mut engine = Engine::default();
    let agreed = |agreed| Seen { agreed, load: None };
    assert_eq!(engine.step(&state, &agreed(None), 0), None);
    let command = engine.step(&state, &agreed(Some(1)), 0).expect("asked for");
    state.apply(command).expect("planned");
    let PlannedWidths { definitions_version, agree_by_ms, .. } =
        state.hot.planned.clone().expect("planned");
    assert_eq!(
        [Some(1), None].map(|version| engine.step(&state, &agreed(version), agree_by_ms)),
        [None, None]
    );
    let given_up = engine.step(&state, &agreed(Some(2)), agree_by_ms + 1).expect("too late");
    assert_eq!(given_up, MetaCommand::Widened { definitions_version, agreed_ms: None });
    state.apply(given_up).expect("given up");
    assert_eq!(engine.step(&state, &agreed(Some(2)), agree_by_ms + 2), None);
    assert_eq!(
        widths(engine.step(&state, &agreed(Some(2)), agree_by_ms + 3_600_000)),
        [("view".to_owned(), 4)]
    );
}

proptest! {
    /// For any load, widths only grow, and afterwards no shard has excess load that could be spread
    /// over more shards.
    #[test]
    fn new_widths_reduce_the_load_of_the_hottest_shard(
        homes in proptest::collection::vec((0usize..9, 0usize..16, 1u64..100_000), 1..60),
        already in proptest::collection::btree_map(0usize..9, 0u32..5, 0..4),
    ) {
        const NAMES: [&str; 9] = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];
        let shards = 16usize;
        let widths = already.iter()
            .map(
                |(name, log)| (
                    NAMES[*name].to_owned(), vec![Width { shards: 1 << log, from_ms: i64::MIN }]
                )
            ).collect();
        let hot = HotEvents { widths, planned: None };
        let spread = |width: &dyn Fn(&str) -> u16| {
            let mut sums = vec![BTreeMap::<&str, f64>::new(); shards];
            for (name, home, events) in &homes {
                let width = usize::from(width(NAMES[*name]));
                (0..width)
                    .for_each(
                        |further| *sums[(home + further) % shards]
                            .entry(NAMES[*name])
                            .or_default() += *events as f64 / width as f64
                    );
            }
            sums
        };
        let before = spread(&|name| hot.newest(name));
        let counts = |events: &BTreeMap<&str, f64>| events.iter()
            .map(|(name, events)| ((*name).to_owned(), (events * 1e6) as u64)).collect();
        let load = Load { from_ms: 0, to_ms: LOOK_MS, shards: before.iter().map(counts).collect() };
        let (_, wider) = widen(&hot, &load);
        for (name, width) in &wider {
            prop_assert!(
                width.is_power_of_two() && *width > hot.newest(name)
                    && usize::from(*width) <= shards
            );
        }
        let after = spread(&|name| wider.get(name).copied().unwrap_or_else(|| hot.newest(name)));
        let sum = |events: &BTreeMap<&str, f64>| events.values().sum::<f64>();
        let average = after.iter().map(sum).sum::<f64>() / shards as f64;
        let width = |name: &str| wider.get(name).copied().unwrap_or_else(|| hot.newest(name));
        let is_left = |(name, events): (&&str, &f64)| *events > 0.26 * average
            && usize::from(width(name)) < shards;
        for events in &after {
            prop_assert!(
                sum(events) <= 1.26 * average || !events.iter().any(is_left),
                "{events:?} {average} {wider:?}"
            );
        }
    }
}
