//! Three nodes in this process, and what they report when one or most of them have a problem.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU8, Ordering};
use std::time::Duration;

use futures::future::join_all;
use serde_json::json;
use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::{ByteSize, OrAuto};
use tallymesh_node::config::{Config, Sources};
use tallymesh_storage::clock::{Clock, SystemClock};
use tallymesh_storage::wal::LogEntry;

use crate::http::harness::{Answer, TestNode, check, in_time, lines, pause};

const HOUR_MS: i64 = 3_600_000;

/// The machine's clock with an offset.
struct Skewed {
    right: SystemClock,
    ahead_ms: AtomicI64,
}

impl Clock for Skewed {
    fn wall_ms(&self) -> i64 {
        self.right.wall_ms() + self.ahead_ms.load(Ordering::Relaxed)
    }

    fn monotonic(&self) -> Duration {
        self.right.monotonic()
    }
}

/// An address that no other process uses. On the default loopback address, a port that was just
/// free may already be taken by an outgoing connection.
fn free_address() -> String {
    // Two callers may get the same port before either listens on it, so each gets a different host
    // as well.
    static CALLS: AtomicU8 = AtomicU8::new(0);
    let [_, a, b, c] = std::process::id().to_be_bytes();
    let host = 1 + a.wrapping_add(CALLS.fetch_add(1, Ordering::Relaxed)) % 250;
    let listener = std::net::TcpListener::bind(format!("127.{host}.{b}.{c}:0")).expect("a port");
    listener.local_addr().expect("its address").to_string()
}

fn as_member(config: &mut Config, name: &str, peer: &str, initial_members: &[String]) {
    name.clone_into(&mut config.node.name);
    peer.clone_into(&mut config.peer.addr);
    config.cluster.join = initial_members.to_vec();
    config.peer.cookie.0 = "of the fleet in this test".to_owned();
}

pub async fn fleet_with(
    machine: impl Fn(usize) -> Machine,
    change: impl Fn(usize, &mut Config),
) -> Vec<TestNode> {
    let peers = [free_address(), free_address(), free_address()];
    let (initial_members, change) = (&peers, &change);
    let start = |at: usize| {
        TestNode::start_on(machine(at), move |config| {
            as_member(config, &format!("n{}", at + 1), &initial_members[at], initial_members);
            change(at, config);
        })
    };
    let nodes = in_time("a fleet", join_all((0..3).map(start))).await;
    whole(&nodes).await;
    nodes
}

async fn fleet() -> Vec<TestNode> {
    fleet_with(|_| Machine::this_one(), |_, _| {}).await
}

pub async fn whole(nodes: &[TestNode]) {
    for node in nodes {
        in_time("a whole node", async {
            while !node.get("/ready?copies=all").await.is_ok() {
                pause().await;
            }
        })
        .await;
    }
}

pub async fn stop(nodes: &mut [TestNode]) {
    join_all(nodes.iter_mut().map(TestNode::stop)).await;
}

fn detail(answer: &Answer) -> &str {
    answer.body["detail"].as_str().unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_majority_is_not_ready_and_says_whom_it_misses() {
    let mut nodes = fleet().await;
    assert_eq!(check(&nodes[0].node().url()).await, (0, String::new()));
    let (alone, others) = nodes.split_at_mut(1);
    let alone = &mut alone[0];
    // Stopped one after the other, so that the last one becomes leader of all shards.
    for other in others {
        other.stop().await;
    }
    in_time("a node that is not ready", async {
        while alone.get("/ready").await.is_ok() {
            pause().await;
        }
    })
    .await;
    let ready = alone.get("/ready").await;
    assert_eq!(ready.problem(), (503, "shard_unavailable"));
    assert!(
        ["reaches 1 of 3 nodes", "n2", "n3"].iter().all(|part| detail(&ready).contains(part)),
        "{ready:?}"
    );
    let health = alone.get("/health").await;
    assert_eq!(
        (health.status, &health.body["status"], &health.body["shards"]["leading"]),
        (503, &json!("failing"), &json!(0)),
        "{health:?}"
    );
    assert_eq!(
        (alone.metric("tallymesh_ready").await, alone.metric("tallymesh_member_reachable").await),
        (0.0, 1.0)
    );
    assert_eq!(alone.metric("tallymesh_shards_without_leader").await, 4.0);
    assert!(alone.get("/live").await.is_ok());
    let moved = alone.post_json("/v1/cluster/move", &json!({"shard": 0, "node": "n1"})).await;
    assert_eq!(moved.problem(), (503, "shard_unavailable"));
    assert!(detail(&moved).contains("n2"), "{moved:?}");
    let (code, said) = check(&alone.node().url()).await;
    assert!(
        code == 1 && said.contains("n2 cannot be reached") && said.contains("n1 accepts no writes"),
        "{code}: {said}"
    );
    alone.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_without_a_majority_degrades_health_and_leaves_nodes_ready() {
    let mut nodes = fleet_with(
        |_| Machine::this_one(),
        |_, config| config.cluster.replication = OrAuto::Set(1),
    )
    .await;
    nodes[2].stop().await;
    let left = &nodes[0];
    left.until("tallymesh_shards_without_leader", |lost| lost > 0.0).await;
    let health = left.get("/health").await;
    assert_eq!(
        (health.status, &health.body["status"], &health.body["unreached"]),
        (200, &json!("degraded"), &json!(["n3"])),
        "{health:?}"
    );
    assert!(
        left.get("/ready").await.is_ok(),
        "else the death of one would take all out of service"
    );
    assert_eq!(left.metric("tallymesh_replicas_wanted").await, 1.0);
    let (rules, metrics) =
        (include_str!("../../../../ops/grafana/alerts.yaml"), left.text("/metrics").await);
    let names = rules
        .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .filter(|word| word.starts_with("tallymesh_"));
    // These exist only with TLS, with a store, with ClickHouse, and after an audit.
    let optional = ["certificate", "history_up", "clickhouse_up", "audit_differences"];
    let unknown: Vec<&str> = names
        .filter(|name| !optional.iter().any(|part| name.contains(part)))
        .filter(|name| !metrics.contains(&format!("# TYPE {name} ")))
        .collect();
    assert_eq!(unknown, [""; 0], "alerts go by metrics that there are");
    stop(&mut nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_clock_neither_refuses_nor_misplaces_events() {
    let right = SystemClock::new();
    let clock = Arc::new(Skewed { right, ahead_ms: AtomicI64::new(-2 * HOUR_MS) });
    let machine = |at| {
        if at == 2 {
            Machine { clock: clock.clone(), ..Machine::this_one() }
        } else {
            Machine::this_one()
        }
    };
    let mut nodes = fleet_with(machine, |_, _| {}).await;
    // Clocks may also jump while a node runs.
    for (round, ahead_ms) in [-2 * HOUR_MS, 3 * HOUR_MS, -right.wall_ms()].into_iter().enumerate() {
        clock.ahead_ms.store(ahead_ms, Ordering::Relaxed);
        let event =
            |id: &str| json!({"event": format!("seen{round}"), "event_id": id, "source": "web"});
        let mut timed = event("timed");
        timed["timestamp"] = json!(right.wall_ms());
        let sent = nodes[2].post_json("/v1/events", &json!([timed, event("untimed")])).await;
        assert_eq!(sent.counts(), (200, 2, 0, 0), "{sent:?}");
        for node in &nodes {
            let answer =
                node.get(&format!("/v1/query?metric=seen{round}&agg=count&range=10m")).await;
            assert_eq!(
                answer.body["data"][0]["values"]["count"], 2,
                "at {}: {answer:?}",
                node.config.node.name
            );
        }
        let off_s = ahead_ms as f64 / 1e3;
        nodes[2]
            .until("tallymesh_clock_offset_seconds", |offset| (offset - off_s).abs() < 2.0)
            .await;
    }
    let health = nodes[2].get("/health").await;
    assert!(
        health.body["warnings"][0].as_str().expect("a warning").contains("clock is"),
        "{health:?}"
    );
    assert!(nodes[0].metric("tallymesh_clock_offset_seconds").await.abs() < 1.0);
    stop(&mut nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn founders_find_each_other_by_one_address_and_their_number_and_change_cookies_without_a_gap()
{
    let first = free_address();
    let (old, both, new) = (
        "the old cookie of the fleet",
        "the old cookie of the fleet\nthe new cookie of the fleet",
        "the new cookie of the fleet",
    );
    let mut nodes = fleet_with(
        |_| Machine::this_one(),
        |at, config| {
            if at == 0 {
                first.clone_into(&mut config.peer.addr);
            }
            config.cluster.join = vec![first.clone()];
            config.cluster.bootstrap_expect = 3;
            config.peer.cookie.0 = (if at == 0 { old } else { both }).to_owned();
        },
    )
    .await;
    assert_eq!(nodes[1].get("/v1/cluster").await.body["nodes"].as_array().expect("nodes").len(), 3);
    for (node, cookie) in [(0, both), (1, new), (2, new), (0, new)] {
        nodes[node].restart_with(|config| cookie.clone_into(&mut config.peer.cookie.0)).await;
        whole(&nodes).await;
    }
    stop(&mut nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_that_was_replaced_and_returns_is_told_so() {
    let mut nodes = fleet().await;
    nodes[2].stop().await;
    let initial_members = nodes[0].config.cluster.join.clone();
    let heir_at = free_address();
    let mut heir = in_time(
        "an heir",
        TestNode::start_on(Machine::this_one(), |config| {
            as_member(config, "n3", &heir_at, &initial_members)
        }),
    )
    .await;
    nodes[2].restart_with(|_| {}).await;
    in_time("the word", async {
        while !detail(&nodes[2].get("/ready").await).contains("this node was replaced") {
            pause().await;
        }
    })
    .await;
    assert_eq!(nodes[2].get("/health").await.body["status"], "failing");
    in_time("the heir", async {
        while !heir.get("/ready").await.is_ok() {
            pause().await;
        }
    })
    .await;
    heir.stop().await;
    stop(&mut nodes).await;
}

/// A configuration file that describes all nodes, and the configuration that a node with a given
/// name reads from it.
struct OneFile {
    dir: tempfile::TempDir,
    /// Addresses for HTTP and for peers.
    addresses: Vec<(String, String)>,
}

impl OneFile {
    fn new(nodes: usize) -> Self {
        let addresses = (0..nodes).map(|_| (free_address(), free_address())).collect();
        Self { dir: tempfile::tempdir().expect("temporary directory"), addresses }
    }

    fn write(&self, nodes: usize) {
        let entry = |(at, (http, peer)): (usize, &(String, String))| {
            let data = self.dir.path().join(format!("n{}", at + 1));
            format!(
                "[[nodes]]\nname = \"n{}\"\nhttp = \"{http}\"\npeer = \"{peer}\"\ndata_dir = \
                 {data:?}\n",
                at + 1
            )
        };
        let entries: String = self.addresses.iter().take(nodes).enumerate().map(entry).collect();
        let cookie = self.dir.path().join("cookie");
        std::fs::write(&cookie, "of the fleet in this test").expect("written");
        let common = format!(
            "[cluster]\nshards = 4\n[dedup]\nmemory = \"16MiB\"\n[disk]\nreadonly_below = \
             \"1MiB\"\n[peer]\ncookie_file = {cookie:?}\n"
        );
        std::fs::write(self.dir.path().join("cluster.toml"), format!("{common}{entries}"))
            .expect("written");
    }

    async fn start(&self, name: &str) -> TestNode {
        let file = Some(self.dir.path().join("cluster.toml"));
        let read = Config::load(&Sources {
            file,
            flags: vec![("node.name", name.to_owned())],
            ..Sources::default()
        })
        .expect("valid");
        in_time("a node", TestNode::start_on(Machine::this_one(), |config| *config = read)).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_start_from_one_file() {
    let file = OneFile::new(3);
    file.write(3);
    let mut nodes = join_all(["n1", "n2", "n3"].map(|name| file.start(name))).await;
    whole(&nodes).await;
    let cluster = nodes[2].get("/v1/cluster").await.body;
    let names: Vec<&str> = cluster["nodes"]
        .as_array()
        .expect("nodes")
        .iter()
        .filter_map(|node| node["name"].as_str())
        .collect();
    assert_eq!((names.len(), &cluster["replication"]), (3, &json!(3)), "{cluster}");
    stop(&mut nodes).await;
}

/// Settings made on a single node apply to all nodes after the cluster has grown to three.
#[tokio::test(flavor = "multi_thread")]
async fn one_entry_grows_to_three_and_nothing_is_restarted() {
    let file = OneFile::new(3);
    file.write(1);
    let first = file.start("n1").await;
    first.until("tallymesh_ready", |ready| ready == 1.0).await;
    assert_eq!(
        first.post_json("/v1/events", &json!([{"event": "a", "event_id": "1"}])).await.counts(),
        (200, 1, 0, 0)
    );
    first.set(json!({"retention.minute": "30d"})).await;
    let tenants = first.node().app().router.agreed().state().tenants.clone();

    file.write(3);
    let (second, third) = tokio::join!(file.start("n2"), file.start("n3"));
    let mut nodes = vec![first, second, third];
    whole(&nodes).await;
    in_time("three copies", async {
        while nodes[1].get("/v1/cluster").await.body["may_lose"] != 1 {
            pause().await;
        }
    })
    .await;
    for node in &nodes {
        assert_eq!(
            node.get("/v1/query?metric=a&range=1h").await.body["data"][0]["values"]["count"],
            1
        );
        let agreed = node.node().app().router.agreed();
        assert_eq!(agreed.state().tenants, tenants);
        assert_eq!(agreed.settings().retention_minute_ms, Some(30 * 24 * HOUR_MS as u64));
    }
    // No shard has an event that is old enough to have expired.
    nodes[2].set(json!({"retention.minute": "7y"})).await;
    for node in &nodes {
        assert_eq!(node.node().app().router.agreed().state().whole_since.minute_ms, None);
    }
    stop(&mut nodes).await;
}

/// A node keeps its settings when a peer port is added to it.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_alone_that_gets_a_peer_port_keeps_what_it_agreed_on() {
    let mut node = TestNode::start().await;
    node.set(json!({"retention.minute": "30d"})).await;
    assert!(
        node.post_json("/v1/definitions", &json!({"name": "by_plan", "event": ["a"]}))
            .await
            .is_ok()
    );
    let before = node.node().app().router.agreed();
    let peer = free_address();
    node.restart_with(|config| as_member(config, "n1", &peer, &[])).await;
    node.until("tallymesh_ready", |ready| ready == 1.0).await;
    let after = node.node().app().router.agreed();
    assert_eq!(
        (after.settings(), &after.state().tenants),
        (before.settings(), &before.state().tenants)
    );
    assert_eq!(after.state().cluster_id, before.state().cluster_id);
    // The settings are also kept when the peer port is removed again.
    node.restart_with(|config| config.peer.addr.clear()).await;
    assert_eq!(node.node().app().router.agreed().settings(), before.settings());
    assert!(node.get("/ready").await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn whoever_leads_next_answers_from_the_same_files() {
    use crate::http::lake::{crowded, numbers, send};
    // Without an object store, each node keeps the files of its own replicas.
    let mut nodes =
        fleet_with(|_| Machine::this_one(), |_, config: &mut Config| crowded(config)).await;
    send(&nodes[0], 0, 40_000).await;
    for node in &nodes {
        node.until("tallymesh_shard_window_bytes", |bytes| bytes <= 1_048_576.0).await;
    }
    let right = numbers(&nodes[0]).await;
    let events: u64 = right[0]
        .as_array()
        .expect("rows")
        .iter()
        .filter_map(|row| row["values"]["events"].as_u64())
        .sum();
    assert_eq!(events, 40_000);
    let mut leader = 0;
    for (at, node) in nodes.iter().enumerate() {
        if node.metric("tallymesh_shard_is_leader").await == 1.0 {
            leader = at;
        }
    }
    nodes[leader].stop().await;
    let left: Vec<&TestNode> =
        nodes.iter().enumerate().filter(|(at, _)| *at != leader).map(|(_, node)| node).collect();
    for node in left {
        assert_eq!(numbers(node).await, right, "at {}", node.config.node.name);
    }
    stop(&mut nodes).await;
}

fn small_log(config: &mut Config) {
    (config.log.segment, config.log.max) = (ByteSize::kib(16), ByteSize::kib(128));
    config.cluster.shards = 8;
}

/// Sends several times as many events as a [`small_log`] holds, all to one shard.
async fn overfill_log(node: &TestNode) {
    in_time("room in the log", async {
        for batch in 0..80 {
            let events = lines(250 * batch..250 * (batch + 1)).replace("user_id", "note");
            while !node.post_ndjson(events.clone()).await.is_ok() {
                pause().await;
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_without_events_do_not_keep_the_log_from_being_truncated() {
    let mut nodes = fleet_with(|_| Machine::this_one(), |_, config| small_log(config)).await;
    let has_first_file = |node: &TestNode| node.dir().join("data/log/000000000001.wal").exists();
    assert!(nodes.iter().all(has_first_file));
    overfill_log(&nodes[0]).await;
    in_time("the first file to go", async {
        while nodes.iter().any(has_first_file) {
            pause().await;
        }
    })
    .await;
    stop(&mut nodes).await;
}

/// A group that is no shard, like that of the metadata.
const NO_SHARD: u16 = 60_000;
/// Size of an entry that takes too much of a [`small_log`] to be carried forward, in bytes.
const TOO_LARGE_BYTES: usize = 210 << 10;

/// Starts a node whose log has an entry of a group that nobody runs.
async fn with_stray_entry(group: u16, bytes: usize) -> TestNode {
    let node = TestNode::start_with(small_log).await;
    let entry = LogEntry { index: 1, meta: Default::default(), body: vec![0; bytes].into() };
    node.node().app().router.local().log().append(group, vec![entry], Box::new(drop));
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_of_a_shard_that_is_not_here_do_not_fill_the_log() {
    overfill_log(&with_stray_entry(8, TOO_LARGE_BYTES).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_that_are_never_applied_are_carried_forward() {
    let node = with_stray_entry(NO_SHARD, 100).await;
    overfill_log(&node).await;
    assert!(node.metric("tallymesh_log_carried_bytes_total").await > 0.0);
    assert!(!node.dir().join("data/log/000000000001.wal").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn health_says_what_keeps_the_log_full() {
    let node = with_stray_entry(NO_SHARD, TOO_LARGE_BYTES).await;
    assert!(!node.text("/health").await.contains("the log is full"));
    let warned = async {
        while !node.text("/health").await.contains("waits for a snapshot of the metadata") {
            pause().await;
        }
    };
    tokio::select! {
        () = warned => {}
        () = overfill_log(&node) => panic!("the log took everything"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn health_names_a_shard_that_has_too_much_to_be_carried() {
    let node = TestNode::start_with(small_log).await;
    let half = tallymesh_storage::wal::CARRY_BYTES_MAX as usize / 2;
    let entry = |index| LogEntry { index, meta: Default::default(), body: vec![0; half].into() };
    node.node().app().router.local().log().append(8, vec![entry(1), entry(2)], Box::new(drop));
    in_time("the warning", async {
        while !node.text("/health").await.contains("its files are kept for shard 8") {
            pause().await;
        }
    })
    .await;
}
