//! Works around differences between promql-parser 0.11 and Prometheus, before parsing. The parser
//! drops parts of a duration whose number exceeds 32 bits (it reads `99999999999d5m` as `5m`),
//! panics on seconds that exceed a `std::time::Duration`, and expects escapes in raw strings.

use std::borrow::Cow;

use tallymesh_protocol::time::{MINUTE_MS, SECOND_MS};

use super::excerpt;
use crate::limits::PROMQL_RANGE_MS_MAX;

/// Duration units, longest first, because `ms` also begins with `m`.
const UNITS: [&str; 7] = ["ms", "s", "m", "h", "d", "w", "y"];

/// Checks all durations in an expression.
///
/// # Errors
/// The parser would misread a duration. The message describes the first such duration.
pub fn check(expression: &str) -> Result<(), String> {
    let mut before = None;
    let (mut in_brackets, mut is_offset) = (false, false);
    for (first, token) in tokens(expression) {
        match first {
            '#' => continue,
            c if c.is_whitespace() => continue,
            '[' => in_brackets = true,
            ']' => in_brackets = false,
            c if c.is_ascii_digit() || c == '.' => {
                check_duration(token)?;
                if in_brackets || is_offset {
                    check_seconds(token)?;
                }
            }
            _ => {}
        }
        is_offset = match first {
            '+' | '-' => is_offset,
            // `offset` is a keyword only after an operand; elsewhere it is a metric name.
            _ => token.eq_ignore_ascii_case("offset") && before.is_some_and(ends_operand),
        };
        before = token.chars().last();
    }
    Ok(())
}

/// Checks a single duration: all its numbers must fit into 32 bits.
///
/// # Errors
/// Like `check`. Text that is not a duration passes.
pub fn check_duration(word: &str) -> Result<(), String> {
    let mut rest = word;
    let mut is_over = false;
    while !rest.is_empty() {
        let (number, unit) =
            rest.split_at(rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len()));
        let Some(after) =
            UNITS.iter().find_map(|name| unit.strip_prefix(name)).filter(|_| !number.is_empty())
        else {
            return Ok(());
        };
        is_over |= number.parse::<u32>().is_err();
        rest = after;
    }
    if is_over {
        Err(format!("the duration `{}` contains a number over {}", excerpt(&word), u32::MAX))
    } else {
        Ok(())
    }
}

/// Rounds up to whole minutes.
pub const fn whole_minutes(ms: i64) -> i64 {
    let minutes = ms / MINUTE_MS + (ms % MINUTE_MS != 0) as i64;
    minutes * MINUTE_MS
}

/// Formats a duration for messages, as in `90s` or `5m`.
pub fn format_duration(ms: i64) -> String {
    if ms % MINUTE_MS == 0 {
        format!("{}m", ms / MINUTE_MS)
    } else {
        format!("{}s", ms as f64 / SECOND_MS as f64)
    }
}

/// Checks a plain number in place of a duration, which is in seconds.
fn check_seconds(word: &str) -> Result<(), String> {
    let hexadecimal = word.strip_prefix("0x").or_else(|| word.strip_prefix("0X"));
    let seconds = match hexadecimal {
        Some(digits) => digits
            .chars()
            .try_fold(0.0, |sum, c| c.to_digit(16).map(|digit| sum * 16.0 + f64::from(digit))),
        None => word.parse().ok(),
    };
    match seconds {
        Some(seconds) if seconds > (PROMQL_RANGE_MS_MAX / 1_000) as f64 => Err(format!(
            "the duration `{}` (in seconds) is over {} days",
            excerpt(&word),
            PROMQL_RANGE_MS_MAX / 86_400_000
        )),
        _ => Ok(()),
    }
}

fn ends_operand(c: char) -> bool {
    c.is_alphanumeric() || matches!(c, '_' | ':' | ')' | ']' | '}')
}

/// Splits an expression into strings, comments, words, numbers and single characters. Returns each
/// with its first character.
pub fn tokens(expression: &str) -> impl Iterator<Item = (char, &str)> {
    let mut rest = expression;
    std::iter::from_fn(move || {
        let first = rest.chars().next()?;
        let (token, after) = rest.split_at(token_bytes(rest, first));
        rest = after;
        Some((first, token))
    })
}

/// Replaces raw strings (in backticks) by quoted strings with escapes.
pub fn without_raw_strings(expression: &str) -> Cow<'_, str> {
    if !expression.contains('`') {
        return expression.into();
    }
    let quoted = |(first, token): (char, &str)| match token
        .strip_prefix('`')
        .and_then(|t| t.strip_suffix('`'))
    {
        Some(raw) if first == '`' => {
            format!("\"{}\"", raw.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
        }
        _ => token.to_owned(),
    };
    tokens(expression).map(quoted).collect::<String>().into()
}

/// Returns the length of the first token.
fn token_bytes(text: &str, first: char) -> usize {
    match first {
        '"' | '\'' | '`' => string_bytes(text, first),
        '#' => text.find('\n').unwrap_or(text.len()),
        c if c.is_alphanumeric() || matches!(c, '_' | '.') => {
            word_bytes(text, c.is_ascii_digit() || c == '.')
        }
        c => c.len_utf8(),
    }
}

fn string_bytes(text: &str, quote: char) -> usize {
    let mut is_escaped = true;
    let end = text.char_indices().find(|&(_, c)| {
        let is_end = c == quote && !is_escaped;
        // Initially true, so that the opening quote does not end the string.
        is_escaped = c == '\\' && !is_escaped && quote != '`';
        is_end
    });
    end.map_or(text.len(), |(at, c)| at + c.len_utf8())
}

/// Names may contain colons. Numbers may have an exponent with a sign.
fn word_bytes(text: &str, is_number: bool) -> usize {
    let is_decimal = is_number && !text.starts_with("0x") && !text.starts_with("0X");
    let mut last = ' ';
    let end = text.char_indices().find(|&(_, c)| {
        let is_sign = is_decimal && matches!(c, '+' | '-') && matches!(last, 'e' | 'E');
        last = c;
        !(c.is_alphanumeric() || matches!(c, '_' | '.') || (c == ':' && !is_number) || is_sign)
    });
    end.map_or(text.len(), |(at, _)| at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_parser_would_read_otherwise_is_refused_by_its_name() {
        for (text, named) in [
            ("rate(a[99999999999d5m])", "99999999999d5m"),
            ("rate(a[1d4294967296ms])", "1d4294967296ms"),
            ("a offset 99999999999d5m", "99999999999d5m"),
            ("a offset -99999999999w", "99999999999w"),
            ("a > 99999999999d5m", "99999999999d5m"),
            ("max_over_time(a[1h:99999999999d5m])", "99999999999d5m"),
            ("increase(a[999999999999999999999999999])", "999999999999999999999999999"),
            ("increase(a[1e+300])", "1e+300"),
            ("a{b=\"]\"}[ # ]\n1e300 ]", "1e300"),
            ("a OFFSET + 0xffffffffffffffffff", "0xffffffffffffffffff"),
            ("(a) offset 1e30", "1e30"),
            ("a{x=\"\\\"\"} offset 1e30", "1e30"),
        ] {
            let said = check(text).expect_err(text);
            assert!(said.starts_with(&format!("the duration `{named}`")), "{text}: {said}");
        }
    }

    #[test]
    fn strings_in_backticks_have_no_escapes() {
        for (text, read) in [
            ("a{b=~`\\d \"x\"`}", "a{b=~\"\\\\d \\\"x\\\"\"}"),
            ("a{b=`\\`,c=\"`\"} # `", "a{b=\"\\\\\",c=\"`\"} # `"),
            ("a{b=`c\nd`}", "a{b=\"c\\nd\"}"),
            ("a{b=`c}", "a{b=`c}"),
        ] {
            assert_eq!(without_raw_strings(text), read, "{text}");
        }
    }

    #[test]
    fn check_accepts_durations_in_range_and_ignores_other_text() {
        for text in [
            "rate(a[5m])",
            "a[4294967295s]",
            "a offset 1y2w3d4h5m6s7ms",
            "a{x=\"99999999999d5m\"} + a{x='\\'99999999999d'}",
            "a # 99999999999d5m\n + 1",
            "job:99999999999d:rate[5m]",
            "a > 1e300",
            "offset + 1e300",
            "sum(offset + 1e300)",
            "a[3600]",
            "a[0x10]",
            "max_over_time(a[1h:5m])",
            "a[",
            "\"",
            "5zz",
            ".",
        ] {
            assert_eq!(check(text), Ok(()), "{text}");
        }
    }
}
