//! Looks into history files (windows that have left memory), and has the cluster delete old windows and
//! raw events when there is no space. Also tells whether every node supports the formats involved.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tallymesh_cluster::messages::{self, Ask};
use tallymesh_cluster::meta::MetaCommand;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::log_format::{FORMAT_COLUMNS, FORMAT_HISTORY, FORMAT_RAW, FORMAT_REPLAY};
use tallymesh_protocol::time::Grain;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::windows::KeptFile;
use tokio::time::Instant;

use super::ShardRouter;
use super::scatter::Leader;

impl ShardRouter {
    /// Returns the days for which a file has windows, each as its start in UTC milliseconds.
    ///
    /// # Errors
    /// Fails if the file is not available or cannot be read.
    pub async fn days_of_history(
        &self,
        kept: &Arc<KeptFile>,
        timeout: Duration,
    ) -> Result<BTreeSet<i64>, Problem> {
        self.local().days_of_history(self, kept, timeout).await
    }

    /// Whether every node supports windows in files.
    pub fn knows_history(&self) -> bool {
        self.inner.meta.state().all_read(FORMAT_HISTORY)
    }

    /// Whether every node supports raw events.
    pub fn knows_raw(&self) -> bool {
        self.inner.meta.state().all_read(FORMAT_RAW)
    }

    /// Whether every node can read files of raw events that have columns for properties.
    pub fn knows_columns(&self) -> bool {
        self.inner.meta.state().all_read(FORMAT_COLUMNS)
    }

    /// Name and size in bytes of each file that a shard has in the store, wherever it is led.
    ///
    /// # Errors
    /// Why its leader did not answer. Older builds do not know the question.
    pub async fn stored_sizes(
        &self,
        shard: ShardId,
        timeout: Duration,
    ) -> Result<Vec<(String, u64)>, String> {
        match self.leader(shard).map_err(|problem| problem.detail)? {
            Leader::There(cluster, member) if cluster.replica(shard).is_none() => {
                let answer =
                    cluster.ask(member, Ask::StoredSizes { shard: shard.0 }, timeout).await?;
                messages::from_bytes(&answer).map_err(|refusal| refusal.detail)
            }
            _ => {
                let sizes =
                    self.look_here(shard, Instant::now() + timeout, ShardState::stored_sizes);
                sizes.await.map_err(|problem| problem.detail)
            }
        }
    }

    /// Deletes raw events that arrived before `before_ms`, on all nodes, because there is no space
    /// for them.
    ///
    /// # Errors
    /// Fails with a message for operators if the change is refused.
    pub async fn evict_raw(&self, before_ms: i64) -> Result<(), String> {
        self.decide(MetaCommand::EvictRawEvents { before_ms }).await
    }

    /// Deletes the windows of a grain from before `before_ms`, because there is no space for them.
    /// The leader of each shard carries out the deletion.
    ///
    /// # Errors
    /// Fails with a message for operators if the change is refused.
    pub async fn evict_windows(&self, grain: Grain, before_ms: i64) -> Result<(), String> {
        self.decide(MetaCommand::EvictWindows { grain, before_ms }).await
    }

    /// Whether every node supports replays.
    pub fn knows_replays(&self) -> bool {
        self.inner.meta.state().all_read(FORMAT_REPLAY)
    }
}
