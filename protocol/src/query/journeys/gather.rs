//! Defines how a journey query asks each shard for rows (`ShardRowsQuery`), and collects the rows
//! that the shards return (`Gathering`).

mod links;

use std::collections::BTreeSet;
use std::sync::Arc;

use hashbrown::HashMap;
use serde::{Deserialize, Serialize};
use tallymesh_journeys::{Blocks, Link, Meaning, People, Row, Source, ToJoin, users_of};

pub use links::WantedLinks;

use crate::cardinality::OTHER;
use crate::filter::Filter;
use crate::query::GroupKey;
use crate::query::events::{Place, ShardEventsQuery};

/// Maximum number of groups of all shards together. A funnel needs some 500 bytes for each.
const ALL_GROUPS_MAX: usize = 250_000;

/// Selects the events for one part of a query, such as a funnel step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pattern {
    /// Bit of this part in [`Row::fits`].
    pub bit: u8,
    /// Names of events; `None` for all.
    pub names: Option<BTreeSet<String>>,
    /// All filters must match.
    pub filters: Vec<Filter>,
}

/// Which events to return even though they match no part of the query.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Others {
    #[default]
    None,
    /// Events that have a value for the grouping fields.
    Saying,
    All,
}

/// The query for one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardRowsQuery {
    pub tenant: String,
    pub patterns: Vec<Pattern>,
    /// Filters for every event, whichever part it matches.
    pub filters: Vec<Filter>,
    /// Fields that determine the groups.
    pub groups: Vec<String>,
    pub others: Others,
    /// Only these users, by the hashes of their ids. Their ids are then returned too.
    pub people: Option<BTreeSet<u64>>,
    /// Time range, both ends included, UTC milliseconds.
    pub from_ms: i64,
    pub to_ms: i64,
    /// Whether rows belong to the `session_id` that clients sent, instead of a person.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_by_session: bool,
    /// Runs that the requesting node has cached. `None` in requests from older builds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub known: Option<KnownRuns>,
    /// Asks for these links instead of rows. Older builds return all that they store of the range,
    /// which includes them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub links: Option<WantedLinks>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kind {
    User,
    Anonymous,
    Session,
}

/// An id as it was sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Named {
    pub hash: u64,
    pub kind: Kind,
    pub id: String,
}

/// The answer of a shard.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FoundRows {
    /// Cached rows, which may cover more than the requested time range, together with the result of
    /// evaluating this query for each of their event kinds.
    pub kept: Vec<Source>,
    /// Rows from events that were read one by one.
    pub rows: Vec<Row>,
    /// The group keys, numbered from 1 as in [`Row::context`].
    pub groups: Vec<GroupKey>,
    /// Links beside those in `kept`. They count even if they are outside the time range.
    pub links: Vec<Link>,
    pub names: Vec<Named>,
    /// Events that arrived before this time may be missing, UTC milliseconds.
    pub kept_since_ms: Option<i64>,
    pub scanned_bytes: u64,
    /// Number of matching events without any id of a user, device or session.
    pub nameless: u64,
    /// Whether history files were read.
    pub has_read_files: bool,
    /// Whether the query needs properties that were too long to be stored, or rows or links that
    /// are missing, or has more groups than can be told apart.
    pub is_cut: bool,
    /// Tells the requesting node that [`ShardRowsQuery::is_by_session`] was honoured. Older builds
    /// ignore that flag, and return rows by person.
    pub is_by_session: bool,
}

/// The combined answers of several shards.
#[derive(Debug, Default)]
pub struct Gathering {
    pub found: FoundRows,
    numbers: HashMap<GroupKey, u32>,
}

impl ShardRowsQuery {
    /// Makes the query also return events that the filters reject, marked as matching no part. Any
    /// event continues a session, so leaving them out would cut sessions short.
    pub fn keep_unmatched(&mut self) {
        let filters = std::mem::take(&mut self.filters);
        self.patterns.iter_mut().for_each(|pattern| pattern.filters.extend_from_slice(&filters));
        self.others = Others::All;
    }

    /// Converts this into a query for raw events, to read them one by one. With `with_names`, it is
    /// limited to the event names in the patterns, unless other events are requested too.
    pub fn events(&self, with_names: bool) -> ShardEventsQuery {
        let names: Option<BTreeSet<String>> = self
            .patterns
            .iter()
            .map(|pattern| pattern.names.clone())
            .try_fold(BTreeSet::new(), |mut all, names| {
                all.extend(names?);
                Some(all)
            });
        ShardEventsQuery {
            tenant: self.tenant.clone(),
            names: names.filter(|_| with_names && self.others == Others::None),
            filters: Vec::new(),
            user: None,
            search: None,
            from_ms: self.from_ms,
            before: Place { time_ms: self.to_ms, shard: 0, number: 0 },
            limit: 0,
        }
    }
}

impl Gathering {
    pub fn add(&mut self, mut more: FoundRows) {
        let numbers: Vec<u32> = more.groups.drain(..).map(|group| self.number(group)).collect();
        for row in &mut more.rows {
            row.context = (row.context as usize)
                .checked_sub(1)
                .and_then(|at| numbers.get(at).copied())
                .unwrap_or(0);
        }
        let in_groups = |meaning: &Meaning| {
            let number = |context: u32| {
                (context as usize)
                    .checked_sub(1)
                    .and_then(|at| numbers.get(at).copied())
                    .unwrap_or(0)
            };
            meaning.map(|(fits, context)| (fits, number(context)))
        };
        // The runs of one shard share one `meanings` table, so convert it only once.
        let mut last: Option<[Arc<[Meaning]>; 2]> = None;
        for source in &mut more.kept {
            if !last.as_ref().is_some_and(|[own, _]| Arc::ptr_eq(own, &source.meanings)) {
                last = Some([
                    source.meanings.clone(),
                    source.meanings.iter().map(in_groups).collect(),
                ]);
            }
            last.iter().for_each(|[_, here]| source.meanings = here.clone());
        }
        let found = &mut self.found;
        found.kept.append(&mut more.kept);
        if found.rows.is_empty() {
            found.rows = more.rows;
        } else {
            found.rows.append(&mut more.rows);
        }
        found.links.append(&mut more.links);
        found.names.append(&mut more.names);
        found.kept_since_ms = found.kept_since_ms.max(more.kept_since_ms);
        found.scanned_bytes += more.scanned_bytes;
        found.nameless += more.nameless;
        found.has_read_files |= more.has_read_files;
        found.is_cut |= more.is_cut;
    }

    fn number(&mut self, mut group: GroupKey) -> u32 {
        if self.numbers.len() >= ALL_GROUPS_MAX && !self.numbers.contains_key(&group) {
            self.found.is_cut = true;
            group.fill(Some(OTHER.to_owned()));
        }
        let groups = &mut self.found.groups;
        *self.numbers.entry(group).or_insert_with_key(|group| {
            groups.push(group.clone());
            groups.len() as u32
        })
    }

    /// Replaces cached runs of rows by the larger blocks that contain them. Returns the runs that
    /// are worth joining into a block next.
    pub fn stand_in(&mut self, blocks: &Blocks, asked: &ShardRowsQuery) -> ToJoin {
        let (kept, to_join) =
            blocks.stand_in(std::mem::take(&mut self.found.kept), asked.from_ms, asked.to_ms);
        self.found.kept = kept;
        to_join
    }

    /// Numbers the groups in the order of their texts. Events of the same millisecond are sorted by
    /// these numbers, and an answer must not depend on where their rows happened to be.
    fn sort_groups(&mut self) {
        if !self.found.groups.is_sorted() {
            let unsorted = std::mem::take(self).found;
            let mut groups = unsorted.groups.clone();
            groups.sort_unstable();
            self.add(FoundRows { groups, ..FoundRows::default() });
            self.add(unsorted);
        }
    }

    /// Groups the rows by user. The other results remain in `self`, but groups get new numbers.
    pub fn people(&mut self, asked: &ShardRowsQuery) -> People {
        self.sort_groups();
        let mut sources = std::mem::take(&mut self.found.kept);
        let rows = std::mem::take(&mut self.found.rows);
        sources.push(Source::of(&rows, []));
        drop(rows);
        People::with_links(sources, self.found.links.clone(), asked.from_ms, asked.to_ms)
    }

    /// Keeps only the rows of some ids, and of the users that they belong to.
    pub fn keep_only(&mut self, ids: &BTreeSet<u64>, asked: &ShardRowsQuery) {
        let people = self.people(asked);
        self.found.links = ids.iter().flat_map(|id| people.links_of(*id)).collect();
        let users = users_of(self.found.links.iter().copied());
        let all: BTreeSet<u64> =
            ids.iter().copied().chain(users.values().map(|(_, user)| *user)).collect();
        self.found.rows = all.into_iter().flat_map(|person| people.of(person)).collect();
    }

    /// Returns the parts of the query that at least one event may match, as bits of [`Row::fits`].
    pub fn fits(&self) -> u32 {
        let of_kinds = self
            .found
            .kept
            .iter()
            .flat_map(|source| source.meanings.iter().flatten())
            .map(|(fits, _)| *fits);
        of_kinds.chain(self.found.rows.iter().map(|row| row.fits)).fold(0, |all, fits| all | fits)
    }

    /// The group with this number.
    pub fn group(&self, context: u32) -> Option<&GroupKey> {
        (context as usize).checked_sub(1).and_then(|at| self.found.groups.get(at))
    }
}

/// The runs that the requesting node has cached.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownRuns {
    /// Numbers of the runs.
    pub numbers: Vec<u64>,
    /// Maximum cache size for one shard, in bytes.
    pub bytes_max: u64,
}
