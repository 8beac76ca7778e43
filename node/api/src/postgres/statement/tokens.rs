//! Splits a text into statements and their tokens.

use std::ops::Range;

/// A word, a quoted text, or a single character.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Token<'s> {
    pub text: &'s str,
    /// Byte offset in the statement.
    pub at: usize,
}

impl<'s> Token<'s> {
    pub fn is(&self, word: &str) -> bool {
        self.text.eq_ignore_ascii_case(word)
    }

    /// Returns an identifier, which is lower case unless it has quotes.
    pub fn name(&self) -> String {
        if self.text.starts_with('"') { self.plain() } else { self.text.to_lowercase() }
    }

    /// Returns the text without its quotes.
    pub fn plain(&self) -> String {
        match self.text.chars().next() {
            Some(quote @ ('"' | '\'')) => {
                let inner = self
                    .text
                    .strip_prefix(quote)
                    .and_then(|rest| rest.strip_suffix(quote))
                    .unwrap_or_default();
                inner.replace(&format!("{quote}{quote}"), &quote.to_string())
            }
            _ => self.text.to_owned(),
        }
    }
}

/// Splits a statement into tokens and drops comments. An unterminated string extends to the end of
/// the input.
pub fn tokens(sql: &str) -> Vec<Token<'_>> {
    let (bytes, mut tokens, mut at) = (sql.as_bytes(), Vec::new(), 0);
    let find = |what: &str, from: usize| {
        sql.get(from..)
            .and_then(|rest| rest.find(what))
            .map_or(sql.len(), |found| from + found + what.len())
    };
    while let Some(&byte) = bytes.get(at) {
        let begin = at;
        match byte {
            _ if byte.is_ascii_whitespace() => {
                at += 1;
                continue;
            }
            b'-' if bytes.get(at + 1) == Some(&b'-') => {
                at = find("\n", at);
                continue;
            }
            b'/' if bytes.get(at + 1) == Some(&b'*') => {
                // PostgreSQL's block comments nest.
                let mut depth = 0;
                loop {
                    match bytes.get(at..at + 2) {
                        Some(b"/*") => (depth, at) = (depth + 1, at + 2),
                        Some(b"*/") => (depth, at) = (depth - 1, at + 2),
                        Some(_) => at += 1,
                        None => at = bytes.len(),
                    }
                    if depth == 0 || at >= bytes.len() {
                        break;
                    }
                }
                continue;
            }
            b'\'' | b'"' => {
                let has_escapes = tokens
                    .last()
                    .is_some_and(|before: &Token<'_>| before.is("e") && before.at + 1 == at);
                at += 1;
                while let Some(&inner) = bytes.get(at) {
                    at += 1;
                    if inner == b'\\' && has_escapes {
                        at += 1;
                    } else if inner == byte {
                        // A doubled quote is an escaped one.
                        if bytes.get(at) != Some(&byte) {
                            break;
                        }
                        at += 1;
                    }
                }
            }
            b'$' if bytes.get(at + 1).is_some_and(|next| !next.is_ascii_digit()) => {
                let tag = sql.get(at..find("$", at + 1)).filter(|tag| {
                    tag.bytes().all(|b| b == b'$' || b == b'_' || b.is_ascii_alphanumeric())
                });
                at = tag.map_or(at + 1, |tag| find(tag, at + tag.len()));
            }
            _ if byte == b'_' || byte.is_ascii_alphanumeric() || !byte.is_ascii() => {
                while bytes.get(at).is_some_and(|byte| {
                    matches!(byte, b'_' | b'$' | b'.')
                        || byte.is_ascii_alphanumeric()
                        || !byte.is_ascii()
                }) {
                    at += 1;
                }
            }
            _ => at += 1,
        }
        at = at.min(bytes.len());
        tokens.push(Token { text: sql.get(begin..at).unwrap_or_default(), at: begin });
    }
    tokens
}

/// Returns the range of each statement in a text with several.
pub fn split(sql: &str) -> Vec<Range<usize>> {
    let (mut statements, mut begin): (_, Option<usize>) = (Vec::new(), None);
    for token in tokens(sql) {
        if token.text == ";" {
            statements.extend(begin.take().map(|begin| begin..token.at));
        } else {
            begin.get_or_insert(token.at);
        }
    }
    statements.extend(begin.map(|begin| begin..sql.len()));
    statements
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_end_at_semicolons_that_are_no_part_of_a_text() {
        let found =
            |sql: &'static str| split(sql).into_iter().map(|range| &sql[range]).collect::<Vec<_>>();
        assert_eq!(
            found(" select 1 ; ;select ';', \";\" -- ;\n, $a$;$a$;"),
            ["select 1 ", "select ';', \";\" -- ;\n, $a$;$a$"]
        );
        assert_eq!(
            found("/* a /* ; */ ; */ select E'\\';' ; select $1"),
            ["select E'\\';' ", "select $1"]
        );
        assert_eq!(found("select 'é;"), ["select 'é;"]);
        for odd in ["", "--", "/*", "$", "$$", "'", "\"", "E'\\", "$é$ ;", "é'"] {
            assert!(split(odd).len() <= 2, "{odd}");
        }
    }
}
