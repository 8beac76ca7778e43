//! Handlers for journey queries, which follow people from event to event: funnels (`/v1/funnel`,
//! `/v1/funnel/explain`), sessions, retention and paths.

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
/// Returns how many people completed a sequence of events within `window` of the first event. Each
/// person counts once, based on the attempt that got furthest. Anonymous activity is attributed to
/// a user as soon as one event has both ids. People who still have time to convert are counted as
/// `open`, not as dropped. Nothing has to be defined in advance. Funnels reach back as far as
/// `retention.journeys`, or `retention.raw` if they filter or group by properties.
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
/// Explains the outcome for one person (`user`), or for the most recent people to leave the funnel
/// at a step (`at`, `state`). Returns their events, how far they got, and why they got no further.
#[utoipa::path(
    get,
    path = "/v1/funnel/explain",
    operation_id = "explain_funnel",
    tag = "query",
    params(ExplainParameters),
    responses(
        (
            status = 200,
            description = "The people, most recent entrants first.",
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
/// A session is a sequence of one person's events with no pause longer than `gap`. Nothing else
/// ends a session, and it is counted in the time step in which it began. With `by=id`, sessions are
/// defined by the session ids that clients sent instead.
#[utoipa::path(
    get,
    path = "/v1/sessions",
    operation_id = "get_sessions",
    tag = "query",
    params(SessionParameters),
    responses(
        (
            status = 200,
            description = "Sessions sorted by time, then by group size.",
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
/// Groups people into cohorts by the period of their first `start` event, and returns how many had
/// a `return` event in each subsequent period. Periods still in progress are marked as incomplete
/// and excluded from the mean.
#[utoipa::path(
    get,
    path = "/v1/retention",
    operation_id = "get_retention",
    tag = "query",
    params(RetentionParameters),
    responses(
        (status = 200, description = "Retention by cohort.", body = RetentionAnswer),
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
/// Returns what people did next, starting from their first `start` event, or what they did before
/// their first `end` event. Repeats of the same step count as one. Every column includes everyone,
/// so the counts add up.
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
