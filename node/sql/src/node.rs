//! Requests to the node: which files a table has, and their content.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde::Serialize;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::answer::PartialAnswer;
use tallymesh_protocol::query::sql::{
    COUNT, Count, DELEGATE, Delegate, FETCH, FIND, Fetch, Find, Found, MORE_ROWS, NOTE_INCOMPLETE,
    NoteIncomplete, READ, Read,
};
use tallymesh_protocol::query::wire::decode_answers;
use tokio::net::UnixStream;

/// Flow control: bytes in flight per request, and for all of them together.
pub const WINDOW_BYTES: u32 = 4 << 20;
pub const WINDOWS_BYTES: u32 = 16 << 20;

/// The connection to the node; cheap to clone.
#[derive(Clone)]
pub struct Node(SendRequest<Full<Bytes>>);

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Node")
    }
}

fn gone(error: impl fmt::Display) -> Problem {
    Problem::new(
        ErrorCode::ShardUnavailable,
        format!("the node does not answer its SQL process: {error}"),
    )
}

impl Node {
    /// Opens an HTTP/2 connection to the node over a socket.
    ///
    /// # Errors
    /// Fails if nothing listens at the other end.
    pub async fn connect(stream: UnixStream) -> Result<Self, hyper::Error> {
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOWS_BYTES);
        let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(Self(sender))
    }

    /// Asks the node for the files of a table. `number` identifies the query.
    ///
    /// # Errors
    /// Returns the node's error if the table cannot be read now.
    pub async fn find(&self, number: u64, table: &str) -> Result<Found, Problem> {
        let found = self.ask(FIND, &Find { number, table: table.to_owned() }).await?;
        serde_json::from_slice(&found).map_err(gone)
    }

    /// Reads a byte range of a file through the node. `number` identifies the query.
    ///
    /// # Errors
    /// Returns the node's error if the file cannot be read now.
    pub async fn read(&self, number: u64, name: &str, range: Range<u64>) -> Result<Bytes, Problem> {
        let read = self
            .ask(READ, &Read { number, name: name.to_owned(), from: range.start, to: range.end })
            .await?;
        let expected = range.end - range.start;
        if read.len() as u64 == expected {
            Ok(read)
        } else {
            Err(gone(format!("{} of {expected} bytes of {name} came", read.len())))
        }
    }

    /// Asks the shards for sums over windows.
    ///
    /// # Errors
    /// The node's reason why files must be read instead.
    pub async fn count(&self, count: &Count) -> Result<PartialAnswer, Problem> {
        let answered = self.ask(COUNT, count).await?;
        let answers = decode_answers(&answered).map_err(gone)?;
        answers.into_iter().next().ok_or_else(|| gone("there is no answer"))?.1
    }

    /// Starts a fragment on another node. Returns its number for [`Self::fetch`].
    ///
    /// # Errors
    /// The reason why that node does not run it.
    pub async fn delegate(&self, delegate: &Delegate) -> Result<usize, Problem> {
        serde_json::from_slice(&self.ask(DELEGATE, delegate).await?).map_err(gone)
    }

    /// The next bytes of a fragment's answer, and whether there are more.
    ///
    /// # Errors
    /// The fragment failed, or its node does not answer.
    pub async fn fetch(&self, fetch: &Fetch) -> Result<(Bytes, bool), Problem> {
        let bytes = self.ask(FETCH, fetch).await?;
        let (last, rows) = bytes.split_last().ok_or_else(|| gone("there is no answer"))?;
        Ok((bytes.slice(..rows.len()), *last == MORE_ROWS))
    }

    /// Adds uncounted and lost times to the receipt of a query.
    ///
    /// # Errors
    /// The query has ended.
    pub async fn note_incomplete(&self, note: &NoteIncomplete) -> Result<(), Problem> {
        self.ask(NOTE_INCOMPLETE, note).await.map(drop)
    }

    async fn ask(&self, path: &str, asked: &impl Serialize) -> Result<Bytes, Problem> {
        let body = serde_json::to_vec(asked).map_err(gone)?;
        let request =
            Request::post(format!("http://node{path}")).body(Full::from(body)).map_err(gone)?;
        let mut sender = self.0.clone();
        sender.ready().await.map_err(gone)?;
        let response = sender.send_request(request).await.map_err(gone)?;
        let is_right = response.status().is_success();
        let body = response.into_body().collect().await.map_err(gone)?.to_bytes();
        if is_right { Ok(body) } else { Err(serde_json::from_slice(&body).unwrap_or_else(gone)) }
    }
}
