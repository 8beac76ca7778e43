//! Tenants are isolated: cached answers, live queries, the event tail, rejected events, names and
//! definitions never leak. Tested once with the services themselves, and once on every route that
//! reads, with the key of another tenant.

use axum::body::Body;
use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_cluster::meta::audit::Author;
use tallymesh_node::caller::Caller;
use tallymesh_node::ingest::retry::Selection;
use tallymesh_node::ingest::{Ack, IngestRequest, decode::Encoding};
use tallymesh_node::live::{Kind, Message, Watcher};
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::event::body::BodyFormat;
use tallymesh_protocol::query::request::{MetricQuery, Period};
use tallymesh_protocol::tenant::Tenant;

use super::harness::{Answer, TestNode, answer, in_time};

async fn send(node: &TestNode, caller: &Caller, events: Value) -> Result<Ack, Problem> {
    let request = IngestRequest {
        format: BodyFormat::Json,
        encoding: Encoding::Identity,
        content_length: None,
        idempotency_key: None,
        schema_version: None,
        sent_at_ms: None,
        envelope: None,
        request_id: "r".to_owned(),
        caller: caller.clone(),
        sender: None,
    };
    node.node().app().ingest.accept(request, &mut Body::from(events.to_string())).await
}

fn every_event() -> MetricQuery {
    MetricQuery {
        may_be_cached: true,
        ..MetricQuery::new("*", Period::Last { span_ms: 3_600_000 })
    }
}

/// Returns the count, and whether it came from the cache.
async fn count(node: &TestNode, caller: &Caller) -> (Option<f64>, bool) {
    let (_, answer) = node.node().app().queries.run(caller, every_event()).await.expect("answered");
    (answer.data[0].values["count"], answer.receipt.cache_age_ms.is_some())
}

fn watch(node: &TestNode, caller: &Caller) -> Watcher {
    let live = &node.node().app().live;
    let mut watcher = live.watcher().expect("a place");
    live.watch(&mut watcher, "q".to_owned(), caller.tenant.clone(), every_event()).expect("room");
    watcher
}

fn told(message: &Message) -> (Kind, Value) {
    let body: Value =
        serde_json::from_slice(&[b"{", &message.body[..]].concat()).expect("an object");
    let count =
        body.pointer("/answer/data/0/values/count").or(body.pointer("/changed/0/values/count"));
    (message.kind, count.cloned().unwrap_or_default())
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_of_a_tenant_comes_out_to_another() {
    let node = TestNode::start().await;
    let app = node.node().app();
    let [one, other] = [Tenant::default(), Tenant::new("other")].map(Caller::node);
    let refused = send(&node, &other, json!([{"event": "click"}]))
        .await
        .expect_err("there is no such tenant yet");
    assert!(refused.status == 403 && refused.detail.contains("`other`"), "{refused:?}");
    app.router.add_tenant(&Author::default(), other.tenant.clone()).await.expect("added");
    let (mut live, mut live_other) = (watch(&node, &one), watch(&node, &other));
    let mut tail_other = app.tail.watch(other.tenant.clone()).expect("a place");
    assert_eq!(told(&in_time("a snapshot", live_other.next()).await), (Kind::Snapshot, 0.into()));
    in_time("a snapshot", live.next()).await;

    // Send events over HTTP without a key.
    let sent = node
        .post_json(
            "/v1/events",
            &json!([{"event": "page_view"}, {"event": "page_view"}, {"user_id": "no name"}]),
        )
        .await;
    assert_eq!(sent.counts(), (200, 2, 0, 1));
    assert_eq!(told(&in_time("the change", live.next()).await), (Kind::Delta, 2.into()));
    assert_eq!(
        (count(&node, &one).await, count(&node, &one).await),
        ((Some(2.0), false), (Some(2.0), true))
    );

    assert_eq!(count(&node, &other).await, (Some(0.0), false), "no answer of the other one's");
    let unknown = app
        .queries
        .run(&other, MetricQuery::new("page_veiw", every_event().period))
        .await
        .expect_err("no such event");
    assert_eq!((unknown.status, unknown.did_you_mean), (404, None), "names are its own too");
    assert!(app.dead_letters.list(&other.tenant, None, 10).expect("read").is_empty());
    assert_eq!(app.ingest.retry(&other, Selection::All).await.expect("nothing to do").retried, 0);
    assert_eq!(app.dead_letters.list(&one.tenant, None, 10).expect("read").len(), 1);

    // The first event that the other tenant sees is its own.
    send(&node, &other, json!([{"event": "click"}, {}])).await.expect("taken");
    assert_eq!(told(&in_time("its own change", live_other.next()).await), (Kind::Delta, 1.into()));
    let seen = format!("{:?}", in_time("its own event", tail_other.next()).await);
    assert!(seen.contains("click") && !seen.contains("page_view"), "{seen}");
    assert_eq!(app.dead_letters.list(&other.tenant, None, 10).expect("read").len(), 1);
    assert_eq!(node.get("/v1/dead-letters").await.body["total"], 1);
    assert_eq!(node.get("/v1/query?metric=*&range=1h").await.body["data"][0]["values"]["count"], 2);
}

/// A marker contained in every name and value of the other tenant.
const MARK: &str = "zebra";

async fn get(node: &TestNode, key: &str, path: &str) -> Answer {
    answer(node.request(Method::GET, path).bearer_auth(key)).await
}

async fn post(node: &TestNode, key: &str, path: &str, body: Value) -> Answer {
    answer(node.request(Method::POST, path).bearer_auth(key).json(&body)).await
}

/// Requests the other tenant's data on every route that reads: by exact names, and by misspelled
/// ones, for which a "did you mean" hint could leak the right name.
#[tokio::test(flavor = "multi_thread")]
async fn no_route_tells_a_tenant_of_another_one() {
    let node = TestNode::start().await;
    let made = async |key: Option<&str>, body: Value| {
        let request = node.request(Method::POST, "/v1/keys").json(&body);
        let made =
            answer(if let Some(key) = key { request.bearer_auth(key) } else { request }).await;
        made.body["key"].as_str().unwrap_or_else(|| panic!("{made:?}")).to_owned()
    };
    let root = made(None, json!({"scopes": ["admin"]})).await;
    for name in ["a", "b"] {
        assert!(post(&node, &root, "/v1/tenants", json!({"name": name})).await.is_ok());
    }
    let a = made(Some(&root), json!({"scopes": ["admin"], "tenant": "a", "name": MARK})).await;
    let b = made(Some(&root), json!({"scopes": ["admin"], "tenant": "b"})).await;

    let defined = json!({
        "name": "zebra_metric",
        "event": ["zebra_view"],
        "dimensions": ["zebra_dimension"],
        "description": MARK
    });
    assert!(post(&node, &a, "/v1/definitions", defined).await.is_ok());
    let schema = json!({
        "event": "zebra_view", "owner": MARK, "properties": {"zebra_dimension": {"type": "string"}}
    });
    assert!(post(&node, &a, "/v1/schemas", schema).await.is_ok());
    let event = |i: u32| {
        json!({
            "event": "zebra_view",
            "event_id": format!("zebra{i}"),
            "user_id": "zebra",
            "source": "zebra",
            "zebra_dimension": "zebra"
        })
    };
    let events: Vec<Value> =
        (0..7).map(event).chain([json!({"source": "zebra, and no event"})]).collect();
    assert_eq!(post(&node, &a, "/v1/events", events.into()).await.counts(), (200, 7, 0, 1));
    assert_eq!(
        post(&node, &a, "/v1/profiles", json!({"user_id": "zebra_view", "plan": MARK}))
            .await
            .counts(),
        (200, 1, 0, 0)
    );
    let counted = get(&node, &a, "/v1/query?metric=*&range=1h&cache=on").await;
    assert_eq!(counted.body["data"][0]["values"]["count"], 7);

    let document = get(&node, &root, "/openapi.json").await.body;
    let slips = ["zebra_veiw", "zebra_metrc", "zebra_view", "zebra_metric", "*"];
    let mut looked_at = 0;
    for (path, methods) in document["paths"].as_object().expect("paths") {
        let reads = methods["get"].is_object()
            || ["/v1/query", "/prometheus/api/v1/query", "/prometheus/api/v1/series"]
                .contains(&path.as_str());
        // Streams are tested above, and pages are the same for everyone.
        if !reads
            || ["/v1/tail", "/v1/live", "/v1/ws", "/", "/docs", "/openapi.json"]
                .contains(&path.as_str())
        {
            continue;
        }
        let of_prometheus = path.starts_with("/prometheus/");
        for slip in slips {
            let named = path
                .replace("{query}", "active_users")
                .replace("{name}", "source")
                .replace("{tenant}", "a")
                .replace("{what}", "tsdb");
            let named =
                named.replace("{state}", "ready").replace("{event}", slip).replace("{user}", slip);
            let matched = if slip == "*" { "{__name__!=\"\"}" } else { slip };
            let questions = if of_prometheus {
                [
                    String::new(),
                    format!("query={matched}&start=0&end=60&step=60"),
                    format!("match[]={matched}"),
                ]
            } else {
                [
                    String::new(),
                    format!("metric={slip}&range=1h&cache=on&group_by=source"),
                    format!("name={slip}&range=1d&group_by=source"),
                ]
            };
            for question in questions {
                let got = get(&node, &b, &format!("{named}?{question}")).await;
                // Error messages repeat the request; they must contain nothing else of the other
                // tenant.
                let said = format!("{} {:?}", got.body, got.headers).replace(slip, "");
                assert!(!said.contains(MARK), "{named}?{question}: {got:?}");
                looked_at += 1;
            }
        }
    }
    assert!(looked_at > 400, "{looked_at}");
    for question in ["metric=*&range=1h&cache=on", "metric=*&range=1h"] {
        let got = get(&node, &b, &format!("/v1/query?{question}")).await;
        assert_eq!(
            (&got.body["data"][0]["values"]["count"], &got.body["receipt"]["cache_age_ms"]),
            (&json!(0), &Value::Null),
            "{got:?}"
        );
    }
    // Tenants cannot access the cluster administration or other tenants' resources.
    for path in [
        "/v1/cluster",
        "/v1/settings",
        "/v1/audit-log",
        "/v1/tenants",
        "/v1/tenants/a/usage",
        "/metrics",
    ] {
        assert_eq!(get(&node, &b, path).await.problem(), (403, "forbidden"), "{path}");
    }
    let usage = get(&node, &a, "/v1/tenants/a/usage?range=1d&step=none").await;
    assert_eq!(usage.body["data"][0]["values"]["events"], 7, "{usage:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_over_its_limit_waits_and_others_do_not() {
    let node = TestNode::start_with(|c| c.auth.open = true).await;
    assert!(node.post_json("/v1/tenants", &json!({"name": "busy"})).await.is_ok());
    let key = node
        .post_json("/v1/keys", &json!({"scopes": ["ingest", "query"], "tenant": "busy"}))
        .await
        .body["key"]
        .as_str()
        .expect("a key")
        .to_owned();
    assert!(
        node.put_json("/v1/tenants/busy/limits", &json!({"events_per_s": 10, "queries_max": 1}))
            .await
            .is_ok()
    );
    let many = || Value::from(vec![json!({"event": "a"}); 500]);
    assert_eq!(
        post(&node, &key, "/v1/events", many()).await.status,
        200,
        "what it is, is known once it is in"
    );
    let refused = post(&node, &key, "/v1/events", many()).await;
    assert_eq!(
        (refused.problem(), refused.body["limit"].as_u64()),
        ((429, "rate_limited"), Some(10))
    );
    let wait_ms = refused.body["retry_after_ms"].as_u64().expect("how long");
    assert!(
        (30_000..=40_000).contains(&wait_ms),
        "500 events less a burst of 100, at 10 a second: {wait_ms}"
    );
    assert_eq!(node.post_json("/v1/events", &many()).await.status, 200);
    assert!(node.put_json("/v1/tenants/busy/limits", &json!({})).await.is_ok());
    assert_eq!(post(&node, &key, "/v1/events", many()).await.status, 200);
}
