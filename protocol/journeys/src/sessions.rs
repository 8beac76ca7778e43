//! Splits the events of each person into visits (sessions), and counts them. A visit is a series of
//! events without a long pause between them.
//!
//! Only a pause ends a visit, neither midnight nor a login. A late event may join two visits.

use std::ops::Range;

use hashbrown::HashMap;

use crate::median::median;
use crate::{People, Row, Stop, Tally};

/// Longer visits are reported separately: they are machines, or pages that are never closed.
const LONG_MS: i64 = 24 * 3_600_000;
/// Visits that are longer than this, or have more than one event, count as engaged.
const ENGAGED_MS: i64 = 10_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Visits {
    pub sessions: u64,
    pub people: u64,
    pub events: u64,
    /// Visits with a single event.
    pub bounced: u64,
    pub engaged: u64,
    pub long: u64,
    lasted_ms: Vec<i64>,
    /// The sequence number, from 1, of the person who was last counted in `people`.
    last: usize,
}

impl Visits {
    fn add(&mut self, visit: &[Row]) {
        let lasted_ms = visit[visit.len() - 1].time_ms - visit[0].time_ms;
        self.sessions += 1;
        self.events += visit.len() as u64;
        self.bounced += u64::from(visit.len() == 1);
        self.engaged += u64::from(visit.len() > 1 || lasted_ms > ENGAGED_MS);
        self.long += u64::from(lasted_ms > LONG_MS);
        self.lasted_ms.push(lasted_ms);
    }

    /// Adds the visits of other people.
    fn merge(&mut self, other: Self) {
        self.sessions += other.sessions;
        self.people += other.people;
        self.events += other.events;
        self.bounced += other.bounced;
        self.engaged += other.engaged;
        self.long += other.long;
        self.lasted_ms.extend(other.lasted_ms);
    }

    /// Median duration, in milliseconds.
    pub fn median_ms(&mut self) -> Option<i64> {
        median(&mut self.lasted_ms)
    }
}

struct ByPlace<'q> {
    gap_ms: i64,
    range: &'q Range<i64>,
    starts: &'q [i64],
    line_of: &'q (dyn Fn(u32) -> u32 + Sync),
    /// Number of people so far.
    people: usize,
    all: HashMap<(u32, u32), Visits>,
}

impl Tally for ByPlace<'_> {
    fn add(&mut self, rows: &[Row]) {
        self.people += 1;
        let visits = rows.chunk_by(|a, b| b.time_ms - a.time_ms <= self.gap_ms);
        let is_asked = |visit: &&[Row]| {
            self.range.contains(&visit[0].time_ms) && visit.iter().any(|row| row.fits != 0)
        };
        for visit in visits.filter(is_asked) {
            let step =
                self.starts.partition_point(|start| *start <= visit[0].time_ms).saturating_sub(1);
            let of_place =
                self.all.entry(((self.line_of)(visit[0].context), step as u32)).or_default();
            of_place.add(visit);
            if of_place.last != self.people {
                of_place.last = self.people;
                of_place.people += 1;
            }
        }
    }

    fn merge(&mut self, other: Self) {
        other
            .all
            .into_iter()
            .for_each(|(place, visits)| self.all.entry(place).or_default().merge(visits));
    }
}

/// Counts visits that began within `range` and have a row that [fits](Row::fits), by the time step
/// in which they began and the line of their first event. `line_of` maps groups to lines: people
/// count once in each line. `starts` has the start of each step, and is empty if there is only one.
/// `None` if the query was cancelled.
pub fn visits(
    people: &People,
    gap_ms: i64,
    range: &Range<i64>,
    starts: &[i64],
    line_of: &(dyn Fn(u32) -> u32 + Sync),
    should_stop: Stop<'_>,
) -> Option<HashMap<(u32, u32), Visits>> {
    let counted = people.count(
        || ByPlace { gap_ms, range, starts, line_of, people: 0, all: HashMap::new() },
        should_stop,
    )?;
    Some(counted.all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Source;

    #[test]
    fn a_pause_ends_a_visit_and_a_late_event_joins_two() {
        const MINUTE: i64 = 60_000;
        let of = |minutes: &[i64]| {
            let rows: Vec<Row> = minutes
                .iter()
                .map(|minute| Row { person: 1, time_ms: minute * MINUTE, fits: 1, context: 0 })
                .collect();
            let people = People::new(vec![Source::of(&rows, [])], i64::MIN, i64::MAX);
            visits(&people, 30 * MINUTE, &(0..1_000 * MINUTE), &[], &|group| group, &|| false)
                .expect("somebody waits")
                .remove(&(0, 0))
                .expect("visits")
        };
        let mut two = of(&[0, 30, 61, 70]);
        assert_eq!(
            (two.sessions, two.people, two.events, two.bounced, two.median_ms()),
            (2, 1, 4, 0, Some((9 + 30) * MINUTE / 2))
        );
        assert_eq!(of(&[0, 30, 61, 70, 45]).sessions, 1, "it came late, and in between");
        let lone = of(&[-40, -5, 100, 200]);
        assert_eq!(
            (lone.sessions, lone.bounced, lone.engaged),
            (2, 2, 0),
            "what began before the range is of another one"
        );
    }

    #[test]
    fn somebody_with_visits_of_several_groups_counts_once_in_their_line() {
        let rows: Vec<Row> = (1..=3)
            .map(|group| Row {
                person: 1,
                time_ms: i64::from(group) * 100,
                fits: 1,
                context: group,
            })
            .collect();
        let people = People::new(vec![Source::of(&rows, [])], i64::MIN, i64::MAX);
        let found = visits(&people, 10, &(0..1_000), &[], &|group| group.min(2), &|| false)
            .expect("somebody waits");
        let of = |line| found.get(&(line, 0)).map(|visits| (visits.sessions, visits.people));
        assert_eq!([of(1), of(2), of(3)], [Some((1, 1)), Some((2, 1)), None]);
    }
}
