//! A client connection. Requests are handled in order, and each is answered before the next is
//! read.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, HeaderValue, Method, Version};
use bytes::{Bytes, BytesMut};
use tallymesh_actors::admission::{Permit, Refused};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::tenant::Tenant;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio_util::sync::CancellationToken;

use super::Shared;
use super::api::{Api, Code, Head, Unanswered};
use super::gaps::Gaps;
use super::messages::{self, Broker, Outcome, PLAIN, Produce};
use super::produce::failed;
use super::wire::{Malformed, Reader};
use crate::Wire;
use crate::caller::authenticator;
use crate::caller::{Caller, Scope};
use crate::limits::{
    BODY_RESERVED_AHEAD_BYTES_MAX, KAFKA_IDLE_MAX, KAFKA_PIECE_BYTES, KAFKA_REFUSED_BYTES_MAX,
    KAFKA_RETRY_TIME_MAX, KAFKA_UNAUTHENTICATED_BYTES_MAX, RETRY_AFTER_MS, WRITE_STALL_MAX,
};

/// Number of bytes to keep from the start of a request that exceeds the limit. They contain the
/// topic and partition for the error response.
const HEAD_BYTES: usize = 4 << 10;
const READ_AHEAD_BYTES: usize = 8 << 10;
const CLOSE_TIME_MAX: Duration = Duration::from_secs(1);

pub struct Connection {
    shared: Arc<Shared>,
    stream: BufReader<Wire>,
    peer: SocketAddr,
    /// The address of this node for the client.
    this_node: Broker,
    /// Holds the key as an `Authorization` header, where `Authenticator` looks for it.
    headers: HeaderMap,
    /// Whether the next frame is a bare SASL token. Clients that use version 0 of the handshake
    /// send it without a request header.
    expects_bare_token: bool,
    gaps: Gaps,
}

/// Why the node closes a connection.
#[derive(Debug, thiserror::Error)]
enum Ended {
    #[error(transparent)]
    Unanswered(#[from] Unanswered),
    #[error("{0}")]
    Refused(String),
    /// The client disconnected or timed out.
    #[error("{0}")]
    Gone(#[from] std::io::Error),
}

impl From<Malformed> for Ended {
    fn from(malformed: Malformed) -> Self {
        Unanswered::from(malformed).into()
    }
}

/// A request, with the memory reserved for it.
struct Frame {
    bytes: Bytes,
    /// The announced length, if the request exceeds the size limit and was therefore not read
    /// completely.
    too_long: Option<usize>,
    _room: Option<Permit>,
}

/// What to do after a request.
enum Next {
    Answer(Vec<u8>),
    /// The client expects no response.
    Nothing,
    /// Sends the response and closes the connection, so that requests already sent cannot overtake
    /// the failed one.
    AnswerAndEnd(Vec<u8>),
}

impl Connection {
    pub fn new(shared: Arc<Shared>, stream: Wire, peer: SocketAddr, this_node: Broker) -> Self {
        let stream = BufReader::with_capacity(READ_AHEAD_BYTES, stream);
        Self {
            shared,
            stream,
            peer,
            this_node,
            headers: HeaderMap::new(),
            expects_bare_token: false,
            gaps: Gaps::default(),
        }
    }

    pub async fn run(mut self, stop: CancellationToken) {
        if let Err(ended) = self.serve(stop).await {
            let (peer, now) = (self.peer, self.shared.app.monotonic());
            match ended {
                Ended::Gone(error) => tracing::debug!(%peer, %error, "a Kafka client disconnected"),
                ended if self.shared.protocol_errors.allows(now) => {
                    tracing::warn!(
                        %peer,
                        error = %ended,
                        "a connection to the port for Kafka clients was closed"
                    )
                }
                ended => {
                    tracing::debug!(
                        %peer,
                        error = %ended,
                        "a connection to the port for Kafka clients was closed"
                    )
                }
            }
        }
    }

    async fn serve(&mut self, stop: CancellationToken) -> Result<(), Ended> {
        loop {
            let frame = tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                frame = self.next_frame() => frame?,
            };
            let Some(frame) = frame else { return Ok(()) };
            let (answer, ends) = match self.handle(&frame).await? {
                Next::Answer(answer) => (answer, false),
                Next::AnswerAndEnd(answer) => (answer, true),
                Next::Nothing => continue,
            };
            let sending = async {
                self.stream.write_all(&answer).await?;
                self.stream.flush().await
            };
            tokio::time::timeout(WRITE_STALL_MAX, sending)
                .await
                .map_err(std::io::Error::from)??;
            if ends {
                self.close_gracefully().await;
                return Ok(());
            }
        }
    }

    /// Closes the connection after the last response. Reads the remaining input first: otherwise
    /// the connection would break before the client reads the response.
    async fn close_gracefully(&mut self) {
        let reading = async {
            self.stream.shutdown().await?;
            tokio::io::copy(
                &mut (&mut self.stream).take(KAFKA_PIECE_BYTES as u64),
                &mut tokio::io::sink(),
            )
            .await
        };
        // Clients that keep their side open are not waited for.
        let _ = tokio::time::timeout(CLOSE_TIME_MAX, reading).await;
    }

    /// Reads the next request. Returns `None` when the client has closed the connection.
    async fn next_frame(&mut self) -> Result<Option<Frame>, Ended> {
        let shared = self.shared.clone();
        let config = &shared.app.config;
        let mut length = [0; 4];
        let idle_max = if self.must_authenticate() {
            config.http.header_timeout.duration()
        } else {
            KAFKA_IDLE_MAX
        };
        match tokio::time::timeout(idle_max, self.stream.read_exact(&mut length))
            .await
            .map_err(std::io::Error::from)?
        {
            Ok(_) => {}
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(None),
            Err(error) => return Err(error.into()),
        }
        if let Some(what) = shared.other_protocol(length) {
            // The client may be gone already.
            let _ = self.stream.write_all(what.answer.as_bytes()).await;
            self.close_gracefully().await;
            return Err(Ended::Refused(what.reason));
        }
        let length = i32::from_be_bytes(length);
        let max = if self.must_authenticate() {
            KAFKA_UNAUTHENTICATED_BYTES_MAX
        } else {
            config.ingest.encoded_bytes_max.as_usize()
        };
        let Some(length) =
            usize::try_from(length).ok().filter(|length| *length <= KAFKA_REFUSED_BYTES_MAX)
        else {
            return Err(Ended::Refused(format!(
                "the client does not speak the Kafka protocol (a request of {length} bytes)"
            )));
        };
        let reading = async {
            if length > max {
                let mut bytes = vec![0; HEAD_BYTES.min(length)];
                self.stream.read_exact(&mut bytes).await?;
                let mut rest = (&mut self.stream).take((length - bytes.len()) as u64);
                tokio::io::copy(&mut rest, &mut tokio::io::sink()).await?;
                return Ok(Frame { bytes: bytes.into(), too_long: Some(length), _room: None });
            }
            self.read_request(length).await
        };
        tokio::time::timeout(config.http.body_timeout.duration(), reading)
            .await
            .map_err(std::io::Error::from)?
            .map(Some)
    }

    /// Reserves memory as the data arrives, and does not trust the length that the client
    /// announces.
    async fn read_request(&mut self, length: usize) -> Result<Frame, Ended> {
        let crowded =
            |refused: Refused| Ended::Refused(format!("no memory for the request: {refused}"));
        let ahead = |bytes: usize| (bytes + BODY_RESERVED_AHEAD_BYTES_MAX).min(length);
        let mut room =
            self.shared.frames.enter(&Tenant::default(), ahead(0)).await.map_err(crowded)?;
        let mut bytes = BytesMut::with_capacity(ahead(0));
        while bytes.len() < length {
            if bytes.len() == room.bytes() {
                room.resize(ahead(bytes.len())).await.map_err(crowded)?;
                bytes.reserve(room.bytes() - bytes.len());
            }
            let left = (room.bytes() - bytes.len()) as u64;
            if (&mut self.stream).take(left).read_buf(&mut bytes).await? == 0 {
                return Err(std::io::Error::from(std::io::ErrorKind::UnexpectedEof).into());
            }
        }
        Ok(Frame { bytes: bytes.freeze(), too_long: None, _room: Some(room) })
    }

    /// Whether the client still has to authenticate.
    fn must_authenticate(&self) -> bool {
        self.headers.is_empty() && self.shared.app.auth.keyring.asks()
    }

    async fn handle(&mut self, frame: &Frame) -> Result<Next, Ended> {
        if std::mem::take(&mut self.expects_bare_token) {
            // This request has no error response, so the connection is closed.
            self.authenticate(&frame.bytes)
                .await
                .map_err(|problem| Ended::Refused(problem.detail))?;
            return Ok(Next::Answer(0_i32.to_be_bytes().to_vec()));
        }
        let mut reader = Reader::new(&frame.bytes);
        let head = Head::read(&mut reader)?;
        if let Some(length) = frame.too_long {
            return self.refuse_too_long(&head, &mut reader, length);
        }
        Ok(Next::Answer(match head.api {
            Api::Versions => head.versions(),
            Api::Metadata => self.metadata(&head, &messages::topics(&mut reader)?).await,
            Api::InitProducerId => {
                self.init_producer(&head, messages::wants_transactions(&mut reader)?).await
            }
            Api::FindCoordinator => messages::coordinator_error(&head, &mut reader)?,
            Api::SaslHandshake => {
                let is_known = reader.string()?.is_some_and(|mechanism| mechanism == PLAIN);
                self.expects_bare_token = is_known && head.version == 0;
                messages::handshake_response(
                    &head,
                    if is_known { Code::None } else { Code::UnsupportedSaslMechanism },
                )
            }
            Api::SaslAuthenticate => {
                let outcome = self.authenticate(reader.bytes()?.unwrap_or_default()).await;
                messages::authenticate_response(
                    &head,
                    outcome.as_ref().copied().map_err(|problem| problem.detail.as_str()),
                )
            }
            Api::Produce => return self.produce(&head, &mut reader, &frame.bytes).await,
            Api::Fetch => {
                return Err(Unanswered::NotServed { key: 1, version: head.version }.into());
            }
        }))
    }

    /// Authenticates the client by its key. Checked for every request, as with HTTP, because keys
    /// expire and have rate limits.
    fn caller(&self) -> Result<Caller, Problem> {
        let caller = self
            .shared
            .app
            .auth
            .authenticate(&self.request_head())
            .and_then(|caller| caller.may(Scope::Ingest).map(|()| caller));
        let caller = caller.map_err(|problem| match problem.code {
            ErrorCode::Unauthorized if self.must_authenticate() => {
                Problem { detail: HOW_TO_AUTHENTICATE.to_owned(), ..problem }
            }
            _ => problem,
        });
        if let Err(problem) = &caller
            && self.shared.failed_logins.allows(self.shared.app.monotonic())
        {
            tracing::warn!(
                peer = %self.peer,
                error = %problem.detail,
                "a Kafka client was refused"
            );
        }
        caller
    }

    fn request_head(&self) -> authenticator::RequestHead<'_> {
        authenticator::RequestHead {
            peer: Some(self.peer.ip()),
            method: &Method::POST,
            uri: &self.shared.uri,
            headers: &self.headers,
            version: Version::HTTP_11,
        }
    }

    /// Like `caller`, but waits and retries while the key is over its rate limit, or may be too new
    /// for this node. Clients would treat those errors as permanent and drop their events.
    async fn caller_with_retry(&mut self) -> Result<Caller, Problem> {
        let until = self.shared.app.monotonic() + KAFKA_RETRY_TIME_MAX;
        loop {
            let mut caller = self.caller();
            let keyring = self.shared.app.auth.keyring.clone();
            if caller.as_ref().is_err_and(|why| keyring.may_be_outdated(why))
                || self.shared.app.auth.may_overlook_key(&self.request_head())
            {
                keyring.catch_up().await;
                caller = self.caller();
            }
            let Err(Problem { code: ErrorCode::RateLimited, retry_after_ms, .. }) = &caller else {
                return caller;
            };
            let pause = Duration::from_millis(retry_after_ms.unwrap_or(RETRY_AFTER_MS));
            if self.shared.app.monotonic() + pause > until {
                return caller;
            }
            tokio::time::sleep(pause).await;
        }
    }

    async fn metadata(&mut self, head: &Head, topics: &[&str]) -> Vec<u8> {
        let is_authenticated = self.caller_with_retry().await.is_ok();
        let code = |topic: &str| match is_authenticated {
            _ if !is_topic(topic) => Code::InvalidTopic,
            false => Code::TopicAuthorizationFailed,
            true => Code::None,
        };
        let topics: Vec<(&str, Code)> = topics.iter().map(|topic| (*topic, code(topic))).collect();
        let others = self
            .shared
            .brokers
            .iter()
            .filter(|broker| is_authenticated && **broker != self.this_node);
        let brokers: Vec<Broker> =
            std::iter::once(&self.this_node).chain(others).cloned().collect();
        let partitions = self.shared.app.config.kafka.partitions;
        messages::metadata_response(
            head,
            &brokers,
            self.shared.app.router.cluster_id(),
            i32::from(partitions),
            &topics,
        )
    }

    /// Assigns an idempotent producer an id that is unique in the cluster.
    async fn init_producer(&mut self, head: &Head, is_transactional: bool) -> Vec<u8> {
        let code = match self.caller_with_retry().await {
            Ok(_) if is_transactional => Code::TransactionalIdAuthorizationFailed,
            Ok(_) => Code::None,
            Err(_) => Code::ClusterAuthorizationFailed,
        };
        let number = self.shared.app.ids.next() as i64 & i64::MAX;
        messages::producer_id_response(head, code, if code == Code::None { number } else { -1 })
    }

    /// Authenticates with a SASL token `\0name\0password`. The key is the password, or the name if
    /// the password is empty.
    async fn authenticate(&mut self, token: &[u8]) -> Result<(), Problem> {
        let mut texts = token.split(|byte| *byte == 0).skip(1);
        let (name, password) = (texts.next().unwrap_or_default(), texts.next().unwrap_or_default());
        let key = if password.is_empty() { name } else { password };
        let value = HeaderValue::from_bytes(&[&b"Bearer "[..], key].concat());
        let mut value = value.map_err(|_| {
            Problem::new(
                ErrorCode::Unauthorized,
                "the password contains characters that are invalid in a key",
            )
        })?;
        value.set_sensitive(true);
        self.headers.insert(AUTHORIZATION, value);
        self.caller_with_retry().await.map(drop).inspect_err(|_| self.headers.clear())
    }

    async fn produce(
        &mut self,
        head: &Head,
        reader: &mut Reader<'_>,
        frame: &Bytes,
    ) -> Result<Next, Ended> {
        let request = Produce::read(reader, head.version)?;
        let started = self.shared.app.monotonic();
        let all = |outcome: Outcome| vec![outcome; request.parts.len()];
        let mut all_read = true;
        let outcomes = match self.caller_with_retry().await {
            Err(problem) => all(failed(&problem)),
            Ok(_) if request.is_transactional => all(Outcome::failed(
                Code::TransactionalIdAuthorizationFailed,
                "transactions are not supported",
            )),
            Ok(_) if !(-1..=1).contains(&request.acks) => {
                all(Outcome::failed(Code::InvalidRequiredAcks, "acks must be -1 (all), 1 or 0"))
            }
            Ok(caller) => {
                let timeout = Duration::from_millis(u64::try_from(request.timeout_ms).unwrap_or(0));
                let produced = self
                    .shared
                    .produce(&caller, frame, &request.parts, timeout, &mut self.gaps)
                    .await;
                all_read = produced.all_read;
                produced.outcomes
            }
        };
        let first_failed = outcomes.iter().find(|outcome| outcome.code != Code::None);
        let (app, now) = (&self.shared.app, self.shared.app.monotonic());
        app.metrics.answered(
            "kafka: produce",
            &Method::POST,
            if first_failed.is_some() { 400 } else { 200 },
            now,
            now.saturating_sub(started),
        );
        if let Some(outcome) = first_failed {
            let why = outcome.message.as_deref().unwrap_or_default();
            tracing::debug!(
                peer = %self.peer,
                client = head.client,
                code = ?outcome.code,
                why,
                "a batch of a Kafka client failed"
            );
        }
        if request.acks == 0 {
            // Closing the connection is the only way to report the error.
            return match first_failed {
                Some(outcome) => Err(Ended::Refused(format!(
                    "a batch with acks=0 failed: {}",
                    outcome.message.as_deref().unwrap_or("")
                ))),
                None => Ok(Next::Nothing),
            };
        }
        // The sequence numbers of unreadable batches are unknown, so the connection is closed to
        // keep later batches from overtaking them.
        let ends = !all_read || self.gaps.are_too_many();
        let answer = messages::produce_response(head, &request.parts, &outcomes);
        Ok(if ends { Next::AnswerAndEnd(answer) } else { Next::Answer(answer) })
    }

    fn refuse_too_long(
        &self,
        head: &Head,
        reader: &mut Reader<'_>,
        length: usize,
    ) -> Result<Next, Ended> {
        let limit = self.shared.app.config.ingest.encoded_bytes_max;
        let why = format!(
            "the request has {length} bytes, and at most {limit} are allowed \
             (ingest.encoded_bytes_max)"
        );
        let part = if head.api == Api::Produce {
            messages::only_part(reader, head.version).ok().flatten()
        } else {
            None
        };
        match part {
            Some(part) => {
                let outcome = Outcome::failed(Code::MessageTooLarge, why);
                Ok(Next::AnswerAndEnd(messages::produce_response(head, &[part], &[outcome])))
            }
            None => Err(Ended::Refused(why)),
        }
    }
}

const HOW_TO_AUTHENTICATE: &str =
    "a key is required: use the SASL mechanism PLAIN, any user name, and the key as password";
/// Kafka's maximum length of a topic name, in bytes.
const TOPIC_BYTES_MAX: usize = 249;

fn is_topic(name: &str) -> bool {
    let is_good = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    (1..=TOPIC_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_good)
}
