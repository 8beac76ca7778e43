//! Implements `ClusterContext` and `OtherCopies` for `Cluster`. Through these traits, the shards of
//! this node learn about the rest of the cluster and fetch history files from other nodes.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tallymesh_peer::{Lane, PeerError, Refusal, RefusalCode, RpcKind};
use tallymesh_protocol::hash::{IdentityKeys, ShardId};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_replica::ClusterContext;
use tallymesh_replica::local::OtherCopies;
use tallymesh_replica::replicator::ReplicatorError;
use tallymesh_replica::shard::Shard;
use tokio::time::Instant;

use crate::messages::{self, Ask};
use crate::{Cluster, Route};

/// How long a node may take to send a history file before the next node is tried.
const SENT_WITHIN: Duration = Duration::from_secs(10);
/// What a node says if it has no copy of a history file. Older builds have no code for that and
/// compare this text, so it must not change.
pub(crate) const NO_SUCH_FILE: &str = "there is no such file here";

impl Cluster {
    /// Fetches a member's copy of a history file, unverified. `None` if it says that it has none.
    ///
    /// # Errors
    /// It did not answer, so it may have one.
    pub async fn copy_at(&self, member: u64, name: &str) -> Result<Option<Bytes>, String> {
        let ask = Ask::HistoryFile { name: name.to_owned() };
        let body = messages::to_bytes(ask).map_err(|e| e.to_string())?;
        let deadline = Instant::now() + SENT_WITHIN;
        match self.call(member, RpcKind::Metadata, Lane::Normal, body, deadline).await {
            Err(PeerError::Refused { refusal, .. }) if means_no_copy(&refusal) => Ok(None),
            copy => copy.map(Some).map_err(|e| e.to_string()),
        }
    }
}

fn means_no_copy(refusal: &Refusal) -> bool {
    let from_older_build = refusal.code == RefusalCode::Failed && refusal.detail == NO_SUCH_FILE;
    refusal.code == RefusalCode::NoCopy || from_older_build
}

impl OtherCopies for Cluster {
    fn copy_elsewhere<'a>(
        &'a self,
        name: &'a str,
        is_whole: &'a (dyn Fn(&[u8]) -> bool + Send + Sync),
    ) -> BoxFuture<'a, Option<Bytes>> {
        async move {
            for member in self.connected().into_iter().filter(|member| *member != self.me()) {
                let Ok(Some(bytes)) = self.copy_at(member, name).await else { continue };
                if is_whole(&bytes) {
                    if let Some(shard) = self.local().shard_of_file(name) {
                        self.suspect_damage(shard);
                    }
                    return Some(bytes);
                }
            }
            None
        }
        .boxed()
    }
}

impl ClusterContext for Cluster {
    fn may_append(&self, shard: &Shard) -> bool {
        self.has_cluster_time() && shard.takes_writes()
    }

    fn is_led_elsewhere(&self, shard: ShardId) -> bool {
        matches!(self.route(shard), Route::There(_))
    }

    fn is_given_up(&self, shard: ShardId) -> bool {
        Self::is_given_up(self, shard)
    }

    fn follower_read_barrier(&self, shard: ShardId) -> BoxFuture<'_, Result<(), ReplicatorError>> {
        Self::follow_up(self, shard).boxed()
    }

    fn identities(&self, tenant: &Tenant) -> Option<IdentityKeys> {
        self.state().tenants.get(tenant).map(|record| record.identities())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_builds_can_still_say_that_they_have_no_copy() {
        assert!(means_no_copy(&Refusal::new(RefusalCode::Failed, "there is no such file here")));
    }
}
