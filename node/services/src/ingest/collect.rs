//! Receives request bodies within their size limit. Plain bodies are parsed chunk by chunk, while
//! each chunk is still in the CPU cache. Compressed ones are buffered and decompressed off the
//! async threads.
//!
//! Permits are acquired slightly ahead of the bytes that arrive, never for a claimed
//! `Content-Length`: otherwise a few idle connections could claim all memory. While memory is
//! short, slow bodies are aborted and their permits released.

use std::time::Duration;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use tallymesh_actors::admission::{Admission, Permit};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tokio::time::{Instant, MissedTickBehavior};

use super::decode::Encoding;
use super::read::{DecodeContext, Reader};
use super::{Limits, acquire_permit, refused};
use crate::limits::{
    BODY_KEPT_BYTES_MAX, BODY_RATE_WINDOW_BUSY, BODY_RESERVED_AHEAD_BYTES_MAX,
    BODY_RESERVED_FIRST_BYTES, PIECE_BYTES_MIN,
};
use crate::request::body::{TooSlow, body_problem};

/// A body that has been received completely.
pub struct Collected {
    pub permit: Permit,
    /// Size as sent, before decompression.
    pub bytes: usize,
    pub body: ReceivedBody,
    /// A copy of the body for re-encoding, if it is small.
    pub retained: Option<RetainedBody>,
}

/// A small body as it was sent.
pub struct RetainedBody {
    pub pieces: Vec<Bytes>,
    pub bytes: usize,
}

pub enum ReceivedBody {
    /// Parsed while it arrived; only [`Reader::finish`] is left to do.
    Decoded(Box<Reader>),
    Compressed(Box<DecodeContext>, Vec<Bytes>),
}

pub async fn collect(
    admission: &Admission,
    limits: &Limits,
    content_length: Option<usize>,
    context: DecodeContext,
    body: &mut Body,
) -> Result<Collected, Problem> {
    let max = limits.encoded_bytes_max;
    if content_length.is_some_and(|length| length > max) {
        return Err(too_large(max));
    }
    let expected = content_length.unwrap_or(max);
    let mut permit =
        acquire_permit(admission, &context.tenant, BODY_RESERVED_FIRST_BYTES.min(expected)).await?;
    let mut pace = BusyPace::new(limits.busy_bytes_per_s_min);
    let mut bytes = 0;
    let mut intake = Intake::new(context);
    let mut recorder = BodyRecorder::new(content_length);
    loop {
        let frame = tokio::select! {
            biased;
            frame = body.frame() => frame,
            slow = pace.fallen_behind(admission) => return Err(slow.into()),
        };
        let Some(frame) = frame else { break };
        let Ok(data) = frame.map_err(body_problem)?.into_data() else { continue };
        bytes += data.len();
        if bytes > max {
            return Err(too_large(max));
        }
        pace.window_bytes += data.len();
        let is_long = data.len() >= YIELD_BYTES_MIN;
        recorder.push(&data);
        intake.push(data);
        if is_long {
            // Parsing a large chunk blocks other requests on this thread, so let them run.
            tokio::task::yield_now().await;
        }
        let ahead = bytes.clamp(BODY_RESERVED_FIRST_BYTES, BODY_RESERVED_AHEAD_BYTES_MAX);
        if bytes + ahead / 2 > permit.bytes() && permit.bytes() < expected.max(bytes) {
            let wanted = (bytes + ahead).min(expected).max(bytes);
            let wait = patience(&permit, bytes, expected);
            permit.resize_within(wanted, wait).await.map_err(refused)?;
            pace.restart();
        }
    }
    Ok(Collected { permit, bytes, body: intake.finish()?, retained: recorder.finish() })
}

/// Keeps a copy of a body as long as it stays small.
struct BodyRecorder {
    pieces: Option<Pieces>,
    bytes: usize,
}

impl BodyRecorder {
    fn new(content_length: Option<usize>) -> Self {
        Self {
            pieces: content_length
                .is_none_or(|length| length <= BODY_KEPT_BYTES_MAX)
                .then(Pieces::default),
            bytes: 0,
        }
    }

    fn push(&mut self, data: &Bytes) {
        let Some(pieces) = &mut self.pieces else { return };
        self.bytes += data.len();
        if self.bytes > BODY_KEPT_BYTES_MAX {
            self.pieces = None;
        } else if self.bytes == data.len() {
            // Most bodies are a single chunk, which is shared instead of copied.
            pieces.done.push(data.clone());
        } else {
            pieces.push(data.clone());
        }
    }

    fn finish(self) -> Option<RetainedBody> {
        let bytes = self.bytes;
        self.pieces.map(|pieces| RetainedBody { pieces: pieces.finish(), bytes })
    }
}

/// Chunks of at least this size take so long to parse that the task yields afterwards. In bytes.
const YIELD_BYTES_MIN: usize = 64 << 10;

enum Intake {
    Decoding(Box<Reader>),
    /// The body is invalid. The rest of it is still received, so that the client can read the
    /// response.
    Refused(Problem),
    Buffering(Box<DecodeContext>, Pieces),
}

impl Intake {
    fn new(context: DecodeContext) -> Self {
        match context.encoding {
            Encoding::Identity => Self::Decoding(Box::new(context.begin())),
            Encoding::Gzip | Encoding::Zstd | Encoding::Lz4 => {
                Self::Buffering(Box::new(context), Pieces::default())
            }
        }
    }

    fn push(&mut self, data: Bytes) {
        if let Self::Decoding(reader) = self
            && !reader.has_read()
            && let Some(encoding) = Encoding::by_magic(&data)
        {
            self.buffer_as(encoding);
        }
        match self {
            Self::Decoding(reader) => {
                if let Err(problem) = reader.feed(&data) {
                    *self = Self::Refused(problem);
                }
            }
            Self::Refused(_) => {}
            Self::Buffering(_, pieces) => pieces.push(data),
        }
    }

    /// Switches to buffering when the body turns out to be compressed.
    #[cold]
    fn buffer_as(&mut self, encoding: Encoding) {
        let nothing = Self::Refused(Problem::new(ErrorCode::Internal, "the body was not read"));
        *self = match std::mem::replace(self, nothing) {
            Self::Decoding(reader) => Self::Buffering(
                Box::new(DecodeContext { encoding, ..reader.into_context() }),
                Pieces::default(),
            ),
            other => other,
        };
    }

    fn finish(self) -> Result<ReceivedBody, Problem> {
        match self {
            Self::Decoding(reader) => Ok(ReceivedBody::Decoded(reader)),
            Self::Refused(problem) => Err(problem),
            Self::Buffering(context, pieces) => {
                Ok(ReceivedBody::Compressed(context, pieces.finish()))
            }
        }
    }
}

/// Returns the maximum wait for another permit. It grows with the share of the body that has
/// arrived, so that if not all bodies can be completed, those with the least progress are aborted.
fn patience(permit: &Permit, bytes: usize, expected: usize) -> Duration {
    let arrived = bytes as f64 / expected.max(1) as f64;
    permit.wait_max().mul_f64(1.0 + arrived.min(1.0))
}

/// Minimum speed of a body while other requests wait for memory.
struct BusyPace {
    bytes_per_s_min: usize,
    /// Created on the first wait.
    windows: Option<tokio::time::Interval>,
    window_bytes: usize,
}

impl BusyPace {
    fn new(bytes_per_s_min: usize) -> Self {
        Self { bytes_per_s_min, windows: None, window_bytes: 0 }
    }

    /// Restarts the speed measurement after a pause in which this node was not reading.
    fn restart(&mut self) {
        self.window_bytes = 0;
        if let Some(windows) = &mut self.windows {
            windows.reset();
        }
    }

    /// Completes when too few bytes arrived during a whole window while memory is short.
    async fn fallen_behind(&mut self, admission: &Admission) -> TooSlow {
        loop {
            let windows = self.windows.get_or_insert_with(|| {
                let mut windows = tokio::time::interval_at(
                    Instant::now() + BODY_RATE_WINDOW_BUSY,
                    BODY_RATE_WINDOW_BUSY,
                );
                windows.set_missed_tick_behavior(MissedTickBehavior::Delay);
                windows
            });
            windows.tick().await;
            let came = std::mem::take(&mut self.window_bytes);
            if came < self.bytes_per_s_min * BODY_RATE_WINDOW_BUSY.as_secs() as usize
                && admission.is_pressed()
            {
                return TooSlow::Rate { bytes_per_s: self.bytes_per_s_min as u64 };
            }
        }
    }
}

pub(super) fn too_large(max: usize) -> Problem {
    Problem::new(
        ErrorCode::BodyTooLarge,
        format!("the body is over {max} bytes as sent; send it in parts"),
    )
    .limit(max as u64)
}

/// Joins small chunks and keeps large ones without copying.
#[derive(Default)]
struct Pieces {
    done: Vec<Bytes>,
    small: BytesMut,
}

impl Pieces {
    fn push(&mut self, data: Bytes) {
        if data.len() < PIECE_BYTES_MIN {
            self.small.extend_from_slice(&data);
        } else {
            self.seal();
            self.done.push(data);
        }
    }

    fn seal(&mut self) {
        if !self.small.is_empty() {
            self.done.push(self.small.split().freeze());
        }
    }

    fn finish(mut self) -> Vec<Bytes> {
        self.seal();
        self.done
    }
}
