//! Parses and formats durations.

use super::bad;
use crate::error::Problem;
use crate::time::{DAY_MS, HOUR_MS, MINUTE_MS, SECOND_MS};

/// Maximum duration, in milliseconds.
const DURATION_MS_MAX: i64 = 366 * DAY_MS;
const UNITS: [(&str, i64); 6] = [
    ("ms", 1),
    ("s", SECOND_MS),
    ("m", MINUTE_MS),
    ("h", HOUR_MS),
    ("d", DAY_MS),
    ("w", 7 * DAY_MS),
];

/// Parses `500ms`, `30s`, `15m`, `1h`, `7d` or `2w` to milliseconds.
pub(super) fn duration(field: &str, text: &str) -> Result<i64, Problem> {
    let text = text.trim();
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (count, unit) = text.split_at(digits);
    let unit_ms = UNITS.into_iter().find(|(name, _)| *name == unit).map(|(_, ms)| ms);
    let ms = count
        .parse::<i64>()
        .ok()
        .zip(unit_ms)
        .map(|(count, unit_ms)| count.saturating_mul(unit_ms));
    match ms {
        Some(ms) if ms <= DURATION_MS_MAX => Ok(ms),
        Some(_) => {
            Err(bad(field, format!("`{text}` is longer than {} days", DURATION_MS_MAX / DAY_MS))
                .limit(DURATION_MS_MAX as u64))
        }
        None => Err(bad(
            field,
            format!(
                "`{text}` is not a duration: write a whole number and a unit, such as 30s, 15m, \
                 1h or 7d"
            ),
        )),
    }
}

/// Formats a duration in words, with a suitable unit: `26 hours`, `1 day`.
pub(super) fn spoken(ms: i64) -> String {
    let names = [("day", DAY_MS), ("hour", HOUR_MS), ("minute", MINUTE_MS), ("second", SECOND_MS)];
    // The singular is only used if the duration is exactly one unit.
    let fits = |unit_ms: &i64| ms == *unit_ms || ms >= 2 * unit_ms;
    let (name, unit_ms) =
        names.into_iter().find(|(_, unit_ms)| fits(unit_ms)).unwrap_or(("millisecond", 1));
    let count = ms / unit_ms;
    format!("{count} {name}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_and_printed() {
        for (text, ms, said) in [
            ("7d", 7 * DAY_MS, "7 days"),
            ("1d", DAY_MS, "1 day"),
            ("26h", 26 * HOUR_MS, "26 hours"),
            ("90s", 90_000, "90 seconds"),
            ("250ms", 250, "250 milliseconds"),
        ] {
            assert_eq!(duration("window", text), Ok(ms), "{text}");
            assert_eq!(spoken(ms), said);
        }
        for text in ["", "7", "d", "-1d", "1.5h", "1 h", "99999999999999999999d", "400d"] {
            assert_eq!(duration("window", text).expect_err(text).field.as_deref(), Some("window"));
        }
    }
}
