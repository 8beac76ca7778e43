//! `/v1/catalogue` describes metrics for people: their meaning, owner and unit, who uses them, and
//! when they last changed. What they count is set at `/v1/definitions`.

mod uses;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use serde::{Deserialize, Serialize};
use tallymesh_cluster::meta::MetaCommand;
use tallymesh_cluster::meta::documents::DocumentChange;
use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::limits::EVENT_NAME_BYTES_MAX;
use tallymesh_protocol::time::rfc3339;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use self::uses::{Use, definition_changes, uses_of};
use crate::caller::Caller;
use crate::openapi::{ChangeProblems, PageProblems};
use crate::{App, AppState, HttpProblem, json_body};

/// The document kind under which metric descriptions are stored.
const KIND: &str = "metrics";
/// Maximum lengths of the text fields, in bytes.
const MEANING_BYTES_MAX: usize = 2_000;
const OWNER_BYTES_MAX: usize = 200;
const UNIT_BYTES_MAX: usize = 40;

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(list)).routes(routes!(describe))
}

/// The human-readable description of a metric.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[schema(as = MetricWords)]
struct Words {
    /// What the metric means. If empty, the description in its definition is used.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schema(required = false)]
    meaning: String,
    /// The person or team to contact about it.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schema(required = false, example = "checkout team")]
    owner: String,
    /// Unit of its values.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schema(required = false, example = "EUR")]
    unit: String,
}

/// Metrics with their descriptions.
#[derive(Serialize, ToSchema)]
#[schema(as = MetricsInWords)]
struct List {
    /// Defined metrics followed by one metric per event name, each sorted by name.
    data: Vec<Described>,
}

/// A metric with its description.
#[derive(Default, Serialize, ToSchema)]
#[schema(as = DescribedMetric)]
struct Described {
    /// Name of the metric.
    name: String,
    /// What the metric means. Empty if it has no description.
    meaning: String,
    /// The person or team to contact about it. May be empty.
    owner: String,
    /// Unit of its values. May be empty.
    unit: String,
    /// Names of the events that a defined metric counts. Empty for event metrics.
    events: Vec<String>,
    /// Filters of a defined metric, in query syntax.
    filter: Vec<String>,
    /// Dimensions of a defined metric.
    dimensions: Vec<String>,
    /// Dashboards and alerts that use the metric.
    used_by: Vec<Use>,
    /// The most recent change to the metric's definition or description. Null if there was none, or
    /// if it is no longer in the audit log.
    #[schema(required)]
    changed: Option<Changed>,
}

impl Described {
    fn named(name: String) -> Self {
        Self { name, ..Self::default() }
    }
}

/// A change to a metric.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, ToSchema)]
#[schema(as = MetricChanged)]
struct Changed {
    /// When the change was made.
    #[schema(format = DateTime)]
    at: String,
    /// Name of the key that made the change. Null if no key was required.
    #[schema(required)]
    by: Option<String>,
}

/// List metrics with their descriptions
///
/// Returns the meaning, owner and unit of all metrics, the dashboards and alerts that use them, and
/// the last change.
#[utoipa::path(get, path = "/v1/catalogue", operation_id = "get_metrics", tag = "catalogue",
    responses((status = 200, description = "All metrics.", body = List), PageProblems))]
async fn list(State(app): State<AppState>, caller: Caller) -> Json<List> {
    let events = app.router.event_names(&caller.tenant).await;
    let agreed = app.router.agreed();
    let (state, tenant) = (agreed.state(), caller.tenant.as_str());
    let definitions = agreed.definitions_of(&caller.tenant);
    let defined = definitions.iter().map(|compiled| compiled.definition.clone());
    let mut rows: Vec<Described> = defined
        .map(|definition| {
            let (meaning, events) = (definition.description, definition.event);
            let (filter, dimensions) = (definition.filter, definition.dimensions);
            Described { meaning, events, filter, dimensions, ..Described::named(definition.name) }
        })
        .collect();
    let of_events =
        events.into_iter().filter(|name| name != OTHER && definitions.get(name).is_none());
    // Events can be described before the first one arrives.
    let described_early = state
        .documents
        .of(tenant, KIND)
        .map(|(name, _)| name.to_owned())
        .filter(|name| definitions.get(name).is_none());
    let of_events: BTreeSet<String> = of_events.chain(described_early).collect();
    rows.sort_by(|a, b| a.name.cmp(&b.name));
    rows.extend(of_events.into_iter().map(Described::named));
    let called = |key: &String| {
        let known = state.keys.get(key).map(|key| key.name.clone());
        known.filter(|name| !name.is_empty()).unwrap_or_else(|| key.clone())
    };
    let changes: BTreeMap<String, Changed> = definition_changes(&state.audit, tenant)
        .into_iter()
        .map(|(name, (at, key))| (name, Changed { at, by: key.as_ref().map(called) }))
        .collect();
    let names: Vec<&str> = rows.iter().map(|row| row.name.as_str()).collect();
    let mut uses = uses_of(&state.documents, tenant, &names);
    for row in &mut rows {
        row.used_by = uses.remove(&row.name).unwrap_or_default();
        row.changed = changes.get(&row.name).cloned();
        let Some(document) = state.documents.get(tenant, KIND, &row.name) else { continue };
        let said: Words = serde_json::from_str(&document.newest.body).unwrap_or_default();
        if !said.meaning.is_empty() {
            row.meaning = said.meaning;
        }
        (row.owner, row.unit) = (said.owner, said.unit);
        let written = Changed {
            at: rfc3339(document.newest.at_ms),
            by: document.newest.by.as_ref().map(called),
        };
        // Both times have the same format, so a string comparison finds the later one.
        row.changed = row.changed.take().max(Some(written));
    }
    Json(List { data: rows })
}

/// Describe a metric
///
/// Replaces the metric's description. An empty description deletes it. You can describe an event
/// name before any such event has arrived.
#[utoipa::path(
    put, path = "/v1/catalogue/{name}", operation_id = "describe_metric", tag = "catalogue",
    params(("name" = String, Path, description = "Name of a defined metric or an event.")),
    request_body = Words,
    responses((status = 200, description = "The new description.", body = Words), ChangeProblems))]
async fn describe(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<Words>, HttpProblem> {
    let words: Words = json_body(body).await?;
    app.router.prepare_change().await?;
    if name.is_empty() || name.len() > EVENT_NAME_BYTES_MAX || name.chars().any(char::is_control) {
        let detail = format!(
            "a metric's name has 1 to {EVENT_NAME_BYTES_MAX} bytes without control characters"
        );
        return Err(Problem::new(ErrorCode::BadParameter, detail).field("name").into());
    }
    for (field, text, bytes_max) in [
        ("meaning", &words.meaning, MEANING_BYTES_MAX),
        ("owner", &words.owner, OWNER_BYTES_MAX),
        ("unit", &words.unit, UNIT_BYTES_MAX),
    ] {
        if text.len() > bytes_max {
            let detail =
                format!("`{field}` has {} bytes, and at most {bytes_max} are allowed", text.len());
            return Err(Problem::new(ErrorCode::BadParameter, detail)
                .field(field)
                .limit(bytes_max as u64)
                .into());
        }
    }
    save(&app, &caller, name, &words).await?;
    Ok(Json(words))
}

async fn save(app: &App, caller: &Caller, name: String, words: &Words) -> Result<(), Problem> {
    let agreed = app.router.agreed();
    let there = agreed
        .state()
        .documents
        .get(caller.tenant.as_str(), KIND, &name)
        .map(|document| document.newest.clone());
    let body = serde_json::to_string(words)
        .map_err(|e| Problem::new(ErrorCode::Internal, e.to_string()))?;
    let body: Option<Arc<str>> = (*words != Words::default()).then(|| body.into());
    if there.as_ref().map(|written| &written.body) == body.as_ref() {
        return Ok(());
    }
    let (author, from) = (caller.author(), there.map_or(0, |written| written.version));
    let (by, at_ms, tenant) = (author.key.clone(), app.now_ms(), caller.tenant.clone());
    let change = DocumentChange {
        tenant: tenant.clone(),
        kind: KIND.to_owned(),
        name: name.clone(),
        from,
        body,
        by,
        at_ms,
    };
    app.router
        .change(&author, MetaCommand::Document(change))
        .await
        .map_err(|why| Problem::new(ErrorCode::BadParameter, why))?;
    app.router
        .has_heard(|state| {
            state
                .documents
                .get(tenant.as_str(), KIND, &name)
                .map_or(0, |document| document.newest.version)
                != from
        })
        .await;
    Ok(())
}
