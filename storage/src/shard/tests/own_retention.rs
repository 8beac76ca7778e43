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

/// Applies a command as the next entry.
fn push(state: &mut ShardState, command: &[u8]) {
    state.apply(state.applied_index() + 1, command).expect("applies");
}

fn keep_raw(state: &mut ShardState, now_ms: i64, own: &OwnRetention) {
    let entry = state.keeping_raw(own).expect("a change");
    push(state, &encode_history(now_ms, &entry, &[""; 0]));
}

#[test]
fn a_longer_retention_neither_brings_raw_events_back_nor_forgets_that_they_are_missing() {
    let days = |days: i64| OwnTimes { raw: Some((days * DAY_MS) as u64), ..OwnTimes::default() };
    let of = |name: &str, times| [(name.to_owned(), times)].into();
    let others = Times { minute: FOREVER, hour: FOREVER, day: FOREVER, raw: FOREVER };
    let none = OwnRetention { others, ..OwnRetention::default() };
    let by_name = |times| OwnRetention { metrics: of("event1", times), ..none.clone() };
    let but_one = OwnRetention { metrics: of("event0", days(90)), ..none.clone() };
    let by_tenant = OwnRetention { tenants: of("default", days(1)), ..but_one.clone() };
    let of_others = OwnRetention { others: Times { raw: DAY_MS as u64, ..others }, ..but_one };
    for (short, long) in [
        (by_name(days(1)), none.clone()),
        (by_name(days(1)), by_name(days(9))),
        (by_tenant, none.clone()),
        (of_others, none.clone()),
    ] {
        let ((_, files), mut state) = (simulated(), ShardState::new(OPTIONS));
        let settings =
            ShardSettings { definitions_version: 1, retention_raw_ms: None, ..initial_settings() };
        push(&mut state, &encode_configure(BASE_MS, &settings));
        let now_ms = BASE_MS + 2 * DAY_MS;
        for (first, time_ms) in [(0, BASE_MS), (10, now_ms)] {
            let of = |n: u64| Event { name: (n % 2) as u8, time_ms, ..event(first + n) };
            let events: Vec<Event> = (0..10).map(of).collect();
            push(&mut state, &encode_batches(time_ms, &[encode(&events, 1)]));
        }
        keep_raw(&mut state, now_ms, &short);
        keep_raw(&mut state, now_ms, &long);
        push(&mut state, &encode_tick(now_ms + DAY_MS));
        let saved = state.save_plan().write(&files, b"").expect("saves");
        state.mark_saved(&saved);
        let (opened, _) = ShardState::open(&files, OPTIONS).expect("opens").expect("it was saved");
        for state in [&state, &opened] {
            let since = |name: Option<&str>| {
                let mut asked = model::every_raw();
                asked.names = name.map(|name| [name.to_owned()].into());
                state.pin_raw(&asked).kept_since_ms()
            };
            let cutoff = Some(BASE_MS + DAY_MS);
            assert_eq!([Some("event0"), Some("event1"), None].map(since), [None, cutoff, cutoff]);
            assert_eq!(raw_events(state).len(), 15, "{short:?}");
            let (leaving, mut left) = (state.leaving_raw(u64::MAX).expect("they are due"), 0);
            let read = leaving.read(&mut |_, _| {
                left += 1;
                Ok(())
            });
            assert_eq!((read, left), (Ok(()), 15), "they leave the disk");
        }
    }
}

#[test]
fn windows_are_deleted_a_day_after_the_own_retention_of_their_partition_at_the_latest() {
    let mut state = ShardState::new(OPTIONS);
    let settings = ShardSettings { definitions_version: 1, ..initial_settings() };
    state.apply(1, &encode_configure(BASE_MS, &settings)).expect("applies");
    state.apply(2, &encode_batches(BASE_MS, &[encode(&[event(0)], 1)])).expect("applies");
    let end_ms = BASE_MS - BASE_MS % (32 * DAY_MS) + 32 * DAY_MS;
    let own = Times { minute: FOREVER, hour: FOREVER, day: 20 * DAY_MS as u64, raw: FOREVER };
    for (index, late_ms, is_gone) in [(3, DAY_MS - 1, false), (4, DAY_MS, true)] {
        state.apply(index, &encode_tick(end_ms + 20 * DAY_MS + late_ms)).expect("applies");
        let what = state.expiring(&|_, _| own).expect("none were deleted yet").what;
        let tallymesh_protocol::history::Move::Expire { before_ms, .. } = what else {
            panic!("{what:?}")
        };
        assert_eq!(before_ms == end_ms, is_gone);
    }
}

#[test]
fn other_events_leave_the_disk_in_time_although_some_are_kept_longer() {
    let mut state = ShardState::new(OPTIONS);
    let settings =
        ShardSettings { definitions_version: 1, retention_raw_ms: None, ..initial_settings() };
    state.apply(1, &encode_configure(BASE_MS, &settings)).expect("applies");
    state.apply(2, &encode_batches(BASE_MS, &[encode(&[event(0)], 1)])).expect("applies");
    let saved = state.save_plan().write(&simulated().1, b"").expect("saves");
    state.mark_saved(&saved);
    let own = OwnRetention {
        others: Times { minute: FOREVER, hour: FOREVER, day: FOREVER, raw: DAY_MS as u64 },
        metrics: [("buy".to_owned(), OwnTimes { raw: Some(FOREVER), ..OwnTimes::default() })]
            .into(),
        ..OwnRetention::default()
    };
    let entry = state.keeping_raw(&own).expect("it has not heard of it");
    state.apply(3, &encode_history(BASE_MS + 2 * DAY_MS, &entry, &[""; 0])).expect("applies");
    assert!(state.leaving_raw(u64::MAX).is_none());
    state.apply(4, &encode_tick(BASE_MS + 2 * DAY_MS + 1)).expect("applies");
    assert!(state.leaving_raw(u64::MAX).is_some());
}

#[test]
fn days_that_are_rolled_up_after_their_deletion_are_deleted_too() {
    let now_ms = BASE_MS + 85 * DAY_MS;
    let expire = |state: &mut ShardState, days: u64| {
        let kept = |_: &str, metric: &str| {
            let day = if metric == "event1" { days * DAY_MS as u64 } else { FOREVER };
            Times { minute: FOREVER, hour: FOREVER, day, raw: FOREVER }
        };
        if let Some(entry) = state.expiring(&kept) {
            push(state, &encode_history(now_ms, &entry, &[""; 0]));
        }
        assert_eq!(state.expiring(&kept), None);
        [0, 1].map(|name| first_day(state, name, Grain::Day).0)
    };
    // Before a long downtime, and in an import.
    for arrived_ms in [BASE_MS, now_ms] {
        let mut state = ShardState::new(OPTIONS);
        let settings = ShardSettings { definitions_version: 1, ..initial_settings() };
        push(&mut state, &encode_configure(BASE_MS, &settings));
        let events = [event(1), Event { name: 1, ..event(2) }];
        push(&mut state, &encode_batches(arrived_ms, &[encode(&events, 1)]));
        push(&mut state, &encode_tick(now_ms));
        assert_eq!(expire(&mut state, 30), [1, 1], "they are not rolled up yet");
        for hour in 1..5 {
            push(&mut state, &encode_tick(now_ms + hour * HOUR_MS));
        }
        assert_eq!(expire(&mut state, 90), [1, 1], "a raised retention keeps them");
        assert_eq!(expire(&mut state, 30), [1, 0]);
    }
}
