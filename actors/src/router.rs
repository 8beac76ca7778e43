//! Routes requests to the shards of the cluster: each one goes to the node that leads the shard.

mod actors;
mod agreed;
mod append;
mod backup;
mod cluster_context;
mod history;
mod hot;
mod lifecycle;
mod parcels;
mod queries;
mod read;
mod remote;
mod scatter;

use std::sync::Arc;

use futures::future::BoxFuture;
use tallymesh_cluster::meta::group::MetaGroup;
use tallymesh_cluster::services::NodeServices;
use tallymesh_cluster::{Cluster, ClusterOptions, NodeOptions, Route, StartError};
use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::raft::Blocking;
use tallymesh_replica::{LocalShards, LogWriter, ShardStatus};
use tallymesh_storage::StorageError;
use tallymesh_storage::dir_lock::DirLock;
use tallymesh_storage::disk::Disk;
use tokio::sync::watch;

pub use agreed::Agreed;
pub use append::RequestNumber;
pub use backup::capture::CapturedShard;
pub use backup::restore::Restoring;
pub use lifecycle::salvage::Salvage;

use agreed::AgreedCache;
use append::RequestNumbers;
use lifecycle::start;
use lifecycle::start::cluster_file::ClusterFile;
use read::late::RemoteLateChanges;

/// Handle to the cluster's shards. Clones refer to the same router.
#[derive(Clone)]
pub struct ShardRouter {
    inner: Arc<Inner>,
}

struct Inner {
    cluster_id: String,
    /// The replicas on this node.
    local: LocalShards,
    services: Arc<NodeServices>,
    /// The other nodes. `None` on a single node.
    cluster: Option<Cluster>,
    /// This node's replica of the metadata group.
    meta: MetaGroup,
    agreed: AgreedCache,
    /// On a single node: locked while new settings are applied to its shards.
    settings_lock: tokio::sync::Mutex<()>,
    requests: RequestNumbers,
    remote_late_changes: RemoteLateChanges,
    parcel_setbacks: parcels::Setbacks,
    options: NodeOptions,
    /// Resources that the first call of [`ShardRouter::shutdown`] releases last, in the order of
    /// their fields.
    owned: tokio::sync::Mutex<Option<Owned>>,
}

impl Drop for Inner {
    /// If the router is dropped without [`ShardRouter::shutdown`], its shards are stopped without
    /// waiting for them.
    fn drop(&mut self) {
        self.local.stop();
        self.local.guards().inspect(|guards| guards.close());
    }
}

/// Resources that are released after everything else.
struct Owned {
    _log: LogWriter,
    /// The lock on the data directory. Released last, because another process may then open the
    /// directory.
    _lock: Option<DirLock>,
}

impl ShardRouter {
    /// Starts a single node. Creates or opens its data, and waits until each shard can take writes.
    /// A shard with damaged data is stopped, with the reason in its status, and the others start.
    ///
    /// # Errors
    /// The directory is in use or has another number of shards, the disk fails, or the settings do
    /// not fit the data.
    pub fn start(options: NodeOptions) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let lock = lock(&options)?;
            start::start(options, Blocking::Threads, Some(lock)).await
        })
    }

    /// Starts a node of a cluster. It creates the cluster with the other initial members, or joins
    /// an existing one, and waits for them without a time limit. `waiting` reports what it is
    /// waiting for. When this returns, the replicas on this node are open. They may not have a
    /// leader yet; see [`ShardRouter::is_ready`].
    ///
    /// # Errors
    /// See [`ShardRouter::start`]. Also fails if the node is incompatible with the cluster.
    pub fn start_cluster(
        options: NodeOptions,
        cluster: ClusterOptions,
        waiting: &watch::Sender<String>,
    ) -> BoxFuture<'_, Result<Self, StartError>> {
        Box::pin(async move {
            let lock = lock(&options)?;
            start::start_cluster(options, cluster, Some(lock), waiting).await
        })
    }

    /// Whether the directory already belongs to a cluster.
    pub fn is_member(disk: &dyn Disk, data_dir: &std::path::Path) -> bool {
        ClusterFile::read(disk, data_dir).is_ok_and(|file| file.is_some())
    }

    /// The other nodes. `None` on a single node.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.inner.cluster.as_ref()
    }

    /// The replicas on this node.
    pub fn local(&self) -> &LocalShards {
        &self.inner.local
    }

    pub fn shards(&self) -> u16 {
        self.inner.local.count()
    }

    /// Unique id of the cluster. It never changes.
    pub fn cluster_id(&self) -> &str {
        &self.inner.cluster_id
    }

    /// Status of every shard, in order. Never blocks: if a shard is applying an entry, its previous
    /// figures are used.
    pub fn status(&self) -> Vec<ShardStatus> {
        self.local().status(|shard| match self.route(shard) {
            Route::There(member) => Some(member),
            Route::Here | Route::Nowhere => None,
        })
    }

    /// Returns the route to the leader of a shard.
    fn route(&self, shard: ShardId) -> Route {
        self.cluster().map_or(Route::Here, |cluster| cluster.route(shard))
    }
}

fn lock(options: &NodeOptions) -> Result<DirLock, StartError> {
    let lock = DirLock::acquire(&options.data_dir)?;
    options
        .disk
        .create_dir_all(&options.data_dir)
        .map_err(|e| StorageError::io("create", &options.data_dir, e))?;
    backup::restore::check_whole(options)?;
    Ok(lock)
}

#[cfg(test)]
mod tests;
