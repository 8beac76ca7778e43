//! Counts how many people come back in the periods after their first one. People who started in the
//! same period form a cohort.

use crate::{People, Row, Stop, Tally};

/// The bits that mark a row as starting a cohort, and as a return.
pub const START: usize = 0;
pub const RETURN: usize = 1;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// Start of each period in order, and the end of the last one. There are more periods than
    /// cohorts, so that the last cohort has all of its periods.
    pub borders: Vec<i64>,
    pub cohorts: usize,
    /// Number of periods after the first one.
    pub periods: usize,
    /// If set, periods have this length in milliseconds, counted from each person's own start.
    /// Otherwise they are those of the calendar.
    pub own_clock_ms: Option<i64>,
    /// Whether people who start in several periods are in each of these cohorts. Otherwise they are
    /// in the first.
    pub is_every: bool,
    /// Whether only the first known start of a person counts. People who started before the first
    /// cohort are then in none.
    pub is_ever: bool,
    /// Whether people who come back in a later period count for the periods before it, too.
    pub is_or_later: bool,
}

struct ByCohort<'r> {
    retention: &'r Retention,
    all: Vec<Vec<u64>>,
    /// In which periods the current person came back.
    came: Vec<bool>,
}

impl Tally for ByCohort<'_> {
    fn add(&mut self, rows: &[Row]) {
        let Self { retention, all, came } = self;
        let mut last = None;
        let starts_max = if retention.is_ever { 1 } else { usize::MAX };
        for (at, start) in
            rows.iter().enumerate().filter(|(_, row)| row.has(START)).take(starts_max)
        {
            let Some(cohort) = retention
                .period_of(start.time_ms)
                .filter(|cohort| *cohort < retention.cohorts && Some(*cohort) != last)
            else {
                continue;
            };
            last = Some(cohort);
            came.fill(false);
            came[0] = true;
            // Other events of the same millisecond come after the start, and count as a return.
            for row in rows[at + 1..].iter().filter(|row| row.has(RETURN)) {
                let period = match retention.own_clock_ms {
                    Some(length_ms) => ((row.time_ms - start.time_ms) / length_ms) as usize,
                    // An event after the last border is later than all periods.
                    None => retention.period_of(row.time_ms).map_or(usize::MAX, |at| at - cohort),
                };
                came[retention.periods + 1] |= period == 0 || retention.is_or_later;
                let first = if retention.is_or_later { 1 } else { period.max(1) };
                (first..=period.min(retention.periods)).for_each(|period| came[period] = true);
            }
            all[cohort]
                .iter_mut()
                .zip(came.iter())
                .for_each(|(people, came)| *people += u64::from(*came));
            if !retention.is_every {
                break;
            }
        }
    }

    fn merge(&mut self, other: Self) {
        self.all
            .iter_mut()
            .flatten()
            .zip(other.all.into_iter().flatten())
            .for_each(|(own, theirs)| *own += theirs);
    }
}

impl Retention {
    /// Counts people by cohort and period. Period 0 holds the whole cohort. The last number of each
    /// cohort is how many people came back within the period in which they started. `None` if the
    /// query was cancelled.
    pub fn tally(&self, people: &People, should_stop: Stop<'_>) -> Option<Vec<Vec<u64>>> {
        let none = || ByCohort {
            retention: self,
            all: vec![vec![0; self.periods + 2]; self.cohorts],
            came: vec![false; self.periods + 2],
        };
        Some(people.count(none, should_stop)?.all)
    }

    fn period_of(&self, time_ms: i64) -> Option<usize> {
        let period = self.borders.partition_point(|border| *border <= time_ms).checked_sub(1)?;
        (period + 1 < self.borders.len()).then_some(period)
    }

    /// Whether a period is over for everybody of a cohort.
    pub fn is_over(&self, cohort: usize, period: usize, now_ms: i64) -> bool {
        let end_ms = match self.own_clock_ms {
            Some(length_ms) => {
                self.borders.get(cohort + 1).map(|end_ms| end_ms + length_ms * (period as i64 + 1))
            }
            None => self.borders.get(cohort + period + 1).copied(),
        };
        end_ms.is_some_and(|end_ms| end_ms <= now_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Source;

    /// Computes retention for people described as text: `s` is a start, `r` is a return, and
    /// numbers are hours. A period is 10 hours.
    fn tally(people: &[&str], change: impl FnOnce(&mut Retention)) -> Vec<Vec<u64>> {
        let row = |person: usize, event: &str| {
            let (kind, hour) = event.split_at(1);
            let fits = if kind == "s" { 1 << START } else { 1 << RETURN };
            Row {
                person: person as u64 + 1,
                time_ms: hour.parse().expect("an hour"),
                fits,
                context: 0,
            }
        };
        let rows = people
            .iter()
            .enumerate()
            .flat_map(|(person, text)| text.split(' ').map(move |event| row(person, event)));
        let mut retention = Retention {
            borders: vec![0, 10, 20, 30, 40],
            cohorts: 2,
            periods: 2,
            ..Retention::default()
        };
        change(&mut retention);
        let rows: Vec<Row> = rows.collect();
        let people = People::new(vec![Source::of(&rows, [])], i64::MIN, i64::MAX);
        retention.tally(&people, &|| false).expect("somebody waits")
    }

    #[test]
    fn people_come_back_by_the_calendar_or_by_their_own_clock() {
        let people = ["s1 r2 r12", "s9 r11", "s8 r25", "s15 r5", "s1 s11 r21", "s25 r26"];
        assert_eq!(tally(&people, |_| {}), [[4, 2, 2, 1], [1, 0, 0, 0]]);
        assert_eq!(
            tally(&people, |retention| retention.is_or_later = true),
            [[4, 4, 2, 4], [1, 0, 0, 0]]
        );
        assert_eq!(
            tally(&people, |retention| retention.is_every = true),
            [[4, 2, 2, 1], [2, 1, 0, 0]]
        );
        assert_eq!(
            tally(&people, |retention| retention.own_clock_ms = Some(10)),
            [[4, 2, 1, 2], [1, 0, 0, 0]]
        );
        // The first cohort begins at 10: people who started earlier are in no cohort.
        let later = |retention: &mut Retention| {
            (retention.borders, retention.is_ever) = (vec![10, 20, 30, 40, 50], true)
        };
        assert_eq!(tally(&people, later), [[1, 0, 0, 0], [1, 0, 0, 1]]);
    }

    #[test]
    fn another_event_at_the_time_of_the_start_is_a_return() {
        assert_eq!(tally(&["r1 s1", "s1", "r0 s1"], |_| {})[0], [3, 0, 0, 1]);
    }

    #[test]
    fn a_period_is_over_when_it_is_for_the_last_of_the_cohort() {
        let mut retention = Retention {
            borders: vec![0, 10, 20, 30],
            cohorts: 2,
            periods: 1,
            ..Retention::default()
        };
        assert!(
            retention.is_over(0, 1, 20)
                && !retention.is_over(0, 1, 19)
                && !retention.is_over(1, 2, 99)
        );
        retention.own_clock_ms = Some(10);
        assert!(retention.is_over(0, 1, 30) && !retention.is_over(0, 1, 29));
    }
}
