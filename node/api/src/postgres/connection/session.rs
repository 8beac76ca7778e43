//! Commands that only concern the session: transactions, settings, cursors and prepared statements.

use pgwire::messages::response::{CommandComplete, EmptyQueryResponse, TransactionStatus};
use pgwire::messages::startup::ParameterStatus;

use super::portal::{Portal, Prepared, no_cursor};
use super::{Connection, Failed};
use crate::postgres::refusal::{
    DUPLICATE_STATEMENT, FAILED_TRANSACTION, NOT_SUPPORTED, Refusal, WRONG_VALUE,
};
use crate::postgres::rows::End;
use crate::postgres::send;
use crate::postgres::settings::Settings;
use crate::postgres::statement::{Command, CopyFormat};

impl Connection {
    fn change(&mut self, settings: Settings) {
        for (name, value) in settings
            .reported()
            .filter(|(name, value)| self.session.settings.get(name) != Some(*value))
        {
            send(&ParameterStatus::new(name.to_owned(), value.to_owned()), &mut self.out);
        }
        self.session.settings = settings;
    }

    /// Closes the cursors (except those `WITH HOLD`) and undoes `SET LOCAL` at the end of a
    /// transaction. Without `BEGIN`, a transaction is one statement, or all statements that were
    /// sent together.
    pub(super) fn end_transaction(&mut self) {
        self.portals.retain(|_, portal| portal.is_held);
        if let Some(before) = self.before.take() {
            self.change(before);
        }
    }

    async fn copy(
        &mut self,
        query: &str,
        format: &CopyFormat,
        from: &Portal,
    ) -> Result<(), Failed> {
        let copy = match format {
            CopyFormat::Binary => None,
            CopyFormat::Text(format) => Some(format.clone()),
            CopyFormat::Unsupported(option) => {
                let detail = format!("COPY does not support the option {option} here");
                return Err(Refusal::new(NOT_SUPPORTED, detail)
                    .hint("There are FORMAT, HEADER, DELIMITER and NULL.")
                    .into());
            }
        };
        let (types, values, is_binary) = (from.types.clone(), from.values.clone(), copy.is_none());
        let mut portal = Portal {
            types,
            values,
            binary: vec![is_binary],
            copy,
            ..Portal::new(query.to_owned())
        };
        self.begin(&mut portal, Command::Query, None).await?;
        if let Some(rows) = &mut portal.rows {
            rows.begin_copy(is_binary, &mut self.out);
        }
        self.send_rows(&mut portal, 0, false, "COPY").await
    }

    /// Runs a command that only concerns the session. Returns false for queries. If `with_columns`
    /// is set, `FETCH` also sends the row description.
    pub(super) async fn command(
        &mut self,
        command: &Command,
        from: &Portal,
        with_columns: bool,
    ) -> Result<bool, Failed> {
        let done = |tag: &str| CommandComplete::new(tag.to_owned());
        let tag = match command {
            Command::Query | Command::Show(_) | Command::Execute { .. } => return Ok(false),
            Command::Empty => {
                send(&EmptyQueryResponse::new(), &mut self.out);
                return Ok(true);
            }
            Command::End(is_kept) => {
                let tag = if *is_kept && self.status != TransactionStatus::Error {
                    "COMMIT"
                } else {
                    "ROLLBACK"
                };
                self.status = TransactionStatus::Idle;
                self.end_transaction();
                tag
            }
            Command::RollbackToSavepoint => {
                if self.status == TransactionStatus::Error {
                    self.status = TransactionStatus::Transaction;
                }
                "ROLLBACK"
            }
            _ if self.status == TransactionStatus::Error => {
                let detail = "current transaction is aborted, commands ignored until end of \
                              transaction block";
                return Err(Refusal::new(FAILED_TRANSACTION, detail).into());
            }
            Command::Begin => {
                self.status = TransactionStatus::Transaction;
                "BEGIN"
            }
            Command::NoOp(tag) => tag,
            Command::Set { name, value, is_local } => {
                if *is_local && self.before.is_none() {
                    self.before = Some(self.session.settings.clone());
                }
                let reported = self
                    .session
                    .settings
                    .set(name, value)
                    .map_err(|why| Refusal::new(WRONG_VALUE, why))?;
                if let Some((name, value)) = reported {
                    send(&ParameterStatus::new(name, value), &mut self.out);
                }
                "SET"
            }
            Command::Reset(name) => {
                let mut settings = self.session.settings.clone();
                settings.reset(name.as_deref());
                self.change(settings);
                "RESET"
            }
            Command::Discard => {
                self.prepared.clear();
                self.portals.clear();
                let mut settings = self.session.settings.clone();
                settings.reset(None);
                self.change(settings);
                "DISCARD ALL"
            }
            Command::Prepare { name, query } => {
                if self.prepared.contains_key(name) {
                    let detail = format!("prepared statement \"{name}\" already exists");
                    return Err(Refusal::new(DUPLICATE_STATEMENT, detail).into());
                }
                let prepared = Prepared::new(query.clone(), Vec::new());
                self.make_room(self.prepared.len(), name.len() + prepared.bytes())?;
                self.prepared.insert(name.clone(), prepared);
                "PREPARE"
            }
            Command::Deallocate(name) => {
                match name {
                    Some(name) => drop(self.prepared.remove(name)),
                    None => self.prepared.clear(),
                }
                "DEALLOCATE"
            }
            Command::Close(name) => {
                match name {
                    Some(name) => drop(self.portals.remove(name)),
                    None => self.portals.clear(),
                }
                "CLOSE CURSOR"
            }
            Command::Declare { name, query, is_held } => {
                // The cursor's query takes the parameters of the `DECLARE` statement.
                let (types, values) = (from.types.clone(), from.values.clone());
                let mut portal =
                    Portal { types, values, is_held: *is_held, ..Portal::new(query.clone()) };
                self.make_room(self.portals.len(), name.len() + portal.bytes())?;
                self.begin(&mut portal, Command::Query, None).await?;
                self.portals.insert(name.clone(), portal);
                "DECLARE CURSOR"
            }
            Command::Copy { query, format } => {
                self.copy(query, format, from).await?;
                return Ok(true);
            }
            Command::Fetch { name, count, returns_rows } => {
                let mut portal = self.portals.remove(name).ok_or_else(|| no_cursor(name))?;
                if *returns_rows {
                    self.send_rows(&mut portal, count.unwrap_or_default(), with_columns, "FETCH")
                        .await?;
                } else if let Some(rows) = &mut portal.rows {
                    let (max, mut passed) = (count.unwrap_or(usize::MAX), 0);
                    while rows.end == End::NotYet && passed < max {
                        passed += rows.next(max - passed).await?.1;
                    }
                    rows.rest().await?;
                    if rows.end == End::CutOff && passed < max {
                        return Err(self.cut_off().into());
                    }
                    send(&done(&format!("MOVE {passed}")), &mut self.out);
                }
                self.portals.insert(name.clone(), portal);
                return Ok(true);
            }
        };
        send(&done(tag), &mut self.out);
        Ok(true)
    }
}
