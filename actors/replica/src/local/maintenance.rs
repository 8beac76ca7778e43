//! Periodic work for all shards of a node: runs their timers, and schedules snapshots so that the
//! log can be truncated.

mod carrier;
mod scheduler;

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::key::MetricKind;
use tallymesh_protocol::limits::SHARDS_MAX;
use tallymesh_storage::clock::Clock;
use tallymesh_storage::disk::Disk;
use tallymesh_storage::wal::{Pin, Wal};
use tallymesh_storage::windows::damaged_blocks_found;
use tallymesh_storage::{Obstacle, buffers};
use tallymesh_supervision::{Context, Supervisor};

use super::health::SAVE_FREE_BYTES_MIN;
use super::replicas::Replicas;
use super::{LocalOptions, disk_hangs_for};
use crate::log_space::LogSpaceLimiter;
use crate::shard::Shard;
use carrier::Carrier;
use scheduler::{CheckPace, LogUsage, SnapshotScheduler};

/// Freed buffers go back to the system once nobody has needed them for one such interval.
const RELEASE_INTERVAL: Duration = Duration::from_secs(5);

/// With less free disk space than this, shards propose no ticks. A tick is a log entry that only
/// advances time, and an entry that does not fit on the disk holds up the log.
pub(super) const TICK_FREE_BYTES_MIN: u64 = 4 << 20;

/// Free disk space, beyond the size of the log, that more snapshots at once than usual need.
const CATCH_UP_FREE_BYTES_MIN: u64 = 1 << 30;

/// Name of the actor in the supervision tree.
pub const SNAPSHOTS: &str = "snapshots";

pub fn start(
    shards: Replicas,
    wal: Wal,
    log_space: LogSpaceLimiter,
    options: LocalOptions,
    supervisor: &Supervisor,
) {
    supervisor.spawn(SNAPSHOTS, move |context| {
        let maintenance = Maintenance {
            shards: shards.clone(),
            set_aside: HashSet::new(),
            wal: wal.clone(),
            log_space: log_space.clone(),
            clock: options.clock.clone(),
            disk: options.disk.clone(),
            dir: options.data_dir.clone(),
            scheduler: SnapshotScheduler::new(options.log_bytes_max),
            carrier: Carrier::new(wal.clone(), options.blocking, options.log_bytes_max),
            pace: CheckPace::default(),
            log_is_full: false,
            disk_hangs: false,
            damaged_blocks: 0,
            warned: HashSet::new(),
        };
        maintenance.run(options.tick_interval, context)
    });
}

struct Maintenance {
    shards: Replicas,
    /// Stopped and closed shards, whose log entries do not count towards the limit.
    set_aside: HashSet<u16>,
    wal: Wal,
    log_space: LogSpaceLimiter,
    clock: Arc<dyn Clock>,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    scheduler: SnapshotScheduler,
    carrier: Carrier,
    pace: CheckPace,
    log_is_full: bool,
    disk_hangs: bool,
    /// The value of [`damaged_blocks_found`] for which all shards have been checked.
    damaged_blocks: u64,
    /// Metrics for which a warning about their cardinality budget was logged.
    warned: HashSet<(MetricKind, String, String)>,
}

impl Maintenance {
    async fn run(mut self, tick_interval: Duration, mut context: Context) {
        let mut last_tick = self.clock.monotonic();
        let mut last_release = last_tick;
        while context
            .pause(self.pace.interval().min(tick_interval.max(Duration::from_millis(1))))
            .await
        {
            let now = self.clock.monotonic();
            self.check_disk(now);
            self.stop_damaged_shards();
            if now.saturating_sub(last_tick) >= tick_interval {
                last_tick = now;
                if self.free_bytes() >= TICK_FREE_BYTES_MIN {
                    self.shards.running().iter().for_each(|shard| shard.on_timer());
                }
                self.warn_of_budgets();
            }
            if now.saturating_sub(last_release) >= RELEASE_INTERVAL {
                last_release = now;
                buffers::POOL.release_idle();
            }
            self.schedule_snapshots(now);
        }
    }

    /// Logs a warning, once per metric, when a metric exceeds its cardinality budget.
    fn warn_of_budgets(&mut self) {
        for metric in self.shards.running().iter().flat_map(|shard| shard.metrics_over_budget()) {
            if self.warned.insert((metric.kind, metric.tenant.clone(), metric.metric.clone())) {
                tracing::warn!(
                    metric = metric.metric,
                    keys = metric.keys,
                    other_events = metric.other_rows,
                    "cardinality budget exceeded: new keys are counted in `{OTHER}`; /v1/metrics \
                     shows the dimensions that use it up"
                );
            }
        }
    }

    fn check_disk(&mut self, now: Duration) {
        let hangs_for = disk_hangs_for(&self.wal, now);
        if std::mem::replace(&mut self.disk_hangs, hangs_for.is_some()) != hangs_for.is_some() {
            match hangs_for {
                // The log's writer has reported that.
                Some(_) if self.wal.obstacle().is_some() => {}
                Some(time) => tracing::error!(
                    seconds = time.as_secs(),
                    dir = %self.dir.display(),
                    "the disk hangs: a write of the log does not complete. Until it does, other \
                     nodes lead this node's shards"
                ),
                None => tracing::info!("the disk works again: this node can lead shards"),
            }
        }
    }

    /// Stops the replicas in whose windows a reader has found damage. A fleet then rebuilds them.
    fn stop_damaged_shards(&mut self) {
        let found = damaged_blocks_found();
        if found == self.damaged_blocks {
            return;
        }
        let mut has_seen_all = true;
        for Shard { parts, .. } in self.shards.running().iter().map(Arc::as_ref) {
            // A shard whose disk hangs must not hold up the others.
            let sources = parts.state.try_read().map(|applied| applied.state.window_sources());
            has_seen_all &= sources.is_some();
            if let Some(sources) = sources
                && let Err(damage) = sources.check_known_damage()
            {
                if sources.has_changed() {
                    parts.stop.set_damaged(&damage);
                } else {
                    // The restart reads all its blocks, which shows whether the fault has passed.
                    parts.stop.set_temporary(&damage);
                }
                // An idle Raft group only ends when something fails.
                parts.replica.trigger_snapshot();
            }
        }
        if has_seen_all {
            self.damaged_blocks = found;
        }
    }

    /// The free space of the disk. It is taken to be ample if it cannot be determined.
    fn free_bytes(&self) -> u64 {
        self.disk.space(&self.dir).map_or(u64::MAX, |space| space.free_bytes)
    }

    /// Deals with the shards that hold back the log although a snapshot would not help.
    fn unpin(&mut self, pins: &[Pin], running: &[Arc<Shard>]) {
        // The metadata group has a higher number, and looks after itself.
        for pin in pins.iter().filter(|pin| usize::from(pin.group) < SHARDS_MAX) {
            let Some(shard) = running.iter().find(|shard| shard.parts.id.0 == pin.group) else {
                // Its replica has moved away before the last start.
                self.set_aside.insert(pin.group);
                self.wal.set_aside(pin.group);
                continue;
            };
            let status = shard.parts.replica.status();
            if status.applied_index <= status.snapshot_index {
                shard.parts.snapshots.release_log();
            }
        }
    }

    fn schedule_snapshots(&mut self, now: Duration) {
        let (stopped, running): (Vec<_>, Vec<_>) =
            self.shards.running().into_iter().partition(|shard| shard.parts.stop.get().is_some());
        for shard in stopped {
            // This is repeated on every check, because the shard may have been reopened and stopped
            // again in between.
            self.set_aside.insert(shard.parts.id.0);
            self.wal.set_aside(shard.parts.id.0);
        }
        for shard in &running {
            // The shard was reopened.
            if self.set_aside.remove(&shard.parts.id.0) {
                self.wal.take_up(shard.parts.id.0);
            }
        }
        let pins = self.wal.pinned_by();
        self.unpin(&pins, &running);
        let stats = self.wal.stats();
        let free_bytes = self.free_bytes();
        let applied =
            running.iter().map(|s| (s.parts.id.0, s.parts.replica.status().applied_index));
        self.carrier.check(now, &stats.groups, &applied.collect(), free_bytes);
        let has_room = free_bytes >= SAVE_FREE_BYTES_MIN;
        let usage_of = |shard: &Arc<Shard>| {
            let status = shard.parts.replica.status();
            let live_bytes = stats
                .groups
                .iter()
                .find(|g| g.group == shard.parts.id.0)
                .map_or(0, |g| g.live_bytes);
            // On a full disk, each attempt takes space from the log.
            let obstacle = shard.parts.snapshots.obstacle();
            let is_owed = obstacle.is_some_and(|(obstacle, _)| obstacle != Obstacle::DiskFull);
            let pins_oldest = pins.iter().any(|p| p.group == shard.parts.id.0);
            LogUsage {
                shard: shard.parts.id,
                live_bytes,
                is_behind: status.applied_index > status.snapshot_index,
                is_due_soon: has_room && (pins_oldest || shard.has_unsaved_changes()),
                is_due: has_room && (is_owed || shard.makes_room() || shard.has_replaced_files()),
                is_deferred: shard.parts.snapshots.is_deferred(),
                snapshot_index: status.snapshot_index,
                pins_oldest,
            }
        };
        let usages: Vec<LogUsage> = running
            .iter()
            .filter(|shard| shard.parts.snapshots.is_worth_trying())
            .map(usage_of)
            .collect();
        self.scheduler.is_disk_tight = free_bytes < CATCH_UP_FREE_BYTES_MIN + stats.held_bytes;
        for id in self.scheduler.plan(now, stats.held_bytes, &usages) {
            if let Some(shard) = running.iter().find(|s| s.parts.id == id) {
                shard.parts.replica.trigger_snapshot();
            }
        }
        self.pace.note(stats.written_bytes, self.scheduler.is_urgent(stats.held_bytes));
        let is_full = self.log_space.is_full();
        if std::mem::replace(&mut self.log_is_full, is_full) != is_full {
            let (disk_bytes, held_bytes) = (stats.disk_bytes, stats.held_bytes);
            match is_full {
                true => tracing::warn!(
                    disk_bytes,
                    held_bytes,
                    "the log is full: appends are refused until snapshots have caught up"
                ),
                false => tracing::info!(
                    disk_bytes,
                    held_bytes,
                    "the log has space again: appends are accepted"
                ),
            }
        }
    }
}
