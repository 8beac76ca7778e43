//! Which blocks leave memory when there are more than a budget allows.

use tallymesh_protocol::history::Move;

use super::*;

/// Appends rows that take about 20 bytes each in a block.
fn append(store: &mut WindowStore, now_ms: i64, time_ms: i64, rows: u32) {
    for key in 0..rows {
        let id = mix(now_ms as u64).wrapping_add(key.into());
        store.append(now_ms, Row { user: mix(id) | 1, session: id | 1, ..row(key, time_ms, id) });
    }
}

/// Does what a node does to keep a budget, and adds up the events that leave, by grain.
fn relieve(store: &mut WindowStore, bytes_max: u64, bytes_min: u64, left: &mut [u64; 3]) {
    loop {
        let closed = store.leaving(bytes_max, None).map(Early::Leave);
        let what = match closed.or_else(|| store.leaving_early(bytes_max, bytes_min)) {
            Some(Early::Leave(leaving)) => {
                left[leaving.grain as usize] += leaving.events();
                leaving.into_move(Vec::new())
            }
            Some(Early::RollUp(what)) => what,
            None => return,
        };
        assert!(store.apply_move(&what, &Bytes::new()));
    }
}

/// A store with copies of one block of minutes in each of the first hours, all rolled up.
fn with_copies(hours: i64, copies: usize) -> WindowStore {
    let mut store = WindowStore::new(settings());
    append(&mut store, T0, T0, 10_000);
    store.tick(T0 + 2 * HOUR_MS);
    let stored = store.levels[0][&T0].blocks[0].clone();
    for hour in 0..hours {
        let partition = Partition { blocks: vec![stored.clone(); copies], last_write_ms: T0 };
        store.levels[0].insert(T0 + hour * HOUR_MS, partition);
    }
    store.log_time_ms = T0 + 100 * DAY_MS;
    store
}

#[test]
fn closed_blocks_leave_under_the_default_budget() {
    // 4 GiB for 16 shards. From half of this on, a selection should be as large as it may be, and
    // whole blocks never add up to exactly that.
    let bytes_max = 256 << 20;
    let mut store = with_copies(100, 20);
    assert!(store.stats().bytes > bytes_max + (64 << 20));
    while let Some(leaving) = store.leaving(bytes_max, None) {
        assert!(store.apply_move(&leaving.into_move(Vec::new()), &Bytes::new()));
    }
    let bytes = store.stats().bytes;
    assert!((bytes_max - (16 << 20)..=bytes_max).contains(&bytes), "{bytes}");
}

#[test]
fn only_the_current_hour_and_small_open_partitions_count_as_staying() {
    let mut store = with_copies(1, 1);
    assert_eq!(store.stats().staying_bytes, 0, "all is closed");
    for (copies, now_ms, stays) in
        [(40, T0 + HOUR_MS, true), (40, T0 + 2 * HOUR_MS, false), (2, T0 + 2 * HOUR_MS, true)]
    {
        store = with_copies(1, copies);
        store.levels[1].clear();
        store.levels[0].values_mut().for_each(|partition| partition.last_write_ms = now_ms);
        store.log_time_ms = now_ms;
        let WindowStats { bytes, staying_bytes, .. } = store.stats();
        assert_eq!(staying_bytes, if stays { bytes } else { 0 }, "{copies} blocks at {now_ms}");
        assert_eq!(store.leaving_early(0, EARLY_BYTES_MIN).is_none(), stays);
    }
}

#[test]
fn a_budget_holds_while_the_day_goes_on_and_late_events_keep_every_hour_open() {
    let (bytes_max, bytes_min) = (64 << 10, 8 << 10);
    let (mut store, mut left, mut events) = (WindowStore::new(settings()), [0; 3], 0);
    for minute in 0..8 * 60 {
        let now_ms = T0 + minute * MINUTE_MS;
        if minute % 60 == 0 {
            append(&mut store, now_ms, now_ms, SEAL_ROWS as u32);
            events += SEAL_ROWS as u64;
        }
        for hour in 0..minute / 60 {
            append(&mut store, now_ms, T0 + hour * HOUR_MS, 1);
            events += 1;
        }
        store.tick(now_ms);
        relieve(&mut store, bytes_max, bytes_min, &mut left);
    }
    let current = &store.levels[0][&(T0 + 7 * HOUR_MS)];
    assert_eq!(current.blocks[0].block.events, SEAL_ROWS as u64, "the current hour stays");
    let WindowStats { bytes, open_rows, .. } = store.stats();
    let others = bytes - open_rows * size_of::<OpenRow>() as u64;
    let others = others - current.blocks[0].block.bytes().len() as u64;
    assert!(others <= bytes_max, "{others} bytes");
    for grain in Grain::ALL {
        let here = total(&store, grain, T0, T0 + DAY_MS, SEAL_ROWS);
        assert_eq!(here + left[grain as usize], events, "{grain:?}");
    }
}

/// A store with a day of hours that is not over, and the step that rolls them up.
fn with_an_open_day() -> (WindowStore, Move) {
    let mut store = WindowStore::new(settings());
    append(&mut store, T0, T0, 10);
    store.tick(T0 + 2 * HOUR_MS);
    store.levels[0].clear();
    assert!(store.leaving_early(store.stats().bytes, 1).is_none(), "there is room");
    let Some(Early::RollUp(what)) = store.leaving_early(0, 1) else { panic!("hours are first") };
    (store, what)
}

#[test]
fn blocks_leave_early_although_new_ones_have_come_since_they_were_selected() {
    let (mut store, roll_up) = with_an_open_day();
    assert!(store.apply_move(&roll_up, &Bytes::new()));
    assert!(!store.apply_move(&roll_up, &Bytes::new()), "nothing is left to roll up");
    store.levels[2].clear();
    let Some(Early::Leave(leaving)) = store.leaving_early(0, 1) else { panic!("they can leave") };
    append(&mut store, T0 + 2 * HOUR_MS, T0 + HOUR_MS, 3);
    store.tick(T0 + 3 * HOUR_MS);
    assert!(store.apply_move(&leaving.into_move(Vec::new()), &Bytes::new()));
    assert_eq!(total(&store, Grain::Hour, T0, T0 + DAY_MS, 10), 3);
}

#[test]
fn after_an_early_roll_up_the_same_is_due_as_after_loading_a_snapshot() {
    let (mut store, roll_up) = with_an_open_day();
    assert!(store.apply_move(&roll_up, &Bytes::new()));
    let mut files = MemoryFiles::default();
    let saved = save(&mut store, &mut files);
    let loaded = WindowStore::load(&saved.manifest, settings(), &files).expect("loads");
    assert_eq!(store.roll_up_queue, loaded.roll_up_queue);
}

/// A store, and a move after which its remaining blocks are worth merging.
fn with_a_block_in_the_way() -> (WindowStore, Move) {
    // Four blocks overlap in the first minute, but their sizes are too unequal for a merge. Those
    // of the other minute are only looked at once the large one has left.
    let mut store = WindowStore::new(settings());
    let blocks = [(0, 16_000), (0, 1), (0, 1), (0, 1)].into_iter().chain([(30, 16_000); 4]);
    for (now_ms, (minute, rows)) in (T0..).zip(blocks) {
        append(&mut store, now_ms, T0 + minute * MINUTE_MS, rows);
        store.seal_all();
    }
    store.levels[0].values_mut().flat_map(|p| &mut p.blocks).for_each(|b| b.rolled_up = true);
    let now_ms = T0 + 2 * HOUR_MS;
    store.tick(now_ms);
    let mut leaving = store.leaving(0, None).expect("the hour is closed");
    while leaving.halve() {}
    (store, leaving.into_move(Vec::new()))
}

#[test]
fn blocks_that_leave_right_after_a_snapshot_was_loaded_cause_no_other_merges() {
    for is_queued in [false, true] {
        let (mut store, what) = with_a_block_in_the_way();
        store.compaction_queue.extend(is_queued.then_some((Grain::Minute, T0)));
        let mut files = MemoryFiles::default();
        let saved = save(&mut store, &mut files);
        let mut loaded = WindowStore::load(&saved.manifest, settings(), &files).expect("loads");
        for replica in [&mut store, &mut loaded] {
            assert!(replica.apply_move(&what, &Bytes::new()));
            replica.tick(replica.log_time_ms);
        }
        assert_eq!(shape(&loaded), shape(&store), "queued: {is_queued}");
    }
}

#[test]
fn after_some_blocks_have_left_the_rest_is_merged_alike_with_and_without_a_snapshot() {
    let (mut store, what) = with_a_block_in_the_way();
    let now_ms = store.log_time_ms;
    assert!(store.apply_move(&what, &Bytes::new()));
    let rest = &store.levels[0][&T0];
    assert!(rest.blocks.len() == 7 && rest.pick_compaction(Grain::Minute).is_some());

    let mut files = MemoryFiles::default();
    let saved = save(&mut store, &mut files);
    let mut loaded = WindowStore::load(&saved.manifest, settings(), &files).expect("loads");
    store.tick(now_ms);
    loaded.tick(now_ms);
    assert_eq!(shape(&loaded), shape(&store));
}

#[test]
fn the_rest_of_a_divided_block_is_merged_alike_with_and_without_a_snapshot() {
    // The first block is too large to be merged with the others, but its last key is not.
    let mut store = WindowStore::new(settings());
    for (now_ms, rows) in (T0..).zip([16_000, 1, 1, 1]) {
        let key = |id: u64| u32::from(id == 0);
        for id in 0..rows {
            let row = row(key(id), T0 + id as i64 % 60 * MINUTE_MS, id);
            store.append(now_ms, Row { user: mix(id) | 1, ..row });
        }
        store.seal_all();
    }
    store.levels[0].values_mut().flat_map(|p| &mut p.blocks).for_each(|b| b.rolled_up = true);
    let now_ms = T0 + 2 * HOUR_MS;
    store.tick(now_ms);
    assert_eq!(store.stats().blocks, 4);
    let mut leaving = store.leaving(0, None).expect("the hour is closed");
    while leaving.halve() || leaving.halve_keys() {}
    assert_eq!(leaving.events(), 15_999);
    let what = leaving.into_move(Vec::new());

    let mut files = MemoryFiles::default();
    let saved = save(&mut store, &mut files);
    let mut loaded = WindowStore::load(&saved.manifest, settings(), &files).expect("loads");
    for replica in [&mut store, &mut loaded] {
        assert!(replica.apply_move(&what, &Bytes::new()));
        assert!(!replica.apply_move(&what, &Bytes::new()), "the block has changed");
        replica.tick(now_ms);
    }
    assert_eq!(shape(&loaded), shape(&store));
    assert_eq!((store.stats().blocks, total(&store, Grain::Minute, T0, now_ms, 2)), (1, 4));
}

#[test]
fn days_leave_for_their_keys_although_late_events_keep_coming() {
    let (mut store, mut now_ms) = (WindowStore::new(settings()), T0 + 5 * DAY_MS);
    // Rolls rows up into their day, and returns the events that leave with days right afterwards.
    let mut left_after = |day: i64, rows: u32| {
        let day_ms = T0 + day * DAY_MS;
        append(&mut store, now_ms, day_ms, rows);
        for _ in 0..3 {
            now_ms += LATENESS_MS;
            store.tick(now_ms);
        }
        store.levels[..2].iter_mut().for_each(BTreeMap::clear);
        assert!(store.leaving(0, None).is_none(), "the partition is not closed");
        let leaving = store.leaving(u64::MAX, Some(now_ms - DAY_MS))?;
        let events = leaving.events();
        let what = leaving.into_move(vec![parts::file("days", day_ms + DAY_MS, 0)]);
        assert!(store.apply_move(&what, &Bytes::new()));
        Some(events)
    };
    assert_eq!(left_after(1, 10), Some(10));
    assert_eq!(left_after(1, 1), None, "a late event is not worth a file");
    assert_eq!(left_after(2, 10), Some(11), "it leaves with the next day");
    assert_eq!(left_after(0, 1_024), Some(1_024));
}

#[test]
fn late_days_are_left_alone_for_a_minute_after_a_write() {
    let (mut store, last_write_ms) = (WindowStore::new(settings()), T0 + 1_000 * DAY_MS);
    store.levels[Grain::Day as usize].insert(T0, Partition { blocks: Vec::new(), last_write_ms });
    for (quiet_ms, partitions) in [(59_999, 0), (60_000, 1)] {
        store.log_time_ms = last_write_ms + quiet_ms;
        assert_eq!(store.late_days(last_write_ms).count(), partitions);
    }
}
