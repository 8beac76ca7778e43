//! Stores history in files. For the shards that this node leads, windows and raw events move from
//! memory to Parquet files, which may be uploaded to a store (a shared directory or a bucket).
//! [`Tiering`] decides what to do next; this module does it, and opens files for queries.

pub mod columns;
pub mod current;
mod damage;
mod disk_budget;
mod events;
mod low_priority;
mod own_retention;
mod retries;
mod rewrite;
mod small_raw;
pub(crate) mod store;
pub mod tables;
#[cfg(all(test, feature = "lake"))]
mod tests;
pub mod unreadable_files;
mod windows;

use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_lake::events::OpenEvents;
use tallymesh_lake::tiering::{Effect, Input, Tiering};
use tallymesh_lake::windows::OpenFiles;
use tallymesh_lake::windows::merge::merge;
use tallymesh_lake::windows::read::ParquetHistory;
use tallymesh_lake::windows::write::Written;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{ENTRY_FILES_BYTES_MAX, HistoryEntry, HistoryFile, Move};
use tallymesh_protocol::log_format::FORMAT_EARLY;
use tallymesh_replica::ShardStatus;
use tallymesh_replica::local::{HistoryReader, HistoryStatus, OtherCopies, Unread};
use tallymesh_storage::disk::Disk;
use tallymesh_storage::raw::OpenRaw;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::keys::names::DimensionNames;
use tallymesh_storage::windows::{KeptFile, OpenHistory};
use tallymesh_supervision::Context;
use tokio::time::Instant;

use crate::config;
use crate::node::pause;
use disk_budget::DiskBudget;
pub use store::StoreListing;
use store::{Presence, Store, StoreUsers, Sweeps};

/// How often to check whether there is work.
const TICK: Duration = Duration::from_secs(1);
/// Maximum wait for a shard.
const SHARD_TIMEOUT: Duration = Duration::from_secs(10);
/// Extra disk space that a move needs, in bytes. Data that is moved or merged is written to the log
/// and to a new file before its old copy is deleted.
const MOVE_BYTES_MAX: u64 = 2 * ENTRY_FILES_BYTES_MAX as u64;
/// Pause after an unsuccessful attempt to merge files or free keys.
const RECHECK_MS: i64 = 600_000;
/// Pause after a file in the store could not be read. If it is archived or lost, it stays so for
/// long, and merging it or changing its storage class is not urgent.
const RECHECK_STORED_MS: i64 = 6 * 3_600_000;
/// A shard that always has something to move still merges files once in this many rounds. A merge
/// usually replaces at least as many files.
const BUSY_ROUNDS_PER_MERGE: u32 = 8;

/// The history service of a node, shared as `Arc`.
pub struct History {
    open: Arc<OpenFiles>,
    open_events: Arc<OpenEvents>,
    store: Option<Store>,
    presence: Presence,
    users: StoreUsers,
    sweeps: Sweeps,
    /// Memory for the windows of one shard, in bytes.
    shard_bytes_max: u64,
    /// Memory for the raw events of one shard, in bytes.
    shard_raw_bytes_max: u64,
    /// Storage classes of the bucket, with the age in milliseconds from which files belong there.
    /// Greatest age first.
    classes: Vec<(i64, String)>,
    disk_budget: DiskBudget,
    tiering: Mutex<Tiering>,
    /// Has a clone for each shard whose files are being written, since each needs room on the disk.
    writers: Arc<()>,
    retries: Arc<retries::Retries>,
    /// When each kind of work on a shard is due next, UTC milliseconds. Indexed by the constants
    /// below.
    next_checks: Mutex<HashMap<ShardId, [i64; 6]>>,
    /// For each shard, the rounds with more urgent work since merges last went ahead regardless.
    busy_rounds: Mutex<HashMap<ShardId, u32>>,
    /// Names of files of raw events that are small on disk, but too large in memory to be merged.
    too_large: Mutex<BTreeSet<String>>,
    overdue: rewrite::RewriteSchedule,
    /// Set while far more raw events than `lake.raw` wait to be written.
    backlog: Mutex<Option<String>>,
    /// Set while windows take far more than `lake.hot`.
    excess: Mutex<Option<String>>,
}

const KEYS: usize = 0;
const FILES: usize = 1;
const RAW: usize = 2;
const OWN_RETENTION: usize = 3;
const REWRITE: usize = 4;
const RAW_FILES: usize = 5;

impl History {
    /// Opens the history service and its store.
    ///
    /// # Errors
    /// The store cannot be opened.
    pub fn open(
        config: &config::Config,
        data_dir: &Path,
        disk: Arc<dyn Disk>,
        router: &ShardRouter,
    ) -> Result<Arc<Self>, String> {
        let store = Store::open(&config.lake, data_dir, disk.clone(), router.cluster_id())?;
        let mut classes: Vec<(i64, String)> = config
            .lake
            .storage_class
            .iter()
            .map(|(age, class)| (age.as_ms() as i64, class.clone()))
            .collect();
        classes.sort_unstable_by(|one, other| other.cmp(one));
        let shards = u64::from(router.shards().max(1));
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let users = StoreUsers::open(disk.clone(), data_dir);
        let overdue = rewrite::RewriteSchedule::open(disk.clone(), data_dir, router.shards());
        let history = Arc::new(Self {
            open: Arc::default(),
            open_events: Arc::default(),
            shard_bytes_max: config.lake.hot.0 / shards,
            shard_raw_bytes_max: config.lake.raw.0 / shards,
            classes,
            disk_budget: DiskBudget::new(config, data_dir, disk),
            tiering: Mutex::new(Tiering::new(store.is_some(), cores)),
            writers: Arc::default(),
            store,
            presence: Presence::default(),
            users,
            sweeps: Sweeps::default(),
            next_checks: Mutex::default(),
            busy_rounds: Mutex::default(),
            retries: Arc::default(),
            too_large: Mutex::default(),
            overdue,
            backlog: Mutex::default(),
            excess: Mutex::default(),
        });
        router.local().read_history_with(history.clone());
        Ok(history)
    }

    /// Maintains the shards that this node leads until the node stops. If work is cut off, the next
    /// leader of the shard does it.
    pub async fn run(self: Arc<Self>, router: ShardRouter, context: Context) {
        tokio::select! {
            () = self.run_tiering(&router, context) => {}
            () = self.watch_store(&router), if self.store.is_some() => {}
        }
    }

    async fn run_tiering(&self, router: &ShardRouter, mut context: Context) {
        self.tiering.lock().begin_again();
        // Files are archived and deleted by this time, so it must not jump ahead.
        let clock = router.clock();
        let guarded_ms = || router.local().guarded_ms(&*clock);
        let mut failure: Option<String> = None;
        let mut settings_version = router.agreed().state().settings_version;
        let (mut running, mut tick) = (FuturesUnordered::new(), Instant::now() + TICK);
        loop {
            let next = async {
                let mut inputs = Vec::new();
                tokio::select! {
                    biased;
                    () = tokio::time::sleep_until(tick) => {
                        tick = Instant::now() + TICK;
                        self.note_backlog(router);
                        self.note_excess(router);
                        let led = led(router);
                        self.retries.keep_only(&led);
                        inputs.push(Input::LedShards(led));
                    }
                    Some(done) = running.next() => inputs.push(done),
                }
                // Running actions must go on meanwhile: they may hold a lock that this needs.
                let mut enforced = pin!(self.enforce_disk_budget(router, guarded_ms()));
                loop {
                    tokio::select! {
                        biased;
                        () = &mut enforced => return inputs,
                        Some(done) = running.next() => inputs.push(done),
                    }
                }
            };
            let Some(inputs) = context.wait(next).await else { return };
            let (mut tiering, now_ms) = (self.tiering.lock(), guarded_ms());
            tiering.hurry(self.disk_budget.is_store_short());
            // Shards learn of exceptions to the retention when they are tended.
            let version = router.agreed().state().settings_version;
            if std::mem::replace(&mut settings_version, version) != version {
                tiering.tend_again(now_ms);
            }
            let effects = inputs.into_iter().flat_map(|input| tiering.step(input, now_ms));
            running.extend(effects.map(|effect| self.perform(router, effect, now_ms)));
            if tiering.status().failure != failure {
                failure.clone_from(&tiering.status().failure);
                match &failure {
                    Some(failure) => tracing::warn!(
                        error = %failure,
                        "cannot upload history files to the store; they stay on this disk"
                    ),
                    None => tracing::info!("history files are uploaded to the store again"),
                }
            }
        }
    }

    async fn enforce_disk_budget(&self, router: &ShardRouter, now_ms: i64) {
        let sees_store = async { self.sees_store(router).await == Ok(true) };
        self.disk_budget.enforce(router, sees_store, now_ms).await;
    }

    async fn perform(&self, router: &ShardRouter, effect: Effect, now_ms: i64) -> Input {
        match effect {
            Effect::Tend(shard) => {
                Input::Tended { shard, did: self.maintain(router, shard, now_ms).await }
            }
            Effect::Store(shard) => {
                Input::Stored { shard, did: self.store_one_file(router, shard, now_ms).await }
            }
            Effect::Sweep(shard) => {
                Input::Swept { shard, deleted: self.sweep(router, shard, now_ms).await }
            }
        }
    }

    /// Does the most urgent work on a shard. Returns whether there was any.
    async fn maintain(&self, router: &ShardRouter, shard: ShardId, now_ms: i64) -> bool {
        // Nodes running older versions cannot apply history log entries, and would stop at them.
        if !router.knows_history() || !router.local().has_room_for(0) {
            return false;
        }
        // Deletion comes before all that can be paused or needs room: the disk budget waits for it.
        let evicted = router.agreed().state().evicted;
        let raw_ms = router.agreed().state().evicted_raw_ms.filter(|_| router.knows_raw());
        let evicting = move |state: &ShardState| {
            state.evicting(&evicted).or_else(|| state.evicting_raw(raw_ms?))
        };
        if let Some(Some(entry)) = look(router, shard, evicting).await {
            return apply(router, shard, &entry, &[]).await;
        }
        let writers = self.writers.clone();
        let has_room = || {
            router.local().has_room_for((Arc::strong_count(&writers) as u64 - 1) * MOVE_BYTES_MAX)
        };
        if !has_room() {
            return false;
        }
        // Each gets a turn. Under heavy ingest there are always raw events to move, and after a
        // deletion there may be thousands of files to rewrite.
        let mut is_busy = self.apply_own_retention(router, shard, now_ms).await;
        let has_moved_events = has_room() && self.offload_raw_events(router, shard, now_ms).await;
        is_busy |= has_moved_events;
        is_busy |= has_room() && self.relieve_memory(router, shard, now_ms).await;
        is_busy |= has_room() && self.rewrite_erased(router, shard, now_ms).await;
        let may_tidy = !is_busy || self.is_turn_of_merges(shard);
        if may_tidy || !has_moved_events {
            is_busy |= has_room() && self.rewrite_expired(router, shard, now_ms).await;
        }
        if !may_tidy {
            return true;
        }
        let may_merge = || self.may_merge() && has_room();
        let has_merged_windows = may_merge()
            && self.is_due(shard, FILES, now_ms)
            && (self.trim_file(router, shard, now_ms).await
                || self.merge_small_files(router, shard, now_ms).await);
        (may_merge() && self.merge_raw_files(router, shard, now_ms).await)
            || has_merged_windows
            || is_busy
    }

    /// Counts a round in which a shard had more urgent work. Returns whether to merge all the same.
    fn is_turn_of_merges(&self, shard: ShardId) -> bool {
        let mut all = self.busy_rounds.lock();
        let rounds = all.entry(shard).or_default();
        *rounds = (*rounds + 1) % BUSY_ROUNDS_PER_MERGE;
        *rounds == 0
    }

    /// Whether work of this kind is due. If so, schedules the next check.
    fn is_due(&self, shard: ShardId, what: usize, now_ms: i64) -> bool {
        let mut looks = self.next_checks.lock();
        let next_ms = &mut looks.entry(shard).or_default()[what];
        let is_due = !pause::lasts(*next_ms, RECHECK_MS, now_ms);
        if is_due {
            *next_ms = now_ms.saturating_add(RECHECK_MS);
        }
        is_due
    }

    /// Whether work of this kind is not due yet.
    fn is_paused(&self, shard: ShardId, what: usize, now_ms: i64) -> bool {
        let next_ms = self.next_checks.lock().get(&shard).map_or(0, |looks| looks[what]);
        pause::lasts(next_ms, RECHECK_MS, now_ms)
    }

    fn recheck_at(&self, shard: ShardId, what: usize, at_ms: i64) {
        self.next_checks.lock().entry(shard).or_default()[what] = at_ms;
    }

    /// Problems with history that do not keep files from being uploaded.
    fn warnings(&self, place: &str) -> Vec<String> {
        let duplicate = self.users.have_duplicate().then(|| {
            format!(
                "another node uses {place} with a copy of this node's data: give one of them \
                 another lake.url; until then nothing is deleted there"
            )
        });
        let of_disk = self.disk_budget.warning().into_iter().chain(self.disk_budget.rows_warning());
        let of_disk = of_disk.chain(self.disk_budget.sweep_warning());
        let backlog = self.backlog.lock().clone().into_iter().chain(self.excess.lock().clone());
        duplicate.into_iter().chain(self.retries.warnings()).chain(backlog).chain(of_disk).collect()
    }

    /// Merges small files, or the parts of an hour or day, into one. Returns whether there were
    /// any.
    async fn merge_small_files(&self, router: &ShardRouter, shard: ShardId, now_ms: i64) -> bool {
        let retries = self.retries.clone();
        // Parts may turn out to be too large, and older versions cannot apply the entry for that.
        let with_parts = router.agreed().state().all_read(FORMAT_EARLY);
        let found = look(router, shard, move |state| {
            let passed_over = retries.passed_over(state, now_ms);
            let can_read = |name: &str| !passed_over.contains(name);
            let parts = || if with_parts { state.mergeable_parts(can_read) } else { None };
            let (number, files) = state.mergeable(can_read).or_else(parts)?;
            Some((state.applied_index(), number, files))
        })
        .await;
        let Some((applied_index, number, kept)) = found.flatten() else { return false };
        let mut open = Vec::with_capacity(kept.len());
        for kept in &kept {
            match self.retries.timed(kept, now_ms, self.read(router, kept)).await {
                Ok(file) => open.push(file),
                Err(error) => {
                    tracing::warn!(
                        %shard,
                        %error,
                        "cannot read small history files to merge them; retrying later"
                    );
                    self.retries.postpone(kept, error.into(), now_ms);
                    self.recheck_at(shard, FILES, 0);
                    return false;
                }
            }
        }
        let names: Vec<String> = kept.iter().map(|kept| kept.file.name.clone()).collect();
        // They are about to be replaced, and would fill the cache until the next sweep.
        names.iter().for_each(|name| self.open.forget(name));
        let merged = tokio::task::spawn_blocking(move || {
            let files: Vec<(&ParquetHistory, &HistoryFile)> =
                open.iter().map(|open| &**open).zip(kept.iter().map(|kept| &kept.file)).collect();
            merge(&files, shard, applied_index)
        });
        let (what, contents) = match merged.await {
            Ok(Ok(Written { bytes, file })) if bytes.len() <= ENTRY_FILES_BYTES_MAX => {
                (Move::Merge { names, file }, vec![bytes])
            }
            Ok(Ok(_)) if with_parts => (Move::KeepApart { names }, Vec::new()),
            Ok(Err(error)) => {
                tracing::error!(%shard, %error, "cannot merge history files");
                return false;
            }
            _ => return false,
        };
        let is_applied = apply(router, shard, &HistoryEntry { number, what }, &contents).await;
        if is_applied {
            self.recheck_at(shard, FILES, 0);
        }
        is_applied
    }

    /// Reads a file from this node's disk or from the store.
    async fn content(&self, kept: &KeptFile) -> Result<Bytes, Unread> {
        let own = kept.clone();
        let here = tokio::task::spawn_blocking(move || own.content()).await.ok().flatten();
        match (here, &self.store) {
            (Some(content), _) => Ok(content),
            (None, Some(store)) if kept.is_stored() => store.fetch(&kept.file).await,
            (None, None) if kept.is_stored() => Err(format!(
                "{} is in a store that is not configured on this node: set `lake.url` as on the \
                 others",
                kept.file.name
            )
            .into()),
            (None, _) => {
                Err(format!("{} is missing on the disk of this node", kept.file.name).into())
            }
        }
    }

    /// Opens a file of windows, from this node or from the store.
    async fn read(
        &self,
        others: &dyn OtherCopies,
        kept: &KeptFile,
    ) -> Result<Arc<ParquetHistory>, Unread> {
        if let Some(open) = self.open.get(&kept.file.name) {
            return Ok(open);
        }
        let open = self.open.clone();
        self.open_whole(others, kept, move |file, bytes| open.open(file, bytes)).await
    }
}

/// Proposes a log entry that moves history. Returns whether it was applied. A missing majority is
/// reported elsewhere.
async fn apply(
    router: &ShardRouter,
    shard: ShardId,
    entry: &HistoryEntry,
    contents: &[Vec<u8>],
) -> bool {
    router.local().move_history(shard, entry, contents).await.unwrap_or(false)
}

fn led(router: &ShardRouter) -> Vec<ShardId> {
    router.status().iter().filter(|shard| is_led(shard)).map(|shard| ShardId(shard.shard)).collect()
}

fn is_led(shard: &ShardStatus) -> bool {
    shard.leads && shard.stopped.is_none()
}

/// Adds the names of dimensions that a shard does not know: those of other tenants, and those that
/// were removed. A metric that is defined again finds its old windows by these names.
fn name_dimensions(router: &ShardRouter, dimensions: &mut DimensionNames) {
    let agreed = router.agreed();
    for (tenant, record) in &agreed.state().tenants {
        for definition in &record.definitions {
            dimensions.add(tenant.as_str(), &definition.name, &definition.dimensions);
        }
    }
    for (tenant, metric, names) in agreed.state().former_dimensions() {
        dimensions.add(tenant.as_str(), metric, names);
    }
}

async fn look<T: Send + 'static>(
    router: &ShardRouter,
    shard: ShardId,
    look: impl FnOnce(&ShardState) -> T + Send + 'static,
) -> Option<T> {
    router.look(shard, Instant::now() + SHARD_TIMEOUT, look).await.ok()
}

impl HistoryReader for History {
    fn open_kept(&self, kept: &KeptFile) -> Option<Arc<dyn OpenHistory>> {
        if let Some(open) = self.open.get(&kept.file.name) {
            return Some(open);
        }
        let bytes = kept.content().or_else(|| self.store.as_ref()?.kept(&kept.file))?;
        match self.open.open(&kept.file, bytes) {
            Ok(open) => Some(open),
            Err(error) => {
                tracing::error!(%error, "cannot open a local history file");
                None
            }
        }
    }

    fn fetch<'a>(
        &'a self,
        others: &'a dyn OtherCopies,
        kept: &'a KeptFile,
    ) -> BoxFuture<'a, Result<Arc<dyn OpenHistory>, Unread>> {
        async move { self.read(others, kept).await.map(|open| open as Arc<dyn OpenHistory>) }
            .boxed()
    }

    fn open_raw(&self, kept: &KeptFile) -> Option<Arc<dyn OpenRaw>> {
        if let Some(open) = self.open_events.get(&kept.file.name) {
            return Some(open);
        }
        let bytes = kept.content().or_else(|| self.store.as_ref()?.kept(&kept.file))?;
        match self.open_events.open(&kept.file, bytes) {
            Ok(open) => Some(open),
            Err(error) => {
                tracing::error!(%error, "cannot open a local file of raw events");
                None
            }
        }
    }

    fn fetch_raw<'a>(
        &'a self,
        others: &'a dyn OtherCopies,
        kept: &'a KeptFile,
    ) -> BoxFuture<'a, Result<Arc<dyn OpenRaw>, Unread>> {
        async move { self.read_events(others, kept).await.map(|open| open as Arc<dyn OpenRaw>) }
            .boxed()
    }

    fn status(&self) -> HistoryStatus {
        let tiering = self.tiering.lock().status().clone();
        let (shelf_files, shelf_bytes) = self.store.as_ref().map(Store::shelf).unwrap_or_default();
        let place = self.store.as_ref().map(|store| store.place().to_owned()).unwrap_or_default();
        HistoryStatus {
            warnings: self.warnings(&place),
            place,
            stored: tiering.stored,
            stored_ms: tiering.stored_ms,
            deleted: tiering.deleted,
            failure: self.presence.failure().or(tiering.failure),
            shelf_files,
            shelf_bytes,
        }
    }
}
