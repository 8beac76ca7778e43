use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::alert::{Batch, Group, Rule, Series, Standing, Watch};

const BUCKETS_OF_DAY: usize = 288;
const WEEK: usize = 7 * BUCKETS_OF_DAY;

/// A random number generator.
struct Chance(u64);

impl Chance {
    /// A number from 0 to 1.
    fn next(&mut self) -> f64 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 11) as f64 / (1u64 << 53) as f64
    }

    /// A random event count with this expected value, for independent events.
    fn poisson(&mut self, mean: f64) -> f64 {
        if mean > 50.0 {
            // The sum of twelve numbers is close enough to a normal distribution.
            let normal = (0..12).map(|_| self.next()).sum::<f64>() - 6.0;
            return (mean + mean.sqrt() * normal).round().max(0.0);
        }
        let (mut left, mut count) = (self.next(), 0.0);
        while left > (-mean).exp() {
            (left, count) = (left * self.next(), count + 1.0);
        }
        count
    }
}

/// The relative rate: higher by day than by night, and half as high at weekends.
fn of_week(bucket: usize) -> f64 {
    let day = bucket as f64 / BUCKETS_OF_DAY as f64;
    let by_day = 1.0 + 0.9 * ((day - 0.6) * std::f64::consts::TAU).cos();
    let by_week =
        0.75 + (((day - 2.75) / 7.0 * std::f64::consts::TAU).cos() * 2.0).clamp(-0.25, 0.25);
    by_day * by_week
}

/// Cumulative number of events at the end of each bucket.
fn totals(seed: u64, buckets: usize, rate: impl Fn(usize) -> f64) -> Vec<f64> {
    let (mut chance, mut total) = (Chance(seed), 0.0);
    let more = |bucket: usize| {
        total += chance.poisson(rate(bucket));
        total
    };
    std::iter::once(0.0).chain((0..buckets).map(more)).collect()
}

fn terms() -> Terms {
    let rule: Rule =
        serde_json::from_value(json!({"query": {"metric": "view"}, "when": "unusual"}))
            .expect("a rule");
    rule.terms().expect("good terms")
}

fn seen(terms: &Terms, totals: &[f64], ends: std::ops::Range<usize>) -> Vec<Seen> {
    let looks = terms.looks();
    let until = |end: usize, ago_ms: i64| {
        totals[usize::try_from(end as i64 - ago_ms / BUCKET_MS).unwrap_or(0).min(totals.len() - 1)]
    };
    let number = |end: usize, look: &Look| until(end, look.to_ms) - until(end, look.from_ms);
    let all = ends.flat_map(|end| looks.iter().map(move |look| number(end, look)));
    all.map(|number| Seen { value: Some(number), number, ..Seen::default() }).collect()
}

/// The buckets in which incidents began. Every bucket is judged once.
fn incidents(terms: &Terms, totals: &[f64], ends: std::ops::Range<usize>) -> Vec<i64> {
    let series = vec![Series { group: Group::new(), seen: seen(terms, totals, ends.clone()) }];
    let mut watch = Watch::resume(terms, Standing::new("t/r"));
    watch.pass(
        &Batch { from_ms: 0, minutes: ends.len(), open_minutes: 0, incomplete: Vec::new(), series },
        0,
        |_, _, _| {},
    );
    let standing = watch.standing;
    standing
        .past
        .iter()
        .rev()
        .chain(&standing.open)
        .map(|incident| incident.from_ms / MINUTE_MS)
        .collect()
}

/// A rule that was created after ten weeks of data.
fn made(totals: &[f64]) -> Terms {
    let terms = terms();
    let seen = seen(&terms, totals, 6 * WEEK..10 * WEEK);
    let offs: Vec<f64> =
        seen.chunks_exact(terms.looks().len()).map(|seen| terms.off(seen)).collect();
    terms.with_limit(unusual_from(&offs))
}

#[test]
fn sampled_counts_vary_as_much_as_their_kept_events() {
    let terms = terms();
    // There have always been 500 events in a bucket. Of the last two, one in 100 is kept.
    let totals = totals(7, 4 * WEEK, |_| 500.0);
    let judged = |count: f64, number: f64| {
        let mut seen = seen(&terms, &totals, 4 * WEEK..4 * WEEK + 1);
        seen[..2].fill(Seen { value: Some(count), number, ..Seen::default() });
        terms.judge(&seen)
    };
    assert_eq!(judged(100.0, 100.0).verdict, Verdict::Holds);
    let by_chance = judged(100.0, 1.0);
    assert_ne!(by_chance.verdict, Verdict::Holds);
    assert!(by_chance.expected.is_some_and(|count| (count - 500.0).abs() < 50.0), "{by_chance:?}");
    assert_eq!(judged(4_000.0, 40.0).verdict, Verdict::Holds);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(6))]

    #[test]
    fn random_variation_causes_at_most_one_message_a_month(seed: u64, size in 0.0f64..4.0, growth in 1.0f64..1.5) {
        let rate = |bucket: usize| 10f64.powf(size) * of_week(bucket) * growth.powf(
            bucket as f64 / (30 * BUCKETS_OF_DAY) as f64
        );
        let totals = totals(seed, 14 * WEEK, rate);
        let found = incidents(&made(&totals), &totals, 10 * WEEK..14 * WEEK);
        prop_assert!(found.len() <= 1, "{found:?}");
        // This includes the first weeks, when there is less data.
        let found = incidents(&terms(), &totals, 1..3 * WEEK);
        prop_assert!(found.len() <= 1, "{found:?}");
    }

    #[test]
    fn losing_half_of_many_events_is_found_within_a_quarter_of_an_hour(seed: u64, size in 2.3f64..4.0, day in 0usize..7, hour in 9usize..20) {
        let from = 10 * WEEK + day * BUCKETS_OF_DAY + hour * 12;
        let rate = |bucket: usize| 10f64.powf(size) * of_week(bucket) * if (from..from + 6)
            .contains(&bucket) { 0.5 } else { 1.0 };
        let totals = totals(seed, from + 12, rate);
        let found = incidents(&made(&totals), &totals, from + 1..from + 7);
        prop_assert!(found.first().is_some_and(|after| *after < 3), "{found:?}");
    }
}

#[test]
fn silent_nights_are_usual_and_silent_days_are_not() {
    let by_day =
        |bucket: usize| if (96..240).contains(&(bucket % BUCKETS_OF_DAY)) { 40.0 } else { 0.0 };
    let gone = 8 * WEEK + 150;
    let totals = totals(3, 9 * WEEK, |bucket| if bucket < gone { by_day(bucket) } else { 0.0 });
    assert_eq!(incidents(&terms(), &totals, 7 * WEEK..gone), [0i64; 0]);
    assert_eq!(
        incidents(&terms(), &totals, gone..9 * WEEK).len(),
        1,
        "one, that lasts, whatever nights there are"
    );
}

#[test]
fn weekends_without_events_do_not_blind_the_rule() {
    let office = |bucket: usize| {
        let is_open =
            bucket / BUCKETS_OF_DAY % 7 < 5 && (108..204).contains(&(bucket % BUCKETS_OF_DAY));
        if is_open { 300.0 } else { 0.0 }
    };
    for day in 0..5 {
        let from = 10 * WEEK + day * BUCKETS_OF_DAY + 120;
        let left = |bucket| if (from..from + 24).contains(&bucket) { 0.3 } else { 1.0 };
        let totals = totals(11, 11 * WEEK, |bucket| office(bucket) * left(bucket));
        let found = incidents(&made(&totals), &totals, 10 * WEEK..11 * WEEK);
        let after = Vec::from_iter(found.iter().map(|at| at - (from - 10 * WEEK) as i64));
        assert!(matches!(after.as_slice(), [0..4]), "day {day}: {after:?}");
    }
}

#[test]
fn two_past_outages_do_not_hide_the_third() {
    let outages = [7 * WEEK + 400, 9 * WEEK + 150, 10 * WEEK + 700];
    let is_out = |bucket| outages.iter().any(|from| (*from..from + 24).contains(&bucket));
    let totals = totals(13, 11 * WEEK, |bucket| if is_out(bucket) { 0.0 } else { 300.0 });
    assert_eq!(incidents(&made(&totals), &totals, 10 * WEEK..11 * WEEK).len(), 1);
}

#[test]
fn on_the_first_day_only_silence_is_reported() {
    let totals = totals(5, 2 * BUCKETS_OF_DAY, |bucket| match bucket {
        0..100 => 90.0,
        100..200 => 400.0,
        _ => 0.0,
    });
    let found = incidents(&terms(), &totals, 1..250);
    assert!(matches!(found.as_slice(), [200..204]), "{found:?}");
}

#[test]
fn yesterdays_outage_does_not_make_today_unusual() {
    let outage = 8 * WEEK + 100..8 * WEEK + 172;
    let totals =
        totals(
            7,
            9 * WEEK,
            |bucket| if outage.contains(&bucket) { 0.0 } else { 2_000.0 * of_week(bucket) },
        );
    assert_eq!(incidents(&terms(), &totals, 8 * WEEK..9 * WEEK).len(), 1);
}

#[test]
fn weeks_follow_the_local_clock_when_it_changes() {
    let rule = json!({"query": {"metric": "view", "tz": "Europe/Berlin"}, "when": "unusual"});
    let terms = serde_json::from_value::<Rule>(rule).expect("a rule").terms().expect("good terms");
    let at = |text: &str| text.parse::<Timestamp>().expect(text).as_millisecond();
    let looks = terms.looks();
    let a_week_ago = looks
        .iter()
        .find(|look| look.to_ms == WEEK_MS && look.from_ms == WEEK_MS + BUCKET_MS)
        .expect("a look");
    // 10:00 in Berlin on the day after the clocks went forward, and a week earlier.
    let window = terms.window(a_week_ago, at("2026-03-30T08:00:00Z"));
    assert_eq!(
        (window.from_ms, window.to_ms),
        (at("2026-03-23T08:55:00Z"), at("2026-03-23T09:00:00Z"))
    );
    assert_eq!(
        terms.window(&looks[0], at("2026-03-30T08:00:00Z")).to_ms,
        at("2026-03-30T08:00:00Z")
    );
}
