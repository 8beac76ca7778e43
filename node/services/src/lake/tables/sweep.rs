//! Deletes files that no open table needs any more, and notices if needed ones are gone.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use tallymesh_lake::iceberg::SNAPSHOTS_KEPT_MS;
use tallymesh_protocol::hash::ShardId;
use tokio::time::Instant;

use super::busy::BUSY;
use super::shared::FOLDER;
use super::{PublisherState, Tables};
use crate::config::tables::TableName;
use crate::lake::{all_tables, led};

/// How often to search for such files.
const SWEEP_EVERY_MS: i64 = 600_000;
/// A snapshot stays in the table's metadata for an hour. Clients that started reading it by then
/// get another hour.
const UNNEEDED_MS: i64 = 2 * SNAPSHOTS_KEPT_MS;
/// Tables are not updated during a sweep. So it stops deleting after this long, and continues after
/// a pause of the same length.
const DELETING_TIME_MAX: Duration = Duration::from_secs(10);
const DELETIONS_AT_ONCE: usize = 8;
/// Maximum number of tables that one sweep searches for files although they are not open.
const SEARCHED_TABLES_MAX: usize = 32;
/// This many failed sweeps in a row are a warning in `/health`.
pub(super) const WARN_FROM_FAILURES: u32 = 3;

#[derive(Default)]
pub struct Sweeper {
    pub(super) next_ms: i64,
    /// Whether this node published the tables at the last look.
    publishes: bool,
    /// Number of failed sweeps in a row.
    failures: u32,
    /// Unneeded files, each with the time at which it became unneeded.
    unneeded: BTreeMap<String, i64>,
    /// Tables that have been open, and may still have files in the store.
    watched: BTreeSet<TableName>,
    /// Tables in which no leftovers were found.
    empty: BTreeSet<TableName>,
}

impl Sweeper {
    /// Records the outcome of a sweep. Old files may have people who were forgotten, so operators
    /// have to know if they stay.
    fn warning_after(&mut self, swept: Result<(), String>) -> Option<String> {
        self.failures = if swept.is_ok() { 0 } else { self.failures + 1 };
        let why = swept.err().filter(|_| self.failures >= WARN_FROM_FAILURES)?;
        Some(format!("old files of open tables are not being deleted: {why}"))
    }

    /// Deletes files for a limited time. Returns whether that sufficed for all.
    async fn delete<'a, F: Future<Output = Result<(), String>>>(
        &mut self,
        names: &'a [String],
        delete: impl Fn(&'a String) -> F,
    ) -> Result<bool, String> {
        let until = Instant::now() + DELETING_TIME_MAX;
        for some in names.chunks(DELETIONS_AT_ONCE) {
            if Instant::now() >= until {
                return Ok(false);
            }
            // All are awaited even if one fails, so that none arrives after the next update.
            for (deleted, name) in join_all(some.iter().map(&delete)).await.into_iter().zip(some) {
                deleted?;
                self.unneeded.remove(name);
            }
        }
        Ok(true)
    }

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
        let publishes = !self.is_shared() || led(&self.router).contains(&ShardId(0));
        if std::mem::replace(&mut sweeper.publishes, publishes) != publishes {
            // The node that publishes meanwhile may go on using files that this one did not need.
            sweeper.unneeded.clear();
            sweeper.empty.clear();
            sweeper.next_ms = now_ms;
        }
        if now_ms < sweeper.next_ms {
            return;
        }
        sweeper.next_ms = now_ms.saturating_add(SWEEP_EVERY_MS);
        let mut swept = self.place.remove_abandoned().await;
        if publishes {
            swept = swept.and(self.remove_unneeded(sweeper, work, now_ms).await);
        }
        if let Err(error) = &swept {
            tracing::warn!(%error, "cannot delete old files of open tables");
        }
        *self.sweep_warning.lock() = sweeper.warning_after(swept);
    }

    pub(super) async fn remove_unneeded(
        &self,
        sweeper: &mut Sweeper,
        work: &mut PublisherState,
        now_ms: i64,
    ) -> Result<(), String> {
        let began = Instant::now();
        let (searched, all) = if self.place.is_here() {
            (Ok(()), self.list("").await?)
        } else {
            let mut all = self.list_store(sweeper).await?;
            (self.add_leftovers(sweeper, &mut all).await, all)
        };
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
        let mut gone = sweeper.gone(all, is_needed, now_ms);
        // These go last, so that they lead the next publisher straight to what is left.
        gone.sort_by_key(|name| name.starts_with(FOLDER));
        if !sweeper.delete(&gone, |name| self.place.delete(name)).await? {
            sweeper.next_ms = now_ms + (began.elapsed() + DELETING_TIME_MAX).as_millis() as i64;
        }
        rebuilt.and(searched)
    }

    async fn list(&self, folder: &str) -> Result<BTreeSet<String>, String> {
        Ok(self.place.find(folder).await?.into_iter().map(|(name, _)| name).collect())
    }

    /// The files of open tables in the store, without history files, which another task deletes.
    /// Listings cost money, so a table's folders are left alone once they were found empty, until
    /// it is opened again.
    async fn list_store(&self, sweeper: &mut Sweeper) -> Result<BTreeSet<String>, String> {
        let mut all = self.list(FOLDER).await?;
        let table_of = |name: &String| {
            TableName::from_folder(name.strip_prefix(FOLDER)?.trim_matches('/').rsplit_once('/')?.0)
        };
        let mut open: BTreeSet<TableName> = all.iter().filter_map(table_of).collect();
        open.extend(self.known.lock().keys().cloned());
        sweeper.watched.extend(open.iter().cloned());
        for name in sweeper.watched.clone() {
            let mut files = self.list(&format!("{}/metadata", name.folder())).await?;
            files.extend(self.list(&format!("{}/recent", name.folder())).await?);
            if files.is_empty() && !open.contains(&name) {
                sweeper.watched.remove(&name);
            }
            all.extend(files);
        }
        Ok(all)
    }

    /// Adds the copies that an earlier publisher has left behind with nothing pointing to them. The
    /// metadata of such tables stays: it may be that of somebody's own table over our files.
    async fn add_leftovers(
        &self,
        sweeper: &mut Sweeper,
        all: &mut BTreeSet<String>,
    ) -> Result<(), String> {
        let is_unknown =
            |name: &TableName| !sweeper.watched.contains(name) && !sweeper.empty.contains(name);
        let names: Vec<_> =
            all_tables(&self.router).filter(is_unknown).take(SEARCHED_TABLES_MAX).collect();
        let mut outcome = Ok(());
        for name in names {
            match self.list(&format!("{}/recent", name.folder())).await {
                Ok(files) if files.is_empty() => sweeper.empty.extend([name]),
                Ok(files) => all.extend(files),
                Err(why) => outcome = Err(why),
            }
        }
        outcome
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

    #[tokio::test(start_paused = true)]
    async fn a_backlog_is_deleted_in_turns() {
        let (mut sweeper, began) = (Sweeper::default(), Instant::now());
        let names = Vec::from_iter((0..100).map(|number| number.to_string()));
        sweeper.gone(names.clone(), |_| false, 0);
        let slowly = |_| async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok(())
        };
        assert_eq!(sweeper.delete(&names, slowly).await, Ok(false));
        assert_eq!((began.elapsed().as_secs(), sweeper.unneeded.len()), (10, 20));
        assert_eq!(sweeper.delete(&names[80..], slowly).await, Ok(true));
    }

    #[test]
    fn only_sweeps_that_keep_failing_are_a_warning() {
        let mut sweeper = Sweeper::default();
        let outcomes = [Err("a"), Err("b"), Err("c"), Ok(()), Err("d")];
        let warnings = outcomes.map(|swept| sweeper.warning_after(swept.map_err(str::to_owned)));
        assert_eq!(warnings.map(|warning| warning.is_some()), [false, false, true, false, false]);
    }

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
