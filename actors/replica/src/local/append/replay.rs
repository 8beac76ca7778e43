//! Proposes the log entries that recompute the windows of a metric.

use std::time::Duration;

use tallymesh_protocol::command::encode_replay;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::replay::{ReplayEntry, ReplayStep};

use crate::local::LocalShards;
use crate::local::problems::unavailable;

/// Maximum wait for an entry to be committed.
const ENTRY_TIME_MAX: Duration = Duration::from_secs(30);
/// Pause before trying again while the log is full. New events take precedence.
const ROOM_PAUSE: Duration = Duration::from_millis(200);

impl LocalShards {
    /// Proposes a replay entry, with its batch of rows if it has one, in a shard that this node
    /// leads, and waits until it is applied. If the log is full, first waits for space.
    ///
    /// # Errors
    /// Fails with `ShardUnavailable`. The entry may still be applied later, so the caller has to
    /// start a new attempt.
    pub async fn replay(
        &self,
        shard: ShardId,
        entry: &ReplayEntry,
        batch: &[u8],
    ) -> Result<(), Problem> {
        let Some(running) = self.shard(shard) else {
            return Err(unavailable(format!("shard {shard} has no replica on this node")));
        };
        let applied = async {
            let _permit = loop {
                match self.inner.log_space.admit(batch.len()) {
                    Ok(permit) => break permit,
                    Err(_) => tokio::time::sleep(ROOM_PAUSE).await,
                }
            };
            running.parts.propose(|time_ms| encode_replay(time_ms, entry, batch)).await
        };
        match tokio::time::timeout(ENTRY_TIME_MAX, applied).await {
            Ok(Ok(_)) => {
                if matches!(entry.step, ReplayStep::Swap { .. }) {
                    // After the swap, the replayed rows in the log are no longer needed. A snapshot
                    // lets the log drop them.
                    running.parts.replica.trigger_snapshot();
                }
                Ok(())
            }
            Ok(Err(detail)) => Err(unavailable(format!("shard {shard}: {detail}"))),
            Err(_) => Err(unavailable(format!(
                "shard {shard} is waiting for a majority, or for space in the log"
            ))),
        }
    }

    /// Event time of a tenant's oldest raw event, over all replicas on this node, UTC milliseconds.
    pub fn oldest_raw_event_ms(&self, tenant: &str) -> Option<i64> {
        let running = self.running();
        running
            .iter()
            .filter_map(|shard| shard.parts.state.read().state.oldest_raw_event_ms(tenant))
            .min()
    }
}
