//! The state machine of the metadata group. Its state is small: a snapshot is all of it as JSON, in
//! one file.

use std::io;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::local::SalvagedLog;
use tallymesh_replica::raft::{
    Blocking, Command, Entry, LogEnd, LogId, Machine, Membership, ShardSnapshot, Snapshot,
    SnapshotMeta, SnapshotPosition, StopReason,
};
use tallymesh_replica::replicator::Committed;
use tallymesh_storage::StorageError;
use tallymesh_storage::disk::{Disk, replace_file};
use tallymesh_storage::guards::TopFiles;
use tallymesh_storage::wal::LogRemains;
use tokio::sync::watch;

use crate::meta::{MetaCommand, MetaState};

const NAME: &str = "metadata.json";
const VERSION: u32 = 1;
/// The beginning of a file with a checksum. Older builds write none, and ignore it.
const CHECKSUM_KEY: &str = r#"{"crc32":"#;
/// When the disk is full, writing a snapshot is tried again after this time.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
struct File {
    format_version: u32,
    #[serde(rename = "tail")]
    position: SnapshotPosition,
    state: MetaState,
}

impl File {
    /// Encodes it with the checksum of all other members first. Much damage leaves JSON valid, and
    /// one wrong digit in a retention or in a tenant's secret would ruin the data.
    fn encode(&self) -> Result<Vec<u8>, StorageError> {
        let json = serde_json::to_vec(self).map_err(|e| StorageError::Invalid(e.to_string()))?;
        Ok([checksum_of(&json[1..]).as_bytes(), &json[1..]].concat())
    }
}

/// The beginning of a file that continues with `rest`. Its length is always the same.
fn checksum_of(rest: &[u8]) -> String {
    format!(r#"{CHECKSUM_KEY}"{:08x}","#, crc32fast::hash(rest))
}

#[derive(Serialize, Deserialize)]
struct WireCommand {
    version: u32,
    command: MetaCommand,
}

/// Encodes a command for the log.
///
/// # Errors
/// It cannot be written as JSON.
pub fn encode(command: MetaCommand) -> Result<Command, String> {
    serde_json::to_vec(&WireCommand { version: VERSION, command })
        .map(|json| Command(json.into()))
        .map_err(|e| e.to_string())
}

fn decode(bytes: &[u8]) -> Result<MetaCommand, String> {
    let read: WireCommand = serde_json::from_slice(bytes).map_err(|e| e.to_string())?;
    if read.version != VERSION {
        return Err(format!(
            "version {} of a metadata command; this build knows {VERSION}",
            read.version
        ));
    }
    Ok(read.command)
}

/// The state machine of the metadata group. Cheap to clone; all clones share the state.
#[derive(Clone)]
pub struct MetaMachine {
    files: Arc<TopFiles>,
    blocking: Blocking,
    stop: StopReason,
    /// The run of the group that this handle belongs to, and the latest one. The task of an ended
    /// run may still have entries queued, which the next run applies again.
    run: u64,
    latest_run: Arc<AtomicU64>,
    position: Arc<parking_lot::Mutex<SnapshotPosition>>,
    state: watch::Sender<Arc<MetaState>>,
    durable: watch::Sender<Option<u64>>,
    current: Arc<parking_lot::Mutex<Option<Snapshot>>>,
    /// Held while a snapshot is written.
    save_lock: Arc<tokio::sync::Mutex<()>>,
}

impl MetaMachine {
    /// Loads the last snapshot, or starts with an empty state if there is none.
    ///
    /// # Errors
    /// Fails if the file cannot be read or has an unsupported format.
    pub fn open(
        files: Arc<TopFiles>,
        blocking: Blocking,
        stop: StopReason,
        durable: watch::Sender<Option<u64>>,
    ) -> Result<Self, StorageError> {
        let path = files.path(NAME);
        let mut current = None;
        let (position, state) = if files.exists(NAME) {
            let bytes = files.read(NAME).map_err(|e| StorageError::io("read", &path, e))?;
            let file = read(&path, &bytes)?;
            durable.send_replace(file.position.last_log_id.map(|id| id.index));
            current = Some(ShardSnapshot::describe(&file.position, bytes));
            (file.position, file.state)
        } else {
            (SnapshotPosition::default(), MetaState::default())
        };
        Ok(Self {
            files,
            blocking,
            stop,
            run: 0,
            latest_run: Arc::default(),
            position: Arc::new(parking_lot::Mutex::new(position)),
            state: watch::Sender::new(Arc::new(state)),
            durable,
            current: Arc::new(parking_lot::Mutex::new(current)),
            save_lock: Arc::default(),
        })
    }

    /// Writes a first snapshot into a directory. The log need not contain the entry at which it
    /// ends.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn install(
        disk: &dyn Disk,
        dir: &Path,
        position: SnapshotPosition,
        state: MetaState,
    ) -> Result<(), StorageError> {
        let json = File { format_version: VERSION, position, state }.encode()?;
        let path = dir.join(NAME);
        replace_file(disk, &path, &json).map_err(|e| StorageError::io("write", &path, e))
    }

    /// Returns this state machine for the next run of its group. Earlier runs apply nothing more.
    pub fn next_run(&self, stop: StopReason) -> Self {
        Self { stop, run: self.latest_run.fetch_add(1, Ordering::Relaxed) + 1, ..self.clone() }
    }

    /// Reads the last saved state from a directory, before the group is open.
    ///
    /// # Errors
    /// The file cannot be read, or has another format.
    pub fn peek(disk: &dyn Disk, dir: &Path) -> Result<Option<MetaState>, StorageError> {
        let path = dir.join(NAME);
        if !disk.exists(&path) {
            return Ok(None);
        }
        let bytes = disk.read(&path).map_err(|e| StorageError::io("read", &path, e))?;
        read(&path, &bytes).map(|file| Some(file.state))
    }

    /// Returns the state that the snapshot in a directory and the remains of the log lead to, and
    /// the entries for it. Nothing is written.
    ///
    /// # Errors
    /// The snapshot or an entry cannot be read.
    pub fn salvage(
        disk: Arc<dyn Disk>,
        dir: &Path,
        remains: &LogRemains,
        group: ShardId,
    ) -> Result<(Arc<MetaState>, SalvagedLog), StorageError> {
        let (stop, durable) = (StopReason::new(group), watch::Sender::new(None));
        let machine = Self::open(TopFiles::new(disk, dir, None), Blocking::Threads, stop, durable)?;
        // Old settings could delete history, and an old list of members could hide a fleet.
        machine.check_reaches(remains.purged(group.0)).map_err(StorageError::Invalid)?;
        let log = SalvagedLog::new(remains, group, machine.position.lock().last_log_id);
        for entry in log.entries() {
            machine.apply_one(entry?).map_err(StorageError::Invalid)?;
        }
        Ok((machine.state(), log))
    }

    /// Checks that the state includes all entries that were purged from the log.
    pub(super) fn check_reaches(&self, purged: Option<u64>) -> Result<(), String> {
        if purged > Some(self.applied_index()) {
            return Err(format!("{NAME} is missing or older than the log: put it back"));
        }
        Ok(())
    }

    pub fn watch(&self) -> watch::Receiver<Arc<MetaState>> {
        self.state.subscribe()
    }

    pub fn state(&self) -> Arc<MetaState> {
        self.state.borrow().clone()
    }

    /// Returns the state that the whole log leads to. This call blocks while it reads the log.
    pub(super) fn state_at_end_of(&self, log: &LogEnd) -> Result<MetaState, StorageError> {
        let (mut next, state) = {
            let position = self.position.lock();
            (position.last_log_id.map_or(0, |id| id.index + 1), self.state())
        };
        let (mut state, end) = (MetaState::clone(&state), log.last()?.map_or(0, |id| id.index + 1));
        while next < end {
            let page = log.read_back(next..end)?;
            next = page.last().map_or(end, |(index, _)| index + 1);
            for command in page.iter().filter_map(|(_, command)| decode(command).ok()) {
                // A command that is refused changes nothing.
                let _ = state.apply(command);
            }
        }
        Ok(state)
    }

    /// Size of the latest snapshot in bytes.
    pub fn snapshot_bytes(&self) -> usize {
        self.current.lock().as_ref().map_or(0, |current| current.snapshot.manifest.len())
    }

    /// Returns the index of the last entry applied to [`Self::state`], or zero if there is none.
    pub fn applied_index(&self) -> u64 {
        self.position.lock().last_log_id.map_or(0, |id| id.index)
    }

    fn apply_entry(&self, entry: Entry) -> Result<Committed, String> {
        let mut position = self.position.lock();
        if self.run != self.latest_run.load(Ordering::Relaxed) {
            return Err("the group was restarted".to_owned());
        }
        let refusal = match entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Membership(membership) => {
                position.membership = Membership::new(Some(entry.log_id), membership);
                None
            }
            EntryPayload::Normal(command) => {
                let mut state = MetaState::clone(&self.state.borrow());
                // Every replica of this build refuses a command that it does not know.
                let refused = decode(&command.0)
                    .and_then(|command| {
                        #[cfg(feature = "faults")]
                        planted::look(&command);
                        state.apply(command)
                    })
                    .err();
                if refused.is_none() {
                    self.state.send_if_modified(|before| {
                        let differs = **before != state;
                        *before = Arc::new(state);
                        differs
                    });
                }
                refused
            }
        };
        position.last_log_id = Some(entry.log_id);
        Ok(Committed { index: entry.log_id.index, parts: Vec::new(), refusal })
    }

    async fn save(&self, file: File) -> Result<Snapshot, StorageError> {
        let json = file.encode()?;
        let (files, bytes) = (self.files.clone(), Bytes::from(json));
        let written = bytes.clone();
        let write = move || {
            files
                .replace(NAME, &written)
                .map_err(|e| StorageError::io("write", files.path(NAME), e))
        };
        self.blocking.run(write).await.map_err(StorageError::Invalid)??;
        let snapshot = ShardSnapshot::describe(&file.position, bytes);
        *self.current.lock() = Some(snapshot.clone());
        self.durable.send_replace(file.position.last_log_id.map(|id| id.index));
        Ok(snapshot)
    }

    /// Wakes a log purge that is waiting for a snapshot that will never come. Otherwise shutdown
    /// would hang: it waits for openraft's core, which waits for the purge.
    fn wake_purge(&self) {
        self.durable.send_modify(|_| ());
    }

    fn failed(&self, error: &StorageError) -> io::Error {
        match error.obstacle().is_some() {
            // The previous snapshot is intact, and the leader sends the new one again.
            true => self.stop.set_temporary(error),
            false => self.stop.set(error),
        }
        self.wake_purge();
        io::Error::other(error.to_string())
    }
}

fn read(path: &Path, bytes: &[u8]) -> Result<File, StorageError> {
    let rest = bytes.get(checksum_of(&[]).len()..).unwrap_or_default();
    if bytes.starts_with(CHECKSUM_KEY.as_bytes())
        && !bytes.starts_with(checksum_of(rest).as_bytes())
    {
        return Err(StorageError::damaged(path, 0, "the checksum does not match"));
    }
    let file: File = serde_json::from_slice(bytes)
        .map_err(|e| StorageError::damaged(path, e.column() as u64, e.to_string()))?;
    if file.format_version != VERSION {
        return Err(StorageError::Version {
            path: path.to_owned(),
            found: file.format_version,
            known: VERSION,
        });
    }
    Ok(file)
}

#[async_trait]
impl Machine for MetaMachine {
    fn applied(&self) -> (Option<LogId>, Membership) {
        let position = self.position.lock();
        (position.last_log_id, position.membership.clone())
    }

    /// If applying panics, the replica stops with the state from before the entry. To
    /// skip the entry instead would make this node differ from those whose build can apply it.
    fn apply_one(&self, entry: Entry) -> Result<Committed, String> {
        let index = entry.log_id.index;
        std::panic::catch_unwind(AssertUnwindSafe(|| self.apply_entry(entry))).map_err(|_| {
            self.stop.entry_panicked(index);
            self.wake_purge();
            self.stop.get().unwrap_or_default()
        })?
    }

    async fn install_snapshot(&self, meta: &SnapshotMeta, data: ShardSnapshot) -> io::Result<()> {
        let _guard = self.save_lock.lock().await;
        let file = read(&self.files.path(NAME), &data.manifest).map_err(|e| self.failed(&e))?;
        if file.position.last_log_id != meta.last_log_id {
            return Err(self.failed(&StorageError::Invalid(
                "a metadata snapshot ends at another log entry than announced".to_owned(),
            )));
        }
        let (position, state) = (file.position.clone(), Arc::new(file.state.clone()));
        self.save(file).await.map_err(|e| self.failed(&e))?;
        // Both under the lock, so that nobody sees the new index with the old state.
        let mut applied = self.position.lock();
        *applied = position;
        self.state.send_replace(state);
        Ok(())
    }

    fn current_snapshot(&self) -> Option<Snapshot> {
        self.current.lock().clone()
    }

    async fn build_snapshot(&self) -> io::Result<Snapshot> {
        let save_lock = self.save_lock.lock().await;
        let file = {
            let position = self.position.lock();
            File {
                format_version: VERSION,
                position: position.clone(),
                state: MetaState::clone(&self.state.borrow()),
            }
        };
        // A snapshot installed meanwhile is not older: writes are serialized, and the state never
        // goes back.
        let saved = self.save(file).await;
        if let Err(error) = &saved
            && error.obstacle().is_some()
        {
            tracing::warn!(
                %error,
                "a metadata snapshot cannot be written now: the log keeps the entries until a \
                 retry succeeds"
            );
            drop(save_lock);
            tokio::time::sleep(SAVE_RETRY_DELAY).await;
            // An error would end the group, whereas returning the previous snapshot changes
            // nothing.
            return Ok(self.current.lock().clone().unwrap_or_else(|| {
                ShardSnapshot::describe(&SnapshotPosition::default(), Bytes::new())
            }));
        }
        saved.map_err(|e| self.failed(&e))
    }
}

/// Injects a bug into applying a command, for tests.
#[cfg(feature = "faults")]
pub mod planted {
    use std::collections::BTreeSet;

    use parking_lot::Mutex;

    use super::MetaCommand;

    /// Adding one of these tenants causes a panic on every node in this process.
    pub static TENANTS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

    pub fn look(command: &MetaCommand) {
        let command =
            if let MetaCommand::Audited { command, .. } = command { command } else { command };
        let MetaCommand::AddTenant { tenant, .. } = command else { return };
        let is_planted = TENANTS.lock().contains(tenant.as_str());
        assert!(!is_planted, "a planted bug");
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::hash::ShardId;
    use tallymesh_replica::raft::recovery::make_only_voter;
    use tallymesh_replica::raft::{Peer, first_log_id};
    use tallymesh_storage::clock::SystemClock;
    use tallymesh_storage::disk::SimDisk;
    use tallymesh_storage::wal::{Wal, WalOptions, WalThread};

    use super::super::META;
    use super::*;

    #[test]
    fn no_flipped_bit_changes_the_state_and_files_without_a_checksum_are_read() {
        let (position, state) = Default::default();
        let (file, path) = (File { format_version: VERSION, position, state }, Path::new(NAME));
        let (bytes, older) =
            (file.encode().expect("JSON"), serde_json::to_vec(&file).expect("JSON"));
        assert!(read(path, &bytes).is_ok() && read(path, &older).is_ok());
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert!(
                !read(path, &damaged).is_ok_and(|found| found.state != file.state),
                "byte {at}"
            );
        }
    }

    #[tokio::test]
    async fn the_end_of_the_log_is_read_without_being_applied() {
        let (disk, dir) = (Arc::new(SimDisk::new()), Path::new("/meta"));
        let clock = Arc::new(SystemClock::new());
        let opened = Wal::open(disk.clone(), clock, dir, WalOptions::default()).expect("opens");
        let (wal, _writer) = (opened.wal, WalThread::spawn(opened.writer).expect("starts"));
        let evict = |before_ms| encode(MetaCommand::EvictRawEvents { before_ms }).expect("JSON").0;
        let commands = vec![evict(1), "of a newer build".into(), evict(2)];
        make_only_voter(&wal, META, 1, Peer::default(), commands, 0).await.expect("writes");
        let (stop, durable) = (StopReason::new(META), watch::Sender::new(None));
        let files = TopFiles::new(disk, dir, None);
        let machine = MetaMachine::open(files, Blocking::Inline, stop, durable).expect("opens");
        let at_end = machine.state_at_end_of(&LogEnd::new(&wal, META)).expect("reads");
        assert_eq!((machine.state().evicted_raw_ms, at_end.evicted_raw_ms), (None, Some(2)));
    }

    #[test]
    fn an_ended_run_applies_nothing_that_it_still_had_queued() {
        let files = TopFiles::new(Arc::new(SimDisk::new()), Path::new("/meta"), None);
        let (stop, durable) = (StopReason::new(META), watch::Sender::new(None));
        let ended = MetaMachine::open(files, Blocking::Inline, stop.clone(), durable);
        let ended = ended.expect("opens");
        let next = ended.next_run(stop.next());
        let entry = || Entry { log_id: first_log_id(1), payload: EntryPayload::Blank };
        assert!(ended.apply_one(entry()).is_err() && next.applied_index() == 0);
        assert!(next.apply_one(entry()).is_ok() && ended.applied_index() == 1);
    }

    #[tokio::test]
    async fn a_received_snapshot_that_does_not_fit_stops_the_group_only_for_a_while() {
        let (disk, dir) = (SimDisk::new(), Path::new("/meta"));
        disk.create_dir_all(dir).expect("a directory");
        let (stop, durable) = (StopReason::new(ShardId(0)), watch::Sender::new(None));
        let files = TopFiles::new(Arc::new(disk.clone()), dir, None);
        let machine =
            MetaMachine::open(files, Blocking::Inline, stop.clone(), durable).expect("opens");
        let Snapshot { meta, snapshot } = machine.build_snapshot().await.expect("written");
        disk.set_capacity(Some(0));
        assert!(machine.install_snapshot(&meta, snapshot.clone()).await.is_err());
        assert!(stop.may_restart());
        disk.set_capacity(None);
        let restarted = machine.next_run(stop.next());
        restarted.install_snapshot(&meta, snapshot).await.expect("installed");
    }
}
