//! Blocks written by every build since version 2 must stay readable. Never edit the golden file; a
//! new format version adds another one.

use tallymesh_protocol::aggregate::Last;

use super::*;

/// Rows and their weights.
fn golden_rows() -> (Vec<OpenRow>, Vec<u64>) {
    let row = |key, offset_ms, id, user, session, value| OpenRow {
        key,
        offset_ms,
        id,
        user,
        session,
        value,
    };
    let mut rows = vec![
        row(7, 61_000, 1, 11, 21, 2.5),
        row(7, 62_000, 2, 12, 21, -4.0),
        row(7, 62_000, 3, 11, 22, 0.0),
        row(70_000, 5, 4, 0, 0, f64::NAN),
        row(9, 3_599_999, 5, 13, 0, 1e12),
        row(9, 180_000, 6, 13, 0, 3.0),
        row(70_000, 180_000, 7, 0, 1, f64::NAN),
    ];
    rows.extend((0..2_000).map(|i| row(8, 120_000, 100 + i, mix(i) | 1, 0, f64::NAN)));
    let mut weights = vec![WEIGHT_ONE; rows.len()];
    (weights[1], weights[5], weights[6]) = (250_000, 10_000_000, 1);
    (rows, weights)
}

/// Checks that the rows are written as in a golden file, and that it is read as these rows.
fn check(version: u8, rows: Vec<OpenRow>, weights: Vec<u64>) {
    let path = format!("{}/testdata/window-block-v{version}.bin", env!("CARGO_MANIFEST_DIR"));
    let written = make::seal(T0, &rows, &weights, 60).bytes().clone();
    if std::env::var_os("TALLYMESH_WRITE_GOLDEN").is_some() {
        std::fs::write(&path, &written).expect("write");
    }
    let golden = std::fs::read(path).expect("golden");
    assert!(
        written == golden && golden[4] == version,
        "the layout changed: raise BLOCK_VERSION, keep reading the old ones, add a file"
    );
    let block = Block::open(Bytes::from(golden)).expect("golden");
    assert_eq!((block.grain, block.partition_ms, block.windows()), (Grain::Minute, T0, 6));
    let mut store = WindowStore::new(settings());
    let row = |(r, weight): (OpenRow, u64)| Row {
        key: r.key,
        time_ms: T0 + i64::from(r.offset_ms),
        id: r.id,
        user: r.user,
        session: r.session,
        value: r.value,
        weight,
    };
    let oracle: Vec<Row> = rows.into_iter().zip(weights).map(row).collect();
    let stored = store.store(block, false);
    store.levels[0].insert(T0, Partition { blocks: vec![stored], last_write_ms: T0 });
    let plan = plan(Grain::Minute, T0, T0 + HOUR_MS, MINUTE_MS);
    let mut groups = vec![u32::MAX; 70_001];
    [7, 8, 9, 70_000].into_iter().enumerate().for_each(|(group, key)| groups[key] = group as u32);
    assert_same(&ask(&store, &plan, &groups), &expect(&oracle, &plan, &groups));
}

#[test]
fn a_block_with_all_ids_is_still_version_2() {
    let (rows, weights) = golden_rows();
    check(2, rows, weights);
}

#[test]
fn a_block_with_ids_for_only_some_values_is_version_3() {
    let (mut rows, weights) = golden_rows();
    // Of three windows with values, only the second keeps its id.
    rows.iter_mut().filter(|row| row.id != 6).for_each(|row| row.id = Last::NO_ID);
    check(3, rows, weights);
}

#[test]
fn weights_take_space_only_if_present() {
    let (rows, weights) = golden_rows();
    let size = |weights: &[u64]| make::seal(T0, &rows, weights, 60).bytes().len();
    assert_eq!(size(&[]), size(&vec![WEIGHT_ONE; rows.len()]));
    assert!(size(&[]) < size(&weights));
}
