//! Simulates many live subscribers: reads `/v1/live` streams over raw connections, and records when
//! each stream receives data.

mod reader;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::load::Connection;
use super::stream::Body;
use crate::CliError;
use reader::{LiveEvent, SseReader};

/// Maximum number of streams being opened at once, because the backlog of a listening socket is
/// limited.
const OPENING_MAX: usize = 200;
const SNAPSHOT_WITHIN: Duration = Duration::from_secs(60);
const READ_BYTES: usize = 16 << 10;
/// Requests per second; real clients also send events in small batches.
const BODIES_PER_S: f64 = 10.0;

/// Open streams, which are read until this is dropped.
pub struct Subscribers {
    shared: Arc<Shared>,
    readers: JoinSet<Result<Vec<Answer>, CliError>>,
}

/// The count in an answer, and the time at which the answer arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answer {
    pub count: u64,
    pub at: Instant,
}

#[derive(Default)]
struct Shared {
    snapshots: AtomicU64,
    deltas: AtomicU64,
    heartbeats: AtomicU64,
    problems: AtomicU64,
    lost: Mutex<Option<String>>,
    end: tokio_util::sync::CancellationToken,
}

/// Totals of what all streams received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Received {
    pub deltas: u64,
    pub heartbeats: u64,
    pub problems: u64,
}

impl Subscribers {
    /// Opens `count` streams, distributed over the queries, and waits until each has received its
    /// snapshot.
    ///
    /// # Errors
    /// The node is unreachable, refuses a stream, or does not answer in time.
    pub async fn open(address: &str, queries: &[String], count: usize) -> Result<Self, CliError> {
        let shared = Arc::new(Shared::default());
        let (mut readers, opening) = (JoinSet::new(), Arc::new(Semaphore::new(OPENING_MAX)));
        for i in 0..count {
            let (address, shared) = (address.to_owned(), shared.clone());
            let query: String =
                form_urlencoded::byte_serialize(queries[i % queries.len()].as_bytes()).collect();
            // The semaphore is never closed.
            let place = opening.clone().acquire_owned().await.ok();
            readers.spawn(async move { read(&address, &query, &shared, place).await });
        }
        let began = Instant::now();
        while shared.snapshots.load(Ordering::Relaxed) < count as u64 {
            if let Some(why) = shared.lost.lock().clone() {
                return Err(CliError::Failed(why));
            }
            if began.elapsed() > SNAPSHOT_WITHIN {
                return Err(CliError::Failed(format!(
                    "not every stream had its snapshot within {} s",
                    SNAPSHOT_WITHIN.as_secs()
                )));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(Self { shared, readers })
    }

    pub fn received(&self) -> Received {
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Received {
            deltas: of(&self.shared.deltas),
            heartbeats: of(&self.shared.heartbeats),
            problems: of(&self.shared.problems),
        }
    }

    /// Closes the streams, and returns what each received, in order.
    ///
    /// # Errors
    /// A stream had already ended.
    pub async fn close(mut self) -> Result<Vec<Vec<Answer>>, CliError> {
        self.shared.end.cancel();
        let mut heard = Vec::with_capacity(self.readers.len());
        while let Some(one) = self.readers.join_next().await {
            heard.push(one.map_err(|e| CliError::Failed(format!("a stream stopped: {e}")))??);
        }
        Ok(heard)
    }
}

async fn read<P>(
    address: &str,
    query: &str,
    shared: &Shared,
    opening: Option<P>,
) -> Result<Vec<Answer>, CliError> {
    let outcome = read_on(address, query, shared, opening).await;
    if let Err(error) = &outcome {
        shared.lost.lock().get_or_insert_with(|| error.to_string());
    }
    outcome
}

async fn read_on<P>(
    address: &str,
    query: &str,
    shared: &Shared,
    mut opening: Option<P>,
) -> Result<Vec<Answer>, CliError> {
    let away = |e: std::io::Error| CliError::Unreachable {
        url: format!("http://{address}"),
        detail: e.to_string(),
    };
    let mut stream = TcpStream::connect(address).await.map_err(away)?;
    let request = format!(
        "GET /v1/live?query={query} HTTP/1.1\r\nhost: {address}\r\naccept: \
         text/event-stream\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await.map_err(away)?;
    let (mut reader, mut heard) = (SseReader::default(), Vec::new());
    loop {
        tokio::select! {
            () = shared.end.cancelled() => return Ok(heard),
            ready = stream.readable() => ready.map_err(away)?,
        }
        // The buffer must not live across an await: ten thousand such buffers would take more
        // memory than the benchmark is trying to measure.
        let mut buffer = [0u8; READ_BYTES];
        let read = match stream.try_read(&mut buffer) {
            Ok(0) => {
                return Err(CliError::Failed(format!(
                    "the node ended a stream: {}",
                    reader.rest()
                )));
            }
            Ok(read) => read,
            Err(e) if e.kind() == std::io::ErrorKind::WouldBlock => continue,
            Err(e) => return Err(away(e)),
        };
        let at = Instant::now();
        for said in reader.read(buffer.get(..read).unwrap_or_default()) {
            let (counter, count) = match said {
                LiveEvent::Snapshot(count) => {
                    opening = None;
                    (&shared.snapshots, count)
                }
                LiveEvent::Delta(count) => (&shared.deltas, count),
                LiveEvent::Heartbeat => (&shared.heartbeats, None),
                LiveEvent::Problem => (&shared.problems, None),
            };
            counter.fetch_add(1, Ordering::Relaxed);
            heard.extend(count.map(|count| Answer { count, at }));
        }
        if opening.is_some() && reader.is_refused() {
            return Err(CliError::Failed(format!("the node refused a stream: {}", reader.rest())));
        }
    }
}

/// The acks of a steady stream, each with the total number of events counted so far.
pub type Acks = Vec<Answer>;

/// Sends requests at a steady rate for the duration `lasts`. `counted` is the number of events that
/// the node had counted beforehand.
///
/// # Errors
/// The node is unreachable or refuses a request.
pub async fn send_steadily(
    address: &str,
    bodies: &mut impl Iterator<Item = Body>,
    lasts: Duration,
    counted: &mut u64,
) -> Result<Acks, CliError> {
    let mut connection = Connection::open(address).await?;
    let (began, mut acks) = (Instant::now(), Vec::new());
    for n in 0..(lasts.as_secs_f64() * BODIES_PER_S) as u32 {
        tokio::time::sleep_until(began + Duration::from_secs_f64(f64::from(n) / BODIES_PER_S))
            .await;
        let Some(body) = bodies.next() else { break };
        let (status, answer) = connection.post(body.ndjson).await?;
        if status != 200 {
            return Err(CliError::Failed(format!(
                "the node answered {status}: {}",
                String::from_utf8_lossy(&answer)
            )));
        }
        *counted += body.events;
        acks.push(Answer { count: *counted, at: Instant::now() });
    }
    tokio::time::sleep_until(began + lasts).await;
    Ok(acks)
}

/// Events per request at this rate.
pub fn body_events(events_per_second: f64) -> u64 {
    (events_per_second / BODIES_PER_S).round().max(1.0) as u64
}

/// Returns, for each ack, the time until the slowest stream received an answer that includes its
/// events; the times are sorted. Acks that did not reach all streams are left out and counted in
/// the second value.
pub fn last_delays(acks: &[Answer], streams: &[Vec<Answer>]) -> (Vec<Duration>, usize) {
    let reached = |stream: &Vec<Answer>, ack: &Answer| {
        let first = stream.partition_point(|heard| heard.count < ack.count);
        stream.get(first).map(|heard| heard.at.saturating_duration_since(ack.at))
    };
    let all: Vec<Option<Duration>> = acks
        .iter()
        .map(|ack| {
            streams
                .iter()
                .map(|s| reached(s, ack))
                .try_fold(Duration::ZERO, |max, d| Some(max.max(d?)))
        })
        .collect();
    let unheard = all.iter().filter(|delay| delay.is_none()).count();
    let mut delays: Vec<Duration> = all.into_iter().flatten().collect();
    delays.sort_unstable();
    (delays, unheard)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_stream_decides_and_what_one_never_heard_is_not_a_delay() {
        let began = Instant::now();
        let heard = |count, ms| Answer { count, at: began + Duration::from_millis(ms) };
        let acks = [heard(10, 100), heard(20, 200), heard(30, 300)];
        let streams = [
            vec![heard(10, 110), heard(20, 210), heard(30, 310)],
            vec![heard(5, 50), heard(20, 450)],
        ];
        let (delays, unheard) = last_delays(&acks, &streams);
        assert_eq!(delays, [250, 350].map(Duration::from_millis));
        assert_eq!(unheard, 1);
    }
}
