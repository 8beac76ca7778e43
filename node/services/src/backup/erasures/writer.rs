//! Keeps the [`ErasureLog`] up to date between backups. Every node writes the same objects to its
//! `backup.url`. Without that setting, the node that made the last backup writes to its place.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tallymesh_cluster::meta::MetaState;
use tallymesh_cluster::meta::documents::Documents;
use tallymesh_protocol::time::HOUR_MS;
use tokio::time::Instant;

use super::{ErasureLog, Name, keys};
use crate::backup::Backups;
use crate::backup::place::Place;
use crate::backup::record::{Made, Record};
use crate::backup::vault::{Vault, time_of};
use crate::config::backup::as_path;
use crate::replay::order::erasures::Erasures;

/// How often to look for new requests. The pause doubles after each attempt that writes nothing, up
/// to the maximum.
const LOOK_EVERY: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);
/// How long attempts have to fail before operators are told. A single failure may only mean that
/// another node has written the same object.
const TOLD_AFTER: Duration = Duration::from_secs(5);
/// Requests are kept from this long before the oldest backup, in case a node's clock was behind.
pub(super) const MARGIN_MS: i64 = HOUR_MS;

/// The objects in a place, and its newest backup when they were listed.
type Listed = Option<(String, BTreeSet<Name>)>;

impl Backups {
    /// Never returns.
    pub(in crate::backup) async fn keep_writing_erasures(self: Arc<Self>) {
        let (mut seen, mut written) = ((Documents::default(), 0), None);
        let (mut listed, mut pause, mut behind_since) = (None, LOOK_EVERY, None);
        loop {
            tokio::time::sleep(pause).await;
            let state = self.router.agreed().state().clone();
            // Keys only change with an entry in the audit log.
            if state.documents == seen.0 && state.audit.total == seen.1 {
                continue;
            }
            let requests = state.tenants.keys().flat_map(|of| Erasures::of(&state, of).known);
            let times = Vec::from_iter(requests.map(|erasure| erasure.began_ms));
            let ends = keys::ends(&state);
            let has_any = !(times.is_empty() && ends.is_empty());
            let last = Record::of(&state).last;
            // A recovery may have lost the record of all backups.
            let is_needed = has_any && (last.is_some() || state.epoch > 0);
            let due = is_needed.then_some((last, (times, ends)));
            let since = *behind_since.get_or_insert_with(Instant::now);
            let outcome = match &due {
                Some((last, _)) if due != written => {
                    self.catch_up(last.as_ref(), &state, &mut listed).await
                }
                _ => Ok(true),
            };
            self.note_erasures(outcome.clone().err().filter(|_| since.elapsed() >= TOLD_AFTER));
            if outcome == Ok(true) {
                (seen, written) = ((state.documents.clone(), state.audit.total), due);
                (pause, behind_since) = (LOOK_EVERY, None);
            } else {
                pause = RETRY_MAX.min(2 * pause);
            }
        }
    }

    fn note_erasures(&self, failure: Option<String>) {
        let before = std::mem::replace(&mut *self.erasures_failure.lock(), failure.clone());
        if let (None, Some(error)) = (before, failure) {
            tracing::warn!(
                error,
                "cannot record forgotten people and revoked keys beside the backups"
            );
        }
    }

    /// Where this node writes requests, if anywhere.
    fn url_of_erasures(&self, last: Option<&Made>) -> Option<String> {
        if !self.config.url.is_empty() {
            return Some(self.config.url.clone());
        }
        let last = last.filter(|last| last.node == self.node)?;
        // The record lacks the endpoint of a bucket, so that is only known until a restart.
        let directory = as_path(&last.place).map(|_| last.place.clone());
        directory.or(self.last_url.lock().clone())
    }

    /// Writes the requests that the place lacks. Returns `false` if it has no backups, as when its
    /// volume is not mounted, or each node has a directory of that name.
    async fn catch_up(
        &self,
        last: Option<&Made>,
        state: &MetaState,
        listed: &mut Listed,
    ) -> Result<bool, String> {
        let Some(url) = self.url_of_erasures(last) else { return Ok(true) };
        self.history.check_fence()?;
        let place = self.opener.open_existing(&url).await?;
        let is_own = last.is_some_and(|last| last.node == self.node && last.place == place.name());
        match self.write_erasures(&place, state, listed).await? {
            None if is_own => Err(format!("the backups in {} are gone", place.name())),
            from_ms => Ok(from_ms.is_some()),
        }
    }

    /// Returns the time from which the backups there need requests. `None` if there is no backup.
    async fn write_erasures(
        &self,
        place: &Place,
        state: &MetaState,
        listed: &mut Listed,
    ) -> Result<Option<i64>, String> {
        let (before, vault) = (listed.take(), Vault::new(place, self.router.cluster_id()));
        let mut backups = vault.backups().await?;
        let oldest_ms = backups.iter().filter_map(|id| time_of(id)).min();
        let Some((oldest_ms, newest)) = oldest_ms.zip(backups.pop()) else { return Ok(None) };
        let mut there = match before.filter(|(backup, _)| *backup == newest) {
            Some((_, there)) => there,
            None => ErasureLog::of(&vault).names().await?,
        };
        ErasureLog::of(&vault).write(state, oldest_ms - MARGIN_MS, &mut there).await?;
        *listed = Some((newest, there));
        Ok(Some(oldest_ms - MARGIN_MS))
    }

    /// Brings the requests in a place up to date after a backup. If old backups were removed, their
    /// requests are too. Returns a warning if that fails.
    pub(in crate::backup) async fn tidy_erasures(
        &self,
        place: &Place,
        has_pruned: bool,
    ) -> Option<String> {
        let (state, cluster) = (self.router.agreed().state().clone(), self.router.cluster_id());
        match self.write_erasures(place, &state, &mut None).await {
            Ok(from_ms) => {
                let log = ErasureLog::new(place, cluster);
                let why = log.delete_before(from_ms.filter(|_| has_pruned)?).await.err()?;
                Some(format!("old files in `erasures/` could not be deleted: {why}"))
            }
            Err(why) => {
                Some(format!("forgotten people and revoked keys could not be recorded: {why}"))
            }
        }
    }
}
