//! Listener for the PostgreSQL protocol: BI tools, `psql`, and drivers of all languages. Read-only.
//! Queries go to the same SQL process as `POST /v1/sql`, with the same limits.
//!
//! Sessions live in the node, so settings, prepared statements and cursors survive a restart of the
//! SQL process. That process writes rows in wire format; the node only forwards them. The password
//! is an API key; while there are no keys, none is asked for.

mod connection;
mod input;
mod refusal;
mod rows;
mod session;
mod settings;
mod startup;
mod statement;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, Method, Uri, Version};
use bytes::BytesMut;
use parking_lot::Mutex;
use pgwire::messages::Message;
use tallymesh_protocol::error::Problem;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::caller::{Caller, authenticator};
use crate::port::{ConnectionTasks, Port, next_connection};
use crate::{AppState, ClientTls, access};

/// Maximum number of excess connections that are being refused with an error at the same time.
/// Further ones wait in the kernel's bounded queue.
const REFUSED_AT_ONCE: usize = 16;
/// TCP keepalive: finds clients that vanished without closing.
const KEEPALIVE: Duration = Duration::from_secs(60);
/// The HTTP route whose access rules also apply to this listener.
const PATH: &str = "/v1/sql";

/// Appends a message to the output.
fn send(message: &impl Message, out: &mut BytesMut) {
    // Encoding fails only for messages of gigabytes.
    let _ = message.encode(out);
}

/// Starts accepting PostgreSQL connections on `listener`.
///
/// # Errors
/// The listener's address cannot be read.
pub fn serve(
    listener: TcpListener,
    tls: Option<Arc<ClientTls>>,
    app: AppState,
) -> std::io::Result<Port> {
    Port::start("PostgreSQL", listener, |listener, connections, close| {
        let (uri, stop) = (Uri::from_static(PATH), connections.stop.clone());
        let shared = Arc::new(Shared { app, tls, uri, running: Mutex::default(), stop });
        accept(shared, listener, connections, close)
    })
}

/// State shared by all connections.
struct Shared {
    app: AppState,
    tls: Option<Arc<ClientTls>>,
    uri: Uri,
    /// Cancel secret and signal of each session, by its number.
    running: Mutex<HashMap<i32, (i32, Arc<Notify>)>>,
    stop: CancellationToken,
}

impl Shared {
    /// Authenticates the client by its key. Checked again for every statement, as for every HTTP
    /// request, because keys expire.
    async fn caller(&self, peer: SocketAddr, headers: &HeaderMap) -> Result<Caller, Problem> {
        self.app.auth.keyring.catch_up().await;
        let head = authenticator::RequestHead {
            peer: Some(peer.ip()),
            method: &Method::POST,
            uri: &self.uri,
            headers,
            version: Version::HTTP_11,
        };
        let caller = self.app.auth.authenticate(&head)?;
        access::of(&Method::POST, PATH).check(&caller)?;
        Ok(caller)
    }

    fn cancel(&self, session: i32, secret: i32) {
        if let Some((_, running)) =
            self.running.lock().get(&session).filter(|(known, _)| *known == secret)
        {
            running.notify_waiters();
        }
    }
}

async fn accept(
    shared: Arc<Shared>,
    listener: TcpListener,
    connections: ConnectionTasks,
    close: CancellationToken,
) {
    let permits = Arc::new(Semaphore::new(shared.app.connection_limits.postgres));
    let refused = Arc::new(Semaphore::new(REFUSED_AT_ONCE));
    loop {
        let next = async {
            let refusal_permit = refused.clone().acquire_owned().await;
            (next_connection(&listener).await, refusal_permit)
        };
        let accepted = tokio::select! {
            biased;
            () = close.cancelled() => return,
            accepted = next => accepted,
        };
        match accepted {
            ((stream, peer), Ok(refusal_permit)) => {
                let permit = permits.clone().try_acquire_owned();
                let is_full = permit.is_err();
                serve_connection(
                    shared.clone(),
                    stream,
                    peer,
                    (permit.unwrap_or(refusal_permit), is_full),
                    &connections,
                );
            }
            // The semaphores are never closed.
            (_, Err(_)) => return,
        }
    }
}

fn serve_connection(
    shared: Arc<Shared>,
    stream: TcpStream,
    peer: SocketAddr,
    (permit, is_full): (OwnedSemaphorePermit, bool),
    connections: &ConnectionTasks,
) {
    let Some(client_permit) = shared.app.clients.connect(peer.ip()) else {
        tracing::debug!(%peer, "connection refused: the client has too many");
        return;
    };
    // Responses are written whole, so Nagle's algorithm would only add latency. Failing to set an
    // option is harmless.
    let _ = stream.set_nodelay(true);
    let _ = socket2::SockRef::from(&stream).set_tcp_keepalive(
        &socket2::TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE / 6),
    );
    connections.spawn(async move {
        let _permits = (permit, client_permit);
        if let Some(connection) = startup::start(shared, stream, peer, is_full).await
            && let Err(error) = connection.run().await
        {
            tracing::debug!(%peer, %error, "a PostgreSQL client disconnected");
        }
    });
}
