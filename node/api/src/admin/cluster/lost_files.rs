//! `/v1/lake/lost` lists the history files that are missing or damaged, and `/v1/lake/repair` repairs
//! one.

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::Uri;
use serde::Deserialize;
use tallymesh_protocol::error::{ErrorCode, Problem};
use utoipa::ToSchema;

use crate::caller::Caller;
use crate::lake::repair::{GiveUp, LostFiles, RepairOrder, Repaired};
use crate::openapi::{ChangeOneProblems, LostFilesParameters};
use crate::request::{check_names, once, query_pairs};
use crate::{App, AppState, HttpProblem, json_body};

/// Which file to repair.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RepairRequest {
    /// Name of the file, as `/v1/lake/lost`, an audit or an error reports it.
    file: String,
    /// Whether to continue without what cannot be repaired. Results that need it are incomplete
    /// from then on. This cannot be undone.
    #[serde(default)]
    give_up: bool,
    /// Directory or bucket with backups to take the file from; `""` for none. The default is
    /// `backup.url`, or else the directory of the last backup. While they cannot be read, nothing
    /// is given up.
    backup: Option<String>,
}

/// List lost files
///
/// Searches the shards that this node leads, which may take minutes. A damaged object of the right
/// size is only listed once this node has tried to read it, as in an audit.
#[utoipa::path(get, path = "/v1/lake/lost", operation_id = "list_lost_files", tag = "operations",
    params(LostFilesParameters),
    responses((status = 200, description = "The lost files.", body = LostFiles), ChangeOneProblems))]
pub async fn list(State(app): State<AppState>, uri: Uri) -> Result<Json<LostFiles>, HttpProblem> {
    let pairs = query_pairs(&uri)?;
    check_names(&pairs, ["cursor"])?;
    let search = app.tables.history().lost_files(&app.router, once(&pairs, "cursor")?);
    Ok(Json(Box::pin(search).await?))
}

/// Repair a lost file
///
/// Any replica of the file's shard puts it back if it has a cached copy. The leader also puts it
/// back from a backup, or rebuilds hours from minutes, and days from hours. This may take minutes,
/// and is safe to repeat.
#[utoipa::path(
    post, path = "/v1/lake/repair", operation_id = "repair_file", tag = "operations",
    request_body = RepairRequest,
    responses(
        (status = 200, description = "What became of the file.", body = Repaired), ChangeOneProblems
    ))]
pub async fn repair(
    State(app): State<AppState>,
    caller: Caller,
    body: Body,
) -> Result<Json<Repaired>, HttpProblem> {
    let RepairRequest { file, give_up, backup } = json_body(body).await?;
    app.router.prepare_change().await?;
    let give_up = if give_up { GiveUp::Anything } else { GiveUp::Nothing };
    Ok(Json(repair_file(&app, &caller, &file, give_up, backup.as_deref()).await?))
}

pub async fn repair_file(
    app: &App,
    caller: &Caller,
    file: &str,
    give_up: GiveUp,
    backup: Option<&str>,
) -> Result<Repaired, Problem> {
    let (by, backups) = (caller.author(), app.backups.copies(backup)?);
    let order = RepairOrder { by: &by, give_up, backups: &backups };
    Box::pin(app.tables.history().repair(&app.router, file, order)).await?.ok_or_else(|| {
        let shown: String = file.chars().take(200).collect();
        let detail = format!(
            "no shard that this node leads has the file {shown}: `tallymesh lake repair` asks all \
             nodes"
        );
        Problem::new(ErrorCode::NotFound, detail).field("file")
    })
}
