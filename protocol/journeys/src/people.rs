//! Reads the rows of many runs, one person at a time.
//!
//! Every run is split into the same partitions ("parts") and sorted by person. The large runs are
//! merged by person while they are read. The rows of the small runs are collected for each part and
//! sorted in the CPU cache. Each core processes one part at a time.

mod joined;
mod person;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::num::NonZero;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use hashbrown::HashMap;

use crate::run::{
    DecodedPart, Link, NOBODY, PARTS, REST_BITS, Run, RunBuilder, from_begin, is_nameless, part_of,
    since_begin,
};
use crate::{Row, Stop};
use joined::Joined;
pub(crate) use person::Events;
pub use person::Packed;

/// Maximum number of rows of one person; further ones are left out. No human produces that many: it
/// is a script, or an id that many people share.
pub const PERSON_ROWS_MAX: usize = 100_000;
/// A person with this many rows takes as long as a whole part, so cancellation is checked before
/// such a person is processed.
const PERSON_ROWS_LONG: usize = 1 << 12;
/// Up to this many rows, a single core is used: it finishes before other cores would have started.
const ROWS_ALONE_MAX: usize = 1 << 15;
/// Runs with at least this many rows, or with their share of them if they have only some parts,
/// count as large, and are merged while they are read. Only the `LARGE_MAX` largest runs of a part
/// are treated this way.
pub(crate) const LARGE_ROWS: usize = 1 << 17;
const LARGE_MAX: usize = 32;
/// Bits for the kinds of rows in one query. If there are more kinds, groups are not distinguished.
const KIND_BITS: u32 = 22;
const KINDS_MAX: usize = (1 << KIND_BITS) - 1;
/// Maximum time since the first relevant event that fits in the remaining bits of a key: 139 years,
/// in milliseconds.
const SPAN_MAX: u64 = (1 << (u64::BITS - KIND_BITS)) - 1;
const NO_KIND: u32 = u32::MAX;

/// The meaning of a row kind for a query: the parts of the query that it matches, and its group.
/// `None` if it is not relevant.
pub type Meaning = Option<(u32, u32)>;

/// A run of rows, with the meaning that each of its row kinds has for the query.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Source {
    pub run: Arc<Run>,
    pub meanings: Arc<[Meaning]>,
    /// The run will not be merged with newer ones any more, so it may become part of a
    /// [block](crate::Blocks).
    pub is_final: bool,
    /// Identifies the run to other nodes; 0 if it has no identity.
    pub number: u64,
    /// The runs that a [block](crate::Blocks) was merged from; none for other runs.
    pub members: Vec<Arc<Run>>,
    pub scope: Scope,
}

/// Which rows and links of a run count. The others are read from other runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scope {
    /// Both ends included, UTC milliseconds.
    pub from_ms: i64,
    pub to_ms: i64,
    /// For each part, whether it counts; `None` if all do.
    pub parts: Option<Arc<[bool]>>,
}

impl Default for Scope {
    fn default() -> Self {
        Self { from_ms: i64::MIN, to_ms: i64::MAX, parts: None }
    }
}

impl Source {
    /// Creates a source from rows in any order, without duplicates.
    pub fn of(rows: &[Row], links: impl IntoIterator<Item = Link>) -> Self {
        let (mut all, mut kinds, mut meanings) =
            (RunBuilder::with_room(rows.len()), HashMap::new(), Vec::new());
        for row in rows {
            let kind = *kinds.entry((row.fits, row.context)).or_insert_with_key(|meaning| {
                meanings.push(Some(*meaning));
                meanings.len() as u32 - 1
            });
            all.push(row.person, true, row.time_ms, kind);
        }
        links.into_iter().for_each(|link| all.link(link.id, link.user, link.time_ms));
        Self { run: Arc::new(all.build()), meanings: meanings.into(), ..Self::default() }
    }

    /// Merges everything that is relevant for a query into one run, within a time range with both
    /// ends included.
    pub fn join(sources: &[Self], from_ms: i64, to_ms: i64) -> Self {
        let (mut all, mut kinds, mut meanings) =
            (RunBuilder::default(), HashMap::new(), Vec::new());
        for Self { run, meanings: own, .. } in
            sources.iter().filter(|source| source.run.is_of(from_ms, to_ms))
        {
            let mut number = |meaning: &Meaning| {
                meaning.map(|meaning| {
                    *kinds.entry(meaning).or_insert_with(|| {
                        meanings.push(Some(meaning));
                        meanings.len() as u32 - 1
                    })
                })
            };
            let numbers: Vec<Option<u32>> = own.iter().map(&mut number).collect();
            all.take_in(run, since_begin(from_ms), since_begin(to_ms), &mut |kind| {
                numbers.get(kind as usize).copied().flatten()
            });
        }
        Self { run: Arc::new(all.build()), meanings: meanings.into(), ..Self::default() }
    }
}

/// A result that is computed person by person, on several cores.
pub trait Tally: Send {
    /// Whether a person needs to be processed. `fits` has a bit for each part of the query that any
    /// of the person's rows [matches](Row::fits).
    fn wants(&self, _fits: u32) -> bool {
        true
    }
    /// Adds one person without unpacking all rows, if it can. Otherwise it changes nothing and
    /// returns false, and [`Self::add`] is called.
    fn add_packed(&mut self, _events: Packed<'_>) -> bool {
        false
    }
    /// Adds the rows of one person, in order.
    fn add(&mut self, rows: &[Row]);
    /// Merges in a result that was computed for other people.
    fn merge(&mut self, other: Self);
}

/// A run, with a mapping from its row kinds to the kind numbers of this query.
#[derive(Debug)]
struct Chosen {
    run: Arc<Run>,
    kinds: Arc<[u32]>,
    members: Vec<Arc<Run>>,
    scope: Scope,
}

impl Chosen {
    /// The parts that count and may have content.
    fn parts(&self) -> impl Iterator<Item = usize> + use<'_> {
        let counts = self.scope.parts.as_deref();
        self.run.parts().filter(move |part| counts.is_none_or(|all| all.get(*part) == Some(&true)))
    }

    /// The rows that the run would have if it had all parts.
    fn density(&self) -> usize {
        self.run.rows() * PARTS / self.run.parts().len().max(1)
    }
}

/// The runs that have a part, as indexes into [`People::sources`].
#[derive(Clone, Debug, Default)]
struct RunsOfPart {
    /// Sorted by time.
    large: Vec<u32>,
    small: Vec<u32>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    rows: u64,
    cut: u64,
    nameless: u64,
}

/// A row while it is being sorted: its time since the first relevant event, then its kind.
type Key = u64;

/// Buffers in which one core sorts a part.
#[derive(Debug, Default)]
struct Desk {
    staged: Vec<(u64, Key)>,
    placed: Vec<(u64, Key)>,
    ends: Vec<u32>,
    decoded: Vec<DecodedPart>,
    keys: Vec<Key>,
    seen: Seen,
}

/// The rows of many runs, grouped by person; see the module documentation.
#[derive(Debug, Default)]
pub struct People {
    sources: Vec<Chosen>,
    by_part: Vec<RunsOfPart>,
    /// For each row kind: the parts of the query that it matches, and its group. Kinds are ordered
    /// so that, among rows with the same time, those for earlier steps come first.
    kinds: Vec<(u32, u32)>,
    /// The first and last relevant time, in milliseconds since the year 1.
    from: u64,
    to: u64,
    /// Links that count whenever they were reported, sorted by id.
    timeless_links: Vec<Link>,
    joined: Joined,
    /// The parts that are read: all of them, or some for an estimate.
    parts: Range<usize>,
    rows: AtomicU64,
    cut: AtomicU64,
    nameless: AtomicU64,
}

impl People {
    /// Selects the people with events in a time range, both ends included, UTC milliseconds. Events
    /// on a device without a login belong to its first user. Events of other users who logged in
    /// there belong to those users.
    pub fn new(sources: Vec<Source>, from_ms: i64, to_ms: i64) -> Self {
        Self::with_links(sources, Vec::new(), from_ms, to_ms)
    }

    /// Like [`Self::new`], with further links, which count even if they are outside the range.
    pub fn with_links(sources: Vec<Source>, links: Vec<Link>, from_ms: i64, to_ms: i64) -> Self {
        Self::reading(sources, links, (from_ms, to_ms), LARGE_ROWS)
    }

    /// Prepares to read the runs that overlap a time range. Runs with fewer than `large_rows` rows
    /// count as small.
    fn reading(
        sources: Vec<Source>,
        mut timeless_links: Vec<Link>,
        (from_ms, to_ms): (i64, i64),
        large_rows: usize,
    ) -> Self {
        timeless_links.sort_unstable_by_key(|link| link.id);
        let is_read = |Source { run, scope, .. }: &Source| {
            let (from_ms, to_ms) = (from_ms.max(scope.from_ms), to_ms.min(scope.to_ms));
            from_ms <= to_ms && run.is_of(from_ms, to_ms)
        };
        let (kinds, mut sources) = choose(sources.into_iter().filter(is_read).collect());
        sources.sort_by_key(|source| Reverse(source.density()));
        let mut by_part = vec![RunsOfPart::default(); PARTS];
        for (at, source) in (0..).zip(&sources) {
            let is_large = source.density() >= large_rows;
            for part in source.parts() {
                let RunsOfPart { large, small } = &mut by_part[part];
                if is_large && large.len() < LARGE_MAX { large.push(at) } else { small.push(at) }
            }
        }
        // With the runs in time order, the rows of most people come out already sorted.
        for RunsOfPart { large, .. } in &mut by_part {
            large.sort_by_key(|at| sources[*at as usize].run.times().1);
        }
        let times = || sources.iter().map(|source| source.run.times());
        let from =
            since_begin(from_ms.max(times().map(|(first, _)| first).min().unwrap_or(from_ms)));
        let to = since_begin(to_ms.min(times().map(|(_, last)| last).max().unwrap_or(to_ms)));
        let from = from.max(to.saturating_sub(SPAN_MAX));
        let mut people =
            Self { sources, by_part, kinds, from, to, parts: 0..PARTS, ..Self::default() };
        people.timeless_links = timeless_links;
        people.joined = people.join();
        people
    }

    /// Reads only one in `so_many` people, chosen at random.
    pub fn one_of(self, so_many: usize) -> Self {
        // The number of parts is a power of two, so `so_many` is rounded up to a power of two.
        Self { parts: 0..PARTS / so_many.clamp(1, PARTS).next_power_of_two(), ..self }
    }

    /// Returns the sampling factor: one in this many people is read.
    pub fn so_many(&self) -> u64 {
        (PARTS / self.parts.len().max(1)) as u64
    }

    /// Passes everybody to a [`Tally`]. `None` if the query was cancelled.
    pub fn count<T: Tally>(&self, new: impl Fn() -> T + Sync, should_stop: Stop<'_>) -> Option<T> {
        let worker = || (new(), Vec::new(), Desk::default());
        let counted = self.on_all_cores(&worker, &|(tally, rows, desk), part| {
            let see = |events: Packed<'_>| {
                if events.count() >= PERSON_ROWS_LONG && should_stop() {
                    return false;
                }
                if !tally.add_packed(events) && tally.wants(events.unpack(rows)) {
                    tally.add(rows);
                }
                true
            };
            !should_stop() && self.part(part, desk, see)
        })?;
        let (mut all, mut seen) = (None::<T>, Seen::default());
        for (tally, _, Desk { seen: own, .. }) in counted {
            seen = Seen {
                rows: seen.rows + own.rows,
                cut: seen.cut + own.cut,
                nameless: seen.nameless + own.nameless,
            };
            match &mut all {
                Some(all) => all.merge(tally),
                None => all = Some(tally),
            }
        }
        self.rows.store(seen.rows, Ordering::Relaxed);
        self.cut.store(seen.cut, Ordering::Relaxed);
        self.nameless.store(seen.nameless, Ordering::Relaxed);
        all
    }

    /// The rows of one person.
    pub fn of(&self, person: u64) -> Vec<Row> {
        let mut found = Vec::new();
        self.part(part_of(person), &mut Desk::default(), |events| {
            let is_it = events.person == person;
            if is_it {
                events.unpack(&mut found);
            }
            !is_it
        });
        found
    }

    /// The links of an id of a device or session.
    pub fn links_of(&self, id: u64) -> Vec<Link> {
        self.links(part_of(id)).filter(|link| link.id == id).collect()
    }

    /// Number of rows that the last count has read.
    pub fn rows(&self) -> u64 {
        self.rows.load(Ordering::Relaxed)
    }

    /// Number of people for whom the last count left out rows.
    pub fn cut(&self) -> u64 {
        self.cut.load(Ordering::Relaxed)
    }

    /// Number of matching rows that are not attributed to any person.
    pub fn nameless(&self) -> u64 {
        self.nameless.load(Ordering::Relaxed)
    }

    /// Number of ids that were resolved to a user.
    pub fn linked(&self) -> u64 {
        self.joined.people
    }

    fn on_all_cores<W: Send>(
        &self,
        new: &(dyn Fn() -> W + Sync),
        work: &(dyn Fn(&mut W, usize) -> bool + Sync),
    ) -> Option<Vec<W>> {
        let (next, is_over) = (AtomicUsize::new(self.parts.start), AtomicBool::new(false));
        let run = || {
            let mut worker = new();
            loop {
                let part = next.fetch_add(1, Ordering::Relaxed);
                if part >= self.parts.end {
                    return Some(worker);
                }
                if is_over.load(Ordering::Relaxed) || !work(&mut worker, part) {
                    is_over.store(true, Ordering::Relaxed);
                    return None;
                }
            }
        };
        let rows: usize = self.sources.iter().map(|source| source.run.rows()).sum();
        let cores = if rows <= ROWS_ALONE_MAX {
            1
        } else {
            std::thread::available_parallelism().map_or(1, NonZero::get)
        };
        std::thread::scope(|scope| {
            let others: Vec<_> = (1..cores).map(|_| scope.spawn(run)).collect();
            let own = run();
            let others = others
                .into_iter()
                .map(|other| other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
            std::iter::once(own).chain(others).collect()
        })
    }

    /// Calls `see` with the events of each person in a part. Stops and returns false as soon as
    /// `see` returns false.
    fn part(&self, part: usize, desk: &mut Desk, mut see: impl FnMut(Packed<'_>) -> bool) -> bool {
        self.gather(part, desk);
        let Desk { staged, placed, decoded, keys, seen, .. } = desk;
        let mut placed = &placed[..staged.len()];
        let large = &self.by_part[part].large;
        if decoded.len() < large.len() {
            decoded.resize_with(large.len(), DecodedPart::default);
        }
        let decoded = &mut decoded[..large.len()];
        for (own, source) in decoded.iter_mut().zip(self.chosen(large)) {
            own.read(&source.run, part, self.keys_of(source));
        }
        let (joined, from_ms) = (self.joined.ids_of(part), from_begin(self.from));
        let mut upcoming = decoded.iter().map(DecodedPart::person).fold(NOBODY, u64::min);
        loop {
            let person = placed.first().map_or(upcoming, |(person, _)| upcoming.min(*person));
            if person == NOBODY {
                return true;
            }
            keys.clear();
            upcoming = NOBODY;
            let is_linked = !joined.is_empty() && joined.binary_search(&person).is_ok();
            for own in decoded.iter_mut() {
                while own.person() == person {
                    if is_linked && own.is_unnamed() {
                        own.skip();
                    } else {
                        own.take(keys);
                    }
                }
                upcoming = upcoming.min(own.person());
            }
            while let [(next, key), rest @ ..] = placed
                && *next == person
            {
                keys.push(*key);
                placed = rest;
            }
            if is_nameless(person) {
                let fits = |key: &&Key| self.kinds[**key as usize & KINDS_MAX].0 != 0;
                seen.nameless += keys.iter().filter(fits).count() as u64;
                continue;
            }
            if keys.is_empty() {
                continue;
            }
            seen.rows += keys.len() as u64;
            person::sort(keys);
            if keys.len() > PERSON_ROWS_MAX {
                seen.cut += 1;
                keys.truncate(PERSON_ROWS_MAX);
            }
            if !see(Packed { person, keys, from_ms, kinds: &self.kinds }) {
                return false;
            }
        }
    }

    /// Returns a function that maps the time and kind of a row to its key, and to whether the row
    /// matches the query.
    #[inline(always)]
    fn keys_of<'k>(&self, source: &'k Chosen) -> impl Fn(u64, u32) -> (Key, bool) + use<'k> {
        let (kinds, base, (from, to)) = (&*source.kinds, self.from, self.times_of(source));
        let length = (to + 1).saturating_sub(from);
        move |time, kind| {
            let kind = kinds.get(kind as usize).copied().unwrap_or(NO_KIND);
            let is_wanted = (kind != NO_KIND) & (time.wrapping_sub(from) < length);
            (time.wrapping_sub(base) << KIND_BITS | u64::from(kind), is_wanted)
        }
    }

    /// The first and last relevant time of a run, in milliseconds since the year 1.
    fn times_of(&self, Chosen { scope, .. }: &Chosen) -> (u64, u64) {
        (self.from.max(since_begin(scope.from_ms)), self.to.min(since_begin(scope.to_ms)))
    }

    fn chosen<'s>(&'s self, indexes: &'s [u32]) -> impl Iterator<Item = &'s Chosen> {
        indexes.iter().map(|at| &self.sources[*at as usize])
    }

    /// All runs that have a part.
    fn sources_of(&self, part: usize) -> impl Iterator<Item = &Chosen> {
        let RunsOfPart { large, small } = &self.by_part[part];
        self.chosen(large).chain(self.chosen(small))
    }

    /// Sorts the rows of the small runs by person.
    fn gather(&self, part: usize, desk: &mut Desk) {
        let Desk { staged, placed, ends, .. } = desk;
        staged.clear();
        let joined = self.joined.ids_of(part);
        for source in self.chosen(&self.by_part[part].small) {
            let (mut last, mut is_elsewhere, key_of) = (0, false, self.keys_of(source));
            source.run.each(part, |person, is_unnamed, time, kind| {
                let (key, is_wanted) = key_of(time, kind);
                if !is_wanted {
                    return;
                }
                if is_unnamed && !joined.is_empty() {
                    if person != last {
                        (last, is_elsewhere) = (person, joined.binary_search(&person).is_ok());
                    }
                    if is_elsewhere {
                        return;
                    }
                }
                staged.push((person, key));
            });
        }
        staged.extend_from_slice(self.joined.rows_of(part));
        if staged.is_empty() {
            return;
        }
        // Uses about as many buckets as rows, indexed by the next bits of the person's number, so
        // that few people share a bucket.
        let bits = staged.len().ilog2().clamp(1, 14);
        let place = |person: u64| (person >> (REST_BITS - bits)) as usize & ((1 << bits) - 1);
        ends.clear();
        ends.resize((1 << bits) + 1, 0);
        staged.iter().for_each(|(person, _)| ends[place(*person) + 1] += 1);
        (1..ends.len()).for_each(|at| ends[at] += ends[at - 1]);
        if placed.len() < staged.len() {
            placed.resize(staged.len(), (0, 0));
        }
        for row in staged.iter() {
            let end = &mut ends[place(row.0)];
            placed[*end as usize] = *row;
            *end += 1;
        }
        let mut begin = 0;
        for end in &ends[..1 << bits] {
            let same = &mut placed[begin..*end as usize];
            begin = *end as usize;
            if same
                .first()
                .is_some_and(|(first, _)| !same.iter().all(|(person, _)| person == first))
            {
                same.sort_unstable_by_key(|(person, _)| *person);
            }
        }
    }
}

/// Gives each distinct meaning of a row kind a number that is shared by all runs. Returns the
/// meanings, and the runs with their kinds mapped to these numbers.
fn choose(sources: Vec<Source>) -> (Vec<(u32, u32)>, Vec<Chosen>) {
    // Runs of one shard share their meanings.
    let mut shared: HashMap<*const Meaning, Arc<[Meaning]>> = HashMap::new();
    for Source { meanings, .. } in &sources {
        shared.entry(meanings.as_ptr()).or_insert_with(|| meanings.clone());
    }
    let of_all = || shared.values().flat_map(|meanings| meanings.iter().flatten());
    let order = |(fits, context): &(u32, u32)| (fits.trailing_zeros(), *fits, *context);
    let sorted = |mut kinds: Vec<(u32, u32)>| {
        kinds.sort_unstable_by_key(order);
        kinds.dedup();
        kinds
    };
    let mut kinds = sorted(of_all().copied().collect());
    let has_groups = kinds.len() <= KINDS_MAX;
    let meant = |(fits, context): (u32, u32)| (fits, if has_groups { context } else { 0 });
    if !has_groups {
        kinds = sorted(kinds.into_iter().map(meant).collect());
    }
    let number = |meaning: &Meaning| {
        let found = meaning
            .and_then(|meaning| kinds.binary_search_by_key(&order(&meant(meaning)), order).ok());
        found.map_or(NO_KIND, |at| at as u32)
    };
    let numbers: HashMap<*const Meaning, Arc<[u32]>> =
        shared.iter().map(|(at, meanings)| (*at, meanings.iter().map(number).collect())).collect();
    let chosen = |Source { run, meanings, members, scope, .. }: Source| {
        let kinds = numbers.get(&meanings.as_ptr())?.clone();
        Some(Chosen { run, kinds, members, scope })
    };
    let sources = sources.into_iter().filter_map(chosen).collect();
    (kinds, sources)
}

/// The user that each id belongs to, with the time at which that was first reported.
pub fn users_of(links: impl IntoIterator<Item = Link>) -> HashMap<u64, (i64, u64)> {
    let mut users: HashMap<u64, (i64, u64)> = HashMap::new();
    for Link { id, user, time_ms } in links {
        let first = users.entry(id).or_insert((time_ms, user));
        *first = (*first).min((time_ms, user));
    }
    users
}
