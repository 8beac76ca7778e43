//! The fixed limits for events, log entries, queries and answers. A name includes the unit if there
//! is one, such as `BYTES` or `MS`. A limit that only one module needs may be defined there
//! instead.
//!
//! Settings, which an operator can change, are in the configuration of a node. The limits here are
//! part of the format, or protect the process whatever the configuration says.

/// Maximum length of an `event` name, in bytes.
pub const EVENT_NAME_BYTES_MAX: usize = 200;
/// Maximum length of an `event_id`, in bytes.
pub const EVENT_ID_BYTES_MAX: usize = 200;
/// Maximum length of a dimension value (source, device type, country, or a property that a metric
/// uses), in bytes.
pub const DIMENSION_BYTES_MAX: usize = 1_024;
/// Maximum length of a user or session id, in bytes.
pub const IDENTITY_BYTES_MAX: usize = 1_024;
/// Maximum nesting depth of an event's JSON, in levels.
pub const JSON_DEPTH_MAX: usize = 64;
/// Number of bytes that are stored of an event that was rejected as too large.
pub const REJECTED_BYTES_KEPT: usize = 4 * 1_024;
/// Maximum number of dimensions in a metric definition.
pub const DIMENSIONS_MAX: usize = 16;
/// Maximum number of metric definitions in a cluster.
pub const DEFINITIONS_MAX: usize = 256;
/// Maximum length of an encoded metric key, in bytes.
pub const KEY_BYTES_MAX: usize = 64 * 1_024;

/// Maximum number of properties in a schema, and of values in one of its lists.
pub const SCHEMA_ENTRIES_MAX: usize = 500;
/// Maximum nesting depth of lists that a schema checks.
pub const SCHEMA_DEPTH_MAX: usize = 4;
/// Maximum length of a pattern in a schema, in bytes.
pub const SCHEMA_PATTERN_BYTES_MAX: usize = 500;
/// Maximum number of differences that are reported between an event and its schema.
pub const SCHEMA_DIFFERENCES_MAX: usize = 20;
/// Maximum number of major versions that are kept of one schema.
pub const SCHEMA_MAJORS_MAX: usize = 5;
/// Maximum total size of a tenant's schemas, in bytes of JSON. Every node stores them with each
/// change to the cluster's metadata.
pub const SCHEMAS_BYTES_MAX: usize = 1 << 20;

/// Maximum number of shards in a cluster. The number of shards is always a power of two.
pub const SHARDS_MAX: usize = 1_024;
/// Default number of shards. It can be increased later by splitting; each shard has a cost even on
/// a single node.
pub const SHARDS_DEFAULT: u16 = 16;
/// Maximum number of event names that are spread over several shards.
pub const HOT_EVENTS_MAX: usize = 256;
/// Maximum number of batches that are merged into one log entry.
pub const ENTRY_PARTS_MAX: usize = 1_024;
/// Maximum size of a log entry, in bytes. A shard's part of a request is split before it exceeds
/// this.
pub const ENTRY_BYTES_MAX: usize = 32 << 20;
/// Size in bytes at which a shard's part of a request is closed and a new part begins. A part can
/// exceed it by one event.
pub const PART_BYTES_MAX: usize = 8 << 20;

/// Maximum size of the properties that are stored with an event, in bytes. An event with more is
/// stored without its properties.
pub const RAW_PROPERTIES_BYTES_MAX: usize = 1 << 20;
/// Maximum total size of the properties that are stored for one request, in bytes. A large
/// compressed body must still fit into the log.
pub const RAW_REQUEST_BYTES_MAX: usize = 24 << 20;

/// Maximum number of properties in a profile, not counting removed ones.
pub const PROFILE_PROPERTIES_MAX: usize = 64;
/// Maximum length of the name of a profile property, in bytes. Its value has the same limit as a
/// dimension value.
pub const PROFILE_NAME_BYTES_MAX: usize = 200;
/// Maximum size of a profile, in bytes.
pub const PROFILE_BYTES_MAX: usize = 8 << 10;
/// Maximum number of users whose profiles are requested from a shard at once.
pub const PROFILES_ASKED_MAX: usize = 1_000;

/// How much the rows of defined metrics may add to a request, in bytes. Beyond it, new keys are
/// counted as `__other__`. Many definitions with long texts can reach this limit, and the request
/// must not fail because of them.
pub const DERIVED_BYTES_MAX: usize = 32 << 20;

/// Maximum number of distinct users or sessions that a window stores exactly. Above it, the window
/// uses a HyperLogLog sketch.
pub const WINDOW_EXACT_ENTRIES_MAX: usize = 1_024;
/// Maximum number of distinct users or sessions that one cell of an answer stores exactly.
pub const ANSWER_EXACT_ENTRIES_MAX: usize = 16_384;
/// log2 of the number of registers in a HyperLogLog sketch: 4 KiB as HLL4.
pub const HLL_LG_K: u8 = 13;

/// Number of rows in an answer if the query has no `limit`.
pub const ROWS_DEFAULT: usize = 1_000;
/// Maximum number of rows in an answer.
pub const ROWS_MAX: usize = 100_000;
/// Maximum number of steps per group in an answer.
pub const POINTS_PER_GROUP_MAX: usize = 100_000;
/// Maximum number of cells (group x step) that are computed for one answer, before ordering and
/// `limit`.
pub const ANSWER_CELLS_MAX: usize = 2_000_000;
/// Maximum number of cells per shard in a query that reads raw events, whose groups have no
/// cardinality budget.
pub const EVENTS_CELLS_MAX: usize = 200_000;
/// Maximum number of groups per shard in a query that reads raw events. Further groups are counted
/// as `__other__`.
pub const EVENTS_GROUPS_MAX: usize = 50_000;
/// Maximum size of the texts of a shard's groups in a query about people, in bytes.
pub const JOURNEY_GROUPS_BYTES_MAX: usize = 4 << 20;
/// Number of groups beyond [`EVENTS_GROUPS_MAX`] that are kept because they have the most events,
/// and of those with the greatest values.
pub const EVENTS_LARGE_GROUPS_MAX: usize = 5_000;
/// Maximum number of groups that a query with `top` returns separately.
pub const GROUPS_APART_MAX: usize = 1_000;
/// Maximum number of `group_by` dimensions in a query.
pub const GROUP_BY_MAX: usize = 8;
/// Maximum number of filters in a query.
pub const FILTERS_MAX: usize = 32;
/// Maximum number of aggregates in a query.
pub const AGGREGATES_MAX: usize = 16;
/// Maximum number of values in a filter.
pub const FILTER_VALUES_MAX: usize = 1_000;
/// Maximum size of the patterns of one filter, in bytes.
pub const PATTERN_BYTES_MAX: usize = 1_000;
/// Maximum length of a formula, in bytes.
pub const FORMULA_BYTES_MAX: usize = 1_000;
/// Maximum number of distinct operands in a formula.
pub const FORMULA_OPERANDS_MAX: usize = 8;
/// Maximum number of steps in a moving average.
pub const RUNNING_STEPS_MAX: u64 = 400;
/// Maximum number of cells (group x step) in a running total or moving average, which has a cell
/// for every step of every group.
pub const RUNNING_CELLS_MAX: usize = 200_000;
/// Number of steps that `step=auto` tries not to exceed.
pub const AUTO_POINTS_MAX: usize = 300;
/// Maximum `timeout_ms` of a query.
pub const QUERY_TIMEOUT_MS_MAX: u64 = 300_000;
/// Default time that a client is asked to wait before it retries a refused request, in
/// milliseconds.
pub const RETRY_AFTER_MS: u64 = 1_000;
/// The same if a file was archived. Even the fastest restore takes minutes.
pub const ARCHIVED_RETRY_AFTER_MS: u64 = 300_000;
/// Maximum number of queries in one `POST /v1/query`.
pub const QUERIES_MAX: usize = 32;
/// Maximum number of events in the answer of one shard. It is also the largest count that an answer
/// prints exactly. The sum over [`SHARDS_MAX`] shards fits into 64 bits.
pub const ANSWER_EVENTS_MAX: u64 = 1 << 53;
/// Maximum encoded size of a query sent between nodes, in bytes. Most of a query is its slices, a
/// few for each step.
pub const WIRE_QUERY_BYTES_MAX: usize = 16 << 20;
/// Maximum encoded size of the answers of several shards in one message between nodes, in bytes.
pub const WIRE_ANSWERS_BYTES_MAX: usize = ENTRY_BYTES_MAX;
/// Encoded size of a cell with only an event count, in bytes.
pub const WIRE_CELL_BYTES: usize = 12;

const _: () = {
    assert!(
        SHARDS_DEFAULT.is_power_of_two()
            && SHARDS_MAX.is_power_of_two()
            && SHARDS_DEFAULT as usize <= SHARDS_MAX
    );
    assert!(WINDOW_EXACT_ENTRIES_MAX <= ANSWER_EXACT_ENTRIES_MAX);
    assert!(ROWS_DEFAULT <= ROWS_MAX);
    assert!(AUTO_POINTS_MAX <= POINTS_PER_GROUP_MAX);
    assert!(POINTS_PER_GROUP_MAX <= ANSWER_CELLS_MAX);
    assert!(ANSWER_EVENTS_MAX.checked_mul(SHARDS_MAX as u64).is_some());
    assert!(ANSWER_CELLS_MAX * WIRE_CELL_BYTES < WIRE_ANSWERS_BYTES_MAX);
    assert!(PROFILE_NAME_BYTES_MAX <= u8::MAX as usize);
    assert!(PROFILES_ASKED_MAX * (PROFILE_BYTES_MAX + 16) < ENTRY_BYTES_MAX);
    assert!(EVENT_NAME_BYTES_MAX + 3 * DIMENSION_BYTES_MAX < KEY_BYTES_MAX);
    assert!(EVENT_NAME_BYTES_MAX + DIMENSIONS_MAX * DIMENSION_BYTES_MAX < KEY_BYTES_MAX);
    assert!(
        PART_BYTES_MAX
            + RAW_PROPERTIES_BYTES_MAX
            + (2 + DEFINITIONS_MAX)
                * (EVENT_NAME_BYTES_MAX + (DIMENSIONS_MAX + 1) * DIMENSION_BYTES_MAX)
            < ENTRY_BYTES_MAX / 2
    );
};
