//! Reference implementations of the parser's rules for invalid values, which `oracle` uses. They
//! decide when only the invalid item of a list is rejected, and when a value is repaired so that
//! its event is still accepted.

use serde_json::Value;
use serde_json::value::RawValue;

/// Replaces unpaired surrogates by U+FFFD, and numbers that JSON or a double cannot represent by
/// `number(length)`.
pub(super) fn replaced(text: &str, number: impl Fn(usize) -> String) -> String {
    let mut out = String::new();
    let mut rest = text;
    let mut in_string = false;
    while let Some(first) = rest.chars().next() {
        let is_word = |c: char| c.is_ascii_alphanumeric() || "+-._$".contains(c);
        let taken = if in_string && first == '\\' {
            match (unit(rest), rest.get(6..).and_then(unit)) {
                (Some(high), Some(low))
                    if (0xD800..0xDC00).contains(&high) && (0xDC00..0xE000).contains(&low) =>
                {
                    12
                }
                (Some(half), _) if (0xD800..0xE000).contains(&half) => {
                    out.push_str("\\ufffd");
                    rest = &rest[6..];
                    continue;
                }
                _ => 1 + rest[1..].chars().next().map_or(0, char::len_utf8),
            }
        } else if !in_string && is_word(first) {
            let word = &rest[..rest.find(|c| !is_word(c)).unwrap_or(rest.len())];
            let is_endless =
                word.parse::<f64>().is_ok_and(f64::is_infinite) && !word.contains(['i', 'I']);
            if ["NaN", "Infinity", "-Infinity"].contains(&word)
                || (is_endless && serde_json::from_str::<&RawValue>(word).is_ok())
            {
                out.push_str(&number(word.len()));
                rest = &rest[word.len()..];
                continue;
            }
            word.len()
        } else {
            in_string ^= first == '"';
            first.len_utf8()
        };
        out.push_str(&rest[..taken]);
        rest = &rest[taken..];
    }
    out
}

fn unit(text: &str) -> Option<u32> {
    let digits = text.strip_prefix("\\u")?.get(..4)?;
    if digits.bytes().all(|b| b.is_ascii_hexdigit()) {
        u32::from_str_radix(digits, 16).ok()
    } else {
        None
    }
}

/// Removes white space at both ends, as JSON defines it.
fn trimmed(bytes: &[u8]) -> &[u8] {
    let is_text = |b: &u8| !b" \t\r\n".contains(b);
    let start = bytes.iter().position(is_text).unwrap_or(bytes.len());
    let end = bytes.iter().rposition(is_text).map_or(start, |last| last + 1);
    &bytes[start..end]
}

/// Splits a list with invalid items at its commas. `None` if an invalid item may contain others, or
/// if no item is valid JSON.
pub(super) fn list_with_bad_items(
    body: &[u8],
    is_json: impl Fn(&[u8]) -> bool,
) -> Option<Vec<&[u8]>> {
    let inner = trimmed(body).strip_prefix(b"[")?.strip_suffix(b"]")?;
    let (mut items, mut start) = (Vec::new(), 0);
    let (mut brackets, mut in_string, mut at) = (Vec::new(), false, 0);
    loop {
        match inner.get(at) {
            None if brackets.is_empty() && !in_string => break,
            None => return None,
            Some(b',') if brackets.is_empty() && !in_string => {
                items.push(trimmed(&inner[start..at]));
                start = at + 1;
            }
            Some(b'\\') if in_string => at += 1,
            Some(b'"') => in_string = !in_string,
            Some(open @ (b'{' | b'[')) if !in_string => brackets.push(*open),
            Some(close @ (b'}' | b']')) if !in_string => {
                brackets.pop().filter(|open| *open == *close - 2)?;
            }
            Some(_) => {}
        }
        at += 1;
    }
    items.push(trimmed(&inner[start..]));
    let is_one = |item: &&[u8]| is_json(item) || is_one_broken_value(item);
    (items.iter().all(is_one) && items.iter().any(|item| is_json(item))).then_some(items)
}

/// Whether this is a single value, judging by its brackets. Each string must have punctuation on
/// both sides.
fn is_one_broken_value(item: &[u8]) -> bool {
    let Some(first) = item.first() else { return false };
    if !b"{[\"".contains(first) {
        return *first != b':' && !item.iter().any(|b| b"{}[]\" \t\r\n".contains(b));
    }
    // Collapse each string to a single quote character, so that its neighbours are easy to check.
    let (mut plain, mut at) = (Vec::new(), 0);
    while let Some(&byte) = item.get(at) {
        if byte == b'"' {
            at += 1;
            while item.get(at).is_some_and(|b| *b != b'"') {
                at += if item[at] == b'\\' { 2 } else { 1 };
            }
            plain.push(b'"');
        } else if !b" \t\r\n".contains(&byte) {
            plain.push(byte);
        }
        at += 1;
    }
    let mut depth = 0;
    for (at, byte) in plain.iter().enumerate() {
        let before = at.checked_sub(1).map_or(b',', |at| plain[at]);
        let behind = plain.get(at + 1).copied().unwrap_or(b',');
        match byte {
            b'"' if !b"{[,:".contains(&before) || !b",:]}".contains(&behind) => return false,
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth -= 1,
            _ => {}
        }
        if depth > 64 || (depth == 0 && at + 1 < plain.len()) {
            return false;
        }
    }
    true
}

/// Replaces a value of the wrong type as the parser does: a `value` that is not a number becomes
/// null, and `properties` that are an object encoded as a string become that object. Other events
/// are left unchanged.
pub(super) fn without_misfit(text: &str, field: &str) -> String {
    let Ok(Value::Object(event)) = serde_json::from_str(text) else { return text.to_owned() };
    let sent = event.get(field);
    let instead = match (field, sent) {
        ("value", Some(Value::String(sent))) => {
            (!sent.trim_ascii().is_empty() && number_in_text(sent).is_none()).then_some("null")
        }
        ("value", Some(Value::Bool(_) | Value::Array(_) | Value::Object(_))) => Some("null"),
        ("properties", Some(Value::String(held))) => Some(held.trim_ascii()).filter(|held| {
            held.starts_with('{') && serde_json::from_str::<&RawValue>(held).is_ok()
        }),
        _ => None,
    };
    match (instead, text.trim_end_matches([' ', '\t', '\r', '\n']).strip_suffix('}')) {
        (Some(instead), Some(members)) => format!("{members},\"{field}\":{instead}}}"),
        _ => text.to_owned(),
    }
}

/// Parses a number that was sent as a string.
pub(super) fn number_in_text(text: &str) -> Option<f64> {
    let number = text.trim_ascii();
    let is_plain = number.chars().all(|c| "0123456789+-.eE".contains(c));
    number.parse::<f64>().ok().filter(|n| is_plain && n.is_finite())
}
