//! Appends to the shards that this node leads. Space for all parts is reserved first. Then each
//! part goes to its shard's queue, and the caller waits until it is durable or the deadline passes.

mod replay;

use std::sync::Arc;
use std::time::Duration;

use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::Obstacle;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::replicas::Slot;
use super::{ClusterContext, LocalShards, log_waits};
use crate::append::{AppendError, AppendOutcome, OVERLOAD_WAIT_MAX, SentPart};
use crate::backoff::Backoff;
use crate::shard::{QueuePermit, Shard};

/// How often a waiting request checks whether another node leads the shard by now.
pub(super) const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

type Outcome = Result<AppendOutcome, AppendError>;

/// The space reserved for one part (one shard's batch of a request) in the shard's queue and in the
/// log, or the reason why the shard does not accept it.
pub type Reservation = Result<(Arc<Shard>, QueuePermit), AppendError>;

/// The error while the log waits. After it, the sender tries whichever node leads the
/// shard next.
fn blocked(shard: ShardId, obstacle: Obstacle) -> AppendError {
    AppendError::Unreachable { shard, detail: log_waits(obstacle) }
}

impl LocalShards {
    /// Appends parts (one batch per shard) to shards that this node leads, and waits until all are
    /// durable and applied, or have failed. Nothing is sent unless every working shard has space
    /// for its part.
    pub async fn append(
        &self,
        cluster: &dyn ClusterContext,
        parts: Vec<SentPart>,
        timeout: Duration,
    ) -> Vec<Outcome> {
        let deadline = Instant::now() + timeout;
        match self.reserve_or_wait(cluster, &parts, deadline).await {
            Ok(reservations) => {
                self.send(
                    cluster,
                    parts,
                    reservations,
                    deadline.saturating_duration_since(Instant::now()),
                )
                .await
            }
            Err(error) => parts.iter().map(|_| Err(error.clone())).collect(),
        }
    }

    /// Like [`Self::reserve_all`], but waits a moment if there is no space. Refusing the request
    /// now would waste the work of reading and encoding it, and the client would send it all again.
    ///
    /// # Errors
    /// A queue or the log stays full.
    pub async fn reserve_or_wait(
        &self,
        cluster: &dyn ClusterContext,
        parts: &[SentPart],
        deadline: Instant,
    ) -> Result<Vec<Reservation>, AppendError> {
        let give_up_at = deadline.min(Instant::now() + OVERLOAD_WAIT_MAX);
        let mut backoff = Backoff::append();
        loop {
            let reserved = self.reserve_all(cluster, parts);
            if reserved.is_ok() || !backoff.wait(give_up_at).await {
                return reserved;
            }
        }
    }

    /// Reserves space for all parts, or for none. A shard that is not working does not block writes
    /// to the others.
    ///
    /// # Errors
    /// Fails if a queue or the log is full.
    pub fn reserve_all(
        &self,
        cluster: &dyn ClusterContext,
        parts: &[SentPart],
    ) -> Result<Vec<Reservation>, AppendError> {
        let mut reservations = Vec::with_capacity(parts.len());
        for part in parts {
            match self.reserve(cluster, part.shard, part.batch.len()) {
                Err(error) if error.is_overload() => return Err(error),
                other => reservations.push(other),
            }
        }
        Ok(reservations)
    }

    /// Appends parts for which space is reserved.
    pub async fn send(
        &self,
        cluster: &dyn ClusterContext,
        parts: Vec<SentPart>,
        reservations: Vec<Reservation>,
        timeout: Duration,
    ) -> Vec<Outcome> {
        let arrived = self.inner.options.clock.monotonic();
        let began = Instant::now();
        let deadline = began + timeout;
        let mut sent = Vec::with_capacity(parts.len());
        for (part, reserved) in parts.into_iter().zip(reservations) {
            sent.push(reserved.map(|(shard, permit)| {
                let answer =
                    shard.append(permit, part.request, part.batch, arrived, arrived + timeout);
                (shard, answer)
            }));
        }
        let mut outcomes = Vec::with_capacity(sent.len());
        for sent in sent {
            outcomes.push(match sent {
                Ok((shard, answer)) => {
                    self.outcome(cluster, &shard, answer, (arrived, began), deadline).await
                }
                Err(error) => Err(error),
            });
        }
        outcomes
    }

    fn reserve(&self, cluster: &dyn ClusterContext, shard: ShardId, bytes: usize) -> Reservation {
        let stopped = |detail: &str| AppendError::Stopped { shard, detail: detail.to_owned() };
        if self.is_closing() {
            return Err(stopped("the node is shutting down"));
        }
        match self.slot(shard) {
            None => Err(AppendError::Refused {
                shard,
                detail: format!("there are {} shards", self.count()),
            }),
            Some(Slot::Stopped(stop)) if !stop.may_restart() => {
                Err(stopped(&stop.get().unwrap_or_default()))
            }
            // The shard is about to restart, or another node leads it.
            Some(Slot::Stopped(_) | Slot::Elsewhere { .. }) => {
                Err(AppendError::NotLeader { shard, leader: None })
            }
            Some(Slot::Running(replica)) if !cluster.may_append(&replica.shard) => {
                Err(AppendError::NotLeader { shard, leader: None })
            }
            Some(Slot::Running(_)) if let Some(obstacle) = self.inner.log.obstacle() => {
                Err(blocked(shard, obstacle))
            }
            Some(Slot::Running(replica)) => {
                let log = self.inner.log_space.admit(bytes)?;
                replica.shard.reserve(bytes, log).map(|permit| (replica.shard, permit))
            }
        }
    }

    async fn outcome(
        &self,
        cluster: &dyn ClusterContext,
        shard: &Shard,
        mut answer: oneshot::Receiver<Outcome>,
        (arrived, began): (Duration, Instant),
        deadline: Instant,
    ) -> Outcome {
        let id = shard.parts.id;
        let mut next_check = began;
        loop {
            next_check = deadline.min(next_check + LEADER_CHECK_INTERVAL);
            match tokio::time::timeout_at(next_check, &mut answer).await {
                Ok(Ok(outcome)) => return outcome,
                Ok(Err(_)) => return Err(shard.stop_error()),
                Err(_) if next_check == deadline => {
                    let waited = self.inner.options.clock.monotonic().saturating_sub(arrived);
                    return Err(AppendError::Timeout {
                        shard: id,
                        waited_ms: waited.as_millis() as u64,
                    });
                }
                Err(_) if cluster.is_led_elsewhere(id) => {
                    return Err(AppendError::Unreachable {
                        shard: id,
                        detail: "it is led by another node now".to_owned(),
                    });
                }
                Err(_) if cluster.is_given_up(id) => {
                    let detail = "it has no majority, and this node is shutting down".to_owned();
                    return Err(AppendError::Unreachable { shard: id, detail });
                }
                Err(_) if let Some(obstacle) = self.inner.log.obstacle() => {
                    return Err(blocked(id, obstacle));
                }
                Err(_) => {}
            }
        }
    }
}
