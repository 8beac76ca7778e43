//! Reports whether this node can accept writes and, if not, why.

use std::sync::Arc;

use tallymesh_cluster::Cluster;
use tallymesh_protocol::hash::{ShardId, named_shards};
use tallymesh_replica::local::replicas::Slot;
use tallymesh_storage::clock::Clock;

use crate::router::ShardRouter;

impl ShardRouter {
    /// Returns the clock for log time and for checking event times: the cluster's clock, or the
    /// machine's on a single node.
    pub fn clock(&self) -> Arc<dyn Clock> {
        match self.cluster() {
            Some(cluster) => Arc::new(cluster.time()),
            None => self.inner.options.clock.clone(),
        }
    }

    /// Whether this node can take writes: its log works, and it reaches a majority of the members.
    /// On a single node, every shard has to work too.
    pub fn is_ready(&self) -> bool {
        self.readiness().is_ok()
    }

    /// Like [`Self::is_ready`], but also returns the reason if the node is not ready.
    ///
    /// # Errors
    /// Why the node is not ready, as text for operators.
    pub fn readiness(&self) -> Result<(), String> {
        if let Some(cluster) = self.cluster() {
            return cluster.readiness();
        }
        if self.local().is_closing() {
            return Err("the node is shutting down".to_owned());
        }
        self.local().log_works()?;
        let lost = self.without_leader();
        if lost.is_empty() {
            Ok(())
        } else {
            Err(format!("{} cannot take writes", named_shards(&lost)))
        }
    }

    /// Checks that this node's log works and that the node can reach a majority of the members.
    ///
    /// # Errors
    /// Returns the reason if the check fails, as text for operators.
    pub fn can_write(&self) -> Result<(), String> {
        self.local().log_works()?;
        self.cluster().map_or(Ok(()), Cluster::reaches_majority)
    }

    /// Checks that all replicas that belong on this node are open and up to date.
    ///
    /// # Errors
    /// Names the replicas that are not, as text for operators.
    pub async fn replicas_caught_up(&self) -> Result<(), String> {
        match self.cluster() {
            Some(cluster) => cluster.replicas_caught_up().await,
            None => Ok(()),
        }
    }

    /// Whether the shard has had no leader with a majority for longer than a failover takes.
    pub fn has_long_been_down(&self, shard: ShardId) -> bool {
        self.cluster().is_some_and(|cluster| cluster.has_long_been_down(shard))
    }

    /// Returns the shards that this node cannot write to, either because it cannot reach a leader
    /// with a majority or because the only replica has stopped.
    pub fn without_leader(&self) -> Vec<u16> {
        if let Some(cluster) = self.cluster() {
            return cluster.without_leader();
        }
        let works = |slot: &Slot| {
            let status = slot.running().map(|shard| shard.parts.replica.status());
            status.is_some_and(|status| status.is_leader && status.stopped.is_none())
        };
        self.local()
            .slots()
            .iter()
            .zip(0..)
            .filter(|(slot, _)| !works(slot))
            .map(|(_, shard)| shard)
            .collect()
    }

    /// Whether this node may delete data by its retention settings. One that has been away may have
    /// shorter ones than the cluster.
    pub fn has_current_settings(&self) -> bool {
        self.cluster().is_none_or(|cluster| cluster.has_current_settings(&cluster.state()))
    }

    /// Whether a majority has recently confirmed that this node's metadata is up to date.
    pub fn has_current_metadata(&self) -> bool {
        self.cluster().is_none_or(Cluster::has_current_metadata)
    }

    /// Lets a node that was paused, cut off or restarted catch up with metrics, keys and deletions.
    /// If it cannot within a few seconds, it goes on with what it knows.
    pub async fn await_current_metadata(&self) {
        if let Some(cluster) = self.cluster().filter(|cluster| !cluster.has_current_metadata()) {
            Box::pin(cluster.await_current_metadata()).await;
        }
    }

    /// Whether this node reaches most voters of the metadata group. Shards can take events for
    /// hours without them, so work that has to keep up with ingest must not wait for them.
    pub fn reaches_metadata_majority(&self) -> bool {
        self.cluster().and_then(Cluster::missing_metadata_voters).is_none()
    }

    /// What `/health` says if the metadata has no majority, or is nearly too large.
    pub fn metadata_warning(&self) -> Option<String> {
        let outage = self.cluster().and_then(|cluster| {
            let missing = cluster.missing_metadata_voters()?;
            let names: Vec<String> = missing.into_iter().map(|of| cluster.name_of(of)).collect();
            Some(format!(
                "the metadata group has no majority ({} not reached): settings and metrics cannot \
                 be changed, and lake.disk_max deletes no history; start these nodes, and watch \
                 free disk space until then",
                names.join(", ")
            ))
        });
        outage.or_else(|| self.inner.meta.size_warning())
    }

    /// Whether this node is responsible for a task that one node does for the whole cluster.
    pub fn is_on_duty(&self, work: &str) -> bool {
        self.cluster().is_none_or(|cluster| cluster.is_on_duty(work))
    }
}
