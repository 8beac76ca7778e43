//! Calendar units in a time zone, and ranges such as `last_week`.

use std::fmt;

use jiff::civil::{Date, Weekday};
use jiff::{Span, Timestamp};

use crate::error::{ErrorCode, Problem};
use crate::query::request::{Compare, StepWidth, TimeRange, Zone};

/// Names of the weekdays, as in `week_start`.
pub const WEEKDAYS: [(&str, Weekday); 7] = [
    ("monday", Weekday::Monday),
    ("tuesday", Weekday::Tuesday),
    ("wednesday", Weekday::Wednesday),
    ("thursday", Weekday::Thursday),
    ("friday", Weekday::Friday),
    ("saturday", Weekday::Saturday),
    ("sunday", Weekday::Sunday),
];

/// Names of ranges, to suggest one after a typo.
pub(crate) const NAMES: [&str; 11] = [
    "today",
    "yesterday",
    "this_week",
    "last_week",
    "this_month",
    "last_month",
    "this_quarter",
    "last_quarter",
    "this_year",
    "last_year",
    "last_7_full_days",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CalendarUnit {
    Day,
    Week,
    Month,
    Quarter,
    Year,
}

impl CalendarUnit {
    const ALL: [Self; 5] = [Self::Day, Self::Week, Self::Month, Self::Quarter, Self::Year];

    const fn as_str(self) -> &'static str {
        match self {
            Self::Day => "day",
            Self::Week => "week",
            Self::Month => "month",
            Self::Quarter => "quarter",
            Self::Year => "year",
        }
    }

    /// The first day of the unit that contains a date.
    ///
    /// # Errors
    /// The result is outside of the calendar.
    pub fn first_of(self, date: Date, week_start: Weekday) -> Result<Date, jiff::Error> {
        match self {
            Self::Day => Ok(date),
            Self::Week => date.checked_sub(Span::new().try_days(date.weekday().since(week_start))?),
            Self::Month => Ok(date.first_of_month()),
            Self::Quarter => Date::new(date.year(), (date.month() - 1) / 3 * 3 + 1, 1),
            Self::Year => Ok(date.first_of_year()),
        }
    }

    /// The same day `count` units later, or earlier if negative.
    ///
    /// # Errors
    /// The result is outside of the calendar.
    pub fn after(self, date: Date, count: i64) -> Result<Date, jiff::Error> {
        let span = match self {
            // A fast path for most steps.
            Self::Day if count == 1 => return date.tomorrow(),
            Self::Day => Span::new().try_days(count),
            Self::Week => Span::new().try_days(count.saturating_mul(7)),
            Self::Month => Span::new().try_months(count),
            Self::Quarter => Span::new().try_months(count.saturating_mul(3)),
            Self::Year => Span::new().try_months(count.saturating_mul(12)),
        };
        date.checked_add(span?)
    }
}

impl StepWidth {
    /// The calendar unit of the step. `None` for shorter steps, which follow the clock.
    pub const fn unit(self) -> Option<CalendarUnit> {
        match self {
            Self::Minute | Self::FiveMinutes | Self::QuarterHour | Self::Hour => None,
            Self::Day => Some(CalendarUnit::Day),
            Self::Week => Some(CalendarUnit::Week),
            Self::Month => Some(CalendarUnit::Month),
        }
    }
}

/// A number of whole calendar units, either including the current one or ending before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CalendarRange {
    unit: CalendarUnit,
    count: u16,
    is_running: bool,
}

impl CalendarRange {
    /// Parses a range. `None` for anything else. The words may be joined in different ways:
    /// `last week`, `last-week`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let text = text.to_ascii_lowercase().replace([' ', '-'], "_");
        let one = |unit, is_running| Some(Self { unit, count: 1, is_running });
        match text.as_str() {
            "today" => return one(CalendarUnit::Day, true),
            "yesterday" => return one(CalendarUnit::Day, false),
            _ => {}
        }
        let unit = |name: &str| CalendarUnit::ALL.into_iter().find(|unit| unit.as_str() == name);
        if let Some(name) = text.strip_prefix("this_") {
            return one(unit(name).filter(|unit| *unit != CalendarUnit::Day)?, true);
        }
        let rest = text.strip_prefix("last_")?;
        if let Some((count, name)) = rest.split_once("_full_") {
            // Three digits are sufficient.
            let is_count =
                (1..=3).contains(&count.len()) && count.bytes().all(|b| b.is_ascii_digit());
            let count = count.parse::<u16>().ok().filter(|count| is_count && *count > 0)?;
            return Some(Self {
                unit: unit(name.strip_suffix('s').unwrap_or(name))?,
                count,
                is_running: false,
            });
        }
        one(unit(rest).filter(|unit| *unit != CalendarUnit::Day)?, false)
    }

    /// Resolves the range at `now_ms`. If it includes the current unit, it extends to the end of
    /// that unit.
    ///
    /// # Errors
    /// 422: the range is outside of the calendar.
    pub(crate) fn at(self, now_ms: i64, zone: &Zone) -> Result<TimeRange, Problem> {
        let count = i64::from(self.count);
        let (from, to) = if self.is_running { (1 - count, 1) } else { (-count, 0) };
        let range = || -> Result<TimeRange, jiff::Error> {
            let today = zone.rules.to_datetime(Timestamp::from_millisecond(now_ms)?).date();
            let running = self.unit.first_of(today, zone.week_start)?;
            let start = |count| -> Result<i64, jiff::Error> {
                zone.start_of(self.unit.after(running, count)?)
            };
            Ok(TimeRange { from_ms: start(from)?, to_ms: start(to)? })
        };
        let outside = || {
            Problem::new(ErrorCode::BadRange, format!("`{self}` leaves the calendar"))
                .field("range")
        };
        range().ok().filter(TimeRange::is_possible).ok_or_else(outside)
    }

    /// Returns the comparison with the previous range. A month is compared with the month before,
    /// even if their lengths differ.
    pub(crate) fn previous(self) -> Compare {
        let count = i64::from(self.count);
        match self.unit {
            CalendarUnit::Day => Compare::Days(count),
            CalendarUnit::Week => Compare::Days(7 * count),
            CalendarUnit::Month => Compare::Months(count),
            CalendarUnit::Quarter => Compare::Months(3 * count),
            CalendarUnit::Year => Compare::Months(12 * count),
        }
    }
}

/// Prints the range as `CalendarRange::parse` reads it.
impl fmt::Display for CalendarRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = self.unit.as_str();
        match (self.unit, self.count, self.is_running) {
            (CalendarUnit::Day, 1, true) => f.write_str("today"),
            (CalendarUnit::Day, 1, false) => f.write_str("yesterday"),
            (_, _, true) => write!(f, "this_{unit}"),
            (_, 1, false) => write!(f, "last_{unit}"),
            (_, count, false) => write!(f, "last_{count}_full_{unit}s"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::rfc3339;

    /// A Sunday on which the clocks in Berlin went back.
    const NOW: &str = "2026-10-25T13:00:00Z";

    fn range(text: &str, tz: &str, week_start: Weekday) -> (String, String) {
        let zone = Zone { week_start, ..Zone::parse(tz).expect("a zone") };
        let now: Timestamp = NOW.parse().expect("a moment");
        let range = CalendarRange::parse(text).expect(text);
        assert_eq!(CalendarRange::parse(&range.to_string()), Some(range), "{range}");
        let range = range.at(now.as_millisecond(), &zone).expect(text);
        (rfc3339(range.from_ms), rfc3339(range.to_ms))
    }

    #[test]
    fn calendar_ranges_are_whole_days_of_the_time_zone() {
        for (text, from, to) in [
            ("today", "2026-10-24T22:00:00Z", "2026-10-25T23:00:00Z"),
            ("yesterday", "2026-10-23T22:00:00Z", "2026-10-24T22:00:00Z"),
            ("this_week", "2026-10-18T22:00:00Z", "2026-10-25T23:00:00Z"),
            ("last week", "2026-10-11T22:00:00Z", "2026-10-18T22:00:00Z"),
            ("This-Month", "2026-09-30T22:00:00Z", "2026-10-31T23:00:00Z"),
            ("last_month", "2026-08-31T22:00:00Z", "2026-09-30T22:00:00Z"),
            ("this_quarter", "2026-09-30T22:00:00Z", "2026-12-31T23:00:00Z"),
            ("this_year", "2025-12-31T23:00:00Z", "2026-12-31T23:00:00Z"),
            ("last_7_full_days", "2026-10-17T22:00:00Z", "2026-10-24T22:00:00Z"),
            ("last_3_full_months", "2026-06-30T22:00:00Z", "2026-09-30T22:00:00Z"),
            ("last_1_full_week", "2026-10-11T22:00:00Z", "2026-10-18T22:00:00Z"),
        ] {
            assert_eq!(
                range(text, "Europe/Berlin", Weekday::Monday),
                (from.to_owned(), to.to_owned()),
                "{text}"
            );
        }
    }

    #[test]
    fn a_week_begins_on_the_chosen_day() {
        let begins = |week_start| range("this_week", "UTC", week_start).0;
        assert_eq!(begins(Weekday::Monday), "2026-10-19T00:00:00Z");
        assert_eq!(begins(Weekday::Saturday), "2026-10-24T00:00:00Z");
        assert_eq!(begins(Weekday::Sunday), "2026-10-25T00:00:00Z");
    }

    #[test]
    fn other_ranges_are_not_calendar_ranges() {
        for text in [
            "",
            "24h",
            "this_day",
            "last_day",
            "last_0_full_days",
            "last_1000_full_days",
            "last_+7_full_days",
            "last__full_days",
            "tomorrow",
        ] {
            assert_eq!(CalendarRange::parse(text), None, "{text}");
        }
    }
}
