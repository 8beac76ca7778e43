//! Local time in a few zones, from their published rules for 2019-2029. The steps of an answer are
//! found by walking through the minutes.

use super::ask::Width;

pub const MINUTE: i64 = 60_000;
pub const HOUR: i64 = 60 * MINUTE;
pub const DAY: i64 = 24 * HOUR;

/// Days since 1970-01-01, from the lengths of the years and months before.
pub fn days(year: i64, month: i64, day: i64) -> i64 {
    let is_leap = |y: i64| (y % 4 == 0 && y % 100 != 0) || y % 400 == 0;
    let leap_years_through = |y: i64| y / 4 - y / 100 + y / 400;
    let years = 365 * (year - 1970) + leap_years_through(year - 1) - leap_years_through(1969);
    let lengths = [31, if is_leap(year) { 29 } else { 28 }, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
    years + lengths[..month as usize - 1].iter().sum::<i64>() + day - 1
}

/// 0 is Sunday; 1970-01-01 was a Thursday.
fn weekday(day: i64) -> i64 {
    (day + 4).rem_euclid(7)
}

fn first(weekday_wanted: i64, from: i64) -> i64 {
    (from..from + 7).find(|d| weekday(*d) == weekday_wanted).expect("a week has it")
}

fn last(weekday_wanted: i64, until: i64) -> i64 {
    (until - 6..=until).find(|d| weekday(*d) == weekday_wanted).expect("a week has it")
}

/// `YYYY-MM-DD` of a day since 1970.
pub fn date_text(day: i64) -> String {
    // Start with an estimate that is never too late, because no year has more than 366 days.
    let (mut year, mut month) = (1970 + day / 366, 1);
    while days(year + 1, 1, 1) <= day {
        year += 1;
    }
    while month < 12 && days(year, month + 1, 1) <= day {
        month += 1;
    }
    format!("{year:04}-{month:02}-{:02}", day - days(year, month, 1) + 1)
}

#[derive(Clone, Debug)]
pub struct Zone {
    pub name: &'static str,
    /// Offsets from UTC in milliseconds with the time from which each applies; the first applies to
    /// all earlier times.
    changes: Vec<(i64, i64)>,
    /// The first day of a week; 0 is Sunday.
    pub week_start: i64,
}

impl Zone {
    fn new(
        name: &'static str,
        standard: i64,
        summer: i64,
        begin_and_end: impl Fn(i64) -> [i64; 2],
    ) -> Self {
        let mut changes = Vec::new();
        for year in 2019..2030 {
            let [begin, end] = begin_and_end(year);
            changes.extend([(begin, summer), (end, standard)]);
        }
        changes.sort_unstable();
        let before = if changes[0].1 == summer { standard } else { summer };
        changes.insert(0, (i64::MIN, before));
        Self { name, changes, week_start: 1 }
    }

    pub fn all() -> Vec<Self> {
        let fixed = |name, offset| Self { name, changes: vec![(i64::MIN, offset)], week_start: 1 };
        vec![
            fixed("UTC", 0),
            fixed("Asia/Kathmandu", 5 * HOUR + 45 * MINUTE),
            // Changes on the last Sundays of March and October at 01:00 UTC.
            Self::new("Europe/Berlin", HOUR, 2 * HOUR, |y| {
                [last(0, days(y, 3, 31)) * DAY + HOUR, last(0, days(y, 10, 31)) * DAY + HOUR]
            }),
            // Changes on the second Sunday of March and the first of November at 02:00 local time.
            Self::new("America/New_York", -5 * HOUR, -4 * HOUR, |y| {
                [
                    first(0, days(y, 3, 8)) * DAY + 7 * HOUR,
                    first(0, days(y, 11, 1)) * DAY + 6 * HOUR,
                ]
            }),
            // Changes on the first Sundays of October and April at 02:00 local time, by half an
            // hour.
            Self::new("Australia/Lord_Howe", 10 * HOUR + 30 * MINUTE, 11 * HOUR, |y| {
                [
                    first(0, days(y, 10, 1)) * DAY - 8 * HOUR - 30 * MINUTE,
                    first(0, days(y, 4, 1)) * DAY - 9 * HOUR,
                ]
            }),
            // The clocks change at local midnight, so one day begins at 01:00. They change on the
            // first Sundays on or after September 2 and April 2 (24:00 on Saturday).
            Self::new("America/Santiago", -4 * HOUR, -3 * HOUR, |y| {
                let begin = if y == 2022 { days(y, 9, 11) } else { first(0, days(y, 9, 2)) };
                [begin * DAY + 4 * HOUR, first(0, days(y, 4, 2)) * DAY + 3 * HOUR]
            }),
        ]
    }

    pub fn offset(&self, at: i64) -> i64 {
        let i = self.changes.partition_point(|(from, _)| *from <= at);
        self.changes[i - 1].1
    }

    /// Converts a local time to an instant. If the time is ambiguous, the earlier instant is used.
    /// A time skipped by a clock change is moved forward by the length of the gap.
    pub fn instant(&self, local: i64) -> i64 {
        let offsets = || self.changes.iter().map(|(_, offset)| *offset);
        let real = offsets().map(|o| local - o).filter(|at| at + self.offset(*at) == local).min();
        let skipped = || {
            let mut pairs = self.changes.windows(2).map(|w| (w[1].0, w[0].1, w[1].1));
            pairs
                .find(|(from, before, after)| (from + before..from + after).contains(&local))
                .map(|(_, before, _)| local - before)
        };
        real.or_else(skipped).expect("a local time is there once, twice or is skipped")
    }

    /// The same local time this many days earlier.
    pub fn days_before(&self, at: i64, days: i64) -> i64 {
        self.instant(at + self.offset(at) - days * DAY)
    }

    /// Months since year 0, for a day since 1970.
    pub fn month_of(&self, day: i64) -> i64 {
        let text = date_text(day);
        text[..4].parse::<i64>().expect("a year") * 12 + text[5..7].parse::<i64>().expect("a month")
            - 1
    }

    /// Returns the same local time this many months earlier, or the end of that month if it lacks
    /// the day. The flag is set if it lacks the day.
    pub fn months_before(&self, at: i64, months: i64) -> (i64, bool) {
        let local = at + self.offset(at);
        let day = local.div_euclid(DAY);
        let first = |month: i64| days(month.div_euclid(12), month.rem_euclid(12) + 1, 1);
        let month = self.month_of(day);
        let there = first(month - months) + day - first(month);
        if there >= first(month - months + 1) {
            return (self.instant(first(month - months + 1) * DAY), true);
        }
        (self.instant(there * DAY + local.rem_euclid(DAY)), false)
    }

    /// Starts of the steps that overlap `[from, to)`, aligned to local time; a change of the offset
    /// also starts a step.
    pub fn steps(&self, from: i64, to: i64, width: Width) -> Vec<i64> {
        if width > Width::Day {
            // List the days, then keep those that start a new week or month.
            let all = self.steps(from - 32 * DAY, to, Width::Day);
            let number = |start: i64| {
                let day = (start + self.offset(start)).div_euclid(DAY);
                if width == Width::Month {
                    self.month_of(day)
                } else {
                    (day + 4 - self.week_start).div_euclid(7)
                }
            };
            let starts: Vec<i64> = all
                .windows(2)
                .filter(|pair| number(pair[0]) != number(pair[1]))
                .map(|pair| pair[1])
                .collect();
            let first =
                starts.iter().rposition(|start| *start <= from).expect("one begins within 32 days");
            return starts[first..].to_vec();
        }
        let place = |at: i64| {
            let (offset, local) = (self.offset(at), at + self.offset(at));
            if width == Width::Day {
                (0, local.div_euclid(DAY))
            } else {
                (offset, local.div_euclid(width.ms()))
            }
        };
        // Every boundary is a multiple of this.
        let stride = width.ms().min(15 * MINUTE);
        let mut at = from.div_euclid(stride) * stride;
        while place(at - stride) == place(at) {
            at -= stride;
        }
        let mut starts = vec![at];
        let mut here = place(at);
        while at < to {
            let next = place(at);
            if next != here {
                starts.push(at);
                here = next;
            }
            at += stride;
        }
        starts
    }
}
