//! Parses times, time ranges and time zones.

pub(super) mod calendar;
pub(super) mod compare;

use jiff::civil::Weekday;
use jiff::tz::TimeZone;
use jiff::{Timestamp, civil};

use super::{Compare, QueryParams, StepWidth};
use crate::error::{ErrorCode, Problem, nearest};
use crate::time::{DAY_MS, Grain, HOUR_MS, MINUTE_MS, SECOND_MS, rfc3339, time_zones};
use calendar::{CalendarRange, NAMES, WEEKDAYS};

/// The earliest and latest moment, 0001-01-02 and 9999-12-30. They are a day inside the limits of
/// the calendar, so that they are valid in every time zone.
const MOMENT_MS_MIN: i64 = -62_135_510_400_000;
const MOMENT_MS_MAX: i64 = 253_402_128_000_000;

/// A non-empty half-open range, UTC milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeRange {
    pub from_ms: i64,
    pub to_ms: i64,
}

/// The time range of a query as it was written. A range that ends now moves with the clock;
/// [`Self::at`] resolves it for a given time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Period {
    /// The last `span_ms` milliseconds, including the current minute.
    Last {
        span_ms: i64,
    },
    /// From a moment until now.
    Since {
        from_ms: i64,
    },
    Between(TimeRange),
    /// A calendar range in the query's time zone, such as `today` or `last_week`.
    Calendar(CalendarRange),
}

/// A time zone with its IANA name, and the first day of the week.
#[derive(Clone, Debug, PartialEq)]
pub struct Zone {
    pub name: String,
    pub rules: TimeZone,
    pub week_start: Weekday,
}

impl Zone {
    pub fn utc() -> Self {
        Self { name: "UTC".to_owned(), rules: TimeZone::UTC, week_start: Weekday::Monday }
    }

    /// Applies the parameters for the time zone and the first day of the week.
    ///
    /// # Errors
    /// As [`Self::parse`]; 422 for an invalid weekday.
    pub(super) fn told(self, params: &QueryParams) -> Result<Self, Problem> {
        let week_start = match params.get("week_start") {
            None => self.week_start,
            Some(text) => {
                let day = WEEKDAYS
                    .iter()
                    .find(|(name, _)| *name == text.to_ascii_lowercase())
                    .map(|(_, day)| *day);
                day.ok_or_else(|| {
                    let names = WEEKDAYS.map(|(name, _)| name);
                    let detail = format!("`week_start={text}` must be one of {}", names.join(", "));
                    Problem::new(ErrorCode::BadParameter, detail)
                        .field("week_start")
                        .did_you_mean(nearest(text, names))
                })?
            }
        };
        let zone = params.get("tz").map_or(Ok(self), Self::parse)?;
        Ok(Self { week_start, ..zone })
    }

    /// The first moment of a date: midnight, or the next moment if the clock skips it.
    pub(crate) fn start_of(&self, date: civil::Date) -> Result<i64, jiff::Error> {
        Ok(date.to_zoned_datetime(self.rules.clone())?.timestamp().as_millisecond())
    }

    /// Name of the first day of the week, if it is not Monday.
    pub(super) fn own_week_start(&self) -> Option<&'static str> {
        WEEKDAYS.iter().skip(1).find(|(_, day)| *day == self.week_start).map(|(name, _)| *name)
    }

    /// Parses the name of a time zone.
    ///
    /// # Errors
    /// 422 for an unknown name. The error suggests the most similar one.
    pub fn parse(name: &str) -> Result<Self, Problem> {
        match time_zones().get(name) {
            Ok(rules) => Ok(Self {
                name: rules.iana_name().unwrap_or(name).to_owned(),
                rules,
                week_start: Weekday::Monday,
            }),
            Err(_) => {
                if let Some(offset) = offset_hours(name) {
                    // The sign in `Etc/GMT` names is reversed, so the suggested name negates the
                    // offset.
                    let same = if offset == 0 {
                        "UTC".to_owned()
                    } else {
                        format!("Etc/GMT{:+}", -offset)
                    };
                    let detail = format!(
                        "`{name}` is an offset, not a time zone: name a place, whose clocks may \
                         change, or `{same}`"
                    );
                    return Err(Problem::new(ErrorCode::BadTimeZone, detail)
                        .field("tz")
                        .did_you_mean(Some(same)));
                }
                let names: Vec<String> = time_zones().available().map(|n| n.to_string()).collect();
                let slip = nearest(name, names.iter().map(String::as_str));
                let city = || {
                    names
                        .iter()
                        .find(|n| {
                            n.rsplit('/').next().is_some_and(|c| c.eq_ignore_ascii_case(name))
                        })
                        .cloned()
                };
                Err(Problem::new(
                    ErrorCode::BadTimeZone,
                    format!(
                        "`{name}` is not an IANA time zone; write for example `Europe/Berlin` or \
                         `UTC`"
                    ),
                )
                .field("tz")
                .did_you_mean(slip.or_else(city)))
            }
        }
    }
}

/// Parses an offset in whole hours east of UTC: `+02:00`, `UTC+2`, `GMT-05`. An unescaped plus sign
/// arrives as a space.
fn offset_hours(text: &str) -> Option<i32> {
    let offset = ["UTC", "GMT"].iter().find_map(|zone| text.strip_prefix(zone)).unwrap_or(text);
    let (sign, digits) = match offset.split_at_checked(1)? {
        ("+" | " ", digits) => (1, digits),
        ("-", digits) => (-1, digits),
        _ => return None,
    };
    let hours = digits
        .strip_suffix(":00")
        .or_else(|| digits.strip_suffix("00").filter(|hours| hours.len() == 2))
        .unwrap_or(digits);
    let is_hours = (1..=2).contains(&hours.len()) && hours.bytes().all(|b| b.is_ascii_digit());
    hours
        .parse()
        .ok()
        .filter(|hours| is_hours && (0..=12).contains(hours))
        .map(|hours: i32| sign * hours)
}

impl Period {
    /// Parses `range`, or `from` and `to`. Returns `None` if none of them is given.
    ///
    /// # Errors
    /// 422 if both forms are given, a value is invalid, or the range is reversed or empty.
    pub(super) fn parse(params: &QueryParams, zone: &Zone) -> Result<Option<Self>, Problem> {
        Ok(Some(match (params.get("range"), params.get("from"), params.get("to")) {
            (None, None, None) => return Ok(None),
            (Some(range), None, None) => match CalendarRange::parse(range) {
                Some(range) => Self::Calendar(range),
                None => Self::Last { span_ms: span(range)? },
            },
            (None, Some(from), None) => Self::Since { from_ms: moment("from", from, zone)? },
            (None, Some(from), Some(to)) => {
                let range = TimeRange {
                    from_ms: moment("from", from, zone)?,
                    to_ms: moment("to", to, zone)?,
                };
                // Many people expect the last day to be included.
                if let Some(next) =
                    date(to).filter(|_| from == to).and_then(|day| day.tomorrow().ok())
                {
                    return Err(bad_range(
                        "to",
                        format!(
                            "`to` is the first moment after the range: to include that day, use \
                             `to={next}`"
                        ),
                    ));
                }
                Self::Between(range.in_order()?)
            }
            (Some(_), ..) => {
                return Err(bad_range("range", "give `range` or `from` and `to`, not both"));
            }
            (None, None, Some(_)) => return Err(bad_range("from", "`to` needs a `from`")),
        }))
    }

    /// Returns the error for a query without a time range.
    pub(super) fn missing() -> Problem {
        let detail = "the time range is missing: use `range=24h` (15m, 7d, 4w, today, \
                      last_month), or `from` and `to` as RFC 3339 or epoch milliseconds";
        bad_range("range", detail)
    }

    /// Resolves the range at `now_ms`. A range that ends now includes the current minute, so the
    /// last five minutes are the current one and the four before. A range shorter than two minutes
    /// is extended, because the current minute may have only just begun.
    ///
    /// # Errors
    /// 422 if the range begins before the year 1, or begins after it ends.
    pub fn at(self, now_ms: i64, zone: &Zone) -> Result<TimeRange, Problem> {
        let end_ms = Grain::Minute.ceil(now_ms);
        match self {
            Self::Last { span_ms } => {
                let from_ms =
                    if span_ms < 2 * MINUTE_MS { now_ms } else { end_ms }.saturating_sub(span_ms);
                if from_ms < MOMENT_MS_MIN {
                    return Err(bad_range("range", "the range begins before the year 1"));
                }
                TimeRange { from_ms, to_ms: end_ms }.in_order()
            }
            Self::Since { from_ms } => {
                TimeRange { from_ms, to_ms: if from_ms < now_ms { end_ms } else { now_ms } }
                    .in_order()
            }
            Self::Between(range) => range.in_order(),
            Self::Calendar(range) => range.at(now_ms, zone),
        }
    }

    /// Adapts a comparison to this period. For a calendar month, `previous` means the month before,
    /// not the same number of days before.
    pub(crate) fn compared(self, compare: Compare) -> Compare {
        match (self, compare) {
            (Self::Calendar(range), Compare::Previous) => range.previous(),
            (_, compare) => compare,
        }
    }

    /// Names and values of the parameters for this range.
    pub(super) fn parameters(self) -> [Option<(&'static str, String)>; 2] {
        match self {
            Self::Last { span_ms } => [Some(("range", span_text(span_ms))), None],
            Self::Since { from_ms } => [Some(("from", rfc3339(from_ms))), None],
            Self::Between(TimeRange { from_ms, to_ms }) => {
                [Some(("from", rfc3339(from_ms))), Some(("to", rfc3339(to_ms)))]
            }
            Self::Calendar(range) => [Some(("range", range.to_string())), None],
        }
    }
}

impl TimeRange {
    fn in_order(self) -> Result<Self, Problem> {
        if self.from_ms < self.to_ms {
            return Ok(self);
        }
        Err(bad_range(
            "from",
            format!(
                "`from` ({}) must be before `to` ({})",
                rfc3339(self.from_ms),
                rfc3339(self.to_ms)
            ),
        ))
    }

    /// Returns the range of the most recent whole steps that cover `span_ms`, including the current
    /// step. For example, seven days in hourly steps are the current hour and the 167 before it.
    ///
    /// # Errors
    /// 422 if the calendar does not go back that far.
    pub fn of_whole_steps(
        span_ms: i64,
        width: StepWidth,
        zone: &Zone,
        now_ms: i64,
    ) -> Result<Self, Problem> {
        let outside =
            || bad_range("range", format!("`{}` begins before the year 1", span_text(span_ms)));
        let now = Timestamp::from_millisecond(now_ms)
            .map_err(|_| outside())?
            .to_zoned_datetime(zone.rules.clone());
        let steps = (span_ms + width.ms() - 1) / width.ms();
        let range = if let Some(unit) = width.unit() {
            let start = |steps: i64| -> Result<i64, jiff::Error> {
                zone.start_of(unit.after(unit.first_of(now.date(), zone.week_start)?, steps)?)
            };
            Self {
                from_ms: start(1 - steps).map_err(|_| outside())?,
                to_ms: start(1).map_err(|_| outside())?,
            }
        } else {
            let since =
                (now_ms + i64::from(now.offset().seconds()) * SECOND_MS).rem_euclid(width.ms());
            let to_ms = now_ms - since + width.ms();
            Self { from_ms: to_ms - steps * width.ms(), to_ms }
        };
        if range.is_possible() { Ok(range) } else { Err(outside()) }
    }

    /// Whether [`Self::parse`] could have created the range: in order and inside the calendar, so
    /// that arithmetic on it cannot overflow.
    pub(crate) fn is_possible(&self) -> bool {
        MOMENT_MS_MIN <= self.from_ms && self.from_ms < self.to_ms && self.to_ms <= MOMENT_MS_MAX
    }

    pub fn length_ms(&self) -> i64 {
        self.to_ms - self.from_ms
    }
}

fn bad_range(field: &str, detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::BadRange, detail).field(field)
}

/// Parses `90s`, `15m`, `24h`, `7d` or `4w` to milliseconds.
fn span(text: &str) -> Result<i64, Problem> {
    let bad = || {
        let detail = format!(
            "`{text}` is not a range; write a whole number and s, m, h, d or w, such as 15m, 24h, \
             7d, or a calendar period: {}",
            NAMES.join(", ")
        );
        bad_range("range", detail).did_you_mean(nearest(text, NAMES))
    };
    let unit = text.bytes().last().ok_or_else(bad)?;
    let unit_ms = match unit {
        b's' => SECOND_MS,
        b'm' => MINUTE_MS,
        b'h' => HOUR_MS,
        b'd' => DAY_MS,
        b'w' => 7 * DAY_MS,
        _ => return Err(bad()),
    };
    let digits = &text[..text.len() - 1];
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return Err(bad());
    }
    let count: i64 =
        digits.parse().map_err(|_| bad_range("range", format!("`{text}` is too long")))?;
    match count.checked_mul(unit_ms) {
        Some(0) => Err(bad_range("range", "the range is empty")),
        Some(ms) if ms <= MOMENT_MS_MAX - MOMENT_MS_MIN => Ok(ms),
        _ => Err(bad_range("range", format!("`{text}` is too long"))),
    }
}

/// Formats a duration as [`span`] reads it: `90s`, `15m`, `24h`, `7d`.
fn span_text(span_ms: i64) -> String {
    // A single day is written as 24 hours.
    let is_whole = |unit_ms: i64| span_ms % unit_ms == 0 && (unit_ms < DAY_MS || span_ms > DAY_MS);
    let units = [(DAY_MS, 'd'), (HOUR_MS, 'h'), (MINUTE_MS, 'm')];
    let (unit_ms, unit) =
        units.into_iter().find(|(unit_ms, _)| is_whole(*unit_ms)).unwrap_or((SECOND_MS, 's'));
    format!("{}{unit}", span_ms / unit_ms)
}

fn date(text: &str) -> Option<civil::Date> {
    text.parse().ok().filter(|_| text.len() == 10)
}

/// Timestamps in this range are taken as seconds (the years 2001 to 5138). As milliseconds they
/// would fall in the early 1970s, and the query would return all data.
const SECONDS: std::ops::Range<i64> = 1_000_000_000..100_000_000_000;

/// Parses a moment: RFC 3339, milliseconds or seconds since 1970, or a date, which means its first
/// moment in `zone`.
///
/// # Errors
/// 422, which names `field` and says how to write a moment.
pub fn moment(field: &str, text: &str, zone: &Zone) -> Result<i64, Problem> {
    let digits = text.strip_prefix('-').unwrap_or(text);
    let ms = if !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit()) {
        text.parse()
            .ok()
            .map(|number: i64| if SECONDS.contains(&number) { number * SECOND_MS } else { number })
    } else if text.len() == 10 {
        date(text)
            .and_then(|d| d.to_zoned_datetime(zone.rules.clone()).ok())
            .map(|z| z.timestamp().as_millisecond())
    } else {
        // An unescaped `+` in a URL arrives as a space.
        let mended = text
            .rfind(' ')
            .filter(|i| text[..*i].contains([':']))
            .map(|i| format!("{}+{}", &text[..i], &text[i + 1..]));
        text.parse::<Timestamp>().ok().or_else(|| mended?.parse().ok()).map(floor_ms)
    };
    match ms {
        Some(ms) if (MOMENT_MS_MIN..=MOMENT_MS_MAX).contains(&ms) => Ok(ms),
        Some(_) => Err(bad_range(field, format!("`{text}` is outside the years 1 to 9999"))),
        None => {
            let hint = if text.parse::<civil::DateTime>().is_ok() {
                "; add `Z` or an offset such as `+02:00`"
            } else {
                ""
            };
            let detail = format!(
                "`{text}` is not a time: write RFC 3339 (2026-01-01T12:00:00Z), epoch \
                 milliseconds or a date (2026-01-01){hint}"
            );
            Err(bad_range(field, detail))
        }
    }
}

/// Converts a timestamp to milliseconds. Rounds down even before 1970, so that `from` never moves
/// later.
fn floor_ms(moment: Timestamp) -> i64 {
    moment.as_nanosecond().div_euclid(1_000_000) as i64
}

#[cfg(test)]
mod tests;
