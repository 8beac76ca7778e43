//! Sends batches of events to one or several nodes, and retries with growing pauses for a limited
//! time.
//!
//! Retries are safe: events have ids, or the batch has an idempotency key from which the node
//! derives them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nodes::NodeRotation;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::SmallRng;
use reqwest::header::{CONTENT_ENCODING, CONTENT_TYPE, RETRY_AFTER};
use reqwest::{Method, StatusCode};
use serde::Deserialize;
use tallymesh_protocol::hash::key_hash;
use tokio::time::Instant;

use super::{CliError, Client, report_over_bar};

mod nodes;
#[cfg(test)]
mod tests;

/// Bodies smaller than this are not compressed.
const COMPRESS_FROM_BYTES: usize = 16 << 10;
const ZSTD_LEVEL: i32 = 1;
/// Pause before the first retry. It doubles with each further one.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Timeout of one attempt. With several nodes it is shorter, because another node may answer
/// sooner.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);
const ATTEMPT_TIMEOUT_OF_SEVERAL: Duration = Duration::from_secs(10);
/// A limit that a single event of this size exceeds is not one that stops all events. By default a
/// node rejects larger ones as well.
const OVERSIZED_BYTES: usize = 256 << 10;
/// How much of such an event is shown.
const SHOWN_BYTES: usize = 100;
/// Retries are reported once a batch has waited this long, and then at most this often.
const REPORT_AFTER: Duration = Duration::from_secs(5);
const REPORT_EVERY: Duration = Duration::from_secs(30);
/// Maximum number of rejection reasons that are kept for the report.
const REASONS_MAX: usize = 5;

/// A batch of events as NDJSON, ready to be sent.
#[derive(Clone, Debug)]
pub struct Batch {
    body: Bytes,
    is_zstd: bool,
    pub events: u64,
    /// The node derives ids from this key for events that have none. It must be the same every time
    /// the batch is sent.
    pub idempotency_key: Option<String>,
    /// The line number of each event in its file; empty if the events are not from a file.
    lines: Vec<u64>,
    path: &'static str,
}

const EVENTS: &str = "/v1/events";

impl Batch {
    pub fn new(ndjson: Vec<u8>, events: u64) -> Self {
        if ndjson.len() >= COMPRESS_FROM_BYTES
            && let Ok(packed) = zstd::bulk::compress(&ndjson, ZSTD_LEVEL)
        {
            return Self {
                body: packed.into(),
                is_zstd: true,
                events,
                idempotency_key: None,
                lines: Vec::new(),
                path: EVENTS,
            };
        }
        Self {
            body: ndjson.into(),
            is_zstd: false,
            events,
            idempotency_key: None,
            lines: Vec::new(),
            path: EVENTS,
        }
    }

    /// Sends the batch to another endpoint that answers like `/v1/events`.
    #[must_use]
    pub fn to(mut self, path: &'static str) -> Self {
        self.path = path;
        self
    }

    /// Returns the batch as NDJSON. Only works for a batch that is too small to be compressed.
    #[cfg(test)]
    pub fn text(&self) -> String {
        String::from_utf8(self.body.to_vec()).expect("text")
    }

    #[must_use]
    pub fn with_idempotency_key(mut self, key: String) -> Self {
        self.idempotency_key = Some(key);
        self
    }

    /// Sets the line number of each event in its file.
    #[must_use]
    pub fn of_lines(mut self, lines: Vec<u64>) -> Self {
        self.lines = lines;
        self
    }

    /// The first and the last line in the batch, if its events are from a file.
    pub fn span(&self) -> Option<(u64, u64)> {
        Some((*self.lines.first()?, *self.lines.last()?))
    }

    fn ndjson(&self) -> Option<Vec<u8>> {
        if self.is_zstd { zstd::decode_all(&*self.body).ok() } else { Some(self.body.to_vec()) }
    }

    /// Splits the batch in the middle. `None` if it has a single event.
    fn halves(&self) -> Option<[Self; 2]> {
        let ndjson = self.ndjson()?;
        let all = Vec::from_iter(ndjson.split_inclusive(|byte| *byte == b'\n'));
        let middle = all.len() / 2;
        let half = |range: std::ops::Range<usize>| {
            let body = all[range.clone()].concat();
            // The same lines in another place must get other ids.
            let key = |key: &String| {
                format!("part-{:032x}", key_hash(format!("{key} {range:?}").as_bytes()))
            };
            Self {
                idempotency_key: self.idempotency_key.as_ref().map(key),
                lines: self.lines.get(range.clone()).unwrap_or_default().to_vec(),
                path: self.path,
                ..Self::new(body, range.len() as u64)
            }
        };
        (middle > 0).then(|| [half(0..middle), half(middle..all.len())])
    }
}

/// The fields of the node's answer that are needed here.
#[derive(Debug, Default, Deserialize)]
struct IngestAnswer {
    count: u64,
    duplicates: u64,
    #[serde(default)]
    left_out: u64,
    #[serde(default)]
    generated_ids: u64,
    #[serde(default)]
    without_time: u64,
    #[serde(default)]
    beyond_horizon: u64,
    #[serde(default)]
    repaired: Vec<Repaired>,
    #[serde(default)]
    rejected: Vec<Rejected>,
    /// Total number of rejected events; `rejected` may list only some of them.
    #[serde(default)]
    rejected_total: Option<u64>,
}

#[derive(Debug, Deserialize)]
struct Repaired {
    index: u64,
    detail: String,
}

#[derive(Debug, Deserialize)]
struct Rejected {
    index: u64,
    code: String,
    #[serde(default)]
    field: Option<String>,
    #[serde(default)]
    detail: String,
}

/// Totals of the outcomes of all events sent so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub sent: u64,
    pub accepted: u64,
    pub duplicates: u64,
    pub rejected: u64,
    /// Events that the node left out, by sampling or as those of bots.
    pub not_kept: u64,
    pub generated_ids: u64,
    /// Events without a time, which were counted at the time of their arrival.
    pub without_time: u64,
    /// Events so old that the node no longer knows whether they were counted before.
    pub beyond_horizon: u64,
    pub retries: u64,
    /// Reasons of the first few rejections.
    pub reasons: Vec<String>,
    /// Reasons for the first few repairs. A repaired event is one that was counted without its
    /// value.
    pub repaired: Vec<String>,
}

impl Totals {
    pub fn add(&mut self, other: Self) {
        self.sent += other.sent;
        self.accepted += other.accepted;
        self.duplicates += other.duplicates;
        self.rejected += other.rejected;
        self.not_kept += other.not_kept;
        self.generated_ids += other.generated_ids;
        self.without_time += other.without_time;
        self.beyond_horizon += other.beyond_horizon;
        self.retries += other.retries;
        for (told, more) in
            [(&mut self.reasons, other.reasons), (&mut self.repaired, other.repaired)]
        {
            let room = REASONS_MAX.saturating_sub(told.len());
            told.extend(more.into_iter().take(room));
        }
    }
}

/// Sends batches; cheap to clone.
#[derive(Clone, Debug)]
pub struct Sender {
    clients: Arc<[Client]>,
    rotation: Arc<Mutex<NodeRotation>>,
    started: Instant,
    retry_for: Duration,
    import_label: Option<String>,
    /// When retries were last reported; `None` once a batch has got through again.
    reported_at: Arc<Mutex<Option<Instant>>>,
    is_quiet: bool,
}

enum Attempt {
    Done(IngestAnswer),
    Retry {
        error: CliError,
        at_least: Duration,
    },
    /// The node, or a proxy before it, takes only smaller requests.
    TooLarge(CliError),
}

enum Sent {
    Counted(Totals),
    TooLarge(CliError),
}

impl Sender {
    /// Creates a sender for one node. A batch fails for good once `retry_for` has passed.
    pub fn new(client: Client, retry_for: Duration) -> Self {
        Self::for_nodes([client].into(), retry_for)
    }

    /// Creates a sender for one or more nodes. If a node does not accept a batch, the next node is
    /// tried.
    pub fn for_nodes(clients: Arc<[Client]>, retry_for: Duration) -> Self {
        let rotation = Arc::new(Mutex::new(NodeRotation::new(clients.len())));
        let (started, reported_at) = (Instant::now(), Arc::default());
        Self {
            clients,
            rotation,
            started,
            retry_for,
            import_label: None,
            reported_at,
            is_quiet: false,
        }
    }

    /// Does not report retries, for callers that show the state of the nodes themselves.
    #[must_use]
    pub fn quiet(self) -> Self {
        Self { is_quiet: true, ..self }
    }

    /// Labels all events as part of an import.
    #[must_use]
    pub fn labelled(self, import_label: Option<String>) -> Self {
        Self { import_label, ..self }
    }

    /// Sends a batch, and returns once its events are durable and counted. One that is too large is
    /// sent in parts.
    ///
    /// # Errors
    /// The node refused the batch as a whole, or no node accepted it within `retry_for`.
    pub async fn send(&self, batch: &Batch) -> Result<Totals, CliError> {
        let (mut totals, mut parts) = (Totals::default(), vec![batch.clone()]);
        while let Some(part) = parts.pop() {
            match self.send_whole(&part).await? {
                Sent::Counted(counted) => totals.add(counted),
                Sent::TooLarge(error) => match part.halves() {
                    Some([first, second]) => parts.extend([second, first]),
                    // Failing would stop every later run at the same event.
                    None => totals.add(oversized(&part).ok_or(error)?),
                },
            }
        }
        Ok(totals)
    }

    async fn send_whole(&self, batch: &Batch) -> Result<Sent, CliError> {
        let started = Instant::now();
        let mut retries = 0;
        let mut pause = PAUSE_MIN;
        loop {
            let node = self.rotation.lock().take(self.started.elapsed());
            let (error, at_least) = match self.attempt(&self.clients[node], batch).await? {
                Attempt::Done(answer) => {
                    if started.elapsed() >= REPORT_AFTER && self.reported_at.lock().take().is_some()
                    {
                        report_over_bar("The node takes events again");
                    }
                    return Ok(Sent::Counted(totals(batch, answer, retries)));
                }
                Attempt::TooLarge(error) => return Ok(Sent::TooLarge(error)),
                Attempt::Retry { error, at_least } => (error, at_least),
            };
            let is_away = matches!(error, CliError::Unreachable { .. });
            if is_away
                && self.rotation.lock().failed(node, self.started.elapsed())
                && started.elapsed() < self.retry_for
            {
                retries += 1;
                continue;
            }
            // Jitter keeps senders that were refused at the same time from all retrying at the same
            // time.
            let jitter = rand::make_rng::<SmallRng>().random_range(0.75..1.25);
            let wait = pause.mul_f64(jitter).max(at_least);
            if started.elapsed() + wait > self.retry_for {
                return Err(error);
            }
            if !self.is_quiet && started.elapsed() >= REPORT_AFTER {
                self.report_retry(&error);
            }
            tokio::time::sleep(wait).await;
            pause = (pause * 2).min(PAUSE_MAX);
            retries += 1;
        }
    }

    fn report_retry(&self, error: &CliError) {
        let mut reported_at = self.reported_at.lock();
        if reported_at.is_none_or(|at| at.elapsed() >= REPORT_EVERY) {
            *reported_at = Some(Instant::now());
            let error = error.to_string();
            report_over_bar(format_args!("Retrying: {}", error.lines().next().unwrap_or_default()));
        }
    }

    async fn attempt(&self, client: &Client, batch: &Batch) -> Result<Attempt, CliError> {
        let timeout =
            if self.clients.len() > 1 { ATTEMPT_TIMEOUT_OF_SEVERAL } else { ATTEMPT_TIMEOUT };
        let mut request = client
            .request(Method::POST, batch.path)
            .timeout(timeout)
            .header(CONTENT_TYPE, "application/x-ndjson")
            .body(batch.body.clone());
        if batch.is_zstd {
            request = request.header(CONTENT_ENCODING, "zstd");
        }
        if let Some(key) = &batch.idempotency_key {
            request = request.header("Idempotency-Key", key);
        }
        if let Some(label) = &self.import_label {
            // As bytes, so that a label that is not ASCII reaches the node, which says what it takes.
            request = request.header("Import-Label", label.as_bytes());
        }
        let response = match request.send().await {
            Ok(response) => response,
            // Nothing was sent, and another attempt would be the same.
            Err(e) if e.is_builder() => {
                return Err(CliError::Usage(
                    "an import label cannot have control characters".to_owned(),
                ));
            }
            Err(e) => {
                return Ok(Attempt::Retry {
                    error: client.transport_error(&e),
                    at_least: Duration::ZERO,
                });
            }
        };
        let status = response.status();
        // A node answers 422 with the same body if it rejected every event of the batch.
        if status == StatusCode::OK || status == StatusCode::UNPROCESSABLE_ENTITY {
            return match response.bytes().await {
                Ok(body) => serde_json::from_slice(&body).map(Attempt::Done).map_err(|e| {
                    CliError::Failed(format!(
                        "{} does not answer like a Tallymesh node of this version: {e}",
                        client.base()
                    ))
                }),
                Err(e) => Ok(Attempt::Retry {
                    error: client.transport_error(&e),
                    at_least: Duration::ZERO,
                }),
            };
        }
        let is_retryable = matches!(status.as_u16(), 408 | 429 | 502 | 503 | 504 | 507);
        let after = response
            .headers()
            .get(RETRY_AFTER)
            .and_then(|v| v.to_str().ok()?.parse().ok())
            .map(Duration::from_secs);
        let error = client.refusal(response).await;
        if status == StatusCode::PAYLOAD_TOO_LARGE {
            return Ok(Attempt::TooLarge(error));
        }
        if !is_retryable && !matches!(error, CliError::Unreachable { .. }) {
            return Err(error);
        }
        let exact = match &error {
            CliError::Refused(problem) => problem.retry_after_ms.map(Duration::from_millis),
            _ => None,
        };
        Ok(Attempt::Retry { at_least: exact.or(after).unwrap_or_default().min(PAUSE_MAX), error })
    }
}

/// The outcome of a single event that is too large for a request. `None` if the limit is at fault.
fn oversized(batch: &Batch) -> Option<Totals> {
    let event = batch.ndjson().filter(|event| event.len() >= OVERSIZED_BYTES)?;
    let start = String::from_utf8_lossy(&event[..SHOWN_BYTES]);
    let rejected = Rejected {
        index: 0,
        code: "too_large".to_owned(),
        field: None,
        detail: format!("{} bytes, of which no dead letter is kept: {start:?}…", event.len()),
    };
    Some(totals(batch, IngestAnswer { rejected: vec![rejected], ..IngestAnswer::default() }, 0))
}

fn totals(batch: &Batch, answer: IngestAnswer, retries: u64) -> Totals {
    let place = |index: u64| match batch.lines.get(index as usize) {
        Some(line) => format!("line {line}"),
        None => format!("event {index} of its batch"),
    };
    let reason = |r: &Rejected| {
        let field = r.field.as_ref().map(|f| format!(" `{f}`")).unwrap_or_default();
        format!("{}: {}{field}: {}", place(r.index), r.code, r.detail)
    };
    Totals {
        sent: batch.events,
        accepted: answer.count,
        duplicates: answer.duplicates,
        rejected: answer.rejected_total.unwrap_or(answer.rejected.len() as u64),
        not_kept: answer.left_out,
        generated_ids: answer.generated_ids,
        without_time: answer.without_time,
        beyond_horizon: answer.beyond_horizon,
        retries,
        reasons: answer.rejected.iter().take(REASONS_MAX).map(reason).collect(),
        repaired: answer
            .repaired
            .iter()
            .take(REASONS_MAX)
            .map(|r| format!("{}: {}", place(r.index), r.detail))
            .collect(),
    }
}
