//! Windows reach a file in two ways: straight from blocks, and as whole rows when files are merged.

use tallymesh_protocol::limits::WINDOW_EXACT_ENTRIES_MAX;
use tallymesh_protocol::time::MINUTE_MS;

use super::*;
use crate::Packing;
use crate::write::{About, write};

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
