//! Partial passes. While a request to forget people waits for a file, each shard deletes their
//! events from everything that it can read.
//!
//! To the shard, such a pass is a replay with a number of its own. It never advances the order,
//! which only ends after all files were read. So a pass that is lost or repeated does no harm, nor
//! does a node of an older version that knows of none.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::shard::ShardState;

use super::{Replays, SHARD_TIMEOUT};
use crate::replay::forgotten::forget_profiles;
use crate::replay::order::{self, Order};
use crate::replay::read::{IfUnreadable, ReplayError};
use crate::replay::unreadable_files::PartialPass;

/// Maximum number of attempts at a swap, which has no effect if a file was written meanwhile.
const SWAP_ATTEMPTS_MAX: usize = 16;
/// Minimum time between two passes of a shard for one order, since each reads all of its events.
const COOLDOWN: Duration = Duration::from_hours(1);
/// The same after a failure that may be temporary.
const RETRY_AFTER: Duration = Duration::from_mins(1);

/// For each number of an order and each shard, the monotonic time before which it makes no pass.
#[derive(Default)]
pub(super) struct Cooldowns(Mutex<HashMap<(u64, u16), Duration>>);

impl Cooldowns {
    fn set(&self, order: &Order, shard: ShardId, until: Duration) {
        self.0.lock().insert((order.number, shard.0), until);
    }

    fn first_due<'a>(
        &self,
        orders: &'a [(Tenant, Order)],
        led: &[ShardId],
        now: Duration,
    ) -> Option<(&'a Tenant, &'a Order, ShardId)> {
        let mut cooling = self.0.lock();
        cooling.retain(|_, until| *until > now);
        orders.iter().find_map(|(tenant, order)| {
            let is_due = |shard: &&ShardId| {
                order.needs_partial_pass(shard.0) && !cooling.contains_key(&(order.number, shard.0))
            };
            Some((tenant, order, *led.iter().find(is_due)?))
        })
    }
}

impl Replays {
    /// Makes only the first partial pass that is due for these orders, so that other work can come
    /// between two.
    pub(super) async fn pass_partially(&self, orders: &[(Tenant, Order)], led: &[ShardId]) {
        let clock = self.router.clock();
        let due = self.cooldowns.first_due(orders, led, clock.monotonic());
        let Some((tenant, order, shard)) = due else { return };
        let outcome = self.delete_readable(tenant, order, shard).await.inspect_err(|error| {
            tracing::warn!(%shard, %error, "cannot forget people before all files are back");
        });
        let is_transient = matches!(outcome, Err(ReplayError::Transient(_)));
        let pause = if is_transient { RETRY_AFTER } else { COOLDOWN };
        self.cooldowns.set(order, shard, clock.monotonic() + pause);
        let pass = match outcome {
            Ok(pass) => pass,
            Err(ReplayError::Permanent(_)) => None,
            Err(ReplayError::Transient(_) | ReplayError::Unreadable(_)) => return,
        };
        let now_ms = clock.wall_ms();
        let note = |order: &mut Order| order.note_partial_pass(shard.0, pass, now_ms);
        order::update(&self.router, tenant, order, note).await;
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
        forget_profiles(&self.router, tenant, order, shard, SHARD_TIMEOUT)
            .await
            .map_err(ReplayError::Transient)?;
        let before = self.look(shard, ShardState::swapped_index).await?;
        let number = self.ids.next() as u64;
        let (progress, skipped) =
            self.build(tenant, order, shard, number, IfUnreadable::Skip).await?;
        let own = Order { number, ..order.clone() };
        for _ in 0..SWAP_ATTEMPTS_MAX {
            if let Some(deletion) = self.look(shard, ShardState::deletion).await? {
                self.holders.examine(&self.router, &self.history, shard, deletion).await;
            }
            self.swap(tenant, &own, shard).await?;
            // A leader in between would have ended the replay without a swap.
            if has_replayed(number).await?
                && self.look(shard, ShardState::swapped_index).await? > before
            {
                return Ok(Some(PartialPass { taken: progress.taken, skipped }));
            }
        }
        Err(ReplayError::Transient("its files or its leader keep changing".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replay::forgotten::tests::{request, wait};

    #[test]
    fn a_pass_that_was_not_recorded_lets_others_go_first_and_is_repeated_later() {
        let mut order = request(1, &[7]);
        (0..2).for_each(|_| wait(&mut order, 0, "a"));
        let (cooldowns, orders) = (Cooldowns::default(), [(Tenant::default(), order)]);
        let passes = [Duration::ZERO, RETRY_AFTER, RETRY_AFTER, COOLDOWN].map(|now| {
            let (_, order, shard) = cooldowns.first_due(&orders, &[ShardId(0), ShardId(1)], now)?;
            cooldowns.set(order, shard, now + COOLDOWN);
            Some(shard.0)
        });
        assert_eq!(passes, [Some(0), Some(1), None, Some(0)]);
    }
}
