//! Window grains, and arithmetic on UTC milliseconds. There is no clock here: the current time is
//! always a parameter.

use std::sync::LazyLock;

use jiff::tz::TimeZoneDatabase;
use serde::{Deserialize, Serialize};

pub const SECOND_MS: i64 = 1_000;
pub const MINUTE_MS: i64 = 60 * SECOND_MS;
pub const HOUR_MS: i64 = 60 * MINUTE_MS;
pub const DAY_MS: i64 = 24 * HOUR_MS;

/// The time zone rules built into the program, so that every node and command gives the same answer
/// whatever its system has installed.
pub fn time_zones() -> &'static TimeZoneDatabase {
    static ZONES: LazyLock<TimeZoneDatabase> = LazyLock::new(TimeZoneDatabase::bundled);
    &ZONES
}

/// Width of a window, in UTC: a minute, an hour or a day.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    utoipa::ToSchema,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
)]
#[rkyv(derive(Debug, PartialEq, Eq, Clone, Copy))]
pub enum Grain {
    #[serde(rename = "1m")]
    Minute,
    #[serde(rename = "1h")]
    Hour,
    #[serde(rename = "1d")]
    Day,
}

impl Grain {
    pub const ALL: [Grain; 3] = [Grain::Minute, Grain::Hour, Grain::Day];

    pub const fn ms(self) -> i64 {
        match self {
            Grain::Minute => MINUTE_MS,
            Grain::Hour => HOUR_MS,
            Grain::Day => DAY_MS,
        }
    }

    /// Start of the window that contains `time_ms`. Also correct before 1970.
    pub const fn floor(self, time_ms: i64) -> i64 {
        time_ms - time_ms.rem_euclid(self.ms())
    }

    /// First window start at or after `time_ms`.
    pub const fn ceil(self, time_ms: i64) -> i64 {
        self.floor(time_ms + self.ms() - 1)
    }

    pub const fn as_str(self) -> &'static str {
        match self {
            Grain::Minute => "1m",
            Grain::Hour => "1h",
            Grain::Day => "1d",
        }
    }
}

/// Year and month (1 to 12) of a moment, in UTC.
pub const fn month_of(time_ms: i64) -> (i64, u8) {
    // Uses the same algorithm as `whole_seconds`, which cites the source.
    let days = time_ms.div_euclid(DAY_MS) + 719_468;
    let (era, day_of_era) = (days.div_euclid(146_097), days.rem_euclid(146_097));
    let year_of_era =
        (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let (month, is_next) =
        if month_from_march < 10 { (month_from_march + 3, 0) } else { (month_from_march - 9, 1) };
    (year_of_era + era * 400 + is_next, month as u8)
}

/// Formats a time as RFC 3339 if it is a whole second from 1970 to 9999. This fast path exists
/// because answers contain thousands of such times.
fn whole_seconds(time_ms: i64) -> Option<String> {
    const SECONDS_MAX: u64 = 253_402_300_799;
    let seconds = u64::try_from(time_ms).ok().filter(|ms| ms % 1_000 == 0)? / 1_000;
    if seconds > SECONDS_MAX {
        return None;
    }
    // Howard Hinnant, "chrono-compatible low-level date algorithms": years begin in March, and eras
    // of 400 years on 0000-03-01.
    let days = seconds / 86_400 + 719_468;
    let (era, day_of_era) = (days / 146_097, days % 146_097);
    let year_of_era =
        (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
    let year = era * 400 + year_of_era + u64::from(month <= 2);
    let second = seconds % 86_400;
    let mut text = *b"0000-00-00T00:00:00Z";
    for (at, value) in [
        (0, year / 100),
        (2, year % 100),
        (5, month),
        (8, day),
        (11, second / 3_600),
        (14, second / 60 % 60),
        (17, second % 60),
    ] {
        text[at] = b'0' + (value / 10) as u8;
        text[at + 1] = b'0' + (value % 10) as u8;
    }
    String::from_utf8(text.to_vec()).ok()
}

/// Formats a time as RFC 3339 in UTC (`Z`), as in all answers. Milliseconds are omitted for whole
/// seconds.
pub fn rfc3339(time_ms: i64) -> String {
    if let Some(text) = whole_seconds(time_ms) {
        return text;
    }
    match jiff::Timestamp::from_millisecond(time_ms) {
        Ok(t) if time_ms.rem_euclid(1_000) == 0 => format!("{t:.0}"),
        Ok(t) => format!("{t:.3}"),
        Err(_) => last_days(time_ms),
    }
}

/// Formats a time beyond the range of jiff's timestamps. These end before the last day of the year
/// 9999, so that every time zone is in range, but RFC 3339 includes that day.
fn last_days(time_ms: i64) -> String {
    let epoch = jiff::civil::date(1970, 1, 1).at(0, 0, 0, 0);
    match epoch.checked_add(jiff::SignedDuration::from_millis(time_ms)) {
        Ok(t) if time_ms.rem_euclid(1_000) == 0 => format!("{t:.0}Z"),
        Ok(t) => format!("{t:.3}Z"),
        // Outside of the calendar. No event or query can have such a time.
        Err(_) => format!("{time_ms}ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn months_follow_the_calendar() {
        let days = |days: i64| month_of(days * DAY_MS);
        assert_eq!(
            [days(0), days(-1), days(30), days(31), days(11_016), days(11_017)],
            [(1970, 1), (1969, 12), (1970, 1), (1970, 2), (2000, 2), (2000, 3)]
        );
        for day in (-800_000..800_000).step_by(997) {
            let date = jiff::Timestamp::from_millisecond(day * DAY_MS + 5)
                .expect("in range")
                .to_zoned_datetime(jiff::tz::TimeZone::UTC);
            assert_eq!(days(day), (i64::from(date.year()), date.month() as u8));
        }
    }

    #[test]
    fn windows_before_1970_start_at_or_before_their_time() {
        assert_eq!(Grain::Minute.floor(-1), -MINUTE_MS);
        assert_eq!(Grain::Hour.ceil(1), HOUR_MS);
        assert_eq!(Grain::Day.ceil(DAY_MS), DAY_MS);
    }

    #[test]
    fn whole_seconds_are_printed_like_by_a_calendar_library() {
        let mut seconds = 0i64;
        while seconds < 253_402_300_800 {
            let calendar = jiff::Timestamp::from_second(seconds).map(|t| t.to_string()).ok();
            if let Some(calendar) = calendar {
                assert_eq!(rfc3339(seconds * 1_000), calendar);
            }
            seconds += 7_000_003;
        }
        for text in [
            "1970-01-01T00:00:00Z",
            "2000-02-29T23:59:59Z",
            "2100-03-01T00:00:00Z",
            "2026-12-31T12:00:01Z",
        ] {
            let time: jiff::Timestamp = text.parse().expect("a time");
            assert_eq!(rfc3339(time.as_millisecond()), text);
        }
    }

    #[test]
    fn times_are_printed_in_utc_with_milliseconds_only_if_needed() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00Z");
        assert_eq!(rfc3339(1_500), "1970-01-01T00:00:01.500Z");
        assert_eq!(rfc3339(253_402_300_799_999), "9999-12-31T23:59:59.999Z");
        assert_eq!(rfc3339(253_402_300_799_000), "9999-12-31T23:59:59Z");
    }
}
