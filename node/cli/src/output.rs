//! Prints results as a table, as JSON, or as CSV.

pub(super) mod paint;
pub mod progress;

use std::ffi::OsStr;
use std::io::{IsTerminal, Write};
use std::os::fd::AsFd;
use std::path::Path;

use comfy_table::presets::{NOTHING, UTF8_FULL_CONDENSED};
use comfy_table::{Cell, CellAlignment, ContentArrangement};
use serde_json::Value;
use tokio::io::Interest;
use tokio::net::unix::pipe;

pub use tallymesh_config::units::grouped;
use tallymesh_protocol::query::answer::{csv_field, no_formula};

use crate::client::CliError;

/// Shows a text and a question on the terminal, and returns the answer in lower case.
///
/// # Errors
/// There is no terminal.
pub fn prompt(text: &str, question: &str) -> Result<String, CliError> {
    if !std::io::stdin().is_terminal() {
        return Err(CliError::Failed(format!(
            "{text} This needs a terminal for confirmation; without one, use --yes"
        )));
    }
    eprint!("{text} {question} ");
    let mut answer = String::new();
    let read = std::io::stderr().flush().and_then(|()| std::io::stdin().read_line(&mut answer));
    read.map_err(|error| CliError::Failed(format!("cannot use the terminal: {error}")))?;
    Ok(answer.trim().to_lowercase())
}

/// Asks on the terminal before something is deleted.
///
/// # Errors
/// The answer is no, or there is no terminal.
pub fn confirm(what: &str) -> Result<(), CliError> {
    let is_meant = ["y", "yes"].contains(&prompt(what, "Continue? [y/N]")?.as_str());
    if is_meant { Ok(()) } else { Err(CliError::Failed("nothing was deleted".to_owned())) }
}

/// Quotes a word for the shell if necessary.
pub fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./:,=".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

/// The formats of `--output`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    #[default]
    Table,
    Json,
    Csv,
}

/// The options of every command that prints a result.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct OutputArgs {
    /// Output format
    #[arg(
        short = 'o',
        long = "output",
        value_enum,
        value_name = "FORMAT",
        default_value = "table"
    )]
    pub format: Format,
}

/// A table of JSON scalars.
#[derive(Clone, Debug, Default)]
pub struct Table {
    columns: Vec<String>,
    rows: Vec<Vec<Value>>,
}

impl Table {
    pub fn new(columns: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { columns: columns.into_iter().map(Into::into).collect(), rows: Vec::new() }
    }

    /// Adds a row with one value for each column.
    pub fn row(&mut self, values: Vec<Value>) {
        debug_assert_eq!(values.len(), self.columns.len());
        self.rows.push(values);
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Formats the table as text. With `pretty`, it has borders and thousands separators. Numbers
    /// are aligned to the right.
    pub fn to_text(&self, pretty: bool) -> String {
        let mut table = comfy_table::Table::new();
        table.load_style(if pretty { UTF8_FULL_CONDENSED } else { NOTHING });
        // Terminals of containers and CI jobs often say that their width is 0.
        table.set_content_arrangement(if pretty && table.width() != Some(0) {
            ContentArrangement::Dynamic
        } else {
            ContentArrangement::Disabled
        });
        table.set_header(self.columns.iter().map(|c| Cell::new(printable(c))));
        for row in &self.rows {
            table.add_row(row.iter().map(|value| {
                match value {
                    Value::Number(n) => {
                        Cell::new(if pretty { grouped(&n.to_string()) } else { n.to_string() })
                            .set_alignment(CellAlignment::Right)
                    }
                    Value::String(text) => Cell::new(printable(text)),
                    Value::Null => Cell::new(if pretty { "–" } else { "-" }),
                    other => Cell::new(other.to_string()),
                }
            }));
        }
        for (i, column) in table.column_iter_mut().enumerate() {
            let numeric = self.rows.iter().any(|r| r[i].is_number())
                && !self.rows.iter().any(|r| r[i].is_string());
            if numeric {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
        table.trim_fmt()
    }

    /// Formats the table as CSV (RFC 4180) with a header. Null becomes an empty field.
    pub fn to_csv(&self) -> String {
        let mut out = String::new();
        let mut line = |fields: &mut dyn Iterator<Item = String>| {
            for (i, field) in fields.enumerate() {
                if i > 0 {
                    out.push(',');
                }
                out.push_str(&csv_field(&field));
            }
            out.push_str("\r\n");
        };
        line(&mut self.columns.iter().cloned());
        for row in &self.rows {
            line(&mut row.iter().map(|v| match v {
                Value::Null => String::new(),
                Value::String(text) => no_formula(text).into_owned(),
                other => other.to_string(),
            }));
        }
        out
    }

    /// Converts the table to an array of objects.
    pub fn to_json(&self) -> Value {
        let object = |row: &Vec<Value>| {
            Value::Object(self.columns.iter().cloned().zip(row.iter().cloned()).collect())
        };
        Value::Array(self.rows.iter().map(object).collect())
    }

    /// Prints the table to stdout.
    ///
    /// # Errors
    /// Stdout cannot be written to.
    pub fn print(&self, format: Format) -> Result<(), CliError> {
        match format {
            Format::Table => {
                print_text(&format!("{}\n", self.to_text(std::io::stdout().is_terminal())))
            }
            Format::Csv => print_text(&self.to_csv()),
            Format::Json => print_json(&self.to_json()),
        }
    }
}

/// Prints JSON to stdout: indented on a terminal, else on one line.
///
/// # Errors
/// Stdout cannot be written to.
pub fn print_json(value: &impl serde::Serialize) -> Result<(), CliError> {
    let text = if std::io::stdout().is_terminal() {
        serde_json::to_string_pretty(value)
    } else {
        serde_json::to_string(value)
    };
    print_text(&format!("{}\n", text.map_err(|e| CliError::Failed(e.to_string()))?))
}

/// Prints text to stdout. It is not an error if the reader has gone, as with `| head`.
///
/// # Errors
/// Stdout cannot be written to.
pub fn print_text(text: &str) -> Result<(), CliError> {
    print_while_read(text).map(drop)
}

/// Like [`print_text`], and returns whether the reader is still there.
///
/// # Errors
/// Stdout cannot be written to.
pub fn print_while_read(text: &str) -> Result<bool, CliError> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(e) if e.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(CliError::Failed(format!("cannot print: {e}")))
        }
        written => Ok(written.is_ok()),
    }
}

/// Like [`print_text`], followed by a line break. `println!` would panic where this fails.
///
/// # Errors
/// Stdout cannot be written to.
pub fn print_line(line: impl std::fmt::Display) -> Result<(), CliError> {
    print_text(&format!("{line}\n"))
}

/// Waits until stdout is a pipe that nobody reads. Commands without an end need this, because
/// [`print_text`] does not tell, and their next output may be days away.
pub(crate) async fn reader_gone() {
    // The checked constructor would make stdout non-blocking. A file cannot be watched, but has no
    // reader to lose either.
    let out = std::io::stdout().as_fd().try_clone_to_owned();
    if let Ok(out) = out.and_then(pipe::Sender::from_owned_fd_unchecked)
        && out.ready(Interest::ERROR).await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

/// Returns the command that runs this program: its name if the shell would find it, otherwise its
/// path.
pub fn program() -> String {
    let own = std::env::current_exe().unwrap_or_else(|_| NAME.into());
    let here = std::env::current_dir().unwrap_or_default();
    program_at(&own, &here, std::env::var_os("PATH").as_deref().unwrap_or_default())
}

const NAME: &str = "tallymesh";

fn program_at(own: &Path, here: &Path, search: &OsStr) -> String {
    if std::env::split_paths(search).any(|dir| dir.join(NAME).is_file()) {
        return NAME.to_owned();
    }
    let path = own
        .strip_prefix(here)
        .map_or_else(|_| own.display().to_string(), |below| format!("./{}", below.display()));
    if path.contains(|c: char| c.is_whitespace() || "'\"$&;()`\\".contains(c)) {
        format!("'{}'", path.replace('\'', r"'\''"))
    } else {
        path
    }
}

/// Formats a byte count in the largest unit that fits.
pub fn size(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let power = (bytes.max(1).ilog2() as usize / 10).min(UNITS.len() - 1);
    let value = bytes as f64 / 1_024f64.powi(power as i32);
    let digits = usize::from(power > 0 && value < 10.0);
    format!("{value:.digits$} {}", UNITS[power])
}

/// Replaces control characters, so that text from outside cannot manipulate the terminal.
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { char::REPLACEMENT_CHARACTER } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn sample() -> Table {
        let mut table = Table::new(["country", "count"]);
        table.row(vec![json!("US"), json!(1_234_567)]);
        table.row(vec![json!(null), json!(3)]);
        table
    }

    #[test]
    fn numbers_are_grouped_for_people_and_bare_for_programs() {
        for (plain, people) in [
            ("0", "0"),
            ("999", "999"),
            ("-1000", "-1,000"),
            ("1234567.25", "1,234,567.25"),
            ("1e300", "1e300"),
        ] {
            assert_eq!(grouped(plain), people);
        }
        let pretty = sample().to_text(true);
        assert!(pretty.contains("1,234,567") && pretty.contains('│'), "{pretty}");
        let plain = sample().to_text(false);
        assert!(plain.contains("1234567") && !plain.contains('│'), "{plain}");
        let ends: Vec<usize> = plain.lines().map(str::len).collect();
        assert!(ends.iter().all(|e| *e == ends[0]), "numbers end in one column: {plain}");
    }

    #[test]
    fn sizes_go_by_powers_of_1024() {
        assert_eq!(
            [0, 1_023, 1_536, 20 << 20, 3 << 40].map(size),
            ["0 B", "1023 B", "1.5 KiB", "20 MiB", "3.0 TiB"]
        );
    }

    #[test]
    fn csv_quotes_what_needs_it_and_leaves_null_empty() {
        let mut table = sample();
        table.row(vec![json!("a,\"b\""), json!(1.5)]);
        table.row(vec![json!("=1+1"), json!(-5)]);
        assert_eq!(
            table.to_csv(),
            "country,count\r\nUS,1234567\r\n,3\r\n\"a,\"\"b\"\"\",1.5\r\n'=1+1,-5\r\n"
        );
    }

    #[test]
    fn program_is_told_as_it_can_be_typed() {
        let (dir, empty) =
            (tempfile::tempdir().expect("directory"), tempfile::tempdir().expect("directory"));
        std::fs::write(dir.path().join(NAME), "").expect("written");
        let told = |own: &str, search: &Path| {
            program_at(Path::new(own), Path::new("/home/ada"), search.as_os_str())
        };
        assert_eq!(told("/home/ada/target/demo/tallymesh", dir.path()), "tallymesh");
        assert_eq!(
            told("/home/ada/target/demo/tallymesh", empty.path()),
            "./target/demo/tallymesh"
        );
        assert_eq!(told("/opt/my apps/tallymesh", empty.path()), "'/opt/my apps/tallymesh'");
    }

    #[test]
    fn names_cannot_steer_the_terminal() {
        let mut table = Table::new(["event"]);
        table.row(vec![json!("\u{1b}[2Jgone")]);
        assert!(!table.to_text(true).contains('\u{1b}'));
    }
}
