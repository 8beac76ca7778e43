//! `/v1/alerts/{name}/silence` and `/v1/silences`: silences alerts for some time, and lists and
//! lifts silences.

use std::collections::BTreeMap;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use serde::{Deserialize, Serialize};
use tallymesh_node_services::alerts::{RULES, SILENCES, silences};
use tallymesh_protocol::alert::{Silence, Span, Weekly};
use tallymesh_protocol::error::ErrorCode;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::time::rfc3339;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::{bad, change, find, no_such, text};
use crate::caller::Caller;
use crate::openapi::{PageProblems, ReplaceProblems};
use crate::{App, AppState, HttpProblem, json_body};

/// Limits for the reason, in characters, and for the number of dimensions.
const WHY_CHARS_MAX: usize = 500;
const LABELS_MAX: usize = 8;
/// Stands for all rules.
const EVERY: &str = "*";

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(list)).routes(routes!(silence, lift))
}

/// What to silence, and for how long.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = SilenceRequest)]
struct Request {
    /// How long the silence lasts, such as `2h`. By default, it lasts until it is lifted.
    #[serde(default, rename = "for")]
    #[schema(value_type = String, nullable = false, required = false, example = "2h")]
    lasts: Option<Span>,
    /// Only silence groups with these dimension values.
    #[serde(default)]
    labels: BTreeMap<String, String>,
    /// Only apply the silence during these hours of the week.
    #[schema(nullable = false)]
    weekly: Option<Weekly>,
    /// A human-readable reason for the silence.
    #[serde(default)]
    why: String,
}

/// A silence.
#[derive(Serialize, ToSchema)]
#[schema(as = Silence)]
struct Shown {
    /// Name of the rule, or `*` for all rules.
    rule: String,
    /// Dimension values that a group must have to be silenced. If empty, all groups are silenced.
    labels: BTreeMap<String, String>,
    /// When the silence ends. Null if it lasts until it is lifted.
    #[schema(required, format = DateTime)]
    until: Option<String>,
    /// The hours of the week during which the silence applies. Null if it applies at all times.
    #[schema(required)]
    weekly: Option<Weekly>,
    /// A human-readable reason for the silence.
    why: String,
}

/// Silences.
#[derive(Serialize, ToSchema)]
#[schema(as = Silences)]
struct List {
    data: Vec<Shown>,
}

fn all(app: &App, caller: &Caller) -> List {
    let (agreed, now_ms) = (app.router.agreed(), app.now_ms());
    let shown = |silence: Silence| Shown {
        rule: silence.rule,
        labels: silence.labels,
        until: silence.until_ms.map(rfc3339),
        weekly: silence.weekly,
        why: silence.why,
    };
    let held = silences(agreed.state(), caller.tenant.as_str()).into_iter();
    List {
        data: held
            .filter(|(_, silence)| !silence.is_over(now_ms))
            .map(|(_, silence)| shown(silence))
            .collect(),
    }
}

/// List silences
#[utoipa::path(
    get,
    path = "/v1/silences",
    operation_id = "list_silences",
    tag = "alerts",
    responses(
        (status = 200, description = "All silences that have not ended.", body = List), PageProblems
    )
)]
async fn list(State(app): State<AppState>, caller: Caller) -> Json<List> {
    Json(all(&app, &caller))
}

fn check(app: &App, caller: &Caller, name: &str) -> Result<(), Problem> {
    if name == EVERY || find(app, caller, RULES, name).is_some() {
        Ok(())
    } else {
        Err(no_such(app, caller, (RULES, "alert"), name))
    }
}

/// Silence an alert
///
/// Incidents are still listed, but no notifications are sent. If an incident is still open when the
/// silence ends, its channels are notified then. A new silence for the same groups replaces the
/// existing one.
#[utoipa::path(
    post, path = "/v1/alerts/{name}/silence", operation_id = "silence_alert", tag = "alerts",
    params(("name" = String, Path, description = "Name of the rule, or `*` for all rules.")),
    request_body = Request,
    responses((status = 200, description = "All silences.", body = List), ReplaceProblems))]
async fn silence(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<List>, HttpProblem> {
    app.router.prepare_change().await?;
    check(&app, &caller, &name)?;
    let Request { lasts, labels, weekly, why } = json_body(body).await?;
    if let Some(weekly) = &weekly {
        weekly.check()?;
    }
    if why.chars().count() > WHY_CHARS_MAX {
        return Err(bad("why", format!("a reason has at most {WHY_CHARS_MAX} characters"))
            .limit(WHY_CHARS_MAX as u64)
            .into());
    }
    if labels.len() > LABELS_MAX {
        return Err(bad("labels", format!("a silence names at most {LABELS_MAX} dimensions"))
            .limit(LABELS_MAX as u64)
            .into());
    }
    // Silences that have ended are deleted, to make room.
    let (agreed, now_ms) = (app.router.agreed(), app.now_ms());
    for (old, _) in silences(agreed.state(), caller.tenant.as_str())
        .into_iter()
        .filter(|(_, silence)| silence.is_over(now_ms))
    {
        change(&app, &caller, (SILENCES, &old), None, None).await?;
    }
    let weeks = if weekly.is_some() { " weekly" } else { "" };
    let of = serde_json::to_string(&labels)
        .map_err(|e| Problem::new(ErrorCode::Internal, e.to_string()))?;
    let key = format!("{name}{weeks} {of}");
    let until_ms = lasts.map(|lasts| now_ms + lasts.ms());
    let silence = Silence { rule: name, labels, until_ms, weekly, why };
    change(&app, &caller, (SILENCES, &key), None, text(&silence)?).await?;
    Ok(Json(all(&app, &caller)))
}

/// Lift an alert's silences
#[utoipa::path(
    delete,
    path = "/v1/alerts/{name}/silence",
    operation_id = "lift_silence",
    tag = "alerts",
    params((
        "name" = String, Path, description = "Name of the rule, or `*` for global silences."
    )),
    responses(
        (status = 200, description = "The remaining silences.", body = List), ReplaceProblems
    ))]
async fn lift(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<List>, HttpProblem> {
    app.router.prepare_change().await?;
    lift_all(&app, &caller, &name).await?;
    Ok(Json(all(&app, &caller)))
}

/// Deletes all silences of a rule.
pub(super) async fn lift_all(app: &App, caller: &Caller, name: &str) -> Result<(), Problem> {
    let agreed = app.router.agreed();
    for (key, _) in silences(agreed.state(), caller.tenant.as_str())
        .into_iter()
        .filter(|(_, silence)| silence.rule == name)
    {
        change(app, caller, (SILENCES, &key), None, None).await?;
    }
    Ok(())
}
