//! Counts people by their path: the sequence of things that they did from a start event on.

use std::ops::Range;

use hashbrown::HashMap;

use crate::{People, Row, Stop, Tally};

/// The bit that marks the rows with which a path may begin.
pub const START: usize = 0;

struct ByPath<'q> {
    depth: usize,
    gap_ms: i64,
    range: &'q Range<i64>,
    path: Vec<u32>,
    all: HashMap<Vec<u32>, u64>,
}

impl Tally for ByPath<'_> {
    fn add(&mut self, rows: &[Row]) {
        let Some(start) =
            rows.iter().position(|row| row.has(START) && self.range.contains(&row.time_ms))
        else {
            return;
        };
        self.path.clear();
        let mut last_ms = rows[start].time_ms;
        for row in &rows[start..] {
            if self.path.len() == self.depth || row.time_ms - last_ms > self.gap_ms {
                break;
            }
            last_ms = row.time_ms;
            if row.context != 0 && self.path.last() != Some(&row.context) {
                self.path.push(row.context);
            }
        }
        if !self.path.is_empty() {
            *self.all.entry_ref(&self.path[..]).or_insert(0) += 1;
        }
    }

    fn merge(&mut self, other: Self) {
        other
            .all
            .into_iter()
            .for_each(|(path, people)| *self.all.entry(path).or_insert(0) += people);
    }
}

/// Counts people by path. A path consists of a person's first `depth` actions from their first
/// start event on, each within `gap_ms` of the one before. Consecutive repeats of an action count
/// as one. `None` if the query was cancelled.
pub fn paths(
    people: &People,
    depth: usize,
    gap_ms: i64,
    range: &Range<i64>,
    should_stop: Stop<'_>,
) -> Option<HashMap<Vec<u32>, u64>> {
    let none =
        || ByPath { depth, gap_ms, range, path: Vec::with_capacity(depth), all: HashMap::new() };
    Some(people.count(none, should_stop)?.all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Source;

    #[test]
    fn a_path_has_no_repeats_and_ends_with_a_pause() {
        // Letters are actions, and paths begin with `A`.
        let people = [(1, "B0 A1 A2 C3 C4 B5 D6"), (2, "A1 C9"), (3, "A1 C2 B30"), (4, "C1")];
        let row = |person: u64, event: &str| {
            let kind = u32::from(event.as_bytes()[0] - b'A') + 1;
            Row {
                person,
                time_ms: event[1..].parse().expect("a time"),
                fits: u32::from(kind == 1),
                context: kind,
            }
        };
        let rows: Vec<Row> = people
            .iter()
            .flat_map(|(person, text)| text.split(' ').map(|event| row(*person, event)))
            .collect();
        let people = People::new(vec![Source::of(&rows, [])], 0, 100);
        let found = paths(&people, 3, 10, &(0..100), &|| false).expect("somebody waits");
        let expected: HashMap<Vec<u32>, u64> =
            [(vec![1, 3, 2], 1), (vec![1, 3], 2)].into_iter().collect();
        assert_eq!(found, expected);
    }
}
