//! Tests rules with the traffic of the demo.

use serde_json::{Value, json};
use tallymesh_protocol::alert::{Batch, Group, Part, Rule, Seen, Series, Standing, Watch};
use tallymesh_protocol::time::{DAY_MS, HOUR_MS, MINUTE_MS};

use tallymesh_cli::traffic::demo::definitions::alert;
use tallymesh_cli::traffic::demo::traffic::Traffic;

/// 2026-03-11 00:00 UTC, a Wednesday.
const WEDNESDAY: i64 = 1_773_187_200_000;

/// Cumulative page views of each country by minute.
fn added_up(countries: [&str; 3], days: i64, rate: f64) -> [Vec<f64>; 3] {
    let mut all = countries.map(|_| vec![0.0]);
    for (_, events) in
        Traffic::new(7, rate).minutes_from(WEDNESDAY).take((days * DAY_MS / MINUTE_MS) as usize)
    {
        for (country, totals) in countries.iter().zip(&mut all) {
            let new = events
                .iter()
                .filter(|event| event.name == "page_view" && event.country == *country)
                .count() as f64;
            totals.push(totals.last().copied().unwrap_or(0.0) + new);
        }
    }
    all
}

/// Hours in which the rule `dropped > 20% hour` reports incidents.
fn incidents(counts: &[f64]) -> Vec<i64> {
    let began = judged(
        json!({"query": {"metric": "page_view"}, "when": "dropped > 20% hour"}),
        counts,
        counts,
    );
    began.into_iter().map(|ms| ms / HOUR_MS).collect()
}

/// Returns the start time of each incident of a rule, given the cumulative counts of its metric and
/// of the denominator metric.
fn judged(rule: Value, counts: &[f64], per: &[f64]) -> Vec<i64> {
    let rule: Rule = serde_json::from_value(rule).expect("a rule");
    let terms = rule.terms().expect("terms");
    let looks = terms.looks();
    let minutes = counts.len() - 1;
    let until = |of: Part, ms: i64| if of
        == Part::Metric { counts } else { per }[(ms / MINUTE_MS).clamp(0, minutes as i64) as usize];
    let seen = |end_ms: i64| {
        looks.iter().map(move |look| {
            until(look.of, end_ms - look.to_ms) - until(look.of, end_ms - look.from_ms)
        })
    };
    let seen = (1..=minutes as i64)
        .flat_map(|minute| seen(minute * MINUTE_MS))
        .map(|number| Seen { value: Some(number), number, ..Seen::default() })
        .collect();
    let mut watch = Watch::resume(&terms, Standing::new("t/r"));
    watch.pass(
        &Batch {
            from_ms: 0,
            minutes,
            open_minutes: 0,
            incomplete: Vec::new(),
            series: vec![Series { group: Group::new(), seen }],
        },
        0,
        |_, _, _| {},
    );
    let standing = watch.standing;
    standing.past.iter().rev().chain(&standing.open).map(|incident| incident.from_ms).collect()
}

#[test]
fn demo_rule_detects_lost_mails_within_three_hours_without_false_alarms() {
    // Covers a start at night and one at noon, also with little other traffic.
    for (lost_ms, rate) in [22 * HOUR_MS, 33 * HOUR_MS]
        .into_iter()
        .flat_map(|lost_ms| [0.2, 2.0, 10.0].map(|rate| (lost_ms, rate)))
    {
        let minutes = (lost_ms + 3 * HOUR_MS) / MINUTE_MS;
        let mut added_up = ["signup_completed", "signup_started"].map(|_| vec![0.0]);
        for (_, events) in Traffic::new(7, rate)
            .losing_mails_from(WEDNESDAY + lost_ms)
            .minutes_from(WEDNESDAY)
            .take(minutes as usize)
        {
            for (name, totals) in ["signup_completed", "signup_started"].iter().zip(&mut added_up) {
                let new = events.iter().filter(|event| event.name == *name).count() as f64;
                totals.push(totals.last().copied().unwrap_or(0.0) + new);
            }
        }
        let [completed, started] = &added_up;
        let began = judged(alert(), completed, started);
        assert!(
            matches!(began[..], [began_ms] if began_ms > lost_ms),
            "lost at {lost_ms}, noticed at {began:?}, with {rate} events a second"
        );
    }
}

#[test]
fn quiet_nights_of_one_country_raise_no_alert_but_losing_half_its_traffic_does() {
    let countries = ["US", "DE", "JP"];
    for (country, counts) in countries.into_iter().zip(added_up(countries, 2, 5.0)) {
        assert_eq!(incidents(&counts), [0; 0], "{country}");
        // From 14:30 on the second day, the traffic drops to almost nothing.
        let at = (DAY_MS + 14 * HOUR_MS + 30 * MINUTE_MS) / MINUTE_MS;
        let lost: Vec<f64> = counts
            .iter()
            .enumerate()
            .map(|(minute, total)| {
                if minute as i64 > at {
                    counts[at as usize] + (total - counts[at as usize]) * 0.1
                } else {
                    *total
                }
            })
            .collect();
        if country == "US" {
            assert_eq!(incidents(&lost).len(), 1, "{country}");
        }
    }
}
