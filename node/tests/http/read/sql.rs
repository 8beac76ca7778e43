//! SQL over events and counts: correct answers, clear errors and effective limits.

mod cache;
mod deleted;
mod expired;
mod journeys;
mod limits;
mod losses;
mod metric_engine;
mod quoted;
mod uncounted;
mod zones;

use std::path::PathBuf;

use reqwest::Method;
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use serde_json::{Value, json};
use tallymesh_node::config::Config;
use tallymesh_node::config::units::Period;
use tallymesh_protocol::time::{DAY_MS, rfc3339};

use crate::http::harness::{Answer, ForwardClock, TestNode, answer, in_time, pause};
use crate::http::lake::{crowded, send};
use crate::http::openapi::contract::Contract;

/// The SQL program, or `None` if it was not built.
pub fn program() -> Option<PathBuf> {
    if let Some(program) = std::env::var_os("TALLYMESH_SQL").map(PathBuf::from) {
        assert!(
            program.is_file(),
            "TALLYMESH_SQL is {}, and nothing is there; `cargo build --package tallymesh-sql` \
             makes it",
            program.display()
        );
        return Some(program);
    }
    let beside = PathBuf::from(env!("CARGO_BIN_EXE_tallymesh")).with_file_name("tallymesh-sql");
    if !beside.is_file() {
        eprintln!("nobody built tallymesh-sql; `make test` does");
    }
    beside.is_file().then_some(beside)
}

pub async fn node(change: impl FnOnce(&mut Config)) -> Option<TestNode> {
    let program = program()?;
    let change = |config: &mut Config| {
        config.sql.program = program.display().to_string();
        change(config);
    };
    Some(TestNode::start_with(change).await)
}

async fn ask(node: &TestNode, sql: &str) -> Answer {
    in_time(sql, node.post_json("/v1/sql", &json!({ "query": sql }))).await
}

async fn rows(node: &TestNode, sql: &str) -> Value {
    let answer = ask(node, sql).await;
    assert!(answer.is_ok(), "{sql}: {answer:?}");
    answer.body["rows"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn single_events_are_found_below_a_relative_data_directory() {
    let depth = std::env::current_dir().expect("a directory").components().count() - 1;
    let relative = |dir: &str| format!("{}{}", "../".repeat(depth), dir.trim_start_matches('/'));
    let Some(node) = node(|config| config.node.data_dir = relative(&config.node.data_dir)).await
    else {
        return;
    };
    assert!(
        node.post_json("/v1/events", &json!([{"event": "open", "user_id": "ada"}])).await.is_ok()
    );
    assert_eq!(rows(&node, "select user_id from events").await, json!([["ada"]]));
}

#[tokio::test(flavor = "multi_thread")]
async fn events_are_there_as_soon_as_they_were_acked() {
    let Some(node) = node(|_| {}).await else { return };
    let at = |second: u32| format!("2026-01-01T18:14:{second:02}Z");
    let sent = json!([
        {
            "event": "open",
            "user_id": "ada",
            "country_code": "GB",
            "timestamp": at(1),
            "properties": {"page": "/a", "price": 2.5, "tags": ["x"]}
        },
        {
            "event": "open",
            "anonymous_id": "n1",
            "timestamp": at(2),
            "properties": {"page": "/b", "price": "free"}
        },
        {
            "event": "buy",
            "user_id": "ada",
            "value": 12.5,
            "timestamp": "2026-01-01T18:15:00Z",
            "properties": {"page": "/a"}
        },
    ]);
    assert!(node.post_json("/v1/events", &sent).await.is_ok());
    let all = ask(
        &node,
        "select event, count(*) as n, users(\"user\"), sum(value) from events group by event \
         order by event",
    )
    .await;
    assert_eq!(all.body["rows"], json!([["buy", 1, 1, 12.5], ["open", 2, 2, null]]), "{all:?}");
    assert_eq!(all.body["columns"][1], json!({"name": "n", "type": "integer"}));
    assert_eq!((&all.body["row_count"], &all.body["is_truncated"]), (&json!(2), &json!(false)));
    let receipt = &all.body["receipt"];
    assert_eq!(
        (&receipt["complete"], &receipt["sources"], &receipt["shards"]["answered"]),
        (&json!(true), &json!(["events"]), &json!(4))
    );

    // A property can be read both as a column and from `properties`, with the value that was sent.
    let pages = "select page, properties['price'], properties->>'tags' from events where \
                 properties->>'page' = '/a' or page = '/b' order by time";
    assert_eq!(
        rows(&node, pages).await,
        json!([["/a", "2.5", "[\"x\"]"], ["/b", "free", null], ["/a", null, null]])
    );
    let whole = rows(&node, "select properties from events where event = 'buy'").await;
    assert_eq!(whole, json!([[{"page": "/a"}]]));
    // In Kathmandu a day begins at 18:15 UTC.
    let days = "select date_trunc('day', time, 'Asia/Kathmandu') as day, count(*) from events \
                group by 1 order by 1";
    assert_eq!(
        rows(&node, days).await,
        json!([["2025-12-31T18:15:00Z", 2], ["2026-01-01T18:15:00Z", 1]])
    );

    let parameters = json!({
        "query": "select count(*) from events where event = $event and time >= $from",
        "parameters": {"event": "open", "from": at(2)}
    });
    assert_eq!(node.post_json("/v1/sql", &parameters).await.body["rows"], json!([[1]]));
    // Acked events are visible at once, also in files that were read before.
    assert!(
        node.post_json("/v1/events", &json!({"event": "open", "properties": {"page": "it's"}}))
            .await
            .is_ok()
    );
    assert_eq!(rows(&node, "select count(*) from events where event = 'open'").await, json!([[3]]));

    let csv = node
        .request(Method::POST, "/v1/sql")
        .header(ACCEPT, "text/csv")
        .body("select event, page from events order by time limit 1");
    let csv = csv.send().await.expect("answered");
    assert!(csv.headers().contains_key("tallymesh-receipt"));
    assert_eq!(csv.text().await.expect("text"), "event,page\nopen,/a\n");
    let arrow = node
        .request(Method::POST, "/v1/sql?format=arrow")
        .header(CONTENT_TYPE, "text/plain")
        .body("select 1 as one");
    assert!(
        arrow
            .send()
            .await
            .expect("answered")
            .bytes()
            .await
            .expect("bytes")
            .ends_with(&[0xff, 0xff, 0xff, 0xff, 0, 0, 0, 0])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_property_named_user_has_a_column_too() {
    let Some(node) = node(|_| {}).await else { return };
    let event = json!({"event": "open", "user_id": "ada", "properties": {"user": "root"}});
    assert!(node.post_json("/v1/events", &event).await.is_ok());
    let both = "select \"user\", property_user from events where property_user = 'root'";
    assert_eq!(rows(&node, both).await, json!([["ada", "root"]]));
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_announce_their_length() {
    let Some(node) = node(|_| {}).await else { return };
    for format in ["json", "csv", "arrow"] {
        let request = node.request(Method::POST, &format!("/v1/sql?format={format}"));
        let sent = request.body("select n from generate_series(1, 20000) t(n)").send();
        let response = in_time(format, sent).await.expect("answered");
        assert_eq!(response.status(), 200, "{format}");
        let announced = response.content_length();
        let body = response.bytes().await.expect("bytes");
        assert_eq!(announced, Some(body.len() as u64), "{format}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_and_the_schema_are_as_documented() {
    let Some(node) = node(|config| config.auth.open = true).await else { return };
    assert!(
        node.post_json("/v1/events", &json!({"event": "open", "properties": {"plan": "pro"}}))
            .await
            .is_ok()
    );
    let contract = Contract::of(&node).await;
    for (path, statement, status) in [
        ("/v1/sql", "select * from events", 200),
        ("/v1/sql?format=csv", "select * from events", 200),
        ("/v1/sql?format=xml", "select 1", 422),
        ("/v1/sql", "select", 422),
    ] {
        let body = json!({ "query": statement }).to_string();
        assert_eq!(
            contract.hold(&node, Method::POST, path, Some(body)).await,
            status,
            "{path} {statement}"
        );
    }
    assert_eq!(contract.hold(&node, Method::GET, "/v1/sql/schema", None).await, 200);
    let schema = node.get("/v1/sql/schema").await.body;
    let columns = schema["tables"][3]["columns"].as_array().expect("a list").clone();
    let named = |name: &str| {
        columns
            .iter()
            .find(|column| column["name"] == name)
            .cloned()
            .unwrap_or_else(|| panic!("{name}"))
    };
    assert_eq!(
        (&named("time")["type"], &named("plan")["type"], &named("properties")["type"]),
        (&json!("timestamp"), &json!("text"), &json!("map"))
    );
    let functions = schema["functions"].as_array().expect("a list");
    assert!(
        ["users", "quantile", "date_trunc", "count"]
            .iter()
            .all(|name| functions.iter().any(|function| function["name"] == *name))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_say_where_and_what_was_meant() {
    let Some(node) = node(|_| {}).await else { return };
    for (sql, place, guess, says) in [
        (
            "select\n  contry_code from events",
            Some((2, 3)),
            Some("country_code"),
            "there is no column contry_code",
        ),
        ("select count(*) from evnts", Some((1, 22)), Some("events"), "there is no table evnts"),
        ("select cuont(*) from events", Some((1, 8)), Some("count"), "there is no function cuont"),
        ("select count(*) form events where", Some((1, 22)), None, "expected"),
        ("select * from events where time > $since", None, None, "since"),
        ("select 1; select 2", None, None, "one statement"),
    ] {
        let refused = ask(&node, sql).await;
        assert_eq!(refused.problem(), (422, "bad_parameter"), "{sql}: {refused:?}");
        let position =
            place.map_or(Value::Null, |(line, column)| json!({"line": line, "column": column}));
        assert_eq!(
            (&refused.body["position"], refused.body["did_you_mean"].as_str()),
            (&position, guess),
            "{sql}: {refused:?}"
        );
        assert!(
            refused.body["detail"]
                .as_str()
                .is_some_and(|detail| detail.to_lowercase().contains(says)),
            "{sql}: {refused:?}"
        );
    }
    assert_eq!(
        node.post_json("/v1/sql", &json!({"query": " "})).await.problem(),
        (400, "empty_body")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_counted_is_what_the_metrics_say() {
    let changed = |config: &mut Config| {
        crowded(config);
        config.cluster.shards = 2;
    };
    let Some(node) = node(changed).await else { return };
    send(&node, 0, 12_000).await;
    let right = node
        .get(
            "/v1/query?metric=page_view&from=2026-01-01&to=2026-01-11&group_by=country_code&\
             agg=events,users,sum,min,max,p95",
        )
        .await;
    let right = right.body["data"].as_array().expect("rows").clone();
    assert_eq!(right.len(), 3);
    for table in ["rollups_1m", "rollups_1h", "rollups_1d"] {
        let sql = format!(
            "select country_code, sum(events), users(users), sum(sum), min(min), max(max), \
             quantile(value, 0.95) from {table} where metric = 'page_view' and time < \
             '2026-01-11' group by 1"
        );
        let got = rows(&node, &sql).await;
        for row in &right {
            let got = got
                .as_array()
                .expect("rows")
                .iter()
                .find(|got| got[0] == row["group"]["country_code"])
                .unwrap_or_else(|| panic!("{row} in {got}"));
            let number = |at: usize| got[at].as_f64().unwrap_or_else(|| panic!("{table}: {got}"));
            for (at, name) in
                ["events", "users", "sum", "min", "max", "p95"].into_iter().enumerate()
            {
                let value = row["values"][name].as_f64().expect("a number");
                assert!(
                    (number(at + 1) - value).abs() <= value.abs() * 1e-9,
                    "{table} {name}: {got}, not {row}"
                );
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_property_has_one_column_however_metrics_spell_it() {
    let Some(node) = node(|_| ()).await else { return };
    for (name, dimension) in [("a", "plan"), ("b", "properties.plan"), ("c", "properties.source")] {
        let metric = json!({"name": name, "event": ["buy"], "dimensions": [dimension]});
        assert!(node.post_json("/v1/definitions", &metric).await.is_ok());
    }
    let buy =
        json!({"event": "buy", "source": "web", "properties": {"plan": "pro", "source": "ad"}});
    assert!(node.post_json("/v1/events", &buy).await.is_ok());
    // The shards answer without a filter on `events`, and files with it.
    for more in ["", "and events > 0"] {
        let sql = format!(
            "select metric, plan, source, sum(events) from rollups_1m \
             where defined and metric in ('a', 'b', 'c') {more} group by 1, 2, 3 order by 1"
        );
        let expected = json!([["a", "pro", null, 1], ["b", "pro", null, 1], ["c", null, null, 1]]);
        assert_eq!(rows(&node, &sql).await, expected, "{sql}");
    }
}

/// The lines of a plan.
async fn plan(node: &TestNode, sql: &str) -> String {
    let lines = rows(node, sql).await;
    let lines = lines.as_array().expect("rows").iter().map(|row| row[0].as_str().expect("text"));
    lines.collect::<Vec<_>>().join("\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_fits_a_screen_and_shows_that_files_of_other_times_are_not_read() {
    let Some(node) = node(|config| config.cluster.shards = 1).await else { return };
    let event =
        |month| json!({"event": "open", "timestamp": format!("2025-{month:02}-05T00:00:00Z")});
    assert!(node.post_json("/v1/events", &(1..=12).map(event).collect()).await.is_ok());
    let sql = "select user_id, count(*) from events where time >= '2025-11-01' group by 1";
    let planned = plan(&node, &format!("explain {sql}")).await;
    assert!(planned.contains("Read events: 2 of 12 files"), "{planned}");
    // Other columns, because those that a second query reads come from the cache.
    let run = plan(&node, "explain analyze select time, events from rollups_1h").await;
    assert!(run.contains(" row groups") && !planned.contains(" row groups"), "{run}");
    let all = plan(&node, "explain select session_id, count(*) from events group by 1").await;
    assert!(all.contains("12 files") && all.lines().count() <= 24, "{all}");
}

#[cfg(feature = "lake")]
#[tokio::test(flavor = "multi_thread")]
async fn memory_and_the_store_are_one_table() {
    use tallymesh_node::config::units::ByteSize;

    let lake = tempfile::tempdir().expect("a directory");
    let Some(mut node) = node(crowded).await else { return };
    send(&node, 0, 20_000).await;
    node.restart_with(|config| {
        config.lake.url = lake.path().display().to_string();
        (config.lake.hot, config.lake.raw) = (ByteSize(0), ByteSize(0));
    })
    .await;
    node.until("tallymesh_shard_raw_bytes", |bytes| bytes == 0.0).await;
    node.until("tallymesh_shard_raw_file_bytes", |bytes| bytes == 0.0).await;
    send(&node, 19_000, 21_000).await;
    let events = "select count(*), sum(event_id::bigint) from events";
    assert_eq!(rows(&node, events).await, json!([[21_000, 21_000 * 20_999 / 2]]));
    let from_files = json!({"query": "select sum(events) from rollups_1m", "settings": {"metric_engine": false}});
    assert_eq!(node.post_json("/v1/sql", &from_files).await.body["rows"], json!([[21_000]]));
}

#[tokio::test(flavor = "multi_thread")]
async fn properties_are_compared_with_numbers_whatever_else_was_sent() {
    let Some(node) = node(|_| {}).await else { return };
    let long = 9_007_199_254_740_993_u64;
    let sent = [json!(200), json!("200"), json!(1000), json!(2.5), json!("n/a")]
        .into_iter()
        .chain([json!("NaN"), json!("inf")])
        .chain([long, long - 1].map(|id| json!(id.to_string())));
    let events = sent.map(|status| json!({"event": "call", "properties": {"status": status}}));
    assert!(node.post_json("/v1/events", &events.collect()).await.is_ok());
    for (condition, count) in [
        ("status = 200", 2),
        ("properties->>'status' > 90", 5),
        ("3 > properties['status']", 1),
        ("status <> 200", 4),
        ("status in (200, 1000)", 3),
        ("status between 2 and 200", 3),
        ("status = 9007199254740993", 1),
        ("status = 'n/a'", 1),
    ] {
        let sql = format!("select count(*) from events where {condition}");
        assert_eq!(rows(&node, &sql).await, json!([[count]]), "{condition}");
    }
    for value in ["sum(status)", "avg(status)", "status * 2", "status::float"] {
        let refused = ask(&node, &format!("select {value} from events")).await;
        let detail = refused.body["detail"].as_str().unwrap_or_default();
        assert!(detail.contains("try_cast(price as double)"), "{value}: {refused:?}");
    }
    let binned = ask(&node, "select date_bin(interval '1 hour', time) from events").await;
    assert_eq!(binned.body["columns"][0]["name"], "date_bin(interval,time)");
}

/// Runs the same query in DuckDB, over the events as they were sent.
#[tokio::test(flavor = "multi_thread")]
async fn answers_are_those_of_duckdb() {
    let Some(duckdb) = std::env::var_os("TALLYMESH_DUCKDB") else {
        eprintln!("no DuckDB is here; `make test` gets one");
        return;
    };
    let Some(node) = node(|_| {}).await else { return };
    let event = |n: u64| {
        let at = 1_735_689_600_000 + n * 7_919_000;
        let price = if n.is_multiple_of(5) { Value::Null } else { json!(n % 97) };
        json!({"event": (["view", "buy", "leave"][n as usize % 3]), "event_id": n.to_string(), "user_id": format!("u{}", n % 211), "timestamp": at,
            "country_code": (["GB", "US", "DE", "NP"][n as usize % 4]),
            "value": n % 50,
            "properties": {"page": format!("/{}", n % 13), "price": price}})
    };
    let lines = (0..4_000).map(|n| event(n).to_string()).collect::<Vec<_>>().join("\n");
    let file = node.dir().join("events.ndjson");
    std::fs::write(&file, &lines).expect("writes");
    assert_eq!(node.post_ndjson(lines).await.status, 200);
    let events = format!(
        "create view events as select event, user_id, to_timestamp(timestamp / 1000.0) as time, \
         country_code, value::double as value, properties.page as page, properties.price::double \
         as price from read_json_auto('{}')",
        file.display()
    );
    for sql in [
        "select date_trunc('day', time)::date::text, count(*), sum(value) from events group by 1 \
         order by 1",
        "select page, count(distinct user_id) from events where event = 'buy' group by page order \
         by 2 desc, 1 limit 5",
        "select country_code, avg(price), min(price), max(price) from events where price > 10 \
         group by 1 order by 1",
        "select a.event, count(*) from events a join events b on a.user_id = b.user_id and a.time \
         < b.time where b.event = 'buy' group by 1 order by 1",
        "select event, row_number() over (partition by country_code order by time) as n from \
         events where value = 7 order by time limit 9",
        "with seen as (select user_id, min(time) as begun from events group by 1) select count(*) \
         from seen join events using (user_id) where events.time > seen.begun + interval '1 day'",
        "select case when price is null then 'none' when price < 50 then 'low' else 'high' end as \
         kind, count(*) from events group by 1 order by 1",
    ] {
        let script = "import duckdb, json, sys; c = duckdb.connect(); c.execute(\"set timezone = \
                      'UTC'\"); c.execute(sys.argv[1]); \
                      print(json.dumps(c.execute(sys.argv[2]).fetchall()))";
        let mut command = std::process::Command::new(&duckdb);
        command.args(["-c", script, &events, sql]);
        let output = tokio::task::spawn_blocking(move || command.output())
            .await
            .expect("no panic")
            .expect("runs");
        assert!(output.status.success(), "{sql}: {}", String::from_utf8_lossy(&output.stderr));
        let right: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        let got = rows(&node, sql).await;
        assert!(is_same(&got, &right), "{sql}: {got}, not {right}");
    }
}

/// Floats may differ in the last digit, and whole numbers in notation.
fn is_same(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len()
                && one.iter().zip(other).all(|(one, other)| is_same(one, other))
        }
        (Value::Number(one), Value::Number(other)) => {
            let (one, other) =
                (one.as_f64().unwrap_or(f64::NAN), other.as_f64().unwrap_or(f64::NAN));
            (one - other).abs() <= other.abs() * 1e-9
        }
        _ => one == other,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn several_quantiles_are_those_that_each_has_alone() {
    let Some(node) = node(|_| {}).await else { return };
    let event = |n: u32| json!({"event": format!("e{}", n % 3), "value": (n % 3 < 2).then_some(n)});
    assert!(node.post_json("/v1/events", &(0..300).map(event).collect()).await.is_ok());
    let by_name = async |columns: &str| {
        let sql = format!("select {columns} from events group by rollup (event) order by event");
        rows(&node, &sql).await.as_array().cloned().expect("rows")
    };
    let columns =
        ["quantile(value, 0.9)", "count(*)", "quantile(-value, 0.9)", "quantile(value, 0.25)"];
    let together = by_name(&columns.join(", ")).await;
    for (at, column) in columns.into_iter().enumerate() {
        let own: Vec<Value> = together.iter().map(|row| json!([row[at]])).collect();
        assert_eq!(own, by_name(column).await, "{column}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_the_program_says_how_to_get_it() {
    let node =
        TestNode::start_with(|config| config.sql.program = "/nowhere/tallymesh-sql".to_owned())
            .await;
    for _ in 0..2 {
        let refused = answer(node.request(Method::POST, "/v1/sql").body("select 1")).await;
        assert_eq!(refused.problem(), (503, "shard_unavailable"), "{refused:?}");
        assert!(
            refused.body["detail"].as_str().is_some_and(|detail| detail.contains("make sql")),
            "{refused:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_shards_do_not_hold_back_the_watermark() {
    let Some(mut node) = node(|_| ()).await else { return };
    let clock = ForwardClock::new();
    node.machine.clock = clock.clone();
    node.restart_with(|_| ()).await;
    clock.advance(10 * DAY_MS);
    assert!(node.post_json("/v1/events", &json!({"event": "buy"})).await.is_ok());
    let got = ask(&node, "select * from events").await.body;
    let yesterday = rfc3339(node.node().app().now_ms() - DAY_MS);
    assert!(got["receipt"]["watermark"].as_str() > Some(yesterday.as_str()), "{got}");
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_that_are_damaged_or_deleted_are_made_anew() {
    const SQL: &str = "select count(distinct user_id), max(user_id) from events";
    let Some(node) = node(|_| ()).await else { return };
    let event = |n: usize| json!({"event": format!("e{}", n % 9), "user_id": format!("user-{n}")});
    assert!(node.post_json("/v1/events", &(0..500).map(event).collect()).await.is_ok());
    let flip = |path: &PathBuf| {
        let mut bytes = std::fs::read(path).expect("reads");
        let at = bytes.windows(5).position(|text| text == b"user-").expect("it is not compressed");
        bytes[at] = b'v';
        std::fs::write(path, bytes).expect("writes");
    };
    let delete = |path: &PathBuf| std::fs::remove_file(path).expect("deletes");
    assert_eq!(rows(&node, SQL).await, json!([[500, "user-99"]]));
    // Each query reads other columns as well, so that none is answered from the column cache.
    for (harm, other) in [(&flip as &dyn Fn(&PathBuf), "event"), (&delete, "session_id")] {
        let folder = PathBuf::from(&node.config.node.data_dir).join("sql");
        let paths = folder.read_dir().expect("a folder").flatten().map(|entry| entry.path());
        let copies = Vec::from_iter(paths.filter(|path| path.is_file()));
        assert!(copies.len() > 1, "{copies:?}");
        copies.iter().for_each(harm);
        let sql = format!("{SQL} where {other} is distinct from user_id");
        assert_eq!(rows(&node, &sql).await, json!([[500, "user-99"]]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_that_outlasts_a_shutdown_is_told_so() {
    let Some(mut node) = node(|config| config.node.drain_timeout = Period::seconds(2)).await else {
        return;
    };
    let endless = "select count(*) from generate_series(1, 900000) a, generate_series(1, 900000) b \
                   where a.value % 7 < b.value % 5";
    let asked = node.request(Method::POST, "/v1/sql").json(&json!({ "query": endless }));
    let asked = tokio::spawn(answer(asked));
    in_time("it runs", async {
        while node.get("/v1/queries").await.body["data"][0].is_null() {
            pause().await;
        }
    })
    .await;
    node.stop().await;
    assert_eq!(asked.await.expect("an answer").problem(), (503, "shutting_down"));
}
