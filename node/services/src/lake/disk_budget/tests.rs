use tallymesh_storage::disk::SimDisk;

use super::moving::SHARD_BYTES_MIN;
use super::*;

#[test]
fn the_oldest_data_is_deleted_but_never_the_last_day() {
    let now_ms = 1_000 * DAY_MS;
    let goes = |oldest_ms| drop_before(oldest_ms, now_ms, KEPT_MIN_MS);
    assert_eq!(goes(now_ms - 320 * DAY_MS), Some(now_ms - 300 * DAY_MS));
    assert_eq!(goes(now_ms - 3 * DAY_MS), Some(now_ms - 2 * DAY_MS));
    assert_eq!(goes(now_ms - 3 * DAY_MS / 2), Some(now_ms - DAY_MS));
    assert_eq!([now_ms - DAY_MS, now_ms].map(goes), [None, None]);
    // Only the last minute of raw events is protected.
    assert_eq!(
        drop_before(now_ms - 4 * MINUTE_MS, now_ms, RAW_KEPT_MIN_MS),
        Some(now_ms - 3 * MINUTE_MS)
    );
}

#[test]
fn hard_links_take_no_extra_space() {
    let dir = tempfile::tempdir().expect("a directory");
    let folder = dir.path().join("tables/default");
    std::fs::create_dir_all(&folder).expect("a folder");
    std::fs::write(folder.join("copy"), [7; 100]).expect("writes");
    std::fs::write(dir.path().join("history"), [7; 1_000]).expect("writes");
    std::fs::hard_link(dir.path().join("history"), folder.join("history")).expect("links");
    let bytes = || unshared_bytes(dir.path().join("tables"));
    assert_eq!(bytes(), 100);
    std::fs::remove_file(dir.path().join("history")).expect("removes");
    assert_eq!((bytes(), unshared_bytes(dir.path().join("none"))), (1_100, 0));
}

#[test]
fn history_is_deleted_before_events_are_refused() {
    let of = |bytes, free_bytes| {
        exceeds_budget(bytes, Space { free_bytes, total_bytes: 1_000 }, 0.5, 50)
    };
    assert_eq!([of(500, 400), of(501, 400), of(200, 99), of(90, 99)], [false, true, true, false]);
    assert_eq!([of(49, 0), of(50, 0)], [false, true], "only if that can help");
}

#[tokio::test]
async fn no_more_is_deleted_than_would_do_if_sweeps_worked() {
    let (disk, mut config) = (SimDisk::new(), Config::default());
    disk.create_dir_all(Path::new("/data")).expect("a folder");
    disk.create(Path::new("/data/all")).expect("creates").append(&[7; 970]).expect("writes");
    // Events are refused below 20 free bytes, so the disk is nearly full below 40.
    disk.set_capacity(Some(1_000));
    (config.lake.url, config.disk.readonly_below_percent) = ("/data".to_owned(), 2.0);
    let budget = DiskBudget::new(&config, Path::new("/data"), Arc::new(disk));
    let mut shards = [ShardStatus { is_open: true, ..ShardStatus::default() }];
    shards[0].history.raw_stored.bytes = 400;
    assert!(budget.measure_store().await);
    let over = |unfreed_bytes| budget.over_while(&shards, 0, unfreed_bytes);
    assert_eq!(
        [None, Some(0), Some(9), Some(10)].map(over),
        [None, Some(Over::Store), Some(Over::Store), None]
    );
}

#[test]
fn deletion_waits_for_moves_only_while_they_help() {
    const MIB: u64 = 1 << 20;
    // Each check finds this many MiB outside files, and in them.
    let waits = |checks: &[(u64, u64)]| {
        let disk = SimDisk::new();
        disk.set_capacity(Some(100_000 * MIB));
        let budget = DiskBudget::new(&Config::default(), Path::new("/data"), Arc::new(disk));
        Vec::from_iter(checks.iter().map(|(outside, inside)| {
            let mut shard = ShardStatus { is_open: true, ..ShardStatus::default() };
            (shard.history.raw_bytes, shard.history.raw_here.bytes) = (outside * MIB, inside * MIB);
            budget.makes_room_by_moving(&[shard])
        }))
    };
    assert_eq!(waits(&[(60_000, 0), (30_000, 21_000), (8_000, 43_000)]), [true, true, false]);
    assert_eq!(waits(&[(60_000, 0); 10])[6..], [true, true, false, false], "nothing moves");
    assert_eq!(waits(&[(60_000, 51_000)]), [false], "the files alone are too large");
}

#[test]
fn shards_keep_more_again_as_far_as_the_disk_has_room() {
    const MIB: u64 = 1 << 20;
    let (disk, mut config) = (SimDisk::new(), Config::default());
    disk.set_capacity(Some(100 * MIB));
    config.lake.url = "s3://bucket".to_owned();
    let budget = DiskBudget::new(&config, Path::new("/data"), Arc::new(disk));
    let mut shards = [ShardStatus { is_open: true, ..ShardStatus::default() }];
    let settled = |shards: &[ShardStatus]| {
        for _ in 0..20 {
            budget.move_later(shards);
        }
        budget.shard_bytes_max()
    };
    assert_eq!(settled(&shards), u64::MAX);
    // Files wait for the store, and take more than half of the disk.
    shards[0].history.raw_here.bytes = 60 * MIB;
    budget.move_sooner(&shards);
    assert_eq!(settled(&shards), SHARD_BYTES_MIN);
    shards[0].history.raw_here.bytes = 0;
    assert_eq!(settled(&shards), 16 * MIB, "twice 32 MiB would be too much");
}

#[test]
fn hours_get_their_turn_although_a_file_of_minutes_stays() {
    let (began_ms, mut evicted) = (1_000 * DAY_MS, WholeSince::ALWAYS);
    // The files reach up to the present, so no step removes them.
    let oldest_ms = |_| Some(began_ms - 5 * DAY_MS);
    let mut grains = Vec::new();
    for check in 0..30 {
        let now_ms = began_ms + check * CHECK_EVERY_MS;
        if let Some((grain, before_ms)) = next_step(oldest_ms, &evicted, now_ms) {
            assert!(before_ms <= now_ms - DAY_MS, "the last day stays complete");
            evicted = evicted.after_eviction(grain, before_ms);
            grains.push(grain);
        }
    }
    assert_eq!(grains, [vec![Grain::Minute; 4], vec![Grain::Hour; 2]].concat());
    let later = next_step(oldest_ms, &evicted, began_ms + 2 * HOUR_MS);
    assert_eq!(later, Some((Grain::Minute, began_ms + 2 * HOUR_MS - DAY_MS)));
}

#[test]
fn tables_have_an_allowance_beyond_the_share() {
    let disk = SimDisk::new();
    // The share is 800 bytes.
    disk.set_capacity(Some(1_600));
    let budget = DiskBudget::new(&Config::default(), Path::new("/data"), Arc::new(disk));
    let over = |(window_bytes, tables_bytes)| {
        let shards = [ShardStatus { is_open: true, window_bytes, ..ShardStatus::default() }];
        budget.are_tables_over(&shards, tables_bytes)
    };
    assert_eq!(
        [(810, 100), (810, 101), (500, 400), (500, 401)].map(over),
        [false, true, false, true]
    );
}

#[test]
fn the_share_is_raised_until_a_while_after_replicas_were_expected_to_leave() {
    let disk = SimDisk::new();
    disk.set_capacity(Some(1_000));
    let budget = DiskBudget::new(&Config::default(), Path::new("/data"), Arc::new(disk));
    let over = |is_expected, minute: i64| {
        budget.note_relief(is_expected, minute * MINUTE_MS);
        [750, 751].map(|bytes| budget.over(&[], bytes).is_some())
    };
    assert_eq!(over(false, 0), [true, true]);
    assert_eq!([over(true, 1), over(false, 15)], [[false, true]; 2]);
    assert!(budget.in_effect(0.5, Space { free_bytes: 99, total_bytes: 1_000 }) <= 0.5);
    assert_eq!(over(false, 17), [true, true]);
}

/// Whether deletion is put off at each check, on a disk of 1,000 bytes with the default settings.
/// A check is its hour, the bytes of history, and the bytes written since the last one.
fn put_off<const N: usize>(checks: [(i64, u64, usize); N]) -> [bool; N] {
    let disk = SimDisk::new();
    disk.create_dir_all(Path::new("/data")).expect("a folder");
    let mut file = disk.create(Path::new("/data/all")).expect("creates");
    disk.set_capacity(Some(1_000));
    let budget = DiskBudget::new(&Config::default(), Path::new("/data"), Arc::new(disk));
    checks.map(|(hour, window_bytes, written_bytes)| {
        file.append(&vec![7; written_bytes]).expect("writes");
        let shards = [ShardStatus { is_open: true, window_bytes, ..ShardStatus::default() }];
        budget.note_sizes(&shards, false);
        let is_put_off = budget.puts_off_deletion(&shards, hour * HOUR_MS);
        assert_eq!(budget.warning().is_some(), is_put_off);
        is_put_off
    })
}

#[test]
fn each_large_excess_has_a_day_of_grace() {
    let checks = [(1, 600, 700), (24, 600, 1), (25, 600, 1), (26, 540, 1), (27, 600, 1)];
    assert_eq!(put_off(checks), [true, true, false, false, true]);
}

#[test]
fn there_is_no_grace_on_a_disk_that_is_full_or_fills_fast() {
    assert_eq!(put_off([(0, 700, 901)]), [false]);
    assert_eq!(put_off([(0, 600, 600), (0, 750, 150)]), [true, false]);
    let steadily = [(0, 600, 600), (0, 650, 50), (0, 700, 50), (0, 700, 1)];
    assert_eq!(put_off(steadily), [true, true, false, false]);
}
