//! PostgreSQL's time features that DataFusion lacks: format patterns, case-insensitive names of
//! time zones, and `age`.

use std::sync::Arc;

use datafusion::arrow::array::timezone::Tz;
use datafusion::arrow::array::{
    Array, AsArray, IntervalMonthDayNanoArray, TimestampMicrosecondArray,
};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{
    DataType, IntervalMonthDayNano, IntervalUnit, TimeUnit, TimestampMicrosecondType,
};
use datafusion::common::utils::take_function_args;
use datafusion::common::{Result, plan_err};
use datafusion::logical_expr::{
    ColumnarValue, ScalarFunctionArgs, ScalarUDFImpl, Signature, Volatility,
};
use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use tallymesh_protocol::time::{DAY_MS, time_zones};

pub const AGE: &str = "age";
const DAY_MICROS: i64 = DAY_MS * 1_000;

/// PostgreSQL's patterns for times, longer ones first, and their equivalents for `strftime`.
const PATTERNS: [(&str, &str); 39] = [
    ("FMMonth", "%B"),
    ("FMDay", "%A"),
    ("FMDD", "%-d"),
    ("FMMM", "%-m"),
    ("FMHH24", "%-H"),
    ("FMHH12", "%-I"),
    ("IYYY", "%G"),
    ("YYYY", "%Y"),
    ("YY", "%y"),
    ("Month", "%B"),
    ("Mon", "%b"),
    ("MM", "%m"),
    ("MI", "%M"),
    ("MS", "%3f"),
    ("Day", "%A"),
    ("Dy", "%a"),
    ("DDD", "%j"),
    ("DD", "%d"),
    ("HH24", "%H"),
    ("HH12", "%I"),
    ("HH", "%I"),
    ("SS", "%S"),
    ("US", "%6f"),
    ("IW", "%V"),
    ("ID", "%u"),
    ("AM", "%p"),
    ("PM", "%p"),
    ("am", "%P"),
    ("pm", "%P"),
    ("TZ", "%Z"),
    ("Q", "%q"),
    ("yyyy", "%Y"),
    ("yy", "%y"),
    ("mm", "%m"),
    ("dd", "%d"),
    ("hh24", "%H"),
    ("hh", "%I"),
    ("mi", "%M"),
    ("ss", "%S"),
];

/// PostgreSQL's other patterns, which it takes in upper and lower case.
const LACKING: &str = "month mon day dy iddd iyyy iyy iy iw id i yyy y ww w d j cc rm ssss ms us q ff fm \
                       fx tzh tzm tz of th bc ad";

/// Converts `YYYY-MM-DD` to `%Y-%m-%d`. Text in double quotes is kept.
///
/// # Errors
/// It has a pattern that is [`LACKING`]. Kept as it is, `WW` would put all weeks into one group.
pub fn strftime(pattern: &str) -> Result<String> {
    let (mut made, mut rest, mut is_text) = (String::new(), pattern, false);
    while let Some(letter) = rest.chars().next() {
        let found = PATTERNS.iter().find(|(name, _)| !is_text && rest.starts_with(name));
        let known_len = found.map_or(0, |(name, _)| name.len());
        let lacking =
            LACKING.split(' ').filter(|name| !is_text && name.len() > known_len).find_map(|name| {
                rest.get(..name.len()).filter(|begin| begin.eq_ignore_ascii_case(name))
            });
        if let Some(word) = lacking {
            return plan_err!(
                "`{word}` is no pattern of times here: there are YYYY, Q, MM, Mon, DD, Dy, HH24, MI \
                 and SS, and IYYY, IW and ID for weeks; put text in double quotes"
            );
        }
        match found {
            Some((name, own)) => {
                made.push_str(own);
                rest = &rest[name.len()..];
            }
            None => {
                if letter == '"' {
                    is_text = !is_text;
                } else {
                    made.push(letter);
                }
                rest = &rest[letter.len_utf8()..];
            }
        }
    }
    Ok(made)
}

/// Returns a time zone as DataFusion writes it, such as `Europe/Berlin` for `europe/berlin`.
pub fn zone(name: &str) -> String {
    let known = time_zones().get(name).ok();
    known.as_ref().and_then(TimeZone::iana_name).unwrap_or(name).to_owned()
}

/// Cuts the offset off a date or time, such as `2026-12-20 +01` or `2026-12-20T08:00Z`. PostgreSQL
/// ignores it where it wants a local time, and JDBC always sends one. Other texts stay as they are.
pub fn without_offset(text: &str) -> &str {
    let are = |text: &str, allowed: &str| {
        text.chars().all(|letter| letter.is_ascii_digit() || allowed.contains(letter))
    };
    if let Some((date, rest)) = text.split_at_checked("2026-12-20".len())
        && are(date, "-")
        && rest.starts_with([' ', 'T'])
        && let Some((time, offset)) = rest.split_once(['+', '-', 'Z'])
        && are(time, " T:.")
        && are(offset, ":")
    {
        return text[..date.len() + time.len()].trim_end();
    }
    text
}

/// `age(time, earlier)`: the years, months, days and hours between them.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct Age {
    signature: Signature,
}

impl Default for Age {
    fn default() -> Self {
        Self { signature: Signature::any(2, Volatility::Immutable) }
    }
}

impl ScalarUDFImpl for Age {
    fn name(&self) -> &str {
        AGE
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Interval(IntervalUnit::MonthDayNano))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let [one, other] = take_function_args(AGE, &args.args)?;
        let (one, other) = (local(one, args.number_rows)?, local(other, args.number_rows)?);
        let ages = one.iter().zip(other.iter()).map(|(one, other)| age(one?, other?));
        Ok(ColumnarValue::Array(Arc::new(ages.collect::<IntervalMonthDayNanoArray>())))
    }
}

/// Converts times to local wall-clock times, in microseconds, because days and months begin by
/// local time.
pub fn local(times: &ColumnarValue, rows: usize) -> Result<TimestampMicrosecondArray> {
    let times = times.to_array(rows)?;
    let zone = match times.data_type() {
        DataType::Timestamp(_, zone) => zone.clone(),
        _ => None,
    };
    let times = cast(&times, &DataType::Timestamp(TimeUnit::Microsecond, zone.clone()))?;
    let times = times.as_primitive::<TimestampMicrosecondType>();
    let Some(zone) = zone else { return Ok(times.clone()) };
    let zone: Tz = zone.parse()?;
    let local = (0..times.len()).map(|row| {
        let time = times.is_valid(row).then(|| times.value_as_datetime_with_tz(row, zone))??;
        Some(time.naive_local().and_utc().timestamp_micros())
    });
    Ok(local.collect())
}

/// Counts whole months from the earlier time, then days and the rest. Negative if `one` is earlier.
fn age(one: i64, other: i64) -> Option<IntervalMonthDayNano> {
    let (from, to) = (one.min(other), one.max(other));
    let mut micros = to.rem_euclid(DAY_MICROS) - from.rem_euclid(DAY_MICROS);
    let date =
        |micros| Some(Offset::UTC.to_datetime(Timestamp::from_microsecond(micros).ok()?).date());
    let (from, to) = (date(from)?, date(to)?);
    let years = i32::from(to.year()) - i32::from(from.year());
    let mut months = 12 * years + i32::from(to.month()) - i32::from(from.month());
    let mut days = i32::from(to.day()) - i32::from(from.day());
    if micros < 0 {
        (days, micros) = (days - 1, micros + DAY_MICROS);
    }
    if days < 0 {
        (months, days) = (months - 1, days + i32::from(from.days_in_month()));
    }
    let sign = if one < other { -1 } else { 1 };
    Some(IntervalMonthDayNano::new(sign * months, sign * days, i64::from(sign) * micros * 1_000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_written_by_patterns_of_postgresql() {
        for (pattern, right) in [
            ("YYYY-MM-DD HH24:MI:SS", "%Y-%m-%d %H:%M:%S"),
            ("Mon DD, \"DD\" yy", "%b %d, DD %y"),
            ("IYYY-\"W\"IW", "%G-W%V"),
            ("YYYY-\"Q\"Q", "%Y-Q%q"),
            ("FMDD FMMonth, FMHH12:MI am", "%-d %B, %-I:%M %P"),
        ] {
            assert_eq!(strftime(pattern).expect("known"), right);
        }
    }

    #[test]
    fn time_zones_are_found_in_any_case() {
        for (name, right) in [
            ("europe/berlin", "Europe/Berlin"),
            ("AMERICA/PORT-AU-PRINCE", "America/Port-au-Prince"),
            ("utc", "UTC"),
            ("+05:45", "+05:45"),
            ("nowhere", "nowhere"),
        ] {
            assert_eq!(zone(name), right);
        }
    }

    #[test]
    fn ages_are_counted_by_the_calendar() {
        let micros = |time: &str| time.parse::<Timestamp>().expect("a time").as_microsecond();
        for (one, other, right) in [
            ("2026-12-20T00:00:00Z", "2025-11-05T00:00:00Z", (13, 15, 0)),
            ("2026-03-01T00:00:00Z", "2026-01-31T00:00:00Z", (1, 1, 0)),
            ("2026-01-31T12:00:00Z", "2026-03-01T00:00:00Z", (-1, 0, -12)),
            ("2026-01-01T01:00:00Z", "2026-01-01T00:00:00Z", (0, 0, 1)),
        ] {
            let (months, days, hours) = right;
            let right = IntervalMonthDayNano::new(months, days, hours * 3_600_000_000_000);
            assert_eq!(age(micros(one), micros(other)), Some(right), "{one} - {other}");
        }
    }
}
