//! Answers requests of the SQL process: which files a table has, and what they contain. Each query
//! has a number, which gives access to the files of one tenant.

use std::convert::Infallible;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde::de::DeserializeOwned;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::sql::{
    COUNT, Count, DELEGATE, DROPPED_MAX, Delegate, FETCH, FIND, Fetch, File, Find, Found,
    NOTE_INCOMPLETE, NoteIncomplete, READ, Read,
};
use tokio::net::UnixStream;

use super::{EVENTS, Lease, Sql};
use crate::lake::current::FileSource;
use crate::replay::days::ahead_ms;

/// Maximum size of a request, in bytes. It may contain a long list of times.
const REQUEST_BYTES_MAX: usize = 4 << 20;
/// Maximum size of one read, in bytes.
const READ_BYTES_MAX: u64 = 256 << 20;

/// Serves the process until it exits.
pub async fn serve(sql: Weak<Sql>, stream: UnixStream) {
    let service = service_fn(move |request| {
        let sql = sql.clone();
        async move { Ok::<_, Infallible>(respond(sql, request).await) }
    });
    let mut builder = Builder::new(TokioExecutor::new());
    builder.max_pending_accept_reset_streams(DROPPED_MAX);
    let served = builder.serve_connection(TokioIo::new(stream), service).await;
    if let Err(error) = served {
        tracing::debug!(%error, "the connection to the SQL process ended");
    }
}

async fn respond(sql: Weak<Sql>, request: Request<Incoming>) -> Response<Full<Bytes>> {
    let answered = match sql.upgrade() {
        Some(sql) => answer(&sql, request).await,
        None => Err(Problem::new(ErrorCode::ShuttingDown, "this node ends")),
    };
    let (status, body) = match answered {
        Ok(body) => (StatusCode::OK, body),
        Err(problem) => (
            StatusCode::SERVICE_UNAVAILABLE,
            serde_json::to_vec(&problem).unwrap_or_default().into(),
        ),
    };
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    response
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    serde_json::from_slice(body).map_err(|error| {
        Problem::new(ErrorCode::Internal, format!("the SQL process is of another build: {error}"))
    })
}

async fn answer(sql: &Sql, request: Request<Incoming>) -> Result<Bytes, Problem> {
    let path = request.uri().path().to_owned();
    let body = Limited::new(request.into_body(), REQUEST_BYTES_MAX).collect().await;
    let body =
        body.map_err(|error| Problem::new(ErrorCode::Internal, error.to_string()))?.to_bytes();
    match path.as_str() {
        FIND => {
            let asked: Find = parse(&body)?;
            let lease = lease(sql, asked.number)?;
            let found = sql.find(&lease, &asked.table).await?;
            let ahead_ms = ahead_ms(&sql.router);
            let file = |(file, source): &(HistoryFile, FileSource)| File {
                name: public_name(&asked.table, &file.name),
                bytes: file.bytes,
                rows: if file.is_raw() { file.events } else { file.windows },
                from_ms: file.from_ms,
                to_ms: file.to_ms,
                arrived_from_ms: file.from_ms.saturating_sub(ahead_ms),
                path: match source {
                    FileSource::Copy(copy) => copy.path().to_str().map(str::to_owned),
                    FileSource::History(_) | FileSource::Remote { .. } => None,
                },
                member: match source {
                    FileSource::Remote { member, .. } => Some(*member),
                    FileSource::Copy(_) | FileSource::History(_) => None,
                },
                is_in_bucket: sql.current.is_in_bucket(source),
            };
            let kept = (asked.table == EVENTS).then(|| sql.kept(&lease.tenant));
            let deleted = found.deleted.pack(found.files.iter().map(|(file, _)| file));
            let found = Found { files: found.files.iter().map(file).collect(), deleted, kept };
            Ok(serde_json::to_vec(&found).unwrap_or_default().into())
        }
        READ => {
            let asked: Read = parse(&body)?;
            let lease = lease(sql, asked.number)?;
            if asked.to.saturating_sub(asked.from) > READ_BYTES_MAX {
                return Err(Problem::new(
                    ErrorCode::BadRange,
                    "the requested part of the file is too large",
                )
                .limit(READ_BYTES_MAX));
            }
            let missing = || {
                Problem::new(
                    ErrorCode::NotFound,
                    format!("no table of this query has the file {}", asked.name),
                )
            };
            let (table, within) = asked.name.split_once('/').ok_or_else(missing)?;
            let found = lease.found.lock().await.get(table).cloned().ok_or_else(missing)?;
            let source = found.source_of(within).ok_or_else(missing)?;
            let read = sql.current.read(source, asked.from..asked.to).await;
            read.map_err(|why| Problem::unreadable(format!("a file cannot be read now: {why}")))
        }
        COUNT => {
            let asked: Count = parse(&body)?;
            sql.count(&*lease(sql, asked.number)?, &asked).await
        }
        DELEGATE => {
            let asked: Delegate = parse(&body)?;
            let started = sql.delegate(&*lease(sql, asked.number)?, asked).await?;
            Ok(started.to_string().into())
        }
        FETCH => {
            let asked: Fetch = parse(&body)?;
            sql.fetch(&*lease(sql, asked.number)?, asked.fragment).await
        }
        NOTE_INCOMPLETE => {
            let asked: NoteIncomplete = parse(&body)?;
            let lease = lease(sql, asked.number)?;
            *lease.incomplete.lock() = asked;
            Ok(Bytes::new())
        }
        other => Err(Problem::new(ErrorCode::NotFound, format!("there is nothing at {other}"))),
    }
}

fn lease(sql: &Sql, number: u64) -> Result<Arc<Lease>, Problem> {
    let lease = sql.leases.lock().get(&number).cloned();
    lease.ok_or_else(|| Problem::new(ErrorCode::NotFound, "this query has ended"))
}

/// Returns the name of a file with the tenant removed, so that it starts with the table name.
fn public_name(table: &str, name: &str) -> String {
    let within = name.split_once(table).map_or(name, |(_, within)| within);
    format!("{table}/{}", within.trim_start_matches('/').trim_start_matches("data/"))
}
