//! Computing a new metric from stored raw events: the result is the same as if the metric had
//! always been defined.

mod budget;
mod uncounted;

use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_node::config::units::{ByteSize, Keep, Period};
use tallymesh_node::panel_metrics::PanelMetrics;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{HistoryEntry, Move};
use tallymesh_protocol::time::{DAY_MS, Grain, MINUTE_MS, rfc3339};
use tallymesh_storage::shard::ShardState;

use crate::http::harness::{TestNode, answer, in_time, pause, until_surveyed};

const NAMES: [&str; 2] = ["signup", "page_view"];

/// Events over three days, the last of which is today.
fn event(now_ms: i64, n: i64) -> Value {
    let plan = ["free", "pro", "team"][n as usize % 3];
    json!({"event": NAMES[(n + n / 72) as usize % 2], "event_id": format!("e{n}"), "timestamp": now_ms - n % 72 * 3_600_000 + n, "user_id": format!("u{}", n % 11),
           "source": "web", "plan": plan, "amount": n as f64 + 0.5})
}

async fn send(node: &TestNode, range: std::ops::Range<i64>) {
    let now_ms = node.node().app().now_ms() / 3_600_000 * 3_600_000;
    let events: Vec<Value> = range.map(|n| event(now_ms, n)).collect();
    assert_eq!(node.post_json("/v1/events", &json!(events)).await.status, 200);
}

async fn rows(node: &TestNode, question: &str) -> Value {
    let got = node
        .get(&format!(
            "/v1/query?range=96h&group_by=plan&agg=events,users,sum(amount),last(amount)&\
             {question}"
        ))
        .await;
    assert!(got.is_ok() && got.body["receipt"]["complete"] == true, "{question}: {got:?}");
    got.body["data"].clone()
}

/// Waits until the past windows of a metric are available.
pub async fn until_done(node: &TestNode, metric: &str) -> Value {
    in_time("a replay", async {
        loop {
            let all = node.get("/v1/replays").await.body;
            let of = all["data"]
                .as_array()
                .and_then(|all| all.iter().find(|one| one["metric"] == metric))
                .cloned()
                .expect("it was begun");
            if of["state"] != "running" {
                return of;
            }
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_question_that_is_kept_has_the_same_answer_out_of_windows_while_events_go_on_coming() {
    let mut node = TestNode::start().await;
    send(&node, 0..600).await;
    let before = rows(&node, "metric=signup").await;
    let kept = answer(node.request(
        Method::POST,
        "/v1/query/keep?metric=signup&range=1h&group_by=plan&agg=sum(amount)",
    ))
    .await;
    assert!(kept.is_ok(), "{kept:?}");
    assert_eq!(
        (&kept.body["definition"]["name"], &kept.body["definition"]["value"]),
        (&json!("signup_by_plan"), &json!("properties.amount"))
    );
    // Partial results are never visible.
    assert_eq!(rows(&node, "metric=signup_by_plan").await, before);
    for n in 0..10 {
        // Half of the events in each batch are duplicates.
        send(&node, 500 + n * 50..600 + n * 50).await;
    }
    let done = until_done(&node, "signup_by_plan").await;
    assert_eq!(
        (&done["state"], &done["read"], done["left_out"].as_array().map(Vec::len)),
        (&json!("done"), &done["events"], Some(0)),
        "{done}"
    );
    send(&node, 1_000..1_200).await;
    for restarts in 0..2 {
        let metric = node.get("/v1/query?range=96h&metric=signup_by_plan&agg=sum(amount)").await;
        assert_eq!(metric.body["receipt"]["sources"], json!(["hot"]), "{metric:?}");
        assert_eq!(
            rows(&node, "metric=signup_by_plan").await,
            rows(&node, "metric=signup").await,
            "after {restarts} restarts"
        );
        assert_eq!(node.audit("range=7d").await["result"], "agrees");
        node.restart_with(|_| {}).await;
    }
    let again = answer(
        node.request(Method::POST, "/v1/query/keep?metric=signup&range=1h&group_by=country"),
    )
    .await;
    assert_eq!(again.problem(), (422, "bad_parameter"), "{again:?}");
    let people = node.request(Method::POST, "/v1/query/keep?metric=signup&range=1h&agg=people");
    assert_eq!(answer(people).await.problem(), (422, "bad_parameter"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrected_metric_is_made_anew_where_raw_events_are_whole_and_nowhere_else() {
    let node = TestNode::start_with(|config| config.retention.raw = Keep::For(Period::ZERO)).await;
    let definition = |events: &[&str]| {
        json!({
            "name": "sales", "event": events, "dimensions": ["plan"], "value": "properties.amount"
        })
    };
    assert!(node.post_json("/v1/definitions", &definition(&["page_view"])).await.is_ok());
    // These events are counted, but not stored, because the raw retention is zero.
    for range in [0..1, 72..73, 30..72, 102..144] {
        send(&node, range).await;
    }
    node.set(json!({"retention.raw": "30d"})).await;
    let now_ms = node.node().app().now_ms() / 3_600_000 * 3_600_000;
    let past: Vec<Value> = (0..90)
        .map(|n| {
            json!({
                "event": "signup",
                "event_id": format!("p{n}"),
                "timestamp": now_ms - (10 + n % 2) * 86_400_000,
                "plan": "pro",
                "amount": 2
            })
        })
        .collect();
    assert_eq!(node.post_json("/v1/events", &json!(past)).await.counts().1, 90);
    let question = "/v1/query?metric=sales&range=30d&agg=events,sum";
    let old = node.get(question).await.body["data"].clone();
    assert!(node.post_json("/v1/definitions", &definition(&["signup"])).await.is_ok());
    let dry = node.post_json("/v1/replays", &json!({"metric": "sales", "dry_run": true})).await;
    assert!(dry.is_ok() && dry.body["state"] == "planned", "{dry:?}");
    assert_eq!(dry.body["events"], 90, "{dry:?}");
    let left_out = dry.body["left_out"].to_string();
    assert!(left_out.contains("raw events no longer exist"), "{dry:?}");
    assert_eq!(node.get(question).await.body["data"], old, "it was only tried");

    assert!(node.post_json("/v1/replays", &json!({"metric": "sales"})).await.is_ok());
    let done = until_done(&node, "sales").await;
    assert_eq!(done["state"], "done", "{done}");
    let days = node.get(&format!("{question}&step=1d")).await.body["data"].clone();
    let sums: Vec<(u64, f64)> = days
        .as_array()
        .expect("rows")
        .iter()
        .map(|row| {
            (
                row["values"]["events"].as_u64().expect("a number"),
                row["values"]["sum"].as_f64().expect("a sum"),
            )
        })
        .collect();
    assert_eq!(sums[..2], [(45, 90.0), (45, 90.0)], "{days}");
    let rest: u64 = sums[2..].iter().map(|(events, _)| events).sum();
    assert_eq!(json!(rest), old[0]["values"]["events"], "as they were: {days}");
    let forgotten = answer(node.request(Method::DELETE, "/v1/replays/sales")).await;
    assert_eq!(forgotten.body["data"], json!([]));
    assert_eq!(
        answer(node.request(Method::DELETE, "/v1/replays/sales")).await.problem(),
        (404, "not_found")
    );
    assert_eq!(
        node.post_json("/v1/replays", &json!({"metric": "signup"})).await.problem(),
        (422, "bad_parameter")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn windows_that_left_for_files_are_made_anew_as_well() {
    let mut node = TestNode::start_with(crate::http::lake::crowded).await;
    let definition = |name: &str, events: &[&str]| {
        json!({
            "name": name, "event": events, "dimensions": ["plan"], "value": "properties.amount"
        })
    };
    for (name, events) in [("sales", &NAMES[..1]), ("right", &NAMES[1..])] {
        assert!(node.post_json("/v1/definitions", &definition(name, events)).await.is_ok());
    }
    send(&node, 0..3_000).await;
    let stored = tempfile::tempdir().expect("a directory");
    let url = stored.path().display().to_string();
    node.restart_with(|config| (config.lake.url, config.lake.hot) = (url, ByteSize(0))).await;
    node.until("tallymesh_history_files_stored_total", |files| files >= 2.0).await;
    let table = "/iceberg/v1/namespaces/default/tables/rollups_1h";
    assert!(node.get(table).await.is_ok());
    assert!(node.post_json("/v1/definitions", &definition("sales", &NAMES[1..])).await.is_ok());
    assert_ne!(rows(&node, "metric=sales").await, rows(&node, "metric=right").await);
    let begun = node.post_json("/v1/replays", &json!({"metric": "sales"})).await;
    assert!(begun.is_ok() && begun.body["left_out"] == json!([]), "{begun:?}");
    assert_eq!(until_done(&node, "sales").await["state"], "done");
    for restarts in 0..2 {
        assert_eq!(
            rows(&node, "metric=sales").await,
            rows(&node, "metric=right").await,
            "after {restarts} restarts"
        );
        assert!(node.get(table).await.is_ok(), "the table waits for files without the old windows");
        in_time("an audit", async {
            while node.audit("range=7d").await["result"] != "agrees" {
                pause().await;
            }
        })
        .await;
        node.restart_with(|_| {}).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_day_that_lost_raw_events_without_a_record_keeps_its_numbers() {
    let node = TestNode::start_with(|config| config.cluster.shards = 1).await;
    let definition = json!({"name": "all", "event": NAMES, "dimensions": ["plan"]});
    assert!(node.post_json("/v1/definitions", &definition).await.is_ok());
    send(&node, 0..10).await;
    send(&node, 10..20).await;
    let router = &node.node().app().router;
    let deadline = tokio::time::Instant::now() + std::time::Duration::from_secs(10);
    let number = router.look(ShardId(0), deadline, ShardState::moves).await.expect("it is led");
    let entry = HistoryEntry { number, what: Move::LeaveRaw { below: 10, files: Vec::new() } };
    assert!(router.local().move_history(ShardId(0), &entry, &[""; 0]).await.expect("decided"));

    assert!(node.post_json("/v1/replays", &json!({"metric": "all"})).await.is_ok());
    let ended = until_done(&node, "all").await;
    assert!(ended["state"] == "failed" && ended.to_string().contains("no longer exist"), "{ended}");
    let got = node.get("/v1/query?metric=all&range=96h").await;
    assert_eq!(got.body["data"][0]["values"]["count"], 20, "{got:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn events_that_left_for_files_are_read_there() {
    let mut node = TestNode::start_with(|config| config.cluster.shards = 1).await;
    for n in 0..40 {
        send(&node, n * 1_000..(n + 1) * 1_000).await;
    }
    node.restart_with(|config| config.lake.raw = ByteSize::kib(64)).await;
    node.until("tallymesh_shard_raw_file_bytes", |bytes| bytes > 0.0).await;
    let expected = rows(&node, "metric=page_view").await;
    assert!(
        answer(node.request(
            Method::POST,
            "/v1/query/keep?metric=page_view&range=1h&group_by=plan&agg=sum(amount)&as=views"
        ))
        .await
        .is_ok()
    );
    assert_eq!(until_done(&node, "views").await["state"], "done");
    assert_eq!(rows(&node, "metric=views").await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dimension_that_a_metric_got_later_is_read_out_of_events_until_its_past_is_made() {
    let mut node = TestNode::start().await;
    let define = |dimensions: &[&str]| {
        json!({
            "name": "signups", "event": ["signup"], "dimensions": dimensions
        })
    };
    assert!(node.post_json("/v1/definitions", &define(&["plan"])).await.is_ok());
    send(&node, 0..600).await;
    assert!(node.post_json("/v1/definitions", &define(&["plan", "amount"])).await.is_ok());
    let by_plan = "/v1/query?metric=signup&range=96h&group_by=plan";
    let all = node.get(by_plan).await.body;
    assert_eq!(all["receipt"]["sources"], json!(["hot"]), "{all}");
    let with_amount = format!("{by_plan}&filter=!amount:");
    let before = node.get(&with_amount).await.body;
    assert_eq!(
        (&before["receipt"]["sources"], &before["data"]),
        (&json!(["raw"]), &all["data"]),
        "each has one"
    );

    assert!(node.post_json("/v1/replays", &json!({"metric": "signups"})).await.is_ok());
    assert_eq!(until_done(&node, "signups").await["state"], "done");
    // Restart, because the node caches this for a few seconds.
    node.restart_with(|_| {}).await;
    let after = node.get(&with_amount).await.body;
    assert_eq!((&after["receipt"]["sources"], &after["data"]), (&json!(["hot"]), &all["data"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_dashboard_shows_all_the_time_is_counted_and_nobody_need_know() {
    let node = TestNode::start().await;
    send(&node, 0..7_200).await;
    let query = json!({"metric": "signup", "group_by": ["plan"], "agg": ["count", "users"]});
    // The second panel groups by `amount`, which has too many distinct values.
    let panels = json!([
        {"id": "plans", "kind": "query", "query": query},
        {"id": "amounts", "kind": "query", "query": {"metric": "signup", "group_by": "amount"}}
    ]);
    let choice = json!([{"label": "Source", "dimension": "source"}]);
    assert!(
        node.put_json(
            "/v1/dashboards/growth",
            &json!({"title": "Growth", "panels": panels, "variables": choice})
        )
        .await
        .is_ok()
    );
    let question =
        "/v1/query?metric=signup&group_by=plan&agg=count,users&range=96h&compare=previous";
    let before = node.get(question).await.body;
    assert_eq!(before["receipt"]["sources"], json!(["raw"]));

    let (mut panel_metrics, app) = (PanelMetrics::default(), node.node().app());
    panel_metrics.run_once(app).await;
    assert_eq!(until_done(&node, "signup_by_plan_and_source").await["state"], "done");
    send(&node, 7_200..7_500).await;
    let after = node.get(question).await.body;
    assert_eq!(after["receipt"]["sources"], json!(["hot"]), "{after}");
    let chosen = node.get(&format!("{question}&filter=source:web")).await.body;
    assert_eq!((&chosen["receipt"]["sources"], &chosen["data"]), (&json!(["hot"]), &after["data"]));
    let counts = |body: &Value| -> u64 {
        body["data"]
            .as_array()
            .expect("rows")
            .iter()
            .filter_map(|row| row["values"]["count"].as_u64())
            .sum()
    };
    let every = node.get("/v1/query?metric=signup&range=96h").await.body;
    assert!(counts(&before) > 0 && counts(&after) == counts(&every), "{before} {after} {every}");
    let metrics = node.get("/v1/metrics").await.body;
    let made: Vec<&Value> = metrics["metrics"]
        .as_array()
        .expect("a list")
        .iter()
        .filter(|metric| metric["automatic"] == true)
        .collect();
    assert!(matches!(made[..], [one] if one["name"] == "signup_by_plan_and_source"), "{metrics}");
    let kept = answer(
        node.request(Method::POST, "/v1/query/keep?metric=signup&range=1h&group_by=plan,source"),
    )
    .await;
    assert_eq!(
        kept.body["definition"]["name"], "signup_by_plan_and_source",
        "whoever asks for the same gets it: {kept:?}"
    );
    assert_eq!(until_done(&node, "signup_by_plan_and_source").await["state"], "done");

    let removed =
        answer(node.request(Method::DELETE, "/v1/definitions/signup_by_plan_and_source")).await;
    assert!(removed.is_ok(), "{removed:?}");
    PanelMetrics::default().run_once(app).await;
    assert_eq!(
        node.get("/v1/definitions").await.body["definitions"],
        json!([]),
        "whoever removed it does not get it again"
    );
    assert_eq!(node.get(question).await.body["receipt"]["sources"], json!(["raw"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_metric_is_defined_for_a_panel_whose_events_have_their_own_retention() {
    let query = json!({"metric": "signup", "group_by": ["plan"]});
    let growth =
        json!({"title": "Growth", "panels": [{"id": "a", "kind": "query", "query": query}]});
    for (setting, exception, defined) in [
        ("retention.metrics", r#"{ signup = { day = "90d" } }"#, 0),
        ("retention.metrics", r#"{ signup = { raw = "1d" } }"#, 0),
        ("retention.tenants", r#"{ default = { raw = "1d" } }"#, 0),
        ("retention.metrics", r#"{ other = { day = "90d", raw = "1d" } }"#, 1),
    ] {
        let node = TestNode::start().await;
        node.set(json!({setting: exception})).await;
        send(&node, 0..100).await;
        assert!(node.put_json("/v1/dashboards/growth", &growth).await.is_ok());
        PanelMetrics::default().run_once(node.node().app()).await;
        let all = node.get("/v1/definitions").await.body;
        assert_eq!(all["definitions"].as_array().map(Vec::len), Some(defined), "{exception}");
    }
}

/// Sends ten events with a name and a plan, dated so many minutes ago.
async fn ten(node: &TestNode, name: &str, plan: &str, minutes: i64) {
    let time_ms = node.node().app().now_ms() - minutes * MINUTE_MS;
    let event = json!({"event": name, "timestamp": time_ms, "plan": plan});
    assert_eq!(node.post_json("/v1/events", &json!(vec![event; 10])).await.counts().1, 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_metric_answers_for_its_events_only_if_it_has_counted_them_all_and_no_others() {
    let node = TestNode::start().await;
    let define = async |name: &str, events: &[&str]| {
        let definition = json!({"name": name, "event": events, "dimensions": ["plan"]});
        let defined = node.post_json("/v1/definitions", &definition).await;
        assert!(defined.is_ok(), "{defined:?}");
        until_surveyed(&node).await;
    };
    let remove = async |name: &str| {
        let path = format!("/v1/definitions/{name}");
        assert!(answer(node.request(Method::DELETE, &path)).await.is_ok());
    };
    let asked = async |query: &str| {
        let body = node.get(&format!("/v1/query?range=3h&{query}")).await.body;
        let row = &body["data"][0];
        json!([row["group"], row["values"]["count"], body["receipt"]["sources"][0]])
    };
    // In each case, the metric has as many events as there are, apart from the latest minutes.
    ten(&node, "a", "pro", 0).await;
    define("too_late", &["a"]).await;
    ten(&node, "a", "pro", 60).await;

    define("renamed", &["b"]).await;
    ten(&node, "b", "pro", 60).await;
    ten(&node, "c", "free", 60).await;
    define("renamed", &["c"]).await;

    define("paused", &["d"]).await;
    ten(&node, "d", "pro", 60).await;
    remove("paused").await;
    ten(&node, "d", "pro", 0).await;
    define("paused", &["d"]).await;

    define("extended", &["e"]).await;
    ten(&node, "e", "pro", 60).await;
    ten(&node, "f", "pro", 0).await;
    define("extended", &["e", "f"]).await;
    // It has no dimensions, so `extended` could answer for it.
    let both = json!({"name": "both", "event": ["e", "f"]});
    assert!(node.post_json("/v1/definitions", &both).await.is_ok());

    let mut wrong = Vec::new();
    for (metric, query, group, count) in [
        ("too_late", "metric=a&group_by=plan", json!({"plan": "pro"}), 20),
        ("renamed", "metric=c&group_by=plan", json!({"plan": "free"}), 10),
        ("paused", "metric=d&group_by=plan", json!({"plan": "pro"}), 20),
        ("extended", "metric=both&group_by=plan", json!({"plan": "pro"}), 20),
    ] {
        let before = asked(query).await;
        wrong.extend((before != json!([group, count, "raw"])).then_some((metric, before)));
    }
    assert_eq!(wrong, []);
    assert!(node.post_json("/v1/replays", &json!({"metric": "too_late"})).await.is_ok());
    assert_eq!(until_done(&node, "too_late").await["state"], "done");
    assert_eq!(asked("metric=a&group_by=plan").await, json!([{"plan": "pro"}, 20, "hot"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn windows_that_are_all_that_is_left_of_a_day_are_not_replaced() {
    for is_beyond_budget in [false, true] {
        let node = TestNode::start_with(|config| {
            config.retention.raw = Keep::For(Period::ZERO);
            config.cluster.shards = 1;
            config.cardinality.event_names = 10;
        })
        .await;
        let day_ms = Grain::Day.floor(node.node().app().now_ms()) - 20 * DAY_MS;
        let sales = json!({"name": "sales", "event": ["buy"]});
        assert!(node.post_json("/v1/definitions", &sales).await.is_ok());
        if is_beyond_budget {
            for n in 0..20 {
                ten(&node, &format!("junk{n}"), "pro", 0).await;
            }
        } else {
            node.set(json!({"retention.metrics": r#"{ buy = { day = "7d" } }"#})).await;
        }
        for _ in 0..3 {
            buy_at(&node, day_ms).await;
        }
        node.set(json!({"retention.raw": "30d"})).await;
        let day = json!({"metric": "sales", "from": rfc3339(day_ms), "to": rfc3339(day_ms + 1)});
        let replay = node.post_json("/v1/replays", &day).await;
        assert!(replay.body["detail"].to_string().contains("no longer exist"), "{replay:?}");

        buy_at(&node, day_ms).await;
        let late = json!({"event": "buy", "from": rfc3339(day_ms)});
        let deletion = node.post_json("/v1/events/delete", &late).await;
        assert!(deletion.body["detail"].to_string().contains("no longer exist"), "{deletion:?}");
        let counted = node.get("/v1/query?metric=sales&range=30d").await.body;
        assert_eq!(counted["data"][0]["values"]["count"], 4, "{counted}");
    }
}

async fn buy_at(node: &TestNode, time_ms: i64) {
    let event = json!({"event": "buy", "timestamp": time_ms, "plan": "free"});
    assert_eq!(node.post_json("/v1/events", &event).await.counts().1, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_beyond_the_budget_keeps_the_frequent_keys_and_counts_the_rest() {
    let node = TestNode::start_with(|config| {
        config.cluster.shards = 1;
        config.cardinality.metrics.insert("view_by_page".to_owned(), 3);
    })
    .await;
    let views = "abcxxxxyyyzzdef".chars().map(|page| json!({"event": "view", "page": page}));
    node.post_json("/v1/events", &views.collect()).await;
    answer(node.request(Method::POST, "/v1/query/keep?metric=view&range=1h&group_by=page")).await;
    assert_eq!(until_done(&node, "view_by_page").await["other_events"], 6);
}
