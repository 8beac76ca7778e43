//! Expired windows leave their files long before all of a file has expired.

use tallymesh_protocol::command::encode_configure;
use tallymesh_protocol::retention::{OwnRetention, OwnTimes, Times};
use tallymesh_protocol::shard_settings::ShardSettings;
use tallymesh_storage::shard::initial_settings;

use super::*;
use crate::windows::read::ParquetHistory;
use crate::windows::rewrite::rewrite;

#[test]
fn a_file_loses_its_expired_days_once_a_day() {
    let (mut shard, now_ms) = (Shard::new(), T0 + 12 * DAY_MS);
    let retention_minute_ms = Some(20 * DAY_MS as u64);
    let settings = ShardSettings { retention_minute_ms, ..initial_settings() };
    shard.apply(&encode_configure(now_ms, &settings));
    let event = |hour: i64| Event {
        time_ms: T0 + hour * HOUR_MS,
        metric: 0,
        country: None,
        user: 1,
        value: None,
        weight: WEIGHT_ONE,
    };
    let events: Vec<Event> = (0..10 * 24).map(event).collect();
    shard.apply(&encode_batches(now_ms, &[batch(&events, 0)]));
    shard.run_maintenance(now_ms + DAY_MS);
    leave(&mut shard, now_ms);
    let in_files = |state: &ShardState, grain: Grain| -> u64 {
        let files = state.history_files().iter().filter(|kept| kept.file.grain == grain);
        files.map(|kept| kept.file.events).sum()
    };
    let hours = in_files(&shard.state, Grain::Hour);

    // Hours since the first minute expired, rewrites that are due then, and days that are left.
    for (hour, rewrites, days) in [(24, 0, 10), (25, 1, 9), (48, 0, 9), (73, 1, 7)] {
        let now_ms = T0 + 20 * DAY_MS + hour * HOUR_MS;
        shard.apply(&encode_tick(now_ms));
        assert!(shard.state.file_to_trim(|_| false).is_none());
        for _ in 0..rewrites {
            let (kept, from_ms) = shard.state.file_to_trim(|_| true).expect("one is due");
            let open: Arc<ParquetHistory> = OpenFiles::default()
                .open(&kept.file, kept.content().expect("it is here"))
                .expect("opens");
            let written = rewrite(&open, &kept, SHARD, 1, &shard.state.own_expired(), from_ms);
            let Written { bytes, file } = written.expect("writes").expect("some are left");
            let what = Move::Rewrite { name: kept.file.name.clone(), file: Some(file) };
            let entry = HistoryEntry { number: shard.state.moves(), what };
            apply(&mut shard, now_ms, &entry, &[bytes]);
        }
        assert!(shard.state.file_to_trim(|_| true).is_none(), "{hour}");
        assert_eq!(in_files(&shard.state, Grain::Minute), days * 24, "{hour}");
        assert_eq!(in_files(&shard.state, Grain::Hour), hours);
    }

    let now_ms = T0 + 25 * DAY_MS;
    shard.apply(&encode_tick(now_ms));
    let name = shard.state.file_to_trim(|_| true).expect("one is due").0.file.name.clone();
    let what = Move::Store { name, class: Some("GLACIER_IR".to_owned()) };
    let entry = HistoryEntry { number: shard.state.moves(), what };
    apply(&mut shard, now_ms, &entry, &[]);
    assert!(shard.state.file_to_trim(|_| true).is_none(), "it has a storage class");
}

#[test]
fn an_import_outlasts_the_shorter_retention_that_its_metric_once_had() {
    let (mut shard, now_ms) = (Shard::new(), T0 + 200 * DAY_MS);
    let keep = |shard: &mut Shard, days: u64| {
        let own = OwnTimes { day: Some(days * DAY_MS as u64), ..OwnTimes::default() };
        let own = OwnRetention {
            others: Times::of(&initial_settings()),
            tenants: [("default".to_owned(), own)].into(),
            ..OwnRetention::default()
        };
        let next = |state: &ShardState| {
            state.keeping_raw(&own).or_else(|| state.expiring(&|of, metric| own.of(of, metric)))
        };
        while let Some(entry) = next(&shard.state) {
            apply(shard, now_ms + DAY_MS, &entry, &[]);
        }
    };
    let event = |time_ms| Event {
        time_ms,
        metric: 0,
        country: None,
        user: 1,
        value: None,
        weight: WEIGHT_ONE,
    };
    shard.apply(&encode_batches(now_ms, &[batch(&[event(now_ms)], 0)]));
    keep(&mut shard, 30);
    keep(&mut shard, 400);
    shard.apply(&encode_batches(now_ms + DAY_MS, &[batch(&[event(T0)], 1)]));
    shard.run_maintenance(now_ms + 3 * DAY_MS);
    leave(&mut shard, now_ms + 3 * DAY_MS);
    let imported = shard.state.history_files().iter().find(|kept| kept.file.from_ms == T0);
    let kept = imported.expect("it has left").clone();
    let is_left = |state: &ShardState| {
        let open: Arc<ParquetHistory> = OpenFiles::default()
            .open(&kept.file, kept.content().expect("it is here"))
            .expect("opens");
        let written = rewrite(&open, &kept, SHARD, 1, &state.own_expired(), i64::MIN);
        (written.expect("writes").is_some(), state.file_with_expired(|_| true).is_some())
    };
    assert_eq!(is_left(&shard.state), (true, false));
    keep(&mut shard, 30);
    assert_eq!(is_left(&shard.state), (false, true), "it expires again");
}
