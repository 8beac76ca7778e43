//! Leaves out deleted and expired rows whenever rows are copied.
//!
//! Replicas write their snapshots at different moments. The result must therefore be the same as if
//! each removal had been applied when it arrived: it affects only what was received before it.

use std::collections::BTreeMap;
use std::sync::Arc;

use hashbrown::HashMap;
use tallymesh_journeys::{CountedLink, Link, Run};
use tallymesh_protocol::parcel::{links_in, rows_in};
use tallymesh_protocol::time::DAY_MS;

use super::kinds::Table;
use super::rows::{Received, Sink, one_report};
use super::{Times, widen};

/// The id, the user and the day of a link.
pub(super) type LinkKey = (u64, u64, i64);

pub(super) fn key_of(link: &CountedLink) -> LinkKey {
    (link.id, link.user, link.first_ms.div_euclid(DAY_MS))
}

/// What a section does to a link.
#[derive(Clone, Copy)]
enum Change {
    Add(CountedLink),
    /// Removes the report with this time.
    Remove(i64),
    Erase,
}

/// The removals of one tenant that are not applied to its blocks yet. Equal rows cannot be told
/// apart, so each removed row is left out once, wherever it is met first. Rows must be met in the
/// order of their sections.
#[derive(Default)]
pub(super) struct Removals {
    /// For each removed row, the section that removes it; 0 once the row has been met.
    owed: Vec<u64>,
    /// Indexes into `owed` by person, time and kind, the earliest last.
    rows: HashMap<(u64, i64, u32), Vec<u32>>,
    /// The links that lose reports, and each change with its section. Their reports are held here
    /// until all have been met, because only then is it known which ones remain.
    links: HashMap<LinkKey, Vec<(u64, Change)>>,
    times: Option<Times>,
    /// Erased people, each with the sections that say so, the earliest last.
    erased: HashMap<u64, Vec<u64>>,
}

impl Removals {
    pub fn of(tenant: &str, received: &[Arc<Received>]) -> Self {
        let mut all = Self::default();
        for removal in received.iter().rev().filter(|one| one.is_removal && one.tenant == tenant) {
            for row in rows_in(&removal.rows) {
                for kind in removal.stored_as[usize::from(row.key)].into_iter().flatten() {
                    let equal = all.rows.entry((row.person, row.time_ms, kind)).or_default();
                    equal.push(all.owed.len() as u32);
                }
                all.owed.push(removal.order);
            }
            for Link { id, user, time_ms } in links_in(&removal.links) {
                let changes = all.links.entry(key_of(&one_report(id, user, time_ms))).or_default();
                changes.push((removal.order, Change::Remove(time_ms)));
            }
            for person in &removal.erased {
                all.erased.entry(*person).or_default().push(removal.order);
            }
            removal.times.into_iter().for_each(|times| widen(&mut all.times, times));
        }
        all
    }

    pub fn is_empty(&self) -> bool {
        self.times.is_none() && self.erased.is_empty()
    }

    /// Whether rows between two times may be affected. If so, ask [`Self::touches`].
    pub fn may_touch(&self, times: Times) -> bool {
        !self.erased.is_empty() || self.has_rows_of(times)
    }

    fn has_rows_of(&self, (from_ms, to_ms): Times) -> bool {
        self.times.is_some_and(|(first_ms, last_ms)| first_ms <= to_ms && last_ms >= from_ms)
    }

    /// Whether a run may have anything that is to be left out.
    pub fn touches(&self, run: &Run) -> bool {
        let is_erased = |person| self.erased.contains_key(&person);
        let is_affected = |link: CountedLink| {
            is_erased(link.id) || is_erased(link.user) || self.links.contains_key(&key_of(&link))
        };
        if self.erased.keys().any(|person| run.has_person(*person))
            || run.all_links().any(is_affected)
        {
            return true;
        }
        let mut has_any = false;
        if self.has_rows_of(run.times()) {
            run.each_row(|person, _, time_ms, kind| {
                has_any |= self.rows.contains_key(&(person, time_ms, kind));
            });
        }
        has_any
    }

    /// The first section after `order` that erases a person.
    fn erased_after(&self, person: u64, order: u64) -> Option<u64> {
        self.erased.get(&person)?.iter().copied().rfind(|erased| order < *erased)
    }

    /// Whether a row that came with the section `order` is left out.
    fn takes_row(&mut self, (person, time_ms, kind): (u64, i64, u32), order: u64) -> bool {
        let erased = self.erased_after(person, order);
        if let Some(equal) = self.rows.get_mut(&(person, time_ms, kind)) {
            while equal.pop_if(|at| self.owed[*at as usize] <= order).is_some() {}
            // A removal that comes after the erasure is meant for a newer row.
            let next = equal.last().map(|at| &mut self.owed[*at as usize]);
            if let Some(owed) = next.filter(|owed| erased.is_none_or(|erased| **owed <= erased)) {
                *owed = 0;
                return true;
            }
        }
        erased.is_some()
    }

    /// Whether a link that came with the section `order` is left out, or held back.
    fn takes_link(&mut self, link: CountedLink, order: u64) -> bool {
        if let Some(changes) = self.links.get_mut(&key_of(&link)) {
            changes.push((order, Change::Add(link)));
            return true;
        }
        [link.id, link.user].into_iter().any(|one| self.erased_after(one, order).is_some())
    }

    /// Passes on what remains of the links that were held back. Call it after all rows.
    pub fn finish(self, gone_ms: i64, to: &mut impl Sink) {
        for ((id, user, _), mut changes) in self.links {
            let erased = [id, user].into_iter().filter_map(|one| self.erased.get(&one)).flatten();
            changes.extend(erased.map(|order| (*order, Change::Erase)));
            changes.sort_by_key(|(order, _)| *order);
            let mut reports = Reports::default();
            for (_, change) in changes {
                match change {
                    Change::Add(link) => reports.add((link.first_ms, link.last_ms), link.events),
                    Change::Remove(time_ms) => reports.remove(time_ms),
                    Change::Erase => reports = Reports::default(),
                }
            }
            let exact = reports.exact.into_iter().map(|(at_ms, events)| ((at_ms, at_ms), events));
            for ((first_ms, last_ms), events) in exact.chain(reports.spans) {
                pass_link(CountedLink { id, user, first_ms, last_ms, events }, gone_ms, to);
            }
        }
    }
}

/// How many events reported a link on one day.
#[derive(Default)]
struct Reports {
    /// Those whose time is known.
    exact: BTreeMap<i64, u32>,
    /// Those that a block has counted together.
    spans: Vec<(Times, u32)>,
}

impl Reports {
    fn add(&mut self, (first_ms, last_ms): Times, events: u32) {
        if first_ms == last_ms {
            let known = self.exact.entry(first_ms).or_default();
            *known = known.saturating_add(events);
        } else {
            self.spans.push(((first_ms, last_ms), events));
        }
    }

    fn remove(&mut self, time_ms: i64) {
        if let Some(events) = self.exact.get_mut(&time_ms).filter(|events| **events > 0) {
            *events -= 1;
            return;
        }
        // Any span around this time may have the report, so they can no longer be told apart.
        let (mut joined, mut sum) = (None, 0u32);
        let is_around =
            |((from_ms, to_ms), _): &mut (Times, u32)| (*from_ms..=*to_ms).contains(&time_ms);
        for (times, events) in self.spans.extract_if(.., is_around) {
            widen(&mut joined, times);
            sum = sum.saturating_add(events);
        }
        self.spans.extend(joined.filter(|_| sum > 1).map(|times| (times, sum - 1)));
    }
}

#[inline]
fn pass_link(link: CountedLink, gone_ms: i64, to: &mut impl Sink) {
    if link.events > 0 && link.last_ms >= gone_ms {
        to.link(CountedLink { first_ms: link.first_ms.max(gone_ms), ..link });
    }
}

/// A sink that passes on only what is neither removed nor expired. Some links come later, from
/// [`Removals::finish`].
pub(super) struct Sieve<'a, S> {
    pub to: &'a mut S,
    pub removals: &'a mut Removals,
    pub table: &'a Table,
    /// The time before which everything has expired, UTC milliseconds.
    pub gone_ms: i64,
    /// The section that the rows come from.
    pub order: u64,
}

impl<S: Sink> Sink for Sieve<'_, S> {
    #[inline]
    fn row(&mut self, person: u64, is_unnamed: bool, time_ms: i64, kind: u32) {
        let own_ms = self.table.all.get(kind as usize).map_or(i64::MAX, |kind| kind.gone_ms);
        let is_left_out = time_ms < self.gone_ms.max(own_ms)
            || (!self.removals.is_empty()
                && self.removals.takes_row((person, time_ms, kind), self.order));
        if !is_left_out {
            self.to.row(person, is_unnamed, time_ms, kind);
        }
    }

    #[inline]
    fn link(&mut self, link: CountedLink) {
        if self.removals.is_empty() || !self.removals.takes_link(link, self.order) {
            pass_link(link, self.gone_ms, self.to);
        }
    }
}
