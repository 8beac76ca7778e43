//! Plans for earlier ranges: comparisons and moving averages.

use super::*;
use crate::query::request::{Compare, Running};

/// The steps that a range is compared with: start, and number of hours read.
fn compared(
    compare: Compare,
    from: &str,
    to: &str,
    step: Step,
    tz: &str,
    now: &str,
) -> (TimeRange, Vec<(String, f64)>) {
    let (asked, zone, now) = (range(from, to), zone(tz), ms(now));
    let current = plan(asked, step, &zone, Retention::default(), now).expect("plans");
    let earlier =
        plan_earlier(&current, asked, compare, &zone, Retention::default(), now).expect("plans");
    assert_eq!(earlier.starts.len(), current.starts.len());
    assert!(
        earlier.scan.slices.windows(2).all(|s| s[0].to_ms <= s[1].from_ms),
        "disjoint and in order"
    );
    let hours = |bucket: usize| {
        let slices = earlier.scan.slices.iter().filter(|s| s.bucket as usize == bucket);
        slices.map(|s| s.to_ms - s.from_ms).sum::<i64>() as f64 / HOUR_MS as f64
    };
    (
        earlier.range,
        earlier
            .starts
            .iter()
            .enumerate()
            .map(|(bucket, start)| (rfc3339(*start), hours(bucket)))
            .collect(),
    )
}

#[test]
fn days_are_compared_with_calendar_days() {
    let day = Step::Every(StepWidth::Day);
    // The clocks in Berlin went back on 25 October 2026, so four days of 97 hours are compared with
    // four of 96.
    let (_, days) = compared(
        Compare::Previous,
        "2026-10-22T22:00:00Z",
        "2026-10-26T23:00:00Z",
        day,
        "Europe/Berlin",
        "2026-12-01T00:00:00Z",
    );
    let expected = ["2026-10-18", "2026-10-19", "2026-10-20", "2026-10-21"]
        .map(|date| (format!("{date}T22:00:00Z"), 24.0));
    assert_eq!(days, expected);
    // Two and a half days: the half day is compared with the first half of a day.
    let (_, days) = compared(
        Compare::Previous,
        "2026-10-12T00:00:00Z",
        "2026-10-14T12:00:00Z",
        day,
        "UTC",
        "2026-12-01T00:00:00Z",
    );
    assert_eq!(
        days,
        [
            ("2026-10-09T00:00:00Z".to_owned(), 24.0),
            ("2026-10-10T00:00:00Z".to_owned(), 24.0),
            ("2026-10-11T00:00:00Z".to_owned(), 12.0)
        ]
    );
}

#[test]
fn a_running_period_is_compared_with_the_same_part_of_the_earlier_one() {
    let (from, to, now) = ("2026-12-17T00:00:00Z", "2026-12-18T00:00:00Z", "2026-12-17T14:38:00Z");
    for compare in [Compare::Days(1), Compare::Previous] {
        let (range_read, _) = compared(compare, from, to, Step::None, "UTC", now);
        assert_eq!(
            range_read,
            range("2026-12-16T00:00:00Z", "2026-12-16T14:38:00Z"),
            "{compare:?}"
        );
        let (_, hours) = compared(compare, from, to, Step::Every(StepWidth::Hour), "UTC", now);
        assert_eq!(
            (hours.len(), hours[13].1, (hours[14].1 * 60.0).round(), hours[15].1),
            (24, 1.0, 38.0, 0.0)
        );
    }
    // Right after midnight there is nothing to compare with yet, which is not an error.
    let (range_read, _) =
        compared(Compare::Days(1), from, to, Step::None, "UTC", "2026-12-17T00:00:10Z");
    assert_eq!(range_read.length_ms(), 0);
    // The current week so far.
    let (range_read, _) = compared(
        Compare::Previous,
        "2026-12-14T00:00:00Z",
        "2026-12-17T14:38:00Z",
        Step::None,
        "UTC",
        now,
    );
    assert_eq!(range_read, range("2026-12-10T00:00:00Z", "2026-12-13T14:38:00Z"));
}

#[test]
fn months_are_compared_with_months_however_long_they_are() {
    let (month, year, day) = (Compare::Months(1), Compare::Months(12), Step::Every(StepWidth::Day));
    let compared = |compare, from, to, step, now| compared(compare, from, to, step, "UTC", now);
    let late = "2026-12-31T00:00:00Z";
    // All of October is compared with all of November.
    let (read, _) =
        compared(month, "2026-11-01T00:00:00Z", "2026-12-01T00:00:00Z", Step::None, late);
    assert_eq!(read, range("2026-10-01T00:00:00Z", "2026-11-01T00:00:00Z"));
    // Day by day, the 31st has no counterpart, and is not added to the 30th.
    let (read, days) = compared(month, "2026-11-01T00:00:00Z", "2026-12-01T00:00:00Z", day, late);
    assert_eq!(
        (read.to_ms, days.len(), days[29].clone()),
        (ms("2026-10-31T00:00:00Z"), 30, ("2026-10-30T00:00:00Z".to_owned(), 24.0))
    );
    // The 29th to 31st of March have no counterpart in February.
    let (_, days) = compared(month, "2026-03-01T00:00:00Z", "2026-04-01T00:00:00Z", day, late);
    assert_eq!(days[26..].iter().map(|day| day.1).collect::<Vec<_>>(), [24.0, 24.0, 0.0, 0.0, 0.0]);
    // On 30 March, all of February is compared with March so far.
    let (read, _) = compared(
        month,
        "2026-03-01T00:00:00Z",
        "2026-04-01T00:00:00Z",
        Step::None,
        "2026-03-30T12:00:00Z",
    );
    assert_eq!(read, range("2026-02-01T00:00:00Z", "2026-03-01T00:00:00Z"));
    let (read, _) = compared(
        month,
        "2026-03-01T00:00:00Z",
        "2026-04-01T00:00:00Z",
        Step::None,
        "2026-03-10T12:00:00Z",
    );
    assert_eq!(read, range("2026-02-01T00:00:00Z", "2026-02-10T12:00:00Z"));
    // A single day without a counterpart is compared with nothing, which is not an error.
    let (read, _) =
        compared(month, "2026-03-30T00:00:00Z", "2026-03-31T00:00:00Z", Step::None, late);
    assert_eq!(read.length_ms(), 0);
    let (_, months) = compared(
        year,
        "2026-01-01T00:00:00Z",
        "2026-04-01T00:00:00Z",
        Step::Every(StepWidth::Month),
        late,
    );
    let expected = [("2025-01-01", 31.0), ("2025-02-01", 28.0), ("2025-03-01", 31.0)];
    assert_eq!(months, expected.map(|(date, days)| (format!("{date}T00:00:00Z"), days * 24.0)));
    let (_, weeks) = compared(
        year,
        "2026-01-05T00:00:00Z",
        "2026-01-19T00:00:00Z",
        Step::Every(StepWidth::Week),
        late,
    );
    assert_eq!(
        weeks,
        ["2025-01-06", "2025-01-13"].map(|date| (format!("{date}T00:00:00Z"), 168.0)),
        "Mondays"
    );
    let (read, _) = compared(
        Compare::Previous,
        "2026-04-01T00:00:00Z",
        "2026-06-01T00:00:00Z",
        Step::Every(StepWidth::Month),
        late,
    );
    assert_eq!(read, range("2026-02-01T00:00:00Z", "2026-04-01T00:00:00Z"));
}

#[test]
fn a_moving_average_also_reads_earlier_steps() {
    let berlin = zone("Europe/Berlin");
    let asked = range("2026-10-26T23:00:00Z", "2026-10-29T23:00:00Z");
    let (day, now) = (Step::Every(StepWidth::Day), ms("2026-12-01T00:00:00Z"));
    let current = plan(asked, day, &berlin, Retention::default(), now).expect("plans");
    let week = Some(Running::Average { steps: 7 });
    let read = |reading: Reading| {
        let (lead, slices) = (reading.steps.partition_point(Option::is_none), reading.scan.slices);
        assert_eq!(reading.steps[lead..], [0, 1, 2].map(Some));
        (lead, TimeRange { from_ms: slices[0].from_ms, to_ms: slices[slices.len() - 1].to_ms })
    };
    let all = Retention::default();
    assert_eq!(
        read(Reading::of_current(&current, week, &berlin, all, now)),
        (6, range("2026-10-20T22:00:00Z", "2026-10-29T23:00:00Z"))
    );
    let earlier =
        plan_earlier(&current, asked, Compare::Days(7), &berlin, all, now).expect("plans");
    assert_eq!(earlier.range, range("2026-10-19T22:00:00Z", "2026-10-22T22:00:00Z"));
    assert_eq!(
        read(Reading::of_earlier(&earlier, week, &berlin, all, now)),
        (6, range("2026-10-13T22:00:00Z", "2026-10-22T22:00:00Z"))
    );
    let kept = |days: u64| Retention { day_ms: Some(days * DAY_MS as u64), ..all };
    assert_eq!(read(Reading::of_current(&current, week, &berlin, kept(35), now)).0, 0);
    assert_eq!(read(Reading::of_current(&current, week, &berlin, kept(39), now)).0, 3);
    assert_eq!(read(Reading::of_earlier(&earlier, week, &berlin, kept(46), now)).0, 3);
}

#[test]
fn a_few_minutes_are_not_compared_with_a_whole_hour() {
    let short = Retention { minute_ms: Some(3 * DAY_MS as u64), ..Retention::default() };
    let (zone, now) = (Zone::utc(), ms("2026-12-17T14:02:24Z"));
    for (from, to, days, minutes) in [
        ("2026-12-17T10:20:00Z", "2026-12-17T10:35:00Z", 7, 0),
        ("2026-12-17T10:20:00Z", "2026-12-17T10:35:00Z", 1, 15),
        ("2026-12-17T00:00:00Z", "2026-12-17T10:35:00Z", 7, 660),
        // Both ranges are rounded to an hour.
        ("2026-12-10T10:20:00Z", "2026-12-10T10:35:00Z", 7, 60),
        // An hour that has just begun is only rounded to minutes.
        ("2026-12-17T14:00:00Z", "2026-12-17T15:00:00Z", 1, 2),
    ] {
        let asked = range(from, to);
        let current = plan(asked, Step::None, &zone, short, now).expect("plans");
        let earlier =
            plan_earlier(&current, asked, Compare::Days(days), &zone, short, now).expect("plans");
        let read_ms: i64 = earlier.scan.slices.iter().map(|s| s.to_ms - s.from_ms).sum();
        assert_eq!(read_ms, minutes * MINUTE_MS, "{from} to {to}, {days} days before");
        assert_eq!((earlier.range.length_ms(), earlier.rounded), (read_ms, days == 7));
    }
}

#[test]
fn a_range_can_be_compared_with_any_earlier_one() {
    let from = |date: &str| Compare::From { at_ms: ms(date) };
    let (november, december) = ("2026-11-27T23:00:00Z", "2026-11-28T23:00:00Z");
    let (read, hours) = compared(
        from("2025-11-28T00:00:00+01:00"),
        november,
        december,
        Step::Every(StepWidth::Hour),
        "Europe/Berlin",
        "2026-12-31T00:00:00Z",
    );
    assert_eq!((read, hours.len()), (range("2025-11-27T23:00:00Z", "2025-11-28T23:00:00Z"), 24));
    let asked = range(november, december);
    let current =
        plan(asked, Step::None, &Zone::utc(), Retention::default(), asked.to_ms).expect("plans");
    let later = plan_earlier(
        &current,
        asked,
        from(december),
        &Zone::utc(),
        Retention::default(),
        asked.to_ms,
    )
    .expect_err("later");
    assert_eq!((later.code, later.field.as_deref()), (ErrorCode::BadRange, Some("compare")));
}

#[test]
fn hours_are_compared_with_the_same_local_hour() {
    let hour = Step::Every(StepWidth::Hour);
    let compared = |compare, from, to| {
        compared(compare, from, to, hour, "Europe/Berlin", "2026-12-01T00:00:00Z").1
    };
    let read = |hours: &[(String, f64)]| hours.iter().map(|h| h.1).collect::<Vec<_>>();
    // 29 March has no hour from 2 to 3, so that hour on the 30th has no counterpart.
    let spring = compared(Compare::Days(1), "2026-03-29T22:00:00Z", "2026-03-30T03:00:00Z");
    assert_eq!(read(&spring), [1.0, 1.0, 0.0, 1.0, 1.0]);
    assert_eq!(spring[3].0, "2026-03-29T01:00:00Z");
    // 25 October has that hour twice. On the 26th it is compared with one of them.
    let autumn = compared(Compare::Days(1), "2026-10-25T23:00:00Z", "2026-10-26T04:00:00Z");
    assert_eq!(read(&autumn), [1.0; 5]);
    assert_eq!(autumn[3].0, "2026-10-25T02:00:00Z");
    // The last 24 hours across the clock change are compared with the 24 hours before, without
    // overlap.
    let rolling = compared(Compare::Previous, "2026-03-28T11:00:00Z", "2026-03-29T11:00:00Z");
    assert!(read(&rolling).iter().sum::<f64>() <= 24.0);
    // A range of ninety minutes in hourly steps: partial hours are compared with equally partial
    // ones.
    let short = self::compared(
        Compare::Previous,
        "2026-12-01T10:50:00Z",
        "2026-12-01T12:20:00Z",
        hour,
        "UTC",
        "2026-12-02T00:00:00Z",
    );
    assert_eq!(short.0, range("2026-12-01T08:50:00Z", "2026-12-01T10:20:00Z"));
}
