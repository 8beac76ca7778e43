//! Queries that need more resources than there are, on purpose or not. The node and all other
//! queries continue.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use tallymesh_node::boot::Machine;
use tallymesh_node::config::Config;
use tallymesh_node::config::units::{ByteSize, Period};

use super::{ask, node, program, rows};
use crate::http::harness::{TestNode, TightDisk, in_time, pause};

async fn count(node: &TestNode) -> u64 {
    rows(node, "select count(*) from events").await[0][0].as_u64().expect("a number")
}

fn later(number: u64) -> Value {
    json!({"event": "later", "event_id": format!("later-{number}")})
}

/// Sends one event after the other, and counts those that were acknowledged.
async fn keep_sending(node: &TestNode, sent: &mut u64) {
    let mut ticks = tokio::time::interval(Duration::from_millis(50));
    loop {
        ticks.tick().await;
        let ack = node.post_json("/v1/events", &later(*sent)).await;
        assert!(ack.is_ok(), "{ack:?}");
        *sent += 1;
    }
}

fn tight(config: &mut Config) {
    config.sql.timeout = Period::seconds(4);
    config.sql.memory = ByteSize::mib(64);
    config.sql.rows_max = 1_000;
}

#[tokio::test(flavor = "multi_thread")]
async fn whatever_is_asked_the_node_goes_on() {
    let Some(node) = node(tight).await else { return };
    let body = |n: usize| {
        json!({
            "event": "open", "event_id": n.to_string(), "user_id": format!("u{}", n % 50)
        })
    };
    assert!(node.post_json("/v1/events", &(0..3_000).map(body).collect()).await.is_ok());
    assert_eq!(count(&node).await, 3_000);

    let many = |what: &str, times: usize| {
        format!("select count(*) from events where {}", vec![what; times].join(" or "))
    };
    let doubled = (1..30)
        .map(|n| format!("t{n} as (select a.x from t{} a join t{} b on a.x = b.x)", n - 1, n - 1))
        .collect::<Vec<_>>();
    let doubled =
        format!("with t0 as (select 1 as x), {} select count(*) from t29", doubled.join(", "));
    let all_at_once = "select count(*) from events a, events b, events c where a.event_id || \
                       b.event_id < c.event_id";
    // Each query, with the expected status and a part of the message.
    let hostile = [
        (many("value = 1", 20_000), 422, "bytes"),
        (many("value = 1", 3_000), 422, "1000 operators"),
        (format!("select {}1", "1+".repeat(20_000)), 422, "1000 operators"),
        (format!("select {}1{}", "(".repeat(5_000), ")".repeat(5_000)), 422, "parenthes"),
        ("copy events to '/tmp/out.csv'".to_owned(), 422, "only reads"),
        (
            "create external table x stored as csv location '/etc/passwd'".to_owned(),
            422,
            "only reads",
        ),
        ("select * from '/etc/passwd'".to_owned(), 422, "no table"),
        ("drop table events".to_owned(), 422, "only reads"),
        ("set datafusion.execution.batch_size = 1".to_owned(), 422, "only reads"),
        (
            "select event ~ '((a{1000}){1000}){1000}' from events".to_owned(),
            422,
            "regular expression",
        ),
        (all_at_once.to_owned(), 504, "longer"),
        // Planning never finishes, and the planning thread cannot be cancelled.
        (doubled, 504, "had to be killed"),
    ];
    let mut sent = 0;
    for (sql, status, says) in hostile {
        let shown: String = sql.chars().take(80).collect();
        let began = tokio::time::Instant::now();
        let refused = tokio::select! {
            refused = ask(&node, &sql) => refused,
            () = keep_sending(&node, &mut sent) => unreachable!("it never ends"),
        };
        assert_eq!(refused.status, status, "{shown}: {refused:?}");
        assert!(
            refused.body["detail"]
                .as_str()
                .is_some_and(|detail| detail.to_lowercase().contains(says)),
            "{shown}: {refused:?}"
        );
        assert!(began.elapsed() < Duration::from_secs(30), "{shown}");
        assert_eq!(rows(&node, "select 1").await, json!([[1]]), "after {shown}");
    }
    let cut = ask(&node, "select * from events").await;
    assert_eq!((&cut.body["row_count"], &cut.body["is_truncated"]), (&json!(1_000), &json!(true)));
    let whole = node
        .request(reqwest::Method::POST, "/v1/sql?format=csv")
        .body("select * from events")
        .send()
        .await
        .expect("answered");
    assert_eq!(whole.status(), 422, "a table is not cut off without a word");
    // The last event may or may not have arrived before its request was dropped.
    assert!(node.post_json("/v1/events", &later(sent)).await.is_ok());
    assert!(sent > 0);
    assert_eq!(count(&node).await, 3_001 + sent);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_cut_only_where_the_request_says() {
    let Some(node) = node(|config| config.sql.rows_max = 5).await else { return };
    let get = async |format: &str, rows: u32, max_rows: u32| {
        let query = format!("select n from generate_series(1, {rows}) t(n)");
        let body = json!({"query": query, "max_rows": max_rows});
        node.post_json(&format!("/v1/sql?format={format}"), &body).await
    };
    for format in ["csv", "arrow"] {
        let refused = get(format, 9, 6).await;
        assert_eq!(refused.status, 422, "{refused:?}");
        assert!(refused.body["detail"].to_string().contains("`sql.rows_max`"), "{refused:?}");
    }
    for (rows, max_rows) in [(9, 5), (5, 6)] {
        assert_eq!(get("csv", rows, max_rows).await.body, "n\n1\n2\n3\n4\n5\n");
    }
    let cut = get("json", 9, 6).await;
    assert_eq!((&cut.body["row_count"], &cut.body["is_truncated"]), (&json!(5), &json!(true)));
}

#[tokio::test(flavor = "multi_thread")]
async fn large_answers_are_cut_and_deep_statements_are_answered() {
    let Some(node) = node(|_| {}).await else { return };
    let hundred_megabytes = "select repeat('x', 200000) from generate_series(1, 500)";
    let whole = node.post_json("/v1/sql?format=csv", &json!({"query": hundred_megabytes})).await;
    assert_eq!(whole.status, 422, "{:.200}", whole.body.to_string());
    assert!(whole.body["detail"].as_str().is_some_and(|detail| detail.contains("64 MiB")));
    let some = json!({"query": hundred_megabytes, "max_rows": 450});
    let some = node.post_json("/v1/sql?format=csv", &some).await;
    assert_eq!(some.status, 422, "{:.200}", some.body.to_string());
    assert!(some.body["detail"].as_str().is_some_and(|detail| detail.contains("64 MiB")));
    // This overflows a stack of the usual size.
    assert_eq!(rows(&node, &format!("select {}1 as x", "1+".repeat(300))).await, json!([[301]]));
}

#[tokio::test(flavor = "multi_thread")]
async fn what_does_not_fit_into_memory_goes_to_the_disk_up_to_a_limit() {
    let little = |config: &mut Config| config.sql.memory = ByteSize::mib(80);
    let Some(mut node) = node(little).await else { return };
    // The rows take 50 MB, and a query has a quarter of the memory.
    let sorted = "select count(text) from (select text, row_number() over (order by text) as place \
                  from (select lpad(n::text, 500, 'x') as text from generate_series(1, 100000) \
                  t(n))) where place % 1000 = 0";
    assert_eq!(rows(&node, sorted).await, json!([[100]]));
    node.restart_with(|config| config.sql.spill_max = ByteSize::mib(1)).await;
    let refused = ask(&node, sorted).await;
    assert_eq!(refused.status, 422, "{refused:?}");
    assert!(
        refused.body["detail"].as_str().is_some_and(|why| why.contains("`sql.spill_max`")),
        "{refused:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn what_would_be_read_is_known_before() {
    let Some(node) = node(|config| config.sql.scan_max = ByteSize(1_000)).await else { return };
    assert!(
        node.post_json(
            "/v1/events",
            &json!({"event": "open", "timestamp": "2026-01-01T00:00:00Z"})
        )
        .await
        .is_ok()
    );
    let refused = ask(&node, "select * from events").await;
    assert_eq!(
        (refused.problem(), &refused.body["limit"]),
        ((422, "bad_range"), &json!(1_000)),
        "{refused:?}"
    );
    assert_eq!(count_of_old(&node).await, json!([[0]]), "no file has such times");
}

async fn count_of_old(node: &TestNode) -> serde_json::Value {
    rows(node, "select count(*) from events where time < '2020-01-01'").await
}

/// Kills the SQL process of a node as soon as it runs this many queries.
async fn end_process(node: &TestNode, queries: usize) {
    loop {
        let running = node.get("/v1/queries").await.body;
        let is_asked = |query: &&Value| query["kind"] == "sql" && query["shards"]["asked"] != 0;
        if running["data"].as_array().expect("a list").iter().filter(is_asked).count() == queries {
            break;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let dir = node.dir().display().to_string();
    let is_of = |pid: &u32| {
        std::fs::read_to_string(format!("/proc/{pid}/cmdline"))
            .is_ok_and(|line| line.contains("tallymesh-sql") && line.contains(&dir))
    };
    let mut processes = std::fs::read_dir("/proc")
        .expect("reads")
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let pid = processes.find(is_of).expect("it runs");
    assert!(
        std::process::Command::new("kill")
            .args(["-9", &pid.to_string()])
            .status()
            .expect("runs")
            .success()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_that_ends_the_process_is_told_so_and_others_are_answered() {
    let Some(node) = node(|_| {}).await else { return };
    assert_eq!(rows(&node, "select 1").await, json!([[1]]));
    let left = node.dir().join("data/sql/spill/left");
    std::fs::write(&left, "rows that did not fit into memory").expect("writes");
    let slow = "select count(*) from generate_series(1, 30000000) t(n) where n % 7 = 3";
    let (alone, ()) = tokio::join!(ask(&node, slow), end_process(&node, 1));
    assert_eq!(alone.problem(), (422, "bad_parameter"), "{alone:?}");
    assert!(
        alone.body["detail"]
            .as_str()
            .is_some_and(|detail| detail.contains("crashed the SQL process")),
        "{alone:?}"
    );
    // With two queries running, it is unknown which one caused the crash.
    let (one, other, ()) = tokio::join!(ask(&node, slow), ask(&node, slow), end_process(&node, 2));
    assert_eq!(
        (&one.body["rows"], &other.body["rows"]),
        (&json!([[4_285_714]]), &json!([[4_285_714]])),
        "{one:?} {other:?}"
    );
    assert!(!left.exists(), "what a process leaves goes before the next one");
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_need_free_space_but_do_not_pause_with_open_tables() {
    let Some(program) = program() else { return };
    let free_bytes = Arc::new(AtomicU64::new(1 << 39));
    let disk = Arc::new(TightDisk { free_bytes: free_bytes.clone() });
    let mut node = TestNode::start_on(Machine { disk, ..Machine::this_one() }, |config| {
        config.sql.program = program.display().to_string();
    })
    .await;
    assert!(
        node.post_json("/v1/events", &json!({"event": "open", "user_id": "ada"})).await.is_ok()
    );
    let table = "/iceberg/v1/namespaces/default/tables/rollups_1h";
    assert_eq!(node.get(table).await.status, 200);
    let tables = Path::new(&node.config.node.data_dir).join("tables");
    // That is nearly full.
    free_bytes.store(3 << 19, Ordering::Relaxed);
    node.restart_with(|_| {}).await;
    in_time("a pause", async {
        while tables.exists() || node.get(table).await.is_ok() {
            pause().await;
        }
    })
    .await;
    let users = "select user_id from events";
    let refused = ask(&node, users).await;
    assert!(refused.body.to_string().contains("no room for SQL"), "{refused:?}");

    free_bytes.store(1 << 39, Ordering::Relaxed);
    assert_eq!(rows(&node, users).await, json!([["ada"]]));
    assert_eq!(node.get(table).await.status, 503);
}
