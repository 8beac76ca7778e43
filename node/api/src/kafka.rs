//! Listener for Kafka producers such as `kafkajs`, librdkafka, `kafka-python` and Java clients.
//! They can send events here without changes. The node keeps no topics, and nothing can be
//! consumed.
//!
//! Producers only need a few request types. `wire` decodes them, because existing protocol
//! libraries are written for clients and trust the lengths they receive
//! ([details](../../../ops/adr/2026-12-20-kafka.md)).

mod api;
mod batch;
mod connection;
pub mod event;
mod gaps;
mod messages;
mod produce;
mod snappy;
mod wire;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use axum::http::Uri;
use tallymesh_actors::admission::{Admission, AdmissionLimits};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::limits::{KAFKA_LOG_INTERVAL, KAFKA_RETRY_TIME_MAX};
use crate::port::{ConnectionTasks, Port, next_connection};
use crate::{AppState, ClientTls, Wire};
use connection::Connection;
pub use messages::Broker;

/// The first byte of a TLS connection (RFC 8446, 5.1).
const HANDSHAKE: u8 = 22;

/// Starts accepting Kafka connections on `listener`.
///
/// # Errors
/// The listener's address cannot be read.
pub fn serve(
    listener: TcpListener,
    tls: Option<Arc<ClientTls>>,
    app: AppState,
) -> std::io::Result<Port> {
    Port::start("Kafka", listener, |listener, connections, close| {
        Acceptor { shared: Arc::new(Shared::new(app)), tls, connections }.accept(listener, close)
    })
}

/// State shared by all connections.
struct Shared {
    app: AppState,
    /// Limits the memory of requests that are being read or processed.
    frames: Admission,
    /// Limits the batches that are decompressed at the same time.
    decompressions: Arc<Semaphore>,
    /// The configured address of this node for clients. If `None`, clients get the address at which
    /// they reached it.
    advertised: Option<Broker>,
    /// Other nodes that clients may use.
    brokers: Vec<Broker>,
    /// The last offset that was assigned.
    offsets: AtomicI64,
    /// The HTTP route whose access rules also apply to this listener.
    uri: Uri,
    protocol_errors: LogLimiter,
    failed_logins: LogLimiter,
    rejections: LogLimiter,
}

impl Shared {
    fn new(app: AppState) -> Self {
        let config = &app.config;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            frames: Admission::new(AdmissionLimits {
                bytes_max: config.ingest.inflight_bytes_max.as_usize(),
                wait: KAFKA_RETRY_TIME_MAX,
                waiters_max: config.kafka.connections_max,
            }),
            decompressions: Arc::new(Semaphore::new(cores)),
            // The address was validated at startup.
            advertised: Broker::parse(&config.kafka.advertise),
            brokers: config
                .kafka
                .brokers
                .iter()
                .filter_map(|address| Broker::parse(address))
                .collect(),
            offsets: AtomicI64::new(0),
            uri: Uri::from_static("/v1/events"),
            protocol_errors: LogLimiter::default(),
            failed_logins: LogLimiter::default(),
            rejections: LogLimiter::default(),
            app,
        }
    }

    /// Recognizes clients of other protocols by their first bytes.
    fn other_protocol(&self, start: [u8; 4]) -> Option<OtherProtocol> {
        let http = self.app.config.http.shown();
        match &start {
            b"GET " | b"POST" | b"HEAD" | b"PUT " | b"OPTI" | b"PRI " | b"DELE" | b"PATC" => {
                let text = format!("this port is for Kafka producers; HTTP is served at {http}\n");
                let head = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: \
                            close\r\ncontent-length: ";
                Some(OtherProtocol {
                    answer: format!("{head}{}\r\n\r\n{text}", text.len()),
                    reason: format!("the client speaks HTTP, which is served at {http}"),
                })
            }
            [HANDSHAKE, 3, ..] => Some(OtherProtocol {
                answer: String::new(),
                reason: "the client speaks TLS, but no certificate is configured (http.tls_cert, \
                         for this port too)"
                    .to_owned(),
            }),
            _ => None,
        }
    }
}

struct OtherProtocol {
    answer: String,
    reason: String,
}

/// Limits how often a message is logged: a misconfigured client repeats its mistake all the time.
#[derive(Debug, Default)]
struct LogLimiter(AtomicU64);

impl LogLimiter {
    /// Returns whether to log now. `now` is monotonic.
    fn allows(&self, now: Duration) -> bool {
        // Add 1, because 0 means that nothing has been logged yet.
        let now = now.as_millis() as u64 + 1;
        let last = self.0.load(Ordering::Relaxed);
        let is_due = last == 0 || now.saturating_sub(last) >= KAFKA_LOG_INTERVAL.as_millis() as u64;
        is_due && self.0.compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}

struct Acceptor {
    shared: Arc<Shared>,
    tls: Option<Arc<ClientTls>>,
    connections: ConnectionTasks,
}

impl Acceptor {
    async fn accept(self, listener: TcpListener, close: CancellationToken) {
        let permits = Arc::new(Semaphore::new(self.shared.app.connection_limits.kafka));
        loop {
            // Acquires the permit first: beyond the limit, connections wait in the kernel's bounded
            // queue.
            let next = async {
                let permit = permits.clone().acquire_owned().await;
                (next_connection(&listener).await, permit)
            };
            let accepted = tokio::select! {
                biased;
                () = close.cancelled() => return,
                accepted = next => accepted,
            };
            match accepted {
                ((stream, peer), Ok(permit)) => self.serve(stream, peer, permit),
                // The semaphore is never closed.
                (_, Err(_)) => return,
            }
        }
    }

    fn serve(&self, stream: TcpStream, peer: SocketAddr, permit: OwnedSemaphorePermit) {
        let app = &self.shared.app;
        let Some(client_permit) = app.clients.connect(peer.ip()) else {
            tracing::debug!(
                %peer,
                limit = app.config.clients.connections_max,
                "a client has too many connections"
            );
            return;
        };
        let (shared, tls, stop) =
            (self.shared.clone(), self.tls.clone(), self.connections.stop.clone());
        self.connections.spawn(async move {
            let _permits = (permit, client_permit);
            // Responses are written whole, so Nagle's algorithm would only add latency.
            let _ = stream.set_nodelay(true);
            let opened = stop.run_until_cancelled(open(shared, stream, tls, peer)).await;
            if let Some(connection) = opened.flatten() {
                connection.run(stop).await;
            }
        });
    }
}

/// Performs the TLS handshake if a certificate is configured, and determines the address to give to
/// the client.
async fn open(
    shared: Arc<Shared>,
    stream: TcpStream,
    tls: Option<Arc<ClientTls>>,
    peer: SocketAddr,
) -> Option<Connection> {
    let local_address = stream.local_addr().ok()?;
    let timeout = shared.app.config.http.header_timeout.duration();
    if tls.is_some() {
        let mut first = [0];
        let bytes = tokio::time::timeout(timeout, stream.peek(&mut first)).await.ok()?.ok()?;
        if bytes > 0 && first[0] != HANDSHAKE {
            if shared.protocol_errors.allows(shared.app.monotonic()) {
                tracing::warn!(
                    %peer,
                    "a Kafka client connected without TLS, which this port requires: set its \
                     security protocol to SSL or SASL_SSL"
                );
            }
            return None;
        }
    }
    let stream = Wire::open(stream, tls.as_deref(), timeout, &shared.app.ids).await?;
    let this_node = shared.advertised.clone().unwrap_or_else(|| {
        let ip = local_address.ip().to_canonical().to_string();
        Broker::new(stream.server_name().unwrap_or(&ip), local_address.port())
    });
    Some(Connection::new(shared, stream, peer, this_node))
}
