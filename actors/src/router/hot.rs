//! Finds event names that put much more load on one shard than on the others, and spreads their
//! counting over several shards. Runs on the leader of the metadata group. [`engine`] decides; this
//! module measures the load, proposes the change and waits until all shards have agreed. See
//! `ops/adr/2026-12-20-hot-events.md`.

mod engine;
mod load;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tallymesh_cluster::Cluster;
use tallymesh_cluster::meta::MetaCommand;
use tallymesh_cluster::meta::group::MetaGroup;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::hot::HotEvents;
use tallymesh_protocol::time::rfc3339;

use super::{Inner, ShardRouter};
use engine::Engine;
use load::Meter;

/// Name of the actor in the supervision tree.
const HOT_EVENTS: &str = "hot-events";
/// Intervals between checks: one while a change is planned or requested, and one for all other
/// times.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const LOOK_INTERVAL: Duration = Duration::from_secs(10);
/// Time limit for the answer of a shard.
const ASK_TIME_MAX: Duration = Duration::from_secs(2);

pub(super) fn start(inner: &Arc<Inner>) {
    let router = Arc::downgrade(inner);
    inner.services.supervisor.spawn(HOT_EVENTS, move |mut context| {
        let router = router.clone();
        async move {
            let (mut engine, mut meter, mut waited) =
                (Engine::default(), Meter::default(), Duration::ZERO);
            while context.pause(BUSY_INTERVAL).await {
                let Some(inner) = router.upgrade() else { return };
                let router = ShardRouter { inner };
                waited += BUSY_INTERVAL;
                if !router.decides_for_all() {
                    (engine, meter) = Default::default();
                } else if waited >= LOOK_INTERVAL || router.awaits_widths() {
                    waited = Duration::ZERO;
                    if context.wait(router.check_load(&mut engine, &mut meter)).await.is_none() {
                        return;
                    }
                }
            }
        }
    });
}

impl ShardRouter {
    /// Returns the hot events, whose counting is spread over several shards.
    pub fn hot_events(&self) -> Arc<HotEvents> {
        self.agreed().state().hot.clone()
    }

    fn decides_for_all(&self) -> bool {
        let may_govern = |cluster: &Cluster| {
            !cluster.is_leaving()
                && cluster.has_cluster_time()
                && cluster.meta().is_some_and(MetaGroup::leads)
        };
        let governs = self.cluster().is_none_or(may_govern);
        governs && !self.local().is_closing()
    }

    fn awaits_widths(&self) -> bool {
        let state = self.inner.meta.state();
        state.hot.planned.is_some() || !state.asked_widths().is_empty()
    }

    async fn check_load(&self, engine: &mut Engine, meter: &mut Meter) {
        let asked = (0..self.shards())
            .map(|shard| self.changes_since(ShardId(shard), meter.since(shard), ASK_TIME_MAX));
        let answers = join_all(asked).await.into_iter().map(Result::ok).collect();
        // The time is read after the answers have arrived. From then on, each shard counts with the
        // definitions that it reported, or with newer ones.
        let now_ms = self.clock().wall_ms();
        let seen = meter.take(now_ms, answers);
        let Some(command) = engine.step(&self.inner.meta.state(), &seen, now_ms) else { return };
        log_decision(&command);
        if let Err(why) = self.decide(command).await {
            tracing::info!(why, "could not change how many shards count hot events; retrying");
        }
    }
}

fn log_decision(command: &MetaCommand) {
    match command {
        MetaCommand::Widen { shards, from_ms, .. } => {
            let from = rfc3339(*from_ms);
            shards.iter().for_each(|(event, shards)| {
                tracing::info!(event, shards, from, "event name will be counted by more shards")
            });
        }
        MetaCommand::Widened { agreed_ms: Some(_), .. } => {
            tracing::info!("all shards have agreed to the new distribution of hot events")
        }
        MetaCommand::Widened { agreed_ms: None, .. } => {
            tracing::warn!(
                "not all shards agreed to the new distribution of hot events in time; retrying later"
            );
        }
        _ => {}
    }
}
