//! Deletions among other changes: events that arrive meanwhile, and metrics that come and go.

use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_node::boot::Machine;
use tallymesh_node_services::replay::deletion::check_repeat;
use tallymesh_node_services::replay::order::{self, FileWait, Order, UnreadableFile};
use tallymesh_protocol::time::{DAY_MS, HOUR_MS, MINUTE_MS};

use super::send;
use crate::http::harness::{ForwardClock, TestNode, answer, in_time, pause, until_surveyed};

/// One event of a user, some days ago.
fn event(node: &TestNode, name: &str, user: &str) -> Value {
    let time_ms = (node.node().app().now_ms() / DAY_MS - 3) * DAY_MS;
    json!([{"event": name, "user_id": user, "timestamp": time_ms}])
}

async fn define(node: &TestNode, event: &str, dimensions: &[&str]) {
    let definition = json!({"name": "m", "event": [event], "dimensions": dimensions});
    assert!(node.post_json("/v1/definitions", &definition).await.is_ok());
    until_surveyed(node).await;
}

async fn remove(node: &TestNode) {
    assert!(answer(node.request(Method::DELETE, "/v1/definitions/m")).await.is_ok());
}

async fn delete(node: &TestNode) -> Value {
    node.take_back("/v1/events/delete", json!({"import": "oops"})).await
}

/// The count of a metric, and whether it is complete.
async fn counted(node: &TestNode, metric: &str) -> Value {
    let got = node.get(&format!("/v1/query?metric={metric}&range=7d")).await.body;
    json!([got["data"][0]["values"]["count"].as_u64().unwrap_or(0), got["receipt"]["complete"]])
}

#[tokio::test(flavor = "multi_thread")]
async fn events_that_arrive_after_the_request_stay() {
    let clock = ForwardClock::new();
    let node =
        TestNode::start_on(Machine { clock: clock.clone(), ..Machine::this_one() }, |_| ()).await;
    send(&node, Some("oops"), &event(&node, "buy", "wrong")).await;
    // The deletion has to wait for this one.
    assert!(node.post_json("/v1/events/forget", &json!({"users": ["nobody"]})).await.is_ok());
    assert!(node.post_json("/v1/events/delete", &json!({"import": "oops"})).await.is_ok());
    clock.advance(3_000);
    send(&node, Some("oops"), &event(&node, "buy", "right")).await;
    let is_running = async || node.text("/v1/events/deletions").await.contains("\"running\"");
    in_time("the deletion", async {
        while is_running().await {
            pause().await;
        }
    })
    .await;
    assert_eq!(counted(&node, "buy").await, json!([1, true]));
    assert_eq!(
        node.get("/v1/events?metric=buy&range=7d").await.body["data"][0]["user_id"],
        "right"
    );

    let (router, tenant) = (&node.node().app().router, Default::default());
    let orders = order::all(router.agreed().state(), &tenant).into_iter();
    let first = orders.filter_map(|order| order.back).find(|back| back.people.is_empty());
    let joined = check_repeat(router, &first.expect("the deletion")).await;
    assert!(joined.is_err(), "a later request asks for more");

    // Events that seem to arrive in the future are deleted all the same.
    clock.jump(-HOUR_MS);
    assert_eq!(delete(&node).await["events"], 1);
    assert_eq!(counted(&node, "buy").await[0], 0);
}

/// Makes a dry run that finds one event, and returns the request that confirms it.
async fn confirmation(node: &TestNode) -> Value {
    let mut which = json!({"import": "oops", "dry_run": true});
    let planned = node.post_json("/v1/events/delete", &which).await.body;
    assert_eq!(planned["events"], 1, "{planned}");
    which["dry_run"] = json!(false);
    assert!(planned["preview"].is_object(), "{planned}");
    which["preview"] = planned["preview"].clone();
    which
}

#[tokio::test(flavor = "multi_thread")]
async fn a_confirmed_deletion_takes_only_what_its_dry_run_has_shown() {
    let clock = ForwardClock::new();
    let node =
        TestNode::start_on(Machine { clock: clock.clone(), ..Machine::this_one() }, |_| ()).await;
    send(&node, Some("oops"), &event(&node, "buy", "wrong")).await;
    let confirmed = confirmation(&node).await;
    send(&node, Some("oops"), &event(&node, "buy", "right")).await;
    assert_eq!(node.take_back("/v1/events/delete", confirmed).await["events"], 1);
    assert_eq!(counted(&node, "buy").await, json!([1, true]));
    let left = node.get("/v1/events?metric=buy&range=7d").await.body;
    assert_eq!(left["data"][0]["user_id"], "right");

    // With a clock that was set back, arrivals cannot be told apart, but their number can.
    clock.jump(-HOUR_MS);
    let confirmed = confirmation(&node).await;
    send(&node, Some("oops"), &event(&node, "buy", "later")).await;
    let refused = node.post_json("/v1/events/delete", &confirmed).await;
    assert_eq!((refused.status, &refused.body["field"]), (422, &json!("preview")), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn old_counts_do_not_make_up_for_events_that_a_removed_metric_missed() {
    for before in ["buy", "view"] {
        let node = TestNode::start().await;
        define(&node, before, &[]).await;
        send(&node, Some("oops"), &event(&node, before, "a")).await;
        remove(&node).await;
        delete(&node).await;
        send(&node, None, &event(&node, "buy", "b")).await;
        define(&node, "buy", &[]).await;
        assert_eq!(counted(&node, "m").await, json!([1, false]), "it counted `{before}`");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_metric_that_came_back_unchanged_is_complete_and_loses_deleted_events() {
    let node = TestNode::start().await;
    define(&node, "buy", &[]).await;
    send(&node, None, &event(&node, "buy", "ada")).await;
    send(&node, Some("oops"), &event(&node, "buy", "bob")).await;
    remove(&node).await;
    define(&node, "buy", &[]).await;
    assert_eq!(counted(&node, "m").await, json!([2, true]));
    node.take_back("/v1/events/forget", json!({"users": ["ada"]})).await;
    assert_eq!(delete(&node).await["stays"], json!([]));
    assert_eq!(counted(&node, "m").await, counted(&node, "buy").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_metric_that_no_longer_counts_the_name_is_said_to_keep_its_events() {
    let node = TestNode::start().await;
    define(&node, "buy", &[]).await;
    send(&node, Some("oops"), &event(&node, "buy", "a")).await;
    define(&node, "view", &[]).await;
    assert_eq!(delete(&node).await["stays"], json!(["m"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_metric_is_named_if_it_counted_the_events() {
    for (name, stays) in [("buy", json!(["m"])), ("view", json!([]))] {
        let node = TestNode::start().await;
        define(&node, name, &[]).await;
        send(&node, Some("oops"), &event(&node, "buy", "a")).await;
        remove(&node).await;
        let dry_run = json!({"import": "oops", "dry_run": true});
        assert_eq!(node.post_json("/v1/events/delete", &dry_run).await.body["stays"], stays);
        assert_eq!(delete(&node).await["stays"], stays);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_was_dated_ahead_keeps_a_property_that_its_metric_gained_later() {
    let clock = ForwardClock::new();
    let node =
        TestNode::start_on(Machine { clock: clock.clone(), ..Machine::this_one() }, |_| ()).await;
    define(&node, "buy", &["source"]).await;
    let time_ms = node.node().app().now_ms() + 5 * MINUTE_MS;
    send(&node, None, &json!([{"event": "buy", "timestamp": time_ms, "plan": "pro"}])).await;
    define(&node, "buy", &["source", "plan"]).await;
    clock.advance(2 * HOUR_MS);
    let got = node.get("/v1/query?metric=buy&range=1d&group_by=source,plan").await.body;
    assert_eq!(got["data"][0]["group"], json!({"source": null, "plan": "pro"}), "{got}");
}

/// Plans the deletion of an import while the metric `m` counts its event, and carries it out after
/// other requests. Returns why it failed, if it did.
async fn failure_after(requests: &[(&str, Value)]) -> Option<String> {
    let node = TestNode::start().await;
    let (router, tenant) = (&node.node().app().router, Default::default());
    let all = || order::all(router.agreed().state(), &tenant);
    let until_all_have_ended = async || {
        let is_running = || all().iter().any(Order::is_running);
        in_time("the orders", async {
            while is_running() {
                tokio::task::yield_now().await;
            }
        })
        .await;
    };
    define(&node, "buy", &[]).await;
    send(&node, Some("oops"), &event(&node, "buy", "a")).await;
    // A first deletion provides the plan, as a real one would not wait for this test.
    delete(&node).await;
    send(&node, Some("oops"), &event(&node, "buy", "b")).await;
    let mut planned = Order { number: 1, ended_ms: None, shards: [].into(), ..all().remove(0) };
    planned.back.as_mut().expect("a deletion").arrived_by_ms = Some(node.node().app().now_ms());
    for (path, body) in requests {
        let got = node.post_json(path, body).await;
        assert!(got.is_ok(), "{got:?}");
        until_surveyed(&node).await;
        until_all_have_ended().await;
    }
    order::begin(router, &Default::default(), &tenant, &planned).await.expect("begins");
    until_all_have_ended().await;
    let failure = all().into_iter().find(|order| order.number == 1).expect("it is kept").failure;
    assert_eq!(counted(&node, "m").await[0], u64::from(failure.is_some()), "{failure:?}");
    failure
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_deletion_fails_only_if_a_metric_with_its_events_changes() {
    let define = |definition| ("/v1/definitions", definition);
    let new = define(json!({"name": "new", "event": ["buy"]}));
    let harmless = [
        define(json!({"name": "other", "event": ["view"]})),
        define(json!({"name": "m", "event": ["buy"], "description": "Sales"})),
        new.clone(),
    ];
    assert_eq!(failure_after(&harmless).await, None);
    let changed = [define(json!({"name": "m", "event": ["buy"], "dimensions": ["plan"]}))];
    assert!(failure_after(&changed).await.is_some_and(|why| why.contains("`m`")));
    let replayed = [new, ("/v1/replays", json!({"metric": "new"}))];
    assert!(failure_after(&replayed).await.is_some_and(|why| why.contains("`new`")));
}

#[tokio::test(flavor = "multi_thread")]
async fn deletions_are_told_apart_without_the_values_of_their_filters() {
    let node = TestNode::start().await;
    for mail in ["ada@example.com", "bob@example.com"] {
        send(&node, Some("oops"), &json!([{"event": "buy", "mail": mail}])).await;
        let asked = json!({"import": "oops", "filter": [format!("mail:{mail}")]});
        assert_eq!(node.take_back("/v1/events/delete", asked).await["events"], 1);
    }
    for path in ["/v1/audit-log", "/v1/events/deletions"] {
        let text = node.text(path).await;
        assert!(!text.contains("example.com"), "{text}");
        assert_eq!(text.matches("import oops by mail").count(), 2, "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_replays_of_removed_metrics_do_not_pile_up() {
    let node = TestNode::start().await;
    let (router, tenant) = (&node.node().app().router, Default::default());
    let all = || order::all(router.agreed().state(), &tenant);
    define(&node, "buy", &[]).await;
    send(&node, Some("oops"), &event(&node, "buy", "a")).await;
    delete(&node).await;
    let mut replay = Order { back: None, ..all().remove(0) };
    for number in 0..order::BACK_KEPT_MAX as u64 + 5 {
        replay.definition.name = if number == 0 { "m".to_owned() } else { format!("gone{number}") };
        (replay.number, replay.ended_ms) = (number, Some(number as i64));
        order::begin(router, &Default::default(), &tenant, &replay).await.expect("is stored");
    }
    let is_kept = |name| order::find(router.agreed().state(), &tenant, name).is_some();
    assert_eq!(["m", "gone1", "gone9"].map(is_kept), [true, false, true]);
    assert!(all().iter().any(|order| order.back.is_some()), "the deletion is kept");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_queue_refuses_deletions_and_no_profile_is_erased() {
    let node = TestNode::start_with(|config| config.cluster.shards = 1).await;
    let (router, tenant) = (&node.node().app().router, Default::default());
    node.take_back("/v1/events/forget", json!({"users": ["nobody"]})).await;
    send(&node, Some("oops"), &event(&node, "buy", "ada")).await;
    let profile = json!({"properties": {"plan": "pro"}});
    assert!(node.put_json("/v1/profiles/ada", &profile).await.is_ok());

    // A few large orders fill the queue sooner than hundreds of small ones. They wait for a file.
    let unread = UnreadableFile { file: "a".to_owned(), why: "gone".to_owned(), is_raw: true };
    let until_ms = node.node().app().now_ms() + 10 * MINUTE_MS;
    let mut waiting = Order {
        ended_ms: None,
        shards: [].into(),
        waits: Some(FileWait { shard: 0, unread, times: 0, until_ms }),
        lost_files: vec!["x".repeat(250_000)],
        ..order::all(router.agreed().state(), &tenant).remove(0)
    };
    while order::check_queue(router.agreed().state(), &tenant).is_ok() {
        waiting.number = waiting.number.wrapping_add(1);
        waiting.definition.name = waiting.number.to_string();
        order::begin(router, &Default::default(), &tenant, &waiting).await.expect("is stored");
    }
    let forget = || answer(node.request(Method::DELETE, "/v1/users/ada"));
    let of_events = node.post_json("/v1/events/delete", &json!({"import": "oops"})).await;
    for refused in [of_events, forget().await] {
        assert_eq!(refused.problem(), (429, "overloaded"), "{refused:?}");
        assert!(refused.headers.contains_key("retry-after"), "{refused:?}");
    }
    assert_eq!(node.get("/v1/profiles/ada").await.body["properties"], profile["properties"]);

    let last = &waiting.definition.name;
    assert_eq!(order::remove(router, &Default::default(), &tenant, last).await, Ok(true));
    assert!(forget().await.is_ok());
    assert_eq!(node.get("/v1/profiles/ada").await.status, 404);
}
