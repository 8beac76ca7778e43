//! Disaster recovery: continues a group with a single replica after the majority is lost for good.
//!
//! Raft has no such step, and its guarantees end here. Acknowledged writes that are not in this
//! replica's log are lost. Lost replicas that come back must be kept out; the cluster does that by
//! refusing messages of removed members. An entry at the end of the replica's own log makes it the
//! only voter, in a term far above any that the lost replicas can have reached. Then it elects
//! itself, which commits everything in its log.

use std::collections::BTreeMap;

use bytes::Bytes;
use openraft::EntryPayload;
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::StorageError;
use tallymesh_storage::wal::Wal;

use super::log::codec;
use super::log::codec::ReplicaTombstone;
use super::log::end::LogEnd;
use super::log::tombstone::synced;
use super::{Command, Entry, Peer, Vote};

/// Number of terms skipped beyond the newest known one, because the lost replicas may have held
/// elections since.
const TERMS_SKIPPED: u64 = 1 << 20;

/// Whether a group has been recovered between two terms. Elections alone do not get that far.
pub fn was_recovered(since_term: u64, term: u64) -> bool {
    term.saturating_sub(since_term) > TERMS_SKIPPED / 2
}

/// Makes this node the only voter of a group, and appends `commands`. All but the last come first,
/// so that a power cut cannot leave a group that continues without them. The replica must not be
/// open. If this node has no data of the group, it starts empty. Can be retried after a failure.
/// `epoch` is the number of earlier recoveries that this replica may know nothing of.
///
/// # Errors
/// Fails on a disk error, or if the log cannot be read.
pub async fn make_only_voter(
    wal: &Wal,
    group: ShardId,
    me: u64,
    peer: Peer,
    commands: Vec<Bytes>,
    epoch: u32,
) -> Result<(), StorageError> {
    let state = wal.state(group.0)?;
    let voted = state
        .vote
        .map(|vote| codec::decode_vote(&vote))
        .transpose()?
        .map_or(0, |vote| vote.leader_id.term);
    let last = LogEnd::new(wal, group).last()?;
    // A recovery forces a group twice if it has to discard the replica.
    let of_earlier = u64::from(epoch) * 2 * TERMS_SKIPPED;
    let term =
        voted.max(of_earlier).max(last.map_or(0, |last| last.leader_id.term)) + TERMS_SKIPPED;
    let next = last.map_or(0, |last| last.index + 1);
    if state.meta.is_some() {
        // Clears the vote threshold: no other replica is left to send the entries that it requires.
        let nothing = codec::encode_tombstone(&ReplicaTombstone { is_removed: true, last: None })?;
        synced(|done| wal.meta(group.0, nothing, done)).await?;
    }
    // The vote is written first. Otherwise the log could have an entry from a later term than the
    // vote.
    let vote = codec::encode_vote(&Vote::new(term, me))?;
    synced(|done| wal.vote(group.0, vote, done)).await?;
    let alone = openraft::Membership::from(BTreeMap::from([(me, peer)]));
    let mut payloads =
        Vec::from_iter(commands.into_iter().map(|command| EntryPayload::Normal(Command(command))));
    payloads.insert(payloads.len().saturating_sub(1), EntryPayload::Membership(alone));
    let entries = payloads.into_iter().zip(next..).map(|(payload, index)| {
        codec::encode_own_entry(Entry { log_id: codec::log_id(term, index), payload }, 0)
    });
    let entries = entries.collect::<Result<Vec<_>, _>>()?;
    synced(|done| wal.append(group.0, entries, done)).await
}

#[cfg(test)]
mod tests;
