//! The prompt: statements over several lines, with history and completion. Ctrl-C cancels the
//! current statement, but never leaves the prompt.

use std::path::PathBuf;

use rustyline::error::ReadlineError;
use rustyline::history::DefaultHistory;
use rustyline::{CompletionType, Config, Editor};
use serde_json::Value;

use super::completion::PromptHelper;
use super::records::Records;
use super::requests::{self, QueryOptions};
use super::statement::statements;
use crate::client::{CliError, Client};
use crate::output::{Table, print_text};

/// Maximum number of statements kept in the history.
const HISTORY_MAX: usize = 1_000;
const HELP: &str = "\
End a statement with ; and Enter, or with an empty line. Ctrl-C cancels it, also while it runs.

  \\d          list tables
  \\d TABLE    list the columns of a table
  \\df         list functions that other databases do not have
  \\x          switch between a table, a line per column, and whichever fits
  \\q          exit, as with Ctrl-D

Tab completes names. The arrow keys and Ctrl-R find earlier statements.";

struct Prompt<'c> {
    client: &'c Client,
    options: QueryOptions,
    records: Records,
    editor: Editor<PromptHelper, DefaultHistory>,
}

enum Next {
    Statement(String),
    /// An empty line, or Ctrl-C.
    Nothing,
    End,
}

/// Runs the interactive SQL prompt until the user leaves it.
///
/// # Errors
/// No node is reachable, the node refuses the key, or the terminal cannot be used.
pub async fn run(client: &Client, options: QueryOptions) -> Result<(), CliError> {
    let broken = |e: ReadlineError| CliError::Failed(format!("the terminal cannot be used: {e}"));
    let config = Config::builder().completion_type(CompletionType::List).history_ignore_space(true);
    let config = config.max_history_size(HISTORY_MAX).map_err(broken)?.build();
    let mut editor = Editor::with_config(config).map_err(broken)?;
    editor.set_helper(Some(PromptHelper::default()));
    let history = history_file();
    if let Some(file) = &history {
        // If there is no history or it cannot be read, start a new one.
        let _ = editor.load_history(file);
    }
    let mut prompt = Prompt { client, options, records: Records::Auto, editor };
    eprintln!("Connected to {}. \\? for help, \\q to exit.", client.base());
    match prompt.load_schema().await {
        Err(error) if error.is_retryable() && matches!(error, CliError::Refused(_)) => {
            eprintln!("{error}")
        }
        loaded => loaded?,
    }
    loop {
        let text = match prompt.next().map_err(broken)? {
            Next::Statement(text) => text,
            Next::Nothing => continue,
            Next::End => return Ok(()),
        };
        // A full disk is no reason to stop.
        let _ = prompt.editor.add_history_entry(text.trim_end());
        if let Some(file) = &history {
            let _ = prompt.editor.append_history(file);
        }
        if matches!(text.trim(), "\\q" | "exit" | "quit") {
            return Ok(());
        }
        let done = tokio::select! {
            // Listen for Ctrl-C before the request is sent.
            biased;
            _ = tokio::signal::ctrl_c() => Err(CliError::Failed("cancelled".to_owned())),
            done = prompt.answer(&text) => done,
        };
        if let Err(error) = done {
            eprintln!("error: {error}");
        }
    }
}

/// The history file, in the user's state directory.
fn history_file() -> Option<PathBuf> {
    let var =
        |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let dir = var("XDG_STATE_HOME")
        .or_else(|| Some(var("HOME")?.join(".local/state")))?
        .join("tallymesh");
    std::fs::create_dir_all(&dir).ok()?;
    Some(dir.join("sql_history"))
}

impl Prompt<'_> {
    fn next(&mut self) -> Result<Next, ReadlineError> {
        match tokio::task::block_in_place(|| self.editor.readline("sql> ")) {
            Ok(text) if text.trim().is_empty() => Ok(Next::Nothing),
            Ok(text) => Ok(Next::Statement(text)),
            Err(ReadlineError::Interrupted) => Ok(Next::Nothing),
            Err(ReadlineError::Eof) => Ok(Next::End),
            Err(error) => Err(error),
        }
    }

    /// Loads the schema, for completion and `\\d`.
    async fn load_schema(&mut self) -> Result<(), CliError> {
        let schema = requests::schema(self.client).await?;
        if let Some(helper) = self.editor.helper_mut() {
            helper.schema = schema;
        }
        Ok(())
    }

    async fn answer(&mut self, text: &str) -> Result<(), CliError> {
        let mut words = text.trim().trim_end_matches(';').split_whitespace();
        match (words.next().unwrap_or_default(), words.next()) {
            ("\\?" | "help", None) => print_text(&format!("{HELP}\n")),
            ("\\x", how) => self.turn(how),
            ("\\d" | "\\dt", None) => self.tables().await,
            ("\\d", Some(name)) => self.columns(name).await,
            ("\\df", None) => self.functions().await,
            (command, _) if command.starts_with('\\') => Err(CliError::Usage(format!(
                "there is no command {command}; \\? lists all commands"
            ))),
            _ => {
                for statement in statements(text) {
                    let rows = self.options.rows(self.client, &statement).await?;
                    super::print_for_people(&rows, &self.options, self.records)?;
                }
                Ok(())
            }
        }
    }

    fn turn(&mut self, how: Option<&str>) -> Result<(), CliError> {
        self.records = match (how, self.records) {
            (Some("on"), _) | (None, Records::Auto) => Records::On,
            (Some("off"), _) | (None, Records::On) => Records::Off,
            (Some("auto"), _) | (None, Records::Off) => Records::Auto,
            (Some(other), _) => {
                return Err(CliError::Usage(format!("\\x {other}: choose on, off or auto")));
            }
        };
        print_text(match self.records {
            Records::On => "each column is on its own line\n",
            Records::Off => "rows are shown as a table\n",
            Records::Auto => "rows are shown as a table if it fits\n",
        })
    }

    async fn tables(&mut self) -> Result<(), CliError> {
        self.load_schema().await?;
        let all =
            self.editor.helper().map(|helper| helper.schema.tables.as_slice()).unwrap_or_default();
        let mut table = Table::new(["table", "description"]);
        all.iter()
            .for_each(|one| table.row(vec![one.name.as_str().into(), one.about.as_str().into()]));
        print_text(&format!("{}\n", table.to_text(true)))
    }

    async fn columns(&mut self, name: &str) -> Result<(), CliError> {
        self.load_schema().await?;
        let all =
            self.editor.helper().map(|helper| helper.schema.tables.as_slice()).unwrap_or_default();
        let Some(found) = all.iter().find(|table| table.name.eq_ignore_ascii_case(name)) else {
            let names: Vec<&str> = all.iter().map(|table| table.name.as_str()).collect();
            return Err(CliError::Usage(format!(
                "there is no table {name}; the tables are {}",
                names.join(", ")
            )));
        };
        let mut table = Table::new(["column", "type", "description"]);
        let cells = |column: &requests::TableColumn| -> Vec<Value> {
            [&column.name, &column.kind, &column.about].map(|text| text.as_str().into()).to_vec()
        };
        found.columns.iter().for_each(|column| table.row(cells(column)));
        print_text(&format!("{}\n", table.to_text(true)))
    }

    async fn functions(&mut self) -> Result<(), CliError> {
        self.load_schema().await?;
        let all = self
            .editor
            .helper()
            .map(|helper| helper.schema.functions.as_slice())
            .unwrap_or_default();
        let mut table = Table::new(["function", "description"]);
        for function in all {
            let shown =
                if function.signature.is_empty() { &function.name } else { &function.signature };
            table.row(vec![shown.as_str().into(), function.about.as_str().into()]);
        }
        print_text(&format!("{}\n", table.to_text(true)))
    }
}
