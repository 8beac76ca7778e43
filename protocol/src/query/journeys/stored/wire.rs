//! Sends stored rows to a node that has no replica of their shard. That node caches the runs, so
//! only new ones are sent.
//!
//! Format: magic `TMJS`, version `u8`, the head as JSON, and the new runs
//! ([`Run::to_stored`]). The head and each run have their length before them (LEB128).

use std::sync::Arc;

use bytes::Bytes;
use hashbrown::{HashMap, HashSet};
use serde::{Deserialize, Serialize};
use tallymesh_journeys::Run;

use super::{RowsState, RowsTable, StoredRows};
use crate::error::Problem;
use crate::parcel::{put_bytes, take_bytes};
use crate::query::journeys::KnownRuns;

const BEGINNING: &[u8] = b"TMJS\x01";
/// No more runs are added to a message of this size, in bytes.
const SENT_BYTES: usize = if cfg!(test) { 1 << 10 } else { 4 << 20 };
/// Maximum number of cached runs that an answer does not need. Each request lists them all, and
/// each query leaves one behind: that of the open parcel.
const SPARE_RUNS_MAX: usize = if cfg!(test) { 8 } else { 4_096 };

#[derive(Serialize, Deserialize)]
struct Head {
    state: RowsState,
    /// Each table, with the numbers of its runs.
    tables: Vec<(RowsTable, Vec<u64>)>,
    /// The numbers of the runs that follow.
    sent: Vec<u64>,
}

impl StoredRows {
    /// Size of all runs, in bytes.
    pub fn bytes(&self) -> u64 {
        self.tables.iter().flat_map(|table| &table.runs).map(|(_, run)| run.bytes() as u64).sum()
    }

    /// Encodes an answer, with as many of the runs that the other node lacks as fit into a message.
    pub fn encode(answer: Result<Self, Problem>, known: &KnownRuns) -> Vec<u8> {
        let (mut runs, known) = (Vec::new(), known.numbers.iter().collect::<HashSet<_>>());
        let head = answer.map(|Self { state, tables }| {
            let mut sent = Vec::new();
            // The outbox comes last, because it will have changed by the next request.
            for (number, run) in tables.iter().flat_map(|table| &table.runs) {
                if !known.contains(number) && runs.len() < SENT_BYTES {
                    put_bytes(&mut runs, &run.to_stored());
                    sent.push(*number);
                }
            }
            let with_numbers = |table: RowsTable| {
                let numbers = table.runs.iter().map(|(number, _)| *number).collect();
                (table, numbers)
            };
            Head { state, tables: tables.into_iter().map(with_numbers).collect(), sent }
        });
        let mut out = BEGINNING.to_vec();
        put_bytes(&mut out, &serde_json::to_vec(&head).unwrap_or_default());
        out.append(&mut runs);
        out
    }
}

/// The runs that this node has received from a shard.
#[derive(Debug, Default)]
pub struct StoredRuns(HashMap<u64, Arc<Run>>);

impl StoredRuns {
    /// `bytes_max` limits the size of the runs for one query.
    pub fn known(&self, bytes_max: u64) -> KnownRuns {
        KnownRuns { numbers: self.0.keys().copied().collect(), bytes_max }
    }

    pub fn bytes(&self) -> usize {
        self.0.values().map(|run| run.bytes()).sum()
    }

    /// Adds the runs of a message. If the cache then exceeds `bytes_max`, the runs that the answer
    /// does not need are dropped. Returns `Ok(None)` if more runs have to be requested, and `None`
    /// if the message is damaged.
    pub fn take_in(
        &mut self,
        message: &[u8],
        bytes_max: u64,
    ) -> Option<Result<Option<StoredRows>, Problem>> {
        let mut rest = message.strip_prefix(BEGINNING)?;
        let Head { state, tables, sent } =
            match serde_json::from_slice(take_bytes(&mut rest)?).ok()? {
                Ok(head) => head,
                Err(problem) => return Some(Err(problem)),
            };
        for number in &sent {
            let run = Run::from_stored(&Bytes::copy_from_slice(take_bytes(&mut rest)?))?;
            self.0.insert(*number, Arc::new(run));
        }
        let needed: HashSet<&u64> = tables.iter().flat_map(|(_, numbers)| numbers).collect();
        if self.bytes() as u64 > bytes_max || self.0.len() > needed.len() + SPARE_RUNS_MAX {
            self.0.retain(|number, _| needed.contains(number));
        }
        drop(needed);
        let with_runs = |(table, numbers): (RowsTable, Vec<u64>)| {
            let runs = numbers.into_iter().map(|at| Some((at, self.0.get(&at)?.clone())));
            Some(RowsTable { runs: runs.collect::<Option<_>>()?, ..table })
        };
        match tables.into_iter().map(with_runs).collect() {
            Some(tables) => Some(Ok(Some(StoredRows { state, tables }))),
            None => (!sent.is_empty()).then_some(Ok(None)),
        }
    }
}
