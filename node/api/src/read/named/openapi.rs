//! `/v1/named/openapi.json`: describes the named SQL queries as a separate API, for code
//! generators.

use axum::Json;
use axum::extract::State;
use serde_json::{Map, Value, json};

use super::user_defined::{Listed, known};
use crate::AppState;
use crate::caller::Caller;
use crate::named::{Kind, Parameter};
use crate::openapi::PageProblems;

/// Get the OpenAPI document for named queries
///
/// Returns an OpenAPI 3.1 document with one operation for each named SQL query, including its
/// parameters.
#[utoipa::path(
    get, path = "/v1/named/openapi.json", operation_id = "get_named_openapi", tag = "query",
    responses(
        (status = 200, description = "The queries that the caller may run.", body = Object),
        PageProblems
    ))]
pub(super) async fn get_document(State(app): State<AppState>, caller: Caller) -> Json<Value> {
    Json(document(&known(&app, &caller).await))
}

fn document(queries: &[Listed]) -> Value {
    let paths: Map<String, Value> = queries
        .iter()
        .filter(|query| query.problem.is_none())
        .map(|query| (format!("/v1/named/{}", query.name), json!({"get": operation(query)})))
        .collect();
    let column = json!({
        "type": "object",
        "required": ["name", "type"],
        "properties": {"name": {"type": "string"}, "type": {"type": "string"}}
    });
    json!({
        "openapi": "3.1.0",
        "info": {"title": "Named queries", "version": env!("CARGO_PKG_VERSION")},
        "paths": paths,
        "components": {
            "schemas": {
                "Rows": {
                    "type": "object",
                    "required": ["columns", "rows", "row_count", "is_truncated"],
                    "properties": {
                        "columns": {"type": "array", "items": column},
                        "rows": {
                            "type": "array",
                            "items": {"type": "array"},
                            "description": "One array per row, with one value per column."
                        },
                        "row_count": {"type": "integer"},
                        "is_truncated": {
                            "type": "boolean",
                            "description": "Whether there are more rows than were returned."
                        },
                    },
                },
                "Problem": {
                    "type": "object",
                    "required": ["title", "status", "detail", "code"],
                    "properties": {
                        "title": {"type": "string"},
                        "status": {"type": "integer"},
                        "detail": {
                            "type": "string",
                            "description": "What is wrong, and what to do about it."
                        },
                        "code": {"type": "string"},
                        "field": {"type": "string", "description": "The parameter with the error."},
                    },
                },
            },
            "securitySchemes": {
                "key": {"type": "http", "scheme": "bearer"},
                "key_in_address": {"type": "apiKey", "in": "query", "name": "key"},
            },
        },
        "security": [{"key": []}, {"key_in_address": []}],
    })
}

fn operation(query: &Listed) -> Value {
    let format = json!({
        "name": "format",
        "in": "query",
        "schema": {"type": "string", "enum": ["json", "csv", "sheet"], "default": "json"}
    });
    let rows = json!({"$ref": "#/components/schemas/Rows"});
    let problem = json!({"$ref": "#/components/schemas/Problem"});
    json!({
        "operationId": query.name,
        "summary": if query.title.is_empty() { &query.name } else { &query.title },
        "description": query.about,
        "parameters": query.parameters.iter().map(parameter).chain([format]).collect::<Vec<_>>(),
        "responses": {
            "200": {
                "description": format!("Rows, at most {} s old.", query.cache_ms.div_ceil(1_000)),
                "content": {
                    "application/json": {"schema": rows}, "text/csv": {"schema": {"type": "string"}}
                },
            },
            "default": {
                "description": "An error.",
                "content": {"application/problem+json": {"schema": problem}}
            },
        },
    })
}

fn parameter(Parameter { name, kind, default, about }: &Parameter) -> Value {
    let mut schema = match kind {
        Kind::Text => json!({"type": "string"}),
        Kind::Integer => json!({"type": "integer"}),
        Kind::Number => json!({"type": "number"}),
        Kind::Boolean => json!({"type": "boolean"}),
        Kind::Timestamp => json!({"type": "string", "format": "date-time"}),
        Kind::Date => json!({"type": "string", "format": "date"}),
        Kind::Interval => json!({"type": "string", "examples": ["24h", "7d"]}),
    };
    // A default of null means that the parameter can be left out. Defaults of intervals are
    // omitted, because their stored format differs from the format in URLs.
    if let Some(default) =
        default.as_ref().filter(|default| !default.is_null() && *kind != Kind::Interval)
    {
        schema["default"] = default.clone();
    }
    json!({
        "name": name,
        "in": "query",
        "required": default.is_none(),
        "description": about,
        "schema": schema
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_has_no_default_has_to_be_said() {
        let of = |declared: &str| parameter(&Parameter::read(declared).expect(declared));
        assert_eq!(of("days: integer = 7")["schema"], json!({"type": "integer", "default": 7}));
        let required = ["days: integer", "days: integer = 7", "source: text = null"]
            .map(|declared| of(declared)["required"].clone());
        assert_eq!(required, [json!(true), json!(false), json!(false)]);
    }
}
