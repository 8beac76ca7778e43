//! An event name that is counted by several shards: answers, duplicates and the list of metrics are
//! the same as with one shard.

use serde_json::{Value, json};
use tallymesh_storage::clock::{Clock, SystemClock};

use crate::http::harness::TestNode;

const EVENTS: u64 = 2_000;

fn views(at_ms: i64) -> String {
    (0..EVENTS)
        .map(|n| {
            format!(
                "{{\"event\":\"view\",\"event_id\":\"{n}\",\"timestamp\":{at_ms},\"user_id\":\"\
                 u{}\",\"value\":{n}}}\n",
                n % 700
            )
        })
        .collect()
}

fn events_of_shards(cluster: &Value) -> Vec<u64> {
    cluster["shards"]
        .as_array()
        .expect("shards")
        .iter()
        .map(|shard| shard["events"].as_u64().expect("events"))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hot_name_is_counted_by_several_shards_and_answered_as_one() {
    let node =
        TestNode::start_with(|config| config.hot_events.shards = [("view".to_owned(), 4)].into())
            .await;
    let at_ms = SystemClock::new().wall_ms();
    assert_eq!(node.post_ndjson(views(at_ms)).await.counts().1, EVENTS);
    assert_eq!(node.post_ndjson(views(at_ms)).await.counts(), (200, 0, EVENTS, 0));
    let cluster = node.get("/v1/cluster").await.body;
    let shards = events_of_shards(&cluster);
    assert!(shards.iter().all(|events| events.abs_diff(EVENTS / 4) < EVENTS / 16), "{shards:?}");
    assert_eq!(cluster["hot_events"], json!([{"event": "view", "shards": 4, "from": null}]));

    let got = node
        .get("/v1/query?metric=view&range=2h&agg=count,sum,min,max,users,last&group_by=source")
        .await;
    let rows = got.body["data"].as_array().expect("rows");
    assert_eq!(rows.len(), 1, "{got:?}");
    let of = |name: &str| rows[0]["values"][name].as_f64().expect("a number") as u64;
    assert_eq!(
        [of("count"), of("sum"), of("min"), of("max"), of("users")],
        [EVENTS, EVENTS * (EVENTS - 1) / 2, 0, EVENTS - 1, 700],
        "{got:?}"
    );
    let metrics = node.get("/v1/metrics").await.body;
    let view = metrics["metrics"]
        .as_array()
        .expect("metrics")
        .iter()
        .find(|metric| metric["name"] == "view")
        .expect("counted")
        .clone();
    assert_eq!(view["cardinality"], 1, "one key, whoever counts it: {view}");
    let mut found =
        node.get("/v1/events?metric=view&range=2h&limit=100&filter=user_id:u77").await.body;
    assert_eq!(found["data"].as_array_mut().map(|events| events.len()), Some(3), "{found}");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_asked_for_later_holds_from_a_time_on_that_nobody_can_have_said_yet() {
    let node = TestNode::start().await;
    let at_ms = SystemClock::new().wall_ms();
    assert_eq!(node.post_ndjson(views(at_ms)).await.counts().1, EVENTS);
    node.set(json!({"hot_events.shards": "{ view = 4 }"})).await;
    let cluster = crate::http::harness::in_time("every shard agrees", async {
        loop {
            let cluster = node.get("/v1/cluster").await.body;
            if cluster["hot_events"] != json!([]) {
                return cluster;
            }
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    })
    .await;
    let from = cluster["hot_events"][0]["from"].as_str().expect("a time");
    assert!(from > tallymesh_protocol::time::rfc3339(at_ms + 3_600_000).as_str(), "{from}");
    assert_eq!(
        node.post_ndjson(views(at_ms)).await.counts(),
        (200, 0, EVENTS, 0),
        "nothing changes for what there is"
    );
    assert_eq!(events_of_shards(&cluster).into_iter().filter(|events| *events > 0).count(), 1);
    let refused =
        node.put_json("/v1/settings", &json!({"set": {"hot_events.shards": "{ view = 3 }"}})).await;
    assert!(
        refused.status == 422 && refused.body["detail"].to_string().contains("power of two"),
        "{refused:?}"
    );
}
