//! Reads a shard's change feed from whichever node leads the shard. Also gives access to the state
//! of shards that have a replica on this node.

use std::time::Duration;

use tallymesh_cluster::Cluster;
use tallymesh_cluster::messages::{self, Ask};
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::local::unavailable;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::changes::Changes;
use tokio::time::Instant;

use crate::router::ShardRouter;
use crate::router::scatter::Leader;

impl ShardRouter {
    /// Returns the changes in a shard after log entry `since`. Pass 0 in the first call, and the
    /// `until` of the previous answer in each later call. The answer includes every write that was
    /// acknowledged before the call, so any change that a reader sees afterwards is in this answer
    /// or the next one.
    ///
    /// # Errors
    /// `ShardUnavailable` while this node cannot reach a leader, or `QueryTimeout`. The call can be
    /// retried with the same `since`.
    pub async fn changes_since(
        &self,
        shard: ShardId,
        since: u64,
        timeout: Duration,
    ) -> Result<Changes, Problem> {
        match self.leader(shard)? {
            Leader::Here => {
                self.local().changes(self, shard, since, Instant::now() + timeout).await
            }
            Leader::There(cluster, member) => {
                changes_remote(cluster, member, shard, since, timeout).await
            }
        }
    }

    /// Reads the state of a shard that this node leads, including every write that was acknowledged
    /// before the call. The state is locked while `look` runs, and no entry is applied. So `look`
    /// should only pin the data ([`ShardState::pin_windows`], for example), to be read afterwards.
    ///
    /// # Errors
    /// See [`Self::changes_since`]. Also if another node leads the shard.
    pub async fn look<T: Send + 'static>(
        &self,
        shard: ShardId,
        deadline: Instant,
        look: impl FnOnce(&ShardState) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        self.local().look(self, shard, deadline, look).await
    }

    /// Like [`Self::look`], but also works if the replica on this node is a follower.
    ///
    /// # Errors
    /// See [`Self::changes_since`]. Also if this node has no replica of the shard.
    pub async fn look_here<T: Send + 'static>(
        &self,
        shard: ShardId,
        deadline: Instant,
        look: impl FnOnce(&ShardState) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        self.local().look_here(self, shard, deadline, look).await
    }
}

async fn changes_remote(
    cluster: &Cluster,
    member: u64,
    shard: ShardId,
    since: u64,
    timeout: Duration,
) -> Result<Changes, Problem> {
    let answer = cluster.ask(member, Ask::Changes { shard: shard.0, since }, timeout).await;
    let read =
        answer.and_then(|bytes| messages::from_bytes(&bytes).map_err(|refusal| refusal.detail));
    read.map_err(|detail| {
        unavailable(format!("cannot get the changes of shard {shard} from its leader: {detail}"))
    })
}
