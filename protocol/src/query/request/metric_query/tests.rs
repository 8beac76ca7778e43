use super::*;
use crate::limits::AGGREGATES_MAX;

fn parse(pairs: &[(&str, &str)]) -> Result<MetricQuery, Problem> {
    let params = QueryParams::from_pairs(
        [("metric", "page_view"), ("range", "24h")].iter().chain(pairs).copied(),
    )?;
    MetricQuery::parse(&params)
}

fn refusal(name: &str, value: &str) -> Problem {
    parse(&[(name, value)]).expect_err(&format!("{name}={value}"))
}

#[test]
fn a_metric_and_a_range_are_enough() {
    let query = parse(&[]).expect("valid");
    assert_eq!(query.aggregates, [Aggregate::Count]);
    assert_eq!(
        (query.step, query.order, query.limit, query.partial),
        (Step::None, Order::Time, ROWS_DEFAULT, Partial::Fail)
    );
    assert_eq!(query.zone, Zone::utc());
    let missing = MetricQuery::parse(&QueryParams::from_pairs([("range", "1h")]).expect("names"))
        .expect_err("no metric");
    assert_eq!((missing.status, missing.field.as_deref()), (422, Some("metric")));
}

#[test]
fn every_aggregate_is_parsed_and_has_a_unique_name() {
    let query = parse(&[("agg", "count,sum,min,max,avg,last,users,sessions,p50,p99.9,count")])
        .expect("valid");
    let labels: Vec<&str> = query.aggregates.iter().map(Aggregate::label).collect();
    assert_eq!(
        labels,
        ["count", "sum", "min", "max", "avg", "last", "users", "sessions", "p50", "p99.9"]
    );
    assert!(
        matches!(query.aggregates[9], Aggregate::Quantile { q, .. } if (q - 0.999).abs() < 1e-12)
    );
    for (text, guess) in [
        ("cuont", Some("count")),
        ("p101", None),
        ("p", None),
        ("p-1", None),
        ("p9e1", None),
        ("p9.", None),
        ("pNaN", None),
        ("mean", Some("avg")),
    ] {
        let problem = refusal("agg", text);
        assert_eq!(
            (problem.code, problem.field.as_deref()),
            (ErrorCode::BadParameter, Some("agg"))
        );
        if guess.is_some() {
            assert_eq!(problem.did_you_mean.as_deref(), guess);
        }
    }
    let many: Vec<String> = (0..=AGGREGATES_MAX).map(|i| format!("p{i}")).collect();
    assert_eq!(refusal("agg", &many.join(",")).limit, Some(AGGREGATES_MAX as u64));
}

#[test]
fn values_beyond_a_limit_are_refused_with_the_limit() {
    for (name, value, limit) in [
        ("limit", "0", ROWS_MAX as u64),
        ("limit", "100001", ROWS_MAX as u64),
        ("limit", "-1", ROWS_MAX as u64),
        ("limit", "ten", ROWS_MAX as u64),
        ("timeout_ms", "0", QUERY_TIMEOUT_MS_MAX),
        ("timeout_ms", "300001", QUERY_TIMEOUT_MS_MAX),
        ("group_by", "a,b,c,d,e,f,g,h,i", GROUP_BY_MAX as u64),
        ("top", "0", GROUPS_APART_MAX as u64),
        ("top", "1001", GROUPS_APART_MAX as u64),
    ] {
        let problem = refusal(name, value);
        assert_eq!(
            (problem.status, problem.field.as_deref(), problem.limit),
            (422, Some(name), Some(limit)),
            "{name}={value}"
        );
    }
    assert_eq!(parse(&[("limit", "100000")]).map(|q| q.limit), Ok(ROWS_MAX));
}

#[test]
fn answers_without_pages_are_complete_by_default() {
    let limit = |pairs: &[(&str, &str)]| parse(pairs).expect("valid").limit;
    for pairs in [
        &[("format", "csv")][..],
        &[("format", "sheet")],
        &[("format", "arrow")],
        &[("group_by", "source"), ("top", "5")],
    ] {
        assert_eq!(limit(pairs), ROWS_MAX, "{pairs:?}");
        assert_eq!(limit(&[pairs, &[("limit", "7")]].concat()), 7, "{pairs:?}");
    }
    assert_eq!(refusal("top", "5").field.as_deref(), Some("top"), "of which groups?");
    let paged =
        parse(&[("group_by", "source"), ("top", "5"), ("cursor", "x")]).expect_err("no pages");
    assert_eq!(paged.field.as_deref(), Some("cursor"));
}

#[test]
fn unknown_choices_are_refused_with_the_most_similar_one() {
    for (name, value, guess) in [
        ("step", "2m", Some("1m")),
        ("step", "atuo", Some("auto")),
        ("order", "-vlaue", Some("-value")),
        ("partial", "allwo", Some("allow")),
        ("fill", "zeros", Some("zero")),
        ("compare", "weeks", Some("week")),
        ("cache", "yes", None),
        ("format", "arow", Some("arrow")),
    ] {
        let problem = refusal(name, value);
        assert_eq!((problem.code, problem.field.as_deref()), (ErrorCode::BadParameter, Some(name)));
        assert_eq!(problem.did_you_mean.as_deref(), guess, "{name}={value}");
    }
    assert_eq!(refusal("tz", "Nowhere").code, ErrorCode::BadTimeZone);
}

#[test]
fn filters_can_be_repeated_and_contain_lists_with_escapes() {
    let query =
        parse(&[("filter", r"device_type:mobile|desktop,!city:a\,b"), ("filter", "source:")])
            .expect("valid");
    let shown: Vec<String> = query.filters.iter().map(ToString::to_string).collect();
    assert_eq!(shown, ["device_type:mobile|desktop", r"!city:a\,b", "source:"]);
    for bad in ["mobile", ":x", r"a:b\x", "a:b,,c:d"] {
        assert_eq!(refusal("filter", bad).field.as_deref(), Some("filter"), "{bad}");
    }
    let many = vec!["a:b"; FILTERS_MAX + 1].join(",");
    assert_eq!(refusal("filter", &many).limit, Some(FILTERS_MAX as u64));
}

#[test]
fn group_by_keeps_order_and_drops_duplicates() {
    let query = parse(&[("group_by", r"country_code, event,country_code,a\,b")]).expect("valid");
    assert_eq!(query.group_by, ["country_code", "event", "a,b"]);
    assert_eq!(refusal("group_by", "a,,b").field.as_deref(), Some("group_by"));
}

#[test]
fn empty_parameters_are_absent() {
    assert_eq!(parse(&[("group_by", ""), ("tz", ""), ("limit", ""), ("filter", "")]), parse(&[]));
}

#[test]
fn absent_parameters_keep_their_value() {
    let params =
        |pairs: &[(&str, &str)]| QueryParams::from_pairs(pairs.iter().copied()).expect("names");
    let base = MetricQuery {
        limit: 7,
        fill: Fill::Zero,
        ..MetricQuery::new("*", Period::Last { span_ms: 60_000 })
    };
    assert_eq!(base.clone().with(&params(&[])), Ok(base.clone()));
    let said = base
        .clone()
        .with(&params(&[("range", "1h"), ("limit", "9"), ("tz", "Asia/Tokyo")]))
        .expect("valid");
    let zone = Zone::parse("Asia/Tokyo").expect("a zone");
    assert_eq!(
        said,
        MetricQuery { period: Period::Last { span_ms: 3_600_000 }, limit: 9, zone, ..base }
    );
}

#[test]
fn a_query_is_parsed_as_printed_and_has_a_unique_text() {
    let mut seen = std::collections::BTreeSet::new();
    for pairs in [
        &[][..],
        &[("agg", "users,p99.9")],
        &[("range", "90m"), ("step", "auto")],
        &[("from", "2026-01-01"), ("range", "")],
        &[("from", "1767268800001"), ("to", "2026-02-01T00:00:00+05:45"), ("range", "")],
        &[("group_by", r"country_code,a\\,b & c")],
        &[("filter", "device_type:mobile|"), ("filter", r"!a\:b:x+y%\,#")],
        &[("filter", r#"source:"""#)],
        &[
            ("order", "-value"),
            ("limit", "5"),
            ("fill", "null"),
            ("compare", "week"),
            ("partial", "allow"),
            ("tz", "Europe/Berlin"),
        ],
        &[("cursor", "x")],
        &[("group_by", "source"), ("top", "5")],
        &[("group_by", "source"), ("top", "5"), ("limit", "1000")],
    ] {
        let defaults = [("metric", "é=1&2"), ("range", "24h")]
            .into_iter()
            .filter(|(n, _)| !pairs.iter().any(|(name, _)| name == n));
        let params = QueryParams::from_pairs(defaults.chain(pairs.iter().copied())).expect("names");
        let query = MetricQuery::parse(&params).expect("valid");
        let text = query.query_text();
        let read = text
            .split('&')
            .map(|pair| pair.split_once('=').expect("a value"))
            .map(|(name, value)| (name, decoded(value)));
        assert_eq!(
            MetricQuery::parse(&QueryParams::from_pairs(read).expect("names")).as_ref(),
            Ok(&query),
            "{text}"
        );
        assert!(seen.insert(text.clone()), "{text} is there already");
    }
    let same = parse(&[("agg", "count"), ("timeout_ms", "5"), ("cache", "on"), ("format", "json")])
        .expect("valid");
    assert_eq!(
        same.query_text(),
        "metric=page_view&range=24h",
        "how it is answered is no part of it"
    );
    let fingerprint = |pairs: &[(&str, &str)]| parse(pairs).expect("valid").fingerprint();
    assert_eq!(
        fingerprint(&[("limit", "5")]),
        fingerprint(&[("limit", "6")]),
        "pages of one query"
    );
    assert_ne!(fingerprint(&[("limit", "5")]), fingerprint(&[("limit", "5"), ("order", "value")]));
}

/// Decodes percent-encoded bytes.
fn decoded(text: &str) -> String {
    let mut parts = text.split('%');
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |mut out, part| {
        out.push(char::from(u8::from_str_radix(&part[..2], 16).expect("two digits")));
        out + &part[2..]
    })
}
