//! The life of raw events: arrival, snapshot files, Parquet files, expiry.

mod journeys;
mod search;

use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::history::{HistoryEntry, HistoryFile, Move};
use tallymesh_protocol::time::HOUR_MS;

use super::*;
use crate::disk::Disk;
use crate::journeys::{Gathering, KnownRows};
use crate::raw::{FindStopped, RawEvent};
use model::{Step, every_raw, raw_events};
use tallymesh_protocol::command::encode_history;
use tallymesh_protocol::key::KeyView;
use tallymesh_protocol::query::ad_hoc::AdHocQuery;
use tallymesh_protocol::query::journeys::{Others, ShardRowsQuery};

fn ids(state: &ShardState) -> Vec<u64> {
    let mut ids: Vec<u64> = raw_events(state)
        .iter()
        .map(|(_, _, record)| record.event_id.as_ref().expect("an id").parse().expect("a number"))
        .collect();
    ids.sort_unstable();
    ids
}

fn configured(retention_raw_ms: Option<u64>) -> ShardState {
    let mut state = ShardState::new(OPTIONS);
    state.apply(1, &settings(BASE_MS, retention_raw_ms)).expect("applies");
    state
}

fn settings(log_time_ms: i64, retention_raw_ms: Option<u64>) -> bytes::Bytes {
    encode_configure(
        log_time_ms,
        &ShardSettings { definitions_version: 1, retention_raw_ms, ..initial_settings() },
    )
}

fn batch(log_time_ms: i64, ids: std::ops::Range<u64>) -> bytes::Bytes {
    encode_batches(log_time_ms, &[encode(&ids.map(event).collect::<Vec<_>>(), 1)])
}

fn save(state: &mut ShardState, files: &ShardFiles) {
    let saved = state.save_plan().write(files, b"").expect("saves");
    state.mark_saved(&saved);
}

#[test]
fn few_events_are_also_deleted_soon_after_their_retention() {
    let mut state = configured(Some(10 * DAY_MS as u64));
    let (_, files) = simulated();
    for day in 0..9 {
        let log_time_ms = BASE_MS + day * DAY_MS;
        state
            .apply(2 + day as u64, &batch(log_time_ms, day as u64..day as u64 + 1))
            .expect("applies");
    }
    save(&mut state, &files);
    let oldest_day = |state: &ShardState| {
        (state.stats().raw.oldest_ms.expect("some are left") - BASE_MS) / DAY_MS
    };
    for (day, goes, left) in [(10, 0, 0), (13, 1, 4), (14, 0, 4), (15, 1, 6)] {
        let before = state.makes_room();
        state
            .apply(10 + day as u64, &encode_tick(BASE_MS + day * DAY_MS + HOUR_MS))
            .expect("applies");
        assert_eq!(state.makes_room() - before, goes, "a snapshot is asked for on day {day}");
        save(&mut state, &files);
        assert_eq!(oldest_day(&state), left, "day {day}");
        assert_eq!(state.stats().raw.expired, left as u64, "one event a day, on day {day}");
    }
    assert_eq!(ids(&state), [6, 7, 8]);
}

#[test]
fn retention_of_raw_events_begins_with_their_arrival() {
    let day = DAY_MS as u64;
    let mut state = configured(Some(day));
    let (_, files) = simulated();
    let old = Event { time_ms: BASE_MS - 400 * DAY_MS, ..event(0) };
    state.apply(2, &encode_batches(BASE_MS, &[encode(&[old], 1)])).expect("applies");
    state.apply(3, &batch(BASE_MS + HOUR_MS, 1..3)).expect("applies");
    save(&mut state, &files);
    assert_eq!(ids(&state), [0, 1, 2]);
    state.apply(4, &encode_tick(BASE_MS + DAY_MS + 1)).expect("applies");
    assert_eq!(ids(&state), [1, 2]);
    state.apply(5, &encode_tick(BASE_MS + DAY_MS + 2 * HOUR_MS)).expect("applies");
    assert_eq!((ids(&state), state.stats().raw.bytes), (Vec::new(), 0));
    assert_eq!((state.raw_expired(), state.makes_room()), (1, 0), "its file can go");
    assert_eq!(count_of(&state, 0), 2, "what was counted stays");
    // A longer retention does not bring events back, and a retention of 0 stores nothing.
    state.apply(6, &settings(BASE_MS + 2 * DAY_MS, None)).expect("applies");
    state.apply(7, &batch(BASE_MS + 2 * DAY_MS, 10..12)).expect("applies");
    assert_eq!(ids(&state), [10, 11]);
    state.apply(8, &settings(BASE_MS + 3 * DAY_MS, Some(0))).expect("applies");
    assert!(ids(&state).is_empty(), "at once");
    state.apply(9, &batch(BASE_MS + 3 * DAY_MS, 20..22)).expect("applies");
    assert!(ids(&state).is_empty());
    save(&mut state, &files);
    let (reopened, _) = ShardState::open(&files, OPTIONS).expect("opens").expect("was saved");
    assert_eq!((reopened.checksum(), ids(&reopened)), (state.checksum(), Vec::new()));
}

#[test]
fn the_beginning_of_raw_events_is_reported() {
    let mut state = configured(Some(0));
    state.apply(2, &batch(BASE_MS, 0..5)).expect("applies");
    assert_eq!((ids(&state), state.stats().raw.events), (Vec::new(), 0));
    let later = BASE_MS + HOUR_MS;
    state.apply(3, &settings(later, None)).expect("applies");
    let since = |state: &ShardState| {
        let asked = every_raw();
        let Ok(found) =
            state.pin_raw(&asked).find(&asked, 0, &mut Default::default(), &|_| None, &|| false)
        else {
            panic!("all is here")
        };
        found.kept_since_ms
    };
    assert_eq!(since(&state), Some(later));
    // The receiving node did not know yet that raw events are stored.
    let silent = ShardBatch { definitions_version: 1, ..ShardBatch::default() };
    let mut silent = ShardBatch {
        key_hashes: vec![1],
        key_ends: vec![0],
        keys: vec![0],
        times: vec![BASE_MS],
        ids: vec![77],
        ..silent
    };
    encode_key(&mut silent.key_bytes, MetricKind::Default, "default", "event0", [None, None, None]);
    silent.key_ends[0] = silent.key_bytes.len() as u32;
    (silent.users, silent.sessions, silent.values) = (vec![0], vec![0], vec![1.0]);
    state.apply(4, &encode_batches(later + 5, &[silent.encode()])).expect("applies");
    assert_eq!((since(&state), count_of(&state, 0)), (Some(later + 6), 6));
}

#[test]
fn many_snapshots_make_few_files_and_damage_is_detected() {
    let (disk, files) = simulated();
    let mut state = configured(None);
    for index in 2..200 {
        state
            .apply(index, &batch(BASE_MS + index as i64 * 60_000, index * 10..index * 10 + 10))
            .expect("applies");
        save(&mut state, &files);
    }
    let raw_files = || {
        disk.list(files.dir())
            .expect("lists")
            .into_iter()
            .filter(|name| name.starts_with("events-"))
            .collect::<Vec<_>>()
    };
    assert!(raw_files().len() < 16, "{:?}", raw_files());
    assert_eq!(ids(&state), (20..2_000).collect::<Vec<_>>());
    let path = files.dir().join(&raw_files()[0]);
    let middle = disk.len(&path).expect("a length") / 2;
    disk.flip_bit(&path, middle, 1).expect("flips");
    let (reopened, _) =
        ShardState::open(&files, OPTIONS).expect("opens all the same").expect("was saved");
    assert_eq!(count_of(&reopened, 0), 1_980);
    let found = reopened.pin_raw(&every_raw()).find(
        &every_raw(),
        0,
        &mut Default::default(),
        &|_| None,
        &|| false,
    );
    assert!(matches!(found, Err(FindStopped::Damaged)), "a part is not told as all");
}

/// Describes a history file that has this many events and a size of one byte.
fn parquet(name: &str, events: u64) -> HistoryFile {
    HistoryFile {
        tenant: "default".to_owned(),
        grain: Grain::Day,
        from_ms: BASE_MS,
        to_ms: BASE_MS + 1,
        name: name.to_owned(),
        bytes: 1,
        sha256: name.to_owned(),
        windows: 0,
        events,
        merges: 0,
        arrived_ms: Some(BASE_MS),
    }
}

/// A shard with 50 events in a history file, 7 in the file of a snapshot and 3 in memory, which
/// arrived at intervals of an hour. They are kept for a day.
fn events_in_every_place(files: &ShardFiles) -> ShardState {
    let mut state = configured(Some(DAY_MS as u64));
    state.apply(2, &batch(BASE_MS, 0..50)).expect("applies");
    save(&mut state, files);
    let entry = state.leaving_raw(0).expect("some are there").entry(vec![parquet("a", 50)]);
    state.apply(3, &encode_history(BASE_MS, &entry, &[b"x"])).expect("applies");
    state.apply(4, &batch(BASE_MS + HOUR_MS, 50..57)).expect("applies");
    save(&mut state, files);
    state.apply(5, &batch(BASE_MS + 2 * HOUR_MS, 55..60)).expect("applies");
    state
}

#[test]
fn expired_and_evicted_events_are_counted_once_wherever_they_were() {
    let counts = |state: &ShardState| (state.stats().raw.expired, state.stats().raw.evicted);
    let (_, files) = simulated();
    let mut expiring = events_in_every_place(&files);
    let mut evicting = events_in_every_place(&simulated().1);
    assert_eq!(counts(&expiring), (0, 0), "events that moved are not deleted");
    for (hours, events) in [(0, 50), (1, 57), (2, 60)] {
        let (index, before_ms) = (6 + hours as u64, BASE_MS + hours * HOUR_MS + 1);
        expiring.apply(index, &encode_tick(before_ms + DAY_MS)).expect("applies");
        let entry = evicting.evicting_raw(before_ms).expect("some are older");
        evicting
            .apply(index, &encode_history::<&[u8]>(BASE_MS + 3 * HOUR_MS, &entry, &[]))
            .expect("applies");
        assert_eq!((counts(&expiring), counts(&evicting)), ((events, 0), (0, events)));
    }
    save(&mut expiring, &files);
    assert_eq!(counts(&expiring), (60, 0));
    let (mut reopened, _) = ShardState::open(&files, OPTIONS).expect("opens").expect("was saved");
    reopened.apply(9, &encode_tick(BASE_MS + 3 * DAY_MS)).expect("applies");
    assert_eq!(counts(&reopened), (0, 0));

    // A file is rewritten without the events whose own retention has ended.
    let mut state = events_in_every_place(&simulated().1);
    let what = Move::Rewrite { name: "a".to_owned(), file: Some(parquet("b", 30)) };
    let entry = HistoryEntry { number: state.moves(), what };
    state.apply(6, &encode_history(BASE_MS + 3 * HOUR_MS, &entry, &[b"x"])).expect("applies");
    assert_eq!(counts(&state), (20, 0));
}

#[test]
fn a_query_that_would_read_too_much_is_refused_before_it_opens_a_file() {
    let mut state = configured(None);
    // Only the sizes matter, so the files are added without their content.
    let large = |name: &str| HistoryFile { bytes: 600 << 20, ..parquet(name, 1) };
    let ask = |state: &ShardState, from_ms: i64| {
        let read = AdHocQuery {
            names: None,
            filters: Vec::new(),
            fields: Vec::new(),
            value: "value".to_owned(),
            users_of: None,
            is_exact: false,
            as_of_ms: None,
        };
        let slice = Slice { from_ms, to_ms: from_ms + HOUR_MS, grain: Grain::Minute, bucket: 0 };
        state.prepare(&ShardQuery {
            tenant: "default".into(),
            metric: MetricSelector::Events(Box::new(read)),
            group_by: Vec::new(),
            filters: Vec::new(),
            plan: ScanPlan { slices: vec![slice], buckets: 1 },
            wants: Wants::default(),
            cells_max: 10,
            apart: None,
            allows_gaps: false,
        })
    };
    state.windows.add_files(&[large("a")], &bytes::Bytes::new());
    let mut query = ask(&state, BASE_MS);
    query.read(Openers::NONE, &|| false).expect("pauses");
    assert_eq!(query.remaining().files().len(), 1, "one is fetched");
    state.windows.add_files(&[large("b")], &bytes::Bytes::new());
    let open = Openers { events: &|_| panic!("a file is opened"), ..Openers::NONE };
    assert_eq!(
        ask(&state, BASE_MS).run(open, &|| false).err(),
        Some(QueryFailed::TooMuch { bytes: 1_200 << 20, bytes_max: 1 << 30 })
    );
    assert!(
        ask(&state, BASE_MS + HOUR_MS).run(open, &|| false).is_ok(),
        "files of other times are free"
    );
}

#[test]
fn an_unreadable_file_can_be_given_up_and_earlier_events_are_incomplete_then() {
    let (disk, files) = simulated();
    let mut state = configured(None);
    for index in 2..4 {
        state
            .apply(index, &batch(BASE_MS + index as i64 * HOUR_MS, index * 10..index * 10 + 10))
            .expect("applies");
        save(&mut state, &files);
    }
    let damaged = disk
        .list(files.dir())
        .expect("lists")
        .into_iter()
        .filter(|name| name.starts_with("events-"))
        .max()
        .expect("there are two");
    let path = files.dir().join(&damaged);
    disk.flip_bit(&path, disk.len(&path).expect("a length") / 2, 1).expect("flips");
    let (mut state, _) = ShardState::open(&files, OPTIONS).expect("opens").expect("was saved");
    assert_eq!(state.raw_failed_below(), None, "nobody has read it yet");
    assert_eq!(state.pin_raw(&every_raw()).damaged(), Some(damaged.as_str()));
    assert_eq!(state.raw_failed_below(), Some(20));
    let damage = state.saved_raw().verify();
    let lacking = [0..11, 10..15, 12..30, 20..30].map(|events| damage.lacks_first(events));
    assert_eq!(lacking, [None, Some(10..15), Some(12..20), None]);
    let apply = |state: &mut ShardState, entry: &HistoryEntry, contents: &[&[u8]], index| {
        state
            .apply(index, &encode_history(BASE_MS + 4 * HOUR_MS, entry, contents))
            .expect("applies");
    };
    let Some(Err(older)) = state.losing_raw(&damaged) else {
        panic!("an older one has to leave before")
    };
    apply(&mut state, &older.entry(vec![parquet("a", 10)]), &[b"x"], 4);
    let Some(Ok(lost)) = state.losing_raw(&damaged) else { panic!("it is the oldest by now") };
    apply(&mut state, &lost, &[], 5);
    assert!(
        state.losing_raw(&damaged).is_none() && state.pin_raw(&every_raw()).damaged().is_none()
    );
    assert_eq!(
        (state.kept_files().count(), count_of(&state, 0)),
        (1, 20),
        "what was counted stays"
    );
    // A history file can be abandoned in the same way.
    let Some(Ok(lost)) = state.losing_raw("a") else { panic!("nothing has to go before") };
    apply(&mut state, &lost, &[], 6);
    apply(&mut state, &lost, &[], 7);
    assert_eq!((state.kept_files().count(), ids(&state)), (0, Vec::new()));
    assert_eq!(state.pin_raw(&every_raw()).kept_since_ms(), Some(BASE_MS + 3 * HOUR_MS + 1));
}

#[test]
fn raw_events_are_in_memory_or_in_a_file_but_never_in_both() {
    let (_, files) = simulated();
    let mut state = configured(None);
    state.apply(2, &batch(BASE_MS, 0..50)).expect("applies");
    assert!(state.leaving_raw(0).is_none(), "what is in no snapshot stays");
    save(&mut state, &files);
    let leaving = state.leaving_raw(0).expect("it is over the budget");
    assert!(state.leaving_raw(1 << 20).is_none());
    state.apply(3, &batch(BASE_MS + HOUR_MS, 50..60)).expect("applies");
    let mut left = Vec::new();
    let read = leaving.read(&mut |key, event| {
        left.push((
            key.tenant.to_owned(),
            event.number,
            event.event.event_id.as_deref().map(str::to_owned),
        ));
        Ok(())
    });
    assert!(read.is_ok());
    assert_eq!(
        left,
        (0..50).map(|id| ("default".to_owned(), id, Some(id.to_string()))).collect::<Vec<_>>()
    );
    let entry = leaving.entry(vec![parquet("a", 50)]);
    for index in [4, 5] {
        // The same entry has no effect the second time.
        state.apply(index, &encode_history(BASE_MS + HOUR_MS, &entry, &[b"x"])).expect("applies");
        let left: Vec<_> =
            state.kept_files().map(|kept| (kept.file.name.as_str(), kept.file.events)).collect();
        assert_eq!((left, state.history_files().len(), state.moves()), (vec![("a", 50)], 0, 1));
    }
    save(&mut state, &files);
    let (reopened, _) = ShardState::open(&files, OPTIONS).expect("opens").expect("was saved");
    assert_eq!((reopened.checksum(), reopened.kept_files().count()), (state.checksum(), 1));
    let stored = HistoryEntry {
        number: state.moves(),
        what: Move::Store { name: "a".to_owned(), class: None },
    };
    state.apply(6, &encode_history::<&[u8]>(BASE_MS + HOUR_MS, &stored, &[])).expect("applies");
    assert!(state.kept_files().all(|kept| kept.is_stored()));
    // The disk is full.
    let gone = state.evicting_raw(BASE_MS + HOUR_MS).expect("some are older");
    state.apply(7, &encode_history::<&[u8]>(BASE_MS + HOUR_MS, &gone, &[])).expect("applies");
    assert_eq!(
        (state.kept_files().count(), ids(&state), state.evicting_raw(BASE_MS + HOUR_MS)),
        (0, (50..60).collect(), None)
    );
}

#[test]
fn many_raw_events_are_moved_in_several_steps() {
    let (_, files) = simulated();
    let mut state = configured(None);
    (2..5).for_each(|index| {
        drop(state.apply(index, &batch(BASE_MS, index * 10..index * 10 + 10)).expect("applies"))
    });
    save(&mut state, &files);
    for index in 5..8 {
        let mut leaving = state.leaving_raw(0).expect("some are there");
        assert!(leaving.at_most(1).is_ok());
        let mut left = Vec::new();
        let read = leaving.read(&mut |_, event| {
            left.push(event.number);
            Ok(())
        });
        assert!(read.is_ok());
        assert_eq!(left, (index * 10 - 50..index * 10 - 40).collect::<Vec<_>>());
        state
            .apply(index, &encode_history::<&[u8]>(BASE_MS, &leaving.entry(Vec::new()), &[]))
            .expect("applies");
    }
    assert!(state.leaving_raw(0).is_none());
}

#[test]
fn events_that_arrived_days_apart_are_moved_separately() {
    let mut state = configured(None);
    for (index, hours) in [(2, 0), (3, 24), (4, 25), (5, 200)] {
        let events = batch(BASE_MS + hours * HOUR_MS, index * 10..index * 10 + 10);
        state.apply(index, &events).expect("applies");
    }
    save(&mut state, &simulated().1);
    for (index, events) in [(6, 20), (7, 10), (8, 10)] {
        let mut leaving = state.leaving_raw(0).expect("some are there");
        assert_eq!((leaving.at_most(u64::MAX), leaving.events_max()), (Ok(()), events));
        let entry = encode_history::<&[u8]>(BASE_MS, &leaving.entry(Vec::new()), &[]);
        state.apply(index, &entry).expect("applies");
    }
    assert!(state.leaving_raw(0).is_none());
}

#[test]
fn files_of_the_same_hour_are_moved_together_up_to_a_damaged_one() {
    let (_, files) = simulated();
    let mut state = configured(None);
    // Each is too small to be joined with those before it when it is saved.
    for (index, ids, arrived_ms) in [
        (2, 0..270, BASE_MS),
        (3, 270..360, BASE_MS + 1),
        (4, 360..390, BASE_MS + HOUR_MS),
        (5, 390..400, BASE_MS + HOUR_MS + 1),
    ] {
        state.apply(index, &batch(arrived_ms, ids)).expect("applies");
        save(&mut state, &files);
    }
    let moved = |state: &ShardState, bytes_max: u64| {
        let (mut leaving, mut events) = (state.leaving_raw(bytes_max).expect("some"), 0);
        let mut count = |_: &KeyView<'_>, _: &RawEvent<'_>| {
            events += 1;
            Ok(())
        };
        assert_eq!(leaving.at_most(u64::MAX).and_then(|()| leaving.read(&mut count)), Ok(()));
        assert_eq!(leaving.events_max(), events);
        events
    };
    assert_eq!(moved(&state, 0), 390);
    assert_eq!(moved(&state, state.raw.stats().bytes - 1), 270, "no more than necessary");
    state.raw.lose_content(2);
    assert_eq!(moved(&state, 0), 360);
}

#[test]
fn repeated_events_of_a_batch_are_kept_once() {
    let (_, files) = simulated();
    let (mut state, mut model) = (ShardState::new(OPTIONS), Model::default());
    for step in [
        Step::Configure(60_000),
        Step::Batches(vec![vec![event(1), event(1), event(2)]]),
        Step::Batches(vec![vec![event(2), event(3), event(1)]]),
    ] {
        model.step(&mut state, &files, &step);
    }
    assert_eq!(ids(&state), [1, 2, 3]);
}

/// A shard whose history files have one event each. They are named by their positions.
fn with_small_files(kept_ms: Option<u64>, small: &[HistoryFile]) -> ShardState {
    let mut state = configured(kept_ms);
    state.apply(2, &batch(BASE_MS, 0..small.len() as u64)).expect("applies");
    save(&mut state, &simulated().1);
    let named =
        |(file, at): (&HistoryFile, u8)| HistoryFile { name: at.to_string(), ..file.clone() };
    let files = small.iter().zip(0..).map(named).collect();
    let entry = state.leaving_raw(0).expect("some are there").entry(files);
    state.apply(3, &encode_history(BASE_MS, &entry, &vec![b"x"; small.len()])).expect("applies");
    state
}

fn to_merge(state: &ShardState, now_ms: i64, passed_over: &str) -> String {
    let found = state.mergeable_raw(now_ms, |name| name != passed_over);
    found.iter().flat_map(|(_, files)| files).map(|kept| kept.file.name.as_str()).collect()
}

#[test]
fn small_files_are_merged_within_a_tenant_a_month_and_a_period_of_arrival() {
    let (day_ms, one) = (Grain::Day.ceil(BASE_MS), parquet("", 1));
    let at = |ms: i64| HistoryFile { arrived_ms: Some(day_ms + ms), ..one.clone() };
    let files = [
        at(0),
        at(HOUR_MS - 1),
        at(DAY_MS - 1),
        at(DAY_MS),
        HistoryFile { tenant: "other".to_owned(), ..at(0) },
        HistoryFile { from_ms: BASE_MS - 31 * DAY_MS, ..at(0) },
        HistoryFile { events: 20_000, ..at(0) },
    ];
    let (state, later_ms) = (with_small_files(None, &files), day_ms + 2 * DAY_MS);
    assert_eq!(to_merge(&state, day_ms + DAY_MS - 1, ""), "", "more may come");
    assert_eq!(to_merge(&state, later_ms, ""), "012");
    assert_eq!(to_merge(&state, later_ms, "1"), "02");
    let state = with_small_files(Some(7 * DAY_MS as u64), &files);
    assert_eq!(to_merge(&state, later_ms, ""), "01", "a day is too much for a short retention");
    let state = with_small_files(None, &vec![at(0); 8]);
    assert_eq!(to_merge(&state, day_ms, ""), "01234567", "many files do not wait");
}

#[test]
fn a_merge_of_raw_files_only_applies_if_it_keeps_exactly_their_events() {
    let merge = |state: &mut ShardState, names: [&str; 2], events: u64| {
        let what =
            Move::Merge { names: names.map(str::to_owned).into(), file: parquet("m", events) };
        assert_eq!(what.format(), 19, "older builds would keep the small files");
        let entry = encode_history(BASE_MS, &HistoryEntry { number: state.moves(), what }, &[b"x"]);
        state.apply(state.applied_index() + 1, &entry).expect("applies");
        state.kept_files().map(|kept| kept.file.name.clone()).collect::<String>()
    };
    let mut state = with_small_files(Some(DAY_MS as u64), &vec![parquet("", 1); 3]);
    assert_eq!(merge(&mut state, ["0", "expired"], 1), "012");
    assert_eq!(merge(&mut state, ["0", "1"], 3), "012");
    assert_eq!(merge(&mut state, ["0", "1"], 2), "2m");
    assert_eq!(to_merge(&state, BASE_MS + HOUR_MS, ""), "2m");

    let days = tallymesh_protocol::replay::Days { from_ms: BASE_MS, to_ms: BASE_MS + DAY_MS };
    state.windows.supersede_raw("default", &[days], None);
    assert_eq!(to_merge(&state, BASE_MS + HOUR_MS, ""), "", "they have to be rewritten first");
    assert_eq!(merge(&mut state, ["2", "m"], 3), "2m");
    state.apply(state.applied_index() + 1, &encode_tick(BASE_MS + 2 * DAY_MS)).expect("applies");
    assert_eq!((state.kept_files().count(), state.stats().raw.expired), (0, 3));
}

#[test]
fn missing_events_that_were_dated_ahead_make_their_own_time_incomplete() {
    let dated_ms = BASE_MS + HOUR_MS;
    let ahead = |log_time_ms: i64, id: u64| {
        encode_batches(log_time_ms, &[encode(&[Event { time_ms: dated_ms, ..event(id) }], 1)])
    };
    let reopened = |mut state: ShardState| {
        let (_, files) = simulated();
        save(&mut state, &files);
        ShardState::open(&files, OPTIONS).expect("opens").expect("was saved").0
    };
    let since = |state: &ShardState| state.pin_raw(&every_raw()).kept_since_ms();

    let mut state = configured(Some(0));
    state.apply(2, &ahead(BASE_MS, 1)).expect("applies");
    assert_eq!(state.raw.save_plan().checksum(), None, "as that of an older build");
    let mut state = reopened(state);
    state.apply(3, &settings(BASE_MS + 5, None)).expect("applies");
    state.apply(4, &ahead(BASE_MS + 6, 2)).expect("applies");
    assert_eq!(since(&state), Some(dated_ms + 1), "it was never stored");

    let mut state = configured(Some(DAY_MS as u64));
    state.apply(2, &ahead(BASE_MS, 1)).expect("applies");
    assert_eq!(since(&state), None, "all were stored");
    let mut state = reopened(state);
    state.apply(3, &encode_tick(BASE_MS + DAY_MS + 1)).expect("applies");
    assert_eq!(since(&state), Some(dated_ms + 1), "it has expired");

    let mut state = configured(None);
    state.apply(2, &ahead(BASE_MS, 1)).expect("applies");
    let what = Move::LoseRaw { name: "a".into(), below: Some(1), arrived_ms: BASE_MS };
    let lost = encode_history(BASE_MS, &HistoryEntry { number: 0, what }, &[""; 0]);
    state.apply(3, &lost).expect("applies");
    assert_eq!(since(&state), Some(dated_ms + 1), "its file is lost");
}
