//! Handles Kafka's `Produce` requests. Records are ingested like events sent over HTTP, with the
//! same limits, API keys, schemas, sampling and dead letters. The response is sent when they are
//! durable.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::event::body::BodyFormat;

use super::Shared;
use super::api::Code;
use super::batch::{Batch, Limits, Records, Sequence, batches};
use super::event::{Origin, Position, append_line};
use super::gaps::Gaps;
use super::messages::{Outcome, Part};
use crate::caller::Caller;
use crate::ingest::decode::Encoding;
use crate::ingest::{Ack, AckStatus, IngestRequest};
use crate::limits::{
    INLINE_COMPRESSED_BYTES_MAX, KAFKA_PARTS_AT_ONCE, KAFKA_PIECE_BYTES, KAFKA_RETRY_TIME_MAX,
    REJECTIONS_SHOWN_MAX, RETRY_AFTER_MS,
};

/// Events that are ingested together.
#[derive(Debug, Default)]
struct Chunk {
    lines: Vec<u8>,
    events: u32,
}

/// Converts the records of a batch to events.
struct Events {
    records: Records,
    topic: Arc<str>,
    partition: i32,
    sequence: Option<Sequence>,
    /// Records read so far.
    read: u32,
    events_max: u32,
}

impl Events {
    fn next(&mut self) -> io::Result<Chunk> {
        let mut chunk = Chunk::default();
        while chunk.events < self.events_max && chunk.lines.len() < KAFKA_PIECE_BYTES {
            let Some(record) = self.records.next()? else { break };
            let numbered = |sequence: Sequence| {
                Position::Sequence(Sequence {
                    first: sequence.first.wrapping_add(self.read as i32),
                    ..sequence
                })
            };
            let origin = Origin {
                topic: &self.topic,
                partition: self.partition,
                position: self.sequence.map_or(Position::Unknown, numbered),
                time_ms: record.time_ms,
                headers: &record.headers,
            };
            append_line(record.value, &origin, &mut chunk.lines);
            chunk.events += 1;
            self.read += 1;
        }
        Ok(chunk)
    }
}

/// Totals for the events of one partition in a request.
#[derive(Debug, Default)]
struct Totals {
    records: u32,
    any_accepted: bool,
    refused_total: u64,
    /// Positions of rejected records in the batch, each with the reason.
    refused: Vec<(i32, String)>,
}

impl Totals {
    fn add(&mut self, before: u32, ack: &Ack) {
        self.any_accepted |= ack.status == AckStatus::Accepted;
        self.refused_total += ack.rejected_total.unwrap_or(ack.rejected.len() as u64);
        let room = REJECTIONS_SHOWN_MAX.saturating_sub(self.refused.len());
        let place = |index: u32| before.saturating_add(index) as i32;
        self.refused.extend(
            ack.rejected
                .iter()
                .take(room)
                .map(|refusal| (place(refusal.index), refusal.rejection.detail.clone())),
        );
    }
}

/// Results for the partitions of a request.
pub struct Produced {
    pub outcomes: Vec<Outcome>,
    /// Whether all batches could be read. If not, the sequence numbers that failed are unknown.
    pub all_read: bool,
}

impl Shared {
    /// Ingests the records of a request, each partition separately. `frame` is the buffer that
    /// holds the records.
    pub(super) async fn produce(
        &self,
        caller: &Caller,
        frame: &Bytes,
        parts: &[Part<'_>],
        timeout: Duration,
        gaps: &mut Gaps,
    ) -> Produced {
        let deadline = self.app.monotonic() + timeout.min(KAFKA_RETRY_TIME_MAX);
        let (mut tasks, mut all_read) = (Vec::with_capacity(parts.len()), true);
        for part in parts {
            let batches = batches(frame.slice_ref(part.records));
            all_read &= batches.is_ok();
            let sequence = batches.as_ref().ok().and_then(|batches| batches.first()?.sequence);
            let is_behind = sequence
                .as_ref()
                .is_some_and(|sequence| gaps.is_behind(sequence, part.topic, part.partition));
            tasks.push(async move {
                match batches {
                    _ if is_behind => (
                        Outcome::failed(
                            Code::OutOfOrderSequence,
                            "an earlier batch failed: send that one first",
                        ),
                        None,
                    ),
                    Ok(batches) => {
                        (self.ingest_part(caller, *part, &batches, deadline).await, sequence)
                    }
                    Err(unreadable) => (Outcome::failed(unreadable.code, unreadable.detail), None),
                }
            });
        }
        let done: Vec<(Outcome, Option<Sequence>)> =
            futures::stream::iter(tasks).buffered(KAFKA_PARTS_AT_ONCE).collect().await;
        let mut outcomes = Vec::with_capacity(done.len());
        for (part, (outcome, sequence)) in parts.iter().zip(done) {
            if let Some(sequence) = sequence {
                gaps.record(&sequence, part.topic, part.partition, outcome.code == Code::None);
            }
            outcomes.push(outcome);
        }
        Produced { outcomes, all_read }
    }

    async fn ingest_part(
        &self,
        caller: &Caller,
        part: Part<'_>,
        batches: &[Batch],
        deadline: Duration,
    ) -> Outcome {
        let mut totals = Totals::default();
        for batch in batches {
            if let Err(outcome) =
                self.ingest_batch(caller, part, batch, deadline, &mut totals).await
            {
                return outcome;
            }
        }
        if let Some((_, why)) = totals.refused.first() {
            if self.rejections.allows(self.app.monotonic()) {
                tracing::warn!(
                    topic = part.topic,
                    refused = totals.refused_total,
                    error = why,
                    "rejected events of a Kafka producer; see `tallymesh dead-letters ls`"
                );
            }
            // After an error, some idempotent producers never send again, not even to other topics.
            let is_numbered = batches.iter().any(|batch| batch.sequence.is_some());
            if !totals.any_accepted && !is_numbered {
                let message = format!("every event was rejected: {why}");
                return Outcome {
                    refused: totals.refused,
                    ..Outcome::failed(Code::InvalidRecord, message)
                };
            }
        }
        Outcome {
            code: Code::None,
            message: None,
            refused: Vec::new(),
            offset: self.offset(totals.records),
            throttle_ms: 0,
        }
    }

    async fn ingest_batch(
        &self,
        caller: &Caller,
        part: Part<'_>,
        batch: &Batch,
        deadline: Duration,
        totals: &mut Totals,
    ) -> Result<(), Outcome> {
        let ingest = &self.app.config.ingest;
        let unreadable = |error: io::Error| {
            let detail = format!(
                "the batch cannot be decompressed, or exceeds {} when decompressed: {error}",
                ingest.decoded_bytes_max
            );
            Outcome::failed(Code::InvalidRecord, detail)
        };
        let limits = Limits {
            record_bytes_max: 2 * ingest.event_bytes_max.as_usize(),
            unpacked_bytes_max: ingest.decoded_bytes_max.0,
        };
        let mut events = Events {
            records: batch.records(limits).map_err(unreadable)?,
            topic: part.topic.into(),
            partition: part.partition,
            sequence: batch.sequence,
            read: 0,
            events_max: ingest.events_per_request_max,
        };
        loop {
            let before = events.read;
            let (rest, chunk) =
                self.next_chunk(events, part.records.len()).await.map_err(unreadable)?;
            events = rest;
            if chunk.events == 0 {
                return Ok(());
            }
            let ack = self
                .ingest(caller, chunk.lines.into(), deadline)
                .await
                .map_err(|problem| failed(&problem))?;
            totals.add(before, &ack);
            totals.records += chunk.events;
        }
    }

    /// Reads the next chunk. Large batches are read on a thread for blocking work.
    async fn next_chunk(&self, mut events: Events, bytes: usize) -> io::Result<(Events, Chunk)> {
        if bytes <= INLINE_COMPRESSED_BYTES_MAX {
            let chunk = events.next()?;
            return Ok((events, chunk));
        }
        let turn = self.decompressions.clone().acquire_owned().await.map_err(io::Error::other)?;
        let read = tokio::task::spawn_blocking(move || {
            let chunk = events.next();
            drop(turn);
            chunk.map(|chunk| (events, chunk))
        });
        read.await.map_err(io::Error::other)?
    }

    /// Ingests events, and retries for a while if that may help. The client would have to do the
    /// same, and its later batches have to wait in any case.
    async fn ingest(
        &self,
        caller: &Caller,
        lines: Bytes,
        deadline: Duration,
    ) -> Result<Ack, Problem> {
        // All attempts use the same key, so events without an id are not counted twice.
        let key = format!("{:032x}", self.app.ids.next());
        loop {
            let request = IngestRequest {
                format: BodyFormat::NdJson,
                encoding: Encoding::Identity,
                content_length: Some(lines.len()),
                idempotency_key: Some(key.clone()),
                schema_version: None,
                sent_at_ms: None,
                envelope: None,
                request_id: key.clone(),
                caller: caller.clone(),
                sender: None,
            };
            let problem =
                match self.app.ingest.accept(request, &mut Body::from(lines.clone())).await {
                    Ok(ack) => return Ok(ack),
                    Err(problem) => problem,
                };
            let pause = Duration::from_millis(problem.retry_after_ms.unwrap_or(RETRY_AFTER_MS));
            if !problem.code.is_retryable()
                || self.app.monotonic() + pause > deadline
                || self.app.life.is_draining()
            {
                return Err(problem);
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Returns an offset for producers that log where their records went. It cannot be used to read
    /// anything. Offsets increase and are based on the time in microseconds.
    fn offset(&self, records: u32) -> i64 {
        let now = self.app.now_ms().saturating_mul(1_000);
        let next = |last: i64| Some(last.max(now) + i64::from(records));
        let last = self
            .offsets
            .try_update(Ordering::Relaxed, Ordering::Relaxed, next)
            .unwrap_or_else(|last| last);
        last.max(now)
    }
}

/// Maps an error to a Kafka error code, which tells the client whether to retry.
pub fn failed(problem: &Problem) -> Outcome {
    let code = match problem.code {
        ErrorCode::Unauthorized | ErrorCode::Forbidden => Code::TopicAuthorizationFailed,
        ErrorCode::BodyTooLarge | ErrorCode::TooManyEvents => Code::MessageTooLarge,
        // These errors guarantee that nothing was counted.
        ErrorCode::Overloaded | ErrorCode::RateLimited | ErrorCode::DiskFull => {
            Code::NotEnoughReplicas
        }
        code if code.is_retryable() => Code::RequestTimedOut,
        ErrorCode::Internal => Code::UnknownServerError,
        _ => Code::InvalidRequest,
    };
    Outcome {
        throttle_ms: problem.retry_after_ms.unwrap_or(0),
        ..Outcome::failed(code, problem.detail.clone())
    }
}
