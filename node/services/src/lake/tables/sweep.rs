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
pub(super) const UNNEEDED_MS: i64 = 2 * SNAPSHOTS_KEPT_MS;
/// Tables are not updated during a sweep. So it stops deleting after this long, and continues after
/// a pause of the same length.
const DELETING_TIME_MAX: Duration = Duration::from_secs(10);
const DELETIONS_AT_ONCE: usize = 8;
/// A sweep stops listing, or deleting, once this many of these requests have failed.
const FAILED_REQUESTS_MAX: usize = 16;
/// After this long, one failed request is enough for that, because each may take as long again.
const FAILING_TIME_MAX: Duration = Duration::from_secs(10);
/// Maximum number of tables that one sweep begins to search for files although they are not open.
const SEARCHED_TABLES_MAX: usize = 32;
/// Maximum number of a table's files that one sweep asks for because no listing has them.
const PROBED_FILES_MAX: usize = 8;
/// This many failed sweeps in a row are a warning in `/health`.
pub(super) const WARN_FROM_FAILURES: u32 = 3;

#[derive(Default)]
pub struct Sweeper {
    pub(super) next_ms: i64,
    /// Whether this node published the tables at the last look.
    publishes: bool,
    /// Number of searches for lost files so far.
    turn: usize,
    /// Number of failed sweeps in a row.
    failures: u32,
    /// Why the last of them failed.
    failure: Option<String>,
    /// Unneeded files whose deletion has failed.
    undeleted: BTreeSet<String>,
    /// Unneeded files, each with the time at which it became unneeded.
    unneeded: BTreeMap<String, i64>,
    /// Folders in the store that may have files, each with the number of listings that have failed
    /// in a row. Listings cost money, so one that is found empty is left alone until its table is
    /// opened again.
    watched: BTreeMap<String, u32>,
    /// Tables that have been searched for leftovers.
    searched: BTreeSet<TableName>,
}

impl Sweeper {
    /// Records the outcome of a sweep. Old files may have people who were forgotten, so operators
    /// have to know if they stay.
    fn warning_after(&mut self, swept: Result<(), String>) -> Option<String> {
        self.undeleted.retain(|name| self.unneeded.contains_key(name));
        match swept {
            Err(why) => (self.failures, self.failure) = (self.failures + 1, Some(why)),
            Ok(()) if self.undeleted.is_empty() => (self.failures, self.failure) = (0, None),
            // This sweep did not get as far as the files that failed.
            Ok(()) => {}
        }
        let why = self.failure.as_ref().filter(|_| self.failures >= WARN_FROM_FAILURES)?;
        Some(format!("old files of open tables are not being deleted: {why}"))
    }

    /// Watches the open tables, and the copies of a few more of `all`: an earlier publisher may have
    /// left some behind with nothing pointing to them. The metadata of these stays, because it may
    /// be that of somebody's own table over our files.
    fn watch(&mut self, open: &[TableName], all: impl Iterator<Item = TableName>) {
        let new = all.filter(|name| !self.searched.contains(name));
        let new: Vec<_> = new.take(SEARCHED_TABLES_MAX).collect();
        let copies = open.iter().chain(&new).map(|name| format!("{}/recent", name.folder()));
        for folder in copies.chain(open.iter().map(|name| format!("{}/metadata", name.folder()))) {
            self.watched.entry(folder).or_default();
        }
        self.searched.extend(new);
    }

    /// Adds the files in watched folders to `all`. One that cannot be listed does not hold up the
    /// others, and is taken to have the unneeded files that it had before.
    async fn list<F: Future<Output = Result<BTreeSet<String>, String>>>(
        &mut self,
        all: &mut BTreeSet<String>,
        list: impl Fn(String) -> F,
    ) -> Result<(), String> {
        let mut folders = Vec::from_iter(self.watched.clone());
        folders.sort_by_key(|(_, failures)| *failures);
        let (until, mut errors) = (Instant::now() + FAILING_TIME_MAX, Vec::new());
        for (folder, failures) in folders {
            let may_hang = !errors.is_empty() && Instant::now() >= until;
            if errors.len() >= FAILED_REQUESTS_MAX || may_hang {
                all.extend(self.unneeded_in(&folder).cloned());
                continue;
            }
            match list(folder.clone()).await {
                Ok(files) if files.is_empty() => self.watched.remove(&folder),
                Ok(files) => {
                    all.extend(files);
                    self.watched.insert(folder, 0)
                }
                Err(why) => {
                    errors.push(why);
                    all.extend(self.unneeded_in(&folder).cloned());
                    self.watched.insert(folder, failures + 1)
                }
            };
        }
        errors.pop().map_or(Ok(()), Err)
    }

    fn unneeded_in(&self, folder: &str) -> impl Iterator<Item = &String> {
        let start = format!("{folder}/");
        let names = self.unneeded.range(start.clone()..).map(|(name, _)| name);
        names.take_while(move |name| name.starts_with(&start))
    }

    /// Whether a file in [`FOLDER`] has to stay, to lead the next publisher to its table's metadata.
    fn points_to_files(&self, name: &str) -> bool {
        subject_of(name)
            .is_some_and(|table| self.watched.contains_key(&format!("{}/metadata", table.folder())))
    }

    /// Deletes files for a limited time. Returns whether that sufficed for all. One that cannot be
    /// deleted goes to the end of the queue.
    pub(super) async fn delete<'a, F: Future<Output = Result<(), String>>>(
        &mut self,
        names: &'a [String],
        now_ms: i64,
        delete: impl Fn(&'a String) -> F,
    ) -> Result<bool, String> {
        let (until, mut errors) = (Instant::now() + DELETING_TIME_MAX, Vec::new());
        for some in names.chunks(DELETIONS_AT_ONCE) {
            if Instant::now() >= until || errors.len() >= FAILED_REQUESTS_MAX {
                return errors.pop().map_or(Ok(false), Err);
            }
            // All are awaited even if one fails, so that none arrives after the next update.
            for (deleted, name) in join_all(some.iter().map(&delete)).await.into_iter().zip(some) {
                if let Err(why) = deleted {
                    errors.push(why);
                    self.undeleted.insert(name.clone());
                    self.unneeded.insert(name.clone(), now_ms - UNNEEDED_MS + 1);
                } else {
                    self.unneeded.remove(name);
                }
            }
        }
        errors.pop().map_or(Ok(true), Err)
    }

    /// Returns the files that have been unneeded for long enough to be deleted, oldest first.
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
        let mut old: Vec<_> = old.filter(|(name, _)| !self.points_to_files(name)).collect();
        old.sort_by_key(|(_, since_ms)| **since_ms);
        old.into_iter().map(|(name, _)| name.clone()).collect()
    }
}

/// The table that a file in [`FOLDER`] is about.
fn subject_of(name: &str) -> Option<TableName> {
    TableName::from_folder(name.strip_prefix(FOLDER)?.trim_matches('/').rsplit_once('/')?.0)
}

/// The files to ask for in this turn. If a folder cannot be listed, all of its files are `unlisted`.
fn to_probe<T>(unlisted: &[T], turn: usize) -> &[T] {
    let turns = unlisted.len().div_ceil(PROBED_FILES_MAX).max(1);
    unlisted.chunks(PROBED_FILES_MAX).nth(turn % turns).unwrap_or_default()
}

impl Tables {
    pub(super) async fn sweep(&self, sweeper: &mut Sweeper, work: &mut PublisherState) {
        // A jump of the wall clock must not delete files that clients are reading.
        let now_ms = self.router.clock().monotonic().as_millis() as i64;
        let publishes = !self.is_shared() || led(&self.router).contains(&ShardId(0));
        if std::mem::replace(&mut sweeper.publishes, publishes) != publishes {
            // The node that publishes meanwhile may go on using files that this one did not need.
            sweeper.unneeded.clear();
            sweeper.searched.clear();
            sweeper.next_ms = now_ms;
        }
        if now_ms < sweeper.next_ms {
            return;
        }
        sweeper.next_ms = now_ms.saturating_add(SWEEP_EVERY_MS);
        let mut swept = self.place.remove_abandoned().await;
        self.withdraw_stalled(work, now_ms).await;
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
        for name in std::mem::take(&mut work.recently_named) {
            sweeper.unneeded.remove(&name);
        }
        let (listed, mut all) = if self.place.is_here() {
            (Ok(()), self.list(String::new()).await?)
        } else {
            // History files are left out, because another task deletes them.
            let mut all = self.list(FOLDER.to_owned()).await?;
            let mut open: Vec<_> = all.iter().filter_map(|name| subject_of(name)).collect();
            open.extend(self.known.lock().keys().cloned());
            sweeper.watch(&open, all_tables(&self.router));
            let listed = sweeper.list(&mut all, |folder| self.list(folder)).await;
            (listed, all)
        };
        let rebuilt = self.rebuild_damaged(work, &all, sweeper.turn).await;
        sweeper.turn += 1;
        let needed: BTreeSet<&str> = work.needed.values().flatten().map(String::as_str).collect();
        let (mut kept, mut failing) = (vec![BUSY.to_owned()], Vec::new());
        for (name, known) in self.known.lock().iter() {
            kept.push(format!("{FOLDER}/{}/", name.folder()));
            if !work.needed.contains_key(name) {
                kept.push(format!("{}/", name.folder()));
            } else if known.failure.is_some() {
                failing.push(format!("{}/", name.folder()));
            }
        }
        let is_in = |folders: &[String], name: &str| {
            folders.iter().any(|start| name.starts_with(start.as_str()))
        };
        // Failed updates make copies too, which the first one that succeeds will name. Until then
        // nothing is deleted, but files that were unneeded before do not begin their wait again.
        all.retain(|name| !is_in(&failing, name) || sweeper.unneeded.contains_key(name));
        let mut gone =
            sweeper.gone(all, |name| needed.contains(name) || is_in(&kept, name), now_ms);
        gone.retain(|name| !is_in(&failing, name));
        if !sweeper.delete(&gone, now_ms, |name| self.place.delete(name)).await? {
            sweeper.next_ms = now_ms + (began.elapsed() + DELETING_TIME_MAX).as_millis() as i64;
        }
        rebuilt.and(listed)
    }

    async fn list(&self, folder: String) -> Result<BTreeSet<String>, String> {
        Ok(self.place.find(&folder).await?.into_iter().map(|(name, _)| name).collect())
    }

    /// Has tables written again if one of the files that this node made for them is gone, as after
    /// a bucket's lifecycle rule. Later versions would go on naming it.
    async fn rebuild_damaged(
        &self,
        work: &mut PublisherState,
        listed: &BTreeSet<String>,
        turn: usize,
    ) -> Result<(), String> {
        let names: Vec<_> = work.tables.keys().cloned().collect();
        let (until, mut outcome) = (Instant::now() + FAILING_TIME_MAX, Ok(()));
        for name in names {
            let mut files = work.metadata_of(&name);
            for (_, copies) in work.copies.iter().filter(|((of, _), _)| *of == name) {
                files.extend(copies.files().map(|file| file.name.as_str()));
            }
            files.retain(|file| !listed.contains(*file));
            match self.place.first_missing(to_probe(&files, turn), listed).await {
                Ok(None) => {}
                Ok(Some(file)) => {
                    tracing::warn!(
                        table = %name, file, "an open table has lost a file; rewriting it"
                    );
                    self.rebuild(work, &name);
                }
                Err(why) if Instant::now() >= until => return Err(why),
                Err(why) => outcome = Err(why),
            }
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::future::ready;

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
        assert_eq!(sweeper.delete(&names, 0, slowly).await, Ok(false));
        assert_eq!((began.elapsed().as_secs(), sweeper.unneeded.len()), (10, 20));
        assert_eq!(sweeper.delete(&names[80..], 0, slowly).await, Ok(true));
    }

    /// Sweeps a store in which no table is open, and in which requests for some names fail.
    async fn sweep_for_a_day(store: &mut BTreeSet<String>, fails: impl Fn(&str) -> bool) {
        let (mut sweeper, store) = (Sweeper::default(), RefCell::new(store));
        let request = |name: &str| if fails(name) { Err("denied".to_owned()) } else { Ok(()) };
        let files_in = |folder: &str| -> BTreeSet<String> {
            store.borrow().iter().filter(|name| name.starts_with(folder)).cloned().collect()
        };
        for now_ms in (0..144).map(|round| round * SWEEP_EVERY_MS) {
            let mut all = files_in(FOLDER);
            let open: Vec<_> = all.iter().filter_map(|name| subject_of(name)).collect();
            let table = |number| TableName::from_folder(&format!("t{number}/events")).unwrap();
            sweeper.watch(&open, (10..=50).map(table));
            let list = |folder: String| ready(request(&folder).map(|()| files_in(&folder)));
            let _ = sweeper.list(&mut all, list).await;
            let gone = sweeper.gone(all, |_| false, now_ms);
            let remove = |name: &String| assert!(store.borrow_mut().remove(name));
            let delete = |name: &String| ready(request(name).map(|()| remove(name)));
            let _ = sweeper.delete(&gone, now_ms, delete).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn what_cannot_be_listed_or_deleted_does_not_keep_other_files() {
        let copy = |number| format!("t{number}/events/recent/copy");
        for failing in ["/recent", "/copy"] {
            let mut store = (10..=50).map(copy).collect();
            sweep_for_a_day(&mut store, |name| name.ends_with(failing) && name < "t50").await;
            assert_eq!(store, (10..50).map(copy).collect(), "{failing}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_publisher_finds_the_metadata_that_could_not_be_removed() {
        for failing in ["/metadata", "/v1"] {
            let names = ["_tables/t10/events/current", "t10/events/metadata/v1"];
            let mut store = BTreeSet::from(names.map(str::to_owned));
            sweep_for_a_day(&mut store, |name| name.ends_with(failing)).await;
            sweep_for_a_day(&mut store, |_| false).await;
            assert!(store.is_empty(), "{failing}: {store:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn listings_that_fail_now_and_then_do_not_restart_the_wait() {
        let mut store = BTreeSet::from(["t10/events/recent/copy".to_owned()]);
        let fails = Cell::new(false);
        let every_other = |name: &str| name == "t10/events/recent" && fails.replace(!fails.get());
        sweep_for_a_day(&mut store, every_other).await;
        assert!(store.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stuck_file_is_a_warning_until_it_is_deleted() {
        let (mut sweeper, names) = (Sweeper::default(), ["stuck".to_owned()]);
        for failures in 1..=WARN_FROM_FAILURES {
            let swept = sweeper.delete(&names, 0, |_| ready(Err("held".to_owned()))).await;
            sweeper.warning_after(swept.map(drop));
            assert_eq!(sweeper.warning_after(Ok(())).is_some(), failures == WARN_FROM_FAILURES);
        }
        assert_eq!(sweeper.delete(&names, 0, |_| ready(Ok(()))).await, Ok(true));
        assert_eq!(sweeper.warning_after(Ok(())), None);
    }

    #[test]
    fn unlisted_files_are_asked_for_in_turns() {
        let files = [0; PROBED_FILES_MAX + 1];
        let probed = [0, 1, 2].map(|turn| to_probe(&files, turn).len());
        assert_eq!(probed, [PROBED_FILES_MAX, 1, PROBED_FILES_MAX]);
        assert!(to_probe(&files[..0], 1).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn slow_listings_are_only_given_up_if_they_fail() {
        for (answer, requests) in [(Ok(BTreeSet::new()), 3), (Err("timeout".to_owned()), 1)] {
            let watched = ["a", "b", "c"].map(|folder| (folder.to_owned(), 0)).into();
            let (mut sweeper, began) = (Sweeper { watched, ..Sweeper::default() }, Instant::now());
            let slowly = |_| async {
                tokio::time::sleep(Duration::from_secs(60)).await;
                answer.clone()
            };
            assert_eq!(sweeper.list(&mut BTreeSet::new(), slowly).await.is_ok(), answer.is_ok());
            assert_eq!(began.elapsed().as_secs() / 60, requests);
        }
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
