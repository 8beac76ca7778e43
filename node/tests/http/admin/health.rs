//! What a single node reports when its disk hangs or is full, or its actors panic, and how
//! it recovers. Also tests the exit codes of `tallymesh health` and `cluster status --check`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::{Value, json};
use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::ByteSize;
use tallymesh_storage::clock::SystemClock;
use tallymesh_storage::disk::SimDisk;
use tallymesh_supervision::ActorState::Running;

use crate::http::harness::{
    TestNode, TightDisk, answer, check, in_time, lines, pause, run_command,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_hangs_is_told_and_the_node_goes_on_when_it_does() {
    let disk = SimDisk::new();
    disk.set_capacity(Some(1 << 40));
    let machine = Machine { disk: Arc::new(disk.clone()), clock: Arc::new(SystemClock::new()) };
    let node = TestNode::start_on(machine, |config| {
        std::fs::create_dir_all(&config.node.data_dir).expect("a directory")
    })
    .await;
    assert_eq!(node.post_ndjson(lines(0..10)).await.counts(), (200, 10, 0, 0));
    disk.hang();
    let waiting = tokio::spawn(answer(
        node.request(reqwest::Method::POST, "/v1/events")
            .header("content-type", "application/x-ndjson")
            .body(lines(10..20)),
    ));
    in_time("a node that is not ready", async {
        while node.get("/ready").await.is_ok() {
            pause().await;
        }
    })
    .await;
    let ready = node.get("/ready").await;
    assert_eq!(ready.problem(), (503, "shard_unavailable"));
    assert!(ready.body["detail"].as_str().expect("text").contains("the disk hangs"), "{ready:?}");
    let health = node.get("/health").await;
    let reasons = health.body["reasons"].as_array().expect("reasons");
    assert_eq!(
        (health.status, health.body["status"].as_str(), reasons.len()),
        (503, Some("failing"), 1),
        "{health:?}"
    );
    assert!(
        node.metric("tallymesh_log_write_pending_seconds").await >= 3.0
            && node.metric("tallymesh_ready").await == 0.0
    );
    assert!(node.get("/live").await.is_ok(), "a restart would not help");

    disk.go_on();
    assert_eq!(waiting.await.expect("no panic").counts(), (200, 10, 0, 0), "it was in time");
    in_time("a node that is ready", async {
        while !node.get("/ready").await.is_ok() {
            pause().await;
        }
    })
    .await;
    assert_eq!(node.get("/health").await.body["status"], "ok");
    assert!(node.metric("tallymesh_log_write_pending_seconds").await < 1.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_is_told_and_the_node_goes_on_when_there_is_room() {
    let disk = SimDisk::new();
    disk.set_capacity(Some(1 << 40));
    let machine = Machine { disk: Arc::new(disk.clone()), clock: Arc::new(SystemClock::new()) };
    let mut node = TestNode::start_on(machine, |config| {
        // As with a quota, the free space gives no warning.
        config.disk.readonly_below = ByteSize::mib(0);
        std::fs::create_dir_all(&config.node.data_dir).expect("a directory")
    })
    .await;
    assert_eq!(node.post_ndjson(lines(0..10)).await.counts(), (200, 10, 0, 0));
    // Sends until the zeroes that the log has written ahead are used up. Returns the end of the
    // events that were sent.
    let fill = async |node: &TestNode, mut end: u32| {
        disk.set_capacity(Some(0));
        loop {
            end += 2_000;
            let answer = node.post_ndjson(lines(end - 2_000..end)).await;
            if !answer.is_ok() {
                assert!([503, 507].contains(&answer.problem().0), "{answer:?}");
                assert!(answer.body["detail"].to_string().contains("disk is full"), "{answer:?}");
                return end;
            }
        }
    };
    let end = fill(&node, 10).await;
    assert_eq!(node.post_ndjson(lines(0..1)).await.problem(), (507, "disk_full"));
    let health = node.get("/health").await;
    assert_eq!((health.status, health.body["status"].as_str()), (503, Some("failing")));
    assert!(health.body["reasons"].to_string().contains("disk is full"), "{health:?}");
    assert!(node.get("/v1/query?metric=page_view&range=1h").await.is_ok());

    disk.set_capacity(Some(1 << 40));
    in_time("a node that is ready", async {
        while !node.get("/ready").await.is_ok() {
            pause().await;
        }
    })
    .await;
    assert!(node.post_ndjson(lines(end - 2_000..end)).await.is_ok());
    let counted = |node: &TestNode| -> u64 {
        let shards = node.node().app().router.local().running();
        shards.iter().map(|shard| shard.parts.state.read().state.counters().events).sum()
    };
    assert_eq!(counted(&node), u64::from(end));

    let end = fill(&node, end).await;
    in_time("a shutdown on a full disk", node.stop()).await;
    disk.set_capacity(Some(1 << 40));
    node.restart_with(|_| {}).await;
    assert!(node.post_ndjson(lines(end - 2_000..end)).await.is_ok());
    assert_eq!(counted(&node), u64::from(end));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_part_of_a_node_is_back_after_a_panic_and_what_is_sent_meanwhile_is_kept() {
    let node = TestNode::start().await;
    let router = node.node().app().router.clone();
    let parts: Vec<String> = router.supervisor().list().into_iter().map(|part| part.name).collect();
    assert!(
        ["dead-letters", "disk-space", "live-queries"]
            .iter()
            .all(|name| parts.iter().any(|part| part == name)),
        "{parts:?}"
    );
    for (at, name) in (0..).zip(&parts) {
        assert!(router.supervisor().panic(name), "{name}");
        node.post_ndjson("{\"no\":\"event\"}\n").await;
        let is_back = || {
            router
                .supervisor()
                .list()
                .iter()
                .any(|part| part.name == *name && part.restarts == 1 && part.state == Running)
        };
        in_time(name, async {
            while !is_back() {
                tokio::task::yield_now().await
            }
        })
        .await;
        // After the log writer, the shards have to recover as well.
        in_time("an ack", async { while !node.post_ndjson(lines(at..at + 1)).await.is_ok() {} })
            .await;
    }
    assert_eq!(node.get("/v1/dead-letters").await.body["total"], parts.len());
    let answer = node.get("/v1/query?metric=page_view&agg=count&range=1h").await;
    assert_eq!(answer.body["data"][0]["values"]["count"], parts.len(), "{answer:?}");
    assert_eq!(node.get("/health").await.body["status"], "ok", "each failed once");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_for_scripts_ends_with_0_1_or_3() {
    let free_bytes = Arc::new(AtomicU64::new(1 << 39));
    let machine = Machine {
        disk: Arc::new(TightDisk { free_bytes: free_bytes.clone() }),
        clock: Arc::new(SystemClock::new()),
    };
    let mut node = TestNode::start_on(machine, |_| {}).await;
    let url = node.node().url();
    assert_eq!(check(&url).await, (0, String::new()));
    free_bytes.store(0, Ordering::Relaxed);
    node.until("tallymesh_disk_read_only", |is| is == 1.0).await;
    let (code, said) = check(&url).await;
    assert!(code == 1 && said.contains("node-1 has a nearly full disk"), "{code}: {said}");
    let (code, said) = run_command(&["health"], &url).await;
    assert!(code == 1 && said.contains("warning: "), "{code}: {said}");
    node.stop().await;
    let (code, said) = check(&url).await;
    assert!(code == 3 && said.contains("no node answers"), "{code}: {said}");
    assert_eq!(run_command(&["health"], &url).await.0, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn metadata_that_is_nearly_too_large_to_send_is_reported() {
    let mut node = TestNode::start_with(|config| config.cluster.shards = 1).await;
    let path = node.dir().join("data/metadata.json");
    in_time("a snapshot", async {
        while !path.exists() {
            pause().await;
        }
    })
    .await;
    assert!(!node.text("/health").await.contains("metadata takes"));
    node.stop().await;
    // Filling it with requests would take minutes.
    let mut file: Value =
        serde_json::from_slice(&std::fs::read(&path).expect("reads")).expect("JSON");
    file.as_object_mut().expect("an object").remove("crc32");
    file["state"]["documents"]["default"]["padding"] =
        json!({"a": {"version": 1, "at_ms": 0, "body": "PADDING"}});
    let padded = file.to_string().replace("PADDING", &"x".repeat(27 << 20));
    std::fs::write(&path, padded).expect("writes");
    node.restart_with(|_| {}).await;
    let health = node.get("/health").await.body;
    assert!(health["warnings"].to_string().contains("metadata takes 27 MiB"), "{health}");
}
