//! Events that expired by an exception to the retention stay expired when it is removed.

use serde_json::json;
use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::ByteSize;
use tallymesh_protocol::time::HOUR_MS;

use super::{NEW_YEAR_MS, until_files};
use crate::http::harness::{ForwardClock, TestNode, in_time, pause};

const DAY: &str = "from=2026-01-01&to=2026-01-02";

#[tokio::test(flavor = "multi_thread")]
async fn expired_events_leave_their_file_and_their_day_is_not_counted_again() {
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, |config| config.cluster.shards = 1).await;
    let definition = json!({"name": "noise", "event": ["debug"], "dimensions": ["page"]});
    assert!(node.post_json("/v1/definitions", &definition).await.is_ok());
    let events = ["debug", "debug", "buy"]
        .map(|name| json!({"event": name, "timestamp": NEW_YEAR_MS, "page": "/", "plan": "pro"}));
    assert_eq!(node.post_json("/v1/events", &json!(events)).await.counts().1, 3);
    // Events move once a snapshot has them.
    node.save().await;
    node.stop().await;
    clock.advance(2 * HOUR_MS);
    node.restart_with(|config| config.lake.raw = ByteSize(0)).await;
    until_files(&node, &[3]).await;

    node.set(json!({"retention.metrics": r#"{ debug = { raw = "1h" } }"#})).await;
    let listed = format!("/v1/events?metric=debug&{DAY}");
    in_time("expiry", async {
        while node.get(&listed).await.body["data"] != json!([]) {
            pause().await;
        }
    })
    .await;
    node.set(json!({"retention.metrics": "{}"})).await;
    until_files(&node, &[1]).await;

    for (name, is_complete) in [("debug", false), ("buy", true)] {
        let got = node.get(&format!("/v1/query?metric={name}&group_by=plan&{DAY}")).await;
        assert_eq!(got.body["receipt"]["complete"], is_complete, "{got:?}");
    }
    let replay =
        json!({"metric": "noise", "from": "2026-01-01", "to": "2026-01-03", "dry_run": true});
    let dry = node.post_json("/v1/replays", &replay).await;
    assert!(dry.body["left_out"].to_string().contains("no longer exist"), "{dry:?}");
}
