//! Recognizes statements that only concern the session, such as `SET` and `BEGIN`. They need no SQL
//! process.

mod copy;
mod tokens;

pub use copy::CopyFormat;
use copy::copy;
pub use tokens::split;
use tokens::{Token, tokens};

/// Types of literals, as numbered by PostgreSQL.
const UNKNOWN: u32 = 0;
const BOOL: u32 = 16;
const INT8: u32 = 20;
const NUMERIC: u32 = 1_700;

/// The type of a literal, and its value as text. `None` is null.
pub type Literal = (u32, Option<String>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    Empty,
    Begin,
    /// `COMMIT` (true) or `ROLLBACK`.
    End(bool),
    /// `ROLLBACK TO SAVEPOINT`.
    RollbackToSavepoint,
    Set {
        name: String,
        value: String,
        is_local: bool,
    },
    /// One setting, or all of them.
    Reset(Option<String>),
    Show(String),
    Declare {
        name: String,
        query: String,
        /// `WITH HOLD`: it outlives its transaction.
        is_held: bool,
    },
    Fetch {
        name: String,
        count: Option<usize>,
        returns_rows: bool,
    },
    /// `COPY (query) TO STDOUT`
    Copy {
        query: String,
        format: CopyFormat,
    },
    Prepare {
        name: String,
        query: String,
    },
    Execute {
        name: String,
        /// `None` if any argument is not a literal.
        arguments: Option<Vec<Literal>>,
    },
    /// One cursor, or all of them.
    Close(Option<String>),
    /// One prepared statement, or all of them.
    Deallocate(Option<String>),
    /// `DISCARD ALL`: resets the session to its initial state.
    Discard,
    /// A no-op with this command tag.
    NoOp(&'static str),
    /// Anything else is a query for the SQL process.
    Query,
}

pub fn command(sql: &str) -> Command {
    let tokens = tokens(sql);
    let word =
        |at: usize| tokens.get(at).map(|token| token.text.to_lowercase()).unwrap_or_default();
    let one = |at: usize| tokens.get(at).filter(|token| !token.is("all"));
    let named = |at: usize| one(at).map(Token::name);
    match word(0).as_str() {
        "" => Command::Empty,
        "begin" => Command::Begin,
        "start" if word(1) == "transaction" => Command::Begin,
        "commit" | "end" => Command::End(true),
        "rollback" if tokens.iter().any(|token| token.is("to")) => Command::RollbackToSavepoint,
        "rollback" | "abort" => Command::End(false),
        "savepoint" => Command::NoOp("SAVEPOINT"),
        "release" => Command::NoOp("RELEASE"),
        "listen" => Command::NoOp("LISTEN"),
        "unlisten" => Command::NoOp("UNLISTEN"),
        "discard" if word(1) == "all" => Command::Discard,
        "discard" => Command::NoOp("DISCARD"),
        "deallocate" => Command::Deallocate(named(if word(1) == "prepare" { 2 } else { 1 })),
        "close" => Command::Close(named(1)),
        "reset" => Command::Reset(one(1).map(Token::plain)),
        "show" if word(1) == "transaction" => Command::Show("transaction_isolation".to_owned()),
        "show" if word(1) == "time" => Command::Show("TimeZone".to_owned()),
        "show" if word(1) == "session" => Command::Show("session_authorization".to_owned()),
        "show" => Command::Show(one(1).map_or_else(|| "all".to_owned(), Token::plain)),
        "set" => set(sql, &tokens),
        "declare" => declare(sql, &tokens),
        "fetch" | "move" => fetch(&tokens),
        "copy" => copy(sql, &tokens),
        "prepare" => prepare(sql, &tokens),
        "execute" => execute(&tokens),
        _ => Command::Query,
    }
}

fn set(sql: &str, tokens: &[Token<'_>]) -> Command {
    let word =
        |at: usize| tokens.get(at).map(|token| token.text.to_lowercase()).unwrap_or_default();
    let is_local = word(1) == "local";
    let at = if is_local
        || (word(1) == "session"
            && !["characteristics", "authorization"].contains(&word(2).as_str()))
    {
        2
    } else {
        1
    };
    if ["transaction", "session", "role", "constraints"].contains(&word(at).as_str()) {
        return Command::NoOp("SET");
    }
    let (name, value) = match (word(at).as_str(), word(at + 1).as_str()) {
        ("time", "zone") => ("TimeZone".to_owned(), at + 2),
        ("names", _) => ("client_encoding".to_owned(), at + 1),
        (_, "=" | "to") => (tokens[at].plain(), at + 2),
        _ => return Command::Query,
    };
    let value = match tokens.get(value..) {
        Some([only]) => only.plain(),
        // Sequelize sends `set time zone interval '+02:00' hour to minute`.
        Some([first, offset, ..]) if first.is("interval") => offset.plain(),
        // Lists are kept as written.
        Some([first, ..]) => sql[first.at..].trim().to_owned(),
        _ => return Command::Query,
    };
    Command::Set { name, value, is_local }
}

/// Parses `declare "name" [binary] [no scroll] cursor [with hold] for select …`.
fn declare(sql: &str, tokens: &[Token<'_>]) -> Command {
    let end = tokens.iter().position(|token| token.is("for"));
    match (tokens.get(1), end.and_then(|end| tokens.get(end + 1))) {
        (Some(name), Some(query)) => {
            let before = |count| end.and_then(|end| tokens.get(end.checked_sub(count)?));
            let is_held = before(2).is_some_and(|word| word.is("with"))
                && before(1).is_some_and(|word| word.is("hold"));
            Command::Declare { name: name.name(), query: sql[query.at..].to_owned(), is_held }
        }
        _ => Command::Query,
    }
}

/// Parses `prepare name (text, int) as select …`. The types are not needed, because the query
/// implies them.
fn prepare(sql: &str, tokens: &[Token<'_>]) -> Command {
    let end = tokens.iter().position(|token| token.is("as"));
    match (tokens.get(1), end.and_then(|end| tokens.get(end + 1))) {
        (Some(name), Some(query)) => {
            Command::Prepare { name: name.name(), query: sql[query.at..].to_owned() }
        }
        _ => Command::Query,
    }
}

/// Parses `execute name ('text', 12, null)`.
fn execute(tokens: &[Token<'_>]) -> Command {
    let [_, name, arguments @ ..] = tokens else { return Command::Query };
    let arguments = match arguments {
        [] => Some(Vec::new()),
        [open, inner @ .., close] if open.text == "(" && close.text == ")" => {
            inner.split(|token| token.text == ",").map(literal).collect()
        }
        _ => None,
    };
    Command::Execute { name: name.name(), arguments }
}

fn literal(tokens: &[Token<'_>]) -> Option<Literal> {
    // The type in `'2026-12-20'::date` is not needed either.
    let end = tokens.iter().position(|token| token.text == ":").unwrap_or(tokens.len());
    let number = |text: String| {
        let of = if text.parse::<i64>().is_ok() { INT8 } else { NUMERIC };
        text.parse::<f64>().is_ok().then_some((of, Some(text)))
    };
    match &tokens[..end] {
        [null] if null.is("null") => Some((UNKNOWN, None)),
        [value] if value.is("true") || value.is("false") => {
            Some((BOOL, Some(value.text.to_lowercase())))
        }
        [value] if value.text.starts_with('\'') => Some((UNKNOWN, Some(value.plain()))),
        [value] if value.text.starts_with(|c: char| c.is_ascii_digit()) => {
            number(value.text.to_owned())
        }
        [sign, value] if sign.text == "-" => number(format!("-{}", value.text)),
        _ => None,
    }
}

/// Parses `fetch [forward] [count | all | next] [from | in] name`.
fn fetch(tokens: &[Token<'_>]) -> Command {
    let (Some((first, rest)), Some(name)) = (tokens.split_first(), tokens.last()) else {
        return Command::Query;
    };
    if rest.iter().any(|token| {
        ["backward", "prior", "absolute", "relative", "last", "-", "0"]
            .iter()
            .any(|word| token.is(word))
    }) {
        return Command::Query;
    }
    let count = if rest.iter().any(|token| token.is("all")) {
        None
    } else {
        Some(rest.iter().find_map(|token| token.text.parse().ok()).unwrap_or(1))
    };
    Command::Fetch { name: name.name(), count, returns_rows: first.is("fetch") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_about_the_session_is_known_by_its_words() {
        let set = |name: &str, value: &str, is_local| Command::Set {
            name: name.to_owned(),
            value: value.to_owned(),
            is_local,
        };
        for (sql, right) in [
            ("", Command::Empty),
            ("-- nothing", Command::Empty),
            ("/* pool */ SELECT 1", Command::Query),
            ("BEGIN READ ONLY", Command::Begin),
            ("START TRANSACTION", Command::Begin),
            ("ROLLBACK", Command::End(false)),
            ("rollback to savepoint a", Command::RollbackToSavepoint),
            ("SET application_name = 'my ''app'''", set("application_name", "my 'app'", false)),
            ("SET search_path = \"$user\", public", set("search_path", "\"$user\", public", false)),
            ("set local statement_timeout to 500", set("statement_timeout", "500", true)),
            ("SET TIME ZONE 'Asia/Kathmandu'", set("TimeZone", "Asia/Kathmandu", false)),
            ("SET TIME ZONE INTERVAL '+05:30' HOUR TO MINUTE", set("TimeZone", "+05:30", false)),
            ("SET SESSION TIMEZONE TO 'UTC'", set("TIMEZONE", "UTC", false)),
            ("SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY", Command::NoOp("SET")),
            ("SHOW TRANSACTION ISOLATION LEVEL", Command::Show("transaction_isolation".into())),
            ("DEALLOCATE PREPARE \"s 1\"", Command::Deallocate(Some("s 1".into()))),
            (
                "DECLARE \"big\" CURSOR FOR select 1",
                Command::Declare { name: "big".into(), query: "select 1".into(), is_held: false },
            ),
            (
                "declare a no scroll cursor with hold for select 1",
                Command::Declare { name: "a".into(), query: "select 1".into(), is_held: true },
            ),
            (
                "FETCH FORWARD 20 FROM \"big\"",
                Command::Fetch { name: "big".into(), count: Some(20), returns_rows: true },
            ),
            (
                "MOVE ALL IN big",
                Command::Fetch { name: "big".into(), count: None, returns_rows: false },
            ),
            ("FETCH 0 FROM big", Command::Query),
            ("CLOSE ALL", Command::Close(None)),
            (
                "FETCH NEXT IN Big",
                Command::Fetch { name: "big".into(), count: Some(1), returns_rows: true },
            ),
            (
                "PREPARE \"Q\" (text, numeric(4, 2)) AS select $1",
                Command::Prepare { name: "Q".into(), query: "select $1".into() },
            ),
            ("prepare transaction 'a'", Command::Query),
            ("EXECUTE q", Command::Execute { name: "q".into(), arguments: Some(Vec::new()) }),
            (
                "execute q ('it''s', '2026-12-20'::date, -1.5, 12, null, TRUE)",
                Command::Execute {
                    name: "q".into(),
                    arguments: Some(vec![
                        (UNKNOWN, Some("it's".into())),
                        (UNKNOWN, Some("2026-12-20".into())),
                        (NUMERIC, Some("-1.5".into())),
                        (INT8, Some("12".into())),
                        (UNKNOWN, None),
                        (BOOL, Some("true".into())),
                    ]),
                },
            ),
            ("execute q (now())", Command::Execute { name: "q".into(), arguments: None }),
            ("copy events to '/tmp/x'", Command::Query),
            ("copy ) to stdout", Command::Query),
        ] {
            assert_eq!(command(sql), right, "{sql}");
        }
    }
}
