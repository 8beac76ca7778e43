//! `/v1/profiles`: profiles of users, which metrics can use as dimensions.

use std::collections::BTreeMap;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::header::ORIGIN;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::value::RawValue;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::limits::IDENTITY_BYTES_MAX;
use tallymesh_protocol::time::rfc3339;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::ingest::{encoding_of, for_senders, sent_at_ms};
use crate::caller::Caller;
use crate::ingest::AckStatus;
use crate::ingest::profiles::{ProfilesAck, ProfilesRequest};
use crate::openapi::{
    IngestProblems, ProfileBody, ProfileProblems, ProfilesBody, SetProfileProblems,
};
use crate::{App, AppState, HttpProblem, discard};

/// Builds the profile routes. Web pages may send profiles, as they do events, but may not read
/// them.
pub fn router(origins: &[String]) -> OpenApiRouter<AppState> {
    let of_one = OpenApiRouter::new().routes(routes!(get_profile, set_profile, forget_profile));
    for_senders(OpenApiRouter::new().routes(routes!(set_profiles)), origins).merge(of_one)
}

/// The profile of a user.
#[derive(Serialize, ToSchema)]
struct Profile {
    /// Id of the user.
    user_id: String,
    /// The properties.
    #[schema(value_type = BTreeMap<String, serde_json::Value>)]
    properties: BTreeMap<String, Box<RawValue>>,
    /// When a property last changed. Sending the profile back with this timestamp has no effect.
    #[schema(format = DateTime)]
    timestamp: String,
}

/// A deleted profile.
#[derive(Serialize, ToSchema)]
struct Forgotten {
    /// Id of the user, as given in the request. The response does not indicate whether a profile
    /// existed.
    user_id: String,
}

/// Send profiles
///
/// The body is a JSON object, an array, or one object per line. Properties are merged into the
/// existing profile; `null` removes a property. The response is sent once all updates are durable.
/// Events that arrive afterwards use the new profile.
#[utoipa::path(
    post, path = "/v1/profiles", operation_id = "set_profiles", tag = "ingest",
    request_body(
        content(
            (ProfilesBody = "application/json"),
            (String = "application/x-ndjson"),
            (String = "text/plain")
        ),
        description = "The profiles."
    ),
    responses(
        (
            status = 200,
            description = "The profiles were saved. Rejected ones are listed.",
            body = ProfilesAck
        ),
        (
            status = 422,
            description = "Every profile was rejected. The body says why.",
            body = ProfilesAck
        ),
        IngestProblems,
    ),
)]
async fn set_profiles(
    State(app): State<AppState>,
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, HttpProblem> {
    take(&app, caller, None, &uri, &headers, body).await
}

/// Update a user's profile
///
/// Properties are merged into the existing profile; `null` removes a property.
#[utoipa::path(
    put,
    path = "/v1/profiles/{user}",
    operation_id = "set_profile",
    tag = "ingest",
    params(("user" = String, Path, description = "Id of the user, as in an event's `user_id`.")),
    request_body = ProfileBody,
    responses(
        (status = 200, description = "The profile was saved.", body = ProfilesAck),
        (
            status = 422,
            description = "The profile was rejected. The body says why.",
            body = ProfilesAck
        ),
        SetProfileProblems,
    ),
)]
async fn set_profile(
    State(app): State<AppState>,
    caller: Caller,
    Path(user): Path<String>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, HttpProblem> {
    take(&app, caller, Some(checked(user)?), &uri, &headers, body).await
}

async fn take(
    app: &App,
    caller: Caller,
    user: Option<String>,
    uri: &Uri,
    headers: &HeaderMap,
    mut body: Body,
) -> Result<Response, HttpProblem> {
    let request = ProfilesRequest {
        encoding: encoding_of(headers)?,
        sent_at_ms: sent_at_ms(uri)?,
        is_of_page: headers.contains_key(ORIGIN),
        caller,
        user,
    };
    match app.ingest.take_profiles(request, &mut body).await {
        Ok(ack) => {
            let status = if ack.status == AckStatus::Rejected {
                StatusCode::UNPROCESSABLE_ENTITY
            } else {
                StatusCode::OK
            };
            Ok((status, Json(ack)).into_response())
        }
        Err(problem) => {
            if problem.code != ErrorCode::RequestTimeout {
                discard(&mut body, &app.config).await;
            }
            Err(problem.into())
        }
    }
}

/// Get a user's profile
#[utoipa::path(
    get,
    path = "/v1/profiles/{user}",
    operation_id = "get_profile",
    tag = "query",
    params(("user" = String, Path, description = "Id of the user, as in an event's `user_id`.")),
    responses((status = 200, description = "The profile.", body = Profile), ProfileProblems))]
async fn get_profile(
    State(app): State<AppState>,
    caller: Caller,
    Path(user): Path<String>,
) -> Result<Json<Profile>, HttpProblem> {
    let user_id = checked(user)?;
    let known = app.ingest.profile(&caller, &user_id).await?;
    let known = known.ok_or_else(|| {
        Problem::new(ErrorCode::NotFound, format!("there is no profile of the user `{user_id}`"))
            .field("user")
    })?;
    let json = |text: String| {
        RawValue::from_string(text).map_err(|e| Problem::new(ErrorCode::Internal, e.to_string()))
    };
    let properties = known
        .values()
        .map(|property| Ok((property.name.to_owned(), json(property.value.json().into_owned())?)));
    let properties = properties.collect::<Result<_, Problem>>()?;
    Ok(Json(Profile { user_id, properties, timestamp: rfc3339(known.newest_ms()) }))
}

/// Delete a user's profile
///
/// For 30 days, late-arriving older values cannot recreate the profile. Existing counts are not
/// affected, and raw events keep their profile values until they expire (`retention.raw`).
#[utoipa::path(
    delete,
    path = "/v1/profiles/{user}",
    operation_id = "forget_profile",
    tag = "ingest",
    params(("user" = String, Path, description = "Id of the user, as in an event's `user_id`.")),
    responses(
        (status = 200, description = "The profile was deleted.", body = Forgotten), ProfileProblems
    ))]
async fn forget_profile(
    State(app): State<AppState>,
    caller: Caller,
    Path(user): Path<String>,
) -> Result<Json<Forgotten>, HttpProblem> {
    let user_id = checked(user)?;
    app.ingest.forget_profile(&caller, &user_id).await?;
    Ok(Json(Forgotten { user_id }))
}

fn checked(user: String) -> Result<String, Problem> {
    if user.len() <= IDENTITY_BYTES_MAX {
        return Ok(user);
    }
    let detail = format!(
        "the user id has {} bytes, and at most {IDENTITY_BYTES_MAX} are allowed",
        user.len()
    );
    Err(Problem::new(ErrorCode::BadRequest, detail).field("user").limit(IDENTITY_BYTES_MAX as u64))
}
