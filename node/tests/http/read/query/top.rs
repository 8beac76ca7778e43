//! `top` returns the largest groups over time, and the remainder as one group. Without a limit, an
//! answer has all its rows.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use tallymesh_protocol::time::{HOUR_MS, rfc3339};

use crate::http::harness::TestNode;

const START_MS: i64 = 1_767_268_800_000;

/// Country, hour and user of each event. Countries later in the alphabet have more events, and each
/// user appears in several countries.
fn visits() -> Vec<(char, i64, u32)> {
    let of_country =
        |(n, country): (u32, char)| (0..3 * n + 2).map(move |i| (country, i64::from(i % 4), i % 5));
    (0..).zip('A'..='H').flat_map(of_country).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_largest_groups_come_step_by_step_and_the_rest_has_each_user_once() {
    let node = TestNode::start().await;
    let visits = visits();
    let events: Vec<Value> = visits
        .iter()
        .map(|(country, hour, user)| {
            json!({
                "event": "visit",
                "country": country,
                "user_id": user,
                "timestamp": START_MS + hour * HOUR_MS
            })
        })
        .collect();
    assert_eq!(node.post_json("/v1/events", &json!(events)).await.counts().1, visits.len() as u64);

    let mut expected: BTreeMap<(String, String), (u64, BTreeSet<u32>)> = BTreeMap::new();
    for (country, hour, user) in &visits {
        let group = if *country > 'F' { country.to_string() } else { "Other".to_owned() };
        let cell = expected.entry((rfc3339(START_MS + hour * HOUR_MS), group)).or_default();
        cell.0 += 1;
        cell.1.insert(*user);
    }
    let asked =
        "metric=visit&agg=count,users&from=2026-01-01&to=2026-01-02&step=1h&group_by=country&top=2";
    let got = node.get(&format!("/v1/query?{asked}")).await;
    let rows: BTreeMap<_, _> = got.body["data"]
        .as_array()
        .unwrap_or_else(|| panic!("{got:?}"))
        .iter()
        .map(|row| {
            let text = |value: &Value| value.as_str().expect("text").to_owned();
            let group = text(&row["group"]["country_code"]);
            assert_eq!(row["rest"] == true, group == "Other", "{row}");
            (
                (text(&row["time"]), group),
                (row["values"]["count"].as_u64(), row["values"]["users"].as_u64()),
            )
        })
        .collect();
    let expected = expected
        .into_iter()
        .map(|(at, (count, users))| (at, (Some(count), Some(users.len() as u64))));
    assert_eq!(rows, expected.collect::<BTreeMap<_, _>>());

    let refused = node.get("/v1/query?metric=visit&range=1h&top=2").await;
    assert_eq!(
        (refused.problem(), &refused.body["field"]),
        ((422, "bad_parameter"), &json!("top"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_whole_unless_a_limit_is_named() {
    let node = TestNode::start().await;
    let events: Vec<Value> =
        (0..1_500).map(|n| json!({"event": "visit", "source": format!("s{n}")})).collect();
    assert_eq!(node.post_json("/v1/events", &json!(events)).await.counts().1, 1_500);
    let lines = async |more: &str| {
        let response = node
            .request(
                reqwest::Method::GET,
                &format!("/v1/query?metric=visit&range=1h&group_by=source&{more}"),
            )
            .send()
            .await;
        let response = response.expect("answered");
        let is_cut = response.headers().contains_key("tallymesh-cursor");
        (response.text().await.expect("text").lines().count(), is_cut)
    };
    assert_eq!(lines("format=csv").await, (1_501, false));
    assert_eq!(lines("format=csv&limit=1000").await, (1_001, true));
    assert_eq!(
        node.get("/v1/query?metric=visit&range=1h&group_by=source").await.body["data"]
            .as_array()
            .map(Vec::len),
        Some(1_000)
    );
}
