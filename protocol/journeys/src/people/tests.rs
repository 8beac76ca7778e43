use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

/// Collects each person's rows.
#[derive(Default)]
struct All(BTreeMap<u64, Vec<Row>>);

impl Tally for All {
    fn add(&mut self, rows: &[Row]) {
        assert!(self.0.insert(rows[0].person, rows.to_vec()).is_none(), "everybody comes once");
    }

    fn merge(&mut self, other: Self) {
        for (person, rows) in other.0 {
            assert!(self.0.insert(person, rows).is_none(), "and on one core");
        }
    }
}

fn all(people: &People) -> BTreeMap<u64, Vec<Row>> {
    people.count(All::default, &|| false).expect("somebody waits").0
}

/// Spreads the numbers of people, so that every part has somebody.
const fn spread(person: u64) -> u64 {
    person.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16
}

#[test]
fn what_somebody_did_before_he_had_a_name_is_his_and_the_first_name_counts() {
    let row = |person, time_ms| Row { person, time_ms, fits: 1, context: 0 };
    let links = [
        Link { id: 7, user: 2, time_ms: 50 },
        Link { id: 7, user: 1, time_ms: 20 },
        Link { id: 8, user: 2, time_ms: 9 },
    ];
    let people = People::new(
        vec![Source::of(&[row(1, 30), row(7, 10), row(2, 60), row(7, 55), row(9, 1)], links)],
        0,
        100,
    );
    let told: Vec<Vec<i64>> = all(&people)
        .into_values()
        .map(|rows| rows.iter().map(|row| row.time_ms).collect())
        .collect();
    assert_eq!(told, [vec![10, 30, 55], vec![60], vec![1]]);
    assert_eq!(
        (people.linked(), people.of(1).len(), people.of(5).len(), people.rows(), people.cut()),
        (1, 3, 0, 5, 0)
    );
}

#[test]
fn an_id_with_endless_rows_is_cut_and_told_of() {
    let rows: Vec<Row> = (0..PERSON_ROWS_MAX as i64 + 5)
        .map(|time_ms| Row { person: 3, time_ms, fits: 1, context: 0 })
        .collect();
    let people = People::new(vec![Source::of(&rows, [])], 0, i64::MAX);
    assert_eq!((all(&people)[&3].len(), people.cut()), (PERSON_ROWS_MAX, 1));
}

#[test]
fn nobody_is_followed_without_an_id_and_counted_where_it_matters() {
    let row = |person, fits| Row { person, time_ms: 5, fits, context: 1 };
    let people = People::new(vec![Source::of(&[row(0, 1), row(0, 0), row(4, 1)], [])], 0, 9);
    assert_eq!((all(&people).len(), people.nameless()), (1, 1));
}

#[test]
fn an_estimate_sees_its_share_of_people_with_all_that_they_did() {
    let rows: Vec<Row> = (0..40_000)
        .map(|n| Row { person: spread(n / 2 + 1), time_ms: n as i64, fits: 1, context: 0 })
        .collect();
    let people = People::new(vec![Source::of(&rows, [])], 0, i64::MAX).one_of(32);
    let seen = all(&people);
    assert!(
        (450..800).contains(&seen.len()) && seen.values().all(|rows| rows.len() == 2),
        "{}",
        seen.len()
    );
}

#[test]
fn only_rows_and_links_within_the_scope_of_their_run_count() {
    let [ada, phone, bob, tablet] = [1, 2, 3, 4].map(spread);
    let row = |person, time_ms| Row { person, time_ms, fits: 1, context: 0 };
    let link = |id, user, time_ms| Link { id, user, time_ms };
    let rows = [row(ada, 9), row(ada, 10), row(ada, 20), row(ada, 21), row(bob, 15), row(phone, 9)];
    let scoped = Source::of(&rows, [link(phone, ada, 12), link(tablet, ada, 21)]);
    let whole = Source::of(&[row(phone, 1), row(tablet, 2)], []);
    let told = |scope: &Scope, large_rows| -> [Vec<i64>; 4] {
        let sources = vec![Source { scope: scope.clone(), ..scoped.clone() }, whole.clone()];
        let people = People::reading(sources, Vec::new(), (0, 100), large_rows);
        [ada, phone, bob, tablet].map(|one| people.of(one).iter().map(|row| row.time_ms).collect())
    };
    let by_time = Scope { from_ms: 10, to_ms: 20, parts: None };
    let parts = (0..PARTS).map(|part| ![phone, bob].map(part_of).contains(&part)).collect();
    let by_part = Scope { parts: Some(parts), ..Scope::default() };
    let nothing = Scope { from_ms: 20, to_ms: 10, parts: None };
    for large_rows in [0, usize::MAX] {
        assert_eq!(told(&by_time, large_rows), [vec![1, 10, 20], vec![], vec![15], vec![2]]);
        assert_eq!(told(&by_part, large_rows), [vec![2, 9, 10, 20, 21], vec![1], vec![], vec![]]);
        assert_eq!(told(&nothing, large_rows), [vec![], vec![1], vec![], vec![2]]);
    }
}

/// Some runs with rows of a few people at a few moments, links, and a time range in which all links
/// were made.
fn worlds() -> impl Strategy<Value = (Vec<Vec<Row>>, Vec<Link>, i64, i64)> {
    let row = (0..12u64, -40..40i64, 0..4u32, 0..3u32);
    let runs = proptest::collection::vec(proptest::collection::vec(row, 1..12), 1..5);
    let links = proptest::collection::vec((6..12u64, 1..6u64, 0..60i64), 0..6);
    (runs, links, -45..10i64, 0..60i64).prop_map(|(runs, links, from_ms, length_ms)| {
        let row = |(person, time_ms, fits, context)| Row {
            person: if person == 0 { 0 } else { spread(person) },
            time_ms,
            fits,
            context,
        };
        let runs = runs.into_iter().map(|rows| rows.into_iter().map(row).collect()).collect();
        let link = |(id, user, after_ms)| Link {
            id: spread(id),
            user: spread(user),
            time_ms: from_ms + after_ms % (length_ms + 1),
        };
        (runs, links.into_iter().map(link).collect(), from_ms, from_ms + length_ms)
    })
}

proptest! {
    #[test]
    fn runs_hold_what_was_put_into_them_however_they_are_cut((runs, links, from_ms, to_ms) in worlds()) {
        // Each person's rows, computed naively.
        let is_between = |time_ms: i64| (from_ms..=to_ms).contains(&time_ms);
        let users = users_of(links.iter().copied());
        let mut expected: BTreeMap<u64, Vec<Row>> = BTreeMap::new();
        for row in runs.iter().flatten().filter(|row| row.person != 0 && is_between(row.time_ms)) {
            let person = users.get(&row.person).map_or(row.person, |(_, user)| *user);
            expected.entry(person).or_default().push(Row { person, ..*row });
        }
        expected.values_mut()
            .for_each(
                |rows| rows.sort_by_key(
                    |row| (row.time_ms, row.fits.trailing_zeros(), row.fits, row.context)
                )
            );

        let sources = || -> Vec<Source> {
            let of_run = |(at, rows): (usize, &Vec<Row>)| Source::of(
                rows, links.iter().copied().skip(at).step_by(runs.len())
            );
            runs.iter().enumerate().map(of_run).collect()
        };
        for large_rows in [0, 5, usize::MAX] {
            prop_assert_eq!(
                &all(&People::reading(sources(), Vec::new(), (from_ms, to_ms), large_rows)),
                &expected
            );
        }

        // Sources are encoded and decoded again, as when they are sent between nodes.
        let sent = |source: Source| {
            let mut bytes = Vec::new();
            source.run.write(&mut bytes);
            let run = Run::read(&mut &bytes[..]).expect("own encoding");
            assert_eq!(&run, &*source.run);
            assert!(
                (0..bytes.len()).step_by(97).all(|cut| Run::read(&mut &bytes[..cut]).is_none())
            );
            Source { run: Arc::new(run), ..source }
        };
        prop_assert_eq!(
            &all(&People::new(sources().into_iter().map(sent).collect(), from_ms, to_ms)), &expected
        );
    }
}
