//! Parses `COPY … TO STDOUT`, which psql sends for `\copy`.

use tallymesh_protocol::sql::CopyText;

use super::Command;
use super::tokens::Token;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyFormat {
    Binary,
    Text(CopyText),
    /// This option is unknown, or has a value that is not supported.
    Unsupported(String),
}

/// Parses `copy (select …) to stdout (format csv, header)` or `copy events (time, event) to stdout
/// csv`.
pub fn copy(sql: &str, tokens: &[Token<'_>]) -> Command {
    let end = tokens.windows(2).rposition(|words| words[0].is("to") && words[1].is("stdout"));
    let copied = end.and_then(|end| Some((query(sql, tokens.get(1..end)?)?, &tokens[end + 2..])));
    match copied {
        Some((query, options)) => Command::Copy { query, format: format(options) },
        None => Command::Query,
    }
}

/// Returns the query of a `COPY`. If the source is a table, builds a query that selects its
/// columns.
fn query(sql: &str, source: &[Token<'_>]) -> Option<String> {
    match source {
        [open, first, .., close] if open.text == "(" && close.text == ")" => {
            Some(sql[first.at..close.at].trim().to_owned())
        }
        [name, ..]
            if name.text.starts_with(|c: char| c == '"' || c == '_' || c.is_alphabetic()) =>
        {
            let end = source.last().map(|last| last.at + last.text.len())?;
            let (columns, end) = match source.iter().find(|token| token.text == "(") {
                Some(open) => (sql[open.at + 1..end].strip_suffix(')')?, open.at),
                None => ("*", end),
            };
            Some(format!("select {columns} from {}", sql[name.at..end].trim()))
        }
        _ => None,
    }
}

/// Reads options in parentheses, and those of older versions: `with csv header delimiter as ';'`.
fn format(options: &[Token<'_>]) -> CopyFormat {
    let is_filler = |token: &Token<'_>| {
        ["(", ")", ",", "with", "as", "format"].iter().any(|filler| token.is(filler))
    };
    let mut options = options.iter().copied().filter(|token| !is_filler(token)).peekable();
    let (mut is_binary, mut is_csv, mut has_header) = (false, false, false);
    let (mut delimiter, mut null) = (None, None);
    while let Some(option) = options.next() {
        let option = option.plain().to_lowercase();
        let is_supported = match option.as_str() {
            "text" => true,
            "binary" => {
                is_binary = true;
                true
            }
            "csv" => {
                is_csv = true;
                true
            }
            "header" => {
                let is_one_of =
                    |words: [&str; 3], token: &Token<'_>| words.iter().any(|word| token.is(word));
                let is_off = options.next_if(|token| is_one_of(["false", "off", "0"], token));
                if is_off.is_none() {
                    options.next_if(|token| is_one_of(["true", "on", "1"], token));
                }
                has_header = is_off.is_none();
                true
            }
            "delimiter" => {
                delimiter = value(&mut options).and_then(|text| match text.as_bytes() {
                    [b'"' | b'\\' | b'\r' | b'\n'] => None,
                    [byte] => Some(*byte),
                    _ => None,
                });
                delimiter.is_some()
            }
            "null" => {
                null = value(&mut options);
                null.is_some()
            }
            "quote" | "escape" => value(&mut options).as_deref() == Some("\""),
            "encoding" => value(&mut options).is_some_and(|name| {
                ["utf8", "utf-8"].iter().any(|utf8| name.eq_ignore_ascii_case(utf8))
            }),
            _ => false,
        };
        if !is_supported {
            return CopyFormat::Unsupported(option);
        }
    }
    if is_binary {
        return CopyFormat::Binary;
    }
    CopyFormat::Text(CopyText {
        is_csv,
        has_header,
        delimiter: delimiter.unwrap_or(if is_csv { b',' } else { b'\t' }),
        null: null.unwrap_or_else(|| if is_csv { "" } else { "\\N" }.to_owned()),
    })
}

fn value<'s>(options: &mut impl Iterator<Item = Token<'s>>) -> Option<String> {
    let value = options.next()?;
    // `E'\t'` is a tab.
    if value.is("e") {
        return Some(options.next()?.plain().replace("\\t", "\t").replace("\\\\", "\\"));
    }
    Some(value.plain())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::statement::command;

    fn text(is_csv: bool, has_header: bool, delimiter: u8, null: &str) -> CopyFormat {
        CopyFormat::Text(CopyText { is_csv, has_header, delimiter, null: null.to_owned() })
    }

    #[test]
    fn options_are_read_in_both_ways_of_writing_them() {
        for (options, right) in [
            ("", text(false, false, b'\t', "\\N")),
            ("(format text, header off, null '-')", text(false, false, b'\t', "-")),
            ("WITH (FORMAT CSV, HEADER)", text(true, true, b',', "")),
            ("(format 'csv', header true, delimiter ';')", text(true, true, b';', "")),
            ("csv header", text(true, true, b',', "")),
            ("with csv header delimiter as E'\\t' null 'none'", text(true, true, b'\t', "none")),
            ("(encoding 'UTF8', quote '\"')", text(false, false, b'\t', "\\N")),
            ("with binary", CopyFormat::Binary),
            ("(format binary)", CopyFormat::Binary),
            ("(format json)", CopyFormat::Unsupported("json".to_owned())),
            ("csv force quote *", CopyFormat::Unsupported("force".to_owned())),
            ("(delimiter ';;')", CopyFormat::Unsupported("delimiter".to_owned())),
        ] {
            let query = "select 1".to_owned();
            assert_eq!(
                command(&format!("copy (select 1) to stdout {options}")),
                Command::Copy { query, format: right },
                "{options}"
            );
        }
    }

    #[test]
    fn a_table_is_copied_by_its_name() {
        for (source, right) in [
            ("events", "select * from events"),
            ("public.\"events\"", "select * from public.\"events\""),
            ("events (time, \"user\")", "select time, \"user\" from events"),
            ("(select (1) )", "select (1)"),
        ] {
            let Command::Copy { query, .. } = command(&format!("copy {source} to stdout")) else {
                panic!("{source} is not copied");
            };
            assert_eq!(query, right);
        }
    }
}
