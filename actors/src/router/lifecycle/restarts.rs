//! Reopens shards that stopped after a panic, or because the log's writer was lost. Their files are
//! intact, so they recover as after a crash. [`StopReason`] decides which shards may restart, how
//! long they wait, and when to give up.

use std::sync::Arc;
use std::time::Duration;

use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::shard_settings::{IdAging, ShardSettings};
use tallymesh_replica::local::SHARDS;
use tallymesh_replica::raft::StopReason;
use tallymesh_storage::shard::ShardState;

use crate::router::{Inner, ShardRouter};

const LOOK_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn start(inner: &Arc<Inner>) {
    let router = Arc::downgrade(inner);
    inner.services.supervisor.spawn(SHARDS, move |mut context| {
        let router = router.clone();
        async move {
            while context.pause(LOOK_INTERVAL).await {
                let Some(inner) = router.upgrade() else { return };
                ShardRouter { inner }.reopen_stopped().await;
            }
        }
    });
}

impl ShardRouter {
    async fn reopen_stopped(&self) {
        let local = self.local();
        if local.log().has_lost_writer() {
            // Shards can only be reopened after a new writer has read the log again.
            return;
        }
        if local.log().obstacle().is_some() {
            // Opening a replica writes to the log, and would wait for it with the lock held.
            return;
        }
        let is_due = |stop: &&StopReason| stop.may_restart() && stop.is_due();
        let ended: Vec<ShardId> = local
            .slots()
            .iter()
            .filter_map(|slot| slot.stop().filter(is_due).map(StopReason::shard))
            .collect();
        for shard in ended {
            let _changing = local.lock_replicas().await;
            let Some(stop) = local.slot(shard).and_then(|slot| slot.stop().filter(is_due).cloned())
            else {
                continue;
            };
            local.close_stopped(shard, &stop).await;
            match self.cluster() {
                Some(cluster) => cluster.open_replica(shard).await,
                None => self.open_alone(stop.next()).await,
            }
        }
        if self.cluster().is_none() {
            self.pause_ids().await;
            if let Err(error) = self.inner.meta.restart_alone_if_ended().await {
                tracing::error!(error, "could not restart the metadata group; retrying");
            }
            // Save now, because an unsaved decision would keep the shared log of all shards from
            // being truncated.
            if self.inner.meta.stop_reason().is_none() {
                self.inner.meta.save();
            }
        }
    }

    /// The settings for the shards of a node without peers. In a fleet, the rebalancer decides.
    pub(in crate::router) fn settings_alone(&self) -> Option<ShardSettings> {
        let mut wanted = self.inner.meta.state().settings_for_shards()?;
        if !wanted.id_aging.is_always() && self.has_stopped_shard() {
            wanted.id_aging = IdAging::Paused;
        }
        Some(wanted)
    }

    fn has_stopped_shard(&self) -> bool {
        (0..self.shards()).any(|shard| self.local().why_stopped(ShardId(shard)).is_some())
    }

    /// Has the other shards keep their ids once one has stopped. Only a restart brings it back.
    async fn pause_ids(&self) {
        if !self.has_stopped_shard() {
            return;
        }
        let (local, _guard) = (self.local(), self.inner.settings_lock.lock().await);
        let ages = |state: &ShardState| state.settings().id_aging == IdAging::WhileRunning;
        for shard in (0..self.shards()).map(ShardId) {
            if local.why_stopped(shard).is_none()
                && local.glance(shard, ages) == Some(true)
                && let Some(wanted) = self.settings_alone()
            {
                local.sync_settings(shard, &wanted).await;
            }
        }
    }

    /// Reopens a replica of a node without peers.
    async fn open_alone(&self, stop: StopReason) {
        let (inner, local) = (&self.inner, self.local());
        // The lock keeps the settings from changing while the shard is being opened.
        let _guard = inner.settings_lock.lock().await;
        let shard = stop.shard();
        local.log().take_up(shard.0);
        let opened = local.open_alone(inner.meta.me(), stop).await;
        if let (Ok(parts), Some(wanted)) = (&opened, &self.settings_alone())
            && let Err(error) = parts.apply_settings(wanted).await
        {
            tracing::warn!(%shard, error, "restarted shard could not apply the current settings");
        }
        if opened.is_ok() {
            tracing::info!(%shard, "shard restarted");
        }
        local.register(opened);
    }
}
