//! `/v1/settings`: settings that all nodes share and that can be changed while they are running.
//! [`SHARED`] lists them.

use std::collections::BTreeMap;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tallymesh_cluster::meta::settings::{Copies, SettingsChange};
use tallymesh_cluster::meta::{MetaCommand, MetaState};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::time::{Grain, rfc3339};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::cluster::{MoveStep, named, refused};
use crate::caller::Caller;
use crate::config::Config;
use crate::config::shared::SHARED;
use crate::openapi::{ChangeProblems, PageProblems};
use crate::{App, AppState, HttpProblem, json_body};

const REPLICATION: &str = "replication";

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(get_settings, change_settings))
}

/// A settings update.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct SettingsRequest {
    /// New values by setting name, as strings or numbers. All other settings are left unchanged.
    /// A table, such as `retention.metrics`, is replaced as a whole.
    #[schema(value_type = std::collections::HashMap<String, String>)]
    set: BTreeMap<String, Value>,
    /// Version that the update is based on. The update is rejected if this version is not current.
    /// If omitted, the version is not checked.
    version: Option<u64>,
    /// Only validate the change and return the steps that it would trigger.
    #[serde(default)]
    dry_run: bool,
}

/// The cluster settings.
#[derive(Serialize, ToSchema)]
#[schema(as = ClusterSettings)]
struct Settings {
    /// Version of the settings, incremented on every change.
    version: u64,
    /// The settings.
    settings: Vec<Setting>,
}

/// A setting.
#[derive(Serialize, ToSchema)]
#[schema(as = ClusterSetting)]
struct Setting {
    /// Name of the setting, as in `cluster.toml`.
    name: &'static str,
    /// The configured value.
    value: String,
    /// The effective value. If the setting is `auto`, this is the value it resolves to.
    now: String,
    /// What the setting does.
    description: &'static str,
}

/// The result of changing settings.
#[derive(Serialize, ToSchema)]
struct SettingsChanged {
    /// Whether this was a dry run, which changes nothing.
    dry_run: bool,
    /// Version of the settings, incremented on every change.
    version: u64,
    /// The settings.
    settings: Vec<Setting>,
    /// Steps that the cluster now carries out automatically.
    steps: Vec<MoveStep>,
    /// What is kept for a shorter time than before, in words. Older data is deleted for good, so
    /// check this with `dry_run` first.
    shortened: Vec<String>,
    /// What a longer retention does not bring back, and whether some shard has not confirmed it, in
    /// words. A dry run does not ask the shards.
    warnings: Vec<String>,
}

fn current(app: &App) -> Settings {
    let agreed = app.router.agreed();
    let state = agreed.state();
    let value = match state.asked_copies {
        Copies::Auto => "auto".to_owned(),
        Copies::Fixed(copies) => copies.to_string(),
    };
    let description = "copies of every shard, each on another node; auto is three as soon as \
                       there are three nodes";
    let replication =
        Setting { name: REPLICATION, value, now: state.copies().to_string(), description };
    let shared = Config::of_cluster(&agreed).shared().into_iter().zip(SHARED);
    let shared = shared.map(|((name, value), (_, description))| Setting {
        name,
        now: value.clone(),
        value,
        description,
    });
    Settings {
        version: state.settings_version,
        settings: [replication].into_iter().chain(shared).collect(),
    }
}

fn copies(text: &str) -> Result<Copies, String> {
    match text {
        "auto" => Ok(Copies::Auto),
        number => number
            .parse()
            .map(Copies::Fixed)
            .map_err(|_| format!("replication = {text}: write a number of copies, or auto")),
    }
}

/// Converts a request to a change of the current settings, and describes the retentions that it
/// shortens.
fn change_of(
    app: &App,
    request: &SettingsRequest,
) -> Result<(SettingsChange, Vec<String>), String> {
    let text = |value: &Value| {
        value.as_str().map_or_else(|| value.to_string(), str::to_owned).trim().to_owned()
    };
    let mut set: BTreeMap<String, String> =
        request.set.iter().map(|(name, value)| (name.clone(), text(value))).collect();
    let replication = set.remove(REPLICATION).map(|text| copies(&text)).transpose()?;
    let change = SettingsChange {
        from_version: request.version,
        at_ms: app.now_ms(),
        replication,
        ..SettingsChange::default()
    };
    if set.is_empty() {
        return Ok((change, Vec::new()));
    }
    let agreed = app.router.agreed();
    let before = Config::of_cluster(&agreed);
    let config = before.with_shared(&set).map_err(|e| e.to_string())?;
    let change = SettingsChange {
        // The new values were validated against this version of the settings.
        from_version: request.version.or(Some(agreed.state().settings_version)),
        shards: Some(config.shard_settings()),
        intake: Some(config.intake_settings()),
        ..change
    };
    Ok((change, config.retention.shortened_since(&before.retention)))
}

/// Waits for the shards to have a new retention, and returns what the operator should know.
async fn settle_retention(app: &App) -> Vec<String> {
    let settled = app.router.settle_retention().await;
    let gaps = gaps(app.router.agreed().state(), app.now_ms());
    let unconfirmed = settled.err().map(|why| {
        let advice = ". Repeat this change before you import history";
        format!(
            "not all shards have confirmed the new retention ({why}); they apply it as soon as \
             they can{}",
            if gaps.is_empty() { "" } else { advice }
        )
    });
    unconfirmed.into_iter().chain(gaps).collect()
}

/// Warns if a change keeps journey rows for longer, which does not reach back.
fn journeys_warning(app: &App, change: &SettingsChange) -> Option<String> {
    let before_ms = app.router.agreed().settings().journeys?.kept_ms?;
    let after_ms = change.shards.as_ref()?.journeys?.kept_ms;
    after_ms.is_none_or(|after_ms| after_ms > before_ms).then(|| {
        let cutoff_ms = Grain::Day.floor(app.now_ms().saturating_sub_unsigned(before_ms).max(0));
        format!(
            "events before {} get no journey rows, even if they are imported later. For those, set \
             `retention.journeys` to 0s and back, which loses the rows of expired raw events",
            rfc3339(cutoff_ms)
        )
    })
}

/// Describes the times within the retention whose windows may have been deleted.
fn gaps(state: &MetaState, now_ms: i64) -> Vec<String> {
    let (kept, mut gaps) = (state.own_retention().longest(), Vec::new());
    for (grain, name) in [(Grain::Minute, "minutes"), (Grain::Hour, "hours"), (Grain::Day, "days")]
    {
        let kept_from_ms = kept.of_grain(grain).map(|ms| now_ms.saturating_sub_unsigned(ms));
        let of_all = state.whole_since.of(grain).filter(|ms| Some(*ms) > kept_from_ms);
        let of_some =
            state.own_whole.latest().of(grain).filter(|ms| Some(*ms) > of_all.max(kept_from_ms));
        let result = if grain == Grain::Day { "are incomplete" } else { "have coarser windows" };
        for (whose, since_ms) in [("", of_all), (" of some metrics", of_some)] {
            gaps.extend(since_ms.map(|since_ms| {
                format!(
                    "{name}{whose} before {} may have been deleted already: answers about that \
                     time {result}, also for events that are imported later",
                    rfc3339(Grain::Minute.floor(since_ms))
                )
            }));
        }
    }
    gaps
}

/// Get the cluster's settings
///
/// Returns the settings that are shared by all nodes and can be changed at runtime. All other
/// settings are in each node's configuration.
#[utoipa::path(get, path = "/v1/settings", operation_id = "get_settings", tag = "operations",
    responses(
        (status = 200, description = "The current settings.", body = Settings), PageProblems
    ))]
async fn get_settings(State(app): State<AppState>) -> Json<Settings> {
    Json(current(&app))
}

/// Change the cluster's settings
///
/// All nodes apply the change almost immediately, without a restart. A longer retention period or
/// deduplication horizon is not retroactive. Data that was already deleted remains unknown and is
/// never reported as zero. A change of the retention is answered when all shards have it, or after
/// ten seconds with a warning.
#[utoipa::path(
    put,
    path = "/v1/settings",
    operation_id = "change_settings",
    tag = "operations",
    request_body = SettingsRequest,
    responses(
        (
            status = 200,
            description = "The settings and the resulting steps.",
            body = SettingsChanged
        ),
        ChangeProblems
    ))]
async fn change_settings(
    State(app): State<AppState>,
    caller: Caller,
    body: Body,
) -> Result<Json<SettingsChanged>, HttpProblem> {
    let request: SettingsRequest = json_body(body).await?;
    let (change, mut shortened) =
        change_of(&app, &request).map_err(|why| Problem::new(ErrorCode::BadParameter, why))?;
    if let Some((cluster, copies)) = app.router.cluster().zip(change.replication) {
        let command = MetaCommand::Set(SettingsChange::copies(copies));
        shortened.extend(cluster.shortened_by(command).await.map_err(|why| refused(&app, why))?);
    }
    let journeys = journeys_warning(&app, &change);
    let steps = app
        .router
        .change_settings(&caller.author(), change, request.dry_run)
        .await
        .map_err(|why| refused(&app, why))?;
    let is_of_retention = request.set.keys().any(|name| name.starts_with("retention."));
    let mut warnings =
        if is_of_retention && !request.dry_run { settle_retention(&app).await } else { Vec::new() };
    warnings.extend(journeys);
    let Settings { version, settings } = current(&app);
    Ok(Json(SettingsChanged {
        dry_run: request.dry_run,
        version,
        settings,
        steps: named(&app, &steps),
        shortened,
        warnings,
    }))
}
