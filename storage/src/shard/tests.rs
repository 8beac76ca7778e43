mod audit;
mod backup;
mod budget;
mod changes;
mod deletions;
mod history;
mod journeys;
mod model;
mod own_retention;
mod profiles;
mod raw;
mod replay;
mod replicas;
mod snapshots;

use std::sync::Arc;

use proptest::prelude::*;
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::command::{encode_batches, encode_configure, encode_requests, encode_tick};
use tallymesh_protocol::event::batch::{BatchError, ShardBatch};
use tallymesh_protocol::hash::key_hash;
use tallymesh_protocol::key::{MetricKind, encode_key};
use tallymesh_protocol::query::request::{
    DimensionFilter, DimensionRef, MetricSelector, ScanPlan, ShardQuery, Slice,
};
use tallymesh_protocol::shard_settings::ShardSettings;
use tallymesh_protocol::time::{DAY_MS, Grain};
use tallymesh_protocol::weight::WEIGHT_ONE;

use super::*;
use crate::disk::SimDisk;
use crate::files::ShardFiles;
use model::{BASE_MS, Event, Model, encode};

const OPTIONS: ShardOptions = ShardOptions { dedup_memory_bytes_max: 1 << 20 };

fn simulated() -> (SimDisk, ShardFiles) {
    let disk = SimDisk::new();
    let files = ShardFiles::open(Arc::new(disk.clone()), "/shard-0").expect("opens");
    assert!(ShardState::open(&files, OPTIONS).expect("opens").is_none());
    (disk, files)
}

fn event(id: u64) -> Event {
    Event {
        id,
        name: 0,
        dimensions: [0, 0, 0],
        time_ms: BASE_MS,
        user: 1,
        value: Some(1.0),
        weight: WEIGHT_ONE,
        derived: None,
    }
}

fn count_of(state: &ShardState, name: u8) -> u64 {
    let plan = ScanPlan {
        slices: vec![Slice {
            from_ms: BASE_MS - DAY_MS,
            to_ms: BASE_MS + 10 * DAY_MS,
            grain: Grain::Day,
            bucket: 0,
        }],
        buckets: 1,
    };
    let query = ShardQuery {
        tenant: "default".into(),
        metric: MetricSelector::Event(format!("event{name}")),
        group_by: Vec::new(),
        filters: Vec::new(),
        plan,
        wants: Wants::default(),
        cells_max: 10,
        apart: None,
        allows_gaps: false,
    };
    state.query(&query).expect("answers").cells.iter().map(|c| c.values.count).sum()
}

/// The counted events and the duplicates of each part.
fn counts_of(applied: &EntryOutcome) -> Vec<(u32, u32)> {
    let counts = |part: &Result<AppendOutcome, PartError>| {
        let AppendOutcome { counted, duplicates, .. } = part.clone().expect("is accepted");
        (counted, duplicates)
    };
    applied.parts.iter().map(counts).collect()
}

#[test]
fn a_malformed_part_is_refused_without_side_effects() {
    let mut state = ShardState::new(OPTIONS);
    let good = encode(&[event(1), event(2)], 0);
    let mut cut = good.to_vec();
    cut.truncate(good.len() - 16);
    let ancient = encode(&[Event { time_ms: i64::MIN, ..event(9) }], 0);
    let parts: [&[u8]; 5] =
        [&good, b"not a batch", &cut, &ancient, &encode(&[event(2), event(3)], 0)];
    let applied = state.apply(1, &encode_batches(BASE_MS, &parts)).expect("applies");
    assert_eq!(applied.parts.len(), 5);
    assert_eq!(applied.parts[0], Ok(AppendOutcome { counted: 2, duplicates: 0, index: 1 }));
    assert_eq!(applied.parts[1], Err(PartError::Malformed(BatchError::Magic)));
    assert!(applied.parts[2].is_err());
    assert_eq!(applied.parts[3], Err(PartError::Time { event: 0 }));
    assert_eq!(applied.parts[4], Ok(AppendOutcome { counted: 1, duplicates: 1, index: 1 }));
    let counters = state.stats().counters;
    assert_eq!((counters.events, counters.duplicates, counters.refused_parts), (3, 1, 3));
    assert_eq!(count_of(&state, 0), 3);
}

#[test]
fn a_part_with_one_bad_key_adds_none_of_its_keys() {
    let mut state = ShardState::new(OPTIONS);
    let key = |name: &str| {
        let mut key = Vec::new();
        encode_key(&mut key, MetricKind::Default, "default", name, [None, None, None]);
        key
    };
    let (good, mut bad) = (key("good"), key("bad"));
    bad[0] = 9;
    let part = |keys: &[&Vec<u8>]| {
        let mut end = 0;
        let mut ends = Vec::new();
        for key in keys {
            end += key.len() as u32;
            ends.push(end);
        }
        let n = keys.len();
        ShardBatch {
            key_hashes: keys.iter().map(|key| key_hash(key)).collect(),
            key_ends: ends,
            key_bytes: keys.iter().flat_map(|key| key.iter().copied()).collect(),
            keys: (0..n as u32).collect(),
            times: vec![BASE_MS; n],
            ids: (0..n as u128).collect(),
            users: vec![0; n],
            sessions: vec![0; n],
            values: vec![1.0; n],
            ..ShardBatch::default()
        }
        .encode()
    };
    let command = |parts: &[&Vec<u8>]| encode_batches(BASE_MS, &[part(parts)]);
    let refused = state.apply(1, &command(&[&good, &bad])).expect("applies");
    assert_eq!(
        refused.parts[0],
        Err(PartError::Malformed(BatchError::Columns("a key does not parse")))
    );
    assert_eq!(state.stats().keys, 0);
    // Known and new keys in one part are each counted under their own id.
    for (index, (keys, counted)) in
        [(vec![&good], 1), (vec![&key("other"), &good, &key("third")], 2)].into_iter().enumerate()
    {
        let applied = state.apply(2 + index as u64, &command(&keys)).expect("applies");
        assert_eq!(counts_of(&applied)[0].0, counted);
    }
    assert_eq!(state.stats().keys, 3);
}

#[test]
fn a_repeated_request_gets_the_outcome_of_the_first_one() {
    let (_, files) = simulated();
    let (mut state, mut replica) = (ShardState::new(OPTIONS), ShardState::new(OPTIONS));
    let some = encode(&[event(1), event(2)], 0);
    let others = encode(&[event(2), event(3)], 0);
    let mut apply = |state: &mut ShardState, index, after_ms, requests: &[(u64, &[u8])]| {
        let command = encode_requests(BASE_MS + after_ms, requests);
        let outcome = counts_of(&state.apply(index, &command).expect("applies"));
        assert_eq!(counts_of(&replica.apply(index, &command).expect("applies")), outcome);
        assert_eq!(state.checksum(), replica.checksum());
        outcome
    };
    assert_eq!(
        apply(&mut state, 1, 0, &[(7, &some), (8, &others), (7, &some)]),
        [(2, 0), (1, 1), (2, 0)]
    );
    let saved = state.save_plan().write(&files, b"").expect("saves");
    state.mark_saved(&saved);
    let (mut state, _) =
        ShardState::open(&files, OPTIONS).expect("opens").expect("a snapshot was written");
    // The four requests are: the first attempt, one from another client, a different request with
    // the same number, and one without a number.
    assert_eq!(
        apply(&mut state, 2, 100, &[(8, &others), (9, &others), (7, &others), (0, &some)]),
        [(1, 1), (0, 2), (0, 2), (0, 2)]
    );
    assert_eq!(state.counters().duplicates, 7, "what was answered again is no duplicate");
    assert_eq!(apply(&mut state, 3, requests::OUTCOME_LIFE_MS - 1, &[(7, &some)]), [(2, 0)]);
    assert_eq!(apply(&mut state, 4, requests::OUTCOME_LIFE_MS, &[(7, &some)]), [(0, 2)]);
    assert_eq!(count_of(&state, 0), 3);
}

#[test]
fn the_alignment_of_a_command_does_not_matter() {
    let command = encode_batches(BASE_MS, &[encode(&[event(1)], 0)]);
    for shift in 0..16 {
        let mut bytes = vec![0; shift];
        bytes.extend_from_slice(&command);
        let mut state = ShardState::new(OPTIONS);
        let applied = state.apply(1, &bytes[shift..]).expect("applies");
        assert_eq!(counts_of(&applied), [(1, 0)]);
    }
}

#[test]
fn entries_apply_in_order_and_unreadable_ones_change_nothing() {
    let mut state = ShardState::new(OPTIONS);
    state.skip(0).expect("a log begins with entry 0");
    state.skip(3).expect("later");
    let before = state.checksum();
    assert_eq!(
        state.apply(3, &encode_tick(1)),
        Err(ApplyError::OutOfOrder { index: 3, applied: 3 })
    );
    assert!(matches!(state.apply(4, b"garbage"), Err(ApplyError::Command { index: 4, .. })));
    assert_eq!(state.checksum(), before);
    state.apply(4, &encode_tick(7)).expect("applies");
    state.apply(5, &encode_tick(2)).expect("applies");
    assert_eq!((state.applied_index(), state.log_time_ms()), (5, 7), "a stamp never goes back");
}

#[test]
fn batches_encoded_with_older_definitions_are_refused() {
    let mut state = ShardState::new(OPTIONS);
    let settings = ShardSettings { definitions_version: 4, ..initial_settings() };
    state.apply(1, &encode_configure(1, &settings)).expect("applies");
    assert_eq!(state.settings(), &settings);
    let parts = [encode(&[event(1)], 3), encode(&[event(1)], 4)];
    let applied = state.apply(2, &encode_batches(BASE_MS, &parts)).expect("applies");
    assert_eq!(applied.parts[0], Err(PartError::StaleDefinitions { batch: 3, shard: 4 }));
    assert_eq!(applied.parts[1], Ok(AppendOutcome { counted: 1, duplicates: 0, index: 2 }));
}

/// Whether the answer for a day says that something is missing.
fn is_cut(state: &ShardState, day_ms: i64) -> bool {
    let slice = Slice { from_ms: day_ms, to_ms: day_ms + DAY_MS, grain: Grain::Day, bucket: 0 };
    let query = ShardQuery {
        tenant: "default".into(),
        metric: MetricSelector::All,
        group_by: Vec::new(),
        filters: Vec::new(),
        plan: ScanPlan { slices: vec![slice], buckets: 1 },
        wants: Wants::default(),
        cells_max: 10,
        apart: None,
        allows_gaps: false,
    };
    state.query(&query).expect("answers").is_cut
}

#[test]
fn data_deleted_by_retention_is_reported_as_missing_after_raising_it() {
    let (_, files) = simulated();
    let mut state = ShardState::new(OPTIONS);
    let day = Some(DAY_MS as u64);
    let short = ShardSettings {
        definitions_version: 1,
        retention_minute_ms: day,
        retention_hour_ms: day,
        retention_day_ms: day,
        ..initial_settings()
    };
    state.apply(1, &encode_configure(BASE_MS, &short)).expect("applies");
    state.apply(2, &encode_batches(BASE_MS, &[encode(&[event(1)], 1)])).expect("applies");
    assert_eq!((count_of(&state, 0), is_cut(&state, BASE_MS)), (1, false));
    let later = BASE_MS + 100 * DAY_MS;
    for (index, log_time) in [(3, BASE_MS + 40 * DAY_MS), (4, later)] {
        state.apply(index, &encode_tick(log_time)).expect("applies");
    }
    assert_eq!(count_of(&state, 0), 0, "it is gone");
    assert!(is_cut(&state, BASE_MS), "whoever asks may not have heard of the retention yet");
    let long = ShardSettings { retention_day_ms: None, ..short };
    state.apply(5, &encode_configure(later, &long)).expect("applies");
    state.save_plan().write(&files, b"").expect("saves");
    let (reopened, _) = ShardState::open(&files, OPTIONS).expect("opens").expect("a snapshot");
    for state in [&state, &reopened] {
        assert_eq!((is_cut(state, BASE_MS), is_cut(state, later)), (true, false));
    }
}

#[test]
fn new_events_older_than_the_horizon_are_counted() {
    let mut state = ShardState::new(OPTIONS);
    let old = Event { time_ms: BASE_MS - DAY_MS - 1, ..event(1) };
    let parts = [encode(&[old.clone(), event(2)], 0), encode(&[old], 0)];
    state.apply(1, &encode_batches(BASE_MS, &parts)).expect("applies");
    assert_eq!(state.stats().counters.older_than_horizon, 1);
}

#[test]
fn an_answer_says_if_the_metric_exists_and_up_to_which_entry() {
    let mut state = ShardState::new(OPTIONS);
    state.apply(8, &encode_batches(BASE_MS, &[encode(&[event(1)], 0)])).expect("applies");
    let mut query = ShardQuery {
        tenant: "default".into(),
        metric: MetricSelector::Event("event0".into()),
        group_by: vec![DimensionRef::Index(0), DimensionRef::EventName, DimensionRef::Index(9)],
        filters: vec![DimensionFilter {
            dimension: DimensionRef::Index(0),
            negated: false,
            values: vec![Some("nowhere".into())],
            like: None,
        }],
        plan: ScanPlan::default(),
        wants: Wants::default(),
        cells_max: 1,
        apart: None,
        allows_gaps: false,
    };
    let answer = state.query(&query).expect("answers");
    assert_eq!((answer.metric_known, answer.applied_index, answer.groups.len()), (true, 8, 0));
    query.filters.clear();
    let answer = state.query(&query).expect("answers");
    assert_eq!(
        answer.groups,
        [[Some("v0".to_owned()), Some("event0".to_owned()), None]],
        "a dimension that the key lacks is null"
    );
    query.metric = MetricSelector::Defined("event0".into());
    assert!(!state.query(&query).expect("answers").metric_known, "a defined metric is another one");
    query.metric = MetricSelector::Event("event0".into());
    query.tenant = "other".into();
    assert!(!state.query(&query).expect("answers").metric_known, "a tenant sees its own");
}

#[test]
fn combined_groups_count_each_user_once() {
    let mut state = ShardState::new(OPTIONS);
    let events: Vec<Event> = (0..60u8)
        .map(|n| Event {
            name: n % 5,
            dimensions: [n % 5, 0, 0],
            user: 1 + n % 7,
            ..event(u64::from(n))
        })
        .collect();
    state.apply(1, &encode_batches(BASE_MS, &[encode(&events, 0)])).expect("applies");
    for (dimension, name) in [(DimensionRef::EventName, "event"), (DimensionRef::Index(0), "v")] {
        let group = |n: u8| vec![Some(format!("{name}{n}"))];
        let query = ShardQuery {
            tenant: "default".into(),
            metric: MetricSelector::All,
            group_by: vec![dimension],
            filters: Vec::new(),
            plan: ScanPlan {
                slices: vec![Slice {
                    from_ms: BASE_MS,
                    to_ms: BASE_MS + DAY_MS,
                    grain: Grain::Day,
                    bucket: 0,
                }],
                buckets: 1,
            },
            wants: Wants { users: true, ..Wants::default() },
            cells_max: 3,
            // One of the groups has no events.
            apart: Some(vec![group(3), group(9)]),
            allows_gaps: false,
        };
        let answer = state.query(&query).expect("three cells at most");
        assert_eq!(answer.groups, [group(3), group(9), vec![None]]);
        let mut cells: Vec<_> = answer
            .cells
            .iter()
            .map(|c| (c.group, c.values.count, c.values.users.estimate()))
            .collect();
        cells.sort_by_key(|cell| cell.0);
        assert_eq!(cells, [(0, 12, 7.0), (2, 48, 7.0)], "{name}");
    }
}

#[test]
fn too_many_cells_and_a_deadline_end_a_query() {
    let mut state = ShardState::new(OPTIONS);
    let events: Vec<Event> = (0..20_000)
        .map(|n| Event { name: n as u8 % 4, time_ms: BASE_MS + n as i64 * 60, ..event(n) })
        .collect();
    state.apply(1, &encode_batches(BASE_MS, &[encode(&events, 0)])).expect("applies");
    let query = ShardQuery {
        tenant: "default".into(),
        metric: MetricSelector::All,
        group_by: vec![DimensionRef::EventName],
        filters: Vec::new(),
        plan: ScanPlan {
            slices: vec![Slice {
                from_ms: BASE_MS,
                to_ms: BASE_MS + DAY_MS,
                grain: Grain::Day,
                bucket: 0,
            }],
            buckets: 1,
        },
        wants: Wants::default(),
        cells_max: 3,
        apart: None,
        allows_gaps: false,
    };
    assert_eq!(state.query(&query), Err(QueryFailed::TooManyCells { cells_max: 3 }));
    let allowed = ShardQuery { cells_max: 4, ..query };
    assert_eq!(state.query(&allowed).expect("four cells").cells.len(), 4);
    assert_eq!(state.prepare(&allowed).run(Openers::NONE, &|| true), Err(QueryFailed::Cancelled));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn answers_equal_those_of_a_plain_list_of_events(
        steps in model::steps(), queries in prop::collection::vec(model::query(), 6)
    ) {
        let (_, files) = simulated();
        let mut state = ShardState::new(OPTIONS);
        let mut model = Model::default();
        for step in &steps {
            model.step(&mut state, &files, step);
        }
        for query in &queries {
            model.check_query(&state, query);
        }
        model.check_raw(&state);
        // The same queries after a restart.
        let saved = state.save_plan().write(&files, b"meta").expect("saves");
        state.mark_saved(&saved);
        let (reopened, meta) =
            ShardState::open(&files, OPTIONS).expect("opens").expect("was saved");
        prop_assert_eq!(meta.as_slice(), b"meta");
        prop_assert_eq!(reopened.checksum(), state.checksum());
        for query in &queries {
            model.check_query(&reopened, query);
        }
        model.check_raw(&state);
        model.check_raw(&reopened);
    }
}
