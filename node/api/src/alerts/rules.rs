//! `/v1/alerts` and `/v1/incidents`: alert rules and their incidents.

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::Uri;
use serde::Serialize;
use tallymesh_node_services::alerts::{RULES, channels, rule, silences, standing, trial};
use tallymesh_protocol::alert::templates::{Template, templates};
use tallymesh_protocol::alert::{Group, Incident, Rule};
use tallymesh_protocol::error::{Problem, nearest};
use tallymesh_protocol::time::{MINUTE_MS, rfc3339};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::responses::{Alert, ShownIncident, all, is_silenced};
use super::silence::lift_all;
use super::{bad, change, check_name, find, no_such, seen_version, text};
use crate::caller::{Caller, Scope};
use crate::openapi::{PageProblems, ReplaceProblems, RuleProblems};
use crate::{App, AppState, HttpProblem, json_body};

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(put, remove))
        .routes(routes!(incidents))
        .routes(routes!(list_templates))
}

/// Alert rules with their states.
#[derive(Serialize, ToSchema)]
#[schema(as = Alerts)]
struct List {
    /// The rules, sorted by name.
    data: Vec<Alert>,
}

/// Incidents across all rules.
#[derive(Serialize, ToSchema)]
#[schema(as = Incidents)]
struct IncidentList {
    /// The incidents, newest first. The last 20 are kept for each rule.
    data: Vec<ShownIncident>,
}

/// Templates for alert rules.
#[derive(Serialize, ToSchema)]
#[schema(as = AlertTemplates)]
struct Templates {
    /// The templates.
    #[schema(value_type = Vec<Template>)]
    data: &'static [Template],
}

/// A saved alert rule.
#[derive(Serialize, ToSchema)]
#[schema(as = AlertSaved)]
struct Saved {
    /// The rule with its state.
    alert: Alert,
    /// Likely mistakes in the rule.
    warnings: Vec<String>,
}

/// List alerts
///
/// Returns all rules with their state: `ok`, `pending`, `firing`, `silenced` or `unknown`.
#[utoipa::path(
    get,
    path = "/v1/alerts",
    operation_id = "list_alerts",
    tag = "alerts",
    responses(
        (status = 200, description = "All rules with their states.", body = List), PageProblems
    )
)]
async fn list(State(app): State<AppState>, caller: Caller) -> Json<List> {
    Json(List { data: all(&app, &caller) })
}

/// Save an alert rule
///
/// A new rule is immediately evaluated over the past day, so incidents from that period are listed.
/// No notifications are sent for incidents that have already ended.
#[utoipa::path(put, path = "/v1/alerts/{name}", operation_id = "put_alert", tag = "alerts",
    params(
        (
            "name" = String,
            Path,
            description = "Name of the rule: letters, digits, `-`, `_` and `.`."
        ),
        (
            "version" = Option<u64>,
            Query,
            description = "Version that the update is based on. The update is rejected if this \
                version is not current. If omitted, any version is replaced."
        )
    ),
    request_body = Rule,
    responses((status = 200, description = "The saved rule.", body = Saved), RuleProblems))]
async fn put(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
    uri: Uri,
    body: Body,
) -> Result<Json<Saved>, HttpProblem> {
    app.router.prepare_change().await?;
    check_name(&name)?;
    let seen = seen_version(&uri)?;
    let wanted: Rule = json_body(body).await?;
    let warnings = check(&app, &caller, &wanted).await?;
    change(&app, &caller, (RULES, &name), seen, text(&wanted)?).await?;
    let alert = all(&app, &caller)
        .into_iter()
        .find(|alert| alert.name == name)
        .ok_or_else(|| no_such(&app, &caller, (RULES, "alert"), &name))?;
    Ok(Json(Saved { alert, warnings }))
}

/// Checks whether the rule can be evaluated, by running its queries once. Returns warnings.
async fn check(app: &App, caller: &Caller, wanted: &Rule) -> Result<Vec<String>, Problem> {
    if wanted.fleet_terms()?.is_some() {
        caller.runs_the_cluster(Scope::Admin)?;
    } else {
        wanted.terms()?;
    }
    let agreed = app.router.agreed();
    let known: Vec<&str> = channels(agreed.state(), caller.tenant.as_str()).collect();
    if let Some(channel) = wanted.to.iter().find(|channel| !known.contains(&channel.as_str())) {
        let detail = format!(
            "there is no channel `{channel}`: create it first (`PUT /v1/channels/{channel}`)"
        );
        return Err(bad("to", detail).did_you_mean(nearest(channel, known.iter().copied())));
    }
    let tried = if wanted.fleet.is_empty() {
        Some(trial::run(app, caller, wanted.clone(), MINUTE_MS).await?)
    } else {
        None
    };
    let (unknown, young, warning) =
        tried.map(|tried| (tried.unknown, tried.young, tried.warning)).unwrap_or_default();
    let unknown = unknown.map(|problem| {
        let guess = problem
            .did_you_mean
            .map(|guess| format!("; did you mean `{guess}`?"))
            .unwrap_or_default();
        format!("{}{guess}", problem.detail)
    });
    let nobody = wanted
        .to
        .is_empty()
        .then(|| "it names no channel, so nobody is told of its incidents".to_owned());
    let young = young.map(|young| {
        let from = young.until_ms.map_or_else(|| "then".to_owned(), rfc3339);
        format!("it needs {} of history to compare with, and is judged from {from} on", young.needs)
    });
    Ok(unknown.into_iter().chain(young).chain(warning).chain(nobody).collect())
}

/// Delete an alert rule
///
/// If an incident is still open, the channels that were notified of it receive a resolution
/// message.
#[utoipa::path(
    delete,
    path = "/v1/alerts/{name}",
    operation_id = "remove_alert",
    tag = "alerts",
    params(("name" = String, Path, description = "Name of the rule.")),
    responses((status = 200, description = "The remaining rules.", body = List), ReplaceProblems))]
async fn remove(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<List>, HttpProblem> {
    app.router.prepare_change().await?;
    find(&app, &caller, RULES, &name)
        .ok_or_else(|| no_such(&app, &caller, (RULES, "alert"), &name))?;
    change(&app, &caller, (RULES, &name), None, None).await?;
    // Delete the rule's silences, or they would also apply to a later rule with the same name.
    lift_all(&app, &caller, &name).await?;
    Ok(list(State(app), caller).await)
}

/// List incidents
///
/// Returns the open and most recently resolved incidents of all rules.
#[utoipa::path(
    get,
    path = "/v1/incidents",
    operation_id = "list_incidents",
    tag = "alerts",
    responses(
        (status = 200, description = "The incidents, newest first.", body = IncidentList),
        PageProblems
    )
)]
async fn incidents(State(app): State<AppState>, caller: Caller) -> Json<IncidentList> {
    let agreed = app.router.agreed();
    let (state, tenant, now_ms) = (agreed.state(), caller.tenant.as_str(), app.now_ms());
    let silences = silences(state, tenant);
    let mut found = Vec::new();
    for (name, document) in state.documents.of(tenant, RULES) {
        let Ok(rule) = rule(document) else { continue };
        let (_, standing) = standing(state, tenant, name);
        let is_silent =
            |group: &Group| silences.iter().any(|(_, silence)| silence.covers(name, group, now_ms));
        let shown = |incident: &Incident| ShownIncident {
            silenced: is_silenced(incident, is_silent),
            ..ShownIncident::new(name, &rule, incident).delivered(state, tenant)
        };
        found.extend(
            standing
                .open
                .iter()
                .chain(&standing.past)
                .map(|incident| (incident.from_ms, shown(incident))),
        );
    }
    found.sort_by(|(a, first), (b, second)| b.cmp(a).then_with(|| first.rule.cmp(&second.rule)));
    Json(IncidentList { data: found.into_iter().map(|(_, incident)| incident).collect() })
}

/// List alert rule templates
///
/// Returns ready-to-save rules for common types of products.
#[utoipa::path(
    get,
    path = "/v1/alerts/templates",
    operation_id = "list_alert_templates",
    tag = "alerts",
    responses((status = 200, description = "All templates.", body = Templates), PageProblems)
)]
async fn list_templates() -> Json<Templates> {
    Json(Templates { data: templates() })
}
