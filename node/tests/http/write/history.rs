//! Events from the past are counted on their own day. The response reports events that have no
//! time, and events that are too old for duplicate detection.

use serde_json::json;
use tallymesh_node::config::units::Period;

use crate::http::harness::TestNode;

#[tokio::test(flavor = "multi_thread")]
async fn a_time_under_a_clear_name_is_read_and_a_missing_one_is_told() {
    let node = TestNode::start().await;
    let day = tallymesh_protocol::time::rfc3339(node.machine.clock.wall_ms() - 20 * 86_400_000);
    let got = node.post_json(
        "/v1/events",
        &json!([{"event": "a", "@timestamp": day}, {"event": "a", "time": day}, {"event": "a"}])
    ).await;
    assert_eq!((got.counts(), &got.body["without_time"]), ((200, 3, 0, 0), &json!(2)));
    assert_eq!(node.metric("tallymesh_events_without_time_total").await, 2.0);
    let today = node.get("/v1/query?metric=a&range=1d").await;
    assert_eq!(today.body["data"][0]["values"]["count"], 2);
    let all = node.get("/v1/query?metric=a&range=30d").await;
    assert_eq!(all.body["data"][0]["values"]["count"], 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn events_older_than_ids_are_remembered_are_told_when_they_count() {
    let node = TestNode::start_with(|c| c.dedup.horizon = Period::minutes(1)).await;
    let old = node.machine.clock.wall_ms() - 120_000;
    let batch =
        json!([{"event": "a", "event_id": "1", "timestamp": old}, {"event": "a", "event_id": "2"}]);
    let got = node.post_json("/v1/events", &batch).await;
    assert_eq!((got.counts(), &got.body["beyond_horizon"]), ((200, 2, 0, 0), &json!(1)));
    let again = node.post_json("/v1/events", &batch).await;
    assert_eq!(
        (again.counts(), again.body.get("beyond_horizon")),
        ((200, 0, 2, 0), None),
        "both are still known"
    );
}
