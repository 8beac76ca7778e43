//! SQL, and every other kind of answer, tells when it reads a time that a recovery may have lost.

use serde_json::{Value, json};
use tallymesh_cluster::meta::audit::Author;
use tallymesh_cluster::meta::losses::Loss;
use tallymesh_protocol::time::{DAY_MS, Grain, HOUR_MS, rfc3339};

use super::{ask, node};
use crate::http::harness::{TestNode, run_command};

/// Checks what all kinds of answers say about the day that begins at `from_ms`.
async fn check_day(node: &TestNode, from_ms: i64, lost: &Value) {
    check_part(node, from_ms, lost, lost).await;
}

/// Like [`check_day`], for a loss that reaches beyond the day. SQL names the `whole` of it.
async fn check_part(node: &TestNode, from_ms: i64, lost: &Value, whole: &Value) {
    let (from, to) = (rfc3339(from_ms), rfc3339(from_ms + DAY_MS));
    let receipt = async |path: &str| {
        let got = node.get(&format!("{path}&from={from}&to={to}")).await;
        assert!(got.is_ok(), "{path}: {got:?}");
        got.body["receipt"].clone()
    };
    let expected = (lost, &json!(lost.is_null()));
    for query in ["metric=a", "metric=a&cache=on", "metric=a&group_by=page", "formula=b/a"] {
        let got = receipt(&format!("/v1/query?{query}")).await;
        assert_eq!((&got["lost"], &got["complete"]), expected, "{query} on {from}");
    }
    for table in ["events", "rollups_1m", "rollups_1d"] {
        let sql = format!("select count(*) from {table} where time >= '{from}' and time < '{to}'");
        let got = ask(node, &sql).await.body;
        let said = (&got["receipt"]["lost"], &got["receipt"]["complete"]);
        assert_eq!(said, (whole, expected.1), "{sql}");
    }
    assert_eq!(receipt("/v1/events?metric=a").await["lost"], *lost);
    assert_eq!(receipt("/v1/funnel?steps=a,b&window=1h").await["complete"], lost.is_null());
    let promql =
        node.get(&format!("/prometheus/api/v1/query?query=sum(increase(a[1d]))&time={to}")).await;
    let warnings = promql.body["warnings"].to_string();
    assert_eq!(warnings.contains("data was lost"), !lost.is_null(), "{promql:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_about_a_lost_time_say_so_until_the_loss_is_dismissed() {
    let Some(mut node) = node(|_| ()).await else { return };
    let day_ms = Grain::Day.floor(node.node().app().now_ms()) - 4 * DAY_MS;
    for at_ms in [day_ms - DAY_MS, day_ms, day_ms + DAY_MS] {
        let event = |name| json!({"event": name, "timestamp": at_ms, "user_id": "u", "page": "/"});
        assert!(node.post_json("/v1/events", &json!([event("a"), event("b")])).await.is_ok());
    }
    let (since_ms, at_ms) = (day_ms + 10 * HOUR_MS, day_ms + 12 * HOUR_MS);
    let record = Loss::new(at_ms, [(0, Some(since_ms))].into()).record(7, &Author::default());
    node.node().app().router.decide(record).await.expect("recorded");
    node.restart_with(|_| ()).await;

    let lost = json!({"from": rfc3339(since_ms), "to": rfc3339(at_ms)});
    let dismiss = ["cluster", "losses", "--dismiss", "7", "--yes"];
    let (_, unconfirmed) = run_command(&dismiss[..4], &node.url("")).await;
    assert!(unconfirmed.contains("--yes"), "{unconfirmed}");
    check_day(&node, day_ms - DAY_MS, &Value::Null).await;
    check_day(&node, day_ms, &lost).await;
    check_day(&node, day_ms + DAY_MS, &Value::Null).await;
    let at_ms = day_ms - 40 * DAY_MS;
    let old = Loss::new(at_ms, [(1, None)].into()).record(6, &Author::default());
    node.node().app().router.decide(old).await.expect("recorded");
    for path in ["/health", "/v1/cluster"] {
        let warnings = node.get(path).await.body["warnings"].to_string();
        assert!(warnings.contains("shard 0 may have lost events"), "{path}: {warnings}");
    }

    assert_eq!(run_command(&dismiss, &node.url("")).await.0, 0);
    check_day(&node, day_ms, &Value::Null).await;
    let warnings = node.get("/health").await.body["warnings"].to_string();
    assert!(!warnings.contains("lost events"), "an old loss is no warning: {warnings}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_widens_and_narrows_a_loss_but_not_beyond_its_arrivals() {
    let Some(node) = node(|_| ()).await else { return };
    let day_ms = Grain::Day.floor(node.node().app().now_ms()) - 4 * DAY_MS;
    let [before_ms, after_ms] = [day_ms - DAY_MS, day_ms + DAY_MS];
    for at_ms in [before_ms, after_ms] {
        let event = |name| json!({"event": name, "timestamp": at_ms, "user_id": "u", "page": "/"});
        assert!(node.post_json("/v1/events", &json!([event("a"), event("b")])).await.is_ok());
    }
    let (since_ms, at_ms) = (day_ms + 10 * HOUR_MS, day_ms + 12 * HOUR_MS);
    for (id, since_ms) in [(7, Some(since_ms)), (8, None)] {
        let loss = Loss::new(since_ms.map_or(DAY_MS, |_| at_ms), [(0, since_ms)].into());
        node.node()
            .app()
            .router
            .decide(loss.record(id, &Author::default()))
            .await
            .expect("records");
    }
    let run = async |words: &[&str]| {
        run_command(&[&["cluster", "losses"], words].concat(), &node.url("")).await
    };
    let adjust = async |id, flag, ms| run(&["--adjust", id, flag, &rfc3339(ms)]).await;
    check_day(&node, before_ms, &Value::Null).await;

    assert_eq!(adjust("7", "--from", before_ms + HOUR_MS).await.0, 0);
    assert_eq!(adjust("7", "--to", after_ms + HOUR_MS).await.0, 0);
    let lost = |from_ms, to_ms| json!({"from": rfc3339(from_ms), "to": rfc3339(to_ms)});
    let whole = lost(before_ms + HOUR_MS, after_ms + HOUR_MS);
    check_part(&node, before_ms, &lost(before_ms + HOUR_MS, day_ms), &whole).await;
    check_part(&node, after_ms, &lost(after_ms, after_ms + HOUR_MS), &whole).await;

    for (id, flag, ms, why) in [
        ("7", "--from", since_ms + 1, "cannot begin later"),
        ("7", "--to", at_ms - 1, "cannot end earlier"),
        ("8", "--from", 0, "no beginning"),
        ("9", "--from", 0, "no such loss"),
    ] {
        let (code, said) = adjust(id, flag, ms).await;
        assert!(code != 0 && said.contains(why), "{said}");
    }
    let (code, said) = adjust("7", "--from", since_ms).await;
    assert!(code == 0 && said.contains("Loss 7: Warning: only the ids of events"), "{said}");
    check_day(&node, before_ms, &Value::Null).await;
    assert_eq!(run(&["--dismiss", "7", "--yes"]).await.0, 0);
    check_day(&node, after_ms, &Value::Null).await;
}
