//! Sampling: out of many similar events only some are stored, weighted to represent all of them.

use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_protocol::time::MINUTE_MS;

use crate::http::harness::{TestNode, answer};

const EVENTS: u32 = 5_000;

fn moves() -> String {
    (0..EVENTS)
        .map(|n| {
            format!(
                "{{\"event\":\"move\",\"event_id\":\"{n}\",\"user_id\":\"u{}\",\"value\":2}}\n",
                n % 1_000
            )
        })
        .collect()
}

async fn ask(node: &TestNode, metric: &str) -> (Value, f64) {
    let got =
        node.get(&format!("/v1/query?metric={metric}&range=1h&agg=count,events,sum,users")).await;
    assert!(got.is_ok(), "{got:?}");
    (
        got.body["data"][0]["values"].clone(),
        got.body["receipt"]["sampled"].as_f64().expect("a share"),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn counts_and_sums_stand_for_all_and_a_resend_is_decided_alike() {
    let node = TestNode::start().await;
    node.set(json!({"sampling.events": "{ move = 0.1 }"})).await;
    let first = node.post_ndjson(moves()).await;
    let (status, kept, ..) = first.counts();
    let left_out = first.body["left_out"].as_u64().expect("most of them");
    assert_eq!((status, kept + left_out), (200, u64::from(EVENTS)));
    assert!((400..600).contains(&kept), "{kept}");
    let again = node.post_ndjson(moves()).await;
    assert_eq!(
        (again.counts(), again.body["left_out"].as_u64()),
        ((200, 0, kept, 0), Some(left_out))
    );

    assert!(node.post_json("/v1/events", &json!({"event": "purchase", "value": 7})).await.is_ok());
    let (values, sampled) = ask(&node, "move").await;
    assert_eq!(
        (&values["count"], &values["events"], &values["sum"]),
        (&json!(10 * kept), &json!(kept), &json!(20 * kept))
    );
    assert!((sampled - 0.1).abs() < 1e-9, "{sampled}");
    assert_eq!(
        ask(&node, "purchase").await,
        (json!({"count": 1, "events": 1, "sum": 7, "users": 0}), 1.0)
    );
    // All events are stored from now on, and answers still state what was left out before.
    node.set(json!({"sampling.events": "{ move = 1 }"})).await;
    assert!(node.post_json("/v1/events", &json!({"event": "move"})).await.is_ok());
    let (values, sampled) = ask(&node, "move").await;
    assert!(
        values["count"] == json!(10 * kept + 1) && sampled > 0.1 && sampled < 0.2,
        "{values} {sampled}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn visitors_with_a_placeholder_for_a_user_are_not_sampled_as_one() {
    let node = TestNode::start().await;
    node.set(json!({"sampling.people": "{ move = 0.5 }"})).await;
    let event =
        |n| json!({"event": "move", "user_id": "undefined", "anonymous_id": format!("a{n}")});
    let events = Value::from_iter((0..1_000).map(event));
    let (_, kept, ..) = node.post_json("/v1/events", &events).await.counts();
    assert!((400..600).contains(&kept), "{kept}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_comparison_and_its_sheet_tell_the_lower_share() {
    let node = TestNode::start().await;
    let before_ms = node.machine.clock.wall_ms() - 90 * MINUTE_MS;
    for (share, event) in
        [(0.1, json!({"event": "move", "timestamp": before_ms})), (1.0, json!({"event": "move"}))]
    {
        node.set(json!({"sampling.events": format!("{{ move = {share} }}")})).await;
        assert!(node.post_json("/v1/events", &json!(vec![event; 1_000])).await.is_ok());
    }
    let sheet = node.get("/v1/query?metric=move&range=1h&compare=previous&format=sheet").await;
    let text = sheet.body.as_str().expect("a table");
    assert!(text.ends_with("\r\nSAMPLED: 10 % of the events were kept\r\n"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn by_people_each_one_is_kept_whole_or_not_at_all() {
    let node = TestNode::start().await;
    node.set(json!({"sampling.people": "{ move = 0.2 }"})).await;
    let (_, kept, ..) = node.post_ndjson(moves()).await.counts();
    let (values, _) = ask(&node, "move").await;
    assert_eq!(values["users"].as_u64().expect("exact"), kept / 5, "each has five events");
    assert!((150..250).contains(&(kept / 5)), "{kept}");
    let refused = node
        .put_json("/v1/settings", &json!({"set": {"sampling.events": "{ signup_started = 0.5 }"}}))
        .await;
    assert!(
        refused.status == 422 && refused.body["detail"].to_string().contains("never sampled"),
        "{refused:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_about_people_say_what_was_sampled_before_it_stopped() {
    let node = TestNode::start().await;
    node.set(json!({"sampling.events": "{ move = 0.1 }"})).await;
    assert!(node.post_ndjson(moves()).await.is_ok());
    assert!(node.post_json("/v1/events", &json!({"event": "buy", "user_id": "u1"})).await.is_ok());
    node.set(json!({"sampling.events": "{ move = 1, never_sent = 1 }"})).await;
    for (path, share) in [
        ("query?metric=move&agg=people", 0.1),
        ("funnel?steps=move,buy", 0.1),
        ("sessions?gap=30m", 0.1),
        ("paths?start=buy", 0.1),
        ("funnel?steps=buy,buy&order=strict", 0.1),
        ("funnel?steps=buy,buy", 1.0),
    ] {
        let got = node.get(&format!("/v1/{path}&range=1h")).await;
        assert_eq!(got.body["receipt"]["sampled"].as_f64(), Some(share), "{path}: {got:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_setting_is_reported_if_weights_are_too_small_to_show_sampling() {
    let node = TestNode::start().await;
    node.set(json!({"sampling.events": "{ move = 0.1 }"})).await;
    assert!(node.post_ndjson(moves().replace('}', r#","weight":0.05}"#)).await.is_ok());
    assert_eq!(ask(&node, "move").await.1, 0.1);
}

#[tokio::test(flavor = "multi_thread")]
async fn promql_says_what_was_sampled() {
    let node = TestNode::start().await;
    node.set(json!({"sampling.events": "{ move = 0.1 }"})).await;
    assert!(node.post_ndjson(moves()).await.is_ok());
    let got = node.get("/prometheus/api/v1/query?query=sum(increase(move[1h]))").await;
    assert!(got.body["infos"].to_string().contains("sampling kept 10 % of"), "{got:?}");
    assert!(got.body["warnings"].is_null(), "{got:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_link_to_a_dashboard_learns_the_setting_and_not_the_counted_share() {
    let node = TestNode::start().await;
    node.set(json!({"sampling.events": "{ move = 0.1 }"})).await;
    assert!(node.post_ndjson(moves()).await.is_ok());
    node.set(json!({"sampling.events": "{ move = 0.5 }"})).await;
    let query = json!({"metric": "move", "agg": ["people"]});
    let board = json!({"title": "Moves", "panels": [{"id": "a", "kind": "query", "query": query}]});
    assert!(node.put_json("/v1/dashboards/moves", &board).await.is_ok());
    let admin = node.post_json("/v1/keys", &json!({"scopes": ["admin"]})).await;
    let admin = admin.body["key"].as_str().expect("a key");
    let link = json!({"scopes": ["query"], "queries": ["dashboard:moves"]});
    let link = answer(node.request(Method::POST, "/v1/keys").bearer_auth(admin).json(&link)).await;
    for (key, share) in [(admin, 0.1), (link.body["key"].as_str().expect("a key"), 0.5)] {
        let asked = node.request(Method::GET, "/v1/query?metric=move&agg=people&range=1h&cache=on");
        let got = answer(asked.bearer_auth(key)).await;
        assert_eq!(got.body["receipt"]["sampled"].as_f64(), Some(share), "{got:?}");
    }
}
