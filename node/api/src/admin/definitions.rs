//! `/v1/definitions`: defines metrics in addition to the default metric of each event name. A
//! definition applies to events that arrive after it.

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::Uri;
use serde::{Deserialize, Serialize};
use tallymesh_node_services::replay::uncounted;
use tallymesh_protocol::definition::{DefinitionSet, MetricDefinition};
use tallymesh_protocol::error::{ErrorCode, Problem};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::caller::Caller;
use crate::openapi::{ChangeProblems, PageProblems, RemoveProblems, SchemaParameters};
use crate::request::is_dry_run;
use crate::{App, AppState, HttpProblem, json_body};

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(list, replace, add)).routes(routes!(remove))
}

/// All defined metrics.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = DefinitionSet)]
struct Definitions {
    /// Version of the set, incremented on every change. An update must include the version it is
    /// based on, and is rejected if that version is not current.
    version: u64,
    /// The definitions.
    #[schema(value_type = Vec<Object>)]
    definitions: Vec<MetricDefinition>,
    /// In the answer to a change: which metrics keep counts from an earlier definition of their
    /// name, and how to replace those. Ignored in requests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

fn current(app: &App, caller: &Caller) -> Definitions {
    let set = app.router.definitions_of(&caller.tenant);
    Definitions {
        version: set.version(),
        definitions: set.iter().map(|compiled| compiled.definition.clone()).collect(),
        warnings: Vec::new(),
    }
}

async fn change(
    app: &App,
    caller: &Caller,
    wanted: Definitions,
) -> Result<Json<Definitions>, HttpProblem> {
    let warnings = app.router.earlier_counts(&caller.tenant, &wanted.definitions).await;
    app.router.define(&caller.author(), &caller.tenant, wanted.version, wanted.definitions).await?;
    uncounted::survey_briefly(&app.router).await;
    app.router.await_metadata_everywhere().await;
    Ok(Json(Definitions { warnings, ..current(app, caller) }))
}

/// List defined metrics
#[utoipa::path(get, path = "/v1/definitions", operation_id = "get_definitions", tag = "catalogue",
    responses((status = 200, description = "All definitions.", body = Definitions), PageProblems))]
async fn list(State(app): State<AppState>, caller: Caller) -> Json<Definitions> {
    Json(current(&app, &caller))
}

/// Replace all defined metrics
#[utoipa::path(
    put,
    path = "/v1/definitions",
    operation_id = "replace_definitions",
    tag = "catalogue",
    params(SchemaParameters),
    request_body = Definitions,
    responses(
        (status = 200, description = "All definitions, after the change.", body = Definitions),
        ChangeProblems
    ))]
async fn replace(
    State(app): State<AppState>,
    caller: Caller,
    uri: Uri,
    body: Body,
) -> Result<Json<Definitions>, HttpProblem> {
    let is_dry = is_dry_run(&uri)?;
    let wanted: Definitions = json_body(body).await?;
    if !is_dry {
        app.router.prepare_change().await?;
        return change(&app, &caller, wanted).await;
    }
    DefinitionSet::compile(wanted.version, wanted.definitions.clone())
        .map_err(|error| Problem::new(ErrorCode::BadParameter, error.to_string()))?;
    app.router.can_define(&caller.tenant, &wanted.definitions).await?;
    let warnings = app.router.earlier_counts(&caller.tenant, &wanted.definitions).await;
    Ok(Json(Definitions { warnings, ..current(&app, &caller) }))
}

/// Define a metric
///
/// Adds a definition, or replaces the one with the same name.
#[utoipa::path(
    post,
    path = "/v1/definitions",
    operation_id = "add_definition",
    tag = "catalogue",
    request_body = Object,
    responses(
        (status = 200, description = "All definitions, after the change.", body = Definitions),
        ChangeProblems
    ))]
async fn add(
    State(app): State<AppState>,
    caller: Caller,
    body: Body,
) -> Result<Json<Definitions>, HttpProblem> {
    let new: MetricDefinition = json_body(body).await?;
    app.router.prepare_change().await?;
    let mut wanted = current(&app, &caller);
    match wanted.definitions.iter_mut().find(|definition| definition.name == new.name) {
        Some(definition) => *definition = new,
        None => wanted.definitions.push(new),
    }
    change(&app, &caller, wanted).await
}

/// Delete a defined metric
#[utoipa::path(
    delete,
    path = "/v1/definitions/{name}",
    operation_id = "remove_definition",
    tag = "catalogue",
    params(("name" = String, Path, description = "Name of a defined metric.")),
    responses(
        (status = 200, description = "The remaining definitions.", body = Definitions),
        RemoveProblems
    ))]
async fn remove(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Definitions>, HttpProblem> {
    app.router.prepare_change().await?;
    let mut wanted = current(&app, &caller);
    let before = wanted.definitions.len();
    wanted.definitions.retain(|definition| definition.name != name);
    if wanted.definitions.len() == before {
        return Err(Problem::new(
            ErrorCode::NotFound,
            format!("there is no metric defined as `{name}`"),
        )
        .field("name")
        .into());
    }
    change(&app, &caller, wanted).await
}
