//! Queries over the shards of this node.

pub mod audit;
pub mod cardinality;
pub mod events;
pub mod journeys;
mod metrics;
mod state;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::key::MetricKind;
use tallymesh_protocol::tenant::Tenant;
use tokio::time::Instant;

use super::append::LEADER_CHECK_INTERVAL;
use super::problems::timed_out;
use super::replicas::Slot;
use super::{ClusterContext, LocalShards};
use crate::raft::SharedState;
use crate::shard::Shard;
use crate::status::ShardAnswer;

/// Maximum number of tasks per processor that work on queries at the same time.
pub const QUERIES_PER_THREAD: usize = 2;

/// The answers of all shards that were queried.
#[derive(Debug)]
pub struct ShardAnswers {
    pub answers: Vec<(ShardId, ShardAnswer)>,
    /// Age of the oldest state that was read.
    pub freshness: Duration,
}

/// Cancels the work on other threads when the caller stops waiting.
pub(super) struct CancelOnDrop(pub Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl LocalShards {
    /// Waits until the shard's state includes every write that was acknowledged before the call.
    async fn barrier(
        &self,
        cluster: &dyn ClusterContext,
        shard: ShardId,
        until: Instant,
        as_follower: bool,
    ) -> Result<Arc<Shard>, (ShardId, Problem)> {
        let unavailable =
            |detail: String| (shard, Problem::new(ErrorCode::ShardUnavailable, detail));
        let running = match self.slot(shard) {
            Some(Slot::Running(replica)) => replica.shard,
            Some(Slot::Stopped(stop)) => {
                return Err(unavailable(format!(
                    "shard {shard} stopped: {}",
                    stop.get().unwrap_or_default()
                )));
            }
            Some(Slot::Elsewhere { .. }) => {
                return Err(unavailable(format!("shard {shard} has no replica here")));
            }
            None => return Err(unavailable(format!("there is no shard {shard}"))),
        };
        let replica = running.parts.replica.clone();
        let barrier = async {
            if as_follower {
                cluster.follower_read_barrier(shard).await
            } else {
                replica.read_barrier().await.map(drop)
            }
        };
        tokio::pin!(barrier);
        loop {
            let next_check = until.min(Instant::now() + LEADER_CHECK_INTERVAL);
            match tokio::time::timeout_at(next_check, &mut barrier).await {
                Ok(Ok(())) => return Ok(running),
                Ok(Err(error)) => return Err(unavailable(format!("shard {shard}: {error}"))),
                Err(_) if next_check == until => return Err((shard, timed_out())),
                Err(_) if !as_follower && cluster.is_led_elsewhere(shard) => {
                    return Err(unavailable(format!("shard {shard} is led by another node now")));
                }
                Err(_) => {}
            }
        }
    }

    /// A number that changes within milliseconds after a write is acknowledged or a shard stops.
    /// Never blocks. Changes in shards without a replica here are only noticed within a second.
    pub fn revision(&self) -> u64 {
        let seconds = self.options().clock.monotonic().as_secs();
        let of = |slot: &Slot| match slot {
            // Log indexes only grow, so an unchanged sum means an unchanged state.
            Slot::Running(replica) => {
                let status = replica.shard.parts.replica.status();
                status
                    .applied_index
                    .wrapping_mul(2)
                    .wrapping_add(u64::from(status.stopped.is_none()))
            }
            Slot::Stopped(_) => 0,
            Slot::Elsewhere { .. } => seconds,
        };
        self.slots().iter().map(of).fold(0, u64::wrapping_add)
    }

    /// Returns the event names counted by those of the given shards that have a replica here.
    /// Defined metrics are not included.
    pub async fn event_names(&self, tenant: &Tenant, shards: &[u16]) -> Vec<String> {
        let (tenant, states) = (tenant.clone(), self.states(shards));
        let names = move || {
            let of = |state: &SharedState| state.read().state.metrics();
            let events = states
                .iter()
                .flat_map(of)
                .filter(|m| m.kind == MetricKind::Default && m.tenant == tenant.as_str());
            events.map(|m| m.metric).collect::<BTreeSet<String>>().into_iter().collect()
        };
        self.options().blocking.run(names).await.unwrap_or_default()
    }

    /// Returns the states of those of the given shards that have a replica here.
    pub(super) fn states(&self, shards: &[u16]) -> Vec<SharedState> {
        let running = self.running();
        running
            .into_iter()
            .filter(|s| shards.contains(&s.parts.id.0))
            .map(|s| s.parts.state.clone())
            .collect()
    }

    /// The shards with a replica on this node.
    pub fn shards_here(&self) -> Vec<u16> {
        self.running().iter().map(|shard| shard.parts.id.0).collect()
    }

    /// Runs `work` on a thread for blocking work, as soon as a query permit is free. `work` can
    /// check whether the caller has gone or the deadline has passed.
    pub(super) async fn run_with_permit<T: Send + 'static>(
        &self,
        until: Instant,
        work: impl FnOnce(&dyn Fn() -> bool) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        let clock = self.options().clock.clone();
        let cancelled = Arc::new(AtomicBool::new(false));
        let _cancel = CancelOnDrop(cancelled.clone());
        let deadline = clock.monotonic() + until.saturating_duration_since(Instant::now());
        let permit =
            match tokio::time::timeout_at(until, self.inner.query_permits.clone().acquire_owned())
                .await
            {
                Ok(Ok(permit)) => permit,
                Ok(Err(_)) | Err(_) => return Err(timed_out()),
            };
        let work = move || {
            // The permit is held until the computation ends, even if the caller has stopped
            // waiting.
            let _permit = permit;
            work(&|| cancelled.load(Ordering::Relaxed) || clock.monotonic() >= deadline)
        };
        let done = self.options().blocking.run(work).await;
        done.map_err(|error| {
            Problem::new(ErrorCode::Internal, format!("reading events failed: {error}"))
        })
    }
}
