//! Tests the journey rows that shards store. A simulation runs random operations on a small cluster
//! and compares its answers with a plain list of events.

mod cases;
mod damage;
mod fleet;
mod golden;
mod links;
mod obstacles;
mod oracle;
mod rebuild;
mod restore;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tallymesh_protocol::parcel::Message;
use tallymesh_protocol::query::journeys::{StoredAnswers, StoredRows, StoredRuns};
use tallymesh_protocol::replay::ReplayStep;
use tallymesh_protocol::shard_settings::JourneySettings;
use tallymesh_protocol::time::{DAY_MS, HOUR_MS};

use super::model::BASE_MS;
use fleet::{Deletion, Fleet, TENANTS, read, settings};
use oracle::{Ask, Happened, Oracle};

const SHARDS: usize = 4;
/// The name that may get a retention of its own, and that retention in milliseconds.
const SHORT_LIVED: &str = "beat";
const SHORT_MS: i64 = 3 * DAY_MS;

/// A source of random numbers (`SplitMix64`).
struct Dice(u64);

impl Dice {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ mixed >> 31) % end as u64) as usize
    }

    fn one_in(&mut self, so_many: usize) -> bool {
        self.below(so_many) == 0
    }

    fn of<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())].clone()
    }
}

/// What the leader of a shard remembers while it delivers parcels.
#[derive(Clone, Default)]
struct Courier {
    generation: u64,
    /// The last parcel that all shards have taken, and the shards that have taken the next one.
    done: u64,
    taken_by: BTreeSet<usize>,
}

/// How far a shard is with a deletion.
enum Stage {
    New,
    Begun,
    /// The entries that are still to be applied, and the ids of the events that go.
    Read(VecDeque<(ReplayStep, Vec<u8>)>, Vec<u64>),
    Over,
}

struct World {
    dice: Dice,
    fleet: Fleet,
    oracle: Oracle,
    /// The settings of journey rows that the cluster has agreed on.
    agreed: Option<JourneySettings>,
    generations: u64,
    couriers: Vec<Courier>,
    /// Every message that was ever sent. Any of them may arrive again at any time.
    network: Vec<(usize, Vec<u8>)>,
    deletion: Option<(Deletion, Vec<Stage>)>,
    deletions: u64,
    /// Runs that another node has cached, by shard and tenant.
    cached: BTreeMap<(usize, String), StoredRuns>,
    /// How often each interesting situation came up.
    seen: BTreeMap<&'static str, u32>,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut dice = Dice(seed);
        let kept_ms = dice.one_in(2).then_some(12 * DAY_MS as u64);
        let agreed = (!dice.one_in(4)).then_some(JourneySettings { kept_ms, generation: 0 });
        let mut oracle = Oracle::default();
        agreed.and(kept_ms).into_iter().for_each(|kept_ms| oracle.expire(BASE_MS - kept_ms as i64));
        Self {
            dice,
            fleet: Fleet::new(SHARDS, &settings(agreed)),
            oracle,
            agreed,
            generations: 0,
            couriers: vec![Courier::default(); SHARDS],
            network: Vec::new(),
            deletion: None,
            deletions: 0,
            cached: BTreeMap::new(),
            seen: BTreeMap::new(),
        }
    }

    fn note(&mut self, what: &'static str) {
        *self.seen.entry(what).or_default() += 1;
    }

    /// Few people and few moments, so that many rows are equal.
    fn invent(&mut self, tenant: &'static str) -> Happened {
        let dice = &mut self.dice;
        let days_ago = if dice.one_in(8) { dice.below(70) } else { dice.below(3) } as i64;
        let (day, hour) = (self.fleet.now_ms / DAY_MS - 1 - days_ago, dice.of(&[1, 9, 23]));
        let (name, device) = (dice.of(&["view", "view", "buy", SHORT_LIVED]), dice.below(8));
        // Devices pass from user to user, but not within a day: links are only exact to the day.
        let user = format!("user{}", (device + day as usize / 2) % 6);
        let has_user = dice.one_in(3);
        let has_visitor = !(has_user && name == SHORT_LIVED);
        let mut id = |real: String, is_there: bool| match dice.below(6) {
            0 => Some(dice.of(&["null", "undefined"]).to_owned()),
            1 => None,
            _ => is_there.then_some(real),
        };
        Happened {
            id: self.oracle.next_id(),
            tenant,
            name,
            // New kinds keep coming, so that the numbers of old ones are used again.
            source: (hour > 1).then(|| format!("source{}", day / 2 + hour)),
            user: id(user, has_user),
            device: id(format!("device{device}"), has_visitor && device < 6),
            session: id(format!("session{device}"), has_visitor),
            time_ms: day * DAY_MS + hour * HOUR_MS,
        }
    }

    fn ingest(&mut self, count: usize) {
        let (tenant, mut events) = (self.dice.of(&TENANTS), Vec::new());
        // Events that arrive while their person is being forgotten may or may not keep their rows.
        let deletion = self.deletion.as_ref().map(|(deletion, _)| deletion.clone());
        for _ in 0..count {
            let known = self.oracle.pick(self.dice.below(1 << 20)).filter(|e| e.tenant == tenant);
            let event = match (known, self.dice.below(8)) {
                (Some(again), 0) => again,
                (Some(twin), 1) => Happened { id: self.oracle.next_id(), ..twin },
                _ => self.invent(tenant),
            };
            if !deletion.as_ref().is_some_and(|all| all.erased.is_some() && all.takes(&event)) {
                self.oracle.add(&event);
                events.push(event);
            }
        }
        let says_people = self.agreed.is_some() && !self.dice.one_in(25);
        self.fleet.send_as(&events, says_people);
    }

    /// Returns whether the shard was seen to take the message.
    fn post(&mut self, shard: usize, message: Vec<u8>) -> bool {
        self.network.push((shard, message.clone()));
        !self.dice.one_in(10) && self.fleet.hand(shard, &message) && !self.dice.one_in(10)
    }

    fn tell(&mut self, shard: usize, message: Message) {
        if let Some(message) = self.fleet.message(shard, message) {
            self.post(shard, message);
        }
    }

    /// Sends one piece, or says that some parcels are delivered.
    fn deliver(&mut self, shard: usize) {
        let Some((generation, sealed)) = self.fleet.state(shard).sealed_parcels(3) else { return };
        if self.couriers[shard].generation != generation {
            self.couriers[shard] = Courier { generation, ..Courier::default() };
        }
        let Courier { done, taken_by, .. } = self.couriers[shard].clone();
        let has_done = sealed.first().is_some_and(|first| first.id <= done);
        match sealed.iter().find(|one| one.id > done).filter(|_| !has_done || self.dice.one_in(2)) {
            Some(next) => {
                let waiting: Vec<usize> = (0..SHARDS).filter(|at| !taken_by.contains(at)).collect();
                let target = self.dice.of(&waiting);
                let piece = self.fleet.pieces(shard, generation, next).swap_remove(target);
                if self.post(target, piece) {
                    self.couriers[shard].taken_by.insert(target);
                    if waiting.len() == 1 {
                        self.couriers[shard] =
                            Courier { generation, done: next.id, taken_by: BTreeSet::new() };
                    }
                }
            }
            None if has_done => self.tell(shard, Message::Delivered { id: done }),
            None => self.tell(shard, Message::Seal),
        }
    }

    fn backfill(&mut self, shard: usize) {
        if let Some(message) = self.fleet.backfill_message(shard)
            && self.post(shard, message)
        {
            self.note("backfill");
        }
    }

    /// Does something that must not change any answer.
    fn stir(&mut self) {
        let shard = self.dice.below(SHARDS);
        match self.dice.below(40) {
            0..=15 => (0..=self.dice.below(8)).for_each(|_| self.deliver(shard)),
            16..=19 if !self.network.is_empty() => {
                let reach = self.dice.of(&[8, usize::MAX]).min(self.network.len());
                let (shard, old) = &self.network[self.network.len() - 1 - self.dice.below(reach)];
                self.fleet.hand(*shard, old);
            }
            20 => self.couriers[shard] = Courier::default(),
            21 => self.tell(shard, Message::Seal),
            22 => {
                let message = self.dice.of(&[
                    Message::Hold { for_ms: 20_000 },
                    Message::Hold { for_ms: 0 },
                    Message::Compact,
                ]);
                self.tell(shard, message);
            }
            23..=28 => (0..SHARDS).for_each(|shard| self.backfill(shard)),
            29 => self.fleet.copy(shard, self.dice.below(2)).restart(),
            // One replica writes snapshots much more often than the other.
            30 => self.fleet.copy(shard, 1).save_further(),
            31..=35 => self.fleet.copy(shard, 0).save_further(),
            _ => self.fleet.now_ms += self.dice.of(&[0, 1, 15_000]),
        }
    }

    fn start_deletion(&mut self) {
        let Some(like) = self.oracle.pick(self.dice.below(1 << 20)) else { return };
        self.deletions += 1;
        let someone = self.dice.of(&[like.user, like.device]).filter(|id| id.ends_with(is_digit));
        let deletion = Deletion {
            number: self.deletions,
            tenant: like.tenant,
            erased: someone.filter(|_| self.dice.one_in(2)),
            every: self.dice.of(&[2, 3, 7]),
        };
        if deletion.erased.is_some() {
            // The first shard that is done has all the person's rows erased.
            self.oracle.doom(|event| deletion.takes(event));
        }
        self.deletion = Some((deletion, (0..SHARDS).map(|_| Stage::New).collect()));
    }

    fn delete_further(&mut self, shard: usize) {
        let Some((deletion, stages)) = &mut self.deletion else { return };
        let (fleet, stage) = (&mut self.fleet, &mut stages[shard]);
        match stage {
            Stage::Over => {}
            Stage::New => {
                fleet.begin_deletion(shard, deletion);
                *stage = Stage::Begun;
            }
            // A new leader starts again.
            _ if self.dice.one_in(16) => *stage = Stage::New,
            _ if deletion.erased.is_none() && self.dice.one_in(24) => {
                fleet.replay(shard, ReplayStep::GiveUp { number: deletion.number }, &[]);
                *stage = Stage::Over;
            }
            Stage::Begun => {
                let (steps, ids) = fleet.read_for(shard, deletion);
                *stage = Stage::Read(steps.into(), ids);
            }
            Stage::Read(steps, ids) => match steps.pop_front() {
                Some((step, bytes)) => fleet.replay(shard, step, &bytes),
                None => {
                    fleet.swap(shard, deletion);
                    self.oracle.doom(|event| ids.contains(&event.id));
                    *stage = Stage::Over;
                }
            },
        }
        let is_done = |(at, stage): (usize, &Stage)| {
            matches!(stage, Stage::Over) && !fleet.state(at).is_removing_rows()
        };
        if stages.iter().enumerate().all(is_done) {
            let what = if deletion.erased.is_some() { "erasure" } else { "deletion" };
            self.deletion = None;
            self.oracle.bury();
            self.note(what);
        }
    }

    fn configure(&mut self, shard: usize) {
        let wanted = settings(self.agreed);
        if *self.fleet.state(shard).settings() != wanted {
            self.fleet.configure(shard, &wanted);
        }
    }

    fn switch(&mut self, is_on: bool) {
        self.generations += 1;
        let kept_ms = self.dice.one_in(2).then_some(12 * DAY_MS as u64);
        self.agreed = is_on.then_some(JourneySettings { kept_ms, generation: self.generations });
    }

    fn step(&mut self) {
        let shard = self.dice.below(SHARDS);
        match self.dice.below(200) {
            0..=29 => {
                let count = 1 + self.dice.below(30);
                self.ingest(count);
            }
            30..=35 => self.fleet.now_ms += self.dice.of(&[HOUR_MS, DAY_MS, 3 * DAY_MS]),
            36..=65 if self.deletion.is_some() => {
                (0..SHARDS).for_each(|shard| self.delete_further(shard));
            }
            36..=39 => self.start_deletion(),
            66..=75 if self.agreed.is_none() => self.switch(true),
            76 if self.dice.one_in(2) => {
                let is_on = self.dice.one_in(2);
                self.switch(is_on);
            }
            77 => {
                let before_ms = self.fleet.now_ms - self.dice.of(&[4, 30]) * DAY_MS;
                self.oracle.expire(before_ms);
                self.tell(shard, Message::Evict { before_ms });
            }
            78 => {
                self.oracle.has_short_lived = true;
                self.fleet.keep_short(shard, SHORT_LIVED, SHORT_MS);
            }
            79..=99 => (shard..SHARDS).for_each(|shard| self.configure(shard)),
            _ => self.stir(),
        }
        self.note_retention();
    }

    fn note_retention(&mut self) {
        for shard in 0..SHARDS {
            if let Some(kept_ms) =
                self.fleet.state(shard).settings().journeys.and_then(|on| on.kept_ms)
            {
                self.oracle.expire(self.fleet.now_ms - kept_ms as i64);
            }
        }
    }

    /// Asks both replicas of a shard. The answer of the second goes to another node.
    fn answers_of(&mut self, shard: usize, ask: &Ask, wait: fn(&mut Self)) -> [StoredRows; 2] {
        let pinned = [0, 1].map(|at| self.fleet.copy(shard, at).state.pin_journeys(ask.tenant));
        wait(self);
        let [here, there] = pinned.map(|pinned| {
            pinned.map_or_else(StoredRows::default, |all| {
                all.find(&fleet::query(ask)).expect("whole")
            })
        });
        assert_eq!(here.state, there.state);
        let cached = self.cached.entry((shard, ask.tenant.to_owned())).or_default();
        let message = StoredRows::encode(Ok(there), &cached.known(u64::MAX));
        let there = cached.take_in(&message, 64 << 10).expect("intact").expect("no problem");
        [here, there.expect("it fits into one message")]
    }

    /// Runs a query while `wait` happens between the answers of the shards. Returns whether it
    /// could be compared exactly.
    fn check(&mut self, ask: &Ask, wait: fn(&mut Self)) -> bool {
        let (began, first) = (self.oracle.moment(), self.dice.below(SHARDS));
        let mut all = [(); 2].map(|()| StoredAnswers(vec![Ok(StoredRows::default()); SHARDS]));
        for shard in (0..SHARDS).map(|at| (first + at) % SHARDS) {
            for (all, rows) in all.iter_mut().zip(self.answers_of(shard, ask, wait)) {
                all.0[shard] = Ok(rows);
            }
        }
        let stale = if all[0].are_usable() { all[0].stale() } else { Vec::new() };
        for shard in stale {
            self.note("stale");
            for (all, rows) in all.iter_mut().zip(self.answers_of(shard.0.into(), ask, wait)) {
                all.refresh(shard, Ok(rows));
            }
        }
        if !all[0].are_usable() {
            return false;
        }
        self.note_retention();
        let short_ms = self.oracle.short_lived_ms(ask, self.fleet.now_ms - SHORT_MS);
        let ask = Ask { from_ms: ask.from_ms.max(short_ms), ..ask.clone() };
        let mut is_exact = false;
        for answers in all {
            let found = read(answers, &ask);
            assert!(found.from_ms <= self.oracle.expired_ms().max(short_ms), "deleted too early");
            assert_eq!(found.since_ms, None);
            if found.is_cut {
                assert!(ask.by_source, "nothing is lost, and only dimensions may be");
                self.note("blurred");
                return false;
            }
            let ask = Ask { from_ms: ask.from_ms.max(found.from_ms), ..ask.clone() };
            is_exact = self.oracle.compare(&ask, began, &found.people, found.nameless);
        }
        self.note(if is_exact { "exact" } else { "within bounds" });
        is_exact
    }

    fn check_something(&mut self) {
        let (dice, today_ms) = (&mut self.dice, self.fleet.now_ms / DAY_MS * DAY_MS);
        let from_ms = today_ms - dice.of(&[2, 5, 500, 500]) * DAY_MS;
        let ask = Ask {
            tenant: dice.of(&TENANTS),
            wants_all: dice.one_in(2),
            by_source: dice.one_in(2),
            from_ms,
            to_ms: today_ms - dice.of(&[0, 0, 1]) * DAY_MS - 1,
        };
        let waits: [fn(&mut Self); 3] = [
            |_| {},
            |world| (0..4).for_each(|_| world.stir()),
            |world| (0..3).for_each(|_| world.step()),
        ];
        let wait = dice.of(&waits);
        self.check(&ask, wait);
    }

    /// Lets everything come to an end. Then all rows must be where they belong.
    fn calm_down(&mut self) {
        if self.agreed.is_none() {
            self.switch(true);
        }
        (0..SHARDS).for_each(|shard| self.configure(shard));
        self.fleet.now_ms += HOUR_MS;
        while self.deletion.is_some() {
            (0..SHARDS).for_each(|shard| self.delete_further(shard));
            self.fleet.deliver_all();
        }
        self.fleet.backfill_all();
        self.fleet.deliver_all();
        self.couriers.fill(Courier::default());
    }

    fn settle(&mut self) {
        self.calm_down();
        for shard in 0..SHARDS {
            self.fleet.copy(shard, 1).save();
            self.fleet.copy(shard, 1).restart();
        }
        self.fleet.assert_replicas_agree();
        for tenant in TENANTS {
            assert!(self.check(&Ask::everything(tenant), |_| {}), "it can be compared exactly");
        }
    }
}

fn is_digit(one: char) -> bool {
    one.is_ascii_digit()
}

/// Runs `also` before each query. Returns how often each interesting situation came up.
fn simulate(also: fn(&mut World)) -> BTreeMap<&'static str, u32> {
    let seeds = std::env::var("TALLYMESH_JOURNEY_SEEDS").ok().and_then(|text| text.parse().ok());
    let mut seen = BTreeMap::<&str, u32>::new();
    for seed in 0..seeds.unwrap_or(8) {
        println!("seed {seed}");
        let mut world = World::new(seed);
        for _ in 0..30 {
            (0..16).for_each(|_| world.step());
            also(&mut world);
            world.check_something();
            world.fleet.assert_replicas_agree();
        }
        world.settle();
        world.seen.into_iter().for_each(|(what, times)| *seen.entry(what).or_default() += times);
    }
    println!("{seen:?}");
    seen
}

/// Set `TALLYMESH_JOURNEY_SEEDS` to run more of them.
#[test]
fn every_row_is_found_once_whatever_happens() {
    let seen = simulate(|_| {});
    for what in ["exact", "within bounds", "stale", "backfill", "deletion", "erasure"] {
        assert!(seen.get(what) > Some(&2), "too little of {what}: {seen:?}");
    }
}
