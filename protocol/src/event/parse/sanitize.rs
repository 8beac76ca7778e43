//! Repairs invalid values that JavaScript and Python write into JSON: half of a surrogate pair,
//! left over when text was truncated (`"\ud83c"`), `NaN` and `Infinity`, and numbers beyond the
//! range of a double. Only the value itself is affected: a lone surrogate becomes U+FFFD, and a
//! number becomes null.

use std::borrow::Cow;

use serde::de::IgnoredAny;

/// A repaired event text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sanitized {
    pub text: String,
    has_halves: bool,
    has_numbers: bool,
}

impl Sanitized {
    /// A description of the repair for the sender.
    pub fn detail(&self) -> &'static str {
        match (self.has_halves, self.has_numbers) {
            (true, true) => {
                "half of a character became U+FFFD, and a number that JSON does not have (NaN, \
                 Infinity) became null"
            }
            (true, false) => {
                "half of a character (an escape from \\ud800 to \\udfff without its partner) \
                 became U+FFFD"
            }
            _ => "a number that JSON or a double does not have (NaN, Infinity, 1e999) became null",
        }
    }
}

/// Repairs the invalid values in an event. Returns `None` if it has none.
#[cold]
pub fn sanitize(text: &str) -> Option<Sanitized> {
    rewrite(text, |_| Cow::Borrowed("null"))
}

/// Returns the text with its invalid values replaced, so that its grammar can be checked. The
/// length does not change, so error positions are correct for the original.
pub(crate) fn mask(text: &str) -> Option<String> {
    rewrite(text, |length| Cow::Owned(format!("0.{}", "0".repeat(length - 2))))
        .map(|sanitized| sanitized.text)
}

/// Replaces the invalid values. `number` returns the replacement for a number of the given length,
/// which is at least 3 bytes.
fn rewrite(text: &str, number: impl Fn(usize) -> Cow<'static, str>) -> Option<Sanitized> {
    let bytes = text.as_bytes();
    let mut sanitized = Sanitized { text: String::new(), has_halves: false, has_numbers: false };
    let (mut at, mut copied, mut in_string) = (0, 0, false);
    while let Some(&byte) = bytes.get(at) {
        let (length, instead) = match byte {
            b'"' => {
                in_string = !in_string;
                (1, None)
            }
            b'\\' if in_string => match (utf16_unit(bytes, at), utf16_unit(bytes, at + 6)) {
                (Some(0xD800..=0xDBFF), Some(0xDC00..=0xDFFF)) => (12, None),
                (Some(0xD800..=0xDFFF), _) => {
                    sanitized.has_halves = true;
                    (6, Some(Cow::Borrowed("\\ufffd")))
                }
                _ => (2, None),
            },
            _ if in_string || !is_of_word(byte) => (1, None),
            _ => {
                let length = bytes[at..].iter().take_while(|&&b| is_of_word(b)).count();
                let is_odd = is_no_double(&text[at..at + length]);
                sanitized.has_numbers |= is_odd;
                (length, is_odd.then(|| number(length)))
            }
        };
        if let Some(instead) = instead {
            sanitized.text.push_str(&text[copied..at]);
            sanitized.text.push_str(&instead);
            copied = at + length;
        }
        at += length;
    }
    sanitized.text.push_str(&text[copied..]);
    (copied > 0).then_some(sanitized)
}

fn is_of_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.' | b'_' | b'$')
}

fn is_no_double(word: &str) -> bool {
    match word {
        "NaN" | "Infinity" | "-Infinity" => true,
        _ => {
            word.starts_with(|c: char| c == '-' || c.is_ascii_digit())
                && word.parse().is_ok_and(f64::is_infinite)
                && serde_json::from_str::<IgnoredAny>(word).is_ok()
        }
    }
}

/// The UTF-16 unit of the `\uXXXX` at `at`.
fn utf16_unit(bytes: &[u8], at: usize) -> Option<u16> {
    let digits = bytes.get(at..at + 6)?.strip_prefix(b"\\u")?;
    digits.iter().try_fold(0u16, |n, &d| Some(n << 4 | (d as char).to_digit(16)? as u16))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lone_surrogates_and_invalid_numbers_are_repaired_and_nothing_else() {
        for (text, expected) in [
            (r#"{"a":"x\ud83c"}"#, r#"{"a":"x\ufffd"}"#),
            (
                r#"{"a":"\udf89\ud83c\ud83c\udf89é\\ud83c"}"#,
                r#"{"a":"\ufffd\ufffd\ud83c\udf89é\\ud83c"}"#,
            ),
            (
                r#"{"a":NaN,"b":[-Infinity ,Infinity],"c":"NaN"}"#,
                r#"{"a":null,"b":[null ,null],"c":"NaN"}"#,
            ),
            (r#"{"a":-1e999,"b":1e9}"#, r#"{"a":null,"b":1e9}"#),
            ("NaN", "null"),
        ] {
            assert_eq!(sanitize(text).map(|m| m.text).as_deref(), Some(expected), "{text}");
            assert_eq!(mask(text).map(|m| m.len()), Some(text.len()), "{text}");
        }
        for text in [
            "",
            "{",
            r#"{"a":"\ud83c\udf89"}"#,
            "[xNaN,NaNs,01e999,nan,1e5]",
            "\"\\",
            "\"\\u",
            "\"\\é\"",
            "\"NaN",
        ] {
            assert_eq!(sanitize(text), None, "{text}");
        }
    }
}
