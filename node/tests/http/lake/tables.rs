//! The tables exported for other programs contain the same numbers as the node's answers.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::ByteSize;

use super::{NEW_YEAR_MS, crowded, files, flip, send};
use crate::http::harness::{
    ForwardClock, TestNode, TightDisk, answer, clickhouse, in_time, lines, pause,
};

/// Quantiles by their names in the API.
const QUANTILES: [(&str, &str); 3] = [("p10", "0.1"), ("p95", "0.95"), ("p99.9", "0.999")];
/// Aggregates whose macro has their name, each with its column.
const PLAIN: [(&str, &str); 4] =
    [("count", "count"), ("min", "value_min"), ("max", "value_max"), ("avg", "value_sum")];
/// Two in each minute of ten days. With half as many, everything stays in memory.
const PAGE_VIEWS: i64 = 28_800;
/// More than a window lists, so that it has registers.
const CROWD_USERS: usize = 1_100;

/// Values of properties that the macros can get wrong, as JSON. The last repeats the names.
const ODD: &str = r#"9007199254740993 123456789012345678901234567890 5 500 0 -0 19.99 1.50 5.0 1e3
    0.0000001 "NaN" "inf" "1_000" "\t+7.5" ".5" "1e999" "2.0" "" "a\"1\\" true null [1] {"n":1}
    1,"n":2,"t":2,"b":2"#;

/// Python with DuckDB and PyIceberg, or `None` if the test run does not ask for it.
pub(super) fn duckdb() -> Option<PathBuf> {
    let path = PathBuf::from(std::env::var_os("TALLYMESH_DUCKDB")?);
    assert!(
        path.is_file(),
        "TALLYMESH_DUCKDB is {}, and nothing is there; ops/setup.sh --duckdb gets it",
        path.display()
    );
    Some(path)
}

pub(super) async fn ask(program: &Path, node: &TestNode, sql: &str) -> Value {
    let [rows] = ask_all(program, node, [sql]).await;
    rows
}

/// Returns the rows of some queries. DuckDB takes longer to start than to answer them.
async fn ask_all<const N: usize>(
    program: &Path,
    node: &TestNode,
    queries: [&str; N],
) -> [Value; N] {
    let mut command = Command::new(program);
    command
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/http/lake/attach.py"))
        .arg(node.node().url());
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/lake/duckdb.sql")).args(queries);
    let printed = run(&queries.join("; "), command).await;
    let mut answers: Vec<Value> = serde_json::from_slice(&printed).expect("JSON");
    std::array::from_fn(|at| answers[at].take())
}

/// Runs a program to its end, and returns what it printed.
async fn run(what: &str, mut command: Command) -> Vec<u8> {
    let output = in_time(what, tokio::task::spawn_blocking(move || command.output()))
        .await
        .expect("no panic")
        .expect("runs");
    // ClickHouse exits with 0 even if a statement fails.
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && !errors.contains("DB::Exception"), "{what}: {errors}");
    output.stdout
}

/// Starts a node with page views in files and in memory, and with events named `sampled`, of which
/// each country is a case that a macro can get wrong.
async fn filled() -> TestNode {
    let node = TestNode::start_with(|config| {
        crowded(config);
        config.cluster.shards = 2;
    })
    .await;
    send(&node, 0, PAGE_VIEWS).await;
    let of = |code: &str, n: i32, w: f64| json!({"country_code": code, "value": n, "weight": w});
    // Some events have a weight above one, others below.
    let mixed = (0..40).map(|n| of("FR", n, [0.5, 1.0, 90.0][n as usize % 3]));
    // A rank is narrower than one, and the weights are no whole number of ranks.
    let light = (0..7).map(|n| of("IT", n * 10, [0.1, 0.25, 0.3][n as usize % 3]));
    // Ranks are far apart.
    let few = [-100, 0, 3, 101].map(|value| of("ES", value, 1.0));
    // A single value is in the sum alone.
    let one = json!({"country_code": "PT", "value": 7});
    // There are no values, but a property. Twice it does not fit its column, and is in the JSON.
    let crowd = (0..CROWD_USERS).map(|n| {
        let seats = ["n/a", "4"].get(n).map_or_else(|| json!(1), |text| json!(text));
        json!({"country_code": "NL", "user_id": n.to_string(), "properties": {"seats": seats}})
    });
    let all = mixed.chain(light).chain(few).chain([one]).chain(crowd);
    let sampled = all.enumerate().map(|(n, mut event)| {
        event["event"] = json!("sampled");
        event["event_id"] = json!(format!("s{n}"));
        event["timestamp"] = json!(NEW_YEAR_MS);
        event.to_string()
    });
    assert_eq!(node.post_ndjson(sampled.collect::<Vec<_>>().join("\n")).await.status, 200);
    node.until("tallymesh_shard_file_bytes", |bytes| bytes > 0.0).await;
    node
}

/// SQL for the rows that [`agrees`] takes. It is the same for DuckDB and ClickHouse.
fn by_country(table: &str) -> String {
    let quantiles = QUANTILES.map(|(_, q)| format!("tm_quantile(bins, bin_counts, {q})"));
    format!(
        "SELECT country_code, sum(events), tm_distinct(users, users_hll), {}, {} FROM {table} \
         GROUP BY 1",
        quantiles.join(", "),
        PLAIN.map(|(name, column)| format!("tm_{name}({column})")).join(", ")
    )
}

/// Checks rows of country, events, users, [`QUANTILES`] and [`PLAIN`] against the node's answer.
async fn agrees(node: &TestNode, reader: &str, read: &Value) {
    let names =
        [&["events", "users"][..], &QUANTILES.map(|(name, _)| name), &PLAIN.map(|(name, _)| name)]
            .concat();
    let asked = format!(
        "/v1/query?metric=*&from=2026-01-01&to=2026-01-11&group_by=country_code&agg={}",
        names.join(",")
    );
    let right = node.get(&asked).await.body["data"].take();
    let [read, right] = [read, &right].map(|rows| rows.as_array().expect("rows"));
    assert_eq!((read.len(), right.len()), (8, 8), "{reader}: {read:?}");
    for row in right {
        let country = &row["group"]["country_code"];
        let got = read.iter().find(|got| got[0] == *country).unwrap_or_else(|| panic!("{row}"));
        for (at, &name) in names.iter().enumerate() {
            // Registers are estimated by a simpler formula than the node's, and two of 300 users
            // have the same coupon in one of some thousand clusters.
            let share = match name {
                "users" if *country == "NL" => 0.05,
                "users" => 0.01,
                _ => 1e-9,
            };
            let is_equal = match (got[at + 1].as_f64(), row["values"][name].as_f64()) {
                (Some(got), Some(right)) => (got - right).abs() <= share * right.abs(),
                (got, right) => got.is_none() && right.is_none(),
            };
            assert!(is_equal, "{reader}, {name}: {got} and {row}");
        }
    }
}

/// Returns the rows of some queries, with the node attached as `tm`.
async fn ask_clickhouse<const N: usize>(
    program: &Path,
    node: &TestNode,
    queries: [&str; N],
) -> [Value; N] {
    let dir = tempfile::tempdir().expect("a directory");
    let mut script = format!(
        "SET allow_database_iceberg = 1; CREATE DATABASE tm ENGINE = \
         DataLakeCatalog('{}/iceberg/v1', 'Parquet') SETTINGS catalog_type = 'rest', warehouse = \
         'tallymesh'; SET output_format_json_quote_64bit_integers = 0;\n{}",
        node.node().url(),
        include_str!("../../../../ops/lake/clickhouse.sql")
    );
    let outs: [PathBuf; N] = std::array::from_fn(|at| dir.path().join(format!("answer{at}")));
    for (sql, out) in queries.iter().zip(&outs) {
        script.push_str(&format!("{sql} INTO OUTFILE '{}' FORMAT JSONCompact;", out.display()));
    }
    let mut command = Command::new(program);
    // It reads only files below its working directory.
    command.current_dir(node.dir());
    command.arg("--path").arg(dir.path()).args(["--query", &script]);
    run("ClickHouse", command).await;
    outs.map(|out| {
        let text = std::fs::read(out).expect("an answer");
        serde_json::from_slice::<Value>(&text).expect("JSON")["data"].take()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn the_macros_read_properties_as_the_node_does() {
    let node = TestNode::start_with(|config| config.cluster.shards = 1).await;
    // The usual values decide the types of the columns.
    let usual = r#"{"event":"usual","properties":{"n":1,"t":"x","b":true}}"#;
    let odd = ODD.split_whitespace().enumerate().map(|(at, value)| {
        let properties = format!(r#"{{"n":{value},"t":{value},"b":{value}}}"#);
        format!(r#"{{"event":"odd","source":"{at}","properties":{properties}}}"#)
    });
    let events: Vec<String> = odd.chain(vec![usual.to_owned(); 50]).collect();
    assert_eq!(node.post_ndjson(events.join("\n")).await.status, 200);
    let of = |name: &str| {
        format!(
            "SELECT '{name}', source, tm_text({name}, properties, '{name}'), \
             tm_number({name}, properties, '{name}') FROM TABLE WHERE event = 'odd'"
        )
    };
    let sql = format!("SELECT * FROM ({})", ["n", "t", "b"].map(of).join(" UNION ALL "));
    let mut readers = Vec::new();
    if let Some(program) = duckdb() {
        let read = ask(&program, &node, &sql.replace("TABLE", "tm.default.events")).await;
        readers.push(("DuckDB", read));
    }
    if let Some(program) = clickhouse() {
        let sql = sql.replace("TABLE", "tm.`default.events`");
        let [read] = ask_clickhouse(&program, &node, [sql.as_str()]).await;
        readers.push(("ClickHouse", read));
    }
    for name in ["n", "t", "b"] {
        let asked = format!(
            "/v1/query?metric=odd&range=1h&group_by=source,{name}&agg=max(properties.{name})"
        );
        let right = node.get(&asked).await.body["data"].take();
        let right = right.as_array().expect("rows");
        assert_eq!(right.len(), ODD.split_whitespace().count());
        for (reader, read) in &readers {
            for row in right {
                let (group, number) = (&row["group"], row["values"]["max"].as_f64());
                let is_it = |got: &&Value| got[0] == name && got[1] == group["source"];
                let got = read.as_array().expect("rows").iter().find(is_it).expect("a row");
                assert_eq!((&got[2], got[3].as_f64()), (&group[name], number), "{reader}: {row}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clickhouse_reads_what_the_node_answers_from_memory_and_files() {
    let Some(program) = clickhouse() else {
        eprintln!("no ClickHouse is here; `ops/setup.sh --clickhouse` gets one");
        return;
    };
    let node = filled().await;
    let events = "SELECT count(), uniqExact(event_id), max(tm_text(seats, properties, 'seats')), \
                  sum(tm_number(seats, properties, 'seats')) FROM tm.`default.events`";
    let rollups = by_country("tm.`default.rollups_1m`");
    let [rollups, events] = ask_clickhouse(&program, &node, [rollups.as_str(), events]).await;
    agrees(&node, "ClickHouse", &rollups).await;
    let sent = PAGE_VIEWS as usize + 52 + CROWD_USERS;
    assert_eq!(events, json!([[sent, sent, "n/a", CROWD_USERS - 2 + 4]]));
}

#[tokio::test(flavor = "multi_thread")]
async fn duckdb_and_python_read_what_the_node_answers_from_memory_and_files() {
    let Some(program) = duckdb() else {
        eprintln!("no DuckDB is here; `make test` gets one");
        return;
    };
    let mut node = filled().await;
    let read = ask(&program, &node, &by_country("tm.default.rollups_1d")).await;
    agrees(&node, "DuckDB", &read).await;
    let mut python = Command::new(&program);
    python
        .args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/http/lake/load_catalog.py")])
        .env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/lake"))
        .arg(node.node().url())
        .args(QUANTILES.map(|(_, q)| q));
    let read: Value = serde_json::from_slice(&run("Python", python).await).expect("JSON");
    agrees(&node, "Python", &read["rollups"]).await;
    assert_eq!(read["page_views"], PAGE_VIEWS / 10 * 9, "all but those of the first day");
    let all = PAGE_VIEWS + 500;
    for sent in [PAGE_VIEWS, all] {
        let asked = "/v1/query?metric=page_view&from=2026-01-01&to=2026-01-11&\
                     group_by=country_code&agg=events,users,sum,p95";
        let right = node.get(asked).await.body["data"].clone();
        let tables = ["rollups_1m", "rollups_1h", "rollups_1d"];
        let [minutes, hours, days] = tables.map(|table| {
            format!(
                "SELECT country_code, sum(events)::BIGINT, tm_distinct(users, users_hll), \
                 sum(value_sum), tm_quantile(bins, bin_counts, 0.95) FROM tm.default.{table} \
                 WHERE metric = 'page_view' AND time < '2026-01-11' GROUP BY 1 ORDER BY 1"
            )
        });
        let sampled = "SELECT sum(coalesce(count, events)), tm_quantile(bins, bin_counts, 0.5), \
                       tm_quantile(bins, bin_counts, 0.95) FROM tm.default.rollups_1h WHERE \
                       metric = 'sampled'";
        let events = "SELECT count(*), count(DISTINCT event_id), min(properties) FROM \
                      tm.default.events WHERE event = 'page_view'";
        let queries = [minutes.as_str(), hours.as_str(), days.as_str(), sampled, events];
        let [minutes, hours, days, sampled, events] = ask_all(&program, &node, queries).await;
        for (table, read) in tables.into_iter().zip([minutes, hours, days]) {
            let read = read.as_array().expect("rows");
            assert_eq!(read.len(), 3, "{read:?}");
            for row in right.as_array().expect("rows") {
                let got = read
                    .iter()
                    .find(|got| got[0] == row["group"]["country_code"])
                    .unwrap_or_else(|| panic!("{row}"));
                let values = &row["values"];
                let numbers = |of: [&Value; 3]| of.map(|value| value.as_f64().expect("a number"));
                assert_eq!(
                    numbers([&got[1], &got[2], &got[3]]),
                    numbers([&values["events"], &values["users"], &values["sum"]]),
                    "{table}"
                );
                let [got, right] =
                    [&got[4], &values["p95"]].map(|value| value.as_f64().expect("a number"));
                assert!((got - right).abs() <= 0.01 * right, "{table}: {got} and {right}");
            }
        }
        let weighted = node
            .get("/v1/query?metric=sampled&from=2026-01-01&to=2026-01-02&agg=count,p50,p95")
            .await
            .body["data"][0]["values"]
            .clone();
        for (at, name) in ["count", "p50", "p95"].into_iter().enumerate() {
            let [got, right] =
                [&sampled[0][at], &weighted[name]].map(|value| value.as_f64().expect("a number"));
            assert!((got - right).abs() <= 0.01 * right, "{name}: {got} and {right}");
        }
        assert_eq!(events, json!([[sent, sent, null]]));
        if sent == PAGE_VIEWS {
            // After a restart the node finds its existing tables.
            send(&node, sent, all).await;
            node.restart_with(|config| config.lake.hot = ByteSize::mib(64)).await;
        }
    }
    // The tables are updated when events are deleted.
    let which = json!({"event": "sampled", "from": "2026-01-01"});
    assert_eq!(node.take_back("/v1/events/delete", which).await["state"], "done");
    let left = "SELECT (SELECT count(*) FROM tm.default.events), (SELECT sum(events)::BIGINT FROM \
                tm.default.rollups_1h)";
    // Without a restart, the next version of a table would come after a minute.
    node.restart_with(|_| {}).await;
    assert_eq!(ask(&program, &node, left).await, json!([[all, all]]));
}

#[tokio::test(flavor = "multi_thread")]
async fn duckdb_reads_the_version_that_was_current_when_its_transaction_began() {
    let Some(program) = duckdb() else { return };
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let node = TestNode::start_on(machine, |_| {}).await;
    // DuckDB keeps the machine's time, so its transaction begins before the second version.
    for (events, records, passed_ms) in [(0..10, "10", 0), (10..30, "30", 1_800_000)] {
        assert_eq!(node.post_ndjson(lines(events)).await.status, 200);
        clock.advance(passed_ms);
        let table = node.get("/iceberg/v1/namespaces/default/tables/events").await.body;
        let newest = table["metadata"]["snapshots"].as_array().and_then(|all| all.last());
        assert_eq!(newest.expect("a snapshot")["summary"]["total-records"], records);
    }
    assert_eq!(ask(&program, &node, "SELECT count(*) FROM tm.default.events").await, json!([[10]]));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_audit_finds_a_table_that_lacks_something_and_has_it_written_anew() {
    let node = TestNode::start_with(crowded).await;
    send(&node, 0, 3_000).await;
    let table = "/iceberg/v1/namespaces/default/tables/rollups_1h";
    assert!(node.get(table).await.is_ok());
    let range = "from=2026-01-01&to=2026-01-11";
    let audit = node.audit(range).await;
    let layer = audit["layers"]
        .as_array()
        .expect("a list")
        .iter()
        .find(|layer| layer["layer"] == "tables")
        .expect("somebody reads one");
    assert!(
        audit["result"] == "agrees"
            && layer["events"].as_u64() >= Some(3_000)
            && layer["events"] == layer["expected"],
        "{audit}"
    );
    let copies =
        std::path::Path::new(&node.config.node.data_dir).join("tables/default/rollups_1h/recent");
    // The table may be written again between the damage and the audit.
    let found = async {
        loop {
            flip(&copies, ".parquet");
            let differences = node.audit(range).await["differences"].take();
            if let Some(differences) =
                differences.as_array().filter(|differences| !differences.is_empty())
            {
                return differences.iter().all(|one| one["layer"] == "tables");
            }
        }
    };
    assert!(in_time("the damage is found", found).await, "in the tables alone");
    std::fs::remove_file(files(&copies).first().expect("some are in memory alone"))
        .expect("removes");
    in_time("it is mended", async {
        while node.audit(range).await["result"] != "agrees" {
            pause().await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_is_nearly_full_has_no_room_for_tables_and_takes_events() {
    let free_bytes = Arc::new(AtomicU64::new(1 << 40));
    let machine = Machine {
        disk: Arc::new(TightDisk { free_bytes: free_bytes.clone() }),
        ..Machine::this_one()
    };
    let mut node = TestNode::start_on(machine, |_| {}).await;
    let table = "/iceberg/v1/namespaces/default/tables/rollups_1h";
    assert_eq!(
        (node.post_ndjson(lines(0..10)).await.status, node.get(table).await.status),
        (200, 200)
    );
    let tables = std::path::Path::new(&node.config.node.data_dir).join("tables");
    assert!(tables.exists());
    // Leave enough free space for writes, but too little for tables.
    free_bytes.store(3 << 19, Ordering::Relaxed);
    node.restart_with(|_| {}).await;
    in_time("room", async {
        while tables.exists() || node.get(table).await.is_ok() {
            pause().await;
        }
    })
    .await;
    let refused = node.get(table).await;
    assert!(
        refused.problem().0 == 503 && refused.body["detail"].to_string().contains("nearly full"),
        "{refused:?}"
    );
    assert_eq!(node.post_ndjson(lines(10..20)).await.status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_for_sql_opens_the_tables_of_its_tenant_and_no_others() {
    let node = TestNode::start().await;
    let admin = node.post_json("/v1/keys", &json!({"scopes": ["admin"]})).await.body["key"]
        .as_str()
        .expect("a key")
        .to_owned();
    let with = async |key: &str, method: Method, path: &str, body: Value| {
        answer(node.request(method, path).bearer_auth(key).json(&body)).await
    };
    assert!(with(&admin, Method::POST, "/v1/tenants", json!({"name": "shop"})).await.is_ok());
    let mut keys = Vec::new();
    for (tenant, scopes) in [
        ("shop", json!(["ingest", "sql"])),
        ("shop", json!(["query"])),
        ("default", json!(["ingest", "sql"])),
    ] {
        let made =
            with(&admin, Method::POST, "/v1/keys", json!({"tenant": tenant, "scopes": scopes}))
                .await;
        keys.push(made.body["key"].as_str().unwrap_or_else(|| panic!("{made:?}")).to_owned());
    }
    for (key, events) in [(&keys[0], 3), (&keys[2], 5)] {
        let events: Vec<Value> =
            (0..events).map(|n| json!({"event": "buy", "event_id": n.to_string()})).collect();
        assert_eq!(with(key, Method::POST, "/v1/events", json!(events)).await.status, 200);
    }
    let get = async |key: &str, path: &str| with(key, Method::GET, path, Value::Null).await;
    assert_eq!(node.get("/iceberg/v1/config").await.problem(), (401, "unauthorized"));
    assert_eq!(get(&keys[1], "/iceberg/v1/config").await.problem(), (403, "forbidden"));
    let config = get(&keys[0], "/iceberg/v1/config").await.body;
    assert_eq!(config["defaults"]["rest-metrics-reporting-enabled"], "false");
    assert_eq!(
        get(&keys[0], "/iceberg/v1/namespaces").await.body,
        json!({"namespaces": [["shop"]]})
    );
    for (key, own, other, events) in
        [(&keys[0], "shop", "default", 3), (&keys[2], "default", "shop", 5)]
    {
        let table = get(key, &format!("/iceberg/v1/namespaces/{own}/tables/events")).await;
        assert_eq!(
            table.body["metadata"]["snapshots"][0]["summary"]["total-records"],
            events.to_string(),
            "{table:?}"
        );
        assert_eq!(
            get(key, &format!("/iceberg/v1/namespaces/{other}/tables/events")).await.problem(),
            (404, "not_found")
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn duckdb_gets_no_region_that_would_replace_its_own_secret() {
    let node = TestNode::start_with(|config| {
        config.lake.url = "s3://bucket?endpoint=http://127.0.0.1:1&region=eu-west-1".to_owned();
    })
    .await;
    for (agent, region) in [("duckdb/v2.0.0(linux_amd64)", None), ("Apache", Some("eu-west-1"))] {
        let request = node.request(Method::GET, "/iceberg/v1/config").header("user-agent", agent);
        let defaults = answer(request).await.body["defaults"].take();
        assert_eq!(defaults["s3.region"], "eu-west-1", "{agent}");
        assert_eq!(defaults["client.region"].as_str(), region, "{agent}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_duckdb_that_would_skip_nulls_is_told_to_upgrade() {
    let node = TestNode::start().await;
    for (agent, is_refused) in [
        ("duckdb/v1.4.4(linux_amd64) python/3.11 6ddac802ff", true),
        ("duckdb/v1.5.1(osx_arm64) cli", true),
        ("duckdb/v1.4.4(linux_amd64) python/3.11 accept-null-bug 6ddac802ff", false),
        ("duckdb/v1.5.2(linux_amd64) cli", false),
        ("duckdb/v1.10.0-dev7(linux_amd64) cli", false),
        ("PyIceberg/1.0.0", false),
    ] {
        let request = node.request(Method::GET, "/iceberg/v1/namespaces/default/tables/events");
        let got = answer(request.header("user-agent", agent)).await;
        let is_told = got.body["error"]["message"].to_string().contains("1.5.2");
        assert_eq!((!got.is_ok(), is_told), (is_refused, is_refused), "{agent}: {got:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_configured_table_is_a_warning_while_it_cannot_have_rows() {
    let node = TestNode::start_with(|config| {
        config.lake.tables = vec!["default.events".to_owned(), "shop.events".to_owned()];
    })
    .await;
    let warnings = node.get("/health").await.body["warnings"].to_string();
    assert!(warnings.contains("no tenant `shop`"), "{warnings}");
    assert!(node.post_json("/v1/tenants", &json!({"name": "shop"})).await.is_ok());
    let warnings = node.get("/health").await.body["warnings"].to_string();
    assert!(!warnings.contains("`lake.tables`"), "{warnings}");
    node.set(json!({"retention.raw": "0s"})).await;
    let warnings = node.get("/health").await.body["warnings"].to_string();
    assert!(warnings.contains("default.events, which stays empty"), "{warnings}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_on_the_disk_is_withdrawn_while_it_cannot_be_updated() {
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let node = TestNode::start_on(machine, |config| {
        config.lake.tables = vec!["default.events".to_owned()];
    })
    .await;
    let table = Path::new(&node.config.node.data_dir).join("tables/default/events");
    let [hint, obstacle, link] =
        ["metadata/version-hint.text", "metadata/version-hint.text.part", "data/0-1.parquet"]
            .map(|name| table.join(name));
    clock.advance_until(1_000, || hint.exists() && std::fs::create_dir(&obstacle).is_ok()).await;
    send(&node, 0, 10).await;
    // No version is written from here on, so only the withdrawal deletes files.
    std::fs::create_dir_all(table.join("data")).expect("creates");
    std::fs::write(&link, "").expect("writes");
    clock.advance_until(30_000, || !hint.exists() && !link.exists()).await;

    std::fs::remove_dir(&obstacle).expect("removes");
    clock.advance_until(1_000, || hint.exists()).await;
    assert_eq!(node.get("/iceberg/v1/namespaces/default/tables/events").await.status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_path_that_pyiceberg_cannot_read_is_a_warning_once_tables_are_used() {
    let mut node = TestNode::start_with(|config| config.node.data_dir.push_str("#1")).await;
    let table = "/iceberg/v1/namespaces/default/tables/events";
    let warnings = node.get("/health").await.body["warnings"].to_string();
    assert!(!warnings.contains("PyIceberg"), "{warnings}");
    assert!(node.get(table).await.is_ok());
    let warnings = node.get("/health").await.body["warnings"].to_string();
    assert!(warnings.contains("contains `#`: set `node.data_dir`"), "{warnings}");

    // The advice works.
    let link = node.dir().join("link");
    std::os::unix::fs::symlink(&node.config.node.data_dir, &link).expect("links");
    node.restart_with(|config| config.node.data_dir = link.display().to_string()).await;
    let loaded = node.get(table).await;
    assert!(loaded.is_ok() && !loaded.body.to_string().contains("data#1"), "{loaded:?}");
}
