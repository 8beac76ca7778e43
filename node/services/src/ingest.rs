//! The ingest pipeline: from a request body to counted events.
//!
//! A request first gets a permit for its bytes, so that memory stays bounded. Its body is then
//! decoded into one columnar batch per shard, and the batches are appended to the shards' logs. The
//! client gets its answer when every batch is durable and applied, and rejected events are in the
//! dead-letter store. Nothing is counted before the whole body has been read.

mod ack;
mod collect;
pub mod dead_letters;
pub mod decode;
pub mod profiles;
mod read;
mod reencoder;
pub mod retry;
mod rules;
pub mod schemas;
pub mod space;
pub mod visitors;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use rkyv::util::AlignedVec;
use tallymesh_actors::admission::{Admission, AdmissionLimits, AdmissionStats, Permit, Refused};
use tallymesh_actors::tail::TailHub;
use tallymesh_actors::{RequestNumber, ShardRouter};
use tallymesh_protocol::definition::DefinitionSet;
use tallymesh_protocol::encode::{Encoded, GeneratedIds};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::event::body::{BodyFormat, BodyLimits};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::limits::JSON_DEPTH_MAX;
use tallymesh_protocol::query::token::{WriteToken, cluster_mark};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{Grain, MINUTE_MS};
use tallymesh_replica::{AppendError, AppendOutcome};
use tallymesh_storage::clock::Clock;
use tallymesh_storage::dead_letters::DeadLetters;
use tokio::sync::Semaphore;

use ack::EventCounts;
pub use ack::{Ack, AckStatus, Refusal};
use collect::ReceivedBody;
use decode::Encoding;
pub use read::Envelope;
use read::{Batch, DecodeContext};
use reencoder::Reencoder;
use rules::Rules;
use space::SpaceGate;
use visitors::Sender;

use crate::config::Config;
use crate::limits::{CLIENT_CLOCK_TOLERANCE_MS, INLINE_COMPRESSED_BYTES_MAX, RETRY_AFTER_MS};
use crate::node::ids::IdGenerator;
use crate::node::metrics::Metrics;
use crate::request::caller::quota::Gates;
use crate::request::caller::{Caller, Scope};
use read::deferred::DecodeOutcome;

/// The ingest service of a node. Cheap to clone.
#[derive(Clone)]
pub struct Ingest {
    shared: Arc<Shared>,
}

struct Shared {
    router: ShardRouter,
    clock: Arc<dyn Clock>,
    gates: Gates,
    admission: Admission,
    /// Limits how many bodies are decompressed at once. More than one per core would only take more
    /// memory.
    readers: Arc<Semaphore>,
    dead_letters: DeadLetters,
    tail: TailHub,
    metrics: Arc<Metrics>,
    space: Arc<SpaceGate>,
    ids: Arc<IdGenerator>,
    schemas: Arc<schemas::SchemaMonitor>,
    limits: Limits,
}

struct Limits {
    body: BodyLimits,
    encoded_bytes_max: usize,
    busy_bytes_per_s_min: usize,
    letter_bytes_max: usize,
    append_timeout: Duration,
    shard_queue_bytes_max: usize,
    /// Memory for the profiles of all shards.
    profiles_bytes_max: u64,
}

/// Services that ingest shares with the rest of the node.
#[derive(Clone)]
pub struct SharedServices {
    pub dead_letters: DeadLetters,
    pub tail: TailHub,
    pub metrics: Arc<Metrics>,
    pub space: Arc<SpaceGate>,
    pub ids: Arc<IdGenerator>,
    pub schemas: Arc<schemas::SchemaMonitor>,
}

/// An ingest request as the HTTP layer passes it on.
pub struct IngestRequest {
    pub format: BodyFormat,
    pub encoding: Encoding,
    pub content_length: Option<usize>,
    pub idempotency_key: Option<String>,
    /// Schema version for events that do not name one.
    pub schema_version: Option<String>,
    /// When the request was sent, by the client's own clock. UTC milliseconds.
    pub sent_at_ms: Option<i64>,
    /// Attributes of a CloudEvent in binary mode.
    pub envelope: Option<Envelope>,
    pub request_id: String,
    pub caller: Caller,
    /// The browser that sent the request, if visitor detection is configured.
    pub sender: Option<Sender>,
}

/// Totals over all shards that a request was appended to.
#[derive(Debug, Default)]
struct AppendTotals {
    counted: u64,
    duplicates: u64,
    /// Log position of each batch.
    positions: Vec<(ShardId, u64)>,
}

impl Ingest {
    pub fn new(
        config: &Config,
        clock: Arc<dyn Clock>,
        router: ShardRouter,
        gates: Gates,
        services: SharedServices,
    ) -> Self {
        let ingest = &config.ingest;
        let SharedServices { dead_letters, tail, metrics, space, ids, schemas } = services;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let shared = Shared {
            router,
            clock,
            gates,
            admission: Admission::new(AdmissionLimits {
                bytes_max: ingest.inflight_bytes_max.as_usize(),
                wait: ingest.admission_wait.duration(),
                waiters_max: ingest.admission_waiters_max,
            }),
            readers: Arc::new(Semaphore::new(cores)),
            dead_letters,
            tail,
            metrics,
            space,
            ids,
            schemas,
            limits: Limits {
                body: BodyLimits {
                    events_max: ingest.events_per_request_max,
                    event_bytes_max: ingest.event_bytes_max.as_usize(),
                    decoded_bytes_max: ingest.decoded_bytes_max.0,
                    depth: JSON_DEPTH_MAX,
                },
                encoded_bytes_max: ingest.encoded_bytes_max.as_usize(),
                busy_bytes_per_s_min: config.http.body_rate_min_busy.as_usize(),
                letter_bytes_max: config.dead_letters.event_bytes_max.as_usize(),
                append_timeout: ingest.append_timeout.duration(),
                shard_queue_bytes_max: ingest.shard_queue_bytes_max.as_usize(),
                profiles_bytes_max: config.profiles.memory.0,
            },
        };
        Self { shared: Arc::new(shared) }
    }

    pub fn admission(&self) -> AdmissionStats {
        self.shared.admission.stats()
    }

    /// Ingests a request. When this returns, its events are durable and can be queried.
    ///
    /// # Errors
    /// The request was refused as a whole, or is not known to be entirely durable. Retrying is safe
    /// if the events have ids or the request has an idempotency key.
    pub async fn accept(&self, request: IngestRequest, body: &mut Body) -> Result<Ack, Problem> {
        let shared = &self.shared;
        let Caller { tenant, client, .. } = &request.caller;
        request.caller.may(Scope::Ingest)?;
        shared.space.admit()?;
        let claimed = request
            .content_length
            .filter(|length| *length <= shared.limits.encoded_bytes_max)
            .unwrap_or(0) as u64;
        shared.gates.clients.admit_body(client, claimed)?;
        let ids = match request.idempotency_key {
            Some(ref key) => GeneratedIds::Idempotency(key.clone()),
            None => GeneratedIds::Random(shared.ids.next()),
        };
        let agreed = shared.router.agreed();
        let definitions = agreed.definitions_of(tenant).clone();
        let (rules, version) =
            (Rules::of(&agreed, tenant, shared.clock.wall_ms())?, definitions.version());
        shared.gates.quotas.admit_events(&agreed, tenant)?;
        let context = self.decode_context(&request, ids.clone(), definitions, rules.clone());
        let collected = collect::collect(
            &shared.admission,
            &shared.limits,
            request.content_length,
            context,
            body,
        )
        .await?;
        let (mut permit, encoded) = (collected.permit, collected.bytes as u64);
        shared.gates.clients.charge_body(client, encoded.saturating_sub(claimed));
        shared.metrics.encoded_bytes.add(encoded);
        let outcome = match collected.body {
            ReceivedBody::Decoded(reader) => reader.finish()?,
            ReceivedBody::Compressed(context, pieces) => {
                decode_body(&shared.readers, *context, pieces).await?
            }
        };
        let batch = shared.with_profiles(tenant, outcome).await?;
        shared.metrics.decoded_bytes.add(batch.decoded_bytes);
        shared.gates.clients.charge_body(client, batch.decoded_bytes.saturating_sub(encoded));
        shared.gates.quotas.charge_events(
            &agreed,
            tenant,
            u64::from(batch.encoded.events) + u64::from(batch.encoded.left_out),
        );
        // The permit now only has to cover the batches, the rejected events and a small body that
        // is retained for re-encoding.
        let retained = collected.retained;
        permit
            .resize(batch.memory_bytes() + retained.as_ref().map_or(0, |body| body.bytes))
            .await
            .map_err(refused)?;

        let Batch { encoded, letters, refusals, notes, found, samples, watched, left_out, .. } =
            batch;
        let Encoded {
            parts,
            events,
            generated_ids,
            without_time,
            beyond_horizon,
            left_out: sampled_out,
            without_profile,
            ..
        } = ensure_decided(encoded)?;
        let left_out = left_out + sampled_out;
        let read = EventCounts {
            events,
            generated_ids,
            without_time,
            beyond_horizon,
            left_out,
            without_profile,
        };
        let reencoder = retained.map(|body| Reencoder {
            ingest: self,
            request: &request,
            ids,
            rules,
            body,
            letters: &letters,
            permit: &mut permit,
            version,
        });
        let appended = shared.append(parts, reencoder).await?;
        for (code, count) in &refusals.by_code {
            shared.metrics.rejected(*code, *count);
        }
        shared.metrics.generated_ids.add(u64::from(generated_ids));
        shared.metrics.without_time.add(u64::from(without_time));
        shared.metrics.left_out.add(u64::from(left_out));
        shared.metrics.without_profile.add(u64::from(without_profile));
        shared.schemas.add_findings(tenant, &found);
        shared.schemas.add_samples(tenant, samples);
        if appended.counted > 0 {
            shared.tail.publish(tenant, watched);
        }
        let kept = dead_letters::store_rejected(
            &shared.dead_letters,
            &shared.metrics,
            tenant,
            letters,
            &request.request_id,
        )
        .await;
        drop(permit);
        let token =
            WriteToken::new(cluster_mark(shared.router.cluster_id()), appended.positions.clone());
        Ok(Ack::new(&read, &appended, notes, refusals, kept, &token))
    }

    fn decode_context(
        &self,
        request: &IngestRequest,
        ids: GeneratedIds,
        definitions: Arc<DefinitionSet>,
        rules: Rules,
    ) -> DecodeContext {
        let shared = &self.shared;
        let profiles = definitions
            .uses_profiles()
            .then(|| shared.router.profiles_at_hand(&request.caller.tenant));
        DecodeContext {
            format: request.format,
            encoding: request.encoding,
            limits: shared.limits.body,
            letter_bytes_max: shared.limits.letter_bytes_max,
            shards: shared.router.shards(),
            definitions,
            profiles,
            ids,
            request_id: request.request_id.clone(),
            schema_version: request.schema_version.clone(),
            envelope: request.envelope.clone(),
            clock_ahead_ms: clock_ahead_ms(request.sent_at_ms, rules.accepted_times.now_ms),
            is_sampled: shared.schemas.should_sample(rules.accepted_times.now_ms),
            rules,
            is_watched: shared.tail.is_watched(&request.caller.tenant),
            sender: request.sender.clone(),
            tenant: request.caller.tenant.clone(),
            key: request.caller.key.clone().filter(|key| key.may_refuse_events()),
        }
    }
}

/// How far a client's clock is ahead of this node's; 0 within the tolerance. It is rounded to
/// minutes, so that a slow request does not move its events behind those of the next one.
fn clock_ahead_ms(sent_at_ms: Option<i64>, now_ms: i64) -> i64 {
    let ahead = sent_at_ms.map(|sent_at_ms| sent_at_ms.saturating_sub(now_ms));
    let wrong = ahead.filter(|ahead| ahead.unsigned_abs() >= CLIENT_CLOCK_TOLERANCE_MS);
    wrong.map_or(0, |ahead| Grain::Minute.floor(ahead + MINUTE_MS / 2))
}

impl Shared {
    /// Appends the batches of a request to their shards. A shard refuses batches that were encoded
    /// with outdated metric definitions; `reencoder` encodes those again if it can.
    async fn append(
        &self,
        parts: Vec<(ShardId, AlignedVec<16>)>,
        mut reencoder: Option<Reencoder<'_>>,
    ) -> Result<AppendTotals, Problem> {
        if parts.is_empty() {
            return Ok(AppendTotals::default());
        }
        let started = self.clock.monotonic();
        let number = self.router.request_number();
        let mut outcomes = self.append_in_rounds(number, parts, self.limits.append_timeout).await;
        while let (Some(reencoder), Some(stale)) =
            (&mut reencoder, reencoder::stale_shards(&outcomes))
        {
            let left = || {
                self.limits
                    .append_timeout
                    .saturating_sub(self.clock.monotonic().saturating_sub(started))
            };
            let Some(parts) = reencoder.reencode(&stale, left()).await else { break };
            // With no time left, a retry might count the events without the client learning of it.
            // The refusal, by contrast, is a definite outcome.
            if left().is_zero() {
                break;
            }
            outcomes.retain(|(shard, _)| !stale.contains(shard));
            outcomes.extend(self.append_in_rounds(number, parts, left()).await);
        }
        let now = self.clock.monotonic();
        self.metrics.appended(now, now.saturating_sub(started));
        let appended = merge(outcomes);
        // Metrics include what was appended even if another shard failed.
        let (Ok(counted) | Err((counted, _))) = &appended;
        self.metrics.events.add(counted.counted);
        self.metrics.duplicates.add(counted.duplicates);
        appended.map_err(|(_, problem)| problem)
    }

    /// Appends batches in rounds that fit into the shards' queues. After a failure, later rounds
    /// are not sent.
    async fn append_in_rounds(
        &self,
        number: RequestNumber,
        parts: Vec<(ShardId, AlignedVec<16>)>,
        timeout: Duration,
    ) -> Vec<ShardOutcome> {
        let deadline = self.clock.monotonic() + timeout;
        let mut outcomes: Vec<ShardOutcome> = Vec::with_capacity(parts.len());
        for round in rounds(parts, self.limits.shard_queue_bytes_max) {
            let shards: Vec<ShardId> = round.iter().map(|(shard, _)| *shard).collect();
            let left = deadline.saturating_sub(self.clock.monotonic());
            let failed = outcomes.iter().find_map(|(_, outcome)| outcome.as_ref().err().cloned());
            let of_round = match failed {
                Some(error) => vec![Err(error); shards.len()],
                None => self.router.append_as(number, as_bytes(round), left).await,
            };
            outcomes.extend(shards.into_iter().zip(of_round));
        }
        outcomes
    }
}

/// The result of appending one batch, with its shard.
type ShardOutcome = (ShardId, Result<AppendOutcome, AppendError>);
type EncodedParts = Vec<(ShardId, AlignedVec<16>)>;

/// Splits batches into rounds. A shard's queue takes a single batch of any size, but several only
/// up to its limit. Nearly always one round is enough.
fn rounds(parts: EncodedParts, queue_bytes_max: usize) -> Vec<EncodedParts> {
    if parts.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() <= queue_bytes_max {
        return vec![parts];
    }
    let mut rounds: Vec<EncodedParts> = Vec::new();
    for part in parts {
        match rounds.iter_mut().find(|round| round.iter().all(|(shard, _)| *shard != part.0)) {
            Some(round) => round.push(part),
            None => rounds.push(vec![part]),
        }
    }
    rounds
}

fn as_bytes(parts: Vec<(ShardId, AlignedVec<16>)>) -> Vec<(ShardId, Bytes)> {
    parts.into_iter().map(|(shard, bytes)| (shard, Bytes::from_owner(bytes))).collect()
}

/// Decompresses and parses a body, off the async threads if it is large.
async fn decode_body(
    readers: &Arc<Semaphore>,
    context: DecodeContext,
    pieces: Vec<Bytes>,
) -> Result<DecodeOutcome, Problem> {
    let bytes: usize = pieces.iter().map(Bytes::len).sum();
    if bytes <= INLINE_COMPRESSED_BYTES_MAX {
        return context.read(pieces);
    }
    run_blocking(readers, move || context.read(pieces)).await?
}

/// Runs CPU-bound work on a body off the async threads.
async fn run_blocking<T: Send + 'static>(
    readers: &Arc<Semaphore>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Problem> {
    let internal = |what: String| Problem::new(ErrorCode::Internal, what);
    // Waiters hold admission permits, so their number is bounded.
    let turn = readers.clone().acquire_owned().await.map_err(|e| internal(e.to_string()))?;
    let done = tokio::task::spawn_blocking(move || {
        let done = work();
        drop(turn);
        done
    });
    done.await.map_err(|e| internal(format!("reading the body: {e}")))
}

fn refused(refused: Refused) -> Problem {
    let limit = match refused {
        Refused::Full { limit_bytes } | Refused::NeverFits { limit_bytes } => limit_bytes,
        Refused::QueueFull { limit } => limit,
    };
    match refused {
        Refused::NeverFits { .. } => {
            Problem::new(ErrorCode::BodyTooLarge, format!("{refused}; send it in parts"))
                .limit(limit as u64)
        }
        Refused::Full { .. } | Refused::QueueFull { .. } => {
            Problem::new(ErrorCode::Overloaded, refused.to_string())
                .limit(limit as u64)
                .retry_after_ms(RETRY_AFTER_MS)
        }
    }
}

/// Merges the outcomes of all shards. On failure, also returns what was appended.
fn merge(outcomes: Vec<ShardOutcome>) -> Result<AppendTotals, (AppendTotals, Problem)> {
    let mut appended = AppendTotals::default();
    let mut failed = None;
    let mut failures = 0;
    let shards = outcomes.len();
    for (shard, outcome) in outcomes {
        match outcome {
            Ok(part) => {
                appended.counted += u64::from(part.counted);
                appended.duplicates += u64::from(part.duplicates);
                appended.positions.push((shard, part.index));
            }
            Err(error) => {
                failures += 1;
                failed.get_or_insert(error);
            }
        }
    }
    let Some(error) = failed else { return Ok(appended) };
    let problem = if appended.positions.is_empty() {
        Problem::new(error.code(), error.to_string())
    } else {
        let detail = format!(
            "{failures} of {shards} shards did not confirm ({error}); send the whole batch again"
        );
        Problem::new(ErrorCode::PartlyDurable, detail)
    };
    Err((appended, problem.retry_after_ms(RETRY_AFTER_MS)))
}

/// Returns the encoded events unchanged, unless their shard assignment is still undecided.
///
/// # Errors
/// The cluster is about to spread these events over more shards, and this node does not know the
/// decision yet.
fn ensure_decided(encoded: Encoded) -> Result<Encoded, Problem> {
    if !encoded.is_undecided {
        return Ok(encoded);
    }
    let detail =
        "these events are about to be spread over more shards: send them again in a moment";
    Err(Problem::new(ErrorCode::ShardUnavailable, detail).retry_after_ms(RETRY_AFTER_MS))
}

/// Acquires a permit for work other than reading a request body.
async fn acquire_permit(
    admission: &Admission,
    tenant: &Tenant,
    bytes: usize,
) -> Result<Permit, Problem> {
    admission.enter(tenant, bytes).await.map_err(refused)
}

#[cfg(test)]
mod tests;
