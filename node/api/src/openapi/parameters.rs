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
            "What to compute. `count`: the sum of the events' weights, which is their number \
             unless they have a `weight`. `events`: the number of stored events. `sum`, `avg`, \
             `min`, `max`, `last` and percentiles such as `p95` or `p99.9`: computed from the \
             field `value`, or from another one as in `sum(properties.amount)`, which the answer \
             calls `sum`, too. They are null if no event has a value; `sum`, `avg` and \
             percentiles respect weights. Percentiles interpolate linearly between the closest \
             ranks, each known to within 1 %. `users` and `sessions`: the number of distinct ids. \
             `people`: the number of distinct people, including those without a `user_id`; who \
             gets one later still counts once. It cannot be combined with others. \
             `unique(properties.account)`: the number of distinct values.",
            json!({"type": "array", "items": {"type": "string", "pattern": AGGREGATE_OF_FIELD_PATTERN}, "minItems": 1, "maxItems": AGGREGATES_MAX,
                   "default": ["count"], "examples": [["count", "users"]]}),
        ),
        "formula" => (
            "A formula, instead of `metric` and `agg`, such as `signup_completed / \
             signup_started`. It is computed for each step and group. The name of a metric stands \
             for the number of its events; `users(m)` or `sum(m, properties.amount)` for another \
             aggregate, and `m{country:DE}` for events that match a filter. Allowed are `+ - * \
             /`, numbers and parentheses. Names with characters other than letters, digits, `_` \
             and `.` need quotation marks. Rows also contain the values that the formula uses. \
             The result is null if the divisor is 0 or a value is unknown.",
            json!({
                "type": "string",
                "minLength": 1,
                "maxLength": FORMULA_BYTES_MAX,
                "examples": ["signup_completed / signup_started"]
            }),
        ),
        "name" => (
            "Name of the value of the `formula` in rows.",
            json!({"type": "string", "default": "value", "examples": ["conversion"]}),
        ),
        "unit" => (
            "Unit of the value of the `formula`, for the headings of tables. `%` multiplies the \
             value by 100.",
            json!({"type": "string", "examples": ["%"]}),
        ),
        "running" => (
            "`total`: running total; each row includes all earlier steps of the range, and users \
             who come again count once. A number n: moving average over n steps, up to and \
             including that of the row. Both need a `step`. In a formula, they apply to the \
             metrics that it uses.",
            json!({
                "type": "string", "pattern": "^(total|[0-9]{1,3})$", "examples": ["total", "7"]
            }),
        ),
        "range" => (
            "Time range that ends now, including the current minute: a whole number of `s`, `m`, \
             `h`, `d` or `w`. Or a calendar period in the time zone `tz`: `today`, `yesterday`, \
             `this_week`, `last_month`, `this_quarter`, `last_year`, or `last_7_full_days`, which \
             leaves out the current day. Use either `range` or `from`.",
            json!({"type": "string", "pattern": RANGE_PATTERN, "examples": ["24h"]}),
        ),
        "from" => (
            "Start of the time range: RFC 3339, epoch milliseconds or seconds, or a date in the \
             time zone `tz`.",
            json!({"type": "string", "examples": ["2026-01-01T00:00:00Z"]}),
        ),
        "to" => (
            "End of the time range, exclusive, written like `from`; now by default.",
            json!({"type": "string", "examples": ["2026-01-02"]}),
        ),
        "step" => (
            "Width of the steps of time, aligned to the time zone `tz`. `none`: one value for the \
             whole range. `auto`: a width that gives at most a few hundred steps. `1w`: weeks \
             that begin on `week_start`. `1mo`: calendar months. Each step has its own distinct \
             users.",
            json!({
                "type": "string",
                "enum": ["none", "auto", "1m", "5m", "15m", "1h", "1d", "1w", "1mo"],
                "default": "none"
            }),
        ),
        "group_by" => (
            "Dimensions to group by. `event` is one, and so is every property of the events. If \
             no metric counts by it, the events themselves are read, for as long as they are \
             stored (`retention.raw`). Write a comma in a name as `\\,`.",
            json!({
                "type": "array",
                "items": {"type": "string", "minLength": 1},
                "maxItems": GROUP_BY_MAX,
                "examples": [["country_code"]]
            }),
        ),
        "top" => (
            "Number of groups in the answer: those with the highest value of the first aggregate \
             over the whole range, each with all its steps. All other groups are combined into \
             one, which is called `Other` (or differently if there is a real group of that name) \
             and has `rest` in its rows.",
            json!({"type": "integer", "minimum": 1, "maximum": GROUPS_APART_MAX, "examples": [5]}),
        ),
        "filter" => (
            "Only events that match. `dimension:value`; `dimension:a|b` for one of several \
             values; `!dimension:value` for all others; `dimension:` for events without it; \
             `dimension:\"\"` for the empty text. `path*=price` matches texts that contain it, \
             `path^=/docs` those that begin with it, `path$=.html` those that end with it, and \
             `path~=^/blog/[0-9]+$` a regular expression. `(?i)` before the values ignores case: \
             `path*=(?i)price|cost`. Dimensions are the same as for `group_by`. Write special \
             characters as `\\|`, `\\:`, `\\,` and `\\\"`. Repeatable; all filters must match.",
            json!({
                "type": "array",
                "items": {"type": "string"},
                "maxItems": FILTERS_MAX,
                "examples": [["device_type:mobile"]]
            }),
        ),
        "order" => (
            "Order of the rows; `-` is descending. `value` means the first aggregate. Rows with \
             the same value are in order of time, then of group.",
            json!({
                "type": "string", "enum": ["time", "-time", "value", "-value"], "default": "time"
            }),
        ),
        "limit" => (
            "Maximum number of rows. If there are more, the answer has a `cursor`. In tables \
             (`format`) and with `top`, the default is all rows.",
            json!({"type": "integer", "minimum": 1, "maximum": ROWS_MAX, "default": ROWS_DEFAULT}),
        ),
        "cursor" => (
            "The `cursor` of the last answer, to get the next page. All other parameters must be \
             the same.",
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
            "Adds the values of an earlier time to each row, by the calendar of `tz`. `previous`: \
             the period just before the range. `day`, `week`, `month`, `year`, or a length such \
             as `28d`, `4w` or `3mo`: the range that much earlier. A date or time: the start of \
             the earlier range. A period that is not over is compared with the same part of the \
             earlier one.",
            json!({
                "type": "string",
                "pattern": COMPARE_PATTERN,
                "examples": ["previous", "year", "2025-11-28"]
            }),
        ),
        "partial" => (
            "What to do if a shard does not answer: `fail`, or `allow` an answer from the other \
             shards, with `complete: false` in its receipt.",
            json!({"type": "string", "enum": ["fail", "allow"], "default": "fail"}),
        ),
        "token" => (
            "The `token` from the response to a write. The answer then includes that write, or \
             the query fails with `write_not_visible`.",
            json!({"type": "string", "maxLength": TOKEN_CHARS_MAX}),
        ),
        "cache" => (
            "Whether the answer may come from the cache. `cache_age_ms` in the receipt says how \
             old it is.",
            json!({"type": "string", "enum": ["off", "on"], "default": "off"}),
        ),
        "exact" => (
            "`1` counts distinct `users` exactly, instead of estimating large numbers. This reads \
             the events themselves, for as long as they are stored (`retention.raw`). Such an \
             answer has no further pages: `limit` cuts it off.",
            json!({"type": "string", "enum": ["0", "1"], "default": "0"}),
        ),
        "as_of" => (
            "Answer as of an earlier moment, without events that arrived later. Written like \
             `from`; a `range` ends there. This reads the events themselves, for as long as they \
             are stored (`retention.raw`). If some are gone, the receipt says `complete: false`.",
            json!({"type": "string", "examples": ["2026-01-02T09:00:00Z"]}),
        ),
        "fill" => (
            "Whether steps without events get a row: `none`, rows with counts and sums of 0 \
             (`zero`), or rows with `null`.",
            json!({"type": "string", "enum": ["none", "zero", "null"], "default": "none"}),
        ),
        "timeout_ms" => (
            "Maximum duration of the query, in milliseconds. The default is set by the node.",
            json!({"type": "integer", "minimum": 1, "maximum": QUERY_TIMEOUT_MS_MAX}),
        ),
        "format" => (
            "`json`; `csv` (RFC 4180); `sheet`, which is CSV with a byte order mark and local \
             times for spreadsheets; or `arrow` for an Arrow IPC stream. Except for JSON, receipt \
             and cursor are in headers; Arrow also has them in the metadata of the schema.",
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
        "`all`: the node is only ready when its replicas have caught up, too. Use this to restart one node \
         after another.",
        false,
        json!({"type": "string", "enum": ["all"]}),
    )];
    SqlParameters: vec![parameter(
        ParameterIn::Query,
        "format",
        "Format of the answer; the `Accept` header can say it, too. For CSV and Arrow, the receipt \
         is in a header.",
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
        "Number of an earlier version. By default the newest is returned.",
        false,
        json!({"type": "integer", "minimum": 1}),
    )];
    TailParameters: vec![parameter(
        ParameterIn::Query,
        "filter",
        "Only events that match; written as in a query. Possible dimensions are `event`, `source`, \
         `device_type`, `country_code`, `user_id`, `anonymous_id` and `session_id`.",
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
            "The time of the evaluation: unix seconds or RFC 3339; now by default.",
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
        "metric" => ("Name of a metric; all by default.", json!({"type": "string"})),
        _ => ("Maximum number of results; 0 means all.", json!({"type": "integer", "minimum": 0})),
    };
    let one = |name: &&str| {
        let (description, schema) = described(name);
        parameter(ParameterIn::Query, name, description, required.contains(name), schema)
    };
    names.iter().map(one).collect()
}

fn live() -> Vec<Parameter> {
    let query = "The query string of a `GET /v1/query`, URL-encoded as a whole. Repeatable; the \
                 messages name a query by its position, from 0.";
    let queries = json!({
        "type": "array", "maxItems": LIVE_QUERIES_MAX,
        "items": {"type": "string", "minLength": 1},
        "examples": [["metric=page_view&range=1h&step=1m"]],
    });
    let id = "The `id` of the last message that the client received, if it cannot send the header \
              `Last-Event-ID`.";
    let named = "A built-in query: what would follow `/v1/named/`, URL-encoded as a whole. \
                 Repeatable; positions continue after those of `query`. `active_users` also has \
                 the current number, in a row without a time.";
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
    let name = "Name of a metric, of which the answer then has one number, or one for each group, \
                largest first. A plural stands for its singular. Without `name`, the answer has \
                the node's own metrics in the format of Prometheus.";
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
            description = "Adds one row for each step of time, in order of time. Steps without \
                           events have one, too, up to the current step.";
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
                "Only events that match; written as in a query. Every property and id can be used: \
                 `user_id:ada`, `plan:pro`. Repeatable."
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
                "Only events that contain this text anywhere, in upper or lower case."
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
        text("source", "Only events of this source.", json!({"type": "string", "default": "web"})),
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
            "Maximum number of rows. If there are more, the `Tallymesh-Cursor` header has the \
             cursor for them.",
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
            "The `cursor` of the last page, to get the next one.",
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
    let sent_at = "Time of the client's clock when it sent the request, in epoch milliseconds. If \
                   it differs from the node's clock by a minute or more, the times of all events \
                   are corrected by the difference.";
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
            "A unique key of this request, so that it is safe to repeat. Events without an id get \
             one made of this key and their position.",
            json!({"type": "string", "minLength": 1, "maxLength": IDEMPOTENCY_KEY_BYTES_MAX}),
        ),
        header(
            "Import-Label",
            "A label for an import. The events get it as their property `import_label`, and the \
             whole import can be deleted by it.",
            json!({
                "type": "string",
                "minLength": 1,
                "maxLength": DIMENSION_BYTES_MAX,
                "examples": ["march"]
            }),
        ),
        header(
            "Schema-Version",
            "Schema version of all events without `schema_version`. `X-Schema-Version` means the \
             same.",
            version,
        ),
    ]
}
