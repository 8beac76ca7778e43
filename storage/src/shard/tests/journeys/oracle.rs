//! A plain list of events, and what a query must find in it. It uses nothing of what it checks.

use std::collections::BTreeMap;

const DAY_MS: i64 = 86_400_000;

#[derive(Clone, Debug, Default)]
pub struct Happened {
    pub id: u64,
    pub tenant: &'static str,
    pub name: &'static str,
    pub source: Option<String>,
    pub user: Option<String>,
    pub device: Option<String>,
    pub session: Option<String>,
    pub time_ms: i64,
}

impl Happened {
    fn user(&self) -> Option<&String> {
        self.user.as_ref().filter(|id| id.starts_with("user"))
    }

    fn visitor(&self) -> Option<&String> {
        let device = self.device.as_ref().filter(|id| id.starts_with("device"));
        device.or(self.session.as_ref().filter(|id| id.starts_with("session")))
    }
}

/// A query for views and purchases.
#[derive(Clone, Debug)]
pub struct Ask {
    pub tenant: &'static str,
    /// Whether other events are wanted too.
    pub wants_all: bool,
    pub by_source: bool,
    /// Both ends included.
    pub from_ms: i64,
    pub to_ms: i64,
}

impl Ask {
    pub fn everything(tenant: &'static str) -> Self {
        Self { tenant, wants_all: true, by_source: false, from_ms: 0, to_ms: i64::MAX }
    }

    fn has(&self, event: &Happened) -> bool {
        event.tenant == self.tenant && (self.from_ms..=self.to_ms).contains(&event.time_ms)
    }

    fn seen(&self, event: &Happened) -> Option<Seen> {
        let name = ["view", "buy"].into_iter().find(|name| *name == event.name);
        let name = name.or(self.wants_all.then_some("other"))?;
        Some((event.time_ms, name, event.source.clone().filter(|_| self.by_source)))
    }
}

/// An event in an answer: its time, its name and its group.
pub type Seen = (i64, &'static str, Option<String>);
/// The sorted events of each person, by the id that was sent.
pub type ByPerson = BTreeMap<String, Vec<Seen>>;

/// An event, with the moments at which it came and at which its deletion began and ended.
struct Life {
    event: Happened,
    born: u64,
    doomed: Option<u64>,
    buried: Option<u64>,
}

#[derive(Default)]
pub struct Oracle {
    lives: BTreeMap<u64, Life>,
    ids: u64,
    moment: u64,
    expired_ms: i64,
    pub has_short_lived: bool,
}

impl Oracle {
    pub fn next_id(&mut self) -> u64 {
        self.ids += 1;
        self.ids
    }

    /// Returns a moment after everything so far, and before everything to come.
    pub fn moment(&mut self) -> u64 {
        self.moment += 2;
        self.moment - 1
    }

    pub fn add(&mut self, event: &Happened) {
        let life = Life { event: event.clone(), born: self.moment, doomed: None, buried: None };
        self.lives.entry(event.id).or_insert(life);
    }

    pub fn pick(&self, random: usize) -> Option<Happened> {
        let from = random as u64 % (self.ids + 1);
        self.lives.range(from..).next().map(|(_, life)| life.event.clone())
    }

    /// From now on these events may be missing.
    pub fn doom(&mut self, goes: impl Fn(&Happened) -> bool) {
        for life in self.lives.values_mut().filter(|life| goes(&life.event)) {
            life.doomed.get_or_insert(self.moment);
        }
    }

    /// From now on the doomed events must be missing.
    pub fn bury(&mut self) {
        for life in self.lives.values_mut().filter(|life| life.doomed.is_some()) {
            life.buried.get_or_insert(self.moment);
        }
    }

    /// Allows the days before a time to be deleted.
    pub fn expire(&mut self, before_ms: i64) {
        self.expired_ms = self.expired_ms.max(before_ms / DAY_MS * DAY_MS);
    }

    pub fn expired_ms(&self) -> i64 {
        self.expired_ms
    }

    /// The first whole day for a query, if events of the short-lived name are gone before a time.
    pub fn short_lived_ms(&self, ask: &Ask, before_ms: i64) -> i64 {
        if self.has_short_lived && ask.wants_all { (before_ms / DAY_MS + 1) * DAY_MS } else { 0 }
    }

    /// Checks the answer to a query that `began` at some moment and ends now. If its events changed
    /// meanwhile, the answer only has to lie between two bounds, and `false` is returned.
    pub fn compare(&self, ask: &Ask, began: u64, found: &ByPerson, nameless: u64) -> bool {
        let events = |is_in: &dyn Fn(&Life) -> bool| -> Vec<&Happened> {
            let lives = self.lives.values().filter(|life| is_in(life) && ask.has(&life.event));
            lives.map(|life| &life.event).collect()
        };
        let least = events(&|life| life.born < began && life.doomed.is_none());
        let most = events(&|life| life.buried.is_none_or(|buried| buried > began));
        let (expected, without_id) = by_person(ask, &least);
        if least.len() == most.len() {
            for person in expected.keys().chain(found.keys()) {
                assert_eq!(found.get(person), expected.get(person), "{person} in {ask:?}");
            }
            assert_eq!(nameless, without_id, "{ask:?}");
            return true;
        }
        let [least, found, most] = [&expected, found, &by_person(ask, &most).0].map(|people| {
            let mut counts = BTreeMap::<Seen, u32>::new();
            people
                .values()
                .flatten()
                .for_each(|seen| *counts.entry(seen.clone()).or_default() += 1);
            counts
        });
        for seen in most.keys().chain(found.keys()) {
            let counts = [&least, &found, &most].map(|counts| counts.get(seen));
            assert!(counts.is_sorted(), "{seen:?}: least, found, most are {counts:?} in {ask:?}");
        }
        false
    }
}

/// Also returns the number of views and purchases that are nobody's.
fn by_person(ask: &Ask, events: &[&Happened]) -> (ByPerson, u64) {
    let mut logins: Vec<_> =
        events.iter().filter_map(|one| Some((one.time_ms, one.visitor()?, one.user()?))).collect();
    logins.sort();
    let first_user = |id| logins.iter().find(|login| login.1 == id).map_or(id, |login| login.2);
    let (mut people, mut without_id) = (ByPerson::new(), 0);
    for event in events {
        let Some(seen) = ask.seen(event) else { continue };
        match event.user().or_else(|| event.visitor().map(first_user)) {
            Some(person) => people.entry(person.clone()).or_default().push(seen),
            None => without_id += u64::from(seen.1 != "other"),
        }
    }
    people.values_mut().for_each(|all| all.sort());
    (people, without_id)
}
