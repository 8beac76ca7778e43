//! Assigns events from before a login to the user who logged in. Such rows have only the id of a
//! device or session (an "unnamed" id). A `Link` says which user that id belongs to.

use std::sync::Arc;

use super::{Chosen, People};
use crate::run::{Cursor, NOBODY, PARTS, REST_BITS, part_of};
use crate::{Link, Run};

/// Rows that are assigned to another person.
#[derive(Debug, Default)]
pub(super) struct Joined {
    /// For each part: the sorted ids whose rows belong to a user.
    ids: Vec<Vec<u64>>,
    /// For each part: the reassigned rows, each with its user.
    rows: Vec<Vec<(u64, u64)>>,
    pub people: u64,
}

impl Joined {
    pub fn ids_of(&self, part: usize) -> &[u64] {
        self.ids.get(part).map_or(&[], Vec::as_slice)
    }

    pub fn rows_of(&self, part: usize) -> &[(u64, u64)] {
        self.rows.get(part).map_or(&[], Vec::as_slice)
    }
}

/// The results of one core.
#[derive(Default)]
struct Found {
    ids: Vec<(usize, Vec<u64>)>,
    rows: Vec<(u64, u64)>,
    /// A Bloom filter with one hash function (`like`) over the ids of devices and sessions that
    /// have rows in one part. If `has_unnamed[like(id)]` is false, the id has no rows and its links
    /// are skipped. If it is true, the id may have rows, or may only share the slot with another.
    has_unnamed: Vec<bool>,
    /// The links of one part: id, time, user.
    links: Vec<(u64, i64, u64)>,
}

/// Bits of an id that the filter uses.
const LIKE_BITS: u32 = 14;

const fn like(id: u64) -> usize {
    (id >> (REST_BITS - LIKE_BITS)) as usize & ((1 << LIKE_BITS) - 1)
}

impl Chosen {
    /// Returns the links for the ids in a part that were reported within a time range. A block only
    /// knows when each link was first and last reported. So if a block extends beyond the range,
    /// the runs that it was merged from are used instead; otherwise the answer would depend on
    /// whether the block exists.
    fn links(&self, part: usize, from: u64, to: u64) -> impl Iterator<Item = Link> {
        let is_whole = self.members.is_empty() || self.run.is_within(from, to);
        let runs: &[Arc<Run>] =
            if is_whole { std::slice::from_ref(&self.run) } else { &self.members };
        runs.iter().flat_map(move |run| run.links(part, from, to))
    }
}

impl People {
    /// The links for the ids in a part: those that runs report within the relevant time, and the
    /// timeless ones.
    pub(super) fn links(&self, part: usize) -> impl Iterator<Item = Link> {
        let of_runs = self.sources_of(part).flat_map(move |source| {
            let (from, to) = self.times_of(source);
            source.links(part, from, to)
        });
        let begin = |part| self.timeless_links.partition_point(|link| part_of(link.id) < part);
        of_runs.chain(self.timeless_links[begin(part)..begin(part + 1)].iter().copied())
    }

    /// Reassigns the rows of linked ids to their users. Most links belong to users who are always
    /// logged in, and most anonymous ids are never linked, so a filter over the ids finds the few
    /// links that matter without reading any rows.
    pub(super) fn join(&self) -> Joined {
        let has =
            |is_there: fn(&Run) -> bool| self.sources.iter().any(|source| is_there(&source.run));
        if (self.timeless_links.is_empty() && !has(Run::has_links)) || !has(Run::has_unnamed) {
            return Joined::default();
        }
        let found = self.on_all_cores(&Found::default, &|found, part| {
            self.join_part(part, found);
            true
        });
        let mut joined =
            Joined { ids: vec![Vec::new(); PARTS], rows: vec![Vec::new(); PARTS], people: 0 };
        for Found { ids, rows, .. } in found.unwrap_or_default() {
            for (part, ids) in ids {
                joined.people += ids.len() as u64;
                joined.ids[part] = ids;
            }
            rows.into_iter().for_each(|row| joined.rows[part_of(row.0)].push(row));
        }
        joined
    }

    fn join_part(&self, part: usize, found: &mut Found) {
        let Found { ids, rows, has_unnamed, links } = found;
        let said = || self.links(part);
        if said().next().is_none() {
            return;
        }
        has_unnamed.clear();
        has_unnamed.resize(1 << LIKE_BITS, false);
        let with_unnamed = || self.sources_of(part).filter(|source| source.run.has_unnamed());
        with_unnamed()
            .flat_map(|source| source.run.unnamed(part))
            .for_each(|id| has_unnamed[like(id)] = true);
        links.clear();
        links.extend(
            said()
                .filter(|link| link.id != 0 && has_unnamed[like(link.id)])
                .map(|link| (link.id, link.time_ms, link.user)),
        );
        // Keeps the first user of each id.
        links.sort_unstable();
        links.dedup_by_key(|(id, ..)| *id);
        if links.is_empty() {
            return;
        }
        let mut joined = Vec::new();
        for source in with_unnamed() {
            let (mut cursor, mut next, key_of) =
                (Cursor::new(&source.run, part), links.iter().peekable(), self.keys_of(source));
            while cursor.person() != NOBODY {
                let id = cursor.person();
                while next.next_if(|(linked, ..)| *linked < id).is_some() {}
                let Some((_, _, user)) =
                    next.peek().filter(|(linked, ..)| *linked == id && cursor.is_unnamed())
                else {
                    cursor.skip();
                    continue;
                };
                let before = rows.len();
                cursor.take(|time, kind| {
                    let (key, is_wanted) = key_of(time, kind);
                    rows.extend(is_wanted.then_some((*user, key)));
                });
                if rows.len() > before {
                    joined.push(id);
                }
            }
        }
        if !joined.is_empty() {
            joined.sort_unstable();
            joined.dedup();
            ids.push((part, joined));
        }
    }
}
