//! Starts a PostgreSQL connection: negotiates TLS if the node has a certificate, then authenticates
//! the client. If there are API keys, the password must be one of them.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, HeaderValue};
use bytes::BytesMut;
use pgwire::messages::response::{ReadyForQuery, TransactionStatus};
use pgwire::messages::startup::{
    Authentication, BackendKeyData, GssEncRequest, NegotiateProtocolVersion, ParameterStatus,
    SecretKey, SslRequest, Startup,
};
use pgwire::messages::{DecodeContext, Message, PgWireFrontendMessage};
use rand::Rng;
use rand::rngs::StdRng;
use tallymesh_protocol::error::ErrorCode;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use super::connection::Connection;
use super::input::Input;
use super::refusal::{INVALID_AUTHORIZATION, NOT_SUPPORTED, Refusal, WRONG_PASSWORD};
use super::session::{CancelRegistration, Session, drain};
use super::settings::Settings;
use super::{Shared, send};
use crate::Wire;

const CANCEL: i32 = 80_877_102;
/// Maximum size of a startup message, in bytes.
const STARTUP_BYTES_MAX: usize = 10_000;
/// Maximum number of encryption requests before the startup message.
const ENCRYPTION_REQUESTS_MAX: usize = 4;

/// Reads a startup packet: its request code and the whole packet.
async fn read_startup_packet(from: &mut (impl AsyncRead + Unpin)) -> io::Result<(i32, BytesMut)> {
    let mut head = [0; 8];
    from.read_exact(&mut head).await?;
    let [length, what] = [&head[..4], &head[4..]]
        .map(|four| i32::from_be_bytes([four[0], four[1], four[2], four[3]]));
    let length =
        usize::try_from(length).ok().filter(|length| (8..=STARTUP_BYTES_MAX).contains(length));
    // If the length is invalid, the error carries the bytes, so that HTTP clients can be given an
    // HTTP response.
    let length = length.ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidData, String::from_utf8_lossy(&head))
    })?;
    let mut message = BytesMut::zeroed(length);
    message[..8].copy_from_slice(&head);
    from.read_exact(&mut message[8..]).await?;
    Ok((what, message))
}

/// Runs the startup. Returns `None` if the client was refused (and told so), or only sent a cancel
/// request.
pub async fn start(
    shared: Arc<Shared>,
    stream: TcpStream,
    peer: SocketAddr,
    is_full: bool,
) -> Option<Connection> {
    let patience = shared.app.config.http.header_timeout.duration();
    let met = tokio::select! {
        met = tokio::time::timeout(patience, begin(&shared, stream, peer, is_full)) => met,
        // An idle client must not delay the shutdown.
        () = shared.stop.cancelled() => return None,
    };
    match met {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => {
            tracing::debug!(
                %peer, %error, "a connection to the port for PostgreSQL clients was closed"
            );
            None
        }
        Err(_) => None,
    }
}

async fn begin(
    shared: &Arc<Shared>,
    mut stream: TcpStream,
    peer: SocketAddr,
    is_full: bool,
) -> io::Result<Option<Connection>> {
    for _ in 0..ENCRYPTION_REQUESTS_MAX {
        let (what, message) = match read_startup_packet(&mut stream).await {
            Err(error)
                if error.kind() == io::ErrorKind::InvalidData && error.to_string().is_ascii() =>
            {
                let text = format!(
                    "this port speaks PostgreSQL's protocol; HTTP is served at {}\n",
                    shared.app.config.http.shown()
                );
                let head = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: \
                            close\r\ncontent-length: ";
                stream.write_all(format!("{head}{}\r\n\r\n{text}", text.len()).as_bytes()).await?;
                stream.shutdown().await?;
                drain(&mut stream).await?;
                return Ok(None);
            }
            first => first?,
        };
        match what {
            SslRequest::BODY_MAGIC_NUMBER if shared.tls.is_some() => {
                stream.write_all(b"S").await?;
                let patience = shared.app.config.http.header_timeout.duration();
                let Some(mut wire) =
                    Wire::open(stream, shared.tls.as_deref(), patience, &shared.app.ids).await
                else {
                    return Ok(None);
                };
                let (what, message) = read_startup_packet(&mut wire).await?;
                return Handshake { shared, wire, peer, is_private: true, is_full }
                    .handle(what, message)
                    .await;
            }
            SslRequest::BODY_MAGIC_NUMBER | GssEncRequest::BODY_MAGIC_NUMBER => {
                stream.write_all(b"N").await?
            }
            _ => {
                let is_private = peer.ip().to_canonical().is_loopback();
                return Handshake { shared, wire: Wire::Plain(stream), peer, is_private, is_full }
                    .handle(what, message)
                    .await;
            }
        }
    }
    Ok(None)
}

struct Handshake<'a> {
    shared: &'a Arc<Shared>,
    wire: Wire,
    peer: SocketAddr,
    /// Whether the connection is safe from eavesdropping: it uses TLS, or comes from the same
    /// machine.
    is_private: bool,
    /// Whether the connection limit is reached.
    is_full: bool,
}

impl Handshake<'_> {
    async fn handle(mut self, what: i32, mut message: BytesMut) -> io::Result<Option<Connection>> {
        if what == CANCEL {
            if let Some(&[a, b, c, d, e, f, g, h]) = message.get(8..) {
                self.shared
                    .cancel(i32::from_be_bytes([a, b, c, d]), i32::from_be_bytes([e, f, g, h]));
            }
            return Ok(None);
        }
        let startup =
            Startup::decode(&mut message, &DecodeContext::default()).map_err(io::Error::other)?;
        let Some(startup) = startup else { return Ok(None) };
        match self.authenticate(startup).await? {
            Ok(session) => {
                Ok(Some(Connection::new(self.shared.clone(), self.wire, self.peer, session)))
            }
            Err(refusal) => {
                tracing::debug!(peer = %self.peer, ?refusal, "a PostgreSQL client was refused");
                let mut out = BytesMut::new();
                refusal.last().write(&mut out);
                self.wire.write_all(&out).await?;
                self.wire.shutdown().await?;
                Ok(None)
            }
        }
    }

    async fn authenticate(&mut self, startup: Startup) -> io::Result<Result<Session, Refusal>> {
        let (mut out, mut input) = (BytesMut::new(), Input::new());
        let parameter =
            |name: &str| startup.parameters.get(name).filter(|value| !value.is_empty()).cloned();
        let options: Vec<String> =
            startup.parameters.keys().filter(|name| name.starts_with("_pq_.")).cloned().collect();
        if startup.protocol_number_minor > 0 || !options.is_empty() {
            // Clients compare the complete version number with the one they requested.
            send(&NegotiateProtocolVersion::new(Startup::PROTOCOL_VERSION_3_0, options), &mut out);
        }
        if self.is_full {
            return Ok(Err(Refusal::new(
                "53300",
                format!(
                    "sorry, too many clients already: {}",
                    self.shared.app.connection_limits.postgres
                ),
            )
            .hint("Close connections that are not used.")));
        }
        if parameter("replication")
            .is_some_and(|value| !["false", "off", "0"].contains(&value.as_str()))
        {
            return Ok(Err(Refusal::new(NOT_SUPPORTED, "replication is not supported")
                .hint("GET /v1/tail streams events.")));
        }
        if self.shared.tls.is_some() && !self.is_private {
            let hint = "Connect with sslmode=require.";
            return Ok(Err(Refusal::new(
                INVALID_AUTHORIZATION,
                "this node requires TLS, so that the password is encrypted",
            )
            .hint(hint)));
        }
        let user = parameter("user").unwrap_or_else(|| "tallymesh".to_owned());
        let mut headers = HeaderMap::new();
        if self.shared.app.auth.keyring.asks() {
            send(&Authentication::CleartextPassword, &mut out);
            self.wire.write_all(&out.split()).await?;
            let Some(PgWireFrontendMessage::PasswordMessageFamily(answer)) =
                input.next(&mut self.wire).await?
            else {
                return Ok(Err(Refusal::new(INVALID_AUTHORIZATION, "expected a password message")));
            };
            let password = answer.into_password().map_err(io::Error::other)?.password;
            if let Ok(mut key) = HeaderValue::try_from(format!("Bearer {password}"))
                && !password.is_empty()
            {
                key.set_sensitive(true);
                headers.insert(AUTHORIZATION, key);
            }
        }
        if let Err(problem) = self.shared.caller(self.peer, &headers).await {
            let hint = "Use any user name, and a key with the scope `sql` as password. `tallymesh \
                        keys create --scope sql` creates one.";
            return Ok(Err(match problem.code {
                // Clients depend on this exact wording.
                ErrorCode::Unauthorized if self.shared.app.auth.keyring.asks() => Refusal::new(
                    WRONG_PASSWORD,
                    format!("password authentication failed for user \"{user}\""),
                )
                .hint(hint),
                _ => Refusal::from(problem),
            }));
        }
        let mut settings = Settings::new(&user);
        for (name, value) in startup_settings(&startup.parameters) {
            // An unsupported startup setting should not keep a client out.
            if let Err(why) = settings.set(&name, &value) {
                tracing::debug!(
                    peer = %self.peer, "ignored a setting of a PostgreSQL client: {why}"
                );
            }
        }
        settings.begin();
        let mut random: StdRng = rand::make_rng();
        let (secret, cancelled) = (random.next_u32() as i32, Arc::new(Notify::new()));
        let number = {
            let mut running = self.shared.running.lock();
            let mut number = (random.next_u32() >> 1) as i32;
            while running.contains_key(&number) {
                number = (random.next_u32() >> 1) as i32;
            }
            running.insert(number, (secret, cancelled.clone()));
            number
        };
        let registration = CancelRegistration { shared: self.shared.clone(), number };
        send(&Authentication::Ok, &mut out);
        for (name, value) in settings.reported() {
            send(&ParameterStatus::new(name.to_owned(), value.to_owned()), &mut out);
        }
        send(&BackendKeyData::new(number, SecretKey::I32(secret)), &mut out);
        send(&ReadyForQuery::new(TransactionStatus::Idle), &mut out);
        self.wire.write_all(&out).await?;
        let database = parameter("database").unwrap_or_else(|| user.clone());
        Ok(Ok(Session {
            input,
            headers,
            database,
            user,
            settings,
            cancelled,
            _registration: registration,
        }))
    }
}

/// Returns the settings in the startup parameters, including those in `options=-c name=value`.
fn startup_settings(parameters: &BTreeMap<String, String>) -> Vec<(String, String)> {
    let others = ["user", "database", "options", "replication"];
    let named = parameters
        .iter()
        .filter(|(name, _)| !others.contains(&name.as_str()) && !name.starts_with("_pq_."));
    let mut all: Vec<(String, String)> =
        named.map(|(name, value)| (name.clone(), value.clone())).collect();
    let mut words =
        parameters.get("options").map(String::as_str).unwrap_or_default().split_whitespace();
    while let Some(word) = words.next() {
        let setting = match word.strip_prefix("-c") {
            Some("") => words.next(),
            Some(setting) => Some(setting),
            None => word.strip_prefix("--"),
        };
        all.extend(
            setting
                .and_then(|setting| setting.split_once('='))
                .map(|(name, value)| (name.to_owned(), value.to_owned())),
        );
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_come_by_name_or_among_options() {
        let parameters = [
            ("user", "a"),
            ("TimeZone", "UTC"),
            ("options", "-c statement_timeout=5s -cgeqo=off --search_path=public -x"),
        ];
        let parameters = parameters.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let right = [
            ("TimeZone", "UTC"),
            ("statement_timeout", "5s"),
            ("geqo", "off"),
            ("search_path", "public"),
        ];
        assert_eq!(
            startup_settings(&parameters),
            right.map(|(name, value)| (name.to_owned(), value.to_owned()))
        );
    }
}
