//! Schemas for the bodies that are parsed by hand: events, queries, and answers in several formats.

use std::borrow::Cow;

use serde_json::{Map, Value, json};
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::limits::{
    DIMENSION_BYTES_MAX, EVENT_ID_BYTES_MAX, EVENT_NAME_BYTES_MAX, IDENTITY_BYTES_MAX,
    PROFILE_PROPERTIES_MAX, QUERIES_MAX,
};
use tallymesh_protocol::query::answer::Answer;
use utoipa::openapi::schema::Schema;
use utoipa::openapi::{Object, RefOr};
use utoipa::{PartialSchema, ToSchema};

use super::parameters::{described, query_parameters};
use crate::limits::RETRY_IDS_MAX;

type Schemas = Vec<(String, RefOr<Schema>)>;

macro_rules! schemas {
    ($($(#[$doc:meta])* $name:ident: $value:expr, [$($needs:ty),*];)+) => {$(
        $(#[$doc])*
        pub enum $name {}

        impl PartialSchema for $name {
            /// A placeholder for the component; [`written`] has its content.
            fn schema() -> RefOr<Schema> {
                Object::new().into()
            }
        }

        impl ToSchema for $name {
            fn name() -> Cow<'static, str> {
                stringify!($name).into()
            }

            fn schemas(all: &mut Schemas) {
                let _ = &all;
                $(
                    all.push((<$needs>::name().into_owned(), <$needs>::schema()));
                    <$needs>::schemas(all);
                )*
            }
        }
    )+

    /// The schemas by name. They are plain JSON, because utoipa's types cannot express all of them.
    pub fn written() -> Vec<(&'static str, Value)> {
        vec![$((stringify!($name), $value)),+]
    }};
}

schemas! {
    /// One event.
    Event: event(), [];
    /// One event or a list of them.
    EventBody: json!({
        "description": "One event, or a list of events.",
        "oneOf": [component("Event"), {"type": "array", "items": component("Event")}]
    }),
    [Event];
    /// One event in the envelope of CloudEvents 1.0.
    CloudEvent: json!({
        "type": "object",
        "description": "An event in a CloudEvents 1.0 envelope. Keys in `data` that match an \
            `Event` field, such as `user_id`, set that field. All other keys become properties.",
        "required": ["specversion", "type", "source", "id"],
        "properties": {
            "specversion": {
                "type": "string", "description": "CloudEvents version.", "example": "1.0"
            },
            "type": {
                "type": "string",
                "minLength": 1,
                "maxLength": EVENT_NAME_BYTES_MAX,
                "description": "Name of the event."
            },
            "source": {
                "type": "string",
                "minLength": 1,
                "description":
                    "Where the event comes from. Ids only have to be unique within a source."
            },
            "id": {
                "type": "string",
                "minLength": 1,
                "maxLength": EVENT_ID_BYTES_MAX,
                "description": "Id of the event within its source."
            },
            "time": {
                "type": "string",
                "format": "date-time",
                "description": "Event time. Defaults to the arrival time."
            },
            "data": {
                "type": ["object", "null"],
                "additionalProperties": true,
                "description": "Fields and properties of the event."
            },
        },
    }), [];
    /// One metric query.
    Query: query(), [];
    /// One query or several.
    QueryBody: json!({"description": "One query, or several.", "oneOf": [component("Query"), {
        "type": "object",
        "description": "Several queries. Each succeeds or fails on its own.",
        "required": ["queries"],
        "properties": {
            "queries": {
                "type": "array", "items": component("Query"), "minItems": 1, "maxItems": QUERIES_MAX
            }
        },
        "additionalProperties": false,
    }]}), [Query];
    /// The response to one query or to several.
    QueryAnswer: json!({"description": "The result of one query, or the results of \
        several.", "oneOf": [component("Answer"), {
        "type": "object",
        "description": "One entry per query, in request order: either a result or an error.",
        "required": ["results"],
        "properties": {
            "results": {
                "type": "array", "items": {"oneOf": [component("Answer"), component("Problem")]}
            }
        },
    }]}), [Answer, Problem];
    /// The answer to a named query. Built-in queries have their own format; all others return rows.
    NamedQueryAnswer: json!({"description": "The result of a built-in query, or the rows returned \
        by a named SQL query.", "oneOf": [component("NamedAnswer"), {
        "type": "object",
        "required": ["columns", "rows", "row_count", "is_truncated"],
        "properties": {
            "columns": {"type": "array", "items": {
                "type": "object",
                "required": ["name", "type"],
                "properties": {"name": {"type": "string"}, "type": {"type": "string"}},
            }},
            "rows": {
                "type": "array",
                "items": {"type": "array"},
                "description": "One array per row, with one value per column."
            },
            "row_count": {"type": "integer", "description": "Number of rows."},
            "is_truncated": {
                "type": "boolean", "description": "Whether there are more rows than were returned."
            },
        },
    }]}), [];
    /// One number, or one for each group or step: `time`, the dimensions by the names used in the
    /// request, and `value`.
    NumberRow: json!({
        "type": "object",
        "required": ["value"],
        "properties": {
            "time": {
                "type": "string",
                "format": "date-time",
                "description": "Start of the step. Absent without `step`."
            },
            "value": {
                "type": ["number", "null"], "description": "The number. Null if there is none."
            },
        },
        "additionalProperties": {
            "type": ["string", "null"],
            "description": "Value of a `group_by` dimension. Null for events without that \
                dimension."
        },
        "example": {"country": "US", "value": 1_500_000},
    }), [];
    /// Rows as an Arrow IPC stream.
    ArrowStream: json!({
        "type": "string",
        "format": "binary",
        "description": "An Arrow IPC stream with these columns: `time` (timestamp in milliseconds, \
         UTC), one string column per dimension, `events` as `uint64`, and other values as \
         `float64`. The schema metadata contains the `receipt` as JSON, and a `cursor` if there \
         are more rows.",
    }), [];
    /// Rows of an SQL statement.
    SqlAnswer: sql_answer(), [];
    /// Tables and functions for SQL statements.
    SqlTables: sql_tables(), [];
    /// The profile of a user, or a part of it.
    ProfileBody: profile(), [];
    /// The profile of one user, or of several.
    ProfilesBody: json!({
        "description": "The profile of one user, or a list of profiles.",
        "oneOf": [component("ProfileBody"), {"type": "array", "items": component("ProfileBody")}]
    }),
    [ProfileBody];
    /// The expected shape of events with a given name.
    EventSchema: event_schema(), [];
    /// The dead letters to send again.
    RetryRequest: json!({
        "type": "object",
        "description": "Which dead letters to retry. Defaults to all of them.",
        "properties": {"ids": {
            "type": ["array", "null"],
            "description": "Ids of dead letters, as returned by `GET /v1/dead-letters`.",
            "items": {
                "oneOf": [
                    {"type": "string", "pattern": "^(.+:)?[0-9]{1,19}$"},
                    {"type": "integer", "minimum": 0}
                ]
            },
            "maxItems": RETRY_IDS_MAX,
        },
        "event": {
            "type": ["string", "null"],
            "description": "Retry all dead letters with this event name. Use instead of `ids`."
        }},
        "additionalProperties": false,
    }), [];
}

fn profile() -> Value {
    json!({
        "type": "object",
        "description": "A user's properties, which are merged into the profile. `null` removes a \
            property, and omitted properties are left unchanged.",
        "properties": {
            "user_id": {"type": ["string", "integer", "null"], "maxLength": IDENTITY_BYTES_MAX,
                "description": "The same id as in events. Required, unless it is in the path."},
            "properties": {"type": ["object", "null"], "additionalProperties": true,
                "description": format!(
                    "The properties, at most {PROFILE_PROPERTIES_MAX} per user. Values longer than \
                     {DIMENSION_BYTES_MAX} bytes are dropped and listed in the response."
                )},
            "timestamp": {"type": ["string", "number", "null"],
                "description": "When these values were current, in the same format as an event \
                    timestamp. Defaults to now. Newer values are not overwritten."},
        },
        "additionalProperties": {"description": "Other fields are added to the properties."},
        "example": {
            "user_id": "ada", "properties": {"plan": "pro", "country": "GB", "trial": null}
        },
    })
}

fn event_schema() -> Value {
    let kinds = json!(["string", "number", "integer", "boolean", "array", "object", "null"]);
    json!({
        "type": "object",
        "description": "The expected shape of events with a given name: a versioned subset of JSON \
            Schema that describes their properties. A schema never removes data from an event.",
        "required": ["event"],
        "properties": {
            "event": {
                "type": "string",
                "minLength": 1,
                "maxLength": EVENT_NAME_BYTES_MAX,
                "description": "Name of the event."
            },
            "version": {"type": "string", "pattern": "^v?[0-9]{1,9}([.-][0-9]{1,9}){0,2}$", "examples": ["1.2.0"],
                "description": "The schema's version. Within a major version, events that were \
                    valid stay valid. Defaults to the next version."},
            "mode": {"type": "string", "enum": ["observe", "warn", "enforce"], "default": "observe",
                "description": "How to handle events that violate the schema. `observe`: they are \
                    counted and the violations are recorded. `warn`: the violations are also \
                    listed in the ingest response. `enforce`: they are rejected and kept as dead \
                    letters."},
            "owner": {"type": "string", "description": "The person or team to contact about it."},
            "description": {"type": "string", "description": "What the event means."},
            "properties": {"type": "object", "description": "A rule for each property, keyed by \
                name. Built-in event fields, such as `value`, are addressed by their field \
                name.", "additionalProperties": {
                "type": "object",
                "description": "Which values are allowed. Null is always allowed.",
                "properties": {
                    "type": {
                        "description": "The allowed type, or a list of allowed types.",
                        "oneOf": [
                            {"type": "string", "enum": kinds},
                            {"type": "array", "items": {"type": "string", "enum": kinds}}
                        ]
                    },
                    "enum": {"type": "array", "items": {}, "description": "All allowed values."},
                    "minimum": {"type": "number", "description": "Smallest allowed number."},
                    "maximum": {"type": "number", "description": "Largest allowed number."},
                    "maxLength": {
                        "type": "integer",
                        "minimum": 0,
                        "description": "Maximum length of a string, in characters."
                    },
                    "pattern": {
                        "type": "string",
                        "description":
                            "A regular expression that must match somewhere in the string."
                    },
                    "items": {
                        "type": "object",
                        "description": "A rule of the same form that applies to each item of an \
                            array."
                    },
                    "description": {"type": "string", "description": "What the property means."},
                },
                "additionalProperties": false,
            }},
            "required": {
                "type": "array",
                "items": {"type": "string"},
                "description":
                    "Properties that every event must have, with a value other than null."
            },
            "additional": {
                "type": "boolean",
                "default": true,
                "description": "Whether other properties are allowed."
            },
            "additionalProperties": {"type": "boolean", "description": "Alias for `additional`."},
        },
        "additionalProperties": false,
        "example": {
            "event": "purchase",
            "mode": "warn",
            "properties": {"amount": {"type": "number", "minimum": 0}},
            "required": ["amount"]
        },
    })
}

fn component(name: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

fn event() -> Value {
    let text = |description: &str| {
        json!({
            "type": ["string", "number", "boolean", "null"], "description": description
        })
    };
    let identity = |description: &str| {
        json!({
            "type": ["string", "integer", "null"], "description": description
        })
    };
    json!({
        "type": "object",
        "description": "An event. Invalid events are rejected individually, with their position \
            and the reason. All other events are counted.",
        "anyOf": [{"required": ["event"]}, {"required": ["event_name"]}],
        "properties": {
            "event_id": {"type": ["string", "integer", "null"], "maxLength": EVENT_ID_BYTES_MAX,
                "description": "Identifies the event for deduplication: it is counted once, even \
                    if it is resent with the same name, source, device and country. If omitted, an \
                    id is generated."},
            "event": {
                "type": "string",
                "minLength": 1,
                "maxLength": EVENT_NAME_BYTES_MAX,
                "description": "Name of the event. Must not contain control characters."
            },
            "event_name": {
                "type": "string",
                "minLength": 1,
                "maxLength": EVENT_NAME_BYTES_MAX,
                "description": "Alias for `event`."
            },
            "timestamp": {"type": ["string", "number", "null"],
                "description": "Event time, as RFC 3339 or epoch milliseconds (values below 1e11 \
                 are treated as seconds). If omitted, `@timestamp`, `event_time`, \
                 `event_timestamp` or `occurred_at` is used (case-insensitive). If none is \
                 present, the arrival time is used and the response counts the event in \
                 `without_time`."},
            "session_id": identity(
                "Id of the session, used to count distinct `sessions`. Null and empty ids are \
                 ignored."
            ),
            "user_id": identity(
                "Id of the user, used to count distinct `users`. Null and empty ids are ignored."
            ),
            "anonymous_id": identity(
                "Id of a device or browser whose user is not yet known. It counts as a distinct \
                 user if there is no `user_id`."
            ),
            "source": text(
                "Where the event comes from, such as `web` or `ios`. A built-in dimension of every \
                 event. Numbers and booleans are converted to strings, and values longer than \
                 1,024 bytes are counted as `__other__`."
            ),
            "device_type": text(
                "Device type. A built-in dimension of every event. `device` is an alias."
            ),
            "country_code": text(
                "Country code. A built-in dimension of every event. `country` is an alias."
            ),
            "value": {
                "type": ["number", "string", "null"],
                "description": "The number from which `sum`, `min`, `max`, `avg`, `last` and \
                    percentiles are computed. Numeric strings are accepted."
            },
            "weight": {"type": ["number", "string", "null"], "description":
                "How many events this event represents, from 0.000001 to 1,000,000. Defaults to 1. \
                 `count` is the sum of the weights, and `sum`, `avg` and percentiles are \
                 weighted."},
            "schema_version": text(
                "Version of the event's schema. Defaults to the value of the `Schema-Version` \
                 header."
            ),
            "properties": {
                "type": ["object", "null"],
                "additionalProperties": true,
                "description": "Any other data. Queries and metrics can use it."
            },
        },
        "additionalProperties": {"description": "Other fields are added to the properties."},
        "example": {"event_id": "6f9a", "event": "page_view", "timestamp": "2026-01-01T12:00:00.123Z", "session_id": "s_9", "user_id": "u_1",
            "source": "web",
            "device_type": "mobile",
            "country_code": "US",
            "value": 12.5,
            "properties": {"path": "/pricing"}},
    })
}

/// The schema of a query. Its fields have the same names as the query string parameters, but lists
/// may also be JSON arrays, and numbers may also be JSON numbers.
fn query() -> Value {
    let one = |name: &str| {
        let (description, mut schema) = described(name);
        schema["description"] = json!(description);
        match name {
            "agg" | "group_by" | "filter" => {
                if let Some(list) = schema.as_object_mut() {
                    list.remove("examples");
                    list.remove("default");
                }
                schema = json!({
                    "oneOf": [schema, {"type": "string", "description": "A comma-separated list."}],
                    "description": description
                });
            }
            "from" | "to" => schema["type"] = json!(["string", "integer"]),
            _ => {}
        }
        (name.to_owned(), schema)
    };
    let properties: Map<String, Value> = query_parameters().into_iter().map(one).collect();
    json!({
        "type": "object",
        "description": "A query for the values of a metric or a formula.",
        "anyOf": [{"required": ["metric"]}, {"required": ["formula"]}],
        "properties": properties,
        "additionalProperties": false,
        "example": {
            "metric": "page_view",
            "agg": ["count", "users"],
            "range": "24h",
            "step": "1h",
            "group_by": ["country_code"]
        },
    })
}

fn sql_answer() -> Value {
    let types =
        ["text", "integer", "number", "boolean", "timestamp", "date", "interval", "list", "map"];
    let columns = json!({
        "type": "object",
        "required": ["name", "type"],
        "properties": {
            "name": {"type": "string", "description": "Name of the column."},
            "type": {"type": "string", "enum": types, "description": "Type of its values."}
        }
    });
    json!({
        "type": "object",
        "required": ["columns", "rows", "row_count", "is_truncated", "took_ms", "receipt"],
        "properties": {
            "columns": {"type": "array", "items": columns, "description": "The columns, in order."},
            "rows": {
                "type": "array",
                "description": "One array per row, with one value per column. Times are in RFC \
                    3339 format.",
                "items": {"type": "array", "items": {}}
            },
            "row_count": {"type": "integer", "minimum": 0, "description": "Number of rows."},
            "is_truncated": {
                "type": "boolean",
                "description":
                    "Whether rows were omitted because the result exceeded `max_rows` or the \
                     maximum response size."
            },
            "took_ms": {
                "type": "integer",
                "minimum": 0,
                "description": "Duration of the statement, in milliseconds."
            },
            "receipt": {
                "type": "object", "description": "What the result covers.",
                "required": ["complete", "shards", "watermark", "sources", "counted"],
                "properties": {
                    "complete": {
                        "type": "boolean",
                        "description":
                            "Whether the result includes every write acknowledged before the \
                             request, and nothing is `uncounted`, `lost` or `expired`."
                    },
                    "shards": {"$ref": "#/components/schemas/ShardsAnswered"},
                    "watermark": {
                        "type": ["string", "null"],
                        "format": "date-time",
                        "description": "Event time up to which all on-time events are included. \
                            Null if no table was read."
                    },
                    "sources": {
                        "type": "array",
                        "items": {"type": "string"},
                        "description": "Tables that were read."
                    },
                    "counted": {
                        "type": "array",
                        "items": {"type": "string"},
                        "description": "Tables for which the metric engine computed the result, so \
                            that no file had to be read."
                    },
                    "expired": sql_expired(),
                    "lost": component("Lost"),
                    "uncounted": {
                        "type": "array",
                        "items": component("Uncounted"),
                        "description": "Times that metrics have not counted, unless the \
                            statement's filters exclude them. They are not cut to its range. \
                            Absent if there are none."
                    },
                },
            },
        },
    })
}

fn sql_expired() -> Value {
    json!({
        "type": "array",
        "description": "Tables that no longer have all rows of the period that the statement's \
            conditions on `time` ask for. Absent if there are none.",
        "items": {
            "type": "object",
            "required": ["table", "before"],
            "properties": {
                "table": {"type": "string", "description": "Name of the table."},
                "before": {
                    "type": "string",
                    "format": "date-time",
                    "description": "Rows before this time may be missing."
                },
            },
        },
    })
}

fn sql_tables() -> Value {
    let text = || json!({"type": "string"});
    let list = |of: Value| {
        let names: Vec<&String> = of.as_object().into_iter().flat_map(Map::keys).collect();
        json!({"type": "array", "items": {"type": "object", "required": names, "properties": of}})
    };
    let columns = list(json!({"name": text(), "type": text(), "about": text()}));
    json!({
        "type": "object",
        "required": ["tables", "functions"],
        "properties": {
            "tables": list(json!({"name": text(), "about": text(), "columns": columns})),
            "functions": list(json!({"name": text(), "signature": text(), "about": text()})),
        },
    })
}
