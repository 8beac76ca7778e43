//! Rules such as `dropped > 20% hour`.

use xxhash_rust::xxh3::xxh3_64;

use super::*;

#[test]
fn an_hour_is_compared_with_the_usual_value_at_that_time() {
    let terms = terms(json!({"when": "dropped > 20% hour"}));
    // At night, every hour has a third fewer events than the one before.
    let nightly = |ms: i64| {
        9_000.0
            * (2.0f64 / 3.0).powf((ms.rem_euclid(DAY_MS) as f64 / HOUR_MS as f64 - 18.0).max(0.0))
    };
    let from = |begins_ms: i64, lost_from_ms: i64| {
        move |ms: i64| {
            if ms < begins_ms {
                0.0
            } else if ms >= lost_from_ms {
                nightly(ms) / 3.0
            } else {
                nightly(ms)
            }
        }
    };
    let judged = |at_ms: i64, rate: &dyn Fn(i64) -> f64| terms.judge(&looked(&terms, at_ms, rate));
    let at_ms = 30 * DAY_MS + 21 * HOUR_MS;
    assert_eq!(judged(at_ms, &from(0, i64::MAX)).verdict, Verdict::Well);
    assert_eq!(
        judged(at_ms, &from(at_ms - 2 * DAY_MS, i64::MAX)).verdict,
        Verdict::Well,
        "since a day and more"
    );
    assert_eq!(
        judged(at_ms, &from(at_ms - 25 * HOUR_MS, i64::MAX)).verdict,
        Verdict::NotJudged,
        "there is no day yet"
    );
    let lost = judged(at_ms, &from(0, at_ms - HOUR_MS));
    assert!(
        lost.verdict == Verdict::Holds
            && lost.expected.expect("known") > lost.value.expect("known") * 2.5,
        "{lost:?}"
    );
    assert_eq!(
        judged(at_ms, &|ms| if ms < at_ms - HOUR_MS { 6.0 } else { 3.0 }).verdict,
        Verdict::Between,
        "three of six may be chance"
    );
    assert_eq!(
        judged(at_ms, &|ms| if ms < at_ms - HOUR_MS { 400.0 } else { 0.0 }).verdict,
        Verdict::Holds
    );
}

#[test]
fn changes_from_and_to_nothing_are_judged() {
    use Verdict::{Holds, Well};
    // Noon of a day that is called Monday here.
    const NOW_MS: i64 = 35 * DAY_MS + 12 * HOUR_MS;
    let judged = |when: &str, rate: &dyn Fn(i64) -> f64| {
        let terms = terms(json!({"when": when}));
        terms.judge(&looked(&terms, NOW_MS, rate)).verdict
    };
    let lately = |usual: f64, now: f64| move |ms| if ms < NOW_MS - HOUR_MS { usual } else { now };
    assert_eq!(judged("dropped > 20% hour", &lately(140.0, 0.0)), Holds);
    assert_eq!(judged("dropped > 99% hour", &lately(400.0, 0.0)), Holds);
    assert_ne!(judged("dropped > 20% hour", &lately(12.0, 0.0)), Holds);

    let rarely =
        |now: f64| move |ms: i64| if ms / HOUR_MS % 24 == 3 { 2.0 } else { lately(0.0, now)(ms) };
    assert_eq!(judged("rose > 100% hour", &rarely(2_000.0)), Holds);
    assert_ne!(judged("rose > 100% hour", &rarely(5.0)), Holds);

    let office = |ms: i64| if ms / DAY_MS % 7 < 5 { 100.0 } else { 0.0 };
    assert_eq!(judged("dropped > 30% day", &office), Well);
    assert_eq!(
        judged("dropped > 30% day", &|ms| if ms < 35 * DAY_MS { office(ms) } else { 0.0 }),
        Holds
    );
    let gap = NOW_MS - 8 * DAY_MS..NOW_MS - 7 * DAY_MS;
    assert_eq!(judged("rose > 30% day", &|ms| if gap.contains(&ms) { 0.0 } else { 600.0 }), Well);

    // A quiet hour, by chance, must not make the next one a rise.
    let is_quiet = |ms: i64| ms / HOUR_MS == NOW_MS / HOUR_MS - 2;
    assert_ne!(judged("rose > 20% hour", &|ms| if is_quiet(ms) { 8.0 } else { 60.0 }), Holds);
}

#[test]
fn steady_events_in_bursts_hardly_ever_count_as_a_change() {
    const HOURS: u64 = 20 * 168;
    let terms = terms(json!({"when": "changed > 20% hour"}));
    for sessions in [3, 12, 75] {
        // Each second may begin a session, which has four events.
        let begins = |second: &u64| xxh3_64(&second.to_le_bytes()) % 3_600 < sessions;
        let of_hour =
            |hour: u64| 4.0 * (hour * 3_600..(hour + 1) * 3_600).filter(begins).count() as f64;
        let hours = Vec::from_iter((0..HOURS).map(of_hour));
        let holds = |end: &usize| {
            let at = |ago_ms: i64| end - (ago_ms / HOUR_MS) as usize;
            let read = |look: Look| seen(hours[at(look.from_ms)..at(look.to_ms)].iter().sum());
            terms.judge(&Vec::from_iter(terms.looks().into_iter().map(read))).verdict
                == Verdict::Holds
        };
        let alarms = (2 * 168..hours.len()).filter(holds).count();
        assert!(alarms <= 2, "{alarms} false alarms with {sessions} sessions an hour");
    }
}

#[test]
fn changes_are_not_judged_without_earlier_data() {
    for (when, days) in [
        ("dropped > 20% hour", 1.0 + 2.0 / 24.0),
        ("rose > 20% day", 9.0),
        ("changed > 20% week", 14.0),
        ("> 1", 0.0),
    ] {
        let terms = terms(json!({"when": when}));
        assert_eq!(terms.history_ms(), (days * DAY_MS as f64).round() as i64, "{when}");
        let young = |age_ms: i64| {
            let at_ms = 100 * DAY_MS;
            let seen = looked(&terms, at_ms, |ms| if ms < at_ms - age_ms { 0.0 } else { 600.0 });
            let mut watch = Watch::resume(&terms, Standing::new("t/r"));
            let batch = Batch {
                from_ms: at_ms - MINUTE_MS,
                minutes: 1,
                open_minutes: 0,
                incomplete: Vec::new(),
                series: vec![Series { group: Group::new(), seen }],
            };
            watch.pass(&batch, 0, |_, _, _| {});
            watch.is_young
        };
        assert_eq!(
            [young(terms.history_ms() + MINUTE_MS), young(terms.history_ms())],
            [false, terms.history_ms() > 0],
            "{when}"
        );
    }
}
