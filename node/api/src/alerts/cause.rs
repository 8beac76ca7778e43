//! `/v1/incidents/{id}/cause`: finds out what the events of an incident have in common.

use axum::Json;
use axum::extract::{Path, State};
use tallymesh_node_services::alerts::{RULES, cause, rule, standing};
use tallymesh_protocol::alert::{Cause, Incident, Rule};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::time::{HOUR_MS, MINUTE_MS};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::responses::ShownCause;
use crate::caller::Caller;
use crate::openapi::NamedProblems;
use crate::{App, AppState, HttpProblem};

/// How long the result of a search is reused while an incident lasts. The time is shorter if
/// nothing was found, because more events may reveal a cause.
const FOUND_MS: i64 = HOUR_MS;
const NOT_FOUND_MS: i64 = 5 * MINUTE_MS;

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(find))
}

/// Find the cause of an incident
///
/// Compares each value of each property against the rest and finds when one of them began to
/// deviate, even if the alert fired much later. The result is stored with the incident. The first
/// request may take a few seconds.
#[utoipa::path(
    get,
    path = "/v1/incidents/{id}/cause",
    operation_id = "find_cause",
    tag = "alerts",
    params(("id" = String, Path, description = "Id of the incident, as in `GET /v1/incidents`.")),
    responses(
        (
            status = 200,
            description = "The values that changed differently from the rest.",
            body = ShownCause
        ),
        NamedProblems
    ))]
async fn find(
    State(app): State<AppState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<ShownCause>, HttpProblem> {
    let (name, rule, incident) = incident(&app, &caller, &id).ok_or_else(|| {
        Problem::new(ErrorCode::NotFound, "there is no such incident").field("id")
    })?;
    if !rule.fleet.is_empty() || incident.unknown.is_some() {
        let detail = "this incident is about the cluster itself, not about events: see `tallymesh \
                      cluster status`";
        return Err(Problem::new(ErrorCode::BadParameter, detail).field("id").into());
    }
    if let Some(known) =
        incident.cause.as_ref().filter(|cause| holds(cause, &incident, app.now_ms()))
    {
        return Ok(Json(known.into()));
    }
    let found = cause::find(&app, &caller, &rule, &incident).await?;
    cause::store(&app, &caller, &name, &id, &found).await;
    Ok(Json((&found).into()))
}

fn incident(app: &App, caller: &Caller, id: &str) -> Option<(String, Rule, Incident)> {
    let agreed = app.router.agreed();
    let (state, tenant) = (agreed.state(), caller.tenant.as_str());
    state.documents.of(tenant, RULES).find_map(|(name, document)| {
        let (_, mut standing) = standing(state, tenant, name);
        let found = standing.incident_mut(id)?.clone();
        Some((name.to_owned(), rule(document).ok()?, found))
    })
}

/// Whether an earlier result can be reused instead of searching again.
fn holds(cause: &Cause, incident: &Incident, now_ms: i64) -> bool {
    let is_found = !cause.suspects.is_empty();
    let is_of_all = incident.to_ms.is_some_and(|to_ms| is_found || cause.at_ms >= to_ms);
    is_of_all || now_ms - cause.at_ms < if is_found { FOUND_MS } else { NOT_FOUND_MS }
}
