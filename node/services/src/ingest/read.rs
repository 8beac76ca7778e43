//! Decodes a request body in one pass: decompress, split, parse, validate and encode, one decoded
//! block at a time. The decompressed body is never in memory as a whole, and neither is a body that
//! was sent uncompressed.

pub(super) mod deferred;

use std::sync::Arc;

use bytes::Bytes;
use tallymesh_actors::tail::TailEvent;
use tallymesh_protocol::definition::DefinitionSet;
use tallymesh_protocol::encode::{AtHand, BatchEncoder, Encoded, GeneratedIds, Known};
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::event::body::{BodyFormat, BodyLimits, BodyParser, EventSink};
use tallymesh_protocol::event::visitor::Visitor;
use tallymesh_protocol::event::{Event, RejectCode, Rejection};
use tallymesh_protocol::schema::Mode;
use tallymesh_protocol::schema::findings::Findings;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::dead_letters::NewLetter;

use super::ack::{Notes, Refusal, Refusals, Repaired, SchemaWarning};
use super::decode::{Encoding, decode};
use super::rules::Rules;
use super::schemas::{Sample, Sampler};
use super::visitors::Sender;
use crate::limits::{LETTER_EXCERPT_BYTES, REJECTIONS_SHOWN_MAX, REQUEST_LETTER_BYTES_MAX};
use crate::request::caller::keyring::Grant;
use deferred::{DecodeOutcome, DeferredEvents, PendingBatch};

/// Everything that decoding a body depends on.
pub struct DecodeContext {
    pub format: BodyFormat,
    pub encoding: Encoding,
    pub limits: BodyLimits,
    pub letter_bytes_max: usize,
    pub shards: u16,
    pub definitions: Arc<DefinitionSet>,
    /// Profiles cached on this node, if any metric uses profile properties.
    pub profiles: Option<AtHand>,
    pub rules: Rules,
    pub ids: GeneratedIds,
    pub request_id: String,
    pub tenant: Tenant,
    /// Schema version for events that do not name one.
    pub schema_version: Option<String>,
    /// How far the client's clock is ahead of this node's, in milliseconds; 0 within the tolerance.
    pub clock_ahead_ms: i64,
    /// Attributes from the request headers, which become the start of the event's JSON.
    pub envelope: Option<Envelope>,
    /// Whether somebody is tailing accepted events.
    pub is_watched: bool,
    /// Whether to take schema samples from this request.
    pub is_sampled: bool,
    /// The API key, if it restricts which events may be sent.
    pub key: Option<Arc<Grant>>,
    /// The browser that sent the request, if visitor detection is configured.
    pub sender: Option<Sender>,
}

/// A CloudEvent in binary mode: its attributes came as headers, and the body is its `data`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// Start of a JSON object, up to and including the key `data`.
    pub head: String,
}

impl Envelope {
    /// Builds the envelope from attributes by name.
    pub fn new(attributes: &std::collections::BTreeMap<String, String>) -> Self {
        let object = serde_json::to_string(attributes).unwrap_or_default();
        Self {
            head: format!(
                "{},\"data\":",
                object.strip_suffix('}').unwrap_or("{\"specversion\":\"1.0\"")
            ),
        }
    }
}

/// The decoded content of a request body.
pub struct Batch {
    pub encoded: Encoded,
    pub letters: Vec<NewLetter>,
    pub refusals: Refusals,
    pub notes: Notes,
    /// Results of schema checks.
    pub found: Findings,
    pub samples: Vec<Sample>,
    pub watched: Vec<TailEvent>,
    /// Number of events from bots, which were read but not counted.
    pub left_out: u32,
    pub decoded_bytes: u64,
}

impl Batch {
    /// Approximate memory that the batch holds, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let parts: usize = self.encoded.parts.iter().map(|(_, bytes)| bytes.len()).sum();
        let letters: usize = self
            .letters
            .iter()
            .map(|l| {
                l.raw.len()
                    + l.schema_version.as_ref().map_or(0, String::len)
                    + size_of::<NewLetter>()
            })
            .sum();
        let watched: usize = self.watched.iter().map(|w| w.json.len()).sum();
        parts + letters + watched
    }
}

impl DecodeContext {
    /// Returns a copy of the event with the request's schema version and clock correction applied,
    /// or `None` if neither applies. The event's id and shard are still derived from the event as
    /// it was sent.
    fn completed<'e>(&'e self, event: &Event<'e>) -> Option<Event<'e>> {
        let version = self.schema_version.as_deref().filter(|_| event.schema_version.is_none());
        let time_ms = event
            .timestamp_ms
            .filter(|_| self.clock_ahead_ms != 0)
            .map(|time_ms| time_ms.saturating_sub(self.clock_ahead_ms));
        if version.is_none() && time_ms.is_none() {
            return None;
        }
        let mut completed = event.clone();
        if let Some(version) = version {
            completed.schema_version = Some(version.into());
        }
        completed.timestamp_ms = time_ms.or(event.timestamp_ms);
        Some(completed)
    }

    fn visitor(&self) -> Option<Arc<Visitor>> {
        self.sender.as_ref().map(|sender| sender.visitor.clone())
    }

    /// Decodes a complete body.
    ///
    /// # Errors
    /// The body is refused as a whole.
    pub fn read(self, pieces: Vec<Bytes>) -> Result<DecodeOutcome, Problem> {
        let encoding = match self.encoding {
            Encoding::Identity => pieces
                .first()
                .and_then(|piece| Encoding::by_magic(piece))
                .unwrap_or(Encoding::Identity),
            said => said,
        };
        let mut reader = self.begin();
        decode(encoding, pieces, &mut |window| reader.feed(window))?;
        reader.finish()
    }

    /// Starts decoding a body that is still arriving.
    pub fn begin(mut self) -> Reader {
        let head = self.envelope.as_mut().map(|envelope| std::mem::take(&mut envelope.head));
        let parser = BodyParser::new(self.format, self.limits);
        let mut encoder = self.rules.encoder(
            self.shards,
            &self.tenant,
            self.definitions.clone(),
            self.ids.clone(),
        );
        encoder.sent_by(self.visitor());
        if let Some(profiles) = &self.profiles {
            encoder.join(profiles.clone());
        }
        let (watched, sampler) =
            (self.is_watched.then(Vec::new), self.is_sampled.then(Sampler::default));
        let sink = Sink {
            context: self,
            encoder,
            letters: Vec::new(),
            letter_bytes: 0,
            refusals: Refusals::default(),
            notes: Notes::default(),
            found: Findings::default(),
            sampler,
            watched,
            left_out: 0,
            deferred: DeferredEvents::default(),
        };
        Reader { parser, sink, decoded_bytes: 0, head }
    }
}

/// Decodes a body chunk by chunk.
pub struct Reader {
    parser: BodyParser,
    sink: Sink,
    decoded_bytes: u64,
    /// Start of an [`Envelope`]'s JSON object, until the first chunk arrives.
    head: Option<String>,
}

impl Reader {
    /// Parses the next chunk of the decoded body.
    ///
    /// # Errors
    /// The body is refused as a whole. Do not call this again after an error.
    pub fn feed(&mut self, window: &[u8]) -> Result<(), Problem> {
        self.decoded_bytes += window.len() as u64;
        if let Some(head) = self.head.take() {
            self.parser.feed(head.as_bytes(), &mut self.sink)?;
        }
        self.parser.feed(window, &mut self.sink)
    }

    /// Finishes parsing, and returns the batch, which may still be waiting for profiles.
    ///
    /// # Errors
    /// As [`Self::feed`].
    pub fn finish(mut self) -> Result<DecodeOutcome, Problem> {
        if self.sink.context.envelope.is_some() {
            if self.head.is_some() {
                self.feed(b"null")?;
            }
            self.parser.feed(b"}", &mut self.sink)?;
        }
        self.parser.finish(&mut self.sink)?;
        let Self { sink, decoded_bytes, .. } = self;
        Ok(if sink.deferred.is_empty() {
            Ok(sink.batch(decoded_bytes))
        } else {
            Err(PendingBatch { sink, decoded_bytes }.into())
        })
    }

    /// Returns the context. Only valid before anything was read.
    pub fn into_context(self) -> DecodeContext {
        let mut context = self.sink.context;
        if let (Some(envelope), Some(head)) = (&mut context.envelope, self.head) {
            envelope.head = head;
        }
        context
    }

    pub fn has_read(&self) -> bool {
        self.decoded_bytes > 0
    }
}

pub struct Sink {
    context: DecodeContext,
    pub encoder: BatchEncoder,
    letters: Vec<NewLetter>,
    letter_bytes: usize,
    refusals: Refusals,
    notes: Notes,
    found: Findings,
    sampler: Option<Sampler>,
    watched: Option<Vec<TailEvent>>,
    left_out: u32,
    /// Events that wait for the profiles of their users.
    pub deferred: DeferredEvents,
}

impl Sink {
    pub fn batch(self, decoded_bytes: u64) -> Batch {
        let Self { encoder, letters, refusals, notes, found, sampler, watched, left_out, .. } =
            self;
        let (encoded, watched) = (encoder.finish(), watched.unwrap_or_default());
        let samples = sampler.map(Sampler::into_samples).unwrap_or_default();
        Batch {
            encoded,
            letters,
            refusals,
            notes,
            found,
            samples,
            watched,
            left_out,
            decoded_bytes,
        }
    }
}

impl EventSink for Sink {
    fn event(&mut self, index: u32, event: &Event<'_>) {
        if let Some(rejection) = self.context.key.as_ref().and_then(|key| key.refuses(event)) {
            return self.reject(index, rejection, event.raw.as_bytes());
        }
        if self.context.sender.as_ref().is_some_and(|sender| sender.is_left_out) {
            self.left_out += 1;
            return;
        }
        if let Some(person) = self.encoder.awaits(event) {
            if self.deferred.push(index, person, event.raw) {
                return;
            }
            self.encoder.learn(person, Known::Unreached);
        }
        let (completed, left_out) = (self.context.completed(event), self.encoder.left_out());
        let full = completed.as_ref().unwrap_or(event);
        if let Some(sampler) = &mut self.sampler {
            sampler.sample(full, self.context.rules.accepted_times.now_ms);
        }
        if let Some(verdict) = self.context.rules.judge(full) {
            self.found.add(&verdict, event.source.as_deref());
            if let Some(rejection) = verdict.rejection() {
                return self.reject(index, rejection, event.raw.as_bytes());
            }
            if verdict.schema.mode == Mode::Warn {
                let room = REJECTIONS_SHOWN_MAX.saturating_sub(self.notes.warnings.len());
                self.notes.warnings.extend(
                    verdict
                        .differences
                        .into_iter()
                        .take(room)
                        .map(|difference| SchemaWarning { index, difference }),
                );
            }
        }
        match self.encoder.push_said(index, full, event.timestamp_ms) {
            Ok(()) => {
                if let Some(watched) = &mut self.watched
                    && self.encoder.left_out() == left_out
                {
                    let now_ms = self.context.rules.accepted_times.now_ms;
                    watched.push(match &self.context.sender {
                        Some(sender) => TailEvent::new(&sender.visitor.completed(full), now_ms),
                        None => TailEvent::new(full, now_ms),
                    });
                }
            }
            Err(rejection) => self.reject(index, rejection, event.raw.as_bytes()),
        }
    }

    fn repaired(&mut self, index: u32, detail: &'static str) {
        if self.notes.repaired.len() < REJECTIONS_SHOWN_MAX {
            self.notes.repaired.push(Repaired { index, detail });
        }
    }

    fn reject(&mut self, index: u32, rejection: Rejection, raw: &[u8]) {
        while self.notes.repaired.pop_if(|repaired| repaired.index == index).is_some() {}
        let left =
            REQUEST_LETTER_BYTES_MAX.saturating_sub(self.letter_bytes).max(LETTER_EXCERPT_BYTES);
        let kept = &raw[..raw.len().min(self.context.letter_bytes_max).min(left)];
        self.letter_bytes += kept.len();
        self.letters.push(NewLetter {
            arrived_ms: self.context.rules.accepted_times.now_ms,
            request_id: self.context.request_id.clone(),
            index,
            rejection: rejection.clone(),
            raw: Bytes::copy_from_slice(kept),
            // The parser truncates events that are too large.
            truncated: kept.len() < raw.len() || rejection.code == RejectCode::TooLarge,
            event_id: self.context.ids.id(index),
            schema_version: self.context.schema_version.clone(),
            clock_ahead_ms: self.context.clock_ahead_ms,
            visitor: self.context.visitor().filter(|_| !kept.is_empty()),
        });
        self.refusals.add(Refusal { index, rejection });
    }
}
