//! Rejected events can be inspected and sent again.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::ByteSize;
use tallymesh_protocol::time::{DAY_MS, HOUR_MS};

use crate::http::admin::fleet::fleet_with;
use crate::http::harness::{TestNode, run_command};

fn in_two_hours(node: &TestNode) -> String {
    tallymesh_protocol::time::rfc3339(node.machine.clock.wall_ms() + 2 * 3_600_000)
}

async fn letters(node: &TestNode, query: &str) -> Value {
    let got = node.get(&format!("/v1/dead-letters{query}")).await;
    assert!(got.is_ok(), "{got:?}");
    got.body
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_events_are_listed_with_reason_and_bytes_newest_first() {
    let node = TestNode::start().await;
    node.post_ndjson("{\"event\":\"a\"}\n{\"source\":\"web\"}\nnot json <b>\n").await;
    let page = letters(&node, "").await;
    assert_eq!((&page["total"], &page["cursor"]), (&json!(2), &Value::Null));
    let [newest, oldest] = page["data"].as_array().expect("list").as_slice() else {
        panic!("{page}")
    };
    assert_eq!(
        (&newest["code"], &newest["index"], &newest["raw"]),
        (&json!("bad_json"), &json!(2), &json!("not json <b>"))
    );
    assert_eq!(
        (&oldest["code"], &oldest["field"], &oldest["raw"]),
        (&json!("missing_field"), &json!("event"), &json!("{\"source\":\"web\"}"))
    );

    let first = letters(&node, "?limit=1").await;
    let cursor = first["cursor"].as_str().expect("another page");
    assert_eq!(letters(&node, &format!("?limit=1&cursor={cursor}")).await["data"][0], *oldest);
}

#[tokio::test(flavor = "multi_thread")]
async fn letters_that_pass_now_are_counted_once_and_leave_the_store() {
    let node = TestNode::start().await;
    let time = in_two_hours(&node);
    let batch = json!([
        {"event": "a", "event_id": "one", "timestamp": time},
        {"event": "a", "timestamp": time},
        {"source": "web"}
    ]);
    assert_eq!(node.post_json("/v1/events", &batch).await.counts(), (422, 0, 0, 3));
    let retry = async |node: &TestNode, body: Value| {
        let got = node.post_json("/v1/dead-letters/retry", &body).await;
        assert!(got.is_ok(), "{got:?}");
        ["retried", "accepted", "duplicates", "still_rejected", "not_retryable"]
            .map(|name| got.body[name].as_u64().expect(name))
    };
    assert_eq!(retry(&node, json!({})).await, [3, 0, 0, 3, 0]);
    node.set(json!({"ingest.future_tolerance": "3h"})).await;
    let newest = letters(&node, "?limit=1").await["data"][0]["id"].clone();
    assert_eq!(retry(&node, json!({"ids": [newest, "99999"]})).await, [1, 0, 0, 1, 0]);
    assert_eq!(retry(&node, json!({})).await, [3, 2, 0, 1, 0]);
    assert_eq!(retry(&node, json!({})).await, [1, 0, 0, 1, 0]);
    // The sender itself resends an event that a retry has already counted.
    assert_eq!(node.post_json("/v1/events", &batch[0]).await.counts(), (200, 0, 1, 0));
    assert_eq!(letters(&node, "").await["total"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn letters_without_ids_are_different_events_however_they_are_sent_again() {
    let node = TestNode::start().await;
    let time = in_two_hours(&node);
    let same = json!({"event": "a", "timestamp": time});
    assert_eq!(
        node.post_json("/v1/events", &json!([same, same, same])).await.counts(),
        (422, 0, 0, 3)
    );
    node.set(json!({"ingest.future_tolerance": "3h"})).await;
    let ids: Vec<Value> = letters(&node, "").await["data"]
        .as_array()
        .expect("list")
        .iter()
        .map(|l| l["id"].clone())
        .collect();
    for id in &ids {
        let got = node.post_json("/v1/dead-letters/retry", &json!({"ids": [id, id]})).await;
        // An event that is named twice in one retry counts once.
        assert_eq!(
            (&got.body["accepted"], &got.body["duplicates"]),
            (&json!(1), &json!(1)),
            "{got:?}"
        );
    }
    assert_eq!(letters(&node, "").await["total"], 0);
    assert_eq!(node.metric("tallymesh_shard_events_total").await, 3.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_letter_of_a_client_with_a_wrong_clock_counts_when_its_event_happened() {
    let node = TestNode::start().await;
    let sent_at = node.machine.clock.wall_ms() + DAY_MS;
    let event = json!({"event": "a", "timestamp": sent_at + 2 * HOUR_MS});
    assert_eq!(
        node.post_json(&format!("/v1/events?sent_at={sent_at}"), &event).await.counts(),
        (422, 0, 0, 1)
    );
    node.set(json!({"ingest.future_tolerance": "3h"})).await;
    let got = node.post_json("/v1/dead-letters/retry", &json!({})).await;
    assert_eq!(
        (&got.body["accepted"], &got.body["still_rejected"]),
        (&json!(1), &json!(0)),
        "{got:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_letter_that_was_cut_says_so_and_is_not_sent_again() {
    let node = TestNode::start_with(|c| c.dead_letters.event_bytes_max = ByteSize(300)).await;
    let long = format!("{{\"source\":\"{}\"}}\n", "x".repeat(900));
    assert_eq!(node.post_ndjson(long).await.counts(), (422, 0, 0, 1));
    let letter = letters(&node, "").await["data"][0].clone();
    assert_eq!(
        (&letter["truncated"], letter["raw"].as_str().expect("text").len()),
        (&json!(true), 300)
    );
    let got = node.post_json("/v1/dead-letters/retry", &json!({})).await;
    assert_eq!((&got.body["not_retryable"], &got.body["accepted"]), (&json!(1), &json!(0)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_by_name_tells_of_the_letters_that_were_cut() {
    let node = TestNode::start_with(|c| c.dead_letters.event_bytes_max = ByteSize(300)).await;
    let long = |name| format!(r#"{{"event":"{name}","timestamp":"{}"}}"#, "x".repeat(900));
    assert_eq!(node.post_ndjson(long("a") + "\n" + &long("b")).await.counts(), (422, 0, 0, 2));
    let got = node.post_json("/v1/dead-letters/retry", &json!({"event": "a"})).await;
    assert_eq!(got.body["not_retryable"], 1, "{got:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn letters_can_be_limited_to_the_reason() {
    let node = TestNode::start_with(|c| c.dead_letters.event_bytes_max = ByteSize(0)).await;
    assert_eq!(node.post_ndjson(r#"{"user_id":"ada"}"#).await.counts(), (422, 0, 0, 1));
    let letter = letters(&node, "").await["data"][0].take();
    assert_eq!((&letter["truncated"], &letter["raw"]), (&json!(true), &json!("")));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_store_never_costs_good_events() {
    let node = TestNode::start().await;
    node.node().app().dead_letters.close();
    let got = node.post_ndjson("{\"event\":\"a\"}\n{}\n").await;
    assert_eq!(got.counts(), (200, 1, 0, 1));
    assert_eq!(got.body["dead_letters"], "lost");
    assert_eq!(node.metric("tallymesh_dead_letters_not_stored_total").await, 1.0);
    assert_eq!(node.get("/v1/dead-letters").await.problem(), (503, "storage_failed"));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_lists_and_retries_the_rejected_events_of_all() {
    let mut nodes = fleet_with(|_| Machine::this_one(), |_, _| {}).await;
    // More than one request for ids takes.
    const EACH: usize = 30;
    for (at, node) in nodes.iter().enumerate() {
        let event = json!({"event": format!("n{}", at + 1), "timestamp": in_two_hours(node)});
        assert_eq!(node.post_json("/v1/events", &json!(vec![event; EACH])).await.counts().3, EACH);
    }
    // As through a load balancer.
    let (mut ids, mut query) = (Vec::new(), "?limit=7".to_owned());
    for node in nodes.iter().cycle() {
        let page = letters(node, &query).await;
        assert_eq!(page["total"], 3 * EACH, "{page}");
        let data = page["data"].as_array().expect("a list");
        ids.extend(data.iter().filter_map(|letter| letter["id"].as_str().map(str::to_owned)));
        let Some(cursor) = page["cursor"].as_str() else { break };
        query = format!("?limit=7&cursor={cursor}");
    }
    let newest_first =
        (1..=3).rev().flat_map(|node| [format!("n{node}:")].into_iter().cycle().take(EACH));
    assert!(ids.iter().zip(newest_first).all(|(id, node)| id.starts_with(&node)), "{ids:?}");
    assert_eq!((ids.len(), BTreeSet::from_iter(&ids).len()), (3 * EACH, 3 * EACH));

    nodes[0].set(json!({"ingest.future_tolerance": "3h"})).await;
    let retry = "/v1/dead-letters/retry";
    assert_eq!(nodes[0].post_json(retry, &json!({"ids": [1]})).await.problem().0, 422);
    let of_third = json!({"ids": ids[..EACH]});
    assert_eq!(nodes[0].post_json(retry, &of_third).await.body["accepted"], EACH);
    let left = letters(&nodes[2], "").await;
    assert!(left["total"] == 2 * EACH && !left["data"].to_string().contains("n3"), "{left}");

    nodes[1].stop().await;
    let (code, said) = run_command(&["dead-letters", "retry"], &nodes[2].url("")).await;
    assert!(code == 1 && said.contains("from n2,"), "{said}");
    let of_second = json!({"ids": [ids[EACH]]});
    assert_eq!(nodes[0].post_json(retry, &of_second).await.body["unreached"], json!(["n2"]));
    let left = letters(&nodes[0], "").await;
    assert_eq!((&left["total"], &left["unreached"]), (&json!(0), &json!(["n2"])));
}
