//! Converts a table of users, as databases and spreadsheets export it, to NDJSON.

use std::collections::HashSet;
use std::io::BufRead;

use csv::{ReaderBuilder, StringRecord};
use tallymesh_protocol::hash::text_hash;

use crate::client::CliError;
use crate::client::sender::Batch;

/// Rows per request.
const ROWS_MAX: usize = 5_000;
/// Maximum size of a batch, in bytes.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Maximum number of users that are remembered to detect repeats; they take a few hundred
/// megabytes.
const SEEN_MAX: usize = 10_000_000;
/// Maximum number of rejection reasons that are reported.
const REASONS_MAX: usize = 5;
/// Default names of the column with the user id.
const USER_COLUMNS: [&str; 2] = ["user_id", "id"];

type Reader = csv::Reader<Box<dyn BufRead + Send>>;

pub struct UserTable {
    reader: Reader,
    /// Property names as JSON; `None` for the column with the user id.
    names: Vec<Option<String>>,
    user: usize,
    keeps_empty: bool,
    record: StringRecord,
    seen: HashSet<u64>,
    pub rows: Rows,
}

/// Counts of rows by how they were handled before sending.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rows {
    /// Number of rows that were not sent, and the reasons for the first few.
    pub odd: u64,
    pub reasons: Vec<String>,
    /// Number of rows for a user who appeared in an earlier row.
    pub twice: u64,
}

impl UserTable {
    /// Opens a table: detects its delimiter, reads its header, and finds the column with the user
    /// id.
    ///
    /// # Errors
    /// There is no header, or no column with the user id.
    pub fn open(
        mut text: Box<dyn BufRead + Send>,
        user: Option<&str>,
        keeps_empty: bool,
    ) -> Result<Self, CliError> {
        let start =
            text.fill_buf().map_err(|e| CliError::Failed(format!("cannot read the table: {e}")))?;
        let delimiter = delimiter_of(start);
        let mut reader = ReaderBuilder::new().flexible(true).delimiter(delimiter).from_reader(text);
        let header = reader.headers().map_err(|e| not_read(&e))?.clone();
        let columns: Vec<&str> =
            header.iter().map(|name| name.trim_start_matches('\u{feff}').trim()).collect();
        let is_called = |wanted: &str| columns.iter().position(|name| *name == wanted);
        let user = match user {
            Some(wanted) => is_called(wanted),
            None => USER_COLUMNS.into_iter().find_map(is_called),
        };
        let user = user.ok_or_else(|| {
            let shown = if columns.is_empty() { "nothing".to_owned() } else { columns.join(", ") };
            CliError::Usage(format!(
                "which column has the user id? Set it with --user; the header has {shown}"
            ))
        })?;
        if let Some((at, twice)) =
            columns.iter().enumerate().find(|(at, name)| columns[..*at].contains(name))
        {
            return Err(CliError::Usage(format!("column {} repeats the name `{twice}`", at + 1)));
        }
        let names = columns
            .iter()
            .enumerate()
            .map(|(at, name)| (at != user).then(|| serde_json::Value::from(*name).to_string()))
            .collect();
        Ok(Self {
            reader,
            names,
            user,
            keeps_empty,
            record: StringRecord::new(),
            seen: HashSet::new(),
            rows: Rows::default(),
        })
    }

    /// The next batch, or `None` at the end.
    ///
    /// # Errors
    /// The table cannot be read.
    pub fn next_batch(&mut self) -> Result<Option<Batch>, CliError> {
        let (mut body, mut lines) = (Vec::new(), Vec::new());
        while lines.len() < ROWS_MAX
            && body.len() < BATCH_BYTES_MAX
            && self.reader.read_record(&mut self.record).map_err(|e| not_read(&e))?
        {
            let line = self.record.position().map_or(0, csv::Position::line);
            if self.record.len() != self.names.len() {
                self.leave_out(format!(
                    "line {line}: {} cells, but the header has {}",
                    self.record.len(),
                    self.names.len()
                ));
                continue;
            }
            let user = &self.record[self.user];
            if user.is_empty() {
                self.leave_out(format!("line {line}: the user id is missing"));
                continue;
            }
            if self.seen.len() < SEEN_MAX && !self.seen.insert(text_hash(user.as_bytes())) {
                self.rows.twice += 1;
            }
            write_row(&mut body, user, self.names.iter().zip(&self.record), self.keeps_empty);
            lines.push(line);
        }
        let events = lines.len() as u64;
        Ok((events > 0).then(|| Batch::new(body, events).of_lines(lines).to("/v1/profiles")))
    }

    fn leave_out(&mut self, reason: String) {
        self.rows.odd += 1;
        if self.rows.reasons.len() < REASONS_MAX {
            self.rows.reasons.push(reason);
        }
    }
}

fn write_row<'r>(
    out: &mut Vec<u8>,
    user: &str,
    cells: impl Iterator<Item = (&'r Option<String>, &'r str)>,
    keeps_empty: bool,
) {
    let text = |out: &mut Vec<u8>, text: &str| {
        // Writing to memory cannot fail.
        let _ = serde_json::to_writer(out, text);
    };
    out.extend_from_slice(b"{\"user_id\":");
    text(out, user);
    out.extend_from_slice(b",\"properties\":{");
    let mut is_first = true;
    for (name, cell) in cells {
        let Some(name) = name.as_ref().filter(|_| !(keeps_empty && cell.is_empty())) else {
            continue;
        };
        if !std::mem::take(&mut is_first) {
            out.push(b',');
        }
        out.extend_from_slice(name.as_bytes());
        out.push(b':');
        if cell.is_empty() { out.extend_from_slice(b"null") } else { text(out, cell) }
    }
    out.extend_from_slice(b"}}\n");
}

/// Guesses the delimiter. Spreadsheets use semicolons where numbers have decimal commas.
fn delimiter_of(start: &[u8]) -> u8 {
    let header = start.split(|b| *b == b'\n').next().unwrap_or_default();
    let count = |delimiter: u8| header.iter().filter(|b| **b == delimiter).count();
    // `max_by_key` returns the last of several equal maxima, so the comma wins a tie.
    b"\t;,".iter().copied().max_by_key(|delimiter| count(*delimiter)).unwrap_or(b',')
}

fn not_read(error: &csv::Error) -> CliError {
    match error.kind() {
        csv::ErrorKind::Utf8 { pos, .. } => {
            let line = pos.as_ref().map_or(0, csv::Position::line);
            CliError::Usage(format!(
                "line {line} is not UTF-8: iconv -f WINDOWS-1252 -t UTF-8 FILE | tallymesh \
                 profiles load -"
            ))
        }
        _ => CliError::Failed(format!("cannot read the table: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    fn open(text: &str, user: Option<&str>, keeps_empty: bool) -> Result<UserTable, CliError> {
        UserTable::open(Box::new(Cursor::new(text.as_bytes().to_vec())), user, keeps_empty)
    }

    /// Returns the NDJSON lines that would be sent, and the row counts.
    fn read(text: &str, keeps_empty: bool) -> (Vec<String>, Rows) {
        let mut table = open(text, None, keeps_empty).expect("a table");
        let mut rows = Vec::new();
        while let Some(batch) = table.next_batch().expect("it reads") {
            rows.extend(batch.text().lines().map(str::to_owned));
        }
        (rows, table.rows)
    }

    #[test]
    fn rows_are_statements_with_what_is_empty_taken_away_or_left() {
        let text = "\u{feff}plan,user_id,city\r\npro,ada,\"London, \"\"N1\"\"\r\nUK\"\n,007,\n";
        let (rows, left) = read(text, false);
        assert_eq!(left, Rows::default());
        assert_eq!(
            rows[0],
            r#"{"user_id":"ada","properties":{"plan":"pro","city":"London, \"N1\"\r\nUK"}}"#
        );
        assert_eq!(rows[1], r#"{"user_id":"007","properties":{"plan":null,"city":null}}"#);
        assert_eq!(read(text, true).0[1], r#"{"user_id":"007","properties":{}}"#);
        assert_eq!(
            read("id;score\n7;1,5\n", false).0,
            [r#"{"user_id":"7","properties":{"score":"1,5"}}"#]
        );
    }

    #[test]
    fn odd_rows_are_told_with_their_line_and_hold_up_no_other() {
        let (rows, left) = read("user_id,plan\nada,pro\nbob\n,free\nada,free\n", false);
        assert_eq!((rows.len(), left.odd, left.twice), (2, 2, 1));
        assert!(
            left.reasons[0].starts_with("line 3: 1 cells") && left.reasons[1].starts_with("line 4"),
            "{left:?}"
        );
    }

    #[test]
    fn a_table_that_does_not_say_who_is_asked_about() {
        for (text, user) in [
            ("email,plan\na,b\n", None),
            ("id,plan\n1,b\n", Some("user")),
            ("id,plan,plan\n", None),
        ] {
            let Err(error) = open(text, user, false) else { panic!("{text}") };
            assert!(error.exit_code() == 2 && error.to_string().contains("plan"), "{error}");
        }
        assert!(open("email,plan\na,b\n", Some("email"), false).is_ok());
        let latin =
            UserTable::open(Box::new(Cursor::new(b"id,city\n1,K\xf6ln\n".to_vec())), None, false)
                .expect("a header")
                .next_batch();
        assert!(latin.is_err_and(|error| error.to_string().contains("line 2 is not UTF-8")));
    }
}
