//! Implements `ClusterContext` and `OtherCopies` for `ShardRouter`, so that this node's shards can
//! ask about the rest of the cluster. Questions about other nodes go to `Cluster`; a single node
//! gives fixed answers.

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use tallymesh_protocol::hash::{IdentityKeys, ShardId};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_replica::ClusterContext;
use tallymesh_replica::local::OtherCopies;
use tallymesh_replica::replicator::ReplicatorError;
use tallymesh_replica::shard::Shard;

use super::ShardRouter;

impl OtherCopies for ShardRouter {
    fn copy_elsewhere<'a>(
        &'a self,
        name: &'a str,
        is_whole: &'a (dyn Fn(&[u8]) -> bool + Send + Sync),
    ) -> BoxFuture<'a, Option<Bytes>> {
        self.cluster()
            .map_or_else(|| ready(None).boxed(), |cluster| cluster.copy_elsewhere(name, is_whole))
    }
}

impl ClusterContext for ShardRouter {
    fn may_append(&self, shard: &Shard) -> bool {
        self.cluster().is_none_or(|cluster| cluster.may_append(shard))
    }

    fn is_led_elsewhere(&self, shard: ShardId) -> bool {
        self.cluster().is_some_and(|cluster| cluster.is_led_elsewhere(shard))
    }

    fn is_given_up(&self, shard: ShardId) -> bool {
        self.cluster().is_some_and(|cluster| cluster.is_given_up(shard))
    }

    fn follower_read_barrier(&self, shard: ShardId) -> BoxFuture<'_, Result<(), ReplicatorError>> {
        self.cluster().map_or_else(
            || ready(Ok(())).boxed(),
            |cluster| ClusterContext::follower_read_barrier(cluster, shard),
        )
    }

    fn identities(&self, tenant: &Tenant) -> Option<IdentityKeys> {
        self.agreed().identities(tenant)
    }
}
