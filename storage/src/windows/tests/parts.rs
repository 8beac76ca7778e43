//! Which large files are merged because they have parts of the same windows.

use tallymesh_protocol::history::{HistoryFile, Move};

use super::*;

const TONIGHT_MS: i64 = T0 + 10 * DAY_MS;

/// Describes a file of the day that ends at `to_ms`.
pub(super) fn file(name: &str, to_ms: i64, mib: u64) -> HistoryFile {
    HistoryFile {
        tenant: "default".to_owned(),
        grain: Grain::Day,
        from_ms: to_ms - DAY_MS,
        to_ms,
        name: name.to_owned(),
        bytes: mib << 20,
        sha256: String::new(),
        windows: 1,
        events: 1,
        merges: 0,
        arrived_ms: None,
    }
}

/// A store with these files, an hour before the day ends.
fn with_files(files: &[HistoryFile]) -> WindowStore {
    let mut store = WindowStore::new(settings());
    store.tick(TONIGHT_MS - HOUR_MS);
    store.add_files(files, &Bytes::new());
    store
}

fn picked(store: &WindowStore) -> Vec<String> {
    let files = store.mergeable_parts(|name| name != "unreadable").unwrap_or_default();
    files.iter().map(|kept| kept.file.name.clone()).collect()
}

#[test]
fn the_parts_of_a_dense_day_become_one_file() {
    let (mut store, mut merges) = (with_files(&[]), 0);
    let mut merge = |store: &mut WindowStore| {
        let names = picked(store);
        if !names.is_empty() {
            merges += 1;
            let file = HistoryFile { merges, ..file("merged", TONIGHT_MS, 8) };
            assert!(store.apply_move(&Move::Merge { names, file }, &Bytes::new()));
        }
    };
    for part in 0..24 {
        // Late events let some parts begin earlier.
        let (from_ms, name) = (TONIGHT_MS - (1 + part % 3) * DAY_MS, part.to_string());
        store.add_files(&[HistoryFile { from_ms, ..file(&name, TONIGHT_MS, 4) }], &Bytes::new());
        assert!(store.mergeable(|_| true).is_none(), "they are not small");
        merge(&mut store);
    }
    assert_eq!(store.history_files().len(), 3, "more may come");
    store.tick(TONIGHT_MS);
    merge(&mut store);
    assert_eq!((store.history_files().len(), merges), (1, 8));
}

#[test]
fn only_readable_parts_of_similar_size_and_without_a_class_are_merged() {
    let part = |name: &str, mib| file(name, T0, mib);
    let minutes = |name: &str| HistoryFile { grain: Grain::Minute, ..part(name, 4) };
    for files in [
        [part("a", 4), file("b", T0 - DAY_MS, 4)],
        [part("a", 4), HistoryFile { tenant: "other".to_owned(), ..part("b", 4) }],
        [part("a", 4), HistoryFile { grain: Grain::Hour, ..part("b", 4) }],
        [minutes("a"), minutes("b")],
        [part("a", 8), part("b", 2)],
        [part("a", 1), part("b", 1)],
        [part("a", 4), part("unreadable", 4)],
    ] {
        assert!(picked(&with_files(&files)).is_empty(), "{files:?}");
    }
    let mut store = with_files(&["a", "b", "c", "d", "e", "f"].map(|name| part(name, 8)));
    for (name, class) in [("a", Some("STANDARD_IA".to_owned())), ("b", None)] {
        assert!(store.apply_move(&Move::Store { name: name.to_owned(), class }, &Bytes::new()));
    }
    assert_eq!(picked(&store), ["b", "c", "d", "e"]);
}

#[test]
fn parts_that_were_too_large_together_are_never_picked_again() {
    let older = ["a", "b"].map(|name| file(name, T0, 4));
    let newer = ["c", "d"].map(|name| file(name, T0 + DAY_MS, 12));
    let mut store = with_files(&[older, newer].concat());
    let names = picked(&store);
    assert_eq!(names, ["c", "d"]);
    assert!(store.apply_move(&Move::KeepApart { names }, &Bytes::new()));
    for name in ["a", "b", "c", "d"].map(str::to_owned) {
        assert!(store.apply_move(&Move::Store { name, class: None }, &Bytes::new()));
    }
    store.count_move();
    let mut files = MemoryFiles::default();
    let saved = save(&mut store, &mut files);
    let loaded = WindowStore::load(&saved.manifest, settings(), &files).expect("loads");
    assert_eq!(picked(&loaded), ["a", "b"]);
}
