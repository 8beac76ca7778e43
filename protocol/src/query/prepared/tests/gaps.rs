//! Answers with gaps: times whose files are archived and cannot be read.

use super::*;

/// Answers for the four hours before [`NOW`]. One of two shards lacks the second hour.
fn with_gap(prepared: &PreparedQuery) -> Answer {
    let (from_ms, to_ms) = (NOW - 3 * 3_600_000, NOW - 2 * 3_600_000);
    let gaps = vec![Gap { from_ms, to_ms, restore: "aws".to_owned(), files: 1 }];
    let steps = prepared.current.shard_query.plan.buckets;
    let cells: Vec<_> = (0..steps).map(|step| ("", step, 2)).collect();
    answer(prepared, [Ok(partial(&cells)), Ok(PartialAnswer { gaps, ..partial(&[]) })])
        .expect("answers")
}

const FOUR_HOURS: [(&str, &str); 2] =
    [("from", "2026-01-01T08:00:00Z"), ("to", "2026-01-01T12:00:00Z")];

#[test]
fn steps_that_depend_on_a_gap_have_no_values() {
    let counts = |more: &[(&str, &str)]| {
        let got = with_gap(&prepare(&[&FOUR_HOURS[..], more].concat()).expect("prepares"));
        assert!(!got.receipt.complete && !got.receipt.has_read_all());
        let (from, to) = ("2026-01-01T09:00:00Z", "2026-01-01T10:00:00Z");
        assert_eq!(
            json!(got.receipt)["archived"],
            json!([{ "from": from, "to": to, "restore": "aws", "files": 1 }])
        );
        got.data.iter().map(|row| row.values["count"]).collect::<Vec<_>>()
    };
    let (hourly, two) = (("step", "1h"), Some(2.0));
    assert_eq!(counts(&[]), [two], "a total counts everything else");
    assert_eq!(counts(&[hourly, ("fill", "zero")]), [two, None, two, two]);
    assert_eq!(counts(&[hourly, ("running", "total")]), [two, None, None, None]);
    assert_eq!(counts(&[hourly, ("running", "2")]), [two, None, None, two]);
}

#[test]
fn an_empty_step_outside_a_gap_counts_as_zero_in_averages() {
    let params = [&FOUR_HOURS[..], &[("step", "1h"), ("running", "2")]].concat();
    let prepared = prepare(&params).expect("prepares");
    let (from_ms, to_ms) = (NOW - 4 * 3_600_000, NOW - 3 * 3_600_000);
    let gaps = vec![Gap { from_ms, to_ms, restore: "aws".to_owned(), files: 1 }];
    let last = prepared.current.shard_query.plan.buckets - 1;
    let got = answer(&prepared, [Ok(PartialAnswer { gaps, ..partial(&[("", last, 2)]) })]);
    let counts: Vec<_> = got.expect("answers").data.iter().map(|row| row.values["count"]).collect();
    assert_eq!(counts, [None, None, Some(0.0), Some(1.0)]);
}

/// An answer with two events in the last of four hours, which lacks the second hour.
fn sparse_with_gap(hours_earlier: i64) -> PartialAnswer {
    let to_ms = NOW - (2 + hours_earlier) * 3_600_000;
    let gaps = vec![Gap { from_ms: to_ms - 3_600_000, to_ms, restore: "aws".to_owned(), files: 1 }];
    PartialAnswer { gaps, ..partial(&[("", 3, 2)]) }
}

#[test]
fn only_empty_steps_that_a_gap_touches_are_unknown() {
    let (zero, two) = (Some(0.0), Some(2.0));
    let hourly = [&FOUR_HOURS[..], &[("step", "1h"), ("fill", "zero")]].concat();
    let prepared = prepare(&hourly).expect("prepares");
    let counts = |partial: PartialAnswer| -> Vec<_> {
        let got = answer(&prepared, [Ok(partial)]).expect("answers");
        assert!(!got.receipt.complete);
        got.data.iter().map(|row| row.values["count"]).collect()
    };
    assert_eq!(counts(sparse_with_gap(0)), [zero, None, zero, two]);
    let cut = PartialAnswer { is_cut: true, ..sparse_with_gap(0) };
    assert_eq!(counts(cut), [None, None, None, two], "more than the gap is missing");

    let compared = prepare(&[&hourly[..], &[("compare", "previous")]].concat()).expect("prepares");
    let gather = |partial| compared.gather(1, shards([Ok(partial)])).expect("gathers");
    let got = compared.answer(gather(partial(&[])), Some(gather(sparse_with_gap(4))), 0, 0);
    let both = |row: &crate::query::answer::Row| {
        (row.values["count"], row.compare.as_ref().expect("compared").values["count"])
    };
    assert_eq!(
        got.expect("answers").data.iter().map(both).collect::<Vec<_>>(),
        [(zero, zero), (zero, None), (zero, zero), (zero, two)]
    );

    let total = prepare(&FOUR_HOURS).expect("prepares");
    let nothing = PartialAnswer { gaps: sparse_with_gap(0).gaps, ..partial(&[]) };
    assert!(answer(&total, [Ok(nothing)]).expect("answers").data.is_empty(), "it is not 0");
}

#[test]
fn a_formula_counts_zero_for_a_part_without_events_outside_gaps() {
    let pairs = [&FOUR_HOURS[..], &[("step", "1h"), ("formula", "a + b")]].concat();
    let query = MetricQuery::parse(&QueryParams::from_pairs(pairs).expect("known"));
    let (definitions, retention) = (DefinitionSet::default(), Retention::default());
    let prepared =
        PreparedQuery::new(query.expect("parses"), "default", &definitions, retention, NOW);
    let prepared = prepared.expect("prepares");
    let sums = |of_a: PartialAnswer| -> Vec<_> {
        let of_b = partial(&[("", 0, 1), ("", 1, 1), ("", 3, 1)]);
        let parts = prepared.parts().iter().zip([of_a, of_b]);
        let answers = parts.map(|(part, partial)| answer(part, [Ok(partial)]).expect("answers"));
        let got = prepared.combine(answers.collect()).expect("combines");
        got.data.iter().map(|row| row.values["value"]).collect()
    };
    assert_eq!(sums(sparse_with_gap(0)), [Some(1.0), None, Some(3.0)]);
    assert_eq!(sums(PartialAnswer { is_cut: true, ..sparse_with_gap(0) }), [None, None, Some(3.0)]);
}

#[test]
fn gaps_are_allowed_unless_whole_data_is_needed() {
    let allows = |prepared: &PreparedQuery| prepared.current.shard_query.allows_gaps;
    let unsaid = prepare(&[]).expect("prepares");
    let strict = prepare(&[("partial", "fail")]).expect("prepares");
    assert!(allows(&unsaid) && !allows(&strict));
    assert_ne!(unsaid.query.query_text(), strict.query.query_text(), "they share no answers");
    let PreparedQuery { query, current, .. } = unsaid;
    let cells =
        PreparedQuery::of_windows(query, "default", &DefinitionSet::default(), current.plan, NOW);
    assert!(!allows(&cells.expect("prepares")), "alerts and PromQL");
}

#[test]
fn tables_have_gaps_only_on_request_and_a_sheet_then_says_so() {
    let json = prepare(&[]).expect("prepares");
    for format in ["csv", "sheet", "arrow"] {
        let table = prepare(&[("format", format)]).expect("prepares");
        assert!(!table.current.shard_query.allows_gaps, "{format}");
        assert_eq!(table.query.fingerprint(), json.query.fingerprint(), "they share cursors");
    }
    let lenient = [&FOUR_HOURS[..], &[("format", "sheet"), ("partial", "allow")]].concat();
    let lenient = prepare(&lenient).expect("prepares");
    assert!(lenient.current.shard_query.allows_gaps);
    assert_eq!(
        lenient.to_sheet(&with_gap(&lenient)),
        "\u{feff}count\r\n2\r\nINCOMPLETE: files are archived\r\n"
    );
}

#[test]
fn a_receipt_names_expiry_only_if_that_is_a_cause() {
    let told = |day_ms, events_since_ms| {
        let params = QueryParams::from_pairs([("metric", "page_view"), ("range", "30d")]);
        let query = params.and_then(|params| MetricQuery::parse(&params)).expect("parses");
        let (none, kept) = (DefinitionSet::default(), Retention { day_ms, ..Retention::default() });
        let prepared = PreparedQuery::new(query, "default", &none, kept, NOW).expect("prepares");
        let cut = PartialAnswer { is_cut: true, ..partial(&[]) };
        let gathered = prepared.gather(1, shards([Ok(cut)])).expect("gathers");
        let gathered = gathered.with_kept_since(events_since_ms, &prepared.current);
        prepared.answer(gathered, None, 0, 0).expect("answers").receipt.kept_since
    };
    assert_eq!(told(None, Some(0)), None);
    assert_eq!(told(None, Some(NOW)).as_deref(), Some("2026-01-01T12:00:00Z"));
    assert_eq!(told(Some(86_400_000), None).as_deref(), Some("2025-12-31T00:00:00Z"));
}
