//! Makes room in a place that is full. Old backups are normally deleted after a new one is
//! complete, which never happens there. They share pieces, so nobody can delete them by hand.
//!
//! Only a request does this. A schedule must not lose backups while it makes none.

use std::collections::BTreeSet;

use super::manifest::Piece;
use super::place::Place;
use super::seal::Seal;
use super::vault::Vault;
use super::{Backups, Order, record};

/// How buckets and file systems say that they are full.
const FULL: [&str; 4] = ["quotaexceeded", "quota exceeded", "storagefull", "no space left"];

impl Backups {
    /// Applies the `keep` of a request that has failed, if that is because its place is full.
    /// Returns the `failure`, with what was done about it.
    pub(super) async fn make_room(&self, order: &Order, began_ms: i64, failure: String) -> String {
        let text = failure.to_ascii_lowercase();
        if order.dry_run || !FULL.iter().any(|sign| text.contains(sign)) {
            return failure;
        }
        // It may also be the disk of a node that is full.
        let is_blamed = |place: &Place| failure.starts_with(&format!("{}: ", place.name()));
        let opened = self.opener.open(&order.url).await;
        let Some(place) = opened.ok().filter(is_blamed) else { return failure };
        let removed = match order.keep {
            None | Some(0) => Ok(0),
            Some(keep) => self.prune_early(&place, keep as usize, began_ms).await,
        };
        match removed {
            Ok(0) => format!("{failure}; add room, or request a backup with a lower --keep"),
            Ok(count) => format!("{failure}; deleted {count} of the old backups, so try again"),
            Err(why) => format!("{failure}; old backups could not be deleted: {why}"),
        }
    }

    /// Deletes all but `keep` of the existing backups, and returns how many that were.
    async fn prune_early(
        &self,
        place: &Place,
        keep: usize,
        began_ms: i64,
    ) -> Result<usize, String> {
        let seal = Seal::read(&self.config.key_file)?;
        let vault = Vault::new(place, self.router.cluster_id()).with_key(seal);
        let all = vault.backups().await?;
        let Some(newest) = all.last().filter(|_| all.len() > keep) else { return Ok(0) };
        let manifest = vault.read(newest).await?;
        // A recovery may have lost the record of it.
        let is_last = match self.record().last {
            Some(last) if last.id >= *newest => last.id == *newest,
            _ => manifest.predates(self.router.agreed().state().epoch),
        };
        // Otherwise a clone may write there, or the listing has gaps.
        if !is_last {
            return Err(format!("{newest} is not the last backup that this cluster has made"));
        }
        let there = vault.pieces().await?;
        if !manifest.pieces().all(|piece| there.contains_key(&piece.0)) {
            return Err(format!("the newest one, {newest}, lacks pieces"));
        }
        if manifest.missing().next().is_some() {
            return Err(format!("the newest one, {newest}, lacks files of history"));
        }
        // A listing also has pieces that are damaged or archived.
        tracing::info!(id = %newest, "reading the newest backup before older ones are deleted");
        let pieces: BTreeSet<&Piece> = manifest.pieces().collect();
        for piece in pieces {
            if let Err(why) = vault.get(piece).await {
                return Err(format!("the newest one, {newest}, cannot be read: {why}"));
            }
        }
        record::confirm(&self.router, &self.node, began_ms, None).await?;
        let losses: Vec<u32> = self.router.agreed().losses().keys().copied().collect();
        match vault.prune(keep, newest, &losses).await {
            (0, Err(why)) => Err(why),
            // The next backup reports those that stay.
            (removed, _) => Ok(removed),
        }
    }
}
