//! What recipients learn when groups, silences and the rule change during an incident.

use serde_json::json;

use super::{rule, seen, terms};
use crate::alert::condition::Finding;
use crate::alert::{Batch, Group, Kind, Message, Rule, Series, Standing, Watch};
use crate::time::{HOUR_MS, MINUTE_MS};

fn source(name: impl ToString) -> Group {
    Group::from([("source".to_owned(), Some(name.to_string()))])
}

#[test]
fn the_next_group_is_reported_after_the_first_was_silenced() {
    let (rule, mut standing) = (rule(json!({})), Standing::new("t/r"));
    standing.begins(&source("ios"), 0, Finding::default());
    assert_eq!(standing.tell(&rule, 0, |_| false).len(), 1);
    let told = |standing: &mut Standing, minute: i64| {
        let news = standing.tell(&rule, minute * MINUTE_MS, |group| *group == source("ios"));
        let named = news.into_iter().flat_map(|(_, incident)| incident.groups);
        Vec::from_iter(named.map(|affected| affected.group))
    };
    assert_eq!(told(&mut standing, 10), []);
    standing.begins(&source("web"), 20 * MINUTE_MS, Finding::default());
    assert_eq!(told(&mut standing, 20), [source("web")]);
    assert_eq!(told(&mut standing, 30), []);
}

#[test]
fn long_values_of_groups_leave_the_state_and_its_messages_small_enough_to_store() {
    const BYTES_MAX: usize = 64 << 10;
    let rule = rule(json!({}));
    for filler in ["x", "\"", "\u{1}", "\n"] {
        let mut standing = Standing::new("t/r");
        for hour in 0..25 {
            let at_ms = hour * HOUR_MS;
            standing.close(at_ms);
            for n in 0..40 {
                let group = source(format!("{n}{}", filler.repeat(1_000)));
                standing.begins(&group, at_ms, Finding::default());
            }
            let (kind, incident) = standing.tell(&rule, at_ms, |_| false).pop().expect("told");
            let message = Message::new(kind, ("t", "r"), &rule, |of| rule.says(of), incident, 0);
            assert_eq!((kind, message.incident.group_count()), (Kind::Begun, 40));
            assert!(serde_json::to_string(&message).expect("JSON").len() <= BYTES_MAX);
            assert!(message.title().len() < 300 && !message.title().contains(char::is_control));
            standing.forget_the_oldest();
            let stored = standing.written(BYTES_MAX).expect("JSON");
            assert!(stored.len() <= BYTES_MAX, "{filler:?} after {hour} incidents");
            standing = serde_json::from_str(&stored).expect("own JSON");
        }
        assert_eq!(standing.past[0].from_ms, 23 * HOUR_MS, "the newest are kept");
    }
}

#[test]
fn groups_that_are_not_stored_keep_an_incident_open_until_they_recover() {
    let more = json!({"query": {"metric": "error", "group_by": "source"}});
    let (rule, terms) = (rule(more.clone()), terms(more));
    let (mut stored, mut news) = ("{}".to_owned(), Vec::new());
    // The first 100 groups recover after 10 minutes, and the others after 20.
    for minute in 0..30 {
        let of = |n: i64| {
            let errors = if minute < if n < 100 { 10 } else { 20 } { 20.0 } else { 0.0 };
            Series { group: source(format!("{n:03}")), seen: vec![seen(errors), seen(1.0)] }
        };
        let (from_ms, series) = (minute * MINUTE_MS, (0..110).map(of).collect());
        let mut watch = Watch::resume(&terms, serde_json::from_str(&stored).expect("own JSON"));
        watch.pass(
            &Batch { from_ms, minutes: 1, series, ..Batch::default() },
            from_ms,
            |_, _, _| {},
        );
        let told = watch.standing.tell(&rule, from_ms, |_| false).into_iter();
        news.extend(told.map(|(kind, incident)| (minute, kind, incident.group_count())));
        stored = serde_json::to_string(&watch.standing).expect("JSON");
    }
    assert_eq!(news, [(0, Kind::Begun, 110), (10, Kind::More, 110), (20, Kind::Over, 110)]);
}

#[test]
fn a_removed_channel_is_told_only_the_end_with_the_severity_that_it_knows() {
    let before = rule(json!({"to": ["ops", "lead"], "severity": "critical", "repeat": "1h"}));
    let mut standing = Standing::new("t/r");
    standing.begins(&Group::new(), 0, Finding::default());
    standing.tell(&before, 0, |_| false);
    let told = |standing: &mut Standing, rule: &Rule| {
        let (kind, incident) = standing.tell(rule, HOUR_MS, |_| false).remove(0);
        let message = Message::new(kind, ("t", "r"), rule, |_| String::new(), incident, HOUR_MS);
        let severity = message.for_channel("lead").severity;
        (kind, severity, message.incident.told.expect("somebody").to.join(" "))
    };
    let fewer = Rule { to: vec!["ops".to_owned()], ..before };
    assert_eq!(told(&mut standing, &fewer), (Kind::Again, fewer.severity, "ops".to_owned()));
    standing.close(HOUR_MS);
    let end = (Kind::Over, fewer.severity, "ops lead".to_owned());
    assert_eq!(told(&mut standing, &Rule::default()), end);
}

#[test]
fn the_end_names_the_group_that_was_reported_and_each_channel_its_own_severity() {
    let (first, mut standing) = (rule(json!({"severity": "info"})), Standing::new("t/r"));
    (0..20).for_each(|n| standing.begins(&source(n), 0, Finding::default()));
    standing.begins(&source("web"), 0, Finding::default());
    let raised = rule(json!({"severity": "critical", "to": ["ops", "pager"]}));
    for rule in [&first, &raised] {
        assert_eq!(standing.tell(rule, 0, |group| *group != source("web")).len(), 1);
    }
    standing.close(HOUR_MS);
    let (kind, incident) = standing.tell(&raised, HOUR_MS, |_| false).remove(0);
    let end = Message::new(kind, ("t", "r"), &raised, |_| String::new(), incident, HOUR_MS);
    assert_eq!(end.incident.groups[0].group, source("web"));
    let severities = ["ops", "pager"].map(|channel| end.for_channel(channel).severity);
    assert_eq!(severities, [first.severity, raised.severity]);
}
