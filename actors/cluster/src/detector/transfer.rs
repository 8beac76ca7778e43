//! Leadership transfer: a leader hands its group over to another replica, so that nobody waits for
//! an election timeout.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::ServerState;
use tallymesh_peer::names::NodeName;
use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::raft::{Group, Metrics, Raft, RaftReplica};
use tallymesh_replica::shard::Shard;
use tokio::time::{Instant, timeout};

use crate::Cluster;
use crate::messages::{self, Ask};
use crate::meta::group::META;

/// With at most this many voters, the target and the old leader are a majority. In larger groups
/// other voters have to agree as well, and must first give up their lease on the old leader.
pub const VOTERS_WITHOUT_RELEASE_MAX: usize = 3;
/// A follower at most this many entries behind its leader may take over.
pub const TARGET_LAG_MAX: u64 = 256;
/// Time for voters to release their lease on the old leader.
const LEASE_RELEASE_TIMEOUT: Duration = Duration::from_millis(200);
/// How long the target, and each voter that has released its lease, start no other election. If the
/// target does not lead by then, they treat the group like any other that has lost its leader.
pub const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for accepted batches to be acknowledged. The others are sent again, to the next leader.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(400);
/// Time for the target to get the entries that the leader has.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for the target to ask this node for its vote, which takes a sync on either side. Giving up
/// early gains nothing: the request still deposes this node, and after another write the target
/// cannot win.
const VOTE_TIMEOUT: Duration = Duration::from_secs(2);
/// The same if the target did not accept the transfer, in case only its answer was lost.
const UNANSWERED_VOTE_TIMEOUT: Duration = Duration::from_millis(200);
/// Time for the target to announce that it leads. After that the old leader may campaign again.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(1_500);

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

/// Why a transfer failed.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("this node no longer leads")]
    Deposed,
    #[error("this node's log is slow or has stopped")]
    OwnLog,
    #[error("the target lags behind")]
    Lagging,
    #[error("the target did not accept it: {0}")]
    Refused(String),
    #[error("the target did not campaign in time")]
    NoCampaign,
    #[error("the target was not elected in time")]
    NotElected,
}

/// One attempt to hand over a group that this node leads in `term`.
struct Attempt<'a> {
    group: ShardId,
    raft: &'a Raft,
    term: u64,
    target: u64,
}

impl<'a> Attempt<'a> {
    /// `None` if this node does not lead the group.
    fn new(group: ShardId, raft: &'a Raft, target: u64) -> Option<Self> {
        let Group { leads, term, .. } = RaftReplica::group_of(raft);
        leads.then_some(Self { group, raft, term, target })
    }

    /// Returns the metrics for which the condition held. `None` if it did not in time.
    async fn wait(
        &self,
        time: Duration,
        holds: impl Fn(&Metrics) -> bool + Send,
    ) -> Option<Metrics> {
        self.raft.wait(Some(time)).metrics(holds, "a leadership transfer").await.ok()
    }

    /// Waits until the target has the log up to `index`.
    async fn catch_up(&self, index: u64) -> Result<(), Failure> {
        let leads = |m: &Metrics| m.state == ServerState::Leader && m.current_term == self.term;
        let matched = |m: &Metrics| Some((*m.replication.as_ref()?.get(&self.target)?)?.index);
        let found = self.wait(CATCH_UP_TIMEOUT, |m| !leads(m) || matched(m) >= Some(index)).await;
        // If somebody else leads by now, a campaign would depose that leader.
        if leads(&found.ok_or(Failure::Lagging)?) { Ok(()) } else { Err(Failure::Deposed) }
    }

    fn report(&self, outcome: Result<(), Failure>) {
        if let Err(why) = outcome {
            tracing::info!(
                group = %self.group,
                to = %NodeName(self.target),
                %why,
                "a leadership transfer failed; it is retried if still needed"
            );
        }
    }
}

impl Cluster {
    /// Transfers the leadership of a shard from this node to `target`. Batches that arrive
    /// meanwhile wait with their senders.
    pub async fn transfer(&self, shard: ShardId, target: u64) {
        let Some(running) = self.local().shard(shard) else { return };
        let Some(replica) = self.replica(shard) else { return };
        let transfer = replica.begin_transfer().await;
        let Some(attempt) = Attempt::new(shard, replica.raft(), target) else { return };
        let outcome = async {
            // Writes continue during this first round, so a target that lags costs them nothing.
            attempt.catch_up(replica.group().last_log_index).await?;
            let _paused = PausedShard::new(&running);
            let _ = timeout(DRAIN_TIMEOUT, running.drained()).await;
            let last = timeout(CATCH_UP_TIMEOUT, transfer.close_log()).await;
            attempt.catch_up(last.ok().flatten().ok_or(Failure::OwnLog)?).await?;
            self.elect_target(&attempt).await
        };
        attempt.report(outcome.await);
    }

    /// The best successor for a shard that this node leads: the replica that may lead and has the
    /// longest log. One that is cut off from the history store comes last, unless the others lag.
    pub fn target(&self, shard: ShardId) -> Option<u64> {
        let (group, cut_off) = (self.replica(shard)?.group(), self.cut_off_from_store());
        prefer_store_access(&group, &cut_off, |group| self.target_in(group))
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
        let raft = meta.raft();
        let Some(attempt) = Attempt::new(META, &raft, target) else { return };
        let outcome = async {
            attempt.catch_up(RaftReplica::group_of(&raft).last_log_index).await?;
            // This log stays open, so the second round is for what was added during the first.
            attempt.catch_up(RaftReplica::group_of(&raft).last_log_index).await?;
            self.elect_target(&attempt).await
        };
        attempt.report(outcome.await);
    }

    /// Makes the target campaign, once: a second campaign could depose the new leader.
    async fn elect_target(&self, attempt: &Attempt<'_>) -> Result<(), Failure> {
        let Attempt { group, raft, term, target } = *attempt;
        self.note_transfer(group, LEASE_RELEASE_TIMEOUT + VOTE_TIMEOUT + ELECTION_TIMEOUT);
        let voters = RaftReplica::group_of(raft).voters;
        if voters.len() > VOTERS_WITHOUT_RELEASE_MAX {
            self.release_leases(group, term, &voters, target).await;
        }
        let elected = async {
            let deadline = Instant::now() + VOTE_TIMEOUT;
            let asked = self.ask(target, Ask::TimeoutNow { shard: group.0 }, VOTE_TIMEOUT).await;
            let (left, failure) = match asked {
                Ok(_) => (deadline.saturating_duration_since(Instant::now()), Failure::NoCampaign),
                Err(why) => (UNANSWERED_VOTE_TIMEOUT, Failure::Refused(why)),
            };
            attempt.wait(left, |m| m.current_term > term).await.ok_or(failure)?;
            let led = attempt.wait(ELECTION_TIMEOUT, |m| m.current_leader.is_some()).await;
            led.filter(|m| m.current_leader == Some(target)).map(drop).ok_or(Failure::NotElected)
        };
        let elected = elected.await;
        self.inner.transfers.write().remove(&group);
        elected
    }

    /// Keeps this node from campaigning while another node has been asked to campaign.
    pub(crate) fn note_transfer(&self, shard: ShardId, time: Duration) {
        self.inner.transfers.write().insert(shard, self.now() + time);
    }

    pub(super) fn is_transferring(&self, shard: ShardId) -> bool {
        self.inner.transfers.read().get(&shard).is_some_and(|until| self.now() < *until)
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

/// Picks the `best` of the voters that are not `cut_off`, or of all voters if that one lags.
fn prefer_store_access(
    group: &Group,
    cut_off: &BTreeSet<u64>,
    best: impl Fn(&Group) -> Option<u64>,
) -> Option<u64> {
    let voters = group.voters.difference(cut_off).copied().collect();
    let is_near = |member: &u64| {
        group.matched.get(member).is_some_and(|at| at + TARGET_LAG_MAX >= group.last_log_index)
    };
    let with_store = best(&Group { voters, ..group.clone() }).filter(is_near);
    with_store.or_else(|| best(group))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successor_reaches_the_store_unless_all_that_do_lag() {
        let successor = |cut_off: &[u64], lag: u64| {
            let group = Group {
                last_log_index: 1_000,
                voters: [2, 3].into(),
                matched: [(2, 1_000 - lag), (3, 1_000)].into(),
                ..Group::default()
            };
            let cut_off = cut_off.iter().copied().collect();
            prefer_store_access(&group, &cut_off, |group| group.voters.last().copied())
        };
        assert_eq!(successor(&[], 1), Some(3));
        assert_eq!(successor(&[3], TARGET_LAG_MAX), Some(2));
        assert_eq!(successor(&[3], TARGET_LAG_MAX + 1), Some(3));
        assert_eq!(successor(&[2, 3], 1), Some(3), "somebody has to lead");
    }
}
