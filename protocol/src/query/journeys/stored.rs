//! Combines the journey rows that shards store ([`crate::parcel`]) into one answer.
//!
//! A row is first in the outbox of the shard that counted its event, and then in the shard of its
//! person. For a moment it is in both, and shards answer at different moments. So each shard says
//! which parcels it has sent and received, and every row is taken from exactly one place.

#[cfg(test)]
mod tests;
mod wire;

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tallymesh_journeys::{Meaning, PARTS, Run, Scope, Source};

pub use wire::StoredRuns;

use super::gather::{FoundRows, ShardRowsQuery};
use crate::error::Problem;
use crate::hash::ShardId;
use crate::parcel::{likely_times, shard_of_part};
use crate::query::GroupKey;

/// What a shard says about its stored rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowsState {
    /// The generation of the rows. `None` if the shard stores none, or has yet to make some of them
    /// from raw events.
    pub generation: Option<u64>,
    /// Rows that the query needs have expired before this event time, UTC milliseconds.
    pub gone_ms: i64,
    /// Events that arrived before this time may have no rows, UTC milliseconds.
    pub since_ms: Option<i64>,
    /// Whether rows in the time range may be missing or wrong. If links were asked for, only the
    /// times from which they are wanted count.
    pub is_doubtful: bool,
    /// The last event time for which that is so, whatever was asked, UTC milliseconds.
    #[serde(default)]
    pub doubts_until_ms: Option<i64>,
    /// For each shard, the id of the last parcel that this shard has received from it.
    pub received: Vec<u64>,
    /// The id of this shard's last parcel that all shards have received.
    pub delivered: u64,
}

/// Runs whose rows have the same kinds, with what each kind means for the query.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowsTable {
    /// The id of the parcel, for rows in the outbox. For the open parcel it is the lowest id that
    /// it can get.
    pub parcel: Option<u64>,
    pub meanings: Arc<[Meaning]>,
    pub groups: Vec<GroupKey>,
    /// Each run, and a number that identifies it to other nodes.
    #[serde(skip)]
    pub runs: Vec<(u64, Arc<Run>)>,
}

/// A shard's answer from its stored rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredRows {
    pub state: RowsState,
    pub tables: Vec<RowsTable>,
}

/// The answers of all shards, by shard.
pub struct StoredAnswers(pub Vec<Result<StoredRows, Problem>>);

/// The rows of all shards, each once.
pub struct Combined {
    /// Only rows from this event time on are included, UTC milliseconds.
    pub from_ms: i64,
    pub answers: Vec<(ShardId, Result<FoundRows, Problem>)>,
}

impl RowsState {
    fn received_from(&self, shard: usize) -> u64 {
        self.received.get(shard).copied().unwrap_or_default()
    }
}

impl StoredAnswers {
    fn states(&self) -> impl Iterator<Item = (usize, &RowsState)> {
        self.0.iter().enumerate().filter_map(|(at, rows)| Some((at, &rows.as_ref().ok()?.state)))
    }

    /// Whether all shards that answered have their rows. If not, raw events must be read instead.
    pub fn are_usable(&self) -> bool {
        let mut generations = self.states().map(|(_, state)| state.generation);
        generations.next().is_none_or(|one| one.is_some() && generations.all(|other| other == one))
    }

    /// The shards that answered before they had a parcel which its sender no longer had when it
    /// answered. They have to be asked once more.
    pub fn stale(&self) -> Vec<ShardId> {
        let is_stale = |target: &RowsState| {
            self.states().any(|(at, source)| target.received_from(at) < source.delivered)
        };
        self.states()
            .filter(|(_, state)| is_stale(state))
            .map(|(at, _)| ShardId(at as u16))
            .collect()
    }

    /// Takes the received rows from a second answer. The outbox stays as in the first answer, so no
    /// other shard becomes stale.
    pub fn refresh(&mut self, shard: ShardId, again: Result<StoredRows, Problem>) {
        let answer = &mut self.0[usize::from(shard.0)];
        match (&mut *answer, again) {
            (Ok(first), Ok(StoredRows { state, tables })) => {
                // The two halves fit together only if they are of the same generation.
                let generation =
                    state.generation.filter(|own| first.state.generation == Some(*own));
                let (delivered, gone_ms) =
                    (first.state.delivered, first.state.gone_ms.max(state.gone_ms));
                first.state = RowsState { generation, delivered, gone_ms, ..state };
                first.tables.retain(|table| table.parcel.is_some());
                first.tables.extend(tables.into_iter().filter(|table| table.parcel.is_none()));
            }
            (_, again) => *answer = again,
        }
    }

    /// Works out what lost parcels mean for a query, in a cluster that has had a recovery. Nobody
    /// knows the dates of their events, which may be those of an import. So a gap concerns all
    /// times until its end, and no later ones.
    pub fn allow_for_gaps(&mut self, asked: &ShardRowsQuery) {
        let sent = Vec::from_iter(self.states().map(|(at, source)| (at, source.delivered)));
        for StoredRows { state, .. } in self.0.iter_mut().flatten() {
            let from_ms = asked.from_ms.max(state.gone_ms);
            state.is_doubtful |= state.doubts_until_ms >= Some(from_ms);
            // A shard only notices a gap with the next parcel, which a quiet one never sends.
            for &(source, id) in sent.iter().filter(|(_, id)| likely_times(0, *id).1 < from_ms) {
                state.received.resize(state.received.len().max(source + 1), 0);
                state.received[source] = id.max(state.received[source]);
            }
        }
    }

    /// The links in the answers to a query that asks for [`ShardRowsQuery::links`]. A link may come
    /// twice, from an outbox and from its shard, which does no harm. [`FoundRows::is_cut`] is set
    /// if some may be missing.
    pub fn links(&self, asked: &ShardRowsQuery) -> FoundRows {
        let Some(wanted) = &asked.links else { return FoundRows::default() };
        let (times, mut links) = ((asked.from_ms, asked.to_ms), Vec::new());
        let tables = self.0.iter().flatten().flat_map(|rows| &rows.tables);
        for (_, run) in tables.flat_map(|table| &table.runs) {
            wanted.each_in(run, times, |link| links.push(link));
        }
        // Links that have expired are not missing: their retention limits the reach.
        let began_late = |state: &RowsState| {
            state.since_ms.is_some_and(|since_ms| {
                wanted.is_outside((times.0.max(state.gone_ms), since_ms.saturating_sub(1)))
            })
        };
        let is_cut = self.0.iter().any(Result::is_err)
            || !self.stale().is_empty()
            || self.states().any(|(_, state)| state.is_doubtful || began_late(state));
        FoundRows { links, is_cut, ..FoundRows::default() }
    }

    /// Leaves out the rows in outboxes that their shards have received.
    pub fn combine(self) -> Combined {
        let shards = self.0.len() as u16;
        let from_ms = self.states().map(|(_, state)| state.gone_ms).max().unwrap_or(i64::MIN);
        // A shard that is still stale has lost rows, for example in a recovery.
        let has_lost = !self.stale().is_empty();
        // The people of a shard that did not answer are left out altogether.
        let lacks = |target: ShardId, source: usize, parcel: u64| {
            let rows = self.0[usize::from(target.0)].as_ref();
            rows.is_ok_and(|rows| rows.state.received_from(source) < parcel)
        };
        let found = |at: usize, StoredRows { state, tables }: &StoredRows| {
            let mut all = super::Gathering::default();
            for RowsTable { parcel, meanings, groups, runs } in tables {
                let parts = parcel.map(|parcel| {
                    (0..PARTS).map(|part| lacks(shard_of_part(part, shards), at, parcel)).collect()
                });
                let scope = Scope { from_ms, parts, ..Scope::default() };
                let source = |(_, run): &(u64, Arc<Run>)| Source {
                    run: run.clone(),
                    meanings: meanings.clone(),
                    scope: scope.clone(),
                    ..Source::default()
                };
                all.add(FoundRows {
                    kept: runs.iter().map(source).collect(),
                    groups: groups.clone(),
                    scanned_bytes: runs.iter().map(|(_, run)| run.bytes() as u64).sum(),
                    ..FoundRows::default()
                });
            }
            let is_cut = state.is_doubtful || has_lost;
            FoundRows { kept_since_ms: state.since_ms, is_cut, ..all.found }
        };
        let answer = |(at, rows): (usize, &Result<StoredRows, Problem>)| {
            (ShardId(at as u16), rows.as_ref().map(|rows| found(at, rows)).map_err(Clone::clone))
        };
        Combined { from_ms, answers: self.0.iter().enumerate().map(answer).collect() }
    }
}
