//! Moves windows into history files, which here are simple lists in memory. The answers must match
//! those from a plain list of events, whatever is moved, merged, stored or removed, and in whatever
//! order.

mod pinned;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use tallymesh_protocol::cardinality::{KeyBudget, MetricBudget};
use tallymesh_protocol::history::{HistoryEntry, HistoryFile, Move};
use tallymesh_protocol::time::{HOUR_MS, MINUTE_MS, month_of};

use super::*;
use crate::shard::history::{EarlyStep, KeysInUse, LeavingShard};
use crate::windows::{FileKeys, FileWindow, KeptFile, OpenHistory, ScanStopped, WindowRow};
use model::{Step, query, steps};
use tallymesh_protocol::command::encode_history;
use tallymesh_protocol::query::answer::PartialAnswer;

struct Listed {
    keys: FileKeys,
    rows: Vec<WindowRow>,
    scans: AtomicUsize,
}

impl OpenHistory for Listed {
    fn keys(&self) -> &FileKeys {
        &self.keys
    }

    fn scan(
        &self,
        times: &[Range<i64>],
        _: Wants,
        selects: &dyn Fn(u32) -> bool,
        each: &mut dyn FnMut(FileWindow<'_>) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        self.scans.fetch_add(1, Ordering::Relaxed);
        self.rows
            .iter()
            .filter(|row| times.iter().any(|of| of.contains(&row.start_ms)) && selects(row.key))
            .try_for_each(|row| {
                each(FileWindow::new(row.key, row.start_ms, row.values.count, &mut |cell| {
                    cell.merge(&row.values);
                    Ok(())
                }))
            })
    }
}

fn is_damaged(kept: &KeptFile) -> bool {
    !kept.is_stored() && kept.content().expect("it is here") != kept.file.name
}

/// Files by name. A file's name also serves as its content.
#[derive(Default)]
pub struct Store(RefCell<BTreeMap<String, Arc<Listed>>>);

impl Store {
    pub fn open(&self, kept: &KeptFile) -> Option<Arc<dyn OpenHistory>> {
        assert!(!is_damaged(kept), "the content of {} is not its name", kept.file.name);
        self.0.borrow().get(&kept.file.name).map(|file| file.clone() as Arc<dyn OpenHistory>)
    }

    /// For tests that damage a file on purpose: refuses it, as a real reader does.
    pub fn open_unless_damaged(&self, kept: &KeptFile) -> Option<Arc<dyn OpenHistory>> {
        if is_damaged(kept) { None } else { self.open(kept) }
    }

    fn add(
        &self,
        tenant: &str,
        grain: Grain,
        keys: FileKeys,
        rows: Vec<WindowRow>,
        merges: u8,
    ) -> HistoryFile {
        let place = |row: &WindowRow| (keys.metric(row.key), row.start_ms, row.key);
        assert!(rows.is_sorted_by(|one, next| place(one) < place(next)), "in order, and each once");
        let name = format!("file-{}", self.0.borrow().len());
        let (from_ms, to_ms) = rows.iter().fold((i64::MAX, i64::MIN), |(from, to), row| {
            (from.min(row.start_ms), to.max(row.start_ms))
        });
        assert_eq!(month_of(from_ms), month_of(to_ms), "a file is of one month");
        let file = HistoryFile {
            tenant: tenant.to_owned(),
            grain,
            from_ms,
            to_ms: to_ms + grain.ms(),
            name: name.clone(),
            bytes: name.len() as u64,
            sha256: name.clone(),
            windows: rows.len() as u64,
            events: rows.iter().map(|row| row.values.count).sum(),
            merges,
            arrived_ms: None,
        };
        self.0.borrow_mut().insert(name, Arc::new(Listed { keys, rows, scans: 0.into() }));
        file
    }

    pub fn leave(&self, leaving: LeavingShard) -> HistoryEntry {
        let (grain, events) = (leaving.windows.grain, leaving.windows.events());
        let made = leaving.files().expect("every key is known");
        let files: Vec<HistoryFile> = made
            .files
            .iter()
            .map(|file| {
                self.add(&file.tenant, grain, file.keys.clone(), made.rows(file).collect(), 0)
            })
            .collect();
        assert_eq!(files.iter().map(|file| file.events).sum::<u64>(), events);
        drop(made);
        leaving.entry(files)
    }

    /// The next entry that moves windows before their partition is closed.
    pub fn early(&self, state: &ShardState) -> Option<HistoryEntry> {
        Some(match state.leaving_early(0, 1)? {
            EarlyStep::Leave(mut leaving) => {
                // Some blocks leave in pieces.
                if state.moves().is_multiple_of(2) {
                    leaving.windows.halve_keys();
                }
                self.leave(leaving)
            }
            EarlyStep::RollUp(entry) => entry,
        })
    }

    /// Merges several files into one.
    fn merge(&self, number: u64, kept: &[Arc<KeptFile>]) -> HistoryEntry {
        let parts: Vec<Arc<Listed>> =
            kept.iter().map(|kept| self.0.borrow()[&kept.file.name].clone()).collect();
        let mut keys: Vec<&[u8]> = parts.iter().flat_map(|part| part.keys.iter()).collect();
        keys.sort_unstable_by_key(|key| crate::windows::order_of(key));
        keys.dedup();
        let mut windows: BTreeMap<(u32, i64, u32), WindowRow> = BTreeMap::new();
        let all = FileKeys::new(keys.iter().copied(), BTreeMap::new()).expect("in order");
        for (part, row) in
            parts.iter().flat_map(|part| part.rows.iter().map(move |row| (part, row)))
        {
            let key = keys
                .iter()
                .position(|key| Some(*key) == part.keys.bytes(row.key))
                .expect("it is one of them") as u32;
            let place = (all.metric(key).expect("a key"), row.start_ms, key);
            windows
                .entry(place)
                .and_modify(|held| held.values.merge(&row.values))
                .or_insert(WindowRow { key, ..row.clone() });
        }
        let merges = kept.iter().map(|kept| kept.file.merges).max().unwrap_or(0) + 1;
        let file = self.add(
            &kept[0].file.tenant,
            kept[0].file.grain,
            all.clone(),
            windows.into_values().collect(),
            merges,
        );
        HistoryEntry {
            number,
            what: Move::Merge {
                names: kept.iter().map(|kept| kept.file.name.clone()).collect(),
                file,
            },
        }
    }

    fn ask(&self, state: &ShardState, query: &ShardQuery) -> PartialAnswer {
        let mut prepared = state.prepare(query);
        // Pauses before each file, as if none were on this machine.
        prepared.read(Openers::NONE, &|| false).expect("reads");
        while let Some(next) = prepared.remaining().files().front().cloned() {
            let windows = &|kept: &KeptFile| self.open(kept).filter(|_| kept.file == next.file);
            assert!(windows(&next).is_some());
            prepared.read(Openers { windows, ..Openers::NONE }, &|| false).expect("reads");
        }
        let answer = PartialAnswer::with_cells_only(prepared.finish().expect("answers"));
        let (mut warm, mut cold) = (false, false);
        state.prepare(query).remaining().files().iter().for_each(|kept| {
            *(if kept.is_stored() { &mut cold } else { &mut warm }) = true;
        });
        assert_eq!((answer.tiers.warm, answer.tiers.cold), (warm, cold));
        answer
    }
}

fn apply(state: &mut ShardState, model: &mut Model, entry: &HistoryEntry) {
    let contents: Vec<&str> = entry.what.files().iter().map(|file| file.name.as_str()).collect();
    model.apply(state, |log_time_ms| encode_history(log_time_ms, entry, &contents));
}

/// Advances the time until everything is rolled up. This takes several hours: rolling up writes to
/// the next partition, which closes later.
fn run_maintenance(state: &mut ShardState, model: &mut Model, files: &ShardFiles) {
    for step in [Step::Tick, Step::Advance(HOUR_MS)].iter().cycle().take(8) {
        model.step(state, files, step);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn answers_do_not_depend_on_what_was_moved_to_files(
        steps in steps(),
        waits in prop::collection::vec(0..60i64, 30),
        queries in prop::collection::vec(query(), 4)
    ) {
        let (_, files) = simulated();
        let (mut state, mut model, store) =
            (ShardState::new(OPTIONS), Model::default(), Store::default());
        let mut late: Option<HistoryEntry> = None;
        for (step, hours) in steps.iter().zip(waits.iter().cycle()) {
            model.step(&mut state, &files, step);
            if let Some(entry) = late.take() {
                // The entry was created before the step. It is applied twice, and must take effect
                // once at most.
                apply(&mut state, &mut model, &entry);
                apply(&mut state, &mut model, &entry);
            }
            if hours % 3 == 0 {
                model.step(&mut state, &files, &Step::Advance(hours * HOUR_MS));
                model.step(&mut state, &files, &Step::Tick);
                late = state.leaving(0).map(|leaving| store.leave(leaving));
            } else if hours % 3 == 1 {
                for _ in 0..hours / 3 {
                    let Some(entry) = store.early(&state) else { break };
                    apply(&mut state, &mut model, &entry);
                }
                late = store.early(&state);
            }
        }
        for query in &queries {
            model.check_answer(&store.ask(&state, query), query);
        }
        // Everything is closed and rolled up, and moved to files.
        model.step(&mut state, &files, &Step::Advance(40 * DAY_MS));
        run_maintenance(&mut state, &mut model, &files);
        for query in &queries {
            model.check_answer(&store.ask(&state, query), query);
        }
        while let Some(leaving) = state.leaving(0) {
            let entry = store.leave(leaving);
            apply(&mut state, &mut model, &entry);
        }
        prop_assert_eq!(state.stats().windows.blocks, 0);
        for query in &queries {
            model.check_answer(&store.ask(&state, query), query);
        }
        // Some files move to an object store, others are merged, and all keys are removed.
        if let Some(kept) = state.history_files().first().cloned() {
            let entry = HistoryEntry {
                number: state.moves(),
                what: Move::Store { name: kept.file.name.clone(), class: None }
            };
            apply(&mut state, &mut model, &entry);
            prop_assert!(state.history_files()[0].is_stored());
        }
        for grain in Grain::ALL {
            let same: Vec<_> = state.history_files()
                .iter()
                .filter(|kept| kept.file.grain == grain)
                .cloned().collect();
            let first = same.first().map(|kept| month_of(kept.file.from_ms));
            let same: Vec<_> = same.into_iter()
                .filter(|kept| Some(month_of(kept.file.from_ms)) == first).collect();
            if same.len() > 1 {
                let entry = store.merge(state.moves(), &same);
                apply(&mut state, &mut model, &entry);
                prop_assert!(
                    !state.history_files().iter().any(|kept| kept.file.name == same[0].file.name)
                );
            }
        }
        let keys: Vec<u32> = (0..state.stats().keys as u32).collect();
        for keys in [Vec::new(), keys] {
            let entry = HistoryEntry { number: state.moves(), what: Move::Forget { keys } };
            apply(&mut state, &mut model, &entry);
        }
        prop_assert_eq!(state.stats().keys, 0);
        for query in &queries {
            model.check_answer(&store.ask(&state, query), query);
        }
        let saved = state.save_plan().write(&files, b"").expect("saves");
        state.mark_saved(&saved);
        let (reopened, _) = ShardState::open(&files, OPTIONS).expect("opens").expect("was saved");
        prop_assert_eq!(reopened.checksum(), state.checksum());
        prop_assert_eq!(
            reopened.save_plan().checksum_of_all(), state.save_plan().checksum_of_all()
        );
        for query in &queries {
            model.check_answer(&store.ask(&reopened, query), query);
        }
    }
}

/// Creates a state with a single event, and moves as much of its data to history as possible.
fn one_left() -> (ShardState, Model, Store) {
    let (state, model, store) = in_files(vec![event(1)]);
    assert_eq!(state.history_files().len(), 3, "minutes, hours and days");
    (state, model, store)
}

/// Like [`one_left`], with any events.
fn in_files(events: Vec<Event>) -> (ShardState, Model, Store) {
    let (mut state, mut model, store) =
        (ShardState::new(OPTIONS), Model::default(), Store::default());
    let (_, files) = simulated();
    for step in [Step::Configure(60_000), Step::Batches(vec![events]), Step::Advance(40 * DAY_MS)] {
        model.step(&mut state, &files, &step);
    }
    leave_all(&mut state, &mut model, &store);
    (state, model, store)
}

/// Moves all windows that may leave memory into files.
fn leave_all(state: &mut ShardState, model: &mut Model, store: &Store) {
    run_maintenance(state, model, &simulated().1);
    while let Some(leaving) = state.leaving(0) {
        let entry = store.leave(leaving);
        apply(state, model, &entry);
    }
}

fn counts(from_ms: i64, to_ms: i64, grain: Grain) -> ShardQuery {
    ShardQuery {
        tenant: "default".into(),
        metric: MetricSelector::All,
        group_by: Vec::new(),
        filters: Vec::new(),
        plan: ScanPlan { slices: vec![Slice { from_ms, to_ms, grain, bucket: 0 }], buckets: 1 },
        wants: Wants::default(),
        cells_max: 10,
        apart: None,
        allows_gaps: false,
    }
}

#[test]
fn unreadable_history_is_an_error_and_not_zero() {
    let (state, _, store) = one_left();
    let query = counts(BASE_MS, BASE_MS + HOUR_MS, Grain::Minute);
    assert_eq!(state.query(&query), Err(QueryFailed::History));
    let missing = state.prepare(&query).remaining().files().clone();
    assert_eq!(
        missing.iter().map(|kept| kept.file.grain).collect::<Vec<_>>(),
        [Grain::Minute],
        "no other is read"
    );
    assert_eq!(store.ask(&state, &query).cells[0].values.count, 1);
    let later = counts(BASE_MS + DAY_MS, BASE_MS + 2 * DAY_MS, Grain::Minute);
    assert!(state.query(&later).expect("reads no file").cells.is_empty());
    let theirs = ShardQuery { tenant: "other".into(), ..query };
    assert!(state.query(&theirs).expect("reads no file of somebody else").cells.is_empty());
}

#[test]
fn groups_that_exist_only_in_files_are_selected_like_others() {
    let (mut state, mut model, store) = one_left();
    let group = |name: &str| vec![Some(name.to_owned())];
    let told = |state: &ShardState, apart: &[&str]| {
        let apart = Some(apart.iter().map(|name| group(name)).collect());
        let query = ShardQuery {
            group_by: vec![DimensionRef::EventName],
            apart,
            ..counts(BASE_MS, BASE_MS + HOUR_MS, Grain::Minute)
        };
        let answer = store.ask(state, &query);
        (
            answer.groups,
            answer.cells.iter().map(|cell| (cell.group, cell.values.count)).collect::<Vec<_>>(),
        )
    };
    for keys in [vec![], vec![0]] {
        assert_eq!(told(&state, &["event9"]), (vec![group("event9"), vec![None]], vec![(1, 1)]));
        assert_eq!(
            told(&state, &["event9", "event0"]),
            (vec![group("event9"), group("event0"), vec![None]], vec![(1, 1)])
        );
        let entry = HistoryEntry { number: state.moves(), what: Move::Forget { keys } };
        apply(&mut state, &mut model, &entry);
    }
    assert_eq!((state.stats().keys, told(&state, &["event9"]).1), (0, vec![(1, 1)]));
}

#[test]
fn files_are_deleted_after_their_retention_or_for_lack_of_space() {
    let (mut state, mut model, _) = one_left();
    let grains = |state: &ShardState| {
        state.history_files().iter().map(|kept| kept.file.grain).collect::<Vec<_>>()
    };
    let entry = HistoryEntry {
        number: state.moves(),
        what: Move::EvictWindows { grain: Grain::Minute, before_ms: BASE_MS + DAY_MS },
    };
    apply(&mut state, &mut model, &entry);
    assert_eq!((grains(&state), state.stats().windows.evicted), (vec![Grain::Hour, Grain::Day], 1));
    let (answer, later) = (
        counts(BASE_MS, BASE_MS + HOUR_MS, Grain::Minute),
        counts(BASE_MS + 2 * DAY_MS, BASE_MS + 3 * DAY_MS, Grain::Minute),
    );
    assert_eq!(
        [answer, later].map(|query| state.query(&query).expect("reads no file").is_cut),
        [true, false],
        "it is said that something lacks"
    );
    let hour = Some(HOUR_MS as u64);
    let settings =
        ShardSettings { retention_minute_ms: hour, retention_hour_ms: hour, ..initial_settings() };
    model.apply(&mut state, |log_time_ms| encode_configure(log_time_ms, &settings));
    assert_eq!(grains(&state), [Grain::Day]);
}

/// Ten times as many pages as the budget has keys, each appearing only for a while.
#[test]
fn the_budget_limits_keys_in_memory_and_not_those_in_files() {
    const KEYS_MAX: u64 = 60;
    let (mut state, store, mut index) = (ShardState::new(OPTIONS), Store::default(), 0);
    let mut apply = |state: &mut ShardState, command: bytes::Bytes| {
        index += 1;
        state.apply(index, &command).expect("applies");
    };
    let per_metric = MetricBudget { event: KEYS_MAX, defined: KEYS_MAX };
    let budget = KeyBudget {
        keys: 10 * KEYS_MAX,
        reserved: 1,
        event_names: 10,
        per_metric,
        metrics: BTreeMap::new(),
    };
    let settings =
        ShardSettings { lateness_ms: 60_000, cardinality: Some(budget), ..initial_settings() };
    apply(&mut state, encode_configure(BASE_MS, &settings));
    let pages = 10 * KEYS_MAX as i64;
    for page in 0..pages {
        let (day, now_ms) = (page / 6, BASE_MS + page / 6 * DAY_MS + page % 6 * HOUR_MS);
        let mut batch = ShardBatch::default();
        encode_key(
            &mut batch.key_bytes,
            MetricKind::Default,
            "default",
            "page_view",
            [Some(format!("/{page}").as_str())],
        );
        batch.key_hashes.push(key_hash(&batch.key_bytes));
        batch.key_ends.push(batch.key_bytes.len() as u32);
        (batch.keys, batch.times, batch.ids) = (vec![0], vec![now_ms], vec![page as u128 + 1]);
        (batch.users, batch.sessions, batch.values) = (vec![0], vec![0], vec![f64::NAN]);
        apply(&mut state, encode_batches(now_ms, &[batch.encode()]));
        for later_ms in [20 * MINUTE_MS, 40 * MINUTE_MS] {
            apply(&mut state, encode_tick(now_ms + later_ms));
        }
        if page % 6 < 5 {
            continue;
        }
        // The maintenance that a node does periodically.
        let log_time_ms = BASE_MS + day * DAY_MS + 6 * HOUR_MS;
        let mut turns = 0;
        while let Some(leaving) = state.leaving_for_keys() {
            let entry = store.leave(leaving);
            let contents: Vec<&str> =
                entry.what.files().iter().map(|file| file.name.as_str()).collect();
            apply(&mut state, encode_history(log_time_ms, &entry, &contents));
            turns += 1;
            assert!(turns < 1_000, "what has left does not leave again");
        }
        for step in [KeysInUse::first_entry, KeysInUse::second_entry] {
            if let Some(entry) = step(state.keys_in_use()) {
                apply(&mut state, encode_history(log_time_ms, &entry, &[""; 0]));
            }
        }
    }
    assert!(state.stats().keys <= KEYS_MAX);
    assert!(state.replaced() > 0, "removed keys call for a snapshot");
    assert_eq!(state.stats().other_rows, 0, "each has its own name");
    let whole = counts(Grain::Day.floor(BASE_MS), BASE_MS + 400 * DAY_MS, Grain::Day);
    let by_page = ShardQuery { group_by: vec![DimensionRef::Index(0)], cells_max: 10_000, ..whole };
    let answer = store.ask(&state, &by_page);
    assert_eq!(answer.cells.len() as i64, pages);
    assert!(answer.cells.iter().all(|cell| cell.values.count == 1));
}

#[test]
fn a_recording_of_keys_that_a_leader_left_behind_is_ended_although_none_is_unused() {
    let mut state = ShardState::new(OPTIONS);
    let first_entry = |state: &ShardState| state.keys_in_use().first_entry();
    let apply = |state: &mut ShardState, entry: Option<HistoryEntry>| {
        state.move_history(&entry.expect("an entry"), &bytes::Bytes::new());
    };
    assert!(first_entry(&state).is_none());
    apply(&mut state, Some(HistoryEntry { number: 0, what: Move::Forget { keys: Vec::new() } }));
    for step in [KeysInUse::first_entry, KeysInUse::second_entry] {
        let entry = step(state.keys_in_use());
        apply(&mut state, entry);
    }
    assert!(state.used_keys.is_none() && first_entry(&state).is_none());
}
