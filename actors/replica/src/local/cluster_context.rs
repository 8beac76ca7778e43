//! What a shard has to know about the rest of the cluster.

use futures::future::BoxFuture;
use tallymesh_protocol::hash::{IdentityKeys, ShardId};
use tallymesh_protocol::tenant::Tenant;

use super::OtherCopies;
use crate::replicator::ReplicatorError;
use crate::shard::Shard;

/// What a shard on this node has to know about the rest of the cluster while it serves a request.
pub trait ClusterContext: OtherCopies {
    /// Whether a batch can be appended to this shard now. On a single node this is always true, and
    /// the shard itself reports what is wrong. In a cluster, the batch goes to the shard's leader
    /// instead.
    fn may_append(&self, shard: &Shard) -> bool;

    /// Whether another node leads the shard. A replica whose disk hangs does not notice that
    /// itself, and would never answer.
    fn is_led_elsewhere(&self, shard: ShardId) -> bool;

    /// Whether this node is stopping, and too few nodes are left for the shard to take a write.
    fn is_given_up(&self, shard: ShardId) -> bool;

    /// Waits until the replica on this node, which may be a follower, has applied every write that
    /// was acknowledged before the call.
    fn follower_read_barrier(&self, shard: ShardId) -> BoxFuture<'_, Result<(), ReplicatorError>>;

    /// The keys that hash a tenant's users and sessions. `None` if this node does not know the
    /// tenant.
    fn identities(&self, tenant: &Tenant) -> Option<IdentityKeys>;
}
