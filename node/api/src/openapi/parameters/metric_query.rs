//! Describes the parameters of metric queries, many of which other operations take, too.

use serde_json::{Value, json};
use tallymesh_protocol::limits::{
    AGGREGATES_MAX, FILTERS_MAX, FORMULA_BYTES_MAX, GROUP_BY_MAX, GROUPS_APART_MAX,
    QUERY_TIMEOUT_MS_MAX, ROWS_DEFAULT, ROWS_MAX,
};
use tallymesh_protocol::query::token::TOKEN_CHARS_MAX;

/// Pattern for aggregates without arguments.
pub const AGGREGATE_PATTERN: &str = r"^(count|events|sum|min|max|avg|last|users|sessions|people|p([0-9]|[1-9][0-9]|100)(\.[0-9]{1,6})?)$";
/// Pattern for aggregates with an optional field, such as `sum(properties.amount)`.
const AGGREGATE_OF_FIELD_PATTERN: &str = r"^(count|events|sessions|people|(sum|min|max|avg|last|users|p([0-9]|[1-9][0-9]|100)(\.[0-9]{1,6})?)(\([A-Za-z0-9_.]{1,100}\))?|unique\([A-Za-z0-9_.]{1,100}\))$";
/// Pattern for `range`: `15m`, `24h`, `7d`, or a calendar period.
pub const RANGE_PATTERN: &str = "^([0-9]{1,7}[smhdw]|today|yesterday|(this|last)_(week|month|quarter|year)|last_[0-9]{1,\
     3}_full_(day|week|month|quarter|year)s)$";

/// Pattern for `compare`.
const COMPARE_PATTERN: &str =
    "^(previous|day|week|month|year|[0-9]{1,4}(d|w|mo)|[0-9]{4}-[0-9]{2}-[0-9]{2}.*|[0-9]{9,})$";

/// Description and schema of a parameter of a metric query.
pub fn described(name: &str) -> (&'static str, Value) {
    match name {
        "metric" => (
            "Name of an event or a defined metric, or `*` for all events. Required, unless there \
             is a `formula`.",
            json!({"type": "string", "minLength": 1, "examples": ["page_view"]}),
        ),
        "agg" => (
            "The aggregates to compute. `count`: the sum of the event weights, which equals the \
             number of events unless they have a `weight`. `events`: the number of stored events. \
             `sum`, `avg`, `min`, `max`, `last` and percentiles such as `p95` or `p99.9`: computed \
             from the `value` field, or from another field, as in `sum(properties.amount)`, which \
             is still named `sum` in the result. These are null if no event has a value. `sum`, \
             `avg` and percentiles are weighted. Percentiles interpolate linearly between the \
             closest ranks, each accurate to within 1%. `users` and `sessions`: the number of \
             distinct ids. `people`: the number of distinct people, including anonymous ones; a \
             person who gets a `user_id` later still counts once. `people` cannot be combined with \
             other aggregates. `unique(properties.account)`: the number of distinct values.",
            json!({"type": "array", "items": {"type": "string", "pattern": AGGREGATE_OF_FIELD_PATTERN}, "minItems": 1, "maxItems": AGGREGATES_MAX,
                   "default": ["count"], "examples": [["count", "users"]]}),
        ),
        "formula" => (
            "A formula to use instead of `metric` and `agg`, such as \
             `signup_completed / signup_started`. It is computed for each step and group. A metric \
             name evaluates to its event count. Use `users(m)` or `sum(m, properties.amount)` for \
             other aggregates, and `m{country:DE}` to filter events. Formulas support `+ - * /`, \
             numbers and parentheses. Quote names that contain characters other than letters, \
             digits, `_` and `.`. Rows also contain the values that the formula uses. The result \
             is null if a divisor is 0 or a value is unknown.",
            json!({
                "type": "string",
                "minLength": 1,
                "maxLength": FORMULA_BYTES_MAX,
                "examples": ["signup_completed / signup_started"]
            }),
        ),
        "name" => (
            "Name of the `formula` value in each row.",
            json!({"type": "string", "default": "value", "examples": ["conversion"]}),
        ),
        "unit" => (
            "Unit of the `formula` value, shown in table headings. `%` multiplies the value by \
             100.",
            json!({"type": "string", "examples": ["%"]}),
        ),
        "running" => (
            "`total`: a running total, in which each row includes all earlier steps in the range \
             and returning users count once. A number n: a moving average over n steps, ending \
             with the row's own step. Both require `step`. With a formula, they apply to the \
             metrics that it uses.",
            json!({
                "type": "string", "pattern": "^(total|[0-9]{1,3})$", "examples": ["total", "7"]
            }),
        ),
        "range" => (
            "A time range that ends now and includes the current minute, given as a whole number \
             of `s`, `m`, `h`, `d` or `w`. Alternatively, a calendar period in the time zone `tz`: \
             `today`, `yesterday`, `this_week`, `last_month`, `this_quarter`, `last_year`, or \
             `last_7_full_days`, which excludes the current day. Use either `range` or `from`.",
            json!({"type": "string", "pattern": RANGE_PATTERN, "examples": ["24h"]}),
        ),
        "from" => (
            "Start of the time range: RFC 3339, epoch milliseconds or seconds, or a date in the \
             time zone `tz`.",
            json!({"type": "string", "examples": ["2026-01-01T00:00:00Z"]}),
        ),
        "to" => (
            "End of the time range, exclusive, in the same format as `from`. Defaults to now.",
            json!({"type": "string", "examples": ["2026-01-02"]}),
        ),
        "step" => (
            "Size of each time step, aligned to the time zone `tz`. `none`: one value for the \
             whole range. `auto`: a size that gives at most a few hundred steps. `1w`: weeks that \
             begin on `week_start`. `1mo`: calendar months. Distinct users are counted separately \
             for each step.",
            json!({
                "type": "string",
                "enum": ["none", "auto", "1m", "5m", "15m", "1h", "1d", "1w", "1mo"],
                "default": "none"
            }),
        ),
        "group_by" => (
            "Dimensions to group by, including `event` and any event property. If no metric has \
             the dimension, the query reads raw events, which works only within their retention \
             period (`retention.raw`). Escape a comma in a name as `\\,`.",
            json!({
                "type": "array",
                "items": {"type": "string", "minLength": 1},
                "maxItems": GROUP_BY_MAX,
                "examples": [["country_code"]]
            }),
        ),
        "top" => (
            "Number of groups to return, ranked by the first aggregate over the whole range. Each \
             group is returned with all of its steps. The remaining groups are combined into one \
             named `Other` (or another name if a real group has that one), and its rows are marked \
             with `rest`.",
            json!({"type": "integer", "minimum": 1, "maximum": GROUPS_APART_MAX, "examples": [5]}),
        ),
        "filter" => (
            "Includes only matching events. `dimension:value` matches one value, `dimension:a|b` \
             any of several values, `!dimension:value` all other values, `dimension:` events \
             without the dimension, and `dimension:\"\"` the empty string. `path*=price` matches a \
             substring, `path^=/docs` a prefix, `path$=.html` a suffix, and `path~=^/blog/[0-9]+$` \
             a regular expression. Put `(?i)` before the values to ignore case: \
             `path*=(?i)price|cost`. The dimensions are the same as for `group_by`. Escape special \
             characters as `\\|`, `\\:`, `\\,` and `\\\"`. Repeatable; all filters must match.",
            json!({
                "type": "array",
                "items": {"type": "string"},
                "maxItems": FILTERS_MAX,
                "examples": [["device_type:mobile"]]
            }),
        ),
        "order" => (
            "Sort order of the rows. A `-` prefix sorts in descending order. `value` refers to the \
             first aggregate. Ties are sorted by time, then by group.",
            json!({
                "type": "string", "enum": ["time", "-time", "value", "-value"], "default": "time"
            }),
        ),
        "limit" => (
            "Maximum number of rows. If there are more, the response includes a `cursor`. With \
             tabular formats (`format`) or `top`, all rows are returned by default. So are those \
             of a `formula` and with `exact`, which have no pages and are truncated at `limit`.",
            json!({"type": "integer", "minimum": 1, "maximum": ROWS_MAX, "default": ROWS_DEFAULT}),
        ),
        "cursor" => (
            "The `cursor` from the previous response, to fetch the next page. All other parameters \
             must be the same.",
            json!({"type": "string"}),
        ),
        "tz" => (
            "IANA time zone for dates, calendar periods and steps.",
            json!({"type": "string", "default": "UTC", "examples": ["Europe/Berlin"]}),
        ),
        "week_start" => (
            "First day of the week, for `step=1w` and ranges such as `this_week`.",
            json!({
                "type": "string",
                "enum": [
                    "monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"
                ],
                "default": "monday"
            }),
        ),
        "compare" => (
            "Adds values from an earlier period to each row, using the calendar in `tz`. \
             `previous`: the period immediately before the range. `day`, `week`, `month`, `year`, \
             or a duration such as `28d`, `4w` or `3mo`: the range shifted back by that amount. A \
             date or time: the start of the earlier range. A period still in progress is compared \
             with the same portion of the earlier period.",
            json!({
                "type": "string",
                "pattern": COMPARE_PATTERN,
                "examples": ["previous", "year", "2025-11-28"]
            }),
        ),
        "partial" => (
            "What to do if a shard does not respond. `fail`: return an error. `allow`: return a \
             partial result from the other shards, with `complete: false` in the receipt. \
             Without this parameter, a missing shard is an error, but a metric query in JSON \
             reports archived files as gaps (`receipt.archived`). `fail` makes those an error, \
             too, as they are by default in the other formats.",
            json!({"type": "string", "enum": ["fail", "allow"]}),
        ),
        "token" => (
            "The `token` from a write response. The result is guaranteed to include that write; \
             otherwise, the query fails with `write_not_visible`.",
            json!({"type": "string", "maxLength": TOKEN_CHARS_MAX}),
        ),
        "cache" => (
            "Whether the result may be served from the cache. `cache_age_ms` in the receipt gives \
             its age.",
            json!({"type": "string", "enum": ["off", "on"], "default": "off"}),
        ),
        "exact" => (
            "Set to `1` to count distinct `users` exactly instead of estimating large counts. This \
             reads raw events, so it works only within their retention period (`retention.raw`). \
             The result is not paginated: it is truncated at `limit`. Above about a million users \
             in a row it is an estimate after all, and `receipt.error` says so.",
            json!({"type": "string", "enum": ["0", "1"], "default": "0"}),
        ),
        "as_of" => (
            "Returns the result as of an earlier time, excluding events that arrived later. Uses \
             the same format as `from`, and a `range` ends at this time. This reads raw events, so \
             it works only within their retention period (`retention.raw`). If some have expired, \
             or may have been deleted, or counted by another definition of the metric, \
             the receipt has `complete: false`.",
            json!({"type": "string", "examples": ["2026-01-02T09:00:00Z"]}),
        ),
        "fill" => (
            "How to fill steps that have no events. `none`: omit them. `zero`: return rows with \
             counts and sums of 0. `null`: return rows with null values.",
            json!({"type": "string", "enum": ["none", "zero", "null"], "default": "none"}),
        ),
        "timeout_ms" => (
            "Maximum duration of the query, in milliseconds. The default is set by the node.",
            json!({"type": "integer", "minimum": 1, "maximum": QUERY_TIMEOUT_MS_MAX}),
        ),
        "format" => (
            "Response format: `json`; `csv` (RFC 4180); `sheet`, which is CSV for spreadsheets, \
             with a byte order mark and local times; or `arrow`, an Arrow IPC stream. For formats \
             other than JSON, the receipt and cursor are returned in headers. Arrow also includes \
             them in the schema metadata.",
            json!({"type": "string", "enum": ["json", "csv", "sheet", "arrow"], "default": "json"}),
        ),
        _ => ("", json!({})),
    }
}
