//! `GET /openapi.json`: the API as an OpenAPI 3.1 document, generated from the handlers. Routes are
//! only registered together with their description, so none is missing.

use std::sync::LazyLock;

use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::IntoResponse;
use bytes::Bytes;
use serde_json::{Value, json};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::event::RejectCode;
use tallymesh_protocol::query::answer::Answer;
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::limits::CONNECTION_BUFFER_BYTES_MAX;
use crate::openapi::{PageProblems, bodies, problems};
use crate::{AppState, access, routes_with};

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Tallymesh",
        description = "Counts product events exactly once as they arrive, and answers queries \
         about them. Every query result includes a receipt that describes how complete, fresh and \
         accurate it is. Times in requests are RFC 3339 or epoch milliseconds; times in responses \
         are RFC 3339 in UTC. Errors follow RFC 9457. New operations, parameters, fields and error \
         codes may be added at any time. Existing ones change only with a new version in the path.",
        license(name = "Apache-2.0", identifier = "Apache-2.0")
    ),
    tags(
        (
            name = "ingest",
            description = "Send events. A 2xx response means that they are durable and queryable."
        ),
        (
            name = "query",
            description =
                "Query metrics, events and user behaviour. Every result includes a receipt."
        ),
        (
            name = "catalogue",
            description = "Define and describe metrics, and describe events with schemas."
        ),
        (
            name = "dead letters",
            description = "Rejected events, which are stored and can be retried."
        ),
        (
            name = "dashboards",
            description = "Versioned dashboards, and annotations that appear on every chart."
        ),
        (
            name = "alerts",
            description = "Alert rules that are evaluated every minute, their incidents, and \
                notification channels."
        ),
        (name = "keys", description = "API keys and tenants."),
        (
            name = "tables",
            description = "A read-only Apache Iceberg REST catalogue that lets DuckDB, ClickHouse, \
                Python and others read all data as tables."
        ),
        (
            name = "operations",
            description = "Monitor the node and its cluster, and make changes to the cluster."
        ),
        (
            name = "legacy",
            description = "Flat lists of values, for dashboards built against the legacy API. The \
                receipt and cursor are returned in headers."
        ),
        (
            name = "prometheus",
            description = "Query the same data with PromQL. Responses and errors use the \
                Prometheus format, for Grafana and promtool."
        ),
        (
            name = "pages",
            description = "The dashboard, this documentation, and the OpenAPI document."
        ),
    ),
    components(
        schemas(
            Problem,
            ErrorCode,
            RejectCode,
            Answer,
            crate::read::named::NamedAnswer,
            crate::read::prometheus::ErrorBody,
            bodies::Event,
            bodies::Query
        )
    )
)]
// Everything except the operations, which come from the routes.
struct Frame;

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(get_document))
}

/// The OpenAPI document and its serialised form. It is identical on all nodes of the same version.
struct Document {
    value: Value,
    json: Bytes,
}

static DOCUMENT: LazyLock<Document> = LazyLock::new(|| {
    let (_, api) = routes_with(&[]).split_for_parts();
    let mut whole = Frame::openapi();
    whole.merge(api);
    let value = finished(serde_json::to_value(whole).unwrap_or_default());
    Document { json: serde_json::to_vec(&value).unwrap_or_default().into(), value }
});

pub fn document() -> &'static Value {
    &DOCUMENT.value
}

/// Get the OpenAPI document
///
/// Returns the OpenAPI 3.1 description of this API, for tools and code generators. `/docs` is the
/// human-readable version.
#[utoipa::path(
    get,
    path = "/openapi.json",
    operation_id = "get_openapi",
    tag = "pages",
    responses((status = 200, description = "The document.", body = Object), PageProblems)
)]
async fn get_document() -> impl IntoResponse {
    ([(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-cache")], DOCUMENT.json.clone())
}

/// Adds the parts that many operations have in common to the document: headers, access rules and
/// errors of the HTTP server.
fn finished(mut document: Value) -> Value {
    document["components"]["headers"] = json!({
        "RequestId": {
            "description": "Identifies the request in responses, logs and dead letters. Taken from \
                the client's `X-Request-Id` header, or generated.",
            "schema": {
                "type": "string", "minLength": 1, "maxLength": crate::limits::REQUEST_ID_BYTES_MAX
            },
        },
        "RetryAfter": {
            "description": "How many seconds to wait before sending the request again.",
            "schema": {"type": "integer", "minimum": 1}
        },
        "Receipt": {
            "description": "The receipt as JSON, for response formats that cannot include it in \
                the body.",
            "content": {"application/json": {"schema": {"$ref": "#/components/schemas/Receipt"}}},
        },
        "Cursor": {
            "description": "Cursor for the next page. Absent on the last page.",
            "schema": {"type": "string"}
        },
    });
    for (name, schema) in bodies::written() {
        document["components"]["schemas"][name] = schema;
    }
    document["components"]["securitySchemes"] = json!({
        "key": {
            "type": "http",
            "scheme": "bearer",
            "description": "An API key, as printed by `tallymesh keys create`. Until the first key \
                is created, requests from the node's own machine do not need one."
        },
        "key_in_address": {
            "type": "apiKey",
            "in": "query",
            "name": "key",
            "description": "An API key passed in the URL, for clients that cannot set headers, \
                such as beacons, event sources and WebSockets."
        },
    });
    let paths = document["paths"].as_object_mut().into_iter().flatten();
    let operations = paths.flat_map(|(path, methods)| {
        methods
            .as_object_mut()
            .into_iter()
            .flatten()
            .map(move |(method, operation)| (path, method, operation))
    });
    for (path, method, operation) in operations {
        let method =
            axum::http::Method::from_bytes(method.to_uppercase().as_bytes()).unwrap_or_default();
        // OpenAPI 3.1 allows names of roles here.
        operation["security"] = match access::of(&method, path).described() {
            None => json!([]),
            Some(scope) => json!([{"key": [scope]}, {"key_in_address": [scope]}]),
        };
        for (status, response) in operation["responses"].as_object_mut().into_iter().flatten() {
            response["headers"]["X-Request-Id"] = json!({"$ref": "#/components/headers/RequestId"});
            if ["429", "503", "507"].contains(&status.as_str())
                && response["content"].get(problems::MEDIA_TYPE).is_some()
            {
                response["headers"]["Retry-After"] =
                    json!({"$ref": "#/components/headers/RetryAfter"});
            }
            let is_bare = |content: &Value| {
                content.as_object().is_some_and(|types| {
                    types.iter().any(|(name, _)| name == "text/csv" || name.contains("arrow"))
                }) || content["application/json"]["schema"]["type"] == "array"
            };
            if status == "200" && is_bare(&response["content"]) {
                response["headers"]["Tallymesh-Receipt"] =
                    json!({"$ref": "#/components/headers/Receipt"});
                response["headers"]["Tallymesh-Cursor"] =
                    json!({"$ref": "#/components/headers/Cursor"});
            }
        }
        // The HTTP server refuses these requests itself, before the router sees them.
        operation["responses"]["414"] =
            json!({"description": "The URL is longer than 64 KiB. The response has no body."});
        operation["responses"]["431"] = json!({
            "description": format!(
                "The headers are larger than {} KiB. The response has no body.",
                CONNECTION_BUFFER_BYTES_MAX >> 10
            ),
        });
    }
    document
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_route_is_in_the_document_and_the_other_way_round() {
        let (router, _) = routes_with(&[]).split_for_parts();
        let shown = format!("{router:?}");
        let is_path = |text: &&str| text.starts_with('/') && !text.contains(' ');
        // Files of the pages, and the dashboard's routes, are not part of the API.
        let of_pages = |path: &&str| {
            path.starts_with("/assets/")
                || path.starts_with("/docs/")
                || path.starts_with("/sdk/")
                || access::PAGES.contains(path)
        };
        let routes: std::collections::BTreeSet<&str> = shown
            .split('"')
            .filter(is_path)
            .filter(|path| !of_pages(path) && !path.contains("axum_fallback"))
            .collect();
        let documented: std::collections::BTreeSet<&str> =
            document()["paths"].as_object().expect("paths").keys().map(String::as_str).collect();
        assert_eq!(routes, documented);
        assert!(documented.len() >= 16);
    }

    #[test]
    fn the_parameters_are_those_that_a_query_takes() {
        let operation = &document()["paths"]["/v1/query"]["get"];
        let mut documented: Vec<&str> = operation["parameters"]
            .as_array()
            .expect("a list")
            .iter()
            .filter_map(|p| p["name"].as_str())
            .collect();
        let mut taken: Vec<&str> =
            tallymesh_protocol::query::request::PARAMETERS.into_iter().chain(["format"]).collect();
        documented.sort_unstable();
        taken.sort_unstable();
        assert_eq!(documented, taken);
        for methods in document()["paths"].as_object().expect("paths").values() {
            for operation in methods.as_object().expect("methods").values() {
                for parameter in operation["parameters"].as_array().into_iter().flatten() {
                    let text = parameter["description"].as_str().unwrap_or_default();
                    assert!(
                        !text.is_empty()
                            && (parameter["schema"]["type"].is_string()
                                || parameter["schema"]["$ref"].is_string()),
                        "{parameter}"
                    );
                }
            }
        }
    }
}
