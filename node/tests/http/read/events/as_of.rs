//! An answer with `as_of` is only complete if it is what was answered then.

use std::sync::Arc;

use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_cluster::meta::losses::Loss;
use tallymesh_node::boot::Machine;
use tallymesh_node_services::documents::doubts;
use tallymesh_node_services::replay::order::{self, Order};
use tallymesh_protocol::time::{DAY_MS, HOUR_MS, SECOND_MS, rfc3339};

use crate::http::harness::{ForwardClock, TestNode, answer, in_time, pause, until_surveyed};

/// A node with one event `a` and one event `b`, both of three days ago.
async fn start() -> (TestNode, Arc<ForwardClock>) {
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let node = TestNode::start_on(machine, |_| ()).await;
    let time_ms = node.node().app().now_ms() - 3 * DAY_MS;
    let events = ["a", "b"].map(
        |name| json!({"event": name, "user_id": name, "import_label": name, "timestamp": time_ms}),
    );
    assert!(node.post_json("/v1/events", &json!(events)).await.is_ok());
    (node, clock)
}

/// Sends one more event of three days ago.
async fn send(node: &TestNode, name: &str, import: &str) {
    let time_ms = node.node().app().now_ms() - 3 * DAY_MS;
    let event = json!({"event": name, "import_label": import, "timestamp": time_ms});
    assert!(node.post_json("/v1/events", &event).await.is_ok());
}

/// A time after all that has happened, and before all that follows.
fn moment(node: &TestNode, clock: &ForwardClock) -> i64 {
    let now_ms = node.node().app().now_ms();
    clock.advance(SECOND_MS);
    now_ms
}

async fn receipt(node: &TestNode, question: &str, as_of_ms: i64) -> Value {
    let got = node.get(&format!("/v1/query?{question}&as_of={as_of_ms}")).await;
    assert!(got.is_ok(), "{question}: {got:?}");
    got.body["receipt"].clone()
}

/// The order behind a deletion.
fn order_of(node: &TestNode, deletion: &Value) -> Order {
    let (agreed, name) = (node.node().app().router.agreed(), deletion["name"].as_str());
    order::find(agreed.state(), &Default::default(), name.expect("a name")).expect("is listed")
}

async fn store(node: &TestNode, order: &Order) {
    let router = &node.node().app().router;
    order::begin(router, &Default::default(), &Default::default(), order).await.expect("is stored");
}

/// Asks to remove an order as if it were a replay, and returns the status.
async fn remove(node: &TestNode, order: &Order) -> u16 {
    let path = format!("/v1/replays/{}", order.definition.name.replace(' ', "%20"));
    answer(node.request(Method::DELETE, &path)).await.status
}

#[tokio::test(flavor = "multi_thread")]
async fn a_past_answer_is_incomplete_without_deleted_events() {
    let (node, clock) = start().await;
    let before = moment(&node, &clock);
    let deleted = node.take_back("/v1/events/delete", json!({"import": "a"})).await;
    assert_eq!(remove(&node, &order_of(&node, &deleted)).await, 404);
    let after = moment(&node, &clock);
    for (question, as_of_ms, is_complete) in [
        ("metric=a&range=7d", before, false),
        ("formula=b/a&range=2d&compare=previous", before, false),
        ("metric=a&range=1h", before, true),
        ("metric=b&range=7d", before, true),
        ("metric=a&range=7d", after, true),
    ] {
        assert_eq!(receipt(&node, question, as_of_ms).await["complete"], is_complete, "{question}");
    }
    // The same request replaces the first order, and deletes an event of another name.
    send(&node, "c", "a").await;
    node.take_back("/v1/events/delete", json!({"import": "a"})).await;
    for (as_of_ms, is_complete) in [(before, false), (after, true)] {
        assert_eq!(receipt(&node, "metric=a&range=7d", as_of_ms).await["complete"], is_complete);
    }
    let forgotten = node.take_back("/v1/events/forget", json!({"users": ["b"]})).await;
    let forgotten = order_of(&node, &forgotten);
    assert_eq!(remove(&node, &forgotten).await, 404);
    for as_of_ms in [after, moment(&node, &clock)] {
        assert_eq!(receipt(&node, "metric=b&range=7d", as_of_ms).await["complete"], false);
    }
    let failed = Order { failure: Some("too many".to_owned()), ..forgotten };
    store(&node, &failed).await;
    assert_eq!(remove(&node, &failed).await, 200);
    assert_eq!(receipt(&node, "metric=b&range=7d", after).await["complete"], false);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_past_answer_is_incomplete_if_its_metric_went_on_counting_deleted_events() {
    let (node, clock) = start().await;
    let by_profile = json!({"name": "m", "event": ["c"], "dimensions": ["user.plan"]});
    assert!(node.post_json("/v1/definitions", &by_profile).await.is_ok());
    until_surveyed(&node).await;
    send(&node, "c", "oops").await;
    let deleted = node.take_back("/v1/events/delete", json!({"import": "oops"})).await;
    assert_eq!(deleted["stays"], json!(["m"]), "{deleted}");
    let after = moment(&node, &clock);
    let check = async || {
        for (question, is_complete) in
            [("metric=m&range=7d", false), ("metric=m&range=1d", true), ("metric=c&range=7d", true)]
        {
            let got = receipt(&node, question, after).await;
            assert_eq!(got["complete"], is_complete, "{question}: {got}");
        }
    };
    check().await;
    // Later orders, which have deleted nothing, push it off the list.
    let mut later =
        Order { days: Vec::new(), ended_ms: Some(after + 1), ..order_of(&node, &deleted) };
    for number in 0..=order::BACK_KEPT_MAX as u64 {
        (later.number, later.definition.name) = (number, number.to_string());
        store(&node, &later).await;
    }
    assert!(!node.text("/v1/events/deletions").await.contains("import oops"));
    check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_past_answer_is_incomplete_if_another_definition_counted_then() {
    let (node, clock) = start().await;
    let define = async |event: &str, dimensions: &[&str]| {
        let definition = json!({"name": "m", "event": [event], "dimensions": dimensions});
        assert!(node.post_json("/v1/definitions", &definition).await.is_ok());
    };
    define("a", &[]).await;
    let before = moment(&node, &clock);
    define("a", &["source"]).await;
    assert_eq!(receipt(&node, "metric=m&range=7d", before).await["complete"], true);
    define("b", &["source"]).await;
    for as_of_ms in [before, moment(&node, &clock)] {
        assert_eq!(receipt(&node, "metric=m&range=7d", as_of_ms).await["complete"], false);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_past_answer_has_the_watermark_of_its_time() {
    let (node, _) = start().await;
    let as_of_ms = (node.node().app().now_ms() / HOUR_MS - 2) * HOUR_MS;
    let got = receipt(&node, "metric=a&range=7d", as_of_ms).await;
    let watermark = got["watermark"].as_str().expect("a watermark").to_owned();
    assert!((rfc3339(as_of_ms - HOUR_MS)..=rfc3339(as_of_ms)).contains(&watermark), "{got}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_past_answer_is_incomplete_while_shards_are_far_from_the_clock() {
    let (node, clock) = start().await;
    for (jump_ms, is_complete) in [(HOUR_MS, false), (-HOUR_MS, true), (-HOUR_MS, false)] {
        clock.jump(jump_ms);
        let got = receipt(&node, "metric=a&range=7d", moment(&node, &clock)).await;
        assert_eq!(got["complete"], is_complete, "{got}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_past_answer_stays_incomplete_once_shards_have_followed_the_clock() {
    let (mut node, clock) = start().await;
    clock.jump(HOUR_MS);
    doubts::note_clock(&node.node().app().router).await.expect("recorded");
    let during = moment(&node, &clock) - HOUR_MS / 2;
    node.restart_with(|_| ()).await;
    in_time("the end of the period", async {
        while receipt(&node, "metric=a&range=7d", during).await["complete"] == true {
            pause().await;
        }
    })
    .await;
    assert_eq!(receipt(&node, "metric=a&range=7d", moment(&node, &clock)).await["complete"], true);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_past_answer_is_incomplete_during_a_loss_even_if_that_is_dismissed() {
    let (node, clock) = start().await;
    let [before, during, after] = [(); 3].map(|()| moment(&node, &clock));
    let loss = Loss::new(after, [(0, Some(during))].into());
    node.node().app().router.decide(loss.record(7, &Default::default())).await.expect("recorded");
    assert!(answer(node.request(Method::DELETE, "/v1/cluster/losses/7")).await.is_ok());
    for (as_of_ms, is_complete) in [(before, true), (during, false), (after, true)] {
        assert_eq!(receipt(&node, "metric=a&range=7d", as_of_ms).await["complete"], is_complete);
    }
}

#[cfg(feature = "lake")]
#[tokio::test(flavor = "multi_thread")]
async fn a_past_answer_is_incomplete_between_a_backup_and_its_restore() {
    use crate::http::backups::{at, back_up, bring};

    let (mut node, clock) = start().await;
    let (before, backups) = (moment(&node, &clock), node.dir().join("backups"));
    back_up(&node, json!({"url": backups})).await;
    let between = moment(&node, &clock);
    node.stop().await;
    let config = at(&node, &node.dir().join("new"));
    bring(&node, &backups, &config).await.expect("restored");
    node.restart_with(|own| *own = config).await;
    let after = moment(&node, &clock);
    for (as_of_ms, is_complete) in [(before, true), (between, false), (after, true)] {
        assert_eq!(receipt(&node, "metric=a&range=7d", as_of_ms).await["complete"], is_complete);
    }
}
