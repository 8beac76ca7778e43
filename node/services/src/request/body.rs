//! Request bodies with a deadline and a minimum rate, which end when their key does.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tokio::time::{Instant, Sleep};

use crate::config::Config;
use crate::limits::{BODY_RATE_WINDOW, BODY_RATE_WINDOW_BUSY, SMALL_BODY_BYTES_MAX};
use crate::request::caller::keyring::{Grant, Keyring};

/// The body did not arrive in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TooSlow {
    #[error("the request body took longer than {} ms", .limit.as_millis())]
    Whole { limit: Duration },
    #[error("the request body arrived at less than {bytes_per_s} bytes a second")]
    Rate { bytes_per_s: u64 },
}

impl TooSlow {
    fn limit(self) -> u64 {
        match self {
            Self::Whole { limit } => limit.as_millis() as u64,
            Self::Rate { bytes_per_s } => bytes_per_s,
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the key was revoked or has expired while the request was arriving")]
struct KeyEnded;

/// How fast a body has to arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pace {
    /// Deadline for the whole body.
    pub limit: Duration,
    /// Minimum rate in every [`BODY_RATE_WINDOW`]; 0 for none.
    pub bytes_per_s_min: u64,
}

/// A body with a deadline and a minimum rate. Timers are created only when a read has to wait.
pub struct DeadlineBody {
    inner: Body,
    pace: Pace,
    waiting: Option<Waiting>,
    /// Bytes since the window began.
    window_bytes: u64,
    /// Whether the last poll found nothing to read.
    was_pending: bool,
    /// The window ended while the reader was waiting, and its rate has not been checked yet.
    overdue: bool,
    key: Option<(Arc<Keyring>, Arc<Grant>)>,
}

struct Waiting {
    deadline: Pin<Box<Sleep>>,
    window: Pin<Box<Sleep>>,
}

impl DeadlineBody {
    pub fn new(inner: Body, pace: Pace) -> Self {
        Self {
            inner,
            pace,
            waiting: None,
            window_bytes: 0,
            was_pending: false,
            overdue: false,
            key: None,
        }
    }

    /// Makes the body fail once its key is no longer accepted. A thief could otherwise keep a
    /// request open, and finish it after the revocation.
    #[must_use]
    pub fn sent_with(self, key: Option<(Arc<Keyring>, Arc<Grant>)>) -> Self {
        Self { key, ..self }
    }

    /// Checks the deadline and the minimum rate while there is nothing to read.
    fn poll_timeouts(&mut self, cx: &mut Context<'_>) -> Poll<TooSlow> {
        let Pace { limit, bytes_per_s_min } = self.pace;
        let waiting = self.waiting.get_or_insert_with(|| Waiting {
            deadline: Box::pin(tokio::time::sleep(limit)),
            window: Box::pin(tokio::time::sleep(BODY_RATE_WINDOW)),
        });
        if waiting.deadline.as_mut().poll(cx).is_ready() {
            return Poll::Ready(TooSlow::Whole { limit });
        }
        while waiting.window.as_mut().poll(cx).is_ready() {
            if self.window_bytes < bytes_per_s_min.saturating_mul(BODY_RATE_WINDOW.as_secs()) {
                return Poll::Ready(TooSlow::Rate { bytes_per_s: bytes_per_s_min });
            }
            (self.window_bytes, self.overdue) = (0, false);
            waiting.window.as_mut().reset(Instant::now() + BODY_RATE_WINDOW);
        }
        self.was_pending = true;
        Poll::Pending
    }

    fn record_bytes(&mut self, bytes: u64) {
        self.window_bytes += bytes;
        let was_pending = std::mem::take(&mut self.was_pending);
        let Some(waiting) = self.waiting.as_mut().filter(|w| w.window.deadline() <= Instant::now())
        else {
            return;
        };
        self.overdue |= was_pending;
        // If nobody was reading during a window, its rate says nothing about the sender's speed.
        if !self.overdue {
            self.window_bytes = 0;
            waiting.window.as_mut().reset(Instant::now() + BODY_RATE_WINDOW);
        }
    }
}

impl HttpBody for DeadlineBody {
    type Data = Bytes;
    type Error = axum::BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::BoxError>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.inner).poll_frame(cx) {
            if self.key.as_ref().is_some_and(|(keyring, key)| !keyring.still_accepts(key)) {
                return Poll::Ready(Some(Err(KeyEnded.into())));
            }
            let bytes = frame
                .as_ref()
                .and_then(|f| f.as_ref().ok())
                .and_then(Frame::data_ref)
                .map_or(0, Bytes::len);
            self.record_bytes(bytes as u64);
            return Poll::Ready(frame.map(|f| f.map_err(Into::into)));
        }
        self.poll_timeouts(cx).map(|slow| Some(Err(slow.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

impl From<TooSlow> for Problem {
    fn from(slow: TooSlow) -> Self {
        Self::new(ErrorCode::RequestTimeout, slow.to_string()).limit(slow.limit())
    }
}

/// Converts an error while reading a body into one for the client.
pub fn body_problem(error: axum::Error) -> Problem {
    let error = error.into_inner();
    let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(&*error);
    while let Some(e) = cause {
        if let Some(slow) = e.downcast_ref::<TooSlow>() {
            return (*slow).into();
        }
        if e.is::<KeyEnded>() {
            return Problem::new(ErrorCode::Unauthorized, e.to_string());
        }
        cause = e.source();
    }
    Problem::new(ErrorCode::BadRequest, format!("the body is incomplete: {error}"))
}

/// Reads a JSON object.
///
/// # Errors
/// As [`small_body`], or the body is empty or not such an object.
pub async fn json_body<T: serde::de::DeserializeOwned>(body: Body) -> Result<T, Problem> {
    let bytes = small_body(body).await?;
    if bytes.trim_ascii().is_empty() {
        return Err(Problem::new(ErrorCode::EmptyBody, "send a JSON object"));
    }
    serde_json::from_slice(&bytes).map_err(|e| Problem::new(ErrorCode::BadJson, e.to_string()))
}

/// Reads a whole body that should be small.
///
/// # Errors
/// [`ErrorCode::BodyTooLarge`], [`ErrorCode::RequestTimeout`], or the connection broke.
pub async fn small_body(body: Body) -> Result<Bytes, Problem> {
    match Limited::new(body, SMALL_BODY_BYTES_MAX).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(e) if e.is::<LengthLimitError>() => Err(Problem::new(
            ErrorCode::BodyTooLarge,
            format!("the body is over {SMALL_BODY_BYTES_MAX} bytes"),
        )
        .limit(SMALL_BODY_BYTES_MAX as u64)),
        Err(e) => Err(body_problem(axum::Error::new(e))),
    }
}

/// Reads and discards the rest of a refused request. Otherwise a client that is still sending would
/// see a broken connection instead of the response, and a proxy would take the node for dead.
/// Twice the limit of a request is enough for bodies that are slightly too large.
pub async fn discard(body: &mut Body, config: &Config) {
    let bytes_max = config.ingest.encoded_bytes_max.as_usize().saturating_mul(2);
    discard_up_to(body, bytes_max.max(SMALL_BODY_BYTES_MAX), config.http.body_rate_min_busy.0)
        .await;
}

/// Reads and discards up to `bytes_max` bytes, as long as they arrive at `bytes_per_s_min` or
/// faster.
async fn discard_up_to(body: &mut Body, bytes_max: usize, bytes_per_s_min: u64) {
    let began = Instant::now();
    let mut read = 0;
    while read <= bytes_max {
        let patience = BODY_RATE_WINDOW_BUSY
            + Duration::from_millis(1_000 * read as u64 / bytes_per_s_min.max(1));
        let Ok(Some(Ok(frame))) = tokio::time::timeout_at(began + patience, body.frame()).await
        else {
            return;
        };
        read += frame.data_ref().map_or(0, Bytes::len);
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;

    const PACE: Pace = Pace { limit: Duration::from_secs(60), bytes_per_s_min: 10 };

    /// Builds a body that never ends. Each piece is a delay in milliseconds and the size of the
    /// chunk that follows it.
    fn body(pieces: &'static [(u64, usize)]) -> Body {
        let pieces = futures::stream::iter(pieces).then(|(ms, bytes)| async move {
            tokio::time::sleep(Duration::from_millis(*ms)).await;
            Ok::<_, std::io::Error>(Bytes::from(vec![b' '; *bytes]))
        });
        Body::new(DeadlineBody::new(
            Body::from_stream(pieces.chain(futures::stream::pending())),
            PACE,
        ))
    }

    /// Reads the body until it fails. Returns the elapsed seconds and the limit that was exceeded.
    async fn fails(mut body: Body) -> (u64, u64) {
        let began = Instant::now();
        loop {
            match body.frame().await.expect("never ends") {
                Ok(_) => {}
                Err(error) => {
                    return (
                        began.elapsed().as_secs(),
                        body_problem(error).limit.expect("a limit"),
                    );
                }
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reading_fails_in_the_first_window_that_is_too_slow() {
        assert_eq!(fails(body(&[(100, 49)])).await, (5, 10));
        assert_eq!(fails(body(&[(4_000, 50), (4_000, 50), (5_000, 49)])).await, (15, 10));
        // A single byte at the very end of a window does not help.
        assert_eq!(fails(body(&[(5_000, 1), (0, 1), (5_000, 1)])).await, (5, 10));
    }

    #[tokio::test(start_paused = true)]
    async fn time_without_a_reader_does_not_count_against_the_sender() {
        let (feed, pieces) = tokio::sync::mpsc::channel::<Result<Bytes, std::io::Error>>(8);
        let mut body =
            Body::new(DeadlineBody::new(Body::from_stream(ReceiverStream::new(pieces)), PACE));
        feed.send(Ok(Bytes::from_static(b"1"))).await.expect("room");
        assert!(body.frame().await.expect("there").is_ok());
        assert!(tokio::time::timeout(Duration::from_secs(1), body.frame()).await.is_err(), "waits");
        feed.send(Ok(Bytes::from_static(b"2"))).await.expect("room");
        assert!(body.frame().await.expect("there").is_ok());
        tokio::time::sleep(Duration::from_secs(30)).await;
        feed.send(Ok(Bytes::from_static(b"3"))).await.expect("room");
        assert!(body.frame().await.expect("there").is_ok());
        assert!(
            tokio::time::timeout(Duration::from_secs(4), body.frame()).await.is_err(),
            "a new window"
        );
        assert!(body.frame().await.expect("there").is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn discard_stops_when_the_body_arrives_too_slowly() {
        let seconds = async |mut body: Body, bytes_max: usize| {
            let began = Instant::now();
            discard_up_to(&mut body, bytes_max, 100).await;
            began.elapsed().as_secs()
        };
        assert_eq!(seconds(body(&[]), 1_000).await, 1);
        assert_eq!(seconds(body(&[(500, 100), (500, 100)]), 1_000).await, 3);
        assert_eq!(seconds(body(&[(0, 500), (0, 501)]), 1_000).await, 0);
    }
}
