//! The Grafana dashboards of the project, queried as Grafana queries them, over typical time
//! ranges.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tallymesh_cli::traffic::demo::definitions::definitions;
use tallymesh_cli::traffic::demo::feed::Feed;
use tallymesh_cli::traffic::demo::traffic::Traffic;
use tallymesh_node::config::units::{Keep, Period};
use tallymesh_protocol::time::{DAY_MS, HOUR_MS, MINUTE_MS};

use super::number;
use crate::http::harness::TestNode;

const SECOND_MS: i64 = 1_000;
/// Default scrape interval of the data source.
const SCRAPE_MS: i64 = 15 * SECOND_MS;
/// Number of points for a panel of half the page's width.
const POINTS: i64 = 700;
const COUNTRIES: [&str; 3] = ["DE", "US", ""];
const NAMES: [&str; 5] =
    ["page_view", "signup_started", "signup_completed", "error_occurred", "feature_used"];

struct Sent {
    at_ms: i64,
    name: &'static str,
    country: &'static str,
}

struct Board {
    node: TestNode,
    now_ms: i64,
    sent: Vec<Sent>,
    panels: Vec<Value>,
}

/// A time range of the dashboard, in the time zone of a browser.
#[derive(Clone, Copy, Debug)]
struct View {
    from_ms: i64,
    to_ms: i64,
    zone_ms: i64,
    country: &'static str,
}

/// Grafana's steps, each with the largest interval that is rounded to it.
const STEPS: [(i64, i64); 14] = [
    (17_500, 15_000),
    (25_000, 20_000),
    (45_000, 30_000),
    (90_000, MINUTE_MS),
    (210_000, 2 * MINUTE_MS),
    (450_000, 5 * MINUTE_MS),
    (750_000, 10 * MINUTE_MS),
    (1_050_000, 15 * MINUTE_MS),
    (1_500_000, 20 * MINUTE_MS),
    (2_700_000, 30 * MINUTE_MS),
    (5_400_000, HOUR_MS),
    (9_000_000, 2 * HOUR_MS),
    (16_200_000, 3 * HOUR_MS),
    (32_400_000, 6 * HOUR_MS),
];

fn duration(text: &str) -> i64 {
    let (number, unit) = text.split_at(text.len() - 1);
    number.parse::<i64>().expect("a number") * if unit == "m" { MINUTE_MS } else { SECOND_MS }
}

impl View {
    /// Replaces variables like `calculatePrometheusInterval` and `interpolateVariables` in
    /// Grafana's data source.
    fn filled(self, target: &Value) -> (String, i64) {
        let scrape_ms = target["interval"].as_str().map_or(SCRAPE_MS, duration);
        let range_ms = self.to_ms - self.from_ms;
        let step_ms = STEPS
            .iter()
            .find(|(up_to, _)| range_ms / POINTS <= *up_to)
            .map_or(12 * HOUR_MS, |(_, step)| *step)
            .max(scrape_ms);
        let rate_ms = (step_ms + scrape_ms).max(4 * scrape_ms);
        let filled = target["expr"]
            .as_str()
            .expect("an expression")
            .replace("$__range", &format!("{}s", range_ms / SECOND_MS));
        let filled = filled.replace(
            "$__rate_interval",
            &format!("{}m{}s", rate_ms / MINUTE_MS, rate_ms % MINUTE_MS / SECOND_MS),
        );
        assert!(!filled.contains("$__"), "{filled}");
        (filled.replace("$country", self.country), step_ms)
    }

    /// Times are aligned to multiples of the step in the browser's local time.
    fn aligned(self, at_ms: i64, step_ms: i64) -> i64 {
        (at_ms + self.zone_ms).div_euclid(step_ms) * step_ms - self.zone_ms
    }
}

impl Board {
    async fn start() -> Self {
        let node = TestNode::start_with(|c| {
            let usage = json!({
                "name": "feature_usage", "event": ["feature_used"], "dimensions": ["feature"]
            });
            c.metrics = vec![serde_json::from_value(usage).expect("valid")];
            // For the older half, only hours are kept.
            c.retention.minute = Keep::For(Period::days(90));
        })
        .await;
        let now_ms = node.machine.clock.wall_ms();
        // Every eleven minutes in the last hours, then at growing distances over 200 days. None is
        // near the middle of an hour, where the rounding of a range's edge may go either way.
        let recent = (0..40).map(|i| 2 * MINUTE_MS + i * 11 * MINUTE_MS);
        let older = (0..800).map(|i| 9 * HOUR_MS + i * i * 27_000);
        let mut sent = Vec::new();
        for (i, ago_ms) in recent.chain(older).enumerate() {
            let hour = (now_ms - ago_ms).div_euclid(HOUR_MS) * HOUR_MS;
            let at_ms = if ago_ms < 9 * HOUR_MS {
                now_ms - ago_ms
            } else {
                hour + (i as i64 % 20 + 1) * MINUTE_MS
            };
            sent.extend((0..=i % 2).map(|j| Sent {
                at_ms,
                name: NAMES[(i + j) % 5],
                country: COUNTRIES[i % 3],
            }));
        }
        let event = |(i, e): (usize, &Sent)| {
            let country = (!e.country.is_empty()).then_some(e.country);
            json!({"event": e.name, "timestamp": e.at_ms, "session_id": i % 50, "user_id": i % 40, "country_code": country,
                   "properties": {"feature": format!("f{}", i % 3)}})
        };
        let events: Vec<Value> = sent.iter().enumerate().map(event).collect();
        assert_eq!(
            node.post_json("/v1/events", &json!(events)).await.counts().1,
            events.len() as u64
        );
        let board: Value =
            serde_json::from_str(include_str!("../../../../../ops/grafana/tallymesh.json"))
                .expect("JSON");
        Self { node, now_ms, sent, panels: board["panels"].as_array().expect("panels").clone() }
    }

    /// Results of a panel's queries: series by legend.
    async fn ask(&self, panel: &Value, view: View) -> BTreeMap<String, Vec<(i64, f64)>> {
        let mut out = BTreeMap::new();
        for target in panel["targets"].as_array().expect("targets") {
            let ((expression, step_ms), instant) = (view.filled(target), target["instant"] == true);
            let seconds = |at_ms: i64| (at_ms as f64 / 1e3).to_string();
            let form = form_urlencoded::Serializer::new(String::new())
                .extend_pairs([
                    ("query", &*expression),
                    ("time", &seconds(view.to_ms)),
                    ("start", &seconds(view.aligned(view.from_ms, step_ms))),
                    ("end", &seconds(view.aligned(view.to_ms, step_ms))),
                    ("step", &seconds(step_ms)),
                ])
                .finish();
            let path = if instant { "query" } else { "query_range" };
            let got = self.node.get(&format!("/prometheus/api/v1/{path}?{form}")).await;
            assert!(
                got.is_ok() && got.body["warnings"].is_null(),
                "{view:?} {expression}: {got:?}"
            );
            let legend = target["legendFormat"].as_str().expect("a legend");
            for row in got.body["data"]["result"].as_array().expect("list") {
                let label = legend.strip_prefix("{{").and_then(|l| l.strip_suffix("}}"));
                let name =
                    label.map_or(legend, |label| row["metric"][label].as_str().unwrap_or_default());
                assert!(!name.is_empty(), "{expression}: a legend is empty in {row}");
                let points = if instant {
                    vec![row["value"].clone()]
                } else {
                    row["values"].as_array().expect("points").clone()
                };
                let points = points
                    .iter()
                    .map(|p| ((p[0].as_f64().expect("seconds") * 1e3) as i64, number(&p[1])))
                    .collect();
                assert!(
                    out.insert(name.to_owned(), points).is_none(),
                    "{expression}: `{name}` is there twice"
                );
            }
        }
        out
    }

    /// Number of events within the steps of a view.
    fn counted(&self, view: View, name: &str, country: impl Fn(&str) -> bool) -> f64 {
        let range_ms = view.to_ms - view.from_ms;
        let step_ms = view.filled(&json!({"expr": "", "interval": "1m"})).1;
        assert!(step_ms <= range_ms / 100, "a graph has points");
        let (from, to) =
            (view.aligned(view.from_ms, step_ms) - step_ms, view.aligned(view.to_ms, step_ms));
        let is_old = |at_ms: i64| at_ms < self.now_ms - 90 * DAY_MS;
        let edge = |at_ms: i64| {
            if is_old(at_ms) { (at_ms + HOUR_MS / 2).div_euclid(HOUR_MS) * HOUR_MS } else { at_ms }
        };
        let is_meant =
            |e: &&Sent| e.name == name && (edge(from)..to).contains(&e.at_ms) && country(e.country);
        self.sent.iter().filter(is_meant).count() as f64
    }
}

fn total(points: &[(i64, f64)]) -> f64 {
    points.iter().map(|(_, value)| value).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dashboard_for_grafana_is_right_at_every_zoom() {
    let board = Board::start().await;
    let panel = |title: &str| {
        board
            .panels
            .iter()
            .find(|p| p["title"] == title)
            .unwrap_or_else(|| panic!("{title} is there"))
    };
    let half_hour = 5 * HOUR_MS + HOUR_MS / 2;
    for (days, country, zone_ms) in [
        (0, ".*", 0),
        (0, "(DE|US)", half_hour),
        (30, ".*", 0),
        (30, "DE", half_hour),
        (90, ".*", half_hour),
        (180, ".*", 0),
        (180, "(DE|US)", half_hour),
    ] {
        let length_ms = if days == 0 { 6 * HOUR_MS } else { days * DAY_MS };
        let view =
            View { from_ms: board.now_ms - length_ms, to_ms: board.now_ms, zone_ms, country };
        for panel in &board.panels {
            let got = board.ask(panel, view).await;
            assert!(!got.is_empty(), "{view:?}: {} shows nothing", panel["title"]);
        }
        let is_meant = |of: &str| country == ".*" || country.contains(of) && !of.is_empty();

        let funnel = board.ask(panel("Sign-up funnel"), view).await;
        for (legend, name) in [("started", "signup_started"), ("completed", "signup_completed")] {
            let expected = board.counted(view, name, is_meant);
            assert!(expected > 0.0);
            assert_eq!(total(&funnel[legend]), expected, "{view:?}: bars add up to the events");
        }
        let countries = board.ask(panel("Page views by country"), view).await;
        let expected: BTreeMap<String, f64> = COUNTRIES
            .into_iter()
            .filter(|of| is_meant(of))
            .map(|of| {
                (
                    if of.is_empty() { "no country".to_owned() } else { of.to_owned() },
                    board.counted(view, "page_view", |c| c == of),
                )
            })
            .collect();
        let got: BTreeMap<String, f64> =
            countries.iter().map(|(name, points)| (name.clone(), total(points))).collect();
        assert_eq!(got, expected, "{view:?}");
        let conversion = &board.ask(panel("Sign-up conversion"), view).await["conversion"];
        assert!((conversion[0].1 - 1.0).abs() < 0.3, "{view:?}: {conversion:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_day_can_be_looked_into() {
    let board = Board::start().await;
    let to_ms = board.now_ms - 100 * DAY_MS;
    let (start, end) = (((to_ms - DAY_MS) / 1_000).to_string(), (to_ms / 1_000).to_string());
    let ask = async |expression: &str| {
        let pairs = [("query", expression), ("start", &*start), ("end", &*end), ("step", "120")];
        let form = form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
        let got = board.node.get(&format!("/prometheus/api/v1/query_range?{form}")).await;
        assert!(got.is_ok(), "{got:?}");
        got.body
    };
    // Only hourly windows are kept for this range. Each appears at exactly one point, so the sum is
    // correct.
    let bars = ask("sum({__name__=\"*\"})").await;
    assert!(bars["warnings"][0].as_str().is_some_and(|w| w.contains("1h or more")), "{bars}");
    let points = bars["data"]["result"][0]["values"].as_array().expect("points");
    let hour = |at_ms: i64| (at_ms + HOUR_MS / 2).div_euclid(HOUR_MS) * HOUR_MS;
    let range = hour((to_ms - DAY_MS) / 1_000 * 1_000 - 2 * MINUTE_MS)..hour(to_ms);
    let expected = board.sent.iter().filter(|e| range.contains(&e.at_ms)).count();
    assert!(expected > 0 && (24..=25).contains(&points.len()), "{expected} {points:?}");
    assert_eq!(points.iter().map(|p| number(&p[1])).sum::<f64>(), expected as f64);
    let rate = ask("sum(rate({__name__=\"*\"}[5m]))").await;
    assert_eq!(
        rate["data"]["result"][0]["values"].as_array().map(Vec::len),
        Some(721),
        "a line has every point"
    );
    assert!(
        rate["infos"][0].as_str().is_some_and(|info| info.contains("whole hours or days")),
        "{}",
        rate["infos"]
    );

    // A drop-down for a half-hour range lists the values that occurred in that range.
    let is_early = |e: &&Sent| e.at_ms < to_ms && e.at_ms.rem_euclid(HOUR_MS) < 15 * MINUTE_MS;
    let sent = board.sent.iter().find(is_early).expect("some came in the first minutes of an hour");
    let hour_ms = sent.at_ms.div_euclid(HOUR_MS) * HOUR_MS;
    let seconds = |at_ms: i64| (at_ms / 1_000).to_string();
    let (start, end) = (seconds(hour_ms - 10 * MINUTE_MS), seconds(hour_ms + 20 * MINUTE_MS));
    let pairs = [("match[]", "{__name__!=\"\"}"), ("start", &*start), ("end", &*end)];
    let form = form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
    let names = board.node.get(&format!("/prometheus/api/v1/label/__name__/values?{form}")).await;
    assert!(
        names.body["data"].as_array().is_some_and(|names| names.contains(&json!(sent.name))),
        "{}: {names:?}",
        sent.name
    );
}

/// Values for the text fields of a dashboard, for events with other names than the defaults.
const OTHER_NAMES: [(&str, &str); 1] = [("$request", "api_call")];

/// The expression with the text fields of the dashboard filled in.
fn named(expression: &str, board: &Value) -> String {
    let fields = board["templating"]["list"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|field| field["type"] == "textbox");
    let own = OTHER_NAMES
        .iter()
        .fold(expression.to_owned(), |text, (field, name)| text.replace(field, name));
    fields.fold(own, |text, field| {
        text.replace(
            &format!("${}", field["name"].as_str().expect("a name")),
            field["query"].as_str().expect("what it begins with"),
        )
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn every_panel_of_every_dashboard_shows_something_of_the_demos_traffic() {
    let node = TestNode::start_with(|config| config.metrics = definitions()).await;
    let now_ms = node.machine.clock.wall_ms();
    // Some panels compare with the previous week.
    for to_ms in [now_ms - 7 * DAY_MS, now_ms] {
        let mut feed = Feed::new(Traffic::new(7, 3.0), to_ms - 3 * HOUR_MS);
        while let Some((body, _)) = feed.take_until(to_ms, 5_000) {
            assert_eq!(node.post_ndjson(body).await.status, 200);
        }
    }
    let view = View { from_ms: now_ms - 3 * HOUR_MS, to_ms: now_ms, zone_ms: 0, country: ".*" };
    let directory = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/grafana");
    let files = std::fs::read_dir(directory)
        .expect("dashboards")
        .map(|entry| entry.expect("an entry").path());
    let mut panels = 0;
    for file in files.filter(|file| file.extension().is_some_and(|end| end == "json")) {
        let board: Value =
            serde_json::from_slice(&std::fs::read(&file).expect("a file")).expect("JSON");
        for panel in board["panels"].as_array().expect("panels") {
            let mut shown = Vec::new();
            for target in panel["targets"].as_array().expect("targets") {
                let target = json!({
                    "expr": named(target["expr"].as_str().expect("an expression"), &board),
                    "interval": target["interval"],
                    "instant": target["instant"]
                });
                let ((expression, step_ms), is_instant) =
                    (view.filled(&target), target["instant"] == true);
                assert!(!expression.contains('$'), "{}: {expression}", file.display());
                let [from, to, step] =
                    [view.from_ms, view.to_ms, step_ms].map(|ms| (ms as f64 / 1e3).to_string());
                let pairs = [
                    ("query", &expression),
                    ("time", &to),
                    ("start", &from),
                    ("end", &to),
                    ("step", &step),
                ];
                let form =
                    form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
                let got = node
                    .get(&format!(
                        "/prometheus/api/v1/{}?{form}",
                        if is_instant { "query" } else { "query_range" }
                    ))
                    .await;
                assert!(
                    got.is_ok() && got.body["warnings"].is_null(),
                    "{}: {expression}: {got:?}",
                    file.display()
                );
                for row in got.body["data"]["result"].as_array().expect("list") {
                    let points = if is_instant {
                        vec![row["value"].clone()]
                    } else {
                        row["values"].as_array().expect("points").clone()
                    };
                    shown.extend(points.iter().map(|point| number(&point[1])));
                }
            }
            // There may be no errors within five minutes.
            let may_be_zero = panel["title"].as_str().is_some_and(|title| title.contains("Error"));
            let is_shown =
                shown.iter().any(|value| value.is_finite() && (*value != 0.0 || may_be_zero));
            assert!(is_shown, "{}: {} shows {shown:?}", file.display(), panel["title"]);
            panels += 1;
        }
    }
    assert!(panels > 30, "{panels}");
}
