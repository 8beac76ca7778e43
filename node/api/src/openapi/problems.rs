//! The errors that each operation can return, by status.

use std::collections::BTreeMap;

use tallymesh_protocol::error::ErrorCode;
use tallymesh_protocol::error::ErrorCode::*;
use utoipa::IntoResponses;
use utoipa::openapi::schema::{AllOfBuilder, ObjectBuilder, Ref, Type};
use utoipa::openapi::{ContentBuilder, RefOr, Response, ResponseBuilder};

pub const MEDIA_TYPE: &str = "application/problem+json";

/// Errors of every operation: a malformed request, a missing key or permission, an overloaded node,
/// or a bug.
const ANY: [ErrorCode; 8] = [
    BadRequest,
    Unauthorized,
    Forbidden,
    UriTooLong,
    HeadTooLarge,
    Overloaded,
    RateLimited,
    Internal,
];
const QUERY: [ErrorCode; 14] = [
    UnknownMetric,
    BadParameter,
    BadRange,
    BadTimeZone,
    UnknownDimension,
    TooManyPoints,
    TooManyCells,
    GrainUnavailable,
    ShardUnavailable,
    StorageFailed,
    ShuttingDown,
    WriteNotVisible,
    QueryTimeout,
    QueryCancelled,
];
const BODY: [ErrorCode; 2] = [RequestTimeout, BodyTooLarge];
const WRITE: [ErrorCode; 5] =
    [ShardUnavailable, PartlyDurable, ShuttingDown, StorageFailed, DiskFull];

type Responses = BTreeMap<String, RefOr<Response>>;

macro_rules! problems {
    ($($(#[$doc:meta])* $name:ident: $($codes:expr),+;)+) => {$(
        $(#[$doc])*
        pub enum $name {}

        impl IntoResponses for $name {
            fn responses() -> Responses {
                responses([&ANY[..], $(&$codes[..]),+].concat())
            }
        }
    )+};
}

problems! {
    /// Errors of simple `GET` requests.
    PageProblems: [];
    FoundProblems: [NotFound];
    ReadyProblems: [BadParameter, ShardUnavailable, ShuttingDown, DiskFull];
    QueryProblems: QUERY;
    NamedProblems: QUERY, [NotFound];
    /// Errors of reading the text of a named query, which may be in a file.
    NamedTextProblems: [NotFound, StorageFailed];
    CancelProblems: [NotFound];
    QueryBodyProblems: QUERY, BODY, [EmptyBody, BadJson];
    IngestProblems: BODY,
    WRITE,
    [EmptyBody, BadJson, BadEncoding, TooManyEvents, UnsupportedMediaType, UnsupportedEncoding];
    /// Errors of listing dead letters.
    StoredProblems: [BadParameter, StorageFailed];
    /// Errors of reading or deleting a profile.
    ProfileProblems: WRITE, [NotFound, QueryTimeout];
    /// Errors of sending profiles.
    SetProfileProblems: BODY,
    WRITE,
    [
        NotFound,
        EmptyBody,
        BadJson,
        BadEncoding,
        TooManyEvents,
        UnsupportedMediaType,
        UnsupportedEncoding
    ];
    RetryProblems: BODY, WRITE, [BadJson, BadParameter];
    /// Errors of requests that change the cluster.
    ChangeProblems: BODY, WRITE, [EmptyBody, BadJson, BadParameter];
    RemoveProblems: BODY, WRITE, [NotFound, BadParameter];
    /// Errors of lookups with parameters.
    LookupProblems: [NotFound, BadParameter, BadRange];
    /// Errors of replacing a document, which somebody else may have changed in the meantime.
    ReplaceProblems: BODY, WRITE, [NotFound, EmptyBody, BadJson, BadParameter, BadRange, Conflict];
    /// Errors of turning a query into a metric.
    KeepProblems: QUERY, WRITE, BODY;
    /// Errors of changing a named object.
    ChangeOneProblems: BODY, WRITE, [NotFound, EmptyBody, BadJson, BadParameter];
    RepairProblems: BODY, WRITE, [NotFound, EmptyBody, BadJson, BadParameter, Overloaded];
    /// Errors of saving an alert rule, whose queries are run first as a check.
    RuleProblems: QUERY, BODY, WRITE, [NotFound, EmptyBody, BadJson, Conflict];
    /// Errors of deleting events, which are looked up first.
    TakeBackProblems: QUERY, BODY, WRITE, [NotFound, EmptyBody, BadJson];
    TableProblems: [NotFound, ShardUnavailable];
    TailProblems: [BadParameter];
    LiveProblems: QUERY, [NotFound];
}

/// Errors of the Prometheus API: its own, and problem documents from the layers around it.
pub enum PrometheusProblems {}

impl IntoResponses for PrometheusProblems {
    fn responses() -> Responses {
        let mut all = responses([&ANY[..], &[NotFound]].concat());
        for (status, description) in [
            ("400", "`bad_data`: the request or the expression is invalid, or exceeds a limit."),
            ("413", "`bad_data`: the body is too large."),
            (
                "422",
                "`execution`: part of the expression is not supported or cannot be evaluated; the \
                 error says which part.",
            ),
            ("500", "`internal`: an error in the node."),
            (
                "503",
                "`timeout` or `unavailable`: a shard did not respond, or the node or this client \
                 has too many requests. `canceled`: the query was cancelled.",
            ),
        ] {
            let content = ContentBuilder::new()
                .schema(Some(Ref::from_schema_name("PrometheusError")))
                .build();
            if let RefOr::T(response) =
                all.entry(status.to_owned()).or_insert_with(|| RefOr::T(Response::new("")))
            {
                response.description =
                    format!("{description} {}", response.description).trim_end().to_owned();
                response.content.insert("application/json".to_owned(), RefOr::T(content));
            }
        }
        all
    }
}

fn responses(mut codes: Vec<ErrorCode>) -> Responses {
    codes.sort_by_key(|code| (code.status(), code.as_str()));
    codes.dedup();
    let of_status = |codes: &[ErrorCode]| {
        let names: Vec<&str> = codes.iter().map(|code| code.as_str()).collect();
        // The general schema of an error, restricted to the possible codes.
        let code = ObjectBuilder::new().property(
            "code",
            ObjectBuilder::new().schema_type(Type::String).enum_values(Some(names)),
        );
        let schema = AllOfBuilder::new().item(Ref::from_schema_name("Problem")).item(code);
        let description: Vec<String> =
            codes.iter().map(|code| format!("`{}`: {}.", code.as_str(), code.title())).collect();
        let content = ContentBuilder::new().schema(Some(schema)).build();
        RefOr::T(
            ResponseBuilder::new()
                .description(description.join(" "))
                .content(MEDIA_TYPE, content)
                .build(),
        )
    };
    codes
        .chunk_by(|a, b| a.status() == b.status())
        .map(|codes| (codes[0].status().to_string(), of_status(codes)))
        .collect()
}
