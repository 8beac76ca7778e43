//! Deletes the files of snapshots that were fetched, or partly fetched, but never installed.
//!
//! They are kept at first, so that an interrupted transfer can resume. But the replica may catch up
//! from the log of another leader instead, and the files may hold data that has been erased since.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use tallymesh_protocol::hash::ShardId;
use tokio::task::spawn_blocking;

use crate::Cluster;

/// How long a replica that has caught up keeps the files of its last transfer. A repair may still
/// want them, because it is called off while its source restarts.
const ABANDONED_AFTER: Duration = Duration::from_secs(5 * 60);

impl Cluster {
    /// Deletes what abandoned transfers have left. A replica that lags or awaits a repair keeps its
    /// files for as long as that lasts.
    pub async fn remove_abandoned_transfers(&self) {
        let mut replicas = self.replicas();
        replicas.retain(|(shard, _)| !self.inner.files.has_fetched_within(*shard, ABANDONED_AFTER));
        let expecting = spawn_blocking(move || {
            replicas.retain(|(_, replica)| replica.snapshots().files().is_expecting());
            replicas
        });
        let mut removals = Vec::new();
        for (shard, replica) in expecting.await.unwrap_or_default() {
            removals.push(async move {
                if !self.has_diverged(shard, self.me()) && self.has_caught_up(shard, &replica).await
                {
                    self.abandon_transfer(shard).await;
                }
            });
        }
        join_all(removals).await;
    }

    /// Does nothing if the files are in use.
    async fn abandon_transfer(&self, shard: ShardId) {
        let Some(Some(directory)) = self.local().lock_directory(shard).now_or_never() else {
            return;
        };
        let Some(member) = self.local().member(shard) else { return };
        // The directory is not locked between the last fetched file and the commit.
        let Some(paused) = member.server.pause_installs() else { return };
        let files = member.raft.snapshots().files().clone();
        let remove = move || {
            let _locks = (directory, paused);
            // After a failed commit, the manifest on the disk may be the one that names them.
            if files.is_poisoned() {
                return;
            }
            match files.abandon(BTreeSet::new()) {
                Ok(()) => tracing::info!(%shard, "deleted the files of an abandoned snapshot"),
                Err(error) => tracing::warn!(
                    %shard, %error, "could not delete the files of an abandoned snapshot; retrying"
                ),
            }
        };
        let _ = spawn_blocking(remove).await;
    }
}
