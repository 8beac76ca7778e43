//! Forwards requests about tables to other nodes, because open tables and SQL need the data of
//! every shard. The code that makes these requests defines their format; this module only passes
//! them on and returns the answers.

use std::time::Duration;

use bytes::Bytes;
use tallymesh_cluster::messages::Ask;
use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::local::replicas::Slot;

use super::other_replica;
use crate::router::ShardRouter;

impl ShardRouter {
    /// Returns a node that has a replica of a shard that this node lacks. Returns `None` if there
    /// is a replica here, or if no such node can be reached.
    pub fn who_has(&self, shard: ShardId) -> Option<u64> {
        let cluster = self.cluster()?;
        let Some(Slot::Elsewhere { .. }) = self.local().slot(shard) else { return None };
        other_replica(cluster, shard)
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
