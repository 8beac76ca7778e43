//! Limits of PromQL queries. Each constant's name includes its unit.

/// Maximum length of an expression, in bytes and in tokens outside of strings. The token limit
/// bounds the depth of the syntax tree; the byte limit leaves room for long lists from Grafana
/// variables.
pub const PROMQL_BYTES_MAX: usize = 64 << 10;
pub const PROMQL_TOKENS_MAX: usize = 1_000;
/// Maximum nesting depth of operations, not counting parentheses and signs. Each level needs stack
/// space.
pub const PROMQL_DEPTH_MAX: usize = 150;
/// Maximum number of regular expressions, not counting plain alternatives. Compiling them takes
/// time.
pub const PROMQL_REGEXES_MAX: usize = 8;
/// Maximum number of selectors in an expression. Each is a query to all shards.
pub const PROMQL_SELECTORS_MAX: usize = 16;
/// Maximum number of points per series, the same as in Prometheus.
pub const PROMQL_POINTS_MAX: usize = 11_000;
/// Maximum number of points per series in subqueries and ranges: about the number of minutes in a
/// month.
pub const PROMQL_INNER_POINTS_MAX: usize = 45_000;
/// Maximum number of series per selector.
pub const PROMQL_SERIES_MAX: usize = 50_000;
/// Maximum number of values (series x points) across all selectors of an expression. Each takes 16
/// bytes.
pub const PROMQL_SAMPLES_MAX: usize = 5_000_000;
/// Maximum number of cells that are merged for overlapping ranges of a selector. Counts need no
/// merging, because they can be subtracted.
pub const PROMQL_MERGES_MAX: usize = 5_000_000;
/// Maximum number of samples that subqueries read in total. Overlapping ranges read them again.
pub const PROMQL_SUBQUERY_SAMPLES_MAX: usize = 50_000_000;
/// Maximum number of calls of `label_replace` and `label_join` in an expression. Each may make all
/// labels longer, so they have their own limits.
pub const PROMQL_RELABELS_MAX: usize = 32;
/// Maximum length of a `label_replace` replacement, in bytes. The next constant limits the size of
/// a compiled regular expression.
pub const PROMQL_TEMPLATE_BYTES_MAX: usize = 1 << 10;
pub const PROMQL_REGEX_BYTES_MAX: usize = 1 << 20;
/// Maximum length of a created label value, in bytes. The next constant limits all labels that an
/// expression creates.
pub const PROMQL_LABEL_BYTES_MAX: usize = 8 << 10;
pub const PROMQL_LABELS_BYTES_MAX: usize = 64 << 20;
/// Maximum range, offset or step, in milliseconds: ten years.
pub const PROMQL_RANGE_MS_MAX: i64 = 3_653 * 24 * 60 * 60 * 1_000;
/// Lookback time of a selector without a range in an instant query, in milliseconds. The same as in
/// Prometheus.
pub const PROMQL_LOOKBACK_MS: i64 = 5 * 60 * 1_000;
/// How long a series exists after its last event, in whole days before the range. It has the value
/// 0 in this time, so alerts can detect missing events.
pub const PROMQL_PRESENCE_DAYS: i64 = 7;
/// Default time range of series and label lookups, in milliseconds.
pub const PROMQL_LOOKUP_MS: i64 = 24 * 60 * 60 * 1_000;
/// Maximum number of selectors per lookup, and of the shard queries that they may need.
pub const PROMQL_LOOKUPS_MAX: usize = 16;
pub const PROMQL_LOOKUP_QUERIES_MAX: usize = 1_024;
/// Maximum number of concurrent queries of a lookup. Each counts towards the limit of running
/// queries.
pub const PROMQL_LOOKUPS_AT_ONCE: usize = 4;
/// Maximum number of series per query of a lookup.
pub const PROMQL_LOOKUP_SERIES_MAX: usize = 100_000;

const _: () = {
    assert!(PROMQL_SERIES_MAX <= PROMQL_SAMPLES_MAX);
    assert!(PROMQL_POINTS_MAX <= PROMQL_INNER_POINTS_MAX);
    assert!(PROMQL_INNER_POINTS_MAX * 2 <= tallymesh_protocol::limits::POINTS_PER_GROUP_MAX);
};
