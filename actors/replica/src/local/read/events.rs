//! Finds raw events in the replicas on this node.

use std::sync::Arc;

use tallymesh_protocol::error::Problem;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::query::events::{FoundEvents, ShardEventsQuery};
use tallymesh_storage::raw::{FindStopped, SearchProgress};
use tallymesh_storage::windows::KeptFile;
use tokio::time::Instant;

use crate::local::history::SearchFiles;
use crate::local::problems::{timed_out, unavailable};
use crate::local::{ClusterContext, LocalShards};

impl LocalShards {
    /// Finds events of a shard, including every write that was acknowledged before the call.
    ///
    /// # Errors
    /// [`tallymesh_protocol::error::ErrorCode::ShardUnavailable`] if the shard is unavailable or
    /// has no replica here, and `QueryTimeout` if the deadline passes.
    pub async fn events(
        &self,
        cluster: &dyn ClusterContext,
        shard: ShardId,
        asked: ShardEventsQuery,
        until: Instant,
    ) -> Result<FoundEvents, Problem> {
        let asked = Arc::new(asked);
        let pinned = {
            let asked = asked.clone();
            Arc::new(
                self.look_here(cluster, shard, until, move |state| state.pin_raw(&asked)).await?,
            )
        };
        let mut fetched = SearchFiles::default();
        let mut progress = SearchProgress::default();
        loop {
            let (local, pinned, asked) = (self.clone(), pinned.clone(), asked.clone());
            let open = move |kept: &KeptFile| fetched.get(kept).or_else(|| local.open_raw(kept));
            let search = self.run_with_permit(until, move |should_stop| {
                (pinned.find(&asked, shard.0, &mut progress, &open, should_stop), progress)
            });
            let outcome;
            (outcome, progress) = search.await?;
            match outcome {
                Ok(found) => return Ok(found),
                Err(FindStopped::Cancelled) => return Err(timed_out()),
                Err(FindStopped::Damaged) => {
                    return Err(unavailable(format!(
                        "raw events of shard {shard} cannot be read on the node that leads it: \
                         its disk has damaged them"
                    )));
                }
                Err(FindStopped::Missing(missing)) => {
                    fetched = self.fetch_raw_ahead(cluster, &missing, until).await?
                }
            }
        }
    }
}
