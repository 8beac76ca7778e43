//! Parameters in query strings and headers. Each is described once, and operations list those that
//! they take.

mod journeys;
mod metric_query;

use serde_json::{Value, json};
use tallymesh_promql::limits::PROMQL_LOOKUPS_MAX;
use tallymesh_protocol::limits::{DIMENSION_BYTES_MAX, FILTERS_MAX, IDENTITY_BYTES_MAX, ROWS_MAX};
use tallymesh_protocol::query::events::{EVENTS_DEFAULT, EVENTS_MAX, PARAMETERS, SEARCH_BYTES_MAX};
use utoipa::IntoParams;
use utoipa::openapi::path::{Parameter, ParameterIn};

use crate::limits::{
    DEAD_LETTERS_PAGE_DEFAULT, DEAD_LETTERS_PAGE_MAX, IDEMPOTENCY_KEY_BYTES_MAX, LIVE_QUERIES_MAX,
};
use metric_query::AGGREGATE_PATTERN;
pub use metric_query::described;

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
    LostFilesParameters: queried(&["cursor"], &[]);
    RepairParameters: vec![parameter(
        ParameterIn::Query,
        "wait_ms",
        "How long to wait for the end of the repair, in milliseconds. There is no limit by default.",
        false,
        json!({"type": "integer", "minimum": 0}),
    )];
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
         receipt is returned in a header. `sheet` is CSV for spreadsheets: its last lines say if it \
         is incomplete.",
        false,
        json!({"type": "string", "enum": ["json", "csv", "sheet", "arrow"], "default": "json"}),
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
                    json!({"type": "string", "maxLength": IDENTITY_BYTES_MAX, "examples": ["ada"]});
                "Only events with this `user_id` or `anonymous_id`."
            }
            "search" => {
                schema = json!({
                    "type": "string", "maxLength": SEARCH_BYTES_MAX, "examples": ["timeout"]
                });
                "Only events that contain this text in one field or property (case-insensitive). \
                 A property reads as `name:value`. Properties can also be pasted as JSON, such as \
                 `\"status\": 500`, in any spacing and order."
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
            json!({
                "type": "string",
                "pattern": "^[0-9a-f]{1,16}-[0-9]{1,19}([.][0-9a-f]{1,16}-[0-9]{1,19})*$"
            }),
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
