//! A randomised test that each event is counted once, although nodes and shards learn of changes at
//! different times, batches are delayed and clients retry. It uses the real encoder, shard state,
//! cluster state and engine.

mod engine;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rkyv::util::AlignedVec;
use tallymesh_cluster::meta::settings::{IntakeSettings, SettingsChange};
use tallymesh_cluster::meta::{MetaCommand, MetaState, Placement};
use tallymesh_protocol::command::{encode_batches, encode_configure};
use tallymesh_protocol::definition::DefinitionSet;
use tallymesh_protocol::encode::{AcceptedTimes, BatchEncoder, GeneratedIds};
use tallymesh_protocol::event::Event;
use tallymesh_protocol::hash::{IdentityKeys, ShardId};
use tallymesh_protocol::hot::{CLIENT_AHEAD_MS, HotSettings};
use tallymesh_protocol::shard_settings::ShardSettings;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::DAY_MS;
use tallymesh_storage::shard::{ShardOptions, ShardState, initial_settings};

use super::engine::Engine;
use super::load::Seen;

const SHARDS: u16 = 4;
const NODES: usize = 3;
const TOLERANCE_MS: u64 = 1_000;
const BEGAN_MS: i64 = 1_767_225_600_000;
const STEPS: usize = 3_000;
const SEEDS: u64 = 24;

/// An event as its client created it.
#[derive(Clone, Copy)]
struct Made {
    id: u64,
    said_ms: i64,
    /// Error of the client's clock, which the client reports.
    ahead_ms: i64,
}

struct World {
    random: StdRng,
    now_ms: i64,
    /// All states of the cluster, oldest first.
    decided: Vec<MetaState>,
    /// The newest state that each node knows, and the error of its clock.
    heard: [usize; NODES],
    clocks_ms: [i64; NODES],
    shards: Vec<(ShardState, u64)>,
    /// A shard or node learns of changes once in this many steps, on average. Some of them learn
    /// very rarely.
    follows: [u32; SHARDS as usize],
    hears: [u32; NODES],
    made: Vec<Made>,
    on_their_way: Vec<(Made, ShardId, AlignedVec<16>)>,
    /// The shards that counted each event.
    counted: BTreeMap<u64, Vec<u16>>,
    engine: Engine,
    /// If set, the engine does not wait for the shards to agree.
    is_hasty: bool,
}

fn asked(shards: u16) -> IntakeSettings {
    let hot_events =
        HotSettings { automatic: false, shards: BTreeMap::from([("view".to_owned(), shards)]) };
    IntakeSettings {
        future_tolerance_ms: TOLERANCE_MS,
        hot_events: Arc::new(hot_events),
        ..IntakeSettings::default()
    }
}

impl World {
    fn new(seed: u64, is_hasty: bool) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let settings = ShardSettings { definitions_version: 1, ..initial_settings() };
        let placement = vec![Placement::default(); usize::from(SHARDS)];
        let state = MetaState {
            settings: Some(settings.clone()),
            intake: asked(1),
            placement,
            ..MetaState::default()
        };
        let shard = |_| {
            let mut shard = ShardState::new(ShardOptions { dedup_memory_bytes_max: 1 << 20 });
            shard.apply(1, &encode_configure(BEGAN_MS, &settings)).expect("settings");
            (shard, 1)
        };
        let mut pace = || if random.random_bool(0.2) { 2_000 } else { 5 };
        let (follows, hears) = (std::array::from_fn(|_| pace()), std::array::from_fn(|_| pace()));
        Self {
            now_ms: BEGAN_MS,
            decided: vec![state],
            heard: [0; NODES],
            clocks_ms: std::array::from_fn(|_| random.random_range(-2_000..2_000)),
            shards: (0..SHARDS).map(shard).collect(),
            follows,
            hears,
            made: Vec::new(),
            on_their_way: Vec::new(),
            counted: BTreeMap::new(),
            engine: Engine::default(),
            is_hasty,
            random,
        }
    }

    fn newest(&self) -> &MetaState {
        self.decided.last().expect("the first")
    }

    fn decide(&mut self, command: MetaCommand) {
        let mut state = self.newest().clone();
        if state.apply(command).is_ok() {
            self.decided.push(state);
        }
    }

    fn make(&mut self) -> Made {
        let ahead_ms = if self.random.random_bool(0.2) {
            self.random.random_range(-4_000_000..4_000_000)
        } else {
            0
        };
        // A client with a small error does not report it.
        let ahead_ms = if i64::abs(ahead_ms) < CLIENT_AHEAD_MS { 0 } else { ahead_ms };
        let made = Made { id: self.made.len() as u64, said_ms: self.now_ms + ahead_ms, ahead_ms };
        self.made.push(made);
        made
    }

    /// Encodes an event on a node, with the state that the node knows.
    fn send(&mut self, made: Made, node: usize) {
        let state = &self.decided[self.heard[node]];
        let definitions =
            DefinitionSet::compile(state.definitions_version(), Vec::new()).expect("none");
        let now_ms = self.now_ms + self.clocks_ms[node];
        let accepted_times = AcceptedTimes {
            now_ms,
            future_tolerance_ms: TOLERANCE_MS as i64,
            retention_day_ms: None,
            dedup_horizon_ms: DAY_MS,
        };
        let keys = IdentityKeys::new([7; 16]);
        let mut encoder = BatchEncoder::new(
            SHARDS,
            Tenant::default(),
            definitions.into(),
            keys,
            accepted_times,
            GeneratedIds::Random(1),
        );
        encoder.widen(&state.hot, None);
        let event = Event {
            event_id: Some(made.id.to_string().into()),
            name: "view".into(),
            timestamp_ms: Some(made.said_ms - made.ahead_ms),
            source: Some(if made.id.is_multiple_of(2) { "web" } else { "app" }.into()),
            raw: "{}",
            ..Event::default()
        };
        // An event from the future is rejected, and the client retries later.
        if encoder.push_said(0, &event, Some(made.said_ms)).is_ok() {
            self.on_their_way.extend(
                encoder.finish().parts.into_iter().map(|(shard, batch)| (made, shard, batch)),
            );
        }
    }

    fn arrive(&mut self, at: usize) {
        let (made, shard, batch) = self.on_their_way.swap_remove(at);
        let (state, index) = &mut self.shards[usize::from(shard.0)];
        *index += 1;
        let applied = state.apply(*index, &encode_batches(self.now_ms, &[batch])).expect("applies");
        if applied.parts[0].as_ref().is_ok_and(|counts| counts.counted > 0) {
            self.counted.entry(made.id).or_default().push(shard.0);
        }
    }

    fn follow(&mut self, shard: usize) {
        let wanted = self.newest().settings.clone().expect("settings");
        let (state, index) = &mut self.shards[shard];
        if *state.settings() != wanted {
            *index += 1;
            state.apply(*index, &encode_configure(self.now_ms, &wanted)).expect("settings");
        }
    }

    fn look(&mut self) {
        if self.random.random_bool(0.1) {
            // Another node becomes leader of the metadata group.
            self.engine = Engine::default();
        }
        let agreed =
            self.shards.iter().map(|(shard, _)| shard.settings().definitions_version).min();
        let agreed = if self.is_hasty {
            Some(u64::MAX)
        } else {
            agreed.filter(|_| self.random.random_bool(0.9))
        };
        if let Some(command) = self.engine.step(
            self.decided.last().expect("the first"),
            &Seen { agreed, load: None },
            self.now_ms,
        ) {
            self.decide(command);
        }
    }

    fn step(&mut self) {
        let node = self.random.random_range(0..NODES);
        for shard in 0..usize::from(SHARDS) {
            if self.random.random_ratio(1, self.follows[shard]) {
                self.follow(shard);
            }
        }
        for node in 0..NODES {
            if self.random.random_ratio(1, self.hears[node]) {
                self.heard[node] = self.random.random_range(self.heard[node]..self.decided.len());
            }
        }
        match self.random.random_range(0..10) {
            0 => self.now_ms += self.random.random_range(0..8_000),
            1..4 => {
                let made = self.make();
                self.send(made, node);
            }
            // Mostly repeats recent events.
            4..6 if !self.made.is_empty() => {
                let back = self.random.random_range(0..self.made.len().min(60));
                self.send(self.made[self.made.len() - 1 - back], node);
            }
            6..9 if !self.on_their_way.is_empty() => {
                let at = self.random.random_range(0..self.on_their_way.len());
                self.arrive(at);
            }
            _ => self.look(),
        }
    }

    /// Ends all delays, and lets every client retry until it gets an answer.
    fn heal(&mut self) {
        self.now_ms += DAY_MS / 24;
        for round in 0..2 {
            (0..usize::from(SHARDS)).for_each(|shard| self.follow(shard));
            self.look();
            self.heard = [self.decided.len() - 1; NODES];
            (0..usize::from(SHARDS)).for_each(|shard| self.follow(shard));
            for made in self.made.clone() {
                self.send(made, round % NODES);
            }
            while !self.on_their_way.is_empty() {
                self.arrive(0);
            }
        }
    }

    /// Runs one seed. Returns the number of events that were not counted exactly once, and the
    /// number of shards that counted any.
    fn run(mut self) -> (usize, usize) {
        for step in 0..STEPS {
            if let Some(shards) = [(STEPS / 10, 2), (STEPS / 2, 4)]
                .into_iter()
                .find(|(at, _)| *at == step)
                .map(|(_, shards)| shards)
            {
                self.decide(MetaCommand::Set(SettingsChange {
                    intake: Some(asked(shards)),
                    ..SettingsChange::default()
                }));
            }
            self.step();
        }
        self.heal();
        let wrong = self
            .made
            .iter()
            .filter(|made| self.counted.get(&made.id).map_or(0, Vec::len) != 1)
            .count();
        let by: BTreeSet<u16> = self.counted.values().flatten().copied().collect();
        (wrong, by.len())
    }
}

#[test]
fn every_event_is_counted_once_while_widths_change() {
    let runs: Vec<(usize, usize)> = (0..SEEDS).map(|seed| World::new(seed, false).run()).collect();
    let wrong: Vec<u64> = (0..SEEDS).filter(|seed| runs[*seed as usize].0 > 0).collect();
    assert!(wrong.is_empty(), "seeds {wrong:?}: {runs:?}");
    // Normally the two home keys use at most two shards, so more shards mean that the name was
    // spread.
    let widened = runs.iter().filter(|(_, shards)| *shards > 2).count();
    assert!(widened > SEEDS as usize / 4, "{runs:?}");
}

#[test]
fn without_agreement_of_all_shards_some_events_would_count_twice() {
    assert!(
        (0..SEEDS).any(|seed| World::new(seed, true).run().0 > 0),
        "the test above could not fail"
    );
}
