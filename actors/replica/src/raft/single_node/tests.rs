//! Tests `SingleNodeReplica` on a simulated disk, running the log's writer step by step.

use std::path::Path;
use std::time::Duration;

use tallymesh_protocol::command::encode_tick;
use tallymesh_storage::clock::SystemClock;
use tallymesh_storage::disk::{Disk, SimDisk};
use tallymesh_storage::wal::{WalOptions, WalWriter};
use tokio::sync::oneshot;

use super::*;
use crate::raft::tests::open_stoppable;
use crate::raft::{Blocking, DurableIndex, OpenReplica, runtime};

const SHARD: ShardId = ShardId(2);
const NODE: u64 = 1;

struct Bench {
    disk: SimDisk,
    writer: WalWriter,
    replica: SingleNodeReplica,
}

type Outcome = oneshot::Receiver<Result<Committed, ReplicatorError>>;

impl Bench {
    async fn start(disk: SimDisk) -> Self {
        let machine: Arc<dyn Disk> = Arc::new(disk.clone());
        let opened = Wal::open(
            machine.clone(),
            Arc::new(SystemClock::new()),
            Path::new("/log"),
            WalOptions::default(),
        )
        .expect("log");
        let (wal, mut writer) = (opened.wal, opened.writer);
        let (durable, covered) = DurableIndex::new(None);
        let stop = StopReason::new(SHARD);
        let log = LogStore::open(wal.clone(), SHARD, covered, stop.clone()).expect("store");
        let state =
            open_stoppable(machine, Path::new("/state"), durable, Blocking::Inline, stop.clone());
        let open = OpenReplica {
            node: NODE,
            shard: SHARD,
            log: log.clone(),
            state: state.clone(),
            stop: stop.clone(),
        };
        let begin = async {
            let raft = RaftReplica::open(open).await.expect("leads alone");
            raft.propose(encode_tick(1)).await.expect("applied");
            SingleNodeReplica::take_over(&raft, NODE, wal, &log, state, stop)
                .await
                .expect("takes over")
        };
        tokio::pin!(begin);
        let replica = loop {
            tokio::select! {
                replica = &mut begin => break replica,
                () = tokio::time::sleep(Duration::from_millis(1)) => drop(writer.step()),
            }
        };
        Self { disk, writer, replica }
    }

    fn submit(&self, log_time_ms: i64) -> Outcome {
        let (sender, outcome) = oneshot::channel();
        self.replica
            .submit(encode_tick(log_time_ms), Box::new(move |result| drop(sender.send(result))));
        outcome
    }

    fn log_time(&self) -> i64 {
        self.replica.inner.state.shared().read().state.log_time_ms()
    }
}

/// Lets every other task run until it has to wait.
async fn run_other_tasks() {
    for _ in 0..20 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn outcomes_come_in_order_after_a_shared_sync() {
    let mut bench = Bench::start(SimDisk::new()).await;
    let before = bench.replica.status();
    assert_eq!(
        (before.leader, before.is_leader, before.applied_index),
        (Some(NODE), true, before.last_log_index)
    );
    let mut outcomes: Vec<Outcome> = (2..5).map(|log_time| bench.submit(log_time)).collect();
    run_other_tasks().await;
    assert!(outcomes.iter_mut().all(|outcome| outcome.try_recv().is_err()), "nothing is synced");
    assert_eq!(
        (bench.log_time(), bench.replica.status().applied_index),
        (1, before.applied_index),
        "nor applied"
    );
    let syncs = bench.disk.counts().syncs;
    assert_eq!(bench.writer.step(), 3, "none waits for another's sync");
    assert_eq!(bench.disk.counts().syncs, syncs + 1);
    for (n, outcome) in (1..).zip(outcomes) {
        assert_eq!(
            outcome.await.expect("told"),
            Ok(Committed { index: before.applied_index + n, ..Committed::default() })
        );
    }
    assert_eq!(bench.log_time(), 4);
    assert_eq!(bench.replica.read_barrier().await, Ok(before.applied_index + 3));
}

#[tokio::test]
async fn command_can_be_submitted_from_the_callback_of_another() {
    let mut bench = Bench::start(SimDisk::new()).await;
    let (sender, mut told) = tokio::sync::mpsc::unbounded_channel();
    let replica = Arc::new(bench.replica);
    let (again, second) = (replica.clone(), sender.clone());
    let first = move |result: Result<Committed, _>| {
        let _ = sender.send(result.map(|committed| committed.index));
        again.submit(
            encode_tick(3),
            Box::new(move |result| drop(second.send(result.map(|committed| committed.index)))),
        );
    };
    replica.submit(encode_tick(2), Box::new(first));
    bench.writer.step();
    let one = told.recv().await.expect("told").expect("written");
    bench.writer.step();
    assert_eq!(told.recv().await, Some(Ok(one + 1)));
}

#[tokio::test]
async fn failed_sync_stops_the_replica_and_fails_all_pending_commands() {
    let mut bench = Bench::start(SimDisk::new()).await;
    let outcomes = [bench.submit(2), bench.submit(3)];
    bench.disk.fail_next_sync();
    bench.writer.step();
    for outcome in outcomes {
        assert!(matches!(
            outcome.await.expect("told"),
            Err(ReplicatorError::Stopped(why)) if why.contains("sync")
        ));
    }
    assert_eq!(bench.log_time(), 1, "what is not on the disk is not applied");
    assert!(matches!(bench.submit(4).await.expect("told"), Err(ReplicatorError::Stopped(_))));
    let status = bench.replica.status();
    assert!(!status.is_leader && status.stopped.is_some_and(|why| why.contains("sync")));
    assert!(bench.replica.read_barrier().await.is_err());
    bench.replica.shutdown().await;
}

#[tokio::test]
async fn shutdown_fails_pending_commands_and_openraft_continues_from_the_log() {
    let disk = SimDisk::new();
    let mut bench = Bench::start(disk.clone()).await;
    let written = bench.submit(7);
    bench.writer.step();
    let index = written.await.expect("told").expect("written").index;
    let unwritten = bench.submit(8);
    bench.replica.shutdown().await;
    assert!(matches!(unwritten.await.expect("told"), Err(ReplicatorError::Stopped(_))));
    assert!(matches!(bench.submit(9).await.expect("told"), Err(ReplicatorError::Stopped(_))));
    bench.replica.shutdown().await;
    drop(bench);
    disk.kill();
    // The restart appends a tick after that entry.
    let again = Bench::start(disk).await;
    assert!(again.replica.status().applied_index > index);
    assert_eq!(again.log_time(), 7);
}

#[tokio::test]
async fn snapshot_truncates_the_log() {
    let mut bench = Bench::start(SimDisk::new()).await;
    for log_time in 2..6 {
        let outcome = bench.submit(log_time);
        bench.writer.step();
        outcome.await.expect("told").expect("written");
    }
    let applied = bench.replica.status().applied_index;
    bench.replica.trigger_snapshot();
    let saved = bench.replica.wait_for_snapshot();
    run_other_tasks().await;
    assert_eq!(bench.replica.status().snapshot_index, 0, "its log is still there");
    bench.writer.step();
    saved.await;
    assert_eq!(bench.replica.status().snapshot_index, applied);
    assert_eq!(bench.replica.inner.wal.state(SHARD.0).expect("reads").entries, None);
    let outcome = bench.submit(9);
    bench.writer.step();
    assert_eq!(
        outcome.await.expect("told").expect("written").index,
        applied + 1,
        "and goes on behind it"
    );
}

#[tokio::test]
async fn panic_in_a_callback_stops_the_replica_and_the_others_are_notified() {
    let mut bench = Bench::start(SimDisk::new()).await;
    bench.replica.submit(encode_tick(2), Box::new(|_| panic!("on purpose")));
    let other = bench.submit(3);
    bench.writer.step();
    assert!(matches!(
        other.await.expect("told"),
        Err(ReplicatorError::Stopped(why)) if why.contains("panicked")
    ));
    assert!(bench.replica.status().stopped.is_some());
    bench.replica.trigger_snapshot();
    run_other_tasks().await;
    assert_eq!(bench.replica.status().snapshot_index, 0, "nothing is saved any more");
}

#[tokio::test]
async fn panic_while_applying_stops_the_replica_and_the_partial_state_is_not_saved() {
    let mut bench = Bench::start(SimDisk::new()).await;
    // The hook is called while the state is locked.
    let hooks = runtime::Hooks {
        spawned: Box::new(|_, _| {}),
        random: Box::new(|_| 4),
        pause: Box::new(|_| Duration::ZERO),
        may_run: Box::new(|_, _| true),
        changed: Box::new(|_, _| panic!("on purpose")),
    };
    let (panicking, other) = (bench.submit(2), bench.submit(3));
    bench.writer.step();
    runtime::set_hooks(Some(hooks));
    run_other_tasks().await;
    runtime::set_hooks(None);
    for outcome in [panicking, other] {
        assert_eq!(
            outcome.await.expect("told"),
            Err(ReplicatorError::NotLeader { leader: None }),
            "it begins again"
        );
    }
    assert!(
        bench
            .replica
            .status()
            .stopped
            .is_some_and(|why| why.starts_with("applying entry") && why.ends_with("panicked"))
    );
    assert!(!bench.replica.status().is_leader && bench.replica.read_barrier().await.is_err());
    assert!(
        bench.replica.inner.state.clone().build_snapshot().await.is_err(),
        "also by who is at it already"
    );
}

#[tokio::test]
async fn lost_log_writer_fails_pending_commands() {
    let bench = Bench::start(SimDisk::new()).await;
    let outcome = bench.submit(2);
    // As if the writer's thread had panicked.
    bench.replica.inner.wal.lose_writer();
    assert_eq!(outcome.await.expect("told"), Err(ReplicatorError::NotLeader { leader: None }));
    assert!(bench.replica.inner.stop.may_restart(), "what is in the files is whole");
}

#[test]
fn commands_have_the_same_encoding_as_with_openraft() {
    let command = encode_tick(77);
    let entry = Entry {
        log_id: codec::log_id(3, 9),
        payload: EntryPayload::Normal(Command(command.clone())),
    };
    assert_eq!(
        codec::encode_own_command(3, 9, 8, command),
        codec::encode_own_entry(entry, 8).expect("encodes")
    );
}
