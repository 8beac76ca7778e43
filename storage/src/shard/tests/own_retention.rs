//! Metrics with a shorter retention than others.

use tallymesh_protocol::cardinality::{KeyBudget, MetricBudget};
use tallymesh_protocol::retention::{FOREVER, OwnRetention, OwnTimes, Times};
use tallymesh_protocol::time::HOUR_MS;

use super::*;
use model::raw_events;
use tallymesh_protocol::command::encode_history;

/// Number of events of a metric on the first day at some grain, and whether the answer says that
/// some are missing.
fn first_day(state: &ShardState, name: u8, grain: Grain) -> (u64, bool) {
    let slice = Slice {
        from_ms: Grain::Day.floor(BASE_MS),
        to_ms: Grain::Day.floor(BASE_MS) + DAY_MS,
        grain,
        bucket: 0,
    };
    let query = ShardQuery {
        tenant: "default".into(),
        metric: MetricSelector::Event(format!("event{name}")),
        group_by: Vec::new(),
        filters: Vec::new(),
        plan: ScanPlan { slices: vec![slice], buckets: 1 },
        wants: Wants::default(),
        cells_max: 10,
        apart: None,
        allows_gaps: false,
    };
    let answer = state.query(&query).expect("answers");
    (answer.cells.iter().map(|cell| cell.values.count).sum(), answer.is_cut)
}

#[test]
fn data_of_a_metric_is_deleted_after_its_own_retention() {
    let day = DAY_MS as u64;
    let own = OwnRetention {
        others: Times { minute: FOREVER, hour: FOREVER, day: FOREVER, raw: FOREVER },
        metrics: [(
            "event1".to_owned(),
            OwnTimes { minute: Some(day), raw: Some(2 * day), ..OwnTimes::default() },
        )]
        .into(),
        ..OwnRetention::default()
    };
    let (_, files) = simulated();
    let (mut state, mut replica, mut index) =
        (ShardState::new(OPTIONS), ShardState::new(OPTIONS), 0);
    let mut apply = |state: &mut ShardState, command: bytes::Bytes| {
        index += 1;
        state.apply(index, &command).expect("applies");
        replica.apply(index, &command).expect("applies");
        assert_eq!(state.checksum(), replica.checksum());
    };
    let settings = ShardSettings {
        definitions_version: 1,
        lateness_ms: 60_000,
        retention_raw_ms: None,
        ..initial_settings()
    };
    apply(&mut state, encode_configure(BASE_MS, &settings));
    let events = |day: i64| -> Vec<Event> {
        let of = |n: u64| Event {
            name: (n % 2) as u8,
            time_ms: BASE_MS + day * DAY_MS,
            ..event(100 * day as u64 + n)
        };
        (0..10).map(of).collect()
    };
    for day in 0..3 {
        apply(&mut state, encode_batches(BASE_MS + day * DAY_MS, &[encode(&events(day), 1)]));
    }
    let now_ms = BASE_MS + 2 * DAY_MS + 6 * HOUR_MS;
    (0..4).for_each(|hour| apply(&mut state, encode_tick(now_ms + hour * HOUR_MS)));
    let due = state.keeping_raw(&own).expect("it has not heard of it");
    apply(&mut state, encode_history(now_ms, &due, &[""; 0]));
    assert_eq!(state.keeping_raw(&own), None);
    let mut entries = 0;
    while let Some(entry) = state.expiring(&|tenant, metric| own.of(tenant, metric)) {
        apply(&mut state, encode_history(now_ms, &entry, &[""; 0]));
        entries += 1;
        assert!(entries < 10, "{entry:?} again");
    }
    let saved = state.save_plan().write(&files, b"").expect("saves");
    state.mark_saved(&saved);
    let (opened, _) = ShardState::open(&files, OPTIONS).expect("opens").expect("it was saved");
    for state in [&state, &opened] {
        assert_eq!(
            [0, 1].map(|name| first_day(state, name, Grain::Minute)),
            [(5, false), (0, true)]
        );
        assert_eq!(
            [0, 1].map(|name| first_day(state, name, Grain::Hour)),
            [(5, false), (5, false)],
            "hours are kept"
        );
        // The raw events of the first day are deleted too.
        assert_eq!(raw_events(state).len(), 25);
    }
    assert_eq!(state.stats().windows.expired, 2, "a minute of each of two days");

    // The raw events are removed from disk a day later, when their file is converted to Parquet.
    assert!(state.leaving_raw(u64::MAX).is_none());
    apply(&mut state, encode_tick(BASE_MS + 3 * DAY_MS + HOUR_MS));
    let leaving = state
        .leaving_raw(u64::MAX)
        .expect("those of the first day are two days and an hour old, and one more");
    let mut names = std::collections::BTreeMap::<String, u32>::new();
    let read = leaving.read(&mut |key, _| {
        *names.entry(key.metric.to_owned()).or_default() += 1;
        Ok(())
    });
    assert!(read.is_ok());
    assert_eq!(names, [("event0".to_owned(), 15), ("event1".to_owned(), 5)].into());
    let (before, entry) = (state.makes_room(), leaving.entry(Vec::new()));
    apply(&mut state, encode_history(BASE_MS + 3 * DAY_MS + HOUR_MS, &entry, &[""; 0]));
    assert_eq!(
        (state.replaced(), state.makes_room()),
        (1, before),
        "a snapshot is due, and nothing went for want of room"
    );
}

#[test]
fn the_other_keys_of_a_metric_expire_with_it() {
    let per_metric = MetricBudget { event: 1, defined: 1 };
    let budget = KeyBudget {
        keys: 100,
        reserved: 1,
        event_names: 10,
        per_metric,
        metrics: Default::default(),
    };
    let settings = ShardSettings {
        definitions_version: 1,
        lateness_ms: 60_000,
        cardinality: Some(budget),
        ..initial_settings()
    };
    let events: Vec<Event> =
        (0..5).map(|n: u8| Event { dimensions: [n, 0, 0], ..event(u64::from(n)) }).collect();
    let mut state = ShardState::new(OPTIONS);
    state.apply(1, &encode_configure(BASE_MS, &settings)).expect("applies");
    state.apply(2, &encode_batches(BASE_MS, &[encode(&events, 1)])).expect("applies");
    assert_eq!((state.stats().other_rows, first_day(&state, 0, Grain::Minute)), (4, (5, false)));
    let now_ms = BASE_MS + 2 * DAY_MS;
    for (index, hour) in (3..).zip(0..4) {
        state.apply(index, &encode_tick(now_ms + hour * HOUR_MS)).expect("applies");
    }
    let a_day = Times { minute: DAY_MS as u64, hour: FOREVER, day: FOREVER, raw: FOREVER };
    let entry = state.expiring(&|_, _| a_day).expect("its minutes are due");
    state.apply(7, &encode_history(now_ms, &entry, &[""; 0])).expect("applies");
    assert_eq!([Grain::Minute, Grain::Hour].map(|grain| first_day(&state, 0, grain).0), [0, 5]);
}
