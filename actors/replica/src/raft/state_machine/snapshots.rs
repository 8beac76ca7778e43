//! The newest durable snapshot of a replica, and what keeps the next one from being written.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tallymesh_storage::clock::Clock;
use tallymesh_storage::files::ShardFiles;
use tallymesh_storage::shard::{ShardOptions, ShardState};
use tallymesh_storage::{Obstacle, StorageError};
use tokio::sync::{Notify, watch};

use super::OpenState;
use super::daily_checksum::DailyChecksum;
use crate::raft::{Blocking, LogEnd, ShardSnapshot, Snapshot, SnapshotPosition, StopReason};

/// Tells whether all members of the cluster read a log format at the moment.
pub type AllRead = Arc<dyn Fn(u16) -> bool + Send + Sync>;

/// Statistics of the newest durable snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotGauges {
    /// Size of the manifest and of the new files. The snapshot also refers to files of earlier
    /// ones.
    pub written_bytes: u64,
    pub finished_wall_ms: Option<i64>,
    /// Events counted up to this snapshot.
    pub events: u64,
    /// The numbers of windows deleted for lack of space and of expired raw events, as counted at
    /// the time of this snapshot. The snapshot no longer includes that data.
    pub evicted: u64,
    pub raw_expired: u64,
    /// The number of replaced files, as counted at the time of this snapshot.
    pub replaced: u64,
}

impl SnapshotGauges {
    /// Statistics for a snapshot of this state.
    pub(super) fn of(state: &ShardState) -> Self {
        let (evicted, raw_expired) = (state.makes_room(), state.raw_expired());
        Self {
            events: state.counters().events,
            evicted,
            raw_expired,
            replaced: state.replaced(),
            ..Self::default()
        }
    }
}

/// The snapshots of a replica. Shared by the state machine and openraft's snapshot builders.
pub struct Snapshots {
    pub(super) files: ShardFiles,
    pub(super) options: ShardOptions,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) blocking: Blocking,
    pub(super) stop: StopReason,
    durable: watch::Sender<Option<u64>>,
    /// See [`Self::release_log`].
    released: Mutex<Option<u64>>,
    purge_due: Notify,
    pub(super) current: Mutex<Option<Snapshot>>,
    gauges: Mutex<SnapshotGauges>,
    /// Set from a failed snapshot until the next one that succeeds.
    postponed: Mutex<Option<Postponed>>,
    /// Whether the replica is open; once it is closed, its directory must not be changed. Locked
    /// while a snapshot is built or installed, so that an older one never replaces a newer one.
    pub(super) is_open: tokio::sync::Mutex<bool>,
    pub(super) daily_checksum: DailyChecksum,
    /// Shared with each [`Deferral`].
    deferrals: Arc<()>,
    /// Without it, snapshots are written so that older builds can read them.
    pub(super) all_read: OnceLock<AllRead>,
}

/// See [`Snapshots::defer`].
pub struct Deferral {
    _shared: Arc<()>,
}

/// A snapshot could not be written. The replica continues, and its log is kept.
struct Postponed {
    obstacle: Obstacle,
    why: String,
    /// Free space after the incomplete snapshot was deleted.
    free_bytes: u64,
    /// Monotonic time of the attempt.
    at: Duration,
}

/// After this time, another snapshot is tried even without more free space, because it may be
/// smaller by now.
const RETRY_FULL_AFTER: Duration = Duration::from_secs(600);
/// Pause after any other obstacle. Only trying shows whether it is gone.
const RETRY_AFTER: Duration = Duration::from_secs(2);

impl Snapshots {
    /// `saved` is the position of the snapshot on disk, if there is one.
    pub(super) fn open(
        open: OpenState,
        saved: Option<&SnapshotPosition>,
        gauges: SnapshotGauges,
    ) -> Result<Self, StorageError> {
        let OpenState { files, options, clock, blocking, stop, durable } = open;
        let mut current = None;
        if let Some(position) = saved {
            durable.send_replace(position.last_log_id.map(|id| id.index));
            let manifest = files.read_manifest()?.unwrap_or_default();
            current = Some(ShardSnapshot::describe(position, manifest));
        }
        Ok(Self {
            files,
            options,
            clock,
            blocking,
            stop,
            durable,
            released: Mutex::default(),
            purge_due: Notify::new(),
            current: Mutex::new(current),
            gauges: Mutex::new(gauges),
            postponed: Mutex::default(),
            is_open: tokio::sync::Mutex::new(true),
            daily_checksum: DailyChecksum::default(),
            deferrals: Arc::default(),
            all_read: OnceLock::new(),
        })
    }

    /// Makes a durable snapshot the current one. The log entries that it covers may now be deleted.
    pub(super) fn publish(
        &self,
        position: &SnapshotPosition,
        manifest: Bytes,
        gauges: SnapshotGauges,
    ) -> Snapshot {
        let snapshot = ShardSnapshot::describe(position, manifest);
        *self.current.lock() = Some(snapshot.clone());
        *self.postponed.lock() = None;
        *self.gauges.lock() =
            SnapshotGauges { finished_wall_ms: Some(self.clock.wall_ms()), ..gauges };
        self.durable.send_replace(position.last_log_id.map(|id| id.index));
        self.purge_due.notify_one();
        snapshot
    }

    /// What has kept the last snapshot from being written, with the error for operators.
    pub fn obstacle(&self) -> Option<(Obstacle, String)> {
        self.postponed.lock().as_ref().map(|last| (last.obstacle, last.why.clone()))
    }

    /// Whether another snapshot is worth trying. A snapshot that does not fit takes up space that
    /// the log needs while it is being written.
    pub fn is_worth_trying(&self) -> bool {
        let postponed = self.postponed.lock();
        let Some(Postponed { obstacle, free_bytes, at, .. }) = &*postponed else { return true };
        let waited = self.clock.monotonic().saturating_sub(*at);
        if *obstacle != Obstacle::DiskFull {
            return waited >= RETRY_AFTER;
        }
        self.files.free_bytes().is_none_or(|free| free > *free_bytes) || waited >= RETRY_FULL_AFTER
    }

    /// Records a failed snapshot. Logs the error the first time.
    pub(super) fn postpone(&self, obstacle: Obstacle, error: &StorageError) {
        let (why, free_bytes) = (error.to_string(), self.files.free_bytes().unwrap_or_default());
        let postponed = Postponed { obstacle, why, free_bytes, at: self.clock.monotonic() };
        if self.postponed.lock().replace(postponed).is_none() {
            tracing::error!(
                shard = %self.stop.shard(),
                %error,
                free_bytes,
                "a snapshot is postponed, and the shard keeps its log, because {obstacle}"
            );
        }
    }

    /// The newest durable snapshot, or an empty one.
    pub(super) fn newest(&self) -> Snapshot {
        self.current
            .lock()
            .clone()
            .unwrap_or_else(|| ShardSnapshot::describe(&SnapshotPosition::default(), Bytes::new()))
    }

    /// Until the result is dropped, snapshots are only scheduled when the log is over its limit.
    /// The log then still fits another replica's snapshot when that has arrived.
    pub fn defer(&self) -> Deferral {
        Deferral { _shared: self.deferrals.clone() }
    }

    /// Lets snapshots use the newer formats while all members read them. Call it once.
    pub fn follow_formats(&self, all_read: AllRead) {
        self.all_read.get_or_init(|| all_read);
    }

    pub fn is_deferred(&self) -> bool {
        Arc::strong_count(&self.deferrals) > 1
    }

    pub fn gauges(&self) -> SnapshotGauges {
        *self.gauges.lock()
    }

    /// Index of the last entry in the newest durable snapshot.
    pub(crate) fn current_index(&self) -> Option<u64> {
        self.current
            .lock()
            .as_ref()
            .and_then(|snapshot| snapshot.meta.last_log_id)
            .map(|id| id.index)
    }

    /// Lets the log be purged up to the end of the newest snapshot. Usually a few entries stay.
    pub(crate) fn release_log(&self) {
        let current = self.current_index();
        if std::mem::replace(&mut *self.released.lock(), current) != current {
            self.purge_due.notify_one();
        }
    }

    /// The last entry that [`Self::release_log`] has released.
    pub(crate) fn released_index(&self) -> Option<u64> {
        *self.released.lock()
    }

    /// Waits until a snapshot has become durable or the log was released, since the last call. For
    /// one caller only.
    pub(crate) async fn purge_due(&self) {
        self.purge_due.notified().await;
    }

    /// The files of the snapshots, for sending them and for receiving those of other replicas.
    pub fn files(&self) -> &ShardFiles {
        &self.files
    }

    /// The options for opening a state.
    pub fn options(&self) -> ShardOptions {
        self.options
    }

    /// The manifest of the newest durable snapshot.
    pub fn manifest(&self) -> Option<Bytes> {
        self.current.lock().as_ref().map(|snapshot| snapshot.snapshot.manifest.clone())
    }

    pub fn daily_checksum(&self) -> &DailyChecksum {
        &self.daily_checksum
    }

    /// Checks that this replica's log can continue after another replica's snapshot.
    ///
    /// # Errors
    /// Fails with the reason if the log cannot continue there.
    pub fn check_follows(&self, manifest: &[u8], log: &LogEnd) -> Result<(), String> {
        let checked = ShardState::log_meta_of(&self.files, manifest)
            .and_then(|position| check_position(&position, log));
        checked.map_err(|e| e.to_string())
    }

    /// Replaces the snapshot of a closed replica with another replica's. When the replica is opened
    /// again, it continues with its own log; see [`ShardState::replace_saved`].
    ///
    /// # Errors
    /// On failure, returns the reason and changes nothing.
    pub async fn replace(&self, manifest: Bytes, log: LogEnd) -> Result<(), String> {
        let (files, options) = (self.files.clone(), self.options);
        let fits = move |position: &[u8]| check_position(position, &log);
        let replaced = self
            .blocking
            .run(move || ShardState::replace_saved(&files, &manifest, options, fits))
            .await?;
        replaced.map_err(|e| e.to_string())
    }

    /// Wakes a purge that waits for a snapshot, so that it notices that the replica has stopped.
    /// Otherwise it would block openraft's core, and with it the shutdown.
    pub(super) fn wake_purge(&self) {
        self.durable.send_modify(|_| ());
    }

    /// Writes the files again that another program has deleted. Returns
    /// [`ShardFiles::put_back_count`].
    pub async fn put_back_deleted(&self) -> Option<u64> {
        let files = self.files.put_back_count().map(|_| self.files.clone())?;
        // A panic has been logged.
        let _ = self.blocking.run(move || files.put_back_deleted()).await;
        self.files.put_back_count()
    }

    /// Waits until the current snapshot is written, and prevents further ones.
    pub async fn close(&self) {
        *self.is_open.lock().await = false;
        self.files.unpin_all();
        if let Some(files) = self.files.put_back_count().map(|_| self.files.clone()) {
            let _ = self.blocking.run(move || files.stop_guarding()).await;
        }
    }
}

fn check_position(position: &[u8], log: &LogEnd) -> Result<(), StorageError> {
    match SnapshotPosition::decode(position)?.last_log_id {
        Some(last) => log.check_follows(last),
        None => Err(StorageError::Invalid("the snapshot includes no log entry".to_owned())),
    }
}
