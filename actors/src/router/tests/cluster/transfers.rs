//! Leadership transfers of shards and of the metadata group.

use tallymesh_protocol::command::encode_tick;

use super::*;

/// Three nodes, of which the first leads the shard. The second has all entries, but its disk hangs.
struct SlowTarget {
    nodes: Vec<(ShardRouter, Cluster, tempfile::TempDir)>,
    disk: Arc<SimDisk>,
}

impl SlowTarget {
    async fn start() -> Self {
        let mut disks: Vec<Arc<SimDisk>> = (0..3).map(|_| Arc::new(SimDisk::new())).collect();
        let mut nodes = cluster_on(disks.clone()).await;
        until("all are ready", || nodes.iter().all(|(router, _, _)| router.is_ready())).await;
        assert!(nodes[0].0.append(vec![(SHARD, batch(0..10))], TIMEOUT).await[0].is_ok());
        let preferred = nodes[0].1.state().placement[0].replicas[0];
        let leader = nodes.iter().position(|node| node.1.me() == preferred).expect("one of them");
        nodes.swap(0, leader);
        disks.swap(0, leader);
        // A new leader delays its first transfer, and a tick meanwhile would make the target lag.
        let nobody = 7;
        nodes[0].1.transfer(SHARD, nobody).await;
        until("all vote, and have all entries", || {
            nodes[0].1.replica(SHARD).map(|replica| replica.group()).is_some_and(|group| {
                let has_all = group.matched.values().all(|index| *index == group.last_log_index);
                group.leads && group.voters.len() == 3 && group.joint.is_none() && has_all
            })
        })
        .await;
        disks[1].hang();
        Self { nodes, disk: disks.swap_remove(1) }
    }

    fn transfer(&self) -> tokio::task::JoinHandle<()> {
        let (leader, target) = (self.nodes[0].1.clone(), self.nodes[1].1.me());
        tokio::spawn(async move { leader.transfer(SHARD, target).await })
    }

    fn takes_writes(&self) -> bool {
        self.nodes[0].0.local().running()[0].takes_writes()
    }

    async fn write(&self, within: Duration) -> bool {
        self.nodes[0].0.append(vec![(SHARD, batch(10..20))], within).await[0].is_ok()
    }

    async fn end(self) {
        self.disk.go_on();
        futures::future::join_all(self.nodes.iter().map(|(router, _, _)| router.shutdown())).await;
    }
}

impl Drop for SlowTarget {
    /// Otherwise a test that fails would wait for the disk.
    fn drop(&mut self) {
        self.disk.go_on();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn target_that_is_slow_to_campaign_still_wins_its_first_election() {
    let test = SlowTarget::start().await;
    let leadership = || test.nodes[0].1.replica(SHARD).expect("a replica").leadership();
    let (before, transfer) = (leadership(), test.transfer());
    until("it waits for the next leader", || !test.takes_writes()).await;
    // A second transfer has to wait its turn, or its target would split the vote.
    let (leader, other) = (test.nodes[0].1.clone(), test.nodes[2].1.me());
    let second = tokio::spawn(async move { leader.transfer(SHARD, other).await });
    assert!(!test.write(Duration::from_millis(600)).await);
    // Ticks and the entries of history bypass the queue of batches.
    assert!(test.nodes[0].0.local().running()[0].parts.propose(encode_tick).await.is_err());
    test.disk.go_on();
    transfer.await.expect("ends");
    second.await.expect("ends");
    let after = leadership();
    assert_eq!((after.leader, after.term), (Some(test.nodes[1].1.me()), before.term + 1));
    test.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn target_that_lags_holds_up_no_writes() {
    let test = SlowTarget::start().await;
    assert!(test.write(TIMEOUT).await);
    let transfer = test.transfer();
    until("it has given up", || {
        assert!(test.takes_writes());
        transfer.is_finished()
    })
    .await;
    test.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shard_accepts_writes_again_after_an_aborted_transfer() {
    let test = SlowTarget::start().await;
    let transfer = test.transfer();
    until("it waits for the next leader", || !test.takes_writes()).await;
    transfer.abort();
    assert!(transfer.await.is_err(), "it had not ended");
    assert!(test.write(TIMEOUT).await);
    test.end().await;
}

fn metadata_term(cluster: &Cluster) -> u64 {
    RaftReplica::group_of(&cluster.meta().expect("a member").raft()).term
}

/// By the time a node has left, it has a successor, so no node has to detect a lost leader. With
/// five voters, the three other nodes have to release their leases.
async fn leaving_node_transfers_leadership_of_the_metadata_group(size: usize) {
    let nodes = cluster_of(size).await;
    let leader = nodes
        .iter()
        .position(|(_, cluster, _)| cluster.meta().is_some_and(|meta| meta.leads()))
        .expect("somebody leads");
    let (router, leaves, _) = &nodes[leader];
    // Leadership can only be transferred to a node that is known not to be leaving.
    until("the others are heard", || leaves.metadata_target().is_some()).await;
    let (term, version) =
        (metadata_term(leaves), router.definitions_of(&Tenant::default()).version());
    router.leave().await;

    let led_by = metadata_leader(leaves).expect("it knows who leads now");
    assert_ne!(led_by, leaves.me());
    assert!(!leaves.meta().is_some_and(|meta| meta.leads()));
    let (_, successor, _) =
        nodes.iter().find(|(_, cluster, _)| cluster.me() == led_by).expect("one of them");
    assert!(successor.meta().is_some_and(|meta| meta.leads()));
    assert_eq!(metadata_term(successor), term + 1, "at the first attempt");
    let (other, _, _) = &nodes[(leader + 1) % size];
    assert_eq!(
        other.define(&Author::default(), &Tenant::default(), version, Vec::new()).await,
        Ok(())
    );
    until("all know", || {
        nodes.iter().all(|(router, _, _)| {
            router.definitions_of(&Tenant::default()).version() == version + 1
        })
    })
    .await;
    futures::future::join_all(nodes.iter().map(|(router, _, _)| router.shutdown())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leaving_node_of_three_transfers_leadership_of_the_metadata_group() {
    leaving_node_transfers_leadership_of_the_metadata_group(3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leaving_node_of_five_transfers_leadership_of_the_metadata_group() {
    leaving_node_transfers_leadership_of_the_metadata_group(5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transfer_by_a_node_that_does_not_lead_deposes_nobody() {
    let nodes = cluster_of(3).await;
    let leads = |cluster: &Cluster| cluster.meta().is_some_and(|meta| meta.leads());
    let (leading, others): (Vec<&Cluster>, Vec<&Cluster>) =
        nodes.iter().map(|(_, cluster, _)| cluster).partition(|cluster| leads(cluster));
    let term = metadata_term(leading[0]);
    others[0].transfer_metadata(others[1].me()).await;
    assert_eq!(
        nodes.iter().map(|(_, cluster, _)| metadata_term(cluster)).collect::<Vec<_>>(),
        [term; 3]
    );
    assert!(leads(leading[0]));
    futures::future::join_all(nodes.iter().map(|(router, _, _)| router.shutdown())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drained_node_gives_up_leadership_of_the_metadata_group() {
    let nodes = cluster_of(3).await;
    let (_, drained, _) = nodes
        .iter()
        .find(|(_, cluster, _)| cluster.meta().is_some_and(|meta| meta.leads()))
        .expect("somebody leads");
    drained.set_draining(&Author::default(), drained.me(), true).await.expect("decided");
    let is_led =
        |cluster: &Cluster| metadata_leader(cluster).is_some_and(|leader| leader != drained.me());
    until("another leads", || nodes.iter().all(|(_, cluster, _)| is_led(cluster))).await;
    assert!(!drained.meta().is_some_and(|meta| meta.leads()));
    futures::future::join_all(nodes.iter().map(|(router, _, _)| router.shutdown())).await;
}
