//! `tallymesh sql`: runs statements from the command line or standard input, or opens a prompt.

mod completion;
mod prompt;
mod records;
mod requests;
mod statement;

use std::collections::HashSet;
use std::io::{IsTerminal, Read};

use serde_json::{Map, Value};

use self::records::Records;
use self::requests::{QueryOptions, Rows};
use crate::client::{CliError, Client, ServerArgs};
use crate::output::{Format, OutputArgs, print_text};

/// Default row limit on a terminal.
const ROWS_SHOWN: u64 = 1_000;
/// Advice for a result that a limit of the node has cut short.
const NODE_LIMIT_HINT: &str =
    "narrow the query, or raise the node's `sql.rows_max` if the rows fit into one answer";

const EXAMPLES: &str = "\
Examples:
  Open a prompt with history and completion; \\d lists tables, \\? lists commands:
    tallymesh sql

  Run one query:
    tallymesh sql \"select event, count(*) as events from events group by event order by events \
                        desc\"

  For scripts, with a parameter:
    tallymesh sql -o csv --param country=DE 'select day, users from … where country_code = \
                        $country' > users.csv

  Run a file:
    tallymesh sql < report.sql

Exit codes: 0 success, 1 failure, 2 invalid parameter, 3 no node reachable.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct SqlArgs {
    /// One or more statements [default: read them from standard input, or open a prompt on a
    /// terminal]
    #[arg(value_name = "SQL")]
    text: Option<String>,
    /// Value for $name in the statements: name=7 is a number, name=true is a boolean, and name='7'
    /// or anything else is text; repeatable
    #[arg(long, value_name = "NAME=VALUE", value_parser = parameter)]
    param: Vec<(String, Value)>,
    /// Maximum number of rows. Output for a file or a pipe fails if a limit of the node, such as
    /// sql.rows_max, cuts it shorter [default: 1000 on a terminal, otherwise all]
    #[arg(long, value_name = "ROWS")]
    max_rows: Option<u64>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    server: ServerArgs,
}

fn parameter(text: &str) -> Result<(String, Value), String> {
    let (name, value) =
        text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or("write name=value")?;
    let quoted = value.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\''));
    let value = match (quoted, serde_json::from_str::<Value>(value)) {
        (Some(text), _) => text.into(),
        (None, Ok(plain @ (Value::Number(_) | Value::Bool(_) | Value::Null))) => plain,
        _ => value.into(),
    };
    Ok((name.trim_start_matches('$').to_owned(), value))
}

pub async fn run(args: SqlArgs) -> Result<(), CliError> {
    let client = Client::new(&args.server)?;
    let format = args.output.format;
    let is_for_people = format == Format::Table && std::io::stdout().is_terminal();
    let parameters: Map<String, Value> = args.param.into_iter().collect();
    let options = QueryOptions {
        parameters,
        rows_max: args.max_rows.or(is_for_people.then_some(ROWS_SHOWN)),
    };
    let text = match args.text {
        Some(text) => text,
        None if std::io::stdin().is_terminal() => return prompt::run(&client, options).await,
        None => {
            let mut text = String::new();
            std::io::stdin()
                .read_to_string(&mut text)
                .map_err(|e| CliError::Usage(format!("standard input: {e}")))?;
            text
        }
    };
    let statements = statement::statements(&text);
    if statements.is_empty() {
        return Err(CliError::Usage(
            "there is no statement: add one, or run `tallymesh sql` on a terminal to get a prompt"
                .to_owned(),
        ));
    }
    for statement in statements {
        let rows = options.rows(&client, &statement).await?;
        if format == Format::Json {
            check_names_differ(&rows)?;
        }
        match format {
            Format::Table => print_for_people(&rows, &options, Records::Auto)?,
            _ => {
                rows.table().print(format)?;
                print_warnings(&rows);
            }
        }
        // Users assume that saved output is complete, so truncation is an error.
        if !is_for_people && options.is_cut_by_node(&rows) {
            let detail =
                format!("these are only the first {} rows: {NODE_LIMIT_HINT}", rows.rows.len());
            return Err(CliError::Failed(detail));
        }
    }
    Ok(())
}

/// Refuses columns that share a name, because a JSON object would keep only one of them.
fn check_names_differ(rows: &Rows) -> Result<(), CliError> {
    let mut names = HashSet::new();
    match rows.columns.iter().find(|column| !names.insert(column.name.as_str())) {
        None => Ok(()),
        Some(column) => Err(CliError::Usage(format!(
            "several columns are named `{}`, which JSON cannot show: rename them with `as`",
            column.name
        ))),
    }
}

/// Prints rows to stdout, and their number to stderr.
fn print_for_people(rows: &Rows, options: &QueryOptions, records: Records) -> Result<(), CliError> {
    if !rows.rows.is_empty() {
        let is_terminal = std::io::stdout().is_terminal();
        let width = comfy_table::Table::new().width().map(usize::from);
        let text =
            if is_terminal { rows.to_text(records, width) } else { rows.table().to_text(false) };
        print_text(&format!("{text}\n"))?;
    }
    let count = match rows.rows.len() {
        0 => "no rows".to_owned(),
        1 => "1 row".to_owned(),
        count => format!("{count} rows"),
    };
    let advice = if options.is_cut_by_node(rows) { NODE_LIMIT_HINT } else { "raise --max-rows" };
    let more =
        if rows.is_truncated { format!("; there are more: {advice}") } else { String::new() };
    eprintln!("{count} in {} ms{more}", rows.took_ms);
    print_warnings(rows);
    Ok(())
}

fn print_warnings(rows: &Rows) {
    for uncounted in &rows.receipt.uncounted {
        eprintln!("warning: {}", uncounted.warning());
    }
    if let Some(lost) = &rows.receipt.lost {
        eprintln!("warning: {}", lost.warning());
    }
    for expired in &rows.receipt.expired {
        eprintln!("warning: {}", expired.warning());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn parameters_are_of_the_type_that_they_look_like() {
        for (text, value) in [
            ("a=7", json!(7)),
            ("a=1.5", json!(1.5)),
            ("a=true", json!(true)),
            ("a='7'", json!("7")),
            ("$a=DE", json!("DE")),
            ("a=b=c", json!("b=c")),
        ] {
            assert_eq!(parameter(text), Ok(("a".to_owned(), value)), "{text}");
        }
        assert!(parameter("a").is_err() && parameter("=a").is_err());
    }
}
