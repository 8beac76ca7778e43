//! Some shards with two replicas each, and what nodes do with them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tallymesh_journeys::{Row, Tally, person_of};
use tallymesh_protocol::command::{
    encode_batches, encode_configure, encode_history, encode_replay, encode_tick,
};
use tallymesh_protocol::definition::DefinitionSet;
use tallymesh_protocol::encode::{AcceptedTimes, BatchEncoder, GeneratedIds};
use tallymesh_protocol::event::Event;
use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::parcel::{Envelope, Erased, Message, Parcel};
use tallymesh_protocol::query::journeys::{
    GatheredRows, Others, Pattern, ShardRowsQuery, StoredAnswers, StoredRows,
};
use tallymesh_protocol::query::request::Partial;
use tallymesh_protocol::replay::deleted::{DeletedEvents, Numbers};
use tallymesh_protocol::replay::{Days, ReplayEntry, ReplayOf, ReplayStep};
use tallymesh_protocol::retention::{FOREVER, OwnRetention, OwnTimes, Times};
use tallymesh_protocol::shard_settings::{JourneySettings, ShardSettings};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::DAY_MS;

use super::oracle::{Ask, ByPerson, Happened};
use crate::disk::SimDisk;
use crate::files::ShardFiles;
use crate::journeys::{FileNumbers, SealedParcel};
use crate::shard::tests::model::BASE_MS;
use crate::shard::tests::{OPTIONS, counts_of, simulated};
use crate::shard::{SavedShard, ShardSave, ShardState, initial_settings};

pub const TENANTS: [&str; 2] = ["default", "acme"];

/// Both tenants have the same keys, so that their people have the same numbers.
pub fn keys() -> IdentityKeys {
    IdentityKeys::new([7; 16])
}

/// The number of a person, whose id says what kind it is.
pub fn number_of(id: &str) -> u64 {
    person_of(match id.trim_end_matches(|one: char| one.is_ascii_digit()) {
        "user" => keys().user(id),
        "device" => keys().anonymous(id),
        _ => keys().session(id),
    })
}

pub fn settings(journeys: Option<JourneySettings>) -> ShardSettings {
    ShardSettings {
        journeys,
        definitions_version: 1,
        retention_raw_ms: None,
        dedup_horizon_ms: 1_000 * DAY_MS as u64,
        ..initial_settings()
    }
}

enum Saving {
    Idle,
    Planned(Box<ShardSave>),
    Written(Box<SavedShard>),
}

pub struct Replica {
    pub state: ShardState,
    pub disk: SimDisk,
    pub files: ShardFiles,
    saving: Saving,
    log: Vec<Bytes>,
}

impl Replica {
    fn new() -> Self {
        let ((disk, files), state) = (simulated(), ShardState::new(OPTIONS));
        Self { state, disk, files, saving: Saving::Idle, log: Vec::new() }
    }

    /// Takes the next of the three steps of a snapshot. Entries may be applied between them.
    pub fn save_further(&mut self) {
        self.saving = match std::mem::replace(&mut self.saving, Saving::Idle) {
            Saving::Idle => Saving::Planned(self.state.save_plan().into()),
            Saving::Planned(plan) => {
                Saving::Written(plan.write(&self.files, b"").expect("saves").into())
            }
            Saving::Written(saved) => {
                drop(self.state.mark_saved(&saved));
                Saving::Idle
            }
        };
    }

    /// Writes a snapshot of the present state.
    pub fn save(&mut self) {
        while !matches!(self.saving, Saving::Idle) {
            self.save_further();
        }
        (0..3).for_each(|_| self.save_further());
    }

    /// Loads the last snapshot, and applies the log after it.
    pub fn restart(&mut self) {
        self.saving = Saving::Idle;
        let opened = ShardState::open(&self.files, OPTIONS).expect("opens");
        self.state = opened.map_or_else(|| ShardState::new(OPTIONS), |(state, _)| state);
        for (index, entry) in (1..).zip(&self.log).skip(self.state.applied_index() as usize) {
            self.state.apply(index, entry).expect("applies");
        }
    }

    /// Loses all entries since the last snapshot, as in a recovery.
    pub fn fall_back(&mut self) {
        let log = std::mem::take(&mut self.log);
        self.restart();
        self.log = log[..self.state.applied_index() as usize].to_vec();
    }
}

/// An order to delete events: those of one user or device, or else those with every n-th id.
#[derive(Clone)]
pub struct Deletion {
    pub number: u64,
    pub tenant: &'static str,
    pub erased: Option<String>,
    pub every: u64,
}

impl Deletion {
    pub fn takes(&self, event: &Happened) -> bool {
        self.takes_of(event.tenant, event.id, [event.user.as_deref(), event.device.as_deref()])
    }

    fn takes_of(&self, tenant: &str, id: u64, people: [Option<&str>; 2]) -> bool {
        let erased = self.erased.as_deref();
        tenant == self.tenant
            && erased.map_or(id.is_multiple_of(self.every), |one| people.contains(&Some(one)))
    }
}

pub struct Fleet {
    shards: Vec<[Replica; 2]>,
    definitions: Arc<DefinitionSet>,
    pub now_ms: i64,
}

impl Fleet {
    pub fn new(shards: usize, settings: &ShardSettings) -> Self {
        let mut fleet = Self {
            shards: (0..shards).map(|_| [Replica::new(), Replica::new()]).collect(),
            definitions: Arc::new(DefinitionSet::compile(1, Vec::new()).expect("valid")),
            now_ms: BASE_MS,
        };
        (0..shards).for_each(|shard| fleet.configure(shard, settings));
        fleet
    }

    pub fn shards(&self) -> u16 {
        self.shards.len() as u16
    }

    pub fn state(&self, shard: usize) -> &ShardState {
        &self.shards[shard][0].state
    }

    pub fn copy(&mut self, shard: usize, at: usize) -> &mut Replica {
        &mut self.shards[shard][at]
    }

    /// Returns how many events or messages were counted, and how many were known.
    pub fn apply(&mut self, shard: usize, entry: &Bytes) -> Vec<(u32, u32)> {
        let [one, other] = self.shards[shard].each_mut().map(|copy| {
            copy.log.push(entry.clone());
            copy.state.apply(copy.state.applied_index() + 1, entry).expect("applies")
        });
        assert_eq!(one, other);
        counts_of(&one)
    }

    pub fn assert_replicas_agree(&self) {
        for [one, other] in &self.shards {
            assert_eq!(one.state.checksum(), other.state.checksum());
        }
    }

    pub fn configure(&mut self, shard: usize, settings: &ShardSettings) {
        self.apply(shard, &encode_configure(self.now_ms, settings));
    }

    /// Lets time pass in all shards.
    pub fn wait(&mut self, for_ms: i64) {
        self.now_ms += for_ms;
        (0..self.shards.len()).for_each(|at| drop(self.apply(at, &encode_tick(self.now_ms))));
    }

    /// Gives a name a retention of its own. With a time of 0, no name has one.
    pub fn keep_short(&mut self, shard: usize, name: &str, kept_ms: i64) {
        self.keep(shard, (kept_ms > 0).then_some((name, kept_ms as u64)), FOREVER);
    }

    /// Sets how long raw events are kept: those of one name, and all others.
    pub fn keep(&mut self, shard: usize, name: Option<(&str, u64)>, others_ms: u64) {
        let times = |kept_ms| OwnTimes { raw: Some(kept_ms), ..OwnTimes::default() };
        let own = OwnRetention {
            others: Times { minute: FOREVER, hour: FOREVER, day: FOREVER, raw: others_ms },
            metrics: name.map(|(name, ms)| (name.to_owned(), times(ms))).into_iter().collect(),
            ..OwnRetention::default()
        };
        if let Some(entry) = self.state(shard).keeping_raw(&own) {
            self.apply(shard, &encode_history(self.now_ms, &entry, &[""; 0]));
        }
    }

    pub fn send(&mut self, events: &[Happened]) {
        self.send_as(events, true);
    }

    /// Sends events of one tenant, like a node that does or does not know that rows are stored.
    pub fn send_as(&mut self, events: &[Happened], says_people: bool) {
        let Some(first) = events.first() else { return };
        let times = AcceptedTimes {
            now_ms: self.now_ms,
            future_tolerance_ms: DAY_MS,
            retention_day_ms: None,
            dedup_horizon_ms: DAY_MS,
        };
        let (shards, tenant) = (self.shards(), Tenant::new(first.tenant));
        let (definitions, ids) = (self.definitions.clone(), GeneratedIds::Random(1));
        let mut encoder = BatchEncoder::new(shards, tenant, definitions, keys(), times, ids)
            .keeping_raw(true)
            .following_people(says_people);
        for (index, one) in (0..).zip(events) {
            let event = Event {
                event_id: Some(one.id.to_string().into()),
                name: one.name.into(),
                timestamp_ms: Some(one.time_ms),
                user_id: one.user.as_deref().map(Cow::from),
                anonymous_id: one.device.as_deref().map(Cow::from),
                session_id: one.session.as_deref().map(Cow::from),
                source: one.source.as_deref().map(Cow::from),
                ..Event::default()
            };
            encoder.push(index, &event).expect("is accepted");
        }
        for (shard, part) in encoder.finish().parts {
            self.apply(shard.0.into(), &encode_batches(self.now_ms, &[part]));
        }
    }

    /// Applies a message about rows. Returns whether the shard has taken it, now or before.
    pub fn hand(&mut self, shard: usize, message: &[u8]) -> bool {
        self.apply(shard, &encode_batches(self.now_ms, &[message])) != [(0, 0)]
    }

    pub fn message(&self, shard: usize, message: Message) -> Option<Vec<u8>> {
        let generation = self.state(shard).settings().journeys?.generation;
        Some(Envelope { generation, message }.encode())
    }

    pub fn tell(&mut self, shard: usize, message: Message) {
        let message = self.message(shard, message).expect("rows are stored");
        assert!(self.hand(shard, &message));
    }

    /// The messages that deliver a parcel, by shard.
    pub fn pieces(&self, source: usize, generation: u64, sealed: &SealedParcel) -> Vec<Vec<u8>> {
        let (id, previous, is_removal) = (sealed.id, sealed.previous, sealed.parcel().is_removal);
        let message = Message::Piece { source: source as u16, id, previous, is_removal };
        let mut pieces = vec![Envelope { generation, message }.encode(); self.shards.len()];
        sealed.parcel().split(&mut pieces);
        pieces
    }

    /// Seals the open parcel of a shard and sends all pieces. Returns the id of the last parcel.
    pub fn send_pieces(&mut self, shard: usize) -> Option<u64> {
        self.tell(shard, Message::Seal);
        let (generation, all) = self.state(shard).sealed_parcels(usize::MAX)?;
        for sealed in &all {
            for (target, piece) in self.pieces(shard, generation, sealed).iter().enumerate() {
                assert!(self.hand(target, piece));
            }
        }
        all.last().map(|last| last.id)
    }

    pub fn deliver_all(&mut self) {
        for shard in 0..self.shards.len() {
            if let Some(id) = self.send_pieces(shard) {
                self.tell(shard, Message::Delivered { id });
            }
            assert_eq!(self.state(shard).stats().journeys.map(|all| all.waiting_rows), Some(0));
        }
    }

    pub fn backfill_message(&self, shard: usize) -> Option<Vec<u8>> {
        let mut backfill = self.state(shard).backfill()?;
        assert!(backfill.narrow(&FileNumbers::new()).is_empty());
        Some(backfill.message(&[], &|_| Some(keys())).expect("raw events are intact"))
    }

    pub fn backfill_all(&mut self) {
        for shard in 0..self.shards.len() {
            while let Some(message) = self.backfill_message(shard) {
                assert!(self.hand(shard, &message));
            }
        }
    }

    /// Applies a step of the running replay.
    pub fn replay(&mut self, shard: usize, step: ReplayStep, bytes: &[u8]) {
        let is_new = matches!(step, ReplayStep::Begin(_));
        let last = self.state(shard).replay_status().map_or(0, |status| status.attempt);
        let entry = ReplayEntry { attempt: last + u64::from(is_new), step };
        self.apply(shard, &encode_replay(self.now_ms, &entry, bytes));
    }

    /// Starts a replay that leaves the windows alone.
    pub fn begin_deletion(&mut self, shard: usize, deletion: &Deletion) {
        let of = ReplayOf {
            number: deletion.number,
            tenant: deletion.tenant.to_owned(),
            metric: String::new(),
            definitions_version: 1,
            days: vec![Days { from_ms: 0, to_ms: DAY_MS }],
            metrics: Vec::new(),
        };
        self.replay(shard, ReplayStep::Begin(of), &[]);
    }

    /// Finds the events to delete. Returns the steps before the swap, and the ids of the events.
    pub fn read_for(
        &self,
        shard: usize,
        deletion: &Deletion,
    ) -> (Vec<(ReplayStep, Vec<u8>)>, Vec<u64>) {
        let state = self.state(shard);
        let (border, with_rows) = (state.replay_status().expect("began").border, state.with_rows());
        let (mut rows, mut numbers, mut ids) = (Parcel::removal(), Vec::new(), Vec::new());
        let read = state.raw_since(0).read(u64::MAX, &mut |key, raw| {
            let event = &raw.event;
            let id = event.event_id.as_ref().and_then(|id| id.parse().ok()).expect("a number");
            let people = [event.user_id.as_deref(), event.anonymous_id.as_deref()];
            if raw.number < border && deletion.takes_of(key.tenant, id, people) {
                numbers.push(raw.number);
                ids.push(id);
                if with_rows.as_ref().is_some_and(|with_rows| with_rows.has(raw.number)) {
                    rows.push_event(key.tenant, event, &keys());
                }
            }
            Ok(())
        });
        assert!(read.is_ok());
        let people = deletion.erased.iter().map(|id| number_of(id)).collect();
        rows.erased = Erased { tenant: deletion.tenant.to_owned(), people };
        let mut steps = Vec::new();
        if let Some(of) = with_rows.filter(|_| !rows.is_empty()) {
            let mut bytes = Vec::new();
            rows.encode(&mut bytes);
            steps.push((ReplayStep::TakeRows { piece: 0, generation: of.generation }, bytes));
        }
        for bytes in (DeletedEvents { numbers: Numbers::of(numbers), ids: Vec::new() }).pieces() {
            steps.push((ReplayStep::Take { piece: steps.len() as u64, days: Vec::new() }, bytes));
        }
        steps.push((ReplayStep::Whole { pieces: steps.len() as u64 }, Vec::new()));
        (steps, ids)
    }

    pub fn swap(&mut self, shard: usize, deletion: &Deletion) {
        let swap = ReplayStep::Swap {
            tenant: deletion.tenant.to_owned(),
            metric: String::new(),
            moves: self.state(shard).moves(),
            files: Vec::new(),
            parts: Vec::new(),
            metrics: Vec::new(),
            holders: None,
            reschedules: true,
        };
        self.replay(shard, swap, &[]);
        assert!(self.state(shard).has_replayed(deletion.number));
    }

    /// Deletes events in all shards. The removals of their rows are left in the outboxes.
    pub fn delete(&mut self, deletion: &Deletion) {
        for shard in 0..self.shards.len() {
            self.begin_deletion(shard, deletion);
            for (step, bytes) in self.read_for(shard, deletion).0 {
                self.replay(shard, step, &bytes);
            }
            self.swap(shard, deletion);
        }
    }

    /// Writes a snapshot of the first replica of each shard.
    pub fn save(&mut self) {
        self.shards.iter_mut().for_each(|[first, _]| first.save());
    }

    /// The answer of one replica of each shard. `None` if raw events would be read instead.
    pub fn find_in(&self, at: usize, ask: &Ask) -> Option<Found> {
        let answer = |copies: &[Replica; 2]| {
            let pinned = copies[at].state.pin_journeys(ask.tenant);
            Ok(pinned.map_or_else(StoredRows::default, |all| all.find(&query(ask)).expect("whole")))
        };
        let answers = StoredAnswers(self.shards.iter().map(answer).collect());
        answers.are_usable().then(|| read(answers, ask))
    }

    /// The answer on which both replicas agree.
    pub fn find(&self, ask: &Ask) -> Found {
        let [one, other] = [0, 1].map(|at| self.find_in(at, ask).expect("all rows are made"));
        assert_eq!(one, other);
        one
    }
}

pub fn query(ask: &Ask) -> ShardRowsQuery {
    let pattern = |(bit, name): (u8, &str)| Pattern {
        bit,
        names: Some([name.to_owned()].into()),
        filters: Vec::new(),
    };
    ShardRowsQuery {
        tenant: ask.tenant.to_owned(),
        patterns: [(0, "view"), (1, "buy")].map(pattern).into(),
        groups: ask.by_source.then(|| "source".to_owned()).into_iter().collect(),
        others: if ask.wants_all { Others::All } else { Others::None },
        from_ms: ask.from_ms,
        to_ms: ask.to_ms,
        ..ShardRowsQuery::default()
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct Found {
    pub people: ByPerson,
    pub nameless: u64,
    /// No rows before this time are stored.
    pub from_ms: i64,
    pub since_ms: Option<i64>,
    pub is_cut: bool,
}

struct Everybody(Vec<Row>);

impl Tally for Everybody {
    fn add(&mut self, rows: &[Row]) {
        self.0.extend_from_slice(rows);
    }

    fn merge(&mut self, other: Self) {
        self.0.extend(other.0);
    }
}

/// Combines the answers of all shards, and lists what each person did.
pub fn read(answers: StoredAnswers, ask: &Ask) -> Found {
    let combined = answers.combine();
    let from_ms = combined.from_ms;
    let mut all = GatheredRows::of_stored(combined, Partial::Fail).expect("all answered").all;
    let everybody = all.people(&query(ask));
    let rows = everybody.count(|| Everybody(Vec::new()), &|| false).expect("is not stopped").0;
    let ids = ["user", "device", "session"].map(|kind| (0..8).map(move |n| format!("{kind}{n}")));
    let ids: BTreeMap<u64, String> =
        ids.into_iter().flatten().map(|id| (number_of(&id), id)).collect();
    let mut people = ByPerson::new();
    for Row { person, time_ms, fits, context } in rows {
        let source = all.group(context).and_then(|group| group[0].clone());
        let seen = (time_ms, ["other", "view", "buy"][fits as usize], source);
        people.entry(ids[&person].clone()).or_default().push(seen);
    }
    people.values_mut().for_each(|all| all.sort());
    let (since_ms, is_cut) = (all.found.kept_since_ms, all.found.is_cut);
    Found { people, nameless: everybody.nameless(), from_ms, since_ms, is_cut }
}
