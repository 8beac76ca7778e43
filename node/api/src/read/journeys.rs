//! Queries that follow people: funnels (`/v1/funnel`, `/v1/funnel/explain`), sessions, retention
//! and paths.

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use tallymesh_protocol::query::journeys::{
    ExplainQuery, Explained, FunnelAnswer, FunnelQuery, PathsAnswer, PathsQuery, RetentionAnswer,
    RetentionQuery, SessionsAnswer, SessionsQuery,
};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::caller::Caller;
use crate::openapi::{
    ExplainParameters, FunnelParameters, PathParameters, QueryProblems, RetentionParameters,
    SessionParameters,
};
use crate::request::{json, query_pairs};
use crate::{AppState, HttpProblem};

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(get_funnel))
        .routes(routes!(explain_funnel))
        .routes(routes!(get_sessions))
        .routes(routes!(get_retention))
        .routes(routes!(get_paths))
}

/// Get a funnel
///
/// How many people did one event after another, within a `window` after the first. Each person
/// counts once, with the attempt that led furthest. What somebody did anonymously counts for the
/// user as soon as one event has both ids. People who still have time are `open`, not lost. Funnels
/// are computed from the events themselves, for as long as these are stored (`retention.raw`), so
/// nothing has to be defined in advance.
#[utoipa::path(
    get, path = "/v1/funnel", operation_id = "get_funnel", tag = "query", params(FunnelParameters),
    responses(
        (
            status = 200,
            description = "Number of people who reached each step.",
            body = FunnelAnswer
        ),
        QueryProblems
    ))]
async fn get_funnel(
    State(app): State<AppState>,
    caller: Caller,
    uri: Uri,
) -> Result<Response, HttpProblem> {
    Ok(json(&app.queries.funnel(&caller, FunnelQuery::parse(query_pairs(&uri)?)?).await?))
}

/// Explain where people left a funnel
///
/// For one person (`user`), or for the last people who left the funnel at a step (`at`, `state`):
/// their events, how far they came, and a sentence that says why they came no further.
#[utoipa::path(
    get,
    path = "/v1/funnel/explain",
    operation_id = "explain_funnel",
    tag = "query",
    params(ExplainParameters),
    responses(
        (
            status = 200,
            description = "The people, beginning with those who entered last.",
            body = Explained
        ),
        QueryProblems
    ))]
async fn explain_funnel(
    State(app): State<AppState>,
    caller: Caller,
    uri: Uri,
) -> Result<Response, HttpProblem> {
    Ok(json(&app.queries.explain_funnel(&caller, ExplainQuery::parse(query_pairs(&uri)?)?).await?))
}

/// Count sessions
///
/// A session consists of somebody's events without a pause longer than `gap`. Nothing else ends it,
/// and it counts for the step of time in which it began. With `by=id`, the ids that clients sent
/// decide instead.
#[utoipa::path(
    get,
    path = "/v1/sessions",
    operation_id = "get_sessions",
    tag = "query",
    params(SessionParameters),
    responses(
        (
            status = 200,
            description = "Sessions in order of time, then by size of the group.",
            body = SessionsAnswer
        ),
        QueryProblems
    ))]
async fn get_sessions(
    State(app): State<AppState>,
    caller: Caller,
    uri: Uri,
) -> Result<Response, HttpProblem> {
    Ok(json(&app.queries.sessions(&caller, SessionsQuery::parse(query_pairs(&uri)?)?).await?))
}

/// Get retention
///
/// Groups people by the period in which they first did `start`, and returns how many of them did
/// `return` in each following period. Periods that are not over are marked, and do not count for
/// the mean.
#[utoipa::path(
    get,
    path = "/v1/retention",
    operation_id = "get_retention",
    tag = "query",
    params(RetentionParameters),
    responses(
        (status = 200, description = "People who came back, by cohort.", body = RetentionAnswer),
        QueryProblems
    ))]
async fn get_retention(
    State(app): State<AppState>,
    caller: Caller,
    uri: Uri,
) -> Result<Response, HttpProblem> {
    Ok(json(&app.queries.retention(&caller, RetentionQuery::parse(query_pairs(&uri)?)?).await?))
}

/// Get paths
///
/// What people do next, beginning with their first `start`. Repetitions of the same step count as
/// one. Each column includes everybody, so that the numbers add up.
#[utoipa::path(
    get, path = "/v1/paths", operation_id = "get_paths", tag = "query", params(PathParameters),
    responses(
        (
            status = 200,
            description = "The steps, and how many people went from one to the next.",
            body = PathsAnswer
        ),
        QueryProblems
    ))]
async fn get_paths(
    State(app): State<AppState>,
    caller: Caller,
    uri: Uri,
) -> Result<Response, HttpProblem> {
    Ok(json(&app.queries.paths(&caller, PathsQuery::parse(query_pairs(&uri)?)?).await?))
}
