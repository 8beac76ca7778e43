//! Damages one layer of a running node at a time, and checks that an audit reports only that one.

use std::io::{Seek, SeekFrom, Write};
use std::sync::atomic::AtomicBool;

use tallymesh_cluster::Route;
use tallymesh_protocol::command::{encode_batches, encode_configure};
use tallymesh_protocol::query::audit::{Difference, Layer};
use tallymesh_storage::clock::SystemClock;
use tallymesh_storage::disk::RealDisk;
use tallymesh_storage::shard::{ShardOptions, ShardState};

use super::cluster::{cluster_of, until};
use super::*;

const SHARD: ShardId = ShardId(0);

/// The differences that an audit finds, and the number of events in memory.
async fn audited(router: &ShardRouter) -> (Vec<Difference>, Option<u64>) {
    let day_ms = Grain::Day.floor(EVENT_TIME_MS);
    let found = router
        .audit_copy(SHARD, day_ms..day_ms + 24 * 3_600_000, Arc::new(AtomicBool::new(false)))
        .await
        .expect("compared");
    let memory =
        found.layers.iter().find(|layer| layer.layer == Layer::Memory).expect("it is there");
    (found.differences.told, memory.events)
}

#[track_caller]
fn is_only(layer: Layer, (told, _): (Vec<Difference>, Option<u64>)) -> Difference {
    let [one] = told.as_slice() else { panic!("{layer:?} alone was damaged: {told:?}") };
    assert_eq!(one.layer, layer, "{one:?}");
    one.clone()
}

/// Flips a bit in all files of this name that contain these bytes. There may also be files of an
/// older snapshot.
fn damage(dir: &Path, name: &str, bytes: &[u8]) {
    let mut damaged = 0;
    for file in std::fs::read_dir(dir)
        .expect("a directory")
        .flatten()
        .filter(|file| file.file_name().to_string_lossy().contains(name))
    {
        let Ok(content) = std::fs::read(file.path()) else { continue };
        let Some(at) = content.windows(bytes.len()).rposition(|found| found == bytes) else {
            continue;
        };
        let mut file = std::fs::OpenOptions::new().write(true).open(file.path()).expect("opens");
        file.seek(SeekFrom::Start(at as u64)).expect("seeks");
        file.write_all(&[bytes[0] ^ 1]).expect("writes");
        damaged += 1;
    }
    assert!(damaged > 0, "the bytes are nowhere in {}", dir.display());
}

/// Starts a single node with 100 events in a snapshot, and 50 more that are only in the log.
/// Returns the batch of those 50. Each test uses its own node, because an automatic snapshot might
/// remove the damage or persist it.
async fn audited_node(dir: &Path) -> (ShardRouter, Bytes) {
    let router =
        ShardRouter::start(options(Arc::new(RealDisk), Arc::new(SystemClock::new()), dir, 1))
            .await
            .expect("starts");
    router.append(vec![(SHARD, batch(0..100))], TIMEOUT).await[0].as_ref().expect("appended");
    let replica = router.local().running()[0].parts.replica.clone();
    let written = replica.wait_for_snapshot();
    replica.trigger_snapshot();
    written.await;
    let since = batch(100..150);
    router.append(vec![(SHARD, since.clone())], TIMEOUT).await[0].as_ref().expect("appended");
    assert_eq!(audited(&router).await, (Vec::new(), Some(150)));
    (router, since)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_damaged_log_is_reported_until_a_snapshot_replaces_it() {
    let dir = tempfile::tempdir().expect("a directory");
    let (router, since) = audited_node(dir.path()).await;
    damage(&dir.path().join("log"), ".wal", &since[since.len() / 2..][..32]);
    let told = is_only(Layer::Log, audited(&router).await);
    assert!(told.what.contains(".wal at byte"), "{told:?}");
    let deadline = Instant::now() + TIMEOUT;
    while audited(&router).await != (Vec::new(), Some(150)) {
        assert!(Instant::now() < deadline, "the next snapshot makes it unnecessary");
    }
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_wrong_count_in_memory_is_reported() {
    let dir = tempfile::tempdir().expect("a directory");
    let (router, _) = audited_node(dir.path()).await;
    let mut wrong = ShardState::new(ShardOptions { dedup_memory_bytes_max: 1 << 20 });
    wrong.apply(1, &encode_configure(1, &settings())).expect("applies");
    wrong.apply(2, &encode_batches(2, &[batch(0..149)])).expect("applies");
    {
        let parts = router.local().running()[0].parts.clone();
        let mut applied = parts.state.write();
        wrong.skip(applied.state.applied_index()).expect("as far as the other one");
        applied.state = wrong;
    }
    let told = is_only(Layer::Memory, audited(&router).await);
    assert_eq!(
        (told.metric.as_deref(), told.expected, told.found),
        (Some(EVENT), Some(150), Some(149))
    );
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_damaged_snapshot_file_is_reported() {
    let dir = tempfile::tempdir().expect("a directory");
    let (router, _) = audited_node(dir.path()).await;
    damage(&dir.path().join("shards/0"), "keys-", EVENT.as_bytes());
    let told = is_only(Layer::Snapshot, audited(&router).await);
    assert!(told.what.contains("shards/0/keys-"), "{told:?}");
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_that_differs_from_the_others_is_reported_with_its_node() {
    let nodes = cluster_of(3).await;
    let leads = |(_, cluster, _): &(ShardRouter, tallymesh_cluster::Cluster, tempfile::TempDir)| {
        cluster.route(SHARD) == Route::Here
    };
    until("the shard is led", || {
        nodes.iter().all(|(router, _, _)| router.is_ready()) && nodes.iter().any(leads)
    })
    .await;
    let leader = nodes.iter().position(leads).expect("somebody leads");
    nodes[leader].0.append(vec![(SHARD, batch(0..100))], TIMEOUT).await[0]
        .as_ref()
        .expect("appended");
    let found = nodes[leader].0.audit_replicas().await;
    assert_eq!(
        (found.differences.told, found.layers[0].items, found.layers[0].unknown),
        (Vec::new(), 3, 0)
    );

    let odd = &nodes[(leader + 1) % 3].1;
    let shared = odd.replica(SHARD).expect("a replica").shared();
    {
        let mut applied = shared.write();
        let mut empty = ShardState::new(ShardOptions { dedup_memory_bytes_max: 1 << 20 });
        empty.skip(applied.state.applied_index()).expect("as far as before");
        applied.state = empty;
    }
    let found = nodes[leader].0.audit_replicas().await;
    let told = is_only(Layer::Replicas, (found.differences.told, None));
    assert_eq!((told.node, told.shard), (odd.name_of(odd.me()), 0));
    futures::future::join_all(nodes.iter().map(|(router, _, _)| router.shutdown())).await;
}
