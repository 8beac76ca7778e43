//! Cluster settings on a single node: all parts of the node use the same values, which can change
//! at run time.

use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_node::config::RetentionException;
use tallymesh_node::config::units::{Keep, Period};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::{Grain, HOUR_MS, rfc3339};
use tallymesh_storage::clock::{Clock, SystemClock};

use crate::http::harness::{TestNode, answer, in_time, pause, run_command};

async fn setting(node: &TestNode, name: &str) -> Value {
    let settings = node.get("/v1/settings").await.body;
    let all = settings["settings"].as_array().expect("a list");
    all.iter()
        .find(|setting| setting["name"] == name)
        .unwrap_or_else(|| panic!("{name} in {settings}"))["value"]
        .clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_cluster_agreed_on_counts_whatever_the_file_says_later() {
    let mut node = TestNode::start().await;
    let ahead = |hours: i64| {
        json!([{
            "event": "a", "timestamp": SystemClock::new().wall_ms() + hours * HOUR_MS
        }])
    };
    assert_eq!(node.post_json("/v1/events", &ahead(2)).await.counts().1, 0);
    node.restart_with(|config| config.ingest.future_tolerance = Period::hours(3)).await;
    assert_eq!(setting(&node, "ingest.future_tolerance").await, "1h");
    assert_eq!(
        node.post_json("/v1/events", &ahead(2)).await.counts().1,
        0,
        "the cluster's counts, not the file's"
    );
    let cluster = node.get("/v1/cluster").await.body;
    assert_eq!(
        cluster["nodes"][0]["config_drift"],
        json!(["ingest.future_tolerance"]),
        "{cluster}"
    );

    node.set(json!({"ingest.future_tolerance": "3h"})).await;
    assert_eq!(node.post_json("/v1/events", &ahead(2)).await.counts().1, 1);
    node.restart_with(|_| {}).await;
    assert_eq!(setting(&node, "ingest.future_tolerance").await, "3h", "it is kept");
    assert_eq!(node.get("/v1/cluster").await.body["nodes"][0]["config_drift"], json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_asks_before_a_retention_gets_shorter_even_by_omission() {
    let node = TestNode::start().await;
    let set = async |words: &[&str]| {
        run_command(&[&["cluster", "settings"], words].concat(), &node.url("")).await
    };
    assert_eq!(set(&[r#"retention.metrics={ buy = { raw = "1y" } }"#]).await.0, 0);
    let other = r#"retention.metrics={ debug = { day = "forever" } }"#;
    let (code, said) = set(&[other, "retention.minute=360m"]).await;
    assert_eq!(
        Vec::from_iter(said.lines().filter(|line| line.starts_with("Shorter"))),
        [
            "Shorter: counts by minute are kept for 6 hours instead of 2 years.",
            "Shorter: raw events of the metric `buy` are kept for 30 days instead of 1 year.",
        ],
    );
    assert!(code == 1 && said.contains("--yes"), "{said}");
    assert_eq!(set(&[other, "--dry-run"]).await.0, 0);
    assert!(setting(&node, "retention.metrics").await.to_string().contains("buy"));
    assert_eq!(set(&[other, "--yes"]).await.0, 0);
    assert!(!setting(&node, "retention.metrics").await.to_string().contains("buy"));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_new_node_refuses_to_start_with_a_few_minutes_of_raw_events() {
    let mut node = TestNode::start().await;
    node.restart_with(|config| config.retention.raw = Keep::For(Period::minutes(6))).await;
    let empty = tempfile::tempdir().expect("temporary directory");
    let mut config = node.config.clone();
    config.node.data_dir = empty.path().display().to_string();
    let Err(refused) = Box::pin(node.start_another(config)).await else { panic!("it started") };
    assert!(refused.to_string().contains("`retention.raw` is 6 minutes"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_is_checked_whole_and_names_the_version_it_was_made_on() {
    let node = TestNode::start().await;
    assert_eq!(node.get("/v1/settings").await.body["version"], 1);
    for (body, says) in [
        (json!({"set": {"retention.minute": "9y"}}), "retention.hour"),
        (
            json!({"set": {"retention.minute": "30d", "http.addr": "x"}}),
            "each node's configuration",
        ),
        (json!({"set": {"replication": 3, "retention.minute": "30d"}}), "3 nodes"),
        (json!({"set": {"replication": "many"}}), "a number of copies"),
        (json!({"set": {"retention.minute": "30d"}, "version": 7}), "version 1, not 7"),
    ] {
        let refused = node.put_json("/v1/settings", &body).await;
        assert_eq!(refused.problem(), (422, "bad_parameter"), "{body}");
        assert!(
            refused.body["detail"].as_str().is_some_and(|detail| detail.contains(says)),
            "{refused:?}"
        );
    }
    let dry = node
        .put_json("/v1/settings", &json!({"set": {"retention.minute": "30d"}, "dry_run": true}))
        .await;
    assert_eq!((dry.status, &dry.body["version"]), (200, &json!(1)), "{dry:?}");
    assert_eq!(setting(&node, "retention.minute").await, "2y", "nothing of it holds");
    let changed = node
        .put_json(
            "/v1/settings",
            &json!({
                "set": {"retention.minute": "30d", "cardinality.keys_per_metric": 7}, "version": 1
            }),
        )
        .await;
    assert_eq!(
        (changed.status, &changed.body["version"], &changed.body["steps"]),
        (200, &json!(2), &json!([])),
        "{changed:?}"
    );
    assert_eq!(
        (
            setting(&node, "retention.minute").await,
            setting(&node, "cardinality.keys_per_metric").await
        ),
        (json!("30d"), json!("7"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_metric_can_be_kept_for_less_time_than_others_and_no_answer_takes_it_for_zero() {
    let mut node = TestNode::start_with(|config| {
        config.windows.lateness = Period::ZERO;
        config.windows.tick = Period::ms(50);
    })
    .await;
    let hour = Grain::Hour.floor(SystemClock::new().wall_ms()) - 72 * HOUR_MS;
    let event = |n: i64| {
        let name = if n % 2 == 0 { "debug" } else { "buy" };
        json!({"event": name, "event_id": n.to_string(), "timestamp": hour + n * 60_000})
    };
    assert_eq!(
        node.post_json("/v1/events", &json!((0..20).map(event).collect::<Vec<_>>()))
            .await
            .counts()
            .1,
        20
    );
    node.set(json!({"retention.metrics": "{ debug = { minute = \"1d\" } }"})).await;
    assert_eq!(setting(&node, "retention.metrics").await, "{ debug = { minute = \"1d\" } }");
    assert_eq!(setting(&node, "retention.minute").await, "2y");
    let ask = async |node: &TestNode, metric: &str, step: &str| {
        let (from, to) = (rfc3339(hour), rfc3339(hour + HOUR_MS));
        node.get(&format!("/v1/query?metric={metric}&from={from}&to={to}&step={step}&agg=events"))
            .await
    };
    for expired in [false, true] {
        assert_eq!(ask(&node, "debug", "5m").await.problem(), (422, "grain_unavailable"));
        assert!(ask(&node, "buy", "5m").await.is_ok());
        let hours = ask(&node, "debug", "1h").await.body;
        assert_eq!(
            (&hours["data"][0]["values"]["events"], &hours["receipt"]["complete"]),
            (&json!(10), &json!(true)),
            "{hours}"
        );
        if !expired {
            node.restart_with(|_| {}).await;
            node.until("tallymesh_shard_expired_windows_total", |windows| windows >= 10.0).await;
        }
    }
    assert_eq!(node.audit("").await["result"], "agrees");
    // A longer retention does not restore anything.
    node.set(json!({"retention.metrics": "{}"})).await;
    assert_eq!(ask(&node, "debug", "5m").await.problem(), (422, "grain_unavailable"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_can_be_kept_for_less_time_than_others() {
    let node = TestNode::start_with(|config| {
        config.cluster.shards = 1;
        config.windows.lateness = Period::ZERO;
        config.windows.tick = Period::ms(50);
    })
    .await;
    let made = node.post_json("/v1/keys", &json!({"scopes": ["admin"]})).await;
    let admin = made.body["key"].as_str().expect("a key");
    let send = async |key: &str, method: Method, path: &str, body: Value| {
        let sent = answer(node.request(method, path).bearer_auth(key).json(&body)).await;
        assert!(sent.is_ok(), "{path}: {sent:?}");
        sent.body
    };
    send(admin, Method::POST, "/v1/tenants", json!({"name": "trial"})).await;
    let wanted = json!({"scopes": ["ingest", "query"], "tenant": "trial"});
    let made = send(admin, Method::POST, "/v1/keys", wanted).await;
    let trial = made["key"].as_str().expect("a key");
    let hour = Grain::Hour.floor(SystemClock::new().wall_ms()) - 72 * HOUR_MS;
    let events: Vec<Value> = (0..10)
        .map(|n| json!({"event": "buy", "event_id": n.to_string(), "timestamp": hour + n * 60_000}))
        .collect();
    for key in [admin, trial] {
        assert_eq!(send(key, Method::POST, "/v1/events", json!(events)).await["count"], 10);
    }
    let shorter = json!({"set": {"retention.tenants": "{ trial = { minute = \"1d\" } }"}});
    send(admin, Method::PUT, "/v1/settings", shorter).await;
    let get = async |key: &str, path: &str| {
        answer(node.request(Method::GET, path).bearer_auth(key)).await
    };
    let expired = "tallymesh_shard_expired_windows_total{shard=\"0\"} 10\n";
    in_time("minutes that expire", async {
        while !get(admin, "/metrics").await.body.as_str().expect("text").contains(expired) {
            pause().await;
        }
    })
    .await;
    let (from, to) = (rfc3339(hour), rfc3339(hour + HOUR_MS));
    let by =
        |step: &str| format!("/v1/query?metric=buy&from={from}&to={to}&step={step}&agg=events");
    assert_eq!(get(trial, &by("15m")).await.problem(), (422, "grain_unavailable"));
    for (key, step) in [(admin, "15m"), (admin, "1h"), (trial, "1h")] {
        let kept = get(key, &by(step)).await.body;
        assert_eq!(
            (&kept["data"][0]["values"]["events"], &kept["receipt"]["complete"]),
            (&json!(10), &json!(true)),
            "{step}: {kept}"
        );
    }
}

/// Minutes dropped by a short retention are not restored by a longer one, and no answer treats them
/// as zero.
#[tokio::test(flavor = "multi_thread")]
async fn a_longer_retention_holds_from_the_change_on() {
    let mut node = TestNode::start_with(|config| {
        config.retention.minute = Keep::For(Period::hours(1));
        config.windows.lateness = Period::ZERO;
        config.windows.tick = Period::ms(50);
    })
    .await;
    let hour = Grain::Hour.floor(SystemClock::new().wall_ms()) - 24 * HOUR_MS;
    let events: Vec<Value> = (0..10)
        .map(|n| json!({"event": "a", "event_id": n.to_string(), "timestamp": hour + n * 300_000}))
        .collect();
    assert_eq!(node.post_json("/v1/events", &json!(events)).await.counts().1, 10);
    // Minutes are rolled up into hours and days, and removed.
    let blocks = |node: &TestNode| -> u64 {
        node.node().app().router.status().iter().map(|shard| shard.blocks).sum()
    };
    in_time("minutes that go", async {
        while blocks(&node) != 2 {
            tokio::task::yield_now().await;
        }
    })
    .await;

    let raised = node.put_json("/v1/settings", &json!({"set": {"retention.minute": "90d"}})).await;
    let gaps = raised.body["warnings"].as_array().expect("a list");
    assert!(gaps.len() == 1 && gaps[0].to_string().contains("minutes before"), "{raised:?}");
    for round in 0..2 {
        let (from, to) = (rfc3339(hour), rfc3339(hour + HOUR_MS));
        let whole = node.get(&format!("/v1/query?metric=a&from={from}&to={to}")).await;
        assert_eq!(
            (&whole.body["data"][0]["values"]["count"], &whole.body["receipt"]["complete"]),
            (&json!(10), &json!(true)),
            "{whole:?}"
        );
        let by_minutes = node.get(&format!("/v1/query?metric=a&from={from}&to={to}&step=5m")).await;
        assert_eq!(by_minutes.problem(), (422, "grain_unavailable"), "round {round}");
        assert_eq!(by_minutes.body["suggested_step"], "1h", "{by_minutes:?}");
        let promql = node
            .get(&format!(
                "/prometheus/api/v1/query?query=sum(increase(a[30m]))&time={}",
                (hour + HOUR_MS) / 1_000
            ))
            .await;
        assert_ne!(promql.body["data"]["result"][0]["value"][1], "0", "{promql:?}");
        node.restart_with(|_| {}).await;
    }
}

/// Whatever was counted before, nothing of it was old enough to expire, so there is no gap.
#[tokio::test(flavor = "multi_thread")]
async fn history_is_complete_if_the_retention_is_raised_before_the_import() {
    let mut node = TestNode::start_with(|config| {
        let minute = Some(Keep::For(Period::days(1)));
        let short = RetentionException { minute, ..RetentionException::default() };
        config.retention.metrics = [("a".to_owned(), short)].into();
    })
    .await;
    let old = Grain::Hour.floor(SystemClock::new().wall_ms()) - 10 * 365 * 24 * HOUR_MS;
    let events =
        json!([{"event": "a", "event_id": "new"}, {"event": "a", "timestamp": old + 60_000}]);
    assert_eq!(node.post_json("/v1/events", &events).await.counts().1, 1, "one is too old");
    node.restart_with(|_| {}).await;

    let set = json!({"set": {
        "retention.minute": "20y", "retention.hour": "20y", "retention.day": "forever",
        "retention.metrics": "{}"
    }});
    let raised = node.put_json("/v1/settings", &set).await;
    assert_eq!(raised.body["warnings"], json!([]), "{raised:?}");
    assert_eq!(node.post_json("/v1/events", &events).await.counts().1, 1, "one is a duplicate");
    let (from, to) = (rfc3339(old + 60_000), rfc3339(old + 120_000));
    for metric in ["a", "*"] {
        let minute =
            node.get(&format!("/v1/query?metric={metric}&from={from}&to={to}&step=1m")).await;
        assert_eq!(
            (&minute.body["data"][0]["values"]["count"], &minute.body["receipt"]["complete"]),
            (&json!(1), &json!(true)),
            "{minute:?}"
        );
        node.restart_with(|_| {}).await;
    }

    let rows = node.put_json("/v1/settings", &json!({"set": {"retention.journeys": "20y"}})).await;
    assert!(rows.body["warnings"].to_string().contains("no journey rows"), "{rows:?}");

    // Now there is something to lose.
    node.set(json!({"retention.minute": "1y", "retention.hour": "1y", "retention.day": "1y"}))
        .await;
    for _ in 0..2 {
        let raised = node.put_json("/v1/settings", &set).await;
        assert_eq!(raised.body["warnings"].as_array().map(Vec::len), Some(3), "{raised:?}");
    }
    let gone = node.get(&format!("/v1/query?metric=a&from={from}&to={to}")).await;
    assert_ne!(gone.body["receipt"]["complete"], true, "{gone:?}");
}

/// A shard that is stopped with the old exception deletes by it when it starts again.
#[tokio::test(flavor = "multi_thread")]
async fn shards_have_a_new_exception_by_the_time_that_it_is_confirmed() {
    let node = TestNode::start().await;
    let router = &node.node().app().router;
    for own in [r#"{ a = { raw = "1h" } }"#, r#"{ a = { raw = "7d" } }"#, "{}"] {
        node.set(json!({"retention.metrics": own})).await;
        let wanted = router.agreed().state().own_retention();
        for shard in (0..router.shards()).map(ShardId) {
            let has_it = router.local().glance(shard, |state| state.keeping_raw(&wanted).is_none());
            assert_eq!(has_it, Some(true), "{own} in shard {shard}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exception_for_an_unknown_tenant_is_a_warning() {
    let node = TestNode::start().await;
    for (tenant, is_warned) in [("defualt", true), ("default", false)] {
        node.set(json!({"retention.tenants": format!("{{ {tenant} = {{ raw = \"1y\" }} }}")}))
            .await;
        let warnings = node.get("/health").await.body["warnings"].to_string();
        assert_eq!(warnings.contains("no such tenant"), is_warned, "{warnings}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exception_that_cannot_reach_raw_events_is_a_warning() {
    let node = TestNode::start().await;
    let signups = json!({"name": "signups", "event": ["signup"]});
    assert!(node.post_json("/v1/definitions", &signups).await.is_ok());
    for (exceptions, is_warned) in [
        (r#"{ signups = { raw = "1d" } }"#, true),
        (r#"{ "debug_*" = { raw = "1d" } }"#, true),
        (r#"{ signups = { minute = "1d" } }"#, false),
        (r#"{ signups = { raw = "1d" }, signup = { raw = "1d" } }"#, false),
    ] {
        node.set(json!({"retention.metrics": exceptions})).await;
        let warnings = node.get("/health").await.body["warnings"].to_string();
        assert_eq!(warnings.contains("`retention.metrics`"), is_warned, "{exceptions}: {warnings}");
    }
}
