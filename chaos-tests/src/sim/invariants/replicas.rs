//! Checks that replicas are equal: each has the same entry at the same index, applies every entry
//! once and in order, and has the same state afterwards. Each must also keep as many raw events as
//! it has counted. Checksums of the state are compared only at some entries, because they read all
//! of it.

use std::collections::BTreeMap;

use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::raft::runtime::{ChangedBy, StateChange};

use super::history::{History, hash_of};

/// A checksum reads the whole state, so it is computed only for one in this many entries.
const CHECKED_EVERY: u64 = 8;

#[derive(Default)]
pub struct Replicas {
    /// Log index of the last applied entry, by replica.
    applied: BTreeMap<(u64, ShardId), u64>,
}

impl Replicas {
    pub fn check(
        &mut self,
        node: u64,
        change: &StateChange<'_>,
        history: &mut History,
    ) -> Result<(), String> {
        let (shard, id) = (change.shard, change.log_id);
        self.applied.insert((node, shard), id.index);
        if change.state.applied_index() != id.index {
            return Err(format!(
                "n{node} s{shard}: the state says {} after {id}",
                change.state.applied_index()
            ));
        }
        match (&change.by, history.entry(id.index)) {
            (ChangedBy::Snapshot, None) => {
                return Err(format!(
                    "n{node} s{shard}: a snapshot ends with {id}, which nobody has applied"
                ));
            }
            (ChangedBy::Snapshot, Some(known)) if known.log_id != id => {
                return Err(format!(
                    "n{node} s{shard}: a snapshot ends with {id}, others have {} there",
                    known.log_id
                ));
            }
            (ChangedBy::Entry(entry), Some(known)) => {
                let content = entry.map_or(0, |(command, _)| hash_of(command));
                if (known.log_id, known.content) != (id, content) {
                    return Err(format!(
                        "n{node} s{shard}: applies {id} ({content:x}), others had {} ({:x}) there",
                        known.log_id, known.content
                    ));
                }
            }
            (ChangedBy::Entry(_), None) => {
                if id.index > 0 && history.entry(id.index - 1).is_none() {
                    return Err(format!(
                        "n{node} s{shard}: applies {id}, and nobody has applied what is before it"
                    ));
                }
            }
            (ChangedBy::Snapshot, Some(_)) => {}
        }
        let (kept, counted) = (change.state.stats().raw.events, change.state.counters().events);
        if kept != counted {
            return Err(format!(
                "n{node} s{shard}: keeps {kept} events at {id}, and has counted {counted}"
            ));
        }
        // The hash that replicas of a real cluster compare among themselves.
        let hash = change.state.marks().last().map_or(0, |mark| mark.hash);
        if *history.hashes.entry(id.index).or_insert(hash) != hash {
            return Err(format!(
                "n{node} s{shard}: its running hash at {id} is not another replica's"
            ));
        }
        if id.index.is_multiple_of(CHECKED_EVERY) || matches!(change.by, ChangedBy::Snapshot) {
            let checksum = change.state.checksum();
            let known = *history.checksums.entry(id.index).or_insert(checksum);
            if known != checksum {
                let counters = change.state.counters();
                return Err(format!(
                    "n{node} s{shard}: state {checksum:x} at {id}, another replica's was \
                     {known:x} ({counters:?})"
                ));
            }
        }
        Ok(())
    }
}
