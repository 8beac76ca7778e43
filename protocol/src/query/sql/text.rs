//! Finds the parameters in a SQL text, such as `$days`, and tells whether the text is blank. To do
//! so, it recognises quoted text and comments.

use std::collections::BTreeSet;

/// Returns the length in bytes of the first token of `text`: a quoted text, a comment, or one byte
/// of anything else. `None` if the quoted text or comment is never closed.
pub fn part(text: &[u8]) -> Option<usize> {
    let behind = |from: usize, end: &[u8]| {
        let inside = text.get(from..)?.windows(end.len()).position(|bytes| bytes == end)?;
        Some(from + inside + end.len())
    };
    match text {
        // A doubled quote ends one quoted text and begins the next.
        [quote @ (b'\'' | b'"'), ..] => behind(1, &[*quote]),
        [b'$', b'$', ..] => behind(2, b"$$"),
        [b'-', b'-', ..] => behind(2, b"\n"),
        [b'/', b'*', ..] => behind(2, b"*/"),
        _ => Some(1),
    }
}

/// Whether the text has only white space and comments.
pub fn is_blank(text: &str) -> bool {
    let mut rest = text.as_bytes();
    while let Some(first) = rest.first() {
        if !first.is_ascii_whitespace() && !rest.starts_with(b"--") && !rest.starts_with(b"/*") {
            return false;
        }
        rest = &rest[part(rest).unwrap_or(rest.len())..];
    }
    true
}

const fn is_of_name(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

/// Names of the parameters in the text, such as `$days`.
pub fn parameters(text: &str) -> BTreeSet<&str> {
    let (bytes, mut at, mut found) = (text.as_bytes(), 0, BTreeSet::new());
    while at < bytes.len() {
        if bytes[at] != b'$' || bytes[at..].starts_with(b"$$") {
            at += part(&bytes[at..]).unwrap_or(bytes.len() - at);
            continue;
        }
        let begin = at + 1;
        let length = bytes[begin..].iter().take_while(|byte| is_of_name(**byte)).count();
        let name = &text[begin..begin + length];
        if name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') {
            found.insert(name);
        }
        at = begin + length;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_open_outside_of_quotations_and_comments() {
        let text = "select $a, '$b''$c', \"$d\" -- $e\n, $a || $f_1 /* $g */, $1, $$ it's $i $$, ü$h, '$open";
        assert_eq!(parameters(text).into_iter().collect::<Vec<_>>(), ["a", "f_1", "h"]);
    }
}
