//! Asks other nodes for their part of an open table, which needs every shard. This module only
//! forwards requests and answers. The code that writes tables knows their format.

use std::time::Duration;

use bytes::Bytes;
use tallymesh_cluster::Route;
use tallymesh_cluster::messages::Ask;
use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::local::replicas::Slot;

use crate::router::ShardRouter;

impl ShardRouter {
    /// Returns a node that has a replica of a shard that this node lacks. Returns `None` if there
    /// is a replica here, or if no such node can be reached.
    pub fn who_has(&self, shard: ShardId) -> Option<u64> {
        let cluster = self.cluster()?;
        let Some(Slot::Elsewhere { .. }) = self.local().slot(shard) else { return None };
        match cluster.route(shard) {
            Route::There(member) => Some(member),
            Route::Here | Route::Nowhere => cluster.follower(shard, cluster.me()),
        }
    }

    /// Sends a request about open tables to another node.
    ///
    /// # Errors
    /// Returns the reason if the node does not answer.
    pub async fn ask_for_tables(
        &self,
        member: u64,
        asked: String,
        wait: Duration,
    ) -> Result<Bytes, String> {
        let cluster = self.cluster().ok_or("there are no other nodes")?;
        cluster.ask(member, Ask::Tables { asked }, wait).await
    }
}
