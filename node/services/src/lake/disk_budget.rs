//! Keeps history within its share of the disk (`lake.disk_max`), so that it does not fill the disk
//! and make the node refuse events. If it takes more, the oldest raw events go, then the oldest
//! minute windows, then the oldest hour windows. The newest data is never deleted, nor are day
//! windows, which are the last record.
//!
//! On a small disk, history first moves to files sooner than usual ([`moving`]).
//!
//! Open tables on this disk may take a little beyond the share. If they take more, or the disk is
//! nearly full, they are deleted before any history, because they can be written again.
//!
//! Deletion goes by time, and so takes everything older with it, wherever that is. If only this
//! node's disk is short while a store has room, years in the store must not be lost for it. Data
//! then moves to the store sooner, and nothing is deleted.
//!
//! What is deleted from a store stays there for a while as orphans. If its disk is nearly full,
//! they go first (`store_disk`). If they do not go in time, deletion continues without them, but
//! only as far as it would have to if it freed space.
//!
//! Journey rows never leave the node, and have a share of their own (`lake.journeys_max`).

mod leeway;
mod moving;
mod store_disk;
#[cfg(test)]
mod tests;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::services::room::Size;
use tallymesh_protocol::completeness::WholeSince;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::parcel::Message;
use tallymesh_protocol::time::{DAY_MS, Grain, HOUR_MS, MINUTE_MS, rfc3339};
use tallymesh_replica::ShardStatus;
use tallymesh_storage::Obstacle;
use tallymesh_storage::disk::{Disk, Space};
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::space::SpaceThresholds;

use super::tables;
use crate::config::Config;
use crate::node::pause;
use leeway::Grace;
pub(super) use store_disk::has_evicted;
use store_disk::{Shortage, StoreDisk, status_after_eviction, stored_bytes};

/// How often to check the disk.
const CHECK_EVERY_MS: i64 = 60_000;
/// Windows newer than this are never deleted.
const KEPT_MIN_MS: i64 = DAY_MS;
/// Raw events newer than this are never deleted. A whole day of them may not fit on the disk.
const RAW_KEPT_MIN_MS: i64 = MINUTE_MS;
/// If raw events make up no more than 1/N of history, where N is this value, deleting them would
/// not help, and windows are deleted instead.
const RAW_SHARE_MIN: u64 = 8;
/// After the open-format tables had to be deleted to free space, none are written for this long.
const TABLES_PAUSE_MS: i64 = 3_600_000;
/// Open tables may take 1/N of the share beyond it, where N is this value. Without a store, history
/// alone fills the share of a busy node for good.
const TABLES_ALLOWANCE: f64 = 8.0;
/// A grain is passed over until a step would delete more than this much time. Some of its windows
/// come of age between any two checks, so the next grain would never get a turn otherwise.
const STEP_MIN_MS: i64 = HOUR_MS;
/// Each step deletes 1/N of the total time range, where N is this value.
const STEPS: i64 = 16;
/// Shards keep windows of a grain this much longer than their retention.
const DROPPED_LATE_MS: [(Grain, i64); 2] =
    [(Grain::Minute, 2 * 3_600_000), (Grain::Hour, 2 * DAY_MS)];

/// Where history takes more than its share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Over {
    /// On this node's disk, which does not hold the store.
    Node,
    /// On the disk of the store's directory.
    Store,
}

pub struct DiskBudget {
    disk: Arc<dyn Disk>,
    data_dir: PathBuf,
    has_store: bool,
    /// Directory of the store, if it is not a bucket.
    store_dir: Option<PathBuf>,
    store_disk: StoreDisk,
    /// Set while the disk of that directory is nearly full.
    shortage: Mutex<Option<Shortage>>,
    /// Fraction of a disk that history may use.
    share: f64,
    /// The same for journey rows, and the time before which this node had them deleted.
    journeys_share: f64,
    rows_evicted_ms: AtomicI64,
    /// Set while the shares of this node's disk are raised, in UTC milliseconds.
    raised_until_ms: Mutex<Option<i64>>,
    /// The grace for history and for journey rows.
    grace: Mutex<Grace>,
    rows_grace: Mutex<Grace>,
    thresholds: SpaceThresholds,
    next_ms: AtomicI64,
    /// Whether history exceeded its share at the last check.
    is_over: AtomicBool,
    /// Whether a check found nothing to delete, and there has been need to delete ever since.
    is_exhausted: AtomicBool,
    /// Lowered limit for the windows, and for the raw events, of a shard that are not in files.
    shard_bytes_max: AtomicU64,
    /// Number of checks that have waited for moves since history last fitted its share.
    move_checks: AtomicU64,
    /// A limit of this many bytes is no lower than `lake.hot` and `lake.raw`.
    configured_bytes_max: u64,
    /// Directory of the open-format tables on this disk. The next field is the time until which
    /// none may be written, in UTC milliseconds.
    tables_dir: PathBuf,
    tables_paused_until_ms: AtomicI64,
}

impl DiskBudget {
    pub fn new(config: &Config, data_dir: &Path, disk: Arc<dyn Disk>) -> Self {
        let url = config.lake.url.strip_prefix("file://").unwrap_or(&config.lake.url);
        let store_dir = (!url.is_empty() && !url.contains("://")).then(|| PathBuf::from(url));
        let thresholds = config.disk.thresholds();
        let tables_dir = tables::storage::folder(data_dir);
        let (share, next_ms, tables_paused_until_ms) =
            (config.lake.disk_max.0, AtomicI64::new(0), AtomicI64::new(0));
        let (lake, grace) = (&config.lake, config.lake.disk_grace);
        Self {
            disk,
            data_dir: data_dir.into(),
            has_store: !url.is_empty(),
            store_dir,
            store_disk: StoreDisk::default(),
            shortage: Mutex::default(),
            share,
            journeys_share: config.lake.journeys_max.0,
            rows_evicted_ms: AtomicI64::new(i64::MIN),
            raised_until_ms: Mutex::default(),
            grace: Mutex::new(Grace::new("lake.disk_max", lake.disk_max, grace)),
            rows_grace: Mutex::new(Grace::new("lake.journeys_max", lake.journeys_max, grace)),
            thresholds,
            next_ms,
            is_over: AtomicBool::new(false),
            is_exhausted: AtomicBool::new(false),
            shard_bytes_max: AtomicU64::new(u64::MAX),
            move_checks: AtomicU64::new(0),
            configured_bytes_max: config.lake.hot.0.max(config.lake.raw.0),
            tables_dir,
            tables_paused_until_ms,
        }
    }

    /// The bytes of windows, and of raw events, that a shard may keep out of files. It is lowered
    /// while the disk of any of its replicas is too small for `lake.hot` and `lake.raw`.
    pub fn bytes_max_of(&self, router: &ShardRouter, shard: ShardId) -> u64 {
        let elsewhere = router.cluster().and_then(|cluster| cluster.shard_bytes_max(shard));
        self.shard_bytes_max().min(elsewhere.unwrap_or(u64::MAX))
    }

    /// The same for this node's disk alone.
    pub fn shard_bytes_max(&self) -> u64 {
        self.shard_bytes_max.load(Ordering::Relaxed)
    }

    pub fn warning(&self) -> Option<String> {
        if let Some(warning) = self.grace.lock().warning() {
            return Some(warning);
        }
        self.is_over.load(Ordering::Relaxed).then(|| {
            let advice = if self.is_exhausted.load(Ordering::Relaxed) {
                "nothing is left to delete, since counts by day and the latest minutes and hours \
                 are always kept, and events will be refused once the disk is full; use a larger \
                 disk or an object store (lake.url), or lower retention.day"
            } else if !self.has_store {
                "use a larger disk or an object store (lake.url)"
            } else {
                "use a larger disk, or lower lake.hot and lake.raw so that more of it moves to the \
                 store"
            };
            format!("history takes more than its share of a disk (lake.disk_max); {advice}")
        })
    }

    pub fn rows_warning(&self) -> Option<String> {
        if let Some(warning) = self.rows_grace.lock().warning() {
            return Some(warning);
        }
        let before_ms = self.rows_evicted_ms.load(Ordering::Relaxed);
        (before_ms > i64::MIN).then(|| {
            format!(
                "journey rows before {} were deleted for lack of space; use a larger disk, raise \
                 lake.journeys_max, or lower retention.journeys",
                rfc3339(before_ms)
            )
        })
    }

    /// Whether open-format tables may currently be written to this disk.
    pub fn has_room_for_tables(&self, now_ms: i64) -> bool {
        !pause::lasts(self.tables_paused_until_ms.load(Ordering::Relaxed), TABLES_PAUSE_MS, now_ms)
    }

    /// How many bytes can be written before the disk is nearly full.
    pub fn spare_bytes(&self) -> u64 {
        let spare = |space: Space| {
            space.free_bytes.saturating_sub(self.thresholds.nearly_full_below(space.total_bytes))
        };
        self.disk.space(&self.data_dir).map_or(u64::MAX, spare)
    }

    /// Whether the disk is nearly full, for whatever reason.
    fn is_nearly_full(&self) -> bool {
        self.disk.space(&self.data_dir).is_ok_and(|space| self.is_short(space))
    }

    fn is_short(&self, space: Space) -> bool {
        space.free_bytes < self.thresholds.nearly_full_below(space.total_bytes)
    }

    /// Bytes that open tables take on this disk. Hard links to history files are not counted.
    async fn tables_bytes(&self) -> u64 {
        let dir = self.tables_dir.clone();
        tokio::task::spawn_blocking(move || unshared_bytes(dir)).await.unwrap_or(0)
    }

    /// Whether open tables of this size take more than history leaves of the share, together with
    /// their allowance.
    fn are_tables_over(&self, shards: &[ShardStatus], tables_bytes: u64) -> bool {
        let total_bytes = self.disk.space(&self.data_dir).map_or(0, |space| space.total_bytes);
        let allowed_bytes = (total_bytes as f64 * self.share / TABLES_ALLOWANCE) as u64;
        tables_bytes > allowed_bytes && self.over(shards, tables_bytes - allowed_bytes).is_some()
    }

    /// Deletes the open-format tables. They go before any history, because they can be written
    /// again. Returns whether there were any.
    async fn drop_tables(&self, router: &ShardRouter) -> bool {
        // Tables go by the wall clock, also where it has jumped ahead.
        let now_ms = router.clock().wall_ms();
        self.tables_paused_until_ms
            .store(now_ms.saturating_add(TABLES_PAUSE_MS), Ordering::Relaxed);
        let dir = self.tables_dir.clone();
        let dropped = tokio::task::spawn_blocking(move || {
            dir.exists() && std::fs::remove_dir_all(dir).is_ok()
        })
        .await
        .unwrap_or(false);
        if dropped {
            tracing::warn!(
                "disk limit reached (lake.disk_max): deleted the open tables, which can be \
                 written again"
            );
        }
        dropped
    }

    /// Checks the disk, and has the cluster delete the oldest history if it takes too much.
    /// `sees_store` says whether the directory of the store is the right one.
    pub async fn enforce(
        &self,
        router: &ShardRouter,
        sees_store: impl Future<Output = bool>,
        now_ms: i64,
    ) {
        let lowered =
            Some(self.shard_bytes_max()).filter(|bytes| *bytes < self.configured_bytes_max);
        router.services().say_shard_bytes_max(lowered);
        if pause::lasts(self.next_ms.load(Ordering::Relaxed), CHECK_EVERY_MS, now_ms) {
            return;
        }
        let is_measured = self.measure_store().await;
        let unfreed_bytes = self.unfreed_bytes(router, now_ms);
        // Waits until previously deleted data is gone from the disk: only then is it known whether
        // more has to be deleted.
        if router.local().makes_room() {
            return;
        }
        self.next_ms.store(now_ms.saturating_add(CHECK_EVERY_MS), Ordering::Relaxed);
        self.note_relief(router.cluster().is_some_and(|cluster| cluster.expects_relief()), now_ms);
        if self.is_nearly_full() && self.drop_tables(router).await {
            return;
        }
        let tables_bytes = self.tables_bytes().await;
        let needs_room = self.are_tables_over(&router.status(), tables_bytes);
        if needs_room && self.drop_tables(router).await {
            return;
        }
        let shards = router.status();
        self.note_sizes(&shards, router.local().log().obstacle() == Some(Obstacle::DiskFull));
        // Nothing is deleted for good to make room for files that a repair may yet drop.
        if has_staged_files(router, &shards) {
            return;
        }
        if self.drop_journey_rows(router, &shards, unfreed_bytes.is_none(), now_ms).await {
            return;
        }
        self.is_over.store(self.over(&shards, 0).is_some(), Ordering::Relaxed);
        self.move_later(&shards);
        let over = self.over_while(&shards, 0, unfreed_bytes);
        if over.is_none() {
            self.move_checks.store(0, Ordering::Relaxed);
        }
        tracing::debug!(
            history_bytes = bytes_here(&shards),
            raw_age_ms = router.local().oldest_raw_ms(false).map(|ms| now_ms.saturating_sub(ms)),
            is_over = over.is_some(),
            "checked the disk limit"
        );
        // A node that was started without `lake.url` must not delete what is there either.
        let has_store = self.has_store
            || shards.iter().any(has_stored_files)
            || router.cluster().is_some_and(|cluster| cluster.has_store());
        if over.is_none_or(|over| over == Over::Node && has_store) {
            self.is_exhausted.store(false, Ordering::Relaxed);
        }
        // A node that has just started has yet to hear whether its peers have a store.
        let has_met = router.cluster().is_none_or(|cluster| cluster.has_cluster_time());
        let Some(over) = over.filter(|_| has_met && router.knows_history()) else { return };
        // Deletion concerns all shards, and this node cannot know what others have in the store.
        if over == Over::Node && has_store {
            return self.move_sooner(&shards);
        }
        // Receipts learn of deletions from the metadata, so none can happen without it. Files take
        // less room than what is in memory, which gains some time.
        if !router.reaches_metadata_majority() {
            return self.move_sooner(&shards);
        }
        if self.makes_room_by_moving(&shards) {
            return;
        }
        let with_stored = over == Over::Store;
        // If the store is not mounted, another disk was measured, which may be far smaller. It may
        // also have been mounted since.
        if with_stored && !(is_measured && sees_store.await && self.measure_store().await) {
            return;
        }
        // A replica that lags, or has no room to write the last step to its log, still counts what
        // has been deleted, and would ask for more and more.
        let Some(shards) = status_after_eviction(router) else { return };
        if self.over_while(&shards, 0, unfreed_bytes) != Some(over)
            || self.puts_off_deletion(&shards, now_ms)
        {
            return;
        }
        if has_much_raw(&shards, with_stored)
            && self.drop_raw_events(router, with_stored, now_ms).await
        {
            return;
        }
        // The raw events of a shard that is down go when it is back. Windows would never return.
        if !has_much_raw(&shards, with_stored) && has_much_raw(&router.status(), with_stored) {
            return;
        }
        let evicted = router.agreed().state().evicted;
        let oldest_ms = |grain| router.local().oldest_window_ms(grain, with_stored);
        let Some((grain, before_ms)) = next_step(oldest_ms, &evicted, now_ms) else {
            self.is_exhausted.store(true, Ordering::Relaxed);
            tracing::warn!(
                "disk limit exceeded (lake.disk_max), but no history is old enough to be deleted; \
                 raise lake.disk_max or add disk space"
            );
            return;
        };
        let before = rfc3339(before_ms);
        match router.evict_windows(grain, before_ms).await {
            Ok(()) => tracing::warn!(
                grain = grain.as_str(),
                before,
                "disk limit reached (lake.disk_max): deleting the oldest windows"
            ),
            Err(error) => tracing::warn!(
                error,
                "disk limit reached (lake.disk_max), but the oldest windows cannot be deleted yet"
            ),
        }
    }

    /// Deletes the oldest days of journey rows if they take too much. Returns whether it did.
    async fn drop_journey_rows(
        &self,
        router: &ShardRouter,
        shards: &[ShardStatus],
        awaits_sweep: bool,
        now_ms: i64,
    ) -> bool {
        // Only a snapshot frees their space, and all other deletion would wait for it.
        if !router.local().has_room_for(0) {
            return false;
        }
        let rows = || shards.iter().map(|shard| shard.journeys);
        let is_over = self.disk.space(&self.data_dir).is_ok_and(|space| {
            let read_only_below = self.reserve_bytes(space, awaits_sweep);
            exceeds_budget(
                rows().map(|own| own.bytes).sum(),
                space,
                self.in_effect(self.journeys_share, space),
                read_only_below,
            )
        });
        let oldest_ms = rows().filter_map(|own| own.oldest_ms).min().filter(|_| is_over);
        let before_ms = oldest_ms.and_then(|oldest_ms| drop_before(oldest_ms, now_ms, KEPT_MIN_MS));
        // Rows are deleted by whole days.
        let before_ms = before_ms.map(|before_ms| Grain::Day.floor(before_ms));
        let Some(before_ms) = before_ms.filter(|before_ms| Some(*before_ms) > oldest_ms) else {
            return false;
        };
        if self.rows_grace.lock().puts_off_deletion(now_ms) {
            return false;
        }
        let told = router.tell_about_rows(Message::Evict { before_ms }).await;
        match &told {
            Ok(()) => {
                self.rows_evicted_ms.store(before_ms, Ordering::Relaxed);
                tracing::warn!(
                    before = rfc3339(before_ms),
                    "disk limit reached (lake.journeys_max): deleting the oldest journey rows"
                );
            }
            Err(error) => tracing::warn!(
                error,
                "disk limit reached (lake.journeys_max), but the oldest journey rows cannot be \
                 deleted yet"
            ),
        }
        told.is_ok()
    }

    /// Deletes the oldest raw events. Returns whether it is their turn, in which case no windows
    /// may be deleted.
    async fn drop_raw_events(&self, router: &ShardRouter, with_stored: bool, now_ms: i64) -> bool {
        if !router.knows_raw() {
            return false;
        }
        let Some(oldest_ms) = router.local().oldest_raw_ms(with_stored) else { return false };
        // A file stays until its last event is deleted. Steps that began at its first event again
        // and again might never get there.
        let oldest_ms = oldest_ms.max(router.agreed().state().evicted_raw_ms.unwrap_or(i64::MIN));
        let Some(before_ms) = drop_before(oldest_ms, now_ms, RAW_KEPT_MIN_MS) else {
            // They are old enough at the next check. Windows that went instead would never return.
            return true;
        };
        let before = rfc3339(before_ms);
        match router.evict_raw(before_ms).await {
            Ok(()) => tracing::warn!(
                before,
                "disk limit reached (lake.disk_max): deleting the oldest raw events"
            ),
            Err(error) => tracing::warn!(
                error,
                "disk limit reached (lake.disk_max), but the oldest raw events cannot be deleted \
                 yet"
            ),
        }
        true
    }

    /// Where history exceeds its share of a disk, if anywhere, with `more_bytes` on this node's.
    fn over(&self, shards: &[ShardStatus], more_bytes: u64) -> Option<Over> {
        self.over_while(shards, more_bytes, Some(0))
    }

    /// Like [`Self::over`], with the result of [`Self::unfreed_bytes`]. A disk that waits for a
    /// sweep does not count as nearly full. Bytes that sweeps have failed to free count as free for
    /// the store, or all of it would be deleted step by step, to no avail.
    fn over_while(
        &self,
        shards: &[ShardStatus],
        more_bytes: u64,
        unfreed_bytes: Option<u64>,
    ) -> Option<Over> {
        let awaits_sweep = unfreed_bytes.is_none();
        let swept = |space: Space| Space {
            free_bytes: space.free_bytes.saturating_add(unfreed_bytes.unwrap_or(0)),
            ..space
        };
        let here = more_bytes.saturating_add(bytes_here(shards));
        let own_space = self.disk.space(&self.data_dir).ok();
        let exceeds = |bytes: u64, space: Option<Space>| {
            space.is_some_and(|space| {
                let share = self.in_effect(self.share, space);
                exceeds_budget(bytes, space, share, self.reserve_bytes(space, awaits_sweep))
            })
        };
        if let Some(space) = self.store_space().map(swept) {
            let stored = stored_bytes(shards, space, self.is_short(space) && !awaits_sweep);
            if stored as f64 > space.total_bytes as f64 * self.share
                || (self.holds_store()
                    && exceeds(here.saturating_add(stored), own_space.map(swept)))
            {
                return Some(Over::Store);
            }
        }
        exceeds(here, own_space).then_some(Over::Node)
    }

    /// The free bytes below which this node refuses events, or zero while orphans on its disk have
    /// yet to be deleted.
    fn reserve_bytes(&self, space: Space, awaits_sweep: bool) -> u64 {
        if awaits_sweep && self.holds_store() {
            return 0;
        }
        self.thresholds.read_only_below(space.total_bytes)
    }
}

/// Total size in bytes of the files in a folder that have no other hard link.
pub(crate) fn unshared_bytes(dir: PathBuf) -> u64 {
    let (mut bytes, mut folders) = (0, vec![dir]);
    while let Some(folder) = folders.pop() {
        // Files may be deleted meanwhile.
        for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(about) if about.is_dir() => folders.push(entry.path()),
                Ok(about) if about.nlink() == 1 => bytes += about.len(),
                _ => {}
            }
        }
    }
    bytes
}

fn has_staged_files(router: &ShardRouter, shards: &[ShardStatus]) -> bool {
    let dropping =
        |of: &ShardStatus| router.local().glance(ShardId(of.shard), ShardState::dropping_staged);
    shards.iter().any(|shard| dropping(shard).flatten().is_some())
}

fn has_stored_files(shard: &ShardStatus) -> bool {
    shard.history.stored.bytes + shard.history.raw_stored.bytes > 0
}

/// Bytes that a shard takes on this node: its raw events, and all of its history.
fn usage_of(shard: &ShardStatus) -> (u64, u64) {
    let history = &shard.history;
    let raw = history.raw_bytes + history.raw_here.bytes;
    (raw, Size::from(shard).history_bytes)
}

/// Bytes that history takes on this node.
fn bytes_here(shards: &[ShardStatus]) -> u64 {
    shards.iter().filter(|shard| shard.is_open).map(|shard| usage_of(shard).1).sum()
}

/// Whether raw events are a large enough part of history that deleting them helps: of the history
/// on this node, or, if `with_stored` is set, of that together with the store's.
fn has_much_raw(shards: &[ShardStatus], with_stored: bool) -> bool {
    let (mut raw, mut all, mut raw_stored, mut all_stored) = (0, 0, 0, 0);
    for shard in shards {
        let here = usage_of(shard);
        (raw, all) = (raw + here.0, all + here.1);
        raw_stored += shard.history.raw_stored.bytes;
        all_stored += shard.history.raw_stored.bytes + shard.history.stored.bytes;
    }
    raw > all / RAW_SHARE_MIN
        || (with_stored && raw + raw_stored > (all + all_stored) / RAW_SHARE_MIN)
}

/// Whether history exceeds its share, or the disk is nearly full and history is the main reason.
/// It is not if the node would refuse events even without any of it.
fn exceeds_budget(bytes: u64, space: Space, share: f64, read_only_below: u64) -> bool {
    let is_nearly_full =
        space.free_bytes < read_only_below.saturating_mul(2) && bytes > space.free_bytes;
    let would_help = bytes.saturating_add(space.free_bytes) >= read_only_below;
    bytes as f64 > space.total_bytes as f64 * share || (is_nearly_full && would_help)
}

/// Chooses the grain to delete windows of, and the time from which it stays complete. `oldest_ms`
/// gives the start of the oldest window of a grain.
fn next_step(
    oldest_ms: impl Fn(Grain) -> Option<i64>,
    evicted: &WholeSince,
    now_ms: i64,
) -> Option<(Grain, i64)> {
    DROPPED_LATE_MS.into_iter().find_map(|(grain, late_ms)| {
        // A file stays until its last window is deleted, so continue from the last step.
        let reached_ms = evicted.of(grain).unwrap_or(i64::MIN);
        let from_ms = oldest_ms(grain)?.saturating_add(late_ms).max(reached_ms);
        let before_ms = drop_before(from_ms, now_ms, KEPT_MIN_MS)?;
        (before_ms.saturating_sub(from_ms) > STEP_MIN_MS).then_some((grain, before_ms))
    })
}

/// Returns the time before which history should be deleted. The last `kept_min_ms` are always kept.
fn drop_before(oldest_ms: i64, now_ms: i64, kept_min_ms: i64) -> Option<i64> {
    let newest_ms = now_ms.saturating_sub(kept_min_ms);
    let length_ms = (now_ms.saturating_sub(oldest_ms) / STEPS).max(kept_min_ms);
    (oldest_ms < newest_ms).then(|| oldest_ms.saturating_add(length_ms).min(newest_ms))
}
