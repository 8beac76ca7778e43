//! Serves the requests that the node sends to this process. If the node abandons a request, all
//! work for it is cancelled.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::sql::{ASK, DESCRIBE, DROPPED_MAX, SqlStatement, Table};
use tokio::net::UnixStream;

use crate::engine::Engine;

type Body = UnsyncBoxBody<Bytes, Problem>;

fn whole(bytes: Vec<u8>) -> Body {
    Full::from(bytes).map_err(|never| match never {}).boxed_unsync()
}

/// Serves requests until the node closes the connection.
///
/// # Errors
/// The connection failed.
pub async fn serve(stream: UnixStream, engine: Arc<Engine>) -> Result<(), hyper::Error> {
    let service = service_fn(move |request| {
        let engine = engine.clone();
        async move { Ok::<_, Infallible>(respond(engine, request).await) }
    });
    let mut builder = Builder::new(TokioExecutor::new());
    builder.max_pending_accept_reset_streams(DROPPED_MAX);
    builder.serve_connection(TokioIo::new(stream), service).await
}

async fn respond(engine: Arc<Engine>, request: Request<Incoming>) -> Response<Body> {
    let (status, body) = match answer(engine, request).await {
        Ok(body) => (StatusCode::OK, body),
        Err(problem) => {
            let status =
                StatusCode::from_u16(problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
            (status, whole(serde_json::to_vec(&problem).unwrap_or_default()))
        }
    };
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
}

async fn answer(engine: Arc<Engine>, request: Request<Incoming>) -> Result<Body, Problem> {
    let invalid = |error: String| {
        Problem::new(
            ErrorCode::Internal,
            format!("invalid message between the node and its SQL process: {error}"),
        )
    };
    let path = request.uri().path().to_owned();
    let body =
        request.into_body().collect().await.map_err(|error| invalid(error.to_string()))?.to_bytes();
    match path.as_str() {
        ASK => {
            let asked: SqlStatement =
                serde_json::from_slice(&body).map_err(|error| invalid(error.to_string()))?;
            if asked.fragment.is_none() {
                return engine.answer(asked).await.map(whole);
            }
            Ok(StreamBody::new(engine.fragment(asked).await?.map_ok(Frame::data)).boxed_unsync())
        }
        DESCRIBE => {
            let tables: Vec<Table> =
                serde_json::from_slice(&body).map_err(|error| invalid(error.to_string()))?;
            engine.describe(&tables).map(whole)
        }
        other => Err(invalid(format!("unknown path {other}"))),
    }
}
