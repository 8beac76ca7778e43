//! Cached totals of blocks, compared with the windows they are computed from.

use super::*;

const METRICS: u32 = 5;
const KEYS: u32 = 40;

/// Keys are assigned to the metrics round-robin. Metrics 0 to 2 are family 0, the others family 1.
fn metric_of() -> Arc<Vec<u32>> {
    Arc::new((0..KEYS).map(|key| key % METRICS).collect())
}

fn families() -> Vec<u32> {
    vec![0, 0, 0, 1, 1]
}

/// Returns pairs of equivalent selections, one by key class and one by individual key.
fn selections() -> Vec<(KeyGroups, Vec<u32>)> {
    let by_key = |group: &dyn Fn(u32) -> u32| {
        (0..KEYS).map(|key| group(key % METRICS)).collect::<Vec<u32>>()
    };
    let of_metric = |m| [(0, 1), (3, 0)].into_iter().find(|g| g.0 == m).map_or(u32::MAX, |g| g.1);
    vec![
        (
            KeyGroups::classes(KeyClass::Metric, metric_of(), Vec::new(), &[(0, 1), (3, 0)]),
            by_key(&of_metric),
        ),
        (
            KeyGroups::classes(KeyClass::Family, metric_of(), families(), &[(0, 0)]),
            by_key(&|m| if m < 3 { 0 } else { u32::MAX }),
        ),
        (
            KeyGroups::classes(KeyClass::Family, metric_of(), families(), &[(0, 0), (1, 1)]),
            by_key(&|m| u32::from(m >= 3)),
        ),
    ]
}

fn answers(
    store: &WindowStore,
    plan: &ScanPlan,
    wants: Wants,
    groups: KeyGroups,
) -> BTreeMap<(u32, u32), Accumulator> {
    let mut gathered = CellMap::for_query(2, plan.buckets, 1 << 20, wants);
    let view = store.view(plan, groups);
    view.scan(wants, None, &mut gathered, &|| false).expect("few cells");
    let (cells, counts) = view.finish(gathered);
    cells.into_iter().chain(counts.cells()).map(|c| ((c.group, c.bucket), c.values)).collect()
}

fn plans(from_ms: i64) -> Vec<ScanPlan> {
    vec![
        plan(Grain::Minute, from_ms, from_ms + 3 * HOUR_MS, MINUTE_MS),
        plan(Grain::Minute, from_ms + 7 * MINUTE_MS, from_ms + 131 * MINUTE_MS, 31 * MINUTE_MS),
        plan(Grain::Minute, from_ms, from_ms + 4 * HOUR_MS, HOUR_MS),
        plan(Grain::Hour, from_ms, from_ms + DAY_MS, HOUR_MS),
        plan(Grain::Hour, from_ms + HOUR_MS, from_ms + 19 * HOUR_MS, 6 * HOUR_MS),
        plan(Grain::Day, from_ms, from_ms + 2 * DAY_MS, DAY_MS),
        plan(Grain::Day, from_ms, from_ms + 2 * DAY_MS, 2 * DAY_MS),
    ]
}

fn assert_classes_equal_keys(store: &WindowStore, events: &[Row]) {
    let none = Wants::default();
    let wants = [
        Wants::ALL,
        none,
        Wants { users: true, ..none },
        Wants { quantiles: true, ..none },
        Wants { last: true, ..none },
    ];
    for plan in plans(Grain::Day.floor(T0)) {
        for (groups, by_key) in selections() {
            assert_same(
                &answers(store, &plan, Wants::ALL, groups.clone()),
                &expect(events, &plan, &by_key),
            );
            for wants in wants {
                let counts = |groups| {
                    answers(store, &plan, wants, groups)
                        .into_iter()
                        .map(|(at, a)| (at, a.count, a.value_count, a.weight()))
                };
                assert!(
                    counts(groups.clone()).eq(counts(KeyGroups::dense(by_key.clone()))),
                    "{wants:?}"
                );
            }
        }
    }
}

fn rows(seed: u64, n: u64, from_ms: i64, span_ms: i64) -> Vec<Row> {
    let value =
        |r: u64| if r.is_multiple_of(3) { f64::NAN } else { (r % 1_000) as f64 / 8.0 - 20.0 };
    let row = |i: u64| {
        let r = mix(seed << 32 | i);
        let (user, session) =
            (if r.is_multiple_of(4) { 0 } else { mix(r % 4_000) | 1 }, mix(r % 90) | 1);
        // One metric in five has weights.
        let key = (r >> 8) as u32 % KEYS;
        let weight =
            if key % METRICS == 1 && r % 7 < 3 { 1 + (r >> 20) % 5_000_000 } else { WEIGHT_ONE };
        Row {
            key,
            time_ms: from_ms + (r >> 16) as i64 % span_ms,
            id: r,
            user,
            session,
            value: value(r >> 5),
            weight,
        }
    };
    (0..n).map(row).collect()
}

#[test]
fn totals_equal_windows_after_late_events_and_rolling_up() {
    let mut store = WindowStore::new(settings());
    let mut events = Vec::new();
    let mut now_ms = T0;
    // The store is queried after every step, so that it has cached totals from before the late
    // rows, compactions and roll-ups.
    let steps: [(u64, i64, i64, i64); 7] = [
        (5_000, T0, 3 * HOUR_MS, 10 * MINUTE_MS),
        (200, T0, 3 * HOUR_MS, 5 * MINUTE_MS),
        (4_000, T0 + HOUR_MS, 20 * HOUR_MS, HOUR_MS),
        (300, T0, HOUR_MS, 30 * HOUR_MS),
        (200, T0 + 2 * HOUR_MS, MINUTE_MS, 5 * MINUTE_MS),
        (0, T0, 1, 40 * HOUR_MS),
        (400, T0 + 5 * HOUR_MS, DAY_MS, 5 * MINUTE_MS),
    ];
    for (seed, (n, from_ms, span_ms, passes_ms)) in (0..).zip(steps) {
        let late = rows(seed, n, from_ms, span_ms);
        late.iter().for_each(|&row| store.append(now_ms, row));
        events.extend(late);
        store.tick(now_ms);
        assert_classes_equal_keys(&store, &events);
        now_ms += passes_ms;
        store.tick(now_ms);
        assert_classes_equal_keys(&store, &events);
    }
    assert!(store.stats().totals_bytes > 0);
}

#[test]
fn totals_show_weights_that_cancel_out() {
    let mut store = WindowStore::new(settings());
    for (id, weight) in [(1, WEIGHT_ONE / 2), (2, 3 * WEIGHT_ONE / 2)] {
        store.append(T0, Row { value: 10.0, weight, ..row(0, T0, id) });
    }
    store.tick(T0 + 3 * DAY_MS);
    let (groups, _) = selections().remove(1);
    let cells = answers(&store, &plan(Grain::Hour, T0, T0 + DAY_MS, DAY_MS), Wants::ALL, groups);
    assert!(store.stats().totals_bytes > 0 && cells[&(0, 0)].extra.is_some());
}

#[test]
fn totals_survive_a_save_and_are_rebuilt_after_a_restart() {
    let mut files = MemoryFiles::default();
    let mut store = WindowStore::new(settings());
    let events = rows(1, 8_000, T0, 2 * HOUR_MS);
    events.iter().for_each(|&row| store.append(T0, row));
    store.tick(T0 + 3 * HOUR_MS);
    assert_classes_equal_keys(&store, &events);
    let kept = store.stats().totals_bytes;
    let saved = save(&mut store, &mut files);
    assert_eq!(store.stats().totals_bytes, kept, "a block in its file is the same block");
    assert_classes_equal_keys(&store, &events);
    let restarted = WindowStore::load(&saved.manifest, settings(), &files).expect("just written");
    assert_eq!(restarted.stats().totals_bytes, 0);
    assert_classes_equal_keys(&restarted, &events);
    assert_eq!(restarted.stats().totals_bytes, kept);
}

#[test]
fn totals_are_limited_in_bytes_and_dropped_with_their_blocks() {
    const BYTES_MAX: usize = 256 << 10;
    let mut store = WindowStore::new(settings());
    store.totals_budget = Arc::new(crate::windows::block::totals::Budget::new(BYTES_MAX));
    store.unions =
        Arc::new(crate::windows::block::totals::Unions::new(store.totals_budget.clone()));
    // Every session is different, so the sets of each hour are large.
    for hour in 0..100 {
        for mut row in rows(hour as u64, 600, T0 + hour * HOUR_MS, HOUR_MS) {
            row.session = row.id | 1;
            store.append(T0, row);
        }
    }
    store.tick(T0 + 101 * HOUR_MS);
    let wants = Wants { sessions: true, ..Wants::default() };
    let all = |store: &WindowStore, from: i64, hours: i64| {
        let plan = plan(Grain::Minute, T0 + from * HOUR_MS, T0 + (from + hours) * HOUR_MS, HOUR_MS);
        let groups = KeyGroups::classes(
            KeyClass::Metric,
            metric_of(),
            Vec::new(),
            &[(0, 0), (1, 0), (2, 0), (3, 0), (4, 0)],
        );
        answers(store, &plan, wants, groups).values().map(|a| a.sessions.estimate()).sum::<f64>()
    };
    for _ in 0..2 {
        for from in 0..100 {
            assert_eq!(all(&store, from, 1), 600.0);
            assert!(store.stats().totals_bytes <= BYTES_MAX as u64);
        }
    }
    // Recently used totals replace those that were used only once.
    (0..3).for_each(|_| assert_eq!(all(&store, 7, 20), 20.0 * 600.0));
    let kept = store.stats().totals_bytes;
    assert!(kept > 20 * 600 * 8, "{kept} bytes");
    all(&store, 7, 20);
    assert_eq!(store.stats().totals_bytes, kept);
    let hour = Some(HOUR_MS);
    store.set_settings(WindowSettings {
        retention_minute_ms: hour,
        retention_hour_ms: hour,
        retention_day_ms: hour,
        ..settings()
    });
    // Blocks that one tick rolls up are deleted by a later one.
    (0..100).for_each(|_| store.tick(T0 + 400 * DAY_MS));
    assert_eq!(store.stats().windows, [0; 3]);
    assert_eq!(store.stats().totals_bytes, 0);
}
