//! The HTTP listener. HTTP/1.1 and HTTP/2 share one port. The number of connections is limited, and
//! so are the memory and the idle time of each.

pub(super) mod context;
pub(super) mod cors;
mod refusal;
mod stream;
pub(super) mod tls;
pub(super) mod waiting;

use std::convert::Infallible;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::Version;
use futures::FutureExt;
use hyper::Request;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::{AppState, answer, router};
use crate::limits::{
    CONNECTION_BUFFER_BYTES_MAX, HTTP2_PING_INTERVAL, HTTP2_PING_TIMEOUT, HTTP2_STREAMS_MAX,
    RETRY_AFTER_MS,
};
use crate::port::{ConnectionTasks, Port, next_connection};
use context::Peer;
use stream::{ClientStream, LastRead};
use tls::{ClientTls, Wire};

/// During shutdown, an HTTP/1 connection is closed after this long without input. Closing it sooner
/// would lose a request that is already on its way. Connections with active requests close after
/// their next response.
const IDLE_TIME_MIN: Duration = Duration::from_millis(500);
/// Time to finish TCP handshakes that the kernel has begun when the listener closes.
const HANDSHAKE_TIME: Duration = Duration::from_millis(20);

/// Starts accepting HTTP connections on `listener`.
///
/// # Errors
/// The listener's address cannot be read.
pub fn serve_http(
    listener: TcpListener,
    tls: Option<Arc<ClientTls>>,
    app: AppState,
) -> std::io::Result<Port> {
    Port::start("HTTP", listener, |listener, tasks, close| {
        accept(listener, Connections::new(app, tls, tasks), close)
    })
}

/// State shared by all connections.
struct Connections {
    app: AppState,
    /// If set, clients must use TLS.
    tls: Option<Arc<ClientTls>>,
    router: Router,
    builder: Builder<TokioExecutor>,
    permits: Arc<Semaphore>,
    tasks: ConnectionTasks,
}

impl Connections {
    fn new(app: AppState, tls: Option<Arc<ClientTls>>, tasks: ConnectionTasks) -> Self {
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .http1()
            .timer(TokioTimer::new())
            .header_read_timeout(app.config.http.header_timeout.duration())
            .max_buf_size(CONNECTION_BUFFER_BYTES_MAX);
        builder
            .http2()
            .timer(TokioTimer::new())
            .max_concurrent_streams(HTTP2_STREAMS_MAX)
            .keep_alive_interval(HTTP2_PING_INTERVAL)
            .keep_alive_timeout(HTTP2_PING_TIMEOUT);
        let permits = Arc::new(Semaphore::new(app.connection_limits.http));
        Self { router: router(app.clone()), app, tls, builder, permits, tasks }
    }

    fn serve(&self, stream: TcpStream, peer: SocketAddr, permit: OwnedSemaphorePermit) {
        let Some(client_permit) = self.app.clients.connect(peer.ip()) else {
            self.refuse(stream, peer);
            return;
        };
        let (builder, router, app) = (self.builder.clone(), self.router.clone(), self.app.clone());
        let (stop, tls) = (self.tasks.stop.clone(), self.tls.clone());
        self.tasks.spawn(async move {
            let _permits = (permit, client_permit);
            app.metrics.connections.fetch_add(1, Ordering::Relaxed);
            // Responses are written whole, so Nagle's algorithm would only add latency.
            let _ = stream.set_nodelay(true);
            let timeout = app.config.http.header_timeout.duration();
            let wire = tokio::select! {
                biased;
                wire = Wire::open(stream, tls.as_deref(), timeout, &app.ids) => wire,
                () = stop.cancelled().then(|()| tokio::time::sleep(idle_time(&app))) => None,
            };
            if let Some(wire) = wire {
                connection(builder, router, (wire, peer), stop, &app).await;
            }
            app.metrics.connections.fetch_sub(1, Ordering::Relaxed);
        });
    }

    /// Closes a connection with an error response. The response fits into the socket's empty send
    /// buffer, so nothing waits.
    fn refuse(&self, stream: TcpStream, peer: SocketAddr) {
        let limit = self.app.config.clients.connections_max;
        tracing::debug!(%peer, limit, "connection refused: the client has too many");
        let problem = Problem::new(
            ErrorCode::RateLimited,
            format!("this client already has {limit} open connections"),
        )
        .limit(limit as u64)
        .retry_after_ms(RETRY_AFTER_MS);
        if self.tls.is_some() {
            // Sending a response would need a TLS handshake, which is too expensive for a refusal.
            return;
        }
        // Uses a blocking write: tokio does not know yet that the new socket is writable. Errors
        // are ignored, because the client may be gone.
        let _ = stream
            .into_std()
            .and_then(|mut stream| stream.write_all(&refusal::answer(problem, &self.app.ids)));
    }
}

async fn accept(listener: TcpListener, connections: Connections, close: CancellationToken) {
    let mut until = None;
    loop {
        // Acquires the permit first: beyond the limit, connections wait in the kernel's bounded
        // queue.
        let next = async {
            let permit = connections.permits.clone().acquire_owned().await;
            (next_connection(&listener).await, permit)
        };
        tokio::select! {
            biased;
            // Connections that are already established are still accepted. If they were left in the
            // kernel's queue, they would be reset.
            () = close.cancelled(), if until.is_none() => {
                until = Some(tokio::time::Instant::now() + HANDSHAKE_TIME);
                refuse_handshakes(&listener);
            }
            () = async {
                tokio::time::sleep_until(until.unwrap_or_else(tokio::time::Instant::now)).await
            },
            if until.is_some() => {
                // Accept the connections that arrived just before closing.
                let Ok(listener) = listener.into_std() else { return };
                while let (Ok((stream, peer)), Ok(permit)) = (
                    listener.accept(), connections.permits.clone().try_acquire_owned()
                ) {
                    if stream.set_nonblocking(true).is_ok() && let Ok(stream) = TcpStream::from_std(stream) {
                        connections.serve(stream, peer, permit);
                    }
                }
                return;
            }
            (accepted, permit) = next => match (accepted, permit) {
                ((stream, peer), Ok(permit)) => connections.serve(stream, peer, permit),
                // The semaphore is never closed.
                (_, Err(_)) => return,
            },
        }
    }
}

/// Makes the kernel drop SYN packets, so no further connections are established. Clients retry
/// after a second, and are then refused or reach the node that replaces this one.
#[cfg(target_os = "linux")]
fn refuse_handshakes(listener: &TcpListener) {
    use socket2::SockFilter;
    // Classic BPF on the TCP header: drops packets with the SYN flag (byte 13).
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF_SET: u16 = 0x45;
    const RETURN: u16 = 0x06;
    let program = [
        SockFilter::new(LOAD_BYTE, 0, 0, 13),
        SockFilter::new(JUMP_IF_SET, 0, 1, 0x02),
        SockFilter::new(RETURN, 0, 0, 0),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
    ];
    if let Err(error) = socket2::SockRef::from(listener).attach_filter(&program) {
        tracing::debug!(%error, "new connections may be reset while the listener closes");
    }
}

#[cfg(not(target_os = "linux"))]
fn refuse_handshakes(_: &TcpListener) {}

/// How long a client may be silent during shutdown before its connection is closed.
fn idle_time(app: &AppState) -> Duration {
    app.config.shutdown_grace().max(IDLE_TIME_MIN)
}

async fn connection(
    builder: Builder<TokioExecutor>,
    router: Router,
    (stream, peer): (Wire, SocketAddr),
    stop: CancellationToken,
    app: &AppState,
) {
    let (has_request, is_http2) =
        (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let service = {
        let (has_request, is_http2, app) = (has_request.clone(), is_http2.clone(), app.clone());
        hyper::service::service_fn(move |mut request: Request<Incoming>| {
            has_request.store(true, Ordering::Relaxed);
            is_http2.store(request.version() >= Version::HTTP_2, Ordering::Relaxed);
            request.extensions_mut().insert(Peer(peer.ip()));
            let (app, router) = (app.clone(), router.clone());
            async move { Ok::<_, Infallible>(answer(&app, &router, request.map(Body::new)).await) }
        })
    };
    let last_read = LastRead::default();
    let io = TokioIo::new(ClientStream::new(stream, app.ids.clone(), last_read.clone()));
    let serving = builder.serve_connection_with_upgrades(io, service);
    let first_request = app.config.http.header_timeout.duration();
    tokio::pin!(serving);
    // Hyper's header timeout only starts once it knows the HTTP version, so clients that send
    // nothing need a separate timeout.
    let first_request_timer = tokio::time::sleep(first_request);
    tokio::pin!(first_request_timer);
    let mut is_timed = true;
    let mut is_stopping = false;
    loop {
        tokio::select! {
            // What has arrived is read first, so that the client is not taken for idle.
            biased;
            // Errors are caused by the client: it disconnected, or does not speak HTTP.
            _ = serving.as_mut() => return,
            () = async {
                stop.cancelled().await;
                // HTTP/2 tells the client which requests will still be handled, so there is no need
                // to wait until the connection is idle.
                if !is_http2.load(Ordering::Relaxed) {
                    last_read.idle_for(idle_time(app)).await;
                }
            }, if !is_stopping => {
                // Hyper would wait for the rest of a first request that has stalled in its head.
                if !has_request.load(Ordering::Relaxed) {
                    return;
                }
                is_stopping = true;
                serving.as_mut().graceful_shutdown();
            }
            () = first_request_timer.as_mut(), if is_timed => {
                is_timed = false;
                if !has_request.load(Ordering::Relaxed) {
                    return;
                }
            }
        }
    }
}
