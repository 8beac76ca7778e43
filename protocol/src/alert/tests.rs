mod changes;
mod messages;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::time::{DAY_MS, HOUR_MS, MINUTE_MS};

pub(super) fn rule(more: Value) -> Rule {
    let mut rule = json!({"query": {"metric": "error"}, "when": "> 10", "keep": "0s", "to": "ops"});
    for (name, value) in more.as_object().expect("an object") {
        rule[name] = value.clone();
    }
    serde_json::from_value(rule).expect("a rule")
}

pub(super) fn terms(more: Value) -> Terms {
    rule(more).terms().expect("good terms")
}

fn refused(more: Value) -> (String, String) {
    let problem = rule(more.clone()).terms().expect_err(&more.to_string());
    (problem.field.unwrap_or_default(), problem.detail)
}

pub(super) fn seen(number: f64) -> Seen {
    Seen { value: Some(number), number, ..Seen::default() }
}

/// The numbers of one group, one per minute.
pub(super) fn batch(from_ms: i64, numbers: &[f64]) -> Batch {
    let series =
        vec![Series { group: Group::new(), seen: numbers.iter().copied().map(seen).collect() }];
    Batch { from_ms, minutes: numbers.len(), open_minutes: 0, incomplete: Vec::new(), series }
}

#[test]
fn mistakes_in_rules_are_refused_with_a_correction() {
    for (more, field, hint) in [
        (json!({"when": "more than 10"}), "when", "dropped > 20% hour"),
        (json!({"when": "dropped 20%"}), "when", "hour, day or week"),
        (json!({"when": "dropped > 20% month"}), "when", "hour, day or week"),
        (json!({"when": "dropped > 120% day"}), "when", "absent"),
        (json!({"when": "> 2%"}), "when", "per"),
        (json!({"clear": "11"}), "clear", "begins"),
        (json!({"when": "unusual", "clear": "1"}), "clear", "usual"),
        (json!({"query": {"metric": "a", "agg": "users"}, "when": "unusual"}), "agg", "events"),
        (
            json!({"query": {"metric": "a", "over": "1h"}, "when": "unusual"}),
            "over",
            "five minutes",
        ),
        (json!({"query": {"metric": "a", "tz": "Europe/Berlin"}}), "tz", "unusual"),
        (json!({"when": "absent", "clear": "1"}), "clear", "leave out"),
        (json!({"for": "2d"}), "for", "1d"),
        (json!({"repeat": "1s"}), "repeat", "5m"),
        (json!({"runbook": "javascript:alert(1)"}), "runbook", "web address"),
        (json!({"query": {"metric": "a", "agg": "count,users"}}), "agg", "another rule"),
        (json!({"query": {"metric": "a / b"}}), "metric", "per"),
        (json!({"query": {"metric": "a", "agg": "p95", "per": "b"}}), "agg", "share"),
        (json!({"query": {"metric": "a", "per": "b"}, "when": "absent"}), "per", "> 2%"),
        (json!({"query": {"metric": "a", "filter": "x"}}), "filter", "dimension:value"),
    ] {
        let (named, detail) = refused(more.clone());
        assert!(named == field && detail.contains(hint), "{more}: {named}: {detail}");
    }
    assert!(
        serde_json::from_value::<Rule>(
            json!({"query": {"metric": "a"}, "when": "> 1", "fro": "5m"})
        )
        .is_err(),
        "unknown names are slips"
    );
}

#[test]
fn a_rule_is_written_as_it_was_parsed() {
    let all = json!({"query": {
        "metric": "error",
        "agg": "users",
        "over": "10m",
        "per": "view",
        "group_by": ["country_code"],
        "filter": ["source:web"]
    },
        "when": "> 2%",
        "for": "5m",
        "clear": "1%",
        "keep": "10m",
        "min_events": 200,
        "severity": "critical",
        "to": ["ops"],
        "repeat": "4h",
        "description": "d", "runbook": "https://a.example"});
    let read: Rule = serde_json::from_value(all.clone()).expect("a rule");
    assert_eq!(serde_json::to_value(&read).expect("JSON"), all);
    read.terms().expect("good terms");
}

#[test]
fn one_error_in_three_requests_alerts_nobody() {
    let terms =
        terms(json!({"query": {"metric": "error", "per": "view"}, "when": "> 2%", "clear": "1%"}));
    let verdict = |errors: f64, views: f64| terms.judge(&[seen(errors), seen(views)]).verdict;
    assert_eq!(
        [verdict(1.0, 3.0), verdict(30.0, 1_000.0), verdict(0.0, 0.0)],
        [Verdict::Between, Verdict::Holds, Verdict::NotJudged]
    );
    assert_eq!(
        [verdict(15.0, 1_000.0), verdict(10.0, 1_000.0)],
        [Verdict::Between, Verdict::Well],
        "it ends at 1%"
    );
}

/// Returns the data for each time range that `dropped > 20% hour` reads, for events whose rate
/// depends on the hour.
pub(super) fn looked(terms: &Terms, at_ms: i64, rate: impl Fn(i64) -> f64) -> Vec<Seen> {
    let total = |look: Look| {
        let minutes = (at_ms - look.from_ms..at_ms - look.to_ms).step_by(MINUTE_MS as usize);
        seen(minutes.map(|minute_ms| rate(minute_ms) / 60.0).sum::<f64>().round())
    };
    terms.looks().into_iter().map(total).collect()
}

#[test]
fn a_group_without_any_success_has_a_low_share() {
    let query = json!({"metric": "done", "per": "try", "group_by": "source"});
    let terms = terms(json!({"query": query, "when": "< 50%"}));
    let verdict = |tries: f64| terms.judge(&[seen(0.0), seen(tries), seen(0.0)]).verdict;
    assert_eq!([verdict(250.0), verdict(0.0)], [Verdict::Holds, Verdict::Well]);
}

#[test]
fn a_silenced_group_is_no_news_and_hides_none() {
    let (rule, mut standing) = (rule(json!({})), Standing::new("t/r"));
    let [ios, web] =
        ["ios", "web"].map(|name| Group::from([("source".to_owned(), Some(name.to_owned()))]));
    let told = |standing: &mut Standing, minute: i64| {
        let news = standing.tell(&rule, minute * MINUTE_MS, |group| *group == ios);
        Vec::from_iter(news.into_iter().map(|(kind, _)| kind))
    };
    standing.begins(&web, 0, Finding::default());
    assert_eq!(told(&mut standing, 0), [Kind::Begun]);
    standing.begins(&ios, 10 * MINUTE_MS, Finding::default());
    assert_eq!(told(&mut standing, 10), []);
    standing.ends(&web, 20 * MINUTE_MS);
    assert_eq!(told(&mut standing, 20), []);
    standing.begins(&web, 30 * MINUTE_MS, Finding::default());
    assert_eq!([told(&mut standing, 30), told(&mut standing, 40)], [vec![Kind::More], vec![]]);
}

#[test]
fn a_silent_group_is_an_incident_for_a_day() {
    let terms =
        terms(json!({"query": {"metric": "view", "group_by": "country_code"}, "when": "absent"}));
    let verdict = |now: f64, last_day: f64| terms.judge(&[seen(now), seen(last_day)]).verdict;
    assert_eq!(
        [verdict(0.0, 9.0), verdict(1.0, 0.0), verdict(0.0, 0.0)],
        [Verdict::Holds, Verdict::Well, Verdict::Well]
    );
}

#[test]
fn the_current_minute_suffices_if_more_events_can_only_make_it_worse() {
    for (when, is_known) in [("> 10", true), ("< 10", false)] {
        let (rule, terms) = (rule(json!({"when": when})), terms(json!({"when": when})));
        let numbers = if is_known { [0.0, 11.0, 12.0] } else { [20.0, 0.0, 0.0] };
        let mut watch = Watch::resume(&terms, Standing::new("t/r"));
        let mut told = 0;
        watch.pass(&Batch { open_minutes: 2, ..batch(0, &numbers) }, 0, |standing, at_ms, _| {
            told += standing.tell(&rule, at_ms, |_| false).len()
        });
        assert_eq!((told == 1, watch.standing.open.is_some()), (is_known, is_known), "{when}");
    }
}

#[test]
fn earlier_minutes_do_not_end_an_incident_of_the_current_one() {
    let (rule, terms) = (rule(json!({})), terms(json!({})));
    let numbers = [0.0, 0.0, 0.0, 50.0, 50.0, 0.0, 0.0, 0.0];
    let (mut news, mut standing) = (Vec::new(), Standing::new("t/r"));
    // Minutes are closed two minutes after their end. Each run reads the minutes that it decides,
    // and one before.
    for now in 3..=numbers.len() {
        let mut watch = Watch::resume(&terms, standing);
        let from = (now - 3).saturating_sub(1);
        let part = Batch { open_minutes: 2, ..batch(from as i64 * MINUTE_MS, &numbers[from..now]) };
        watch.pass(&part, (now as i64 - 3) * MINUTE_MS, |_, _, _| {});
        standing = watch.standing;
        news.extend(
            standing
                .tell(&rule, now as i64 * MINUTE_MS, |_| false)
                .into_iter()
                .map(|(kind, _)| (now, kind)),
        );
    }
    assert_eq!(news, [(4, Kind::Begun), (8, Kind::Over)]);
}

#[test]
fn recipients_of_an_incident_are_told_of_its_end_and_of_more_groups() {
    let by_country =
        json!({"query": {"metric": "error", "group_by": "country_code"}, "repeat": "1h"});
    let (rule, terms) = (rule(by_country.clone()), terms(by_country));
    let of = |country: &str, numbers: [f64; 120]| Series {
        group: Group::from([("country_code".to_owned(), Some(country.to_owned()))]),
        seen: numbers.into_iter().flat_map(|number| [seen(number), seen(1.0)]).collect(),
    };
    let between = |from: usize, to: usize| {
        std::array::from_fn(|minute| if (from..to).contains(&minute) { 20.0 } else { 0.0 })
    };
    let series =
        vec![of("DE", between(10, 100)), of("FR", between(12, 90)), of("IT", between(13, 14))];
    let mut news = Vec::new();
    let mut watch = Watch::resume(&terms, Standing::new("t/r"));
    watch.pass(
        &Batch { from_ms: 0, minutes: 120, open_minutes: 0, incomplete: Vec::new(), series },
        0,
        |standing, at_ms, _| {
            let told = standing.tell(&rule, at_ms, |_| false).into_iter();
            news.extend(
                told.map(|(kind, incident)| (at_ms / MINUTE_MS, kind, incident.group_count())),
            );
        },
    );
    assert_eq!(
        news,
        [(11, Kind::Begun, 1), (16, Kind::More, 3), (76, Kind::Again, 3), (101, Kind::Over, 3)]
    );
}

#[test]
fn an_incident_that_outlasts_its_silence_is_reported_then() {
    let (rule, terms) = (rule(json!({})), terms(json!({})));
    let numbers: Vec<f64> = (0..40)
        .map(|minute| if (5..30).contains(&minute) || minute == 2 { 99.0 } else { 0.0 })
        .collect();
    let mut news = Vec::new();
    let mut watch = Watch::resume(&terms, Standing::new("t/r"));
    watch.pass(&batch(0, &numbers), 0, |standing, at_ms, _| {
        news.extend(
            standing
                .tell(&rule, at_ms, |_| at_ms < 20 * MINUTE_MS)
                .into_iter()
                .map(|(kind, _)| (at_ms / MINUTE_MS, kind)),
        );
    });
    assert_eq!(news, [(20, Kind::Begun), (31, Kind::Over)]);
    assert_eq!(watch.standing.past.len(), 2, "both are listed");
}

#[test]
fn a_silence_of_all_groups_covers_unlisted_ones() {
    let (rule, mut standing) = (rule(json!({})), Standing::new("t/r"));
    for country in 0..150 {
        let group = Group::from([("country_code".to_owned(), Some(country.to_string()))]);
        standing.begins(&group, 0, Finding::default());
    }
    assert!(standing.tell(&rule, MINUTE_MS, |_| true).is_empty());
    assert_eq!(
        standing.tell(&rule, MINUTE_MS, |group| !group.is_empty()).len(),
        1,
        "those may be others than the silenced ones"
    );
}

#[test]
fn an_incident_reported_by_another_node_is_not_reported_again() {
    let rule = rule(json!({}));
    for ends_before in [true, false] {
        let mut standing = Standing::new("t/r");
        standing.begins(&Group::new(), 0, Finding::default());
        assert_eq!(standing.tell(&rule, MINUTE_MS, |_| false).len(), 1);
        if ends_before {
            standing.ends(&Group::new(), 2 * MINUTE_MS);
        }
        standing.told_elsewhere();
        if !ends_before {
            standing.ends(&Group::new(), 2 * MINUTE_MS);
        }
        assert!(standing.tell(&rule, 2 * MINUTE_MS, |_| true).is_empty(), "{ends_before}");
    }
}

#[test]
fn a_long_lack_of_data_is_an_incident_if_the_rule_says_so() {
    let (told, kept) = (rule(json!({"unknown": "alert"})), rule(json!({})));
    let mut standing = Standing::new("t/r");
    let mut news = Vec::new();
    for minute in 0..20 {
        let at_ms = minute * MINUTE_MS;
        // Three minutes without data alert nobody, because a node may have restarted.
        if minute == 3 || minute >= 15 {
            standing.unjudged = None;
            standing.ends_unknown(at_ms);
        } else {
            standing.cannot_be_judged(at_ms, "shard 3 does not answer");
            standing.begins_unknown(&kept, at_ms);
            standing.begins_unknown(&told, at_ms);
        }
        let said = standing.tell(&told, at_ms, |_| false).into_iter();
        news.extend(said.map(|(kind, incident)| {
            (
                minute,
                Message::new(kind, ("t", "r"), &told, |_| String::new(), incident, at_ms).title(),
            )
        }));
    }
    let begun = "r: it cannot be judged: shard 3 does not answer".to_owned();
    assert_eq!(news, [(9, begun), (15, "r is over".to_owned())]);
    assert_eq!(standing.past.first().map(|incident| incident.from_ms), Some(4 * MINUTE_MS));
}

#[test]
fn recipients_added_later_are_told_of_running_incidents() {
    let (rule, terms) = (rule(json!({})), terms(json!({})));
    let mut watch = Watch::resume(&terms, Standing::new("t/r"));
    watch.pass(&batch(0, &[50.0]), 0, |_, _, _| {});
    let mut standing = watch.standing;
    let told = |standing: &mut Standing, rule: &Rule| -> Vec<(Kind, Vec<String>)> {
        let news = standing.tell(rule, MINUTE_MS, |_| false).into_iter();
        news.map(|(kind, incident)| (kind, incident.told.expect("somebody").to)).collect()
    };
    assert_eq!(told(&mut standing, &rule), [(Kind::Begun, vec!["ops".to_owned()])]);
    let more = Rule { to: vec!["ops".to_owned(), "lead".to_owned()], ..rule };
    assert_eq!(told(&mut standing, &more), [(Kind::Begun, vec!["lead".to_owned()])]);
    assert!(told(&mut standing, &more).is_empty());
    standing.forget_told(|_, channel| channel == "ops");
    assert_eq!(told(&mut standing, &more), [(Kind::Begun, vec!["ops".to_owned()])]);
    standing.close(2 * MINUTE_MS);
    assert_eq!(
        told(&mut standing, &more),
        [(Kind::Over, vec!["lead".to_owned(), "ops".to_owned()])]
    );
    let id = format!("{}-12-my-ops", standing.past[0].id);
    assert_eq!(Message::number(&id, &standing.past[0].id, "my-ops"), Some(12));
    assert_eq!(Message::number(&id, &standing.past[0].id, "ops"), None);
}

#[test]
fn an_incident_ends_even_if_not_every_minute_is_judged() {
    let terms = terms(json!({"min_events": 5, "keep": "3m"}));
    let numbers = [20.0, 2.0, 7.0, 2.0, 7.0, 2.0, 7.0, 2.0];
    let (mut standing, mut open) = (Standing::new("t/r"), Vec::new());
    for minute in 0..numbers.len() {
        let from = minute.saturating_sub(terms.warm_up_minutes() as usize);
        let mut watch = Watch::resume(&terms, standing);
        watch.pass(
            &batch(from as i64 * MINUTE_MS, &numbers[from..=minute]),
            minute as i64 * MINUTE_MS,
            |_, _, _| {},
        );
        standing = watch.standing;
        open.push(standing.open.is_some());
    }
    assert_eq!(open, [true, true, true, true, true, true, false, false]);
}

#[test]
fn nothing_was_missing_before_the_first_event() {
    let terms = terms(json!({"when": "absent"}));
    let numbers = [0.0, 0.0, 5.0, 0.0, 0.0, 3.0];
    let incidents = |watch: Watch| {
        let mut watch = watch;
        watch.pass(&batch(0, &numbers), 0, |_, _, _| {});
        watch.standing.past.iter().map(|incident| incident.from_ms / MINUTE_MS).collect::<Vec<_>>()
    };
    assert_eq!(incidents(Watch::resume(&terms, Standing::new("t/r")).from_first_event()), [3]);
    assert_eq!(incidents(Watch::resume(&terms, Standing::new("t/r"))), [3, 0]);
}

#[test]
fn the_first_hour_is_not_low_because_data_begins_in_it() {
    let terms = terms(json!({"query": {"metric": "view", "over": "3m"}, "when": "< 5"}));
    // The values of a time window of three minutes.
    let numbers = [0.0, 0.0, 2.0, 4.0, 6.0, 6.0, 3.0, 6.0];
    let mut watch = Watch::resume(&terms, Standing::new("t/r")).from_first_event();
    watch.pass(&batch(0, &numbers), 0, |_, _, _| {});
    assert_eq!(
        watch.standing.past.iter().map(|incident| incident.from_ms / MINUTE_MS).collect::<Vec<_>>(),
        [6]
    );
}

#[test]
fn a_new_rule_does_not_miss_events_in_the_minutes_that_were_open_before_it_existed() {
    let rule = rule(json!({"when": "absent"}));
    let terms = rule.terms().expect("good terms");
    let mut watch = Watch::resume(&terms, Standing::new("t/r")).from_first_event();
    watch.pass(&batch(0, &[0.0; 3]), 0, |_, _, _| {});
    let first = watch.finish(&rule, &Standing::new("t/r"), 5 * MINUTE_MS + 1);
    let (decided_ms, mut watch) = (first.judged_ms, Watch::resume(&terms, first));
    watch.pass(&batch(3 * MINUTE_MS, &[0.0, 0.0, 1.0]), decided_ms, |_, _, _| {});
    assert_eq!((watch.standing.open, watch.standing.past), (None, Vec::new()));
}

#[test]
fn messages_say_what_is_wrong() {
    let said = |more: Value, affected: Affected| terms(more).says(&affected);
    let affected = |value: f64, expected: Option<f64>| Affected {
        value: Some(value),
        expected,
        ..Affected::default()
    };
    assert_eq!(
        said(json!({"query": {"metric": "error", "per": "view"}}), affected(0.0312, None)),
        "error is 3.12% of view"
    );
    assert_eq!(
        said(json!({"query": {"metric": "load", "agg": "p95"}}), affected(812.26, None)),
        "p95 of load is 812.3"
    );
    let dropped = said(json!({"when": "dropped > 20% hour"}), affected(510.0, Some(900.2)));
    assert_eq!(dropped, "error is 510, 43% less than the expected 900");
    let group = Group::from([("country_code".to_owned(), None)]);
    assert_eq!(
        said(json!({"when": "absent"}), Affected { group, ..affected(0.0, None) }),
        "country_code = (none): no error events any more"
    );
}

proptest! {
    /// Compares with a reference implementation that looks back from every minute.
    #[test]
    fn an_incident_begins_after_for_and_ends_after_keep(
        numbers in proptest::collection::vec(0u8..3, 1..80), lasts in 0u32..5, keep in 0u32..5
    ) {
        let terms = terms(
            json!({
                "when": "> 10", "clear": "5", "for": format!("{lasts}m"), "keep": format!("{keep}m")
            })
        );
        // The values give the verdicts `Well`, `Between` and `Holds`.
        let values: Vec<f64> =
            numbers.iter().map(|number| [0.0, 7.0, 20.0][usize::from(*number)]).collect();
        let mut states = Vec::new();
        let mut watch = Watch::resume(&terms, Standing::new("t/r"));
        watch.pass(&batch(0, &values), 0, |standing, _, _| states.push(standing.open.is_some()));
        let run = |until: usize, of: u8| numbers[..=until]
            .iter()
            .rev()
            .take_while(|number| **number == of).count() as u32;
        let mut was = false;
        for (minute, is) in states.into_iter().enumerate() {
            was = if was { run(minute, 0) < keep.max(1) } else { run(minute, 2) >= lasts.max(1) };
            prop_assert_eq!(is, was, "minute {}", minute);
        }
    }

    /// Compares one node that judges all minutes with a new node for every minute, which only knows
    /// the stored state.
    #[test]
    fn another_node_that_takes_over_a_rule_finds_and_reports_the_same(
        numbers in proptest::collection::vec((0u8..20, 0u8..20), 1..60),
        lasts in 0u32..4,
        keep in 0u32..4,
        silent in 0usize..60
    ) {
        let more = json!({
            "query": {"metric": "error", "group_by": "g"},
            "for": format!("{lasts}m"),
            "keep": format!("{keep}m"),
            "repeat": "10m"
        });
        let (rule, terms) = (rule(more.clone()), terms(more));
        let of = |name: &str, numbers: Vec<u8>| Series {
            group: Group::from([("g".to_owned(), Some(name.to_owned()))]),
            seen: numbers.into_iter()
                .flat_map(|number| [seen(f64::from(number)), seen(1.0)])
                .collect(),
        };
        let part = |from: usize, to: usize| Batch {
            from_ms: from as i64 * MINUTE_MS,
            minutes: to - from,
            open_minutes: 0,
            incomplete: Vec::new(),
            series: vec![
                of("a", numbers[from..to].iter().map(|n| n.0).collect()),
                of("b", numbers[from..to].iter().map(|n| n.1).collect())
            ],
        };
        let is_silent = |at_ms: i64| at_ms / MINUTE_MS == silent as i64;
        let (mut at_once, mut in_turns) = (Vec::new(), Vec::new());
        let mut watch = Watch::resume(&terms, Standing::new("t/r"));
        watch.pass(&part(0, numbers.len()), 0, |standing, at_ms, _| {
            at_once.extend(
                standing.tell(&rule, at_ms, |_| is_silent(at_ms))
                    .into_iter()
                    .map(|(kind, incident)| (at_ms, kind, incident.id))
            );
        });
        let mut kept = serde_json::to_string(&Standing::new("t/r")).expect("JSON");
        for minute in 0..numbers.len() {
            let mut watch = Watch::resume(&terms, serde_json::from_str(&kept).expect("own JSON"));
            let from = minute.saturating_sub(terms.warm_up_minutes() as usize);
            watch.pass(&part(from, minute + 1), minute as i64 * MINUTE_MS, |standing, at_ms, _| {
                in_turns.extend(
                    standing.tell(&rule, at_ms, |_| is_silent(at_ms))
                        .into_iter()
                        .map(|(kind, incident)| (at_ms, kind, incident.id))
                );
            });
            kept = serde_json::to_string(&watch.standing).expect("JSON");
        }
        prop_assert_eq!(at_once, in_turns);
    }
}
