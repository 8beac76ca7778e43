//! `GET /v1/events`: lists raw events, for example those that make up a count.

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use tallymesh_protocol::query::events::{EventsPage, EventsQuery};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::caller::Caller;
use crate::openapi::{EventsParameters, QueryProblems};
use crate::request::{json, query_pairs};
use crate::{AppState, HttpProblem};

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(get_events))
}

/// List raw events
///
/// Returns individual events, newest first. `metric`, the time range and `filter` select exactly
/// the events that `/v1/query` counts; `filter` also accepts properties and ids. If there is a lot
/// of data to scan, a page may be returned before it is full. Use its `cursor` to continue.
#[utoipa::path(
    get, path = "/v1/events", operation_id = "get_events", tag = "query", params(EventsParameters),
    responses(
        (status = 200, description = "A page of events, newest first.", body = EventsPage),
        QueryProblems
    ))]
async fn get_events(
    State(app): State<AppState>,
    caller: Caller,
    uri: Uri,
) -> Result<Response, HttpProblem> {
    let page = app.queries.events(&caller, EventsQuery::parse(query_pairs(&uri)?)?).await?;
    Ok(json(&page))
}
