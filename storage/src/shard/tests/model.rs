//! The expected answers of a shard, computed in the simplest way from a list of all counted events.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use tallymesh_protocol::event::Event as Said;
use tallymesh_protocol::event::raw::RawColumns;
use tallymesh_protocol::filter::{self, Filter, Likeness, Pattern};
use tallymesh_protocol::hash::{event_hash, text_hash};
use tallymesh_protocol::query::GroupKey;
use tallymesh_protocol::query::answer::PartialAnswer;
use tallymesh_protocol::query::events::{EventRecord, Place, ShardEventsQuery};
use tallymesh_protocol::weight::{WEIGHT_ONE, events_of};

use super::*;

pub const BASE_MS: i64 = 1_700_006_400_000;
pub const HORIZON_MS: u64 = 3_600_000;

#[derive(Clone, Debug, PartialEq)]
pub struct Event {
    pub id: u64,
    pub name: u8,
    /// In the third dimension, 0 stands for null and any other number for a text.
    pub dimensions: [u8; 3],
    pub time_ms: i64,
    /// The user number, or 0 if the event has no user.
    pub user: u8,
    pub value: Option<f64>,
    /// The event's weight, in millionths.
    pub weight: u64,
    /// Dimension and value of a row in the defined metric `amounts`.
    pub derived: Option<(u8, Option<f64>)>,
}

impl Event {
    fn home(&self) -> Vec<u8> {
        let mut key = Vec::new();
        let texts = self.texts();
        encode_key(
            &mut key,
            MetricKind::Default,
            "default",
            &format!("event{}", self.name),
            texts.iter().map(|t| t.as_deref()),
        );
        key
    }

    pub fn texts(&self) -> [Option<String>; 3] {
        let [a, b, c] = self.dimensions;
        [Some(format!("v{a}")), Some(format!("v{b}")), (c > 0).then(|| format!("v{c}"))]
    }

    pub fn hash(&self) -> u128 {
        event_hash(key_hash(&self.home()), &self.id.to_le_bytes())
    }

    pub fn user_hash(&self) -> u64 {
        if self.user == 0 { 0 } else { text_hash(&[self.user]) }
    }
}

pub fn amounts_key(dimension: u8) -> Vec<u8> {
    let mut key = Vec::new();
    encode_key(
        &mut key,
        MetricKind::Defined,
        "default",
        "amounts",
        [Some(format!("v{dimension}").as_str())],
    );
    key
}

/// An encoded batch that includes the raw events.
pub fn encode(events: &[Event], definitions_version: u64) -> rkyv::util::AlignedVec<16> {
    let mut batch = ShardBatch { definitions_version, ..ShardBatch::default() };
    let mut dictionary: HashMap<Vec<u8>, u32> = HashMap::new();
    let mut index = |batch: &mut ShardBatch, key: Vec<u8>| {
        let next = dictionary.len() as u32;
        *dictionary.entry(key).or_insert_with_key(|key| {
            batch.key_hashes.push(key_hash(key));
            batch.key_bytes.extend_from_slice(key);
            batch.key_ends.push(batch.key_bytes.len() as u32);
            next
        })
    };
    let mut raw = RawColumns::default();
    for (i, event) in events.iter().enumerate() {
        let said = format!("{{\"n\":{}}}", event.id);
        let said = Said {
            event_id: Some(event.id.to_string().into()),
            properties: Some(&said),
            ..Said::default()
        };
        raw.push(&said, true);
        let key = index(&mut batch, event.home());
        batch.keys.push(key);
        batch.times.push(event.time_ms);
        batch.ids.push(event.hash());
        batch.users.push(event.user_hash());
        batch.sessions.push(event.user_hash() >> 1);
        batch.values.push(event.value.unwrap_or(f64::NAN));
        batch.weights.push(event.weight);
        if let Some((dimension, value)) = event.derived {
            let key = index(&mut batch, amounts_key(dimension));
            batch.derived_events.push(i as u32);
            batch.derived_keys.push(key);
            batch.derived_values.push(value.unwrap_or(f64::NAN));
        }
    }
    if batch.weights.iter().all(|weight| *weight == WEIGHT_ONE) {
        batch.weights.clear();
    }
    batch.encode_with(&raw)
}

/// A query for all events.
pub fn every_raw() -> ShardEventsQuery {
    let before = Place { time_ms: BASE_MS + 1_000 * DAY_MS, shard: 0, number: 0 };
    ShardEventsQuery {
        tenant: "default".to_owned(),
        names: None,
        filters: Vec::new(),
        user: None,
        search: None,
        from_ms: 0,
        before,
        limit: 700,
    }
}

/// All raw events of a shard, newest first, collected page by page.
pub fn raw_events(state: &ShardState) -> Vec<(i64, u64, EventRecord)> {
    let mut asked = every_raw();
    let mut all = Vec::new();
    loop {
        let Ok(found) =
            state.pin_raw(&asked).find(&asked, 0, &mut Default::default(), &|_| None, &|| false)
        else {
            panic!("they are all here")
        };
        all.extend(
            found.events.into_iter().map(|event| (event.time_ms, event.number, event.record)),
        );
        match found.rest {
            Some((time_ms, number)) => asked.before = Place { time_ms, shard: 0, number },
            None => return all,
        }
    }
}

#[derive(Clone, Debug)]
pub enum Step {
    /// The parts of one log entry.
    Batches(Vec<Vec<Event>>),
    Advance(i64),
    Tick,
    Save,
    SaveUnmarked,
    Reopen,
    Configure(u64),
}

fn an_event() -> impl Strategy<Value = Event> {
    let value = prop::option::of(prop_oneof![Just(0.0), -50.0..50.0f64, Just(1e9)]);
    let time = prop_oneof![8 => 0..4_000_000i64, 1 => 0..3 * DAY_MS];
    let weight = prop_oneof![9 => Just(WEIGHT_ONE), 1 => 1..5_000_000u64];
    (
        0..400u64,
        0..3u8,
        [0..2u8, 0..2u8, 0..3u8],
        time,
        0..30u8,
        value.clone(),
        prop::option::of((0..3u8, value)),
        weight,
    )
        .prop_map(|(id, name, dimensions, offset, user, value, derived, weight)| Event {
            id,
            name,
            dimensions,
            time_ms: BASE_MS + offset,
            user,
            value,
            weight,
            derived,
        })
}

pub fn steps() -> impl Strategy<Value = Vec<Step>> {
    let parts = prop::collection::vec(prop::collection::vec(an_event(), 0..60), 1..4);
    let step = prop_oneof![
        8 => parts.prop_map(Step::Batches),
        4 => prop_oneof![0..10_000i64, 0..2_000_000i64].prop_map(Step::Advance),
        2 => Just(Step::Tick),
        2 => Just(Step::Save),
        1 => Just(Step::SaveUnmarked),
        1 => Just(Step::Reopen),
        1 => (0..300_000u64).prop_map(Step::Configure),
    ];
    prop::collection::vec(step, 1..30)
        .prop_map(|steps| [vec![Step::Configure(60_000)], steps].concat())
}

/// Generates a random query over three days, each of which is read at a different grain.
pub fn query() -> impl Strategy<Value = ShardQuery> {
    let metric = prop_oneof![
        Just(MetricSelector::All),
        (0..4u8).prop_map(|n| MetricSelector::Event(format!("event{n}"))),
        Just(MetricSelector::Defined("amounts".into())),
    ];
    let dimension =
        prop_oneof![Just(DimensionRef::EventName), (0..4usize).prop_map(DimensionRef::Index)];
    let value = prop_oneof![
        Just(None),
        (0..3u8).prop_map(|n| Some(format!("v{n}"))),
        (0..3u8).prop_map(|n| Some(format!("event{n}"))),
    ];
    let like = prop::option::weighted(
        0.3,
        prop::sample::select(vec!["d*=V", "d*=(?i)ENT1|V2", "d^=v", "d$=1", "d:(?i)V0"]),
    );
    let filter = (dimension.clone(), any::<bool>(), prop::collection::vec(value, 1..3), like)
        .prop_map(|(dimension, negated, values, like)| {
            let like = like.and_then(|text| Filter::parse(text).expect("a filter").like);
            DimensionFilter { dimension, negated, values, like }
        });
    let grains = prop::collection::vec(
        prop_oneof![Just(Grain::Minute), Just(Grain::Hour), Just(Grain::Day)],
        3,
    );
    (
        metric,
        prop::collection::vec(dimension, 0..3),
        prop::collection::vec(filter, 0..3),
        grains,
        0..2u32,
    )
        .prop_map(|(metric, group_by, filters, grains, one_bucket)| {
            let start = Grain::Day.floor(BASE_MS);
            let slice = |(i, &grain): (usize, &Grain)| {
                let from_ms = start + i as i64 * DAY_MS;
                // Slices of finer grains may begin inside the day.
                let inset = if grain == Grain::Day { 0 } else { 2 * grain.ms() };
                Slice {
                    from_ms: from_ms + inset,
                    to_ms: from_ms + DAY_MS,
                    grain,
                    bucket: i as u32 * one_bucket,
                }
            };
            let plan =
                ScanPlan { slices: grains.iter().enumerate().map(slice).collect(), buckets: 3 };
            let wants = Wants::ALL;
            ShardQuery {
                tenant: "default".into(),
                metric,
                group_by,
                filters,
                plan,
                wants,
                cells_max: 100_000,
                apart: None,
                allows_gaps: false,
            }
        })
}

/// Whether a filter accepts a value.
fn is_meant(wanted: &DimensionFilter, value: Option<String>) -> bool {
    let Some(filter::Said { how, any_case, texts }) = wanted.like.as_ref().map(Pattern::said)
    else {
        return wanted.values.contains(&value);
    };
    let plain = |text: &str| if *any_case { text.to_lowercase() } else { text.to_owned() };
    let Some(value) = value.map(|value| plain(&value)) else { return false };
    texts.iter().map(|text| plain(text)).any(|text| match how {
        Likeness::Is => value == text,
        Likeness::Contains => value.contains(&text),
        Likeness::BeginsWith => value.starts_with(&text),
        Likeness::EndsWith => value.ends_with(&text),
        Likeness::Matches => unreachable!("none is made here"),
    })
}

#[derive(Default)]
pub struct Model {
    now_ms: i64,
    index: u64,
    arrived: HashMap<u128, i64>,
    counted: Vec<Event>,
    duplicates: u64,
}

#[derive(Debug, Default, PartialEq)]
struct Expected {
    count: u64,
    /// The total weight, in millionths.
    weight: u64,
    sum: f64,
    values: Vec<f64>,
    last: Option<(i64, u64, f64)>,
    users: BTreeSet<u64>,
    sessions: BTreeSet<u64>,
}

impl Model {
    /// All counted events, in the order of the log.
    pub fn counted(&self) -> &[Event] {
        &self.counted
    }

    /// Returns a copy of the model in which `change` has been applied to every event.
    pub fn as_if(&self, change: impl Fn(&Event) -> Event) -> Self {
        Self { counted: self.counted.iter().map(change).collect(), ..Self::default() }
    }

    fn log_time_ms(&self) -> i64 {
        BASE_MS + self.now_ms
    }

    /// The log entry of a step, if it has one.
    pub fn command(&mut self, step: &Step) -> Option<(u64, bytes::Bytes)> {
        let command = match step {
            Step::Batches(parts) => encode_batches(
                self.log_time_ms(),
                &parts.iter().map(|p| encode(p, 0)).collect::<Vec<_>>(),
            ),
            Step::Advance(ms) => {
                self.now_ms += ms;
                return None;
            }
            Step::Tick => encode_tick(self.log_time_ms()),
            Step::Configure(lateness_ms) => {
                let settings = ShardSettings {
                    lateness_ms: *lateness_ms,
                    dedup_horizon_ms: HORIZON_MS,
                    retention_raw_ms: None,
                    ..initial_settings()
                };
                encode_configure(self.log_time_ms(), &settings)
            }
            Step::Save | Step::SaveUnmarked | Step::Reopen => return None,
        };
        self.index += 1;
        Some((self.index, command))
    }

    /// Runs a step on the shard and checks the result.
    pub fn step(&mut self, state: &mut ShardState, files: &ShardFiles, step: &Step) {
        if let Some((index, command)) = self.command(step) {
            let applied = state.apply(index, &command).expect("applies");
            if let Step::Batches(parts) = step {
                let expected: Vec<Result<AppendOutcome, PartError>> = parts
                    .iter()
                    .map(|part| Ok(AppendOutcome { index, ..self.count(part) }))
                    .collect();
                assert_eq!(applied.parts, expected);
            }
        }
        store(state, files, step);
        let counters = state.stats().counters;
        assert_eq!(
            (counters.events, counters.duplicates),
            (self.counted.len() as u64, self.duplicates)
        );
    }

    fn count(&mut self, part: &[Event]) -> AppendOutcome {
        let mut outcome = AppendOutcome::default();
        let now = self.log_time_ms();
        for event in part {
            let arrived = self.arrived.get(&event.hash());
            if arrived
                .is_some_and(|arrived| now / 1_000 - arrived / 1_000 <= HORIZON_MS as i64 / 1_000)
            {
                outcome.duplicates += 1;
            } else {
                self.arrived.insert(event.hash(), now);
                self.counted.push(event.clone());
                outcome.counted += 1;
            }
        }
        self.duplicates += u64::from(outcome.duplicates);
        outcome
    }

    fn expected(&self, query: &ShardQuery) -> BTreeMap<(GroupKey, u32), Expected> {
        let mut cells: BTreeMap<(GroupKey, u32), Expected> = BTreeMap::new();
        for event in &self.counted {
            let name = format!("event{}", event.name);
            let (texts, metric, value) = match (&query.metric, event.derived) {
                (MetricSelector::All, _) => (event.texts().to_vec(), name, event.value),
                (MetricSelector::Event(wanted), _) if *wanted == name => {
                    (event.texts().to_vec(), name, event.value)
                }
                (MetricSelector::Defined(_), Some((d, value))) => {
                    (vec![Some(format!("v{d}"))], "amounts".to_owned(), value)
                }
                _ => continue,
            };
            let read = |d: &DimensionRef| match d {
                DimensionRef::EventName => Some(metric.clone()),
                DimensionRef::Index(i) => texts.get(*i).cloned().flatten(),
            };
            if !query.filters.iter().all(|f| is_meant(f, read(&f.dimension)) != f.negated) {
                continue;
            }
            let Some(slice) =
                query.plan.slices.iter().find(|s| (s.from_ms..s.to_ms).contains(&event.time_ms))
            else {
                continue;
            };
            let cell =
                cells.entry((query.group_by.iter().map(read).collect(), slice.bucket)).or_default();
            cell.count += 1;
            cell.weight += event.weight;
            if let Some(value) = value {
                cell.values.push(value);
                cell.sum += value * (event.weight as f64 / 1e6);
                let last = (event.time_ms, event.hash() as u64, value);
                if cell.last.is_none_or(|l| (last.0, last.1) > (l.0, l.1)) {
                    cell.last = Some(last);
                }
            }
            cell.users.extend((event.user > 0).then(|| event.user_hash()));
            cell.sessions.extend((event.user > 0).then(|| event.user_hash() >> 1));
        }
        cells
    }

    /// Checks that every counted event is stored exactly once, as it was sent.
    pub fn check_raw(&self, state: &ShardState) {
        let found = raw_events(state);
        assert!(
            found.is_sorted_by(|one, next| (one.0, one.1) > (next.0, next.1)),
            "the newest first"
        );
        let mut expected: Vec<_> = self
            .counted
            .iter()
            .map(|event| (event.time_ms, event.id, event.name, event.texts(), event.value))
            .collect();
        let mut found: Vec<_> = found
            .into_iter()
            .map(|(time_ms, _, record)| {
                let id = record.event_id.and_then(|id| id.parse::<u64>().ok()).expect("its id");
                assert_eq!(
                    record.properties.map(|properties| properties.get().to_owned()),
                    Some(format!("{{\"n\":{id}}}"))
                );
                let name =
                    record.event.trim_start_matches("event").parse::<u8>().expect("its name");
                (
                    time_ms,
                    id,
                    name,
                    [record.source, record.device_type, record.country_code],
                    record.value,
                )
            })
            .collect();
        expected.sort_by(|one, other| one.partial_cmp(other).expect("no NaN"));
        found.sort_by(|one, other| one.partial_cmp(other).expect("no NaN"));
        assert_eq!(found, expected);
    }

    /// Applies an entry without events.
    pub fn apply(&mut self, state: &mut ShardState, command: impl FnOnce(i64) -> bytes::Bytes) {
        self.index += 1;
        state.apply(self.index, &command(self.log_time_ms())).expect("applies");
    }

    pub fn check_query(&self, state: &ShardState, query: &ShardQuery) {
        self.check_answer(&state.query(query).expect("answers"), query);
    }

    pub fn check_answer(&self, answer: &PartialAnswer, query: &ShardQuery) {
        let mut expected = self.expected(query);
        for cell in &answer.cells {
            let group = answer.groups[cell.group as usize].clone();
            let wanted = expected.remove(&(group, cell.bucket)).unwrap_or_default();
            let got = &cell.values;
            assert_eq!(
                (got.count, got.value_count),
                (wanted.count, wanted.values.len() as u64),
                "{cell:?}"
            );
            assert_eq!(got.weight(), events_of(wanted.weight.into()), "{cell:?}");
            // Weights are at most 5.
            let scale: f64 = 5.0 * wanted.values.iter().map(|v| v.abs()).sum::<f64>().max(1.0);
            assert!(
                (got.sum - wanted.sum).abs() <= 1e-9 * scale,
                "{} is not {}",
                got.sum,
                wanted.sum
            );
            assert_eq!(got.min, wanted.values.iter().copied().fold(f64::INFINITY, f64::min));
            assert_eq!(got.max, wanted.values.iter().copied().fold(f64::NEG_INFINITY, f64::max));
            assert_eq!(got.last.map(|l| (l.time_ms, l.id, l.value)), wanted.last);
            assert_eq!(got.users.estimate(), wanted.users.len() as f64);
            assert_eq!(got.sessions.estimate(), wanted.sessions.len() as f64);
            assert!(got.extra.is_some() || got.quantiles.count() == got.value_count);
        }
        assert!(expected.is_empty(), "missing: {expected:?}");
    }
}

/// Runs a step that only concerns the replica's own storage, not the log.
pub fn store(state: &mut ShardState, files: &ShardFiles, step: &Step) {
    match step {
        Step::Save => {
            let saved = state.save_plan().write(files, b"saved").expect("saves");
            state.mark_saved(&saved);
        }
        Step::SaveUnmarked => {
            // The replica dies after writing, and must be able to load what was written.
            let before = state.checksum();
            state.save_plan().write(files, b"unmarked").expect("saves");
            *state = ShardState::open(files, OPTIONS).expect("opens").expect("was saved").0;
            assert_eq!(state.checksum(), before);
        }
        Step::Reopen => {
            let before = state.checksum();
            let saved = state.save_plan().write(files, b"reopened").expect("saves");
            state.mark_saved(&saved);
            *state = ShardState::open(files, OPTIONS).expect("opens").expect("was saved").0;
            assert_eq!(state.checksum(), before);
        }
        _ => {}
    }
}
