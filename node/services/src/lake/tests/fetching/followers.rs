//! Tests reads of a shard whose leader cannot use the store, and has not handed it over.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::Cluster;
use tallymesh_cluster::services::store_access::Operation;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::Move;
use tallymesh_protocol::query::events::ShardEventsQuery;
use tallymesh_protocol::query::request::{Partial, ShardQuery};
use tempfile::TempDir;

use super::{CountingStore, new_year};
use crate::lake::led;
use crate::lake::tests::{Node, PATIENCE, file, until};

const SHARD: ShardId = ShardId(0);

/// Three replicas of a shard with a file of windows and a file of one event. The first one leads.
struct Fleet {
    nodes: Vec<Node>,
    stores: Vec<Arc<CountingStore>>,
    _dir: TempDir,
}

impl Fleet {
    async fn start() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let by_member = Mutex::new(BTreeMap::<u64, Arc<CountingStore>>::new());
        let prepare = |router: &ShardRouter| {
            let store = Arc::<CountingStore>::default();
            router.local().read_history_with(store.clone());
            by_member.lock().insert(cluster(router).me(), store);
        };
        let nodes = Box::pin(Node::trio_with(dir.path(), &prepare)).await;
        let mut stores = Vec::new();
        for node in &nodes {
            let store = by_member.lock().remove(&cluster(&node.router).me()).expect("was prepared");
            store.events.get_or_init(|| node.history.clone());
            stores.push(store);
        }
        let (leader, router) = (&nodes[0], &nodes[0].router);
        until("the first leads", async || {
            nodes.iter().all(|node| node.router.is_ready())
                && led(router) == [SHARD]
                && router.local().glance(SHARD, |state| state.settings().keeps_raw()) == Some(true)
        })
        .await;
        leader.send_saved(0).await;
        let offload =
            async || leader.history.offload_raw_events(router, SHARD, leader.now_ms()).await;
        until("a file of events", offload).await;
        let file = file("default/rollups_1d/data/0-0.parquet");
        leader.apply(SHARD, Move::Merge { names: Vec::new(), file }).await;
        Self { nodes, stores, _dir: dir }
    }

    fn deny(&self, node: usize) {
        self.stores[node].denial.get_or_init(|| format!("node {node} is denied"));
    }

    /// Has a node fail one check, which is too few for a handover, and waits until all know it.
    async fn fail_check(&self, node: usize) {
        let its = cluster(&self.nodes[node].router);
        its.end_store_check(&its.begin_store_check(Operation::Read), false);
        let knows = |other: &Node| cluster(&other.router).store_fails_on(its.me());
        until("a heartbeat", async || self.nodes.iter().all(knows)).await;
    }

    /// Queries and searches through a node. Returns the query's progress and the number of events.
    async fn read(&self, node: usize, partial: Partial) -> [Result<usize, Problem>; 2] {
        let (router, answered) = (&self.nodes[node].router, Arc::<AtomicU32>::default());
        let query = Arc::new(ShardQuery { cells_max: 100, ..Arc::unwrap_or_clone(new_year()) });
        let asked = ShardEventsQuery { limit: 10, ..ShardEventsQuery::all("default") };
        let (mut queried, mut found) = tokio::join!(
            router.query_with_progress(query, PATIENCE, partial, answered.clone()),
            router.find_events(&asked, PATIENCE, partial),
        );
        [
            queried.answers.remove(0).1.map(|_| answered.load(Ordering::Relaxed) as usize),
            found.remove(0).1.map(|found| found.events.len()),
        ]
    }

    fn refusals_of_followers(&self) -> usize {
        self.stores[1..].iter().map(|store| store.refusals.load(Ordering::Relaxed)).sum()
    }
}

fn cluster(router: &ShardRouter) -> &Cluster {
    router.cluster().expect("is a member")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_with_the_store_answers_for_a_leader_without_it() {
    let fleet = Box::pin(Fleet::start()).await;
    fleet.deny(0);
    for node in 0..3 {
        assert_eq!(fleet.read(node, Partial::Fail).await, [Ok(1), Ok(1)], "through {node}");
    }
    fleet.deny(1);
    fleet.fail_check(1).await;
    fleet.nodes[0].send(1..2).await;
    for node in 0..3 {
        assert_eq!(fleet.read(node, Partial::Fail).await, [Ok(1), Ok(2)], "through {node}");
    }
    Node::stop_all(&fleet.nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_answers_for_a_leader_whose_store_hangs() {
    let fleet = Box::pin(Fleet::start()).await;
    fleet.deny(0);
    fleet.stores[0].hangs.store(true, Ordering::Relaxed);
    fleet.fail_check(0).await;
    for node in 0..2 {
        assert_eq!(fleet.read(node, Partial::Fail).await, [Ok(1), Ok(1)], "through {node}");
    }
    Node::stop_all(&fleet.nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_keeps_the_error_of_the_leader_and_spares_the_followers() {
    let fleet = Box::pin(Fleet::start()).await;
    (0..3).for_each(|node| fleet.deny(node));
    // Older builds send the same words, and a failure of the store is recognised by them.
    let errors = ["a part of the range is", "some of the events are"]
        .map(|what| format!("{what} in a file that cannot be read now: node 0 is denied"));
    let detail = |read: Result<usize, Problem>| read.expect_err("has no store").detail;
    assert_eq!(fleet.read(0, Partial::Allow).await.map(detail), errors);
    let refusals = fleet.refusals_of_followers();
    assert!(refusals <= 2, "two reads were repeated {refusals} times");

    fleet.fail_check(1).await;
    fleet.fail_check(2).await;
    assert_eq!(fleet.read(0, Partial::Allow).await.map(detail), errors);
    assert_eq!(fleet.refusals_of_followers(), refusals);
    Node::stop_all(&fleet.nodes).await;
}
