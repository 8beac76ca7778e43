//! Counts distinct people by group and time step.

use std::ops::Range;

use hashbrown::HashMap;

use crate::{People, Row, Stop, Tally};

/// The cells in which people are counted. A person counts once in each cell in which they have an
/// event.
#[derive(Clone, Copy, Debug)]
pub struct Places<'q> {
    /// Time slices, UTC milliseconds, sorted and disjoint, each with the number of its step.
    pub times: &'q [(Range<i64>, u32)],
    /// The output group for each [`Row::context`].
    pub lines: &'q [u32],
}

struct ByPlace<'q> {
    places: Places<'q>,
    /// The (group, step) pairs in which the current person appears.
    own: Vec<(u32, u32)>,
    all: HashMap<(u32, u32), u64>,
}

impl Tally for ByPlace<'_> {
    fn add(&mut self, rows: &[Row]) {
        let Self { places: Places { times, lines }, own, all } = self;
        let mut at = 0;
        own.clear();
        for row in rows {
            at += times[at..].partition_point(|(time, _)| time.end <= row.time_ms);
            let Some((time, step)) = times.get(at) else { break };
            let place = (lines.get(row.context as usize).copied().unwrap_or_default(), *step);
            if time.contains(&row.time_ms) && own.last() != Some(&place) {
                own.push(place);
            }
        }
        own.sort_unstable();
        own.dedup();
        own.iter().for_each(|place| *all.entry(*place).or_insert(0) += 1);
    }

    fn merge(&mut self, other: Self) {
        other
            .all
            .into_iter()
            .for_each(|(place, people)| *self.all.entry(place).or_insert(0) += people);
    }
}

impl Places<'_> {
    /// People by group and step. `None` if the query was cancelled.
    pub fn tally(self, people: &People, should_stop: Stop<'_>) -> Option<HashMap<(u32, u32), u64>> {
        Some(
            people
                .count(
                    || ByPlace { places: self, own: Vec::new(), all: HashMap::new() },
                    should_stop,
                )?
                .all,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Link, Source};

    #[test]
    fn each_person_counts_once_in_a_place_whatever_he_was_called() {
        let row = |person, time_ms, context| Row { person, time_ms, fits: 1, context };
        // 9 is a device of person 1. The times from 20 to 30 are outside the query.
        let rows = [
            row(1, 5, 1),
            row(9, 3, 1),
            row(9, 12, 2),
            row(1, 14, 1),
            row(2, 14, 1),
            row(2, 19, 1),
            row(2, 25, 1),
            row(3, 31, 0),
        ];
        let people =
            People::new(vec![Source::of(&rows, [Link { id: 9, user: 1, time_ms: 5 }])], 0, 99);
        let times = [(0..10, 0), (10..20, 1), (30..40, 1)];
        let tally = |lines: &[u32]| {
            let places =
                Places { times: &times, lines }.tally(&people, &|| false).expect("somebody waits");
            let mut places: Vec<((u32, u32), u64)> = places.into_iter().collect();
            places.sort_unstable();
            places
        };
        assert_eq!(tally(&[0, 1, 2]), [((0, 1), 1), ((1, 0), 1), ((1, 1), 2), ((2, 1), 1)]);
        assert_eq!(tally(&[]), [((0, 0), 1), ((0, 1), 3)]);
    }
}
