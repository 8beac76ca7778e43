//! `/v1/dashboards`: dashboards, which are documents with versions.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::header::ETAG;
use axum::http::{HeaderMap, HeaderName, Uri};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};
use tallymesh_cluster::meta::documents::{Document, Written};
use tallymesh_protocol::dashboard::{DASHBOARDS, Dashboard};
use tallymesh_protocol::error::{ErrorCode, Problem, nearest};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::{change, check_name, expected, find, may_write, signed, to_delete};
use crate::caller::Caller;
use crate::openapi::{
    FoundProblems, LookupProblems, PageProblems, ReplaceProblems, SchemaParameters,
    VersionParameters,
};
use crate::request::{check_names, is_dry_run, once, query_pairs};
use crate::{App, AppState, HttpProblem, json_body};

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(get, put, remove))
        .routes(routes!(versions))
        .routes(routes!(restore))
}

/// A version of a dashboard, without its panels.
#[derive(Serialize, ToSchema)]
#[schema(as = DashboardListed)]
struct Listed {
    /// Name of the dashboard, as in its URL.
    name: String,
    /// Display title.
    title: String,
    /// Number of panels.
    panels: usize,
    /// Version number.
    version: u64,
    /// When it was saved.
    #[schema(format = DateTime)]
    changed: String,
    /// Name of the key that saved it. Null if no key was required.
    #[schema(required)]
    by: Option<String>,
}

/// Dashboards.
#[derive(Serialize, ToSchema)]
#[schema(as = Dashboards)]
struct List {
    data: Vec<Listed>,
}

/// A version of a dashboard.
#[derive(Serialize, ToSchema)]
#[schema(as = DashboardVersion)]
struct Held {
    /// Name of the dashboard, as in its URL.
    name: String,
    /// Version number, as in `ETag`. Send it as `If-Match` with an update.
    version: u64,
    /// When it was saved.
    #[schema(format = DateTime)]
    changed: String,
    /// Name of the key that saved it. Null if no key was required.
    #[schema(required)]
    by: Option<String>,
    /// The dashboard.
    #[schema(value_type = Dashboard)]
    dashboard: Box<RawValue>,
}

type Answered = ([(HeaderName, String); 1], Json<Held>);

/// The fields that lists show. They can be read even if a newer build saved the dashboard.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Outline {
    title: String,
    panels: Vec<IgnoredAny>,
}

fn listed(app: &App, name: &str, written: &Written) -> Listed {
    let Outline { title, panels } = serde_json::from_str(&written.body).unwrap_or_default();
    let (changed, by) = signed(app, written);
    Listed {
        name: name.to_owned(),
        title,
        panels: panels.len(),
        version: written.version,
        changed,
        by,
    }
}

fn held(app: &App, name: &str, written: &Written) -> Result<Answered, Problem> {
    let dashboard = RawValue::from_string(written.body.to_string())
        .map_err(|e| Problem::new(ErrorCode::Internal, e.to_string()))?;
    let (changed, by) = signed(app, written);
    let held = Held { name: name.to_owned(), version: written.version, changed, by, dashboard };
    Ok(([(ETAG, format!("\"{}\"", written.version))], Json(held)))
}

fn existing(app: &App, caller: &Caller, name: &str) -> Result<Arc<Document>, Problem> {
    find(app, caller, DASHBOARDS, name).ok_or_else(|| {
        let agreed = app.router.agreed();
        let names =
            agreed.state().documents.of(caller.tenant.as_str(), DASHBOARDS).map(|(name, _)| name);
        // Restricted keys must not learn the names of other dashboards.
        let guess = if caller.is_narrowed() { None } else { nearest(name, names) };
        let shown: String = name.chars().take(200).collect();
        Problem::new(ErrorCode::NotFound, format!("there is no dashboard `{shown}`"))
            .field("name")
            .did_you_mean(guess)
    })
}

fn version_of(document: &Document, version: u64) -> Result<&Written, Problem> {
    let mut all = [&document.newest].into_iter().chain(&document.earlier);
    all.find(|written| written.version == version).ok_or_else(|| {
        Problem::new(
            ErrorCode::NotFound,
            format!("there is no version {version}, or it is no longer stored"),
        )
        .field("version")
    })
}

/// List dashboards
#[utoipa::path(get, path = "/v1/dashboards", operation_id = "list_dashboards", tag = "dashboards",
    responses((status = 200, description = "All dashboards, by name.", body = List), PageProblems))]
async fn list(State(app): State<AppState>, caller: Caller) -> Json<List> {
    let agreed = app.router.agreed();
    let all = agreed.state().documents.of(caller.tenant.as_str(), DASHBOARDS);
    Json(List { data: all.map(|(name, document)| listed(&app, name, &document.newest)).collect() })
}

/// Get a dashboard
///
/// The `ETag` is the version. Send it as `If-Match` with an update. The page at `/` shows the
/// dashboard named `overview`, or one generated from your events if that does not exist.
#[utoipa::path(
    get,
    path = "/v1/dashboards/{name}",
    operation_id = "get_dashboard_document",
    tag = "dashboards",
    params(("name" = String, Path, description = "Name of the dashboard."), VersionParameters),
    responses((status = 200, description = "The dashboard.", body = Held), LookupProblems))]
async fn get(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
    uri: Uri,
) -> Result<Answered, HttpProblem> {
    caller.may_see_dashboard(&name)?;
    let pairs = query_pairs(&uri)?;
    check_names(&pairs, ["version"])?;
    let document = existing(&app, &caller, &name)?;
    let written = match once(&pairs, "version")?.filter(|_| !caller.is_narrowed()) {
        None => &document.newest,
        Some(text) => {
            let bad = |_| {
                Problem::new(ErrorCode::BadParameter, "`version` is a whole number")
                    .field("version")
            };
            version_of(&document, text.parse().map_err(bad)?)?
        }
    };
    let mut answered = held(&app, &name, written)?;
    if caller.is_narrowed() {
        // People who view the dashboard through a shared link must not see the names of keys.
        answered.1.0.by = None;
        answered.1.0.dashboard = for_links(&written.body)
            .map_err(|e| Problem::new(ErrorCode::Internal, e.to_string()))?;
    }
    Ok(answered)
}

/// Removes what a link must not show: the statements of SQL panels, which it cannot run and which
/// may name people, and whatever a panel has kept from a time when it was of another kind.
fn for_links(body: &str) -> serde_json::Result<Box<RawValue>> {
    let mut dashboard: Value = serde_json::from_str(body)?;
    let panels = dashboard.get_mut("panels").and_then(Value::as_array_mut).into_iter().flatten();
    for panel in panels.filter_map(Value::as_object_mut) {
        let kind = panel.get("kind").cloned().unwrap_or_default();
        let is_now = panel.get("picture").is_some_and(|picture| picture == "now");
        panel.retain(|field, _| match field.as_str() {
            "query" | "promql" | "sql" | "text" => kind == *field,
            "of" => kind == "query" && !is_now,
            _ => true,
        });
        panel.entry("sql").and_modify(|sql| *sql = "".into());
    }
    to_raw_value(&dashboard)
}

/// Save a dashboard
///
/// Creates a dashboard, or replaces the version given in `If-Match`. If the dashboard has changed
/// since that version, nothing is saved and the status is 412.
#[utoipa::path(
    put, path = "/v1/dashboards/{name}", operation_id = "put_dashboard", tag = "dashboards",
    params(
        ("name" = String, Path, description = "Name of the dashboard, used in its URL."),
        SchemaParameters
    ),
    request_body = Dashboard,
    responses(
        (
            status = 200,
            description = "The saved dashboard. With `dry_run`, the existing dashboard.",
            body = Held
        ),
        ReplaceProblems
    ))]
async fn put(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Answered, HttpProblem> {
    may_write(&caller)?;
    check_name(&name)?;
    let is_dry = is_dry_run(&uri)?;
    if !is_dry {
        app.router.prepare_change().await?;
    }
    let dashboard: Dashboard = json_body(body).await?;
    dashboard.check()?;
    let text: Arc<str> = serde_json::to_string(&dashboard)
        .map_err(|e| Problem::new(ErrorCode::Internal, e.to_string()))?
        .into();
    let before = find(&app, &caller, DASHBOARDS, &name);
    if is_dry {
        let written =
            Written { version: 0, body: text, by: caller.author().key, at_ms: app.now_ms() };
        return Ok(held(
            &app,
            &name,
            before.as_ref().map_or(&written, |document| &document.newest),
        )?);
    }
    let newest = before.as_ref().map_or(0, |document| document.newest.version);
    // Saving the same text again creates no new version.
    if before.is_none_or(|document| document.newest.body != text) {
        change(&app, &caller, (DASHBOARDS, &name), expected(&headers, newest)?, Some(text)).await?;
    }
    Ok(held(&app, &name, &existing(&app, &caller, &name)?.newest)?)
}

/// Delete a dashboard
///
/// Also deletes all of its versions. Its share links stop working permanently, even if a dashboard
/// with the same name is created later. With `If-Match`, it is deleted only at that version.
#[utoipa::path(
    delete, path = "/v1/dashboards/{name}", operation_id = "remove_dashboard", tag = "dashboards",
    params(("name" = String, Path, description = "Name of the dashboard.")),
    responses(
        (status = 200, description = "The deleted dashboard.", body = Held), ReplaceProblems
    ))]
async fn remove(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<Answered, HttpProblem> {
    app.router.prepare_change().await?;
    let document = existing(&app, &caller, &name)?;
    change(&app, &caller, (DASHBOARDS, &name), to_delete(&headers, &document)?, None).await?;
    Ok(held(&app, &name, &document.newest)?)
}

/// List versions of a dashboard
#[utoipa::path(
    get,
    path = "/v1/dashboards/{name}/versions",
    operation_id = "list_dashboard_versions",
    tag = "dashboards",
    params(("name" = String, Path, description = "Name of the dashboard.")),
    responses(
        (
            status = 200,
            description = "The versions, newest first. Up to 50 earlier ones are kept.",
            body = List
        ),
        FoundProblems
    ))]
async fn versions(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<List>, HttpProblem> {
    let document = existing(&app, &caller, &name)?;
    let all = [&document.newest].into_iter().chain(&document.earlier);
    Ok(Json(List { data: all.map(|written| listed(&app, &name, written)).collect() }))
}

/// The version to restore.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct RestoreRequest {
    /// Version number.
    version: u64,
}

/// Restore an earlier version
///
/// The restored version becomes the newest version. No versions are lost.
#[utoipa::path(
    post,
    path = "/v1/dashboards/{name}/restore",
    operation_id = "restore_dashboard",
    tag = "dashboards",
    params(("name" = String, Path, description = "Name of the dashboard.")),
    request_body = RestoreRequest,
    responses(
        (status = 200, description = "The restored dashboard.", body = Held), ReplaceProblems
    ))]
async fn restore(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
    body: Body,
) -> Result<Answered, HttpProblem> {
    may_write(&caller)?;
    app.router.prepare_change().await?;
    let RestoreRequest { version } = json_body(body).await?;
    let document = existing(&app, &caller, &name)?;
    let text = version_of(&document, version)?.body.clone();
    if text != document.newest.body {
        let text = as_edited(&text).unwrap_or(text);
        change(&app, &caller, (DASHBOARDS, &name), document.newest.version, Some(text)).await?;
    }
    Ok(held(&app, &name, &existing(&app, &caller, &name)?.newest)?)
}

/// Marks a version that came from a file as an edit, so that `apply` does not undo a return to it.
/// `None` if it needs no change.
fn as_edited(body: &str) -> Option<Arc<str>> {
    let dashboard = serde_json::from_str::<Dashboard>(body).ok().filter(|it| it.applied)?;
    serde_json::to_string(&Dashboard { applied: false, ..dashboard }).ok().map(Arc::from)
}
