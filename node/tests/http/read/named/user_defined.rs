//! User-defined queries, tested with an engine that returns the query it received.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::http::HeaderValue;
use futures::future::BoxFuture;
use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_node::caller::Caller;
use tallymesh_node::named::{EncodedRows, Engine, Format, Statement};
use tallymesh_node_services::replay::order;
use tallymesh_protocol::error::{ErrorCode, Problem};

use crate::http::harness::{TestNode, answer};
use crate::http::read::sql::node as with_sql;

const DAILY: &str = "-- title: Day by day\n-- cache: 1h\n-- parameter days: integer = 7 -- how \
                     many\n-- parameter source: text\nselect $days, $source";

/// Number of received queries.
#[derive(Default)]
struct Echo(AtomicU64);

impl Engine for Echo {
    fn answer<'a>(
        &'a self,
        _: &'a Caller,
        Statement { sql, parameters, format, .. }: Statement,
    ) -> BoxFuture<'a, Result<EncodedRows, Problem>> {
        let asked = self.0.fetch_add(1, Ordering::Relaxed) + 1;
        Box::pin(async move {
            if sql.contains("broken") {
                return Err(Problem::new(ErrorCode::BadParameter, "that is no SQL"));
            }
            let columns = json!([{"name": "parameters", "type": "map"}]);
            let rows = json!({
                "columns": columns,
                "rows": [[parameters]],
                "row_count": 1,
                "is_truncated": false,
                "took_ms": asked
            });
            Ok(match format {
                Format::Json => EncodedRows {
                    receipt: None,
                    media_type: HeaderValue::from_static("application/json"),
                    body: rows.to_string().into(),
                },
                Format::Csv | Format::Sheet | Format::Arrow => EncodedRows {
                    receipt: None,
                    media_type: HeaderValue::from_static("text/csv"),
                    body: "parameters\r\n".into(),
                },
            })
        })
    }
}

async fn node_with(daily: &str) -> (TestNode, Arc<Echo>, tempfile::TempDir) {
    let dir = tempfile::tempdir().expect("temporary directory");
    std::fs::write(dir.path().join("daily.sql"), daily).expect("written");
    std::fs::write(dir.path().join("notes.txt"), "none").expect("written");
    let node =
        TestNode::start_with(|config| config.query.named_dir = dir.path().display().to_string())
            .await;
    let engine = Arc::new(Echo::default());
    assert!(node.node().app().named.engine.set(engine.clone()).is_ok());
    (node, engine, dir)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_is_answered_with_values_of_its_types_and_kept_as_long_as_it_says() {
    let (node, engine, dir) = node_with(DAILY).await;
    let first = node.get("/v1/named/daily?source=web").await;
    assert_eq!(first.body["rows"], json!([[{"days": 7, "source": "web"}]]), "{first:?}");
    let control = first.headers["cache-control"].to_str().expect("text");
    assert!(["max-age=3600", "max-age=3599"].contains(&control), "{control}");
    assert_eq!(
        node.get("/v1/named/daily?days=7&source=web").await.body["took_ms"],
        1,
        "the same question"
    );
    assert_eq!(
        node.get("/v1/named/daily?days=30&source=7").await.body["rows"],
        json!([[{"days": 30, "source": "7"}]])
    );
    let table = node.get("/v1/named/daily?source=web&format=csv").await;
    assert_eq!(
        (table.headers["content-type"].to_str().ok(), table.body),
        (Some("text/csv"), json!("parameters\r\n"))
    );
    assert_eq!(engine.0.load(Ordering::Relaxed), 3);
    for (query, field, says) in [
        ("", "source", "needs `source`"),
        ("source=", "source", "needs `source`"),
        ("source=a&source=b", "source", "twice"),
        ("source=a&days=soon", "days", "whole number"),
        ("source=a&day=7", "day", "there are days, source, format"),
        ("source=a&format=xml", "format", "json, csv or sheet"),
    ] {
        let refused = node.get(&format!("/v1/named/daily?{query}")).await;
        assert_eq!(
            (refused.problem(), refused.body["field"].as_str()),
            ((422, "bad_parameter"), Some(field)),
            "{query}"
        );
        assert!(
            refused.body["detail"].as_str().is_some_and(|detail| detail.contains(says)),
            "{refused:?}"
        );
    }
    std::fs::write(dir.path().join("daily.sql"), "select 'broken'").expect("written");
    assert_eq!(
        node.get("/v1/named/daily").await.problem(),
        (422, "bad_parameter"),
        "what the file says now"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_cannot_be_read_is_not_taken_for_a_missing_one() {
    let (node, _engine, dir) = node_with("select 1").await;
    assert!(node.get("/v1/named/daily").await.is_ok());
    let [daily, unread] = ["daily.sql", "unread.sql"].map(|name| dir.path().join(name));
    std::fs::remove_file(&daily).expect("removed");
    for path in [&daily, &unread] {
        // Not even root can read a link to itself.
        std::os::unix::fs::symlink(path, path).expect("linked");
    }
    assert!(node.get("/v1/named/daily").await.is_ok());
    assert_eq!(node.get("/v1/named").await.body["data"][4]["name"], "daily");
    let document = node.get("/openapi.json").await.body;
    for path in ["/v1/named/{query}", "/v1/named/{query}/versions"] {
        let got = node.get(&path.replace("{query}", "unread")).await;
        assert_eq!(got.problem(), (503, "storage_failed"));
        assert!(document["paths"][path]["get"]["responses"]["503"].is_object(), "{path}");
    }
    std::fs::remove_file(&daily).expect("removed");
    assert_eq!(node.get("/v1/named/daily").await.problem(), (404, "not_found"));
}

#[tokio::test(flavor = "multi_thread")]
async fn whoever_was_forgotten_is_in_no_answer_that_was_kept() {
    let (node, engine, _dir) = node_with("-- cache: 1d\nselect distinct user_id from events").await;
    assert!(
        node.post_json("/v1/events", &json!({"event": "open", "user_id": "ada"})).await.is_ok()
    );
    for _ in 0..2 {
        assert_eq!(node.get("/v1/named/daily").await.body["took_ms"], 1);
    }
    assert!(answer(node.request(Method::DELETE, "/v1/users/ada")).await.is_ok());
    assert!(node.get("/v1/named/daily").await.is_ok());
    assert!(engine.0.load(Ordering::Relaxed) > 1, "it is asked anew");

    let done = node.take_back("/v1/events/forget", json!({"users": ["ada"]})).await;
    let (router, name) = (&node.node().app().router, done["name"].as_str().expect("a name"));
    let removed = order::remove(router, &Default::default(), &Default::default(), name).await;
    assert_eq!(removed, Ok(true));
    assert_ne!(node.get("/v1/named/daily").await.body["took_ms"], 1, "nor without its request");
}

#[tokio::test(flavor = "multi_thread")]
async fn all_are_listed_with_their_parameters_and_described_for_programs() {
    let (node, _, dir) = node_with(DAILY).await;
    std::fs::write(dir.path().join("odd.sql"), "select $open").expect("written");
    assert!(
        node.put_json("/v1/named/mine", &json!({"sql": "-- title: Mine\nselect 1"})).await.is_ok()
    );
    let list = node.get("/v1/named").await.body;
    let all: Vec<(&str, &str)> = list["data"]
        .as_array()
        .expect("a list")
        .iter()
        .filter_map(|one| Some((one["name"].as_str()?, one["source"].as_str()?)))
        .collect();
    assert_eq!(all[4..], [("daily", "file"), ("mine", "saved"), ("odd", "file")]);
    assert_eq!(
        list["data"][4]["parameters"][0],
        json!({"name": "days", "type": "integer", "default": 7, "about": "how many"})
    );
    assert!(
        list["data"][6]["problem"].as_str().is_some_and(|why| why.contains("`$open` has no type"))
    );
    let document = node.get("/v1/named/openapi.json").await.body;
    assert_eq!(
        document["paths"].as_object().expect("paths").keys().collect::<Vec<_>>(),
        ["/v1/named/daily", "/v1/named/mine"]
    );
    let operation = &document["paths"]["/v1/named/daily"]["get"];
    assert_eq!(
        (&operation["summary"], &operation["parameters"][1]["required"]),
        (&json!("Day by day"), &json!(true))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saved_query_has_versions_and_nobody_overwrites_what_he_has_not_seen() {
    let (node, _engine, _dir) = node_with(DAILY).await;
    let put = async |name: &str, sql: &str, seen: Option<&str>| {
        let request = node.request(Method::PUT, &format!("/v1/named/{name}")).body(sql.to_owned());
        answer(if let Some(seen) = seen { request.header("if-match", seen) } else { request }).await
    };
    assert_eq!(put("top", "select 1", None).await.body["version"], 1);
    assert_eq!(put("top", "select 1", None).await.body["version"], 1, "the same once more");
    assert_eq!(put("top", "select 2", None).await.problem(), (412, "conflict"));
    assert_eq!(put("top", "select 2", Some("\"1\"")).await.body["version"], 2);
    let versions = node.get("/v1/named/top/versions").await.body;
    let texts: Vec<&Value> = versions["data"]
        .as_array()
        .expect("a list")
        .iter()
        .map(|version| &version["sql"])
        .collect();
    assert_eq!(texts, ["select 2", "select 1"]);
    for (name, sql) in [
        ("daily", "select 1"),
        ("error_rate", "select 1"),
        ("a%20b", "select 1"),
        ("new", "select $x"),
        ("new", "-- none"),
    ] {
        assert_eq!(put(name, sql, None).await.problem(), (422, "bad_parameter"), "{name}: {sql}");
    }
    let remove = |name: &str| node.request(Method::DELETE, &format!("/v1/named/{name}"));
    assert_eq!(answer(remove("daily")).await.problem(), (422, "bad_parameter"), "a file stays");
    assert_eq!(answer(remove("top").header("if-match", "\"1\"")).await.status, 412);
    assert!(answer(remove("top")).await.is_ok());
    assert_eq!(node.get("/v1/named/top").await.problem(), (404, "not_found"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_may_be_for_one_query_alone() {
    let (node, _engine, _dir) = node_with("select 1").await;
    let mut admin = None;
    let mut made = Vec::new();
    for body in [
        json!({"scopes": ["admin"]}),
        json!({"scopes": ["query"]}),
        json!({"scopes": ["query"], "queries": ["daily"]}),
        json!({"scopes": ["query"], "filter": ["source:web"]}),
    ] {
        let request = node.request(Method::POST, "/v1/keys").json(&body);
        let key =
            answer(if let Some(admin) = &admin { request.bearer_auth(admin) } else { request })
                .await;
        made.push(key.body["key"].as_str().expect("made").to_owned());
        admin = made.first().cloned();
    }
    let [admin, reader, one, part] = &made[..] else { panic!("{made:?}") };
    let status = async |key: &str, method: Method, path: &str| {
        let body = if method == Method::PUT { "select 1" } else { "" };
        answer(node.request(method, path).bearer_auth(key).body(body)).await.status
    };
    assert_eq!(
        status(reader, Method::PUT, "/v1/named/other").await,
        403,
        "writing SQL needs its scope"
    );
    assert_eq!(status(admin, Method::PUT, "/v1/named/other").await, 200);
    for (key, daily, other) in [(reader, 200, 200), (one, 200, 403), (part, 403, 403)] {
        assert_eq!(
            (
                status(key, Method::GET, "/v1/named/daily").await,
                status(key, Method::GET, "/v1/named/other").await
            ),
            (daily, other)
        );
    }
    let listed = answer(node.request(Method::GET, "/v1/named").bearer_auth(one)).await.body;
    assert_eq!(listed["data"].as_array().map(Vec::len), Some(1), "{listed}");
    let slip = json!({"scopes": ["query"], "queries": ["dayly"]});
    assert_eq!(
        answer(node.request(Method::POST, "/v1/keys").bearer_auth(admin).json(&slip))
            .await
            .problem(),
        (422, "bad_parameter")
    );

    // Another query of the same name may show what the key was never meant to see.
    let both = json!({"scopes": ["query"], "queries": ["daily", "other"]});
    let both = answer(node.request(Method::POST, "/v1/keys").bearer_auth(admin).json(&both)).await;
    let both = both.body["key"].as_str().expect("made");
    assert_eq!(status(both, Method::GET, "/v1/named/other").await, 200);
    assert_eq!(status(admin, Method::DELETE, "/v1/named/other").await, 200);
    assert_eq!(status(admin, Method::PUT, "/v1/named/other").await, 200);
    assert_eq!(status(both, Method::GET, "/v1/named/other").await, 403);
    assert_eq!(status(both, Method::GET, "/v1/named/daily").await, 200);
}

async fn save(node: &TestNode, name: &str, sql: String) {
    let saved = answer(node.request(Method::PUT, &format!("/v1/named/{name}")).body(sql)).await;
    assert!(saved.is_ok(), "{saved:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn parameters_are_times_without_a_cast_and_may_name_a_zone_or_a_property() {
    let Some(node) = with_sql(|_| {}).await else { return };
    let time_ms = node.node().app().now_ms() - 1_000;
    let event = json!({"event": "a", "plan": "pro", "timestamp": time_ms});
    assert!(node.post_json("/v1/events", &event).await.is_ok());
    let noon = "a: timestamp = 2026-01-31T12:00:00Z";
    let cases = [
        ("a: interval = 1h", "$a <= interval '2 days'"),
        ("a: interval = 1h", "time > now() - $a"),
        ("a: interval = 1h", "time > now() - $a::interval"),
        (noon, "$a < '2026-01-31T12:00:00.500Z'"),
        (noon, "$a + interval '12 hours' = '2026-02-01T00:00:00Z'"),
        (noon, "$a::date::text = '2026-01-31' and ($a)::text = '2026-01-31T12:00:00Z'"),
        ("a: timestamp = null", "$a is null or time < $a"),
        ("a: date = 2026-01-31", "$a + 1 = '2026-02-01' and $a::text = '2026-01-31' and time > $a"),
        ("a: text = plan", "properties->>$a = 'pro'"),
        (
            "a: text = Asia/Tokyo",
            "date_trunc('day', time, $a) = date_trunc('day', time, 'Asia/Tokyo')",
        ),
        ("a: text = Asia/Tokyo", "time at time zone $a = time at time zone 'Asia/Tokyo'"),
    ];
    for (at, (parameter, condition)) in cases.into_iter().enumerate() {
        let sql =
            format!("\u{feff}-- parameter {parameter}\nselect event from events where {condition}");
        save(&node, &format!("q{at}"), sql).await;
        let answer = node.get(&format!("/v1/named/q{at}")).await;
        assert_eq!(answer.body["rows"], json!([["a"]]), "{condition}: {answer:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_show_no_values_to_a_key_for_one_query() {
    let Some(node) = with_sql(|_| {}).await else { return };
    assert!(node.post_json("/v1/events", &json!({"event": "a", "amount": "secret"})).await.is_ok());
    save(&node, "sum", "select sum((properties->>'amount')::double) from events".to_owned()).await;
    let admin = node.post_json("/v1/keys", &json!({"scopes": ["admin"]})).await.body;
    let admin = admin["key"].as_str().expect("a key");
    let one = node.request(Method::POST, "/v1/keys").bearer_auth(admin);
    let one = answer(one.json(&json!({"scopes": ["query"], "queries": ["sum"]}))).await.body;
    for (key, is_shown) in [(admin, true), (one["key"].as_str().expect("a key"), false)] {
        let failed = answer(node.request(Method::GET, "/v1/named/sum").bearer_auth(key)).await;
        let shows = failed.body.to_string().contains("secret");
        assert_eq!((failed.status, shows), (422, is_shown), "{failed:?}");
    }
}

/// The query files of `make demo`, answered by the real SQL program.
#[tokio::test(flavor = "multi_thread")]
async fn every_example_is_answered() {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/examples/queries");
    let Some(node) = with_sql(|config| config.query.named_dir = dir.to_owned()).await else {
        return;
    };
    let now_ms = node.node().app().now_ms();
    let event = |name: &str, user: &str, feature: Option<&str>| {
        json!({
            "event": name,
            "user_id": user,
            "session_id": user,
            "source": "web",
            "timestamp": now_ms - 1_000,
            "feature": feature
        })
    };
    let sent = json!([
        event("signup_started", "ada", None),
        event("signup_started", "bob", None),
        event("signup_completed", "ada", None),
        event("feature_used", "ada", Some("search")),
        event("feature_used", "bob", Some("search")),
        event("feature_used", "bob", Some("export")),
        event("error_occurred", "bob", None),
    ]);
    assert!(node.post_json("/v1/events", &sent).await.is_ok());
    let rows = async |query: &str| {
        let answer = node.get(&format!("/v1/named/{query}")).await;
        assert!(answer.is_ok(), "{query}: {answer:?}");
        answer.body["rows"].clone()
    };
    assert_eq!(rows("active_now").await, json!([[2, 2]]));
    let signups = rows("signups_by_hour?last=2h").await;
    assert_eq!(
        signups[0].as_array().map(|row| &row[1..]),
        Some(&[json!(2), json!(1), json!(50)][..]),
        "{signups}"
    );
    // A new day may begin at this moment.
    let features = rows("features_today").await;
    assert!(
        features == json!([["search", 2, 2], ["export", 1, 1]]) || features == json!([]),
        "{features}"
    );
    let errors = rows("errors_by_minute").await;
    assert_eq!(
        errors[0].as_array().map(|row| &row[1..3]),
        Some(&[json!(1), json!(7)][..]),
        "{errors}"
    );
    let daily = rows("daily?start=2026-01-01").await;
    let started = daily
        .as_array()
        .and_then(|rows| rows.iter().find(|row| row[1] == "signup_started"))
        .cloned()
        .unwrap_or_default();
    assert_eq!((&started[2], &started[3]), (&json!(2), &json!(2)), "{daily}");
    assert_eq!(rows("daily?end=2020-01-01&start=2019-01-01").await, json!([]));
}
