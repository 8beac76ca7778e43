//! Dashboards and annotations: concurrent edits are not overwritten unseen, and a shared link gives
//! access to one dashboard only.

use reqwest::Method;
use reqwest::header::{ACCEPT, ETAG, IF_MATCH};
use serde_json::{Value, json};

use crate::http::harness::{Answer, TestNode, answer, in_time};

const SHOP: &str = "/v1/dashboards/shop";

async fn put(node: &TestNode, path: &str, title: &str, seen: Option<&str>) -> Answer {
    let panel = json!({
        "id": "pages",
        "title": "Top pages",
        "kind": "query",
        "query": {"metric": "page_view", "group_by": ["page"]}
    });
    let request = node.request(Method::PUT, path).json(&json!({"title": title, "panels": [panel]}));
    answer(if let Some(seen) = seen { request.header(IF_MATCH, seen) } else { request }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dashboard_has_versions_and_nobody_overwrites_what_he_has_not_seen() {
    let mut node = TestNode::start().await;
    assert_eq!(node.get(SHOP).await.problem(), (404, "not_found"));
    let made = put(&node, SHOP, "Shop", None).await;
    assert!(made.is_ok() && made.headers[ETAG] == "\"1\"", "{made:?}");
    let seen = made.headers[ETAG].to_str().expect("text").to_owned();
    assert_eq!(put(&node, SHOP, "Mine", None).await.problem(), (412, "conflict"), "it is there");
    assert!(put(&node, SHOP, "Theirs", Some(&seen)).await.is_ok());
    let late = put(&node, SHOP, "Mine", Some(&seen)).await;
    assert!(
        late.problem() == (412, "conflict")
            && late.body["detail"].as_str().is_some_and(|said| said.contains("version 2")),
        "{late:?}"
    );
    assert_eq!(
        put(&node, SHOP, "Theirs", Some(&seen)).await.body["version"],
        2,
        "the same once more is no change"
    );
    assert_eq!(put(&node, "/v1/dashboards/a?dry_run=true", "A", None).await.body["version"], 0);

    assert_eq!(put(&node, "/v1/dashboards/a?dry_run=1", "A", None).await.status, 422);
    let outdated = node.request(Method::DELETE, SHOP).header(IF_MATCH, &seen);
    assert_eq!(answer(outdated).await.problem(), (412, "conflict"));

    node.restart_with(|_| {}).await;
    let back = node.post_json(&format!("{SHOP}/restore"), &json!({"version": 1})).await;
    assert_eq!(
        (&back.body["version"], &back.body["dashboard"]["title"]),
        (&json!(3), &json!("Shop")),
        "{back:?}"
    );
    let versions = node.get(&format!("{SHOP}/versions")).await.body;
    let titles: Vec<&Value> = versions["data"]
        .as_array()
        .expect("a list")
        .iter()
        .map(|version| &version["title"])
        .collect();
    assert_eq!(titles, ["Shop", "Theirs", "Shop"]);
    assert_eq!(node.get(&format!("{SHOP}?version=2")).await.body["dashboard"]["title"], "Theirs");
    assert_eq!(node.get("/v1/dashboards").await.body["data"].as_array().map(Vec::len), Some(1));
    assert!(answer(node.request(Method::DELETE, SHOP)).await.is_ok());
    assert_eq!(node.get(SHOP).await.status, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_link_neither_sees_nor_runs_what_a_panel_has_kept_from_another_kind() {
    let node = TestNode::start().await;
    let panel = json!({
        "id": "a", "kind": "text", "text": "Hello", "promql": "secret", "query": {"metric": "secret"}
    });
    assert!(node.put_json(SHOP, &json!({"title": "Shop", "panels": [panel]})).await.is_ok());
    let admin = node.post_json("/v1/keys", &json!({"scopes": ["admin"]})).await.body;
    let link = node.request(Method::POST, "/v1/keys");
    let link = link.bearer_auth(admin["key"].as_str().expect("a key"));
    let link =
        answer(link.json(&json!({"scopes": ["query"], "queries": ["dashboard:shop"]}))).await;
    let key = link.body["key"].as_str().expect("a key");
    let get = async |path: &str| answer(node.request(Method::GET, path).bearer_auth(key)).await;
    let shown = get(SHOP).await.body.to_string();
    assert!(shown.contains("Hello") && !shown.contains("secret"), "{shown}");
    assert_eq!(get("/v1/query?metric=secret&range=1h").await.status, 403);
    assert_eq!(get("/prometheus/api/v1/query?query=secret").await.status, 400);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_return_to_a_version_from_a_file_counts_as_an_edit() {
    let node = TestNode::start().await;
    let file = json!({"title": "First", "panels": [], "applied": true});
    assert_eq!(node.put_json(SHOP, &file).await.body["dashboard"]["applied"], true);
    assert!(put(&node, SHOP, "Second", Some("*")).await.is_ok());
    let back = node.post_json(&format!("{SHOP}/restore"), &json!({"version": 1})).await;
    assert_eq!(back.body["dashboard"], json!({"title": "First", "panels": []}));
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_that_add_the_same_annotation_at_once_all_succeed() {
    let node = TestNode::start().await;
    let notes = [1, 2, 3, 4].map(|job| json!({"id": "release", "text": format!("job {job}")}));
    let sent = notes.iter().map(|note| node.post_json("/v1/annotations", note));
    let answers = futures::future::join_all(sent).await;
    assert!(answers.iter().all(|answer| answer.is_ok()), "{answers:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_shows_a_dashboard_asks_what_its_panels_ask() {
    let node = TestNode::start().await;
    assert_eq!(
        node.post_json(
            "/v1/events",
            &json!([{"event": "page_view", "page": "/home"}, {"event": "purchase"}])
        )
        .await
        .counts()
        .1,
        2
    );
    assert!(
        put(&node, SHOP, "Shop", None).await.is_ok()
            && put(&node, "/v1/dashboards/other", "Other", None).await.is_ok()
    );
    let make = async |key: Option<&str>, body: Value| {
        let request = node.request(Method::POST, "/v1/keys").json(&body);
        answer(if let Some(key) = key { request.bearer_auth(key) } else { request }).await
    };
    let admin = make(None, json!({"scopes": ["admin"]})).await.body["key"]
        .as_str()
        .expect("a key")
        .to_owned();
    let slip =
        make(Some(&admin), json!({"scopes": ["query"], "queries": ["dashboard:shpo"]})).await;
    assert_eq!(slip.problem(), (422, "bad_parameter"));
    for (filter, meant) in [("!pgae:/a", Some("page")), ("!page:/a", None), ("!internal:1", None)] {
        let link = json!({"scopes": ["query"], "queries": ["dashboard:shop"], "filter": [filter]});
        let made = make(Some(&admin), link).await;
        let found = (made.is_ok(), made.body["did_you_mean"].as_str());
        assert_eq!(found, (meant.is_none(), meant), "{made:?}");
    }
    let shown = make(
        Some(&admin),
        json!({"scopes": ["query"], "queries": ["dashboard:shop"], "expires_in": "1d"}),
    )
    .await;
    let key = shown.body["key"].as_str().unwrap_or_else(|| panic!("{shown:?}")).to_owned();
    let get = async |path: &str| answer(node.request(Method::GET, path).bearer_auth(&key)).await;
    assert_eq!(get(SHOP).await.body["dashboard"]["title"], "Shop");
    let pages = get("/v1/query?metric=page_view&group_by=page&range=1h").await;
    assert_eq!(
        pages.body["data"][0]["group"]["page"], "/home",
        "out of the events themselves: {pages:?}"
    );
    for path in [
        "/v1/dashboards",
        "/v1/dashboards/other",
        "/v1/annotations",
        "/v1/events",
        "/v1/metrics",
        "/v1/query?metric=purchase&range=1h",
        "/v1/query?metric=page_view&group_by=user_id&range=1h",
        "/v1/named/error_rate",
        "/prometheus/api/v1/query?query=purchase",
        "/v1/live?query=metric%3Dpurchase%26range%3D1h",
    ] {
        // The Prometheus API refuses with 400 instead of 403.
        assert_eq!(
            get(path).await.status,
            if path.starts_with("/prometheus") { 400 } else { 403 },
            "{path}"
        );
    }
    let change = node
        .request(Method::PUT, SHOP)
        .bearer_auth(&key)
        .json(&json!({"title": "x", "panels": []}));
    assert_eq!(answer(change).await.status, 403);

    // A stream does not outlive its panel.
    let live = "/v1/live?query=metric%3Dpage_view%26group_by%3Dpage%26range%3D1h";
    let mut stream =
        node.request(Method::GET, live).bearer_auth(&key).send().await.expect("answered");
    assert_eq!(stream.status(), 200);
    let emptied = node.request(Method::PUT, SHOP).bearer_auth(&admin).header(IF_MATCH, "*");
    assert!(answer(emptied.json(&json!({"title": "x", "panels": []}))).await.is_ok());
    in_time("the end of the stream", async { while let Ok(Some(_)) = stream.chunk().await {} })
        .await;
    assert_eq!((get(live).await.status, get(SHOP).await.status), (403, 200));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expression_of_a_panel_keeps_to_the_filter_of_the_key() {
    let node = TestNode::start().await;
    let at = node.node().app().now_ms() - 600_000;
    let view = |source: &str| json!({"event": "page_view", "source": source, "timestamp": at});
    assert_eq!(
        node.post_json("/v1/events", &json!([view("web"), view("app"), view("app")]))
            .await
            .counts()
            .1,
        3
    );
    let expression = "sum(increase(page_view[1h]))";
    let panel = json!({"id": "views", "kind": "promql", "promql": expression});
    let made = node.request(Method::PUT, SHOP).json(&json!({"title": "Shop", "panels": [panel]}));
    assert!(answer(made).await.is_ok());
    let admin = node.post_json("/v1/keys", &json!({"scopes": ["admin"]})).await.body["key"]
        .as_str()
        .expect("a key")
        .to_owned();
    let value = async |body: Value| {
        let made =
            answer(node.request(Method::POST, "/v1/keys").bearer_auth(&admin).json(&body)).await;
        let key = made.body["key"].as_str().unwrap_or_else(|| panic!("{made:?}")).to_owned();
        let asked = node
            .request(Method::GET, "/prometheus/api/v1/query")
            .query(&[("query", expression)])
            .bearer_auth(key);
        answer(asked).await.body["data"]["result"][0]["value"][1].clone()
    };
    assert_eq!(value(json!({"scopes": ["query"], "queries": ["dashboard:shop"]})).await, "3");
    assert_eq!(
        value(
            json!({"scopes": ["query"], "queries": ["dashboard:shop"], "filter": ["source:web"]})
        )
        .await,
        "1"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_script_may_write_its_note_twice() {
    let node = TestNode::start().await;
    let release = json!({"text": "release 4.2", "id": "r-4.2", "at": "2026-01-01T12:00:00Z"});
    for _ in 0..2 {
        assert_eq!(
            node.post_json("/v1/annotations", &release).await.body["at"],
            "2026-01-01T12:00:00Z"
        );
    }
    assert!(node.post_json("/v1/annotations", &json!({"text": "now"})).await.is_ok());
    let texts = async |query: &str| {
        let all = node.get(&format!("/v1/annotations{query}")).await;
        let all = all.body["data"].as_array().unwrap_or_else(|| panic!("{all:?}")).clone();
        all.iter()
            .map(|note| note["text"].as_str().unwrap_or_default().to_owned())
            .collect::<Vec<_>>()
    };
    assert_eq!(texts("").await, ["release 4.2", "now"]);
    assert_eq!(texts("?from=2026-01-01&to=2026-01-02").await, ["release 4.2"]);
    assert!(answer(node.request(Method::DELETE, "/v1/annotations/r-4.2")).await.is_ok());
    assert_eq!(texts("").await, ["now"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn several_queries_are_answered_line_by_line() {
    let node = TestNode::start().await;
    assert_eq!(node.post_json("/v1/events", &json!({"event": "a"})).await.counts().1, 1);
    let queries =
        json!({"queries": [{"metric": "a", "range": "1h"}, {"metric": "none", "range": "1h"}, 7]});
    let request = node
        .request(Method::POST, "/v1/query")
        .header(ACCEPT, "application/x-ndjson")
        .json(&queries);
    let text = request.send().await.expect("answered").text().await.expect("text");
    let mut lines: Vec<Value> =
        text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    lines.sort_by_key(|line| line["query"].as_u64());
    let said: Vec<&Value> = lines
        .iter()
        .map(|line| line.pointer("/answer/data/0/values/count").unwrap_or(&line["problem"]["code"]))
        .collect();
    assert_eq!(said, [&json!(1), &json!("unknown_metric"), &json!("bad_parameter")], "{text}");
}
