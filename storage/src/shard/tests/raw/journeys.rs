//! Journey rows that are made of raw events.

use super::*;

#[test]
fn rows_by_user_are_dropped_when_raw_events_are_disabled() {
    let mut state = configured(None);
    state.apply(2, &batch(BASE_MS, 0..5)).expect("applies");
    let (mut known, keys) = (KnownRows::new("default", &[]), IdentityKeys::new([7; 16]));
    let asked = ShardRowsQuery {
        tenant: "default".to_owned(),
        others: Others::All,
        to_ms: i64::MAX,
        ..ShardRowsQuery::default()
    };
    let mut rows = |state: &ShardState| -> usize {
        let pinned = state.pin_raw(&known.pins(&asked));
        let Ok((mut remaining, _)) = known.lacking(&pinned, &asked) else { panic!("is too much") };
        assert!(remaining.files().is_empty());
        known.read((&pinned, &mut remaining), &asked, &keys, &|_| None, &|| false).expect("reads");
        let found = known.find(&pinned, &asked).expect("has few kinds");
        found.kept.iter().map(|source| source.run.rows()).sum()
    };
    assert_eq!(rows(&state), 5);
    state.apply(3, &settings(BASE_MS + 1, Some(0))).expect("applies");
    assert_eq!(rows(&state), 0);
}

#[test]
fn a_journey_that_would_read_too_much_is_refused_before_a_file_is_fetched() {
    let mut state = configured(None);
    let asked = ShardRowsQuery {
        tenant: "default".to_owned(),
        others: Others::All,
        to_ms: i64::MAX,
        ..ShardRowsQuery::default()
    };
    for (name, is_too_much) in [("a", false), ("b", true)] {
        let large = HistoryFile { bytes: 600 << 20, ..parquet(name, 1) };
        state.windows.add_files(&[large], &bytes::Bytes::new());
        let mut known = KnownRows::new("default", &[]);
        let pinned = state.pin_raw(&known.pins(&asked));
        assert_eq!(known.lacking(&pinned, &asked).is_err(), is_too_much);
        let gathering = Gathering::new(pinned, asked.clone().into(), IdentityKeys::new([7; 16]));
        assert_eq!(gathering.is_err(), is_too_much);
    }
}
