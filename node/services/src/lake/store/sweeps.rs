//! Deletes orphans: files in the store that their shard no longer refers to.
//! [`tallymesh_lake::orphans`] decides when. A node runs one sweep at a time.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_lake::listing::{Listing, shard_of, table_of};
use tallymesh_lake::orphans::{GRACE_MS, ORPHANS_MAX, Orphans, Rounds, SHORT_GRACE_MS, Undeleted};
use tallymesh_protocol::hash::{ShardId, text_hash};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::shard::ShardState;
use tokio::time::Instant;

use super::client::Store;
use super::failures::Failures;
use crate::config::tables::{TABLES, TableName};
use crate::lake::disk_budget::has_evicted;
use crate::lake::{History, all_tables, led, look};

/// Maximum number of files that one sweep deletes. The next one follows at once.
const SWEPT_FILES_MAX: usize = 4_096;
/// Maximum number of requests to delete a file that run at once.
const DELETIONS_MAX: usize = 16;
/// A sweep stops deleting once none of its requests has succeeded for this long.
const FAILING_TIME_MAX: Duration = Duration::from_secs(2);
/// A failed listing is a warning for this long at most: the next may be up to another node.
const LISTING_WARNING_FOR: Duration = Duration::from_secs(7 * 3_600);
/// Time in which the replicas on a node that has started are expected to be open.
const CACHE_SWEEP_AFTER: Duration = Duration::from_secs(30);
const CACHE_SWEEP_EVERY: Duration = Duration::from_secs(3_600);
const CACHE_SWEEP_RETRY_AFTER: Duration = Duration::from_secs(300);
/// The folders that nodes write to, other than those of tables.
const OWN_FOLDERS: [&str; 5] = ["_copies", "_nodes", "_orphans", "_runs", "_tables"];

/// What a node remembers from one sweep to the next.
#[derive(Default)]
pub struct Sweeps {
    rounds: Mutex<Rounds>,
    /// Lists of orphans that the store did not take. A full store takes none, and would stay full
    /// if that kept orphans from becoming due.
    unsaved: Mutex<BTreeMap<ShardId, Orphans>>,
    undeleted: Mutex<Undeleted>,
    /// Has a clone for each backup or replay that is reading files.
    readers: Arc<()>,
    /// When and why the last listing failed, if only for one table. One foreign object with an odd
    /// name among its files is enough for that, while all other requests work.
    listing_failure: Mutex<Option<(Instant, String)>>,
    /// Why the last sweep of the cache failed.
    cache_failure: Mutex<Option<String>>,
}

impl Sweeps {
    pub fn listing_warning(&self) -> Option<String> {
        let (at, why) = self.listing_failure.lock().clone()?;
        (at.elapsed() < LISTING_WARNING_FOR).then(|| {
            format!(
                "the last search for unused files failed, so they stay in the store with any \
                 deleted events in them (the next is within six hours): {why}"
            )
        })
    }

    pub fn deletion_warning(&self) -> Option<String> {
        self.undeleted.lock().warning()
    }

    /// Leaves the warnings about other shards to their leaders.
    pub fn keep_only(&self, led: &[ShardId]) {
        self.undeleted.lock().keep_only(led);
    }

    pub fn cache_warning(&self) -> Option<String> {
        let why = self.cache_failure.lock().clone()?;
        Some(format!("files with deleted events may still be in this node's cache: {why}"))
    }

    async fn load(&self, store: &Store, shard: ShardId) -> Result<Orphans, String> {
        let unsaved = self.unsaved.lock().get(&shard).cloned();
        if let Some(orphans) = unsaved {
            return Ok(orphans);
        }
        let json = store.read(&Orphans::object_name(shard)).await?;
        Ok(json.map(|json| Orphans::from_json(&json)).unwrap_or_default())
    }

    async fn save(&self, store: &Store, shard: ShardId, orphans: Orphans) -> Result<(), String> {
        let json = orphans.to_json();
        self.unsaved.lock().insert(shard, orphans);
        store.write(&Orphans::object_name(shard), json.into()).await?;
        self.unsaved.lock().remove(&shard);
        Ok(())
    }
}

/// The files that a shard refers to. Only hashes of their names are kept, since a listing needs
/// those of all shards at once. A collision spares an orphan, and never costs a file.
struct Named {
    hashes: HashSet<u64>,
    /// Those of the shard's tenants, which the cluster's metadata may lack after a recovery.
    folders: TableFolders,
}

impl Named {
    fn of(state: &ShardState) -> Self {
        let hashes = state.kept_files().map(|kept| text_hash(kept.file.name.as_bytes())).collect();
        Self { hashes, folders: TableFolders::of_shard(state) }
    }

    fn has(&self, name: &str) -> bool {
        self.hashes.contains(&text_hash(name.as_bytes()))
    }

    fn is_orphan(&self, name: &str, of_cluster: &TableFolders) -> bool {
        (of_cluster.has(name) || self.folders.has(name)) && !self.has(name)
    }
}

/// What was known of a shard when a listing began.
#[derive(Clone, Copy)]
struct ListingStart {
    listed_ms: i64,
    /// Whether it had deleted all that the cluster had agreed to delete.
    is_current: bool,
    /// Its latest loss.
    loss: Option<u32>,
}

/// The folders that shards write to. People put their own files beside those, and copies of them.
struct TableFolders(BTreeSet<String>);

impl TableFolders {
    fn of(router: &ShardRouter) -> Self {
        Self(all_tables(router).map(|table| table.folder()).collect())
    }

    fn of_shard(state: &ShardState) -> Self {
        let folders = |tenant: &str| {
            TABLES.map(|(_, of)| TableName { tenant: Tenant::new(tenant), of }.folder())
        };
        Self(state.known_tenants().into_iter().flat_map(folders).collect())
    }

    fn has(&self, name: &str) -> bool {
        table_of(name).is_some_and(|folder| self.0.contains(folder))
    }

    /// All folders in which a crash may leave an unfinished file.
    fn written(&self) -> Vec<String> {
        let mut all = Vec::from(OWN_FOLDERS.map(str::to_owned));
        for table in &self.0 {
            all.extend(["data", "recent", "metadata"].map(|kind| format!("{table}/{kind}")));
        }
        all
    }
}

impl History {
    /// Announces a reader that takes longer than a query, until the result is dropped. If the disk
    /// of the store is nearly full, this node merges no files meanwhile: the old ones would be
    /// deleted within minutes, and the reader might have to start again for ever.
    #[must_use]
    pub fn reading(&self) -> Arc<()> {
        self.sweeps.readers.clone()
    }

    pub(in crate::lake) fn may_merge(&self) -> bool {
        Arc::strong_count(&self.sweeps.readers) == 1 || !self.disk_budget.is_store_short()
    }

    /// Deletes some of the shard's files in the store that it has not referred to for long enough,
    /// and returns their number. If that is zero, searches the store for more, unless another
    /// shard has done that in this round.
    pub(in crate::lake) async fn sweep(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        now_ms: i64,
    ) -> Result<u64, String> {
        let Some(store) = &self.store else { return Ok(0) };
        if self.users.have_duplicate() || !self.sees_store(router).await? {
            return Ok(0);
        }
        let orphans = self.sweeps.load(store, shard).await?;
        let grace_ms = if self.disk_budget.is_store_short() { SHORT_GRACE_MS } else { GRACE_MS };
        let mut due = orphans.due(now_ms, grace_ms);
        // A node that is behind may not know of a loss.
        let loss = router.agreed().losses().latest_of(shard);
        if orphans.predates(loss) || !router.has_current_settings() {
            due.clear();
        }
        if !due.is_empty() {
            let Some(named) = look(router, shard, Named::of).await else { return Ok(0) };
            let folders = TableFolders::of(router);
            due.retain(|name| named.is_orphan(name, &folders));
            self.sweeps.undeleted.lock().order(shard, &mut due);
            due.truncate(SWEPT_FILES_MAX);
        }
        // Delete before writing, because a full store takes no writes.
        let deleted = self.delete_orphans(store, shard, &due, now_ms).await;
        if !deleted.is_empty() {
            let left = orphans.without(&deleted);
            self.sweeps.undeleted.lock().keep_listed(shard, &left);
            let saved = self.sweeps.save(store, shard, left).await;
            if let Err(error) = saved {
                tracing::debug!(%shard, error, "cannot write the list of unused files yet");
            }
            return Ok(deleted.len() as u64);
        }
        let led = led(router);
        let begins_round = self.sweeps.rounds.lock().begins(shard, &led);
        if begins_round {
            self.find_orphans(store, router, &led, now_ms).await?;
        }
        Ok(0)
    }

    /// Removes files from this node's cache that the sweeps of other nodes have deleted from the
    /// store. They may hold events of people who were forgotten. Never returns.
    pub(in crate::lake) async fn keep_sweeping_cache(&self, router: &ShardRouter) {
        loop {
            tokio::time::sleep(CACHE_SWEEP_AFTER).await;
            let swept = self.sweep_cache(router).await;
            *self.sweeps.cache_failure.lock() = swept.clone().err();
            let pause = match swept {
                Ok(()) => CACHE_SWEEP_EVERY,
                Err(error) => {
                    tracing::warn!(error, "files with deleted events may still be in the cache");
                    CACHE_SWEEP_RETRY_AFTER
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    async fn sweep_cache(&self, router: &ShardRouter) -> Result<(), String> {
        let Some(store) = &self.store else { return Ok(()) };
        let mut unused = store.cached();
        let mut outcome = Ok(());
        // A file that a shard refers to stays even if the store has lost it: it can be put back.
        for status in router.status() {
            let shard = ShardId(status.shard);
            if status.stopped.is_some() {
                // It may refer to any of its files.
                unused.retain(|name| name.rsplit('/').next().and_then(shard_of) != Some(shard));
                outcome = outcome.and(Err(format!("shard {shard} has stopped")));
            } else if let Some(named) = router.local().glance(shard, Named::of) {
                unused.retain(|name| !named.has(name));
            }
        }
        let forget = |name: String| {
            self.open.forget(&name);
            self.open_events.forget(&name);
            store.forget_kept(&name);
        };
        let checked = self.for_each_deleted(store, router, unused, forget).await;
        let deleted = store.delete_leftovers();
        outcome.and(checked).and(deleted)
    }

    /// Calls `forget` for each file that the store no longer has. Fails if some were not checked.
    pub(in crate::lake) async fn for_each_deleted(
        &self,
        store: &Store,
        router: &ShardRouter,
        names: Vec<String>,
        mut forget: impl FnMut(String),
    ) -> Result<(), String> {
        if names.is_empty() || !self.sees_store(router).await? {
            return Ok(());
        }
        let failures = Failures::default();
        for name in names {
            let is_there = failures.attempt(store, store.has(&name)).await;
            if is_there == Some(false) {
                forget(name);
            }
        }
        failures.first().map_or(Ok(()), Err)
    }

    /// Returns the files that were deleted. Failures are only a warning: a store that locks
    /// objects may refuse for years, and still takes uploads.
    async fn delete_orphans(
        &self,
        store: &Store,
        shard: ShardId,
        due: &[String],
        now_ms: i64,
    ) -> Vec<String> {
        let (mut deleted, mut succeeded_at) = (Vec::new(), Instant::now());
        for names in due.chunks(DELETIONS_MAX) {
            let mut deletions = Vec::with_capacity(names.len());
            for name in names {
                self.open.forget(name);
                self.open_events.forget(name);
                deletions.push(store.delete(name));
            }
            let outcomes = join_all(deletions).await;
            for (name, outcome) in names.iter().zip(outcomes) {
                match outcome {
                    Ok(()) => {
                        deleted.push(name.clone());
                        succeeded_at = Instant::now();
                    }
                    Err(why) => self.sweeps.undeleted.lock().note(shard, name, why, now_ms),
                }
            }
            if succeeded_at.elapsed() >= FAILING_TIME_MAX {
                break;
            }
        }
        if deleted.len() < due.len() {
            self.disk_budget.note_stuck_orphans(shard);
            let error = self.sweeps.deletion_warning().unwrap_or_default();
            tracing::warn!(%shard, error, "a sweep has left unused files in the store");
        }
        deleted
    }

    /// Lists the store once, and records the orphans of all shards in `led` that answer. A file is
    /// an orphan if its shard refers to it neither before the listing nor after it.
    async fn find_orphans(
        &self,
        store: &Store,
        router: &ShardRouter,
        led: &[ShardId],
        now_ms: i64,
    ) -> Result<(), String> {
        self.sweeps.unsaved.lock().retain(|shard, _| led.contains(shard));
        // All at once, so that shards without a majority do not add up their timeouts.
        let mut looks = Vec::with_capacity(led.len());
        for shard in led {
            let is_current = has_evicted(router);
            looks.push(look(router, *shard, move |state| (Named::of(state), is_current(state))));
        }
        let looked = join_all(looks).await;
        let seen: BTreeMap<ShardId, (Named, bool)> =
            led.iter().zip(looked).filter_map(|(shard, seen)| Some((*shard, seen?))).collect();
        if seen.is_empty() {
            return Ok(());
        }
        let folders = TableFolders::of(router);
        let mut all_folders = TableFolders(folders.0.clone());
        for (named, _) in seen.values() {
            all_folders.0.extend(named.folders.0.iter().cloned());
        }
        let loss_of = |shard: &ShardId| Some((*shard, router.agreed().losses().latest_of(*shard)?));
        let losses: BTreeMap<ShardId, u32> = led.iter().filter_map(loss_of).collect();
        let is_orphan = |shard: ShardId, name: &str, _| match seen.get(&shard) {
            // Its tenants may have been lost with it, and be created again later.
            Some((named, _)) if losses.contains_key(&shard) => !named.has(name),
            Some((named, _)) => named.is_orphan(name, &folders),
            None => false,
        };
        let listing = store.list_tables(&all_folders.0, &is_orphan, ORPHANS_MAX).await;
        let failure = match &listing {
            Ok(listing) => listing.unlisted.values().next().cloned(),
            Err(why) => Some(why.clone()),
        };
        *self.sweeps.listing_failure.lock() = failure.clone().map(|why| (Instant::now(), why));
        let mut listing = listing?;
        let mut outcome = failure.map_or(Ok(()), Err);
        for (&shard, &(_, is_current)) in &seen {
            let start =
                ListingStart { listed_ms: now_ms, is_current, loss: losses.get(&shard).copied() };
            let recorded = self.record_orphans(store, router, shard, &mut listing, start).await;
            // One list that cannot be read or written must not keep the others.
            outcome = outcome.and(recorded);
        }
        // After a loss, even an unfinished upload may be the last copy.
        let has_loss = router.agreed().losses().keys().next().is_some();
        if !has_loss
            && router.has_current_settings()
            && let Err(why) = store.delete_staged(all_folders.written()).await
        {
            *self.sweeps.listing_failure.lock() = Some((Instant::now(), why));
        }
        outcome
    }

    /// Records what a listing has found of a shard.
    async fn record_orphans(
        &self,
        store: &Store,
        router: &ShardRouter,
        shard: ShardId,
        listing: &mut Listing,
        ListingStart { listed_ms, is_current, loss }: ListingStart,
    ) -> Result<(), String> {
        let before = self.sweeps.load(store, shard).await?;
        // Read the shard's file names again, so that files added in between are never deleted.
        let Some(named) = look(router, shard, Named::of).await else { return Ok(()) };
        if loss != router.agreed().losses().latest_of(shard) {
            return Ok(());
        }
        let mut found = listing.names.remove(&shard).unwrap_or_default();
        let is_complete = listing.unlisted.is_empty();
        // The first list after a loss has to name all files that must be spared.
        if let Some(why) = listing.by_table_because.as_ref().filter(|_| before.predates(loss)) {
            *self.sweeps.listing_failure.lock() = Some((Instant::now(), why.clone()));
            return Err(why.clone());
        }
        if before.predates(loss) && found.len() >= ORPHANS_MAX {
            tracing::warn!(
                %shard,
                "too many files may hold lost events to list them: none of the shard's files is \
                 deleted until the loss is dismissed"
            );
            return Ok(());
        }
        found.extend(before.names().filter(|name| listing.doubt_about(name).is_some()).cloned());
        if before.predates(loss) {
            found.retain(|name| !named.has(name));
        } else {
            let folders = TableFolders::of(router);
            found.retain(|name| named.is_orphan(name, &folders));
        }
        let orphans = before.after_sweep(found, loss, listed_ms);
        self.sweeps.undeleted.lock().keep_listed(shard, &orphans);
        if is_current && is_complete {
            self.disk_budget.note_orphans(shard, listed_ms, &orphans);
        }
        let is_saved = orphans == before && !self.sweeps.unsaved.lock().contains_key(&shard);
        if is_saved { Ok(()) } else { self.sweeps.save(store, shard, orphans).await }
    }
}
