//! The log that a leader keeps for a follower that lags.

use futures::future::join_all;

use super::*;

/// Room for a few hundred ticks.
const LIMITS: CatchUpLimits = CatchUpLimits { bytes_max: 16 * SEGMENT_BYTES, free_bytes_min: 0 };

/// Returns the leader, and a follower that had all entries and is now cut off.
async fn lose_a_follower(nodes: &[Node]) -> (&Node, &Node) {
    let leader = leader(nodes).await;
    let follower = nodes.iter().find(|node| node.id != leader.id).expect("a follower");
    reach(follower, write(&[leader], &encode_tick(1)).await.index).await;
    cut_off(nodes, follower);
    (leader, follower)
}

/// Writes this many entries, and then a snapshot. Returns the last index.
async fn write_and_save(leader: &Node, entries: usize) -> u64 {
    let written = join_all((0..entries).map(|_| leader.replica.propose(encode_tick(1)))).await;
    let last = written.into_iter().map(|entry| entry.expect("committed").index).max();
    let last = last.expect("an entry");
    reach(leader, last).await;
    leader.replica.trigger_snapshot();
    tokio::time::timeout(TIMEOUT, leader.replica.wait_for_snapshot()).await.expect("saved");
    last
}

/// Whether all but the few entries that always remain are purged within this time.
async fn is_purged(leader: &Node, last: u64, within: Duration) -> bool {
    let wait = leader.replica.raft().wait(Some(within));
    wait.metrics(|m| m.purged.is_some_and(|id| id.index + 4 >= last), "purged").await.is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_that_was_away_briefly_needs_no_snapshot() {
    let nodes = cluster_with(3, Some(LIMITS)).await;
    let (leader, follower) = lose_a_follower(&nodes).await;
    let last = write_and_save(leader, 50).await;
    assert!(!is_purged(leader, last, A_WHILE).await);
    meet(&nodes);
    reach(follower, last).await;
    assert_eq!(*follower.fetches.count.borrow(), 0);
    assert!(is_purged(leader, last, TIMEOUT).await);
    join_all(nodes.iter().map(Node::end)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_beyond_the_limit_needs_one_snapshot_however_slowly_it_fetches() {
    let nodes = cluster_with(3, Some(LIMITS)).await;
    let (leader, follower) = lose_a_follower(&nodes).await;
    let last = write_and_save(leader, 1_000).await;
    assert!(is_purged(leader, last, TIMEOUT).await);

    let (gate, mut count) =
        (follower.fetches.gate.lock().await, follower.fetches.count.subscribe());
    meet(&nodes);
    tokio::time::timeout(TIMEOUT, count.changed()).await.expect("in time").expect("it runs");
    write_and_save(leader, 20).await;
    let last = write_and_save(leader, 20).await;
    assert!(!is_purged(leader, last, A_WHILE).await);
    drop(gate);
    reach(follower, last).await;
    assert_eq!(*count.borrow(), 1);
    join_all(nodes.iter().map(Node::end)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_kept_for_a_follower_on_a_nearly_full_disk() {
    let nodes = cluster_with(3, Some(CatchUpLimits { free_bytes_min: u64::MAX, ..LIMITS })).await;
    let (leader, _) = lose_a_follower(&nodes).await;
    let last = write_and_save(leader, 20).await;
    assert!(is_purged(leader, last, TIMEOUT).await);
    join_all(nodes.iter().map(Node::end)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn follower_takes_missed_entries_no_faster_than_it_applies_them() {
    let nodes = cluster_with(3, Some(CatchUpLimits { bytes_max: u64::MAX, ..LIMITS })).await;
    let (leader, follower) = lose_a_follower(&nodes).await;
    let last = write_and_save(leader, 400).await;
    let held = hold_state(follower);
    meet(&nodes);
    let gets = async |index: u64, within: Duration| {
        let wait = follower.replica.raft().wait(Some(within));
        wait.metrics(|m| m.last_log_index >= Some(index), "appended").await.is_ok()
    };
    assert!(gets(50, TIMEOUT).await);
    assert!(!gets(last, A_WHILE).await);
    drop(held);
    reach(follower, last).await;
    join_all(nodes.iter().map(Node::end)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn slow_follower_that_keeps_answering_does_not_hold_the_log_beyond_the_limit() {
    let nodes = cluster_with(3, Some(LIMITS)).await;
    let (leader, follower) = lose_a_follower(&nodes).await;
    write_and_save(leader, 200).await;
    // From now on it answers each append after five seconds, so the rest would take it minutes.
    let held = hold_state(follower);
    meet(&nodes);
    let wait = follower.replica.raft().wait(Some(TIMEOUT));
    wait.log_index_at_least(Some(50), "appended").await.expect("in time");
    let last = write_and_save(leader, 3_000).await;
    assert!(is_purged(leader, last, TIMEOUT).await);
    drop(held);
    reach(follower, last).await;
    assert_eq!(*follower.fetches.count.borrow(), 1);
    join_all(nodes.iter().map(Node::end)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_whose_log_is_no_longer_purged_asks_to_be_reopened() {
    let node = Node::start_with(1, Some(LIMITS)).await;
    assert_eq!(node.replica.ended_by_itself(), None);
    let task = node.replica.purging.lock().as_ref().expect("it runs").0.abort_handle();
    task.abort();
    while !task.is_finished() {
        tokio::task::yield_now().await;
    }
    assert!(node.replica.ended_by_itself().is_some_and(|why| why.contains("purges")));
    node.end().await;
}
