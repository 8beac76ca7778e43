//! The responses of a node that has not joined its cluster yet. They say that the node is alive,
//! and what it is waiting for.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, CONTENT_TYPE, RETRY_AFTER};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::json;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Duration;

use super::tls::{ClientTls, Wire};
use crate::ids::IdGenerator;
use crate::port::next_connection;

/// Maximum number of connections served at the same time. Further ones wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 64;
const HEAD_TIME_MAX: Duration = Duration::from_secs(5);
const RETRY_AFTER_MS: u64 = 1_000;

/// A restarted member is usually ready within this time. Until then, connections wait in the
/// listener's queue.
pub const COME_BACK_TIME: Duration = Duration::from_secs(5);

/// Answers every request with status 503 and the latest reason in `why`, after waiting for
/// `delay`. Runs until dropped, which also closes its connections.
pub fn refuse_while_waiting<'a>(
    listener: &'a TcpListener,
    tls: Option<&'a Arc<ClientTls>>,
    delay: Duration,
    why: watch::Receiver<String>,
) -> BoxFuture<'a, Infallible> {
    Box::pin(async move {
        tokio::time::sleep(delay).await;
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                Some(_) = connections.join_next(), if !connections.is_empty() => {}
                (stream, _) = next_connection(listener), if connections.len() < CONNECTIONS_MAX => {
                    connections.spawn(refuse(stream, tls.cloned(), why.clone()));
                }
            }
        }
    })
}

async fn refuse(stream: TcpStream, tls: Option<Arc<ClientTls>>, why: watch::Receiver<String>) {
    let Ok(numbers) = IdGenerator::new() else { return };
    let Some(stream) = Wire::open(stream, tls.as_deref(), HEAD_TIME_MAX, &numbers).await else {
        return;
    };
    let answer = service_fn(|request: Request<Incoming>| {
        let reason = why.borrow().clone();
        async move { Ok::<_, Infallible>(answer(request.uri().path(), &reason)) }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIME_MAX)
        .serve_connection(TokioIo::new(stream), answer);
    // Clients may disconnect at any time.
    let _ = connection.await;
}

fn answer(path: &str, reason: &str) -> Response<Full<Bytes>> {
    if path == "/live" {
        // Report the process as alive, because restarting it would not bring the other members
        // back.
        let built = Response::builder()
            .header(CONTENT_TYPE, "text/plain; charset=utf-8")
            .header(CONNECTION, "close");
        return built.body(Full::new(Bytes::from_static(b"live\n"))).unwrap_or_default();
    }
    let reason = if reason.is_empty() { "the node is starting" } else { reason };
    let (kind, body) = if path == "/health" {
        let health = json!({
            "status": "failing",
            "reasons": [format!("this node has not joined a cluster yet: {reason}")],
            "version": env!("CARGO_PKG_VERSION")
        });
        ("application/json", health.to_string())
    } else {
        let detail = format!("this node has not joined a cluster yet: {reason}");
        let problem =
            Problem::new(ErrorCode::ShardUnavailable, detail).retry_after_ms(RETRY_AFTER_MS);
        ("application/problem+json", serde_json::to_string(&problem).unwrap_or_default())
    };
    let built = Response::builder()
        .status(StatusCode::SERVICE_UNAVAILABLE)
        .header(CONTENT_TYPE, kind)
        .header(RETRY_AFTER, RETRY_AFTER_MS / 1_000)
        .header(CONNECTION, "close")
        .body(Full::new(Bytes::from(body)));
    built.unwrap_or_default()
}
