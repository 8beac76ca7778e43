//! Leadership transfer: a leader hands its group over to another replica, so that nobody waits for
//! an election timeout.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::{Raft, RaftMetrics, ServerState};
use tallymesh_peer::names::NodeName;
use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::raft::{Group, Peer, RaftReplica, ShardRaft};
use tallymesh_replica::shard::Shard;

use crate::messages::{self, Ask};
use crate::meta::group::META;
use crate::{Cluster, REQUEST_TIMEOUT};

/// With at most this many voters, the target and the old leader are a majority. In larger groups
/// other voters have to agree as well, and must first give up their lease on the old leader.
pub const VOTERS_WITHOUT_RELEASE_MAX: usize = 3;
/// Time for voters to release their lease on the old leader.
const LEASE_RELEASE_TIMEOUT: Duration = Duration::from_millis(200);
/// How long the target, and each voter that has released its lease, start no other election. If the
/// target does not lead by then, they treat the group like any other that has lost its leader.
pub const TRANSFER_TIMEOUT: Duration = Duration::from_millis(300);
/// Time for the target to catch up with the leader's log.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(400);
/// Time for the target to ask this node for its vote. If it does not, nothing has changed, and
/// waiting longer would only delay writes.
const VOTE_TIMEOUT: Duration = Duration::from_millis(200);
/// Time for the target to become leader. After that the old leader continues if it still can.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(700);
/// A leader can vote for the transfer target only after it has led for this long, because its own
/// lease must have expired.
const LEAD_TIME_MIN: Duration = Duration::from_millis(1_600);

/// Keeps a shard from accepting new batches. Dropping it resumes the shard, even after a panic.
struct PausedShard<'a>(&'a Shard);

impl<'a> PausedShard<'a> {
    fn new(shard: &'a Shard) -> Self {
        shard.set_paused(true);
        Self(shard)
    }
}

impl Drop for PausedShard<'_> {
    fn drop(&mut self) {
        self.0.set_paused(false);
    }
}

impl Cluster {
    /// Transfers the leadership of a shard from this node to `target`. Batches that arrive
    /// meanwhile wait with their senders.
    pub async fn transfer(&self, shard: ShardId, target: u64) {
        let Some(running) = self.local().shard(shard) else { return };
        let Some(replica) = self.replica(shard).filter(|replica| replica.leadership().leads) else {
            return;
        };
        // If the target campaigned any earlier, it would fail and leave the group without a leader
        // for a while.
        tokio::time::sleep(LEAD_TIME_MIN.saturating_sub(self.led_for(shard))).await;
        let _paused = PausedShard::new(&running);
        // Batches accepted so far must be in the log first: a target that lacks them would lose the
        // election.
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, running.drained()).await;
        self.transfer_group(shard, replica.raft(), target).await;
    }

    /// The best successor for a shard that this node leads: the replica that may lead and has the
    /// longest log.
    pub fn target(&self, shard: ShardId) -> Option<u64> {
        self.target_in(&self.replica(shard)?.group())
    }

    /// Returns the best successor as leader of the metadata group. Active members are preferred,
    /// because a draining one would soon have to hand over again.
    pub fn metadata_target(&self) -> Option<u64> {
        let group = RaftReplica::group_of(&self.meta()?.raft());
        let state = self.state();
        let active =
            group.voters.iter().copied().filter(|member| state.is_active(*member)).collect();
        self.target_in(&Group { voters: active, ..group.clone() })
            .or_else(|| self.target_in(&group))
    }

    fn target_in(&self, group: &Group) -> Option<u64> {
        if !group.leads {
            return None;
        }
        let stays = |member: &u64| *member != self.me() && self.accepts_leadership(*member);
        group
            .voters
            .iter()
            .copied()
            .filter(stays)
            .max_by_key(|member| (group.matched.get(member).copied(), *member))
    }

    /// Transfers the leadership of the metadata group to `target`. Commands proposed meanwhile are
    /// committed by either leader or retried ([`Cluster::propose`]).
    pub async fn transfer_metadata(&self, target: u64) {
        let Some(meta) = self.meta() else { return };
        tokio::time::sleep(LEAD_TIME_MIN.saturating_sub(self.led_for(META))).await;
        self.transfer_group(META, &meta.raft(), target).await;
    }

    /// Makes `target` campaign for a group that this node leads, once it has the whole log.
    async fn transfer_group(&self, group: ShardId, raft: &Raft<ShardRaft>, target: u64) {
        let mut metrics = raft.metrics();
        let term = metrics.borrow().current_term;
        let leads =
            |m: &RaftMetrics<u64, Peer>| m.state == ServerState::Leader && m.current_term == term;
        let has_all = |m: &RaftMetrics<u64, Peer>| {
            let has = m
                .replication
                .as_ref()
                .and_then(|matched| matched.get(&target))
                .and_then(|id| *id)
                .map_or(0, |id| id.index);
            !leads(m) || m.last_log_index.is_some_and(|last| has >= last)
        };
        let mut transferred = false;
        let caught_up =
            tokio::time::timeout(CATCH_UP_TIMEOUT, metrics.wait_for(has_all)).await.is_ok();
        // If somebody else leads by now, the campaign would depose that leader.
        if caught_up && leads(&metrics.borrow()) {
            // Only one attempt: another one would raise the term again and could depose the new
            // leader.
            self.note_transfer(group, ELECTION_TIMEOUT);
            let voters = RaftReplica::group_of(raft).voters;
            if voters.len() > VOTERS_WITHOUT_RELEASE_MAX {
                self.release_leases(group, term, &voters, target).await;
            }
            self.send_timeout_now(target, group).await;
            let voted = metrics.wait_for(|m| m.current_term > term);
            if tokio::time::timeout(VOTE_TIMEOUT, voted).await.is_ok() {
                let gone = metrics.wait_for(|m| m.current_leader == Some(target));
                transferred = tokio::time::timeout(ELECTION_TIMEOUT, gone).await.is_ok();
            }
        }
        if !transferred {
            tracing::info!(
                %group,
                to = %NodeName(target),
                "a leadership transfer failed; it is retried if still needed"
            );
        }
    }

    /// Keeps this node from campaigning while another node has been asked to campaign.
    pub(crate) fn note_transfer(&self, shard: ShardId, time: Duration) {
        self.inner.transfers.write().insert(shard, self.now() + time);
    }

    pub(super) fn is_transferring(&self, shard: ShardId) -> bool {
        self.inner.transfers.read().get(&shard).is_some_and(|until| self.now() < *until)
    }

    /// Tells a follower to campaign at once. Its leader has stopped writing.
    pub(crate) async fn send_timeout_now(&self, member: u64, shard: ShardId) {
        if let Err(error) =
            self.ask(member, Ask::TimeoutNow { shard: shard.0 }, REQUEST_TIMEOUT).await
        {
            tracing::info!(
                %shard,
                target = %NodeName(member),
                error,
                "the target of a leadership transfer did not answer"
            );
        }
    }

    /// Asks enough voters to release their lease on this node that, together with this node and the
    /// target, they form a majority. After that the transfer cannot be undone.
    pub(crate) async fn release_leases(
        &self,
        shard: ShardId,
        term: u64,
        voters: &BTreeSet<u64>,
        target: u64,
    ) {
        let others =
            voters.iter().copied().filter(|member| *member != self.me() && *member != target);
        let mut asked: FuturesUnordered<_> = others
            .map(|member| async move {
                let answer = self
                    .ask(
                        member,
                        Ask::ReleaseLease { shard: shard.0, term, target },
                        LEASE_RELEASE_TIMEOUT,
                    )
                    .await;
                answer
                    .ok()
                    .and_then(|answer| messages::from_bytes::<bool>(&answer).ok())
                    .unwrap_or(false)
            })
            .collect();
        let mut needed = (voters.len() / 2 + 1).saturating_sub(2);
        while needed > 0
            && let Some(is_released) = asked.next().await
        {
            needed -= usize::from(is_released);
        }
        if needed > 0 {
            tracing::info!(
                %shard,
                to = %NodeName(target),
                needed,
                "too few voters released the leader lease: the transfer target has to win an \
                 election"
            );
        }
    }
}
