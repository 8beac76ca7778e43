//! Splits text into statements, and marks the place of an error in them.

use tallymesh_protocol::sql::text::{is_blank, part};

/// How much of a long line with an error is shown, in characters.
const LINE_CHARS_SHOWN: usize = 100;

/// One statement, without its `;`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Statement<'t> {
    pub text: &'t str,
    /// Number of lines before the statement in the whole text.
    pub lines_before: usize,
}

/// The position of the first `;` that ends a statement.
fn end(text: &str) -> Option<usize> {
    let text = text.as_bytes();
    let mut at = 0;
    while at < text.len() {
        if text[at] == b';' {
            return Some(at);
        }
        at += part(&text[at..])?;
    }
    None
}

/// Splits a text into statements. Parts that contain only comments are left out.
pub fn statements(text: &str) -> Vec<Statement<'_>> {
    let (mut all, mut begin) = (Vec::new(), 0);
    while begin < text.len() {
        let rest = &text[begin..];
        let length = end(rest).unwrap_or(rest.len());
        let own = rest[..length].trim_start();
        if !is_blank(own) {
            let before = &text[..begin + length - own.len()];
            all.push(Statement {
                text: own.trim_end(),
                lines_before: before.matches('\n').count(),
            });
        }
        begin += length + 1;
    }
    all
}

/// Whether Enter should run the text: its last statement ends with `;`, or an empty line follows.
pub fn is_done(text: &str) -> bool {
    let mut rest = text;
    while let Some(at) = end(rest) {
        rest = &rest[at + 1..];
    }
    let is_ended = rest.len() < text.len() && is_blank(rest);
    is_ended || text.rsplit('\n').next().is_none_or(|last| last.trim().is_empty())
}

impl Statement<'_> {
    /// Returns a line of the statement with a marker under the given column. `line` and `column`
    /// count from 1.
    pub fn marked(&self, line: usize, column: usize) -> Option<String> {
        let text = self.text.lines().nth(line.checked_sub(1)?)?;
        let place = column.saturating_sub(1).min(text.chars().count());
        let from = place.saturating_sub(LINE_CHARS_SHOWN / 2);
        let plain = |c: char| if c.is_control() { ' ' } else { c };
        let shown: String = text.chars().skip(from).take(LINE_CHARS_SHOWN).map(plain).collect();
        let number = (self.lines_before + line).to_string();
        let (below, gap) = (" ".repeat(number.len()), " ".repeat(place - from));
        Some(format!("  {number} | {shown}\n  {below} | {gap}^"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(text: &str) -> Vec<&str> {
        statements(text).into_iter().map(|statement| statement.text).collect()
    }

    #[test]
    fn a_semicolon_ends_a_statement_unless_it_is_quoted_or_in_a_comment() {
        assert_eq!(
            texts("select ';', \";\" -- a; b\n, 1; select 'it''s;' /* ; */"),
            ["select ';', \";\" -- a; b\n, 1", "select 'it''s;' /* ; */"]
        );
        assert_eq!(texts("-- only a comment\n;; \n"), Vec::<&str>::new());
        assert_eq!(texts("select 'ü;ö"), ["select 'ü;ö"], "the node says what is wrong with it");
        let second = statements("select 1;\n\n  select\n2")[1];
        assert_eq!((second.text, second.lines_before), ("select\n2", 2));
    }

    #[test]
    fn enter_runs_what_is_ended_and_what_an_empty_line_follows() {
        for (text, done) in [
            ("select 1", false),
            ("select 1;", true),
            ("select 1; -- that was it", true),
            ("select 1; select", false),
            ("select ';", false),
            ("select 1\n", true),
            ("", true),
        ] {
            assert_eq!(is_done(text), done, "{text:?}");
        }
    }

    #[test]
    fn an_error_is_marked_in_the_line_of_the_whole_text() {
        let statement = Statement { text: "select *\nfrom\tevnts", lines_before: 9 };
        assert_eq!(statement.marked(2, 6).as_deref(), Some("  11 | from evnts\n     |      ^"));
        assert_eq!((statement.marked(0, 1), statement.marked(3, 1)), (None, None));
        let long = "x".repeat(500);
        let shown = Statement { text: &long, lines_before: 0 }.marked(1, 300).expect("there");
        let [line, mark] = shown.lines().collect::<Vec<_>>()[..] else { panic!("{shown}") };
        assert!(line.len() < 110 && mark.len() < line.len(), "{shown}");
    }
}
