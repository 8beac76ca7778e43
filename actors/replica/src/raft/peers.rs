//! Replication between nodes. [`PeerNetwork`] sends openraft's requests to peers, and
//! [`ReplicaServer`] answers them.
//!
//! - Heartbeats and votes use the urgent lane, entries the normal one. The log store limits how
//!   many bytes of entries are in one message.
//! - A follower has one append under way at a time. In the meantime, heartbeats keep it from
//!   starting an election.
//! - For a snapshot, only its manifest is sent. The receiver fetches the files that it lacks
//!   ([`SnapshotFetch`]), and then installs the snapshot. The files come from this node, which
//!   therefore sees the progress. If the receiver fetches nothing for `SNAPSHOT_STALL_MAX` and
//!   does not answer either, the manifest is sent again.

mod message;
mod purge_point;
mod sent_snapshots;
mod server;
#[cfg(test)]
mod tests;
pub(super) mod voter;

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use tallymesh_peer::limits::{BULK_STALL_MAX, MESSAGE_BYTES_MAX};
use tallymesh_peer::names::NodeName;
use tallymesh_peer::{Lane, PeerError, Peers, RefusalCode, Rpc, RpcKind};
use tallymesh_protocol::hash::ShardId;
use tokio::time::Instant;

pub(super) use purge_point::PurgePoint;
pub use sent_snapshots::{SentSnapshot, SentSnapshots};
pub use server::{NoFetch, NotFetched, ReplicaServer, SnapshotFetch, no_replica};
pub use voter::{ELECTION_WAIT_MAX, ElectionRefusal, FOLLOWER_LEASE, Voter};

use super::{Group, Peer, ShardRaft, ShardSnapshot, Snapshot, Vote};
use crate::DISK_TIME_MAX;
pub use message::VoterStatus;

/// Time limit for an append. After that its memory is released.
pub(super) const APPEND_TIME_MAX: Duration = Duration::from_secs(15);
/// Time limit for a heartbeat. A leader takes no writes unless a majority has answered lately, so a
/// late answer is worth waiting for, although it delays the next heartbeat.
const HEARTBEAT_TIME_MAX: Duration = Duration::from_secs(1);
/// Time limit for the answer to a request for a vote. The voter may need two syncs: the one under
/// way, and that of its vote.
const VOTE_TIME_MAX: Duration = DISK_TIME_MAX.saturating_mul(2);
/// Time limit for fetching and installing a snapshot while there is progress.
const SNAPSHOT_TIME_MAX: Duration = Duration::from_secs(3_600);
/// Time without progress after which a snapshot is announced again, because the receiver may hang
/// or its answer may be lost. Repeating the announcement is harmless: a receiver that is still
/// installing the snapshot finishes first, and then answers the new request.
const SNAPSHOT_STALL_MAX: Duration = Duration::from_secs(30);
/// How often the progress of a snapshot is checked.
const SNAPSHOT_LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Pause before an unreachable follower is tried again.
const UNREACHABLE_WAIT: Duration = Duration::from_millis(100);
/// Pause before a snapshot that was too large to send is tried again.
const TOO_LARGE_WAIT: Duration = Duration::from_secs(30);

// Both ends of a stalled stream give up and retry it before the whole transfer is retried.
const _: () = assert!(SNAPSHOT_STALL_MAX.as_millis() > 2 * BULK_STALL_MAX.as_millis());
const _: () = assert!(SNAPSHOT_STALL_MAX.as_millis() < SNAPSHOT_TIME_MAX.as_millis());

/// Sends requests to replicas on other nodes. Implemented by the peer transport and by the
/// simulation.
pub trait ReplicaChannel: Send + Sync + 'static {
    /// Sends a request. It is on its way when this returns; dropping the future cancels it.
    /// `member` is the node's number in Raft groups.
    fn call(
        &self,
        member: u64,
        rpc: Rpc,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>>;

    /// Total bytes of the shard's files that were sent to the member. It grows while the member
    /// fetches a snapshot.
    fn given_bytes(&self, member: u64, shard: ShardId) -> u64;
}

impl ReplicaChannel for Peers {
    fn call(
        &self,
        member: u64,
        rpc: Rpc,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        self.call_member(member, rpc, deadline)
    }

    fn given_bytes(&self, member: u64, shard: ShardId) -> u64 {
        Self::given_bytes(self, member, shard)
    }
}

/// Detects a snapshot transfer without progress. Pure.
#[derive(Clone, Copy, Debug)]
struct TransferProgress {
    given_bytes: u64,
    since: Instant,
}

impl TransferProgress {
    /// Records the bytes sent so far, and returns whether there was no progress for too long.
    fn is_stalled(&mut self, given_bytes: u64, now: Instant) -> bool {
        if given_bytes != self.given_bytes {
            *self = Self { given_bytes, since: now };
        }
        now >= self.since + SNAPSHOT_STALL_MAX
    }
}

/// Records when each voter last answered a request for its vote, and whether it refused with a
/// longer log. Clones share the record.
#[derive(Clone, Debug, Default)]
pub struct Behind(Arc<Mutex<BTreeMap<u64, (Instant, bool)>>>);

impl Behind {
    fn note(&self, voter: u64, is_longer: bool) {
        self.0.lock().insert(voter, (Instant::now(), is_longer));
    }

    /// Whether, by the answers within the last `age`, the log of `me` is too short to win. One
    /// longer log does not decide that: its node may be shutting down, and then nobody would
    /// campaign.
    pub fn within(&self, age: Duration, me: u64, group: &Group) -> bool {
        let answers = self.0.lock();
        let recent = || answers.iter().filter(|(_, (at, _))| at.elapsed() < age);
        let may_vote = recent().filter(|(_, (_, is_longer))| !is_longer).map(|(voter, _)| *voter);
        recent().any(|(_, (_, is_longer))| *is_longer)
            && !group.has_majority(&may_vote.chain([me]).collect())
    }
}

/// Records that a follower received damaged snapshot files from this node. Clones share the record.
#[derive(Clone, Debug, Default)]
pub struct GaveDamaged(Arc<AtomicBool>);

impl GaveDamaged {
    fn note(&self, error: &PeerError) {
        if matches!(
            error, PeerError::Refused { refusal, .. } if refusal.code == RefusalCode::Damaged
        ) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    /// Whether a follower has received damaged files since the last call.
    pub fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

/// Creates the connections from one replica to the other members of its group.
#[derive(Clone)]
pub struct PeerNetworks {
    channel: Arc<dyn ReplicaChannel>,
    shard: ShardId,
    behind: Behind,
    gave_damaged: GaveDamaged,
    sent: SentSnapshots,
    purge_point: PurgePoint,
}

impl PeerNetworks {
    pub fn new(channel: Arc<dyn ReplicaChannel>, shard: ShardId) -> Self {
        let (behind, gave_damaged, sent, purge_point) = Default::default();
        Self { channel, shard, behind, gave_damaged, sent, purge_point }
    }

    pub(super) fn sent_snapshots(&self) -> SentSnapshots {
        self.sent.clone()
    }

    pub(super) fn purge_point(&self) -> PurgePoint {
        self.purge_point.clone()
    }

    /// Returns the record of rejections for a short log. It is shared with all connections, which
    /// keep it up to date.
    pub fn behind(&self) -> Behind {
        self.behind.clone()
    }

    /// Returns the record of damaged files sent. It is shared with all connections, which keep it
    /// up to date.
    pub fn gave_damaged(&self) -> GaveDamaged {
        self.gave_damaged.clone()
    }
}

impl RaftNetworkFactory<ShardRaft> for PeerNetworks {
    type Network = PeerNetwork;

    async fn new_client(&mut self, target: u64, _node: &Peer) -> Self::Network {
        let Self { channel, shard, behind, gave_damaged, sent, purge_point } = self.clone();
        PeerNetwork { channel, shard, behind, gave_damaged, sent, purge_point, target }
    }
}

/// The connection from a leader or candidate to one other replica.
pub struct PeerNetwork {
    channel: Arc<dyn ReplicaChannel>,
    shard: ShardId,
    behind: Behind,
    gave_damaged: GaveDamaged,
    sent: SentSnapshots,
    purge_point: PurgePoint,
    target: u64,
}

type CallError = RPCError<ShardRaft>;

impl PeerNetwork {
    fn call(
        &self,
        kind: RpcKind,
        lane: Lane,
        body: Bytes,
        wait: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        self.channel.call(
            self.target,
            Rpc { kind, shard: self.shard, lane, body },
            Instant::now() + wait,
        )
    }

    /// Waits until the follower has fetched nothing for too long.
    async fn wait_until_stalled(&self) {
        let given_bytes = || self.channel.given_bytes(self.target, self.shard);
        let mut progress = TransferProgress { given_bytes: given_bytes(), since: Instant::now() };
        while !progress.is_stalled(given_bytes(), Instant::now()) {
            tokio::time::sleep(SNAPSHOT_LOOK_INTERVAL).await;
        }
    }
}

fn codec_error(error: impl std::error::Error + 'static) -> CallError {
    NetworkError::new(&error).into()
}

/// Converts a peer error for openraft. The type of the result decides whether openraft retries at
/// once.
fn call_error(error: &PeerError) -> CallError {
    match error {
        PeerError::Lost(_) | PeerError::Timeout(_) => NetworkError::new(error).into(),
        PeerError::Unreachable(_)
        | PeerError::Overloaded { .. }
        | PeerError::TooLarge { .. }
        | PeerError::Refused { .. } => Unreachable::new(error).into(),
    }
}

impl RaftNetworkV2<ShardRaft> for PeerNetwork {
    type SnapshotData = ShardSnapshot;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<ShardRaft>,
        _option: RPCOption,
    ) -> Result<AppendResult<ShardRaft>, CallError> {
        let (prev, last, is_empty) = (rpc.prev_log_id, rpc.last_log_id(), rpc.entries.is_empty());
        let body = message::encode_append(rpc).map_err(codec_error)?;
        let send = |lane, wait| self.call(RpcKind::AppendEntries, lane, body, wait);
        let answer = match last.filter(|_| !is_empty) {
            None => send(Lane::Urgent, HEARTBEAT_TIME_MAX).await,
            Some(last) => tokio::select! {
                biased;
                () = self.purge_point.passes(last.index) => {
                    return Err(Unreachable::from_string("its next entries are to be purged").into());
                }
                answer = async { send(Lane::Normal, APPEND_TIME_MAX).await } => answer,
            },
        };
        let answer = answer.map_err(|e| call_error(&e))?;
        message::decode_append_answer(&answer, prev, last).map_err(codec_error)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<ShardRaft>,
        _option: RPCOption,
    ) -> Result<VoteResponse<ShardRaft>, CallError> {
        let body = message::encode_vote(&rpc).map_err(codec_error)?;
        let answer = self
            .call(RpcKind::Vote, Lane::Urgent, body, VOTE_TIME_MAX)
            .await
            .map_err(|e| call_error(&e))?;
        let answer = message::decode_vote_answer(&answer).map_err(codec_error)?;
        self.behind.note(self.target, !answer.vote_granted && answer.last_log_id > rpc.last_log_id);
        Ok(answer)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<ShardRaft>, StreamingError<ShardRaft>> {
        let body = message::encode_snapshot(vote, &snapshot)
            .map_err(|e| StreamingError::from(NetworkError::new(&e)))?;
        if body.len() > MESSAGE_BYTES_MAX {
            tracing::error!(
                shard = %self.shard,
                member = %NodeName(self.target),
                bytes = body.len(),
                bytes_max = MESSAGE_BYTES_MAX,
                "follower cannot catch up: the manifest of the snapshot is too large to send"
            );
            // Only a later snapshot can be smaller, and each attempt copies the manifest.
            if let Ok(closed) = tokio::time::timeout(TOO_LARGE_WAIT, cancel).await {
                return Err(closed.into());
            }
            return Err(Unreachable::new(&io::Error::from(io::ErrorKind::FileTooLarge)).into());
        }
        let index = snapshot.meta.last_log_id.map_or(0, |id| id.index);
        let sending = self.sent.begin(self.target, index);
        let answer = self.call(RpcKind::InstallSnapshot, Lane::Normal, body, SNAPSHOT_TIME_MAX);
        let answer = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            answer = answer => answer.inspect_err(|e| self.gave_damaged.note(e))
                .map_err(|e| StreamingError::from(Unreachable::new(&e)))?,
            () = self.wait_until_stalled() => {
                let seconds = SNAPSHOT_STALL_MAX.as_secs();
                tracing::warn!(
                    shard = %self.shard,
                    member = %NodeName(self.target),
                    seconds,
                    "follower makes no progress with a snapshot: sending it again"
                );
                let stalled = io::Error::new(
                    io::ErrorKind::TimedOut, format!("no progress with a snapshot for {seconds} s")
                );
                return Err(Unreachable::new(&stalled).into());
            }
        };
        sending.installed();
        message::decode_snapshot_answer(&answer).map_err(|e| NetworkError::new(&e).into())
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(UNREACHABLE_WAIT)))
    }
}
