//! The last step of an order: the new windows replace the old ones, in all shards at nearly the
//! same time.

use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::log_format::FORMAT_RESCHEDULE;
use tallymesh_protocol::replay::{ReplayEntry, ReplayStep};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::shard::ShardState;

use super::{Replays, named};
use crate::replay::files::{StaleFiles, files_of};
use crate::replay::order::{self, Order, Stage};
use crate::replay::read::ReplayError;

impl Replays {
    /// Swaps the windows of all shards that this node leads. Called once every shard of the cluster
    /// is ready.
    pub(super) async fn swap_all(&self, tenant: &Tenant, order: &Order, shards: &[ShardId]) {
        // This may take a while, so it is done before the first swap and not between them.
        for shard in shards {
            if let Ok(Some(deletion)) = self.look(*shard, ShardState::deletion).await {
                self.holders.examine(&self.router, &self.history, *shard, deletion).await;
            }
        }
        let (mut done, mut failure, mut waits) = (Vec::with_capacity(shards.len()), None, None);
        for shard in shards {
            match self.swap(tenant, order, *shard).await {
                Ok(Some(stage)) => done.push((*shard, stage)),
                // Windows were moved to files meanwhile, or deleted rows are still on their way.
                Ok(None) => {}
                Err(ReplayError::Unreadable(unread)) => waits = Some((*shard, unread)),
                Err(ReplayError::Transient(why)) => {
                    tracing::info!(
                        %shard, why, "cannot replace the windows of a shard yet; retrying"
                    )
                }
                Err(ReplayError::Permanent(why)) => {
                    failure = Some(format!("shard {shard} keeps its old windows: {why}"))
                }
            }
        }
        let (shards, now_ms) = (self.router.shards(), self.router.clock().wall_ms());
        let next_number = self.ids.next() as u64;
        let change = |order: &mut Order| {
            for (shard, stage) in &done {
                order.shards.entry(shard.0).and_modify(|share| share.stage = *stage);
            }
            order.failure.clone_from(&failure);
            match failure {
                Some(_) => order.ended_ms = Some(now_ms),
                None => order.conclude(shards, now_ms, next_number),
            }
        };
        order::update(&self.router, tenant, order, change).await;
        if let Some((shard, unread)) = waits {
            self.wait(tenant, order, shard, &unread).await;
        }
    }

    /// Swaps the windows of a shard. Returns its new stage, or `None` if nothing changed.
    pub(super) async fn swap(
        &self,
        tenant: &Tenant,
        order: &Order,
        shard: ShardId,
    ) -> Result<Option<Stage>, ReplayError> {
        let (number, of, days) = (order.number, tenant.clone(), order.days.clone());
        let stands = move |state: &ShardState| {
            (
                state.has_replayed(number),
                state.replay_status(),
                state.moves(),
                files_of(state, &of, &days),
                state.deletion(),
            )
        };
        let (has_replayed, status, moves, kept, deletion) = self.look(shard, stands).await?;
        let Some(status) =
            status.filter(|status| status.number == number && status.is_whole && !has_replayed)
        else {
            // If another order has replaced the new windows, the shard starts again.
            return if has_replayed {
                self.done(shard, number).await
            } else {
                Ok(Some(Stage::Reading))
            };
        };
        // Windows may have moved to files since the rows were read. If more windows move before the
        // log entry is applied, the entry has no effect.
        let StaleFiles { files, parts } = self
            .files
            .with_old(&self.router, &self.history, order, &order.metrics(tenant), &kept)
            .await?;
        let (tenant, metric, metrics) = named(tenant, order);
        let holders =
            deletion.and_then(|deletion| self.holders.names(&self.router, shard, &deletion));
        let reschedules = self.router.agreed().state().all_read(FORMAT_RESCHEDULE);
        let step =
            ReplayStep::Swap { tenant, metric, moves, files, parts, metrics, holders, reschedules };
        let entry = ReplayEntry { attempt: status.attempt, step };
        self.router.local().replay(shard, &entry, &[]).await?;
        self.done(shard, number).await
    }

    /// Returns [`Stage::Done`] once a shard has swapped its windows, and all shards know which
    /// journey rows went with its events.
    async fn done(&self, shard: ShardId, number: u64) -> Result<Option<Stage>, ReplayError> {
        let is_done =
            move |state: &ShardState| state.has_replayed(number) && !state.is_removing_rows();
        Ok(self.look(shard, is_done).await?.then_some(Stage::Done))
    }
}
