//! Rules beyond a threshold on one metric: comparisons with the past, formulas, PromQL and funnels.

use serde_json::{Value, json};
use tallymesh_cluster::meta::losses::{Loss, Losses};
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::time::Grain;

use super::{MINUTE_MS, Receiver, node, save, send, until};
use crate::http::harness::{TestNode, in_time, pause, until_surveyed};

/// Like [`until`], but first waits for an outcome, because a rule without one is `ok`, too.
async fn until_judged(node: &TestNode, name: &str, state: &str) -> Value {
    in_time("an outcome", async {
        while node.node().app().router.agreed().state().alerts.standing("default", name).is_none() {
            pause().await;
        }
    })
    .await;
    until(node, name, state).await
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_unusual_is_told_without_a_number_to_compare_with() {
    let (node, receiver) = (node().await, Receiver::new().await);
    assert!(
        node.put_json("/v1/channels/ops", &json!({"kind": "webhook", "url": receiver.url()}))
            .await
            .is_ok()
    );
    // 1 800 events in the last day make 75 per hour, but none arrived in the last hour.
    send(&node, "purchase", 70..130, 30).await;
    let rule = json!({
        "query": {"metric": "purchase", "tz": "Europe/Berlin"}, "when": "unusual", "to": "ops"
    });
    let tried = node.post_json("/v1/alerts/test", &json!({"rule": rule, "range": "1d"})).await;
    assert_eq!(
        (&tried.body["messages"], tried.body["incidents"].as_array().map(Vec::len)),
        (&json!(1), Some(1)),
        "{tried:?}"
    );
    save(&node, "purchases", rule).await;
    let message = receiver.next(200).await;
    assert_eq!(
        message["tallymesh"]["says"],
        json!(["purchase is 0, 100% less than the expected 6"]),
        "{message}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn formulas_and_promql_are_judged_as_well() {
    let (node, receiver) = (node().await, Receiver::new().await);
    assert!(
        node.put_json("/v1/channels/ops", &json!({"kind": "webhook", "url": receiver.url()}))
            .await
            .is_ok()
    );
    for (event, each) in [("purchase", 30), ("refund", 10), ("chargeback", 10)] {
        send(&node, event, 0..30, each).await;
    }
    let formula = json!({"formula": "(refund + chargeback) / purchase", "name": "money back"});
    save(&node, "money_back", json!({"query": formula, "when": "> 20%", "to": "ops"})).await;
    let message = receiver.next(200).await;
    let said = message["tallymesh"]["says"][0].as_str().unwrap_or_default();
    assert!(said.starts_with("money back is ") && said.ends_with('%'), "{message}");

    // As in Prometheus, there is one incident for each matching series.
    let expression = "sum by (country_code) (increase(refund[5m])) > 20";
    save(&node, "refunds", json!({"query": {"promql": expression}, "to": "ops"})).await;
    let message = receiver.next(200).await;
    assert_eq!(
        (&message["alerts"][0]["labels"]["country_code"], &message["tallymesh"]["when"]),
        (&json!("DE"), &json!(expression))
    );
    let rules = node.get("/prometheus/api/v1/rules").await.body;
    assert_eq!(rules["data"]["groups"][0]["rules"][1]["query"], expression, "{rules}");
    let incidents = node.get("/v1/incidents").await.body;
    let metrics: Vec<&Value> =
        incidents["data"].as_array().expect("a list").iter().map(|of| &of["metrics"]).collect();
    assert!(
        metrics.contains(&&json!(["refund"]))
            && metrics.contains(&&json!(["refund", "chargeback", "purchase"])),
        "{incidents}"
    );

    let slip =
        save(&node, "slip", json!({"query": {"promql": "sum(rate(refnd[5m]))"}, "when": "> 1"}))
            .await;
    assert!(slip["warnings"].to_string().contains("did you mean `refund`"), "{slip}");
    let broken = node
        .put_json("/v1/alerts/x", &json!({"query": {"promql": "sum(refund"}, "when": "> 1"}))
        .await;
    assert_eq!(
        (broken.problem(), broken.body["field"].as_str()),
        ((422, "bad_parameter"), Some("promql")),
        "{broken:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_whose_exclusion_has_no_effect_gets_a_warning_and_is_judged() {
    let node = node().await;
    send(&node, "refund", 0..30, 10).await;
    let rule = json!({"query": {"promql": r#"sum(increase(refund{country!="DE"}[5m])) > 20"#}});
    let tried = node.post_json("/v1/alerts/test", &json!({"rule": rule, "range": "1h"})).await.body;
    for answer in [tried, save(&node, "abroad", rule).await] {
        assert!(answer["warnings"].to_string().contains("did you mean `country_code`"), "{answer}");
    }
    until(&node, "abroad", "firing").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_cannot_be_judged_yet_says_until_when_and_is_not_well() {
    let node = node().await;
    send(&node, "page_view", 0..180, 5).await;
    let rule = json!({"query": {"metric": "page_view"}, "when": "dropped > 20% hour"});
    let tried = node.post_json("/v1/alerts/test", &json!({"rule": rule, "range": "1d"})).await;
    assert_eq!(tried.body["young"]["needs"], "a day", "{tried:?}");
    let saved = save(&node, "dropped", rule).await;
    assert!(saved["warnings"].to_string().contains("it needs a day of history"), "{saved}");
    let alert = until(&node, "dropped", "unknown").await;
    assert_eq!(alert["judged_from"], tried.body["young"]["judged_from"], "{alert}");
    // The rule is first judged one day and two hours after the first events.
    let from: jiff::Timestamp =
        alert["judged_from"].as_str().expect("a time").parse().expect("a time");
    let hours = (from.as_millisecond() - node.node().app().now_ms()) as f64 / 3_600_000.0;
    assert!((22.9..23.1).contains(&hours), "{hours}: {alert}");
    save(&node, "new", json!({"query": {"metric": "nothing_yet"}, "when": "dropped > 20% hour"}))
        .await;
    assert!(until(&node, "new", "unknown").await["judged_from"].is_null());
}

#[tokio::test(flavor = "multi_thread")]
async fn time_before_a_definition_is_no_drop_and_a_replay_ends_the_wait() {
    let node = node().await;
    send(&node, "buy", 0..1_600, 3).await;
    let sales = json!({"name": "sales", "event": ["buy"]});
    assert!(node.post_json("/v1/definitions", &sales).await.is_ok());
    until_surveyed(&node).await;
    let defined_ms = node.node().app().now_ms();
    // The metric only counts these late events.
    let late =
        [100, 50].map(|ago| json!({"event": "buy", "timestamp": defined_ms - ago * MINUTE_MS}));
    assert!(node.post_json("/v1/events", &json!(late)).await.is_ok());
    let rules = [
        ("low", json!({"metric": "sales", "over": "1h"}), "< 100", 60),
        ("none", json!({"metric": "sales", "over": "20m"}), "absent", 20),
        ("excess", json!({"formula": "buy - sales", "over": "1h"}), "> 100", 60),
        ("shifted", json!({"promql": "sum(increase(sales[1h] offset 10m))"}), "< 100", 70),
        (
            "inner",
            json!({"promql": "min_over_time(sum(increase(sales[1h]))[20m:1m])"}),
            "< 100",
            80,
        ),
    ];
    for (name, query, when, minutes) in &rules {
        let saved = save(&node, name, json!({"query": query, "when": when})).await;
        assert!(saved["warnings"].to_string().contains("replay --metric sales"), "{saved}");
        let alert = until(&node, name, "unknown").await;
        assert!(alert["troubles"].to_string().contains("replay --metric sales"), "{alert}");
        let from: jiff::Timestamp =
            alert["judged_from"].as_str().expect("a time").parse().expect("a time");
        assert!(((from.as_millisecond() - defined_ms) / MINUTE_MS - minutes).abs() <= 1, "{alert}");
    }
    assert!(node.post_json("/v1/replays", &json!({"metric": "sales"})).await.is_ok());
    for (name, ..) in rules {
        until(&node, name, "ok").await;
    }
    assert_eq!(node.get("/v1/incidents").await.body["data"], json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_funnel_counts_people_once_however_often_they_began() {
    let node = node().await;
    let now_ms = node.node().app().now_ms();
    // 60 % convert at once, and everybody begins twice more.
    let events = (0..100).flat_map(|user| {
        let steps = [("begun", 240), ("begun", 360), ("begun", 480), ("done", 479)];
        steps.into_iter().take(if user < 60 { 4 } else { 3 }).map(move |(event, ago)| {
            let (user, at_ms) = (format!("u{user}"), now_ms - ago * MINUTE_MS);
            json!({"event": event, "user_id": user, "timestamp": at_ms, "plan": "pro"})
        })
    });
    assert!(node.post_json("/v1/events", &events.collect()).await.is_ok());
    let incidents = async |funnel: &str, when: &str| {
        let rule = json!({"query": {"funnel": funnel, "over": "12h"}, "when": when});
        let tried = node.post_json("/v1/alerts/test", &json!({"rule": rule, "range": "1d"})).await;
        tried.body["incidents"].as_array().unwrap_or_else(|| panic!("{tried:?}")).len()
    };
    assert_eq!(incidents("begun,done", "< 50%").await, 0);
    assert_eq!(incidents("begun,done", "< 90%").await, 1);

    // A property that looks misspelt gets a warning, but may also be one that a bug has dropped.
    assert_eq!(incidents("begun,done{plna:pro}", "< 50%").await, 1);
    let slip = json!({"query": {"funnel": "begun,done{plna:pro}"}, "when": "< 50%"});
    let slip = save(&node, "slip", slip).await;
    assert!(slip["warnings"].to_string().contains("plna"), "{slip}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_funnel_is_judged_by_people_whose_time_has_passed() {
    let (node, receiver) = (node().await, Receiver::new().await);
    assert!(
        node.put_json("/v1/channels/ops", &json!({"kind": "webhook", "url": receiver.url()}))
            .await
            .is_ok()
    );
    let now_ms = node.node().app().now_ms();
    // One attempt starts every minute. Until three hours ago all of them were completed; those of
    // the last hour still have time.
    let line = |event: &str, ago: i64, at_ms: i64| {
        format!(
            "{{\"event\":\"{event}\",\"event_id\":\"{event}-{ago}\",\"timestamp\":{at_ms},\"\
             user_id\":\"u{ago}\"}}\n"
        )
    };
    let mut lines = String::new();
    for ago in 0..400 {
        let at_ms = now_ms - ago * MINUTE_MS;
        lines += &line("begun", ago, at_ms);
        if ago > 180 {
            lines += &line("done", ago, at_ms + MINUTE_MS / 2);
        }
    }
    assert!(node.post_ndjson(lines).await.is_ok());
    let rule = json!({
        "query": {"funnel": "begun,done", "window": "1h", "over": "1h"},
        "when": "< 50%",
        "to": "ops"
    });
    let tried = node.post_json("/v1/alerts/test", &json!({"rule": rule, "range": "1d"})).await;
    assert_eq!(
        (&tried.body["messages"], tried.body["incidents"].as_array().map(Vec::len)),
        (&json!(1), Some(1)),
        "{tried:?}"
    );
    save(&node, "signing_up", rule.clone()).await;
    let message = receiver.next(200).await;
    assert_eq!(message["tallymesh"]["says"], json!(["begun → done is 0%"]), "{message}");
    let slip =
        save(&node, "slip", json!({"query": {"funnel": "begun,dne"}, "when": "< 50%"})).await;
    assert!(slip["warnings"].to_string().contains("did you mean `done`"), "{slip}");

    // Nobody who is judged entered in this time, but their last steps may lie in it.
    let loss = Loss::new(now_ms, [(0, Some(now_ms - 50 * MINUTE_MS))].into());
    node.node().app().router.decide(loss.record(1, &Default::default())).await.expect("recorded");
    let blind = save(&node, "blind", rule).await;
    assert!(blind["warnings"].to_string().contains("data was lost"), "{blind}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_whose_metric_is_removed_is_unknown_and_not_resolved() {
    let node = node().await;
    let sales = json!({"name": "sales", "event": ["buy"]});
    assert!(node.post_json("/v1/definitions", &sales).await.is_ok());
    until_surveyed(&node).await;
    send(&node, "buy", 0..30, 1).await;
    save(&node, "many", json!({"query": {"metric": "sales", "over": "1h"}, "when": "> 100"})).await;
    until(&node, "many", "ok").await;
    let removing = node.request(reqwest::Method::DELETE, "/v1/definitions/sales");
    assert!(crate::http::harness::answer(removing).await.is_ok());
    let alert = until(&node, "many", "unknown").await;
    assert!(alert["troubles"].to_string().contains("was removed"), "{alert}");
}

#[tokio::test(flavor = "multi_thread")]
async fn steady_events_do_not_rise_where_last_week_has_lost_its_minutes() {
    let node = node().await;
    node.set(json!({"retention.minute": "171h"})).await;
    for hour in (0..8).chain(168..178) {
        send(&node, "a", hour * 60..(hour + 1) * 60, 60).await;
    }
    for when in ["rose > 20% hour", "dropped > 20% hour"] {
        let rule = json!({"query": {"metric": "a"}, "when": when});
        let tried = node.post_json("/v1/alerts/test", &json!({"rule": rule, "range": "5h"})).await;
        assert_eq!(tried.body["incidents"], json!([]), "{when}: {tried:?}");
    }
    // A real rise is found, so the rules above were judged.
    send(&node, "a", 0..60, 150).await;
    let rule = json!({"query": {"metric": "a"}, "when": "rose > 20% hour"});
    let tried = node.post_json("/v1/alerts/test", &json!({"rule": rule, "range": "5h"})).await;
    assert_eq!(tried.body["incidents"].as_array().map(Vec::len), Some(1), "{tried:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sum_with_events_in_every_minute_can_be_compared_by_days() {
    let node = node().await;
    for day in 0..11 {
        send(&node, "a", day * 1_440..(day + 1) * 1_440, 1).await;
    }
    let rule = json!({"query": {"metric": "a", "agg": "sum"}, "when": "dropped > 20% day"});
    let tried = node.post_json("/v1/alerts/test", &json!({"rule": rule, "range": "1d"})).await;
    assert_eq!(tried.body["incidents"], json!([]), "{tried:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_is_unknown_if_minutes_expire_before_they_are_judged() {
    let node = node().await;
    node.set(json!({"retention.minute": "1h", "windows.lateness": "2h"})).await;
    send(&node, "a", 0..300, 1).await;
    for (name, when) in [("none", "absent"), ("few", "< 3"), ("many", "> 20"), ("odd", "unusual")] {
        let saved = save(&node, name, json!({"query": {"metric": "a"}, "when": when})).await;
        assert!(saved["warnings"].to_string().contains("retention.minute"), "{saved}");
        let alert = until(&node, name, "unknown").await;
        assert!(alert["troubles"].to_string().contains("retention.minute"), "{alert}");
    }
    assert_eq!(node.get("/v1/incidents").await.body["data"], json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_that_sampling_can_mislead_is_saved_with_a_warning() {
    let node = node().await;
    send(&node, "a", 0..3, 1).await;
    node.set(json!({"sampling.events": "{ a = 0.01 }"})).await;
    for (name, when, min_events, is_warned) in [
        ("none", "absent", None, true),
        ("many", "> 20", Some(200), true),
        ("any", "> 20", None, false),
    ] {
        let mut rule = json!({"query": {"metric": "a"}, "when": when});
        if let Some(min_events) = min_events {
            rule["min_events"] = json!(min_events);
        }
        let saved = save(&node, name, rule).await;
        assert_eq!(saved["warnings"].to_string().contains("is sampled"), is_warned, "{saved}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_rule_finds_no_incidents_in_minutes_that_have_expired() {
    let node = node().await;
    node.set(json!({"retention.minute": "3h"})).await;
    send(&node, "a", 0..600, 1).await;
    for (name, query, when) in [
        ("none", json!({"metric": "a"}), "absent"),
        ("few", json!({"metric": "a", "group_by": "country_code"}), "< 1"),
        ("many", json!({"metric": "a"}), "> 20"),
        ("promql", json!({"promql": "sum(increase(a[5m]))"}), "> 20"),
    ] {
        save(&node, name, json!({"query": query, "when": when})).await;
        until_judged(&node, name, "ok").await;
    }
    assert_eq!(node.get("/v1/incidents").await.body["data"], json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn comparisons_with_the_past_use_the_days_that_are_kept() {
    let node = node().await;
    send(&node, "a", 70..130, 30).await;
    for kept in ["30d", "5d"] {
        node.set(json!({"retention.minute": kept, "retention.hour": kept, "retention.day": kept}))
            .await;
        let name = format!("unusual_{kept}");
        save(&node, &name, json!({"query": {"metric": "a"}, "when": "unusual"})).await;
        until(&node, &name, "firing").await;
    }
    // The same hours of last week have expired, but those of yesterday will do.
    send(&node, "b", 0..1_700, 1).await;
    save(&node, "hour", json!({"query": {"metric": "b"}, "when": "dropped > 20% hour"})).await;
    until_judged(&node, "hour", "ok").await;
    save(&node, "week", json!({"query": {"metric": "b"}, "when": "dropped > 20% week"})).await;
    let alert = until(&node, "week", "unknown").await;
    assert!(alert["troubles"].to_string().contains("retention.day"), "{alert}");
}

#[tokio::test(flavor = "multi_thread")]
async fn events_that_were_lost_with_nodes_are_no_drop() {
    let node = node().await;
    send(&node, "a", 0..60, 5).await;
    send(&node, "a", 120..240, 5).await;
    let incidents = async || {
        let rule = json!({"query": {"metric": "a", "over": "10m"}, "when": "< 10"});
        let tried = node.post_json("/v1/alerts/test", &json!({"rule": rule, "range": "3h"})).await;
        tried.body["incidents"].as_array().map(Vec::len)
    };
    assert_eq!(incidents().await, Some(1));
    let app = node.node().app();
    let [since_ms, at_ms] = [122, 58].map(|minutes| app.now_ms() - minutes * 60_000);
    let loss = Loss::new(at_ms, [(0, Some(since_ms))].into());
    app.router.decide(loss.record(1, &Default::default())).await.expect("recorded");
    assert_eq!(incidents().await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn promql_only_waits_for_lost_windows_of_a_grain_that_it_reads() {
    let node = node().await;
    send(&node, "buy", 0..30, 1).await;
    let app = node.node().app();
    for (grain, state) in [(Grain::Day, "firing"), (Grain::Minute, "unknown")] {
        let file = HistoryFile {
            tenant: "default".to_owned(),
            grain,
            from_ms: grain.floor(app.now_ms() - 30 * MINUTE_MS),
            to_ms: app.now_ms(),
            name: String::new(),
            bytes: 0,
            sha256: String::new(),
            windows: 0,
            events: 0,
            merges: 0,
            arrived_ms: None,
        };
        let lose = Losses::adding_windows(app.router.agreed().state(), &[file], app.now_ms());
        app.router.decide(lose.expect("a new loss")).await.expect("recorded");
        let rule = json!({"query": {"promql": "sum(increase(buy[10m]))"}, "when": "< 100"});
        save(&node, state, rule).await;
        until(&node, state, state).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn promql_does_not_compare_five_minutes_with_a_whole_hour() {
    let node = node().await;
    node.set(json!({"retention.minute": "3d"})).await;
    send(&node, "a", 0..300, 1).await;
    send(&node, "a", 9_960..10_200, 1).await;
    for (name, total, state) in [
        ("minutes", "increase(a[5m] OFFSET)", "unknown"),
        ("inner", "max_over_time(increase(a[5m])[10m:1m] OFFSET)", "unknown"),
        ("hours", "increase(a[1h] OFFSET)", "ok"),
        ("rates", "rate(a[5m] OFFSET)", "ok"),
    ] {
        let [now, then] = ["", " offset 1w"].map(|offset| total.replace(" OFFSET", offset));
        let expression = format!("sum({now}) < 0.5 * sum({then})");
        save(&node, name, json!({"query": {"promql": expression}})).await;
        let alert = until_judged(&node, name, state).await;
        let says_expired = alert["troubles"].to_string().contains("retention.minute");
        assert_eq!(says_expired, state == "unknown", "{alert}");
    }
    assert_eq!(node.get("/v1/incidents").await.body["data"], json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn promql_is_unknown_beyond_the_retention_unless_its_metric_is_younger() {
    let node = node().await;
    for day in 0..8 {
        send(&node, "old", day * 1_440..day * 1_440 + 10, 1).await;
    }
    send(&node, "young", 0..10, 1).await;
    node.set(json!({"retention.minute": "5d", "retention.hour": "5d", "retention.day": "5d"}))
        .await;
    for (name, range, state) in [
        ("beyond", "old[60d]", "unknown"),
        ("within", "old[2d]", "firing"),
        ("young", "young[60d]", "firing"),
    ] {
        let expression = format!("sum by (country_code) (increase({range})) < 1000");
        save(&node, name, json!({"query": {"promql": expression}})).await;
        let alert = until(&node, name, state).await;
        let says_expired = alert["troubles"].to_string().contains("have expired");
        assert_eq!(says_expired, state == "unknown", "{alert}");
    }
}
