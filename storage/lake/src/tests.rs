//! Compares shards whose windows are moved to real files, in an object store that fails, with
//! shards that keep everything in memory. This file has what the tests share.

mod answers;
mod buckets;
mod downloads;
mod expiry;
mod faults;
mod format;
mod leaving;
mod rebuild;
mod replay;
mod rows;
mod steps;
mod store;
mod tables;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use object_store::memory::InMemory;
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
use tallymesh_storage::shard::{Openers, ShardOptions, ShardState};
use tallymesh_storage::windows::{KeptFile, OpenHistory, WindowRow};

use crate::store::Lake;
use crate::windows::OpenFiles;
use crate::windows::merge::merge;
use crate::windows::write::{Written, write_leaving};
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
    let mut prepared = shard.state.prepare(query);
    for _ in 0..100 {
        let windows = &|kept: &KeptFile| open_here(&open, lake, kept);
        prepared.read(Openers { windows, ..Openers::NONE }, &|| false).expect("reads");
        if prepared.remaining().files().is_empty() {
            return prepared.finish().expect("answers");
        }
        for kept in prepared.remaining().files() {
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

async fn compare(left: &Shard, kept: &Shard, lake: &Lake) {
    for grain in Grain::ALL {
        for (metric, group_by) in [
            (MetricSelector::All, vec![]),
            (MetricSelector::All, vec![DimensionRef::EventName, DimensionRef::Index(2)]),
            (MetricSelector::Event("metric1".into()), vec![DimensionRef::Index(2)]),
            (MetricSelector::Defined("metric2".into()), vec![]),
        ] {
            for wants in [
                Wants::ALL,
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
