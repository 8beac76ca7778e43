//! Tries `backup.url` when a node starts. Otherwise a wrong key or a missing permission shows only
//! when this node has to make a backup, which may be after the loss of the one that made them.
//! It also checks that the cluster's backups are there: the setting may have changed, or differ
//! between nodes.
//!
//! Places are opened here, too, since a directory may be on a file system that hangs.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout_at};

use super::Backups;
use super::make::keep;
use super::place::Place;
use super::record::Record;
use super::vault::{Vault, id_of};
use crate::config::backup::as_path;

/// Initial and maximum pause after a failure. The pause doubles each time.
const RETRY: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(300);
/// How often to check the record for a new backup.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Prefix of the object that a probe writes and deletes.
const PROBE: &str = "_probe";
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

/// Opens places off the async threads. One that hangs keeps a single thread, however often it is
/// tried, and holds up no other place.
#[derive(Default)]
pub(super) struct Opener {
    /// A lock for each URL that is being opened.
    turns: Mutex<HashMap<String, Arc<AsyncMutex<()>>>>,
}

impl Opener {
    /// `url` must have been checked for keys, because errors repeat it.
    pub(super) async fn open(&self, url: &str) -> Result<Place, String> {
        self.run(url, Place::open).await
    }

    /// Like [`Self::open`], but creates no directory.
    pub(super) async fn open_existing(&self, url: &str) -> Result<Place, String> {
        let open = |url: &str| match as_path(url) {
            Some(path) if !path.is_dir() => Err(format!("{url} is no directory on this node")),
            _ => Place::open(url),
        };
        self.run(url, open).await
    }

    /// Does work that may block on the file system of `url`.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        url: &str,
        work: impl FnOnce(&str) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let until = Instant::now() + OPEN_TIMEOUT;
        let late = || format!("{url} did not answer within {} s", OPEN_TIMEOUT.as_secs());
        let turn = timeout_at(until, self.turn(url).lock_owned()).await.map_err(|_| late())?;
        let own_url = url.to_owned();
        let task = spawn_blocking(move || {
            let _turn = turn;
            work(&own_url)
        });
        timeout_at(until, task).await.map_err(|_| late())?.map_err(|error| error.to_string())?
    }

    fn turn(&self, url: &str) -> Arc<AsyncMutex<()>> {
        let mut turns = self.turns.lock();
        turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        turns.entry(url.to_owned()).or_default().clone()
    }
}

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
        self.check_place(&self.config.url).await?;
        let place = self.opener.open(&self.config.url).await?;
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

    /// When the last backup to a `backup.url` started, if that of this node is known to lack it.
    pub(super) fn lacking(&self, record: &Record) -> Option<i64> {
        record.configured_ms().filter(|made_ms| *self.lacking_ms.lock() == Some(*made_ms))
    }

    /// Looks for each backup that the record has at `backup.url`. Unless one is missing, that takes
    /// one listing for each.
    pub(super) async fn keep_finding_backups(self: Arc<Self>) {
        if self.config.url.is_empty() {
            return;
        }
        loop {
            let made_ms = self.record().configured_ms();
            if let Some(made_ms) = made_ms {
                tokio::select! {
                    () = self.until_found(made_ms) => {}
                    () = self.until_next_backup(Some(made_ms)) => {}
                }
            }
            self.until_next_backup(made_ms).await;
        }
    }

    async fn until_next_backup(&self, after_ms: Option<i64>) {
        while self.record().configured_ms() == after_ms {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Returns once `backup.url` has the backup of that time, or a later one.
    async fn until_found(&self, made_ms: i64) {
        let mut pause = RETRY;
        loop {
            // A failure says nothing about what is there.
            if let Ok(ids) = self.configured_backups().await {
                let is_there = ids.last().is_some_and(|newest| *newest >= id_of(made_ms));
                *self.lacking_ms.lock() = (!is_there).then_some(made_ms);
                if is_there {
                    return;
                }
            }
            tokio::time::sleep(pause).await;
            pause = RETRY_MAX.min(2 * pause);
        }
    }

    async fn configured_backups(&self) -> Result<Vec<String>, String> {
        let place = self.opener.open_existing(&self.config.url).await?;
        let vault = Vault::new(&place, self.router.cluster_id());
        vault.backups().await
    }
}

#[cfg(all(test, feature = "lake"))]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_place_that_hangs_fails_and_holds_up_no_other() {
        let (opener, dir) = (Opener::default(), tempfile::tempdir().expect("a directory"));
        let [hung, other] = ["a", "b"].map(|name| dir.path().join(name).display().to_string());
        let earlier_attempt = opener.turn(&hung).lock_owned().await;
        assert!(opener.open(&hung).await.is_err_and(|why| why.contains("did not answer")));
        assert!(opener.open(&other).await.is_ok());
        drop(earlier_attempt);
        assert!(opener.open(&hung).await.is_ok());
    }
}
