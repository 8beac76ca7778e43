//! Extra rules for elections, because a disk may lose writes that it had confirmed: after a virtual
//! machine is restored from an older image, for example, or if a cache lied about a sync. Then the
//! replica has forgotten entries that it acknowledged and votes that it gave, without any sign of
//! it on the disk. Raft assumes that this never happens.
//!
//! So after each start, a replica does not trust its own log until a leader has confirmed it. Until
//! then, before it starts an election or votes, it asks all voters that it can reach for their
//! status:
//!
//! - It neither starts an election nor votes for a candidate if an entry is missing that another
//!   voter knows to be committed.
//! - If all voters were restarted, nobody may know that the newest acknowledged entries were
//!   committed. So for up to [`ELECTION_WAIT_MAX`] it waits for unreachable voters, and leaves the
//!   election to a replica with a longer log.
//! - It only votes in a term above all that it hears of, because it may already have voted in an
//!   older one.
//!
//! Elections among replicas with confirmed logs are not affected.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use openraft::Instant as _;
use openraft::raft::{AppendEntriesRequest, VoteRequest, VoteResponse};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::InstantOf;
use parking_lot::Mutex;
use tallymesh_peer::{Lane, Rpc, RpcKind};
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::fail_point;
use tokio::time::Instant;

use super::message::VoterStatus;
use super::{ReplicaChannel, message};
use crate::raft::log::codec::log_id;
use crate::raft::log::end::LogEnd;
use crate::raft::{LogId, Raft, ShardRaft, Vote, VoteThreshold, candidate_of, vote_for};

/// After all voters were restarted, a replica waits up to this long before the first election, so
/// that unreachable voters can come back and a replica with a longer log can start the election
/// instead.
pub const ELECTION_WAIT_MAX: Duration = Duration::from_secs(5);
/// A follower votes for nobody else for this long after it has heard from its leader.
pub const FOLLOWER_LEASE: Duration = Duration::from_millis(1_500);
/// Time limit for asking another voter for its status. After that it counts as unreachable.
const VOTER_STATUS_TIMEOUT: Duration = Duration::from_millis(200);

/// Why a replica does not start an election, or does not vote for a candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ElectionRefusal {
    #[error("the log of this replica is not restored yet")]
    LogNotRestored,
    #[error("an entry is missing that another voter knows to be committed")]
    MissingCommittedEntry,
    #[error("another voter has a longer log and should start the election")]
    ShorterLog,
    #[error("all voters were restarted, and some cannot be reached yet")]
    VotersMissing,
    #[error("other voters know of a later term")]
    StaleTerm,
}

/// The status of the other voters.
#[derive(Clone, Debug, Default)]
struct VoterReports {
    statuses: BTreeMap<u64, VoterStatus>,
    missing: usize,
}

impl VoterReports {
    /// Checks whether a replica with an unconfirmed log may start an election after `waited`
    /// without a leader. Returns the term that the election's term has to exceed.
    fn may_campaign(&self, mine: &VoterStatus, waited: Duration) -> Result<u64, ElectionRefusal> {
        self.compare(mine.last, waited)?;
        if waited < ELECTION_WAIT_MAX
            && self.missing > 0
            && self.statuses.values().all(|its| !its.is_confirmed)
        {
            return Err(ElectionRefusal::VotersMissing);
        }
        Ok(self.statuses.values().map(|its| its.term).fold(mine.term, u64::max))
    }

    /// Checks whether a replica with an unconfirmed log may vote for a candidate whose log ends
    /// with `last`. `refused` is how long the replica has been refusing votes.
    fn may_vote(
        &self,
        vote: &Vote,
        last: Option<LogId>,
        refused: Duration,
    ) -> Result<(), ElectionRefusal> {
        self.compare(last, refused)?;
        let (term, candidate) = (vote.leader_id.term, candidate_of(vote));
        let is_new = |its: &VoterStatus| {
            its.term < term
                || its.term == term && (its.voted_for.is_none() || its.voted_for == candidate)
        };
        if self.statuses.values().all(is_new) { Ok(()) } else { Err(ElectionRefusal::StaleTerm) }
    }

    fn compare(&self, last: Option<LogId>, waited: Duration) -> Result<(), ElectionRefusal> {
        if self.statuses.values().any(|its| its.committed > last) {
            return Err(ElectionRefusal::MissingCommittedEntry);
        }
        if waited < ELECTION_WAIT_MAX && self.statuses.values().any(|its| its.last > last) {
            return Err(ElectionRefusal::ShorterLog);
        }
        Ok(())
    }
}

/// The part of a replica that handles elections. Clones refer to the same replica.
#[derive(Clone)]
pub struct Voter(Arc<Inner>);

struct Inner {
    me: u64,
    shard: ShardId,
    raft: Raft,
    end: LogEnd,
    vote_threshold: Option<VoteThreshold>,
    channel: Arc<dyn ReplicaChannel>,
    is_confirmed: AtomicBool,
    /// The commit index that the leader last reported.
    leader_commit: Arc<AtomicU64>,
    /// When this replica began to refuse votes.
    refusing: Mutex<Option<Instant>>,
    /// See [`Voter::give_up_leader`].
    gave_up_at: Mutex<Option<InstantOf<ShardRaft>>>,
}

impl Voter {
    pub fn new(
        me: u64,
        raft: Raft,
        end: LogEnd,
        vote_threshold: Option<VoteThreshold>,
        channel: Arc<dyn ReplicaChannel>,
        leader_commit: Arc<AtomicU64>,
    ) -> Self {
        let (is_confirmed, refusing) = (AtomicBool::new(false), Mutex::default());
        Self(Arc::new(Inner {
            me,
            shard: end.shard(),
            raft,
            end,
            vote_threshold,
            channel,
            is_confirmed,
            leader_commit,
            refusing,
            gave_up_at: Mutex::default(),
        }))
    }

    pub(super) fn raft(&self) -> &Raft {
        &self.0.raft
    }

    /// Starts an election if the rules allow it. `waited` is how long the group has had no leader.
    /// Has no effect on the leader.
    ///
    /// # Errors
    /// Returns the reason why the replica may not start an election now.
    pub async fn campaign(&self, waited: Duration) -> Result<(), ElectionRefusal> {
        if !self.has_restored_log() {
            return Err(ElectionRefusal::LogNotRestored);
        }
        let mut is_confirmed = self.is_confirmed();
        fail_point!(DoubtIgnored => is_confirmed = true);
        if !is_confirmed {
            let (mine, reports) = (self.status(), self.ask_others(None).await);
            let above = reports.may_campaign(&mine, waited)?;
            // openraft starts the election in the term after the newest one that it knows.
            if above > mine.term && !record_vote(&self.0.raft, vote_for(above, None)).await {
                return Err(ElectionRefusal::StaleTerm);
            }
        }
        // An error means that the group has ended.
        let _ = self.0.raft.trigger().elect(false).await;
        Ok(())
    }

    /// Returns the refusal to send if this replica must not vote for the candidate, or `None` if
    /// Raft's usual rules decide.
    pub(super) async fn refusal_for(
        &self,
        request: &VoteRequest<ShardRaft>,
    ) -> Option<VoteResponse<ShardRaft>> {
        fail_point!(DoubtIgnored => return None);
        if self.is_confirmed() {
            return None;
        }
        let reports = self.ask_others(candidate_of(&request.vote)).await;
        let refused = self.0.refusing.lock().map_or(Duration::ZERO, |since| since.elapsed());
        let refusal = reports.may_vote(&request.vote, request.last_log_id, refused).err()?;
        if refusal == ElectionRefusal::ShorterLog {
            self.0.refusing.lock().get_or_insert_with(Instant::now);
        }
        tracing::info!(
            shard = %self.0.shard,
            candidate = request.vote.leader_id.voted_for,
            term = request.vote.leader_id.term,
            %refusal,
            "refused to vote"
        );
        // The refusal reports the newest term and log position among the other voters, as they
        // would themselves.
        let newest =
            reports.statuses.values().max_by_key(|its| its.term).copied().unwrap_or_default();
        let last = reports.statuses.values().map(|its| its.last).max().flatten();
        Some(VoteResponse::new(vote_for(newest.term, newest.voted_for), last, false))
    }

    /// Ends [`FOLLOWER_LEASE`] until the leader is heard from again. A voter that has told a
    /// candidate that the leader is lost would otherwise refuse it, and waste a whole election.
    pub fn give_up_leader(&self) {
        *self.0.gave_up_at.lock() = Some(ShardRaft::now());
    }

    /// Lets a request get past openraft's lease, unless [`FOLLOWER_LEASE`] holds. So a leader votes
    /// for a successor even while a majority follows it. Members only campaign when they were asked
    /// to or a majority has lost the leader, and their term would depose it anyway. No read relies
    /// on a lease.
    pub(super) async fn past_lease(
        &self,
        request: VoteRequest<ShardRaft>,
    ) -> VoteRequest<ShardRaft> {
        let state =
            self.0.raft.with_raft_state(|state| (*state.vote_ref(), state.vote_last_modified()));
        let Ok((vote, heard_at)) = state.await else { return request };
        let follows = vote.leader_id.voted_for != self.0.me
            && heard_at > *self.0.gave_up_at.lock()
            && heard_at.is_some_and(|at| at.elapsed() < FOLLOWER_LEASE);
        VoteRequest { leadership_transfer_from: (!follows).then_some(vote), ..request }
    }

    /// The current vote, if this replica has won it. A stored vote is never read as committed, so
    /// it was elected after it started. Nobody is elected in term 0, which founds the group.
    fn won_vote(&self) -> Option<Vote> {
        let vote = self.0.raft.metrics().borrow().vote;
        let is_won = vote.committed && vote.leader_id.term > 0;
        (is_won && vote.leader_id.voted_for == self.0.me).then_some(vote)
    }

    /// Called after an append from the leader was accepted, when the log equals the leader's up to
    /// `matched`. Marks the log as confirmed once it includes everything that the leader knows to
    /// be committed. This is safe because connections end with the process: the message was sent
    /// after this process started, and everything that this replica may have forgotten was
    /// committed by then.
    pub(super) fn on_appended(&self, matched: Option<LogId>, committed: Option<LogId>) {
        self.0.leader_commit.fetch_max(committed.map_or(0, |id| id.index), Ordering::Relaxed);
        if committed.is_some() && matched >= committed {
            self.0.is_confirmed.store(true, Ordering::Release);
        }
    }

    pub fn status(&self) -> VoterStatus {
        let is_confirmed = self.is_confirmed();
        let (vote, applied) = {
            let metrics = self.0.raft.metrics();
            let metrics = metrics.borrow();
            (metrics.vote, metrics.last_applied)
        };
        // If the log cannot be read, the replica is about to stop anyway.
        let last = self.0.end.last().unwrap_or_default().max(applied);
        VoterStatus {
            term: vote.leader_id.term,
            voted_for: candidate_of(&vote),
            last,
            committed: applied,
            is_confirmed,
        }
    }

    /// Whether the log of a previously removed replica has caught up to its [`VoteThreshold`].
    /// Always true if there is no threshold.
    pub(super) fn has_restored_log(&self) -> bool {
        self.0.vote_threshold.as_ref().is_none_or(VoteThreshold::is_reached)
    }

    fn is_confirmed(&self) -> bool {
        if self.0.is_confirmed.load(Ordering::Acquire) {
            return true;
        }
        let has_led = self.won_vote().is_some();
        if has_led {
            self.0.is_confirmed.store(true, Ordering::Release);
        }
        has_led
    }

    /// Requests the status of all voters except this one and `except`, the candidate, whose vote
    /// request already contains what is needed.
    async fn ask_others(&self, except: Option<u64>) -> VoterReports {
        let inner = &self.0;
        let voters: BTreeSet<u64> =
            inner.raft.metrics().borrow().membership_config.voter_ids().collect();
        let others =
            voters.into_iter().filter(|member| *member != inner.me && Some(*member) != except);
        let asked = join_all(others.map(async |member| {
            let rpc = Rpc {
                kind: RpcKind::Standing,
                shard: inner.shard,
                lane: Lane::Urgent,
                body: Bytes::new(),
            };
            let answer = inner
                .channel
                .call(member, rpc, Instant::now() + VOTER_STATUS_TIMEOUT)
                .await
                .ok()?;
            Some((member, message::decode_voter_status(&answer).ok()?))
        }));
        let answers = asked.await;
        let asked = answers.len();
        let statuses: BTreeMap<u64, VoterStatus> = answers.into_iter().flatten().collect();
        VoterReports { missing: asked - statuses.len(), statuses }
    }

    /// Deletes entries that come before the end of a leader's snapshot but have a later term. They
    /// cannot be committed. openraft keeps them until it purges, and after a crash before that, the
    /// log could never continue.
    pub(super) async fn truncate_for_snapshot(&self, vote: Vote, last: Option<LogId>) {
        let Some(last) = last else { return };
        // An unreadable entry must not hold up the snapshot that replaces it.
        let Ok(Some(index)) = self.0.end.first_of_later_term(last) else { return };
        // If the vote is accepted, the conflict at this index truncates the log durably.
        let conflict = AppendEntriesRequest {
            vote,
            prev_log_id: Some(LogId { index, ..last }),
            entries: Vec::new(),
            leader_commit: None,
        };
        // Installing the snapshot reports an outdated vote or a stopped replica.
        let _ = self.0.raft.append_entries(conflict).await;
    }
}

/// Makes a replica record a vote of a later term durably. Returns whether it did.
pub(crate) async fn record_vote(raft: &Raft, vote: Vote) -> bool {
    // This is a request for the vote that neither a lease nor a longer log can stop.
    let Ok(current) = raft.with_raft_state(|state| *state.vote_ref()).await else { return false };
    let last_log_id = Some(log_id(u64::MAX, u64::MAX));
    let request = VoteRequest { vote, last_log_id, leadership_transfer_from: Some(current) };
    raft.vote(request).await.is_ok_and(|answer| answer.vote_granted)
}

#[cfg(test)]
mod tests;
