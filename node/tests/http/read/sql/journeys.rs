//! `funnel(…)` and `retention(…)` in SQL give the same results as `/v1/funnel` and `/v1/retention`.

use serde_json::{Value, json};

use super::{ask, node, rows};

#[tokio::test(flavor = "multi_thread")]
async fn people_are_followed_in_sql_as_elsewhere() {
    let Some(node) = node(|_| {}).await else { return };
    let at = |minute: u64| 1_767_225_600_000 + 60_000 * minute;
    let event = |n: u64| {
        let (user, name) =
            (n * 7 % 40, ["open", "look", "buy", "leave"][(n * 13 % 11 % 4) as usize]);
        json!({
            "event": name,
            "event_id": n.to_string(),
            "user_id": format!("u{user}"),
            "timestamp": at(n * n % 9_000)
        })
    };
    let lines = (0..600).map(|n| event(n).to_string()).collect::<Vec<_>>().join("\n");
    assert_eq!(node.post_ndjson(lines).await.status, 200);

    let range = "from=2026-01-01&to=2026-01-08";
    let funnel = node.get(&format!("/v1/funnel?steps=open,look,buy&window=6h&{range}")).await.body;
    let expected: Vec<&Value> = funnel["data"][0]["steps"]
        .as_array()
        .expect("steps")
        .iter()
        .map(|step| &step["people"])
        .collect();
    let level = "select funnel(time, interval '6 hours', event = 'open', event = 'look', event = \
                 'buy') as level from events group by \"user\"";
    let sql = format!(
        "select sum((level >= 1)::int), sum((level >= 2)::int), sum((level >= 3)::int) from \
         ({level}) as people"
    );
    let got = rows(&node, &sql).await;
    assert_eq!(got, json!([expected]));
    assert!(got[0][0].as_i64() > got[0][2].as_i64(), "some did not buy: {got}");

    let retention = node
        .get(&format!(
            "/v1/retention?start=open&return=buy&clock=rolling&periods=3&period=day&{range}"
        ))
        .await
        .body;
    let cohorts = retention["data"].as_array().expect("cohorts");
    let sum = |of: &dyn Fn(&Value) -> &Value| {
        cohorts.iter().filter_map(|cohort| of(cohort).as_i64()).sum::<i64>()
    };
    let expected = [
        sum(&|cohort| &cohort["people"]),
        sum(&|cohort| &cohort["periods"][0]["people"]),
        sum(&|cohort| &cohort["periods"][2]["people"]),
    ];
    let came = "select retention(time, interval '1 day', 3, event = 'open', event = 'buy') as \
                came from events group by \"user\"";
    assert_eq!(
        rows(
            &node,
            &format!("select sum(came[1]), sum(came[2]), sum(came[4]) from ({came}) as people")
        )
        .await,
        json!([expected])
    );

    for (sql, says) in [
        ("select funnel(time, event = 'open') from events", "funnel() takes a time"),
        ("select funnel(time, interval '1 month', event = 'open') from events", "interval of days"),
        ("select retention(time, interval '1 day', 0, true, true) from events", "from 1 to 366"),
    ] {
        let refused = ask(&node, sql).await;
        assert!(
            refused.status == 422
                && refused.body["detail"].as_str().is_some_and(|detail| detail.contains(says)),
            "{sql}: {refused:?}"
        );
    }
}
