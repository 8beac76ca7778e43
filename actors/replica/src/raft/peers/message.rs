//! Encodes and decodes the messages between replicas.
//!
//! The layout is, in little-endian: magic `TMR`, version `u8`, length of the head `u32`, zeroes up
//! to 16 bytes, and the head as rkyv bytes. Then the bodies of the entries, each aligned to 16
//! bytes, so that the receiver can read batches in place. The header (`meta`) and body of an entry
//! have the format of the log ([`crate::raft::log::codec`]), so a follower stores the same body as
//! the leader.

use bytes::Bytes;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};
use tallymesh_storage::StorageError;
use tallymesh_storage::wal::LogEntry;

use crate::raft::log::codec;
use crate::raft::{
    LogId, ShardRaft, ShardSnapshot, Snapshot, SnapshotMeta, Vote, candidate_of, vote_for,
};

const MAGIC: &[u8; 3] = b"TMR";
const VERSION: u8 = 1;
const ALIGN: usize = 16;

#[derive(Debug, thiserror::Error)]
pub enum MessageError {
    #[error("not a message between replicas")]
    NoMessage,
    #[error("message between replicas has version {0}, this build supports {VERSION}")]
    Version(u8),
    #[error("cannot decode a message between replicas: {0}")]
    Damaged(String),
    #[error(transparent)]
    Entry(#[from] StorageError),
}

#[derive(Clone, Copy, Archive, Serialize, Deserialize)]
struct WireVote {
    term: u64,
    voted_for: u64,
    has_voted_for: bool,
    committed: bool,
}

#[derive(Clone, Copy, Archive, Serialize, Deserialize)]
struct WireLogId {
    term: u64,
    index: u64,
}

#[derive(Archive, Serialize, Deserialize)]
struct WireEntry {
    index: u64,
    meta: Vec<u8>,
    at: u64,
    bytes: u64,
}

#[derive(Archive, Serialize, Deserialize)]
struct WireAppend {
    vote: WireVote,
    prev: Option<WireLogId>,
    commit: Option<WireLogId>,
    entries: Vec<WireEntry>,
}

/// The wire format of the answer to an append. `outcome` is 0 for success, 2 for a conflict, and 3
/// for a higher vote. No build has sent 1, which is reserved for partial success up to `log`.
#[derive(Archive, Serialize, Deserialize)]
struct WireAppendAnswer {
    outcome: u8,
    log: Option<WireLogId>,
    vote: Option<WireVote>,
}

#[derive(Archive, Serialize, Deserialize)]
struct WireVoteRequest {
    vote: WireVote,
    last: Option<WireLogId>,
}

#[derive(Archive, Serialize, Deserialize)]
struct WireVoteAnswer {
    vote: WireVote,
    granted: bool,
    last: Option<WireLogId>,
}

#[derive(Archive, Serialize, Deserialize)]
struct WireVoterStatus {
    term: u64,
    voted_for: Option<u64>,
    last: Option<WireLogId>,
    committed: Option<WireLogId>,
    is_confirmed: bool,
}

/// Snapshot metadata is small and rarely sent, so it is encoded as JSON.
#[derive(Archive, Serialize, Deserialize)]
struct WireSnapshot {
    vote: WireVote,
    meta: Vec<u8>,
    manifest: Vec<u8>,
}

impl From<Vote> for WireVote {
    fn from(vote: Vote) -> Self {
        let voted_for = candidate_of(&vote);
        Self {
            term: vote.leader_id.term,
            voted_for: voted_for.unwrap_or(0),
            has_voted_for: voted_for.is_some(),
            committed: vote.committed,
        }
    }
}

impl From<WireVote> for Vote {
    fn from(wire: WireVote) -> Self {
        let vote = vote_for(wire.term, wire.has_voted_for.then_some(wire.voted_for));
        Self { committed: wire.committed, ..vote }
    }
}

impl From<LogId> for WireLogId {
    fn from(id: LogId) -> Self {
        Self { term: id.leader_id.term, index: id.index }
    }
}

impl From<WireLogId> for LogId {
    fn from(wire: WireLogId) -> Self {
        codec::log_id(wire.term, wire.index)
    }
}

fn encode<T>(head: &T, bodies: &[Bytes]) -> Result<Bytes, MessageError>
where
    T: for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, rancor::Error>>,
{
    let head =
        rkyv::to_bytes::<rancor::Error>(head).map_err(|e| MessageError::Damaged(e.to_string()))?;
    let size = ALIGN
        + head.len().next_multiple_of(ALIGN)
        + bodies.iter().map(|b| b.len().next_multiple_of(ALIGN)).sum::<usize>();
    let mut out = AlignedVec::<ALIGN>::with_capacity(size);
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&[VERSION]);
    out.extend_from_slice(&(head.len() as u32).to_le_bytes());
    out.resize(ALIGN, 0);
    out.extend_from_slice(&head);
    out.resize(out.len().next_multiple_of(ALIGN), 0);
    for body in bodies {
        out.extend_from_slice(body);
        out.resize(out.len().next_multiple_of(ALIGN), 0);
    }
    Ok(Bytes::from_owner(out))
}

/// Decodes the head of a message. Also returns the offset at which the entry bodies begin.
fn decode<T>(bytes: &Bytes) -> Result<(T, usize), MessageError>
where
    T: Archive,
    T::Archived: for<'a> CheckBytes<HighValidator<'a, rancor::Error>>
        + Deserialize<T, HighDeserializer<rancor::Error>>,
{
    let (prefix, rest) = bytes.split_first_chunk::<ALIGN>().ok_or(MessageError::NoMessage)?;
    if &prefix[..3] != MAGIC {
        return Err(MessageError::NoMessage);
    }
    if prefix[3] != VERSION {
        return Err(MessageError::Version(prefix[3]));
    }
    let length = u32::from_le_bytes([prefix[4], prefix[5], prefix[6], prefix[7]]) as usize;
    let encoded = rest.get(..length).ok_or(MessageError::NoMessage)?;
    let mut aligned = AlignedVec::<ALIGN>::with_capacity(length);
    aligned.extend_from_slice(encoded);
    let head = rkyv::from_bytes::<T, rancor::Error>(&aligned)
        .map_err(|e| MessageError::Damaged(e.to_string()))?;
    Ok((head, ALIGN + length.next_multiple_of(ALIGN)))
}

pub fn encode_append(rpc: AppendEntriesRequest<ShardRaft>) -> Result<Bytes, MessageError> {
    let (mut entries, mut bodies, mut at) =
        (Vec::with_capacity(rpc.entries.len()), Vec::with_capacity(rpc.entries.len()), 0);
    for entry in rpc.entries {
        let LogEntry { index, meta, body } = codec::encode_entry(entry)?;
        let bytes = body.len() as u64;
        entries.push(WireEntry { index, meta: meta.to_vec(), at, bytes });
        at += bytes.next_multiple_of(ALIGN as u64);
        bodies.push(body);
    }
    let (vote, prev, commit) =
        (rpc.vote.into(), rpc.prev_log_id.map(Into::into), rpc.leader_commit.map(Into::into));
    encode(&WireAppend { vote, prev, commit, entries }, &bodies)
}

pub fn decode_append(bytes: &Bytes) -> Result<AppendEntriesRequest<ShardRaft>, MessageError> {
    let (append, bodies_at): (WireAppend, usize) = decode(bytes)?;
    let entry = |wire: WireEntry| {
        let begin = (wire.at as usize).checked_add(bodies_at);
        let end = begin.and_then(|begin| begin.checked_add(wire.bytes as usize));
        let range = begin.zip(end).filter(|(_, end)| *end <= bytes.len());
        let (begin, end) =
            range.ok_or_else(|| MessageError::Damaged("an entry is cut off".to_owned()))?;
        let entry =
            LogEntry { index: wire.index, meta: wire.meta.into(), body: bytes.slice(begin..end) };
        codec::decode_entry(entry).map_err(MessageError::from)
    };
    let entries = append.entries.into_iter().map(entry).collect::<Result<_, _>>()?;
    Ok(AppendEntriesRequest {
        vote: append.vote.into(),
        prev_log_id: append.prev.map(Into::into),
        entries,
        leader_commit: append.commit.map(Into::into),
    })
}

pub fn encode_append_answer(answer: &AppendResult<ShardRaft>) -> Result<Bytes, MessageError> {
    // A replica takes all entries of a request or none.
    let (outcome, vote) = match answer {
        Ok(_) => (0, None),
        Err(AppendError::Conflict { .. }) => (2, None),
        Err(AppendError::HigherVote(vote)) => (3, Some((*vote).into())),
    };
    encode(&WireAppendAnswer { outcome, log: None, vote }, &[])
}

/// Decodes the answer to an append whose entries follow `prev` and end with `last`.
pub fn decode_append_answer(
    bytes: &Bytes,
    prev: Option<LogId>,
    last: Option<LogId>,
) -> Result<AppendResult<ShardRaft>, MessageError> {
    let (answer, _): (WireAppendAnswer, _) = decode(bytes)?;
    match (answer.outcome, answer.vote, prev) {
        (0, ..) => Ok(Ok(last)),
        (2, _, Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
        (3, Some(vote), _) => Ok(Err(AppendError::HigherVote(vote.into()))),
        (other, ..) => Err(MessageError::Damaged(format!("outcome {other} of an append"))),
    }
}

pub fn encode_vote(rpc: &VoteRequest<ShardRaft>) -> Result<Bytes, MessageError> {
    encode(&WireVoteRequest { vote: rpc.vote.into(), last: rpc.last_log_id.map(Into::into) }, &[])
}

pub fn decode_vote(bytes: &Bytes) -> Result<VoteRequest<ShardRaft>, MessageError> {
    let (rpc, _): (WireVoteRequest, _) = decode(bytes)?;
    Ok(VoteRequest::new(rpc.vote.into(), rpc.last.map(Into::into)))
}

pub fn encode_vote_answer(answer: &VoteResponse<ShardRaft>) -> Result<Bytes, MessageError> {
    encode(
        &WireVoteAnswer {
            vote: answer.vote.into(),
            granted: answer.vote_granted,
            last: answer.last_log_id.map(Into::into),
        },
        &[],
    )
}

pub fn decode_vote_answer(bytes: &Bytes) -> Result<VoteResponse<ShardRaft>, MessageError> {
    let (answer, _): (WireVoteAnswer, _) = decode(bytes)?;
    Ok(VoteResponse {
        vote: answer.vote.into(),
        vote_granted: answer.granted,
        last_log_id: answer.last.map(Into::into),
    })
}

pub fn encode_voter_status(status: &VoterStatus) -> Result<Bytes, MessageError> {
    let VoterStatus { term, voted_for, last, committed, is_confirmed } = *status;
    encode(
        &WireVoterStatus {
            term,
            voted_for,
            last: last.map(Into::into),
            committed: committed.map(Into::into),
            is_confirmed,
        },
        &[],
    )
}

pub fn decode_voter_status(bytes: &Bytes) -> Result<VoterStatus, MessageError> {
    let (WireVoterStatus { term, voted_for, last, committed, is_confirmed }, _) = decode(bytes)?;
    Ok(VoterStatus {
        term,
        voted_for,
        last: last.map(Into::into),
        committed: committed.map(Into::into),
        is_confirmed,
    })
}

pub fn encode_snapshot(vote: Vote, snapshot: &Snapshot) -> Result<Bytes, MessageError> {
    let meta =
        serde_json::to_vec(&snapshot.meta).map_err(|e| MessageError::Damaged(e.to_string()))?;
    encode(
        &WireSnapshot { vote: vote.into(), meta, manifest: snapshot.snapshot.manifest.to_vec() },
        &[],
    )
}

pub fn decode_snapshot(bytes: &Bytes) -> Result<(Vote, Snapshot), MessageError> {
    let (wire, _): (WireSnapshot, _) = decode(bytes)?;
    let meta: SnapshotMeta =
        serde_json::from_slice(&wire.meta).map_err(|e| MessageError::Damaged(e.to_string()))?;
    Ok((
        wire.vote.into(),
        Snapshot { meta, snapshot: ShardSnapshot { manifest: wire.manifest.into() } },
    ))
}

pub fn encode_snapshot_answer(answer: &SnapshotResponse<ShardRaft>) -> Result<Bytes, MessageError> {
    encode(&WireVoteRequest { vote: answer.vote.into(), last: None }, &[])
}

pub fn decode_snapshot_answer(bytes: &Bytes) -> Result<SnapshotResponse<ShardRaft>, MessageError> {
    let (answer, _): (WireVoteRequest, _) = decode(bytes)?;
    Ok(SnapshotResponse { vote: answer.vote.into() })
}

/// Status of a voter: its vote and its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VoterStatus {
    /// Term and candidate of its newest vote.
    pub term: u64,
    pub voted_for: Option<u64>,
    pub last: Option<LogId>,
    /// The newest entry that it knows to be committed.
    pub committed: Option<LogId>,
    /// Whether a leader has confirmed its log since the process started.
    pub is_confirmed: bool,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use openraft::EntryPayload;

    use super::*;
    use crate::raft::{Command, Entry, Peer};

    fn append() -> AppendEntriesRequest<ShardRaft> {
        let members = BTreeMap::from([(7, Peer { address: "10.0.0.1:7071".to_owned() })]);
        let payloads = [
            EntryPayload::Normal(Command(Bytes::from(vec![1; 33]))),
            EntryPayload::Blank,
            EntryPayload::Normal(Command(Bytes::from(vec![2; 16]))),
            EntryPayload::Membership(openraft::Membership::from(members)),
        ];
        let entry = |(at, payload)| Entry { log_id: codec::log_id(5, 10 + at as u64), payload };
        AppendEntriesRequest {
            vote: Vote::new_committed(5, 7),
            prev_log_id: Some(codec::log_id(4, 9)),
            entries: payloads.into_iter().enumerate().map(entry).collect(),
            leader_commit: Some(codec::log_id(5, 8)),
        }
    }

    #[test]
    fn append_reads_back_with_its_bodies_in_place() {
        let bytes = encode_append(append()).expect("encodes");
        let read = decode_append(&bytes).expect("own bytes");
        let sent = append();
        assert_eq!(
            (read.vote, read.prev_log_id, read.leader_commit),
            (sent.vote, sent.prev_log_id, sent.leader_commit)
        );
        assert_eq!(read.entries, sent.entries);
        for entry in &read.entries {
            if let EntryPayload::Normal(Command(body)) = &entry.payload {
                assert!(bytes.as_ptr_range().contains(&body.as_ptr()), "not copied");
                assert!((body.as_ptr() as usize).is_multiple_of(ALIGN));
            }
        }
    }

    #[test]
    fn answers_and_votes_read_back() {
        let vote = Vote::new(3, 9);
        let (prev, last) = (codec::log_id(1, 2), Some(codec::log_id(1, 5)));
        for answer in [
            Ok(last),
            Err(AppendError::Conflict { log_id: prev, hint: None }),
            Err(AppendError::HigherVote(vote)),
        ] {
            let bytes = encode_append_answer(&answer).expect("encodes");
            let read = decode_append_answer(&bytes, Some(prev), last).expect("own bytes");
            assert_eq!(read, answer);
        }
        let request = VoteRequest::new(vote_for(4, None), Some(codec::log_id(1, 2)));
        assert_eq!(
            decode_vote(&encode_vote(&request).expect("encodes")).expect("own bytes"),
            request
        );
        let answer = VoteResponse::new(vote, None, true);
        assert_eq!(
            decode_vote_answer(&encode_vote_answer(&answer).expect("encodes")).expect("own bytes"),
            answer
        );
        let status = VoterStatus {
            term: 3,
            voted_for: Some(9),
            last: Some(codec::log_id(1, 2)),
            committed: None,
            is_confirmed: true,
        };
        assert_eq!(
            decode_voter_status(&encode_voter_status(&status).expect("encodes"))
                .expect("own bytes"),
            status
        );
        let meta = SnapshotMeta {
            last_log_id: Some(codec::log_id(1, 2)),
            last_membership: Default::default(),
        };
        let snapshot = Snapshot {
            meta,
            snapshot: ShardSnapshot { manifest: Bytes::from_static(b"manifest") },
        };
        let (its_vote, read) = decode_snapshot(&encode_snapshot(vote, &snapshot).expect("encodes"))
            .expect("own bytes");
        assert_eq!((its_vote, read.meta, read.snapshot), (vote, snapshot.meta, snapshot.snapshot));
    }

    #[test]
    fn damaged_bytes_are_refused_without_harm() {
        let bytes = encode_append(append()).expect("encodes");
        for length in 0..bytes.len() - 8 {
            // The last body is a membership, whose padding is ignored. So the loop always cuts off
            // more than the padding.
            let _ = decode_append(&bytes.slice(..length));
        }
        assert!(matches!(decode_append(&bytes.slice(..20)), Err(MessageError::NoMessage)));
        let change = |at: usize, value: u8| {
            let mut changed = bytes.to_vec();
            changed[at] = value;
            decode_append(&Bytes::from(changed)).map(drop)
        };
        assert!(matches!(change(0, b'X'), Err(MessageError::NoMessage)));
        assert!(matches!(change(3, 2), Err(MessageError::Version(2))));
        for at in 0..bytes.len() {
            let _ = change(at, 0xff);
        }
    }
}
