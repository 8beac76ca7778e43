//! Gives access to this node's services and supervision tree, lists the actors of all nodes, and
//! counts ingested events for the tenants' rate limits.

use futures::future::join_all;
use tallymesh_cluster::messages::Ask;
use tallymesh_cluster::services::NodeServices;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_supervision::{ActorStatus, Supervisor};

use super::ShardRouter;

impl ShardRouter {
    /// Services of this node that are not tied to a shard.
    pub fn services(&self) -> &NodeServices {
        &self.inner.services
    }

    /// The root of this node's supervision tree.
    pub fn supervisor(&self) -> &Supervisor {
        &self.inner.services.supervisor
    }

    /// All actors in this node's supervision tree, including shards and the supervisor of queries.
    pub fn actors(&self) -> Vec<ActorStatus> {
        self.inner.services.actors(self.local())
    }

    /// Returns messages for operators about problems of this node that are not reported by its log,
    /// its shards or [`Self::readiness`].
    pub fn troubles(&self) -> Vec<String> {
        self.inner.services.troubles(self.local(), Some(&self.inner.meta))
    }

    /// The actors of the other nodes, by node name. Unreachable nodes are left out.
    pub async fn actors_elsewhere(&self) -> Vec<(String, Vec<ActorStatus>)> {
        let Some(cluster) = self.cluster() else { return Vec::new() };
        let others: Vec<u64> =
            cluster.connected().into_iter().filter(|member| *member != cluster.me()).collect();
        let ask = |member: u64| async move {
            Some((cluster.name_of(member), cluster.ask_for(member, Ask::Actors).await?))
        };
        join_all(others.into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// Records accepted events of a tenant with a rate limit, so that the other nodes learn of
    /// them.
    pub fn record_ingested(&self, tenant: &Tenant, events: u64) {
        if self.cluster().is_some() {
            self.inner.services.usage.record(tenant, events);
        }
    }

    /// Returns how many events of a rate-limited tenant the other nodes have accepted since this
    /// node started.
    pub fn ingested_elsewhere(&self, tenant: &Tenant) -> u64 {
        self.inner.services.usage.elsewhere(tenant)
    }
}
