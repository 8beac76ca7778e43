//! Runs statements that return rows: queries the SQL process and forwards its rows to the client.

use std::io;

use axum::http::Method;
use bytes::Bytes;
use futures::FutureExt;
use pgwire::messages::extendedquery::PortalSuspended;
use pgwire::messages::response::{CommandComplete, TransactionStatus};
use tallymesh_protocol::query::sql::PgClient;
use tokio::io::AsyncWriteExt;

use super::portal::{Portal, no_cursor};
use super::{Connection, Failed, PIECE_BYTES};
use crate::limits::WRITE_STALL_MAX;
use crate::postgres::refusal::{
    CANCELLED, FAILED_TRANSACTION, NO_SETTING, NOT_SUPPORTED, PROTOCOL, Refusal, TOO_MUCH, warn,
};
use crate::postgres::rows::{End, Rows};
use crate::postgres::send;
use crate::postgres::statement::{Command, command};
use crate::sql::SqlQuery;

/// Maximum number of cursors with unread rows in a session. The SQL process keeps up to 64 MiB for
/// each.
const OPEN_MAX: usize = 10;

impl Connection {
    /// Starts a portal's query.
    pub(super) async fn begin(
        &mut self,
        portal: &mut Portal,
        command: Command,
        rows_max: Option<usize>,
    ) -> Result<(), Failed> {
        if self.status == TransactionStatus::Error {
            let detail =
                "current transaction is aborted, commands ignored until end of transaction block";
            return Err(Refusal::new(FAILED_TRANSACTION, detail).into());
        }
        if self.portals.values().filter_map(Portal::unread_since).count() >= OPEN_MAX {
            let detail = format!("a session may have {OPEN_MAX} cursors with unread rows");
            return Err(Refusal::new(TOO_MUCH, detail)
                .hint("Read all their rows, or CLOSE them.")
                .into());
        }
        let rows = if let Command::Show(_) = command {
            self.shown(&portal.sql)?
        } else {
            self.query(portal, false, rows_max).await?
        };
        if portal.expected.as_ref().is_some_and(|expected| !Rows::is_same(expected, &rows.columns))
        {
            // The columns have changed, for example because a new property became a column. This
            // error makes drivers prepare the statement again.
            return Err(Refusal::new(NOT_SUPPORTED, "cached plan must not change result type")
                .routine("RevalidateCachedQuery")
                .into());
        }
        portal.rows = Some(rows);
        Ok(())
    }

    pub(super) fn shown(&self, sql: &str) -> Result<Rows, Refusal> {
        let Command::Show(name) = command(sql) else {
            return Err(Refusal::new(PROTOCOL, "not a SHOW statement"));
        };
        if name == "all" {
            let all: Vec<Vec<&str>> = self
                .session
                .settings
                .all()
                .iter()
                .map(|(name, value)| vec![name.as_str(), value, ""])
                .collect();
            return Ok(Rows::from_text(&["name", "setting", "description"], &all));
        }
        let hint = "Tables are in information_schema.tables; in psql, \\dt lists them.";
        let unknown = || {
            Refusal::new(NO_SETTING, format!("unrecognized configuration parameter \"{name}\""))
                .hint(hint)
        };
        let value = self.session.settings.get(&name).ok_or_else(unknown)?;
        Ok(Rows::from_text(&[name.as_str()], &[vec![value]]))
    }

    /// Queries the SQL process. Ends early when the client cancels or disconnects.
    pub(super) async fn query(
        &mut self,
        portal: &Portal,
        is_described: bool,
        rows_max: Option<usize>,
    ) -> Result<Rows, Failed> {
        let shared = self.shared.clone();
        let (app, session) = (&shared.app, &mut self.session);
        let caller = shared.caller(self.peer, &session.headers).await.map_err(Refusal::from)?;
        let _own_place = app.queries.admit_client(&caller).map_err(Refusal::from)?;
        let client = PgClient {
            database: session.database.clone(),
            user: session.user.clone(),
            time_zone: session.settings.get("TimeZone").unwrap_or("UTC").to_owned(),
            settings: session.settings.all().clone(),
            is_described,
            types: portal.types.clone(),
            values: portal.values.clone(),
            binary: portal.binary.clone(),
            copy: portal.copy.clone(),
        };
        let question = SqlQuery {
            sql: portal.sql.clone(),
            client: Some(client),
            rows_max,
            ..SqlQuery::default()
        };
        let began = app.monotonic();
        let asking = async {
            let answer = app.sql.ask(&caller, question).await?;
            for warning in answer.receipt.warnings().filter(|_| !is_described) {
                warn(&warning, &mut self.out);
            }
            Rows::begin(answer).await
        };
        let time = session.settings.timeout();
        let over = async {
            match time {
                Some(time) => tokio::time::sleep(time).await,
                None => std::future::pending().await,
            }
        };
        let cancelled = session.cancelled.notified();
        let answered = tokio::select! {
            answered = asking => answered,
            () = cancelled => Err(Refusal::cancelled()),
            () = over => Err(
                Refusal::new(CANCELLED, "canceling statement due to statement timeout")
            ),
            () = session.input.disconnected(&mut self.wire) => return Err(
                io::Error::from(io::ErrorKind::ConnectionAborted).into()
            ),
        };
        let (now, status) = (app.monotonic(), if answered.is_ok() { 200 } else { 400 });
        app.metrics.queried(now, now.saturating_sub(began));
        app.metrics.answered(
            "postgres: query",
            &Method::POST,
            status,
            now,
            now.saturating_sub(began),
        );
        let mut rows = answered.map_err(|refusal| refusal.within(&portal.sql))?;
        rows.caller = Some(caller);
        Ok(rows)
    }

    /// Sends up to `max` rows (0: all), and the message that ends them.
    pub(super) async fn send_rows(
        &mut self,
        portal: &mut Portal,
        max: usize,
        with_columns: bool,
        tag: &str,
    ) -> Result<(), Failed> {
        let rows = portal.rows.as_mut().ok_or_else(|| no_cursor(""))?;
        // A cursor may outlive its key. One that was only rotated is still accepted.
        if rows.caller.as_ref().is_some_and(|caller| caller.key.is_some()) {
            self.shared.app.auth.keyring.catch_up().await;
        }
        if rows.caller.as_ref().is_some_and(|caller| caller.ended().now_or_never().is_some()) {
            let caller = self.shared.caller(self.peer, &self.session.headers).await;
            rows.caller = Some(caller.map_err(Refusal::from)?);
        }
        if with_columns {
            self.out.extend_from_slice(&rows.columns);
        }
        // Registered before the first write, so that a cancel request during a write counts.
        let cancelled = self.session.cancelled.clone();
        let mut cancelled = std::pin::pin!(cancelled.notified());
        let mut sent = 0;
        while rows.end == End::NotYet && (max == 0 || sent < max) {
            let next = tokio::select! {
                biased;
                () = &mut cancelled => Err(Refusal::cancelled()),
                next = rows.next(if max == 0 { usize::MAX } else { max - sent }) => next,
            };
            let (piece, begun) = match next {
                Ok(next) => next,
                Err(refusal) => {
                    self.out.extend_from_slice(&rest(rows).await?);
                    return Err(refusal.into());
                }
            };
            self.out.extend_from_slice(&piece);
            sent += begun;
            if self.out.len() >= PIECE_BYTES {
                let sending = self.wire.write_all(&self.out);
                tokio::time::timeout(WRITE_STALL_MAX, sending).await.map_err(io::Error::from)??;
                self.out.clear();
            }
        }
        self.out.extend_from_slice(&rest(rows).await?);
        if rows.end == End::All {
            self.out.extend_from_slice(rows.copy_end);
        }
        let is_full = max > 0 && sent == max;
        match rows.end {
            End::NotYet | End::CutOff if is_full && tag == "SELECT" => {
                send(&PortalSuspended::new(), &mut self.out)
            }
            // A client that fetches in batches gets this error with its next request.
            End::CutOff if !is_full => return Err(self.cut_off().into()),
            _ => send(&CommandComplete::new(format!("{tag} {sent}")), &mut self.out),
        }
        Ok(())
    }

    /// The error for a client that wants to go past the end of a truncated result.
    pub(super) fn cut_off(&self) -> Refusal {
        let most = self.shared.app.config.sql.rows_max;
        let detail = format!("the result exceeds {most} rows or 64 MiB and was truncated");
        Refusal::new(TOO_MUCH, detail).hint("Use fewer groups, more filters, or a LIMIT.")
    }
}

/// Returns the rest of a partly sent row. If that fails, the connection is aborted, because the
/// client cannot continue after an incomplete row.
async fn rest(rows: &mut Rows) -> Result<Bytes, Failed> {
    rows.rest().await.map_err(|_| io::Error::from(io::ErrorKind::ConnectionAborted).into())
}
