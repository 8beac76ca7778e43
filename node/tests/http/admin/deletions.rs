//! Deleting events: every count becomes what it would have been without them, and corrected events
//! can be sent in their place.

#[cfg(feature = "lake")]
mod on_disk;
#[cfg(feature = "lake")]
mod partial;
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

/// Moves the event files out of a store. Returns their old and new paths.
#[cfg(feature = "lake")]
fn lose(
    lake: &std::path::Path,
    away: &std::path::Path,
) -> Vec<(std::path::PathBuf, std::path::PathBuf)> {
    let (mut folders, mut lost) = (vec![lake.to_owned()], Vec::new());
    while let Some(folder) = folders.pop() {
        for path in
            std::fs::read_dir(folder).expect("reads").map(|entry| entry.expect("reads").path())
        {
            if path.is_dir() {
                folders.push(path);
            } else if path.to_string_lossy().contains("/events/") {
                let other = away.join(lost.len().to_string());
                std::fs::rename(&path, &other).expect("moves");
                lost.push((path, other));
            }
        }
    }
    assert!(!lost.is_empty(), "there are files of events");
    lost
}

#[cfg(feature = "lake")]
#[tokio::test(flavor = "multi_thread")]
async fn somebody_is_forgotten_when_a_file_is_back_or_was_given_up() {
    let (lake, away) =
        (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let url = lake.path().display().to_string();
    let mut node = TestNode::start_with(|config| {
        config.cluster.shards = 1;
        (config.lake.url, config.lake.raw) = (url, ByteSize(0));
    })
    .await;
    let now_ms = node.node().app().now_ms() / DAY_MS * DAY_MS;
    assert_eq!(send(&node, None, &orders(now_ms, 0..170, 0)).await, 170);
    // A backup makes the shard write a snapshot; afterwards events are moved to files.
    let order = json!({"url": away.path().join("backup").display().to_string()});
    assert!(node.post_json("/v1/backups", &order).await.is_ok());
    let until_stored = async |node: &TestNode, events: u64| {
        in_time("events in the store", async {
            while node.get("/v1/cluster").await.body["shards"][0]["tiers"]["cold"]["raw"]["events"]
                != events
            {
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            }
        })
        .await;
    };
    let forget = async |node: &TestNode, user: &str| {
        let begun =
            answer(node.request(reqwest::Method::DELETE, &format!("/v1/users/{user}"))).await;
        assert!(begun.is_ok() && begun.body["waits"].is_null(), "{begun:?}");
    };
    let newest =
        async |node: &TestNode| node.get("/v1/events/deletions").await.body["data"][0].clone();
    let until = async |node: &TestNode, holds: fn(&Value) -> bool| {
        in_time("a deletion", async {
            loop {
                let now = newest(node).await;
                if holds(&now) {
                    return now;
                }
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
        })
        .await
    };
    let left = async |node: &TestNode| {
        node.get("/v1/events?from=2020-01-01&limit=1000").await.body["data"]
            .as_array()
            .map(Vec::len)
    };

    until_stored(&node, 170).await;
    let lost = lose(lake.path(), away.path());
    forget(&node, "u3").await;
    let waits = until(&node, |now| now["waits"].is_string()).await;
    assert!(
        waits["state"] == "running" && waits["waits"].to_string().contains("waits for the file"),
        "{waits}"
    );
    let health = node.get("/health").await.body;
    assert!(
        health["status"] == "ok" && health["warnings"].to_string().contains("waits for the file"),
        "{health}"
    );
    assert_eq!(node.metric("tallymesh_replays_waiting").await, 1.0);
    lost.iter().for_each(|(there, here)| std::fs::rename(here, there).expect("moves back"));
    let done = until(&node, |now| now["state"] != "running").await;
    assert_eq!(
        (&done["state"], &done["events"], &done["waits"]),
        (&json!("done"), &json!(10), &Value::Null),
        "{done}"
    );
    assert_eq!(left(&node).await, Some(160));

    until_stored(&node, 160).await;
    node.restart_with(|_| {}).await;
    lose(lake.path(), away.path());
    // A store without any of its files would pass for the wrong one.
    let folder = lake.path().join(node.node().app().router.cluster_id());
    std::fs::write(folder.join("_accepted"), "").expect("writes");
    forget(&node, "u4").await;
    until(&node, |now| now["waits"].is_string()).await;
    let give_up =
        async |file: &str| node.post_json("/v1/events/give-up", &json!({"file": file})).await;
    assert_eq!(give_up("another").await.problem().0, 404);
    let done = in_time("a deletion that goes on", async {
        loop {
            let now = newest(&node).await;
            if now["state"] != "running" {
                return now;
            }
            // There may be one file for each month.
            let file = now["waits"]
                .as_str()
                .and_then(|waits| waits.split("the file ").nth(1)?.split(", which").next());
            if let Some(file) = file {
                assert!([200, 404].contains(&give_up(file).await.status), "{now}");
            }
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    })
    .await;
    assert_eq!((&done["state"], left(&node).await), (&json!("done"), Some(0)), "{done}");
    let counted = node.get("/v1/query?metric=buy&range=30d&agg=events").await.body;
    assert_eq!(counted["data"][0]["values"]["events"], 170, "what was counted stays");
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
    let (entry, command) = (" ".repeat(1 << 20), MetaCommand::RemoveKey { id: "none".into() });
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
async fn a_placeholder_for_a_missing_id_is_not_forgotten_like_a_person() {
    let node = TestNode::start().await;
    let events = json!([{"event": "a", "user_id": "ada", "anonymous_id": "null"}]);
    assert_eq!(send(&node, None, &events).await, 1);
    for refused in [
        answer(node.request(reqwest::Method::DELETE, "/v1/users/null")).await,
        node.post_json("/v1/events/forget", &json!({"users": ["ada", "null"]})).await,
    ] {
        assert_eq!(refused.status, 422, "{refused:?}");
        assert!(refused.body["detail"].to_string().contains("user_id:null"), "{refused:?}");
    }
    assert_eq!(node.get("/v1/events/deletions").await.body["data"], json!([]));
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

#[tokio::test(flavor = "multi_thread")]
async fn a_person_cannot_be_forgotten_for_a_time_only() {
    let words = ["events", "delete", "--user", "ada", "--to", "2026-01-01", "--yes"];
    let (code, said) = run_command(&words, "http://127.0.0.1:9").await;
    assert!(code == 2 && said.contains("cannot be used with"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn somebody_who_is_forgotten_is_nowhere_but_in_the_counts_and_does_not_come_back() {
    let mut node = TestNode::start_with(|config| config.cluster.shards = 2).await;
    let now_ms = node.node().app().now_ms() / DAY_MS * DAY_MS;
    let sales = json!({
        "name": "sales", "event": ["buy"], "dimensions": ["plan"], "value": "properties.amount"
    });
    assert!(node.post_json("/v1/definitions", &sales).await.is_ok());
    assert_eq!(send(&node, None, &orders(now_ms, 0..340, 0)).await, 340);
    // One event from long ago, and one from before the user was identified.
    let old = json!([
        {"event": "buy", "event_id": "old", "timestamp": now_ms - 900 * DAY_MS, "user_id": "u3"},
        {"event": "look", "event_id": "before", "timestamp": now_ms, "anonymous_id": "u3"},
    ]);
    assert_eq!(send(&node, None, &old).await, 2);
    assert!(node.put_json("/v1/profiles/u3", &json!({"plan": "pro"})).await.is_ok());
    // Some events are moved to files before the deletion, and others arrive after that move.
    node.restart_with(|config| config.lake.raw = ByteSize(0)).await;
    assert_eq!(send(&node, None, &orders(now_ms, 340..357, 0)).await, 17);
    let before = numbers(&node).await;
    // Earlier queries have left rows in the cache.
    let buyers = async |node: &TestNode| {
        node.get("/v1/funnel?steps=buy,buy&range=30d").await.body["data"][0]["steps"][0]["people"]
            .as_u64()
    };
    assert_eq!(buyers(&node).await, Some(17));
    let begun = answer(node.request(reqwest::Method::DELETE, "/v1/users/u3")).await;
    assert!(
        begun.is_ok() && begun.body["keeps"].to_string().contains("What was counted stays"),
        "{begun:?}"
    );
    let done = node.take_back("/v1/events/forget", json!({"users": ["u3"]})).await;
    assert_eq!((&done["state"], &done["failure"]), (&json!("done"), &Value::Null), "{done}");
    let of = async |node: &TestNode, user: &str| {
        node.get(&format!("/v1/events?user={user}&from=2020-01-01&limit=1000")).await.body["data"]
            .as_array()
            .map(Vec::len)
    };
    for _ in 0..2 {
        assert_eq!((of(&node, "u3").await, of(&node, "u4").await), (Some(0), Some(21)));
        assert_eq!(buyers(&node).await, Some(16));
        assert_eq!(node.get("/v1/profiles/u3").await.problem().0, 404);
        assert_eq!(
            send(&node, None, &orders(now_ms, 0..357, 0)).await,
            0,
            "a client that tries again brings nobody back"
        );
        node.restart_with(|_| {}).await;
    }
    assert_eq!(numbers(&node).await, before);
    let log = node.get("/v1/audit-log").await.body.to_string();
    assert!(log.contains("people forgotten") && !log.contains("u3"), "{log}");
    let again = json!([{"event": "buy", "event_id": "new", "timestamp": now_ms, "user_id": "u3"}]);
    assert_eq!((send(&node, None, &again).await, of(&node, "u3").await), (1, Some(1)));
    for (asked, code) in
        [(json!({"users": []}), 422), (json!({"users": [""]}), 422), (json!({"people": []}), 400)]
    {
        assert_eq!(node.post_json("/v1/events/forget", &asked).await.problem().0, code, "{asked}");
    }
}

/// A shard deletes at most 250,000 scattered events at once.
#[tokio::test(flavor = "multi_thread")]
async fn somebody_with_very_many_scattered_events_is_forgotten_in_several_passes() {
    const EACH: usize = 255_000;
    let node = TestNode::start_with(|config| config.cluster.shards = 2).await;
    let pair = |name: &str| {
        ["bot", "ada"].map(|user| format!("{}\n", json!({"event": name, "user_id": user}))).concat()
    };
    for _ in 0..EACH / 5_000 {
        assert!(node.post_ndjson(pair("ping").repeat(5_000)).await.is_ok());
    }
    // Some of these are in the other shard, which needs only one pass.
    let others: String = (0..10).map(|name| pair(&format!("look{name}"))).collect();
    assert!(node.post_ndjson(others).await.is_ok());
    let done = node.take_back("/v1/events/forget", json!({"users": ["bot"]})).await;
    assert_eq!((&done["state"], &done["events"]), (&json!("done"), &json!(EACH + 10)), "{done}");
    let latest = async |user: &str| {
        let found = node.get(&format!("/v1/events?user={user}&limit=20")).await;
        found.body["data"].as_array().map(Vec::len)
    };
    assert_eq!((latest("bot").await, latest("ada").await), (Some(0), Some(20)));
}
