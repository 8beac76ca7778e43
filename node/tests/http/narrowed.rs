//! Checks on every route what a restricted key gets to see. A route that is missing in [`asked`]
//! must refuse such a key. For a new route that accepts one, add its requests there; the answers
//! must then contain nothing outside the key's restriction.

use std::collections::BTreeSet;

use reqwest::Method;
use serde_json::{Map, Value, json};

use super::harness::{TestNode, answer, in_time};

/// A marker contained in every name that restricted keys must not see.
const NAME: &str = "zebra";
/// A source that restricted keys must not see.
const SOURCE: &str = "okapi";
/// Weight of each of the two events from the hidden source.
const WEIGHT: u64 = 864_209;

/// Public routes, with the same answer for everyone.
const OPEN: [&str; 8] = [
    "/",
    "/docs",
    "/openapi.json",
    "/live",
    "/ready",
    "/health",
    "/prometheus/",
    "/prometheus/-/{state}",
];

const QUESTIONS: [&str; 15] = [
    "metric=*&range=1h&cache=on",
    "metric=*&range=1h&group_by=event&top=1",
    "metric=*&range=1h&group_by=country_code",
    "metric=open&range=1h",
    "metric=open&range=1h&group_by=source&step=5m",
    "metric=open&range=1h&filter=source:web",
    "metric=open&range=1h&filter=source:web&group_by=country_code",
    "metric=open&range=1h&filter=source:web&group_by=shade",
    "metric=open&range=1h&filter=source:okapi",
    "metric=open&range=1h&compare=day&running=total&step=5m",
    "metric=open&range=1h&agg=users&exact=1",
    "metric=open&range=1h&format=csv",
    // Another metric has this dimension.
    "metric=open&range=1h&group_by=plan",
    "metric=zebr_view&range=1h",
    "formula=1*open&range=1h",
];

const EXPRESSIONS: [&str; 4] = [
    "sum(increase(open[1h]))",
    "sum(increase(open{source=\"web\"}[1h]))",
    "sum(increase(zebr_view[1h]))",
    "increase({__name__=\"*\"}[1h])",
];

fn encoded(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}

/// Returns the requests to send to a route that a restricted key may use: URLs, with bodies where
/// the route takes one.
fn asked(method: &str, path: &str, now_s: i64) -> Option<Vec<(String, Option<Value>)>> {
    let of = |queries: Vec<String>| {
        Some(queries.into_iter().map(|query| (format!("{path}?{query}"), None)).collect())
    };
    let with = |queries: &[&str]| of(queries.iter().map(|query| (*query).to_owned()).collect());
    let at = |addresses: &[&str]| {
        Some(addresses.iter().map(|address| ((*address).to_owned(), None)).collect())
    };
    match (method, path) {
        ("GET", "/v1/query") => with(&QUESTIONS),
        ("POST", "/v1/query") => {
            let parsed = |question: &&str| -> Value {
                let pairs = question.split('&').filter_map(|pair| pair.split_once('='));
                pairs
                    .map(|(name, value)| (name.to_owned(), json!(value)))
                    .collect::<Map<_, _>>()
                    .into()
            };
            Some(vec![(
                path.to_owned(),
                Some(json!({"queries": QUESTIONS.iter().map(parsed).collect::<Vec<_>>()})),
            )])
        }
        ("GET", "/v1/live") => {
            let named = "named=error_rate%3Frange%3D1h".to_owned();
            of(QUESTIONS
                .iter()
                .map(|question| format!("query={}", encoded(question)))
                .chain([named])
                .collect())
        }
        // It takes the same queries as `/v1/live`.
        ("GET", "/v1/ws") => with(&[""]),
        ("GET", "/v1/named" | "/v1/named/openapi.json") => with(&[""]),
        ("GET", "/v1/named/{query}") => at(&[
            "/v1/named/error_rate",
            "/v1/named/active_users",
            "/v1/named/signup_funnel",
            "/v1/named/top_features",
            "/v1/named/zebr_daily",
            "/v1/named/daily",
        ]),
        ("GET", "/api/metrics/daily") => with(&["", "source=okapi"]),
        ("GET", "/metrics") => with(&[
            "",
            "name=*&range=1h",
            "name=opens&range=1h&group_by=source",
            "name=zebr_view&range=1h&plan=a",
        ]),
        ("GET", "/v1/dashboards/{name}") => at(&[
            "/v1/dashboards/shared",
            "/v1/dashboards/zebra_board",
            "/v1/dashboards/zebr_board",
        ]),
        ("GET", "/v1/whoami") => with(&[""]),
        (_, "/prometheus/api/v1/query") => {
            of(EXPRESSIONS.iter().map(|text| format!("query={}", encoded(text))).collect())
        }
        (_, "/prometheus/api/v1/query_range") => {
            let range = format!("start={}&end={now_s}&step=300", now_s - 1_200);
            of(EXPRESSIONS.iter().map(|text| format!("query={}&{range}", encoded(text))).collect())
        }
        (_, "/prometheus/api/v1/{what}") => at(&[
            "/prometheus/api/v1/rules",
            "/prometheus/api/v1/alerts",
            "/prometheus/api/v1/format_query?query=open",
        ]),
        ("GET", "/prometheus/api/v1/status/buildinfo") => with(&[""]),
        ("GET", _) if OPEN.contains(&path) => at(&[&path.replace("{state}", "ready")]),
        _ => None,
    }
}

/// The answer with its headers; for a stream, only the first event.
async fn said(
    node: &TestNode,
    key: &str,
    method: &Method,
    (address, body): &(String, Option<Value>),
) -> String {
    let request = node.request(method.clone(), address).bearer_auth(key);
    let request = if let Some(body) = body { request.json(body) } else { request };
    let mut response = in_time(address, request.send()).await.expect("answered");
    let mut text: String = ["tallymesh-receipt", "tallymesh-cursor"]
        .iter()
        .filter_map(|name| response.headers().get(*name)?.to_str().ok())
        .collect();
    let is_stream = address.starts_with("/v1/live?") && response.status() == 200;
    while !(is_stream
        && text.ends_with("\n\n")
        && ["event: snapshot", "event: problem"].iter().any(|word| text.contains(word)))
    {
        let Some(chunk) = in_time(address, response.chunk()).await.expect("whole") else { break };
        text.push_str(&String::from_utf8_lossy(&chunk));
    }
    text
}

/// Whether a number in the text includes events from the other source.
fn counts_others(text: &str) -> bool {
    let mut numbers =
        text.split(|c: char| !c.is_ascii_digit()).filter_map(|digits| digits.parse::<u64>().ok());
    numbers.any(|number| (1..=2).contains(&(number / WEIGHT)) && number % WEIGHT <= 3)
}

async fn made(node: &TestNode, admin: Option<&str>, body: Value) -> String {
    let request = node.request(Method::POST, "/v1/keys").json(&body);
    let made =
        answer(if let Some(admin) = admin { request.bearer_auth(admin) } else { request }).await;
    made.body["key"].as_str().unwrap_or_else(|| panic!("{made:?}")).to_owned()
}

/// Creates events of two sources, and everything that an admin can define for them. The name of the
/// key contains the secret text.
async fn filled(node: &TestNode, at_ms: i64) -> String {
    let admin = made(node, None, json!({"scopes": ["admin"], "name": NAME})).await;
    let view = json!({"event": "open", "source": "web", "country": "GB", "timestamp": at_ms});
    let other = |name: &str| {
        json!({
            "event": name, "source": SOURCE, "weight": WEIGHT, "zebra_tint": "x", "timestamp": at_ms
        })
    };
    let of_web = |rest: Value| {
        let mut query = json!({"metric": "open", "filter": ["source:web"]});
        query.as_object_mut().expect("fields").extend(rest.as_object().expect("fields").clone());
        query
    };
    let panels = json!([
        {"id": "a", "kind": "query", "query": of_web(json!({}))},
        {"id": "b", "kind": "query", "query": of_web(json!({"group_by": ["shade"]}))},
        {"id": "c", "kind": "promql", "promql": EXPRESSIONS[1]},
        {"id": "d", "kind": "promql", "promql": EXPRESSIONS[2]},
        {"id": "e", "kind": "sql", "sql": "select 'zebra'"},
    ]);
    let variables = json!([{"label": "Country", "dimension": "country_code"}]);
    for (method, path, body) in [
        (
            Method::POST,
            "/v1/definitions",
            json!({"name": "zebra_opens", "event": ["open"], "dimensions": ["plan"]}),
        ),
        (Method::POST, "/v1/events", json!([view, view, view, other("open"), other("zebra_view")])),
        (
            Method::PUT,
            "/v1/alerts/zebra_rule",
            json!({"query": {"metric": "open"}, "when": "> 1000000"}),
        ),
        (
            Method::PUT,
            "/v1/dashboards/shared",
            json!({"title": "Shared", "panels": panels, "variables": variables}),
        ),
        (Method::PUT, "/v1/named/zebra_daily", json!({"sql": "select 1"})),
        (Method::PUT, "/v1/named/daily", json!({"sql": "-- parameter zebra: text\nselect $zebra"})),
        (Method::PUT, "/v1/dashboards/zebra_board", json!({"title": "Other", "panels": []})),
    ] {
        let done = answer(node.request(method, path).bearer_auth(&admin).json(&body)).await;
        assert!(done.is_ok(), "{path}: {done:?}");
    }
    admin
}

#[tokio::test(flavor = "multi_thread")]
async fn no_route_tells_a_key_more_than_it_is_narrowed_to() {
    let node = TestNode::start().await;
    let now_ms = node.node().app().now_ms();
    let admin = filled(&node, now_ms - 600_000).await;
    let link = json!({"scopes": ["query"], "queries": ["dashboard:shared"]});
    // Each key, with whether it may see the other source.
    let keys = [
        ("filter", json!({"scopes": ["query"], "filter": ["source:web"]}), false),
        ("metrics", json!({"scopes": ["query"], "metrics": ["open"]}), true),
        ("link", link.clone(), false),
        (
            "filtered link",
            json!({"scopes": ["query"], "queries": link["queries"], "filter": ["source:web"]}),
            false,
        ),
    ];
    let mut narrowed = Vec::new();
    for (what, body, sees_source) in keys {
        narrowed.push((what, made(&node, Some(&admin), body).await, sees_source));
    }

    let document = node.get("/openapi.json").await.body;
    let mut told_to_admin = BTreeSet::new();
    for (path, methods) in document["paths"].as_object().expect("paths") {
        for method in
            methods.as_object().expect("methods").keys().map(|method| method.to_uppercase())
        {
            let route = format!("{method} {path}");
            let method: Method = method.parse().expect("a method");
            let address: Vec<&str> = path
                .split('/')
                .map(|part| if part.starts_with('{') { "x" } else { part })
                .collect();
            let address = address.join("/");
            let stranger = answer(node.request(method.clone(), &address)).await;
            assert_eq!(
                stranger.status != 401,
                OPEN.contains(&path.as_str()),
                "{route} without a key: {stranger:?}"
            );
            let Some(requests) = asked(method.as_str(), path, now_ms / 1_000) else {
                for (what, key, _) in &narrowed {
                    let refused =
                        answer(node.request(method.clone(), &address).bearer_auth(key)).await;
                    assert_eq!(
                        refused.problem(),
                        (403, "forbidden"),
                        "{route} lets a key in ({what}): say in `asked` what it may be asked"
                    );
                }
                continue;
            };
            for request in &requests {
                for (what, key, sees_source) in &narrowed {
                    let text = said(&node, key, &method, request).await;
                    let is_told = text.contains(NAME)
                        || (!sees_source && (text.contains(SOURCE) || counts_others(&text)));
                    assert!(!is_told, "{route} tells a key ({what}), asked {request:?}: {text}");
                }
                let text = said(&node, &admin, &method, request).await;
                if text.contains(NAME) || counts_others(&text) {
                    told_to_admin.insert(route.clone());
                }
            }
        }
    }
    // The admin must see secret data on these routes. Otherwise the requests above would prove
    // nothing.
    let told = [
        "GET /api/metrics/daily",
        "GET /metrics",
        "GET /prometheus/api/v1/query",
        "GET /prometheus/api/v1/query_range",
        "GET /prometheus/api/v1/{what}",
        "GET /v1/dashboards/{name}",
        "GET /v1/live",
        "GET /v1/named",
        "GET /v1/named/openapi.json",
        "GET /v1/named/{query}",
        "GET /v1/query",
        "POST /prometheus/api/v1/query",
        "POST /prometheus/api/v1/query_range",
        "POST /prometheus/api/v1/{what}",
        "POST /v1/query",
    ];
    assert_eq!(told_to_admin.iter().map(String::as_str).collect::<Vec<_>>(), told);
}

/// The hint comes from raw events, which such a key may not read. The answer that it gets instead
/// must not reach other callers through the cache.
#[tokio::test(flavor = "multi_thread")]
async fn a_restricted_key_gets_no_hint_about_properties_of_events() {
    let node = TestNode::start().await;
    node.post_json("/v1/events", &json!({"event": "open", "properties": {"country": "US"}})).await;
    let admin = made(&node, None, json!({"scopes": ["admin"]})).await;
    let key = made(&node, Some(&admin), json!({"scopes": ["query"], "metrics": ["open"]})).await;
    let path = "/v1/query?metric=open&range=1h&group_by=country&cache=on";
    for (key, status) in [(&key, 200), (&admin, 422), (&key, 200)] {
        let got = answer(node.request(Method::GET, path).bearer_auth(key)).await;
        assert_eq!(got.status, status, "{got:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_with_a_filter_watches_top_features_only_from_a_metric() {
    let node = TestNode::start().await;
    let features =
        json!({"name": "uses", "event": ["feature_used"], "dimensions": ["feature", "source"]});
    assert!(node.post_json("/v1/definitions", &features).await.is_ok());
    let admin = made(&node, None, json!({"scopes": ["admin"]})).await;
    for (filter, status) in [("source:web", 200), ("country_code:GB", 422)] {
        let key = made(&node, Some(&admin), json!({"scopes": ["query"], "filter": [filter]})).await;
        let stream = node.request(Method::GET, "/v1/live?named=top_features").bearer_auth(key);
        assert_eq!(stream.send().await.expect("answers").status(), status, "{filter}");
    }
}
