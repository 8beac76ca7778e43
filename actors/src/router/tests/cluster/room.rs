//! Shards stay away from a disk that has no room for them.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_does_not_fit_stays_where_it_is() {
    let mut disks: Vec<Arc<SimDisk>> = (0..2).map(|_| Arc::new(SimDisk::new())).collect();
    let mut nodes = cluster_with(disks.clone(), Some(1)).await;
    until("all are ready", || nodes.iter().all(|(router, _, _)| router.is_ready())).await;
    let placed = nodes[0].1.state().placement[0].clone();
    if placed.replicas != [nodes[0].1.me()] {
        nodes.reverse();
        disks.reverse();
    }
    let ((router, holder, _), (_, small, dir)) = (&nodes[0], &nodes[1]);
    for from in (0..200_000).step_by(20_000) {
        assert!(
            router.append(vec![(SHARD, batch(from..from + 20_000))], PATIENCE).await[0].is_ok()
        );
    }
    drop(router.capture_shard(SHARD, PATIENCE).await.expect("saves"));
    let replica = holder.replica(SHARD).expect("is open");
    until("the log is purged", || replica.raft().metrics().borrow().purged.is_some()).await;
    assert!(holder.plan_move(SHARD.0, small.me()).is_ok());

    let space = disks[1].space(dir.path()).expect("is measured");
    disks[1].set_capacity(Some(space.total_bytes - space.free_bytes + (2 << 20)));
    for asked in [holder, small] {
        let refuses =
            || asked.plan_move(SHARD.0, small.me()).is_err_and(|why| why.0.contains("no room"));
        until("a move is refused", refuses).await;
    }

    // An older build moves it all the same.
    let (from_generation, replicas) = (placed.generation, vec![small.me()]);
    let place = MetaCommand::Place { shard: SHARD.0, from_generation, replicas };
    holder.propose(place, PATIENCE).await.expect("decided");
    until("it says why", || small.room_warnings().concat().contains("a copy of shard 0")).await;
    until("the move is cancelled", || holder.state().placement[0].replicas == placed.replicas)
        .await;
    assert_eq!(nodes[1].0.local().log().obstacle(), None);
    assert_eq!(counts(&nodes[1].0).await, BTreeMap::from([(0, 200_000)]));
    futures::future::join_all(nodes.iter().map(|(router, _, _)| router.shutdown())).await;
}
