//! History when the disk has no room for it, and when its store is away.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::{Value, json};
use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::{ByteSize, Keep, Period, Share};
use tallymesh_protocol::hash::text_hash;
use tallymesh_protocol::time::{DAY_MS, MINUTE_MS};
use tallymesh_storage::clock::Clock;

use super::{NEW_YEAR_MS, crowded, files, numbers, roomy, send};
use crate::http::harness::{ForwardClock, ON_A_HUGE_DISK, TestNode, TightDisk, in_time, pause};
use crate::http::read::sql;

const LARGE_EVENTS: i64 = 3_000;

/// Events at intervals of a minute. Together they take more than 1 MiB, even when compressed.
fn large_events() -> String {
    let event = |n: i64| {
        let word = |at: i64| format!("{:016x}", text_hash(&(n * 64 + at).to_le_bytes()));
        let (time_ms, note) = (NEW_YEAR_MS + n * MINUTE_MS, (0..64).map(word).collect::<String>());
        format!(r#"{{"event_id":"{n}","event":"page_view","timestamp":{time_ms},"note":"{note}"}}"#)
    };
    (0..LARGE_EVENTS).map(event).collect::<Vec<_>>().join("\n")
}

async fn warnings(node: &TestNode) -> String {
    node.get("/health").await.body["warnings"].to_string()
}

/// Checks which tables SQL reports as lacking rows, if its program was built.
async fn expect_expired(node: &TestNode, expected: &[&str]) {
    if sql::program().is_none() {
        return;
    }
    let counts = ["events", "rollups_1m", "rollups_1d"]
        .map(|table| format!("select count(*) from {table} where time >= '2026-01-01'"));
    let got = node.post_json("/v1/sql", &json!({"query": counts.join(" union all ")})).await;
    let receipt = &got.body["receipt"];
    let expired = receipt["expired"].as_array().into_iter().flatten();
    let tables: Vec<&str> = expired.filter_map(|one| one["table"].as_str()).collect();
    assert!(tables == expected && receipt["complete"] == false, "{got:?}");
}

/// A node checks its disk when it starts and then once a minute, so each restart is one step.
async fn raw_events_go_before_minutes(has_store: bool) {
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, roomy).await;
    assert_eq!(node.post_ndjson(large_events()).await.counts().1, LARGE_EVENTS as u64);
    if let Some(program) = sql::program() {
        node.config.sql.program = program.display().to_string();
    }
    if has_store {
        let url = node.dir().join("lake").display().to_string();
        node.restart_with(|config| (config.lake.raw, config.lake.url) = (ByteSize::mib(1), url))
            .await;
        node.until("tallymesh_history_files_stored_total", |files| files >= 1.0).await;
        node.until("tallymesh_shard_raw_file_bytes", |bytes| bytes == 0.0).await;
    }
    // Events of the last minute are never deleted.
    node.stop().await;
    clock.advance(2 * MINUTE_MS);
    node.restart_with(|config| config.lake.disk_max = Share(0.0)).await;
    node.until("tallymesh_shard_evicted_events_total", |events| events == LARGE_EVENTS as f64)
        .await;
    let told = warnings(&node).await;
    assert!(
        told.contains("raw events from before")
            && told.contains(&format!("({LARGE_EVENTS} on this node"))
            && !told.contains("minutes before"),
        "{told}"
    );
    assert_eq!(node.metric("tallymesh_shard_expired_events_total").await, 0.0);
    let page = node.get("/v1/events?metric=page_view&from=2026-01-01&to=2026-01-04").await.body;
    assert!(page["data"] == json!([]) && page["receipt"]["kept_since"].is_string(), "{page}");
    let by_events = "/v1/query?metric=page_view&from=2026-01-01&to=2026-01-04&agg=users&exact=1";
    let cut = node.get(by_events).await.body;
    assert!(cut["receipt"]["kept_since"].is_string(), "{cut}");
    let by_minutes = "/v1/query?metric=page_view&from=2026-01-01&to=2026-01-02&step=5m&agg=events";
    let minutes = node.get(by_minutes).await;
    assert_eq!(minutes.body["data"][0]["values"]["events"], 5, "{minutes:?}");
    expect_expired(&node, &["events"]).await;

    node.restart_with(|_| {}).await;
    node.until("tallymesh_shard_evicted_windows_total", |windows| windows > 0.0).await;
    assert_eq!(node.get(by_minutes).await.problem(), (422, "grain_unavailable"));
    let told = warnings(&node).await;
    assert!(told.contains("raw events from before") && told.contains("minutes before"), "{told}");
    let days =
        node.get("/v1/query?metric=page_view&from=2026-01-01&to=2026-01-04&agg=events").await;
    assert_eq!(days.body["data"][0]["values"]["events"], LARGE_EVENTS, "{days:?}");
    expect_expired(&node, &["events", "rollups_1m"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn raw_events_beside_the_shards_go_before_minutes() {
    raw_events_go_before_minutes(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn raw_events_in_a_directory_go_before_minutes() {
    raw_events_go_before_minutes(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_that_fit_as_parquet_move_there_instead_of_being_deleted() {
    let clock = ForwardClock::new();
    let disk = Arc::new(TightDisk { free_bytes: Arc::new(AtomicU64::new(1 << 39)) });
    let mut node = TestNode::start_on(Machine { clock: clock.clone(), disk }, roomy).await;
    assert_eq!(node.post_ndjson(large_events()).await.status, 200);
    node.restart_with(|_| {}).await;
    let bytes = node.metric("tallymesh_shard_raw_bytes").await;
    node.stop().await;
    clock.advance(2 * MINUTE_MS);
    node.restart_with(|config| config.lake.disk_max = Share(0.95 * bytes / (1u64 << 40) as f64))
        .await;
    node.until("tallymesh_shard_raw_file_bytes", |bytes| bytes > 0.0).await;
    assert_eq!(node.metric("tallymesh_shard_evicted_events_total").await, 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mistyped_share_costs_nothing_until_the_grace_is_over() {
    let clock = ForwardClock::new();
    let disk = Arc::new(TightDisk { free_bytes: Arc::new(AtomicU64::new(1 << 39)) });
    let mut node = TestNode::start_on(Machine { clock: clock.clone(), disk }, roomy).await;
    assert_eq!(node.post_ndjson(large_events()).await.status, 200);
    for url in [String::new(), node.dir().join("lake").display().to_string()] {
        node.stop().await;
        clock.advance(2 * MINUTE_MS);
        node.config.lake.disk_grace = Period::minutes(1);
        node.restart_with(|config| (config.lake.disk_max, config.lake.url) = (Share(1e-9), url))
            .await;
        in_time("a warning", async {
            while !warnings(&node).await.contains("restart with lake.disk_max above 1%") {
                pause().await;
            }
        })
        .await;
        assert!(!warnings(&node).await.contains("raw events from before"));
    }
    clock.advance(2 * MINUTE_MS);
    node.until("tallymesh_shard_evicted_events_total", |events| events > 0.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_disk_costs_nothing_that_a_large_store_has() {
    let clock = ForwardClock::new();
    let disk = Arc::new(TightDisk { free_bytes: Arc::new(AtomicU64::new(1 << 39)) });
    let machine = Machine { clock: clock.clone(), disk };
    let mut node = TestNode::start_on(machine, roomy).await;
    assert_eq!(node.post_ndjson(large_events()).await.status, 200);
    let url = node.dir().join(ON_A_HUGE_DISK).display().to_string();
    node.restart_with(|config| (config.lake.raw, config.lake.url) = (ByteSize::mib(1), url)).await;
    node.until("tallymesh_history_files_stored_total", |files| files >= 1.0).await;
    node.restart_with(|config| config.lake.raw = ByteSize::mib(64)).await;
    let others = large_events().replace(r#""event_id":""#, r#""event_id":"other-"#);
    assert_eq!(node.post_ndjson(others).await.counts().1, LARGE_EVENTS as u64);

    node.stop().await;
    clock.advance(2 * MINUTE_MS);
    // That is 1 KiB of the node's disk, and 1 GiB of the store's.
    node.restart_with(|config| config.lake.disk_max = Share(1e-9)).await;
    node.until("tallymesh_shard_raw_bytes", |bytes| bytes < 1e6).await;
    let told = warnings(&node).await;
    assert!(told.contains("more than its share") && !told.contains("deleted"), "{told}");
    let events = "/v1/query?metric=page_view&from=2026-01-01&to=2026-01-04&filter=!note:none";
    let events = node.get(events).await.body;
    assert_eq!(events["receipt"]["sources"], json!(["raw"]), "{events}");
    assert_eq!(events["data"][0]["values"]["count"], 2 * LARGE_EVENTS, "{events}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_is_never_deleted_and_only_a_full_disk_refuses_events() {
    let (clock, free_bytes) = (ForwardClock::new(), Arc::new(AtomicU64::new(1 << 39)));
    let disk = Arc::new(TightDisk { free_bytes: free_bytes.clone() });
    let mut node = TestNode::start_on(Machine { clock: clock.clone(), disk }, roomy).await;
    assert_eq!(node.post_ndjson(large_events()).await.counts().1, LARGE_EVENTS as u64);
    node.save().await;
    // Without a store, these events would now be old enough to be deleted.
    node.stop().await;
    clock.advance(2 * MINUTE_MS);
    node.restart_with(|config| {
        // Nothing listens at this address.
        config.lake.url = "s3://bucket/history?endpoint=http://127.0.0.1:9&region=none".to_owned();
        (config.lake.raw, config.lake.disk_max) = (ByteSize::mib(1), Share(1e-9));
    })
    .await;
    node.until("tallymesh_shard_raw_file_bytes", |bytes| bytes > 0.0).await;
    let is_told =
        |told: String| told.contains("cannot be written") && told.contains("more than its share");
    in_time("both warnings", async {
        while !is_told(warnings(&node).await) {
            pause().await;
        }
    })
    .await;

    let event = |id: &str| json!({"event_id": id, "event": "page_view", "timestamp": NEW_YEAR_MS});
    let post = async |id: &str| node.post_ndjson(event(id).to_string()).await.status;
    assert_eq!(post("first").await, 200);
    free_bytes.store(0, Ordering::Relaxed);
    in_time("a refusal", async {
        while post("first").await != 507 {
            pause().await;
        }
    })
    .await;
    assert_eq!(post("second").await, 507);
    assert_eq!(raw_count(&node).await, LARGE_EVENTS + 1);
    free_bytes.store(1 << 39, Ordering::Relaxed);
    in_time("room", async {
        while post("second").await != 200 {
            pause().await;
        }
    })
    .await;

    let url = node.dir().join(ON_A_HUGE_DISK).display().to_string();
    node.restart_with(|config| config.lake.url = url).await;
    node.until("tallymesh_history_files_stored_total", |files| files >= 1.0).await;
    node.until("tallymesh_shard_raw_file_bytes", |bytes| bytes == 0.0).await;
    assert_eq!(raw_count(&node).await, LARGE_EVENTS + 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn on_a_full_disk_orphans_go_before_any_history() {
    let (clock, free_bytes) = (ForwardClock::new(), Arc::new(AtomicU64::new(1 << 39)));
    let disk = Arc::new(TightDisk { free_bytes: free_bytes.clone() });
    let mut node = TestNode::start_on(Machine { clock: clock.clone(), disk }, roomy).await;
    assert_eq!(node.post_ndjson(large_events()).await.counts().1, LARGE_EVENTS as u64);
    let lake = node.dir().join("lake");
    node.restart_with(|config| {
        (config.lake.raw, config.lake.url) = (ByteSize::mib(1), lake.display().to_string());
        config.disk.readonly_below = ByteSize::mib(1);
    })
    .await;
    node.until("tallymesh_history_files_stored_total", |files| files >= 1.0).await;
    let stored = files(&lake).into_iter().find(|path| path.to_string_lossy().contains("/events/"));
    let orphan = stored.expect("a file was stored").with_file_name("0-orphan.parquet");
    std::fs::write(&orphan, "left by a crash").expect("writes");

    // That is nearly full, and less than history takes.
    free_bytes.store((1 << 20) + 1, Ordering::Relaxed);
    let began_ms = clock.wall_ms();
    let is_evicted = || node.node().app().router.agreed().state().evicted_raw_ms.is_some();
    clock.advance_until(1_000, is_evicted).await;
    assert!(!orphan.exists() && clock.wall_ms() - began_ms < DAY_MS);
    free_bytes.store(1 << 39, Ordering::Relaxed);
}

/// The number of page views, counted from raw events.
async fn raw_count(node: &TestNode) -> Value {
    let path = "/v1/query?metric=page_view&from=2026-01-01&to=2026-01-04&filter=!note:none";
    let answer = node.get(path).await.body;
    assert_eq!(answer["receipt"]["sources"], json!(["raw"]), "{answer}");
    answer["data"][0]["values"]["count"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn minutes_in_a_file_of_many_days_are_deleted_in_the_end() {
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, |config| {
        crowded(config);
        config.retention.raw = Keep::For(Period::ZERO);
    })
    .await;
    // One step deletes a day, and these events span a week.
    let first_ms = clock.wall_ms() - 9 * DAY_MS;
    let event = |n: i64| {
        let time_ms = first_ms + n % 10_000 * MINUTE_MS;
        let country = ["GB", "US", "DE", "FR", "IT", "ES"][n as usize / 10_000];
        format!(r#"{{"event":"a","timestamp":{time_ms},"country_code":"{country}","value":{n}}}"#)
    };
    for from in (0..60_000).step_by(5_000) {
        let lines: Vec<String> = (from..from + 5_000).map(event).collect();
        assert_eq!(node.post_ndjson(lines.join("\n")).await.status, 200);
    }
    node.until("tallymesh_shard_file_bytes", |bytes| bytes > 0.0).await;
    node.restart_with(|config| config.lake.disk_max = Share(0.0)).await;
    let evicted = node.until("tallymesh_shard_file_bytes", |bytes| bytes == 0.0);
    clock.advance_during(1_000, evicted).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn days_stay_when_hours_are_gone_and_health_says_that_nothing_is_left() {
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, |config| {
        roomy(config);
        config.retention.raw = Keep::For(Period::ZERO);
    })
    .await;
    send(&node, 0, 10_000).await;
    node.restart_with(|config| config.lake.disk_max = Share(0.0)).await;
    let is_told =
        |told: String| told.contains("hours before") && told.contains("nothing is left to delete");
    in_time("both warnings", async {
        while !is_told(warnings(&node).await) {
            clock.advance(10_000);
        }
    })
    .await;
    let days =
        node.get("/v1/query?metric=page_view&from=2026-01-01&to=2026-01-11&agg=events").await;
    assert_eq!(days.body["data"][0]["values"]["events"], 10_000, "{days:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn small_tables_stay_while_history_fills_its_share() {
    let clock = ForwardClock::new();
    let disk = Arc::new(TightDisk { free_bytes: Arc::new(AtomicU64::new(1 << 39)) });
    let mut node = TestNode::start_on(Machine { clock: clock.clone(), disk }, roomy).await;
    assert_eq!(node.post_ndjson(large_events()).await.status, 200);
    let table = "/iceberg/v1/namespaces/default/tables/rollups_1d";
    assert_eq!(node.get(table).await.status, 200);
    node.stop().await;
    clock.advance(2 * MINUTE_MS);
    // That is about 1 MiB.
    node.restart_with(|config| config.lake.disk_max = Share(1e-6)).await;
    let evicted = node.until("tallymesh_shard_evicted_events_total", |events| events > 0.0);
    clock.advance_during(1_000, evicted).await;
    let answer = node.get(table).await;
    assert!(answer.is_ok(), "{answer:?}");
}

/// Days that begin at 18:15 UTC, which only minutes can tell.
async fn days_of_kathmandu(node: &TestNode) -> Value {
    let days = node
        .get(
            "/v1/query?metric=page_view&from=2026-01-02&to=2026-01-09&step=1d&tz=Asia/Kathmandu&\
             group_by=country_code&agg=events,users,sum,min,max,last,p95",
        )
        .await
        .body;
    let (receipt, rows) = (&days["receipt"], days["data"].as_array().expect("rows"));
    assert!(
        receipt["complete"] == true
            && receipt["rounded"] == false
            && receipt["from"] == "2026-01-01T18:15:00Z"
            && rows.len() == 7 * 3
            && rows.iter().all(|row| row["values"]["events"] == 2 * 1_440 / 3),
        "{days}"
    );
    days["data"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_returns_gets_the_backlog_and_numbers_stay_in_any_time_zone() {
    let lake = tempfile::tempdir().expect("a directory");
    let mut node = TestNode::start_with(|config| {
        roomy(config);
        config.lake.url = lake.path().display().to_string();
    })
    .await;
    send(&node, 0, 28_800).await;
    let asked = async |node: &TestNode| (numbers(node).await, days_of_kathmandu(node).await);
    let in_memory = asked(&node).await;

    // Nothing can be written where a file stands in place of a folder, whoever runs the test.
    let folder = lake.path().join(node.node().app().router.cluster_id());
    let hidden = lake.path().join("hidden");
    in_time("the node's folder", async {
        while !folder.exists() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    node.stop().await;
    std::fs::rename(&folder, &hidden).expect("renames");
    std::fs::write(&folder, b"").expect("writes");
    node.restart_with(|config| config.lake.hot = ByteSize::mib(1)).await;
    node.until("tallymesh_shard_file_bytes", |bytes| bytes > 0.0).await;
    node.until("tallymesh_history_up", |up| up == 0.0).await;
    let told = warnings(&node).await;
    assert!(told.contains("cannot be written"), "{told}");
    assert_eq!(asked(&node).await, in_memory, "from the files that wait");

    // A link replaces the file in one step, so that the node cannot make a new folder meanwhile.
    let link = lake.path().join("link");
    std::os::unix::fs::symlink(&hidden, &link).expect("links");
    std::fs::rename(&link, &folder).expect("renames");
    node.until("tallymesh_shard_stored_bytes", |bytes| bytes > 0.0).await;
    node.until("tallymesh_shard_file_bytes", |bytes| bytes == 0.0).await;
    node.until("tallymesh_history_up", |up| up == 1.0).await;
    assert_eq!(warnings(&node).await, "null");
    assert_eq!(asked(&node).await, in_memory, "from the store");
}
