//! The state machine of a Raft group: a shard's state, the position in the log, and snapshots.

mod daily_checksum;

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use openraft::storage::RaftStateMachine;
use openraft::{
    Entry, EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot, SnapshotMeta, StorageIOError,
};
use parking_lot::{Mutex, RwLock};
use tallymesh_protocol::log_format::FORMAT_LISTS;
use tallymesh_storage::clock::Clock;
use tallymesh_storage::files::ShardFiles;
use tallymesh_storage::shard::{ApplyError, ShardOptions, ShardState};
use tallymesh_storage::{Obstacle, StorageError, fail_point};
use tokio::sync::{Notify, watch};

use super::blocking::Blocking;
use super::log::end::LogEnd;
use super::runtime::{self, ChangedBy, StateChange};
use super::{LogId, Membership, Peer, RaftStorageError, ShardRaft, SnapshotPosition, StopReason};
use crate::append::AppendError;
use crate::replicator::Committed;
use daily_checksum::DailyChecksum;

/// A shard's state, with its position in the log.
pub struct AppliedState {
    pub state: ShardState,
    pub last_log_id: Option<LogId>,
    pub membership: Membership,
}

pub type SharedState = Arc<RwLock<AppliedState>>;

/// Tells whether all members of the cluster read a log format at the moment.
pub type AllRead = Arc<dyn Fn(u16) -> bool + Send + Sync>;

/// A snapshot as Raft transfers it: only the manifest. The files that it names are fetched
/// separately, and are in the receiver's directory before the snapshot is installed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardSnapshot {
    pub manifest: Bytes,
}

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
    fn of(state: &ShardState) -> Self {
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
    files: ShardFiles,
    options: ShardOptions,
    clock: Arc<dyn Clock>,
    blocking: Blocking,
    stop: StopReason,
    durable: watch::Sender<Option<u64>>,
    published: Notify,
    current: Mutex<Option<Snapshot<ShardRaft>>>,
    gauges: Mutex<SnapshotGauges>,
    /// Set from a failed snapshot until the next one that succeeds.
    postponed: Mutex<Option<Postponed>>,
    /// Whether the replica is open; once it is closed, its directory must not be changed. Locked
    /// while a snapshot is built or installed, so that an older one never replaces a newer one.
    is_open: tokio::sync::Mutex<bool>,
    daily_checksum: DailyChecksum,
    /// Shared with each [`Deferral`].
    deferrals: Arc<()>,
    /// Without it, snapshots are written so that older builds can read them.
    all_read: OnceLock<AllRead>,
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

    /// Handles a failed snapshot by returning the previous one, which stays the newest. Logs the
    /// error the first time.
    fn postpone(&self, obstacle: Obstacle, error: &StorageError) -> Snapshot<ShardRaft> {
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
        self.current
            .lock()
            .clone()
            .unwrap_or_else(|| describe(&SnapshotPosition::default(), ShardSnapshot::default()))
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
    pub(super) fn current_index(&self) -> Option<u64> {
        self.current
            .lock()
            .as_ref()
            .and_then(|snapshot| snapshot.meta.last_log_id)
            .map(|id| id.index)
    }

    /// Waits until a snapshot has become durable since the last call. For one caller only.
    pub(super) async fn published(&self) {
        self.published.notified().await;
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
    fn wake_purge(&self) {
        self.durable.send_modify(|_| ());
    }

    /// Waits until the current snapshot is written, and prevents further ones.
    pub async fn close(&self) {
        *self.is_open.lock().await = false;
        self.files.unpin_all();
    }
}

fn check_position(position: &[u8], log: &LogEnd) -> Result<(), StorageError> {
    match SnapshotPosition::decode(position)?.last_log_id {
        Some(last) => log.check_follows(last),
        None => Err(StorageError::Invalid("the snapshot includes no log entry".to_owned())),
    }
}

#[derive(Clone)]
pub struct StateMachine {
    shared: SharedState,
    snapshots: Arc<Snapshots>,
}

/// Parameters for opening a state machine.
pub struct OpenState {
    pub files: ShardFiles,
    pub options: ShardOptions,
    pub clock: Arc<dyn Clock>,
    pub blocking: Blocking,
    pub stop: StopReason,
    /// Receives the last index of every durable snapshot; see [`super::DurableIndex`].
    pub durable: watch::Sender<Option<u64>>,
}

impl StateMachine {
    /// Loads the newest snapshot, or starts with an empty state.
    ///
    /// # Errors
    /// Fails on a disk error or a damaged file. The error names the damaged file.
    pub fn open(open: OpenState) -> Result<Self, StorageError> {
        let OpenState { files, options, clock, blocking, stop, durable } = open;
        let (applied, current) = match ShardState::open(&files, options)? {
            None => (
                AppliedState {
                    state: ShardState::new(options),
                    last_log_id: None,
                    membership: Membership::default(),
                },
                None,
            ),
            Some((state, position)) => {
                let position = SnapshotPosition::decode(&position)?;
                durable.send_replace(position.last_log_id.map(|id| id.index));
                let manifest = files.read_manifest()?.unwrap_or_default();
                let current = describe(&position, ShardSnapshot { manifest });
                (
                    AppliedState {
                        state,
                        last_log_id: position.last_log_id,
                        membership: position.membership,
                    },
                    Some(current),
                )
            }
        };
        let gauges = Mutex::new(SnapshotGauges::of(&applied.state));
        let is_open = tokio::sync::Mutex::new(true);
        let snapshots = Snapshots {
            files,
            options,
            clock,
            blocking,
            stop,
            durable,
            published: Notify::new(),
            current: Mutex::new(current),
            gauges,
            postponed: Mutex::default(),
            is_open,
            daily_checksum: DailyChecksum::default(),
            deferrals: Arc::default(),
            all_read: OnceLock::new(),
        };
        Ok(Self { shared: Arc::new(RwLock::new(applied)), snapshots: Arc::new(snapshots) })
    }

    pub fn shared(&self) -> SharedState {
        self.shared.clone()
    }

    pub fn snapshots(&self) -> Arc<Snapshots> {
        self.snapshots.clone()
    }

    /// Applies an entry. Any failure, including a panic, stops the replica.
    ///
    /// # Errors
    /// Why the replica has stopped.
    pub(super) fn apply_one(&self, entry: Entry<ShardRaft>) -> Result<Committed, String> {
        let stop = &self.snapshots.stop;
        match std::panic::catch_unwind(AssertUnwindSafe(|| self.apply_entry(entry))) {
            Ok(Ok(outcome)) => return Ok(outcome),
            Ok(Err(error @ ApplyError::Disk { obstacle: Some(_), .. })) => {
                stop.set_temporary(&error);
            }
            Ok(Err(error @ ApplyError::Disk { .. })) => stop.set_damaged(&error),
            Ok(Err(error)) => stop.set(&error),
            // [`StopOnUnwind`] has recorded the panic. The state is not used any more.
            Err(_) => {}
        }
        self.snapshots.wake_purge();
        Err(stop.get().unwrap_or_default())
    }

    fn apply_entry(&self, entry: Entry<ShardRaft>) -> Result<Committed, ApplyError> {
        let mut applied = self.shared.write();
        // On a panic, this guard is dropped before the lock is released, so the next reader knows
        // that the entry was only partly applied.
        let _unwinding = StopOnUnwind(&self.snapshots.stop, entry.log_id.index);
        let (index, before_ms) = (entry.log_id.index, applied.state.log_time_ms());
        let done = match &entry.payload {
            EntryPayload::Normal(command) => {
                let mut command = command.0.clone();
                fail_point!(LocalClock => {
                    let now = self.snapshots.clock.wall_ms().to_le_bytes();
                    command = [&command[..8], &now, &command[16..]].concat().into();
                });
                applied.state.apply_entry(index, &command)
            }
            EntryPayload::Blank => applied.state.skip(index).map(|()| Default::default()),
            EntryPayload::Membership(membership) => {
                applied.membership = Membership::new(Some(entry.log_id), membership.clone());
                applied.state.skip(index).map(|()| Default::default())
            }
        };
        let done = done?;
        applied.last_log_id = Some(entry.log_id);
        self.snapshots.daily_checksum.on_applied(
            self.snapshots.stop.shard(),
            before_ms,
            &applied.state,
        );
        let refused = |error| AppendError::of_part(self.snapshots.stop.shard(), &error);
        let parts = done.parts.into_iter().map(|part| part.map_err(refused)).collect();
        let outcome = Committed { index, parts, refusal: None };
        let by = ChangedBy::Entry(match &entry.payload {
            EntryPayload::Normal(command) => Some((&command.0, &outcome)),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        });
        runtime::notify(StateChange {
            shard: self.snapshots.stop.shard(),
            log_id: entry.log_id,
            state: &applied.state,
            by,
        });
        Ok(outcome)
    }
}

struct StopOnUnwind<'a>(&'a StopReason, u64);

impl Drop for StopOnUnwind<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.entry_panicked(self.1);
        }
    }
}

impl StateMachine {
    /// Builds a snapshot of the changes since the last one. The state is locked only while the
    /// changes are collected.
    async fn build(&self) -> Result<Snapshot<ShardRaft>, StorageError> {
        let open = self.snapshots.is_open.lock().await;
        if !*open {
            return Err(StorageError::Invalid("the shard is closed".to_owned()));
        }
        fail_point!(OlderSnapshotOverwrites => drop(open));
        let (save, gauges, mut position) = {
            let applied = self.shared.read();
            if let Some(why) = self.snapshots.stop.get() {
                return Err(StorageError::Invalid(why));
            }
            let gauges = SnapshotGauges::of(&applied.state);
            (
                applied.state.save_plan(),
                gauges,
                SnapshotPosition {
                    last_log_id: applied.last_log_id,
                    membership: applied.membership.clone(),
                },
            )
        };
        fail_point!(MembershipMissingFromSnapshot => position.membership = Membership::default());
        let encoded = position.encode()?;
        let all_read = self.snapshots.all_read.get();
        let save = save.with_lists(all_read.is_some_and(|all_read| all_read(FORMAT_LISTS)));
        let files = self.snapshots.files.clone();
        let written = self.snapshots.blocking.run(move || save.write(&files, &encoded)).await;
        let saved = written
            .map_err(|e| StorageError::Invalid(format!("writing a snapshot failed: {e}")))??;
        let replaced = self.shared.write().state.mark_saved(&saved);
        drop(replaced);
        Ok(self.publish(
            &position,
            saved.manifest().clone(),
            SnapshotGauges { written_bytes: saved.written_bytes(), ..gauges },
        ))
    }

    async fn install(
        &self,
        meta: &SnapshotMeta<u64, Peer>,
        snapshot: ShardSnapshot,
    ) -> Result<(), StorageError> {
        let open = self.snapshots.is_open.lock().await;
        if !*open {
            return Err(StorageError::Invalid("the shard is closed".to_owned()));
        }
        let files = self.snapshots.files.clone();
        let options = self.snapshots.options;
        let manifest = snapshot.manifest.clone();
        let installed = self
            .snapshots
            .blocking
            .run(move || ShardState::install(&files, &manifest, options))
            .await;
        let (mut state, position) = installed
            .map_err(|e| StorageError::Invalid(format!("installing a snapshot failed: {e}")))??;
        let position = SnapshotPosition::decode(&position)?;
        if position.last_log_id != meta.last_log_id {
            return Err(StorageError::Invalid(format!(
                "the snapshot ends with {:?}, it was announced with {:?}",
                position.last_log_id, meta.last_log_id
            )));
        }
        let mut shared = self.shared.write();
        state.replace(&shared.state);
        self.snapshots.daily_checksum.reset();
        *shared = AppliedState {
            state,
            last_log_id: position.last_log_id,
            membership: position.membership.clone(),
        };
        if let Some(log_id) = position.last_log_id {
            runtime::notify(StateChange {
                shard: self.snapshots.stop.shard(),
                log_id,
                state: &shared.state,
                by: ChangedBy::Snapshot,
            });
        }
        let gauges = SnapshotGauges::of(&shared.state);
        drop(shared);
        self.publish(&position, snapshot.manifest, gauges);
        Ok(())
    }

    /// Makes a durable snapshot the current one. The log entries that it covers may now be deleted.
    fn publish(
        &self,
        position: &SnapshotPosition,
        manifest: Bytes,
        gauges: SnapshotGauges,
    ) -> Snapshot<ShardRaft> {
        let snapshot = describe(position, ShardSnapshot { manifest });
        *self.snapshots.current.lock() = Some(snapshot.clone());
        *self.snapshots.postponed.lock() = None;
        *self.snapshots.gauges.lock() =
            SnapshotGauges { finished_wall_ms: Some(self.snapshots.clock.wall_ms()), ..gauges };
        self.snapshots.durable.send_replace(position.last_log_id.map(|id| id.index));
        self.snapshots.published.notify_one();
        snapshot
    }
}

fn describe(position: &SnapshotPosition, data: ShardSnapshot) -> Snapshot<ShardRaft> {
    let snapshot_id = position
        .last_log_id
        .map_or_else(|| "empty".to_owned(), |id| format!("{}-{}", id.leader_id.term, id.index));
    let meta = SnapshotMeta {
        last_log_id: position.last_log_id,
        last_membership: position.membership.clone(),
        snapshot_id,
    };
    Snapshot { meta, snapshot: Box::new(data) }
}

impl RaftStateMachine<ShardRaft> for StateMachine {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), RaftStorageError> {
        let applied = self.shared.read();
        Ok((applied.last_log_id, applied.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Committed>, RaftStorageError>
    where
        I: IntoIterator<Item = Entry<ShardRaft>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut outcomes = Vec::with_capacity(1);
        for entry in entries {
            if !outcomes.is_empty() {
                // After a restart, the whole log is applied at once. This lets other tasks run on
                // the same thread.
                tokio::task::yield_now().await;
            }
            let log_id = entry.log_id;
            let outcome = self
                .apply_one(entry)
                .map_err(|why| StorageIOError::apply(log_id, openraft::AnyError::error(why)));
            outcomes.push(outcome?);
        }
        Ok(outcomes)
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<ShardSnapshot>, RaftStorageError> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<u64, Peer>,
        snapshot: Box<ShardSnapshot>,
    ) -> Result<(), RaftStorageError> {
        self.install(meta, *snapshot).await.map_err(|error| {
            self.snapshots.stop.set_by_storage(&error);
            self.snapshots.wake_purge();
            StorageIOError::write_snapshot(Some(meta.signature()), openraft::AnyError::new(&error))
                .into()
        })
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<Snapshot<ShardRaft>>, RaftStorageError> {
        Ok(self.snapshots.current.lock().clone())
    }
}

impl RaftSnapshotBuilder<ShardRaft> for StateMachine {
    async fn build_snapshot(&mut self) -> Result<Snapshot<ShardRaft>, RaftStorageError> {
        let built = self.build().await;
        if let Err(error) = &built
            && let Some(obstacle) = error.obstacle()
            && !self.snapshots.files.is_poisoned()
        {
            // An error would end the Raft group. Returning the previous snapshot changes nothing.
            return Ok(self.snapshots.postpone(obstacle, error));
        }
        built.map_err(|error| {
            self.snapshots.stop.set_by_storage(&error);
            StorageIOError::write_snapshot(None, openraft::AnyError::new(&error)).into()
        })
    }
}
