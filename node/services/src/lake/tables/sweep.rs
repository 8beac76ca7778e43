//! Deletes files that no open table needs any more, and notices if needed ones are gone.

use std::collections::{BTreeMap, BTreeSet};

use tallymesh_lake::iceberg::SNAPSHOTS_KEPT_MS;
use tallymesh_protocol::hash::ShardId;

use super::busy::BUSY;
use super::shared::FOLDER;
use super::{PublisherState, Tables};
use crate::lake::led;

/// How often to search for such files.
const SWEEP_EVERY_MS: i64 = 600_000;
/// A snapshot stays in the table's metadata for an hour. Clients that started reading it by then
/// get another hour.
const UNNEEDED_MS: i64 = 2 * SNAPSHOTS_KEPT_MS;

#[derive(Default)]
pub struct Sweeper {
    next_ms: i64,
    /// Unneeded files, each with the time at which it became unneeded.
    unneeded: BTreeMap<String, i64>,
}

impl Sweeper {
    /// Returns the files that have been unneeded for long enough to be deleted.
    fn gone(
        &mut self,
        all: impl IntoIterator<Item = String>,
        is_needed: impl Fn(&str) -> bool,
        now_ms: i64,
    ) -> Vec<String> {
        let known = std::mem::take(&mut self.unneeded);
        let since = |name: String| (known.get(&name).copied().unwrap_or(now_ms), name);
        let unneeded = all.into_iter().filter(|name| !is_needed(name)).map(since);
        self.unneeded = unneeded.map(|(since_ms, name)| (name, since_ms)).collect();
        let old = self
            .unneeded
            .iter()
            .filter(|(_, since_ms)| now_ms.saturating_sub(**since_ms) >= UNNEEDED_MS);
        old.map(|(name, _)| name.clone()).collect()
    }
}

impl Tables {
    pub(super) async fn sweep(&self, sweeper: &mut Sweeper, work: &mut PublisherState) {
        // A jump of the wall clock must not delete files that clients are reading.
        let now_ms = self.router.clock().monotonic().as_millis() as i64;
        if self.is_shared() && !led(&self.router).contains(&ShardId(0)) {
            // The node that publishes now may go on using files that this one did not need.
            sweeper.unneeded.clear();
            return;
        }
        if now_ms < sweeper.next_ms {
            return;
        }
        sweeper.next_ms = now_ms.saturating_add(SWEEP_EVERY_MS);
        if let Err(why) = self.remove_unneeded(sweeper, work, now_ms).await {
            tracing::debug!("cannot delete old table files yet: {why}");
        }
    }

    pub(super) async fn remove_unneeded(
        &self,
        sweeper: &mut Sweeper,
        work: &mut PublisherState,
        now_ms: i64,
    ) -> Result<(), String> {
        let mut all: BTreeSet<String> = BTreeSet::new();
        if self.place.is_here() {
            all.extend(self.place.find("").await?.into_iter().map(|(name, _)| name));
        } else {
            // History files are not deleted here, but by the task that manages history.
            let told: Vec<String> =
                self.place.find(FOLDER).await?.into_iter().map(|(name, _)| name).collect();
            let folder_of = |name: &String| {
                Some(name.strip_prefix(FOLDER)?.trim_matches('/').rsplit_once('/')?.0.to_owned())
            };
            let folders: BTreeSet<String> = told.iter().filter_map(folder_of).collect();
            for folder in &folders {
                for of in ["metadata", "recent"] {
                    all.extend(
                        self.place
                            .find(&format!("{folder}/{of}"))
                            .await?
                            .into_iter()
                            .map(|(name, _)| name),
                    );
                }
            }
            all.extend(told);
        }
        let rebuilt = self.rebuild_damaged(work, &all).await;
        let needed: BTreeSet<&str> = work.needed.values().flatten().map(String::as_str).collect();
        let mut kept = vec![BUSY.to_owned()];
        for (name, known) in self.known.lock().iter() {
            kept.push(format!("{FOLDER}/{}/", name.folder()));
            // Failed attempts make copies too, which the first one that succeeds will name.
            if known.failure.is_some() || !work.needed.contains_key(name) {
                kept.push(format!("{}/", name.folder()));
            }
        }
        let is_needed = |name: &str| {
            needed.contains(name) || kept.iter().any(|start| name.starts_with(start.as_str()))
        };
        for name in sweeper.gone(all, is_needed, now_ms) {
            self.place.delete(&name).await?;
            sweeper.unneeded.remove(&name);
        }
        rebuilt
    }

    /// Has tables written again if one of the files that this node made for them is gone, as after
    /// a bucket's lifecycle rule. Later versions would go on naming it.
    async fn rebuild_damaged(
        &self,
        work: &mut PublisherState,
        listed: &BTreeSet<String>,
    ) -> Result<(), String> {
        let names: Vec<_> = work.tables.keys().cloned().collect();
        for name in names {
            let mut files = work.metadata_of(&name);
            for (_, copies) in work.copies.iter().filter(|((of, _), _)| *of == name) {
                files.extend(copies.files().map(|file| file.name.as_str()));
            }
            if let Some(file) = self.place.first_missing(&files, listed).await? {
                tracing::warn!(table = %name, file, "an open table has lost a file; rewriting it");
                self.rebuild(work, &name);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_deleted_after_being_unneeded_for_long() {
        let mut sweeper = Sweeper::default();
        let all = || ["a", "b"].map(str::to_owned);
        let mut gone = Vec::new();
        for round in 0..30 {
            let now_ms = round * SWEEP_EVERY_MS;
            // File `b` is needed again in round 6.
            gone.extend(
                sweeper
                    .gone(all(), |name| name == "b" && round == 6, now_ms)
                    .into_iter()
                    .map(|name| (name, round)),
            );
        }
        let first =
            |name: &str| gone.iter().find(|(gone, _)| gone == name).map(|(_, round)| *round);
        assert_eq!((first("a"), first("b")), (Some(12), Some(19)));
    }
}
