use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use openraft::RaftLogReader;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::testing::blank_ent;
use openraft::testing::log::{StoreBuilder, Suite};
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::clock::SystemClock;
use tallymesh_storage::disk::{Disk, RealDisk, SimDisk};
use tallymesh_storage::files::ShardFiles;
use tallymesh_storage::shard::ShardOptions;
use tallymesh_storage::wal::{Wal, WalOptions, WalThread};

use super::log::codec;
use super::*;
use crate::replicator::Replicator;

const SHARD: ShardId = ShardId(2);

pub fn open_state(
    disk: Arc<dyn Disk>,
    dir: &Path,
    durable: tokio::sync::watch::Sender<Option<u64>>,
    blocking: Blocking,
) -> StateMachine {
    open_stoppable(disk, dir, durable, blocking, StopReason::new(SHARD))
}

/// Log and state share one stop reason, as in a shard.
pub fn open_stoppable(
    disk: Arc<dyn Disk>,
    dir: &Path,
    durable: tokio::sync::watch::Sender<Option<u64>>,
    blocking: Blocking,
    stop: StopReason,
) -> StateMachine {
    let files = ShardFiles::open(disk, dir).expect("directory");
    let options = ShardOptions { dedup_memory_bytes_max: 1 << 20 };
    let clock = Arc::new(SystemClock::new());
    StateMachine::open(OpenState { files, options, clock, blocking, stop, durable }).expect("state")
}

fn apply(state: &StateMachine, entries: impl IntoIterator<Item = Entry>) {
    entries.into_iter().for_each(|entry| drop(state.apply_one(entry).expect("applied")));
}

/// Creates empty stores, each in its own directory.
struct Stores<F>(F);

struct Guard {
    _log: WalThread,
    _dir: Option<tempfile::TempDir>,
}

impl<F> StoreBuilder<ShardRaft, LogStore, AnyMachine, Guard> for Stores<F>
where
    F: Fn() -> (Arc<dyn Disk>, PathBuf, Option<tempfile::TempDir>) + Send + Sync,
{
    async fn build(
        &self,
    ) -> Result<(Guard, LogStore, AnyMachine), openraft::StorageError<ShardRaft>> {
        let (disk, dir, guard) = (self.0)();
        let opened = Wal::open(
            disk.clone(),
            Arc::new(SystemClock::new()),
            &dir.join("log"),
            WalOptions::default(),
        )
        .expect("log");
        let log = WalThread::spawn(opened.writer).expect("thread");
        // The suite purges without snapshots. A test below checks that a purge waits for a
        // snapshot.
        let (_, everything) = DurableIndex::new(Some(u64::MAX));
        let store =
            LogStore::open(opened.wal, SHARD, everything, StopReason::new(SHARD)).expect("store");
        let (durable, _) = DurableIndex::new(None);
        let state = open_state(disk, &dir.join("state"), durable, Blocking::Threads);
        Ok((Guard { _log: log, _dir: guard }, store, AnyMachine::new(state)))
    }
}

#[tokio::test]
async fn suite_of_openraft_passes_on_real_files() {
    let stores = Stores(|| {
        let dir = tempfile::tempdir().expect("directory");
        (Arc::new(RealDisk) as Arc<dyn Disk>, dir.path().to_owned(), Some(dir))
    });
    Suite::test_all(stores).await.expect("suite");
}

#[tokio::test]
async fn suite_of_openraft_passes_on_the_simulated_disk() {
    Suite::test_all(Stores(|| {
        (Arc::new(SimDisk::new()) as Arc<dyn Disk>, PathBuf::from("/data"), None)
    }))
    .await
    .expect("suite");
}

#[tokio::test]
async fn purge_waits_until_a_durable_snapshot_covers_it() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
    let opened = Wal::open(
        disk.clone(),
        Arc::new(SystemClock::new()),
        Path::new("/log"),
        WalOptions::default(),
    )
    .expect("log");
    let _log = WalThread::spawn(opened.writer).expect("thread");
    let (durable, covered) = DurableIndex::new(None);
    let mut store =
        LogStore::open(opened.wal, SHARD, covered, StopReason::new(SHARD)).expect("store");
    let state = open_state(disk, Path::new("/state"), durable, Blocking::Inline);
    let entries = || (0..4).map(|index| blank_ent::<ShardRaft>(1, 1, index));
    store.blocking_append(entries()).await.expect("appended");
    apply(&state, entries());
    let mut purged = Box::pin(store.purge(codec::log_id(1, 3)));
    assert!(futures::poll!(&mut purged).is_pending(), "no snapshot is there");
    state.build_snapshot().await.expect("built");
    purged.await.expect("purged");
    assert!(store.try_get_log_entries(..).await.expect("reads").is_empty());
    assert_eq!(store.get_log_state().await.expect("state").last_log_id, Some(codec::log_id(1, 3)));
}

#[tokio::test]
async fn purge_without_a_state_machine_fails_instead_of_waiting_for_ever() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
    let opened =
        Wal::open(disk, Arc::new(SystemClock::new()), Path::new("/log"), WalOptions::default())
            .expect("log");
    let (durable, covered) = DurableIndex::new(Some(2));
    drop(durable);
    let stop = StopReason::new(SHARD);
    let mut store = LogStore::open(opened.wal, SHARD, covered, stop.clone()).expect("store");
    assert!(store.purge(codec::log_id(1, 3)).await.is_err());
    assert!(stop.get().is_some());
}

#[tokio::test]
async fn purge_ends_when_the_snapshot_that_it_waits_for_cannot_be_installed() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
    let opened = Wal::open(
        disk.clone(),
        Arc::new(SystemClock::new()),
        Path::new("/log"),
        WalOptions::default(),
    )
    .expect("log");
    let (durable, covered) = DurableIndex::new(None);
    let stop = StopReason::new(SHARD);
    let mut store = LogStore::open(opened.wal, SHARD, covered, stop.clone()).expect("store");
    let state = open_stoppable(disk, Path::new("/state"), durable, Blocking::Inline, stop);
    let mut purged = Box::pin(store.purge(codec::log_id(1, 3)));
    assert!(futures::poll!(&mut purged).is_pending(), "no snapshot is there");
    let announced =
        openraft::SnapshotMeta { last_log_id: Some(codec::log_id(1, 3)), ..Default::default() };
    assert!(
        state.install_snapshot(&announced, ShardSnapshot::default()).await.is_err(),
        "it has no manifest"
    );
    assert!(purged.await.is_err());
}

#[test]
fn log_without_a_writer_is_opened_only_after_its_files_are_read_again() {
    let opened = Wal::open(
        Arc::new(SimDisk::new()),
        Arc::new(SystemClock::new()),
        Path::new("/log"),
        WalOptions::default(),
    )
    .expect("log");
    let (_durable, covered) = DurableIndex::new(None);
    let open = |stop: &StopReason| {
        LogStore::open(opened.wal.clone(), SHARD, covered.clone(), stop.clone())
    };
    opened.wal.append(
        SHARD.0,
        vec![codec::encode_own_command(1, 1, 0, bytes::Bytes::new())],
        Box::new(drop),
    );
    drop(opened.writer);
    opened.wal.lose_writer();
    let stop = StopReason::new(SHARD);
    assert!(open(&stop).is_err(), "the entry is in memory alone");
    assert!(stop.may_restart());
    let _writer = opened.wal.read_again(Arc::new(SystemClock::new())).expect("reads");
    assert_eq!(open(&stop.next()).expect("store").last_index(), 0);
}

#[tokio::test]
async fn snapshot_restores_the_applied_index_and_the_membership() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
    let (durable, _covered) = DurableIndex::new(None);
    let state = open_state(disk.clone(), Path::new("/state"), durable, Blocking::Inline);
    let members = openraft::testing::membership_ent::<ShardRaft>(1, 1, 1, vec![[1].into()]);
    apply(&state, [blank_ent::<ShardRaft>(1, 1, 0), members]);
    let built = state.build_snapshot().await.expect("built");
    apply(&state, [blank_ent::<ShardRaft>(2, 1, 2)]);

    let (durable, covered) = DurableIndex::new(None);
    let again = open_state(disk, Path::new("/state"), durable, Blocking::Inline);
    let (last, membership) = again.applied();
    assert_eq!((last, membership), (built.meta.last_log_id, built.meta.last_membership.clone()));
    assert_eq!(
        again.current_snapshot().map(|s| (s.meta, s.snapshot)),
        Some((built.meta, built.snapshot))
    );
    drop(covered);
}

#[tokio::test]
async fn failed_snapshot_is_only_postponed_if_it_had_something_to_save() {
    let disk = Arc::new(SimDisk::new());
    let (durable, _covered) = DurableIndex::new(None);
    let state = open_state(disk.clone(), Path::new("/state"), durable, Blocking::Inline);
    apply(&state, [blank_ent::<ShardRaft>(1, 1, 0)]);
    let saved = state.build_snapshot().await.expect("built").meta;
    disk.set_capacity(Some(0));
    assert_eq!(state.build_snapshot().await.expect("the last one").meta, saved);
    assert_eq!(state.snapshots().obstacle(), None);
    apply(&state, [blank_ent::<ShardRaft>(1, 1, 1)]);
    assert_eq!(state.build_snapshot().await.expect("the last one").meta, saved);
    assert!(state.snapshots().obstacle().is_some());
}

#[tokio::test]
async fn restarted_leader_remembers_its_vote_but_not_its_leadership() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
    let opened =
        Wal::open(disk, Arc::new(SystemClock::new()), Path::new("/log"), WalOptions::default())
            .expect("log");
    let _log = WalThread::spawn(opened.writer).expect("thread");
    let (_, covered) = DurableIndex::new(None);
    let open = || {
        LogStore::open(opened.wal.clone(), SHARD, covered.clone(), StopReason::new(SHARD))
            .expect("store")
    };
    let led = Vote::new_committed(4, 1);
    open().save_vote(&led).await.expect("saved");
    assert_eq!(open().read_vote().await.expect("read"), Some(Vote::new(4, 1)));
}

/// Opens a shard's replica on this log, with a state that has applied nothing.
fn replica_on(wal: &Wal) -> OpenReplica {
    let ((durable, covered), stop) = (DurableIndex::new(None), StopReason::new(SHARD));
    let log = LogStore::open(wal.clone(), SHARD, covered, stop.clone()).expect("store");
    let disk = Arc::new(SimDisk::new());
    let state = open_stoppable(disk, Path::new("/state"), durable, Blocking::Inline, stop.clone());
    OpenReplica { node: 1, shard: SHARD, log, state, stop }
}

fn log_on(disk: Arc<dyn Disk>) -> (Wal, WalThread) {
    let clock = Arc::new(SystemClock::new());
    let opened = Wal::open(disk, clock, Path::new("/log"), WalOptions::default()).expect("log");
    (opened.wal, WalThread::spawn(opened.writer).expect("thread"))
}

#[tokio::test(start_paused = true)]
async fn replica_without_peers_opens_after_its_disk_has_hung_for_minutes() {
    let disk = Arc::new(SimDisk::new());
    let (wal, _thread) = log_on(disk.clone());
    RaftReplica::open(replica_on(&wal)).await.expect("founded").shutdown().await;
    disk.hang();
    let mut opening = RaftReplica::open(replica_on(&wal));
    let is_waiting = tokio::time::timeout(Duration::from_mins(5), &mut opening).await.is_err();
    disk.go_on();
    assert!(is_waiting);
    let replica = opening.await.expect("opened");
    assert!(replica.leadership().leads);
    replica.shutdown().await;
}

#[tokio::test]
async fn replica_with_other_voters_does_not_open_without_peers() {
    let (wal, _thread) = log_on(Arc::new(SimDisk::new()));
    let member = RaftReplica::join(replica_on(&wal), Alone).await.expect("opened");
    let voters = BTreeMap::from([1, 2, 3].map(|voter| (voter, Peer::default())));
    member.raft().initialize(voters).await.expect("founded");
    member.shutdown().await;
    let refused = RaftReplica::open(replica_on(&wal)).await.err().expect("refused").to_string();
    assert!(refused.contains("other voters"), "{refused}");
}
