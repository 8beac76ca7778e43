//! The OpenAPI document matches the node: every route, method and answer.

pub mod contract;
mod random;

use std::collections::BTreeSet;

use reqwest::Method;
use reqwest::header::ALLOW;
use serde_json::{Value, json};

use self::contract::Contract;
use super::harness::{TestNode, lines};

/// Streams and WebSockets, whose answers never end.
const ENDLESS: [&str; 3] = ["/v1/tail", "/v1/live", "/v1/ws"];
/// Needs a running query, and there is none during this test.
const RUNNING: [&str; 1] = ["/v1/queries/{id}"];
/// Needs a lost file; tested in `admin/deletions.rs` and `lake/repair.rs`.
const OF_LOST_FILES: [&str; 2] = ["/v1/events/give-up", "/v1/lake/repair"];
/// Needs an incident; tested in `alerts.rs`.
const OF_INCIDENTS: [&str; 1] = ["/v1/incidents/{id}/cause"];
/// Needs a key; tested in `keys.rs`.
const OF_KEYS: [&str; 2] = ["/v1/keys/{id}", "/v1/keys/{id}/rotate"];
/// Needs the SQL program; tested in `read/sql.rs`.
const OF_SQL: [&str; 2] = ["/v1/sql", "/v1/sql/schema"];
/// A single node cannot move or recover shards.
const OF_FLEETS: [&str; 6] = [
    "/v1/cluster/losses/{id}",
    "/v1/cluster/drain",
    "/v1/cluster/move",
    "/v1/cluster/rebalance",
    "/v1/cluster/remove",
    "/v1/cluster/recover",
];

#[tokio::test(flavor = "multi_thread")]
async fn every_documented_path_has_the_documented_methods_and_no_other() {
    let node = TestNode::start().await;
    let document = node.get("/openapi.json").await.body;
    for (path, methods) in document["paths"].as_object().expect("paths") {
        let brew = Method::from_bytes(b"BREW").expect("a method");
        let response = node
            .request(brew, &path.replace("{query}", "error_rate"))
            .send()
            .await
            .expect("answered");
        assert_eq!(response.status(), 405, "{path}");
        let allowed: BTreeSet<String> = response.headers()[ALLOW]
            .to_str()
            .expect("text")
            .split(',')
            .map(|m| m.trim().to_lowercase())
            .collect();
        let mut documented: BTreeSet<String> =
            methods.as_object().expect("methods").keys().cloned().collect();
        if documented.contains("get") {
            documented.insert("head".to_owned());
        }
        assert_eq!(allowed, documented, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_are_as_the_document_says() {
    // The test creates keys, but other requests must still work without one.
    let node = TestNode::start_with(|c| c.auth.open = true).await;
    let contract = Contract::of(&node).await;
    let bad = json!([{"event": "page_view", "value": 1, "plan": "pro"}, {"source": "web"}, 7]);
    let several =
        json!({"queries": [{"metric": "page_view", "range": "1h"}, {"metric": "page_view"}, 7]});
    let all = "agg=count,sum,users,p95&step=5m&group_by=source,event&compare=day&fill=null&limit=3";
    let requests: Vec<(Method, String, Option<String>, u16)> = vec![
        (Method::GET, "/health".into(), None, 200),
        (Method::GET, "/ready".into(), None, 200),
        (Method::GET, "/ready?copies=all&probe=7".into(), None, 200),
        (Method::GET, "/ready?copies=some".into(), None, 422),
        (Method::GET, "/live".into(), None, 200),
        (Method::POST, "/v1/events".into(), Some(bad.to_string()), 200),
        (Method::POST, "/events".into(), Some("[{}]".into()), 422),
        (Method::POST, "/events".into(), Some("{\"event\":\"page_view\"}".into()), 200),
        (Method::POST, "/v1/events".into(), Some("nonsense".into()), 400),
        (Method::POST, "/v1/events".into(), Some(String::new()), 400),
        (
            Method::POST,
            "/v1/events".into(),
            Some(json!(vec![json!({"event": "a"}); 10_001]).to_string()),
            413
        ),
        (Method::GET, "/v1/events?metric=page_view&range=1h&limit=1".into(), None, 200),
        (Method::GET, "/v1/events?metric=nothing".into(), None, 404),
        (Method::GET, "/v1/events?limit=0".into(), None, 422),
        (
            Method::GET,
            "/v1/funnel?steps=page_view,page_view&step=1h&range=1h&group_by=source".into(),
            None,
            200
        ),
        (Method::GET, "/v1/funnel?steps=page_view,nothing".into(), None, 404),
        (Method::GET, "/v1/funnel?steps=page_view".into(), None, 422),
        (Method::GET, "/v1/sessions?range=1d&step=1h&group_by=source".into(), None, 200),
        (Method::GET, "/v1/sessions?gap=soon".into(), None, 422),
        (Method::GET, "/v1/retention?start=page_view&periods=2".into(), None, 200),
        (Method::GET, "/v1/retention".into(), None, 422),
        (Method::GET, "/v1/paths?range=1d".into(), None, 200),
        (Method::GET, "/v1/paths?start=nothing".into(), None, 404),
        (Method::GET, "/v1/funnel/explain?steps=page_view,page_view&user=u1".into(), None, 200),
        (Method::GET, "/v1/funnel/explain?steps=page_view,page_view&at=9".into(), None, 422),
        (
            Method::POST,
            "/v1/events/delete".into(),
            Some("{\"event\":\"page_view\",\"from\":\"2026-01-01\",\"dry_run\":true}".into()),
            200
        ),
        (Method::POST, "/v1/events/delete".into(), Some("{\"event\":\"page_view\"}".into()), 422),
        (Method::GET, "/v1/events/deletions".into(), None, 200),
        (Method::POST, "/v1/events/forget".into(), Some("{\"users\":[\"nobody\"]}".into()), 200),
        (Method::POST, "/v1/events/forget".into(), Some("{\"users\":[]}".into()), 422),
        (Method::POST, "/v1/events/forget-again".into(), Some("{\"since\":\"2020-01-01\"}".into()), 200),
        (Method::POST, "/v1/events/forget-again".into(), Some("{\"since\":\"x\"}".into()), 422),
        (Method::DELETE, "/v1/users/nobody".into(), None, 200),
        (
            Method::POST,
            "/v1/profiles".into(),
            Some(
                json!([{"user_id": "ada", "properties": {"plan": "pro", "bio": "x".repeat(2_000)}}, 7]).to_string()
            ),
            200,
        ),
        (Method::POST, "/v1/profiles".into(), Some("{\"plan\":\"pro\"}".into()), 422),
        (Method::POST, "/v1/profiles".into(), Some("[".into()), 400),
        (Method::PUT, "/v1/profiles/ada".into(), Some("{\"seats\":3}".into()), 200),
        (Method::GET, "/v1/profiles/ada".into(), None, 200),
        (Method::DELETE, "/v1/profiles/ada".into(), None, 200),
        (Method::GET, "/v1/profiles/ada".into(), None, 404),
        (Method::GET, "/v1/query?metric=page_view&range=1h".into(), None, 200),
        (Method::GET, format!("/v1/query?metric=*&range=1h&{all}"), None, 200),
        (Method::GET, "/v1/query?metric=page_view&range=1h&format=csv".into(), None, 200),
        (Method::GET, "/v1/query?metric=page_view&range=1h&format=arrow".into(), None, 200),
        (Method::GET, "/v1/query?metric=nothing&range=1h".into(), None, 404),
        (Method::GET, "/v1/query?metric=page_view&range=365d&step=1m".into(), None, 422),
        (Method::GET, "/v1/dead-letters?colour=red".into(), None, 422),
        (
            Method::POST,
            "/v1/query".into(),
            Some(json!({"metric": "page_view", "range": "1h", "agg": ["count"]}).to_string()),
            200
        ),
        (Method::POST, "/v1/query".into(), Some(several.to_string()), 200),
        (Method::POST, "/v1/query".into(), Some("[".into()), 400),
        (Method::GET, "/v1/named/active_users".into(), None, 200),
        (Method::GET, "/v1/named/signup_funnel?range=2h".into(), None, 200),
        (Method::GET, "/v1/named/top_features".into(), None, 200),
        (Method::GET, "/v1/named/error_rate".into(), None, 200),
        (Method::GET, "/v1/named/none".into(), None, 404),
        (Method::GET, "/v1/named".into(), None, 200),
        (
            Method::PUT,
            "/v1/named/mine".into(),
            Some(json!({"sql": "-- parameter n: integer\nselect $n"}).to_string()),
            200
        ),
        (Method::PUT, "/v1/named/mine".into(), Some("select 1".into()), 412),
        (Method::PUT, "/v1/named/mine".into(), Some("select $n".into()), 422),
        (Method::GET, "/v1/named/mine?n=x".into(), None, 422),
        (Method::GET, "/v1/named/mine/versions".into(), None, 200),
        (Method::GET, "/v1/named/openapi.json".into(), None, 200),
        (Method::DELETE, "/v1/named/mine".into(), None, 200),
        (Method::DELETE, "/v1/named/mine".into(), None, 404),
        (Method::GET, "/v1/metrics".into(), None, 200),
        (Method::GET, "/v1/queries".into(), None, 200),
        (Method::DELETE, "/v1/queries/node-1-0".into(), None, 404),
        (Method::POST, "/v1/audit?range=7d".into(), None, 200),
        (Method::POST, "/v1/audit?days=7".into(), None, 422),
        (Method::GET, "/v1/audit".into(), None, 200),
        (Method::DELETE, "/v1/audit".into(), None, 200),
        (
            Method::POST,
            "/v1/backups".into(),
            Some(json!({"url": node.dir().join("backups"), "dry_run": true}).to_string()),
            200
        ),
        (Method::POST, "/v1/backups".into(), Some(json!({"url": "backups"}).to_string()), 422),
        (Method::GET, "/v1/backups".into(), None, 200),
        (Method::DELETE, "/v1/backups".into(), None, 200),
        (Method::GET, "/v1/cluster".into(), None, 200),
        (Method::GET, "/v1/cluster/actors".into(), None, 200),
        (Method::POST, "/v1/cluster/drain".into(), Some("{\"node\":\"n1\"}".into()), 400),
        (
            Method::POST,
            "/v1/cluster/move".into(),
            Some("{\"shard\":0,\"node\":\"n1\"}".into()),
            400
        ),
        (Method::POST, "/v1/cluster/rebalance".into(), Some("{}".into()), 400),
        (Method::POST, "/v1/cluster/remove".into(), Some("{\"node\":\"n1\"}".into()), 400),
        (Method::POST, "/v1/cluster/recover".into(), Some("{}".into()), 400),
        (Method::GET, "/v1/cluster/losses".into(), None, 200),
        (Method::PUT, "/v1/cluster/losses/1".into(), Some("{}".into()), 404),
        (Method::DELETE, "/v1/cluster/losses/1".into(), None, 404),
        (Method::GET, "/v1/settings".into(), None, 200),
        (Method::PUT, "/v1/settings".into(), Some("{\"set\":{\"replication\":3}}".into()), 422),
        (
            Method::PUT,
            "/v1/settings".into(),
            Some("{\"set\":{\"retention.minute\":\"30d\"}}".into()),
            200
        ),
        (Method::GET, "/v1/definitions".into(), None, 200),
        (
            Method::POST,
            "/v1/definitions".into(),
            Some("{\"name\":\"m\",\"event\":[\"page_view\"]}".into()),
            200
        ),
        (
            Method::PUT,
            "/v1/definitions".into(),
            Some("{\"version\":1,\"definitions\":[]}".into()),
            422
        ),
        (Method::DELETE, "/v1/definitions/m".into(), None, 200),
        (
            Method::PUT,
            "/v1/definitions".into(),
            Some("{\"version\":3,\"definitions\":[]}".into()),
            200
        ),
        (
            Method::POST,
            "/v1/query/keep?metric=page_view&range=1h&group_by=plan&as=views".into(),
            None,
            200
        ),
        (Method::POST, "/v1/query/keep?metric=page_view&range=1h".into(), None, 422),
        (
            Method::POST,
            "/v1/replays".into(),
            Some("{\"metric\":\"views\",\"from\":\"2026-01-01\",\"dry_run\":true}".into()),
            200
        ),
        (Method::POST, "/v1/replays".into(), Some("{\"metric\":\"none\"}".into()), 422),
        (Method::GET, "/v1/replays".into(), None, 200),
        (Method::DELETE, "/v1/replays/views".into(), None, 200),
        (Method::DELETE, "/v1/replays/views".into(), None, 404),
        (
            Method::POST,
            "/v1/schemas?dry_run=true".into(),
            Some("{\"event\":\"page_view\",\"required\":[\"page\"]}".into()),
            200
        ),
        (
            Method::POST,
            "/v1/schemas".into(),
            Some("{\"event\":\"page_view\",\"properties\":{\"a\":{\"type\":\"number\"}}}".into()),
            200
        ),
        (
            Method::POST,
            "/v1/schemas".into(),
            Some("{\"event\":\"page_view\",\"colour\":1}".into()),
            400
        ),
        (
            Method::PUT,
            "/v1/definitions?dry_run=true".into(),
            Some("{\"version\":4,\"definitions\":[]}".into()),
            200
        ),
        (
            Method::PUT,
            "/v1/catalogue/page_view".into(),
            Some("{\"owner\":\"web\",\"unit\":\"views\"}".into()),
            200
        ),
        (Method::PUT, "/v1/catalogue/page_view".into(), Some("{\"colour\":1}".into()), 400),
        (Method::GET, "/v1/catalogue".into(), None, 200),
        (Method::GET, "/v1/schemas".into(), None, 200),
        (Method::GET, "/v1/schemas/page_view/suggest".into(), None, 200),
        (Method::GET, "/v1/schemas/none/suggest".into(), None, 404),
        (Method::DELETE, "/v1/schemas/page_view".into(), None, 200),
        (Method::DELETE, "/v1/schemas/page_view".into(), None, 404),
        (
            Method::PUT,
            "/v1/dashboards/a".into(),
            Some(
                json!({"title": "A", "panels": [{"id": "a", "kind": "query", "query": {"metric": "page_view"}}]}).to_string()
            ),
            200,
        ),
        (
            Method::PUT,
            "/v1/dashboards/a".into(),
            Some("{\"title\":\"B\",\"panels\":[]}".into()),
            412
        ),
        (
            Method::PUT,
            "/v1/dashboards/a".into(),
            Some("{\"title\":\"B\",\"panels\":[{\"id\":\"a\",\"kind\":\"text\"}]}".into()),
            422
        ),
        (Method::GET, "/v1/dashboards".into(), None, 200),
        (Method::GET, "/v1/dashboards/a?version=1".into(), None, 200),
        (Method::GET, "/v1/dashboards/a?version=x".into(), None, 422),
        (Method::GET, "/v1/dashboards/a/versions".into(), None, 200),
        (Method::POST, "/v1/dashboards/a/restore".into(), Some("{\"version\":1}".into()), 200),
        (Method::POST, "/v1/dashboards/a/restore".into(), Some("{\"version\":7}".into()), 404),
        (Method::DELETE, "/v1/dashboards/a".into(), None, 200),
        (Method::GET, "/v1/dashboards/a".into(), None, 404),
        (
            Method::POST,
            "/v1/annotations".into(),
            Some("{\"text\":\"release 4.2\",\"id\":\"a\"}".into()),
            200
        ),
        (Method::POST, "/v1/annotations".into(), Some("{\"text\":\"\"}".into()), 422),
        (Method::GET, "/v1/annotations?from=2026-01-01".into(), None, 200),
        (Method::DELETE, "/v1/annotations/a".into(), None, 200),
        (Method::DELETE, "/v1/annotations/a".into(), None, 404),
        (
            Method::PUT,
            "/v1/channels/ops".into(),
            Some("{\"kind\":\"webhook\",\"url\":\"http://127.0.0.1:9/x\"}".into()),
            200
        ),
        (Method::PUT, "/v1/channels/ops".into(), Some("{\"kind\":\"slack\"}".into()), 422),
        (Method::GET, "/v1/channels".into(), None, 200),
        (Method::POST, "/v1/channels/ops/test".into(), None, 200),
        (Method::POST, "/v1/channels/none/test".into(), None, 404),
        (
            Method::PUT,
            "/v1/alerts/a".into(),
            Some(json!({"query": {"metric": "page_view"}, "when": "> 5", "to": "ops"}).to_string()),
            200
        ),
        (
            Method::PUT,
            "/v1/alerts/a".into(),
            Some(
                json!({"query": {"metric": "page_view"}, "when": "> 5", "to": "opps"}).to_string()
            ),
            422
        ),
        (
            Method::PUT,
            "/v1/alerts/a?version=7".into(),
            Some(json!({"query": {"metric": "page_view"}, "when": "> 6"}).to_string()),
            412
        ),
        (Method::GET, "/v1/alerts".into(), None, 200),
        (Method::GET, "/v1/alerts/templates".into(), None, 200),
        (
            Method::POST,
            "/v1/alerts/test".into(),
            Some(
                json!({"rule": {"query": {"metric": "page_view"}, "when": "> 5"}, "range": "1d"})
                    .to_string()
            ),
            200,
        ),
        (
            Method::POST,
            "/v1/alerts/test".into(),
            Some(json!({"rule": {"query": {"metric": "page_view"}, "when": "5"}}).to_string()),
            422
        ),
        (
            Method::POST,
            "/v1/alerts/a/silence".into(),
            Some(
                json!({"for": "2h", "weekly": {"days": ["sat"], "from": "22:00", "to": "06:00"}})
                    .to_string()
            ),
            200,
        ),
        (Method::GET, "/v1/silences".into(), None, 200),
        (Method::DELETE, "/v1/alerts/a/silence".into(), None, 200),
        (Method::GET, "/v1/incidents".into(), None, 200),
        (Method::GET, "/v1/incidents/nothing/cause".into(), None, 404),
        (Method::GET, "/v1/lake/lost".into(), None, 200),
        (Method::POST, "/v1/lake/repair".into(), Some(r#"{"file": "none"}"#.into()), 404),
        (Method::POST, "/v1/events/give-up".into(), Some(r#"{"file": "none"}"#.into()), 404),
        (Method::DELETE, "/v1/alerts/a".into(), None, 200),
        (Method::DELETE, "/v1/alerts/a".into(), None, 404),
        (Method::DELETE, "/v1/channels/ops".into(), None, 200),
        (Method::GET, "/v1/whoami".into(), None, 200),
        (Method::GET, "/v1/keys".into(), None, 200),
        (
            Method::POST,
            "/v1/keys".into(),
            Some("{\"scopes\":[\"query\"],\"metrics\":[\"page_view\"]}".into()),
            200
        ),
        (Method::GET, "/v1/keys".into(), None, 200),
        (Method::POST, "/v1/keys".into(), Some("{\"scopes\":[]}".into()), 422),
        (Method::DELETE, "/v1/keys/none".into(), None, 404),
        (Method::POST, "/v1/keys/none/rotate".into(), Some("{}".into()), 404),
        (Method::GET, "/v1/query?metric=page_view&range=1h&key=wrong".into(), None, 401),
        (Method::POST, "/v1/tenants".into(), Some("{\"name\":\"shop\"}".into()), 200),
        (Method::POST, "/v1/tenants".into(), Some("{\"name\":\"A shop\"}".into()), 422),
        (Method::GET, "/v1/tenants".into(), None, 200),
        (Method::PUT, "/v1/tenants/shop/limits".into(), Some("{\"events_per_s\":9}".into()), 200),
        (Method::PUT, "/v1/tenants/none/limits".into(), Some("{}".into()), 404),
        (Method::GET, "/v1/tenants/shop/usage?range=2d".into(), None, 200),
        (Method::GET, "/v1/tenants/none/usage".into(), None, 404),
        (Method::GET, "/v1/audit-log".into(), None, 200),
        (Method::GET, "/v1/audit-log?format=ndjson".into(), None, 200),
        (Method::GET, "/v1/audit-log?format=xml".into(), None, 422),
        (Method::GET, "/v1/dead-letters?limit=1".into(), None, 200),
        (Method::GET, "/v1/dead-letters?limit=0".into(), None, 422),
        (Method::POST, "/v1/dead-letters/retry".into(), Some(String::new()), 200),
        (Method::POST, "/v1/dead-letters/retry".into(), Some("{\"ids\":[\"x\"]}".into()), 422),
        (Method::GET, "/metrics".into(), None, 200),
        (
            Method::GET,
            "/metrics?name=page_views&range=1d&group_by=source,country".into(),
            None,
            200
        ),
        (Method::GET, "/api/metrics/daily".into(), None, 200),
        (Method::GET, "/api/metrics/daily?start=x".into(), None, 422),
        (Method::GET, "/iceberg/v1/config?warehouse=x".into(), None, 200),
        (Method::GET, "/iceberg/v1/namespaces?parent=".into(), None, 200),
        (Method::GET, "/iceberg/v1/namespaces/default".into(), None, 200),
        (Method::GET, "/iceberg/v1/namespaces/other".into(), None, 404),
        (Method::GET, "/iceberg/v1/namespaces/default/tables".into(), None, 200),
        (Method::GET, "/iceberg/v1/namespaces/default/views".into(), None, 200),
        (Method::GET, "/iceberg/v1/namespaces/default/tables/rollups_1d".into(), None, 200),
        (Method::GET, "/iceberg/v1/namespaces/default/tables/rollup_1d".into(), None, 404),
        (Method::GET, "/prometheus/api/v1/query?query=sum(page_view)".into(), None, 200),
        (Method::GET, "/prometheus/api/v1/query?query=1%2B1".into(), None, 200),
        (Method::GET, "/prometheus/api/v1/query?query=sum(".into(), None, 400),
        (Method::GET, "/prometheus/api/v1/query?query=limitk(2,page_view)".into(), None, 422),
        (Method::POST, "/prometheus/api/v1/query?query=page_view".into(), None, 200),
        (
            Method::GET,
            "/prometheus/api/v1/query_range?query=page_view&start=1767268800&end=1767272400&step=3600".into(),
            None,
            200
        ),
        (
            Method::POST,
            "/prometheus/api/v1/query_range?query=1&start=1&end=3600&step=60".into(),
            None,
            200
        ),
        (Method::GET, "/prometheus/api/v1/labels".into(), None, 200),
        (Method::POST, "/prometheus/api/v1/labels".into(), None, 200),
        (Method::GET, "/prometheus/api/v1/label/source/values".into(), None, 200),
        (Method::GET, "/prometheus/api/v1/series".into(), None, 400),
        (Method::GET, "/prometheus/api/v1/series?match[]=page_view".into(), None, 200),
        (Method::POST, "/prometheus/api/v1/series?match[]=page_view".into(), None, 200),
        (Method::GET, "/prometheus/api/v1/metadata".into(), None, 200),
        (Method::GET, "/prometheus/api/v1/status/buildinfo".into(), None, 200),
        (Method::GET, "/prometheus/api/v1/status/tsdb".into(), None, 200),
        (Method::GET, "/prometheus/api/v1/rules".into(), None, 200),
        (Method::POST, "/prometheus/api/v1/parse_query?query=a%2Bb".into(), None, 200),
        (Method::POST, "/prometheus/api/v1/parse_query".into(), None, 400),
        (Method::GET, "/prometheus/".into(), None, 200),
        (Method::GET, "/prometheus/-/ready".into(), None, 200),
        (Method::GET, "/v1/tail?colour=red".into(), None, 422),
        (Method::GET, "/v1/live?query=metric%3Dpage_view".into(), None, 422),
        (Method::GET, "/v1/ws".into(), None, 400),
        (Method::GET, "/openapi.json".into(), None, 200),
        (Method::GET, "/docs".into(), None, 200),
        (Method::GET, "/".into(), None, 200),
    ];
    assert_eq!(node.post_ndjson(lines(0..50)).await.counts().1, 50);
    for (method, path, body, status) in requests {
        let got = contract.hold(&node, method.clone(), &path, body).await;
        assert_eq!(got, status, "{method} {path}");
    }
    let untried = contract.untried();
    assert!(
        untried.iter().all(|operation| ENDLESS
            .iter()
            .chain(&RUNNING)
            .chain(&OF_INCIDENTS)
            .chain(&OF_LOST_FILES)
            .chain(&OF_KEYS)
            .chain(&OF_SQL)
            .chain(&OF_FLEETS)
            .any(|path| operation.ends_with(path))),
        "no 200 of {untried:?} was looked at"
    );
}

#[test]
fn what_the_schema_forbids_is_noticed() {
    let problems = |value: Value| {
        contract::errors(
            tallymesh_node::http::document(),
            &json!({"$ref": "#/components/schemas/Ack"}),
            &value,
        )
        .len()
    };
    let good = json!({
        "status": "accepted",
        "count": 1,
        "duplicates": 0,
        "generated_ids": 0,
        "without_time": 0,
        "rejected": [],
        "token": "x"
    });
    assert_eq!(problems(good.clone()), 0);
    for (field, value) in [
        ("status", json!("maybe")),
        ("count", json!(-1)),
        ("rejected", json!([{"index": 1}])),
        ("token", Value::Null),
    ] {
        let mut bad = good.clone();
        bad[field] = value;
        assert!(problems(bad) > 0, "{field}");
    }
}
