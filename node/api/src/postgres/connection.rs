//! Runs the session of one PostgreSQL client, and handles its messages in order.

mod extended;
mod portal;
mod query;
mod session;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::BytesMut;
use pgwire::messages::PgWireFrontendMessage as Message;
use pgwire::messages::extendedquery::{CloseComplete, Execute};
use pgwire::messages::response::{EmptyQueryResponse, ReadyForQuery, TransactionStatus};
use tokio::io::AsyncWriteExt;

use super::refusal::{PROTOCOL, Refusal, SHUTTING_DOWN};
use super::session::{Session, drain};
use super::settings::Settings;
use super::statement::split;
use super::{Shared, send};
use crate::Wire;
use crate::limits::WRITE_STALL_MAX;
use portal::{Portal, Prepared};

/// Output is flushed in chunks of about this many bytes.
const PIECE_BYTES: usize = 16 << 10;

pub struct Connection {
    shared: Arc<Shared>,
    wire: Wire,
    peer: SocketAddr,
    session: Session,
    status: TransactionStatus,
    /// Settings to restore after a transaction with `SET LOCAL`.
    before: Option<Settings>,
    prepared: HashMap<String, Prepared>,
    portals: HashMap<String, Portal>,
    /// Portal with a pending `Describe`. `Execute` usually follows, and then one query answers
    /// both.
    described: Option<String>,
    out: BytesMut,
}

/// Why a message failed.
enum Failed {
    Refused(Refusal),
    Gone(io::Error),
}

impl From<Refusal> for Failed {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<io::Error> for Failed {
    fn from(error: io::Error) -> Self {
        Self::Gone(error)
    }
}

impl Connection {
    pub fn new(shared: Arc<Shared>, wire: Wire, peer: SocketAddr, session: Session) -> Self {
        let (prepared, portals) = (HashMap::new(), HashMap::new());
        let (status, out) = (TransactionStatus::Idle, BytesMut::new());
        Self {
            shared,
            wire,
            peer,
            session,
            status,
            before: None,
            prepared,
            portals,
            described: None,
            out,
        }
    }

    /// Handles the client's messages until the session ends.
    ///
    /// # Errors
    /// The client is gone.
    pub async fn run(mut self) -> io::Result<()> {
        // After an error, messages are skipped until the next `Sync`.
        let mut is_skipping = false;
        loop {
            if self.session.input.is_empty() || self.out.len() >= PIECE_BYTES {
                self.flush().await?;
            }
            let message = match self.next().await {
                Ok(Some(message)) => message,
                Ok(None) => return Ok(()),
                Err(Failed::Gone(error)) if error.kind() == io::ErrorKind::InvalidData => {
                    self.close(Refusal::new(PROTOCOL, error.to_string())).await?;
                    // Drain the input first. Closing with unread input would break the connection
                    // before the client reads the error.
                    return tokio::time::timeout(WRITE_STALL_MAX, drain(&mut self.wire)).await?;
                }
                Err(Failed::Gone(error)) => return Err(error),
                Err(Failed::Refused(refusal)) => return self.close(refusal).await,
            };
            let is_sync = matches!(message, Message::Sync(_));
            if matches!(message, Message::Terminate(_)) {
                return Ok(());
            }
            if is_skipping && !is_sync {
                continue;
            }
            match self.handle(message).await {
                Ok(()) => is_skipping = false,
                Err(Failed::Gone(error)) => return Err(error),
                Err(Failed::Refused(refusal)) => {
                    self.refuse(&refusal);
                    is_skipping = !is_sync;
                }
            }
            if is_sync {
                self.ready();
            }
        }
    }

    async fn close(&mut self, refusal: Refusal) -> io::Result<()> {
        refusal.last().write(&mut self.out);
        self.flush().await?;
        self.wire.shutdown().await
    }

    async fn next(&mut self) -> Result<Option<Message>, Failed> {
        let shared = self.shared.clone();
        let patience = shared.app.config.sql.timeout.duration();
        loop {
            // An unread result holds on to files and to a stream of the SQL process, so it expires
            // even if the client sends other requests.
            let oldest = self.portals.values().filter_map(Portal::unread_since).min();
            let expired = async {
                match oldest {
                    Some(since) => tokio::time::sleep_until(since + patience).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = shared.stop.cancelled() => return Err(
                    Refusal::new(SHUTTING_DOWN, "this node shuts down")
                        .hint("Connect again.")
                        .into()
                ),
                () = expired => self.portals.retain(
                    |_, portal| portal.unread_since().is_none_or(|since| since.elapsed() < patience)
                ),
                message = self.session.input.next(&mut self.wire) => return Ok(message?),
            }
        }
    }

    async fn flush(&mut self) -> io::Result<()> {
        let sending = async {
            self.wire.write_all(&self.out).await?;
            self.wire.flush().await
        };
        tokio::time::timeout(WRITE_STALL_MAX, sending).await??;
        self.out.clear();
        Ok(())
    }

    fn refuse(&mut self, refusal: &Refusal) {
        refusal.write(&mut self.out);
        if self.status == TransactionStatus::Transaction {
            self.status = TransactionStatus::Error;
        }
    }

    fn ready(&mut self) {
        if self.status == TransactionStatus::Idle {
            self.end_transaction();
        }
        send(&ReadyForQuery::new(self.status), &mut self.out);
    }

    async fn handle(&mut self, message: Message) -> Result<(), Failed> {
        if let Some(name) = self.described.take() {
            match &message {
                Message::Execute(asked) if asked.name.as_deref().unwrap_or_default() == name => {
                    let max = asked.max_rows;
                    return self.execute(&name, max, true).await;
                }
                _ => self.describe_portal(&name).await?,
            }
        }
        match message {
            Message::Query(asked) => self.simple(&asked.query).await?,
            Message::Parse(asked) => self.parse(asked)?,
            Message::Bind(asked) => self.bind(asked)?,
            Message::Describe(asked) if asked.target_type == b'S' => {
                self.describe(asked.name.as_deref().unwrap_or_default()).await?
            }
            Message::Describe(asked) => self.described = Some(asked.name.unwrap_or_default()),
            Message::Execute(Execute { name, max_rows, .. }) => {
                self.execute(&name.unwrap_or_default(), max_rows, false).await?
            }
            Message::Close(asked) => {
                let name = asked.name.unwrap_or_default();
                if asked.target_type == b'S' {
                    drop(self.prepared.remove(&name))
                } else {
                    drop(self.portals.remove(&name))
                }
                send(&CloseComplete::new(), &mut self.out);
            }
            Message::Flush(_) => self.flush().await?,
            // These are ignored. The copy messages are left over from a refused `COPY`.
            Message::Sync(_)
            | Message::CopyData(_)
            | Message::CopyDone(_)
            | Message::CopyFail(_) => {}
            _ => return Err(Refusal::new(PROTOCOL, "this message is not expected here").into()),
        }
        Ok(())
    }

    /// Handles a simple query of one or more statements.
    async fn simple(&mut self, sql: &str) -> Result<(), Failed> {
        let statements = split(sql);
        if statements.is_empty() {
            send(&EmptyQueryResponse::new(), &mut self.out);
        }
        for range in statements {
            let statement = &sql[range.clone()];
            match self.run_simple(statement).await {
                Ok(()) => {}
                Err(Failed::Refused(refusal)) => {
                    self.refuse(&refusal.behind(&sql[..range.start]));
                    break;
                }
                Err(gone) => return Err(gone),
            }
        }
        self.ready();
        Ok(())
    }

    async fn run_simple(&mut self, sql: &str) -> Result<(), Failed> {
        let mut portal = Portal::new(sql.to_owned());
        let command = self.resolve(&mut portal)?;
        if self.command(&command, &portal, true).await? {
            return Ok(());
        }
        self.begin(&mut portal, command, None).await?;
        self.send_rows(&mut portal, 0, true, "SELECT").await
    }
}
