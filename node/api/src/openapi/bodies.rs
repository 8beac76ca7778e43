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
        "description": "An event in the envelope of CloudEvents 1.0. Entries of `data` with the \
            name of a field of `Event`, such as `user_id`, set that field; all others become \
            properties.",
        "required": ["specversion", "type", "source", "id"],
        "properties": {
            "specversion": {
                "type": "string", "description": "Version of CloudEvents.", "example": "1.0"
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
                "description": "Event time; the time of arrival by default."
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
    QueryAnswer: json!({"description": "The answer to one query, or the results of several.", "oneOf": [component("Answer"), {
        "type": "object",
        "description": "One result for each query, in the same order: an answer or an error.",
        "required": ["results"],
        "properties": {
            "results": {
                "type": "array", "items": {"oneOf": [component("Answer"), component("Problem")]}
            }
        },
    }]}), [Answer, Problem];
    /// The answer to a named query. Built-in queries have their own format; all others return rows.
    NamedQueryAnswer: json!({"description": "The answer to a built-in query, or the rows of a named query in SQL.", "oneOf": [component("NamedAnswer"), {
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
                "description": "One list for each row, with a value for each column."
            },
            "row_count": {"type": "integer", "description": "Number of rows."},
            "is_truncated": {
                "type": "boolean", "description": "Whether there are more rows than these."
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
            "description": "Value of a `group_by` dimension; null if events have none."
        },
        "example": {"country": "US", "value": 1_500_000},
    }), [];
    /// Rows as an Arrow IPC stream.
    ArrowStream: json!({
        "type": "string",
        "format": "binary",
        "description": "An Arrow IPC stream with the columns `time` (timestamp in milliseconds, UTC), one text column for \
         each dimension, `events` as `uint64`, and other values as `float64`. The metadata of the schema has \
         the `receipt` as JSON, and a `cursor` if there are more rows.",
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
        "description": "Which dead letters to send again; all of them by default.",
        "properties": {"ids": {
            "type": ["array", "null"],
            "description": "Ids of dead letters, as in the list.",
            "items": {
                "oneOf": [
                    {"type": "string", "pattern": "^[0-9]{1,19}$"},
                    {"type": "integer", "minimum": 0}
                ]
            },
            "maxItems": RETRY_IDS_MAX,
        },
        "event": {
            "type": ["string", "null"],
            "description": "Name of an event, instead of `ids`: all its dead letters."
        }},
        "additionalProperties": false,
    }), [];
}

fn profile() -> Value {
    json!({
        "type": "object",
        "description": "Properties of a user. They are added to the profile: `null` removes a \
            property, and those that are not mentioned stay.",
        "properties": {
            "user_id": {"type": ["string", "integer", "null"], "maxLength": IDENTITY_BYTES_MAX,
                "description": "The same id as in events. Required, unless it is in the path."},
            "properties": {"type": ["object", "null"], "additionalProperties": true,
                "description": format!(
                    "The properties, at most {PROFILE_PROPERTIES_MAX} per user. Values of more \
                     than {DIMENSION_BYTES_MAX} bytes are left out, and the answer lists them."
                )},
            "timestamp": {"type": ["string", "number", "null"],
                "description": "When this was true, written as in events; now by default. It does \
                    not overwrite newer values."},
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
        "description": "What events of a name should look like: a subset of JSON Schema for their \
            properties, with a version. Nothing is ever removed from an event because of it.",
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
                    allowed stay allowed. By default it is the next version."},
            "mode": {"type": "string", "enum": ["observe", "warn", "enforce"], "default": "observe",
                "description": "What happens to events that differ. `observe`: they count, and the \
                    differences are shown. `warn`: the response to the sender lists them, too. \
                    `enforce`: the event is rejected and kept as a dead letter."},
            "owner": {"type": "string", "description": "The person or team to ask about it."},
            "description": {"type": "string", "description": "What the event means."},
            "properties": {"type": "object", "description": "A rule for each property, by name. Fields of the event, such as `value`, have their own names.", "additionalProperties": {
                "type": "object",
                "description": "Which values are allowed. Null is always allowed.",
                "properties": {
                    "type": {
                        "description": "Type of the value, or several.",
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
                        "description": "Maximum length of a text, in characters."
                    },
                    "pattern": {
                        "type": "string",
                        "description":
                            "A regular expression that has to match some part of the text."
                    },
                    "items": {
                        "type": "object",
                        "description": "A rule of this form for each item of a list."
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
            "additionalProperties": {"type": "boolean", "description": "The same as `additional`."},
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
        "description": "An event. Invalid events are rejected one by one, with their position and \
            the reason; all others count.",
        "anyOf": [{"required": ["event"]}, {"required": ["event_name"]}],
        "properties": {
            "event_id": {"type": ["string", "integer", "null"], "maxLength": EVENT_ID_BYTES_MAX,
                "description": "Identifies the event, so that it counts once even if it is sent \
                    again with the same name, source, device and country. Without it, an id is \
                    generated."},
            "event": {
                "type": "string",
                "minLength": 1,
                "maxLength": EVENT_NAME_BYTES_MAX,
                "description": "Name of the event. It must not have control characters."
            },
            "event_name": {
                "type": "string",
                "minLength": 1,
                "maxLength": EVENT_NAME_BYTES_MAX,
                "description": "The same as `event`."
            },
            "timestamp": {"type": ["string", "number", "null"],
                "description": "Event time: RFC 3339, or epoch milliseconds (values below 1e11 are seconds). Without it, \
                 `@timestamp`, `event_time`, `event_timestamp` or `occurred_at` is used, in upper or lower \
                 case, and otherwise the time of arrival. The answer then counts the event in `without_time`."},
            "session_id": identity(
                "Id of the session, for the number of distinct `sessions`. Null and empty ids do \
                 not count."
            ),
            "user_id": identity(
                "Id of the user, for the number of distinct `users`. Null and empty ids do not \
                 count."
            ),
            "anonymous_id": identity(
                "Id of a device or browser, as long as the user is unknown. It counts as a \
                 distinct user if there is no `user_id`."
            ),
            "source": text(
                "Where the event comes from, such as `web` or `ios`. A dimension of every event. \
                 Numbers and booleans become text, and values of more than 1,024 bytes count as \
                 `__other__`."
            ),
            "device_type": text(
                "Type of the device. A dimension of every event. `device` means the same."
            ),
            "country_code": text(
                "Code of the country. A dimension of every event. `country` means the same."
            ),
            "value": {
                "type": ["number", "string", "null"],
                "description": "A number, from which `sum`, `min`, `max`, `avg`, `last` and \
                    percentiles are computed. It may be in quotes."
            },
            "weight": {"type": ["number", "string", "null"], "description":
                "How many events this one stands for, from 0.000001 to 1,000,000; 1 by default. \
                 `count` is the sum of the weights, and `sum`, `avg` and percentiles respect \
                 them."},
            "schema_version": text(
                "Version of the event's schema. By default it is that of the `Schema-Version` \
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
                "description": "One list for each row, with a value for each column. Times are \
                    written as RFC 3339.",
                "items": {"type": "array", "items": {}}
            },
            "row_count": {"type": "integer", "minimum": 0, "description": "Number of rows."},
            "is_truncated": {
                "type": "boolean",
                "description":
                    "Whether there are more rows than `max_rows`, or than an answer can have."
            },
            "took_ms": {
                "type": "integer",
                "minimum": 0,
                "description": "Duration of the statement, in milliseconds."
            },
            "receipt": {
                "type": "object", "description": "What the answer covers.",
                "required": ["complete", "shards", "watermark", "sources", "counted"],
                "properties": {
                    "complete": {
                        "type": "boolean",
                        "description":
                            "Whether the answer includes every write that was acknowledged before."
                    },
                    "shards": {"$ref": "#/components/schemas/ShardsAnswered"},
                    "watermark": {
                        "type": ["string", "null"],
                        "format": "date-time",
                        "description": "Event time up to which all events that arrived in time are \
                            included. Null if no table was read."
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
