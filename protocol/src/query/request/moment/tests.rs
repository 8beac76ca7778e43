use super::*;

const NOW: i64 = 1_767_268_800_000; // 2026-01-01T12:00:00Z

fn range(pairs: &[(&str, &str)], tz: &str) -> Result<(i64, i64), Problem> {
    let params = QueryParams::from_pairs(pairs.iter().copied()).expect("known names");
    let zone = Zone::parse(tz).expect("zone");
    let period = Period::parse(&params, &zone)?.ok_or_else(Period::missing)?;
    period.at(NOW, &zone).map(|r| (r.from_ms, r.to_ms))
}

#[test]
fn ranges_end_now() {
    for (text, ms) in [
        ("90s", 90_000),
        ("15m", 900_000),
        ("24h", DAY_MS),
        ("7d", 7 * DAY_MS),
        ("4w", 28 * DAY_MS),
    ] {
        assert_eq!(range(&[("range", text)], "UTC"), Ok((NOW - ms, NOW)), "{text}");
    }
    for bad in [
        "",
        "h",
        "0h",
        "-1h",
        "1.5h",
        "24",
        "24 h",
        "7y",
        "1H",
        "99999999999999999999h",
        "99999999999999h",
        "9999999d",
        "é",
    ] {
        if bad.is_empty() {
            continue;
        }
        let problem = range(&[("range", bad)], "UTC").expect_err(bad);
        assert_eq!(
            (problem.code, problem.field.as_deref()),
            (ErrorCode::BadRange, Some("range")),
            "{bad}"
        );
    }
}

#[test]
fn a_relative_range_includes_the_current_minute() {
    let zone = Zone::utc();
    let range = |text| {
        let params = QueryParams::from_pairs([("range", text)]).expect("known names");
        Period::parse(&params, &zone)
            .expect("valid")
            .expect("there")
            .at(NOW + 20_500, &zone)
            .expect("valid")
    };
    assert_eq!(range("5m"), TimeRange { from_ms: NOW - 4 * MINUTE_MS, to_ms: NOW + MINUTE_MS });
    assert_eq!(range("24h").length_ms(), DAY_MS);
    assert_eq!(
        range("1m"),
        TimeRange { from_ms: NOW - 39_500, to_ms: NOW + MINUTE_MS },
        "not one that has hardly begun"
    );
}

#[test]
fn whole_steps_include_the_current_one() {
    let steps = |range, width, tz: &str| {
        let span_ms = span(range).expect("a range");
        let steps = TimeRange::of_whole_steps(
            span_ms,
            width,
            &Zone::parse(tz).expect("zone"),
            NOW + 20_500,
        )
        .expect("valid");
        (rfc3339(steps.from_ms), rfc3339(steps.to_ms))
    };
    let text = |from: &str, to: &str| (from.to_owned(), to.to_owned());
    assert_eq!(
        steps("7d", StepWidth::Hour, "UTC"),
        text("2025-12-25T13:00:00Z", "2026-01-01T13:00:00Z")
    );
    assert_eq!(
        steps("90m", StepWidth::Hour, "Asia/Kolkata"),
        text("2026-01-01T10:30:00Z", "2026-01-01T12:30:00Z")
    );
    assert_eq!(
        steps("7d", StepWidth::Day, "Europe/Berlin"),
        text("2025-12-25T23:00:00Z", "2026-01-01T23:00:00Z")
    );
    assert_eq!(
        steps("1h", StepWidth::Day, "UTC"),
        text("2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z")
    );
    assert_eq!(
        steps("4w", StepWidth::Week, "UTC"),
        text("2025-12-08T00:00:00Z", "2026-01-05T00:00:00Z")
    );
    assert_eq!(
        steps("365d", StepWidth::Month, "Europe/Berlin"),
        text("2025-01-31T23:00:00Z", "2026-01-31T23:00:00Z")
    );
    let endless = TimeRange::of_whole_steps(999_999 * DAY_MS, StepWidth::Day, &Zone::utc(), NOW)
        .expect_err("no such time");
    assert_eq!(endless.field.as_deref(), Some("range"));
}

#[test]
fn time_spans_are_printed_readably_and_parsed_again() {
    for text in ["90s", "1m", "15m", "90m", "1h", "24h", "25h", "2d", "7d"] {
        assert_eq!(span_text(span(text).expect(text)), text);
    }
    assert_eq!(span_text(span("4w").expect("valid")), "28d");
}

#[test]
fn times_are_rfc_3339_epoch_milliseconds_or_local_dates() {
    let from = |text, tz| range(&[("from", text), ("to", "2100-01-01")], tz).map(|r| r.0);
    for (text, tz, ms) in [
        ("2026-01-01T12:00:00Z", "UTC", NOW),
        ("2026-01-01T17:45:00+05:45", "UTC", NOW),
        ("2026-01-01T17:45:00 05:45", "UTC", NOW),
        ("2026-01-01T12:00:00.5Z", "UTC", NOW + 500),
        ("1767268800000", "UTC", NOW),
        ("1767268800", "UTC", NOW),
        ("0", "UTC", 0),
        ("-1", "UTC", -1),
        ("1969-12-31T23:59:59.9999Z", "UTC", -1),
        ("2026-01-01", "UTC", NOW - DAY_MS / 2),
        ("2026-01-01", "Asia/Kathmandu", NOW - DAY_MS / 2 - 20_700_000),
    ] {
        assert_eq!(from(text, tz), Ok(ms), "{text} in {tz}");
    }
    for bad in [
        "yesterday",
        "2026-01-01T12:00:00",
        "2026-13-01",
        "99999999999999999",
        "12345678901234567890",
        "2026-01-01T25:00:00Z",
    ] {
        let problem = from(bad, "UTC").expect_err(bad);
        assert_eq!(
            (problem.code, problem.field.as_deref()),
            (ErrorCode::BadRange, Some("from")),
            "{bad}"
        );
    }
    assert!(from("2026-01-01T12:00:00", "UTC").expect_err("no offset").detail.contains("offset"));
}

#[test]
fn reversed_empty_and_contradictory_ranges_are_refused() {
    for pairs in [
        &[("from", "2026-01-02"), ("to", "2026-01-01")][..],
        &[("from", "2026-01-01"), ("to", "2026-01-01")],
        &[("from", "2027-01-01")],
        &[("to", "2026-01-01")],
        &[("range", "1h"), ("from", "2026-01-01")],
        &[],
    ] {
        assert_eq!(
            range(pairs, "UTC").expect_err("refused").code,
            ErrorCode::BadRange,
            "{pairs:?}"
        );
    }
    assert_eq!(
        range(&[("from", "2025-01-01")], "UTC").map(|r| r.1),
        Ok(NOW),
        "a missing `to` is now"
    );
    let one_day = range(&[("from", "2025-12-31"), ("to", "2025-12-31")], "UTC").expect_err("empty");
    assert!(one_day.detail.contains("`to=2026-01-01`"), "{one_day:?}");
}

#[test]
fn unknown_time_zones_are_refused_with_the_most_similar_one() {
    for (asked, near) in [
        ("Europe/Berln", Some("Europe/Berlin")),
        ("kathmandu", Some("Asia/Kathmandu")),
        ("Mars/Olympus", None),
    ] {
        let problem = Zone::parse(asked).expect_err(asked);
        assert_eq!((problem.code, problem.did_you_mean.as_deref()), (ErrorCode::BadTimeZone, near));
    }
    for (asked, same) in [
        ("+02:00", "Etc/GMT-2"),
        (" 02:00", "Etc/GMT-2"),
        ("UTC-5", "Etc/GMT+5"),
        ("GMT+0000", "UTC"),
    ] {
        assert_eq!(
            Zone::parse(asked).expect_err(asked).did_you_mean.as_deref(),
            Some(same),
            "{asked}"
        );
        assert!(Zone::parse(same).is_ok());
    }
}
