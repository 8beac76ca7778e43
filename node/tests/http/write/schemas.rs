//! Event schemas are suggested from received events, reviewed, used for warnings and finally
//! enforced, without losing any event.

use reqwest::Method;
use serde_json::{Value, json};

use crate::http::harness::{Answer, TestNode, answer};

async fn buy(node: &TestNode, id: &str, properties: Value) -> Answer {
    node.post_json(
        "/v1/events",
        &json!({"event": "purchase", "event_id": id, "source": "ios", "properties": properties}),
    )
    .await
}

async fn set(node: &TestNode, schema: &Value) -> Answer {
    node.post_json("/v1/schemas", schema).await
}

/// Returns the version of the newest schema, and how many events were checked against it and did
/// not match.
async fn newest(node: &TestNode) -> (Value, Value) {
    let got = node.get("/v1/schemas").await;
    assert!(got.is_ok(), "{got:?}");
    let held = &got.body["data"][0]["schemas"][0];
    (held["schema"]["version"].clone(), held["found"].clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schema_comes_from_traffic_and_what_it_refuses_counts_once_it_is_mended() {
    let mut node = TestNode::start().await;
    assert_eq!(
        buy(&node, "1", json!({"amount": 3, "coupon": null})).await.counts(),
        (200, 1, 0, 0)
    );
    assert_eq!(
        node.get("/v1/schemas").await.body["data"],
        json!([{"event": "purchase", "schemas": [], "samples": 1}])
    );
    let mut schema = node.get("/v1/schemas/purchase/suggest").await.body["schema"].clone();
    assert_eq!(
        (&schema["mode"], &schema["properties"]),
        (&json!("observe"), &json!({"amount": {"type": "number"}}))
    );
    let made = set(&node, &schema).await;
    assert_eq!(
        (&made.body["schema"]["version"], &made.body["trial"]["checked"]),
        (&json!("1.0.0"), &json!(1)),
        "{made:?}"
    );

    let observed = buy(&node, "2", json!({"amount": "3"})).await;
    assert!(
        observed.counts() == (200, 1, 0, 0) && observed.body["warnings"].is_null(),
        "{observed:?}"
    );
    let (version, found) = newest(&node).await;
    assert_eq!(
        (version, &found["checked"], &found["differing"]),
        (json!("1.0.0"), &json!(1), &json!(1))
    );
    let difference = &found["differences"][0];
    assert_eq!(
        (&difference["field"], &difference["code"], &difference["sources"]),
        (&json!("amount"), &json!("type"), &json!(["ios"]))
    );

    schema["mode"] = json!("warn");
    assert!(set(&node, &schema).await.is_ok());
    let warned = buy(&node, "3", json!({"amount": "3"})).await;
    let warning = &warned.body["warnings"][0];
    assert_eq!(
        (warned.counts(), &warning["index"], &warning["field"]),
        ((200, 1, 0, 0), &json!(0), &json!("amount")),
        "{warned:?}"
    );

    schema["mode"] = json!("enforce");
    assert!(set(&node, &schema).await.is_ok());
    node.restart_with(|_| {}).await;
    let refused = buy(&node, "4", json!({"amount": "3"})).await;
    assert_eq!(
        (refused.counts(), &refused.body["rejected"][0]["code"]),
        ((422, 0, 0, 1), &json!("schema_mismatch")),
        "{refused:?}"
    );
    assert_eq!(
        node.post_json("/v1/events", &json!({"source": "ios"})).await.counts(),
        (422, 0, 0, 1)
    );
    let retry = async |node: &TestNode| {
        let done = node.post_json("/v1/dead-letters/retry", &json!({"event": "purchase"})).await;
        ["retried", "accepted", "still_rejected"]
            .map(|name| done.body[name].as_u64().unwrap_or_else(|| panic!("{done:?}")))
    };
    assert_eq!(retry(&node).await, [1, 0, 1], "as long as the schema is as it was");
    schema["properties"]["amount"]["type"] = json!(["number", "string"]);
    schema["version"] = json!("1.1.0");
    assert!(set(&node, &schema).await.is_ok());
    assert_eq!(retry(&node).await, [1, 1, 0]);
    assert_eq!(retry(&node).await, [0, 0, 0]);
    assert_eq!(
        buy(&node, "4", json!({"amount": "3"})).await.counts(),
        (200, 0, 1, 0),
        "the sender's own resend"
    );
    assert_eq!(node.get("/v1/dead-letters").await.body["total"], 1);
    assert_eq!(
        node.get("/v1/query?metric=purchase&range=1h").await.body["data"][0]["values"]["count"],
        4
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn what_breaks_a_schema_needs_another_first_number_and_older_senders_go_on() {
    let node = TestNode::start().await;
    let schema = |version: &str, required: Value| {
        json!({
            "event": "purchase", "version": version, "mode": "enforce", "required": required
        })
    };
    assert!(set(&node, &schema("1.0.0", json!(["amount"]))).await.is_ok());
    assert_eq!(buy(&node, "0", json!({"amount": 1})).await.counts(), (200, 1, 0, 0));
    let both = json!(["amount", "plan"]);
    for path in ["/v1/schemas", "/v1/schemas?dry_run=true"] {
        let refused = node.post_json(path, &schema("1.1.0", both.clone())).await;
        assert_eq!(refused.problem(), (422, "bad_parameter"));
        assert!(
            refused.body["detail"]
                .as_str()
                .is_some_and(|said| said.contains("`plan` is required") && said.contains("2.0.0")),
            "{refused:?}"
        );
    }
    let tried = node.post_json("/v1/schemas?dry_run=true", &schema("2.0.0", both.clone())).await;
    assert!(tried.is_ok() && newest(&node).await.0 == "1.0.0", "{tried:?}");
    assert_eq!(
        (&tried.body["trial"]["checked"], &tried.body["older"]),
        (&json!(0), &json!(1)),
        "who sent it goes on"
    );
    assert!(set(&node, &schema("2.0.0", both)).await.is_ok());

    assert_eq!(
        buy(&node, "1", json!({"amount": 1})).await.counts(),
        (200, 1, 0, 0),
        "an app that was never updated"
    );
    let named =
        |version: &str| json!({"event": "purchase", "schema_version": version, "amount": 1});
    assert_eq!(node.post_json("/v1/events", &named("1.0.0")).await.counts(), (200, 1, 0, 0));
    assert_eq!(node.post_json("/v1/events", &named("2.0.0")).await.counts(), (422, 0, 0, 1));
    assert!(answer(node.request(Method::DELETE, "/v1/schemas/purchase")).await.is_ok());
    assert_eq!(node.post_json("/v1/events", &named("2.0.0")).await.counts(), (200, 1, 0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn findings_do_not_keep_a_text_that_a_pattern_refused() {
    let node = TestNode::start().await;
    let properties = json!({"email": {"type": "string", "pattern": "@example.org$"}});
    let schema = json!({"event": "purchase", "mode": "warn", "properties": properties});
    assert!(set(&node, &schema).await.is_ok());
    let warned = buy(&node, "1", json!({"email": "ada@example.com"})).await;
    assert!(warned.body["warnings"].to_string().contains("ada@"), "the sender may know");
    let (_, found) = newest(&node).await;
    assert_eq!(found["differences"][0]["detail"], "`email` does not match its pattern");
}
