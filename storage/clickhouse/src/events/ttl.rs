//! Reads the TTL that a user has given the table of events. Rows that it deletes are not lost, and
//! must not be sent again.

use tallymesh_protocol::time::{DAY_MS, HOUR_MS, MINUTE_MS};

/// Allows for clocks that differ, and for rows that expire during a comparison.
const MARGIN_MS: i64 = HOUR_MS;
/// The shortest length of each unit.
const UNITS: [(&str, i64); 8] = [
    ("Second", 1_000),
    ("Minute", MINUTE_MS),
    ("Hour", HOUR_MS),
    ("Day", DAY_MS),
    ("Week", 7 * DAY_MS),
    ("Month", 28 * DAY_MS),
    ("Quarter", 89 * DAY_MS),
    ("Year", 365 * DAY_MS),
];

/// How long the table is certain to keep a row, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ttl {
    pub after_arrival_ms: i64,
    pub after_time_ms: i64,
}

impl Ttl {
    pub const NONE: Self = Self { after_arrival_ms: i64::MAX, after_time_ms: i64::MAX };

    /// Adds the rules of a table, given its `engine_full` in `system.tables`. A rule with a
    /// condition is taken to apply to all rows.
    ///
    /// # Errors
    /// Says why it is unclear which rows the table keeps.
    pub fn with_table(mut self, engine: &str) -> Result<Self, String> {
        let name = engine.split(['(', ' ']).next().unwrap_or_default();
        if !name.ends_with("ReplacingMergeTree") {
            return Err(format!("its engine is {name}"));
        }
        let Some(&rules) = split(split(engine, " SETTINGS ")[0], " TTL ").get(1) else {
            return Ok(self);
        };
        for rule in split(rules, ", ") {
            let has = |action| split(rule, action).len() > 1;
            if has(" TO DISK ") || has(" TO VOLUME ") || has(" RECOMPRESS ") {
                continue;
            }
            match lifetime(split(rule, " WHERE ")[0]) {
                Some(("received", ms)) => self.after_arrival_ms = self.after_arrival_ms.min(ms),
                Some(("time", ms)) => self.after_time_ms = self.after_time_ms.min(ms),
                _ => return Err(format!("its TTL `{rule}` is not a time plus an interval")),
            }
        }
        Ok(self)
    }
}

/// Parses `toDateTime(received) + toIntervalDay(30)` into the column and the time that rows stay.
fn lifetime(expression: &str) -> Option<(&str, i64)> {
    let &[start, interval] = split(expression, " + ").as_slice() else { return None };
    let (column, rounded_ms) = match call(start) {
        None => (start, 0),
        Some(("toDateTime", column)) => (column, 0),
        Some(("CAST", column)) if start.ends_with("'DateTime')") => (column, 0),
        Some(("toStartOfHour", column)) => (column, HOUR_MS),
        Some(("toStartOfDay", column)) => (column, DAY_MS),
        // A date expires in the time zone of the server.
        Some(("toDate", column)) => (column, 2 * DAY_MS),
        Some(_) => return None,
    };
    let (unit, count) = call(interval.strip_prefix("toInterval")?)?;
    let (_, unit_ms) = UNITS.iter().find(|(name, _)| *name == unit)?;
    let count: u32 = count.trim_matches('\'').parse().ok()?;
    Some((column, unit_ms.saturating_mul(count.into()) - rounded_ms - MARGIN_MS))
}

/// Parses a function call into its name and first argument.
fn call(sql: &str) -> Option<(&str, &str)> {
    let (name, arguments) = sql.strip_suffix(')')?.split_once('(')?;
    (split(sql, " ").len() == 1).then(|| (name, split(arguments, ", ")[0]))
}

/// Splits at the separators that are outside of quotes and brackets. Returns at least one piece.
fn split<'a>(sql: &'a str, separator: &str) -> Vec<&'a str> {
    let (mut pieces, mut start, mut depth, mut quote) = (Vec::new(), 0, 0, None);
    let mut chars = sql.char_indices();
    while let Some((at, char)) = chars.next() {
        match char {
            '\\' => drop(chars.next()),
            _ if quote.is_some() => quote = quote.filter(|quote| *quote != char),
            '\'' | '`' => quote = Some(char),
            '(' | '[' => depth += 1,
            ')' | ']' => depth -= 1,
            _ if depth == 0 && at >= start && sql[at..].starts_with(separator) => {
                pieces.push(&sql[start..at]);
                start = at + separator.len();
            }
            _ => {}
        }
    }
    pieces.push(&sql[start..]);
    pieces
}
