//! Keeps the prepared statements and portals of a session. A portal is a statement together with
//! its parameter values and its result. A cursor is a portal, too.

use bytes::Bytes;
use tallymesh_protocol::sql::{CopyText, PgValue};
use tokio::time::Instant;

use super::Connection;
use crate::postgres::refusal::{NO_CURSOR, NO_STATEMENT, NOT_SUPPORTED, Refusal, TOO_MUCH};
use crate::postgres::rows::{End, Rows};
use crate::postgres::statement::{Command, command};

/// Limits on the prepared statements and cursors of a session: the maximum number of each, and
/// their maximum total size in bytes.
const KEPT_MAX: usize = 1_000;
const KEPT_BYTES_MAX: usize = 2 << 20;

/// A prepared statement.
pub struct Prepared {
    pub sql: String,
    /// Parameter types; 0 is unknown.
    pub types: Vec<u32>,
    /// Columns as described to the client.
    pub columns: Option<Bytes>,
    /// Columns of the last of its portals that was described. JDBC asks only for the first, and
    /// reads the rows of later ones by these.
    pub portal_columns: Option<Bytes>,
}

/// A bound statement, and its result once it runs.
pub struct Portal {
    pub sql: String,
    /// Name of the prepared statement that it was bound from.
    pub statement: Option<String>,
    pub types: Vec<u32>,
    pub values: Vec<PgValue>,
    pub binary: Vec<bool>,
    /// Set for `COPY` in a text format.
    pub copy: Option<CopyText>,
    pub expected: Option<Bytes>,
    pub rows: Option<Rows>,
    /// Whether it outlives its transaction.
    pub is_held: bool,
}

impl Prepared {
    pub fn new(sql: String, types: Vec<u32>) -> Self {
        Self { sql, types, columns: None, portal_columns: None }
    }

    pub fn bytes(&self) -> usize {
        self.sql.len() + size_of_val(&self.types[..])
    }
}

impl Portal {
    pub fn bytes(&self) -> usize {
        let values = self
            .values
            .iter()
            .map(|value| size_of_val(value) + value.bytes.as_ref().map_or(0, Vec::len))
            .sum::<usize>();
        let texts = self.sql.len() + self.statement.as_ref().map_or(0, String::len);
        texts + size_of_val(&self.types[..]) + self.binary.len() + values
    }

    /// Returns when rows were last read, or `None` if no more rows are pending.
    pub fn unread_since(&self) -> Option<Instant> {
        self.rows.as_ref().filter(|rows| rows.end == End::NotYet).map(|rows| rows.read_at)
    }

    pub fn new(sql: String) -> Self {
        Self {
            sql,
            statement: None,
            types: Vec::new(),
            values: Vec::new(),
            binary: Vec::new(),
            copy: None,
            expected: None,
            rows: None,
            is_held: false,
        }
    }
}

impl Connection {
    /// The statement that a portal was bound from, unless another has taken its name since.
    pub(super) fn statement_of(&mut self, portal: &Portal) -> Option<&mut Prepared> {
        self.prepared.get_mut(portal.statement.as_ref()?).filter(|of| of.sql == portal.sql)
    }

    /// Returns the command that a portal runs. `EXECUTE` resolves to the statement that it names.
    ///
    /// # Errors
    /// Fails if there is no such statement, or if an argument is not a literal.
    pub(super) fn resolve(&self, portal: &mut Portal) -> Result<Command, Refusal> {
        let (name, arguments) = match command(&portal.sql) {
            Command::Execute { name, arguments } => (name, arguments),
            other => return Ok(other),
        };
        let prepared = self.prepared.get(&name).ok_or_else(|| no_statement(&name))?;
        let detail = "EXECUTE only takes literals, such as 12, 'text' and null";
        let arguments = arguments.ok_or_else(|| Refusal::new(NOT_SUPPORTED, detail))?;
        let declared = |at: usize| prepared.types.get(at).copied().filter(|of| *of != 0);
        let typed = arguments.into_iter().enumerate().map(|(at, (of, text))| {
            let bytes = text.map(String::into_bytes);
            (declared(at).unwrap_or(of), PgValue { bytes, is_binary: false })
        });
        let (types, values): (Vec<u32>, Vec<PgValue>) = typed.unzip();
        (portal.types, portal.values) = (types, values);
        portal.sql.clone_from(&prepared.sql);
        Ok(command(&portal.sql))
    }

    /// Checks that the session has room for one more prepared statement or portal of `bytes` bytes.
    /// `count` is the number of that kind that it already has.
    ///
    /// # Errors
    /// The session has too many statements or cursors, or they would use too much memory.
    pub(super) fn make_room(&self, count: usize, bytes: usize) -> Result<(), Refusal> {
        let prepared = self.prepared.iter().map(|(name, prepared)| name.len() + prepared.bytes());
        let portals = self.portals.iter().map(|(name, portal)| name.len() + portal.bytes());
        let bytes = bytes + prepared.chain(portals).sum::<usize>();
        if count < KEPT_MAX && bytes <= KEPT_BYTES_MAX {
            return Ok(());
        }
        let detail = format!(
            "a session may have {KEPT_MAX} prepared statements and {KEPT_MAX} cursors, with {} \
             MiB in total",
            KEPT_BYTES_MAX >> 20
        );
        Err(Refusal::new(TOO_MUCH, detail).hint("Remove some with DEALLOCATE and CLOSE."))
    }
}

pub fn no_statement(name: &str) -> Refusal {
    Refusal::new(NO_STATEMENT, format!("prepared statement \"{name}\" does not exist"))
        .routine("FetchPreparedStatement")
}

pub fn no_cursor(name: &str) -> Refusal {
    let hint = "Cursors are closed at the end of their transaction unless declared WITH HOLD, or \
                if their rows are not read within the query timeout.";
    Refusal::new(NO_CURSOR, format!("cursor \"{name}\" does not exist")).hint(hint)
}
