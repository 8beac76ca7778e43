//! `/v1/schemas`: the expected shape of events, how actual events differ from it, and suggestions
//! for events without a schema.

use std::collections::BTreeMap;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::Uri;
use serde::Serialize;
use tallymesh_cluster::meta::MetaCommand;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::schema::Schema;
use tallymesh_protocol::schema::check::CompiledSchemas;
use tallymesh_protocol::schema::findings::Found;
use tallymesh_protocol::schema::register::registered;
use tallymesh_protocol::schema::suggest::Field;
use tallymesh_protocol::time::rfc3339;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::caller::Caller;
use crate::openapi::{
    ChangeProblems, EventSchema, FoundProblems, PageProblems, RemoveProblems, SchemaParameters,
};
use crate::request::is_dry_run;
use crate::{App, AppState, HttpProblem, json_body};

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(list, register))
        .routes(routes!(remove))
        .routes(routes!(suggest))
}

/// Events with their schemas.
#[derive(Serialize, ToSchema)]
#[schema(as = Schemas)]
struct List {
    /// One entry per event name, sorted by name.
    data: Vec<OfEvent>,
}

/// The schemas for an event name.
#[derive(Serialize, ToSchema)]
#[schema(as = SchemasOfEvent)]
struct OfEvent {
    /// Name of the event.
    event: String,
    /// The event's schemas, newest first. Older schemas apply to clients that still send older
    /// versions. Empty if the event has none.
    schemas: Vec<Held>,
    /// Number of samples from the last day that this node has stored.
    samples: usize,
}

/// A schema, and the differences that this node has found since it started or the schema last
/// changed.
#[derive(Serialize, ToSchema)]
#[schema(as = HeldSchema)]
struct Held {
    /// The schema.
    #[schema(value_type = EventSchema)]
    schema: Schema,
    /// How events differ from the schema.
    found: Found,
}

/// The result of registering a schema.
#[derive(Serialize, ToSchema)]
#[schema(as = SchemaRegistered)]
struct Registered {
    /// The registered schema, or the schema that would be registered in a dry run.
    #[schema(value_type = EventSchema)]
    schema: Schema,
    /// Whether this was a dry run, which tests the schema without saving it.
    dry_run: bool,
    /// How this node's samples from the past day differ from the schema.
    trial: Found,
    /// Number of samples that fall under an older schema version and are checked against that
    /// version instead.
    older: usize,
    /// When the oldest sample arrived. Null if there are no samples.
    #[schema(required, format = DateTime)]
    since: Option<String>,
}

/// A suggested schema.
#[derive(Serialize, ToSchema)]
#[schema(as = SchemaSuggestion)]
struct Suggested {
    /// The schema, which can be sent to `POST /v1/schemas`. Its mode is `observe`, so that it
    /// rejects nothing.
    #[schema(value_type = EventSchema)]
    schema: Schema,
    /// Statistics about the sampled events.
    fields: Vec<Field>,
    /// Number of samples.
    samples: usize,
    /// When the oldest sample arrived.
    #[schema(format = DateTime)]
    since: String,
}

/// List schemas
///
/// Returns every event name with its schemas and how events differ from them. Event names without a
/// schema are included.
#[utoipa::path(
    get,
    path = "/v1/schemas",
    operation_id = "list_schemas",
    tag = "catalogue",
    responses(
        (status = 200, description = "All event names, with their schemas.", body = List),
        PageProblems
    )
)]
async fn list(State(app): State<AppState>, caller: Caller) -> Json<List> {
    let (agreed, tenant) = (app.router.agreed(), &caller.tenant);
    let mut events: BTreeMap<String, OfEvent> = BTreeMap::new();
    let of = |event: &str| OfEvent { event: event.to_owned(), schemas: Vec::new(), samples: 0 };
    let schemas =
        agreed.state().tenants.get(tenant).map(|record| record.schemas.clone()).unwrap_or_default();
    // Schemas of the same event are sorted, newest first.
    for schema in schemas.iter() {
        let found = app.schemas.findings_of(tenant, &schema.event, schema.version);
        events
            .entry(schema.event.clone())
            .or_insert_with(|| of(&schema.event))
            .schemas
            .push(Held { schema: schema.clone(), found });
    }
    for (event, samples) in app.schemas.sampled_events(tenant) {
        events.entry(event.clone()).or_insert_with(|| of(&event)).samples = samples;
    }
    Json(List { data: events.into_values().collect() })
}

fn known(app: &App, caller: &Caller, event: &str) -> Vec<Schema> {
    app.router.agreed().schemas_of(&caller.tenant).of_event(event).cloned().collect()
}

/// Replaces the schemas of an event in the whole cluster, provided that they still equal `before`.
async fn change(
    app: &App,
    caller: &Caller,
    event: &str,
    before: &[Schema],
    schemas: Vec<Schema>,
) -> Result<(), Problem> {
    let (tenant, from) = (caller.tenant.clone(), before.iter().map(|schema| schema.version).max());
    let wanted = schemas.clone();
    let command =
        MetaCommand::SetSchemas { tenant: tenant.clone(), event: event.to_owned(), from, schemas };
    app.router
        .change(&caller.author(), command)
        .await
        .map_err(|why| Problem::new(ErrorCode::BadParameter, why))?;
    let is_there = |record: &tallymesh_cluster::meta::tenants::TenantRecord| {
        record.schemas.iter().filter(|schema| schema.event == event).eq(&wanted)
    };
    app.router.has_heard(|state| state.tenants.get(&tenant).is_none_or(is_there)).await;
    app.schemas.forget(&tenant, event);
    Ok(())
}

/// Register a schema
///
/// Adds a schema or a new version of one. A version that rejects previously valid events requires a
/// new major number in `version`, unless the previous version was in `observe` mode. If `version`
/// is omitted, the next version is assigned. The schema is also tested against samples from the
/// past day. With `dry_run=true`, it is only tested and not saved.
#[utoipa::path(
    post,
    path = "/v1/schemas",
    operation_id = "register_schema",
    tag = "catalogue",
    params(SchemaParameters),
    request_body = EventSchema,
    responses(
        (
            status = 200,
            description = "The schema, and how the samples differ from it.",
            body = Registered
        ),
        ChangeProblems
    ))]
async fn register(
    State(app): State<AppState>,
    caller: Caller,
    uri: Uri,
    body: Body,
) -> Result<Json<Registered>, HttpProblem> {
    let dry_run = is_dry_run(&uri)?;
    let wanted: Schema = json_body(body).await?;
    if !dry_run {
        app.router.prepare_change().await?;
    }
    let refused = |why: String| Problem::new(ErrorCode::BadParameter, why);
    let before = known(&app, &caller, &wanted.event);
    let (schema, all) = registered(&before, wanted).map_err(refused)?;
    let compiled = CompiledSchemas::of(&all).map_err(|error| refused(error.to_string()))?;
    let trial = app.schemas.try_out(&caller.tenant, (&schema.event, schema.version), &compiled);
    if !dry_run {
        change(&app, &caller, &schema.event, &before, all).await?;
    }
    Ok(Json(Registered {
        schema,
        dry_run,
        trial: trial.found,
        older: trial.older,
        since: trial.since_ms.map(rfc3339),
    }))
}

/// Delete an event's schemas
///
/// Events with this name are no longer validated.
#[utoipa::path(
    delete,
    path = "/v1/schemas/{event}",
    operation_id = "remove_schema",
    tag = "catalogue",
    params(("event" = String, Path, description = "Name of the event.")),
    responses((status = 200, description = "The remaining schemas.", body = List), RemoveProblems))]
async fn remove(
    State(app): State<AppState>,
    caller: Caller,
    Path(event): Path<String>,
) -> Result<Json<List>, HttpProblem> {
    app.router.prepare_change().await?;
    let before = known(&app, &caller, &event);
    if before.is_empty() {
        return Err(Problem::new(
            ErrorCode::NotFound,
            format!("the event `{event}` has no schema"),
        )
        .field("event")
        .into());
    }
    change(&app, &caller, &event, &before, Vec::new()).await?;
    Ok(list(State(app), caller).await)
}

/// Suggest a schema
///
/// Derives a schema from this node's samples from the past day. Samples do not contain ids that
/// identify people.
#[utoipa::path(
    get,
    path = "/v1/schemas/{event}/suggest",
    operation_id = "suggest_schema",
    tag = "catalogue",
    params(("event" = String, Path, description = "Name of the event.")),
    responses(
        (status = 200, description = "A schema that nearly all samples match.", body = Suggested),
        FoundProblems
    ))]
async fn suggest(
    State(app): State<AppState>,
    caller: Caller,
    Path(event): Path<String>,
) -> Result<Json<Suggested>, HttpProblem> {
    let suggestion = app.schemas.suggest(&caller.tenant, &event).ok_or_else(|| {
        let detail = format!(
            "this node has no samples of `{event}`. It samples incoming events, and stores the \
             samples for a day"
        );
        Problem::new(ErrorCode::NotFound, detail).field("event")
    })?;
    let crate::schemas::Suggestion { samples, since_ms, schema, fields } = suggestion;
    Ok(Json(Suggested { schema, fields, samples, since: rfc3339(since_ms) }))
}
