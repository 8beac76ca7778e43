//! Tries `backup.url` when a node starts. Otherwise a wrong key or a missing permission shows only
//! when this node has to make a backup, which may be after the loss of the one that made them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::place::Place;
use super::{Backups, keep};

/// Initial and maximum pause after a failure. The pause doubles each time.
const RETRY: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(300);
/// Prefix of the object that a probe writes and deletes.
const PROBE: &str = "_probe";

impl Backups {
    pub(super) async fn probe_until_usable(self: Arc<Self>) {
        if self.config.url.is_empty() {
            return;
        }
        // The name is new after each start, because a bucket may forbid overwriting.
        let name = format!("{PROBE}-{}-{}", self.node, self.router.clock().wall_ms());
        let mut pause = RETRY;
        while let Err(error) = self.probe(&name).await {
            if self.unusable.lock().replace(error.clone()).is_none() {
                tracing::warn!(error, "this node cannot use `backup.url`");
            }
            tokio::time::sleep(pause).await;
            pause = RETRY_MAX.min(2 * pause);
        }
        if self.unusable.lock().take().is_some() {
            tracing::info!("this node can use `backup.url` now");
        }
    }

    /// Needs no more permissions than the configured backups do.
    async fn probe(&self, name: &str) -> Result<(), String> {
        let url = self.config.url.clone();
        self.check_place(&url)?;
        // The directory may be on a file system that hangs.
        let opened = tokio::task::spawn_blocking(move || Place::open(&url)).await;
        let place = opened.map_err(|error| error.to_string())??;
        place.find(PROBE).await.map_err(|why| format!("listing fails: {why}"))?;
        let written = place.write(name, Bytes::from_static(PROBE.as_bytes())).await;
        written.map_err(|why| format!("writing fails: {why}"))?;
        let (read, deleted) = (place.read(name).await, place.delete(name).await);
        let keeps_all = keep::scheduled(self.config.keep, self.record().keep, 0) == Some(0);
        // Only the removal of old backups reads and deletes.
        if self.config.every.as_ms() > 0 && !keeps_all {
            read.map_err(|why| format!("reading fails, which `backup.keep` needs: {why}"))?;
            deleted.map_err(|why| format!("deleting fails, which `backup.keep` needs: {why}"))?;
        }
        Ok(())
    }
}
