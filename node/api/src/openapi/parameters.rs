//! Parameters in query strings and headers. Each is described once, and operations list those that
//! they take.

mod journeys;

use serde_json::{Value, json};
use tallymesh_promql::limits::PROMQL_LOOKUPS_MAX;
use tallymesh_protocol::limits::{
    AGGREGATES_MAX, DIMENSION_BYTES_MAX, FILTERS_MAX, FORMULA_BYTES_MAX, GROUP_BY_MAX,
    GROUPS_APART_MAX, QUERY_TIMEOUT_MS_MAX, ROWS_DEFAULT, ROWS_MAX,
};
use tallymesh_protocol::query::events::{EVENTS_DEFAULT, EVENTS_MAX, PARAMETERS, SEARCH_BYTES_MAX};
use tallymesh_protocol::query::token::TOKEN_CHARS_MAX;
use utoipa::IntoParams;
use utoipa::openapi::path::{Parameter, ParameterIn};

use crate::limits::{
    DEAD_LETTERS_PAGE_DEFAULT, DEAD_LETTERS_PAGE_MAX, IDEMPOTENCY_KEY_BYTES_MAX, LIVE_QUERIES_MAX,
};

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
             tabular formats (`format`) or `top`, all rows are returned by default.",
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
             Without this parameter, a missing shard is an error, but a metric query reports \
             archived files as gaps (`receipt.archived`). `fail` makes those an error, too.",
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
             The result is not paginated: it is truncated at `limit`.",
            json!({"type": "string", "enum": ["0", "1"], "default": "0"}),
        ),
        "as_of" => (
            "Returns the result as of an earlier time, excluding events that arrived later. Uses \
             the same format as `from`, and a `range` ends at this time. This reads raw events, so \
             it works only within their retention period (`retention.raw`). If some have expired, \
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

/// Parameters of `/v1/named/{query}`, other than the name.
pub const NAMED_PARAMETERS: [&str; 9] =
    ["range", "from", "to", "tz", "week_start", "timeout_ms", "token", "partial", "cache"];
/// Parameters of `/metrics` with a `name`.
pub const NUMBERS_PARAMETERS: [&str; 15] = [
    "name",
    "agg",
    "range",
    "from",
    "to",
    "step",
    "group_by",
    "filter",
    "order",
    "limit",
    "cursor",
    "tz",
    "timeout_ms",
    "token",
    "cache",
];
/// Parameters of `/v1/audit`.
pub const AUDIT_PARAMETERS: [&str; 3] = ["range", "from", "to"];
/// Parameters of `/v1/tenants/{tenant}/usage`.
pub const USAGE_PARAMETERS: [&str; 5] = ["range", "from", "to", "step", "tz"];

/// All parameters of `/v1/query`, in the order of the documentation.
pub fn query_parameters() -> Vec<&'static str> {
    [&tallymesh_protocol::query::request::PARAMETERS[..], &["format"]].concat()
}

fn parameter(
    place: ParameterIn,
    name: &str,
    description: &str,
    required: bool,
    schema: Value,
) -> Parameter {
    let mut parameter = Parameter::new(name);
    parameter.parameter_in = place;
    parameter.description = Some(description.to_owned());
    parameter.required =
        if required { utoipa::openapi::Required::True } else { utoipa::openapi::Required::False };
    if schema["type"] == "array" {
        // `agg` and `group_by` are comma-separated lists; the others are repeated.
        parameter.style = Some(utoipa::openapi::path::ParameterStyle::Form);
        parameter.explode = Some(matches!(name, "filter" | "match[]" | "query" | "named"));
    }
    parameter.schema = serde_json::from_value(schema).ok();
    parameter
}

fn queried(names: &[&str], required: &[&str]) -> Vec<Parameter> {
    let one = |name: &&str| {
        let (description, schema) = described(name);
        parameter(ParameterIn::Query, name, description, required.contains(name), schema)
    };
    names.iter().map(one).collect()
}

macro_rules! parameters {
    ($($(#[$doc:meta])* $name:ident: $make:expr;)+) => {$(
        $(#[$doc])*
        pub enum $name {}

        impl IntoParams for $name {
            fn into_params(_: impl Fn() -> Option<ParameterIn>) -> Vec<Parameter> {
                $make
            }
        }
    )+};
}

parameters! {
    QueryParameters: queried(&query_parameters(), &[]);
    NamedParameters: queried(&NAMED_PARAMETERS, &[]);
    AnnotationParameters: queried(&["from", "to"], &[]);
    AuditParameters: queried(&AUDIT_PARAMETERS, &[]);
    UsageParameters: queried(&USAGE_PARAMETERS, &[]);
    AuditLogParameters: vec![parameter(
        ParameterIn::Query,
        "format",
        "`json`: one object. `ndjson`: one entry per line.",
        false,
        json!({"type": "string", "enum": ["json", "ndjson"], "default": "json"}),
    )];
    EventsParameters: events();
    FunnelParameters: journeys::funnel();
    ExplainParameters: journeys::explain();
    SessionParameters: journeys::sessions();
    RetentionParameters: journeys::retention();
    PathParameters: journeys::paths();
    NumberParameters: numbers();
    DailyParameters: daily();
    ListParameters: list();
    ReadyParameters: vec![parameter(
        ParameterIn::Query,
        "copies",
        "With `all`, the node is ready only once its replicas have also caught up. Use this for \
         rolling restarts.",
        false,
        json!({"type": "string", "enum": ["all"]}),
    )];
    SqlParameters: vec![parameter(
        ParameterIn::Query,
        "format",
        "Response format. It can also be set with the `Accept` header. For CSV and Arrow, the \
         receipt is returned in a header.",
        false,
        json!({"type": "string", "enum": ["json", "csv", "arrow"], "default": "json"}),
    )];
    SchemaParameters: vec![parameter(
        ParameterIn::Query,
        "dry_run",
        "Only check the request, without changing anything.",
        false,
        json!({"type": "boolean", "default": false}),
    )];
    VersionParameters: vec![parameter(
        ParameterIn::Query,
        "version",
        "An earlier version to return. Defaults to the newest version.",
        false,
        json!({"type": "integer", "minimum": 1}),
    )];
    TailParameters: vec![parameter(
        ParameterIn::Query,
        "filter",
        "Includes only matching events, using the query filter syntax. The supported dimensions \
         are `event`, `source`, `device_type`, `country_code`, `user_id`, `anonymous_id` and \
         `session_id`.",
        false,
        json!({
            "type": "array",
            "items": {"type": "string"},
            "maxItems": FILTERS_MAX,
            "examples": [["event:purchase"]]
        }),
    )];
    LiveParameters: live();
    IngestHeaders: ingest_headers();
    PrometheusInstant: prometheus(&["query", "time", "timeout"], &["query"]);
    PrometheusRange: prometheus(
        &["query", "start", "end", "step", "timeout"], &["query", "start", "end", "step"]
    );
    PrometheusLabels: prometheus(&["match[]", "start", "end", "limit"], &[]);
    PrometheusSeries: prometheus(&["match[]", "start", "end", "limit"], &["match[]"]);
    PrometheusMetadata: prometheus(&["metric", "limit"], &[]);
}

fn prometheus(names: &[&str], required: &[&str]) -> Vec<Parameter> {
    let described = |name: &str| match name {
        "query" => (
            "A PromQL expression.",
            json!({
                "type": "string",
                "minLength": 1,
                "examples": ["sum by (country_code) (rate(page_view[5m]))"]
            }),
        ),
        "time" => (
            "Evaluation time: unix seconds or RFC 3339. Defaults to now.",
            json!({"type": "string", "examples": ["2026-01-01T12:00:00Z"]}),
        ),
        "start" => (
            "Start of the time range: unix seconds or RFC 3339.",
            json!({"type": "string", "examples": ["1767225600"]}),
        ),
        "end" => (
            "End of the time range, inclusive: unix seconds or RFC 3339.",
            json!({"type": "string", "examples": ["1767268800"]}),
        ),
        "step" => (
            "Interval between two evaluations: seconds, or a duration such as `5m`.",
            json!({"type": "string", "examples": ["5m"]}),
        ),
        "timeout" => (
            "Maximum duration of the query: seconds, or a duration such as `10s`.",
            json!({"type": "string", "examples": ["10s"]}),
        ),
        "match[]" => (
            "A series selector. Repeatable; series that match any of them are included.",
            json!({
                "type": "array",
                "items": {"type": "string", "minLength": 1},
                "maxItems": PROMQL_LOOKUPS_MAX,
                "examples": [["page_view"]]
            }),
        ),
        "metric" => ("Name of a metric. Defaults to all metrics.", json!({"type": "string"})),
        _ => ("Maximum number of results; 0 means all.", json!({"type": "integer", "minimum": 0})),
    };
    let one = |name: &&str| {
        let (description, schema) = described(name);
        parameter(ParameterIn::Query, name, description, required.contains(name), schema)
    };
    names.iter().map(one).collect()
}

fn live() -> Vec<Parameter> {
    let query = "The query string of a `GET /v1/query` request, URL-encoded as a whole. \
                 Repeatable; messages identify a query by its zero-based position.";
    let queries = json!({
        "type": "array", "maxItems": LIVE_QUERIES_MAX,
        "items": {"type": "string", "minLength": 1},
        "examples": [["metric=page_view&range=1h&step=1m"]],
    });
    let id = "The `id` of the last message received, for clients that cannot send the \
              `Last-Event-ID` header.";
    let named = "A built-in query: the part of its URL after `/v1/named/`, URL-encoded as a whole. \
                 Repeatable; these are numbered after the `query` parameters. `active_users` also \
                 includes the current value, in a row without a time.";
    let names = json!({
        "type": "array", "maxItems": LIVE_QUERIES_MAX,
        "items": {"type": "string", "minLength": 1}, "examples": [["signup_funnel?range=24h"]],
    });
    vec![
        parameter(ParameterIn::Query, "query", query, false, queries),
        parameter(ParameterIn::Query, "named", named, false, names),
        parameter(ParameterIn::Query, "last_event_id", id, false, json!({"type": "string"})),
    ]
}

fn numbers() -> Vec<Parameter> {
    let name = "Name of a metric. The response contains a single value, or one value per group, \
                largest first. Plural names resolve to their singular form. Without `name`, the \
                response contains the node's own metrics in Prometheus format.";
    let mut all = vec![parameter(
        ParameterIn::Query,
        "name",
        name,
        false,
        json!({"type": "string", "minLength": 1, "examples": ["page_views"]}),
    )];
    let dimension = "Only events with this value. `country`, `device` and every other dimension \
                     of the metric can be used as a parameter.";
    all.extend(["country", "device"].map(|name| {
        parameter(
            ParameterIn::Query,
            name,
            dimension,
            false,
            json!({"type": "string", "examples": ["US"]}),
        )
    }));
    for name in NUMBERS_PARAMETERS.into_iter().filter(|name| *name != "name") {
        let (mut description, mut schema) = described(name);
        if name == "agg" {
            schema = json!({"type": "string", "pattern": AGGREGATE_PATTERN, "default": "count"});
        }
        if name == "limit" {
            schema["default"] = json!(ROWS_MAX);
        }
        if name == "order" {
            schema["default"] = json!("-value");
        }
        if name == "step" {
            description = "Returns one row per time step, in chronological order. Steps without \
                           events are included, up to the current step.";
        }
        all.push(parameter(ParameterIn::Query, name, description, false, schema));
    }
    all
}

fn events() -> Vec<Parameter> {
    let one = |name: &str| {
        let (description, mut schema) = described(name);
        let description = match name {
            "metric" => {
                schema["default"] = json!("*");
                description
            }
            "range" => {
                schema["default"] = json!("30d");
                "Time range that ends now, such as `24h`, or a calendar period, such as `today`. \
                 Use either `range` or `from`."
            }
            "filter" => {
                "Includes only matching events, using the query filter syntax. Any property or id \
                 can be used, such as `user_id:ada` or `plan:pro`. Repeatable."
            }
            "user" => {
                schema =
                    json!({"type": "string", "maxLength": SEARCH_BYTES_MAX, "examples": ["ada"]});
                "Only events with this `user_id` or `anonymous_id`."
            }
            "search" => {
                schema = json!({
                    "type": "string", "maxLength": SEARCH_BYTES_MAX, "examples": ["timeout"]
                });
                "Only events that contain this text anywhere (case-insensitive)."
            }
            "limit" => {
                schema = json!({
                    "type": "integer",
                    "minimum": 1,
                    "maximum": EVENTS_MAX,
                    "default": EVENTS_DEFAULT
                });
                "Maximum number of events on a page."
            }
            "tz" => "IANA time zone for dates in `from` and `to`.",
            _ => description,
        };
        parameter(ParameterIn::Query, name, description, false, schema)
    };
    PARAMETERS.iter().map(|name| one(name)).collect()
}

fn daily() -> Vec<Parameter> {
    let (_, mut limit) = described("limit");
    limit["default"] = json!(ROWS_MAX);
    let text =
        |name, description, schema| parameter(ParameterIn::Query, name, description, false, schema);
    vec![
        text(
            "source",
            "Only events from this \
            source.",
            json!({"type": "string", "default": "web"}),
        ),
        text(
            "start",
            "First day, in UTC.",
            json!({"type": "string", "format": "date", "default": "2024-01-01"}),
        ),
        text(
            "end",
            "Last day, in UTC, inclusive; today by default.",
            json!({"type": "string", "format": "date"}),
        ),
        text(
            "limit",
            "Maximum number of rows. If there are more, the `Tallymesh-Cursor` header contains the \
             cursor for the next page.",
            limit,
        ),
        text("cursor", described("cursor").0, json!({"type": "string"})),
    ]
}

fn list() -> Vec<Parameter> {
    let limit = json!({
        "type": "integer",
        "minimum": 1,
        "maximum": DEAD_LETTERS_PAGE_MAX,
        "default": DEAD_LETTERS_PAGE_DEFAULT
    });
    vec![
        parameter(
            ParameterIn::Query,
            "limit",
            "Maximum number of dead letters on a page.",
            false,
            limit,
        ),
        parameter(
            ParameterIn::Query,
            "cursor",
            "The `cursor` from the previous page, to fetch the next page.",
            false,
            json!({"type": "string", "pattern": "^[0-9]{1,19}$"}),
        ),
    ]
}

fn ingest_headers() -> Vec<Parameter> {
    let header = |name, description, schema| {
        parameter(ParameterIn::Header, name, description, false, schema)
    };
    let version =
        json!({"type": "string", "maxLength": DIMENSION_BYTES_MAX, "examples": ["1.0.0"]});
    let sent_at = "The client's clock time when it sent the request, in epoch milliseconds. If it \
                   differs from the node's clock by a minute or more, all event times are adjusted \
                   by the difference.";
    vec![
        parameter(
            ParameterIn::Query,
            "sent_at",
            sent_at,
            false,
            json!({"type": "integer", "format": "int64"}),
        ),
        header(
            "Content-Encoding",
            "Compression of the body.",
            json!({
                "type": "string", "enum": ["gzip", "zstd", "lz4", "identity"], "default": "identity"
            }),
        ),
        header(
            "Idempotency-Key",
            "A unique key that makes the request safe to retry. Events without an id get one \
             derived from this key and their position.",
            json!({"type": "string", "minLength": 1, "maxLength": IDEMPOTENCY_KEY_BYTES_MAX}),
        ),
        header(
            "Import-Label",
            "A label for an import. It is added to each event as the `import_label` property, and \
             can be used to delete the whole import.",
            json!({
                "type": "string",
                "minLength": 1,
                "maxLength": DIMENSION_BYTES_MAX,
                "examples": ["march"]
            }),
        ),
        header(
            "Schema-Version",
            "Schema version for events that have no `schema_version`. `X-Schema-Version` is an \
             alias.",
            version,
        ),
    ]
}
