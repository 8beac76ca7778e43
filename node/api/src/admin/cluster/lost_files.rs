//! `/v1/lake/lost` lists the history files that are missing or damaged, and `/v1/lake/repair` repairs
//! one.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use tallymesh_cluster::meta::audit::Author;
use tallymesh_protocol::error::{ErrorCode, Problem};

use crate::caller::Caller;
use crate::lake::repair::{
    Followed, GiveUp, LostFiles, RepairOrder, RepairProgress, RepairRequest, Repaired,
};
use crate::openapi::{ChangeOneProblems, LostFilesParameters, RepairParameters, RepairProblems};
use crate::request::{check_names, once, query_pairs};
use crate::{App, AppState, HttpProblem, json_body};

/// Time after which a page of a search ends. Some proxies allow a request only 15 seconds.
const PAGE_TIME: Duration = Duration::from_secs(4);

/// List lost files
///
/// Searches the shards that this node leads, for some seconds a page. A damaged object of the right
/// size is only listed once this node has tried to read it, as in an audit.
#[utoipa::path(get, path = "/v1/lake/lost", operation_id = "list_lost_files", tag = "operations",
    params(LostFilesParameters),
    responses((status = 200, description = "The lost files.", body = LostFiles), ChangeOneProblems))]
pub async fn list(State(app): State<AppState>, uri: Uri) -> Result<Json<LostFiles>, HttpProblem> {
    let pairs = query_pairs(&uri)?;
    check_names(&pairs, ["cursor"])?;
    let search = app.tables.history().lost_files(&app.router, once(&pairs, "cursor")?, PAGE_TIME);
    Ok(Json(Box::pin(search).await?))
}

/// Repair a lost file
///
/// Any replica of the file's shard puts it back if it has a cached copy. The leader also puts it
/// back from a backup, or rebuilds hours from minutes, and days from hours. This may take minutes,
/// and is safe to repeat: the same request waits for the repair that is already running. That stops
/// 30 seconds after the last request. With `give_up` it stops after 3 seconds, or at once if the
/// client hangs up.
#[utoipa::path(
    post, path = "/v1/lake/repair", operation_id = "repair_file", tag = "operations",
    params(RepairParameters),
    request_body = RepairRequest,
    responses(
        (status = 200, description = "What became of the file.", body = Repaired),
        (
            status = 202,
            description = "The repair is still running after `wait_ms`: repeat the request.",
            body = RepairProgress
        ),
        RepairProblems
    ))]
pub async fn repair(
    State(app): State<AppState>,
    caller: Caller,
    uri: Uri,
    body: Body,
) -> Result<Response, HttpProblem> {
    let wait = wait_time(&uri)?;
    let request: RepairRequest = json_body(body).await?;
    let start = |progress: Arc<Mutex<RepairProgress>>| {
        let (app, by, request) = (app.clone(), caller.author(), request.clone());
        let give_up = if request.give_up { GiveUp::Anything } else { GiveUp::Nothing };
        async move {
            app.router.prepare_change().await?;
            repair_file(&app, &by, &request, give_up, &progress).await
        }
    };
    Ok(match app.tables.history().repair_jobs().follow(&request, wait, start).await? {
        Followed::Ended(repaired) => Json(repaired).into_response(),
        Followed::Running(progress) => (StatusCode::ACCEPTED, Json(progress)).into_response(),
    })
}

fn wait_time(uri: &Uri) -> Result<Duration, Problem> {
    let pairs = query_pairs(uri)?;
    check_names(&pairs, ["wait_ms"])?;
    let Some(wait_ms) = once(&pairs, "wait_ms")? else { return Ok(Duration::MAX) };
    wait_ms.parse().map(Duration::from_millis).map_err(|_| {
        let why = "`wait_ms` must be a whole number of milliseconds, such as 2000";
        Problem::new(ErrorCode::BadParameter, why).field("wait_ms")
    })
}

pub async fn repair_file(
    app: &App,
    by: &Author,
    request: &RepairRequest,
    give_up: GiveUp,
    progress: &Mutex<RepairProgress>,
) -> Result<Repaired, Problem> {
    let (file, skip_rebuild) = (&request.file, request.skip_rebuild);
    let backups = app.backups.copies(request.backup.as_deref()).await?;
    let order = RepairOrder { by, give_up, skip_rebuild, backups: &backups, progress };
    Box::pin(app.tables.history().repair(&app.router, file, order)).await?.ok_or_else(|| {
        let shown: String = file.chars().take(200).collect();
        let detail = format!(
            "no shard that this node leads has the file {shown}: `tallymesh lake repair` asks all \
             nodes"
        );
        Problem::new(ErrorCode::NotFound, detail).field("file")
    })
}
