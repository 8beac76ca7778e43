//! Describes the tables, columns and functions that queries can use.

use datafusion::common::Result;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::Documentation;
use serde_json::{Value, json};
use tallymesh_protocol::sql::Table;

use crate::table::columns::{Columns, EVENTS};
use crate::types::type_name;

/// Maximum length of a function's description, in characters.
const ABOUT_CHARS_MAX: usize = 200;

/// Functions that Tallymesh adds or extends.
const OWN: [(&str, &str, &str); 7] = [
    (
        "users",
        "users(people)",
        "how many different people: users(users) of rollups, users(\"user\") of events",
    ),
    (
        "quantile",
        "quantile(value, rank)",
        "the value at a rank from 0 to 1, within 1 %: quantile(value, 0.95), of rollups and of \
         events",
    ),
    (
        "date_trunc",
        "date_trunc(unit, time[, time_zone])",
        "when the minute, hour, day, week, month or year of a time began, there: \
         date_trunc('day', time, 'Asia/Kathmandu')",
    ),
    (
        "age",
        "age(time[, earlier])",
        "years, months and days between two times, or from a time until today",
    ),
    (
        "json_build_object",
        "json_build_object(name, value, …)",
        "a JSON object of names and values: json_build_object('page', page, 'views', count(*))",
    ),
    ("jsonb_build_object", "jsonb_build_object(name, value, …)", "the same as json_build_object"),
    ("md5", "md5(text)", "the MD5 hash of a text, as 32 hexadecimal digits"),
];
/// Internal names of operators.
const HIDDEN: [&str; 2] = ["json_get", "json_get_text"];

pub fn about_of(table: &str) -> &'static str {
    match table {
        EVENTS => "every event as it was sent, for as long as it is kept",
        "rollups_1m" => "what was counted in each minute",
        "rollups_1h" => "what was counted in each hour",
        _ => "what was counted in each day",
    }
}

/// Describes all tables, columns and functions as JSON.
///
/// # Errors
/// Same as [`Columns::new`].
pub fn all(tables: &[Table], state: &SessionState) -> Result<Value> {
    let table = |table: &Table| {
        let columns = Columns::new(table)?;
        let of = columns.schema.fields().iter().zip(&columns.abouts);
        let of: Vec<Value> = of.map(
            |(field, about)| json!({"name": field.name(), "type": type_name(field), "about": about})
        ).collect();
        Ok(json!({"name": table.name, "about": about_of(&table.name), "columns": of}))
    };
    let tables = tables.iter().map(table).collect::<Result<Vec<Value>>>()?;
    let scalar =
        state.scalar_functions().iter().map(|(name, function)| (name, function.documentation()));
    let aggregate =
        state.aggregate_functions().iter().map(|(name, function)| (name, function.documentation()));
    let window =
        state.window_functions().iter().map(|(name, function)| (name, function.documentation()));
    let mut functions: Vec<(String, Value)> = scalar
        .chain(aggregate)
        .chain(window)
        .filter(|(name, _)| !HIDDEN.contains(&name.as_str()))
        .map(|(name, said)| function(name, said))
        .collect();
    functions.sort_by(|one, other| one.0.cmp(&other.0));
    functions.dedup_by(|one, other| one.0 == other.0);
    Ok(json!({
        "tables": tables,
        "functions": functions.into_iter().map(|(_, function)| function).collect::<Vec<Value>>()
    }))
}

fn function(name: &str, said: Option<&Documentation>) -> (String, Value) {
    let own = OWN
        .iter()
        .find(|(own, ..)| *own == name)
        .map(|(_, signature, about)| ((*signature).to_owned(), (*about).to_owned()));
    let (signature, about) = own.unwrap_or_else(|| match said {
        Some(said) => {
            let first = said.description.trim().lines().next().unwrap_or_default();
            (said.syntax_example.trim().to_owned(), first.chars().take(ABOUT_CHARS_MAX).collect())
        }
        None => (format!("{name}(…)"), String::new()),
    });
    (name.to_owned(), json!({"name": name, "signature": signature, "about": about}))
}
