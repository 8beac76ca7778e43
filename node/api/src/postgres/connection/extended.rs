//! The extended query protocol: statements are parsed, bound to parameters, described and executed
//! one message at a time.

use bytes::Bytes;
use pgwire::messages::data::{NoData, ParameterDescription};
use pgwire::messages::extendedquery::{Bind, BindComplete, Parse, ParseComplete};
use pgwire::messages::response::TransactionStatus;
use tallymesh_protocol::sql::PgValue;

use super::portal::{Portal, Prepared, no_cursor, no_statement};
use super::{Connection, Failed};
use crate::postgres::refusal::Refusal;
use crate::postgres::send;
use crate::postgres::statement::{Command, command, split};

impl Connection {
    pub(super) fn parse(&mut self, asked: Parse) -> Result<(), Failed> {
        let name = asked.name.unwrap_or_default();
        let (statements, mut sql) = (split(&asked.query), asked.query);
        if statements.len() > 1 {
            return Err(Refusal::new(
                "42601",
                "cannot insert multiple commands into a prepared statement",
            )
            .into());
        }
        // The trailing semicolon is not part of the statement.
        sql.truncate(statements.first().map_or(0, |statement| statement.end));
        // A statement replaces one of the same name.
        self.prepared.remove(&name);
        let prepared = Prepared::new(sql, asked.type_oids);
        self.make_room(self.prepared.len(), name.len() + prepared.bytes())?;
        self.prepared.insert(name, prepared);
        send(&ParseComplete::new(), &mut self.out);
        Ok(())
    }

    pub(super) fn bind(&mut self, asked: Bind) -> Result<(), Failed> {
        let (name, statement) =
            (asked.portal_name.unwrap_or_default(), asked.statement_name.unwrap_or_default());
        let prepared = self.prepared.get(&statement).ok_or_else(|| no_statement(&statement))?;
        let formats = &asked.parameter_format_codes;
        let is_binary = |at: usize| {
            if let [all] = formats[..] { all == 1 } else { formats.get(at) == Some(&1) }
        };
        let values = asked
            .parameters
            .into_iter()
            .enumerate()
            .map(|(at, bytes)| PgValue { bytes: bytes.map(Into::into), is_binary: is_binary(at) });
        let portal = Portal {
            types: prepared.types.clone(),
            values: values.collect(),
            binary: asked.result_column_format_codes.iter().map(|format| *format == 1).collect(),
            expected: prepared.columns.clone(),
            statement: Some(statement),
            ..Portal::new(prepared.sql.clone())
        };
        self.portals.remove(&name);
        self.make_room(self.portals.len(), name.len() + portal.bytes())?;
        self.portals.insert(name, portal);
        send(&BindComplete::new(), &mut self.out);
        Ok(())
    }

    /// Describes a prepared statement.
    pub(super) async fn describe(&mut self, name: &str) -> Result<(), Failed> {
        let prepared = self.prepared.get(name).ok_or_else(|| no_statement(name))?;
        let mut portal =
            Portal { types: prepared.types.clone(), ..Portal::new(prepared.sql.clone()) };
        let columns = self.columns(&mut portal).await?;
        send(&ParameterDescription::new(portal.types.clone()), &mut self.out);
        self.send_columns(columns.as_ref());
        if let Some(prepared) = self.prepared.get_mut(name) {
            (prepared.types, prepared.columns) = (portal.types, columns);
        }
        Ok(())
    }

    pub(super) async fn describe_portal(&mut self, name: &str) -> Result<(), Failed> {
        let mut portal = self.portals.remove(name).ok_or_else(|| no_cursor(name))?;
        let columns = match &portal.rows {
            Some(rows) => Some(rows.columns.clone()),
            None => self.columns(&mut portal).await?,
        };
        // Before a portal has run, the types of its columns do not reflect its parameters.
        self.note_described(&portal, columns.as_deref().filter(|_| portal.rows.is_some()));
        self.portals.insert(name.to_owned(), portal);
        self.send_columns(columns.as_ref());
        Ok(())
    }

    fn note_described(&mut self, portal: &Portal, columns: Option<&[u8]>) {
        if let Some(statement) = self.statement_of(portal) {
            // Copied, because they share their buffer with the first rows.
            statement.portal_columns = columns.map(Bytes::copy_from_slice);
        }
    }

    fn send_columns(&mut self, columns: Option<&Bytes>) {
        match columns {
            Some(columns) => self.out.extend_from_slice(columns),
            None => send(&NoData::new(), &mut self.out),
        }
    }

    /// Returns the columns of a result, or `None` for commands without one. Fills in the types of
    /// parameters.
    async fn columns(&mut self, portal: &mut Portal) -> Result<Option<Bytes>, Failed> {
        match command(&portal.sql) {
            Command::Show(_) => Ok(Some(self.shown(&portal.sql)?.columns)),
            Command::Query => {
                let rows = self.query(portal, true, None).await?;
                portal.types = rows.types;
                Ok(Some(rows.columns))
            }
            Command::Execute { .. } => {
                // The parameters have values, so the client is not asked for any.
                let mut executed = Portal::new(portal.sql.clone());
                self.resolve(&mut executed)?;
                Ok(Some(self.query(&executed, true, None).await?.columns))
            }
            Command::Fetch { name, returns_rows: true, .. } => Ok(self
                .portals
                .get(&name)
                .and_then(|portal| portal.rows.as_ref())
                .map(|rows| rows.columns.clone())),
            _ => Ok(None),
        }
    }

    pub(super) async fn execute(
        &mut self,
        name: &str,
        max: i32,
        is_described: bool,
    ) -> Result<(), Failed> {
        let max = usize::try_from(max).unwrap_or_default();
        let mut portal = self.portals.remove(name).ok_or_else(|| no_cursor(name))?;
        if portal.rows.is_none() {
            let command = self.resolve(&mut portal)?;
            if is_described
                && !matches!(
                    command,
                    Command::Query | Command::Show(_) | Command::Fetch { returns_rows: true, .. }
                )
            {
                send(&NoData::new(), &mut self.out);
            }
            if self.command(&command, &portal, is_described).await? {
                self.portals.insert(name.to_owned(), portal);
                return Ok(());
            }
            // Outside a transaction the remaining rows can never be fetched, so they need not be
            // computed.
            let is_all = self.status == TransactionStatus::Idle && self.session.input.has_sync();
            if !is_described && portal.expected.is_none() {
                portal.expected =
                    self.statement_of(&portal).and_then(|of| of.portal_columns.clone());
            }
            self.begin(&mut portal, command, Some(max).filter(|max| is_all && *max > 0)).await?;
            if is_described {
                self.note_described(&portal, portal.rows.as_ref().map(|rows| &rows.columns[..]));
            }
        }
        self.send_rows(&mut portal, max, is_described, "SELECT").await?;
        self.portals.insert(name.to_owned(), portal);
        Ok(())
    }
}
