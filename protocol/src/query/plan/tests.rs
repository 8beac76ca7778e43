mod earlier;

use jiff::{Timestamp, ToSpan};
use proptest::prelude::*;

use super::*;
use crate::completeness::WholeSince;
use crate::time::{DAY_MS, HOUR_MS, MINUTE_MS};

fn ms(text: &str) -> i64 {
    text.parse::<Timestamp>().expect(text).as_millisecond()
}

fn range(from: &str, to: &str) -> TimeRange {
    TimeRange { from_ms: ms(from), to_ms: ms(to) }
}

fn zone(name: &str) -> Zone {
    Zone::parse(name).expect(name)
}

fn every(width: StepWidth, from: &str, to: &str, tz: &str) -> Result<QueryPlan, Problem> {
    plan(range(from, to), Step::Every(width), &zone(tz), Retention::default(), ms(to))
}

fn hours_of_steps(plan: &QueryPlan) -> Vec<f64> {
    let ends = plan.starts.iter().skip(1).copied().chain([plan.range.to_ms]);
    plan.starts.iter().zip(ends).map(|(s, e)| (e - s) as f64 / HOUR_MS as f64).collect()
}

#[test]
fn a_range_is_read_at_the_coarsest_grains_that_tile_it() {
    let plan = plan(
        range("2026-01-01T22:58:10Z", "2026-01-04T01:02:30Z"),
        Step::None,
        &Zone::utc(),
        Retention::default(),
        i64::MAX,
    )
    .expect("plans");
    assert_eq!(
        (plan.range, plan.rounded),
        (range("2026-01-01T22:58:00Z", "2026-01-04T01:03:00Z"), true)
    );
    let shown: Vec<_> = plan.scan.slices.iter().map(|s| (rfc3339(s.from_ms), s.grain)).collect();
    let expected = [
        ("2026-01-01T22:58:00Z", Grain::Minute),
        ("2026-01-01T23:00:00Z", Grain::Hour),
        ("2026-01-02T00:00:00Z", Grain::Day),
        ("2026-01-04T00:00:00Z", Grain::Hour),
        ("2026-01-04T01:00:00Z", Grain::Minute),
    ];
    assert_eq!(shown, expected.map(|(t, g)| (t.to_owned(), g)));
    assert_eq!(
        (plan.grain, plan.scan.buckets, plan.kept_since_ms.is_some()),
        (Grain::Day, 1, false)
    );
}

#[test]
fn days_have_23_or_25_hours_when_clocks_change() {
    let spring =
        every(StepWidth::Day, "2026-03-27T23:00:00Z", "2026-03-30T22:00:00Z", "Europe/Berlin")
            .expect("plans");
    assert_eq!(hours_of_steps(&spring), [24.0, 23.0, 24.0]);
    let autumn =
        every(StepWidth::Day, "2026-10-23T22:00:00Z", "2026-10-26T23:00:00Z", "Europe/Berlin")
            .expect("plans");
    assert_eq!(hours_of_steps(&autumn), [24.0, 25.0, 24.0]);
    // The clock skips midnight.
    let cairo =
        every(StepWidth::Day, "2026-04-22T22:00:00Z", "2026-04-25T21:00:00Z", "Africa/Cairo")
            .expect("plans");
    assert_eq!(hours_of_steps(&cairo), [24.0, 23.0, 24.0]);
    // A whole day is skipped: Samoa had no 30 December 2011.
    let apia =
        every(StepWidth::Day, "2011-12-29T10:00:00Z", "2012-01-01T10:00:00Z", "Pacific/Apia")
            .expect("plans");
    assert_eq!(hours_of_steps(&apia), [24.0, 24.0, 24.0]);
}

#[test]
fn weeks_and_months_follow_the_calendar() {
    let starts = |width, from, to, zone: &Zone| -> Vec<String> {
        let plan = plan(range(from, to), Step::Every(width), zone, Retention::default(), ms(to))
            .expect("plans");
        assert_eq!(plan.range, range(from, to));
        plan.starts.iter().map(|start| rfc3339(*start)).collect()
    };
    let berlin = zone("Europe/Berlin");
    // The clocks went back on 25 October 2026, a Sunday.
    let weeks = starts(StepWidth::Week, "2026-10-21T10:00:00Z", "2026-11-04T10:00:00Z", &berlin);
    assert_eq!(weeks, ["2026-10-18T22:00:00Z", "2026-10-25T23:00:00Z", "2026-11-01T23:00:00Z"]);
    let from_sunday = Zone { week_start: jiff::civil::Weekday::Sunday, ..berlin.clone() };
    let weeks =
        starts(StepWidth::Week, "2026-10-21T10:00:00Z", "2026-11-04T10:00:00Z", &from_sunday);
    assert_eq!(weeks, ["2026-10-17T22:00:00Z", "2026-10-24T22:00:00Z", "2026-10-31T23:00:00Z"]);
    let months = starts(StepWidth::Month, "2026-01-31T23:00:00Z", "2026-04-30T22:00:00Z", &berlin);
    assert_eq!(months, ["2026-01-31T23:00:00Z", "2026-02-28T23:00:00Z", "2026-03-31T22:00:00Z"]);
}

#[test]
fn hours_follow_the_local_clock() {
    let kathmandu =
        every(StepWidth::Hour, "2026-01-01T00:20:00Z", "2026-01-01T02:20:00Z", "Asia/Kathmandu")
            .expect("plans");
    let starts: Vec<String> = kathmandu.starts.iter().map(|s| rfc3339(*s)).collect();
    assert_eq!(starts, ["2026-01-01T00:15:00Z", "2026-01-01T01:15:00Z", "2026-01-01T02:15:00Z"]);
    assert_eq!(kathmandu.grain, Grain::Minute);
    let repeated =
        every(StepWidth::Hour, "2026-10-24T23:00:00Z", "2026-10-25T03:00:00Z", "Europe/Berlin")
            .expect("plans");
    assert_eq!(hours_of_steps(&repeated), [1.0; 4], "the repeated hour is a step of its own");
    let half = every(
        StepWidth::Hour,
        "2026-04-04T14:00:00Z",
        "2026-04-04T17:30:00Z",
        "Australia/Lord_Howe",
    )
    .expect("plans");
    assert_eq!(hours_of_steps(&half), [1.0, 0.5, 1.0, 1.0], "a clock set back by half an hour");
}

#[test]
fn a_too_fine_step_is_refused_with_one_that_fits() {
    let problem = every(StepWidth::Minute, "2025-01-01T00:00:00Z", "2026-01-01T00:00:00Z", "UTC")
        .expect_err("525 600 points");
    assert_eq!(
        (problem.code, problem.suggested_step.as_deref()),
        (ErrorCode::TooManyPoints, Some("15m"))
    );
    assert_eq!((problem.status, problem.limit), (422, Some(POINTS_PER_GROUP_MAX as u64)));
    let problem = every(StepWidth::Day, "0002-01-01T00:00:00Z", "9000-01-01T00:00:00Z", "UTC")
        .expect_err("3 million days");
    assert_eq!((problem.code, problem.suggested_step), (ErrorCode::TooManyPoints, None));
    // With 15-minute steps the number of points would be within the limit, but the windows for them
    // are not kept that long.
    let asked = range("2024-02-01T00:00:00Z", "2026-01-01T00:00:00Z");
    let retention = Retention { minute_ms: Some(90 * DAY_MS as u64), ..Retention::default() };
    let refused =
        plan(asked, Step::Every(StepWidth::FiveMinutes), &Zone::utc(), retention, asked.to_ms)
            .expect_err("201 600 points");
    assert_eq!(
        (refused.code, refused.suggested_step.as_deref()),
        (ErrorCode::TooManyPoints, Some("1h"))
    );
}

#[test]
fn automatic_steps_stay_within_the_number_of_points() {
    for (hours, expected) in [
        (1, StepWidth::Minute),
        (5, StepWidth::Minute),
        (24, StepWidth::FiveMinutes),
        (72, StepWidth::QuarterHour),
        (24 * 7, StepWidth::Hour),
        (24 * 90, StepWidth::Day),
        (24 * 5000, StepWidth::Day),
    ] {
        let to_ms = ms("2026-01-01T00:00:00Z");
        let asked = TimeRange { from_ms: to_ms - hours * HOUR_MS, to_ms };
        let plan =
            plan(asked, Step::Auto, &Zone::utc(), Retention::default(), to_ms).expect("plans");
        assert_eq!(plan.step, Some(expected), "{hours} h");
    }
}

/// Keeps minute windows for a day, hour windows for 10 days, and day windows for 100 days.
const SHORT: Retention = Retention {
    minute_ms: Some(DAY_MS as u64),
    hour_ms: Some(10 * DAY_MS as u64),
    day_ms: Some(100 * DAY_MS as u64),
    whole_since: WholeSince::ALWAYS,
    events: false,
};

#[test]
fn edges_are_rounded_to_the_nearest_stored_window() {
    let now = ms("2026-01-20T12:30:40Z");
    let covered = |from, to| {
        plan(range(from, to), Step::None, &Zone::utc(), SHORT, now)
            .map(|p| (p.range, p.rounded, p.kept_since_ms.is_some()))
    };
    for (from, to, expected, rounded) in [
        (
            "2026-01-20T01:02:00Z",
            "2026-01-20T12:00:00Z",
            range("2026-01-20T01:02:00Z", "2026-01-20T12:00:00Z"),
            false,
        ),
        (
            "2026-01-20T01:02:03Z",
            "2026-01-20T12:00:31Z",
            range("2026-01-20T01:02:00Z", "2026-01-20T12:01:00Z"),
            true,
        ),
        // The current minutes are shown completely, and a range that ends in the future counts as
        // unchanged.
        (
            "2026-01-20T12:29:50Z",
            "2026-01-20T12:30:41Z",
            range("2026-01-20T12:29:00Z", "2026-01-20T12:31:00Z"),
            true,
        ),
        (
            "2026-01-20T12:00:00Z",
            "2026-01-20T12:30:41Z",
            range("2026-01-20T12:00:00Z", "2026-01-20T12:31:00Z"),
            false,
        ),
        (
            "2026-01-15T01:02:03Z",
            "2026-01-15T05:30:00Z",
            range("2026-01-15T01:00:00Z", "2026-01-15T06:00:00Z"),
            true,
        ),
        (
            "2026-01-01T01:02:03Z",
            "2026-01-02T05:02:03Z",
            range("2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z"),
            true,
        ),
        (
            "2026-01-01T00:00:00Z",
            "2026-01-02T00:00:00Z",
            range("2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z"),
            false,
        ),
    ] {
        assert_eq!(covered(from, to), Ok((expected, rounded, false)), "{from}");
    }
    assert_eq!(
        covered("2025-01-01T00:00:00Z", "2026-01-02T00:00:00Z").map(|c| c.2),
        Ok(true),
        "older than anything kept"
    );
    // A range as long as the retention itself is still complete.
    let day = TimeRange { from_ms: now - DAY_MS, to_ms: now };
    assert!(plan(day, Step::Every(StepWidth::FiveMinutes), &Zone::utc(), SHORT, now).is_ok());
    let hour =
        covered("2026-01-01T01:00:00Z", "2026-01-01T02:00:00Z").expect_err("only days are kept");
    assert!(
        hour.code == ErrorCode::GrainUnavailable
            && hour.detail.contains("2026-01-01T00:00:00Z to 2026-01-02T00:00:00Z"),
        "{hour:?}"
    );
}

#[test]
fn whole_windows_around_a_range_cover_it() {
    let now = ms("2026-01-20T12:30:40Z");
    for (from, to, expected) in [
        (
            "2026-01-20T11:59:10Z",
            "2026-01-20T12:00:10Z",
            range("2026-01-20T11:59:00Z", "2026-01-20T12:01:00Z"),
        ),
        (
            "2026-01-15T01:50:00Z",
            "2026-01-15T02:20:00Z",
            range("2026-01-15T01:00:00Z", "2026-01-15T03:00:00Z"),
        ),
        (
            "2026-01-01T01:00:00Z",
            "2026-01-15T02:00:00Z",
            range("2026-01-01T00:00:00Z", "2026-01-15T02:00:00Z"),
        ),
    ] {
        assert_eq!(kept_around(range(from, to), SHORT, now), expected, "{from}");
    }
}

#[test]
fn adjacent_ranges_neither_share_nor_miss_events() {
    let now = ms("2026-12-17T14:38:20Z");
    let retention = Retention {
        minute_ms: Some(90 * DAY_MS as u64),
        hour_ms: Some(730 * DAY_MS as u64),
        ..Retention::default()
    };
    for tz in ["Asia/Kolkata", "Europe/Berlin", "America/New_York", "Asia/Kathmandu"] {
        let zone = zone(tz);
        // Three years of months, so that each grain is needed for some of them.
        let month = |n: i16| {
            jiff::civil::date(2024 + n / 12, (n % 12 + 1) as i8, 1)
                .to_zoned_datetime(zone.rules.clone())
                .expect("a date")
                .timestamp()
        };
        let mut end = None;
        for n in 0..35 {
            let asked = TimeRange {
                from_ms: month(n).as_millisecond(),
                to_ms: month(n + 1).as_millisecond(),
            };
            let got = plan(asked, Step::None, &zone, retention, now).expect("plans");
            assert!(end.is_none_or(|end| end == got.range.from_ms), "{tz} month {n}");
            assert_eq!(got.rounded, got.range != asked);
            end = Some(got.range.to_ms);
            let days = plan(asked, Step::Every(StepWidth::Day), &zone, retention, now)
                .expect("days of any zone");
            assert_eq!(days.range, got.range);
            let length = |plan: &QueryPlan| {
                plan.scan.slices.iter().map(|s| s.to_ms - s.from_ms).sum::<i64>()
            };
            assert_eq!(length(&days), length(&got), "{tz} month {n}");
        }
    }
}

#[test]
fn steps_finer_than_the_stored_windows_are_refused() {
    let now = ms("2026-01-20T12:30:00Z");
    let ask = |from, to, step, tz| plan(range(from, to), step, &zone(tz), SHORT, now);
    let five = Step::Every(StepWidth::FiveMinutes);
    let problem = ask("2026-01-15T00:00:00Z", "2026-01-16T00:00:00Z", five, "UTC")
        .expect_err("minutes are gone");
    assert_eq!(
        (problem.code, problem.suggested_step.as_deref()),
        (ErrorCode::GrainUnavailable, Some("1h"))
    );
    let hour = Step::Every(StepWidth::Hour);
    let problem = ask("2026-01-15T00:30:00Z", "2026-01-16T00:30:00Z", hour, "Asia/Kolkata")
        .expect_err("no hours that begin at half past");
    assert_eq!(
        (problem.code, problem.suggested_step.as_deref()),
        (ErrorCode::GrainUnavailable, Some("1d"))
    );
    let auto =
        ask("2026-01-15T00:00:00Z", "2026-01-15T12:00:00Z", Step::Auto, "UTC").expect("plans");
    assert_eq!(auto.step, Some(StepWidth::Hour), "auto takes what can be given");
    let auto = ask("2026-01-14T18:30:00Z", "2026-01-15T18:30:00Z", Step::Auto, "Asia/Kolkata")
        .expect("plans");
    assert_eq!(
        (auto.step, auto.starts.len(), rfc3339(auto.starts[1])),
        (Some(StepWidth::Hour), 24, "2026-01-14T20:00:00Z".to_owned())
    );
}

#[test]
fn days_are_available_in_every_time_zone_and_say_if_they_are_rounded() {
    let now = ms("2026-01-20T12:30:00Z");
    let days = |from, to, tz| {
        plan(range(from, to), Step::Every(StepWidth::Day), &zone(tz), SHORT, now).expect("plans")
    };
    let begins = |plan: &QueryPlan| -> Vec<String> {
        plan.scan
            .slices
            .iter()
            .filter(|s| s.grain == Grain::Day || plan.scan.slices.len() < 4)
            .map(|s| rfc3339(s.from_ms))
            .collect()
    };
    let berlin = days("2026-01-14T23:00:00Z", "2026-01-16T23:00:00Z", "Europe/Berlin");
    assert!(!berlin.rounded, "hours give them");
    let india = days("2026-01-14T18:30:00Z", "2026-01-16T18:30:00Z", "Asia/Kolkata");
    assert_eq!(
        (india.rounded, india.starts.len(), rfc3339(india.starts[1])),
        (true, 2, "2026-01-15T18:30:00Z".to_owned())
    );
    assert_eq!(india.range, range("2026-01-14T19:00:00Z", "2026-01-16T19:00:00Z"));
    let old = days("2026-01-01T05:00:00Z", "2026-01-03T05:00:00Z", "America/New_York");
    assert_eq!(
        (old.rounded, begins(&old)),
        (true, vec!["2026-01-01T00:00:00Z".to_owned(), "2026-01-02T00:00:00Z".to_owned()])
    );
    assert_eq!(
        old.starts.iter().map(|s| rfc3339(*s)).collect::<Vec<_>>(),
        ["2026-01-01T05:00:00Z", "2026-01-02T05:00:00Z"],
        "their own dates"
    );
}

const ZONES: [&str; 8] = [
    "UTC",
    "Europe/Berlin",
    "America/New_York",
    "Asia/Kathmandu",
    "Asia/Kolkata",
    "Australia/Lord_Howe",
    "Pacific/Auckland",
    "America/Sao_Paulo",
];

/// Returns a label for the step that contains a minute, using only that minute's local time.
fn label(zone: &Zone, width: StepWidth, at_ms: i64) -> (jiff::civil::Date, i64, i32) {
    let at =
        Timestamp::from_millisecond(at_ms).expect("in range").to_zoned_datetime(zone.rules.clone());
    match width {
        StepWidth::Day => (at.date(), 0, 0),
        // Weeks begin on Mondays here.
        StepWidth::Week => (
            at.date()
                .checked_sub(i64::from(at.weekday().to_monday_zero_offset()).days())
                .expect("a date"),
            0,
            0,
        ),
        StepWidth::Month => (at.date().first_of_month(), 0, 0),
        _ => {
            let of_day = i64::from(at.hour()) * HOUR_MS + i64::from(at.minute()) * MINUTE_MS;
            (at.date(), of_day / width.ms(), at.offset().seconds())
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    /// Every minute of the covered range must be in exactly one slice, in the step that its local
    /// time determines.
    #[test]
    fn slices_cover_each_minute_once_and_in_the_step_of_its_local_time(
        tz in 0..ZONES.len(),
        width in 0..StepWidth::ALL.len(),
        start in 0i64..365 * 24 * 60 * 3,
        length in 1i64..4 * 24 * 60,
        from_s in 0i64..60, to_s in 0i64..60, kept_minutes in 0i64..8 * 24 * 60,
    ) {
        let (zone, width) = (zone(ZONES[tz]), StepWidth::ALL[width]);
        let from_ms = ms("2024-01-01T00:00:00Z") + start * MINUTE_MS + from_s * 1_000;
        let asked = TimeRange { from_ms, to_ms: from_ms + length * MINUTE_MS + to_s * 1_000 };
        let retention = Retention {
            minute_ms: Some((kept_minutes * MINUTE_MS) as u64),
            hour_ms: Some(9 * DAY_MS as u64),
            ..Retention::default()
        };
        let Ok(plan) = plan(asked, Step::Every(width), &zone, retention, asked.to_ms) else {
            return Ok(());
        };
        let moved =
            (asked.from_ms - plan.range.from_ms).abs().max((asked.to_ms - plan.range.to_ms).abs());
        prop_assert!(moved < plan.grain.ms().max(HOUR_MS));
        // Steps of a day or more may be rounded. Shorter steps must begin exactly at their stated
        // start.
        let is_exact = width < StepWidth::Day || !plan.rounded;
        let mut at = plan.range.from_ms;
        let mut bucket_of_label = std::collections::HashMap::new();
        for slice in &plan.scan.slices {
            prop_assert_eq!(slice.from_ms, at, "no gap, no overlap");
            prop_assert!(slice.to_ms > slice.from_ms);
            prop_assert_eq!(slice.grain.floor(slice.from_ms), slice.from_ms);
            prop_assert_eq!(slice.grain.floor(slice.to_ms), slice.to_ms);
            while at < slice.to_ms {
                if !is_exact {
                    at = slice.to_ms;
                    continue;
                }
                let previous = bucket_of_label.insert(label(&zone, width, at), slice.bucket);
                prop_assert!(
                    previous.is_none_or(|b| b == slice.bucket), "one step for one local time"
                );
                prop_assert!(plan.starts[slice.bucket as usize] <= at);
                prop_assert_eq!(
                    label(&zone, width, plan.starts[slice.bucket as usize]), label(&zone, width, at)
                );
                at += MINUTE_MS;
            }
        }
        prop_assert_eq!(at, plan.range.to_ms);
        let used: std::collections::HashSet<u32> = bucket_of_label.values().copied().collect();
        prop_assert_eq!(used.len(), bucket_of_label.len(), "one local time for one step");
        prop_assert!(!is_exact || used.len() == plan.starts.len(), "no step without time");
        prop_assert_eq!(plan.scan.buckets as usize, plan.starts.len());
    }
}

#[test]
fn overlapping_windows_are_runs_of_whole_buckets() {
    let windows: Vec<TimeRange> = (0..40)
        .map(|i| TimeRange { from_ms: i * 7 * MINUTE_MS, to_ms: (i * 7 + 25) * MINUTE_MS })
        .collect();
    let apart = TimeRange { from_ms: DAY_MS, to_ms: DAY_MS + HOUR_MS };
    let plan = plan_windows(&[&windows[..], &[apart]].concat(), Retention::default(), DAY_MS)
        .expect("plans");
    assert!(
        plan.scan.slices.windows(2).all(|s| s[0].to_ms <= s[1].from_ms),
        "disjoint and in order"
    );
    assert_eq!(plan.scan.buckets as usize, plan.starts.len());
    for window in windows.iter().chain([&apart]) {
        let (first, end) = (
            plan.starts.partition_point(|s| *s < window.from_ms),
            plan.starts.partition_point(|s| *s < window.to_ms),
        );
        let inside = |bucket: u32| (first as u32..end as u32).contains(&bucket);
        let read: i64 =
            plan.scan.slices.iter().filter(|s| inside(s.bucket)).map(|s| s.to_ms - s.from_ms).sum();
        assert_eq!(read, window.length_ms(), "{window:?}");
        assert!(
            plan.scan
                .slices
                .iter()
                .filter(|s| inside(s.bucket))
                .all(|s| window.from_ms <= s.from_ms && s.to_ms <= window.to_ms)
        );
    }
    let covered: i64 = plan.scan.slices.iter().map(|s| s.to_ms - s.from_ms).sum();
    assert_eq!(covered, (39 * 7 + 25) * MINUTE_MS + HOUR_MS, "nothing between them is read");
}

#[test]
fn windows_that_split_a_stored_one_are_refused() {
    let retention = Retention { minute_ms: Some(DAY_MS as u64), ..Retention::default() };
    let now_ms = 10 * DAY_MS;
    let old = |from_ms: i64| {
        plan_windows(&[TimeRange { from_ms, to_ms: from_ms + HOUR_MS }], retention, now_ms)
    };
    assert!(old(5 * DAY_MS).is_ok());
    assert_eq!(
        old(5 * DAY_MS + MINUTE_MS).expect_err("half an hour").code,
        ErrorCode::GrainUnavailable
    );
}

#[test]
fn data_deleted_before_the_retention_was_raised_is_not_planned() {
    let now = ms("2026-01-20T12:30:00Z");
    let whole_since =
        WholeSince { minute_ms: Some(ms("2026-01-20T11:30:00Z")), ..WholeSince::ALWAYS };
    let raised = Retention { whole_since, ..Retention::default() };
    let ask = |step, from, to| plan(range(from, to), step, &Zone::utc(), raised, now);
    let yesterday = ("2026-01-19T10:00:00Z", "2026-01-19T12:00:00Z");
    let refused = ask(Step::Every(StepWidth::FiveMinutes), yesterday.0, yesterday.1)
        .expect_err("minutes of yesterday are gone");
    assert_eq!(
        (refused.code, refused.suggested_step.as_deref()),
        (ErrorCode::GrainUnavailable, Some("1h"))
    );
    let hours = ask(Step::None, yesterday.0, yesterday.1).expect("hours are there");
    assert_eq!((hours.grain, hours.kept_since_ms.is_some()), (Grain::Hour, false));
    assert!(
        ask(Step::Every(StepWidth::FiveMinutes), "2026-01-20T11:00:00Z", "2026-01-20T12:00:00Z")
            .is_ok(),
        "from the change on"
    );
    let days = Retention { whole_since: WholeSince { day_ms: Some(now), ..whole_since }, ..raised };
    assert!(
        plan(range(yesterday.0, yesterday.1), Step::None, &Zone::utc(), days, now)
            .is_ok_and(|plan| plan.kept_since_ms.is_some())
    );
}
