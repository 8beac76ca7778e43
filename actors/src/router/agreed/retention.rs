//! Completes a change of the retention. It only holds once the logs of the shards have it: a shard
//! that is stopped before would go on under the old one when it starts again. And only the shards
//! know what they have deleted: the metadata assumes all that the old retention did not cover.

use std::time::Duration;

use futures::future::try_join_all;
use tallymesh_cluster::messages::{self, Ask};
use tallymesh_cluster::meta::{MetaCommand, MetaState};
use tallymesh_protocol::completeness::DeletedFrom;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::log_format::FORMAT_EARLIEST;
use tallymesh_protocol::retention::Times;
use tallymesh_storage::shard::ShardState;
use tokio::time::Instant;

use crate::router::ShardRouter;
use crate::router::scatter::Leader;

/// How long to wait for a shard to have the retention. It learns of exceptions when it is next
/// tended.
const WAIT_TIME_MAX: Duration = Duration::from_secs(10);
const ASK_TIMEOUT: Duration = Duration::from_secs(3);
const ASK_EVERY: Duration = Duration::from_millis(50);

impl ShardRouter {
    /// Waits until all shards have the current retention. Then has the cluster forget the gaps in
    /// which none of them has deleted anything, so that history can be imported there.
    ///
    /// # Errors
    /// Why that is not possible now, as text for operators. All gaps then remain.
    pub async fn settle_retention(&self) -> Result<(), String> {
        let state = self.inner.meta.state();
        if !state.all_read(FORMAT_EARLIEST) {
            return Err("some node runs an older build".to_owned());
        }
        let each = (0..self.shards()).map(|shard| self.await_retention(ShardId(shard), &state));
        let all = try_join_all(each).await?.into_iter();
        let deleted = all.fold(DeletedFrom::default(), DeletedFrom::and);
        let command =
            MetaCommand::ConfirmGaps { settings_version: state.settings_version, deleted };
        let is_settled = |state: &MetaState| {
            let mut after = state.clone();
            after.apply(command.clone()).is_err()
                || (after.whole_since == state.whole_since && after.own_whole == state.own_whole)
        };
        if !is_settled(&state) {
            self.decide(command.clone()).await?;
            self.has_heard(is_settled).await;
            self.await_metadata_everywhere().await;
        }
        Ok(())
    }

    async fn await_retention(&self, shard: ShardId, of: &MetaState) -> Result<DeletedFrom, String> {
        let until = Instant::now() + WAIT_TIME_MAX;
        loop {
            let why = match self.deleted_from(shard, of).await {
                Ok(Some(deleted)) => return Ok(deleted),
                Ok(None) => format!("shard {shard} does not have it yet"),
                Err(why) => why,
            };
            if self.inner.meta.state().settings_version != of.settings_version {
                return Err("the settings have changed again".to_owned());
            }
            if Instant::now() >= until {
                return Err(why);
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
    }

    /// Asks a shard, wherever it is led. See [`ShardState::deleted_from`].
    async fn deleted_from(
        &self,
        shard: ShardId,
        of: &MetaState,
    ) -> Result<Option<DeletedFrom>, String> {
        let kept = of.settings.as_ref().map(Times::of).unwrap_or_default();
        let own = Box::new(of.own_retention());
        match self.leader(shard).map_err(|problem| problem.detail)? {
            Leader::There(cluster, member) if cluster.replica(shard).is_none() => {
                let ask = Ask::DeletedFrom { shard: shard.0, kept, own };
                let answer = cluster.ask(member, ask, ASK_TIMEOUT).await?;
                messages::from_bytes(&answer).map_err(|refusal| refusal.detail)
            }
            _ => {
                let look = move |state: &ShardState| state.deleted_from(kept, &own);
                let deleted = self.look_here(shard, Instant::now() + ASK_TIMEOUT, look);
                deleted.await.map_err(|problem| problem.detail)
            }
        }
    }
}
