//! Wraps the byte stream of one connection. It replaces the HTTP library's empty error responses
//! with problem documents (HTTP/1 only), and closes connections whose client does not read.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

use super::refusal::answer;
use super::tls::Wire;
use crate::ids::IdGenerator;
use crate::limits::{CONNECTION_BUFFER_BYTES_MAX, WRITE_STALL_MAX};

/// When the client last sent anything. Clones share the time.
#[derive(Clone)]
pub struct LastRead(Arc<Mutex<Instant>>);

impl Default for LastRead {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }
}

impl LastRead {
    fn update(&self) {
        *self.0.lock() = Instant::now();
    }

    /// Completes when nothing was received for `time`.
    pub async fn idle_for(&self, time: Duration) {
        loop {
            let until = *self.0.lock() + time;
            if until <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(until).await;
        }
    }
}

/// A connection as the HTTP library sees it.
pub struct ClientStream {
    inner: Wire,
    last_read: LastRead,
    numbers: Arc<IdGenerator>,
    /// Problem to send in place of an empty error response.
    replacement: Bytes,
    stall_timer: Option<Pin<Box<Sleep>>>,
}

impl ClientStream {
    pub fn new(inner: Wire, numbers: Arc<IdGenerator>, last_read: LastRead) -> Self {
        Self { inner, last_read, numbers, replacement: Bytes::new(), stall_timer: None }
    }

    /// Fails when writes make no progress for [`WRITE_STALL_MAX`].
    fn timed<T>(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.stall_timer = None;
            return written;
        }
        let stall_timer = self.stall_timer.get_or_insert_with(|| {
            Box::pin(tokio::time::sleep_until(Instant::now() + WRITE_STALL_MAX))
        });
        ready!(stall_timer.as_mut().poll(cx));
        Poll::Ready(Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "the client does not read its responses",
        )))
    }

    fn poll_replacement(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.replacement.is_empty() {
            let written = Pin::new(&mut self.inner).poll_write(cx, &self.replacement);
            let written = ready!(self.timed(cx, written))?;
            self.replacement.advance(written);
        }
        Poll::Ready(Ok(()))
    }

    /// Replaces an empty error response with a problem. Returns whether it did.
    fn replace(&mut self, head: &[u8]) -> bool {
        let Some(problem) = refusal(head) else { return false };
        self.replacement = answer(problem, &self.numbers);
        true
    }
}

/// Recognizes the error responses that hyper sends itself: a head without a body.
fn refusal(head: &[u8]) -> Option<Problem> {
    let status = head.strip_prefix(b"HTTP/1.1 ")?.get(..4)?.strip_suffix(b" ")?;
    let is_whole = head.ends_with(b"\r\n\r\n")
        && memchr::memmem::find(head, b"\r\ncontent-length: 0\r\n").is_some();
    // Responses of the node always have a request id.
    if !is_whole || memchr::memmem::find(head, b"\r\nx-request-id: ").is_some() {
        return None;
    }
    Some(match status {
        b"400" => Problem::new(ErrorCode::BadRequest, "the request is not valid HTTP/1.1"),
        b"408" => {
            Problem::new(ErrorCode::RequestTimeout, "the request headers did not arrive in time")
        }
        b"414" => Problem::new(
            ErrorCode::UriTooLong,
            "the URI is too long; send long queries with POST /v1/query",
        )
        .limit(u64::from(u16::MAX - 1)),
        b"431" => head_too_large(),
        _ => return None,
    })
}

pub(super) fn head_too_large() -> Problem {
    Problem::new(ErrorCode::HeadTooLarge, "the request has too many or too long headers")
        .limit(CONNECTION_BUFFER_BYTES_MAX as u64)
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.inner).poll_read(cx, buf);
        if buf.filled().len() > before {
            self.last_read.update();
        }
        read
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_replacement(cx))?;
        if self.replace(buf) {
            return Poll::Ready(Ok(buf.len()));
        }
        let written = Pin::new(&mut self.inner).poll_write(cx, buf);
        self.timed(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_replacement(cx))?;
        if let [head] = bufs
            && self.replace(head)
        {
            return Poll::Ready(Ok(head.len()));
        }
        let written = Pin::new(&mut self.inner).poll_write_vectored(cx, bufs);
        self.timed(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_replacement(cx))?;
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_replacement(cx))?;
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_empty_refusals_are_replaced() {
        let code = |head: &str| refusal(head.as_bytes()).map(|p| p.code);
        let empty = "HTTP/1.1 431 Request Header Fields Too Large\r\nconnection: \
                     close\r\ncontent-length: 0\r\ndate: x\r\n\r\n";
        assert_eq!(code(empty), Some(ErrorCode::HeadTooLarge));
        assert_eq!(code(&empty.replace("431", "400")), Some(ErrorCode::BadRequest));
        for other in [
            empty.replace("date: x", "x-request-id: x"),
            empty.replace("431", "200"),
            empty.replace("length: 0", "length: 9"),
            format!("{empty}body"),
            "HTTP/1.1 431".to_owned(),
            "time,count\n".to_owned(),
        ] {
            assert_eq!(code(&other), None, "{other}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_read_is_given_up() {
        use tokio::io::AsyncWriteExt;
        use tokio::net::TcpStream;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let (_client, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
        let wire = Wire::Plain(accepted.expect("accepted").0);
        let mut stream = ClientStream::new(
            wire,
            Arc::new(IdGenerator::new().expect("randomness")),
            LastRead::default(),
        );
        let began = Instant::now();
        let error = loop {
            if let Err(error) = stream.write_all(&[0; 1 << 16]).await {
                break error;
            }
        };
        assert_eq!(
            (error.kind(), began.elapsed().as_secs()),
            (io::ErrorKind::TimedOut, WRITE_STALL_MAX.as_secs())
        );
    }

    #[test]
    fn the_answer_is_a_whole_problem() {
        let numbers = IdGenerator::new().expect("randomness");
        let text = answer(
            Problem::new(ErrorCode::RateLimited, "too many").retry_after_ms(1_500),
            &numbers,
        );
        let text = std::str::from_utf8(&text).expect("text");
        let (head, body) = text.split_once("\r\n\r\n").expect("a head");
        assert!(
            head.starts_with("HTTP/1.1 429 Too Many Requests\r\n")
                && head.contains("\r\nretry-after: 2\r\n"),
            "{head}"
        );
        assert!(head.contains(&format!("content-length: {}", body.len())), "{head}");
        let problem: Problem = serde_json::from_str(body).expect("a problem");
        assert!(head.contains(&problem.request_id.expect("an id")));
    }
}
