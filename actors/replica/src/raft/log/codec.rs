//! Versioned encoding of everything that the Raft layer writes to the log and to snapshots.
//!
//! The header of an entry (its `meta` field) is, in little-endian: version `u8`, kind `u8`, term
//! `u64`. From version 2 on, entries in the node's own log also have the index that was known to be
//! committed when they were written, `u64`. The index of the entry itself is stored by the log. The
//! body is the command, which can be read in place, or a membership as JSON. Votes, tombstones and
//! the `SnapshotPosition` are rare and small, so they are JSON too. The marker of a log purge has
//! the format of a version 1 header.

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::vote::leader_id_std::CommittedLeaderId;
use serde::{Deserialize, Serialize};
use tallymesh_storage::StorageError;
use tallymesh_storage::wal::LogEntry;

use crate::raft::{Command, Entry, LogId, Membership, Vote, candidate_of, vote_for};

const VERSION: u8 = 1;
const META_BYTES: usize = 10;
/// The format version of entries that include the committed index.
const VERSION_COMMITTED: u8 = 2;
const COMMITTED_META_BYTES: usize = META_BYTES + 8;

/// Raft's part of a snapshot: the last entry that it includes, and the membership at that point.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotPosition {
    pub last_log_id: Option<LogId>,
    pub membership: Membership,
}

pub fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(term), index)
}

/// The id of an entry written before the group's first election. Its term is 0, so every elected
/// leader has a later one.
pub fn first_log_id(index: u64) -> LogId {
    log_id(0, index)
}

fn damaged(what: &str, detail: impl std::fmt::Display) -> StorageError {
    StorageError::Invalid(format!("{what} does not read back: {detail}"))
}

pub fn encode_entry(entry: Entry) -> Result<LogEntry, StorageError> {
    let (kind, body) = match entry.payload {
        EntryPayload::Blank => (0, Bytes::new()),
        EntryPayload::Normal(command) => (1, command.0),
        EntryPayload::Membership(membership) => (2, to_json("a membership", &membership)?),
    };
    let mut meta = [0; META_BYTES];
    meta[0] = VERSION;
    meta[1] = kind;
    meta[2..].copy_from_slice(&entry.log_id.leader_id.term.to_le_bytes());
    Ok(LogEntry { index: entry.log_id.index, meta: Bytes::copy_from_slice(&meta), body })
}

/// Encodes an entry for this node's own log, with the index known to be committed. After a restart,
/// entries up to that index may be applied at once.
pub fn encode_own_entry(entry: Entry, committed: u64) -> Result<LogEntry, StorageError> {
    let entry = encode_entry(entry)?;
    let mut meta = [0; COMMITTED_META_BYTES];
    meta[..META_BYTES].copy_from_slice(&entry.meta);
    meta[0] = VERSION_COMMITTED;
    meta[META_BYTES..].copy_from_slice(&committed.to_le_bytes());
    Ok(LogEntry { meta: Bytes::copy_from_slice(&meta), ..entry })
}

/// Like [`encode_own_entry`], for an entry with a command.
pub fn encode_own_command(term: u64, index: u64, committed: u64, command: Bytes) -> LogEntry {
    let mut meta = [0; COMMITTED_META_BYTES];
    (meta[0], meta[1]) = (VERSION_COMMITTED, 1);
    meta[2..META_BYTES].copy_from_slice(&term.to_le_bytes());
    meta[META_BYTES..].copy_from_slice(&committed.to_le_bytes());
    LogEntry { index, meta: Bytes::copy_from_slice(&meta), body: command }
}

fn decode_meta(index: u64, meta: &[u8]) -> Result<(u8, LogId), StorageError> {
    let known = match meta.first() {
        Some(&VERSION) => META_BYTES,
        Some(&VERSION_COMMITTED) => COMMITTED_META_BYTES,
        found => {
            let detail = format!(
                "version {found:?} at index {index} (this build reads {VERSION} to \
                 {VERSION_COMMITTED})"
            );
            return Err(damaged("an entry's header", detail));
        }
    };
    if meta.len() != known {
        return Err(damaged("an entry's header", format!("{} bytes at index {index}", meta.len())));
    }
    let mut term = [0; 8];
    term.copy_from_slice(&meta[2..META_BYTES]);
    Ok((meta[1], log_id(u64::from_le_bytes(term), index)))
}

/// Returns the index that was known to be committed when the entry was written, or 0 if the entry
/// does not record it.
pub fn decode_committed(meta: &[u8]) -> u64 {
    let said = meta.get(META_BYTES..).and_then(|bytes| bytes.try_into().ok());
    said.map_or(0, u64::from_le_bytes)
}

pub fn decode_log_id(index: u64, meta: &[u8]) -> Result<LogId, StorageError> {
    decode_meta(index, meta).map(|(_, id)| id)
}

/// Decodes the index and the command of an entry. The command is empty for Raft's internal entries.
pub fn decode_command(
    LogEntry { index, meta, body }: LogEntry,
) -> Result<(u64, Bytes), StorageError> {
    let (kind, _) = decode_meta(index, &meta)?;
    Ok((index, if kind == 1 { body } else { Bytes::new() }))
}

pub fn decode_entry(LogEntry { index, meta, body }: LogEntry) -> Result<Entry, StorageError> {
    let (kind, log_id) = decode_meta(index, &meta)?;
    let payload = match kind {
        0 => EntryPayload::Blank,
        1 => EntryPayload::Normal(Command(body)),
        2 => EntryPayload::Membership(from_json("a membership", &body)?),
        other => {
            return Err(damaged("an entry's header", format!("kind {other} at index {index}")));
        }
    };
    Ok(Entry { log_id, payload })
}

/// Encodes the id of an entry in the format of entry metadata, for the marker that records a log
/// purge.
pub fn encode_log_id(id: &LogId) -> Bytes {
    let mut meta = [0; META_BYTES];
    meta[0] = VERSION;
    meta[2..].copy_from_slice(&id.leader_id.term.to_le_bytes());
    Bytes::copy_from_slice(&meta)
}

/// A vote as it is stored. Unlike openraft's own, it may have no candidate.
#[derive(Serialize, Deserialize)]
struct StoredVote {
    leader_id: StoredLeaderId,
    committed: bool,
}

#[derive(Serialize, Deserialize)]
struct StoredLeaderId {
    term: u64,
    voted_for: Option<u64>,
}

pub fn encode_vote(vote: &Vote) -> Result<Bytes, StorageError> {
    let leader_id = StoredLeaderId { term: vote.leader_id.term, voted_for: candidate_of(vote) };
    to_json("a vote", &StoredVote { leader_id, committed: vote.committed })
}

pub fn decode_vote(bytes: &[u8]) -> Result<Vote, StorageError> {
    let StoredVote { leader_id, committed } = from_json("the vote", bytes)?;
    Ok(Vote { committed, ..vote_for(leader_id.term, leader_id.voted_for) })
}

/// The record that the node's log keeps of a removed replica, besides its vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaTombstone {
    /// Whether the removal is complete. If not, it has to be continued.
    pub is_removed: bool,
    /// The last entry that the replica had.
    pub last: Option<LogId>,
}

pub fn encode_tombstone(tombstone: &ReplicaTombstone) -> Result<Bytes, StorageError> {
    to_json("replica tombstone", tombstone)
}

pub fn decode_tombstone(bytes: &[u8]) -> Result<ReplicaTombstone, StorageError> {
    from_json("replica tombstone", bytes)
}

impl SnapshotPosition {
    pub fn encode(&self) -> Result<Bytes, StorageError> {
        to_json("the end of a snapshot", self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, StorageError> {
        from_json("the end of a snapshot", bytes)
    }
}

fn to_json<T: Serialize>(what: &str, value: &T) -> Result<Bytes, StorageError> {
    serde_json::to_vec(&Versioned { version: VERSION, value })
        .map(Bytes::from)
        .map_err(|e| StorageError::Invalid(format!("{what} cannot be written: {e}")))
}

fn from_json<T: for<'a> Deserialize<'a>>(what: &str, bytes: &[u8]) -> Result<T, StorageError> {
    let read: Versioned<T> = serde_json::from_slice(bytes).map_err(|e| damaged(what, e))?;
    if read.version != VERSION {
        return Err(damaged(
            what,
            format!("version {} (this build reads {VERSION})", read.version),
        ));
    }
    Ok(read.value)
}

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    version: u8,
    value: T,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::raft::Peer;

    #[test]
    fn entries_of_every_kind_read_back() {
        let members = BTreeMap::from([(7, Peer { address: "10.0.0.1:7071".to_owned() })]);
        let payloads = [
            EntryPayload::Blank,
            EntryPayload::Normal(Command(Bytes::from_static(b"command"))),
            EntryPayload::Membership(openraft::Membership::from(members)),
        ];
        for (index, payload) in payloads.into_iter().enumerate() {
            let entry = Entry { log_id: log_id(9, index as u64), payload };
            assert_eq!(
                decode_entry(encode_entry(entry.clone()).expect("encodes")).expect("own encoding"),
                entry
            );
            assert_eq!(
                decode_log_id(index as u64, &encode_log_id(&entry.log_id)).expect("own encoding"),
                entry.log_id
            );
            let own = encode_own_entry(entry.clone(), 77).expect("encodes");
            assert_eq!(decode_committed(&own.meta), 77);
            assert_eq!(decode_entry(own).expect("own encoding"), entry);
            assert_eq!(
                decode_committed(&encode_entry(entry).expect("encodes").meta),
                0,
                "older logs do not say"
            );
        }
    }

    #[test]
    fn bytes_of_other_versions_are_refused() {
        let entry = encode_entry(Entry { log_id: log_id(1, 2), payload: EntryPayload::Blank })
            .expect("encodes");
        for (at, value) in [(0, 2), (0, 3), (1, 9)] {
            let mut meta = entry.meta.to_vec();
            meta[at] = value;
            assert!(decode_entry(LogEntry { meta: meta.into(), ..entry.clone() }).is_err());
        }
        assert!(decode_entry(LogEntry { meta: entry.meta.slice(1..), ..entry }).is_err());
        assert!(
            decode_vote(
                br#"{"version":2,"value":{"leader_id":{"term":1,"voted_for":0},"committed":true}}"#
            )
            .is_err()
        );
        assert_eq!(
            decode_vote(
                br#"{"version":1,"value":{"leader_id":{"term":1,"voted_for":0},"committed":true}}"#
            )
            .expect("what is on disks"),
            Vote::new_committed(1, 0)
        );
    }

    /// These texts were written with openraft 0.9, and builds that have it must read ours.
    #[test]
    fn votes_and_positions_keep_their_json() {
        let text =
            r#"{"version":1,"value":{"leader_id":{"term":7,"voted_for":null},"committed":false}}"#;
        let vote = decode_vote(text.as_bytes()).expect("a term without a vote");
        assert_eq!((vote.leader_id.term, candidate_of(&vote)), (7, None));
        assert_eq!(encode_vote(&vote).expect("encodes"), text);
        let text = concat!(
            r#"{"version":1,"value":{"last_log_id":{"leader_id":1,"index":4},"membership":{"#,
            r#""log_id":{"leader_id":0,"index":0},"#,
            r#""membership":{"configs":[[1]],"nodes":{"1":{"address":""}}}}}}"#
        );
        let position = SnapshotPosition::decode(text.as_bytes()).expect("a position");
        assert_eq!(position.last_log_id, Some(log_id(1, 4)));
        assert_eq!(position.encode().expect("encodes"), text);
    }

    #[test]
    fn commands_print_as_their_size() {
        let entry = Entry {
            log_id: log_id(1, 2),
            payload: EntryPayload::Normal(Command(Bytes::from_static(b"secret"))),
        };
        assert!(!format!("{entry:?} {entry}").contains("secret"));
        assert_eq!(format!("{:?}", Command(Bytes::from_static(b"secret"))), "Command(6 bytes)");
    }
}
