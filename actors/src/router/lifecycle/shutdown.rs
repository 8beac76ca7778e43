//! Graceful shutdown: transfers leadership, completes pending writes and closes all files.

use std::time::Duration;

use futures::future::{BoxFuture, join, join_all};
use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::local::SHARDS;
use tokio::time::Instant;

use super::deleted_files::{DELETED_FILES, put_back_log, put_back_top_files};
use crate::router::ShardRouter;

/// Time limit for transferring leadership, including retries. If this node still leads a group
/// after that, the other members have to elect a new leader.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(4);
/// Further time for transfers that are under way by then.
const LAST_ATTEMPT_TIME_MAX: Duration = Duration::from_secs(2);
/// Pause after a failed transfer, in which the writes that waited for it get through.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// Maximum number of attempts to transfer leadership of the metadata group. Waiting for an election
/// instead only delays changes to placement and definitions, and members with an older build do not
/// accept a transfer.
const METADATA_OFFERS_MAX: usize = 2;

impl ShardRouter {
    /// Transfers leadership of all groups to other nodes where possible. This node still accepts
    /// requests, and forwards them to the new leaders. This is the first step of a shutdown.
    pub fn leave(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // All later steps may wait for the log.
            self.local().log().stop_waiting();
            let Some(cluster) = self.cluster() else { return };
            cluster.leave();
            let until = Instant::now() + LEAVE_TIME_MAX;
            // Each group goes at its own pace.
            let shards = self.local().running().into_iter().map(|shard| async move {
                let shard = shard.parts.id;
                while let Some(target) = cluster.target(shard).filter(|_| Instant::now() < until) {
                    cluster.transfer(shard, target).await;
                    if cluster.target(shard).is_some() {
                        tokio::time::sleep(RETRY_AFTER).await;
                    }
                }
            });
            let metadata = async {
                for _ in 0..METADATA_OFFERS_MAX {
                    if let Some(target) =
                        cluster.metadata_target().filter(|_| Instant::now() < until)
                    {
                        cluster.transfer_metadata(target).await;
                    }
                }
            };
            let all = join(join_all(shards), metadata);
            let _ = tokio::time::timeout_at(until + LAST_ATTEMPT_TIME_MAX, all).await;
        })
    }

    /// Whether this node is connected to a majority of a shard's group.
    fn has_majority(&self, shard: ShardId) -> bool {
        let Some(cluster) = self.cluster() else { return true };
        let replica = cluster.replica(shard);
        replica.is_none_or(|replica| replica.group().has_majority(&cluster.connected()))
    }

    /// Completes queued writes, writes snapshots where that is quick, and closes the log.
    /// Idempotent.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.leave().await;
            self.local().refuse_appends();
            // A second caller waits for the first.
            let mut owned = self.inner.owned.lock().await;
            let Some(_owned) = owned.take() else { return };
            let services = &self.inner.services;
            services.queries.shutdown().await;
            services.supervisor.stop_actor(SHARDS).await;
            services.supervisor.stop_actor(DELETED_FILES).await;
            if let Some(cluster) = self.cluster() {
                // Stop the actors first, so that they open no more replicas.
                cluster.stop_actors().await;
            }
            self.local().shutdown(&services.supervisor, &|shard| self.has_majority(shard)).await;
            match self.cluster() {
                Some(cluster) => cluster.shutdown().await,
                None => self.inner.meta.shutdown().await,
            }
            // This also stops the log's writer, which everything else has used until now.
            services.supervisor.end().await;
            put_back_top_files(self.local()).await;
            put_back_log(self.local()).await;
            self.local().guards().inspect(|guards| guards.close());
        })
    }
}
