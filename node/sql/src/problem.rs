//! Converts errors of DataFusion to plain messages, with their position and a suggestion for
//! misspelt names.

use std::sync::Arc;

use datafusion::common::{DataFusionError, SchemaError, Span};
use datafusion::sql::sqlparser::parser::ParserError;
use tallymesh_protocol::error::{ErrorCode, Position, Problem, nearest};

use crate::limits::memory::lacks_disk;
use crate::types::{IDENTITIES, VALUES};

/// Maximum number of names that an error lists.
const NAMES_MAX: usize = 30;

/// The existing names, for suggestions.
pub struct Names {
    pub tables: Vec<String>,
    pub functions: Arc<[String]>,
}

fn bad(detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail).field("query")
}

fn begin(span: Option<&Span>) -> Option<Position> {
    let start = span?.start;
    Some(Position {
        line: u32::try_from(start.line).ok()?,
        column: u32::try_from(start.column).ok()?,
    })
}

/// Splits the position off a parser error: ` at Line: 1, Column: 12`.
fn placed(text: &str) -> (&str, Option<Position>) {
    let Some((what, place)) = text.rsplit_once(" at Line: ") else { return (text, None) };
    let numbers = place
        .split_once(", Column: ")
        .and_then(|(line, column)| Some((line.trim().parse().ok()?, column.trim().parse().ok()?)));
    match numbers {
        Some((line, column)) => (what, Some(Position { line, column })),
        None => (text, None),
    }
}

/// The first text in quotes.
fn quoted(text: &str) -> Option<&str> {
    text.split('\'').nth(1)
}

fn missing(kind: &str, name: &str, names: &[String]) -> Problem {
    let lower = name.to_lowercase();
    let guess = names
        .iter()
        .find(|known| known.to_lowercase() == lower)
        .cloned()
        .or_else(|| nearest(&lower, names.iter().map(String::as_str)));
    let detail = format!("there is no {kind} {name}");
    let detail = match &guess {
        // Unquoted names are converted to lower case, so a name like this has to be quoted.
        Some(guess)
            if guess.chars().any(|c| c.is_uppercase() || !(c.is_alphanumeric() || c == '_')) =>
        {
            format!("{detail}; did you mean \"{guess}\", with the quotes?")
        }
        Some(guess) => format!("{detail}; did you mean {guess}?"),
        None if (1..=NAMES_MAX).contains(&names.len()) => {
            format!("{detail}; there are {}", names.join(", "))
        }
        None => detail,
    };
    bad(detail).did_you_mean(guess)
}

/// Converts an error to a problem for the client.
pub fn problem(error: &DataFusionError, names: &Names) -> Problem {
    if let Some(problem) = found(error) {
        return problem;
    }
    let position = begin(error.diagnostic().and_then(|diagnostic| diagnostic.span.as_ref()));
    let told = of_root(error.find_root(), names);
    let position = told.position.or(position);
    told.at(position)
}

fn of_root(error: &DataFusionError, names: &Names) -> Problem {
    match error {
        DataFusionError::SQL(error, _) => match &**error {
            ParserError::ParserError(text) | ParserError::TokenizerError(text) => {
                let (what, position) = placed(text);
                bad(lower_first(what)).at(position)
            }
            ParserError::RecursionLimitExceeded => {
                bad("the statement has too many parentheses and queries inside one another")
            }
        },
        DataFusionError::SchemaError(error, _) => match &**error {
            SchemaError::FieldNotFound { field, valid_fields } => {
                let mut known: Vec<String> =
                    valid_fields.iter().map(|field| field.name.clone()).collect();
                known.dedup();
                missing("column", &field.name, &known)
            }
            SchemaError::AmbiguousReference { field } => bad(format!(
                "several tables have a column {}: name the table, as in `e.{}`",
                field.name, field.name
            )),
            other => bad(lower_first(&other.to_string())),
        },
        error if lacks_disk(error) => bad("this query needs more disk space than it may have \
                                           (`sql.spill_max`): ask for less time, or sort fewer \
                                           columns"),
        DataFusionError::ResourcesExhausted(_) => bad("this query needs more memory than it may \
                                                       have (`sql.memory`): ask for less time, \
                                                       or group by less"),
        DataFusionError::Plan(text) if text.starts_with("table '") => {
            let name = quoted(text).unwrap_or_default();
            missing("table", name.rsplit('.').next().unwrap_or(name), &names.tables)
        }
        DataFusionError::Plan(text) if text.starts_with("Invalid function '") => {
            missing("function", quoted(text).unwrap_or_default(), &names.functions)
        }
        other => plain_problem(&plain(other)),
    }
}

/// Rewrites the most frequent errors in plain language, with advice on how to fix them.
fn plain_problem(text: &str) -> Problem {
    let has = |part: &str| text.contains(part);
    // If the footer of a file cannot be read, DataFusion keeps only the text of the node's problem.
    if let Some((_, why)) = text.split_once("Generic tables error: a shard cannot be reached: ") {
        return Problem::unreadable(why);
    }
    // The last of these messages is returned for `copy` if the file name has no format extension.
    if has("not supported: ") || has("COPY not supported") || has("Format not explicitly set") {
        return bad(
            "SQL only reads here: begin with `select`, `with`, `explain`, `show` or `describe`",
        );
    }
    if has("only supports a single SQL statement") {
        return bad("send one statement at a time");
    }
    if let Some((_, name)) = text.split_once("No value found for placeholder with name ") {
        return bad(format!(
            "the statement has {name}, and there is no parameter of that name: send it under \
             `parameters`"
        ));
    }
    if let Some((_, rest)) = text.split_once("Column in SELECT must be in GROUP BY") {
        let column = rest.split('"').nth(1).unwrap_or_default();
        let column = column.rsplit('.').next().unwrap_or(column);
        return bad(format!(
            "{column} stands beside a sum or a count, and is not in `group by`: add it there, or \
             say which one is meant, as in `max({column})`"
        ));
    }
    if has(&format!("\"{}\": List", IDENTITIES[0])) {
        return bad("people are counted over any rows with `users(users)` and `users(sessions)`");
    }
    if has(&format!("\"{}\": List", VALUES[0])) {
        return bad(
            "`value` of rollups is for `quantile(value, 0.95)`; there are `sum`, `min` and \
                    `max`, too, and the average is `sum(sum) / sum(value_weight)`",
        );
    }
    if let Some(value) = text.split_once("Cannot cast string ").and_then(|(_, rest)| quoted(rest))
        && (has("of Int") || has("of Float") || has("of Decimal"))
    {
        return bad(format!(
            "'{value}' is not a number of this type: `try_cast(price as double)` gives null for \
             such values"
        ));
    }
    let needs_number = ["sum", "avg"].iter().any(|name| has(&format!("unction '{name}'")));
    if (needs_number || has("arithmetic expression")) && has("Utf8View") {
        return bad("this needs numbers, and properties are text: convert them, as in \
             `sum(try_cast(price as double))`");
    }
    if let Some(zone) = text
        .split_once("Invalid timezone")
        .and_then(|(_, rest)| rest.split(['"', '\\']).find(|part| !part.trim().is_empty()))
    {
        return bad(format!("there is no time zone {zone}; name one as in `Asia/Kathmandu`"));
    }
    bad(lower_first(text))
}

/// Finds the node's original problem inside a DataFusion error, if there is one.
fn found(error: &DataFusionError) -> Option<Problem> {
    let mut error: Option<&(dyn std::error::Error + 'static)> = Some(error);
    while let Some(inner) = error {
        if let Some(problem) = inner.downcast_ref::<Problem>() {
            return Some(problem.clone());
        }
        error = inner.source();
    }
    None
}

fn lower_first(text: &str) -> String {
    let mut letters = text.chars();
    let is_short = text.chars().nth(1).is_some_and(char::is_uppercase);
    letters
        .next()
        .map(
            |first| {
                if is_short {
                    text.to_owned()
                } else {
                    first.to_lowercase().chain(letters).collect()
                }
            },
        )
        .unwrap_or_default()
}

/// Returns the message of an error, without the text that DataFusion adds to it.
fn plain(error: &DataFusionError) -> String {
    let text = error.strip_backtrace();
    let text = text.split("\n\nbacktrace:").next().unwrap_or_default();
    let text = text
        .split("This issue was likely caused by a bug in DataFusion")
        .next()
        .unwrap_or_default()
        .trim();
    let prefixes = [
        "Error during planning: ",
        "Execution error: ",
        "Arrow error: ",
        "Parser error: ",
        "This feature is not implemented: ",
    ];
    prefixes.iter().fold(text, |text, prefix| text.strip_prefix(prefix).unwrap_or(text)).to_owned()
}

#[cfg(test)]
mod tests {
    use datafusion::object_store;
    use datafusion::parquet::errors::ParquetError;

    use super::*;

    #[test]
    fn a_footer_on_a_node_that_hangs_is_not_the_fault_of_the_statement() {
        let cause = Problem::new(ErrorCode::ShardUnavailable, "a file cannot be read now");
        let store = object_store::Error::Generic { store: "tables", source: Box::new(cause) };
        let footer = ParquetError::General(format!("Failed to fetch metadata: {store}"));
        let names = Names { tables: Vec::new(), functions: Arc::default() };
        let told = problem(&footer.into(), &names);
        assert_eq!((told.status, &told.detail[..]), (503, "a file cannot be read now"));
    }
}
