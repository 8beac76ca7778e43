//! Snapshots for followers that are too far behind: how they are sent and installed.

use super::*;
use crate::raft::LogId;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_that_needs_truncated_entries_gets_a_snapshot() {
    let nodes = cluster().await;
    let all: Vec<&Node> = nodes.iter().collect();
    write(&all, &encode_tick(1)).await;
    let led_by = leader(all.iter().copied()).await.id;
    let behind = nodes.iter().find(|node| node.id != led_by).expect("a follower");
    let rest = cut_off(&nodes, behind);
    let mut last = 0;
    for at in 2..=10 {
        last = write(&rest, &encode_tick(at)).await.index;
    }
    for node in &rest {
        reach(node, last).await;
        node.replica.trigger_snapshot();
        tokio::time::timeout(TIMEOUT, node.replica.wait_for_snapshot())
            .await
            .expect("written in time");
        node.replica
            .raft()
            .wait(Some(TIMEOUT))
            .metrics(|m| m.purged.is_some_and(|id| id.index >= last), "purged")
            .await
            .expect("in time");
    }
    assert!(behind.applied() < last);
    meet(&nodes);
    reach(behind, last).await;
    assert!(behind.replica.status().snapshot_index >= last, "not by entries: there are none left");
    assert_eq!(behind.state.read().state.log_time_ms(), 10);
    for node in &nodes {
        node.end().await;
    }
}

/// Simulates the receiver of a snapshot: fetches one byte of its files at each interval, and
/// answers after `answers_after`, if at all.
struct Receiver {
    began: Instant,
    byte_every: Duration,
    answers_after: Option<Duration>,
    deadlines: parking_lot::Mutex<Vec<Duration>>,
}

impl ReplicaChannel for Receiver {
    fn call(
        &self,
        _member: u64,
        rpc: Rpc,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        assert_eq!(rpc.kind, RpcKind::InstallSnapshot);
        self.deadlines.lock().push(deadline - Instant::now());
        let answers_after = self.answers_after;
        async move {
            match answers_after {
                Some(after) => tokio::time::sleep(after).await,
                None => futures::future::pending().await,
            }
            Ok(message::encode_snapshot_answer(&SnapshotResponse {
                vote: Vote::new_committed(1, 1),
            })
            .expect("encodes"))
        }
        .boxed()
    }

    fn given_bytes(&self, _member: u64, _shard: ShardId) -> u64 {
        (self.began.elapsed().as_millis() / self.byte_every.as_millis()) as u64
    }
}

/// Sends a snapshot to a `Receiver`. Returns whether the transfer succeeded, and how long it took.
async fn send_snapshot(byte_every: Duration, answers_after: Option<Duration>) -> (bool, Duration) {
    let receiver = Arc::new(Receiver {
        began: Instant::now(),
        byte_every,
        answers_after,
        deadlines: Default::default(),
    });
    let mut network =
        PeerNetworks::new(receiver.clone(), SHARD).new_client(2, &Peer::default()).await;
    let snapshot = Snapshot { meta: Default::default(), snapshot: Default::default() };
    let ttl = RPCOption::new(Duration::from_millis(250));
    let sent = network
        .full_snapshot(Vote::new_committed(1, 1), snapshot, futures::future::pending(), ttl)
        .await;
    assert_eq!(
        *receiver.deadlines.lock(),
        [SNAPSHOT_TIME_MAX],
        "asked once, for as long as it may take at all"
    );
    (sent.is_ok(), receiver.began.elapsed())
}

#[tokio::test(start_paused = true)]
async fn snapshot_transfer_is_repeated_without_progress_but_not_while_it_is_slow() {
    let second = Duration::from_secs(1);
    let never = 10 * SNAPSHOT_TIME_MAX;
    let (is_done, took) = send_snapshot(never, None).await;
    assert!(
        !is_done
            && took >= SNAPSHOT_STALL_MAX
            && took <= SNAPSHOT_STALL_MAX + 2 * SNAPSHOT_LOOK_INTERVAL,
        "{took:?}"
    );
    assert!(took < 60 * second, "a cluster has other followers to lose meanwhile");
    let (is_done, took) = send_snapshot(SNAPSHOT_STALL_MAX - second, Some(1_800 * second)).await;
    assert!(is_done && took == 1_800 * second, "slow as it is, it moves: {took:?}");
    let (is_done, _) = send_snapshot(never, Some(SNAPSHOT_STALL_MAX - second)).await;
    assert!(is_done, "installing takes time too");
}

/// Answers a snapshot request like a server that could not fetch the files.
struct Refuses(NotFetched);

impl ReplicaChannel for Refuses {
    fn call(
        &self,
        member: u64,
        _rpc: Rpc,
        _deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let error = PeerError::Refused {
            node: NodeId::from_member(member, 0),
            refusal: self.0.clone().into(),
        };
        async { Err(error) }.boxed()
    }

    fn given_bytes(&self, _member: u64, _shard: ShardId) -> u64 {
        0
    }
}

#[tokio::test]
async fn leader_learns_that_its_snapshot_files_are_damaged() {
    for (why, is_damaged) in [
        (NotFetched::Damaged("other checksum".into()), true),
        (NotFetched::Failed("it went away".into()), false),
    ] {
        let networks = PeerNetworks::new(Arc::new(Refuses(why)), SHARD);
        let snapshot = Snapshot { meta: Default::default(), snapshot: Default::default() };
        let (mut network, ttl) =
            (networks.clone().new_client(2, &Peer::default()).await, RPCOption::new(TIMEOUT));
        let sent = network
            .full_snapshot(Vote::new_committed(1, 1), snapshot, futures::future::pending(), ttl)
            .await;
        assert!(sent.is_err());
        assert_eq!(
            [networks.gave_damaged().take(), networks.gave_damaged().take()],
            [is_damaged, false]
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn snapshot_is_installed_even_if_the_caller_has_gone_and_the_next_one_waits() {
    let (leader_node, node) = (Node::start(1).await, Node::start(2).await);
    leader_node.replica.initialize(BTreeMap::from([(1, Peer::default())])).await.expect("founded");
    let last = write(&[&leader_node], &encode_tick(7)).await.index;
    reach(&leader_node, last).await;
    leader_node.replica.trigger_snapshot();
    tokio::time::timeout(TIMEOUT, leader_node.replica.wait_for_snapshot())
        .await
        .expect("written in time");
    let snapshot =
        leader_node.replica.raft().get_snapshot().await.expect("runs").expect("a snapshot");
    let vote = leader_node.replica.raft().metrics().borrow().vote;
    let notice = message::encode_snapshot(vote, &snapshot).expect("encodes");

    let counts = Arc::new(Fetches::default());
    let mut fetched = counts.count.subscribe();
    let server = ReplicaServer::new(node.replica.voter(Arc::new(node.peers.clone())));
    let held = hold_state(&node);
    let first = tokio::spawn({
        let (server, counts, notice) = (server.clone(), counts.clone(), notice.clone());
        async move { asked_with(&server, &*counts, RpcKind::InstallSnapshot, notice).await }
    });
    tokio::time::timeout(TIMEOUT, fetched.wait_for(|count| *count == 1))
        .await
        .expect("in time")
        .expect("runs");
    first.abort();
    assert!(first.await.is_err_and(|e| e.is_cancelled()), "its asker has gone");

    let second = asked_with(&server, &*counts, RpcKind::InstallSnapshot, notice);
    tokio::pin!(second);
    assert!(tokio::time::timeout(A_WHILE, &mut second).await.is_err(), "nothing is installed yet");
    assert_eq!(*fetched.borrow(), 1, "another snapshot's files do not come in between");
    drop(held);
    tokio::time::timeout(TIMEOUT, second).await.expect("in time").expect("installed");
    assert_eq!(*fetched.borrow(), 2);
    let applied = node.state.read().last_log_id.map(|id| id.index);
    assert_eq!(applied, Some(last), "when it is answered it is done");
    leader_node.end().await;
    node.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn shorter_log_of_a_later_term_is_truncated_before_a_snapshot_is_installed() {
    use openraft::{Entry, EntryPayload, Membership};

    let id = codec::log_id;
    let members = BTreeMap::from([7, 8, 9].map(|member| (member, Peer::default())));
    let members = Membership::from(members);
    // Sends a whole log, given the term of each entry.
    let send = async |node: &Node, term: u64, terms: &[u64], leader_commit: Option<LogId>| {
        let entries = terms.iter().zip(0..).map(|(term, index)| Entry {
            log_id: id(*term, index),
            payload: match index {
                0 => EntryPayload::Membership(members.clone()),
                _ => EntryPayload::Blank,
            },
        });
        let append = AppendEntriesRequest::<ShardRaft> {
            vote: Vote::new_committed(term, 7),
            prev_log_id: None,
            entries: entries.collect(),
            leader_commit,
        };
        let answer = node.replica.raft().append_entries(append).await.expect("runs");
        assert!(answer.is_ok(), "{answer:?}");
    };
    let (source, node) = (Node::start(8).await, Node::start(9).await);
    send(&node, 3, &[0, 2, 3, 3], None).await;
    send(&source, 4, &[0, 2, 2, 2, 2, 2, 2], Some(id(2, 6))).await;
    reach(&source, 6).await;
    source.replica.trigger_snapshot();
    tokio::time::timeout(TIMEOUT, source.replica.wait_for_snapshot()).await.expect("in time");
    let snapshot = source.replica.raft().get_snapshot().await.expect("runs").expect("a snapshot");
    let notice =
        |term| message::encode_snapshot(Vote::new_committed(term, 7), &snapshot).expect("encodes");
    let server = ReplicaServer::new(node.replica.voter(Arc::new(node.peers.clone())));
    let last = || server.voter().status().last;

    asked(&server, RpcKind::InstallSnapshot, notice(2)).await.expect("answered");
    assert_eq!(last(), Some(id(3, 3)), "a deposed leader deletes nothing");

    // The purge waits for the state, so this is the log that a crash would leave.
    let held = hold_state(&node);
    let installed = tokio::spawn({
        let (server, notice) = (server.clone(), notice(4));
        async move { asked(&server, RpcKind::InstallSnapshot, notice).await }
    });
    let truncated = async {
        while last() != Some(id(2, 1)) {
            assert!(!installed.is_finished(), "the log still ends with {:?}", last());
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, truncated).await.expect("only term 3 is deleted");
    drop(held);
    installed.await.expect("no panic").expect("installed");

    send(&node, 4, &[0, 2, 2, 2, 2, 2, 2, 4], Some(id(4, 7))).await;
    reach(&node, 7).await;
    source.end().await;
    node.end().await;
}
