//! Windows that no longer fit into memory are moved to files, and answers stay the same.

#[cfg(feature = "lake")]
mod bucket;
mod clocks;
mod early;
mod erasure;
mod exceptions;
mod expiry;
mod journey_rows;
mod limits;
mod open_damage;
pub mod repair;
mod small_files;
#[cfg(feature = "lake")]
mod sweeps;
mod tables;
mod turns;

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};
use tallymesh_node::boot::Machine;
use tallymesh_node::config::Config;
use tallymesh_node::config::units::{ByteSize, Keep, Period, Share};
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::shard::ShardState;
use tokio::time::Instant;

use super::harness::{ForwardClock, TestNode, in_time, pause, run_command};

/// 2026-01-01T00:00:00Z.
const NEW_YEAR_MS: i64 = 1_767_225_600_000;
const COUNTRIES: [&str; 3] = ["GB", "US", "DE"];
const AUDITED: &str = "from=2026-01-01&to=2026-01-11";

/// Events `from..to` at intervals of one minute, over ten days.
fn events(from: i64, to: i64) -> String {
    let event = |n: i64| {
        format!(
            r#"{{"event_id":"{n}","event":"page_view","timestamp":{},"user_id":"u{}","source":"web","country_code":"{}","value":{}}}"#,
            NEW_YEAR_MS + n % 14_400 * 60_000,
            n % 900,
            COUNTRIES[n as usize % 3],
            n % 50,
        )
    };
    (from..to).map(event).collect::<Vec<_>>().join("\n")
}

pub async fn send(node: &TestNode, from: i64, to: i64) {
    for begin in (from..to).step_by(5_000) {
        assert_eq!(node.post_ndjson(events(begin, to.min(begin + 5_000))).await.status, 200);
    }
}

/// Counts by day, hour and minute.
pub async fn numbers(node: &TestNode) -> Vec<Value> {
    let mut all = Vec::new();
    for range in [
        "from=2026-01-01&to=2026-01-11&step=1d",
        "from=2026-01-02&to=2026-01-04&step=1h",
        "from=2026-01-03&to=2026-01-04&step=1m",
    ] {
        let path = format!(
            "/v1/query?metric=page_view&{range}&group_by=country_code&agg=events,users,sum,min,\
             max,last,p95&limit=10000"
        );
        let answer = node.get(&path).await;
        assert!(answer.is_ok(), "{answer:?}");
        all.push(answer.body["data"].clone());
    }
    all
}

/// The coldest tier that has minutes of the first day. They are the first to leave memory.
async fn coldest(node: &TestNode) -> Value {
    let path = "/v1/query?metric=page_view&from=2026-01-01&to=2026-01-02&step=1m";
    let sources = node.get(path).await.body["receipt"]["sources"].clone();
    sources.as_array().and_then(|sources| sources.last()).cloned().unwrap_or_default()
}

fn count(numbers: &[Value]) -> u64 {
    numbers[0]
        .as_array()
        .expect("rows")
        .iter()
        .map(|row| row["values"]["events"].as_u64().expect("a number"))
        .sum()
}

/// Flips a bit in each file whose name contains this text.
pub fn flip(dir: &Path, name: &str) {
    for path in files(dir).iter().filter(|path| path.to_string_lossy().contains(name)) {
        let mut bytes = std::fs::read(path).expect("reads");
        bytes[100] ^= 4;
        std::fs::write(path, bytes).expect("writes");
    }
}

/// Checks that an audit reports this layer and no other.
async fn differs_in(node: &TestNode, layer: &str) {
    let audit = node.audit(AUDITED).await;
    let differences = audit["differences"].as_array().expect("a list");
    assert!(
        !differences.is_empty() && differences.iter().all(|one| one["layer"] == layer),
        "{layer} alone was damaged: {audit}"
    );
}

pub fn files(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(dir) else { return Vec::new() };
    let paths = entries.map(|entry| entry.expect("reads").path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// Waits until the files of raw events have these numbers of events, need no rewriting, and are in
/// the store if the node has one. Returns their names.
async fn until_files(node: &TestNode, events: &[u64]) -> Vec<String> {
    let has_store = !node.config.lake.url.is_empty();
    let look = move |state: &ShardState| {
        let files = state.kept_files().filter(|kept| kept.file.is_raw());
        let in_place = files.map(|kept| {
            (kept.is_whole() && (kept.is_stored() || !has_store)).then(|| kept.file.clone())
        });
        in_place.collect::<Option<Vec<_>>>()
    };
    let router = &node.node().app().router;
    in_time("files of raw events", async {
        loop {
            let deadline = Instant::now() + Duration::from_secs(10);
            if let Ok(Some(files)) = router.look(ShardId(0), deadline, look).await
                && files.iter().map(|file| &file.events).eq(events)
            {
                return files.into_iter().map(|file| file.name).collect::<Vec<String>>();
            }
            pause().await;
        }
    })
    .await
}

/// Configures a single shard that keeps hardly anything in memory.
pub fn crowded(config: &mut Config) {
    config.cluster.shards = 1;
    config.windows.lateness = Period::ms(100);
    config.windows.tick = Period::ms(100);
    config.lake.hot = ByteSize::mib(1);
    (config.retention.minute, config.retention.hour, config.retention.day) =
        (Keep::Forever, Keep::Forever, Keep::Forever);
}

pub(super) fn roomy(config: &mut Config) {
    crowded(config);
    config.lake.hot = ByteSize::mib(64);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_no_longer_fits_leaves_and_is_answered_from_files() {
    let mut node = TestNode::start_with(roomy).await;
    send(&node, 0, 40_000).await;
    let before = numbers(&node).await;
    assert_eq!(coldest(&node).await, "hot");
    node.restart_with(|config| config.lake.hot = ByteSize::mib(1)).await;
    node.until("tallymesh_shard_file_bytes", |bytes| bytes > 0.0).await;
    assert_eq!(numbers(&node).await, before, "while they leave");
    node.until("tallymesh_shard_window_bytes", |bytes| bytes <= 1_048_576.0).await;
    assert_eq!(numbers(&node).await, before);
    assert_eq!(coldest(&node).await, "warm");
    // Late events for windows that have been moved to files.
    send(&node, 40_000, 41_000).await;
    let late = numbers(&node).await;
    assert_eq!((count(&before), count(&late)), (40_000, 41_000));
    node.restart_with(|_| {}).await;
    assert_eq!(numbers(&node).await, late, "after a restart");

    // A flipped bit must cause an error, not a wrong number.
    node.stop().await;
    flip(Path::new(&node.config.node.data_dir), "rollups-");
    node.restart_with(|_| {}).await;
    let damaged =
        node.get("/v1/query?metric=page_view&from=2026-01-01&to=2026-01-02&step=1m").await;
    assert_eq!(damaged.problem(), (503, "shard_unavailable"), "{damaged:?}");
    assert!(damaged.body["detail"].to_string().contains("damaged"), "{damaged:?}");
    differs_in(&node, "warm").await;
    node.stop().await;
    flip(Path::new(&node.config.node.data_dir), "rollups-");
    node.restart_with(|_| {}).await;
    assert_eq!(numbers(&node).await, late, "as it was");
    assert_eq!(node.audit(AUDITED).await["result"], "agrees");

    // The node continues with a directory that other nodes could read as well.
    let lake = tempfile::tempdir().expect("a directory");
    let url = lake.path().display().to_string();
    node.restart_with(|config| config.lake.url.clone_from(&url)).await;
    node.until("tallymesh_history_files_stored_total", |files| files >= 1.0).await;
    node.until("tallymesh_shard_file_bytes", |bytes| bytes == 0.0).await;
    assert_eq!(numbers(&node).await, late, "from there");
    assert_eq!(coldest(&node).await, "cold");
    let (signed, stored): (Vec<PathBuf>, Vec<PathBuf>) = files(lake.path())
        .into_iter()
        .partition(|path| path.to_string_lossy().contains("/_nodes/"));
    assert!(
        signed.len() == 1
            && stored.iter().all(|path| path.extension().is_some_and(|name| name == "parquet"))
    );
    let audit = node.audit(AUDITED).await;
    let cold = audit["layers"]
        .as_array()
        .expect("a list")
        .iter()
        .find(|layer| layer["layer"] == "cold")
        .expect("there are files");
    assert!(
        audit["result"] == "agrees"
            && cold["items"].as_u64() > Some(0)
            && cold["events"] == cold["expected"],
        "{audit}"
    );
    flip(lake.path(), ".parquet");
    differs_in(&node, "cold").await;
    flip(lake.path(), ".parquet");

    // Without the directory the node reports what is missing, and continues to count.
    node.stop().await;
    let hidden = lake.path().with_extension("hidden");
    std::fs::rename(lake.path(), &hidden).expect("renames");
    node.restart_with(|config| config.lake.hot = ByteSize::mib(64)).await;
    let lacks = node.get("/v1/query?metric=page_view&from=2026-01-01&to=2026-01-02&step=1m").await;
    assert_eq!(lacks.problem(), (503, "shard_unavailable"), "{lacks:?}");
    assert!(lacks.body["detail"].to_string().contains("file"), "{lacks:?}");
    differs_in(&node, "cold").await;
    send(&node, 41_000, 41_010).await;
    node.until("tallymesh_history_up", |up| up == 0.0).await;
    let told = node.get("/health").await.body["warnings"].to_string();
    assert!(told.contains("lacks the files") && told.contains("_accepted"), "{told}");
    let (code, told) = run_command(&["health"], &node.node().url()).await;
    assert!(code == 0 && told.contains("lacks the files"), "{code}: {told}");
    std::fs::remove_dir_all(lake.path()).expect("removes what the node made");
    std::fs::rename(&hidden, lake.path()).expect("renames");
    node.until("tallymesh_history_up", |up| up == 1.0).await;
    assert_eq!(count(&numbers(&node).await), 41_010);

    node.restart_with(|config| config.lake.url.clear()).await;
    let told = node.get("/health").await.body["warnings"].to_string();
    assert!(told.contains("in a store that is not configured"), "{told}");
}

#[tokio::test(flavor = "multi_thread")]
async fn raw_events_leave_as_well_and_are_found_where_they_went() {
    let mut node = TestNode::start_with(roomy).await;
    send(&node, 0, 40_000).await;
    let found = async |node: &TestNode| -> (Value, Value) {
        let page = node
            .get("/v1/events?metric=page_view&from=2026-01-03T00:00:00Z&to=2026-01-03T00:05:00Z")
            .await
            .body;
        (page["data"].clone(), page["receipt"]["sources"].clone())
    };
    let (before, sources) = found(&node).await;
    // Three events per minute.
    assert_eq!((before.as_array().map(Vec::len), sources), (Some(15), json!(["raw"])));
    let lake = tempfile::tempdir().expect("a directory");
    let url = lake.path().display().to_string();
    node.restart_with(|config| (config.lake.raw, config.lake.url) = (ByteSize::mib(1), url)).await;
    node.until("tallymesh_history_files_stored_total", |files| files >= 1.0).await;
    for restarts in 0..2 {
        assert_eq!(
            found(&node).await,
            (before.clone(), json!(["raw", "files"])),
            "after {restarts} restarts"
        );
        node.restart_with(|_| {}).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn long_texts_and_event_ids_are_filtered_alike_in_memory_and_in_files() {
    let mut node = TestNode::start_with(roomy).await;
    let crash = |n: usize| {
        let stack = format!("{}: {}{n}", ["TypeError", "Timeout"][n / 40], "x".repeat(1_100));
        json!({
            "event": "crash", "event_id": format!("c{n}"), "timestamp": "2026-01-01T00:00:00Z",
            "properties": {"stack": stack, "event_id": format!("concert{}", n % 2), "tags": ["a"]}
        })
    };
    let crashes = json!(Vec::from_iter((0..50).map(crash)));
    assert!(node.post_json("/v1/events", &crashes).await.is_ok());
    send(&node, 0, 40_000).await;
    const CRASHES: &str = "metric=crash&from=2026-01-01&to=2026-01-02";
    let check = async |node: &TestNode, sources: Value| {
        for (filter, right) in [
            ("stack^=TypeError", 40),
            ("!stack*=TypeError", 10),
            ("stack*=other", 0),
            ("stack:__other__", 50),
            ("!stack:__other__", 0),
            ("event_id:c3|c4", 2),
            ("!event_id:c3", 49),
            ("event_id:concert1", 25),
            ("event_id:none", 0),
            ("event_id:", 0),
            ("!event_id:", 50),
            ("properties.event_id:c3", 0),
        ] {
            let listed = node.get(&format!("/v1/events?{CRASHES}&filter={filter}")).await.body;
            assert_eq!(listed["data"].as_array().map(Vec::len), Some(right), "{filter}");
            assert!(right == 0 || listed["receipt"]["sources"] == sources, "{filter}");
            let counted = node.get(&format!("/v1/query?{CRASHES}&filter={filter}")).await;
            let count = counted.body["data"][0]["values"]["count"].as_u64().unwrap_or_default();
            assert_eq!((counted.status, count), (200, right as u64), "{filter}: {counted:?}");
        }
        let stacks = node.get(&format!("/v1/query?{CRASHES}&agg=unique(stack)")).await.body;
        assert_eq!(stacks["data"][0]["values"]["unique"], 50, "{stacks}");
        let tags = node.get(&format!("/v1/query?{CRASHES}&group_by=tags")).await.body;
        assert!(tags["detail"].to_string().contains("`tags` holds lists"), "{tags}");
    };
    check(&node, json!(["raw"])).await;
    let lake = tempfile::tempdir().expect("a directory");
    let url = lake.path().display().to_string();
    node.restart_with(|config| (config.lake.raw, config.lake.url) = (ByteSize::mib(1), url)).await;
    node.until("tallymesh_history_files_stored_total", |files| files >= 1.0).await;
    check(&node, json!(["raw", "files"])).await;
    let one = json!({"from": "2026-01-01", "to": "2026-01-02", "filter": ["event_id:c3"]});
    assert_eq!(node.take_back("/v1/events/delete", one).await["events"], 1);
    let left = node.get(&format!("/v1/query?{CRASHES}")).await.body;
    assert_eq!(left["data"][0]["values"]["count"], 49, "{left}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_takes_nothing_shows_in_health_and_hinders_nobody() {
    let with = |config: &mut Config| {
        crowded(config);
        // Nothing listens at this address.
        config.lake.url = "s3://bucket/history?endpoint=http://127.0.0.1:9&region=none".to_owned();
    };
    let node = TestNode::start_with(with).await;
    send(&node, 0, 40_000).await;
    node.until("tallymesh_history_up", |up| up == 0.0).await;
    let health = node.get("/health").await.body;
    assert!(
        health["status"] == json!("ok")
            && health["warnings"].to_string().contains("s3://bucket/history"),
        "{health}"
    );
    node.until("tallymesh_shard_window_bytes", |bytes| bytes <= 1_048_576.0).await;
    assert_eq!(count(&numbers(&node).await), 40_000, "they left memory all the same");
}

#[tokio::test(flavor = "multi_thread")]
async fn where_there_is_no_room_the_oldest_minutes_go_and_events_are_counted_on() {
    // Raw events would go first.
    let mut node = TestNode::start_with(|config| {
        roomy(config);
        config.retention.raw = Keep::For(Period::ZERO);
    })
    .await;
    send(&node, 0, 10_000).await;
    node.restart_with(|config| config.lake.disk_max = Share(0.0)).await;
    node.until("tallymesh_shard_evicted_windows_total", |windows| windows > 0.0).await;
    send(&node, 10_000, 10_010).await;
    let days =
        node.get("/v1/query?metric=page_view&from=2026-01-01&to=2026-01-11&agg=events").await;
    assert_eq!(days.body["data"][0]["values"]["events"], 10_010, "{days:?}");
    let minutes =
        node.get("/v1/query?metric=page_view&from=2026-01-03&to=2026-01-04&step=1m").await;
    assert_eq!(minutes.problem(), (422, "grain_unavailable"), "{minutes:?}");
    let warnings = node.get("/health").await.body["warnings"].to_string();
    assert!(
        warnings.contains("lake.disk_max") && warnings.contains("minutes before"),
        "{warnings}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_orphan_is_deleted_after_a_day_though_no_process_lives_that_long() {
    let (clock, lake) = (ForwardClock::new(), tempfile::tempdir().expect("a directory"));
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, crowded).await;
    send(&node, 0, 30_000).await;
    node.restart_with(|config| config.lake.url = lake.path().display().to_string()).await;
    node.until("tallymesh_history_files_stored_total", |files| files >= 1.0).await;
    let has = |part: &str| {
        files(lake.path()).into_iter().find(|path| path.to_string_lossy().contains(part))
    };
    let stored = has(".parquet").expect("a file was stored");
    let orphan = stored.with_file_name("0-orphan.parquet");
    std::fs::write(&orphan, "left by a crash").expect("writes");
    // Time passes until a sweep has noted the orphan.
    clock.advance_until(1_000, || has("_orphans/0.json").is_some()).await;
    assert!(orphan.exists(), "a query may still need it");

    node.stop().await;
    clock.advance(86_400_000);
    node.restart_with(|_| {}).await;
    let deleted = node.until("tallymesh_history_files_deleted_total", |files| files >= 1.0);
    clock.advance_during(1_000, deleted).await;
    assert!(!orphan.exists());
    assert_eq!(count(&numbers(&node).await), 30_000);
}
