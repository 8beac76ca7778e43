//! The state machine of a Raft group: a shard's state, the position in the log, and snapshots.

mod daily_checksum;
mod snapshots;

use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use async_trait::async_trait;
use openraft::EntryPayload;
use parking_lot::{RwLock, RwLockWriteGuard};
use tallymesh_protocol::log_format::FORMAT_LISTS;
use tallymesh_storage::clock::Clock;
use tallymesh_storage::files::ShardFiles;
use tallymesh_storage::shard::{ApplyError, ShardOptions, ShardState};
use tallymesh_storage::{StorageError, fail_point};
use tokio::sync::watch;

use super::blocking::Blocking;
use super::runtime::{self, ChangedBy, StateChange};
use super::{
    Entry, LogId, Machine, Membership, ShardSnapshot, Snapshot, SnapshotMeta, SnapshotPosition,
    StopReason,
};
use crate::append::AppendError;
use crate::replicator::Committed;
pub use snapshots::{AllRead, Deferral, SnapshotGauges, Snapshots};

/// Maximum number of attempts at a snapshot whose files another program deletes.
const SNAPSHOT_ATTEMPTS_MAX: usize = 5;

/// A shard's state, with its position in the log.
pub struct AppliedState {
    pub state: ShardState,
    pub last_log_id: Option<LogId>,
    pub membership: Membership,
}

pub type SharedState = Arc<RwLock<AppliedState>>;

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
        let (state, saved) = match ShardState::open(&open.files, open.options)? {
            None => (ShardState::new(open.options), None),
            Some((state, position)) => (state, Some(SnapshotPosition::decode(&position)?)),
        };
        let snapshots = Snapshots::open(open, saved.as_ref(), SnapshotGauges::of(&state))?;
        let SnapshotPosition { last_log_id, membership } = saved.unwrap_or_default();
        let applied = AppliedState { state, last_log_id, membership };
        Ok(Self { shared: Arc::new(RwLock::new(applied)), snapshots: Arc::new(snapshots) })
    }

    pub fn shared(&self) -> SharedState {
        self.shared.clone()
    }

    pub fn snapshots(&self) -> Arc<Snapshots> {
        self.snapshots.clone()
    }

    fn apply_entry(&self, entry: Entry) -> Result<Committed, ApplyError> {
        let mut applied = self.shared.write();
        // On a panic, this guard is dropped before the lock is released, so the next reader knows
        // that the entry was only partly applied.
        let unwinding = StopOnUnwind(&self.snapshots.stop, entry.log_id.index);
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
        let refusal = done.is_outdated.then(|| "the shard has changed meanwhile".to_owned());
        let outcome = Committed { index, parts, refusal };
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
        drop(unwinding);
        // The lock is not fair by itself, so queries would get no turn while a replica catches up.
        RwLockWriteGuard::unlock_fair(applied);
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
    async fn build(&self) -> Result<Snapshot, StorageError> {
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
        Ok(self.snapshots.publish(
            &position,
            saved.manifest().clone(),
            SnapshotGauges { written_bytes: saved.written_bytes(), ..gauges },
        ))
    }

    /// Builds again if another program had just deleted the directory or one of its files.
    async fn build_despite_deletions(&self) -> Result<Snapshot, StorageError> {
        for _ in 1..SNAPSHOT_ATTEMPTS_MAX {
            let before = self.snapshots.files.put_back_count();
            let built = self.build().await;
            if !built.as_ref().is_err_and(StorageError::is_damage)
                || self.snapshots.put_back_deleted().await == before
            {
                return built;
            }
        }
        self.build().await
    }

    async fn install(
        &self,
        meta: &SnapshotMeta,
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
        self.snapshots.publish(&position, snapshot.manifest, gauges);
        Ok(())
    }
}

#[async_trait]
impl Machine for StateMachine {
    fn applied(&self) -> (Option<LogId>, Membership) {
        let applied = self.shared.read();
        (applied.last_log_id, applied.membership.clone())
    }

    /// Any failure, including a panic, stops the replica.
    fn apply_one(&self, entry: Entry) -> Result<Committed, String> {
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

    async fn install_snapshot(&self, meta: &SnapshotMeta, data: ShardSnapshot) -> io::Result<()> {
        self.install(meta, data).await.map_err(|error| {
            self.snapshots.stop.set_by_storage(&error);
            self.snapshots.wake_purge();
            io::Error::other(error)
        })
    }

    fn current_snapshot(&self) -> Option<Snapshot> {
        self.snapshots.current.lock().clone()
    }

    async fn build_snapshot(&self) -> io::Result<Snapshot> {
        let built = self.build_despite_deletions().await;
        if let Err(error) = &built
            && let Some(obstacle) = error.obstacle()
            && !self.snapshots.files.is_poisoned()
        {
            let previous = self.snapshots.newest();
            // Without newer entries nothing is owed, and no later snapshot would end the warning.
            if self.shared.read().last_log_id > previous.meta.last_log_id {
                self.snapshots.postpone(obstacle, error);
            }
            // An error would end the Raft group. Returning the previous snapshot changes nothing.
            return Ok(previous);
        }
        built.map_err(|error| {
            self.snapshots.stop.set_by_storage(&error);
            io::Error::other(error)
        })
    }
}
