//! Messages between the nodes of a cluster, except those of Raft. Small, rare requests are
//! versioned JSON; batches of events are sent as they are.
//!
//! Layout of batches, little-endian: magic `TMFI`, version `u8`, zeros to byte 8, count `u32`,
//! zeros to byte 16. Then for each part: shard `u16`, zeros to byte 4, length `u32`, request number
//! `u64` (0 from older builds), the batch, and zeros to the next multiple of 16. The padding lets
//! the receiver read batches in place.

mod dead_letters;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rkyv::util::AlignedVec;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tallymesh_peer::{Refusal, RefusalCode};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::limits::SHARDS_MAX;
use tallymesh_protocol::query::events::ShardEventsQuery;
use tallymesh_protocol::query::journeys::ShardRowsQuery;
use tallymesh_protocol::retention::{OwnRetention, Times};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_replica::{AppendError, AppendOutcome, ReplicaReport, SentPart};
use tallymesh_storage::journeys::RawRowsQuery;

use super::meta::MetaCommand;
use super::services::Exports;
use super::services::audits::AuditOrder;
use super::services::dead_letters::LetterRequest;
use super::services::room::{Capacity, Size};
use super::services::store_access::StoreReport;
use super::services::usage::IngestCounts;

const VERSION: u8 = 1;
const MAGIC: &[u8; 4] = b"TMFI";
const ALIGN: usize = 16;

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    version: u8,
    value: T,
}

/// Encodes a value as versioned JSON.
///
/// # Errors
/// Fails if the value cannot be serialized.
pub fn to_bytes<T: Serialize>(value: T) -> Result<Bytes, Refusal> {
    let json = serde_json::to_vec(&Versioned { version: VERSION, value });
    json.map(Bytes::from).map_err(|e| Refusal::new(RefusalCode::Failed, e.to_string()))
}

/// # Errors
/// Fails on invalid JSON or an unsupported version.
pub fn from_bytes<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Refusal> {
    let read: Versioned<T> = serde_json::from_slice(bytes)
        .map_err(|e| Refusal::new(RefusalCode::Invalid, e.to_string()))?;
    if read.version != VERSION {
        let detail =
            format!("version {} of node requests; this build speaks {VERSION}", read.version);
        return Err(Refusal::new(RefusalCode::Invalid, detail));
    }
    Ok(read.value)
}

/// Requests of kind [`tallymesh_peer::RpcKind::Metadata`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ask {
    /// Asks for a heartbeat. Answered by [`Heartbeat`].
    #[serde(rename = "beat")]
    Heartbeat,
    /// Proposes a command to the metadata group, which the receiver leads. Answered by
    /// [`Proposed`].
    Propose(Box<MetaCommand>),
    /// Asks whether the receiver has lost the shard's leader, too. Answered by a `bool`.
    #[serde(rename = "lost")]
    LeaderLost { shard: u16 },
    /// Tells a follower to start an election at once, because the leader transfers its leadership.
    /// No answer.
    #[serde(rename = "stand")]
    TimeoutNow { shard: u16 },
    /// Sent by a leader that transfers its leadership to `target`: the voter gives up its lease on
    /// this leader, so that it can vote for the target. Answered by a `bool`.
    #[serde(rename = "let_go")]
    ReleaseLease {
        shard: u16,
        term: u64,
        #[serde(rename = "heir")]
        target: u64,
    },
    /// Asks for the last log entry of every group. Answered by a [`LastLog`] for each.
    #[serde(rename = "logs")]
    LastLogs,
    /// Asks for the node's status. Answered by [`NodeStatus`].
    Status,
    /// Asks for checksums. Answered by a [`super::replicas::compare::ReplicaChecksums`] for each
    /// replica.
    #[serde(rename = "trails")]
    Checksums,
    /// Asks for a snapshot of the shard, to repair another replica with. Answered by its manifest.
    Snapshot { shard: u16 },
    /// Has a replica verify its files of raw events. Answered by
    /// [`tallymesh_storage::raw::RawDamage`].
    RawDamage { shard: u16 },
    /// Says that a file of the receiver's snapshot has arrived damaged. No answer.
    VerifyFiles { shard: u16 },
    /// Asks for the names of a tenant's events in these shards. Answered by strings.
    EventNames { tenant: Tenant, shards: Vec<u16> },
    /// Asks how metrics are used in these shards, for the catalogue. Answered by a
    /// [`tallymesh_replica::local::read::cardinality::MetricUse`] for each.
    MetricUses { tenant: Tenant, shards: Vec<u16> },
    /// Lists a tenant's running queries. Answered by a [`super::services::queries::QueryStatus`]
    /// for each.
    Queries { tenant: Tenant },
    /// Cancels a query. The answer says whether the query existed.
    CancelQuery { tenant: Tenant, number: u64 },
    /// Asks what has changed in a shard since a log index. Answered by
    /// [`tallymesh_storage::shard::changes::Changes`].
    Changes { shard: u16, since: u64 },
    /// Searches the events of a shard. Answered by
    /// [`tallymesh_protocol::query::events::FoundEvents`] or a problem. An older build searches
    /// only if it leads the shard.
    Events { shard: u16, asked: Box<ShardEventsQuery> },
    /// Asks for the events of a shard, ordered by person. Answered by
    /// [rows](tallymesh_protocol::query::journeys::encode_rows) or a problem.
    Journeys { shard: u16, asked: Box<ShardRowsQuery> },
    /// Asks for the journey rows that a shard stores. Answered by
    /// [`tallymesh_protocol::query::journeys::StoredRows`] or a problem.
    StoredRows { shard: u16, asked: Box<ShardRowsQuery> },
    /// Asks for journey rows that are made of a shard's raw events. Answered by
    /// [`tallymesh_storage::journeys::RawRows`] or a problem.
    RawRows { shard: u16, asked: Box<RawRowsQuery> },
    /// Asks for a history file of a shard. Answered by its content.
    HistoryFile { name: String },
    /// Asks a leader for the files that its shard has in the store. Answered by names and sizes.
    StoredSizes { shard: u16 },
    /// A request about tables. [`super::services::TableRequest`] defines the format of both the
    /// text and the answer.
    Tables { asked: String },
    /// Asks for the profiles of these people. Answered by those that exist, as
    /// [`tallymesh_protocol::profile::ProfileChanges`].
    Profiles { shard: u16, tenant: Tenant, people: Vec<u64> },
    /// Invalidates cached profiles of these people. No answer.
    ForgetProfiles { tenant: Tenant, people: Vec<u64> },
    /// Lists the actors of a node. Answered by a [`tallymesh_supervision::ActorStatus`] for each.
    Actors,
    /// Asks for the state of audits. Answered by [`super::services::audits::AuditState`], like the
    /// next two.
    Audits,
    /// Starts an audit.
    Audit(AuditOrder),
    /// Cancels the running audit.
    CancelAudit { run: u64 },
    /// Answered by a [`super::services::dead_letters::LetterPage`].
    DeadLetters { tenant: Tenant, asked: LetterRequest },
    /// Answered, without content, once the shards that the receiver leads have its settings.
    AwaitSettings,
    /// Asks a leader which windows its shard may have deleted. Answered by
    /// [`tallymesh_protocol::completeness::DeletedFrom`], or by `None` if the shard does not have
    /// this retention.
    DeletedFrom { shard: u16, kept: Times, own: Box<OwnRetention> },
}

/// A Raft group as described by its leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupLeadership {
    pub shard: u16,
    pub term: u64,
    pub voters: Vec<u64>,
    pub learners: Vec<u64>,
    /// The old and the new voters, in the middle of a membership change. Not sent by older builds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joint: Option<[BTreeSet<u64>; 2]>,
    /// Whether this membership is committed. Older builds do not report this, so their reports
    /// never cause a replica to be deleted.
    #[serde(default, rename = "settled")]
    pub membership_committed: bool,
    /// Whether the leader reaches a majority of the voters. Assumed to be true for older builds,
    /// which do not report it.
    #[serde(default = "yes")]
    pub has_majority: bool,
    /// Number of events counted; `None` if the state is busy. If this leader is lost, the number
    /// shows how many events the survivors lack.
    #[serde(default)]
    pub events: Option<u64>,
    /// `None` until the replica has been measured, and from older builds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<Size>,
}

fn yes() -> bool {
    true
}

/// Last entry of a group's log on one node. Among several nodes, the log with the greatest last
/// entry contains every committed entry that they know of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastLog {
    pub group: u16,
    pub term: u64,
    pub index: u64,
    /// The voters as of that entry. Empty for a closed replica, and from older builds.
    #[serde(default)]
    pub voters: BTreeSet<u64>,
    /// The old and the new voters, in the middle of a membership change. Not sent by older builds.
    #[serde(default)]
    pub joint: Option<[BTreeSet<u64>; 2]>,
    /// Why the replica has stopped for good. Its log is of no use then, however long it is.
    #[serde(default)]
    pub stopped: Option<String>,
    /// The newest log format that the node reads, or 0 from older builds. The metadata cannot
    /// record an upgrade while it has no majority.
    #[serde(default)]
    pub reads: u16,
}

/// What a node regularly tells the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    pub leads: Vec<GroupLeadership>,
    pub leads_metadata: bool,
    /// The sender's wall clock at the time of the answer, in UTC milliseconds.
    #[serde(default)]
    pub wall_ms: i64,
    /// The node must not take on further leaderships, because it is shutting down, its clock is off
    /// or its disk hangs.
    pub leaving: bool,
    /// Whether the sender's disk hangs, so that other nodes have to take over its shards.
    #[serde(default)]
    pub disk_hangs: bool,
    /// How long a write of the sender's log takes at present, in milliseconds. 0 from older builds.
    #[serde(default)]
    pub sync_ms: u64,
    /// The message for the receiver's operator, set if the receiver is no longer a member.
    #[serde(default, rename = "you_are_gone")]
    pub removal_notice: Option<String>,
    pub definitions_version: u64,
    #[serde(default)]
    pub settings_version: u64,
    /// The last entry of the metadata that the sender has applied. `None` if it cannot apply more
    /// at present, and from older builds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata_index: Option<u64>,
    /// Events that the sender has received since it started, for tenants with a rate limit.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub taken: IngestCounts,
    /// What the sender exports to ClickHouse. `None` while it starts, and from older builds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exports: Option<Exports>,
    /// The sender's access to the history store. `None` if it knows of none, and from older builds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<StoreReport>,
    /// `None` while the sender starts, and from older builds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capacity: Option<Capacity>,
    /// See [`crate::services::NodeServices::say_shard_bytes_max`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard_bytes_max: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Proposed {
    Done,
    Refused(String),
    /// The receiver does not lead the group. Contains the node that may lead it, if known.
    NotLeader(Option<u64>),
    Failed(String),
}

/// Status that a node reports about itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NodeStatus {
    pub shards: Vec<ReplicaReport>,
    /// Settings in the node's configuration that differ from the cluster's. `None` if the node runs
    /// an older build.
    #[serde(default)]
    pub config_drift: Option<Vec<String>>,
    /// Recent failovers in which the node became leader.
    #[serde(default)]
    pub took_over: Vec<Failover>,
    /// Why the node cannot accept writes, if it cannot.
    #[serde(default)]
    pub unready: Option<String>,
    /// Whether the node is read-only because its disk is nearly full.
    #[serde(default)]
    pub read_only: bool,
    /// Other problems, for operators.
    #[serde(default)]
    pub troubles: Vec<String>,
    /// Shards whose replicas differ, each with the members that deviate from the majority, or with
    /// all members if there is no majority.
    #[serde(default)]
    pub unequal: BTreeMap<u16, BTreeSet<u64>>,
}

pub fn encode_parts(parts: &[SentPart]) -> Bytes {
    let size = ALIGN
        + parts.iter().map(|part| ALIGN + part.batch.len().next_multiple_of(ALIGN)).sum::<usize>();
    let mut out = AlignedVec::<ALIGN>::with_capacity(size);
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&[VERSION, 0, 0, 0]);
    out.extend_from_slice(&(parts.len() as u32).to_le_bytes());
    out.resize(ALIGN, 0);
    for SentPart { shard, request, batch } in parts {
        out.extend_from_slice(&shard.0.to_le_bytes());
        out.extend_from_slice(&[0, 0]);
        out.extend_from_slice(&(batch.len() as u32).to_le_bytes());
        out.extend_from_slice(&request.to_le_bytes());
        out.extend_from_slice(batch);
        out.resize(out.len().next_multiple_of(ALIGN), 0);
    }
    Bytes::from_owner(out)
}

/// # Errors
/// Fails if the bytes are not a valid message of batches.
pub fn decode_parts(bytes: &Bytes) -> Result<Vec<SentPart>, Refusal> {
    let invalid = |detail: &str| Refusal::new(RefusalCode::Invalid, detail);
    let (head, _) =
        bytes.split_first_chunk::<ALIGN>().ok_or_else(|| invalid("no batches of events"))?;
    if &head[..4] != MAGIC {
        return Err(invalid("no batches of events"));
    }
    if head[4] != VERSION {
        return Err(Refusal::new(
            RefusalCode::Invalid,
            format!("version {} of batches; this build speaks {VERSION}", head[4]),
        ));
    }
    let count = u32::from_le_bytes([head[8], head[9], head[10], head[11]]) as usize;
    if count > SHARDS_MAX {
        return Err(invalid("more batches than there can be shards"));
    }
    let (mut parts, mut at) = (Vec::with_capacity(count), ALIGN);
    for _ in 0..count {
        let head = bytes.get(at..at + ALIGN).ok_or_else(|| invalid("a batch is truncated"))?;
        let shard = ShardId(u16::from_le_bytes([head[0], head[1]]));
        let length = u32::from_le_bytes([head[4], head[5], head[6], head[7]]) as usize;
        let begin = at + ALIGN;
        let end = begin
            .checked_add(length)
            .filter(|end| *end <= bytes.len())
            .ok_or_else(|| invalid("a batch is truncated"))?;
        let mut request = [0; 8];
        request.copy_from_slice(&head[8..]);
        parts.push(SentPart {
            shard,
            request: u64::from_le_bytes(request),
            batch: bytes.slice(begin..end),
        });
        at = end.next_multiple_of(ALIGN);
    }
    Ok(parts)
}

/// The JSON form of `Result<AppendOutcome, AppendError>`. Nodes of other builds read it, so it stays
/// as it is when [`AppendError`] changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum WireResult {
    Counted(AppendOutcome),
    NotLeader { leader: Option<u64> },
    Overloaded { limit_bytes: u64 },
    LogFull { limit_bytes: u64 },
    Timeout { waited_ms: u64 },
    Stopped { detail: String },
    Refused { detail: String },
    Stale { shard_version: u64 },
}

/// Encodes the outcomes of appends for another node.
///
/// # Errors
/// Fails if the outcomes cannot be serialized as JSON.
pub fn encode_outcomes(outcomes: &[Result<AppendOutcome, AppendError>]) -> Result<Bytes, Refusal> {
    let wire = |outcome: &Result<AppendOutcome, AppendError>| match outcome.clone() {
        Ok(outcome) => WireResult::Counted(outcome),
        Err(AppendError::NotLeader { leader, .. }) => WireResult::NotLeader { leader },
        Err(AppendError::Overloaded { limit_bytes, .. }) => {
            WireResult::Overloaded { limit_bytes: limit_bytes as u64 }
        }
        Err(AppendError::LogFull { limit_bytes }) => WireResult::LogFull { limit_bytes },
        Err(AppendError::Timeout { waited_ms, .. }) => WireResult::Timeout { waited_ms },
        Err(AppendError::Stopped { detail, .. }) => WireResult::Stopped { detail },
        Err(AppendError::Refused { detail, .. }) => WireResult::Refused { detail },
        Err(AppendError::Stale { .. }) => WireResult::Stale { shard_version: 0 },
        // The only result after which every build tries the shard's next leader.
        Err(AppendError::Unreachable { .. }) => WireResult::NotLeader { leader: None },
    };
    to_bytes(outcomes.iter().map(wire).collect::<Vec<_>>())
}

/// Decodes the outcomes for these shards, in the order of the batches.
///
/// # Errors
/// Invalid JSON, or a different number of outcomes.
pub fn decode_outcomes(
    shards: &[ShardId],
    bytes: &[u8],
) -> Result<Vec<Result<AppendOutcome, AppendError>>, Refusal> {
    let read: Vec<WireResult> = from_bytes(bytes)?;
    if read.len() != shards.len() {
        return Err(Refusal::new(
            RefusalCode::Invalid,
            format!("{} outcomes for {} batches", read.len(), shards.len()),
        ));
    }
    let outcome = |(shard, wire): (&ShardId, WireResult)| {
        let shard = *shard;
        match wire {
            WireResult::Counted(outcome) => Ok(outcome),
            WireResult::NotLeader { leader } => Err(AppendError::NotLeader { shard, leader }),
            WireResult::Overloaded { limit_bytes } => {
                Err(AppendError::Overloaded { shard, limit_bytes: limit_bytes as usize })
            }
            WireResult::LogFull { limit_bytes } => Err(AppendError::LogFull { limit_bytes }),
            WireResult::Timeout { waited_ms } => Err(AppendError::Timeout { shard, waited_ms }),
            WireResult::Stopped { detail } => Err(AppendError::Stopped { shard, detail }),
            WireResult::Refused { detail } => Err(AppendError::Refused { shard, detail }),
            WireResult::Stale { .. } => Err(AppendError::Stale { shard }),
        }
    };
    Ok(shards.iter().zip(read).map(outcome).collect())
}

/// Encodes a query ([`tallymesh_protocol::query::wire`]) with the shards that are to answer it:
/// count `u32`, shard numbers `u16`, zeros to a multiple of 16, the query.
pub fn encode_query(shards: &[ShardId], query: &[u8]) -> Bytes {
    let mut out = AlignedVec::<ALIGN>::with_capacity(2 * ALIGN + 2 * shards.len() + query.len());
    out.extend_from_slice(&(shards.len() as u32).to_le_bytes());
    shards.iter().for_each(|shard| out.extend_from_slice(&shard.0.to_le_bytes()));
    out.resize(out.len().next_multiple_of(ALIGN), 0);
    out.extend_from_slice(query);
    Bytes::from_owner(out)
}

/// # Errors
/// Fails if the bytes are not a valid query message.
pub fn decode_query(bytes: &Bytes) -> Result<(Vec<ShardId>, Bytes), Refusal> {
    let invalid = || Refusal::new(RefusalCode::Invalid, "no query");
    let (count, rest) = bytes.split_first_chunk::<4>().ok_or_else(invalid)?;
    let count = u32::from_le_bytes(*count) as usize;
    if count > SHARDS_MAX || rest.len() < 2 * count {
        return Err(invalid());
    }
    let (shards, _) = rest[..2 * count].as_chunks();
    let shards = shards.iter().map(|bytes| ShardId(u16::from_le_bytes(*bytes))).collect();
    let at = (4 + 2 * count).next_multiple_of(ALIGN);
    Ok((shards, bytes.get(at..).map(|_| bytes.slice(at..)).ok_or_else(invalid)?))
}

/// A change of a shard's leader, whether the old one failed or transferred its leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover {
    pub shard: u16,
    /// Term of the new leader.
    pub term: u64,
    pub from: u64,
    pub to: u64,
    /// Whether the old leader failed.
    pub lost: bool,
    /// When this node learned of the new leader, in UTC milliseconds.
    pub at_ms: i64,
    /// Time since the last sign of life from the old leader.
    pub gap_ms: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_round_trip_in_place_and_truncated_ones_are_refused() {
        let part = |shard, request, batch: &'static [u8]| SentPart {
            shard: ShardId(shard),
            request,
            batch: Bytes::from_static(batch),
        };
        let parts =
            [part(3, 0, b"seventeen bytes.."), part(9, u64::MAX - 7, b""), part(0, 1, b"x")];
        let bytes = encode_parts(&parts);
        let read = decode_parts(&bytes).expect("own encoding");
        assert_eq!(read, parts);
        assert!(
            read.iter().all(|part| (part.batch.as_ptr() as usize).is_multiple_of(ALIGN)
                || part.batch.is_empty())
        );
        for length in 0..bytes.len() - 16 {
            assert!(
                decode_parts(&bytes.slice(..length)).is_err(),
                "{length} of {} bytes",
                bytes.len()
            );
        }
        let mut other = bytes.to_vec();
        other[4] = 9;
        assert!(
            decode_parts(&other.into()).is_err_and(|refusal| refusal.detail.contains("version 9"))
        );
    }

    #[test]
    fn outcomes_match_the_requested_shards() {
        let shards = [ShardId(1), ShardId(2)];
        let outcomes = vec![
            Ok(AppendOutcome { counted: 1, duplicates: 2, index: 3 }),
            Err(AppendError::NotLeader { shard: ShardId(2), leader: Some(9) }),
        ];
        let bytes = encode_outcomes(&outcomes).expect("encodes");
        assert_eq!(decode_outcomes(&shards, &bytes).expect("own encoding"), outcomes);
        assert!(decode_outcomes(&shards[..1], &bytes).is_err());
        let counted = r#"{"counted":{"counted":1,"duplicates":2,"index":3}}"#;
        let of_older_builds =
            format!(r#"{{"version":1,"value":[{counted},{{"not_leader":{{"leader":9}}}}]}}"#);
        assert_eq!(bytes, of_older_builds);
    }

    #[test]
    fn what_may_be_tried_again_here_may_be_on_the_sending_node_too() {
        let (shard, detail) = (ShardId(3), "it is led by another node now".to_owned());
        let bytes = encode_outcomes(&[Err(AppendError::Unreachable { shard, detail })]);
        let read = decode_outcomes(&[shard], &bytes.expect("encodes")).expect("decodes");
        assert!(read[0].as_ref().is_err_and(AppendError::is_retryable), "{read:?}");
    }

    #[test]
    fn query_round_trips_with_its_shards() {
        let shards: Vec<ShardId> = (0..7).map(ShardId).collect();
        let bytes = encode_query(&shards, b"query");
        assert_eq!(
            decode_query(&bytes).expect("own encoding"),
            (shards, Bytes::from_static(b"query"))
        );
        assert!(decode_query(&Bytes::from_static(&[255, 255, 255, 255, 0])).is_err());
    }
}
