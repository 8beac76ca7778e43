//! Counts people by their path: the sequence of things that they did from a start event on,
//! or before it.

use std::ops::Range;

use hashbrown::HashMap;

use crate::{People, Row, Stop, Tally};

/// The bits that mark the rows with which a path may begin, and end.
pub const START: usize = 0;
pub const END: usize = 1;

/// Where a path leads from its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Forward,
    /// Forward as far as an [`END`]. People who do not get there have no path.
    ToEnd,
    Backward,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Paths {
    pub direction: Direction,
    /// Maximum number of actions in a path.
    pub depth: usize,
    /// A longer pause ends a path.
    pub gap_ms: i64,
    /// The time in which a path has to start.
    pub range: Range<i64>,
}

struct ByPath<'q> {
    paths: &'q Paths,
    path: Vec<u32>,
    all: HashMap<Vec<u32>, u64>,
}

impl ByPath<'_> {
    /// Counts a person. The path is empty if none of the rows is an action.
    fn follow<'r>(&mut self, rows: impl IntoIterator<Item = &'r Row>) {
        self.path.clear();
        for row in rows.into_iter().filter(|row| row.context != 0) {
            if self.path.len() == self.paths.depth {
                break;
            }
            if self.path.last() != Some(&row.context) {
                self.path.push(row.context);
            }
        }
        *self.all.entry_ref(&self.path[..]).or_insert(0) += 1;
    }
}

impl Tally for ByPath<'_> {
    fn add(&mut self, rows: &[Row]) {
        let Paths { direction, gap_ms, range, .. } = self.paths;
        let is_start = |row: &Row| row.has(START) && range.contains(&row.time_ms);
        for visit in rows.chunk_by(|a, b| b.time_ms - a.time_ms <= *gap_ms) {
            let Some(at) = visit.iter().position(is_start) else { continue };
            let (start, later) = (&visit[at], &visit[at + 1..]);
            match direction {
                Direction::Forward => return self.follow(&visit[at..]),
                Direction::ToEnd => {
                    if let Some(end) = later.iter().position(|row| row.has(END)) {
                        return self.follow(&visit[at..=at + 1 + end]);
                    }
                }
                Direction::Backward => {
                    // Events at the time of the start belong to its path, in either direction.
                    let same = &later[..later.partition_point(|row| row.time_ms == start.time_ms)];
                    let earlier = visit[..at].iter().chain(same).rev();
                    return self.follow(std::iter::once(start).chain(earlier));
                }
            }
        }
    }

    fn merge(&mut self, other: Self) {
        other
            .all
            .into_iter()
            .for_each(|(path, people)| *self.all.entry(path).or_insert(0) += people);
    }
}

impl Paths {
    /// Counts people by path, from the first start of each that leads to one. Consecutive repeats
    /// of an action count as one. `None` if the query was cancelled.
    pub fn tally(&self, people: &People, should_stop: Stop<'_>) -> Option<HashMap<Vec<u32>, u64>> {
        let none = || ByPath { paths: self, path: Vec::new(), all: HashMap::new() };
        Some(people.count(none, should_stop)?.all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Source;

    /// Counts the paths of people described as text. Letters are events and numbers their times.
    /// `A` and `S` are starts, `E` is the end, and `S` is no action.
    fn tally(direction: Direction, people: &[&str]) -> Vec<(String, u64)> {
        let row = |person: u64, event: &str| {
            let kind = event.as_bytes()[0];
            Row {
                person,
                time_ms: event[1..].parse().expect("a time"),
                fits: u32::from(b"AS".contains(&kind)) << START | u32::from(kind == b'E') << END,
                context: if kind == b'S' { 0 } else { kind.into() },
            }
        };
        let rows: Vec<Row> = (1..)
            .zip(people)
            .flat_map(|(person, text)| text.split(' ').map(move |event| row(person, event)))
            .collect();
        let people = People::new(vec![Source::of(&rows, [])], 0, 100);
        let paths = Paths { direction, depth: 3, gap_ms: 10, range: 0..100 };
        let found = paths.tally(&people, &|| false).expect("somebody waits");
        let text = |path: Vec<u32>| path.into_iter().filter_map(char::from_u32).collect();
        let mut found: Vec<_> =
            found.into_iter().map(|(path, count)| (text(path), count)).collect();
        found.sort();
        found
    }

    fn counted<const N: usize>(paths: [(&str, u64); N]) -> [(String, u64); N] {
        paths.map(|(path, people)| (path.to_owned(), people))
    }

    #[test]
    fn a_path_has_no_repeats_and_ends_with_a_pause() {
        let people = ["B0 A1 A2 C3 C4 B5 D6", "A1 C9", "A1 C2 B30", "C1"];
        assert_eq!(tally(Direction::Forward, &people), counted([("AC", 2), ("ACB", 1)]));
    }

    #[test]
    fn somebody_who_starts_and_does_nothing_else_counts_too() {
        assert_eq!(tally(Direction::Forward, &["S1", "S1 B2"]), counted([("", 1), ("B", 1)]));
    }

    #[test]
    fn a_path_may_lead_backward_or_to_an_end() {
        let people = ["D1 C2 B3 B4 A5 D6", "C1 B20 A25", "A1 B1 C2", "B1"];
        assert_eq!(tally(Direction::Backward, &people), counted([("AB", 2), ("ABC", 1)]));
        let people = ["A1 E2 C3", "A1 C2 A30 B31 E32", "A1 B2 C3 D4 E5", "E1 A2", "A1 E30"];
        assert_eq!(tally(Direction::ToEnd, &people), counted([("ABC", 1), ("ABE", 1), ("AE", 1)]));
    }
}
