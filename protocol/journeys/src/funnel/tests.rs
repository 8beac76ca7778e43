mod oracle;

use proptest::prelude::*;

use super::*;
use crate::{People, Source};

/// An exclusion that applies between the first two steps.
fn between_the_first() -> Vec<Range<usize>> {
    std::iter::once(0..1).collect()
}

fn of_all(rows: &[Row]) -> People {
    People::new(vec![Source::of(rows, [])], i64::MIN, i64::MAX)
}

/// Parses rows such as `A0 B5`: letters are events, and numbers are seconds. `fits` returns the
/// bits that each letter matches.
pub(super) fn rows(text: &str, fits: &dyn Fn(char) -> u32) -> Vec<Row> {
    let row = |event: &str| {
        let (letter, seconds) = event.split_at(1);
        let time_ms = (seconds.parse::<f64>().expect("seconds") * 1_000.0) as i64;
        let letter = letter.chars().next().expect("a letter");
        Row { person: 1, time_ms, fits: fits(letter), context: letter as u32 - 'A' as u32 + 1 }
    };
    let people = of_all(&text.split_whitespace().map(row).collect::<Vec<Row>>());
    people.of(1)
}

/// Runs a funnel whose steps are given as letters. `change` adjusts the funnel, for example to set
/// where the excluded event `X` may not occur.
fn reached(text: &str, steps: &str, change: impl FnOnce(&mut Funnel)) -> (usize, i64, End) {
    let mut funnel = Funnel {
        steps: steps.len(),
        window_ms: 10_000,
        entries: i64::MIN..i64::MAX,
        settled_ms: i64::MAX,
        ..Funnel::default()
    };
    change(&mut funnel);
    let fits = |letter: char| {
        let of_steps = steps
            .chars()
            .enumerate()
            .filter(|(_, step)| *step == letter)
            .fold(0, |fits, (step, _)| fits | 1 << step);
        of_steps | if letter == 'X' { 1 << STEPS_MAX } else { 0 }
    };
    let rows = rows(text, &fits);
    let found = Walker::new(&funnel).walk(&rows).expect("he entered");
    (found.reached, found.entry_ms / 1_000, found.end)
}

#[test]
fn the_table_of_cases() {
    let plain = |_: &mut Funnel| {};
    let without_x = |funnel: &mut Funnel| funnel.exclusions = between_the_first();
    assert_eq!(reached("A0 B5 C9", "ABC", plain), (3, 0, End::Converted));
    assert_eq!(
        reached("A0 B5 C11", "ABC", plain),
        (2, 0, End::Dropped),
        "C is 11 s after the entry"
    );
    assert_eq!(
        reached("A0 B5 C10", "ABC", plain),
        (3, 0, End::Converted),
        "the last moment counts"
    );
    assert_eq!(
        reached("A0 A8 B12", "AB", plain),
        (2, 8, End::Converted),
        "the first entry alone would fail"
    );
    assert_eq!(reached("B0 A1", "AB", plain), (1, 1, End::Dropped));
    assert_eq!(reached("B0 A1", "AB", |funnel| funnel.grace_ms = 1_000), (2, 1, End::Converted));
    assert_eq!(reached("B5 A5", "AB", plain), (2, 5, End::Converted), "the same millisecond");
    assert_eq!(reached("A0", "AA", plain), (1, 0, End::Dropped), "one event is one step");
    assert_eq!(reached("A0 A0", "AA", plain), (2, 0, End::Converted), "two events of one moment");
    assert_eq!(reached("A0 A0", "AA", |funnel| funnel.grace_ms = 1_000), (2, 0, End::Converted));
    assert_eq!(reached("A0 A5 B5", "ABA", plain), (3, 0, End::Converted), "B, then A");
    assert_eq!(reached("A5 B5 A6", "ABA", plain), (3, 5, End::Converted), "A, then B");
    assert_eq!(reached("A5 B5", "ABA", plain), (2, 5, End::Dropped), "but not both");
    assert_eq!(reached("A0 X1 A2 B3", "AB", without_x), (2, 2, End::Converted));
    assert_eq!(reached("A0 X1 B3", "AB", without_x), (1, 0, End::Excluded));
    assert_eq!(reached("A0 B2 X3", "AB", without_x), (2, 0, End::Converted), "it came later");
    let short_steps = |funnel: &mut Funnel| {
        (funnel.window_ms, funnel.step_windows_ms) = (20_000, vec![5_000, 5_000]);
    };
    assert_eq!(reached("A0 B1 B8 C12", "ABC", short_steps), (2, 0, End::Dropped));
    let over_midnight = |funnel: &mut Funnel| funnel.entries = 0..86_400_000;
    assert_eq!(
        reached("A86398 B86403", "AB", over_midnight),
        (2, 86_398, End::Converted),
        "it counts on the day of A"
    );
    assert_eq!(reached("A86398 A86401 B86403", "AB", over_midnight), (2, 86_398, End::Converted));
}

#[test]
fn nothing_else_may_come_between_where_the_order_is_strict() {
    let strict = |funnel: &mut Funnel| funnel.order = Order::Strict;
    assert_eq!(reached("A0 Z1 B2", "AB", strict), (1, 0, End::Excluded));
    assert_eq!(reached("A0 Z1 A2 B3", "AB", strict), (2, 2, End::Converted));
    assert_eq!(
        reached("A0 Z2 B2", "AB", strict),
        (2, 0, End::Converted),
        "nobody knows which of them came first"
    );
    assert_eq!(reached("A0 A1 B2 B3 C4", "ABC", strict), (2, 1, End::Excluded));
}

#[test]
fn any_order_takes_each_event_once() {
    let any = |funnel: &mut Funnel| funnel.order = Order::Any;
    assert_eq!(reached("C0 A4 B9", "ABC", any), (3, 0, End::Converted));
    assert_eq!(reached("C0 A4 B11", "ABC", any), (2, 4, End::Dropped));
    assert_eq!(reached("A0 B1", "AAB", any), (2, 0, End::Dropped));
    assert_eq!(reached("B0 A1 A2", "AAB", any), (3, 0, End::Converted));
}

#[test]
fn who_still_has_time_is_no_loss() {
    let at = |seconds: i64| move |funnel: &mut Funnel| funnel.settled_ms = seconds * 1_000;
    assert_eq!(reached("A0 B5", "ABC", at(10)), (2, 0, End::Open));
    assert_eq!(reached("A0 B5", "ABC", at(11)), (2, 0, End::Dropped));
    assert_eq!(reached("A0 B5 A9", "ABC", at(12)), (2, 0, End::Open), "he began again");
    let excluded =
        |funnel: &mut Funnel| (funnel.exclusions, funnel.settled_ms) = (between_the_first(), 4_000);
    assert_eq!(
        reached("A0 X1", "AB", excluded),
        (1, 0, End::Dropped),
        "nothing that comes now would count"
    );
}

#[test]
fn counts_add_up_by_step_group_and_time() {
    let fits = |letter: char| match letter {
        'A' => 1,
        'B' => 2,
        _ => 0,
    };
    let mut all = Vec::new();
    for (person, text) in [(1, "A0 B4"), (2, "A1 A30 B32"), (3, "Z0 A31 X33"), (4, "B2")] {
        all.extend(rows(text, &fits).into_iter().map(|row| Row { person, ..row }));
    }
    let people = of_all(&all);
    let funnel = Funnel {
        steps: 2,
        window_ms: 10_000,
        entries: 0..60_000,
        settled_ms: i64::MAX,
        ..Funnel::default()
    };
    let of = |touch| tally(&people, &funnel, touch, &|| false).expect("it went on");
    let mut by_entry = of(Touch::Entry);
    let all = by_entry.get_mut(&1).expect("all enter by A");
    assert_eq!((all.median_ms(1), all.median_ms(0)), (Some(3_000), None));
    assert_eq!(all.people, [3, 2]);
    let groups = |touch| {
        let mut groups: Vec<(u32, u64)> =
            of(touch).iter().map(|(group, counts)| (*group, counts.people[0])).collect();
        groups.sort_unstable();
        groups
    };
    assert_eq!(groups(Touch::First), [(1, 2), (26, 1)]);
    assert_eq!(groups(Touch::Last), [(1, 1), (2, 2)]);
    let lines = [(2, 0)].into_iter().collect();
    let series = Series { starts: &[0, 20_000, 40_000], lines: &lines };
    let series = |touch| {
        let all = series.tally(&people, &funnel, touch, &|| false).expect("it went on");
        all.iter()
            .map(|line| line.iter().map(|counts| counts.people.clone()).collect())
            .collect::<Vec<Vec<Vec<u64>>>>()
    };
    let none = || vec![0, 0];
    assert_eq!(
        series(Touch::Entry),
        [vec![none(); 3], vec![vec![2, 1], vec![2, 1], none()]],
        "whoever came twice is in both"
    );
    assert_eq!(
        series(Touch::Last),
        [vec![vec![1, 1], vec![1, 1], none()], vec![vec![1, 0], vec![1, 0], none()]]
    );
    assert!(tally(&people, &funnel, Touch::Entry, &|| true).is_none());
}

#[test]
fn the_first_touch_is_not_after_the_attempt() {
    // Only `Z` has a group. The window is 10 seconds.
    let group = |text: &str| {
        let mut rows = rows(text, &|letter| {
            ['A', 'B'].iter().position(|of| *of == letter).map_or(0, |step| 1 << step)
        });
        rows.iter_mut().for_each(|row| row.context = u32::from(row.fits == 0));
        let funnel =
            Funnel { steps: 2, window_ms: 10_000, entries: 0..60_000, ..Funnel::default() };
        let counted = tally(&of_all(&rows), &funnel, Touch::First, &|| false).expect("it went on");
        counted.into_keys().sum::<u32>()
    };
    assert_eq!(["Z0 A1 B2", "A1 Z2 B3", "A1 B2 Z2", "A1 Z11"].map(group), [1; 4]);
    assert_eq!(["A1 B2 Z3", "A1 Z12"].map(group), [0; 2]);
}

#[test]
fn a_sliding_series_counts_each_person_once() {
    let fits = |letter: char| if letter == 'A' { 1 } else { 2 };
    let mut all = Vec::new();
    for (person, text) in [(1, "A0 A20 A40 B41"), (2, "A0 B1 A60")] {
        all.extend(rows(text, &fits).into_iter().map(|row| Row { person, ..row }));
    }
    let funnel = Funnel { steps: 2, window_ms: 10_000, entries: 0..120_000, ..Funnel::default() };
    let starts = [0, 20_000, 40_000, 60_000, 80_000, 100_000];
    let counted = sliding(&of_all(&all), &funnel, &starts, 3, &|| false).expect("it went on");
    let people: Vec<_> = counted.into_iter().map(|counts| counts.people).collect();
    assert_eq!(people, [[2, 1], [2, 1], [2, 2], [2, 1], [2, 1], [1, 0]]);
}

#[test]
fn only_entries_whose_time_is_over_are_settled() {
    let fits = |letter: char| if letter == 'A' { 1 } else { 2 };
    // The funnel's window is 10 seconds, and all events of the first 100 seconds are known.
    let texts = ["A10 B12", "A10", "A95 B96", "A95", "A10 A95", "A10 A95 B96", "A10 B11 A95"];
    let all: Vec<Row> = texts
        .iter()
        .zip(1..)
        .flat_map(|(text, person)| {
            rows(text, &fits).into_iter().map(move |row| Row { person, ..row })
        })
        .collect();
    let people = of_all(&all);
    let funnel = Funnel {
        steps: 2,
        window_ms: 10_000,
        entries: 0..100_000,
        settled_ms: 100_000,
        ..Funnel::default()
    };
    let of_visits = Funnel { visit_gap_ms: Some(5_000), window_ms: i64::MAX / 4, ..funnel.clone() };
    for funnel in [funnel, of_visits] {
        let counted = tally(&people, &funnel, Touch::Entry, &|| false).expect("it went on");
        let counts = counted.get(&1).expect("all enter by A");
        assert_eq!(
            (&counts.people[..], counts.settled, counts.settled_converted),
            (&[7, 4][..], 5, 2),
            "{funnel:?}"
        );
    }
}

#[test]
fn entries_and_visits_are_counted_one_by_one() {
    let fits = |letter: char| match letter {
        'A' => 1,
        'B' => 2,
        'C' => 4,
        _ => 0,
    };
    // The first entry leads nowhere, the next two reach the same last event, and the last one is
    // still open.
    let rows = rows("A0 A20 A21 B22 Z25 C28 A40 B41", &fits);
    let of = |change: &dyn Fn(&mut Funnel)| {
        let mut funnel = Funnel {
            steps: 3,
            window_ms: 10_000,
            entries: 0..60_000,
            settled_ms: 45_000,
            ..Funnel::default()
        };
        change(&mut funnel);
        let mut all = Vec::new();
        Walker::new(&funnel)
            .each(&rows, &mut |found, way| all.push((found.reached, found.end, way.to_vec())));
        all
    };
    let entries = of(&|funnel| funnel.count = Count::Entries);
    let led = [
        (1, End::Dropped, vec![0]),
        (3, End::Converted, vec![1, 3, 5]),
        (3, End::Converted, vec![2, 3, 5]),
        (2, End::Open, vec![6, 7]),
    ];
    assert_eq!(entries, led);
    let visits = |gap_ms| {
        move |funnel: &mut Funnel| {
            (funnel.count, funnel.visit_gap_ms, funnel.window_ms) =
                (Count::Visits, Some(gap_ms), i64::MAX / 4)
        }
    };
    let both = [
        (1, End::Dropped, vec![0]),
        (3, End::Converted, vec![2, 3, 5]),
        (2, End::Open, vec![6, 7]),
    ];
    assert_eq!(of(&visits(5_000)), both);
    // With a shorter gap, visits end sooner, and a visit that has ended counts as dropped.
    assert_eq!(
        of(&visits(2_000))[1..],
        [(2, End::Dropped, vec![2, 3]), (2, End::Dropped, vec![6, 7])]
    );
    let once = of(&|funnel| (funnel.visit_gap_ms, funnel.window_ms) = (Some(5_000), i64::MAX / 4));
    assert_eq!(once, both[1..2], "people are counted with their best visit");
}

#[test]
fn it_is_said_why_somebody_went_no_further() {
    let why = |text: &str, change: &dyn Fn(&mut Funnel)| {
        let mut funnel = Funnel {
            steps: 2,
            window_ms: 10_000,
            entries: i64::MIN..i64::MAX,
            settled_ms: i64::MAX,
            ..Funnel::default()
        };
        change(&mut funnel);
        let rows = rows(text, &|letter| match letter {
            'A' => 1,
            'B' => 2,
            'X' => 1 << STEPS_MAX,
            _ => 0,
        });
        let mut walker = Walker::new(&funnel);
        let found = walker.walk(&rows).expect("he entered");
        Why::of(&funnel, &rows, found, walker.way())
    };
    let plain = |_: &mut Funnel| {};
    assert_eq!(why("A0 B1", &plain), Why::Converted);
    assert_eq!(why("A0", &plain), Why::Missing);
    assert_eq!(why("B0 A1", &plain), Why::Before { row: 0 });
    assert_eq!(why("A0 B26", &plain), Why::TooLate { row: 1, after_ms: 26_000 });
    assert_eq!(
        why("A0 B6", &|funnel| funnel.step_windows_ms = vec![5_000]),
        Why::StepTooLate { row: 1, after_ms: 6_000 }
    );
    assert_eq!(
        why("A0 X1 B2", &|funnel| funnel.exclusions = between_the_first()),
        Why::Between { row: 2, by: 1 }
    );
    assert_eq!(why("A0", &|funnel| funnel.settled_ms = 5_000), Why::Open { until_ms: 10_000 });
    assert_eq!(why("B0 A20", &|funnel| funnel.order = Order::Any), Why::Before { row: 0 });
    assert_eq!(
        why("B0 B1 A20", &|funnel| (funnel.order, funnel.entries) = (Order::Any, 0..5_000)),
        Why::TooLate { row: 2, after_ms: 19_000 }
    );
}

/// Generates cases with few distinct times and few kinds of events, so that there are ties, repeats
/// and ways that nearly match.
fn cases() -> impl Strategy<Value = (Funnel, Vec<Row>)> {
    let rows = prop_oneof![Just(3i64), Just(12)]
        .prop_flat_map(|times| proptest::collection::vec((0..times, 0..6u32), 1..8));
    let funnel =
        (2..7usize, 0..14i64, proptest::option::of(0..8i64), 0..3i64, 0..4u8, 0..8i64, 0..24i64);
    // The steps that each kind of event matches; some kinds match two.
    let fits = proptest::collection::vec((0..6u32, 0..20u32), 6);
    (funnel, rows, fits).prop_map(
        |((steps, window_ms, step_window, grace_ms, order, from, settled_ms), rows, fits)| {
            let funnel = Funnel {
                steps,
                order: [Order::Ordered, Order::Ordered, Order::Strict, Order::Any]
                    [usize::from(order)],
                window_ms,
                step_windows_ms: step_window
                    .map(|window| vec![window; steps - 1])
                    .unwrap_or_default(),
                exclusions: if order == 1 { vec![0..1, 1..steps - 1] } else { Vec::new() },
                grace_ms,
                entries: from / 2..8 + from / 2,
                settled_ms,
                ..Funnel::default()
            };
            let kinds: Vec<u32> = fits
                .iter()
                .map(|(step, more)| match more {
                    0..2 => 1 << step | 1 << (more % steps as u32),
                    2 => 1 << STEPS_MAX,
                    3 => 1 << (STEPS_MAX + 1),
                    4..7 => 1 << step | 1 << (more % steps as u32) | 1 << (more - 4),
                    _ => 1 << step,
                })
                .map(|fits| fits & !(STEP_BITS & !((1 << steps) - 1)))
                .collect();
            let row = |(time_ms, kind): (i64, u32)| Row {
                person: 1,
                time_ms,
                fits: kinds[kind as usize],
                context: 0,
            };
            (funnel, of_all(&rows.into_iter().map(row).collect::<Vec<Row>>()).of(1))
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20_000))]

    #[test]
    fn one_pass_finds_what_trying_all_ways_finds((funnel, rows) in cases()) {
        let mut walker = Walker::new(&funnel);
        let found = walker.walk(&rows).map(|found| (found.reached, found.entry_ms, found.end));
        prop_assert_eq!(found, oracle::best(&funnel, &rows));
        if let Some((reached, entry_ms, _)) = found {
            prop_assert_eq!(walker.way().len(), reached);
            let way: Vec<usize> = walker.way().iter().map(|row| *row as usize).collect();
            prop_assert!(
                rows[way[0]].time_ms == entry_ms && oracle::is_way(&funnel, &rows, &way),
                "{:?}",
                way
            );
        }
    }
}

/// Counts as [`tally`] does, but only with the general algorithm. It disables the quick one by
/// setting a time limit between steps that nobody exceeds.
fn tally_slowly(people: &People, funnel: &Funnel) -> Option<hashbrown::HashMap<u32, Counts>> {
    let step_windows_ms = vec![i64::MAX; funnel.steps - 1];
    tally(people, &Funnel { step_windows_ms, ..funnel.clone() }, Touch::Entry, &|| false)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3_000))]

    #[test]
    fn the_quick_algorithm_finds_the_same_groups_and_times_as_the_general_one(
        events in proptest::collection::vec((0..150i64, 0..40u32, 0..3u32), 1..40),
        (steps, window_ms, grace_ms) in (2..6usize, 0..80i64, 0..3i64),
        (from_ms, settled_ms) in (0..60i64, 60..240i64),
    ) {
        let entries = from_ms..from_ms + 100;
        let funnel =
            Funnel { steps, window_ms, grace_ms, entries, settled_ms, ..Funnel::default() };
        let row = |(time_ms, kind, context): (i64, u32, u32)| {
            let fits = if kind == 0 { 0b11 } else { 1 << (kind % steps as u32) };
            Row { person: 1, time_ms, fits, context }
        };
        let people = of_all(&events.into_iter().map(row).collect::<Vec<Row>>());
        prop_assert_eq!(
            tally(&people, &funnel, Touch::Entry, &|| false), tally_slowly(&people, &funnel)
        );
    }
}
