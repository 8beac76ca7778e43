//! Checks that acked writes survive. An ack must name a log entry that contains the batch part,
//! with the same counts as the ack. At the end, when everything has been acked, no event may be
//! missing.

use std::collections::{BTreeMap, BTreeSet};

use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::AppendOutcome;

use super::history::{History, PartCounted, hash_of};
use crate::sim::events::Write;

#[derive(Default)]
pub struct Acked {
    newest: BTreeMap<ShardId, u64>,
    /// Hashes of the acked events by shard and event name.
    events: BTreeMap<(ShardId, usize), BTreeSet<u128>>,
}

impl Acked {
    pub fn newest(&self, shard: ShardId) -> Option<u64> {
        self.newest.get(&shard).copied()
    }

    pub fn check(
        &mut self,
        write: &Write,
        outcome: &AppendOutcome,
        history: &History,
    ) -> Result<(), String> {
        let shard = write.shard;
        let newest = self.newest.entry(shard).or_default();
        *newest = outcome.index.max(*newest);
        for event in write.events.iter() {
            self.events.entry((shard, event.name)).or_default().insert(event.hash);
        }
        let part = PartCounted {
            part: hash_of(&write.bytes),
            counted: outcome.counted,
            duplicates: outcome.duplicates,
        };
        let entry = history
            .entry(outcome.index)
            .ok_or_else(|| format!("s{shard}: {outcome:?} was acked, and nobody has applied it"))?;
        if !entry.parts.contains(&part) {
            return Err(format!(
                "s{shard}: {outcome:?} was acked, entry {} has {:?}, not {part:?}",
                entry.log_id, entry.parts
            ));
        }
        let late = |hash: u128| history.counted_at(hash).is_none_or(|at| at > outcome.index);
        match write.events.iter().find(|event| late(event.hash)) {
            None => Ok(()),
            Some(event) => {
                Err(format!("s{shard}: {outcome:?} was acked, and {event:?} does not count"))
            }
        }
    }

    /// Checks that exactly the acked events were counted. `totals` holds the counts that were read
    /// from the replicas, by shard and event name.
    pub fn settled(&self, totals: &BTreeMap<(ShardId, usize), u64>) -> Vec<Result<(), String>> {
        let compare = |(key, found): (&(ShardId, usize), &u64)| {
            let acked = self.events.get(key).map_or(0, |events| events.len() as u64);
            if acked == *found {
                Ok(())
            } else {
                Err(format!("s{} name {}: {acked} events were acked, {found} count", key.0, key.1))
            }
        };
        totals.iter().map(compare).collect()
    }
}
