use super::*;

const HOUR: i64 = HOUR_MS;

/// Applies an entry with one row for each (metric, key, hour).
fn entry(
    feed: &mut ChangeFeed,
    index: u64,
    closed_ms: i64,
    rows: impl IntoIterator<Item = (u32, KeyId, i64)>,
) {
    feed.begin(index, closed_ms);
    rows.into_iter().for_each(|(metric, key, hour)| feed.note(metric, key, hour * HOUR + 5, 1));
    feed.end();
}

/// Returns, for each changed hour, the metric, the hour, the number of events and whether that
/// number is complete.
fn hours_since(feed: &ChangeFeed, index: u64) -> Vec<(u32, i64, u64, bool)> {
    feed.since(index, &[])
        .iter()
        .map(|h| (h.metric, h.hour_ms / HOUR, h.events, h.is_whole))
        .collect()
}

#[test]
fn beyond_the_limit_the_least_recently_changed_hours_are_forgotten() {
    let mut feed = ChangeFeed::default();
    entry(&mut feed, 1, 0, [(0, 0, 1), (0, 0, 2)]);
    entry(&mut feed, 2, 0, [(0, 0, 1)]);
    entry(&mut feed, 3, 0, (0..CHANGED_HOURS_MAX as i64 - 2).map(|hour| (1, 0, 10 + hour)));
    assert_eq!((feed.hours.len(), feed.hours.forgotten()), (CHANGED_HOURS_MAX, 0));
    // Adding one more hour evicts the hour from entry 1 that entry 2 did not change.
    entry(&mut feed, 4, 0, [(2, 0, 3)]);
    assert_eq!((feed.hours.len(), feed.hours.forgotten()), (CHANGED_HOURS_MAX, 1));
    assert_eq!(hours_since(&feed, 3), [(2, 3, 1, true)]);
    // The evicted hour returns with an incomplete count, and evicts the other one.
    entry(&mut feed, 5, 0, [(0, 0, 2), (0, 0, 2)]);
    assert_eq!((feed.hours.forgotten(), hours_since(&feed, 4)), (2, vec![(0, 2, 2, false)]));
    // All hours of entry 3 are dropped together, so a reader that has seen entry 3 still gets all
    // later changes.
    entry(&mut feed, 6, 0, [(3, 0, 1)]);
    assert_eq!((feed.hours.forgotten(), feed.hours.len()), (3, 3));
    assert_eq!(hours_since(&feed, 3), [(2, 3, 1, true), (0, 2, 2, false), (3, 1, 1, false)]);
}

#[test]
fn an_hour_reports_all_its_changes_despite_many_others() {
    let mut feed = ChangeFeed::default();
    entry(&mut feed, 1, 0, [(0, 7, 1)]);
    entry(&mut feed, 2, 100 * HOUR, [(0, 8, 1)]);
    entry(&mut feed, 3, 0, (0..CHANGED_HOURS_MAX as i64 / 2).map(|hour| (1, 0, 10 + hour)));
    entry(&mut feed, 4, 100 * HOUR, [(0, 9, 1)]);
    let last = |index| {
        feed.since(index, &[0; 10]).pop().map(|hour| (hour.index, hour.in_time, hour.late_keys))
    };
    let told = [0, 1, 3].map(|index| last(index).expect("it changed"));
    assert_eq!(
        told,
        [(4, true, Some(vec![8, 9])), (4, false, Some(vec![8, 9])), (4, false, Some(vec![9]))]
    );
}

#[test]
fn beyond_the_limit_of_late_keys_any_key_may_have_changed() {
    let mut feed = ChangeFeed::default();
    let metric_of = vec![0; 10_000 + 2 * LATE_KEYS_MAX];
    let keys = |feed: &ChangeFeed, index| {
        feed.since(index, &metric_of).last().and_then(|hour| hour.late_keys.clone())
    };
    entry(&mut feed, 1, 100 * HOUR, (0..ENTRY_LATE_KEYS_MAX as KeyId).map(|key| (0, key, 1)));
    assert_eq!(keys(&feed, 0).map(|keys| keys.len()), Some(ENTRY_LATE_KEYS_MAX));
    // An import: more late keys than are recorded for one entry.
    entry(&mut feed, 2, 100 * HOUR, (0..=ENTRY_LATE_KEYS_MAX as KeyId).map(|key| (0, key, 1)));
    assert_eq!(keys(&feed, 1), None);
    entry(&mut feed, 3, 100 * HOUR, [(0, 7, 1), (0, 7, 1), (0, 3, 1)]);
    assert_eq!([keys(&feed, 1), keys(&feed, 2)], [None, Some(vec![3, 7])]);
    let entries = (LATE_KEYS_MAX / ENTRY_LATE_KEYS_MAX) as u64;
    for n in 0..entries {
        let first = (n as usize * ENTRY_LATE_KEYS_MAX) as KeyId + 10_000;
        entry(
            &mut feed,
            4 + n,
            100 * HOUR,
            (first..first + ENTRY_LATE_KEYS_MAX as KeyId).map(|key| (0, key, 1)),
        );
    }
    assert_eq!((feed.late_keys.len(), feed.late_keys.forgotten()), (LATE_KEYS_MAX, 3));
    assert_eq!(
        (keys(&feed, 2), keys(&feed, 3).map(|keys| keys.len())),
        (None, Some(LATE_KEYS_MAX))
    );
}

#[test]
fn repeated_changes_of_the_same_hours_take_constant_memory() {
    let mut feed = ChangeFeed::default();
    for index in 1..100_000 {
        entry(&mut feed, index, HOUR, [(0, 0, 0), (0, 1, 5), (1, 2, 5)]);
    }
    assert_eq!((feed.hours.room(), feed.late_keys.room()), (3, 1));
    assert_eq!(hours_since(&feed, 99_998).len(), 3);
}

#[test]
fn a_large_import_leaves_no_memory_allocated() {
    let mut feed = ChangeFeed::default();
    entry(&mut feed, 1, 0, (0..=CHANGED_HOURS_MAX as i64).map(|hour| (0, 0, hour)));
    assert_eq!(
        (feed.hours.len(), feed.hours.forgotten(), feed.hours.item(0).is_none()),
        (0, 1, true)
    );
    entry(
        &mut feed,
        2,
        0,
        [(0, 0, CHANGED_HOURS_MAX as i64), (0, 0, CHANGED_HOURS_MAX as i64 + 1)],
    );
    assert_eq!(
        hours_since(&feed, 1),
        [(0, CHANGED_HOURS_MAX as i64, 1, false), (0, CHANGED_HOURS_MAX as i64 + 1, 1, true)]
    );
}

#[test]
fn a_feed_without_the_first_entries_says_so() {
    let mut feed = ChangeFeed::known_after(100);
    entry(&mut feed, 101, 0, [(0, 0, 9)]);
    assert_eq!((feed.hours.forgotten(), hours_since(&feed, 100)), (100, vec![(0, 9, 1, false)]));
}
