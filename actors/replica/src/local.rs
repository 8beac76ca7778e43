//! All shard replicas on this node, and the log that they share.
//!
//! This module knows nothing about other nodes. Callers pass in what a shard has to know about the
//! rest of the cluster ([`ClusterContext`]). A caller that opens a replica of a larger Raft group
//! provides the connection to the other members ([`ReplicaContext`]).

mod actors;
mod append;
mod cluster_context;
pub mod damage;
mod health;
mod history;
mod lifecycle;
pub mod log_writer;
mod maintenance;
mod open;
mod problems;
pub mod read;
pub mod replicas;
mod time;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::StorageError;
use tallymesh_storage::clock::Clock;
use tallymesh_storage::disk::Disk;
use tallymesh_storage::guards::{Guards, TopFiles};
use tallymesh_storage::wal::{Wal, WalStats};
use tallymesh_supervision::Supervisor;
use tokio::sync::Semaphore;

pub use actors::SHARDS;
pub use cluster_context::ClusterContext;
pub use health::{SAVE_FREE_BYTES_MIN, disk_hangs_for, log_waits};
pub use history::{HistoryReader, HistoryStatus, OtherCopies, Unread, lacks_file, loaded};
pub use lifecycle::rebuild::Rebuild;
pub use lifecycle::salvage::{SalvagedLog, SalvagedShard};
pub use lifecycle::{RemovedReplicas, save_now};
pub use open::{ReplicaContext, log_dir};
pub use problems::{timed_out, unavailable};

use crate::log_space::LogSpaceLimiter;
use crate::raft::{Blocking, CatchUpLimits};
use crate::shard::Shard;
use crate::status::{ReplicaReport, ShardStatus};
use history::rounds::NodeRoom;
use log_writer::LogWriter;
use read::journeys::row_cache::RowCache;
use replicas::{Member, Replicas, Slot};

/// Maximum wait at shutdown for queued batches to become durable.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(20);
/// How often that wait checks whether a shard still has a majority.
const DRAIN_CHECK_EVERY: Duration = Duration::from_millis(500);
/// At a clean shutdown, a shard with more than this many bytes of log writes a snapshot, so that
/// the next start does not have to replay the log.
const END_SNAPSHOT_LOG_BYTES_MIN: u64 = 1 << 20;
/// After this time, shutdown starts no further snapshots.
const END_SNAPSHOTS_TIME_MAX: Duration = Duration::from_secs(2);

/// Settings for opening replicas.
#[derive(Clone)]
pub struct LocalOptions {
    pub disk: Arc<dyn Disk>,
    pub clock: Arc<dyn Clock>,
    pub blocking: Blocking,
    pub data_dir: PathBuf,
    /// Number of shards of the cluster.
    pub shards: u16,
    /// Size of one log file, in bytes.
    pub log_segment_bytes: u64,
    /// Memory for recent log entries, in bytes.
    pub log_cache_bytes_max: usize,
    /// Size of the shared log on disk, in bytes, at which the shards that keep it from being
    /// truncated write snapshots.
    pub log_bytes_max: u64,
    pub catch_up: CatchUpLimits,
    /// Memory for deduplication entries, over all shards, in bytes.
    pub dedup_memory_bytes: u64,
    /// Maximum size of the batches that wait for the log of one shard, in bytes. Further batches
    /// are refused.
    pub shard_queue_bytes_max: usize,
    /// How often shards check for expired deadlines, and whether they need a tick (an entry that
    /// only advances their time).
    pub tick_interval: Duration,
    /// Memory limit for the event rows that funnels and similar queries use, over all shards, in
    /// bytes.
    pub journey_bytes_max: u64,
}

/// Handle to the shards of this node. Clones refer to the same ones.
#[derive(Clone)]
pub struct LocalShards {
    inner: Arc<Inner>,
}

struct Inner {
    options: LocalOptions,
    log: Wal,
    guards: Option<Arc<Guards>>,
    top_files: Arc<TopFiles>,
    replicas: Replicas,
    log_space: LogSpaceLimiter,
    /// Set when shutdown begins. From then on appends are refused.
    closing: AtomicBool,
    /// Limits how many threads work on queries at the same time.
    query_permits: Arc<Semaphore>,
    /// Number of threads that one query is spread over.
    query_threads: usize,
    /// Limits the history files that queries fetch and read at the same time.
    room: NodeRoom,
    rows: RowCache,
    /// Opens files with windows that are no longer in memory. It is set after the start, because
    /// opening its store requires the cluster id, which a new node only gets by joining the cluster
    /// with these shards.
    history: OnceLock<Arc<dyn HistoryReader>>,
    removed: Mutex<RemovedReplicas>,
    /// Locked while replicas are opened or closed.
    replicas_lock: tokio::sync::Mutex<()>,
}

/// Waits until a shard has written its queued batches, or cannot. The last node of a fleet that is
/// stopped as a whole would otherwise wait in vain.
async fn drain(shard: &Shard, has_majority: &(dyn Fn(ShardId) -> bool + Sync)) {
    let mut drained = std::pin::pin!(shard.drained());
    while tokio::time::timeout(DRAIN_CHECK_EVERY, &mut drained).await.is_err() {
        if !has_majority(shard.parts.id) {
            tracing::warn!(
                shard = %shard.parts.id,
                "shutdown: no majority for queued batches; their clients got no acknowledgement"
            );
            return;
        }
    }
}

impl LocalShards {
    /// Opens the log, but no replica yet. The returned [`LogWriter`] writes the log until it is
    /// dropped.
    ///
    /// # Errors
    /// Fails on a disk error, or if the log cannot be read.
    pub fn open(
        options: LocalOptions,
        supervisor: &Supervisor,
    ) -> Result<(Self, LogWriter), StorageError> {
        let writer = open::open_log(&options, supervisor)?;
        let (log, replicas) = (writer.wal.clone(), Replicas::new(options.shards));
        let guards = Guards::new(options.disk.clone(), options.clock.clone(), &options.data_dir);
        guards.iter().for_each(|guards| log.guard_with(guards));
        let log_space = LogSpaceLimiter::new(log.clone(), options.log_bytes_max);
        maintenance::start(
            replicas.clone(),
            log.clone(),
            log_space.clone(),
            options.clone(),
            supervisor,
        );
        let query_threads = std::thread::available_parallelism().map_or(2, usize::from);
        let inner = Inner {
            log,
            top_files: TopFiles::new(options.disk.clone(), &options.data_dir, guards.as_ref()),
            guards,
            replicas,
            log_space,
            closing: AtomicBool::new(false),
            query_permits: Arc::new(Semaphore::new(query_threads * read::QUERIES_PER_THREAD)),
            query_threads,
            room: NodeRoom::new(query_threads),
            rows: RowCache::new(options.journey_bytes_max),
            history: OnceLock::new(),
            removed: Mutex::default(),
            replicas_lock: tokio::sync::Mutex::default(),
            options,
        };
        Ok((Self { inner: Arc::new(inner) }, writer))
    }

    pub fn options(&self) -> &LocalOptions {
        &self.inner.options
    }

    /// Number of shards of the cluster.
    pub fn count(&self) -> u16 {
        self.inner.options.shards
    }

    /// The log that all shards of this node share.
    pub fn log(&self) -> &Wal {
        &self.inner.log
    }

    /// What keeps deleted files of the data directory from being lost. `None` on a simulated disk.
    pub fn guards(&self) -> Option<&Arc<Guards>> {
        self.inner.guards.as_ref()
    }

    /// The small files at the top of the data directory.
    pub fn top_files(&self) -> &Arc<TopFiles> {
        &self.inner.top_files
    }

    /// Returns the semaphore that limits how many threads work on queries at the same time.
    pub fn query_permits(&self) -> &Arc<Semaphore> {
        &self.inner.query_permits
    }

    pub fn log_stats(&self) -> WalStats {
        self.inner.log.stats()
    }

    /// Returns the state of every shard of the cluster on this node.
    pub fn slots(&self) -> Vec<Slot> {
        self.inner.replicas.all()
    }

    pub fn slot(&self, shard: ShardId) -> Option<Slot> {
        self.inner.replicas.get(shard)
    }

    pub fn running(&self) -> Vec<Arc<Shard>> {
        self.inner.replicas.running()
    }

    pub fn shard(&self, shard: ShardId) -> Option<Arc<Shard>> {
        self.inner.replicas.shard(shard)
    }

    /// The Raft group membership of the replica on this node. `None` on a single node.
    pub fn member(&self, shard: ShardId) -> Option<Arc<Member>> {
        self.inner.replicas.member(shard)
    }

    /// Returns the replicas on this node whose Raft groups have members on other nodes.
    pub fn members(&self) -> Vec<(ShardId, Arc<Member>)> {
        self.inner.replicas.members()
    }

    /// Returns the shards with a replica on this node, and for each whether this node leads it.
    pub fn copies(&self) -> Vec<(ShardId, bool)> {
        let copy = |slot: Slot| {
            Some((
                slot.stop()?.shard(),
                slot.running().is_some_and(|shard| shard.parts.replica.status().is_leader),
            ))
        };
        self.slots().into_iter().filter_map(copy).collect()
    }

    /// Status of every shard, in order. `leader_of` returns the leader of a shard without a replica
    /// here. Never blocks: if a shard is applying an entry, its previous figures are used.
    pub fn status(&self, leader_of: impl Fn(ShardId) -> Option<u64>) -> Vec<ShardStatus> {
        let status = |slot: &Slot| match slot {
            Slot::Stopped(stop) => ShardStatus::from(stop),
            Slot::Running(replica) => ShardStatus::from(&*replica.shard),
            Slot::Elsewhere { shard } => ShardStatus {
                shard: shard.0,
                leader: leader_of(*shard),
                watermark_ms: i64::MIN,
                ..ShardStatus::default()
            },
        };
        let mut shards: Vec<ShardStatus> = self.slots().iter().map(status).collect();
        // A shard only notices a failed log at its next write. Until then it would look healthy.
        if let Some(reason) = self.log_stats().poisoned {
            shards.iter_mut().for_each(|shard| {
                shard.stopped.get_or_insert_with(|| format!("the log stopped: {reason}"));
            });
        }
        shards
    }

    /// Status and checksum of the replicas on this node, for comparison with other nodes.
    pub async fn reports(&self) -> Vec<ReplicaReport> {
        let running = self.running();
        let poisoned = self.log_stats().poisoned.map(|why| format!("the log stopped: {why}"));
        let closed = |slot: Slot| match slot {
            Slot::Stopped(stop) => {
                Some(ReplicaReport { status: ShardStatus::from(&stop), checksum: None })
            }
            Slot::Running(_) | Slot::Elsewhere { .. } => None,
        };
        let closed: Vec<ReplicaReport> = self.slots().into_iter().filter_map(closed).collect();
        let report = move || {
            let of = |shard: &Arc<Shard>| {
                // The checksum is computed outside the lock, and belongs to the index that it was
                // taken at.
                let save = shard.parts.state.read().state.save_plan();
                let (checksum, applied) = (save.checksum(), save.applied_index());
                let mut status =
                    ShardStatus { applied_index: applied, ..ShardStatus::from(&**shard) };
                status.stopped = status.stopped.or_else(|| poisoned.clone());
                ReplicaReport { status, checksum: Some(checksum) }
            };
            running.iter().map(of).chain(closed).collect()
        };
        self.inner.options.blocking.run(report).await.unwrap_or_default()
    }

    /// Refuses all appends from now on.
    pub fn refuse_appends(&self) {
        self.inner.closing.store(true, Ordering::Release);
    }

    pub fn is_closing(&self) -> bool {
        self.inner.closing.load(Ordering::Acquire)
    }

    /// Makes every shard fail its queued batches, without waiting.
    pub fn stop(&self) {
        self.running().iter().for_each(|shard| shard.stop());
    }

    /// Completes queued batches, writes snapshots where that is quick, and closes every replica.
    /// The log stays open, because the metadata group still writes to it.
    pub async fn shutdown(
        &self,
        supervisor: &Supervisor,
        has_majority: &(dyn Fn(ShardId) -> bool + Sync),
    ) {
        let running = self.running();
        let drained = join_all(running.iter().map(|shard| drain(shard, has_majority)));
        if tokio::time::timeout(DRAIN_TIME_MAX, drained).await.is_err() {
            tracing::warn!(
                "shutdown: queued batches were not written in time; their clients got no \
                 acknowledgement"
            );
        }
        supervisor.stop_actor(maintenance::SNAPSHOTS).await;
        self.write_last_snapshots(&running).await;
        for shard in &running {
            shard.stop();
        }
        join_all(running.iter().map(|shard| shard.parts.replica.shutdown())).await;
    }

    /// Writes snapshots one after the other until time runs out, starting with the shard that takes
    /// up the most space in the log.
    async fn write_last_snapshots(&self, running: &[Arc<Shard>]) {
        let clock = &self.inner.options.clock;
        let (began, stats) = (clock.monotonic(), self.log_stats());
        let live_bytes = |shard: &Shard| {
            stats.groups.iter().find(|g| g.group == shard.parts.id.0).map_or(0, |g| g.live_bytes)
        };
        let mut behind: Vec<&Arc<Shard>> =
            running.iter().filter(|s| live_bytes(s) >= END_SNAPSHOT_LOG_BYTES_MIN).collect();
        behind.sort_by_key(|s| u64::MAX - live_bytes(s));
        for shard in behind {
            let left =
                END_SNAPSHOTS_TIME_MAX.saturating_sub(clock.monotonic().saturating_sub(began));
            if left.is_zero() {
                return;
            }
            shard.parts.replica.trigger_snapshot();
            // If the snapshot takes longer, the replica's shutdown waits for it.
            let _ = tokio::time::timeout(left, shard.parts.replica.wait_for_snapshot()).await;
        }
    }
}
