//! Reads the state of a single shard.

use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::profile::Profile;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::changes::Changes;
use tokio::time::Instant;

use crate::local::problems::unavailable;
use crate::local::{ClusterContext, LocalShards};

impl LocalShards {
    /// Returns the changes after log entry `since` in a shard that this node leads, including every
    /// write that was acknowledged before the call.
    ///
    /// # Errors
    /// See [`Self::look`].
    pub async fn changes(
        &self,
        cluster: &dyn ClusterContext,
        shard: ShardId,
        since: u64,
        deadline: Instant,
    ) -> Result<Changes, Problem> {
        self.look(cluster, shard, deadline, move |state| state.changes_since(since)).await
    }

    /// Reads the state of a shard that this node leads, including every write that was acknowledged
    /// before the call. The state is locked while `look` runs, and no entry is applied. So `look`
    /// should only pin the data ([`ShardState::pin_windows`], for example), to be read afterwards.
    ///
    /// # Errors
    /// [`ErrorCode::ShardUnavailable`] if the shard is unavailable or another node leads it, and
    /// [`ErrorCode::QueryTimeout`] if the deadline passes.
    pub async fn look<T: Send + 'static>(
        &self,
        cluster: &dyn ClusterContext,
        shard: ShardId,
        deadline: Instant,
        look: impl FnOnce(&ShardState) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        self.look_as(cluster, shard, deadline, false, look).await
    }

    /// Like [`Self::look`], but also works if the replica on this node is a follower.
    ///
    /// # Errors
    /// See [`Self::look`]. Also if this node has no replica of the shard.
    pub async fn look_here<T: Send + 'static>(
        &self,
        cluster: &dyn ClusterContext,
        shard: ShardId,
        deadline: Instant,
        look: impl FnOnce(&ShardState) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        self.look_as(cluster, shard, deadline, cluster.is_led_elsewhere(shard), look).await
    }

    /// Reads the state of a replica on this node as it is, however far it lags. This needs no
    /// leader. `None` if the node has no running replica of the shard.
    pub fn glance<T>(&self, shard: ShardId, look: impl FnOnce(&ShardState) -> T) -> Option<T> {
        Some(look(&self.shard(shard)?.parts.state.read().state))
    }

    async fn look_as<T: Send + 'static>(
        &self,
        cluster: &dyn ClusterContext,
        shard: ShardId,
        deadline: Instant,
        as_follower: bool,
        look: impl FnOnce(&ShardState) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        let running = self
            .barrier(cluster, shard, deadline, as_follower)
            .await
            .map_err(|(_, problem)| problem)?;
        let (state, stop) = (running.parts.state.clone(), running.parts.stop.clone());
        let look = move || {
            let applied = state.read();
            if stop.has_partial_entry() { None } else { Some(look(&applied.state)) }
        };
        let looked = self.options().blocking.run(look).await;
        let looked = looked.map_err(|error| {
            Problem::new(ErrorCode::Internal, format!("reading shard {shard} failed: {error}"))
        })?;
        looked.ok_or_else(|| unavailable(format!("shard {shard} stopped during the query")))
    }

    /// Profiles of users in a shard that this node leads, in the order of `people`.
    ///
    /// # Errors
    /// See [`Self::look`].
    pub async fn profiles(
        &self,
        cluster: &dyn ClusterContext,
        shard: ShardId,
        tenant: Tenant,
        people: Vec<u64>,
        until: Instant,
    ) -> Result<Vec<Option<Profile>>, Problem> {
        let find = move |state: &ShardState| {
            people.iter().map(|person| state.profile(tenant.as_str(), *person).cloned()).collect()
        };
        self.look(cluster, shard, until, find).await
    }
}
