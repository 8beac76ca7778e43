//! Partial passes. While a request to forget people waits for a file, each shard deletes their
//! events from everything that it can read.
//!
//! To the shard, such a pass is a replay with a number of its own. It never advances the order,
//! which only ends after all files were read. So a pass that is lost or repeated does no harm, nor
//! does a node of an older version that knows of none.

use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::shard::ShardState;

use super::Replays;
use crate::replay::order::{self, Order};
use crate::replay::read::{IfUnreadable, ReplayError};
use crate::replay::unreadable_files::PartialPass;

/// Maximum number of attempts at a swap, which has no effect if a file was written meanwhile.
const SWAP_ATTEMPTS_MAX: usize = 16;

impl Replays {
    /// Makes the first partial pass that is due for these orders, so that other work can come
    /// between two. Returns `false` after a failure that may be temporary.
    pub(super) async fn pass_partially(&self, orders: &[(Tenant, Order)], led: &[ShardId]) -> bool {
        let due = orders.iter().find_map(|(tenant, order)| {
            Some((tenant, order, *led.iter().find(|shard| order.needs_partial_pass(shard.0))?))
        });
        let Some((tenant, order, shard)) = due else { return true };
        let pass = match self.delete_readable(tenant, order, shard).await {
            Ok(pass) => pass,
            Err(ReplayError::Transient(why)) => {
                tracing::info!(%shard, why, "cannot delete the readable events yet; retrying");
                return false;
            }
            // The order runs into the same, and reports it.
            Err(ReplayError::Unreadable(_) | ReplayError::Permanent(_)) => None,
        };
        let now_ms = self.router.clock().wall_ms();
        let note = |order: &mut Order| order.note_partial_pass(shard.0, pass, now_ms);
        order::update(&self.router, tenant, order, note).await;
        true
    }

    /// Returns `None` if the shard has already done its part of the order.
    async fn delete_readable(
        &self,
        tenant: &Tenant,
        order: &Order,
        shard: ShardId,
    ) -> Result<Option<PartialPass>, ReplayError> {
        let has_replayed = |number| self.look(shard, move |state| state.has_replayed(number));
        if has_replayed(order.number).await? {
            return Ok(None);
        }
        let number = self.ids.next() as u64;
        let (progress, skipped) =
            self.build(tenant, order, shard, number, IfUnreadable::Skip).await?;
        let own = Order { number, ..order.clone() };
        for _ in 0..SWAP_ATTEMPTS_MAX {
            if let Some(deletion) = self.look(shard, ShardState::deletion).await? {
                self.holders.examine(&self.router, &self.history, shard, deletion).await;
            }
            self.swap(tenant, &own, shard).await?;
            if has_replayed(number).await? {
                return Ok(Some(PartialPass { taken: progress.taken, skipped }));
            }
        }
        Err(ReplayError::Transient("its files keep changing".to_owned()))
    }
}
