//! A complete node with a real ClickHouse: queries there return the same numbers as the node.

#[cfg(feature = "lake")]
mod deletions;
#[cfg(feature = "lake")]
mod expiry;
#[cfg(feature = "lake")]
mod fleet;
#[cfg(feature = "lake")]
mod history;
#[cfg(feature = "lake")]
mod repair;
#[cfg(feature = "lake")]
mod settings;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tallymesh_clickhouse::server::Server;
use tallymesh_clickhouse::test_server::{FaultProxy, Harm, TestServer};
use tallymesh_node::config::Config;
use tallymesh_node::config::units::{Keep, Period};

use super::harness::{TestNode, in_time};

/// 2026-01-01T00:00:00Z.
const NEW_YEAR_MS: i64 = 1_767_225_600_000;
const RANGE: &str = "from=2026-01-01&to=2026-01-04";
/// In a month that ended long ago: 2024-03-05T06:00:00Z.
const LONG_AGO_MS: i64 = 1_709_618_400_000;
const LONG_AGO: &str = "from=2024-03-05&to=2024-03-06";
/// Pause between two queries of a test that waits for ClickHouse. Each costs it much CPU time.
const ASK_EVERY: Duration = Duration::from_millis(250);
const COUNTRIES: [&str; 3] = ["GB", "US", "DE"];

/// Events `from..to` at intervals of six minutes, some of them purchases.
fn events(from: i64, to: i64) -> String {
    events_at(from, to, |n| NEW_YEAR_MS + n % 700 * 360_000)
}

fn events_at(from: i64, to: i64, time_of: fn(i64) -> i64) -> String {
    let event = |n: i64| {
        let (name, country) =
            (if n % 5 == 0 { "buy" } else { "page_view" }, COUNTRIES[n as usize % 3]);
        let time_ms = time_of(n);
        format!(
            r#"{{"event_id":"{n}","event":"{name}","timestamp":{time_ms},"user_id":"u{}","source":"web","country_code":"{country}","value":{},"weight":{}}}"#,
            n % 97,
            n % 50,
            if n % 7 == 0 { 3 } else { 1 },
        )
    };
    (from..to).map(event).collect::<Vec<_>>().join("\n")
}

type Numbers = BTreeMap<(String, String, String), [f64; 4]>;

/// Returns the node's events, count, users and sum, by day, event and country.
async fn of_the_node(node: &TestNode) -> Numbers {
    let mut numbers = of_range(node, RANGE).await;
    numbers.extend(of_range(node, LONG_AGO).await);
    numbers
}

async fn of_range(node: &TestNode, range: &str) -> Numbers {
    let query = format!(
        "/v1/query?metric=*&{range}&step=1d&group_by=event,country_code&agg=events,count,users,\
         sum&limit=10000"
    );
    let answer = node.get(&query).await;
    let rows = answer.body["data"].as_array().unwrap_or_else(|| panic!("{answer:?}"));
    let text = |value: &Value| value.as_str().expect("text").to_owned();
    let number = |row: &Value, name: &str| row["values"][name].as_f64().expect("a number");
    rows.iter()
        .map(|row| {
            let key = (
                text(&row["time"])[..10].to_owned(),
                text(&row["group"]["event"]),
                text(&row["group"]["country_code"]),
            );
            (key, ["events", "count", "users", "sum"].map(|name| number(row, name)))
        })
        .collect()
}

async fn of_clickhouse(server: &Server, view: &str) -> Option<Numbers> {
    let day = if view.ends_with("daily") { "toString(date)" } else { "toString(toDate(time))" };
    let sql = format!(
        "SELECT {day} AS day, metric, country_code, sum(events), sum(count), \
         uniqCombined64Merge(13)(users), sum(value_sum) FROM analytics.{view} WHERE kind = \
         'event' GROUP BY day, metric, country_code"
    );
    let rows: Vec<(String, String, String, f64, f64, f64, f64)> = server.ask(&sql).await.ok()?;
    Some(
        rows.into_iter()
            .map(|(day, metric, country, events, count, users, sum)| {
                ((day, metric, country), [events, count, users, sum])
            })
            .collect(),
    )
}

async fn until_equal(node: &TestNode, server: &Server, when: &str) {
    let right = of_the_node(node).await;
    assert!(!right.is_empty());
    for view in ["states_hourly", "states_daily"] {
        in_time(&format!("{when}: {view}"), async {
            while of_clickhouse(server, view).await.as_ref() != Some(&right) {
                tokio::time::sleep(ASK_EVERY).await;
            }
        })
        .await;
    }
}

/// Configures the node to export open windows and compare with ClickHouse at short intervals.
fn often(url: String) -> impl FnOnce(&mut Config) {
    |config| {
        config.clickhouse.url = url;
        config.clickhouse.open_every = Period::ms(500);
        config.clickhouse.compare_every = Period::ms(1_000);
        // The events have fixed dates in the past.
        (config.retention.hour, config.retention.day) = (Keep::Forever, Keep::Forever);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clickhouse_has_what_the_node_answers_through_late_events_outages_and_deletions() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let proxy = FaultProxy::start(clickhouse.port()).await;
    let mut node = TestNode::start_with(often(proxy.url())).await;
    assert_eq!(node.post_ndjson(events(0, 1_500)).await.status, 200);
    until_equal(&node, &server, "at first").await;

    // ClickHouse is killed while it receives late events. The node reports that and continues to
    // count.
    let (posted, ()) = tokio::join!(
        node.post_ndjson(events(1_500, 2_000)),
        in_time("an insert", proxy.next_insert())
    );
    clickhouse.kill();
    assert_eq!((posted.status, node.post_ndjson(events(2_000, 2_050)).await.status), (200, 200));
    node.until("tallymesh_clickhouse_up", |up| up == 0.0).await;
    let health = node.get("/health").await.body;
    assert!(
        health["status"] == json!("ok")
            && health["warnings"].to_string().contains("cannot export rollups to ClickHouse"),
        "{health}"
    );
    clickhouse.restart().await;
    until_equal(&node, &server, "after an outage").await;

    // The connection to ClickHouse fails in every possible way in turn, while events for a past
    // month arrive.
    proxy.harm(&[
        Harm::LoseAnswer,
        Harm::Refuse,
        Harm::Cut,
        Harm::Slow(Duration::from_millis(300)),
        Harm::LoseAnswer,
    ]);
    assert_eq!(
        node.post_ndjson(events_at(5_000, 5_100, |n| LONG_AGO_MS + n * 1_000)).await.status,
        200
    );
    until_equal(&node, &server, "after a bad line").await;
    in_time("every harm", async {
        while proxy.left() > 0 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    assert_eq!(
        node.metric("tallymesh_clickhouse_repaired_hours_total").await,
        0.0,
        "nothing was lost there"
    );

    // Someone deletes a month, a metric of another month, and a whole table by mistake.
    for mistake in [
        "ALTER TABLE analytics.rollups_1h DROP PARTITION 202601",
        "DELETE FROM analytics.rollups_1h WHERE time < toDate('2025-01-01') AND metric = 'buy'",
        "DROP TABLE analytics.rollups_1d SYNC",
    ] {
        server.run(mistake).await.expect("it is done");
    }
    until_equal(&node, &server, "after a deletion").await;
    node.until("tallymesh_clickhouse_repaired_hours_total", |repaired| repaired > 0.0).await;

    // The table that is read before any rows are written is dropped as well.
    server.run("DROP TABLE analytics.tallymesh_writes SYNC").await.expect("it is done");
    assert_eq!(node.post_ndjson(events(2_050, 2_070)).await.status, 200);
    until_equal(&node, &server, "after another deletion").await;

    // The next leader of the shards continues where this one stopped.
    node.restart_with(|_| {}).await;
    assert_eq!(node.post_ndjson(events(2_070, 2_100)).await.status, 200);
    until_equal(&node, &server, "after a restart").await;

    let audit = node.audit("from=2026-01-01&to=2026-01-04").await;
    let layer = &audit["layers"][3];
    assert_eq!(
        (&audit["result"], &layer["layer"], &layer["events"]),
        (&json!("agrees"), &json!("clickhouse"), &json!(2_100)),
        "{audit}"
    );
}

/// Comparison is disabled, so it cannot repair what the export forgot.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_may_end_between_any_two_steps_and_what_it_had_sent_may_land_last() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let proxy = FaultProxy::start(clickhouse.port()).await;
    let with = |config: &mut Config| {
        often(proxy.url())(config);
        config.clickhouse.compare_every = Period::days(1);
    };
    let mut node = TestNode::start_with(with).await;
    let visits = json!({"name": "visits", "event": ["buy", "page_view"]});
    assert!(node.post_json("/v1/definitions", &visits).await.is_ok());
    assert_eq!(node.post_ndjson(events(0, 700)).await.status, 200);
    until_equal(&node, &server, "at first").await;
    // Each export announces the rows, writes hours, then days, and then marks them as complete.
    for step in 0..4 {
        let from = 700 + 200 * step as i64;
        let (posted, ()) = tokio::join!(
            node.post_ndjson(events(from, from + 100)),
            in_time("a write", proxy.keep(step))
        );
        assert_eq!(posted.status, 200);
        node.restart_with(|_| {}).await;
        assert_eq!(node.post_ndjson(events(from + 100, from + 200)).await.status, 200);
        until_equal(&node, &server, &format!("after it ended at step {step}")).await;
        in_time("what it had sent", proxy.let_go()).await;
        for view in ["states_hourly", "states_daily"] {
            assert_eq!(
                of_clickhouse(&server, view).await,
                Some(of_the_node(&node).await),
                "what landed last at step {step}"
            );
        }
    }

    // Each shard has counted a part of a custom metric.
    let counted =
        node.get(&format!("/v1/query?metric=visits&{RANGE}&step=1d&agg=events,users")).await.body;
    let counted = counted["data"]
        .as_array()
        .expect("rows")
        .iter()
        .map(|row| (row["values"]["events"].clone(), row["values"]["users"].clone()));
    let sql =
        "SELECT events, users FROM analytics.metrics_daily WHERE metric = 'visits' ORDER BY date";
    assert_eq!(server.ask::<(Value, Value)>(sql).await, Ok(counted.collect()));
    let sql = "SELECT uniqExact(shard) FROM analytics.rollups_1d FINAL WHERE metric = 'visits' \
               GROUP BY time, key";
    assert!(
        server
            .ask::<(u64,)>(sql)
            .await
            .is_ok_and(|shards| shards.len() == 3 && shards.iter().all(|(shards,)| *shards > 1))
    );
}

/// Runs `tallymesh audit --against` with a SELECT on this server. Returns exit code, table and
/// messages.
async fn against(node: &TestNode, clickhouse: &TestServer, select: &str) -> (i32, String, String) {
    let address = clickhouse.url().replace("http:", "clickhouse:");
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_tallymesh"));
    command.args([
        "audit",
        "--from",
        "2026-01-01",
        "--to",
        "2026-01-03",
        "--url",
        &node.node().url(),
        "--against",
        &format!("{address} {select}"),
    ]);
    let output =
        in_time("the command", tokio::task::spawn_blocking(move || command.env_clear().output()))
            .await
            .expect("no panic")
            .expect("runs");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code().expect("no signal"), text(&output.stdout), text(&output.stderr))
}

#[tokio::test(flavor = "multi_thread")]
async fn rollups_follow_when_events_are_taken_back() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let node = TestNode::start_with(often(clickhouse.url())).await;
    assert_eq!(node.post_ndjson(events(0, 600)).await.status, 200);
    until_equal(&node, &server, "at first").await;
    let which = serde_json::json!({
        "event": "buy", "from": "2026-01-01", "to": "2026-01-02", "filter": ["country_code:GB"]
    });
    // This deletes every 15th of that day's 240 events.
    assert_eq!(node.take_back("/v1/events/delete", which).await["events"], 16);
    let left: f64 = of_the_node(&node).await.values().map(|[events, ..]| events).sum();
    assert_eq!(left, 584.0);
    until_equal(&node, &server, "after the deletion").await;
}

fn copy_all(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory");
    for entry in
        std::fs::read_dir(from).expect("it is listed").map(|entry| entry.expect("an entry"))
    {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_all(&from, &to);
        } else {
            std::fs::copy(from, to).expect("it is copied");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_older_data_writes_nothing_until_somebody_says_that_it_shall() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let mut node = TestNode::start_with(often(clickhouse.url())).await;
    assert_eq!(node.post_ndjson(events(0, 200)).await.status, 200);
    until_equal(&node, &server, "at first").await;
    node.stop().await;
    let (data, copy) = (Path::new(&node.config.node.data_dir).to_owned(), node.dir().join("copy"));
    copy_all(&data, &copy);

    // More events, some of them in windows that the copy does not have at all.
    node.restart_with(|_| {}).await;
    assert_eq!(node.post_ndjson(events(200, 400)).await.status, 200);
    assert_eq!(
        node.post_ndjson(events_at(5_000, 5_100, |n| LONG_AGO_MS + n * 1_000)).await.status,
        200
    );
    until_equal(&node, &server, "before the loss").await;
    node.until("tallymesh_clickhouse_pending_changes", |waiting| waiting == 0.0).await;
    let lost = of_the_node(&node).await;
    node.stop().await;
    std::fs::remove_dir_all(&data).expect("it is lost");
    std::fs::rename(&copy, &data).expect("it is restored");

    node.restart_with(|_| {}).await;
    node.until("tallymesh_clickhouse_up", |up| up == 0.0).await;
    let warnings = node.get("/health").await.body["warnings"].to_string();
    assert!(
        warnings.contains("newer than its own log")
            && warnings.contains("tallymesh clickhouse take-over"),
        "{warnings}"
    );
    assert_eq!(
        of_clickhouse(&server, "states_daily").await.as_ref(),
        Some(&lost),
        "nothing is replaced"
    );
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_tallymesh"));
    command.env_clear().args([
        "clickhouse",
        "take-over",
        "--set",
        &format!("clickhouse.url={}", clickhouse.url()),
    ]);
    let output = in_time("the command", command.output()).await.expect("it runs");
    assert!(
        output.status.success()
            && String::from_utf8_lossy(&output.stdout).contains("replace those in analytics"),
        "{output:?}"
    );
    // Restart the node, which would otherwise take up to a minute to notice the loss.
    node.restart_with(|_| {}).await;
    until_equal(&node, &server, "after the loss").await;
    let hidden: Vec<(u64,)> = server
        .ask("SELECT sum(events) FROM analytics.rollups_1d WHERE gone = 1 AND kind = 'event'")
        .await
        .expect("an answer");
    // The events from long ago and those of the second of January: a day has 240 events.
    assert_eq!(hidden, [(100 + 160,)], "what was withdrawn can be found");
}

/// Checks the numbers in ops/clickhouse/README.md. A materialized view that adds up distinct users
/// returns 2 200 and 11 000.
#[tokio::test(flavor = "multi_thread")]
async fn sql_of_the_usual_recipe_gives_right_numbers() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    let with = |config: &mut Config| {
        config.cluster.shards = 1;
        config.clickhouse.url = clickhouse.url();
        config.clickhouse.open_every = Period::ms(500);
    };
    let node = TestNode::start_with(with).await;
    let post = async |batch: i64| {
        let event = |n: i64| {
            let time_ms = NEW_YEAR_MS + 12 * 3_600_000;
            format!(
                r#"{{"event_id":"{n}","event":"page_view","timestamp":{time_ms},"user_id":"u{}","source":"web"}}"#,
                n % 200
            )
        };
        let body: Vec<String> = (batch * 1_000..(batch + 1) * 1_000).map(event).collect();
        assert_eq!(node.post_ndjson(body.join("\n")).await.status, 200);
    };
    for batch in [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 9] {
        post(batch).await;
    }
    let sql = "SELECT date, event_name, sum(unique_users) AS users, sum(event_count) AS events \
               FROM analytics.dashboard_daily_metrics WHERE source = 'web' AND date BETWEEN \
               '2026-01-01' AND '2026-12-31' GROUP BY date, event_name ORDER BY date ASC";
    let right = [("2026-01-01".to_owned(), "page_view".to_owned(), 200u64, 10_000u64)];
    in_time("the daily table", async {
        while !server.ask::<(String, String, u64, u64)>(sql).await.is_ok_and(|rows| rows == right) {
            tokio::time::sleep(ASK_EVERY).await;
        }
    })
    .await;

    // Store the same events as raw rows, as an existing installation would, and later duplicate ten
    // of them.
    let rows =
        "SELECT toDateTime('2026-01-01 12:00:00', 'UTC') AS time, 'page_view' AS name FROM numbers";
    server
        .run(&format!(
            "CREATE TABLE default.events ENGINE = MergeTree ORDER BY time AS {rows}(10000)"
        ))
        .await
        .expect("a table");
    let select = "SELECT toDate(time) AS date, name AS event, count() AS count FROM events GROUP \
                  BY date, event";
    let (code, table, said) = against(&node, &clickhouse, select).await;
    assert!(code == 0 && said.contains("1 of 1 counts agree"), "{code}\n{table}{said}");
    server.run(&format!("INSERT INTO default.events {rows}(10)")).await.expect("inserted");
    let (code, table, said) = against(&node, &clickhouse, select).await;
    let row = table.lines().last().unwrap_or_default().split_whitespace().collect::<Vec<_>>();
    assert_eq!(
        (code, row),
        (1, vec!["2026-01-01", "page_view", "10010", "10000", "-10"]),
        "{table}{said}"
    );
    assert!(said.contains("may have duplicates"), "{said}");

    // Rows that are still in transit are not reported as missing. Deleted rows are, and only for
    // ClickHouse.
    post(10).await;
    let audit = node.audit("from=2026-01-01&to=2026-01-03").await;
    assert_eq!(audit["result"], "agrees", "{audit}");
    server
        .run("ALTER TABLE analytics.rollups_1h DROP PARTITION 202601")
        .await
        .expect("it is dropped");
    let audit = node.audit("from=2026-01-01&to=2026-01-03").await;
    assert_eq!(
        (&audit["result"], &audit["differs_in"]),
        (&json!("differs"), &json!("clickhouse")),
        "{audit}"
    );
    let differences = audit["differences"].as_array().expect("a list");
    let missing: u64 =
        differences.iter().map(|one| one["expected"].as_u64().expect("a number")).sum();
    assert!(
        missing == 11_000
            && differences.iter().all(|one| one["layer"] == "clickhouse" && one["found"] == 0),
        "{audit}"
    );
    let health = node.get("/health").await.body;
    assert!(
        health["status"] == "ok"
            && health["warnings"].to_string().contains("first in layer `clickhouse`"),
        "{health}"
    );

    // The window was written again. Rows with the right number of events but a wrong sum are found
    // too.
    in_time("the repair", async {
        while node.audit("from=2026-01-01&to=2026-01-03").await["result"] != "agrees" {
            tokio::time::sleep(ASK_EVERY).await;
        }
    })
    .await;
    let change = "ALTER TABLE analytics.rollups_1d UPDATE value_sum = value_sum + 1 WHERE 1 \
                  SETTINGS mutations_sync = 2";
    server.run(change).await.expect("it is changed");
    let audit = node.audit("from=2026-01-01&to=2026-01-03").await;
    let [one] = audit["differences"].as_array().expect("a list").as_slice() else {
        panic!("{audit}")
    };
    assert!(
        one["layer"] == "clickhouse"
            && one["expected"].is_null()
            && one["what"].to_string().contains("values or users"),
        "{one}"
    );
    let shown = node.get("/v1/cluster").await.body["clickhouse"].take();
    assert!(
        shown["database"] == "analytics"
            && shown["trouble"].is_null()
            && shown["last_written"].is_string(),
        "{shown}"
    );
}
