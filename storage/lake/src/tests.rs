//! Compares shards whose windows are moved to real files, in an object store that fails, with
//! shards that keep everything in memory.

mod faults;
mod replay;
mod rows;
mod steps;
mod tables;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use object_store::memory::InMemory;
use object_store::{Attribute, ObjectStoreExt};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{Config, TestRunner};
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::command::{encode_batches, encode_history, encode_tick};
use tallymesh_protocol::event::batch::ShardBatch;
use tallymesh_protocol::hash::{ShardId, event_hash, key_hash, text_hash};
use tallymesh_protocol::history::{HistoryEntry, Move};
use tallymesh_protocol::key::{MetricKind, encode_key};
use tallymesh_protocol::query::GroupKey;
use tallymesh_protocol::query::answer::PartialAnswer;
use tallymesh_protocol::query::request::{
    DimensionRef, MetricSelector, ScanPlan, ShardQuery, Slice,
};
use tallymesh_protocol::time::{DAY_MS, Grain, HOUR_MS};
use tallymesh_protocol::weight::WEIGHT_ONE;
use tallymesh_storage::disk::{Disk, SimDisk};
use tallymesh_storage::shard::{ShardOptions, ShardState};
use tallymesh_storage::windows::{KeptFile, OpenHistory, WindowRow};

use crate::merge::merge;
use crate::open::OpenFiles;
use crate::store::Lake;
use crate::write::{Written, write_leaving};
use faults::{Fault, Faulty};

/// 2026-01-01T00:00:00Z.
const T0: i64 = 1_767_225_600_000;
const SHARD: ShardId = ShardId(3);

#[derive(Clone, Debug)]
struct Event {
    time_ms: i64,
    metric: u8,
    country: Option<u8>,
    user: u32,
    value: Option<f64>,
    weight: u64,
}

fn events(many: std::ops::Range<usize>) -> impl Strategy<Value = Vec<Event>> {
    let value = prop::option::of(prop_oneof![Just(0.0), -20.0..900.0f64]);
    let weight = prop_oneof![19 => Just(WEIGHT_ONE), 1 => 1..9_000_000u64];
    let event = (0..2 * DAY_MS, 0..3u8, prop::option::of(0..4u8), 0..900u32, value, weight);
    let event = event.prop_map(|(time, metric, country, user, value, weight)| Event {
        time_ms: T0 + time,
        metric,
        country,
        user,
        value,
        weight,
    });
    prop::collection::vec(event, many)
}

/// Metric 2 is a defined metric.
fn key_of(event: &Event) -> Vec<u8> {
    let mut key = Vec::new();
    let country = event.country.map(|country| format!("C{country}"));
    let kind = if event.metric == 2 { MetricKind::Defined } else { MetricKind::Default };
    encode_key(
        &mut key,
        kind,
        "default",
        &format!("metric{}", event.metric),
        [Some("web"), None, country.as_deref()],
    );
    key
}

fn batch(events: &[Event], first_id: u64) -> rkyv::util::AlignedVec<16> {
    let mut batch = ShardBatch::default();
    let mut dictionary: HashMap<Vec<u8>, u32> = HashMap::new();
    for (id, event) in (first_id..).zip(events) {
        let next = dictionary.len() as u32;
        let at = *dictionary.entry(key_of(event)).or_insert_with_key(|key| {
            batch.key_hashes.push(key_hash(key));
            batch.key_bytes.extend_from_slice(key);
            batch.key_ends.push(batch.key_bytes.len() as u32);
            next
        });
        batch.keys.push(at);
        batch.times.push(event.time_ms);
        batch.ids.push(event_hash(7, &id.to_le_bytes()));
        batch.users.push(if event.user == 0 { 0 } else { text_hash(&event.user.to_le_bytes()) });
        batch.sessions.push(text_hash(&(u64::from(event.user) << 32).to_le_bytes()));
        batch.values.push(event.value.unwrap_or(f64::NAN));
        batch.weights.push(event.weight);
    }
    if batch.weights.iter().all(|weight| *weight == WEIGHT_ONE) {
        batch.weights.clear();
    }
    batch.encode()
}

struct Shard {
    state: ShardState,
    index: u64,
}

impl Shard {
    fn new() -> Self {
        Self { state: ShardState::new(ShardOptions { dedup_memory_bytes_max: 1 << 20 }), index: 0 }
    }

    fn apply(&mut self, command: &[u8]) {
        self.index += 1;
        self.state.apply(self.index, command).expect("applies");
    }

    /// Advances the time until everything is closed and rolled up. This takes several hours:
    /// rolling up writes to the next partition, which closes later.
    fn run_maintenance(&mut self, now_ms: i64) {
        (0..4).for_each(|hour| self.apply(&encode_tick(now_ms + hour * HOUR_MS)));
    }
}

fn lake(store: Arc<dyn object_store::ObjectStore>, disk: &SimDisk, cache_bytes_max: u64) -> Lake {
    Lake::with_store(
        store,
        "a store".to_owned(),
        "cluster",
        Arc::new(disk.clone()),
        None,
        "/shelf".into(),
        cache_bytes_max,
    )
    .expect("opens")
}

fn apply(shard: &mut Shard, now_ms: i64, entry: &HistoryEntry, contents: &[Vec<u8>]) {
    shard.apply(&encode_history(now_ms, entry, contents));
}

/// Moves all eligible windows to history files.
fn leave(shard: &mut Shard, now_ms: i64) {
    while let Some(leaving) = shard.state.leaving(0) {
        let written = write_leaving(&leaving, SHARD).expect("writes");
        assert_eq!(
            written.iter().map(|written| written.file.events).sum::<u64>(),
            leaving.windows.events()
        );
        let (contents, files): (Vec<_>, Vec<_>) =
            written.into_iter().map(|Written { bytes, file }| (bytes, file)).unzip();
        apply(shard, now_ms, &leaving.entry(files), &contents);
    }
}

/// Uploads all files, and retries as long as that fails.
async fn store(shard: &mut Shard, lake: &Lake, now_ms: i64) -> usize {
    let mut failures = 0;
    while let Some(kept) =
        shard.state.history_files().iter().find(|kept| !kept.is_stored()).cloned()
    {
        let content = kept.content().expect("it is here");
        match lake.put(&kept.file, content, None).await {
            Ok(()) => {
                let what = Move::Store { name: kept.file.name.clone(), class: None };
                apply(shard, now_ms, &HistoryEntry { number: shard.state.moves(), what }, &[]);
            }
            Err(_) => failures += 1,
        }
        assert!(failures < 1_000, "the store never gets better");
    }
    failures
}

fn open_here(open: &OpenFiles, lake: &Lake, kept: &KeptFile) -> Option<Arc<dyn OpenHistory>> {
    if let Some(open) = open.get(&kept.file.name) {
        return Some(open);
    }
    let bytes = kept.content().or_else(|| lake.kept(&kept.file))?;
    open.open(&kept.file, bytes).ok().map(|open| open as Arc<dyn OpenHistory>)
}

async fn ask(shard: &Shard, lake: &Lake, query: &ShardQuery) -> PartialAnswer {
    let open = OpenFiles::default();
    for _ in 0..100 {
        let mut prepared = shard.state.prepare(query);
        let missing = prepared.open_history(&|kept| open_here(&open, lake, kept));
        if missing.is_empty() {
            return prepared.run(&|| false).expect("answers");
        }
        for kept in missing {
            if let Ok(bytes) = lake.fetch(&kept.file).await {
                open.open(&kept.file, bytes).expect("it was checked");
            }
        }
    }
    panic!("the files never came");
}

fn query(
    grain: Grain,
    metric: MetricSelector,
    group_by: Vec<DimensionRef>,
    wants: Wants,
) -> ShardQuery {
    let step = grain.max(Grain::Hour).ms();
    let slice = |at: i64| Slice {
        from_ms: T0 + at * step,
        to_ms: T0 + (at + 1) * step,
        grain,
        bucket: at as u32,
    };
    let steps = 3 * DAY_MS / step;
    let plan = ScanPlan { slices: (0..steps).map(slice).collect(), buckets: steps as u32 };
    ShardQuery {
        tenant: "default".into(),
        metric,
        group_by,
        filters: Vec::new(),
        plan,
        wants,
        cells_max: 100_000,
        apart: None,
        allows_gaps: false,
    }
}

type Cells = BTreeMap<(GroupKey, u32), tallymesh_protocol::aggregate::Accumulator>;

fn cells(answer: PartialAnswer) -> Cells {
    let answer = answer.with_cells_only();
    answer
        .cells
        .into_iter()
        .map(|cell| ((answer.groups[cell.group as usize].clone(), cell.bucket), cell.values))
        .collect()
}

fn assert_same(left: &Cells, kept: &Cells) {
    assert!(
        left.keys().eq(kept.keys()),
        "{:?} and {:?}",
        left.keys().collect::<Vec<_>>(),
        kept.keys().collect::<Vec<_>>()
    );
    for ((place, left), kept) in left.iter().zip(kept.values()) {
        assert_eq!(
            (left.count, left.value_count, left.weight_millionths()),
            (kept.count, kept.value_count, kept.weight_millionths()),
            "{place:?}"
        );
        assert!(
            (left.sum - kept.sum).abs() <= 1e-9 * kept.sum.abs().max(1e5),
            "{} and {}",
            left.sum,
            kept.sum
        );
        assert_eq!((left.min, left.max), (kept.min, kept.max));
        assert_eq!(
            left.last.map(|last| (last.time_ms, last.value)),
            kept.last.map(|last| (last.time_ms, last.value))
        );
        assert_eq!(
            (left.users.estimate(), left.sessions.estimate()),
            (kept.users.estimate(), kept.sessions.estimate()),
            "{place:?}"
        );
        let quantiles = [0.0, 0.3, 0.5, 0.95, 1.0];
        assert_eq!(quantiles.map(|q| left.quantile(q)), quantiles.map(|q| kept.quantile(q)));
    }
}

const EVERYTHING: Wants =
    Wants { values: true, last: true, users: true, sessions: true, quantiles: true };

async fn compare(left: &Shard, kept: &Shard, lake: &Lake) {
    for grain in Grain::ALL {
        for (metric, group_by) in [
            (MetricSelector::All, vec![]),
            (MetricSelector::All, vec![DimensionRef::EventName, DimensionRef::Index(2)]),
            (MetricSelector::Event("metric1".into()), vec![DimensionRef::Index(2)]),
            (MetricSelector::Defined("metric2".into()), vec![]),
        ] {
            for wants in [
                EVERYTHING,
                Wants::default(),
                Wants { users: true, ..Wants::default() },
                Wants { values: true, ..Wants::default() },
            ] {
                let query = query(grain, metric.clone(), group_by.clone(), wants);
                assert_same(
                    &cells(ask(left, lake, &query).await),
                    &cells(kept.state.query(&query).expect("answers")),
                );
            }
        }
    }
}

fn block_on(future: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .expect("a runtime")
        .block_on(future);
}

/// Runs a property test on inputs generated from seeds.
fn with_cases<S: Strategy>(cases: u32, strategy: S, test: impl Fn(S::Value)) {
    let mut runner = TestRunner::new_with_rng(
        Config::default(),
        proptest::test_runner::TestRng::deterministic_rng(Default::default()),
    );
    for _ in 0..cases {
        test(strategy.new_tree(&mut runner).expect("a value").current());
    }
}

#[test]
fn answers_from_files_equal_those_of_a_shard_in_memory() {
    with_cases(
        12,
        (events(1..1_500), events(1..60), prop::collection::vec(any::<Fault>(), 40)),
        |(first, late, faults)| {
            block_on(async {
                let disk = SimDisk::new();
                // The cache is smaller than what a query reads.
                let lake = lake(Arc::new(Faulty::new(InMemory::new(), faults)), &disk, 20_000);
                let (mut left, mut kept) = (Shard::new(), Shard::new());
                let mut now_ms = T0;
                for (batch, wait_ms) in
                    [(batch(&first, 0), 3 * DAY_MS), (batch(&late, 10_000), 40 * DAY_MS)]
                {
                    for shard in [&mut left, &mut kept] {
                        shard.apply(&encode_batches(now_ms, std::slice::from_ref(&batch)));
                        shard.run_maintenance(now_ms + wait_ms);
                    }
                    now_ms += wait_ms;
                    leave(&mut left, now_ms);
                    compare(&left, &kept, &lake).await;
                    store(&mut left, &lake, now_ms).await;
                    compare(&left, &kept, &lake).await;
                }
                assert_eq!(left.state.stats().windows.blocks, 0);
                assert!(
                    left.state.history_files().len() >= 5,
                    "twice minutes and hours, days when their month was over"
                );
                merge_all(&mut left, &lake, now_ms).await;
                forget_all(&mut left, now_ms);
                compare(&left, &kept, &lake).await;
            });
        },
    );
}

/// Merges the files of each grain.
async fn merge_all(shard: &mut Shard, lake: &Lake, now_ms: i64) {
    for grain in Grain::ALL {
        let open = OpenFiles::default();
        let files: Vec<Arc<KeptFile>> = shard
            .state
            .history_files()
            .iter()
            .filter(|kept| kept.file.grain == grain)
            .cloned()
            .collect();
        let mut inputs = Vec::new();
        for kept in &files {
            let bytes = loop {
                if let Ok(bytes) = lake.fetch(&kept.file).await {
                    break bytes;
                }
            };
            inputs.push(open.open(&kept.file, bytes).expect("it was checked"));
        }
        let inputs: Vec<_> =
            inputs.iter().map(|open| &**open).zip(files.iter().map(|kept| &kept.file)).collect();
        let Written { bytes, file } = merge(&inputs, SHARD, shard.index).expect("merges");
        assert_eq!(file.events, files.iter().map(|kept| kept.file.events).sum::<u64>());
        assert!(file.windows <= files.iter().map(|kept| kept.file.windows).sum::<u64>());
        let names = files.iter().map(|kept| kept.file.name.clone()).collect();
        let entry = HistoryEntry { number: shard.state.moves(), what: Move::Merge { names, file } };
        apply(shard, now_ms, &entry, &[bytes]);
    }
    assert_eq!(shard.state.history_files().len(), 3);
}

fn forget_all(shard: &mut Shard, now_ms: i64) {
    let keys = (0..shard.state.stats().keys as u32).collect();
    for keys in [Vec::new(), keys] {
        let entry = HistoryEntry { number: shard.state.moves(), what: Move::Forget { keys } };
        apply(shard, now_ms, &entry, &[]);
    }
    assert_eq!(shard.state.stats().keys, 0);
}

/// A shard whose only event is in a file of one-minute windows in the store.
async fn one_stored(lake: &Lake) -> (Shard, Arc<KeptFile>) {
    let event =
        Event { time_ms: T0, metric: 0, country: None, user: 1, value: None, weight: WEIGHT_ONE };
    let mut shard = Shard::new();
    shard.apply(&encode_batches(T0, &[batch(&[event], 0)]));
    shard.run_maintenance(T0 + 2 * HOUR_MS);
    leave(&mut shard, T0 + 2 * HOUR_MS);
    store(&mut shard, lake, T0 + 2 * HOUR_MS).await;
    let kept = shard.state.history_files()[0].clone();
    (shard, kept)
}

#[test]
fn a_damaged_cached_file_is_detected_and_fetched_again() {
    block_on(async {
        let (disk, store) = (SimDisk::new(), Arc::new(Faulty::new(InMemory::new(), Vec::new())));
        let (shard, kept) = one_stored(&lake(store.clone(), &disk, 1 << 20)).await;
        let name = disk
            .list("/shelf".as_ref())
            .expect("a shelf")
            .pop()
            .expect("what was stored is at hand");
        let path = std::path::Path::new("/shelf").join(name);
        let mut bytes = disk.read(&path).expect("reads").to_vec();
        bytes[100] ^= 4;
        disk.remove(&path).expect("removes");
        disk.create(&path).expect("creates").append(&bytes).expect("writes");
        // Open the store again, as after a restart.
        let lake = lake(store.clone(), &disk, 1 << 20);
        assert!(open_here(&OpenFiles::default(), &lake, &kept).is_none());
        let counts = query(Grain::Minute, MetricSelector::All, Vec::new(), Wants::default());
        assert_eq!(
            cells(ask(&shard, &lake, &counts).await).values().map(|cell| cell.count).sum::<u64>(),
            1
        );
        // Damage in the store itself cannot be repaired.
        lake.delete(&kept.file.name).await.expect("deletes");
        assert!(lake.fetch(&kept.file).await.is_err());
        lake.delete(&kept.file.name).await.expect("what is gone is no error");
    });
}

#[test]
fn only_history_files_have_a_storage_class() {
    block_on(async {
        let inner = Arc::new(InMemory::new());
        let lake = lake(inner.clone(), &SimDisk::new(), 1 << 20);
        let (_, kept) = one_stored(&lake).await;
        let content = lake.fetch(&kept.file).await.expect("is there");
        lake.put(&kept.file, content, Some("STANDARD_IA")).await.expect("is taken");
        lake.write("default/rollups_1h/metadata/v1.metadata.json", "{}".into())
            .await
            .expect("is taken");
        let mut classes = BTreeMap::new();
        for name in [kept.file.name.as_str(), "default/rollups_1h/metadata/v1.metadata.json"] {
            let found = inner.get(&format!("cluster/{name}").into()).await.expect("is there");
            classes.insert(
                name.ends_with(".json"),
                found.attributes.get(&Attribute::StorageClass).map(|class| class.to_string()),
            );
        }
        assert_eq!(
            classes,
            BTreeMap::from([(false, Some("STANDARD_IA".to_owned())), (true, None)])
        );
    });
}

#[test]
fn a_listing_contains_the_files_of_a_shard() {
    block_on(async {
        let lake = lake(Arc::new(InMemory::new()), &SimDisk::new(), 1 << 20);
        let (shard, _) = one_stored(&lake).await;
        let mut named: Vec<String> =
            shard.state.history_files().iter().map(|kept| kept.file.name.clone()).collect();
        let mut listed = lake.list(SHARD).await.expect("lists");
        named.sort_unstable();
        listed.sort_unstable();
        assert_eq!((listed, lake.list(ShardId(30)).await.expect("lists")), (named, Vec::new()));

        let last = format!("z/{}-1.parquet", SHARD.0);
        for name in [last.clone(), format!("z{last}")] {
            lake.write(&name, Vec::new().into()).await.expect("writes");
        }
        let wanted = lake.list_where(SHARD, &|name| name.starts_with('z'), 1).await;
        assert_eq!(wanted.expect("lists"), [last], "other files do not count towards the limit");
    });
}

#[test]
fn invalid_files_are_refused() {
    let good = {
        let mut shard = Shard::new();
        let event = Event {
            time_ms: T0,
            metric: 0,
            country: Some(1),
            user: 1,
            value: Some(3.0),
            weight: WEIGHT_ONE,
        };
        shard.apply(&encode_batches(T0, &[batch(&[event], 0)]));
        shard.run_maintenance(T0 + 2 * HOUR_MS);
        write_leaving(&shard.state.leaving(0).expect("it is closed"), SHARD)
            .expect("writes")
            .swap_remove(0)
            .bytes
    };
    assert!(crate::read::ParquetHistory::open("good", good.clone().into()).is_ok());
    for cut in [0, 4, good.len() / 2, good.len() - 1] {
        assert!(
            crate::read::ParquetHistory::open("cut", good[..cut].to_vec().into()).is_err(),
            "{cut}"
        );
    }
}

fn golden_shard() -> Shard {
    let event = |n: u32| Event {
        time_ms: T0 + i64::from(n % 90) * 60_000 + 7,
        metric: (n % 3) as u8,
        country: (!n.is_multiple_of(4)).then_some((n % 4) as u8),
        user: n % 300,
        value: (!n.is_multiple_of(5)).then(|| f64::from(n % 50) - 3.0),
        weight: if n.is_multiple_of(40) { 2_500_000 } else { WEIGHT_ONE },
    };
    let mut shard = Shard::new();
    // So many users in one minute that they are stored as HyperLogLog registers.
    let crowd = (0..5_000).map(|n| Event { time_ms: T0, metric: 1, user: 1_000 + n, ..event(1) });
    shard.apply(&encode_batches(
        T0,
        &[batch(&(0..2_000).map(event).chain(crowd).collect::<Vec<_>>(), 0)],
    ));
    shard.run_maintenance(T0 + 3 * HOUR_MS);
    shard
}

/// Files written by every build since version 1 must stay readable. Never edit the golden file; add
/// another one for a new version.
#[test]
fn a_file_of_version_1_is_still_read() {
    let leaving = golden_shard().state.leaving(0).expect("its hours are closed");
    if std::env::var_os("TALLYMESH_WRITE_GOLDEN").is_some() {
        let written = write_leaving(&leaving, SHARD).expect("writes").swap_remove(0);
        std::fs::write(
            concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/rollups-v1.parquet"),
            written.bytes,
        )
        .expect("write");
    }
    let golden = std::fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/rollups-v1.parquet"))
        .expect("golden");
    let file = crate::read::ParquetHistory::open("golden", golden.into()).expect("golden");
    let place = |key: &[u8], row: &WindowRow| {
        (
            (vec![Some(String::from_utf8_lossy(key).into_owned())], (row.start_ms - T0) as u32),
            row.values.clone(),
        )
    };
    let (mut read, mut right) = (Cells::new(), Cells::new());
    let each = file.read(i64::MIN..i64::MAX, EVERYTHING, &|_| true, &mut |row| {
        read.extend([place(file.keys().bytes(row.key).expect("a key"), &row)]);
        Ok(())
    });
    each.expect("golden");
    let made = leaving.files().expect("known keys");
    for of in &made.files {
        right.extend(made.rows(of).map(|row| place(of.keys.bytes(row.key).expect("a key"), &row)));
    }
    assert_same(&read, &right);
}

#[test]
fn a_store_remembers_who_signed_it_last() {
    block_on(async {
        let store = lake(Arc::new(InMemory::new()), &SimDisk::new(), 1 << 20);
        assert_eq!(store.signed_by(1).await.expect("read"), None);
        let mut before = Vec::new();
        for run in [7, 7, 8, 8] {
            before.push(store.sign(1, run).await.expect("signed"));
        }
        assert_eq!(before, [None, Some(7), Some(7), Some(8)], "what was there before");
        assert_eq!(
            (store.signed_by(1).await.expect("read"), store.signed_by(2).await.expect("read")),
            (Some(8), None)
        );
    });
}

/// Checks nothing; it prints the size of a minute row by column, for a sparse day where most
/// windows have one or two events. Run it with `cargo test -p tallymesh-lake -- --ignored
/// --nocapture`.
#[test]
#[ignore = "a measurement"]
fn what_a_row_costs() {
    let mut seed = 7u64;
    let mut random = |below: u64| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) % below
    };
    let mut shard = Shard::new();
    for first in (0..300_000u64).step_by(10_000) {
        let mut events: Vec<Event> = Vec::new();
        for _ in 0..10_000 {
            // A few metrics and countries have most of the events.
            let mut few = |below: u64| (random(below) * random(below) / below) as u8;
            let (metric, country) = (few(40), few(240));
            let value = (random(10) < 3).then(|| (random(100) * random(100)) as f64 / 100.0);
            let (time_ms, user) = (T0 + random(DAY_MS as u64) as i64, random(120_000) as u32);
            events.push(Event {
                time_ms,
                metric: 3 + metric,
                country: Some(country),
                user,
                value,
                weight: WEIGHT_ONE,
            });
        }
        shard.apply(&encode_batches(T0, &[batch(&events, first)]));
    }
    shard.run_maintenance(T0 + 2 * DAY_MS);
    let (mut rows, mut events, mut bytes) = ([0; 3], [0; 3], [0; 3]);
    let mut columns: BTreeMap<String, i64> = BTreeMap::new();
    while let Some(leaving) = shard.state.leaving(0) {
        let written = write_leaving(&leaving, SHARD).expect("writes");
        for Written { bytes: content, file } in &written {
            let grain = file.grain as usize;
            (rows[grain], events[grain], bytes[grain]) = (
                rows[grain] + file.windows,
                events[grain] + file.events,
                bytes[grain] + file.bytes,
            );
            if file.grain == Grain::Minute {
                for (name, size) in
                    crate::read::column_bytes(content.clone().into()).expect("own file")
                {
                    *columns.entry(name).or_default() += size;
                }
            }
        }
        let (contents, files): (Vec<_>, Vec<_>) =
            written.into_iter().map(|Written { bytes, file }| (bytes, file)).unzip();
        apply(&mut shard, T0, &leaving.entry(files), &contents);
    }
    for grain in Grain::ALL {
        let at = grain as usize;
        println!(
            "{}: {} rows of {} events, {:.2} bytes each",
            grain.as_str(),
            rows[at],
            events[at],
            bytes[at] as f64 / rows[at] as f64
        );
    }
    for (name, size) in columns {
        println!("  {name}: {:.2}", size as f64 / rows[0] as f64);
    }
}
