//! Windows reach a file in two ways: straight from blocks, and as whole rows when files are merged.

use parquet::file::reader::{FileReader, SerializedFileReader};
use tallymesh_protocol::aggregate::Accumulator;
use tallymesh_protocol::limits::WINDOW_EXACT_ENTRIES_MAX;
use tallymesh_protocol::time::MINUTE_MS;

use super::*;
use crate::Packing;
use crate::windows::write::{About, write};

#[test]
fn a_file_is_the_same_from_blocks_as_from_whole_rows() {
    let most = WINDOW_EXACT_ENTRIES_MAX as u32;
    let minute = |minute: i64, users: std::ops::Range<u32>| {
        users.map(move |user| Event {
            time_ms: T0 + minute * MINUTE_MS,
            metric: 0,
            country: None,
            user,
            value: Some(f64::from(user % 7)),
            weight: WEIGHT_ONE,
        })
    };
    let mut shard = Shard::new();
    // Late events make second parts of windows, which have some of the same users.
    let early = [(0, 0..4), (1, 1..most + 1), (2, 1..most + 2), (3, 1..700), (4, 1..700)];
    let late = [(0, 2..6), (1, 1..3), (2, 0..1), (3, 300..900), (4, 600..1_200)];
    for (round, minutes) in (0..).zip([early, late]) {
        let events: Vec<Event> =
            minutes.into_iter().flat_map(|(at, users)| minute(at, users)).collect();
        let now_ms = T0 + (1 + 5 * round) * HOUR_MS;
        shard.apply(&encode_batches(now_ms, &[batch(&events, round as u64 * 10_000)]));
        shard.run_maintenance(now_ms);
    }
    let leaving = shard.state.leaving(0).expect("minutes are closed");
    let made = leaving.files().expect("every key is known");
    let about = About {
        shard: SHARD,
        applied_index: leaving.applied_index,
        tenant: "default",
        grain: Grain::Minute,
        keys: &made.files[0].keys,
        merges: 0,
        packing: Packing::Small,
    };
    let whole = write(&about, made.rows(&made.files[0]).map(Ok)).expect("writes");
    assert_eq!(whole.file.windows, 5);
    assert_eq!(write_leaving(&leaving, SHARD).expect("writes")[0].file, whole.file);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn parts_in_several_blocks_add_up_as_they_do_in_queries(mut all in events(900..901)) {
        // Few windows, so that most have several events, and some have weights.
        all.iter_mut().for_each(|event| event.time_ms = T0 + event.time_ms % (9 * MINUTE_MS));
        let mut shard = Shard::new();
        for (round, events) in (0..).zip([&all[..800], &all[800..]]) {
            let now_ms = T0 + (1 + 5 * round) * HOUR_MS;
            shard.apply(&encode_batches(now_ms, &[batch(events, round as u64 * 10_000)]));
            shard.run_maintenance(now_ms);
        }
        let leaving = shard.state.leaving(0).expect("minutes are closed");
        let made = leaving.files().expect("every key is known");
        let (file, applied_index) = (&made.files[0], leaving.applied_index);
        let (tenant, grain, keys, packing) = ("default", Grain::Minute, &file.keys, Packing::Small);
        let about = About { shard: SHARD, applied_index, tenant, grain, keys, merges: 0, packing };
        let whole = write(&about, made.rows(file).map(Ok)).expect("writes").file;
        prop_assert!(whole.windows < file.windows.len() as u64, "no window has several parts");
        prop_assert_eq!(&write_leaving(&leaving, SHARD).expect("writes")[0].file, &whole);
        let order = |row: WindowRow| (keys.get(row.key).expect("a key").metric, row.start_ms, row.key);
        prop_assert!(made.rows(file).map(order).is_sorted_by(|one, next| one < next));
    }
}

#[test]
fn many_sketches_are_written_and_read_a_few_at_a_time() {
    let leaving = golden_shard().state.leaving(0).expect("its hours are closed");
    let made = leaving.files().expect("every key is known");
    let (keys, rows) = (&made.files[0].keys, || made.rows(&made.files[0]));
    let crowd = rows().max_by_key(|row| row.values.count).expect("a window");
    let few = rows().min_by_key(|row| row.values.count).expect("a window");
    // 130 windows have two sketches each, which is just too much for one row group.
    let row = |minute: i64| WindowRow {
        key: crowd.key,
        start_ms: T0 + minute * MINUTE_MS,
        values: if minute % 2 == 0 { crowd.values.clone() } else { few.values.clone() },
    };
    let (tenant, grain, packing) = ("default", Grain::Minute, Packing::Small);
    let about = About { shard: SHARD, applied_index: 1, tenant, grain, keys, merges: 0, packing };
    let Written { bytes, file } = write(&about, (0..260).map(row).map(Ok)).expect("writes");
    let bytes = bytes::Bytes::from(bytes);
    assert_eq!(SerializedFileReader::new(bytes.clone()).expect("opens").num_row_groups(), 2);

    let open = OpenFiles::default().open(&file, bytes).expect("opens");
    let users = |row: WindowRow| (row.start_ms, row.values.users.estimate());
    let mut read = Vec::new();
    let times = row(171).start_ms..i64::MAX;
    let each = open.read(times, Wants::ALL, &|_| true, &mut |row| {
        read.push(users(row));
        Ok(())
    });
    each.expect("reads");
    assert_eq!(read, (171..260).map(row).map(users).collect::<Vec<_>>());
}

/// The window of a row's number. It has up to three events, and sometimes a weight.
fn numbered(row: u64) -> Accumulator {
    let (mut values, start_ms) = (Accumulator::default(), T0 + row as i64 * MINUTE_MS);
    for event in 0..=row % 3 {
        let value = (!row.is_multiple_of(5)).then_some((row + event) as f64);
        values.add(Wants::ALL, start_ms + event as i64, 0, row % 7 * (event + 1), row % 99, value);
    }
    if row.is_multiple_of(11) {
        values.weigh(2 * WEIGHT_ONE);
    }
    values
}

#[test]
fn a_scan_adds_exactly_the_selected_windows_of_a_file_of_many_pages() {
    let leaving = golden_shard().state.leaving(0).expect("its hours are closed");
    let made = leaving.files().expect("every key is known");
    let (keys, time) = (&made.files[0].keys, |row: u64| T0 + row as i64 * MINUTE_MS);
    // The second key has a whole page to itself.
    let key = |row: u64| u32::from((19_000..43_000).contains(&row) || row.is_multiple_of(13));
    let rows = (0..50_000)
        .map(|row| Ok(WindowRow { key: key(row), start_ms: time(row), values: numbered(row) }));
    let (tenant, grain, packing) = ("default", Grain::Minute, Packing::Small);
    let about = About { shard: SHARD, applied_index: 1, tenant, grain, keys, merges: 1, packing };
    let Written { bytes, file } = write(&about, rows).expect("writes");
    let open = OpenFiles::default().open(&file, bytes.into()).expect("opens");

    let ranges =
        [0..2, 2..3, 2_047..2_049, 4_095..4_100, 18_990..20_010, 42_990..43_100, 49_999..50_000];
    let times = ranges.clone().map(|rows| time(rows.start)..time(rows.end));
    // The values of some windows are not asked for.
    let cell_of = |row: u64| (!row.is_multiple_of(4)).then(|| (Vec::new(), row as u32 / 16));
    for wanted in 0..2 {
        let selected: Vec<u64> =
            ranges.iter().cloned().flatten().filter(|row| key(*row) == wanted).collect();
        let (mut seen, mut read, mut right) = (Vec::new(), Cells::new(), Cells::new());
        let scanned = open.scan(&times, Wants::ALL, &|key| key == wanted, &mut |window| {
            let row = ((window.start_ms - T0) / MINUTE_MS) as u64;
            seen.push(row);
            cell_of(row).map_or(Ok(()), |cell| window.add_to(read.entry(cell).or_default()))
        });
        assert_eq!((scanned, &seen), (Ok(()), &selected));
        for (cell, row) in selected.into_iter().filter_map(|row| Some((cell_of(row)?, row))) {
            right.entry(cell).or_default().merge(&numbered(row));
        }
        assert_same(&read, &right);
    }
}

#[test]
fn merged_days_and_quiet_minutes_are_packed_more_thoroughly() {
    let leaving = golden_shard().state.leaving(0).expect("its hours are closed");
    let made = leaving.files().expect("every key is known");
    let random = |number: u64| text_hash(&number.to_le_bytes());
    let row = |grain: Grain, row: u64| {
        let mut values = Accumulator { count: 100, ..Accumulator::default() };
        (0..100).for_each(|nth| values.users.insert(random(random(100 * row + nth) % 120_000)));
        Ok(WindowRow { key: 0, start_ms: T0 + row as i64 * grain.ms(), values })
    };
    let files = [(Grain::Hour, 0), (Grain::Hour, 1), (Grain::Minute, 0)];
    let [fresh, merged, quiet] = files.map(|(grain, merges)| {
        let (tenant, keys, packing) = ("default", &made.files[0].keys, Packing::Small);
        let about = About { shard: SHARD, applied_index: 1, tenant, grain, keys, merges, packing };
        write(&about, (0..1_600).map(|at| row(grain, at))).expect("writes").bytes.len()
    });
    assert!(merged.max(quiet) < fresh / 100 * 95, "{merged} and {quiet} against {fresh} bytes");
}
