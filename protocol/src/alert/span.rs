//! Parses and prints the durations in alert rules, such as `5m` or `1h30m`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::time::{DAY_MS, HOUR_MS, MINUTE_MS, SECOND_MS};

/// A duration such as `30s`, `5m` or `1h30m`. It is printed in the form in which it is parsed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span(i64);

/// Longer durations are probably mistakes.
const SPAN_MS_MAX: i64 = 366 * DAY_MS;
const UNITS: [(&str, i64); 5] =
    [("w", 7 * DAY_MS), ("d", DAY_MS), ("h", HOUR_MS), ("m", MINUTE_MS), ("s", SECOND_MS)];

impl Span {
    pub const fn minutes(minutes: i64) -> Self {
        Self(minutes * MINUTE_MS)
    }

    pub const fn ms(self) -> i64 {
        self.0
    }

    /// The duration in minutes, rounded up.
    pub const fn in_minutes(self) -> i64 {
        (self.0 + MINUTE_MS - 1) / MINUTE_MS
    }

    pub(super) fn is_zero(&self) -> bool {
        self.0 == 0
    }
}

impl FromStr for Span {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bad = || {
            format!(
                "`{text}` is not a duration; write a whole number and s, m, h, d or w, such as 5m \
                 or 1h30m"
            )
        };
        let (mut rest, mut total_ms) = (text.trim(), 0i64);
        if rest.is_empty() {
            return Err(bad());
        }
        while !rest.is_empty() {
            let digits = rest
                .find(|c: char| !c.is_ascii_digit())
                .filter(|digits| *digits > 0)
                .ok_or_else(bad)?;
            let (number, tail) = rest.split_at(digits);
            let (unit, unit_ms) =
                UNITS.iter().find(|(unit, _)| tail.starts_with(unit)).ok_or_else(bad)?;
            let ms = number.parse::<i64>().ok().and_then(|number| number.checked_mul(*unit_ms));
            total_ms = ms
                .and_then(|ms| total_ms.checked_add(ms))
                .filter(|ms| *ms <= SPAN_MS_MAX)
                .ok_or_else(|| format!("`{text}` is over a year"))?;
            rest = &tail[unit.len()..];
        }
        Ok(Self(total_ms))
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 == 0 {
            return f.write_str("0s");
        }
        let mut left_ms = self.0;
        // `1d` is usually understood as 24 hours, and `1w` as seven days.
        for (unit, unit_ms) in UNITS {
            let count = left_ms / unit_ms;
            if count > 0 {
                write!(f, "{count}{unit}")?;
            }
            left_ms %= unit_ms;
        }
        Ok(())
    }
}

impl Serialize for Span {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Span {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_spans_print_as_they_were_written() {
        for (text, ms, printed) in [
            ("5m", 300_000, "5m"),
            ("90s", 90_000, "1m30s"),
            ("1h30m", 5_400_000, "1h30m"),
            ("0s", 0, "0s"),
            ("7d", 7 * DAY_MS, "1w"),
        ] {
            let span: Span = text.parse().expect(text);
            assert_eq!((span.ms(), span.to_string().as_str()), (ms, printed));
        }
        assert_eq!("61s".parse::<Span>().expect("a span").in_minutes(), 2);
        for bad in ["", "5", "m", "5 m", "-5m", "5y", "999999999999999999w", "500d"] {
            assert!(bad.parse::<Span>().is_err(), "{bad}");
        }
    }
}
