//! Writes the history files of the shards that this node leads.
//!
//! In a round, each kind of work gets a turn at one shard:
//! - `move_events` and `move_windows` make new files of what leaves memory.
//! - `unused_keys` removes the keys that have no window in memory any more.
//! - `rewrite_events` and `rewrite_windows` replace a file by one without its deleted, replaced or
//!   expired rows. `due_times` knows when a file of events needs that.
//! - `merge` replaces small files by one.
//!
//! A round never waits for the store: a small node has one writer, and while that waits, nothing
//! leaves memory. A task that needs stored files asks `downloads` for them, and chooses its work
//! anew when they have arrived.

mod downloads;
mod due_times;
mod merge;
mod move_events;
mod move_windows;
mod rewrite_events;
mod rewrite_windows;
mod turn;
mod unused_keys;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::log_format::{FORMAT_JOURNEYS, FORMAT_OWN_RETENTION};
use tallymesh_replica::ShardStatus;
use tallymesh_replica::local::Unread;
use tallymesh_storage::disk::Disk;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::windows::KeptFile;

use super::retries::{Postponed, Urgent};
use super::{History, MOVE_BYTES_MAX, RECHECK_MS, apply, is_led, look};
use crate::node::pause;
use downloads::{Download, Downloads};
use due_times::RewriteSchedule;
use turn::{Stopped, Turn};
use unused_keys::KeySearches;

/// A shard that always has something to move still merges files once in this many rounds. A merge
/// usually replaces at least as many files.
pub const BUSY_ROUNDS_PER_MERGE: u32 = 8;

/// Work that replaces existing files, and so has to read them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Task {
    RemoveErasedEvents,
    RemoveReplacedWindows,
    RemoveExpiredMetrics,
    RemoveExpiredEvents,
    RemoveExpiredDays,
    MergeWindows,
    MergeEvents,
}

impl Task {
    /// Whether somebody has asked for the rows to go, and the open tables wait until they have.
    fn is_urgent(self) -> bool {
        matches!(self, Self::RemoveErasedEvents | Self::RemoveReplacedWindows)
    }

    /// Whether all nodes can apply its log entries. Older versions would stop at them.
    fn is_supported(self, router: &ShardRouter) -> bool {
        match self {
            Self::MergeWindows => true,
            Self::MergeEvents => router.agreed().state().all_read(FORMAT_JOURNEYS),
            _ => router.agreed().state().all_read(FORMAT_OWN_RETENTION),
        }
    }

    fn describe(self) -> &'static str {
        match self {
            Self::RemoveErasedEvents => "remove deleted events",
            Self::RemoveReplacedWindows => "remove replaced windows",
            Self::RemoveExpiredEvents => "remove expired events",
            Self::RemoveExpiredMetrics | Self::RemoveExpiredDays => "remove expired windows",
            Self::MergeWindows | Self::MergeEvents => "merge small files",
        }
    }
}

/// A search for work that can be paused for [`RECHECK_MS`].
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Check {
    MoveEvents,
    Keys,
    OwnRetention,
    Task(Task),
}

/// What maintenance remembers between rounds.
#[derive(Default)]
pub struct Maintenance {
    /// Has a clone for each shard whose files are being written, since each needs room on the disk.
    writers: Arc<()>,
    downloads: Downloads,
    pub urgent: Arc<Urgent>,
    pub postponed_expiry: Postponed,
    /// Kept apart, because a failed merge may blame a good file, whose rows must still expire.
    postponed_merges: Postponed,
    /// UTC milliseconds.
    paused_until_ms: Mutex<HashMap<(ShardId, Check), i64>>,
    /// For each shard, the rounds since merges last had their turn.
    busy_rounds: Mutex<HashMap<ShardId, u32>>,
    /// Names of files of raw events that are small on disk, but too large in memory to be merged.
    too_large: Mutex<BTreeSet<String>>,
    /// Why the last move of a shard's raw events failed.
    failed_moves: Mutex<BTreeMap<ShardId, String>>,
    schedule: RewriteSchedule,
    key_searches: KeySearches,
    /// As of the last [`History::review_maintenance`].
    warnings: Mutex<Vec<String>>,
}

impl Maintenance {
    pub fn open(disk: Arc<dyn Disk>, data_dir: &Path, shards: u16) -> Self {
        Self { schedule: RewriteSchedule::open(disk, data_dir, shards), ..Self::default() }
    }

    /// Whether a task waits for [`History::download`].
    pub fn wants_download(&self, shard: ShardId) -> bool {
        self.downloads.wanted(shard).is_some()
    }

    pub fn warnings(&self) -> Vec<String> {
        let of_expiry = self.postponed_expiry.warning("cannot be cleared of expired rows");
        let of_merges = self.postponed_merges.warning("cannot be merged");
        self.warnings.lock().iter().cloned().chain(of_expiry).chain(of_merges).collect()
    }

    pub fn forget_postponed(&self, name: &str) {
        self.postponed_expiry.remove(name);
        self.postponed_merges.remove(name);
    }

    fn postponed(&self, task: Task) -> &Postponed {
        match task {
            Task::MergeWindows | Task::MergeEvents => &self.postponed_merges,
            _ => &self.postponed_expiry,
        }
    }

    fn is_paused(&self, shard: ShardId, check: Check, now_ms: i64) -> bool {
        let until_ms = self.paused_until_ms.lock().get(&(shard, check)).copied();
        until_ms.is_some_and(|until_ms| pause::lasts(until_ms, RECHECK_MS, now_ms))
    }

    pub fn pause(&self, shard: ShardId, check: Check, now_ms: i64) {
        self.paused_until_ms.lock().insert((shard, check), now_ms.saturating_add(RECHECK_MS));
    }

    fn resume(&self, shard: ShardId, check: Check) {
        self.paused_until_ms.lock().remove(&(shard, check));
    }

    /// Counts a round. Returns whether merges have waited long enough for more urgent work.
    fn are_merges_overdue(&self, shard: ShardId) -> bool {
        let mut all = self.busy_rounds.lock();
        let rounds = all.entry(shard).or_default();
        *rounds = rounds.saturating_add(1);
        *rounds >= BUSY_ROUNDS_PER_MERGE
    }

    /// Has a file passed over for a while, so that the others do not wait for it. Returns whether
    /// to try the next one at once. A deletion does so on its first pass, because a thousand
    /// archived files may come before the first that is readable.
    fn failed(
        &self,
        shard: ShardId,
        task: Task,
        kept: &KeptFile,
        error: &Unread,
        now_ms: i64,
    ) -> bool {
        let (file, work) = (&kept.file.name, task.describe());
        tracing::warn!(%shard, file, work, %error, "cannot replace a history file; retrying later");
        if task.is_urgent() {
            return self.urgent.failed(shard, file, error, now_ms);
        }
        self.postponed(task).add(kept, error.to_string(), self.downloads.outage_ms(now_ms), now_ms);
        false
    }
}

/// One round of maintenance on a shard.
struct Round<'a> {
    history: &'a History,
    router: &'a ShardRouter,
    shard: ShardId,
    now_ms: i64,
    /// A shard has one download at a time. It ends in the turn of the task that asked for it, so
    /// the next task is the first that can ask, and all of them come round.
    download: Download,
    writers: Arc<()>,
}

impl<'a> Round<'a> {
    fn begin(history: &'a History, router: &'a ShardRouter, shard: ShardId, now_ms: i64) -> Self {
        let Maintenance { downloads, writers, .. } = &history.maintenance;
        Self {
            history,
            router,
            shard,
            now_ms,
            download: downloads.take(shard),
            writers: writers.clone(),
        }
    }

    fn has_room(&self) -> bool {
        let writers = Arc::strong_count(&self.writers) as u64 - 1;
        self.router.local().has_room_for(writers * MOVE_BYTES_MAX)
    }

    /// Gives each kind of work a turn. Under heavy ingest there are always raw events to move, and
    /// after a deletion there may be thousands of files to rewrite.
    async fn run(mut self) -> bool {
        let Self { history, router, shard, now_ms, .. } = self;
        let mut is_busy = history.apply_own_retention(router, shard, now_ms).await;
        let has_moved_events =
            self.has_room() && history.offload_raw_events(router, shard, now_ms).await;
        is_busy |= has_moved_events;
        is_busy |= self.has_room() && history.relieve_memory(router, shard, now_ms).await;
        for task in
            [Task::RemoveErasedEvents, Task::RemoveReplacedWindows, Task::RemoveExpiredMetrics]
        {
            is_busy |= self.offer(task, true).await;
        }
        let mut may_tidy = history.maintenance.are_merges_overdue(shard) || !is_busy;
        is_busy |= self.offer(Task::RemoveExpiredEvents, may_tidy || !has_moved_events).await;
        may_tidy &= history.may_merge();
        let mut is_turn = false;
        for task in [Task::RemoveExpiredDays, Task::MergeWindows, Task::MergeEvents] {
            // Merging only the local files is second best, so it is left for an outage.
            let is_outage = history.maintenance.downloads.outage_ms(now_ms).is_some();
            is_turn = may_tidy && (is_outage || matches!(self.download, Download::None));
            is_busy |= self.offer(task, is_turn).await;
        }
        if is_turn {
            history.maintenance.busy_rounds.lock().remove(&shard);
        }
        is_busy
    }

    /// Runs a task if it is its turn, or its files have arrived. Returns whether to go on at once.
    async fn offer(&mut self, task: Task, is_turn: bool) -> bool {
        if let Download::Failed { task: owner, goes_on } = self.download
            && owner == task
        {
            self.download = Download::None;
            return goes_on;
        }
        let Self { history, router, shard, now_ms, .. } = *self;
        let (maintenance, arrived) = (&history.maintenance, self.download.take_for(task));
        let is_due = is_turn && !maintenance.is_paused(shard, Check::Task(task), now_ms);
        if !((is_due || arrived.is_some()) && task.is_supported(router) && self.has_room()) {
            return false;
        }
        let may_download = arrived.is_none() && matches!(self.download, Download::None);
        let (downloaded, postponed) =
            (arrived.unwrap_or_default().into(), maintenance.postponed(task));
        let turn = Turn { history, router, shard, now_ms, may_download, downloaded, postponed };
        let did = match task {
            Task::RemoveErasedEvents => rewrite_events::remove_erased(&turn).await,
            Task::RemoveExpiredEvents => rewrite_events::remove_expired(&turn).await,
            Task::RemoveReplacedWindows => rewrite_windows::remove_replaced(&turn).await,
            Task::RemoveExpiredMetrics => rewrite_windows::remove_expired_metrics(&turn).await,
            Task::RemoveExpiredDays => rewrite_windows::remove_expired_days(&turn).await,
            Task::MergeWindows => merge::windows(&turn).await,
            Task::MergeEvents => merge::events(&turn).await,
        };
        match did {
            Ok(did) => {
                let can_wait = !task.is_urgent() && task != Task::RemoveExpiredEvents;
                if !did && can_wait && may_download {
                    maintenance.pause(shard, Check::Task(task), now_ms);
                }
                did
            }
            Err(Stopped::Needs(files)) => {
                self.download = maintenance.downloads.request(shard, task, files);
                false
            }
            Err(Stopped::Failed(kept, error)) => {
                maintenance.failed(shard, task, &kept, &error, now_ms)
            }
        }
    }
}

impl History {
    /// Does a round of maintenance on a shard. Returns whether there may be more to do at once.
    pub(super) async fn maintain(&self, router: &ShardRouter, shard: ShardId, now_ms: i64) -> bool {
        let _moves = self.lock_moves(shard).await;
        let round = Round::begin(self, router, shard, now_ms);
        // Nodes running older versions cannot apply history log entries, and would stop at them.
        if !router.knows_history() || !router.local().has_room_for(0) {
            return false;
        }
        // Deletion comes before all that can be paused or needs room: the disk budget waits for it.
        let evicted = router.agreed().state().evicted;
        let raw_ms = router.agreed().state().evicted_raw_ms.filter(|_| router.knows_raw());
        let is_repairing = self.is_repairing();
        let deleting = move |state: &ShardState| {
            let left_by_a_repair = state.dropping_staged().filter(|_| !is_repairing);
            left_by_a_repair
                .or_else(|| state.evicting(&evicted))
                .or_else(|| state.evicting_raw(raw_ms?))
        };
        if let Some(Some(entry)) = look(router, shard, deleting).await {
            return apply(router, shard, &entry, &[]).await;
        }
        if !round.has_room() {
            // This writes no file, and is how an operator makes room.
            return self.apply_own_retention(router, shard, now_ms).await;
        }
        round.run().await
    }

    /// Tells a shard of exceptions to the retention, and has the windows of such metrics expire.
    /// Returns whether there was anything to do.
    async fn apply_own_retention(&self, router: &ShardRouter, shard: ShardId, now_ms: i64) -> bool {
        if !Task::RemoveExpiredMetrics.is_supported(router) || !router.has_current_settings() {
            return false;
        }
        let own = router.agreed().state().own_retention();
        // Without exceptions there is no pause, so that the first one takes effect soon.
        let is_due =
            !own.is_none() && !self.maintenance.is_paused(shard, Check::OwnRetention, now_ms);
        let entry = look(router, shard, move |state| {
            let expiring = || state.expiring(&|tenant, metric| own.of(tenant, metric));
            state.keeping_raw(&own).or_else(|| is_due.then(expiring)?)
        });
        if let Some(entry) = entry.await.flatten() {
            self.maintenance.resume(shard, Check::Task(Task::RemoveExpiredMetrics));
            return apply(router, shard, &entry, &[]).await;
        }
        if is_due {
            self.maintenance.pause(shard, Check::OwnRetention, now_ms);
        }
        false
    }

    /// Forgets the work on shards that others lead by now, and updates the warnings.
    pub(super) fn review_maintenance(&self, router: &ShardRouter) {
        let led: Vec<ShardStatus> = router.status().into_iter().filter(is_led).collect();
        let shards: Vec<ShardId> = led.iter().map(|status| ShardId(status.shard)).collect();
        self.maintenance.urgent.keep_only(&shards);
        self.maintenance.downloads.keep_only(&shards);
        self.maintenance.key_searches.keep_only(&shards);
        let waiting = led.iter().map(|status| status.history.files_to_rewrite()).sum();
        let has_room = waiting == 0 || router.local().has_room_for(MOVE_BYTES_MAX);
        let stuck = self.maintenance.urgent.warning(waiting, has_room);
        let warnings = [stuck, self.failed_moves(&shards), self.backlog(&led), self.excess(&led)];
        *self.maintenance.warnings.lock() = warnings.into_iter().flatten().collect();
    }

    /// Gives only one task a turn, and another after its download. Returns whether it did work
    /// or asked for files.
    #[cfg(all(test, feature = "lake"))]
    pub(super) async fn run_task(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        task: Task,
        now_ms: i64,
    ) -> bool {
        let turn =
            async |is_turn| Round::begin(self, router, shard, now_ms).offer(task, is_turn).await;
        let did = turn(true).await || self.maintenance.wants_download(shard);
        let _ = self.download(router, shard, now_ms).await;
        turn(false).await || did
    }
}
