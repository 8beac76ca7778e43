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
use crate::request::{check_names, once, query_pairs};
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
    /// One entry for each event name, by name.
    data: Vec<OfEvent>,
}

/// The schemas of an event name.
#[derive(Serialize, ToSchema)]
#[schema(as = SchemasOfEvent)]
struct OfEvent {
    /// Name of the event.
    event: String,
    /// Its schemas, newest first. Older ones apply to clients that still send older versions. Empty
    /// if the event has none.
    schemas: Vec<Held>,
    /// Number of samples from the last day that this node has stored.
    samples: usize,
}

/// A schema, and the differences that this node has found since it started or the schema last
/// changed.
#[derive(Serialize, ToSchema)]
#[schema(as = HeldSchema)]
/// The schema.
struct Held {
    #[schema(value_type = EventSchema)]
    schema: Schema,
    /// How events differ from it.
    found: Found,
}

/// The result of registering a schema.
#[derive(Serialize, ToSchema)]
#[schema(as = SchemaRegistered)]
struct Registered {
    /// The schema as it is now, or would be.
    #[schema(value_type = EventSchema)]
    schema: Schema,
    /// Whether the schema was only tried.
    dry_run: bool,
    /// How the samples of the last day on this node differ from it.
    trial: Found,
    /// Number of samples that match an older schema, and are checked against that one.
    older: usize,
    /// When the oldest of these samples arrived. Null if there are none.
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
    /// When the oldest of them arrived.
    #[schema(format = DateTime)]
    since: String,
}

/// List schemas
///
/// Returns the schemas of all event names and how events differ from them, including names without
/// a schema.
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
/// Adds a schema or a new version of it. A version that forbids what was allowed needs a new major
/// number in `version`, unless the previous one was in mode `observe`. Without a `version` it gets
/// the next one. The schema is also tried on the samples of the last day; with `dry_run=true`, that
/// is all.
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
    let pairs = query_pairs(&uri)?;
    check_names(&pairs, ["dry_run"])?;
    let dry_run = match once(&pairs, "dry_run")? {
        None | Some("false") => false,
        Some("true") => true,
        Some(_) => {
            return Err(Problem::new(ErrorCode::BadParameter, "`dry_run` is `true` or `false`")
                .field("dry_run")
                .into());
        }
    };
    let wanted: Schema = json_body(body).await?;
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
/// Its events are no longer checked.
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
/// Derives a schema from the samples of the last day on this node. Samples do not contain the ids
/// of people.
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
