use super::*;

fn receipt(
    complete: bool,
    answered: u32,
    watermark: &str,
    freshness_ms: u64,
    took_ms: u64,
) -> Receipt {
    Receipt {
        complete,
        from: "2026-01-01T00:00:00Z".to_owned(),
        to: "2026-01-02T00:00:00Z".to_owned(),
        shards: ShardsAnswered { asked: 4, answered },
        rounded: false,
        compared: None,
        late_open: None,
        lacks_data: [false; 2],
        lacks_share: false,
        lacks_forgotten: false,
        watermark: Some(watermark.to_owned()),
        freshness_ms,
        error: BTreeMap::new(),
        sampled: 1.0,
        other_share: 0.0,
        sources: vec!["hot".to_owned()],
        grain: "1m".to_owned(),
        kept_since: None,
        archived: Vec::new(),
        uncounted: Vec::new(),
        lost: None,
        cache_age_ms: None,
        took_ms,
    }
}

#[test]
fn the_receipt_of_two_answers_is_no_stronger_than_either() {
    let (poor, good) = (
        receipt(false, 3, "2026-01-01T01:00:00Z", 5, 7),
        receipt(true, 4, "2026-01-01T02:00:00Z", 1, 10),
    );
    assert_eq!(poor.then(good), receipt(false, 3, "2026-01-01T01:00:00Z", 15, 17));
    let (good, poor) = (
        receipt(true, 4, "2026-01-01T01:00:00Z", 1, 2),
        receipt(false, 3, "2026-01-01T02:00:00Z", 90, 3),
    );
    assert_eq!(good.then(poor), receipt(false, 3, "2026-01-01T01:00:00Z", 90, 5));
    let of_events = Receipt {
        sources: vec!["raw".to_owned()],
        grain: "1h".to_owned(),
        ..receipt(true, 4, "", 0, 0)
    };
    let both = receipt(true, 4, "", 0, 0).then(of_events);
    assert_eq!(
        (both.sources, both.grain),
        (vec!["hot".to_owned(), "raw".to_owned()], "1h".to_owned())
    );
}

#[test]
fn no_text_is_read_as_a_formula_by_a_spreadsheet() {
    for (text, safe) in [
        ("=1+1", "'=1+1"),
        ("＝1", "'＝1"),
        (" \u{a0}=1", " \u{a0}'=1"),
        ("\tx", "'\tx"),
        ("\r=1", "'\r'=1"),
        ("a;=1;@b", "a;'=1;'@b"),
        ("a\t-1\n +1", "a\t'-1\n '+1"),
    ] {
        assert_eq!(no_formula(text), safe);
    }
    for text in ["", "a=b", "x-1; y", "a,-5", "Zürich", "2026-01-01", "https://x.example/?a=1&b=-2"]
    {
        assert_eq!(no_formula(text), text);
    }
}

#[test]
fn serialized_rows_are_reused_until_they_change() {
    let row = |count| Row {
        time: None,
        group: None,
        rest: false,
        values: BTreeMap::from([("count".to_owned(), Some(count))]),
        accuracies: Default::default(),
        covers: None,
        compare: None,
    };
    let mut rows = Rows::from(vec![row(1.0), row(2.5)]);
    let plain = serde_json::to_string(&rows).expect("json");
    rows.write_ahead().expect("json");
    assert_eq!(
        (serde_json::to_string(&rows).expect("json"), rows.written_bytes()),
        (plain.clone(), plain.len())
    );
    assert_eq!(serde_json::from_str::<Rows>(&plain).expect("own json"), rows);
    let kept = rows.clone();
    rows.to_mut()[0] = row(7.0);
    assert!(serde_json::to_string(&rows).expect("json").contains(r#""count":7}"#));
    assert_eq!(
        serde_json::to_string(&kept).expect("json"),
        plain,
        "whoever has the old ones keeps them"
    );
}

#[test]
fn an_archived_file_is_reported_before_passing_faults() {
    let late = Problem::new(ErrorCode::QueryTimeout, "late");
    let archived =
        Problem::new(ErrorCode::ShardUnavailable, "a was archived: bring it back with `aws`");
    let told = incomplete(2, 0, &[(ShardId(0), late), (ShardId(1), archived)]);
    assert_eq!((told.status, told.retry_after_ms), (503, Some(300_000)));
    assert_eq!(told.message(), "shard 1: a was archived: bring it back with `aws`");
}
