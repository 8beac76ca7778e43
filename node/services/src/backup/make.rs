//! Makes one backup: checks its place, copies the shards in [`rounds`], writes the manifest, and
//! deletes old backups.

pub mod hold;
pub(super) mod keep;
pub mod rounds;
pub mod writer;

use std::sync::atomic::Ordering;

use super::manifest::Manifest;
use super::record::{self, Made};
use super::seal::{self, Seal};
use super::vault::{self, Vault};
use super::{Backups, Order};
use rounds::{Round, Rounds};
use writer::{BackupWriter, Progress, Taken, take_all};

impl Backups {
    /// Makes a backup. Returns it, the number of old backups that were removed, and any problem
    /// with removing them.
    pub(super) async fn carry_out(
        &self,
        order: &Order,
        began_ms: i64,
        progress: &Progress,
    ) -> Result<(Made, usize, Option<String>), String> {
        let clock = self.router.clock();
        let began = clock.monotonic();
        self.check_place(&order.url).await?;
        let place = self.opener.open(&order.url).await?;
        let seal = Seal::read(&self.config.key_file)?;
        let is_encrypted = seal.is_some();
        let vault = Vault::new(&place, self.router.cluster_id()).with_key(seal);
        let _reading = self.history.reading();
        let made = |id: String, events: u64, bytes: u64, new_bytes: u64| Made {
            id,
            made_ms: began_ms,
            took_ms: clock.monotonic().saturating_sub(began).as_millis() as u64,
            place: place.name().to_owned(),
            is_elsewhere: !self.is_configured(&order.url),
            node: self.node.clone(),
            events,
            bytes,
            new_bytes,
            is_encrypted,
            ..Made::default()
        };
        if order.dry_run {
            let taken = take_all(&self.router).await?;
            let events: u64 = taken.iter().map(|(_, contents)| contents.events).sum();
            let (bytes, new_bytes) =
                BackupWriter::new(&self.router, &self.history, &vault, progress)
                    .await?
                    .sizes(&taken);
            return Ok((made(String::new(), events, bytes, new_bytes), 0, None));
        }
        let rounds = Rounds { router: &self.router, node: &self.node, began_ms };
        let first = rounds.first().await?;
        let foreign = self.foreign(&vault, &first.shards).await?;
        let writer = BackupWriter::new(&self.router, &self.history, &vault, progress).await?;
        let writer = writer.allowing_missing(order.allow_missing);
        let Round { shards, state, ended_orders } = rounds.copy(&writer, first).await?;
        let others = vault.backups().await?;
        let mut ids = (began_ms..).step_by(1_000).map(vault::id_of);
        // If the id is taken, use the next free second. Only tests or scripts make several backups
        // within a second.
        let id = ids.find(|id| !others.contains(id)).unwrap_or_default();
        let scheduled_keep = match order.keep {
            Some(_) => None,
            None => keep::scheduled(self.config.keep, self.record().keep, others.len()),
        };
        record::confirm(&self.router, &self.node, began_ms, scheduled_keep).await?;
        let metadata = writer
            .copy_metadata(serde_json::to_vec(&*state).map_err(|e| e.to_string())?.into())
            .await?;
        let manifest = Manifest {
            id,
            made_ms: began_ms,
            cluster_id: self.router.cluster_id().to_owned(),
            cluster: self.cluster.clone(),
            node: self.node.clone(),
            new_bytes: progress.new.load(Ordering::Relaxed),
            metadata,
            shards,
            ended_orders,
            epoch: Some(self.router.agreed().state().epoch),
        };
        vault.write(&manifest).await?;
        *self.last_url.lock() = Some(order.url.clone());
        let (removed, warning) = match (order.keep.or(scheduled_keep), foreign) {
            (Some(0), _) => (0, None),
            (_, Some(id)) => {
                let warning = format!(
                    "old backups were not deleted this time, because this cluster does not know of \
                     {id}: that is normal after a recovery, but if a clone made it, give that \
                     another place"
                );
                tracing::warn!(
                    warning,
                    "another cluster may be writing backups under this one's id"
                );
                (0, Some(warning))
            }
            (None, None) => {
                let warning = format!(
                    "old backups were not deleted, because node {} lacks `backup.keep` and found \
                     more than it would keep by default: set it on every node",
                    self.node
                );
                tracing::warn!(warning, "it is unknown how many backups to keep");
                (0, Some(warning))
            }
            (Some(keep), None) => match self.prune(&vault, keep as usize, &manifest).await {
                (removed, Ok(())) => (removed, None),
                (removed, Err(why)) => {
                    tracing::warn!(error = why, "cannot delete old backups");
                    (removed, Some(format!("old backups could not be deleted: {why}")))
                }
            },
        };
        let archived = vault.archive_warning(&manifest, &writer.into_pieces()).await;
        let of_erasures = self.tidy_erasures(&place, removed > 0).await;
        let join = |one: String, other: String| format!("{one}; {other}");
        let lasting = archived.into_iter().chain(warning).chain(of_erasures).reduce(join);
        let gone = self.warn_if_last_is_gone(place.name(), &others);
        let warning = gone.into_iter().chain(lasting.clone()).reduce(join);
        Ok((
            Made {
                missing_files: manifest.missing().count() as u64,
                lacks_rows: manifest.lost_row_times().is_some(),
                // Backups in any other place may have been moved away on purpose.
                warning: if self.is_configured(&order.url) { warning.clone() } else { lasting },
                ..made(manifest.id.clone(), manifest.events(), manifest.bytes(), manifest.new_bytes)
            },
            removed,
            warning,
        ))
    }

    /// Returns the id of the newest backup in a place, if it is newer than any that this cluster
    /// has made. A copy of its data directories may then be writing there, too.
    ///
    /// # Errors
    /// The place cannot be read, or that backup is ahead of this cluster, and must stay the newest.
    /// Or the newest backup is encrypted, and this node has no key.
    async fn foreign(&self, vault: &Vault<'_>, taken: &[Taken]) -> Result<Option<String>, String> {
        let Some(newest) = vault.backups().await?.pop() else { return Ok(None) };
        let fetched = vault.fetch(&newest).await;
        let own = self.record().last.filter(|last| last.id == newest);
        let needs_key = match &fetched {
            Ok(Some(bytes)) => seal::is_encrypted(bytes),
            _ => own.as_ref().is_some_and(|own| own.is_encrypted),
        };
        if needs_key && vault.seal().is_none() {
            return Err(format!(
                "the backup {newest} there is encrypted, but node {} has no key: set \
                 `backup.key_file` on it, or write unencrypted backups to another place",
                self.node
            ));
        }
        let bytes = match fetched {
            Ok(bytes) => bytes,
            Err(_) if own.is_some() => return Ok(None),
            Err(why) => return Err(format!("cannot check whether a clone made {newest}: {why}")),
        };
        // A backup that is damaged, or has another key, must not prevent new ones.
        let Ok(theirs) = vault.decode(&newest, bytes) else { return Ok(None) };
        let epoch = self.router.agreed().state().epoch;
        if theirs.epoch > Some(epoch) {
            return Err(format!(
                "the backup {newest} there is from after a recovery that this node is not part \
                 of: stop whichever nodes were left behind, or write backups to another place"
            ));
        }
        if self.record().last.is_some_and(|last| last.made_ms >= theirs.made_ms) {
            return Ok(None);
        }
        // A recovery has given those events up, and may have left a single copy of the rest.
        if theirs.predates(epoch) {
            return Ok(Some(newest));
        }
        let both =
            || theirs.shards.iter().zip(taken).map(|(theirs, ours)| (theirs.events, ours.1.events));
        if both().all(|(theirs, ours)| theirs >= ours) && both().any(|(theirs, ours)| theirs > ours)
        {
            return Err(format!(
                "the backup {newest} there has events that this cluster lacks, so this one is a \
                 clone or was rolled back: restore that backup, or write backups to another place"
            ));
        }
        Ok(Some(newest))
    }

    /// Warns if the previous backup went to this place, and is not among its `ids`. A directory
    /// whose volume is not mounted takes a backup like any other.
    fn warn_if_last_is_gone(&self, place: &str, ids: &[String]) -> Option<String> {
        let last = self.record().last.filter(|last| last.place == place && !ids.contains(&last.id));
        let Made { id, node, .. } = last?;
        let warning = format!(
            "the previous backup, {id} of node {node}, is no longer in {place}: check that the \
             place is mounted, and that all nodes share it"
        );
        tracing::warn!(warning, "a backup may have gone to the wrong disk");
        Some(warning)
    }

    /// Like [`Vault::prune`], unless that might delete the last intact backup.
    pub(super) async fn prune(
        &self,
        vault: &Vault<'_>,
        keep: usize,
        last: &Manifest,
    ) -> (usize, Result<(), String>) {
        let losses: Vec<u32> = self.router.agreed().losses().keys().copied().collect();
        if let Err(why) = vault.check_survivor(keep, &last.id, &losses).await {
            return (0, Err(why));
        }
        // The check may have taken long enough for another node to take over.
        match record::confirm(&self.router, &self.node, last.made_ms, None).await {
            Ok(()) => vault.prune(keep, &last.id, &losses).await,
            Err(why) => (0, Err(why)),
        }
    }
}
