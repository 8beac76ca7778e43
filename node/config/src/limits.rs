//! Limits of the process that cannot be configured. Each constant's name includes its unit.

use std::time::Duration;

pub use tallymesh_protocol::limits::RETRY_AFTER_MS;

/// Maximum number of rejected events that a response explains individually; any others are only
/// counted.
pub const REJECTIONS_SHOWN_MAX: usize = 1_000;
/// Bytes of rejected events that one request may add to the dead-letter store in full. Of each
/// further event, only an excerpt is kept.
pub const REQUEST_LETTER_BYTES_MAX: usize = 8 << 20;
/// Length of that excerpt, in bytes.
pub const LETTER_EXCERPT_BYTES: usize = 256;
/// Maximum wait for the dead-letter store before the request is answered without it.
pub const LETTER_WAIT: Duration = Duration::from_secs(5);
/// Number of dead letters that are retried together.
pub const RETRY_PAGE: usize = 256;
/// Maximum number of ids in one retry request.
pub const RETRY_IDS_MAX: usize = 10_000;

/// Memory reserved for a request body before any of it has arrived, and the smallest step by which
/// that grows, in bytes. This is all that a client can occupy by merely announcing a body.
pub const BODY_RESERVED_FIRST_BYTES: usize = 16 << 10;
/// Maximum memory reserved beyond the bytes that have arrived, in bytes.
pub const BODY_RESERVED_AHEAD_BYTES_MAX: usize = 256 << 10;
/// Time over which the speed of a body is measured.
pub const BODY_RATE_WINDOW: Duration = Duration::from_secs(5);
/// The shorter measuring window that applies while other requests are waiting for memory.
pub const BODY_RATE_WINDOW_BUSY: Duration = Duration::from_secs(1);
/// Chunks of a body that are smaller than this many bytes are joined: each chunk has an overhead,
/// which a body sent byte by byte would multiply.
pub const PIECE_BYTES_MIN: usize = 4 << 10;
/// Compressed bodies up to this size are decompressed on the thread that received them; larger ones
/// on the blocking pool, because their decompressed size is not known in advance. In bytes.
pub const INLINE_COMPRESSED_BYTES_MAX: usize = 1 << 10;
/// Bodies up to this size on the wire, in bytes, are kept until their request is answered, so that
/// their batches can be re-encoded if metrics are redefined meanwhile. A larger body is decoded as
/// it arrives and freed chunk by chunk, since it would otherwise hold on to its connection's
/// buffer. If such a body needs re-encoding, its sender is asked to retry.
pub const BODY_KEPT_BYTES_MAX: usize = 64 << 10;
/// Maximum size, in bytes, of the events of one request that may wait for their users' profiles;
/// further events are counted without a profile.
pub const WAITING_EVENTS_BYTES_MAX: usize = 16 << 20;
/// Bodies of events up to this many bytes are decoded on the thread that received them; larger ones
/// on the blocking pool.
pub const INLINE_EVENTS_BYTES_MAX: usize = 64 << 10;
/// Maximum decompressed size of a body with user profiles, in bytes.
pub const PROFILES_BODY_BYTES_MAX: usize = 16 << 20;
/// Maximum length of an `Idempotency-Key`, in bytes.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;

/// Maximum body size of requests other than ingest, in bytes.
pub const SMALL_BODY_BYTES_MAX: usize = 1 << 20;
/// Maximum length of a request id that is accepted from a client, in bytes.
pub const REQUEST_ID_BYTES_MAX: usize = 128;
/// Read buffer of one HTTP/1 connection, in bytes. It also limits the head of a request and one
/// chunk of a body.
pub const CONNECTION_BUFFER_BYTES_MAX: usize = 256 << 10;
/// Maximum number of concurrent streams on one HTTP/2 connection.
pub const HTTP2_STREAMS_MAX: u32 = 128;
/// How often an HTTP/2 connection is pinged, and how long the answer may take.
pub const HTTP2_PING_INTERVAL: Duration = Duration::from_secs(20);
pub const HTTP2_PING_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for which a client may stop reading a response before its connection is closed.
pub const WRITE_STALL_MAX: Duration = Duration::from_secs(30);
/// Pause after the operating system refused another connection.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Maximum number of topics in one request of a Kafka client, and of partitions across those
/// topics.
pub const KAFKA_LIST_MAX: usize = 1_000;
/// Maximum request size for a Kafka client that has not authenticated yet, in bytes.
pub const KAFKA_UNAUTHENTICATED_BYTES_MAX: usize = 64 << 10;
/// A request that exceeds the size limit but not this many bytes is read to its end and refused.
/// For a larger one, the connection is closed.
pub const KAFKA_REFUSED_BYTES_MAX: usize = 128 << 20;
/// Size of the chunks in which a Kafka batch is ingested, in bytes. The next constant is the number
/// of partitions that are ingested concurrently.
pub const KAFKA_PIECE_BYTES: usize = 1 << 20;
pub const KAFKA_PARTS_AT_ONCE: usize = 8;
/// A Kafka connection is closed after being idle for this long. Clients close their own idle
/// connections after nine minutes.
pub const KAFKA_IDLE_MAX: Duration = Duration::from_secs(600);
/// How long the node retries a batch itself before it asks the producer to retry. A producer waits
/// 30 s for an answer.
pub const KAFKA_RETRY_TIME_MAX: Duration = Duration::from_secs(8);
/// Maximum number of failed batches with sequence numbers that each connection remembers until the
/// producer retries them.
pub const KAFKA_GAPS_MAX: usize = 1_000;
/// Minimum time between two log lines about errors of Kafka clients.
pub const KAFKA_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of PostgreSQL connections. Each client program keeps a pool of a few.
pub const POSTGRES_CONNECTIONS_MAX: usize = 200;

/// File descriptors reserved for the data directory rather than for connections: log segments,
/// blocks, snapshots being read.
pub const FILES_RESERVED: u64 = 1_024;
/// Maximum number of client addresses that are tracked separately; further ones share one set of
/// limits.
pub const CLIENTS_TRACKED_MAX: usize = 65_536;
/// Maximum number of proxy hops that are read from the headers of one request.
pub const FORWARDED_HOPS_MAX: usize = 32;
/// The burst that a client's rate limit allows, as a number of seconds' worth of that rate.
pub const RATE_BURST_S: f64 = 2.0;
/// The burst that a tenant's event rate allows, in seconds of that rate. It is longer than a
/// client's, because events from browsers and batch jobs come in waves.
pub const TENANT_BURST_S: f64 = 10.0;
/// Wrong keys that an address may try per second before it is refused for a while.
pub const WRONG_KEYS_PER_S: u64 = 5;

/// Minimum interval between requests from which sample events are taken, in milliseconds, and the
/// maximum number of event names sampled from one request.
pub const SAMPLE_EVERY_MS: i64 = 50;
pub const SAMPLED_NAMES_OF_REQUEST_MAX: usize = 16;
/// Maximum size of an event that is kept as a sample, in bytes.
pub const SAMPLE_BYTES_MAX: usize = 4 << 10;
/// Maximum number of samples per event name, and of event names with samples.
pub const SAMPLES_OF_NAME_MAX: usize = 100;
pub const SAMPLED_NAMES_MAX: usize = 1_000;

/// Maximum number of user agents whose parsed result is cached.
pub const USER_AGENTS_CACHED_MAX: usize = 4_096;
/// How much of a user agent is parsed, in bytes.
pub const USER_AGENT_BYTES_MAX: usize = 512;

/// A client's clock counts as correct if it differs by less than this, in milliseconds. Part of the
/// difference is the time that a request takes to arrive.
pub const CLIENT_CLOCK_TOLERANCE_MS: u64 = 60_000;

/// Maximum number of queries that one stream or WebSocket can subscribe to.
pub const LIVE_QUERIES_MAX: usize = 64;
/// Maximum size of a message from a WebSocket client, in bytes. The next constant is the maximum
/// length of the id that the client gives a query.
pub const LIVE_SOCKET_MESSAGE_BYTES_MAX: usize = 64 << 10;
pub const LIVE_ID_BYTES_MAX: usize = 128;
/// Maximum number of rows in one live answer. All of them are kept, compared at each evaluation and
/// sent again when they change.
pub const LIVE_ROWS_MAX: usize = 20_000;
/// Live answers up to this many rows are compared on the thread that received them; larger ones on
/// the blocking pool.
pub const LIVE_INLINE_ROWS_MAX: usize = 500;
/// Maximum number of removed rows that a live answer remembers, for clients that reconnect.
pub const LIVE_REMOVED_MAX: usize = 4_096;
/// Maximum number of encoded deltas of one live answer that subscribers share. Most subscribers
/// have the previous version, and a few are slower.
pub const LIVE_DELTAS_SHARED_MAX: usize = 4;
/// Maximum number of live queries that are evaluated at the same time. It is below the limit for
/// all queries, so that `/v1/query` is not blocked.
pub const LIVE_EVALUATIONS_MAX: usize = 4;
/// How long a live query is kept up to date after its last subscriber left, for clients that
/// reconnect.
pub const LIVE_TOPIC_GRACE: Duration = Duration::from_secs(30);
/// Time between two evaluations of a query, per subscriber. With this spacing, a thousand
/// subscribers cost less than twice as much as one.
pub const LIVE_SPACING_PER_WATCHER: Duration = Duration::from_micros(700);
/// Upper limit of the total spacing from subscribers, so that changes are shown within a second.
pub const LIVE_SPACING_MAX: Duration = Duration::from_millis(700);
/// Pause after an evaluation, as a multiple of its duration. A page that is left open thus keeps a
/// thread busy for at most a twentieth of the time, even if its query reads raw events.
pub const LIVE_PAUSE_FACTOR: u32 = 19;
/// Pause after an evaluation that failed for a temporary reason.
pub const LIVE_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long browsers wait before they reconnect, in milliseconds, and the jitter added to that, so
/// that they do not all reconnect at once.
pub const LIVE_RECONNECT_MS: u64 = 1_000;
pub const LIVE_RECONNECT_SPREAD_MS: u64 = 2_000;
/// Answers up to this many bytes are copied for each subscriber; larger ones are shared.
pub const LIVE_COPIED_BYTES_MAX: usize = 8 << 10;

/// Maximum number of groups in one alert rule.
pub const ALERT_GROUPS_MAX: usize = 1_000;
/// Maximum number of groups in a rule with `unusual`, which reads seven weeks of data for each
/// group.
pub const ALERT_UNUSUAL_GROUPS_MAX: usize = 100;
/// Maximum number of minute windows that are merged to evaluate one rule. Counts need no merging:
/// they are subtracted.
pub const ALERT_MERGES_MAX: usize = 5_000_000;
/// How many alert rules a node evaluates at the same time, and how many results it proposes
/// together.
pub const ALERT_RULES_AT_ONCE: usize = 4;
pub const ALERT_RULES_PROPOSED: usize = 100;
/// Timeout for evaluating an alert rule, or for a trial over past months.
pub const ALERT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum numbers of incidents, chart points and groups in the result of a trial.
pub const ALERT_TRIAL_INCIDENTS_MAX: usize = 500;
pub const ALERT_TRIAL_STEPS: usize = 300;
pub const ALERT_TRIAL_GROUPS_MAX: usize = 10;
/// Timeout for delivering a message to a channel, and the maximum number of response bytes that are
/// read.
pub const CHANNEL_TIMEOUT: Duration = Duration::from_secs(10);
pub const CHANNEL_ANSWER_BYTES_MAX: usize = 512;
/// Pause before the first retry of a message, which doubles up to `CHANNEL_PAUSE_MAX`; and the age
/// at which a message is abandoned, in milliseconds.
pub const CHANNEL_PAUSE: Duration = Duration::from_secs(1);
pub const CHANNEL_PAUSE_MAX: Duration = Duration::from_secs(300);
pub const CHANNEL_GIVE_UP_AFTER_MS: i64 = 6 * 60 * 60 * 1_000;
/// No message is abandoned before attempts have failed for this long. After an outage all messages
/// are old, and the network may not be back yet.
pub const CHANNEL_TRY_TIME_MIN: Duration = Duration::from_secs(15 * 60);

/// Dead letters on one page: the default, and the maximum.
pub const DEAD_LETTERS_PAGE_DEFAULT: usize = 100;
pub const DEAD_LETTERS_PAGE_MAX: usize = 1_000;

/// `Retry-After` while the disk is nearly full, in milliseconds. It is long, because freeing disk
/// space takes time.
pub const RETRY_AFTER_DISK_MS: u64 = 10_000;

const _: () = {
    // The tolerance must not exceed the clock skew that the spreading of hot events allows for.
    assert!(CLIENT_CLOCK_TOLERANCE_MS as i64 <= tallymesh_protocol::hot::CLIENT_AHEAD_MS);
    assert!(LETTER_EXCERPT_BYTES < PIECE_BYTES_MIN);
    assert!(PIECE_BYTES_MIN < CONNECTION_BUFFER_BYTES_MAX);
    assert!(BODY_KEPT_BYTES_MAX < CONNECTION_BUFFER_BYTES_MAX);
    assert!(BODY_RESERVED_FIRST_BYTES <= BODY_RESERVED_AHEAD_BYTES_MAX);
    assert!(KAFKA_UNAUTHENTICATED_BYTES_MAX <= KAFKA_PIECE_BYTES);
    assert!(DEAD_LETTERS_PAGE_DEFAULT <= DEAD_LETTERS_PAGE_MAX);
};
