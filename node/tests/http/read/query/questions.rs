//! Typical analytics queries compared with a plain count: weeks and months, comparisons, text
//! matches, formulas, running totals and averages.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use tallymesh_protocol::time::{DAY_MS, rfc3339};

use crate::http::harness::TestNode;

/// A Thursday.
const START_MS: i64 = 1_767_225_600_000;
const DAYS: i64 = 40;

struct Event {
    name: &'static str,
    day: i64,
    user: u32,
    country: &'static str,
    account: u32,
    source: &'static str,
}

/// Views on every day, and purchases on some days in some countries.
fn events() -> Vec<Event> {
    let mut events = Vec::new();
    for day in 0..DAYS {
        for n in 0..12_u32 {
            let country = ["AT", "BE", "CH", "DE"][(n as usize).isqrt()];
            let user = (day as u32 * 5 + n) % 70;
            let source = ["Web", "webshop", "app", ""][n as usize % 4];
            events.push(Event { name: "view", day, user, country, account: user / 9, source });
            if day % 3 == 0 && n % 2 == 0 && country != "BE" {
                events.push(Event { name: "buy", day, user, country, account: user / 9, source });
            }
        }
    }
    events
}

async fn node() -> (TestNode, Vec<Event>) {
    let (node, events) = (TestNode::start().await, events());
    let sent: Vec<Value> = events
        .iter()
        .map(|e| {
            json!({"event": e.name, "timestamp": START_MS + e.day * DAY_MS + 3_600_000, "user_id": e.user, "country": e.country, "source": e.source,
                "value": 2, "properties": {"account": e.account}})
        })
        .collect();
    assert_eq!(node.post_json("/v1/events", &json!(sent)).await.counts().1, events.len() as u64);
    (node, events)
}

async fn rows(node: &TestNode, query: &[(&str, &str)]) -> Vec<Value> {
    let range = [("from", "2026-01-01"), ("to", "2026-02-10")];
    let named = |name: &str| query.iter().any(|(n, _)| *n == name);
    let range = range.into_iter().filter(|_| !named("range") && !named("from"));
    let request = node
        .request(reqwest::Method::GET, "/v1/query")
        .query(&query.iter().copied().chain(range).collect::<Vec<_>>());
    let got = crate::http::harness::answer(request).await;
    assert!(got.is_ok(), "{query:?}: {got:?}");
    got.body["data"].as_array().expect("rows").clone()
}

fn number(row: &Value, label: &str) -> Option<f64> {
    assert!(row["values"].get(label).is_some(), "{label} in {row}");
    row["values"][label].as_f64()
}

#[tokio::test(flavor = "multi_thread")]
async fn weeks_and_months_have_their_own_distinct_users() {
    let (node, events) = node().await;
    let users = |day_of: &dyn Fn(i64) -> i64| -> BTreeMap<String, usize> {
        let mut all: BTreeMap<i64, BTreeSet<u32>> = BTreeMap::new();
        for e in events.iter().filter(|e| e.name == "view") {
            all.entry(day_of(e.day)).or_default().insert(e.user);
        }
        all.into_iter()
            .map(|(day, users)| (rfc3339(START_MS + day * DAY_MS), users.len()))
            .collect()
    };
    let asked = async |more: &[(&str, &str)]| -> BTreeMap<String, usize> {
        let query = [&[("metric", "view"), ("agg", "users")], more].concat();
        let rows = rows(&node, &query).await;
        rows.iter()
            .map(|row| {
                (
                    row["time"].as_str().expect("a time").to_owned(),
                    number(row, "users").expect("a number") as usize,
                )
            })
            .collect()
    };
    // 1 January 2026 was a Thursday: three days after a Monday, four after a Sunday.
    assert_eq!(asked(&[("step", "1w")]).await, users(&|day| (day + 3).div_euclid(7) * 7 - 3));
    assert_eq!(
        asked(&[("step", "week"), ("week_start", "sunday")]).await,
        users(&|day| (day + 4).div_euclid(7) * 7 - 4)
    );
    assert_eq!(asked(&[("step", "1mo")]).await, users(&|day| if day < 31 { 0 } else { 31 }));
    let beside = rows(
        &node,
        &[("metric", "view"), ("from", "2026-02-01"), ("to", "2026-02-04"), ("compare", "month")],
    )
    .await;
    assert_eq!(
        (number(&beside[0], "count"), &beside[0]["compare"]["values"]["count"]),
        (Some(36.0), &json!(36))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_formula_is_by_time_and_group_and_unknown_where_nothing_divides() {
    let (node, events) = node().await;
    let count = |name: &str, day: Option<i64>, countries: &[&str]| {
        let is_it = |e: &&Event| {
            e.name == name && day.is_none_or(|day| e.day == day) && countries.contains(&e.country)
        };
        events.iter().filter(is_it).count() as f64
    };
    let query = [
        ("formula", "buy / view"),
        ("name", "conversion"),
        ("unit", "%"),
        ("step", "1d"),
        ("group_by", "country"),
    ];
    let by_day = rows(&node, &query).await;
    assert_eq!(by_day.len(), DAYS as usize * 4);
    for (at, row) in by_day.iter().enumerate() {
        let (day, country) = (at as i64 / 4, ["AT", "BE", "CH", "DE"][at % 4]);
        let (buys, views) =
            (count("buy", Some(day), &[country]), count("view", Some(day), &[country]));
        let got = [number(row, "conversion"), number(row, "buy"), number(row, "view")];
        assert_eq!(
            (row["group"]["country_code"].as_str(), got),
            (Some(country), [Some(buys / views * 100.0), Some(buys), Some(views)]),
            "{row}"
        );
    }
    // The inverse has no value on days without purchases, which are most.
    let turned = rows(&node, &[("formula", "view / buy"), ("step", "1d")]).await;
    let of_day = |day| {
        Some(
            count("view", Some(day), &["AT", "BE", "CH", "DE"])
                / count("buy", Some(day), &["AT", "CH", "DE"]),
        )
    };
    let expected: Vec<Option<f64>> =
        (0..DAYS).map(|day| of_day(day).filter(|_| day % 3 == 0)).collect();
    assert_eq!(turned.iter().map(|row| number(row, "value")).collect::<Vec<_>>(), expected);

    // The row for all other groups is computed from the other groups of both metrics, even if a
    // group is in the top of only one metric.
    let top = rows(
        &node,
        &[
            ("formula", "(view - buy) / *"),
            ("group_by", "country"),
            ("top", "1"),
            ("order", "-value"),
        ],
    )
    .await;
    let rest = ["AT", "BE", "DE"];
    let share = |of: &[&str]| {
        Some(
            (count("view", None, of) - count("buy", None, of))
                / (count("view", None, of) + count("buy", None, of)),
        )
    };
    assert_eq!(
        (number(&top[0], "value"), &top[0]["group"]["country_code"]),
        (share(&["CH"]), &json!("CH"))
    );
    assert_eq!(
        (number(&top[1], "value"), &top[1]["rest"], top.len()),
        (share(&rest), &json!(true), 2)
    );

    let csv = node
        .text(
            "/v1/query?formula=buy%2Fview&name=conversion&unit=%25&from=2026-01-01&to=2026-01-02&\
             format=csv",
        )
        .await;
    assert_eq!(csv.lines().next(), Some("conversion (%),buy,view"));
    for (path, status, field) in [
        ("formula=buy%2Fviews", 404, "formula"),
        ("formula=buy%2F", 422, "formula"),
        ("formula=buy&metric=view", 422, "metric"),
        ("metric=view&name=x", 422, "name"),
        ("formula=buy&cursor=x", 422, "cursor"),
    ] {
        let refused = node.get(&format!("/v1/query?range=1h&{path}")).await;
        assert_eq!(
            (refused.problem().0, refused.body["field"].as_str()),
            (status, Some(field)),
            "{path} {refused:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn running_totals_and_averages_are_of_more_than_their_step() {
    let (node, events) = node().await;
    let users = |days: std::ops::RangeInclusive<i64>| {
        let of_days = events.iter().filter(|e| e.name == "buy" && days.contains(&e.day));
        of_days.map(|e| e.user).collect::<BTreeSet<_>>().len() as f64
    };
    let total =
        rows(&node, &[("metric", "buy"), ("agg", "users"), ("step", "1d"), ("running", "total")])
            .await;
    let got: Vec<Option<f64>> = total.iter().map(|row| number(row, "users")).collect();
    assert_eq!(got, (0..DAYS).map(|day| Some(users(0..=day))).collect::<Vec<_>>());
    // The first row includes the days before the range.
    let query = [
        ("metric", "buy"),
        ("agg", "users"),
        ("step", "1d"),
        ("running", "7"),
        ("from", "2026-01-11"),
        ("to", "2026-01-21"),
    ];
    let average = rows(&node, &query).await;
    let of_day = |day: i64| (day - 6..=day).map(|day| users(day..=day)).sum::<f64>() / 7.0;
    assert_eq!(average.len(), 10);
    for (day, row) in (10..).zip(&average) {
        let got = number(row, "users").expect("a number");
        assert!((got - of_day(day)).abs() < 1e-9, "{row}, should be {}", of_day(day));
    }
    let refused = node.get("/v1/query?metric=buy&range=1h&running=7").await;
    assert_eq!((refused.problem().0, &refused.body["field"]), (422, &json!("running")));
}

#[tokio::test(flavor = "multi_thread")]
async fn filters_find_parts_of_texts_in_windows_and_in_events() {
    let (node, events) = node().await;
    for (filter, passes) in [
        ("source*=eb", (|e| e.source.contains("eb")) as fn(&Event) -> bool),
        ("source^=(?i)WEB", |e| e.source.to_lowercase().starts_with("web")),
        ("!source^=web", |e| !e.source.starts_with("web")),
        ("source$=p", |e| e.source.ends_with('p')),
        ("source:(?i)web", |e| e.source == "Web"),
        ("source~=^[aW]..$", |e| ["app", "Web"].contains(&e.source)),
        ("properties.account~=^[1-3]$", |e| (1..=3).contains(&e.account)),
    ] {
        let expected = events.iter().filter(|e| e.name == "view" && passes(e)).count() as f64;
        assert_eq!(
            number(&rows(&node, &[("metric", "view"), ("filter", filter)]).await[0], "count"),
            Some(expected),
            "{filter}"
        );
        // Dimensions that no metric has are read from the stored events.
        let by_account = rows(
            &node,
            &[("metric", "view"), ("filter", filter), ("group_by", "properties.account")],
        )
        .await;
        assert_eq!(
            by_account.iter().filter_map(|row| number(row, "count")).sum::<f64>(),
            expected,
            "{filter}"
        );
    }
    let accounts =
        rows(&node, &[("metric", "view"), ("agg", "unique(properties.account),count")]).await;
    let expected = events.iter().map(|e| e.account).collect::<BTreeSet<_>>().len();
    assert_eq!(number(&accounts[0], "unique"), Some(expected as f64));
    for filter in ["source~=(", "source*=", "source~=[ab]*a[ab]{25}"] {
        let request = node.request(reqwest::Method::GET, "/v1/query").query(&[
            ("metric", "view"),
            ("range", "1h"),
            ("filter", filter),
        ]);
        let refused = crate::http::harness::answer(request).await;
        assert_eq!(
            (refused.problem().0, &refused.body["field"]),
            (422, &json!("filter")),
            "{filter}"
        );
    }
}
