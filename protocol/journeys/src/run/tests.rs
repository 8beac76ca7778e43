use std::sync::Arc;

use super::*;

fn rows(run: &Run) -> Vec<(u64, bool, i64, u32)> {
    let mut rows = Vec::new();
    (0..PARTS).for_each(|part| {
        run.each(part, |person, is_unnamed, time, kind| {
            rows.push((person, is_unnamed, from_begin(time), kind))
        })
    });
    rows
}

#[test]
fn runs_that_are_joined_have_the_rows_of_all() {
    let day_ms = 86_400_000;
    let events: Vec<(u64, bool, i64, u32)> = (0..3_000u64)
        .map(|n| {
            (
                person_of(((n % 700 + 1) << 54) | (n % 700)),
                n % 3 == 0,
                (n as i64 * 7_919_001) % (90 * day_ms),
                (n % 300) as u32,
            )
        })
        .collect();
    let run = |events: &[(u64, bool, i64, u32)]| {
        let mut run = RunBuilder::default();
        events.iter().for_each(|(person, is_unnamed, time_ms, kind)| {
            run.push(*person, *is_unnamed, *time_ms, *kind)
        });
        run.link(5, 9, events[0].2);
        Arc::new(run.build())
    };
    let mut sorted = events.clone();
    sorted.sort_unstable();
    let whole = run(&events);
    assert_eq!(rows(&whole), sorted);
    let joined = Run::join(&[run(&events[..17]), run(&events[17..2_000]), run(&events[2_000..])]);
    assert_eq!(rows(&joined), sorted);
    assert_eq!(
        joined.links(0, 0, u64::MAX).collect::<Vec<_>>(),
        [Link { id: 5, user: 9, time_ms: 0 }]
    );
    // Nine bits for the kind, 33 for the time and one that marks a new person make six bytes.
    assert_eq!((whole.row_bytes(), rows(&RunBuilder::default().build())), (6, Vec::new()));
}

#[test]
fn times_that_are_centuries_apart_stay_in_order() {
    let mut run = RunBuilder::default();
    let (first_ms, now_ms) = (-62_135_596_800_000, 1_767_225_600_000);
    for (time_ms, kind) in [(now_ms, 3), (first_ms, 1), (now_ms - 1, (1 << 18) - 1)] {
        run.push(8, false, time_ms, kind);
    }
    let rows = rows(&run.build());
    assert_eq!((rows[1], rows[2]), ((8, false, now_ms - 1, (1 << 18) - 1), (8, false, now_ms, 3)));
    assert!(rows[0].2 < now_ms - 86_400_000 * 365 * 1_000 && rows[0].3 == 1);
}
