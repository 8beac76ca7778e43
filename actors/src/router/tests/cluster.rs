//! Tests clusters of one or several nodes in one process: reopening replicas that openraft ended,
//! transferring leadership, and when metadata changes become visible.

mod joint;
mod minority;
mod room;
mod shrinking;
mod transfers;

use std::sync::atomic::{AtomicU8, Ordering};

use tallymesh_cluster::meta::MetaCommand;
use tallymesh_cluster::meta::audit::{Author, with_audit_entry};
use tallymesh_cluster::meta::settings::SettingsChange;
use tallymesh_cluster::{Cluster, ClusterOptions, Route};
use tallymesh_protocol::query::request::TimeRange;
use tallymesh_replica::raft::RaftReplica;
use tallymesh_storage::clock::SystemClock;
use tallymesh_storage::disk::{RealDisk, SimDisk};
use tallymesh_storage::files::ImmutableFiles;
use tallymesh_storage::shard::MetricMark;
use tallymesh_supervision::Supervisor;

use super::*;

const PATIENCE: Duration = Duration::from_secs(120);
const SHARD: ShardId = ShardId(0);

/// Returns a free address that nothing else will take. On the usual loopback address, a port that
/// was free a moment ago may already be used by an outgoing connection.
fn free_address() -> String {
    // Two callers may get the same port before either listens on it, so each gets its own loopback
    // address.
    static CALLS: AtomicU8 = AtomicU8::new(0);
    let [_, a, b, c] = std::process::id().to_be_bytes();
    let host = 1 + a.wrapping_add(CALLS.fetch_add(1, Ordering::Relaxed)) % 250;
    let listener = std::net::TcpListener::bind(format!("127.{host}.{b}.{c}:0")).expect("a port");
    listener.local_addr().expect("its address").to_string()
}

pub(super) fn alone() -> ClusterOptions {
    let peer = free_address();
    member("n1".to_owned(), peer.clone(), vec![peer])
}

fn member(name: String, peer: String, join: Vec<String>) -> ClusterOptions {
    ClusterOptions {
        name,
        cluster_name: "alone".to_owned(),
        listen: peer.clone(),
        advertise: peer,
        join,
        expect: None,
        http: "127.0.0.1:1".to_owned(),
        cookie: "secret".to_owned(),
        tls: None,
        replication: None,
        version: "0".to_owned(),
        lost_after: Duration::from_secs(600),
        replica_gc_delay: Duration::from_secs(600),
        bulk_bytes_per_second: 1 << 20,
        disk: Default::default(),
    }
}

/// Waits until `holds` is true.
pub(super) async fn until(what: &str, holds: impl Fn() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !holds() {
        assert!(Instant::now() < deadline, "{what}: not within {PATIENCE:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_that_openraft_ended_is_reopened_with_every_acked_write() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = options(Arc::new(RealDisk), Arc::new(SystemClock::new()), dir.path(), 2);
    let (waiting, _) = watch::channel(String::new());
    let router = ShardRouter::start_cluster(options, alone(), &waiting).await.expect("starts");
    let cluster = router.cluster().cloned().expect("a cluster");
    until("the shards are led", || {
        [0, 1].iter().all(|s| cluster.replica(ShardId(*s)).is_some_and(|r| r.leadership().leads))
    })
    .await;
    assert_eq!(
        router.append(vec![(ShardId(0), batch(0..100))], TIMEOUT).await[0]
            .as_ref()
            .map(|o| o.counted),
        Ok(100)
    );

    let ended = cluster.replica(ShardId(0)).expect("a replica");
    // File names must be unique across nodes, because a name always stands for the same content.
    let name_of_next = |replica: &RaftReplica| {
        replica.snapshots().files().clone().write("keys", b"any").expect("written").name
    };
    let written = name_of_next(&ended);
    ended.raft().shutdown().await.expect("ends");
    until("it has ended", || ended.ended_by_itself().is_some()).await;
    until("another is open", || {
        cluster
            .replica(ShardId(0))
            .is_some_and(|r| !Arc::ptr_eq(&r, &ended) && r.leadership().leads)
    })
    .await;
    let again = router.append(vec![(ShardId(0), batch(50..150))], TIMEOUT).await;
    assert_eq!(again[0].as_ref().map(|o| (o.counted, o.duplicates)), Ok((50, 50)));
    assert_ne!(name_of_next(&cluster.replica(ShardId(0)).expect("a replica")), written);
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_is_not_ready_before_its_replicas_are_open() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = options(Arc::new(RealDisk), Arc::new(SystemClock::new()), dir.path(), 1);
    let supervisor = Supervisor::start("node");
    let (local, _log) =
        LocalShards::open(options.local(Blocking::Threads, 1 << 20), &supervisor).expect("a log");
    let services = NodeServices::new(supervisor, options.clock.clone());
    let (waiting, _) = watch::channel(String::new());
    let started = tallymesh_cluster::start(
        &options,
        alone(),
        local.clone(),
        services.clone(),
        None,
        &waiting,
    )
    .await;
    let cluster = started.expect("it belongs to a cluster");
    assert!(cluster.readiness().is_err_and(|why| why.contains("has not opened its copies")));
    cluster.open_replicas().await;
    until("it is ready", || cluster.readiness().is_ok()).await;
    cluster.stop_actors().await;
    local.shutdown(&services.supervisor, &|_| true).await;
    cluster.shutdown().await;
    services.supervisor.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metadata_group_that_openraft_ended_restarts_with_its_state() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = options(Arc::new(RealDisk), Arc::new(SystemClock::new()), dir.path(), 1);
    let (waiting, _) = watch::channel(String::new());
    let router = ShardRouter::start_cluster(options, alone(), &waiting).await.expect("starts");
    let cluster = router.cluster().cloned().expect("a cluster");
    let meta = cluster.meta().expect("it belongs to a cluster");
    let version = router.definitions_of(&Tenant::default()).version();
    router
        .define(&Author::default(), &Tenant::default(), version, Vec::new())
        .await
        .expect("defined");

    meta.raft().shutdown().await.expect("ends");
    until("it has ended", || meta.ended_by_itself().is_some() || meta.leads()).await;
    until("it leads again", || meta.ended_by_itself().is_none() && meta.leads()).await;
    assert_eq!(
        cluster.state().settings.as_ref().map(|settings| settings.definitions_version),
        Some(version + 1)
    );
    router
        .define(&Author::default(), &Tenant::default(), version + 1, Vec::new())
        .await
        .expect("it takes commands again");
    assert_eq!(
        cluster.state().settings.as_ref().map(|settings| settings.definitions_version),
        Some(version + 2)
    );
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metadata_group_gets_a_new_leader_when_the_leaders_replica_has_stopped() {
    let nodes = cluster_of(3).await;
    let (router, stopped, _) = nodes
        .iter()
        .find(|(_, cluster, _)| cluster.meta().is_some_and(|meta| meta.leads()))
        .expect("somebody leads");
    stopped.meta().expect("a member").fail("its state cannot be written").await;
    until("another leads", || {
        nodes.iter().any(|(_, cluster, _)| cluster.meta().is_some_and(|meta| meta.leads()))
    })
    .await;
    let tenant = Tenant::default();
    let version = router.definitions_of(&tenant).version();
    let defined = router.define(&Author::default(), &tenant, version, Vec::new()).await;
    assert_eq!(defined, Ok(()), "also when it is asked at the node that does not hear of it");
    assert!(router.catch_up().await.is_err(), "it must not plan changes by its old copy");
    assert!(
        router.troubles()[0].contains("its state cannot be written"),
        "{:?}",
        router.troubles()
    );
    let others = || nodes.iter().filter(|(_, cluster, _)| cluster.me() != stopped.me());
    until("the others know", || {
        others().all(|(router, _, _)| router.definitions_of(&tenant).version() == version + 1)
    })
    .await;
    futures::future::join_all(nodes.iter().map(|(router, _, _)| router.shutdown())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn change_is_visible_at_once_on_every_node() {
    let nodes = cluster_of(3).await;
    until("all have leases", || nodes.iter().all(|node| node.0.has_current_metadata())).await;
    let everywhere = async |holds: &dyn Fn(&ShardRouter) -> bool| {
        for (router, ..) in &nodes {
            router.await_current_metadata().await;
            assert!(holds(router));
        }
    };
    let (router, _, _) = nodes
        .iter()
        .find(|(_, cluster, _)| !cluster.meta().is_some_and(|meta| meta.leads()))
        .expect("two follow");
    until("all are ready", || nodes.iter().all(|node| node.0.is_ready())).await;
    for future_tolerance_ms in 1..=10 {
        let intake = Some(IntakeSettings { future_tolerance_ms, ..IntakeSettings::default() });
        let shards = Some(ShardSettings { lateness_ms: future_tolerance_ms, ..settings() });
        router
            .change_settings(
                &Author::default(),
                SettingsChange { intake, shards, ..SettingsChange::default() },
                false,
            )
            .await
            .expect("set");
        let has_them = |router: &ShardRouter| {
            let parts = &router.local().shard(SHARD).expect("is open").parts;
            parts.state.read().state.settings().lateness_ms == future_tolerance_ms
        };
        assert!(nodes.iter().any(|node| has_them(&node.0)), "the shard's leader applies them");
        everywhere(&|it| it.agreed().intake().future_tolerance_ms == future_tolerance_ms).await;
        let tenant = Tenant::default();
        let version = router.definitions_of(&tenant).version();
        router.define(&Author::default(), &tenant, version, Vec::new()).await.expect("defined");
        everywhere(&|it| it.definitions_of(&tenant).version() == version + 1).await;
    }
    futures::future::join_all(nodes.iter().map(|(router, _, _)| router.shutdown())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn decision_is_visible_at_once_on_the_node_that_proposed_it() {
    let nodes = cluster_of(3).await;
    let (router, cluster, _) = nodes
        .iter()
        .find(|(_, cluster, _)| !cluster.meta().is_some_and(|meta| meta.leads()))
        .expect("two follow");
    let define = |from_version| MetaCommand::Define { from_version, definitions: Vec::new() };
    // Repeated, because the leader only sometimes answers before it publishes its applied index.
    for _ in 0..20 {
        let from_version = cluster.state().definitions_version();
        router.decide(define(from_version)).await.expect("decided");
        assert_eq!(cluster.state().definitions_version(), from_version + 1);
    }
    let from_version = cluster.state().definitions_version();
    let (other, _, _) =
        nodes.iter().find(|(_, other, _)| other.me() != cluster.me()).expect("two others");
    other.decide(define(from_version)).await.expect("decided");
    assert!(router.decide(define(from_version)).await.is_err(), "somebody else was faster");
    assert_eq!(cluster.state().definitions_version(), from_version + 1, "what it was refused for");

    // Simulates a leader that died after committing the change but before answering.
    let change = with_audit_entry(
        &cluster.state(),
        define(from_version + 1),
        &Author::default(),
        EVENT_TIME_MS,
    )
    .expect("it fits");
    for _ in 0..2 {
        assert_eq!(router.decide(change.clone()).await, Ok(()));
    }
    assert_eq!(cluster.state().definitions_version(), from_version + 2, "once");
    futures::future::join_all(nodes.iter().map(|(router, _, _)| router.shutdown())).await;
}

/// Starts a cluster of `size` nodes. Waits until all vote and agree on the leader of the metadata
/// group.
pub(super) async fn cluster_of(size: usize) -> Vec<(ShardRouter, Cluster, tempfile::TempDir)> {
    cluster_on((0..size).map(|_| Arc::new(RealDisk)).collect()).await
}

/// Like [`cluster_of`], with a disk for each node.
async fn cluster_on<D: Disk>(disks: Vec<Arc<D>>) -> Vec<(ShardRouter, Cluster, tempfile::TempDir)> {
    cluster_with(disks, None).await
}

/// Like [`cluster_on`], with this many replicas of each shard.
async fn cluster_with<D: Disk>(
    disks: Vec<Arc<D>>,
    replication: Option<u8>,
) -> Vec<(ShardRouter, Cluster, tempfile::TempDir)> {
    let size = disks.len();
    let peers: Vec<String> = (0..size).map(|_| free_address()).collect();
    let start = |at: usize| {
        let member = ClusterOptions {
            replication,
            ..member(format!("n{}", at + 1), peers[at].clone(), peers.clone())
        };
        let disk = disks[at].clone();
        async move {
            let dir = tempfile::tempdir().expect("a directory");
            let options = options(disk, Arc::new(SystemClock::new()), dir.path(), 1);
            let (waiting, waits) = watch::channel(String::new());
            let started = tokio::time::timeout(
                PATIENCE,
                ShardRouter::start_cluster(options, member, &waiting),
            )
            .await;
            let router = started
                .unwrap_or_else(|_| panic!("n{}: {}", at + 1, *waits.borrow()))
                .expect("starts");
            let cluster = router.cluster().cloned().expect("a cluster");
            (router, cluster, dir)
        }
    };
    let nodes = futures::future::join_all((0..size).map(start)).await;
    let votes = |cluster: &Cluster| {
        RaftReplica::group_of(&cluster.meta().expect("a member").raft()).voters.len() == size
    };
    until("all vote on what all agree on", || {
        nodes.iter().all(|(_, cluster, _)| votes(cluster) && metadata_leader(cluster).is_some())
    })
    .await;
    nodes
}

fn metadata_leader(cluster: &Cluster) -> Option<u64> {
    cluster.meta().and_then(|meta| meta.leader())
}

/// Starts three nodes, and waits until they are ready. The first of them leads the shard, and has
/// the disk that is returned.
async fn leader_first_on_simulated_disks()
-> (Vec<(ShardRouter, Cluster, tempfile::TempDir)>, Arc<SimDisk>) {
    let mut disks: Vec<Arc<SimDisk>> = (0..3).map(|_| Arc::new(SimDisk::new())).collect();
    let mut nodes = cluster_on(disks.clone()).await;
    let leads = |(_, cluster, _): &(ShardRouter, Cluster, tempfile::TempDir)| {
        cluster.route(SHARD) == Route::Here
    };
    until("all are ready", || {
        nodes.iter().all(|(router, _, _)| router.is_ready()) && nodes.iter().any(leads)
    })
    .await;
    let leader = nodes.iter().position(leads).expect("somebody leads");
    nodes.swap(0, leader);
    (nodes, disks.swap_remove(leader))
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_a_hanging_disk_loses_leadership_and_recovers() {
    let (nodes, disk) = leader_first_on_simulated_disks().await;
    let (router, other) = (&nodes[0].0, &nodes[1].0);
    disk.hang();

    // On any node, the write waits for a leader with a working disk, and does not time out.
    let within = Duration::from_secs(15);
    let (here, there) = tokio::join!(
        router.append(vec![(SHARD, batch(0..10))], within),
        other.append(vec![(SHARD, batch(5..15))], within)
    );
    let counted = |outcomes: &[Result<AppendOutcome, AppendError>]| {
        outcomes[0].as_ref().map(|outcome| outcome.counted).expect("appended")
    };
    assert_eq!(counted(&here) + counted(&there), 15);
    let why = router.readiness().expect_err("its disk hangs");
    assert!(why.contains("the disk hangs"), "{why}");
    assert!(router.replicas_caught_up().await.is_err());
    assert_eq!(counts(router).await, BTreeMap::from([(0, 15)]), "others answer for it");
    assert_eq!((other.readiness(), other.without_leader()), (Ok(()), Vec::new()));

    disk.go_on();
    until("it takes part again", || router.is_ready()).await;
    while let Err(why) = router.replicas_caught_up().await {
        assert!(why.contains("caught up"), "{why}");
    }
    assert_eq!(
        router.append(vec![(SHARD, batch(0..20))], TIMEOUT).await[0]
            .as_ref()
            .map(|o| (o.counted, o.duplicates)),
        Ok((5, 15))
    );
    assert_eq!(counts(router).await, BTreeMap::from([(0, 20)]));
    futures::future::join_all(nodes.iter().map(|(router, _, _)| router.shutdown())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_a_full_disk_loses_leadership_and_recovers() {
    let (nodes, disk) = leader_first_on_simulated_disks().await;
    let (router, other) = (&nodes[0].0, &nodes[1].0);
    disk.set_capacity(Some(0));

    // The batch is larger than the zeroes that the log has written ahead.
    let outcomes = other.append(vec![(SHARD, batch(0..20_000))], TIMEOUT).await;
    assert_eq!(outcomes[0].as_ref().map(|outcome| outcome.counted), Ok(20_000));
    until("it says why", || router.readiness().is_err_and(|why| why.contains("disk is full")))
        .await;

    disk.set_capacity(None);
    until("it has caught up", || {
        router.is_ready() && router.local().copy_here(SHARD).is_some_and(|copy| copy.0 == 20_000)
    })
    .await;
    assert_eq!(counts(router).await, BTreeMap::from([(0, 20_000)]));
    futures::future::join_all(nodes.iter().map(|(router, _, _)| router.shutdown())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_learns_of_changes_even_in_shards_without_a_replica_there() {
    let nodes = cluster_with((0..2).map(|_| Arc::new(RealDisk)).collect(), Some(1)).await;
    let shard = ShardId(0);
    let has = |(_, cluster, _): &(ShardRouter, Cluster, tempfile::TempDir)| {
        cluster.replica(shard).is_some_and(|replica| replica.leadership().leads)
    };
    until("one of them has the shard", || nodes.iter().filter(|node| has(node)).count() == 1).await;
    let (with, without): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| has(node));
    let ((with, ..), (without, ..)) = (with[0], without[0]);
    until("the other knows", || {
        matches!(without.cluster().map(|f| f.route(shard)), Some(Route::There(_)))
    })
    .await;
    assert_eq!(
        without.append(vec![(shard, batch(0..100))], TIMEOUT).await[0].as_ref().map(|o| o.counted),
        Ok(100)
    );
    let changes = without.changes_since(shard, 0, TIMEOUT).await.expect("its leader says");
    assert_eq!(
        (changes.hours.len(), changes.hours[0].events, changes.metrics[0].name.as_str()),
        (1, 100, EVENT)
    );
    assert_eq!(
        Ok(&changes),
        with.changes_since(shard, 0, TIMEOUT).await.as_ref(),
        "wherever it is asked"
    );
    assert_eq!(
        without.changes_since(shard, changes.until, TIMEOUT).await.expect("its leader says").hours,
        []
    );
    // The other node learns of late changes, and of no other changes.
    let day = TimeRange { from_ms: EVENT_TIME_MS, to_ms: EVENT_TIME_MS + 1 };
    let metrics = MetricMark::all_of(&count_query());
    let late = || without.late_changes(&[day], &metrics);
    until("the shard is followed", || late() > 0).await;
    let (before, other) = (late(), TimeRange { from_ms: 0, to_ms: 1 });
    let elsewhere = without.late_changes(&[other], &metrics);
    assert_eq!(
        without.append(vec![(shard, batch(100..101))], TIMEOUT).await[0]
            .as_ref()
            .map(|o| o.counted),
        Ok(1)
    );
    until("the late event shows", || late() > before).await;
    assert_eq!(without.late_changes(&[other], &metrics), elsewhere, "another day");
    futures::future::join_all(nodes.iter().map(|(router, ..)| router.shutdown())).await;
}
