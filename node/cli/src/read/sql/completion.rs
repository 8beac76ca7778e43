//! Completes names on Tab, and decides whether Enter ends a statement.

use rustyline::completion::Completer;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::{ValidationContext, ValidationResult, Validator};
use rustyline::{Context, Helper};

use super::requests::Schema;
use super::statement::is_done;

const KEYWORDS: [&str; 46] = [
    "all",
    "and",
    "as",
    "asc",
    "between",
    "by",
    "case",
    "cast",
    "cross",
    "desc",
    "distinct",
    "else",
    "end",
    "except",
    "exists",
    "explain",
    "filter",
    "from",
    "full",
    "group",
    "having",
    "ilike",
    "in",
    "inner",
    "intersect",
    "interval",
    "is",
    "join",
    "left",
    "like",
    "limit",
    "not",
    "null",
    "offset",
    "on",
    "or",
    "order",
    "over",
    "partition",
    "right",
    "select",
    "then",
    "union",
    "when",
    "where",
    "with",
];
/// Keywords that are followed by a table.
const BEFORE_TABLES: [&str; 2] = ["from", "join"];
pub const COMMANDS: [&str; 5] = ["\\d", "\\df", "\\x", "\\?", "\\q"];

/// Commands without a backslash that users know from other interactive shells.
pub const PLAIN_COMMANDS: [&str; 3] = ["exit", "quit", "help"];

/// The helper of the line editor.
#[derive(Default)]
pub struct PromptHelper {
    pub schema: Schema,
}

const fn is_of_word(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

impl PromptHelper {
    /// Suggests completions for the word before the cursor. Returns where the word begins, and the
    /// suggestions.
    pub fn suggest(&self, before: &str) -> (usize, Vec<String>) {
        if before.starts_with('\\') && !before.contains(' ') {
            return (
                0,
                COMMANDS
                    .into_iter()
                    .filter(|command| command.starts_with(before))
                    .map(str::to_owned)
                    .collect(),
            );
        }
        let begin = before.trim_end_matches(is_of_word).len();
        let (earlier, word) = before.split_at(begin);
        // There is nothing to complete in a quoted text.
        if earlier.matches('\'').count() % 2 == 1 {
            return (begin, Vec::new());
        }
        let last = earlier
            .trim_end()
            .rsplit(|c: char| !is_of_word(c))
            .next()
            .unwrap_or_default()
            .to_lowercase();
        let tables = self.schema.tables.iter().map(|table| table.name.clone());
        let suggested: Vec<String> =
            if before.starts_with("\\d") || BEFORE_TABLES.contains(&last.as_str()) {
                tables.collect()
            } else if earlier.ends_with('.') {
                self.columns(before)
            } else {
                let functions =
                    self.schema.functions.iter().map(|function| format!("{}(", function.name));
                let is_upper = word.len() > 1 && word.chars().all(|c| !c.is_lowercase());
                let keywords = KEYWORDS
                    .into_iter()
                    .map(|word| if is_upper { word.to_uppercase() } else { word.to_owned() });
                self.columns(before)
                    .into_iter()
                    .chain(functions)
                    .chain(keywords)
                    .chain(tables)
                    .collect()
            };
        let wanted = word.to_lowercase();
        let mut fitting: Vec<String> =
            suggested.into_iter().filter(|name| name.to_lowercase().starts_with(&wanted)).collect();
        fitting.sort_unstable();
        fitting.dedup();
        (begin, fitting)
    }

    /// The columns of the tables that the statement mentions, or of all tables if it mentions none.
    fn columns(&self, text: &str) -> Vec<String> {
        let is_named = |name: &str| {
            text.split(|c: char| !is_of_word(c)).any(|word| word.eq_ignore_ascii_case(name))
        };
        let is_any = self.schema.tables.iter().any(|table| is_named(&table.name));
        let meant = self.schema.tables.iter().filter(move |table| !is_any || is_named(&table.name));
        // `user` is a reserved word, so that column must be quoted.
        let plain = |name: &String| {
            if name.chars().all(is_of_word) && name != "user" {
                name.clone()
            } else {
                format!("\"{name}\"")
            }
        };
        meant
            .flat_map(move |table| table.columns.iter().map(move |column| plain(&column.name)))
            .collect()
    }
}

impl Completer for PromptHelper {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        at: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        Ok(self.suggest(&line[..at]))
    }
}

impl Validator for PromptHelper {
    fn validate(&self, typed: &mut ValidationContext<'_>) -> rustyline::Result<ValidationResult> {
        let text = typed.input();
        let is_command = text.starts_with('\\') || PLAIN_COMMANDS.contains(&text.trim());
        Ok(if is_command || is_done(text) {
            ValidationResult::Valid(None)
        } else {
            ValidationResult::Incomplete
        })
    }
}

impl Hinter for PromptHelper {
    type Hint = String;
}
impl Highlighter for PromptHelper {}
impl Helper for PromptHelper {}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tab_offers_what_fits_the_place() {
        let columns = |names: &[&str]| {
            names.iter().map(|name| json!({"name": name, "type": "text"})).collect::<Vec<_>>()
        };
        let schema = json!({
            "tables": [
                {"name": "events", "columns": columns(&["event", "user_id", "Odd one"])},
                {"name": "rollups_1h", "columns": columns(&["metric", "users"])},
            ],
            "functions": [{"name": "users", "signature": "users(column)"}],
        });
        let helper = PromptHelper { schema: serde_json::from_value(schema).expect("a schema") };
        let suggested = |before: &str| helper.suggest(before).1.join(" ");
        assert_eq!(suggested("select * from "), "events rollups_1h");
        assert_eq!(suggested("select 1; select u"), "union user_id users users(");
        assert_eq!(
            suggested("select * from events where us"),
            "user_id users(",
            "the columns of that table"
        );
        assert_eq!(
            helper.suggest("select e.us"),
            (9, vec!["user_id".to_owned(), "users".to_owned()])
        );
        assert_eq!(suggested("SELECT * FROM events WH"), "WHEN WHERE");
        assert_eq!(
            (suggested("where event = 'us"), suggested("\\d ro"), suggested("\\d")),
            (String::new(), "rollups_1h".into(), "\\d \\df".into())
        );
        assert!(suggested("select * from events where ").contains("\"Odd one\""));
    }
}
