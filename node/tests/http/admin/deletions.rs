//! Deleting events: every count becomes what it would have been without them, and corrected events
//! can be sent in their place.

#[cfg(feature = "lake")]
mod on_disk;
#[cfg(feature = "lake")]
mod partial;
mod people;
mod timing;

use serde_json::{Value, json};
use tallymesh_cluster::meta::MetaCommand;
use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::{ByteSize, Keep, Period};

use crate::http::harness::{
    ForwardClock, TestNode, answer, in_time, pause, run_command, until_surveyed,
};

const DAY_MS: i64 = 86_400_000;

/// Returns purchases spread over three days and two plans, with timestamps that are `wrong_ms` too
/// early.
fn orders(now_ms: i64, range: std::ops::Range<i64>, wrong_ms: i64) -> Value {
    let order = |n: i64| {
        let plan = if n % 2 == 0 { "free" } else { "pro" };
        json!({"event": "buy", "event_id": format!("o{n}"), "timestamp": now_ms - n % 3 * DAY_MS - wrong_ms, "user_id": format!("u{}", n % 17),
               "source": "web", "plan": plan, "amount": n})
    };
    range.map(order).collect()
}

async fn numbers(node: &TestNode) -> Value {
    let mut all = Vec::new();
    for question in [
        "metric=buy&agg=events,users",
        "metric=sales&agg=events,sum&group_by=plan",
        "metric=*&agg=events&group_by=event",
    ] {
        let got = node.get(&format!("/v1/query?range=30d&step=1d&{question}")).await;
        assert!(got.is_ok(), "{question}: {got:?}");
        all.push(got.body["data"].clone());
    }
    json!(all)
}

async fn send(node: &TestNode, label: Option<&str>, events: &Value) -> u64 {
    let mut request = node.request(reqwest::Method::POST, "/v1/events").json(events);
    if let Some(label) = label {
        request = request.header("Import-Label", label);
    }
    answer(request).await.body["count"].as_u64().expect("a count")
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_with_wrong_times_is_taken_back_and_sent_again() {
    let (mut node, right) =
        (TestNode::start_with(crate::http::lake::crowded).await, TestNode::start().await);
    let now_ms = node.node().app().now_ms() / DAY_MS * DAY_MS;
    let sales = json!({
        "name": "sales",
        "event": ["buy", "refund"],
        "dimensions": ["plan"],
        "value": "properties.amount"
    });
    for node in [&node, &right] {
        assert!(node.post_json("/v1/definitions", &sales).await.is_ok());
        assert_eq!(send(node, None, &orders(now_ms, 0..300, 0)).await, 300);
    }
    let before = numbers(&node).await;
    assert_eq!(send(&node, Some("march"), &orders(now_ms, 300..900, 3_600_000 * 30)).await, 600);
    // Some windows and events have been moved to files by now.
    node.restart_with(|config| (config.lake.hot, config.lake.raw) = (ByteSize(0), ByteSize(0)))
        .await;
    let dry =
        node.post_json("/v1/events/delete", &json!({"import": "march", "dry_run": true})).await;
    assert_eq!(
        (&dry.body["state"], &dry.body["events"]),
        (&json!("planned"), &json!(600)),
        "{dry:?}"
    );
    assert_eq!(dry.body["days"].as_array().map(Vec::len), Some(3), "{dry:?}");
    let done = node.take_back("/v1/events/delete", json!({"import": "march"})).await;
    assert_eq!((&done["state"], &done["failure"]), (&json!("done"), &Value::Null), "{done}");
    assert_eq!(numbers(&node).await, before);
    let left = node.get("/v1/events?filter=import_label:march").await;
    assert_eq!(left.body["data"], json!([]), "{left:?}");
    assert_eq!(
        [
            send(&node, Some("march"), &orders(now_ms, 300..900, 0)).await,
            send(&right, None, &orders(now_ms, 300..900, 0)).await
        ],
        [600; 2]
    );
    for _ in 0..2 {
        assert_eq!(numbers(&node).await, numbers(&right).await);
        in_time("an audit", async {
            while node.audit("range=7d").await["result"] != "agrees" {
                pause().await;
            }
        })
        .await;
        node.restart_with(|_| {}).await;
    }
    let log = node.get("/v1/audit-log").await.body.to_string();
    assert!(log.contains("events taken back: import march"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_could_not_be_made_anew_is_refused_by_name_and_so_is_everything() {
    let node = TestNode::start_with(|config| config.retention.raw = Keep::For(Period::ZERO)).await;
    let now_ms = node.node().app().now_ms() / DAY_MS * DAY_MS;
    send(&node, None, &orders(now_ms, 0..30, 0)).await;
    node.set(json!({"retention.raw": "30d"})).await;
    send(&node, None, &orders(now_ms, 30..60, 0)).await;
    let of = async |which: Value| node.post_json("/v1/events/delete", &which).await;
    let partly = of(
        json!({"event": "buy", "from": (now_ms - 5 * DAY_MS).to_string(), "filter": ["plan:pro"]}),
    )
    .await;
    assert!(
        partly.problem().0 == 422
            && partly.body["detail"].to_string().contains("raw events no longer exist"),
        "{partly:?}"
    );
    for (which, code) in [
        (json!({}), 422),
        (json!({"event": "buy"}), 422),
        (json!({"from": "2026-01-01"}), 422),
        (json!({"import": "none"}), 422),
        (json!({"import": ""}), 422),
    ] {
        assert_eq!(of(which.clone()).await.problem().0, code, "{which}");
    }
    assert_eq!(
        node.get("/v1/query?metric=buy&range=7d&agg=events").await.body["data"][0]["values"]["events"],
        60
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_is_refused_if_it_has_a_day_whose_events_are_all_gone() {
    let node = TestNode::start_with(|config| config.retention.raw = Keep::For(Period::ZERO)).await;
    let today_ms = node.node().app().now_ms() / DAY_MS * DAY_MS;
    let ago = |days: i64| today_ms - days * DAY_MS;
    send(&node, None, &json!([{"event": "bad", "timestamp": ago(5)}])).await;
    node.set(json!({"retention.raw": "30d"})).await;
    send(&node, None, &json!([{"event": "bad", "timestamp": ago(2)}])).await;
    let since = |days| json!({"event": "bad", "from": ago(days).to_string()});
    let refused = node.post_json("/v1/events/delete", &since(6)).await;
    let day = &tallymesh_protocol::time::rfc3339(ago(5))[..10];
    assert!(refused.body["detail"].to_string().contains(day), "{refused:?}");
    assert_eq!(node.take_back("/v1/events/delete", since(4)).await["events"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_leaves_a_metric_that_holds_counts_of_an_earlier_definition() {
    let node = TestNode::start().await;
    let define = async |name: &str, event: &str| {
        let definition = json!({"name": name, "event": [event]});
        assert!(node.post_json("/v1/definitions", &definition).await.is_ok());
    };
    let time_ms = node.node().app().now_ms() - 60_000;
    let events = |name: &str, n| json!(vec![json!({"event": name, "timestamp": time_ms}); n]);
    define("sales", "purchase").await;
    define("orders", "typo").await;
    define("orders", "order").await;
    send(&node, None, &events("purchase", 30)).await;
    send(&node, None, &events("order", 50)).await;
    define("sales", "order").await;
    // The audit log forgets these changes, as it does in any cluster that runs for long.
    let entry = " ".repeat(1 << 20);
    let command = MetaCommand::RemoveKey { id: "none".into(), spares_last_admin: false };
    let filler = MetaCommand::Audited { entry, command: command.into() };
    node.node().app().router.decide(filler).await.expect("decided");
    assert_eq!(node.node().app().router.agreed().state().audit.entries.len(), 1);
    send(&node, Some("oops"), &events("order", 3)).await;
    let done = node.take_back("/v1/events/delete", json!({"import": "oops"})).await;
    assert_eq!((&done["events"], &done["stays"]), (&json!(3), &json!(["sales"])), "{done}");
    for (metric, right) in [("sales", 33), ("orders", 50)] {
        let got = node.get(&format!("/v1/query?metric={metric}&range=1h")).await.body;
        assert_eq!(got["data"][0]["values"]["count"].as_u64().unwrap_or(0), right, "{got}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_fails_before_it_turns_exact_counts_into_other() {
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let node = TestNode::start_on(machine, |config| {
        (config.cluster.shards, config.cardinality.keys_per_metric) = (1, 100);
    })
    .await;
    let first_ms = node.node().app().now_ms();
    let views = |batch: &str, time_ms: i64, n: usize| -> Value {
        let view =
            |n| json!({"event": "view", "source": format!("{batch}{n}"), "timestamp": time_ms});
        (0..n).map(view).collect()
    };
    send(&node, None, &views("old", first_ms, 80)).await;
    node.until("tallymesh_shard_keys", |keys| keys == 80.0).await;
    clock.advance(3 * DAY_MS);
    // Each step of giving keys back waits for the clock.
    in_time("the keys to be given back", async {
        while node.metric("tallymesh_shard_keys").await > 0.0 {
            clock.advance(600_000);
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    })
    .await;
    send(&node, Some("oops"), &views("junk", first_ms, 200)).await;
    let old = async || {
        let got = node.get("/v1/query?metric=view&range=7d&filter=source^=old").await.body;
        got["data"][0]["values"]["count"].clone()
    };
    let oops = json!({"import": "oops"});
    let failed = node.take_back("/v1/events/delete", oops.clone()).await;
    assert!(failed["failure"].to_string().contains("raise its budget"), "{failed}");
    assert_eq!(old().await, 80);
    node.set(json!({"cardinality.metrics": "{ view = 500 }"})).await;
    assert_eq!(node.take_back("/v1/events/delete", oops).await["state"], "done");
    assert_eq!(old().await, 80);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_fails_before_it_counts_names_that_were_beyond_the_budget_twice() {
    let node = TestNode::start_with(|config| {
        (config.cluster.shards, config.cardinality.event_names) = (1, 10);
    })
    .await;
    let time_ms = node.node().app().now_ms() - 60_000;
    let event = |name: &str| json!({"event": name, "timestamp": time_ms});
    send(&node, None, &(0..20).map(|n| event(&format!("name{n}"))).collect()).await;
    send(&node, None, &json!(vec![event("buy"); 5])).await;
    node.set(json!({"cardinality.event_names": "100"})).await;
    in_time("room for the name", async {
        while !node.get("/v1/query?metric=buy&range=1h").await.is_ok() {
            send(&node, Some("buy"), &json!([event("buy")])).await;
        }
    })
    .await;
    let all = async || node.get("/v1/query?metric=*&range=1h").await.body["data"].take();
    let before = all().await;
    let failed = node.take_back("/v1/events/delete", json!({"import": "buy"})).await;
    assert!(failed["failure"].to_string().contains("count them twice"), "{failed}");
    // Names that have always had room are not in the way.
    send(&node, Some("name0"), &json!([event("name0")])).await;
    let done = node.take_back("/v1/events/delete", json!({"import": "name0"})).await;
    assert_eq!((&done["state"], all().await), (&json!("done"), before), "{done}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_that_is_too_long_for_one_deletion_is_not_deleted_in_part() {
    let node = TestNode::start_with(|config| config.retention.day = Keep::Forever).await;
    let now_ms = node.node().app().now_ms();
    let events = [0, 5_000].map(|days| json!({"event": "a", "timestamp": now_ms - days * DAY_MS}));
    assert_eq!(send(&node, Some("years"), &json!(events)).await, 2);
    let refused = node.post_json("/v1/events/delete", &json!({"import": "years"})).await;
    assert!(refused.body["detail"].to_string().contains("shorter parts"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn events_are_counted_again_by_their_value_and_by_what_filled_in_a_null() {
    let node = TestNode::start().await;
    let metrics = [("best", "value:5.0"), ("rated", "!value:0"), ("imported", "import_label:old")];
    for (name, filter) in metrics {
        let metric =
            json!({"name": name, "event": ["rate"], "dimensions": ["value"], "filter": [filter]});
        assert!(node.post_json("/v1/definitions", &metric).await.is_ok());
    }
    let rating = |value: Value| json!({"event": "rate", "value": value, "import_label": null});
    send(&node, Some("old"), &json!([json!(0), json!(3), json!(5.0)].map(rating))).await;
    send(&node, Some("oops"), &json!([rating(json!(0.0))])).await;
    let rated = node.get("/v1/query?metric=rated&range=1h").await.body;
    assert_eq!(rated["data"][0]["values"]["count"], 2, "0.0 is 0");
    assert_eq!(node.take_back("/v1/events/delete", json!({"import": "oops"})).await["events"], 1);
    let mut values = Vec::new();
    for (name, _) in metrics {
        let got = node.get(&format!("/v1/query?metric={name}&range=1h&group_by=value")).await.body;
        let rows = got["data"].as_array().expect("rows").iter();
        let mut groups = Vec::from_iter(rows.map(|row| row["group"]["value"].to_string()));
        groups.sort_unstable();
        values.push(groups.concat().replace('"', ""));
    }
    assert_eq!(values, ["5", "35", "035"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_misspelt_exclusion_does_not_delete_everything() {
    let node = TestNode::start().await;
    let events = ["prod", "prod", "test"].map(|env| json!({"event": "a", "env": env}));
    assert_eq!(send(&node, None, &json!(events)).await, 3);
    let with = |filter| json!({"event": "a", "from": "2026-01-01", "filter": [filter]});
    for typo in ["!evn:prod", "!env:Prod", "!env^=rod", "evn:", "evn:test|"] {
        let refused = node.post_json("/v1/events/delete", &with(typo)).await;
        assert!(refused.body["detail"].to_string().contains("spare none"), "{typo}: {refused:?}");
    }
    assert_eq!(node.take_back("/v1/events/delete", with("!env:prod")).await["events"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_reads_commas_in_filters_as_the_list_of_events_does() {
    let node = TestNode::start().await;
    let events = [("prod", "test"), ("staging", "test"), ("dev", "test"), ("dev", "a,b")]
        .map(|(env, plan)| json!({"event": "a", "env": env, "plan": plan}));
    assert_eq!(send(&node, None, &json!(events)).await, 4);
    for filter in ["!env:prod|staging,plan:test", "env:dev,plan:test", r"plan:a\,b"] {
        let listed = node.get(&format!("/v1/events?metric=a&filter={filter}")).await.body;
        assert_eq!(listed["data"].as_array().map(Vec::len), Some(1), "{filter}: {listed}");
        let which =
            json!({"event": "a", "from": "2026-01-01", "filter": [filter], "dry_run": true});
        let planned = node.post_json("/v1/events/delete", &which).await;
        assert_eq!(planned.body["events"], 1, "{filter}: {planned:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_an_event_by_its_id_spares_those_with_such_a_property() {
    let node = TestNode::start().await;
    let events = [("42", 7), ("a", 42), ("b", 42)].map(|(id, concert)| {
        json!({"event": "buy", "event_id": id, "properties": {"event_id": concert}})
    });
    assert_eq!(send(&node, None, &json!(events)).await, 3);
    let plan = async |filter: Value| {
        let which = json!({"from": "2026-01-01", "filter": filter, "dry_run": true});
        node.post_json("/v1/events/delete", &which).await
    };
    let refused = plan(json!(["event_id:42"])).await;
    assert!(refused.body["detail"].to_string().contains("!properties.event_id:42"), "{refused:?}");
    assert_eq!(plan(json!(["properties.event_id:42"])).await.body["events"], 2);
    assert_eq!(plan(json!(["event_id:42", "!properties.event_id:42"])).await.body["events"], 1);
    assert_eq!(plan(json!(["event_id:a"])).await.body["events"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_id_is_missing_only_without_an_id_and_such_a_property() {
    let node = TestNode::start().await;
    let events = json!([
        {"event": "buy"},
        {"event": "buy", "event_id": "a"},
        {"event": "buy", "event_id": "b"},
        {"event": "buy", "properties": {"event_id": "concert"}}
    ]);
    assert_eq!(send(&node, None, &events).await, 4);
    for (filter, right) in [("event_id:", 1), ("!event_id:", 3), ("event_id:a|", 2)] {
        let listed = node.get(&format!("/v1/events?metric=buy&filter={filter}")).await.body;
        assert_eq!(listed["data"].as_array().map(Vec::len), Some(right), "{filter}: {listed}");
        let counted = node.get(&format!("/v1/query?metric=buy&range=1h&filter={filter}")).await;
        assert_eq!(counted.body["data"][0]["values"]["count"], right, "{filter}: {counted:?}");
        let which = json!({"from": "2026-01-01", "filter": [filter], "dry_run": true});
        let planned = node.post_json("/v1/events/delete", &which).await;
        assert_eq!(planned.body["events"], right, "{filter}: {planned:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_time_or_filter_is_refused() {
    let node = TestNode::start().await;
    assert_eq!(send(&node, None, &json!([{"event": "a"}])).await, 1);
    for (field, empty) in [("from", json!("")), ("to", json!("")), ("filter", json!([""]))] {
        let mut which = json!({"event": "a", "from": "2026-01-01"});
        which[field] = empty;
        let refused = node.post_json("/v1/events/delete", &which).await;
        assert_eq!((refused.status, &refused.body["field"]), (422, &json!(field)), "{refused:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_name_of_a_metric_is_not_taken_for_that_of_other_events() {
    let node = TestNode::start().await;
    for metric in [
        json!({"name": "error", "event": ["error"], "filter": ["level:fatal"]}),
        json!({"name": "buy", "event": ["buy", "renew"]}),
        json!({"name": "view", "event": ["view"], "dimensions": ["level"]}),
    ] {
        assert!(node.post_json("/v1/definitions", &metric).await.is_ok());
    }
    let events =
        [("error", "fatal"), ("error", "mild"), ("buy", "a"), ("renew", "a"), ("view", "a")]
            .map(|(name, level)| json!({"event": name, "level": level}));
    assert_eq!(send(&node, None, &json!(events)).await, 5);
    let plan = async |field: &str, value: Value| {
        let which = json!({"from": "2026-01-01", "dry_run": true, field: value});
        node.post_json("/v1/events/delete", &which).await.body
    };
    for (name, filter, events) in [
        ("error", "event:error,level:fatal", 1),
        ("error", "event:error", 2),
        ("buy", "event:buy|renew", 2),
    ] {
        let refused = plan("event", json!(name)).await;
        assert!(refused["detail"].to_string().contains(&format!("`{filter}`")), "{refused}");
        assert_eq!(plan("filter", json!([filter])).await["events"], events, "{filter}");
    }
    assert_eq!(plan("event", json!("view")).await["events"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_filter_does_not_delete_events_for_what_was_not_stored_with_them() {
    let node =
        TestNode::start_with(|config| config.ingest.event_bytes_max = ByteSize::mib(2)).await;
    let long =
        json!([{"event": "a", "properties": {"plan": "pro", "text": "x".repeat(1_100_000)}}]);
    assert_eq!(send(&node, None, &long).await, 1);
    assert_eq!(send(&node, None, &json!([{"event": "a", "plan": "pro"}])).await, 1);
    let pro = node.get("/v1/query?metric=a&range=1h&filter=plan:pro").await.body;
    assert_eq!(pro["receipt"]["complete"], false, "{pro}");
    let others = |filter| json!({"event": "a", "from": "2026-01-01", "filter": [filter]});
    let failed = node.take_back("/v1/events/delete", others("!plan:pro")).await;
    assert!(failed["failure"].to_string().contains("properties too long"), "{failed}");
    let refused = node.post_json("/v1/events/delete", &others("!user.plan:pro")).await;
    assert!(refused.body["detail"].to_string().contains("name the values"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_metric_of_profiles_answers_only_for_itself_and_says_what_it_lacks() {
    let node = TestNode::start().await;
    let time_ms = node.node().app().now_ms() - 3_600_000;
    let views = |name: &str| json!([{"event": name, "page": "/", "timestamp": time_ms}]);
    send(&node, None, &views("early")).await;
    for event in ["early", "view"] {
        let (name, by) = (format!("{event}_by_plan"), ["user.plan", "page"]);
        let metric = json!({"name": name, "event": [event], "dimensions": by});
        assert!(node.post_json("/v1/definitions", &metric).await.is_ok());
    }
    until_surveyed(&node).await;
    send(&node, None, &views("view")).await;
    let receipt =
        async |query| node.get(&format!("/v1/query?range=3h&{query}")).await.body["receipt"].take();
    assert_eq!(receipt("metric=view&group_by=page").await["sources"], json!(["raw"]));
    assert_eq!(receipt("metric=early_by_plan&exact=1").await["complete"], false);
    // This one has missed the view, which was stored with its profile all the same.
    let second = json!({"name": "second", "event": ["view"], "dimensions": ["user.plan"]});
    assert!(node.post_json("/v1/definitions", &second).await.is_ok());
    for (query, is_complete) in [
        ("metric=early&filter=!user.plan:pro", false),
        ("metric=*&filter=!user.plan:pro", false),
        ("metric=early&group_by=page", true),
        ("metric=view&filter=!user.plan:pro", true),
    ] {
        assert_eq!(receipt(query).await["complete"], is_complete, "{query}");
    }
}
